"""``TopicOperations``: publishes and subscribes for clients. The node does not decode their values."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final

from msgspec.msgpack import Decoder

from zmesh.errors import NetworkError
from zmesh.node.clients.messages import Failure, Op, Request, decode, encode
from zmesh.node_interface import NodeReference
from zmesh.topics.backend import EventRejection, PublishBatch, SubscribeOptions
from zmesh.topics.local import LocalTopics

_BATCHES: Final = Decoder(list[PublishBatch])


class TopicOperations:
    """Carries out the requests of clients whose operation begins with ``topic.``.

    It implements ``Area`` (``operations.py``), the interface for one part of the client API, which dictates the unused
    parameters.
    """

    def __init__(self, _network: object, reference: NodeReference) -> None:
        self._topics = LocalTopics(reference)

    async def perform(self, request: Request, _on_progress: object) -> bytes:
        """Carry out a request that has a single reply, and return that reply."""
        if request.op is Op.TOPIC_PUBLISH_MANY:
            return await self._publish_many(_BATCHES.decode(request.payload))
        if request.op is Op.TOPIC_REJECT:
            # The client could not handle a durable event.
            await self._topics.reject(decode(request.payload, type=EventRejection))
        elif request.op is Op.TOPIC_PROGRESS:
            # The subscriber with this agent id is still working, and must not count as stalled.
            self._topics.record_progress(decode(request.payload, type=int))
        else:
            # The remaining operation publishes one batch.
            batch = decode(request.payload, type=PublishBatch)
            # Several events first try to share one frame, which leaves when the event loop next runs. A single event
            # gains nothing from that. Any events that were not appended remain in ``batch``.
            is_appended = len(batch.events) != 1 and self._topics.append_to_frame(batch)
            if not is_appended:
                await self._topics.publish_batch(batch)
        return b""

    async def _publish_many(self, batches: list[PublishBatch]) -> bytes:
        """Publish several batches, each of which is authorized separately and can fail without affecting the others.

        Returns the encoded list of ``(index, Failure)`` for the batches that failed, or empty bytes if none did.
        """
        failures = []
        for index, batch in enumerate(batches):
            try:
                is_appended = self._topics.append_to_frame(batch)
                if not is_appended:
                    await self._topics.publish_batch(batch)
            except NetworkError as error:
                failures.append((index, Failure.of(error)))
        return encode(failures) if failures else b""

    async def items(self, request: Request, _on_progress: object) -> AsyncGenerator[bytes]:
        """Subscribe to a topic, and yield encoded batches of events until the client cancels or disconnects."""
        options = decode(request.payload, type=SubscribeOptions).checked()
        async with aclosing(self._topics.batches(options)) as batches:
            async for batch in batches:
                yield encode(batch)
