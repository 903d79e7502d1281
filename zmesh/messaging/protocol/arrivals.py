"""Distinguishes a lost frame from one that is still queued behind the frames of other topics.

A subscriber that sees a *gap* in a topic's message numbers asks the publisher for a *repair*, which is a
retransmission. But published frames arrive on two *paths*, the publish socket and the link, and the missing frame may
merely be on the slower one. This module estimates how long to wait before asking.
"""

from __future__ import annotations

from math import inf
from typing import Final

from msgspec import Struct

from zmesh.messaging.protocol.topic_subscriber import GAP_WAIT_S

# A path that has delivered nothing for this long counts as empty.
DRAINED_S: Final = 0.2
# A repair request is postponed for at most this long. On a slow path, noticing the gap may already have taken 3 s, and
# the repair must still arrive before the publisher stops waiting for this node. Those two limits are ``MAX_TRANSIT_S``
# and ``LAG_LIMIT_S`` in ``topics.py``.
MAX_POSTPONED_S: Final = 1.5


class LastArrival(Struct):
    """The latest frame on one path: its time of publication by the publisher's clock, and its time of arrival."""

    published_at_ms: int = 0
    arrived_at: float = -inf


class TopicGap(Struct, frozen=True):
    """The message number ``position`` is missing, and was published no later than ``published_by_ms``."""

    position: int
    published_by_ms: int
    noticed_at: float


class FrameArrivals:
    """The progress of the two paths from one publisher: its publish socket, and its link.

    All topics share these paths, and either path can overtake the other. A gap in a topic therefore proves no loss. But
    each path keeps its order. As long as one still delivers frames from before the gap, the missing frame may follow,
    and requesting it would only lengthen the queue.

    For example, the link delivers message 8, published at 500 ms, while 7 is missing. The socket's latest frame was
    published at 420 ms, so 7 may be queued behind it. The repair waits until the socket passes 500 ms, or falls silent.
    """

    __slots__ = ("link", "socket")

    def __init__(self) -> None:
        self.socket = LastArrival()
        self.link = LastArrival()

    def new_gap(self, now: float, position: int, controls_sent_at_ms: int) -> TopicGap:
        """Describe a gap that the latest frame or control message has revealed.

        ``controls_sent_at_ms`` is when the publisher sent its latest control message, by its own clock.
        """
        return TopicGap(position, max(self.socket.published_at_ms, self.link.published_at_ms, controls_sent_at_ms), now)

    def in_transit_until(self, gap: TopicGap) -> float:
        """Return the time until which the missing frame may still arrive by itself."""
        until = -inf
        for last in (self.socket, self.link):
            if last.published_at_ms < gap.published_by_ms:
                # This path is still delivering frames from before the gap, so the missing one may follow.
                until = max(until, last.arrived_at + DRAINED_S)
            elif last.published_at_ms == gap.published_by_ms:
                # This may be the frame that has revealed the gap, so wait only the much shorter ``GAP_WAIT_S``.
                until = max(until, last.arrived_at + GAP_WAIT_S)
        return min(until, gap.noticed_at + MAX_POSTPONED_S)
