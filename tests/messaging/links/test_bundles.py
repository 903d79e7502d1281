"""Large payloads in a burst share frames. Two data planes, whose frames the test carries from one to the other."""

from __future__ import annotations

import asyncio

import pytest

from tests.messaging.links.test_link import Bench, run
from zmesh.base.limits import FRAME_BYTES, KIB, MAX_PART_BYTES, MIB
from zmesh.base.model import Overflow
from zmesh.base.version import PROTOCOL_VERSION
from zmesh.errors import ProtocolViolation
from zmesh.messaging.links.inbound_session import MAX_PINNED_BUNDLES
from zmesh.messaging.links.large_payloads import BUNDLED_BYTES, BURST_AFTER, BURST_FRAME_BYTES
from zmesh.messaging.outbox import Route
from zmesh.messaging.protocol.frames import (
    FLAG_ACK_NOW,
    BundleFrame,
    Frame,
    Kind,
    RecordGroup,
    decode_frame,
    encode,
    extended,
)

SIZE = 20_000


def payload(number: int) -> bytes:
    return bytes([number]) * SIZE


class Pinned(bytearray):
    """Stands for a slot of the shared memory."""


class Pair:
    """A sender, and a receiver whose agent 9 takes views and whose agent 8 does not."""

    def __init__(self, sender: Bench, window_bytes: int = MIB) -> None:
        self.sender, self.receiver = sender, Bench(window_bytes)
        opened = self.receiver.plane.mailboxes.open
        self.mailboxes = {to: opened(to, None, 1, 100, Overflow.BLOCK, takes_views=to == 9) for to in (8, 9)}
        self.link = sender.send(b"first")
        self.back = self.receiver.plane.links.link_to_incarnation("b", 1)
        self.back.connection.open()
        sender.cables[0].plug_in()
        self.receiver.cables[0].plug_in()
        self.carry()

    async def read(self, to: int = 8) -> list[bytes]:
        mailbox = self.mailboxes[to]
        messages = [await mailbox.reader.next_message() for _ in range(mailbox.queued)]
        return [message.payload for message in messages if message is not None]

    async def send(self, count: int, to: int = 8) -> None:
        route = Route(self.link, Kind.MESSAGE, to, 7, 1, 1, 0)
        for _ in range(count):
            await self.link.send_large(route, payload(self.link.next_record))

    def carry(self) -> list[int]:
        """Carry the frames there, and the acknowledgement back. Returns how many payloads each had in a bundle."""
        self.link.flush()
        bundled = self._carry(self.sender, self.receiver)
        self.receiver.now += 1
        self.back.settle(self.receiver.now)
        self._carry(self.receiver, self.sender)
        return bundled

    @staticmethod
    def _carry(source: Bench, target: Bench) -> list[int]:
        carried, source.cables[0].parts = source.cables[0].parts, []
        for data, *pieces in carried:
            target.plane.links.receive_frame("b", bytes(data), memoryview(Pinned(b"".join(pieces))) if pieces else None)
        frames = [decode_frame(data) for data, *_ in carried]
        return [len(frame.bundle or ()) for frame in frames if frame.record_groups]


def test_a_burst_shares_frames_and_arrives_in_order_as_each_agent_wants_it() -> None:
    async def steps(bench: Bench) -> None:
        pair = Pair(bench)
        await pair.send(BURST_AFTER + 1)
        await pair.send(1, to=9)
        pair.link.append(Route(pair.link, Kind.MESSAGE, 8, 7, 1, 1, 0), b"small")
        await pair.send(2)
        assert pair.carry() == [0] * BURST_AFTER + [2, 2]
        copies, (_, view) = await pair.read(), await pair.read(9)
        assert copies == [*map(payload, (2, 3, 4, 5, 6)), b"small", payload(9), payload(10)]
        assert ({type(each) for each in copies}, type(view), view) == ({bytes}, memoryview, payload(7))

    run(steps)


def test_a_large_payload_outside_of_a_burst_leaves_at_once() -> None:
    async def steps(bench: Bench) -> None:
        pair = Pair(bench)
        for _ in range(3 * BURST_AFTER):
            bench.now += 0.001  # the program computes, and the event loop gets no turn
            await pair.send(1)
            assert pair.link.is_sent(pair.link.next_record - 1)

    run(steps)


@pytest.mark.parametrize(("session", "bundle"), [(1, None), (0, [])], ids=["no bundles", "another process"])
def test_only_a_peer_that_accepts_bundles_of_this_session_gets_them(session: int, bundle: list[int] | None) -> None:
    async def steps(bench: Bench) -> None:
        link = bench.send(b"first")
        bench.cables[0].plug_in()
        ack = Frame(PROTOCOL_VERSION, 5, session, 0, 2, 1 << 20, 0, 0, [])
        bench.plane.links.receive_frame(
            "b", encode(ack if bundle is None else extended(ack, BundleFrame, bundle=bundle)), None
        )
        for _ in range(3 * BURST_AFTER):
            await link.send_large(Route(link, Kind.MESSAGE, 9, 7, 1, 1, 0), bytes(SIZE))
        link.flush()
        assert {len(parts) for parts in bench.cables[0].parts} == {1, 2}

    run(steps)


def test_bundles_stop_while_views_of_several_are_kept() -> None:
    async def steps(bench: Bench) -> None:
        pair = Pair(bench)
        await pair.send(BURST_AFTER)
        pair.carry()
        for expected in [[2]] * MAX_PINNED_BUNDLES + [[0, 0]]:
            await pair.send(2, to=9)
            assert pair.carry() == expected
        await pair.read(9)
        for expected in ([0, 0], [2]):
            await pair.send(2, to=9)
            assert pair.carry() == expected

    run(steps)


def test_a_bundle_is_sent_again_over_a_new_connection() -> None:
    async def steps(bench: Bench) -> None:
        pair = Pair(bench)
        bench.cables[0].pull_out()
        await pair.send(BURST_AFTER + 3)
        pair.link.flush()
        bench.now += 2
        assert {frame.age_ms for frame in bench.cables[0].plug_in()} == {2000}
        assert pair.carry()[-1] == 3
        assert await pair.read() == [payload(number) for number in range(2, BURST_AFTER + 5)]

    run(steps)


@pytest.mark.parametrize(
    ("sizes", "attached", "reason"),
    [
        ([5, 5], 9, "malformed_frame"),
        ([5, 5], 11, "malformed_frame"),
        ([5, 5], 0, "malformed_frame"),
        ([5, 1 << 20 | 1], 6 + (1 << 20), "oversize_message"),
    ],
)
def test_a_bundle_of_wrong_sizes_is_refused(sizes: list[int], attached: int, reason: str) -> None:
    async def steps(bench: Bench) -> None:
        frame = Frame(PROTOCOL_VERSION, 5, 0, 1, 1, 0, 0, 0, [RecordGroup(Kind.MESSAGE, 9, 7, 1, 1, 0, [b"", b""])])
        with pytest.raises(ProtocolViolation) as refused:
            bench.plane.links.receive_frame(
                "b", encode(extended(frame, BundleFrame, bundle=sizes)), bytes(attached) or None
            )
        assert refused.value.reason == reason
        assert bench.plane.links.link_to_node("b").received_below == 1

    run(steps)


def test_each_agent_is_charged_for_its_own_part_of_a_large_frame() -> None:
    async def steps(bench: Bench) -> None:
        bench.plane.mailboxes.open(9, None, 1, 1000, Overflow.BLOCK)
        runs = [
            RecordGroup(Kind.MESSAGE, 9, 7, 1, 1, 0, [b""]),
            RecordGroup(Kind.MESSAGE, 8, 7, 1, 1, 0, [b"small"] * 99),
        ]
        size = 1 << 18
        frame = BundleFrame(PROTOCOL_VERSION, 5, 0, 1, 1, 0, 0, 0, runs, bundle=[size])
        bench.plane.links.receive_frame("b", encode(frame), bytes(size))
        assert bench.plane.mailboxes[9].backlog.first().credit_bytes >= size

    run(steps)


def test_a_bundle_ends_where_the_credit_does() -> None:
    async def steps(bench: Bench) -> None:
        pair = Pair(bench)
        await pair.send(BURST_AFTER + 1)
        route = Route(pair.link, Kind.MESSAGE, 8, 7, 1, 1, 0)
        while pair.link.add_to_bundle(route, bytes(SIZE)):
            assert pair.link.sending.room_bytes > -2 * SIZE
        assert pair.link.sending.room_bytes <= 0

    run(steps)


@pytest.mark.parametrize(
    ("is_local", "sizes_kib", "bundled"),
    [
        (True, [64] * 33, [16, 16, 1]),
        (False, [64] * 21, [10, 10, 1]),
        (True, [400] * 4, [2, 2]),
        (True, [64] * 15 + [512], [15, 0]),
    ],
    ids=["local", "remote", "large payloads", "a payload that would exceed the limit"],
)
def test_bundles_grow_to_one_mib_only_within_a_machine(
    is_local: bool, sizes_kib: list[int], bundled: list[int]
) -> None:
    async def steps(bench: Bench) -> None:
        pair = Pair(bench, 4 * MIB)
        bench.cables[0].is_local = is_local
        await pair.send(BURST_AFTER)
        route = Route(pair.link, Kind.MESSAGE, 8, 7, 1, 1, 0)
        for size_kib in sizes_kib:
            await pair.link.send_large(route, bytes(size_kib * KIB))
        assert all(sum(map(len, parts)) <= MAX_PART_BYTES for parts in bench.cables[0].parts)
        assert pair.carry()[BURST_AFTER:] == bundled
        assert [len(each) // KIB for each in await pair.read()][BURST_AFTER:] == sizes_kib
        assert pair.link.budget <= BURST_FRAME_BYTES

    run(steps)


def test_the_transport_reads_further_acknowledgements_before_a_waiting_sender_continues() -> None:
    async def steps(bench: Bench) -> None:
        def grant(limit: int) -> bool:
            return bench.plane.links.receive_frame(
                "b", encode(Frame(PROTOCOL_VERSION, 5, 1, 0, 1, limit, 0, 0, [])), None
            )

        link = bench.send(b"first")
        bench.cables[0].plug_in()
        assert not grant(MIB)
        route = Route(link, Kind.MESSAGE, 8, 7, 1, 1, 0)
        await link.send_large(route, bytes(MIB))
        waiting = asyncio.create_task(link.send_large(route, bytes(MIB)))
        await asyncio.sleep(0)
        assert grant(2 * MIB)
        assert grant(3 * MIB)
        await waiting
        assert link.budget > 0

    run(steps)


@pytest.mark.parametrize(("size", "frame_bytes"), [(64, FRAME_BYTES), (1024, BURST_FRAME_BYTES)])
def test_frames_grow_in_a_burst_unless_their_records_are_small(size: int, frame_bytes: int) -> None:
    async def steps(bench: Bench) -> None:
        pair = Pair(bench)
        route, frames = Route(pair.link, Kind.MESSAGE, 8, 7, 1, 1, 0), bench.cables[0].parts
        while len(frames) < 2:
            pair.link.append(route, bytes(size))
        assert len(frames[0][0]) < FRAME_BYTES + 2 * size
        assert 0.8 * frame_bytes < len(frames[1][0]) < frame_bytes + 2 * size

    run(steps)


@pytest.mark.parametrize(("size", "is_bundled"), [(BUNDLED_BYTES, True), (BUNDLED_BYTES + 1, False)])
def test_a_burst_bundles_payloads_up_to_the_size_limit(size: int, is_bundled: bool) -> None:
    async def steps(bench: Bench) -> None:
        pair = Pair(bench)
        await pair.send(BURST_AFTER + 1)
        number = pair.link.add_to_bundle(Route(pair.link, Kind.MESSAGE, 8, 7, 1, 1, 0), bytes(size))
        assert bool(number) is is_bundled

    run(steps)


def test_the_wait_for_credit_is_subtracted_from_the_ttl_of_a_large_payload() -> None:
    async def steps(bench: Bench) -> None:
        pair = Pair(bench)
        while pair.link.budget > 0:
            await pair.link.send_large(Route(pair.link, Kind.MESSAGE, 8, 7, 1, 1, 0), bytes(MIB))
        route = Route(pair.link, Kind.MESSAGE, 9, 7, 1, 1, 1750)
        waiting = asyncio.create_task(pair.link.send_large(route, bytes(SIZE)))
        await asyncio.sleep(0)
        bench.now += 0.5
        pair.carry()
        await waiting
        assert bench.cables[0].sent[-1].record_groups[0].ttl_ms == 1250

    run(steps)


def test_small_chunks_ask_for_an_immediate_acknowledgement() -> None:
    async def steps(bench: Bench) -> None:
        link = bench.send(b"first")
        cable = bench.cables[0]
        cable.is_local = False
        cable.plug_in()
        sending = asyncio.create_task(link.send_large(Route(link, Kind.MESSAGE, 8, 7, 1, 1, 0), bytes(MIB)))
        await asyncio.sleep(0)
        chunks = [frame for frame in cable.sent if frame.record_groups and frame.record_groups[0].part]
        assert chunks[0].flags == FLAG_ACK_NOW
        sending.cancel()

    run(steps)
