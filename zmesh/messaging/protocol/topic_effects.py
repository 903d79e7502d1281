"""What the publisher's side of a topic (``topics.py``) asks its driver to do."""

from __future__ import annotations

from msgspec import Struct

from zmesh.messaging.protocol.frames import TopicControlKind
from zmesh.messaging.protocol.kept_frames import LargeFrame


class NotifySubscriber(Struct, frozen=True):
    """Send a subscriber the signal SUBSCRIBED, TAIL or GONE. ``position`` is a message number."""

    node_id: str
    signal: TopicControlKind
    position: int


class SendRepair(Struct, frozen=True):
    """Send these published frames again, to this subscriber alone."""

    node_id: str
    frames: tuple[bytes | LargeFrame, ...]


class SubscriberLagging(Struct, frozen=True):
    """Publishing no longer waits for this subscriber."""

    node_id: str


PublisherEffect = NotifySubscriber | SendRepair | SubscriberLagging
