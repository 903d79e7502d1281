"""Runs ``zmesh-node`` and small programs as a user does, for the benchmarks that measure those programs themselves."""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from harness.launcher import SideFailed
from harness.servers import JETSTREAM, broker, install
from harness.usage import memory_kib

HERE = Path(__file__).parents[2]
NODE_START_S = 180.0  # allows for a node with many workers
# Measurements are stored as ``samples[metric][system]``.
Samples = dict[str, dict[str, list[float]]]


def start_python(directory: Path, variables: Mapping[str, str], *arguments: str) -> subprocess.Popen[str]:
    """Start Python in the directory, which also holds ``ZMESH_HOME``. Python may cache bytecode, as it usually does."""
    environment = {**os.environ, "PYTHONDONTWRITEBYTECODE": "", "ZMESH_HOME": str(directory / "home"), **variables}
    command = [sys.executable, "-u", *arguments]
    pipe = subprocess.PIPE
    return subprocess.Popen(command, env=environment, cwd=directory, stdin=pipe, stdout=pipe, text=True)


class System(NamedTuple):
    """A system under test, such as zmesh or NATS, whose programs can import only ``packages``."""

    name: str
    directory: Path
    packages: tuple[Path, ...]
    arguments: tuple[str, ...] = ()  # Every program gets these last, such as the address of the server.

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        variables = {
            "PYTHONPATH": os.pathsep.join(map(str, self.packages)),
            "PYTHONPYCACHEPREFIX": str(self.directory / "bytecode"),
            "ZMESH_LISTEN": "tcp://127.0.0.1:0",
            "ZMESH_MDNS": "no",
        }
        return start_python(self.directory, variables, "-S", *arguments)

    @contextmanager
    def running(self, program: str, *arguments: object) -> Iterator[subprocess.Popen[str]]:
        """Run Python source code, and kill its process when the ``with`` block ends."""
        with self.start("-c", program, *map(str, arguments), *self.arguments) as process:
            try:
                yield process
            finally:
                process.kill()


def first_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline()


def number_from(process: subprocess.Popen[str], timeout_s: float, failure: str) -> float:
    """Return the number that a program prints next. Raises ``SideFailed`` if it exits or times out without one."""
    watchdog = threading.Timer(timeout_s, process.kill)
    watchdog.start()
    try:
        return float(first_line(process))
    except ValueError:
        raise SideFailed(failure) from None
    finally:
        watchdog.cancel()


@contextmanager
def serving(server: subprocess.Popen[str], *awaited: str) -> Iterator[list[str]]:
    """Wait until the server has printed a line with each awaited string, and yield those lines. Then stop it."""
    missing = list(awaited)
    lines = []
    is_settled = threading.Event()

    def follow() -> None:
        # Keep reading after the start, because the server would block if the pipe filled up.
        for line in server.stdout or ():
            if found := next((each for each in missing if each in line), None):
                lines.append(line)
                missing.remove(found)
            if not missing:
                is_settled.set()
        is_settled.set()

    reader = threading.Thread(target=follow)
    reader.start()
    with server:
        try:
            is_settled.wait(NODE_START_S)
            if missing:
                raise SideFailed(f"a server did not start: it has not printed {missing[0]}")
            yield lines
        finally:
            server.terminate()
            reader.join()


@contextmanager
def running_node(start: Callable[..., subprocess.Popen[str]], *arguments: str, workers: int = 0) -> Iterator[list[int]]:
    """Run ``zmesh-node``. Once it and its workers serve, yield their process ids. ``start`` starts Python."""
    node = start("-m", "zmesh.tools.node", "--json", *arguments, *(["--workers", str(workers)] if workers else []))
    with serving(node, '"banner"', *['"worker_started"'] * workers) as lines:
        yield [node.pid, *(json.loads(line)["pid"] for line in lines if '"worker_started"' in line)]


def start_nats(stack: ExitStack) -> str:
    """Download NATS and print its versions. Run its server until the stack closes, and return its URL."""
    print(install("nats-py"))
    return f"nats://127.0.0.1:{stack.enter_context(broker('nats', JETSTREAM))}"


def private_mb(pid: int) -> float:
    return memory_kib(pid, "Private_Dirty") / 1024


def _spread(values: list[float]) -> str:
    return f"{statistics.median(values):.4g} [{min(values):.4g} - {max(values):.4g}]"


def print_values(values: Samples) -> None:
    print("median [minimum - maximum]")
    for metric, by_system in values.items():
        print(metric)
        for name, runs in by_system.items():
            print(f"  {name:20} {_spread(runs)}")
        if len(by_system) == 2 and metric.endswith((", s", ", us", "per second")):
            ratios = [ours / theirs for ours, theirs in zip(*by_system.values(), strict=True)]
            print(f"  {' / '.join(by_system):20} {_spread(ratios)}")
