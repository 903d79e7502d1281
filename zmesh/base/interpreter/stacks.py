"""Where a user's code has failed or is stuck: tracebacks and stacks, without the frames of zmesh and asyncio."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from os import sep
from pathlib import Path
from traceback import FrameSummary, StackSummary, TracebackException, walk_stack, walk_tb
from types import FrameType
from typing import Any, Final

from zmesh.base.interpreter.internals import argument_of_wait_for, call_of_to_thread
from zmesh.base.process.tracebacks import OMISSION, is_user_file, text_of

# A parent job records the traceback of a failed child job as a note of the exception. So this limit must stay below
# that of a recorded attribute, ``replay.errors.MAX_VALUE_BYTES``.
MAX_TRACEBACK_BYTES: Final = 12 * 1024
# A job's history records at most this many frames of one exception.
MAX_RECORDED_FRAMES: Final = 20
# At most this many stacks are shown for a job that is stuck.
MAX_STACKS: Final = 5
# An exception that was rebuilt from a job's history, or never raised, lacks the frames where the failure happened. An
# attribute with this name holds them, and they are shown at the end of its traceback.
INNER_FRAMES: Final = "__zmesh_inner_frames__"
# Frames from these paths are *hidden*: they are left out of the tracebacks and stacks that a user sees.
_HIDDEN_PATHS: Final = (
    f"{Path(__file__).parents[2]}{sep}",
    f"{Path(asyncio.__file__).parent}{sep}",
    f"{Path(concurrent.futures.__file__).parent}{sep}",
    contextlib.__file__,
    threading.__file__,
)
# These functions run a call in a thread, and have that call in a local variable named ``call``.
_CALL_RUNNERS: Final = ("ThreadPool._run_calls", "run_call")

# A source line consists of the file, the line number, the function, and the line's text.
SourceLine = tuple[str, int, str, str]
# Each frame is paired with its line number. The outermost frame comes first.
Frames = list[tuple[FrameType, int]]


def truncate(text: str, max_bytes: int) -> str:
    """Limit a string's size in UTF-8 by cutting out its middle: both ends of a traceback matter."""
    # Make a rough cut first, so that a huge string is not encoded as a whole.
    if len(text) > 2 * max_bytes:
        text = text[:max_bytes] + text[-max_bytes:]
    data = text.encode(errors="replace")
    if len(data) <= max_bytes:
        return data.decode()
    half = (max_bytes - len(OMISSION)) // 2
    return data[:half].decode(errors="ignore") + OMISSION + data[-half:].decode(errors="ignore")


def format_traceback(error: BaseException) -> str:
    """Format an exception as Python does, with causes, notes and the members of groups, but without hidden frames."""
    try:
        summary = TracebackException.from_exception(error, lookup_lines=False, compact=True)
        for part, exception in _related_exceptions(summary, error):
            part.stack[:] = [frame for frame in part.stack if not frame.filename.startswith(_HIDDEN_PATHS)]
            part.stack += _summary_of(vars(exception).get(INNER_FRAMES, ()))
        # One huge message must not push out the frames.
        text = "".join(truncate(chunk, MAX_TRACEBACK_BYTES // 4) for chunk in summary.format())
    except Exception:  # noqa: BLE001  # the attributes of a user's exception may raise anything
        text = f"{type(error).__name__}: {text_of(error)}"
    return truncate(text.rstrip("\n"), MAX_TRACEBACK_BYTES)


def _related_exceptions(
    summary: TracebackException, error: BaseException
) -> Iterator[tuple[TracebackException, BaseException]]:
    """Yield an exception and all that are chained to it or grouped in it, each together with its summary."""
    pending: list[tuple[TracebackException | None, BaseException | None]] = [(summary, error)]
    while pending:
        part, exception = pending.pop()
        if part is not None and exception is not None:
            yield part, exception
            pending.append((part.__cause__, exception.__cause__))
            pending.append((part.__context__, exception.__context__))
            if isinstance(exception, BaseExceptionGroup):
                pending += zip(part.exceptions or (), exception.exceptions, strict=False)


def frames_of(error: BaseException) -> list[SourceLine]:
    """The frames to record with an exception. Of a deep stack, these are the outermost and the innermost."""
    frames = [*source_lines(walk_tb(error.__traceback__)), *vars(error).get(INNER_FRAMES, ())]
    half = MAX_RECORDED_FRAMES // 2
    del frames[half:-half]
    return frames


def add_stacks(error: BaseException, stacks: Iterable[list[SourceLine]]) -> None:
    """Make the first stack the traceback of an error that was never raised, and the others its notes."""
    distinct = list(dict.fromkeys(tuple(stack) for stack in stacks if stack))
    if distinct:
        vars(error)[INNER_FRAMES] = distinct[0]
    for stack in distinct[1:MAX_STACKS]:
        error.add_note("A step or thread of the job was at:\n" + "".join(_summary_of(stack).format()).rstrip())


def task_stack(task: asyncio.Task[Any]) -> Frames:
    """Return the stack of a suspended task, by following its chain of awaits.

    ``Task.get_stack`` has only the outermost frame. This function also follows ``asyncio.wait_for`` into its task, and
    ``asyncio.to_thread`` into its thread.
    """
    frames: Frames = []
    awaited: Any = task.get_coro()
    while True:
        frame = getattr(awaited, "cr_frame", None)
        # A frame that appears twice means that tasks wait for each other in a cycle.
        if frame is None or (frame, frame.f_lineno) in frames:
            break
        frames.append((frame, frame.f_lineno))
        inner = argument_of_wait_for(frame)
        awaited = inner.get_coro() if isinstance(inner, asyncio.Task) else awaited.cr_await
        work = call_of_to_thread(frame)
        if work is not None:
            frames += _executor_stack(work)
    return frames


def _executor_stack(work: Any) -> Frames:
    """The stack of the thread that runs this ``partial`` of a job's ``asyncio.to_thread``."""
    # The thread runs a copy of the partial, so compare their ``func``. It identifies the call, because it is the
    # ``run`` method of a context that ``to_thread`` creates for each call.
    return next(call_stacks(lambda call: getattr(call, "func", None) is work.func), [])


def call_stacks(is_wanted: Callable[[object], bool]) -> Iterator[Frames]:
    """Yield the stack of each pool thread that is running a call for which ``is_wanted`` is true."""
    for innermost in sys._current_frames().values():
        frames = list(walk_stack(innermost))
        calls = (frame.f_locals.get("call") for frame, _ in frames if frame.f_code.co_qualname in _CALL_RUNNERS)
        if any(map(is_wanted, calls)):
            yield frames[::-1]


def frame_stack(innermost: FrameType | None) -> list[SourceLine]:
    """Return the stack that ends in this frame, beginning with the user's outermost frame."""
    innermost_first = list(walk_stack(innermost))
    return _from_user_code(source_lines(reversed(innermost_first)))


def format_stack(stack: Iterable[SourceLine]) -> str:
    text = "".join(_summary_of(_from_user_code(stack)).format())
    return truncate(f"Traceback (most recent call last):\n{text}".rstrip(), MAX_TRACEBACK_BYTES)


def _from_user_code(stack: Iterable[SourceLine]) -> list[SourceLine]:
    """Drop the frames before the first one of the user's code, and all hidden frames."""
    lines = []
    has_reached_user = False
    for line in stack:
        file, _number, _function, _text = line
        has_reached_user = has_reached_user or is_user_file(file)
        if has_reached_user and not file.startswith(_HIDDEN_PATHS):
            lines.append(line)
    return lines


def source_lines(frames: Iterable[tuple[FrameType, int]]) -> list[SourceLine]:
    """Convert frames into serializable source lines, without the hidden frames."""
    shown = ((frame, number) for frame, number in frames if not frame.f_code.co_filename.startswith(_HIDDEN_PATHS))
    return [
        (frame.filename.encode(errors="replace").decode(), frame.lineno or 0, frame.name, frame.line or "")
        for frame in StackSummary.extract(shown)
    ]


def _summary_of(frames: Iterable[SourceLine]) -> StackSummary:
    return StackSummary(FrameSummary(file, number, name, line=line) for file, number, name, line in frames)
