"""``JobSlot``: holds one of a function's concurrency slots for a job, except while the job is suspended."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from math import inf

from zmesh.functions.jobs.replay.running.lifecycle import Lifecycle
from zmesh.messaging.rpc.slots import Slots


class JobSlot:
    """Holds a job's concurrency slot for as long as any part of the job can run.

    A job starts with a slot. Several parts of the job can run concurrently: its function, its steps and its threads.
    This class counts the runnable parts, and frees the slot when the count reaches zero.

    When part A wakes part B, call ``add_runnable`` for B before ``remove_runnable`` for A. Otherwise, the count would
    briefly be zero, and the job would lose its slot.
    """

    def __init__(self, slots: Slots, lifecycle: Lifecycle, on_idle: Callable[[], None]) -> None:
        """``on_idle`` is called each time the job releases its slot. ``close`` removes this callback."""
        self.has_slot = True
        # ``finish_running_work`` sets this flag. The job's function then starts no new work, and a suspended job stays
        # suspended.
        self.is_draining = False
        self._slots = slots
        self._lifecycle = lifecycle
        self._on_idle = on_idle
        self._runnable_parts = 0
        # These count the job's threads, and those of them that only wait, for example for a child job.
        self._threads = 0
        self._waiting_threads = 0
        self._is_closed = False
        self._lock = asyncio.Lock()
        # This event is set when the slot is released or a thread ends.
        self._changed = asyncio.Event()

    @property
    def is_needed(self) -> bool:
        return (self._runnable_parts > 0 and not self._is_closed) or self.has_busy_threads

    @property
    def has_busy_threads(self) -> bool:
        """Whether a thread needs the slot. After ``close``, even a waiting thread keeps the slot until it ends."""
        if self._is_closed:
            return self._threads > 0
        return self._threads > self._waiting_threads

    def add_runnable(self) -> None:
        self._runnable_parts += 1

    def remove_runnable(self) -> None:
        self._runnable_parts -= 1
        if not self._runnable_parts:
            self._leave_if_idle()

    def thread_began(self) -> Callable[[], None]:
        """Count a new thread of the job. Returns the function to call when the thread ends."""
        self._threads += 1
        return self._thread_ended

    def _thread_ended(self) -> None:
        self._threads -= 1
        self._changed.set()
        self._leave_if_idle()

    def count_waiting_thread(self, change: int) -> None:
        """Record that a thread begins to wait (``change`` is 1), or continues to run (-1)."""
        self._waiting_threads += change
        self._leave_if_idle()

    def close(self) -> None:
        """Release the slot as soon as all of the job's threads have ended."""
        self._is_closed = True
        self._leave_if_idle()
        self._on_idle = lambda: None

    def _leave_if_idle(self) -> None:
        if self.has_slot and not self.is_needed:
            self.has_slot = False
            self._slots.leave()
            self._changed.set()
            self._on_idle()

    async def wait_until_held(self) -> None:
        """Wait until the job has a slot. Call ``add_runnable`` first."""
        if self.has_slot or self._lifecycle.is_over:
            return
        async with self._lock:
            if not self.has_slot:
                if self.is_draining:
                    # A draining job must not resume, so block until this task is cancelled.
                    await asyncio.Event().wait()
                await self._slots.take()
                self.has_slot = True
                self._lifecycle.note_progress()
                # The job may have stopped needing the slot during the wait.
                self._leave_if_idle()

    @asynccontextmanager
    async def waiting(self) -> AsyncIterator[None]:
        """Let the job give up its concurrency slot while the block runs, and reacquire the slot afterwards."""
        self.remove_runnable()
        try:
            yield
        except GeneratorExit:  # The task is being destroyed, and cannot wait.
            self.add_runnable()
            raise
        except BaseException:
            self.add_runnable()
            await self.wait_until_held()
            raise
        self.add_runnable()
        await self.wait_until_held()

    async def finish_running_work(self, grace_s: float | None) -> None:
        """Keep the job from starting new work, and wait up to ``grace_s`` seconds for the job to release its slot.

        If ``grace_s`` is ``inf``, the job may keep starting work until it ends or is suspended. If it is None, the job
        starts no new work, and the wait has no limit.
        """
        self.is_draining = self.is_draining or grace_s != inf
        with suppress(TimeoutError):
            async with asyncio.timeout(grace_s):
                while self.has_slot:
                    self._changed.clear()
                    await self._changed.wait()

    async def wait_for_threads(self) -> None:
        while self._threads:
            self._changed.clear()
            await self._changed.wait()
