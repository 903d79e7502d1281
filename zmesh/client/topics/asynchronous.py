"""``AsyncClientTopics``: the ``TopicBackend`` of an ``AsyncClient``."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING

from msgspec.structs import replace

from zmesh.base.lazy import load_cached
from zmesh.client.async_channels import AttachedChannel, Dispatcher
from zmesh.client.blocking import BlockingClient
from zmesh.client.sender import BlockingSender
from zmesh.client.topics.bursts import Bursts
from zmesh.client.topics.publishing import ClientPublisher, subscribe_request
from zmesh.client.topics.subscribing import ReattachingStream
from zmesh.node.clients.local_nodes import LocalNodes
from zmesh.node.clients.messages import Request, decode
from zmesh.topics.backend import EventBatch, PublishOptions, SubscribeOptions
from zmesh.topics.reader import AsyncBatchStream

if TYPE_CHECKING:
    from zmesh.client.topics.burst import Burst


class AsyncClientTopics(ClientPublisher):
    """Publishes and subscribes over the connection of an ``AsyncClient``.

    A burst, which is a rapid series of events, is sent by a background thread instead (see ``burst.py``). A thread
    cannot use the async connection, so these threads share one ``BlockingClient``.
    """

    def __init__(self, dispatcher: Dispatcher, bursts: Bursts | None = None, *, batch: bool = False) -> None:
        super().__init__(dispatcher, bursts or Bursts(), batch=batch)
        self._dispatcher = dispatcher
        self._burst_client: BlockingClient | None = None
        self._batch_backend: AsyncClientTopics | None = None

    def with_batch(self) -> AsyncClientTopics:
        """Return the backend of this client's topics with ``batch=True``."""
        if self._batch_backend is None:
            self._batch_backend = AsyncClientTopics(self._dispatcher, self._bursts, batch=True)
        return self._batch_backend

    async def publish(self, topic: str, payload: bytes, key: str, options: PublishOptions) -> None:
        """Publish an event.

        If the caller is a subscriber of the topic or a member of a queue group, the request names that subscriber. The
        node can then see whether the publisher would be waiting for itself.
        """
        # The caller can be a served subscriber only if this process has a node. Other processes skip the import, which
        # ``load_cached`` does on first use.
        if LocalNodes.exist and not options.durable:
            subscriber = load_cached("zmesh.topics.local").current_subscriber_of(topic)
            if subscriber is not None:
                agent_id, waiting = subscriber
                with waiting:
                    await super().publish(topic, payload, key, replace(options, reader=agent_id))
                return
        await super().publish(topic, payload, key, options)

    def _start_burst(self) -> None:
        # Bursts are only for a connection to the machine's node. Otherwise, the client runs its own node on this loop.
        if isinstance(self._dispatcher.channel, AttachedChannel):
            config = self._dispatcher.config
            self._burst_client = self._burst_client or BlockingClient(config)
            self._bursts.start(BlockingSender(self._burst_client), config.max_message_bytes)

    async def _wait(self, burst: Burst, topic: str | None) -> None:
        loop = asyncio.get_running_loop()
        is_sent = asyncio.Event()

        def wake() -> None:
            with suppress(RuntimeError):  # The loop has closed.
                loop.call_soon_threadsafe(is_sent.set)

        burst.call_when_sent(topic, wake)
        await is_sent.wait()

    async def close(self) -> None:
        """Send all remaining events. The shared blocking client closes itself once no burst refers to it."""
        self._burst_client = None
        if self._batch_backend is not None:
            await self._batch_backend.close()
        await self.flush_all()

    def subscribe(self, options: SubscribeOptions) -> ReattachingStream:
        return ReattachingStream(subscribe_request(options), self._open_stream, self._sender.try_attach, self._bursts)

    def _open_stream(self, request: Request) -> AsyncBatchStream:
        return AsyncBatchStream(self._batches(request))

    async def _batches(self, request: Request) -> AsyncGenerator[EventBatch]:
        await self._before_subscribing()
        async with aclosing(self._dispatcher.items(request)) as items:
            async for item in items:
                yield decode(item, type=EventBatch)
