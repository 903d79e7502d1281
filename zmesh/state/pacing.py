"""``StatePacer`` lets the event loop run during a loop of reads and writes that never have to wait.

Without it, ``while True: await counter.add()`` would block the event loop forever. A task's time slice lasts until it
suspends. A *run* is a series of only reads or only writes within a time slice. An *update* lasts
from the read of a value to the same task's next write of it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from typing import Final

from zmesh.base.process.loop import LoopThread
from zmesh.messaging.mailboxes.handlers import OVERDRAWN
from zmesh.messaging.pacing import LATE_YIELD_AFTER_S, MAX_WAIT_S, PAUSE_TICKS
from zmesh.state.weak.committer import Committer

# A task yields between two iterations of its loop after this time.
YIELD_AFTER_S: Final = 0.1
# A run that repeats no operation is interrupted after this time, unless it has at most ``SHORT_RUN`` operations.
LONG_RUN_S: Final = 0.25
SHORT_RUN: Final = 4
# A yield that is due waits for open updates in grace periods, each of at least this time and this many operations.
GRACE_S: Final = 1.0
GRACE_OPERATIONS: Final = 8

# A key, with the name of an element or field if the operation concerns only that.
Target = tuple[str, bytes | None]


class _OpenUpdates:
    """Defers a task's yield while it may still write a value that it has read.

    Nothing shows whether a write will follow a read, so each read opens an update, unless the task *polls* that value:
    it has read it repeatedly without writing it. An endless loop must still yield, so each grace period that passes
    gives up more:

    1. The updates that were open when the yield became due, such as the read of a setting before the loop.
    2. Updates of values that the task has not written, because it *scans*: it keeps reading new values. This lasts
       for the rest of the time slice.
    3. All updates.
    """

    def __init__(self) -> None:
        self._operations = 0
        self._polled: set[Target] = set()
        # The values that were read and then written since the last yield.
        self._updated: set[Target] = set()
        self._is_scanning = False
        self._has_closed_any = False
        self._has_closed_since_read = False
        self._begin_interval()

    def _begin_interval(self) -> None:
        # The values that were read and not written since, each with the number of that operation.
        self._unwritten: dict[Target, int] = {}
        self._updated_earlier = self._updated
        self._updated = set()
        self._first_reread: Target | None = None
        # The time and the number of operations at which the yield became due.
        self._due: tuple[float, int] | None = None

    def record_read(self, target: Target) -> None:
        self._operations += 1
        self._has_closed_since_read = False
        if self._first_reread is None and self._begins_iteration(target):
            self._first_reread = target
        if target in self._unwritten and target not in self._updated:
            self._polled.add(target)
        self._unwritten[target] = self._operations

    def record_write(self, target: Target) -> None:
        self._operations += 1
        key, _ = target
        # The write of a field may also be based on a read of the whole key.
        for read in target, (key, None):
            if read in self._unwritten:
                del self._unwritten[read]
                self._polled.discard(read)
                self._updated.add(read)
                self._has_closed_any = True
                self._has_closed_since_read = True

    def retries_before(self, read: Target) -> bool:
        """Whether a deferred yield gets another chance before this read, even within a run of reads."""
        return self._due is not None and self._begins_iteration(read)

    def take_yield(self, next_read: Target | None, now: float) -> bool:
        """Return whether a yield that is due happens now: before ``next_read``, or for None, among writes."""
        if self._due is None:
            self._due = (now, self._operations)
        due_at, due_operation = self._due
        periods = min((now - due_at) / GRACE_S, (self._operations - due_operation) / GRACE_OPERATIONS)
        given_up_until = due_operation if periods >= 1 else 0
        if periods >= 2:
            self._is_scanning = True
        if periods >= 3:
            self._has_closed_any = False
        elif self._would_split(next_read, given_up_until):
            return False
        self._polled.intersection_update(self._unwritten)
        self._begin_interval()
        return True

    def _would_split(self, next_read: Target | None, given_up_until: int) -> bool:
        # A value that is only polled or scanned may yet be written, so its read protects the rest of the iteration.
        is_within_iteration = next_read is not None and not self._is_between_iterations(next_read)
        for target, operation in reversed(self._unwritten.items()):
            if target == next_read or operation <= given_up_until:
                continue
            was_updated = target in self._updated or target in self._updated_earlier
            is_open = target not in self._polled and (was_updated or not self._is_scanning)
            if is_open or is_within_iteration:
                return True
        return False

    def _is_between_iterations(self, next_read: Target) -> bool:
        if self._has_closed_since_read:
            return True
        if self._is_scanning:
            return not self._has_closed_any
        return self._begins_iteration(next_read)

    def _begins_iteration(self, read: Target) -> bool:
        if self._first_reread is None:
            return read in self._unwritten or read in self._updated
        return read == self._first_reread


class _TimeSlice:
    """The operations of one task since it last suspended for any other reason than the pacer."""

    __slots__ = ("began_at", "is_writing", "loop_start", "run_began_at", "run_length", "targets", "task_id", "updates")

    def __init__(self, task_id: int, now: float, is_writing: bool) -> None:
        # Only the task's id is kept, because a reference to a handler's task would prevent the reuse of that task.
        self.task_id = task_id
        self.began_at = now
        self.updates = _OpenUpdates()
        self.begin_run(now, is_writing)

    def begin_run(self, now: float, is_writing: bool) -> None:
        self.run_began_at = now
        self.is_writing = is_writing
        self.run_length = 0
        self.targets: set[Target] = set()
        # The first target that the run has repeated.
        self.loop_start: Target | None = None


# Once the current message handler has been spared a yield, this holds (its time slice, when that first happened).
_FIRST_POSTPONEMENT: Final[ContextVar[tuple[_TimeSlice, float] | None]] = ContextVar("zmesh_state_due", default=None)


class StatePacer:
    """Decides when a task that keeps using the weak store must yield to the event loop.

    Operations on this node's copy do not suspend, but replication needs the event loop. Programs also rely on no other
    task running between a read and the write that is based on it.

    So the pacer tries to yield between two iterations of the program's loop, which it recognizes from the operations:

    | the loop's operations             | the task yields                    | once it has run for  |
    |-----------------------------------|------------------------------------|----------------------|
    | read a, write a, read a, write a  | before a read that follows a write | ``YIELD_AFTER_S``    |
    | write a, write b, write a         | before "a", the first to repeat    | ``YIELD_AFTER_S``    |
    | write a, write a, write a         | after a write                      | ``YIELD_AFTER_S``    |
    | write a, write b, write c         | anywhere, since nothing repeats    | ``LONG_RUN_S``       |

    A loop of only reads is treated like one of only writes, but always yields before a read. ``_OpenUpdates`` rejects
    any of these places that lies within an update.

    The store wraps each write as follows. For a read, it omits the second ``if``.

        if pacer.must_yield((key, None), is_write=True):
            await pacer.pause()
        ...
        if pacer.must_yield_after_write:
            await pacer.pause()
    """

    def __init__(self, clock: Callable[[], float], committer: Committer, thread: LoopThread) -> None:
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        # The committer writes the weak store's changes to the disk.
        self._committer = committer
        self._thread = thread
        self._time_slice: _TimeSlice | None = None
        # Until ``_repeat_until``, further writes to this target skip all bookkeeping. Without that shortcut, a loop
        # that adds to a counter would be half as fast.
        self._repeated_write: Target | None = None
        self._repeat_until = 0.0
        # A loop that writes only one value yields after the write, so that other nodes are not one value behind.
        self.must_yield_after_write = False

    def must_yield(self, target: Target, *, is_write: bool) -> bool:
        """Record an operation, and return whether to ``pause`` before it. Raises ``UsageError`` on another thread.

        If the pause belongs after the operation, this returns False and sets ``must_yield_after_write``.
        """
        # A loop that keeps writing one target takes this shortcut.
        now = self._clock()
        if target is self._repeated_write and now < self._repeat_until and is_write:
            return False
        self._repeated_write = None

        # Continue this task's time slice, or begin a new one.
        task_id = id(asyncio.current_task(self._loop))
        time_slice = self._time_slice
        if time_slice is None or time_slice.task_id != task_id:
            self._thread.check()
            time_slice = _TimeSlice(task_id, now, is_write)
            self._begin_time_slice(time_slice)

        is_due = self._is_yield_due(time_slice, target, now, is_write)
        yields_first = is_due and self._schedule_yield(time_slice, target, now)
        if is_write:
            time_slice.updates.record_write(target)
        else:
            time_slice.updates.record_read(target)
        return yields_first

    def _is_yield_due(self, time_slice: _TimeSlice, target: Target, now: float, is_write: bool) -> bool:
        """Add an operation to the current run, and return whether the task should yield at it."""
        # A loop that both reads and writes (the table's first row) yields when it returns to reading. Yielding before
        # its write would let another task change the value that it has just read.
        if is_write != time_slice.is_writing:
            time_slice.begin_run(now, is_write)
            time_slice.run_length = 1
            time_slice.targets.add(target)
            return not is_write and now - time_slice.began_at >= YIELD_AFTER_S

        # A loop of only reads or only writes (the other rows) is one long run. The first target that occurs twice
        # probably marks the start of its body.
        time_slice.run_length += 1
        if target not in time_slice.targets:
            time_slice.targets.add(target)
        elif time_slice.loop_start is None:
            time_slice.loop_start = target

        if not is_write and time_slice.updates.retries_before(target):
            return True

        run_s = now - time_slice.run_began_at
        if run_s < YIELD_AFTER_S:
            if is_write and time_slice.loop_start is not None:
                # A loop of writes may take the shortcut above until its time is up.
                self._repeated_write = target
                self._repeat_until = time_slice.run_began_at + YIELD_AFTER_S
            return False

        may_yield_anywhere = run_s >= LONG_RUN_S and time_slice.run_length > SHORT_RUN
        return target == time_slice.loop_start or may_yield_anywhere

    def _schedule_yield(self, time_slice: _TimeSlice, target: Target, now: float) -> bool:
        """Place a yield that is due before this operation, after it, or later. Returns True for "before"."""
        is_postponed = _postpone_for_handler(time_slice, now)
        next_read = None if time_slice.is_writing else target
        if is_postponed or not time_slice.updates.take_yield(next_read, now):
            return False
        writes_one_target = time_slice.is_writing and len(time_slice.targets) == 1
        self.must_yield_after_write = writes_one_target
        # The search for the start of the loop begins again.
        time_slice.targets = {target}
        time_slice.loop_start = None
        return not writes_one_target

    async def pause(self) -> None:
        """Let this node store and send its writes, and receive those of other nodes."""
        time_slice = self._time_slice
        self.must_yield_after_write = False
        if self._committer.disk_error is None:
            with suppress(TimeoutError):
                async with asyncio.timeout(MAX_WAIT_S):
                    await self._committer.wait_until_committed()
        for _ in range(PAUSE_TICKS):
            await asyncio.sleep(0)

        # The pause has ended the time slice. Resume it with new times, so that the pacer remembers the run.
        if time_slice is not None:
            time_slice.began_at = self._clock()
            time_slice.run_began_at = time_slice.began_at
            self._begin_time_slice(time_slice)

    def _begin_time_slice(self, time_slice: _TimeSlice) -> None:
        if self._time_slice is None:
            # The event loop can run this callback only after the task has suspended, which ends a time slice.
            asyncio.get_running_loop().call_soon(self._end_time_slice)
        self._time_slice = time_slice
        self.must_yield_after_write = False

    def _end_time_slice(self) -> None:
        self._time_slice = None
        self._repeated_write = None


def _postpone_for_handler(time_slice: _TimeSlice, now: float) -> bool:
    """Postpone a yield if the caller is a message handler. Returns whether the yield is postponed.

    If a handler yields, the next message can overtake it. So a handler gets another ``LATE_YIELD_AFTER_S`` to finish.
    That time is kept in a context variable, and not in the time slice, because short handlers may share one task.
    """
    # Only whether ``OVERDRAWN`` is set matters here: it has a value in message handlers, and is None elsewhere.
    is_in_handler = OVERDRAWN.get() is not None
    if not is_in_handler:
        return False
    first = _FIRST_POSTPONEMENT.get()
    if first is not None:
        postponed_slice, postponed_at = first
        if postponed_slice is time_slice:
            return now - postponed_at < LATE_YIELD_AFTER_S
    _FIRST_POSTPONEMENT.set((time_slice, now))
    return True
