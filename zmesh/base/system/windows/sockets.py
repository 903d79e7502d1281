"""Polling, listeners and private sockets on Windows. A socket's descriptor is its Winsock handle.

``posix.py`` documents the public functions that both systems have.
"""

from __future__ import annotations

import sys

assert sys.platform == "win32"

import ctypes
import errno
import math
import os
import select
import selectors
import socket
import struct
import time
from array import array
from collections.abc import Callable, Collection, Iterable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from zmesh.base.interpreter.patches import add_socket_methods
from zmesh.base.system.common import Poll, SelectorPoll, set_option
from zmesh.base.system.windows.api import check, ws2_32
from zmesh.base.system.windows.files import lock_file, open_private, remove_file, unlock_file
from zmesh.base.system.windows.loopback import HOST, SECRET_BYTES, LoopbackClient, LoopbackListener
from zmesh.base.system.windows.security import file_access
from zmesh.base.system.windows.socket_watcher import SocketWatcher

if TYPE_CHECKING:
    import asyncio

# -- waiting for sockets -----------------------------------------------------------------------------------------------

_POINTER_TYPECODE: Final = "Q" if struct.calcsize("P") == 8 else "I"
_MAX_WAIT_S: Final = 86_400
_MAX_SELECT_SOCKETS: Final = 512
_WSAENOTSOCK: Final = 10038
# The fields are the socket, the requested events and the returned events. "0P" pads to the alignment of a pointer.
_WSAPOLLFD: Final = struct.Struct("Phh0P")
_POLLRDNORM: Final = 0x100
_POLLERR_OR_POLLHUP: Final = 0x1 | 0x2


class _SocketSet:
    """An ``fd_set`` of any size. On Windows, that is a count followed by the handles."""

    def __init__(self, descriptors: Collection[int]) -> None:
        self._words = array(_POINTER_TYPECODE, (len(descriptors), *descriptors))
        address, _ = self._words.buffer_info()
        # Winsock requires NULL instead of an empty set.
        self.pointer = ctypes.c_void_p(address if descriptors else None)

    def members(self) -> list[int]:
        count = self._words[0]
        return self._words[1 : 1 + count].tolist()


def _select(readers: Collection[int], writers: Collection[int], timeout_s: float | None) -> tuple[list[int], list[int]]:
    """Like ``select.select``, without its limit of 512 sockets. A socket that failed to connect counts as writable."""
    readable = _SocketSet(readers)
    writable = _SocketSet(writers)
    failed = _SocketSet(writers)
    timeval = None
    if timeout_s is not None:
        timeout_ms = math.ceil(min(timeout_s, _MAX_WAIT_S) * 1000)
        seconds, microseconds = divmod(timeout_ms * 1000, 1_000_000)
        timeval = struct.pack("ll", seconds, microseconds)
    check(ws2_32.select(0, readable.pointer, writable.pointer, failed.pointer, timeval) >= 0)
    return readable.members(), writable.members() + failed.members()


class _Selector(selectors.SelectSelector):
    """A selector for any number of sockets. At least one must be registered."""

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        keys = self.get_map()
        readers = [key.fd for key in keys.values() if key.events & selectors.EVENT_READ]
        writers = [key.fd for key in keys.values() if key.events & selectors.EVENT_WRITE]
        readable, writable = _select(readers, writers, timeout)
        ready = [(keys[descriptor], selectors.EVENT_READ) for descriptor in readable]
        return ready + [(keys[descriptor], selectors.EVENT_WRITE) for descriptor in writable]


def new_poll() -> Poll:
    return SelectorPoll(_Selector())


def is_any_readable(descriptors: Iterable[int]) -> bool:
    readers = list(descriptors)
    if not readers:
        return False
    readable, _ = _select(readers, (), 0)
    return bool(readable)


def wait_readable(descriptors: Collection[int], timeout_s: float) -> Collection[int]:
    if not descriptors:
        time.sleep(timeout_s)
        return []
    try:
        # Only Python's own function is patched by gevent.
        if len(descriptors) <= _MAX_SELECT_SOCKETS:
            return select.select(list(descriptors), (), (), timeout_s)[0]
        return _select(descriptors, (), timeout_s)[0]
    except OSError as error:
        if error.winerror != _WSAENOTSOCK:
            raise
        return []


def has_hung_up(descriptor: int) -> bool:
    entry = ctypes.create_string_buffer(_WSAPOLLFD.pack(descriptor, _POLLRDNORM, 0))
    if ws2_32.WSAPoll(entry, 1, 0) <= 0:
        return False
    _, _, events = _WSAPOLLFD.unpack_from(entry)
    return bool(events & _POLLERR_OR_POLLHUP)


def watch_sockets(loop: asyncio.AbstractEventLoop) -> None:
    import asyncio

    # The default event loop of Windows only inherits the abstract ``add_reader``, which raises an error.
    is_unimplemented = getattr(loop.add_reader, "__func__", None) is asyncio.AbstractEventLoop.add_reader
    if is_unimplemented:
        add_socket_methods(loop, SocketWatcher(loop, _select))


# -- TCP ---------------------------------------------------------------------------------------------------------------

CONNECT_IN_PROGRESS: Final = errno.EWOULDBLOCK
# Windows denies access to a port that another socket has exclusively, or that Hyper-V has reserved.
PORT_TAKEN_ERRORS: Final = (errno.EADDRINUSE, errno.EACCES)
# Windows has no SIGPIPE, so ``send`` needs no flag against it.
NO_SIGPIPE: Final = 0
# The flag stands for Linux's TCP_USER_TIMEOUT. ``limit_unacknowledged`` uses TCP_MAXRT as a substitute.
CAN_LIMIT_UNACKNOWLEDGED: Final = False
DISCOVERY_ADVICE: Final = "allow Python through Windows Firewall, and set this network's profile to Private"
ADDRESS_COMMAND: Final = "`ipconfig`"
_TCP_MAXRT: Final = 5  # This option of ws2ipdef.h takes seconds.


def limit_unacknowledged(connection: Any, timeout_ms: int) -> None:
    set_option(connection, socket.IPPROTO_TCP, _TCP_MAXRT, math.ceil(timeout_ms / 1000))


def bind_detects_overlap() -> bool:
    return True


def listen_exclusively(address: tuple[Any, ...], family: int, backlog: int, is_dual_stack: bool) -> socket.socket:
    with ExitStack() as on_failure:
        listener = on_failure.enter_context(socket.socket(family))
        # Without this option, another program could bind a more specific address, and take the connections.
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_EXCLUSIVEADDRUSE, 1)
        if is_dual_stack:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        listener.bind(address)
        listener.listen(backlog)
        on_failure.pop_all()
    return listener


# -- private sockets ---------------------------------------------------------------------------------------------------
# A private socket connects only processes of one user. In place of a Unix socket, Windows uses TCP over loopback.
# At the socket's path, the listener keeps a private file with its loopback port and its secret. It locks that file, so
# that clients need not try the port of a dead node: Windows takes seconds to report a refused connection.

_PORT_AND_SECRET: Final = struct.Struct(f"!H{SECRET_BYTES}s")


def bind_privately(path: Path) -> socket.socket:
    remove_file(path)  # A killed process may have left the file, which would keep its old ACL.
    with ExitStack() as on_failure:
        listening = listen_exclusively((HOST, 0), socket.AF_INET, socket.SOMAXCONN, is_dual_stack=False)
        listener = on_failure.enter_context(LoopbackListener(listening))
        _, port = listener.getsockname()
        descriptor = open_private(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
        listener.on_close.callback(os.close, descriptor)
        os.write(descriptor, _PORT_AND_SECRET.pack(port, listener.secret))
        lock_file(descriptor, waits=True)
        listener.on_close.callback(unlock_file, descriptor)
        on_failure.pop_all()
    return listener


def private_socket() -> socket.socket:
    return LoopbackClient()


def connect_privately(connection: socket.socket, path: Path) -> None:
    assert isinstance(connection, LoopbackClient)
    with open(open_private(path, os.O_RDONLY), "rb") as file:
        access = file_access(file.fileno(), os.fstat(file.fileno()))
        if access.other_owner or not access.is_private:
            raise PermissionError(errno.EACCES, "the socket's secret is not private to this user", str(path))
        content = file.read() if _is_locked(file.fileno()) else b""
    if len(content) != _PORT_AND_SECRET.size:
        raise ConnectionRefusedError(errno.ECONNREFUSED, "nobody listens at this path", str(path))
    connection.dial(*_PORT_AND_SECRET.unpack(content))


def _is_locked(descriptor: int) -> bool:
    with suppress(BlockingIOError):
        lock_file(descriptor, is_shared=True)
        unlock_file(descriptor)
        return False
    return True


async def authenticate(listener: socket.socket, connection: socket.socket) -> None:
    if isinstance(listener, LoopbackListener):
        await listener.authenticate(connection)


def is_of_this_user(connection: Any) -> bool:
    return True  # The handshake lets no data pass to or from another user.


def is_unresponsive(error: OSError, pid: int) -> bool:
    return isinstance(error, TimeoutError | BlockingIOError)


def private_transport_factory(loop: asyncio.AbstractEventLoop) -> Callable[..., Any]:
    return loop.create_connection
