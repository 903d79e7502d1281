"""Recovers the weak store from a disk that is empty, damaged or rolled back (docs/design/10-shared-state.md).

Keys are divided into *shards*, and ``number`` is always a shard's number. Each of a few nodes, the shard's *replicas*,
has a *copy* of it. An *epoch* is the mesh's agreed list of the nodes that store shards.

Each write is identified by a *dot*: the writer's replica id and a counter. The replica id normally belongs to the disk,
whereas a *fresh* id belongs to one process. The disk's *serial* is a number that grows as the disk changes. The Raft
store has a copy of the serial, so a disk with a lower one is *behind*, and has lost data.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.state.protocol.causal_context import Dot
from zmesh.state.protocol.crdt import SHARDS, Commit, Shard
from zmesh.state.protocol.placement import PlacementCandidate
from zmesh.state.weak.disk import MemoryDisk, ShardsDisk, fresh_replica_id, is_id_of_disk
from zmesh.state.weak.rollback_detection import DiskHistory, IncompleteShards
from zmesh.state.weak.shard_map import ShardMap
from zmesh.state.weak.tables import RESTORED

# The incident about copies that are catching up names this source.
CATCH_UP_SOURCE: Final = "quorums"


class RollbackRecovery:
    """Keeps a node whose disk has lost data from harming the other replicas.

    A virtual machine that is restored from a snapshot has forgotten two things:

    - Writes that it has acknowledged. Its copies are ``incomplete``, and count for no quorum, until they have caught
      up with enough other replicas.
    - Dots that it has used. A dot must never identify two writes, so after a restart each shard is *unverified* until
      another replica has confirmed the last counter. If none can, the shard is written under a fresh replica id.
    """

    def __init__(
        self, own: str, incarnation: int, shard_map: ShardMap, wall_ms: Callable[[], int], incidents: IncidentLog
    ) -> None:
        self._node_id = own
        self._fresh_id = fresh_replica_id(own, incarnation)
        self._shard_map = shard_map
        self._wall_ms = wall_ms
        self._incidents = incidents
        # The empty disk is a placeholder until ``open``.
        self._disk: ShardsDisk = MemoryDisk(own, incarnation)
        # The history stores the serial, and this node's *partners*: the nodes that may have received its writes.
        self._history = DiskHistory(own, self._disk, wall_ms)
        self._is_open = False
        self.incomplete = IncompleteShards(own)
        # Maps each shard that has not been used since the start to whether another copy has been merged into it.
        self.unverified: dict[int, bool] = {}
        # For shards that are written under the fresh replica id, this has the last counter of the disk's replica id.
        self._disk_id_counters: dict[int, int] = {}
        self._is_behind = False  # The disk's serial was outdated, and some shards have not caught up yet.
        self._has_reported_rollback = False

    def open(self, disk: ShardsDisk) -> None:
        """Read what the disk has recorded about its own past."""
        self._disk = disk
        self.incomplete.add(disk.incomplete)
        self._history = DiskHistory(self._node_id, disk, self._wall_ms)
        # Only the partners of earlier runs can know dots that the disk has forgotten.
        self.unverified = dict.fromkeys(range(SHARDS), False) if self._history.former_partners else {}
        self._is_open = True

    def close(self) -> None:
        """Store no further serials, because the disk is about to be closed."""
        self._is_open = False

    def synchronised(self, number: int, node_id: str, *, is_projected: bool) -> None:
        """Record that this node's copy of a shard has merged the copy of ``node_id``.

        If ``is_projected`` is true, only a part of that copy was merged, including this node's own writes. That
        confirms the last counter, but does not make an incomplete shard complete.
        """
        if number in self.unverified:
            self.unverified[number] = True
        if not is_projected:
            self.incomplete.synchronised(number, node_id)

    def check_rollback(self, shard: Shard) -> None:
        """Report a rollback, once, if another node knew dots of this node that the disk lacks."""
        if shard.was_rolled_back and not self._has_reported_rollback:
            self._report_rollback()

    def _report_rollback(self) -> None:
        self._has_reported_rollback = True
        reason = (
            "this node's files are out of date, as after a virtual machine is rolled back to a snapshot: the lost "
            "shared state is being fetched from other nodes. In future, restore backups made by 'zmesh state backup' "
            "instead"
        )
        self._incidents.report(IncidentKind.DISK_SET_BACK, source="", reason=reason)

    # -- acknowledged writes -------------------------------------------------------------------------------------------

    def check_serial(self, published_serial: int) -> None:
        """Compare the disk's serial with the Raft store's. Call this once, before the first epoch."""
        self._history.record_published_serial(published_serial)
        if self._history.is_behind(published_serial):
            self._is_behind = True
            self.incomplete.add(range(SHARDS))

    async def store_new_serial(self) -> int | None:
        """Store a new serial on the disk, and return it, or None if that is not possible now.

        A disk that is behind keeps its serial, so that a restart finds it behind again.
        """
        if self._is_behind or not self._is_open:
            return None
        return await self._history.store_new_serial()

    @property
    def is_catching_up(self) -> bool:
        """Whether copies lack writes that this node has acknowledged, and that other nodes may still have.

        A copy that was restored together with the Raft store does not count: it is all that is left of its mesh.
        """
        # The disk stores why each shard is incomplete. ``RESTORED`` means that it comes from a backup.
        return self._is_behind or any(self._disk.incomplete.get(number) != RESTORED for number in self.incomplete)

    def mark_caught_up(self, numbers: Iterable[int]) -> bool:
        """Let these incomplete shards count for quorums again, if they have caught up. That needs an epoch.

        Returns True if the recovery has just ended, so that no replica is awaited any more.
        """
        incomplete = self.incomplete
        if self._shard_map.epoch is None or not incomplete:
            return False
        groups = self._shard_map.all_quorum_groups()
        for number in numbers:
            if incomplete.mark_complete(number, groups[number]):
                self._disk.mark_complete(number)
        awaited = {node for number in incomplete for node in incomplete.awaited(number, groups[number])}
        if not awaited:
            self._is_behind = False
            self._incidents.end(IncidentKind.DISK_SET_BACK, source=CATCH_UP_SOURCE)
            return True
        if self._is_behind:
            reason = (
                "this node's disk is empty or was rolled back, so it does not count towards QUORUM reads and writes "
                f"until it has caught up with {', '.join(sorted(awaited))}: start those nodes. If one is permanently "
                "lost, start a new node with its name; data that only it had is lost"
            )
            self._incidents.begin(IncidentKind.DISK_SET_BACK, source=CATCH_UP_SOURCE, reason=reason)
        return False

    # -- used dots -----------------------------------------------------------------------------------------------------

    def record_partners(self) -> None:
        """Record on the disk which nodes may receive this node's writes, so that the next start can ask them."""
        self._history.record_partners(self._shard_map.storing_candidates())

    @property
    def former_partners(self) -> list[PlacementCandidate]:
        """The nodes that stored shards during earlier runs of this node."""
        return self._history.former_partners

    def may_absent_node_know_dots(self, number: int) -> bool:
        """Whether a node is down that may be the only one to know some of this node's dots in a shard."""
        shard_map = self._shard_map
        # It is unknown among which nodes the shard was placed in earlier runs, so check each possibility: all that can
        # store shards, those that do so without an epoch, and those that the epoch of a large mesh lists.
        guessed_nodes = shard_map.nodes.choose_without_epoch(shard_map.candidates)
        epoch_nodes = shard_map.live_nodes_of_full_epoch() or guessed_nodes
        return self._history.may_absent_node_know_dots(number, shard_map.candidates, guessed_nodes, epoch_nodes)

    def choose_replica_id(self, number: int, shard: Shard, *, is_replica_down: bool) -> None:
        """Switch an unverified shard to the fresh replica id, unless the stored id's last counter is confirmed.

        ``is_replica_down`` is the result of ``may_absent_node_know_dots`` from before the wait for another copy.
        """
        if number not in self.unverified:
            return
        was_merged = self.unverified.pop(number)
        is_unanswered = not was_merged and not self._shard_map.is_alone(number)
        is_counter_uncertain = is_replica_down or is_unanswered
        # Fresh ids are rate-limited, because replicas must remember each one forever.
        if is_counter_uncertain and self._history.may_use_fresh_id:
            self._disk_id_counters[number] = shard.last_counter
            shard.continue_as(Dot(self._fresh_id, 0))

    def counter_to_store(self, number: int, last_counter: int) -> int:
        """Return the counter to store for a shard, which must belong to the disk's replica id, not the fresh id."""
        return self._disk_id_counters.get(number, last_counter)

    def has_stored_writes(self, number: int, shard: Shard, replica_id: str) -> bool:
        """Whether ``shard`` contains every write that this node has stored under ``replica_id``, one of its own ids.

        Writes can be missing if this node has dropped its copy of the shard since then.
        """
        if replica_id == self._disk.replica_id:
            return shard.context.vector.get(replica_id, 0) >= self.counter_to_store(number, shard.last_counter)
        # Writes under an earlier fresh id are all here if this is still the copy that was loaded from the disk.
        return not is_id_of_disk(replica_id) and shard is self._disk.shards.get(number)

    def with_counter_of_disk_id(self, number: int, commit: Commit) -> Commit:
        """A commit with the counter of the disk's replica id, from which the next start continues."""
        if number not in self._disk_id_counters:
            return commit
        # The fresh id's counter began at 0. Once it has advanced, the id counts against the rate limit.
        if commit.last_counter:
            self._history.record_fresh_id_use()

        # If other nodes have sent writes of the disk's replica id beyond its stored counter, the disk was rolled back.
        known = commit.context.last_of(self._disk.replica_id)
        if known > self._disk_id_counters[number]:
            self._disk_id_counters[number] = known
            self._report_rollback()
        return commit._replace(last_counter=self._disk_id_counters[number])
