"""Limits the memory used by messages that arrive while the user's program is busy with other work.

ZeroMQ's own limit, ``RCVHWM``, counts messages instead of bytes. It also exposes a bug that lets a peer abort the
process (libzmq #3937). So ZeroMQ's queues are left unbounded, and a background thread empties them into size-limited
backlogs.

That thread normally sends no heartbeats, so a hung program falls silent, and its peers notice. Only in the hub pattern
does it send them, because a hub and its peers must not look dead while they are busy.
"""

from __future__ import annotations

import atexit
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import zmq

from zmesh.base.process.locks import call_locked
from zmesh.base.system import register_at_fork
from zmesh.errors import MessageTooLarge
from zmesh.patterns.machine.frames import NOBLOCK

DRAIN_INTERVAL_S: Final = 0.1
# Draining one socket stops after this long, so that a flood cannot starve other sockets or the user's next call.
MAX_DRAIN_S: Final = 0.5
# Draining checks the limit and the clock after this many bytes.
FILL_STEP_BYTES: Final = 128 * 1024
FRAME_OVERHEAD_BYTES: Final = 64  # This is Python's memory overhead per frame.
FRAME_HEADER_BYTES: Final = 2  # ZMTP puts at least this much before each frame.


def held_bytes(message: Sequence[bytes]) -> int:
    """Estimate the memory that a buffered message uses."""
    return sum(map(len, message)) + FRAME_OVERHEAD_BYTES * len(message)


class BacklogOverflow(Exception):
    """Tells the driver that messages were dropped at this point of the stream. Users never see this exception."""

    def __init__(self, messages: int, limit_bytes: float) -> None:
        super().__init__(messages, limit_bytes)
        self.messages = messages
        self.limit_bytes = limit_bytes


class Backlog:
    """A size-limited buffer of received messages. On overflow, it drops the oldest messages, but never the newest."""

    def __init__(
        self, limit_bytes: float, on_drop: Callable[[list[bytes] | MessageTooLarge], None] | None = None
    ) -> None:
        self.limit_bytes = limit_bytes
        self._on_drop = on_drop
        self._entries: deque[tuple[list[bytes] | MessageTooLarge, int]] = deque()  # (message, size in bytes)
        self.size_bytes = 0
        self._dropped = 0

    def __bool__(self) -> bool:
        return bool(self._entries)

    def fill(self, receive: Callable[[int], list[bytes]]) -> bool:
        """Move a socket's waiting messages into the backlog. Returns whether the backlog is non-empty."""
        until = time.monotonic() + MAX_DRAIN_S
        has_more = True
        while has_more and time.monotonic() < until:
            has_more = self.read(receive, FILL_STEP_BYTES)
            self.trim()
        return bool(self._entries)

    def read(self, receive: Callable[[int], list[bytes]], step_bytes: float) -> bool:
        """Receive about ``step_bytes`` of messages, regardless of the limit. Returns whether more may be waiting."""
        append = self._entries.append
        until_bytes = self.size_bytes + step_bytes
        while self.size_bytes < until_bytes:
            try:
                message = receive(NOBLOCK)
            except zmq.Again:
                return False
            except MessageTooLarge as error:
                self.size_bytes += FRAME_OVERHEAD_BYTES
                # The traceback would keep the large message in memory.
                append((error.with_traceback(None), FRAME_OVERHEAD_BYTES))
            else:
                # This loop is twice as fast as ``held_bytes``, and a proxy that is behind passes every message here.
                size = 0
                for frame in message:
                    size += len(frame) + FRAME_OVERHEAD_BYTES
                self.size_bytes += size
                append((message, size))
        return True

    def trim(self) -> int:
        """Drop the oldest messages that exceed the limit, and return their size in bytes."""
        former_bytes = self.size_bytes
        while self.size_bytes > self.limit_bytes and len(self._entries) > 1:
            if self._on_drop is not None:
                self._on_drop(self._entries[0][0])
            self.size_bytes -= self._entries[0][1]
            self._dropped += 1
            self._entries.popleft()
        return former_bytes - self.size_bytes

    def memory_per_wire_byte(self) -> float:
        """Return the ratio of memory to network traffic, for average messages with as many frames as the newest one."""
        newest, _ = self._entries[-1]
        frames = len(self._entries) * (len(newest) if isinstance(newest, list) else 1)
        payload_bytes = max(self.size_bytes - frames * FRAME_OVERHEAD_BYTES, 0)
        return self.size_bytes / (payload_bytes + frames * FRAME_HEADER_BYTES)

    def count_dropped_frames(self, frames: int) -> None:
        """Count frames that were dropped unread, as messages like the newest one. The backlog must not be empty."""
        newest, _ = self._entries[-1]
        self._dropped += math.ceil(frames / len(newest)) if isinstance(newest, list) else frames

    def pop(self) -> list[bytes]:
        """Remove and return the oldest message.

        If messages were dropped at this position, raise ``BacklogOverflow`` or ``MessageTooLarge`` instead.
        """
        if self._dropped:
            dropped = self._dropped
            self._dropped = 0
            raise BacklogOverflow(dropped, self.limit_bytes)
        entry, size = self._entries.popleft()
        self.size_bytes -= size
        if isinstance(entry, MessageTooLarge):
            raise entry
        return entry


THREAD_NAME: Final = "zmesh-patterns-drain"


class DrainThread:
    """Calls each registered function every ``DRAIN_INTERVAL_S``. The thread exits when no function is left."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forget all functions and the thread. A forked child must call this."""
        # The lock is reentrant, because the garbage collector may call ``remove`` at any point.
        self._lock = threading.RLock()
        self._drains: dict[Callable[[], None], None] = {}
        # This holds the running thread, and the event that stops it.
        self._running: tuple[threading.Thread, threading.Event] | None = None

    @property
    def is_current(self) -> bool:
        """Whether the caller is running on the drain thread."""
        # A finalizer may ask on a thread that ``threading`` does not know, which ``current_thread`` would list forever.
        ident = threading.get_ident()
        return any(thread.ident == ident and thread.name == THREAD_NAME for thread in threading.enumerate())

    def add(self, drain: Callable[[], None]) -> None:
        call_locked(self._lock, self._add, drain)

    def _add(self, drain: Callable[[], None]) -> None:
        self._drains[drain] = None
        if self._running is None:
            stop = threading.Event()
            thread = threading.Thread(target=self._run, args=(stop,), name=THREAD_NAME, daemon=True)
            # Starting fails at interpreter exit, or at the thread limit. The next call tries again.
            with suppress(RuntimeError):
                thread.start()
                self._running = (thread, stop)

    def remove(self, drain: Callable[[], None], *, waits: bool = True) -> None:
        """Unregister a function. If it was the last one, stop the thread, and join the thread if ``waits`` is true."""
        thread = call_locked(self._lock, self._remove, drain)
        if thread is not None and waits:
            thread.join()

    def _remove(self, drain: Callable[[], None]) -> threading.Thread | None:
        self._drains.pop(drain, None)
        return None if self._drains else self._signal_stop()

    def stop(self) -> None:
        thread = self._signal_stop()
        if thread is not None:
            thread.join()

    def _signal_stop(self) -> threading.Thread | None:
        running = self._running
        self._running = None
        if running is None:
            return None
        thread, stop = running
        stop.set()
        return thread

    def _run(self, stop: threading.Event) -> None:
        while not stop.wait(DRAIN_INTERVAL_S):
            self._drain_all()

    def _drain_all(self) -> None:
        """Call each function once. No reference to one survives this call, so its owner can be garbage-collected."""
        for drain in self._drains.copy():
            # Draining fails if the user has terminated the context. The user's next call reports that error.
            with suppress(zmq.ZMQError):
                drain()


drain_thread: Final = DrainThread()
# Stop the thread at exit, before the interpreter destroys the sockets that the thread reads.
atexit.register(drain_thread.stop)
register_at_fork(after_in_child=drain_thread.reset)
