"""The system libraries of Windows, and their errors.

ctypes passes a Python integer as a 32-bit ``int``, so callers wrap each handle and pointer in its ctypes type.
"""

from __future__ import annotations

import sys

# On other platforms, this makes mypy skip the rest of the module.
assert sys.platform == "win32"

import ctypes
import msvcrt
from ctypes.wintypes import HANDLE
from pathlib import Path
from typing import Final

# zmesh loads its own instances. With ``ctypes.windll``, setting ``restype`` would affect the user's program too.
kernel32: Final = ctypes.WinDLL("kernel32", use_last_error=True)
advapi32: Final = ctypes.WinDLL("advapi32", use_last_error=True)
ws2_32: Final = ctypes.WinDLL("ws2_32", use_last_error=True)

kernel32.CreateFileW.restype = HANDLE
kernel32.CreateJobObjectW.restype = HANDLE
kernel32.GetCurrentProcess.restype = HANDLE


def current_process() -> HANDLE:
    return HANDLE(kernel32.GetCurrentProcess())


def handle_of(descriptor: int) -> HANDLE:
    """The handle behind a file descriptor of the C runtime."""
    return HANDLE(msvcrt.get_osfhandle(descriptor))


def check(has_succeeded: int, path: Path | None = None) -> None:
    """Raise the ``OSError`` of this thread's last API call, unless that call has succeeded."""
    if not has_succeeded:
        error = ctypes.WinError(ctypes.get_last_error())
        if path is not None:
            error.filename = str(path)
        raise error
