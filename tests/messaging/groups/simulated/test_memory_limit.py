"""A hung subscriber has one limit of memory, however many topics and publishers it has."""

import asyncio

import pytest

from tests.messaging.groups.simulated.test_throttles import WINDOW, directed, nodes
from zmesh import Overflow

LIMIT = 32 * WINDOW
EVENT_BYTES = WINDOW // 4
# The limit also counts some overhead for each event.
EVENTS_IN_LIMIT = LIMIT // EVENT_BYTES


class Subscriber:
    """Hangs in its first event until ``resume`` is called, or takes ``seconds`` for each event."""

    def __init__(self, seconds=None):
        self.seconds = seconds
        self.got = 0
        self.missed = 0

    async def handle(self, _message):
        while self.seconds is None:  # noqa: ASYNC110  # The test resumes it from another node's event loop.
            await asyncio.sleep(0.25)
        await asyncio.sleep(self.seconds)
        self.got += 1

    def record_gap(self, gap):
        self.missed += gap.count

    async def join(self, node, groups=("rows.*",), **options):
        agent = await node.agent(handler=self.handle, concurrency=1)
        await node.call(agent.on_missed, self.record_gap)
        for group in groups:
            await node.call(agent.join_group, group, **options)
        return self

    async def resume(self, mesh, total):
        self.seconds = 0
        await mesh.until(lambda: self.got + self.missed == total, 30)


class Source:
    """Publishes ``count`` bursts of events, each to the next topic."""

    def __init__(self, count, topics, size=EVENT_BYTES, burst=1, pause_s=0.01):
        self.count = count
        self.topics = topics
        self.payload = bytes(size)
        self.burst = burst
        self.pause_s = pause_s
        self.sent = 0
        self.waited_s = 0.0

    async def start(self, node):
        self.done = node.call(self._publish, await node.agent(handler=lambda message: None))
        return self

    async def _publish(self, agent):
        clock = asyncio.get_running_loop().time
        for number in range(self.count):
            began = clock()
            for _ in range(self.burst):
                await agent.publish(f"rows.{number % self.topics}", self.payload)
                self.sent += 1
            self.waited_s += clock() - began
            await asyncio.sleep(self.pause_s)


@pytest.mark.parametrize(("publishers", "topics"), [("a", 100), ("acd", 30), ("ab", 50)])
@pytest.mark.parametrize("has_faster_subscriber", [False, True])
@directed
async def test_publishers_wait_at_the_limit_and_then_skip(mesh, publishers, topics, has_faster_subscriber):
    b, e, *others = await nodes(mesh, f"be{publishers}")
    hung = await Subscriber().join(b)
    if has_faster_subscriber:
        await Subscriber(0).join(e)
    count = 2 * EVENTS_IN_LIMIT // len(others)
    sources = [await Source(count, topics).start(node) for node in others]
    began = mesh.now
    await asyncio.wait_for(asyncio.gather(*(source.done for source in sources)), 40)
    if has_faster_subscriber:
        assert all(3.5 < source.waited_s < 5 for source in sources)
    else:
        assert mesh.now - began > 30
    assert len(b.incidents("lagging_agent")) == 1
    await hung.resume(mesh, count * len(others))
    assert 0.95 * EVENTS_IN_LIMIT < hung.got < 1.05 * EVENTS_IN_LIMIT


@directed
async def test_the_limit_covers_topics_that_were_joined_by_name(mesh):
    a, b = await nodes(mesh, "ab")
    hung = await Subscriber().join(b, [f"rows.{number}" for number in range(50)])
    source = await Source(2 * EVENTS_IN_LIMIT, 50).start(a)
    await asyncio.wait_for(source.done, 40)
    await hung.resume(mesh, source.sent)
    assert 0.95 * EVENTS_IN_LIMIT < hung.got < 1.05 * EVENTS_IN_LIMIT


# These events were measured to take about 620, 870 and 63 bytes of memory each.
@pytest.mark.parametrize(("burst", "memory_bytes"), [(1, 620), (2, 870), (500, 63)])
@directed
async def test_the_limit_counts_the_overhead_of_tiny_events(mesh, burst, memory_bytes):
    (a,) = await nodes(mesh, "a")
    hung = await Subscriber().join(a)
    source = await Source(int(1.5 * LIMIT / memory_bytes / burst), 40, size=10, burst=burst, pause_s=0.001).start(a)
    await asyncio.sleep(20)
    assert 0.8 * LIMIT < source.sent * memory_bytes < 1.25 * LIMIT
    hung.seconds = 0
    await source.done


@pytest.mark.parametrize(("count", "pause_s"), [(int(0.9 * EVENTS_IN_LIMIT), 60), (2 * EVENTS_IN_LIMIT, 29)])
@directed
async def test_a_pause_loses_nothing_below_the_limit_or_while_publishers_wait(mesh, count, pause_s):
    a, b = await nodes(mesh, "ab")
    paused = await Subscriber().join(b)
    source = await Source(count, 100).start(a)
    await asyncio.sleep(pause_s)
    await paused.resume(mesh, count)
    assert paused.missed == 0
    assert (source.waited_s < 0.5) is (count < EVENTS_IN_LIMIT)


@pytest.mark.parametrize(("places", "options"), [("aa", {}), ("ab", {"overflow": Overflow.BLOCK})])
@directed
async def test_publishers_keep_waiting_for_a_subscriber_that_is_never_skipped(mesh, places, options):
    a, b = await nodes(mesh, places)
    hung = await Subscriber().join(b, **options)
    source = await Source(2 * EVENTS_IN_LIMIT, 100, pause_s=0.001).start(a)
    await asyncio.sleep(30)
    assert source.sent < 1.1 * EVENTS_IN_LIMIT
    await hung.resume(mesh, source.count)
    assert hung.missed == 0


@pytest.mark.parametrize("has_faster_subscriber", [False, True])
@directed
async def test_a_working_subscriber_at_the_limit_is_skipped_only_for_a_faster_one(mesh, has_faster_subscriber):
    a, b, c = await nodes(mesh, "abc")
    slow = await Subscriber(2).join(b)
    if has_faster_subscriber:
        await Subscriber(0).join(c)
    source = await Source(2 * EVENTS_IN_LIMIT, 100, pause_s=0.001).start(a)
    await asyncio.sleep(20)
    assert source.done.done() is has_faster_subscriber
    await slow.resume(mesh, source.count)
    assert (slow.got < 1.2 * EVENTS_IN_LIMIT) if has_faster_subscriber else slow.missed == 0
