"""This process's limit of open files: raising it, recognising that it is near, and listening in spite of it."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

try:
    import resource
except ImportError:  # Windows has no such limit, and ``zmesh.patterns`` also runs there
    resource = None  # type: ignore[assignment]  # it is a module elsewhere

UNLIMITED_FILES: Final = 10_240  # OPEN_MAX of macOS, whose hard limit is infinite, and cannot be the soft one
SPARE_FILES: Final = 8  # a connection of ZeroMQ with its monitor needs several
SAMPLED_FILES: Final = 20  # descriptor numbers, from which the share in use is estimated
ACCEPT_PAUSE_S: Final = 1.0

StreamHandler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


def raise_file_limit() -> None:
    """Raise the limit to the maximum that the system allows. The default is often 1,024, and 256 on macOS."""
    if resource is not None:
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        wanted = UNLIMITED_FILES if hard == resource.RLIM_INFINITY else hard
        if 0 <= soft < wanted:
            with suppress(ValueError, OSError):  # a sandbox may forbid it
                resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def file_limit() -> int:
    """How many files and connections this process may have open."""
    if resource is not None:
        soft = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        if soft >= 0:
            return soft
    return UNLIMITED_FILES


def too_many_files() -> str:
    """The cause and the remedy of every error that comes from the limit."""
    return f"this process has reached its limit of {file_limit()} open files: close some, or raise it with `ulimit -n`"


def is_caused_by_file_limit(error: BaseException | None) -> bool:
    """Whether the error, or one that it was raised from, says that no more files can be opened."""
    while error is not None:
        if getattr(error, "errno", None) in (errno.EMFILE, errno.ENFILE):
            return True
        error = error.__cause__
    return False


def is_near_file_limit(spare: int = SPARE_FILES) -> bool:
    """Whether a connection could fail now for lack of file descriptors. ZeroMQ does not report that cause."""
    opened: list[int] = []
    try:
        while len(opened) < spare:
            opened.append(os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC))
    except OSError as error:
        return is_caused_by_file_limit(error)
    finally:
        for descriptor in opened:
            os.close(descriptor)
    return False


def uses_share_of_files(share: float) -> bool:
    """Whether about this share of the limit is in use, or more. It tests a few descriptors, whatever the limit."""
    limit = file_limit()
    may_be_free = round((1 - share) * SAMPLED_FILES)
    for sample in range(SAMPLED_FILES, 0, -1):  # the system uses the highest numbers last
        try:
            os.get_inheritable(limit * sample // SAMPLED_FILES - 1)
        except OSError:
            may_be_free -= 1
            if may_be_free < 0:
                return False
    return True


class Acceptor:
    """Serves each connection of a listening socket with a new protocol, like an asyncio server. It owns the socket.

    At the limit of open files, it lets connections wait in the backlog. The servers of both event loops keep a CPU busy
    then: asyncio logs a growing flood of errors, and uvloop retries at once if another thread has taken its spare file.
    """

    def __init__(self, listener: socket.socket, protocol: Callable[[], asyncio.BaseProtocol], backlog: int) -> None:
        self._loop = asyncio.get_running_loop()
        self._listener = listener
        self._protocol = protocol
        self._backlog = backlog
        self._pause: asyncio.TimerHandle | None = None
        self._starting: set[asyncio.Task[None]] = set()  # the loop keeps only weak references to tasks
        listener.setblocking(False)
        listener.listen(backlog)
        self._resume()

    @classmethod
    def of_streams(cls, listener: socket.socket, serve: StreamHandler, backlog: int) -> Acceptor:
        """Like ``asyncio.start_server``."""
        return cls(listener, lambda: asyncio.StreamReaderProtocol(asyncio.StreamReader(), serve), backlog)

    def close(self) -> None:
        """Stop listening. Accepted connections stay open."""
        if self._pause is not None:
            self._pause.cancel()
        if self._listener.fileno() >= 0:
            self._loop.remove_reader(self._listener.fileno())
            self._listener.close()

    def _resume(self) -> None:
        self._loop.add_reader(self._listener.fileno(), self._accept)

    def _accept(self) -> None:
        for _ in range(self._backlog):
            try:
                connection, _ = self._listener.accept()
            except (BlockingIOError, ConnectionAbortedError):
                return
            except OSError:
                self._loop.remove_reader(self._listener.fileno())
                self._pause = self._loop.call_later(ACCEPT_PAUSE_S, self._resume)
                return
            task = self._loop.create_task(self._start(connection))
            self._starting.add(task)
            task.add_done_callback(self._starting.discard)

    async def _start(self, connection: socket.socket) -> None:
        if self._listener.fileno() < 0:
            connection.close()
            return
        with suppress(OSError):  # the client has already gone
            await self._loop.connect_accepted_socket(self._protocol, connection)
