"""Lets the QUORUM operations that begin together share the messages of their reads."""

from __future__ import annotations

import asyncio
from itertools import batched
from typing import Final

from zmesh.state.protocol.anti_entropy_messages import ReadBatch, ReadRequest
from zmesh.state.weak.replicator import Replicator

# With keys and node names of usual length, a batch of this many reads is small enough to bypass a congested link.
READS_PER_BATCH: Final = 32


class ReadBatcher:
    """Collects the reads for each replica, and sends them in the next iteration of the event loop."""

    def __init__(self, replicator: Replicator) -> None:
        self._replicator = replicator
        self._loop = asyncio.get_running_loop()
        self._unsent: dict[str, list[ReadRequest]] = {}

    def add(self, node: str, read: ReadRequest) -> None:
        if not self._unsent:
            self._loop.call_soon(self._flush)
        self._unsent.setdefault(node, []).append(read)

    def _flush(self) -> None:
        unsent = self._unsent
        self._unsent = {}
        for node, reads in unsent.items():
            for batch in batched(reads, READS_PER_BATCH, strict=False):
                self._replicator.send(node, ReadBatch(batch))
