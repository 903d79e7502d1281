"""Runs blocking work in threads, even while the interpreter is shutting down.

Once the main thread has ended, Python closes all thread pools. Other threads and ``atexit`` functions still run then.
A node must be able to serve their calls, and to leave the mesh.

A thread cannot be interrupted, so ``check_cancelled`` lets a served function find out that its call was cancelled.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import socket
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from typing import Any, Final, Generic, ParamSpec, Protocol, TypeVar
from weakref import WeakSet

from zmesh.base.process.forks import OwningProcess

P = ParamSpec("P")
T = TypeVar("T")
# Python's default thread pool has at most this many threads too.
POOL_THREADS: Final = 32


async def in_thread[**P, T](work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Like ``asyncio.to_thread``, but start a new thread if the pool is closed.

    If no thread can be started either, the work runs on the event loop, and blocks it.
    """
    context = contextvars.copy_context()
    claim = threading.Lock()

    # A pool that fails to start a thread raises, but has already queued the work. ``claim`` ensures that the work runs
    # only once: in the pool, or in the fallback below.
    def once() -> Any:
        is_first = claim.acquire(blocking=False)
        if not is_first:
            return None
        return context.run(work, *args, **kwargs)

    result: asyncio.Future[T]
    try:
        result = asyncio.get_running_loop().run_in_executor(None, once)
    except RuntimeError:
        # If a thread of the pool has already taken the work, its result is out of reach, and it must not run again.
        if not claim.acquire(blocking=False):
            raise
        result = asyncio.wrap_future(start_thread(lambda: context.run(work, *args, **kwargs)))
    return await result


class BlockingResource(Generic[T]):
    """Opens a resource in a thread, and owns it from then on.

    A thread cannot be cancelled. If the task that awaits it is, the opened file would be lost, and stay locked. Here,
    the next ``open`` returns it, or ``close`` closes it.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._resource: T | None = None
        self._was_requested = False
        self._is_closed = False

    async def open(self, open_resource: Callable[[], T]) -> T | None:
        """Return the resource, and open it first if necessary. Returns None once it is closed."""

        def open_once() -> T | None:
            with self._lock:
                if self._resource is None and not self._is_closed:
                    self._resource = open_resource()
                return self._resource

        self._was_requested = True
        return await in_thread(open_once)

    async def close(self, close_resource: Callable[[T], None]) -> None:
        """Wait for any thread that is opening the resource, and then close it."""

        def close_if_open() -> None:
            with self._lock:
                if self._resource is not None:
                    close_resource(self._resource)
                    self._resource = None

        self._is_closed = True
        if self._was_requested:
            await in_thread(close_if_open)


def start_thread[T](work: Callable[[], T], name: str = "zmesh-work") -> Future[T]:
    """Start work on a daemon thread. If no thread can be started, do the work in this thread before returning."""
    result: Future[T] = Future()
    try:
        threading.Thread(target=_fulfil, args=(result, work), name=name, daemon=True).start()
    except RuntimeError:
        _fulfil(result, work)
    return result


def _fulfil[T](result: Future[T], work: Callable[[], T]) -> None:
    """Run ``work`` unless the future was cancelled, and store its result or exception in the future."""
    if result.set_running_or_notify_cancel():
        try:
            result.set_result(work())
        except BaseException as error:  # noqa: BLE001 - it is for whoever waits for the result
            result.set_exception(error)


def use_daemon_threads(loop: asyncio.AbstractEventLoop) -> None:
    """Give a background loop a pool that Python neither closes nor waits for when the main thread ends."""
    try:
        # asyncio accepts only this class and its subclasses as a default executor.
        from concurrent.futures import ThreadPoolExecutor
    except RuntimeError:  # the main thread has ended, and ``in_thread`` does without a pool
        return
    calls: deque[Callable[[], None]] = deque()
    slots = threading.Semaphore(POOL_THREADS)

    def run_queued_calls() -> None:
        """Run calls until none is left. Each thread of the pool does this, and holds one of the slots meanwhile."""
        while True:
            with contextlib.suppress(IndexError):  # no call is left
                while True:
                    call = calls.popleft()
                    call()
                    del call  # Free the call's arguments before the slot is released.
                    _wake_if_greenlet(loop)
            slots.release()
            # A call may have been queued just before the release, when ``submit`` found no free slot.
            if not calls:
                return
            has_slot = slots.acquire(blocking=False)
            if not has_slot:
                return

    class DaemonPool(ThreadPoolExecutor):
        def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
            result: Future[T] = Future()
            calls.append(lambda: _fulfil(result, lambda: fn(*args, **kwargs)))
            if slots.acquire(blocking=False):
                start_thread(run_queued_calls)
            return result

    loop.set_default_executor(DaemonPool())


def _wake_if_greenlet(loop: asyncio.AbstractEventLoop) -> None:
    """Under gevent, asyncio mistakes a pool's thread for the loop's, and stores a result without waking the loop."""
    with contextlib.suppress(RuntimeError):  # A real thread has no running loop.
        if asyncio.get_running_loop() is loop:
            loop.call_soon_threadsafe(lambda: None)


async def look_up(host: str, port: int | None, **options: int) -> Sequence[tuple[Any, ...]]:
    """Resolve a host like ``loop.getaddrinfo``, even if the thread pool is closed.

    Raises ``OSError`` or ``UnicodeError``.
    """
    try:
        return await asyncio.get_running_loop().getaddrinfo(host, port, **options)
    except RuntimeError:
        return await in_thread(socket.getaddrinfo, host, port, **options)


@contextlib.contextmanager
def new_runner(make_loop: Callable[[], asyncio.AbstractEventLoop] | None = None) -> Iterator[asyncio.Runner]:
    """Provide an ``asyncio.Runner`` that can be closed during interpreter shutdown.

    Closing a runner starts a thread that waits for the loop's pool. A failure to start that thread is ignored.

    A forked child abandons the runner. Closing it would run the cleanup code of the parent's tasks, which closes the
    parent's files, and would remove the parent's descriptors from the selector that both processes share.
    """
    owner = OwningProcess()
    runner = asyncio.Runner(loop_factory=make_loop)
    try:
        yield runner
    finally:
        if owner.is_current:
            with contextlib.suppress(RuntimeError):
                runner.close()
        else:
            from zmesh.base.interpreter.immortal import make_immortal  # It loads ctypes.

            make_immortal((runner, asyncio.all_tasks(runner.get_loop())))


class Cancellable(Protocol):
    """The methods of a future that a thread uses to learn whether its call was cancelled."""

    def cancelled(self) -> bool: ...

    def get_loop(self) -> asyncio.AbstractEventLoop: ...


# A served function that is a plain ``def`` runs in a thread. In that thread, this variable holds the network that
# serves the function, and the future that is cancelled if the call is.
SERVED: Final[contextvars.ContextVar[tuple[object, Cancellable] | None]] = contextvars.ContextVar(
    "zmesh_served", default=None
)
# ``check_cancelled`` has already raised for these futures.
_already_raised: Final[WeakSet[Cancellable]] = WeakSet()


def check_cancelled() -> None:
    """Raise ``CancelledError`` in a plain function whose call is cancelled. As in a task, that happens only once."""
    served = SERVED.get()
    if served is None:
        return
    _, future = served
    if future.cancelled() and future not in _already_raised:
        _already_raised.add(future)
        raise asyncio.CancelledError
