"""``StatusWatch``: wakes the callers that wait for the jobs of one function."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from math import inf
from typing import Final

from zmesh.base.incidents import IncidentKind
from zmesh.base.process.tasks import cancel_and_wait
from zmesh.errors import (
    NetworkError,
    NotJoined,
)
from zmesh.functions.jobs.queries.known_workers import KnownWorkers
from zmesh.functions.jobs.records import (
    JobKeys,
)
from zmesh.functions.jobs.retry import watch_forever
from zmesh.messaging.pending_requests import without_deadline
from zmesh.messaging.runtime import NodeRuntime
from zmesh.state.protocol.kv_store import (
    KeyValue,
)
from zmesh.state.strong.store import StrongStore

# While a caller waits for a job, the node checks at this interval whether there is a worker.
WORKER_CHECK_INTERVAL_S: Final = 2.0


@dataclass(slots=True, eq=False)
class StatusWaiter:
    """The state of one caller that is waiting for a job's status to change."""

    wakeup: asyncio.Event
    # If this is True, ``status`` may be stale, and the caller must read the job from the store.
    must_read: bool = True
    # This is the job's status from the store's latest change notification.
    status: KeyValue | None = None


class StatusWatch:
    """One watch of all job statuses of a function. Callers share it, because the store limits the watches per node.

    The first waiter starts the watch. No waiter misses a change: it either gets the new status from the watch, or is
    told to read the job itself (``must_read``).
    """

    def __init__(self, function: str, strong: StrongStore, runtime: NodeRuntime, workers: KnownWorkers) -> None:
        self._function = function
        self._prefix = JobKeys(function).status
        self._strong = strong
        self._runtime = runtime
        self._workers = workers
        workers.on_change = self._on_workers_change
        # This maps each job's status key to the callers that wait for the job.
        self._waiters: dict[str, dict[StatusWaiter, None]] = {}
        self._task: asyncio.Task[None] | None = None
        # This error has ended the last task. The next waiter clears it, and starts a new task.
        self._error: NetworkError | None = None
        # This is true once the task has opened the watch, and until the task ends.
        self.is_active = False
        # The watch has reached this revision, and will deliver every later change. Before its first change arrives, its
        # position is unknown. The value is then infinite, so that callers read the store instead.
        self.revision = inf

    @contextmanager
    def waiting_for(self, status_key: str) -> Iterator[StatusWaiter]:
        """Register a waiter, which is first woken as soon as the watch is active."""
        waiter = StatusWaiter(asyncio.Event())
        self._waiters.setdefault(status_key, {})[waiter] = None
        if self._task is None:
            self._error = None
            with without_deadline():
                self._task = self._runtime.tasks.supervise("job watcher", self._watch_loop)
        if self.is_active:
            waiter.wakeup.set()
        try:
            yield waiter
        finally:
            del self._waiters[status_key][waiter]
            if not self._waiters[status_key]:
                del self._waiters[status_key]

    def raise_if_failed(self) -> None:
        if self._error is not None:
            raise type(self._error)(*self._error.args)

    async def _watch_loop(self) -> None:
        """Watch the statuses of the function's jobs, until a periodic check finds that no caller is waiting."""
        # Unsupervised: it is awaited below.
        watch = asyncio.ensure_future(
            watch_forever(self._strong, self._prefix, self._on_watch_start, self._on_status_changes)
        )
        try:
            while True:
                finished, _ = await asyncio.wait([watch], timeout=WORKER_CHECK_INTERVAL_S)
                if finished:
                    watch.result()
                if not self._waiters:
                    self._task = None
                    self.is_active = False
                    return
                await self._check_workers()
        except NetworkError as error:
            self._fail_waiters(error)
        except asyncio.CancelledError:
            self._fail_waiters(
                NotJoined(
                    "this node has left the mesh, so it stopped waiting for the job; the job continues on its worker"
                )
            )
            raise
        finally:
            self._runtime.incidents.end(IncidentKind.JOBS_WAITING, source=self._function)
            await cancel_and_wait([watch])

    async def _check_workers(self) -> None:
        """Refresh the list of workers. Report an incident while callers are waiting and there is no worker."""
        with suppress(NetworkError):  # The store reports its own outage.
            await self._workers.count()
        incidents = self._runtime.incidents
        if self._workers.missing_reason and self._waiters:
            incidents.begin(IncidentKind.JOBS_WAITING, source=self._function, reason=self._workers.missing_reason)
        else:
            incidents.end(IncidentKind.JOBS_WAITING, source=self._function)

    async def _on_watch_start(self) -> None:
        """Make every waiter read its job again, because the watch has just started or has missed changes."""
        self.is_active = True
        self.revision = inf
        self._wake_waiters(must_read=True)

    def _on_workers_change(self) -> None:
        if self.is_active:
            self._wake_waiters()

    def _wake_waiters(self, *, must_read: bool = False) -> None:
        for waiters in self._waiters.values():
            for waiter in waiters:
                if must_read:
                    waiter.must_read = True
                waiter.wakeup.set()

    def _on_status_changes(self, changes: Sequence[KeyValue]) -> None:
        for status in changes:
            self.revision = status.mod_revision
            for waiter in self._waiters.get(status.key, ()):
                waiter.status = status
                # A job has changed although the cached list of workers is empty, so a worker may have started. Make the
                # waiter read from the store, which refreshes the list.
                if not self._workers.names:
                    waiter.must_read = True
                waiter.wakeup.set()

    def _fail_waiters(self, error: NetworkError) -> None:
        self._error = error
        self._task = None
        self.is_active = False
        self._wake_waiters()
