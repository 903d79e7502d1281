"""Measures how much CPU time each option, destination and kind of handler adds to a message.

Run: ``python perf/cliffs.py --case sends/64 --quick``.

Two nodes run in separate processes. Each result is their combined CPU time per message. The cases are ``sends/64``,
``sends/65536`` and ``sends/1048576`` (payload bytes), and ``requests/1`` and ``requests/100`` (requests in flight).

Each case prints a table. The first row is the baseline: a plain send, or a request with ``timeout_s``, to an agent id.
Each row is measured in bursts of 0.1 s that alternate with bursts of the baseline, so other load on the machine affects
both alike. ``times_by_id`` is the median ratio of the row's CPU time to the baseline's. With ``--against``,
``times_the_other`` is the ratio to the same row in another checkout.

Durable messages are stored in temporary directories. Set TMPDIR to measure another disk.
"""

from __future__ import annotations

import argparse
import importlib.util
import json
from contextlib import ExitStack
from pathlib import Path

from harness.cliff_sides import DEFAULT, OVER_CURVE, OVER_TLS, OWN_LOOP, TABLES, TRACED, Use
from harness.launcher import CURVE, TLS, UNIX, Group, Job
from harness.runner import OURS, Contender, Results, benchmark_parser, checkout, loop_names, run_script

# Each burst of messages is sized to use about this much CPU time.
BURST_US = 100_000
TOTAL = "cpu_us_total"


class Pair:
    """A receiver and a sender, whose ``jobs`` come in that order. Both processes stop when ``stack`` closes."""

    def __init__(self, stack: ExitStack, jobs: list[Job], scale: float, checkout: Path | None = None) -> None:
        group = stack.enter_context(Group())
        _, self._sender = (group.start(job, ["env", f"PYTHONPATH={checkout}"] if checkout else []) for job in jobs)
        self._scale = scale
        self._counts: dict[tuple[str, str], int] = {}

    def measure(self, case: str, use: Use) -> dict[str, float]:
        """Run one burst, and return the CPU time per message of each process, and their total."""
        if (case, use.name) not in self._counts:
            count = use.first_count
            # Calibrate the size of a burst. This also warms up both processes.
            for _ in range(3):
                count = max(2, int(BURST_US * self._scale / self._burst(case, use, count)[TOTAL]))
            self._counts[case, use.name] = count
        return self._burst(case, use, self._counts[case, use.name])

    def _burst(self, case: str, use: Use, count: int) -> dict[str, float]:
        used = self._sender.order(json.dumps([case, use.name, count]))
        return {TOTAL: sum(used.values()), **used}


def nodes(setup: str, loop: str) -> list[Job]:
    """Return the jobs of a ``Pair`` of nodes."""
    transport, loop = {OVER_TLS: TLS, OVER_CURVE: CURVE}.get(setup, UNIX), "asyncio" if setup == OWN_LOOP else loop
    return [Job(f"cliff_sides.{role}", pattern=setup, transport=transport, loop=loop) for role in ("receive", "send")]


def measure(results: Results, rows: list[tuple[str, Use]], loop: str, options: argparse.Namespace) -> None:
    """Measure each row of the result tables. Rows with the same ``setup`` share one pair of node processes."""
    with ExitStack() as outer:
        default = Pair(outer, nodes(DEFAULT, loop), options.scale)
        for setup in dict.fromkeys(use.setup for _, use in rows):
            with ExitStack() as stack:
                pair = default if setup == DEFAULT else Pair(stack, nodes(setup, loop), options.scale)
                other = Pair(stack, nodes(setup, loop), options.scale, options.against) if options.against else None
                for case, use in [row for row in rows if row[1].setup == setup] * options.runs:
                    by_id_us = default.measure(case, next(iter(TABLES[case].values())))[TOTAL]
                    metrics = pair.measure(case, use)
                    metrics["times_by_id"] = metrics[TOTAL] / by_id_us
                    if other is not None:
                        metrics["times_the_other"] = metrics[TOTAL] / other.measure(case, use)[TOTAL]
                    results.add(case, Contender(OURS, f"{use.name}; {loop}", loop=loop), metrics)


def main(argv: list[str]) -> int:
    parser = benchmark_parser(__doc__)
    parser.add_argument("--row", action="append", help="only rows whose name has this text; may be repeated")
    parser.add_argument("--quick", action="store_true", help="bursts of half the length")
    parser.add_argument("--against", type=checkout, metavar="DIRECTORY", help="measure another checkout too")
    options = parser.parse_args(argv)
    options.scale /= 2 if options.quick else 1
    results = Results((), options)
    offered = [(case, use) for case, uses in TABLES.items() if results.wants(case) for use in uses.values()]
    if not all(importlib.util.find_spec(name) for name in ("opentelemetry", "opentelemetry.sdk")):
        print("The rows with tracing are left out: they need opentelemetry-sdk.")
        offered = [(case, use) for case, use in offered if use.setup not in TRACED]
    for text in options.row or []:
        if offered and not any(text in use.name for _, use in offered):
            names = "; ".join(dict.fromkeys(use.name for _, use in offered))
            parser.error(f"no row has {text!r} in its name; there are: {names}")
    rows = [(case, use) for case, use in offered if any(text in use.name for text in options.row or [""])]
    for loop in loop_names(options.loop) if rows else []:
        measure(results, rows, loop, options)
    for case in dict.fromkeys(case for case, _ in rows):
        results.print_case(case)
    return results.finish()


if __name__ == "__main__":
    run_script(main)
