"""Raises an exception at each point of a call at which Python could run a signal handler."""

from __future__ import annotations

import dis
import gc
import inspect
import os
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from types import CodeType, FrameType, ModuleType
from typing import Any

from zmesh import patterns

# A loop is interrupted in each of its first rounds, such as at each frame of a message.
MAX_VISITS = 3


class CtrlC(BaseException):
    """Stands for ``KeyboardInterrupt``, which would end pytest."""


class _Interrupter:
    """A profile function that raises at the first point which no earlier call has reached."""

    def __init__(self, error: type[BaseException], package: ModuleType) -> None:
        self._directory = os.path.dirname(package.__file__)
        self._error = error
        self._done: set[object] = set()
        self._visits: Counter[object] = Counter()
        self.point: str | None = None

    def arm(self) -> None:
        self._visits.clear()
        self.point = None
        sys.setprofile(self._observe)

    def _observe(self, frame: FrameType, event: str, argument: Any) -> None:
        code = frame.f_code
        # A generator that is being closed runs no handler, and is reported like one that is resumed.
        is_resumed = code.co_flags & inspect.CO_GENERATOR and frame.f_lasti > _first_resume(code)
        is_start = event == "call" and not is_resumed
        if not (is_start or event == "c_return") or not self._is_in_scope(frame):
            return
        caller = frame.f_back
        place = (code, frame.f_lasti, caller and (caller.f_code, caller.f_lasti))
        self._visits[place] = visit = min(self._visits[place] + 1, MAX_VISITS)
        if (place, visit) not in self._done:
            self._done.add((place, visit))
            self.point = f"{code.co_filename}:{frame.f_lineno} ({event} {visit} in {code.co_name})"
            raise self._error

    def _is_in_scope(self, frame: FrameType | None) -> bool:
        if is_in_pyzmq_traceback(frame):
            return False
        is_within = False
        while frame is not None:
            # Python discards the exceptions of finalizers and of weak references' callbacks.
            if frame.f_code.co_name == "__del__" or "weakref" in frame.f_code.co_filename:
                return False
            is_within = is_within or frame.f_code.co_filename.startswith(self._directory)
            frame = frame.f_back
        return is_within


def is_in_pyzmq_traceback(frame: FrameType | None) -> bool:
    """pyzmq runs Python code to create an entry of a traceback, and discards its exceptions."""
    return frame is not None and frame.f_code.co_filename.endswith("_zmq.py")


def _first_resume(code: CodeType) -> int:
    return 2 * code.co_code[::2].index(dis.opmap["RESUME"])


def at_each_point(
    call: Callable[[], object], error: type[BaseException] = CtrlC, package: ModuleType = patterns
) -> Iterator[str]:
    """Interrupt ``call`` again and again, each time at a new point, and yield that point's description afterwards.

    Only the points during a call into ``package`` count.
    """
    interrupter = _Interrupter(error, package)
    while True:
        try:
            gc.disable()  # Python would discard an exception in the finalizer of another test's garbage.
            interrupter.arm()
            call()
        except error:
            assert interrupter.point is not None
        else:
            assert interrupter.point is None, f"the exception was swallowed at {interrupter.point}"
            return
        finally:
            sys.setprofile(None)
            gc.enable()
        yield interrupter.point
