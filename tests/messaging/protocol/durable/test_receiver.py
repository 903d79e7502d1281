"""The receiver's machine: docs/design/04-durable-messages.md, and docs/spec/07-durable.md, section 2."""

from __future__ import annotations

import random
from collections.abc import Iterable

import pytest

from zmesh.errors import InternalError
from zmesh.messaging.protocol.durable import (
    ATTEMPTS,
    COUNTED_AT_START,
    RETRY,
    UNDO_WAIT_S,
    AckStored,
    DeleteMessages,
    DeliverSpan,
    DurableReceiver,
    Gap,
    MakeDeadLetter,
    ReceivedSpan,
    ReceiverEffect,
    RemovalCause,
    SequenceKey,
    parts_by_attempts,
)

AGENT = 7
STREAM = SequenceKey(b"j" * 16, AGENT, 1)


def judge(machine: DurableReceiver, number: int, after: int, stream: SequenceKey = STREAM) -> str:
    """What the machine says of one message."""
    new = machine.first_new(stream, number, number, after)
    return "gap" if new is None else "new" if new == number else "duplicate"


def posted(
    machine: DurableReceiver, number: int, after: int, stream: SequenceKey = STREAM
) -> tuple[SequenceKey, int | None]:
    """The same, as ``answers`` wants it."""
    return stream, machine.first_new(stream, number, number, after)


def handled(machine: DurableReceiver, now: float, run: ReceivedSpan) -> tuple[ReceiverEffect, ...]:
    return machine.handled(now, run, run.last)


class Half:
    """Random numbers that are all 0.5."""

    def random(self) -> float:
        return 0.5


def new_machine() -> DurableReceiver:
    return DurableReceiver(Half())


@pytest.fixture
def machine() -> DurableReceiver:
    return new_machine()


def row(number: int, stream: SequenceKey = STREAM, expires_at: float | None = None, attempts: int = 0) -> ReceivedSpan:
    return ReceivedSpan(stream, number, number, number, expires_at, attempts)


def keep(machine: DurableReceiver, *rows: ReceivedSpan, now: float = 0.0) -> tuple[ReceiverEffect, ...]:
    for each in rows:
        assert judge(machine, each.first, 0, each.stream) == "new"
    return machine.stored(now, rows)


def handed_out(effects: Iterable[ReceiverEffect]) -> list[int]:
    return [effect.run.first for effect in effects if isinstance(effect, DeliverSpan)]


def run_until_it_does(machine: DurableReceiver, most: int = 100) -> tuple[float, tuple[ReceiverEffect, ...]]:
    """Let time pass until there is an effect."""
    for _ in range(most):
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
    machine.restore(0.0, {STREAM: 5}, [])
    assert judge(machine, number, after) == verdict
    assert (machine.duplicates, machine.gaps) == (verdict == "duplicate", verdict == "gap")


def test_a_message_judged_new_counts_before_its_commit(machine: DurableReceiver) -> None:
    assert [judge(machine, n, n - 1) for n in (1, 2, 2, 4)] == ["new", "new", "duplicate", "gap"]


def test_streams_know_nothing_of_each_other(machine: DurableReceiver) -> None:
    others = [STREAM._replace(priority=2), STREAM._replace(to_agent=8), STREAM._replace(journal_id=b"k" * 16)]
    assert [judge(machine, 1, 0, stream) for stream in (STREAM, *others)] == ["new"] * 4


def test_a_message_that_expired_at_the_sender_does_not_stop_the_next(machine: DurableReceiver) -> None:
    assert judge(machine, 1, 0) == "new"
    assert judge(machine, 3, 1) == "new"


def test_each_stream_of_a_post_is_answered_once_with_what_is_committed(machine: DurableReceiver) -> None:
    other = STREAM._replace(priority=2)
    judged = [posted(machine, n, n - 1, stream) for n in (1, 2) for stream in (STREAM, other)]
    machine.stored(0.0, [row(1), row(1, other), row(2), row(2, other)])
    assert machine.answers(judged) == (AckStored(STREAM, 2), AckStored(other, 2))


def test_a_duplicate_is_acknowledged_again(machine: DurableReceiver) -> None:
    keep(machine, row(1), row(2))
    assert machine.answers([posted(machine, 1, 0)]) == (AckStored(STREAM, 2),)


def test_a_duplicate_of_what_is_not_committed_acknowledges_nothing(machine: DurableReceiver) -> None:
    judge(machine, 1, 0)
    assert machine.answers([posted(machine, 1, 0)]) == (AckStored(STREAM, 0),)


def test_a_hole_is_told_once(machine: DurableReceiver) -> None:
    keep(machine, row(1))
    first, second = [posted(machine, n, n - 1) for n in (5, 6)]
    assert machine.answers([first]) == (Gap(STREAM, 1),)
    assert machine.answers([second]) == ()


def test_after_the_sender_began_again_the_next_hole_is_told(machine: DurableReceiver) -> None:
    keep(machine, row(1))
    machine.answers([posted(machine, 5, 4)])
    judge(machine, 1, 0)
    assert machine.answers([posted(machine, 5, 4)]) == (Gap(STREAM, 1),)


def test_a_gap_in_a_stream_of_which_nothing_is_known(machine: DurableReceiver) -> None:
    judged = [posted(machine, 5, 4)]
    assert machine.answers(judged) == (Gap(STREAM, 0),)


# -- commits that fail -------------------------------------------------------------------------------------------------


def test_a_message_that_could_not_be_stored_is_new_when_it_comes_again(machine: DurableReceiver) -> None:
    keep(machine, row(1))
    assert [judge(machine, n, n - 1) for n in (2, 3)] == ["new", "new"]
    machine.undo(0.0, [row(2), row(3)])
    assert judge(machine, 3, 2) == "gap"
    assert judge(machine, 2, 1) == "new"


def test_the_sender_is_told_a_second_later_to_begin_again(machine: DurableReceiver) -> None:
    judge(machine, 1, 0)
    machine.undo(0.0, [row(1)])
    assert machine.answers([posted(machine, 2, 1)]) == ()
    assert machine.next_deadline() == UNDO_WAIT_S
    assert machine.handle_timeout(UNDO_WAIT_S) == (Gap(STREAM, 0),)


def test_the_sender_is_not_told_when_it_has_begun_again_meanwhile(machine: DurableReceiver) -> None:
    judge(machine, 1, 0)
    machine.undo(0.0, [row(1)])
    keep(machine, row(1))
    assert machine.handle_timeout(UNDO_WAIT_S) == ()


def test_messages_judged_after_a_failed_one_are_undone_with_it(machine: DurableReceiver) -> None:
    for number in (1, 2, 3):
        judge(machine, number, number - 1)
    machine.stored(0.0, [row(1)])
    machine.undo(0.0, [row(2)])
    with pytest.raises(InternalError, match="what was judged before it"):
        machine.stored(0.0, [row(3)])
    machine.undo(0.0, [row(3)])
    assert judge(machine, 2, 1) == "new"


def test_a_message_that_was_never_judged_cannot_be_stored(machine: DurableReceiver) -> None:
    judge(machine, 1, 0)
    with pytest.raises(InternalError):
        machine.stored(0.0, [row(2)])


# -- handing out -------------------------------------------------------------------------------------------------------


def test_the_head_of_a_stream_is_handed_out_and_the_next_when_it_succeeded(machine: DurableReceiver) -> None:
    machine.serve(0.0, AGENT, 5)
    assert keep(machine, row(1), row(2)) == (DeliverSpan(row(1), 1, must_count_first=False),)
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
    streams = [STREAM._replace(journal_id=bytes([n]) * 16) for n in range(3)]
    assert len(keep(machine, *(row(1, stream) for stream in streams))) == 2
    assert handled(machine, 0.0, row(1, streams[0]))[1:] == (DeliverSpan(row(1, streams[2]), 1, False),)


def test_higher_priorities_are_handed_out_first_and_streams_in_turn(machine: DurableReceiver) -> None:
    high, other = STREAM._replace(priority=3), STREAM._replace(journal_id=b"k" * 16)
    keep(machine, row(1), row(2), row(1, other), row(1, high), row(2, high))
    order, effects = [], machine.serve(0.0, AGENT, 1)
    while effects:
        (given,) = [effect.run for effect in effects if isinstance(effect, DeliverSpan)] or [None]
        if given is None:
            break
        order.append((given.stream, given.first))
        effects = handled(machine, 0.0, given)
    assert order == [(high, 1), (high, 2), (STREAM, 1), (other, 1), (STREAM, 2)]


def test_a_message_stays_handed_out_when_its_agent_goes_away(machine: DurableReceiver) -> None:
    machine.serve(0.0, AGENT, 1)
    keep(machine, row(1), row(2))
    assert machine.serve(0.0, AGENT, 0) == ()
    assert machine.serve(0.0, AGENT, 1) == ()
    machine.serve(0.0, AGENT, 0)
    assert handed_out(handled(machine, 0.0, row(1))) == []
    assert handed_out(machine.serve(0.0, AGENT, 1)) == [2]


def test_a_message_that_was_not_handed_out_cannot_end(machine: DurableReceiver) -> None:
    keep(machine, row(1))
    with pytest.raises(InternalError, match="not handed out"):
        machine.handled(0.0, row(1), 1)
    with pytest.raises(InternalError, match="not handed out"):
        machine.failed(0.0, row(1), "error")


# -- runs of several messages ------------------------------------------------------------------------------------------


def run(first: int, last: int, expires_at: float | None = None) -> ReceivedSpan:
    return ReceivedSpan(STREAM, first, last, last, expires_at)


def part(of: ReceivedSpan, first: int, last: int) -> ReceivedSpan:
    return of._replace(first=first, last=last)


def keep_run(machine: DurableReceiver, run: ReceivedSpan) -> tuple[ReceiverEffect, ...]:
    assert machine.first_new(run.stream, run.first, run.last, 0) == run.first
    return machine.stored(0.0, [run])


@pytest.mark.parametrize(
    ("first", "last", "after", "new"),
    [(6, 9, 5, 6), (4, 8, 3, 6), (2, 5, 1, 6), (2, 4, 1, 5), (7, 9, 6, None), (7, 9, 5, 7)],
)
def test_of_successive_messages_the_last_ones_may_be_new(
    machine: DurableReceiver, first: int, last: int, after: int, new: int | None
) -> None:
    machine.restore(0.0, {STREAM: 5}, [])
    assert machine.first_new(STREAM, first, last, after) == new
    assert machine.duplicates == (0 if new is None else new - first)


def test_a_run_is_handed_out_and_ends_as_one(machine: DurableReceiver) -> None:
    five = run(1, 5)
    machine.serve(0.0, AGENT, 1)
    assert keep_run(machine, five) == (DeliverSpan(five, 1, must_count_first=False),)
    assert machine.handled(0.0, five, 5) == (DeleteMessages((five,), RemovalCause.HANDLED),)


def test_where_the_handler_waits_the_rest_takes_its_turn_behind_higher_priorities(machine: DurableReceiver) -> None:
    five, urgent = run(1, 5), row(1, STREAM._replace(priority=3))
    machine.serve(0.0, AGENT, 1)
    keep_run(machine, five)
    assert machine.handled(0.0, five, 1, goes_on=True) == (DeleteMessages((part(five, 1, 1),), RemovalCause.HANDLED),)
    assert keep(machine, urgent) == ()
    effects = machine.handled(1.0, five, 2)
    assert effects == (DeleteMessages((part(five, 2, 2),), RemovalCause.HANDLED), DeliverSpan(urgent, 1, False))
    assert handled(machine, 1.0, urgent)[1:] == (DeliverSpan(part(five, 3, 5), 1, must_count_first=False),)


def test_a_message_that_fails_is_tried_again_by_itself_before_the_rest(machine: DurableReceiver) -> None:
    five = run(1, 5)
    machine.serve(0.0, AGENT, 1)
    keep_run(machine, five)
    machine.handled(0.0, five, 2, goes_on=True)
    assert machine.failed(0.0, five, "boom") == ()
    third, rest = part(five, 3, 3), part(five, 4, 5)
    for attempt in range(2, ATTEMPTS + 1):
        assert run_until_it_does(machine)[1] == (DeliverSpan(third, attempt, must_count_first=True),)
        effects = machine.failed(0.0, third, "boom")
    assert effects == (MakeDeadLetter(third, "boom", ATTEMPTS), DeliverSpan(rest, 1, must_count_first=False))


def test_the_rest_of_a_run_expires_while_its_handler_waits(machine: DurableReceiver) -> None:
    brief = run(1, 5, expires_at=5.0)
    machine.serve(0.0, AGENT, 1)
    keep_run(machine, brief)
    assert machine.handle_timeout(6.0) == ()
    assert machine.handled(7.0, brief, 1) == (
        DeleteMessages((part(brief, 1, 1),), RemovalCause.HANDLED),
        DeleteMessages((part(brief, 2, 5),), RemovalCause.EXPIRED),
    )


def test_of_a_run_that_fails_after_its_expiry_all_expires(machine: DurableReceiver) -> None:
    brief = run(1, 5, expires_at=5.0)
    machine.serve(0.0, AGENT, 1)
    keep_run(machine, brief)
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
        assert effects == (DeliverSpan(row(1), attempt + 1, must_count_first=True),)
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


def test_nothing_of_a_stream_overtakes_its_head_that_waits_for_the_next_attempt(machine: DurableReceiver) -> None:
    other = STREAM._replace(priority=0)
    machine.serve(0.0, AGENT, 1)
    keep(machine, row(1), row(2), row(1, other))
    assert machine.failed(0.0, row(1), "boom") == (DeliverSpan(row(1, other), 1, False),)


def test_after_ten_attempts_it_is_a_dead_letter_and_the_stream_goes_on(machine: DurableReceiver) -> None:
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


def test_an_expired_message_is_not_handed_out_though_the_timeout_is_late(machine: DurableReceiver) -> None:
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


def test_a_head_that_expires_between_attempts_lets_the_stream_go_on(machine: DurableReceiver) -> None:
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
    assert len(machine.streams[STREAM].waiting) < 200


# -- restarts ----------------------------------------------------------------------------------------------------------


def test_the_journal_is_gone_on_with_and_each_attempt_counted_first(machine: DurableReceiver) -> None:
    machine.restore(0.0, {STREAM: 9}, [row(8), row(9)])
    assert judge(machine, 9, 0) == "duplicate"
    assert machine.serve(0.0, AGENT, 1) == (DeliverSpan(row(8), 1, must_count_first=True),)


def test_a_message_that_was_being_handled_when_the_process_died_waits_for_its_next_attempt(
    machine: DurableReceiver,
) -> None:
    tried = row(8, attempts=2)
    machine.serve(0.0, AGENT, 1)
    assert machine.restore(0.0, {STREAM: 9}, [tried, row(9)]) == ()
    then, effects = run_until_it_does(machine)
    assert then == pytest.approx(0.3)
    assert effects == (DeliverSpan(tried, 3, must_count_first=True),)


def test_what_is_far_behind_at_the_start_was_never_handed_out_and_is_not_counted_first(
    machine: DurableReceiver,
) -> None:
    rows = [row(number) for number in range(1, COUNTED_AT_START + 3)]
    machine.restore(0.0, {STREAM: len(rows)}, rows)
    effects = machine.serve(0.0, AGENT, 1)
    counted = []
    for _ in rows:
        (handed,) = (effect for effect in effects if isinstance(effect, DeliverSpan))
        counted.append(handed.must_count_first)
        effects = handled(machine, 0.0, handed.run)
    assert counted == [True] * COUNTED_AT_START + [False] * 2


def test_a_message_tried_more_often_than_allowed_now_is_a_dead_letter() -> None:
    tried = row(8, attempts=5)
    (bury,) = DurableReceiver(random.Random(1), 3).restore(0.0, {STREAM: 9}, [tried])
    assert bury == MakeDeadLetter(
        tried, "it had 5 attempts before this process began, which allows 3 (durable_attempts)", 5
    )


def test_a_message_that_has_killed_its_process_ten_times_is_a_dead_letter(machine: DurableReceiver) -> None:
    deadly = row(8, attempts=ATTEMPTS)
    machine.serve(0.0, AGENT, 1)
    effects = machine.restore(0.0, {STREAM: 9}, [deadly, row(9)])
    assert effects == (MakeDeadLetter(deadly, "the process ended during attempt 10", 10), DeliverSpan(row(9), 1, True))


def test_a_message_that_expired_while_the_process_was_down_is_dropped(machine: DurableReceiver) -> None:
    brief = row(8, expires_at=-1.0)
    assert machine.restore(0.0, {STREAM: 9}, [brief]) == (DeleteMessages((brief,), RemovalCause.EXPIRED),)


def test_a_row_beyond_the_last_of_its_stream_is_our_bug(machine: DurableReceiver) -> None:
    with pytest.raises(InternalError, match="beyond the last"):
        machine.restore(0.0, {STREAM: 7}, [row(8)])


# -- several things at once --------------------------------------------------------------------------------------------


def test_each_message_with_attempts_is_restored_as_a_run_by_itself() -> None:
    parts = parts_by_attempts(ReceivedSpan(STREAM, 1, 6), {2: 3, 3: 1, 5: 2})
    expected = [(1, 1, 0), (2, 2, 3), (3, 3, 1), (4, 4, 0), (5, 5, 2), (6, 6, 0)]
    assert [(part.first, part.last, part.attempts) for part in parts] == expected


def test_a_failed_commit_takes_back_nothing_that_was_judged_before_it(machine: DurableReceiver) -> None:
    assert [judge(machine, number, number - 1) for number in (1, 2, 3)] == ["new"] * 3
    machine.undo(0.0, [row(2)])
    assert machine.accepted(STREAM) == 1
    machine.stored(0.0, [row(1)])
    assert judge(machine, 2, 1) == "new"


def test_the_stream_goes_on_behind_a_damaged_run(machine: DurableReceiver) -> None:
    keep(machine, row(1, expires_at=5.0), row(2))
    machine.serve(0.0, AGENT, 1)
    assert handed_out(machine.lost(0.0, row(1))) == [2]
    assert machine.handle_timeout(5.0) == ()


def test_a_replayed_letter_comes_last_and_is_counted_first(machine: DurableReceiver) -> None:
    keep(machine, row(2))
    machine.readmit(0.0, [row(1)])
    assert handed_out(machine.serve(0.0, AGENT, 1)) == [2]
    assert handled(machine, 0.0, row(2))[-1] == DeliverSpan(row(1), 1, must_count_first=True)


def test_the_rest_of_a_run_is_handed_out_until_its_expiry(machine: DurableReceiver) -> None:
    run = ReceivedSpan(STREAM, 1, 2, 2, expires_at=5.0)
    machine.restore(0.0, {STREAM: 2}, [run])
    machine.serve(0.0, AGENT, 1)
    assert handed_out(machine.handled(4.9, run, 1)) == [2]


def test_a_head_waits_for_its_next_attempt_although_a_message_behind_it_expires(machine: DurableReceiver) -> None:
    keep(machine, row(1), row(2, expires_at=0.01))
    machine.serve(0.0, AGENT, 1)
    machine.failed(0.0, row(1), "not now")
    assert machine.handle_timeout(0.01) == (DeleteMessages((row(2, expires_at=0.01),), RemovalCause.EXPIRED),)


def test_a_head_without_attempts_does_not_wait_for_those_of_a_later_message(machine: DurableReceiver) -> None:
    machine.restore(0.0, {STREAM: 2}, [row(1), row(2, attempts=5)])
    assert handed_out(machine.serve(0.0, AGENT, 1)) == [1]


def test_tidying_the_timers_drops_none_that_is_still_needed(machine: DurableReceiver) -> None:
    other = STREAM._replace(to_agent=AGENT + 1)
    keep(machine, row(1, other, expires_at=7.0))
    machine.serve(0.0, AGENT, 1)
    for number in range(1, 200):
        keep(machine, row(number, expires_at=9.0))
        handled(machine, 0.0, row(number))
    assert run_until_it_does(machine) == (7.0, (DeleteMessages((row(1, other, 7.0),), RemovalCause.EXPIRED),))
