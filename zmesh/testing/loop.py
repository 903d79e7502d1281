"""An asyncio event loop in simulated time.

Tasks, ``sleep``, ``timeout``, queues, locks and task groups work as usual. Sockets, subprocesses and signals are
refused, since they would reach out of the simulation. ``run_in_executor``, and so ``to_thread``, calls the function at
once. The owner of the loop calls ``run_ready`` after each input, and at ``next_deadline``.

The hash of a task or future is its sequence number on this loop. The default hash is the object's address, which
differs between processes. That would make runs unrepeatable, because asyncio keeps tasks in sets: a ``TaskGroup``, for
example, cancels its tasks in the order of a set.
"""

from __future__ import annotations

import asyncio
import contextvars
import itertools
import sys
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterable
from heapq import heappop, heappush
from types import CoroutineType
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypeVar, TypeVarTuple
from weakref import WeakSet

from zmesh.base.interpreter.internals import enter_task, leave_task, running_loop, set_running_loop
from zmesh.errors import UsageError

T = TypeVar("T")
Ts = TypeVarTuple("Ts")
# This many callbacks at one instant count as a busy loop, which would stop the simulated clock forever.
SPIN_LIMIT: Final = 100_000
if TYPE_CHECKING:
    _Loop = asyncio.BaseEventLoop  # typeshed declares the methods of AbstractEventLoop abstract.
else:
    _Loop = asyncio.AbstractEventLoop


# This makes pytest show the frames of users' tests and programs, and hide those of this module.
__tracebackhide__ = True


class VirtualLoop(_Loop):
    """An event loop that never blocks, and takes its time from ``clock``.

    It has no ``run_forever``. Its owner calls ``run_ready``, which returns as soon as all tasks wait, and then advances
    the clock to ``next_deadline``. ``failed`` is called with each exception that nobody has handled.
    """

    # On such a loop, zmesh starts no threads, and ignores what else its process has imported.
    is_simulated: Final = True

    def __init__(self, clock: Callable[[], float], failed: Callable[[str, BaseException | None], None]) -> None:
        self.next_number = itertools.count(1).__next__
        # Task factories must use this class, so that their tasks have repeatable hashes.
        self.task_class = _Task
        # Callbacks that are scheduled from outside the loop run in a copy of this context.
        self.context = contextvars.copy_context()
        self._clock = clock
        self._failed = failed
        self._ready: deque[_Call | _Timer] = deque()
        # A task stays in this ordered set until it is done.
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._generators: WeakSet[Any] = WeakSet()
        # This is a heap of (due time, sequence number, timer).
        self._timers: list[tuple[float, int, _Timer]] = []
        self._exception_handler: Callable[..., object] | None = None
        self._task_factory: Callable[..., Any] | None = None
        self._is_running = False
        self._is_closed = False
        self._is_debug = False

    # -- for its owner -------------------------------------------------------------------------------------------------

    def run_ready(self) -> None:
        """Run every callback that is due, and those that they make due, until all wait for something.

        The caller may itself be a task of another event loop. That loop is set aside, and restored afterwards.
        """
        outer_loop = running_loop()
        outer_hooks = sys.get_asyncgen_hooks()
        outer_task = None if outer_loop is None else asyncio.current_task(outer_loop)
        # The current task belongs to the thread and not to the loop, so the caller's must be left.
        if outer_loop is not None and outer_task is not None:
            leave_task(outer_loop, outer_task)
        set_running_loop(self)
        sys.set_asyncgen_hooks(firstiter=self._generators.add, finalizer=self._finish_generator)
        self._is_running = True
        try:
            for _ in range(SPIN_LIMIT):
                if not self._run_next():
                    return
        finally:
            self._is_running = False
            sys.set_asyncgen_hooks(*outer_hooks)
            set_running_loop(outer_loop)
            if outer_loop is not None and outer_task is not None:
                enter_task(outer_loop, outer_task)
        self._failed(
            f"{SPIN_LIMIT} callbacks ran at {self.time()} s without time advancing: something is in a busy loop", None
        )

    def next_deadline(self) -> float | None:
        """When ``run_ready`` must be called next."""
        if self._ready:
            return self._clock()
        while self._timers:
            when, _, timer = self._timers[0]
            if not timer.cancelled():
                return when
            heappop(self._timers)
        return None

    def tasks(self) -> list[asyncio.Task[Any]]:
        """The tasks that are not done, in the order in which they were made."""
        return list(self._tasks)

    def _run_next(self) -> bool:
        """Run one callback that is due. Returns False if there is none."""
        if self._is_closed:
            return False
        if not self._ready:
            self._queue_due_timers()
        if not self._ready:
            return False
        handle = self._ready.popleft()
        if not handle.cancelled():
            context, callback, args = handle.call
            try:
                context.run(callback, *args)
            except SystemExit, KeyboardInterrupt:
                raise
            except Exception as error:  # noqa: BLE001 - as in asyncio: whatever a callback raises goes to the handler
                self.call_exception_handler({"message": f"exception in {callback!r}", "exception": error})
        return True

    def awaited_by_generators(self) -> list[Coroutine[Any, Any, Any]]:
        """The coroutines in which async generators are suspended. Closing a task's coroutine does not reach them."""
        awaited = (generator.ag_await for generator in self._generators)
        return [each for each in awaited if isinstance(each, CoroutineType)]

    def _finish_generator(self, generator: AsyncGenerator[Any, Any]) -> None:
        """Run the ``finally`` blocks of an async generator that was not read to its end."""
        if not self._is_closed:
            self.create_task(generator.aclose())

    def _queue_due_timers(self) -> None:
        now = self._clock()
        while self._timers:
            when, _, timer = self._timers[0]
            if when > now:
                break
            heappop(self._timers)
            self._ready.append(timer)

    # -- callbacks -----------------------------------------------------------------------------------------------------

    def time(self) -> float:
        """The simulated time."""
        return self._clock()

    def call_soon(
        self, callback: Callable[[*Ts], object], *args: *Ts, context: contextvars.Context | None = None
    ) -> asyncio.Handle:
        handle = _Call(callback, args, self, context or self._current_context())
        # A closed loop still gets calls while the remains of a killed program are collected.
        if not self._is_closed:
            self._ready.append(handle)
        return handle

    def call_soon_threadsafe(
        self, callback: Callable[[*Ts], object], *args: *Ts, context: contextvars.Context | None = None
    ) -> asyncio.Handle:
        """Do the same as ``call_soon``, because a simulation has only one thread."""
        return self.call_soon(callback, *args, context=context)

    def call_later(
        self, delay: float, callback: Callable[[*Ts], object], *args: *Ts, context: contextvars.Context | None = None
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(
        self, when: float, callback: Callable[[*Ts], object], *args: *Ts, context: contextvars.Context | None = None
    ) -> asyncio.TimerHandle:
        timer = _Timer(when, callback, args, self, context or self._current_context())
        if not self._is_closed:
            heappush(self._timers, (when, self.next_number(), timer))
        return timer

    def _current_context(self) -> contextvars.Context:
        return contextvars.copy_context() if self._is_running else self.context.copy()

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Called by asyncio; a cancelled timer is dropped when its time comes."""

    # -- tasks and futures ---------------------------------------------------------------------------------------------

    def create_future(self) -> asyncio.Future[Any]:
        return _Future(loop=self)

    def create_task(  # type: ignore[override]  # typeshed also allows a bare generator
        self, coro: Coroutine[Any, Any, T], *, name: str | None = None, context: contextvars.Context | None = None
    ) -> asyncio.Task[T]:
        options = {"context": context or self._current_context()}
        if self._task_factory is not None and not self._is_closed:
            task: asyncio.Task[T] = self._task_factory(self, coro, **options)
            if name is not None:
                task.set_name(name)
            return self._keep_alive(task)
        new = self._keep_alive(_Task(coro, loop=self, name=name, **options))
        # A ``finally`` block may start another task while ``bury`` (below) closes a killed program's coroutines.
        if self._is_closed:
            close_for_good(coro)
        return new

    def _keep_alive(self, task: asyncio.Task[T]) -> asyncio.Task[T]:
        """Keep a reference. Otherwise a waiting task could vanish when the interpreter collects garbage."""
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def set_task_factory(self, factory: Callable[..., Any] | None) -> None:
        self._task_factory = factory

    def get_task_factory(self) -> Callable[..., Any] | None:
        return self._task_factory

    def run_in_executor(self, executor: Any, func: Callable[[*Ts], T], *args: *Ts) -> asyncio.Future[T]:
        """Call the function now: it takes no simulated time."""
        future: asyncio.Future[T] = self.create_future()
        try:
            future.set_result(func(*args))
        except Exception as error:  # noqa: BLE001 - it is for whoever awaits the future
            future.set_exception(error)
        return future

    # -- errors, state -------------------------------------------------------------------------------------------------

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Pass an unhandled exception to the handler that was set, else to the loop's owner."""
        if self._is_closed or str(context.get("message", "")).startswith("Task was destroyed"):
            # These reports come from garbage collection, whose unpredictable timing must not affect a run.
            return
        if self._exception_handler is not None:
            self._exception_handler(self, context)
        else:
            self._failed(str(context.get("message", "")), context.get("exception"))

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        """Pass an unhandled exception to the loop's owner."""
        self._failed(str(context.get("message", "")), context.get("exception"))

    def set_exception_handler(self, handler: Callable[..., object] | None) -> None:
        self._exception_handler = handler

    def get_exception_handler(self) -> Callable[..., object] | None:
        return self._exception_handler

    def is_running(self) -> bool:
        """Whether callbacks are running."""
        return self._is_running

    def is_closed(self) -> bool:
        """Whether the loop's process has ended."""
        return self._is_closed

    def close(self) -> None:
        """Stop permanently. As in a crash, no ``finally`` block of a task runs."""
        self._is_closed = True
        self._ready.clear()
        self._timers.clear()

    def get_debug(self) -> bool:
        return self._is_debug

    def set_debug(self, enabled: bool) -> None:
        self._is_debug = enabled

    def _refuse(self, *_args: Any, **_options: Any) -> NoReturn:
        raise UsageError("a simulation cannot use real sockets, pipes, processes, signals or name lookups")


# Every public method of asyncio's interface that is not implemented above raises an error.
for _name in vars(asyncio.AbstractEventLoop):
    if not _name.startswith("_") and _name not in vars(VirtualLoop):
        setattr(VirtualLoop, _name, VirtualLoop._refuse)


# -- callbacks, tasks and futures --------------------------------------------------------------------------------------


class _Call(asyncio.Handle):
    """A callback. Unlike ``asyncio.Handle`` it can be run without a private method."""

    __slots__ = ("call",)

    def __init__(
        self, callback: Callable[..., object], args: tuple[Any, ...], loop: VirtualLoop, context: contextvars.Context
    ) -> None:
        super().__init__(callback, args, loop, context)
        self.call = (context, callback, args)


class _Timer(asyncio.TimerHandle):
    __slots__ = ("call",)

    def __init__(
        self,
        when: float,
        callback: Callable[..., object],
        args: tuple[Any, ...],
        loop: VirtualLoop,
        context: contextvars.Context,
    ) -> None:
        super().__init__(when, callback, args, loop, context)
        self.call = (context, callback, args)


class _Future(asyncio.Future[T]):
    def __init__(self, *, loop: VirtualLoop) -> None:
        self._number = loop.next_number()
        super().__init__(loop=loop)

    def __hash__(self) -> int:
        return self._number


class _Task(asyncio.Task[T]):
    def __init__(self, coro: Coroutine[Any, Any, T], *, loop: VirtualLoop, **options: Any) -> None:
        self._number = loop.next_number()
        # asyncio's default names count the tasks of the whole process, so they are not repeatable.
        options["name"] = options.get("name") or f"Task-{self._number}"
        super().__init__(coro, loop=loop, **options)

    def __hash__(self) -> int:
        return self._number


# -- coroutines of killed programs -------------------------------------------------------------------------------------

# A killed program must run no further. But when Python collects a suspended coroutine, it runs the coroutine's
# ``finally`` blocks. If those await something, that is an error, and if they ask for the running loop, they may get a
# real one. So the coroutines are kept until the simulation is over, and ``bury`` then closes them.


# The ``finally`` blocks of one coroutine may await this often while it is being closed.
MAX_WAITS: Final = 1000


def close_for_good(coroutine: Any) -> None:
    """Close a coroutine, however often it awaits something on its way out. What it awaits is closed first."""
    for _ in range(MAX_WAITS):
        inner = getattr(coroutine, "cr_await", None)
        if isinstance(inner, CoroutineType):
            close_for_good(inner)
        try:
            coroutine.close()
        except BaseException:  # noqa: BLE001, S112  # it runs without its loop, so any error may come
            continue
        return


def bury(loop: VirtualLoop, tasks: Iterable[asyncio.Task[Any]]) -> None:
    """Close the coroutines of these tasks, whose loop is closed."""
    outer_loop = running_loop()
    set_running_loop(loop)
    try:
        for coroutine in loop.awaited_by_generators():
            close_for_good(coroutine)
        for task in tasks:
            close_for_good(task.get_coro())
    finally:
        set_running_loop(outer_loop)
