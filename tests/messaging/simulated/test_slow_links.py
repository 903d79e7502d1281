"""Urgent messages overtake bulk data on a slow path, and a fast path is used in full."""

from __future__ import annotations

import asyncio
import itertools
from functools import partial

import pytest

from tests.subjects.slow_links import SlowLinksSubject
from tests.support.directed import directed
from tests.support.real_meshes import give_up_peer, node_of
from zmesh import MessageFailed, MessagePriority
from zmesh.state.causal_history import encode_causes_in_frames
from zmesh.state.channel import Service
from zmesh.testing import Delay, Rule, draw_scenario, inspect_node, run_trial

LOW, NORMAL, HIGH, CRITICAL = MessagePriority
TWO_MBIT = 250_000  # bytes per second
MB = 1_000_000
ROBOT, SINK, CONTROL = 1, 9, 10


class Pair:
    """A robot and a server. The server's agent SINK takes and gives bulk data, and CONTROL answers at once."""

    def __init__(self, mesh):
        self.mesh = mesh
        self.heard = []  # by SINK: the first eight bytes of each message
        self.moved_bytes = 0

    async def start(self, bytes_per_s=TWO_MBIT, one_way_s=0.01, **settings):
        self.server = await self.mesh.node("server", **settings)
        self.robot = await self.mesh.node("robot", **settings)
        self.path = Rule(bytes_per_s=bytes_per_s, delay=Delay.fixed(one_way_s))
        self.mesh.world.network.apply(self.path)
        self.sink = await self.server.agent(SINK, handler=self._handle)
        self.control = await self.server.agent(CONTROL, handler=lambda message: b"ok")
        self.agent = await self.robot.agent(ROBOT, handler=lambda message: b"ok")
        await self.server.call(self.sink.join_group, "bulk.>")
        await asyncio.sleep(3)
        return self

    def _handle(self, message):
        self.heard.append(bytes(message.payload[:8]))
        self.moved_bytes += len(message.payload)
        if message.is_stream:
            return self._items(int(message.payload))
        return bytes(int(message.payload[5:])) if message.payload[:5] == b"give " else None

    async def _items(self, size):
        while True:
            yield bytes(size)

    async def urgent_round_trip_s(self, priority=CRITICAL, payload=b"stop"):
        began = self.mesh.now
        await self.robot.call(self.agent.request, CONTROL, payload, priority=priority, timeout_s=30)
        return self.mesh.now - began

    # Bulk transfers, which run on the robot. Each has more to move than a test waits for.

    async def upload(self, size, **options):
        for _ in range(20 * MB // size):
            await self.agent.send(SINK, bytes(size), **options)

    async def parallel_requests(self, size):
        await asyncio.gather(*(self.agent.request(SINK, bytes(size), timeout_s=600) for _ in range(5 * MB // size)))

    async def download(self, size):
        async def one():
            reply = await self.agent.request(SINK, b"give %d" % size, timeout_s=600)
            self.moved_bytes += len(reply.payload)

        await asyncio.gather(*(one() for _ in range(5 * MB // size)))

    async def stream(self, size):
        async for item in self.agent.stream(SINK, b"%d" % size):
            self.moved_bytes += len(item)

    async def publish(self, size, topics=1):
        for number in range(5 * MB // size):
            await self.agent.publish(f"bulk.{number % topics}", bytes(size))
            if topics > 1 and number % topics == 0:
                await asyncio.sleep(0.01)

    async def weak_writes(self, size):
        for number in range(5 * MB // size):
            await self.robot.network.state.put(f"key/{number}", number.to_bytes(4) * (size // 4))

    async def both_directions(self, size):
        await asyncio.gather(self.download(size), self.upload(size))


BULK = {
    "one large message": partial(Pair.upload, size=5 * MB),
    "messages of 500 KB": partial(Pair.upload, size=500_000),
    "messages of 20 KB": partial(Pair.upload, size=20_000),
    "small messages": partial(Pair.upload, size=500),
    "HIGH large messages": partial(Pair.upload, size=500_000, priority=HIGH),
    "HIGH small messages": partial(Pair.upload, size=500, priority=HIGH),
    "durable messages": partial(Pair.upload, size=200_000, durable=True),
    "parallel requests": partial(Pair.parallel_requests, size=100_000),
    "one large reply": partial(Pair.download, size=5 * MB),
    "replies of 500 KB": partial(Pair.download, size=500_000),
    "small replies": partial(Pair.download, size=10_000),
    "large stream items": partial(Pair.stream, size=500_000),
    "small stream items": partial(Pair.stream, size=2_000),
    "one large published message": partial(Pair.publish, size=5 * MB),
    "published messages of 500 KB": partial(Pair.publish, size=500_000),
    "small published messages": partial(Pair.publish, size=1_000),
    "many topics": partial(Pair.publish, size=5_000, topics=20),
    "weak store": partial(Pair.weak_writes, size=100_000),
    "both directions": partial(Pair.both_directions, size=5 * MB),
}


@pytest.mark.parametrize("bulk", BULK)
@directed
async def test_a_critical_request_is_answered_within_a_second_during_a_transfer_at_2_mbit(mesh, bulk):
    pair = await Pair(mesh).start()
    transfer = pair.robot.call(BULK[bulk], pair)
    waits = []
    for _ in range(12):
        await asyncio.sleep(0.3)
        waits.append(await pair.urgent_round_trip_s())
    assert max(waits) < 1.0
    assert max(waits) > 0.08, "the path was not busy"
    assert not transfer.done() or transfer.result() is None


@pytest.mark.parametrize("bulk", ["messages of 500 KB", "small messages", "replies of 500 KB", "small replies"])
@directed
async def test_a_transfer_uses_the_bandwidth_of_a_slow_path(mesh, bulk):
    pair = await Pair(mesh).start()
    pair.robot.call(BULK[bulk], pair)
    assert await mesh.until(lambda: pair.moved_bytes >= 2 * MB, 30) < 1.1 * 2 * MB / TWO_MBIT


@pytest.mark.parametrize("size", [1_000, 100_000, 500_000])
@directed
async def test_published_messages_cross_a_slow_path_only_once(mesh, size):
    pair = await Pair(mesh).start()
    await pair.robot.call(pair.agent.publish, "bulk.0", b"")  # the server then subscribes to the topic by its name
    await asyncio.sleep(1)
    pair.robot.call(pair.publish, size)
    assert await mesh.until(lambda: pair.moved_bytes >= 2 * MB, 30) < 1.1 * 2 * MB / TWO_MBIT


@pytest.mark.parametrize("size", [10_000, 200_000, 20 * MB])
@pytest.mark.parametrize("round_trip_s", [0.1, 0.4])
@directed
async def test_a_fast_path_with_a_long_round_trip_moves_a_full_window_in_each(mesh, size, round_trip_s):
    pair = await Pair(mesh).start(bytes_per_s=1000 * MB, one_way_s=round_trip_s / 2)
    await pair.urgent_round_trip_s()
    pair.robot.call(pair.upload, size)
    took_s = await mesh.until(lambda: pair.moved_bytes >= 20 * MB, 30)
    assert took_s < (20 * MB / (4 << 20) + 3) * round_trip_s + 0.05


@directed
async def test_a_large_urgent_request_does_not_wait_for_the_end_of_an_upload(mesh):
    pair = await Pair(mesh).start()
    pair.robot.call(pair.upload, 5 * MB)
    await asyncio.sleep(1)
    assert await pair.urgent_round_trip_s(payload=bytes(100_000)) < 1.0


@directed
async def test_a_small_normal_request_to_another_agent_passes_between_chunks(mesh):
    pair = await Pair(mesh).start()
    pair.robot.call(pair.upload, 5 * MB)
    await asyncio.sleep(1)
    assert await pair.urgent_round_trip_s(NORMAL) < 1.0


@pytest.mark.parametrize("size", [2000, 2100])
@directed
async def test_a_flood_of_urgent_messages_does_not_starve_others(mesh, size):
    pair = await Pair(mesh).start()
    for _ in range(20):
        pair.robot.call(pair.upload, size, priority=CRITICAL)
    await asyncio.sleep(1)
    assert await pair.urgent_round_trip_s(LOW) < 3.0


@directed
async def test_concurrent_messages_of_all_sizes_keep_their_order(mesh):
    pair = await Pair(mesh).start()
    sizes = [100_000, 10, 20_000, 300_000, 10, 1_200_000, 10, 50_000, 50_000, 10]
    payloads = [b"%08d" % number + bytes(size) for number, size in enumerate(sizes)]

    async def send_all():
        await asyncio.gather(*(pair.agent.send(SINK, payload) for payload in payloads))

    await pair.robot.call(send_all)
    await mesh.until(lambda: len(pair.heard) == len(sizes), 10)
    assert pair.heard == sorted(pair.heard)


@directed
async def test_a_new_message_does_not_overtake_senders_that_were_just_woken(mesh):
    pair = await Pair(mesh).start()
    numbers = itertools.count()

    async def forward(message):
        await pair.agent.send(SINK, b"%08d" % next(numbers) + bytes(2000))

    await pair.robot.agent(2, handler=forward)
    await asyncio.sleep(1)

    async def trigger():
        while len(pair.heard) < 400:
            for _ in range(1 if pair.heard else 10):
                await pair.control.send(2, b"")
            await asyncio.sleep(0.004)

    await pair.server.call(trigger)
    assert pair.heard == sorted(pair.heard)


@directed
async def test_a_cancellation_overtakes_an_upload(mesh):
    pair = await Pair(mesh).start()
    events = []

    async def work(message):
        try:
            await asyncio.sleep(100)
        finally:
            events.append("cancelled")

    await pair.server.agent(11, handler=work)
    await asyncio.sleep(1)
    (request,) = await pair.robot.call(lambda: [asyncio.create_task(pair.agent.request(11, b"", timeout_s=100))])
    pair.robot.call(pair.upload, 5 * MB)
    await asyncio.sleep(1)
    await pair.robot.call(request.cancel)
    await mesh.until(lambda: events, 1.0)


@directed
async def test_a_message_expires_while_its_chunks_wait_and_the_next_has_its_full_ttl(mesh):
    pair = await Pair(mesh).start()
    with pytest.raises(MessageFailed, match="TTL of 500 ms"):
        await pair.robot.call(pair.agent.send, SINK, bytes(800_000), ttl_ms=500)
    receipt = await pair.robot.call(pair.agent.send, SINK, b"next", ttl_ms=500)
    await pair.robot.call(receipt.handled)
    assert pair.heard == [b"next"]


@directed
async def test_a_node_that_leaves_first_sends_the_replies_that_wait_for_the_path(mesh):
    pair = await Pair(mesh).start()
    replies = [pair.robot.call(pair.agent.request, SINK, b"give 100000") for _ in range(3)]
    await mesh.until(lambda: len(pair.heard) == 3, 1)
    await pair.server.leave()
    assert [len((await reply).payload) for reply in replies] == [100_000] * 3


@directed
async def test_a_reply_does_not_wait_for_credit_that_its_requester_holds(mesh):
    pair = await Pair(mesh).start(window_bytes=65_536)
    source = await pair.robot.agent(2, handler=lambda message: bytes(int(message.payload)))
    never_read = [await pair.server.agent(20 + number) for number in range(40)]
    await asyncio.sleep(1)
    for agent in never_read:
        pair.robot.call(pair.agent.send, agent.agent_id, bytes(100_000))
    await asyncio.sleep(15)
    assert inspect_node(pair.robot.network).links["server"].waiting_senders, "the credit is not used up"
    pair.server.call(pair.control.request, source.agent_id, b"3000000", timeout_s=30)  # this one does wait
    reply = await pair.server.call(pair.control.request, source.agent_id, b"100000", timeout_s=3)
    assert len(reply.payload) == 100_000


@directed
async def test_a_sender_fills_the_credit_of_a_paused_peer_after_a_second(mesh):
    pair = await Pair(mesh).start(bytes_per_s=100 * MB)
    await pair.urgent_round_trip_s()
    with mesh.paused("server"):
        began = mesh.now
        for _ in range(30):
            await pair.robot.call(pair.agent.send, SINK, bytes(100_000))
        assert 1.0 <= mesh.now - began < 1.3
    await mesh.until(lambda: len(pair.heard) == 30, 1)


@directed
async def test_a_pause_on_a_slow_path_builds_no_backlog(mesh):
    pair = await Pair(mesh).start()
    pair.robot.call(pair.upload, 5 * MB)
    await asyncio.sleep(3)
    with mesh.paused("server"):
        await asyncio.sleep(3)
    assert await pair.urgent_round_trip_s() < 1.0


@directed
async def test_the_window_follows_a_path_that_becomes_slow_and_then_fast(mesh):
    pair = await Pair(mesh).start(bytes_per_s=10 * MB)
    await pair.robot.call(pair.agent.request, SINK, bytes(5 * MB))
    await asyncio.sleep(4.5)
    with mesh.rules(Rule(bytes_per_s=TWO_MBIT)):
        pair.robot.call(pair.upload, 100_000)
        await asyncio.sleep(2)
        assert await pair.urgent_round_trip_s() < 1.0
    await mesh.until(lambda: pair.moved_bytes >= 25 * MB, 2.5)


@pytest.mark.parametrize(("uploader", "preset"), list(itertools.product(["leader", "holder"], ["lan", "wan"])))
@directed
async def test_an_upload_costs_neither_a_lock_nor_the_leader(mesh, uploader, preset):
    nodes = [await mesh.node(name, preset=preset, voter=True) for name in "abc"]

    async def status():
        return await nodes[0].call(nodes[0].network.state.strong_status)

    await nodes[0].call(nodes[0].network.state.strong("key").put, b"")
    for _ in range(30):
        await asyncio.sleep(1)
        if len((await status()).voters) == 3:
            break
    before = await status()
    assert len(before.voters) == 3
    leader = next(node for node in nodes if node.name == before.leader)
    holder = next(node for node in nodes if node is not leader)
    for number, node in enumerate(nodes):
        await node.agent(20 + number, handler=lambda message: None)
    sender = leader if uploader == "leader" else holder
    agent = await sender.agent()
    await asyncio.sleep(1)
    mesh.world.network.apply(Rule(bytes_per_s=TWO_MBIT, delay=Delay.fixed(0.01)))

    async def hold():
        async with holder.coordinator.lock("door", ttl_s=5):
            await asyncio.sleep(16)

    holding = holder.call(hold)
    await asyncio.sleep(1)
    for number, node in enumerate(nodes):
        if node is not sender:
            sender.call(agent.send, 20 + number, bytes(5 * MB))
    await holding
    after = await status()
    assert (after.leader, after.term) == (before.leader, before.term)


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(4))
def test_urgent_requests_stay_fast_and_transfers_intact_under_random_faults(seed):
    outcome = run_trial(draw_scenario(SlowLinksSubject.settings, seed), SlowLinksSubject)  # `make soak` runs more seeds
    assert not outcome.is_failure, outcome.failure


@directed
async def test_an_urgent_message_does_not_overtake_a_large_causal_history(mesh):
    pair = await Pair(mesh).start()
    robot, server = (node_of(node.network).state_host for node in (pair.robot, pair.server))
    history = {0: {f"writer~{number}": 1 for number in range(10_000)}}
    known = []
    await pair.server.agent(11, handler=lambda message: known.append(len(server.past.vectors.get(0, ()))))
    await asyncio.sleep(1)
    pair.robot.call(pair.upload, 500_000)
    await asyncio.sleep(2)

    async def see_writes_and_send():
        for part in encode_causes_in_frames(history):
            robot.channel.send("server", Service.CAUSES, part, is_urgent=True)
        await pair.agent.send(11, b"read", priority=CRITICAL)

    await pair.robot.call(see_writes_and_send)
    await mesh.until(lambda: known, 10)
    assert known == [len(history[0])]


@directed
async def test_an_urgent_message_does_not_overtake_the_causal_history_on_a_new_link(mesh):
    pair = await Pair(mesh).start()
    robot, server = (node_of(node.network).state_host for node in (pair.robot, pair.server))
    known = []
    await pair.server.agent(11, handler=lambda message: known.append(server.past.vectors.get(0)))
    await asyncio.sleep(1)

    async def send_on_new_link():
        robot.past.add({0: {"writer~1": 1}})
        give_up_peer(pair.robot.network, "server")
        await pair.agent.send(11, b"read", priority=CRITICAL)

    await pair.robot.call(send_on_new_link)
    await mesh.until(lambda: known, 10)
    assert known == [{"writer~1": 1}]
