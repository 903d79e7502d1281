"""Lists, observes, publishes to and subscribes to topics, on behalf of gateway clients and ``zmesh`` commands."""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from typing import Any, Final

import msgspec
from msgspec import Struct

from zmesh import Agent, AgentMessage, AgentNetwork, LossCause, MissedMessages, NetworkError, Overflow, Receipt
from zmesh.base.model import Encoding, MessagePriority
from zmesh.base.wildcards import WildcardIndex, is_pattern, overlaps
from zmesh.errors import HandledElsewhere, JournalError, UsageError
from zmesh.frontend.authorization import WATCH, ClientRights
from zmesh.frontend.durable_groups import DurableGroupSummary, list_durable_groups
from zmesh.frontend.events import BufferedMessage, BurstPool, EventBuffer
from zmesh.frontend.summaries import summarize_stored
from zmesh.messaging.protocol.control_codec import ReportedPublisher
from zmesh.messaging.validation import checked_last
from zmesh.node.network import node_of
from zmesh.security import Unreached
from zmesh.topics import local
from zmesh.topics.backend import PLAIN, PackedEvent, PublishBatch, PublishOptions, SubscribeOptions

PUBLISH: Final = "publish to"
# A ``ClientFeed`` remembers at most this many unconfirmed events. Recording more as lost would evict most other entries
# of the loss log.
MAX_UNCONFIRMED: Final = 5000
UNCONFIRMED_S: Final = 60.0  # A client that never confirms events is assumed to read each within this time.


class TopicSource(Struct, frozen=True):
    """A node that publishes to a topic. ``agents`` names its recent publishers, omitting agents that have closed."""

    node_id: str
    agents: list[str]
    messages: int
    messages_per_s: float
    bytes_per_s: float
    idle_s: float


class TopicConsumer(Struct, frozen=True):
    """An agent that subscribes to a topic. ``mode`` is "all", "newest", "queue" or "observer"."""

    node_id: str
    agent_id: int
    name: str
    pattern: str
    mode: str
    queue: str
    waiting: int
    is_slow: bool


class RetainedSummary(Struct, frozen=True):
    """A retained value. ``from_node`` has published it, and may have ended since."""

    key: str
    from_node: str
    time_ms: int
    summary: str


class TopicSummary(Struct):
    """A topic's traffic, publishers and subscribers. ``topic`` can also be a wildcard that matches no topic yet."""

    topic: str
    messages_per_s: float = 0.0
    bytes_per_s: float = 0.0
    publishers: list[TopicSource] = []
    subscribers: list[TopicConsumer] = []
    durable_groups: list[DurableGroupSummary] = []
    # The number of retained values in the mesh. Only a topic that was asked for by name lists up to 200 of them.
    retained: int = 0
    retained_values: list[RetainedSummary] = []


class TopicListing(Struct, frozen=True):
    """The mesh's topics. The nodes in ``unreached`` did not answer, so their agents may be missing from the list."""

    topics: list[TopicSummary]
    unreached: list[Unreached]


async def list_topics(rights: ClientRights, pattern: str, timeout_s: float) -> TopicListing:
    """List the topics that match ``pattern``. Omit topics that the client is not allowed to subscribe to.

    Raises ``UsageError`` if the pattern is invalid.
    """
    node = node_of(rights.network)
    (entries, unreached), stored = await asyncio.gather(
        node.topic_list.collect(pattern, timeout_s), node.retained.listing(pattern, timeout_s)
    )
    named = {each.node_id for each in unreached}
    unreached += [each for each in stored.unreached if each.node_id not in named]
    topics = {
        name: TopicSummary(name, retained=count) for name, count in stored.counts.items() if rights.may(WATCH, name)
    }
    if pattern in topics:
        topics[pattern].retained_values = [
            RetainedSummary(
                value.key, value.node_id, value.published_at_ms, summarize_stored(value.payload, value.encoding)
            )
            for value in stored.values
        ]
    consumers: list[TopicConsumer] = []
    # Each pair is a topic and a node that lags behind one of its publishers.
    slow_links: set[tuple[str, str]] = set()
    for node_id, reported in entries.items():
        for entry in reported:
            if not rights.may(WATCH, entry.group):
                continue
            if isinstance(entry, ReportedPublisher):
                topic = topics.setdefault(entry.group, TopicSummary(entry.group))
                _add_publisher(rights.network, topic, node_id, entry)
                slow_links.update((entry.group, slow) for slow in entry.slow_nodes)
            else:
                consumer = TopicConsumer(
                    node_id=node_id,
                    agent_id=entry.agent_id,
                    name=agent_name(rights.network, entry.agent_id),
                    pattern=entry.group,
                    mode=entry.mode,
                    queue=entry.queue,
                    waiting=entry.waiting,
                    is_slow=entry.is_slow,
                )
                consumers.append(consumer)
    _add_subscribers(topics, consumers, pattern)
    for name, node_id in slow_links:
        _mark_slow_node(topics[name], node_id)
    return TopicListing([topics[name] for name in sorted(topics)], unreached)


async def add_durable_groups(rights: ClientRights, listing: TopicListing, pattern: str, timeout_s: float) -> None:
    """Add each durable group to the matching topics of a listing. If none matches, add an entry for its pattern."""
    groups = await list_durable_groups(rights.network, timeout_s)
    groups = [group for group in groups if overlaps(pattern, group.pattern) and rights.may(WATCH, group.pattern)]
    index: WildcardIndex[DurableGroupSummary] = WildcardIndex()
    for group in groups:
        index.add(group.pattern, group)
    for topic in listing.topics:
        topic.durable_groups = index.match(topic.topic)
    listed = {group for topic in listing.topics for group in topic.durable_groups}
    for name in sorted({group.pattern for group in groups if group not in listed}):
        listing.topics.append(TopicSummary(name, durable_groups=list(index.patterns[name])))


def _add_publisher(network: AgentNetwork, topic: TopicSummary, node_id: str, reported: ReportedPublisher) -> None:
    """Add a publishing node and its traffic to a topic."""
    names = [agent_name(network, agent_id) for agent_id in reported.agents]
    if reported.has_clients:
        names.append("attached clients")
    topic.publishers.append(
        TopicSource(node_id, names, reported.messages, reported.messages_per_s, reported.bytes_per_s, reported.idle_s)
    )
    topic.messages_per_s += reported.messages_per_s
    topic.bytes_per_s += reported.bytes_per_s


def _add_subscribers(topics: dict[str, TopicSummary], consumers: Sequence[TopicConsumer], pattern: str) -> None:
    """Add each subscriber to the matching entries of ``topics``. If none matches, add an entry for its pattern."""
    index: WildcardIndex[TopicConsumer] = WildcardIndex()
    for consumer in consumers:
        index.add(consumer.pattern, consumer)
        # A topic without publishers is listed too, if the subscriber or the query names it without a wildcard.
        name = pattern if is_pattern(consumer.pattern) else consumer.pattern
        if not is_pattern(name):
            topics.setdefault(name, TopicSummary(name))
    for topic in topics.values():
        topic.subscribers = index.match(topic.topic)
    listed = {consumer for topic in topics.values() for consumer in topic.subscribers}
    for consumer in consumers:
        if consumer not in listed:
            topics.setdefault(consumer.pattern, TopicSummary(consumer.pattern)).subscribers.append(consumer)


def _mark_slow_node(topic: TopicSummary, node_id: str) -> None:
    """Mark the subscribers on ``node_id`` as slow, because a publisher has reported that the node is lagging.

    If one of these subscribers is already marked, assume that it causes the lag, and leave the others unmarked.
    """
    affected = [consumer for consumer in topic.subscribers if consumer.node_id == node_id and consumer.mode == "all"]
    if not any(consumer.is_slow for consumer in affected):
        topic.subscribers = [
            msgspec.structs.replace(consumer, is_slow=True) if consumer in affected else consumer
            for consumer in topic.subscribers
        ]


def agent_name(network: AgentNetwork, agent_id: int) -> str:
    """The name by which users know a publisher or a subscriber."""
    agent = network.registry.agent(agent_id)
    names = (agent.metadata.get("name"), agent.metadata.get("token"), *agent.capabilities) if agent else ()
    return next(filter(None, names), network.registry.agent_names.of(agent_id))


async def prepare_publish(rights: ClientRights, topic: str) -> None:
    """Check the right to publish, and give the workers of a starting node time to subscribe. Raises ``Refused``."""
    rights.check(PUBLISH, topic)
    await node_of(rights.network).initial_sync.wait_for_subscribers()


async def publish_payload(
    network: AgentNetwork,
    agent: Agent,
    topic: str,
    payload: bytes,
    encoding: Encoding,
    key: str = "",
    options: PublishOptions = PLAIN,
    priority: MessagePriority = MessagePriority.NORMAL,
) -> Receipt:
    """Publish as ``Topic.publish`` does, but from a client's agent. Raises ``NetworkError``."""
    if options.retain and not payload:  # The store would take it for a cleared value.
        raise UsageError("an empty payload cannot be retained: publish a value, or clear the retained one")
    batch = PublishBatch(topic, [PackedEvent(payload, key)], options)
    return await local.publish(node_of(network), agent, batch, encoding, priority)


async def clear_retained(rights: ClientRights, topic: str, key: str) -> None:
    """Remove a retained value, if the client may publish to its topic. Raises ``Refused`` or ``UsageError``."""
    await prepare_publish(rights, topic)
    await rights.network.topic(topic).clear_retained(key=key)


def subscriber_id(network: AgentNetwork, options: SubscribeOptions) -> int | None:
    """The id for the agent of a durable subscription, or None for others. Raises ``JournalError`` or ``UsageError``."""
    if options.durable and network.config.client:
        raise JournalError("a durable subscription needs a node that stores data: start zmesh-node on this machine")
    return local.queue_member_id(node_of(network), options.checked()) if options.durable else None


async def join_topic(network: AgentNetwork, agent: Agent, options: SubscribeOptions) -> None:
    """Subscribe a client's agent. A durable subscription needs an agent of its own, with a ``subscriber_id``."""
    join = local.join if options.durable else local.add_topic
    await join(node_of(network), agent, options)


def name_subscriber(network: AgentNetwork, agent: Agent, options: SubscribeOptions) -> None:
    """Name an agent that exists only for one subscription of a client."""
    node_of(network).agent_manager.set_name(agent, f"subscriber of {options.topic!r}")


def is_event(message: AgentMessage, topic: str) -> bool:
    """Whether a message that has reached a subscription's agent is an event of a topic.

    Returns False for a broadcast, which every agent receives. Raises ``HandledElsewhere`` for a direct message.
    ``topic`` is used only in the text of that error.
    """
    if message.group is None and message.to_agent is not None:
        raise HandledElsewhere(f"this agent only subscribes to {topic!r}: publish the message there")
    return message.group is not None


class ClientFeed:
    """The agent and the buffer of a subscription that lasts as long as its client's connection.

    If the client sends no acknowledgements, a durable event counts as handled once it is sent. The feed remembers such
    events until the client confirms them, and records the rest as possibly lost when the subscription ends.
    """

    def __init__(
        self,
        rights: ClientRights,
        overflow: Overflow,
        numbers: Iterator[int],
        pool: BurstPool,
        *,
        sorts_by_priority: bool = False,
    ) -> None:
        # The buffer numbers its messages from ``numbers``, which all feeds of one client share. When it is full, it
        # borrows memory from ``pool``, which all clients share.
        self.buffer = EventBuffer(overflow, numbers, pool, sorts_by_priority=sorts_by_priority)
        self.agent_id: int | None = None  # This is set while the agent is open.
        self.is_away = False
        self._rights = rights
        self._clock = asyncio.get_running_loop().time
        # Each entry is the time at which a durable event was sent, and its message id.
        self._unconfirmed: deque[tuple[float, str]] = deque(maxlen=MAX_UNCONFIRMED)
        self._has_confirmed = False

    @contextlib.asynccontextmanager
    async def subscribed(
        self,
        options: SubscribeOptions,
        handler: Callable[[AgentMessage], Any],
        metadata: dict[str, str],
        concurrency: int | None = None,
    ) -> AsyncIterator[None]:
        """Register the subscription's agent, and subscribe it. ``handler`` must pass its messages to ``buffer``."""
        network = self._rights.network
        agent_id = subscriber_id(network, options)
        agent = await network.register_agent(agent_id, handler=handler, metadata=metadata, concurrency=concurrency)
        self.agent_id = agent.agent_id
        try:
            name_subscriber(network, agent, options)
            agent.on_missed(lambda missed: self.buffer.miss(missed.count))
            await join_topic(network, agent, options)
            yield
        finally:
            self.agent_id = None
            self.buffer.close()
            with contextlib.suppress(NetworkError):  # The network may have been left.
                self._record_unconfirmed(agent)
                await agent.close()

    def set_away(self, *, is_away: bool) -> None:
        """While ``is_away`` is true, publishers prefer the other members of this client's queue group."""
        if self.agent_id is not None and is_away != self.is_away and self._rights.network.is_joined:
            self.is_away = is_away
            manager = node_of(self._rights.network).agent_manager
            manager.health.set_leaving(self.agent_id, is_on=is_away)
            manager.announce(self.agent_id)

    def mark_sent(self, entry: BufferedMessage) -> None:
        """Count a message as handled because it has been sent."""
        # An entry has an ``outcome`` if the agent's handler is waiting for the client to take it.
        if entry.outcome is not None and entry.message.is_durable:
            self._unconfirmed.append((self._clock(), entry.message.message_id))
        self.buffer.end(entry)

    def confirm(self) -> None:
        """Record that the client has read all events that were sent to it."""
        self._has_confirmed = True
        self._unconfirmed.clear()

    def _record_unconfirmed(self, agent: Agent) -> None:
        # If the client has ever confirmed, every unconfirmed event is in doubt. Otherwise, only the recent ones are.
        since = self._clock() - UNCONFIRMED_S
        ids = [message_id for sent_at, message_id in self._unconfirmed if self._has_confirmed or sent_at >= since]
        if ids:
            detail = f"the gateway's client {self._rights.name!r} disconnected, and may not have read this event"
            losses = node_of(self._rights.network).plane.runtime.losses
            remedy = 'to lose none, subscribe over the WebSocket, or over ZeroMQ with "ack": true'
            losses.record(
                LossCause.AGENT_CLOSED, "", 0, len(ids), detail=detail, to_agent=agent.agent_id, ids=ids, remedy=remedy
            )


@contextlib.asynccontextmanager
async def observing(
    network: AgentNetwork,
    agent: Agent,
    groups: Sequence[str],
    *,
    last: int = 0,
    last_values: bool = False,
    with_stored: bool = False,
    keeps_durable: bool = False,
) -> AsyncIterator[AsyncIterator[AgentMessage | MissedMessages]]:
    """Subscribe ``agent`` to ``groups`` as an observer, and yield an iterator of its messages.

    An observer that falls behind skips messages instead of slowing the publishers. The iterator reports each gap as
    ``MissedMessages``. With ``keeps_durable=True``, durable messages are never skipped.

    ``last=N`` begins with the newest N retained messages, and ``last_values=True`` with all of them. With
    ``with_stored``, the values in the mesh's store are added to the newest N in the publishers' memory.

    The agent must not have a handler. It stays subscribed until it closes. Raises ``Refused`` or ``UsageError``.
    """
    node = node_of(network)
    manager = node.agent_manager
    # With ``last_values``, a merger adds the stored values to the live events, and drops outdated or repeated ones.
    # Only the subscribing must happen inside ``following``. The merger keeps working after that block.
    merger = None
    async with contextlib.AsyncExitStack() as stack:
        if last_values or with_stored:
            following = node.retained.following(agent.agent_id, groups, is_observer=True)
            merger = await stack.enter_async_context(following)
        observer = await manager.groups.memberships.observe(agent.agent_id, groups, checked_last(last, last_values))
    agent.on_missed(observer.add_missed)
    reading = node.plane.runtime.tasks.spawn(observer.read_mailbox(agent, keeps_durable=keeps_durable))
    try:
        for group in groups:
            await manager.recipients.reporter.announce_membership(agent, group, None, is_present=True)
        yield observer.read() if merger is None else merger.filter_observed(observer.read())
    finally:
        reading.cancel()
