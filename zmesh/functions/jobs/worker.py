"""``Worker``: claims the jobs of one function for this node, and hands them over when the node rests.

A worker is a key under a lease. A job is free if no such key stands behind its claim. The claim itself has no lease, so
an outage of the store cancels nothing. Taking a worker for dead by mistake costs a repeated step, and never a result.
"""

from __future__ import annotations

import asyncio
import zlib
from collections import OrderedDict
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NoReturn

from msgspec.structs import replace

from zmesh.base.incidents import IncidentKind
from zmesh.coordinator.coordination import ProcessDirectory
from zmesh.errors import LeaseGone, MinorityPartition, NetworkError
from zmesh.functions.jobs.execution import Execution, WorkerContext
from zmesh.functions.jobs.records import JobRecord, JobState, at, read_record
from zmesh.functions.jobs.retry import ANSWER_S, follow, item, page, patiently
from zmesh.state.protocol.kv_store import Get, KeyValue, Put, Range, Txn

LEASE_S: Final = 60.0  # for which an event loop may be blocked; others end the lease of a dead worker at once
UNHEARD_S: Final = 5.0  # until a worker counts as dead whose node this one has never heard of
OFFER_S: Final = 0.02  # for which a job is left to the worker that its id points to, so that claims seldom collide
OVERTAKING_S: Final = 1.0  # by which a worker's own share of the jobs may overtake those of a busy worker
SUSPECT_LOSSES: Final = 2  # from then on, a job does not share its node with another such job, which may be innocent
SUSPECT_S: Final = 30.0  # for which that holds at most
TRIM_S: Final = 3600.0
SLICE: Final = 5000  # jobs that are filed without a turn of the loop


def source_of(function: str) -> str:
    """That of the incident of a node that cannot be a worker."""
    return f"worker of {function}"


class Worker:
    """It works once, from ``work`` to ``hand_over``. A node that resumes makes another one, with another name."""

    def __init__(
        self,
        name: str,
        bench: WorkerContext,
        processes: ProcessDirectory,
        is_well: Callable[[], bool],
        suspects: asyncio.Lock,
    ) -> None:
        """``name`` begins with the node's name and incarnation. Only while ``is_well`` are jobs claimed."""
        self._name = name
        self._bench = bench
        self._processes = processes
        self._is_well = is_well
        self._suspects = suspects
        self._ledger = bench.ledger
        self._store = bench.ledger.store
        self._keys = bench.ledger.keys
        self._loop = asyncio.get_running_loop()
        self._workers: dict[str, tuple[int, float]] = {}  # their leases, and since when they are known
        self._share = 0, 1  # this worker's position among them, and their number
        self._jobs: dict[str, KeyValue] = {}  # all open ones, by id
        self._claims: dict[str, dict[str, None]] = {}  # ids, by worker
        self._claimed_by: dict[str, str] = {}
        self._free = OrderedDict[str, float](), OrderedDict[str, float]()  # its share, and the others, with their times
        self._taken: dict[str, asyncio.Task[None]] = {}  # that it claims or runs
        self._runs: dict[str, Execution] = {}
        self._news = asyncio.Event()
        self._failed = self._loop.create_future()
        self._lease = 0
        self._lost = asyncio.Event()
        self._is_leaving = self._has_left = False
        self._review_timer: asyncio.TimerHandle | None = None

    @property
    def unfinished(self) -> int:
        return len(self._taken)

    async def work(self) -> None:
        """Run until cancelled, or until the node has another incarnation. Raises the store's errors."""
        parts = self._be_listed(), follow(self._store, self._keys.live, self._load, self._take), self._claim_on()
        tasks = [asyncio.ensure_future(each) for each in parts]
        try:
            ended, _ = await asyncio.wait([*tasks, self._failed], return_when=asyncio.FIRST_COMPLETED)
            for each in [*tasks, self._failed]:
                if each in ended and (error := each.result()) is not None:
                    raise error
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def stop_claiming(self) -> None:
        self._is_leaving = True

    async def hand_over(self, patience_s: float, *, waits_for_threads: bool) -> None:
        """Give all jobs back, and leave the list of workers. Call ``stop_claiming`` first."""
        for job_id, task in self._taken.items():
            if job_id not in self._runs:
                task.cancel()  # if its claim arrives, the job is free again when the lease has ended
        if not (waits_for_threads and any(run.has_threads for run in self._runs.values())):
            for run in self._runs.values():
                if run.is_parked:  # the end of the lease frees it soon, without a write for each
                    run.lose()
        open_runs = [run for run in self._runs.values() if not run.is_settled]
        runs = [run.hand_over(patience_s, waits_for_threads=waits_for_threads) for run in open_runs]
        await asyncio.gather(*runs, return_exceptions=True)
        if ending := [self._taken[job_id] for job_id, run in self._runs.items() if not run.is_settled]:
            await asyncio.wait(ending)
        self._has_left = True
        if self._lease:
            with suppress(NetworkError):
                await self._store.revoke(self._lease, self._ledger.timeout_s)
                self._lease = 0

    def close(self) -> None:
        """Stop all runs without a word to the store. Their jobs are free when the lease has ended."""
        self._is_leaving = self._has_left = True
        for run in self._runs.values():
            run.stop()
        for task in self._taken.values():
            if not task.cancelling():
                task.cancel()
        if self._review_timer is not None:
            self._review_timer.cancel()
        if self._lease:
            self._store.held_leases.end_soon(self._lease)

    # -- the list of workers -------------------------------------------------------------------------------------------

    async def _be_listed(self) -> None:
        """A lost lease stops no job: only the claim of another worker does."""
        store = self._store
        keys = self._keys
        while self._is_to_be_listed():
            lost = self._lost = asyncio.Event()
            self._lease = (await patiently(partial(store.grant, LEASE_S, lost=lost.set))).lease_id
            if self._has_left:  # meanwhile: a key under a lease that is renewed would keep its jobs for ever
                store.held_leases.end_soon(self._lease)
                break
            with suppress(LeaseGone):
                entries = Put(keys.worker + self._name, b"", self._lease), Put(keys.entry, b"")
                await patiently(store.transact, Txn((), entries))
                self._ledger.runtime.incidents.end(IncidentKind.JOBS_WAITING, source=source_of(self._ledger.function))
                while not lost.is_set():
                    self._ledger.archive.trim_soon()
                    with suppress(TimeoutError):
                        async with asyncio.timeout(TRIM_S):
                            await lost.wait()
            if self._lease:
                store.held_leases.end_soon(self._lease)
        if self._has_left:
            await asyncio.Event().wait()  # until it is cancelled: a return would ask for a new worker

    def _is_to_be_listed(self) -> bool:
        return self._name.startswith(f"{self._processes.own()} ") and not self._has_left

    def review(self) -> None:
        """End the leases of workers that are gone. Call this when nodes, the policy or ``is_well`` have changed."""
        self._news.set()
        now = self._loop.time()
        patience_s = self._ledger.runtime.with_min_wait(UNHEARD_S)
        if self._review_timer is not None:
            self._review_timer.cancel()
        unheard = []
        for name, (lease, since) in self._workers.items():
            process = name.rpartition(" ")[0]
            if name == self._name or self._is_leaving:
                continue
            if self._processes.is_up(process):
                if not self._ledger.runtime.access.may_offer(name.partition(" ")[0], self._ledger.function):
                    self._store.held_leases.end_soon(lease)  # it may not even do that itself
            elif self._processes.has_ended(process) or (
                now - since >= patience_s and self._processes.is_unheard(process)
            ):
                self._store.held_leases.end_soon(lease)
            else:
                unheard.append(name)
        self._review_timer = self._loop.call_later(patience_s, self.review) if unheard else None

    def _take_worker(self, name: str, entry: KeyValue) -> None:
        known = self._workers.pop(name, None)
        if entry.version:
            self._workers[name] = entry.lease, self._loop.time()
        elif name == self._name:
            if known is not None and known[0] == self._lease:  # another worker has taken this one for dead
                self._lost.set()
        else:
            for job_id in reversed(list(self._claims.get(name, ()))):
                self._file(job_id)
        self._share = sum(other < self._name for other in self._workers), max(1, len(self._workers))
        self.review()

    # -- the open jobs -------------------------------------------------------------------------------------------------

    async def _load(self) -> None:
        items, revision = await self._store.items(self._keys.live, self._ledger.timeout_s)
        known = [*(self._keys.worker + name for name in self._workers), *(each.key for each in self._jobs.values())]
        there = {each.key for each in items}
        self._take([KeyValue(key, b"", 0, revision, 0, 0) for key in known if key not in there])
        items.sort(key=lambda each: (each.key.startswith(self._keys.open), each.create_revision))
        for first in range(0, len(items), SLICE):
            self._take(items[first : first + SLICE])
            await asyncio.sleep(0)
        for job_id, run in list(self._runs.items()):
            run.bell.set()
            if job_id not in self._jobs and run.revision <= revision:
                run.lose()

    def _take(self, news: Sequence[KeyValue]) -> None:
        keys = self._keys
        for each in news:
            if each.key.startswith(keys.open):
                self._take_job(each.key[len(keys.open) :], each)
            elif each.key.startswith(keys.worker):
                self._take_worker(each.key.removeprefix(keys.worker), each)
            elif run := self._runs.get(each.value.decode(errors="replace")):
                run.bell.set()

    def _take_job(self, job_id: str, entry: KeyValue) -> None:
        known = self._jobs.get(job_id)
        if known is not None and known.mod_revision >= entry.mod_revision:
            return
        if (run := self._runs.get(job_id)) is not None and run.revision < entry.mod_revision:
            run.lose()
        if entry.version:
            self._jobs[job_id] = entry
        else:
            self._jobs.pop(job_id, None)
        self._file(job_id)

    def _file(self, job_id: str, *, is_dropped: bool = False) -> None:
        """Note who has a job, and queue it if it is free. ``is_dropped``: its run here has ended without a word."""
        for queue in self._free:
            queue.pop(job_id, None)
        if (former := self._claimed_by.pop(job_id, None)) is not None:
            del self._claims[former][job_id]
            if not self._claims[former]:
                del self._claims[former]
        entry = self._jobs.get(job_id)
        if entry is None or (record := read_record(entry.value)) is None:
            return
        if record.worker:
            self._claimed_by[job_id] = record.worker
            self._claims.setdefault(record.worker, {})[job_id] = None
            is_held = not is_dropped if record.worker == self._name else record.worker in self._workers
            if is_held:
                return
        elif record.wakes_ms and (left_ms := record.wakes_ms - self._ledger.runtime.wall_ms()) > 0:
            self._loop.call_later(min(left_ms / 1000 + 0.001, LEASE_S), self._file_again, job_id, entry)
            return
        if job_id not in self._taken:
            position, number = self._share
            queue = self._free[number > 1 and zlib.crc32(job_id.encode()) % number != position]
            queue[job_id] = self._loop.time()
            if record.starts:
                queue.move_to_end(job_id, last=False)
            self._news.set()

    def _file_again(self, job_id: str, entry: KeyValue) -> None:
        if self._jobs.get(job_id) is entry and not self._is_leaving:
            self._file(job_id)

    # -- claiming ------------------------------------------------------------------------------------------------------

    async def _claim_on(self) -> NoReturn:
        places = self._bench.places
        while True:
            self._news.clear()
            queue, wait_s = self._next_queue()
            if queue is None:
                with suppress(TimeoutError):
                    async with asyncio.timeout(wait_s):
                        await self._news.wait()
                continue
            await places.take()
            queue, _ = self._next_queue()
            if queue is None:
                places.leave()
            else:
                self._begin(queue.popitem(last=False)[0])

    def _next_queue(self) -> tuple[OrderedDict[str, float] | None, float | None]:
        """The queue whose first job is next. If there is none: how long until there may be one without news."""
        own, others = self._free
        if self._is_leaving or self._name not in self._workers or not (own or others) or not self._is_well():
            return None, None
        if not others:
            return own, None
        since = next(iter(others.values()))
        if own:
            return (others if since + OVERTAKING_S < next(iter(own.values())) else own), None
        wait_s = since + OFFER_S - self._loop.time()
        return (None, max(wait_s, 0.001)) if wait_s > 0 else (others, None)

    def _begin(self, job_id: str) -> None:
        """The place that was taken goes with the job."""
        attempt = _Attempt(self._jobs[job_id])
        task = self._taken[job_id] = self._bench.tasks.spawn(self._claim_and_run(job_id, attempt), "job")
        task.add_done_callback(partial(self._ended, job_id, attempt))

    def _ended(self, job_id: str, attempt: _Attempt, _task: object) -> None:
        del self._taken[job_id]
        run = self._runs.pop(job_id, None)
        entry = self._jobs.get(job_id)
        attempt.prove()
        if run is not None:
            run.close()
        elif attempt.has_place:
            self._bench.places.leave()
        if entry is None or self._is_leaving:
            return
        if run is not None and not run.is_settled:
            self._jobs[job_id] = entry if entry.mod_revision >= run.revision else attempt.entry
            self._file(job_id, is_dropped=True)
        elif entry.mod_revision > attempt.entry.mod_revision or attempt.is_held_elsewhere:
            self._loop.call_later(OFFER_S * attempt.is_held_elsewhere, self._file_again, job_id, entry)

    async def _claim_and_run(self, job_id: str, attempt: _Attempt) -> None:
        try:
            record = await self._claim_for(job_id, attempt)
            if (data := await self._claim(job_id, attempt, record)) is not None:
                await self._runs[job_id].run(data)
        except NetworkError as error:  # a refusal, or a full etcd
            if not self._failed.done():
                self._failed.set_result(error)

    async def _claim_for(self, job_id: str, attempt: _Attempt) -> JobRecord:
        """The record with which to claim a job. That of a lost worker is the last status that it has written."""
        record = attempt.record
        if record.worker:
            status = await patiently(self._store.value, self._keys.status + job_id)
            last = (status and read_record(status.value)) or record
            record = replace(last if last.token == record.token else record, losses=last.losses + (not last.is_parked))
            if record.losses >= SUSPECT_LOSSES and not last.is_parked:
                await self._be_only_suspect(attempt)
        return replace(
            record,
            state=JobState.ASKING if record.question_id else JobState.RUNNING,
            worker=self._name,
            node=self._ledger.runtime.node_id,
            starts=record.starts + (record.losses < self._bench.attempts),
            changed_ms=self._ledger.runtime.wall_ms(),
            is_parked=False,
            wakes_ms=0,
            obstacle="",
        )

    async def _be_only_suspect(self, attempt: _Attempt) -> None:
        attempt.has_place = False
        self._bench.places.leave()
        await self._suspects.acquire()
        attempt.suspicion = self._suspects, self._loop.call_later(SUSPECT_S, attempt.prove)
        await self._bench.places.take()
        attempt.has_place = True

    async def _claim(self, job_id: str, attempt: _Attempt, record: JobRecord) -> Sequence[KeyValue] | None:
        """Make a run, and return the job's data. Returns None if another worker was faster."""
        keys = self._keys
        entry = attempt.entry
        former = attempt.record.worker
        is_free = [at(entry.key, entry.mod_revision)]
        if former not in ("", self._name):
            is_free.append(at(keys.worker + former, 0))
        writes = keys.opening(job_id, record)
        data = keys.data(record)
        write = partial(self._store.transact, Txn(tuple(is_free), (Range(data), *writes), (Get(entry.key),)))
        try:
            done = await write(ANSWER_S)
        except MinorityPartition as error:
            done = await self._bench.stalls.retry_write(self._ledger.function, job_id, error, write)
        claim = replace(entry, value=writes[0].value, mod_revision=done.revision) if done.succeeded else item(done, 0)
        if claim is None or claim.value != writes[0].value:  # else an attempt without an answer has succeeded
            attempt.is_held_elsewhere = claim is not None and claim.mod_revision == entry.mod_revision
            return None
        attempt.entry = claim
        run = self._runs[job_id] = Execution(self._bench, job_id, record, claim.mod_revision, attempt.prove)
        if done.succeeded and not page(done, 0).more:
            items: Sequence[KeyValue] = page(done, 0).items
        else:
            items, _ = await patiently(self._store.items, data)
        known = self._jobs.get(job_id)
        if known is None or known.mod_revision > run.revision:  # the watch was faster than the answer
            run.lose()
        return None if run.is_stopped else items


class _Attempt:
    """A job that a worker claims or runs."""

    __slots__ = ("entry", "has_place", "is_held_elsewhere", "record", "suspicion")

    def __init__(self, entry: KeyValue) -> None:
        record = read_record(entry.value)
        if record is None:
            raise LookupError(entry.key)  # never: only records are queued
        self.entry = entry
        self.record = record
        self.has_place = True  # until a run has it
        self.is_held_elsewhere = False  # its worker is listed again, which the watch has not told yet
        self.suspicion: tuple[asyncio.Lock, asyncio.TimerHandle] | None = None

    def prove(self) -> None:
        """Let the next suspect run."""
        if self.suspicion is not None:
            (lock, timer) = self.suspicion
            self.suspicion = None
            timer.cancel()
            lock.release()
