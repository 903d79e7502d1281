"""What the publisher's side of a topic (``topics.py``) asks its driver to do."""

from __future__ import annotations

import enum

from msgspec import Struct

from zmesh.messaging.protocol.kept_frames import LargeFrame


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


class SendRepair(Struct, frozen=True):
    """Send these published frames again, to this subscriber alone."""

    node_id: str
    frames: tuple[bytes | LargeFrame, ...]


class SubscriberLagging(Struct, frozen=True):
    """Publishing no longer waits for this subscriber."""

    node_id: str


PublisherEffect = NotifySubscriber | SendRepair | SubscriberLagging
