"""The life cycle of a Raft replica: it opens the file, and decides whether the file may vote.

Raft is safe only if a voter remembers its votes and its log. So a node without a file never votes, even if its name is
among the voters. The same holds if the file is damaged, or is older than the other members remember it. Members detect
the latter by exchanging *histories* (see ``histories.py``). Such a node asks the leader to remove it from the group,
and is then *readmitted* with an empty file.

A replica that begins with an empty log has a *floor*: the end of the leader's log when the replica was admitted. The
replica votes only for candidates whose logs reach that floor.

A member's history says how far its disk had got in each of its last runs. A ``table`` maps members to their histories.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from msgspec import Struct

from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.process.tasks import Tasks
from zmesh.base.process.threads import in_thread
from zmesh.base.sqlite.files import JournalLoss
from zmesh.errors import JournalError, KeystoreError
from zmesh.messaging.protocol.control_codec import ReplicaState
from zmesh.state.channel import LOG_STREAM, Service
from zmesh.state.protocol.kv_codec import (
    MemberDamaged,
    decode_raft,
    encode_raft,
    encode_strong,
    histories_in,
)
from zmesh.state.protocol.raft.messages import (
    Append,
    Configuration,
    RaftLogEnd,
    RaftMessage,
    RaftSettings,
    SnapshotPiece,
    SnapshotPoint,
    TimeoutNow,
    VoteAnswer,
    VoteRequest,
    count_entries,
)
from zmesh.state.protocol.raft.rollback_detection import History
from zmesh.state.protocol.recovery import recovered_id, replay, supersedes, with_counters_advanced
from zmesh.state.storage import VoterMemory
from zmesh.state.strong.disk import ReplicaDisk, ReplicaStorage
from zmesh.state.strong.histories import SEND_TABLE_S, UNKNOWN, HistoryExchange, StoredHistories
from zmesh.state.strong.replica import RaftReplica
from zmesh.state.strong.server import StrongServer

logger = logging.getLogger("zmesh.strong")

# A starting member waits this long for the running members to say what they remember of its disk.
START_CHECK_S: Final = 1.5
# A damaged member repeats its request for readmission at this interval.
READMISSION_RETRY_S: Final = 1.0
# A node without a log reports itself as a missing voter for this long after the group last asked for it.
REPORT_MISSING_S: Final = 10.0
# No candidate's log reaches this floor, so a node with it grants no vote.
UNREACHABLE_FLOOR: Final = RaftLogEnd(UNKNOWN, UNKNOWN)
REMEDY: Final = (
    "The node catches up automatically once a majority of the other voters is running. If they are permanently lost, "
    "run 'zmesh raft recover'"
)


class ReplicaSettings(Struct, frozen=True):
    """The settings of a node that can be a member of the group."""

    # The member has the name of the node whose directory contains ``storage``.
    own: str
    # A node that cannot store files has None here, and never becomes a member.
    storage: ReplicaStorage | None
    # This blocking function returns the group's id and its founder's name. It is None without the mesh's authority.
    founder: Callable[[], tuple[bytes, str]] | None
    raft: RaftSettings
    # The election timeouts are drawn from this generator.
    rng: random.Random
    incarnation: int
    memory: VoterMemory


class _StartCheck:
    """The state of the rollback check of a replica that has just started.

    The replica neither votes nor follows a leader until other members have said what they remember of its disk.
    """

    def __init__(self) -> None:
        # Each member's last message waits here until the check has ended.
        self.heard: dict[str, RaftMessage] = {}
        # Each silent member maps to the time when it is asked again.
        self.ask_at: dict[str, float] = {}
        self.deadline = float("inf")

    def start_countdown(self, now: float) -> None:
        """Give the silent members ``START_CHECK_S`` from the first call of this method."""
        self.deadline = min(self.deadline, now + START_CHECK_S)


class _LostLogReport:
    """Decides how long an incident says that this member has lost its log. It has no effect on voting."""

    def __init__(self) -> None:
        self.report_until = 0.0
        # The member was readmitted, and its new log has not reached its floor yet.
        self.is_catching_up = False

    def extend(self, now: float) -> None:
        """Keep reporting, because there is a new sign that the group counts on the member."""
        self.report_until = now + REPORT_MISSING_S

    def clear(self) -> None:
        self.report_until = 0.0
        self.is_catching_up = False


class ReplicaLifecycle:
    """Creates and removes one member's ``RaftReplica``. ``replica`` is None while the member is not in the group.

    | state      | how to tell                | how it ends                                                         |
    |------------|----------------------------|---------------------------------------------------------------------|
    | vacant     | ``is_vacant``              | ``bootstrap`` creates a group, or a leader sends its log            |
    | stored     | a file, but no ``replica`` | ``start`` opens the file                                            |
    | checking   | ``_start_check``           | other members have said what they remember of this disk             |
    | running    | ``replica``                | ``leave``, ``erase``, ``recover`` or ``retire_if_superseded``       |
    | damaged    | ``_damage``                | the leader removes the member, and ``readmit`` empties its file     |
    | readmitted | ``_lost_log``              | the new log reaches its floor; until then it counts as missing      |

    A checking or running replica becomes damaged when a member's histories show that its disk was rolled back. All Raft
    messages pass through this class for that purpose. Changes of state that need the disk run in the background, one
    at a time (``_file_task``).

    For example, member b has acknowledged entry 90, and is then restored from a backup that ends at 50:

    1. b starts, and asks the others for their histories before it votes (``_begin_start_check``).
    2. An answer shows that b had got further, so b stops its replica (``receive``, ``_mark_damaged``).
    3. b asks for readmission. The leader removes b from the group, and b empties its file (``readmit``).
    4. The leader adds b again, and its first message sets b's floor (``_deliver``). So b cannot help to elect a
       candidate that lacks what was committed with b's acknowledgement.
    """

    def __init__(
        self,
        settings: ReplicaSettings,
        storage: ReplicaStorage,
        send: Callable[[str, Service, bytes, int], None],
        server: StrongServer,
        clock: Callable[[], float],
        incidents: IncidentLog,
        *,
        source: str,
        is_up: Callable[[str], bool],
        has_met_peers: Callable[[], bool],
        members_up: Callable[[], Sequence[str]],
        changed: Callable[[], None],
    ) -> None:
        """Create a member without a replica.

        ``changed`` is called when the replica starts, stops or is deleted. Incidents about damage name ``source``.
        """
        self.replica: RaftReplica | None = None
        self._settings = settings
        self._own = settings.own
        self._storage = storage
        # The arguments are the member, the service, the data and a stream. Urgent messages may overtake others, except
        # within the same nonzero stream.
        self._send_to_member = send
        self._incident_source = source
        self._server = server
        self._clock = clock
        self._incidents = incidents
        self._is_up = is_up
        # This tells whether the node has met the peers that it expects, or has waited long enough for them. Until then,
        # ``members_up`` may be incomplete.
        self._has_met_peers = has_met_peers
        self._members_up = members_up
        self._changed = changed
        self._loop = asyncio.get_running_loop()
        self._tasks = Tasks(incidents)
        self._file: ReplicaDisk | None = None
        self._file_task: asyncio.Task[None] | None = None
        self._is_leaving = False
        # If the file must not be used, this has the reason.
        self._damage = ""
        # The last file was set aside for the recovered group with this id.
        self._superseded_by = b""
        self._histories = HistoryExchange(self._own, settings.incarnation, storage, clock, self._tasks)
        self._start_check: _StartCheck | None = None
        self._lost_log = _LostLogReport()
        self._ask_readmission_at = 0.0

    @property
    def group_id(self) -> bytes:
        return self._file.group_id if self._file is not None else b""

    @property
    def has_file(self) -> bool:
        """Whether this node's file is open, as it is from the start if there is one."""
        return self._file is not None

    @property
    def is_opening(self) -> bool:
        return self._file is None and self._has_file_task

    @property
    def is_starting(self) -> bool:
        """Whether the replica may be about to run. That takes a little longer than opening its file."""
        return self.replica is None and self._has_file_task

    @property
    def is_vacant(self) -> bool:
        """Whether the member has no files, and none are being created."""
        return self._file is None and self._may_start_file_task and not self._storage.exists()

    @property
    def _has_file_task(self) -> bool:
        return self._file_task is not None and not self._file_task.done()

    @property
    def _may_start_file_task(self) -> bool:
        return not (self._is_leaving or self._has_file_task)

    # -- opening the file ----------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Continue as a member if this node was one before."""
        if self._storage.exists():
            self.open_in_background(self._resume())

    def open_in_background(self, work: Coroutine[Any, Any, None]) -> None:
        """Run ``work``, which may start the replica. Discard it if a replica or a file task runs, or at shutdown."""
        if self.replica is None and self._may_start_file_task:
            self._start_file_task(work, "opening the Raft store")
        else:
            work.close()

    def _start_file_task(self, work: Coroutine[Any, Any, None], name: str) -> None:
        self._file_task = self._tasks.spawn(self._report_failure_of(work), name)

    async def _report_failure_of(self, work: Coroutine[Any, Any, None]) -> None:
        try:
            await work
        except (JournalError, KeystoreError) as error:
            reason = f"this node cannot run a replica of the Raft store: {error}"
            self._incidents.begin(IncidentKind.STRONG_FAILED, source=str(self._storage), reason=reason)

    async def _open(self) -> ReplicaDisk:
        if self._file is None:
            call = self._tasks.caller(self._loop, "journal of the Raft store")
            self._file = await in_thread(self._storage.open, self._own, call, self._written, self._report_journal_loss)
        if self._file.damage and not self._damage:
            self._damage = self._file.damage
            self._update_damage_incident()
        return self._file

    def _written(self, token: int, error: Exception | None) -> None:
        if self.replica is not None:
            self.replica.written(token, error)

    def _report_journal_loss(self, loss: JournalLoss) -> None:
        self._incidents.report(IncidentKind(loss.cause), source=str(self._storage), reason=loss.detail)

    async def _resume(self) -> None:
        """Open the existing file and start the replica, which must pass the rollback check before it votes."""
        file = await self._open()
        if self._settings.founder is not None and (file.group_id or self._damage):
            # If this fails, the next start tries again.
            with suppress(KeystoreError):
                await in_thread(self._write_founder_marker, self._settings.founder)
        if file.group_id and not self._damage:
            stored = await in_thread(self._histories.read, file.group_id)
            self._start_replica(file, stored.table, stored.floor)
            self._begin_start_check()

    def _write_founder_marker(self, founder: Callable[[], tuple[bytes, str]]) -> None:
        """Record the group's id in a file that outlasts the replica, so that its loss leads to no second group."""
        if not self._storage.read_founder_marker():
            group_id, _ = founder()
            self._storage.write_founder_marker(group_id)

    def _start_replica(self, file: ReplicaDisk, table: Mapping[str, History], floor: RaftLogEnd) -> None:
        if self._is_leaving:
            return
        settings = self._settings
        self.replica = RaftReplica(
            self._loop,
            self._clock,
            file,
            self._send,
            self._server,
            settings.raft,
            settings.rng,
            Tasks(self._incidents),
            self._is_up,
        )
        self._histories.start(
            StoredHistories(format=1, group_id=file.group_id, floor=floor, table=dict(table)), self.replica
        )
        self._server.serve(self.replica)
        self._enforce_floor(floor)
        self._incidents.end(IncidentKind.STRONG_FAILED, source=str(self._storage))
        self._changed()

    def _enforce_floor(self, floor: RaftLogEnd) -> None:
        if self.replica is not None:
            self.replica.perform(self.replica.machine.set_floor(self._clock(), floor))

    # -- beginning with an empty log -----------------------------------------------------------------------------------

    async def bootstrap(self, group_id: bytes) -> bool:
        """Create the group, or open it. Returns False if it exists, and this node has lost its copy."""
        if self._storage.exists():
            await self._resume()
        if self.replica is not None:
            return True
        if self._damage:
            return False
        if self._members_up() or await in_thread(self._storage.read_founder_marker) == group_id:
            self._lost_log.extend(self._clock())
            return False
        file = await self._open()
        if not file.group_id:
            await file.bootstrap(group_id, self._own)
        await self._resume()
        return True

    async def _join(self, leader: str, message: Append | SnapshotPiece, table: Mapping[str, History]) -> None:
        """Join the group whose leader sends its log."""
        file = await self._open()
        if file.group_id or self._damage:
            await self._resume()
        elif self._own in table:
            # The leader has a history of this member, so the member has run before.
            self._mark_damaged("this node was a Raft member, but its file is missing")
        else:
            floor = _floor_of(message)
            await self._histories.write(StoredHistories(group_id=message.group_id, floor=floor))
            await file.enter(message.group_id, self._own)
            self._start_replica(file, table, floor)
            if self.replica is not None:
                self._deliver(leader, message, self.replica)

    # -- messages ------------------------------------------------------------------------------------------------------

    def receive(self, node_id: str, data: bytes) -> bool:
        """Handle a message of a member. Raises ``ProtocolViolation``.

        Returns False only for a split brain: the replica runs, and the sender is in an unrelated group.
        """
        message = decode_raft(data)
        group_id = message.group_id
        is_of_own_group = group_id == self.group_id

        # After a recovery, the old and the new group may both send. That is expected, and is no split brain.
        has_retired = not is_of_own_group and self.retire_if_superseded(group_id)
        is_sender_outdated = not is_of_own_group and supersedes(self.group_id, group_id)
        if has_retired or is_sender_outdated:
            return True
        # A node that has set its file aside has no group. It must not rejoin the old one, whose members may still send.
        if self._superseded_by and supersedes(self._superseded_by, group_id):
            return True

        table = histories_in(data, message)
        if table is not None:
            self._histories.note_own_starts(table)
        if self.replica is None:
            self._receive_without_replica(node_id, message, table or {})
            return True
        if not is_of_own_group:
            return False

        # Compare what the sender remembers of this member with what the disk says.
        if table is not None and self._histories.detector.has_forgotten(table):
            self._mark_damaged(
                f"its disk was rolled back: {node_id} has seen a more recent state of this node's replica"
            )
            return True
        if table is not None:
            self._histories.detector.merge(node_id, table)

        if _is_history_request(message):
            self._send(node_id, _encode_history_answer(group_id), is_election=True)
        elif self._start_check is not None:
            self._start_check.heard[node_id] = message
            self._continue_start_check(self._clock(), self._start_check, self.replica)
        else:
            self._deliver(node_id, message, self.replica)
        return True

    def _deliver(self, node_id: str, message: RaftMessage, replica: RaftReplica) -> None:
        """Give Raft a message that has passed the check for a rollback."""
        histories = self._histories
        floor = histories.floor
        # A readmitted replica learns its floor from the leader's first message.
        if floor.entries == UNKNOWN and isinstance(message, Append | SnapshotPiece) and message.term >= floor.term:
            histories.change_floor(_floor_of(message))
            self._enforce_floor(histories.floor)
        if self._lost_log.is_catching_up:
            self._lost_log.extend(self._clock())

        # The first accepted message adds this run to the member's own history. Any member's new start is saved soon.
        if not histories.detector.has_begun:
            histories.record_start()
        replica.receive(node_id, message)
        if histories.detector.has_new_start:
            histories.save_soon()

    def _receive_without_replica(self, node_id: str, message: RaftMessage, table: Mapping[str, History]) -> None:
        """Handle a message while no replica runs."""
        # A member that has only stopped must not conclude that it has lost its log.
        if self._is_leaving:
            return
        if self._damage:
            if isinstance(message, Append | SnapshotPiece):
                self._ask_for_readmission(node_id, message.group_id)
        elif isinstance(message, Append | SnapshotPiece):
            self.open_in_background(self._join(node_id, message, table))
        elif self._file is None and self._storage.exists():
            # The file could not be opened before, so this is another attempt.
            self.open_in_background(self._resume())
        elif isinstance(message, VoteRequest | TimeoutNow) and not self._has_file_task:
            # A voter must have had a file. Histories are also requested from learners that have never run.
            has_had_file = self._own in table or not _is_history_request(message)
            if has_had_file:
                self._lost_log.extend(self._clock())

    def _send(self, node_id: str, data: bytes, *, is_election: bool, is_ordered: bool = False) -> None:
        if self.replica is not None:
            data = self._histories.attach(node_id, data, self.replica, is_election=is_election)
        self._send_to_member(node_id, Service.RAFT, data, LOG_STREAM if is_ordered else 0)

    def resend_histories(self, node_id: str) -> None:
        """Send the histories with the next message to a node, which may be a new process."""
        self._histories.resend_to(node_id)

    # -- the check at the start ----------------------------------------------------------------------------------------

    def _begin_start_check(self) -> None:
        """Check the file against this member's own history. If other members may know more, withhold the vote."""
        if self._histories.detector.is_log_older:
            self._mark_damaged(
                "its Raft file is older than it was when this node last ran, so the disk was probably rolled back"
            )
        elif self.replica is not None and (self._other_members(self.replica) or not self._has_met_peers()):
            self._start_check = _StartCheck()
            self._enforce_floor(UNREACHABLE_FLOOR)

    def _other_members(self, replica: RaftReplica) -> list[str]:
        """The other members. A disk that was rolled back does not know those that were added since."""
        names = dict.fromkeys((*replica.status().configuration.members, *self._members_up()))
        return [name for name in names if name != self._own]

    def _continue_start_check(self, now: float, check: _StartCheck, replica: RaftReplica) -> None:
        """Ask the running members what they remember of this disk, and end the check once enough have answered."""
        configuration = replica.status().configuration
        unheard = [name for name in self._other_members(replica) if name not in check.heard and self._is_up(name)]
        is_only_voter = configuration.electorate == (self._own,)
        # Only a sole voter may continue without any answer.
        may_end = bool(check.heard) or is_only_voter
        if may_end:
            check.start_countdown(now)

        have_all_answered = may_end and not unheard
        if now >= check.deadline or (have_all_answered and self._has_met_peers()):
            self._end_start_check(check, replica)
            return
        for name in unheard:
            if now >= check.ask_at.get(name, 0.0):
                check.ask_at[name] = now + SEND_TABLE_S
                self._send(name, _encode_history_request(self.group_id), is_election=True)

    def _end_start_check(self, check: _StartCheck, replica: RaftReplica) -> None:
        """Allow votes again, and deliver the messages that have waited."""
        self._start_check = None
        self._enforce_floor(self._histories.floor)
        for node_id, message in check.heard.items():
            self._deliver(node_id, message, replica)

    # -- damage and readmission ----------------------------------------------------------------------------------------

    def _mark_damaged(self, reason: str) -> None:
        """Stop voting at once, and mark the file, so that it does not vote after a restart either."""
        self._damage = reason
        replica = self._stop_replica()
        self._update_damage_incident()
        self._start_file_task(self._store_damage(replica, self._file_task), "marking the Raft replica as invalid")

    async def _store_damage(self, replica: RaftReplica | None, before: asyncio.Task[None] | None) -> None:
        if replica is not None:
            await replica.close()
        await _wait_for(before, self._histories.saving)
        file = await self._open()
        await file.mark_invalid(self._damage)

    def _ask_all_for_readmission(self, now: float) -> None:
        """Ask without waiting for a message, because the group may have removed the node, and no longer write to it."""
        self._ask_readmission_at = now + READMISSION_RETRY_S
        for name in self._members_up():
            self._ask_for_readmission(name, self.group_id)

    def _ask_for_readmission(self, node_id: str, group_id: bytes) -> None:
        self._send_to_member(node_id, Service.STRONG, encode_strong(MemberDamaged(group_id)), 0)

    def readmit(self, group_id: bytes, term: int, leader: str) -> None:
        """Start with an empty file. The leader has removed this member because it asked for that."""
        if self._damage and self._file is not None:
            self.open_in_background(self._reset(self._file, group_id, term, leader))

    async def _reset(self, file: ReplicaDisk, group_id: bytes, term: int, leader: str) -> None:
        # The floor stays unknown until the leader has said how long its log is.
        floor = RaftLogEnd(term, UNKNOWN)
        await self._histories.write(StoredHistories(group_id=group_id, floor=floor))
        await file.reset(group_id, self._own, term, leader)
        self._damage = ""
        self._lost_log.is_catching_up = True
        self._lost_log.extend(self._clock())
        self._start_replica(file, {}, floor)
        # This start is recorded at once, because it is later than all that others remember.
        self._histories.record_start()

    # -- removal -------------------------------------------------------------------------------------------------------

    async def erase(self) -> None:
        """Stop being a member, and delete the file. Call this only when the group has committed this node's removal."""
        await _wait_for(self._file_task)
        if not self._may_start_file_task:
            return
        deleting = self._delete(self._stop_replica(), self._storage.erase)
        self._start_file_task(deleting, "deleting the Raft replica")
        await _wait_for(self._file_task)

    def _stop_replica(self) -> RaftReplica | None:
        """Stop voting and answering at once. The caller must close the replica that is returned."""
        replica = self.replica
        self.replica = None
        self._start_check = None
        if replica is not None:
            replica.stop()
            self._server.stop()
            self._changed()
        return replica

    async def _delete(self, replica: RaftReplica | None, remove: Callable[[], None]) -> None:
        if replica is not None:
            await replica.close()
        await _wait_for(self._histories.saving)
        self._histories.clear()
        if self._file is not None:
            await in_thread(self._file.close)
        await in_thread(remove)
        self._file = None
        self._damage = ""
        self._lost_log.clear()
        self._changed()

    # -- recovery ------------------------------------------------------------------------------------------------------

    # If a majority is lost for good, an operator starts a *recovery*: one replica continues as a new group, whose id
    # *supersedes* the old one. The other replicas set their files aside when they see the new id.

    async def describe(self) -> ReplicaState | None:
        """What a recovery needs to know about this replica; None if it has no usable log."""
        replica = self.replica
        if replica is None:
            return None
        summary = await replica.summary()
        status = replica.status()
        if replica is not self.replica or not status.configuration.voters:
            return None
        return ReplicaState(
            name=self._own,
            group_id=self.group_id,
            last_term=replica.machine.state.log.last_term,
            last_index=status.last_index,
            commit=status.commit,
            revision=summary.revision,
            keys=summary.keys,
            voters=status.configuration.voters,
            outgoing=status.configuration.outgoing,
            has_leader=bool(status.leader),
        )

    async def recover(self, now_ms: int) -> None:
        """Continue as the only voter of a new group, with everything in the log. Raises ``JournalError``."""
        if self.replica is None or not self._may_start_file_task:
            raise JournalError(f"the replica {self._own} is starting or stopping: try again")
        group_id = recovered_id(self.group_id, now_ms)
        work = self._recreate(self._stop_replica(), group_id, now_ms)
        self._start_file_task(work, "recovering the Raft store")
        await _wait_for(self._file_task)
        recovered = await self.describe()
        if recovered is None or (recovered.group_id, recovered.voters) != (group_id, (self._own,)):
            raise JournalError(
                f"the replica {self._own} could not be rewritten for the recovery: run 'zmesh doctor' on its machine "
                "for the reason"
            )

    async def _recreate(self, replica: RaftReplica | None, group_id: bytes, now_ms: int) -> None:
        """Rewrite the file as a snapshot of a new group, in which this member is the only voter.

        The group id is written before the snapshot. After a crash between the two writes, the replica has no leader,
        and the recovery can be repeated. In the other order, a crash would leave a sole voter that still has the old
        group's id, so the old members would accept its messages.
        """
        if replica is not None:
            await replica.close()
        await _wait_for(self._histories.saving)
        try:
            await self._close_file()
            file = await self._open()
            stored = file.take_stored()
            await in_thread(replay, file.contents.store, stored.first, stored.batches, stored.point.index)
            # The snapshot lies beyond the end of the log, so that it replaces the whole log.
            end = stored.first + count_entries(stored.batches)
            term = stored.batches[-1].term if stored.batches else stored.point.term
            await file.change_group(group_id)
            point = SnapshotPoint(end, term, *Configuration((self._own,)))
            # The revision and the lease counter skip ahead, so that no fencing token is issued twice.
            await file.contents.save(file, point, with_counters_advanced(file.contents.store.freeze(), now_ms))
        finally:
            await self._close_file()
        self._lost_log.is_catching_up = False
        await self._resume()

    async def _close_file(self) -> None:
        if self._file is not None:
            await in_thread(self._file.close)
            self._file = None

    def retire_if_superseded(self, group_id: bytes) -> bool:
        """Set the file aside if a recovery has replaced this replica's group with ``group_id``.

        Returns whether the group was replaced. The new group's leader can then add this node as a new member.
        """
        if not (self.group_id and supersedes(group_id, self.group_id)):
            return False
        self._superseded_by = group_id
        if self._may_start_file_task:
            logger.warning(
                "the Raft store was recovered from another replica, so this node's replica %s is moved aside",
                self._storage,
            )
            retiring = self._delete(self._stop_replica(), self._storage.set_aside)
            self._start_file_task(retiring, "setting the Raft replica aside")
        return True

    # -- time ----------------------------------------------------------------------------------------------------------

    def reconcile(self, now: float) -> None:
        """Advance the current state, and update the incidents. Call this about every 250 ms."""
        if self.replica is not None and self.replica.damage:
            self._mark_damaged(self.replica.damage)
        replica = self.replica
        if replica is not None and self._start_check is not None:
            self._continue_start_check(now, self._start_check, replica)
        elif replica is not None and self._histories.detector.has_begun:
            self._histories.save_if_due(now, replica)
        elif self._damage and now >= self._ask_readmission_at:
            self._ask_all_for_readmission(now)

        if replica is not None:
            if self._lost_log.is_catching_up and replica.machine.has_reached(self._histories.floor):
                self._lost_log.clear()
            if replica.failure:
                reason = f"this node cannot write its replica of the Raft store: {replica.failure}"
                self._incidents.begin(IncidentKind.STRONG_FAILED, source=str(self._storage), reason=reason)
            else:
                self._incidents.end(IncidentKind.STRONG_FAILED, source=str(self._storage))
        self._update_damage_incident()

    def _update_damage_incident(self) -> None:
        is_missing = self._clock() < self._lost_log.report_until
        if self._damage:
            reason = f"this node will not vote until the Raft leader adds it again: {self._damage}. {REMEDY}"
        elif is_missing and self.replica is None:
            reason = (
                "this node has lost its replica of the mesh's Raft store. It will not vote, and will not create a "
                f"second store. {REMEDY}. If no node has a replica, restore a backup, or remove "
                f"{self._storage.founder_marker_path}"
            )
        elif is_missing and self._lost_log.is_catching_up:
            reason = "this node has lost its replica of the Raft store, and will not vote until it has a new one"
        else:
            self._incidents.end(IncidentKind.STRONG_DAMAGED, source=self._incident_source)
            return
        self._incidents.begin(IncidentKind.STRONG_DAMAGED, source=self._incident_source, reason=reason)

    def end_incidents(self) -> None:
        """Leave the reports on this member to its next host."""
        self._incidents.end(IncidentKind.STRONG_DAMAGED, source=self._incident_source)
        self._incidents.end(IncidentKind.STRONG_FAILED, source=str(self._storage))

    # -- the end -------------------------------------------------------------------------------------------------------

    def refuse_work(self) -> None:
        """Start no replica from now on, because the node leaves or releases this member."""
        self._is_leaving = True
        self._histories.stop()

    async def leave(self) -> None:
        """Stop being a member."""
        self.refuse_work()
        replica = self.replica
        self.replica = None
        if replica is not None:
            self._histories.detector.reached(*replica.machine.durable_position)
            await replica.close()
            await self._histories.flush()

    async def close(self) -> None:
        """Close the file for the next start."""
        await self.leave()
        await _wait_for(self._file_task, self._histories.saving)
        if self._file is not None:
            await in_thread(self._file.close)


def _encode_history_request(group_id: bytes) -> bytes:
    """Encode a request for the histories that another member knows.

    On the wire, the request is a pre-vote for term 0. Every zmesh version refuses such a vote, and a member attaches
    its histories to each answer to a vote request.
    """
    return encode_raft(VoteRequest(group_id, term=0, last_index=0, last_term=0, is_pre_vote=True, is_transfer=False))


def _is_history_request(message: RaftMessage) -> bool:
    return isinstance(message, VoteRequest) and not message.term


def _encode_history_answer(group_id: bytes) -> bytes:
    """Encode the refusal that answers ``_encode_history_request``. The histories are attached when it is sent."""
    return encode_raft(VoteAnswer(group_id, term=0, is_granted=False, is_pre_vote=True))


def _floor_of(message: Append | SnapshotPiece) -> RaftLogEnd:
    """Return a position that the leader's log is known to reach, judging by the leader's first message."""
    if isinstance(message, Append):
        return RaftLogEnd(message.term, max(message.commit, message.previous_index))
    return RaftLogEnd(message.term, message.point.index)


async def _wait_for(*tasks: asyncio.Task[None] | None) -> None:
    if running := [task for task in tasks if task is not None and not task.done()]:
        await asyncio.wait(running)
