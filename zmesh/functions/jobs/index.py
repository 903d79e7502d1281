"""``JobIndex``: a copy of the statuses of one function's jobs, for lists and counts.

It is kept only while it is used.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final

from zmesh.errors import BacklogFull, NetworkError
from zmesh.functions.jobs.records import STATE_BY_MARK, JobCounts, JobState, JobStatus, read_record
from zmesh.functions.jobs.retry import follow
from zmesh.functions.jobs.store import JobStore
from zmesh.messaging.pending_requests import without_deadline
from zmesh.state.protocol.kv_store import KeyValue

IDLE_S: Final = 150.0  # longer than Prometheus waits between two readings
FEW: Final = 4  # a list of fewer than this share of the jobs is sorted, and not searched for
SLICE: Final = 5000  # jobs that are filed without a turn of the loop
LAG_S: Final = 1.0  # for a change that this node knows of to arrive here too


class JobIndex:
    def __init__(self, ledger: JobStore) -> None:
        self._ledger = ledger
        self._tasks = ledger.runtime.tasks
        self._jobs: dict[str, KeyValue] = {}  # the oldest first
        self._index: dict[bytes | str, dict[str, None]] = {}  # keys, by the first byte of their value and by owner
        self._open_bytes = Counter[str]()  # of the backlog, by owner
        self._revision = -1  # up to which it has all changes; -1 while it has none
        self._changed = asyncio.Event()
        self._is_used = False
        self._keeping: asyncio.Task[None] | None = None

    async def counts(self) -> JobCounts:
        workers = await self._refresh()
        numbers = {state.value: len(self._index.get(mark, ())) for mark, state in STATE_BY_MARK.items()}
        if not workers:
            numbers["queued"] = numbers["queued"] + numbers["running"]
            numbers["running"] = 0
        queued = self._statuses(self._jobs.values(), JobState.QUEUED, None)
        oldest = next(queued, None) if numbers["queued"] else None
        return JobCounts(
            function=self._ledger.function,
            workers=workers,
            obstacle=self._ledger.obstacle if numbers["queued"] or numbers["asking"] else "",
            oldest_queued_ms=0 if oldest is None else oldest.created_ms,
            **numbers,
        )

    async def newest(self, state: JobState | None, owner: str | None, before: float) -> Iterator[JobStatus]:
        """Read the result before the next ``await``."""
        await self._refresh()
        marks = self._marks_of(state)
        some = [self._index.get(owner, {})] if owner else [self._index.get(mark, {}) for mark in marks]
        items: Iterable[KeyValue] = reversed(self._jobs.values())
        if sum(map(len, some)) * FEW < len(self._jobs):
            items = sorted((self._jobs[key] for keys in some for key in keys), key=lambda each: -each.create_revision)
        return self._statuses((each for each in items if each.create_revision < before), state, owner)

    async def check_share(self, owner: str, job_id: str | None) -> None:
        """Raise ``BacklogFull`` if an owner has as much of the backlog as is free, so that some is left for others."""
        ledger = self._ledger
        room = await ledger.count_room()
        _ = await self._refresh()
        if 0 < room <= self._open_bytes[owner] and f"{ledger.keys.status}{job_id or ''}" not in self._jobs:
            raise BacklogFull(
                f"the unfinished jobs of {owner!r} fill their share of the room for {ledger.function}, so this one was "
                "not stored: try again when some have ended, or cancel some"
            )

    def _marks_of(self, state: JobState | None) -> tuple[bytes, ...]:
        states = (state, JobState.RUNNING) if state is JobState.QUEUED and self._ledger.obstacle else (state,)
        return tuple(mark for mark, each in STATE_BY_MARK.items() if state is None or each in states)

    def _statuses(self, items: Iterable[KeyValue], state: JobState | None, owner: str | None) -> Iterator[JobStatus]:
        """Most of those that do not match are not decoded."""
        marks = self._marks_of(state)
        owned = self._index.get(owner, {}) if owner else self._jobs
        for each in items:
            if each.value.startswith(marks) and each.key in owned and (record := read_record(each.value)):
                status = self._ledger.status_of(record, each)
                if state in (None, status.state) and owner in (None, status.owner):
                    yield status

    async def _refresh(self) -> int:
        """Returns the number of workers. Asking for it shows that the store answers, and that this node may read."""
        self._is_used = True
        needed = self._ledger.latest
        while True:
            workers = await self._ledger.count_workers()
            if self._keeping is None or self._keeping.done():
                with without_deadline():
                    self._keeping = self._tasks.spawn(self._keep(), "list of jobs")
            with suppress(TimeoutError):
                async with asyncio.timeout(self._ledger.runtime.with_min_wait(LAG_S)):
                    while self._revision < needed:
                        self._changed.clear()
                        await self._changed.wait()
            if self._revision >= 0:
                return workers

    async def _keep(self) -> None:
        ledger = self._ledger
        watching = asyncio.ensure_future(follow(ledger.store, ledger.keys.status, self._load, self._take))
        try:
            while self._is_used and not watching.done():
                self._is_used = False
                await asyncio.wait([watching], timeout=IDLE_S)
            if watching.done():
                with suppress(NetworkError):  # the next reader gets it from the store
                    watching.result()
        finally:
            self._keeping = None
            self._forget()
            watching.cancel()
            await asyncio.gather(watching, return_exceptions=True)

    def _forget(self) -> None:
        self._jobs = {}
        self._index = {}
        self._open_bytes = Counter()
        self._revision = -1

    async def _load(self) -> None:
        items, revision = await self._ledger.store.items(self._ledger.keys.status, self._ledger.timeout_s)
        items.sort(key=lambda each: each.create_revision)
        self._forget()
        for first in range(0, len(items), SLICE):
            for each in items[first : first + SLICE]:
                self._file(each)
            await asyncio.sleep(0)
        self._revision = revision
        self._changed.set()

    def _take(self, news: Sequence[KeyValue]) -> None:
        for each in news:
            known = self._jobs.get(each.key)
            if known is None or known.mod_revision < each.mod_revision:
                self._file(each)
        self._revision = max(self._revision, news[-1].mod_revision)
        self._changed.set()

    def _file(self, item: KeyValue) -> None:
        if (known := self._jobs.get(item.key)) is not None:
            for heading in self._account(known, -1):
                del self._index[heading][item.key]
                if not self._index[heading]:
                    del self._index[heading]
        if not item.version:
            self._jobs.pop(item.key, None)
            return
        self._jobs[item.key] = item
        for heading in self._account(item, +1):
            self._index.setdefault(heading, {})[item.key] = None

    def _account(self, item: KeyValue, change: int) -> tuple[bytes | str, ...]:
        """Add a job to the bytes of its owner, or take it off. Returns its headings in the index."""
        record = read_record(item.value) if b"owner" in item.value else None
        if record is None or not record.owner:
            return (item.value[:1],)
        if not record.has_ended:
            self._open_bytes[record.owner] += change << record.weight
            if not self._open_bytes[record.owner]:
                del self._open_bytes[record.owner]
        return item.value[:1], record.owner
