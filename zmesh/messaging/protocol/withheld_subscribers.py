"""The subscribers that get no new frames of a topic, and how they catch up (docs/spec/05-broadcast.md, section 17).

In all methods, ``end`` is the number that the topic's next message will get.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain
from math import inf
from typing import Final

from msgspec import Struct

from zmesh.messaging.protocol.frames import TopicControlKind
from zmesh.messaging.protocol.kept_frames import HeldFrame
from zmesh.messaging.protocol.subscriber_state import Delivery, SubscriberState
from zmesh.messaging.protocol.topic_effects import NotifySubscriber, PublisherEffect, SendRepair

# The pages of all topics in which a node is catching up fill one window together, with at most this many frames.
MAX_PAGED_FRAMES: Final = 4096
# A subscriber that lacks at most a sixteenth of the window has nearly caught up.
LATE_WINDOW_DIVISOR: Final = 16


class Withholding(Struct):
    """How one subscriber was last withheld."""

    # The withholding began at this time, and with this message number.
    began_at: float = 0.0
    first: int = 0
    # The last page was sent at this time, and ended at this number.
    paged_at: float = -inf
    resent_below: int = 0


class WithheldSubscribers:
    """Withholds one topic's new frames from subscribers that cannot take them, and lets those catch up.

    A subscriber that returns from an outage could only drop new frames, because it lacks the earlier ones. It gets the
    kept frames instead, one *page* at a time. Each position that it reports makes room for more, so its handlers set
    the pace. Once the pages have reached the newest frame, it gets new frames again.
    """

    __slots__ = ("_by_node", "_window", "count")

    def __init__(self, window_bytes: int) -> None:
        self._window = window_bytes
        self._by_node: dict[str, Withholding] = {}
        # While any subscriber is withheld, frames must not go to the publish socket, which cannot leave out a node.
        self.count = 0

    def of(self, subscriber: SubscriberState) -> Withholding:
        return self._by_node[subscriber.path.node_id]

    def add(self, now: float, subscriber: SubscriberState, end: int) -> None:
        """Send a subscriber no new frames. Publishing stops waiting for it."""
        if subscriber.delivery.is_withheld:
            return
        subscriber.delivery = Delivery.DROPPING if subscriber.delivery.is_skipped else Delivery.WITHHELD
        withholding = self._by_node.setdefault(subscriber.path.node_id, Withholding())
        withholding.began_at = now
        withholding.first = end
        self.count += 1
        subscriber.path.withheld_topics += 1

    def discard(self, subscriber: SubscriberState, end: int) -> None:
        """Send a subscriber new frames again. It keeps lagging until it reports progress."""
        if not subscriber.delivery.is_withheld:
            return
        if subscriber.delivery is Delivery.DROPPING:
            subscriber.set_arrived(end, in_flight_bytes=0)
            subscriber.delivery = Delivery.SKIPPED
        else:
            subscriber.delivery = Delivery.KEPT
        self.count -= 1
        subscriber.path.withheld_topics -= 1

    def forget(self, subscriber: SubscriberState, end: int) -> None:
        self.discard(subscriber, end)
        self._by_node.pop(subscriber.path.node_id, None)

    # -- catching up ---------------------------------------------------------------------------------------------------

    def next_page(
        self, now: float, subscriber: SubscriberState, frames: Iterator[HeldFrame], end: int
    ) -> tuple[PublisherEffect, ...]:
        """Continue where the last page ended. ``frames`` are those from the subscriber's position on."""
        position = max(self.of(subscriber).resent_below, subscriber.position)
        return self.send_page(now, subscriber, frames, end, position=position, start=position)

    def send_page(
        self,
        now: float,
        subscriber: SubscriberState,
        frames: Iterator[HeldFrame],
        end: int,
        *,
        position: int,
        start: int,
    ) -> tuple[PublisherEffect, ...]:
        """Resend frames from ``start`` on, to a withheld subscriber that needs those from ``position`` on.

        ``frames`` begin at the subscriber's last POSITION, from which the page is measured.
        """
        node_id = subscriber.path.node_id
        withholding = self.of(subscriber)
        subscriber.delivery = Delivery.CATCHING_UP
        effects: list[PublisherEffect] = []
        page = self.first_page(subscriber, frames)
        oldest = next((frame.first for frame in chain(page, frames) if frame.first >= start), end)
        if oldest > position:
            effects.append(NotifySubscriber(node_id, TopicControlKind.GONE, oldest))
        withholding.resent_below = oldest
        unsent = [frame for frame in page if frame.first >= oldest]
        if unsent:
            effects.append(SendRepair(node_id, tuple(frame.data_at(now) for frame in unsent)))
            withholding.resent_below = unsent[-1].first + unsent[-1].count
            withholding.paged_at = now
        # New frames on the socket overtake the page, and the subscriber buffers only a few of them.
        is_nearly_done = subscriber.in_flight_bytes <= self._window // LATE_WINDOW_DIVISOR
        if withholding.resent_below == end and is_nearly_done:
            self.discard(subscriber, end)
        return tuple(effects)

    def first_page(self, subscriber: SubscriberState, frames: Iterable[HeldFrame]) -> list[HeldFrame]:
        """Return as many frames as fill this topic's share of a withheld subscriber's window, and at least one."""
        page = []
        room_bytes = self._window // subscriber.path.withheld_topics
        for frame in frames:
            page.append(frame)
            room_bytes -= max(len(frame.data), self._window // MAX_PAGED_FRAMES)
            if room_bytes <= 0:
                break
        return page
