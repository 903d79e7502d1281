"""``SocketLock``: lets threads take turns with a blocking driver's sockets, and sleep without holding them."""

from __future__ import annotations

import socket
import threading
import weakref
from collections.abc import Callable, Collection
from functools import partial
from typing import Final, TypeVar, TypeVarTuple

from zmesh.base.process.locks import call_locked, release_if_held
from zmesh.base.system import register_at_fork, wait_readable
from zmesh.patterns.machine.interruptions import suppress_system_errors, uninterrupted

_DRAIN_BYTES: Final = 4096  # One read discards up to this many wakeup bytes.

Condition = Callable[[], object]
Arguments = TypeVarTuple("Arguments")
Result = TypeVar("Result")


class SocketLock:
    """A reentrant lock for the sockets. ZeroMQ aborts the process if two threads use a socket at the same time.

    A call that waits for messages holds the lock through ``call``, and calls ``sleep`` when the sockets are empty.
    That releases the lock, like the ``wait`` of a condition variable. The first thread to sleep is the *leader*, which
    polls ZeroMQ's descriptors. Any others are *followers*, and one of them takes over when the leader's call ends.

    Meanwhile, another thread may use the sockets. It may receive what a sleeper waits for. And because the descriptors
    are edge-triggered, even a send can consume the signal of a message that has arrived. So each release of the lock
    tests the sleepers' conditions, and wakes those that have something to do.

    The lock is no context manager: ``call`` follows the rules of ``zmesh.base.process.locks`` to survive Ctrl-C.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()
        # A thread holds the turnstile while it waits for the lock, so the thread that gives way cannot overtake it.
        self._turnstile = threading.RLock()
        self._waiting_threads: set[int] = set()
        # The thread that holds the lock is inside ``call``.
        self._is_in_call = False
        # That call is nested in another use of the lock, which must not be released.
        self._is_nested = False
        # This becomes true when a thread first gives way to another, and stays true.
        self.is_shared = False

        # This identifies the leader's sleep. It is None if there is no leader.
        self.leader: object | None = None
        # The leader must wake up once either condition is true. This is None after it has been woken.
        self._leader_conditions: tuple[Condition, Condition] | None = None
        # Each follower blocks on a lock of its own. Its condition is None after it has been woken.
        self._followers: dict[threading.Lock, Condition | None] = {}
        # The leader borrows this for each sleep.
        self._interrupter: _Interrupter | None = None
        self._is_interrupted = False
        self._is_closed = False
        self._before_release: weakref.WeakMethod[Callable[[], None]] | None = None

        # A fast path may use these directly, in the way that ``call`` does, if it never sleeps or gives way.
        self.is_held: Callable[[], bool] = self._lock._is_owned  # type: ignore[attr-defined]  # by the current thread
        self.acquire = self._lock.acquire
        self.release = self._lock.release
        self.must_notify = False

    # -- taking turns --------------------------------------------------------------------------------------------------

    def call(self, function: Callable[[*Arguments], Result], *arguments: *Arguments) -> Result:
        """Call ``function`` while holding the lock. No exception of a signal handler can leave the lock held."""
        if self.is_held():
            was_nested = self._is_nested
            try:
                self._is_nested = True
                return function(*arguments)
            finally:
                # If Ctrl-C prevents this, the outermost call only keeps the lock until it ends.
                self._is_nested = was_nested
        try:
            try:
                if not self.acquire(False):
                    self.wait_for_turn()
                self._is_in_call = True
                self._is_nested = False
                result = function(*arguments)
                self._is_in_call = False
                if self.must_notify:
                    self.notify()
                self.release()
            except BaseException:
                self._end_failed_call()
                raise
        except BaseException:
            try:  # noqa: SIM105  # A further signal could interrupt a function before the release.
                self.release()
            except RuntimeError:
                pass
            raise
        return result

    def _end_failed_call(self) -> None:
        if self.is_held():
            self._is_in_call = False
            if self.must_notify:
                self.notify()
            self.release()

    def release_if_held(self) -> None:
        release_if_held(self._lock)

    def wait_for_turn(self) -> None:
        """Ask the thread that holds the lock to give way, and wait for the lock."""
        thread = threading.get_ident()
        try:
            self._waiting_threads.add(thread)
            call_locked(self._turnstile, self.acquire)
            self._waiting_threads.discard(thread)
        except BaseException:
            self._waiting_threads.discard(thread)
            raise

    def give_way(self) -> None:
        """Let a waiting thread have its turn. This does nothing inside a nested ``call``."""
        if self._waiting_threads and not self._is_nested:
            self.is_shared = True
            self.notify()
            self._is_in_call = False
            self.release()
            self.wait_for_turn()
            self._is_in_call = True
            self._is_nested = False

    @property
    def has_sleepers(self) -> bool:
        return self.leader is not None or bool(self._followers)

    @property
    def is_used_by_another_thread(self) -> bool:
        is_in_other_call = self._is_in_call and self._lock.locked() and not self.is_held()
        return is_in_other_call or self.has_sleepers or bool(self._waiting_threads)

    # -- sleeping and waking -------------------------------------------------------------------------------------------

    def sleep(
        self, descriptors: Collection[int], timeout_s: float, is_done: Condition, has_work: Condition
    ) -> Collection[int]:
        """Release the lock until a descriptor is readable or the time is up, and return the readable descriptors.

        The caller's last use of each socket must have found it empty. Another thread ends the sleep if it makes
        ``is_done()`` true. It ends the leader's sleep also if it makes ``has_work()`` true. The call may return early.

        Inside a nested ``call``, the thread keeps the lock, and nothing ends its sleep early.
        """
        if self._is_nested:
            return wait_readable(descriptors, timeout_s)
        if self.leader is not None:
            self._follow(timeout_s, is_done)
            return ()
        # If the process has no descriptors left, other threads have to wait for the timeout.
        try:
            interrupter: _Interrupter | None = _idle_interrupters.pop()
        except IndexError:
            interrupter = _Interrupter.create()
        descriptors = tuple(descriptors) if interrupter is None else (*descriptors, interrupter.descriptor)
        conditions = (is_done, has_work)
        try:
            self.leader = conditions
            self.must_notify = True
            self._interrupter = interrupter
            if self._followers:
                self._wake_followers()
            self._leader_conditions = conditions
            self._is_in_call = False
            self.release()
            readable = wait_readable(descriptors, 0.0 if self._is_interrupted else timeout_s)
            if interrupter is not None and interrupter.descriptor in readable:
                interrupter.clear()
            self._leader_conditions = self._interrupter = None
            self._is_interrupted = False
            self._reacquire()
            self.leader = None
        except BaseException:
            if self.leader is conditions:
                self._leader_conditions = self._interrupter = None
                self.leader = None
            self._reacquire_if_released()
            raise
        finally:
            if interrupter is not None:
                # A late ``set`` only ends the next borrower's sleep early.
                _idle_interrupters.append(interrupter)
            if self._is_closed:
                _close_idle_interrupters()
        return readable

    def _follow(self, timeout_s: float, is_done: Condition) -> None:
        blocker = threading.Lock()
        blocker.acquire()
        try:
            self._followers[blocker] = is_done
            self.notify()
            self._is_in_call = False
            self.release()
            blocker.acquire(timeout=timeout_s)
            self._reacquire()
            del self._followers[blocker]
        except BaseException:
            # The entry is removed without the lock, which a further signal could prevent. A waker may then restore it.
            self._followers.pop(blocker, None)
            self._reacquire_if_released()
            self._followers.pop(blocker, None)
            raise

    def _reacquire_if_released(self) -> None:
        """Take the lock after an interrupted sleep, so that the end of the call wakes a follower to take over."""
        if not self.is_held():
            self._reacquire()

    def _reacquire(self) -> None:
        if not self.acquire(False):
            self.wait_for_turn()
        self._is_in_call = True
        self._is_nested = False

    def interrupt(self) -> None:
        """End the leader's current or next sleep. Any thread or signal handler may call this, without the lock."""
        self._is_interrupted = True
        interrupter = self._interrupter
        if interrupter is not None:
            interrupter.set()

    def call_before_release(self, method: Callable[[], None]) -> None:
        """Register a bound method to be called before each release, except for the leader's. It is held weakly."""
        self._before_release = weakref.WeakMethod(method)
        self.must_notify = True

    def notify(self) -> None:
        """Wake the sleepers that have something to do. Call this before ``release``, if ``must_notify`` is true.

        If Ctrl-C prevents that, the sleepers are late by at most one periodic check.
        """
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
        elif self.leader is None and callback is None:
            self.must_notify = False

    def _wake_followers(self) -> None:
        """Wake the followers that are done, and one that can take over if there is no leader."""
        needs_leader = self.leader is None
        for blocker, is_done in self._followers.copy().items():
            if is_done is None:
                needs_leader = False
            elif needs_leader or is_done():
                needs_leader = False
                self._followers[blocker] = None
                blocker.release()

    # -- closing -------------------------------------------------------------------------------------------------------

    def close(self) -> None:
        """Free the idle socket pairs, and the leader's when it wakes up. Other locks create new ones as needed."""
        self._is_closed = True
        _close_idle_interrupters()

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

    @classmethod
    def create(cls) -> _Interrupter | None:
        """Return a new pair, or None if the process has no descriptors left."""
        created: list[_Interrupter] = []
        try:
            with suppress_system_errors():
                uninterrupted(lambda: created.append(cls()))
        except BaseException:  # Ctrl-C is raised once the pair exists, which must still be closed later.
            _idle_interrupters.extend(created)
            raise
        return created[0] if created else None

    def set(self) -> None:
        # Sending fails if the pair is closed, or so full that it is readable anyway.
        with suppress_system_errors():
            call_locked(self._writer_lock, self._writer.send, b"\0")

    def clear(self) -> None:
        with suppress_system_errors():
            self._reader.recv(_DRAIN_BYTES)

    def close(self) -> None:
        call_locked(self._writer_lock, self._close_both)

    def _close_both(self) -> None:
        self._reader.close()
        self._writer.close()

    def close_after_fork(self) -> None:
        self._writer_lock = threading.RLock()  # A thread of the parent may have held the old one.
        self.close()


# Only a sleeping leader needs a socket pair, so all locks of the process share those that are not in use.
_idle_interrupters: list[_Interrupter] = []


def _close_idle_interrupters(close: Callable[[_Interrupter], None] = _Interrupter.close) -> None:
    while True:
        try:
            interrupter = _idle_interrupters.pop()
        except IndexError:
            return
        close(interrupter)


register_at_fork(after_in_child=partial(_close_idle_interrupters, _Interrupter.close_after_fork))
