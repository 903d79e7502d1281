"""An outage loses only what exceeds the limit of the kept frames, however long it lasts."""

import asyncio
from functools import partial

import pytest

from tests.messaging.groups.simulated.test_shared_paths import (
    KEPT,
    OVERHEAD,
    WINDOW,
    Subscriber,
    slow_link,
    source_and_subscriber,
)
from tests.support import directed as support
from tests.support.real_meshes import node_of
from zmesh import Overflow

directed = partial(support.directed, longest_s=4000)
# The history, which serves repairs too, has at most 4 MiB. With this window, 16 MiB are kept.
LARGER_WINDOW = 8 * WINDOW
OUTAGES = {"partition": lambda mesh: mesh.partition("b"), "freeze": lambda mesh: mesh.paused("b")}


def kept_bytes(source):
    return node_of(source.node.network).agent_manager.groups.publisher.kept.size_bytes


@pytest.mark.parametrize("outage", OUTAGES)
@pytest.mark.parametrize(("seconds", "topics"), [(8, 1), (40, 1), (40, 30), (100, 150)])
@directed
async def test_two_outages_within_the_limit_lose_nothing(mesh, outage, seconds, topics):
    source, subscriber = await source_and_subscriber(mesh, LARGER_WINDOW)
    for _ in range(2):
        stream = source.publish(150, 80_000, topics=topics, pause_s=seconds / 120)
        await asyncio.sleep(1)
        with OUTAGES[outage](mesh):
            await asyncio.sleep(seconds)
        await stream
        await mesh.until(lambda: subscriber.count == source.sent, 30)
    subscriber.assert_has(300, topics)
    await mesh.until(lambda: kept_bytes(source) == 0, 5)


@pytest.mark.parametrize("outage", OUTAGES)
@directed
async def test_subscriber_of_one_name_gets_events_that_are_older_than_the_history(mesh, outage):
    source, subscriber = await source_and_subscriber(mesh, pattern="rows.0")
    with OUTAGES[outage](mesh):
        await source.publish(200, 10, pause_s=1)
    await mesh.until(lambda: subscriber.count == 200, 30)
    subscriber.assert_has(200)


@pytest.mark.parametrize("outage", OUTAGES)
@pytest.mark.parametrize("seconds", [10, 50])
@directed
async def test_outage_beyond_the_limit_loses_the_oldest_events_and_reports_them(mesh, outage, seconds):
    source, subscriber = await source_and_subscriber(mesh, LARGER_WINDOW)
    limit = 32 * LARGER_WINDOW
    with OUTAGES[outage](mesh):
        await asyncio.sleep(5)
        await source.publish(300, 100_000, pause_s=seconds / 300)
        assert limit - 100_000 - 2 * OVERHEAD < kept_bytes(source) <= limit
    await mesh.until(lambda: subscriber.count + subscriber.missed == 300, 30)
    newest = limit // (100_000 + 2 * OVERHEAD)
    assert subscriber.got["rows.0"][-newest:] == list(range(300 - newest, 300))


@pytest.mark.parametrize("topics", [1, 10])
@directed
async def test_catching_up_on_a_slow_link_does_not_delay_the_publisher(mesh, topics):
    source, subscriber = await source_and_subscriber(mesh, LARGER_WINDOW)
    with slow_link(mesh, 1_000_000):
        stream = source.publish(700, 60_000, topics=topics, pause_s=0.1)
        await asyncio.sleep(1)
        with mesh.partition("b"):
            await asyncio.sleep(15)
        source.longest_wait_s = 0
        await stream
        assert source.longest_wait_s < 0.5
        await mesh.until(lambda: subscriber.count == 700, 1)
    subscriber.assert_has(700, topics)


@pytest.mark.parametrize("count", [40, 60, 200])
@directed
async def test_publisher_that_never_waits_loses_nothing_in_an_outage(mesh, count):
    source, subscriber = await source_and_subscriber(mesh, LARGER_WINDOW)
    with slow_link(mesh, 2_000_000):
        stream = source.publish(2 * count, 60_000, pause_s=24 / count, wait=False)
        with mesh.partition("b"):
            await asyncio.sleep(20)
        await stream
        await mesh.until(lambda: subscriber.count == 2 * count, 10)
    subscriber.assert_has(2 * count)


@directed
async def test_slow_handler_sets_the_pace_of_catching_up(mesh):
    source, subscriber = await source_and_subscriber(mesh, LARGER_WINDOW, seconds=0.1)
    with mesh.partition("b"):
        await source.publish(200, 60_000, pause_s=0.05)
    await mesh.until(lambda: subscriber.count == 200, 40)
    subscriber.assert_has(200)


@directed
async def test_hung_subscriber_with_block_is_waited_for_again_after_an_outage(mesh):
    source, _ = await source_and_subscriber(mesh, LARGER_WINDOW, pattern="other")
    subscriber = await Subscriber(seconds=120).join(mesh.nodes[1], overflow=Overflow.BLOCK)
    stream = source.publish(600, 60_000, pause_s=0.2)
    await asyncio.sleep(10)
    subscriber.seconds = 0
    with mesh.partition("b"):
        await asyncio.sleep(40)
    await asyncio.sleep(60)
    assert source.sent < 400
    await stream
    await mesh.until(lambda: subscriber.count == 600, 10)
    subscriber.assert_has(600)


@directed
async def test_other_subscribers_keep_up_while_one_catches_up(mesh):
    source, subscriber = await source_and_subscriber(mesh, LARGER_WINDOW)
    other = await Subscriber().join(await mesh.node("c", window_bytes=LARGER_WINDOW))
    with slow_link(mesh, 1_000_000):
        stream = source.publish(400, 60_000, pause_s=0.1)
        with mesh.partition("b"):
            await asyncio.sleep(15)
        while not stream.done():
            assert other.count >= source.sent - 1
            await asyncio.sleep(0.25)
        await mesh.until(lambda: subscriber.count == 400, 20)
    subscriber.assert_has(400)
    other.assert_has(400)


@directed
async def test_only_the_topics_of_an_absent_node_are_kept_and_only_for_an_hour(mesh):
    source, _ = await source_and_subscriber(mesh)
    mesh.power_off("b")
    await asyncio.sleep(40)
    await source.publish(3, 1000)
    await source.publish(KEPT // 1000, 1000, name="other")
    await asyncio.sleep(3500)
    assert 3000 < kept_bytes(source) < 5000
    await asyncio.sleep(100)
    assert kept_bytes(source) == 0
    assert source.node.statistics.lost_peer_lost == 3


@directed
async def test_restarted_node_gets_no_events_of_its_former_process(mesh):
    source, _ = await source_and_subscriber(mesh)
    mesh.power_off("b")
    await source.publish(50, 1000, pause_s=1)
    await mesh.nodes[1].start()
    subscriber = await Subscriber().join(mesh.nodes[1])
    await source.publish(1, 1000)
    await mesh.until(lambda: subscriber.count and not kept_bytes(source), 5)
    assert subscriber.got == {"rows.0": [50]}


@directed
async def test_publisher_that_ends_in_a_long_outage_counts_what_the_subscriber_lacks(mesh, caplog):
    source, _ = await source_and_subscriber(mesh)
    counters = node_of(source.node.network).plane.runtime.statistics
    with mesh.partition("b"):
        await source.publish(50, 1000, topics=7, pause_s=1)
        await source.node.leave()
    assert counters.lost_peer_lost == 50
    assert "unreachable" in caplog.text


@directed
async def test_subscriber_counts_its_gap_when_the_publisher_ends(mesh):
    source, subscriber = await source_and_subscriber(mesh, seconds=60)
    await source.publish(40, 20_000)
    await source.node.leave()
    subscriber.seconds = 0
    await mesh.until(lambda: subscriber.count + subscriber.missed == 40, 70)
    assert subscriber.missed > 0
