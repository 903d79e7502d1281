"""The Raft store: a key-value store that every member of the group builds from the same log, as etcd does.

The commands in the log and the store's answers come first, then ``KeyValueStore`` and its snapshots
(docs/design/10-shared-state.md).

Each transaction that changes something gets the next *revision*. A *lease* is a time limit: when it ends, the keys that
are attached to it are deleted. A *session* is a lease under which a client numbers its commands, so that a repeated
command takes effect only once.
"""

from __future__ import annotations

import enum
import operator
from bisect import bisect_left, insort
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from heapq import nlargest, nsmallest
from itertools import chain
from operator import attrgetter
from typing import Annotated, Any, Final

from msgspec import Meta, Struct

from zmesh.base.model import RESERVED_KEYS
from zmesh.base.public import exported_from
from zmesh.errors import check
from zmesh.state.protocol.ordered_keys import OrderedKeys

# -- commands: the contents of the log ---------------------------------------------------------------------------------
#
# These structures are also the stored format and the wire format, with the tags of
# docs/spec/11-strong-store.md. Every replica reads every write, so there is no conversion between them and the bytes
# (docs/design/13-the-package.md).

KIB: Final = 1024
KEY_CHARACTERS: Final = 512
# A value is limited, because a follower's answers have to wait while it is sent.
VALUE_BYTES: Final = 512 * KIB
# A branch has at most this many operations, and a transaction as many comparisons. That takes under a millisecond.
MAX_OPERATIONS: Final = 128
# One answer has at most this many keys.
RANGE_LIMIT: Final = 1000
MAX_TTL_MS: Final = (1 << 32) - 1  # 49 days
# One entry expires at most this many leases.
MAX_EXPIRED: Final = 1024

Number = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
PositiveNumber = Annotated[int, Meta(ge=1, le=(1 << 63) - 1)]
_Key = Annotated[str, Meta(min_length=1, max_length=KEY_CHARACTERS)]
_Prefix = Annotated[str, Meta(max_length=KEY_CHARACTERS)]
_Value = Annotated[bytes, Meta(max_length=VALUE_BYTES)]


class CompareTarget(enum.IntEnum):
    """The part of a key that is compared. An absent key has version, revisions and lease 0."""

    VALUE = 0  # The operand is bytes. No comparison with the value of an absent key is true.
    VERSION = 1
    CREATE_REVISION = 2
    MOD_REVISION = 3
    LEASE = 4


class Relation(enum.IntEnum):
    """The required relation between the key's part and the operand."""

    EQUAL = 0
    NOT_EQUAL = 1
    LESS = 2
    GREATER = 3


class Compare(Struct, array_like=True, frozen=True, gc=False):
    """A condition on one key. ``Compare("k", CompareTarget.VERSION, Relation.EQUAL, 0)`` holds if the key is absent."""

    key: _Key
    target: CompareTarget
    relation: Relation
    operand: bytes | Number


class Put(Struct, array_like=True, frozen=True, gc=False, tag=0):
    """Write a key; the answer is its new version. The key is deleted when its ``lease`` ends; 0 means no lease."""

    key: _Key
    value: _Value
    lease: Number = 0


class Delete(Struct, array_like=True, frozen=True, gc=False, tag=1):
    """Delete a key; the answer is its last version, or 0 if it was absent."""

    key: _Key


class Get(Struct, array_like=True, frozen=True, gc=False, tag=2):
    """Read a key; the answer is a ``ReadResult``."""

    key: _Key


class Range(Struct, array_like=True, frozen=True, gc=False, tag=3):
    """Read the keys with a prefix that are greater than ``after``, in order; the answer is a ``ReadResult``."""

    prefix: _Prefix
    after: _Prefix = ""
    limit: Annotated[int, Meta(ge=1, le=RANGE_LIMIT)] = RANGE_LIMIT


class AgeRange(Range, frozen=True):
    """Read ``count`` keys with a prefix: the oldest ones, or the youngest ones that were created up to a revision.

    Locks use it, because each waiter creates a key. Of keys created at the revisions 5, 9 and 12, ``count=1`` reads the
    holder's (5), and ``count=1, created_by=11`` reads that of the last waiter's predecessor (9).

    It is encoded as a ``Range`` with two more elements. Only the leader decodes those, and only in reads that bypass
    the log. In a command of the log, it is a plain ``Range``.
    """

    count: Annotated[int, Meta(ge=0, le=RANGE_LIMIT)] = 0  # With 0, this is a plain ``Range``.
    created_by: Number = 0  # Only keys created up to this revision are read. With 0, the oldest keys are read.

    def select(self, items: Iterable[KeyValue]) -> list[KeyValue]:
        """Choose the requested keys from those with the prefix. The oldest, or the youngest, comes first."""
        age = attrgetter("create_revision")
        if self.created_by:
            return nlargest(self.count, (item for item in items if item.create_revision <= self.created_by), age)
        return nsmallest(self.count, items, age)


Read = Get | Range
Operation = Put | Delete | Get | Range


class Txn(Struct, array_like=True, frozen=True, gc=False, tag=0):
    """Carry out ``then`` if all ``compares`` hold, else ``else_``: in order, atomically, under one revision."""

    compares: Annotated[tuple[Compare, ...], Meta(max_length=MAX_OPERATIONS)]
    then: Annotated[tuple[Operation, ...], Meta(max_length=MAX_OPERATIONS)]
    else_: Annotated[tuple[Operation, ...], Meta(max_length=MAX_OPERATIONS)] = ()


class GrantLease(Struct, array_like=True, frozen=True, gc=False, tag=1):
    """Begin a lease. Its holder renews it at the leader, without the log."""

    ttl_ms: Annotated[int, Meta(ge=1, le=MAX_TTL_MS)]


class RevokeLease(Struct, array_like=True, frozen=True, gc=False, tag=2):
    """End a lease at its holder's request. All keys attached to it are deleted."""

    lease: Number


class ExpireLeases(Struct, array_like=True, frozen=True, gc=False, tag=3):
    """End leases that were not renewed. Only the leader may propose this; clients may not."""

    leases: Annotated[tuple[Number, ...], Meta(max_length=MAX_EXPIRED)]


class SessionCommand(Struct, array_like=True, frozen=True, gc=False, tag=4):
    """A command that takes effect once, however often it arrives: it has the number ``sequence`` under this lease.

    The client has received, or no longer wants, the answers to all numbers below ``answered``. The store forgets them.
    """

    lease: Number
    sequence: PositiveNumber
    answered: PositiveNumber
    command: Txn | GrantLease | RevokeLease


Command = Txn | GrantLease | RevokeLease | ExpireLeases | SessionCommand


# -- results: the store's answers --------------------------------------------------------------------------------------


@exported_from("zmesh")
class KeyValue(Struct, array_like=True, frozen=True, gc=False):
    """A key's state after a transaction. In an event, version 0 means that the key was deleted."""

    key: str
    """The key's name."""
    value: bytes
    """The stored bytes."""
    create_revision: Number
    """The store's revision when the key was created."""
    mod_revision: Number
    """The store's revision when the key last changed."""
    version: Number
    """The number of writes to the key, which is 1 after its creation."""
    lease: Number
    """The id of the lease with which the key expires, or 0 for none."""


class ReadResult(Struct, array_like=True, frozen=True, gc=False):
    """The keys that a read found. If ``more`` is set, some did not fit: read again, after the last key."""

    items: tuple[KeyValue, ...]
    more: bool


class TxnDone(Struct, array_like=True, frozen=True, gc=False, tag=0):
    """A transaction was carried out: ``answers`` has one answer for each operation of the chosen branch."""

    succeeded: bool  # This is true if all comparisons held.
    revision: Number  # The store had this revision after the transaction.
    answers: tuple[int | ReadResult, ...]


class LeaseGranted(Struct, array_like=True, frozen=True, gc=False, tag=1):
    """A lease began. Leases are numbered from 1, and no number is used twice."""

    lease: PositiveNumber


class LeasesEnded(Struct, array_like=True, frozen=True, gc=False, tag=2):
    """These leases ended, and their keys are deleted. Leases that had ended earlier are not listed."""

    leases: tuple[int, ...]


class CommandRefusalReason(enum.IntEnum):
    """Why a command had no effect."""

    NO_LEASE = 0  # A put names a lease that has ended or never existed.
    SESSION_ENDED = 1  # The session's lease has ended. The command may have taken effect before that.
    ANSWERED = 2  # The client has already confirmed the answer.
    TOO_MANY_UNANSWERED = 3  # The command's number is ``WINDOW`` or more above the first unanswered one.


class CommandRefused(Struct, array_like=True, frozen=True, gc=False, tag=3):
    """The command had no effect this time."""

    reason: CommandRefusalReason


Result = TxnDone | LeaseGranted | LeasesEnded | CommandRefused


# -- the store ---------------------------------------------------------------------------------------------------------

# A session may have this many unconfirmed commands, so that a client that never confirms cannot fill the memory.
WINDOW: Final = 1024
# A key needs at most this much in an answer, beside its name and value.
ITEM_BYTES: Final = 64
# All reads of one transaction share this limit. The largest value fits in with its key, so every key can be read.
ANSWER_BYTES: Final = 640 * KIB


class KeyValueStore:
    """The state of one replica, with revisions, transactions, leases and sessions as in etcd.

    All replicas apply the same log in the same order, and no result depends on the replica or the time, so all have the
    same state. That is why there is no clock here: a lease ends when the log says so, and the leader, which has a
    clock, proposes that entry (``LeaseTimers``).

    Only ``apply`` changes the state. Reads are possible at any time. A revision is the number of a transaction that
    changed something; revisions have no gaps. In place of a large value, a key or a result may have a
    ``ValueReference`` (state/value_references.py). Events always have the value itself.
    """

    __slots__ = ("_items", "_leases", "applied", "last_lease")

    def __init__(self, applied: int = 0, revision: int = 0, last_lease: int = 0) -> None:
        # The log has been applied up to this index.
        self.applied = applied
        self.last_lease = last_lease
        self._items = Items(revision)
        self._leases: dict[int, Lease] = {}

    def apply(self, index: int, command: Command) -> Result:
        """Apply the log's entry ``index``. The same log gives the same answers on every replica."""
        # ``check(False, ...)`` raises. The ``if`` avoids formatting its message for every entry.
        if index <= self.applied:
            check(False, f"Raft log entry {index} was applied out of order, after entry {self.applied}")
        self.applied = index
        result: Result = _APPLY[type(command)](self, command)
        return result

    # -- commands ------------------------------------------------------------------------------------------------------

    def _apply_in_session(self, call: SessionCommand) -> Result:
        lease = self._leases.get(call.lease)
        if lease is None:
            return CommandRefused(CommandRefusalReason.SESSION_ENDED)
        answer = lease.answer_to(call)
        if answer is None:
            answer = lease.answers[call.sequence] = _APPLY[type(call.command)](self, call.command)
        return answer

    def _transact(self, txn: Txn) -> TxnDone | CommandRefused:
        items = self._items
        succeeded = True
        for compare in txn.compares:
            if not holds(compare, items.current.get(compare.key)):
                succeeded = False
                break
        operations = txn.then if succeeded else txn.else_

        # Check the leases first, so that a refused transaction changes nothing.
        for operation in operations:
            if isinstance(operation, Put) and operation.lease and operation.lease not in self._leases:
                return CommandRefused(CommandRefusalReason.NO_LEASE)

        revision = items.revision + 1
        room = ANSWER_BYTES
        answers: list[int | ReadResult] = []
        for operation in operations:
            if isinstance(operation, Put):
                answers.append(items.put(operation, revision))
            elif isinstance(operation, Delete):
                answers.append(items.delete(operation.key, revision))
            else:
                found, room = items.find(operation, room)
                answers.append(found)
        return TxnDone(succeeded, items.revision, tuple(answers))

    def _grant(self, grant: GrantLease) -> LeaseGranted:
        self.last_lease += 1
        self._leases[self.last_lease] = Lease(grant.ttl_ms)
        return LeaseGranted(self.last_lease)

    def _revoke(self, revoke: RevokeLease) -> LeasesEnded:
        return self._end((revoke.lease,))

    def _expire(self, expire: ExpireLeases) -> LeasesEnded:
        return self._end(expire.leases)

    def _end(self, leases: tuple[int, ...]) -> LeasesEnded:
        """End leases, and delete their keys under one revision. The order is the same with and without snapshots."""
        ended = []
        revision = self.revision + 1
        for number in leases:
            if self._leases.pop(number, None) is not None:
                for key in sorted(self._items.attached.get(number, ())):
                    self._items.delete(key, revision)
                self._items.key_leases.discard(number)
                self._items.unused_leases.discard(number)
                ended.append(number)
        return LeasesEnded(tuple(ended))

    # -- reads ---------------------------------------------------------------------------------------------------------

    def read(self, reads: tuple[Read, ...]) -> TxnDone:
        """Answer reads as a transaction would, without the log. The caller ensures that this replica is up to date."""
        answers = []
        room = ANSWER_BYTES
        for read in reads:
            found, room = self._items.find(read, room)
            answers.append(found)
        return TxnDone(True, self.revision, tuple(answers))

    def events(self, since: int, watched: Read) -> tuple[KeyValue, ...] | Compacted:
        """The changes of a key, or of the keys with a prefix, from revision ``since`` on."""
        return self._items.history.since(since, watched)

    @property
    def revision(self) -> int:
        """The number of the last transaction that changed something."""
        return self._items.revision

    @property
    def leases(self) -> Mapping[int, int]:
        """The leases that have not ended, each with its ttl in ms."""
        return {number: lease.ttl_ms for number, lease in self._leases.items()}

    @property
    def key_leases(self) -> Collection[int]:
        """The leases to which a user's key has been attached. Each implements a ttl, and is never renewed or reused."""
        return self._items.key_leases

    @property
    def unused_leases(self) -> Collection[int]:
        """The ``key_leases`` whose keys have all been replaced or deleted."""
        return self._items.unused_leases

    def keys_of(self, lease: int) -> list[str]:
        """The keys that are deleted when this lease ends."""
        return list(self._items.attached.get(lease, ()))

    def ttl_ms_of(self, lease: int) -> int:
        return self._leases[lease].ttl_ms

    def __len__(self) -> int:
        return len(self._items.current)

    @property
    def used_bytes(self) -> int:
        """The total length of all keys and values, which counts toward the store's budget."""
        return self._items.used_bytes

    # -- snapshots -----------------------------------------------------------------------------------------------------

    def freeze(self) -> StoreSnapshot:
        """A copy of the present state, which later commands do not change.

        This copies one list of references, and no values: about a millisecond for 100,000 keys.
        """
        leases = tuple(LeaseState(number, lease.ttl_ms, lease.answered) for number, lease in self._leases.items())
        answers = tuple(
            SessionAnswer(number, sequence, answer)
            for number, lease in self._leases.items()
            for sequence, answer in lease.answers.items()
        )
        items = list(self._items.current.values())
        return StoreSnapshot(self.applied, self.revision, self.last_lease, leases, answers, items)

    def restore(
        self, leases: tuple[LeaseState, ...], answers: tuple[SessionAnswer, ...], items: tuple[KeyValue, ...]
    ) -> None:
        """Add a part of a snapshot. ``SnapshotLoader`` ensures that all parts are added, in order."""
        for state in leases:
            self._leases[state.lease] = Lease(state.ttl_ms, state.answered)
        for answer in answers:
            self._leases[answer.lease].answers[answer.sequence] = answer.result
        self._items.restore(items)

    def adopt(self, piece: Piece) -> None:
        """Replace large values by the references in a piece of a snapshot, unless they have changed since then."""
        for answer in piece.answers:
            lease = self._leases.get(answer.lease)
            if lease is not None and answer.sequence in lease.answers:
                lease.answers[answer.sequence] = answer.result
        current = self._items.current
        for item in piece.items:
            if item.key in current and current[item.key].mod_revision == item.mod_revision:
                current[item.key] = item


_APPLY: Final[Mapping[type, Callable[[KeyValueStore, Any], Any]]] = {
    SessionCommand: KeyValueStore._apply_in_session,
    Txn: KeyValueStore._transact,
    GrantLease: KeyValueStore._grant,
    RevokeLease: KeyValueStore._revoke,
    ExpireLeases: KeyValueStore._expire,
}


class Lease:
    """One lease, which is also a session: it stores the answers that its holder may still ask for.

    A client that gets no answer sends its command again, perhaps to another leader, although the log may already have
    it. So commands are numbered under a lease, and each answer is kept until the client has received it (Ongaro,
    "Consensus: bridging theory and practice", 2014, section 6.3).
    """

    __slots__ = ("answered", "answers", "ttl_ms")

    def __init__(self, ttl_ms: int, answered: int = 1) -> None:
        self.ttl_ms = ttl_ms
        # The client has the answers to all commands below this number.
        self.answered = answered
        self.answers: dict[int, Result] = {}

    def answer_to(self, call: SessionCommand) -> Result | None:
        """The earlier answer to this command, its refusal, or None if it is new. Forgets the answers it confirms."""
        if call.answered > self.answered:
            self.forget_answers(call.answered)
        if call.sequence < self.answered:
            return CommandRefused(CommandRefusalReason.ANSWERED)
        if call.sequence >= self.answered + WINDOW:
            return CommandRefused(CommandRefusalReason.TOO_MANY_UNANSWERED)
        return self.answers.get(call.sequence)

    def forget_answers(self, answered: int) -> None:
        if answered <= self.answered:
            return
        # Loop over the stored answers or over the confirmed numbers, whichever are fewer.
        if answered - self.answered > len(self.answers):
            self.answers = {number: answer for number, answer in self.answers.items() if number >= answered}
        else:
            for number in range(self.answered, answered):
                self.answers.pop(number, None)
        self.answered = answered


class Items:
    """The present state of each key. Entries are immutable, so a copy of ``current`` is a snapshot."""

    __slots__ = (
        "_ages",
        "_order",
        "attached",
        "current",
        "history",
        "key_leases",
        "revision",
        "unused_leases",
        "used_bytes",
    )

    def __init__(self, revision: int = 0) -> None:
        self.revision = revision
        self.current: dict[str, KeyValue] = {}
        self.used_bytes = 0
        # This maps each lease to its keys. A lease without keys has no entry.
        self.attached: dict[int, dict[str, None]] = {}
        # A lease joins ``key_leases`` when a user's key is attached to it, and stays until it ends. ``unused_leases``
        # is the subset that has no keys now, so the leader can end those leases early.
        self.key_leases: set[int] = set()
        self.unused_leases: set[int] = set()
        self.history = EventHistory(revision)
        self._order = OrderedKeys()
        self._ages = AgeIndex()

    def restore(self, items: Iterable[KeyValue]) -> None:
        """Add a part of a snapshot."""
        for item in items:
            self.current[item.key] = item
            self.used_bytes += len(item.key) + len(item.value)
            self._order.add(item.key)
            self._ages.add(item.key, item.create_revision)
            self._move_to_lease(item.key, 0, item.lease)

    def put(self, put: Put, revision: int) -> int:
        """Write a key under a new revision. Returns its new version."""
        key = put.key
        value = put.value
        lease = put.lease
        before = self.current.get(key)
        if before is None:
            self._order.add(key)
            self._ages.add(key, revision)
            self.used_bytes += len(key) + len(value)
            created = revision
            version = 1
            previous_lease = 0
        else:
            self.used_bytes += len(value) - len(before.value)
            created = before.create_revision
            version = before.version + 1
            previous_lease = before.lease
        item = KeyValue(key, value, created, revision, version, lease)
        self.current[key] = item
        self.history.add(item)
        self.revision = revision
        if lease != previous_lease:
            self._move_to_lease(key, previous_lease, lease)
        return version

    def delete(self, key: str, revision: int) -> int:
        """Delete a key under a new revision. Returns its last version, or 0 if it was absent."""
        before = self.current.pop(key, None)
        if before is None:
            return 0
        self._order.remove(key)
        self._ages.remove(key, before.create_revision)
        self.used_bytes -= len(key) + len(before.value)
        self.history.add(KeyValue(key, b"", 0, revision, 0, 0))
        self.revision = revision
        if before.lease:
            self._move_to_lease(key, before.lease, 0)
        return before.version

    def _move_to_lease(self, key: str, from_lease: int, to_lease: int) -> None:
        """Move a key from one lease to another. 0 stands for no lease."""
        if from_lease:
            keys = self.attached[from_lease]
            del keys[key]
            if not keys:
                del self.attached[from_lease]
                if from_lease in self.key_leases:
                    self.unused_leases.add(from_lease)
        if to_lease:
            self.attached.setdefault(to_lease, {})[key] = None
            self.unused_leases.discard(to_lease)
            # Keys with the reserved prefix belong to zmesh, and all others to users.
            if not key.startswith(RESERVED_KEYS):
                self.key_leases.add(to_lease)

    def find(self, read: Read, room: int) -> tuple[ReadResult, int]:
        """Carry out a read, with ``room`` bytes for its answer. Returns the answer and the remaining room."""
        if isinstance(read, Range):
            return self._find_all(read, room)
        item = self.current.get(read.key)
        if item is None:
            return ReadResult((), more=False), room
        left = room - _item_size(item)
        if left < 0:
            return ReadResult((), more=True), room
        return ReadResult((item,), more=False), left

    def _find_all(self, read: Range, room: int) -> tuple[ReadResult, int]:
        found: list[KeyValue] = []
        items: Iterable[KeyValue] = map(self.current.__getitem__, self._order.under(read.prefix, read.after))
        if isinstance(read, AgeRange) and read.count:
            items = self._select_by_age(read, items)
        for item in items:
            size = _item_size(item)
            if size > room or len(found) >= read.limit:
                return ReadResult(tuple(found), more=True), room
            found.append(item)
            room -= size
        return ReadResult(tuple(found), more=False), room

    def _select_by_age(self, read: AgeRange, items: Iterable[KeyValue]) -> list[KeyValue]:
        # The index holds whole queues, so it cannot serve a read that skips keys.
        if read.after:
            return read.select(items)
        return read.select(self.current[key] for key in self._ages.candidates(read, items))


def _item_size(item: KeyValue) -> int:
    return len(item.value) + len(item.key.encode()) + ITEM_BYTES


_FIELDS: Final[Mapping[CompareTarget, Callable[[KeyValue], bytes | int]]] = {
    CompareTarget.VALUE: attrgetter("value"),
    CompareTarget.VERSION: attrgetter("version"),
    CompareTarget.CREATE_REVISION: attrgetter("create_revision"),
    CompareTarget.MOD_REVISION: attrgetter("mod_revision"),
    CompareTarget.LEASE: attrgetter("lease"),
}
_RELATIONS: Final[Mapping[Relation, Callable[[Any, Any], bool]]] = {
    Relation.EQUAL: operator.eq,
    Relation.NOT_EQUAL: operator.ne,
    Relation.LESS: operator.lt,
    Relation.GREATER: operator.gt,
}


def holds(compare: Compare, item: KeyValue | None) -> bool:
    """Whether a comparison is true for a key with the state ``item`` (None: absent)."""
    relation = _RELATIONS[compare.relation]
    if item is not None:
        actual = _FIELDS[compare.target](item)
        return relation(actual, compare.operand)
    # An absent key has no value, and all its numbers are 0.
    return compare.target is not CompareTarget.VALUE and relation(0, compare.operand)


MIN_INDEXED_KEYS: Final = 16  # A shorter queue is scanned.


class AgeIndex:
    """The long queues of locks in the order of creation, so that a waiter finds its predecessor without a scan.

    A prefix is indexed from its first ``AgeRange`` until it has few keys again. The index changes no answer, so it is
    not part of the replicated state.
    """

    __slots__ = ("_queues",)

    def __init__(self) -> None:
        # A queue is a sorted list of (create revision, key). The prefixes are grouped by length, so that a key finds
        # its queues with one lookup per length: {8: {"~lock/a/": [(5, "~lock/a/y"), (9, "~lock/a/x"), ...]}}.
        self._queues: dict[int, dict[str, list[tuple[int, str]]]] = {}

    def add(self, key: str, create_revision: int) -> None:
        for length, queues in self._queues.items():
            if queue := queues.get(key[:length]):
                insort(queue, (create_revision, key))

    def remove(self, key: str, create_revision: int) -> None:
        for length, queues in list(self._queues.items()):
            if queue := queues.get(key[:length]):
                del queue[bisect_left(queue, (create_revision, key))]
                if len(queue) < MIN_INDEXED_KEYS:
                    del queues[key[:length]]
                if not queues:
                    del self._queues[length]

    def candidates(self, read: AgeRange, items: Iterable[KeyValue]) -> list[str]:
        """A few keys that include those which ``read`` selects. ``items`` lazily yields all keys with its prefix."""
        queue = self._queues.get(len(read.prefix), {}).get(read.prefix)
        if queue is None:
            queue = sorted((item.create_revision, item.key) for item in items)
            if len(queue) >= MIN_INDEXED_KEYS:
                self._queues.setdefault(len(read.prefix), {})[read.prefix] = queue
        if not read.created_by:
            return [key for _, key in queue[: read.count]]
        start = 0
        end = bisect_left(queue, (read.created_by + 1,))
        if end > read.count:
            # The keys of one transaction are equally old, so all of them are candidates.
            oldest_revision, _ = queue[end - read.count]
            start = bisect_left(queue, (oldest_revision,))
        return [key for _, key in queue[start:end]]


# The history covers some seconds of a busy store, after which a lost connection is normally back.
HISTORY_EVENTS: Final = 10_000
# The values in the history have at most this total size, which is 128 of the largest.
HISTORY_BYTES: Final = 64 * KIB * KIB
# Scanning this many events takes as long as sorting the history.
SEARCHED_EVENTS: Final = 5 * HISTORY_EVENTS


class Compacted(Struct, frozen=True, gc=False):
    """Events before revision ``oldest`` are gone. Read the keys, and continue with the events after that read."""

    oldest: int  # All events from this revision on are available.


class EventHistory:
    """The latest events in order, so that a watcher that was away for a moment need not read all keys again.

    The events of a revision are stored completely or not at all. Each replica has its own history: snapshots contain
    none, so a store made from a snapshot begins its history there.

    ``since`` normally scans backwards from the newest event. But when a member is lost, thousands of watches move here,
    and each would scan the same events. Once scans have wasted enough time, the history builds an index. If that ends
    at revision 90, ``since(70, ...)`` looks up the revisions 70 to 90 there, and scans only the later ones.
    """

    __slots__ = ("_events", "_index", "_scanned_in_vain", "_size", "oldest")

    def __init__(self, revision: int) -> None:
        """``revision`` is the last one whose events are not stored here."""
        self.oldest = revision + 1
        self._events: deque[KeyValue] = deque()
        self._size = 0
        self._index: _EventsByKey | None = None
        self._scanned_in_vain = 0

    def __len__(self) -> int:
        return len(self._events)

    def add(self, event: KeyValue) -> None:
        """Add a change. Its ``mod_revision`` is not lower than that of the last event."""
        events = self._events
        events.append(event)
        self._size += len(event.value)
        while len(events) > HISTORY_EVENTS or self._size > HISTORY_BYTES:
            gone = events.popleft()
            self._size -= len(gone.value)
            self.oldest = gone.mod_revision + 1
            if self._index is not None and self.oldest > self._index.last_revision:
                self._index = None

    def since(self, revision: int, watched: Read) -> tuple[KeyValue, ...] | Compacted:
        """The changes of a key, or of the keys with a prefix, from this revision on. Older events are not looked at."""
        if revision < self.oldest:
            return Compacted(self.oldest)

        if self._scanned_in_vain > SEARCHED_EVENTS and self._events:
            self._index = _EventsByKey(self._events)
            self._scanned_in_vain = 0

        found = []
        scan_from = revision
        if self._index is not None and revision <= self._index.last_revision:
            found = self._index.since(revision, watched)
            scan_from = self._index.last_revision + 1

        scanned = []
        # A replica asks for all keys after each commit, so that case has a shortcut.
        covers_all = isinstance(watched, Range) and not watched.prefix
        for event in reversed(self._events):
            if event.mod_revision < scan_from:
                break
            if covers_all or _covers(watched, event.key):
                scanned.append(event)
            else:
                self._scanned_in_vain += 1
        scanned.reverse()
        found += scanned
        return tuple(found)


class _EventsByKey:
    """An unchanging index of the events up to ``last_revision``."""

    __slots__ = ("_by_key", "last_revision")

    def __init__(self, events: deque[KeyValue]) -> None:
        self._by_key = sorted([(event.key, position, event) for position, event in enumerate(events)])
        self.last_revision = events[-1].mod_revision

    def since(self, revision: int, watched: Read) -> list[KeyValue]:
        """The watched events from this revision on, in the order in which they happened."""
        found = []
        first_key = watched.key if isinstance(watched, Get) else watched.prefix
        start = bisect_left(self._by_key, (first_key,))
        for index in range(start, len(self._by_key)):
            key, position, event = self._by_key[index]
            if not _covers(watched, key):
                break
            if event.mod_revision >= revision:
                found.append((position, event))
        return [event for _, event in sorted(found)]


def _covers(watched: Read, key: str) -> bool:
    return key == watched.key if isinstance(watched, Get) else key.startswith(watched.prefix)


# -- snapshots ---------------------------------------------------------------------------------------------------------

# A piece ends with the entry that reaches this size, so the largest piece is below 1 MiB.
PIECE_BYTES: Final = 256 * KIB
# A piece with this many entries takes some milliseconds of work.
PIECE_ENTRIES: Final = 4096
# An entry needs at most this much beside its strings and values.
ENTRY_BYTES: Final = 64


class LeaseState(Struct, array_like=True, frozen=True, gc=False):
    """A lease. Each attached key contains the lease's number."""

    lease: int
    ttl_ms: int
    answered: int


class SessionAnswer(Struct, array_like=True, frozen=True, gc=False):
    """An answer that a client may still ask for."""

    lease: int
    sequence: int
    result: Result


_SnapshotEntry = LeaseState | SessionAnswer | KeyValue


class Piece(Struct, array_like=True, frozen=True, gc=False):
    """Piece ``number``, from 0, of the state after the entry ``applied``."""

    applied: Number
    revision: Number
    last_lease: Number
    number: Number
    is_last: bool
    leases: tuple[LeaseState, ...]
    answers: tuple[SessionAnswer, ...]
    items: tuple[KeyValue, ...]


class StoreSnapshot(Struct, frozen=True):
    """A frozen state. The caller can split it into pieces, small enough for a log, a disk or a link, at any time."""

    applied: int
    revision: int
    last_lease: int
    leases: tuple[LeaseState, ...]
    answers: tuple[SessionAnswer, ...]
    items: list[KeyValue]

    def pieces(self) -> Iterator[Piece]:
        """The whole state in order: leases, answers, keys. There is at least one piece."""
        number = 0
        entries: list[_SnapshotEntry] = []
        size = 0
        whole: Iterable[_SnapshotEntry] = chain(self.leases, self.answers, self.items)
        for entry in whole:
            if size >= PIECE_BYTES or len(entries) >= PIECE_ENTRIES:
                yield self._piece(number, entries, is_last=False)
                number += 1
                entries = []
                size = 0
            entries.append(entry)
            size += _size(entry)
        yield self._piece(number, entries, is_last=True)

    def _piece(self, number: int, entries: list[_SnapshotEntry], *, is_last: bool) -> Piece:
        leases = tuple([entry for entry in entries if isinstance(entry, LeaseState)])
        answers = tuple([entry for entry in entries if isinstance(entry, SessionAnswer)])
        items = tuple([entry for entry in entries if isinstance(entry, KeyValue)])
        return Piece(self.applied, self.revision, self.last_lease, number, is_last, leases, answers, items)


def _size(entry: _SnapshotEntry) -> int:
    if isinstance(entry, KeyValue):
        return len(entry.value) + len(entry.key.encode()) + ENTRY_BYTES
    if isinstance(entry, SessionAnswer) and isinstance(entry.result, TxnDone):
        found = [item for answer in entry.result.answers if isinstance(answer, ReadResult) for item in answer.items]
        return ENTRY_BYTES * (1 + len(entry.result.answers)) + sum(map(_size, found))
    return ENTRY_BYTES


class SnapshotLoader:
    """Builds a store from the pieces of a snapshot, in order. An incomplete store is never returned."""

    def __init__(self) -> None:
        self._store: KeyValueStore | None = None
        self._next = 0
        self._is_whole = False

    def add(self, piece: Piece) -> None:
        if self._store is None:
            self._store = KeyValueStore(piece.applied, piece.revision, piece.last_lease)
        check(
            piece.number == self._next and not self._is_whole,
            f"received Raft snapshot chunk {piece.number}, but expected chunk {self._next}",
        )
        check(piece.applied == self._store.applied, "received chunks of two different Raft snapshots")
        self._next += 1
        self._is_whole = piece.is_last
        self._store.restore(piece.leases, piece.answers, piece.items)

    @property
    def store(self) -> KeyValueStore:
        """The finished store. Requires that the last piece was added."""
        check(self._is_whole, "the Raft snapshot is incomplete")
        store = self._store
        if store is None:
            raise LookupError  # This cannot happen, because a whole snapshot has at least one piece.
        return store


def load_snapshot(pieces: Iterable[Piece]) -> KeyValueStore:
    """Build a store from all pieces at once."""
    loader = SnapshotLoader()
    for piece in pieces:
        loader.add(piece)
    return loader.store
