"""The backend of a node's shared state, which authorizes each operation and chooses its store.

The weak store divides its keys into *shards*. ``use_of(key)`` returns this node's handle for a key's shard, ``uses``
has all handles, and ``readable`` waits until the local copy of a shard can be read. Besides counters, sets and the
like, a shard holds *versioned* values: the plain bytes of ``put`` and ``get``, whose concurrent writes are *siblings*.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Mapping, Sequence

from msgspec.structs import replace

from zmesh.base.limits import DefaultTimeout
from zmesh.base.model import RESERVED_KEYS, ConsistencyLevel, DistributedState, check_state_key
from zmesh.errors import ConcurrentWrites, Refused, UsageError
from zmesh.registry.initial_sync import InitialSync
from zmesh.security.crypto.sealing import FOR_DATA, Sealer, purpose_of_value, sealed_purpose
from zmesh.security.policy.rules import Act
from zmesh.state.api.basis import BLIND, Basis
from zmesh.state.api.codec import converted
from zmesh.state.api.retries import RetryQueue, TaskSignal
from zmesh.state.api.shared_state import STRONG
from zmesh.state.api.strong_keys import KeyChange
from zmesh.state.api.timeouts import TIMEOUT_S, WatchTimeout, marking_user_timeout
from zmesh.state.consistency import MIN_COPY_WAIT_S, Causal, CausalCrdt, Level
from zmesh.state.protocol.crdt import ItemKind
from zmesh.state.strong.store import StrongStore, limit_waits
from zmesh.state.values import LocalCrdt, watch_key
from zmesh.state.versioned import KeyIsStrong, Versioned, is_marker
from zmesh.state.weak.store import WeakStore


class LocalState:
    """Implements ``StateBackend`` with this node's stores, and enforces the policy for the node and its clients.

    Each operation is authorized, and then passed to the ``Level`` that implements its consistency. *Sealed* values are
    end-to-end encrypted: they are encrypted here before a write, and decrypted after a read.

    Most operations on the weak store finish without suspending, so a loop of them could starve the event loop. The
    *pacer* says when to pause. It takes a pair of the key and a field of a map, where None stands for the whole key.
    """

    def __init__(
        self,
        weak: WeakStore,
        strong: StrongStore,
        versioned: Versioned,
        levels: Mapping[ConsistencyLevel, Level],
        sealer: Sealer | None,
        initial_sync: InitialSync,
    ) -> None:
        self.weak = weak
        self.strong = strong
        self.versioned = versioned
        self.initial_sync = initial_sync
        self.retries = RetryQueue(TaskSignal)
        self._pacer = weak.pacer
        self._levels = levels
        self._sealer = sealer

    def crdt(self, key: str, kind: ItemKind, consistency: ConsistencyLevel) -> LocalCrdt:
        level = self._levels[consistency]
        if isinstance(level, Causal):
            return CausalCrdt(self.weak, self.checked_unsealed(key), kind, level)
        return LocalCrdt(self.weak, self.checked_unsealed(key), kind)

    def checked_unsealed(self, key: str) -> str:
        """Validate ``key`` and return it. Raises ``Refused`` if the policy requires its value to be encrypted."""
        # CRDTs cannot be sealed. None stands for such an unsealed value.
        self.weak.access_check.check_sealed(check_state_key(key), None)
        return key

    async def put(
        self,
        given: DistributedState,
        basis: Basis,
        ttl_s: float | None,
        timeout_s: float,
        readers: Sequence[str] | None,
    ) -> DistributedState:
        key = given.state_id
        data = given.data
        if readers is not None:
            # Encryption needs the readers' public keys, which a node that has just joined may not have received yet.
            await self.initial_sync.wait_until_complete()
            data = self._encrypt(key, data, readers)
        self.weak.access_check.check_sealed(key, data)
        level = self._level(given.consistency_level, Act.WRITE, key)
        if self._pacer.must_yield((key, None), is_write=True):
            await self._pacer.pause()
        with marking_user_timeout(timeout_s):
            state = replace(given, data=data)
            if given.consistency_level is STRONG:
                written = await self._put_strong(state, basis, ttl_s, timeout_s)
            else:
                try:
                    written = await level.put(state, basis, ttl_s, timeout_s)
                except KeyIsStrong:
                    written = await self._put_strong(state, basis, ttl_s, timeout_s)
                except ConcurrentWrites as conflict:
                    raise ConcurrentWrites(key, tuple(map(self.opened, conflict.states))) from None
        if self._pacer.must_yield_after_write:
            await self._pacer.pause()
        return written

    async def _put_strong(
        self, state: DistributedState, basis: Basis, ttl_s: float | None, timeout_s: float
    ) -> DistributedState:
        """Write to the Raft store, and leave a marker that sends the other levels there, and wakes their watches."""
        written = await self._levels[STRONG].put(state, basis, ttl_s, timeout_s)
        marker = DistributedState(state_id=state.state_id, agent_id=0, consistency_level=STRONG)
        use = self.weak.use_of(state.state_id)
        shard = await self.weak.writable(use, state.state_id, (state.state_id, None))
        self.versioned.put(shard, marker, BLIND)
        return written

    def _encrypt(self, key: str, data: bytes, readers: Sequence[str]) -> bytes:
        if self._sealer is None:
            raise UsageError("cannot seal the value: this node has no keys for end-to-end encryption")
        return self._sealer.seal(data, readers, purpose_of_value(key))

    def opened(self, state: DistributedState) -> DistributedState:
        """Decrypt a value if it is end-to-end encrypted. Raises ``Refused`` if it was encrypted for other nodes."""
        # Sealed data names its purpose, which is "" for other data. ``FOR_DATA`` marks data that the program has sealed
        # itself, and will open itself.
        purpose = sealed_purpose(state.data)
        if self._sealer is None or not purpose or purpose.startswith(FOR_DATA):
            return state
        try:
            return replace(state, data=self._sealer.open(state.data, purpose_of_value(state.state_id)).data)
        except Refused as error:
            raise Refused(
                f"cannot decrypt the sealed (end-to-end encrypted) value of {state.state_id!r}: {error}"
            ) from None

    async def get(self, key: str, consistency: ConsistencyLevel, timeout_s: float) -> DistributedState | None:
        if self._pacer.must_yield((key, None), is_write=False):
            await self._pacer.pause()
        with marking_user_timeout(timeout_s):
            found = await self._level(consistency, Act.READ, key).get(key, timeout_s)
            if consistency is not STRONG and found is not None and is_marker(found):
                found = await self._levels[STRONG].get(key, timeout_s)
        return None if found is None else self.opened(found)

    async def delete(self, key: str, consistency: ConsistencyLevel, timeout_s: float) -> None:
        if self._pacer.must_yield((key, None), is_write=True):
            await self._pacer.pause()
        with marking_user_timeout(timeout_s):
            level = self._level(consistency, Act.WRITE, key)
            use = self.weak.use_of(key)
            wait_s = None if isinstance(timeout_s, DefaultTimeout) else max(timeout_s, MIN_COPY_WAIT_S)
            # The marker of a later write is not among these, and stays.
            markers = self.versioned.markers(await self.weak.readable(use, None, wait_s, need=(key, None)), key)
            await (self._levels[STRONG] if markers else level).delete(key, timeout_s)
            if markers:
                shard = self.weak.shard(use)
                has_new_marker = not set(self.versioned.markers(shard, key)) <= set(markers)
                shard.remove(key, markers if has_new_marker else list(shard.items(key)))
                self.weak.wrote(use, key)
        if self._pacer.must_yield_after_write:
            await self._pacer.pause()

    def _level(self, consistency: ConsistencyLevel, act: Act, key: str) -> Level:
        """Authorize an access to ``key``, and return the implementation of its consistency level.

        Raises ``Refused``.
        """
        self.weak.access_check.check(act, check_state_key(key))
        return self._levels[consistency]

    def watch_key(
        self, key: str, consistency: ConsistencyLevel, timeout_s: float, timeout: WatchTimeout
    ) -> AsyncGenerator[bytes | None]:
        def decrypt(change: KeyChange) -> bytes | None:
            _, data = change
            if not data:
                return data
            return self.opened(DistributedState(state_id=key, agent_id=0, data=data)).data

        async def read() -> bytes | None:
            state = await self.get(key, consistency, timeout_s)
            return None if state is None else state.data

        if consistency is ConsistencyLevel.STRONG:
            self.weak.access_check.check(Act.READ, check_state_key(key))
            return converted(self.strong.watch_value(key, None, timeout_s, timeout), decrypt)
        return limit_waits(watch_key(self.weak, key, read), timeout)

    async def siblings(self, key: str) -> list[DistributedState]:
        if self._pacer.must_yield((key, None), is_write=False):
            await self._pacer.pause()
        shard = await self.weak.readable(self.weak.use_of(check_state_key(key)), key)
        found = self.versioned.siblings(shard, key)
        if any(map(is_marker, found)):
            strong = await self._levels[STRONG].get(key, TIMEOUT_S)
            found = [] if strong is None else [strong]
        return [self.opened(state) for state in found]

    async def strong_items(self, prefix: str, timeout_s: float) -> dict[str, bytes]:
        values = {}
        with marking_user_timeout(timeout_s):
            items, _ = await self.strong.items(prefix, timeout_s, skip=RESERVED_KEYS)
            for item in items:
                if item.key.startswith(RESERVED_KEYS):
                    continue
                # If a large value was replaced before its chunks were loaded, its key is read again.
                loaded = await self.strong.load(item, timeout_s) or await self.strong.value(item.key, timeout_s)
                if loaded is not None:
                    values[loaded.key] = loaded.value
        return values

    async def keys(self, prefix: str) -> list[str]:
        store = self.weak
        # Keys are spread over all shards, so each of them must be readable here.
        await asyncio.gather(*map(store.readable, store.uses))
        # ``shows`` leaves out zmesh's own keys, as well as those that the policy hides.
        return [key for key in store.keys(prefix) if self.kinds(key) and store.access_check.shows(key)]

    def kinds(self, key: str) -> list[ItemKind]:
        """Return the data types, such as counter or set, that are stored under a key. Normally there is at most one."""
        items = self.weak.shard(self.weak.use_of(key)).items(key)
        now_ms = self.weak.ttls.now_ms()
        return sorted(dict.fromkeys(item.kind for item in items.values() if item.is_alive(now_ms)))

    def watch(self, prefix: str, timeout: WatchTimeout) -> AsyncGenerator[str]:
        return limit_waits(self._changed_keys(prefix), timeout)

    async def _changed_keys(self, prefix: str) -> AsyncGenerator[str]:
        """Yield each existing key with this prefix, and then each key that changes.

        Keys that the policy forbids are remembered as *hidden*, and yielded if a later policy allows them.
        """
        self.weak.access_check.check_prefix(prefix)
        # The store adds each changed key to ``changed``, and sets ``event``.
        event, changed = self.weak.watchers.add_prefix(prefix)
        for use in self.weak.uses:
            use.watchers += 1
        try:
            store = self.weak
            access_check = self.weak.access_check
            present = await self.keys(prefix)
            hidden = dict.fromkeys(key for key in store.keys(prefix) if not access_check.may_read(key))
            rights_version = store.watchers.rights_version
            for key in present:
                changed.pop(key, None)
                # Check read access again, because the policy may have changed during the previous ``yield``.
                if access_check.may_read(key):
                    yield key
                else:
                    hidden[key] = None
            while await store.watchers.changed(event):
                keys = dict(changed)
                changed.clear()
                if rights_version != store.watchers.rights_version:
                    # This node's rights have changed, so check the hidden keys again.
                    rights_version = store.watchers.rights_version
                    keys = hidden | keys
                    hidden = {}
                    # Report the watch as paused while the policy forbids the whole prefix.
                    store.watchers.update_pause(event, prefix)
                for key in keys:
                    if access_check.shows(key):
                        yield key
                    elif self.kinds(key):
                        hidden[key] = None
                    else:
                        hidden.pop(key, None)
        finally:
            for use in self.weak.uses:
                use.watchers -= 1
            self.weak.watchers.remove_prefix(event)

    async def flushed(self) -> None:
        await self.weak.flushed()
