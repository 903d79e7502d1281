"""Kills the subprocesses for whose exit a stopped job was waiting.

Other subprocesses that the job has started stay, because later jobs may share them, as they do a pool or a browser.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
from collections.abc import Iterable
from contextlib import suppress
from types import FrameType
from typing import Any, Final, TypeAlias

from zmesh.base.interpreter.internals import object_waited_for
from zmesh.base.system import is_in_this_session, process_age_s, process_parents

Subprocess: TypeAlias = "subprocess.Popen[Any] | asyncio.subprocess.Process"
_AGE_TOLERANCE_S: Final = 0.25  # the two ages come from different clocks, which are read one after the other


def awaited_subprocesses(stacks: Iterable[list[tuple[FrameType, int]]], attempt_age_s: float) -> list[Subprocess]:
    """Leaves out processes that are older than the attempt, because other code has started them."""
    objects = (object_waited_for(frame) for stack in stacks for frame, _ in stack)
    processes = (each for each in objects if isinstance(each, subprocess.Popen | asyncio.subprocess.Process))
    return [process for process in processes if process_age_s(process.pid) < attempt_age_s + _AGE_TOLERANCE_S]


def kill_with_descendants(process: Subprocess) -> None:
    """Spares a process that has left this session, as a daemon does, and its descendants."""
    parents = {pid: parent for pid, parent in process_parents().items() if is_in_this_session(pid)}
    pids = [process.pid] if process.returncode is None and parents.get(process.pid) == os.getpid() else []
    for pid in pids:
        with suppress(OSError):
            os.kill(pid, signal.SIGKILL)
        pids += [child for child, parent in parents.items() if parent == pid]
