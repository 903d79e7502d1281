"""The state that all roles of a node share: ``RaftState``, with the log in memory and the state of the disk.

The log in memory may be ahead of the disk, because writes run in the background. Each write has a number, its *token*,
and an entry is *stored* once its write has finished. The *hard state* is the node's term and vote. "The paper" is the
Raft paper, which ``node.py`` cites.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Callable
from itertools import accumulate
from math import exp2, inf
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec import Struct

from zmesh.base.backoff import Backoff
from zmesh.errors import check
from zmesh.state.protocol.raft.messages import (
    Apply,
    Compact,
    Configuration,
    EntryBatch,
    EntryKind,
    HardState,
    Persist,
    RaftEffect,
    RaftLogEnd,
    RaftMessage,
    RaftSettings,
    Restore,
    Send,
    SnapshotPoint,
    StoredState,
)

if TYPE_CHECKING:
    import random

# The header of an entry in a message has at most this size.
ENTRY_BYTES: Final = 5
# A message has at most this many entries.
SLICE_ENTRIES: Final = 4096


class LoggedConfiguration(NamedTuple):
    """A configuration, and the index of the entry or snapshot that contains it."""

    log_index: int
    configuration: Configuration


class RaftState:
    """One node's part of the replicated log: its term, vote, log and members, and the effects of the present input.

    The roles, such as leader and follower, change it. At the end of each input, one ``Persist`` writes all changes.
    """

    def __init__(
        self,
        name: str,
        group_id: bytes,
        stored: StoredState,
        settings: RaftSettings,
        rng: random.Random,
        is_up: Callable[[str], bool],
    ) -> None:
        self.name = name
        self.group_id = group_id
        self.settings = settings
        self.is_up = is_up
        self.term, self.vote = stored.hard_state
        self.snapshot = stored.point
        self.commit = stored.point.index  # The entries up to this index are committed.
        # These are the snapshot's configuration and all later ones in the log, oldest first.
        self.configurations = [LoggedConfiguration(stored.point.index, stored.point.configuration)]
        self.log = Log(stored.point.index, stored.point.term)
        self.effects: list[RaftEffect] = []
        # The leader's process has ended, and there is no new leader yet.
        self.is_failing_over = False
        self.failover_backoff_step = 0
        # A log that ends before this point must not win an election (see ``Raft.set_floor``).
        self.floor = RaftLogEnd(0, 0)
        min_timeout_s, _ = settings.election_timeout_s
        self.timeout_scale = TimeoutScale(min_timeout_s)
        self._rng = rng
        self._unpersisted_sends: list[Send] = []
        self._load(stored)
        self.disk = DiskState(stored.hard_state, self.log.last_index)

    def _load(self, stored: StoredState) -> None:
        first = stored.first
        for batch in stored.batches:
            end = first + len(batch.payloads)
            # Skip the entries that the snapshot contains.
            known = max(self.log.last_index + 1 - first, 0)
            if known < len(batch.payloads):
                check(first <= self.log.last_index + 1, f"the Raft log file is missing the entries before {first}")
                self.append(batch.term, batch.kind, batch.payloads[known:])
            first = end

    @property
    def configuration(self) -> Configuration:
        """The last configuration in the log. It takes effect when it is appended, whether committed or not."""
        return self.configurations[-1].configuration

    @property
    def may_lead(self) -> bool:
        """Whether this node is a voter, or was one before a change that it does not know to be committed.

        Without this node that change might never be committed (Ongaro, "Consensus: bridging theory and practice", 2014,
        section 4.2.2).
        """
        # Not even a voter may lead while its log ends before the floor.
        if (self.log.last_term, self.log.last_index) < self.floor:
            return False
        for index, configuration in reversed(self.configurations):
            if configuration.is_voter(self.name):
                return True
            if index <= self.commit:
                break
        return False

    # -- the log -------------------------------------------------------------------------------------------------------

    def append(self, term: int, kind: EntryKind, payloads: list[bytes]) -> None:
        if kind is EntryKind.CONFIGURATION:
            first = self.log.last_index + 1
            self.configurations += [
                LoggedConfiguration(index, Configuration.from_bytes(data)) for index, data in enumerate(payloads, first)
            ]
        self.log.append(term, kind, payloads)

    def merge(self, first: int, batch: EntryBatch) -> None:
        """Add the leader's entries from ``first`` on.

        A delayed message may repeat known entries, and must not remove those after them. So the log is truncated only
        where it has an entry of a different term.
        """
        log = self.log
        known = log.count_known(first, batch) if first <= log.last_index else 0
        if known == len(batch.payloads):
            return
        if first + known <= log.last_index:
            self.truncate(first + known)
        self.append(batch.term, batch.kind, batch.payloads[known:] if known else batch.payloads)

    def truncate(self, first: int) -> None:
        """Drop entries that the leader does not have, including their configurations."""
        check(first > self.commit, f"Raft log entry {first} is committed, but another leader has a conflicting entry")
        self.log.truncate(first)
        self.disk.truncated(first)
        while self.configurations[-1].log_index >= first:
            self.configurations.pop()

    def commit_to(self, index: int) -> int:
        """Apply everything up to ``index``. Returns its size in bytes.

        New entries are given to the disk first, so that their write does not wait for the state machine.
        """
        self._write()
        batches = self.log.batches(self.commit + 1, index + 1)
        self.effects.append(Apply(self.commit + 1, batches))
        self.commit = index
        return sum([sum(map(len, batch.payloads)) for batch in batches])

    def is_up_to_date(self, last_index: int, last_term: int) -> bool:
        """Whether a log that ends there has everything that this node may know to be committed (the paper, 5.4.1)."""
        end = last_term, last_index
        return end >= (self.log.last_term, self.log.last_index) and end >= self.floor

    # -- snapshots -----------------------------------------------------------------------------------------------------

    def snapshot_point(self) -> SnapshotPoint:
        """The position of the state machine."""
        configuration = next(found for index, found in reversed(self.configurations) if index <= self.commit)
        # A point ends with the fields of a ``Configuration``.
        return SnapshotPoint(self.commit, self.log.term_at(self.commit) or 0, *configuration)

    def snapshot_stored(self, point: SnapshotPoint, *, needs_room: bool) -> None:
        """Record this node's new snapshot on the disk, and drop earlier entries that no follower is likely to need.

        ``needs_room`` means that disk space is short. All entries that the snapshot covers are then dropped.
        """
        if point.index <= self.snapshot.index:
            return
        self.snapshot = point
        self.disk.covered(point.index)
        end = point.index if needs_room else self.dropped_by(point.index)
        if end > self.log.base_index:
            self.log.compact(end)
            self.effects.append(Compact(end))
        while len(self.configurations) > 1 and self.configurations[1].log_index <= point.index:
            del self.configurations[0]

    def dropped_by(self, index: int) -> int:
        """The last entry that a snapshot at ``index`` drops. Later ones stay for followers that lag slightly."""
        # Going backwards from ``index``, keep entries until either ``kept_entries`` or ``kept_bytes`` is reached.
        kept = range(index, max(index - self.settings.kept_entries, self.log.base_index), -1)
        sizes = list(accumulate(len(self.log.payload(kept_index)) for kept_index in kept))
        return index - bisect_right(sizes, self.settings.kept_bytes)

    def restore(self, point: SnapshotPoint) -> None:
        """Continue from the leader's snapshot, which has replaced everything on the disk."""
        self.snapshot = point
        self.log.restart(point.index, point.term)
        self.disk.restarted(point.index)
        self.configurations = [LoggedConfiguration(point.index, point.configuration)]
        self.commit = point.index
        self.effects.append(Restore(point))

    # -- effects -------------------------------------------------------------------------------------------------------

    def send(self, to: str, message: RaftMessage) -> None:
        """Send a message that stays true if this node loses power now."""
        self.effects.append(Send(to, message))

    def send_when_persisted(self, to: str, message: RaftMessage) -> None:
        """Send a message as soon as everything decided so far is on the disk."""
        self._unpersisted_sends.append(Send(to, message))

    def take_effects(self) -> list[RaftEffect]:
        """Finish an input: write its changes, and return the effects."""
        self._write()
        if self._unpersisted_sends:
            self.effects += self.disk.hold(self._unpersisted_sends)
            self._unpersisted_sends = []
        effects = self.effects
        self.effects = []
        return effects

    def _write(self) -> None:
        write = self.disk.write(self.term, self.vote, self.log)
        if write is not None:
            self.effects.append(write)

    # -- election timeouts ---------------------------------------------------------------------------------------------

    def draw_timeout_s(self) -> float:
        """How long to wait for a leader or for votes."""
        timeout_s = self._rng.uniform(*self.settings.election_timeout_s)
        if self.is_failing_over:
            # The leader's process has ended, so begin with a short timeout, and back off to the normal one.
            urgent_timeout_s = self._rng.uniform(*self.settings.urgent_timeout_s)
            return Backoff(urgent_timeout_s, timeout_s).pause_s(self.failover_backoff_step)
        return timeout_s

    def draw_rest_timeout_s(self) -> float:
        """How long to wait for the leader after the pause of a rest."""
        min_timeout_s, max_timeout_s = self.settings.election_timeout_s
        return self._rng.uniform(min_timeout_s, max_timeout_s - self.settings.rest_pause_s)

    def election_factor(self, now: float) -> float:
        """Return the factor that stretches the election timeout while there is no leader.

        It grows with observed delays, and with failed elections: those are the terms after the log's last entry.
        """
        failed_elections = self.term - self.log.last_term
        return max(self.timeout_scale.factor(now), min(failed_elections, TimeoutScale.MAX_FACTOR))


class TimeoutScale:
    """The factor by which a member stretches its election timeout, after the delays that it has recently seen.

    With a fixed timeout, overloaded members depose a working leader, and abandon each election before its votes arrive.
    The driver also sets ``slowdown``, the factor by which overload slows this node down. The timeout grows at least by
    that factor, and so do the limits.
    """

    # The timeout becomes this multiple of an observed delay. One lost heartbeat is too short to stretch it.
    MARGIN: Final = 2.5
    MAX_FACTOR: Final = 5.0
    HALF_LIFE_S: Final = 10.0

    def __init__(self, timeout_s: float) -> None:
        self.slowdown = 1.0
        self._timeout_s = timeout_s
        self._peak = 1.0
        self._peak_at = -inf

    def record_delay(self, now: float, delay_s: float) -> None:
        """Record the delay of a message or timer. One beyond the longest timeout is an outage, and is ignored."""
        needed = self.MARGIN * delay_s / self._timeout_s
        max_factor = self.MAX_FACTOR * self.slowdown
        if needed > 1.0 and needed > self.factor(now) and delay_s < max_factor * self._timeout_s:
            self._peak = min(needed, max_factor)
            self._peak_at = now

    def factor(self, now: float) -> float:
        return max(self.slowdown, self._peak * exp2((self._peak_at - now) / self.HALF_LIFE_S))


class _Section(Struct, gc=False):
    """What all entries in a section of the log have in common."""

    term: int
    kind: EntryKind


class Log:
    """The entries from ``base_index`` + 1 to ``last_index``. A snapshot replaces the earlier ones.

    All payloads are in one list; separate lists record where each section of one term and kind begins. So an entry
    costs only its slot in the list, and messages, files and the state machine get slices of it.

    For example, with ``base_index`` 10 and five payloads, the log has the entries 11 to 15. If ``_first_indexes`` is
    [11, 14], then ``_sections[0]`` has the term and kind of 11 to 13, and ``_sections[1]`` those of 14 and 15.
    """

    __slots__ = (
        "_first_indexes",
        "_payloads",
        "_sections",
        "base_index",
        "base_term",
        "last_index",
        "last_term",
        "size_bytes",
    )

    def __init__(self, base_index: int = 0, base_term: int = 0) -> None:
        self.restart(base_index, base_term)

    def restart(self, base_index: int, base_term: int) -> None:
        """Start an empty log after a snapshot."""
        self.base_index = self.last_index = base_index
        self.base_term = self.last_term = base_term
        self.size_bytes = 0
        self._payloads: list[bytes] = []
        # These parallel lists have one item per section. The first indexes are separate for the binary search.
        self._first_indexes: list[int] = []
        self._sections: list[_Section] = []

    def append(self, term: int, kind: EntryKind, payloads: list[bytes]) -> None:
        section = _Section(term, kind)
        if not self._sections or self._sections[-1] != section:
            check(
                term >= self.last_term,
                f"cannot append a Raft log entry of term {term} after one of term {self.last_term}",
            )
            self._first_indexes.append(self.last_index + 1)
            self._sections.append(section)
        self._payloads += payloads
        self.last_index += len(payloads)
        self.last_term = term
        self.size_bytes += sum(map(len, payloads))

    def truncate(self, first: int) -> None:
        """Drop the entries from ``first`` on."""
        check(
            self.base_index < first <= self.last_index,
            f"cannot truncate the Raft log at entry {first}, which does not exist",
        )
        position = first - self.base_index - 1
        self.size_bytes -= sum(map(len, self._payloads[position:]))
        del self._payloads[position:]
        while self._first_indexes and self._first_indexes[-1] >= first:
            self._first_indexes.pop()
            self._sections.pop()
        self.last_index = first - 1
        self.last_term = self._sections[-1].term if self._sections else self.base_term

    def compact(self, index: int) -> None:
        """Drop the entries up to ``index``: a snapshot has them."""
        term = self.term_at(index)
        check(term is not None, f"cannot compact the Raft log up to entry {index}, which does not exist")
        dropped_count = index - self.base_index
        self.size_bytes -= sum(map(len, self._payloads[:dropped_count]))
        del self._payloads[:dropped_count]
        if self._payloads:
            # The section of the first remaining entry becomes the first section, and begins at that entry.
            position = bisect_right(self._first_indexes, index + 1) - 1
            del self._first_indexes[:position]
            del self._sections[:position]
            self._first_indexes[0] = index + 1
        else:
            self._first_indexes.clear()
            self._sections.clear()
        self.base_index = index
        self.base_term = term or 0

    def payload(self, index: int) -> bytes:
        """The payload of an entry, or b"" if it was compacted."""
        return self._payloads[index - self.base_index - 1] if index > self.base_index else b""

    def replace(self, index: int, reference: bytes) -> None:
        """Free the memory of a large payload that has been applied, and that the driver has stored on the disk.

        ``reference`` stands in for it when the entry is sent. It has the same ``len``, so ``size_bytes`` stays correct.
        """
        if index > self.base_index:
            self._payloads[index - self.base_index - 1] = reference

    def term_at(self, index: int) -> int | None:
        """The term of an entry, or None if the log does not have it."""
        if index == self.last_index:
            return self.last_term
        if index == self.base_index:
            return self.base_term
        if not self.base_index < index < self.last_index:
            return None
        position = bisect_right(self._first_indexes, index) - 1
        return self._sections[position].term

    def batches(self, first: int, end: int) -> tuple[EntryBatch, ...]:
        """The entries from ``first`` to ``end`` (exclusive)."""
        found = []
        position = bisect_right(self._first_indexes, first) - 1
        offset = self.base_index + 1
        start = first
        while start < end:
            stop = end
            if position + 1 < len(self._first_indexes):
                stop = min(end, self._first_indexes[position + 1])
            section = self._sections[position]
            found.append(EntryBatch(section.term, section.kind, self._payloads[start - offset : stop - offset]))
            start = stop
            position += 1
        return tuple(found)

    def end_within(self, first: int, limit_bytes: int) -> int:
        """The end of a message from ``first`` on with at most ``limit_bytes``, but at least one entry."""
        start = first - self.base_index - 1
        payloads = self._payloads[start : start + SLICE_ENTRIES]
        if sum(map(len, payloads)) + ENTRY_BYTES * len(payloads) <= limit_bytes:
            return first + len(payloads)
        sizes = list(accumulate(len(payload) + ENTRY_BYTES for payload in payloads))
        return first + max(bisect_right(sizes, limit_bytes), 1)

    def count_known(self, first: int, batch: EntryBatch) -> int:
        """How many entries of a batch that begins at ``first`` are in the log already."""
        index = first
        end = first + len(batch.payloads)
        while index < end and (index <= self.base_index or self.term_at(index) == batch.term):
            index += 1
        return index - first

    def find_conflict_by_term(self, index: int, term: int) -> tuple[int, int]:
        """Find the last entry that may agree with a log that has ``term`` at ``index``. Returns its index and term.

        Entries of later terms cannot agree, so one refusal skips a whole term (the paper, 5.3).
        """
        index = min(index, self.last_index)
        while index > self.base_index:
            position = bisect_right(self._first_indexes, index) - 1
            own_term = self._sections[position].term
            if own_term <= term:
                return index, own_term
            index = self._first_indexes[position] - 1
        return self.base_index, self.base_term


class _Write(Struct):
    """A running write. When it is done, the disk agrees with the log up to ``last``."""

    token: int
    last: int
    hard_state: HardState


class DiskState:
    """The state of the disk, the running writes, and the messages that wait for them.

    Another thread writes, and the node continues meanwhile. A message that must stay true after a power failure, such
    as a vote, is held until all writes that were running are done.

    An entry is first appended to the log, then submitted to the disk, and then stored. So
    ``stored_index <= submitted_index <= log.last_index``.

    Suppose that the entries up to 4 are stored, a write of 5 to 9 is running, and a new leader replaces 7 to 9.
    ``truncated`` lowers ``submitted_index`` and the running write's ``last`` to 6, so that the old entries never count
    as stored. They still reach the disk, so the next write first truncates the file at 7.
    """

    def __init__(self, hard_state: HardState, last_index: int) -> None:
        # The disk has this hard state, and agrees with the log up to the index ``stored_index``.
        self.hard_state = hard_state
        self.stored_index = last_index
        # After a failed write, the next one must wait until this time.
        self.retry_at: float | None = None
        self._token = 0
        self._submitted_hard_state = hard_state
        self.submitted_index = last_index
        # Once the running writes are done, the file ends at this index, including entries that the log has dropped.
        # After a failed write, the end is unknown, and counts as infinite.
        self._file_end: float = last_index
        self._writes: deque[_Write] = deque()
        # Each held message is paired with the token of the write that it waits for.
        self._held: deque[tuple[int, Send]] = deque()

    @property
    def is_busy(self) -> bool:
        """Whether there may be unwritten changes."""
        return bool(self._writes) or self.retry_at is not None

    def begin_write(self, last: int = 0) -> int:
        """Record a running write of the entries up to ``last``, and return its token. A snapshot's write has none."""
        self._token += 1
        self._writes.append(_Write(self._token, last, self._submitted_hard_state))
        return self._token

    def write(self, term: int, vote: str, log: Log) -> Persist | None:
        """Write all changes since the last write; None if there are none."""
        has_same_hard_state = self._submitted_hard_state == (term, vote)
        has_same_log = self.submitted_index == log.last_index and self._file_end <= log.last_index
        if (has_same_hard_state and has_same_log) or self.retry_at is not None:
            return None
        hard_state = None
        if not has_same_hard_state:
            hard_state = HardState(term, vote)
            self._submitted_hard_state = hard_state
        first = self.submitted_index + 1
        truncate_from = first if self._file_end >= first else 0
        self.submitted_index = self._file_end = log.last_index
        token = self.begin_write(log.last_index)
        return Persist(token, hard_state, truncate_from, first, log.batches(first, log.last_index + 1))

    def hold(self, sends: list[Send]) -> list[Send]:
        """Return the messages that may be sent now. If a write is running, hold them until it is done.

        After a failed write they are dropped: the data that they depend on may never be on the disk.
        """
        if not self.is_busy:
            return sends
        if self.retry_at is None:
            self._held += [(self._token, send) for send in sends]
        return []

    def persisted(self, token: int) -> list[Send]:
        """Process finished writes up to this one. Returns the messages that may be sent now."""
        while self._writes and self._writes[0].token <= token:
            write = self._writes.popleft()
            self.stored_index = max(self.stored_index, write.last)
            self.hard_state = write.hard_state
        released = []
        while self._held:
            awaited_token, send = self._held[0]
            if awaited_token > token:
                break
            self._held.popleft()
            released.append(send)
        return released

    def failed(self, token: int, retry_at: float) -> bool:
        """Process the failure of this write, and so of all later ones. Returns False if that was known already."""
        if not self._writes or token < self._writes[0].token:
            return False
        self._writes.clear()
        self._held.clear()
        self.submitted_index = self.stored_index
        self._file_end = inf
        # No real hard state has this term, so the next write includes the hard state again.
        self._submitted_hard_state = HardState(-1)
        self.retry_at = retry_at
        return True

    # -- changes of the log other than appends -------------------------------------------------------------------------

    def truncated(self, first: int) -> None:
        """Record that the log was truncated at ``first``: the disk's entries from there on no longer belong to it."""
        self.stored_index = min(self.stored_index, first - 1)
        self.submitted_index = min(self.submitted_index, first - 1)
        for write in self._writes:
            write.last = min(write.last, first - 1)

    def covered(self, index: int) -> None:
        """Record that a snapshot on the disk covers everything up to ``index``."""
        self.stored_index = max(self.stored_index, index)
        self.submitted_index = max(self.submitted_index, index)

    def restarted(self, index: int) -> None:
        """Record that the disk has a snapshot up to ``index``, and no log."""
        self.stored_index = self.submitted_index = self._file_end = index
        for write in self._writes:
            write.last = min(write.last, index)
