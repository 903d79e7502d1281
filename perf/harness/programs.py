"""Runs ``zmesh-node`` and small programs as a user does, for the benchmarks that measure those programs themselves."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import msgspec

from harness.launcher import SideFailed
from harness.runner import spread
from harness.servers import JETSTREAM, SERVERS, broker, install, temporary_directory
from harness.usage import memory_kib

HERE = Path(__file__).parents[2]
MSGSPEC = Path(msgspec.__file__).parent
NODE_START_S = 180.0  # allows for a node with many workers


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


def workplace(stack: ExitStack, **modules: str) -> Path:
    """Return a directory that contains these modules, and is removed when the stack closes."""
    directory = stack.enter_context(temporary_directory())
    for name, source in modules.items():
        (directory / f"{name}.py").write_text(source, encoding="utf-8")
    return directory


def zmesh_system(stack: ExitStack, **modules: str) -> System:
    return System("zmesh", workplace(stack, **modules), (HERE, MSGSPEC.parent))


def nats_system(stack: ExitStack) -> System:
    """Download NATS, and run its server until the stack closes. Its programs can also import msgspec."""
    print(install("nats-py"))
    directory = workplace(stack)
    (directory / "msgspec").symlink_to(MSGSPEC)
    url = f"nats://127.0.0.1:{stack.enter_context(broker('nats', JETSTREAM))[0]}"
    return System("nats-py", directory, (SERVERS / "nats-py",), (url,))


def private_mb(pid: int) -> float:
    return memory_kib(pid, "Private_Dirty") / 1024


class Samples(dict[str, dict[str, list[float]]]):
    """The results of all runs, as ``samples[metric][system]``."""

    def add(self, metric: str, system: str, value: float) -> None:
        self.setdefault(metric, {}).setdefault(system, []).append(value)

    def ratios(self, metric: str, ours: str, theirs: str) -> list[float]:
        return [our / their for our, their in zip(self[metric][ours], self[metric][theirs], strict=True)]

    def show(self) -> None:
        print("median [minimum - maximum]")
        for metric, by_system in self.items():
            rows = dict(by_system)
            if len(rows) == 2 and metric.endswith((", s", ", us", "per second")):
                rows[" / ".join(by_system)] = self.ratios(metric, *by_system)
            print(metric, *(f"  {name:20} {spread(runs, '{:.4g}'.format)}" for name, runs in rows.items()), sep="\n")
