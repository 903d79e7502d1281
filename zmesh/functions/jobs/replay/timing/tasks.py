"""Tracks the asyncio tasks, timers and threads that a job's code starts.

A replay must recognize each task of an earlier attempt, and repeat the order in which timers and threads woke it. So
each task gets a reproducible id (``ScopeTask``), and each timer or thread is reported to the ``ScopeClock``.

A *scope* is a job or one of its steps. A *wakeup* is an expired timer or a finished thread. The scope's clock records
the order of wakeups, and decides when the job's code sees each. A replay is *exact* while it can follow that order.

A task factory intercepts new tasks. asyncio has no such hook for timers and threads, so ``PatchedLoop`` wraps some
methods of the event loop while jobs run. Only calls from a job's code are intercepted, not zmesh's own calls.
``internals.asyncio_frames`` inspects the stack to tell them apart. Its result, always called ``frames``, is one of:

- None: the call does not come from a job's code, and is passed on unchanged.
- An empty list: the job has called the event loop directly, as in ``loop.call_later(...)``.
- The frames of the asyncio functions between the job and the loop. The last is the one that the job has called, such
  as ``asyncio.sleep``.

Tasks and futures also get reproducible hashes. ``asyncio.wait`` returns sets, whose order would otherwise depend on
memory addresses.
"""

from __future__ import annotations

import asyncio
import hashlib
import zlib
from collections.abc import Callable, Coroutine, Generator
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar, copy_context
from functools import partial
from types import CoroutineType, FrameType
from typing import Any, Final, cast

from zmesh.base.interpreter import internals
from zmesh.base.interpreter.patches import PatchedLoop, installed_hooks
from zmesh.base.process.tracebacks import release_locals
from zmesh.functions.jobs.diagnostics.labels import labelled, run_call
from zmesh.functions.jobs.replay.names import POSITION_BYTES
from zmesh.functions.jobs.replay.timing.clock import CALLBACK, MICROSECONDS, SLEEP, THREAD, ScopeClock, Wakeup
from zmesh.functions.jobs.replay.timing.wakeups import WakeupSource
from zmesh.functions.thread_pool import raise_as_failure

# This many low bits of a task's hash are reserved for a counter that numbers sibling tasks. The low bits are used
# because they determine the order of tasks in a set.
ORDINAL_BITS: Final = 20
# A timer's delay may be infinite, but is recorded as an integer. So it is capped at about 300 years.
MAX_DELAY_S: Final = 1e10


class TaskTree:
    """The running tasks of one job or step."""

    def __init__(self, clock: ScopeClock, seed: str) -> None:
        """``seed`` is mixed into each task's hash, so that tasks of different jobs do not collide in asyncio's sets."""
        self.clock = clock
        self.seed = seed
        # The running tasks are keyed by ``ScopeTask.path``.
        self.running: dict[bytes, ScopeTask] = {}
        # These are the paths of the tasks that have ended during the replay.
        self.ended: set[bytes] = set()
        # This counts the child tasks that were ever created.
        self.created = 0

    @property
    def is_sequential(self) -> bool:
        """Whether the job or step has a single task and no pending timer or thread, so that nothing can race."""
        return len(self.running) == 1 and not self.clock.has_pending

    @property
    def is_idle(self) -> bool:
        # Iterate over a copy: another thread may read this property while the event loop changes ``running``.
        return all(task.is_idle for task in list(self.running.values()))

    def has_passed(self, source: WakeupSource) -> bool:
        """Return whether the replay is past the point at which an earlier attempt started a timer or thread.

        ``source`` describes that point: a task, and how many operations the task had started by then.
        """
        task = self.running.get(source.task)
        if task is None:
            return source.task in self.ended
        return task.operations > source.operations


class ScopeTask:
    """An asyncio task that runs a job's code.

    ``path`` identifies the task, and is the same in every attempt of the job. The main task of a job or step has an
    empty path. Every other path consists of two hashes:

    - The first covers the parent's path, the coroutine's name and the task's *ordinal*. The ordinal is the number of
      earlier sibling tasks with the same name.
    - The second, the *position*, covers only the ordinals of the task and its ancestors. It stays the same if a
      coroutine is renamed.

    For example, ``gather(fetch(a), fetch(b))`` creates two children named "fetch", with the ordinals 0 and 1.
    """

    def __init__(self, tree: TaskTree, path: bytes = b"") -> None:
        self.tree = tree
        self.path = path
        # Tasks are numbered in the order in which this attempt creates them.
        self.number = tree.created
        # This counts the steps and other recorded operations that the task has started.
        self.operations = 0
        # This counts the operations that the task is awaiting right now.
        self.awaited_operations = 0
        self.task: asyncio.Task[Any] | None = None
        self._ordinals: dict[str, int] = {}
        tree.running[path] = self

    @property
    def is_idle(self) -> bool:
        """Whether the task waits for nothing outside the job, such as I/O or a real timer.

        A replay asks this when the job has not yet made the next recorded call: if all tasks are idle, waiting longer
        is pointless. So "idle" includes a task that is ready to run, or awaits another task or a replayed result.
        """
        task = self.task
        if task is None:
            # The asyncio task is not attached yet, or has ended, so it cannot be inspected.
            return self.awaited_operations > 0

        awaited = internals.awaited_future(task)
        if isinstance(awaited, _StableFuture):
            # A sleep or a thread ends by itself, except in an exact replay, which decides when it ends. Any other
            # ``_StableFuture`` is resolved by the job's own code.
            ends_by_itself = awaited.is_wakeup and not self.tree.clock.is_exact
            return not ends_by_itself

        is_ready_to_run = awaited is None
        if self.awaited_operations or is_ready_to_run:
            return True
        # The task is also idle if it waits for other tasks. Any other future may stand for I/O.
        return isinstance(awaited, _StableTask) or internals.is_gathering(awaited)

    def next_ordinal(self, name: str) -> int:
        ordinal = self._ordinals.get(name, 0)
        self._ordinals[name] = ordinal + 1
        return ordinal

    def stable_hash(self, ordinal: int) -> int:
        """Return the hash for a task or future that this task creates. It is the same in every attempt."""
        position = self.path[-POSITION_BYTES:]
        return (zlib.crc32(self.tree.seed.encode() + position) << ORDINAL_BITS) + ordinal

    def child(self, name: str, ordinal: int) -> ScopeTask:
        """Register a task that this task has created for a coroutine called ``name``."""
        own_position = self.path[-POSITION_BYTES:] or bytes(POSITION_BYTES)
        # A child with the ordinal 0 keeps its parent's position. Suppose that a deploy changes ``await step()`` to
        # ``await wait_for(step(), 5)``, which may run the step in a new task. The step's path then differs from the
        # recorded one, but the replay still finds its result by the position.
        if ordinal == 0:
            position = own_position
        else:
            position = zlib.crc32(b"%s%d" % (own_position, ordinal)).to_bytes(POSITION_BYTES)
        digest = hashlib.blake2b(self.path + f"{name} {ordinal}".encode(), digest_size=8).digest()
        self.tree.created += 1
        return ScopeTask(self.tree, digest + position)

    def source(self, function: str) -> WakeupSource:
        """Describe the point in this task at which it now sets a timer or starts a thread."""
        return WakeupSource(self.path, self.operations, function)

    def end(self, _task: object = None) -> None:
        self.task = None
        self.tree.running.pop(self.path, None)
        if self.tree.clock.is_replaying:
            self.tree.ended.add(self.path)
            self.tree.clock.note_change()


JOB_TASK: Final[ContextVar[ScopeTask | None]] = ContextVar("zmesh_job_task", default=None)
# This tells ``Context.emit`` which job and step is emitting a value. asyncio does not pass context variables to an
# executor's threads, so ``LoopHooks.run_in_executor`` sets this variable in the thread.
OUTPUT_SOURCE: Final[ContextVar[object]] = ContextVar("zmesh_job_output", default=None)


class _StableTask(asyncio.Task[Any]):
    """A task with a deterministic hash, so that a set of tasks has the same order in every attempt of a job."""

    def __init__(self, coroutine: Any, stable_hash: int, **options: Any) -> None:
        self._stable_hash = stable_hash
        super().__init__(coroutine, **options)

    def __hash__(self) -> int:
        return self._stable_hash


class _StableFuture(asyncio.Future[Any]):
    """A future with a deterministic hash, so that a set of futures has the same order in every attempt of a job."""

    def __init__(self, loop: asyncio.AbstractEventLoop, owner: ScopeTask, function: str) -> None:
        self._stable_hash = owner.stable_hash(owner.next_ordinal(f"future of {function}"))
        self.is_wakeup = function in (SLEEP, THREAD)
        super().__init__(loop=loop)

    def __hash__(self) -> int:
        return self._stable_hash


class _JobCoroutine(Coroutine[Any, Any, Any]):
    """Wraps the coroutine of a job's task, so that ``SystemExit`` fails that task instead of stopping the event loop.

    An ``async def`` wrapper would not work. If the task were cancelled before it started, the wrapped coroutine would
    never be awaited.
    """

    def __init__(self, coroutine: Coroutine[Any, Any, Any], task: ScopeTask) -> None:
        self._coroutine = coroutine
        self._run = labelled(run_call)
        self._unstarted: ScopeTask | None = task

    def send(self, value: Any, /) -> Any:
        if self._unstarted is not None:
            # The new task has inherited its parent's ``JOB_TASK``, and runs in its own context for the first time.
            JOB_TASK.set(self._unstarted)
            self._unstarted = None
        return self._resume(self._coroutine.send, value)

    def throw(self, *thrown: Any) -> Any:
        return self._resume(self._coroutine.throw, *thrown)

    def _resume(self, method: Callable[..., Any], *args: object) -> Any:
        try:
            return self._run(method, *args)
        except BaseException as error:
            # The error and the frame of ``send`` or ``throw`` form a reference cycle, so clear the frame's locals.
            if not isinstance(error, StopIteration):
                asyncio.get_running_loop().call_soon(release_locals, error)
            if isinstance(error, SystemExit | KeyboardInterrupt):
                raise_as_failure(error)
            raise

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Generator[Any, None, Any]:
        return self._coroutine.__await__()

    # asyncio and debuggers read attributes of the coroutine, such as ``cr_frame``.
    def __getattr__(self, name: str) -> Any:
        return getattr(self._coroutine, name)


class LoopHooks:
    """Installs a task factory and method wrappers on an event loop, for as long as jobs run on it.

    Each job enters this context manager. The hooks are removed when the last job exits.
    """

    def __init__(self, loop: Any) -> None:
        self._loop = loop
        self._jobs = 0
        self._original_factory = loop.get_task_factory()
        self._original_call_at = loop.call_at
        self._original_call_later = loop.call_later
        self._original_create_future = loop.create_future
        # These tasks exist already, although ``asyncio.as_completed`` has not asked for them yet (see ``__call__``).
        self._created_early: dict[object, asyncio.Task[Any]] = {}

    @classmethod
    def of(cls, loop: asyncio.AbstractEventLoop) -> LoopHooks:
        hooks = installed_hooks(loop)
        return hooks if isinstance(hooks, cls) else cls(loop)

    def __enter__(self) -> None:
        if not self._jobs:
            self._patch = PatchedLoop(self._loop, self)
        self._jobs += 1

    def __exit__(self, *_: object) -> None:
        self._jobs -= 1
        if not self._jobs:
            self._patch.restore()

    # -- tasks and futures ---------------------------------------------------------------------------------------------

    def __call__(self, _loop: asyncio.AbstractEventLoop, coroutine: Any, /, **options: Any) -> Any:
        """Create a task. The event loop calls this object as its task factory."""
        parent = JOB_TASK.get()
        if parent is None or not isinstance(coroutine, CoroutineType):
            return self._plain_task(coroutine, options)
        frames = internals.asyncio_frames()
        if frames is None:
            return self._plain_task(coroutine, options)

        # ``as_completed([a, b])`` puts its coroutines into a set, so it may ask for the task of b first. That request
        # creates both tasks, in argument order, and the request for a then finds its task in ``_created_early``. Other
        # callers have no siblings. The coroutine in which asyncio wraps other awaitables is not one of the arguments.
        is_asyncio_wrapper = coroutine.__name__ == internals.AWAITABLE_WRAPPER
        if coroutine not in self._created_early and not is_asyncio_wrapper:
            for sibling in internals.arguments_of_as_completed(frames):
                self._created_early[sibling] = self._job_task(parent, sibling, options | {"context": copy_context()})

        early_task = self._created_early.pop(coroutine, None)
        return early_task or self._job_task(parent, coroutine, options)

    def _plain_task(self, coroutine: Any, options: dict[str, Any]) -> Any:
        """Create a task as the event loop would without these hooks."""
        if self._original_factory is not None:
            return self._original_factory(self._loop, coroutine, **options)
        # Only the simulator's event loop has a ``task_class``.
        return getattr(self._loop, "task_class", asyncio.Task)(coroutine, loop=self._loop, **options)

    def _job_task(self, parent: ScopeTask, coroutine: Any, options: dict[str, Any]) -> asyncio.Task[Any]:
        """Create a task with a reproducible id, and a stable hash unless the program has its own task factory."""
        ordinal = parent.next_ordinal(coroutine.__name__)
        child = parent.child(coroutine.__name__, ordinal)
        wrapped = _JobCoroutine(coroutine, child)
        task: asyncio.Task[Any]
        if self._original_factory is None:
            task = _StableTask(wrapped, parent.stable_hash(ordinal), loop=self._loop, **options)
        else:
            task = self._plain_task(wrapped, options)
        child.task = task
        task.add_done_callback(child.end)
        return task

    def create_future(self) -> Any:
        task = JOB_TASK.get()
        frames = None if task is None else internals.asyncio_frames()
        if task is None or not frames:
            return self._original_create_future()
        # This is the name of the asyncio function that wants the future, or "" for ``Event`` and ``Condition``.
        # Libraries use those two to wait for I/O, so they get a plain future. With a ``_StableFuture``,
        # ``ScopeTask.is_idle`` would wrongly report the waiting task as idle.
        function = internals.future_function(frames[-1])
        if not function:
            return self._original_create_future()
        return _StableFuture(self._loop, task, function)

    # -- wakeups -------------------------------------------------------------------------------------------------------

    def call_at(self, when: float, callback: Callable[..., object], *args: object, context: Any = None) -> Any:
        frames = None if JOB_TASK.get() is None else internals.asyncio_frames()
        if frames is None:
            return self._original_call_at(when, callback, *args, context=context)
        return self._timer(frames, when - self._loop.time(), partial(callback, *args), context)

    def call_later(self, delay: float, callback: Callable[..., object], *args: object, context: Any = None) -> Any:
        frames = None if JOB_TASK.get() is None else internals.asyncio_frames()
        if frames is None:
            return self._original_call_later(delay, callback, *args, context=context)
        return self._timer(frames, delay, partial(callback, *args), context)

    def _timer(self, frames: list[FrameType], delay_s: float, call: Callable[[], object], context: Any) -> Any:
        """Set a timer for the job's code. If its order may matter, the ``ScopeClock`` decides when it fires."""
        task = cast("ScopeTask", JOB_TASK.get())
        clock = task.tree.clock
        function = internals.timer_function(frames[-1]) if frames else CALLBACK
        # A sleep that races with nothing has no order to record. A replay still intercepts it, to skip the wait.
        is_alone = function == SLEEP and task.tree.is_sequential
        if clock.is_closed or (is_alone and not clock.is_replaying):
            return self._original_call_later(delay_s, call, context=context)
        in_context = partial((copy_context() if context is None else context).run, call)
        delay_us = int(max(0.0, min(delay_s, MAX_DELAY_S)) * MICROSECONDS)
        wakeup = Wakeup(task.source(function), delay_us, in_context, is_alone=is_alone)
        wakeup.handle = self._original_call_later(delay_s, clock.on_due, wakeup)
        clock.add(wakeup)
        return wakeup.handle

    def run_in_executor(self, submit: Callable[..., Any], executor: Any, func: Any, *args: object) -> Any:
        """Start a job's thread with ``submit``, the loop's real method. Its end becomes a wakeup if it can race."""
        task = JOB_TASK.get()
        # Skip one frame more than the other hooks do, because ``PatchedLoop`` calls this one through a wrapper.
        frames = None if task is None else internals.asyncio_frames(depth=3)
        if task is None or frames is None:
            return submit(executor, func, *args)

        if executor is None:
            # Wrap ``func`` in a function that is named after the job. ``task_stack``, which shows where a job is
            # waiting, finds the job's thread by that name, and expects this to be the innermost wrapper.
            func = partial(labelled(run_call), func)
        if executor is None or type(executor) is ThreadPoolExecutor:
            func = partial(_call_with_output_source, OUTPUT_SOURCE.get(), func)
        thread_future = submit(executor, func, *args)

        # ``asyncio.to_thread`` waits for its thread at once. If nothing else is running, there is no order to record.
        is_from_to_thread = bool(frames)
        clock = task.tree.clock
        if clock.is_closed or (is_from_to_thread and task.tree.is_sequential):
            return thread_future

        # The job gets a second future, so that the clock decides when the job sees the thread's outcome.
        job_future = _StableFuture(self._loop, task, THREAD)
        wakeup = Wakeup(task.source(THREAD), 0, partial(_copy_outcome, thread_future, job_future))
        wakeup.handle = job_future
        clock.add(wakeup)
        thread_future.add_done_callback(lambda _: clock.on_due(wakeup))
        job_future.add_done_callback(lambda _: thread_future.cancel())
        return job_future


def _call_with_output_source(source: object, function: Callable[..., Any], *args: object) -> Any:
    token = OUTPUT_SOURCE.set(source)
    try:
        return function(*args)
    finally:
        OUTPUT_SOURCE.reset(token)


def _copy_outcome(source: asyncio.Future[Any], target: asyncio.Future[Any]) -> None:
    if source.cancelled():
        target.cancel()
    elif (error := source.exception()) is not None:
        target.set_exception(error)
    else:
        target.set_result(source.result())
