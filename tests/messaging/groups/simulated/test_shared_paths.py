"""All topics share one window and one measure of progress towards each subscribing node."""

import asyncio
from functools import partial

import pytest

from tests.support import directed as support
from tests.support.real_meshes import node_of
from zmesh import Overflow
from zmesh.testing import Rule

directed = partial(support.directed, longest_s=600)
WINDOW = 64 * 1024
SHARED_WINDOW = 30 * WINDOW
KEPT = 32 * WINDOW
OVERHEAD = 512
HISTORY = 4 * 1024 * 1024


class Subscriber:
    """Records the numbers that arrive in each topic, and how many messages it was told that it has missed."""

    def __init__(self, seconds=0):
        self.seconds = seconds
        self.got = {}
        self.count = 0
        self.missed = 0

    async def join(self, node, pattern="rows.*", **options):
        self.agent = await node.agent(handler=self._handle, concurrency=1)
        await node.call(self.agent.on_missed, self._miss)
        await node.call(self.agent.join_group, pattern, **options)
        return self

    async def _handle(self, message):
        if self.seconds:
            await asyncio.sleep(self.seconds)
        self.got.setdefault(message.group, []).append(int(message.payload[-8:]))
        self.count += 1

    def _miss(self, missed):
        self.missed += missed.count

    def assert_has(self, count, topics=1):
        assert self.got == {f"rows.{topic}": list(range(topic, count, topics)) for topic in range(min(topics, count))}
        assert self.missed == 0


class Source:
    """Publishes numbered rows to ``rows.0``, ``rows.1`` and so on, in turn."""

    def __init__(self, node, agent):
        self.node = node
        self.agent = agent
        self.sent = 0
        self.longest_wait_s = 0.0

    def publish(self, count, size, *, topics=1, pause_s=0, name="rows", **options):
        return self.node.call(self._publish, count, size, topics, pause_s, name, options)

    async def _publish(self, count, size, topics, pause_s, name, options):
        clock = asyncio.get_running_loop().time
        for _ in range(count):
            began = clock()
            await self.agent.publish(f"{name}.{self.sent % topics}", b"%*d" % (size, self.sent), **options)
            self.longest_wait_s = max(self.longest_wait_s, clock() - began)
            self.sent += 1
            if pause_s:
                await asyncio.sleep(pause_s)


async def source_and_subscriber(mesh, window_bytes=WINDOW, seconds=0, pattern="rows.*"):
    a = await mesh.node("a", window_bytes=window_bytes)
    b = await mesh.node("b", window_bytes=window_bytes)
    subscriber = await Subscriber(seconds).join(b, pattern)
    source = Source(a, await a.agent())
    await a.call(source.agent.publish, "hello", b"")
    await asyncio.sleep(1)
    return source, subscriber


def slow_link(mesh, bytes_per_s):
    return mesh.rules(Rule(targets=("b",), bytes_per_s=bytes_per_s))


@pytest.mark.parametrize(("topics", "size", "count"), [(20, 8000, 200), (200, 8000, 400), (100, 40_000, 100)])
@directed
async def test_flood_on_many_topics_waits_for_a_slow_link_and_resends_nothing(mesh, topics, size, count):
    source, subscriber = await source_and_subscriber(mesh)
    with slow_link(mesh, 60_000):
        began = mesh.now
        flood = source.publish(count, size, topics=topics)
        await asyncio.sleep(0.01)
        while not flood.done():
            assert (source.sent - subscriber.count) * size <= SHARED_WINDOW + 2 * WINDOW + size
            await asyncio.sleep(0.5)
        await mesh.until(lambda: subscriber.count == count, 60)
    subscriber.assert_has(count, topics)
    assert mesh.now - began < 1.1 * count * size / 60_000
    assert source.node.incidents("lagging_subscriber") == []


@directed
async def test_concurrent_publishers_take_turns_in_the_shared_window(mesh):
    source, subscriber = await source_and_subscriber(mesh)
    await source.publish(40, 10, topics=40)
    await asyncio.sleep(1)
    subscriber.count = 0
    with slow_link(mesh, 1_000_000):
        await source.node.call(source.agent.publish, "rows.0", b"0" * SHARED_WINDOW)
        await asyncio.sleep(0.01)
        floods = [source.node.call(source.agent.publish, f"rows.{topic}", b"0" * 60_000) for topic in range(1, 40)]
        while subscriber.count < 40:
            in_flight = sum(flood.done() for flood in floods) + 1 - subscriber.count
            assert in_flight * 60_000 <= SHARED_WINDOW + 2 * WINDOW
            await asyncio.sleep(0.01)


def trouble_with_b(mesh, trouble, bytes_per_s):
    if trouble == "slow":
        return slow_link(mesh, bytes_per_s)
    return mesh.paused("b") if trouble == "frozen" else mesh.partition("b")


@pytest.mark.parametrize("trouble", ["slow", "frozen", "cut off"])
@pytest.mark.parametrize(
    ("window_bytes", "topics", "size", "count"),
    [(WINDOW, 40, 8000, 80), (WINDOW, 200, 8000, 220), (32 * WINDOW, 40, 1_500_000, 40)],
)
@directed
async def test_burst_within_the_shared_window_does_not_wait(mesh, trouble, window_bytes, topics, size, count):
    source, subscriber = await source_and_subscriber(mesh, window_bytes)
    await source.publish(topics, 10, topics=topics)
    await asyncio.sleep(6)
    subscriber.got.clear()
    subscriber.count = source.sent = source.longest_wait_s = 0
    with trouble_with_b(mesh, trouble, 2 * window_bytes):
        await source.publish(count, size, topics=topics)
        assert source.longest_wait_s == 0
        await asyncio.sleep(16)
        assert subscriber.count == (count if trouble == "slow" else 0)
    await mesh.until(lambda: subscriber.count == count, 30)
    subscriber.assert_has(count, topics)


@pytest.mark.parametrize("trouble", ["slow", "frozen", "cut off"])
@pytest.mark.parametrize(("cameras", "size"), [(40, 100), (100, 2000)])
@directed
async def test_control_loop_does_not_wait_for_a_window_that_cameras_have_filled(mesh, trouble, cameras, size):
    source, subscriber = await source_and_subscriber(mesh, window_bytes=4 * WINDOW)
    await Subscriber().join(mesh.nodes[1], "pictures.*")
    camera = Source(source.node, source.agent)
    await camera.publish(cameras, 10, topics=cameras, name="pictures")
    await source.publish(1, size)
    await asyncio.sleep(6)
    source.longest_wait_s = 0
    with trouble_with_b(mesh, trouble, 1_000_000):
        pictures = camera.publish(300, 40_000, topics=cameras, name="pictures")
        await source.publish(60, size, pause_s=0.1)
        await pictures
    assert camera.longest_wait_s > 0
    assert source.longest_wait_s == 0
    await mesh.until(lambda: subscriber.count + subscriber.missed == 61, 30)
    if trouble == "slow":
        subscriber.assert_has(61)


@pytest.mark.parametrize(("per_s", "longest_wait_s"), [(50, 0), (80, 0), (200, 3)])
@directed
async def test_control_loop_continues_while_its_frames_are_queued_behind_a_burst(mesh, per_s, longest_wait_s):
    source, subscriber = await source_and_subscriber(mesh, window_bytes=16 * WINDOW)
    await Subscriber().join(mesh.nodes[1], "pictures.*")
    await source.publish(1, 10)
    await asyncio.sleep(1)
    camera = Source(source.node, source.agent)
    await camera.publish(20, 10, topics=20, name="pictures")
    await asyncio.sleep(6)
    source.longest_wait_s = 0
    with slow_link(mesh, 500_000):
        await camera.publish(100, 100_000, topics=20, name="pictures")
        await source.publish(799, 10, pause_s=1 / per_s)
        assert subscriber.count == 1
        assert source.longest_wait_s <= longest_wait_s
        await mesh.until(lambda: subscriber.count == 800, 30)
    subscriber.assert_has(800)


@pytest.mark.parametrize(("topics", "limit_bytes"), [(1, WINDOW), (200, KEPT)])
@directed
async def test_small_events_wait_for_their_own_window_and_for_the_end_of_the_reserve(mesh, topics, limit_bytes):
    source, subscriber = await source_and_subscriber(mesh)
    await Subscriber().join(mesh.nodes[1], "pictures.*")
    camera = Source(source.node, source.agent)
    await camera.publish(100, 10, topics=100, name="pictures")
    await asyncio.sleep(6)
    with mesh.paused("b"):
        pictures = camera.publish(300, 8000, topics=100, name="pictures")
        await asyncio.sleep(0.1)
        flood = source.publish(200, 4000, topics=topics, pause_s=0.001)
        await asyncio.sleep(2)
        assert 0 < source.sent * 4000 <= min(limit_bytes, KEPT - SHARED_WINDOW) + 4000
    await asyncio.gather(pictures, flood)
    await mesh.until(lambda: subscriber.count == 200, 30)
    subscriber.assert_has(200, topics)


@pytest.mark.parametrize("slow_topics", [1, 12, 25])
@directed
async def test_slow_handlers_delay_no_other_topic_of_their_node(mesh, slow_topics):
    source, subscriber = await source_and_subscriber(mesh)
    floods = []
    for topic in range(slow_topics):
        await Subscriber(seconds=0.4).join(mesh.nodes[1], f"slow{topic}.0")
        floods.append(Source(source.node, source.agent).publish(40, 8000, name=f"slow{topic}"))
    await source.publish(100, 100, pause_s=0.1)
    assert source.longest_wait_s < 0.1
    await mesh.until(lambda: subscriber.count == 100, 1)
    assert not any(flood.done() for flood in floods)
    await asyncio.gather(*floods)


@pytest.mark.parametrize(("topics", "size"), [(1, 20_000), (100, 20_000), (400, 5000)])
@directed
async def test_blocked_subscriber_is_sent_a_limited_amount_and_delays_its_publisher_once(mesh, topics, size, caplog):
    source, subscriber = await source_and_subscriber(mesh)
    await source.publish(topics, 10, topics=topics)
    await asyncio.sleep(1)
    subscriber.got.clear()
    subscriber.count = source.sent = 0
    count = 4 * KEPT // size
    path = node_of(source.node.network).agent_manager.groups.publisher.paths.by_node["b"]
    began = mesh.now
    with mesh.paused("b"):
        await source.publish(count, size, topics=topics, pause_s=0.0001)
        assert mesh.now - began < 6
        assert path.withheld_topics == topics
        assert caplog.text.count("is falling behind") <= 1
    await mesh.until(lambda: subscriber.count + subscriber.missed == count, 30)
    assert KEPT // (size + 2 * OVERHEAD) <= subscriber.count <= (KEPT + max(KEPT, HISTORY) + 8 * WINDOW) // size
    assert all(numbers == sorted(set(numbers)) for numbers in subscriber.got.values())


@directed
async def test_stalled_handler_continues_with_recent_events(mesh):
    source, subscriber = await source_and_subscriber(mesh, window_bytes=8 * WINDOW, seconds=50)
    await source.publish(150, 100_000, pause_s=0.05)
    subscriber.seconds = 0
    await mesh.until(lambda: subscriber.count + subscriber.missed == 150, 30)
    assert subscriber.count < 60
    assert subscriber.got["rows.0"][-1] == 149


@pytest.mark.parametrize("topics", [1, 30])
@pytest.mark.parametrize("chooser", ["publisher", "subscriber"])
@directed
async def test_stream_that_drops_by_choice_leaves_room_on_a_slow_link(mesh, chooser, topics, caplog):
    source, subscriber = await source_and_subscriber(mesh)
    overflow = Overflow.DROP_OLDEST if chooser == "subscriber" else None
    viewer = await Subscriber().join(mesh.nodes[1], "pictures.*", overflow=overflow)
    camera = Source(source.node, source.agent)
    with slow_link(mesh, 200_000):
        await camera.publish(topics, 10, topics=topics, name="pictures", wait=bool(overflow))
        pictures = camera.publish(
            1000 - topics, 20_000, topics=topics, pause_s=0.03, name="pictures", wait=bool(overflow)
        )
        await source.publish(300, 100, pause_s=0.1)
        await pictures
        assert source.longest_wait_s == 0
        assert camera.longest_wait_s < 0.01
        await mesh.until(lambda: subscriber.count == 300, 10)
        await mesh.until(lambda: viewer.count + viewer.missed == 1000, 30)
    subscriber.assert_has(300)
    assert viewer.count > 150
    assert "lost" not in caplog.text
    assert "not arriving" not in caplog.text


@pytest.mark.parametrize("topics", [1, 20])
@directed
async def test_program_that_ends_sends_its_events_for_as_long_as_they_make_progress(mesh, topics, caplog):
    source, subscriber = await source_and_subscriber(mesh, window_bytes=16 * WINDOW)
    with slow_link(mesh, 50_000):
        await source.publish(120, 8000, topics=topics)
        await source.node.leave()
    subscriber.assert_has(120, topics)
    assert "lost" not in caplog.text


@directed
async def test_program_that_ends_does_not_wait_for_handlers(mesh, caplog):
    source, subscriber = await source_and_subscriber(mesh, seconds=2)
    await source.publish(100, 8000, topics=20)
    await asyncio.wait_for(source.node.leave(), 6)
    await mesh.until(lambda: subscriber.count == 100, 200)
    assert "lost" not in caplog.text


@directed
async def test_interrupted_program_ends_soon_and_reports_its_unsent_events(mesh, caplog):
    source, subscriber = await source_and_subscriber(mesh, window_bytes=16 * WINDOW)

    async def interrupted():
        asyncio.current_task().cancel()
        try:
            await asyncio.sleep(1)
        except asyncio.CancelledError:
            await source.node.network.leave_network()

    with slow_link(mesh, 20_000):
        await source.publish(120, 8000)
        await asyncio.wait_for(source.node.call(interrupted), 15)
    assert subscriber.count < 120
    assert "published events are lost" in caplog.text
