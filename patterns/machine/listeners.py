"""Two features that libzmq's listening sockets lack: detecting an ipc address in use, and disconnecting a client."""

from __future__ import annotations

import contextlib
import os
import socket
import stat
import threading
import time
import weakref
from collections.abc import Collection, Iterator
from typing import Any, Final

import zmq

from zmesh.base.bounded import BoundedTable
from zmesh.base.process.locks import call_locked
from zmesh.base.system import HAS_UNIX_SOCKETS, lock_file, open_descriptors, register_at_fork, unlock_file
from zmesh.base.system.borrowed_sockets import duplicate_socket
from zmesh.errors import AddressInUse, ConfigurationError

IPC: Final = "ipc://"
# Wait at most this long for the lock on an ipc socket's directory, because another program may never release it.
LOCK_WAIT_S: Final = 1.0
LOCK_POLL_S: Final = 0.005
MAX_OWN_FILES: Final = 1000  # Limits the size of ``_own_files``.


# -- ipc addresses -----------------------------------------------------------------------------------------------------


# This maps each socket file that this process has created to its ZeroMQ socket. ``_has_listener`` uses it to see
# whether the socket is closed. Connecting to the file would not show that reliably, because ZeroMQ closes sockets in
# the background. The keys come from ``_identity``.
_own_files: Final[BoundedTable[tuple[int, int, int], weakref.ref[zmq.Socket[Any]]]] = BoundedTable(MAX_OWN_FILES)
# This lock guards changes of ``_own_files`` and ``_authenticating``.
_lock = threading.RLock()


@contextlib.contextmanager
def claiming(listener: zmq.Socket[Any], endpoint: str) -> Iterator[None]:
    """Check that an ipc ``endpoint`` is free, and lock its directory while the ``with`` block binds the socket.

    Afterwards, the socket's file is private to this user, whatever the umask.

    The check is needed because libzmq deletes any existing file at the path. Only a stale socket file or an empty file
    is safe to delete. Raises ``AddressInUse`` if a server is listening at the path. Raises ``ConfigurationError`` if
    the path holds anything else that must not be deleted.
    """
    path = endpoint.removeprefix(IPC)
    # With "*", ZeroMQ chooses a new path. A name that begins with "@" is abstract, and has no file.
    names_a_file = endpoint.startswith(IPC) and path[:1] not in ("", "*", "@") and "\0" not in path
    if not names_a_file or not HAS_UNIX_SOCKETS:
        yield
        return
    with _directory_lock(os.path.dirname(path) or "."):
        if _has_listener(endpoint, path):
            raise AddressInUse(f"{endpoint} is already in use by another program: stop it, or choose another path")
        yield
        # Some shared file systems have no permissions.
        with contextlib.suppress(OSError):
            os.chmod(path, 0o600)
        with contextlib.suppress(OSError):
            call_locked(_lock, _own_files.put, _identity(os.stat(path)), weakref.ref(listener))


def _identity(status: os.stat_result) -> tuple[int, int, int]:
    # An inode number alone does not identify a file, because file systems reuse those numbers. So add the mtime.
    return status.st_dev, status.st_ino, status.st_mtime_ns


@contextlib.contextmanager
def _directory_lock(directory: str) -> Iterator[None]:
    """Lock a directory, so that two servers cannot bind the same path at once. If locking fails, continue anyway."""
    with contextlib.ExitStack() as held:
        with contextlib.suppress(OSError):
            descriptor = os.open(directory, os.O_RDONLY)
            held.callback(os.close, descriptor)
            held.callback(_unlock, descriptor)
            until = time.monotonic() + LOCK_WAIT_S
            while time.monotonic() < until:
                try:
                    lock_file(descriptor)
                    break
                except BlockingIOError:
                    time.sleep(LOCK_POLL_S)
        yield


def _unlock(descriptor: int) -> None:
    """Release the file lock. Closing the descriptor is not enough, because a forked child may have a copy of it."""
    with contextlib.suppress(OSError):
        unlock_file(descriptor)


def _has_listener(endpoint: str, path: str) -> bool:
    """Whether a server listens at ``path``. Raises ``ConfigurationError`` for a file that must not be replaced."""
    try:
        status = os.stat(path)
    except OSError:
        return False  # Either the file is missing, or the bind will report the error.
    if not stat.S_ISSOCK(status.st_mode):
        if status.st_size or not stat.S_ISREG(status.st_mode):
            raise ConfigurationError(
                f"cannot listen at {endpoint}: {path} exists and is no socket, choose another path"
            )
        return False
    own = _own_files.get(_identity(status))
    if own is not None:
        listener = own()
        if listener is None or listener.closed:
            return False
    with socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        try:
            probe.connect(path)
        except ConnectionRefusedError, FileNotFoundError:
            return False
        except OSError:
            return True  # The listener's backlog is full, or the socket belongs to another user.
    return True


# -- connections of authenticated clients ------------------------------------------------------------------------------

# This maps each socket that authenticates its clients to the endpoints at which it listens.
_authenticating: Final[weakref.WeakKeyDictionary[zmq.Socket[Any], list[str]]] = weakref.WeakKeyDictionary()


def register_listener(listener: zmq.Socket[Any]) -> None:
    """Record a socket's newly bound endpoint for ``disconnect_clients``, if the socket authenticates its clients."""
    if listener.get(zmq.MECHANISM) != zmq.NULL:
        endpoints = call_locked(_lock, lambda: _authenticating.setdefault(listener, []))
        endpoints.append(listener.get_string(zmq.LAST_ENDPOINT))


def disconnect_clients(context: zmq.Context[Any], addresses: Collection[str]) -> None:
    """Disconnect the clients at ``addresses`` from the context's authenticating sockets. This is thread-safe.

    ZeroMQ does not reveal which connection belongs to which client, so every client at those addresses is disconnected.
    All ipc clients are disconnected too. The clients then reconnect and are authenticated again.
    """
    listeners = call_locked(_lock, lambda: list(_authenticating.items()))
    endpoint_lists = [
        bound_at for listener, bound_at in listeners if listener.context is context and not listener.closed
    ]
    endpoints = [endpoint for bound_at in endpoint_lists for endpoint in bound_at]
    if not endpoints or not HAS_UNIX_SOCKETS:
        # Either no socket is listening, or this is Windows, which cannot list a process's sockets.
        return
    hosts = {_host(address) for address in addresses}
    # ZeroMQ cannot close a single accepted connection. So search all of this process's file descriptors for the
    # clients' connections, and shut those down directly.
    for descriptor in open_descriptors():
        with contextlib.suppress(OSError), duplicate_socket(descriptor) as connection:
            if connection.family not in (socket.AF_INET, socket.AF_INET6, socket.AF_UNIX):
                continue
            # For a listening socket, this raises ``OSError``, which skips the socket.
            peer = connection.getpeername()
            if not any(_is_accepted_at(endpoint, connection.getsockname()) for endpoint in endpoints):
                continue
            if connection.family == socket.AF_UNIX or _host(peer[0]) in hosts:
                connection.shutdown(socket.SHUT_RDWR)


def _is_accepted_at(endpoint: str, own_address: Any) -> bool:
    """Whether a connection with the local address ``own_address`` belongs to the listener at ``endpoint``."""
    if isinstance(own_address, str | bytes):
        return IPC + os.fsdecode(own_address).replace("\0", "@", 1) == endpoint
    host, _, port = endpoint.removeprefix("tcp://").rpartition(":")
    own_host, own_port, *_ = own_address
    return port == str(own_port) and _host(host) in ("0.0.0.0", "::", _host(own_host))


def _host(address: str) -> str:
    """Normalize an IP address: remove brackets, the prefix of an IPv6-mapped address, and the zone."""
    return address.strip("[]").removeprefix("::ffff:").partition("%")[0]


def _forget_after_fork() -> None:
    """Forget the parent's sockets, which appear closed in the child although they still listen in the parent."""
    global _lock  # Another thread may have held the lock during the fork.
    _lock = threading.RLock()
    _own_files.clear()
    _authenticating.clear()


register_at_fork(after_in_child=_forget_after_fork)
