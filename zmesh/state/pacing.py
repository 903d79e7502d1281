"""``StatePacer`` lets the event loop run during a loop of reads and writes that never have to wait.

Without it, ``while True: await counter.add()`` would block the event loop forever. A *turn* is the time for which one
task holds the event loop, and a *run* is a series of only reads or only writes within a turn.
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

# A key, with the name of an element or field if the operation concerns only that.
Target = tuple[str, bytes | None]


class _Turn:
    """The operations of one task since it last suspended for any other reason than the pacer."""

    __slots__ = ("began_at", "is_writing", "loop_start", "run_began_at", "run_length", "targets", "task_id")

    def __init__(self, task_id: int, now: float, is_writing: bool) -> None:
        # Only the task's id is kept, because a reference to a handler's task would prevent the reuse of that task.
        self.task_id = task_id
        self.began_at = now
        self.begin_run(now, is_writing)

    def begin_run(self, now: float, is_writing: bool) -> None:
        self.run_began_at = now
        self.is_writing = is_writing
        self.run_length = 0
        self.targets: set[Target] = set()
        # The first target that the run has repeated.
        self.loop_start: Target | None = None


# Once the current message handler has been spared a yield, this holds (the turn, the time of that first postponement).
_FIRST_POSTPONEMENT: Final[ContextVar[tuple[_Turn, float] | None]] = ContextVar("zmesh_state_due", default=None)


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

    A loop of only reads is treated like one of only writes, but always yields before a read. The store wraps each
    write as follows. For a read, it omits the second ``if``.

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
        self._turn: _Turn | None = None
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

        # Continue this task's turn, or begin a new one.
        task_id = id(asyncio.current_task(self._loop))
        turn = self._turn
        if turn is None or turn.task_id != task_id:
            self._thread.check()
            turn = _Turn(task_id, now, is_write)
            self._begin_turn(turn)

        # A loop that both reads and writes (the table's first row) yields when it returns to reading. Yielding before
        # its write would let another task change the value that it has just read.
        if is_write != turn.is_writing:
            turn.begin_run(now, is_write)
            turn.run_length = 1
            turn.targets.add(target)
            if is_write or now - turn.began_at < YIELD_AFTER_S:
                return False
            return self._schedule_yield(turn, target, now)

        # A loop of only reads or only writes (the other rows) is one long run. The first target that occurs twice
        # probably marks the start of its body.
        turn.run_length += 1
        if target not in turn.targets:
            turn.targets.add(target)
        elif turn.loop_start is None:
            turn.loop_start = target

        run_s = now - turn.run_began_at
        if run_s < YIELD_AFTER_S:
            if is_write and turn.loop_start is not None:
                # A loop of writes may take the shortcut above until its time is up.
                self._repeated_write = target
                self._repeat_until = turn.run_began_at + YIELD_AFTER_S
            return False

        may_yield_anywhere = run_s >= LONG_RUN_S and turn.run_length > SHORT_RUN
        if target == turn.loop_start or may_yield_anywhere:
            return self._schedule_yield(turn, target, now)
        return False

    def _schedule_yield(self, turn: _Turn, target: Target, now: float) -> bool:
        """Place a yield that is due before this operation, after it, or later. Returns True for "before"."""
        is_postponed = _postpone_for_handler(turn, now)
        if is_postponed:
            return False
        writes_one_target = turn.is_writing and len(turn.targets) == 1
        self.must_yield_after_write = writes_one_target
        # The search for the start of the loop begins again.
        turn.targets = {target}
        turn.loop_start = None
        return not writes_one_target

    async def pause(self) -> None:
        """Let this node store and send its writes, and receive those of other nodes."""
        turn = self._turn
        self.must_yield_after_write = False
        if self._committer.disk_error is None:
            with suppress(TimeoutError):
                async with asyncio.timeout(MAX_WAIT_S):
                    await self._committer.wait_until_committed()
        for _ in range(PAUSE_TICKS):
            await asyncio.sleep(0)

        # The pause has ended the turn. Resume it with new times, so that the pacer remembers the current run.
        if turn is not None:
            turn.began_at = self._clock()
            turn.run_began_at = turn.began_at
            self._begin_turn(turn)

    def _begin_turn(self, turn: _Turn) -> None:
        if self._turn is None:
            # The event loop can run this callback only after the task has suspended, which is what ends a turn.
            asyncio.get_running_loop().call_soon(self._end_turn)
        self._turn = turn
        self.must_yield_after_write = False

    def _end_turn(self) -> None:
        self._turn = None
        self._repeated_write = None


def _postpone_for_handler(turn: _Turn, now: float) -> bool:
    """Postpone a yield if the caller is a message handler. Returns whether the yield is postponed.

    If a handler yields, the next message can overtake it. So a handler gets another ``LATE_YIELD_AFTER_S`` to finish.
    That time is kept in a context variable, and not in the turn, because many short handlers may share one task.
    """
    # Only whether ``OVERDRAWN`` is set matters here: it has a value in message handlers, and is None elsewhere.
    is_in_handler = OVERDRAWN.get() is not None
    if not is_in_handler:
        return False
    first = _FIRST_POSTPONEMENT.get()
    if first is not None:
        postponed_turn, postponed_at = first
        if postponed_turn is turn:
            return now - postponed_at < LATE_YIELD_AFTER_S
    _FIRST_POSTPONEMENT.set((turn, now))
    return True
