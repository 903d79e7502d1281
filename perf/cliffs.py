"""What a message costs when a program leaves the path of the benchmarks. Run: ``python perf/cliffs.py --quick``.

Two processes, each a node. A figure is the processor time of all threads of both for one message. Each row runs in
short bursts, and each burst follows one of its table's first row, which is what the benchmarks measure. The ratio is
the median of these pairs, so it means something on a busy machine too. Journals are in temporary directories: set
TMPDIR to measure another disk.
"""

from __future__ import annotations

import argparse
import importlib.util
import json
import tempfile
from contextlib import ExitStack
from pathlib import Path

from harness.cliff_sides import DEFAULT, OVER_TLS, OWN_LOOP, ROLES, TABLES, TRACED, Use
from harness.runner import (
    OURS,
    RUN_S,
    TLS,
    UNIX,
    Contender,
    Goal,
    Job,
    Process,
    Results,
    benchmark_parser,
    loop_names,
    play_role,
    run_script,
)

BURST_US = 100_000  # of processor time
GOALS = [
    Goal(case, "times_by_id", "", at_most=use.at_most, ours=f"{use.name}; ")
    for case, uses in TABLES.items()
    for use in uses.values()
    if use.at_most
]


class Pair:
    """A sender and a receiver in a mesh of their own, until ``stack`` is left."""

    def __init__(self, stack: ExitStack, setup: str, loop: str, scale: float, checkout: Path | None = None) -> None:
        home = stack.enter_context(tempfile.TemporaryDirectory(prefix="zmesh-perf-"))
        way, loop = TLS if setup == OVER_TLS else UNIX, "asyncio" if setup == OWN_LOOP else loop
        receiving, sending = (Job(role, 0, 0, 0, pattern=setup, way=way, loop=loop, home=home) for role in ROLES)
        inside = ["env", f"PYTHONPATH={checkout}"] if checkout else []
        receiver = stack.enter_context(Process(receiving, inside))
        self._sender = stack.enter_context(Process(sending.towards(receiver.ask()), inside))
        self._sender.ask()
        self._scale = scale
        self._counts: dict[tuple[str, str], int] = {}

    def measure(self, case: str, use: Use) -> dict[str, float]:
        """The processor time of each end for one message."""
        if (case, use.name) not in self._counts:
            count = use.first_count
            for _ in range(3):  # these warm up too
                count = max(2, int(BURST_US * self._scale / sum(self._burst(case, use, count).values())))
            self._counts[case, use.name] = count
        return self._burst(case, use, self._counts[case, use.name])

    def _burst(self, case: str, use: Use, count: int) -> dict[str, float]:
        self._sender.tell(json.dumps([case, use.name, count]))
        return self._sender.ask(RUN_S)


def measure(results: Results, rows: list[tuple[str, Use]], loop: str, options: argparse.Namespace) -> None:
    """Measure the rows on one event loop, with one pair of processes for each setup."""
    with ExitStack() as outer:
        default = Pair(outer, DEFAULT, loop, options.scale)
        for setup in dict.fromkeys(use.setup for _, use in rows):
            with ExitStack() as stack:
                pair = default if setup == DEFAULT else Pair(stack, setup, loop, options.scale)
                other = Pair(stack, setup, loop, options.scale, options.against) if options.against else None
                for case, use in [row for row in rows if row[1].setup == setup] * options.runs:
                    by_id_us = sum(default.measure(case, next(iter(TABLES[case].values()))).values())
                    figures = pair.measure(case, use)
                    own_us = sum(figures.values())
                    figures["times_by_id"] = own_us / by_id_us
                    if other is not None:
                        figures["times_the_other"] = own_us / sum(other.measure(case, use).values())
                    results.add(case, Contender(OURS, f"{use.name}; {loop}", dict, loop), figures)


def checkout(text: str) -> Path:
    """For argparse: the top of a checkout of zmesh."""
    if not Path(text, "zmesh", "__init__.py").is_file():
        raise argparse.ArgumentTypeError(f"{text} has no package zmesh; name the top directory of a checkout")
    return Path(text).resolve()


def main(argv: list[str]) -> int:
    """Run the tables and show them."""
    if play_role(argv, ROLES):
        return 0
    parser = benchmark_parser("What a message costs when a program leaves the path of the benchmarks.")
    parser.add_argument("--row", action="append", help="only rows whose name has this text; may be repeated")
    parser.add_argument("--quick", action="store_true", help="shorter bursts; without --row, only rows with a goal")
    parser.add_argument("--against", type=checkout, metavar="DIRECTORY", help="measure another checkout too")
    options = parser.parse_args(argv)
    options.scale /= 2 if options.quick else 1
    results = Results(GOALS, options)
    offered = [(case, use) for case, uses in TABLES.items() if results.wants(case) for use in uses.values()]
    if not all(importlib.util.find_spec(name) for name in ("opentelemetry", "opentelemetry.sdk")):
        print("The rows with tracing are left out: they need opentelemetry-sdk.")
        offered = [(case, use) for case, use in offered if use.setup not in TRACED]
    for text in options.row or []:
        if offered and not any(text in use.name for _, use in offered):
            names = "; ".join(dict.fromkeys(use.name for _, use in offered))
            parser.error(f"no row has {text!r} in its name; there are: {names}")
    if options.row:
        rows = [(case, use) for case, use in offered if any(text in use.name for text in options.row)]
    else:
        rows = [(case, use) for case, use in offered if use.at_most or not options.quick] or offered
    for loop in loop_names(options.loop) if rows else []:
        measure(results, rows, loop, options)
    for case in dict.fromkeys(case for case, _ in rows):
        results.print_case(case)
    return results.finish()


if __name__ == "__main__":
    run_script(main)
