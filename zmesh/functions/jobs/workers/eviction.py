"""Releases the jobs of a hung worker process, so that only the job that has caused the hang is penalized.

The supervisor process does this after it has suspended the worker, and before it kills the worker. The guilty job's
attempt fails, and the innocent jobs are requeued without a penalty. Jobs that are not released here are claimed by
other workers once the process is gone, and a crash is then counted against each of them.

``JobKeys`` has the key prefixes of one function in the Raft store: ``worker`` for its workers, ``open`` for its
unfinished jobs, and ``status`` for all its jobs. Its ``open_writes`` requeue a job, and its ``end_writes`` end one.
"""

from __future__ import annotations

import asyncio
from typing import Final, NamedTuple

from msgspec.structs import replace

from zmesh.functions.jobs.diagnostics.attempts import latest_attempt, put_attempt
from zmesh.functions.jobs.options import RetryPolicy
from zmesh.functions.jobs.records import DIRECTORY, JobKeys, JobRecord, read_record, unchanged, without_worker_fields
from zmesh.functions.jobs.retry import STORE_TIMEOUT_S
from zmesh.functions.jobs.status import JobState
from zmesh.state.protocol.kv_store import KeyValue, Operation, Txn
from zmesh.state.strong.store import StrongStore

# A job can cause a hang without appearing on the stack, for example through a call to another function. So if a hang
# has no suspect, a job is requeued without a penalty only while it has had fewer than this many attempts.
MAX_FREE_STARTS: Final = 10


class Hang(NamedTuple):
    """What a supervisor has found out about a worker that hangs."""

    node_id: str
    at_ms: int
    reason: str
    stack: str
    suspects: dict[str, RetryPolicy]  # The keys are the uids of the jobs that may have caused the hang.
    # This is true if only one thread can have caused the hang.
    is_certain: bool


async def evict_jobs(strong: StrongStore, hang: Hang) -> None:
    """Fail the attempt of the job that has caused the hang, and requeue the innocent jobs."""
    # Below ``DIRECTORY``, there is a key for each function that has had a worker or a job.
    functions, _ = await strong.items(DIRECTORY, STORE_TIMEOUT_S)
    evictions = (_evict_function(strong, JobKeys(entry.key.removeprefix(DIRECTORY)), hang) for entry in functions)
    await asyncio.gather(*evictions, return_exceptions=True)  # The access policy may hide some functions.


async def _evict_function(strong: StrongStore, keys: JobKeys, hang: Hang) -> None:
    workers, _ = await strong.items(f"{keys.worker}{hang.node_id} ", STORE_TIMEOUT_S)
    if workers:
        names = {worker.key.removeprefix(keys.worker) for worker in workers}
        entries, _ = await strong.items(keys.open, STORE_TIMEOUT_S)
        claimed = []
        for entry in entries:
            record = read_record(entry.value)
            if record is not None and record.worker in names:
                claimed.append(entry)
        await asyncio.gather(*(_evict_job(strong, keys, entry, hang) for entry in claimed))


async def _evict_job(strong: StrongStore, keys: JobKeys, entry: KeyValue, hang: Hang) -> None:
    job_id = entry.key.removeprefix(keys.open)
    status = await strong.value(keys.status + job_id, STORE_TIMEOUT_S)
    record = None if status is None else read_record(status.value)
    # ``began_ms`` is 0 if the latest attempt has already been stored.
    if record is not None and record.began_ms and not record.has_ended:
        writes = _eviction_writes(keys, job_id, record, hang)
        await strong.transact(Txn((unchanged(entry.key, entry.mod_revision),), writes), STORE_TIMEOUT_S)


def _eviction_writes(keys: JobKeys, job_id: str, record: JobRecord, hang: Hang) -> tuple[Operation, ...]:
    """Return the writes that requeue an innocent job, or that fail the attempt of the guilty job.

    If it is unclear whether the job is guilty, there are no writes, so its next claim counts a crash.
    """
    attempt = replace(latest_attempt(record), outcome="moved", ended_ms=hang.at_ms)
    record = replace(record, worker="", is_suspended=False, wakes_ms=0, obstacle="", began_ms=0, changed_ms=hang.at_ms)

    # ``policy`` is None unless this job is a suspect. If the hang has suspects, all other jobs are innocent. If it has
    # none, each job is presumed innocent until it has had ``MAX_FREE_STARTS`` attempts.
    policy = hang.suspects.get(record.uid)
    is_innocent = policy is None if hang.suspects else record.starts < MAX_FREE_STARTS
    if is_innocent:
        record = replace(record, state=record.unclaimed_state)
        return *keys.open_writes(job_id, record), put_attempt(keys.data(record), attempt)
    # To be guilty, the job must be a suspect, and the cause of the hang must be certain.
    if policy is None or not hang.is_certain:
        return ()

    error = {"error_type": "WorkerHung", "error_text": f"the job's worker {hang.reason}, and was killed"}
    write = put_attempt(keys.data(record), replace(attempt, outcome="failed", traceback=hang.stack, **error))
    record = replace(without_worker_fields(record), failures=record.failures + 1, crashes=0, details=None, **error)

    if record.failures > policy.retries:
        size = record.data_bytes + len(write.value)
        return *keys.end_writes(job_id, replace(record, state=JobState.FAILED), size, has_data=True), write
    wakes_ms = hang.at_ms + policy.delay_ms(record.failures, record.uid)
    return *keys.open_writes(job_id, replace(record, state=JobState.QUEUED, wakes_ms=wakes_ms)), write
