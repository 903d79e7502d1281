"""Runs a server, broker or worker in a process of its own, which reports its memory and its losses to the checker.

A request is its kind of work and a body. It may have padding as a third frame, which the reply omits.
"""

import asyncio
import hashlib
import logging
import os
import pkgutil
import re
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

import zmesh.patterns
from tests.patterns.checkers.invariants import peak_bytes

# The kinds of work are this one, or a number of milliseconds. During an overload, such a request takes ``slow_s``.
FLOOD = b"flood"
SLOW_S = 0.02
REPORT_INTERVAL_S = 0.02
# If a request's body begins with this, each run of its handler is recorded.
RECORDED = b"recorded "


@dataclass(frozen=True)
class Role:
    """How to start a program."""

    name: str  # a class of ``zmesh.patterns``
    arguments: tuple[Any, ...]
    settings: dict[str, Any]
    overload_flag: Path  # a file that exists during an overload
    slow_s: float  # the time for a message of a flood
    handler: str | None  # a method of ``Handlers``
    slow_machine: str | None  # a state machine that is slow during an overload, for a pattern that has no handler


class Report(NamedTuple):
    growth_bytes: int
    dropped: int
    warnings: int


class WarningCounter(logging.Handler):
    """Counts the patterns' warnings about losses."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.count = 0
        logging.getLogger("zmesh").addHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        if re.search("dropped|skipped", record.getMessage()):
            self.count += 1


def reply_to(request: list[bytes]) -> list[bytes]:
    return [hashlib.sha256(request[1]).digest(), request[1]]


def part_of(name: bytes, number: int) -> bytes | None:
    """One part of a stream or a file, whose name gives the number and the size of its parts."""
    count, size_bytes = map(int, name.split())
    digest = hashlib.sha256(b"%s %d" % (name, number)).digest()
    return digest * (size_bytes // len(digest) + 1) if number < count else None


def runs_file(overload_flag: Path) -> Path:
    """The file that has a line for each run of a recorded request."""
    return overload_flag.with_name("runs")


def dropped_by(owner: Any) -> int:
    counts = owner.dropped()
    return sum(counts.values()) if isinstance(counts, dict) else counts


class Handlers:
    def __init__(self, server: Any, overload_flag: Path, slow_s: float) -> None:
        self._server = server
        self._slow_s = slow_s
        self._overload_flag = overload_flag
        self._flood_lock = asyncio.Lock()

    def answer(self, request: list[bytes], _token: int = 0) -> list[bytes]:
        time.sleep(self._begin(request))
        return reply_to(request)

    async def answer_async(self, request: list[bytes], _token: int = 0) -> list[bytes]:
        if request[0] == FLOOD:
            # Without the lock, a server that runs many handlers at once would never be overloaded.
            async with self._flood_lock:
                await asyncio.sleep(self._begin(request))
        else:
            await asyncio.sleep(self._begin(request))
        return reply_to(request)

    def stream(self, request: list[bytes]) -> bytes:
        number = 0
        while part_of(request[0], number + 1):
            self._server.send_part(part_of(request[0], number))
            number += 1
        return part_of(request[0], number)

    def read(self, name: bytes, number: int) -> bytes | None:
        return part_of(name, number)

    def _begin(self, request: list[bytes]) -> float:
        """Record the run, and return how many seconds it takes."""
        if request[1].startswith(RECORDED):
            with runs_file(self._overload_flag).open("ab") as runs:
                runs.write(request[1] + b"\n")
        if request[0] == FLOOD:
            return self._slow_s if self._overload_flag.exists() else 0
        return int(request[0]) / 1000


def run_program(role: Role, reports: Connection) -> None:
    """Run until SIGINT or SIGTERM. Any other end has a non-zero exit code."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if role.slow_machine is not None:
        _slow_down(pkgutil.resolve_name(role.slow_machine), role.overload_flag, role.slow_s)
    owner = getattr(zmesh.patterns, role.name)(*role.arguments, **role.settings)
    reporter = threading.Thread(target=_report, args=(owner, WarningCounter(), peak_bytes(), reports), daemon=True)
    handlers = Handlers(owner, role.overload_flag, role.slow_s)
    handle = role.handler and getattr(handlers, role.handler)
    with suppress(KeyboardInterrupt, asyncio.CancelledError):
        if role.name.startswith("Async"):
            if role.handler == "answer":
                handle = handlers.answer_async
            asyncio.run(_serve_async(owner, handle, reporter.start))
        else:
            _serve(owner, handle, reporter.start)


def _serve(owner: Any, handle: Callable[..., Any] | None, on_ready: Callable[[], None]) -> None:
    with owner:
        signal.signal(signal.SIGTERM, lambda *_: owner.stop())
        on_ready()
        if handle is not None:
            owner.serve(handle)
        elif hasattr(owner, "run"):
            owner.run()
        else:
            while owner.receive() is not None:
                pass


async def _serve_async(owner: Any, handle: Callable[..., Any] | None, on_ready: Callable[[], None]) -> None:
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    async with owner:
        on_ready()
        await (asyncio.Event().wait() if handle is None else owner.serve(handle))


def _slow_down(machine: Any, overload_flag: Path, slow_s: float) -> None:
    receive = machine.receive

    def receive_slowly(*arguments: Any) -> Any:
        if overload_flag.exists():
            time.sleep(slow_s)
        return receive(*arguments)

    machine.receive = receive_slowly


def _report(owner: Any, warnings: WarningCounter, start_bytes: int, reports: Connection) -> None:
    """Report until the checker has gone, and then end the process."""
    with suppress(BrokenPipeError):
        while True:
            time.sleep(REPORT_INTERVAL_S)
            reports.send(Report(peak_bytes() - start_bytes, dropped_by(owner), warnings.count))
    os._exit(1)
