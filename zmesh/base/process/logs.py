"""Escapes control characters in zmesh's log records.

Records quote text from other nodes, and Python prints them by default. Unescaped, that text could forge a line of the
log or control a terminal.
"""

from __future__ import annotations

import logging

from zmesh.base.model import clean


def escape_logs() -> None:
    """Let all loggers of zmesh escape their records. A filter does not see the records of its logger's children."""
    for name in list(logging.root.manager.loggerDict):
        if name.partition(".")[0] == "zmesh":
            logging.getLogger(name).addFilter(_escaped)  # once, however often this is called


def _escaped(record: logging.LogRecord) -> bool:
    message = record.getMessage()
    if not message.isprintable():
        record.msg = clean(message)
        record.args = ()
    if record.exc_info and not record.exc_text:  # formatters use this text, if there is one
        lines = logging.Formatter().formatException(record.exc_info).split("\n")
        record.exc_text = "\n".join(map(clean, lines))
    return True
