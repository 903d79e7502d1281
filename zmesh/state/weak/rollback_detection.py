"""Detects that the weak store's disk is empty, or was rolled back (docs/design/10-shared-state.md).

A node with such a disk has forgotten writes that it has acknowledged. It has also forgotten *dots* (the unique ids of
its writes), and could use them twice. Its *partners*, the nodes that may have received its writes, can tell it which
dots it has used. If they are down, it writes under a *fresh* replica id, which has no used dots.

``DiskHistory`` finds out whether the disk may have lost data. ``IncompleteShards`` keeps the node's copies out of
quorums until they have caught up. ``recovery.py`` drives both.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, Protocol

import msgspec
from msgspec.structs import replace

from zmesh.state.protocol.anti_entropy_messages import Digest, Message, Push, ReadRequest
from zmesh.state.protocol.placement import PlacementCandidate, majority, replicas_in

# This many partners are remembered, which suffices for 64 shards with 3 replicas each.
MAX_PARTNERS: Final = 192
# A partner that was absent for this many starts of this node counts as permanently gone.
MAX_STARTS_ABSENT: Final = 8
# A shard remembers every replica id forever, so a program that restarts constantly must not take a fresh one each time.
# A node may take about this many in a burst, and then one per ``FRESH_ID_REFILL_MS``.
FRESH_ID_BURST: Final = 16
FRESH_ID_REFILL_MS: Final = 86_400_000

OnDone = Callable[[Exception | None], None]
# A shard has one group of replicas. While it moves, its former replicas are a second group.
ReplicaGroups = Sequence[tuple[str, ...]]


class MarkerDisk(Protocol):
    """Stores a ``DiskMarker`` together with the shards, so that it is rolled back whenever they are."""

    # This is the marker at the time of opening. It is empty if there was none.
    marker: bytes

    def write_marker(self, marker: bytes, on_done: OnDone) -> None:
        """Replace the marker, after all earlier writes."""


class DiskMarker(msgspec.Struct, array_like=True, frozen=True):
    """A few bytes in the weak store's file about the file itself."""

    serial: int = 0  # The serial grows as the file changes. The Raft store has the same value or a lower one.
    # Each partner comes with the number of times that this node has started since it last saw the partner.
    partners: tuple[tuple[PlacementCandidate, int], ...] = ()
    # Fresh replica ids are limited by a token bucket, which is full again at this Unix time.
    fresh_ids_refilled_at_ms: int = 0


class DiskHistory:
    """Reads and updates the ``DiskMarker``.

    Its serial is also written to the Raft store, so a disk with a lower one was rolled back. Its partners are the
    nodes that may know dots of this node.
    """

    def __init__(self, own: str, disk: MarkerDisk, wall_ms: Callable[[], int]) -> None:
        self._node_id = own
        self._disk = disk
        self._wall_ms = wall_ms
        try:
            marker = msgspec.msgpack.decode(disk.marker, type=DiskMarker)
        except msgspec.DecodeError:
            marker = DiskMarker()
        # These are the partners of earlier runs of this node, except for the permanently gone ones.
        self.former_partners = [candidate for candidate, starts in marker.partners if starts < MAX_STARTS_ABSENT]
        aged = tuple((candidate, starts + 1) for candidate, starts in marker.partners if starts < MAX_STARTS_ABSENT)
        self._marker = replace(marker, partners=aged)
        # The Raft store had this serial when the node started.
        self._published_serial = 0
        # A process has one fresh replica id, which counts against the rate limit only once.
        self._has_used_fresh_id = False
        if marker.partners:
            self._store()

    def _store(self, on_done: OnDone = lambda _error: None) -> None:
        self._disk.write_marker(msgspec.msgpack.encode(self._marker), on_done)

    # -- acknowledged writes -------------------------------------------------------------------------------------------

    def record_published_serial(self, published_serial: int) -> None:
        """Remember the serial that the Raft store has for this disk, so that new serials exceed it."""
        self._published_serial = published_serial

    def is_behind(self, published_serial: int) -> bool:
        """Whether the disk is older than it was when it published this serial."""
        return published_serial > self._marker.serial

    async def store_new_serial(self) -> int | None:
        """Write a higher serial to the disk, and return it for publishing. Returns None if the write fails.

        Do not call this while the disk ``is_behind``, because the new serial would hide the rollback.
        """
        serial = max(self._marker.serial, self._published_serial) + 1
        self._marker = replace(self._marker, serial=serial)
        stored: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

        def on_done(error: Exception | None) -> None:
            if not stored.done():
                stored.set_result(error is None)

        self._store(on_done)
        is_stored = await stored
        return serial if is_stored else None

    # -- dots ----------------------------------------------------------------------------------------------------------

    def record_partners(self, candidates: Iterable[PlacementCandidate]) -> None:
        """Remember the nodes that may get this node's writes now."""
        # Each partner maps to the number of starts since it was last seen. With 0, it was seen during this run.
        absences = dict(self._marker.partners)
        new = [
            candidate for candidate in candidates if candidate.node != self._node_id and absences.get(candidate) != 0
        ]
        if not new:
            return
        absences |= dict.fromkeys(new, 0)
        most_recent = sorted(absences, key=lambda partner: absences[partner])[:MAX_PARTNERS]
        self._marker = replace(self._marker, partners=tuple([(partner, absences[partner]) for partner in most_recent]))
        self._store()

    def may_absent_node_know_dots(
        self, shard: int, candidates: Sequence[PlacementCandidate], *subsets: Sequence[PlacementCandidate]
    ) -> bool:
        """Whether an absent node may be the only one to know some of this node's dots in a shard.

        ``candidates`` are the nodes that are up and can store shards. Earlier runs may have chosen the replicas from
        fewer nodes, such as one per machine. ``subsets`` has those selections, and each of them is checked too.
        """
        up = {candidate.node: candidate for candidate in candidates}
        absent_partners = [candidate for candidate in self.former_partners if candidate.node not in up]
        if not absent_partners:
            return False
        for nodes in (candidates, *subsets):
            replicas_if_all_were_up = replicas_in((*nodes, *absent_partners))[shard]
            if any(node not in up for node in replicas_if_all_were_up):
                return True
        return False

    @property
    def may_use_fresh_id(self) -> bool:
        """Whether this process may write under a fresh replica id."""
        if self._has_used_fresh_id:
            return True
        until_refilled_ms = self._marker.fresh_ids_refilled_at_ms - self._wall_ms()
        return until_refilled_ms < FRESH_ID_BURST * FRESH_ID_REFILL_MS

    def record_fresh_id_use(self) -> None:
        """Record that this process has written under its fresh replica id, which counts against the rate limit once."""
        if not self._has_used_fresh_id:
            self._has_used_fresh_id = True
            refilled_at_ms = max(self._marker.fresh_ids_refilled_at_ms, self._wall_ms()) + FRESH_ID_REFILL_MS
            self._marker = replace(self._marker, fresh_ids_refilled_at_ms=refilled_at_ms)
            self._store()


class IncompleteShards:
    """Shards whose copy lacks writes that this node had acknowledged: its file is damaged, restored, older or new.

    Such a copy does not count for quorums until it has been synchronised with enough other replicas that every quorum
    contains at least one of them.
    """

    def __init__(self, own: str) -> None:
        self._node_id = own
        self._shards: dict[int, None] = {}
        # Maps each shard to the nodes that it has synchronised with since the start, even before a rollback is noticed.
        self._synchronised_with: dict[int, dict[str, None]] = {}

    def __contains__(self, shard: int) -> bool:
        return shard in self._shards

    def __iter__(self) -> Iterator[int]:
        return iter(list(self._shards))

    def __bool__(self) -> bool:
        return bool(self._shards)

    def add(self, shards: Iterable[int]) -> None:
        self._shards |= dict.fromkeys(shards)

    def is_accessed_by(self, message: Message) -> bool:
        """Whether a message is a read or a write for an incomplete shard, whose copy must not count for a quorum."""
        return isinstance(message, ReadRequest | Push) and message.shard in self

    def split_digest(self, digest: Digest) -> list[Digest]:
        """Split a digest, which describes this node's copies to a peer, into the complete and the incomplete shards.

        An *epoch* numbers a placement of the shards. A new replica uses a digest's epoch to count the copies that it
        has caught up with. An incomplete copy must not count, so its digest gets the epoch 0, which means none.
        """
        if not self._shards:
            return [digest]
        complete = tuple(described for described in digest.shards if described.shard not in self)
        incomplete = tuple(described for described in digest.shards if described.shard in self)
        parts = (replace(digest, shards=complete), replace(digest, epoch=0, shards=incomplete))
        return [part for part in parts if part.shards] or [digest]

    def synchronised(self, shard: int, node: str) -> None:
        """Record that the copy now has everything that ``node`` had."""
        synchronised_with = self._synchronised_with.setdefault(shard, {})
        # The limit only bounds the memory. An incomplete shard is exempt, because it may be waiting for this very node.
        if len(synchronised_with) < MAX_PARTNERS or shard in self:
            synchronised_with[node] = None

    def awaited(self, shard: int, groups: ReplicaGroups) -> list[str]:
        """Return the unsynchronised replicas of each group that the copy has not yet heard enough from."""
        if not any(self._node_id in group for group in groups):
            return []  # If this node becomes a replica, it gets the shard as any new one does.
        synchronised_with = self._synchronised_with.get(shard, {})
        awaited = dict[str, None]()
        for group in groups:
            others = [node for node in group if node != self._node_id]
            # Any set of this many replicas overlaps with every majority.
            needed = min(len(group) - majority(group) + 1, len(others))
            if sum(node in synchronised_with for node in others) < needed:
                awaited |= {node: None for node in others if node not in synchronised_with}
        return list(awaited)

    def mark_complete(self, shard: int, groups: ReplicaGroups) -> bool:
        """Mark a shard as complete if it has caught up. Returns whether this call has done so."""
        if shard not in self or self.awaited(shard, groups):
            return False
        del self._shards[shard]
        return True
