"""Jobs that other jobs have spawned: how they are found again, listed, and retried with their parent.

The transaction that spawns a child also writes a *link*, which is a key among the parent's data that names the child.
The child's record names the parent in turn. When the parent is done, it keeps up to ``MAX_LISTED_CHILDREN`` links until
it is removed, but only so that ``Job.children`` can list them.

A running parent's writes have a *guard*: they succeed only while its worker's claim on it is unchanged. Otherwise, the
store raises ``GuardFailed``.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Final

from zmesh.coordinator.retry import retry_until_available
from zmesh.errors import BacklogFull, Refused, UnknownJob
from zmesh.functions.jobs.execution import Execution
from zmesh.functions.jobs.options import JobOptions
from zmesh.functions.jobs.records import JobRecord
from zmesh.functions.jobs.retry import for_each
from zmesh.functions.jobs.status import JobState, JobStatus
from zmesh.functions.jobs.store import GuardFailed, JobStore, Parent

logger = logging.getLogger("zmesh.jobs")
# If a spawn is rejected because the parent's claim has changed, wait this long for its worker to learn of the change.
FENCED_PAUSE_S: Final = 0.1
# This many children are read or retried at a time.
BATCH: Final = 100

StoreOf = Callable[[str], Awaitable[JobStore]]
# The function and the id of a child.
Link = tuple[str, str]


async def spawn_child(
    store: JobStore,
    job: Execution,
    job_id: str,
    arguments: bytes,
    owner: str,
    tags: Mapping[str, str],
    options: JobOptions,
) -> bool:
    """Spawn a child, or find it again. Returns whether it is new. Raises as ``JobStore.spawn`` does."""
    while True:
        if job.claim.is_cancelled:
            # A replay may need an existing child to reach its cleanup. A new child must come from that cleanup.
            if await store.value(store.keys.status + job_id) is not None:
                return False
            await job.wait_for_cleanup()
        parent = _parent_of(job)
        # Register the link, so that it is cleaned up with the rest of the parent's data.
        job.add_data_key(parent.link(store.function, job_id).key)
        try:
            _, is_new = await store.spawn(job_id, arguments, owner, tags, parent, options)
        except GuardFailed:
            # The parent is about to be stopped, or its claim has just got a new revision.
            await asyncio.sleep(FENCED_PAUSE_S)
        else:
            return is_new


async def retry_children(store_of: StoreOf, job: Execution, links: list[Link]) -> None:
    """Before a job's function starts: retry each child that had failed when the job was last retried."""
    parent = _parent_of(job)

    async def retry(function: str, job_id: str) -> None:
        store = await store_of(function)
        while True:
            child, entry = await store.read(job_id)
            # The field is empty in a record of format 3 or 4.
            is_child = child.parent_uid in ("", parent.record.uid)
            if not (is_child and needs_retry(child, parent.record)):
                return
            # This returns False if the child's entry has changed since it was read. Then read it again.
            if await store.requeue_ended(job_id, child, entry, parent):
                return

    async def try_to_retry(link: Link) -> None:
        function, job_id = link
        try:
            await retry_until_available(retry, function, job_id)
        except (UnknownJob, BacklogFull, Refused) as error:
            logger.warning("job %r cannot retry its child %r of %s: %s", job.job_id, job_id, function, error)

    # The guard fails if the parent was cancelled, or has moved to another worker.
    with suppress(GuardFailed):
        await for_each(try_to_retry, links, BATCH)


def _parent_of(job: Execution) -> Parent:
    return Parent(job.function, job.job_id, job.record, job.claim.revision, job.claim.is_cancelled)


def needs_retry(child: JobRecord, parent: JobRecord) -> bool:
    """Whether the parent's latest retry applies to this child, and has not been applied yet."""
    # A job's generation counts its retries. The child remembers the generation that last spawned or retried it.
    if child.parent_generation == parent.generation:
        return False
    if child.state is JobState.CANCELLED:
        return child.is_cancelled_with_parent
    # A retry by hand resets the count of failures, whereas an automatic retry follows a counted one.
    is_automatic = parent.failures > 0
    # Only an error that is listed in ``raises`` has details. Such an error is retried only by hand.
    is_final = child.details is not None
    return child.state is JobState.FAILED and not (is_automatic and is_final)


async def list_children(store_of: StoreOf, function: str, job_id: str) -> list[JobStatus]:
    """Return the statuses of a job's children that still exist, the oldest first."""
    parent_store = await store_of(function)
    record, _ = await parent_store.read(job_id)
    links = await parent_store.child_links(record)

    async def status_of(link: Link) -> JobStatus | None:
        child_function, child_id = link
        store = await store_of(child_function)
        with suppress(UnknownJob):  # The child may have expired.
            child, entry = await store.read(child_id)
            is_id_reused = entry.create_revision > links[link].mod_revision
            return None if is_id_reused else store.status_of(child, entry)
        return None

    statuses = await for_each(status_of, list(links), BATCH)
    return [status for status in statuses if status is not None]
