"""What the publisher of one topic knows about one subscribing node (``topics.py``)."""

from __future__ import annotations

import enum
from functools import cached_property
from math import inf

from msgspec import Struct

from zmesh.base.limits import MAX_NUMBER
from zmesh.messaging.protocol.paths import SubscriberPath


class Delivery(enum.Enum):
    """What becomes of a topic's new frames for one subscribing node.

        state         publishing waits   new frames are      because
        AWAITED       yes                sent, and held      the node makes progress
        ON_PROBATION  yes                sent, and held      it was skipped before it was enlisted
        KEPT          no                 sent, and kept      it is unreachable, or its event loop is blocked
        WITHHELD      no                 kept                too much is in flight to it
        CATCHING_UP   no                 kept                it gets the earlier frames first, in pages
        SKIPPED       no                 sent                its handlers are stalled
        DROPPING      no                 dropped             the user has chosen that, or too much is in flight

    A node on probation is skipped again as soon as it lags.

    The properties are cached, so that reading them costs no call per frame.
    """

    AWAITED = enum.auto()
    ON_PROBATION = enum.auto()
    KEPT = enum.auto()
    WITHHELD = enum.auto()
    CATCHING_UP = enum.auto()
    SKIPPED = enum.auto()
    DROPPING = enum.auto()

    @cached_property
    def is_lagging(self) -> bool:
        """Whether publishing no longer waits for the node."""
        return self not in (Delivery.AWAITED, Delivery.ON_PROBATION)

    @cached_property
    def is_withheld(self) -> bool:
        """Whether the node gets no new frames. Only ``WithheldSubscribers`` begins and ends that."""
        return self in (Delivery.WITHHELD, Delivery.CATCHING_UP, Delivery.DROPPING)

    @cached_property
    def is_skipped(self) -> bool:
        """Whether the node gets no kept frames, and so loses the messages that have left the history."""
        return self in (Delivery.ON_PROBATION, Delivery.SKIPPED, Delivery.DROPPING)


class Interest(enum.Enum):
    """How a node has subscribed to a topic. That is independent of its ``Delivery``."""

    # The node has neither subscribed nor reported progress, but its registry record says that it may subscribe.
    INVITED = enum.auto()
    BY_NAME = enum.auto()
    # The node's pattern matches. The publish socket misses the node so far, so it gets a copy of each frame.
    ENLISTED = enum.auto()
    # The node's pattern matches, and the publish socket reaches it.
    BY_PATTERN = enum.auto()

    @property
    def has_pattern(self) -> bool:
        """Whether the node may not know that this topic exists."""
        return self in (Interest.ENLISTED, Interest.BY_PATTERN)


class SubscriberState(Struct):
    """The progress of one subscribing node in one topic."""

    path: SubscriberPath
    position: int  # The node has every message below this number.
    # The frames below this number are no longer in flight. It is above ``position`` while the node's handlers are full.
    arrived: int
    progress_at: float
    tail_at: float  # The next TAIL signal is due at this time, unless the node catches up.
    tail_wait_s: float
    delivery: Delivery = Delivery.AWAITED
    interest: Interest = Interest.BY_NAME
    gone_below: int = 0  # The position of the last GONE signal, or 0 if the node has reported progress since.
    in_flight_bytes: int = 0  # This topic's part of ``path.in_flight_bytes``.
    full_since: float | None = None  # The node has reported since this time that its handlers are full.
    waited_until: float = -inf  # The node does not begin to lag before this time, even without progress.
    skipped_below: int = 0  # The node's last skipping ended at this number. It gets no kept frames below it.
    enlisted_from: int = 0  # The pattern of an invited node arrived when this was the next number.

    @property
    def start(self) -> int:
        """Where a node with a matching pattern must begin, if it does not know the topic yet."""
        return max(self.position, self.enlisted_from)

    @property
    def needed_from(self) -> int:
        """The first message whose frame must be kept: for a repair, or to measure what is in flight."""
        if self.delivery is Delivery.DROPPING:
            return MAX_NUMBER
        if self.delivery.is_skipped:
            return self.arrived
        return max(self.position, min(self.arrived, self.skipped_below))

    def wait_until(self, at: float) -> None:
        """Keep the node from lagging. Progress would also postpone the TAIL signal that reveals a lost frame."""
        self.waited_until = max(self.waited_until, at)

    def block(self, now: float, lag_s: float) -> None:
        """Keep waiting for a live node that has chosen that, or wait for it again after its outage."""
        self.wait_until(now + lag_s)
        self.path.progress_at = now
        if self.delivery is Delivery.KEPT:
            self.delivery = Delivery.AWAITED

    def stop_waiting(self) -> None:
        if self.delivery is Delivery.AWAITED:
            self.delivery = Delivery.KEPT
        elif self.delivery is Delivery.ON_PROBATION:
            self.delivery = Delivery.SKIPPED

    def wait_again(self) -> None:
        """Wait for a node that has shown no progress yet, unless it is withheld."""
        if self.delivery is Delivery.KEPT:
            self.delivery = Delivery.AWAITED
        elif self.delivery is Delivery.SKIPPED:
            self.delivery = Delivery.ON_PROBATION

    def set_arrived(self, arrived: int, in_flight_bytes: int) -> None:
        """Move ``arrived`` in either direction. ``in_flight_bytes`` is the cost of the frames from there on."""
        if in_flight_bytes <= self.in_flight_bytes:
            self.path.remove(self.in_flight_bytes - in_flight_bytes)
        else:
            self.path.add_backlog(in_flight_bytes - self.in_flight_bytes)
        self.in_flight_bytes = in_flight_bytes
        self.arrived = arrived
