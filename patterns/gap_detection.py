"""Gap detection: publish/subscribe with sequence numbers and retransmission (docs/patterns/gap-detection.md).

The publisher numbers the messages of each topic, and keeps the most recent messages. A subscriber requests missing
messages again, and reports how many cannot be recovered.

The publisher has an XPUB socket, and each subscriber an XSUB, so subscribers can also send queries:

- A subscriber subscribes to its prefixes, and to a private topic for answers. The publisher confirms with HELLO.
- The subscriber asks for the list of topics, which tells it the sequence number at which each one starts.
- When it notices a gap, it asks for a *repair*. The publisher resends the messages, or answers that they are GONE.

A *run* is one lifetime of a publisher, from its start to its end. Sequence numbers are valid only within one run.
"""

from __future__ import annotations

import enum
import math
import secrets
import struct
import time
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, Final, NamedTuple

import zmq

from zmesh.base.public import exported_from
from zmesh.errors import ConfigurationError, UsageError
from zmesh.messaging.protocol.topics import Deliver as DeliverInOrder
from zmesh.messaging.protocol.topics import Lost, ReportPosition, SubscriberEffect, TopicSubscriber
from zmesh.patterns.machine.codec import codec_of
from zmesh.patterns.machine.frames import MAX_FRAME_BYTES
from zmesh.patterns.machine.handles import AsyncHandle, BlockingService, Handle, Listener, PollableHandle
from zmesh.patterns.machine.protocol import (
    BACKLOG_BYTES,
    DeliverItem,
    Effect,
    Frames,
    PatternMachine,
    Progress,
    ReopenSocket,
    SendMessage,
    StateTable,
)
from zmesh.patterns.machine.settings import (
    Pulse,
    check_counts,
    check_times,
    endpoints_of,
    is_number,
    setting,
    topics_of,
)
from zmesh.patterns.machine.sockets import STALL_TIMEOUT_MS, Context, Options, SocketConfig

KEPT_BYTES: Final = 16 * 1024 * 1024
HEARTBEAT_S: Final = 1.0
WINDOW_BYTES: Final = 4 * 1024 * 1024
# The publisher queues at most this many messages per subscriber, and drops the rest. The subscriber requests the
# dropped messages later.
MAX_QUEUED: Final = 10_000

# These are socket names. Each socket is named after the side that it talks to.
SUBSCRIBERS: Final = "subscribers"
PUBLISHER: Final = "publisher"


@exported_from("zmesh.patterns")
class Published(NamedTuple):
    """A message that a ``NumberedSubscriber`` has received."""

    topic: bytes
    """The topic that the message was published to."""
    frames: Frames
    """The message's frames. With a codec, the only element is the decoded value."""

    @property
    def value(self) -> Any:
        """The value, if the subscriber has a ``codec``; otherwise the first frame."""
        return self.frames[0]

    @property
    def size_bytes(self) -> int:
        """The total size of the frames. Do not use this property with a codec."""
        return sum(map(len, self.frames))


@exported_from("zmesh.patterns")
class Missed(NamedTuple):
    """Reports that messages of one topic are permanently lost."""

    topic: bytes
    """The topic of the lost messages."""
    messages: int | None
    """The number of lost messages, or None if it is unknown, as after a restart of the publisher."""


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
    return SocketConfig(zmq.XPUB, bind=[endpoint], options=options, defaults=defaults, max_frame_bytes=max_frame_bytes)


class _NumberedSubscriber(Handle[Published | Missed]):
    def __init__(
        self,
        endpoint: str | Sequence[str],
        prefixes: bytes | Sequence[bytes] = (b"",),
        *,
        newest: bool = False,
        from_first: bool = False,
        pulse: Pulse | None = None,
        window_bytes: int = WINDOW_BYTES,
        codec: object = None,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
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
        for address in endpoints:
            name = PUBLISHER if len(endpoints) == 1 else address
            identity = secrets.token_bytes(IDENTITY_BYTES)
            machines[name] = machine_class(
                topics, identity, from_first=from_first, pulse=pulse, window_bytes=window_bytes
            )
            configs[name] = SocketConfig(
                zmq.XSUB,
                [address],
                options=options,
                defaults={zmq.TCP_MAXRT: STALL_TIMEOUT_MS},
                max_frame_bytes=max_frame_bytes,
                gives_views=self._codec.has_values,
            )
        self._machine = machines[PUBLISHER] if len(endpoints) == 1 else SeveralPublishersMachine(machines)
        self._drive(self._machine, configs, context)

    def _decode(self, item: Published | Missed) -> Published | Missed:
        """Decode a message's value. A message that the codec rejects is reported as ``Missed``."""
        if isinstance(item, Missed):
            return item
        values = self._codec.decode_published(item.topic, item.frames)
        return Published(item.topic, values) if values else Missed(item.topic, 1)


@exported_from("zmesh.patterns")
class NumberedSubscriber(_NumberedSubscriber, PollableHandle[Published | Missed]):
    """Receives each message once and in order, and reports the messages that cannot be recovered.

    Example::

        with NumberedSubscriber("tcp://127.0.0.1:5556", b"news") as subscriber:
            for item in subscriber:
                print("gap" if isinstance(item, Missed) else item.frames)
    """

    def receive(self, timeout_s: float | None = None) -> Published | Missed | None:
        """Return the next message, or ``Missed`` for a gap. Returns None after ``timeout_s``, or after ``stop``."""
        if self._is_newest:
            return self._receive_newest(timeout_s)
        item = self._driver.next(timeout_s, self._machine.take)
        return self._decode(item) if self._codec.has_values and item is not None else item

    def _receive_newest(self, timeout_s: float | None) -> Published | None:
        until = self._driver.end_of(timeout_s)
        with self._driver.turn():
            self._driver.receive_all()
        while (first := self._driver.next(max(until - time.monotonic(), 0.0))) is not None:
            item = self._machine.take_newest(first)
            decoded = self._decode(item) if self._codec.has_values else item
            if isinstance(decoded, Published):
                return decoded
        return None

    def __iter__(self) -> Iterator[Published | Missed]:
        """Yield every message, and ``Missed`` for every gap, until ``stop`` is called."""
        while (item := self.receive()) is not None:
            yield item


@exported_from("zmesh.patterns")
class AsyncNumberedSubscriber(_NumberedSubscriber, AsyncHandle[Published | Missed]):
    """``NumberedSubscriber`` for asyncio: ``async for message in subscriber``."""

    async def receive(self) -> Published | Missed:
        """Wait for the next message and return it, or return ``Missed`` for a gap."""
        if self._is_newest:
            return await self._receive_newest()
        item = await self._driver.next()
        if self._machine.take(item):
            # Reading the item may have changed ``next_deadline``. Run an empty action to make the driver update its
            # timer.
            self._driver.act(lambda now: ())
        return self._decode(item) if self._codec.has_values else item

    async def _receive_newest(self) -> Published:
        while True:
            first = await self._driver.next()
            self._driver.receive_all()
            item = self._machine.take_newest(first)
            decoded = self._decode(item) if self._codec.has_values else item
            if isinstance(decoded, Published):
                return decoded

    def __aiter__(self) -> AsyncNumberedSubscriber:
        return self

    async def __anext__(self) -> Published | Missed:
        return await self.receive()


# -- messages between an XPUB and its XSUBs ----------------------------------------------------------------------------

# Each message from the publisher has a topic, a header and a body. The two bytes below are reserved topic prefixes.
# HEARTBEAT marks heartbeats, and PRIVATE marks replies to a single subscriber. Neither byte occurs in UTF-8, so they
# cannot clash with a user's text topic.
HEARTBEAT: Final = b"\xfe"
PRIVATE: Final = b"\xff"  # The subscriber's identity follows this byte.
IDENTITY_BYTES: Final = 16

_HEADER: Final = struct.Struct(">cQQ")
_QUERY: Final = struct.Struct(f">c{IDENTITY_BYTES}sQ")
# Valid sequence numbers are below this limit.
HIGHEST: Final = 2**62


class HeaderKind(enum.Enum):
    """The type of a publisher's message, which determines the meaning of the header's number."""

    # Carries a published message, with its sequence number in the topic.
    MESSAGE = b"M"
    # Announces the topic's next sequence number, so that subscribers can detect a lost last message.
    TAIL = b"T"
    # Confirms the subscription. The number is unused.
    HELLO = b"H"
    # Tells a joining subscriber at which sequence number to start reading a topic.
    BEGIN = b"B"
    # Ends a page of topics. The number is the next page's position, or 0 after the last page.
    END = b"E"
    # Reports that the messages below this sequence number can no longer be retransmitted.
    GONE = b"G"


_KINDS: Final = {kind.value: kind for kind in HeaderKind}
_MESSAGE: Final = HeaderKind.MESSAGE.value


class PublisherHeader(NamedTuple):
    """The header frame of a publisher's message. ``run`` is a random id that changes when the publisher restarts."""

    kind: HeaderKind
    run: int
    number: int = 0


def encode_header(header: PublisherHeader) -> bytes:
    return _HEADER.pack(header.kind.value, header.run, header.number)


def decode_header(frame: bytes) -> PublisherHeader | None:
    """Decode a header, or return None if the frame is invalid."""
    if len(frame) != _HEADER.size or frame[:1] not in _KINDS:
        return None
    letter, run, number = _HEADER.unpack(frame)
    return PublisherHeader(_KINDS[letter], run, number) if number < HIGHEST else None


# These are the two kinds of ``SubscriberQuery``.
LIST_TOPICS: Final = b"T"
REPAIR: Final = b"R"


class SubscriberQuery(NamedTuple):
    """A subscriber's request to the publisher.

    ``LIST_TOPICS`` asks for the topics that start with ``name``. ``REPAIR`` asks the publisher to retransmit messages
    of the topic ``name``.
    """

    kind: bytes
    identity: bytes
    # This is an offset in the topic list, or the first sequence number to retransmit.
    number: int
    name: bytes


def encode_query(query: SubscriberQuery) -> bytes:
    """Encode a query as one frame, because an XPUB socket accepts only single frames from subscribers."""
    return _QUERY.pack(query.kind, query.identity, query.number) + query.name


def decode_query(frame: bytes) -> SubscriberQuery | None:
    """Decode a query, or return None if the frame is invalid."""
    if len(frame) < _QUERY.size or frame[:1] not in (LIST_TOPICS, REPAIR):
        return None
    kind, identity, number = _QUERY.unpack(frame[: _QUERY.size])
    return SubscriberQuery(kind, identity, number, frame[_QUERY.size :]) if number < HIGHEST else None


def check_topic(topic: bytes) -> None:
    """Raise ``UsageError`` if the topic is reserved, or is not bytes."""
    if not isinstance(topic, bytes):
        raise UsageError(f"a topic must be bytes, not {type(topic).__name__}: encode it first")
    if topic[:1] in (HEARTBEAT, PRIVATE):
        raise UsageError(f"{topic!r} cannot be a topic: topics that begin with 0xFE or 0xFF are reserved")


# -- the subscriber's machine ------------------------------------------------------------------------------------------

MESSAGE_BYTES: Final = 100  # This is the memory overhead of each buffered message.
# A subscriber reads up to this many messages in one batch. Batching halves the driver's time per message.
READ_AHEAD: Final = 64
# While a large message is arriving, a subscriber does not repeat an unanswered query, because that message may be
# delaying the answer. The subscriber waits at most this long, because the publisher may also have dropped the answer.
MAX_ANSWER_DELAY_S: Final = 60.0


def _kept_size(frames: Frames) -> int:
    """Return the memory that a buffered message uses. For a few frames, this loop is faster than ``sum``."""
    size_bytes = MESSAGE_BYTES
    for frame in frames:
        size_bytes += len(frame)
    return size_bytes


class NumberedSubscriberState(enum.Enum):
    # The publisher has not confirmed the subscription yet, or has timed out.
    ABSENT = "absent"
    # The subscriber is fetching each topic's first sequence number.
    JOINING = "joining"
    LISTENING = "listening"


class NumberedSubscriberEvent(enum.Enum):
    HELLO = "subscription in force / ask for the topics"
    END = "all topics known"
    SILENT = "silent / reopen, subscribe"


STATES: Final = StateTable(
    NumberedSubscriberState.ABSENT,
    [
        (NumberedSubscriberState.ABSENT, NumberedSubscriberEvent.HELLO, NumberedSubscriberState.JOINING),
        (NumberedSubscriberState.JOINING, NumberedSubscriberEvent.END, NumberedSubscriberState.LISTENING),
        (NumberedSubscriberState.JOINING, NumberedSubscriberEvent.HELLO, NumberedSubscriberState.JOINING),
        (NumberedSubscriberState.LISTENING, NumberedSubscriberEvent.HELLO, NumberedSubscriberState.JOINING),
        (NumberedSubscriberState.ABSENT, NumberedSubscriberEvent.SILENT, NumberedSubscriberState.ABSENT),
        (NumberedSubscriberState.JOINING, NumberedSubscriberEvent.SILENT, NumberedSubscriberState.ABSENT),
        (NumberedSubscriberState.LISTENING, NumberedSubscriberEvent.SILENT, NumberedSubscriberState.ABSENT),
    ],
)

# The fast path uses this constant, because looking up an enum member is slow.
_LISTENING: Final = NumberedSubscriberState.LISTENING

SubscriberEffects = list[Effect[Published | Missed]]


class NumberedSubscriberMachine(PatternMachine[Published | Missed]):
    """Subscribes to ``prefixes``. One ``TopicSubscriber`` per topic checks the sequence numbers.

    The subscriber first asks the publisher for each topic's starting sequence number. This phase is called joining. If
    a message arrives before the answer, that message's topic starts there. With ``from_first``, every topic starts at
    message 1.

    ``identity`` is 16 random bytes that name the subscriber's private reply topic.
    """

    read_ahead = READ_AHEAD

    def __init__(
        self,
        prefixes: bytes | Sequence[bytes],
        identity: bytes,
        *,
        from_first: bool = False,
        pulse: Pulse | None = None,
        window_bytes: int = WINDOW_BYTES,
    ) -> None:
        check_counts(window_bytes=window_bytes)
        prefixes = topics_of(prefixes)
        for prefix in prefixes:
            check_topic(prefix)
        self.state = STATES.first
        self.refused = 0
        self._prefixes = tuple(dict.fromkeys(prefixes))
        self._identity = identity
        self._private = PRIVATE + identity
        self._pulse = setting("pulse", pulse, Pulse())
        self._window_bytes = window_bytes
        self._run: int | None = None
        self._wants_first = from_first
        # If true, each new topic is read from message 1. This becomes true once the publisher has listed its topics,
        # because a topic that is missing from that list was created after the subscription.
        self._is_from_first = from_first
        self._topics: dict[bytes, TopicSubscriber[Published]] = {}
        # These topics have a timer pending, and the earliest one is due at ``_topic_deadline``.
        self._topics_with_deadline: dict[bytes, None] = {}
        self._topic_deadline = math.inf
        # These topics may have stopped requesting lost messages because their buffers are full. ``take`` checks such a
        # topic again when the user reads one of its messages.
        self._full_topics: dict[bytes, None] = {}
        # The publisher lists its topics in pages. This maps each prefix to the offset of the next page to request.
        self._next_pages: dict[bytes, int] = {}
        self._topics_received_in_page = 0
        self._repeat_topic_query_at = math.inf
        # The publisher counts as lost if nothing arrives until this time.
        self._silent_at = 0.0
        # ``progress`` uses these three times to postpone repeated queries while a large message is arriving.
        self._asked_for_topics_at = -math.inf
        self._asked_for_repair_at = -math.inf
        self._no_repair_before = -math.inf

    def start(self, now: float) -> SubscriberEffects:
        """Send the subscriptions.

        The publisher confirms only the subscriber's private reply topic. That topic is sent last, so its confirmation
        proves that the other subscriptions are active too.
        """
        self._silent_at = now + self._pulse.silence_s
        return [SendMessage(PUBLISHER, [b"\1" + topic]) for topic in (*self._prefixes, HEARTBEAT, self._private)]

    def receive(self, now: float, socket: str, frames: Frames) -> SubscriberEffects:
        subscriber = self._topics.get(frames[0]) if len(frames) > 2 else None
        if subscriber is not None and len(frames[1]) == _HEADER.size:
            # Fast path: deliver the message at once if no messages are missing and the topic's buffer has room.
            letter, run, number = _HEADER.unpack(frames[1])
            is_next = letter == _MESSAGE and run == self._run and number == subscriber.expected == subscriber.known_end
            if is_next and subscriber.held_bytes < self._window_bytes and self.state is _LISTENING:
                body = frames[2:]
                subscriber.expected = subscriber.known_end = number + 1
                subscriber.held_bytes += _kept_size(body)
                self._silent_at = now + self._pulse.silence_s
                return [DeliverItem(Published(frames[0], body))]
        return self._receive_any(now, frames)

    def _receive_any(self, now: float, frames: Frames) -> SubscriberEffects:
        """Handle any message that the fast path of ``receive`` has not."""
        header = decode_header(frames[1]) if len(frames) > 1 else None
        if header is None:
            self.refused += 1
            return []
        is_joined = header.run == self._run and self.state is not NumberedSubscriberState.ABSENT
        if is_joined or header.kind is HeaderKind.HELLO:
            self._silent_at = now + self._pulse.silence_s
        topic = frames[0]
        if topic[:1] == PRIVATE:
            return self._receive_answer(now, header, frames[2:]) if topic == self._private else []
        effects: SubscriberEffects = []
        # A busy publisher may send messages before it answers the subscription.
        is_early = self.state is NumberedSubscriberState.ABSENT and header.kind is HeaderKind.MESSAGE
        if is_early and header.run != self._run:
            effects = self._begin_run(header.run)
        if header.run == self._run and topic != HEARTBEAT:
            effects += self._receive_topic(now, topic, header, frames[2:])
        return effects

    def progress(self, now: float, progress: Progress) -> None:
        """Postpone timeouts and retries while a large message is arriving, because it delays all later messages."""
        if not progress.received_bytes:
            return
        self._silent_at = now + self._pulse.silence_s
        soon = now + self._pulse.heartbeat_s
        self._repeat_topic_query_at = max(
            self._repeat_topic_query_at, min(soon, self._asked_for_topics_at + MAX_ANSWER_DELAY_S)
        )
        self._no_repair_before = min(soon, self._asked_for_repair_at + MAX_ANSWER_DELAY_S)

    def backlog_bytes(self, socket: str) -> float:
        return max(BACKLOG_BYTES, self._window_bytes)

    def overflowed(self, now: float, socket: str) -> SubscriberEffects:
        """Request every topic's sequence number again after the driver has dropped messages.

        Otherwise, the loss of an idle topic's last message could go unnoticed.
        """
        if self._run is None or self.state is NumberedSubscriberState.ABSENT:
            return []
        self._silent_at = now + self._pulse.silence_s
        return self._join(now, self._run)

    def handle_timeout(self, now: float) -> SubscriberEffects:
        """Request missing messages. If the publisher has timed out, subscribe again on a new connection."""
        if now >= self._silent_at:
            self._change_state(NumberedSubscriberEvent.SILENT)
            self._repeat_topic_query_at = math.inf
            # Reconnecting can lose messages, and the subscriber cannot detect that loss before it knows each topic's
            # starting sequence number. Until then, keep the socket if it is still connected.
            return [ReopenSocket(PUBLISHER, unless_connected=not self._is_from_first), *self.start(now)]
        effects = self._ask_for_topics(now) if now >= self._repeat_topic_query_at else []
        if now >= max(self._topic_deadline, self._no_repair_before):
            topics = self._topics_with_deadline
            self._topics_with_deadline = {}
            self._topic_deadline = math.inf
            before = len(effects)
            for topic in topics:
                effects += self._convert_effects(topic, self._topics[topic].handle_timeout(now))
            if len(effects) > before:
                self._asked_for_repair_at = now
        return effects

    def next_deadline(self) -> float:
        return min(self._silent_at, max(self._topic_deadline, self._no_repair_before), self._repeat_topic_query_at)

    def take(self, item: Published | Missed) -> bool:
        """Free the buffer space of an item that the user has read. Returns True if ``next_deadline`` may be earlier."""
        subscriber = self._topics.get(item.topic)
        if subscriber is None or isinstance(item, Missed):
            return False
        held_bytes = subscriber.held_bytes - _kept_size(item.frames)
        subscriber.held_bytes = held_bytes if held_bytes > 0 else 0
        if item.topic not in self._full_topics:
            return False
        # There are no effects to convert, but this also updates the topic's deadline and ``_full_topics``.
        self._convert_effects(item.topic, ())
        return item.topic not in self._full_topics

    def take_newest(self, item: Published | Missed) -> Published | Missed:
        """Return ``item`` unchanged. ``NewestSubscriberMachine`` overrides this to return the newest message."""
        return item

    def abandon(self, now: float, item: Published | Missed) -> SubscriberEffects:
        """Handle a discarded item by forgetting the publisher's run id.

        On the next connection, the subscriber assumes that the publisher has restarted. It then reports ``Missed``, so
        the user learns of the loss.
        """
        self._run = None
        return []

    # -- joining -------------------------------------------------------------------------------------------------------

    def _receive_answer(self, now: float, header: PublisherHeader, frames: Frames) -> SubscriberEffects:
        if header.kind is HeaderKind.HELLO:
            return self._join(now, header.run)
        if header.run != self._run or not frames:
            return []
        if header.kind is HeaderKind.END:
            return self._end_page(now, frames[0], header.number, frames[1:])
        if header.kind is HeaderKind.BEGIN:
            self._topics_received_in_page += 1
        return self._receive_topic(now, frames[0], header, frames[1:])

    def _begin_run(self, run: int) -> SubscriberEffects:
        """Forget all topics, because the publisher is new or has restarted. Reports ``Missed`` for each old topic."""
        lost: SubscriberEffects = [DeliverItem(Missed(topic, None)) for topic in self._topics]
        self._is_from_first = self._wants_first or self._run is not None
        self._run = run
        self._topics = {}
        self._topics_with_deadline = {}
        self._full_topics = {}
        return lost

    def _join(self, now: float, run: int) -> SubscriberEffects:
        lost = self._begin_run(run) if run != self._run else []
        self._change_state(NumberedSubscriberEvent.HELLO)
        self._next_pages = dict.fromkeys(self._prefixes, 0)
        return [*lost, *self._ask_for_topics(now)]

    def _ask_for_topics(self, now: float) -> SubscriberEffects:
        """Request the next page of the publisher's topic list, or finish joining if the list is complete."""
        self._topics_received_in_page = 0
        self._asked_for_topics_at = now
        self._repeat_topic_query_at = now + self._pulse.heartbeat_s
        if self._next_pages:
            prefix, position = next(iter(self._next_pages.items()))
            return [self._query(LIST_TOPICS, position, prefix)]
        self._repeat_topic_query_at = math.inf
        self._is_from_first = True
        self._change_state(NumberedSubscriberEvent.END)
        effects: SubscriberEffects = []
        for topic, subscriber in self._topics.items():
            if subscriber.expected is None:
                # The topic was created after the publisher sent its list, so read it from the first message.
                effects += self._convert_effects(topic, subscriber.receive_subscribed(now, 1))
        return effects

    def _end_page(self, now: float, prefix: bytes, next_page: int, frames: Frames) -> SubscriberEffects:
        # The END message says how many topics this page of the topic list had. If some were lost, ignore the END
        # message, so that the page is requested again after a timeout.
        is_complete = list(frames) == [b"%d" % self._topics_received_in_page]
        if self.state is not NumberedSubscriberState.JOINING or prefix not in self._next_pages or not is_complete:
            return []
        if next_page:
            self._next_pages[prefix] = next_page
        else:
            del self._next_pages[prefix]
        return self._ask_for_topics(now)

    # -- topics --------------------------------------------------------------------------------------------------------

    def _receive_topic(self, now: float, topic: bytes, header: PublisherHeader, frames: Frames) -> SubscriberEffects:
        subscriber = self._topics.get(topic)
        if subscriber is None:
            subscriber = self._topics[topic] = TopicSubscriber(self._window_bytes)
            if self.state is NumberedSubscriberState.LISTENING:
                subscriber.receive_subscribed(now, 1)
        if header.kind is HeaderKind.MESSAGE:
            if subscriber.expected is None:
                # Start reading this topic now, instead of waiting for the publisher's topic list. That list may never
                # come, because a blocking publisher answers only during ``publish`` and ``run``.
                subscriber.receive_subscribed(now, 1 if self._is_from_first else header.number)
            message = Published(topic, frames)
            size = message.size_bytes + MESSAGE_BYTES
            return self._convert_effects(topic, subscriber.receive(now, header.number, 1, size, message))
        if header.kind is HeaderKind.GONE:
            return self._convert_effects(topic, subscriber.receive_gone(now, header.number))
        effects = []
        if header.kind is HeaderKind.BEGIN:
            effects = subscriber.receive_subscribed(now, 1 if self._is_from_first else header.number)
        subscriber.receive_position(now, header.number)
        return self._convert_effects(topic, effects)

    def _convert_effects(self, topic: bytes, effects: Iterable[SubscriberEffect[Published]]) -> SubscriberEffects:
        """Convert a ``TopicSubscriber``'s effects to this machine's effects, and record the topic's next deadline."""
        subscriber = self._topics[topic]
        translated = SubscriberEffects()
        for effect in effects:
            if isinstance(effect, DeliverInOrder):
                subscriber.held_bytes += effect.frame.size_bytes + MESSAGE_BYTES
                translated.append(DeliverItem(effect.frame))
            elif isinstance(effect, Lost):
                translated.append(DeliverItem(Missed(topic, effect.count)))
            elif isinstance(effect, ReportPosition) and effect.repair:
                translated.append(self._query(REPAIR, effect.position, topic))
        deadline = subscriber.next_deadline()
        self._full_topics.pop(topic, None)
        if deadline is None and subscriber.held_bytes:
            self._full_topics[topic] = None
        elif deadline is not None:
            self._topics_with_deadline[topic] = None
            self._topic_deadline = min(self._topic_deadline, deadline)
        return translated

    def _query(self, kind: bytes, number: int, name: bytes) -> SendMessage:
        return SendMessage(PUBLISHER, [encode_query(SubscriberQuery(kind, self._identity, number, name))])

    def _change_state(self, event: NumberedSubscriberEvent) -> None:
        self.state = STATES.after(self.state, event)


class NewestSubscriberMachine(NumberedSubscriberMachine):
    """Holds only the newest message of each topic, and requests a lost message only if it is the newest.

    The driver's queue holds only the first unread message of each topic, as a placeholder. When the user reads it,
    ``take_newest`` returns the topic's newest message instead.
    """

    skips_messages = True

    def __init__(self, prefixes: bytes | Sequence[bytes], identity: bytes, **settings: Any) -> None:
        super().__init__(prefixes, identity, **settings)
        # This maps each topic to its latest sequence number. Only messages with a higher number are accepted.
        self._numbers: dict[bytes, int] = {}
        self._newest: dict[bytes, Published] = {}  # Holds the newest unread message of each topic.

    def take_newest(self, item: Published | Missed) -> Published | Missed:
        return self._newest.pop(item.topic, item)

    def abandon(self, now: float, item: Published | Missed) -> SubscriberEffects:
        """Forget the topic's newest message, so that the subscriber requests it again after reconnecting."""
        self._newest.pop(item.topic, None)
        self._numbers[item.topic] = 0
        return []

    def _begin_run(self, run: int) -> SubscriberEffects:
        self._numbers.clear()
        return super()._begin_run(run)

    def _receive_topic(self, now: float, topic: bytes, header: PublisherHeader, frames: Frames) -> SubscriberEffects:
        if header.kind is HeaderKind.BEGIN and not self._is_from_first:
            self._numbers.setdefault(topic, header.number - 1)
        last = self._numbers.get(topic, 0)
        if header.kind is not HeaderKind.MESSAGE:
            is_behind = header.kind is not HeaderKind.GONE and header.number - 1 > last
            return [self._query(REPAIR, header.number - 1, topic)] if is_behind else []
        if header.number <= last:
            return []
        self._numbers[topic] = header.number
        is_first = topic not in self._newest
        message = self._newest[topic] = Published(topic, frames)
        return [DeliverItem(message)] if is_first else []


class SeveralPublishersMachine(PatternMachine[Published | Missed]):
    """Runs one subscriber and socket per publisher, so that a silent publisher does not affect the others."""

    def __init__(self, subscribers: Mapping[str, NumberedSubscriberMachine]) -> None:
        self._subscribers = subscribers  # The keys are socket names.
        self._origins: dict[int, NumberedSubscriberMachine] = {}  # Maps each unread item's ``id`` to its subscriber.
        self.skips_messages = any(subscriber.skips_messages for subscriber in subscribers.values())

    def start(self, now: float) -> SubscriberEffects:
        effects: SubscriberEffects = []
        for name, subscriber in self._subscribers.items():
            effects += self._translate(name, subscriber.start(now))
        return effects

    def receive(self, now: float, socket: str, frames: Frames) -> SubscriberEffects:
        subscriber = self._subscribers[socket]
        refused = subscriber.refused
        effects = subscriber.receive(now, PUBLISHER, frames)
        self.refused += subscriber.refused - refused
        return self._translate(socket, effects)

    def progress(self, now: float, progress: Progress) -> None:
        self._subscribers[progress.socket].progress(now, progress)

    def backlog_bytes(self, socket: str) -> float:
        return self._subscribers[socket].backlog_bytes(PUBLISHER)

    def overflowed(self, now: float, socket: str) -> SubscriberEffects:
        return self._translate(socket, self._subscribers[socket].overflowed(now, PUBLISHER))

    def handle_timeout(self, now: float) -> SubscriberEffects:
        due = [name for name, subscriber in self._subscribers.items() if subscriber.next_deadline() <= now]
        return [effect for name in due for effect in self._translate(name, self._subscribers[name].handle_timeout(now))]

    def next_deadline(self) -> float:
        return min(subscriber.next_deadline() for subscriber in self._subscribers.values())

    def take(self, item: Published | Missed) -> bool:
        return self._origins.pop(id(item)).take(item)

    def take_newest(self, item: Published | Missed) -> Published | Missed:
        return self._origins.pop(id(item)).take_newest(item)

    def abandon(self, now: float, item: Published | Missed) -> SubscriberEffects:
        return self._origins.pop(id(item)).abandon(now, item)

    def _translate(self, name: str, effects: SubscriberEffects) -> SubscriberEffects:
        """Redirect a subscriber's effects to its socket ``name``, and remember which items it has delivered."""
        for at, effect in enumerate(effects):
            if isinstance(effect, SendMessage):
                effects[at] = SendMessage(name, effect.frames)
            elif isinstance(effect, ReopenSocket):
                effects[at] = effect._replace(socket=name)
            elif isinstance(effect, DeliverItem):
                self._origins[id(effect.item)] = self._subscribers[name]
        return effects


# -- the publisher's machine -------------------------------------------------------------------------------------------

PAGE: Final = 4000  # One response holds at most this many topics or messages.
# A subscriber that has not requested the topic list after this long is assumed to be a plain SUB socket.
PLAIN_AFTER_S: Final = 0.1
# This is the pause between two batches when the publisher republishes each topic's last message. Without a pause, a
# subscriber's queue could overflow.
PAGE_S: Final = 0.05


class _PublishedTopic:
    __slots__ = ("kept", "last", "next_number")

    def __init__(self) -> None:
        self.next_number = 1
        # The retransmission buffer holds the topic's most recent consecutive messages.
        self.kept: deque[Frames] = deque()
        self.last: Frames | None = None  # New subscribers get this message first.


class NumberedPublisherMachine(PatternMachine[Any]):
    """Numbers messages, and buffers them for retransmission. ``run`` is a random id that changes at each restart.

    With ``keeps_last``, a new subscriber first gets the last message of each topic. A plain SUB socket cannot be
    addressed individually. When such a socket subscribes, the publisher republishes the last messages to everyone. A
    ``NumberedSubscriber`` discards the duplicates.
    """

    def __init__(
        self,
        run: int,
        *,
        kept_bytes: int = KEPT_BYTES,
        heartbeat_s: float = HEARTBEAT_S,
        keeps_last: bool = False,
    ) -> None:
        check_times(heartbeat_s=heartbeat_s)
        if not is_number(kept_bytes, math.inf):
            raise ConfigurationError(f"kept_bytes={kept_bytes!r} must be a non-negative integer")
        self.refused = 0
        self._run = run
        self._max_kept_bytes = kept_bytes
        self._heartbeat_s = heartbeat_s
        self._keeps_last = keeps_last
        self._topics: dict[bytes, _PublishedTopic] = {}
        # This lists the topic of each buffered message, oldest first, which is the order of eviction.
        self._kept_order: deque[_PublishedTopic] = deque()
        self._kept_bytes = 0
        # These topics have had messages since the last heartbeat.
        self._active: dict[bytes, _PublishedTopic] = {}
        self._heartbeat_at = 0.0
        # This counts, by prefix, the new subscribers that have not asked for the topic list. They may be plain SUB
        # sockets, which never ask.
        self._new_prefixes: Counter[bytes] = Counter()
        self._topics_to_republish: Iterator[bytes] = iter(())
        self._republish_at = math.inf

    def start(self, now: float) -> list[Effect[Any]]:
        self._heartbeat_at = now
        return []

    def publish(self, now: float, topic: bytes, frames: Frames) -> list[Effect[Any]]:
        """Number, buffer and send a message. Raises ``UsageError`` for an invalid topic."""
        entry = self._topics.get(topic) if type(topic) is bytes else None
        if entry is None:
            check_topic(topic)
            entry = self._topics.setdefault(topic, _PublishedTopic())
        number = entry.next_number
        entry.next_number = number + 1
        self._active[topic] = entry
        if self._keeps_last:
            entry.last = frames
        entry.kept.append(frames)
        self._kept_order.append(entry)
        self._kept_bytes += _kept_size(frames)
        while self._kept_bytes > self._max_kept_bytes:
            oldest_topic = self._kept_order.popleft()
            self._kept_bytes -= _kept_size(oldest_topic.kept.popleft())
        return [SendMessage(SUBSCRIBERS, [topic, _HEADER.pack(_MESSAGE, self._run, number), *frames])]

    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[Any]]:
        message = frames[0] if len(frames) == 1 else b""
        if message[:1] in (b"\0", b"\1"):  # The byte 0 unsubscribes, and 1 subscribes.
            topic = message[1:]
            if message[:1] == b"\0":
                return []
            if topic[:1] == PRIVATE and len(topic) == 1 + IDENTITY_BYTES:
                return [self._answer(topic, HeaderKind.HELLO, 0)]
            if self._keeps_last and topic[:1] not in (HEARTBEAT, PRIVATE):
                self._new_prefixes[topic] += 1
                self._republish_at = min(self._republish_at, now + PLAIN_AFTER_S)
            return []
        query = decode_query(message)
        if query is None:
            self.refused += 1
            return []
        if query.kind == REPAIR:
            return self._answer_repair(query)
        # A subscriber that asks for the first page is no plain SUB socket, so nothing is republished for it.
        if not query.number and self._new_prefixes[query.name]:
            self._new_prefixes[query.name] -= 1
        return self._answer_topics(query)

    def handle_timeout(self, now: float) -> list[Effect[Any]]:
        """Send a heartbeat when it is due, and announce the next sequence number of each recently used topic.

        These numbers let a subscriber notice that it has missed a topic's last message.
        """
        effects = self._republish_last_messages(now) if now >= self._republish_at else []
        if now < self._heartbeat_at:
            return effects
        self._heartbeat_at = now + self._heartbeat_s
        active = self._active
        self._active = {}
        positions = [(topic, entry.next_number) for topic, entry in active.items()]
        for topic, number in [(HEARTBEAT, 0), *positions]:
            header = PublisherHeader(HeaderKind.TAIL, self._run, number)
            effects += [SendMessage(SUBSCRIBERS, [topic, encode_header(header)])]
        return effects

    def next_deadline(self) -> float:
        return min(self._heartbeat_at, self._republish_at)

    def _answer(self, private: bytes, kind: HeaderKind, number: int, *frames: bytes) -> SendMessage:
        return SendMessage(SUBSCRIBERS, [private, encode_header(PublisherHeader(kind, self._run, number)), *frames])

    def _answer_topics(self, query: SubscriberQuery) -> list[Effect[Any]]:
        """Send one page of the topic list, with the sequence number at which the subscriber should start each topic."""
        private = PRIVATE + query.identity
        count = 0
        effects: list[Effect[Any]] = []
        for topic, entry in islice(self._topics.items(), query.number, query.number + PAGE):
            if topic.startswith(query.name):
                count += 1
                begin = entry.next_number if entry.last is None else entry.next_number - 1
                effects.append(self._answer(private, HeaderKind.BEGIN, begin, topic))
                if entry.last is not None:
                    effects.append(self._answer(private, HeaderKind.MESSAGE, begin, topic, *entry.last))
        end = query.number + PAGE
        next_page = end if end < len(self._topics) else 0
        return [*effects, self._answer(private, HeaderKind.END, next_page, query.name, b"%d" % count)]

    def _republish_last_messages(self, now: float) -> list[Effect[Any]]:
        """Republish the last messages of up to ``PAGE`` topics, for plain SUB sockets that have just subscribed."""
        prefixes = tuple(prefix for prefix, sockets in self._new_prefixes.items() if sockets)
        self._new_prefixes.clear()
        if prefixes:
            late = [topic for topic in self._topics if topic.startswith(prefixes)]
            self._topics_to_republish = iter(dict.fromkeys([*self._topics_to_republish, *late]))
        effects: list[Effect[Any]] = []
        for topic in islice(self._topics_to_republish, PAGE):
            entry = self._topics[topic]
            if entry.last is not None:
                header = PublisherHeader(HeaderKind.MESSAGE, self._run, entry.next_number - 1)
                effects.append(SendMessage(SUBSCRIBERS, [topic, encode_header(header), *entry.last]))
        self._republish_at = now + PAGE_S if len(effects) == PAGE else math.inf
        return effects

    def _answer_repair(self, query: SubscriberQuery) -> list[Effect[Any]]:
        """Retransmit buffered messages, starting at the requested sequence number."""
        entry = self._topics.get(query.name)
        private = PRIVATE + query.identity
        if entry is None:
            return []
        first_kept = entry.next_number - len(entry.kept)
        effects: list[Effect[Any]] = []
        if query.number < first_kept:
            # Some messages were evicted. With ``keeps_last``, the topic's last message outlives even its eviction.
            has_only_last = not entry.kept and entry.last is not None
            begin = first_kept - 1 if has_only_last else first_kept
            effects.append(self._answer(private, HeaderKind.GONE, begin, query.name))
            if begin < first_kept and entry.last is not None:
                effects.append(self._answer(private, HeaderKind.MESSAGE, begin, query.name, *entry.last))
        begin = max(query.number, first_kept)
        offset = begin - first_kept
        page = islice(entry.kept, offset, offset + PAGE)
        for number, frames in enumerate(page, start=begin):
            effects.append(self._answer(private, HeaderKind.MESSAGE, number, query.name, *frames))
        return effects
