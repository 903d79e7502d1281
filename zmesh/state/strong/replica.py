"""A replica of the Raft store: the Raft machine, and the store that its log builds.

Each member of the Raft group runs a ``RaftReplica``. Its ``PendingRequests`` has the commands and reads that wait for
Raft. ``StrongServer``, in server.py, answers clients on its behalf.

Everything runs on the event loop's thread, except writes to the file.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from itertools import count
from math import inf
from typing import TYPE_CHECKING, Any, ClassVar, Final, NamedTuple, Protocol

from msgspec import Struct

from zmesh.base.process.tasks import Tasks
from zmesh.base.process.threads import in_thread
from zmesh.base.sqlite.files import Unreadable
from zmesh.errors import JournalError
from zmesh.state.flow_control import LARGE_BYTES, WINDOW_BYTES
from zmesh.state.protocol.kv_codec import (
    decode_command,
    encode_raft,
)
from zmesh.state.protocol.kv_store import (
    Command,
    KeyValueStore,
    Range,
    ReadResult,
    Result,
    StoreSnapshot,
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
from zmesh.state.protocol.recovery import replay
from zmesh.state.strong.disk import ReplicaDisk
from zmesh.state.strong.voters import VOTERS_PREFIX

if TYPE_CHECKING:
    from zmesh.state.protocol.raft.node import Raft

logger = logging.getLogger("zmesh.strong")

NEVER: Final = float("inf")
# This is added to each timer, because uvloop's timers have this resolution, and firing too early wastes a wakeup.
TICK_S: Final = 0.001
# Snapshots that are meant to make room on a full disk are at least this far apart.
RECLAIM_INTERVAL_S: Final = 1.0
# For this long after a failed write, its error is given as the reason for refusing requests.
FAILURE_SHOWN_S: Final = 1.0
# One iteration of the event loop applies this many entries, which takes about ten milliseconds.
APPLIED_AT_ONCE: Final = 1024
# A snapshot is due only when the log has at least ``number of keys / KEYS_PER_ENTRY`` new entries. A snapshot writes
# every key, so writes would otherwise slow down as the store grows.
KEYS_PER_ENTRY: Final = 4
# Under a light load, the log would grow for many minutes until a snapshot is due. So it is also checked at intervals.
LOG_CHECK_S: Final = 30.0
MIN_RECLAIMED_ENTRIES: Final = 500
# A snapshot after such a check may write this many bytes of values for each byte of the log that it drops.
MAX_WRITE_AMPLIFICATION: Final = 4
# A snapshot is due if the log and the deleted values exceed both this size and the last snapshot's. This bounds a
# replica's memory.
RECLAIMED_BYTES: Final = 24 * 1024 * 1024
# The leader postpones a snapshot while a slow follower still needs the log. Meanwhile, it *spills* large values from
# memory to the disk whenever the log has grown by this much.
SPILL_BYTES: Final = 8 * 1024 * 1024
# The leader checks at this interval whether that follower has caught up.
POSTPONE_S: Final = 0.2
# A snapshot is no longer postponed once the log has this many entries. Small entries cannot be spilled, and the
# follower may never catch up, for example because its disk is full.
MAX_POSTPONED_ENTRIES: Final = 50_000
ELECTION_MESSAGES: Final = (VoteRequest, VoteAnswer)


class SendRaft(Protocol):
    """Sends an encoded message to a member. ``is_election`` is true for vote requests and their answers."""

    def __call__(self, node_id: str, data: bytes, *, is_election: bool, is_ordered: bool) -> None: ...


class ReplicaListener(Protocol):
    """Hears of each change of a replica. ``StrongServer`` implements this, and documents the methods."""

    def applied(self, done: Iterable[tuple[Command, Result]], term: int) -> None: ...

    def role_changed(self, change: RoleChanged) -> None: ...

    def restored(self) -> None: ...


class _LogWriteFailure(Struct):
    """The latest series of failed writes to the log. It is ongoing until a write succeeds."""

    is_ongoing: bool = False
    reason: str = ""
    last_at: float = -inf
    last_term: int = -1


class RaftReplica:
    """Drives the Raft machine, and applies the log to ``store``.

    The machine does no I/O. Messages, timeouts and finished writes go into it, and ``perform`` carries out the effects
    that it returns: it sends messages, writes to the disk, and applies committed commands. Every replica applies the
    same commands in the same order, so all have the same ``store``.

    For example, the leader's ``pending`` proposes a command, and the machine returns ``Persist`` and ``Send``. The disk
    calls ``written``, and the followers' answers arrive in ``receive``. Once a majority has the command, the machine
    returns ``Apply``, and ``pending`` gives the caller its result.

    After applying entries, the replica asks its ``_CompactionSchedule`` whether to shrink the log.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        clock: Callable[[], float],
        file: ReplicaDisk,
        send: SendRaft,
        server: ReplicaListener,
        settings: RaftSettings,
        rng: random.Random,
        tasks: Tasks,
        is_up: Callable[[str], bool],
    ) -> None:
        """Start Raft from ``file``, which is open and belongs to the group.

        ``send`` may lose a message. ``rng`` draws election timeouts. ``is_up`` is passed to ``Raft``.
        """
        # The import is deferred, because most nodes never run a replica.
        from zmesh.state.protocol.raft.node import Raft

        self.store = file.contents.store
        # If a read finds the disk damaged, this describes the damage.
        self.damage = ""
        # ``store`` has only references to large values. ``contents`` reads and writes those values, and snapshots.
        self.contents = file.contents
        self._loop = loop
        self._clock = clock
        self._file = file
        self._send = send
        self._server = server
        self.machine = Raft(clock(), file.node_id, file.group_id, file.take_stored(), rng, settings, is_up)
        self.pending = PendingRequests(loop, clock, self.machine, self.perform)
        # These committed entries, and the reads behind them, wait for later iterations of the event loop.
        self._backlog: deque[Apply | ReadsReady] = deque()
        # A snapshot is stored and sent in *pieces*. This counts those of the one that the leader is sending.
        self._received_pieces = 0

        # The encoding of the last message is kept, because several members may get the same message.
        self._last_message: RaftMessage | None = None
        self._last_encoding: bytes | None = None
        # For each member, this has the last send that waits for values from the disk.
        self._delayed_sends: dict[str, asyncio.Task[None]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = NEVER
        self._tasks = tasks

        self._compaction = _CompactionSchedule(clock, self.machine, file)
        self._write_failure = _LogWriteFailure()
        self._summaries = _SummaryCache(self.machine, file)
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
        return self._write_failure.reason if self._clock() - self._write_failure.last_at < FAILURE_SHOWN_S else ""

    def status(self) -> RaftStatus:
        """The member's state, for operators."""
        return self.machine.status(self._clock())

    async def summary(self) -> StoreSummary:
        """What this replica has, including the entries of its log that ``store`` lacks.

        The commit index is not stored, so a replica that starts without a majority applies nothing after its snapshot.
        """
        return await self._summaries.get()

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
        failure = self._write_failure
        if error is None:
            failure.is_ongoing = False
            self.perform(self.machine.persisted(self._clock(), token))
            return
        # Only the first failure is logged, because the write is retried ten times per second.
        if not failure.is_ongoing:
            logger.warning("cannot write the Raft log, so this node is not voting: %s", error)
            failure.reason = str(error)
            failure.is_ongoing = True
        failure.last_at = self._clock()
        failure.last_term = self.pending.term
        self._compaction.needs_room = True
        self.perform(self.machine.persist_failed(self._clock(), token))

    def _time_out(self) -> None:
        self._timer = None
        self._timer_at = NEVER
        now = self._clock()
        effects = self.machine.handle_timeout(now) if self.machine.next_deadline() <= now else ()
        self.perform(effects)
        # A postponed snapshot must not wait for another write: a restart would load the whole log.
        should_check = self.machine.state.log.size_bytes > RECLAIMED_BYTES and now >= self._compaction.retry_at
        if should_check and (due := self._compaction.poll(now)):
            self._start_compaction(due)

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

    def _persist(self, effect: Persist) -> None:
        # A follower that repeats a failed write in the same term may use the reserved disk space. The leader has stored
        # these entries, or it would have stepped down. All later commands wait behind them, including the deletions
        # that would free space.
        is_repeated = self._write_failure.last_term == self.pending.term and not self.is_leader
        self._file.persist(effect, may_use_headroom=is_repeated)

    def _change_role(self, effect: RoleChanged) -> None:
        self.pending.term = effect.term
        if effect.role is not Role.LEADER:
            self.pending.stop_leading()
        self._server.role_changed(effect)

    def _compact(self, effect: Compact) -> None:
        self._file.compact(effect.index)

    # -- sending messages ----------------------------------------------------------------------------------------------

    def _send_message(self, effect: Send) -> None:
        """Send a message now, or in a task if it must wait for values from the disk or for an earlier message."""
        previous_send = self._delayed_sends.get(effect.to) if effect.is_ordered else None
        if self._last_message is not effect.message:
            try:
                self._last_encoding = encode_raft(effect.message)
            except TypeError:
                # The message has references to payloads on the disk, which ``_send_after`` loads.
                self._last_encoding = None
            self._last_message = effect.message
        if self._last_encoding and (previous_send is None or previous_send.done()):
            is_election = type(effect.message) in ELECTION_MESSAGES
            self._send(effect.to, self._last_encoding, is_election=is_election, is_ordered=effect.is_ordered)
        else:
            self._delayed_sends[effect.to] = self._tasks.spawn(
                self._send_after(previous_send, effect), "sending the Raft log"
            )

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

    def encode_later(self, results: Sequence[object], done: Callable[[list[bytes]], object]) -> None:
        """Call ``done`` with the encoded results once their large values are read, or with none if that fails."""

        def report_cancellation(task: asyncio.Task[None]) -> None:
            if task.cancelled():
                done([])

        task = self._tasks.spawn(self._encode_for(results, done), "reading large values")
        task.add_done_callback(report_cancellation)

    async def _encode_for(self, results: Sequence[object], done: Callable[[list[bytes]], object]) -> None:
        done(await self._encode(results))

    # -- applying the log ----------------------------------------------------------------------------------------------

    def _apply_or_queue(self, effect: Apply) -> None:
        """Apply committed entries. A long run of entries is split up and queued, to keep the event loop responsive."""
        if not self._backlog and count_entries(effect.batches) <= APPLIED_AT_ONCE:
            self._apply(effect)
            return
        if not self._backlog:
            self._loop.call_soon(self._apply_backlog)
        first = effect.first
        for term, kind, payloads in effect.batches:
            for start in range(0, len(payloads), APPLIED_AT_ONCE):
                batch = EntryBatch(term, kind, payloads[start : start + APPLIED_AT_ONCE])
                self._backlog.append(Apply(first + start, (batch,)))
            first += len(payloads)

    def _apply_backlog(self) -> None:
        """Apply a part of the backlog. Heartbeats and votes are handled before the next part."""
        left = APPLIED_AT_ONCE
        while self._backlog and left > 0 and not self._is_closed:
            effect = self._backlog.popleft()
            if isinstance(effect, Apply):
                left -= count_entries(effect.batches)
                self._apply(effect)
            else:
                self.pending.readable(effect.read_id, True)
        if self._backlog and not self._is_closed:
            self._loop.call_soon(self._apply_backlog)

    def _apply(self, effect: Apply) -> None:
        index = effect.first
        for term, kind, payloads in effect.batches:
            if kind is EntryKind.COMMAND:
                self._apply_commands(index, term, payloads)
            else:
                self._server.applied((), term)
            index += len(payloads)
        if due := self._compaction.poll(self._clock()):
            self._start_compaction(due)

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
            self.pending.readable(effect.read_id, True)

    def _reads_lost(self, effect: ReadsLost) -> None:
        self.pending.readable(effect.read_id, False)

    # -- shrinking the log ---------------------------------------------------------------------------------------------

    def _start_compaction(self, kind: _CompactionKind) -> None:
        if kind is _CompactionKind.SNAPSHOT:
            self.store_snapshot()
        else:
            self._compaction.is_running = True
            self._tasks.spawn(self._spill(), "moving large values to the disk")

    def store_snapshot(self) -> None:
        """Write a snapshot of the store as it is now, in the background."""
        if not self._compaction.is_running and not self._backlog:
            self._compaction.is_running = True
            self._tasks.spawn(self._store_snapshot(), "Raft snapshot")

    async def _store_snapshot(self) -> None:
        # With a backlog, the store has not reached the machine's commit index. Applying the rest checks again.
        if self._backlog:
            self._compaction.is_running = False
            return
        point = self.machine.snapshot_point()
        # Only a snapshot frees the disk space of deleted values.
        needs_room = self._compaction.needs_room
        self._compaction.snapshot_began(self.store.used_bytes)
        try:
            await self.contents.save(self._file, point, self.store.freeze())
            self._compaction.snapshot_saved()
            if not self._is_closed:
                self.perform(self.machine.snapshot_stored(self._clock(), point, needs_room=needs_room))
        except JournalError as error:
            # The traceback is dropped because its frames refer to large values, which could then not be deleted from a
            # full disk.
            logger.warning("could not write a Raft snapshot: %s", error.with_traceback(None))
        finally:
            self._compaction.snapshot_ended()
        if not self._is_closed:
            self._delete_unused()
            # Values that were deleted meanwhile must not wait for another write.
            deleted_bytes = self._compaction.store_bytes_at_snapshot - self.store.used_bytes
            if deleted_bytes > RECLAIMED_BYTES and (due := self._compaction.poll(self._clock())):
                self._start_compaction(due)

    async def _spill(self) -> None:
        state = self.machine.state
        # If this fails, the values stay in memory.
        with suppress(JournalError):
            await self.contents.spill(state.log, min(self.store.applied, state.disk.stored_index))
        self._compaction.is_running = False

    def _delete_unused(self) -> None:
        self._tasks.spawn(self.contents.delete_unused(), "deleting large values")

    # -- sending and receiving snapshots -------------------------------------------------------------------------------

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
        self._compaction.store_bytes_at_snapshot = self.store.used_bytes
        self._delete_unused()
        self._server.restored()

    # -- stopping ------------------------------------------------------------------------------------------------------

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
        Apply: _apply_or_queue,
        ReadPiece: _read_piece,
        Compact: _compact,
        ReadsReady: _reads_ready,
        ReadsLost: _reads_lost,
        RoleChanged: _change_role,
    }


# -- when to shrink the log --------------------------------------------------------------------------------------------


class _CompactionKind(Enum):
    # Write the whole store, which replaces the older entries of the log.
    SNAPSHOT = auto()
    # Keep the entries, but move their large values from memory to the disk.
    SPILL = auto()


class _CompactionSchedule:
    """Decides when a replica writes a snapshot or spills. The replica does the work, and notes its progress here.

    At most one compaction runs at a time. In the order of their priority, the reasons for one are:

    1. The log is long or large, and no slow follower needs it: a snapshot.
    2. The disk may be full: a snapshot, even if a follower needs the log.
    3. The log has kept growing, for example because of that follower: a spill.
    4. A periodic check finds that a snapshot is cheap, and no slow follower needs the log: a snapshot.
    """

    def __init__(self, clock: Callable[[], float], machine: Raft, file: ReplicaDisk) -> None:
        self.is_running = False
        # This is true if a write has failed since the last snapshot began. Another follows from ``retry_at`` on.
        self.needs_room = False
        self.retry_at = 0.0
        self._spill_at_bytes = RECLAIMED_BYTES + SPILL_BYTES
        self.store_bytes_at_snapshot = file.contents.store.used_bytes
        self._clock = clock
        self._machine = machine
        self._contents = file.contents
        self._log_check_at = clock() + LOG_CHECK_S
        self._postponed_until = 0.0

    def poll(self, now: float) -> _CompactionKind | None:
        """Advance the schedule, and return the compaction to start now, if any."""
        if self.is_running:
            return None
        store = self._contents.store
        log_bytes = self._machine.state.log.size_bytes
        deleted_bytes = max(0, self.store_bytes_at_snapshot - store.used_bytes)
        is_large = log_bytes + deleted_bytes > max(RECLAIMED_BYTES, self._contents.snapshot_packer.size_bytes)
        is_due = self._machine.is_snapshot_due(now, len(store) // KEYS_PER_ENTRY, is_large=is_large)

        if is_due and not self._postpone_for_follower(now):
            return _CompactionKind.SNAPSHOT
        if self.needs_room and now >= self.retry_at:
            return _CompactionKind.SNAPSHOT
        if log_bytes > self._spill_at_bytes:
            self._spill_at_bytes = log_bytes + SPILL_BYTES
            return _CompactionKind.SPILL
        if now >= self._log_check_at:
            self._log_check_at = now + LOG_CHECK_S
            if self._is_snapshot_cheap(now) and not self._postpone_for_follower(now):
                return _CompactionKind.SNAPSHOT
        return None

    def snapshot_began(self, store_bytes: int) -> None:
        """Count deleted values and failed writes from here on."""
        self.store_bytes_at_snapshot = store_bytes
        self.needs_room = False

    def snapshot_saved(self) -> None:
        self._spill_at_bytes = RECLAIMED_BYTES + SPILL_BYTES

    def snapshot_ended(self) -> None:
        """Allow the next compaction, whether or not the snapshot was saved."""
        self.is_running = False
        self.retry_at = self._clock() + RECLAIM_INTERVAL_S

    def _postpone_for_follower(self, now: float) -> bool:
        """Postpone snapshots if a follower needs entries that they would drop. Returns whether they are postponed."""
        state = self._machine.state
        is_log_cheaper_to_send = state.log.size_bytes < self._contents.store.used_bytes
        may_postpone = is_log_cheaper_to_send and state.commit < state.log.base_index + MAX_POSTPONED_ENTRIES
        if may_postpone and now >= self._postponed_until:
            dropped = range(state.log.base_index, state.dropped_by(state.commit))
            _, timeout_s = state.settings.election_timeout_s
            # ``match`` is the last entry that a follower is known to have. A silent follower is not waited for.
            peers = self._machine.status(self._clock()).peers
            if any(peer.match in dropped and peer.silent_s < timeout_s for peer in peers):
                self._postponed_until = now + POSTPONE_S
        return now < self._postponed_until

    def _is_snapshot_cheap(self, now: float) -> bool:
        """Whether the store is small compared with the part of the log that could be dropped."""
        store = self._contents.store
        min_entries = max(MIN_RECLAIMED_ENTRIES, len(store) // KEYS_PER_ENTRY)
        reclaimable = self._machine.reclaimable_bytes(now, min_entries)
        return reclaimable != 0 and store.used_bytes <= MAX_WRITE_AMPLIFICATION * reclaimable


# -- running commands and reads ----------------------------------------------------------------------------------------

# This id is higher than that of any read.
MAX_READ_ID: Final = 1 << 62

# This callback gets the results of commands, or None if this node is not the leader.
Settled = Callable[[list[Result] | None], None]
# This callback learns whether the store may answer a read in its present state.
Readable = Callable[[bool], None]


class PendingRequests:
    """Commands and reads that wait for Raft. Those of the same tick of the event loop go into the machine together.

    The log is committed in order, so a small command must wait for all large ones before it. Therefore only about
    ``WINDOW_BYTES`` of large commands may be uncommitted in the log at a time. That bounds the delay of a small
    command, such as taking a lock, however many clients write.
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
        # ``_proposals`` and ``_readers`` collect the requests of this tick, until ``_flush`` passes them to Raft.
        self._proposals: list[_Proposal] = []
        self._readers: list[Readable] = []
        # Reads that are not urgent cost fewer messages, but may wait for a slow voter.
        self._has_urgent_reader = False
        # These large proposals have not been admitted to the log yet.
        self._large: deque[_Proposal] = deque()
        self._admitted_bytes = 0
        # These commands are in the log, and wait to be applied.
        self._batches: deque[_Batch] = deque()
        # These reads wait for the voters' confirmation, under the id that Raft has given them.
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
            self._proposals.append(_Proposal(proposal.payloads, partial(self._finish_large, proposal)))

    def _finish_large(self, proposal: _Proposal, results: list[Result] | None) -> None:
        self._admitted_bytes -= sum(map(len, proposal.payloads))
        self._admit_large()
        proposal.settled(results)

    def read(self, readable: Readable, *, is_urgent: bool = True) -> None:
        """Confirm with the voters that this node still leads. The store then has everything acknowledged before."""
        self._schedule_flush()
        if is_urgent:
            self._has_urgent_reader = True
        self._readers.append(readable)

    def _schedule_flush(self) -> None:
        if not self._proposals and not self._readers:
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        proposals = self._proposals
        self._proposals = []
        readers = self._readers
        self._readers = []
        is_urgent = self._has_urgent_reader
        self._has_urgent_reader = False
        if readers and self._is_closed:
            _answer(readers, False)
        elif readers:
            read_id, effects = self._machine.read(self._clock(), is_urgent=is_urgent)
            # The id is 0 if this node is not the leader.
            if read_id:
                self._reads.append((read_id, readers))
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
            # A batch may be applied in parts. If it covers the indexes 10 to 14, has two results, and this call brings
            # those of 12 to 19, it takes ``results[0:3]``.
            next_index = batch.first + len(batch.results)
            batch_end = batch.first + batch.count
            batch.results += results[next_index - first : batch_end - first]
            if len(batch.results) < batch.count:
                return
            batches.popleft()
            batch.settle()

    def readable(self, read_id: int, is_readable: bool) -> None:
        """Resolve all reads up to this id: they may be answered now, or never."""
        while self._reads:
            oldest_id, readers = self._reads[0]
            if oldest_id > read_id:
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
        self.readable(MAX_READ_ID, False)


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


# -- summaries for reports ---------------------------------------------------------------------------------------------


class StoreSummary(NamedTuple):
    """What reports say about the contents of a store."""

    revision: int
    # As in the status of a store with a leader, this omits the keys that only record the voters.
    keys: int


class _SummaryCache:
    """Replays unapplied entries on a copy of the store, in a thread, and keeps the summary until the log changes."""

    def __init__(self, machine: Raft, file: ReplicaDisk) -> None:
        self._machine = machine
        self._contents = file.contents
        self._summary = StoreSummary(0, 0)
        # The summary covers the log up to this term and index.
        self._summarized_end = (0, 0)
        self._lock = asyncio.Lock()

    async def get(self) -> StoreSummary:
        async with self._lock:
            store = self._contents.store
            log = self._machine.state.log
            first = max(store.applied, log.base_index) + 1
            if first > log.last_index:
                return _summary_of(store)
            end = log.last_term, log.last_index
            if end != self._summarized_end:
                batches = log.batches(first, log.last_index + 1)
                self._summary = await in_thread(_summary_after, store.freeze(), first, batches)
                self._summarized_end = end
            return self._summary


def _summary_of(store: KeyValueStore) -> StoreSummary:
    (voters,) = store.read((Range(VOTERS_PREFIX),)).answers
    voter_keys = len(voters.items) if isinstance(voters, ReadResult) else 0
    return StoreSummary(store.revision, len(store) - voter_keys)


def _summary_after(snapshot: StoreSnapshot, first: int, batches: Iterable[EntryBatch]) -> StoreSummary:
    store = load_snapshot(snapshot.pieces())
    replay(store, first, batches, snapshot.applied)
    return _summary_of(store)
