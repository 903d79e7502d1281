"""``Driver``: the base class that connects a pattern's state machine to ZeroMQ sockets."""

from __future__ import annotations

import logging
import math
import re
import warnings
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final, Generic, ParamSpec

import zmq

from zmesh.base.system import raise_file_limit, register_at_fork
from zmesh.errors import ConfigurationError, MessageTooLarge, NetworkError, RequestTimeout, UsageError
from zmesh.patterns.machine.callers import current_caller
from zmesh.patterns.machine.connections.backlog import BacklogOverflow
from zmesh.patterns.machine.connections.closing import ClosingPeriod, is_ending_normally
from zmesh.patterns.machine.connections.pattern_socket import PatternSocket
from zmesh.patterns.machine.connections.read_ahead import STEP_BYTES, TOO_FAR_BEHIND, ReadAhead
from zmesh.patterns.machine.frames import NOBLOCK, OversizedMessage, free_retired_frames
from zmesh.patterns.machine.ineffective_options import warn_of_ineffective_options
from zmesh.patterns.machine.protocol import (
    DeliverItem,
    Effect,
    Frames,
    Interruption,
    Item,
    PatternMachine,
    ReceiverFull,
    ReopenSocket,
    ReportError,
    SendMessage,
)
from zmesh.patterns.machine.rights import check_any_reachable, new_context
from zmesh.patterns.machine.settings import endpoints_of, with_host
from zmesh.patterns.machine.sockets import LINGER_MS, Context, Socket, SocketConfig, SocketConfigs

logger = logging.getLogger("zmesh.patterns")

P = ParamSpec("P")

UNDELIVERABLE: Final = (int(zmq.EAGAIN), int(zmq.EHOSTUNREACH))
# A step that raises one of these has changed nothing, or has ended in an orderly way. Anything else is an interruption.
ORDINARY_ERRORS: Final = (NetworkError, ReceiverFull, zmq.ZMQError)
# After this many messages from one socket, the driver serves other sockets and deadlines.
MESSAGES_PER_BATCH: Final = 1000
# ``receive_all`` stops after this long, which is enough to read a full backlog of small messages.
MAX_RECEIVE_ALL_S: Final = 1.0
# Beyond one batch, closing counts unread messages for at most this long, because their senders may never stop.
MAX_COUNTING_S: Final = 0.25
# A timeout error mentions a dropped message as its possible cause only if the drop is this recent.
RECENT_S: Final = 60.0
# This is the interval between checks for connection faults and for large messages that are still in transit.
SAMPLE_INTERVAL_S: Final = 0.2
# Connections are also checked before each timeout is handled. This is the minimum interval between those checks.
MIN_SAMPLE_INTERVAL_S: Final = 0.05
REOPENED: Final = (
    "%s was interrupted in the middle of a message, and has reopened its socket to discard that message: its peers "
    "miss what is sent until they have reconnected"
)
CLOSED: Final = "this client or server was closed while the call was in progress"

OVERFLOWED: Final = (
    "%(owner)s dropped the oldest %(count)d message(s) on %(endpoint)s, because more than %(limit_mib)d MiB arrived "
    "between two calls: call it more often, or %(advice)s"
)
UNFINISHED: Final = (
    "%(owner)s dropped %(count)d message(s) that it had not answered or forwarded when it was closed: stop its senders "
    "first, and let it run until it is idle"
)
OVERSIZED: Final = "%(messages_were)s dropped on %(endpoint)s: %(reason)s"


class Driver(ABC, Generic[Item]):
    """Runs a pattern's state machine on ZeroMQ sockets.

    The machine does no I/O. The driver passes it messages, timeouts and the user's calls, and performs the *effects*
    that it returns: sending a message, reopening a socket, or handing an item or an error to the user. The driver also
    *samples* its sockets periodically, which checks their connections for faults and for large messages in transit. The
    subclasses decide how to wait: by blocking, or on an event loop.

    ``owner`` is the public class name for error messages. A given ``context`` is never terminated by the driver.

    Waiting messages are always received before deadlines are checked. A process that resumes after a suspension
    therefore reads its peers' queued heartbeats before it could declare the peers dead.
    """

    def __init__(
        self,
        machine: PatternMachine[Item],
        configs: SocketConfigs,
        context: Context | None = None,
        owner: str = "a driver",
    ) -> None:
        if not isinstance(context, zmq.Context | None):
            raise UsageError(f"context={context!r} must be a zmq.Context")
        self._machine = machine
        self.losses = machine.losses
        self.losses.owner = owner
        self._configs = configs
        self._given_context = context
        self._owner = owner
        self._context: Context | None = None
        self._all_sockets = {name: PatternSocket(name, config, machine, owner) for name, config in configs.items()}
        self._sockets: dict[str, PatternSocket] = {}  # Only open sockets are listed.
        self._has_sampled_socket = False
        self._sampled_at = 0.0
        # A message that was dropped as too large may have been a reply, so the next timeout error mentions it.
        self._oversized_reason = ""
        self._oversized_at = -math.inf
        self._last_call_id = 0
        self._is_closing = False  # Only a blocking driver sets this.
        self._closing_period: ClosingPeriod | None = None
        # This is true once Ctrl-C has ended a wait of a blocking driver.
        self._has_seen_ctrl_c = False
        self._is_inherited = False  # True after a fork, until the child opens its own sockets.
        # This is true in a forked child if a socket binds. The child must not even take the parent's unread items.
        self.belongs_to_parent = False
        # These calls were in progress at a fork or an interruption, and have not been cancelled yet.
        self._abandoned_call_ids: list[int] = []
        # This is true after an interruption. ``_repair`` must then run before the sockets are used.
        self._needs_repair = False
        warn_of_ineffective_options(owner, configs.values())

    # -- what subclasses implement -------------------------------------------------------------------------------------

    @abstractmethod
    def _check_open(self) -> None:
        """Raise ``UsageError`` if the driver is not open."""

    @abstractmethod
    def _now(self) -> float:
        """Return the current time, on the clock that the state machine's deadlines use."""

    @abstractmethod
    def _watch(self, name: str, socket: Socket) -> None:
        """Begin to read this socket."""

    @abstractmethod
    def _unwatch(self, name: str, socket: Socket) -> None:
        """Stop reading this socket, which is about to be closed."""

    @abstractmethod
    def _read_later(self, name: str) -> None:
        """Read this socket again soon, even if ZeroMQ announces no message."""

    @abstractmethod
    def _hand_over(self, outcome: DeliverItem[Item] | ReportError) -> None:
        """Pass an item or an error to the call that waits for it."""

    @abstractmethod
    def count_unread(self) -> int:
        """Return how many delivered items and errors ``next`` has not returned yet."""

    @abstractmethod
    def _unread_outcomes(self) -> Iterable[DeliverItem[Item] | ReportError]:
        """Return the items and errors that ``next`` has not returned yet, without removing them."""

    def _uninterrupted(self, work: Callable[[], object]) -> None:
        """Call ``work``. A blocking driver does so where no signal handler runs, which an event loop cannot."""
        work()

    # -- for the patterns' public classes ------------------------------------------------------------------------------

    @property
    def is_open(self) -> bool:
        return bool(self._sockets)

    @property
    def is_usable(self) -> bool:
        """Whether the driver is open, and not being closed. A generator's finalizer must not wait for the closing."""
        return self.is_open and not self._is_closing

    @property
    def sockets(self) -> dict[str, Socket]:
        """The open ZeroMQ sockets, by name."""
        return {name: pattern_socket.socket for name, pattern_socket in self._sockets.items()}

    def endpoint(self, name: str, host: str | None = None) -> str:
        """Return a bound socket's address, with its actual port. If given, ``host`` replaces its host."""
        self._check_open()
        if name not in self._configs:
            raise UsageError(f"unknown socket {name!r}: the sockets are {', '.join(map(repr, self._configs))}")
        address = self.sockets[name].getsockopt_string(zmq.LAST_ENDPOINT)
        if host is not None:
            return with_host(str(address), host)
        # A dual-stack socket reports an IPv4 address in its IPv6-mapped form.
        return re.sub(r"\[::ffff:([\d.]+)\]", r"\1", str(address))

    def act[*Arguments](
        self, step: Callable[[float, *Arguments], Iterable[Effect[Item]]], *arguments: *Arguments
    ) -> None:
        """Call ``step(now, ...)``, a method of the state machine, and perform the effects that it returns."""
        self._check_open()
        try:
            self.perform(step(self._now(), *arguments))
        except ORDINARY_ERRORS:
            raise
        except BaseException:
            self._needs_repair = True
            raise

    def handling(self, item: Item, routing_id: bytes = b"") -> _HandlerCall[Item]:
        """Wrap the call of the user's handler for ``item``. If it raises, call the state machine's ``abandon``.

        ``routing_id`` identifies the client, for a server that tells its handler who has called.
        """
        return _HandlerCall(self, item, routing_id)

    def abandon(self, item: Item) -> None:
        """Tell the state machine that the handler of ``item`` will not finish."""
        if self.is_open:
            self.act(self._machine.abandon, item)
        else:
            self._machine.abandon(self._now(), item)

    def deadline_after(self, wait_s: object) -> float:
        """Convert a timeout to a deadline. Raises ``UsageError`` if the timeout is invalid."""
        if wait_s is None:
            return math.inf
        if not isinstance(wait_s, int | float) or math.isnan(wait_s):
            raise UsageError(f"invalid timeout {wait_s!r}: it must be a number of seconds, or None for no timeout")
        return self._now() + wait_s

    def wait_error(self, timeout_s: float | None, reason: str) -> NetworkError:
        """Return the error for a call whose ``wait_until`` has returned False."""
        error = RequestTimeout(f"timed out after {timeout_s} s: {reason}")
        self._add_likely_cause(error)
        return error

    def add_socket(self, name: str, config: SocketConfig) -> None:
        """Open a further socket, unless one has this name. On a blocking driver, use ``locked``."""
        self._check_open()
        if name in self._configs:
            return
        if self._given_context is None:
            self._check_private_context([config])
        self._all_sockets[name] = PatternSocket(name, config, self._machine, self._owner)
        try:
            self._open_socket(name)
        except BaseException:
            del self._all_sockets[name]
            raise
        self._configs = {**self._configs, name: config}

    def subscribe(self, topic: bytes) -> None:
        """Subscribe every socket, also when it is reopened. On a blocking driver, use ``locked``."""
        self._check_open()
        for pattern_socket in self._sockets.values():
            pattern_socket.subscribe(topic)
        self._configs = {name: pattern_socket.config for name, pattern_socket in self._sockets.items()}

    def _new_call_id(self) -> int:
        self._last_call_id += 1
        return self._last_call_id

    # -- performing effects --------------------------------------------------------------------------------------------

    def perform(self, effects: Iterable[Effect[Item]]) -> None:
        """Perform effects in order. Failed sends are reported to the machine, which may return further effects."""
        while True:
            follow_ups: list[Effect[Item]] = []
            for effect in effects:
                if type(effect) is SendMessage:
                    is_sent = self._send(effect)
                    if not is_sent:
                        follow_ups += self._machine.unsent(self._now(), effect.socket, effect.frames)
                elif type(effect) is DeliverItem:
                    self._hand_over(effect)
                elif isinstance(effect, ReopenSocket):
                    self._uninterrupted(partial(self._reopen_socket, effect))
                elif isinstance(effect, ReportError):
                    self._add_likely_cause(effect.error)
                    self._hand_over(effect)
            if not follow_ups:
                return
            effects = follow_ups

    def _send(self, effect: SendMessage) -> bool:
        """Send a message, and return whether ZeroMQ or the send buffer has accepted it."""
        try:
            self._sockets[effect.socket].send(effect.frames)
        except zmq.ZMQError as error:
            if error.errno not in UNDELIVERABLE:
                raise
            if error.errno == zmq.EHOSTUNREACH:
                self._machine.unroutable(self._now(), effect.socket, effect.frames[0])
                return False
            return self._sockets[effect.socket].handle_full_queue(effect.frames)
        return True

    # -- receiving messages, and handling timeouts ---------------------------------------------------------------------

    def _advance_machine(self) -> None:
        """Receive waiting messages, check the progress of large transfers, and then handle expired deadlines."""
        for name in list(self._sockets):
            self._receive_batch(name)
        now = self._now()
        interval_s = MIN_SAMPLE_INTERVAL_S if self._is_due(now) else SAMPLE_INTERVAL_S
        if now >= self._sampled_at + interval_s:
            self._uninterrupted(partial(self._sample_connections, now))
        if self._is_due(now):
            if self._machine.wants_health:
                self.report_health()
                # A request that is sent now must be newer than the losses of connections that were just noticed.
                now = self._now()
            try:
                self.perform(self._machine.handle_timeout(now))
            except ORDINARY_ERRORS:
                raise
            except BaseException:
                self._needs_repair = True
                raise

    def receive_all(self) -> bool:
        """Pass all waiting messages to the machine. Returns False if some are left after ``MAX_RECEIVE_ALL_S``."""
        until = self._now() + MAX_RECEIVE_ALL_S
        has_read_all = True
        for name in list(self._sockets):
            while self._receive_batch(name):
                if self._now() >= until:
                    has_read_all = False
                    break
        return has_read_all

    def report_health(self) -> None:
        """Tell the machine the state of its outgoing connections. On a blocking driver, use ``locked``."""
        for name, pattern_socket in self._sockets.items():
            self._machine.update_health(name, pattern_socket.health())

    def report_departures(self) -> None:
        """Tell the machine now which peers have disconnected. On a blocking driver, use ``locked``."""
        for pattern_socket in self._sockets.values():
            pattern_socket.report_departures()

    def _receive_batch(self, name: str) -> bool:
        """Receive one batch of messages from a socket. Returns whether more may be waiting."""
        source = self._sockets.get(name)
        if source is None or not source.can_receive:
            return False
        if source.read_ahead is not None:
            return self._forward_batch(source, source.read_ahead)
        for _ in range(MESSAGES_PER_BATCH):  # noqa: SIM110  # a generator is slower, and every message passes here
            if self._receive(source, NOBLOCK) is None:
                return False
        return True

    def _forward_batch(self, source: PatternSocket, read_ahead: ReadAhead) -> bool:
        """Receive one batch on a proxy's socket, and read ahead if many messages are waiting."""
        receive = self._receive
        checks_sizes = not read_ahead.is_throttled
        left = MESSAGES_PER_BATCH
        # The first message of each step reports any that were dropped before it, and tells the size of the others.
        while left > 0 and (message := receive(source, NOBLOCK)) is not None:
            count = read_ahead.count_per_step(message)
            for _ in range(1, count):
                if (message := receive(source, NOBLOCK)) is None:
                    read_ahead.behind_since = None
                    return False
                # A large message is a whole step, even if it follows small ones. Adding up all frames is slower.
                if message and (sum(map(len, message)) if checks_sizes else len(message[-1])) > STEP_BYTES:
                    break
            left -= count
            try:
                source.fill_backlog()
            except BaseException:
                self._needs_repair = True
                raise
        if left > 0:
            read_ahead.behind_since = None
            return False
        self._read_later(source.name)
        return True

    def _receive_one(self, name: str) -> bool:
        """Receive one message without blocking, and return whether there was one.

        The socket is not polled first, because that would cost an extra system call per message.
        """
        source = self._sockets.get(name)
        return source is not None and source.can_receive and self._receive(source, NOBLOCK) is not None

    def _receive(self, source: PatternSocket, flags: int) -> Frames | None:
        """Receive the next message, pass it to the machine, and return its frames.

        Returns None if no message is waiting, and an empty tuple in place of a message that was dropped.
        """
        try:
            try:
                message = source.receive(flags)
            except zmq.Again:
                return None
            except (MessageTooLarge, BacklogOverflow) as error:
                self._report_dropped(source, error)
                return ()
            # The socket judges the health of its connections by whether valid messages arrive. Telling it of every
            # message would be slow, so it asks for one after each sample or connection event.
            if source.wants_next_message:
                # The message was valid unless the machine counts it as refused.
                refused = self._machine.refused
                effects = self._machine.receive(self._now(), source.name, message)
                source.note_message(is_valid=self._machine.refused == refused)
                self.perform(effects)
            else:
                effects = self._machine.receive(self._now(), source.name, message)
                if effects:
                    self.perform(effects)
        except ORDINARY_ERRORS:
            raise
        except BaseException:
            self._needs_repair = True
            raise
        return message

    def _report_dropped(self, source: PatternSocket, error: MessageTooLarge | BacklogOverflow) -> None:
        if isinstance(error, BacklogOverflow):
            self._report_overflow(source.name, error)
        else:
            source.note_message(is_valid=True)
            self._report_oversized(source.name, error)

    def _is_due(self, now: float) -> bool:
        deadline = self._machine.next_deadline()
        return deadline is not None and now >= deadline

    def _sample_connections(self, now: float) -> None:
        self._sampled_at = now
        free_retired_frames()
        for pattern_socket in self._sockets.values():
            for progress in pattern_socket.sample():
                self._machine.progress(now, progress)
        if self.losses.is_in_use:
            self.losses.report(now)

    # -- interruptions -------------------------------------------------------------------------------------------------

    def note_interruption(self) -> None:
        """Record that an exception has interrupted a caller's own use of the state machine."""
        self._needs_repair = True

    def _repair(self) -> None:
        """Discard the messages that an interruption has cut in two, and let the state machine recover."""
        self._uninterrupted(self._repair_now)

    def _repair_now(self) -> None:
        torn = [name for name, pattern_socket in self._sockets.items() if pattern_socket.is_torn]
        try:
            for name in torn:
                # Only closing makes ZeroMQ discard an unfinished message. It still sends the complete ones before it.
                self._remove_socket(name).close(LINGER_MS)
                self._open_socket(name)
                if self._configs[name].bind:
                    logger.warning(REOPENED, self._owner)
        except NetworkError:
            self._close_sockets()
            raise
        for pattern_socket in self._sockets.values():
            pattern_socket.skip_partial_message()
        if self.is_open:
            unread = [outcome.item for outcome in self._unread_outcomes() if isinstance(outcome, DeliverItem)]
            self.perform(self._machine.interrupted(self._now(), Interruption(torn, unread, self._waiting_call_ids())))
        self._needs_repair = False

    def _waiting_call_ids(self) -> list[int]:
        """Return the calls that other threads are waiting for. Only a blocking driver has such threads."""
        return []

    # -- opening and closing -------------------------------------------------------------------------------------------

    def _open(self) -> None:
        if self._context is not None:
            raise UsageError(f"{self._owner} is already open")
        raise_file_limit()
        if self._given_context is None:
            self._check_private_context(self._configs.values())
        elif self._given_context.closed:
            raise UsageError(
                "the ZeroMQ context has already been terminated: pass an open context, or omit the argument"
            )
        check_any_reachable([each for config in self._configs.values() for each in endpoints_of(config.connect)])
        self._context = self._given_context or new_context()
        own_context = self._context if self._given_context is None else None
        self._finalizer = weakref.finalize(self, _close_abandoned, self._owner, self._socket_closer(), own_context)
        # No cleanup is needed at exit, when the operating system closes the sockets.
        self._finalizer.atexit = False
        _open_drivers.add(self)
        try:
            for name in self._configs:
                self._open_socket(name)
        except BaseException:
            self._close_sockets()
            self._end_context()
            raise
        self._is_inherited = False
        self._closing_period = None
        self._sampled_at = self._now()
        # Cancel the calls that were in progress at the fork. The returned effects are discarded, because they concern
        # the parent's connections.
        while self._abandoned_call_ids:
            self._machine.cancel(self._now(), self._abandoned_call_ids.pop())
        self.perform(self._machine.start(self._now()))

    def _socket_closer(self) -> Callable[[], None]:
        """Return a finalizer that closes the sockets. The finalizer must not reference the driver."""
        return partial(close_sockets, self._sockets)

    def _check_private_context(self, configs: Iterable[SocketConfig]) -> None:
        """Report what cannot work when the driver creates its own context: inproc endpoints, and authentication."""
        for config in configs:
            if config.needs_authenticator:
                logger.error(
                    "%s will reject every client, because it has ironhouse_options() but no context: pass the context "
                    "of the IronhouseDoor as context=",
                    self._owner,
                )
            for endpoint in endpoints_of(config.connect):
                if endpoint.startswith("inproc:"):
                    raise ConfigurationError(
                        f"{endpoint} is only reachable from sockets of the same context: pass that context as context="
                    )

    def _open_socket(self, name: str) -> None:
        if self._context is None:
            raise UsageError(f"{self._owner} is closed")
        opened = self._all_sockets[name]
        opened.open(self._context)
        self._sockets[name] = opened
        self._has_sampled_socket |= opened.is_sampled
        if opened.can_receive:
            self._watch(name, opened.socket)

    def _reopen_socket(self, effect: ReopenSocket) -> None:
        if effect.unless_connected and self._sockets[effect.socket].is_connected():
            return
        closed = self._remove_socket(effect.socket)
        if effect.lingers:
            # The user's ``zmq.LINGER`` does not apply to this wait, because it stops the protocol.
            closed.flush_for(LINGER_MS / 1000)
        closed.close(None if effect.lingers else 0)
        self._open_socket(effect.socket)

    def _remove_socket(self, name: str) -> PatternSocket:
        removed = self._sockets.pop(name)
        if removed.can_receive:
            self._unwatch(name, removed.socket)
        return removed

    def _read_unread(self) -> Iterator[tuple[str, Frames]]:
        """Remove and yield the sockets' waiting messages."""
        until = self._now() + MAX_COUNTING_S
        for name, source in list(self._sockets.items()):
            count = 0
            while source.can_receive and (count < MESSAGES_PER_BATCH or self._now() < until):
                count += 1
                try:
                    if count == 1:
                        source.skip_partial_message()
                    yield name, source.receive(NOBLOCK)
                except zmq.ZMQError:  # The socket is empty, or its context has been terminated.
                    break
                except MessageTooLarge as error:
                    self._report_oversized(name, error)
                except BacklogOverflow as overflow:
                    self._report_overflow(name, overflow)

    def _count_unfinished(self) -> None:
        self.losses.add(UNFINISHED, self._machine.count_unfinished(self._read_unread()))

    def begin_closing(self) -> ClosingPeriod:
        """Return the time that closing may take. The first call must be on the user's thread, to see its exception."""
        if self._closing_period is None:
            self._closing_period = ClosingPeriod()
        if self._has_seen_ctrl_c or self._needs_repair or not is_ending_normally():
            self._closing_period.limit_to(0)
        return self._closing_period

    def _sending_sockets(self) -> list[PatternSocket]:
        """Return the sockets that have peers, and must deliver their last messages."""
        sockets = [socket for socket in self._sockets.values() if socket.must_deliver]

        def read_events() -> None:
            # Reading fails if the context has been terminated.
            with suppress(zmq.ZMQError):
                for socket in sockets:
                    socket.read_events()

        if sockets:
            self._uninterrupted(read_events)
        return [socket for socket in sockets if socket.send_positions()]

    def _awaited_sockets(self) -> list[PatternSocket]:
        """Return the sockets for which closing lasts while their data moves."""
        if self.begin_closing().is_over:
            return []
        return [socket for socket in self._sending_sockets() if not socket.config.has_chosen_linger]

    def _wait_while_sending(self, period: ClosingPeriod, sockets: list[PatternSocket]) -> None:
        # A socket lingers in the background of the user's context, and its peer may be read only after ``close``.
        period.wait(sockets, shortens_linger=self._given_context is None)

    def _close_sockets(self, kept: Collection[PatternSocket] = ()) -> None:
        """Close the sockets. Those in ``kept`` are only removed, and the caller closes them."""
        self._uninterrupted(self._count_unfinished)
        # Log while the sockets are still open, because a log handler may publish through this very object.
        self.losses.flush()
        for name, pattern_socket in list(self._sockets.items()):
            if pattern_socket in kept:
                self._remove_socket(name)
                continue
            try:
                pattern_socket.flush_for(pattern_socket.linger_s)
            finally:
                self._uninterrupted(partial(self._close_socket, name))

    def _close_socket(self, name: str) -> None:
        self._remove_socket(name).close(None)
        free_retired_frames()

    def _end_context(self) -> None:
        """Release the context. Terminating a private context blocks for up to ``linger_ms`` to flush messages."""
        context = self._context
        self._finalizer.detach()
        _open_drivers.discard(self)
        self._context = None
        if context is not None and self._given_context is None:
            context.term()
            for pattern_socket in self._all_sockets.values():
                pattern_socket.finish_lingering()

    # -- forks ---------------------------------------------------------------------------------------------------------

    def forget_after_fork(self) -> None:
        """Discard the sockets and the context in a forked child, without closing them: the parent still uses them."""
        self._finalizer.detach()
        _inherited.append((self._context, self._all_sockets))
        self._context = None
        self._given_context = None
        self._all_sockets = {
            name: PatternSocket(name, config, self._machine, self._owner) for name, config in self._configs.items()
        }
        self._sockets = {}
        self._is_inherited = True
        self.belongs_to_parent = self._machine.has_file or any(config.bind for config in self._configs.values())

    @property
    def _can_reopen(self) -> bool:
        """Whether this is a forked child that may open its own sockets. It cannot bind the parent's endpoints."""
        return self._is_inherited and not self.belongs_to_parent

    def check_not_parents(self) -> None:
        """Raise ``UsageError`` in a forked child, if the endpoint or the file belongs to the parent."""
        if self.belongs_to_parent:
            raise self._parents_error()

    def _parents_error(self) -> UsageError:
        resource = "file" if self._machine.has_file else "endpoint"
        return UsageError(
            f"{self._owner} was opened before this process forked, and its {resource} belongs to the parent: create "
            "it after the fork"
        )

    def _not_open_error(self, advice: str) -> UsageError:
        if self._is_inherited and not self._can_reopen:
            return self._parents_error()
        return UsageError(f"{self._owner} {advice}")

    # -- errors and warnings -------------------------------------------------------------------------------------------

    def _add_likely_cause(self, error: NetworkError) -> None:
        """Add the likely cause to a ``RequestTimeout``: connection faults, or a recently dropped message."""
        if not isinstance(error, RequestTimeout):
            return
        faults = dict.fromkeys(fault for pattern_socket in self._sockets.values() for fault in pattern_socket.faults())
        if faults:
            error.args = (f"{error}. Last connection error: {'; '.join(faults)}",)
        if self._now() < self._oversized_at + RECENT_S:
            self._oversized_at = -math.inf
            error.args = (f"{error}. A recent message, perhaps the answer, was dropped: {self._oversized_reason}",)

    def _report_overflow(self, name: str, overflow: BacklogOverflow) -> None:
        now = self._now()
        if self._configs[name].max_backlog_bytes is not None:
            self.losses.add(TOO_FAR_BEHIND, overflow.messages, limit=overflow.limit_bytes)
            self._machine.count_lost(name, overflow.messages)
        elif not self._machine.skips_messages:
            self.losses.add(
                OVERFLOWED,
                overflow.messages,
                endpoint=self.endpoint(name),
                limit_mib=overflow.limit_bytes / 2**20,
                advice=self._machine.backlog_advice,
            )
            self.losses.report(now)
        self.perform(self._machine.overflowed(now, name))

    def _report_oversized(self, name: str, error: MessageTooLarge) -> None:
        self._machine.dropped_oversized(name, error.sender if isinstance(error, OversizedMessage) else b"")
        self._oversized_at = self._now()
        self._oversized_reason = str(error)
        self.losses.add(OVERSIZED, endpoint=self.endpoint(name), reason=self._oversized_reason)
        self.losses.report(self._oversized_at)


class _HandlerCall(Generic[Item]):
    """The context manager of ``Driver.handling``. Every request passes here, and a generator takes twice as long."""

    __slots__ = ("_driver", "_item", "_routing_id", "_token")

    def __init__(self, driver: Driver[Item], item: Item, routing_id: bytes) -> None:
        self._driver = driver
        self._item = item
        self._routing_id = routing_id

    def __enter__(self) -> None:
        self._token = current_caller.set(self._routing_id)

    def __exit__(self, error_type: type[BaseException] | None, *details: object) -> None:
        try:
            if error_type is not None:
                self._driver.abandon(self._item)
        finally:
            try:  # noqa: SIM105  # ``suppress`` is slower
                current_caller.reset(self._token)
            except ValueError:  # The garbage collector may end an abandoned coroutine in another context.
                pass


def flush_and_close(socket: PatternSocket) -> None:
    """Close a socket. This blocks for up to its linger period if it has buffered messages."""
    try:
        socket.flush_for(socket.linger_s)
    finally:
        socket.close(None)


# Garbage collection of a ZeroMQ context with open sockets blocks forever, and ignores Ctrl-C. ``weakref.finalize``
# therefore keeps the sockets and the context alive until the driver is collected, and then closes them in order.


def close_sockets(sockets: dict[str, PatternSocket]) -> None:
    while sockets:
        _, socket = sockets.popitem()
        socket.close(linger_ms=0)


def _close_abandoned(owner: str, close: Callable[[], None], context: Context | None) -> None:
    warnings.warn(f"{owner} was never closed: use it in a `with` block", ResourceWarning, stacklevel=2)
    close()
    if context is not None:
        context.term()


def open_drivers() -> list[Driver[Any]]:
    return list(_open_drivers)


def _forget_after_fork() -> None:
    for driver in list(_open_drivers):
        driver.forget_after_fork()
    _open_drivers.clear()


# A forked child keeps references to inherited sockets here. If they were garbage collected, pyzmq would warn that they
# were never closed.
_inherited: list[object] = []
_open_drivers: weakref.WeakSet[Driver[Any]] = weakref.WeakSet()
register_at_fork(after_in_child=_forget_after_fork)
