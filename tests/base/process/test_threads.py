"""Blocking work continues after the main thread has ended, when Python refuses pools and perhaps threads."""

from __future__ import annotations

import asyncio
import re
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import zmesh
from zmesh.base.process.threads import in_thread, look_up, new_runner


def close_the_pool() -> None:
    pool = ThreadPoolExecutor()
    pool.shutdown()
    asyncio.get_running_loop().set_default_executor(pool)


def refuse_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_: threading.Thread) -> None:
        raise RuntimeError("can't create new thread at interpreter shutdown")

    monkeypatch.setattr(threading.Thread, "start", refuse)


def test_work_gets_a_thread_of_its_own_when_the_pool_is_closed():
    async def main() -> None:
        close_the_pool()
        assert await in_thread(threading.get_ident) != threading.get_ident()
        assert (await look_up("127.0.0.1", 9, type=socket.SOCK_STREAM))[0][4] == ("127.0.0.1", 9)
        with pytest.raises(ValueError, match="seven"):
            await in_thread(int, "seven")

    asyncio.run(main())


def test_work_is_done_once_when_no_thread_can_start(monkeypatch):
    done: list[int] = []

    async def main() -> None:
        with monkeypatch.context() as patch:
            refuse_threads(patch)
            await in_thread(done.append, 1)
        await in_thread(done.append, 2)  # the pool's first thread finds the refused work in its queue
        refuse_threads(monkeypatch)

    with new_runner() as runner:
        runner.run(main())
    assert done == [1, 2]


def without_docstrings(path):
    """A docstring's example may show a program that has a pool of its own."""
    return re.sub(r'(?s)""".*?"""', "", path.read_text("utf-8"))


def test_no_part_of_a_node_relies_on_a_pool():
    root = Path(zmesh.__file__).parent
    programs = ("gateway", "testing", "tools")  # their main thread outlives them
    # The hooks of a job only pass on the calls that its own code makes.
    pools = re.compile(
        r"asyncio\.to_thread\((?!\.\.\.)|(?<!hooks)\.run_in_executor\(|PoolExecutor\(|await .*\.getaddrinfo\("
    )
    files = [
        path for path in (*root.rglob("*.py"), *root.glob("patterns/*.py")) if path != root / "base/process/threads.py"
    ]
    found = [
        path
        for path in files
        if path.relative_to(root).parts[0] not in programs and pools.search(without_docstrings(path))
    ]
    assert not found, "use zmesh.base.process.threads: Python closes pools before atexit functions run"
