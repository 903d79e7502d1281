"""The state machines of a subscriber that detects missing messages, and asks for them again.

``NumberedSubscriberMachine`` has the protocol. ``NewestSubscriberMachine`` is its variant for ``newest=True``, and
``SeveralPublishersMachine`` runs one of them for each publisher.

A *repair* is the retransmission of lost messages. A *run* is one lifetime of a publisher, and sequence numbers are
valid only within one run.

The publisher confirms a subscription with HELLO. It lists its topics with one BEGIN each, and ends each page of that
list with END. TAIL announces a topic's next sequence number, and GONE says that messages can no longer be repaired.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from zmesh.messaging.protocol.topic_subscriber import Deliver as DeliverInOrder
from zmesh.messaging.protocol.topic_subscriber import Lost, SubscriberEffect, TopicSubscriber
from zmesh.patterns.gap_detection.messages import (
    HEADER,
    HEARTBEAT,
    LIST_TOPICS,
    MESSAGE_LETTER,
    MESSAGE_OVERHEAD_BYTES,
    PRIVATE,
    PUBLISHER,
    REPAIR,
    SUBSCRIBE,
    HeaderKind,
    Missed,
    Published,
    PublisherHeader,
    SubscriberQuery,
    buffered_bytes,
    check_topic,
    decode_header,
    encode_query,
)
from zmesh.patterns.machine.protocol import (
    BACKLOG_BYTES,
    DeliverItem,
    Effect,
    Frames,
    Interruption,
    PatternMachine,
    Progress,
    ReopenSocket,
    SendMessage,
    StateTable,
)
from zmesh.patterns.machine.settings import Pulse, check_counts, setting, topics_of

# By default, each topic's buffer has this size.
WINDOW_BYTES: Final = 4 * 1024 * 1024
# A subscriber reads up to this many messages in one batch. Batching halves the driver's time per message.
READ_AHEAD: Final = 64
# While a large message is arriving, a subscriber does not repeat an unanswered query, because that message may be
# delaying the answer. The subscriber waits at most this long, because the publisher may also have dropped the answer.
MAX_ANSWER_DELAY_S: Final = 60.0


class NumberedSubscriberState(enum.Enum):
    # The publisher has not confirmed the subscription yet, or has timed out.
    ABSENT = "absent"
    # The subscriber is fetching each topic's first sequence number.
    JOINING = "joining"
    LISTENING = "listening"


class NumberedSubscriberEvent(enum.Enum):
    # Each value labels an arrow of the state diagram in the documentation, as "cause" or "cause / action".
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


class _TopicListQuery:
    """Tracks the download of the publisher's topic list: one prefix after another, and one page at a time."""

    def __init__(self) -> None:
        # Each unfinished prefix maps to the offset of its next page.
        self._offsets: dict[bytes, int] = {}
        self.topics_in_page = 0
        self._asked_at = -math.inf
        # The page is requested again at this time, which is infinite unless the subscriber is joining.
        self.repeat_at = math.inf

    def restart(self, prefixes: Iterable[bytes]) -> None:
        self._offsets = dict.fromkeys(prefixes, 0)

    def is_complete(self) -> bool:
        return not self._offsets

    def begin_page(self, now: float, repeat_after_s: float) -> tuple[bytes, int]:
        """Start waiting for the first missing page, and return its prefix and offset."""
        self.topics_in_page = 0
        self._asked_at = now
        self.repeat_at = now + repeat_after_s
        return next(iter(self._offsets.items()))

    def has_whole_page(self, prefix: bytes, end_body: Frames) -> bool:
        """Whether as many topics have arrived as the body of END says, for a prefix that is unfinished."""
        return list(end_body) == [b"%d" % self.topics_in_page] and prefix in self._offsets

    def end_page(self, prefix: bytes, next_offset: int) -> None:
        is_last_page = next_offset == 0
        if is_last_page:
            del self._offsets[prefix]
        else:
            self._offsets[prefix] = next_offset

    def postpone(self, until: float) -> None:
        latest = self._asked_at + MAX_ANSWER_DELAY_S
        self.repeat_at = max(self.repeat_at, min(until, latest))


class NumberedSubscriberMachine(PatternMachine[Published | Missed]):
    """Subscribes to ``prefixes`` at one publisher, and delivers each topic's messages in order.

    Each topic has a *tracker*, a ``TopicSubscriber``, which buffers the messages behind a gap and decides when to ask
    for a repair. This machine decodes the publisher's messages for the trackers, and carries out their effects.

    For example, messages 1 and 3 arrive. The tracker delivers 1, keeps 3, and asks for a repair. If 2 arrives, the user
    gets 2 and 3. If the publisher answers GONE, the user gets ``Missed`` and 3.

    A tracker must know at which sequence number to start. So the subscriber first asks for the publisher's list of
    topics, which is called *joining*. A topic then starts:

    - at message 1 with ``from_first``, after a restart of the publisher, or if it was created after the join;
    - otherwise at the number in the list, or at the first message that arrives before the list does.

    ``identity`` is 16 random bytes that name the subscriber's private reply topic.
    """

    read_ahead = READ_AHEAD

    backlog_advice = "pass a larger window_bytes"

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
        self._private_topic = PRIVATE + identity
        self._pulse = setting("pulse", pulse, Pulse())
        self._window_bytes = window_bytes
        self._run: int | None = None  # This id changes when the publisher restarts.
        self._wants_earlier_messages = from_first
        # If true, each new topic is read from message 1. This becomes true once the publisher has listed its topics,
        # because a topic that is missing from that list was created after the subscription.
        self._reads_new_topics_from_start = from_first
        self._trackers: dict[bytes, TopicSubscriber[Published]] = {}
        # These topics have a timer pending, and the earliest one is due at ``_earliest_tracker_deadline``.
        self._topics_with_deadline: dict[bytes, None] = {}
        self._earliest_tracker_deadline = math.inf
        # These topics may have stopped requesting lost messages because their buffers are full. ``take`` checks such a
        # topic again when the user reads one of its messages.
        self._topics_awaiting_room: dict[bytes, None] = {}
        # While a large message is arriving, ``progress`` postpones further repairs, counting from the last one.
        self._asked_for_repair_at = -math.inf
        self._no_repair_before = -math.inf

        self._listing = _TopicListQuery()
        # The publisher counts as lost if nothing arrives until this time.
        self._publisher_lost_at = 0.0

    def start(self, now: float) -> SubscriberEffects:
        """Send the subscriptions.

        The publisher confirms only the subscriber's private reply topic. That topic is sent last, so its confirmation
        proves that the other subscriptions are active too.
        """
        self._publisher_lost_at = now + self._pulse.silence_s
        return [
            SendMessage(PUBLISHER, [SUBSCRIBE + topic]) for topic in (*self._prefixes, HEARTBEAT, self._private_topic)
        ]

    def receive(self, now: float, socket: str, frames: Frames) -> SubscriberEffects:
        tracker = self._trackers.get(frames[0]) if len(frames) > 2 else None
        if tracker is not None and len(frames[1]) == HEADER.size:
            # Fast path: deliver the message at once if no messages are missing and the topic's buffer has room.
            # The letter is the byte that encodes the ``HeaderKind``.
            letter, run, number = HEADER.unpack(frames[1])
            is_message_of_this_run = letter == MESSAGE_LETTER and run == self._run
            # ``expected`` is the next number to deliver, and ``known_end`` the first that is not known to be published.
            is_next = is_message_of_this_run and number == tracker.expected == tracker.known_end
            if is_next and tracker.held_bytes < self._window_bytes and self.state is _LISTENING:
                body = frames[2:]
                tracker.expected = tracker.known_end = number + 1
                tracker.held_bytes += buffered_bytes(body)
                self._publisher_lost_at = now + self._pulse.silence_s
                return [DeliverItem(Published(frames[0], body))]
        return self._receive_slow_path(now, frames)

    def _receive_slow_path(self, now: float, frames: Frames) -> SubscriberEffects:
        """Handle any message that the fast path of ``receive`` has not."""
        header = decode_header(frames[1]) if len(frames) > 1 else None
        if header is None:
            self.refused += 1
            return []
        # Without a HELLO from this run, other traffic must not postpone the timeout, which subscribes again.
        is_confirmed = header.run == self._run and self.state is not NumberedSubscriberState.ABSENT
        if is_confirmed or header.kind is HeaderKind.HELLO:
            self._publisher_lost_at = now + self._pulse.silence_s
        topic = frames[0]
        if topic[:1] == PRIVATE:
            return self._receive_answer(now, header, frames[2:]) if topic == self._private_topic else []
        effects: SubscriberEffects = []
        # A busy publisher may send messages before it answers the subscription.
        is_early = self.state is NumberedSubscriberState.ABSENT and header.kind is HeaderKind.MESSAGE
        if is_early and header.run != self._run:
            effects = self._begin_run(header.run)
        if header.run == self._run and topic != HEARTBEAT:
            effects += self._receive_topic(now, topic, header, frames[2:])
        return effects

    # -- delays and timeouts -------------------------------------------------------------------------------------------

    def progress(self, now: float, progress: Progress) -> None:
        """Postpone timeouts and retries while a large message is arriving, because it delays all later messages."""
        if not progress.received_bytes:
            return
        self._publisher_lost_at = now + self._pulse.silence_s
        soon = now + self._pulse.heartbeat_s
        self._listing.postpone(soon)
        self._no_repair_before = min(soon, self._asked_for_repair_at + MAX_ANSWER_DELAY_S)

    def backlog_bytes(self, socket: str) -> float:
        return max(BACKLOG_BYTES, self._window_bytes)

    def overflowed(self, now: float, socket: str) -> SubscriberEffects:
        """Request every topic's sequence number again after the driver has dropped messages.

        Otherwise, the loss of an idle topic's last message could go unnoticed.
        """
        if self._run is None or self.state is NumberedSubscriberState.ABSENT:
            return []
        self._publisher_lost_at = now + self._pulse.silence_s
        return self._join(now, self._run)

    def handle_timeout(self, now: float) -> SubscriberEffects:
        """Request missing messages. If the publisher has timed out, subscribe again on a new connection."""
        if now >= self._publisher_lost_at:
            return self._resubscribe(now)
        effects = self._ask_for_topics(now) if now >= self._listing.repeat_at else []
        repairs_due = max(self._earliest_tracker_deadline, self._no_repair_before)
        if now >= repairs_due:
            effects += self._request_repairs(now)
        return effects

    def _resubscribe(self, now: float) -> SubscriberEffects:
        self._change_state(NumberedSubscriberEvent.SILENT)
        self._listing.repeat_at = math.inf
        # Reconnecting can lose messages, and the subscriber cannot detect that loss before it knows each topic's
        # starting sequence number. Until then, keep the socket if it is still connected.
        knows_start_numbers = self._reads_new_topics_from_start
        return [ReopenSocket(PUBLISHER, unless_connected=not knows_start_numbers), *self.start(now)]

    def _request_repairs(self, now: float) -> SubscriberEffects:
        """Run the timers of the trackers, which ask for their missing messages."""
        topics = self._topics_with_deadline
        self._topics_with_deadline = {}
        self._earliest_tracker_deadline = math.inf
        effects: SubscriberEffects = []
        for topic in topics:
            effects += self._apply_tracker_effects(topic, self._trackers[topic].handle_timeout(now))
        if effects:
            self._asked_for_repair_at = now
        return effects

    def next_deadline(self) -> float:
        repairs_due = max(self._earliest_tracker_deadline, self._no_repair_before)
        return min(self._publisher_lost_at, repairs_due, self._listing.repeat_at)

    # -- items that the user reads or discards -------------------------------------------------------------------------

    def take(self, item: Published | Missed) -> bool:
        """Free the buffer space of an item that the user has read. Returns True if ``next_deadline`` may be earlier."""
        tracker = self._trackers.get(item.topic)
        if tracker is None or isinstance(item, Missed):
            return False
        held_bytes = tracker.held_bytes - buffered_bytes(item.frames)
        tracker.held_bytes = held_bytes if held_bytes > 0 else 0
        if item.topic not in self._topics_awaiting_room:
            return False
        # With the freed space, the tracker may want to request repairs again, so recompute its deadline.
        self._schedule_tracker(item.topic)
        still_awaits_room = item.topic in self._topics_awaiting_room
        return not still_awaits_room

    def take_newest(self, item: Published | Missed) -> Published | Missed:
        """Return the item to show the user. With ``newest=True``, the reader calls this instead of ``take``."""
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
        """Handle a message on the private topic. The first of ``frames`` names the topic or prefix that it is about."""
        if header.kind is HeaderKind.HELLO:
            return self._join(now, header.run)
        if header.run != self._run or not frames:
            return []
        if header.kind is HeaderKind.END:
            return self._end_page(now, frames[0], header.number, frames[1:])
        if header.kind is HeaderKind.BEGIN:
            self._listing.topics_in_page += 1
        return self._receive_topic(now, frames[0], header, frames[1:])

    def _begin_run(self, run: int) -> SubscriberEffects:
        """Forget all topics, because the publisher is new or has restarted. Reports ``Missed`` for each old topic."""
        lost: SubscriberEffects = [DeliverItem(Missed(topic, None)) for topic in self._trackers]
        has_restarted = self._run is not None
        self._reads_new_topics_from_start = self._wants_earlier_messages or has_restarted
        self._run = run
        self._trackers = {}
        self._topics_with_deadline = {}
        self._topics_awaiting_room = {}
        return lost

    def _join(self, now: float, run: int) -> SubscriberEffects:
        lost = self._begin_run(run) if run != self._run else []
        self._change_state(NumberedSubscriberEvent.HELLO)
        self._listing.restart(self._prefixes)
        return [*lost, *self._ask_for_topics(now)]

    def _ask_for_topics(self, now: float) -> SubscriberEffects:
        """Request the next page of the publisher's topic list, or finish joining if the list is complete."""
        if self._listing.is_complete():
            return self._finish_joining(now)
        prefix, offset = self._listing.begin_page(now, repeat_after_s=self._pulse.heartbeat_s)
        return [self._query(LIST_TOPICS, offset, prefix)]

    def _finish_joining(self, now: float) -> SubscriberEffects:
        self._listing.repeat_at = math.inf
        self._reads_new_topics_from_start = True
        self._change_state(NumberedSubscriberEvent.END)
        effects: SubscriberEffects = []
        for topic, tracker in self._trackers.items():
            if tracker.expected is None:
                # The topic was created after the publisher sent its list, so read it from the first message.
                effects += self._apply_tracker_effects(topic, tracker.receive_subscribed(now, 1))
        return effects

    def _end_page(self, now: float, prefix: bytes, next_page: int, body: Frames) -> SubscriberEffects:
        """Ask for the next page. If part of this one was lost, wait instead for the timeout that repeats the query."""
        if self.state is not NumberedSubscriberState.JOINING or not self._listing.has_whole_page(prefix, body):
            return []
        self._listing.end_page(prefix, next_page)
        return self._ask_for_topics(now)

    # -- topics --------------------------------------------------------------------------------------------------------

    def _receive_topic(self, now: float, topic: bytes, header: PublisherHeader, frames: Frames) -> SubscriberEffects:
        """Pass a message, or news about a topic's sequence numbers, to that topic's tracker.

        A tracker's ``expected`` is None until it is *started*, by the first call of its ``receive_subscribed``. Until
        the join ends, only a MESSAGE or a BEGIN starts it. ``_finish_joining`` starts the remaining trackers, and later
        ones start when they are created.
        """
        is_new_topic = topic not in self._trackers
        if is_new_topic:
            self._trackers[topic] = TopicSubscriber(self._window_bytes)
        tracker = self._trackers[topic]

        start_number = 1 if self._reads_new_topics_from_start else header.number
        is_created_after_join = is_new_topic and self.state is NumberedSubscriberState.LISTENING
        # A message does not wait for its topic's BEGIN. That may never come, because a blocking publisher answers only
        # during ``publish`` and ``run``.
        is_message_before_begin = header.kind is HeaderKind.MESSAGE and tracker.expected is None
        if is_created_after_join or is_message_before_begin:
            # The tracker has no messages yet, so this returns nothing to deliver.
            tracker.receive_subscribed(now, start_number)

        if header.kind is HeaderKind.MESSAGE:
            message = Published(topic, frames)
            size = message.size_bytes + MESSAGE_OVERHEAD_BYTES
            return self._apply_tracker_effects(
                topic, tracker.receive(now, header.number, count=1, size=size, frame=message)
            )
        if header.kind is HeaderKind.GONE:
            return self._apply_tracker_effects(topic, tracker.receive_gone(now, header.number))

        # BEGIN and TAIL both show how far the topic has got, which may reveal a gap.
        effects = []
        if header.kind is HeaderKind.BEGIN:
            effects = tracker.receive_subscribed(now, start_number)
        tracker.receive_position(now, header.number)
        return self._apply_tracker_effects(topic, effects)

    def _apply_tracker_effects(self, topic: bytes, effects: Iterable[SubscriberEffect[Published]]) -> SubscriberEffects:
        """Follow up on a change of a topic's tracker: translate its effects, and record its next deadline."""
        tracker = self._trackers[topic]
        translated = SubscriberEffects()
        for effect in effects:
            if isinstance(effect, DeliverInOrder):
                tracker.held_bytes += effect.frame.size_bytes + MESSAGE_OVERHEAD_BYTES
                translated.append(DeliverItem(effect.frame))
            elif isinstance(effect, Lost):
                translated.append(DeliverItem(Missed(topic, effect.count)))
            elif effect.repair:
                translated.append(self._query(REPAIR, effect.position, topic))
        self._schedule_tracker(topic)
        return translated

    def _schedule_tracker(self, topic: bytes) -> None:
        """Record when a topic's tracker needs attention again: at its deadline, or when the user reads a message."""
        tracker = self._trackers[topic]
        deadline = tracker.next_deadline()
        self._topics_awaiting_room.pop(topic, None)
        if deadline is not None:
            self._topics_with_deadline[topic] = None
            self._earliest_tracker_deadline = min(self._earliest_tracker_deadline, deadline)
        elif tracker.held_bytes:
            self._topics_awaiting_room[topic] = None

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
        self._latest_numbers: dict[bytes, int] = {}
        self._newest: dict[bytes, Published] = {}  # Holds the newest unread message of each topic.

    def take_newest(self, item: Published | Missed) -> Published | Missed:
        return self._newest.pop(item.topic, item)

    def interrupted(self, now: float, damage: Interruption) -> SubscriberEffects:
        """Replace any lost placeholder, or its topic would never be delivered again."""
        queued = {item.topic for item in damage.unread}
        return [DeliverItem(message) for topic, message in self._newest.items() if topic not in queued]

    def abandon(self, now: float, item: Published | Missed) -> SubscriberEffects:
        """Forget the topic's newest message, so that the subscriber requests it again after reconnecting."""
        self._newest.pop(item.topic, None)
        self._latest_numbers[item.topic] = 0
        return []

    def _begin_run(self, run: int) -> SubscriberEffects:
        self._latest_numbers.clear()
        return super()._begin_run(run)

    def _receive_topic(self, now: float, topic: bytes, header: PublisherHeader, frames: Frames) -> SubscriberEffects:
        # BEGIN and TAIL name the next message to come, so the subscriber should already have the one before it.
        preceding_number = header.number - 1
        if header.kind is HeaderKind.BEGIN and not self._reads_new_topics_from_start:
            # Messages from before the subscription are not wanted, so they count as received.
            self._latest_numbers.setdefault(topic, preceding_number)
        latest_number = self._latest_numbers.get(topic, 0)
        if header.kind is not HeaderKind.MESSAGE:
            has_missed_newest = header.kind is not HeaderKind.GONE and preceding_number > latest_number
            return [self._query(REPAIR, preceding_number, topic)] if has_missed_newest else []

        if header.number <= latest_number:
            return []
        self._latest_numbers[topic] = header.number
        is_first = topic not in self._newest
        message = self._newest[topic] = Published(topic, frames)
        return [DeliverItem(message)] if is_first else []


class SeveralPublishersMachine(PatternMachine[Published | Missed]):
    """Runs one subscriber and socket per publisher, so that a silent publisher does not affect the others."""

    backlog_advice = NumberedSubscriberMachine.backlog_advice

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

    def interrupted(self, now: float, damage: Interruption) -> SubscriberEffects:
        effects: SubscriberEffects = []
        for name, subscriber in self._subscribers.items():
            unread = [item for item in damage.unread if self._origins[id(item)] is subscriber]
            effects += self._translate(name, list(subscriber.interrupted(now, damage._replace(unread=unread))))
        return effects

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
