"""The bytes of ``put`` and ``get`` in the weak store, with vector clocks. Concurrent writes are kept as *siblings*."""

from __future__ import annotations

import enum
import logging
import struct
from collections.abc import Callable, Container, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from zmesh.base.model import ConsistencyLevel, DistributedState
from zmesh.base.public import exported_from
from zmesh.errors import ConcurrentWrites, JournalError, LockLost, MessageTooLarge, MinorityPartition, UsageError
from zmesh.state.api.basis import Basis, TrackedClock, WriteKind, is_replica_id, joined_clocks
from zmesh.state.api.codec import VALUE_BYTES
from zmesh.state.markers import KeyIsStrong, markers_in
from zmesh.state.protocol import crdt_values
from zmesh.state.protocol.causal_context import Dot
from zmesh.state.protocol.crdt import CrdtItem, Shard
from zmesh.state.sealed_values import SealedValues, readers_of
from zmesh.state.weak.disk import writer_of
from zmesh.state.weak.provisional import is_provisional
from zmesh.state.weak.store import WeakStore

logger = logging.getLogger("zmesh.state")

# A stored value begins with the id of the writing agent, its consistency level, and the size of its causal history.
HEAD: Final = struct.Struct(">QBH")
LEVELS: Final = tuple(ConsistencyLevel)
# This bit of the level marks an *update*: the first write that is based on a read.
IS_UPDATE: Final = 0x80
# A node remembers this many warnings about keys, so as not to repeat them.
MAX_WARNINGS: Final = 1024
# A key may have this many concurrent values. Further writes are refused until an agent has read them.
MAX_SIBLINGS: Final = 64
UNMERGED_WARNING: Final = (
    "%r has concurrent values: reads return only the latest, and updates are refused however often they are repeated. "
    "Catch ConcurrentWrites and merge with put(..., seen=error.states), or overwrite the key with put() without seen"
)

Merge = Callable[[Sequence[DistributedState]], bytes]


@exported_from("zmesh")
class Resolution(enum.Enum):
    """How ``get`` resolves concurrent values."""

    LAST_WRITER = "last_writer"
    """A read returns the latest value, by hybrid logical clocks."""
    KEEP_ALL = "keep_all"
    """A read raises ``ConcurrentWrites`` with all the values. Merge them, and write the result."""


Policy = Resolution | Merge


class _Replaced(NamedTuple):
    """The values that a write replaces: those that ``clock`` covers, or all if it is None, and those with ``dots``."""

    clock: dict[str, int] | None
    dots: Sequence[Dot]


_EVERYTHING: Final = _Replaced(None, ())


class Versioned:
    """Reads and writes versioned bytes in this node's copies. ``consistency.py`` builds the levels on this.

    A key without a conflict policy follows three rules:

    - An overwrite replaces all values.
    - An update does so too, but is refused if the key has a value that the writer has not read.
    - A read returns the latest value. If that is an update, the values that it has crossed do not count as read. So
      the next update is refused, and no reader fails.

    Under a policy, a write replaces only the values that its writer has seen or written, and reads apply the policy.
    For example, A, B and C are present. The writer has read A, and wrote B itself, so C stays as a sibling.

    zmesh keeps one entry per replica in a vector clock. A program may add its own, which are called *user entries*.
    """

    def __init__(self, store: WeakStore, sealed: SealedValues) -> None:
        self._store = store
        self._sealed = sealed
        self._policies: dict[str, Policy] = {}
        self._warnings: dict[tuple[str, str], None] = {}

    def set_policy(self, prefix: str, policy: Policy) -> None:
        """Set the policy for all keys with a prefix. If several prefixes match a key, the longest applies."""
        if not isinstance(policy, Resolution) and not callable(policy):
            raise UsageError(
                f"the conflict policy must be a Resolution or a function that merges states, not {policy!r:.80}"
            )
        self._policies[prefix] = policy

    def _policy_of(self, key: str) -> Policy | None:
        fitting = [prefix for prefix in self._policies if key.startswith(prefix)]
        if not fitting:
            return None
        return self._policies[max(fitting, key=len)]

    def _present(self, shard: Shard, key: str) -> list[CrdtItem]:
        return crdt_values.siblings(shard.items(key), self._store.ttls.now_ms())

    def _unmarked(self, shard: Shard, key: str) -> list[CrdtItem]:
        """Like ``_present``, but raises ``KeyIsStrong`` if the key has a marker."""
        items = shard.items(key)
        now_ms = self._store.ttls.now_ms()
        present = crdt_values.siblings(items, now_ms)
        if len(items) > len(present) and markers_in(items, now_ms):
            raise KeyIsStrong
        return present

    # -- writing -------------------------------------------------------------------------------------------------------

    def put(
        self,
        shard: Shard,
        state: DistributedState,
        basis: Basis,
        *,
        ttl_s: float | None = None,
        causes: bytes = b"",
        archive: bytes = b"",
    ) -> DistributedState:
        """Write a value, and return it as stored.

        ``state.vector_clock`` does not count as seen. It only helps to recognize the writer's own earlier values.

        ``causes`` and ``archive`` are the encoded causal history of a CAUSAL value. Raises ``ConcurrentWrites`` if an
        update is outdated, or if ``MAX_SIBLINGS`` values would stay.
        """
        key = state.state_id
        present = self._unmarked(shard, key)
        data = self._sealed.for_storage(key, state.data, [readers_of(key, data_of(item)) for item in present])
        if len(data) > VALUE_BYTES:
            raise MessageTooLarge(f"a value of {len(data)} bytes exceeds the limit of {VALUE_BYTES}")
        replaced = self._replaced_by(shard, state, basis, present)

        level = LEVELS.index(state.consistency_level)
        if basis.kind is WriteKind.UPDATE:
            level |= IS_UPDATE
        blob = HEAD.pack(state.agent_id, level, len(causes)) + causes + data
        use = self._store.use_of(key)
        stamp = self._store.provisional.stamp(use, (key, None), present) or self._store.stamp(use, key)
        expires_ms = self._store.expiry(ttl_s)
        # ``archive`` is the older history that does not fit into the head. It is stored in the item's unused name.
        item = crdt_values.put_versioned(
            shard, key, blob, stamp, seen=replaced.clock, own=replaced.dots, expires_ms=expires_ms, name=archive
        )
        if expires_ms:
            self._store.ttls.start(use.number, key, item, expires_ms)
        if isinstance(state.vector_clock, TrackedClock):
            state.vector_clock.written[writer_of(shard.replica_id), state.agent_id] = item.dot
        self._store.wrote(use, key)
        return self._state_of(key, item)

    def delete(self, shard: Shard, key: str) -> None:
        """Remove everything that a key holds in this copy. Raises ``KeyIsStrong``."""
        self._unmarked(shard, key)
        shard.delete(key)
        self._store.wrote(self._store.use_of(key), key)

    def _replaced_by(self, shard: Shard, state: DistributedState, basis: Basis, present: list[CrdtItem]) -> _Replaced:
        """Return the values that a write replaces. Raises ``ConcurrentWrites`` if it is refused."""
        key = state.state_id
        policy = self._policy_of(key)
        if basis.seen is None:
            # A blind write replaces everything, except siblings that the policy keeps until a reader merges them.
            keeps_siblings = policy is Resolution.KEEP_ALL and len(present) > 1
            if not keeps_siblings:
                return _EVERYTHING
        clock = _limited_to_existing_writes(basis.seen or {}, shard)

        if policy is None and basis.kind is not WriteKind.KEEP_UNSEEN:
            self.check_update(shard, state, basis)
            return _Replaced(clock, list(shard.items(key)))

        own = self._earlier_writes(writer_of(shard.replica_id), state, present)
        if len(_unseen(present, clock, own)) >= MAX_SIBLINGS:
            raise ConcurrentWrites(key, tuple(self.stored(shard, key)))
        return _Replaced(clock, own)

    def check_update(self, shard: Shard, state: DistributedState, basis: Basis) -> None:
        """Raise ``ConcurrentWrites`` if the write of ``state`` is an update, and the key has changed since its read."""
        if basis.kind is not WriteKind.UPDATE or basis.seen is None:
            return
        key = state.state_id
        present = self._present(shard, key)
        if not present and _has_received(shard, basis.seen):
            raise ConcurrentWrites(key, ())  # The value was deleted, or has expired.

        node = writer_of(shard.replica_id)
        # An attempt that has failed for lack of a quorum may have left its value, which the next attempt replaces.
        unread = _unseen(present, basis.seen, _last_write_of(state, node))
        if _may_replace_all(unread, present, basis.seen, node):
            if not all(map(is_provisional, unread)):
                self._warn_once(key, "an update of %r has replaced a write that this node had lost in a restart")
            return

        latest = self._read_without_policy(key, present)
        if not _has_unmerged_values(latest, present, shard):
            raise ConcurrentWrites(key, (latest,))  # The update will succeed after another read.
        self._warn_once(key, UNMERGED_WARNING)
        raise ConcurrentWrites(key, tuple(self.stored(shard, key)))

    def _warn_once(self, key: str, message: str) -> None:
        if (key, message) not in self._warnings:
            if len(self._warnings) >= MAX_WARNINGS:
                del self._warnings[next(iter(self._warnings))]
            self._warnings[key, message] = None
            logger.warning(message, key)

    def _earlier_writes(self, node: str, state: DistributedState, present: list[CrdtItem]) -> list[Dot]:
        """Return the dots of this writer's own earlier values, which a write of ``state`` replaces."""
        clock = state.vector_clock
        if isinstance(clock, TrackedClock) and not clock.is_copy:
            return _last_write_of(state, node)

        # The program has built ``state`` itself, so it replaces what the same agent has written on this node.
        own = [item for item in present if self._has_same_writer(node, state, item)]
        if clock:
            # A merged value bears the id of one agent, but may contain writes that this state has not seen.
            own = [item for item in own if _covers_other_nodes_writes(clock, item, node)]
        return [item.dot for item in own]

    def _has_same_writer(self, node: str, state: DistributedState, item: CrdtItem) -> bool:
        if writer_of(item.dot.replica_id) != node:
            return False
        # Without an agent id, only the user entries can tell writers apart.
        is_identified = bool(state.agent_id) or _is_later_by_user_entries(state.vector_clock, item)
        return is_identified and self._state_of(state.state_id, item).agent_id == state.agent_id

    # -- reading -------------------------------------------------------------------------------------------------------

    def stored(self, shard: Shard, key: str) -> list[DistributedState]:
        """All concurrent values, the latest last, for zmesh's own use."""
        return [self._state_of(key, item) for item in self._present(shard, key)]

    def siblings(self, shard: Shard, key: str) -> list[DistributedState]:
        """Read all concurrent values for a user, the latest last."""
        return [self._state_of(key, item) for item in self._read(shard, key)]

    def _read(self, shard: Shard, key: str) -> list[CrdtItem]:
        """Return a key's values for a user, who may write a default if there is none. Raises ``KeyIsStrong``."""
        present = self._unmarked(shard, key)
        if not present:
            self._store.provisional.record_absent(self._store.use_of(key), (key, None))
        return present

    def get(self, shard: Shard, key: str) -> DistributedState | None:
        """Read a value by the key's policy, and store it if it was merged. Raises ``ConcurrentWrites``."""
        present = self._read(shard, key)
        if not present:
            return None
        if len(present) == 1:
            return self._state_of(key, present[0])
        found = [self._state_of(key, item) for item in present]
        policy = self._policy_of(key)
        if policy is None:
            latest = self._read_without_policy(key, present)
            if _has_unmerged_values(latest, present, shard):
                self._warn_once(key, UNMERGED_WARNING)
            return latest
        latest = found[-1]
        if policy is Resolution.LAST_WRITER:
            # The read has decided the conflict, so a write that is based on it must replace the losers too.
            latest.vector_clock.update(joined_clocks(found))
            return latest
        if isinstance(policy, Resolution):
            raise ConcurrentWrites(key, tuple(found))
        return self._merge(shard, found, policy)

    def _merge(self, shard: Shard, found: list[DistributedState], merge: Merge) -> DistributedState:
        """Merge concurrent values, and store the result if this node may write."""
        latest = found[-1]
        data = merge(list(map(self._sealed.opened, found)))
        if not isinstance(data, bytes):
            raise UsageError(f"the merge function of {latest.state_id!r} must return bytes, not {type(data).__name__}")
        try:
            return self.put(shard, replace(latest, data=data, vector_clock={}), Basis(seen=joined_clocks(found)))
        except JournalError, LockLost, MinorityPartition:
            # A full disk, a lost lock or a suspension stops writes, but no read. The next read merges again.
            latest.vector_clock.update(joined_clocks(found))
            return replace(latest, data=data)

    def _read_without_policy(self, key: str, present: list[CrdtItem]) -> DistributedState:
        """Return the latest value, with a clock that also covers the values that count as read with it."""
        *earlier, latest = present
        state = self._state_of(key, latest)
        if not _is_update(latest):
            # An overwrite was meant to replace the earlier values. A provisional update only seems to be earlier.
            overwritten = [item for item in earlier if not (is_provisional(item) and _is_update(item))]
            state.vector_clock.update(crdt_values.clock_of([latest, *overwritten]))
        return state

    def updates_unseen_by(self, shard: Shard, key: str, clock: dict[str, int]) -> list[DistributedState]:
        """Return the values that are updates, and that ``clock`` does not cover."""
        return [self._state_of(key, item) for item in _unseen(self._present(shard, key), clock) if _is_update(item)]

    def causes_of(self, shard: Shard, key: str) -> list[bytes]:
        """The encoded causal histories of a key's values."""
        found = []
        for item in self._present(shard, key):
            if isinstance(item.value, bytes) and len(item.value) >= HEAD.size:
                _, _, size = HEAD.unpack_from(item.value)
                found.append(item.value[HEAD.size : HEAD.size + size])
        return [causes for causes in found if causes]

    def archives_of(self, shard: Shard, key: str) -> list[bytes]:
        """The older parts of those histories that are too long for a value's head."""
        return [item.name for item in self._present(shard, key) if item.name]

    def _state_of(self, key: str, item: CrdtItem) -> DistributedState:
        blob = item.value if isinstance(item.value, bytes) else b""
        agent_id, level, causes_bytes = HEAD.unpack_from(blob) if len(blob) >= HEAD.size else (0, 0, 0)
        level &= ~IS_UPDATE
        clock = TrackedClock(crdt_values.clock_of([item]))
        clock.key = key
        return DistributedState(
            state_id=key,
            agent_id=agent_id,
            version=item.version,
            vector_clock=clock,
            data=blob[HEAD.size + causes_bytes :],
            replicas=list(self._store.shard_map.replicas_of(key)),
            consistency_level=LEVELS[level] if level < len(LEVELS) else ConsistencyLevel.EVENTUAL,
        )


def data_of(item: CrdtItem) -> bytes:
    """Return the bytes that a value's writer has stored."""
    blob = item.value
    if not isinstance(blob, bytes) or len(blob) < HEAD.size:
        return b""
    _, _, causes_bytes = HEAD.unpack_from(blob)
    return blob[HEAD.size + causes_bytes :]


def _is_update(item: CrdtItem) -> bool:
    blob = item.value
    return isinstance(blob, bytes) and len(blob) >= HEAD.size and bool(HEAD.unpack_from(blob)[1] & IS_UPDATE)


def _unseen(present: list[CrdtItem], clock: dict[str, int], own: Container[Dot] = ()) -> list[CrdtItem]:
    """The values that a writer has neither read nor written."""
    return [item for item in present if not crdt_values.covers(clock, item.dot) and item.dot not in own]


def _last_write_of(state: DistributedState, node: str) -> list[Dot]:
    """The last write that was based on the same read as ``state``, if there is one."""
    clock = state.vector_clock
    if isinstance(clock, TrackedClock) and (node, state.agent_id) in clock.written:
        return [clock.written[node, state.agent_id]]
    return []


def _has_received(shard: Shard, clock: dict[str, int]) -> bool:
    """Whether a copy has had all writes of a clock. It may be behind the node on which the state was read."""
    return all(counter <= shard.context.last_of(name) for name, counter in clock.items() if is_replica_id(name))


def _limited_to_existing_writes(seen: dict[str, int], shard: Shard) -> dict[str, int]:
    """Undo a program's increase of this node's entry, with which the new write would mark itself as replaced."""
    if seen.get(shard.replica_id, 0) > shard.last_counter:
        return seen | {shard.replica_id: shard.last_counter}
    return seen


def _has_unmerged_values(latest: DistributedState, present: list[CrdtItem], shard: Shard) -> bool:
    """Whether even an update that is based on a read of ``latest`` would be refused."""
    clock = latest.vector_clock
    return not _may_replace_all(_unseen(present, clock), present, clock, writer_of(shard.replica_id))


def _may_replace_all(unread: list[CrdtItem], present: list[CrdtItem], clock: dict[str, int], node: str) -> bool:
    """Whether an update on ``node`` that is based on ``clock`` may replace the values that it has not read."""
    return all(_is_beaten_default(item, present) or _is_split_by_restart(item, present, clock, node) for item in unread)


def _is_beaten_default(item: CrdtItem, present: list[CrdtItem]) -> bool:
    """Whether a value was written only because its key seemed absent, and has lost against the real one."""
    return is_provisional(item) and not _is_update(item) and item is not present[-1]


def _is_split_by_restart(item: CrdtItem, present: list[CrdtItem], clock: dict[str, int], node: str) -> bool:
    """Whether ``node`` has written both ``item`` and the value that was read, on either side of a restart.

    A node that restarts without its copy has a new replica id, and may continue from an older value. The only writer of
    a key must not conflict with itself for that. So one branch replaces the other, unless that holds a peer's write.
    """
    if writer_of(item.dot.replica_id) != node or not _covers_other_nodes_writes(clock, item, node):
        return False
    ids_read = [each.dot.replica_id for each in present if crdt_values.covers(clock, each.dot)]
    return any(writer_of(replica_id) == node and replica_id != item.dot.replica_id for replica_id in ids_read)


def _covers_other_nodes_writes(clock: dict[str, int], item: CrdtItem, node: str) -> bool:
    """Whether ``clock`` covers every write in the item's history, apart from those of ``node``."""
    return all(crdt_values.covers(clock, dot) or writer_of(dot.replica_id) == node for dot in item.clock)


def _is_later_by_user_entries(clock: dict[str, int], item: CrdtItem) -> bool:
    """Whether ``clock`` is ahead in at least one of the item's user entries, and behind in none."""
    differences = [
        clock.get(dot.replica_id, 0) - dot.counter for dot in item.clock if not is_replica_id(dot.replica_id)
    ]
    return any(differences) and min(differences) >= 0
