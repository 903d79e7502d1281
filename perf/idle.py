"""Measures the CPU time of idle nodes, and how long ``zmesh-node --workers N`` takes until all workers serve.

Run: ``python perf/idle.py --settle 10 --seconds 10``. It reads /proc, so it needs Linux.

Each case starts ``zmesh-node`` with a new home directory, on loopback and without mDNS unless you pass ``--mdns``. The
node serves a plain function, or both a plain and a durable function.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from harness.runner import SideFailed, above_zero, at_least, file_to_write, run_script, script_parser

PLAIN = """
import zmesh

@zmesh.function
def shout(text: str) -> str:
    return text.upper()
"""
DURABLE = """
@zmesh.function(durable=True)
async def archive(text: str) -> int:
    return len(text)
"""
MODULES = {"plain": PLAIN, "durable": PLAIN + DURABLE}
# The next two goals are in milliseconds of CPU time per idle second.
LONE_GOAL_MS = 2.0
WORKER_GOAL_MS = 4.0
START_GOAL_S = 30.0
START_TIMEOUT_S = 180.0


class Result(NamedTuple):
    """The results of one case. Fields that end in ``_ms`` are milliseconds of CPU time per idle second."""

    functions: str
    workers: int
    # These are the wall time and the total CPU time of startup. Startup ends when all workers are ready.
    start_s: float
    start_cpu_s: float
    # This is the CPU time of the main ``zmesh-node`` process and its helper processes, without the workers.
    node_ms: float
    worker_ms: float  # the mean of the workers
    worst_worker_ms: float


def _cpu_s(pid: int) -> float:
    """Return the CPU time of the process's live threads.

    It is read from ``schedstat``, which counts nanoseconds. The usual ``stat`` file counts only ticks of 10 ms.
    """
    return sum(int(path.read_text().split()[0]) for path in Path(f"/proc/{pid}/task").glob("*/schedstat")) / 1e9


def _processes_of(node: int) -> list[int]:
    """Return the node and all that it has started. Some are orphans, so they are found by their working directory."""
    directory = Path(f"/proc/{node}/cwd").readlink()
    found = []
    for path in Path("/proc").glob("[0-9]*"):
        # The process may have exited since it was listed, or belong to another user.
        with contextlib.suppress(OSError):
            if (path / "cwd").readlink() == directory:
                found.append(int(path.name))
    return found


@contextlib.contextmanager
def _serving(module: str, workers: int, *, mdns: bool) -> Iterator[list[int]]:
    """Start a node, wait until it and its workers are ready, and yield their process ids."""
    pids: list[int] = []
    is_settled = threading.Event()

    def follow(lines: Iterable[str]) -> None:
        """Read all of the node's output, because the node would block on a full pipe."""
        has_banner = False
        for line in lines:
            event = json.loads(line)
            has_banner |= event.get("event") == "banner"
            if event.get("event") == "worker_started":
                pids.append(event["pid"])
            if has_banner and len(pids) == workers:
                is_settled.set()
        is_settled.set()

    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "app.py").write_text(module, encoding="utf-8")
        command = [sys.executable, "-m", "zmesh.tools.node", "--json", "--agent", "app", "--home", "home"]
        command += ["--workers", str(workers)] if workers else []
        command += [] if mdns else ["--no-mdns", "--listen", "tcp://127.0.0.1:0"]
        paths = [str(Path(__file__).parents[1]), *filter(None, [os.environ.get("PYTHONPATH")])]
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(paths)}
        with subprocess.Popen(
            command, cwd=directory, env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True
        ) as node:
            reader = threading.Thread(target=follow, args=(node.stdout,))
            reader.start()
            try:
                if not is_settled.wait(START_TIMEOUT_S) or not reader.is_alive():
                    raise SideFailed(f"the node did not start: {len(pids)} of {workers} workers are serving")
                yield [node.pid, *pids]
            finally:
                node.terminate()
                reader.join()


def _measure(functions: str, workers: int, options: argparse.Namespace) -> Result:
    began = time.perf_counter()
    with _serving(MODULES[functions], workers, mdns=options.mdns) as pids:
        start_s = time.perf_counter() - began
        start_cpu_s = sum(map(_cpu_s, pids))
        time.sleep(options.settle)
        before = {pid: _cpu_s(pid) for pid in _processes_of(pids[0])}
        time.sleep(options.seconds)
        idle = {pid: 1000 * (_cpu_s(pid) - used_s) / options.seconds for pid, used_s in before.items()}
    of_workers = [idle.pop(pid) for pid in pids[1:]] or [0.0]
    node_ms = sum(idle.values())
    return Result(functions, workers, start_s, start_cpu_s, node_ms, statistics.mean(of_workers), max(of_workers))


def _verdict(what: str, value: float, goal: float) -> str:
    return f"{what} <= {goal:g}: {'met' if value <= goal else 'MISSED'}"


def _row(result: Result) -> str:
    start = f"{result.functions:10}{result.workers:8}{result.start_s:10.1f}{result.start_cpu_s:10.1f}"
    if not result.workers:
        return f"{start}{result.node_ms:10.2f}{'':20}  {_verdict('idle', result.node_ms, LONE_GOAL_MS)}"
    idle = f"{result.node_ms:10.2f}{result.worker_ms:10.2f}{result.worst_worker_ms:10.2f}"
    goals = _verdict("idle", result.worker_ms, WORKER_GOAL_MS), _verdict("start", result.start_s, START_GOAL_S)
    return f"{start}{idle}  {', '.join(goals)}"


def main(argv: list[str]) -> int:
    parser = script_parser(__doc__)
    parser.add_argument("--workers", type=at_least(0), nargs="+", default=[0, 20, 64], help="default: 0 20 64")
    parser.add_argument("--functions", choices=list(MODULES), nargs="+", default=list(MODULES), help="default: both")
    parser.add_argument("--settle", type=above_zero, default=15.0, help="seconds before the measurement (default: 15)")
    parser.add_argument("--seconds", type=above_zero, default=20.0, help="seconds to measure (default: 20)")
    parser.add_argument("--mdns", action="store_true", help="use the default addresses and mDNS, on the real network")
    parser.add_argument("--json", type=file_to_write, metavar="FILE", help="write the results to FILE")
    options = parser.parse_args(argv)
    print(f"{'':18}{'until all serve, s':>20}{'idle CPU, ms per second':>30}")
    print(f"{'functions':10}{'workers':>8}{'wall':>10}{'CPU':>10}{'node':>10}{'worker':>10}{'worst':>10}")
    results = []
    for workers in options.workers:
        for functions in options.functions:
            results.append(_measure(functions, workers, options))
            print(_row(results[-1]), flush=True)
    if options.json is not None:
        options.json.write_text(json.dumps([result._asdict() for result in results], indent=1), encoding="utf-8")
    return 0


if __name__ == "__main__":
    run_script(main)
