"""Every use of asyncio's private names, of the names and local variables of its frames, and of bytecode.

zmesh resumes an interrupted job by *replay*: it runs the job's function again, and feeds it the recorded results. For
that, it must see what each task waits for, and which call has created a timer or a task. asyncio has no public API for
this. ``LoopHooks`` (``functions/jobs/replay/timing/tasks.py``) intercepts those calls on the event loop, and uses this
module to inspect them.

A new Python may change these details. Some are needed to replay a job, and replay would silently go wrong without them,
so ``check_replay_support`` refuses to run jobs if one is missing. The others are less critical: if one of them is
missing, a reported stack is shorter, a deadlock ends only by a timeout, or a forked child keeps its parent's callbacks.

The only other private names that zmesh reads in the standard library are two locks in ``base/lazy.py``, which cannot
import this module because clients must not load asyncio. ``tests/project/test_interpreter.py`` lists all exceptions.
"""

from __future__ import annotations

import _asyncio
import asyncio
import dis
import sys
import weakref
from collections.abc import Collection, Iterable, Iterator
from operator import attrgetter
from types import CodeType, CoroutineType, FrameType, FunctionType
from typing import Any, Final

from zmesh.base.signatures import declared_signature
from zmesh.base.system import replace_epoll
from zmesh.errors import ConfigurationError

# asyncio exports these four for other implementations of loops and tasks ("Extending asyncio" in its manual).
running_loop: Final = asyncio._get_running_loop  # It returns None if no loop runs in this thread.
set_running_loop: Final = asyncio._set_running_loop
enter_task: Final = asyncio._enter_task
leave_task: Final = asyncio._leave_task

# ``ensure_future`` wraps an awaitable that is not a coroutine in a coroutine with this name.
AWAITABLE_WRAPPER: Final = "_wrap_awaitable"
# These functions implement ``asyncio.as_completed``. Each maps to its parameter that holds the awaitables.
_AS_COMPLETED: Final = {"as_completed": "fs", "_AsCompletedIterator.__init__": "aws"}
# ``asyncio_frames`` looks past these modules when it searches the stack for the code that created a timer or task.
_ASYNCIO_API: Final = {f"asyncio.{name}" for name in ("tasks", "taskgroups", "timeouts", "threads", "locks", "queues")}
_TIMER_FUNCTIONS: Final = ("sleep", "wait", "wait_for")
# Replay recognizes the frames of these functions by their names, so they must be written in Python.
_NAMED_FUNCTIONS: Final = (*_TIMER_FUNCTIONS, "create_task", "to_thread", "Event.wait", "Condition.wait")
LABEL_PREFIX: Final = "job "  # This begins the name of each frame in which zmesh wraps a job's code.


def check_replay_support(function: str) -> None:
    """Raise ``ConfigurationError`` if this Python lacks something that the replay of a function's jobs relies on."""
    # Libraries replace the names in the package ``asyncio``, so look where those are defined.
    is_present = {
        "Task._fut_waiter": hasattr(_asyncio.Task, "_fut_waiter"),
        "asyncio.tasks._GatheringFuture": hasattr(asyncio.tasks, "_GatheringFuture"),
        "the parameter fs of as_completed": "fs" in declared_signature(asyncio.tasks.as_completed).parameters,
        "the opcode RAISE_VARARGS": "RAISE_VARARGS" in dis.opmap,
        **{f"a Python function asyncio.{name}": _has_known_frames(name) for name in _NAMED_FUNCTIONS},
    }
    missing = [name for name in is_present if not is_present[name]]
    if missing:
        raise ConfigurationError(
            f"jobs of {function} cannot run on Python {sys.version.split()[0]}, because it lacks "
            f"{' and '.join(missing)}, which zmesh needs to resume a job: upgrade zmesh, or use an earlier Python"
        )


def _has_known_frames(name: str) -> bool:
    """Whether ``asyncio.NAME`` is defined in one of the Python modules in which replay expects it.

    A library's replacement of the function passes the check, because it says nothing about this version of Python.
    """
    try:
        module = str(attrgetter(name)(asyncio).__module__)
    except AttributeError:
        return False
    package, _, _ = module.partition(".")
    is_replaced_by_library = package not in ("asyncio", "_asyncio")
    return module in _ASYNCIO_API or is_replaced_by_library


# -- tasks and futures -------------------------------------------------------------------------------------------------


def awaited_future(task: object) -> object:
    """Return the future for which a task waits. Returns None if the task is ready to run, or if it is no task."""
    return getattr(task, "_fut_waiter", None)


def count_references(task: object) -> int:
    """Count the references to a task, including the weak ones and the callbacks that wait for its end."""
    return sys.getrefcount(task) + weakref.getweakrefcount(task) + len(getattr(task, "_callbacks", None) or ())


def abandon_task(task: asyncio.Task[Any]) -> None:
    """Mark a task as cancelled without resuming its coroutine. Only its ``TaskGroup`` is told, and stops waiting."""
    callbacks = [callback for callback, _ in getattr(task, "_callbacks", None) or ()]
    for callback in callbacks:
        task.remove_done_callback(callback)
    asyncio.Future.cancel(task)
    for callback in callbacks:
        if isinstance(getattr(callback, "__self__", None), asyncio.TaskGroup):
            callback(task)


def detach_loop(loop: Any) -> None:
    """Give a forked child's copy of an event loop its own epoll instance, and cancel its callbacks, except on uvloop.

    Through the shared instance, the child would take its parent's wake-ups, and remove its parent's descriptors.
    """
    if hasattr(loop, "_selector"):
        if type(loop._selector).__name__ == "EpollSelector":
            replace_epoll(loop._selector.fileno())
            loop._close_self_pipe()
            loop._make_self_pipe()
        for handle in (*loop._ready, *loop._scheduled):
            handle.cancel()
        loop._asyncgens.clear()
    elif hasattr(loop, "_get_backend_id"):
        replace_epoll(loop._get_backend_id())
        # No thread can wake this copy of uvloop any more, so closing it must not wait for one.
        loop.set_default_executor(None)


def is_gathering(future: object) -> bool:
    """Whether this is a result of ``asyncio.gather``."""
    return type(future).__name__ == "_GatheringFuture"


def gathered_futures(future: object) -> Iterable[object]:
    """Return the futures for which a result of ``asyncio.gather`` waits. Any other object has none."""
    return getattr(future, "_children", ())


def awaited_futures(waiting: object) -> Iterator[object]:
    """Yield a task or future, and everything that it awaits or gathers, directly or through other tasks."""
    yield waiting
    awaited = awaited_future(waiting)
    children = [awaited] if awaited else gathered_futures(waiting)
    for child in children:
        yield from awaited_futures(child)


def task_group_exit(task: object) -> object:
    """Return the future on which the end of a task's ``TaskGroup`` is waiting, or None."""
    for callback, _ in getattr(task, "_callbacks", None) or ():
        group = getattr(callback, "__self__", None)
        if isinstance(group, asyncio.TaskGroup):
            return getattr(group, "_on_completed_fut", None)
    return None


def mark_as_awaited(future: asyncio.Future[Any]) -> None:
    """Do what ``await`` does before it yields a future to its task. The task refuses a future without this mark."""
    future._asyncio_future_blocking = True


# -- frames and bytecode -----------------------------------------------------------------------------------------------


def asyncio_frames(depth: int = 2) -> list[FrameType] | None:
    """Return the asyncio stack frames through which a job's code has called ``LoopHooks``, innermost first.

    The search skips ``depth`` frames of the hooks. Returns None if the call did not come from a job's code.
    """
    frames = []
    frame: FrameType | None = sys._getframe(depth)
    while frame is not None:
        module = frame.f_globals.get("__name__", "")
        if module in _ASYNCIO_API or frame.f_code.co_name == "create_task":
            frames.append(frame)
            frame = frame.f_back
        elif frame.f_code.co_name.startswith(LABEL_PREFIX):
            # This is zmesh's wrapper around a job's task, so the call comes from a job. The stack has no frame of the
            # user's code, because the task directly runs an asyncio coroutine, such as ``asyncio.sleep``.
            return frames
        else:
            is_internal_caller = module.startswith(("zmesh.", "asyncio.", "uvloop"))
            return None if is_internal_caller else frames
    return None


def future_function(frame: FrameType) -> str:
    """Return the name of the asyncio function that creates a future, or "" for an ``Event`` or a ``Condition``."""
    # Libraries use these two classes to wait for I/O, so replay must leave their futures alone.
    return "" if frame.f_code.co_qualname.startswith(("Event.", "Condition.")) else frame.f_code.co_name


def timer_function(frame: FrameType) -> str:
    """Return the label of a timer that this frame of asyncio has set. A job's history stores that label."""
    return frame.f_code.co_name if frame.f_code.co_name in _TIMER_FUNCTIONS else "timeout"


def arguments_of_as_completed(frames: list[FrameType]) -> list[object]:
    """Return the coroutines that were passed to ``as_completed``, in their original order.

    asyncio puts them into a set, which loses the order. The list is empty if ``frames`` has no ``as_completed`` call.
    """
    for frame in frames:
        if frame.f_code.co_qualname in _AS_COMPLETED:
            given = frame.f_locals.get(_AS_COMPLETED[frame.f_code.co_qualname])
            if isinstance(given, Collection):
                return [argument for argument in dict.fromkeys(given) if isinstance(argument, CoroutineType)]
    return []


def argument_of_wait_for(frame: FrameType) -> object:
    """Return what a frame of ``asyncio.wait_for`` waits for, or None for any other frame."""
    return frame.f_locals.get("fut") if frame.f_code is asyncio.wait_for.__code__ else None


def call_of_to_thread(frame: FrameType) -> object:
    """Return the ``partial`` that a frame of ``asyncio.to_thread`` has submitted, or None for any other frame."""
    return frame.f_locals.get("func_call") if frame.f_code is asyncio.to_thread.__code__ else None


def object_waited_for(frame: FrameType) -> object:
    """Return the object, such as a subprocess, whose ``wait`` or ``communicate`` runs in a frame, or None."""
    return frame.f_locals.get("self") if frame.f_code.co_name in ("wait", "communicate") else None


def handled_message(frame: FrameType) -> object:
    """Return the frame's local variable ``message``. The caller must check whether that is an ``AgentMessage``."""
    return frame.f_locals.get("message")


def has_raise_statement(function: FunctionType) -> bool:
    return any(instruction.opname == "RAISE_VARARGS" for instruction in dis.get_instructions(function))


def import_statements(code: CodeType) -> Iterator[tuple[int, str, tuple[str, ...]]]:
    """Yield the level, the module and the imported names of each import. An absolute import has level 0."""
    instructions = [op for op in dis.get_instructions(code) if op.opname != "EXTENDED_ARG"]
    # The two instructions before IMPORT_NAME load the level of a relative import, and the imported names.
    for level, names, op in zip(instructions, instructions[1:], instructions[2:], strict=False):
        if op.opname == "IMPORT_NAME":
            yield level.argval, op.argval, names.argval or ()
