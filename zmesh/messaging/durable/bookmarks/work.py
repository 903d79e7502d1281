"""``WorkRecovery``: keeps a restarted sender from reassigning the work items that a stopped node has handled."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from zmesh.errors import JournalError
from zmesh.messaging.durable.bookmarks.exchange import BookmarkExchange
from zmesh.messaging.durable.locator import AgentLocator
from zmesh.messaging.durable.work_queue import WorkQueue
from zmesh.messaging.protocol.durable.effects import OutboxKey
from zmesh.messaging.runtime import NodeRuntime


class WorkRecovery:
    """Fetches bookmarks for the work items whose *holder*, the node that had them, has stopped.

    The holder's reports were lost if it has finished the work while the sender was stopped. If the holder's
    machine runs a node, ``WorkQueue`` has the holder revived, and asks it. Otherwise this class asks the trustees,
    whose bookmark may be from an earlier run of the holder.
    """

    def __init__(
        self, runtime: NodeRuntime, locator: AgentLocator, exchange: BookmarkExchange, work: WorkQueue
    ) -> None:
        self._runtime = runtime
        self._locator = locator
        self._exchange = exchange
        self._work = work
        # Each asked node has its own task, so that a silent one delays no other answer.
        self._requests: dict[tuple[OutboxKey, str], asyncio.Task[None]] = {}

    def start_due(self) -> None:
        while self._work.stopped_holders:
            sequence, holder = self._work.stopped_holders.popitem()
            if self._locator.reviver_of(holder) is None:
                for node_id in (*self._exchange.trustees_of(holder), self._runtime.node_id):
                    self._start(sequence, holder, node_id)

    def close(self) -> None:
        for task in self._requests.values():
            task.cancel()

    def _start(self, sequence: OutboxKey, holder: str, node_id: str) -> None:
        if (sequence, node_id) not in self._requests:
            asking = self._ask(sequence, holder, node_id)
            self._requests[sequence, node_id] = self._runtime.tasks.spawn(asking)

    async def _ask(self, sequence: OutboxKey, holder: str, node_id: str) -> None:
        try:
            with suppress(JournalError):  # The next check asks again.
                for bookmark in await self._exchange.ask(node_id, holder, *sequence):
                    self._work.receive_bookmark(sequence, bookmark)
        finally:
            del self._requests[sequence, node_id]
