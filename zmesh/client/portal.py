"""Runs coroutines in a node's event loop on behalf of other threads.

A thread queues a ``LoopCall`` at the ``LoopPortal``, and sleeps on the lock of its ``ThreadWaiter``. The loop is woken
once for all calls that are queued by then. No user code runs in the loop, except the coroutines of
``BlockingClient.run``.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
import threading
import time
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable
from functools import partial
from typing import Any, Final

from zmesh.base.process.threads import SERVED, check_cancelled
from zmesh.client.own_node import LocalOperations
from zmesh.errors import NotJoined
from zmesh.messaging.protocol.progress import OnProgress, Progress
from zmesh.node.clients.messages import Request, window_of
from zmesh.node.network import AgentNetwork

logger = logging.getLogger("zmesh.requests")
# How often a waiting thread checks for events that do not wake it, such as its own cancellation.
POLL_S: Final = 0.1
# At most this many progress reports wait for ``on_progress``. Beyond that, the oldest are dropped.
MAX_REPORTS: Final = 64
# At most this many items of a stream wait for the reader's thread.
MAX_ITEMS: Final = 16
LEFT: Final = "the node left the mesh before this call completed"


class LoopPortal:
    """The entrance to the event loop of a network. Any thread may use it.

    It is a queue of callbacks in front of ``call_soon_threadsafe``, which costs a system call each time. Many threads
    that call at once share one wake-up.
    """

    def __init__(self, network: AgentNetwork, loop: asyncio.AbstractEventLoop | None) -> None:
        """Create a portal to ``loop``. While that is None, calls wait in the queue."""
        self.network = network
        self.loop = loop
        self.operations = LocalOperations(network)
        # The running calls. Only the loop's thread uses this field.
        self.calls: dict[LoopCall, None] = {}
        self._queue: deque[Callable[[], object]] = deque()
        self._is_woken = False
        # The queue runs in an empty context, so that it inherits no variables from the thread that woke the loop.
        self._context = contextvars.Context()

    def post(self, callback: Callable[[], object]) -> None:
        """Schedule ``callback`` in the event loop. This method takes no lock, so a finalizer may use it."""
        self._queue.append(callback)
        if self._is_woken:
            return
        loop = self.loop
        if loop is not None:
            try:
                self._is_woken = True
                loop.call_soon_threadsafe(self._take_queued, context=self._context)
            except RuntimeError:
                # The loop is closed, which ``failure`` reports.
                self._queue.clear()
            except BaseException:
                # Ctrl-C may have come before the loop was woken, so the next call must try again.
                self._is_woken = False
                raise

    def session(self, on_progress: OnProgress | None, owner: object = None) -> PortalSession:
        return PortalSession(self, on_progress, owner)

    def failure(self) -> BaseException | None:
        """Return the error that waiting threads must raise if the loop has ended, or None while it can run calls."""
        return NotJoined(LEFT) if self.loop is not None and self.loop.is_closed() else None

    def _take_queued(self) -> None:
        self._is_woken = False
        for _ in range(len(self._queue)):
            callback = self._queue.popleft()
            callback()


class ThreadWaiter:
    """Blocks one thread until its call is ready, and meanwhile runs ``on_progress`` in that thread."""

    __slots__ = ("_on_progress", "_reports", "_wakeup", "portal")

    def __init__(self, portal: LoopPortal, on_progress: OnProgress | None = None) -> None:
        self.portal = portal
        self._on_progress = on_progress
        self._reports: deque[Progress] | None = None if on_progress is None else deque(maxlen=MAX_REPORTS)
        # The lock serves as a signal: the thread sleeps by acquiring it, and the loop wakes the thread by releasing it.
        self._wakeup = threading.Lock()
        self._wakeup.acquire()

    def wake(self) -> None:
        # This check cannot race, because only the loop releases the lock.
        if self._wakeup.locked():
            self._wakeup.release()

    def report(self, progress: Progress) -> None:
        """Queue a progress report for the waiting thread. The event loop calls this method."""
        if self._reports is not None:
            self._reports.append(progress)
            self.wake()

    def wait(self, call: LoopCall, until: float | None = None) -> None:
        """Wait until the call has an item, or has ended. Raises ``TimeoutError`` at ``until``."""
        while not (call.is_done or call.items):
            failure = self.portal.failure()
            if failure is not None and not call.is_done:
                raise failure
            # ``SERVED`` is set if this thread runs a served function. Stop waiting if that call is cancelled.
            if SERVED.get() is not None:
                check_cancelled()
            wait_s = POLL_S if until is None else min(POLL_S, until - time.monotonic())
            if wait_s <= 0:
                raise TimeoutError
            self._wakeup.acquire(timeout=wait_s)
            if self._reports:
                self._deliver_progress(self._reports)
        if self._reports:
            self._deliver_progress(self._reports)

    def _deliver_progress(self, reports: deque[Progress]) -> None:
        for _ in range(len(reports)):
            try:
                self._on_progress(reports.popleft())  # type: ignore[misc]  # there are no reports without it
            except Exception:
                logger.exception("the on_progress callback raised an exception; the request continues")


class LoopCall:
    """One coroutine that the loop runs for a thread, with that thread's context variables."""

    # ``sender.py`` treats this class like a call over a socket to another process. Only those can need resending.
    must_resend = False

    def __init__(self, waiter: ThreadWaiter, work: Callable[[], Awaitable[Any]]) -> None:
        self._waiter = waiter
        self._work = work
        self._context = contextvars.copy_context()
        self._task: asyncio.Task[None] | None = None
        self._result: Any = None
        self._error: BaseException | None = None
        self.is_done = False
        # A call is *cancelled* when it is told to stop, and *abandoned* once it has ended without a result or an error.
        self._is_cancelled = False
        self._is_abandoned = False
        # Only a ``LoopStream`` has items.
        self.items: deque[bytes] | tuple[()] = ()

    def start(self) -> None:
        self._waiter.portal.post(self._begin)

    def is_ready(self) -> bool:
        return self.is_done

    def next_item(self, until: float | None = None) -> bytes | None:
        """Wait for an item in ``items``. Returns None at the end, and raises the coroutine's error."""
        self._waiter.wait(self, until)
        if self.items:
            return self.items.popleft()
        self.result()
        return None

    def result(self) -> Any:
        """Wait for the end. Raises the coroutine's error."""
        self._waiter.wait(self)
        if self._is_abandoned:
            raise self._waiter.portal.failure() or NotJoined(LEFT)
        error = self._error
        self._error = None
        if error is None:
            return self._result
        try:
            raise error
        finally:
            # The error's traceback refers to this frame, so the variable would form a reference cycle.
            del error

    def cancel(self) -> None:
        """Cancel the coroutine, unless it has ended. This does not wait."""
        if not self.is_done:
            self._is_cancelled = True
            self._waiter.portal.post(self.stop)

    def stop(self) -> asyncio.Task[None] | None:
        """Cancel the coroutine from within the loop, and return its task."""
        self._is_cancelled = True
        if self._task is not None and not self._task.cancelling():
            self._task.cancel()
            # ``_run`` does not end a cancelled call, and does not run at all if the task has not begun.
            self._task.add_done_callback(lambda _: self.abandon())
        return self._task

    def abandon(self) -> None:
        """End this call without a result, because its node has stopped, or its caller has gone."""
        if not self.is_done:
            self._is_abandoned = True
            self._end()

    def _begin(self) -> None:
        portal = self._waiter.portal
        if self._is_cancelled or portal.failure() is not None:
            self.abandon()
        else:
            portal.calls[self] = None
            # Unsupervised: ``_run`` passes every error to the calling thread.
            self._task = asyncio.get_running_loop().create_task(self._run(), context=self._context)

    async def _run(self) -> None:
        try:
            self._result = await self._work()
        except BaseException as error:  # noqa: BLE001 - it is for the thread; ``SystemExit`` here would end the loop
            if self._is_cancelled:
                return
            self._error = error
        self._end()

    def _end(self) -> None:
        self._waiter.portal.calls.pop(self, None)
        self._task = None
        self.is_done = True
        self._waiter.wake()


class LoopStream(LoopCall):
    """A call that delivers the items of an async generator, a few ahead of the thread that reads them."""

    items: deque[bytes]

    def __init__(self, waiter: ThreadWaiter, source: AsyncGenerator[bytes], ahead: int) -> None:
        super().__init__(waiter, self._pump)
        self.items = deque()
        self._source = source
        self._limit = min(ahead, MAX_ITEMS)
        # ``_pump`` waits for this future while the buffer is full.
        self._room: asyncio.Future[None] | None = None

    def next_item(self, until: float | None = None) -> bytes | None:
        if not self.items and self._room is not None:
            self._waiter.portal.post(self._resume)
        return super().next_item(until)

    def _resume(self) -> None:
        if self._room is not None and not self._room.done():
            self._room.set_result(None)

    async def _pump(self) -> None:
        items = self.items
        async with contextlib.aclosing(self._source) as source:
            async for item in source:
                items.append(item)
                self._waiter.wake()
                if len(items) >= self._limit:
                    self._room = asyncio.get_running_loop().create_future()
                    # The reader may have emptied the buffer before ``_room`` was set. Then it would not wake this task.
                    if items:
                        await self._room
                    self._room = None


class PortalSession:
    """One thread's requests to a node of this process. ``owner`` keeps that node running until the session ends."""

    # ``sender.py`` also uses sessions that are *attached* to another process's node by a socket, which can break
    # (``pool.py``). These two attributes, and ``_limits`` in ``start``, exist to match their interface.
    is_attached = False
    is_usable = True

    def __init__(self, portal: LoopPortal, on_progress: OnProgress | None, owner: object = None) -> None:
        self._waiter = ThreadWaiter(portal, on_progress)
        self._report = None if on_progress is None else self._waiter.report
        self._owner = owner
        self._calls: deque[LoopCall] = deque()

    def start(self, request: Request, _limits: object) -> LoopCall:
        operations = self._waiter.portal.operations
        # Only operations that stream have a window.
        if request.op.rules.window:
            return self.submit(LoopStream(self._waiter, operations.items(request, self._report), window_of(request)))
        return self.submit(LoopCall(self._waiter, partial(operations.perform, request, self._report)))

    def run(self, work: Callable[[], Awaitable[Any]]) -> Any:
        """Await ``work()`` in the node's loop, and return its result."""
        return self.submit(LoopCall(self._waiter, work)).result()

    def submit(self, call: LoopCall) -> LoopCall:
        while self._calls and self._calls[0].is_done:
            self._calls.popleft()
        self._calls.append(call)
        call.start()
        return call

    def close(self) -> None:
        while self._calls:
            self._calls.pop().cancel()
        self._owner = None
