"""``TopicOperations``: publishes and subscribes for clients. The node does not decode their values."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from itertools import groupby
from operator import attrgetter
from typing import Final

from msgspec.msgpack import Decoder

from zmesh.errors import NetworkError
from zmesh.node.clients.messages import BatchProgress, Failure, Op, Request, decode, encode
from zmesh.node_interface import NodeReference
from zmesh.topics.backend import BurstEvent, EventRejection, PackedEvent, PublishBatch, SubscribeOptions
from zmesh.topics.local import LocalTopics

# A topic that needs longer than this to publish its part of a batch is reported as waiting. The client's next batch can
# be delayed by this time.
WAITING_AFTER_S: Final = 0.002
_EVENTS: Final = Decoder(list[BurstEvent])
_HAS_POLICY: Final = encode(True)


class TopicOperations:
    """Carries out the requests of clients whose operation begins with ``topic.``.

    It implements ``Area`` (``operations.py``), the interface for one part of the client API, which dictates the unused
    parameters.
    """

    def __init__(self, _network: object, reference: NodeReference) -> None:
        self._topics = LocalTopics(reference)

    async def perform(self, request: Request, _on_progress: object) -> bytes:
        """Carry out a request that has a single reply, and return that reply."""
        if request.op is Op.TOPIC_REJECT:
            # The client could not handle a durable event.
            await self._topics.reject(decode(request.payload, type=EventRejection))
        elif request.op is Op.TOPIC_PROGRESS:
            # The subscriber with this agent id is still working, and must not count as stalled.
            self._topics.record_progress(decode(request.payload, type=int))
        else:
            result = _HAS_POLICY if self._topics.has_policy else b""
            await self._topics.publish_batch(decode(request.payload, type=PublishBatch))
            return result
        return b""

    def items(self, request: Request, _on_progress: object) -> AsyncGenerator[bytes]:
        if request.op is Op.TOPIC_PUBLISH_MANY:
            return self._publish_many(_EVENTS.decode(request.payload))
        return self._subscribe(decode(request.payload, type=SubscribeOptions).checked())

    async def _subscribe(self, options: SubscribeOptions) -> AsyncGenerator[bytes]:
        """Yield encoded batches of events until the client cancels or disconnects."""
        async with aclosing(self._topics.batches(options)) as batches:
            async for batch in batches:
                yield encode(batch)

    async def _publish_many(self, events: list[BurstEvent]) -> AsyncGenerator[bytes]:
        """Publish the events of several topics, each of which can wait or fail without affecting the others."""
        failures: dict[str, Failure] = {}
        waiting: dict[asyncio.Task[None], str] = {}
        loop = asyncio.get_running_loop()
        try:
            for topic, left in self._topics.append_to_frames(events).items():
                # Unsupervised: this generator collects or cancels each task.
                task = asyncio.Task(self._publish_topic(topic, left, failures), loop=loop, eager_start=True)
                if task.done():
                    task.result()
                else:
                    waiting[task] = topic
            if waiting:
                done, _ = await asyncio.wait(waiting, timeout=WAITING_AFTER_S)
                _collect(waiting, done)
            if waiting or failures:
                yield _report(BatchProgress(waiting=list(waiting.values())), failures)

            ended: asyncio.Queue[asyncio.Task[None]] = asyncio.Queue()
            for task in waiting:
                task.add_done_callback(ended.put_nowait)
            while waiting:
                done = {await ended.get(), *(ended.get_nowait() for _ in range(ended.qsize()))}
                yield _report(BatchProgress(finished=_collect(waiting, done)), failures)
        finally:
            for task in waiting:
                task.cancel()

    async def _publish_topic(self, topic: str, events: list[BurstEvent], failures: dict[str, Failure]) -> None:
        for options, run in groupby(events, attrgetter("options")):
            batch = PublishBatch(topic, [PackedEvent(event.payload, event.key) for event in run], options)
            try:
                await self._topics.publish_batch(batch)
            except NetworkError as error:
                failures.setdefault(topic, Failure.of(error))


def _collect(waiting: dict[asyncio.Task[None], str], done: set[asyncio.Task[None]]) -> list[str]:
    """Remove the tasks that are done, and return their topics. Raises a task's unexpected error."""
    for task in done:
        task.result()
    return [waiting.pop(task) for task in done]


def _report(progress: BatchProgress, failures: dict[str, Failure]) -> bytes:
    """Encode an item with the failures that have not been reported yet."""
    progress.failures = failures.copy()
    failures.clear()
    return encode(progress)
