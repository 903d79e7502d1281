"""Recovers the weak store from a disk that is empty, damaged or rolled back (docs/design/10-shared-state.md).

A virtual machine that is restored from a snapshot has forgotten two things, and each has a class here:

- The writes that it has acknowledged. ``RollbackRecovery`` keeps it out of quorums until it has them again.
- The dots that it has used for its own writes. ``ReplicaIdChooser`` keeps it from using them twice.

``number`` is always a shard's number.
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
    """Keeps this node's copies of shards out of quorums while they lack writes that the node has acknowledged.

    Such shards are in ``incomplete``. The disk itself lists those that were damaged, or restored from a backup. A
    rollback leaves no such trace, so the node keeps a growing number, the *serial*, on the disk and in the Raft store:

    1. The node starts with serial 5 on its disk, but the Raft store has 9. ``check_serial`` lists every shard.
    2. Replication merges the copies of other replicas, and ``mark_caught_up`` takes the shards off the list.
    3. Only then does ``store_new_serial`` store 10. A restart before that finds 5 again, and repeats the recovery.
    """

    def __init__(
        self, own: str, incarnation: int, shard_map: ShardMap, wall_ms: Callable[[], int], incidents: IncidentLog
    ) -> None:
        self._node_id = own
        self._shard_map = shard_map
        self._wall_ms = wall_ms
        self._incidents = incidents
        # The empty disk is a placeholder until ``open``.
        self._disk: ShardsDisk = MemoryDisk(own, incarnation)
        self._history = DiskHistory(own, self._disk, wall_ms)
        self._is_open = False
        self.incomplete = IncompleteShards(own)
        # This is true from step 1 until the end of step 2.
        self._is_serial_outdated = False
        self.replica_ids = ReplicaIdChooser(
            fresh_replica_id(own, incarnation), self._disk, self._history, shard_map, incidents
        )

    def open(self, disk: ShardsDisk) -> None:
        """Read what the disk has recorded about its own past."""
        self._disk = disk
        self.incomplete.add(disk.incomplete)
        self._history = DiskHistory(self._node_id, disk, self._wall_ms)
        self.replica_ids.open(disk, self._history)
        self._is_open = True

    def close(self) -> None:
        """Store no further serials, because the disk is about to be closed."""
        self._is_open = False

    def check_serial(self, published_serial: int) -> None:
        """Compare the disk's serial with the Raft store's. Call this once, before the first epoch."""
        self._history.record_published_serial(published_serial)
        if self._history.is_behind(published_serial):
            self._is_serial_outdated = True
            self.incomplete.add(range(SHARDS))

    async def store_new_serial(self) -> int | None:
        """Store a new serial on the disk, and return it, or None if that is not possible now."""
        if self._is_serial_outdated or not self._is_open:
            return None
        return await self._history.store_new_serial()

    @property
    def has_writes_to_recover(self) -> bool:
        """Whether some shard is incomplete, and other nodes may still have the missing writes.

        A copy that was restored together with the Raft store does not count: it is all that is left of its mesh.
        """
        if self._is_serial_outdated:
            return True
        # The disk stores why each shard is incomplete. ``RESTORED`` means that it comes from a backup.
        return any(self._disk.incomplete.get(number) != RESTORED for number in self.incomplete)

    def mark_caught_up(self, numbers: Iterable[int]) -> bool:
        """Let these incomplete shards count for quorums again, if they have caught up. That needs an epoch.

        Returns True if the recovery has just ended, so that no replica is awaited any more.
        """
        incomplete = self.incomplete
        if self._shard_map.epoch is None or not incomplete:
            return False
        # For each shard, this has its replicas. While the shard moves, its former replicas are a second group.
        groups = self._shard_map.all_quorum_groups()
        for number in numbers:
            if incomplete.mark_complete(number, groups[number]):
                self._disk.mark_complete(number)
        awaited = {node for number in incomplete for node in incomplete.awaited(number, groups[number])}
        if not awaited:
            self._is_serial_outdated = False
            self._incidents.end(IncidentKind.DISK_SET_BACK, source=CATCH_UP_SOURCE)
            return True
        if self._is_serial_outdated:
            reason = (
                "this node's disk is empty or was rolled back, so it does not count towards QUORUM reads and writes "
                f"until it has caught up with {', '.join(sorted(awaited))}: start those nodes. If one is permanently "
                "lost, start a new node with its name; data that only it had is lost"
            )
            self._incidents.begin(IncidentKind.DISK_SET_BACK, source=CATCH_UP_SOURCE, reason=reason)
        return False


class ReplicaIdChooser:
    """Chooses the replica id under which this node writes to each shard, so that no dot identifies two writes.

    A dot is a replica id and a counter. The disk stores both, and a restarted node normally continues with them. But
    suppose that the disk says 40, and the node had reached 50 before a rollback. Other nodes would ignore its next ten
    writes as already seen. So the first user of a shard waits briefly for another node's copy, and calls ``choose``:

    - If a copy was merged, the shard has seen dot 50 and skipped past it. It keeps the disk's id.
    - If a node that may know such dots is down or silent, the shard switches to the *fresh id*. That id belongs to this
      process alone, so it has no used dots. The next start returns to the disk's id.
    """

    def __init__(
        self, fresh_id: str, disk: ShardsDisk, history: DiskHistory, shard_map: ShardMap, incidents: IncidentLog
    ) -> None:
        self._fresh_id = fresh_id
        self._disk = disk
        self._history = history
        self._shard_map = shard_map
        self._incidents = incidents
        # These shards need a call of ``choose`` before their first use.
        self.undecided_shards: set[int] = set()
        # Another node's copy was merged into these shards while they were undecided.
        self._merged_shards: set[int] = set()
        # Each shard that has switched to the fresh id maps to the last counter of the disk's id.
        self._disk_id_counters: dict[int, int] = {}
        self._has_reported_rollback = False

    def open(self, disk: ShardsDisk, history: DiskHistory) -> None:
        self._disk = disk
        self._history = history
        # If this node has always been alone, no other node knows dots that the disk has forgotten.
        self.undecided_shards = set(range(SHARDS)) if history.former_partners else set()
        self._merged_shards = set()

    def record_merge(self, number: int) -> None:
        """Record that a shard has merged all that some other node knows of this node's writes."""
        if number in self.undecided_shards:
            self._merged_shards.add(number)

    def choose(self, number: int, shard: Shard, *, is_replica_down: bool) -> None:
        """Switch an undecided shard to the fresh id, unless other nodes have confirmed the disk's counter.

        ``is_replica_down`` is the result of ``may_absent_node_know_dots`` from before the wait for another copy.
        """
        if number not in self.undecided_shards:
            return
        self.undecided_shards.remove(number)
        is_unanswered = number not in self._merged_shards and not self._shard_map.is_alone(number)
        is_counter_uncertain = is_replica_down or is_unanswered
        # Fresh ids are rate-limited, because replicas must remember each one forever. Beyond the limit, the node takes
        # the risk of keeping the disk's id. That can lose writes, but only if the disk really was rolled back.
        if is_counter_uncertain and self._history.may_use_fresh_id:
            self._disk_id_counters[number] = shard.last_counter
            shard.continue_as(Dot(self._fresh_id, 0))

    # -- partners: the nodes that may have received this node's writes -------------------------------------------------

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
        # store shards, those that do so without an epoch, and those of a *full* epoch (one that has reached its size
        # limit, and so leaves out further nodes).
        guessed_nodes = shard_map.nodes.choose_without_epoch(shard_map.candidates)
        epoch_nodes = shard_map.live_nodes_of_full_epoch() or guessed_nodes
        return self._history.may_absent_node_know_dots(number, shard_map.candidates, guessed_nodes, epoch_nodes)

    # -- the counter on the disk ---------------------------------------------------------------------------------------

    def record_commit(self, number: int, commit: Commit) -> Commit:
        """Learn from a commit which dots are used, and return it for storing, with the counter of the disk's id."""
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

    def counter_to_store(self, number: int, last_counter: int) -> int:
        """Return the counter to store for a shard, which must belong to the disk's replica id, not the fresh id."""
        return self._disk_id_counters.get(number, last_counter)

    def has_stored_writes(self, number: int, shard: Shard, replica_id: str) -> bool:
        """Whether ``shard`` contains every write that this node has stored under ``replica_id``, one of its own ids.

        Writes can be missing if this node has dropped its copy of the shard since then.
        """
        if replica_id == self._disk.replica_id:
            return shard.context.vector.get(replica_id, 0) >= self.counter_to_store(number, shard.last_counter)
        # The id of another disk proves nothing. Writes under the fresh id of an earlier process are all here if this is
        # still the copy that was loaded from the disk.
        return not is_id_of_disk(replica_id) and shard is self._disk.shards.get(number)

    def report_if_rolled_back(self, shard: Shard) -> None:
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
