"""Lanes and abandoned requests, with which a busy receiver does not stall the rest of a ZeroMQ client."""

import json

import pytest

from tests.gateway.zeromq.test_frontend import ERROR, with_frontend
from tests.support.real_meshes import until
from zmesh.gateway.zeromq import session

BUSY = 1
IDLE = 2


class LaneClient:
    """Numbers its requests, and uses one lane for each receiver."""

    def __init__(self, front):
        self.program = front.program()

    async def post(self, number, service, **arguments):
        envelope = b"%8d%d" % (number, arguments.get("to", 0))
        await self.program.send(envelope, b"MDPC01", f"zmesh.{service}".encode(), arguments)
        return envelope

    async def send(self, number, to, size=0):
        return await self.post(number, "send", to=to, value=str(number).ljust(size))

    async def abandon(self, *envelopes):
        for envelope in envelopes:
            await self.program.send(envelope, b"MDPC02", b"\x01", b"zmesh.abandon")

    async def reply(self):
        """The number of the next request that succeeds, or the name of an error."""
        envelope, _, _, result, *error = await self.program.receive()
        return error[0].decode() if result == ERROR else int(envelope[:8])


async def client_and_busy_agent(front):
    busy = await front.network.register_agent(BUSY, mailbox_limit=1)
    idle = await front.network.register_agent(IDLE, handler=lambda _: None)
    await (await idle.send(BUSY, b"0")).delivered()
    client = LaneClient(front)
    await client.post(0, "lanes")
    assert await client.reply() == 0
    return client, busy


async def received(agent, count):
    return [int(json.loads((await anext(agent)).payload)) for _ in range(count)]


@with_frontend
async def test_writes_to_a_busy_receiver_keep_their_order_and_block_nothing_else(front):
    client, busy = await client_and_busy_agent(front)
    count = session.MAX_RUNNING_WITH_LANES + 10
    for number in range(1, count):
        await client.send(number, BUSY)
    await client.send(-1, IDLE)
    await client.post(-2, "keys")
    assert {await client.reply(), await client.reply()} == {-1, -2}
    assert await received(busy, count) == list(range(count))
    assert [await client.reply() for _ in range(1, count)] == list(range(1, count))


@with_frontend
async def test_writes_wait_when_there_are_more_lanes_than_slots(front, monkeypatch):
    monkeypatch.setattr(session, "MAX_RUNNING_WITH_LANES", 1)
    client, busy = await client_and_busy_agent(front)
    await client.send(1, BUSY)
    await client.send(2, IDLE)
    await client.post(3, "keys")
    assert await client.reply() == 3
    await received(busy, 2)
    assert [await client.reply(), await client.reply()] == [1, 2]


@with_frontend
async def test_calls_to_a_busy_receiver_block_no_write_and_free_their_slots_when_abandoned(front):
    client, _ = await client_and_busy_agent(front)
    for _ in range(2):
        numbers = range(session.MAX_RUNNING + 10)
        calls = [await client.post(number, "request", to=BUSY, value=0, timeout_s=600) for number in numbers]
        await client.send(-2, IDLE)
        assert await client.reply() == -2
        await client.post(-1, "keys")
        await client.abandon(*calls)
        assert await client.reply() == -1


@with_frontend
async def test_a_full_lane_leaves_memory_for_others_and_gives_up_only_its_abandoned_writes(front, monkeypatch):
    monkeypatch.setattr(session, "MAX_HELD_BYTES", 4000)
    monkeypatch.setattr(session, "MAX_HELD_BYTES_WITH_LANES", 8000)
    client, busy = await client_and_busy_agent(front)
    first = await client.send(1, BUSY, 2000)
    await client.post(2, "send", to=BUSY)  # Its error shows that the lane has advanced.
    third = await client.send(3, BUSY)
    for number in range(4, 10):
        await client.send(number, BUSY, 2000)
    await client.send(-1, IDLE)
    assert await client.reply() == -1
    await client.abandon(third, first)
    assert await client.reply() == "InvalidArguments"
    await client.send(10, BUSY)
    assert await received(busy, 3) == [0, 4, 10]
    assert [await client.reply() for _ in range(7)] == [4, *["TooMuch"] * 5, 10]


@pytest.mark.parametrize("is_closed", [False, True])
@with_frontend
async def test_an_abandoned_write_that_is_in_nobodys_way_still_arrives(front, monkeypatch, is_closed):
    monkeypatch.setattr(session, "ABANDONED_CHECK_S", 0)
    client, busy = await client_and_busy_agent(front)
    await client.abandon(await client.send(1, BUSY), await client.send(2, BUSY))
    await client.send(3, BUSY)
    await client.post(-1, "keys")
    assert await client.reply() == -1
    if is_closed:
        await client.program.send(b"MDPC02", b"\x01", b"zmesh.register", {"capabilities": ["connected"]})
        await client.program.part()
        client.program.socket.close()
        await until(lambda: not front.network.registry.is_offered("connected"), "the connection stays open")
    assert await received(busy, 4) == [0, 1, 2, 3]


@with_frontend
async def test_envelopes_name_no_lanes_unless_the_client_asks_for_them(front):
    _, busy = await client_and_busy_agent(front)
    client = LaneClient(front)
    await client.send(1, BUSY)
    await client.post(2, "keys")
    await client.send(3, IDLE)
    assert await client.reply() == 2
    await client.post(4, "keys")
    assert await client.reply() == 4
    await received(busy, 2)
    assert [await client.reply(), await client.reply()] == [1, 3]
