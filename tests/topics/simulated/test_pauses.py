"""A subscriber that holds back no other may pause for 30 s. Beside one that is ready, it is skipped within 5 s."""

import asyncio
from functools import partial

import pytest

from tests.support.directed import DirectedNode
from tests.topics.simulated.test_overflow import FORMS, WINDOW, Reader, Writer, directed, nodes, row
from zmesh import Overflow
from zmesh.testing.blocking_loops import BlockingProcess

# These rows exceed all buffers together, including the publisher's history and what it keeps in an outage.
ROWS = 130
ROW_BYTES = 60_000
ALL_ROWS = list(range(ROWS))


def flood(node, topics=1, **options):
    return Writer(node, ROWS, topics=topics, pause_s=0, size=ROW_BYTES, **options)


async def resume_after(seconds, *readers_and_nodes):
    await asyncio.sleep(seconds)
    for reader, node in readers_and_nodes:
        await node.call(reader.gate.set)


async def blockable_node(mesh, name):
    node = DirectedNode(mesh, name)
    mesh.world.add(name, partial(BlockingProcess, main=node.main))
    await node.start(window_bytes=WINDOW)
    return node


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(("places", "topics", "pause_s"), [("ab", 1, 29), ("aa", 1, 29), ("ab", 65, 6)])
@directed
async def test_only_subscriber_loses_nothing_in_a_pause(mesh, form, places, topics, pause_s):
    a, b = await nodes(mesh, places)
    reader = await form(Reader(hangs=True), b)
    flood(a, topics)
    await resume_after(pause_s, (reader, b))
    await mesh.until(lambda: sorted(reader.got) == ALL_ROWS, 10)


@pytest.mark.parametrize("places", ["abb", "abc", "aab", "aaa"])
@directed
async def test_subscribers_that_pause_together_lose_nothing(mesh, places):
    a, b, c = await nodes(mesh, places)
    first = await Reader(hangs=True).as_loop(b)
    second = await Reader(hangs=True).as_function(c)
    flood(a)
    await resume_after(29, (first, b), (second, c))
    await mesh.until(lambda: first.got == second.got == ALL_ROWS, 10)


@pytest.mark.parametrize("places", ["ab", "aa"])
@pytest.mark.parametrize("flood_at_s", [10, 27])
@directed
async def test_flood_that_begins_during_the_pause_loses_nothing(mesh, places, flood_at_s):
    a, b = await nodes(mesh, places)
    reader = await Reader(hangs=True).as_loop(b)
    await Writer(a, 3).done
    await asyncio.sleep(flood_at_s)
    flood(a)
    await resume_after(29 - flood_at_s, (reader, b))
    await mesh.until(lambda: reader.got == [0, 1, 2, *ALL_ROWS], 10)


@pytest.mark.parametrize(
    ("places", "form", "topics"),
    [*(("ab", form, 1) for form in FORMS), ("aa", Reader.as_loop, 1), ("ab", Reader.as_function, 65)],
)
@directed
async def test_hung_subscriber_is_skipped_once_after_30_seconds_and_told_of_its_gap(mesh, places, form, topics):
    a, b = await nodes(mesh, places)
    reader = await form(Reader(hangs=True), b)
    began = mesh.now
    await flood(a, topics).done
    assert 30 <= mesh.now - began < 32
    await asyncio.wait_for(Writer(a, 20, topics=topics + 1, size=ROW_BYTES).done, 6)
    await resume_after(0, (reader, b))
    await asyncio.sleep(2)
    await Writer(a, 1).done
    await mesh.until(lambda: reader.after_gaps or reader.missed, 5)


@pytest.mark.parametrize("places", ["abb", "abc", "aab", "aba"])
@pytest.mark.parametrize("joins_at_s", [0, 12])
@directed
async def test_stalled_subscriber_is_skipped_for_one_that_is_ready(mesh, places, joins_at_s):
    a, b, c = await nodes(mesh, places)
    await Reader(hangs=True).as_function(b)
    if joins_at_s:
        writer = flood(a)
        await asyncio.sleep(joins_at_s)
    ready = await Reader().as_function(c)
    if not joins_at_s:
        writer = flood(a)
    await mesh.until(lambda: ready.got[-1:] == [ROWS - 1], 5.5)
    assert ready.got == ALL_ROWS[ready.got[0] :]
    await writer.done


@pytest.mark.parametrize("options", [{"newest": True}, {"overflow": Overflow.DROP_OLDEST}, {"queue": "archive"}])
@directed
async def test_any_kind_of_subscriber_can_be_held_back(mesh, options):
    a, b, c = await nodes(mesh, "abc")
    await Reader(hangs=True).as_loop(b)
    await Reader().as_function(c, **options)
    await asyncio.wait_for(flood(a).done, 5.5)


@directed
async def test_subscriber_of_another_topic_is_not_held_back(mesh):
    a, b, c = await nodes(mesh, "abc")
    reader = await Reader(hangs=True).as_agent(b, ">")
    await Reader().as_agent(c, "status")
    await a.call(a.network.topic("status", bytes).publish, row(-1))
    flood(a)
    await resume_after(29, (reader, b))
    await mesh.until(lambda: sorted(reader.got) == [-1, *ALL_ROWS], 10)


@pytest.mark.parametrize("topics", [1, 65])
@directed
async def test_node_that_blocks_its_event_loop_loses_nothing(mesh, topics):
    b = await blockable_node(mesh, "b")
    (a,) = await nodes(mesh, "a")
    reader = await Reader().as_loop(b)
    for _ in range(2):
        b.host.process.stall(29)
        await flood(a, topics).done
        await mesh.until(lambda: sorted(reader.got) == ALL_ROWS, 10)
        reader.got.clear()


@pytest.mark.parametrize("topics", [1, 65])
@pytest.mark.parametrize(("has_other", "wait_s"), [(False, 31), (True, 5)])
@directed
async def test_publisher_continues_without_a_blocked_node(mesh, topics, has_other, wait_s):
    b = await blockable_node(mesh, "b")
    a, c = await nodes(mesh, "ac")
    await Reader().as_function(b)
    if has_other:
        await Reader().as_function(c)
    b.host.process.stall(100)
    began = mesh.now
    await flood(a, topics).done
    assert mesh.now - began == pytest.approx(wait_s, abs=0.6)


@directed
async def test_handler_that_has_blocked_its_event_loop_may_take_twice_as_long(mesh):
    b = await blockable_node(mesh, "b")
    (a,) = await nodes(mesh, "a")
    durations_s = {0: 25, 1: 45}
    got = []

    def handle(message):
        got.append(int(message.payload[-8:]))
        b.host.process.block(durations_s.get(got[-1], 0))

    agent = await b.agent(handler=handle)
    await b.call(agent.join_group, "rows.0")
    await flood(a).done
    await mesh.until(lambda: got == ALL_ROWS, 10)


@pytest.mark.parametrize("places", ["ab", "aa"])
@directed
async def test_agent_that_never_reads_holds_up_broadcasts_for_only_five_seconds(mesh, places):
    a, b = await nodes(mesh, places)
    await b.agent()
    sender = await a.agent(handler=lambda message: None)
    began = mesh.now
    for _ in range(ROWS):
        await a.call(sender.broadcast, bytes(ROW_BYTES))
    assert mesh.now - began < 5.5


@pytest.mark.parametrize("is_blocked", [False, True])
@directed
async def test_control_loop_that_does_not_wait_keeps_its_rate(mesh, is_blocked):
    b = await blockable_node(mesh, "b")
    (a,) = await nodes(mesh, "a")
    await Reader(hangs=True).as_function(b)
    if is_blocked:
        b.host.process.stall(20)
    writer = Writer(a, 100, pause_s=0.1, size=ROW_BYTES, wait=False)
    await writer.done
    assert writer.longest_s == 0
