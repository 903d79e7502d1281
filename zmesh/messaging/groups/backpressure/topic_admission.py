"""``TopicAdmission``: limits how many topics a publisher has, and how fast it creates them.

Here, a *topic* is the state that a publisher keeps for one group name. The first publication to the group creates it,
and it can be evicted once it is idle.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from itertools import islice
from typing import Final

from zmesh.errors import NetworkError, UsageError
from zmesh.messaging.groups.publisher import Publisher
from zmesh.messaging.runtime import NodeRuntime

# Creating a topic and sending its first frame takes about 0.3 ms, so other tasks get a turn after this many topics.
TOPICS_PER_ITERATION: Final = 32
# A publisher that has reached its limit tries to evict unused topics at this interval, and gives up after the timeout.
ROOM_INTERVAL_S: Final = 0.1
ROOM_TIMEOUT_S: Final = 2.0


class TopicAdmission:
    """Applies backpressure to publications that need a new topic.

    Publications wait while the publisher evicts idle topics, and let other tasks run after every few new topics. One
    task does that on behalf of all publications, and admits them in the order of their arrival. For example, of 100
    new topics, 32 are created at once, and the task admits 32 more per loop iteration.
    """

    def __init__(self, runtime: NodeRuntime, publisher: Publisher, max_topics: int, spare_topics: int = 0) -> None:
        """Admit up to ``max_topics + spare_topics`` topics. Errors name only ``max_topics``, the documented limit.

        A node has one instance for topics with retained messages, which cannot be evicted, and one for all others. Only
        the second has ``spare_topics``, so that retained topics cannot take all the room.
        """
        # This is awaited when the limit is reached, to make topics idle that could not be evicted otherwise.
        self.release_topics: Callable[[], Awaitable[None]] | None = None
        self._runtime = runtime
        self._publisher = publisher
        self._max_topics = max_topics
        self._spare_topics = spare_topics
        # This many topics have been created in the current iteration of the event loop.
        self._created = 0
        self._waiting: OrderedDict[str, list[asyncio.Future[None]]] = OrderedDict()
        # These publications are waiting, or were admitted and have yet to run. No later one may overtake them.
        self._suspended_calls = 0
        self._task: asyncio.Task[None] | None = None

    @property
    def has_waiters(self) -> bool:
        return self._suspended_calls > 0

    @property
    def _free_slots(self) -> int:
        return self._max_topics + self._spare_topics - len(self._publisher.published)

    async def admit(self, group: str) -> None:
        """Wait until the caller may create a group's topic, which it must do at once.

        Raises ``UsageError`` if the publisher has too many topics.
        """
        must_yield = self._created >= TOPICS_PER_ITERATION
        # A *crowded* publisher has so many topics that it should evict the idle ones, even below the limit.
        must_evict = self._free_slots <= 0 or self._publisher.is_crowded
        if self._suspended_calls or must_yield or must_evict:
            admitted: asyncio.Future[None] = self._runtime.loop.create_future()
            self._waiting.setdefault(group, []).append(admitted)
            if self._task is None:
                self._task = self._runtime.tasks.spawn(self._admit_waiting())
            self._suspended_calls += 1
            try:
                await admitted
            finally:
                self._suspended_calls -= 1
        if not self._created:
            self._runtime.loop.call_soon(self._end_iteration)
        self._created += 1

    def _end_iteration(self) -> None:
        self._created = 0

    def close(self, error: NetworkError) -> None:
        """Raise ``error`` in the publications that are waiting."""
        if self._task is not None:
            self._task.cancel()
        self._wake_oldest(len(self._waiting), error)

    async def _admit_waiting(self) -> None:
        try:
            while self._waiting:
                # Unsent messages can neither be acknowledged, nor can their topics be evicted.
                self._publisher.flush()
                # Only the groups that are waiting now fail if no room is found. Later ones get an attempt of their own,
                # with the full timeout.
                group_count = len(self._waiting)
                await self._make_room()
                if self._free_slots > 0:
                    self._wake_oldest(min(self._free_slots, TOPICS_PER_ITERATION))
                else:
                    reason = (
                        f"a node can publish to at most {self._max_topics} groups that have subscribers or retained "
                        "messages: reuse group names, or use names with fewer tokens"
                    )
                    self._wake_oldest(group_count, UsageError(reason))
                # Let the admitted publications create their topics.
                await asyncio.sleep(0)
        finally:
            self._task = None

    def _wake_oldest(self, group_count: int, error: NetworkError | None = None) -> None:
        """Resume the publications of the groups that have waited longest, or raise ``error`` in them."""
        for group in list(islice(self._waiting, group_count)):
            for admitted in self._waiting.pop(group):
                if admitted.cancelled():
                    continue
                if error is None:
                    admitted.set_result(None)
                else:
                    admitted.set_exception(type(error)(*error.args))

    async def _make_room(self) -> None:
        """Evict idle topics if there are too many. If no slot becomes free, keep trying for ``ROOM_TIMEOUT_S``."""
        if self._free_slots > 0 and not self._publisher.is_crowded:
            return
        self._publisher.forget_idle()
        if self._free_slots <= 0 and self.release_topics is not None:
            await self.release_topics()
            self._publisher.forget_idle()
        until = self._runtime.clock() + ROOM_TIMEOUT_S
        while self._free_slots <= 0 and self._runtime.clock() < until:
            # A topic cannot be evicted while its messages are unacknowledged.
            await asyncio.sleep(ROOM_INTERVAL_S)
            self._publisher.forget_idle()
