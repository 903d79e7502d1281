"""Runs work where the exception of a signal handler, such as Ctrl-C, cannot interrupt it: on another thread.

Much of ``threading`` needs that protection. An interrupted ``Thread.start`` or ``Event.set`` can leave a lock held, for
which the other thread then waits forever.
"""

from __future__ import annotations

import _thread
import contextvars
import sys
import threading
from collections.abc import Callable
from functools import partial
from types import BuiltinFunctionType
from typing import Final

# On Windows, no signal ends a wait for a lock, so the main thread wakes up at this interval to run the handlers.
SIGNAL_CHECK_S: Final = 0.2


def call_uninterrupted(work: Callable[[], object], hurry: Callable[[], None] | None = None) -> None:
    """Call ``work`` where no signal handler runs. Handlers still run on time, but their exception waits for its end.

    An early exception can prevent the work, but none ends it halfway. Long work needs ``hurry``, which is called after
    such an exception, and must make ``work`` return soon. ``work`` must not take a lock that the caller holds.
    """
    if not needs_other_thread():
        work()
        return
    call = _Call(partial(contextvars.copy_context().run, work))
    interruption: BaseException | None = None
    while not call.is_done:
        try:
            call.start_and_wait(hurry, is_hurried=interruption is not None)
        except BaseException as error:  # noqa: BLE001  # It is raised below.
            interruption = error
    try:
        if interruption is not None:
            raise interruption
        if call.error is not None:
            raise call.error
    finally:
        # The traceback refers to this frame, and a cycle would keep the caller's objects open.
        interruption = call.error = None


def needs_other_thread() -> bool:
    """Whether signal handlers run on the current thread, and another thread could do its work."""
    # Under gevent, a new thread is only a greenlet of the main thread, and a green socket belongs to one thread.
    has_real_threads = type(_thread.start_new_thread) is BuiltinFunctionType and "zmq.green" not in sys.modules
    return has_real_threads and threading.get_ident() == threading.main_thread().ident and not sys.is_finalizing()


class _Call:
    """One call on another thread, and its outcome."""

    def __init__(self, work: Callable[[], object]) -> None:
        self._work = work
        self.error: BaseException | None = None
        self.is_done = False
        self._is_started = False
        self._finished = threading.Lock()
        self._finished.acquire()
        # Whoever removes the thread from this list starts it, so an interrupted start can be repeated.
        self._unstarted = [threading.Thread(target=self._run, name="zmesh-uninterrupted", daemon=True)]

    def start_and_wait(self, hurry: Callable[[], None] | None, *, is_hurried: bool) -> None:
        """Wait until the work is done. Call this again after an interruption."""
        if not self._is_started:
            self._start()
        if is_hurried and hurry is not None:
            hurry()
        while not self.is_done:
            self._finished.acquire(timeout=SIGNAL_CHECK_S)

    def _start(self) -> None:
        try:
            # Unlike ``Thread.start``, this function cannot be interrupted halfway.
            _thread.start_new_thread(self._start_thread, ())
        except RuntimeError as error:
            if "new thread" not in str(error):
                raise
        else:
            self._is_started = True
            return
        self._run_here()

    def _run_here(self) -> None:
        """Work without protection, because the process is at its limit of threads, or exits."""
        try:
            if self._take_thread() is not None:
                self._work()
                self.is_done = True
        except BaseException:
            self.is_done = True
            raise

    def _take_thread(self) -> threading.Thread | None:
        try:
            return self._unstarted.pop()
        except IndexError:
            return None

    def _start_thread(self) -> None:
        # If the work or a finalizer logged on this bare thread, ``threading`` would list the thread forever. The
        # ``Thread`` is freed here, because that runs a callback, which could swallow a signal on the main thread.
        thread = self._take_thread()
        if thread is not None:
            try:
                thread.start()
            except RuntimeError:
                self._run()

    def _run(self) -> None:
        try:
            self._work()
        except BaseException as error:  # noqa: BLE001  # The waiting thread raises it.
            self.error = error
        del self._work
        self.is_done = True
        self._finished.release()
