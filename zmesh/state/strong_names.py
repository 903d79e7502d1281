"""Makes one name one key, although STRONG and the other levels use different stores (docs/design/10-shared-state.md).

A name is *strong* while the weak store has a *marker* for it, and the Raft store has a value:

| marker | value in the Raft store | a STRONG read returns | any other read returns          |
|--------|-------------------------|-----------------------|---------------------------------|
| yes    | yes                     | that value            | that value                      |
| yes    | no                      | the weak value        | the weak value                  |
| no     | yes                     | that value            | the weak value                  |
| no     | no                      | the weak value        | the weak value                  |

The third row is a key of ``state.strong()``, or a value from before storage format 15.

No transaction spans both stores, so the order of the steps keeps the name whole if a writer fails between them:

1. A marker is written and replicated *before* its value, and removed *after* it. By itself it hides nothing.
2. An operation removes only the items that it had seen before it went to the Raft store. A write that makes a name
   strong adds another marker afterwards, which a concurrent deletion therefore leaves in place.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Final

from zmesh.base.model import ConsistencyLevel, DistributedState
from zmesh.errors import (
    ConcurrentWrites,
    JournalError,
    LockLost,
    MessageTooLarge,
    MinorityPartition,
    Refused,
    StoreFull,
)
from zmesh.security.crypto.sealing import MAGIC, SIGNATURE_BYTES, is_sealed
from zmesh.state.api.basis import REVISION, Basis
from zmesh.state.api.retries import Conflict, RetryQueue
from zmesh.state.api.timeouts import TIMEOUT_S
from zmesh.state.consistency import Eventual, Level, Quorum, Strong
from zmesh.state.markers import KeyIsStrong, Markers, readers_in
from zmesh.state.protocol import crdt_values
from zmesh.state.protocol.crdt import CrdtItem, Shard
from zmesh.state.protocol.kv_store import Compare, CompareTarget, KeyValue, Relation
from zmesh.state.protocol.placement import QuorumTally
from zmesh.state.sealed_values import SealedValues, readers_of
from zmesh.state.versioned import Versioned, data_of
from zmesh.state.weak.store import WeakStore

# A write waits this long for replicas to store its marker. STRONG needs only the voters, so it then continues anyway.
REPLICATE_MARKER_S: Final = 1.0
# A marker of this age that has no value is left from a failed write or deletion, so a reader removes it.
ABANDONED_AFTER_MS: Final = 60_000
# Every sealed value sorts between ``MAGIC`` and these bytes.
AFTER_SEALED_VALUES: Final = MAGIC + b"\xff" * (SIGNATURE_BYTES + 1)
# After these errors, a write has certainly not taken effect.
REFUSALS: Final = (LockLost, MessageTooLarge, Refused, StoreFull)


class StrongNames:
    """The ``Level`` STRONG, and the continuation of any other level's operation that has raised ``KeyIsStrong``."""

    def __init__(
        self,
        store: WeakStore,
        markers: Markers,
        versioned: Versioned,
        sealed: SealedValues,
        eventual: Eventual,
        quorum: Quorum,
        strong: Strong,
        turns: RetryQueue,
    ) -> None:
        self._store = store
        self._versioned = versioned
        self._sealed = sealed
        self._eventual = eventual
        self._quorum = quorum
        self._strong = strong
        self._turns = turns
        self._clock = asyncio.get_running_loop().time
        self.markers = markers

    def _local_copy(self, key: str) -> Shard:
        return self._store.shard(self._store.use_of(key))

    # -- reading -------------------------------------------------------------------------------------------------------

    async def get(self, key: str, timeout_s: float) -> DistributedState | None:
        """See ``Level``."""
        found = await self._strong.get(key, timeout_s)
        if found is not None:
            return found
        try:
            found = await self._eventual.get(key, timeout_s)
        except KeyIsStrong:
            found = await self.get_marked(key, timeout_s)
        if found is not None:
            # The reader has asked for STRONG, so writing this state back must be STRONG too.
            found.consistency_level = ConsistencyLevel.STRONG
        return found

    async def get_strong(self, key: str, timeout_s: float) -> DistributedState | None:
        """Read a key's value in the Raft store, even if it has no marker."""
        return await self._strong.get(key, timeout_s)

    async def get_weak(self, key: str, timeout_s: float) -> DistributedState | None:
        """Read a key's value in the weak store, even if it has a marker."""
        try:
            return await self._eventual.get(key, timeout_s)
        except KeyIsStrong:
            return next(reversed(self._versioned.stored(self._local_copy(key), key)), None)

    async def get_marked(self, key: str, timeout_s: float) -> DistributedState | None:
        """Read a key that has a marker."""
        return next(reversed(await self.siblings_of_marked(key, timeout_s)), None)

    async def siblings_of_marked(self, key: str, timeout_s: float) -> list[DistributedState]:
        """Read all values of a key that has a marker, the latest last."""
        markers = self.markers.of(key)
        # These are read first, because a write that makes the name strong meanwhile would remove them.
        weak_values = self._versioned.stored(self._local_copy(key), key)
        found = await self._strong.get(key, timeout_s)
        if found is not None:
            return [*self._crossed_updates(key, {}), found]
        self._remove_abandoned(key, markers)
        return weak_values

    def _crossed_updates(self, key: str, seen: dict[str, int]) -> list[DistributedState]:
        """Return the updates that nodes have made in the weak store before a marker reached them, except ``seen``."""
        clock = dict(seen)
        for marker in self.markers.of(key):
            for dot in marker.clock:
                clock[dot.replica_id] = max(dot.counter, clock.get(dot.replica_id, 0))
        return self._versioned.updates_unseen_by(self._local_copy(key), key, clock)

    def _remove_abandoned(self, key: str, markers: list[CrdtItem]) -> None:
        """Remove old markers that have no value, so that the name is available without the Raft store again."""
        cutoff_ms = self._store.ttls.now_ms() - ABANDONED_AFTER_MS
        abandoned = [marker for marker in markers if crdt_values.milliseconds_of(marker.stamp) < cutoff_ms]
        if abandoned and self._store.access_check.may_write(key):
            self.markers.discard(key, abandoned)

    async def revisions(self, keys: Iterable[str]) -> dict[str, int | None]:
        """Return the revision of each marked key among ``keys``: 0 if it has no value, or None if that is unknown."""
        marked = [key for key in keys if self.markers.of(key)]
        return dict(zip(marked, await asyncio.gather(*map(self._revision, marked)), strict=True))

    async def _revision(self, key: str) -> int | None:
        try:
            item = await self._strong.item(key, TIMEOUT_S)
        except MinorityPartition, Refused:
            return None
        return 0 if item is None else item.mod_revision

    # -- writing -------------------------------------------------------------------------------------------------------

    async def put_marked(
        self, level: Level, state: DistributedState, basis: Basis, ttl_s: float | None, timeout_s: float
    ) -> DistributedState:
        """Write a key that has a marker: at STRONG if the name is strong, and otherwise at ``level``."""
        key = state.state_id
        while self._store.access_check.may_read(key):
            markers = self.markers.of(key)
            if await self._strong.item(key, timeout_s) is not None:
                break
            self.markers.remove(key, markers)
            with suppress(KeyIsStrong):
                return await level.put(state, basis, ttl_s, timeout_s)
        return await self.put(state, basis, ttl_s, timeout_s)

    async def put(
        self, state: DistributedState, basis: Basis, ttl_s: float | None, timeout_s: float
    ) -> DistributedState:
        """See ``Level``.

        The write is prepared from the key's previous value, and again if that has changed in a way that matters. The
        store cannot be left to refuse plain text for a sealed key, because it logs a command before it evaluates it.
        """
        key = state.state_id
        # Only an update that expects no value in the Raft store depends on the weak values.
        await self._eventual.readable_copy(key, timeout_s, is_overwrite=basis.revision != 0)
        attempt = partial(self._attempt, state, basis, ttl_s, timeout_s)
        conflicts = 0
        while True:
            # Writes that need a new marker, or have failed once, take turns. In a burst they would disturb each other.
            if conflicts or ttl_s is not None or not self.markers.of(key):
                outcome = await self._turns.run(Conflict(reads=(key,), writes=(key,), duration_s=0.0), attempt)
            else:
                outcome = await attempt()
            if not isinstance(outcome, Conflict):
                return outcome
            conflicts += 1
            await self._turns.back_off(conflicts, outcome.duration_s)

    async def _attempt(
        self, state: DistributedState, basis: Basis, ttl_s: float | None, timeout_s: float
    ) -> DistributedState | Conflict:
        """Read the previous value, and write the new one, unless the key has changed in between."""
        key = state.state_id
        began_at = self._clock()
        previous = None
        conditions: tuple[Compare, ...] = ()
        if basis.revision is not None:
            previous = await self._strong.item(key, timeout_s)
            await self._check_update(state, basis, previous, timeout_s)
            conditions = _is_unchanged(key, previous)
        elif self._store.access_check.may_read(key):
            previous = await self._strong.item(key, timeout_s)
            conditions = _is_alike(key, previous)
        written = await self._write(state, previous, conditions, ttl_s, timeout_s)
        return written or Conflict(reads=(key,), writes=(key,), duration_s=self._clock() - began_at)

    async def _check_update(
        self, state: DistributedState, basis: Basis, previous: KeyValue | None, timeout_s: float
    ) -> None:
        """Raise ``ConcurrentWrites`` unless ``basis`` covers the name's values, in whichever store those are."""
        key = state.state_id
        seen = basis.seen or {}
        is_based_on_weak_value = bool(seen) and REVISION not in seen
        if previous is None and not basis.revision:
            shard = self._local_copy(key)
            if not is_based_on_weak_value and (weak_values := self._versioned.stored(shard, key)):
                raise ConcurrentWrites(key, tuple(weak_values))
            if is_based_on_weak_value:
                self._versioned.check_update(shard, state, basis)
        elif is_based_on_weak_value and not await self._is_marked_anywhere(key, timeout_s):
            # The reader could not see the value in the Raft store, which has not joined the name yet.
            self._versioned.check_update(self._local_copy(key), state, basis)
        else:
            crossed = self._crossed_updates(key, seen) if self.markers.of(key) else []
            if crossed or previous is None or previous.mod_revision != basis.revision:
                current = await self._strong.get(key, timeout_s)
                raise ConcurrentWrites(key, tuple(filter(None, (*crossed, current))))

    async def _is_marked_anywhere(self, key: str, timeout_s: float) -> bool:
        """Whether a key has a marker, which may not have reached this node yet."""
        if not self.markers.of(key) and self._has_quorum(key):
            with suppress(KeyIsStrong, ConcurrentWrites):
                await self._quorum.get(key, timeout_s)
        return bool(self.markers.of(key))

    async def _write(
        self,
        state: DistributedState,
        previous: KeyValue | None,
        conditions: tuple[Compare, ...],
        ttl_s: float | None,
        timeout_s: float,
    ) -> DistributedState | None:
        """Write a value and its marker. Returns None if the ``conditions`` do not hold."""
        key = state.state_id
        markers = self.markers.of(key)
        weak_values = crdt_values.siblings(self.markers.items_of(key), self._store.ttls.now_ms())
        earlier_readers = [readers_of(key, data_of(item)) for item in weak_values]
        if previous is not None:
            earlier_readers.append(readers_of(key, previous.value))
        elif not conditions:
            # This node may not read the previous value.
            earlier_readers += map(readers_in, markers)
        data = self._sealed.for_storage(key, state.data, earlier_readers)
        readers = readers_of(key, data)

        is_permanent = previous is not None and not previous.lease and ttl_s is None
        has_right_marker = len(markers) == 1 and not markers[0].expires_ms and readers_in(markers[0]) == readers
        if is_permanent and has_right_marker and not weak_values:
            return await self._strong.write(key, data, state.agent_id, conditions, None, timeout_s)

        first_marker = self.markers.write(key, readers, ttl_s, hides=weak_values, replaces=())
        try:
            await self._replicate_marker(key, timeout_s)
            written = await self._strong.write(key, data, state.agent_id, conditions, ttl_s, timeout_s)
        except REFUSALS:
            self.markers.discard(key, [first_marker])
            raise
        if written is None:
            self.markers.discard(key, [first_marker])
            return None
        self.markers.announce(key, first_marker)
        # The write has succeeded, and the first marker suffices if the disk is full now.
        with suppress(JournalError):
            replaced = [first_marker, *markers, *weak_values]
            self.markers.write(key, readers, ttl_s, hides=weak_values, replaces=replaced)
        return written

    async def _replicate_marker(self, key: str, timeout_s: float) -> None:
        """Wait until a key's new marker would outlast this machine, as far as replicas are available."""
        wait_s = min(REPLICATE_MARKER_S, timeout_s)
        with suppress(TimeoutError, MinorityPartition):
            async with asyncio.timeout(wait_s):
                if self._has_quorum(key):
                    await self._quorum.write_to_majority(self._store.use_of(key), key, REPLICATE_MARKER_S, ())
                else:
                    await self._store.committer.wait_until_committed()

    def _has_quorum(self, key: str) -> bool:
        shard_map = self._store.shard_map
        return QuorumTally(shard_map.quorum_groups(self._store.use_of(key).number)).can_be_done(shard_map.may_answer)

    async def delete(self, key: str, timeout_s: float) -> None:
        """Delete a name in both stores."""
        _, shard = await self._eventual.readable_copy(key, timeout_s)
        markers = self.markers.of(key)
        values = [item for item in shard.items(key).values() if item not in markers]
        await self._strong.delete(key, timeout_s)
        self.markers.remove(key, values)
        self.markers.discard(key, markers)


def _is_unchanged(key: str, previous: KeyValue | None) -> tuple[Compare, ...]:
    """Return the condition that a key has not been written since it was read."""
    # Unlike a version, a revision is not used again when a key is deleted and created anew.
    revision = 0 if previous is None else previous.mod_revision
    return (Compare(key, CompareTarget.MOD_REVISION, Relation.EQUAL, revision),)


def _is_alike(key: str, previous: KeyValue | None) -> tuple[Compare, ...]:
    """Return the conditions under which an overwrite needs the same seal and marker as it does after ``previous``.

    They hold for any other plain value, so that the concurrent overwrites of a key do not make each other repeat.
    """
    if previous is None or is_sealed(previous.value):
        return _is_unchanged(key, previous)
    if previous.value < MAGIC:
        is_plain = Compare(key, CompareTarget.VALUE, Relation.LESS, MAGIC)
    else:
        is_plain = Compare(key, CompareTarget.VALUE, Relation.GREATER, AFTER_SEALED_VALUES)
    if previous.lease:
        return (is_plain,)
    return is_plain, Compare(key, CompareTarget.LEASE, Relation.EQUAL, 0)
