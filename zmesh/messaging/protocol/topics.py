"""Delivery from one publisher to the subscribers of one topic (docs/spec/05-broadcast.md).

PUB/SUB drops messages silently. So messages are numbered for each topic and incarnation of a publisher, and each
subscriber reports its *position*: the number of the next message that it needs. The publisher *holds* frames until the
slowest subscriber has them. A subscriber that sees a gap asks for a *repair*, a retransmission over its link. If a
subscriber is behind and silent, the publisher sends it a TAIL signal with the topic's latest position.

Apart from the held frames, the publishing node keeps a *history* of its recent frames, which can also serve repairs.

``TopicPublisher`` and ``TopicSubscriber`` are the two sides. Each has a section below, which can be read by itself.
In names, a *record* is a message, and a *group* is a topic. ``replay.py`` serves agents that join late.
"""

from __future__ import annotations

import enum
from bisect import bisect_left
from collections import deque
from collections.abc import Collection, Sequence
from operator import attrgetter
from typing import Final, Generic, TypeVar

from msgspec import Struct

from zmesh.base.backoff import Backoff

# -- the publisher -----------------------------------------------------------------------------------------------------
#
# The held frames may fill one *window* of bytes, and publishing then waits. A node becomes a subscriber in three ways:
# - ``subscribe``: its subscription to this topic has arrived.
# - ``enlist``: its wildcard pattern matches the topic, so the publisher subscribes it.
# - ``invite``: it is expected to subscribe, so frames are held for it while it connects.
#
# One stopped process must not stop the mesh, so there are two kinds of subscribers that publishing does not wait for:
# - A *lagging* one has made no progress for ``LAG_LIMIT_S``. It loses the messages that have left the history.
# - One that is *away* is presumed dead. It may return, so its frames are held while they fit into half of the window.

LAG_LIMIT_S: Final = 5.0
# An invited node has this much longer, because it must find and dial the publisher first.
CONNECT_LIMIT_S: Final = 10.0
# A subscriber that is behind and silent for this long is sent the topic's position, in a TAIL signal.
TAIL_WAIT: Final = Backoff(0.2, 2.0)
# A TAIL signal makes a subscriber request everything that it lacks, so frames that are merely slow would be sent twice.
# The signal therefore also waits for the time that the held frames need at this rate, up to ``MAX_TRANSIT_S``.
SLOW_PATH_BYTES_PER_S: Final = 64_000
MAX_TRANSIT_S: Final = 3.0  # A lost frame must be repaired well within ``LAG_LIMIT_S``.
# The limit is half of the publish socket's high-water mark, so that the socket never drops a held frame.
MAX_HELD_FRAMES: Final = 512
# A subscriber that keeps falling behind still gets what it has missed, if that is at most this many frames and a
# sixteenth of the window.
MAX_LATE_FRAMES: Final = 32
LATE_WINDOW_DIVISOR: Final = 16


class PublisherSignal(enum.Enum):
    """What a publisher signals to a subscriber. ``frames.TopicControlKind`` has their numbers on the wire."""

    SUBSCRIBED = "subscribed"  # The subscription begins at the position.
    TAIL = "tail"  # Everything below the position has been published.
    GONE = "gone"  # Nothing below the position can be sent again.


class NotifySubscriber(Struct, frozen=True):
    """Send a subscriber this signal. ``position`` is a message number."""

    node_id: str
    signal: PublisherSignal
    position: int


class LargeFrame(Struct, frozen=True):
    """A frame of one message that is too large for the publish socket. Each subscriber gets it like a repair."""

    first: int
    priority: int
    # ``head`` is the encoded frame with an empty payload, and ``body`` is the payload.
    head: bytes
    body: bytes

    def __len__(self) -> int:
        return len(self.head) + len(self.body)


class SendRepair(Struct, frozen=True):
    """Send these published frames again, to this subscriber alone."""

    node_id: str
    frames: tuple[bytes | LargeFrame, ...]


class SubscriberLagging(Struct, frozen=True):
    """Publishing no longer waits for this subscriber."""

    node_id: str


PublisherEffect = NotifySubscriber | SendRepair | SubscriberLagging


class HeldFrame(Struct, gc=False):
    """A frame of ``count`` messages from number ``first`` on, which was published at the time ``at``."""

    first: int
    count: int
    data: bytes | LargeFrame
    at: float
    # The group is set only in a publisher's history, which has the frames of all groups.
    group: str = ""


class _Subscriber(Struct):
    """What the publisher knows about one subscribing node.

    The last three flags follow from how the node was added:

        method      is_listening                                      is_by_pattern   is_invited
        subscribe   yes                                               no              no
        enlist      after ``subscribe``, or if ``PastTopic`` has it   yes             no
        invite      assumed, so it gets no direct copies              no              until it subscribes or progresses
    """

    position: int  # The node has every message below this number.
    progress_at: float
    tail_at: float  # The next TAIL signal is due at this time, unless the node catches up.
    tail_wait_s: float = TAIL_WAIT.first_s
    lagging: bool = False  # Publishing no longer waits for the node.
    has_skipped: bool = False  # The node was told that messages are gone, and has reported no position since.
    is_listening: bool = True  # If false, the publish socket misses the node, so it gets a copy of each frame.
    is_by_pattern: bool = False  # The node subscribed by a pattern, and may not know that this topic exists.
    is_invited: bool = False  # The node has not subscribed yet, but its registry record says that it may.


class PastTopic(Struct, frozen=True):
    """The remains of a forgotten topic, so that it can continue where it ended."""

    next_record: int = 1
    # These nodes received the topic by a pattern.
    listeners: tuple[str, ...] = ()


class TopicPublisher:
    """The publisher's side of one topic: a retransmission buffer, and the position of each subscriber.

    A frame is held until all subscribers have reported a position beyond it, and is sent again on request. The held
    bytes are limited by the window, so the slowest subscriber sets the pace, until it lags for too long.

    For example, messages 1 to 9 are published, A reports position 10, and B reports 7. ``acked`` is then 7, and 7 to 9
    are held. B is sent TAIL(10), and should request a repair from 7. If B stays silent for ``LAG_LIMIT_S``, it is
    lagging: ``acked`` becomes 10, and the frames are dropped. Once B reports progress, it is waited for again.
    """

    __slots__ = (
        "_are_all_listening",
        "_away",
        "_held_frames",
        "_lag_s",
        "_past",
        "_window",
        "held_bytes",
        "next_record",
        "subscribers",
        "was_published_to",
    )

    def __init__(
        self,
        window_bytes: int,
        past: PastTopic = PastTopic(),  # noqa: B008  # it is frozen
        least_wait_s: float = 0.0,
        away: Collection[str] = (),
    ) -> None:
        """Create a topic, or continue the one that ``past`` describes.

        ``away`` is a live collection of the nodes that are dead or have left. Call ``release`` when one is added.
        ``least_wait_s`` is the configured minimum of all timeouts.
        """
        self._away = away
        self._lag_s = max(LAG_LIMIT_S, least_wait_s)
        self._window = window_bytes
        self._held_frames: deque[HeldFrame] = deque()
        self.subscribers: dict[str, _Subscriber] = {}
        # While this is false, some subscriptions may not have reached the publish socket: see ``send_directly``.
        self._are_all_listening = True
        self.held_bytes = 0  # The total size of the frames in ``_held_frames``.
        self.next_record = past.next_record  # The next published message gets this number.
        self.was_published_to = False
        self._past = past

    # -- holding frames until they are acknowledged --------------------------------------------------------------------

    @property
    def room_bytes(self) -> int:
        """How many bytes may be published before the slowest subscriber must catch up."""
        if len(self._held_frames) >= MAX_HELD_FRAMES:
            return 0
        return self._window - self.held_bytes

    def published(self, now: float, count: int, data: bytes | LargeFrame) -> tuple[PublisherEffect, ...]:
        """Hold a published frame of ``count`` messages. Returns copies for subscribers that do not listen yet."""
        is_waited_for = False
        for subscriber in self.subscribers.values():
            if not subscriber.lagging:
                is_waited_for = True
            # If the subscriber had everything until now, its time to answer starts now.
            if subscriber.position == self.next_record:
                subscriber.progress_at = now
                subscriber.tail_at = now + TAIL_WAIT.first_s
        if is_waited_for:
            self._held_frames.append(HeldFrame(self.next_record, count, data, now))
            self.held_bytes += len(data)
        self.next_record += count
        self.was_published_to = True
        if self._away:
            self.release()
        if not self._are_all_listening:
            return self.send_directly(data)
        return ()

    def send_directly(self, data: bytes | LargeFrame) -> tuple[PublisherEffect, ...]:
        """Send a frame over the links to the subscribers whose subscription has not reached the publish socket."""
        unreached = [node_id for node_id, s in self.subscribers.items() if not s.is_listening]
        self._are_all_listening = not unreached
        return tuple(SendRepair(node_id, (data,)) for node_id in unreached if not self.subscribers[node_id].lagging)

    def receive_position(self, now: float, node_id: str, position: int) -> bool:
        """Record that a subscriber has every message below ``position``. Returns whether all have all messages now."""
        subscriber = self.subscribers.get(node_id) or self._get_or_add_subscriber(now, node_id, position)
        end = self.next_record
        if subscriber.position < position <= end:
            # A TAIL signal would make a slow subscriber request frames that it has merely not read yet. So the longer
            # this report took, the longer the next signal waits.
            wait_s = TAIL_WAIT.first_s
            if 2 * (now - subscriber.progress_at) > wait_s:
                wait_s = TAIL_WAIT.longer(now - subscriber.progress_at)
            subscriber.position = position
            subscriber.progress_at = now
            subscriber.lagging = subscriber.has_skipped = subscriber.is_invited = False
            subscriber.tail_wait_s = wait_s
            subscriber.tail_at = now + wait_s
        for other in self.subscribers.values():
            if other.position < end:
                self.release()
                return False
        # Everyone has everything, so all frames can be dropped without the checks of ``release``.
        self._held_frames.clear()
        self.held_bytes = 0
        return True

    def _get_or_add_subscriber(self, now: float, node_id: str, position: int) -> _Subscriber:
        """Return the subscriber that has reported ``position``.

        An unknown node is added, because it must have been removed by an old unsubscribe that arrived late.
        """
        subscriber = self.subscribers.get(node_id)
        if subscriber is None:
            position = min(position, self.next_record)
            subscriber = self.subscribers[node_id] = _Subscriber(position, now, now + TAIL_WAIT.first_s)
        return subscriber

    @property
    def acked(self) -> int:
        """Every subscriber that publishing waits for has all messages below this number."""
        acked = self.next_record
        for node_id, subscriber in self.subscribers.items():
            if subscriber.position < acked and not subscriber.lagging and node_id not in self._away:
                acked = subscriber.position
        return acked

    def release(self) -> None:
        """Drop the frames that no subscriber needs, and those of dead ones if they take too much room."""
        acked = self.acked
        held = self._held_frames
        acked_with_away = acked  # Unlike ``acked``, this also covers the subscribers that are away.
        if self._away:
            acked_with_away = min((s.position for s in self.subscribers.values() if not s.lagging), default=acked)
        while held:
            end = held[0].first + held[0].count
            if end > acked:
                break
            is_needed_by_away = end > acked_with_away
            if is_needed_by_away and self.held_bytes <= self._window // 2 and len(held) <= MAX_HELD_FRAMES // 2:
                break
            self.held_bytes -= len(held.popleft().data)

    def drop_frames(self) -> None:
        """Drop the held frames. A subscriber that asks for them is told that they are gone."""
        self._held_frames.clear()
        self.held_bytes = 0

    # -- repairs -------------------------------------------------------------------------------------------------------

    def receive_repair_request(
        self, now: float, node_id: str, position: int, history: Sequence[HeldFrame] = ()
    ) -> tuple[PublisherEffect, ...]:
        """Send a subscriber the frames from ``position`` on, as far as they are held or in the ``history``."""
        # A known subscriber *continues* if it asks for nothing that it has acknowledged before.
        is_continuing = node_id in self.subscribers and self.subscribers[node_id].position <= position
        subscriber = self._get_or_add_subscriber(now, node_id, position)
        if position >= self.next_record:
            return ()
        recent = self._usable_history(now, subscriber, position, history, is_continuing=is_continuing)
        # Both lists end with the newest frame, so the longer one reaches further back.
        available = self._held_frames if len(recent) <= len(self._held_frames) else recent
        frames = tuple(held.data for held in available if held.first >= position)
        oldest = available[0].first if available else self.next_record
        if oldest > position:
            subscriber.has_skipped = True
            return (NotifySubscriber(node_id, PublisherSignal.GONE, oldest), SendRepair(node_id, frames))
        return (SendRepair(node_id, frames),)

    def _usable_history(
        self, now: float, subscriber: _Subscriber, position: int, history: Sequence[HeldFrame], *, is_continuing: bool
    ) -> Sequence[HeldFrame]:
        """Return the part of the history from which this subscriber may be repaired."""
        if subscriber.lagging and subscriber.has_skipped:
            # This node has lost messages and still lags, so it would drop most of a large repair. It gets frames from
            # the history only if a few of them close its gap completely.
            recent = history[-MAX_LATE_FRAMES:]
            missing_bytes = sum(len(frame.data) for frame in recent if frame.first >= position)
            if not recent or recent[0].first > position or missing_bytes > self._window // LATE_WINDOW_DIVISOR:
                return ()
            return recent
        if is_continuing:
            return history
        # This node may have rejoined, and mistaken the start of its old subscription for that of the new one. Its
        # position would then be too early, so it gets only the last few seconds of the history.
        return history[bisect_left(history, now - LAG_LIMIT_S, key=attrgetter("at")) :]

    def large_frame_at(self, position: int) -> LargeFrame | None:
        """The held frame with this number, if it is a large one."""
        for held in self._held_frames:
            if held.first == position and isinstance(held.data, LargeFrame):
                return held.data
            if held.first >= position:
                break
        return None

    # -- silent subscribers --------------------------------------------------------------------------------------------

    def handle_timeout(self, now: float) -> tuple[PublisherEffect, ...]:
        """Send TAIL to subscribers that are behind. Stop waiting for those that stay behind."""
        effects: list[PublisherEffect] = []
        for node_id, subscriber in self.subscribers.items():
            if subscriber.position >= self.next_record:
                continue
            if not subscriber.lagging and now >= self._lag_deadline(subscriber):
                subscriber.lagging = True
                effects.append(SubscriberLagging(node_id))
            if now >= self._tail_due(subscriber):
                subscriber.tail_wait_s = TAIL_WAIT.longer(subscriber.tail_wait_s)
                subscriber.tail_at = now + subscriber.tail_wait_s
                if subscriber.is_by_pattern:
                    effects.append(NotifySubscriber(node_id, PublisherSignal.SUBSCRIBED, subscriber.position))
                effects.append(NotifySubscriber(node_id, PublisherSignal.TAIL, self.next_record))
        if effects:
            self.release()
        return tuple(effects)

    def next_deadline(self) -> float | None:
        waiting = [s for s in self.subscribers.values() if s.position < self.next_record]
        lag_ends = (self._lag_deadline(s) for s in waiting if not s.lagging)
        return min((*map(self._tail_due, waiting), *lag_ends), default=None)

    def _lag_deadline(self, subscriber: _Subscriber) -> float:
        lag_at = subscriber.progress_at + self._lag_s
        if subscriber.is_invited:
            lag_at += CONNECT_LIMIT_S
        return lag_at

    def _tail_due(self, subscriber: _Subscriber) -> float:
        """When to send a subscriber TAIL: not while its frames may still be crossing a slow path."""
        if not subscriber.is_listening:
            return subscriber.tail_at
        transit_s = min(self.held_bytes / SLOW_PATH_BYTES_PER_S, MAX_TRANSIT_S)
        return max(subscriber.tail_at, subscriber.progress_at + transit_s)

    def keep_waiting(self, now: float, node_id: str) -> None:
        """Record progress that no position shows: a part of a large frame has arrived, or a busy node is working."""
        if (subscriber := self.subscribers.get(node_id)) is not None:
            subscriber.progress_at = now

    def skip_slowest(self, may_skip: Collection[str]) -> list[str]:
        """Stop waiting for the subscribers that fill the window, as far as they are in ``may_skip``. Returns them."""
        skipped = []
        for node_id in sorted(self.awaited(), key=lambda node_id: self.subscribers[node_id].position):
            if self.room_bytes > 0 or node_id not in may_skip:
                break
            self.subscribers[node_id].lagging = True
            self.release()
            skipped.append(node_id)
        return skipped

    # -- subscribing ---------------------------------------------------------------------------------------------------

    def subscribe(self, now: float, node_id: str) -> tuple[PublisherEffect, ...]:
        """Add a node whose subscription is active, or active again after a reconnect."""
        subscriber = self.subscribers.get(node_id)
        if subscriber is None:
            subscriber = self.subscribers[node_id] = _Subscriber(self.next_record, now, now + TAIL_WAIT.first_s)
        subscriber.is_listening = True
        # An enlisted or invited node begins with the frames that were held for it, and any other with the next message.
        begins_at = subscriber.position if subscriber.is_by_pattern or subscriber.is_invited else self.next_record
        subscriber.is_invited = False
        return (NotifySubscriber(node_id, PublisherSignal.SUBSCRIBED, begins_at),)

    def enlist(self, now: float, node_id: str) -> tuple[PublisherEffect, ...]:
        """Subscribe a node whose pattern matches the topic, and which cannot know the topic yet.

        The node is told its first position, and again with each TAIL. It gets each frame directly until its own
        subscription has arrived. It may be a subscriber already, for example if it left and came back.
        """
        subscriber = self.subscribers.get(node_id)
        if subscriber is None or subscriber.is_invited:
            is_listening = node_id in self._past.listeners
            position = self.next_record if subscriber is None else subscriber.position
            subscriber = _Subscriber(position, now, now + TAIL_WAIT.first_s, is_listening=is_listening)
            self.subscribers[node_id] = subscriber
            if not is_listening:
                self._are_all_listening = False
        subscriber.is_by_pattern = True
        return (NotifySubscriber(node_id, PublisherSignal.SUBSCRIBED, subscriber.position),)

    def invite(self, now: float, node_id: str) -> None:
        """Hold frames for a node that is expected to subscribe, until it does so or ``end_invitation`` is called."""
        if node_id not in self.subscribers:
            self.subscribers[node_id] = _Subscriber(self.next_record, now, now + TAIL_WAIT.first_s, is_invited=True)

    def end_invitation(self, node_id: str) -> None:
        if node_id in self.subscribers and self.subscribers[node_id].is_invited:
            self.remove(node_id)

    def rewind(
        self, now: float, node_id: str, since: float, first: int, frames: Sequence[HeldFrame]
    ) -> tuple[int, int]:
        """Move a late subscriber back, so that it also gets the messages that were published since the time ``since``.

        ``first`` is the number of the earliest such message. ``frames`` are those that the history still has, up to the
        newest, and they are held again.

        Returns (number of the first message, number of the oldest that can still be sent). Those in between are lost.
        """
        held = {frame.first: frame for frame in (*frames, *self._held_frames)}
        self._held_frames = deque(held[number] for number in sorted(held))
        self.held_bytes = sum(len(frame.data) for frame in self._held_frames)
        oldest = next((frame.first for frame in self._held_frames if frame.at >= since), self.next_record)
        subscriber = self.subscribers[node_id]
        subscriber.position = min(subscriber.position, oldest)
        subscriber.progress_at = now
        subscriber.lagging = False
        return min(first, oldest), oldest

    def remove(self, node_id: str) -> None:
        if self.subscribers.pop(node_id, None) is not None:
            self.release()

    # -- queries -------------------------------------------------------------------------------------------------------

    def is_subscribed(self, node_id: str) -> bool:
        return node_id in self.subscribers

    @property
    def has_subscribers(self) -> bool:
        return bool(self.subscribers)

    @property
    def is_settled(self) -> bool:
        """Whether the topic can be forgotten without harm to its subscribers.

        Each subscriber must have every message. It must also have subscribed by a wildcard pattern, through which the
        publisher finds it again when the topic is recreated.
        """
        subscribers = self.subscribers.values()
        end = self.next_record
        return all(s.is_by_pattern and s.is_listening and s.position == end for s in subscribers)

    def past(self) -> PastTopic:
        """The state to keep of a settled topic."""
        return PastTopic(self.next_record, tuple(self.subscribers))

    def active(self) -> list[str]:
        """The subscribers that publishing waits for."""
        return [node_id for node_id, s in self.subscribers.items() if not s.lagging and node_id not in self._away]

    def awaited(self) -> list[str]:
        """The active subscribers that have not reported all messages."""
        return [node_id for node_id in self.active() if self.subscribers[node_id].position < self.next_record]

    def slow_subscribers(self) -> list[str]:
        """The subscribers that are no longer waited for, or that hold more than half of the window."""
        is_filling = 2 * self.held_bytes > self._window or 2 * len(self._held_frames) > MAX_HELD_FRAMES
        acked = self.acked
        return [
            node_id
            for node_id, subscriber in self.subscribers.items()
            if subscriber.lagging or (is_filling and subscriber.position == acked < self.next_record)
        ]


# -- the subscriber: one topic of one incarnation of one publisher -----------------------------------------------------

# A link may overtake the publish socket, so only a gap that lasts this long is real.
GAP_WAIT_S: Final = 0.05
# Requests for the same repair back off, because each one makes a busy publisher send everything again.
REPAIR_WAIT: Final = Backoff(0.5, 2.0)
POSITION_DELAY_S: Final = 0.002
# After a TAIL signal, a subscriber acknowledges that publisher's frames promptly for this long, instead of letting many
# frames share one acknowledgement.
PROMPT_POSITIONS_S: Final = 1.0
# The position is reported without ``POSITION_DELAY_S`` once a sixteenth of the window is unreported.
POSITION_WINDOW_DIVISOR: Final = 16
# New frames are dropped while handlers hold this many windows. A publisher that still waits for this node never fills
# more than one and a half.
ROOM_WINDOWS: Final = 2
# After a gap, this many frames are buffered, up to a window and a frame in size. Further frames are dropped, and
# requested again.
MAX_BUFFERED_FRAMES: Final = 128
# Agents get this many bytes of urgent messages even if they have no room.
URGENT_BYTES: Final = 256 * 1024

T = TypeVar("T")


class Deliver(Struct, Generic[T], frozen=True):
    """Hand this frame to the agents."""

    frame: T


class Lost(Struct, frozen=True):
    """``count`` messages will never be delivered."""

    count: int


class Overtaken(Struct, frozen=True):
    """The position has passed ``count`` urgent messages, which were delivered earlier, out of order."""

    count: int


class ReportPosition(Struct, frozen=True):
    """Report this node's position to the publisher; with ``repair``, also ask for everything from there on."""

    position: int
    repair: bool


SubscriberEffect = Deliver[T] | Lost | Overtaken | ReportPosition


class _BufferedFrame(Struct, Generic[T]):
    """A frame that has arrived after a gap. ``frame`` is None if it was urgent, and has been delivered already."""

    count: int
    size: int
    frame: T | None


class TopicSubscriber(Generic[T]):
    """The subscriber's side of one topic: puts frames in order, detects gaps, and requests repairs.

    Frames that arrive after a gap are buffered until it is repaired, or until the publisher declares it gone and it is
    counted as lost. Position reports act as acknowledgements and as credit. Backpressure has two levels:

    - *Full*: handlers hold half of the window. Reports are withheld, so that the publisher waits.
    - *Overloaded*: the publisher has stopped waiting, and handlers hold ``ROOM_WINDOWS`` windows. New frames are
      dropped, and no repair is requested until there is room again.

    For example, the position is 5, and message 7 arrives. It is buffered, and ``known_end`` becomes 8. After
    ``GAP_WAIT_S``, ``handle_timeout`` requests a repair from 5. The publisher answers GONE(6), and resends 6 and 7. So
    5 is ``Lost``, 6 and the buffered 7 are delivered, the second 7 is dropped, and the position 8 is reported.
    """

    __slots__ = (
        "_buffered",
        "_buffered_bytes",
        "_overflowed_below",
        "_repair_at",
        "_repair_wait_s",
        "_report_at",
        "_requested_below",
        "_unreported_bytes",
        "_used_reserve_bytes",
        "_window",
        "expected",
        "handlers",
        "held_bytes",
        "is_report_due",
        "known_end",
    )

    def __init__(self, window_bytes: int) -> None:
        self._window = window_bytes

        # Ordering: each message in ``range(expected, known_end)`` has been published, and is buffered or missing.
        # ``expected`` is the position. It is None until the publisher has answered the subscription.
        self.expected: int | None = None
        self.known_end = 0
        self._buffered: dict[int, _BufferedFrame[T]] = {}  # The key is the number of a frame's first message.
        self._buffered_bytes = 0

        # Backpressure: the caller adds to ``held_bytes`` when it delivers a frame, and later calls ``released``.
        self.held_bytes = 0  # Handlers have received this many bytes, and not finished with them.
        self.handlers = 1  # This many agents get each message.
        self._used_reserve_bytes = 0  # This much of ``URGENT_BYTES`` was used in the current overload.
        self._overflowed_below = 0  # ``known_end`` had this value when an overload last dropped a frame.

        # Repairs: the timer runs while messages are missing. It backs off if the same ones must be requested again.
        self._repair_at: float | None = None
        self._repair_wait_s = REPAIR_WAIT.first_s
        self._requested_below = 0  # ``known_end`` had this value when a repair was last requested.

        # Reports: the timer runs while the publisher is owed the position.
        self._report_at: float | None = None  # The position is reported at this time.
        self._unreported_bytes = 0
        # The last frame has brought so many unreported bytes that the position is due without ``POSITION_DELAY_S``.
        self.is_report_due = False

    # -- frames --------------------------------------------------------------------------------------------------------

    def receive(self, now: float, first: int, count: int, size: int, frame: T) -> list[SubscriberEffect[T]]:
        """Process a frame of ``count`` messages, from the publish socket or from a repair."""
        if self.take_next(now, first, count, size):
            return [Deliver(frame)]
        self.known_end = max(self.known_end, first + count)
        if self._is_overloaded:
            self._overflowed_below = self.known_end
            self._update_repair_timer(now)
            return []
        self._used_reserve_bytes = 0
        if self.expected is None or first > self.expected:
            self._buffer(first, count, size, frame)
            self._update_repair_timer(now)
            return []
        if first < self.expected:
            # A repair has delivered the frame already.
            return []
        self._advance(now, first + count, size)
        return [Deliver(frame), *self._deliver_buffered(now)]

    def take_next(self, now: float, first: int, count: int, size: int) -> bool:
        """Try the fast path of ``receive``: the frame is the next and newest one, and the handlers keep up.

        Returns True if it must be delivered. Otherwise nothing has changed.
        """
        is_next_and_newest = first == self.expected and first >= self.known_end
        if not is_next_and_newest:
            return False
        # Only the slow path restores the reserve for urgent frames, once an overload is over.
        if self._used_reserve_bytes:
            return False
        # Testing ``held_bytes`` before ``is_full`` saves a property call while the handlers are idle.
        if self.held_bytes and self.is_full:
            return False
        self.known_end = first + count
        self._advance(now, first + count, size)
        return True

    def receive_urgent(
        self, now: float, first: int, count: int, size: int, frame: T, after: int
    ) -> list[SubscriberEffect[T]]:
        """Like ``receive``, for an urgent frame, which may overtake frames of lower priority.

        ``after`` is the number of the previous frame of the same or a higher priority, which must be delivered first.
        The frame is delivered even if the handlers have no room, up to ``URGENT_BYTES``.

        For example, 5 is missing when the urgent 6 arrives with ``after=2``. It is delivered at once, but the position
        stays at 5. When 5 arrives, the effects are ``Deliver`` for 5 and ``Overtaken`` for 6, and the position is 7.
        """
        expected = self.expected
        buffered = self._buffered
        was_delivered_early = first in buffered and buffered[first].frame is None
        if expected is None or first < expected or was_delivered_early:
            return self.receive(now, first, count, size, frame)
        # The frame may overtake others only if the frame ``after`` has been delivered, in order or ahead of its turn.
        may_overtake = after < expected or (after in buffered and buffered[after].frame is None)
        exceeds_reserve = self._is_overloaded and self._used_reserve_bytes >= URGENT_BYTES
        # An urgent frame leaves only a small placeholder in the buffer, so a higher limit applies to it.
        if not may_overtake or exceeds_reserve or len(buffered) >= MAX_BUFFERED_FRAMES + MAX_HELD_FRAMES:
            return self.receive(now, first, count, size, frame)
        if self._is_overloaded:
            self._used_reserve_bytes += size
        else:
            self._used_reserve_bytes = 0
        self.known_end = max(self.known_end, first + count)
        if first in buffered:
            self._buffered_bytes -= buffered[first].size
        # Leave a placeholder, so that the position later passes these messages without delivering them again.
        buffered[first] = _BufferedFrame(count, size=0, frame=None)
        return [Deliver(frame), *self._deliver_buffered(now)]

    def _buffer(self, first: int, count: int, size: int, frame: T) -> None:
        has_room = len(self._buffered) < MAX_BUFFERED_FRAMES and self._buffered_bytes < self._window
        if has_room and first not in self._buffered:
            self._buffered[first] = _BufferedFrame(count, size, frame)
            self._buffered_bytes += size

    def _deliver_buffered(self, now: float) -> list[SubscriberEffect[T]]:
        """Advance the position through the buffered frames, up to the next gap, and schedule that gap's repair."""
        effects: list[SubscriberEffect[T]] = []
        while self._buffered:
            first = min(self._buffered)
            if first > (self.expected or 0):
                break
            buffered = self._buffered.pop(first)
            self._buffered_bytes -= buffered.size
            # A frame that begins earlier overlaps another one, which no correct publisher sends.
            if first == self.expected:
                if buffered.frame is None:
                    effects.append(Overtaken(buffered.count))
                else:
                    effects.append(Deliver(buffered.frame))
                self._advance(now, first + buffered.count, buffered.size)
        self._update_repair_timer(now)
        return effects

    def _advance(self, now: float, expected: int, size: int) -> None:
        """Move the position to ``expected``, past ``size`` bytes, and schedule its report to the publisher."""
        self.expected = expected
        if self._repair_at is not None:
            # While the missing frames keep arriving, they are only slow, so the repair timer restarts.
            is_next_requested = expected < self._requested_below
            wait_s = self._repair_wait_s if is_next_requested else GAP_WAIT_S
            self._repair_at = now + wait_s
        self._unreported_bytes += size
        self.is_report_due = self._unreported_bytes >= self._window // POSITION_WINDOW_DIVISOR
        if self.is_report_due:
            self._report_at = now
        elif self._report_at is None:
            self._report_at = now + POSITION_DELAY_S

    # -- the publisher's signals ---------------------------------------------------------------------------------------

    def receive_subscribed(self, now: float, position: int) -> list[SubscriberEffect[T]]:
        """Process the answer to the subscription: every message from ``position`` on must be delivered.

        Only this signal decides where to begin: a TAIL or a frame may belong to an earlier subscription.
        """
        effects: list[SubscriberEffect[T]] = []
        if self.expected is None:
            self.expected = self._start_of_contiguous(position)
            effects += self._deliver_buffered(now)
        self.receive_position(now, position)
        return effects

    def receive_position(self, now: float, position: int) -> None:
        """Process the publisher's own position, as from a TAIL signal: everything below it has been published."""
        self.known_end = max(self.known_end, position)
        if self.expected is not None:
            self._update_repair_timer(now)
            self._report_at = now

    def receive_gone(self, now: float, position: int) -> list[SubscriberEffect[T]]:
        """Count messages below ``position`` as lost: the publisher no longer holds them.

        Buffered frames are not lost.
        """
        effects: list[SubscriberEffect[T]] = []
        while self.expected is not None and self.expected < position:
            hole_end = min([position, *self._buffered])
            effects.append(Lost(hole_end - self.expected))
            self._advance(now, hole_end, size=0)
            effects += self._deliver_buffered(now)
        return effects

    def _start_of_contiguous(self, end: int) -> int:
        """The first number of the buffered frames that reach up to ``end`` without a gap: they can be delivered."""
        start = end
        for first in sorted(self._buffered, reverse=True):
            if first + self._buffered[first].count == start:
                start = first
        return start

    # -- reports and repair requests -----------------------------------------------------------------------------------

    def _update_repair_timer(self, now: float) -> None:
        if self.expected is None or self.expected >= self.known_end:
            self._repair_at = None
        elif self._repair_at is None:
            self._repair_at = now + GAP_WAIT_S

    def postpone_repair(self, until: float) -> None:
        """Request no missing messages before this time."""
        if self._repair_at is not None:
            self._repair_at = max(self._repair_at, until)

    def handle_timeout(self, now: float) -> list[ReportPosition]:
        """Request missing messages, or report the position."""
        if self.expected is None:
            return []
        if self._repair_at is not None and now >= self._repair_at and not self._is_overloaded:
            is_repeated = self.expected < self._requested_below
            self._repair_wait_s = REPAIR_WAIT.longer(self._repair_wait_s) if is_repeated else REPAIR_WAIT.first_s
            self._repair_at = now + self._repair_wait_s
            self._requested_below = self.known_end
            return [ReportPosition(self.expected, repair=True)]
        # Withholding the position makes the publisher wait, which provides the backpressure.
        if self._report_at is not None and now >= self._report_at and not self.is_full:
            self._report_at = None
            self._unreported_bytes = 0
            return [ReportPosition(self.expected, repair=False)]
        return []

    def take_position(self) -> int:
        """Return the position if a report is pending, even before it is due. The caller must then send it.

        Returns 0 if there is nothing to report, if messages are missing, or if backpressure withholds the report.
        """
        if self._repair_at is not None or self._report_at is None or self.expected is None:
            return 0
        if self.held_bytes and self.is_full:
            return 0
        self._report_at = None
        self._unreported_bytes = 0
        return self.expected

    def next_deadline(self) -> float | None:
        repair_at = None if self._is_overloaded else self._repair_at
        report_at = None if self.is_full else self._report_at
        if repair_at is None:
            return report_at
        return repair_at if report_at is None else min(repair_at, report_at)

    @property
    def is_settled(self) -> bool:
        """Whether all known messages are here and handled, and the publisher has been told so."""
        is_waiting = self._repair_at is not None or self._report_at is not None or self.held_bytes > 0
        return self.expected is not None and not is_waiting

    # -- backpressure --------------------------------------------------------------------------------------------------

    def released(self, now: float, size: int) -> None:
        """Record that handlers have finished with ``size`` bytes."""
        self.held_bytes -= size
        if self._report_at is None:
            self._report_at = now

    def has_overflowed(self, number: int) -> bool:
        """Whether a message is missing because the handlers had no room, and not because it never arrived."""
        return number < self._overflowed_below

    @property
    def is_full(self) -> bool:
        """Whether handlers hold so much that the publisher is made to wait."""
        return self.held_bytes >= self._window // 2

    @property
    def _is_overloaded(self) -> bool:
        """Whether handlers hold so much that new frames must be dropped.

        ``held_bytes`` counts a message once for each handler that has it, although it is in memory only once.
        """
        return self.held_bytes >= ROOM_WINDOWS * self._window * self.handlers
