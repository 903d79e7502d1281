"""Subscribers choose with ``overflow=``, and publishers with ``wait=False``, between waiting and dropping."""

import asyncio
from contextlib import contextmanager
from functools import partial

import pytest

import zmesh
from tests.support import directed as support
from tests.support.real_meshes import node_of
from zmesh import Overflow, Refused, UsageError

directed = partial(support.directed, longest_s=900)
WINDOW = 64 * 1024
ROW_BYTES = WINDOW // 16
# An agent's buffer holds two windows, and may exceed them by one frame. A loop has taken one more batch.
MAX_KEPT_ROWS = 5 * 16
DROPPING = [Overflow.DROP_OLDEST, Overflow.DROP_NEWEST]


def row(number, size=ROW_BYTES):
    return b"%*d" % (size, number)


class Reader:
    """Records the rows that it gets, and hangs in the first one until ``gate`` is set."""

    def __init__(self, *, hangs=False, seconds=0):
        self.got = []
        self.after_gaps = []
        self.seconds = seconds
        self.gate = asyncio.Event()
        self.missed = 0
        if not hangs:
            self.gate.set()

    async def read(self, payload, after_gap):
        self.got.append(int(payload[-8:]))
        if after_gap:
            self.after_gaps.append(self.got[-1])
        await self.gate.wait()
        await asyncio.sleep(self.seconds)

    async def as_agent(self, node, topic="rows.*", **options):
        gap_ends = set()

        def on_missed(missed):
            # Messages are numbered from 1, and rows from 0.
            first = int(missed.first_message_id.rpartition(":")[2], 16) - 1
            gap_ends.add(first + missed.count)
            self.missed += missed.count

        async def handle(message):
            await self.read(message.payload, int(message.payload[-8:]) in gap_ends)

        self.agent = await node.agent(handler=handle, concurrency=1)
        await node.call(self.agent.join_group, topic, **options)
        await node.call(self.agent.on_missed, on_missed)
        return self

    async def as_function(self, node, **options):
        @zmesh.subscriber("rows.*", **options)
        async def save(event: zmesh.Event[bytes]) -> None:
            await self.read(event.value, event.after_gap)

        await node.call(node.network.serve, save)
        return self

    async def as_loop(self, node, **options):
        async def read_all():
            async for event in self.events:
                await self.read(event.value, event.after_gap)

        self.events = await node.call(lambda: node.network.topic("rows.*", bytes).subscribe(**options))
        node.call(read_all)
        return self

    @property
    def first_rows_after_gaps(self):
        return [number for before, number in zip([-1, *self.got], self.got, strict=False) if number != before + 1]


FORMS = [Reader.as_function, Reader.as_loop, Reader.as_agent]


class Writer:
    def __init__(self, node, count=200, *, topics=1, pause_s=0.01, size=ROW_BYTES, **options):
        self.sent = 0
        self.longest_s = 0.0
        self.done = node.call(self._write, node.network, count, topics, pause_s, size, options)

    async def _write(self, network, count, topics, pause_s, size, options):
        clock = asyncio.get_running_loop().time
        for number in range(count):
            began = clock()
            await network.topic(f"rows.{number % topics}", bytes, **options).publish(row(number, size))
            self.longest_s = max(self.longest_s, clock() - began)
            self.sent += 1
            if pause_s:
                await asyncio.sleep(pause_s)


async def nodes(mesh, names, window_bytes=WINDOW):
    """Start one node for each distinct letter."""
    started = {name: await mesh.node(name, window_bytes=window_bytes) for name in dict.fromkeys(names)}
    await asyncio.sleep(2)
    return [started[name] for name in names]


def dropped(node):
    return node.statistics.lost_overflow


def choices_at(node):
    return node_of(node.network).agent_manager.groups.publisher.choices


@contextmanager
def silent(node):
    """Make a node ignore frames and signals while its heartbeats continue, as a blocked event loop does."""
    subscriptions = node_of(node.network).agent_manager.groups.subscriptions
    feeds = {peer: peer.feeds for peer in subscriptions.peers.values()}
    subscriptions.receive_control = lambda *_: None
    for peer in feeds:
        peer.feeds = {}
    yield
    del subscriptions.receive_control
    for peer, its_feeds in feeds.items():
        peer.feeds = its_feeds


# -- BLOCK -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("places", "form"), list(zip(["abc", "abb", "aaa"], FORMS, strict=True)))
@directed
async def test_publishers_wait_for_a_hung_subscriber_that_blocks(mesh, places, form):
    a, b, c = await nodes(mesh, places)
    hung = await form(Reader(hangs=True), b, overflow=Overflow.BLOCK)
    fast = await Reader().as_function(c)
    writer = Writer(a)
    await asyncio.sleep(25)
    assert writer.sent < MAX_KEPT_ROWS
    hung.gate.set()
    await mesh.until(lambda: len(hung.got) == len(fast.got) == 200, 10)
    assert hung.got == fast.got == list(range(200))


@pytest.mark.parametrize("places", ["abc", "aaa"])
@directed
async def test_a_slow_subscriber_that_blocks_gets_everything_beside_a_fast_one(mesh, places):
    a, b, c = await nodes(mesh, places)
    slow = await Reader(seconds=0.5).as_function(b, overflow=Overflow.BLOCK)
    await Reader().as_function(c)
    Writer(a, 120)
    await mesh.until(lambda: len(slow.got) == 120, 70)
    assert slow.got == list(range(120))


@pytest.mark.parametrize(("places", "topics"), [("abc", 10), ("abb", 200), ("aaa", 200)])
@directed
async def test_the_backlog_of_a_blocking_subscriber_is_bounded_on_many_topics(mesh, places, topics):
    a, b, c = await nodes(mesh, places)
    hung = await Reader(hangs=True).as_function(b, overflow=Overflow.BLOCK)
    await Reader().as_function(c)
    writer = Writer(a, 700, topics=topics)
    await asyncio.sleep(20)
    assert writer.sent * ROW_BYTES < 12 * WINDOW
    hung.gate.set()
    await mesh.until(lambda: len(hung.got) == 700, 20)
    assert sorted(hung.got) == list(range(700))


@pytest.mark.parametrize("restarts", [True, False])
@directed
async def test_a_publisher_waits_for_a_blocking_subscriber_whose_loop_is_blocked(mesh, restarts):
    a, b = await nodes(mesh, "ab")
    reader = await Reader().as_function(b, overflow=Overflow.BLOCK)
    if restarts:
        await a.start()
    await Writer(a, 1).done
    await mesh.until(lambda: reader.got == [0], 5)
    with silent(b):
        writer = Writer(a)
        await asyncio.sleep(20)
        assert writer.sent < 20
    await mesh.until(lambda: reader.got == [0, *range(200)], 10)


@pytest.mark.parametrize("end", ["kill", "leave_group", "close", "default"])
@directed
async def test_blocking_ends_with_the_node_or_the_subscription(mesh, end):
    a, b, c = await nodes(mesh, "abc")
    hung = await Reader(hangs=True).as_agent(b, overflow=Overflow.BLOCK)
    fast = await Reader().as_function(c)
    Writer(a)
    await asyncio.sleep(10)
    assert len(fast.got) < 200
    if end == "kill":
        mesh.kill("b")
    elif end == "default":
        await b.call(hung.agent.join_group, "rows.*")
    else:
        await b.call(getattr(hung.agent, end), *(["rows.*"] if end == "leave_group" else []))
    await mesh.until(lambda: len(fast.got) == 200, 25)


@directed
async def test_a_hung_agent_blocks_only_the_groups_for_which_it_has_asked(mesh):
    (a,) = await nodes(mesh, "a")
    hung = await Reader(hangs=True).as_agent(a, "rows.0", overflow=Overflow.BLOCK)
    await a.call(hung.agent.join_group, "other")
    other = await Reader().as_agent(a, "other")
    sender = await a.agent()
    for number in range(100):
        await a.call(sender.publish, "other", row(number))
    await mesh.until(lambda: len(other.got) == 100, 10)
    missed_others = 100 - len(hung.got) - node_of(a.network).plane.mailboxes[hung.agent.agent_id].queued
    assert missed_others > 0

    # The agent now counts as slow, and still gets every row.
    writer = Writer(a, 100)
    await asyncio.sleep(15)
    assert writer.sent < MAX_KEPT_ROWS
    hung.gate.set()
    await mesh.until(lambda: len(hung.got) == 200 - missed_others, 10)
    assert hung.got[-100:] == list(range(100))


@directed
async def test_a_subscriber_that_blocks_can_publish_to_its_own_topic(mesh):
    (a,) = await nodes(mesh, "a")
    got = []

    @zmesh.subscriber("rows.0", overflow=Overflow.BLOCK)
    async def crawl(payload: bytes) -> None:
        got.append(int(payload))
        if len(got) == 1:
            for number in range(1, 100):
                await a.network.topic("rows.0", bytes).publish(row(number))

    await a.call(a.network.serve, crawl)
    Writer(a, 1)
    await mesh.until(lambda: got == list(range(100)), 10)


# -- the policy --------------------------------------------------------------------------------------------------------


def policy(right):
    return f'[hub]\nnodes = ["a"]\nmay.do = "everything"\n[screen]\nnodes = ["b"]\nmay.{right} = ["rows.>"]\n'.encode()


async def apply_policy(a, right):
    await a.call(a.network.apply_policy, policy(right))
    await asyncio.sleep(3)


@directed
async def test_a_watcher_may_drop_but_not_block(mesh):
    a, b = await nodes(mesh, "ab")
    await apply_policy(a, "watch")
    await Reader().as_agent(b, overflow=Overflow.DROP_OLDEST)
    with pytest.raises(Refused, match="subscribe to rows"):
        await Reader().as_agent(b, overflow=Overflow.BLOCK)

    served = await Reader().as_function(b, overflow=Overflow.BLOCK)
    assert len(b.incidents("paused_by_policy")) == 1
    await apply_policy(a, "subscribe")
    await Writer(a, 3).done
    await mesh.until(lambda: served.got == [0, 1, 2], 1)


@pytest.mark.parametrize("rights", [["watch"], ["subscribe", "watch"]], ids=" then ".join)
@directed
async def test_a_publisher_does_not_wait_for_a_watcher_that_ignores_the_policy(mesh, rights):
    a, b = await nodes(mesh, "ab")
    access = node_of(b.network).plane.runtime.access
    access.allows = access.may_this_node = lambda *_: True
    await apply_policy(a, rights[0])
    await Reader(hangs=True).as_agent(b, overflow=Overflow.BLOCK)
    await Reader().as_function(a)
    await apply_policy(a, rights[-1])
    writer = Writer(a)
    await mesh.until(writer.done.done, 15)


@directed
async def test_blocking_follows_changes_of_the_policy(mesh):
    a, b = await nodes(mesh, "ab")
    await apply_policy(a, "subscribe")
    await Reader(hangs=True).as_agent(b, overflow=Overflow.BLOCK)
    await apply_policy(a, "watch")
    await apply_policy(a, "subscribe")
    neighbour = await Reader().as_agent(b)
    writer = Writer(a)
    await asyncio.sleep(15)
    assert writer.sent < MAX_KEPT_ROWS
    await apply_policy(a, "watch")
    await mesh.until(lambda: len(neighbour.got) == 200, 15)


@directed
async def test_a_publisher_that_has_missed_the_choice_is_told_again(mesh):
    a, b = await nodes(mesh, "ab")
    await Reader(hangs=True).as_agent(b, overflow=Overflow.BLOCK)
    await Reader().as_function(a)
    await a.call(choices_at(a).forget_peer, "b")
    writer = Writer(a)
    await asyncio.sleep(15)
    assert writer.sent < MAX_KEPT_ROWS


# -- DROP_OLDEST and DROP_NEWEST ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(("places", "form"), list(zip(["ab", "aa", "ab"], FORMS, strict=True)))
@pytest.mark.parametrize("overflow", DROPPING)
@directed
async def test_a_subscriber_that_drops_delays_nobody_and_is_told_of_each_gap(mesh, places, overflow, form):
    a, b = await nodes(mesh, places)
    hung = await form(Reader(hangs=True), b, overflow=overflow)
    fast = await Reader().as_function(b)
    writer = Writer(a)
    await writer.done
    await asyncio.sleep(1)
    hung.gate.set()
    await asyncio.sleep(1)
    assert writer.longest_s < 0.05
    assert fast.got == list(range(200))
    kept = len(hung.got)
    assert 24 < kept < 40
    oldest = list(range(kept))
    newest = [0, *range(201 - kept, 200)]
    assert hung.got == (newest if overflow is Overflow.DROP_OLDEST else oldest)
    assert hung.after_gaps == hung.first_rows_after_gaps
    assert dropped(b) == 200 - kept
    if form is not Reader.as_function:
        assert (hung.events if form is Reader.as_loop else hung).missed == 200 - kept


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("overflow", DROPPING)
@directed
async def test_each_gap_of_a_slow_subscriber_marks_the_next_event(mesh, overflow, form):
    a, b = await nodes(mesh, "ab")
    slow = await form(Reader(seconds=0.035), b, overflow=overflow)
    await Writer(a, 350).done
    await asyncio.sleep(5)
    assert slow.got == sorted(set(slow.got))
    assert len(slow.after_gaps) > 2
    assert slow.after_gaps == slow.first_rows_after_gaps
    assert len(slow.got) + dropped(b) == 350


@pytest.mark.parametrize("neighbour", [None, "rows.0", "other"])
@directed
async def test_a_publisher_waits_for_a_silent_node_only_if_a_subscriber_there_wants_that(mesh, neighbour):
    a, b = await nodes(mesh, "ab")
    if neighbour:
        await Reader().as_agent(b, neighbour)
    reader = await Reader().as_agent(b, overflow=Overflow.DROP_NEWEST)
    with silent(b):
        writer = Writer(a)
        await writer.done
    assert (writer.longest_s > 1) == (neighbour == "rows.0")
    await mesh.until(lambda: len(reader.got) + reader.missed == 200, 10)


@pytest.mark.parametrize(("topics", "size"), [(1, 10), (100, 10), (100, ROW_BYTES), (1, 3 * WINDOW)])
@directed
async def test_the_buffer_has_one_limit_for_any_size_and_number_of_topics(mesh, caplog, topics, size):
    (a,) = await nodes(mesh, "a")
    hung = await Reader(hangs=True).as_loop(a, overflow=Overflow.DROP_OLDEST)
    await Writer(a, 400, topics=topics, size=size, pause_s=0.001).done
    hung.gate.set()
    await mesh.until(lambda: len(hung.got) + hung.events.missed == 400, 1)
    assert hung.got[-1] == 399
    # Neither the event in progress counts, nor the one that has filled the buffer.
    assert (len(hung.got) - 2) * (size + 512) <= 2 * WINDOW
    assert [record for record in caplog.records if record.levelname == "WARNING"] == []


@directed
async def test_a_full_buffer_prefers_urgent_messages(mesh):
    (a,) = await nodes(mesh, "a")
    readers = [await Reader(hangs=True).as_agent(a, overflow=overflow) for overflow in DROPPING]
    sender = await a.agent()
    await Writer(a, 60).done
    await a.call(sender.publish, "rows.0", row(1000), priority=zmesh.MessagePriority.HIGH)
    await Writer(a, 60).done
    for reader in readers:
        reader.gate.set()
    await mesh.until(lambda: all(reader.got[:2] == [0, 1000] for reader in readers), 1)


@directed
async def test_an_agent_drops_only_what_none_of_its_other_subscriptions_receives(mesh):
    (a,) = await nodes(mesh, "a")
    slow = await Reader(seconds=0.05).as_agent(a, "rows.0")
    await a.call(slow.agent.join_group, "rows.*", overflow=Overflow.DROP_NEWEST)
    await Writer(a, 100).done
    await mesh.until(lambda: slow.got == list(range(100)), 10)


# -- wait=False --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("options", [{}, {"overflow": Overflow.BLOCK}, {"queue": "savers"}], ids=str)
@pytest.mark.parametrize("places", ["abb", "aaa"])
@directed
async def test_a_publisher_that_does_not_wait_costs_a_fast_subscriber_nothing(mesh, places, options):
    a, b, c = await nodes(mesh, places)
    hung = await Reader(hangs=True).as_function(b, **options)
    fast = await Reader().as_function(c)
    writer = Writer(a, wait=False)
    await writer.done
    await asyncio.sleep(6)
    hung.gate.set()
    await asyncio.sleep(2)
    assert writer.longest_s == 0
    assert fast.got == list(range(200))
    assert hung.got == sorted(set(hung.got))
    assert len(hung.got) < MAX_KEPT_ROWS
    assert len(hung.got) + sum(map(dropped, {a, b})) == 200


@directed
async def test_not_waiting_wins_over_a_silent_node_that_blocks(mesh):
    a, b, c = await nodes(mesh, "abc")
    reader = await Reader().as_agent(b, overflow=Overflow.BLOCK)
    fast = await Reader().as_agent(c)
    sender = await a.agent()
    began = mesh.now
    with silent(b):
        for number in range(100):
            await a.call(sender.publish, "rows.0", row(number), wait=False)
            await asyncio.sleep(0.01)
            assert node_of(a.network).agent_manager.groups.publisher.topic("rows.0").machine.held_bytes < 2 * WINDOW
    assert mesh.now - began < 1.1
    await mesh.until(lambda: len(reader.got) + reader.missed == 100, 10)
    assert fast.got == list(range(100))


@pytest.mark.parametrize("queue", [None, "savers"])
@directed
async def test_a_loop_that_never_waits_lets_its_own_node_handle_the_events(mesh, queue):
    (a,) = await nodes(mesh, "a")
    got = []
    agent = await a.agent(handler=lambda message: got.append(int(message.payload[-8:])))
    await a.call(agent.join_group, "rows.0", queue=queue)
    await Writer(a, 500, pause_s=0, wait=False).done
    assert len(got) > 450
    await mesh.until(lambda: got == list(range(500)), 1)


@directed
async def test_a_gap_is_reported_before_the_next_event_of_a_publisher_that_waits(mesh):
    (a,) = await nodes(mesh, "a")
    hung = await Reader(hangs=True).as_function(a)
    await Writer(a, 60, wait=False).done
    await a.call(a.network.topic("rows.0", bytes).publish, row(60))
    await asyncio.sleep(0.1)
    hung.gate.set()
    await mesh.until(lambda: hung.after_gaps == [60], 1)


@directed
async def test_a_first_event_does_not_wait_for_subscribers_to_connect_and_still_reaches_them(mesh):
    # In a mesh of more than eight nodes, subscribers connect to a publisher only once it has begun.
    *_, b, a = await nodes(mesh, "cdefghiba")
    reader = await Reader().as_function(b)
    with mesh.paused("f"):
        writer = Writer(a, 1, pause_s=0, wait=False)
        await writer.done
        await a.leave()
    assert writer.longest_s == 0
    assert reader.got == [0]


@pytest.mark.parametrize("size", [10, 20_000])
@directed
async def test_hung_queue_groups_cost_another_one_nothing(mesh, size):
    a, b = await nodes(mesh, "ab", window_bytes=4 * 1024 * 1024)
    # Together, these groups hold more unhandled events than a publisher that waits would allow.
    for number in range(5):
        await Reader(hangs=True).as_function(b, queue=f"hung-{number}")
    await Writer(a, 900, size=10, pause_s=0, wait=False).done
    fast = await Reader().as_function(b, queue="fast")
    await Writer(a, 20, size=size, wait=False).done
    await mesh.until(lambda: fast.got == list(range(20)), 1)


@directed
async def test_the_history_of_a_large_mesh_does_not_grow_for_a_publisher_that_never_waits(mesh):
    (a,) = await nodes(mesh, "a")
    history = node_of(a.network).agent_manager.groups.publisher.history
    history.spread_s = 4.0
    await Writer(a, 80, size=1024 * 1024, pause_s=0.04, wait=False).done
    assert len(history.frames_since("rows.0", 0)) < 40


@directed
async def test_the_receipt_of_a_message_that_a_queue_group_misses_fails(mesh):
    a, b = await nodes(mesh, "ab")
    await Reader(hangs=True).as_function(b, queue="savers")
    await Writer(a, 100, wait=False).done
    sender = await a.agent()
    receipt = await a.call(sender.publish, "rows.0", row(0), wait=False)
    with pytest.raises(zmesh.MessageFailed, match=r"overflow .*'savers'.*wait=False"):
        await a.call(receipt.handled)


@pytest.mark.parametrize("options", [{"overflow": Overflow.DROP_OLDEST}, {"queue": "savers", "durable": True}], ids=str)
@directed
async def test_durable_events_are_never_dropped(mesh, options):
    a, b = await nodes(mesh, "ab")
    hung = await Reader(hangs=True).as_function(b, **options)
    await asyncio.sleep(2)
    topic = a.network.topic("rows.0", bytes, wait=False)
    for number in range(60):
        await a.call(topic.publish, row(number), durable=True)
    await asyncio.sleep(1)
    hung.gate.set()
    await mesh.until(lambda: hung.got == list(range(60)), 10)


@pytest.mark.parametrize("overflow", DROPPING)
@pytest.mark.parametrize("form", [Reader.as_function, Reader.as_loop])
@directed
async def test_a_dropped_last_value_of_a_quiet_topic_follows_once(mesh, form, overflow):
    a, b = await nodes(mesh, "ab")
    reader = await form(Reader(hangs=True), b, overflow=overflow, last_values=True)
    quiet = a.network.topic("rows.quiet", bytes)
    await Writer(a, 60).done
    for number in (1001, 1002):
        await a.call(quiet.publish, row(number), retain=True)
    await Writer(a, 60).done
    await b.call(reader.gate.set)
    await asyncio.sleep(40)
    assert [number for number in reader.got if number > 1000] == [1002]


# -- mistakes ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"overflow": "block"}, "overflow='block' must be zmesh.Overflow.BLOCK, DROP_OLDEST or DROP_NEWEST"),
        ({"overflow": Overflow.FAIL}, "must be zmesh.Overflow.BLOCK"),
        ({"overflow": Overflow.BLOCK, "queue": "savers"}, "cannot be combined with queue="),
        ({"overflow": Overflow.DROP_OLDEST, "newest": True}, "cannot be combined with newest=True"),
    ],
)
@directed
async def test_a_subscription_refuses_an_overflow_without_effect(mesh, options, error):
    a = await mesh.node("a")
    for form in FORMS:
        with pytest.raises(UsageError, match=error):
            await form(Reader(), a, **options)


@directed
async def test_other_options_without_effect_are_refused(mesh):
    a = await mesh.node("a")
    agent = await a.agent(overflow=Overflow.DROP_OLDEST)
    with pytest.raises(UsageError, match="already drops"):
        await a.call(agent.join_group, "rows.0", overflow=Overflow.BLOCK)
    with pytest.raises(UsageError, match="no effect with durable=True"):
        await a.call(agent.publish, "rows.0", b"", wait=False, durable=True)
    with pytest.raises(UsageError, match="wait=5 must be True or False"):
        await a.call(agent.publish, "rows.0", b"", wait=5)
    with pytest.raises(UsageError, match="wait=None must be True or False"):
        a.network.topic("rows.0", wait=None)
