"""The types of ``zmesh.base.system``, and the code that all systems share."""

from __future__ import annotations

import errno
import selectors
import socket
import time
from contextlib import suppress
from typing import Any, Final, NamedTuple, Protocol

# The monotonic clock advances in steps of this size: 16 ms on Windows, and at most a microsecond elsewhere.
CLOCK_TICK_S: Final = time.get_clock_info("monotonic").resolution

# -- waiting for descriptors -------------------------------------------------------------------------------------------

READABLE: Final = 0x1  # This equals EPOLLIN.
WRITABLE: Final = 0x4  # This equals EPOLLOUT.


class Poll(Protocol):
    """A level-triggered poll with the methods of epoll. A descriptor is unregistered before it is closed."""

    def register(self, descriptor: int, events: int, /) -> None: ...

    def unregister(self, descriptor: int, /) -> None: ...

    def poll(self, timeout_s: float, max_events: int, /) -> list[tuple[int, int]]:
        """The ready descriptors with their events. A negative timeout waits for ever."""

    def close(self) -> None: ...


class SelectorPoll:
    """Implements ``Poll`` with a selector, on systems that have no epoll."""

    def __init__(self, selector: selectors.BaseSelector) -> None:
        self._selector = selector

    def register(self, descriptor: int, events: int) -> None:
        wanted = 0
        if events & READABLE:
            wanted |= selectors.EVENT_READ
        if events & WRITABLE:
            wanted |= selectors.EVENT_WRITE
        if wanted:  # a selector refuses to watch for nothing
            self._selector.register(descriptor, wanted)

    def unregister(self, descriptor: int) -> None:
        # A descriptor that was registered without any events is not in the selector.
        with suppress(KeyError):
            self._selector.unregister(descriptor)

    def poll(self, timeout_s: float, max_events: int) -> list[tuple[int, int]]:
        # Return all ready descriptors. A selector does not rotate them, so a limit would starve the last ones.
        ready: dict[int, int] = {}
        for key, events in self._selector.select(None if timeout_s < 0 else timeout_s):
            found = ready.get(key.fd, 0)  # kqueue reports each direction by itself
            if events & selectors.EVENT_READ:
                found |= READABLE
            if events & selectors.EVENT_WRITE:
                found |= WRITABLE
            ready[key.fd] = found
        return list(ready.items())

    def close(self) -> None:
        self._selector.close()


# -- TCP ---------------------------------------------------------------------------------------------------------------


def set_option(connection: Any, level: int, option: int | None, value: int) -> None:
    """Set a socket option, and ignore failures. ``option`` is None if this system does not have it.

    macOS refuses all options once the peer has reset the connection. The next read or write reports that reset.
    """
    if option is not None:
        with suppress(OSError):
            connection.setsockopt(level, option, value)


def set_no_delay(connection: Any) -> None:
    """Disable Nagle's algorithm. ``connection`` is a socket, or asyncio's wrapper of one."""
    set_option(connection, socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def keep_alive(connection: Any, idle_s: int = 60, interval_s: int = 10, probes: int = 3) -> None:
    """Probe a silent connection, and end it if the peer has vanished. The defaults are those of ZeroMQ's sockets."""
    set_option(connection, socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    # macOS has this option under the name TCP_KEEPALIVE.
    idle_option = getattr(socket, "TCP_KEEPIDLE", getattr(socket, "TCP_KEEPALIVE", None))
    set_option(connection, socket.IPPROTO_TCP, idle_option, idle_s)
    set_option(connection, socket.IPPROTO_TCP, getattr(socket, "TCP_KEEPINTVL", None), interval_s)
    set_option(connection, socket.IPPROTO_TCP, getattr(socket, "TCP_KEEPCNT", None), probes)


class TcpCounters(NamedTuple):
    """What the kernel has counted on one TCP connection."""

    received_bytes: int
    sent_bytes: int  # The peer has acknowledged these bytes. macOS counts them when they are first transmitted.
    has_send_queue: bool  # More than one segment is unsent or unacknowledged.
    # For how long the peer's system has answered nothing, despite retransmissions or probes. Only Linux reports this.
    unanswered_s: float = 0.0
    # Whether any data at all is unsent or unacknowledged.
    has_unacknowledged: bool = False
    # Whether the peer has closed the connection, even if there is unread data.
    has_hung_up: bool = False


# -- files -------------------------------------------------------------------------------------------------------------

# Each SQLite connection that writes needs this pragma in addition to ``synchronous``, because the fsync of macOS leaves
# data in the drive's cache. The pragma changes nothing where fsync is a full sync.
SQLITE_FULL_SYNC: Final = "PRAGMA fullfsync = ON"


class FileAccess(NamedTuple):
    """Who besides this user can use a file or directory. Administrators do not count."""

    other_owner: str  # The owner's name, or "" if the file belongs to this user.
    is_private: bool
    can_others_write: bool
    permissions: str  # Messages show this text, such as "mode 0644".


class DiskSpace(NamedTuple):
    """The size of a disk, and the space that this user may still fill."""

    total_bytes: int
    free_bytes: int


# -- standard input ----------------------------------------------------------------------------------------------------

INPUT_READ_BYTES: Final = 65536


class InputReader(Protocol):
    """Reads standard input on one thread, until another thread stops it."""

    def read(self) -> bytes | None:
        """Wait for the next bytes. Returns ``b""`` at the end of the input, and None after ``stop``."""

    def stop(self) -> None: ...

    def close(self) -> None:
        """Call this after ``stop``, once ``read`` has returned."""


# -- restricted processes ----------------------------------------------------------------------------------------------

# A sandbox refuses a socket with one of these errors.
DENIED_ERRORS: Final = (errno.EAFNOSUPPORT, errno.EPERM, errno.EACCES)


class MissingRight(OSError):
    """A sandbox or a limit denies something to this process. The message names it, and has the remedy."""

    @classmethod
    def to_family(cls, number: int | None, family: str, purpose: str = "") -> MissingRight:
        remedy = f"allow that address family (RestrictAddressFamilies={family} in a systemd unit)"
        return cls(number, f"this process cannot open an {family} socket{purpose}: {remedy}")

    def __str__(self) -> str:
        return str(self.strerror)


def open_socket(family: socket.AddressFamily, kind: int = socket.SOCK_STREAM) -> socket.socket:
    """Create a socket. Raises ``OSError``, which is a ``MissingRight`` if the address family is denied."""
    try:
        return socket.socket(family, kind)
    except OSError as error:
        if error.errno in DENIED_ERRORS:
            raise MissingRight.to_family(error.errno, family.name) from None
        raise
