"""Addresses: those of this machine, in their order, and the bootstrap addresses that the user gave."""

from __future__ import annotations

import asyncio
import re
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from pathlib import Path
from typing import Any

import pytest

from tests.registry.discovery.clock import run_virtually
from tests.support.namespaces import MachineFactory
from zmesh.base.config import parse_advertised
from zmesh.base.incidents import IncidentLog
from zmesh.base.process.tasks import Tasks
from zmesh.base.system.network_interfaces import InterfaceAddress
from zmesh.errors import ConfigurationError
from zmesh.registry.discovery import addresses
from zmesh.registry.discovery.addresses import (
    BootstrapDiscovery,
    DiscoveredNode,
    OwnAddresses,
    advertised_hosts,
    best_first,
    is_loopback,
    is_numeric,
    machine_id,
    most_useful,
    reachable_hosts,
    usable_addresses,
    watch_addresses,
    why_unusable,
)

# -- this machine ------------------------------------------------------------------------------------------------------


ROOT = Path(__file__).parents[3]
PATIENCE_S = 60.0


def test_routable_ipv4_comes_first_and_loopback_last() -> None:
    given = ["::1", "127.0.0.1", "169.254.3.4", "fd00::2", "2001:db8::5", "10.0.0.5", "203.0.113.9"]
    assert best_first(given) == [
        *("10.0.0.5", "203.0.113.9"),
        *("fd00::2", "2001:db8::5"),
        "169.254.3.4",
        *("::1", "127.0.0.1"),
    ]


def test_link_local_ipv6_counts_only_when_there_is_nothing_better() -> None:
    assert best_first(["fe80::1%eth0", "10.0.0.5", "127.0.0.1"]) == ["10.0.0.5", "127.0.0.1"]
    assert best_first(["127.0.0.1", "fe80::1%eth0"]) == ["fe80::1%eth0", "127.0.0.1"]


def test_an_address_on_two_interfaces_is_listed_once() -> None:
    assert best_first(["10.0.0.5", "fd00::2", "10.0.0.5"]) == ["10.0.0.5", "fd00::2"]


def test_this_machine_has_a_loopback_address() -> None:
    assert "127.0.0.1" in usable_addresses()


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        ("127.0.0.1", True),
        ("127.9.9.9", True),
        ("::1", True),
        ("localhost", True),
        ("10.0.0.5", False),
        ("desk", False),
    ],
)
def test_loopback_addresses_are_recognized(host: str, expected: bool) -> None:
    assert is_loopback(host) is expected


@pytest.mark.parametrize(
    ("host", "expected"),
    [("10.0.0.5", True), ("fe80::1%eth0", True), ("fd00::2", True), ("desk", False), ("10.0.0", False), ("", False)],
)
def test_numeric_addresses_are_recognized(host: str, expected: bool) -> None:
    assert is_numeric(host) is expected


def test_what_the_user_advertises_wins_over_everything() -> None:
    assert advertised_hosts("*", ["mesh.example", "10.0.0.5", "mesh.example"]) == ("mesh.example", "10.0.0.5")
    assert advertised_hosts("127.0.0.1", ["10.0.0.5"]) == ("10.0.0.5",)


def test_a_node_with_mapped_ports_announces_those_first_and_then_its_own() -> None:
    own = OwnAddresses("10.0.0.5", 7650, (("desk.lan", None), ("home.example", 17650), ("vpn.example", 27650)))
    assert (own.hosts(), own.port) == (("home.example",), 17650)
    assert own.extra_addresses() == (("10.0.0.5", 7650), ("desk.lan", 7650), ("vpn.example", 27650))
    assert own.lan_hosts() == ("desk.lan", "10.0.0.5")


def test_the_machines_own_addresses_follow_an_advertised_host() -> None:
    own = OwnAddresses("*", 7660, (("home.example", None),))
    hosts = ("home.example", *advertised_hosts("*"))[:16]
    assert (own.hosts(), own.port, own.extra_addresses(), own.lan_hosts()) == (hosts, 7660, (), hosts)


def test_a_choice_among_the_machines_own_addresses_is_kept() -> None:
    chosen = usable_addresses()[0]
    assert OwnAddresses("*", 7650, ((chosen, None),)).hosts() == (chosen,)
    assert OwnAddresses("10.0.0.5", 7650, (("proxy.example", None),)).hosts() == ("proxy.example",)


def test_more_hosts_than_peers_accept_cannot_be_advertised() -> None:
    with pytest.raises(ConfigurationError, match="17 hosts, but a node can advertise at most 16"):
        advertised_hosts("*", [f"10.0.0.{number}" for number in range(17)])


def test_of_too_many_addresses_each_real_network_keeps_one() -> None:
    interfaces = {f"172.20.{number}.1": f"br-{number}" for number in range(20)}
    interfaces |= {f"2001:db8::{number + 1:x}": "wlan0" for number in range(20)}
    real = {"192.168.1.5": "wlan0", "fd7a::1": "tailscale0", "127.0.0.1": "lo"}
    chosen = most_useful(best_first(interfaces | real), interfaces | real)
    assert len(chosen) == 16
    assert {*real, "2001:db8::1"} <= set(chosen)


def test_a_machine_with_many_addresses_announces_no_more_than_peers_accept(monkeypatch) -> None:
    found = [InterfaceAddress(f"10.0.0.{each}", "eth0") for each in range(30)]
    monkeypatch.setattr("zmesh.registry.discovery.addresses.list_addresses", lambda: found)
    assert len(advertised_hosts("*")) == 16


def test_a_listening_address_stands_for_itself() -> None:
    assert advertised_hosts("127.0.0.1") == ("127.0.0.1",)
    assert advertised_hosts("desk.lan") == ("desk.lan",)


@pytest.mark.parametrize("wildcard", ["*", "::", ""])
def test_a_wildcard_stands_for_every_usable_address(wildcard: str) -> None:
    assert advertised_hosts(wildcard) == tuple(usable_addresses())


def test_the_ipv4_wildcard_stands_for_ipv4_alone() -> None:
    hosts = advertised_hosts("0.0.0.0")
    assert "127.0.0.1" in hosts
    assert not [host for host in hosts if ":" in host]


def test_a_peers_loopback_is_dialled_only_on_the_same_machine() -> None:
    hosts = ["10.0.0.5", "127.0.0.1", "::1", "localhost"]
    assert reachable_hosts(hosts, machine_id()) == tuple(hosts)
    assert reachable_hosts(hosts, "another") == ("10.0.0.5",)


def _machine_id_in(*command: str) -> str:
    program = "from zmesh.registry.discovery.addresses import machine_id; print(machine_id())"
    done = subprocess.run(
        [*command, sys.executable, "-c", program], capture_output=True, text=True, check=True, cwd=ROOT
    )
    return done.stdout.strip()


def test_processes_of_one_machine_share_its_id() -> None:
    assert re.fullmatch(r"[0-9a-f]{16}", machine_id())
    assert _machine_id_in() == machine_id()


def test_a_namespace_is_another_machine(namespaces: MachineFactory) -> None:
    (machine,) = namespaces(1)
    assert _machine_id_in("ip", "netns", "exec", machine.name) != machine_id()


def test_the_watch_yields_at_first_and_then_only_for_a_change(monkeypatch: pytest.MonkeyPatch) -> None:
    # The watch reads again after each yield. The reading after 4 finds that the caller may have seen 5 instead.
    indexes = iter([2, 2, 2, 2, 3, 3, 3, 4, 5, 4])
    read = []

    def list_addresses() -> list[InterfaceAddress]:
        read.append(next(indexes))
        return [InterfaceAddress("10.0.0.1", "eth0", read[-1])]

    async def main() -> None:
        async with aclosing(watch_addresses(0.0)) as changes:
            for expected in (2, 3, 4, 4):
                await anext(changes)
                assert read[-1] == expected

    monkeypatch.setattr(addresses, "list_addresses", list_addresses)
    asyncio.run(main())


# -- bootstrap addresses -----------------------------------------------------------------------------------------------


Answer = list[tuple[Any, ...]] | Exception | None  # None: the resolver hangs


class Reports:
    """Records the callbacks' arguments."""

    def __init__(self) -> None:
        self.found: asyncio.Queue[DiscoveredNode] = asyncio.Queue()
        self.failed: asyncio.Queue[str] = asyncio.Queue()
        self.gone: list[DiscoveredNode] = []

    async def next_found(self) -> DiscoveredNode:
        return await asyncio.wait_for(self.found.get(), PATIENCE_S + 2 * addresses.REFRESH_S)

    async def next_failed(self) -> str:
        return await asyncio.wait_for(self.failed.get(), PATIENCE_S)


def _run(
    addresses: list[str], scenario: Callable[[BootstrapDiscovery, Reports], Awaitable[None]], *answers: Answer
) -> None:
    """With the system's resolver; or on a virtual clock, with one that has these answers, of which the last stays."""
    left = list(answers)

    async def getaddrinfo(*_: object, **__: object) -> Answer:
        answer = left.pop(0) if len(left) > 1 else left[0]
        if answer is None:
            await asyncio.Event().wait()
        if isinstance(answer, Exception):
            raise answer
        return answer

    async def main() -> None:
        reports = Reports()
        discovery = BootstrapDiscovery(
            addresses,
            Tasks(IncidentLog(print)),
            found=reports.found.put_nowait,
            failed=reports.failed.put_nowait,
            gone=reports.gone.append,
        )
        await discovery.start()
        try:
            await scenario(discovery, reports)
        finally:
            await discovery.stop()
        assert discovery.state == "stopped"

    if answers:
        run_virtually(main(), getaddrinfo)
    else:
        asyncio.run(main())


def _answer(*hosts: str) -> Answer:
    return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (host, 0)) for host in hosts]


def test_numeric_addresses_are_found_before_start_returns() -> None:
    async def scenario(discovery: BootstrapDiscovery, reports: Reports) -> None:
        assert [reports.found.get_nowait() for _ in range(2)] == [
            DiscoveredNode(("10.0.0.5",), 7650, "bootstrap: tcp://10.0.0.5"),
            DiscoveredNode(("fd00::2",), 7700, "bootstrap: tcp://[fd00::2]:7700"),
        ]
        assert discovery.state == "connecting to tcp://10.0.0.5, tcp://[fd00::2]:7700"

    _run(["tcp://10.0.0.5", "tcp://[fd00::2]:7700"], scenario)


def test_a_name_is_resolved_by_the_system() -> None:
    async def scenario(discovery: BootstrapDiscovery, reports: Reports) -> None:
        found = await reports.next_found()
        assert set(found.hosts) <= {"127.0.0.1", "::1"}
        assert found.hosts
        assert found.port == 7700

    _run(["tcp://localhost:7700"], scenario)


def test_all_addresses_of_a_name_are_reported_together() -> None:
    answers = [_answer("10.0.0.5", "fd00::2", "10.0.0.5")]

    async def scenario(discovery: BootstrapDiscovery, reports: Reports) -> None:
        assert (await reports.next_found()).hosts == ("10.0.0.5", "fd00::2")

    _run(["tcp://desk.example"], scenario, *answers)


def test_an_unresolvable_name_is_reported_once_and_tried_again() -> None:
    failure = socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    answers = [failure, failure, failure, _answer("10.0.0.5")]

    async def scenario(discovery: BootstrapDiscovery, reports: Reports) -> None:
        text = await reports.next_failed()
        assert text.startswith("bootstrap address tcp://desk.example: cannot resolve 'desk.example': Name or service")
        assert "cannot resolve tcp://desk.example" in discovery.state
        assert (await reports.next_found()).hosts == ("10.0.0.5",)
        assert "cannot resolve" not in discovery.state
        assert reports.failed.empty()

    _run(["tcp://desk.example"], scenario, *answers)


def test_an_unresolvable_name_does_not_delay_others() -> None:
    answers = [socket.gaierror(socket.EAI_NONAME, "Name or service not known")]

    async def scenario(discovery: BootstrapDiscovery, reports: Reports) -> None:
        assert (await reports.next_found()).hosts == ("10.0.0.5",)
        await reports.next_failed()

    _run(["tcp://nowhere.example", "tcp://10.0.0.5"], scenario, *answers)


def test_a_name_that_moves_is_reported_again_and_an_unchanged_one_is_not() -> None:
    answers = [_answer("10.0.0.5", "10.0.0.7"), _answer("10.0.0.7", "10.0.0.5"), _answer("10.0.0.6")]

    async def scenario(discovery: BootstrapDiscovery, reports: Reports) -> None:
        before = await reports.next_found()
        assert before.hosts == ("10.0.0.5", "10.0.0.7")
        assert (await reports.next_found()).hosts == ("10.0.0.6",)
        assert reports.gone == [before]

    _run(["tcp://desk.example"], scenario, *answers)


def test_a_resolver_that_hangs_is_reported() -> None:
    async def scenario(discovery: BootstrapDiscovery, reports: Reports) -> None:
        assert "no answer within 10 s" in await reports.next_failed()

    _run(["tcp://desk.example"], scenario, None)


def test_an_impossible_name_is_reported() -> None:
    name = "ä" * 63  # a label of a name has at most 63 bytes, and this one needs more when it is encoded
    with pytest.raises(UnicodeError) as refusal:
        name.encode("idna")  # as ``socket.getaddrinfo`` does first

    async def scenario(discovery: BootstrapDiscovery, reports: Reports) -> None:
        assert "invalid host name" in await reports.next_failed()

    _run([f"tcp://{name}.example"], scenario, refusal.value)


def test_no_address_is_a_state_of_its_own() -> None:
    async def scenario(discovery: BootstrapDiscovery, reports: Reports) -> None:
        assert discovery.state == "no addresses given"

    _run([], scenario)


def test_a_string_that_is_no_address_is_refused_at_once() -> None:
    with pytest.raises(ConfigurationError, match="udp://"):
        BootstrapDiscovery(["udp://10.0.0.5"], Tasks(IncidentLog(print)), found=print, failed=print)


@pytest.mark.parametrize(
    ("listen", "advertise", "part"),
    [
        ("*", ["localhost"], "other machines cannot reach"),
        ("*", ["::1", "LOCALHOST"], "other machines cannot reach"),
        ("*", ["203.0.113.5", "Auto"], "would treat 'Auto' as a host name"),
        ("*", ["wlp3s0:17650"], "is a network interface"),
        ("*", ["lo"], "give its address, 127.0.0.1"),
        ("*", [], ""),
        ("*", ["localhost", "nas"], ""),
        ("*", ["localhost:17650"], ""),  # a container's published port, for its host
        ("127.0.0.1", ["localhost"], ""),
    ],
)
def test_an_advertised_host_that_others_cannot_dial_is_explained(listen: str, advertise: list[str], part: str) -> None:
    why = why_unusable(listen, list(map(parse_advertised, advertise)))
    assert part in why if part else not why


def test_listing_the_interfaces_starts_no_subprocess():
    program = """if True:
        import sys
        from zmesh.base.system.network_interfaces import list_addresses
        sys.addaudithook(lambda event, arguments: event == "subprocess.Popen" and print(arguments))
        print("127.0.0.1" in [address.host for address in list_addresses()])
    """
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "True\n"
