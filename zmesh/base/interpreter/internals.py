"""Every use of asyncio's private names, of the local variables of its functions, and of bytecode.

A new Python may change any of these. Replay would then take a wrong path without an error, so ``check_replay_support``
refuses jobs. Without the other names, a stack is shorter, or a deadlock ends by a timeout.

The only other private names that zmesh reads in the standard library are two locks in ``base/lazy.py``, which cannot
import this module because clients must not load asyncio.
"""

from __future__ import annotations

import _asyncio
import asyncio
import dis
import inspect
import sys
from collections.abc import Collection, Iterable, Iterator
from types import CodeType, CoroutineType, FrameType, FunctionType
from typing import Any, Final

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


def check_replay_support(function: str) -> None:
    """Raise ``ConfigurationError`` if this Python lacks something that the replay of a function's jobs relies on."""
    # Libraries replace the names in the package ``asyncio``, so look where those are defined.
    is_present = {
        "Task._fut_waiter": hasattr(_asyncio.Task, "_fut_waiter"),
        "asyncio.tasks._GatheringFuture": hasattr(asyncio.tasks, "_GatheringFuture"),
        "the parameter fs of as_completed": "fs" in inspect.signature(asyncio.tasks.as_completed).parameters,
        "the opcode RAISE_VARARGS": "RAISE_VARARGS" in dis.opmap,
    }
    missing = [name for name in is_present if not is_present[name]]
    if missing:
        raise ConfigurationError(
            f"jobs of {function} cannot run on Python {sys.version.split()[0]}, because it lacks "
            f"{' and '.join(missing)}, which zmesh needs to resume a job: upgrade zmesh, or use an earlier Python"
        )


# -- tasks and futures -------------------------------------------------------------------------------------------------


def awaited_future(task: object) -> object:
    """Return the future for which a task waits. Returns None if the task is ready to run, or if it is no task."""
    return getattr(task, "_fut_waiter", None)


def is_gathering(future: object) -> bool:
    """Whether this is a result of ``asyncio.gather``."""
    return type(future).__name__ == "_GatheringFuture"


def gathered_futures(future: object) -> Iterable[object]:
    """Return the futures for which a result of ``asyncio.gather`` waits. Any other object has none."""
    return getattr(future, "_children", ())


def mark_as_awaited(future: asyncio.Future[Any]) -> None:
    """Do what ``await`` does before it yields a future to its task. The task refuses a future without this mark."""
    future._asyncio_future_blocking = True


# -- frames and bytecode -----------------------------------------------------------------------------------------------


def arguments_of_as_completed(frames: list[FrameType]) -> list[object]:
    """Return the coroutines that were passed to ``as_completed``, in their original order.

    asyncio puts them into a set, which loses the order. The list is empty if ``frames`` has no ``as_completed`` call.
    """
    for frame in frames:
        if frame.f_code.co_qualname in _AS_COMPLETED:
            given = frame.f_locals.get(_AS_COMPLETED[frame.f_code.co_qualname])
            if isinstance(given, Collection):
                return [each for each in dict.fromkeys(given) if isinstance(each, CoroutineType)]
    return []


def argument_of_wait_for(frame: FrameType) -> object:
    """Return what a frame of ``asyncio.wait_for`` waits for, or None for any other frame."""
    return frame.f_locals.get("fut") if frame.f_code is asyncio.wait_for.__code__ else None


def call_of_to_thread(frame: FrameType) -> object:
    """Return the ``partial`` that a frame of ``asyncio.to_thread`` has submitted, or None for any other frame."""
    return frame.f_locals.get("func_call") if frame.f_code is asyncio.to_thread.__code__ else None


def has_raise_statement(function: FunctionType) -> bool:
    return any(instruction.opname == "RAISE_VARARGS" for instruction in dis.get_instructions(function))


def import_statements(code: CodeType) -> Iterator[tuple[int, str, tuple[str, ...]]]:
    """Yield the level, the module and the imported names of each import. An absolute import has level 0."""
    instructions = [op for op in dis.get_instructions(code) if op.opname != "EXTENDED_ARG"]
    # The two instructions before IMPORT_NAME load the level of a relative import, and the imported names.
    for level, names, op in zip(instructions, instructions[1:], instructions[2:], strict=False):
        if op.opname == "IMPORT_NAME":
            yield level.argval, op.argval, names.argval or ()
