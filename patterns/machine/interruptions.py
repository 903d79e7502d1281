"""Keeps the exceptions of signal handlers, such as Ctrl-C, away from work that cannot be repaired afterwards.

Python runs a signal handler on the main thread: when a function starts, when a loop repeats, after a call of a C
function, and inside each of pyzmq's calls. The handler's exception is an *interruption*. The patterns leave the
program's handlers alone, and have two defences:

- Rare or long work runs on another thread, through ``uninterrupted``.
- The work for each message is too short for that. A driver records that it was interrupted, and repairs its sockets and
  its state machine before their next use (``Driver._repair``).

Code that records an interruption or releases a lock calls no Python function first, so a second signal cannot skip it.
"""

from __future__ import annotations

import _thread
import contextvars
import logging
import sys
import threading
from collections.abc import Callable
from functools import partial
from types import BuiltinFunctionType
from typing import Final

logger = logging.getLogger("zmesh.patterns")

# On Windows, no signal ends a wait for a lock, so the main thread wakes up at this interval to run the handlers.
SIGNAL_CHECK_S: Final = 0.2


def uninterrupted(work: Callable[[], object], hurry: Callable[[], None] | None = None) -> None:
    """Call ``work`` where no signal handler runs. Handlers still run on time, but their exception waits for its end.

    Long work needs ``hurry``, which is called after such an exception, and must make ``work`` return soon. ``work`` may
    run on another thread, so it must not take a lock that the caller holds. Log handlers are the program's, and could
    do just that. So short work leaves its log records to the caller.
    """
    if not _needs_other_thread():
        work()
        return
    call = _Call(partial(contextvars.copy_context().run, work), holds_records=hurry is None)
    interruption: BaseException | None = None
    try:
        # Unlike ``Thread.start``, this function cannot be interrupted halfway.
        _thread.start_new_thread(call.start, ())
    except BaseException as error:  # noqa: BLE001  # It is raised below.
        if isinstance(error, RuntimeError) and "new thread" in str(error):  # The process is at its limit, or exits.
            work()
            return
        interruption = error
    while not call.is_done:
        try:
            if interruption is not None and hurry is not None:
                hurry()
            while not call.is_done:
                call.finished.acquire(timeout=SIGNAL_CHECK_S)
        except BaseException as error:  # noqa: BLE001  # It is raised below.
            interruption = error
    try:
        call.log_records()
        if interruption is not None:
            raise interruption
        if call.error is not None:
            raise call.error
    finally:
        # The traceback refers to this frame, and a cycle would keep the caller's objects open.
        interruption = call.error = None


class suppress_system_errors:  # noqa: N801  # It is named like ``contextlib.suppress``.
    """Like ``suppress(OSError)``, but lets the ``TimeoutError`` of a signal handler pass, which has no error number."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, error_type: object, error: BaseException | None, traceback: object) -> bool:
        return isinstance(error, OSError) and error.errno is not None


def _needs_other_thread() -> bool:
    # Under gevent, a new thread is only a greenlet of the main thread, and a green socket belongs to one thread.
    has_real_threads = type(_thread.start_new_thread) is BuiltinFunctionType and "zmq.green" not in sys.modules
    return has_real_threads and threading.get_ident() == threading.main_thread().ident and not sys.is_finalizing()


class _Call:
    """One call on another thread, and its outcome."""

    def __init__(self, work: Callable[[], object], *, holds_records: bool) -> None:
        self._work = work
        self._holds_records = holds_records
        self._records: list[logging.LogRecord] = []
        self.error: BaseException | None = None
        self.is_done = False
        self.finished = threading.Lock()
        self.finished.acquire()
        self._thread = threading.Thread(target=self._run, name="zmesh-patterns", daemon=True)

    def start(self) -> None:
        # If the work or a finalizer logged on this bare thread, ``threading`` would list the thread forever.
        thread = self._thread
        del self._thread  # Freeing a ``Thread`` runs a callback, which could swallow a signal on the main thread.
        try:
            thread.start()
        except RuntimeError:
            self._run()

    def log_records(self) -> None:
        """Log the records of short work, as if the current thread had done it."""
        for record in self._records:
            record.thread = threading.get_ident()
            record.threadName = threading.current_thread().name
            logger.handle(record)

    def _run(self) -> None:
        thread = threading.get_ident()
        if self._holds_records:
            _held_records[thread] = self._records
        try:
            self._work()
        except BaseException as error:  # noqa: BLE001  # The waiting thread raises it.
            self.error = error
        _held_records.pop(thread, None)
        del self._work
        self.is_done = True
        self.finished.release()


def _log_unless_held(record: logging.LogRecord) -> bool:
    records = _held_records.get(threading.get_ident())
    if records is not None:
        records.append(record)
    return records is None


_held_records: dict[int, list[logging.LogRecord]] = {}  # The keys are the ids of the threads that do short work.
logger.addFilter(_log_unless_held)
