"""The backend of a node's shared state, which authorizes each operation and chooses its store.

The weak store divides its keys into *shards*. ``use_of(key)`` returns this node's handle for a key's shard, ``uses``
has all handles, and ``readable`` waits until the local copy of a shard can be read. Besides counters, sets and the
like, a shard holds *versioned* values: the plain bytes of ``put`` and ``get``, whose concurrent writes are *siblings*.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from zmesh.base.model import RESERVED_KEYS, ConsistencyLevel, DistributedState, check_state_key
from zmesh.errors import ConcurrentWrites, Refused
from zmesh.registry.initial_sync import InitialSync
from zmesh.security.crypto.sealing import is_sealed
from zmesh.security.policy.rules import Act
from zmesh.state.api.basis import Basis
from zmesh.state.api.codec import converted
from zmesh.state.api.retries import RetryQueue
from zmesh.state.api.timeouts import TIMEOUT_S, WatchTimeout, marking_user_timeout
from zmesh.state.consistency import Causal, CausalCrdt, Level
from zmesh.state.key_watches import KeyWatches
from zmesh.state.markers import KeyIsStrong
from zmesh.state.protocol.crdt import ItemKind
from zmesh.state.sealed_values import SealedValues
from zmesh.state.strong.store import StrongStore, limit_waits
from zmesh.state.strong_names import StrongNames
from zmesh.state.values import LocalCrdt
from zmesh.state.versioned import Versioned, data_of
from zmesh.state.weak.store import WeakStore


class LocalState:
    """Implements ``StateBackend`` with this node's stores, and enforces the policy for the node and its clients.

    Each operation is authorized, and then passed to the ``Level`` that implements its consistency. If that finds
    that the name is strong, ``StrongNames`` takes over. *Sealed* values, which are end-to-end encrypted, are decrypted
    here after a read.

    Most operations on the weak store finish without suspending, so a loop of them could starve the event loop. The
    *pacer* says when to pause. It takes a pair of the key and a field of a map, where None stands for the whole key.
    """

    def __init__(
        self,
        weak: WeakStore,
        strong: StrongStore,
        versioned: Versioned,
        levels: Mapping[ConsistencyLevel, Level],
        names: StrongNames,
        watches: KeyWatches,
        sealed: SealedValues,
        initial_sync: InitialSync,
        retries: RetryQueue,
    ) -> None:
        self.weak = weak
        self.strong = strong
        self.versioned = versioned
        self.watches = watches
        self.initial_sync = initial_sync
        self.retries = retries
        self._pacer = weak.pacer
        self._levels = levels
        self._names = names
        self._sealed = sealed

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
        state = given
        if readers is not None:
            # Encryption needs the readers' public keys, which a node that has just joined may not have received yet.
            await self.initial_sync.wait_until_complete()
            state = replace(given, data=self._sealed.seal(key, data, readers))
        level = self._level(given.consistency_level, Act.WRITE, key)
        if self._pacer.must_yield((key, None), is_write=True):
            await self._pacer.pause()
        with marking_user_timeout(timeout_s):
            try:
                try:
                    written = await level.put(state, basis, ttl_s, timeout_s)
                except KeyIsStrong:
                    written = await self._names.put_marked(level, state, basis, ttl_s, timeout_s)
            except ConcurrentWrites as conflict:
                raise self._opened_conflict(key, conflict) from None
        if self._pacer.must_yield_after_write:
            await self._pacer.pause()
        # The program may change the result and write it again, so it gets the plain text of a sealed value.
        written.data = data
        return written

    def _opened_conflict(self, key: str, conflict: ConcurrentWrites) -> ConcurrentWrites:
        return ConcurrentWrites(key, tuple(map(self._sealed.opened, conflict.states)))

    async def get(self, key: str, consistency: ConsistencyLevel, timeout_s: float) -> DistributedState | None:
        if self._pacer.must_yield((key, None), is_write=False):
            await self._pacer.pause()
        with marking_user_timeout(timeout_s):
            try:
                found = await self._level(consistency, Act.READ, key).get(key, timeout_s)
            except KeyIsStrong:
                found = await self._names.get_marked(key, timeout_s)
            except ConcurrentWrites as conflict:
                raise self._opened_conflict(key, conflict) from None
        return None if found is None else self._sealed.opened(found)

    async def delete(self, key: str, consistency: ConsistencyLevel, timeout_s: float) -> None:
        if self._pacer.must_yield((key, None), is_write=True):
            await self._pacer.pause()
        with marking_user_timeout(timeout_s):
            try:
                await self._level(consistency, Act.WRITE, key).delete(key, timeout_s)
            except KeyIsStrong:
                await self._names.delete(key, timeout_s)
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
        def decrypt(data: bytes | None) -> bytes | None:
            if data is None:
                return None
            return self._sealed.opened(DistributedState(state_id=key, agent_id=0, data=data)).data

        if consistency is ConsistencyLevel.STRONG:
            self.weak.access_check.check(Act.READ, check_state_key(key))
            values = converted(self.watches.all_values(key, timeout_s), decrypt)
        else:
            values = self.watches.latest_values(key, partial(self.get, key, consistency, timeout_s))
        return limit_waits(values, timeout)

    async def siblings(self, key: str) -> list[DistributedState]:
        return list(map(self._sealed.opened, await self.stored_siblings(key)))

    async def siblings_to_overwrite(self, key: str) -> list[DistributedState]:
        """Unlike a read, this waits only as long as an overwrite, and does not make the next write provisional."""
        shard = await self.weak.readable(self.weak.use_of(key), key, is_overwrite=True)
        return list(map(self._sealed.opened, self.versioned.stored(shard, key)))

    async def latest_data(self, key: str) -> bytes | None:
        """Return the data of a key's latest value, which stays encrypted if it is sealed for other nodes."""
        found = await self.stored_siblings(key)
        if not found:
            return None
        return self.opened_if_possible(found[-1]).data

    def opened_if_possible(self, state: DistributedState) -> DistributedState:
        try:
            return self._sealed.opened(state)
        except Refused:
            return state

    async def stored_strong(self, key: str, timeout_s: float) -> DistributedState | None:
        self.weak.access_check.check(Act.READ, key)
        with marking_user_timeout(timeout_s):
            found = await self._names.get_strong(key, timeout_s)
        return None if found is None else self.opened_if_possible(found)

    async def stored_siblings(self, key: str) -> list[DistributedState]:
        if self._pacer.must_yield((key, None), is_write=False):
            await self._pacer.pause()
        shard = await self.weak.readable(self.weak.use_of(check_state_key(key)), key)
        try:
            return self.versioned.siblings(shard, key)
        except KeyIsStrong:
            return await self._names.siblings_of_marked(key, TIMEOUT_S)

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
        return await self.watches.keys(prefix)

    async def items(self, prefix: str) -> dict[str, bytes]:
        values = {}
        for key in await self.watches.keys(prefix):
            # A key that this node may not read, or that is sealed for other nodes, is left out.
            with suppress(Refused):
                if self._pacer.must_yield((key, None), is_write=False):
                    await self._pacer.pause()
                data = self.plain_data_now(key)
                if data is not None:
                    values[key] = data
                elif found := await self.get(key, ConsistencyLevel.EVENTUAL, TIMEOUT_S):
                    values[key] = found.data
        return values

    def plain_data_now(self, key: str) -> bytes | None:
        """Return a key's data if it is one unsealed value that can be read at once, or else None. Raises ``Refused``.

        This is the fast path of listings: unlike ``get``, it builds no ``DistributedState``.
        """
        self.weak.access_check.check(Act.READ, key)
        shard = self.weak.readable_now(self.weak.use_of(key), (key, None))
        if shard is None or len(items := shard.items(key)) != 1:
            return None
        (item,) = items.values()
        if item.kind is not ItemKind.VERSIONED or not item.is_alive(self.weak.ttls.now_ms()):
            return None
        data = data_of(item)
        return None if is_sealed(data) else data

    def watch(self, prefix: str, timeout: WatchTimeout) -> AsyncGenerator[str]:
        return limit_waits(self.watches.changed_keys(prefix), timeout)

    async def flushed(self) -> None:
        await self.weak.flushed()
