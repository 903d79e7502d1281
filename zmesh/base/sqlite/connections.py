"""Opens SQLite connections that a forked child cannot harm. Every connection to a file comes from here.

A child has a copy of each of its parent's connections. Closing that copy would write outdated pages into the file, and
delete the write-ahead log that the parent, or its successor, still writes to. So a child never closes the copy, not
even when the garbage collector or the interpreter's exit would free it.

SQLite then believes for the rest of the child's life that the child has locked the file. To open the file itself, as a
daemon does after its parent has exited, the child therefore turns off SQLite's locking, and takes the same lock itself.
"""

from __future__ import annotations

import os
import sqlite3
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from typing import Any, ClassVar, Final, NamedTuple
from urllib.parse import quote

from zmesh.base.interpreter.immortal import make_immortal
from zmesh.base.process.forks import OwningProcess
from zmesh.base.system import lock_range

# SQLite locks these bytes of a file (https://sqlite.org/fileformat.html, "The Lock-Byte Page").
LOCK_BYTES_START: Final = 1 << 30
LOCK_BYTES: Final = 512
LOCK_POLL_S: Final = 0.01


class _OpenFile(NamedTuple):
    device: int
    inode: int
    owner: OwningProcess


# The file of each connection that may hold a lock. A forked child keeps its parent's entries.
_open_files: Final[dict[_OpenFile, None]] = {}


class _ForkSafe:
    """A mixin for the connection classes of SQLite and SQLCipher: only the process that has opened one closes it."""

    # The class holds this function, because module globals may be gone when the interpreter exits.
    _make_immortal = staticmethod(make_immortal)
    # The finalizer of the driver's class, if it has one.
    _finalize: ClassVar[Any]

    def __init__(self, database: str, on_close: ExitStack, **options: Any) -> None:
        self._owner = OwningProcess()
        self._on_close = on_close
        super().__init__(database, **options)  # type: ignore[call-arg]  # The next class is the driver's.

    def close(self) -> None:
        if self._owner.is_current:
            super().close()  # type: ignore[misc]  # as above
            self._on_close.close()

    def __del__(self) -> None:
        if not hasattr(self, "_on_close"):
            return  # Ctrl-C has interrupted the constructor, and no file is open.
        if not self._owner.is_current:
            self._make_immortal(self)
            return
        if self._finalize is not None:
            self._finalize()
        self._on_close.close()


@cache
def _fork_safe(driver_class: type) -> type:
    return type("Connection", (_ForkSafe, driver_class), {"_finalize": getattr(driver_class, "__del__", None)})


def open_connection(
    path: Path, driver_class: type = sqlite3.Connection, *, lock_wait_s: float = 0.0, is_immutable: bool = False
) -> sqlite3.Connection:
    """Connect to a file in autocommit mode, for use by one thread at a time. Raises ``sqlite3.Error``.

    With ``is_immutable``, the connection neither writes nor locks, and does not read the write-ahead log.
    """
    options = {"timeout": lock_wait_s, "isolation_level": None, "check_same_thread": False}
    connect: Callable[..., sqlite3.Connection] = _fork_safe(driver_class)
    on_close = ExitStack()
    try:
        if is_immutable:
            connection = connect(_uri(path, "mode=ro&immutable=1"), on_close, uri=True, **options)
        elif _register(path, on_close):
            _lock(path, lock_wait_s, on_close)
            connection = connect(_uri(path, "vfs=unix-none"), on_close, uri=True, **options)
            # Without locks there is no shared memory, which a write-ahead log needs in any other mode.
            connection.execute("PRAGMA locking_mode = EXCLUSIVE").fetchone()
        else:
            connection = connect(str(path), on_close, **options)
    except BaseException:
        on_close.close()
        raise
    return connection


def _uri(path: Path, query: str) -> str:
    return f"file:{quote(os.fsencode(path))}?{query}"


def _register(path: Path, on_close: ExitStack) -> bool:
    """Record that this process opens a file. Returns whether it has inherited a connection to that file."""
    try:
        status = path.stat()
    except OSError:
        return False  # SQLite reports what is wrong with the path.
    entry = _OpenFile(status.st_dev, status.st_ino, OwningProcess())
    _open_files[entry] = None
    on_close.callback(_open_files.pop, entry)
    others = [
        other.owner
        for other in list(_open_files)
        if other is not entry and (other.device, other.inode) == (entry.device, entry.inode)
    ]
    if all(owner.is_current for owner in others):
        return False
    # The lock of ``_lock`` excludes only other processes.
    if any(owner.is_current for owner in others):
        raise _locked_error()
    return True


def _lock(path: Path, wait_s: float, on_close: ExitStack) -> None:
    """Take the exclusive lock of an SQLite file, as SQLite does in other processes."""
    until = time.monotonic() + wait_s
    try:
        file = on_close.enter_context(path.open("r+b", buffering=0))
        while not lock_range(file.fileno(), LOCK_BYTES_START, LOCK_BYTES):
            if time.monotonic() >= until:
                raise _locked_error()
            time.sleep(LOCK_POLL_S)
    except OSError as error:
        raise _error(sqlite3.SQLITE_CANTOPEN, "SQLITE_CANTOPEN", f"unable to open database file: {error}") from error


def _locked_error() -> sqlite3.Error:
    return _error(sqlite3.SQLITE_BUSY, "SQLITE_BUSY", "database is locked")


def _error(code: int, name: str, message: str) -> sqlite3.Error:
    error = sqlite3.OperationalError(message)
    error.sqlite_errorcode = code
    error.sqlite_errorname = name
    return error
