"""Retries or cancels all jobs of one function that match a filter.

The jobs are selected once, so one that is spawned or fails again meanwhile is not included. Each job then gets its own
transaction, which has no effect if the job no longer matches.

``store.index.select`` returns each job's ``status`` entry in the store, the newest first. The entry's key ends with the
job's id, and its value is the encoded job record. ``default_states`` applies only if the filter names no state.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

from zmesh.errors import NetworkError, UnknownJob, UsageError, WrongJobState
from zmesh.functions.jobs.cancellation import cancel_job
from zmesh.functions.jobs.children import StoreOf
from zmesh.functions.jobs.queries.filters import JobFilter
from zmesh.functions.jobs.queries.index import IndexedJobStore
from zmesh.functions.jobs.records import JobRecord, read_record
from zmesh.functions.jobs.retry import for_each
from zmesh.functions.jobs.status import ENDED, JobState
from zmesh.state.protocol.kv_store import KeyValue

# The number of transactions in flight. It is enough for group commit, and too small to delay workers for long.
CONCURRENCY: Final = 32
RETRYABLE: Final = (JobState.FAILED, JobState.CANCELLED, JobState.BLOCKED)
UNFINISHED: Final = tuple(state for state in JobState if state not in ENDED)


def check_bulk_filter(wanted: JobFilter, verb: str, states: Sequence[JobState]) -> None:
    """Raise ``UsageError`` if a filter is empty, or selects a state that the operation does not apply to."""
    if not (wanted.function or wanted.state or wanted.since or wanted.until):
        raise UsageError(f"to {verb} jobs in bulk, give at least one filter: function, state, since or until")
    if wanted.state not in (None, *states):
        raise UsageError(f"cannot {verb} jobs that are {wanted.state}: the state must be one of {', '.join(states)}")


async def retry_matching(store: IndexedJobStore, wanted: JobFilter, *, dry_run: bool) -> int:
    """Retry the matching jobs, roughly the oldest first, and return their number."""

    async def retry(job_id: str, status: KeyValue) -> bool:
        if wanted.state is JobState.BLOCKED:
            record, _ = await store.read(job_id)
            if record.is_blocked:
                await store.retry(job_id)
            return record.is_blocked
        ended = read_record(status.value)
        return ended is not None and await store.requeue_ended(job_id, ended, status)

    selected = await store.index.select(wanted, default_states=[JobState.FAILED])
    if dry_run:
        return len(selected)
    oldest_first = selected[::-1]
    return await _change_each(store, oldest_first, retry, "retried")


async def cancel_matching(
    store_of: StoreOf, store: IndexedJobStore, wanted: JobFilter, *, children: bool, dry_run: bool
) -> int:
    """Cancel the matching jobs, and return their number. With ``children``, their descendants are cancelled too.

    The newest job goes first, so that the slots of cancelled jobs do not go to jobs that are cancelled next.
    """

    def still_matches(record: JobRecord) -> bool:
        return not record.has_ended and store.index.matches(wanted, record)

    async def cancel(job_id: str, _: KeyValue) -> bool:
        return await cancel_job(store_of, store, job_id, children=children, only_if=still_matches)

    selected = await store.index.select(wanted, default_states=UNFINISHED)
    if dry_run:
        return len(selected)
    return await _change_each(store, selected, cancel, "cancelled")


async def _change_each(
    store: IndexedJobStore, selected: list[KeyValue], change: Callable[[str, KeyValue], Awaitable[bool]], outcome: str
) -> int:
    """Returns the number of changed jobs. After an error, the transactions in flight finish, and no other begins."""
    count = 0

    async def try_to_change(status: KeyValue) -> None:
        nonlocal count
        # Somebody else may have changed the job since it was selected.
        with suppress(UnknownJob, WrongJobState):
            if await change(status.key.removeprefix(store.keys.status), status):
                count += 1

    try:
        await for_each(try_to_change, selected, CONCURRENCY)
    except NetworkError as error:
        error.args = (f"{outcome} {count:,} of {len(selected):,} jobs of {store.function}, and then stopped: {error}",)
        raise
    return count
