"""``BlockingDriver``: runs a pattern's state machine in a program that has no event loop.

Three kinds of threads may want the sockets: one that waits for a message, others that call the same object meanwhile,
and the background ``DrainThread``, which empties ZeroMQ's queues between calls. ``SocketLock`` lets them take turns. A
waiting thread sleeps without that lock, and in Python's ``select`` module instead of libzmq, so that gevent can run
other greenlets. ``RAPID_WAIT_MS`` describes the one exception.

The state machine's results reach the user in two ways. ``ask`` starts an operation, such as a request, under a new
call id, and waits for the result with that id. ``next`` returns the items that belong to no operation,
such as a subscriber's messages. Both call ``_wait`` in a loop, which passes messages and timeouts to the machine.

The machine does no I/O: its methods return *effects*, such as a message to send or an item to deliver. The base class
``Driver`` carries them out in ``perform``. It also owns ``_sockets``, which is empty after ``close``, and in a forked
child until ``_check_open`` has reopened the sockets.
"""

from __future__ import annotations

import atexit
import math
import select
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from types import BuiltinFunctionType
from typing import Concatenate, Final, Generic, cast

import zmq

# This module stops releasing sent frames at exit. Importing it here makes it do so after ``_wait_at_exit``.
import zmq.utils.garbage

from zmesh.base.process.interruptions import call_uninterrupted
from zmesh.base.process.locks import call_locked
from zmesh.errors import MessageTooLarge, NetworkError, UsageError
from zmesh.patterns.machine.connections.backlog import BacklogOverflow, drain_thread
from zmesh.patterns.machine.connections.closing import ClosingPeriod, release_queues
from zmesh.patterns.machine.connections.pattern_socket import PatternSocket
from zmesh.patterns.machine.driver import (
    CLOSED,
    ORDINARY_ERRORS,
    SAMPLE_INTERVAL_S,
    Driver,
    P,
    close_sockets,
    logger,
    open_drivers,
)
from zmesh.patterns.machine.frames import NOBLOCK, POLLIN
from zmesh.patterns.machine.interruptions import uninterrupted
from zmesh.patterns.machine.loss_reporter import LossReporter
from zmesh.patterns.machine.protocol import (
    NO_CALL_ID,
    DeliverItem,
    Effect,
    Frames,
    Item,
    PatternMachine,
    ReportError,
    SendMessage,
)
from zmesh.patterns.machine.socket_lock import Arguments, Condition, Result, SocketLock
from zmesh.patterns.machine.sockets import Context, Socket, SocketConfigs
from zmesh.patterns.machine.wakeup import WakeupDescriptor

# In a rapid exchange, sleeping adds a fifth to the CPU time of a request, because it takes further system calls. So a
# driver that one thread has to itself first waits this long in ``recv``, while its messages follow each other that
# closely. perf/patterns.py measures this fast path.
RAPID_WAIT_MS: Final = 5
RAPID_WAIT_S: Final = RAPID_WAIT_MS / 1000
# ``catch_up`` processes waiting messages at most this often. That is enough to keep heartbeats on time.
CATCH_UP_S: Final = 0.05
# The driver may read small messages in batches, before the user asks for them. A batch ends at a message whose last
# frame is larger than this, because batching large messages saves no time.
MAX_READ_AHEAD_BYTES: Final = 4096


class _IdleSockets:
    """Lets the background ``DrainThread`` read a driver's sockets between the user's calls.

    This object has no strong reference to the driver, so that an abandoned driver can still be garbage collected.
    It shares the dicts ``sockets`` and ``more_to_read`` with the driver, and uses them only under ``lock``.
    """

    def __init__(
        self,
        lock: SocketLock,
        sockets: dict[str, PatternSocket],
        more_to_read: dict[str, None],
        run_machine: Callable[[], None] | None,
        losses: LossReporter,
    ) -> None:
        self._lock = lock
        self._sockets = sockets
        self._more_to_read = more_to_read
        self._run_machine = None if run_machine is None else weakref.WeakMethod(run_machine)
        self._losses = losses

    def drain(self) -> None:
        """Empty ZeroMQ's queues, unless another thread is using the sockets or waiting for messages.

        The messages go to the state machine if ``run_machine`` is set, and otherwise to the sockets' bounded backlogs.
        """
        if self._losses.is_in_use:
            self._losses.report(time.monotonic())
        has_lock = self._lock.acquire(False)
        if not has_lock:
            return
        try:
            if self._lock.has_sleepers:
                return
            if self._run_machine is None:
                for name, socket in list(self._sockets.items()):
                    has_backlog = socket.drain()
                    if has_backlog:
                        self._more_to_read[name] = None
            else:
                run = self._run_machine()  # The result is None if the driver has been collected.
                if run is not None and self._sockets:
                    run()
            if self._lock.must_notify:
                self._lock.notify()
        finally:
            self._lock.release()

    def close(self) -> None:
        drain_thread.remove(self.drain, waits=False)
        self._lock.call(close_sockets, self._sockets)
        self._lock.close()


class BlockingDriver(Driver[Item], Generic[Item]):
    """Runs a pattern's state machine on the calling thread, so the protocol advances only during a method call.

    The exception is a machine with ``is_two_way``, such as a hub's, which the ``DrainThread`` runs between the calls.

    Several threads may call the driver, and one that waits does not delay the others. Only calls of ``ask`` run one at
    a time. Ctrl-C interrupts every method. Signal handlers may call only ``stop`` and ``close``.

    The constructor opens the sockets. A forked child reopens them on its first call. A driver that binds a socket
    cannot be used in a forked child.
    """

    def __init__(
        self,
        machine: PatternMachine[Item],
        configs: SocketConfigs,
        context: Context | None = None,
        owner: str = "a driver",
    ) -> None:
        super().__init__(machine, configs, context, owner)
        # The results for ``ask`` are stored by call id. Items and errors without a call id are queued for ``next``.
        self._outcome_by_call_id: dict[int, DeliverItem[Item] | ReportError] = {}
        self._arrived: deque[DeliverItem[Item] | ReportError] = deque()
        # ``stop`` ends the waits of ``next``, ``run`` and ``wait_until``. Only ``close`` also interrupts ``ask``.
        self.is_stopped = False
        self._caught_up_at = 0.0  # The driver last looked for messages and expired deadlines at this time.
        self._send_catches_up_at = 0.0  # Until this time, ``send`` need not do so again.
        # If the program ends while this driver is open, this sends the messages that its machine still has.
        self.flush_at_exit: Callable[[], object] | None = None
        self._create_process_state()
        uninterrupted(self._open)

    # -- opening and closing -------------------------------------------------------------------------------------------

    def _create_process_state(self) -> None:
        """Create the locks and the other state that a forked child cannot share with its parent."""
        self._wakeup: WakeupDescriptor | None = None
        # These three describe the sockets that can receive.
        self._name_by_socket: dict[object, str] = {}
        self._name_by_descriptor: dict[int, str] = {}
        self._poll_items: list[tuple[Socket, int]] = []
        self.socket_lock = SocketLock()
        # The thread that polls the descriptors wakes up at this time. Opening or closing a socket sets it to infinity.
        self._polls_until = math.inf
        # This is true while each message arrives within ``RAPID_WAIT_S``.
        self._is_rapid = False
        # ``ask`` holds this lock, as does a pattern whose request takes several calls of the driver.
        self.request_lock = threading.RLock()
        # The driver itself never takes this lock. A pattern uses it if only one thread at a time may wait for an item.
        self.caller_lock = threading.RLock()
        # These are the ids of the ``ask`` calls in progress.
        self._pending_call_ids: dict[int, None] = {}
        # These sockets may have more messages waiting, and are read before the next sleep.
        self._more_to_read: dict[str, None] = {}
        run_machine = self._run_between_calls if self._machine.is_two_way else None
        self._idle_sockets = _IdleSockets(self.socket_lock, self._sockets, self._more_to_read, run_machine, self.losses)

    def _open(self) -> None:
        super()._open()
        drain_thread.add(self._idle_sockets.drain)

    def _check_open(self) -> None:
        if not self._sockets:
            # Check again under the lock, because another thread may be reopening a socket.
            self.socket_lock.call(self._prepare)

    def _prepare(self) -> None:
        """Make the sockets usable after a fork or an interruption, or raise ``UsageError``. Hold the lock."""
        if self._can_reopen:
            uninterrupted(self._open)
        elif not self._sockets:
            raise self._not_open_error("is closed: create a new one")
        if self._needs_repair:
            self._repair()

    def _socket_closer(self) -> Callable[[], None]:
        return self._idle_sockets.close

    def stop(self) -> None:
        """Make ``run`` and ``next`` return. From then on, both methods return immediately."""
        self.is_stopped = True
        self.socket_lock.interrupt()

    def close(self, farewell: Callable[[float], Iterable[Effect[Item]]] | None = None) -> None:
        """Interrupt other threads' calls, and close the sockets.

        If given, ``farewell(now)`` returns the messages to send before closing, such as a worker's DISCONNECT. Closing
        lasts while data moves, and then waits up to ``SocketConfig.linger_s`` for unsent messages.
        """
        if not self.is_open and self._is_inherited:
            # This forked child has not opened sockets of its own. Keep it from doing so at a later call.
            self._is_inherited = False
            return
        self._is_closing = True
        self.stop()
        if self.socket_lock.is_held():
            # A signal handler has called this in the middle of another call, which must finish its step first.
            closer = threading.Thread(target=self.close, args=(farewell,), name="zmesh-patterns-close")
            uninterrupted(closer.start)
            return
        self.socket_lock.call(self._close, farewell)
        uninterrupted(partial(drain_thread.remove, self._idle_sockets.drain))

    def _close(self, farewell: Callable[[float], Iterable[Effect[Item]]] | None) -> None:
        """Do what is left of closing. After Ctrl-C, a second call continues the work of the first."""
        self.socket_lock.close()
        try:
            period = self.begin_closing()
            if self.is_open and farewell is not None:
                self.act(farewell)
            sockets = self._awaited_sockets()
            if sockets:
                call_uninterrupted(partial(self._wait_while_sending, period, sockets), partial(period.limit_to, 0))
        finally:
            self._close_sockets()
        if self._context is not None:
            self._end_context()
        if self._wakeup is not None:
            uninterrupted(self._wakeup.close)

    def wait_at_exit(self, period: ClosingPeriod) -> None:
        """Wait while the data of a driver that was left open moves. The operating system then closes the sockets."""

        def wait() -> None:
            sockets = self._sending_sockets()
            for socket in sockets:
                if socket.config.has_chosen_linger:
                    period.limit_to(socket.config.linger_s)
            if sockets:
                period.wait(sockets, shortens_linger=False)
                release_queues(sockets)

        if self.flush_at_exit is not None:
            self.flush_at_exit()

        # The lock keeps daemon threads from sending more.
        if any(socket.must_deliver for socket in list(self._sockets.values())):
            self.socket_lock.call(wait)

    def forget_after_fork(self) -> None:
        """Discard the parent's sockets in a forked child, and abandon the calls of the parent's other threads."""
        super().forget_after_fork()
        self._abandoned_call_ids += self._pending_call_ids
        if self.socket_lock.is_used_by_another_thread:
            # That thread may have been waiting in ``next``, which has no call id of its own.
            self._abandoned_call_ids.append(NO_CALL_ID)
        if self._wakeup is not None:
            self._wakeup.close()
        self.socket_lock.close_after_fork()
        self._create_process_state()

    # -- calls that wait -----------------------------------------------------------------------------------------------

    def ask(
        self,
        begin: Callable[Concatenate[float, int, P], Iterable[Effect[Item]]],
        *arguments: P.args,
        **keywords: P.kwargs,
    ) -> Item:
        """Start an operation by calling ``begin(now, call_id, ...)``, and wait for the result.

        If the wait is interrupted, the operation is cancelled.
        """
        return call_locked(self.request_lock, self.socket_lock.call, self._ask, begin, arguments, keywords)

    def _ask(
        self, begin: Callable[..., Iterable[Effect[Item]]], arguments: tuple[object, ...], keywords: dict[str, object]
    ) -> Item:
        if self._needs_repair or not self._sockets:
            self._prepare()
        if self._abandoned_call_ids:
            self._cancel_abandoned_calls()
        call_id = self._new_call_id()
        try:
            try:
                self._pending_call_ids[call_id] = None
                self.perform(begin(self._now(), call_id, *arguments, **keywords))
            except ORDINARY_ERRORS:
                raise
            except BaseException:
                self._needs_repair = True
                raise
            while call_id not in self._outcome_by_call_id:
                if self._is_closing:
                    raise UsageError(CLOSED)
                self._wait(math.inf, lambda: self._is_closing or call_id in self._outcome_by_call_id)
        except BaseException:
            # If another signal prevents the cancellation, the next call makes up for it.
            self._abandoned_call_ids.append(call_id)
            # Ctrl-C may have kept ``_wait`` from reacquiring the lock.
            self.socket_lock.call(self._cancel_abandoned_calls)
            raise
        finally:
            self._pending_call_ids.pop(call_id, None)
        return _item_or_raise(self._outcome_by_call_id.pop(call_id))

    def _waiting_call_ids(self) -> list[int]:
        ended = {*self._outcome_by_call_id, *self._abandoned_call_ids}
        return [call_id for call_id in self._pending_call_ids if call_id not in ended]

    def _cancel_abandoned_calls(self) -> None:
        for call_id in self._abandoned_call_ids:
            has_finished = self._outcome_by_call_id.pop(call_id, None) is not None
            if not has_finished and self.is_open:
                self.act(self._machine.cancel, call_id)
        self._abandoned_call_ids.clear()

    def next(self, timeout_s: float | None = None, take: Callable[[Item], object] | None = None) -> Item | None:
        """Wait for the next item from the state machine. Returns None on timeout, or once ``stop`` was called.

        If given, ``take(item)`` is called while the socket lock is held, so ``take`` can safely use the state machine.
        """
        lock = self.socket_lock
        # Fast path: under load, an item is usually waiting. Return it at once, unless it is time for ``catch_up``.
        can_skip_reading = self._arrived and time.monotonic() < self._caught_up_at + CATCH_UP_S
        is_ready = can_skip_reading and self._sockets and not (self.is_stopped or self._needs_repair)
        if not is_ready or lock.must_notify or lock.is_held():
            return lock.call(self._wait_for_item, timeout_s, take)
        outcome = None
        try:
            try:
                if lock.acquire(False):
                    # Another thread may have taken the item meanwhile.
                    if self._arrived and not lock.must_notify:
                        outcome = self._arrived.popleft()
                        if take is not None and type(outcome) is DeliverItem:
                            take(outcome.item)
                    lock.release()
            except ORDINARY_ERRORS:
                lock.release_if_held()
                raise
            except BaseException:
                self._needs_repair = True
                raise
        except BaseException:
            try:  # noqa: SIM105  # A further signal could interrupt a function before the release.
                lock.release()
            except RuntimeError:
                pass
            raise
        if type(outcome) is DeliverItem:
            return outcome.item
        return lock.call(self._wait_for_item, timeout_s, take) if outcome is None else _item_or_raise(outcome)

    def _wait_for_item(self, timeout_s: float | None, take: Callable[[Item], object] | None) -> Item | None:
        if self._needs_repair or not self._sockets:
            self._prepare()
        until = math.inf if timeout_s is None else self.deadline_after(timeout_s)
        if self._arrived:
            self.catch_up()
        elif timeout_s is not None and self._now() >= until:  # The caller is polling with a zero timeout.
            self._advance_machine()
        while not self.is_stopped:
            if self._arrived:
                return self._take_next(take)
            if self._now() >= until:
                return None
            self._wait(until, self._has_item)
        return None

    def _has_item(self) -> bool:
        return self.is_stopped or bool(self._arrived)

    def _take_next(self, take: Callable[[Item], object] | None) -> Item:
        try:
            outcome = self._arrived.popleft()
            if isinstance(outcome, ReportError):
                raise outcome.error
            if take is not None:
                take(outcome.item)
        except ORDINARY_ERRORS:
            raise
        except BaseException:
            self._needs_repair = True
            raise
        return outcome.item

    def next_stream_part(self) -> Item | None:
        """Wait for the next part of a stream. Raises ``UsageError`` if another thread closes the driver."""
        item = self.next()
        if item is None and self._is_closing:
            raise UsageError(CLOSED)
        return item

    def items(self, for_s: float | None) -> Iterator[Item]:
        """Yield items for ``for_s`` seconds, or until ``stop``. ``for_s=0`` yields at most one, without waiting."""
        until = self.deadline_after(for_s)
        remaining_s = for_s
        while (item := self.next(remaining_s)) is not None:
            yield item
            if for_s is not None:
                remaining_s = until - self._now()
                if remaining_s <= 0:
                    return

    def run(self, for_s: float | None = None) -> None:
        """Run the state machine for ``for_s`` seconds, or until ``stop`` is called. Raises any error it reports."""
        self.serve(lambda until, is_ended: self.locked(self._run, until, is_ended), for_s)

    def serve(self, loop: Callable[[float, Condition], None], for_s: float | None) -> None:
        """Call ``loop(until, is_ended)``, the work of a service, where no signal handler can interrupt it.

        ``is_ended()`` becomes true at ``stop``, or when a handler has raised. Its exception is raised afterwards.
        """
        self._check_open()
        until = self.deadline_after(for_s)
        # A thread takes many times as long as a poll that finds nothing.
        if for_s == 0 and self.locked(self._is_idle):
            return
        is_interrupted = False

        def hurry() -> None:
            nonlocal is_interrupted
            is_interrupted = True
            self._has_seen_ctrl_c = True
            self.socket_lock.interrupt()

        work = partial(loop, until, lambda: is_interrupted or self.is_stopped)
        if self.socket_lock.is_held():
            work()  # Another thread would wait for the lock forever.
        else:
            call_uninterrupted(work, hurry)

    def _is_idle(self) -> bool:
        now = self._now()
        is_sample_due = now >= self._sampled_at + SAMPLE_INTERVAL_S
        return not (self._arrived or is_sample_due or self._is_due(now) or self._is_readable())

    def _run(self, until: float, is_ended: Condition) -> None:
        def is_done() -> object:
            return is_ended() or self._has_error()

        while not is_ended():
            if self._now() < until:
                self._wait(until, is_done)
            else:
                self._advance_machine()
            if self._arrived and self._has_error():
                _item_or_raise(self._arrived.popleft())
            if self._now() >= until:
                return

    def _has_error(self) -> bool:
        return bool(self._arrived) and isinstance(self._arrived[0], ReportError)

    def wait_until(self, condition: Callable[[], bool], until: float) -> bool:
        """Run the state machine until ``condition()`` is true. Returns False at ``until``, or after ``stop``.

        Other threads can use the driver meanwhile. They call ``condition`` too, so it must not change anything.
        """
        return self.socket_lock.call(self._wait_until, condition, until)

    def _wait_until(self, condition: Callable[[], bool], until: float) -> bool:
        if self._needs_repair or not self._sockets:
            self._prepare()
        while not self.is_stopped:
            if condition():
                return True
            if self._now() >= until:
                self._advance_machine()
                return condition()
            self._wait(until, lambda: self.is_stopped or condition())
        return False

    def wait_error(self, timeout_s: float | None, reason: str) -> NetworkError:
        """Return the error for a call whose ``wait_until`` has returned False."""
        if self.is_stopped:
            return UsageError(f"{self._owner} was stopped or closed during the call: {reason}")
        return self.socket_lock.call(super().wait_error, timeout_s, reason)

    def flush(
        self, begin: Callable[[float], Iterable[Effect[Item]]], is_done: Callable[[], bool], timeout_s: float
    ) -> None:
        """Call ``begin(now)``, and run the state machine until ``is_done()``, even after ``stop``.

        Other threads' calls wait meanwhile, so that they cannot add messages to those that are being flushed.
        This begins to close the driver, so ``timeout_s`` is extended while data moves.
        """
        timeout_at = self.deadline_after(timeout_s)

        def flush() -> None:
            if self.is_open and not is_done():
                period = self.begin_closing()
                self.act(begin)
                sockets = self._awaited_sockets()
                while not is_done():
                    until = max(timeout_at, period.deadline(sockets)) if sockets else timeout_at
                    if self._now() >= until:
                        return
                    self._wait(until, is_done)

        lock = self.socket_lock
        # A signal handler cannot flush in the middle of another call.
        if not lock.is_held():
            # A thread that has taken the lock twice keeps it while it sleeps.
            lock.call(lock.call, flush)

    # -- calls that do not wait ----------------------------------------------------------------------------------------

    def locked(self, function: Callable[[*Arguments], Result], *arguments: *Arguments) -> Result:
        """Call ``function`` with exclusive use of the driver."""

        def call() -> Result:
            self._prepare()
            return function(*arguments)

        return self.socket_lock.call(call)

    def act(self, step: Callable[[float, *Arguments], Iterable[Effect[Item]]], *arguments: *Arguments) -> None:
        """Call ``step(now, ...)``, a method of the state machine, and perform the effects that it returns."""
        lock = self.socket_lock
        if lock.is_held():
            if self._needs_repair or not self._sockets:
                self._prepare()
            super().act(step, *arguments)
            return
        try:
            try:
                if not lock.acquire(False):
                    lock.wait_for_turn()
                if self._needs_repair or not self._sockets:
                    self._prepare()
                self.perform(step(time.monotonic(), *arguments))
                if lock.must_notify:
                    lock.notify()
                lock.release()
            except ORDINARY_ERRORS:
                lock.release_if_held()
                raise
            except BaseException:
                self._needs_repair = True
                raise
        except BaseException:
            try:  # noqa: SIM105  # A further signal could interrupt a function before the release.
                lock.release()
            except RuntimeError:
                pass
            raise

    def send(  # noqa: C901  # Each helper function would slow every message.
        self, socket: str, accept: Callable[[str, Frames], Frames], peer: str, body: Frames
    ) -> None:
        """Send a hub's message to ``peer``. This does the work of ``catch_up`` and ``act`` with fewer calls.

        ``accept(peer, body)`` is the state machine's method that takes the message. It returns the frames to send now,
        if any. perf/patterns.py measures this fast path.
        """
        lock = self.socket_lock
        if lock.is_held() or time.monotonic() >= self._send_catches_up_at:
            self.catch_up()
            self._send_catches_up_at = self._caught_up_at + CATCH_UP_S
            self.act(_send_accepted, socket, accept, peer, body)
            return
        frames: Frames = ()
        try:
            try:
                try:
                    if not lock.acquire(False):
                        lock.wait_for_turn()
                    if self._needs_repair or not self._sockets:
                        self.locked(self._advance_machine)
                    frames = accept(peer, body)
                    if frames:
                        self._sockets[socket].send(frames)
                except zmq.ZMQError:
                    if not frames:
                        raise
                    # Nothing was sent. The general path tries again, and handles the failure.
                    self.perform([SendMessage(socket, frames)])
                if lock.must_notify:
                    lock.notify()
                lock.release()
            except ORDINARY_ERRORS:
                lock.release_if_held()
                raise
            except BaseException:
                self._needs_repair = True
                raise
        except BaseException:
            try:  # noqa: SIM105  # A further signal could interrupt a function before the release.
                lock.release()
            except RuntimeError:
                pass
            raise

    def catch_up(self) -> None:
        """Process waiting messages and expired deadlines without blocking, at most once per ``CATCH_UP_S``."""
        if not self._sockets or time.monotonic() >= self._caught_up_at + CATCH_UP_S:
            self.locked(self._advance_machine)

    def receive_all(self) -> bool:
        """Pass all waiting messages to the state machine, without blocking. Returns False if some are left."""
        return self.locked(super().receive_all)

    def count_unread(self) -> int:
        return len(self._arrived)

    def discard_arrived(self) -> None:
        """Drop the delivered items that ``next`` has not returned yet."""
        self._arrived.clear()

    # -- reading the sockets -------------------------------------------------------------------------------------------

    def _wait(self, until: float, is_done: Condition) -> None:
        """Wait for a message or a timeout, and pass that event to the state machine. Call this in a loop.

        The lock is released meanwhile. The wait ends early if another thread makes ``is_done()`` true.
        """
        lock = self.socket_lock
        if self._needs_repair:
            self._repair()
        now = self._caught_up_at = time.monotonic()
        if now >= self._sampled_at + SAMPLE_INTERVAL_S:
            uninterrupted(partial(self._sample_connections, now))
        deadline = self._machine.next_deadline()
        if deadline is not None and now >= deadline:
            self._advance_machine()
            lock.give_way()
            return
        if self._wakeup is not None:
            # This must not come after the sockets were found empty, because it can consume a descriptor's signal.
            self._update_wakeup()
        wake_at = deadline if deadline is not None and deadline < until else until
        if len(self._poll_items) == 1:
            must_sleep = not self._read_single_socket(wake_at - now)
        else:
            must_sleep = not self._read_all_sockets()
        if must_sleep:
            self._sleep(now, wake_at, is_done)
        else:
            lock.give_way()

    def _sleep(self, now: float, wake_at: float, is_done: Condition) -> None:
        """Sleep without the lock, and then receive one message from each socket that has signalled."""
        lock = self.socket_lock
        # The periodic check also lets Python handle Ctrl-C on Windows, where no signal interrupts a poll.
        wake_at = min(wake_at, self._sampled_at + SAMPLE_INTERVAL_S)
        if lock.leader is None:
            self._polls_until = wake_at
        try:
            signalled = lock.sleep(self._name_by_descriptor, max(wake_at - now, 0.0), is_done, self._has_work)
        except KeyboardInterrupt:
            self._has_seen_ctrl_c = True
            raise
        for descriptor in signalled:
            if self._needs_repair:  # Another thread was interrupted meanwhile.
                return
            # Another thread or the previous message may have closed the socket.
            name = self._name_by_descriptor.get(descriptor)
            # Further messages are left for the next call, so that a user who waits for the first gets it sooner.
            if name is not None and self._receive(self._sockets[name], NOBLOCK) is not None:
                # If gevent has replaced ``select``, even a short wait in libzmq would delay all other greenlets.
                self._is_rapid = time.monotonic() < now + RAPID_WAIT_S and type(select.select) is BuiltinFunctionType

    def _read_single_socket(self, left_s: float) -> bool:
        """Receive messages from the driver's one socket. After a False result, it is safe to sleep."""
        (name,) = self._name_by_socket.values()
        source = self._sockets[name]
        if self._is_rapid and left_s > RAPID_WAIT_S and not self.socket_lock.is_shared:
            message = self._receive(source, flags=0)
            if message is None:
                self._is_rapid = False
                return True
        else:
            # Asking the socket is cheaper than a receive that fails, but is wasted in a stream of messages.
            if not self._more_to_read and not source.is_readable():
                return False
            message = self._receive(source, NOBLOCK)
            if message is None:
                self._more_to_read.clear()
                return False
            self._more_to_read[name] = None
        if source.read_ahead is not None:
            self._receive_batch(name)
        elif self._machine.read_ahead > 1:
            is_small = message and len(message[-1]) <= MAX_READ_AHEAD_BYTES
            if is_small and not source.wants_next_message:
                self._read_small_messages(source)
        return True

    def _read_small_messages(self, source: PatternSocket) -> None:
        """Receive those that are already waiting, for a machine that wants them in batches.

        This does the work of ``_receive`` with fewer calls. perf/patterns.py measures this fast path.
        """
        try:
            # The loop has a frame of its own, because Python 3.14 leaves its last jump out of a ``try`` block.
            self._pass_small_messages(source)
        except zmq.Again:
            self._more_to_read.clear()
        except (MessageTooLarge, BacklogOverflow) as error:
            self._report_dropped(source, error)
        except ORDINARY_ERRORS:
            raise
        except BaseException:
            self._needs_repair = True
            raise

    def _pass_small_messages(self, source: PatternSocket) -> None:
        receive = self._machine.receive
        name = source.name
        now = time.monotonic()
        for _ in range(1, self._machine.read_ahead):
            message = source.receive(NOBLOCK)
            effects = receive(now, name, message)
            if effects:
                self.perform(effects)
            if len(message[-1]) > MAX_READ_AHEAD_BYTES:
                return

    def _read_all_sockets(self) -> bool:
        """Receive a batch from each socket that has messages. After a False result, it is safe to sleep."""
        for socket, _ in zmq.zmq_poll(self._poll_items, 0):
            self._more_to_read[self._name_by_socket[socket]] = None
        if not self._more_to_read:
            return False
        for name in list(self._more_to_read):
            may_have_more = self._receive_batch(name)
            if not may_have_more:
                self._more_to_read.pop(name, None)
        return True

    def _has_work(self) -> bool:
        """Whether the thread that polls the descriptors would miss a message, a deadline or a new socket."""
        if self._polls_until == math.inf or self._needs_repair:
            return True
        deadline = self._machine.next_deadline()
        if deadline is not None and deadline < self._polls_until:
            return True
        try:
            return self._is_readable()
        except zmq.ZMQError:  # The context was terminated. The polling thread raises that error itself.
            return True

    def _is_readable(self) -> bool:
        return any(self._sockets[name].is_readable() for name in self._name_by_socket.values())

    def _advance_machine(self) -> None:
        """Pass the waiting messages and then the expired deadlines to the state machine, without blocking."""
        self._caught_up_at = self._now()
        super()._advance_machine()

    def _run_between_calls(self) -> None:
        """Advance a two-way machine. The ``DrainThread`` calls this, and holds the socket lock."""
        try:
            if self._needs_repair:
                self._repair()
            super().receive_all()
            self._advance_machine()
        except NetworkError:
            # A socket could not be reopened. The thread must survive, because it serves all drivers.
            logger.exception("%s has failed", self._owner)

    # -- running under the user's own event loop -----------------------------------------------------------------------

    def fileno(self) -> int:
        """Return a file descriptor that is readable while ``next`` or ``run`` has work to do."""
        return self.locked(self._wakeup_descriptor)

    def _wakeup_descriptor(self) -> int:
        if self._wakeup is None:
            uninterrupted(self._create_wakeup)
        return cast("WakeupDescriptor", self._wakeup).fileno()

    def _create_wakeup(self) -> None:
        self._wakeup = WakeupDescriptor()
        weakref.finalize(self, self._wakeup.close)
        self.socket_lock.call_before_release(self._update_wakeup)

    def _update_wakeup(self) -> None:
        """Make the descriptor of ``fileno`` readable if there is work now, or else as soon as there is some."""
        if self._wakeup is None:
            return
        if self.is_stopped:
            self._wakeup.clear_until((), math.inf)
            return
        deadline = self._machine.next_deadline()
        if deadline is None:
            deadline = math.inf
        elif self._has_sampled_socket:
            # Wake up in time for the periodic check of the connections (see ``_wait``).
            deadline = min(deadline, self._sampled_at + SAMPLE_INTERVAL_S)
        has_work = self._arrived or self._needs_repair or self._machine.has_unread() or self._now() >= deadline
        if has_work or self._is_readable():
            self._wakeup.set()
        else:
            self._wakeup.clear_until(tuple(self._name_by_descriptor), deadline)

    # -- hooks of the base class ---------------------------------------------------------------------------------------

    _now = staticmethod(time.monotonic)

    def _unread_outcomes(self) -> Iterable[DeliverItem[Item] | ReportError]:
        return self._arrived.copy()

    def _uninterrupted(self, work: Callable[[], object]) -> None:
        uninterrupted(work)

    def _watch(self, name: str, socket: Socket) -> None:
        # Receiving bypasses a subclass, so this does too: ``zmq.green`` would warn that it ignores the option.
        zmq.Socket.set(socket, zmq.RCVTIMEO, RAPID_WAIT_MS)
        self._name_by_socket[socket] = name
        self._name_by_descriptor[socket.fileno()] = name
        self._poll_items.append((socket, POLLIN))
        self._polls_until = math.inf

    def _read_later(self, name: str) -> None:
        self._more_to_read[name] = None

    def _unwatch(self, name: str, socket: Socket) -> None:
        del self._name_by_socket[socket]
        # The socket cannot be asked for its descriptor once its context has been terminated.
        self._name_by_descriptor = {key: other for key, other in self._name_by_descriptor.items() if other != name}
        self._poll_items.remove((socket, POLLIN))
        self._polls_until = math.inf

    def _hand_over(self, outcome: DeliverItem[Item] | ReportError) -> None:
        """Keep a result of the state machine for the ``ask`` with its call id, or else for ``next``."""
        if outcome.call_id != NO_CALL_ID:
            self._outcome_by_call_id[outcome.call_id] = outcome
        else:
            self._arrived.append(outcome)


def _send_accepted(
    now: float, socket: str, accept: Callable[[str, Frames], Frames], peer: str, body: Frames
) -> list[SendMessage]:
    frames = accept(peer, body)
    return [SendMessage(socket, frames)] if frames else []


@atexit.register
def _wait_at_exit() -> None:
    drivers = [driver for driver in open_drivers() if isinstance(driver, BlockingDriver)]
    # The periods begin together, so that they do not add up.
    for driver, period in [(driver, driver.begin_closing()) for driver in drivers]:
        driver.wait_at_exit(period)


def _item_or_raise(outcome: DeliverItem[Item] | ReportError) -> Item:
    if isinstance(outcome, ReportError):
        raise outcome.error
    return outcome.item
