"""The threads in which a sync function runs, away from the event loop.

``ThreadPoolExecutor`` does not fit. Python waits for its threads at exit, however long a cancelled call takes. And it
wakes a thread, and then the loop, for every call, which costs many times what a short call does.

Here the loop wakes one thread for all the calls of one tick. A thread that takes a call and leaves others queued wakes
the next thread, which gets the interpreter only once that call blocks. So short calls run one after the other in one
thread, and calls that block get a thread each. Results return in batches in the same way.
"""

from __future__ import annotations

import asyncio
import contextvars
import signal
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from queue import SimpleQueue
from typing import Any, Final, NamedTuple, Protocol
from weakref import WeakSet

import msgspec

from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.process.threads import SERVED
from zmesh.base.process.tracebacks import release_locals
from zmesh.base.system.restrictions import TOO_MANY_TASKS, is_caused_by_task_limit

# A thread ends after this time without a call.
IDLE_S: Final = 10.0
# A thread that is still running this long after its call was cancelled is reported.
OVERDUE_S: Final = 10.0
# A supervised worker checks whether the abandoned calls of these pools keep other work waiting.
pools_with_abandoned_calls: Final[WeakSet[ThreadPool]] = WeakSet()


def outcome_of(result: Any, error: BaseException | None) -> Any:
    """Return what a thread has returned, or raise its error."""
    if error is None:
        return result
    if isinstance(error, Exception) and not isinstance(error, StopIteration | StopAsyncIteration):
        raise error
    raise as_failure(error) from error


def as_failure(error: BaseException) -> RuntimeError:
    """Turn an exception such as ``SystemExit`` into the failure of one call.

    Some libraries call ``sys.exit`` for bad input. If that ended the process, a caller could stop every worker.
    """
    return RuntimeError(f"the function raised {error!r}")


def raise_as_failure(error: BaseException) -> None:
    """Raise a ``RuntimeError`` in place of an exception such as ``SystemExit`` from a user's async code.

    This returns for ordinary exceptions, cancellation, ``GeneratorExit`` and a possible Ctrl-C, which must propagate
    unchanged.
    """
    if isinstance(error, Exception | asyncio.CancelledError | GeneratorExit):
        return
    if isinstance(error, KeyboardInterrupt) and _may_be_ctrl_c():
        return
    raise as_failure(error) from error


def _may_be_ctrl_c() -> bool:
    is_default = signal.getsignal(signal.SIGINT) is signal.default_int_handler
    return is_default and threading.current_thread() is threading.main_thread()


class WorkItem(Protocol):
    """What a ``ThreadPool`` runs."""

    outcome: tuple[Any, BaseException | None]  # The pair is (result, error).
    # Work that holds a concurrency slot of its function has this callback, which frees the slot.
    ended: Callable[[], None] | None
    has_ended: bool

    def run(self, network: object) -> None:
        """In a thread: do the work, and set ``outcome``. ``network`` is the node that serves the function."""

    def __call__(self) -> None:
        """Afterwards, in the event loop: set ``has_ended``, hand the outcome over, and call ``ended``."""


class ThreadCall(msgspec.Struct, eq=False, weakref=True):
    """One call in a thread.

    The result of ``future`` is the pair ``(result, error)``, because ``Future.set_exception`` refuses
    ``StopIteration``.
    """

    work: Callable[[], object]
    context: contextvars.Context
    future: asyncio.Future[tuple[Any, BaseException | None]]
    ended: Callable[[], None] | None
    outcome: tuple[Any, BaseException | None] = (None, None)
    # This flag is set in the event loop, after the thread has finished.
    has_ended: bool = False

    def run(self, network: object) -> None:
        """Do the work, unless nobody waits for it any more."""
        if not self.future.done():
            # Through ``SERVED``, code in this thread finds its node, and sees whether its call was cancelled.
            self.context.run(SERVED.set, (network, self.future))
            try:
                self.outcome = self.context.run(self.work), None
            except BaseException as error:  # noqa: BLE001  # The waiting task gets the error.
                self.outcome = None, error

    def __call__(self) -> None:
        """Hand the outcome over, in the event loop."""
        self.has_ended = True
        if not self.future.done():
            self.future.set_result(self.outcome)
        else:
            _, error = self.outcome
            release_locals(error)
        if self.ended is not None:
            self.ended()


class Abandoned(NamedTuple):
    """Describes an unfinished call that nobody waits for any more."""

    # When the call was abandoned, by the event loop's clock.
    since: float
    holds_slot: bool  # The call keeps a concurrency slot until it ends.


class ThreadPool:
    """Runs calls in up to ``limit`` daemon threads, which start when they are needed.

    Calls go to the threads through one queue, and their outcomes return to the event loop through another. Python
    cannot stop a thread, so a call whose caller has given up is only *abandoned*: the pool tracks it, and reports it if
    it does not end. In a simulation there are no threads, and each call runs at once.

    There are three ways to start work, each built on the next: ``call`` awaits the result, ``run`` returns a
    ``ThreadCall`` at once, and ``submit`` queues any ``WorkItem``. A thread passes each finished item to ``post``, and
    the loop then calls that item to deliver its outcome.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        name: str,
        limit: int,
        network: object = None,
        incidents: IncidentLog | None = None,
        overdue_s: float = OVERDUE_S,
    ) -> None:
        self._incidents = incidents
        self._overdue_s = overdue_s
        # The number of calls that were abandoned more than ``overdue_s`` ago.
        self._overdue_count = 0
        self.abandoned: dict[WorkItem, Abandoned] = {}
        self.loop = loop
        self._name = name
        self._limit = limit
        # The pool only passes this on to ``WorkItem.run``.
        self.network = network
        self.is_simulated: bool = getattr(loop, "is_simulated", False)
        self._queued_calls: deque[WorkItem] = deque()
        self._posted: deque[Callable[[], None]] = deque()
        # Whether the loop is scheduled to run the posted callbacks.
        self._are_callbacks_scheduled = False
        # Whether the loop is scheduled to wake a thread.
        self._is_wake_scheduled = False
        # The lock guards changes of the remaining fields. Only a woken thread clears its flag without the lock.
        self._lock = threading.Lock()
        # Each idle thread is blocked on a lock of its own. Releasing that lock wakes the thread.
        self._idle: list[threading.Lock] = []
        self._thread_count = 0
        # Whether a thread has been woken, and has not read the queue yet.
        self._is_thread_on_its_way = False
        self._is_closed = False

    async def call(self, work: Callable[[], object], ended: Callable[[], None] | None = None) -> Any:
        """Run ``work`` in a thread, and return its result or raise its error.

        An awaitable result is awaited, because a decorator can make an async function look like a sync one.
        """
        call = self.run(work, ended)
        try:
            result, error = await call.future
        except asyncio.CancelledError:
            self.track_abandoned(call)
            raise
        if error is not None:
            return outcome_of(result, error)  # This raises.
        return await result if issubclass(type(result), Awaitable) else result

    def run(self, work: Callable[[], object], ended: Callable[[], None] | None = None) -> ThreadCall:
        """Start ``work`` with this task's context variables. The loop calls ``ended`` afterwards, in any case."""
        call = ThreadCall(work, contextvars.copy_context(), self.loop.create_future(), ended)
        self.submit(call)
        return call

    def submit(self, call: WorkItem) -> None:
        """Queue a call. A thread is woken in the loop's next iteration, once for all calls queued until then."""
        if self.is_simulated:
            call.run(self.network)
            self.loop.call_soon(call)
            return
        self._queued_calls.append(call)
        if not self._is_wake_scheduled:
            self._is_wake_scheduled = True
            self.loop.call_soon(self._run_scheduled_wake)

    # -- waking a thread -----------------------------------------------------------------------------------------------

    def _run_scheduled_wake(self) -> None:
        self._is_wake_scheduled = False
        self._wake_thread()

    def _wake_thread(self) -> None:
        """Wake an idle thread or start a new one, unless a thread is already on its way to the queue.

        No call is overlooked, because a woken thread clears ``_is_thread_on_its_way`` before it reads the queue. With
        the calls A and B queued, thread 1 clears the flag, takes A, and wakes thread 2 for B. If A is short, thread 1
        takes B too, and thread 2 finds nothing. If A blocks, thread 2 runs B.
        """
        with self._lock:
            needs_thread = not self._is_thread_on_its_way and bool(self._queued_calls)
            has_capacity = bool(self._idle) or self._thread_count < self._limit
            if not (needs_thread and has_capacity):
                return
            self._is_thread_on_its_way = True
            if self._idle:
                self._idle.pop().release()
                return
            self._thread_count += 1
        try:
            threading.Thread(target=self._thread_main, name=f"zmesh {self._name}", daemon=True).start()
        except RuntimeError as error:
            # The system cannot start another thread.
            self._handle_start_failure(error)

    def _handle_start_failure(self, error: RuntimeError) -> None:
        """Leave the calls to the existing threads. If there is none, the calls fail."""
        if is_caused_by_task_limit(error):
            error = RuntimeError(TOO_MANY_TASKS)
        with self._lock:
            self._thread_count -= 1
            self._is_thread_on_its_way = False
            while self._queued_calls and not self._thread_count:
                call = self._queued_calls.popleft()
                call.outcome = None, error
                self.post(call)

    # -- in each thread ------------------------------------------------------------------------------------------------

    def _thread_main(self) -> None:
        wakeup = threading.Lock()
        wakeup.acquire()
        while True:
            self._is_thread_on_its_way = False
            self._run_calls()
            if not self._wait_for_call(wakeup):
                return

    def _run_calls(self) -> None:
        calls = self._queued_calls
        while calls:
            try:
                call = calls.popleft()
            except IndexError:
                # Another thread has taken the last call.
                return
            if calls and not self._is_thread_on_its_way:
                self._wake_thread()
            call.run(self.network)
            self.post(call)
            # An error's traceback refers to this frame, and must not keep the call alive through it.
            del call

    def _wait_for_call(self, wakeup: threading.Lock) -> bool:
        """Wait for a call. Returns False if this thread is to end."""
        with self._lock:
            if self._queued_calls:
                return True
            if self._is_closed:
                self._thread_count -= 1
                return False
            self._idle.append(wakeup)
        if wakeup.acquire(timeout=IDLE_S):
            return True
        with self._lock:
            # The thread may have been woken just after the timeout.
            if wakeup not in self._idle:
                return wakeup.acquire()
            self._idle.remove(wakeup)
            self._thread_count -= 1
            return False

    # -- returning outcomes to the event loop --------------------------------------------------------------------------

    def post(self, callback: Callable[[], None]) -> None:
        """Have the loop call this, from any thread. Callbacks keep their order."""
        self._posted.append(callback)
        if not self._are_callbacks_scheduled:
            self._are_callbacks_scheduled = True
            try:
                self.loop.call_soon_threadsafe(self._run_posted_callbacks)
            except RuntimeError:
                # The event loop is closed.
                self._posted.clear()

    def _run_posted_callbacks(self) -> None:
        # Clear the flag first, so that a callback that is posted from now on schedules another run.
        self._are_callbacks_scheduled = False
        for _ in range(len(self._posted)):
            self._posted.popleft()()

    # -- abandoned calls -----------------------------------------------------------------------------------------------

    def track_abandoned(self, call: WorkItem) -> None:
        """Track a call that nobody waits for any more, and report an incident if it hangs.

        Without that report, a hung thread would only look like a busy worker.
        """
        if call.has_ended:
            _, error = call.outcome
            release_locals(error)
            return
        free_slot = call.ended
        self.abandoned[call] = Abandoned(self.loop.time(), holds_slot=free_slot is not None)
        pools_with_abandoned_calls.add(self)
        is_overdue = False

        def mark_overdue() -> None:
            nonlocal is_overdue
            is_overdue = True
            self._count_overdue(+1)

        def untrack_and_free_slot() -> None:
            timer.cancel()
            self.abandoned.pop(call, None)
            call.ended = None  # This function refers to the call, which would be a reference cycle.
            if not self.abandoned:
                pools_with_abandoned_calls.discard(self)
            if is_overdue:
                self._count_overdue(-1)
            if free_slot is not None:
                free_slot()

        timer = self.loop.call_later(self._overdue_s, mark_overdue)
        call.ended = untrack_and_free_slot

    def _count_overdue(self, change: int) -> None:
        self._overdue_count += change
        if self._incidents is not None and self._overdue_count and not self._is_closed:
            reason = (
                f"{self._name} is still running {self._overdue_s:g} s after its call was cancelled or timed out "
                f"({self._overdue_count}/{self._limit} concurrency slots are held by such calls). Python cannot stop a "
                "thread: add timeouts to its slow calls, check context.is_cancelled in it, or restart this node. With "
                "--workers, that happens automatically once other work has to wait"
            )
            self._incidents.begin(IncidentKind.WORK_GOES_ON, source=self._name, reason=reason)
        elif self._incidents is not None:
            self._incidents.end(IncidentKind.WORK_GOES_ON, source=self._name)

    # -- the number of threads -----------------------------------------------------------------------------------------

    @property
    def thread_count(self) -> int:
        return self._thread_count

    def queued(self) -> set[WorkItem]:
        """The calls that cannot start until a thread ends its call."""
        if self._idle or self._thread_count < self._limit:
            return set()
        return set(self._queued_calls.copy())

    @contextmanager
    def spare_thread(self) -> Iterator[None]:
        """Raise the thread limit by one during the block.

        Use this while one of the pool's threads is only waiting, since it may wait for a call that is queued in this
        pool.
        """
        self._limit += 1
        self._wake_thread()
        try:
            yield
        finally:
            self._limit -= 1

    def close(self) -> None:
        """End each thread as soon as it has no call. This does not wait for them."""
        with self._lock:
            self._is_closed = True
            while self._idle:
                self._idle.pop().release()


class PinnedThread:
    """One thread for all steps of a generator, which may rely on its thread as a database cursor does."""

    def __init__(self, threads: ThreadPool, ended: Callable[[], None] | None) -> None:
        """``ended`` is called in the loop when the thread is free again."""
        self._threads = threads
        self._ended = ended
        self._context = contextvars.copy_context()
        self._steps: SimpleQueue[ThreadCall | None] = SimpleQueue()
        # One long call occupies a thread of the pool, and runs the steps until ``close`` queues None.
        self._pool_call = None if threads.is_simulated else threads.run(self._thread_main, ended)

    def run(self, work: Callable[[], object]) -> asyncio.Future[tuple[Any, BaseException | None]]:
        """Call ``work`` after all earlier steps."""
        call = ThreadCall(work, self._context, self._threads.loop.create_future(), None)
        if self._threads.is_simulated:
            call.run(self._threads.network)
            self._threads.loop.call_soon(call)
        else:
            self._steps.put(call)
        return call.future

    def close(self) -> None:
        """Free the thread after the steps that it has."""
        self._steps.put(None)
        if self._pool_call is not None:
            self._threads.track_abandoned(self._pool_call)
        elif self._ended is not None:
            self._threads.loop.call_soon(self._ended)

    def _thread_main(self) -> None:
        while (call := self._steps.get()) is not None:
            call.run(self._threads.network)
            self._threads.post(call)
