"""Private files, locks and durable renames on Windows.

``posix.py`` documents the public functions that both systems have.
"""

from __future__ import annotations

import sys

assert sys.platform == "win32"

import ctypes
import errno
import msvcrt
import os
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from ctypes import byref
from ctypes.wintypes import DWORD, HANDLE
from pathlib import Path
from typing import Final

from zmesh.base.system.common import DiskSpace
from zmesh.base.system.windows.api import check, handle_of, kernel32
from zmesh.base.system.windows.security import owner_only_attributes

_RETRY_PAUSES_S: Final = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0)


def _retry_while_busy[T](operation: Callable[[], T]) -> T:
    """Retry for about two seconds while access is denied.

    Windows refuses to replace a file that a reader or a virus scanner has open, and to open one that is being replaced.
    It reports that like a lack of permission.
    """
    for pause_s in _RETRY_PAUSES_S:
        with suppress(PermissionError):
            return operation()
        time.sleep(pause_s)
    return operation()


# -- creating and opening ----------------------------------------------------------------------------------------------

_GENERIC_READ: Final = 0x8000_0000
_GENERIC_WRITE: Final = 0x4000_0000
_ACCESS: Final = {os.O_RDONLY: _GENERIC_READ, os.O_WRONLY: _GENERIC_WRITE, os.O_RDWR: _GENERIC_READ | _GENERIC_WRITE}
_DISPOSITIONS: Final = {
    os.O_CREAT | os.O_EXCL: 1,  # CREATE_NEW
    os.O_CREAT | os.O_TRUNC: 2,  # CREATE_ALWAYS
    0: 3,  # OPEN_EXISTING
    os.O_CREAT: 4,  # OPEN_ALWAYS
}
# As on POSIX, others may read, write, rename and delete the file while it is open.
_SHARE_ALL: Final = 0x1 | 0x2 | 0x4
_FILE_ATTRIBUTE_NORMAL: Final = 0x80
_INVALID_HANDLE_VALUE: Final = HANDLE(-1).value


def open_private(path: Path | str, flags: int) -> int:
    access = DWORD(_ACCESS[flags & (os.O_WRONLY | os.O_RDWR)])
    disposition = _DISPOSITIONS[flags & (os.O_CREAT | os.O_EXCL | os.O_TRUNC)]
    security = byref(owner_only_attributes(is_directory=False))

    def open_handle() -> int:
        handle = kernel32.CreateFileW(
            str(path), access, _SHARE_ALL, security, disposition, _FILE_ATTRIBUTE_NORMAL, None
        )
        check(handle != _INVALID_HANDLE_VALUE, Path(path))
        return int(handle)

    handle = _retry_while_busy(open_handle)
    try:
        return msvcrt.open_osfhandle(handle, (flags & os.O_APPEND) | os.O_NOINHERIT)
    except OSError:
        kernel32.CloseHandle(HANDLE(handle))
        raise


def make_private_directory(path: Path) -> None:
    check(kernel32.CreateDirectoryW(str(path), byref(owner_only_attributes(is_directory=True))), path)


def remove_file(path: Path) -> None:
    _retry_while_busy(lambda: path.unlink(missing_ok=True))


@contextmanager
def path_of_bytes(data: bytes) -> Iterator[str]:
    """Yield the path of a private temporary file that contains the data."""
    import tempfile

    path = Path(tempfile.gettempdir(), f"zmesh-{os.urandom(8).hex()}")
    try:
        with open(open_private(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL), "wb") as file:
            file.write(data)
        yield str(path)
    finally:
        remove_file(path)


# -- locks -------------------------------------------------------------------------------------------------------------

_LOCKFILE_FAIL_IMMEDIATELY: Final = 0x1
_LOCKFILE_EXCLUSIVE_LOCK: Final = 0x2
_ERROR_LOCK_VIOLATION: Final = 33
# Nobody else can read or write locked bytes, so a lock covers a single byte far beyond the file's end. The fields of
# this ``OVERLAPPED`` structure are Internal, InternalHigh, Offset, OffsetHigh and hEvent, so the offset is 2**52.
_LOCKED_BYTE: Final = struct.pack("PPIIP", 0, 0, 0, 1 << 20, 0)


def lock_file(descriptor: int, *, is_shared: bool = False, waits: bool = False) -> None:
    flags = 0 if is_shared else _LOCKFILE_EXCLUSIVE_LOCK
    if not waits:
        flags |= _LOCKFILE_FAIL_IMMEDIATELY
    # The three numbers are a reserved argument, and the low and high half of the length to lock.
    is_locked = kernel32.LockFileEx(handle_of(descriptor), flags, 0, 1, 0, ctypes.create_string_buffer(_LOCKED_BYTE))
    if not is_locked and ctypes.get_last_error() == _ERROR_LOCK_VIOLATION:
        raise BlockingIOError(errno.EAGAIN, "another process holds the lock")
    check(is_locked)


def unlock_file(descriptor: int) -> None:
    check(kernel32.UnlockFileEx(handle_of(descriptor), 0, 1, 0, ctypes.create_string_buffer(_LOCKED_BYTE)))


def try_lock(name: str) -> ExitStack | None:
    import tempfile

    path = Path(tempfile.gettempdir(), name)
    with ExitStack() as held:
        try:
            # Windows deletes this file when it is closed, even if the process is killed.
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_TEMPORARY)
            held.callback(os.close, descriptor)
            lock_file(descriptor)
        except BlockingIOError, PermissionError:  # The second error means that the file is being deleted.
            return None
        return held.pop_all()


# -- disks -------------------------------------------------------------------------------------------------------------

_MOVEFILE_REPLACE_EXISTING: Final = 0x1
_MOVEFILE_WRITE_THROUGH: Final = 0x8


def rename(source: Path, target: Path) -> None:
    flags = _MOVEFILE_WRITE_THROUGH
    if source.is_dir():
        # Windows cannot replace a directory, whereas POSIX replaces an empty one.
        with suppress(OSError):
            if not os.listdir(target):  # ``rmdir`` would also remove a link to a directory that has files.
                target.rmdir()
    else:
        flags |= _MOVEFILE_REPLACE_EXISTING
    _retry_while_busy(lambda: check(kernel32.MoveFileExW(str(source), str(target), flags), source))


def full_sync(descriptor: int) -> None:
    os.fsync(descriptor)


def sync_path(path: Path) -> None:
    if path.is_dir():  # Windows documents no way to flush a directory. ``rename`` writes through instead.
        return
    descriptor = open_private(path, os.O_RDWR)  # Flushing needs write access.
    try:
        full_sync(descriptor)
    finally:
        os.close(descriptor)


def allocate(descriptor: int, start: int, size: int) -> bool:
    """Reserve disk space without writing it. Returns whether that is supported, as it always is on Windows."""
    os.ftruncate(descriptor, start + size)  # Files are not sparse by default, so this takes the space.
    return True


def disk_space(directory: Path) -> DiskSpace:
    import shutil

    usage = shutil.disk_usage(directory)
    return DiskSpace(usage.total, usage.free)
