"""``Scheduler``: spawns a job for each occurrence of a function's cron schedule."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Container
from contextlib import suppress
from math import inf
from typing import Final, NamedTuple, NoReturn

import msgspec

from zmesh.base.incidents import IncidentKind
from zmesh.errors import BacklogFull, MinorityPartition
from zmesh.functions.jobs.cron import Cron, ScheduleState, describe_overlap
from zmesh.functions.jobs.dispatch.delay_queue import timer_s
from zmesh.functions.jobs.records import absent, decode_or_none, unchanged
from zmesh.functions.jobs.store import JobStore
from zmesh.state.protocol.kv_store import Delete, KeyValue, Put, Txn

logger = logging.getLogger("zmesh.jobs")
# After writing to the store, the scheduler sleeps at most this long before it checks the schedule again.
RETRY_S: Final = 1.0


class _ScheduleCandidate(NamedTuple):
    """The registration of a worker that has a schedule. The newest sorts last."""

    revision: int
    fingerprint: bytes


class Scheduler:
    """Spawns the jobs of a function's cron schedule. Each dispatcher has one scheduler.

    During a rolling deploy, workers can have different schedules. Each worker with a schedule registers in the store as
    a *candidate*, and only the newest candidate's schedule applies. If the schedule is removed from the code, its
    stored state is deleted once no candidate is left.

    A run never starts twice, because one conditional transaction both spawns the job and records the run.
    """

    def __init__(self, fingerprint: str, store: JobStore, cron: Cron | None, open_jobs: Container[str]) -> None:
        # The scheduler next acts at this wall-clock time, unless the store changes. 0 means that it is busy now.
        self.next_ms = 0.0
        # A fingerprint is the hash of a worker's job settings, which include the schedule.
        self._fingerprint = fingerprint.encode()
        self._store = store
        self._runtime = store.runtime
        self._cron = cron
        # The dispatcher keeps this up to date with the ids of the function's unfinished jobs.
        self._open_jobs = open_jobs
        self._candidates: dict[str, _ScheduleCandidate] = {}
        # Whether the newest candidate has this worker's settings, so that this worker's schedule applies.
        self._is_newest = False
        self._state: ScheduleState | None = None
        # The revision is 0 while the store has no state for the schedule.
        self._state_revision = 0
        self._wakeup = asyncio.Event()

    def update(self, entry: KeyValue) -> None:
        """Apply a changed store entry. The entry holds either the schedule's state or a worker's registration."""
        # An entry with the version 0 has been deleted.
        if entry.key == self._store.keys.schedule:
            self._state_revision = entry.mod_revision if entry.version else 0
            self._state = decode_or_none(entry.value, ScheduleState) if entry.version else None
        else:
            self._update_candidate(entry)
        self._wakeup.set()

    def _update_candidate(self, entry: KeyValue) -> None:
        if entry.version:
            self._candidates[entry.key] = _ScheduleCandidate(entry.create_revision, entry.value)
        else:
            self._candidates.pop(entry.key, None)
        newest = max(self._candidates.values(), default=None)
        self._is_newest = newest is not None and newest.fingerprint == self._fingerprint

    def note_end(self, job_id: str) -> None:
        """Note that a job has ended. Runs never overlap, so the next one may have been waiting for that."""
        if self._state is not None and job_id == self._state.last_job_id:
            self._wakeup.set()

    async def run(self, loaded: asyncio.Event) -> NoReturn:
        """Spawn scheduled jobs until cancelled. ``loaded`` is set while the dispatcher's copy of the store is complete.

        Raises ``Refused`` if the store denies access, or ``PeerLost`` if this node leaves the mesh.
        """
        try:
            while True:
                await loaded.wait()
                self._wakeup.clear()
                self.next_ms = 0
                delay_s: float | None = RETRY_S
                try:
                    delay_s = await self._advance()
                except MinorityPartition:
                    # The store is unavailable, so retry later. The store reports its own outages.
                    pass
                except BacklogFull as error:
                    self._set_overdue_reason(f"a scheduled run is overdue: {error}")
                if delay_s is None:
                    self.next_ms = inf
                with suppress(TimeoutError):
                    async with asyncio.timeout(delay_s):
                        await self._wakeup.wait()
        finally:
            self._set_overdue_reason("")

    async def _advance(self) -> float | None:
        """Update the stored schedule, or spawn a run that is due.

        Returns the seconds to sleep, or None to sleep until the store changes.
        """
        cron = self._cron
        state = self._state
        is_orphaned = self._state_revision > 0 and not self._candidates
        if cron is None and is_orphaned:
            await self._write(Delete(self._store.keys.schedule))
            return RETRY_S

        if cron is None or not self._is_newest:
            self._set_overdue_reason("")
            return None

        now_ms = self._runtime.wall_ms()
        if state is None or not state.is_for(cron):
            last_ms = 0 if state is None else state.last_ms
            await self._write(self._put(ScheduleState.new(cron, now_ms, last_ms)))
            return RETRY_S

        occurrence_ms = state.next_ms(cron, now_ms)
        if occurrence_ms > now_ms:
            self._set_overdue_reason("")
            self.next_ms = occurrence_ms
            # ``timer_s`` caps the sleep, so that a change of the wall clock is noticed.
            return timer_s(occurrence_ms - now_ms)
        if state.last_job_id in self._open_jobs:
            self._set_overdue_reason(describe_overlap(self._store.function, state.last_job_id))
            return None
        await self._spawn(state, state.started(cron, occurrence_ms))
        return RETRY_S

    async def _spawn(self, before: ScheduleState, after: ScheduleState) -> None:
        store = self._store
        guards = unchanged(store.keys.schedule, self._state_revision), absent(store.keys.open + before.last_job_id)
        is_spawned = await store.spawn_scheduled(after.last_job_id, after.last_ms, guards, self._put(after))
        # A job with this id may already exist. Save the new state anyway, so that the schedule moves on to the next
        # run. The same ``guards`` apply, so this cannot overwrite another scheduler's update.
        if not is_spawned:
            await store.strong.transact(Txn(guards, (self._put(after),)), store.timeout_s)
        elif after.skipped > before.skipped:
            logger.warning(
                "skipped %d scheduled run(s) of %s that could not start in time; job %r runs in their place",
                after.skipped - before.skipped,
                store.function,
                after.last_job_id,
            )

    def _put(self, state: ScheduleState) -> Put:
        return Put(self._store.keys.schedule, msgspec.msgpack.encode(state))

    async def _write(self, write: Put | Delete) -> None:
        await self._store.strong.transact(
            Txn((unchanged(write.key, self._state_revision),), (write,)), self._store.timeout_s
        )

    def _set_overdue_reason(self, reason: str) -> None:
        """Begin the incident of an overdue run, or end it if ``reason`` is empty."""
        if reason:
            self._runtime.incidents.begin(IncidentKind.SCHEDULE_OVERDUE, source=self._store.function, reason=reason)
        else:
            self._runtime.incidents.end(IncidentKind.SCHEDULE_OVERDUE, source=self._store.function)
