"""What a link keeps over connections that break, with a cable in the place of ZeroMQ."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

from tests.support.real_meshes import PATIENCE_S
from zmesh.base.incidents import IncidentLog
from zmesh.base.model import Overflow
from zmesh.base.version import PROTOCOL_VERSION
from zmesh.errors import PeerLost
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.link import Link
from zmesh.messaging.outbox import Route
from zmesh.messaging.protocol.control_codec import OutcomeReport
from zmesh.messaging.protocol.frames import Frame, Kind, RecordGroup, decode_frame, encode
from zmesh.messaging.runtime import NodeRuntime
from zmesh.transport.interfaces import PeerAddress


class Cable:
    """The way from node "a" to node "b", which the test plugs in and pulls out."""

    is_local = True

    def __init__(self, connected: Callable[[], None], disconnected: Callable[[], None]) -> None:
        self._connected, self._disconnected = connected, disconnected
        self.is_open = self.is_connected = False
        self.sent: list[Frame] = []
        self.parts: list[tuple[bytes | memoryview, ...]] = []

    def open(self, address: PeerAddress) -> None:
        self.is_open = True

    def close(self, linger_ms: int = 0) -> None:
        self.is_open = self.is_connected = False

    def send(self, parts: tuple[bytes | memoryview, ...]) -> bool:
        if self.is_connected:
            self.sent.append(decode_frame(bytes(parts[0])))
            self.parts.append(parts)
        return self.is_connected

    def plug_in(self) -> list[Frame]:
        """The frames with records that leave at once."""
        self.is_connected, self.sent = True, []
        self._connected()
        return [frame for frame in self.sent if frame.record_groups]

    def pull_out(self) -> None:
        self.is_connected = False
        self._disconnected()


class Bench:
    """The data plane of node "a", and a clock that the test moves."""

    def __init__(self, window_bytes: int = 1 << 20, clock: Callable[[], float] | None = None) -> None:
        self.now = 0.0
        self.cables: list[Cable] = []
        transports: Any = SimpleNamespace(
            clock=clock or (lambda: self.now),
            wall_ns=lambda: 0,
            new_transport=self._new_cable,
            new_inbound=lambda receiver: None,
        )
        incidents = IncidentLog(lambda incident: None)
        runtime = NodeRuntime(asyncio.get_running_loop(), transports, "a", 1, window_bytes, 1 << 20, incidents)
        self.plane = DataPlane(runtime, idle_link_s=60.0, find=lambda node_id: None)
        self.plane.links.set_peer("b", 1, PeerAddress("tcp://127.0.0.1:1", b""))

    def _new_cable(self, connected: Callable[[], None], disconnected: Callable[[], None]) -> Cable:
        self.cables.append(Cable(connected, disconnected))
        return self.cables[-1]

    def receive(self, number: int, payload: bytes) -> None:
        """A message of the session that node "b" has begun with the first link."""
        run = RecordGroup(Kind.MESSAGE, 9, 7, 1, 1, 0, [payload])
        self.plane.links.receive_frame(
            "b", encode(Frame(PROTOCOL_VERSION, 5, 1, number, 1, 1 << 20, 0, 0, [run])), None
        )

    def send(self, payload: bytes, ttl_ms: int = 0) -> Link:
        link = self.plane.links.link_to_incarnation("b", 1)
        link.append(Route(link, Kind.MESSAGE, 9, 7, 1, 1, ttl_ms), payload)
        link.flush()
        return link


def run(steps: Callable[[Bench], Awaitable[None]]) -> None:
    async def bench() -> None:
        async with asyncio.timeout(PATIENCE_S):
            await steps(Bench())

    asyncio.run(bench())


def test_the_age_of_a_message_counts_from_when_it_was_sent_however_often_it_is_sent_again() -> None:
    async def steps(bench: Bench) -> None:
        bench.send(b"brief", ttl_ms=60_000)
        ages = []
        for bench.now in (1.0, 2.5, 4.0):  # each connection breaks before an acknowledgement comes
            (frame,) = bench.cables[0].plug_in()
            ages.append(frame.age_ms)
            bench.cables[0].pull_out()
        assert ages == [1000, 2500, 4000]

    run(steps)


def test_a_link_that_is_closed_and_recreated_still_knows_what_has_come() -> None:
    async def steps(bench: Bench) -> None:
        mailbox = bench.plane.mailboxes.open(9, None, 1, 100, Overflow.BLOCK)
        bench.receive(1, b"first")
        bench.plane.links.close("b", "it could not be reached for long")
        bench.receive(1, b"first")  # node "b" has no acknowledgement, and its session continues
        bench.receive(2, b"second")
        messages = [await mailbox.reader.next_message() for _ in range(mailbox.queued)]
        assert [message.payload for message in messages if message is not None] == [b"first", b"second"]
        assert bench.plane.runtime.statistics.dropped_duplicate == 1

    run(steps)


def test_what_is_sent_without_a_connection_asks_for_one_and_leaves_once_it_stands() -> None:
    async def steps(bench: Bench) -> None:
        link = bench.send(b"first")
        assert bench.cables[0].is_open
        assert not link.is_sent(1)
        leaving = asyncio.ensure_future(link.sent(1))
        bench.cables[0].plug_in()
        await leaving
        bench.cables[0].pull_out()
        bench.send(b"second")
        assert (link.is_sent(1), link.is_sent(2)) == (True, False)
        assert [frame.first for frame in bench.cables[0].plug_in()] == [1, 2]
        assert link.is_sent(2)

    run(steps)


def test_who_waits_for_a_session_that_ends_is_told_and_the_next_session_is_another() -> None:
    async def steps(bench: Bench) -> None:
        link = bench.send(b"lost")
        waiting = [asyncio.ensure_future(wait(1)) for wait in (link.sent, link.acknowledged, link.handled)]
        await asyncio.sleep(0)
        bench.plane.links.set_peer("b", 2, None)  # node "b" has restarted
        assert [type(error) for error in await asyncio.gather(*waiting, return_exceptions=True)] == [PeerLost] * 3
        assert bench.plane.links.link_to_incarnation("b", 2).session > link.session

    run(steps)


def test_who_asks_about_a_message_as_another_is_told_gets_an_answer_too() -> None:
    async def steps(bench: Bench) -> None:
        link = bench.send(b"asked after twice")
        first = asyncio.ensure_future(link.handled(1))
        await asyncio.sleep(0)
        second = asyncio.ensure_future(link.handled(1))  # it begins before the first continues
        for _ in range(2):  # node "b" answers each question
            bench.plane.dispatcher.deliver_control(link, OutcomeReport(1, "handled", ""))
            await asyncio.sleep(0)
            await asyncio.sleep(0)
        await asyncio.gather(first, second)

    run(steps)
