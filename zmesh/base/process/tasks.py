"""``Tasks``, which runs background tasks so that no failure goes unnoticed, and other helpers for asyncio tasks."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Coroutine
from contextlib import asynccontextmanager
from itertools import starmap
from typing import Any, Final

from zmesh.base.backoff import Backoff
from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.process.lock_context import HELD_LOCKS, context_without_locks
from zmesh.base.process.open_files import is_caused_by_file_limit, too_many_files
from zmesh.base.system.restrictions import TOO_MANY_TASKS, is_caused_by_task_limit

# Supervised work is restarted after these delays, in seconds.
RESTARTS: Final = Backoff(0.1, 10.0)
# The timers of uvloop have this resolution.
TIMER_RESOLUTION_S: Final = 0.001
# The backoff of supervised work is reset once the work has run for this long.
HEALTHY_S: Final = 60.0
# Up to this many nodes are queried at once, and the connections to them stay open.
MAX_QUERIED: Final = 32
# If there are more nodes, ``QueryLimiter`` lets only this many queries run at a time.
QUERY_SLOTS: Final = 16
# A slot stays taken for this long after its query, so that an old connection has time to close (see ``QueryLimiter``).
QUERY_COOLDOWN_S: Final = 0.1
# After ``MAX_SILENT`` timeouts in a row, ``query_each`` queries only one in ``SAMPLED_WHILE_SILENT`` nodes.
MAX_SILENT: Final = MAX_QUERIED
SAMPLED_WHILE_SILENT: Final = 64
NOT_ASKED: Final = f"not asked, because {MAX_SILENT} nodes in a row did not answer"


def is_cancelled() -> bool:
    """Whether somebody has cancelled the running task.

    ``CancelledError`` alone does not show that: code that awaits another task, which was cancelled, raises it too.
    """
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


async def cancel_and_wait(tasks: Collection[asyncio.Future[Any]]) -> None:
    """Cancel the tasks, and wait until they have ended. Their exceptions are discarded."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def race(*works: Awaitable[object]) -> None:
    """Run several awaitables until the first one ends, and cancel the others. Raises what the first one raises."""
    tasks = [asyncio.ensure_future(work) for work in works]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            if task.done():
                task.result()
    finally:
        await cancel_and_wait(tasks)


class QueryLimiter:
    """Limits how many nodes are queried at a time.

    Each query needs a connection. ``NodeRpc`` keeps only a limited number of them, and closes an old one to make room
    for a new one. Without pacing, queries would open connections faster than the old ones close.
    """

    def __init__(self) -> None:
        self._slots = asyncio.Semaphore(QUERY_SLOTS)

    @asynccontextmanager
    async def slot(self) -> AsyncIterator[None]:
        """Wait for a free slot. Start the query's timeout inside, so that it does not include this wait."""
        await self._slots.acquire()
        try:
            yield
        finally:
            asyncio.get_running_loop().call_later(QUERY_COOLDOWN_S, self._slots.release)


async def query_each[T, R](
    query: Callable[[T], Awaitable[R]], nodes: Collection[T], timeout_s: float, skip: Callable[[T], R]
) -> list[R]:
    """Query all these nodes with a bounded number of connections, and return the results in the same order.

    ``timeout_s`` is the timeout that ``query`` applies. If many nodes in a row run into it, waiting for all the others
    could take minutes. Until a node answers again, only a sample is then queried, and ``skip`` gives the other results.
    """
    if len(nodes) <= MAX_QUERIED:
        return await asyncio.gather(*map(query, nodes))
    clock = asyncio.get_running_loop().time
    limiter = QueryLimiter()
    silent_in_a_row = 0

    async def query_in_slot(number: int, node: T) -> R:
        nonlocal silent_in_a_row
        async with limiter.slot():
            is_in_sample = number % SAMPLED_WHILE_SILENT == 0
            if silent_in_a_row >= MAX_SILENT and not is_in_sample:
                return skip(node)
            began = clock()
            result = await query(node)
            has_timed_out = clock() - began >= timeout_s - TIMER_RESOLUTION_S
            silent_in_a_row = silent_in_a_row + 1 if has_timed_out else 0
            return result

    return await asyncio.gather(*starmap(query_in_slot, enumerate(nodes)))


class Tasks:
    """The background tasks of one part of a node. Used on the loop's thread.

    A bare asyncio task that nobody awaits fails silently, and may outlive its owner. A task started here is reported as
    an incident if it fails, and cancelled by ``close``. ``spawn`` runs a coroutine once; ``supervise`` restarts it
    after each failure. Neither inherits the locks of the program's task that has caused the start.
    """

    def __init__(self, incidents: IncidentLog) -> None:
        self._incidents = incidents
        # A dict keeps the tasks in order, unlike a set, so that a simulation is repeatable.
        self._running: dict[asyncio.Task[None], None] = {}

    def supervise(self, name: str, work: Callable[[], Awaitable[None]]) -> asyncio.Task[None]:
        """Run ``work()`` until it returns or is cancelled. After a failure, restart it with exponential backoff."""
        return self.spawn(self._supervise(name, work), name)

    def spawn(self, work: Coroutine[Any, Any, None], name: str = "") -> asyncio.Task[None]:
        """Run a coroutine once, such as one answer or one step. Use ``supervise`` for work that must keep running."""
        name = name or getattr(work, "__qualname__", "task")
        create_task = asyncio.get_running_loop().create_task
        if HELD_LOCKS.get():
            task = context_without_locks().run(create_task, work, name=f"zmesh {name}")
        else:
            task = create_task(work, name=f"zmesh {name}")
        self._running[task] = None
        task.add_done_callback(self._ended)
        return task

    def caller(self, loop: asyncio.AbstractEventLoop, name: str) -> Callable[..., object]:
        """Return a function like ``loop.call_soon_threadsafe`` that reports its callbacks' errors as incidents."""

        def call(function: Callable[..., object], arguments: tuple[object, ...]) -> None:
            try:
                function(*arguments)
            except Exception as error:  # noqa: BLE001 - whatever it is, it is reported
                self.failed(name, error)

        return lambda function, *arguments: loop.call_soon_threadsafe(call, function, arguments)

    def report_callbacks(self, loop: asyncio.AbstractEventLoop, name: str) -> None:
        """Report what any callback of ``loop`` raises. Only for a loop that runs no code of the program."""

        def handle(_loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
            # asyncio includes a "handle" if the error comes from a callback.
            if "handle" in context and "exception" in context:
                self.failed(name, context["exception"])
            else:
                loop.default_exception_handler(context)

        loop.set_exception_handler(handle)

    async def close(self) -> None:
        """Cancel all tasks but the running one, and wait for them. New ones can be started afterwards."""
        others = [task for task in self._running if task is not asyncio.current_task()]
        await cancel_and_wait(others)

    def failed(self, name: str, error: BaseException, outcome: str = "") -> None:
        """Report a failure of background work. The first one of each name gets its traceback into the log.

        ``outcome`` is a clause for the report, such as ", and will be restarted".
        """
        if is_caused_by_file_limit(error):  # no bug, so no traceback
            self._incidents.report(IncidentKind.NO_MORE_FILES, source=name, reason=too_many_files())
            return
        if is_caused_by_task_limit(error):
            self._incidents.report(IncidentKind.NO_MORE_THREADS, source=name, reason=TOO_MANY_TASKS)
            return
        reason = (
            f"the background task '{name}' failed with {error!r}{outcome}; please report this bug, and include the log"
        )
        is_first = self._incidents.report(IncidentKind.INTERNAL_ERROR, source=name, reason=reason)
        if is_first:
            asyncio.get_running_loop().call_exception_handler({"message": f"zmesh: {reason}", "exception": error})

    async def _supervise(self, name: str, work: Callable[[], Awaitable[None]]) -> None:
        clock = asyncio.get_running_loop().time
        pause_s = 0.0
        while True:
            began = clock()
            try:
                return await work()
            except (Exception, asyncio.CancelledError) as error:
                if is_cancelled():
                    raise
                self.failed(name, error, ", and will be restarted")
            if clock() - began > HEALTHY_S:
                pause_s = 0.0
            pause_s = RESTARTS.longer(pause_s)
            await asyncio.sleep(pause_s)

    def _ended(self, task: asyncio.Task[None]) -> None:
        del self._running[task]
        # A ``CancelledError`` is a failure too, unless this task itself was asked to cancel.
        if task.cancelled() and task.cancelling():
            return
        try:
            task.result()
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - whatever it is, it is reported
            self.failed(task.get_name().removeprefix("zmesh "), error)


@asynccontextmanager
async def sliding_timeout(remaining_s: Callable[[], float]) -> AsyncIterator[None]:
    """Like ``asyncio.timeout``, for a deadline that can move. When the time is up, ``remaining_s`` is called again."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def check() -> None:
        nonlocal timer
        if remaining_s() > TIMER_RESOLUTION_S:
            timer = loop.call_later(remaining_s(), check)
        else:
            timeout.reschedule(loop.time())

    async with asyncio.timeout(None) as timeout:
        timer = loop.call_later(remaining_s(), check)
        try:
            yield
        finally:
            timer.cancel()
