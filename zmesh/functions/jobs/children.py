"""Jobs that other jobs have spawned: how they are found again, retried and cancelled with their parent.

The transaction that spawns a child also puts a link to it among the parent's data, and names the parent in the child's
record. The links go with the parent's steps, when it is done or removed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Final, Protocol, TypeVar

from zmesh.coordinator.retry import retry_until_available
from zmesh.errors import UnknownJob
from zmesh.functions.jobs.records import JobRecord
from zmesh.functions.jobs.status import JobState, JobStatus
from zmesh.functions.jobs.store import JobStore, Parent, ParentFenced

FENCED_PAUSE_S: Final = 0.1  # until the parent's worker has learned why the claim has changed
BATCH: Final = 100  # children that are read or cancelled at a time
T = TypeVar("T")

StoreOf = Callable[[str], Awaitable[JobStore]]


class RunningJob(Protocol):
    """What spawning a child needs of the parent's execution."""

    def as_parent(self) -> Parent:
        """The job, with the present revision of its claim."""

    def add_data_key(self, key: str) -> None:
        """Delete this key together with the job's steps."""

    def has_handled_failure(self, function: str, job_id: str) -> bool:
        """Whether the history has this child's failure, so that a replay raises it whatever the child does now."""


async def spawn_child(
    store: JobStore,
    job: RunningJob,
    job_id: str,
    arguments: bytes,
    owner: str,
    tags: Mapping[str, str],
    *,
    is_own: bool,
) -> bool:
    """Spawn a child, or find it again. Returns whether it is new. Waits while the store is unavailable.

    A child that has failed is retried once for each retry of its parent. ``is_own`` means that the id is derived from
    the parent's. Any other id may belong to a job that somebody else has spawned, and which is no child.
    """
    while True:
        parent = job.as_parent()
        job.add_data_key(parent.link(store.function, job_id).key)
        try:
            _, is_new = await retry_until_available(store.spawn, job_id, arguments, owner, tags, parent)
            if not is_new and parent.record.generation and not job.has_handled_failure(store.function, job_id):
                await retry_until_available(_retry_child, store, parent, job_id, is_own)
        except ParentFenced:  # the parent is about to be stopped, or to get a new revision for its cleanup
            await asyncio.sleep(FENCED_PAUSE_S)
        except UnknownJob:  # the child has just been removed
            continue
        else:
            return is_new


async def _retry_child(store: JobStore, parent: Parent, job_id: str, is_own: bool) -> None:
    while True:
        child, status = await store.read(job_id)
        if not ((is_own or child.parent_uid == parent.record.uid) and needs_retry(child, parent.record)):
            return
        if await store.requeue_ended(job_id, child, status, parent):
            return


def needs_retry(child: JobRecord, parent: JobRecord) -> bool:
    """Whether the parent's latest retry applies to this child, and has not been applied yet."""
    if child.parent_generation == parent.generation:
        return False
    if child.state is JobState.CANCELLED:
        return child.is_cancelled_with_parent
    is_automatic = parent.failures > 0
    is_final = child.details is not None  # an error in ``raises`` is only retried by hand
    return child.state is JobState.FAILED and not (is_automatic and is_final)


async def list_children(store_of: StoreOf, function: str, job_id: str) -> list[JobStatus]:
    """See ``Job.children``."""

    async def status_of(child_function: str, child_id: str) -> JobStatus | None:
        store = await store_of(child_function)
        try:
            return store.status_of(*await store.read(child_id))
        except UnknownJob:  # a node of an earlier version has removed it
            return None

    store = await store_of(function)
    statuses = await _for_each(status_of, await store.children(job_id))
    return [status for status in statuses if status is not None]


async def cancel_descendants(store_of: StoreOf, function: str, job_id: str) -> None:
    """Cancel the children of a job that has ended, and theirs. Each is cancelled before its children are read."""

    async def cancel(child_function: str, child_id: str) -> list[tuple[str, str]]:
        store = await store_of(child_function)
        with suppress(UnknownJob):
            await store.cancel(child_id, with_parent=True)
            return await store.children(child_id)
        return []

    store = await store_of(function)
    generation = await store.children(job_id)
    seen = {(function, job_id), *generation}  # ids can be used again, so the links may form a cycle
    while generation:
        links = [link for children in await _for_each(cancel, generation) for link in children]
        generation = [link for link in dict.fromkeys(links) if link not in seen]
        seen.update(generation)


async def _for_each(action: Callable[[str, str], Awaitable[T]], links: list[tuple[str, str]]) -> list[T]:
    results = []
    for first in range(0, len(links), BATCH):
        actions = (action(function, job_id) for function, job_id in links[first : first + BATCH])
        for outcome in await asyncio.gather(*actions, return_exceptions=True):
            if isinstance(outcome, BaseException):
                raise outcome
            results.append(outcome)
    return results
