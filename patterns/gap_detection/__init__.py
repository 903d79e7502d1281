"""Gap detection: publish/subscribe with sequence numbers and retransmission (docs/patterns/gap-detection.md).

The publisher numbers the messages of each topic, and keeps the most recent messages. A subscriber requests missing
messages again, and reports how many cannot be recovered.

The publisher has an XPUB socket, and each subscriber an XSUB, so subscribers can also send queries:

- A subscriber subscribes to its prefixes, and to a private topic for answers. The publisher confirms with HELLO.
- The subscriber asks for the list of topics, which tells it the sequence number at which each one starts.
- When it notices a gap, it asks for a *repair*. The publisher resends the messages, or answers that they are GONE.

A *run* is one lifetime of a publisher, from its start to its end. Sequence numbers are valid only within one run.

The package has these modules:

- ``handles``: the public classes.
- ``messages``: the items that users receive, the wire format, and the names of the sockets.
- ``publisher_machine``: the publisher's state machine.
- ``subscriber_machine``: the subscriber's state machines.
"""

from zmesh.patterns.gap_detection.handles import (
    AsyncNumberedPublisher,
    AsyncNumberedSubscriber,
    NumberedPublisher,
    NumberedSubscriber,
)
from zmesh.patterns.gap_detection.messages import Missed, Published

__all__ = [
    "AsyncNumberedPublisher",
    "AsyncNumberedSubscriber",
    "Missed",
    "NumberedPublisher",
    "NumberedSubscriber",
    "Published",
]
