"""The Raft store's rules one by one, and what happens without them."""

from __future__ import annotations

import pytest

from zmesh.errors import InternalError
from zmesh.state.protocol.kv_store import (
    ANSWER_BYTES,
    ITEM_BYTES,
    PIECE_BYTES,
    WINDOW,
    Command,
    CommandRefusalReason,
    CommandRefused,
    Compacted,
    Compare,
    CompareTarget,
    Delete,
    ExpireLeases,
    Get,
    GrantLease,
    KeyValue,
    KeyValueStore,
    Lease,
    LeaseGranted,
    LeasesEnded,
    Put,
    Range,
    ReadResult,
    Relation,
    Result,
    RevokeLease,
    SessionCommand,
    SnapshotLoader,
    Txn,
    TxnDone,
)


class Log:
    """A store, and the log that it is fed."""

    def __init__(self) -> None:
        self.store = KeyValueStore()

    def __call__(self, command: Command) -> Result:
        return self.store.apply(self.store.applied + 1, command)

    def put(self, key: str, value: bytes = b"", lease: int = 0) -> Result:
        return self(Txn((), (Put(key, value, lease),)))

    def item(self, key: str) -> KeyValue | None:
        found = self.store.read((Get(key),)).answers[0]
        assert isinstance(found, ReadResult)
        return found.items[0] if found.items else None


@pytest.fixture
def log() -> Log:
    return Log()


def add_one(lease: int, sequence: int, answered: int = 1) -> SessionCommand:
    """Not idempotent: its second effect would be seen."""
    return SessionCommand(lease, sequence, answered, Txn((), (Put("n", b""),)))


def unless_absent(key: str) -> Compare:
    return Compare(key, CompareTarget.VERSION, Relation.GREATER, 0)


# -- transactions ------------------------------------------------------------------------------------------------------


def test_a_key_says_when_it_was_created_and_changed(log: Log) -> None:
    log.put("a", b"1")
    log.put("b")
    log.put("a", b"2")
    assert log.item("a") == KeyValue("a", b"2", 1, 3, 2, 0)
    log(Txn((), (Delete("a"),)))
    log.put("a", b"3")
    assert log.item("a") == KeyValue("a", b"3", 5, 5, 1, 0)


def test_what_changes_nothing_has_no_revision(log: Log) -> None:
    log.put("a")
    assert log(Txn((), (Get("a"), Delete("b")))) == TxnDone(
        True, 1, (ReadResult((KeyValue("a", b"", 1, 1, 1, 0),), False), 0)
    )
    assert log(Txn((unless_absent("b"),), (Put("b", b""),))) == TxnDone(False, 1, ())


def test_several_keys_change_at_once_or_not_at_all(log: Log) -> None:
    log.put("a")
    move = Txn((unless_absent("a"),), (Delete("a"), Put("b", b""), Put("c", b"")))
    assert log(move) == TxnDone(True, 2, (1, 1, 1))
    assert log(move) == TxnDone(False, 2, ())
    assert log(Txn((), (Put("d", b""), Put("e", b"", 99)))) == CommandRefused(CommandRefusalReason.NO_LEASE)
    assert log.item("d") is None


def test_an_operation_sees_those_before_it(log: Log) -> None:
    done = log(Txn((), (Put("a", b"1"), Get("a"), Delete("a"), Get("a"))))
    assert done == TxnDone(
        True, 1, (1, ReadResult((KeyValue("a", b"1", 1, 1, 1, 0),), False), 1, ReadResult((), False))
    )


def test_no_entry_is_applied_twice(log: Log) -> None:
    log.put("a")
    with pytest.raises(InternalError, match="entry 1 was applied out of order, after entry 1"):
        log.store.apply(1, Txn((), ()))
    log.store.apply(7, Txn((), ()))
    assert log.store.applied == 7, "entries between belong to the log itself"


def test_an_answer_has_an_end_and_says_so(log: Log) -> None:
    half = bytes(ANSWER_BYTES // 2 - 100)
    for key in ("a1", "a2", "a3"):
        log.put(key, half)
    (found,) = log.store.read((Range("a"),)).answers
    assert isinstance(found, ReadResult)
    assert ([item.key for item in found.items], found.more) == (["a1", "a2"], True)
    (rest,) = log.store.read((Range("a", found.items[-1].key),)).answers
    assert isinstance(rest, ReadResult)
    assert ([item.key for item in rest.items], rest.more) == (["a3"], False)
    both = log(Txn((), (Range("a"), Get("a1"))))
    assert isinstance(both, TxnDone)
    assert both.answers[1] == ReadResult((), True)


def test_the_largest_value_fits_into_an_answer() -> None:
    assert 512 * 1024 + 512 + ITEM_BYTES <= ANSWER_BYTES


# -- leases ------------------------------------------------------------------------------------------------------------


def test_a_lease_takes_its_keys_along_under_one_revision(log: Log) -> None:
    assert [log(GrantLease(1000)), log(GrantLease(2000))] == [LeaseGranted(1), LeaseGranted(2)]
    assert log.store.leases == {1: 1000, 2: 2000}
    for key, lease in (("a", 1), ("b", 2), ("c", 1), ("d", 0)):
        log.put(key, lease=lease)
    assert log(ExpireLeases((1, 7))) == LeasesEnded((1,))
    assert (log.store.revision, len(log.store)) == (5, 2)
    assert log.store.events(5, Range("")) == (KeyValue("a", b"", 0, 5, 0, 0), KeyValue("c", b"", 0, 5, 0, 0))
    assert log(RevokeLease(1)) == LeasesEnded(())
    assert log(GrantLease(1)) == LeaseGranted(3), "no number comes twice"


def test_a_key_belongs_to_the_lease_of_its_last_put(log: Log) -> None:
    for _ in range(2):
        log(GrantLease(1))
    log.put("a", lease=1)
    log.put("a", lease=2)
    log.put("b", lease=1)
    log.put("b")
    log(RevokeLease(1))
    assert len(log.store) == 2
    log(RevokeLease(2))
    assert len(log.store) == 1


# -- sessions ----------------------------------------------------------------------------------------------------------


def version(log: Log, key: str = "n") -> int:
    item = log.item(key)
    return item.version if item is not None else 0


def test_a_command_that_comes_again_has_one_effect_and_one_answer(log: Log) -> None:
    log(GrantLease(1))
    first = log(add_one(1, 1))
    log(add_one(1, 2))
    assert log(add_one(1, 1)) == first
    assert version(log) == 2


@pytest.mark.ablation
def test_without_what_was_answered_it_has_its_effect_twice(log: Log, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Lease, "answer_to", lambda self, call: None)
    log(GrantLease(1))
    log(add_one(1, 1))
    log(add_one(1, 1))
    assert version(log) == 2


def test_what_the_client_has_the_answer_to_is_forgotten_and_never_done_again(log: Log) -> None:
    log(GrantLease(1))
    for sequence in range(1, 100):
        log(add_one(1, sequence, answered=sequence))
    assert len(log.store.freeze().answers) == 1
    assert log(add_one(1, 50)) == CommandRefused(CommandRefusalReason.ANSWERED)
    assert version(log) == 99


@pytest.mark.ablation
def test_without_a_mark_of_what_is_forgotten_it_is_done_again(log: Log, monkeypatch: pytest.MonkeyPatch) -> None:
    def forgetful(lease: Lease, call: SessionCommand) -> Result | None:
        lease.forget_answers(call.answered)
        return lease.answers.get(call.sequence)

    monkeypatch.setattr(Lease, "answer_to", forgetful)
    log(GrantLease(1))
    log(add_one(1, 1))
    log(add_one(1, 2, answered=2))
    log(add_one(1, 1))
    assert version(log) == 3


def test_a_command_of_an_ended_session_is_refused(log: Log) -> None:
    log(GrantLease(1))
    log(add_one(1, 1))
    log(ExpireLeases((1,)))
    assert log(add_one(1, 1)) == CommandRefused(CommandRefusalReason.SESSION_ENDED)
    assert log(add_one(1, 2)) == CommandRefused(CommandRefusalReason.SESSION_ENDED)
    assert version(log) == 1


def test_answers_that_nobody_takes_do_not_pile_up(log: Log) -> None:
    log(GrantLease(1))
    for sequence in range(1, WINDOW + 10):
        log(add_one(1, sequence))
    assert log(add_one(1, WINDOW + 1)) == CommandRefused(CommandRefusalReason.TOO_MANY_UNANSWERED)
    assert (version(log), len(log.store.freeze().answers)) == (WINDOW, WINDOW)
    log(add_one(1, 5 * WINDOW, answered=5 * WINDOW))
    assert len(log.store.freeze().answers) == 1


def test_a_session_survives_a_snapshot(log: Log) -> None:
    log(GrantLease(1))
    first = log(add_one(1, 1))
    restoring = SnapshotLoader()
    for piece in log.store.freeze().pieces():
        restoring.add(piece)
    log.store = restoring.store
    assert log(add_one(1, 1)) == first
    assert version(log) == 1


# -- snapshots ---------------------------------------------------------------------------------------------------------


def test_a_snapshot_comes_in_pieces(log: Log) -> None:
    for number in range(10):
        log.put(f"{number}", bytes(PIECE_BYTES // 3))
    pieces = list(log.store.freeze().pieces())
    assert [len(piece.items) for piece in pieces] == [3, 3, 3, 1]
    assert [piece.is_last for piece in pieces] == [False, False, False, True]


def test_a_snapshot_that_is_not_whole_is_none(log: Log) -> None:
    for number in range(4):
        log.put(f"{number}", bytes(PIECE_BYTES))
    first, second, *_ = log.store.freeze().pieces()
    log.put("5")
    other = list(log.store.freeze().pieces())[1]
    restoring = SnapshotLoader()
    with pytest.raises(InternalError, match="is incomplete"):
        _ = restoring.store
    restoring.add(first)
    with pytest.raises(InternalError, match="chunks of two different Raft snapshots"):
        restoring.add(other)
    with pytest.raises(InternalError, match="received Raft snapshot chunk 0, but expected chunk 1"):
        restoring.add(first)
    restoring.add(second)
    with pytest.raises(InternalError, match="is incomplete"):
        _ = restoring.store


def test_watchers_of_a_restored_store_begin_again(log: Log) -> None:
    log.put("a")
    log.put("a")
    restoring = SnapshotLoader()
    for piece in log.store.freeze().pieces():
        restoring.add(piece)
    assert restoring.store.events(2, Get("a")) == Compacted(3)
    assert restoring.store.events(3, Get("a")) == ()
