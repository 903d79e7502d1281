"""Markers: the items of the weak store which say that a name's value may be in the Raft store.

``strong_names.py`` decides when they are written and removed.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from msgspec import DecodeError, msgpack

from zmesh.errors import JournalError, MinorityPartition
from zmesh.state.notices import Notices
from zmesh.state.protocol import crdt_values
from zmesh.state.protocol.causal_context import Dot
from zmesh.state.protocol.crdt import CrdtItem, ItemKind, Items
from zmesh.state.weak.store import WeakStore

# The marker of a value with a ttl lasts this much longer, because the value's lease starts later, and may end late.
EXPIRY_MARGIN_MS: Final = 60_000


class KeyIsStrong(Exception):
    """Internal. An operation below STRONG has found a marker, and must ask the Raft store."""


def markers_in(items: Items, now_ms: int) -> list[CrdtItem]:
    """Return the markers among a key's items."""
    return crdt_values.concurrent(items, now_ms, ItemKind.MARKER)


def readers_in(marker: CrdtItem) -> list[str]:
    """Return the nodes for which the name's value is sealed. A writer without the right to read learns them here."""
    try:
        return msgpack.decode(bytes(marker.value), type=list[str])
    except DecodeError:
        return []


class Markers:
    """Reads and writes markers in this node's copies, which the caller has made readable."""

    def __init__(self, store: WeakStore, notices: Notices) -> None:
        self._store = store
        self._notices = notices

    def items_of(self, key: str) -> Items:
        """Return the current items of a key, of all kinds."""
        return self._store.shard(self._store.use_of(key)).items(key)

    def of(self, key: str) -> list[CrdtItem]:
        """Return the markers of a key. Concurrent writers may have left several."""
        return markers_in(self.items_of(key), self._store.ttls.now_ms())

    def write(
        self, key: str, readers: list[str], ttl_s: float | None, *, hides: list[CrdtItem], replaces: Iterable[CrdtItem]
    ) -> CrdtItem:
        """Write a marker, and return it. Raises ``JournalError``.

        The marker's clock covers the weak values that it ``hides``, which tells them from those that cross its write.
        """
        store = self._store
        use = store.use_of(key)
        shard = store.shard(use)
        expires_ms = 0 if ttl_s is None else store.expiry(ttl_s) + EXPIRY_MARGIN_MS
        clock = tuple(Dot(*entry) for entry in sorted(crdt_values.clock_of(hides).items()))
        replaced = self._present_dots(key, replaces)
        value = msgpack.encode(readers)
        item = shard.write(key, replaced, ItemKind.MARKER, b"", value, store.stamp(use, key), expires_ms, clock=clock)
        if expires_ms:
            store.ttls.start(use.number, key, item, expires_ms)
        store.wrote(use, key)
        return item

    def announce(self, key: str, marker: CrdtItem) -> None:
        """Make the receivers of this node's next messages wait for a marker, whose value has now been written.

        Other writes get their notice at once. But a marker that is cut off with its writer must not block its key.
        """
        use = self._store.use_of(key)
        self._notices.wrote(use.number, self._store.shard(use).context, key, marker.dot, marker.stamp)

    def remove(self, key: str, items: Iterable[CrdtItem]) -> None:
        """Remove items of a key, but no concurrent ones. Raises ``JournalError``."""
        present = self._present_dots(key, items)
        if present:
            use = self._store.use_of(key)
            self._store.shard(use).remove(key, present)
            self._store.wrote(use, key)

    def discard(self, key: str, markers: Iterable[CrdtItem]) -> None:
        """Remove markers that have no value, unless writing fails. They only cost readers a request."""
        with suppress(JournalError, MinorityPartition):
            self.remove(key, markers)

    def _present_dots(self, key: str, items: Iterable[CrdtItem]) -> list[Dot]:
        present = self.items_of(key)
        return [item.dot for item in items if item.dot in present]
