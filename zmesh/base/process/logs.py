"""Prepares zmesh's log records: escapes control characters, and starts tracebacks at the user's code.

Records quote text from other nodes, and Python prints them by default. Unescaped, that text could forge a line of the
log or control a terminal.
"""

from __future__ import annotations

import logging
from types import TracebackType
from typing import Final

from zmesh.base.model import clean

# The packages through which zmesh reaches the user's code.
_CALLERS: Final = frozenset(("zmesh", "asyncio", "uvloop", "concurrent", "contextlib", "importlib", "threading"))


def escape_logs() -> None:
    """Make all loggers of zmesh escape their records.

    Each logger needs the filter itself, because a filter does not see the records of its logger's children.
    """
    for name in list(logging.root.manager.loggerDict):
        if name.partition(".")[0] == "zmesh":
            # ``addFilter`` ignores a filter that the logger already has.
            logging.getLogger(name).addFilter(_escape_record)


def from_user_code(trace: TracebackType | None) -> TracebackType | None:
    """The traceback from its first frame in the user's code on; None if it has no such frame."""
    while trace is not None:
        module = str(trace.tb_frame.f_globals.get("__name__"))
        package, _, _ = module.partition(".")
        if package not in _CALLERS:
            break
        trace = trace.tb_next
    return trace


def _escape_record(record: logging.LogRecord) -> bool:
    """A logging filter that changes the record in place, and never drops it."""
    message = record.getMessage()
    if not message.isprintable():
        # ``clean`` replaces each unprintable character with its escape sequence.
        record.msg = clean(message)
        record.args = ()
    # Formatters use ``exc_text`` if it is set, instead of formatting the exception themselves.
    if record.exc_info and not record.exc_text:
        kind, error, trace = record.exc_info
        if kind is not None and error is not None:
            record.exc_info = (kind, error, from_user_code(trace) or trace)
        lines = logging.Formatter().formatException(record.exc_info).split("\n")
        record.exc_text = "\n".join(map(clean, lines))
    return True
