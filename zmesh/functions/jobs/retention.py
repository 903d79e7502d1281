"""``JobRetention``: removes the oldest ended jobs of one function, since the strong store is in memory."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import Final

import msgspec

from zmesh.errors import NetworkError
from zmesh.functions.jobs.records import EndedJob, JobKeys, at
from zmesh.functions.jobs.retry import OPERATIONS, delete_all, patiently
from zmesh.messaging.context import NodeContext
from zmesh.messaging.pending_requests import without_deadline
from zmesh.state.protocol.kv_store import Delete, KeyValue, Operation, Put, Txn, TxnDone
from zmesh.state.strong.store import StrongStore

logger = logging.getLogger("zmesh.jobs")
KEPT_JOBS: Final = 10_000
KEPT_MS: Final = 7 * 24 * 3600 * 1000
TRIM_JOBS: Final = 1000  # end between two trimmings, each of which reads the list of all ended jobs
TRIM_SHARE: Final = 16  # of the limit of bytes, likewise
BATCH: Final = OPERATIONS // 4  # jobs in one transaction
_read_note: Final = msgspec.msgpack.Decoder(EndedJob).decode


class JobRetention:
    """Any node that has ended a job may trim, and several may do it at once."""

    def __init__(self, store: StrongStore, keys: JobKeys, runtime: NodeContext, limit_bytes: int) -> None:
        self._store = store
        self._keys = keys
        self._runtime = runtime
        self._tasks = runtime.tasks
        self._limit_bytes = limit_bytes
        self._added_bytes = 0
        self._is_due = False
        self._trimming: asyncio.Task[None] | None = None

    def note_end(self, done: TxnDone, size: int) -> None:
        """This node has carried out ``JobKeys.ending``."""
        self._added_bytes += size
        number = done.answers[0]
        if self._added_bytes > self._limit_bytes // TRIM_SHARE or (isinstance(number, int) and not number % TRIM_JOBS):
            self.trim_soon()

    def trim_soon(self) -> None:
        self._is_due = True
        self._added_bytes = 0
        if self._trimming is None or self._trimming.done():
            with without_deadline():
                self._trimming = self._tasks.spawn(self._trim(), "removal of ended jobs")

    async def _trim(self) -> None:
        try:
            while self._is_due:
                self._is_due = False
                entries, _ = await patiently(self._store.items, self._keys.ended)
                surplus = self._surplus(entries)
                batches = [surplus[first : first + BATCH] for first in range(0, len(surplus), BATCH)]
                for first in range(0, len(batches), BATCH):
                    removals = map(self._remove, batches[first : first + BATCH])
                    for error in filter(None, await asyncio.gather(*removals, return_exceptions=True)):
                        raise error
        except NetworkError as error:  # a caller that has cancelled a job may not delete its steps: a worker will
            logger.debug("ended jobs stay for now: %s", error)

    def _surplus(self, entries: Sequence[KeyValue]) -> list[tuple[KeyValue, EndedJob]]:
        oldest_key = f"{self._keys.ended}{self._runtime.wall_ms() - KEPT_MS:015d}"
        surplus = []
        size = 0
        for number, entry in enumerate(reversed(entries)):
            try:
                note = _read_note(entry.value)
            except (msgspec.MsgspecError, ValueError):
                note = EndedJob("", 0, has_data=True)
            size += note.size
            is_too_much = number >= KEPT_JOBS or (number > 0 and size > self._limit_bytes)
            if is_too_much or entry.key < oldest_key or not note.job_id:
                surplus.append((entry, note))
        return surplus[::-1]

    async def _remove(self, batch: Sequence[tuple[KeyValue, EndedJob]]) -> None:
        """The status goes first, so that the job cannot be retried without its steps. Its entry goes last."""
        keys = self._keys
        writes = list[Operation]()
        for entry, note in batch:
            token = entry.key.rpartition(" ")[2]
            writes.append(Delete(keys.timeline + token))
            writes += [Delete(prefix + note.job_id) for prefix in (keys.status, keys.result) if note.job_id]
            left = msgspec.msgpack.encode(EndedJob("", 0, has_data=True))
            writes.append(Put(entry.key, left) if note.has_data else Delete(entry.key))
        unchanged = tuple(at(entry.key, entry.mod_revision) for entry, _ in batch)
        if not (await patiently(self._store.transact, Txn(unchanged, tuple(writes)))).succeeded:
            self._is_due = True  # a job was retried, or another node trims too
            return
        for entry, note in batch:
            if note.has_data:
                data, _ = await patiently(self._store.items, keys.data_of(entry.key))
                await delete_all(self._store, [*(each.key for each in data), entry.key])
