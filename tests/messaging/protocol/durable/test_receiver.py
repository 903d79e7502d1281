"""The receiver's machine: docs/design/04-durable-messages.md, and docs/spec/07-durable.md, section 2."""

from __future__ import annotations

import random
from collections.abc import Iterable

import pytest

from zmesh.errors import InternalError
from zmesh.messaging.protocol.durable.effects import (
    AckStored,
    DeleteMessages,
    DeliverSpan,
    Gap,
    MakeDeadLetter,
    ReceivedSpan,
    ReceiverEffect,
    RemovalCause,
    SequenceKey,
    parts_by_attempts,
)
from zmesh.messaging.protocol.durable.receiver import ATTEMPTS, RETRY, SUSPECTED_AT_START, UNDO_WAIT_S, DurableReceiver

AGENT = 7
SEQUENCE = SequenceKey(b"j" * 16, AGENT, 1)


def check_new(machine: DurableReceiver, number: int, after: int, sequence: SequenceKey = SEQUENCE) -> str:
    """What the machine says of one message."""
    new = machine.accept_new(sequence, number, number, after)
    return "gap" if new is None else "new" if new == number else "duplicate"


def batched(
    machine: DurableReceiver, number: int, after: int, sequence: SequenceKey = SEQUENCE
) -> tuple[SequenceKey, int | None]:
    """The same, as ``answers`` wants it."""
    return sequence, machine.accept_new(sequence, number, number, after)


def handled(machine: DurableReceiver, now: float, span: ReceivedSpan) -> tuple[ReceiverEffect, ...]:
    return machine.handled(now, span, span.last)


class Half:
    """Random numbers that are all 0.5."""

    def random(self) -> float:
        return 0.5


def new_machine() -> DurableReceiver:
    return DurableReceiver(Half())


@pytest.fixture
def machine() -> DurableReceiver:
    return new_machine()


def row(
    number: int, sequence: SequenceKey = SEQUENCE, expires_at: float | None = None, attempts: int = 0
) -> ReceivedSpan:
    return ReceivedSpan(sequence, number, number, number, expires_at, attempts)


def keep(machine: DurableReceiver, *rows: ReceivedSpan, now: float = 0.0) -> tuple[ReceiverEffect, ...]:
    for each in rows:
        assert check_new(machine, each.first, 0, each.sequence) == "new"
    return machine.stored(now, rows)


def handed_out(effects: Iterable[ReceiverEffect]) -> list[int]:
    return [effect.span.first for effect in effects if isinstance(effect, DeliverSpan)]


def run_until_it_does(machine: DurableReceiver, limit: int = 100) -> tuple[float, tuple[ReceiverEffect, ...]]:
    """Let time pass until there is an effect."""
    for _ in range(limit):
        deadline = machine.next_deadline()
        assert deadline is not None
        if effects := machine.handle_timeout(deadline):
            return deadline, effects
    raise AssertionError("nothing happens")


# -- what comes --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("number", "after", "verdict"),
    [
        (5, 0, "duplicate"),
        (4, 3, "duplicate"),
        (6, 5, "new"),
        (9, 4, "new"),
        (6, 0, "new"),
        (7, 6, "gap"),
        (9, 8, "gap"),
    ],
)
def test_a_message_is_new_a_duplicate_or_behind_a_gap(
    machine: DurableReceiver, number: int, after: int, verdict: str
) -> None:
    machine.restore(0.0, {SEQUENCE: 5}, [])
    assert check_new(machine, number, after) == verdict
    assert (machine.duplicates, machine.gaps) == (verdict == "duplicate", verdict == "gap")


def test_a_message_found_new_counts_before_its_commit(machine: DurableReceiver) -> None:
    assert [check_new(machine, n, n - 1) for n in (1, 2, 2, 4)] == ["new", "new", "duplicate", "gap"]


def test_sequences_know_nothing_of_each_other(machine: DurableReceiver) -> None:
    others = [SEQUENCE._replace(priority=2), SEQUENCE._replace(to_agent=8), SEQUENCE._replace(journal_id=b"k" * 16)]
    assert [check_new(machine, 1, 0, sequence) for sequence in (SEQUENCE, *others)] == ["new"] * 4


def test_a_message_that_expired_at_the_sender_does_not_stop_the_next(machine: DurableReceiver) -> None:
    assert check_new(machine, 1, 0) == "new"
    assert check_new(machine, 3, 1) == "new"


def test_each_sequence_of_a_batch_is_answered_once_with_what_is_committed(machine: DurableReceiver) -> None:
    other = SEQUENCE._replace(priority=2)
    checked = [batched(machine, n, n - 1, sequence) for n in (1, 2) for sequence in (SEQUENCE, other)]
    machine.stored(0.0, [row(1), row(1, other), row(2), row(2, other)])
    assert machine.answers(checked) == (AckStored(SEQUENCE, 2), AckStored(other, 2))


def test_a_duplicate_is_acknowledged_again(machine: DurableReceiver) -> None:
    keep(machine, row(1), row(2))
    assert machine.answers([batched(machine, 1, 0)]) == (AckStored(SEQUENCE, 2),)


def test_a_duplicate_of_what_is_not_committed_acknowledges_nothing(machine: DurableReceiver) -> None:
    check_new(machine, 1, 0)
    assert machine.answers([batched(machine, 1, 0)]) == (AckStored(SEQUENCE, 0),)


def test_a_gap_is_reported_once(machine: DurableReceiver) -> None:
    keep(machine, row(1))
    first, second = [batched(machine, n, n - 1) for n in (5, 6)]
    assert machine.answers([first]) == (Gap(SEQUENCE, 1),)
    assert machine.answers([second]) == ()


def test_after_the_sender_began_again_the_next_gap_is_reported(machine: DurableReceiver) -> None:
    keep(machine, row(1))
    machine.answers([batched(machine, 5, 4)])
    check_new(machine, 1, 0)
    assert machine.answers([batched(machine, 5, 4)]) == (Gap(SEQUENCE, 1),)


def test_a_gap_in_a_sequence_of_which_nothing_is_known(machine: DurableReceiver) -> None:
    checked = [batched(machine, 5, 4)]
    assert machine.answers(checked) == (Gap(SEQUENCE, 0),)


# -- commits that fail -------------------------------------------------------------------------------------------------


def test_a_message_that_could_not_be_stored_is_new_when_it_comes_again(machine: DurableReceiver) -> None:
    keep(machine, row(1))
    assert [check_new(machine, n, n - 1) for n in (2, 3)] == ["new", "new"]
    machine.undo(0.0, [row(2), row(3)])
    assert check_new(machine, 3, 2) == "gap"
    assert check_new(machine, 2, 1) == "new"


def test_the_sender_is_asked_a_second_later_to_begin_again(machine: DurableReceiver) -> None:
    check_new(machine, 1, 0)
    machine.undo(0.0, [row(1)])
    assert machine.answers([batched(machine, 2, 1)]) == ()
    assert machine.next_deadline() == UNDO_WAIT_S
    assert machine.handle_timeout(UNDO_WAIT_S) == (Gap(SEQUENCE, 0),)


def test_the_sender_is_not_asked_when_it_has_begun_again_meanwhile(machine: DurableReceiver) -> None:
    check_new(machine, 1, 0)
    machine.undo(0.0, [row(1)])
    keep(machine, row(1))
    assert machine.handle_timeout(UNDO_WAIT_S) == ()


def test_messages_checked_after_a_failed_one_are_undone_with_it(machine: DurableReceiver) -> None:
    for number in (1, 2, 3):
        check_new(machine, number, number - 1)
    machine.stored(0.0, [row(1)])
    machine.undo(0.0, [row(2)])
    with pytest.raises(InternalError, match="before earlier messages"):
        machine.stored(0.0, [row(3)])
    machine.undo(0.0, [row(3)])
    assert check_new(machine, 2, 1) == "new"


def test_a_message_that_was_never_checked_cannot_be_stored(machine: DurableReceiver) -> None:
    check_new(machine, 1, 0)
    with pytest.raises(InternalError):
        machine.stored(0.0, [row(2)])


# -- handing out -------------------------------------------------------------------------------------------------------


def test_the_head_of_a_sequence_is_delivered_and_the_next_when_it_succeeded(machine: DurableReceiver) -> None:
    machine.serve(0.0, AGENT, 5)
    assert keep(machine, row(1), row(2)) == (DeliverSpan(row(1), 1, must_record_attempt=False),)
    assert handled(machine, 1.0, row(1)) == (
        DeleteMessages((row(1),), RemovalCause.HANDLED),
        DeliverSpan(row(2), 1, False),
    )
    assert handled(machine, 2.0, row(2)) == (DeleteMessages((row(2),), RemovalCause.HANDLED),)


def test_a_message_waits_for_its_agent(machine: DurableReceiver) -> None:
    assert keep(machine, row(1)) == ()
    assert handed_out(machine.serve(0.0, AGENT, 1)) == [1]


def test_an_agent_takes_as_many_at_once_as_it_has_slots(machine: DurableReceiver) -> None:
    machine.serve(0.0, AGENT, 2)
    sequences = [SEQUENCE._replace(journal_id=bytes([n]) * 16) for n in range(3)]
    assert len(keep(machine, *(row(1, sequence) for sequence in sequences))) == 2
    assert handled(machine, 0.0, row(1, sequences[0]))[1:] == (DeliverSpan(row(1, sequences[2]), 1, False),)


def test_higher_priorities_are_delivered_first_and_sequences_round_robin(machine: DurableReceiver) -> None:
    high, other = SEQUENCE._replace(priority=3), SEQUENCE._replace(journal_id=b"k" * 16)
    keep(machine, row(1), row(2), row(1, other), row(1, high), row(2, high))
    order, effects = [], machine.serve(0.0, AGENT, 1)
    while effects:
        (given,) = [effect.span for effect in effects if isinstance(effect, DeliverSpan)] or [None]
        if given is None:
            break
        order.append((given.sequence, given.first))
        effects = handled(machine, 0.0, given)
    assert order == [(high, 1), (high, 2), (SEQUENCE, 1), (other, 1), (SEQUENCE, 2)]


def test_a_message_stays_delivered_when_its_agent_goes_away(machine: DurableReceiver) -> None:
    machine.serve(0.0, AGENT, 1)
    keep(machine, row(1), row(2))
    assert machine.serve(0.0, AGENT, 0) == ()
    assert machine.serve(0.0, AGENT, 1) == ()
    machine.serve(0.0, AGENT, 0)
    assert handed_out(handled(machine, 0.0, row(1))) == []
    assert handed_out(machine.serve(0.0, AGENT, 1)) == [2]


def test_a_message_that_was_not_delivered_cannot_end(machine: DurableReceiver) -> None:
    keep(machine, row(1))
    with pytest.raises(InternalError, match="never delivered"):
        machine.handled(0.0, row(1), 1)
    with pytest.raises(InternalError, match="never delivered"):
        machine.failed(0.0, row(1), "error")


# -- spans of several messages -----------------------------------------------------------------------------------------


def span(first: int, last: int, expires_at: float | None = None) -> ReceivedSpan:
    return ReceivedSpan(SEQUENCE, first, last, last, expires_at)


def part(of: ReceivedSpan, first: int, last: int) -> ReceivedSpan:
    return of._replace(first=first, last=last)


def keep_span(machine: DurableReceiver, span: ReceivedSpan) -> tuple[ReceiverEffect, ...]:
    assert machine.accept_new(span.sequence, span.first, span.last, 0) == span.first
    return machine.stored(0.0, [span])


@pytest.mark.parametrize(
    ("first", "last", "after", "new"),
    [(6, 9, 5, 6), (4, 8, 3, 6), (2, 5, 1, 6), (2, 4, 1, 5), (7, 9, 6, None), (7, 9, 5, 7)],
)
def test_of_successive_messages_the_last_ones_may_be_new(
    machine: DurableReceiver, first: int, last: int, after: int, new: int | None
) -> None:
    machine.restore(0.0, {SEQUENCE: 5}, [])
    assert machine.accept_new(SEQUENCE, first, last, after) == new
    assert machine.duplicates == (0 if new is None else new - first)


def test_a_span_is_delivered_and_ends_as_one(machine: DurableReceiver) -> None:
    five = span(1, 5)
    machine.serve(0.0, AGENT, 1)
    assert keep_span(machine, five) == (DeliverSpan(five, 1, must_record_attempt=False),)
    assert machine.handled(0.0, five, 5) == (DeleteMessages((five,), RemovalCause.HANDLED),)


def test_where_the_handler_waits_the_rest_waits_behind_higher_priorities(machine: DurableReceiver) -> None:
    five, urgent = span(1, 5), row(1, SEQUENCE._replace(priority=3))
    machine.serve(0.0, AGENT, 1)
    keep_span(machine, five)
    assert machine.handled(0.0, five, 1, has_begun_next=True) == (
        DeleteMessages((part(five, 1, 1),), RemovalCause.HANDLED),
    )
    assert keep(machine, urgent) == ()
    effects = machine.handled(1.0, five, 2)
    assert effects == (DeleteMessages((part(five, 2, 2),), RemovalCause.HANDLED), DeliverSpan(urgent, 1, False))
    assert handled(machine, 1.0, urgent)[1:] == (DeliverSpan(part(five, 3, 5), 1, must_record_attempt=False),)


def test_a_message_that_fails_is_tried_again_by_itself_before_the_rest(machine: DurableReceiver) -> None:
    five = span(1, 5)
    machine.serve(0.0, AGENT, 1)
    keep_span(machine, five)
    machine.handled(0.0, five, 2, has_begun_next=True)
    assert machine.failed(0.0, five, "boom") == ()
    third, rest = part(five, 3, 3), part(five, 4, 5)
    for attempt in range(2, ATTEMPTS + 1):
        assert run_until_it_does(machine)[1] == (DeliverSpan(third, attempt, must_record_attempt=True),)
        effects = machine.failed(0.0, third, "boom")
    assert effects == (MakeDeadLetter(third, "boom", ATTEMPTS), DeliverSpan(rest, 1, must_record_attempt=False))


def test_the_rest_of_a_span_expires_while_its_handler_waits(machine: DurableReceiver) -> None:
    brief = span(1, 5, expires_at=5.0)
    machine.serve(0.0, AGENT, 1)
    keep_span(machine, brief)
    assert machine.handle_timeout(6.0) == ()
    assert machine.handled(7.0, brief, 1) == (
        DeleteMessages((part(brief, 1, 1),), RemovalCause.HANDLED),
        DeleteMessages((part(brief, 2, 5),), RemovalCause.EXPIRED),
    )


def test_of_a_span_that_fails_after_its_expiry_all_expires(machine: DurableReceiver) -> None:
    brief = span(1, 5, expires_at=5.0)
    machine.serve(0.0, AGENT, 1)
    keep_span(machine, brief)
    machine.handle_timeout(6.0)
    assert machine.failed(7.0, brief, "boom") == (
        DeleteMessages((part(brief, 1, 1),), RemovalCause.EXPIRED),
        DeleteMessages((part(brief, 2, 5),), RemovalCause.EXPIRED),
    )


# -- failures ----------------------------------------------------------------------------------------------------------


def test_attempts_wait_twice_as_long_each_time_half_of_it_random(machine: DurableReceiver) -> None:
    machine.serve(0.0, AGENT, 1)
    keep(machine, row(1))
    now, waits = 0.0, []
    for attempt in range(1, ATTEMPTS):
        assert machine.failed(now, row(1), "boom") == ()
        then, effects = run_until_it_does(machine)
        assert effects == (DeliverSpan(row(1), attempt + 1, must_record_attempt=True),)
        waits.append(then - now)
        now = then
    assert waits == pytest.approx([0.75 * min(0.1 * 2**n, RETRY.longest_s) for n in range(1, ATTEMPTS)])


def test_the_random_half_stays_within_its_bounds() -> None:
    machine = DurableReceiver(random.Random(3), attempts=2000)
    machine.serve(0.0, AGENT, 1)
    keep(machine, row(1))
    waits = []
    for _ in range(1100):  # more doublings than a float holds
        machine.failed(0.0, row(1), "boom")
        waits.append(run_until_it_does(machine)[0])
    assert 30.0 <= min(waits[20:]) < 33.0
    assert 57.0 < max(waits) <= RETRY.longest_s


def test_nothing_of_a_sequence_overtakes_its_head_that_waits_for_the_next_attempt(machine: DurableReceiver) -> None:
    other = SEQUENCE._replace(priority=0)
    machine.serve(0.0, AGENT, 1)
    keep(machine, row(1), row(2), row(1, other))
    assert machine.failed(0.0, row(1), "boom") == (DeliverSpan(row(1, other), 1, False),)


def test_after_ten_attempts_it_is_a_dead_letter_and_the_sequence_continues(machine: DurableReceiver) -> None:
    machine.serve(0.0, AGENT, 1)
    keep(machine, row(1), row(2))
    for _ in range(ATTEMPTS - 1):
        machine.failed(0.0, row(1), "boom")
        run_until_it_does(machine)
    assert machine.failed(0.0, row(1), "the last") == (
        MakeDeadLetter(row(1), "the last", ATTEMPTS),
        DeliverSpan(row(2), 1, False),
    )


# -- expiry ------------------------------------------------------------------------------------------------------------


def test_a_waiting_message_expires(machine: DurableReceiver) -> None:
    keep(machine, row(1), row(2, expires_at=5.0), row(3))
    assert machine.handle_timeout(4.9) == ()
    assert machine.handle_timeout(5.0) == (DeleteMessages((row(2, expires_at=5.0),), RemovalCause.EXPIRED),)
    machine.serve(5.0, AGENT, 1)
    assert handed_out(handled(machine, 5.0, row(1))) == [3]


def test_an_expired_message_is_not_delivered_though_the_timeout_is_late(machine: DurableReceiver) -> None:
    keep(machine, row(1, expires_at=5.0), row(2))
    effects = machine.serve(5.0, AGENT, 1)
    assert effects == (DeleteMessages((row(1, expires_at=5.0),), RemovalCause.EXPIRED), DeliverSpan(row(2), 1, False))


def test_a_message_that_is_being_handled_does_not_expire(machine: DurableReceiver) -> None:
    brief = row(1, expires_at=5.0)
    machine.serve(0.0, AGENT, 1)
    keep(machine, brief)
    assert machine.handle_timeout(6.0) == ()
    assert handled(machine, 7.0, brief) == (DeleteMessages((brief,), RemovalCause.HANDLED),)


def test_a_message_that_fails_after_its_expiry_is_not_tried_again(machine: DurableReceiver) -> None:
    brief = row(1, expires_at=5.0)
    machine.serve(0.0, AGENT, 1)
    keep(machine, brief, row(2))
    assert machine.failed(6.0, brief, "boom") == (
        DeleteMessages((brief,), RemovalCause.EXPIRED),
        DeliverSpan(row(2), 1, False),
    )


def test_a_head_that_expires_between_attempts_lets_the_sequence_continue(machine: DurableReceiver) -> None:
    brief = row(1, expires_at=0.1)
    machine.serve(0.0, AGENT, 1)
    keep(machine, brief, row(2))
    machine.failed(0.0, brief, "boom")
    assert machine.handle_timeout(0.1) == (
        DeleteMessages((brief,), RemovalCause.EXPIRED),
        DeliverSpan(row(2), 1, False),
    )
    assert machine.handle_timeout(1.0) == ()


def test_what_has_ended_takes_no_memory_until_it_would_have_expired(machine: DurableReceiver) -> None:
    machine.serve(0.0, AGENT, 1)
    for number in range(1, 3000):
        keep(machine, row(number, expires_at=1e6))
        handled(machine, 0.0, row(number, expires_at=1e6))
    assert len(machine.timers) < 200


def test_what_has_expired_takes_no_memory_behind_what_has_not(machine: DurableReceiver) -> None:
    keep(machine, row(1))
    for number in range(2, 3000):
        keep(machine, row(number, expires_at=float(number)), now=float(number) - 1)
    machine.handle_timeout(3000.0)
    assert len(machine.sequences[SEQUENCE].waiting) < 200


# -- restarts ----------------------------------------------------------------------------------------------------------


def test_the_journal_is_gone_on_with_and_each_attempt_counted_first(machine: DurableReceiver) -> None:
    machine.restore(0.0, {SEQUENCE: 9}, [row(8), row(9)])
    assert check_new(machine, 9, 0) == "duplicate"
    assert machine.serve(0.0, AGENT, 1) == (DeliverSpan(row(8), 1, must_record_attempt=True),)


def test_a_message_that_was_being_handled_when_the_process_died_waits_for_its_next_attempt(
    machine: DurableReceiver,
) -> None:
    tried = row(8, attempts=2)
    machine.serve(0.0, AGENT, 1)
    assert machine.restore(0.0, {SEQUENCE: 9}, [tried, row(9)]) == ()
    then, effects = run_until_it_does(machine)
    assert then == pytest.approx(0.3)
    assert effects == (DeliverSpan(tried, 3, must_record_attempt=True),)


def test_what_is_far_behind_at_the_start_was_never_delivered_and_is_not_counted_first(
    machine: DurableReceiver,
) -> None:
    rows = [row(number) for number in range(1, SUSPECTED_AT_START + 3)]
    machine.restore(0.0, {SEQUENCE: len(rows)}, rows)
    effects = machine.serve(0.0, AGENT, 1)
    counted = []
    for _ in rows:
        (handed,) = (effect for effect in effects if isinstance(effect, DeliverSpan))
        counted.append(handed.must_record_attempt)
        effects = handled(machine, 0.0, handed.span)
    assert counted == [True] * SUSPECTED_AT_START + [False] * 2


def test_a_message_tried_more_often_than_allowed_now_is_a_dead_letter() -> None:
    tried = row(8, attempts=5)
    (bury,) = DurableReceiver(random.Random(1), 3).restore(0.0, {SEQUENCE: 9}, [tried])
    assert bury == MakeDeadLetter(
        tried, "the message was attempted 5 times before this process started, and the limit (durable_attempts) is 3", 5
    )


def test_a_message_that_has_killed_its_process_ten_times_is_a_dead_letter(machine: DurableReceiver) -> None:
    deadly = row(8, attempts=ATTEMPTS)
    machine.serve(0.0, AGENT, 1)
    effects = machine.restore(0.0, {SEQUENCE: 9}, [deadly, row(9)])
    assert effects == (MakeDeadLetter(deadly, "the process exited during attempt 10", 10), DeliverSpan(row(9), 1, True))


def test_a_message_that_expired_while_the_process_was_down_is_dropped(machine: DurableReceiver) -> None:
    brief = row(8, expires_at=-1.0)
    assert machine.restore(0.0, {SEQUENCE: 9}, [brief]) == (DeleteMessages((brief,), RemovalCause.EXPIRED),)


def test_a_row_beyond_the_last_of_its_sequence_is_our_bug(machine: DurableReceiver) -> None:
    with pytest.raises(InternalError, match="beyond the last"):
        machine.restore(0.0, {SEQUENCE: 7}, [row(8)])


# -- several things at once --------------------------------------------------------------------------------------------


def test_each_message_with_attempts_is_restored_as_a_span_by_itself() -> None:
    parts = parts_by_attempts(ReceivedSpan(SEQUENCE, 1, 6), {2: 3, 3: 1, 5: 2})
    expected = [(1, 1, 0), (2, 2, 3), (3, 3, 1), (4, 4, 0), (5, 5, 2), (6, 6, 0)]
    assert [(part.first, part.last, part.attempts) for part in parts] == expected


def test_a_failed_commit_takes_back_nothing_that_was_checked_before_it(machine: DurableReceiver) -> None:
    assert [check_new(machine, number, number - 1) for number in (1, 2, 3)] == ["new"] * 3
    machine.undo(0.0, [row(2)])
    assert machine.accepted(SEQUENCE) == 1
    machine.stored(0.0, [row(1)])
    assert check_new(machine, 2, 1) == "new"


def test_the_sequence_continues_behind_a_damaged_span(machine: DurableReceiver) -> None:
    keep(machine, row(1, expires_at=5.0), row(2))
    machine.serve(0.0, AGENT, 1)
    assert handed_out(machine.lost(0.0, row(1))) == [2]
    assert machine.handle_timeout(5.0) == ()


def test_a_replayed_letter_comes_last_and_is_counted_first(machine: DurableReceiver) -> None:
    keep(machine, row(2))
    machine.readmit(0.0, [row(1)])
    assert handed_out(machine.serve(0.0, AGENT, 1)) == [2]
    assert handled(machine, 0.0, row(2))[-1] == DeliverSpan(row(1), 1, must_record_attempt=True)


def test_the_rest_of_a_span_is_delivered_until_its_expiry(machine: DurableReceiver) -> None:
    span = ReceivedSpan(SEQUENCE, 1, 2, 2, expires_at=5.0)
    machine.restore(0.0, {SEQUENCE: 2}, [span])
    machine.serve(0.0, AGENT, 1)
    assert handed_out(machine.handled(4.9, span, 1)) == [2]


def test_a_head_waits_for_its_next_attempt_although_a_message_behind_it_expires(machine: DurableReceiver) -> None:
    keep(machine, row(1), row(2, expires_at=0.01))
    machine.serve(0.0, AGENT, 1)
    machine.failed(0.0, row(1), "not now")
    assert machine.handle_timeout(0.01) == (DeleteMessages((row(2, expires_at=0.01),), RemovalCause.EXPIRED),)


def test_a_head_without_attempts_does_not_wait_for_those_of_a_later_message(machine: DurableReceiver) -> None:
    machine.restore(0.0, {SEQUENCE: 2}, [row(1), row(2, attempts=5)])
    assert handed_out(machine.serve(0.0, AGENT, 1)) == [1]


def test_tidying_the_timers_drops_none_that_is_still_needed(machine: DurableReceiver) -> None:
    other = SEQUENCE._replace(to_agent=AGENT + 1)
    keep(machine, row(1, other, expires_at=7.0))
    machine.serve(0.0, AGENT, 1)
    for number in range(1, 200):
        keep(machine, row(number, expires_at=9.0))
        handled(machine, 0.0, row(number))
    assert run_until_it_does(machine) == (7.0, (DeleteMessages((row(1, other, 7.0),), RemovalCause.EXPIRED),))
