"""A replica of the Raft store: the Raft machine, the store that its log builds, and the answers to requests.

Each member of the Raft group runs a ``RaftReplica``. ``StrongServer`` answers clients on its behalf.
``PendingRequests`` has the commands and reads that wait for Raft, and ``WatchServer`` sends changes to watchers.

Everything runs on the event loop's thread, except writes to the file.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, ClassVar, Final, NamedTuple, Protocol

from msgspec import Raw, Struct

from zmesh.base.process.tasks import Tasks
from zmesh.base.process.threads import in_thread
from zmesh.base.sqlite.files import Unreadable
from zmesh.errors import JournalError, ProtocolViolation
from zmesh.state.flow_control import LARGE_BYTES, WINDOW_BYTES, Reply
from zmesh.state.protocol.key_expiry import KeyExpiry
from zmesh.state.protocol.kv_codec import (
    DEFERRED,
    MAY_DEFER,
    CancelWatch,
    CommandResults,
    DescribeGroup,
    GroupAction,
    GroupDescription,
    KeyEvents,
    LeasesRenewed,
    ManageGroup,
    MemberDescription,
    NotLeader,
    RenewLeases,
    StrongMessage,
    SubmitCommands,
    SubmitReads,
    WatchBroken,
    WatchKeys,
    decode_command,
    decode_reads,
    encode_command,
    encode_raft,
    encode_result,
)
from zmesh.state.protocol.kv_store import (
    Command,
    Compacted,
    ExpireLeases,
    Get,
    GrantLease,
    KeyValue,
    KeyValueStore,
    LeaseGranted,
    LeasesEnded,
    LeaseTimers,
    Range,
    Read,
    ReadResult,
    Result,
    SessionCommand,
    StoreSnapshot,
    TxnDone,
    Watchers,
    load_snapshot,
)
from zmesh.state.protocol.raft.messages import (
    Apply,
    Compact,
    EntryBatch,
    EntryKind,
    InstallSnapshot,
    Persist,
    RaftEffect,
    RaftMessage,
    RaftSettings,
    RaftStatus,
    ReadPiece,
    ReadsLost,
    ReadsReady,
    Restore,
    Role,
    RoleChanged,
    Send,
    StorePiece,
    VoteAnswer,
    VoteRequest,
    count_entries,
)
from zmesh.state.protocol.raft.node import Raft
from zmesh.state.protocol.recovery import replay
from zmesh.state.strong.disk import ReplicaDisk
from zmesh.state.strong.voters import VOTERS_PREFIX
from zmesh.state.value_references import references_in

logger = logging.getLogger("zmesh.strong")

NEVER: Final = float("inf")
# This is added to each timer, because uvloop's timers have this resolution, and firing too early wastes a wakeup.
TICK_S: Final = 0.001
# Snapshots that are meant to make room on a full disk are at least this far apart.
ROOM_S: Final = 1.0
# For this long after a failed write, its error is given as the reason for refusing requests.
FAILED_S: Final = 1.0
# One iteration of the event loop applies this many entries, which takes about ten milliseconds.
APPLIED_AT_ONCE: Final = 1024
# A snapshot is due only after one new entry for every so many keys. Otherwise, writes would slow down as the store
# grows.
KEYS_PER_ENTRY: Final = 4
# Under a light load, the log would grow for many minutes until a snapshot is due. So it is also checked at intervals.
LOG_CHECK_S: Final = 30.0
MIN_RECLAIMED_ENTRIES: Final = 500
# A snapshot after such a check may write this many bytes of values for each byte of the log that it drops.
MAX_WRITE_AMPLIFICATION: Final = 4
# A snapshot is due if the log and the deleted values exceed both this size and the last snapshot's. This bounds a
# replica's memory.
RECLAIMED_BYTES: Final = 24 * 1024 * 1024
# While that snapshot waits for a follower, large values move to the disk whenever the log has grown by this much.
SPILL_BYTES: Final = 8 * 1024 * 1024
# The leader checks at this interval whether that follower has caught up.
POSTPONE_S: Final = 0.2
# The snapshot stops waiting at this many entries, because small ones stay in memory, and the follower's disk may be
# full.
MAX_POSTPONED: Final = 50_000
ELECTION: Final = (VoteRequest, VoteAnswer)


class SendRaft(Protocol):
    """Sends an encoded message to a member. ``is_election`` is true for vote requests and their answers."""

    def __call__(self, node_id: str, data: bytes, *, is_election: bool, is_ordered: bool) -> None: ...


class StoreSummary(NamedTuple):
    """What reports say about the contents of a store."""

    revision: int
    # As in the status of a store with a leader, this omits the keys that only record the voters.
    keys: int


def _summary_of(store: KeyValueStore) -> StoreSummary:
    (voters,) = store.read((Range(VOTERS_PREFIX),)).answers
    voter_keys = len(voters.items) if isinstance(voters, ReadResult) else 0
    return StoreSummary(store.revision, len(store) - voter_keys)


def _summary_after(snapshot: StoreSnapshot, first: int, batches: Iterable[EntryBatch]) -> StoreSummary:
    store = load_snapshot(snapshot.pieces())
    replay(store, first, batches, snapshot.applied)
    return _summary_of(store)


class RaftReplica:
    """Drives the Raft machine, and applies the log to ``store``.

    The machine does no I/O. Messages, timeouts and finished writes go into it, and ``perform`` carries out the effects
    that it returns: it sends messages, writes to the disk, and applies committed commands. Every replica applies the
    same commands in the same order, so all have the same ``store``.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        clock: Callable[[], float],
        file: ReplicaDisk,
        send: SendRaft,
        server: StrongServer,
        settings: RaftSettings,
        rng: random.Random,
        tasks: Tasks,
    ) -> None:
        """``file`` is open, and belongs to the group. ``send`` may lose a message. ``rng`` draws election timeouts."""
        self.store = file.contents.store
        # If a read finds the disk damaged, this describes the damage.
        self.damage = ""
        self.contents = file.contents
        self._loop = loop
        self._clock = clock
        self._file = file
        self._send = send
        self._server = server
        self.machine = Raft(clock(), file.node_id, file.group_id, file.take_stored(), rng, settings)
        self.pending = PendingRequests(loop, clock, self.machine, self.perform)
        # These committed entries, and the reads behind them, wait for later iterations of the event loop.
        self._backlog: deque[Apply | ReadsReady] = deque()
        self._received_pieces = 0
        # The encoding of the last message is kept, because several members may get the same message.
        self._last_message: RaftMessage | None = None
        self._last_encoding = b""
        # For each member, this has the last send that waits for values from the disk.
        self._delayed_sends: dict[str, asyncio.Task[None]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = NEVER
        self._tasks = tasks
        # A write has failed since the last snapshot began. That causes another snapshot, but not before ``_room_at``.
        self._needs_room = False
        self._room_at = 0.0
        self._log_check_at = clock() + LOG_CHECK_S
        self._postponed_until = 0.0
        self._spill_at_bytes = RECLAIMED_BYTES + SPILL_BYTES
        # The store had this size at the last snapshot.
        self._saved_bytes = self.store.used_bytes
        # These describe the last failed write.
        self._failure = ""
        self._failed_at = -NEVER
        self._failed_term = -1
        # A snapshot is being written, or large values are being moved to the disk.
        self._is_storing = False
        self._has_write_failed = False
        self._summary = StoreSummary(0, 0)
        # The cached summary covers the log up to this term and index.
        self._summarized_end = (0, 0)
        self._summary_lock = asyncio.Lock()
        self._is_closed = False
        self._delete_unused()
        self._arm_timer()

    @property
    def is_leader(self) -> bool:
        """Whether this node leads, as far as it knows."""
        return self.machine.role is Role.LEADER

    @property
    def is_behind(self) -> bool:
        """Whether ``store`` still lacks committed entries, as after a start with a long log."""
        return bool(self._backlog)

    @property
    def failure(self) -> str:
        """Why a write has failed a moment ago, or ""."""
        return self._failure if self._clock() - self._failed_at < FAILED_S else ""

    def status(self) -> RaftStatus:
        """The member's state, for operators."""
        return self.machine.status(self._clock())

    async def summary(self) -> StoreSummary:
        """What this replica has, including the entries of its log that ``store`` lacks.

        The commit index is not stored, so a replica that starts without a majority applies nothing after its snapshot.
        """
        async with self._summary_lock:
            log = self.machine.state.log
            first = max(self.store.applied, log.base_index) + 1
            if first > log.last_index:
                return _summary_of(self.store)
            end = log.last_term, log.last_index
            if end != self._summarized_end:
                batches = log.batches(first, log.last_index + 1)
                self._summary = await in_thread(_summary_after, self.store.freeze(), first, batches)
                self._summarized_end = end
            return self._summary

    def report_summary(self, report: Callable[[int, int], None]) -> None:
        """Call ``report`` with the ``summary`` when that is ready, unless the replica closes first."""

        async def report_later() -> None:
            report(*await self.summary())

        if not self._is_closed:
            self._tasks.spawn(report_later(), "summarizing the Raft log")

    # -- inputs --------------------------------------------------------------------------------------------------------

    def receive(self, node_id: str, message: RaftMessage) -> None:
        """Handle a message of another member. Raises ``ProtocolViolation``."""
        if not self._is_closed:
            self.perform(self.machine.receive(self._clock(), node_id, message))

    def peer_lost(self, node_id: str) -> None:
        """Notify the machine that the process of a node has probably ended."""
        if not self._is_closed:
            self.perform(self.machine.peer_lost(self._clock(), node_id))

    def written(self, token: int, error: Exception | None) -> None:
        """Notify the machine that a write is finished, or has failed with ``error``."""
        if self._is_closed:
            return
        # Only the first failure is logged, because the write is retried ten times per second.
        if error is not None and not self._has_write_failed:
            logger.warning("cannot write the Raft log, so this node is not voting: %s", error)
            self._failure = str(error)
        self._has_write_failed = error is not None
        if error is None:
            self.perform(self.machine.persisted(self._clock(), token))
        else:
            self._needs_room = True
            self._failed_at = self._clock()
            self._failed_term = self.pending.term
            self.perform(self.machine.persist_failed(self._clock(), token))

    def _time_out(self) -> None:
        self._timer = None
        self._timer_at = NEVER
        now = self._clock()
        effects = self.machine.handle_timeout(now) if self.machine.next_deadline() <= now else ()
        self.perform(effects)
        # A postponed snapshot must not wait for another write: a restart would load the whole log.
        if self.machine.state.log.size_bytes > RECLAIMED_BYTES and now >= self._room_at:
            self._reclaim(now)

    def _arm_timer(self) -> None:
        """Keep a single timer. If the deadline moves to a later time, it fires without effect, and is set again."""
        deadline = self.machine.next_deadline()
        if deadline >= self._timer_at:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = deadline
        self._timer = self._loop.call_later(max(0.0, deadline - self._clock()) + TICK_S, self._time_out)

    # -- effects -------------------------------------------------------------------------------------------------------

    def perform(self, effects: Iterable[RaftEffect]) -> None:
        """Carry out the machine's effects, in their order."""
        for effect in effects:
            self._performers[type(effect)](self, effect)
        if not self._is_closed:
            self._arm_timer()

    def _send_message(self, effect: Send) -> None:
        before = self._delayed_sends.get(effect.to) if effect.is_ordered else None
        if self._last_message is not effect.message:
            try:
                self._last_encoding = encode_raft(effect.message)
            except TypeError:
                # The message has references to payloads on the disk.
                self._last_encoding = b""
            self._last_message = effect.message
        if self._last_encoding and (before is None or before.done()):
            is_election = type(effect.message) in ELECTION
            self._send(effect.to, self._last_encoding, is_election=is_election, is_ordered=effect.is_ordered)
        else:
            self._delayed_sends[effect.to] = self._tasks.spawn(self._send_after(before, effect), "sending the Raft log")

    async def _send_after(self, before: asyncio.Task[None] | None, effect: Send) -> None:
        encoded = await self._encode([effect.message])
        if before is not None:
            await before
        if encoded and not self._is_closed:
            self._send(effect.to, encoded[0], is_election=False, is_ordered=True)

    async def _encode(self, messages: Sequence[object]) -> list[bytes]:
        """Encode messages with their large values. Returns an empty list if those cannot be read."""
        try:
            return await self.contents.encode(messages)
        except Unreadable as error:
            self.damage = str(error)
        except JournalError as error:
            logger.warning("cannot read a value of the Raft store: %s", error)
        return []

    def encode_later(self, results: Sequence[object], done: Callable[[list[bytes]], None]) -> None:
        """Call ``done`` with the encoded results once their large values are read, or with none if that fails."""

        def report_cancellation(task: asyncio.Task[None]) -> None:
            if task.cancelled():
                done([])

        task = self._tasks.spawn(self._encode_for(results, done), "reading large values")
        task.add_done_callback(report_cancellation)

    async def _encode_for(self, results: Sequence[object], done: Callable[[list[bytes]], None]) -> None:
        done(await self._encode(results))

    def _persist(self, effect: Persist) -> None:
        # A leader whose own write fails steps down. So entries that come again in the same term are on its disk, and
        # all later commands wait behind them, also those that delete.
        is_repeated = self._failed_term == self.pending.term and not self.is_leader
        self._file.persist(effect, may_use_headroom=is_repeated)

    def _store_piece(self, effect: StorePiece) -> None:
        self._file.store_piece(effect, *self.contents.receive(effect))
        self._received_pieces = effect.number + 1
        if effect.number == 0:
            self._delete_unused()

    def _install(self, effect: InstallSnapshot) -> None:
        self._file.install(effect, self._received_pieces)

    def _restore(self, _effect: Restore) -> None:
        self._backlog = deque(effect for effect in self._backlog if not isinstance(effect, Apply))
        self.contents.restore()
        self.store = self.contents.store
        self._saved_bytes = self.store.used_bytes
        self._delete_unused()
        self._server.restored()

    def _committed(self, effect: Apply) -> None:
        if not self._backlog and count_entries(effect.batches) <= APPLIED_AT_ONCE:
            self._apply(effect)
            return
        if not self._backlog:
            self._loop.call_soon(self._catch_up)
        first = effect.first
        for term, kind, payloads in effect.batches:
            for start in range(0, len(payloads), APPLIED_AT_ONCE):
                batch = EntryBatch(term, kind, payloads[start : start + APPLIED_AT_ONCE])
                self._backlog.append(Apply(first + start, (batch,)))
            first += len(payloads)

    def _catch_up(self) -> None:
        """Apply a part of the backlog. Heartbeats and votes are handled before the next part."""
        left = APPLIED_AT_ONCE
        while self._backlog and left > 0 and not self._is_closed:
            effect = self._backlog.popleft()
            if isinstance(effect, Apply):
                left -= count_entries(effect.batches)
                self._apply(effect)
            else:
                self.pending.readable(effect.ticket, True)
        if self._backlog and not self._is_closed:
            self._loop.call_soon(self._catch_up)

    def _apply(self, effect: Apply) -> None:
        index = effect.first
        for term, kind, payloads in effect.batches:
            if kind is EntryKind.COMMAND:
                self._apply_commands(index, term, payloads)
            else:
                self._server.applied((), term)
            index += len(payloads)
        self._reclaim(self._clock())

    def _apply_commands(self, first: int, term: int, payloads: list[bytes]) -> None:
        commands = list(map(decode_command, payloads))
        try:
            results = list(map(self.store.apply, count(first), commands))
        except (Unreadable, JournalError) as error:
            # A comparison could not read its value, so the store no longer follows the log.
            self.damage = str(error)
            self.stop()
            raise
        self._server.applied(zip(commands, results, strict=True), term)
        self.pending.applied(first, term, results)

    def _reads_ready(self, effect: ReadsReady) -> None:
        if self._backlog:
            self._backlog.append(effect)
        else:
            self.pending.readable(effect.ticket, True)

    def _reads_lost(self, effect: ReadsLost) -> None:
        self.pending.readable(effect.ticket, False)

    def _change_role(self, effect: RoleChanged) -> None:
        self.pending.term = effect.term
        if effect.role is not Role.LEADER:
            self.pending.stop_leading()
        self._server.role_changed(effect)

    def _compact(self, effect: Compact) -> None:
        self._file.compact(effect.index)

    # -- snapshots -----------------------------------------------------------------------------------------------------

    def store_snapshot(self) -> None:
        """Write a snapshot of the store as it is now, in the background."""
        if not self._is_storing and not self._backlog:
            self._is_storing = True
            self._tasks.spawn(self._store_snapshot(), "Raft snapshot")

    def _reclaim(self, now: float) -> None:
        """Begin a snapshot if one is due. While it has to wait for a follower, move large values without it."""
        if self._is_storing:
            return
        log_bytes = self.machine.state.log.size_bytes
        deleted_bytes = max(0, self._saved_bytes - self.store.used_bytes)
        is_large = log_bytes + deleted_bytes > max(RECLAIMED_BYTES, self.contents.snapshot.size_bytes)
        is_due = self.machine.is_snapshot_due(now, len(self.store) // KEYS_PER_ENTRY, is_large=is_large)
        if (is_due and not self._is_postponed(now)) or (self._needs_room and now >= self._room_at):
            self.store_snapshot()
        elif log_bytes > self._spill_at_bytes:
            self._spill_at_bytes = log_bytes + SPILL_BYTES
            self._is_storing = True
            self._tasks.spawn(self._spill(), "moving large values to the disk")
        elif now >= self._log_check_at:
            self._log_check_at = now + LOG_CHECK_S
            self._snapshot_if_cheap(now)

    def _is_postponed(self, now: float) -> bool:
        """Whether a follower needs entries that a snapshot would drop, and they are cheaper to send than the store."""
        state = self.machine.state
        is_short = state.log.size_bytes < self.store.used_bytes and state.commit < state.log.base_index + MAX_POSTPONED
        if is_short and now >= self._postponed_until:
            dropped = range(state.log.base_index, state.dropped_by(state.commit))
            _, timeout_s = state.settings.election_timeout_s
            if any(peer.match in dropped and peer.silent_s < timeout_s for peer in self.status().peers):
                self._postponed_until = now + POSTPONE_S
        return now < self._postponed_until

    async def _spill(self) -> None:
        state = self.machine.state
        # If this fails, the values stay in memory.
        with suppress(JournalError):
            await self.contents.spill(state.log, min(self.store.applied, state.disk.stable))
        self._is_storing = False

    def _delete_unused(self) -> None:
        self._tasks.spawn(self.contents.delete_unused(), "deleting large values")

    def _snapshot_if_cheap(self, now: float) -> None:
        min_entries = max(MIN_RECLAIMED_ENTRIES, len(self.store) // KEYS_PER_ENTRY)
        reclaimable = self.machine.reclaimable_bytes(now, min_entries)
        is_cheap = reclaimable and self.store.used_bytes <= MAX_WRITE_AMPLIFICATION * reclaimable
        if is_cheap and not self._is_postponed(now):
            self.store_snapshot()

    async def _store_snapshot(self) -> None:
        # With a backlog, the store has not reached the machine's commit index. Applying the rest checks again.
        if self._backlog:
            self._is_storing = False
            return
        point = self.machine.snapshot_point()
        self._saved_bytes = self.store.used_bytes
        # Only a snapshot frees the disk space of deleted values.
        needs_room = self._needs_room
        self._needs_room = False
        try:
            await self.contents.save(self._file, point, self.store.freeze())
            self._spill_at_bytes = RECLAIMED_BYTES + SPILL_BYTES
            if not self._is_closed:
                self.perform(self.machine.snapshot_stored(self._clock(), point, needs_room=needs_room))
        except JournalError as error:
            # The traceback's frames have references, which would keep values on a full disk.
            logger.warning("could not write a Raft snapshot: %s", error.with_traceback(None))
        finally:
            self._is_storing = False
            self._room_at = self._clock() + ROOM_S
        if not self._is_closed:
            self._delete_unused()
            # Values that were deleted meanwhile must not wait for another write.
            if self._saved_bytes - self.store.used_bytes > RECLAIMED_BYTES:
                self._reclaim(self._clock())

    def _read_piece(self, effect: ReadPiece) -> None:
        self._tasks.spawn(self._send_piece(effect), "sending a Raft snapshot")

    async def _send_piece(self, effect: ReadPiece) -> None:
        read = await self._file.read_piece(effect)
        if read is None or effect.point != self.machine.state.snapshot:
            return
        data, is_last = read
        encoded = await self._encode([self.contents.values.unpack(data)])
        if encoded and not self._is_closed:
            (piece,) = encoded
            self.perform(
                self.machine.piece_read(self._clock(), effect.to, effect.point, effect.number, piece, is_last=is_last)
            )

    def stop(self) -> None:
        """Stop sending, answering and voting."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        self.pending.close()

    async def close(self) -> None:
        """Stop, and wait for the work in the background."""
        self.stop()
        await self._tasks.close()

    _performers: ClassVar[Mapping[type, Callable[[RaftReplica, Any], None]]] = {
        Send: _send_message,
        Persist: _persist,
        StorePiece: _store_piece,
        InstallSnapshot: _install,
        Restore: _restore,
        Apply: _committed,
        ReadPiece: _read_piece,
        Compact: _compact,
        ReadsReady: _reads_ready,
        ReadsLost: _reads_lost,
        RoleChanged: _change_role,
    }


# -- running commands and reads ----------------------------------------------------------------------------------------

# This ticket is higher than that of any read.
MAX_TICKET: Final = 1 << 62

# This callback gets the results of commands, or None if this node is not the leader.
Settled = Callable[[list[Result] | None], None]
# This callback learns whether the store may answer a read in its present state.
Readable = Callable[[bool], None]


class PendingRequests:
    """Commands and reads that wait for Raft. Those of the same tick of the event loop go into the machine together.

    Nothing overtakes an entry of the log. So large commands enter it only as fast as they are committed, and a lock
    waits for one window of them, however many clients write.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        clock: Callable[[], float],
        machine: Raft,
        perform: Callable[[Iterable[RaftEffect]], Any],
    ) -> None:
        # The replica keeps this equal to the machine's term.
        self.term = 0
        self._loop = loop
        self._clock = clock
        self._machine = machine
        self._perform = perform
        self._proposals: list[_Proposal] = []
        # These large proposals have not been admitted to the log yet.
        self._large: deque[_Proposal] = deque()
        self._admitted_bytes = 0
        self._readers: list[Readable] = []
        # This is true if any of those reads is urgent.
        self._is_urgent = False
        self._batches: deque[_Batch] = deque()
        self._reads: deque[tuple[int, list[Readable]]] = deque()
        self._is_closed = False

    def propose(self, payloads: list[bytes], settled: Settled) -> None:
        """Append commands to the log, which ``decode_request`` must have checked. ``settled`` gets their results."""
        if max(map(len, payloads), default=0) > LARGE_BYTES:
            self._large.append(_Proposal(payloads, settled))
            self._admit_large()
        else:
            self._schedule_flush()
            self._proposals.append(_Proposal(payloads, settled))

    def _admit_large(self) -> None:
        while self._large and self._admitted_bytes < WINDOW_BYTES:
            proposal = self._large.popleft()
            self._admitted_bytes += sum(map(len, proposal.payloads))
            self._schedule_flush()
            self._proposals.append(_Proposal(proposal.payloads, partial(self._settle_large, proposal)))

    def _settle_large(self, proposal: _Proposal, results: list[Result] | None) -> None:
        self._admitted_bytes -= sum(map(len, proposal.payloads))
        self._admit_large()
        proposal.settled(results)

    def read(self, readable: Readable, *, is_urgent: bool = True) -> None:
        """Confirm with the voters that this node still leads. The store then has everything acknowledged before."""
        self._schedule_flush()
        self._is_urgent = is_urgent or (self._is_urgent and bool(self._readers))
        self._readers.append(readable)

    def _schedule_flush(self) -> None:
        if not self._proposals and not self._readers:
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        proposals = self._proposals
        self._proposals = []
        readers = self._readers
        self._readers = []
        if readers:
            ticket = 0
            if not self._is_closed:
                ticket, effects = self._machine.read(self._clock(), is_urgent=self._is_urgent)
            if ticket:
                self._reads.append((ticket, readers))
                self._perform(effects)
            else:
                _answer(readers, False)
        if proposals:
            self._propose(proposals)

    def _propose(self, proposals: list[_Proposal]) -> None:
        if self._is_closed:
            _reject(proposals)
            return
        payloads = [data for proposal in proposals for data in proposal.payloads]
        indexes, effects = self._machine.propose(self._clock(), payloads)
        if indexes:
            self._batches.append(_Batch(indexes[0], len(payloads), self.term, proposals))
            self._perform(effects)
        else:
            _reject(proposals)

    # -- results -------------------------------------------------------------------------------------------------------

    def applied(self, first: int, term: int, results: list[Result]) -> None:
        """Resolve the commands from the index ``first`` on, which were applied in one term with these results."""
        batches = self._batches
        end = first + len(results)
        while batches and batches[0].first < end:
            batch = batches[0]
            # With another term, the entries of another leader have replaced the batch.
            if batch.term != term:
                batches.popleft()
                _reject(batch.proposals)
                continue
            next_index = batch.first + len(batch.results)
            batch.results += results[next_index - first : batch.first + batch.count - first]
            if len(batch.results) < batch.count:
                return
            batches.popleft()
            batch.settle()

    def readable(self, ticket: int, is_readable: bool) -> None:
        """Resolve all reads up to this ticket: they may be answered now, or never."""
        while self._reads:
            read_ticket, readers = self._reads[0]
            if read_ticket > ticket:
                break
            self._reads.popleft()
            _answer(readers, is_readable)

    def stop_leading(self) -> None:
        """Redirect all callers to the next leader. Commands in the log may still take effect, but only once."""
        batches = self._batches
        self._batches = deque()
        for batch in batches:
            _reject(batch.proposals)

    def close(self) -> None:
        """Stop answering."""
        self._is_closed = True
        self.stop_leading()
        self.readable(MAX_TICKET, False)


class _Proposal(Struct):
    payloads: list[bytes]
    settled: Settled


class _Batch(Struct):
    """Commands that were appended to the log together, in one term, from the index ``first`` on."""

    first: int
    count: int
    term: int
    proposals: list[_Proposal]
    results: list[Result] = []

    def settle(self) -> None:
        """Give each caller its results, once all commands were applied."""
        start = 0
        for proposal in self.proposals:
            end = start + len(proposal.payloads)
            proposal.settled(self.results[start:end])
            start = end


def _reject(proposals: Iterable[_Proposal]) -> None:
    for proposal in proposals:
        proposal.settled(None)


def _answer(readers: Iterable[Readable], is_readable: bool) -> None:
    for readable in readers:
        readable(is_readable)


# -- answers to other nodes --------------------------------------------------------------------------------------------

# One node may have this many watches at one member, which take about 50 MB.
MAX_WATCHES: Final = 50_000
# After this long without a leader, watches are moved to other members. Most elections are shorter.
ALONE_S: Final = 2.0
# A watcher is notified with this revision when its watch has ended.
WATCH_ENDED: Final = -1


class StrongServer:
    """Answers the requests that nodes send to a member: commands, reads, leases and watches.

    Only the leader answers commands, reads and renewals; other members redirect the client with ``NotLeader``. The
    leader also times the leases, and proposes their expiry. Any member serves watches, from its own store.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._replica: RaftReplica | None = None
        self._watches: WatchServer | None = None
        # For each node, this maps the numbers that the node has given its watches to their numbers in ``_watches``.
        self._numbers: dict[str, dict[int, int]] = {}
        # These two exist while this node leads, once it has applied an entry of its own term.
        self._leases: LeaseTimers | None = None
        self._key_expiry: KeyExpiry | None = None
        # This node leads in this term. It is 0 while the node does not lead.
        self._led_term = 0
        self._stopped_leading = asyncio.Event()
        # There has been no leader since this time. It is None while there is one.
        self._leaderless_since: float | None = clock()

    def serve(self, replica: RaftReplica) -> None:
        """Start to answer for a member, which reports every change to this object."""
        self._replica = replica
        self._watches = WatchServer(replica.store)

    def stop(self) -> None:
        """End all watches and leases, because the member's store must not be used any more."""
        self._leases = None
        self._leaderless_since = self._clock()
        self.restored()

    @property
    def watchers(self) -> list[str]:
        """The nodes that watch keys here."""
        return [node_id for node_id, numbers in self._numbers.items() if numbers]

    # -- requests ------------------------------------------------------------------------------------------------------

    def receive(self, node_id: str, message: StrongMessage, reply: Reply) -> None:
        """Answer a request, at once or later. Its commands must be valid. Raises ``ProtocolViolation``."""
        serve = self._handlers.get(type(message))
        if serve is None or self._replica is None:
            raise ProtocolViolation("malformed_strong", "the Raft replica received a reply to an unknown request")
        serve(self, node_id, message, reply)

    def _submit(self, _node_id: str, message: SubmitCommands, reply: Reply) -> None:
        def settled(results: list[Result] | None) -> None:
            if results is None:
                reply(self._not_leader(message.ticket))
            else:
                self._reply_with(message, results, reply)

        self._open_replica.pending.propose(message.commands, settled)

    def _read(self, _node_id: str, message: SubmitReads, reply: Reply) -> None:
        reads = [decode_reads(data) for data in message.reads]

        def readable(is_readable: bool) -> None:
            if is_readable:
                store = self._open_replica.store
                self._reply_with(message, [store.read(read) for read in reads], reply)
            else:
                reply(self._not_leader(message.ticket))

        self._open_replica.pending.read(readable)

    def _reply_with(self, request: SubmitCommands | SubmitReads, results: Sequence[Result], reply: Reply) -> None:
        ticket = request.ticket
        try:
            encoded = list(map(encode_result, results))
        except TypeError:
            # The results have references to values on the disk.
            self._open_replica.encode_later(
                _within_window(results) if request.flow == MAY_DEFER else results,
                lambda read: reply(CommandResults(ticket, read) if read else self._not_leader(ticket)),
            )
        else:
            reply(CommandResults(ticket, encoded))

    def _renew(self, _node_id: str, message: RenewLeases, reply: Reply) -> None:
        leases = self._leases
        now = self._clock()
        renewed = [lease for lease in message.leases if leases is not None and leases.renew(now, lease)]

        def readable(is_readable: bool) -> None:
            is_ours = is_readable and leases is not None and self._leases is leases
            reply(LeasesRenewed(message.ticket, renewed) if is_ours else self._not_leader(message.ticket))

        self._open_replica.pending.read(readable, is_urgent=False)

    def _watch(self, node_id: str, message: WatchKeys, reply: Reply) -> None:
        self._unwatch(node_id, CancelWatch(message.watch), reply)
        watches = self._watches
        numbers = self._numbers.setdefault(node_id, {})
        if watches is None or len(numbers) >= MAX_WATCHES:
            raise ProtocolViolation("too_many_watches", f"a node can watch at most {MAX_WATCHES} keys and prefixes")

        def notify(revision: int, events: list[KeyValue]) -> None:
            if revision == WATCH_ENDED:
                numbers.pop(message.watch, None)
                reply(WatchBroken(message.watch, 0))
            else:
                reply(KeyEvents(message.watch, revision, events))

        watched = Range(message.key) if message.is_prefix else Get(message.key)
        if self._is_leaderless(self._clock()):
            reply(WatchBroken(message.watch, 0))
            return
        number = watches.add(watched, message.since, notify)
        if isinstance(number, Compacted):
            reply(WatchBroken(message.watch, number.oldest))
        else:
            numbers[message.watch] = number

    def _unwatch(self, node_id: str, message: CancelWatch, _reply: Reply) -> None:
        number = self._numbers.get(node_id, {}).pop(message.watch, None)
        if number is not None and self._watches is not None:
            self._watches.remove(number)

    def node_lost(self, node_id: str, reply: Reply) -> None:
        """End the watches of a node, which may have missed the last changes. It starts them again if it needs them."""
        for watch in list(self._numbers.get(node_id, ())):
            self._unwatch(node_id, CancelWatch(watch), reply)
            reply(WatchBroken(watch, 0))
        self._numbers.pop(node_id, None)

    def _manage(self, node_id: str, message: ManageGroup, reply: Reply) -> None:
        replica = self._open_replica
        if message.action is GroupAction.SNAPSHOT:
            replica.store_snapshot()
        elif message.action is GroupAction.TRANSFER:
            if not replica.is_leader:
                reply(self._not_leader(message.ticket))
                return
            status = replica.status()
            if message.argument in status.configuration.voters and message.argument != status.leader:
                # Only a voter can take over, and the leader accepts no commands while it waits for that.
                replica.perform(replica.machine.transfer(self._clock(), message.argument))
        self._describe(node_id, DescribeGroup(message.ticket), reply)

    def _describe(self, _node_id: str, message: DescribeGroup, reply: Reply) -> None:
        replica = self._open_replica
        status = replica.status()
        peers = {peer.name: peer for peer in status.peers}
        configuration = status.configuration
        # A leader names the old voters until the new ones are in force. An election needs both.
        voters = configuration.electorate
        if status.leader:
            voters = configuration.outgoing or configuration.voters
        members = [
            MemberDescription(
                name=name,
                is_voter=name in voters,
                match=peers[name].match if name in peers else 0,
                heard_s=round(peers[name].silent_s, 3) if name in peers else 0.0,
            )
            for name in configuration.members
        ]
        log = (status.first_index, status.last_index, status.commit, status.snapshot_index)
        role = status.role.value
        leader = status.leader

        def answer(revision: int, keys: int) -> None:
            reply(GroupDescription(message.ticket, role, status.term, leader, *log, revision, keys, members))

        if leader:
            answer(replica.store.revision, len(replica.store))
        else:
            replica.report_summary(answer)

    @property
    def _open_replica(self) -> RaftReplica:
        if self._replica is None:
            raise ProtocolViolation("no_strong_store", "this node is not a member of the Raft group")
        return self._replica

    def _not_leader(self, ticket: int) -> NotLeader:
        status = self._open_replica.status()
        return NotLeader(ticket, status.leader, list(status.configuration.electorate))

    # -- reports from the member ---------------------------------------------------------------------------------------

    def applied(self, done: Iterable[tuple[Command, Result]], term: int) -> None:
        """Update the leases and watches after entries of one term were applied, with these results."""
        if self._leases is None and term == self._led_term and self._open_replica.is_leader:
            self._leases = LeaseTimers(self._clock(), self._open_replica.store.leases)
            self._key_expiry = KeyExpiry(self._clock(), self._open_replica.store, self._leases)
        elif self._leases is not None:
            for command, result in done:
                if not isinstance(result, TxnDone):
                    self._track_leases(self._leases, command, result)
        if self._watches is not None:
            self._watches.changed()

    def _track_leases(self, leases: LeaseTimers, command: Command, result: Result) -> None:
        if isinstance(command, SessionCommand):
            command = command.command
        if isinstance(command, GrantLease) and isinstance(result, LeaseGranted):
            leases.granted(self._clock(), result.lease, command.ttl_ms)
            if self._key_expiry is not None:
                self._key_expiry.granted(self._clock(), command.ttl_ms)
        elif isinstance(result, LeasesEnded):
            leases.ended(result.leases)

    def role_changed(self, change: RoleChanged) -> None:
        """Handle a new role, leader or term."""
        self._led_term = change.term if change.role is Role.LEADER else 0
        if change.leader:
            self._leaderless_since = None
        elif self._leaderless_since is None:
            self._leaderless_since = self._clock()
        if change.role is not Role.LEADER:
            self._leases = None
            self._stopped_leading.set()
        else:
            self._stopped_leading.clear()

    async def wait_until_led_by_another(self, deadline: float) -> None:
        """Wait until this node is not the leader any more, or until the deadline."""
        with suppress(TimeoutError):
            async with asyncio.timeout(max(0.0, deadline - self._clock())):
                await self._stopped_leading.wait()

    def _is_leaderless(self, now: float) -> bool:
        return self._leaderless_since is not None and now - self._leaderless_since > ALONE_S

    def restored(self) -> None:
        """Use the new store that the member has built from a snapshot."""
        if self._watches is not None:
            self._watches.restored(self._open_replica.store)

    def next_expiry(self) -> float | None:
        """The earliest time at which ``handle_timeout`` may expire a lease."""
        return self._leases.next_deadline() if self._leases is not None else None

    def handle_timeout(self, now: float) -> None:
        """Expire leases that were not renewed, and end all watches if there is no leader. Call this about every 250 ms.

        A member that is cut off, or was removed without knowing it, would otherwise never report a change.
        """
        if self._watches is not None and self._is_leaderless(now):
            self._watches.restored(self._open_replica.store)
        if self._leases is None or self._key_expiry is None:
            self._key_expiry = None
            return
        checkpoint = self._key_expiry.handle_timeout(now)
        due = self._leases.due(now)
        if checkpoint is not None:
            self._open_replica.pending.propose([encode_command(checkpoint)], lambda results: None)
        if due:
            self._open_replica.pending.propose([encode_command(ExpireLeases(due))], lambda results: None)

    _handlers: ClassVar[Mapping[type, Callable[[StrongServer, str, Any, Reply], None]]] = {
        SubmitCommands: _submit,
        SubmitReads: _read,
        RenewLeases: _renew,
        WatchKeys: _watch,
        CancelWatch: _unwatch,
        DescribeGroup: _describe,
        ManageGroup: _manage,
    }


def _within_window(results: Sequence[Result]) -> list[object]:
    """Defer the results beyond one window before their values are read, so that a burst cannot fill the memory."""
    kept: list[object] = []
    room = WINDOW_BYTES
    for result in results:
        size = sum(map(len, references_in(result)))
        if size and room <= 0:
            kept.append(Raw(b"%s%d" % (DEFERRED, size)))
        else:
            kept.append(result)
        room -= size
    return kept


EVERYTHING = Range("")

# This callback gets the store's revision, or ``WATCH_ENDED``, and the changes.
OnChanges = Callable[[int, list[KeyValue]], None]


class WatchServer:
    """Sends each watcher every change once and in order, as soon as this member has applied it."""

    def __init__(self, store: KeyValueStore) -> None:
        self._store = store
        self._reported_revision = store.revision
        self._numbers = count(1)
        self._watchers = Watchers()
        # Each watch's number maps to the first revision to report, and the function to call.
        self._callbacks: dict[int, tuple[int, OnChanges]] = {}

    def add(self, watched: Read, since: int, notify: OnChanges) -> int | Compacted:
        """Watch changes from revision ``since`` on. Returns the watch's number, or ``Compacted`` if it is too old."""
        events = self._store.events(since, watched) if since <= self._reported_revision else ()
        if isinstance(events, Compacted):
            return events
        number = next(self._numbers)
        self._watchers.add(number, watched)
        self._callbacks[number] = max(since, self._reported_revision + 1), notify
        notify(self._reported_revision, list(events))
        return number

    def remove(self, number: int) -> None:
        self._callbacks.pop(number, None)
        self._watchers.remove(number)

    def changed(self) -> None:
        """Notify the watchers if the store has a new revision."""
        revision = self._store.revision
        if revision == self._reported_revision:
            return
        since = self._reported_revision + 1
        self._reported_revision = revision
        if not self._callbacks:
            return
        events = self._store.events(since, EVERYTHING)
        if isinstance(events, Compacted):
            self.restored(self._store)
            return
        found: dict[int, list[KeyValue]] = {}
        for event in events:
            for number in self._watchers.of(event.key):
                found.setdefault(number, []).append(event)
        for number, changes in found.items():
            if number not in self._callbacks:
                continue  # A watcher that was notified just now has ended this watch.
            first, notify = self._callbacks[number]
            if changes := [event for event in changes if event.mod_revision >= first]:
                notify(revision, changes)

    def restored(self, store: KeyValueStore) -> None:
        """End all watches, because the store was built from a snapshot and has no history."""
        self._store = store
        self._reported_revision = store.revision
        ended = self._callbacks
        self._callbacks = {}
        self._watchers = Watchers()
        for _, notify in ended.values():
            notify(WATCH_ENDED, [])
