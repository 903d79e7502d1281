"""Measures the CPU time of about a hundred operations, through each interface, and compares it with NATS and Redis.

Run: ``python perf/survey.py --case publish/1000-topics``. All cases take about half an hour, and ``--list`` names them.
The rivals are downloaded into ``build/rivals``, unless you pass ``--rival none``.

Three ``zmesh-node`` processes count as separate machines, and use CURVE. They run in a network namespace of their own,
which needs Linux, ``unshare`` and ``ip``. ``cpu_us_total`` is the CPU time of all of a system's processes until they
are quiet again, so it includes replication. Cases share their processes, so select the same ones when you compare runs.

- ``node``: the API of the first node. ``async``, ``blocking``: clients that are attached to it.
- ``http``, ``websocket``: its gateway, through aiohttp.
- ``rust``: its ZeroMQ frontend, after ``make build/examples/sends_rust``.
- ``nats``: nats-py, with three servers. A bucket has three replicas, and a stream one.
- ``redis``: redis-py, with one server. Both rivals fsync each write, and neither encrypts.
- ``library``: the same work with msgspec, pydantic or pickle alone.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from harness import runner
from harness.operations.case import Case
from harness.operations.side import CASES
from harness.operations.systems import System, start_nats, start_redis, start_zmesh
from harness.programs import HERE
from harness.runner import OURS, Contender, Goal, Results, loop_names, run_script
from harness.servers import install
from harness.whole_mesh import separate_machines

RIVALS = {"nats": ("nats-py", start_nats), "redis": ("redis-py", start_redis)}
INTERFACES = ("node", "async", "blocking", "http", "websocket", "rust")
# This is the name of the system that ``--against`` adds.
OTHER = "other"
TOTAL = "cpu_us_total"
GOALS = (
    Goal("stream/def_tokens/x1", TOTAL, "nats", at_most=0.6, ours="node"),
    Goal("publish/1000-topics", TOTAL, "nats", at_most=1.5, ours="node"),
    Goal("publish/1000-topics", TOTAL, "nats", at_most=4),
    Goal("publish/subclass", TOTAL, "nats", at_most=0.8, ours="node"),
    Goal("subscribe-and-close", TOTAL, "nats", at_most=5),
    Goal("retained/read", TOTAL, "nats", at_most=5),
    Goal("call/dataclass/x64", TOTAL, "nats", at_most=8, ours="http"),
    Goal("keys/values/10000", TOTAL, "nats", at_most=1),
    Goal("pack/same-fields-as-another", TOTAL, "library", at_most=3),
)


@dataclass(frozen=True, slots=True)
class OtherCheckout(Contender):
    """An interface of another checkout, which is compared only with the same interface."""

    def is_rival_of(self, ours: Contender) -> bool:
        return self.variant == f"{OTHER} {ours.variant}"


def contenders(case: Case, systems: dict[str, System], options: argparse.Namespace) -> Iterator[Contender]:
    """Yield the contenders of a case, each after a short run that warms it up."""
    count = max(case.at_once, int(case.count * options.scale))

    def warmed(system: System, interface: str) -> partial[runner.Measured]:
        system.measure(case, interface, max(case.at_once, count // 10))
        return partial(system.measure, case, interface, count)

    for interface in case.interfaces:
        if interface == "library":
            yield Contender(interface, interface, warmed(systems[OURS], interface))
        elif interface in systems:
            yield Contender(interface, interface, warmed(systems[interface], interface))
        elif interface in (options.interface or INTERFACES):
            measure = warmed(systems[OURS], interface)
            if options.profile:
                measure(str(options.profile.resolve() / f"{case.name.replace('/', '_')}.{interface}"))
            yield Contender(OURS, interface, measure)
            if OTHER in systems:
                yield OtherCheckout(OTHER, f"{OTHER} {interface}", warmed(systems[OTHER], interface))


def parse(argv: list[str]) -> argparse.Namespace:
    parser = runner.benchmark_parser(__doc__)
    runner.add_choices(parser, "--interface", INTERFACES, "measure only this interface of zmesh")
    runner.add_choices(parser, "--rival", [*RIVALS, "none"], "compare only with this system")
    parser.add_argument("--against", type=runner.checkout, metavar="CHECKOUT", help="also measure this checkout")
    parser.add_argument("--profile", type=Path, metavar="DIRECTORY", help="save a cProfile of each process there")
    parser.add_argument("--list", action="store_true", help="print the cases and their interfaces")
    options = parser.parse_args(argv)
    if options.loop is not None:
        parser.error("--loop has no effect here, because zmesh-node chooses its event loop")
    if options.profile:
        options.profile.mkdir(parents=True, exist_ok=True)
    return options


def main(argv: list[str]) -> int:
    options = parse(argv)
    if options.list:
        for case in CASES.values():
            print(f"{case.name:32}", *case.interfaces)
        return 0
    results = Results(GOALS, options)
    wanted = set(options.interface or INTERFACES)
    cases = [case for case in CASES.values() if results.wants(case.name) and wanted & case.interfaces.keys()]
    if not cases:
        return results.finish()
    rivals = [name for name in options.rival or RIVALS if any(name in case.interfaces for case in cases)]
    # The namespace has no route to the package registries.
    versions = [install(library) for name, (library, _) in RIVALS.items() if name in rivals]
    if separate_machines() is None:
        sys.exit(f"{sys.argv[0]}: cannot create a network namespace; install 'unshare' and 'ip', or run as root")
    print(*versions, sep="\n")
    (loop,) = loop_names(None)
    with ExitStack() as stack:
        systems = {name: start(stack, loop) for name, (_, start) in RIVALS.items() if name in rivals}
        systems[OURS] = start_zmesh(stack, HERE, loop)
        if options.against:
            systems[OTHER] = start_zmesh(stack, options.against, loop)
        for case in cases:
            results.measure(case.name, contenders(case, systems, options))
    return results.finish()


if __name__ == "__main__":
    run_script(main)
