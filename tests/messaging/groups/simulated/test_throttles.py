"""A publisher waits for a subscriber that works, unless that holds back a faster one."""

import asyncio
from functools import partial
from unittest.mock import Mock

import pytest

import zmesh
from tests.support import directed as support
from tests.support.real_meshes import node_of
from zmesh import Overflow
from zmesh.messaging.groups.backpressure.throttles import KEEPS_UP, BacklogSurvey
from zmesh.messaging.protocol.topic_codec import BacklogQuery, BacklogReport

directed = partial(support.directed, longest_s=600)
WINDOW = 64 * 1024
ROW_BYTES = WINDOW // 16
# At this time per row, a window takes 8 s, and a publisher waits only 5 s for an acknowledgement.
SLOW_S = 0.5
ROWS = 80
ALL_ROWS = list(range(ROWS))


def row(number):
    return b"%*d" % (ROW_BYTES, number)


class Reader:
    def __init__(self, seconds=SLOW_S):
        self.seconds = seconds
        self.got = []

    async def read(self, payload):
        await asyncio.sleep(self.seconds)
        self.got.append(int(payload[-8:]))

    async def as_agent(self, node, topic="rows.*", **options):
        self.agent = await node.agent(handler=lambda message: self.read(message.payload), concurrency=1, **options)
        await node.call(self.agent.join_group, topic)
        return self

    async def as_function(self, node, queue=None):
        @zmesh.subscriber("rows.*", queue=queue)
        async def save(payload: bytes) -> None:
            await self.read(payload)

        await node.call(node.network.serve, save)
        return self

    async def as_loop(self, node):
        async def read_all():
            async for event in events:
                await self.read(event.value)

        events = await node.call(lambda: node.network.topic("rows.*", bytes).subscribe())
        node.call(read_all)
        return self


class Writer:
    def __init__(self, node, count=ROWS, *, topics=1, pause_s=0):
        self.sent = 0
        self.longest_s = 0.0
        self.done = node.call(self._write, node.network, count, topics, pause_s)

    async def _write(self, network, count, topics, pause_s):
        clock = asyncio.get_running_loop().time
        for number in range(count):
            began = clock()
            await network.topic(f"rows.{number % topics}", bytes).publish(row(number))
            self.longest_s = max(self.longest_s, clock() - began)
            self.sent += 1
            await asyncio.sleep(pause_s)


async def nodes(mesh, names, window_bytes=WINDOW):
    """Start one node for each distinct letter."""
    started = {name: await mesh.node(name, window_bytes=window_bytes) for name in dict.fromkeys(names)}
    await asyncio.sleep(1)
    return [started[name] for name in names]


async def finished(*readers):
    counts = None
    while counts != [len(reader.got) for reader in readers]:
        counts = [len(reader.got) for reader in readers]
        await asyncio.sleep(6)


def warnings(mesh):
    kinds = ("lagging_agent", "lagging_subscriber")
    return [reason for node in mesh.nodes for kind in kinds for reason in node.incidents(kind)]


@pytest.mark.parametrize("form", [Reader.as_function, Reader.as_loop, Reader.as_agent])
@pytest.mark.parametrize("places", ["ab", "aa"])
@directed
async def test_a_slow_subscriber_gets_every_event_with_bounded_memory(mesh, places, form):
    a, b = await nodes(mesh, places)
    reader = await form(Reader(), b)
    writer = Writer(a, 120)
    while not writer.done.done():
        assert (writer.sent - len(reader.got)) * ROW_BYTES < 5 * WINDOW
        await asyncio.sleep(1)
    await finished(reader)
    assert reader.got == list(range(120))
    assert warnings(mesh) == []


@directed
async def test_a_throttled_publisher_keeps_moving_and_regains_its_speed(mesh):
    a, b = await nodes(mesh, "ab")
    reader = await Reader().as_function(b)
    writer = Writer(a, 600)
    await asyncio.sleep(25)
    assert writer.longest_s < 4
    reader.seconds = 0
    await mesh.until(lambda: len(reader.got) == 600, 2)


@pytest.mark.parametrize("places", ["ab", "aa"])
@pytest.mark.parametrize(
    ("seconds", "pause_s", "count"), [(1, 0.1, 68), (3, 0.5, 74), (0.5, 0.3, 150), (0.1, 0.02, 76)]
)
@directed
async def test_a_backlog_below_a_window_delays_nobody(mesh, places, seconds, pause_s, count):
    a, b = await nodes(mesh, places, 4 * WINDOW)
    reader = await Reader(seconds).as_function(b)
    writer = Writer(a, count, pause_s=pause_s)
    await writer.done
    assert 3.6 * WINDOW < (writer.sent - len(reader.got)) * ROW_BYTES < 4 * WINDOW
    assert writer.longest_s < 0.1
    reader.seconds = 0
    await finished(reader)
    assert reader.got == list(range(count))


@directed
async def test_a_throttled_publisher_that_pauses_may_burst_only_one_window(mesh):
    window_rows = WINDOW // ROW_BYTES
    a, b = await nodes(mesh, "ab")
    reader = await Reader().as_function(b)
    # Many topics allow a backlog of several windows, so the throttle outlasts a long pause.
    writer = Writer(a, 10 * window_rows, topics=40, pause_s=0.02)
    await writer.done
    await mesh.until(lambda: writer.sent - len(reader.got) <= 3 * window_rows, 100)
    burst = Writer(a, topics=40, pause_s=0.001)
    await asyncio.sleep(SLOW_S / 2)
    assert window_rows <= burst.sent <= window_rows + 1
    reader.seconds = 0
    await burst.done


@directed
async def test_a_slow_queue_member_that_stays_away_is_given_up_with_a_warning(mesh, caplog):
    a, b = await nodes(mesh, "ab")
    await Reader().as_function(b, "savers")
    writer = Writer(a, 600, pause_s=0.003)
    await asyncio.sleep(5)
    mesh.power_off("b")
    await asyncio.wait_for(writer.done, 23)
    assert caplog.text.count("publish with durable=True") == 1


@pytest.mark.parametrize("queue", [None, "savers"])
@directed
async def test_a_slowed_publisher_waits_through_two_short_outages(mesh, queue):
    a, b = await nodes(mesh, "ab")
    reader = await Reader().as_function(b, queue)
    writer = Writer(a, 200, pause_s=0.01)
    for _ in range(2):
        await asyncio.sleep(20)
        with mesh.partition("b"):
            await asyncio.sleep(8)
        assert (writer.sent - len(reader.got)) * ROW_BYTES < 3 * WINDOW
    reader.seconds = 0
    await finished(reader)
    assert reader.got == list(range(200))


@pytest.mark.parametrize(("is_graceful", "within_s"), [(True, 2), (False, 16)])
@directed
async def test_a_throttle_ends_with_its_node(mesh, is_graceful, within_s):
    a, b = await nodes(mesh, "ab")
    await Reader().as_agent(b)
    writer = Writer(a, 200)
    await asyncio.sleep(5)
    if is_graceful:
        await b.leave()
    else:
        mesh.power_off("b")
    await asyncio.wait_for(writer.done, within_s)


@directed
async def test_one_event_in_four_seconds_is_progress(mesh):
    a, b = await nodes(mesh, "ab")
    reader = await Reader(4).as_function(b)
    writer = Writer(a)
    await asyncio.sleep(30)
    assert writer.sent < ROWS
    reader.seconds = 0
    await finished(reader)
    assert reader.got == ALL_ROWS


@pytest.mark.parametrize("places", ["abc", "abb", "aab"])
@directed
async def test_subscribers_of_about_the_same_speed_all_get_every_event(mesh, places):
    a, b, c = await nodes(mesh, places)
    readers = [await Reader().as_function(b), await Reader(1.05 * SLOW_S).as_agent(c)]
    Writer(a)
    await finished(*readers)
    assert [reader.got for reader in readers] == [ALL_ROWS, ALL_ROWS]
    assert warnings(mesh) == []


@directed
async def test_two_publishers_both_wait(mesh):
    a, b, c = await nodes(mesh, "abc")
    reader = await Reader().as_function(c)
    Writer(a)
    Writer(b)
    await finished(reader)
    assert sorted(reader.got) == sorted(2 * ALL_ROWS)
    assert warnings(mesh) == []


@pytest.mark.parametrize("places", ["ab", "aa"])
@pytest.mark.parametrize("topics", [40, 400])
@directed
async def test_the_backlog_of_many_topics_is_bounded(mesh, places, topics):
    a, b = await nodes(mesh, places)
    reader = await Reader(0.1).as_function(b)
    writer = Writer(a, 400, topics=topics, pause_s=0.02)
    while not writer.done.done():
        assert (writer.sent - len(reader.got)) * ROW_BYTES < 10 * WINDOW
        await asyncio.sleep(0.5)
    await finished(reader)
    assert sorted(reader.got) == list(range(400))


@pytest.mark.parametrize("places", ["abc", "abb", "aba"])
@directed
async def test_a_slow_subscriber_is_skipped_only_while_it_holds_back_a_faster_one(mesh, places):
    a, b, c = await nodes(mesh, places)
    analyser = await Reader().as_function(b)
    viewer = await Reader(0).as_agent(c)
    camera = Writer(a, 600, pause_s=0.05)
    await asyncio.sleep(20)
    assert len(viewer.got) > 300
    assert warnings(mesh)
    for reason in warnings(mesh):
        assert "save()" in reason
        assert "queue=" in reason
        assert "newest=True" in reason

    await c.call(viewer.agent.close)
    await asyncio.sleep(2)
    first = camera.sent
    await asyncio.sleep(20)
    analyser.seconds = 0
    await finished(analyser)
    assert analyser.got[first - 600 :] == list(range(first, 600))


@directed
async def test_a_faster_subscriber_that_joins_later_is_not_held_back(mesh):
    a, b, c = await nodes(mesh, "abc")
    await Reader().as_function(b)
    writer = Writer(a, 300)
    await asyncio.sleep(10)
    await Reader(0).as_agent(c)
    await asyncio.wait_for(writer.done, 7)


@pytest.mark.parametrize(("places", "seconds", "concurrency"), [("abc", 2, 50), ("abb", 0.04, 1), ("aba", 0, 1)])
@directed
async def test_a_queue_group_that_keeps_up_is_not_held_back(mesh, places, seconds, concurrency):
    a, b, c = await nodes(mesh, places, 16 * WINDOW)
    await Reader().as_function(b)
    shipper = Reader(seconds)
    agent = await c.agent(handler=lambda message: shipper.read(message.payload), concurrency=concurrency)
    await c.call(agent.join_group, "rows.*", queue="shipping")
    Writer(a, 600, pause_s=0.05)
    await mesh.until(lambda: len(shipper.got) == 600, 45)


@pytest.mark.parametrize(("places", "pause_s"), [("abc", 0), ("abb", 0.05), ("aba", 0.2), ("aac", 0.05)])
@directed
async def test_a_slow_subscriber_beside_a_queue_group_sets_the_pace_at_eight_windows(mesh, places, pause_s):
    a, b, c = await nodes(mesh, places)
    reader = await Reader().as_function(b)
    await Reader(0).as_function(c, "shipping")
    writer = Writer(a, 300, pause_s=pause_s)
    await writer.done
    assert 7 * WINDOW < (writer.sent - len(reader.got)) * ROW_BYTES < 9 * WINDOW
    reader.seconds = 0
    await finished(reader)
    assert reader.got == list(range(300))


@pytest.mark.parametrize("seconds", [SLOW_S, 1000])
@directed
async def test_a_queue_group_that_is_behind_does_not_count_as_faster(mesh, seconds):
    a, b = await nodes(mesh, "ab")
    await Reader(seconds).as_function(b, "shipping")
    Writer(a, 20)
    reports = []
    unicast = node_of(a.network).agent_manager.groups.unicast
    await a.call(unicast.register, BacklogReport, lambda _node, report, _body: reports.append(report))
    for _ in range(5):
        await asyncio.sleep(0.4)
        await a.call(unicast.send_control, "b", BacklogQuery("rows.0"))
    await mesh.until(lambda: len(reports) == 5, 1)
    assert reports[0].has_fast_queue
    assert not reports[-1].has_fast_queue


@directed
async def test_a_publisher_that_is_its_own_queue_group_does_not_count_as_faster(mesh):
    a, b = await nodes(mesh, "ab")
    reader = await Reader().as_agent(b)
    agent = await a.agent(handler=lambda message: None)
    await a.call(agent.join_group, "rows.*", queue="shipping")
    for number in ALL_ROWS:
        await a.call(agent.publish, "rows.0", row(number))
    assert (ROWS - len(reader.got)) * ROW_BYTES < 3 * WINDOW
    await finished(reader)
    assert reader.got == ALL_ROWS


@directed
async def test_of_two_slow_subscribers_the_much_faster_one_sets_the_pace(mesh):
    a, b, c = await nodes(mesh, "abc")
    await Reader(3).as_function(b)
    faster = await Reader(0.3).as_function(c)
    Writer(a, 200)
    await mesh.until(lambda: len(faster.got) == 200, 70)
    slower = node_of(b.network).plane.mailboxes.values()
    assert sum(mailbox.queued for mailbox in slower) * ROW_BYTES < 8 * WINDOW


@directed
async def test_subscribers_that_drop_by_choice_or_have_stopped_do_not_count_as_faster(mesh):
    a, b, c = await nodes(mesh, "abc")
    reader = await Reader().as_function(b)
    await Reader(0).as_agent(c, overflow=Overflow.DROP_OLDEST)
    await Reader(1000).as_agent(c)
    viewer = await c.agent(handler=lambda message: None)
    await c.call(viewer.join_group, "rows.*", newest=True)
    Writer(a, 120)
    await finished(reader)
    assert reader.got == list(range(120))
    assert b.incidents("lagging_agent") == []


@pytest.mark.parametrize("members", [3, pytest.param(34, marks=pytest.mark.slow)])
@directed
async def test_a_broadcast_waits_for_a_slow_agent_but_not_beside_a_fast_one(mesh, members):
    a, b, c, *_ = await nodes(mesh, [f"n{number}" for number in range(members)], 4 * WINDOW)
    reader = await Reader().as_agent(b)
    await Reader(0).as_function(c)
    sender = await a.agent(handler=lambda message: None)

    async def broadcast(count):
        for number in range(count):
            await sender.broadcast(row(number))

    a.call(broadcast, 500)
    await asyncio.sleep(30)
    reader.seconds = 0
    await finished(reader)
    assert reader.got == list(range(500))
    assert [node.name for node in mesh.nodes if node.statistics.lost_lagging_subscriber] == []

    reader.seconds = SLOW_S
    fast = await Reader(0).as_agent(c)
    a.call(broadcast, 500)
    await mesh.until(lambda: len(fast.got) == 500, 15)


@pytest.mark.parametrize("places", ["ab", "aa"])
@pytest.mark.parametrize("works_s", [0, 10])
@directed
async def test_a_hung_subscriber_stalls_no_call_for_much_more_than_thirty_seconds(mesh, places, works_s):
    a, b = await nodes(mesh, places)
    reader = await Reader().as_function(b)
    writer = Writer(a, 200)
    await asyncio.sleep(works_s)
    reader.seconds = 1000
    await asyncio.wait_for(writer.done, 32)


@directed
async def test_the_only_subscriber_misses_nothing_of_its_own_node(mesh):
    (a,) = await nodes(mesh, "a")
    reader = await Reader(30).as_function(a)
    writer = Writer(a, 600)
    await asyncio.sleep(29)
    assert 27 * WINDOW <= writer.sent * ROW_BYTES < 33 * WINDOW
    assert len(warnings(mesh)) == 1
    reader.seconds = 0
    await finished(reader)
    assert reader.got == list(range(600))


async def reader_with_known_pace(mesh, form, places="ab"):
    a, b = await nodes(mesh, places)
    reader = await form(Reader(20), b)
    await Writer(a, 3, pause_s=1).done
    await mesh.until(lambda: len(reader.got) == 3, 61)
    reader.got.clear()
    return a, reader


@pytest.mark.parametrize("form", [Reader.as_function, Reader.as_loop])
@pytest.mark.parametrize("places", ["ab", "aa"])
@directed
async def test_a_subscriber_that_has_finished_slow_events_may_take_up_to_twice_as_long(mesh, form, places):
    a, reader = await reader_with_known_pace(mesh, form, places)
    reader.seconds = 36
    writer = Writer(a, 200)
    await asyncio.sleep(100)
    assert writer.sent * ROW_BYTES < 5 * WINDOW
    reader.seconds = 0
    await mesh.until(lambda: reader.got == list(range(200)), 40)
    assert warnings(mesh) == []


@pytest.mark.parametrize(("fast_rows", "within_s"), [(0, 47), (40, 31)])
@directed
async def test_a_subscriber_that_hangs_is_given_up_according_to_its_recent_pace(mesh, fast_rows, within_s):
    a, reader = await reader_with_known_pace(mesh, Reader.as_function)
    reader.seconds = 0.01
    await Writer(a, fast_rows, pause_s=0.1).done
    await asyncio.sleep(30)
    reader.seconds = 1000
    await asyncio.wait_for(Writer(a, 200).done, within_s)


@directed
async def test_a_subscriber_with_slow_events_does_not_hold_back_a_faster_one(mesh):
    a, _ = await reader_with_known_pace(mesh, Reader.as_function)
    await Reader(0).as_agent(a)
    await asyncio.wait_for(Writer(a, 200).done, 6)


@directed
async def test_an_outage_in_the_second_second_of_an_import_loses_nothing(mesh):
    a, b = await nodes(mesh, "ab", 4 * WINDOW)
    reader = await Reader(0.2).as_function(b)
    Writer(a, 1500)
    await asyncio.sleep(1)
    with mesh.partition("b"):
        await asyncio.sleep(8)
    reader.seconds = 0
    await finished(reader)
    assert reader.got == list(range(1500))


@directed
async def test_a_throttle_ends_once_its_process_is_known_to_be_killed(mesh):
    a, b = await nodes(mesh, "ab")
    await Reader().as_agent(b)
    writer = Writer(a, 200)
    await asyncio.sleep(5)
    mesh.kill("b")
    await asyncio.wait_for(writer.done, 3)


@directed
async def test_an_unreachable_publisher_is_sent_no_allowances_but_the_end_of_its_throttle(mesh, monkeypatch):
    a, b = await nodes(mesh, "ab")
    reader = await Reader().as_function(b)
    Writer(a, 200)
    await asyncio.sleep(5)
    unicast = node_of(b.network).agent_manager.groups.unicast
    send_control = Mock(wraps=unicast.send_control)
    with mesh.partition("b"):
        await mesh.until(lambda: b.network.registry.table.nodes["a"].liveness is zmesh.NodeStatus.DISCONNECTED, 8)
        monkeypatch.setattr(unicast, "send_control", send_control)
        await finished(reader)
    assert [call.args[1].allowance_bytes for call in send_control.call_args_list] == [None]


@pytest.mark.parametrize(("after_s", "keeps_up"), [(0.3, True), (3, False)])
@directed
async def test_a_subscriber_with_a_brief_backlog_is_reported_as_keeping_up(mesh, after_s, keeps_up):
    a, b = await nodes(mesh, "ab")
    await Reader().as_agent(b)
    await Writer(a, 10).done
    await asyncio.sleep(after_s)

    backlogs = []
    unicast = node_of(a.network).agent_manager.groups.unicast
    await a.call(unicast.register, BacklogReport, lambda _node, report, _body: backlogs.append(report.backlog_bytes))
    await a.call(unicast.send_control, "b", BacklogQuery("rows.0"))
    await mesh.until(lambda: backlogs, 1)
    assert (backlogs == [KEEPS_UP]) is keeps_up


def test_three_rounds_of_a_survey_reach_all_of_90_nodes():
    names = [f"n{number}" for number in range(90)]
    survey = BacklogSurvey()
    for _ in range(2):
        rounds = [survey.begin_round(names, busy=()) for _ in range(3)]
        assert [len(asked) for asked in rounds] == [32, 32, 32]
        assert set().union(*rounds) == set(names)
