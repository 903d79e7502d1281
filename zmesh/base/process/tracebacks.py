"""Prepares exceptions for their readers: a traceback without the frames of libraries, and a text that can be sent."""

from __future__ import annotations

from types import TracebackType
from typing import Final

# modules that do not belong to the user's program
LIBRARIES: Final = ("zmesh.", "asyncio.", "uvloop.", "concurrent.futures.", "contextlib")


def own_lines(trace: TracebackType | None) -> TracebackType | None:
    """Remove the frames of libraries: the line that called zmesh says more than the lines inside zmesh."""
    own = []
    while trace is not None:
        if not trace.tb_frame.f_globals.get("__name__", "").startswith(LIBRARIES):
            own.append(trace)
        trace = trace.tb_next
    for frame, following in zip(own, [*own[1:], None], strict=False):  # the list is empty for zmesh's own programs
        frame.tb_next = following
    return own[0] if own else None


def text_of(error: BaseException) -> str:
    """The text of a user's exception, in a form that UTF-8 can encode."""
    try:
        text = str(error)
    except Exception as broken:  # noqa: BLE001  # a user's exception may do anything when asked for its text
        return f"(str() of the exception raised {type(broken).__name__})"
    return text.encode("utf-8", "replace").decode()  # a file name may have half of a surrogate pair
