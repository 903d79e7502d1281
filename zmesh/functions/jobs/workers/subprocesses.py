"""Kills the subprocesses that a job was waiting for when it was stopped, for example in ``subprocess.run``.

The job's other subprocesses keep running, because later jobs may share them. Examples are a process pool or a browser.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
from collections.abc import Iterable
from contextlib import suppress
from types import FrameType
from typing import Any, Final

from zmesh.base.interpreter.internals import object_waited_for
from zmesh.base.system import is_in_this_session, process_age_s, process_parents

type Subprocess = subprocess.Popen[Any] | asyncio.subprocess.Process
# The age of a process and the age of an attempt come from different clocks, so comparing them needs a tolerance.
_AGE_TOLERANCE_S: Final = 0.25


def awaited_subprocesses(stacks: Iterable[list[tuple[FrameType, int]]], attempt_age_s: float) -> list[Subprocess]:
    """Return the subprocesses that the frames in ``stacks`` are waiting for.

    Processes that are older than the job's attempt are left out, because other code has started them.
    """
    objects = (object_waited_for(frame) for stack in stacks for frame, _line_number in stack)
    processes = (each for each in objects if isinstance(each, subprocess.Popen | asyncio.subprocess.Process))
    return [process for process in processes if process_age_s(process.pid) < attempt_age_s + _AGE_TOLERANCE_S]


def kill_with_descendants(process: Subprocess) -> None:
    """Kill a child process and its descendants.

    A process that has started its own session, as a daemon does, is spared together with its descendants.
    """
    parents = {pid: parent for pid, parent in process_parents().items() if is_in_this_session(pid)}
    is_running_child = process.returncode is None and parents.get(process.pid) == os.getpid()
    if not is_running_child:
        return

    pids = [process.pid]
    # The list grows during the loop, as each process adds its children.
    for pid in pids:
        with suppress(OSError):
            os.kill(pid, signal.SIGKILL)
        pids += [child for child, parent in parents.items() if parent == pid]
