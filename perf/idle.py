"""Measures the CPU time of idle nodes, and how long ``zmesh-node --workers N`` takes until all workers serve.

Run: ``python perf/idle.py --settle 10 --seconds 10``. It reads /proc, so it needs Linux.

Each case starts ``zmesh-node`` with a new home directory, on loopback and without mDNS unless you pass ``--mdns``. The
node serves a plain function, or both a plain and a durable function.

``start_s`` and ``start_cpu_s`` are the wall time and the CPU time until all workers serve. The other results are in
milliseconds of CPU time per idle second: ``node_ms`` for the node and its helpers, and ``worker_ms`` for a mean worker.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import os
import time
from functools import partial
from statistics import mean

from harness import runner
from harness.programs import HERE, running_node, start_python, workplace
from harness.runner import run_script, script_parser, verdict, write_json
from harness.usage import cpu_s, find_processes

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
LONE_GOALS = {"node_ms": 2.0}
WORKER_GOALS = {"worker_ms": 4.0, "start_s": 30.0}


def _measure(functions: str, workers: int, options: argparse.Namespace) -> dict[str, float]:
    paths = [str(HERE), *filter(None, [os.environ.get("PYTHONPATH")])]
    on_loopback = [] if options.mdns else ["--no-mdns", "--listen", "tcp://127.0.0.1:0"]
    with contextlib.ExitStack() as stack:
        directory = workplace(stack, app=MODULES[functions]).resolve()
        start = partial(start_python, directory, {"PYTHONPATH": os.pathsep.join(paths)})
        began = time.perf_counter()
        pids = stack.enter_context(running_node(start, "--agent", "app", *on_loopback, workers=workers))
        measured = {"start_s": time.perf_counter() - began, "start_cpu_s": sum(map(cpu_s, pids))}
        time.sleep(options.settle)
        # Some of the node's processes are orphans, so they are found by their working directory.
        before = {pid: cpu_s(pid) for pid in find_processes(lambda path: (path / "cwd").readlink() == directory)}
        time.sleep(options.seconds)
        idle = {pid: 1000 * (cpu_s(pid) - used_s) / options.seconds for pid, used_s in before.items()}
    of_workers = [idle.pop(pid) for pid in pids[1:]] or [0.0]
    return measured | {"node_ms": sum(idle.values()), "worker_ms": mean(of_workers), "worst_worker_ms": max(of_workers)}


def main(argv: list[str]) -> int:
    parser = script_parser(__doc__)
    runner.add_numbers(parser, "--workers", [0, 20, 64], "numbers of workers")
    parser.add_argument("--functions", choices=list(MODULES), nargs="+", default=list(MODULES), help="default: both")
    runner.add_number(parser, "--settle", 15.0, "seconds before the measurement")
    runner.add_number(parser, "--seconds", 20.0, "seconds to measure")
    parser.add_argument("--mdns", action="store_true", help="use the default addresses and mDNS, on the real network")
    runner.add_json_option(parser)
    options = parser.parse_args(argv)
    rows = []
    for workers, functions in itertools.product(options.workers, options.functions):
        measured = _measure(functions, workers, options)
        rows.append({"functions": functions, "workers": workers, **measured})
        goals = WORKER_GOALS if workers else LONE_GOALS
        print(f"{functions} functions, {workers} workers")
        for metric, value in measured.items():
            print(f"  {metric:16}{value:8.2f}  {verdict(value, goals[metric]) if metric in goals else ''}", flush=True)
    write_json(options.json, rows)
    return 0


if __name__ == "__main__":
    run_script(main)
