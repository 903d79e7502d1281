"""The public classes of a hub and of its peers, which run the state machines on a socket.

Each public class combines a role (``_Hub`` or ``_HubPeer``), which creates the state machine, with a way of waiting
(``_BlockingTwoWayHandle`` or ``_AsyncTwoWayHandle``). The *driver* owns the socket and runs the machine.
"""

from __future__ import annotations

import math
import os
import time
import weakref
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final, Generic, Self, cast

import zmq

from zmesh.base.public import exported_from
from zmesh.errors import ConfigurationError, NetworkError, PeerError, UsageError
from zmesh.patterns.hub.events import HubEvent, PeerJoined, PeerLeft, PeerMessage, PeerSilent
from zmesh.patterns.hub.hub_machine import NEEDS_AUTHENTICATOR, HubMachine
from zmesh.patterns.hub.peer_machine import HUB_NAME, HubPeerMachine
from zmesh.patterns.hub.session import MAX_NAME_BYTES, MIN_FRAME_LIMIT_BYTES, ReadMark
from zmesh.patterns.hub.two_way import LINGER_ADVICE, SOCKET, QueueLimits, TwoWayMachine, format_names
from zmesh.patterns.machine.blocking import BlockingDriver
from zmesh.patterns.machine.codec import CodecChoice, Value, codec_of
from zmesh.patterns.machine.connections.backlog import drain_thread
from zmesh.patterns.machine.driver import logger
from zmesh.patterns.machine.frames import MAX_FRAME_BYTES
from zmesh.patterns.machine.handles import AsyncHandle, Handle, Listener, PollableHandle
from zmesh.patterns.machine.protocol import Frames, PatternMachine, ReceiverFull
from zmesh.patterns.machine.settings import Pulse, endpoints_of, is_number, text_of
from zmesh.patterns.machine.sockets import Context, Options, SocketConfig, SocketConfigs

WAIT_S: Final = 10.0
# A ``send`` that has waited this long logs a warning, because its program may be deadlocked.
LONG_SEND_S: Final = 10.0
# Even with an unlimited ``zmq.LINGER``, an object that was not closed must not keep its program from ending.
MAX_UNCLOSED_WAIT_S: Final = 10.0

# The hub's send queue for a peer must hold all messages that flow control allows in transit (the *window*), and some
# heartbeats. ZeroMQ frees a queue in steps of half its length, so they must fit into one half.
MAX_QUEUED_MESSAGES: Final = 2500

# The protocol depends on these socket options.
_RESERVED_OPTIONS: Final = (zmq.ROUTING_ID, zmq.IMMEDIATE, zmq.ROUTER_HANDOVER, zmq.PROBE_ROUTER)


# -- what a hub and a peer share ---------------------------------------------------------------------------------------


class _TwoWayHandle(Handle[None]):
    _machine: TwoWayMachine

    def _configure(
        self, socket_type: int, codec: object, max_frame_bytes: int, options: Options | None
    ) -> SocketConfig:
        self._codec = codec_of(codec, max_frame_bytes)
        if 0 <= max_frame_bytes < MIN_FRAME_LIMIT_BYTES:
            raise ConfigurationError(f"max_frame_bytes={max_frame_bytes} must be at least {MIN_FRAME_LIMIT_BYTES}")
        config = SocketConfig(socket_type, options=options, max_frame_bytes=max_frame_bytes)
        options = options or {}
        for option in _RESERVED_OPTIONS:
            if option in options:
                raise ConfigurationError(f"{type(self).__name__} manages zmq.{option.name}: remove it from options")
        linger_ms = options.get(zmq.LINGER, config.linger_ms)
        self._linger_s = linger_ms / 1000 if isinstance(linger_ms, int) and linger_ms >= 0 else math.inf
        self._limits = QueueLimits(queued=_limit_of(options, zmq.SNDHWM), keeps_all_unread=options.get(zmq.RCVHWM) == 0)
        # The state machine applies ``SNDHWM``, because the socket's own queue must fit the window.
        return replace(config, options={option: value for option, value in options.items() if option != zmq.SNDHWM})

    def _full_error(self, name: str, timeout_s: float | None) -> NetworkError:
        reason = f"the message was not sent, because {self._machine.describe_full(name)}"
        return self._driver.wait_error(timeout_s, reason)

    def _pop_event(self) -> HubEvent | None:
        """Remove and decode the next event, if there is one. This needs no lock, because ``popleft`` is atomic."""
        if self._driver.belongs_to_parent:
            return None  # The caller then waits, which raises ``UsageError``.
        while True:
            try:
                entry = self._machine.inbox.popleft()
            except IndexError:
                self._machine.raise_if_refused()
                return None
            if type(entry) is PeerMessage:
                if not self._codec.encodes_values:
                    return entry
                try:
                    return PeerMessage(entry.name, self._codec.decode(entry.body))
                except PeerError as error:
                    self._driver.act(self._machine.drop, entry.name, str(error))
            elif isinstance(entry, ReadMark):
                # The user has read up to this mark, so its sender may send more.
                self._driver.act(self._machine.grant, entry)
            else:
                return entry


def _limit_of(options: Options, option: zmq.SocketOption) -> float:
    """Return a high-water mark in messages, or 0 if it is not set. As in ZeroMQ, the value 0 means no limit."""
    if option not in options:
        return 0
    value = options[option]
    if not is_number(value, below=math.inf):
        raise ConfigurationError(f"zmq.{option.name}={value!r} must be a number of messages, or 0 for no limit")
    return int(value) or math.inf


def _flush_unclosed(driver: BlockingDriver[None], machine: TwoWayMachine, linger_s: float) -> None:
    """Send the messages of an object that its program has dropped, or has left open at exit."""
    # The *drain thread* runs the machine in the background while the user's code is busy. The garbage collector may
    # call this function on that thread, in the middle of the machine's code, where flushing is unsafe.
    if not drain_thread.is_current:
        # The program may have destroyed its context.
        with suppress(zmq.ZMQError, NetworkError):
            driver.flush(machine.begin_closing, machine.is_flushed, linger_s)
    if driver.is_open and not machine.is_flushed():
        logger.warning(
            "the last messages may be lost: a hub or its peer ended before the other side confirmed them (%s)",
            LINGER_ADVICE,
        )


class _BlockingTwoWayHandle(_TwoWayHandle, PollableHandle[None]):
    def _drive(self, machine: PatternMachine[None], configs: SocketConfigs, context: Context | None) -> None:
        super()._drive(machine, configs, context)
        linger_s = min(self._linger_s, MAX_UNCLOSED_WAIT_S)
        self._driver.flush_at_exit = weakref.finalize(self, _flush_unclosed, self._driver, self._machine, linger_s)

    def close(self) -> None:
        """Wait until the sent messages have arrived, while they move and for at most 30 s, and close the socket."""
        try:
            self._driver.flush(self._machine.begin_closing, self._machine.is_flushed, self._linger_s)
        finally:
            self._driver.close(self._machine.leave)

    def _send(self, name: str, frames: Frames, timeout_s: float | None) -> None:
        driver = self._driver
        until = math.inf if timeout_s is None else driver.deadline_after(timeout_s)
        try:
            # The machine's ``accept`` takes the outgoing message, and returns the frames to send.
            return driver.send(SOCKET, self._machine.accept, name, frames)
        except ReceiverFull:
            pass
        wait_s = math.inf if timeout_s is None else timeout_s
        accept = partial(self._machine.accept, timeout_s=wait_s)
        may_send = partial(self._machine.may_send, name, timeout_s=wait_s)
        warn_at = driver.deadline_after(LONG_SEND_S)
        while True:
            if driver.wait_until(may_send, min(until, warn_at)):
                # Another thread may take the room first.
                with suppress(ReceiverFull):
                    return driver.send(SOCKET, accept, name, frames)
            elif until <= warn_at or driver.is_stopped:
                raise self._full_error(name, timeout_s)
            else:
                driver.act(self._machine.warn_of_wait, name, LONG_SEND_S)
                warn_at = math.inf

    def _wait_for_event(self, timeout_s: float | None) -> HubEvent | None:
        """Wait for the next event. Callers try ``_pop_event`` first, which is much faster if one is ready."""
        driver = self._driver
        until = driver.deadline_after(timeout_s)
        while driver.wait_until(self._machine.has_unread, until):
            event = self._pop_event()
            if event is not None or time.monotonic() >= until:
                return event
        return None


class _AsyncTwoWayHandle(_TwoWayHandle, AsyncHandle[None]):
    async def __aexit__(self, *error: object) -> None:
        driver = self._driver
        try:
            if driver.is_open:
                await driver.flush(self._machine.begin_closing, self._machine.is_flushed, self._linger_s)
        finally:
            if driver.is_open:
                driver.act(self._machine.leave)
            await driver.close()

    def __aiter__(self) -> Self:
        return self

    async def _send(self, name: str, frames: Frames, timeout_s: float | None) -> None:
        driver = self._driver
        until = driver.deadline_after(timeout_s)
        is_sent = True
        try:
            driver.send(SOCKET, self._machine.accept, name, frames)
        except ReceiverFull:
            is_sent = False
        if not is_sent and not await self._send_to_full(name, frames, timeout_s, until):
            raise self._full_error(name, timeout_s)
        await driver.give_way()  # A sender that never has to wait must still let other tasks run.

    async def _send_to_full(self, name: str, frames: Frames, timeout_s: float | None, until: float) -> bool:
        """Wait until the receiver has room, and send the message. Returns False at ``until``."""
        driver = self._driver
        wait_s = math.inf if timeout_s is None else timeout_s
        accept = partial(self._machine.accept, timeout_s=wait_s)
        may_send = partial(self._machine.may_send, name, timeout_s=wait_s)
        warn_at = driver.deadline_after(LONG_SEND_S)
        while True:
            if await driver.wait_until(may_send, min(until, warn_at)):
                # Another task may take the room first.
                with suppress(ReceiverFull):
                    driver.send(SOCKET, accept, name, frames)
                    return True
            elif until <= warn_at:
                return False
            else:
                driver.act(self._machine.warn_of_wait, name, LONG_SEND_S)
                warn_at = math.inf

    async def _receive(self) -> HubEvent:
        await self._driver.give_way()
        while (event := self._pop_event()) is None:
            await self._driver.wait_until(self._machine.has_unread, math.inf)
        return event


# -- the hub -----------------------------------------------------------------------------------------------------------


class _Hub(_TwoWayHandle, Listener[None], Generic[Value]):
    _listening_socket = SOCKET
    _machine: HubMachine

    def __init__(
        self,
        endpoint: str | Sequence[str],
        *,
        bare_heartbeats: bool = True,
        fair_queuing: bool = False,
        pulse: Pulse | None = None,
        codec: CodecChoice[Value] = None,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        context: Context | None = None,
    ) -> None:
        """Create a hub.

        Args:
            endpoint: The address at which to listen, or several. Then ``endpoint()`` returns the last one.
            bare_heartbeats: By default, a bare socket is reported as silent while it sends nothing. With False, one
                that has never sent a heartbeat is silent only while its host acknowledges no data, on Linux.
            fair_queuing: Pass True to let the peers take turns in ``receive``, as on a ROUTER socket. By default,
                the messages and events of all peers are returned in the order of their arrival.
            pulse: The heartbeat interval and timeout.
            codec: How to encode values: ``"json"``, ``"msgpack"``, a type or ``Json(type)``. Omit it for raw frames.
            max_frame_bytes: The size limit of a frame. Each ``HubPeer`` must have the same.
            options: ZeroMQ socket options, such as CURVE keys.
            context: Your own ZeroMQ context. With CURVE, pass the context of the ``IronhouseDoor``.
        """
        config = self._configure(zmq.ROUTER, codec, max_frame_bytes, options)
        if config.authenticates and context is None:
            raise ConfigurationError(NEEDS_AUTHENTICATOR)
        for name, value in (("bare_heartbeats", bare_heartbeats), ("fair_queuing", fair_queuing)):
            if not isinstance(value, bool):
                raise ConfigurationError(f"{name}={value!r} must be True or False")
        endpoints = endpoints_of(endpoint)
        if not endpoints:
            raise ConfigurationError("a hub needs at least one endpoint, such as 'tcp://127.0.0.1:5555'")
        self._machine = HubMachine(
            pulse,
            max_frame_bytes,
            os.urandom,
            self._limits,
            authenticates=config.authenticates,
            bare_heartbeats=bare_heartbeats,
            hides_envelopes=self._codec.encodes_values,
            fair_queuing=fair_queuing,
        )
        # With ``ROUTER_HANDOVER``, a new connection takes over a routing id that is in use. A plain DEALER needs that
        # to return after a power loss. With keys it is off, because one peer could take another's messages.
        defaults: Options = {zmq.SNDHWM: MAX_QUEUED_MESSAGES, zmq.ROUTER_HANDOVER: int(not config.authenticates)}
        config = replace(
            config,
            bind=endpoints,
            defaults=defaults,
            puts_names_in_routing_ids=True,
            reports_departures=True,
        )
        self._drive(self._machine, {SOCKET: config}, context)

    def peers(self) -> list[str]:
        """Return the sorted names of the peers that have joined, and are not silent."""
        return self._machine.present()

    def _describe_missing(self, names: set[str]) -> str:
        return f"these peers have not joined: {format_names(names.difference(self.peers()))}"


@exported_from("zmesh.patterns")
class Hub(_Hub[Value], _BlockingTwoWayHandle):
    """Exchanges messages with named peers, and reports when they join, go silent or leave.

    Example::

        with Hub("tcp://*:5555") as hub:
            for event in hub:
                if isinstance(event, PeerJoined):
                    with contextlib.suppress(PeerLost):  # It may have left again.
                        hub.send(event.name, b"welcome")
    """

    def send(self, name: str, *frames: Any, timeout_s: float | None = None) -> None:
        """Send a message to a peer. The call waits while that peer has too many unread messages.

        Args:
            name: The peer's name. Messages for a silent peer are queued. Without a timeout, 16 MiB more are queued
                for it before the call waits.
            frames: Bytes or other buffers. With a codec, pass one value.
            timeout_s: How long to wait for a full peer, or None for no limit.

        Raises:
            PeerLost: No peer has this name, or the peer has left. The message was not sent.
            RequestTimeout: The peer is still full. The message was not sent.
        """
        self._send(name, self._codec.encode(frames, copy=True), timeout_s)

    def receive(self, timeout_s: float | None = None) -> PeerMessage[Value] | PeerJoined | PeerSilent | PeerLeft | None:
        """Wait for the next message or change of a peer. Returns None after the timeout or ``stop``."""
        event = None if self._driver.is_stopped else self._pop_event()
        return event or self._wait_for_event(timeout_s)

    def wait(self, *names: str, timeout_s: float | None = WAIT_S) -> None:
        """Wait until all of these peers have joined. Raises ``RequestTimeout`` after ``timeout_s``."""
        wanted = _names_of(names)
        if not self._driver.wait_until(partial(self._machine.has_all, wanted), self._driver.deadline_after(timeout_s)):
            raise self._driver.wait_error(timeout_s, self._describe_missing(wanted))

    def __iter__(self) -> Iterator[HubEvent[Value]]:
        """Yield every event, until ``stop`` is called."""
        while (event := self.receive()) is not None:
            yield event


@exported_from("zmesh.patterns")
class AsyncHub(_Hub[Value], _AsyncTwoWayHandle):
    """``Hub`` for asyncio: ``async for event in hub``."""

    async def send(self, name: str, *frames: Any, timeout_s: float | None = None) -> None:
        """Send a message to a peer. The call waits while that peer has too many unread messages.

        Raises ``PeerLost`` for an unknown name, and ``RequestTimeout`` after ``timeout_s``. Nothing was sent then.
        """
        await self._send(name, self._codec.encode(frames, copy=True), timeout_s)

    async def receive(self) -> PeerMessage[Value] | PeerJoined | PeerSilent | PeerLeft:
        """Wait for the next message or change of a peer."""
        return await self._receive()

    async def wait(self, *names: str, timeout_s: float | None = WAIT_S) -> None:
        """Wait until all of these peers have joined. Raises ``RequestTimeout`` after ``timeout_s``."""
        wanted = _names_of(names)
        if not await self._driver.wait_until(
            partial(self._machine.has_all, wanted), self._driver.deadline_after(timeout_s)
        ):
            raise self._driver.wait_error(timeout_s, self._describe_missing(wanted))

    async def __anext__(self) -> HubEvent[Value]:
        return await self._receive()


def _names_of(names: Sequence[str]) -> set[str]:
    if not names:
        raise UsageError("pass the name of at least one peer to wait for")
    return {text_of("name", name) for name in names}


# -- the peer ----------------------------------------------------------------------------------------------------------


class _HubPeer(_TwoWayHandle, Generic[Value]):
    _machine: HubPeerMachine

    def __init__(
        self,
        endpoint: str,
        name: str | None = None,
        *,
        pulse: Pulse | None = None,
        codec: CodecChoice[Value] = None,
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
        self._machine = HubPeerMachine(encoded, pulse, max_frame_bytes, os.urandom, self._limits)
        # The window limits the send queue.
        defaults: Options = {zmq.SNDHWM: 0, zmq.RECONNECT_IVL_MAX: 1000}
        self._drive(self._machine, {SOCKET: replace(config, connect=[endpoint], defaults=defaults)}, context)

    @property
    def is_connected(self) -> bool:
        """Whether the hub has admitted this peer, and was heard within ``Pulse.silence_s``."""
        return self._machine.is_connected


@exported_from("zmesh.patterns")
class HubPeer(_HubPeer[Value], _BlockingTwoWayHandle):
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
        self._send(HUB_NAME, self._codec.encode(frames, copy=True), timeout_s)

    def receive(self, timeout_s: float | None = None) -> Value | None:
        """Return the next message's frames or, with a codec, its value. Returns None after the timeout or ``stop``.

        Raises ``Refused`` if the hub has refused this peer, or if a newer peer has taken its name.
        """
        message = None if self._driver.is_stopped else self._pop_event()
        if message is None:
            message = self._wait_for_event(timeout_s)
        return message.body if type(message) is PeerMessage else None

    def __iter__(self) -> Iterator[Value]:
        """Yield every message, until ``stop`` is called."""
        while not self._driver.is_stopped:
            message = self._pop_event() or self._wait_for_event(None)
            if type(message) is PeerMessage:
                yield message.body


@exported_from("zmesh.patterns")
class AsyncHubPeer(_HubPeer[Value], _AsyncTwoWayHandle):
    """``HubPeer`` for asyncio: ``async for message in peer``. It sends heartbeats as long as the event loop runs."""

    async def send(self, *frames: Any, timeout_s: float | None = None) -> None:
        """Send a message, or queue it until the hub is reachable. The call waits while too many are unread.

        Raises ``RequestTimeout`` after ``timeout_s``, or ``Refused``. Nothing was sent then.
        """
        await self._send(HUB_NAME, self._codec.encode(frames, copy=True), timeout_s)

    async def receive(self) -> Value:
        """Return the next message's frames or, with a codec, its value. Raises ``Refused``."""
        return cast("PeerMessage[Value]", await self._receive()).body

    async def __anext__(self) -> Value:
        return await self.receive()
