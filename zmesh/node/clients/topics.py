"""``TopicOperations``: publishes and subscribes for clients. The node does not decode their values."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing

from zmesh.node.clients.messages import Op, Request, decode, encode
from zmesh.node_interface import NodeReference
from zmesh.topics.backend import EventRejection, PublishBatch, SubscribeOptions
from zmesh.topics.local import LocalTopics


class TopicOperations:
    """The ``Area`` of the operations that begin with ``topic.``."""

    def __init__(self, _network: object, reference: NodeReference) -> None:
        self._topics = LocalTopics(reference)

    async def perform(self, request: Request, _on_progress: object) -> bytes:
        if request.op is Op.TOPIC_REJECT:
            await self._topics.reject(decode(request.payload, type=EventRejection))
        elif request.op is Op.TOPIC_PROGRESS:
            self._topics.record_progress(decode(request.payload, type=int))
        else:
            await self._topics.publish_batch(decode(request.payload, type=PublishBatch))
        return b""

    async def items(self, request: Request, _on_progress: object) -> AsyncGenerator[bytes]:
        async with aclosing(self._topics.batches(decode(request.payload, type=SubscribeOptions).checked())) as batches:
            async for batch in batches:
                yield encode(batch)
