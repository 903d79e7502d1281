"""Writes and deletes values that are too large for one key of a ``StrongStore``. ``StrongStore.load`` reads them.

Such a value is split into *chunks*, each under a key of its own. A write has three steps. First, it stores a
*manifest*: a small key that records when the upload began, and which chunks it has. Second, it stores each chunk in a
separate transaction. Third, it stores a *reference* to the chunks under the value's own key. Chunks never change, so
the value appears atomically in that last step. ``protocol/chunks.py`` has the layout of the keys.

Chunks exist only while their manifest does. So ``collect_chunks`` can find all unused chunks by listing the manifests,
whether a writer has crashed or the value has been deleted.
"""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from math import ceil
from typing import Final

from msgspec.structs import replace

from zmesh.base.model import message_sources
from zmesh.errors import NetworkError
from zmesh.state.api.timeouts import TIMEOUT_S
from zmesh.state.protocol.chunks import ChunkReference, manifests_of, reference_in
from zmesh.state.protocol.kv_store import VALUE_BYTES, Compare, CompareTarget, Delete, Get, Put, Relation, Txn, TxnDone
from zmesh.state.strong.store import StrongStore, unexpected

# An unfinished upload of this age counts as abandoned. If its writer is only slow, the writer starts again.
ABANDONED_AFTER_S: Final = 900
# Deleting an upload may delay an error or a cancellation by this long.
DISCARD_TIMEOUT_S: Final = 1.0
MANIFESTS_PER_READ: Final = 100
# A manifest's key has this version during the upload. The final transaction rewrites it, which raises the version.
UNCOMMITTED: Final = 1
# A manifest's value is the upload's start time in ms, in this many bytes, followed by the reference.
TIME_BYTES: Final = 8


@dataclass
class _Upload:
    write: Put
    reference: ChunkReference
    manifest: Put
    stored_chunks: int = 0

    @property
    def exists(self) -> Compare:
        """The condition for a transaction that this upload's manifest has not been deleted."""
        return Compare(self.manifest.key, CompareTarget.VERSION, Relation.GREATER, 0)


class ChunkWriter:
    """Carries out transactions whose values may need chunks.

    A transaction that is repeated, after an error or with other conditions, continues its uploads and sends no stored
    chunk again. Call ``aclose`` when it will not be repeated.
    """

    def __init__(self, store: StrongStore, wrap: Callable[[Put, bytes], bytes]) -> None:
        """``wrap(write, reference)`` returns the bytes to store at the key, which must end with ``reference``."""
        self._store = store
        self._wrap = wrap
        # An upload is listed from when its manifest is stored until it has succeeded or is found to be deleted.
        self._uploads: dict[Put, _Upload] = {}

    def transact(self, txn: Txn, timeout_s: float) -> Awaitable[TxnDone]:
        """Like ``StrongStore.transact``. The timeout applies to each chunk."""
        large = [write for write in txn.then if isinstance(write, Put) and len(write.value) > VALUE_BYTES]
        return self._upload(txn, large, timeout_s) if large else self._store.transact(txn, timeout_s)

    async def _upload(self, txn: Txn, large: list[Put], timeout_s: float) -> TxnDone:
        """Store the manifests and chunks of the ``large`` writes, and then run ``txn`` with references to them."""
        while True:
            # Step 1: store the manifests of the uploads that are new.
            uploads = [self._uploads.get(write) or _new_upload(write) for write in large]
            manifests = tuple(upload.manifest for upload in uploads if upload.write not in self._uploads)
            if manifests:
                # Check the caller's conditions already here, so that no chunks are sent if they do not hold.
                done = await self._store.transact(replace(txn, then=manifests), timeout_s)
                if not done.succeeded:
                    return done
                self._uploads.update(zip(large, uploads, strict=True))

            # Step 2: store the chunks.
            for upload in uploads:
                await self._send_chunks(upload, timeout_s)

            # Step 3: store the references.
            done = await self._store.transact(self._with_references(txn, uploads), timeout_s)
            if done.succeeded:
                for upload in uploads:
                    self._uploads.pop(upload.write, None)
                # The caller gets no answers for the manifests that ``_with_references`` has added.
                return replace(done, answers=done.answers[: len(txn.then)])

            # Either a condition of the caller has failed, or ``collect_chunks`` has deleted an upload as abandoned.
            # Only in the second case does the loop continue, to start that upload again.
            await self._forget_deleted(uploads, timeout_s)
            if all(write in self._uploads for write in large):
                return done

    async def _forget_deleted(self, uploads: list[_Upload], timeout_s: float) -> None:
        for upload in uploads:
            if await self._store.value(upload.manifest.key, timeout_s) is None:
                self._uploads.pop(upload.write, None)

    async def _send_chunks(self, upload: _Upload, timeout_s: float) -> None:
        """Store the remaining chunks. Stops if the upload was deleted, which also fails the final transaction."""
        keys = upload.reference.chunk_keys(upload.write.key)
        for number in range(upload.stored_chunks, len(keys)):
            chunk = Put(keys[number], upload.write.value[number * VALUE_BYTES : (number + 1) * VALUE_BYTES])
            done = await self._store.transact(Txn((upload.exists,), (chunk,)), timeout_s)
            if not done.succeeded:
                return
            upload.stored_chunks = number + 1

    def _with_references(self, txn: Txn, uploads: list[_Upload]) -> Txn:
        """The final transaction. It writes the manifests again, so that a concurrent deletion of them fails."""
        operations = list(txn.then)
        for upload in uploads:
            value = self._wrap(upload.write, upload.reference.encode())
            operations[txn.then.index(upload.write)] = replace(upload.write, value=value)
            operations.append(upload.manifest)
        return Txn((*txn.compares, *(upload.exists for upload in uploads)), tuple(operations), txn.else_)

    async def aclose(self) -> None:
        """Delete the uploads whose transaction has not succeeded, or leave them to ``collect_chunks``."""
        while self._uploads:
            write, upload = self._uploads.popitem()
            with suppress(NetworkError):
                await self._store.transact(_deletion(write.key, upload.reference, UNCOMMITTED), DISCARD_TIMEOUT_S)


def _new_upload(write: Put) -> _Upload:
    # The clock and the ids come from a context variable, so that a simulation can replace them.
    wall_ms, new_id = message_sources.get()
    upload_id = hashlib.sha256(new_id().encode()).digest()[:8]
    reference = ChunkReference(upload_id, ceil(len(write.value) / VALUE_BYTES), hashlib.sha256(write.value).digest())
    manifest = Put(reference.manifest_key(write.key), wall_ms().to_bytes(TIME_BYTES) + reference.encode())
    return _Upload(write, reference, manifest)


def _deletion(key: str, reference: ChunkReference, manifest_version: int) -> Txn:
    """Return a transaction that deletes a manifest and its chunks, if the manifest still has this version."""
    manifest_key = reference.manifest_key(key)
    is_unchanged = Compare(manifest_key, CompareTarget.VERSION, Relation.EQUAL, manifest_version)
    return Txn((is_unchanged,), tuple(map(Delete, (manifest_key, *reference.chunk_keys(key)))))


async def collect_chunks(store: StrongStore, prefix: str) -> set[str]:
    """Delete the unused chunks of the keys with a prefix, without reading any. Returns the keys that still have some.

    To select exactly one key, pass that key followed by a space as ``prefix``. Any node may call this function at any
    time. Raises the store's errors.
    """
    wall_ms, _ = message_sources.get()
    root = manifests_of(prefix)
    manifests, _ = await store.items(root, TIMEOUT_S)
    remaining = set()
    for first in range(0, len(manifests), MANIFESTS_PER_READ):
        batch = manifests[first : first + MANIFESTS_PER_READ]
        # A manifest's key ends with the key of its value, a space, and the id of the upload.
        keys = [(prefix + manifest.key.removeprefix(root)).rsplit(" ", 1)[0] for manifest in batch]
        done = await store.read(tuple(map(Get, keys)), TIMEOUT_S)
        for key, manifest, page in zip(keys, batch, done.answers, strict=True):
            if isinstance(page, int):
                raise unexpected(done)
            reference = reference_in(manifest.value)
            age_s = (wall_ms() - int.from_bytes(manifest.value[:TIME_BYTES])) / 1000
            is_uploading = manifest.version == UNCOMMITTED and age_s < ABANDONED_AFTER_S
            # With ``more``, the value did not fit into the answer, so its reference is unknown.
            may_be_in_use = page.more or any(reference_in(item.value) == reference for item in page.items)
            if is_uploading or may_be_in_use:
                remaining.add(key)
            elif reference is not None:
                await store.transact(_deletion(key, reference, manifest.version), TIMEOUT_S)
    return remaining
