"""``BroadcastTopic``: the sending side of broadcasts.

Like any ``PublishedTopic``, it numbers messages and sends them in frames over PUB/SUB. It adds three things:

- In a large mesh, frames travel along spanning trees (``BroadcastTrees``). So flow control and acknowledgements depend
  both on the trees and on ``machine``, the base class's state machine for PUB/SUB subscribers.
- It keeps a history of recent frames, for nodes that miss some while they switch from the trees back to PUB/SUB.
- It drops the frames that are kept for an outage as soon as they are too old, because a broadcast may be a command.
"""

from __future__ import annotations

from collections import deque
from itertools import chain
from typing import Final

from zmesh.base.limits import FRAME_BYTES
from zmesh.messaging.groups.broadcast_trees import BroadcastTrees
from zmesh.messaging.groups.interests.announcement import PublisherAnnouncement
from zmesh.messaging.groups.local_members import BROADCAST_TOPIC
from zmesh.messaging.groups.topics import PublishedTopic, TopicParts
from zmesh.messaging.protocol.kept_frames import HeldFrame
from zmesh.messaging.protocol.topic_effects import PublisherEffect, SendRepair

# The history holds recent frames, so that they can be resent to a node that has missed them. Named topics share another
# history of the same size.
HISTORY_BYTES: Final = 4 * 1024 * 1024
HISTORY_FRAMES: Final = 8000
# No older broadcast is resent, whether from the history or from the kept frames.
HISTORY_S: Final = 60.0


class BroadcastTopic(PublishedTopic):
    """The topic that all agents receive. In a large mesh, its frames are also forwarded along spanning trees."""

    __slots__ = ("_announcement", "_history", "_history_bytes", "_trees")

    def __init__(self, parts: TopicParts, trees: BroadcastTrees, announcement: PublisherAnnouncement) -> None:
        super().__init__(BROADCAST_TOPIC, parts)
        self._trees = trees
        self._announcement = announcement
        self._history: deque[HeldFrame] = deque()
        self._history_bytes = 0

    @property
    def serves_other_nodes(self) -> bool:
        return self.machine.has_subscribers or self._trees.is_on

    @property
    def _burst_bytes(self) -> int:
        # Keep frames small when they are forwarded along spanning trees. Each hop must receive a whole frame before it
        # can forward the frame.
        return FRAME_BYTES if self._trees.is_on else super()._burst_bytes

    def _on_broadcast_sent(self, frame: HeldFrame, data: bytes) -> None:
        """Add a frame to the history, trim the history, and pass the frame's bytes, ``data``, to the trees."""
        history = self._history
        history.append(frame)
        self._history_bytes += len(data)

        expired_before = frame.at - HISTORY_S
        while self._history_bytes > HISTORY_BYTES or len(history) > HISTORY_FRAMES or history[0].at < expired_before:
            oldest = history.popleft()
            self._history_bytes -= len(oldest.data)
        if self._parts.kept.size_bytes:
            self._drop_expired(frame.at)

        self._trees.publish(frame.count, data)

    def receive_position(self, now: float, node_id: str, position: int) -> None:
        if not self.machine.was_published_to:
            self._announcement.confirm(node_id)
        if self._parts.kept.size_bytes:
            self._drop_expired(now)
        super().receive_position(now, node_id, position)

    def have_expired(self, numbers: range) -> bool:
        """Messages that cannot be sent again count as expired too."""
        now = self._runtime.clock()
        self._drop_expired(now)
        frames = chain(self._history, self._parts.kept.frames_from("", numbers.start))
        return all(_has_expired(frame, now) for frame in frames if frame.first + frame.count > numbers.start)

    def _drop_expired(self, now: float) -> None:
        """Drop the oldest kept frames while they have expired. Resending them would only delay the later ones."""
        kept = self._parts.kept
        while "" in kept.by_group and _has_expired(kept.by_group[""][0], now):
            kept.release("", kept.by_group[""][0].first + 1)

    def drop_frames(self) -> None:
        self._history.clear()
        self._history_bytes = 0
        super().drop_frames()

    @property
    def acked(self) -> int:
        """The number of the first message that a subscriber or a spanning tree neighbour has yet to acknowledge."""
        return min(self.machine.acked, self._trees.first_unacked)

    def repair(self, now: float, node_id: str, position: int) -> tuple[PublisherEffect, ...]:
        """Return the retransmissions for a subscriber that is missing the messages from ``position`` on.

        When a mesh shrinks, its nodes switch from the spanning trees back to PUB/SUB. Such a node counts as a new
        subscriber, but may still need any frame of the history.
        """
        missing = [frame for frame in self._history if frame.first >= position and now - frame.at <= HISTORY_S]
        self._drop_expired(now)
        # This call also registers the subscriber, so it is needed even if its effects are not used.
        effects = self.machine.receive_repair_request(now, node_id, position, missing)
        history_covers_gap = missing and missing[0].first == position
        if history_covers_gap:
            return (SendRepair(node_id, tuple(frame.data_at(now) for frame in missing)),)
        return effects

    @property
    def is_waiting_for_peers(self) -> bool:
        return super().is_waiting_for_peers or self._trees.waiting_bytes >= self._runtime.window_bytes

    def _refresh_credit(self) -> int:
        """Return how many bytes may be sent now. Frames that wait in the trees count against the window too."""
        return min(super()._refresh_credit(), self._runtime.window_bytes - self._trees.waiting_bytes)


def _has_expired(frame: HeldFrame, now: float) -> bool:
    age_s = now - frame.at
    return age_s > HISTORY_S or 0 < frame.ttl_ms < 1000 * age_s
