"""Whole programs with ``zmesh.connect()``: what they load, and how they fork and end."""

from __future__ import annotations

import os
import subprocess
import sys
import textwrap

import pytest

from tests.support.real_meshes import LOOPBACK, PATIENCE_S

BEGINNING = """
import zmesh

def double(x: int) -> int: ...

mesh = zmesh.connect()
call = mesh.remote(double)
"""


async def double(x: int) -> int:
    return 2 * x


def output_of(worker, program: str, before: str = "", mdns: str = "no") -> list[str]:
    worker.serve(double)
    variables = {"HOME": str(worker.home), "LISTEN": LOOPBACK, "MDNS": mdns, "PRESET": "patient"}
    done = subprocess.run(
        [sys.executable, "-W", "ignore::DeprecationWarning", "-c", before + BEGINNING + textwrap.dedent(program)],
        env=os.environ | {f"ZMESH_{name}": value for name, value in variables.items()},
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
    )
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.split()


def test_a_program_leaves_after_its_last_thread_and_its_last_exit_function(worker):
    program = """
        import threading

        def late():
            threading.main_thread().join()
            print(call(1))

        def endless():
            while True:
                call(0)

        if sys.version_info[:2] == (3, 12) and sys.version_info.micro < 3:
            call(0)  # these versions start no thread later
        threading.Thread(target=late).start()
        threading.Thread(target=endless, daemon=True).start()
        sys.exit()
    """
    assert output_of(worker, program, "import atexit, sys; atexit.register(lambda: print(call(2)))") == ["2", "4"]
    assert worker.departures(1) == [True]


@pytest.mark.slow
@pytest.mark.skipif((3, 12) <= sys.version_info < (3, 12, 3), reason="these versions start no thread at exit")
def test_an_exit_function_can_make_the_first_call(worker):
    assert output_of(worker, "import atexit; atexit.register(lambda: print(call(2)))") == ["4"]
    assert worker.departures(1) == [True]


@pytest.mark.slow
def test_forked_workers_join_once_each_and_leave(worker):
    program = """
        import multiprocessing, os, sys

        call(0)
        if not os.fork():
            print(call(1))
            sys.exit()
        os.wait()
        pool = multiprocessing.get_context("fork").Pool(1)
        print(*pool.map(call, [2, 3], chunksize=1))
        pool.close()
        pool.join()
        print(call(4))
    """
    assert output_of(worker, program) == ["2", "4", "6", "8"]
    assert worker.departures(3) == [True] * 3
    assert len(worker.network.registry.nodes()) == 4


@pytest.mark.slow
def test_a_blocked_node_does_not_keep_the_program_from_ending(worker):
    program = """
        import asyncio, threading

        mesh.run(lambda _: [asyncio.get_running_loop().run_in_executor(None, threading.Event().wait)])
        has_begun = threading.Event()
        block = lambda _: (has_begun.set(), threading.Event().wait())
        threading.Thread(target=mesh.run, args=(block,), daemon=True).start()
        has_begun.wait()
    """
    assert output_of(worker, program) == []


@pytest.mark.slow
def test_a_first_answer_beside_a_running_node_needs_no_slow_import(worker):
    # These delays must not end while the program runs, even under load.
    never = (
        "import zmesh.registry.discovery.service as a, zmesh.state.lazy_start as b; a.MDNS_DELAY_S = b.DELAY_S = 3600"
    )
    loaded = set(output_of(worker, "import sys; call(1); print(*sys.modules)", never, mdns="yes"))
    assert "zmesh.node.assembly" in loaded
    slow = "aiohttp cryptography ctypes.util difflib numpy opentelemetry pydantic spake2 tempfile tomllib zeroconf"
    assert loaded.isdisjoint([*slow.split(), "zmesh.gateway", "zmesh.tools"])
    state = "protocol.crdt protocol.raft protocol.kv_store state strong weak.store"
    assert loaded.isdisjoint(["zmesh.coordinator.coordination", *(f"zmesh.state.{name}" for name in state.split())])
