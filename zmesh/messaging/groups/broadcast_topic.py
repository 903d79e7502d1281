"""``BroadcastTopic``: the sending side of broadcasts.

Like any ``PublishedTopic``, it numbers messages and sends them in frames over PUB/SUB. It adds two things:

- In a large mesh, frames travel along spanning trees (``BroadcastTrees``). So flow control and acknowledgements depend
  both on the trees and on ``machine``, the base class's state machine for PUB/SUB subscribers.
- It keeps a history of recent frames, for nodes that miss some while they switch from the trees back to PUB/SUB.
"""

from __future__ import annotations

from collections import deque
from math import inf
from typing import Final, cast

from zmesh.base.limits import FRAME_BYTES
from zmesh.messaging.groups.broadcast_trees import BroadcastTrees
from zmesh.messaging.groups.interests.announcement import PublisherAnnouncement
from zmesh.messaging.groups.local_members import BROADCAST_TOPIC
from zmesh.messaging.groups.topics import PublishedTopic, TopicParts
from zmesh.messaging.protocol.frames import decode_topic_frame, encode
from zmesh.messaging.protocol.kept_frames import HeldFrame
from zmesh.messaging.protocol.topic_effects import PublisherEffect, SendRepair

# The history holds recent frames, so that they can be resent to a node that has missed them. Named topics share another
# history of the same size.
HISTORY_BYTES: Final = 4 * 1024 * 1024
HISTORY_FRAMES: Final = 8000
HISTORY_S: Final = 60.0


class BroadcastTopic(PublishedTopic):
    """The topic that all agents receive. In a large mesh, its frames are also forwarded along spanning trees."""

    __slots__ = ("_announcement", "_frames_with_ttl", "_history", "_history_bytes", "_trees")

    def __init__(self, parts: TopicParts, trees: BroadcastTrees, announcement: PublisherAnnouncement) -> None:
        super().__init__(BROADCAST_TOPIC, parts)
        self._trees = trees
        self._announcement = announcement
        self._history: deque[HeldFrame] = deque()
        self._history_bytes = 0
        # These frames expire at this time. Each has a single message, whose number is the key.
        self._frames_with_ttl: dict[int, float] = {}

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
        if self._frame_options is not None and self._frame_options.ttl_ms:
            self._frames_with_ttl[frame.first] = frame.at + self._frame_options.ttl_ms / 1000

        expired_before = frame.at - HISTORY_S
        while self._history_bytes > HISTORY_BYTES or len(history) > HISTORY_FRAMES or history[0].at < expired_before:
            oldest = history.popleft()
            self._history_bytes -= len(oldest.data)
            self._frames_with_ttl.pop(oldest.first, None)

        self._trees.publish(frame.count, data)

    def receive_position(self, now: float, node_id: str, position: int) -> None:
        if not self.machine.was_published_to:
            self._announcement.confirm(node_id)
        super().receive_position(now, node_id, position)

    def have_expired(self, numbers: range) -> bool:
        """Messages that have left the history count as expired too, because they cannot be sent again."""
        now = self._runtime.clock()
        kept = (frame for frame in self._history if frame.first + frame.count > numbers.start)
        return all(now > self._frames_with_ttl.get(frame.first, inf) for frame in kept)

    def drop_frames(self) -> None:
        self._history.clear()
        self._history_bytes = 0
        self._frames_with_ttl.clear()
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
        missing = [self._stamp_age(frame, now) for frame in missing]
        # This call also registers the subscriber, so it is needed even if its effects are not used.
        effects = self.machine.receive_repair_request(
            now, node_id, position, missing, expired_below=self.machine.next_record
        )
        history_covers_gap = missing and missing[0].first == position
        if history_covers_gap:
            return (SendRepair(node_id, tuple(frame.data for frame in missing)),)
        return effects

    def _stamp_age(self, frame: HeldFrame, now: float) -> HeldFrame:
        """If a frame has a TTL, return a copy that states its age, so that resending does not restart the TTL."""
        if frame.first not in self._frames_with_ttl:
            return frame
        decoded = decode_topic_frame(cast("bytes", frame.data).removeprefix(BROADCAST_TOPIC))
        decoded.age_ms = round(1000 * (now - frame.at))
        return HeldFrame(frame.first, frame.count, BROADCAST_TOPIC + encode(decoded), frame.at)

    @property
    def is_waiting_for_peers(self) -> bool:
        return super().is_waiting_for_peers or self._trees.waiting_bytes >= self._runtime.window_bytes

    def _refresh_credit(self) -> int:
        """Return how many bytes may be sent now. Frames that wait in the trees count against the window too."""
        return min(super()._refresh_credit(), self._runtime.window_bytes - self._trees.waiting_bytes)
