"""Keeps the exceptions of signal handlers, such as Ctrl-C, away from work that cannot be repaired afterwards.

A signal handler's exception is an *interruption*. It can come at any instruction on the main thread, and inside each of
pyzmq's calls. The patterns leave the program's handlers alone, and have three defences:

- Locks follow the rules of ``zmesh.base.process.locks``.
- Rare or long work runs on another thread, through ``uninterrupted``.
- The work for each message is too short for that. A driver records that it was interrupted, and repairs its sockets and
  its state machine before their next use (``Driver._repair``).
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from functools import partial

from zmesh.base.process.interruptions import call_uninterrupted, needs_other_thread

logger = logging.getLogger("zmesh.patterns")


def uninterrupted(work: Callable[[], object]) -> None:
    """Like ``call_uninterrupted``, for short work. The caller may hold a lock that a log handler takes.

    The work's log records are therefore left to the caller, which logs them as its own.
    """
    if not needs_other_thread():
        work()
        return
    records: list[logging.LogRecord] = []
    try:
        call_uninterrupted(partial(_call_holding_records, work, records))
    finally:
        for record in records:
            record.thread = threading.get_ident()
            record.threadName = threading.current_thread().name
            logger.handle(record)


class suppress_system_errors:  # noqa: N801  # It is named like ``contextlib.suppress``.
    """Like ``suppress(OSError)``, but lets the ``TimeoutError`` of a signal handler pass, which has no error number."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, error_type: object, error: BaseException | None, traceback: object) -> bool:
        return isinstance(error, OSError) and error.errno is not None


def _call_holding_records(work: Callable[[], object], records: list[logging.LogRecord]) -> None:
    thread = threading.get_ident()
    try:
        _held_records[thread] = records
        work()
    finally:
        _held_records.pop(thread, None)


def _log_unless_held(record: logging.LogRecord) -> bool:
    records = _held_records.get(threading.get_ident())
    if records is not None:
        records.append(record)
    return records is None


_held_records: dict[int, list[logging.LogRecord]] = {}  # The keys are the ids of the threads that do short work.
logger.addFilter(_log_unless_held)
