"""mDNS within one machine, on the loopback interface: what is reported, what is ignored, and that it closes cleanly."""

from __future__ import annotations

import asyncio
import re
import secrets
import socket
from collections.abc import Callable, Coroutine
from typing import Any, Self

import pytest
import uvloop
from zeroconf import DNSOutgoing, DNSService, IPVersion, Zeroconf
from zeroconf.asyncio import AsyncServiceInfo, AsyncZeroconf

from tests.support.real_meshes import until
from zmesh.base.incidents import IncidentLog
from zmesh.base.process.tasks import Tasks
from zmesh.registry.discovery import mdns
from zmesh.registry.discovery.addresses import MAX_KNOWN, Announcement, AnnouncementTracker, DiscoveredNode, machine_id
from zmesh.registry.discovery.mdns import SERVICE_TYPE, MdnsDiscovery

# All processes of this machine hear each other's announcements, also those of tests that run at the same time.
MESH = secrets.token_hex(16)
OTHER_MESH = secrets.token_hex(16)
PATIENCE_S = 60.0
LoopFactory = Callable[[], asyncio.AbstractEventLoop]


class Node:
    """A ``MdnsDiscovery`` on loopback, and what it has reported."""

    def __init__(
        self,
        node_id: str,
        *,
        port: int = 7650,
        incarnation: int = 1,
        hosts: tuple[str, ...] = ("127.0.0.1",),
        mesh_id: str = MESH,
    ):
        self.nearby: asyncio.Queue[Announcement] = asyncio.Queue()
        self.found: asyncio.Queue[DiscoveredNode] = asyncio.Queue()
        self.gone: asyncio.Queue[DiscoveredNode] = asyncio.Queue()
        self.failed: asyncio.Queue[str] = asyncio.Queue()
        self.discovery = MdnsDiscovery(
            mesh_id=mesh_id,
            node_id=node_id,
            incarnation=incarnation,
            port=port,
            hosts=hosts,
            found=self.found.put_nowait,
            gone=self.gone.put_nowait,
            failed=self.failed.put_nowait,
            tasks=Tasks(IncidentLog(lambda incident: self.failed.put_nowait(incident.reason))),
            mesh="lab",
            is_alone=lambda: True,
            nearby=lambda seen: self.nearby.put_nowait(seen) if seen.mesh_id == OTHER_MESH else None,
        )

    async def __aenter__(self) -> Self:
        await self.discovery.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.discovery.stop()

    async def next_found(self) -> DiscoveredNode:
        return await asyncio.wait_for(self.found.get(), PATIENCE_S)


def _run(main: Coroutine[Any, Any, None], loop_factory: LoopFactory | None = None) -> None:
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        runner.run(main)


@pytest.mark.parametrize("loop_factory", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def test_two_nodes_of_one_machine_find_each_other(loop_factory: LoopFactory) -> None:
    async def main() -> None:
        async with Node("first", port=7650) as first, Node("second", port=7654) as second:
            assert first.discovery.state == "announcing on 127.0.0.1"
            assert await first.next_found() == DiscoveredNode(("127.0.0.1",), 7654, "mDNS: second")
            assert await second.next_found() == DiscoveredNode(("127.0.0.1",), 7650, "mDNS: first")
            assert first.failed.empty()
        assert first.discovery.state == "stopped"

    _run(main(), loop_factory)


def test_a_node_of_another_mesh_is_nearby_and_its_pairing_port_opens_and_closes() -> None:
    async def main() -> None:
        async with Node("first") as first, Node("other", mesh_id=OTHER_MESH, incarnation=7) as other:
            seen = await asyncio.wait_for(first.nearby.get(), PATIENCE_S)
            assert seen == Announcement(
                node_id="other",
                mesh="lab",
                mesh_id=OTHER_MESH,
                hosts=("127.0.0.1",),
                port=7650,
                incarnation=7,
                machine=machine_id(),
                is_alone=True,
            )
            for port in (7654, 0):
                await other.discovery.update_pairing_port(port)
                assert (await asyncio.wait_for(first.nearby.get(), PATIENCE_S)).pairing_port == port
            assert first.found.empty()

    _run(main())


def test_an_announcement_is_not_repeated_once_it_has_changed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each is sent three times in half a second. Others would take a late one for the present state."""
    pairing_ports: list[bytes] = []
    send = Zeroconf.async_send

    def noting(self: Zeroconf, packet: DNSOutgoing, *arguments: Any, **options: Any) -> None:
        if any(isinstance(record, DNSService) and record.ttl for record, _ in packet.answers):
            pairing_ports.extend(re.findall(rb"door=(\d+)", b"".join(packet.packets())))
        send(self, packet, *arguments, **options)

    async def main() -> None:
        async with Node("first") as first:
            await until(lambda: pairing_ports, "it is announced")
            await first.discovery.update_pairing_port(7654)
            await until(lambda: pairing_ports.count(b"7654") >= 3, "the change is announced")
            assert pairing_ports == sorted(pairing_ports)

    monkeypatch.setattr(Zeroconf, "async_send", noting)
    _run(main())


def test_a_node_does_not_report_itself_or_anybody_twice() -> None:
    async def main() -> None:
        async with Node("first") as first, Node("second") as second:
            await first.next_found()
            async with Node("third"):
                assert (await first.next_found()).source == "mDNS: third"
            await second.next_found()

    _run(main())


def test_a_restart_is_reported_even_at_the_same_address() -> None:
    async def main() -> None:
        async with Node("first") as first:
            async with Node("second", incarnation=1):
                before = await first.next_found()
            async with Node("second", incarnation=2):
                assert await first.next_found() == before

    _run(main())


def _is_goodbye(packet: DNSOutgoing) -> bool:
    return any(isinstance(record, DNSService) and not record.ttl for record, _ in packet.answers)


def test_stop_sends_three_goodbyes_within_10_ms(monkeypatch: pytest.MonkeyPatch) -> None:
    steps: list[str | float] = []
    send = Zeroconf.async_send

    def noting_send(self: Zeroconf, packet: DNSOutgoing, *arguments: Any, **options: Any) -> None:
        if _is_goodbye(packet):
            steps.append("goodbye")
        send(self, packet, *arguments, **options)

    async def main() -> None:
        stopping = asyncio.current_task()
        loop = asyncio.get_running_loop()
        call_later = loop.call_later

        def noting_timer(delay_s: float, *arguments: Any, **options: Any) -> asyncio.TimerHandle:
            if asyncio.current_task() is stopping:
                steps.append(delay_s)
            return call_later(delay_s, *arguments, **options)

        async with Node("first") as first:
            async with Node("second"):
                found = await first.next_found()
                monkeypatch.setattr(Zeroconf, "async_send", noting_send)
                monkeypatch.setattr(loop, "call_later", noting_timer)
            # Zeroconf then sets a timeout of its own, which it does not wait for.
            assert steps[:5] == ["goodbye", 0.005, "goodbye", 0.005, "goodbye"]
            assert steps.count("goodbye") == 3
            assert await asyncio.wait_for(first.gone.get(), PATIENCE_S) == found

    _run(main(), asyncio.SelectorEventLoop)


@pytest.mark.parametrize("port", [7654, 7700], ids=["same port", "other port"])
def test_restart_is_reported_although_all_goodbyes_were_lost(monkeypatch: pytest.MonkeyPatch, port: int) -> None:
    send = Zeroconf.async_send

    def losing_goodbyes(self: Zeroconf, packet: DNSOutgoing, *arguments: Any, **options: Any) -> None:
        if not _is_goodbye(packet):
            send(self, packet, *arguments, **options)

    async def main() -> None:
        async with Node("first") as first:
            async with Node("second", port=7654, incarnation=1):
                stale = await first.next_found()
            assert first.gone.empty()
            async with Node("second", port=port, incarnation=2) as second:
                assert (await first.next_found()).port == port
                assert first.gone.get_nowait() == stale
                assert (await second.next_found()).source == "mDNS: first"

    monkeypatch.setattr(Zeroconf, "async_send", losing_goodbyes)
    _run(main())


def test_a_moved_port_is_reported() -> None:
    async def main() -> None:
        async with Node("first") as first:
            async with Node("second", port=7654):
                assert (await first.next_found()).port == 7654
            async with Node("second", port=7700):
                assert (await first.next_found()).port == 7700

    _run(main())


def _properties(**changes: bytes | None) -> dict[str | bytes, str | bytes | None]:
    given = {
        "mesh": MESH.encode(),
        "node": b"stranger",
        "incarnation": b"1",
        "machine": machine_id().encode(),
    } | changes
    return {name.encode(): value for name, value in given.items() if value is not None}


def _announcement(label: str, port: int, properties: dict[str | bytes, str | bytes | None]) -> AsyncServiceInfo:
    return AsyncServiceInfo(
        SERVICE_TYPE,
        f"{label}-{MESH[:8]}.{SERVICE_TYPE}",
        port=port,
        parsed_addresses=["127.0.0.1"],
        properties=properties,
        server=f"{label}-{MESH[:8]}.local.",
    )


def _odd_announcements() -> list[AsyncServiceInfo]:
    return [
        _announcement("no-txt", 7650, {}),
        _announcement("no-mesh", 7650, _properties(mesh=None)),
        _announcement("other-mesh", 7650, _properties(mesh=OTHER_MESH.encode())),
        _announcement("no-port", 0, _properties()),
        _announcement("loopback-of-another-machine", 7650, _properties(machine=b"elsewhere")),
        _announcement("binary-machine", 7650, _properties(machine=b"\xff\xfe")),
    ]


def test_announcements_that_cannot_be_used_are_ignored() -> None:
    async def main() -> None:
        stranger = AsyncZeroconf(interfaces=["127.0.0.1"], ip_version=IPVersion.V4Only)
        async with Node("first") as first:
            odd = _odd_announcements()
            repetitions = [await stranger.async_register_service(info, cooperating_responders=True) for info in odd]
            await asyncio.gather(*repetitions)
            good = _announcement("good", 7700, _properties(node=b"\xff binary name", incarnation=None))
            await (await stranger.async_register_service(good, cooperating_responders=True))
            found = await first.next_found()
            assert (found.hosts, found.port) == (("127.0.0.1",), 7700)
            assert first.found.empty()
            assert first.failed.empty()
        await stranger.async_close()

    _run(main())


def test_garbage_on_the_multicast_group_is_ignored() -> None:
    async def main() -> None:
        async with Node("first") as first:
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as noise:
                noise.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton("127.0.0.1"))
                for garbage in (b"", b"\x00", b"\xff" * 12, bytes(range(256)) * 5, b"\x00" * 11 + b"\xc0\x0c" * 40):
                    noise.sendto(garbage, ("224.0.0.251", 5353))
            async with Node("second"):
                assert (await first.next_found()).source == "mDNS: second"
            assert first.failed.empty()

    _run(main())


def test_announcement_with_this_nodes_name_is_reported_unless_it_is_its_own() -> None:
    found: list[DiscoveredNode] = []
    tracker = AnnouncementTracker(MESH, "first", "mDNS", found.append, lambda _: None, incarnation=5)
    for host, machine, incarnation in (
        ("10.0.0.1", machine_id(), 5),
        ("10.0.0.2", "m2", 5),
        ("10.0.0.3", machine_id(), 6),
    ):
        seen = Announcement(
            node_id="first", mesh_id=MESH, hosts=(host,), port=7650, incarnation=incarnation, machine=machine
        )
        tracker.consider(host, seen)
    assert [node.hosts for node in found] == [("10.0.0.2",), ("10.0.0.3",)]


@pytest.mark.parametrize("node_id", ["first", "first/3", "firstborn"])
@pytest.mark.parametrize("is_local", [True, False])
def test_only_a_name_of_this_machine_that_runs_elsewhere_may_be_a_copy(node_id: str, is_local: bool) -> None:
    found: list[DiscoveredNode] = []
    tracker = AnnouncementTracker(MESH, "first/2", "mDNS", found.append, lambda _: None)
    machine = machine_id() if is_local else "m2"
    tracker.consider("a", Announcement(node_id=node_id, mesh_id=MESH, hosts=("10.0.0.2",), port=7650, machine=machine))
    assert [node.may_be_copy for node in found] == [node_id != "firstborn" and not is_local]


def test_end_of_an_announcement_from_before_a_reboot_keeps_the_node() -> None:
    gone: list[DiscoveredNode] = []
    tracker = AnnouncementTracker(MESH, "first", "mDNS", lambda _: None, lambda _: None, gone.append)
    for name in "before", "after":
        tracker.consider(name, Announcement(node_id="second", mesh_id=MESH, hosts=("10.0.0.5",), port=7650))
    tracker.forget("before")
    assert gone == []
    tracker.forget("after")
    assert len(gone) == 1


def test_the_number_of_remembered_nodes_is_bounded() -> None:
    found: list[DiscoveredNode] = []
    tracker = AnnouncementTracker(MESH, "first", "mDNS", found.append, lambda _: None)
    for number in range(MAX_KNOWN + 1):
        invented = Announcement(node_id=f"n{number}", mesh_id=MESH, hosts=("10.0.0.5",), port=7650)
        tracker.consider(f"invented-{number}", invented)
    assert [node.source for node in found] == [f"mDNS: n{number}" for number in range(MAX_KNOWN)]
    assert len(tracker) == MAX_KNOWN


def test_hosts_without_numeric_addresses_are_reported() -> None:
    async def main() -> None:
        async with Node("first", hosts=("desk.example",)) as first:
            text = first.failed.get_nowait()
            assert "none of the advertised hosts is an IP address: desk.example" in text
            assert "bootstrap address" in text
            assert first.discovery.state.startswith("failed: none of the advertised hosts")

    _run(main())


def test_a_start_with_both_loopback_addresses_logs_no_warning(caplog) -> None:
    async def main() -> None:
        async with Node("first", hosts=("127.0.0.1", "::1")) as first, Node("second") as second:
            assert first.discovery.state == "announcing on 127.0.0.1"
            assert "::1" in (await second.next_found()).hosts

    _run(main())
    assert "::1" not in caplog.text


def test_stopping_is_possible_at_any_time() -> None:
    async def main() -> None:
        never_started = Node("first")
        await never_started.discovery.stop()
        async with Node("second") as second:
            await second.discovery.stop()
            await second.discovery.stop()
            await second.discovery.update_hosts(("127.0.0.2",))
            assert second.discovery.state == "stopped"
        interrupted = Node("third")
        start = asyncio.create_task(interrupted.discovery.start())
        await asyncio.sleep(0)
        start.cancel()
        await asyncio.gather(start, return_exceptions=True)
        await interrupted.discovery.stop()

    _run(main())


def test_long_and_odd_node_names_become_valid_and_distinct_labels() -> None:
    long = "n" * 63 + "/" + "x" * 31
    labels = [mdns.instance_label(MESH, name) for name in ("desk.lan", "desk-lan", "desk/2", long, long + "y")]
    assert len(set(labels)) == len(labels)
    assert all(len(label) <= 63 for label in labels)
    assert not [label for label in labels if set(label) & set("./_ ")]
