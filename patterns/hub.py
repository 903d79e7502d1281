"""Two-way messages between a hub and its named peers, with heartbeats (docs/patterns/hub.md).

The hub is a ROUTER socket, and has two kinds of peers. A bare DEALER exchanges the user's frames unchanged, and empty
messages as heartbeats. A ``HubPeer`` has a session instead, which adds flow control and outlasts a connection.
"""

from __future__ import annotations

import math
import os
import struct
import time
import weakref
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple, Self, cast

import zmq
from msgspec import Struct

from zmesh.base.public import exported_from
from zmesh.errors import ConfigurationError, NetworkError, PeerError, PeerLost, Refused, UsageError
from zmesh.patterns.machine.blocking import BlockingDriver
from zmesh.patterns.machine.callers import name_of_caller
from zmesh.patterns.machine.codec import Body, codec_of
from zmesh.patterns.machine.connections.backlog import drain_thread
from zmesh.patterns.machine.connections.stalls import MAX_OUTAGE_S
from zmesh.patterns.machine.driver import LOG_AGAIN_S, logger
from zmesh.patterns.machine.frames import MAX_FRAME_BYTES
from zmesh.patterns.machine.handles import AsyncHandle, Handle, Listener, PollableHandle
from zmesh.patterns.machine.protocol import Effect, Frames, PatternMachine, Progress, ReopenSocket, SendMessage
from zmesh.patterns.machine.settings import Pulse, setting, text_of
from zmesh.patterns.machine.sockets import Context, Options, SocketConfig, SocketConfigs

# The name of each side's only socket.
SOCKET: Final = "hub"
WAIT_S: Final = 10.0
# Even with an unlimited ``zmq.LINGER``, an object that was not closed must not keep its program from ending.
MAX_UNCLOSED_WAIT_S: Final = 10.0

# A sender waits once its receiver has this much to read. Each message counts as its size plus the overhead, so the
# window also limits the number of messages.
WINDOW_BYTES: Final = 4 * 1024 * 1024
MESSAGE_OVERHEAD_BYTES: Final = 4096
CREDIT_STEP_BYTES: Final = WINDOW_BYTES // 4
# ZeroMQ frees a queue in steps of half its length, so a window and some heartbeats must fit into one half.
MAX_QUEUED_MESSAGES: Final = 2500
# A bare DEALER knows no window, so its messages are dropped once the unread ones take this much memory.
MAX_UNREAD_BYTES: Final = 256 * 1024 * 1024
BARE_OVERHEAD_BYTES: Final = 192
# A ROUTER cannot be polled for room in one peer's queue, so the hub retries a full bare DEALER at this interval.
RETRY_S: Final = 0.01
MAX_NAME_BYTES: Final = 255
MAX_LISTED_NAMES: Final = 20
# The protocol depends on these socket options.
_RESERVED_OPTIONS: Final = (zmq.ROUTING_ID, zmq.SNDHWM, zmq.IMMEDIATE, zmq.ROUTER_HANDOVER, zmq.PROBE_ROUTER)

Effects = Sequence[Effect[None]]


@exported_from("zmesh.patterns")
class PeerMessage(Struct, frozen=True):
    """A message that a hub has received."""

    name: str
    """The sender's name."""
    body: Any
    """The list of frames or, with a codec, the value."""


@exported_from("zmesh.patterns")
class PeerJoined(Struct, frozen=True):
    """A peer has connected to the hub, or is back after ``PeerSilent``."""

    name: str
    """The peer's name."""


@exported_from("zmesh.patterns")
class PeerSilent(Struct, frozen=True):
    """A peer has sent no heartbeat for ``Pulse.silence_s``. It may have lost its power or its network."""

    name: str
    """The peer's name."""


@exported_from("zmesh.patterns")
class PeerLeft(Struct, frozen=True):
    """A peer has closed, lost its connection, or been replaced by a new peer with its name."""

    name: str
    """The peer's name."""
    unconfirmed: int = 0
    """How many of the last messages to it may be lost. For a bare DEALER, this omits those that ZeroMQ had queued."""


HubEvent = PeerMessage | PeerJoined | PeerSilent | PeerLeft


# -- what a hub and a peer share ---------------------------------------------------------------------------------------


class _TwoWayHandle(Handle[None]):
    _machine: TwoWayMachine

    def dropped(self) -> int:
        """Return how many received messages were dropped as undecodable, refused, or beyond the memory limit."""
        return self._machine.dropped

    def _configure(self, kind: int, codec: object, max_frame_bytes: int, options: Options | None) -> SocketConfig:
        self._codec = codec_of(codec, max_frame_bytes)
        if 0 <= max_frame_bytes < MIN_FRAME_LIMIT_BYTES:
            raise ConfigurationError(f"max_frame_bytes={max_frame_bytes} must be at least {MIN_FRAME_LIMIT_BYTES}")
        config = SocketConfig(kind, options=options, max_frame_bytes=max_frame_bytes)
        options = options or {}
        for option in _RESERVED_OPTIONS:
            if option in options:
                raise ConfigurationError(f"{type(self).__name__} manages zmq.{option.name}: remove it from options")
        linger_ms = options.get(zmq.LINGER, config.linger_ms)
        self._linger_s = linger_ms / 1000 if isinstance(linger_ms, int) and linger_ms >= 0 else math.inf
        return config

    def _take(self) -> HubEvent | None:
        """Remove and decode the next event, if there is one. This needs no lock, because ``popleft`` is atomic."""
        while True:
            try:
                entry = self._machine.inbox.popleft()
            except IndexError:
                self._machine.check_admitted()
                return None
            if type(entry) is PeerMessage:
                if not self._codec.has_values:
                    return entry
                try:
                    return PeerMessage(entry.name, self._codec.decode(entry.body))
                except PeerError as error:
                    self._driver.act(self._machine.drop, entry.name, str(error))
            elif isinstance(entry, ReadMark):
                self._driver.act(self._machine.grant, entry)
            else:
                return entry


def _flush_unclosed(driver: BlockingDriver[None], machine: TwoWayMachine, linger_s: float) -> None:
    """Send the messages of an object that its program has dropped, or has left open at exit."""
    # The garbage collector may have interrupted the drain thread while that was running this very machine.
    if not drain_thread.is_current:
        # The program may have destroyed its context.
        with suppress(zmq.ZMQError, NetworkError):
            driver.flush(machine.ask_for_confirmation, machine.is_flushed, linger_s)
    if driver.is_open and not machine.is_flushed():
        logger.warning("the last messages may be lost: a hub or its peer ended before the other side confirmed them")


class _BlockingTwoWayHandle(_TwoWayHandle, PollableHandle[None]):
    def _drive(self, machine: PatternMachine[None], configs: SocketConfigs, context: Context | None) -> None:
        super()._drive(machine, configs, context)
        weakref.finalize(self, _flush_unclosed, self._driver, self._machine, min(self._linger_s, MAX_UNCLOSED_WAIT_S))

    def close(self) -> None:
        """Wait up to a second until the sent messages have arrived, and close the socket."""
        try:
            self._driver.flush(self._machine.ask_for_confirmation, self._machine.is_flushed, self._linger_s)
        finally:
            self._driver.close(self._machine.leave)

    def _send(self, name: str, frames: Frames, timeout_s: float | None) -> None:
        driver = self._driver
        until = math.inf if timeout_s is None else driver.end_of(timeout_s)
        while True:
            try:
                return driver.send(SOCKET, self._machine.accept, name, frames)
            except ReceiverFull:
                pass
            if not driver.wait_until(partial(self._machine.may_send, name), until):
                raise driver.wait_error(timeout_s, self._machine.describe_full(name))

    def _receive(self, timeout_s: float | None) -> HubEvent | None:
        driver = self._driver
        if not driver.is_stopped and (event := self._take()) is not None:
            return event
        until = driver.end_of(timeout_s)
        while driver.wait_until(self._machine.has_unread, until):
            event = self._take()
            if event is not None or time.monotonic() >= until:
                return event
        return None


class _AsyncTwoWayHandle(_TwoWayHandle, AsyncHandle[None]):
    async def __aexit__(self, *error: object) -> None:
        driver = self._driver
        try:
            if driver.is_open:
                driver.act(self._machine.ask_for_confirmation)
                await driver.wait_until(self._machine.is_flushed, driver.end_of(self._linger_s))
        finally:
            if driver.is_open:
                driver.act(self._machine.leave)
            await driver.close()

    def __aiter__(self) -> Self:
        return self

    async def _send(self, name: str, frames: Frames, timeout_s: float | None) -> None:
        driver = self._driver
        until = driver.end_of(timeout_s)
        while True:
            try:
                driver.send(SOCKET, self._machine.accept, name, frames)
                break
            except ReceiverFull:
                pass
            if not await driver.wait_until(partial(self._machine.may_send, name), until):
                raise driver.wait_error(timeout_s, self._machine.describe_full(name))
        await driver.give_way()

    async def _receive(self) -> HubEvent:
        await self._driver.give_way()
        while (event := self._take()) is None:
            await self._driver.wait_until(self._machine.has_unread, math.inf)
        return event


# -- the hub -----------------------------------------------------------------------------------------------------------


class _Hub(_TwoWayHandle, Listener[None]):
    _listening_socket = SOCKET
    _machine: HubMachine

    def __init__(
        self,
        endpoint: str,
        *,
        pulse: Pulse | None = None,
        codec: object = None,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        context: Context | None = None,
    ) -> None:
        """Create a hub.

        Args:
            endpoint: The address at which to listen.
            pulse: The heartbeat interval and timeout.
            codec: How to encode values: ``"json"``, ``"msgpack"``, a type or ``Json(type)``. Omit it for raw frames.
            max_frame_bytes: The size limit of a frame. Each ``HubPeer`` must have the same.
            options: ZeroMQ socket options, such as CURVE keys.
            context: Your own ZeroMQ context. With CURVE, pass the context of the ``IronhouseDoor``.
        """
        config = self._configure(zmq.ROUTER, codec, max_frame_bytes, options)
        if config.authenticates and context is None:
            raise ConfigurationError(NEEDS_AUTHENTICATOR)
        self._machine = HubMachine(pulse, max_frame_bytes, os.urandom, authenticates=config.authenticates)
        # Handover lets a bare DEALER have its routing id back after a power loss. With keys, it would let one peer take
        # another's messages.
        defaults: Options = {zmq.SNDHWM: MAX_QUEUED_MESSAGES, zmq.ROUTER_HANDOVER: int(not config.authenticates)}
        config = replace(config, bind=[endpoint], defaults=defaults, names_callers=True)
        self._drive(self._machine, {SOCKET: config}, context)

    def peers(self) -> list[str]:
        """Return the sorted names of the peers that have joined, and are not silent."""
        return self._machine.present()

    def _describe_missing(self, names: set[str]) -> str:
        return f"these peers have not joined: {_listed(names.difference(self.peers()))}"


@exported_from("zmesh.patterns")
class Hub(_Hub, _BlockingTwoWayHandle):
    """Exchanges messages with named peers, and reports when they join, go silent or leave.

    Example::

        with Hub("tcp://*:5555") as hub:
            for event in hub:
                if isinstance(event, PeerJoined):
                    hub.send(event.name, b"welcome")
    """

    def send(self, name: str, *frames: Any, timeout_s: float | None = None) -> None:
        """Send a message to a peer. The call waits while that peer has too many unread messages.

        Args:
            name: The peer's name. Messages for a silent peer are queued.
            frames: Bytes or other buffers. With a codec, pass one value.
            timeout_s: How long to wait for a full peer, or None for no limit.

        Raises:
            PeerLost: No peer has this name, or the peer has left. The message was not sent.
            RequestTimeout: The peer is still full. The message was not sent.
        """
        self._send(name, self._codec.encode(frames, True), timeout_s)

    def receive(self, timeout_s: float | None = None) -> PeerMessage | PeerJoined | PeerSilent | PeerLeft | None:
        """Wait for the next message or change of a peer. Returns None after the timeout or ``stop``."""
        return self._receive(timeout_s)

    def wait(self, *names: str, timeout_s: float | None = WAIT_S) -> None:
        """Wait until all of these peers have joined. Raises ``RequestTimeout`` after ``timeout_s``."""
        wanted = _names_of(names)
        if not self._driver.wait_until(partial(self._machine.has_all, wanted), self._driver.end_of(timeout_s)):
            raise self._driver.wait_error(timeout_s, self._describe_missing(wanted))

    def __iter__(self) -> Iterator[HubEvent]:
        """Yield every event, until ``stop`` is called."""
        while (event := self._receive(None)) is not None:
            yield event


@exported_from("zmesh.patterns")
class AsyncHub(_Hub, _AsyncTwoWayHandle):
    """``Hub`` for asyncio: ``async for event in hub``."""

    async def send(self, name: str, *frames: Any, timeout_s: float | None = None) -> None:
        """Send a message to a peer. The call waits while that peer has too many unread messages.

        Raises ``PeerLost`` for an unknown name, and ``RequestTimeout`` after ``timeout_s``. Nothing was sent then.
        """
        await self._send(name, self._codec.encode(frames, True), timeout_s)

    async def receive(self) -> PeerMessage | PeerJoined | PeerSilent | PeerLeft:
        """Wait for the next message or change of a peer."""
        return await self._receive()

    async def wait(self, *names: str, timeout_s: float | None = WAIT_S) -> None:
        """Wait until all of these peers have joined. Raises ``RequestTimeout`` after ``timeout_s``."""
        wanted = _names_of(names)
        if not await self._driver.wait_until(partial(self._machine.has_all, wanted), self._driver.end_of(timeout_s)):
            raise self._driver.wait_error(timeout_s, self._describe_missing(wanted))

    async def __anext__(self) -> HubEvent:
        return await self._receive()


def _names_of(names: Sequence[str]) -> set[str]:
    if not names:
        raise UsageError("pass the name of at least one peer to wait for")
    return {text_of("name", name) for name in names}


def _listed(names: Iterable[str]) -> str:
    shown = [repr(name) for name in sorted(names)]
    if len(shown) > MAX_LISTED_NAMES:
        shown[MAX_LISTED_NAMES:] = ["..."]
    return ", ".join(shown) or "none"


# -- the peer ----------------------------------------------------------------------------------------------------------


class _HubPeer(_TwoWayHandle):
    _machine: HubPeerMachine

    def __init__(
        self,
        endpoint: str,
        name: str | None = None,
        *,
        pulse: Pulse | None = None,
        codec: object = None,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        context: Context | None = None,
    ) -> None:
        """Create a peer. The hub does not have to be running yet.

        Args:
            endpoint: The hub's address.
            name: This peer's name. With CURVE it is optional, and must be the name that the hub has for the key.
            pulse: The heartbeat interval and timeout.
            codec: How to encode values: ``"json"``, ``"msgpack"``, a type or ``Json(type)``. Omit it for raw frames.
            max_frame_bytes: The size limit of a frame. The hub must have the same.
            options: ZeroMQ socket options, such as CURVE keys.
            context: Your own ZeroMQ context. By default, this object creates one.
        """
        config = self._configure(zmq.DEALER, codec, max_frame_bytes, options)
        if name is None and zmq.CURVE_SERVERKEY not in (options or {}):
            raise ConfigurationError("a peer without a CURVE key needs a name: pass it after the endpoint")
        encoded = b"" if name is None else text_of("name", name).encode()
        if len(encoded) > MAX_NAME_BYTES:
            raise ConfigurationError(f"a peer's name must have at most {MAX_NAME_BYTES} bytes")
        self._machine = HubPeerMachine(encoded, pulse, max_frame_bytes, os.urandom)
        # The window limits the send queue.
        defaults: Options = {zmq.SNDHWM: 0, zmq.RECONNECT_IVL_MAX: 1000}
        self._drive(self._machine, {SOCKET: replace(config, connect=[endpoint], defaults=defaults)}, context)

    @property
    def is_connected(self) -> bool:
        """Whether the hub has admitted this peer, and was heard within ``Pulse.silence_s``."""
        return self._machine.is_connected


@exported_from("zmesh.patterns")
class HubPeer(_HubPeer, _BlockingTwoWayHandle):
    """Exchanges messages with a ``Hub``. It sends heartbeats and reconnects, even while your code is busy.

    Example::

        with HubPeer("tcp://127.0.0.1:5555", "rover") as peer:
            for frames in peer:
                peer.send(b"done")
    """

    def send(self, *frames: Any, timeout_s: float | None = None) -> None:
        """Send a message, or queue it until the hub is reachable. The call waits while too many are unread.

        Args:
            frames: Bytes or other buffers. With a codec, pass one value.
            timeout_s: How long to wait for a full hub, or None for no limit.

        Raises:
            RequestTimeout: The hub is still full. The message was not sent.
            Refused: The hub has refused this peer, or a newer peer has taken its name.
        """
        self._send(HUB_NAME, self._codec.encode(frames, True), timeout_s)

    def receive(self, timeout_s: float | None = None) -> Body:
        """Return the next message's frames or, with a codec, its value. Returns None after the timeout or ``stop``.

        Raises ``Refused`` if the hub has refused this peer, or if a newer peer has taken its name.
        """
        message = self._receive(timeout_s)
        return message.body if type(message) is PeerMessage else None

    def __iter__(self) -> Iterator[Body]:
        """Yield every message, until ``stop`` is called."""
        while isinstance(message := self._receive(None), PeerMessage):
            yield message.body


@exported_from("zmesh.patterns")
class AsyncHubPeer(_HubPeer, _AsyncTwoWayHandle):
    """``HubPeer`` for asyncio: ``async for message in peer``. It sends heartbeats as long as the event loop runs."""

    async def send(self, *frames: Any, timeout_s: float | None = None) -> None:
        """Send a message, or queue it until the hub is reachable. The call waits while too many are unread.

        Raises ``RequestTimeout`` after ``timeout_s``, or ``Refused``. Nothing was sent then.
        """
        await self._send(HUB_NAME, self._codec.encode(frames, True), timeout_s)

    async def receive(self) -> Body:
        """Return the next message's frames or, with a codec, its value. Raises ``Refused``."""
        return cast("PeerMessage", await self._receive()).body

    async def __anext__(self) -> Body:
        return await self.receive()


# -- messages (docs/spec/19-socket-patterns.md) ------------------------------------------------------------------------

BARE_HEARTBEAT: Final = b""
# Every message of a session starts with the marker, so the hub never mistakes a reconnected peer for a bare DEALER.
MARKER: Final = b"\xffzhub1\xff"
COMMAND_BYTES: Final = len(MARKER) + 1
HELLO: Final = MARKER + b"H"
WELCOME: Final = MARKER + b"W"
DATA: Final = MARKER + b"D"
INLINE: Final = MARKER + b"I"
STATUS: Final = MARKER + b"S"
PING: Final = MARKER + b"P"
RESET: Final = MARKER + b"R"
REFUSE: Final = MARKER + b"X"
BYE: Final = MARKER + b"B"
# A single frame up to this size is appended to its command, because a copy costs less than a second frame.
MAX_INLINE_BYTES: Final = 1000
MIN_FRAME_LIMIT_BYTES: Final = 1024
ID_BYTES: Final = 8
# These are the number of messages received, and the bytes that the user has read.
_COUNTERS: Final = struct.Struct("!QQ")

HUB_NAME: Final = "hub"
NEEDS_AUTHENTICATOR: Final = (
    "a hub with keys gets its peers' names from an IronhouseDoor: create one, and pass its context to the hub as "
    "context="
)


class HubGreeting(NamedTuple):
    """The frames that follow HELLO."""

    peer_id: bytes
    session_id: bytes
    counters: bytes
    frame_limit: bytes
    name: bytes


class ReceiverFull(Exception):
    """Tells a sender to wait. Users never see this exception."""


class ReadMark(NamedTuple):
    """An entry of the inbox. When the user reaches it, the session's sender gets credit up to ``read_bytes``."""

    session: HubSession
    read_bytes: int


class HubSession:
    """One side's record of the messages between a hub and one peer.

    A connection delivers in order and without gaps, so messages need no numbers: both sides count them. A new
    connection begins with an exchange of the counts, after which each side sends again what the other lacks.
    """

    def __init__(self, name: str, session_id: bytes) -> None:
        self.name = name
        self.id = session_id
        self.unconfirmed: deque[Frames] = deque()
        self.received = 0
        self.received_bytes = 0
        self.read_bytes = 0
        self.mark_at_bytes = CREDIT_STEP_BYTES
        self._confirmed = 0
        self._sent_bytes = 0
        self._limit_bytes = WINDOW_BYTES

    def has_credit(self) -> bool:
        return self._sent_bytes < self._limit_bytes

    def add(self, body: Frames) -> Frames:
        """Keep an outgoing message until it is confirmed, and return its frames. Raises ``ReceiverFull``."""
        if self._sent_bytes >= self._limit_bytes:
            raise ReceiverFull
        size_bytes = len(body[0])
        message: Frames
        if len(body) == 1 and size_bytes <= MAX_INLINE_BYTES:
            message = (INLINE + body[0],)
        else:
            message = (DATA, *body)
            size_bytes = sum(map(len, body))
        self._sent_bytes += size_bytes + MESSAGE_OVERHEAD_BYTES
        self.unconfirmed.append(message)
        return message

    def adopt(self, messages: Iterable[Frames]) -> None:
        """Take over the unconfirmed messages of an earlier session."""
        for message in messages:
            self._sent_bytes += sum(map(len, message)) - COMMAND_BYTES + MESSAGE_OVERHEAD_BYTES
            self.unconfirmed.append(message)

    def counters(self) -> bytes:
        return _COUNTERS.pack(self.received, self.read_bytes)

    def confirm(self, counters: bytes) -> bool:
        """Apply the other side's counters. Returns False if they are malformed, outdated or impossible."""
        if len(counters) != _COUNTERS.size:
            return False
        received, read_bytes = _COUNTERS.unpack(counters)
        if not 0 <= received - self._confirmed <= len(self.unconfirmed) or read_bytes > self._sent_bytes:
            return False
        for _ in range(received - self._confirmed):
            self.unconfirmed.popleft()
        self._confirmed = received
        self._limit_bytes = read_bytes + WINDOW_BYTES
        return True


# -- the machines ------------------------------------------------------------------------------------------------------


class TwoWayMachine(PatternMachine[None], ABC):
    """The base of both sides' machines. The user takes events from ``inbox``, and passes its marks to ``grant``."""

    is_two_way = True
    read_ahead = 256

    def __init__(self, pulse: Pulse | None, max_frame_bytes: int, random_bytes: Callable[[int], bytes]) -> None:
        self.inbox: deque[HubEvent | ReadMark] = deque()
        self.dropped = 0
        self._pulse = setting("pulse", pulse, Pulse())
        self._frame_limit = b"%d" % max(max_frame_bytes, -1)
        self._random_bytes = random_bytes
        self._heartbeat_at = math.inf
        self._log_at = -math.inf

    @abstractmethod
    def accept(self, name: str, body: Frames) -> Frames:
        """Accept a message, and return the frames to send. They are empty if the message waits for a connection.

        Raises ``ReceiverFull`` if the sender must wait for ``may_send``.
        """

    @abstractmethod
    def may_send(self, name: str) -> bool:
        """Whether ``accept`` would succeed or fail for good."""

    @abstractmethod
    def describe_full(self, name: str) -> str:
        """Explain why a sender has to wait."""

    @abstractmethod
    def grant(self, now: float, mark: ReadMark) -> Effects:
        """Give a sender credit for the messages that the user has read."""

    @abstractmethod
    def ask_for_confirmation(self, now: float) -> Effects:
        """Ask the other side for its counters, so that closing need not wait for a heartbeat."""

    @abstractmethod
    def is_flushed(self) -> bool:
        """Whether no confirmation is left to wait for."""

    @abstractmethod
    def leave(self, now: float) -> Effects:
        """End all sessions, because the socket is about to close."""

    def check_admitted(self) -> None:
        """Raise ``Refused`` if the other side has refused this one for good."""

    def has_unread(self) -> bool:
        return bool(self.inbox)

    def drop(self, now: float, sender: str, reason: str) -> Effects:
        """Count and log a received message that the user will not get."""
        self.dropped += 1
        if now >= self._log_at:
            self._log_at = now + LOG_AGAIN_S
            logger.warning("a message from %r was dropped (%d so far): %.500r", sender, self.dropped, reason)
        return ()

    def _deliver(self, now: float, session: HubSession, body: Frames, size_bytes: int) -> Effects:
        session.received += 1
        total_bytes = session.received_bytes + size_bytes
        if total_bytes >= session.mark_at_bytes:
            if session.received_bytes - session.read_bytes > MAX_UNREAD_BYTES:
                reason = f"{MAX_UNREAD_BYTES // 2**20} MiB are unread: read faster, or use a HubPeer, which waits"
                return self.drop(now, session.name, reason)
            session.mark_at_bytes = total_bytes + CREDIT_STEP_BYTES
            self.inbox.append(ReadMark(session, total_bytes))
        session.received_bytes = total_bytes
        self.inbox.append(PeerMessage(session.name, body))
        return ()

    def _discard_unread(self) -> None:
        unread = [entry for entry in self.inbox.copy() if type(entry) is PeerMessage]
        self.inbox.clear()
        if unread:
            senders = _listed({message.name for message in unread})
            logger.warning("closing has discarded %d unread message(s) from %s", len(unread), senders)

    def _reject(self) -> Effects:
        self.refused += 1
        return ()


def _warn_of_unconfirmed(session: HubSession, reason: str) -> None:
    if session.unconfirmed:
        logger.warning("the last %d message(s) to %r may be lost: %s", len(session.unconfirmed), session.name, reason)


class HubMember:
    """What a hub knows about one peer.

    A bare DEALER has no ``peer_id``, and confirms nothing. Its session holds only a message that ZeroMQ has refused.
    """

    def __init__(self, now: float, session: HubSession, routing_id: bytes, peer_id: bytes | None) -> None:
        self.session = session
        self.routing_id = routing_id
        self.peer_id = peer_id
        self.is_bare = peer_id is None
        self.heard_at = now
        self.is_silent = False
        # A closed connection sets this time. Until then, its last messages are read, and the peer may return.
        self.leaves_at: float | None = None

    def transmit(self, *messages: Frames) -> list[Effect[None]]:
        """Send these messages, unless the connection is closed."""
        if self.leaves_at is not None:
            return []
        return [SendMessage(SOCKET, (self.routing_id, *message)) for message in messages]

    def heartbeat(self) -> list[Effect[None]]:
        if self.is_bare:
            return self.transmit([BARE_HEARTBEAT])
        return self.transmit([STATUS, self.session.counters()])


class HubMachine(TwoWayMachine):
    """Tracks the peers of a ROUTER socket.

    Silence is only reported, and discards nothing, because a short outage looks like a power loss. A peer is removed
    when its connection has ended, which the hub learns when ZeroMQ cannot route a heartbeat.
    """

    def __init__(
        self, pulse: Pulse | None, max_frame_bytes: int, random_bytes: Callable[[int], bytes], *, authenticates: bool
    ) -> None:
        super().__init__(pulse, max_frame_bytes, random_bytes)
        self._authenticates = authenticates
        self._by_name: dict[str, HubMember] = {}
        self._by_routing_id: dict[bytes, HubMember] = {}
        # Each of these bare DEALERs has a message that ZeroMQ has refused.
        self._blocked: dict[HubMember, None] = {}
        self._check_at = math.inf
        self._retry_at = math.inf

    def start(self, now: float) -> Effects:
        self._heartbeat_at = self._check_at = now + self._pulse.heartbeat_s
        return ()

    def present(self) -> list[str]:
        """Return the names of the peers that are not silent. Any thread may call this."""
        return sorted(name for name, member in self._by_name.copy().items() if not member.is_silent)

    def has_all(self, names: Iterable[str]) -> bool:
        return all(name in self._by_name and not self._by_name[name].is_silent for name in names)

    def accept(self, name: str, body: Frames) -> Frames:
        if not isinstance(name, str):
            raise UsageError(f"the first argument must be the peer's name as a string, not {type(name).__name__}")
        member = self._by_name.get(name)
        if member is None:
            raise PeerLost(f"the peer {name!r} has not joined, or has left. The peers are: {_listed(self._by_name)}")
        if not member.is_bare:
            body = member.session.add(body)
        elif len(body) == 1 and not body[0]:
            raise UsageError(f"{name!r} is a bare DEALER, for which an empty message is a heartbeat: send some data")
        elif not self.may_send(name):
            raise ReceiverFull
        if member.leaves_at is not None:
            return ()
        return (member.routing_id, *body)

    def may_send(self, name: str) -> bool:
        member = self._by_name.get(name)
        if member is None:
            return True
        if member.is_bare:
            return member not in self._blocked and member.leaves_at is None
        return member.session.has_credit()

    def describe_full(self, name: str) -> str:
        return f"the message was not sent, because {name!r} has not read the earlier ones"

    def grant(self, now: float, mark: ReadMark) -> Effects:
        mark.session.read_bytes = max(mark.session.read_bytes, mark.read_bytes)
        member = self._by_name.get(mark.session.name)
        return () if member is None or member.is_bare else member.heartbeat()

    def ask_for_confirmation(self, now: float) -> Effects:
        return [effect for each in self._by_name.values() if not each.is_bare for effect in each.transmit([PING])]

    def is_flushed(self) -> bool:
        return not any(member.session.unconfirmed for member in self._by_name.values())

    def leave(self, now: float) -> Effects:
        effects: list[Effect[None]] = []
        for member in list(self._by_name.values()):
            if not member.is_bare:
                effects += member.transmit([BYE, member.session.counters()])
            self._remove(member, "the hub was closed")
        self._discard_unread()
        return effects

    def receive(self, now: float, socket: str, frames: Frames) -> Effects:
        if len(frames) < 2:
            return self._reject()
        member = self._by_routing_id.get(frames[0])
        if member is None:
            return self._receive_first(now, frames)
        session = member.session
        if self._authenticates and name_of_caller(frames[0]) != session.name:
            self._remove(member, "its connection has ended")
            return self._receive_first(now, frames)
        member.heard_at = now
        if member.is_silent:
            self._revive(member)
        if member.is_bare:
            return self._receive_bare(now, member, frames[1:])
        first = frames[1]
        if first[:COMMAND_BYTES] == INLINE:
            frame = first[COMMAND_BYTES:]
            return self._deliver(now, session, [frame], len(frame) + MESSAGE_OVERHEAD_BYTES)
        return self._receive_command(now, member, first, frames[2:])

    def _receive_bare(self, now: float, member: HubMember, body: Frames) -> Effects:
        # The peer may have reconnected with the same routing id. If it has not, the next heartbeat fails again.
        member.leaves_at = None
        if len(body) == 1 and body[0] == BARE_HEARTBEAT:
            return ()
        return self._deliver(now, member.session, body, sum(map(len, body)) + BARE_OVERHEAD_BYTES * len(body))

    def _receive_command(self, now: float, member: HubMember, command: bytes, rest: Frames) -> Effects:
        if command == DATA and rest:
            return self._deliver(now, member.session, rest, sum(map(len, rest)) + MESSAGE_OVERHEAD_BYTES)
        if command == PING:
            return member.heartbeat()
        if command not in (STATUS, BYE) or len(rest) != 1 or not member.session.confirm(rest[0]):
            return self._reject()
        if command == BYE:
            self._remove(member, "it was closed")
        return ()

    def _receive_first(self, now: float, frames: Frames) -> Effects:
        """Handle a message from a connection that belongs to no peer."""
        routing_id, first, *rest = frames
        key_name = name_of_caller(routing_id)
        is_generated = len(routing_id) == 5 and routing_id[0] == 0
        if self._authenticates and key_name is None:
            return self.drop(now, routing_id.hex(), NEEDS_AUTHENTICATOR)
        if key_name is not None and not is_generated:
            # After a disconnect, any other key could claim this routing id, and receive the peer's messages.
            return self.drop(now, key_name, "a DEALER with a key is named by that key: do not set its routing id")
        if first == HELLO and len(rest) == len(HubGreeting._fields):
            return self._receive_hello(now, routing_id, HubGreeting(*rest))
        if first.startswith(MARKER):
            return [SendMessage(SOCKET, [routing_id, RESET])]
        name = key_name or _name_in(routing_id)
        effects = self._admit(HubMember(now, HubSession(name, b""), routing_id, None))
        return [*effects, *self.receive(now, SOCKET, frames)]

    def _receive_hello(self, now: float, routing_id: bytes, hello: HubGreeting) -> Effects:
        claimed = _name_in(hello.name)
        name = name_of_caller(routing_id) or claimed
        if not name or len(hello.name) > MAX_NAME_BYTES or len(hello.peer_id) != ID_BYTES:
            return self._reject()
        if claimed and claimed != name:
            return [_refusal(routing_id, f"its key has the name {name!r}, not {claimed!r}: use that name, or omit it")]
        if hello.frame_limit != self._frame_limit:
            return [_refusal(routing_id, f"pass max_frame_bytes={self._frame_limit.decode()}, as the hub does")]
        effects: Effects = ()
        member = self._by_name.get(name)
        if member is None or member.peer_id != hello.peer_id:
            member = HubMember(now, HubSession(name, self._random_bytes(ID_BYTES)), routing_id, hello.peer_id)
            effects = self._admit(member)
        elif not self._resume(now, member, routing_id, hello):
            return self._reject()
        session = member.session
        return [*effects, *member.transmit([WELCOME, session.id, session.counters()], *session.unconfirmed, [PING])]

    def _resume(self, now: float, member: HubMember, routing_id: bytes, hello: HubGreeting) -> bool:
        """Move a session to a new connection. Returns False if the greeting is outdated."""
        # A peer that has missed its WELCOME still has the counters of an earlier session.
        counters = hello.counters if hello.session_id == member.session.id else _COUNTERS.pack(0, 0)
        if not member.session.confirm(counters):
            return False
        del self._by_routing_id[member.routing_id]
        self._by_routing_id[routing_id] = member
        member.routing_id = routing_id
        member.heard_at = now
        member.leaves_at = None
        if member.is_silent:
            self._revive(member)
        return True

    def _admit(self, member: HubMember) -> Effects:
        """Add a peer. It replaces one with the same name, whose connection may have outlived a power loss."""
        name = member.session.name
        effects = []
        previous = self._by_name.get(name)
        if previous is not None:
            self._remove(previous, "a new peer has its name")
            if not previous.is_bare:
                effects.append(_refusal(previous.routing_id, f"a newer peer is named {name!r}: use unique names"))
        self._by_name[name] = self._by_routing_id[member.routing_id] = member
        self.inbox.append(PeerJoined(name))
        return effects

    def _revive(self, member: HubMember) -> None:
        member.is_silent = False
        self.inbox.append(PeerJoined(member.session.name))

    def _remove(self, member: HubMember, reason: str) -> None:
        session = member.session
        del self._by_name[session.name]
        del self._by_routing_id[member.routing_id]
        self._blocked.pop(member, None)
        _warn_of_unconfirmed(session, reason)
        self.inbox.append(PeerLeft(session.name, len(session.unconfirmed)))

    def unroutable(self, now: float, socket: str, routing_id: bytes) -> None:
        member = self._by_routing_id.get(routing_id)
        if member is None or member.leaves_at is not None:
            return
        if member.is_bare:
            member.leaves_at = now + self._pulse.heartbeat_s
        elif member.is_silent:
            # In an outage, the old connection can end long before a new one succeeds.
            member.leaves_at = max(now + self._pulse.silence_s, member.heard_at + MAX_OUTAGE_S)
        else:
            member.leaves_at = now + self._pulse.silence_s

    def unsent(self, now: float, socket: str, frames: Frames) -> Effects:
        routing_id, *body = frames
        member = self._by_routing_id.get(routing_id)
        if member is None:
            return ()
        if not member.is_bare:
            # A connection must have no gap, so the session can continue only on a new one.
            self.unroutable(now, socket, routing_id)
        elif body != [BARE_HEARTBEAT]:
            member.session.unconfirmed.append(body)
            self._blocked[member] = None
            self._retry_at = min(self._retry_at, now + RETRY_S)
        return ()

    def metered_peers(self, socket: str) -> dict[bytes, bool]:
        return dict.fromkeys(self._by_routing_id, True)

    def progress(self, now: float, progress: Progress) -> None:
        member = self._by_routing_id.get(progress.peer)
        if member is not None:
            member.heard_at = now

    def handle_timeout(self, now: float) -> Effects:
        effects: list[Effect[None]] = []
        is_heartbeat_due = now >= self._heartbeat_at
        if is_heartbeat_due:
            self._heartbeat_at = now + self._pulse.heartbeat_s
        if now >= self._check_at:
            self._check_members(now)
        if now >= self._retry_at:
            self._retry_at = math.inf
            for member in self._blocked:
                effects.append(SendMessage(SOCKET, (member.routing_id, *member.session.unconfirmed.popleft())))
            self._blocked.clear()
        if is_heartbeat_due:
            for member in self._by_name.values():
                effects += member.heartbeat()
        return effects

    def _check_members(self, now: float) -> None:
        self._check_at = self._heartbeat_at
        for member in list(self._by_name.values()):
            if member.leaves_at is not None:
                due_at = member.leaves_at
            elif member.is_silent:
                continue
            else:
                due_at = member.heard_at + self._pulse.silence_s
            if now < due_at:
                self._check_at = min(self._check_at, due_at)
            elif member.leaves_at is not None:
                self._remove(member, "its connection has ended")
            else:
                member.is_silent = True
                self.inbox.append(PeerSilent(member.session.name))

    def next_deadline(self) -> float:
        return min(self._check_at, self._retry_at)


def _name_in(frame: bytes) -> str:
    """Return the frame as a string if it is printable, and otherwise in hexadecimal."""
    try:
        return text_of("name", frame)
    except UsageError:
        return frame.hex()


def _refusal(routing_id: bytes, reason: str) -> SendMessage:
    return SendMessage(SOCKET, [routing_id, REFUSE, reason.encode()])


class HubPeerMachine(TwoWayMachine):
    """Keeps a session with a hub. It sends one HELLO per socket, and opens a new socket whenever it is in doubt."""

    def __init__(
        self, name: bytes, pulse: Pulse | None, max_frame_bytes: int, random_bytes: Callable[[int], bytes]
    ) -> None:
        super().__init__(pulse, max_frame_bytes, random_bytes)
        self.is_connected = False
        self._name = name
        self._peer_id = b""
        self._session = HubSession(HUB_NAME, b"")
        self._heard_at = 0.0
        self._refusal: str | None = None

    def start(self, now: float) -> Effects:
        """Begin as a new peer. A forked child must not continue its parent's session."""
        self._peer_id = self._random_bytes(ID_BYTES)
        self._session = HubSession(HUB_NAME, b"")
        self._refusal = None
        self.inbox.clear()
        return [self._greet(now)]

    def check_admitted(self) -> None:
        if self._refusal is not None:
            raise Refused(f"the hub has refused this peer: {self._refusal}")

    def has_unread(self) -> bool:
        return bool(self.inbox) or self._refusal is not None

    def accept(self, name: str, body: Frames) -> Frames:
        if self.is_connected:
            return self._session.add(body)
        self.check_admitted()
        self._session.add(body)
        return ()

    def may_send(self, name: str) -> bool:
        return self._session.has_credit() or self._refusal is not None

    def describe_full(self, name: str) -> str:
        cause = "has not read the earlier ones" if self.is_connected else "is unreachable, and the queue is full"
        return f"the message was not sent, because the hub {cause}"

    def grant(self, now: float, mark: ReadMark) -> Effects:
        mark.session.read_bytes = max(mark.session.read_bytes, mark.read_bytes)
        return [self._status()] if self.is_connected else ()

    def ask_for_confirmation(self, now: float) -> Effects:
        return [SendMessage(SOCKET, [PING])] if self.is_connected else ()

    def is_flushed(self) -> bool:
        return not self._session.unconfirmed or self._refusal is not None

    def leave(self, now: float) -> Effects:
        _warn_of_unconfirmed(self._session, self._refusal or "the peer was closed before the hub confirmed them")
        self._discard_unread()
        if not self.is_connected:
            # Discard the greeting, or closing would wait for it to be sent.
            return [ReopenSocket(SOCKET)]
        self.is_connected = False
        return [SendMessage(SOCKET, [BYE, self._session.counters()])]

    def receive(self, now: float, socket: str, frames: Frames) -> Effects:
        if not frames or self._refusal is not None:
            return ()
        first = frames[0]
        if self.is_connected:
            self._heard_at = now
            if first[:COMMAND_BYTES] == INLINE:
                frame = first[COMMAND_BYTES:]
                return self._deliver(now, self._session, [frame], len(frame) + MESSAGE_OVERHEAD_BYTES)
        rest = frames[1:]
        if first == RESET:
            return self._reconnect(now)
        if first == REFUSE and len(rest) == 1:
            self._refusal = rest[0].decode(errors="replace")
            self.is_connected = False
            return ()
        if self.is_connected:
            return self._receive_command(now, first, rest)
        if first == WELCOME and len(rest) == 2:
            return self._receive_welcome(now, *rest)
        return self._reject()

    def _receive_command(self, now: float, command: bytes, rest: Frames) -> Effects:
        if command == DATA and rest:
            return self._deliver(now, self._session, rest, sum(map(len, rest)) + MESSAGE_OVERHEAD_BYTES)
        if command == PING:
            return [self._status()]
        if command not in (STATUS, BYE) or len(rest) != 1 or not self._session.confirm(rest[0]):
            return self._reject()
        return self._reconnect(now) if command == BYE else ()

    def _receive_welcome(self, now: float, session_id: bytes, counters: bytes) -> Effects:
        if session_id != self._session.id:
            unconfirmed = self._session.unconfirmed
            self._session = HubSession(HUB_NAME, session_id)
            self._session.adopt(unconfirmed)
        if not self._session.confirm(counters):
            return self._reject()
        self.is_connected = True
        self._heard_at = now
        return [SendMessage(SOCKET, message) for message in (*self._session.unconfirmed, [PING])]

    def unsent(self, now: float, socket: str, frames: Frames) -> Effects:
        return self._reconnect(now) if self.is_connected else ()

    def progress(self, now: float, progress: Progress) -> None:
        self._heard_at = now

    def handle_timeout(self, now: float) -> Effects:
        if self._refusal is not None:
            return ()
        if now >= self._heard_at + self._pulse.silence_s:
            return self._reconnect(now)
        if now < self._heartbeat_at:
            return ()
        self._heartbeat_at = now + self._pulse.heartbeat_s
        # If the greeting was lost with a connection, the hub answers the PING with RESET.
        return [self._status() if self.is_connected else SendMessage(SOCKET, [PING])]

    def next_deadline(self) -> float | None:
        if self._refusal is not None:
            return None
        return min(self._heartbeat_at, self._heard_at + self._pulse.silence_s)

    def _status(self) -> SendMessage:
        return SendMessage(SOCKET, [STATUS, self._session.counters()])

    def _reconnect(self, now: float) -> Effects:
        return [ReopenSocket(SOCKET), self._greet(now)]

    def _greet(self, now: float) -> SendMessage:
        self.is_connected = False
        self._heard_at = now
        self._heartbeat_at = now + self._pulse.heartbeat_s
        hello = HubGreeting(self._peer_id, self._session.id, self._session.counters(), self._frame_limit, self._name)
        return SendMessage(SOCKET, [HELLO, *hello])
