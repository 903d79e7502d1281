"""The stored attempts of a job, and their logs.

An *attempt* is one run of a job, and begins when a worker claims the job. The job's record describes the latest
attempt, so a job that succeeds at once needs no extra key. Other attempts get keys of their own:

- If an attempt fails, is blocked, or stops so that the job can *move* to another worker, its worker stores it in the
  transaction that releases the job.
- If an attempt is lost or cancelled, its worker cannot do that, so the next worker to claim the job stores it.

``JobRecord.began_ms`` is nonzero for as long as the latest attempt has not been stored.

Logs have keys of their own, because a running attempt writes its log, and the next claim must not overwrite that.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from zmesh.functions.jobs.records import JobRecord, decode_or_none
from zmesh.functions.jobs.status import JobAttempt, JobLogRecord, JobState
from zmesh.state.protocol.kv_store import KeyValue, Put

# Below the job's data prefix, an attempt has a key such as "attempt 3", and its log has the key "attempt 3 log".
# The digit is a position (see ``attempt_key``), and not the attempt's number.
JOB_ATTEMPT: Final = "attempt "
LOG_SUFFIX: Final = " log"
# This many of the latest attempts are kept. So is the first, whose error often explains the others.
LATEST_ATTEMPTS: Final = 9

_encode: Final = msgspec.msgpack.Encoder().encode


def attempt_key(data_prefix: str, number: int) -> str:
    """Return the key of an attempt. The first has position 0. Later ones reuse the other positions in rotation."""
    position = 0 if number == 1 else 1 + (number - 2) % LATEST_ATTEMPTS
    return f"{data_prefix}{JOB_ATTEMPT}{position}"


def log_key(data_prefix: str, number: int) -> str:
    return attempt_key(data_prefix, number) + LOG_SUFFIX


def put_attempt(data_prefix: str, attempt: JobAttempt) -> Put:
    return Put(attempt_key(data_prefix, attempt.number), _encode(attempt))


def put_log(data_prefix: str, number: int, records: Sequence[JobLogRecord]) -> Put:
    return Put(log_key(data_prefix, number), _encode((number, records)))


def has_unstored_attempt(record: JobRecord) -> bool:
    """Whether the next claim of this job must store its latest attempt."""
    # A claimed record of format 3 or 4 has neither ``began_ms`` nor ``worker_format``.
    is_claimed_without_time = bool(record.worker) and not record.worker_format
    return bool(record.began_ms) or is_claimed_without_time


def latest_attempt(record: JobRecord) -> JobAttempt:
    """What a job's record says about its latest attempt, assuming that its worker is still there."""
    attempt = JobAttempt(number=record.starts, node=record.node, began_ms=record.began_ms)
    if record.worker:  # The attempt is still running.
        return attempt
    if record.cancelled_ms:
        return replace(attempt, outcome="cancelled", ended_ms=record.cancelled_ms)
    attempt = replace(attempt, ended_ms=record.changed_ms)
    if record.state in (JobState.DONE, JobState.CANCELLED):
        return replace(attempt, outcome=record.state.value)
    # Only the formats 3 and 4 leave these outcomes unstored.
    outcome = "failed" if record.error_type else "moved"
    return replace(attempt, outcome=outcome, error_type=record.error_type, error_text=record.error_text)


def list_attempts(entries: Iterable[KeyValue], latest: JobAttempt) -> list[JobAttempt]:
    """Decode the stored attempts and attach their logs. ``latest`` is included if it has not been stored yet."""
    attempts = {latest.number: latest}
    logs = {}
    for entry in entries:
        if entry.key.endswith(LOG_SUFFIX):
            if log := decode_or_none(entry.value, tuple[int, list[JobLogRecord]]):
                number, records = log
                logs[number] = records
        elif attempt := decode_or_none(entry.value, JobAttempt):
            attempts[attempt.number] = attempt
    newest = max(attempts)
    numbers = [number for number in sorted(attempts) if number == 1 or number > newest - LATEST_ATTEMPTS]
    return [replace(attempts[number], log=logs.get(number, [])) for number in numbers]
