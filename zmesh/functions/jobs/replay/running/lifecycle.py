"""Tracks the state and the asyncio tasks of one attempt to run a job."""

from __future__ import annotations

import asyncio
import enum
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from zmesh.base.interpreter.internals import running_loop
from zmesh.base.process.tasks import Tasks
from zmesh.errors import check
from zmesh.functions.jobs.replay.timing.tasks import JOB_TASK
from zmesh.messaging.protocol.frames import encodable


class AttemptState(enum.Enum):
    RUNNING = enum.auto()
    # The job was cancelled. Its function first replays the steps of earlier attempts, and then gets ``CancelledError``.
    CANCEL_PENDING = enum.auto()
    # The function has received ``CancelledError``, and may run more steps to clean up.
    CLEANING_UP = enum.auto()
    ENDED = enum.auto()  # The function has returned or raised.
    # The deployed code cannot replay the job's history. The job waits for compatible code, or for an operator.
    BLOCKED = enum.auto()
    # The attempt was interrupted, because the job is moving to another worker or has run out of time.
    STOPPED = enum.auto()


# These states are final. An attempt in a final state cannot start steps or record their results.
FINAL: Final = (AttemptState.ENDED, AttemptState.BLOCKED, AttemptState.STOPPED)
SUCCESSORS: Final = {
    AttemptState.RUNNING: (AttemptState.CANCEL_PENDING, *FINAL),
    AttemptState.CANCEL_PENDING: (AttemptState.CLEANING_UP, *FINAL),
    AttemptState.CLEANING_UP: FINAL,
}


class Lifecycle:
    """Tracks the state and the asyncio tasks of one attempt to run a job.

    The job's function runs in the *main task*. Three things interrupt it, each by cancelling that task:
    the job's cancellation (``request_cancel``, later ``deliver_cancel``), ``stop`` and ``block``.
    Only in the first case may the function still run steps.
    """

    def __init__(self, tasks: Tasks) -> None:
        self.state = AttemptState.RUNNING
        self.is_over = False
        self.blocked_reason = ""
        self.loop = asyncio.get_running_loop()
        # While jobs run, ``LoopHooks`` wraps ``loop.create_future``, and searches the stack for the code that called
        # it. zmesh's own futures need no such search, so they use the unwrapped method of the loop's class.
        self.create_future = partial(type(self.loop).create_future, self.loop)
        # Stalled jobs are detected by this time.
        self.progressed_at = self.loop.time()
        self.cancel_requested = asyncio.Event()
        self.cancel_delivered = asyncio.Event()
        self._task_group = tasks
        # ``_main_task`` runs the job's function. The tasks in ``_other_tasks`` run the job's steps and zmesh's
        # background work.
        self._main_task: asyncio.Task[Any] | None = None
        # The key, called the *owner*, is any object by which the entry can be removed again.
        self._other_tasks: dict[object, asyncio.Task[Any]] = {}

    def _move_to(self, state: AttemptState) -> None:
        check(state in SUCCESSORS.get(self.state, ()), "a job has changed to a state that cannot follow its last one")
        self.state = state
        self.is_over = state in FINAL

    def note_progress(self) -> None:
        self.progressed_at = self.loop.time()

    def call_on_loop(self, function: Callable[..., object], *args: object) -> None:
        """Call ``function`` on the job's event loop: at once in that loop's thread, and otherwise soon."""
        if running_loop() is self.loop:
            function(*args)
        else:
            self.loop.call_soon_threadsafe(function, *args)

    def note_function_start(self) -> None:
        """Register the current task as the one that runs the job's function."""
        self._main_task = asyncio.current_task()

    @property
    def is_function_running(self) -> bool:
        """Whether the job's function has not exited yet, even if the attempt is over."""
        return self._main_task is not None

    def request_cancel(self) -> None:
        self._move_to(AttemptState.CANCEL_PENDING)
        self.cancel_requested.set()

    def deliver_cancel(self) -> None:
        if self.state is AttemptState.CANCEL_PENDING:
            self._move_to(AttemptState.CLEANING_UP)
            self.cancel_delivered.set()
            self._cancel_main()

    def stop(self) -> None:
        """Stop the attempt by cancelling the function. Its ``finally`` blocks run, but they cannot start steps."""
        if not self.is_over:
            self._move_to(AttemptState.STOPPED)
            self._cancel_main()

    def stop_after_cleanup(self, grace_s: float) -> None:
        """Stop the attempt, but give a cancelled job's function ``grace_s`` seconds to finish its cleanup.

        The grace period covers only the function's own code. Any step that is running is cancelled immediately.
        """
        if self.state is AttemptState.CLEANING_UP:
            self._move_to(AttemptState.STOPPED)
            self.cancel_tasks()
            # The main task is also in ``_other_tasks`` while it awaits a step. It then gets no grace period.
            if self._main_task is not None and self._main_task in self._other_tasks.values():
                self._cancel_main()
            self.loop.call_later(grace_s, self._cancel_main)
        # Any other attempt stops at once. After the branch above, this call does nothing.
        self.stop()

    def block(self, reason: str) -> None:
        if not self.is_over:
            self.blocked_reason = encodable(reason)  # This replaces the characters that UTF-8 cannot encode.
            self._move_to(AttemptState.BLOCKED)
            self._cancel_main()

    def note_function_exit(self) -> None:
        """Record that the job's function has ended.

        This also clears pending cancellations, which would interrupt the main task while it stores the job's outcome.
        """
        if not self.is_over:
            self._move_to(AttemptState.ENDED)
        if self._main_task is not None and self.state is not AttemptState.STOPPED:
            # The count can exceed 1, because the job's code may cancel its task too.
            while self._main_task.cancelling():
                self._main_task.uncancel()
        self._main_task = None

    def _cancel_main(self) -> None:
        """Cancel the task that runs the job's function.

        Does nothing when called from that task, which must raise ``CancelledError`` itself. A task that called its own
        ``cancel()`` would be interrupted again later, while writing to the job store.
        """
        if self._main_task is not None and self._main_task is not asyncio.current_task(self.loop):
            self._main_task.cancel()

    # -- the other tasks -----------------------------------------------------------------------------------------------

    def track(self, owner: object) -> None:
        """Register the current task to be cancelled when the attempt ends. ``untrack(owner)`` undoes this."""
        task = asyncio.current_task()
        if task is not None:
            self._other_tasks[owner] = task

    def tracked(self) -> list[object]:
        return list(self._other_tasks)

    def untrack(self, owner: object) -> None:
        self._other_tasks.pop(owner, None)

    def spawn(self, work: Callable[[], Awaitable[None]], name: str) -> asyncio.Task[None]:
        """Run zmesh's own ``work`` in a background task, which is cancelled when the attempt ends."""
        owner = object()
        task = self._task_group.spawn(self._run(owner, work), name)
        self._other_tasks[owner] = task
        return task

    async def _run(self, owner: object, work: Callable[[], Awaitable[None]]) -> None:
        # ``JOB_TASK`` marks a task as part of the job's own code. This task may have inherited it from its creator.
        JOB_TASK.set(None)
        try:
            await work()
        except asyncio.CancelledError:
            # This is expected once the attempt is over: any write to the job store then raises ``CancelledError``.
            if not self.is_over:
                raise
        finally:
            self.untrack(owner)

    def tasks(self) -> list[asyncio.Task[Any]]:
        """Return all tasks of the attempt, starting with the one that runs the job's function."""
        return [task for task in (self._main_task, *self._other_tasks.values()) if task is not None]

    def cancel_tasks(self) -> None:
        for task in self._other_tasks.values():
            if not task.cancelling():
                task.cancel()

    async def wait_for_tasks(self) -> None:
        while running := [task for task in self._other_tasks.values() if not task.done()]:
            await asyncio.wait(running)
