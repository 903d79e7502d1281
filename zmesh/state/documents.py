"""Shared Yjs documents, whose updates are items of the weak store."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final

from zmesh.base.extras import install_advice
from zmesh.base.public import exported_from
from zmesh.errors import ConfigurationError, MessageTooLarge, MinorityPartition, NetworkError, UsageError
from zmesh.security.policy.rules import Act
from zmesh.state.api.codec import VALUE_BYTES
from zmesh.state.api.held_locks import Hold, current_holds, raise_if_lost
from zmesh.state.fencing import confirm_locks
from zmesh.state.protocol.causal_context import Dot
from zmesh.state.protocol.crdt import ItemKind, Shard
from zmesh.state.weak.store import WeakStore

if TYPE_CHECKING:
    import pycrdt

logger = logging.getLogger("zmesh.state")

# Once a document has this many updates, they are merged into one.
MERGE_AFTER_UPDATES: Final = 32
# A merged update has at most this size, so that a small change does not send a large document again.
MERGED_BYTES: Final = 256 * 1024


@exported_from("zmesh")
class Document:
    """``async with network.state.document("notes") as doc:`` gives a ``pycrdt.Doc`` that is shared within the block.

    Changes that this program makes, or applies as updates of any Yjs peer, are sent to the other nodes. Their changes
    appear in the document.
    """

    # Updates are stored as items of the weak store. Yjs merges them in any order, and ignores duplicates.

    def __init__(self, store: WeakStore, key: str) -> None:
        """Internal. Only zmesh creates these objects."""
        self.key = key
        """The key under which the document is stored."""
        self._store = store
        self._use = store.use_of(key)
        self._doc: pycrdt.Doc[Any] | None = None
        self._subscription: Any = None
        self._following: asyncio.Task[None] | None = None
        # An error of ``_follow`` or ``_write_when_renewed`` is raised at the end of the block.
        self._background_error: NetworkError | None = None
        # The document already has the updates with these dots.
        self._seen: dict[Dot, None] = {}
        # This is true while stored updates are applied, so that they are not shared again.
        self._is_applying = False
        # This holds a change that was too large to share, merged with all later ones, which depend on it.
        self._unshared = b""
        # These locks guard a change in ``_unshared``, and one of them is lost or waits for its renewal.
        self._unconfirmed: list[Hold] = []
        self._confirming: asyncio.Task[None] | None = None

    async def __aenter__(self) -> pycrdt.Doc[Any]:
        """Open the document. Raises ``ConfigurationError`` without pycrdt, and ``UsageError`` if it is open already."""
        if self._doc is not None:
            raise UsageError(
                f"this object already has the document {self.key!r} open: create another object with state.document()"
            )
        try:
            # The package is optional, so each method imports it when it is needed.
            import pycrdt
        except ImportError:
            raise ConfigurationError(f"documents need pycrdt; {install_advice('documents')}") from None
        self._store.access_check.check(Act.WRITE, self.key)
        doc: pycrdt.Doc[Any] = pycrdt.Doc()
        self._doc = doc
        self._seen = {}
        self._unshared = b""
        self._unconfirmed = []
        try:
            self._apply(await self._store.readable(self._use, self.key), doc)
        except BaseException:
            self._doc = None  # The document can be opened again.
            raise
        self._subscription = doc.observe(self._share_change)
        self._following = self._store.tasks.supervise(f"document {self.key}", partial(self._follow, doc))
        return doc

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        doc = self._doc
        self._doc = None
        if doc is not None:
            doc.unobserve(self._subscription)
        if self._following is not None:
            self._following.cancel()
            await asyncio.wait((self._following,))
        if self._confirming is not None:
            await asyncio.wait((self._confirming,))
        background_error = self._background_error
        self._background_error = None
        if background_error is not None:
            raise background_error

    async def _follow(self, doc: pycrdt.Doc[Any]) -> None:
        event = self._store.watchers.add(self.key)
        self._use.watchers += 1
        try:
            while True:
                # On a client, ``readable`` raises ``MinorityPartition`` if no node answers. It has already waited by
                # then, so it is retried at once.
                with suppress(MinorityPartition):
                    self._apply(await self._store.readable(self._use, self.key), doc)
                    if not await self._store.watchers.changed_and_readable(event, self.key):
                        return
        except NetworkError as error:
            logger.warning("the shared document %r no longer receives changes from other nodes: %s", self.key, error)
            self._background_error = error
        finally:
            self._use.watchers -= 1
            self._store.watchers.remove(self.key, event)

    def _apply(self, shard: Shard, doc: pycrdt.Doc[Any]) -> None:
        """Apply the updates that the document does not have yet."""
        updates = self._updates(shard)
        self._is_applying = True
        try:
            for dot, update in updates.items():
                if dot not in self._seen:
                    try:
                        doc.apply_update(update)
                    except ExceptionGroup:  # The program's observers have failed, but the update is applied.
                        logger.exception("an observer of the document %r raised an exception", self.key)
        finally:
            self._is_applying = False
        self._seen = dict.fromkeys(updates)

    def _share_change(self, event: Any) -> None:
        """Share a change of the document, unless ``_apply`` has made it."""
        if self._is_applying:
            return
        update = bytes(event.update)
        if self._unshared:
            import pycrdt

            update = pycrdt.merge_updates(self._unshared, update)
        if len(update) > VALUE_BYTES:
            # No later change can be applied without this one.
            self._unshared = update
            raise MessageTooLarge(
                f"a change of {len(update)} bytes exceeds the limit of {VALUE_BYTES}, so neither it nor later changes "
                "are replicated: reopen the document, and make the change in smaller parts"
            )
        self._unshared = update  # If the write fails, the next one includes this change.

        # Later changes depend on one that a lost lock has stopped, so they are refused too, until the next opening.
        holds = dict.fromkeys((*self._unconfirmed, *current_holds()))
        self._unconfirmed[:] = [hold for hold in holds if hold.is_guarding and not hold.is_held]
        raise_if_lost(self._unconfirmed)
        if not self._unconfirmed:
            self._write_unshared()
        elif self._confirming is None or self._confirming.done():
            self._confirming = self._store.tasks.spawn(self._write_when_renewed(), f"document {self.key}")

    async def _write_when_renewed(self) -> None:
        """Share the changes that were made while a renewal was late, because an observer cannot wait for it."""
        try:
            await confirm_locks(self._unconfirmed)
            self._unconfirmed.clear()
            if self._unshared:
                self._write_unshared()
        except NetworkError as error:
            self._background_error = error

    def _write_unshared(self) -> None:
        update = self._unshared
        shard = self._store.shard(self._use)
        replaced = _updates_to_merge(self._updates(shard))
        if replaced:
            import pycrdt

            update = pycrdt.merge_updates(*replaced.values(), update)
        item = shard.write(self.key, replaced, ItemKind.DOCUMENT, b"", update, self._store.stamp())
        self._unshared = b""
        self._seen[item.dot] = None
        self._store.wrote(self._use, self.key)

    def encoded(self, shard: Shard) -> bytes | None:
        """The whole document as one Yjs update, or None if pycrdt is missing."""
        try:
            import pycrdt
        except ImportError:
            return None
        return pycrdt.merge_updates(*self._updates(shard).values())

    def _updates(self, shard: Shard) -> dict[Dot, bytes]:
        return {
            dot: item.value
            for dot, item in shard.items(self.key).items()
            if item.kind == ItemKind.DOCUMENT and isinstance(item.value, bytes)
        }


def _updates_to_merge(stored: Mapping[Dot, bytes]) -> dict[Dot, bytes]:
    """Select the stored updates that fit into ``MERGED_BYTES`` together, or none if they are too few to merge."""
    fitting = {}
    size = 0
    for dot, update in stored.items():
        if size + len(update) <= MERGED_BYTES:
            fitting[dot] = update
            size += len(update)
    return fitting if len(fitting) >= MERGE_AFTER_UPDATES else {}
