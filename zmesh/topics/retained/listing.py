"""Lists what the servers have stored, for ``zmesh topics`` and the dashboard. Nothing here subscribes to a topic."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import Final

from zmesh.base.wildcards import is_pattern
from zmesh.security.propagation import Unreached
from zmesh.state.protocol.crdt import SHARDS
from zmesh.topics.retained.channel import RetainedChannel
from zmesh.topics.retained.messages import (
    MAX_COUNTED_TOPICS,
    PAGE_BYTES,
    CountValues,
    ReadValues,
    RetainedValue,
    shard_of_topic,
)

# After a server has failed, its shards are requested once more, from the next server.
ATTEMPTS: Final = 2
# A listing has at most this many values, and stops reading after this many bytes of them.
MAX_VALUES: Final = 200
MAX_BYTES: Final = 16 * PAGE_BYTES


class RetainedListing:
    """The number of retained values of each topic that matches a pattern, and the values if that names one topic."""

    def __init__(self, channel: RetainedChannel, pattern: str) -> None:
        self.counts: dict[str, int] = {}
        self.values: list[RetainedValue] = []
        # These servers have given no complete answer.
        self.unreached: list[Unreached] = []
        self._channel = channel
        self._pattern = pattern
        shards = range(SHARDS) if is_pattern(pattern) else [shard_of_topic(pattern)]
        # This maps each shard that has not been counted to the server that was last asked for it.
        self._uncounted = {shard: server for shard in shards if (server := channel.server_of(shard))}

    async def collect(self, timeout_s: float) -> None:
        """Ask the servers, and fill in the attributes with what arrives in time."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                for _ in range(ATTEMPTS):
                    await self._count()
                if self._pattern in self.counts:
                    await self._read_values()
        detail = f"no answer about retained values within {timeout_s:g} s"
        self.unreached += [Unreached(server, "silent", detail) for server in sorted(set(self._uncounted.values()))]

    async def _count(self) -> None:
        by_server: dict[str, list[int]] = {}
        for shard, last_server in self._uncounted.items():
            server = self._uncounted[shard] = self._channel.server_of(shard) or last_server
            by_server.setdefault(server, []).append(shard)
        await asyncio.gather(*(self._count_at(server, shards) for server, shards in by_server.items()))

    async def _count_at(self, server: str, shards: list[int]) -> None:
        reply = await self._channel.request(server, partial(CountValues, pattern=self._pattern, shards=shards))
        if reply is None:
            return
        self.counts |= reply.counts
        for shard in shards:
            del self._uncounted[shard]
        if reply.has_more:
            detail = f"more than {MAX_COUNTED_TOPICS:,} topics with retained values: use a narrower pattern"
            self.unreached.append(Unreached(server, "not_asked", detail))

    async def _read_values(self) -> None:
        shard = shard_of_topic(self._pattern)
        server = self._channel.server_of(shard)
        cursors = {shard: 0}
        # A value that changes between two pages is in both.
        by_key: dict[str, RetainedValue] = {}
        size = 0
        while server and len(self.values) < MAX_VALUES and size < MAX_BYTES:
            reply = await self._channel.request(server, partial(ReadValues, pattern=self._pattern, cursors=cursors))
            if reply is None:
                return
            by_key |= {value.key: value for value in reply.values}
            size += sum(value.size for value in reply.values)
            self.values = [value for _, value in sorted(by_key.items()) if value.is_alive(reply.now_ms)][:MAX_VALUES]
            if not reply.has_more:
                return
            cursors = reply.cursors
