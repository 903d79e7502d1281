"""Measures urgent requests on a slow link, and the throughput on a link with a long round trip.

Run as root: ``python perf/slow_links.py``. Nodes run in network namespaces, with a "robot" behind a NAT router.

- ``urgent/...``: the robot sends a CRITICAL request every 0.3 s during a transfer of 5 MB. The router passes 2 Mbit/s
  in each direction, and drops packets that would wait for more than 100 ms.
- ``long/...``: the throughput with a round trip of 100 ms, and no bandwidth limit.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from statistics import median

import relay
from harness.runner import Contender, Goal, Measured, Results, benchmark_parser, run_script
from msgspec import Struct

from tests.support.residents import ROOT, Resident, both_ways
from tests.support.routers import Router

TRANSFER_BYTES = 5_000_000
URGENT_FOR_S = 6.0
PAUSE_S = 0.3  # between two urgent requests
# Wait this long before measuring, so that subscriptions can propagate and connections can switch to TLS.
SETTLE_S = 2.0
LONG_ROUND_TRIP_S = 0.1
LONG_TRANSFER_BYTES = 60_000_000


class SlowCase(Struct, frozen=True):
    kind: str  # "upload", "download" or "publish"
    size: int  # bytes per message
    # If true, both ends are behind NAT routers, so the traffic has to go through a relay.
    is_relayed: bool = False
    uses_tls: bool = True


SLOW_CASES = {
    "urgent/large-upload": SlowCase("upload", TRANSFER_BYTES),
    "urgent/small-uploads": SlowCase("upload", 1000),
    "urgent/large-download": SlowCase("download", TRANSFER_BYTES),
    "urgent/small-downloads": SlowCase("download", 10_000),
    "urgent/publish": SlowCase("publish", 100_000),
    "urgent/relayed": SlowCase("upload", TRANSFER_BYTES, is_relayed=True),
    "urgent/zeromq": SlowCase("upload", TRANSFER_BYTES, uses_tls=False),
}
LONG_CASES = {"long/64k": 65_536, "long/1m": 1 << 20}
GOALS = tuple(Goal(case, "max_s", "", at_most=1.0) for case in SLOW_CASES)


@contextmanager
def world(source: Path, case: SlowCase, round_trip_s: float = 0.0) -> Iterator[tuple[Router, Resident, Resident]]:
    """Start a server node, and a "robot" node behind a NAT router. Yields ``(router, robot, server)``."""
    with relay.world(round_trip_s, preset="wan", tls=case.uses_tls) as (internet, mesh):
        server = mesh.start("public", internet.machine(), source)
        if case.is_relayed:
            server = mesh.start("hidden", internet.machine(internet.router()), source)
        router = internet.router()
        robot = mesh.start("robot", internet.machine(router), source)
        both_ways("reach", robot, server)
        robot("publish_once", server.agent_id)
        time.sleep(SETTLE_S)
        yield router, robot, server


def urgent(source: Path, case: SlowCase) -> Measured:
    with world(source, case) as (router, robot, server):
        router.limit_bandwidth("2mbit")
        robot("start_transfer", server.agent_id, case.kind, TRANSFER_BYTES // case.size, case.size)
        end = time.monotonic() + URGENT_FOR_S
        times = []
        while time.monotonic() < end:
            time.sleep(PAUSE_S)
            times.append(robot("ask_urgently", server.agent_id)["seconds"])
        return {"p50_s": median(times), "max_s": max(times)}


def long(source: Path, size: int, options: argparse.Namespace) -> Measured:
    """Measure the throughput of a new connection, including the time that it needs to reach full speed."""
    count = max(1, int(LONG_TRANSFER_BYTES * options.scale) // size)
    with world(source, SlowCase("upload", size), LONG_ROUND_TRIP_S) as (_, robot, server):
        return {"megabytes_per_second": count * size / 1e6 / robot("time_messages", server.agent_id, count, size)}


def main(argv: list[str]) -> int:
    parser = benchmark_parser(__doc__)
    parser.add_argument("--against", type=Path, metavar="CHECKOUT", help="compare with the zmesh in this directory")
    options = parser.parse_args(argv)
    relay.require_root()
    sources = {"zmesh": ROOT} if options.against is None else {"zmesh": ROOT, "other": options.against.resolve()}
    results = Results(GOALS, options)
    for name, case in SLOW_CASES.items():
        results.measure(name, (Contender(who, who, partial(urgent, path, case)) for who, path in sources.items()))
    for name, size in LONG_CASES.items():
        contenders = [Contender(who, who, partial(long, path, size, options)) for who, path in sources.items()]
        results.measure(name, contenders)
    return results.finish()


if __name__ == "__main__":
    run_script(main)
