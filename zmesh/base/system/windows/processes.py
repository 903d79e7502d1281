"""Processes on Windows: job objects, a substitute for ``exec``, clocks, and the identity of the machine.

``posix.py`` documents the public functions that both systems have.
"""

from __future__ import annotations

import sys

assert sys.platform == "win32"

import os
import signal
import socket
import struct
import time
import winreg
from collections.abc import Callable
from ctypes.wintypes import HANDLE
from functools import cache
from typing import Final, NoReturn

from zmesh.base.system.windows.api import current_process, kernel32

HANGUP: Final = signal.SIGBREAK  # Ctrl-Break sends this signal.

_JOB_OBJECT_EXTENDED_LIMIT_INFORMATION: Final = 9
_JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE: Final = 0x2000
_JOB_OBJECT_LIMIT_BREAKAWAY_OK: Final = 0x800
_EXTENDED_LIMITS: Final = struct.Struct("qqINNINII6Q4N")  # The third field is ``LimitFlags``.
_MAX_EXIT_CODE: Final = 255


@cache
def _end_descendants_at_exit() -> None:
    """Enter a job object, whose processes Windows terminates when this process ends and thus closes the handle.

    A process that is started with ``CREATE_BREAKAWAY_FROM_JOB`` survives. If a sandbox forbids job objects, this
    function has no effect.
    """
    job = HANDLE(kernel32.CreateJobObjectW(None, None))
    flags = _JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE | _JOB_OBJECT_LIMIT_BREAKAWAY_OK
    # All fields except ``LimitFlags`` are zero.
    limits = _EXTENDED_LIMITS.pack(0, 0, flags, *[0] * 16)
    if kernel32.SetInformationJobObject(job, _JOB_OBJECT_EXTENDED_LIMIT_INFORMATION, limits, len(limits)):
        kernel32.AssignProcessToJobObject(job, current_process())


def mark_descendants() -> int | None:
    """Make this process's descendants end with it. On POSIX, this returns a mark by which they can be found."""
    _end_descendants_at_exit()
    return None  # Windows ends the descendants itself, so nobody needs a mark to find them.


def run_instead(command: list[str], environment: dict[str, str]) -> NoReturn:
    """Run a command as a child, and exit with its code. After ``os.execve``, the shell would not wait for it."""
    import subprocess

    _end_descendants_at_exit()
    child = subprocess.Popen(command, env=environment, stdin=sys.stdin, stdout=sys.stdout, stderr=sys.stderr)
    for signum in (signal.SIGINT, HANGUP):  # The console sends these to the child too.
        signal.signal(signum, lambda *_: None)
    os._exit(min(child.wait(), _MAX_EXIT_CODE))


def clock_with_sleep() -> Callable[[], float]:
    return time.monotonic  # On Windows, this clock includes standby and hibernation.


def boot_identity() -> bytes:
    """Return an id that all processes of this machine share. Unlike on POSIX, it stays the same after a reboot."""
    access = winreg.KEY_READ | winreg.KEY_WOW64_64KEY
    with winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, r"SOFTWARE\Microsoft\Cryptography", access=access) as key:
        installation, _ = winreg.QueryValueEx(key, "MachineGuid")
    # PCs that were cloned from one disk image may share the GUID.
    return os.fsencode(f"{socket.gethostname()} {installation}")
