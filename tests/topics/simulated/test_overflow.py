"""Subscribers choose with ``overflow=``, and publishers with ``wait=False``, between waiting and dropping."""

import asyncio
from functools import partial

import pytest

import zmesh
from tests.support import directed as support
from zmesh import Overflow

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


async def nodes(mesh, names):
    """Start one node for each distinct letter."""
    started = {name: await mesh.node(name, window_bytes=WINDOW) for name in dict.fromkeys(names)}
    await asyncio.sleep(2)
    return [started[name] for name in names]


def dropped(node):
    return node.network.statistics().lost_overflow


# -- BLOCK -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("places", ["abc", "abb", "aaa"])
@directed
async def test_publishers_wait_for_a_hung_subscriber_that_blocks(mesh, places, form):
    a, b, c = await nodes(mesh, places)
    hung = await form(Reader(hangs=True), b, overflow=Overflow.BLOCK)
    fast = await Reader().as_function(c)
    writer = Writer(a)
    await asyncio.sleep(60)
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


@pytest.mark.parametrize("topics", [10, 300])
@pytest.mark.parametrize("places", ["abc", "aaa"])
@directed
async def test_the_backlog_of_a_blocking_subscriber_is_bounded_on_many_topics(mesh, places, topics):
    a, b, c = await nodes(mesh, places)
    hung = await Reader(hangs=True).as_function(b, overflow=Overflow.BLOCK)
    await Reader().as_function(c)
    writer = Writer(a, 700, topics=topics)
    await asyncio.sleep(40)
    assert writer.sent * ROW_BYTES < 12 * WINDOW
    hung.gate.set()
    await mesh.until(lambda: len(hung.got) == 700, 20)
    assert sorted(hung.got) == list(range(700))


# -- DROP_OLDEST and DROP_NEWEST ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("overflow", DROPPING)
@pytest.mark.parametrize("places", ["ab", "aa"])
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
    await Writer(a, 600).done
    await asyncio.sleep(5)
    assert slow.got == sorted(set(slow.got))
    assert len(slow.after_gaps) > 2
    assert slow.after_gaps == slow.first_rows_after_gaps
    assert len(slow.got) + dropped(b) == 600


# -- wait=False --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("options", [{}, {"overflow": Overflow.BLOCK}, {"queue": "savers"}], ids=str)
@pytest.mark.parametrize("places", ["abc", "abb", "aaa"])
@directed
async def test_a_publisher_that_does_not_wait_costs_a_fast_subscriber_nothing(mesh, places, options):
    a, b, c = await nodes(mesh, places)
    hung = await Reader(hangs=True).as_function(b, **options)
    fast = await Reader().as_function(c)
    writer = Writer(a, wait=False)
    await writer.done
    await asyncio.sleep(10)
    hung.gate.set()
    await asyncio.sleep(2)
    assert writer.longest_s == 0
    assert fast.got == list(range(200))
    assert hung.got == sorted(set(hung.got))
    assert len(hung.got) < MAX_KEPT_ROWS
    assert len(hung.got) + sum(map(dropped, {a, b})) == 200
