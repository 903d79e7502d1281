"""Limits the bytes that a publisher queues for each subscriber, by disconnecting a subscriber that is too far behind.

ZeroMQ limits a queue only in messages, and does not tell its length. The length is the difference of two counts: the
bytes that were published on the subscriber's topics, and the bytes that the kernel has sent on its connection.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import zmq

from zmesh.patterns.machine.connections.open_connections import is_congested
from zmesh.patterns.machine.connections.traffic import TrafficMeter
from zmesh.patterns.machine.frames import descriptor_of
from zmesh.patterns.machine.protocol import Frames, PatternMachine
from zmesh.patterns.machine.sockets import Socket

# The queues are measured each time that this much has been published, so a queue may exceed its limit by this much.
CHECK_EVERY_BYTES: Final = 4 * 1024 * 1024
# ZMTP puts 2 bytes before a short frame, and 9 before a longer one. CURVE adds 33 (rfc.zeromq.org/spec/23 and 26).
MAX_SHORT_FRAME_BYTES: Final = 255
SHORT_HEADER_BYTES: Final = 2
LONG_HEADER_BYTES: Final = 9
CURVE_BYTES: Final = 33

TOO_FAR_BEHIND: Final = (
    "%(owner)s dropped the queued updates of %(count)d client(s), and disconnected them so that they reload, because "
    "%(host)s was more than %(limit_mib)d MiB behind: write less, or remove the limit with options={zmq.SNDHWM: 0}"
)


class _Subscriber:
    """One connection, and how many bytes ZeroMQ has queued for it."""

    def __init__(self, descriptor: int) -> None:
        self.meter = TrafficMeter(descriptor)
        # This maps each topic to its count of published bytes at the last check. No topic is a prefix of another.
        self.topics: dict[bytes, int] = {}
        self.queued_bytes = 0
        self.can_reload = False
        self._sent_bytes = 0

    def measure(self, published_bytes: dict[bytes, int]) -> None:
        """Update ``queued_bytes``, given the total that has been published on each topic."""
        for topic, counted_bytes in self.topics.items():
            self.queued_bytes += published_bytes[topic] - counted_bytes
            self.topics[topic] = published_bytes[topic]
        counters = self.meter.read()
        if counters is not None:
            self.queued_bytes = max(self.queued_bytes - (counters.sent_bytes - self._sent_bytes), 0)
            self._sent_bytes = counters.sent_bytes
        elif not is_congested(self.meter):
            # Windows has no counters. There, the count restarts whenever the connection has room for more data.
            self.queued_bytes = 0


class SubscriberQueues:
    """Sends and receives for a listening XPUB socket with ``XPUB_VERBOSE``, and measures its subscribers' queues.

    The socket reports its connections as ``accepted`` and ``closed``, whenever ``read_events`` is called. The limit is
    the machine's ``max_behind_bytes``. A subscription counts until its connection closes.
    """

    def __init__(
        self,
        socket: Socket,
        send: Callable[[Frames], None],
        read_events: Callable[[], None],
        machine: PatternMachine[Any],
    ) -> None:
        self._receive = super(zmq.Socket, socket).recv
        self._send = send
        self._read_events = read_events
        self._machine = machine
        self._encryption_bytes = CURVE_BYTES if socket.get(zmq.MECHANISM) == zmq.CURVE else 0
        self._subscribers: dict[int, _Subscriber] = {}
        self._published_bytes: dict[bytes, int] = {}  # The keys are the topics that have subscribers.
        self._subscriber_counts: Counter[bytes] = Counter()
        # A message is matched by looking up its prefixes of these lengths, so the number of topics does not matter.
        self._topic_lengths: set[int] = set()
        self._unchecked_bytes = 0

    def accepted(self, descriptor: int) -> None:
        self.closed(descriptor)
        self._subscribers[descriptor] = _Subscriber(descriptor)

    def closed(self, descriptor: int) -> None:
        subscriber = self._subscribers.pop(descriptor, None)
        if subscriber is not None:
            for topic in subscriber.topics:
                self._release(topic)

    def receive(self, flags: int) -> list[bytes]:
        """Receive a message. If it is a subscription, which is the byte 1 and a topic, record whose it is."""
        first = self._receive(flags, False)
        frames = [first]
        while frames[-1].more:
            frames.append(self._receive(flags, False))
        if first.bytes[:1] == b"\1":
            self._read_events()
            subscriber = self._subscribers.get(descriptor_of(first))
            if subscriber is not None:
                self._subscribe(subscriber, first.bytes[1:])
        return [frame.bytes for frame in frames]

    def send(self, frames: Frames) -> None:
        self._send(frames)
        wire_bytes = 0
        for frame in frames:
            size_bytes = len(frame) + self._encryption_bytes
            header_bytes = LONG_HEADER_BYTES if size_bytes > MAX_SHORT_FRAME_BYTES else SHORT_HEADER_BYTES
            wire_bytes += header_bytes + size_bytes
        key = frames[0]
        for length in self._topic_lengths:
            if length <= len(key) and key[:length] in self._published_bytes:
                self._published_bytes[key[:length]] += wire_bytes
        self._unchecked_bytes += wire_bytes
        if self._unchecked_bytes >= CHECK_EVERY_BYTES:
            self._check()

    def _subscribe(self, subscriber: _Subscriber, topic: bytes) -> None:
        subscriber.can_reload |= self._machine.reloads_when_disconnected(topic)
        # ZeroMQ sends a message once, however many of the subscriber's topics match it.
        if topic.startswith(tuple(subscriber.topics)):
            return
        for covered in [other for other in subscriber.topics if other.startswith(topic)]:
            del subscriber.topics[covered]
            self._release(covered)
        self._subscriber_counts[topic] += 1
        subscriber.topics[topic] = self._published_bytes.setdefault(topic, 0)
        self._topic_lengths.add(len(topic))

    def _release(self, topic: bytes) -> None:
        self._subscriber_counts[topic] -= 1
        if not self._subscriber_counts[topic]:
            del self._subscriber_counts[topic]
            del self._published_bytes[topic]

    def _check(self) -> None:
        self._unchecked_bytes = 0
        self._read_events()
        self._topic_lengths = set(map(len, self._published_bytes))
        limit_bytes = self._machine.max_behind_bytes()
        for descriptor, subscriber in list(self._subscribers.items()):
            subscriber.measure(self._published_bytes)
            if subscriber.can_reload and subscriber.queued_bytes > limit_bytes:
                self.closed(descriptor)
                with suppress(OSError):  # The connection may have just ended.
                    host, _ = subscriber.meter.abort()
                    self._machine.losses.add(TOO_FAR_BEHIND, host=host, limit_mib=limit_bytes / 2**20)
