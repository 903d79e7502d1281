"""Helpers for exceptions: tell the user's frames from zmesh's, shorten tracebacks, and free their local variables."""

from __future__ import annotations

import contextlib
import gc
import os
from collections.abc import Iterator
from types import FrameType, TracebackType
from typing import Final

# This marks the place where a long text was cut.
OMISSION: Final = "\n[... truncated ...]\n"
# ``keep_user_frames`` removes the frames of these modules, which do not belong to the user's program.
LIBRARIES: Final = ("zmesh.", "asyncio.", "uvloop.", "concurrent.futures.", "contextlib")
# Paths of the standard library begin with one of these. The first is the directory that contains ``contextlib``.
_STANDARD_LIBRARY: Final = (contextlib.__file__.rpartition("contextlib")[0], "<frozen", "<string>")
# Paths of zmesh, pyzmq and uvloop contain one of these. The first is zmesh's own directory, and "-packages" matches
# both site-packages and dist-packages.
_FRAMEWORK_FILES: Final = (
    __file__.rpartition("base")[0],
    f"-packages{os.sep}zmq{os.sep}",
    "-packages/uvloop/",
    "/bin/zmesh-node",
    "zmesh-node.exe",
)
# An error that another node's handler has raised has that handler's traceback under this attribute. The underscores
# keep it out of the attributes that are sent with an error which a function declares in ``raises``.
_REMOTE_TRACEBACK: Final = "__zmesh_remote_traceback__"


def set_remote_traceback(error: BaseException, text: str) -> None:
    if text:
        vars(error)[_REMOTE_TRACEBACK] = text


def remote_traceback(error: BaseException) -> str:
    """The traceback of the remote handler that has failed, or "". It shows source code, so it is for administrators."""
    return str(vars(error).get(_REMOTE_TRACEBACK, ""))


def is_standard_file(path: str) -> bool:
    return path.startswith(_STANDARD_LIBRARY) and "-packages" not in path


def is_user_file(path: str) -> bool:
    """Whether a source file belongs to the user's program, or to one of its own dependencies."""
    return not (is_standard_file(path) or any(part in path for part in _FRAMEWORK_FILES))


def calling_frame(frame: FrameType | None) -> FrameType | None:
    """The innermost frame of a stack that is not in Python's standard library."""
    while frame is not None and is_standard_file(frame.f_code.co_filename):
        frame = frame.f_back
    return frame


def keep_user_frames(trace: TracebackType | None) -> TracebackType | None:
    """Reduce a traceback, in place, to the user's frames. They say more than the frames inside zmesh."""
    own = []
    while trace is not None:
        if not trace.tb_frame.f_globals.get("__name__", "").startswith(LIBRARIES):
            own.append(trace)
        trace = trace.tb_next
    # Link the remaining entries to each other. In zmesh's own programs there are none, so the zip cannot be strict.
    for frame, following in zip(own, [*own[1:], None], strict=False):
        frame.tb_next = following
    return own[0] if own else None


def causes_of(error: BaseException | None) -> Iterator[BaseException]:
    """An error, and all that have led to it."""
    seen = set()
    pending: list[BaseException | None] = [error]
    while pending:
        cause = pending.pop()
        if cause is not None and id(cause) not in seen:
            seen.add(id(cause))
            yield cause
            pending += [cause.__cause__, cause.__context__]
            if isinstance(cause, BaseExceptionGroup):
                pending += cause.exceptions


def release_locals(error: BaseException | None) -> None:
    """Free the local variables of the finished calls that an error and its causes have passed through.

    A frame often refers to its own exception, and a log record may do so too. Large variables would then stay alive
    until the cycle collector runs, or longer. Call this after logging the error, because error trackers read the
    variables. The tracebacks can still be printed afterwards.
    """
    cleared = set()
    for cause in causes_of(error):
        trace = cause.__traceback__
        while trace is not None:
            frame: FrameType | None = trace.tb_frame
            # CPython tracks a frame only once it has finished. The others are in use, and cannot be cleared.
            while frame is not None and gc.is_tracked(frame) and frame not in cleared:
                cleared.add(frame)
                frame.clear()
                frame = frame.f_back
            trace = trace.tb_next


def text_of(error: BaseException) -> str:
    """The text of a user's exception, in a form that UTF-8 can encode."""
    try:
        text = str(error)
    except Exception as broken:  # noqa: BLE001  # a user's exception may do anything when asked for its text
        return f"(str() of the exception raised {type(broken).__name__})"
    return text.encode("utf-8", "replace").decode()  # a file name may have half of a surrogate pair
