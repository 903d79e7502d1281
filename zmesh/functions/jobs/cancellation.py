"""Cancels the descendants of a job, even if whoever has cancelled that job crashes or may not access them.

A tree of jobs does not fit into one transaction. So the transaction that cancels a job also stores a *request* to
cancel its children, which stays until that is done. The caller carries the request out at once. The dispatcher of the
job's function sees it too, and does the same, which is harmless because each step is a compare-and-swap.

The access policy may hide a child's function from either of them. They then leave a request at that child's parent,
whose workers have spawned the child, and so may cancel it.
"""

from __future__ import annotations

import asyncio
import enum
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final, NoReturn

from zmesh.coordinator.retry import retry_until_available
from zmesh.errors import Refused, UnknownJob
from zmesh.functions.jobs.children import Link, StoreOf
from zmesh.functions.jobs.records import CLEANUP_LINK, JobRecord, unchanged
from zmesh.functions.jobs.retry import for_each
from zmesh.functions.jobs.store import GuardFailed, JobStore
from zmesh.security.policy.rules import Act
from zmesh.state.protocol.kv_store import Compare, Delete, KeyValue, Txn

logger = logging.getLogger("zmesh.jobs")
# This many parents are handled at a time, and this many children of each.
CONCURRENCY: Final = 32
# A dispatcher that may not cancel a child tries again at this interval, because the policy can change.
REFUSED_PAUSE_S: Final = 30.0


async def cancel_job(
    store_of: StoreOf,
    store: JobStore,
    job_id: str,
    *,
    children: bool,
    only_if: Callable[[JobRecord], bool] | None = None,
) -> bool:
    """Cancel a job, and with ``children`` its descendants. Returns whether the job itself was cancelled now."""
    outcome = await store.cancel(job_id, children=children, only_if=only_if)
    if outcome.has_request:
        await carry_out_request(store_of, store, job_id)
    return outcome.was_open


async def carry_out_request(store_of: StoreOf, store: JobStore, job_id: str) -> bool:
    """Cancel a job's descendants if that is requested. Returns False if this node lacks the rights to finish."""
    request = await store.strong.value(store.keys.cancel_request + job_id, store.timeout_s)
    if request is None:
        return True
    walk = _TreeWalk(store_of, (store.function, job_id), request.value)
    is_complete = await walk.run()
    if is_complete:
        txn = Txn((unchanged(request.key, request.mod_revision),), (Delete(request.key),))
        await store.strong.transact(txn, store.timeout_s)
    return is_complete


class _ChildOutcome(enum.Enum):
    ENDED = enum.auto()  # The child has ended, now or earlier. Its own children come next.
    SKIPPED = enum.auto()  # The child was removed, or its parent has been retried.
    REFUSED = enum.auto()


class _TreeWalk:
    """Cancels the descendants of one job, level by level.

    A job spawns children only while its claim is unchanged. So its list of children is complete once it is cancelled,
    except for those of its cleanup, which are spared.
    """

    def __init__(self, store_of: StoreOf, root: Link, root_uid: bytes) -> None:
        self._store_of = store_of
        self._root = root
        self._root_uid = root_uid
        self._is_complete = True

    async def run(self) -> bool:
        """Returns False if this node may not cancel a child of the root."""
        level = [self._root]
        # Records can be forged, so the links may form a cycle.
        seen = {self._root}
        while level:
            children_by_job = await for_each(self._cancel_children, level, CONCURRENCY)
            links = (link for children in children_by_job for link in children)
            level = [link for link in dict.fromkeys(links) if link not in seen]
            seen.update(level)
        return self._is_complete

    async def _cancel_children(self, parent: Link) -> list[Link]:
        """Cancel the children of a failed or cancelled job, and return them."""
        function, job_id = parent
        store = await self._store_of(function)
        try:
            record, status = await store.read(job_id)
        except UnknownJob:
            return []
        is_id_reused = parent == self._root and record.uid.encode() != self._root_uid
        if is_id_reused or not (record.has_ended and record.may_have_open_children):
            return []

        links = await store.child_links(record)
        children = [child for child, link in links.items() if link.value != CLEANUP_LINK]
        # A retried parent needs its children again.
        is_not_retried = unchanged(status.key, status.mod_revision)
        outcomes = await for_each(partial(self._cancel_child, store, record, is_not_retried), children, CONCURRENCY)
        if _ChildOutcome.REFUSED in outcomes:
            if parent == self._root:
                self._is_complete = False
            else:
                await store.request_cancellation(job_id, record, status)
        return [child for child, outcome in zip(children, outcomes, strict=True) if outcome is _ChildOutcome.ENDED]

    async def _cancel_child(
        self, parent_store: JobStore, parent: JobRecord, guard: Compare, child: Link
    ) -> _ChildOutcome:
        function, job_id = child
        # Ask the policy first, because it would report a refused request as a violation.
        access = parent_store.runtime.access
        if not (access.allows(Act.ASK, function) or access.allows(Act.OFFER, function)):
            return _ChildOutcome.REFUSED
        store = await self._store_of(function)
        try:
            # Another job may have the id of a child that was removed.
            outcome = await store.cancel(job_id, parent=guard, only_if=lambda record: record.parent_uid == parent.uid)
        except UnknownJob, GuardFailed:
            return _ChildOutcome.SKIPPED
        except Refused:
            return _ChildOutcome.REFUSED
        return _ChildOutcome.ENDED if outcome.has_matched else _ChildOutcome.SKIPPED


class CancelRequests:
    """The requests of one function's jobs, which its dispatcher carries out. They need no concurrency slot."""

    def __init__(self, store_of: StoreOf, store: JobStore) -> None:
        self._store_of = store_of
        self._store = store
        # These two ordered sets have the ids of the jobs whose requests are new, and of those that were refused.
        self._new: dict[str, None] = {}
        self._refused: dict[str, None] = {}
        self._has_new = asyncio.Event()

    def update(self, entry: KeyValue) -> None:
        """Apply a change of a request's key. An entry with a version of 0 is a deletion."""
        job_id = entry.key.removeprefix(self._store.keys.cancel_request)
        if entry.version:
            self._new[job_id] = None
            self._has_new.set()
        else:
            self._new.pop(job_id, None)
            self._refused.pop(job_id, None)

    async def run(self) -> NoReturn:
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(REFUSED_PAUSE_S if self._refused else None):
                    await self._has_new.wait()
            self._has_new.clear()
            job_ids = list(self._new | self._refused)
            self._new.clear()
            await for_each(self._carry_out, job_ids, CONCURRENCY)

    async def _carry_out(self, job_id: str) -> None:
        is_complete = await retry_until_available(carry_out_request, self._store_of, self._store, job_id)
        if is_complete:
            self._refused.pop(job_id, None)
        elif job_id not in self._refused:
            self._refused[job_id] = None
            logger.warning(
                "the children of the cancelled job %r of %s keep running, because the access policy does not let this "
                "node call their function: allow that, or cancel them from another node",
                job_id,
                self._store.function,
            )
