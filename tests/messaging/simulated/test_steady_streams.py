"""A steady stream needs few frames, acknowledgements and repairs, and delays nothing that somebody waits for."""

import asyncio
from contextlib import asynccontextmanager

import pytest

import zmesh
from tests.support.meshes import simulated
from tests.support.real_meshes import until
from zmesh.messaging.links.link import Link
from zmesh.messaging.protocol.frames import TopicControlKind
from zmesh.testing import Delay, Rule

DENSE_S = 0.0001  # 10,000 messages per second
HOP_S = 0.00002
PROMPT_S = 0.0002
HIGH = zmesh.MessagePriority.HIGH
WAYS = {
    "send": lambda agent, _: agent.send(2, b""),
    "capability": lambda agent, _: agent.send(zmesh.Capability("display"), b""),
    "topic": lambda agent, _: agent.publish("sensors.0", b""),
    "topics": lambda agent, number: agent.publish(f"sensors.{number % 5}", b""),
    "broadcast": lambda agent, _: agent.broadcast(b""),
}


class Pair:
    """A sensor's node sends to a display's node, which records when each message arrives."""

    def __init__(self, mesh, sending, receiving):
        self.mesh = mesh
        self.sending = sending
        self.receiving = receiving
        self.arrivals = []

    async def connect(self):
        self.display = await self.receiving.register_agent(2, ["display"], handler=self.record)
        await self.display.join_group("sensors.*")
        self.sensor = await self.sending.register_agent(1, handler=lambda _: None)
        await asyncio.sleep(1)
        for way in WAYS:
            await self.stream(way, 5)
        await asyncio.sleep(2)
        self.arrivals.clear()

    def record(self, _message):
        self.arrivals.append(self.mesh.now)

    async def stream(self, way, count=400, pause_s=DENSE_S):
        """Return when each message was sent. The default is long enough for coalescing to begin."""
        departures = []
        for number in range(count):
            departures.append(self.mesh.now)
            await WAYS[way](self.sensor, number)
            await asyncio.sleep(pause_s)
        return departures

    async def time(self, awaitable):
        began = self.mesh.now
        await awaitable
        return self.mesh.now - began


@asynccontextmanager
async def pair_of(mesh):
    with mesh.simulation.rules(Rule(delay=Delay.fixed(HOP_S))):
        receiving = await mesh.node("display")
        sending = await mesh.node("sensor")
        pair = Pair(mesh, sending, receiving)
        await pair.connect()
        yield pair


@pytest.mark.parametrize("way", WAYS)
@simulated
async def test_a_dense_stream_is_sent_in_one_frame_per_millisecond(mesh, way):
    async with pair_of(mesh) as pair:
        departures = await pair.stream(way)
        frames = pair.sending.statistics().frames_sent
        departures += await pair.stream(way, 1000)
        await until(lambda: len(pair.arrivals) == len(departures), "all messages have arrived")
        assert pair.sending.statistics().frames_sent - frames <= 105
        assert len(set(pair.arrivals[-1000:])) <= 105
        assert max(arrived - sent for sent, arrived in zip(departures, pair.arrivals, strict=True)) < 0.0012


@pytest.mark.parametrize("way", ["send", "topics"])
@simulated
async def test_coalescing_begins_after_64_dense_frames(mesh, way):
    async with pair_of(mesh) as pair:
        await pair.stream(way, 200)
        await until(lambda: len(pair.arrivals) == 200, "all messages have arrived")
        assert 64 < len(set(pair.arrivals)) <= 80


@simulated
async def test_a_timer_that_fires_early_does_not_end_coalescing(mesh, monkeypatch):
    loop = asyncio.get_running_loop()
    call_later = loop.call_later
    early_delays_s = [DENSE_S / 2]

    def call_early_once(delay_s, callback, *arguments, **options):
        if delay_s == 0.001 and early_delays_s and len(pair.arrivals) > 64:
            delay_s = early_delays_s.pop()
        return call_later(delay_s, callback, *arguments, **options)

    async with pair_of(mesh) as pair:
        monkeypatch.setattr(loop, "call_later", call_early_once)
        await pair.stream("send", 200)
        assert not early_delays_s
        assert len(set(pair.arrivals)) <= 80


@simulated
async def test_two_nodes_that_stream_to_each_other_both_coalesce(mesh):
    async with pair_of(mesh) as pair:

        async def stream_back():
            await asyncio.sleep(4.5 * DENSE_S)
            for _ in range(1400):
                await pair.display.send(1, b"")
                await asyncio.sleep(DENSE_S)

        await asyncio.gather(pair.stream("send", 1400), stream_back())
        assert len(set(pair.arrivals[-1000:])) <= 110


@pytest.mark.parametrize("way", ["send", "topic"])
@simulated
async def test_sparse_messages_and_a_short_burst_after_a_stream_do_not_wait(mesh, way):
    async with pair_of(mesh) as pair:
        await pair.stream(way)
        await asyncio.sleep(0.01)
        pair.arrivals.clear()
        departures = await pair.stream(way, 5, pause_s=0.0005)
        await asyncio.sleep(0.1)
        departures += await pair.stream(way, 50)
        assert max(arrived - sent for sent, arrived in zip(departures, pair.arrivals, strict=True)) < PROMPT_S


@pytest.mark.parametrize("way", ["send", "topic"])
@simulated
async def test_urgent_messages_and_awaited_receipts_do_not_wait_within_a_stream(mesh, way):
    async with pair_of(mesh) as pair:
        await pair.stream(way)
        for count in range(21, 26):
            await pair.stream(way, count)
            if way == "send":
                receipt = await pair.sensor.send(2, b"", priority=HIGH)
            else:
                receipt = await pair.sensor.publish("sensors.1", b"", priority=HIGH)
            await asyncio.sleep(HOP_S)
            assert receipt.state is not zmesh.MessageState.QUEUED
            await pair.stream(way, count)
            assert await pair.time((await WAYS[way](pair.sensor, 0)).sent()) < HOP_S
            await pair.stream(way, count)
            # A subscriber always takes 2 ms to report its position.
            limit_s = PROMPT_S if way == "send" else 0.002 + PROMPT_S
            assert await pair.time((await WAYS[way](pair.sensor, 0)).delivered()) < limit_s


@simulated
async def test_a_request_and_its_reply_do_not_wait_within_a_stream(mesh):
    async with pair_of(mesh) as pair:
        await pair.stream("send")
        for count in range(21, 26):
            await pair.stream("send", count)
            requests = asyncio.gather(pair.sensor.request(2), pair.sensor.request(2), pair.display.request(1))
            assert await pair.time(requests) < PROMPT_S


@pytest.mark.parametrize("count", [500, 2000])
@simulated
async def test_a_stream_that_thins_out_soon_stops_waiting_however_long_it_was_dense(mesh, count):
    async with pair_of(mesh) as pair:
        departures = await pair.stream("send", count)
        # Each message now closely follows the arrival of the previous one, so no wait is useful.
        for _ in range(100):
            departures += await pair.stream("send", 1)
            while len(pair.arrivals) < len(departures):  # noqa: ASYNC110  # ``until`` polls too rarely.
                await asyncio.sleep(HOP_S)
        delays_s = [arrived - sent for sent, arrived in zip(departures, pair.arrivals, strict=True)]
        assert len([each for each in delays_s[count:] if each > PROMPT_S]) <= 10


@simulated
async def test_agents_that_take_turns_rarely_wait(mesh):
    async with pair_of(mesh) as pair:
        player = await pair.sending.register_agent(3)
        wall = await pair.receiving.register_agent(4, handler=lambda _: wall.send(3, b""))
        await asyncio.sleep(1)
        balls = aiter(player)
        durations = []
        for _ in range(1000):
            await player.send(4, b"")
            durations.append(await pair.time(anext(balls)))
        assert len([each for each in durations if each > PROMPT_S]) <= 4


@pytest.mark.parametrize("way", ["send", "topic"])
@simulated
async def test_a_sender_that_yields_after_each_message_may_then_block_its_loop(mesh, way):
    async with pair_of(mesh) as pair:
        for number in range(400):
            receipt = await WAYS[way](pair.sensor, number)
            await asyncio.sleep(0)
            assert receipt.state is not zmesh.MessageState.QUEUED


@simulated
async def test_a_subscriber_on_the_same_node_gets_each_event_in_the_next_tick(mesh):
    async with pair_of(mesh) as pair:
        received = []
        await (await pair.sending.register_agent(3, handler=received.append)).join_group("local")
        await pair.stream("topic")
        for count in range(1, 30):
            await pair.stream("topic", 2)
            await pair.sensor.publish("local", b"")
            await asyncio.sleep(HOP_S)
            assert len(received) == count


@pytest.mark.parametrize("way", ["send", "topic"])
@simulated
async def test_small_frames_share_acknowledgements(mesh, way):
    async with pair_of(mesh) as pair:
        before = pair.sending.statistics().frames_received
        await pair.stream(way, 100, pause_s=0.004)
        acknowledgements = pair.sending.statistics().frames_received - before
        assert 9 <= acknowledgements <= 12


@pytest.mark.parametrize("way", ["send", "topic"])
@simulated
async def test_a_lone_message_and_each_awaited_one_are_acknowledged_promptly(mesh, way):
    async with pair_of(mesh) as pair:
        receipt = await WAYS[way](pair.sensor, 0)
        await asyncio.sleep(0.003)
        assert receipt.is_delivered
        for _ in range(100):
            receipt = await WAYS[way](pair.sensor, 0)
            await receipt.sent()
            assert await pair.time(receipt.delivered()) < 0.003
            await asyncio.sleep(0.02)


@simulated
async def test_messages_that_a_load_balancer_counts_are_acknowledged_promptly(mesh):
    async with pair_of(mesh) as pair:
        for _ in range(5):
            receipt = await pair.sensor.send(zmesh.Capability("display", zmesh.Choice.LEAST_OUTSTANDING), b"")
            await asyncio.sleep(0.002)
            assert receipt.is_delivered


@simulated
async def test_a_publisher_without_credit_asks_for_acknowledgements(mesh):
    async with pair_of(mesh) as pair:
        await pair.stream("topic", 3, pause_s=0.004)
        assert await pair.time(pair.stream("topic", 600, pause_s=0)) < 0.005


@pytest.mark.parametrize(("topics_at_once", "is_acknowledged_early"), [(10, True), (100, False)])
@simulated
async def test_many_topics_are_acknowledged_early_except_in_a_burst(mesh, topics_at_once, is_acknowledged_early):
    async with pair_of(mesh) as pair:
        for number in range(100):
            await pair.sensor.publish(f"sensors.{number}", b"")
        await asyncio.sleep(2)

        for first in range(0, 100, topics_at_once):
            for number in range(first, first + topics_at_once):
                receipt = await pair.sensor.publish(f"sensors.{number}", b"")
            await asyncio.sleep(0.001)
        await asyncio.sleep(0.005)
        assert receipt.is_delivered == is_acknowledged_early
        await asyncio.sleep(0.04)
        assert receipt.is_delivered


@simulated
async def test_events_on_many_topics_cross_a_busy_path_once(mesh):
    async with pair_of(mesh) as pair:
        for number in range(100):
            await pair.sensor.publish(f"sensors.{number}", b"")
        await asyncio.sleep(2)
        pair.arrivals.clear()
        before = pair.receiving.statistics().bytes_received
        with mesh.simulation.rules(Rule(bytes_per_s=500_000, delay=Delay.fixed(0.002))):
            for number in range(600):
                await pair.sensor.publish(f"sensors.{number % 100}", bytes(2000))
                await asyncio.sleep(0.001)
            await asyncio.sleep(5)
        assert len(pair.arrivals) == 600
        assert pair.receiving.statistics().bytes_received - before < 1.05 * 600 * 2000


@simulated
async def test_a_publisher_that_awaits_each_receipt_rarely_asks_for_acknowledgements(mesh, monkeypatch):
    async with pair_of(mesh) as pair:
        controls = []
        add_topic_control = Link.add_topic_control

        def record(link, control):
            controls.append(control.kind)
            add_topic_control(link, control)

        monkeypatch.setattr(Link, "add_topic_control", record)
        ends_at = mesh.now + 0.9
        while mesh.now < ends_at:
            receipt = await pair.sensor.publish("sensors.0", b"")
            await receipt.delivered()
        assert controls.count(TopicControlKind.TAIL) == 2
