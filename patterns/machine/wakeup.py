"""A file descriptor that lets the user's own event loop wait until a synchronous client or server has work to do."""

from __future__ import annotations

import math
import socket
import threading
import time
from typing import Final

from zmesh.base.process.locks import call_locked
from zmesh.base.system import wait_readable
from zmesh.base.system.restrictions import explaining_restrictions
from zmesh.patterns.machine.interruptions import suppress_system_errors

# The poll timeout is capped, because it must fit into a C integer.
MAX_POLL_S: Final = 3600.0
_NOTHING_WATCHED: Final = ((), math.inf)  # There are no descriptors, and no deadline.
_DRAIN_BYTES: Final = 4096  # One read discards up to this many wakeup bytes.


class WakeupDescriptor:
    """A level-triggered file descriptor that becomes readable when a ZeroMQ socket signals or a deadline passes.

    ZeroMQ's own descriptors are edge-triggered, and change when a pattern reconnects. The user therefore gets one end
    of a socket pair instead. A background thread polls ZeroMQ's descriptors, without using the sockets, and writes a
    byte to the pair to wake the user. A byte in the other direction tells the thread that the descriptors or the
    deadline have changed.
    """

    def __init__(self) -> None:
        self._user_end, self._thread_end = socket.socketpair()
        self._user_end.setblocking(False)
        self._lock = threading.RLock()
        # The thread waits for these descriptors, until this deadline.
        self._watched: tuple[tuple[int, ...], float] = _NOTHING_WATCHED
        # An interruption can come between a system call and its record. So ``_announced`` and ``_is_set`` are set
        # only after the byte was sent, and ``_may_be_set`` before.
        self._announced: tuple[tuple[int, ...], float] | None = None
        self._is_set = False
        self._may_be_set = False
        self._is_closed = False
        self._polling_lock = threading.RLock()  # The thread holds this for as long as it uses the descriptors.
        self._thread = threading.Thread(target=self._run_locked, name="zmesh-patterns-wakeup", daemon=True)
        with explaining_restrictions():
            self._thread.start()

    def fileno(self) -> int:
        return self._user_end.fileno()

    def set(self) -> None:
        """Make the descriptor readable."""
        call_locked(self._lock, self._set)

    def _set(self) -> None:
        with suppress_system_errors():
            self._announced = None
            self._watched = _NOTHING_WATCHED
            if not self._is_set:
                self._may_be_set = True
                self._thread_end.send(b"\0")
                self._is_set = True

    def clear_until(self, descriptors: tuple[int, ...], deadline: float) -> None:
        """Make the descriptor unreadable until one of ``descriptors`` is readable, or the deadline has passed."""
        call_locked(self._lock, self._clear_until, descriptors, deadline)

    def _clear_until(self, descriptors: tuple[int, ...], deadline: float) -> None:
        with suppress_system_errors():
            watched = (descriptors, deadline)
            if self._announced != watched:
                self._announced = None
                self._watched = watched
                self._user_end.send(b"\0")
                self._announced = watched
            if self._may_be_set:
                self._is_set = False
                self._user_end.recv(_DRAIN_BYTES)
                self._may_be_set = False

    def close(self) -> None:
        self._is_closed = True
        with suppress_system_errors():
            self._user_end.send(b"\0")
        # The garbage collector may call ``close`` on any thread. ``join`` would fail on the polling thread, and would
        # register a thread that ``threading`` does not know.
        if self._thread.is_alive():
            call_locked(self._polling_lock, lambda: None)
        self._user_end.close()
        self._thread_end.close()

    def _run_locked(self) -> None:
        with self._polling_lock:
            self._run()

    def _run(self) -> None:
        own = self._thread_end.fileno()
        while not self._is_closed:
            descriptors, deadline = self._watched
            wait_s = min(max(deadline - time.monotonic(), 0.0), MAX_POLL_S)
            # If another thread has just closed a socket, the resulting spurious wakeup is harmless.
            with suppress_system_errors():
                if own in wait_readable((own, *descriptors), wait_s):
                    # The descriptors or the deadline have changed, or ``close`` was called.
                    self._thread_end.recv(_DRAIN_BYTES)
                    continue
            self.set()
