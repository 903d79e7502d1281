"""``RetainedValues``: the retained values of typed topics, as the other parts of a node use them.

A *retained value* is the last event of a topic and key, which is kept for later subscribers. The *writer* sends this
node's values to the store, the *server* accesses the store for any node, and a *merger* adds the stored values to the
live events of one agent.

The *channel* connects writers and mergers to the servers. An *observer*, such as ``zmesh listen``, watches topics
without being an ordinary subscriber.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Final
from weakref import WeakValueDictionary

from zmesh.messaging.validation import checked_group
from zmesh.node_interface import NodeParts
from zmesh.topics.retained.channel import RetainedChannel
from zmesh.topics.retained.listing import RetainedListing
from zmesh.topics.retained.merger import RetainedMerger
from zmesh.topics.retained.server import RetainedServer
from zmesh.topics.retained.writer import RetainedWriter

# An observer or a ``newest=True`` subscriber gets the values in its publishers' memory only after it has joined. Those
# values may be newer than the stored ones, so the delivery of stored values is delayed by this time.
MEMORY_FIRST_S: Final = 0.25


class RetainedValues:
    """A node's part in storing retained values. Creating it starts neither a task nor a store."""

    def __init__(self, node: NodeParts) -> None:
        self._node = node
        self.channel = RetainedChannel(node)
        self.writer = RetainedWriter(node, self.channel)
        self._server = RetainedServer(node, self.channel)
        # These are keyed by agent id. A merger has a task for each pattern that it follows, which keeps it alive. It is
        # freed when it follows no more patterns.
        self._mergers: WeakValueDictionary[int, RetainedMerger] = WeakValueDictionary()

    @asynccontextmanager
    async def following(
        self, agent_id: int, patterns: Sequence[str], *, is_newest: bool = False, is_observer: bool = False
    ) -> AsyncIterator[RetainedMerger]:
        """Give an agent the stored values of the topics that it joins within the block, until it leaves them.

        An observer's messages bypass its mailbox, so the caller must pass them through ``filter_observed``.
        """
        mailbox = self._node.plane.mailboxes[agent_id]
        merger = self._mergers.get(agent_id)
        # A merger with another mailbox belongs to an earlier agent that had the same id.
        if merger is None or merger.mailbox is not mailbox:
            merger = self._mergers[agent_id] = RetainedMerger(self._node, self.channel, mailbox)
        # The merger reads the stored values at once, but delivers them only when this event is set.
        joined = asyncio.Event()
        try:
            for pattern in patterns:
                await merger.follow(checked_group(pattern), joined, is_observer=is_observer)
            yield merger
        finally:
            if is_newest or is_observer:
                self._node.plane.runtime.loop.call_later(MEMORY_FIRST_S, joined.set)
            else:
                joined.set()

    async def listing(self, pattern: str, timeout_s: float) -> RetainedListing:
        """Ask the servers what they have stored for a topic or a wildcard. Raises ``UsageError``."""
        listing = RetainedListing(self.channel, checked_group(pattern))
        await listing.collect(timeout_s)
        return listing

    def unfollow(self, agent_id: int, pattern: str) -> None:
        merger = self._mergers.get(agent_id)
        if merger is not None:
            merger.unfollow(pattern)

    async def leave(self, timeout_s: float) -> None:
        """Store the last values, and refuse further requests. Call this before the weak store hands over its data."""
        await self.writer.leave(timeout_s)
        self._server.is_leaving = True
