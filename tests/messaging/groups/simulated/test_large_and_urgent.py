"""Groups carry large messages, urgent ones overtake, and the frames of many names share the links."""

import asyncio

import pytest

import zmesh
from tests.messaging.simulated.test_slow_parties import WINDOW, member, pair
from tests.support.directed import directed
from tests.support.real_meshes import break_connection, node_of
from zmesh import MessagePriority
from zmesh.base.limits import MAX_PART_BYTES
from zmesh.testing import Delay, Rule

MIB = 1 << 20
LARGE = bytes(range(256)) * (6 * 1024)  # 1.5 MiB
CRITICAL = MessagePriority.CRITICAL


async def publish_all(agent, payloads, group="news", **options):
    return [await agent.publish(group, payload, **options) for payload in payloads]


@directed
async def test_large_and_small_messages_keep_their_order_over_a_broken_connection(mesh):
    a, b = await mesh.node("a"), await mesh.node("b")
    camera, got, queued = await a.agent(1), [], []
    await member(b, 2, "n.*", handler=lambda message: got.append(message.payload))
    await b.call((await b.agent(3, handler=queued.append)).join_group, "n.a", queue="workers")
    await a.call(a.network.retain, "n.a")
    await mesh.until(lambda: a.network.registry.queues_of("n.a"), 5)
    payloads = [LARGE, b"1", LARGE[1:], b"2", LARGE]
    receipts = await a.call(publish_all, camera, payloads, "n.a")
    await a.call(break_connection, a.network, "b")
    await a.call(receipts[-1].delivered)
    assert got == payloads == [message.payload for message in queued]
    late = await b.agent(4)
    await b.call(late.join_group, "n.a", last_values=True)
    assert (await b.call(anext, late)).payload == LARGE
    with pytest.raises(zmesh.MessageTooLarge, match="max_message_bytes is 67108864"):
        await a.call(camera.publish, "n.a", bytes(64 * MIB + 1))


@directed
async def test_a_node_that_takes_no_such_message_is_told_of_the_gap_and_gets_the_others(mesh):
    a, b = await mesh.node("a"), await mesh.node("b", max_message_bytes=MIB)
    camera, got = await a.agent(1), []
    agent = await member(b, 2, handler=lambda message: got.append(message.payload))
    await b.call(agent.on_missed, lambda missed: got.append(missed.count))
    receipts = await a.call(publish_all, camera, [b"1", LARGE, LARGE, b"2"])
    await a.call(receipts[-1].delivered, 0.1)
    assert got == [b"1", 1, 1, b"2"]
    assert a.statistics.lost_too_large == b.statistics.lost_topic_gap == 2
    assert "node b has max_message_bytes=1048576" in a.incidents("oversize_message")[0]


@directed
async def test_a_subscriber_is_waited_for_while_a_large_message_is_on_a_slow_way(mesh):
    a, b, camera = await pair(mesh)
    agent = await member(b, 2)
    await a.call(camera.publish, "other", b"")
    with mesh.rules(Rule(delay=Delay.fixed(0.45))):
        await a.call(camera.publish, "news", bytes(9 * MIB))
        assert len((await asyncio.wait_for(b.call(anext, agent), 15)).payload) == 9 * MIB
    assert a.statistics.lost_lagging_subscriber == 0


@pytest.mark.parametrize("is_local", [False, True])
@directed
async def test_a_stop_passes_a_full_window_and_a_full_mailbox(mesh, is_local):
    a, b, camera = await pair(mesh, is_local=is_local)
    agent = await member(b, 2)
    filming = a.call(publish_all, camera, [bytes(MIB // 2)] * 6)
    await asyncio.sleep(0.5)
    assert not filming.done()
    await asyncio.wait_for(a.call(camera.publish, "news", b"stop", priority=CRITICAL), 0.01)
    await asyncio.sleep(0.01)
    first, *others = [await b.call(anext, agent) for _ in range(7)]
    assert (first.payload, first.priority) == (b"stop", CRITICAL)
    assert {len(message.payload) for message in others} == {MIB // 2}


@directed
async def test_stops_overtake_a_picture_on_its_way_once_and_in_order(mesh):
    a, b, camera = await pair(mesh)
    got = []
    await member(b, 2, handler=lambda message: got.append(message.payload[:4]))
    await a.call(camera.publish, "other", b"")
    with mesh.rules(Rule(delay=Delay.fixed(0.05))):
        await a.call(camera.publish, "news", bytes(4 * MIB))
        for payload in (b"stop", b"go"):
            receipt = await a.call(camera.publish, "news", payload, priority=CRITICAL)
            await asyncio.sleep(0.001)
        await a.call(receipt.delivered)
    assert got == [b"stop", b"go", bytes(4)]


@directed
async def test_urgent_messages_have_a_reserve_and_reach_an_agent_that_lags(mesh):
    a, b, camera = await pair(mesh)
    agent = await member(b, 2)
    await member(b, 3, handler=lambda message: None)
    await a.call(publish_all, camera, [bytes(WINDOW // 4)] * 30)
    await a.call(camera.publish, "news", b"stop", priority=CRITICAL)
    await asyncio.sleep(0.1)
    assert b.statistics.lost_topic_gap > 0
    assert (await b.call(anext, agent)).payload == b"stop"
    with mesh.paused("b"):
        flood = a.call(publish_all, camera, [bytes(WINDOW // 4)] * 30, priority=CRITICAL)
        await asyncio.sleep(0.5)
        assert not flood.done()
    await flood


@pytest.mark.parametrize("durable", [False, True])
@directed
async def test_queues_and_durable_copies_keep_the_priority(mesh, durable):
    a, b, sender = await pair(mesh)
    got = []
    await b.call((await b.agent(2, handler=got.append)).join_group, "news", queue="workers")
    await mesh.until(lambda: a.network.registry.queues_of("news"), 5)
    await a.call((await a.call(sender.publish, "news", b"stop", priority=CRITICAL, durable=durable)).handled)
    assert [message.priority for message in got] == [CRITICAL]


@directed
async def test_frames_of_many_names_share_packets_and_are_repaired(mesh):
    a, b, sensor = await pair(mesh)
    names, got, here = [f"rooms.{number}" for number in range(20)], [], []
    await member(b, 2, "rooms.*", handler=lambda message: got.append((message.group, message.payload)))
    await member(a, 3, "rooms.7", handler=lambda message: here.append(message.payload))

    async def measure(value):
        return [await sensor.publish(name, value) for name in names]

    await a.call((await a.call(measure, b"0"))[-1].delivered)
    before = a.statistics.frames_sent
    await a.call((await a.call(measure, b"1"))[-1].delivered)
    assert a.statistics.frames_sent - before < 5
    with mesh.partition("b"):
        await a.call(measure, b"2")
        await asyncio.sleep(0.01)
        await a.call(break_connection, a.network, "b")
    await mesh.until(lambda: len(got) == 60, 5)
    assert sorted(got, key=lambda one: one[0]) == [(name, value) for name in sorted(names) for value in here]


@pytest.mark.parametrize("field", ["key", "trace"])
@directed
async def test_a_burst_with_multibyte_text_stays_below_the_frame_size_limit(mesh, field):
    a = await mesh.node("a")
    await member(a, 2, handler=lambda message: None)
    await a.call((await a.agent(1)).publish, "news", b"")
    topic = node_of(a.network).agent_manager.groups.publisher.topic("news")
    text = "\N{GRINNING FACE}" * 50
    statistics = node_of(a.network).plane.runtime.statistics
    frame_sizes = []

    def burst():
        for _ in range(10_000):
            before = statistics.bytes_sent
            topic.append(1, b"", **{field: text if field == "key" else {"b": text}})
            frame_sizes.append(statistics.bytes_sent - before)

    await a.call(burst)
    assert MAX_PART_BYTES // 4 < max(frame_sizes) < MAX_PART_BYTES
