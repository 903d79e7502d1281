"""Messages that any of several agents may have: what their sender keeps, and what a receiver leaves alone."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zmesh.messaging.protocol.durable.effects import (
    DeleteMessages,
    DeliverSpan,
    ReceivedSpan,
    ReceiverEffect,
    RemovalCause,
    SentSpan,
    SequenceKey,
    parts_in,
)
from zmesh.messaging.protocol.durable.receiver import DurableReceiver
from zmesh.messaging.protocol.durable.sender import DurableSender
from zmesh.messaging.protocol.durable.work_queue import (
    ABSENT_S,
    AbsenceTracker,
    AssignedWork,
    Reachability,
    WorkBacklog,
    ranges_of,
)

AGENT = 7
SEQUENCE = SequenceKey(b"j" * 16, AGENT, 1)


def span(first: int, last: int, agent: int = AGENT) -> SentSpan:
    return SentSpan(agent, 1, first, last)


# -- the sender --------------------------------------------------------------------------------------------------------


def test_spans_are_kept_until_all_of_them_has_ended() -> None:
    work = AssignedWork()
    for each in (span(1, 4), span(5, 8), span(9, 12)):
        work.mark_stored(each, "b")
    assert work.pop_ended(AGENT, 1, 6) == [span(1, 4)]
    assert (work.first_unfinished(span(5, 8)), work.first_unfinished(span(9, 12))) == (7, 9)
    assert work.sequences() == [(AGENT, 1, 12)]
    assert work.spans_after(AGENT, 1, 8) == [span(9, 12)], "the node had said that it has this"
    assert work.remove(span(5, 8)) == "b"
    assert work.pop_ended(AGENT, 1, 12) == [span(9, 12)]
    assert (work.sequences(), work.pop_ended(AGENT, 1, 12)) == ([], [])


def test_an_agent_is_waited_for_longer_if_its_node_may_only_be_cut_off() -> None:
    absences = AbsenceTracker(silent_s=10.0)
    for now, reachability, is_over in (
        (0.0, Reachability.SILENT, False),
        (9.9, Reachability.SILENT, False),
        (10.0, Reachability.SILENT, True),
        (11.0, Reachability.PRESENT, False),
        (12.0, Reachability.ABSENT, False),
        (12.0 + ABSENT_S, Reachability.ABSENT, True),
    ):
        assert absences.must_reassign(now, AGENT, reachability) is is_over


def test_a_members_room_follows_its_speed_in_this_period_and_the_last() -> None:
    work = WorkBacklog(lambda _: 1)
    work.reserve(AGENT, 1)
    rooms = [work.room(AGENT)]
    for finished in (10, 3, 0, 5000):
        work.update_prefetch()
        work.finished[AGENT] += finished
        rooms.append(work.room(AGENT))
    assert rooms == [1, 19, 19, 5, 4095]


# -- the receiver ------------------------------------------------------------------------------------------------------


@pytest.fixture
def machine() -> DurableReceiver:
    """It has the messages 1 to 5, and 6 to 10."""
    machine = DurableReceiver(random.Random(1))
    machine.restore(0.0, {SEQUENCE: 10}, [ReceivedSpan(SEQUENCE, 1, 5, 5), ReceivedSpan(SEQUENCE, 6, 10, 10)])
    return machine


def handed_out(effects: tuple[ReceiverEffect, ...]) -> list[tuple[int, int]]:
    return [(effect.span.first, effect.span.last) for effect in effects if isinstance(effect, DeliverSpan)]


def moved(effects: tuple[ReceiverEffect, ...]) -> list[tuple[int, int]]:
    deleted = [each for each in effects if isinstance(each, DeleteMessages) and each.cause is RemovalCause.MOVED]
    return [(span.first, span.last) for each in deleted for span in each.spans]


def always(_: ReceivedSpan) -> bool:
    return True


def test_nothing_is_delivered_before_the_sender_has_said_what_is_left(machine: DurableReceiver) -> None:
    assert machine.suspend(0.0, SEQUENCE, 10.0)
    assert machine.serve(0.0, AGENT, 1) == ()
    effects = machine.keep_assigned(1.0, SEQUENCE, 10, [(4, 7)], always)
    assert (moved(effects), handed_out(effects)) == ([(1, 3), (8, 10)], [(4, 5)])
    assert machine.last_ended(SEQUENCE) == 3


def test_a_sender_that_does_not_answer_is_not_waited_for(machine: DurableReceiver) -> None:
    machine.suspend(0.0, SEQUENCE, 10.0)
    machine.serve(0.0, AGENT, 1)
    assert machine.handle_timeout(9.9) == ()
    assert handed_out(machine.handle_timeout(10.0)) == [(1, 5)]


def test_a_handler_finishes_what_it_has_and_gets_nothing_more_of_that_span(machine: DurableReceiver) -> None:
    (handing_out,) = machine.serve(0.0, AGENT, 1)
    assert isinstance(handing_out, DeliverSpan)
    assert moved(machine.keep_assigned(1.0, SEQUENCE, 10, [], always)) == [(6, 10)]
    effects = machine.handled(2.0, handing_out.span, 1)
    assert (moved(effects), handed_out(effects)) == ([(2, 5)], [])
    assert machine.last_ended(SEQUENCE) == 10


@pytest.mark.parametrize("last_started", [0, 1, 3])
def test_shortened_delivery_drops_its_reassigned_rest_although_the_sender_stays_silent(
    machine: DurableReceiver, last_started: int
) -> None:
    (handing_out,) = machine.serve(0.0, AGENT, 1)
    machine.keep_assigned(1.0, SEQUENCE, 10, [(5, 10)], always)
    machine.suspend(2.0, SEQUENCE, 10.0)
    machine.shorten(handing_out.span, last_started)
    assert moved(machine.handle_timeout(2.0)) == [(last_started + 1, 4)]
    if last_started:
        effects = machine.failed(3.0, handing_out.span._replace(last=last_started), "an error")
        assert moved(effects)[0] == (1, 1)
    assert handed_out(machine.handle_timeout(12.0)) == [(5, 5)]


def test_messages_that_are_this_node_s_alone_stay(machine: DurableReceiver) -> None:
    effects = machine.keep_assigned(0.0, SEQUENCE, 10, [], lambda span: span.first > 5)
    assert moved(effects) == [(6, 10)]
    assert handed_out(machine.serve(0.0, AGENT, 1)) == [(1, 5)]


NUMBERS = st.integers(1, 30)
SPANS = st.lists(st.tuples(NUMBERS, st.integers(0, 5)), max_size=6).map(
    lambda some: [span(first, first + more) for first, more in some]
)


@given(NUMBERS, st.integers(0, 20), SPANS)
def test_numbers_are_cut_where_the_ranges_begin_and_end(first: int, more: int, spans: list[SentSpan]) -> None:
    ranges = ranges_of(spans)
    wanted = {number for each in spans for number in range(each.first, each.last + 1)}
    parts = list(parts_in(first, first + more, ranges))
    numbers = [(number, is_in) for begin, end, is_in in parts for number in range(begin, end + 1)]
    assert numbers == [(number, number in wanted) for number in range(first, first + more + 1)]


# -- borders, and what comes late --------------------------------------------------------------------------------------


def test_a_late_ack_takes_back_nothing_that_has_ended() -> None:
    work = AssignedWork()
    work.mark_stored(span(1, 8), "b")
    assert work.pop_ended(AGENT, 1, 6) == work.pop_ended(AGENT, 1, 3) == []
    assert (work.first_unfinished(span(1, 8)), work.spans_after(AGENT, 1, 7)) == (7, [span(1, 8)])
    work.remove(span(1, 8))
    assert (work.first_unfinished(span(1, 8)), span(1, 8) in work) == (1, False)


def test_an_absence_starts_again_for_an_agent_that_had_no_work_meanwhile() -> None:
    absences = AbsenceTracker(silent_s=1.0)
    for agent in (1, 2):
        assert not absences.must_reassign(0.0, agent, Reachability.ABSENT)
    absences.keep_only([1])
    assert [absences.must_reassign(1.0, agent, Reachability.ABSENT) for agent in (1, 2)] == [True, False]


def test_ranges_that_touch_are_joined() -> None:
    assert ranges_of([span(3, 4), span(1, 2), span(6, 9), span(7, 7)]) == [(1, 4), (6, 9)]


def test_a_sender_knows_what_is_out_and_whether_all_has_left() -> None:
    machine = DurableSender()
    machine.append(0.0, [(span(2, 3), 10, None)])
    assert (machine.is_all_acked(AGENT), machine.is_out(AGENT, 1, 2)) == (False, False)
    machine.set_location(0.0, AGENT, "b")
    assert [machine.is_out(AGENT, 1, number) for number in range(1, 5)] == [False, True, True, False]
    assert not machine.is_all_acked(AGENT)
    machine.acked(0.0, "b", [(AGENT, 1, 3)])
    assert machine.is_all_acked(AGENT)


def test_nothing_that_was_stored_before_a_restart_is_fresh() -> None:
    machine = DurableSender()
    machine.restore(0.0, [(span(1, 1), 10, None)], {})
    machine.append(0.0, [(span(2, 2), 10, None)])
    assert (machine.is_unsent(span(1, 1)), machine.is_unsent(span(2, 2))) == (False, True)


def test_a_sender_speaks_of_messages_up_to_its_last_one_and_of_no_later_ones() -> None:
    machine = DurableReceiver(random.Random(1))
    machine.restore(0.0, {SEQUENCE: 2}, [ReceivedSpan(SEQUENCE, number, number, number) for number in (1, 2)])
    assert moved(machine.keep_assigned(0.0, SEQUENCE, 1, [], always)) == [(1, 1)]


def test_the_rest_of_a_span_whose_handler_fails_is_cut_too(machine: DurableReceiver) -> None:
    (handing_out,) = machine.serve(0.0, AGENT, 1)
    machine.keep_assigned(1.0, SEQUENCE, 10, [(4, 10)], always)
    assert machine.last_ended(SEQUENCE) == 0
    assert moved(machine.failed(2.0, handing_out.span, "not now")) == [(1, 1), (2, 3)]


def test_what_is_left_of_a_span_keeps_its_expiry_and_is_counted_first() -> None:
    machine = DurableReceiver(random.Random(1))
    machine.restore(0.0, {SEQUENCE: 5}, [ReceivedSpan(SEQUENCE, 1, 5, 5, expires_at=9.0)])
    machine.keep_assigned(0.0, SEQUENCE, 5, [(2, 2), (4, 4)], always)
    (handing_out,) = machine.serve(0.0, AGENT, 1)
    assert (handing_out.span.first, handing_out.must_record_attempt) == (2, True)
    assert machine.handle_timeout(9.0) == (
        DeleteMessages((ReceivedSpan(SEQUENCE, 4, 4, 5, 9.0),), RemovalCause.EXPIRED),
    )


def test_a_second_suspension_lasts_its_whole_time(machine: DurableReceiver) -> None:
    for now in (0.0, 5.0):
        machine.suspend(now, SEQUENCE, 10.0)
    machine.serve(5.0, AGENT, 1)
    assert (machine.handle_timeout(10.0), handed_out(machine.handle_timeout(15.0))) == ((), [(1, 5)])


def test_a_sequence_is_suspended_while_a_handler_has_its_last_span_and_not_when_it_is_empty() -> None:
    machine = DurableReceiver(random.Random(1))
    machine.restore(0.0, {SEQUENCE: 5}, [ReceivedSpan(SEQUENCE, 1, 5, 5)])
    (handing_out,) = machine.serve(0.0, AGENT, 1)
    assert machine.suspend(0.0, SEQUENCE, 10.0)
    machine.handled(0.0, handing_out.span, 5)
    assert not machine.suspend(0.0, SEQUENCE, 10.0)


def test_a_span_that_is_left_whole_stays_and_one_that_has_expired_does_not_return() -> None:
    machine = DurableReceiver(random.Random(1))
    spans = [ReceivedSpan(SEQUENCE, 1, 1, 1), ReceivedSpan(SEQUENCE, 2, 3, 3, expires_at=1.0)]
    machine.restore(0.0, {SEQUENCE: 3}, spans)
    machine.handle_timeout(1.0)
    assert machine.keep_assigned(2.0, SEQUENCE, 3, [(1, 2)], always) == ()
    assert handed_out(machine.serve(2.0, AGENT, 1)) == [(1, 1)]
