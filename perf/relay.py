"""Measures the overhead of a relay, and how quickly nodes behind a NAT recover from outages.

Run as root: ``python perf/relay.py``. It needs ``ip`` and ``nft``.

Nodes run in network namespaces, behind nftables NAT routers. They use ZeroMQ, or TLS with ``TEST_TRANSPORT=tls``. By
default, the links have no delay. ``--round-trip-ms 50 --preset wan`` imitates the internet, and skips the speed cases.

- ``speed/...``: a peer sends 3,000 requests of 64 B, one at a time, and then 5,000 messages of 64 KiB, to a laptop
  behind a NAT. The peer is the laptop's relay (``its-relay``), another public member (``one-hidden``), or also behind a
  NAT (``both-hidden``). The baseline is the same topology with forwarded ports.
- ``first-join``: the time from when a new node starts to join until requests succeed in both directions.
- ``back/...``: the time until requests succeed again after a relay fails, or the laptop sleeps, freezes or changes
  networks. The clock starts as soon as a route exists. With a spare relay, that is the moment of the failure.

Outages last 10 s, except in ``frozen-briefly`` (5 s) and ``frozen-long`` (40 s).
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

from harness import runner
from harness.launcher import SideFailed
from harness.runner import Contender, Goal, Measured, Results, benchmark_parser, run_script
from harness.servers import temporary_directory
from harness.usage import latency_values

from tests.support.residents import CONNECTION, Resident, Residents, both_ways, soon
from tests.support.routers import FIRST_PORT, Internet

REQUESTS, REQUEST_BYTES = 3_000, 64
MESSAGES, MESSAGE_BYTES = 5_000, 65_536
BACKLOG_MESSAGES = 1_000
MIN_COUNT = 20
WARMUP_SHARE = 0.1
# This is the default length of an outage. It is long enough for the mesh to declare the silent node dead.
SLEEP_S = 10.0
FORGETS_AFTER_S = 3

PEERS = ("its-relay", "one-hidden", "both-hidden")


def require_root() -> None:
    if os.geteuid() != 0:
        sys.exit(f"{sys.argv[0]}: only root may make network namespaces")


@contextmanager
def world(round_trip_s: float, **settings: object) -> Iterator[tuple[Internet, Residents]]:
    with temporary_directory() as directory, ExitStack() as stack:
        yield Internet(stack, round_trip_s), Residents(stack, directory, **settings)


def behind_nat(internet: Internet, mesh: Residents, name: str, *, is_mapped: bool = False) -> Resident:
    """Start a node behind its own NAT router. If ``is_mapped`` is true, the router forwards ports to the node."""
    router = internet.router()
    machine = internet.machine(router)
    return mesh.start(name, machine, advertise=[router.map_ports(machine, FIRST_PORT)] if is_mapped else [])


# -- speed -------------------------------------------------------------------------------------------------------------


def speed(peer_kind: str, options: argparse.Namespace, *, is_direct: bool) -> Measured:
    """Measure the speed of requests and messages from a peer to "laptop", a node behind a NAT.

    The opposite direction is not measured, because the laptop may reach the peer without a relay.
    """
    with world(options.round_trip_ms / 1000, preset=options.preset) as (internet, mesh):
        peer = server = mesh.start("server", internet.machine())
        laptop = behind_nat(internet, mesh, "laptop", is_mapped=is_direct)
        if peer_kind == "one-hidden":
            peer = mesh.start("desk", internet.machine(), relay=False)
        elif peer_kind == "both-hidden":
            peer = behind_nat(internet, mesh, "desk", is_mapped=is_direct)
        route = {"relay": "" if is_direct else server.name, "connection": CONNECTION}
        requests, messages = (max(MIN_COUNT, int(count * options.scale)) for count in (REQUESTS, MESSAGES))
        both_ways("reach", peer, laptop)
        peer.sees(laptop, **route)
        laptop.sees(peer, connection=CONNECTION)
        peer("time_requests", laptop.agent_id, int(requests * WARMUP_SHARE), REQUEST_BYTES)
        times = latency_values(peer("time_requests", laptop.agent_id, requests, REQUEST_BYTES))
        peer("time_messages", laptop.agent_id, int(messages * WARMUP_SHARE), MESSAGE_BYTES)
        rate = messages / peer("time_messages", laptop.agent_id, messages, MESSAGE_BYTES)
        if not route.items() <= peer("members")[laptop.name].items():
            raise SideFailed(f"the route to the laptop has changed during a run with {route}")
        return {"p50_us": times["p50_us"], "p99_us": times["p99_us"], "messages_per_second": rate}


# -- recovery ----------------------------------------------------------------------------------------------------------

Event = Callable[[Internet, Residents], float]


def recovery_time(routable_at: float, one: Resident, other: Resident) -> float:
    return max(map(float, both_ways("reach", one, other))) - routable_at


def first_join(internet: Internet, mesh: Residents) -> float:
    """Measure how long a new node behind a NAT takes to join and exchange requests. Import time is excluded."""
    server = mesh.start("server", internet.machine())
    laptop = behind_nat(internet, mesh, "laptop")
    return recovery_time(laptop.began(), server, laptop)


def settled(internet: Internet, mesh: Residents, *relays: str) -> tuple[Resident, Resident]:
    """Start the named relays, and two nodes behind separate NATs. Return both nodes once they have communicated."""
    for name in relays:
        mesh.start(name, internet.machine())
    laptop, desk = behind_nat(internet, mesh, "laptop"), behind_nat(internet, mesh, "desk")
    for node in (laptop, desk):
        soon(lambda: len(node("members")[node.name]["relays"]) == len(relays), lambda: node("members"))  # noqa: B023 - called at once
    both_ways("talk", laptop, desk)
    return laptop, desk


def relay_fails(number: signal.Signals, internet: Internet, mesh: Residents) -> float:
    laptop, desk = settled(internet, mesh, "server", "spare")
    relay = next(node for node in mesh.all if node.name == desk.sees(laptop)["relay"])
    relay.signal(number)
    return recovery_time(time.monotonic(), laptop, desk)


def only_relay_restarts(internet: Internet, mesh: Residents) -> float:
    """Restart the only relay, and measure the recovery time. Timing starts when the relay begins to rejoin the mesh."""
    laptop, desk = settled(internet, mesh, "server")
    server = mesh.all[0]
    server.kill()
    time.sleep(SLEEP_S)
    server.start()
    return recovery_time(server.began(), laptop, desk)


def laptop_sleeps(internet: Internet, mesh: Residents) -> float:
    laptop, desk = settled(internet, mesh, "server")
    laptop.signal(signal.SIGSTOP)
    laptop.machine.link_down()
    time.sleep(SLEEP_S)
    laptop.signal(signal.SIGCONT)
    internet.link_up(laptop.machine)
    return recovery_time(time.monotonic(), laptop, desk)


def laptop_is_frozen(frozen_s: float, internet: Internet, mesh: Residents) -> float:
    """Time the recovery after a node's process is suspended during a two-way transfer. Its machine stays online."""
    laptop, desk = settled(internet, mesh, "server")
    for sender, receiver in ((desk, laptop), (laptop, desk)):
        sender("start_transfer", receiver.agent_id, "upload", BACKLOG_MESSAGES, MESSAGE_BYTES)
    laptop.signal(signal.SIGSTOP)
    time.sleep(frozen_s)
    laptop.signal(signal.SIGCONT)
    return recovery_time(time.monotonic(), laptop, desk)


def laptop_moves(before: str, after: str, internet: Internet, mesh: Residents, offline_s: float = 0.0) -> float:
    """Measure the recovery time after a node changes networks. ``before`` and ``after`` are each "lan" or "nat"."""
    mesh.start("server", internet.machine())
    routers = [None if place == "lan" else internet.router() for place in (before, after)]
    laptop, desk = mesh.start("laptop", internet.machine(routers[0])), behind_nat(internet, mesh, "desk")
    both_ways("talk", laptop, desk)
    if offline_s:
        laptop.machine.run_ip("addr", "flush", "dev", laptop.machine.LINK)
        laptop.machine.link_down()
        time.sleep(offline_s)
    internet.move(laptop.machine, routers[1])
    return recovery_time(time.monotonic(), laptop, desk)


def router_forgets(internet: Internet, mesh: Residents) -> float:
    """Time the recovery after the NAT router has dropped all idle connections."""
    server = mesh.start("server", internet.machine())
    laptop = mesh.start("laptop", internet.machine(internet.router(forgets_after_s=FORGETS_AFTER_S)))
    both_ways("talk", laptop, server)
    time.sleep(2 * FORGETS_AFTER_S)
    return recovery_time(time.monotonic(), laptop, server)


EVENTS: dict[str, Event] = {
    "first-join": first_join,
    "back/relay-killed": partial(relay_fails, signal.SIGKILL),
    "back/relay-frozen": partial(relay_fails, signal.SIGSTOP),
    "back/only-relay-restarts": only_relay_restarts,
    "back/sleep": laptop_sleeps,
    "back/frozen-briefly": partial(laptop_is_frozen, SLEEP_S / 2),
    "back/frozen": partial(laptop_is_frozen, SLEEP_S),
    "back/frozen-long": partial(laptop_is_frozen, 4 * SLEEP_S),
    "back/lan-to-nat": partial(laptop_moves, "lan", "nat"),
    "back/nat-to-nat": partial(laptop_moves, "nat", "nat"),
    "back/nat-to-lan": partial(laptop_moves, "nat", "lan"),
    "back/lan-offline-nat": partial(laptop_moves, "lan", "nat", offline_s=SLEEP_S),
    "back/nat-offline-nat": partial(laptop_moves, "nat", "nat", offline_s=SLEEP_S),
    "back/router-forgets": router_forgets,
}
GOALS = (
    *(Goal(f"speed/{peer}", "p50_us", "direct", at_most=2.0) for peer in PEERS),
    *(Goal(f"speed/{peer}", "messages_per_second", "direct", at_least=0.5) for peer in PEERS),
    *(Goal(case, "took_s", "", at_most=5.0) for case in EVENTS if case.startswith("back/")),
)


def timed(event: Event, options: argparse.Namespace) -> Measured:
    with world(options.round_trip_ms / 1000, preset=options.preset) as (internet, mesh):
        return {"took_s": event(internet, mesh)}


def main(argv: list[str]) -> int:
    parser = benchmark_parser(__doc__)
    runner.add_number(parser, "--round-trip-ms", 0.0, "round trip from each router to the relays")
    parser.add_argument("--preset", choices=["lan", "wan"], default="lan", help="timing preset (default: lan)")
    options = parser.parse_args(argv)
    require_root()
    results = Results(GOALS, options)
    # Skip the speed cases if latency is simulated, because they would only measure that latency.
    for peer in () if options.round_trip_ms else PEERS:
        relayed = Contender("zmesh", "relayed", partial(speed, peer, options, is_direct=False))
        direct = Contender("mapped", "direct", partial(speed, peer, options, is_direct=True))
        results.measure(f"speed/{peer}", [relayed, direct])
    for case, event in EVENTS.items():
        results.measure(case, [Contender("zmesh", "relayed", partial(timed, event, options))])
    return results.finish()


if __name__ == "__main__":
    run_script(main)
