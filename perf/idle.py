"""Measures the CPU time of idle nodes, and how long ``zmesh-node --workers N`` takes until all workers serve.

Run: ``python perf/idle.py --settle 10 --seconds 10``. It reads /proc, so it needs Linux.

Each case starts ``zmesh-node`` with a new home directory, on loopback and without mDNS unless you pass ``--mdns``. The
node serves a plain function, or both a plain and a durable function.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import statistics
import tempfile
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

from harness.programs import HERE, running_node, start_python
from harness.runner import add_json_option, add_number, at_least, run_script, script_parser, write_json
from harness.usage import cpu_s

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
    paths = [str(HERE), *filter(None, [os.environ.get("PYTHONPATH")])]
    on_loopback = [] if mdns else ["--no-mdns", "--listen", "tcp://127.0.0.1:0"]
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "app.py").write_text(module, encoding="utf-8")
        start = partial(start_python, Path(directory), {"PYTHONPATH": os.pathsep.join(paths)})
        with running_node(start, "--agent", "app", *on_loopback, workers=workers) as pids:
            yield pids


def _measure(functions: str, workers: int, options: argparse.Namespace) -> Result:
    began = time.perf_counter()
    with _serving(MODULES[functions], workers, mdns=options.mdns) as pids:
        start_s = time.perf_counter() - began
        start_cpu_s = sum(map(cpu_s, pids))
        time.sleep(options.settle)
        before = {pid: cpu_s(pid) for pid in _processes_of(pids[0])}
        time.sleep(options.seconds)
        idle = {pid: 1000 * (cpu_s(pid) - used_s) / options.seconds for pid, used_s in before.items()}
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
    add_number(parser, "--settle", 15.0, "seconds before the measurement")
    add_number(parser, "--seconds", 20.0, "seconds to measure")
    parser.add_argument("--mdns", action="store_true", help="use the default addresses and mDNS, on the real network")
    add_json_option(parser)
    options = parser.parse_args(argv)
    print(f"{'':18}{'until all serve, s':>20}{'idle CPU, ms per second':>30}")
    print(f"{'functions':10}{'workers':>8}{'wall':>10}{'CPU':>10}{'node':>10}{'worker':>10}{'worst':>10}")
    results = []
    for workers in options.workers:
        for functions in options.functions:
            results.append(_measure(functions, workers, options))
            print(_row(results[-1]), flush=True)
    write_json(options.json, [result._asdict() for result in results])
    return 0


if __name__ == "__main__":
    run_script(main)
