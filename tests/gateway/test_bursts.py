"""A subscriber of the gateway that falls behind borrows room from the burst pool."""

import asyncio

import pytest

from tests.gateway.support.clients import Client
from tests.gateway.support.simulated import at_desk
from tests.gateway.test_authorization import policy
from zmesh import MessagePriority

MIB = 1024 * 1024
# With its overhead, such an event takes half a MiB of the pool.
EVENT_BYTES = MIB // 2 - 256
OWN_EVENTS = 3  # These fill the buffer of a WebSocket session.

pytestmark = pytest.mark.computes


def borrowed_mib(desk):
    return 256 - desk.application.state.gateway.burst_pool.free_bytes / MIB


async def publish(desk, numbers, **options):
    speaker = await desk.network.register_agent()
    for number in numbers:
        await speaker.publish("news", str(number).encode().ljust(EVENT_BYTES), **options)
    await asyncio.sleep(1.0)


async def subscribe(desk):
    await desk.network.apply_policy(policy("guest", ["subscribe to >"]))
    client = await Client(desk).begin(token=desk.token(roles=["guest"]), agent=True)
    await client.ask("join", group="news")
    return client


async def read_all(client):
    """The number of each message, and the negated size of each gap."""
    numbers = []
    while True:
        await client.send(op="ack", count=client.received)
        await asyncio.sleep(0.1)
        ops = await client.so_far()
        if not ops:
            return numbers
        numbers += [-op["count"] if op["op"] == "missed" else int(op["text"][:8]) for op in ops if op["op"] != "error"]


@at_desk
async def test_websocket_client_borrows_32_mib_and_finds_the_gap_in_its_place(desk):
    client = await subscribe(desk)
    for _ in range(2):
        await publish(desk, range(OWN_EVENTS + 64 + 5))
        await client.so_far()
        await client.send(op="ack", count=client.received)
        await asyncio.sleep(0.1)
        await publish(desk, [100])
        assert await read_all(client) == [*range(OWN_EVENTS, OWN_EVENTS + 64), -5, 100]
        assert borrowed_mib(desk) == 0


@at_desk
async def test_event_stream_borrows_32_mib_and_then_drops_its_oldest_events(desk):
    listener = desk.begin("GET", "/v1/listen/news", desk.token())
    assert await listener.status() == 200
    await publish(desk, [0])
    await publish(desk, range(100))
    await listener.event()
    assert await listener.event() == ("missed", {"count": 20})
    assert [int((await listener.event())[1]["payload"][:8]) for _ in range(80)] == list(range(20, 100))
    assert borrowed_mib(desk) == 0


@at_desk
async def test_clients_share_256_mib_and_return_them_when_they_close(desk):
    clients = [await subscribe(desk) for _ in range(9)]
    await publish(desk, range(70))
    assert borrowed_mib(desk) == 256
    for client in clients:
        await client.socket.close()
    await asyncio.sleep(1.0)
    assert borrowed_mib(desk) == 0


@at_desk
async def test_direct_and_urgent_messages_overtake_the_backlog(desk):
    client = await subscribe(desk)
    await publish(desk, range(6))
    await (await desk.network.register_agent()).send(int(client.welcome["agent"]), b"200")
    await publish(desk, [100], priority=MessagePriority.HIGH)
    assert await read_all(client) == [0, 1, 2, 100, 200, 3, 4, 5]


@at_desk
async def test_urgent_messages_keep_their_order(desk):
    client = await subscribe(desk)
    await publish(desk, range(20), priority=MessagePriority.HIGH)
    first = len(await client.so_far())
    await client.send(op="ack", count=client.received)
    await asyncio.sleep(0.1)
    await publish(desk, [20], priority=MessagePriority.HIGH)
    assert await read_all(client) == list(range(first, 21))


@pytest.mark.parametrize(("name", "options"), [("leave", {}), ("join", {"newest": True})])
@at_desk
async def test_backlog_ends_with_its_subscription(desk, name, options):
    client = await subscribe(desk)
    await publish(desk, range(6))
    await client.ask(name, group="news", **options)
    assert await read_all(client) == []
    assert borrowed_mib(desk) == 0


@at_desk
async def test_backlog_is_dropped_when_the_policy_forbids_its_topic(desk):
    client = await subscribe(desk)
    await publish(desk, range(6))
    await client.so_far()
    await desk.network.apply_policy(policy("guest", ["subscribe to weather"]))
    assert await read_all(client) == []
