"""``SocketLock``: lets threads take turns with a blocking driver's sockets, and sleep without holding them."""

from __future__ import annotations

import socket
import threading
import weakref
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from typing import Final

from zmesh.base.system import wait_readable

_DRAIN_BYTES: Final = 4096  # One read discards up to this many wakeup bytes.

Condition = Callable[[], object]


class SocketLock:
    """A reentrant lock for the sockets. ZeroMQ aborts the process if two threads use a socket at the same time.

    A call that waits for messages holds the lock in a ``with`` block, and calls ``sleep`` when the sockets are empty.
    That releases the lock, like the ``wait`` of a condition variable. The first thread to sleep is the *leader*, which
    polls ZeroMQ's descriptors. Any others are *followers*, and one of them takes over when the leader's call ends.

    Meanwhile, another thread may use the sockets. It may receive what a sleeper waits for. And because the descriptors
    are edge-triggered, even a send can consume the signal of a message that has arrived. So each release of the lock
    tests the sleepers' conditions, and wakes those that have something to do.

    A short call uses ``try_acquire`` and ``release``, and falls back to ``acquire`` if the lock is taken.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()
        # A thread holds the turnstile while it waits for the lock, so the thread that gives way cannot overtake it.
        self._turnstile = threading.RLock()
        self._waiting_threads: set[int] = set()
        # This is the id of the thread that is inside a ``with`` block of this lock. It is 0 if no thread is.
        self._owner = 0
        self._nesting_depth = 0
        # This becomes true when a thread first gives way to another, and stays true.
        self.is_shared = False

        self.has_leader = False
        # The leader must wake up once either condition is true. This is None after it has been woken.
        self._leader_conditions: tuple[Condition, Condition] | None = None
        # Each follower blocks on a lock of its own. Its condition is None after it has been woken.
        self._followers: dict[threading.Lock, Condition | None] = {}
        self._interrupter: _Interrupter | None = None
        self._is_closed = False
        self._before_release: weakref.WeakMethod[Callable[[], None]] | None = None

        # ``try_acquire`` and ``release`` are six times faster than a ``with`` block, but do not set ``_owner``. Use
        # them only for short critical sections that never call ``sleep`` or ``give_way``.
        self.try_acquire = partial(self._lock.acquire, False)
        # This is ``_notify_and_release`` while anybody has to be notified.
        self.release: Callable[[], None] = self._lock.release

    # -- taking turns --------------------------------------------------------------------------------------------------

    def __enter__(self) -> None:
        if not self.try_acquire():
            self.acquire()
        self._owner = threading.get_ident()
        self._nesting_depth += 1

    def __exit__(self, *error: object) -> None:
        if self._owner != threading.get_ident():
            # There is nothing to release: Ctrl-C kept ``sleep`` or ``give_way`` from reacquiring the lock.
            return
        self._nesting_depth -= 1
        if not self._nesting_depth:
            self._owner = 0
        self.release()

    def acquire(self) -> None:
        """Ask the thread that holds the lock to give way, and wait for the lock."""
        thread = threading.get_ident()
        self._waiting_threads.add(thread)
        try:
            with self._turnstile:
                self._lock.acquire()
        finally:
            self._waiting_threads.discard(thread)

    def give_way(self) -> None:
        """Let a waiting thread have its turn. This does nothing inside nested ``with`` blocks."""
        if self._waiting_threads and self._nesting_depth == 1:
            self.is_shared = True
            self.__exit__()
            self.acquire()
            self._owner = threading.get_ident()
            self._nesting_depth = 1

    @property
    def has_sleepers(self) -> bool:
        return self.has_leader or bool(self._followers)

    @property
    def is_used_by_another_thread(self) -> bool:
        return self._owner not in (0, threading.get_ident()) or self.has_sleepers or bool(self._waiting_threads)

    # -- sleeping and waking -------------------------------------------------------------------------------------------

    def sleep(
        self, descriptors: Collection[int], timeout_s: float, is_done: Condition, has_work: Condition
    ) -> Collection[int]:
        """Release the lock until a descriptor is readable or the time is up, and return the readable descriptors.

        The caller's last use of each socket must have found it empty. Another thread ends the sleep if it makes
        ``is_done()`` true. It ends the leader's sleep also if it makes ``has_work()`` true. The call may return early.

        Inside nested ``with`` blocks, the thread keeps the lock, and nothing ends its sleep early.
        """
        if self._nesting_depth > 1:
            return wait_readable(descriptors, timeout_s)
        if self.has_leader:
            self._follow(timeout_s, is_done)
            return ()
        interrupter = self._interrupter
        if interrupter is None:
            # If the process has no descriptors left, other threads have to wait for the timeout.
            with suppress(OSError):
                self._interrupter = _Interrupter()
                return ()  # The caller must check its condition again, because ``interrupt`` had no effect until now.
            descriptors = tuple(descriptors)
        else:
            descriptors = (*descriptors, interrupter.descriptor)

        thread = self._owner
        try:
            self.has_leader = True
            if self._followers:
                self._wake_followers()
            self._leader_conditions = (is_done, has_work)
            self.release = self._notify_and_release
            self._owner = self._nesting_depth = 0
            self._lock.release()
            readable = wait_readable(descriptors, timeout_s)
        finally:
            self._leader_conditions = None
            try:
                self._reacquire(thread)
            finally:
                self.has_leader = False
        if interrupter is not None and interrupter.descriptor in readable:
            interrupter.clear()
        return readable

    def _follow(self, timeout_s: float, is_done: Condition) -> None:
        thread = self._owner
        blocker = threading.Lock()
        blocker.acquire()
        try:
            self._followers[blocker] = is_done
            self.__exit__()
            blocker.acquire(timeout=timeout_s)
        finally:
            try:
                self._reacquire(thread)
            finally:
                self._followers.pop(blocker, None)

    def _reacquire(self, thread: int) -> None:
        if self._owner == thread:  # Ctrl-C came before the lock was released.
            return
        if not self.try_acquire():
            self.acquire()
        self._owner = thread
        self._nesting_depth = 1

    def interrupt(self) -> None:
        """End the leader's current or next sleep. Any thread or signal handler may call this, without the lock."""
        if self._interrupter is not None:
            self._interrupter.set()

    def call_before_release(self, method: Callable[[], None]) -> None:
        """Register a bound method to be called before each release, except for the leader's. It is held weakly."""
        self._before_release = weakref.WeakMethod(method)
        self.release = self._notify_and_release

    def _notify_and_release(self) -> None:
        try:
            # The callback comes first, because it may use the sockets too.
            callback = None if self._before_release is None else self._before_release()
            if callback is not None:
                callback()
            conditions = self._leader_conditions
            if conditions is not None:
                is_done, has_work = conditions
                if is_done() or has_work():
                    self._leader_conditions = None
                    self.interrupt()
            if self._followers:
                self._wake_followers()
            elif not self.has_leader and callback is None:
                self.release = self._lock.release
            if self._is_closed and not self.has_leader and self._interrupter is not None:
                self._interrupter.close()
        finally:
            self._lock.release()

    def _wake_followers(self) -> None:
        """Wake the followers that are done, and one that can take over if there is no leader."""
        needs_leader = not self.has_leader
        for blocker, is_done in self._followers.copy().items():
            if is_done is None:
                needs_leader = False
            elif needs_leader or is_done():
                needs_leader = False
                self._followers[blocker] = None
                blocker.release()

    # -- closing -------------------------------------------------------------------------------------------------------

    def close(self) -> None:
        """Free the descriptors as soon as the leader no longer polls them. The caller holds the lock."""
        self._is_closed = True
        self.release = self._notify_and_release

    def close_after_fork(self) -> None:
        """Free a forked child's copies of the descriptors."""
        if self._interrupter is not None:
            self._interrupter.close_after_fork()


class _Interrupter:
    """A socket pair that ends a poll from another thread."""

    def __init__(self) -> None:
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self._writer.setblocking(False)
        self.descriptor = self._reader.fileno()
        # Without this lock, ``set`` could write to a descriptor that has just been closed and reused. It is reentrant
        # for the sake of signal handlers.
        self._writer_lock = threading.RLock()

    def set(self) -> None:
        # Sending fails if the pair is closed, or so full that it is readable anyway.
        with self._writer_lock, suppress(OSError):
            self._writer.send(b"\0")

    def clear(self) -> None:
        with suppress(OSError):
            self._reader.recv(_DRAIN_BYTES)

    def close(self) -> None:
        with self._writer_lock:
            self._reader.close()
            self._writer.close()

    def close_after_fork(self) -> None:
        self._writer_lock = threading.RLock()  # A thread of the parent may have held the old one.
        self.close()
