"""The bytes of ``put`` and ``get`` in the weak store, with vector clocks. Concurrent writes are kept as *siblings*."""

from __future__ import annotations

import enum
import logging
import struct
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from zmesh.base.model import ConsistencyLevel, DistributedState
from zmesh.base.public import exported_from
from zmesh.errors import ConcurrentWrites, MessageTooLarge, UsageError
from zmesh.state.api.basis import Basis, TrackedClock, WriteKind, is_replica_id, joined_clocks
from zmesh.state.api.codec import VALUE_BYTES
from zmesh.state.protocol import crdt, crdt_values
from zmesh.state.protocol.causal_context import Dot
from zmesh.state.protocol.crdt import CrdtItem, ItemKind, Shard
from zmesh.state.weak.disk import writer_of
from zmesh.state.weak.store import WeakStore

logger = logging.getLogger("zmesh.state")

# A stored value begins with the id of the writing agent, its consistency level, and the size of its causal history.
HEAD: Final = struct.Struct(">QBH")
LEVELS: Final = tuple(ConsistencyLevel)
# This bit of the level marks an *update*: the first write that is based on a read.
IS_UPDATE: Final = 0x80
# A value that was written because its key seemed absent has this timestamp, and so loses against any other.
LOWEST_STAMP: Final = 1
MAX_GUESSES: Final = 1024
# A node remembers this many warnings about keys, so as not to repeat them.
MAX_WARNINGS: Final = 1024
# A key may have this many concurrent values. Further writes are refused until an agent has read them.
MAX_SIBLINGS: Final = 64

MARKER: Final = HEAD.pack(0, LEVELS.index(ConsistencyLevel.STRONG), 0)

Merge = Callable[[Sequence[DistributedState]], bytes]


@exported_from("zmesh")
class Resolution(enum.Enum):
    """How ``get`` resolves concurrent values."""

    LAST_WRITER = "last_writer"
    """A read returns the latest value, by hybrid logical clocks."""
    KEEP_ALL = "keep_all"
    """A read raises ``ConcurrentWrites`` with all the values. Merge them, and write the result."""


Policy = Resolution | Merge


class KeyIsStrong(Exception):
    """Internal. A write below STRONG has found a marker, and must go to the Raft store."""


class Versioned:
    """Reads and writes versioned bytes in this node's copies. ``consistency.py`` builds the levels on this.

    A write replaces the values that its writer has seen, and the writer's own earlier values. For example, A, B and C
    are present. The writer has read A, and wrote B itself, so only C stays as a sibling of the new value.

    zmesh keeps one entry per replica in a vector clock. A program may add its own, which are called *user entries*.
    """

    def __init__(self, store: WeakStore) -> None:
        self._store = store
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
        """Write a value in place of those that the writer has ``seen``.

        ``state.vector_clock`` does not count as seen. It only helps to recognize the writer's own earlier values.

        ``causes`` and ``archive`` are the encoded causal history of a CAUSAL value. Raises ``ConcurrentWrites`` if an
        ``update`` of a key without a policy has not seen all values, or if ``MAX_SIBLINGS`` values would stay.
        """
        key = state.state_id
        is_update = basis.kind is WriteKind.UPDATE
        if len(state.data) > VALUE_BYTES:
            raise MessageTooLarge(f"a value of {len(state.data)} bytes exceeds the limit of {VALUE_BYTES}")

        present = crdt_values.siblings(shard.items(key), self._store.ttls.now_ms())
        if not is_marker(state) and any(item.value == MARKER for item in present):
            raise KeyIsStrong
        clock = self._clock_to_replace(shard, key, basis.seen, has_siblings=len(present) > 1 and not is_marker(state))
        node = writer_of(shard.replica_id)
        own = []
        if clock is not None:
            has_policy = self._policy_of(key) is not None
            # A state bears the agent id of its last writer, so that id cannot tell the updates of two clients apart.
            if has_policy or not is_update or isinstance(state.vector_clock, TrackedClock):
                own = self._earlier_writes(node, state, present)
            kept = [item for item in present if not (crdt_values.covers(clock, item.dot) or item.dot in own)]
            if kept and is_update and not has_policy:
                is_read_here = isinstance(state.vector_clock, TrackedClock)
                may_replace = partial(_may_replace_unread, shard, present, is_read_here=is_read_here)
                self._check_update(key, clock, present, kept, may_replace)
                own += [item.dot for item in kept]
            elif len(kept) >= MAX_SIBLINGS:
                # A client that keeps writing one state without an agent id has left these values itself.
                if has_policy or state.agent_id or not state.vector_clock:
                    raise ConcurrentWrites(key, tuple(self.siblings(shard, key)))
                clock = None

        level = LEVELS.index(state.consistency_level) | (IS_UPDATE if is_update else 0)
        blob = HEAD.pack(state.agent_id, level, len(causes)) + causes + state.data
        use = self._store.use_of(key)
        is_guess = key in use.guessed_absent and not present and not is_marker(state)
        use.guessed_absent.discard(key)
        stamp = LOWEST_STAMP if is_guess else self._store.stamp()
        expires_ms = self._store.expiry(ttl_s)
        # ``archive`` is the older history that does not fit into the head. It is stored in the item's unused name.
        item = crdt_values.put_versioned(
            shard, key, blob, stamp, seen=clock, own=own, expires_ms=expires_ms, name=archive
        )
        if expires_ms:
            self._store.ttls.start(crdt.shard_of(key), key, item, expires_ms)
        if isinstance(state.vector_clock, TrackedClock):
            state.vector_clock.written[node, state.agent_id] = item.dot
        self._store.wrote(use, key)
        return self._state_of(key, item)

    def _check_update(
        self,
        key: str,
        clock: dict[str, int],
        present: list[CrdtItem],
        unread: list[CrdtItem],
        may_replace: Callable[[dict[str, int], CrdtItem], bool],
    ) -> None:
        """Raise ``ConcurrentWrites``, unless an update that is based on ``clock`` may replace the ``unread`` values."""
        if all(may_replace(clock, item) for item in unread):
            if not all(map(_is_guess, unread)):
                self._warn_once(key, "an update of %r has replaced a write that this node had lost in a restart")
            return
        latest = self._latest(key, present)
        hidden = [item for item in present if not crdt_values.covers(latest.vector_clock, item.dot)]
        if all(may_replace(latest.vector_clock, item) for item in hidden):
            raise ConcurrentWrites(key, (latest,))  # The update will succeed after another read.
        self._warn_once(
            key,
            "%r has concurrent values, and its updates are refused however often they are repeated: catch "
            "ConcurrentWrites and merge with put(..., seen=error.states), or overwrite the key with put() without seen",
        )
        raise ConcurrentWrites(key, tuple(self._state_of(key, item) for item in present))

    def _warn_once(self, key: str, message: str) -> None:
        if (key, message) not in self._warnings:
            if len(self._warnings) >= MAX_WARNINGS:
                del self._warnings[next(iter(self._warnings))]
            self._warnings[key, message] = None
            logger.warning(message, key)

    def _clock_to_replace(
        self, shard: Shard, key: str, seen: dict[str, int] | None, *, has_siblings: bool
    ) -> dict[str, int] | None:
        """Return a clock that covers the values that count as seen, or None if the write replaces all values."""
        if seen is None:
            # A blind write replaces everything, except siblings that the policy keeps until a reader merges them.
            keeps_siblings = self._policy_of(key) is Resolution.KEEP_ALL and has_siblings
            return {} if keeps_siblings else None

        clock = dict(seen)
        # A program may increment this node's entry of the vector clock itself. The clock would then cover the new
        # write too, and mark it as replaced. So limit the entry to the writes that exist.
        if shard.replica_id in clock:
            clock[shard.replica_id] = min(clock[shard.replica_id], shard.last_counter)
        return clock

    def _earlier_writes(self, node: str, state: DistributedState, present: list[CrdtItem]) -> list[Dot]:
        """Return the dots of this writer's own earlier values, which a write of ``state`` replaces."""
        basis = state.vector_clock
        if isinstance(basis, TrackedClock) and not basis.is_copy:
            # ``state`` comes from a read, so it replaces the last write that was based on the same read.
            last = basis.written.get((node, state.agent_id))
            return [] if last is None else [last]

        # The program has built ``state`` itself, so it replaces what the same agent has written on this node.
        own = [item for item in present if self._has_same_writer(node, state, item)]
        if basis:
            # A merged value bears the id of one agent, but may contain writes that this state has not seen.
            own = [item for item in own if _covers_other_nodes_writes(basis, item, node)]
        return [item.dot for item in own]

    def _has_same_writer(self, node: str, state: DistributedState, item: CrdtItem) -> bool:
        if writer_of(item.dot.replica_id) != node:
            return False
        # Without an agent id, only the user entries can tell writers apart.
        is_identified = bool(state.agent_id) or _is_later_by_user_entries(state.vector_clock, item)
        return is_identified and self._state_of(state.state_id, item).agent_id == state.agent_id

    def siblings(self, shard: Shard, key: str) -> list[DistributedState]:
        """All concurrent values, the latest last."""
        return [self._state_of(key, item) for item in crdt_values.siblings(shard.items(key), self._store.ttls.now_ms())]

    def get(self, shard: Shard, key: str) -> DistributedState | None:
        """Read a value by the key's policy, and store it if it was merged. Raises ``ConcurrentWrites``."""
        present = crdt_values.siblings(shard.items(key), self._store.ttls.now_ms())
        found = [self._state_of(key, item) for item in present]
        if not found:
            use = self._store.use_of(key)
            if not use.synchronised.is_set() and len(use.guessed_absent) < MAX_GUESSES:
                use.guessed_absent.add(key)
            return None
        latest = found[-1]
        if len(found) == 1:
            return latest
        for state in found:
            if is_marker(state):
                return state
        policy = self._policy_of(key)
        if policy is None:
            return self._latest(key, present)
        if policy is Resolution.LAST_WRITER:
            # The read has decided the conflict, so a write that is based on it must replace the losers too.
            latest.vector_clock.update(joined_clocks(found))
            return latest
        if isinstance(policy, Resolution):
            raise ConcurrentWrites(key, tuple(found))
        data = policy(found)
        if not isinstance(data, bytes):
            raise UsageError(f"the merge function of {key!r} must return bytes, not {type(data).__name__}")
        merged = DistributedState(
            state_id=key, agent_id=latest.agent_id, data=data, consistency_level=latest.consistency_level
        )
        return self.put(shard, merged, Basis(seen=joined_clocks(found)))

    def _latest(self, key: str, present: list[CrdtItem]) -> DistributedState:
        """The result of a read without a policy.

        An overwrite was meant to replace the other values, so its clock covers them. An update was not, so they stay
        unread, and the next update is refused.
        """
        latest = self._state_of(key, present[-1])
        if not _is_update(present[-1]):
            latest.vector_clock.update(crdt_values.clock_of(present))
        return latest

    def markers(self, shard: Shard, key: str) -> list[Dot]:
        """The dots of the key's markers (see ``is_marker``)."""
        return [
            dot
            for dot, item in shard.items(key).items()
            if item.kind == ItemKind.VERSIONED and isinstance(item.value, bytes) and item.value == MARKER
        ]

    def causes_of(self, shard: Shard, key: str) -> list[bytes]:
        """The encoded causal histories of a key's values."""
        found = []
        for item in crdt_values.siblings(shard.items(key), self._store.ttls.now_ms()):
            if isinstance(item.value, bytes) and len(item.value) >= HEAD.size:
                _, _, size = HEAD.unpack_from(item.value)
                found.append(item.value[HEAD.size : HEAD.size + size])
        return [causes for causes in found if causes]

    def archives_of(self, shard: Shard, key: str) -> list[bytes]:
        """The older parts of those histories that are too long for a value's head."""
        return [item.name for item in crdt_values.siblings(shard.items(key), self._store.ttls.now_ms()) if item.name]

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


def is_marker(state: DistributedState) -> bool:
    """Whether a value of the weak store only says that the key's value is in the Raft store."""
    return state.consistency_level is ConsistencyLevel.STRONG


def _is_update(item: CrdtItem) -> bool:
    blob = item.value
    return isinstance(blob, bytes) and len(blob) >= HEAD.size and bool(HEAD.unpack_from(blob)[1] & IS_UPDATE)


def _is_guess(item: CrdtItem) -> bool:
    return item.stamp == LOWEST_STAMP and not _is_update(item)


def _may_replace_unread(
    shard: Shard, present: list[CrdtItem], clock: dict[str, int], item: CrdtItem, *, is_read_here: bool
) -> bool:
    """Whether an update that is based on ``clock`` may replace ``item``, although it has not read it.

    A guess loses against any value. And a node does not conflict with itself: one that has restarted without its
    copy has a new replica id, and may have continued from an older value. Its values from before and after the
    restart replace each other, unless that would drop another node's write.
    """
    if _is_guess(item):
        return True
    node = writer_of(shard.replica_id)
    if writer_of(item.dot.replica_id) != node or not _covers_other_nodes_writes(clock, item, node):
        return False
    # A client's read, or a restored one, may itself be older than the restart, and ``item`` an ordinary later write.
    if is_read_here and item.dot.replica_id != shard.replica_id:
        return True
    read = [each.dot.replica_id for each in present if crdt_values.covers(clock, each.dot)]
    return any(replica_id != item.dot.replica_id and writer_of(replica_id) == node for replica_id in read)


def _covers_other_nodes_writes(clock: dict[str, int], item: CrdtItem, node: str) -> bool:
    """Whether ``clock`` covers every write in the item's history, apart from those of ``node``."""
    return all(crdt_values.covers(clock, dot) or writer_of(dot.replica_id) == node for dot in item.clock)


def _is_later_by_user_entries(clock: dict[str, int], item: CrdtItem) -> bool:
    """Whether ``clock`` is ahead in at least one of the item's user entries, and behind in none."""
    differences = [
        clock.get(dot.replica_id, 0) - dot.counter for dot in item.clock if not is_replica_id(dot.replica_id)
    ]
    return any(differences) and min(differences) >= 0
