"""Access to a socket that zmesh does not own, by its descriptor.

libzmq reveals only the descriptors of its connections, and may close one at any time. The number may then belong to any
socket or file of the program. ``socket.socket(fileno=...)`` is unsafe for such a descriptor, in two ways:

- It closes the descriptor when it is collected, which an exception such as Ctrl-C can cause at any line.
- After ``socket.setdefaulttimeout``, or under gevent, it makes the socket non-blocking, also for its duplicates and for
  other processes that share it.

The objects of this module do neither. Their methods are those of ``socket.socket``.
"""

from __future__ import annotations

import _socket
import errno
import os
import socket
from typing import Any, Final, Protocol, Self, overload

# With this flag, Python leaves a descriptor's mode alone. macOS and Windows lack it, and call the C library instead.
_KEEP_MODE: Final[int] = getattr(socket, "SOCK_NONBLOCK", 0)

if not _KEEP_MODE:
    from zmesh.base.system.c_sockets import CSocket, OwnedCSocket


class BorrowedSocket(Protocol):
    """The calls that inspect or end a connection. They raise ``OSError``."""

    @property
    def family(self) -> int: ...

    def fileno(self) -> int: ...

    def getsockname(self) -> Any: ...

    def getpeername(self) -> Any: ...

    @overload
    def getsockopt(self, level: int, option: int, /) -> int: ...

    @overload
    def getsockopt(self, level: int, option: int, size: int, /) -> bytes: ...

    def setsockopt(self, level: int, option: int, value: int | bytes, /) -> None: ...

    def shutdown(self, how: int, /) -> None: ...


class DuplicateSocket(BorrowedSocket, Protocol):
    """A borrowed socket with a descriptor of its own, which the caller must close."""

    def close(self) -> None: ...

    def __enter__(self) -> Self: ...

    def __exit__(self, *_: object) -> None: ...


class _Borrowed(_socket.socket):
    __slots__ = ()
    # This replaces the finalizer that would close the descriptor. It is C code, so no signal can interrupt it.
    __del__: Any = _socket.socket.detach


class _Duplicate(_socket.socket):
    __slots__ = ()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def borrow_socket(descriptor: int) -> BorrowedSocket:
    """Wrap a socket's descriptor. The result needs no cleanup. Raises ``OSError`` if the descriptor is no socket.

    This works at the limit of open files too. The number may belong to another socket by the next call, so use
    ``duplicate_socket`` to check a connection and then change it.
    """
    if descriptor < 0:
        raise OSError(errno.EBADF, os.strerror(errno.EBADF))
    if _KEEP_MODE:
        return _Borrowed(type=_KEEP_MODE, fileno=descriptor)
    return CSocket(descriptor)


def duplicate_socket(descriptor: int) -> DuplicateSocket:
    """Duplicate a socket's descriptor. Raises ``OSError`` if it is no socket."""
    # Other files must not be duplicated: closing the duplicate would release this process's POSIX locks on the file.
    borrow_socket(descriptor)
    duplicate = _socket.dup(descriptor)
    try:
        borrow_socket(duplicate)
    except BaseException:
        _socket.close(duplicate)
        raise
    if _KEEP_MODE:
        return _Duplicate(type=_KEEP_MODE, fileno=duplicate)
    return OwnedCSocket(duplicate)
