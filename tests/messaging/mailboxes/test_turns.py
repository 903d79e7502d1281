"""Which calls end a mailbox's turn, and how long the node then reads its sockets."""

from functools import partial
from types import SimpleNamespace

import pytest

from zmesh import MessagePriority
from zmesh.base.statistics import Counters
from zmesh.messaging.mailboxes.turns import CHECK_INTERVAL_S, Turns, TurnScheduler
from zmesh.messaging.protocol.backpressure import PriorityQueue

pytestmark = pytest.mark.computes


class TimedHandler:
    """The turns of one mailbox, on a clock that the test moves. ``scheduled`` has each pending delay and callback."""

    def __init__(self):
        self.now = 100.0
        self.scheduled = []
        self.statistics = Counters()
        loop = SimpleNamespace(call_later=self.call_later)
        waits = SimpleNamespace(record_stall=lambda now, late_s: None)
        scheduler = self.scheduler = TurnScheduler(loop, lambda: self.now, self.statistics, waits)
        scheduler.local = SimpleNamespace(next_record=1, charge_wait=lambda below, wait_s: None)
        self.turns = Turns(scheduler, PriorityQueue(), on_turn=lambda: None)

    def call_later(self, delay_s, callback):
        self.scheduled.append((delay_s, callback))
        return SimpleNamespace(cancel=lambda: None)

    def block(self, seconds):
        self.now += seconds

    def call(self, seconds):
        """Returns whether a call of this duration ends the turn."""
        self.turns.check_at = self.now + CHECK_INTERVAL_S
        self.block(seconds)
        return self.turns.check()

    def count_ticks_until_turn(self, during_tick=lambda: None):
        for count in range(1, 1000):
            during_tick()
            _, tick = self.scheduled.pop()
            tick()
            if not self.turns.is_held:
                return count
        pytest.fail("the mailbox gets no turn")


@pytest.mark.parametrize(("seconds", "ends_turn"), [(0.0015, False), (0.01, False), (0.049, False), (0.051, True)])
def test_a_first_slow_call_is_overlooked_below_50_ms(seconds, ends_turn):
    handler = TimedHandler()
    assert handler.call(seconds) is handler.turns.is_held is ends_turn


@pytest.mark.parametrize(("quick_calls", "pause_s", "ends_turn"), [(15, 2.0, True), (16, 0.5, True), (16, 1.5, False)])
def test_a_second_slow_call_ends_the_turn_within_16_calls_or_one_second(quick_calls, pause_s, ends_turn):
    handler = TimedHandler()
    handler.call(0.003)
    handler.turns.count_calls(quick_calls)
    handler.block(pause_s)
    assert handler.call(0.003) is ends_turn


def test_the_next_turn_begins_after_four_ticks_without_arrivals():
    handler = TimedHandler()
    handler.call(0.2)
    assert handler.count_ticks_until_turn() == 4


@pytest.mark.parametrize("counter", ["frames_received", "messages_delivered"])
def test_a_flood_is_read_only_for_as_long_as_the_call_took(counter):
    handler = TimedHandler()
    handler.call(0.205)

    def receive():
        handler.block(0.01)
        setattr(handler.statistics, counter, getattr(handler.statistics, counter) + 1)

    assert handler.count_ticks_until_turn(receive) == 20 + 4


@pytest.mark.parametrize(("step_s", "gap_s"), [(0.01, 0.01), (2.0, 0.05)])
def test_a_call_that_may_block_after_an_await_delays_the_next_by_at_most_50_ms(step_s, gap_s):
    handler = TimedHandler()
    handler.turns.run_step(lambda _: handler.block(step_s), None)
    handler.count_ticks_until_turn()
    handler.turns.hold_if_about_to_block()
    ((delay_s, _),) = handler.scheduled
    assert delay_s == pytest.approx(gap_s)


@pytest.mark.parametrize(("seconds", "is_late"), [(0.0015, False), (0.2, True)])
def test_a_call_that_may_only_have_waited_does_not_end_the_turn(seconds, is_late):
    handler = TimedHandler()
    handler.turns.check_at = handler.now + CHECK_INTERVAL_S
    handler.block(seconds)
    assert (handler.turns.may_have_blocked(), handler.turns.is_held) == (is_late, False)


class CountingQueue(PriorityQueue):
    visits = 0

    def __iter__(self):
        self.visits += 1
        return super().__iter__()


def test_choosing_a_turn_does_not_visit_the_other_held_mailboxes():
    handler = TimedHandler()
    queue = CountingQueue()
    order = []
    mailboxes = [Turns(handler.scheduler, queue, on_turn=partial(order.append, number)) for number in range(200)]
    for turns in mailboxes:
        handler.scheduler.add(turns)
    mailboxes[150].prioritize(MessagePriority.HIGH)
    mailboxes[199].prioritize(MessagePriority.CRITICAL)
    while handler.scheduled:
        _, tick = handler.scheduled.pop()
        tick()
    assert order == [199, 150, *range(150), *range(151, 199)]
    assert queue.visits == len(mailboxes)
