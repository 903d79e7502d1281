"""Raises an exception at each point of a call at which a signal handler could ever run.

The points are every bytecode instruction of zmesh, and the start of each function and the end of each C call. The last
two kinds include the libraries that zmesh uses, and are repeated for each caller and in a loop.
"""

from __future__ import annotations

import dis
import gc
import inspect
import os
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from types import CodeType, FrameType, ModuleType
from typing import Any

import zmesh
from zmesh import patterns

# A loop is interrupted in each of its first rounds, such as at each frame of a message.
MAX_VISITS = 3
OWN_DIRECTORIES = (os.path.dirname(zmesh.__file__), os.path.dirname(patterns.__file__))
RESUMABLE = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR
TOOL_ID = 4  # Python reserves none of 3 and 4 for debuggers or coverage.
# This instruction does nothing but mark a branch. Python 3.14 leaves it out of the enclosing ``try`` block, so no code
# could handle an exception there.
UNHANDLED_OPCODE = dis.opmap["NOT_TAKEN"] if sys.version_info < (3, 15) else None


class CtrlC(BaseException):
    """Stands for ``KeyboardInterrupt``, which would end pytest."""


class _Interrupter:
    """Raises at the first point which no earlier call has reached."""

    def __init__(self, error: type[BaseException], package: ModuleType, *, per_caller: bool) -> None:
        self._directory = os.path.dirname(package.__file__)
        self._only_file = None if hasattr(package, "__path__") else package.__file__
        self._error = error
        self._per_caller = per_caller
        self._done: set[object] = set()
        self._visits: Counter[object] = Counter()
        # Code objects are slow to hash, so all keys contain their ids. This dict keeps those ids unique.
        self._codes: dict[int, CodeType] = {}
        self._armed_thread: int | None = None
        self.point: str | None = None
        self.is_discarded = False

    def run(self, call: Callable[[], object]) -> Iterator[None]:
        """Call ``call``. An interrupted ``except`` clause leaves ``sys.exception()`` set, but only in a generator."""
        self._visits.clear()
        self.point = None
        self.is_discarded = False
        hook = sys.unraisablehook
        sys.unraisablehook = self._note_discarded
        gc.disable()  # Python would discard an exception in the finalizer of another test's garbage.
        sys.monitoring.register_callback(TOOL_ID, sys.monitoring.events.INSTRUCTION, self._observe_instruction)
        self._armed_thread = threading.get_ident()
        sys.setprofile(self._observe_call)
        try:
            call()
        finally:
            self._disarm()
            gc.enable()
            sys.unraisablehook = hook
        yield

    def _note_discarded(self, unraisable: Any) -> None:
        """Python discards the exception of a generator that it closes."""
        self.is_discarded = isinstance(unraisable.exc_value, self._error) and "generator" in str(unraisable.err_msg)

    def _disarm(self) -> None:
        self._armed_thread = None
        sys.setprofile(None)

    def _observe_call(self, frame: FrameType, event: str, argument: Any) -> None:
        code = frame.f_code
        if event == "call":
            if id(code) not in self._codes:
                self._codes[id(code)] = code
                if code.co_filename.startswith(OWN_DIRECTORIES):
                    sys.monitoring.set_local_events(TOOL_ID, code, sys.monitoring.events.INSTRUCTION)
            # A generator that is being closed runs no handler, and is reported like one that is resumed.
            if code.co_flags & RESUMABLE and frame.f_lasti > _first_resume(code):
                return
        elif event != "c_return":
            return
        self._visit(frame, event)

    def _observe_instruction(self, code: CodeType, offset: int) -> object:
        if threading.get_ident() != self._armed_thread:
            return None
        if (id(code), offset) in self._done or code.co_code[offset] == UNHANDLED_OPCODE:
            return sys.monitoring.DISABLE
        frame = sys._getframe(1)
        name = dis.opname[code.co_code[offset]]
        if self._per_caller:
            self._visit(frame, name)
        elif self._is_in_scope(frame):
            self._done.add((id(code), offset))
            self._raise(frame, name)
        return None

    def _visit(self, frame: FrameType, event: str) -> None:
        caller = frame.f_back
        place = (event, id(frame.f_code), frame.f_lasti, caller and (id(caller.f_code), caller.f_lasti))
        self._visits[place] = visit = min(self._visits[place] + 1, MAX_VISITS)
        if (place, visit) not in self._done and self._is_in_scope(frame):
            self._done.add((place, visit))
            self._raise(frame, f"{event} {visit}")

    def _raise(self, frame: FrameType, event: str) -> None:
        code = frame.f_code
        self.point = f"{code.co_filename}:{frame.f_lineno} ({event} at {frame.f_lasti} in {code.co_name})"
        self._disarm()
        raise self._error

    def _is_in_scope(self, frame: Any) -> bool:
        if is_in_pyzmq_traceback(frame) or self._only_file not in (None, frame.f_code.co_filename):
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
    call: Callable[[], object],
    error: type[BaseException] = CtrlC,
    package: ModuleType = patterns,
    *,
    per_caller: bool = False,
) -> Iterator[str]:
    """Interrupt ``call`` again and again, each time at a new point, and yield that point's description afterwards.

    Only the points during a call into ``package`` count. If that is a plain module, only those in its own code do.
    With ``per_caller``, instructions too are repeated for each caller and in a loop, which is slow.
    """
    interrupter = _Interrupter(error, package, per_caller=per_caller)
    # A failed test may have left its generator suspended.
    sys.monitoring.free_tool_id(TOOL_ID)
    sys.monitoring.use_tool_id(TOOL_ID, "interruptions")
    sys.monitoring.restart_events()
    while True:
        try:
            list(interrupter.run(call))
        except error:
            assert interrupter.point is not None
        else:
            if interrupter.point is None:
                break
            assert interrupter.is_discarded, f"the exception was swallowed at {interrupter.point}"
        yield interrupter.point
    sys.monitoring.free_tool_id(TOOL_ID)
