"""``OutputReader``: follows the output of one job."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from typing import Final

import msgspec

from zmesh.base.process.tasks import cancel_and_wait
from zmesh.coordinator.retry import retry_until_available
from zmesh.errors import UnknownJob
from zmesh.functions.jobs.output.batches import JOB_OUTPUT, batch_name, read_batch
from zmesh.functions.jobs.records import JobRecord, item_at, page_at, read_record
from zmesh.functions.jobs.retry import STORE_TIMEOUT_S, watch_forever
from zmesh.functions.jobs.status import JobOutput
from zmesh.functions.jobs.store import JobStore
from zmesh.state.protocol.kv_store import Get, KeyValue, Range

MAX_BUFFERED_BATCHES: Final = 8


class OutputReader:
    """Reads the stored batches in pages, and gets new ones from a watch.

    A reader that falls behind drops what the watch delivers, and reads pages again, so its memory is bounded. Each
    page is read together with the job's status. So the last page of a finished job is the end of its output.
    """

    def __init__(self, store: JobStore, job_id: str, record: JobRecord, after: int) -> None:
        """Prepare to read the items whose position in the output is greater than ``after``."""
        self._store = store
        self._job_id = job_id
        # A later job may reuse the id, but never the uid.
        self._uid = record.uid
        self._prefix = store.keys.data(record)
        self._position = after
        self._batches: deque[KeyValue] = deque()
        self._must_read = True
        self._wakeup = asyncio.Event()
        self._watches: list[asyncio.Task[None]] = []

    async def batches(self) -> AsyncGenerator[list[JobOutput]]:
        """Yield the items until the job has finished. This waits for as long as the store is unavailable."""
        is_complete = False
        try:
            while not is_complete:
                stored: Sequence[KeyValue] = ()
                if self._must_read:
                    stored, is_complete = await self._read_page()
                elif self._batches:
                    stored = [self._batches.popleft()]
                else:
                    await self._wait()
                items = [item for batch in stored for item in self._new_items(batch)]
                if items:
                    yield items
        finally:
            await cancel_and_wait(self._watches)

    def _new_items(self, batch: KeyValue) -> list[JobOutput]:
        items = []
        for position, item in read_batch(batch.key, batch.value):
            if position > self._position:
                self._position = position
                items.append(JobOutput(position, msgspec.json.decode(item.json), item.step, list(item.supersedes)))
        return items

    async def _read_page(self) -> tuple[Sequence[KeyValue], bool]:
        """Returns the next batches, and whether they are the last."""
        self._must_read = False
        self._batches.clear()
        store = self._store
        later = Range(self._prefix + JOB_OUTPUT, after=self._prefix + batch_name(self._position))
        reads = Get(store.keys.status + self._job_id), later
        results = await retry_until_available(store.strong.read, reads, STORE_TIMEOUT_S)
        status = item_at(results, 0)
        record = None if status is None else read_record(status.value)
        if record is None or record.uid != self._uid:
            raise UnknownJob(f"job {self._job_id!r} of {store.function} has expired while its output was being read")
        page = page_at(results, 1)
        # A watch may have set the flag again during the read.
        self._must_read = self._must_read or page.more
        return page.items, record.has_ended and not page.more

    async def _wait(self) -> None:
        """Wait for new output or the job's end. The first call starts the watches, and a failed one raises here."""
        if not self._watches:
            output = watch_forever(self._store.strong, self._prefix + JOB_OUTPUT, self._read_again, self._buffer)
            # Unsupervised: their results are read below.
            self._watches = [asyncio.create_task(output), asyncio.create_task(self._watch_status())]
            for watch in self._watches:
                watch.add_done_callback(lambda _: self._wakeup.set())
        for watch in self._watches:
            if watch.done():
                watch.result()
        self._wakeup.clear()
        await self._wakeup.wait()

    async def _watch_status(self) -> None:
        async with aclosing(self._store.changes(self._job_id)) as changes:
            async for record, _ in changes:
                if record.has_ended or record.uid != self._uid:
                    await self._read_again()

    async def _read_again(self) -> None:
        self._must_read = True
        self._wakeup.set()

    def _buffer(self, changes: Sequence[KeyValue]) -> None:
        if len(self._batches) + len(changes) > MAX_BUFFERED_BATCHES:
            self._must_read = True
        else:
            # A change with version 0 is a deletion.
            self._batches.extend(change for change in changes if change.version)
        self._wakeup.set()
