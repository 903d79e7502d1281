"""A subscriber for any PUB socket, whatever its messages look like (docs/patterns/plain-subscriber.md).

``PlainSubscriberMachine`` buffers the messages, and does no I/O. A *driver* (``self._driver``, which ``_drive``
creates) owns the sockets, and feeds the machine. The driver's ``next`` returns only the notification True, hence the
type argument ``bool`` of the classes here. The subscriber then takes the message from the machine. A blocking driver
may be shared by threads, and ``locked`` takes its lock.
"""

from __future__ import annotations

import itertools
import time
from collections import Counter, OrderedDict, deque
from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

import zmq

from zmesh.base.process.threads import in_thread
from zmesh.base.public import exported_from
from zmesh.errors import ConfigurationError
from zmesh.patterns.machine.codec import codec_of
from zmesh.patterns.machine.connections.backlog import held_bytes
from zmesh.patterns.machine.frames import MAX_FRAME_BYTES
from zmesh.patterns.machine.handles import AsyncHandle, Listener, PollableHandle
from zmesh.patterns.machine.interruptions import uninterrupted
from zmesh.patterns.machine.protocol import BACKLOG_BYTES, DeliverItem, Effect, Frames, Interruption, PatternMachine
from zmesh.patterns.machine.settings import endpoints_of, options_by_endpoint, options_of, topics_of
from zmesh.patterns.machine.sockets import Context, Options, SocketConfig, prefers_ipv4

BUFFER_FULL: Final = (
    "%(owner)s dropped the oldest %(count)d message(s), because its buffer was full: read faster, pass newest=True to "
    "skip messages, or pass options={zmq.RCVHWM: 0} to keep all"
)


class _PlainSubscriber(Listener[bool]):
    """What the blocking subscriber and the asyncio subscriber have in common."""

    def __init__(
        self,
        endpoint: str | Sequence[str],
        topics: bytes | Sequence[bytes] = (b"",),
        *,
        newest: bool = False,
        bind: bool = False,
        codec: object = None,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        endpoint_options: Mapping[str, Options] | None = None,
        context: Context | None = None,
    ) -> None:
        """Subscribe to one or several publishers.

        Args:
            endpoint: The address of a PUB or XPUB socket, or a list of addresses.
            topics: The prefixes of the first frame to subscribe to. The default matches every message.
            newest: Whether to keep only the newest message for each endpoint and each of ``topics``.
            bind: Whether to listen at ``endpoint``, for publishers that connect.
            codec: How to decode the last frame: ``"json"``, ``"msgpack"``, a type, or ``Json(type)``.
            max_frame_bytes: A message with a longer frame is logged and dropped.
            options: ZeroMQ socket options, such as CURVE keys. With ``{zmq.RCVHWM: 0}``, the subscriber drops nothing.
            endpoint_options: Further options for single endpoints, such as each publisher's CURVE key.
            context: Your own ZeroMQ context. By default, the subscriber creates one.

        Raises:
            UsageError: An argument is invalid.
        """
        topics = topics_of(topics)
        self._codec = codec_of(codec, max_frame_bytes)
        # Behind a bounded ZeroMQ queue, a subscriber that stopped reading would make the publisher drop silently.
        is_lossless = options_of(options).get(zmq.RCVHWM) == 0 and not newest
        machine_class = LosslessSubscriberMachine if is_lossless else PlainSubscriberMachine
        self._machine = machine_class(topics, newest, max(BACKLOG_BYTES, 2 * max_frame_bytes))
        self._binds = bind
        self._config = SocketConfig(
            zmq.SUB,
            options=options,
            linger_ms=0,
            max_frame_bytes=max_frame_bytes,
            zero_copy_receive=self._codec.encodes_values,
        )
        self._own_options = options_by_endpoint(endpoints_of(endpoint), None, endpoint_options)
        configs = {address: self._config_for(address, own) for address, own in self._own_options.items()}
        if not configs:
            raise ConfigurationError("a subscriber needs the endpoint of at least one publisher")
        # Each socket is named after its endpoint. The method ``endpoint`` describes the one that was added last.
        self._listening_socket = list(configs)[-1]
        self._drive(self._machine, configs, context)

    def _config_for(self, endpoint: str, own_options: Options) -> SocketConfig:
        if zmq.RCVHWM in own_options:
            raise ConfigurationError("zmq.RCVHWM applies to all endpoints: pass it in the subscriber's options=")
        options = {**options_of(self._config.options), **own_options}
        config = replace(self._config, options=options, subscriptions=self._machine.topics)
        return replace(config, bind=endpoint) if self._binds else replace(config, connect=endpoint)

    def _add_endpoint(self, endpoint: str, options: Options | None) -> None:
        own_options = dict(options_of(options))
        if own_options and own_options != self._own_options.get(endpoint, own_options):
            raise ConfigurationError(f"{endpoint} has already been added with other options: create a new subscriber")
        self._driver.add_socket(endpoint, self._config_for(endpoint, own_options))
        self._own_options.setdefault(endpoint, own_options)
        self._listening_socket = endpoint

    def _subscribe(self, topics: bytes | Sequence[bytes]) -> None:
        for topic in topics_of(topics):
            if topic not in self._machine.topics:
                self._driver.subscribe(topic)
                self._machine.add_topic(topic)

    def _take(self) -> list[Any]:
        """Remove and decode the next message. Returns an empty list if it was dropped, or if the codec rejects it."""
        if self._machine.skips_messages:
            # A newer message may still be waiting in a socket.
            self._driver.receive_all()
        if self._machine.losses.total:
            self._machine.losses.report(time.monotonic())
        frames = list(self._machine.take())
        # ``encodes_values`` is false if the user has given no codec, and so wants the raw frames.
        if not frames or not self._codec.encodes_values:
            return frames
        # A numpy array takes two frames: a JSON header with its dtype and shape, and then the data.
        is_array = len(frames) > 1 and b'"dtype"' in frames[-2] and b'"shape"' in frames[-2]
        values = self._codec.decode_published(frames[0], frames[-2:] if is_array else frames[-1:], self._machine.losses)
        return [*frames[:-1], *values] if values else []


@exported_from("zmesh.patterns")
class PlainSubscriber(_PlainSubscriber, PollableHandle[bool]):
    """Receives messages from any PUB socket into a bounded buffer. Pass ``newest=True`` to skip outdated messages.

    Example::

        with PlainSubscriber("tcp://camera:5555", newest=True) as subscriber:
            for header, jpeg in subscriber:
                show(jpeg)
    """

    def receive(self, timeout_s: float | None = None) -> list[Any] | None:
        """Wait for the next message.

        Args:
            timeout_s: How long to wait, or None for no limit. With 0, the call does not wait.

        Returns:
            The message's frames, or None after the timeout or ``stop``. With a codec, the last frame is decoded.
        """
        until = self._driver.deadline_after(timeout_s)
        message: list[Any] = []
        # The driver returns only a notification. The callback fetches the message while the driver holds its lock.
        while self._driver.next(until - time.monotonic(), lambda _: message.extend(self._take())):
            if message or time.monotonic() >= until:
                break
        return message or None

    def subscribe(self, topics: bytes | Sequence[bytes]) -> None:
        """Subscribe to one or several further prefixes, at every endpoint."""
        self._driver.locked(uninterrupted, partial(self._subscribe, topics))

    def add_endpoint(self, endpoint: str, *, options: Options | None = None) -> None:
        """Connect to a further publisher or, with ``bind=True``, listen at a further address.

        ``options``, such as that publisher's CURVE key, override the subscriber's options for this endpoint.
        """
        for address in endpoints_of(endpoint):
            self._driver.locked(uninterrupted, partial(self._add_endpoint, address, options))

    def __iter__(self) -> Iterator[list[Any]]:
        """Yield every message, until ``stop`` is called."""
        return iter(self.receive, None)


@exported_from("zmesh.patterns")
class AsyncPlainSubscriber(_PlainSubscriber, AsyncHandle[bool]):
    """Reads any PUB socket in an asyncio program: ``async for frames in subscriber``."""

    async def receive(self) -> list[Any]:
        """Wait for the next message, and return its frames. If a ``codec`` was given, the last frame is decoded."""
        while True:
            await self._driver.next()
            message = self._take()
            if self._machine.applies_backpressure:
                self._driver.resume_reading()
            if message:
                return message

    async def subscribe(self, topics: bytes | Sequence[bytes]) -> None:
        """Subscribe to one or several further prefixes, at every endpoint."""
        self._subscribe(topics)

    async def add_endpoint(self, endpoint: str, *, options: Options | None = None) -> None:
        """Connect to a further publisher or, with ``bind=True``, listen at a further address.

        ``options``, such as that publisher's CURVE key, override the subscriber's options for this endpoint.
        """
        for address in endpoints_of(endpoint):
            # This caches the result of the DNS lookup, which would otherwise block the event loop.
            await in_thread(prefers_ipv4, address)
            self._add_endpoint(address, options)

    def __aiter__(self) -> AsyncPlainSubscriber:
        return self

    async def __anext__(self) -> list[Any]:
        return await self.receive()


class PlainSubscriberMachine(PatternMachine[bool]):
    """Buffers unread messages, so that they can be dropped or replaced by newer ones.

    The machine delivers only notifications. For each notification, the caller must call ``take`` to get a message.
    """

    def __init__(self, topics: Sequence[bytes], newest: bool, limit_bytes: int) -> None:
        self.skips_messages = newest
        # The longest prefix comes first, so that a message counts for its most specific subscription.
        self.topics = sorted(topics, key=len, reverse=True)
        self._limit_bytes = limit_bytes
        self._unread: OrderedDict[Hashable, Frames] = OrderedDict()
        self._unread_bytes = 0
        self._numbers = itertools.count()
        # This counts the notifications that were delivered, and for which ``take`` has not been called yet.
        self._pending_takes = 0

    def add_topic(self, topic: bytes) -> None:
        self.topics = sorted([*self.topics, topic], key=len, reverse=True)

    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[bool]]:
        if self.skips_messages:
            # Keep one message per socket and subscribed prefix. The whole first frame cannot serve as the key, because
            # many publishers put data or a counter into it.
            prefix = next(filter(frames[0].startswith, self.topics), b"")
            self._unread[socket, prefix] = frames
        else:
            self._unread[next(self._numbers)] = frames
            self._unread_bytes += held_bytes(frames)
            while self._unread_bytes > self._limit_bytes and len(self._unread) > 1:
                self._pop_oldest()
                self.losses.add(BUFFER_FULL)
        if self._pending_takes >= len(self._unread):
            return []
        self._pending_takes += 1
        return [DeliverItem(True)]

    def take(self) -> Frames:
        """Remove and return the oldest message. Returns an empty tuple if none is left because some were dropped."""
        self._pending_takes -= 1
        return self._pop_oldest() if self._unread else ()

    def abandon(self, now: float, item: bool) -> list[Effect[bool]]:
        """Discard the message of a notification whose reader has failed or was cancelled."""
        self.take()
        return []

    def interrupted(self, now: float, damage: Interruption) -> list[Effect[bool]]:
        """Count again, and replace any lost notification."""
        self._unread_bytes = 0 if self.skips_messages else sum(map(held_bytes, self._unread.values()))
        self._pending_takes = max(len(damage.unread), len(self._unread))
        return [DeliverItem(True)] * (self._pending_takes - len(damage.unread))

    def _pop_oldest(self) -> Frames:
        _, frames = self._unread.popitem(last=False)
        if not self.skips_messages:
            self._unread_bytes -= held_bytes(frames)
        return frames


class LosslessSubscriberMachine(PlainSubscriberMachine):
    """Stops reading a socket whose buffer is full, so that further messages wait in ZeroMQ's unlimited queue.

    Each socket has its own limit, so that one publisher's backlog does not keep the others from being read.
    """

    applies_backpressure = True

    def __init__(self, topics: Sequence[bytes], newest: bool, limit_bytes: int) -> None:
        super().__init__(topics, newest, limit_bytes)
        self._queue: deque[tuple[str, Frames]] = deque()
        self._bytes_by_socket: Counter[str] = Counter()

    def is_full(self, socket: str) -> bool:
        return self._bytes_by_socket[socket] >= self._limit_bytes

    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[bool]]:
        self._queue.append((socket, frames))
        self._bytes_by_socket[socket] += held_bytes(frames)
        return [DeliverItem(True)]

    def interrupted(self, now: float, damage: Interruption) -> list[Effect[bool]]:
        self._bytes_by_socket.clear()
        for socket, frames in self._queue:
            self._bytes_by_socket[socket] += held_bytes(frames)
        return [DeliverItem(True)] * (len(self._queue) - len(damage.unread))

    def take(self) -> Frames:
        socket, frames = self._queue.popleft()
        self._bytes_by_socket[socket] -= held_bytes(frames)
        return frames
