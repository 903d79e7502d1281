"""``BlockingTopic`` and ``BlockingSubscription``, which wait for the coroutines of their async counterparts."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, Generic, Self, TypeVar

from zmesh.base.public import exported_from
from zmesh.client.sender import ReplyStream, RequestSender, run_blocking
from zmesh.client.topics.publishing import Burst, Bursts, ClientPublisher, subscribe_request
from zmesh.client.topics.subscribing import ReattachingStream
from zmesh.node.clients.messages import Request, decode
from zmesh.topics.backend import BatchStream, EventBatch, PublishOptions, SubscribeOptions
from zmesh.topics.topic import Event, Subscription, Topic

T = TypeVar("T")


@exported_from("zmesh")
class BlockingTopic(Generic[T]):
    """A named stream of typed events, which ``BlockingClient.topic`` returns. All threads can share it.

        mesh.topic("sensors.hall", Reading).publish(Reading(21.5))

        with mesh.topic("sensors.*", Reading).subscribe() as events:
            for event in events:
                print(event.topic, event.value.celsius)

    Topics need no declaration, and this object holds no resources. In the byte-level API, a topic is called a group.
    """

    def __init__(self, topic: Topic[T]) -> None:
        self.name = topic.name
        """The topic's name, or a pattern with wildcards."""
        self._topic = topic

    def publish(
        self,
        value: T,
        *,
        key: str = "",
        retain: bool = False,
        ttl_s: float | None = None,
        durable: bool = False,
        sealed: bool = False,
    ) -> None:
        """Send a value to every subscriber of the topic, and to one member of each queue group.

        This waits if subscribers fall behind, or while the client's node restarts. The program may exit afterwards.

        Args:
            value: A value of the topic's type.
            key: What the value is about. Retained values and ``newest=True`` keep the last value of each key.
            retain: Keep the value in the mesh for subscribers with ``last_values=True``, until a newer one replaces it.
                The node then also retains the topic's later values.
            ttl_s: With ``retain``, how long to keep this value. By default, it never expires.
            durable: Store the event on disk before returning, and deliver it until it is handled. The limit is 1 MiB.
            sealed: Encrypt the event end to end for the nodes that subscribe now.

        Raises:
            UsageError: The value has the wrong type, or the topic's name has a wildcard.
            Refused: The mesh's policy does not allow publishing to the topic.
            UnknownAgent: The event is durable, and the topic has no subscriber.
            JournalError: The event is durable, and the machine has no ``zmesh-node`` or no disk space.
            MessageTooLarge: The serialized value exceeds ``max_message_bytes``.
        """
        run_blocking(self._topic.publish(value, key=key, retain=retain, ttl_s=ttl_s, durable=durable, sealed=sealed))

    def clear_retained(self, *, key: str = "") -> None:
        """Remove the retained value of a key, whichever machine has published it. Subscribers get no event for this.

        Args:
            key: The key that the value was published with.

        Raises:
            UsageError: The topic's name has a wildcard.
            Refused: The mesh's policy does not allow publishing to the topic.
        """
        run_blocking(self._topic.clear_retained(key=key))

    def flush(self) -> None:
        """Wait until the node has every event that this client has published to the topic.

        A client sends a burst of events in the background. Closing the client and a normal exit both wait for that, so
        a program needs this only before ``os._exit``, or before an action that must not overtake the events.

        Raises:
            NetworkError: Events of a burst could not be published, for example because the policy has changed.
        """
        run_blocking(self._topic.flush())

    def subscribe(
        self, *, queue: str | None = None, newest: bool = False, last_values: bool = False, durable: bool = False
    ) -> BlockingSubscription[T]:
        """Receive the topic's events: ``with topic.subscribe() as events``.

        Args:
            queue: The name of a queue group. Each event goes to only one of the subscribers with this name.
            newest: Skip to the newest event of each topic and key. Publishers never wait for this subscriber.
            last_values: Receive the retained values first.
            durable: Keep durable events for the ``queue`` while none of its subscribers is running.

        Returns:
            A subscription that has already begun.

        Raises:
            UsageError: The options cannot be combined, or the name has MQTT's wildcards.
            Refused: The mesh's policy does not allow subscribing to the topic.
        """
        subscription = self._topic.subscribe(queue=queue, newest=newest, last_values=last_values, durable=durable)
        return BlockingSubscription(run_blocking(subscription.__aenter__()))

    def __repr__(self) -> str:
        return repr(self._topic).replace("Topic", "BlockingTopic", 1)


@exported_from("zmesh")
class BlockingSubscription(Generic[T]):
    """The events of a topic, which ``BlockingTopic.subscribe`` returns. One thread at a time can read it.

        with topic.subscribe() as events:
            for event in events:
                ...

    A durable event is acknowledged when the next event is requested, or when the block ends without an exception.
    If the node restarts, the subscription resumes, and the next event has ``after_gap`` set.
    """

    def __init__(self, subscription: Subscription[T]) -> None:
        self._subscription = subscription

    @property
    def missed(self) -> int:
        """How many events were dropped while this subscriber was slow or cut off, not counting losses in a restart."""
        return self._subscription.missed

    @property
    def undecodable(self) -> int:
        """How many events were skipped because they did not have the topic's type. Durable ones are dead letters."""
        return self._subscription.undecodable

    def receive(self, timeout_s: float | None = None) -> Event[T]:
        """Wait for the next event. A timeout or Ctrl-C leaves the subscription open.

        Args:
            timeout_s: How long to wait, or None for no limit.

        Raises:
            RequestTimeout: No event arrived in time.
            Refused: The mesh's policy does not allow subscribing to the topic.
            UsageError: The subscription or its client is closed.
        """
        return run_blocking(self._subscription.receive(timeout_s))

    def close(self) -> None:
        """Unsubscribe, without acknowledging the last durable event. A loop in another thread ends."""
        run_blocking(self._subscription.close())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        run_blocking(self._subscription.__aexit__(error_type))

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event[T]:
        try:
            return run_blocking(self._subscription.__anext__())
        except StopAsyncIteration:
            raise StopIteration from None


class BlockingClientTopics(ClientPublisher):
    """The ``TopicBackend`` of a ``BlockingClient``."""

    def __init__(self, sender: RequestSender, bursts: Bursts, background_limit: Callable[[], int]) -> None:
        """``background_limit`` returns the size limit of requests from another thread, or 0 if there can be none."""
        super().__init__(sender, bursts)
        self._background_limit = background_limit

    def topic(self, name: str, kind: object) -> BlockingTopic[Any]:
        return BlockingTopic(Topic(self, name, kind))

    def _start_burst(self, topic: str, options: PublishOptions) -> None:
        max_message_bytes = self._background_limit()
        if max_message_bytes:
            self._bursts.start(topic, options, self._sender, max_message_bytes)

    async def _wait(self, burst: Burst) -> Exception | None:
        return burst.done.result()

    def subscribe(self, options: SubscribeOptions) -> ReattachingStream:
        return ReattachingStream(subscribe_request(options), self._open_stream, self._sender.try_attach)

    def _open_stream(self, request: Request) -> BlockingBatchStream:
        return BlockingBatchStream(self._sender.open(request))


class BlockingBatchStream(BatchStream):
    """Decodes the items of a subscription's request."""

    def __init__(self, items: ReplyStream) -> None:
        self._items = items

    def clock(self) -> float:
        return time.monotonic()

    async def receive(self, timeout_s: float | None) -> EventBatch | None:
        item = await self._items.receive(timeout_s)
        return None if item is None else decode(item, type=EventBatch)

    async def aclose(self) -> None:
        await self._items.aclose()
