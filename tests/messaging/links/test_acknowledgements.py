"""When a node acknowledges records in a frame of their own, and when its replies leave. The loop's clock is virtual."""

import asyncio

import pytest

from tests.messaging.links.test_link import Bench
from tests.support.meshes import simulated
from zmesh.base.limits import KIB, MIB
from zmesh.base.model import Overflow
from zmesh.base.version import PROTOCOL_VERSION
from zmesh.messaging.mailboxes.backlog import BUFFERED_WINDOWS
from zmesh.messaging.protocol.frames import Frame, Kind, RecordGroup, encode

STEP_S = 0.0001


class Receiver(Bench):
    """A connected node, whose agent 9 replies when ``may_reply`` is set. Its agent 8 has no handler."""

    def __init__(self):
        super().__init__(clock=asyncio.get_running_loop().time)
        self.may_reply = asyncio.Event()
        self.plane.mailboxes.open(9, self._handle, 100, 100, Overflow.BLOCK)
        self.plane.mailboxes.open(8, None, 1, 100, Overflow.BLOCK)
        self.link = self.plane.links.link_to_incarnation("b", 1)
        self.link.connection.open()
        self.cables[0].plug_in()
        self.sent = self.cables[0].sent = []

    async def _handle(self, message):
        await self.may_reply.wait()

    def get(self, *kinds, size=0, to=9):
        groups = [
            RecordGroup(kind, to, 7, 1, 1, 0, [bytes(size)], [1] if kind is Kind.REPLY else None) for kind in kinds
        ]
        frame = Frame(PROTOCOL_VERSION, 5, 1, self.link.received_below, 1, MIB, 0, 0, groups)
        asyncio.get_running_loop().call_soon(self.plane.links.receive_frame, "b", encode(frame), None)

    async def acknowledges_after(self, delay_s):
        await asyncio.sleep(delay_s - STEP_S)
        assert not self.sent
        await asyncio.sleep(2 * STEP_S)
        assert [frame.ack for frame in self.sent] == [self.link.received_below]
        self.sent.clear()


@pytest.mark.parametrize(
    ("kinds", "delays_s"),
    [
        ([Kind.REQUEST], (0.01, 0.01)),
        ([Kind.REPLY], (0.01, 0.01)),
        ([Kind.STATE], (0.01, 0.01)),
        ([Kind.MESSAGE], (0.001, 0.04)),  # the second frame continues a stream, which shares acknowledgements
        ([Kind.STATE, Kind.MESSAGE], (0.001, 0.001)),
    ],
)
@simulated
async def test_only_records_without_receipts_have_the_long_delay(mesh, kinds, delays_s):
    receiver = Receiver()
    receiver.get(Kind.STATE)
    await receiver.acknowledges_after(0.01)
    for delay_s in delays_s:
        receiver.get(*kinds)
        await receiver.acknowledges_after(delay_s)


@pytest.mark.parametrize("kind", [Kind.MESSAGE, Kind.REPLY, Kind.REQUEST, Kind.STATE])
@pytest.mark.parametrize("pause_s", [0.035, 0.045, 5.0])
@simulated
async def test_only_a_lone_frame_that_needs_no_answer_is_acknowledged_at_once(mesh, kind, pause_s):
    receiver = Receiver()
    receiver.get(kind)
    await asyncio.sleep(pause_s)
    receiver.sent.clear()
    receiver.get(kind)
    await asyncio.sleep(STEP_S)
    assert bool(receiver.sent) == (pause_s > 0.04 and kind in (Kind.MESSAGE, Kind.REPLY))


@pytest.mark.parametrize(
    ("kind", "options", "delay_s"),
    [
        (Kind.STATE, {"size": 3 * KIB}, 0.007),
        (Kind.STATE, {"size": 4 * KIB}, 0.001),
        (Kind.MESSAGE, {}, 0.001),
        (Kind.REQUEST, {"size": 4 * KIB, "to": 8}, 0.001),
    ],
    ids=["below 8 KiB", "8 KiB", "a message", "8 KiB that wait in a mailbox"],
)
@simulated
async def test_a_later_record_can_only_shorten_the_delay(mesh, kind, options, delay_s):
    receiver = Receiver()
    receiver.get(Kind.STATE, size=4 * KIB)
    await asyncio.sleep(0.003)
    receiver.get(kind, **options)
    await receiver.acknowledges_after(delay_s)


@simulated
async def test_a_request_that_keeps_its_credit_has_the_short_delay(mesh):
    receiver = Receiver()
    for _ in range(BUFFERED_WINDOWS):
        receiver.get(Kind.REQUEST, size=MIB, to=8)
        await asyncio.sleep(1)
    receiver.sent.clear()
    receiver.get(Kind.REQUEST, size=8 * KIB, to=8)
    await receiver.acknowledges_after(0.001)


@pytest.mark.parametrize(("requests", "frames_at_once"), [(1, 1), (3, 0)])
@simulated
async def test_only_the_reply_to_a_lone_request_leaves_before_the_next_iteration(mesh, requests, frames_at_once):
    receiver = Receiver()
    receiver.get(*[Kind.REQUEST] * requests)
    await asyncio.sleep(STEP_S)
    receiver.may_reply.set()
    await asyncio.sleep(0)
    assert len(receiver.sent) == frames_at_once
    await asyncio.sleep(1)
    assert [len(frame.record_groups[0].payloads) for frame in receiver.sent] == [requests]


@simulated
async def test_requests_that_take_milliseconds_need_no_separate_acknowledgements(mesh):
    async def work(message):
        await asyncio.sleep(0.003)

    a = await mesh.node("a")
    b = await mesh.node("b")
    await b.register_agent(9, handler=work)
    agent = await a.register_agent(7)
    await a.registry.wait_for_agent(9)
    counts = []
    for _ in range(20):
        await agent.request(9)
        await asyncio.sleep(0.003)
        counts.append(a.statistics().acks_sent + b.statistics().acks_sent)
    assert counts[-1] == counts[5]
