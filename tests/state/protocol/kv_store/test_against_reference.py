"""The Raft store under any log: as a dumb reference has it, and the same on every replica, however it came to be."""

from __future__ import annotations

import operator

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from zmesh.state.protocol.kv_store import (
    WINDOW,
    Command,
    CommandRefusalReason,
    CommandRefused,
    Compare,
    CompareTarget,
    Delete,
    ExpireLeases,
    Get,
    GrantLease,
    KeyValue,
    KeyValueStore,
    LeaseGranted,
    LeasesEnded,
    Operation,
    Put,
    Range,
    ReadResult,
    Relation,
    Result,
    RevokeLease,
    SessionCommand,
    Txn,
    TxnDone,
    load_snapshot,
)

KEYS = st.sampled_from(["a", "ab", "abc", "b", "é", "\U0001f600"])
PREFIXES = st.sampled_from(["", "a", "ab", "b", "c"])
LEASES = st.integers(0, 4)
VALUES = st.binary(max_size=2)
OPERATIONS = st.one_of(
    st.builds(Put, KEYS, VALUES, LEASES),
    st.builds(Put, KEYS, VALUES, st.just(0)),
    st.builds(Delete, KEYS),
    st.builds(Get, KEYS),
    st.builds(Range, PREFIXES, PREFIXES, st.integers(1, 4)),
)
NUMBERS = st.sampled_from(
    [CompareTarget.VERSION, CompareTarget.CREATE_REVISION, CompareTarget.MOD_REVISION, CompareTarget.LEASE]
)
COMPARES = st.one_of(
    st.builds(Compare, KEYS, st.just(CompareTarget.VALUE), st.sampled_from(Relation), VALUES),
    st.builds(Compare, KEYS, NUMBERS, st.sampled_from(Relation), st.integers(0, 6)),
)
SOME = st.lists(OPERATIONS, max_size=3).map(tuple)
PLAIN = st.one_of(
    st.builds(Txn, st.lists(COMPARES, max_size=2).map(tuple), SOME, SOME),
    st.builds(Txn, st.just(()), SOME, st.just(())),
    st.builds(GrantLease, st.integers(1, 9)),
    st.builds(RevokeLease, LEASES),
)
COMMANDS = st.one_of(
    PLAIN,
    st.builds(SessionCommand, LEASES, st.integers(1, 5), st.integers(1, 3), PLAIN),
    st.builds(ExpireLeases, st.lists(LEASES, max_size=3).map(tuple)),
)
LOGS = st.lists(COMMANDS, max_size=30).map(lambda commands: [GrantLease(1), GrantLease(2), *commands])


@given(LOGS)
@settings(max_examples=66)
def test_it_answers_as_the_reference_does(log: list[Command]) -> None:
    store = KeyValueStore()
    reference = Reference()
    for index, command in enumerate(log, 1):
        assert store.apply(index, command) == reference.apply(command)
        assert store.revision == reference.revision
    found = store.read((Range(""),)).answers[0]
    assert found == ReadResult(tuple(reference.items()), False)
    assert list(store.leases) == reference.leases
    events = [(e.mod_revision, e.key, e.value if e.version else None) for e in events_of(store)]
    assert events == [event[:3] for event in reference.events]


def events_of(store: KeyValueStore) -> tuple[KeyValue, ...]:
    events = store.events(1, Range(""))
    assert isinstance(events, tuple)
    return events


@given(LOGS, st.integers(0, 32))
@settings(max_examples=40)
def test_a_replica_made_of_a_snapshot_is_like_one_that_read_the_whole_log(log: list[Command], cut: int) -> None:
    whole = KeyValueStore()
    other = KeyValueStore()
    for index, command in enumerate(log, 1):
        if index - 1 == cut:
            other = load_snapshot(other.freeze().pieces())
        assert whole.apply(index, command) == other.apply(index, command)
    assert list(whole.freeze().pieces()) == list(other.freeze().pieces())


@given(LOGS, LOGS)
@settings(max_examples=40)
def test_a_snapshot_does_not_see_what_is_applied_after_it(log: list[Command], later: list[Command]) -> None:
    store = KeyValueStore()
    for index, command in enumerate(log, 1):
        store.apply(index, command)
    before = list(store.freeze().pieces())
    frozen = store.freeze()
    for index, command in enumerate(later, len(log) + 1):
        store.apply(index, command)
    assert list(frozen.pieces()) == before


@pytest.mark.ablation
def test_without_an_order_replicas_end_leases_in_different_ways(monkeypatch: pytest.MonkeyPatch) -> None:
    """The keys of a lease are attached in another order after a snapshot: the events of its end must not follow it."""
    log: list[Command] = [
        GrantLease(1),
        Txn((), (Put("b", b""), Put("a", b"", 1))),
        Txn((), (Put("b", b"", 1),)),
        ExpireLeases((1,)),
    ]

    def ends(log: list[Command]) -> list[list[str]]:
        whole = KeyValueStore()
        other = KeyValueStore()
        for index, command in enumerate(log, 1):
            if isinstance(command, ExpireLeases):
                other = load_snapshot(other.freeze().pieces())
            whole.apply(index, command)
            other.apply(index, command)
        return [[e.key for e in events_of_last(store)] for store in (whole, other)]

    assert ends(log) == [["a", "b"], ["a", "b"]]
    monkeypatch.setattr("zmesh.state.protocol.kv_store.sorted", list, raising=False)
    one, other = ends(log)
    assert one != other


def events_of_last(store: KeyValueStore) -> tuple[KeyValue, ...]:
    events = store.events(store.revision, Range(""))
    assert isinstance(events, tuple)
    return events


RELATIONS = {
    Relation.EQUAL: operator.eq,
    Relation.NOT_EQUAL: operator.ne,
    Relation.LESS: operator.lt,
    Relation.GREATER: operator.gt,
}


class Reference:
    """No limits on answers, and no history that ends."""

    def __init__(self) -> None:
        self.events: list[tuple[int, str, bytes | None, int]] = []  # revision, key, value or deleted, lease
        self.leases: list[int] = []
        self.granted = 0
        self.calls: list[tuple[int, int, int, Result]] = []  # lease, sequence, answered, result

    @property
    def revision(self) -> int:
        return self.events[-1][0] if self.events else 0

    def item(self, key: str) -> KeyValue | None:
        found = None
        for revision, name, value, lease in self.events:
            if name != key:
                continue
            if value is None:
                found = None
            elif found is None:
                found = KeyValue(key, value, revision, revision, 1, lease)
            else:
                found = KeyValue(key, value, found.create_revision, revision, found.version + 1, lease)
        return found

    def items(self) -> list[KeyValue]:
        names = sorted({name for _, name, _, _ in self.events})
        return [item for item in map(self.item, names) if item is not None]

    def apply(self, command: Command) -> Result:
        if isinstance(command, SessionCommand):
            return self.in_session(command)
        if isinstance(command, Txn):
            return self.transact(command)
        if isinstance(command, GrantLease):
            self.granted += 1
            self.leases.append(self.granted)
            return LeaseGranted(self.granted)
        return self.end((command.lease,) if isinstance(command, RevokeLease) else command.leases)

    def in_session(self, call: SessionCommand) -> Result:
        if call.lease not in self.leases:
            return CommandRefused(CommandRefusalReason.SESSION_ENDED)
        answered = max([call.answered, *(a for lease, _, a, _ in self.calls if lease == call.lease)])
        if call.sequence < answered:
            result: Result = CommandRefused(CommandRefusalReason.ANSWERED)
        elif call.sequence >= answered + WINDOW:
            result = CommandRefused(CommandRefusalReason.TOO_MANY_UNANSWERED)
        else:
            known = [r for lease, sequence, _, r in self.calls if (lease, sequence) == (call.lease, call.sequence)]
            result = known[0] if known else self.apply(call.command)
            self.calls.append((call.lease, call.sequence, answered, result))
            return result
        self.calls.append((call.lease, 0, answered, result))
        return result

    def end(self, leases: tuple[int, ...]) -> LeasesEnded:
        ended = [lease for number, lease in enumerate(leases) if lease in self.leases and lease not in leases[:number]]
        revision = self.revision + 1
        for lease in ended:
            for item in [item for item in self.items() if item.lease == lease]:
                self.events.append((revision, item.key, None, 0))
            self.leases.remove(lease)
        return LeasesEnded(tuple(ended))

    def transact(self, txn: Txn) -> Result:
        succeeded = all(map(self.holds, txn.compares))
        operations = txn.then if succeeded else txn.else_
        if any(isinstance(o, Put) and o.lease and o.lease not in self.leases for o in operations):
            return CommandRefused(CommandRefusalReason.NO_LEASE)
        revision = self.revision + 1
        answers = tuple([self.carry_out(operation, revision) for operation in operations])
        return TxnDone(succeeded, self.revision, answers)

    def holds(self, compare: Compare) -> bool:
        item = self.item(compare.key)
        if item is None:
            return compare.target is not CompareTarget.VALUE and RELATIONS[compare.relation](0, compare.operand)
        held: bytes | int = getattr(item, compare.target.name.lower())
        return bool(RELATIONS[compare.relation](held, compare.operand))

    def carry_out(self, operation: Operation, revision: int) -> int | ReadResult:
        if isinstance(operation, Range):
            found = [i for i in self.items() if i.key.startswith(operation.prefix) and i.key > operation.after]
            return ReadResult(tuple(found[: operation.limit]), len(found) > operation.limit)
        item = self.item(operation.key)
        if isinstance(operation, Get):
            return ReadResult((item,) if item is not None else (), False)
        if isinstance(operation, Delete):
            if item is None:
                return 0
            self.events.append((revision, operation.key, None, 0))
            return item.version
        self.events.append((revision, operation.key, operation.value, operation.lease))
        return item.version + 1 if item is not None else 1
