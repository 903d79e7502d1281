"""Gives up CAUSAL writes that were announced, and then lost with their writer (docs/design/10-shared-state.md).

A CAUSAL read waits for every write in the node's causal history. A writer can announce a write and then crash before
any replica has stored it, and such reads would then fail forever. To *give up* a write means to record that nobody
should wait for it any more.

A write is identified by its *dot*: the writer's replica id and a counter. ``number`` is always a shard's number. A
*replica id* is the name under which a node writes, and a node may have used several. A shard's *replicas* are the nodes
that store it.

A write that never arrives passes through these stages:

1. It is *missing*: the causal history has it, but this node's copy of the shard does not. That is normal for a moment.
2. It is *late* if it is still missing at the next check. This node tells the writer and the replicas about it.
3. It is *overdue* after ``OVERDUE_S``, and is reported as an incident.

A late write is given up as soon as no running node has it, and no absent node can be expected to return with it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import cache
from itertools import chain, count
from typing import Final, NamedTuple

import msgspec

from zmesh.base.incidents import IncidentKind
from zmesh.base.model import RESERVED_KEYS, NodeStatus
from zmesh.base.process.tasks import Tasks
from zmesh.base.records import NodeRecord
from zmesh.messaging.runtime import NodeRuntime
from zmesh.registry.registry import Registry
from zmesh.security.crypto.certificates import is_ephemeral
from zmesh.security.policy.enforcer import machine_of
from zmesh.state.causal_history import CausalAnnouncer, CausalPast
from zmesh.state.protocol.causal_context import CausalContext, Dot
from zmesh.state.protocol.crdt import MAX_SUM, Count, ItemKind, Shard, shard_of
from zmesh.state.protocol.placement import PlacementCandidate, replicas_in
from zmesh.state.weak.disk import is_id_of_disk, writer_of
from zmesh.state.weak.store import WeakStore
from zmesh.state.weak.usage import WHOLE_SHARD

# While a write may be missing, the shards are checked at this interval.
CHECK_S: Final = 0.5
# A write that is missing for this long is reported as an incident, just before the first read would time out.
OVERDUE_S: Final = 4.0
# A writer without a disk has this long to return before its missing writes are given up.
LOST_WRITE_S: Final = 30.0
# A writer advances its counter past its lost writes, but not beyond this value, or it could run out of counters.
MAX_SKIPPED: Final = MAX_SUM // 2


class LossRecord(NamedTuple):
    """The range of one writer's counters that was given up. With ``last=9, survived=6``, writes 7 to 9 are lost."""

    last: Count = 0
    survived: Count = 0


@cache
def key_of_losses(number: int) -> str:
    """The reserved key that has a shard's loss records, as a map by replica id. It lies in that same shard."""
    keys = (f"{RESERVED_KEYS}lost/{suffix}" for suffix in count())
    return next(key for key in keys if shard_of(key) == number)


def _loss_of(number: int, shard: Shard, replica_id: str) -> LossRecord:
    """Return the latest loss record of a writer, or an empty range if none of its writes was given up."""
    latest = LossRecord()
    for item in shard.part(key_of_losses(number), ItemKind.MAP, replica_id.encode()).values():
        if isinstance(item.value, bytes):
            with suppress(msgspec.DecodeError):
                latest = max(latest, msgspec.msgpack.decode(item.value, type=LossRecord))
    return latest


def missing_writes(number: int, shard: Shard, seen: Mapping[str, int]) -> dict[str, int]:
    """Return the entries of a version vector for which a copy lacks a write that has not been given up.

    ``seen`` has the highest announced counter of each writer. Suppose that it is 10, and that 7 to 9 were given up. A
    copy with the writes 1 to 6 and 10 then lacks nothing, whereas one without 6 or without 10 does.
    """
    missing = {}
    for replica_id, counter in seen.items():
        complete_up_to = shard.context.vector.get(replica_id, 0)
        if complete_up_to < counter:
            loss = _loss_of(number, shard, replica_id)
            # Only the lost range is excused. The copy must have the writes before that range, and those after it.
            lacks_earlier_write = complete_up_to < loss.survived
            if lacks_earlier_write or _last_missing(shard, Dot(replica_id, counter)) > loss.last:
                missing[replica_id] = counter
    return missing


def _last_missing(shard: Shard, awaited: Dot) -> int:
    """The highest counter, up to that of ``awaited``, that a copy lacks. The copy must lack one."""
    # The cloud has the ranges of counters that have arrived out of order.
    for first, last in shard.context.cloud.get(awaited.replica_id, ()):
        if first <= awaited.counter <= last:
            return first - 1
    return awaited.counter


def skip_lost_dots(number: int, shard: Shard) -> None:
    """Keep this node from reusing dots that were given up, because readers would not wait for such writes."""
    _skip_to(shard, _loss_of(number, shard, shard.replica_id).last)


def _skip_to(shard: Shard, counter: int) -> None:
    """Advance this node's own counter to ``counter``, and mark the skipped dots as seen."""
    if shard.last_counter < counter <= MAX_SKIPPED:
        skipped = CausalContext(cloud={shard.replica_id: [(shard.last_counter + 1, counter)]})
        shard.continue_as(Dot(shard.replica_id, counter))
        shard.join_context(skipped)


def _has_disk(record: NodeRecord) -> bool:
    return not record.client and not is_ephemeral(record.certificate)


class _AwaitedWrite(msgspec.Struct):
    """A writer's missing write: since when it is missing, and when to tell other nodes about it next."""

    counter: int
    since: float
    remind_at: float


class LostWrites:
    """Watches the writes that are in the causal history, but not in this node's copies.

    A node that misses a write tells the shard's replicas and the writer. A running writer with a disk knows whether it
    has the write, so it decides by itself. For a stopped one, a sibling decides once its file is merged. For all other
    writers, a replica decides. The decision is a ``LossRecord`` in the shard, which is replicated like any value. It
    deletes nothing: a write that does return is still merged.
    """

    def __init__(
        self,
        runtime: NodeRuntime,
        registry: Registry,
        store: WeakStore,
        past: CausalPast,
        announcer: CausalAnnouncer,
        forget_after_s: float,
    ) -> None:
        self._own = runtime.node_id
        self._clock = runtime.clock
        self._incidents = runtime.incidents
        self._table = registry.table
        self._members = registry.table.nodes
        self._store = store
        # The causal history has a *version vector* for each shard: the highest counter seen, by replica id.
        self._past = past
        self._announcer = announcer
        self._absences = _Absences(runtime.clock, registry, store, forget_after_s)
        self._tasks = Tasks(runtime.incidents)
        self._watching: asyncio.Task[None] | None = None
        self._is_closed = False
        # The awaited writes are indexed by the number of the watched shard, and then by replica id.
        self._awaited: dict[int, dict[str, _AwaitedWrite]] = {}
        announcer.on_received.append(self.watch)

    def watch(self, numbers: Iterable[int]) -> None:
        """Check these shards until none of their writes is missing."""
        for number in numbers:
            self._awaited.setdefault(number, {})
        if self._watching is None and not self._is_closed:
            self._watching = self._tasks.supervise("search for lost writes", self._watch_loop)

    async def close(self) -> None:
        self._is_closed = True
        await self._tasks.close()

    async def _watch_loop(self) -> None:
        while self._awaited:
            await asyncio.sleep(CHECK_S)
            late_by_shard = {}
            for number in list(self._awaited):
                late = self._update_awaited(number)
                if late:
                    late_by_shard[number] = late
            await asyncio.gather(*(self._give_up_if_lost(number, late) for number, late in late_by_shard.items()))
            self._report_overdue()
        self._watching = None

    # -- finding missing writes ----------------------------------------------------------------------------------------

    def _missing(self, number: int) -> dict[str, int]:
        """The missing writes that concern this node as a replica, as a reader, or as their writer."""
        seen = self._past.vectors.get(number, {})
        copy = self._store.copies.get(number)
        use = self._store.uses[number]
        if copy is not None and (copy.is_replica or use.is_following(WHOLE_SHARD)):
            return missing_writes(number, copy.shard, seen)
        return self._own_writes_in_doubt(number, seen)

    def _own_writes_in_doubt(self, number: int, seen: Mapping[str, int]) -> dict[str, int]:
        """The announced writes of this node and its merged siblings that a crash may have undone."""
        # The state machine of the replication protocol is None while the store is closed.
        protocol = self._store.replicator.machine
        last_write = protocol.last_dot(number) if protocol is not None else None
        own_writes = {replica_id: counter for replica_id, counter in seen.items() if self._speaks_for(replica_id)}
        # If the node's write counter has reached the announced one, no crash has undone writes under that replica id.
        if last_write is not None and own_writes.get(last_write.replica_id, 0) <= last_write.counter:
            own_writes.pop(last_write.replica_id, None)
        return own_writes

    def _is_own(self, replica_id: str) -> bool:
        """Whether only this node has written under an id. Nodes without a disk pass their ids on."""
        return writer_of(replica_id) == self._own and _has_disk(self._members[self._own].record)

    def _speaks_for(self, replica_id: str) -> bool:
        """Whether the writer is this node, or a stopped one whose file is merged."""
        writer = writer_of(replica_id)
        is_merged = writer in self._store.merged_nodes and not self._store.shard_map.nodes.is_up(writer)
        return is_merged or self._is_own(replica_id)

    def _update_awaited(self, number: int) -> list[Dot]:
        """Update a shard's awaited writes, and return the late ones. A shard that lacks none is no longer watched.

        One write is awaited per writer. If write 5 was missing at the last check, and 8 is announced since, 5 is late
        and stays the awaited one. Once 5 arrives, the wait for 8 begins, so a busy writer does not look overdue.
        """
        now = self._clock()
        awaited_before = self._awaited.pop(number)
        counters_before = {replica_id: awaited.counter for replica_id, awaited in awaited_before.items()}
        copy = self._store.copies.get(number)
        not_arrived = counters_before if copy is None else missing_writes(number, copy.shard, counters_before)

        missing_now = self._missing(number)
        late = {replica_id: counter for replica_id, counter in not_arrived.items() if replica_id in missing_now}
        awaited_now = {}
        for replica_id, counter in missing_now.items():
            if replica_id in late:
                awaited_now[replica_id] = awaited_before[replica_id]
            else:
                awaited_now[replica_id] = _AwaitedWrite(counter, since=now, remind_at=now)
        if awaited_now:
            self._awaited[number] = awaited_now
        return [Dot(replica_id, counter) for replica_id, counter in late.items()]

    def _report_overdue(self) -> None:
        # ``since`` is set by the first check, when the write may already have been missing for ``CHECK_S``.
        overdue = {
            writer_of(replica_id): number
            for number, writes in self._awaited.items()
            for replica_id, awaited in writes.items()
            if self._clock() - awaited.since >= OVERDUE_S - CHECK_S
        }
        for writer in self._incidents.sources(IncidentKind.CAUSAL_WRITE_MISSING):
            if writer not in overdue:
                self._incidents.end(IncidentKind.CAUSAL_WRITE_MISSING, source=writer)
        for writer, number in overdue.items():
            nodes = ", ".join(dict.fromkeys((writer, *self._absences.absent_replicas(number))))
            reason = (
                f"CAUSAL reads and writes of some keys wait for a write of {writer} that has not arrived: start or "
                f"reconnect {nodes}, or run 'zmesh forget' for a machine that is gone for good"
            )
            self._incidents.begin(IncidentKind.CAUSAL_WRITE_MISSING, source=writer, reason=reason, is_quiet=True)

    # -- deciding that a write is lost ---------------------------------------------------------------------------------

    async def _give_up_if_lost(self, number: int, late: list[Dot]) -> None:
        """Give up the late writes that this node may decide about, unless a node that is up still has them."""
        store = self._store
        self._remind(number, late)
        candidates = [dot for dot in late if self._may_give_up(number, dot.replica_id)]
        if not candidates:
            return

        # Fetch everything from the nodes that could have the writes. If those nodes change meanwhile, try again later.
        use = store.uses[number]
        await store.readable(use)
        holders = self._holders(number, candidates)
        is_merged = await store.replicator.confirm_merged(number, holders)
        if not is_merged or holders != self._holders(number, candidates):
            return

        shard = store.shard(use)
        still_missing = missing_writes(number, shard, {dot.replica_id: dot.counter for dot in candidates})
        for replica_id, counter in still_missing.items():
            if self._may_give_up(number, replica_id):
                self._give_up(number, shard, Dot(replica_id, counter))

    def _holders(self, number: int, dots: list[Dot]) -> list[str]:
        """The other nodes that are up and could have these writes: their writers, and the shard's replicas."""
        copy = self._store.copies.get(number)
        writers = [writer_of(dot.replica_id) for dot in dots]
        nodes = dict.fromkeys(chain(writers, copy.replicas if copy is not None else ()))
        return [node for node in nodes if node != self._own and self._store.shard_map.nodes.is_up(node)]

    def _remind(self, number: int, late: list[Dot]) -> None:
        """Tell the nodes that can decide, because this node may be the only one that has heard of these writes."""
        writes = self._awaited[number]
        due = [dot for dot in late if writes[dot.replica_id].remind_at <= self._clock()]
        if not due:
            return
        for dot in due:
            writes[dot.replica_id].remind_at = self._clock() + OVERDUE_S
        for node in dict.fromkeys(chain(self._holders(number, due), *map(self._siblings_of_absent_writer, due))):
            self._announcer.send(node, {number: {dot.replica_id: dot.counter for dot in due}})

    def _siblings_of_absent_writer(self, dot: Dot) -> list[str]:
        is_up = self._store.shard_map.nodes.is_up
        writer = writer_of(dot.replica_id)
        if is_up(writer):
            return []
        siblings = filter(is_up, self._table.nodes_named(machine_of(writer)))
        return [node for node in siblings if node != self._own and self._members[node].record.revives_siblings]

    def _may_give_up(self, number: int, replica_id: str) -> bool:
        """Whether this node gives up a write if none of the nodes that are up has it."""
        if self._is_own(replica_id):
            return self._may_give_up_own_write(number, replica_id)
        if self._speaks_for(replica_id):
            return not self._absences.absent_replicas(number)

        # Only a replica decides about another node's write, and only if no node can return with that write.
        copy = self._store.copies.get(number)
        if copy is None or not copy.is_replica:
            return False
        missing_since = self._awaited[number][replica_id].since
        return self._absences.is_writer_gone(replica_id, missing_since) and not self._absences.absent_replicas(number)

    def _may_give_up_own_write(self, number: int, replica_id: str) -> bool:
        copy = self._store.copies.get(number)
        protocol = self._store.replicator.machine
        if protocol is None or copy is None:
            return True  # The caller opens the copy, and asks again.
        if self._store.replicator.replica_ids.has_stored_writes(number, copy.shard, replica_id):
            return True  # A write that never reached its writer's disk was never sent, so no absent replica has it.
        if protocol.is_ephemeral:
            return False  # This node could not open its disk, and that disk may have the write.
        return not self._absences.absent_replicas(number)

    def _give_up(self, number: int, shard: Shard, dot: Dot) -> None:
        """Record a writer's missing writes up to ``dot`` as lost, wake the waiting reads, and report the loss."""
        store = self._store
        last = max(_last_missing(shard, dot), _loss_of(number, shard, dot.replica_id).last)
        record = LossRecord(last, survived=shard.context.vector.get(dot.replica_id, 0))
        key = key_of_losses(number)
        if dot.replica_id == shard.replica_id:
            _skip_to(shard, last)
        if store.access_check.may_replicate(self._own):
            shard.put(key, ItemKind.MAP, dot.replica_id.encode(), msgspec.msgpack.encode(record), store.stamp())
        elif self._speaks_for(dot.replica_id) and not self._absences.absent_replicas(number) and last <= MAX_SKIPPED:
            # The policy does not let this node write the record, but a machine may declare its own writes removed.
            shard.join_context(CausalContext({dot.replica_id: last}))
        store.wrote(store.uses[number], key)
        store.replicator.wake_waiters()

        if not missing_writes(number, shard, {dot.replica_id: dot.counter}):
            del self._awaited[number][dot.replica_id]
            writer = writer_of(dot.replica_id)
            reason = (
                f"the last CAUSAL writes of {writer} were lost before a replica had stored them, so their keys keep "
                "the earlier values: write them again"
            )
            self._incidents.report(IncidentKind.CAUSAL_WRITE_LOST, source=writer, reason=reason)


class _Absences:
    """Judges whether a node may still return with a write that no running node has."""

    def __init__(self, clock: Callable[[], float], registry: Registry, store: WeakStore, forget_after_s: float) -> None:
        self._clock = clock
        self._members = registry.table.nodes
        self._store = store
        # A member that went down just before this node started may be missing from the member list. From this time on,
        # the mesh would have forgotten such a member anyway, so a node that is not listed counts as gone for good.
        self._member_list_trusted_at = self._clock() + forget_after_s
        self._dead_since: dict[str, float] = {}
        registry.table.on_change.append(self._member_changed)

    def _member_changed(self, node_id: str) -> None:
        node = self._members.get(node_id)
        if node is not None and node.liveness is NodeStatus.DISCONNECTED:
            self._dead_since.setdefault(node_id, self._clock())
        else:
            self._dead_since.pop(node_id, None)

    def is_writer_gone(self, replica_id: str, missing_since: float) -> bool:
        """Whether a write can no longer be expected from its writer.

        A member with a disk may always return with the write, unless it was expelled. Others get ``LOST_WRITE_S``.
        """
        now = self._clock()
        writer = writer_of(replica_id)
        node = self._members.get(writer)
        is_long_missing = now - missing_since >= LOST_WRITE_S
        if node is None:
            may_return_with_disk = now < self._member_list_trusted_at and is_id_of_disk(replica_id)
            return is_long_missing and not may_return_with_disk
        if node.is_expelled:
            return True
        if _has_disk(node.record):
            return False
        if node.has_left or node.liveness is NodeStatus.ACTIVE:
            # The write is from an earlier process, or from an unknown node to which this one has passed its id.
            return is_long_missing
        if node.liveness is not NodeStatus.DISCONNECTED:
            return False  # The writer is only suspected, and may answer again.
        dead_since = self._dead_since.setdefault(writer, now)
        return now - dead_since >= LOST_WRITE_S

    def absent_replicas(self, number: int) -> list[str]:
        """The nodes that are down, and that may return with writes to a shard that no other replica has got."""
        shard_map = self._store.shard_map
        absent = self._absent_nodes_with_disks()
        replica_groups = shard_map.quorum_groups(number)
        if absent and shard_map.epoch is None:
            # Until the mesh has agreed on a placement (an *epoch*), the shard map uses only nodes that are up. So work
            # out where the shard would be if the absent nodes were up too.
            replicas_by_shard = replicas_in((*shard_map.candidates, *absent.values()))
            replica_groups = [replicas_by_shard[number]]
        return [node for node in chain(*replica_groups) if node in absent and node not in self._store.merged_nodes]

    def _absent_nodes_with_disks(self) -> dict[str, PlacementCandidate]:
        """Return the nodes that are down and may return with their disks, by name."""
        shard_map = self._store.shard_map
        absent = {
            name: PlacementCandidate(name, node.record.zone)
            for name, node in self._members.items()
            if not shard_map.nodes.is_up(name) and not node.has_left and _has_disk(node.record)
        }
        if self._clock() < self._member_list_trusted_at:
            # Add the nodes that are known to have stored shards, but that this process has never met.
            storing = shard_map.epoch.nodes if shard_map.epoch else self._store.replicator.replica_ids.former_partners
            absent |= {candidate.node: candidate for candidate in storing if candidate.node not in self._members}
        return absent
