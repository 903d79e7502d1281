"""What every pattern is made of: a protocol machine, and the drivers that run it on ZeroMQ sockets.

A pattern's protocol is a ``PatternMachine``. It does no input or output and reads no clock: it is told the time, which
message has arrived or which deadline has passed, and returns effects. A driver carries them out, in their order.
``BlockingDriver`` is for programs without an event loop, ``AsyncDriver`` for asyncio; the tests' simulator is a third.

The classes that users hold are ``Handle``s: one on each driver, with a common base class for what both share.
"""

from __future__ import annotations

import asyncio
import enum
import errno
import functools
import inspect
import logging
import math
import os
import re
import threading
import time
import warnings
import weakref
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from socket import AF_INET, getaddrinfo, if_nameindex
from types import UnionType
from typing import Any, ClassVar, Concatenate, Final, Generic, NamedTuple, ParamSpec, Self, TypeVar

import zmq

from zmesh.base.process.open_files import raise_file_limit
from zmesh.base.process.threads import in_thread
from zmesh.base.public import exported_from
from zmesh.errors import (
    AddressInUse,
    ConfigurationError,
    InternalError,
    MessageTooLarge,
    NetworkError,
    UsageError,
    check,
)

logger = logging.getLogger("zmesh.patterns")

Socket = zmq.Socket[bytes]
Context = zmq.Context[Socket]
Frames = Sequence[bytes]  # a ZeroMQ message; on a ROUTER the first frame is the peer's routing id

Item = TypeVar("Item")  # what a machine delivers to its user
P = ParamSpec("P")


class SendMessage(NamedTuple):
    """Send this message on the socket with this name."""

    socket: str
    frames: Frames


class ReopenSocket(NamedTuple):
    """Close the socket and open it again. This drops what is on its way to it, and what is queued in it.

    With ``lingers``, what is queued still has ``SocketConfig.linger_ms`` to leave.
    """

    socket: str
    lingers: bool = False


class DeliverItem(NamedTuple, Generic[Item]):
    """Give this to the user: as the result of the call with this ticket, or with ticket 0 as something that arrived."""

    item: Item
    ticket: int = 0


class ReportError(NamedTuple):
    """Raise this in the call with this ticket, or with ticket 0 in the next call that waits for an item."""

    error: NetworkError
    ticket: int = 0


Effect = SendMessage | ReopenSocket | DeliverItem[Item] | ReportError


class PatternMachine(Generic[Item]):
    """The protocol of one side of a pattern. A subclass overrides what it needs; the rest does nothing.

    Machines know their sockets by the names that the pattern's ``SocketConfig``s have. The order of effects counts.
    """

    def start(self, now: float) -> Iterable[Effect[Item]]:
        """The sockets are open."""
        return ()

    def receive(self, now: float, socket: str, frames: Frames) -> Iterable[Effect[Item]]:
        """A message has arrived. It may come from anybody, so this must not raise, whatever the frames are."""
        return ()

    def unsent(self, now: float, socket: str, frames: Frames) -> Iterable[Effect[Item]]:
        """A message was dropped: the ROUTER's peer has gone, or the queue to it is full."""
        return ()

    def cancel(self, now: float, ticket: int) -> Iterable[Effect[Item]]:
        """Nobody waits for the result of this call any more. Ticket 0 is whoever takes what arrives."""
        return ()

    def abandon(self, now: float, item: Item) -> Iterable[Effect[Item]]:
        """The user has taken this item and does not finish it: his handler has failed, or was cancelled."""
        return ()

    def handle_timeout(self, now: float) -> Iterable[Effect[Item]]:
        """Do what is due. All messages that had arrived by ``now`` have been received before."""
        return ()

    def next_deadline(self) -> float | None:
        """When to call ``handle_timeout``."""
        return None


State = TypeVar("State", bound=enum.Enum)
Event = TypeVar("Event", bound=enum.Enum)


class StateTable(Generic[State, Event]):
    """A machine's states: rows of a state, an event and the next state. An event that is in no row cannot happen.

    The machine goes by it, and ``tests/patterns/test_pages.py`` compares it with the diagram in the documentation.
    """

    def __init__(self, first: State, rows: Iterable[tuple[State, Event, State]]) -> None:
        self.first = first
        self.rows = tuple(rows)
        self._next = {(before, event): after for before, event, after in self.rows}
        check(len(self._next) == len(self.rows), "the state table has two transitions for the same state and event")

    def after(self, state: State, event: Event) -> State:
        """The next state."""
        following = self._next.get((state, event))
        if following is None:
            raise InternalError(f"unexpected event {event} in state {state} (this is a bug in zmesh, please report it)")
        return following

    def diagram(self) -> str:
        """The table as a Mermaid state diagram."""

        def name(state: enum.Enum) -> str:
            return str(state.value).replace(" ", "_")

        lines = ["stateDiagram-v2", f"    [*] --> {name(self.first)}"]
        lines += [f"    {name(before)} --> {name(after)}: {event.value}" for before, event, after in self.rows]
        return "\n".join(lines)


# -- settings that several patterns have -------------------------------------------------------------------------------


@exported_from("zmesh.patterns")
@dataclass(frozen=True, slots=True)
class Pulse:
    """The heartbeat interval, and the timeout after which a silent peer is dead. Give both sides the same values."""

    heartbeat_s: float = 1.0  # between two heartbeats
    silence_s: float = 3.0  # a peer that was silent for so long is taken for dead

    def __post_init__(self) -> None:
        check_times(heartbeat_s=self.heartbeat_s, silence_s=self.silence_s)
        if self.heartbeat_s >= self.silence_s:
            raise ConfigurationError(
                f"heartbeat_s={self.heartbeat_s} must be less than silence_s={self.silence_s}, ideally a third of it"
            )


def check_times(**given: float) -> None:
    """Raise ``ConfigurationError`` unless each is a number above 0; infinity is one."""
    for name, value in given.items():
        if not _is_above_zero(value, int | float):
            raise ConfigurationError(f"{name}={value!r} must be a number above 0")


def check_counts(**given: int) -> None:
    """Raise ``ConfigurationError`` unless each is a whole number above 0."""
    for name, value in given.items():
        if not _is_above_zero(value, int):
            raise ConfigurationError(f"{name}={value!r} must be a whole number above 0")


def is_number(value: object, below: float) -> bool:
    """Whether it is a whole number from 0 on that is below the limit."""
    return isinstance(value, int) and 0 <= value < below


def _is_above_zero(value: object, kind: type | UnionType) -> bool:
    return isinstance(value, kind) and value > 0  # type: ignore[operator]  # a number; NaN is not above anything


Setting = TypeVar("Setting")


def setting(name: str, given: Setting | None, default: Setting) -> Setting:
    """What the user has given, or the default. Raises ``ConfigurationError`` for another kind of thing."""
    if given is None:
        return default
    if not isinstance(given, type(default)):
        raise ConfigurationError(f"{name}={given!r} must be a {type(default).__name__}, for example {default!r}")
    return given


def endpoints_of(given: object) -> list[str]:
    """Where to connect or listen: one endpoint, or several. Raises ``ConfigurationError``."""
    if isinstance(given, str):
        return [given]
    endpoints: list[Any] = list(given) if isinstance(given, Iterable) and not isinstance(given, bytes) else [given]
    for endpoint in endpoints:
        if not isinstance(endpoint, str):
            raise ConfigurationError(
                f"invalid endpoint {endpoint!r}: it must be a string, such as 'tcp://127.0.0.1:5555'"
            )
    return endpoints


def topics_of(given: object) -> list[bytes]:
    """One topic, or several. Raises ``UsageError``."""
    topics: list[Any] = list(given) if isinstance(given, Iterable) and not isinstance(given, bytes | str) else [given]
    for topic in topics:
        if not isinstance(topic, bytes):
            raise UsageError(f"a topic must be bytes, not {type(topic).__name__}: encode it first")
    return topics


def text_of(name: str, given: object) -> str:
    """A name, which may be given as bytes, as pyzmq has it. Raises ``UsageError``."""
    try:
        text = given.decode() if isinstance(given, bytes) else given
    except UnicodeDecodeError:
        text = ""
    if not isinstance(text, str) or not text.isprintable() or not text:
        raise UsageError(
            f"{given!r} is not a valid {name}: it must have at least one character, and only printable ones"
        )
    return text


def path_of(given: str | Path) -> Path:
    """Raises ``UsageError`` for what is no path."""
    try:
        return Path(given)
    except TypeError:
        raise UsageError(f"invalid path {given!r}: it must be a string or a Path") from None


# -- sockets and messages ----------------------------------------------------------------------------------------------

MAX_FRAME_BYTES: Final = 1024 * 1024  # a message with a longer frame is dropped, with a line in the log

# ZeroMQ disconnects a peer that sends a frame of more than so many times the limit, before it fills the memory.
# It tells nobody, not even a monitor.
CUT_OFF_FACTOR: Final = 64

Options = Mapping[int, int | bytes]  # ZeroMQ's socket options

# There are no ZMTP heartbeats here: with a bounded receive queue a peer can abort the process with them (libzmq #3937).
# For the same reason receive queues are unbounded. Machines bound what they hold.
_DEFAULT_OPTIONS: Final[Options] = {
    zmq.RCVHWM: 0,
    zmq.IPV6: 1,
    zmq.RECONNECT_IVL: 100,
    zmq.RECONNECT_IVL_MAX: 3000,  # ms; ZeroMQ's default is to try every 100 ms for ever
    zmq.CONNECT_TIMEOUT: 3000,
    zmq.HANDSHAKE_IVL: 3000,
    zmq.BACKLOG: 1024,
    zmq.TCP_KEEPALIVE: 1,  # finds out within 90 s that a peer vanished, even if nothing is sent
    zmq.TCP_KEEPALIVE_IDLE: 60,
    zmq.TCP_KEEPALIVE_INTVL: 10,
    zmq.TCP_KEEPALIVE_CNT: 3,
    zmq.TCP_MAXRT: 5000,  # ms without an acknowledgement; for longer, what is sent would stay in memory
}


@dataclass(frozen=True, slots=True)
class SocketConfig:
    """How to open a socket. The user's ``options``, such as CURVE keys, override the pattern's ``defaults``.

    Raises ``UsageError`` for what the user has given and no socket takes.
    """

    kind: int
    connect: str | Sequence[str] = ()
    bind: str | Sequence[str] = ()
    options: Options | None = None
    defaults: Options = field(default_factory=dict)
    subscriptions: bytes | Sequence[bytes] = ()
    linger_ms: int = 1000  # how long unsent messages have to leave when the socket is closed
    max_frame_bytes: int = MAX_FRAME_BYTES

    def __post_init__(self) -> None:
        if not isinstance(self.max_frame_bytes, int):
            raise ConfigurationError(f"max_frame_bytes={self.max_frame_bytes!r} must be a whole number")
        if not isinstance(self.options or {}, Mapping):
            raise ConfigurationError("options must be a dictionary, for example {zmq.SNDHWM: 1000}")

    @property
    def can_receive(self) -> bool:
        return self.kind not in (zmq.PUB, zmq.PUSH)

    @property
    def longest_frame(self) -> float:
        """The limit for frames that arrive; none where the user has left that to ZeroMQ."""
        is_theirs = self.max_frame_bytes < 0 or zmq.MAXMSGSIZE in (self.options or {})
        return math.inf if is_theirs else self.max_frame_bytes

    def open(self, context: Context) -> Socket:
        """The socket, bound and connected. Raises ``ConfigurationError`` and ``AddressInUse``."""
        cut_off_bytes = min(self.max_frame_bytes * CUT_OFF_FACTOR, 2**63 - 1) if self.max_frame_bytes >= 0 else -1
        options: dict[int, int | bytes] = {zmq.LINGER: self.linger_ms, zmq.MAXMSGSIZE: cut_off_bytes}
        if self.kind == zmq.ROUTER:
            options[zmq.ROUTER_MANDATORY] = 1  # report messages to peers that have gone, instead of dropping them
        if self.kind in (zmq.SUB, zmq.XSUB):
            options[zmq.SNDHWM] = 0  # of subscriptions: on a new connection libzmq drops those beyond it
        socket = _new_socket(context, self.kind)
        try:
            for option, value in {**_DEFAULT_OPTIONS, **options, **self.defaults, **(self.options or {})}.items():
                _set_option(socket, option, value)
            for topic in topics_of(self.subscriptions):
                socket.set(zmq.SUBSCRIBE, topic)
            for attach, endpoints in ((socket.bind, self.bind), (socket.connect, self.connect)):
                for endpoint in endpoints_of(endpoints):
                    if zmq.IPV6 not in (self.options or {}):
                        socket.set(zmq.IPV6, not prefers_ipv4(endpoint))
                    _attach(attach, endpoint)
        except BaseException:
            socket.close(0)
            raise
        return socket


SocketConfigs = Mapping[str, SocketConfig]  # by the names that the machine uses


def _new_socket(context: Context, kind: int) -> Socket:
    try:
        return context.socket(kind)
    except zmq.ZMQError as error:
        if error.errno != errno.EMFILE:
            raise
        advice = "close some, start the process with a higher `ulimit -n`, or set zmq.MAX_SOCKETS on your context"
        raise UsageError(f"there are too many open sockets or files: {advice}") from None


def _set_option(socket: Socket, option: int, value: int | bytes) -> None:
    try:
        socket.set(option, value)
    except (zmq.ZMQError, TypeError) as error:
        try:
            name = zmq.SocketOption(option).name
        except ValueError:
            name = str(option)
        shown = f"{len(value)} bytes" if isinstance(value, bytes) else repr(value)  # it may be a secret key
        raise ConfigurationError(f"ZeroMQ does not accept {shown} for its option {name}: {error}") from None


@functools.cache
def prefers_ipv4(endpoint: str) -> bool:
    """Whether it names a host or an interface that has an IPv4 address, and perhaps an IPv6 address too.

    libzmq would take the latter, where plain ZeroMQ sockets neither listen nor connect. This may wait for the DNS.
    """
    host = re.fullmatch(r"tcp://(?:.*;)?([^;:]*[^;:\d.*][^;:]*):[^:]+", endpoint)
    if host is None:
        return False
    if host[1] in [interface for _, interface in if_nameindex()]:
        return True
    try:
        return any(family == AF_INET for family, *_ in getaddrinfo(host[1], None))
    except (OSError, UnicodeError):
        return False


def _attach(attach: object, endpoint: str) -> None:
    port = re.search(r"^tcp://.*:(\d+)$", endpoint)
    if port is not None and int(port[1]) > 65535:  # libzmq would take another one
        raise ConfigurationError(f"invalid endpoint {endpoint!r}: the port must be at most 65535")
    try:
        attach(endpoint)  # type: ignore[operator]  # bind or connect: pyzmq's return types differ
    except zmq.ZMQError as error:
        if error.errno == zmq.EADDRINUSE:  # on Windows, the numbers of ``errno`` are not those of libzmq
            raise AddressInUse(
                f"{endpoint} is already in use by another program: stop it, or choose another port"
            ) from None
        reason = f"{zmq.strerror(error.errno or 0)}. Use an endpoint such as 'tcp://127.0.0.1:5555'"
        raise ConfigurationError(f"cannot use the endpoint {endpoint!r}: {reason}") from None


def check_frames(frames: Sequence[bytes], max_frame_bytes: int = MAX_FRAME_BYTES) -> None:
    """Raise ``UsageError`` for a message that cannot be sent: the peer would disconnect when a frame is too long."""
    if not frames:
        raise UsageError("a message must have at least one frame: pass b'' for an empty one")
    for frame in frames:
        if not isinstance(frame, bytes):
            raise UsageError(f"a frame must be bytes, not {type(frame).__name__}: encode it first")
        if 0 <= max_frame_bytes < len(frame):
            raise MessageTooLarge(_too_long(len(frame), max_frame_bytes))


def _too_long(size: int, max_frame_bytes: float) -> str:
    return (
        f"a frame of {size} bytes exceeds max_frame_bytes={max_frame_bytes}: send it in pieces, "
        "or raise the limit on both sides"
    )


Reply = bytes | Sequence[bytes]  # what a user's handler returns: one frame, or several


def reply_frames(reply: Reply, max_frame_bytes: int) -> Frames:
    """The frames of a handler's reply. Raises ``UsageError`` if they cannot be sent."""
    frames = [reply] if isinstance(reply, bytes) else reply
    _check_returned(frames)
    check_frames(frames, max_frame_bytes)
    return frames


def _check_returned(reply: object) -> None:
    if inspect.iscoroutine(reply):
        reply.close()
        raise UsageError("the handler is a coroutine function: use the asyncio class, whose name starts with Async")
    if not isinstance(reply, Sequence) or isinstance(reply, str):
        raise UsageError(f"a handler must return bytes or a list of bytes, not {type(reply).__name__}")


Result = TypeVar("Result")


async def until_free(is_busy: Callable[[], bool]) -> None:
    """Let asyncio close the generator of an ``async for`` loop that was left, which it does some ticks later."""
    for _ in range(3):
        if is_busy():
            await asyncio.sleep(0)


async def awaited(result: Result | Awaitable[Result]) -> Result:
    """The result of a user's function, which may be a coroutine function or a plain one."""
    return await result if inspect.isawaitable(result) else result


# -- the classes that users hold ---------------------------------------------------------------------------------------


class Handle(ABC, Generic[Item]):
    """The base of what a pattern's blocking class and its asyncio class have in common."""

    _driver: Driver[Item]

    @abstractmethod
    def _drive(self, machine: PatternMachine[Item], configs: SocketConfigs, context: Context | None) -> None:
        """Give the machine a driver. Constructors call this last."""


class BlockingHandle(Handle[Item]):
    """The base class of blocking pattern objects. It is open once created, and calls from threads are serialized."""

    _driver: BlockingDriver[Item]

    def close(self) -> None:
        """Close the sockets. This waits up to a second for unsent messages."""
        self._driver.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def _drive(self, machine: PatternMachine[Item], configs: SocketConfigs, context: Context | None) -> None:
        self._driver = BlockingDriver(machine, configs, context, type(self).__name__)


class StoppableHandle(BlockingHandle[Item]):
    """A blocking pattern object with a long-running method, which ``stop`` ends."""

    def stop(self) -> None:
        """End the method that waits or serves, after the request at hand; from a signal handler or another thread."""
        self._driver.stop()


class BlockingService(StoppableHandle[Item]):
    """A service that runs while its ``run`` method does. The asyncio version runs during its ``async with`` block."""

    def run(self, for_s: float | None = None) -> None:
        """Serve for so many seconds, or until ``stop`` is called or Ctrl-C is pressed."""
        self._driver.run(for_s)


class AsyncHandle(Handle[Item]):
    """``async with`` opens it, on the event loop that it then belongs to, and closes it."""

    _driver: AsyncDriver[Item]

    async def __aenter__(self) -> Self:
        await self._driver.open()
        return self

    async def __aexit__(self, *error: object) -> None:
        await self._driver.close()

    def _drive(self, machine: PatternMachine[Item], configs: SocketConfigs, context: Context | None) -> None:
        self._driver = AsyncDriver(machine, configs, context, type(self).__name__)


class Listener(Handle[Item]):
    """Has one socket that listens."""

    _listening_socket: ClassVar[str]

    def endpoint(self) -> str:
        """Where it listens, with the port that was chosen for ``tcp://...:*``."""
        return self._driver.endpoint(self._listening_socket)


class NamedListener(Handle[None]):
    """Has several sockets that listen."""

    def endpoint(self, name: str) -> str:
        """Where its socket ``name`` listens, with the port that was chosen for ``tcp://...:*``."""
        return self._driver.endpoint(name)


# -- drivers -----------------------------------------------------------------------------------------------------------

# Plain integers: pyzmq's enumerations cost 4,000 ns in an expression such as ``events & POLLIN``.
EVENTS: Final = int(zmq.EVENTS)
POLLIN: Final = int(zmq.POLLIN)
NOBLOCK: Final = int(zmq.NOBLOCK)
SNDMORE_NOBLOCK: Final = int(zmq.SNDMORE) | NOBLOCK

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
        self._senders[name] = _sender(socket)
        if name in self._readable_names:
            self._receivers[name] = _receiver(socket, self._configs[name].longest_frame)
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


MAX_WAIT_S: Final = 0.1  # how long one wait lasts before it checks whether another thread wants something
SHARED_WAIT_S: Final = 0.001  # the same, if one has wanted something in the last ``SHARED_S``
SHARED_S: Final = 1.0
CATCH_UP_S: Final = 0.05  # how often ``catch_up`` does its work, so that heartbeats are sent and answered in time


class _SocketLock:
    """A lock for the sockets, since ZeroMQ aborts the process when two threads use one at the same time."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._owner = 0  # the thread that holds the lock
        self._depth = 0  # of its ``with`` blocks
        self._waiting: set[int] = set()  # threads
        self._shared_until = 0.0

    def __enter__(self) -> None:
        thread = threading.get_ident()
        if not self._lock.acquire(blocking=False):
            self._waiting.add(thread)
            self._shared_until = time.monotonic() + SHARED_S
            try:
                self._lock.acquire()
            finally:
                self._waiting.discard(thread)
        self._owner = thread
        self._depth += 1

    def __exit__(self, *error: object) -> None:
        if self._owner != threading.get_ident():
            return  # Ctrl-C came while another thread held the lock
        self._depth -= 1
        if not self._depth:
            self._owner = 0
        self._lock.release()

    def give_way(self) -> None:
        """Release the lock for a moment if another thread waits for it, unless this is a nested use."""
        if self._waiting and self._depth == 1:
            self.__exit__()
            time.sleep(SHARED_WAIT_S)
            self.__enter__()

    def longest_wait_s(self, now: float) -> float:
        return SHARED_WAIT_S if now < self._shared_until else MAX_WAIT_S


class BlockingDriver(Driver[Item], Generic[Item]):
    """Runs the machine only while one of its methods runs; Ctrl-C ends each of them.

    It opens its sockets at once. Threads that share it take turns; signal handlers may only call ``stop``.
    """

    def __init__(
        self,
        machine: PatternMachine[Item],
        configs: SocketConfigs,
        context: Context | None = None,
        owner: str = "a driver",
    ) -> None:
        super().__init__(machine, configs, context, owner)
        self._poller = zmq.Poller()
        self._names: dict[Socket, str] = {}
        self._outcomes: dict[int, DeliverItem[Item] | ReportError] = {}
        self._arrived: deque[DeliverItem[Item] | ReportError] = deque()
        self._socket_lock = _SocketLock()
        self.lock = threading.Lock()  # for threads that wait for the same item
        self._is_stopped = self._is_closing = False
        self._caught_up_at = 0.0
        self._more_to_read: dict[str, None] = {}  # sockets that may have further messages
        self._receive_timeout: tuple[Socket | None, int] = (None, 0)  # the last one set, in ms
        self._open()

    def turn(self) -> _SocketLock:
        """For a ``with`` block, during which no other thread uses this."""
        self._check_open()  # first: in a forked process the lock may never be free
        return self._socket_lock

    def act(
        self, step: Callable[Concatenate[float, P], Iterable[Effect[Item]]], *arguments: P.args, **keywords: P.kwargs
    ) -> None:
        """Call a method of the machine with the time and these arguments, and carry out its effects."""
        with self.turn():
            super().act(step, *arguments, **keywords)

    def ask(
        self,
        begin: Callable[Concatenate[float, int, P], Iterable[Effect[Item]]],
        *arguments: P.args,
        **keywords: P.kwargs,
    ) -> Item:
        """Call ``begin`` with the time, a ticket and these arguments, and wait for the ticket's result.

        If the wait is interrupted, the machine's ``cancel`` is called.
        """
        self._check_open()
        ticket = self._new_ticket()
        with self._socket_lock:
            try:
                self.perform(begin(self._now(), ticket, *arguments, **keywords))
                while ticket not in self._outcomes:
                    if self._is_closing:
                        raise UsageError(CLOSED)
                    self._wait(math.inf)
            except BaseException:
                if self._outcomes.pop(ticket, None) is None and self.is_open:
                    self.perform(self._machine.cancel(self._now(), ticket))
                raise
            return _item_of(self._outcomes.pop(ticket))

    def next(self, timeout_s: float | None = None) -> Item | None:
        """The next item that arrives; None after ``timeout_s``, or once ``stop`` was called."""
        self._check_open()
        until = self.end_of(timeout_s)
        with self._socket_lock:
            if self._arrived:
                self.catch_up()
            while not self._is_stopped:
                if self._arrived:
                    return _item_of(self._arrived.popleft())
                if self._now() >= until:
                    return None
                self._wait(until)
                self._socket_lock.give_way()
            return None

    def expect(self) -> Item | None:
        """As ``next``, for a part of a whole: raises ``UsageError`` if another thread closes this meanwhile."""
        item = self.next()
        if item is None and self._is_closing:
            raise UsageError(CLOSED)
        return item

    def discard_arrived(self) -> None:
        """Drop the items that nobody has taken."""
        self._arrived.clear()

    def run(self, for_s: float | None = None) -> None:
        """Run the machine for so many seconds, or until ``stop`` is called. Raises the errors that it reports."""
        self._check_open()
        until = self.end_of(for_s)
        with self._socket_lock:
            while not self._is_stopped and self._now() < until:
                self._wait(until)
                if self._arrived and isinstance(self._arrived[0], ReportError):
                    _item_of(self._arrived.popleft())
                self._socket_lock.give_way()

    def catch_up(self) -> None:
        """Receive what has arrived and do what is due, without waiting. Most of many calls in a row do nothing."""
        self._check_open()
        if self._now() >= self._caught_up_at + CATCH_UP_S:
            with self._socket_lock:
                self._process_all()

    def stop(self) -> None:
        """End ``run`` and ``next`` within ``MAX_WAIT_S``, and each later call of them at once."""
        self._is_stopped = True

    def close(self, farewell: Callable[[float], Iterable[Effect[Item]]] | None = None) -> None:
        """End what another thread does here, carry out the farewell's effects, and close the sockets.

        This waits up to ``SocketConfig.linger_ms`` for unsent messages.
        """
        if not self.is_open:
            return
        self._is_stopped = self._is_closing = True
        with self._socket_lock:
            if self.is_open:
                if farewell is not None:
                    self.act(farewell)
                self._close_sockets()
                self._end_context()

    def end_of(self, wait_s: object) -> float:
        """When a wait is over that begins now. Raises ``UsageError``."""
        if wait_s is None:
            return math.inf
        if not isinstance(wait_s, int | float) or math.isnan(wait_s):
            raise UsageError(f"invalid timeout {wait_s!r}: it must be a number of seconds, or None for no timeout")
        return self._now() + wait_s

    def _wait(self, until: float) -> None:
        """Wait for a message or a deadline, for ``MAX_WAIT_S`` at most, and let the machine handle it."""
        now = self._caught_up_at = self._now()
        deadline = self._machine.next_deadline()
        if deadline is not None and now >= deadline:
            self._process_all()
            return
        wait_s = min(
            self._socket_lock.longest_wait_s(now), until - now, math.inf if deadline is None else deadline - now
        )
        wait_ms = max(math.ceil(wait_s * 1000), 0)
        if len(self._names) == 1:
            self._wait_in_socket(wait_ms)
        else:
            self._poll(0 if self._more_to_read else wait_ms)

    def _process_all(self) -> None:
        self._caught_up_at = self._now()
        for name in list(self.sockets):
            self._read_all(name)
        deadline = self._machine.next_deadline()
        if deadline is not None and self._now() >= deadline:
            self.perform(self._machine.handle_timeout(self._now()))

    def _wait_in_socket(self, wait_ms: int) -> None:
        """Receiving with a timeout takes one or two system calls, where polling takes six."""
        ((socket, name),) = self._names.items()
        if self._receive_timeout != (socket, wait_ms):
            socket.setsockopt(zmq.RCVTIMEO, wait_ms)
            self._receive_timeout = (socket, wait_ms)
        try:
            message = self._receivers[name](0)
        except zmq.Again:
            return
        except MessageTooLarge as error:
            self._report_too_long(name, error)
            return
        self.perform(self._machine.receive(self._now(), name, message))

    def _poll(self, wait_ms: int) -> None:
        """Receive one message of each socket, so that the call that waits for it continues before more are read."""
        if self._more_to_read:
            names = self._more_to_read
            self._more_to_read = {}
            self._more_to_read |= {name: None for name in names if self._read_all(name)}
            return
        names = {self._names[socket]: None for socket, _ in self._poller.poll(wait_ms) if socket in self._names}
        self._more_to_read |= {name: None for name in names if self._read_one(name)}

    def _check_open(self) -> None:
        if not self.is_open:
            raise UsageError(
                f"{self._owner} is closed, or this process has forked since it was opened: create a new one"
            )

    def _now(self) -> float:
        return time.monotonic()

    def _watch(self, name: str, socket: Socket) -> None:
        self._names[socket] = name
        self._poller.register(socket, POLLIN)

    def _unwatch(self, name: str, socket: Socket) -> None:
        del self._names[socket]
        self._poller.unregister(socket)

    def _hand_over(self, outcome: DeliverItem[Item] | ReportError) -> None:
        if outcome.ticket:
            self._outcomes[outcome.ticket] = outcome
        else:
            self._arrived.append(outcome)


def _item_of(outcome: DeliverItem[Item] | ReportError) -> Item:
    if isinstance(outcome, ReportError):
        raise outcome.error
    return outcome.item


class AsyncDriver(Driver[Item], Generic[Item]):
    """Runs the machine whenever the event loop runs. It can be made anywhere; ``open`` ties it to the running loop.

    ZeroMQ's file descriptor reports changes, not states, and any call on a socket can use a change up. So after each
    call, a send too, the driver asks the socket itself whether there is something to read.
    """

    def __init__(
        self,
        machine: PatternMachine[Item],
        configs: SocketConfigs,
        context: Context | None = None,
        owner: str = "a driver",
    ) -> None:
        super().__init__(machine, configs, context, owner)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._descriptors: dict[str, int] = {}
        self._waiting: dict[int, asyncio.Future[Item]] = {}
        self._arrived: asyncio.Queue[DeliverItem[Item] | ReportError] = asyncio.Queue()
        self.lock = asyncio.Lock()  # for tasks that share a machine which does one thing at a time
        self._has_reader = False  # whether ``next`` was ever called
        self._read_soon: dict[str, None] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0  # its ``when()``, which uvloop's handle does not have if it is due already

    async def open(self) -> None:
        """Open the sockets, for the first time or again."""
        if type(asyncio.get_running_loop()).add_reader is asyncio.AbstractEventLoop.add_reader:
            raise UsageError(
                f"{self._owner} cannot run on the default event loop of Windows, which cannot poll ZeroMQ sockets: "
                "write `with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner: runner.run(main())`"
            )
        self._loop = asyncio.get_running_loop()
        left = self._take_arrived()  # if it was open before, perhaps on another loop
        self._arrived = asyncio.Queue()
        self.lock = asyncio.Lock()
        for config in self._configs.values():
            for endpoint in (*endpoints_of(config.bind), *endpoints_of(config.connect)):
                await in_thread(prefers_ipv4, endpoint)
        self._open()
        for outcome in left:
            if isinstance(outcome, DeliverItem):
                self.perform(self._machine.abandon(self._now(), outcome.item))
        self._set_timer()

    async def close(self) -> None:
        """Close the sockets.

        Unsent messages have ``SocketConfig.linger_ms`` to leave; the loop keeps running meanwhile.
        """
        if not self.is_open:
            return
        for ticket in (0, *self._waiting):
            self.act(self._machine.cancel, ticket)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._close_sockets()
        closed = UsageError(CLOSED)
        self._fail_all(closed)
        await in_thread(self._end_context)

    def act(
        self, step: Callable[Concatenate[float, P], Iterable[Effect[Item]]], *arguments: P.args, **keywords: P.kwargs
    ) -> None:
        """Call a method of the machine with the time and these arguments, and carry out its effects."""
        super().act(step, *arguments, **keywords)
        self._set_timer()

    async def ask(
        self,
        begin: Callable[Concatenate[float, int, P], Iterable[Effect[Item]]],
        *arguments: P.args,
        **keywords: P.kwargs,
    ) -> Item:
        """Call ``begin`` with the time, a ticket and these arguments, and wait for the ticket's result.

        If the waiting task is cancelled, the machine's ``cancel`` is called.
        """
        ticket = self._new_ticket()
        future: asyncio.Future[Item] = asyncio.get_running_loop().create_future()
        self._waiting[ticket] = future
        try:
            self._check_open()
            self.perform(begin(self._now(), ticket, *arguments, **keywords))
            self._set_timer()
            return await future
        except asyncio.CancelledError:
            if self.is_open and future.cancelled():
                self.act(self._machine.cancel, ticket)
            raise
        finally:
            del self._waiting[ticket]

    async def next(self) -> Item:
        """The next item that arrives. Raises ``UsageError`` while the driver is not open."""
        self._has_reader = True
        if self._arrived.empty():
            self._check_open()
        arrived = self._arrived
        outcome = await arrived.get()
        if isinstance(outcome, ReportError):
            if not self.is_open or arrived is not self._arrived:
                arrived.put_nowait(outcome)  # for other tasks that wait
            raise outcome.error
        return outcome.item

    def discard_arrived(self) -> None:
        """Drop the items that nobody has taken."""
        if self.is_open:
            self._take_arrived()

    def _take_arrived(self) -> list[DeliverItem[Item] | ReportError]:
        return [self._arrived.get_nowait() for _ in range(self._arrived.qsize())]

    def _from_loop(self, step: Callable[..., None], *arguments: str) -> None:
        """Every callback of the event loop goes through this: after a bug no call must wait for ever."""
        try:
            step(*arguments)
            self._set_timer()
        except zmq.ContextTerminated:  # by another thread, which waits until the sockets are closed
            self._close_sockets()
            self._end_context()
            self._fail_all(
                UsageError(
                    "the ZeroMQ context was terminated while in use: close all clients and servers before you "
                    "terminate their context"
                )
            )
        except Exception as error:
            self._fail_all(
                error
                if isinstance(error, NetworkError)
                else InternalError(f"unexpected error {error!r}: please report it")
            )
            raise

    def _fail_all(self, error: NetworkError) -> None:
        for future in self._waiting.values():
            if not future.done():
                future.set_exception(error)
        self._arrived.put_nowait(ReportError(error))

    def _readable(self, name: str) -> None:
        """Receive one message, so that the task that waits for it continues before more are read."""
        if self._read_one(name):
            self._read_later(name)

    def _read_later(self, name: str) -> None:
        if name not in self._read_soon and self._loop is not None:
            self._read_soon[name] = None
            self._loop.call_soon(self._from_loop, self._read_now, name)

    def _read_now(self, name: str) -> None:
        if name not in self._read_soon:
            return  # a send has found out meanwhile that there is nothing to read
        del self._read_soon[name]
        if self._read_all(name):
            self._read_later(name)

    def catch_up(self) -> None:
        """Receive what has arrived, then do what is due. The timer calls this at the machine's deadline."""
        self._timer = None
        for name in list(self.sockets):
            self._read_all(name)
        deadline = self._machine.next_deadline()
        now = self._now()
        if deadline is not None and deadline <= now:
            self.perform(self._machine.handle_timeout(now))

    def _set_timer(self) -> None:
        """Leaves an earlier timer as it is: one that fires too early costs less than a new one for each message."""
        deadline = self._machine.next_deadline()
        if deadline is None or self._loop is None or not self.is_open:
            return
        if self._timer is not None:
            if self._timer_at <= deadline:
                return
            self._timer.cancel()
        self._timer_at = deadline
        self._timer = self._loop.call_at(deadline, self._from_loop, self.catch_up)

    def _check_open(self) -> None:
        if not self.is_open:
            raise UsageError(f"{self._owner} is not open: use it in an `async with` block")

    def _now(self) -> float:
        return self._loop.time() if self._loop is not None else 0.0

    def _watch(self, name: str, socket: Socket) -> None:
        if self._loop is not None:
            self._descriptors[name] = descriptor = int(socket.getsockopt(zmq.FD))
            self._loop.add_reader(descriptor, self._from_loop, self._readable, name)
            self._read_later(name)

    def _unwatch(self, name: str, socket: Socket) -> None:
        if self._loop is not None:
            self._loop.remove_reader(self._descriptors.pop(name))

    def _send(self, effect: SendMessage) -> bool:
        is_sent = super()._send(effect)
        if effect.socket not in self._readable_names:
            return is_sent
        if self.sockets[effect.socket].getsockopt(EVENTS) & POLLIN:  # type: ignore[operator]  # this option is an integer
            self._read_later(effect.socket)
        else:
            self._read_soon.pop(effect.socket, None)
        return is_sent

    def _hand_over(self, outcome: DeliverItem[Item] | ReportError) -> None:
        if not outcome.ticket:
            self._arrived.put_nowait(outcome)
            if isinstance(outcome, ReportError) and not self._has_reader and self._loop is not None:
                failure = {"message": f"{self._owner} has failed", "exception": outcome.error}
                self._loop.call_exception_handler(failure)
            return
        future = self._waiting.get(outcome.ticket)
        if future is None or future.done():
            return
        if isinstance(outcome, ReportError):
            future.set_exception(outcome.error)
        else:
            future.set_result(outcome.item)


# The methods that ``zmq.Socket`` wraps. The wrappers take two thirds of the time and add nothing that is needed here.


def _sender(socket: Socket) -> Callable[[Frames], None]:
    """Sends a whole message without waiting, or raises ``ZMQError`` for its first frame."""
    send = super(zmq.Socket, socket).send

    def send_message(frames: Frames) -> None:
        for frame in frames[:-1]:
            send(frame, SNDMORE_NOBLOCK)
        send(frames[-1], NOBLOCK)

    return send_message


def _receiver(socket: Socket, longest_frame: float) -> Callable[[int], list[bytes]]:
    """Receives a whole message. The flags matter for its first frame; the others have arrived with it.

    Raises ``MessageTooLarge`` for one with too long a frame, which is gone then.
    """
    receive = super(zmq.Socket, socket).recv

    def receive_message(flags: int) -> list[bytes]:
        frame = receive(flags, False)
        data = frame.bytes
        frames = [data]
        too_long = len(data) if len(data) > longest_frame else 0
        while frame.more:
            frame = receive(flags, False)
            data = frame.bytes
            if len(data) > longest_frame:
                too_long = len(data)
            frames.append(data)
        if too_long:
            raise MessageTooLarge(_too_long(too_long, longest_frame))
        return frames

    return receive_message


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
