"""A publisher keeps the events of a queue group whose members are cut off, and sends its last ones when it leaves."""

import asyncio
from functools import partial

import pytest

from tests.messaging.groups.simulated.test_throttles import ROW_BYTES, WINDOW, Reader, Writer, row
from tests.support import directed as support
from tests.support.real_meshes import node_of
from zmesh import PeerLost
from zmesh.testing import Rule

directed = partial(support.directed, longest_s=5000)
# This many rows fit into 32 windows, if each counts 512 bytes more. Its envelope takes a few further bytes.
KEPT_ROWS = 32 * WINDOW // (ROW_BYTES + 512 + 16)


async def publisher_and_member(mesh, seconds=0.0, **settings):
    a = await mesh.node("a", **settings)
    b = await mesh.node("b", **settings)
    reader = await Reader(seconds).as_function(b, "savers")
    await asyncio.sleep(1)
    await Writer(a, 1).done
    await asyncio.sleep(1 + seconds)
    reader.got.clear()
    return a, b, reader


def lost(node):
    return sum(loss.count for loss in node.network.losses())


async def outage(mesh, seconds):
    with mesh.partition("b"):
        await asyncio.sleep(seconds)


@pytest.mark.parametrize("handler_s", [0, 0.3])
@pytest.mark.parametrize("outage_s", [1, 8, 31, 35, 120, pytest.param(700, marks=pytest.mark.slow)])
@directed
async def test_an_outage_loses_and_repeats_nothing_and_delays_no_publisher(mesh, outage_s, handler_s, caplog):
    a, _, reader = await publisher_and_member(mesh, handler_s)
    count = 100
    # The member has a backlog when the first outage begins, so some events have arrived without being confirmed.
    await Writer(a, 10).done
    await asyncio.sleep(0.1)
    writer = Writer(a, count, pause_s=(2 * outage_s + 30) / count)
    await outage(mesh, outage_s)
    await asyncio.sleep(20)
    await outage(mesh, outage_s)
    await writer.done
    await mesh.until(lambda: len(reader.got) >= 10 + count, 100)
    await asyncio.sleep(5)
    assert reader.got == [*range(10), *range(count)]
    assert writer.longest_s < 0.1
    assert lost(a) == 0
    assert "message(s)" not in caplog.text


@pytest.mark.parametrize("count", [KEPT_ROWS - 1, KEPT_ROWS + 5, 2 * KEPT_ROWS])
@directed
async def test_only_the_oldest_events_beyond_32_windows_are_dropped(mesh, count, caplog):
    a, _, reader = await publisher_and_member(mesh, window_bytes=WINDOW)
    with mesh.partition("b"):
        await asyncio.sleep(40)
        writer = Writer(a, count)
        await writer.done
    await mesh.until(lambda: count - 1 in reader.got, 100)
    assert writer.longest_s == 0
    assert reader.got == list(range(lost(a), count))
    assert len(reader.got) == pytest.approx(min(count, KEPT_ROWS), abs=1)
    assert ("keeps only 2 MiB" in caplog.text) == (count > KEPT_ROWS)


@pytest.mark.parametrize(("pause_s", "waits"), [(0.04, False), (0, True)])
@directed
async def test_the_backlog_of_an_outage_delays_only_a_publisher_that_outruns_the_member(mesh, pause_s, waits):
    a, _, reader = await publisher_and_member(mesh, 0.01, window_bytes=WINDOW)
    with mesh.partition("b"):
        await asyncio.sleep(40)
        await Writer(a, 150).done
    await mesh.until(lambda: reader.got, 100)
    writer = Writer(a, 300, pause_s=pause_s)
    await writer.done
    assert (writer.longest_s > 0) == waits
    # The backlog has ended in both cases.
    assert 450 - len(reader.got) < 4 * WINDOW / ROW_BYTES
    await mesh.until(lambda: len(reader.got) >= 450, 100)
    assert reader.got == [*range(150), *range(300)]


@directed
async def test_events_with_wait_false_are_kept_too(mesh):
    a, _, reader = await publisher_and_member(mesh, window_bytes=WINDOW)
    with mesh.partition("b"):
        await asyncio.sleep(10)
        topic = a.network.topic("rows.0", bytes, wait=False)
        for number in range(100):
            await a.call(topic.publish, row(number))
        await asyncio.sleep(30)
    await mesh.until(lambda: len(reader.got) >= 100, 100)
    assert reader.got == list(range(100))


@directed
async def test_a_new_member_gets_the_backlog(mesh):
    a, _, _ = await publisher_and_member(mesh)
    mesh.power_off("b")
    await Writer(a, 60, pause_s=1).done
    successor = await Reader(0).as_function(await mesh.node("c"), "savers")
    await mesh.until(lambda: len(successor.got) >= 60, 30)
    assert successor.got == list(range(60))


@pytest.mark.parametrize(
    ("ending", "kept_s"), [("kill", 30), ("restart", 100), pytest.param("power_off", 3630, marks=pytest.mark.slow)]
)
@directed
async def test_events_are_kept_for_an_hour_unless_the_member_has_ended(mesh, ending, kept_s, caplog):
    a, b, _ = await publisher_and_member(mesh)
    (mesh.kill if ending == "kill" else mesh.power_off)("b")
    await asyncio.sleep(5)
    await Writer(a, 3).done
    await asyncio.sleep(kept_s - 15)
    assert lost(a) == 0
    if ending == "restart":
        await b.start()
    await asyncio.sleep(20)
    assert lost(a) == 3
    assert "'savers'" in caplog.text
    # Further events have no subscriber.
    await Writer(a, 3).done
    assert not node_of(a.network).agent_manager.queues.unconfirmed()


@pytest.mark.parametrize(("published_after_s", "fails_within_s"), [(0, 5), (10, 30), (40, None)])
@directed
async def test_a_receipt_waits_no_longer_than_the_resume_window(mesh, published_after_s, fails_within_s):
    a, _, _ = await publisher_and_member(mesh)
    agent = await a.agent()
    mesh.power_off("b")
    await asyncio.sleep(published_after_s)
    receipt = await a.call(agent.publish, "rows.0", b"")
    if fails_within_s is None:
        await a.call(receipt.delivered, 1)
    else:
        with pytest.raises(PeerLost):
            await a.call(receipt.handled, fails_within_s)


@directed
async def test_a_leaving_node_sends_a_backlog_without_waiting_for_the_handler(mesh, caplog):
    a, _, reader = await publisher_and_member(mesh, 2, window_bytes=WINDOW)
    with mesh.partition("b"):
        await asyncio.sleep(40)
        await Writer(a, 50).done
    await mesh.until(lambda: reader.got, 100)
    assert node_of(a.network).agent_manager.queues.unconfirmed()["b"] > 10
    await asyncio.wait_for(a.leave(), 4)
    await mesh.until(lambda: len(reader.got) >= 50, 200)
    assert reader.got == list(range(50))
    assert "lost 1 message" not in caplog.text


@pytest.mark.parametrize("count", [100, 400])
@directed
async def test_a_leaving_node_sends_a_backlog_for_as_long_as_a_slow_link_needs(mesh, count):
    a, _, reader = await publisher_and_member(mesh, window_bytes=WINDOW)
    with mesh.rules(Rule(targets=("b",), bytes_per_s=50_000)):
        with mesh.partition("b"):
            await asyncio.sleep(40)
            await Writer(a, count).done
        await mesh.until(lambda: reader.got, 100)
        await a.leave()
    await asyncio.sleep(1)
    assert reader.got == list(range(count))


@pytest.mark.parametrize("absent_s", [0, 5, 40])
@directed
async def test_events_that_are_lost_at_the_exit_are_logged(mesh, absent_s, caplog):
    a, _, _ = await publisher_and_member(mesh)
    counters = node_of(a.network).plane.runtime.statistics
    mesh.power_off("b")
    await asyncio.sleep(absent_s)
    await Writer(a, 5).done
    await a.leave()
    assert counters.lost_peer_lost == 5
    is_logged_by_node = "up to 5 published events are lost" in caplog.text
    is_logged_by_queue = "lost 4 more message(s), most recently (peer_lost): the queue group 'savers'" in caplog.text
    assert is_logged_by_node != is_logged_by_queue


@directed
async def test_events_that_wait_for_a_member_of_the_leaving_node_are_logged(mesh, caplog):
    a = await mesh.node("a")
    await Reader(100).as_function(a, "savers")
    await Writer(a, 5).done
    await a.leave()
    assert "the queue group 'savers'" in caplog.text
