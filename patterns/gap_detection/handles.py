"""The public publishers and subscribers of gap detection, for blocking code and for asyncio.

Each class wraps a state machine, ``_machine``, which has the protocol and does no I/O. The inherited ``_drive`` creates
``_driver``, which owns the sockets and timers. Its ``act`` calls a method of the machine and carries out the effects,
and its ``next`` waits for the machine's next item for the user.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, Generic

import zmq

from zmesh.base.public import exported_from
from zmesh.errors import ConfigurationError
from zmesh.patterns.gap_detection.messages import IDENTITY_BYTES, PUBLISHER, SUBSCRIBERS, Missed, Published
from zmesh.patterns.gap_detection.publisher_machine import HEARTBEAT_S, KEPT_BYTES, NumberedPublisherMachine
from zmesh.patterns.gap_detection.subscriber_machine import (
    WINDOW_BYTES,
    NewestSubscriberMachine,
    NumberedSubscriberMachine,
    SeveralPublishersMachine,
)
from zmesh.patterns.machine.codec import CodecChoice, Value, codec_of
from zmesh.patterns.machine.frames import MAX_FRAME_BYTES
from zmesh.patterns.machine.handles import AsyncHandle, BlockingService, Handle, Listener, PollableHandle
from zmesh.patterns.machine.settings import Pulse, endpoints_of, options_by_endpoint, topics_of
from zmesh.patterns.machine.sockets import SNDHWM_OPTION, STALL_TIMEOUT_MS, Context, Options, SocketConfig

# The publisher queues at most this many messages per subscriber, and drops the rest. The subscriber requests the
# dropped messages later.
MAX_QUEUED: Final = 10_000


class _NumberedPublisher(Listener[None]):
    _listening_socket = SUBSCRIBERS

    def __init__(
        self,
        endpoint: str,
        *,
        keeps_last: bool = False,
        kept_bytes: int = KEPT_BYTES,
        heartbeat_s: float = HEARTBEAT_S,
        codec: object = None,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        context: Context | None = None,
    ) -> None:
        """Create a publisher.

        Args:
            endpoint: The address at which to listen for subscribers.
            keeps_last: Whether a new subscriber first gets the last message of each topic.
            kept_bytes: The size of the buffer of recent messages for retransmission.
            heartbeat_s: The interval between two heartbeats.
            codec: How to encode values: ``"json"``, ``"msgpack"``, a type or ``Json(type)``. Omit it for raw frames.
            max_frame_bytes: The size limit of a frame.
            options: ZeroMQ socket options, such as CURVE keys.
            context: Your own ZeroMQ context. By default, this object creates one.
        """
        self._machine = NumberedPublisherMachine(
            secrets.randbits(64), keeps_last=keeps_last, kept_bytes=kept_bytes, heartbeat_s=heartbeat_s
        )
        self._codec = codec_of(codec, max_frame_bytes)
        self._drive(self._machine, {SUBSCRIBERS: publisher_socket(endpoint, max_frame_bytes, options)}, context)


@exported_from("zmesh.patterns")
class NumberedPublisher(_NumberedPublisher, BlockingService[None]):
    """A publisher that numbers its messages, and retransmits the messages that subscribers miss.

    Subscribers are served only during ``publish`` and ``run``, so call ``run(for_s)`` instead of sleeping.

    Example::

        with NumberedPublisher("tcp://*:5556") as publisher:
            publisher.publish(b"news", b"hello")
            publisher.run(1.0)
    """

    def publish(self, topic: bytes, *frames: Any, copy: bool = True) -> None:
        """Send a message without blocking.

        Args:
            topic: The message goes to the subscribers of this topic, or of a prefix of it.
            frames: Bytes or other buffers. With a codec, pass one value.
            copy: If false, a large array or memoryview is not copied, and you must not change it afterwards.
        """
        # Nothing runs in the background, so first serve the subscribers' waiting requests.
        self._driver.catch_up()
        self._driver.act(self._machine.publish, topic, self._codec.encode(frames, copy))


@exported_from("zmesh.patterns")
class AsyncNumberedPublisher(_NumberedPublisher, AsyncHandle[None]):
    """``NumberedPublisher`` for asyncio. It answers subscribers whenever the event loop runs."""

    def publish(self, topic: bytes, *frames: Any, copy: bool = True) -> None:
        """Send a message without blocking. With a codec, pass one value instead of frames.

        With ``copy=False``, a large array or memoryview is not copied, and you must not change it afterwards.
        """
        self._driver.act(self._machine.publish, topic, self._codec.encode(frames, copy))


def publisher_socket(endpoint: str, max_frame_bytes: int, options: Options | None) -> SocketConfig:
    """Return the configuration of a publisher's XPUB socket.

    The publisher must see every subscription. After a quick reconnect, ZeroMQ would hide a subscription as a duplicate.
    ``XPUB_VERBOSE`` prevents that.
    """
    defaults: Options = {zmq.XPUB_VERBOSE: 1, zmq.SNDHWM: MAX_QUEUED}
    return SocketConfig(
        zmq.XPUB,
        bind=[endpoint],
        options=options,
        defaults=defaults,
        max_frame_bytes=max_frame_bytes,
        queue_option=SNDHWM_OPTION,
    )


class _NumberedSubscriber(Handle[Published | Missed], Generic[Value]):
    def __init__(
        self,
        endpoint: str | Sequence[str],
        prefixes: bytes | Sequence[bytes] = (b"",),
        *,
        newest: bool = False,
        from_first: bool = False,
        pulse: Pulse | None = None,
        window_bytes: int = WINDOW_BYTES,
        codec: CodecChoice[Value] = None,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        endpoint_options: Mapping[str, Options] | None = None,
        context: Context | None = None,
    ) -> None:
        """Subscribe to one or several publishers.

        Args:
            endpoint: The address of a ``NumberedPublisher`` or a ``LastValueCache``, or a list of addresses.
            prefixes: The topic prefixes to subscribe to. The default matches every topic.
            newest: Whether to keep only the newest unread message per topic and publisher.
            from_first: Whether to also receive earlier messages that the publisher still has.
            pulse: The heartbeat interval and timeout.
            window_bytes: The size limit of the unread messages of each topic.
            codec: How to encode values: ``"json"``, ``"msgpack"``, a type or ``Json(type)``. Omit it for raw frames.
            max_frame_bytes: The size limit of a frame.
            options: ZeroMQ socket options, such as CURVE keys.
            endpoint_options: Further options for single endpoints, such as each publisher's CURVE key.
            context: Your own ZeroMQ context. By default, this object creates one.
        """
        endpoints = endpoints_of(endpoint)
        if not endpoints:
            raise ConfigurationError("a subscriber needs the endpoint of at least one publisher")
        if newest and window_bytes != WINDOW_BYTES:
            raise ConfigurationError("window_bytes has no effect with newest=True, which holds one message per topic")
        self._codec = codec_of(codec, max_frame_bytes)
        self._is_newest = newest
        machine_class = NewestSubscriberMachine if newest else NumberedSubscriberMachine
        topics = topics_of(prefixes)
        machines: dict[str, NumberedSubscriberMachine] = {}
        configs: dict[str, SocketConfig] = {}
        for address, own_options in options_by_endpoint(endpoints, options, endpoint_options).items():
            name = PUBLISHER if len(endpoints) == 1 else address
            identity = secrets.token_bytes(IDENTITY_BYTES)
            machines[name] = machine_class(
                topics, identity, from_first=from_first, pulse=pulse, window_bytes=window_bytes
            )
            configs[name] = SocketConfig(
                zmq.XSUB,
                [address],
                options=own_options,
                defaults={zmq.TCP_MAXRT: STALL_TIMEOUT_MS},
                max_frame_bytes=max_frame_bytes,
                zero_copy_receive=self._codec.encodes_values,
            )
        self._machine = machines[PUBLISHER] if len(endpoints) == 1 else SeveralPublishersMachine(machines)
        self._drive(self._machine, configs, context)

    def _decode(self, item: Published | Missed) -> Published | Missed:
        """Decode a message's value. A message that the codec rejects is reported as ``Missed``."""
        if isinstance(item, Missed):
            return item
        values = self._codec.decode_published(item.topic, item.frames, self._driver.losses)
        return Published(item.topic, values) if values else Missed(item.topic, 1)


@exported_from("zmesh.patterns")
class NumberedSubscriber(_NumberedSubscriber[Value], PollableHandle[Published | Missed]):
    """Receives each message once and in order, and reports the messages that cannot be recovered.

    Example::

        with NumberedSubscriber("tcp://127.0.0.1:5556", b"news") as subscriber:
            for item in subscriber:
                print("gap" if isinstance(item, Missed) else item.frames)
    """

    def receive(self, timeout_s: float | None = None) -> Published[Value] | Missed | None:
        """Return the next message, or ``Missed`` for a gap. Returns None after ``timeout_s``, or after ``stop``."""
        if self._is_newest:
            return self._receive_newest(timeout_s)
        # The driver passes the item to ``take``, which frees its space in the window.
        item = self._driver.next(timeout_s, self._machine.take)
        return self._decode(item) if self._codec.encodes_values and item is not None else item

    def _receive_newest(self, timeout_s: float | None) -> Published | None:
        until = self._driver.deadline_after(timeout_s)
        self._driver.receive_all()
        taken: list[Published | Missed] = []

        def take(queued: Published | Missed) -> None:
            # If a newer message of the same topic has arrived since, it replaces the queued one.
            taken.append(self._machine.take_newest(queued))

        while self._driver.next(max(until - time.monotonic(), 0.0), take) is not None:
            item = taken.pop()
            decoded = self._decode(item) if self._codec.encodes_values else item
            if isinstance(decoded, Published):
                return decoded
        return None

    def __iter__(self) -> Iterator[Published[Value] | Missed]:
        """Yield every message, and ``Missed`` for every gap, until ``stop`` is called."""
        while (item := self.receive()) is not None:
            yield item


@exported_from("zmesh.patterns")
class AsyncNumberedSubscriber(_NumberedSubscriber[Value], AsyncHandle[Published | Missed]):
    """``NumberedSubscriber`` for asyncio: ``async for message in subscriber``."""

    async def receive(self) -> Published[Value] | Missed:
        """Wait for the next message and return it, or return ``Missed`` for a gap."""
        if self._is_newest:
            return await self._receive_newest()
        item = await self._driver.next()
        may_be_due_earlier = self._machine.take(item)
        if may_be_due_earlier:
            # Reading the item may have changed ``next_deadline``. Run an empty action to make the driver update its
            # timer.
            self._driver.act(lambda now: ())
        return self._decode(item) if self._codec.encodes_values else item

    async def _receive_newest(self) -> Published:
        while True:
            queued = await self._driver.next()
            self._driver.receive_all()
            item = self._machine.take_newest(queued)
            decoded = self._decode(item) if self._codec.encodes_values else item
            if isinstance(decoded, Published):
                return decoded

    def __aiter__(self) -> AsyncNumberedSubscriber[Value]:
        return self

    async def __anext__(self) -> Published[Value] | Missed:
        return await self.receive()
