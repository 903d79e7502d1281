"""What both drivers share: they own the sockets, pass messages to the machine and carry out its effects."""

from __future__ import annotations

import logging
import math
import os
import re
import warnings
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Concatenate, Final, Generic, ParamSpec

import zmq

from zmesh.base.process.open_files import raise_file_limit
from zmesh.errors import ConfigurationError, MessageTooLarge, UsageError
from zmesh.patterns.machine.frames import NOBLOCK, receiver_of, sender_of
from zmesh.patterns.machine.protocol import (
    DeliverItem,
    Effect,
    Frames,
    Item,
    PatternMachine,
    ReopenSocket,
    ReportError,
    SendMessage,
)
from zmesh.patterns.machine.settings import endpoints_of
from zmesh.patterns.machine.sockets import Context, Socket, SocketConfigs

logger = logging.getLogger("zmesh.patterns")

P = ParamSpec("P")

UNDELIVERABLE: Final = (int(zmq.EAGAIN), int(zmq.EHOSTUNREACH))
MESSAGES_PER_BATCH: Final = 1000  # read from one socket before other sockets and deadlines get their turn
LOG_AGAIN_S: Final = 60.0  # strangers must not fill the log
CLOSED: Final = "this client or server was closed while the call was in progress"


class Driver(ABC, Generic[Item]):
    """Runs a machine on open sockets. ``context`` is the user's and stays open; with None the driver makes its own.

    ``owner`` is what the user calls it. Messages use that name.

    All messages that have arrived are received before a deadline is judged. So a process that was suspended does not
    take peers for dead whose heartbeats wait in its sockets.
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
        self._configs = configs
        self._given_context = context
        self._owner = owner
        self._context: Context | None = None
        self.sockets: dict[str, Socket] = {}
        self._senders: dict[str, Callable[[Frames], None]] = {}
        self._receivers: dict[str, Callable[[int], list[bytes]]] = {}  # of the sockets that can receive
        self._readable_names = frozenset(name for name, config in configs.items() if config.can_receive)
        self._too_long = 0  # messages with a frame beyond that, since the log's last line about them
        self._log_at = -math.inf
        self._last_ticket = 0

    @abstractmethod
    def _check_open(self) -> None:
        """Raise ``UsageError``, which says what to do, if the driver is not open."""

    @abstractmethod
    def _now(self) -> float:
        """The time by the clock of the machine's deadlines."""

    @abstractmethod
    def _watch(self, name: str, socket: Socket) -> None:
        """Begin to read this socket."""

    @abstractmethod
    def _unwatch(self, name: str, socket: Socket) -> None:
        """Stop reading this socket, which is about to be closed."""

    @abstractmethod
    def _hand_over(self, outcome: DeliverItem[Item] | ReportError) -> None:
        """Give this to the call that waits for it."""

    @property
    def is_open(self) -> bool:
        return self._context is not None and bool(self.sockets)

    def endpoint(self, name: str) -> str:
        """Where a bound socket listens, with the port that was chosen for ``tcp://...:*``."""
        self._check_open()
        if name not in self._configs:
            raise UsageError(f"unknown socket {name!r}: the sockets are {', '.join(map(repr, self._configs))}")
        listens = self.sockets[name].getsockopt_string(zmq.LAST_ENDPOINT)
        return re.sub(r"\[::ffff:([\d.]+)\]", r"\1", str(listens))  # IPv4, as a socket for both families writes it

    def act(
        self, step: Callable[Concatenate[float, P], Iterable[Effect[Item]]], *arguments: P.args, **keywords: P.kwargs
    ) -> None:
        """Call a method of the machine with the time and these arguments, and carry out its effects."""
        self._check_open()
        self.perform(step(self._now(), *arguments, **keywords))

    def perform(self, effects: Iterable[Effect[Item]]) -> None:
        """Carry out effects in their order, then those with which the machine answers what could not be sent."""
        while True:
            more: list[Effect[Item]] = []
            for effect in effects:
                if isinstance(effect, SendMessage):
                    if not self._send(effect):
                        more += self._machine.unsent(self._now(), effect.socket, effect.frames)
                elif isinstance(effect, ReopenSocket):
                    self._close_socket(effect.socket, None if effect.lingers else 0)
                    self._open_socket(effect.socket)
                else:
                    self._hand_over(effect)
            if not more:
                return
            effects = more

    @contextmanager
    def handling(self, item: Item) -> Iterator[None]:
        """Tell the machine if the block, in which the user's handler works on this item, does not end well."""
        try:
            yield
        except BaseException:
            if self.is_open:
                self.act(self._machine.abandon, item)
            else:
                self._machine.abandon(self._now(), item)
            raise

    def forget_after_fork(self) -> None:
        """In a child process: the sockets belong to the parent, so leave them alone."""
        self._finalizer.detach()
        self._context = None

    def _open(self) -> None:
        if self._context is not None:
            raise UsageError(f"{self._owner} is already open")
        raise_file_limit()
        if self._given_context is None:
            self._check_reachable()
        elif self._given_context.closed:
            raise UsageError(
                "the ZeroMQ context has already been terminated: pass an open context, or omit the argument"
            )
        self._context = self._given_context or zmq.Context()
        own_context = self._context if self._given_context is None else None
        self._finalizer = weakref.finalize(self, _close_abandoned, self._owner, self.sockets, own_context)
        self._finalizer.atexit = False  # at exit the operating system closes the sockets
        _open_drivers.add(self)
        try:
            for name in self._configs:
                self._open_socket(name)
        except BaseException:
            self._close_sockets()
            self._end_context()
            raise
        self.perform(self._machine.start(self._now()))

    def _check_reachable(self) -> None:
        """With a context of its own, nobody can be there."""
        for config in self._configs.values():
            for endpoint in endpoints_of(config.connect):
                if endpoint.startswith("inproc:"):
                    raise ConfigurationError(
                        f"{endpoint} is only reachable from sockets of the same context: pass that context as context="
                    )

    def _open_socket(self, name: str) -> None:
        if self._context is None:
            raise UsageError(f"{self._owner} is closed")
        socket = self.sockets[name] = self._configs[name].open(self._context)
        self._senders[name] = sender_of(socket)
        if name in self._readable_names:
            self._receivers[name] = receiver_of(
                socket, self._configs[name].longest_frame, self._configs[name].gives_views
            )
            self._watch(name, socket)

    def _close_socket(self, name: str, linger_ms: int | None) -> None:
        socket = self.sockets.pop(name)
        del self._senders[name]
        if self._receivers.pop(name, None) is not None:
            self._unwatch(name, socket)
        socket.close(linger_ms)

    def _close_sockets(self) -> None:
        for name in list(self.sockets):
            self._close_socket(name, None)

    def _end_context(self) -> None:
        """Blocks until unsent messages have left, or until the sockets' ``linger_ms`` are over."""
        context = self._context
        self._context = None
        self._finalizer.detach()
        _open_drivers.discard(self)
        if context is not None and self._given_context is None:
            context.term()

    def _send(self, effect: SendMessage) -> bool:
        try:
            self._senders[effect.socket](effect.frames)
        except zmq.ZMQError as error:
            if error.errno not in UNDELIVERABLE:
                raise
            return False
        return True

    def _read_all(self, name: str) -> bool:
        """Receive what has arrived on a socket; whether there may be more."""
        return all(self._read_one(name) for _ in range(MESSAGES_PER_BATCH))

    def _read_one(self, name: str) -> bool:
        """Receive a message; False if there is none. Polling the socket first would cost a system call a message."""
        receive = self._receivers.get(name)  # None if the previous message made the machine close it
        if receive is None:
            return False
        try:
            message = receive(NOBLOCK)
        except zmq.Again:
            return False
        except MessageTooLarge as error:
            self._report_too_long(name, error)
            return True
        self.perform(self._machine.receive(self._now(), name, message))
        return True

    def _report_too_long(self, name: str, error: MessageTooLarge) -> None:
        self._too_long += 1
        now = self._now()
        if now < self._log_at:
            return
        dropped = "a message was" if self._too_long == 1 else f"{self._too_long} messages were"
        logger.warning("%s dropped on %s: %s", dropped, self.endpoint(name), error)
        self._too_long = 0
        self._log_at = now + LOG_AGAIN_S

    def _new_ticket(self) -> int:
        self._last_ticket += 1
        return self._last_ticket


# When a ZeroMQ context is collected as garbage, it waits for its open sockets for ever, and Ctrl-C does not end that.
# So ``weakref.finalize`` keeps both alive until the driver itself is collected, and closes them in the right order
# then.


def _close_abandoned(owner: str, sockets: dict[str, Socket], context: Context | None) -> None:
    warnings.warn(f"{owner} was never closed: use it in a `with` block", ResourceWarning, stacklevel=2)
    for socket in sockets.values():
        socket.close(0)
    if context is not None:
        context.term()


def _forget_after_fork() -> None:
    for driver in list(_open_drivers):
        driver.forget_after_fork()
    _open_drivers.clear()


_open_drivers: weakref.WeakSet[Driver[Any]] = weakref.WeakSet()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_after_fork)
