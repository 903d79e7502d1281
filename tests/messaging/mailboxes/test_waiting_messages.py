"""The task of a handler that has returned takes the next waiting message, and no handler can tell."""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import weakref

import numpy as np
import pytest

from tests.messaging.mailboxes.test_mailbox import WAITS, Bench, number_of
from tests.support.real_meshes import until
from zmesh.base.model import Overflow
from zmesh.messaging.protocol.loss_log import LossCause

pytestmark = pytest.mark.computes
USER = contextvars.ContextVar("user", default=0)
FILLERS = [b"", b"", b""]  # After these, the node knows how many references an unused task has.


class Scripted(Bench):
    """Each handler suspends once, and then runs the action that its payload names."""

    def __init__(self, concurrency=1):
        super().__init__(Overflow.BLOCK, is_read=False, limit=1000, concurrency=concurrency)
        self.actions = {}
        self.numbers = []
        self.task_names = []

    async def handle(self, message):
        self.numbers.append(number_of(message))
        self.task_names.append(asyncio.current_task().get_name())
        await asyncio.sleep(0)
        self.handled += 1
        self.actions.get(message.payload, lambda: None)()

    async def drain(self):
        await until(lambda: not (self.mailbox.queued or self.mailbox.running), "all messages are handled")
        self.check()

    def watch(self, number):
        outcomes = []
        origin = self.sources[0][0].origin
        self.watched.add(origin, number, lambda outcome, _: outcomes.append(outcome))
        return outcomes


def on_both_loops(test):
    def run(loop, **arguments):
        with asyncio.Runner(loop_factory=pytest.importorskip(loop).new_event_loop) as runner:
            runner.run(test(**arguments))

    loop = inspect.Parameter("loop", inspect.Parameter.POSITIONAL_OR_KEYWORD)
    run.__signature__ = inspect.Signature([loop, *inspect.signature(test).parameters.values()])
    return pytest.mark.parametrize("loop", ["asyncio", "uvloop"])(run)


@pytest.mark.parametrize(("concurrency", "most_tasks"), [(1, 3), (10_000, 200)])
@on_both_loops
async def test_few_tasks_handle_the_messages_of_all_senders_in_order(concurrency, most_tasks):
    async with Scripted(concurrency) as bench:
        bench.mailbox.pause()
        for sender in (0, 1, 0):
            await bench.deliver(sender, [b""] * 300)
        bench.mailbox.resume([])
        await bench.drain()
        assert bench.numbers == list(range(1, 901))
        assert len(set(bench.task_names)) <= most_tasks


@on_both_loops
async def test_the_tasks_that_one_long_tick_has_added_end_again():
    async with Scripted(10_000) as bench:
        await bench.deliver(0, [b""] * 6000)
        bench.now += 0.08
        running = []
        while bench.mailbox.queued:
            await asyncio.sleep(0)
            running.append(bench.mailbox.running)
        assert max(running) > 400
        assert running[-5] < 100
        await bench.drain()


@on_both_loops
async def test_a_brief_stall_adds_no_tasks():
    async with Scripted(10_000) as bench:
        await bench.deliver(0, [b""] * 1000)
        bench.now += 0.006
        await bench.drain()
        assert len(set(bench.task_names)) <= 200


@pytest.mark.parametrize("trace", ["reference", "weak reference", "callback", "variable", "cancellation"])
@on_both_loops
async def test_a_task_that_a_handler_has_kept_or_changed_gets_no_other_message(trace):
    kept = []
    async with Scripted() as bench:
        bench.actions[b"keeps"] = {
            "reference": lambda: kept.append(asyncio.current_task()),
            "weak reference": lambda: kept.append(weakref.ref(asyncio.current_task(), id)),
            "callback": lambda: asyncio.current_task().add_done_callback(id),
            "variable": lambda: USER.set(1),
            "cancellation": lambda: asyncio.current_task().cancel(),
        }[trace]
        await bench.deliver(0, [*FILLERS, b"", b"keeps", b"", b""])
        await bench.drain()
        before, keeping, after, last = bench.task_names[-4:]
        assert before == keeping != after == last


@on_both_loops
async def test_a_variable_whose_values_cannot_be_compared_stops_no_handler():
    USER.set(np.zeros(2))
    async with Scripted() as bench:
        bench.actions[b"sets"] = lambda: USER.set(np.ones(2))
        await bench.deliver(0, [b"sets"] * 6)
        await bench.drain()
        assert len(set(bench.task_names)) == 6


@on_both_loops
async def test_each_message_has_its_own_outcome():
    async with Scripted() as bench:
        bench.actions[b"fails"] = lambda: 1 / 0
        outcomes = [bench.watch(number) for number in (5, 6, 7)]
        await bench.deliver(0, [*FILLERS, b"", b"", b"fails", b"", b""])
        await bench.drain()
        assert outcomes == [["handled"], [LossCause.HANDLER_ERROR], ["handled"]]
        assert len(set(bench.task_names[-5:])) == 1


@on_both_loops
async def test_an_urgent_message_overtakes_and_an_expired_one_is_dropped():
    async with Scripted() as bench:
        bench.actions[b"lingers"] = lambda: setattr(bench, "now", 10.0)
        await bench.deliver(0, [*FILLERS, *[b""] * 30, b"lingers"])
        await bench.deliver(0, [b""], ttl=True)
        for _ in range(10):
            await asyncio.sleep(0)
        await bench.deliver(0, [b""], priority=2)
        begun = len(bench.numbers)
        await bench.drain()
        assert bench.numbers.index(36) <= begun
        assert (35 in bench.numbers, bench.statistics.lost_expired) == (False, 1)


@on_both_loops
async def test_a_paused_mailbox_begins_no_message():
    async with Scripted() as bench:
        bench.actions[b"pauses"] = bench.mailbox.pause
        await bench.deliver(0, [*FILLERS, b"", b"pauses", b"", b""])
        await until(lambda: bench.handled >= 5 and not bench.mailbox.running, "the handler has returned")
        assert (bench.numbers[-1], bench.mailbox.queued) == (5, 2)
        bench.check()


class Gated(Bench):
    """The tasks are in the middle of a long batch, and each handler waits until the test releases it."""

    def __init__(self, concurrency=1):
        super().__init__(Overflow.BLOCK, is_read=False, limit=1000, concurrency=concurrency)

    async def __aenter__(self):
        await self.deliver(0, [WAITS] * 20)
        for _ in range(10):
            await self.finish(0)
        return self


@on_both_loops
async def test_each_handled_message_counts_as_progress():
    async with Gated() as bench:
        bench.mailbox.sweep(0.0)
        assert bench.mailbox.sweep(20.0) == 20.0
        await bench.finish(0)
        assert bench.mailbox.sweep(40.0) == 0.0


@on_both_loops
async def test_each_handled_message_gives_durable_messages_a_turn():
    handled_counts = []
    async with Gated() as bench:
        bench.mailbox.backlog.call_when_ready(lambda: handled_counts.append(bench.handled))
        await bench.finish(0)
        assert handled_counts == [11]


@on_both_loops
async def test_a_handler_is_found_only_by_its_current_message():
    async with Gated() as bench:
        origin = bench.sources[0][0].origin
        for current in (11, 12):
            assert [number for number in range(21) if bench.mailboxes.handlers.find(origin, number)] == [current]
            await bench.finish(0)


@on_both_loops
async def test_a_running_message_is_charged_to_its_own_sender():
    async with Gated() as bench:
        await bench.deliver(1, [WAITS])
        for _ in range(10):
            await bench.finish(0)
        buffered = bench.buffered_bytes.by_window
        assert [credit.held + buffered.get(credit, 0) for _, credit in bench.sources] == [0, 100]


@on_both_loops
async def test_the_position_returns_to_a_batch_that_an_urgent_message_has_overtaken():
    async with Gated(concurrency=2) as bench:
        await bench.deliver(0, [WAITS], priority=2)
        for position in (20, 0):
            await bench.finish(0)
            assert bench.mailbox.calls.position == position


class Prefetching(Scripted):
    """Its batch handler takes two more messages once it is offered enough, and then waits within the second."""

    def __init__(self):
        super().__init__()
        self.mailbox.runner.task_reuse.batch_handler = self.handle_batch
        self.prefetched = None

    async def handle_batch(self, message, prefetched):
        await self.handle(message)
        if self.prefetched is None and len(prefetched) > 4:
            self.prefetched = prefetched
            self.numbers += [number_of(prefetched.popleft()) for _ in range(2)]
            self.handled += 2
            self.gates.append(asyncio.get_running_loop().create_future())
            await self.gates[-1]

    async def begin(self):
        await self.deliver(0, [b""] * 20)
        while self.prefetched is None:  # noqa: ASYNC110 - The test must continue before the prefetch times out.
            await asyncio.sleep(0)
        return self.numbers[-1]


@pytest.mark.parametrize("change", ["pause", "resume", "take", "return", "close", "policy", "urgent", "time"])
@on_both_loops
async def test_a_change_of_the_backlog_first_takes_the_prefetched_messages_back(change):
    async with Prefetching() as bench:
        mailbox = bench.mailbox
        origin = bench.sources[0][0].origin
        running = await bench.begin()
        if change == "urgent":
            await bench.deliver(1, [b""], priority=2)
        elif change == "policy":
            bench.mailboxes.policy_changed()
        elif change == "time":
            await until(lambda: not bench.prefetched, "the prefetch has ended")
        elif change == "take":
            assert [number_of(each) for each in mailbox.take_waiting()] == list(range(running + 1, 21))
        else:
            actions = {"resume": lambda: mailbox.resume([]), "return": lambda: mailbox.return_queued(origin, 1)}
            actions.get(change, getattr(mailbox, change, None))()
        assert not bench.prefetched
        assert min(bench.mailboxes.handlers.open_among(origin, range(21))) == running
        await bench.finish(0)
        mailbox.resume([])
        await until(lambda: not (mailbox.queued or mailbox.running), "all messages are handled")
        rest = [] if change in ("take", "close") else list(range(running + 1, 21))
        assert bench.numbers == [*range(1, running + 1), *([21] if change == "urgent" else []), *rest]
        assert [credit.held for _, credit in bench.sources] == [0, 0]
