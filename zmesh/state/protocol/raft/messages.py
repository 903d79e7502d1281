"""The inputs and outputs of a Raft node: members, log entries, messages, effects, settings and status.

The messages are also the wire format: msgspec encodes each as an array that begins with its tag, and checks the limits
written on the fields when it decodes one (docs/spec/09-raft.md).
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import groupby
from typing import Annotated, Final, NamedTuple

from msgspec import Meta, Struct

from zmesh.errors import ProtocolViolation
from zmesh.security.protocol.chains import NAME_PATTERN

KIB: Final = 1024
MAX_GROUP_ID_BYTES: Final = 64
# A message has at most this many entries, so that it does not keep its receiver busy for long.
MAX_ENTRIES: Final = 4096
# A group has at most this many voters, and as many learners. Each further voter makes every write slower.
MAX_MEMBERS: Final = 64

GroupId = Annotated[bytes, Meta(min_length=1, max_length=MAX_GROUP_ID_BYTES)]
Number = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
NodeName = Annotated[str, Meta(pattern=rf"^{NAME_PATTERN.pattern}\Z")]
NodeNames = Annotated[tuple[NodeName, ...], Meta(max_length=MAX_MEMBERS)]


# -- members -----------------------------------------------------------------------------------------------------------


class Configuration(NamedTuple):
    """The members of a group by name, with the rules for majorities.

    While one set of voters replaces another, ``outgoing`` holds the old set, and every decision needs a majority of
    both (joint consensus: Ongaro, Ousterhout, "In search of an understandable consensus algorithm", 2014, section 6).
    """

    voters: tuple[str, ...] = ()
    # Learners receive the log, but do not vote.
    learners: tuple[str, ...] = ()
    outgoing: tuple[str, ...] = ()

    @property
    def is_joint(self) -> bool:
        """Whether decisions need two majorities."""
        return bool(self.outgoing)

    @property
    def electorate(self) -> tuple[str, ...]:
        """All voters, without duplicates."""
        return tuple(dict.fromkeys(self.voters + self.outgoing))

    @property
    def members(self) -> tuple[str, ...]:
        """All nodes that get the log, without duplicates."""
        return tuple(dict.fromkeys(self.voters + self.outgoing + self.learners))

    def is_voter(self, name: str) -> bool:
        """Whether this node has a vote."""
        return name in self.voters or name in self.outgoing

    def has_majority(self, is_for: Callable[[str], bool]) -> bool:
        """Whether ``is_for(name)`` is true for enough voters. Without voters nothing is ever decided."""
        if not self.voters:
            return False
        return _has_majority(self.voters, is_for) and (not self.outgoing or _has_majority(self.outgoing, is_for))

    def majority_value(self, values: Mapping[str, int]) -> int:
        """The highest value that a majority has reached. A voter that is missing in ``values`` counts as 0."""
        if not self.voters:
            return 0
        reached = _majority_value(self.voters, values)
        if self.outgoing:
            return min(reached, _majority_value(self.outgoing, values))
        return reached

    def changed_to(self, voters: tuple[str, ...], learners: tuple[str, ...]) -> Configuration:
        """The next step towards these members: a joint configuration if the voters change."""
        outgoing = self.voters if sorted(voters) != sorted(self.voters) else ()
        return Configuration(voters, learners, outgoing)

    def to_bytes(self) -> bytes:
        """The payload of a configuration entry: three lines of names."""
        return "\n".join(" ".join(names) for names in self).encode()

    @classmethod
    def from_bytes(cls, data: bytes) -> Configuration:
        """Read what ``to_bytes`` wrote. Raises ``ProtocolViolation``."""
        try:
            voters, learners, outgoing = (tuple(line.split()) for line in data.decode().split("\n"))
        except ValueError as error:  # This includes UnicodeDecodeError.
            raise ProtocolViolation("malformed_configuration", str(error)) from None
        return cls(voters, learners, outgoing)


class ChangeResult(enum.Enum):
    """A leader's answer to a request to change the members."""

    # The change is complete once the requested configuration is committed.
    STARTED = "started"
    # The group already has the requested members.
    DONE = "done"
    NOT_LEADING = "this node is not the Raft leader"
    # Another change is incomplete, or this leader has committed nothing yet.
    BUSY = "busy"
    # A new voter is not a learner yet, or lacks much of the log.
    BEHIND = "behind"


def _has_majority(voters: tuple[str, ...], is_for: Callable[[str], bool]) -> bool:
    return 2 * sum(map(is_for, voters)) > len(voters)


def _majority_value(voters: tuple[str, ...], values: Mapping[str, int]) -> int:
    ascending = sorted([values.get(voter, 0) for voter in voters])
    # A majority has reached at least the lower median.
    return ascending[(len(voters) - 1) // 2]


# -- log entries -------------------------------------------------------------------------------------------------------


class EntryKind(enum.IntEnum):
    """The purpose of an entry."""

    COMMAND = 0  # The state machine applies these entries.
    NO_OP = 1  # Every leader begins its term with such an entry.
    CONFIGURATION = 2


class EntryBatch(NamedTuple):
    """Consecutive entries of one term and kind, so that a thousand entries cost little more than their payloads.

    Messages, files and the log share the list: it must never be changed.
    """

    term: Number
    kind: EntryKind
    payloads: Annotated[list[bytes], Meta(min_length=1, max_length=MAX_ENTRIES)]


class RaftLogEnd(NamedTuple):
    """The term and the index of a log's last entry. Of two logs, the one with the greater end is more up to date."""

    term: Number
    entries: Number  # Indexes begin at 1, so the last index is also the number of entries.


def count_entries(batches: Iterable[EntryBatch]) -> int:
    count = 0
    for batch in batches:
        count += len(batch.payloads)
    return count


def numbered(first: int, batches: Iterable[EntryBatch]) -> Iterator[tuple[int, int, EntryKind, bytes]]:
    """Yield ``(index, term, kind, payload)`` for each entry of the batches, beginning with the index ``first``."""
    for term, kind, payloads in batches:
        for index, payload in enumerate(payloads, first):
            yield index, term, kind, payload
        first += len(payloads)


def grouped(entries: Iterable[tuple[int, int, bytes]]) -> tuple[EntryBatch, ...]:
    """Group single entries (term, kind, payload) into batches."""
    return tuple(
        EntryBatch(term, EntryKind(kind), [payload for _, _, payload in group])
        for (term, kind), group in groupby(entries, lambda entry: entry[:2])
    )


# -- messages between the nodes of a group -----------------------------------------------------------------------------


class SnapshotPoint(Struct, array_like=True, frozen=True):
    """The position in the log that a snapshot replaces, and the group's members there."""

    index: Number
    term: Number
    voters: NodeNames
    learners: NodeNames
    outgoing: NodeNames

    @property
    def configuration(self) -> Configuration:
        return Configuration(self.voters, self.learners, self.outgoing)


LOG_START: Final = SnapshotPoint(0, 0, *Configuration())


class _Message(Struct, array_like=True, frozen=True):
    """The fields of all Raft messages. A message is immutable, so it is encoded once for all of its receivers."""

    group_id: GroupId
    # A message has its sender's term. Only the request and the grant of a pre-vote have the next term.
    term: Number


class Append(_Message, tag=0, frozen=True):
    """AppendEntries. Without entries it is a heartbeat, and its answer shows whether earlier entries were lost."""

    # The leader starts a new round whenever it needs fresh answers. An answer repeats the round, which proves that the
    # follower still accepted this leader after the round began.
    round: Number
    # The follower accepts the new entries only if it has the entry with this index and term.
    previous_index: Number
    previous_term: Number
    commit: Number
    batches: Annotated[tuple[EntryBatch, ...], Meta(max_length=MAX_ENTRIES)]


class Appended(_Message, tag=1, frozen=True):
    """The sender's disk agrees with the leader's log up to ``match``. Each answer replaces all earlier ones."""

    round: Number
    match: Number


class Rejected(_Message, tag=2, frozen=True):
    """The sender lacks the entry before those of an ``Append``, or knows a later term.

    The two logs can agree up to ``hint_index``, which has the term ``hint_term``, and not beyond.
    """

    round: Number
    previous_index: Number
    hint_index: Number
    hint_term: Number


class VoteRequest(_Message, tag=3, frozen=True):
    """RequestVote. A pre-vote asks whether a vote would be granted in ``term``, the next one, and changes no term."""

    last_index: Number
    last_term: Number
    is_pre_vote: bool
    # If the leader itself has asked for this election, voters answer although they still hear from a leader.
    is_transfer: bool


class VoteAnswer(_Message, tag=4, frozen=True):
    """The answer to a ``VoteRequest``. A granted pre-vote has the requested term, and any other the sender's own."""

    is_granted: bool
    is_pre_vote: bool


class SnapshotPiece(_Message, tag=5, frozen=True):
    """InstallSnapshot: a piece of the leader's snapshot, for a follower that needs entries deleted from the log."""

    round: Number
    point: SnapshotPoint
    number: Number  # The first piece has the number 0.
    is_last: bool
    data: bytes


class PieceStored(_Message, tag=6, frozen=True):
    """The sender has stored all pieces of the snapshot at ``index`` below ``next_number``, and needs that one next."""

    round: Number
    index: Number
    next_number: Number


class TimeoutNow(_Message, tag=7, frozen=True):
    """The leader hands over to the receiver, which must ask for votes at once."""


class Rest(Append, tag=8, frozen=True):
    """The heartbeat of a quiet group. If all members answer it, the next one is postponed by ``rest_pause_s``."""


RaftMessage = Append | Appended | Rejected | VoteRequest | VoteAnswer | SnapshotPiece | PieceStored | TimeoutNow | Rest


# -- the state on a node's disk ----------------------------------------------------------------------------------------


class HardState(NamedTuple):
    """The state that a node must never lose."""

    term: int = 0
    # The node has voted for this candidate in this term. The string is empty if it has not voted.
    vote: str = ""


class StoredState(NamedTuple):
    """The disk's contents at the start of a process.

    The state machine is at the snapshot. The entries may begin before it.
    """

    hard_state: HardState = HardState()
    point: SnapshotPoint = LOG_START
    # The first entry of ``batches`` has this index.
    first: int = 1
    batches: tuple[EntryBatch, ...] = ()


# -- effects -----------------------------------------------------------------------------------------------------------
#
# The driver carries out the effects of each input in order. Three of them are writes, and have a token: ``Persist``,
# ``StorePiece`` and ``InstallSnapshot``. The driver makes writes in the order of their tokens, without waiting for
# them, and reports each result with ``Raft.persisted`` or ``Raft.persist_failed``. Some messages, such as a vote,
# promise that a write is on the disk. Raft holds those back until it is, so every ``Send`` may be sent at once.
#
# ``Raft.read`` gives each read an increasing id, to which ``ReadsReady`` and ``ReadsLost`` refer.


class Send(Struct, frozen=True):
    """Send a message to a node at once. It may be lost."""

    to: str
    message: RaftMessage
    # An ordered message must not overtake an earlier ordered one, which the receiver would then consider lost.
    is_ordered: bool = False


class Persist(NamedTuple):
    """Write in one transaction: the hard state if there is one, the deletion of old entries, and the new entries."""

    token: int
    hard_state: HardState | None
    # The entries from this index on are deleted first. 0 means that none are.
    truncate_from: int
    # The first new entry has this index.
    first: int
    batches: tuple[EntryBatch, ...]


class StorePiece(NamedTuple):
    """Write a piece of a snapshot that is being received. Number 0 deletes the pieces of any other snapshot."""

    token: int
    point: SnapshotPoint
    number: int
    data: bytes


class InstallSnapshot(NamedTuple):
    """All pieces are written: in one transaction, make them the snapshot and delete the whole log."""

    token: int
    point: SnapshotPoint


class Restore(NamedTuple):
    """The snapshot is installed: load it into the state machine before the next effect."""

    point: SnapshotPoint


class Apply(Struct, frozen=True):
    """Apply these committed entries to the state machine before the next effect.

    Within a process, each entry is applied once and in order. It need not be on this node's own disk yet.
    """

    first: int
    batches: tuple[EntryBatch, ...]


class ReadPiece(NamedTuple):
    """Read a piece of the snapshot at ``point`` for a follower in the background, and call ``Raft.piece_read``."""

    to: str
    point: SnapshotPoint
    number: int


class Compact(Struct, frozen=True):
    """The entries up to ``index`` may be deleted in the background."""

    index: int


class ReadsReady(NamedTuple):
    """After all effects before this one, the state machine may answer reads with ids up to this one."""

    read_id: int


class ReadsLost(NamedTuple):
    """Unanswered reads with ids up to this one have failed: ask the next leader."""

    read_id: int


class Role(enum.Enum):
    """A node's role in its term."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class RoleChanged(NamedTuple):
    """The node's role, its term or its known leader has changed."""

    role: Role
    term: int
    leader: str  # The string is empty if no leader is known.


RaftEffect = (
    Send
    | Persist
    | StorePiece
    | InstallSnapshot
    | Restore
    | Apply
    | ReadPiece
    | Compact
    | ReadsReady
    | ReadsLost
    | RoleChanged
)


# -- settings and status -----------------------------------------------------------------------------------------------


class RaftSettings(Struct, frozen=True):
    """The timeouts and limits of one node. Different timeouts within a group affect only speed, never safety."""

    # A node starts an election after a time without a leader, which it draws at random from this range.
    election_timeout_s: tuple[float, float] = (1.0, 2.0)
    # This range applies instead once the leader's process has ended. It doubles with each attempt.
    urgent_timeout_s: tuple[float, float] = (0.01, 0.05)
    heartbeat_s: float = 0.2
    # A group rests after this long without work or a sign of failure.
    rest_after_s: float = 3.0
    # A rest adds this to the heartbeat interval, and to the shortest election timeout. The longest one is unchanged, so
    # this must be less than their difference.
    rest_pause_s: float = 0.8
    # The leader sends new entries at once to just enough followers for a majority. After this delay, it sends them to
    # the others, and the commit index to all followers that lack it.
    catch_up_s: float = 0.003
    # Each commit restarts that delay, but only up to this total.
    max_catch_up_s: float = 0.01
    # A failed write is retried after this delay.
    disk_retry_s: float = 0.1
    # The entries of one message have at most this size with their headers, so they fit into one frame.
    append_bytes: int = 63 * KIB
    # At most this many messages with entries may be unanswered by one follower.
    window_messages: int = 64
    # Those messages have at most this total size, which is well below what the channel queues for one node.
    window_bytes: int = 2 * KIB * KIB
    # The leader accepts no proposals while more than this is uncommitted.
    max_uncommitted_bytes: int = 64 * KIB * KIB
    # A snapshot is due after this many applied entries, or this many bytes of log.
    snapshot_entries: int = 10_000
    snapshot_bytes: int = 64 * KIB * KIB
    # This much of the log before a snapshot is kept, for followers that lag slightly.
    kept_entries: int = 2_000
    kept_bytes: int = 8 * KIB * KIB
    # A learner that lacks more entries than this cannot become a voter.
    behind_entries: int = 1_000


class PeerStatus(NamedTuple):
    """A follower or learner, from its leader's view."""

    name: str
    match: int  # The peer's disk has the log up to this index.
    silent_s: float  # The leader has not heard from the peer for this long.
    is_ready_to_vote: bool


class RaftStatus(NamedTuple):
    """The observable state of one node. Only a leader knows ``peers``."""

    role: Role
    term: int
    leader: str  # The string is empty if no leader is known.
    first_index: int  # The log in memory begins at this index.
    last_index: int
    commit: int
    snapshot_index: int
    configuration: Configuration
    peers: tuple[PeerStatus, ...]
