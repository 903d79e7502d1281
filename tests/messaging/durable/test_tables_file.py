"""The sender's tables: ``OutboxTable``."""

from __future__ import annotations

import threading
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from tests.base.sqlite.makers import (
    AGENT,
    PRIORITY,
    SENDER,
    Told,
    incoming,
    numbers_of,
    opened,
    outgoing,
    payload_of,
    raw,
    settle,
)
from zmesh.base.sqlite.journal import STATEMENT_SIZES, wait_for
from zmesh.errors import InternalError, JournalError
from zmesh.messaging.durable.storage.dead_letters import FailedAttempts, NewDeadLetter
from zmesh.messaging.durable.storage.message_table import MessageTable
from zmesh.messaging.durable.storage.rows import MAX_NUMBER, StoredSpan
from zmesh.messaging.durable.tables import InboxTable, OutboxTable

pytestmark = pytest.mark.computes

U64 = (1 << 64) - 1


def without_payloads(span: StoredSpan, payload_bytes: int) -> StoredSpan:
    """A span as it is when a journal is opened."""
    return replace(span, payloads=None, payload_bytes=payload_bytes)


def checked(found: list[StoredSpan]) -> list[StoredSpan]:
    """What was read, but for the checksum."""
    return [replace(span, payload_checksum=0) for span in found]


@pytest.mark.parametrize("payloads", [[b""], [b"", b"x", b"y" * 70_000]], ids=["one", "several"])
def test_what_is_stored_comes_back_as_it_was(tmp_path: Path, payloads: list[bytes]) -> None:
    last = 6 + len(payloads)
    senders = [U64 - 1, 0, 5][: len(payloads)]
    span = StoredSpan(U64, 3, 7, last, senders, 2, "ü" * 100 + ":a", 1_600_000_000_000, 1_700_000_000_000, payloads, 0)
    with opened(tmp_path / "j") as journal:
        OutboxTable(journal).append([span])
        settle(journal)
    with opened(tmp_path / "j") as journal:
        outbox = OutboxTable(journal)
        (found,) = outbox.load_now()
        assert checked([found]) == [without_payloads(span, found.payload_bytes)]
        assert found.ids() == ["ü" * 100 + end for end in (":a", ":b", ":c")[: len(payloads)]]
        results = Told()
        outbox.payloads([span.row, span.row + 1], results)
        settle(journal)
        assert results.values == [{span.row: payloads}]


def test_a_message_keeps_its_trace_also_as_a_dead_letter(tmp_path: Path) -> None:
    trace = {"traceparent": "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01", "baggage": "ü" * 5000}
    span = replace(incoming(1), trace=trace)
    with opened(tmp_path / "j") as journal:
        InboxTable(journal).store([span, incoming(2)])
        settle(journal)
    with opened(tmp_path / "j") as journal:
        inbox = InboxTable(journal)
        (traced, plain) = inbox.load_now()
        assert (traced.trace, traced.from_node) == (trace, span.from_node)
        assert plain.trace is None
        inbox.delete([], new_dead_letters=[NewDeadLetter(traced.row, 1, FailedAttempts("no", 0, 3))])
        again = Told()
        inbox.replay([1], again)
        settle(journal)
        assert [[span.trace for span in spans] for spans in again.values] == [[trace]]


@pytest.mark.parametrize("count", [1, STATEMENT_SIZES[0] - 1, STATEMENT_SIZES[0], 2 * STATEMENT_SIZES[0] + 5])
def test_any_count_of_rows_is_stored(tmp_path: Path, count: int) -> None:
    with opened(tmp_path / "j") as journal:
        OutboxTable(journal).append([outgoing(number) for number in range(1, count + 1)])
        settle(journal)
        assert numbers_of(journal) == list(range(1, count + 1))


def test_sequences_come_each_in_the_order_of_its_numbers(tmp_path: Path) -> None:
    with opened(tmp_path / "j") as journal:
        outbox = OutboxTable(journal)
        for number in range(1, 101):
            outbox.append(
                [outgoing(number, to_agent=agent, priority=priority) for agent in (9, 4) for priority in (2, 0)]
            )
        settle(journal)
        spans = outbox.load_now()
        for sequence in ((9, 2), (9, 0), (4, 2), (4, 0)):
            own = [span.first for span in spans if (span.to_agent, span.priority) == sequence]
            assert own == list(range(1, 101))


def test_spans_are_deleted_each_by_itself(tmp_path: Path) -> None:
    results = Told()
    with opened(tmp_path / "j") as journal:
        outbox = OutboxTable(journal)
        spans = [outgoing(1), outgoing(2, 5), outgoing(6), outgoing(7, 9), outgoing(2, priority=2)]
        outbox.append(spans)
        outbox.delete([spans[1], spans[3]], results)
        outbox.delete([spans[1]], results)
        outbox.delete([], results)
        settle(journal)
        assert results.values == [2, 0, 0]
        assert numbers_of(journal) == [1, 6, 2]


def test_the_last_number_of_an_empty_sequence_is_kept(tmp_path: Path) -> None:
    with opened(tmp_path / "j") as journal:
        outbox = OutboxTable(journal)
        span = outgoing(1, 50)
        outbox.append([span, outgoing(3, to_agent=6)])
        outbox.delete([span])
    with opened(tmp_path / "j") as journal:
        outbox = OutboxTable(journal)
        assert outbox.last_numbers == {(5, 1): 50, (6, 1): 3}
        outbox.append([outgoing(51)])
    with opened(tmp_path / "j") as journal:
        assert OutboxTable(journal).last_numbers == {(5, 1): 51, (6, 1): 3}


def test_a_number_that_cannot_be_is_refused(tmp_path: Path) -> None:
    with opened(tmp_path / "j") as journal:
        outbox = OutboxTable(journal)
        for number in (0, MAX_NUMBER + 1):
            with pytest.raises(InternalError, match="a sequence number is outside the range"):
                outbox.append([replace(outgoing(1), first=number, last=number)])
        outbox.append([outgoing(MAX_NUMBER)])
        settle(journal)
        assert numbers_of(journal) == [MAX_NUMBER]


@pytest.mark.parametrize("table", ["outbox_streams", "outbox_streams_copy"])
def test_a_damaged_copy_of_a_last_number_is_made_again(tmp_path: Path, table: str) -> None:
    with opened(tmp_path / "j") as journal:
        OutboxTable(journal).append([outgoing(number) for number in range(1, 51)])
    raw(tmp_path / "j", f"UPDATE {table} SET last = 3")  # noqa: S608  # names of ours
    with opened(tmp_path / "j") as journal:
        assert journal.losses == {"repaired_stream": 1}
        assert OutboxTable(journal).last_numbers == {(5, 1): 50}
    with opened(tmp_path / "j") as journal:
        assert journal.losses == {}


def test_a_last_number_without_a_sound_copy_is_never_made_up(tmp_path: Path) -> None:
    """The rule of two copies taken away: what one copy alone could do is to set the whole file aside."""
    with opened(tmp_path / "j") as journal:
        OutboxTable(journal).append([outgoing(1)])
    for table in ("outbox_streams", "outbox_streams_copy"):
        raw(tmp_path / "j", f"UPDATE {table} SET last = 0")  # noqa: S608  # names of ours
    with opened(tmp_path / "j") as journal:
        assert journal.losses == {"corrupt_journal": 1}
        assert "both copies of the last sequence number" in journal.reason
        assert OutboxTable(journal).last_numbers == {}


# -- The receiver's tables: ``InboxTable``, and its dead letters -------------------------------------------------------


BOOM = FailedAttempts("ValueError: boom", 1_700_000_000_000, 10)


def test_what_is_stored_in_an_inbox_comes_back_as_it_was(tmp_path: Path) -> None:
    span = incoming(7, 9, to_agent=U64, priority=3)
    with opened(tmp_path / "j") as journal:
        InboxTable(journal).store([span])
        settle(journal)
    with opened(tmp_path / "j") as journal:
        inbox = InboxTable(journal)
        (found,) = inbox.load_now()
        assert checked([found]) == [without_payloads(span, found.payload_bytes)]
        assert inbox.last_numbers == {(SENDER, U64, 3): 9}
        results = Told()
        inbox.payloads([span.row, span.row + 1], results)
        settle(journal)
        assert results.values == [{span.row: span.payloads}]


def test_messages_and_last_numbers_are_stored_together_or_not_at_all(tmp_path: Path) -> None:
    results = Told()
    with opened(tmp_path / "j") as journal:
        inbox = InboxTable(journal)
        inbox.store([incoming(1)], results)
        settle(journal)
        inbox.store([incoming(1), incoming(2)], results)
        settle(journal)
        assert isinstance(results.errors[0], JournalError)
        assert [span.first for span in inbox.load_now()] == [1]
    with opened(tmp_path / "j") as journal:
        assert InboxTable(journal).last_numbers == {(SENDER, 5, 1): 1}


def test_sequences_of_two_journals_do_not_mix(tmp_path: Path) -> None:
    other = bytes(16)
    with opened(tmp_path / "j") as journal:
        inbox = InboxTable(journal)
        inbox.store([incoming(1), incoming(1, journal_id=other), incoming(2)])
        settle(journal)
        assert [(span.journal_id, span.first) for span in inbox.load_now()] == [
            (SENDER, 1),
            (SENDER, 2),
            (other, 1),
        ]
    with opened(tmp_path / "j") as journal:
        assert InboxTable(journal).last_numbers == {(SENDER, 5, 1): 2, (other, 5, 1): 1}


def test_attempts_are_counted_and_go_with_their_messages(tmp_path: Path) -> None:
    results = Told()
    with opened(tmp_path / "j") as journal:
        inbox = InboxTable(journal)
        first, second = incoming(1), incoming(2, 4)
        inbox.store([first, second])
        inbox.record_attempts({first.row: 1, second.row_of(2): 1, second.row_of(4): 1})
        inbox.record_attempts({second.row_of(2): 2})
        inbox.delete([first], counted=[first.row], done=results)
    assert results.values == [1]
    with opened(tmp_path / "j") as journal:
        assert [(span.first, span.attempts) for span in InboxTable(journal).load_now()] == [(2, {2: 2, 4: 1})]
    assert raw(tmp_path / "j", "SELECT count(*) FROM attempts") == [(2,)]


def test_of_a_span_that_has_begun_the_rest_is_kept(tmp_path: Path) -> None:
    payloads = Told()
    with opened(tmp_path / "j") as journal:
        inbox = InboxTable(journal)
        span, other = incoming(1, 5), incoming(6, 8)
        inbox.store([span, other])
        settle(journal)
        assert not span.end(1, 3)
        inbox.delete([], shortened=[span])
        inbox.delete([], shortened=[span])  # as after a failure that was none
    with opened(tmp_path / "j") as journal:
        inbox = InboxTable(journal)
        found = inbox.load_now()
        assert [(span.first, span.last, span.message_id) for span in found] == [(4, 5, "id:4"), (6, 8, "id:6")]
        inbox.payloads([found[0].row], payloads)
        settle(journal)
    assert list(payloads.values[0].values()) == [[payload_of(4), payload_of(5)]]


def test_a_span_ends_with_its_last_message_in_whatever_order() -> None:
    span = incoming(1, 5)
    assert not span.end(1, 1)
    assert not span.end(3, 5), "the second has not ended"
    assert span.end(2, 2)


def test_damaged_attempts_begin_again_and_are_reported(tmp_path: Path) -> None:
    with opened(tmp_path / "j") as journal:
        inbox = InboxTable(journal)
        span = incoming(1)
        inbox.store([span])
        inbox.record_attempts({span.row: 1})
    raw(tmp_path / "j", "UPDATE attempts SET attempts = 9")
    with opened(tmp_path / "j") as journal:
        assert [span.attempts for span in InboxTable(journal).load_now()] == [{}]
        settle(journal)
        assert journal.losses == {"corrupt_attempts": 1}


def bury(inbox: InboxTable, span: StoredSpan, *numbers: int) -> None:
    """Make messages of a span dead letters, and delete those before them."""
    inbox.delete([], new_dead_letters=[NewDeadLetter(span.row, number, BOOM) for number in numbers or [span.first]])


def test_a_dead_letter_is_kept_with_its_reason_and_can_be_replayed(tmp_path: Path) -> None:
    listed, replayed, payloads = Told(), Told(), Told()
    with opened(tmp_path / "j") as journal:
        inbox = InboxTable(journal)
        first, second = incoming(1), incoming(2)
        inbox.store([first, second])
        inbox.record_attempts({first.row: 10})
        bury(inbox, first)
        bury(inbox, first)  # it is gone already
    with opened(tmp_path / "j") as journal:
        inbox = InboxTable(journal)
        assert [span.row for span in inbox.load_now()] == [second.row]
        inbox.dead_letters(listed)
        inbox.replay([1, 77], replayed)
        inbox.replay([1], replayed)
        inbox.payloads([first.row], payloads)
        settle(journal)
        assert [(span.row, span.attempts) for span in inbox.load_now()] == [(first.row, {}), (second.row, {})]
    ((letter,),) = listed.values
    assert (letter.letter, letter.error, letter.failed_ms, letter.message.attempts) == (1, *BOOM[:3])
    assert (letter.message.journal_id, letter.message.number, letter.message.sender_node) == (SENDER, 1, "desk/2")
    assert [[(span.row, span.journal_id) for span in spans] for spans in replayed.values] == [[(first.row, SENDER)], []]
    assert payloads.values == [{first.row: [payload_of(1)]}]


def test_a_dead_letter_leaves_the_messages_behind_it_and_comes_back_beside_them(tmp_path: Path) -> None:
    listed, replayed = Told(), Told()
    with opened(tmp_path / "j") as journal:
        inbox = InboxTable(journal)
        span = incoming(1, 5)
        inbox.store([span])
        bury(inbox, span, 2, 3)
        inbox.dead_letters(listed)
        settle(journal)
        assert [(left.first, left.last) for left in inbox.load_now()] == [(4, 5)]
        inbox.replay([1], replayed)
        settle(journal)
        assert [(left.first, left.last) for left in inbox.load_now()] == [(2, 2), (4, 5)]
        inbox.delete([span])
        settle(journal)
        assert [(left.first, left.last) for left in inbox.load_now()] == [(2, 2)]
    assert [(letter.message.number, letter.message_id) for letter in listed.values[0]] == [(2, "id:2"), (3, "id:3")]


def test_dead_letters_are_purged(tmp_path: Path) -> None:
    results, listed = Told(), Told()
    with opened(tmp_path / "j") as journal:
        inbox = InboxTable(journal)
        span = incoming(1, 5)
        inbox.store([span])
        bury(inbox, span, 1, 2, 3, 4, 5)
        inbox.purge([2, 4, 99], results)
        inbox.dead_letters(listed)
        inbox.purge(None, results)
        inbox.dead_letters(listed)
        settle(journal)
    assert results.values == [2, 3]
    assert [[letter.letter for letter in letters] for letters in listed.values] == [[1, 3, 5], []]


@pytest.mark.parametrize("column", ["head", "payload", "failure"])
def test_a_damaged_dead_letter_is_set_aside(tmp_path: Path, column: str) -> None:
    listed, replayed = Told(), Told()
    with opened(tmp_path / "j") as journal:
        inbox = InboxTable(journal)
        span = incoming(1, 2)
        inbox.store([span])
        bury(inbox, span, 1, 2)
    raw(tmp_path / "j", (f"UPDATE dead_letters SET {column} = x'00' || substr({column}, 2) WHERE letter = 1"))  # noqa: S608  # names of ours
    with opened(tmp_path / "j") as journal:
        inbox = InboxTable(journal)
        inbox.replay([1, 2], replayed)
        inbox.dead_letters(listed)
        settle(journal)
        assert journal.losses == {"corrupt_message": 1}
    assert [[span.first for span in spans] for spans in replayed.values] == [[2]]
    assert listed.values == [[]]
    assert raw(tmp_path / "j", "SELECT origin FROM damaged") == [("dead_letters",)]


def stored_after_a_failure(path: Path) -> tuple[int, int]:
    """The last number of a sequence whose first message could not be stored while the second was on its way.

    And how many of the two were told an error.
    """
    holding, done = threading.Event(), Told()
    with opened(path) as journal:
        inbox = InboxTable(journal)
        key = (SENDER, AGENT, PRIORITY)
        first, second = incoming(1, follows=0), incoming(2, follows=1)
        journal.submit(lambda connection: holding.wait(30))  # both are queued behind this, in groups of their own
        inbox.store([first, first], done)  # as a disk that is full: nothing of it is stored
        inbox.store([second], done)
        holding.set()
        settle(journal)
    with opened(path) as journal:
        return InboxTable(journal).last_numbers.get(key, 0), len(done.errors)


def test_nothing_is_stored_behind_what_could_not_be(tmp_path: Path) -> None:
    """The first is sent again, and would be taken for a duplicate, and deleted by its sender."""
    assert stored_after_a_failure(tmp_path / "j") == (0, 2)


@pytest.mark.ablation
def test_without_the_rule_the_second_is_stored_and_the_first_is_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The ablation."""
    monkeypatch.setattr(MessageTable, "insert_next", MessageTable.insert)
    assert stored_after_a_failure(tmp_path / "j") == (2, 1)


def test_a_single_row_and_both_copies_of_its_number_need_no_transaction(tmp_path: Path) -> None:
    statements: list[str] = []
    with opened(tmp_path / "j") as journal:
        outbox = OutboxTable(journal)
        inbox = InboxTable(journal)
        journal.connection.set_trace_callback(statements.append)
        for number in 1, 2:
            wait_for(partial(outbox.append, [outgoing(number)]))
            wait_for(partial(inbox.store, [incoming(number, follows=number - 1)]))
        with pytest.raises(JournalError, match="message 3 of a stream could not be stored"):
            wait_for(partial(inbox.store, [incoming(4, follows=3)]))
    assert "COMMIT" not in statements
    assert sum(text.startswith("SELECT last") for text in statements) == 1
    with opened(tmp_path / "j") as journal:
        assert not journal.losses
        assert numbers_of(journal) == [1, 2]
        assert OutboxTable(journal).last_numbers[AGENT, PRIORITY] == 2
        assert InboxTable(journal).last_numbers == {(SENDER, AGENT, PRIORITY): 2}


def test_single_rows_and_transactions_continue_each_others_sequence(tmp_path: Path) -> None:
    with opened(tmp_path / "j") as journal:
        inbox = InboxTable(journal)
        for numbers in [1], [2, 3], [4]:
            wait_for(partial(inbox.store, [incoming(number, follows=number - 1) for number in numbers]))
        assert [span.last for span in inbox.load_now()] == [1, 2, 3, 4]


def test_a_single_row_is_not_stored_if_the_copy_of_its_number_cannot_be(tmp_path: Path) -> None:
    refuse = "CREATE TEMP TRIGGER refuse BEFORE INSERT ON outbox_streams_copy BEGIN SELECT RAISE(ABORT, 'no'); END"
    with opened(tmp_path / "j") as journal:
        outbox = OutboxTable(journal)
        journal.run(lambda connection: connection.execute(refuse).fetchall())
        with pytest.raises(JournalError):
            wait_for(partial(outbox.append, [outgoing(1)]))
    assert raw(tmp_path / "j", "SELECT row FROM outbox UNION SELECT last FROM outbox_streams") == []
