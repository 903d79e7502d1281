"""``AttemptContext`` holds the shared state of one attempt to run a job."""

from __future__ import annotations

import asyncio
from bisect import bisect_left, insort
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final, NamedTuple

from zmesh.base.process.tasks import Tasks
from zmesh.functions.jobs.output.writer import OutputWriter
from zmesh.functions.jobs.records import MAX_OBSTACLE_CHARS, JobRecord
from zmesh.functions.jobs.replay.journal import JobJournal
from zmesh.functions.jobs.replay.running.claim import Claim
from zmesh.functions.jobs.replay.running.lifecycle import Lifecycle
from zmesh.functions.jobs.replay.running.slot import JobSlot
from zmesh.functions.jobs.replay.timing.deadlines import ClockWatcher, Deadline
from zmesh.functions.jobs.retry import StalledWrites
from zmesh.functions.jobs.settings import JobSettings
from zmesh.functions.jobs.store import JobStore
from zmesh.functions.server import FunctionServer
from zmesh.messaging.protocol.frames import encodable
from zmesh.messaging.rpc.slots import Slots
from zmesh.security.credentials import Credentials

# When a job stops early, for example with an exception, its running steps have this long to finish.
STEP_GRACE_S: Final = 3.0


class WorkerContext(NamedTuple):
    """The objects and settings shared by all jobs of one function on this node."""

    store: JobStore
    server: FunctionServer
    # These slots enforce the function's concurrency limit.
    slots: Slots
    tasks: Tasks
    stalled_writes: StalledWrites
    clock_watcher: ClockWatcher
    # A job fails once its workers have crashed this many times.
    max_crashes: int
    grace_s: float  # A cancelled job has this long to clean up.
    settings: JobSettings = JobSettings()


class AttemptContext:
    """Holds the components of one attempt to run a job. It also updates the job's status while the job waits.

    ``lifecycle`` knows whether the attempt is over. ``claim`` is this worker's hold on the job, and updates its record.
    ``journal`` stores the job's history, and ``output`` its emitted values. ``slot`` is its concurrency slot.
    """

    def __init__(
        self,
        context: WorkerContext,
        job_id: str,
        record: JobRecord,
        revision: int,
        release_isolation: Callable[[], None],
        on_cancel: Callable[[], None],
    ) -> None:
        store = context.store
        self.context = context
        self.runtime = store.runtime
        # A job that is suspected of crashing workers runs in isolation. This callback ends the isolation.
        self.release_isolation = release_isolation
        self.lifecycle = Lifecycle(context.tasks)
        self.claim = Claim(store, context.stalled_writes, self.lifecycle, job_id, record, revision, on_cancel)
        self.journal = JobJournal(self.claim, self.lifecycle, store.keys.data(record), self._refresh_status)
        self.output = OutputWriter(self.claim, self.journal, self.lifecycle)
        self.slot = JobSlot(context.slots, self.lifecycle, self._on_idle)
        self.credentials = Credentials(self.runtime.sealer)
        # This is true if an operator has let the job continue with code that does not match its history.
        self.may_diverge = record.is_unblocked
        # A test with ``restart_after_every_step`` sets both of these. The callback makes the job replay its history.
        self.is_replay_test = False
        self.restart_for_test: Callable[[], Coroutine[None, None, None]] | None = None
        # This counts the ``Driver`` tasks that are actively replaying the job or its steps. Cancellation uses the count
        # to wait until interrupted steps have been replayed.
        self.busy_replays = 0
        # This lock lets only one ``context.input`` call ask for input at a time.
        self.question_lock = asyncio.Lock()
        # This event wakes a waiting ``context.input`` call, so that it checks for an answer.
        self.answer_wakeup = asyncio.Event()
        # This sorted list has the end time of each sleep.
        self._wakeups_ms: list[int] = []
        # This maps each waiting part of the job to the reason why it waits. The job's status shows the first reason.
        self._obstacles: dict[object, str] = {}

    def close(self) -> None:
        """Drop the components' callbacks, so that the finished attempt is freed without the garbage collector."""
        self.slot.close()
        self.claim.close()
        self.journal.close()

    def block_unless_unblocked(self, reason: str) -> None:
        """Block the job and raise ``CancelledError``, unless an operator has let this attempt diverge."""
        if not self.may_diverge:
            self.lifecycle.block(reason)
            raise asyncio.CancelledError from None

    def clear_question(self) -> None:
        self.claim.update(question="", question_id="", schema=None, complaint="")

    @contextmanager
    def waking_at(self, deadline: Deadline, store: Callable[[int], None]) -> Iterator[None]:
        """Show a deadline as a wakeup time in the job's status, until the ``with`` block ends.

        If setting the clock moves the deadline, ``store`` is called to put the new time into the job's history.
        """
        insort(self._wakeups_ms, deadline.stored_ms)
        self.journal.flush_soon()
        try:
            with self.context.clock_watcher.calling(partial(self._correct_deadline, deadline, store)):
                yield
        finally:
            del self._wakeups_ms[bisect_left(self._wakeups_ms, deadline.stored_ms)]
            self.journal.flush_soon()

    def _correct_deadline(self, deadline: Deadline, store: Callable[[int], None]) -> None:
        wall_ms = deadline.wall_ms()
        if wall_ms != deadline.stored_ms and not self.lifecycle.is_over:
            del self._wakeups_ms[bisect_left(self._wakeups_ms, deadline.stored_ms)]
            insort(self._wakeups_ms, wall_ms)
            deadline.stored_ms = wall_ms
            store(wall_ms)
            self.journal.flush_soon(delay_s=0.0)

    def set_obstacle(self, owner: object, reason: str) -> None:
        """Show in the job's status why ``owner``, a part of the job, is waiting."""
        self._obstacles[owner] = encodable(reason[:MAX_OBSTACLE_CHARS])
        self.journal.flush_soon(delay_s=0.0)

    def clear_obstacle(self, owner: object) -> None:
        if owner in self._obstacles:
            del self._obstacles[owner]
            self.journal.flush_soon(delay_s=0.0)

    def _on_idle(self) -> None:
        self.release_isolation()
        self.journal.flush_soon()

    def _refresh_status(self) -> None:
        wakes_ms = self._wakeups_ms[0] if self._wakeups_ms else 0
        obstacle = next(iter(self._obstacles.values()), "")
        self.claim.update(is_suspended=not self.slot.is_needed, wakes_ms=wakes_ms, obstacle=obstacle)
