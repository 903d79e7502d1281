"""Stores how an attempt of a job has ended: ``store_result``, ``store_failure`` or ``decline``.

Each commits one transaction, which either ends the job or returns it to the queue. The transaction goes through the
attempt's ``claim``, and so has no effect if another worker has taken the job.

A job's *record* is its stored status. The attempt's ``journal`` holds its history, from which a retry replays the
finished steps. ``log`` has captured what the attempt has logged, and closing it returns the writes that save the rest.
"""

from __future__ import annotations

import logging
from typing import Final

import msgspec
from msgspec.structs import replace

from zmesh.base.interpreter.stacks import format_traceback
from zmesh.coordinator.retry import retry_until_available
from zmesh.errors import InvalidArguments, NetworkError
from zmesh.functions.exceptions import expected_error
from zmesh.functions.jobs.diagnostics.attempts import JOB_ATTEMPT, latest_attempt, put_attempt
from zmesh.functions.jobs.diagnostics.timeline import TIMELINE_STEPS
from zmesh.functions.jobs.output.batches import JOB_OUTPUT
from zmesh.functions.jobs.records import JOB_CHILD, JobRecord, declined, page_at, without_error, without_worker_fields
from zmesh.functions.jobs.replay.attempt import AttemptContext
from zmesh.functions.jobs.replay.errors import UnrecordedValue
from zmesh.functions.jobs.replay.log import AttemptLog
from zmesh.functions.jobs.replay.operations import MAX_TEXT_CHARS, OUTAGE_BACKOFF, is_store_outage
from zmesh.functions.jobs.replay.scope import Scope
from zmesh.functions.jobs.results import RESULT_JSON, StoredResult
from zmesh.functions.jobs.retry import MAX_TXN_OPERATIONS, delete_all
from zmesh.functions.jobs.status import JobState
from zmesh.messaging.mailboxes.handlers import describe_error
from zmesh.messaging.protocol.frames import encodable
from zmesh.state.large_values import collect_chunks
from zmesh.state.protocol.kv_store import VALUE_BYTES, Delete, Operation, Put, Range, TxnDone
from zmesh.state.strong.access_check import JOB_ANSWER

logger = logging.getLogger("zmesh.jobs")
# The transaction that ends a job deletes at most this many keys, which leaves room for its other writes.
MAX_DELETES: Final = MAX_TXN_OPERATIONS - 10
# After a job succeeds, the store remembers at most this many of its child jobs. The limit saves space.
MAX_LISTED_CHILDREN: Final = 1000


# -- success -----------------------------------------------------------------------------------------------------------


async def store_result(
    attempt: AttemptContext, log: AttemptLog, result: StoredResult, earlier_attempts_bytes: int
) -> None:
    """Store the job's result, and mark the job as done.

    The job's arguments and history are deleted. The lists of its steps, attempts and child jobs are kept.
    ``earlier_attempts_bytes`` is the stored size of that list of attempts.
    """
    keys = attempt.context.store.keys
    prefix = attempt.journal.prefix

    # Collect what is kept of the job. ``size`` counts toward the storage limit for finished jobs.
    writes: list[Operation] = [Put(keys.result + attempt.claim.job_id, result.packed)]
    size = len(result.packed)
    if result.json is not None:
        writes.append(Put(prefix + RESULT_JSON, result.json))
        size += len(result.json)
    steps = [step for step in attempt.journal.keys.values() if step is not None]
    if steps:
        timeline = msgspec.msgpack.encode(steps[-TIMELINE_STEPS:])
        writes.append(Put(keys.timeline + attempt.claim.record.uid, timeline))
        size += len(timeline)
    log_writes = log.close()
    writes += log_writes

    # Delete as much of the other data as fits into the same transaction.
    unneeded_keys, kept_bytes = _unneeded_keys(attempt)
    kept_bytes += earlier_attempts_bytes
    size += kept_bytes + sum(len(write.value) for write in log_writes)
    writes += map(Delete, unneeded_keys[:MAX_DELETES])
    # Look up any values from ``Job.answer`` that the job never used, so that they can be deleted below.
    writes.append(Range(prefix + JOB_ANSWER))

    # ``has_data`` tells ``JobRetention`` whether it must look for data keys when the job expires.
    record = replace(without_error(without_worker_fields(attempt.claim.record)), state=JobState.DONE, data_bytes=0)
    may_leave_keys = len(unneeded_keys) > MAX_DELETES or record.question_number > 0
    keeps_data = result.json is not None or kept_bytes > 0
    has_earlier_attempts = record.starts > 1
    has_data = may_leave_keys or keeps_data or has_earlier_attempts
    done = await _end_job(attempt, record, size, *writes, has_data=has_data, has_log=bool(log_writes))
    if done is None:  # Another worker has taken the job.
        return

    # Delete the remaining data, and the chunks of any large values.
    # The transaction's last result belongs to the ``Range`` above.
    answers = [answer.key for answer in page_at(done, -1).items]
    await delete_all(attempt.context.store.strong, unneeded_keys[MAX_DELETES:] + answers)
    if attempt.journal.data_bytes > VALUE_BYTES:
        await retry_until_available(collect_chunks, attempt.context.store.strong, prefix)


def _unneeded_keys(attempt: AttemptContext) -> tuple[list[str], int]:
    """Return the data keys to delete when the job is done, and the size of the output and child links that stay."""
    start = len(attempt.journal.prefix)
    unneeded = []
    kept_bytes = attempt.output.size_bytes
    children = 0
    for key in attempt.journal.keys:
        if key.startswith(JOB_CHILD, start) and children < MAX_LISTED_CHILDREN:
            children += 1
            kept_bytes += len(key)
        elif not key.startswith((JOB_ATTEMPT, JOB_OUTPUT), start):
            unneeded.append(key)
    return unneeded, kept_bytes


# -- failure -----------------------------------------------------------------------------------------------------------


async def store_failure(
    attempt: AttemptContext,
    log: AttemptLog,
    root: Scope | None,
    raised: BaseException,
    *,
    final_errors: tuple[type[Exception], ...],
) -> None:
    """End the job as failed, or requeue it with a backoff if it has retries left.

    ``root`` is the scope of the job's function, or None if that has not started. ``final_errors`` are never retried.
    """
    error = _error_to_report(raised, attempt.context.server.raises)

    # Mark the point in the history from which a retry runs the failed operations again. No retry is allowed if it
    # would repeat a step that has succeeded, but whose result could not be stored.
    is_retry_safe = True
    if root is not None:
        is_retry_safe = root.record_retry_point(raised)
    attempt.output.supersede_running_steps()
    writes = attempt.journal.peek_batch()

    # Record the attempt with its error, but without any credentials that the error may quote.
    record = replace(without_worker_fields(attempt.claim.record), crashes=0, data_bytes=attempt.journal.data_bytes)
    error_type, text = describe_error(error)
    text = attempt.credentials.mask(text)[:MAX_TEXT_CHARS]
    traceback = attempt.credentials.mask(format_traceback(raised))
    record, attempt_writes = attempt_end_writes(
        attempt, log, record, outcome="failed", error_type=error_type, error_text=text, traceback=traceback
    )
    writes += attempt_writes

    # An error that is not the job's fault uses up no retry.
    waiting = _record_for_free_retry(attempt, record, error, is_retry_safe=is_retry_safe)
    if waiting is not None:
        await attempt.claim.requeue(waiting, *writes)
        return

    # The failure counts against the job. An error that the function declares in ``raises`` is a regular outcome: it
    # is stored with its details, and is neither logged nor retried.
    server = attempt.context.server
    record = replace(record, error_type=error_type, error_text=text, details=None, failures=record.failures + 1)
    # ``is_of_call`` means that the invalid arguments are not the job's own, but those of a call that it has made.
    has_invalid_arguments = isinstance(error, InvalidArguments) and not error.is_of_call
    is_retry_useless = has_invalid_arguments or isinstance(error, final_errors)
    if isinstance(error, server.raises) and not is_retry_useless:
        expected = expected_error(error, server.raises)
        record = replace(record, error_type=expected.error_type, details=attempt.credentials.mask(expected.details))
        will_retry = False
    else:
        logger.error(
            "job %r of %s raised an exception", attempt.claim.job_id, attempt.context.store.function, exc_info=raised
        )
        will_retry = is_retry_safe and not is_retry_useless and record.failures <= server.retry_policy.retries

    if will_retry:
        wakes_ms = attempt.runtime.wall_ms() + server.retry_policy.delay_ms(record.failures, record.uid)
        await attempt.claim.requeue(replace(record, state=JobState.QUEUED, wakes_ms=wakes_ms), *writes)
    else:
        await _end_job(attempt, replace(record, state=JobState.FAILED), record.data_bytes, *writes, has_data=True)


def _error_to_report(raised: BaseException, declared: tuple[type[Exception], ...]) -> BaseException:
    """Unwrap an undeclared exception group to its first exception, because a group does not say what has failed."""
    error = raised
    while isinstance(error, BaseExceptionGroup) and not isinstance(error, declared):
        error = error.exceptions[0]
    return error


def _record_for_free_retry(
    attempt: AttemptContext, record: JobRecord, error: BaseException, *, is_retry_safe: bool
) -> JobRecord | None:
    """Return the record that requeues the job without using up a retry, or None if the error is the job's fault.

    Three kinds of errors are not its fault:

    - A call has timed out during an outage, for example while the called function had no worker.
    - The Raft store was unavailable.
    - After ``Job.unblock``, the job has used a part of an exception that its history lacks (``UnrecordedValue``).
    """
    is_expected = isinstance(error, attempt.context.server.raises)
    if isinstance(error, NetworkError) and error.is_outage_timeout and not is_expected:
        # The call may be what crashes the called workers, so their losses add up from one attempt to the next.
        record = replace(record, crashes=attempt.journal.crashes_since_result + error.lost_workers)
        if not is_retry_safe or record.crashes >= attempt.context.max_crashes:
            return None
        missing = error.missing_function
        if missing and not attempt.context.store.catalog.can_call(missing):
            record = replace(record, missing_function=missing)
        return _waiting_record(attempt, record, error)

    if isinstance(error, UnrecordedValue) or is_store_outage(error):
        return _waiting_record(attempt, record, error)
    return None


def _waiting_record(attempt: AttemptContext, record: JobRecord, error: BaseException) -> JobRecord:
    """Return the record that requeues a job after an error that is not its fault."""
    # A missing function needs no delay here, because the next attempt waits in ``Execution._wait_for_worker``.
    pause_s = 0 if record.missing_function else OUTAGE_BACKOFF.longest_s
    wakes_ms = attempt.runtime.wall_ms() + int(pause_s * 1000)
    obstacle = ""
    if not isinstance(error, UnrecordedValue):
        obstacle = encodable(f"the job is waiting to be retried: {error}"[:MAX_TEXT_CHARS])
    return replace(record, state=JobState.QUEUED, wakes_ms=wakes_ms, obstacle=obstacle)


async def decline(attempt: AttemptContext, log: AttemptLog, reason: str, *, is_blocked: bool) -> None:
    """Requeue a job that this worker's code cannot run, so that a worker with other code can try it."""
    record = declined(attempt.claim.record, reason, is_blocked=is_blocked)
    record, writes = attempt_end_writes(attempt, log, record, outcome="blocked", error_text=record.obstacle)
    await attempt.claim.requeue(record, *writes)


# -- the writes that outcomes have in common ---------------------------------------------------------------------------


def attempt_end_writes(
    attempt: AttemptContext, log: AttemptLog, record: JobRecord, outcome: str, **error: str
) -> tuple[JobRecord, list[Put]]:
    """Return the updated job record and the writes that save this attempt. The caller must commit both together."""
    # A worker may claim a job just to mark it as failed. The function has not run then, so no attempt is stored.
    if not record.began_ms:
        return record, []
    summary = replace(
        latest_attempt(attempt.claim.record), outcome=outcome, ended_ms=attempt.runtime.wall_ms(), **error
    )
    writes = [put_attempt(attempt.journal.prefix, summary), *log.close(), *attempt.journal.notice_writes()]
    data_bytes = (attempt.journal.data_bytes or record.data_bytes) + sum(len(write.value) for write in writes)
    return replace(record, began_ms=0, data_bytes=data_bytes), writes


async def _end_job(
    attempt: AttemptContext, record: JobRecord, size: int, *writes: Operation, has_data: bool, has_log: bool = False
) -> TxnDone | None:
    """Store the job's final status. Returns None if this worker no longer owned the job."""
    record = replace(record, changed_ms=attempt.runtime.wall_ms(), notices=attempt.context.store.notices.export())
    ending = attempt.context.store.keys.end_writes(
        attempt.claim.job_id, record, size, has_data=has_data, has_log=has_log
    )
    done = await attempt.claim.settle(*ending, *writes)
    if done is not None:
        attempt.context.store.retention.record_end(done, record, size)
        attempt.runtime.ended_jobs[record.state] += 1
    return done
