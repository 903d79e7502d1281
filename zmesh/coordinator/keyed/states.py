"""``KeyedStates``: the backend of the ``StrongValue`` that each keyed agent gets. It stores a large state in chunks.

A state that is too large for one value of the Raft store is split into *chunks*, which have keys of their own. The
state's key then holds only a reference to the chunks.

A *host* is a node that runs keyed agents of one name. The ``SlotTable`` lists those hosts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from functools import partial
from typing import NoReturn

from zmesh.coordinator.keyed.table import SlotTable
from zmesh.coordinator.retry import retry_until_available
from zmesh.errors import NetworkError
from zmesh.security.crypto.sealing import MAGIC, is_sealed
from zmesh.state.api.strong_keys import Fence
from zmesh.state.large_values import ABANDONED_AFTER_S, ChunkWriter, collect_chunks
from zmesh.state.protocol.chunks import checked_size, needs_chunks
from zmesh.state.protocol.kv_store import Delete, Put, Txn, TxnDone
from zmesh.state.strong.store import StrongStore, Transactor

# Sends a prepared transaction through its argument: the store itself, or a ``ChunkWriter``, which splits large values.
Commit = Callable[[Transactor], Awaitable[TxnDone]]


class KeyedStates:
    """The states of all agents with one name, as one host reads and writes them.

    A write deletes the chunks of the state that it replaces. ``collect_forever`` deletes those that a crashed host or
    another writer has left behind.
    """

    def __init__(self, store: StrongStore, table: SlotTable) -> None:
        # Only writes need special handling, so these three parts of the backend come straight from the store.
        self.clock = store.clock
        self.value = store.value
        self.watch_value = store.watch_value
        self.collection_due = asyncio.Event()
        self._store = store
        self._table = table
        # The keys of the states that may have chunks.
        self._keys_with_chunks: set[str] = set()

    async def commit(self, txn: Txn, timeout_s: float, fence: Fence | None, ttl_s: float | None = None) -> TxnDone:
        """See ``StrongStore.commit``. The transaction writes one key. Raises ``MessageTooLarge``."""
        (write,) = (operation for operation in txn.then if isinstance(operation, Put | Delete))
        return await self.run_write(write, partial(self._store.commit, txn, timeout_s, fence, ttl_s))

    def run_write(self, write: Put | Delete, commit: Commit) -> Awaitable[TxnDone]:
        """Call ``commit`` with a ``ChunkWriter`` if the old or the new state may have chunks, or else with the store.

        Raises ``MessageTooLarge``.
        """
        if isinstance(write, Put) and needs_chunks(write.value):
            checked_size(write.value, f"the state {write.key!r}")
            return self._write_large_state(write.key, commit)
        if write.key in self._keys_with_chunks:
            return self._shrink_or_delete_state(write.key, commit)
        return commit(self._store)

    async def _write_large_state(self, key: str, commit: Commit) -> TxnDone:
        try:
            async with aclosing(ChunkWriter(self._store, _wrap_reference)) as writer:
                done = await commit(writer)
        finally:
            # Even a failed write may have left chunks behind.
            if key not in self._keys_with_chunks:
                self._keys_with_chunks.add(key)
                self.collection_due.set()
        await self._delete_unused_chunks(key)
        return done

    async def _shrink_or_delete_state(self, key: str, commit: Commit) -> TxnDone:
        async with aclosing(ChunkWriter(self._store, _wrap_reference)) as writer:
            done = await commit(writer)
        # ``collect_forever`` may have found meanwhile that the key has no chunks left.
        if key in self._keys_with_chunks:
            await self._delete_unused_chunks(key)
        return done

    async def _delete_unused_chunks(self, key: str) -> None:
        with suppress(NetworkError):
            # The trailing space selects exactly this key, and not all keys that begin with it.
            await collect_chunks(self._store, f"{key} ")

    async def collect_forever(self) -> NoReturn:
        """Delete unused chunks whenever ``collection_due`` is set, and periodically while any state has chunks."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(ABANDONED_AFTER_S if self._keys_with_chunks else None):
                    await self.collection_due.wait()
            self.collection_due.clear()
            with suppress(NetworkError):
                # ``collect_chunks`` returns the keys that still have chunks.
                self._keys_with_chunks = await retry_until_available(
                    collect_chunks, self._store, f"{self._table.name}/"
                )


def _wrap_reference(write: Put, reference: bytes) -> bytes:
    """Mark the reference to a sealed value as sealed too, so that it satisfies a policy that requires sealing."""
    # A *sealed* value is encrypted end to end, and is recognized by the prefix ``MAGIC``.
    return MAGIC + reference if is_sealed(write.value) else reference
