"""The state machine of a publisher that numbers its messages, and retransmits them on request.

The publisher keeps no record of its subscribers. Each query carries the identity of its sender, and the answer goes to
that subscriber's *private topic*, to which nobody else subscribes. ``HeaderKind`` explains the kinds of answers.

There are two queries. In a *repair*, ``name`` is a topic, and ``number`` is the first message to retransmit. In a query
for the topic list, ``name`` is a prefix, and ``number`` is the offset of the page.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Iterator
from itertools import islice
from typing import Any, Final

from zmesh.errors import ConfigurationError
from zmesh.patterns.gap_detection.messages import (
    HEADER,
    HEARTBEAT,
    IDENTITY_BYTES,
    MESSAGE_LETTER,
    PRIVATE,
    REPAIR,
    SUBSCRIBE,
    SUBSCRIBERS,
    UNSUBSCRIBE,
    HeaderKind,
    PublisherHeader,
    SubscriberQuery,
    buffered_bytes,
    check_topic,
    decode_query,
    encode_header,
)
from zmesh.patterns.machine.protocol import Effect, Frames, PatternMachine, SendMessage
from zmesh.patterns.machine.settings import check_times, is_number

KEPT_BYTES: Final = 16 * 1024 * 1024
HEARTBEAT_S: Final = 1.0
PAGE_LENGTH: Final = 4000  # One response holds at most this many topics or messages.
# A subscriber that has not requested the topic list after this long is assumed to be a plain SUB socket.
PLAIN_AFTER_S: Final = 0.1
# This is the pause between two batches when the publisher republishes each topic's last message. Without a pause, a
# subscriber's queue could overflow.
REPUBLISH_PAUSE_S: Final = 0.05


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
        self._possibly_plain_subscribers: Counter[bytes] = Counter()
        self._topics_to_republish: Iterator[bytes] = iter(())
        self._republish_at = math.inf

    # -- publishing ----------------------------------------------------------------------------------------------------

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
        self._kept_bytes += buffered_bytes(frames)
        while self._kept_bytes > self._max_kept_bytes:
            oldest_topic = self._kept_order.popleft()
            self._kept_bytes -= buffered_bytes(oldest_topic.kept.popleft())
        return [SendMessage(SUBSCRIBERS, [topic, HEADER.pack(MESSAGE_LETTER, self._run, number), *frames])]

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

    def _republish_last_messages(self, now: float) -> list[Effect[Any]]:
        """Republish the last messages of up to ``PAGE_LENGTH`` topics, for newly subscribed plain SUB sockets."""
        prefixes = tuple(prefix for prefix, sockets in self._possibly_plain_subscribers.items() if sockets)
        self._possibly_plain_subscribers.clear()
        if prefixes:
            matching = [topic for topic in self._topics if topic.startswith(prefixes)]
            self._topics_to_republish = iter(dict.fromkeys([*self._topics_to_republish, *matching]))
        effects: list[Effect[Any]] = []
        for topic in islice(self._topics_to_republish, PAGE_LENGTH):
            entry = self._topics[topic]
            if entry.last is not None:
                header = PublisherHeader(HeaderKind.MESSAGE, self._run, entry.next_number - 1)
                effects.append(SendMessage(SUBSCRIBERS, [topic, encode_header(header), *entry.last]))
        self._republish_at = now + REPUBLISH_PAUSE_S if len(effects) == PAGE_LENGTH else math.inf
        return effects

    # -- answering subscribers -----------------------------------------------------------------------------------------

    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[Any]]:
        message = frames[0] if len(frames) == 1 else b""
        if message[:1] == UNSUBSCRIBE:
            return []
        if message[:1] == SUBSCRIBE:
            return self._receive_subscription(now, message[1:])

        query = decode_query(message)
        if query is None:
            self.refused += 1
            return []
        if query.kind == REPAIR:
            return self._answer_repair(query)
        # A subscriber that asks for the first page is no plain SUB socket, so nothing is republished for it.
        if not query.number and self._possibly_plain_subscribers[query.name]:
            self._possibly_plain_subscribers[query.name] -= 1
        return self._answer_topics(query)

    def _receive_subscription(self, now: float, prefix: bytes) -> list[Effect[Any]]:
        """Confirm a subscription to a private topic. For any other, prepare to republish the last messages."""
        is_private_topic = prefix[:1] == PRIVATE and len(prefix) == 1 + IDENTITY_BYTES
        if is_private_topic:
            return [self._answer(prefix, HeaderKind.HELLO, 0)]
        if self._keeps_last and prefix[:1] not in (HEARTBEAT, PRIVATE):
            self._possibly_plain_subscribers[prefix] += 1
            self._republish_at = min(self._republish_at, now + PLAIN_AFTER_S)
        return []

    def _answer_topics(self, query: SubscriberQuery) -> list[Effect[Any]]:
        """Send one page of the topic list, with the sequence number at which the subscriber should start each topic."""
        private = PRIVATE + query.identity
        count = 0
        effects: list[Effect[Any]] = []
        for topic, entry in islice(self._topics.items(), query.number, query.number + PAGE_LENGTH):
            if topic.startswith(query.name):
                count += 1
                begin = entry.next_number if entry.last is None else entry.next_number - 1
                effects.append(self._answer(private, HeaderKind.BEGIN, begin, topic))
                if entry.last is not None:
                    effects.append(self._answer(private, HeaderKind.MESSAGE, begin, topic, *entry.last))
        end = query.number + PAGE_LENGTH
        next_page = end if end < len(self._topics) else 0
        return [*effects, self._answer(private, HeaderKind.END, next_page, query.name, b"%d" % count)]

    def _answer_repair(self, query: SubscriberQuery) -> list[Effect[Any]]:
        """Retransmit buffered messages, starting at the requested sequence number."""
        entry = self._topics.get(query.name)
        private = PRIVATE + query.identity
        if entry is None:
            return []
        first_kept = entry.next_number - len(entry.kept)
        effects: list[Effect[Any]] = []
        if query.number < first_kept:
            effects += self._report_evicted(private, query.name, entry, first_kept)

        begin = max(query.number, first_kept)
        offset = begin - first_kept
        page = islice(entry.kept, offset, offset + PAGE_LENGTH)
        for number, frames in enumerate(page, start=begin):
            effects.append(self._answer(private, HeaderKind.MESSAGE, number, query.name, *frames))
        return effects

    def _report_evicted(
        self, private: bytes, topic: bytes, entry: _PublishedTopic, first_kept: int
    ) -> list[Effect[Any]]:
        """Tell a subscriber that the messages before ``first_kept`` have left the buffer."""
        if entry.kept or entry.last is None:
            return [self._answer(private, HeaderKind.GONE, first_kept, topic)]
        # All of the topic's messages were evicted, but ``keeps_last`` has saved the last one.
        last_number = first_kept - 1
        return [
            self._answer(private, HeaderKind.GONE, last_number, topic),
            self._answer(private, HeaderKind.MESSAGE, last_number, topic, *entry.last),
        ]

    def _answer(self, private: bytes, kind: HeaderKind, number: int, *frames: bytes) -> SendMessage:
        return SendMessage(SUBSCRIBERS, [private, encode_header(PublisherHeader(kind, self._run, number)), *frames])
