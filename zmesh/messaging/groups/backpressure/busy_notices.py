"""Tells publishers that this node is working, while its handlers keep the event loop from sending acknowledgements.

A publisher stops waiting for a node that acknowledges nothing for several seconds. A ``BusyNotice`` tells the publisher
that the node is only slow.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from math import inf
from typing import Final

from zmesh.messaging.groups.unicast import UnicastChannel
from zmesh.messaging.links.link_table import LinkTable
from zmesh.messaging.outbox import ReceivedMessage
from zmesh.messaging.protocol.topic_codec import BusyNotice
from zmesh.messaging.runtime import NodeRuntime

NOTICE_INTERVAL_S: Final = 1.0
# Reading the clock for each message would slow fast handlers, so it is read only between chunks of messages. A chunk
# that takes less than ``FAST_CHUNK_S`` is followed by a larger one. After a slower chunk, the size returns to 1.
FAST_CHUNK_S: Final = 0.05
CHUNK_GROWTH: Final = 16
MAX_CHUNK_MESSAGES: Final = 256


class BusyNotices:
    """Sends a notice between two messages, if handlers have not returned to the event loop for a while.

    A handler that never suspends gets all messages of a frame in one callback. At 10 ms per message, that can take a
    minute, and the node would seem to have stopped.
    """

    def __init__(
        self, runtime: NodeRuntime, links: LinkTable, unicast: UnicastChannel, publishers: Callable[[], list[str]]
    ) -> None:
        """``publishers`` returns the live nodes from which this node receives published messages."""
        self._clock = runtime.clock
        self._links = links
        self._unicast = unicast
        self._publishers = publishers
        # The next notice is due at this time. The object's owner sets the time when a frame arrives, and resets it to
        # infinity once the event loop runs its timers again.
        self.due_at = inf

    def send(self, now: float) -> None:
        """Send a notice to each publisher. The links are flushed here, because the blocked event loop cannot do so."""
        self.due_at = now + NOTICE_INTERVAL_S
        for node_id in self._publishers():
            # Only these nodes, of zmesh 0.9 or later, understand the notice.
            if node_id in self._unicast.supporting_throttles:
                self._unicast.send_control(node_id, BusyNotice())
                self._links.link_to_node(node_id).flush()

    def chunks(self, messages: Iterator[ReceivedMessage], count: int) -> Iterator[Iterator[ReceivedMessage]]:
        """Split ``count`` messages into chunks, and send the notices that become due between those."""
        size = 1
        began_at = self._clock()
        while count > size and self.due_at != inf:
            yield islice(messages, size)
            count -= size
            now = self._clock()
            if now >= self.due_at:
                self.send(now)
            size = min(CHUNK_GROWTH * size, MAX_CHUNK_MESSAGES) if now - began_at < FAST_CHUNK_S else 1
            began_at = now
        yield messages
