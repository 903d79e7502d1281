"""What a relay costs a machine behind NAT. Run as root: ``python perf/relay.py``; it needs ``ip`` and ``nft``.

Whole nodes in network namespaces. Requests and messages go through a relay, and in the same rounds directly, through
the same routers with mapped ports. The cases ``back/...`` take the time from the moment at which a node has a way again
until its requests and those of its peer are answered. ``--round-trip-ms 50 --preset wan`` imitates the internet.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from harness.runner import (
    Contender,
    Goal,
    Measured,
    Results,
    SideFailed,
    above_zero,
    benchmark_parser,
    latency_values,
    run_interleaved,
    run_script,
)

from tests.support.residents import CONNECTION, Resident, Residents, both_ways, soon
from tests.support.routers import FIRST_PORT, Internet

REQUESTS, REQUEST_BYTES = 3_000, 64
MESSAGES, MESSAGE_BYTES = 5_000, 65_536
BACKLOG_MESSAGES = 1_000
LEAST = 20  # requests or messages, however small the scale
WARMUP_SHARE = 0.1
SLEEP_S = 10.0  # longer than a frozen node stays a member
FORGETS_AFTER_S = 3

# Who asks whom: the laptop's peer is its relay, another public member, or behind a router too.
PEERS = ("its-relay", "one-hidden", "both-hidden")


@contextmanager
def world(options: argparse.Namespace) -> Iterator[tuple[Internet, Residents]]:
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="zmesh-perf-"))
        yield Internet(stack, options.round_trip_ms / 1000), Residents(stack, Path(directory), preset=options.preset)


def at_home(internet: Internet, mesh: Residents, name: str, *, is_mapped: bool = False) -> Resident:
    """A node behind a router of its own."""
    router = internet.router()
    machine = internet.machine(router)
    return mesh.start(name, machine, advertise=[router.map_ports(machine, FIRST_PORT)] if is_mapped else [])


# -- speed -------------------------------------------------------------------------------------------------------------


def speed(peer_kind: str, options: argparse.Namespace, *, is_direct: bool) -> Measured:
    """The peer asks the laptop and sends to it, since the other direction may need no relay."""
    with world(options) as (internet, mesh):
        peer = server = mesh.start("server", internet.machine())
        laptop = at_home(internet, mesh, "laptop", is_mapped=is_direct)
        if peer_kind == "one-hidden":
            peer = mesh.start("desk", internet.machine(), relay=False)
        elif peer_kind == "both-hidden":
            peer = at_home(internet, mesh, "desk", is_mapped=is_direct)
        way = {"relay": "" if is_direct else server.name, "connection": CONNECTION}
        requests, messages = (max(LEAST, int(count * options.scale)) for count in (REQUESTS, MESSAGES))
        both_ways("reach", peer, laptop)
        peer.sees(laptop, **way)
        laptop.sees(peer, connection=CONNECTION)
        peer("time_requests", laptop.agent_id, int(requests * WARMUP_SHARE), REQUEST_BYTES)
        times = latency_values(peer("time_requests", laptop.agent_id, requests, REQUEST_BYTES))
        peer("time_messages", laptop.agent_id, int(messages * WARMUP_SHARE), MESSAGE_BYTES)
        rate = messages / peer("time_messages", laptop.agent_id, messages, MESSAGE_BYTES)
        if not way.items() <= peer("members")[laptop.name].items():
            raise SideFailed(f"the way to the laptop has changed during a run with {way}")
        return {"p50_us": times["p50_us"], "p99_us": times["p99_us"], "messages_per_second": rate}


# -- until a node is back ----------------------------------------------------------------------------------------------

Event = Callable[[Internet, Residents], float]


def back_after(way_at: float, one: Resident, other: Resident) -> float:
    return max(map(float, both_ways("reach", one, other))) - way_at


def first_join(internet: Internet, mesh: Residents) -> float:
    """From the moment at which the laptop's program, with its imports done, begins to join with a join string."""
    server = mesh.start("server", internet.machine())
    laptop = at_home(internet, mesh, "laptop")
    return back_after(laptop.began(), server, laptop)


def settled(internet: Internet, mesh: Residents, *relays: str) -> tuple[Resident, Resident]:
    """Public nodes of these names, and a laptop and a desk behind two routers, which have talked."""
    for name in relays:
        mesh.start(name, internet.machine())
    laptop, desk = at_home(internet, mesh, "laptop"), at_home(internet, mesh, "desk")
    for node in (laptop, desk):
        soon(lambda: len(node("members")[node.name]["relays"]) == len(relays), lambda: node("members"))  # noqa: B023 - called at once
    both_ways("talk", laptop, desk)
    return laptop, desk


def relay_fails(number: signal.Signals, internet: Internet, mesh: Residents) -> float:
    laptop, desk = settled(internet, mesh, "server", "spare")
    relay = next(node for node in mesh.all if node.name == desk.sees(laptop)["relay"])
    relay.signal(number)
    return back_after(time.monotonic(), laptop, desk)


def only_relay_restarts(internet: Internet, mesh: Residents) -> float:
    """From the moment at which the relay's program begins to join."""
    laptop, desk = settled(internet, mesh, "server")
    server = mesh.all[0]
    server.kill()
    time.sleep(SLEEP_S)
    server.start()
    return back_after(server.began(), laptop, desk)


def laptop_sleeps(internet: Internet, mesh: Residents) -> float:
    laptop, desk = settled(internet, mesh, "server")
    laptop.signal(signal.SIGSTOP)
    laptop.machine.link_down()
    time.sleep(SLEEP_S)
    laptop.signal(signal.SIGCONT)
    internet.link_up(laptop.machine)
    return back_after(time.monotonic(), laptop, desk)


def laptop_is_frozen(frozen_s: float, internet: Internet, mesh: Residents) -> float:
    """Its machine stays connected, and both nodes have more to send than their windows hold."""
    laptop, desk = settled(internet, mesh, "server")
    for sender, receiver in ((desk, laptop), (laptop, desk)):
        sender("start_transfer", receiver.agent_id, "upload", BACKLOG_MESSAGES, MESSAGE_BYTES)
    laptop.signal(signal.SIGSTOP)
    time.sleep(frozen_s)
    laptop.signal(signal.SIGCONT)
    return back_after(time.monotonic(), laptop, desk)


def laptop_moves(before: str, after: str, internet: Internet, mesh: Residents, offline_s: float = 0.0) -> float:
    """On the "lan" it is beside the server, and the desk can dial it."""
    mesh.start("server", internet.machine())
    routers = [None if place == "lan" else internet.router() for place in (before, after)]
    laptop, desk = mesh.start("laptop", internet.machine(routers[0])), at_home(internet, mesh, "desk")
    both_ways("talk", laptop, desk)
    if offline_s:
        laptop.machine.run_ip("addr", "flush", "dev", laptop.machine.LINK)
        laptop.machine.link_down()
        time.sleep(offline_s)
    internet.move(laptop.machine, routers[1])
    return back_after(time.monotonic(), laptop, desk)


def router_forgets(internet: Internet, mesh: Residents) -> float:
    """From the end of a silence in which the router has forgotten each idle connection."""
    server = mesh.start("server", internet.machine())
    laptop = mesh.start("laptop", internet.machine(internet.router(forgets_after_s=FORGETS_AFTER_S)))
    both_ways("talk", laptop, server)
    time.sleep(2 * FORGETS_AFTER_S)
    return back_after(time.monotonic(), laptop, server)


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
    with world(options) as (internet, mesh):
        return {"took_s": event(internet, mesh)}


def main(argv: list[str]) -> int:
    """Run the cases asked for and show them."""
    parser = benchmark_parser("Nodes behind NAT: through a relay, and directly.")
    parser.add_argument(
        "--round-trip-ms", type=above_zero, default=0.0, help="from each router to the relays (default: no delay)"
    )
    parser.add_argument("--preset", choices=["lan", "wan"], default="lan", help="of all nodes (default: lan)")
    options = parser.parse_args(argv)
    if os.geteuid() != 0:
        sys.exit(f"{sys.argv[0]}: only root may make network namespaces")
    results = Results(GOALS, options)
    for peer in PEERS:
        if not options.round_trip_ms and results.wants(case := f"speed/{peer}"):  # they would only show the delay
            relayed = Contender("zmesh", "relayed", partial(speed, peer, options, is_direct=False))
            direct = Contender("mapped", "direct", partial(speed, peer, options, is_direct=True))
            run_interleaved(results, case, [relayed, direct], options.runs)
    for case, event in EVENTS.items():
        if results.wants(case):
            relayed = Contender("zmesh", "relayed", partial(timed, event, options))
            run_interleaved(results, case, [relayed], options.runs)
    return results.finish()


if __name__ == "__main__":
    run_script(main)
