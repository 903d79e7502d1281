"""The entry point of publish/subscribe, and the publisher's side of subscriptions.

``Groups.publish`` checks a message, and appends it to a topic. The topic (``topics.py``) sends the message, and
``subscriber.py`` receives it on the other nodes.

In a *small* mesh, of up to 32 members, every node subscribes to every publisher. A larger mesh is called *wide*. To
use fewer connections, a wide mesh forwards broadcasts along spanning trees (``broadcast_trees.py``), and a publisher
connects only to the nodes that subscribe to its groups (``interests``).
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from math import inf
from typing import Final, Protocol

from msgspec.structs import replace

from zmesh.base.incidents import IncidentKind
from zmesh.base.limits import ATTACHMENT_BYTES, GROUP_NAME_BYTES, INLINE_BYTES, LAST_CHUNK_BYTES
from zmesh.base.model import Encoding, MessagePriority, MessageState, MessageType, MissedMessages
from zmesh.base.process.timers import TimerGroup
from zmesh.base.records import MAX_QUEUES, NodeRecord
from zmesh.base.wildcards import is_pattern, mqtt_hint, name_error
from zmesh.errors import MessageTooLarge, NetworkError, UsageError
from zmesh.messaging.groups.broadcast_trees import BroadcastTrees
from zmesh.messaging.groups.conflating_publisher import MAX_SUBSCRIPTIONS, ConflatingPublisher
from zmesh.messaging.groups.conflating_subscriber import ConflatingSubscribers
from zmesh.messaging.groups.interests.announcement import PublisherAnnouncement
from zmesh.messaging.groups.interests.connections import PublisherConnections, max_unicast_bytes_of
from zmesh.messaging.groups.interests.history import FrameHistory
from zmesh.messaging.groups.interests.invitations import Invitations
from zmesh.messaging.groups.interests.new_queues import NewQueues
from zmesh.messaging.groups.local_members import (
    BROADCAST_TOPIC,
    CONFLATED,
    GROUP,
    PATTERN,
    LocalMembers,
    conflated_topic_of,
    group_of,
    topic_of,
)
from zmesh.messaging.groups.observer_feeds import ObserverFeeds
from zmesh.messaging.groups.observers import Observer, Observers
from zmesh.messaging.groups.queue_groups import QueuedDelivery, Queues
from zmesh.messaging.groups.retention import NEARLY_FULL, OnRetained, Retention, RetentionRules, report_retained_topics
from zmesh.messaging.groups.subscriber import Subscriptions
from zmesh.messaging.groups.topics import BroadcastTopic, PatternSubscribers, PublishedTopic, TopicFlusher, TopicParts
from zmesh.messaging.groups.unicast import LargeMessages, UnicastChannel
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.receipts import Receipt
from zmesh.messaging.links.status_reports import UNKNOWN, MessageIdParts, report_with
from zmesh.messaging.mailboxes.batches import Batch, NoCredit
from zmesh.messaging.outbox import BYTES, Label, ReceivedMessage
from zmesh.messaging.protocol.frames import (
    BroadcastOptions,
    MessageReport,
    TopicControl,
    TopicControlKind,
    TopicRecordGroup,
)
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.protocol.topic_codec import RetainedRequest, Withdrawal
from zmesh.messaging.protocol.topics import PAGE_BYTES, RECORD_BYTES, TAIL_WAIT, PastTopic
from zmesh.messaging.validation import (
    SendOptions,
    check_callback,
    checked_group,
    checked_group_name,
    checked_key,
    checked_payload,
    checked_queue,
    is_text,
)
from zmesh.registry.initial_sync import InitialSync
from zmesh.security.crypto.sealing import purpose_of_publication
from zmesh.security.policy.rules import EVERYONE, Act, subscription_act
from zmesh.transport.interfaces import BroadcastSigning, PeerAddress

logger = logging.getLogger("zmesh.publish")

# Joining or leaving a group waits this long for the peers to confirm.
GROUP_TIMEOUT_S: Final = 2.0
# A node can publish to this many groups at once. Each takes a few kB on this node and on every subscriber.
MAX_GROUPS: Final = 10_000
# A publisher that has reached ``MAX_GROUPS`` tries to evict unused groups at this interval.
ROOM_INTERVAL_S: Final = 0.1
# A publisher waits up to this long for its peers to subscribe, which allows for many round trips and handshakes.
SUBSCRIBE_TIMEOUT_S: Final = 2.0
# This longer timeout applies to a node's first publication if its peers have not subscribed in advance. They must first
# learn that the node publishes, and then connect to it.
FIRST_TIMEOUT_S: Final = 10.0
# During a node's first moments, joining a group waits until the node knows its peers, so that they can confirm.
STARTUP_WAIT_S: Final = 1.0
# A change of a record reaches all members of a wide mesh within a second, plus the time for which the membership
# protocol collects changes (docs/spec/06-membership.md, section 5). Both grow with slow heartbeats.
SPREAD_S: Final = 1.0
BATCH_S_PER_MEMBER: Final = 0.015
MAX_BATCH_S: Final = 3.0
# Publish/subscribe checks for expired timeouts at this interval. It is well below the shortest timeout, 0.2 s.
CHECK_INTERVAL_S: Final = 0.05
# A task that publishes in a tight loop yields to the event loop at this interval. Otherwise it would starve the
# background tasks, such as those that send large messages.
PAUSE_S: Final = 0.002
# ``Groups._pause`` yields to the event loop this many times. Reading a subscriber's request for messages and sending
# the reply takes several iterations of the loop.
PAUSE_TICKS: Final = 4
# At shutdown, a node waits this long for its remaining messages to reach observers such as ``zmesh listen``.
OBSERVERS_WAIT_S: Final = 1.0
# A message to a queue group reserves this many bytes for the group name and the ``key`` argument of ``publish``.
QUEUED_BYTES: Final = 512


class GroupMember(Protocol):
    """The part of an ``Agent`` that groups use."""

    agent_id: int
    # This maps a group name to the ``queue`` name that the agent gave when it joined the group.
    queues: dict[str, str]


class PublishedRecord(Protocol):
    """The part of ``OwnRecord`` that groups use. Each method changes this node's record, and tells the mesh."""

    def set_publishing(self) -> None: ...

    def set_subscriptions(self, groups: tuple[str, ...]) -> None: ...

    def set_publications(self, groups: tuple[str, ...]) -> None: ...


def check_sealable(group: str, *, has_queues: bool, older: Sequence[str]) -> None:
    """Raise ``UsageError`` if a message to a group cannot be sealed (encrypted end to end).

    ``older`` lists the subscribed nodes whose zmesh version is too old to decrypt it.
    """
    if has_queues:
        raise UsageError(
            f"cannot seal (end-to-end encrypt) messages to group {group!r}, because it has queue groups, whose "
            "messages may be redelivered to any member: use agent.send(Capability(...), sealed=True)"
        )
    if older:
        raise UsageError(
            f"node {older[0]} subscribes to group {group!r}, but runs an older version of zmesh that cannot decrypt "
            "sealed (end-to-end encrypted) messages: upgrade it"
        )


def _warn_unconfirmed(group: str | None, node_ids: Sequence[str], wait_s: float, consequence: str) -> None:
    if node_ids:
        text = "publish/subscribe group %r: the publisher on %s did not confirm the subscription within %g s; %s"
        logger.warning(text, group, ", ".join(dict.fromkeys(node_ids)), wait_s, consequence)


class Groups:
    """Publish/subscribe for one node: what its agents publish, and what they have joined.

    This is the facade of the package. Agents call ``publish``, ``join`` and ``leave``, and the node reports peers that
    come and go. ``Groups`` checks the arguments and the policy, and delegates the rest to ``Publisher``,
    ``Subscriptions``, ``PublisherConnections``, ``Queues`` and ``BroadcastTrees``.
    """

    def __init__(
        self,
        plane: DataPlane,
        signer: BroadcastSigning,
        queues: Queues,
        announce_agent: Callable[[int], None],
        record: PublishedRecord,
        peers: InitialSync,
    ) -> None:
        """Create the publish/subscribe components of a node.

        ``announce_agent(agent_id)`` tells the mesh which queue groups an agent has joined.
        """
        self._runtime = runtime = plane.runtime
        self._links = links = plane.links
        self._mailboxes = plane.mailboxes
        self._queues = queues
        self._announce_agent = announce_agent
        self._startup_peers = peers
        self._members = LocalMembers(runtime, plane.mailboxes)
        self.trees = BroadcastTrees(
            runtime, plane.dispatcher, links, self._members, signer, self._broadcasts_progressed
        )
        # These peers are dead or have left the mesh.
        self._away: dict[str, None] = {}
        self.unicast = unicast = UnicastChannel(runtime, links)
        self.publisher = Publisher(plane, self._members, unicast, self.trees, self._away, record)
        self._announcement = self.publisher.announcement
        self._history = self.publisher.history
        self._conflating_publisher = self.publisher.conflating_publisher
        self._conflating_subscribers = ConflatingSubscribers(
            runtime, plane.mailboxes, self._members, unicast, self._conflating_publisher
        )
        self._observers = Observers(plane, unicast)
        self.slow_consumers = self._members.slow_consumers
        self.subscriptions = Subscriptions(
            runtime,
            links,
            plane.mailboxes,
            self._members,
            self._conflating_subscribers,
            self._observers,
            unicast,
            self.trees.position_of,
        )
        self._connections = PublisherConnections(
            runtime, unicast, self.subscriptions, self._observers, self._away, record.set_subscriptions
        )
        self._new_queues = NewQueues(runtime, unicast, queues, self._connections)
        self._peers = self._connections.peers
        self._started_at = runtime.clock()
        self._pause_at = 0.0
        self._plain_bytes = min(INLINE_BYTES, runtime.max_message_bytes - QUEUED_BYTES)
        self._published = self.publisher.published
        self._retentions: RetentionRules[Retention] = RetentionRules()
        self._on_retained: dict[str, OnRetained] = {}
        # This maps an agent id to ``{group name: queue name}``, for the queue groups that the agent has joined.
        self._in_queues: dict[int, dict[str, str]] = {}
        self._is_wide = False
        # This becomes true once the node's first publication has finished waiting for the peers to subscribe.
        self._has_begun = False
        plane.dispatcher.register_topic_controls(self._receive_controls)
        runtime.timers.add(self.publisher.tick, CHECK_INTERVAL_S, TimerGroup.TOPICS)
        runtime.timers.add(self.subscriptions.tick, CHECK_INTERVAL_S, TimerGroup.TOPICS)
        plane.message_reports.topics.append(self._report_of)
        links.on_connected.append(self.subscriptions.reconnected)
        links.on_renewed += self.subscriptions.renew, self.trees.greet_again

    def start(self) -> None:
        self._started_at = self._runtime.clock()
        self.publisher.start()

    async def leave_mesh(self, timeout_s: float) -> None:
        """Send all pending messages, and wait up to ``timeout_s`` for the subscribers to receive them."""
        self.trees.leave()
        for topic in self._published.values():
            topic.flush()
        self._conflating_publisher.send_all()
        until = self._runtime.clock() + timeout_s
        # A subscription that began before the last message may still be on its way to this node.
        spread_at = min(until, self._history.last_frame_at + self._history.spread_s)
        # Polling is acceptable here, because it happens only at shutdown.
        while self._runtime.clock() < spread_at or self.publisher.is_inviting:
            if self._runtime.clock() >= until:
                break
            await asyncio.sleep(CHECK_INTERVAL_S)
        await self.publisher.observers.finish(min(timeout_s, OBSERVERS_WAIT_S))
        while self.publisher.is_sending and self._runtime.clock() < until:  # noqa: ASYNC110  # No event marks this.
            await asyncio.sleep(PAUSE_S)

    def close(self, error: NetworkError) -> None:
        """Close all subscriptions and topics. Tasks that are waiting for a receipt get ``error``."""
        self._connections.close()
        self.subscriptions.close()
        self._conflating_subscribers.close()
        self.publisher.close(error)

    # -- publishing ----------------------------------------------------------------------------------------------------

    def publish_at_once(
        self, from_agent: int, group: str | None, payload: bytes, encoding: Encoding = BYTES
    ) -> Receipt | None:
        """Publish a small message without waiting. Returns None if the caller must use ``publish`` instead.

        This is the hot path. It skips some checks if the same agent published the previous message of the unsent frame,
        because that message has already passed them.
        """
        topic = self._published.get(group)
        if topic is None or topic.budget <= 0 or type(payload) is not bytes or len(payload) > self._plain_bytes:
            return None
        if topic.sender != from_agent and (
            self._runtime.access.policy is not None
            or (self._announcement.awaited or not self._has_begun if group is None else self._queues.of(group))
        ):
            return None
        if (
            self._conflating_publisher.buffers
            and self._runtime.clock() >= self._pause_at
            and self._conflating_publisher.is_watched(group)
        ):
            return None
        return topic.append_plain(from_agent, payload, encoding)

    async def publish(
        self,
        from_agent: int,
        group: str | None,
        payload: bytes,
        options: SendOptions,
        key: str = "",
        fields: BroadcastOptions | None = None,
    ) -> Receipt:
        """Send a message to all agents in a group, except the sender.

        If ``group`` is None, broadcast to the whole mesh. ``fields`` are those of a ready-made message to broadcast.
        """
        runtime = self._runtime
        if type(payload) is not bytes or len(payload) > self._plain_bytes:
            payload = self._checked(group, payload)
        # Validate the key first, so that an invalid key does not create a topic.
        if key and not is_text(key, GROUP_NAME_BYTES):
            checked_key(key)
        if runtime.access.policy is not None:
            self._check_publish(from_agent, group)
            runtime.access.check_publish_unsealed(group)
        if not self._has_begun or (group is None and self._announcement.awaited):
            await self._wait_for_subscribers(is_broadcast=group is None)
        topic = self._published.get(group) or await self._open_topic(group)
        if topic.budget <= 0:
            await topic.wait_for_room(len(payload), options.priority)
            # Look the topic up again, because it may have been evicted during the wait.
            topic = self._published.get(group) or await self._open_topic(group)
        trace = runtime.tracing.event_headers(options.classes) if options.classes or runtime.tracing.is_on else None
        if fields is None:
            number = topic.append(from_agent, payload, key, options.priority, trace, options.encoding)
        else:
            number = topic.send_alone(from_agent, payload, key, fields, trace, encoding=options.encoding)
        receipt = Receipt(topic, number)
        if group is not None and self._queues.of(group):
            topic.sender = -1  # The next message must not take the fast path, which skips the queue groups.
            if queued := await self._queues.publish(from_agent, group, payload, key, options):
                receipt = Receipt(QueuedDelivery(topic, queued), number)
        if (self._conflating_publisher.buffers and self._conflating_publisher.is_watched(group)) or len(
            payload
        ) > ATTACHMENT_BYTES:
            await self._pause()
        return receipt

    def _checked(self, group: str | None, payload: bytes) -> bytes:
        """Validate a payload's type and size. Raises ``UsageError``, ``MessageTooLarge``."""
        max_bytes = self._runtime.max_message_bytes
        payload = checked_payload(payload, max(max_bytes, ATTACHMENT_BYTES))
        if group is None and len(payload) > ATTACHMENT_BYTES:
            raise MessageTooLarge(
                f"the payload has {len(payload)} bytes, but a broadcast can have at most {ATTACHMENT_BYTES}: publish "
                "large messages to a group (topic) instead"
            )
        if group is not None and len(payload) > max_bytes - QUEUED_BYTES and self._queues.of(group):
            room = max_bytes - len(group.encode()) - GROUP_NAME_BYTES - 2
            checked_payload(
                payload, room, "the limit for queue groups (max_message_bytes minus the group name and key)"
            )
        return payload

    async def _pause(self) -> None:
        """Yield to the event loop, at most every ``PAUSE_S``, so that background tasks can send messages.

        Without this, a program that awaits nothing but ``publish`` could starve those tasks.
        """
        if self._runtime.clock() >= self._pause_at:
            for _ in range(PAUSE_TICKS):
                await asyncio.sleep(0)
            self._pause_at = self._runtime.clock() + PAUSE_S

    async def _topic_to_read(self, from_agent: int, group: str) -> PublishedTopic:
        """Return a group's topic, once this node knows all its subscribers.

        A late subscriber cannot catch up on a sealed or durable message. In a wide mesh, this node therefore lists the
        group in its record, so that subscribers connect by themselves, and waits once for that to spread.
        """
        if self._runtime.access.policy is not None:
            self._check_publish(from_agent, group)
        await self._wait_for_subscribers(is_broadcast=False)
        topic = self._published.get(group) or await self._open_topic(group)
        if self._is_wide:
            wait_s = self._list(topic) + self._history.spread_s - self._runtime.clock()
            if wait_s > 0:
                await asyncio.sleep(wait_s)
        return self._published.get(group) or await self._open_topic(group)

    def _list(self, topic: PublishedTopic) -> float:
        """List a topic's group among the ``publications`` of this node's record. Returns since when it is listed."""
        if topic.listed_at is None:
            topic.listed_at = self._history.publications.add(topic.origin.group or "")
        return topic.listed_at

    async def readers(self, from_agent: int, group: str) -> list[str]:
        """Return the id of this node, followed by the ids of the peers that subscribe to a group.

        Raises ``Refused`` if the policy forbids ``from_agent`` to publish to the group.
        """
        return (await self._topic_to_read(from_agent, group)).readers()

    async def publish_to_earlier(self, from_agent: int, group: str, payload: bytes, message_id: str) -> None:
        """Publish a copy of a durable message as an ordinary frame, for nodes that run an older zmesh.

        Up-to-date nodes ignore the copy, because durable delivery sends them the original.
        """
        topic = await self._topic_to_read(from_agent, group)
        await topic.wait_for_room(len(payload))
        kind = MessageType.BROADCAST
        priority = MessagePriority.NORMAL
        options = BroadcastOptions(message_id, self._runtime.wall_ms(), kind, priority, 0)
        topic.send_alone(from_agent, payload, options=options)

    def memberships(self) -> list[tuple[str, int]]:
        """Return the local memberships as (group or pattern, agent id) pairs, except those in queue groups."""
        return self._members.all() + self._conflating_subscribers.all() + self._observers.members.all()

    def subscribers(self) -> Iterator[tuple[str, int, str, str]]:
        """Yield (group or pattern, agent id, mode, queue name or "") for each subscription of a local agent."""
        yield from ((group, agent_id, "all", "") for group, agent_id in self._members.all())
        yield from ((group, agent_id, "newest", "") for group, agent_id in self._conflating_subscribers.all())
        yield from ((group, agent_id, "observer", "") for group, agent_id in self._observers.members.all())
        for agent_id, queues in self._in_queues.items():
            yield from ((group, agent_id, "queue", queue) for group, queue in queues.items())

    def is_member(self, agent_id: int, group: str) -> bool:
        """Whether a local agent has joined a group, by its name or by a pattern. Queue groups do not count."""
        is_conflating = any(subscriber.agent_id == agent_id for subscriber in self._conflating_subscribers.of(group))
        is_observer = self._observers.members.is_received_by(agent_id, topic_of(group))
        return is_conflating or is_observer or self._members.is_received_by(agent_id, topic_of(group))

    async def publish_sealed(self, from_agent: int, group: str, payload: bytes, options: SendOptions) -> Receipt:
        """Publish a message that is encrypted end to end for the nodes that currently subscribe to the group."""
        if self._runtime.sealer is None:
            raise UsageError("cannot seal the message: this node has no keys for end-to-end encryption")
        max_bytes = max(self._runtime.max_message_bytes, ATTACHMENT_BYTES)
        payload = checked_payload(payload, max_bytes)
        topic = await self._topic_to_read(from_agent, group)
        await topic.wait_for_room(len(payload), options.priority)
        readers = [name for name in topic.readers() if not self._runtime.sealer.revocation_of(name)]
        older = [name for name in readers if name in self._peers and not self._peers[name][0].has_policies]
        check_sealable(group, has_queues=bool(self._queues.of(group)), older=older)
        purpose = purpose_of_publication(from_agent, group)
        data = self._runtime.sealer.seal(payload, readers, purpose)
        checked_payload(data, max(max_bytes, LAST_CHUNK_BYTES), "the limit after sealing (max_message_bytes)")
        trace = self._runtime.tracing.headers()
        receipt = Receipt(topic, topic.send_sealed(from_agent, data, trace, options.priority, options.encoding))
        if self._conflating_publisher.is_watched(group) or len(data) > ATTACHMENT_BYTES:
            await self._pause()
        return receipt

    def _check_publish(self, from_agent: int, group: str | None) -> None:
        """Raise ``Refused`` unless the policy lets the agent publish to ``group``. None stands for a broadcast."""
        act, target = (Act.SEND, EVERYONE) if group is None else (Act.PUBLISH, group)
        self._runtime.access.check(act, target, from_agent)

    def policy_changed(self) -> None:
        """End the subscriptions that the new policy forbids, and renew those that it allows again."""
        self.publisher.policy_changed()
        self.subscriptions.policy_changed()
        for observer in self._observers.by_id.values():
            observer.policy_changed()

    def _record_queues(self, agent_id: int, queues: dict[str, str]) -> None:
        for group, queue in self._in_queues.get(agent_id, {}).items():
            if queues.get(group) != queue:
                self._new_queues.left(agent_id, (group, queue))
        self._in_queues[agent_id] = queues
        if not queues:
            del self._in_queues[agent_id]

    async def broadcast_message(self, from_agent: int, payload: bytes, options: SendOptions, label: Label) -> Receipt:
        """Broadcast a ready-made message, keeping its id, timestamp and type."""
        is_default = options.message_type is MessageType.COMMAND
        message_type = MessageType.BROADCAST if is_default else options.message_type
        fields = BroadcastOptions(*label, message_type, options.priority, options.ttl_ms)
        receipt = await self.publish(from_agent, None, payload, SendOptions(encoding=options.encoding), fields=fields)
        return replace(receipt, _given_id=fields.message_id)

    async def _wait_for_subscribers(self, *, is_broadcast: bool) -> None:
        """Announce this node as a publisher if necessary, and wait until the other nodes have subscribed.

        A node that has just joined the mesh first waits until it knows its peers.
        """
        if not self._has_begun:
            await self._startup_peers.wait_until_complete()
        if is_broadcast and self._is_wide:
            # A wide mesh forwards broadcasts along the trees, so there are no subscriptions to wait for.
            return
        self._announcement.begin()
        if self._announcement.awaited:
            records = (record for node_id, (record, _) in self._peers.items() if node_id not in self._away)
            is_first = not self._has_begun and not all(map(self._connections.subscribes_early, records))
            timeout_s = FIRST_TIMEOUT_S if is_first or (self._is_wide and not self._has_begun) else SUBSCRIBE_TIMEOUT_S
            await self._announcement.wait(self._runtime.with_min_wait(timeout_s))
        self._has_begun = True

    async def _open_topic(self, group: str | None) -> PublishedTopic:
        """Create a group's topic on its first publication, or after the topic was evicted."""
        name = None if group is None else checked_group_name(group)
        # Retained topics cannot be evicted, so they must leave room for others.
        limit = MAX_GROUPS if self._retentions.of(name or "") else MAX_GROUPS + MAX_GROUPS // 10
        if name is not None and (self.publisher.is_crowded or len(self._published) >= limit):
            await self._make_room(limit)
        topic = self._published.get(name)
        if topic is None:
            topic = self._published[name] = self.publisher.topic(name)
            self._retain(topic)
            if name is not None:
                self.publisher.invitations.invite_subscribers(topic, name)
        return topic

    async def _make_room(self, limit: int) -> None:
        """Forget unused groups. Raises ``UsageError`` if there are still too many."""
        with suppress(TimeoutError):
            async with asyncio.timeout(GROUP_TIMEOUT_S):
                # A topic with unsent messages cannot be evicted, so let the event loop send them first.
                await asyncio.sleep(0)
                self.publisher.forget_idle()
                while len(self._published) >= limit:
                    # Wait and retry. A topic cannot be evicted while its messages are unacknowledged.
                    await asyncio.sleep(ROOM_INTERVAL_S)
                    self.publisher.forget_idle()
        if len(self._published) >= limit:
            raise UsageError(
                f"a node can publish to at most {MAX_GROUPS} groups that have subscribers or retained messages: reuse "
                "group names, or use names with fewer tokens"
            )

    def retain(self, group: str, retention: Retention | None) -> None:
        """Set which messages to keep for late joiners of a group or pattern. Implements ``AgentNetwork.retain``."""
        if retention is not None and not isinstance(retention, Retention):
            raise UsageError(f"retention must be a zmesh.Retention, or None to retain nothing, not {retention!r:.100}")
        self._retentions.declare(checked_group(group), retention)
        if is_pattern(group):
            topics = list(self._published.values())
        else:
            topics = [self._published[group]] if group in self._published else []
        for topic in topics:
            if topic.matches(group):
                self._retain(topic)

    def retain_last_values(self, group: str, on_retained: OnRetained) -> None:
        """Retain a group's latest messages for late subscribers, unless the group already has a ``Retention``.

        The retention buffer is made large enough for the largest allowed message.
        """
        self._on_retained[group] = on_retained
        if self._retentions.of(group) is None:
            self.retain(group, Retention(limit_bytes=max(Retention().limit_bytes, self._runtime.max_message_bytes)))
        elif group in self._published:
            self._published[group].on_retained = on_retained

    def forget_last_values(self, group: str) -> None:
        """Undo ``retain_last_values``, so that the group's topic can be evicted."""
        del self._on_retained[group]
        self.retain(group, None)

    def _retain(self, topic: PublishedTopic) -> None:
        """Give a topic the retention setting of the latest ``retain`` call that matches its group."""
        retention = self._retentions.of(topic.origin.group) if topic.origin.group is not None else None
        topic.retained = None if retention is None else retention.new_records()
        topic.on_retained = self._on_retained.get(topic.origin.group or "")
        if retention is not None and self._is_wide:
            # Joining returns after the retained messages have arrived, so a subscriber must know whom to ask.
            self._list(topic)

    def _broadcasts_progressed(self) -> None:
        self.publisher.topic(None).update_room()

    # -- joining and leaving -------------------------------------------------------------------------------------------

    async def join(
        self, agent: GroupMember, group: str, last: int, queue: str | None, *, is_conflated: bool = False
    ) -> None:
        """Add an agent to a group, and wait for the publishers to confirm. Implements ``Agent.join_group``."""
        if type(is_conflated) is not bool:
            raise UsageError(f"newest={is_conflated!r:.60} must be True or False")
        if is_conflated and queue is not None:
            raise UsageError("queue= and newest=True cannot be combined: a queue group receives every message")
        self._runtime.access.check(subscription_act(queue), checked_group(group), agent.agent_id)
        if hint := mqtt_hint(group):
            logger.warning("%s", hint)
        if queue is not None:
            self._join_queue(agent, group, queue, last)
            return
        self._leave_queue(agent, group)
        topic = conflated_topic_of(group) if is_conflated else topic_of(group)
        try:
            await self._subscribe(agent.agent_id, group, last, is_conflated)
            await self._wait_for_peers()
            await self._wait_for_publishers(agent.agent_id, topic, last)
        finally:
            self._connections.joined(topic)

    async def wait_until_queue_is_known(self, agent_id: int, group: str) -> None:
        """Wait until the publishers know an agent's queue group. The agent must be in this node's announced record."""
        await self._wait_for_peers()
        queue = self._in_queues.get(agent_id, {}).get(group)
        if queue is not None:
            wait_s = self._runtime.with_min_wait(GROUP_TIMEOUT_S * self._runtime.timeout_scale)
            late = await self._new_queues.wait(agent_id, (group, queue), wait_s, is_wide=self._is_wide)
            _warn_unconfirmed(group, late, wait_s, "the queue group may miss its first messages")

    async def _wait_for_peers(self) -> None:
        wait_s = self._started_at + STARTUP_WAIT_S - self._runtime.clock()
        if wait_s > 0:
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await self._startup_peers.wait_until_complete()

    async def _wait_for_publishers(self, agent_id: int, topic: bytes, last: int) -> None:
        """Wait until the connected publishers have confirmed a subscription, and sent its retained messages."""
        group = group_of(topic)
        feeds = self.subscriptions.feeds_of(topic)
        older = [feed.node_id for feed in feeds if not feed.supports_conflation]
        if topic[0] == CONFLATED and last and older:
            text = (
                "group %r: the publisher on %s runs an older version of zmesh, so a subscriber with newest=True does "
                "not receive its retained messages"
            )
            logger.warning(text, group, older[0])
        replays = self.subscriptions.replays
        wait_s = self._runtime.with_min_wait(GROUP_TIMEOUT_S)
        try:
            async with asyncio.timeout(wait_s):
                for feed in feeds:
                    await feed.answered.wait()
                for replay in replays.of(agent_id):
                    await replay.done.wait()
        except TimeoutError:
            waited_for = [feed.node_id for feed in feeds if not feed.answered.is_set()]
            waited_for += [replay.node_id for replay in replays.of(agent_id)]
            # Warn only if a confirmation is really missing. After a stall of the event loop, the timeout can fire
            # although all confirmations have arrived.
            if topic[0] == PATTERN and (reason := self._members.check_patterns()):
                logger.warning("publish/subscribe group %r: %s", group, reason)
            else:
                _warn_unconfirmed(group, waited_for, wait_s, "still retrying")

    async def _subscribe(self, agent_id: int, group: str, last: int, is_conflated: bool) -> None:
        """Subscribe to a group, without waiting for the publishers.

        Subscribing may call the agent's handler at once, with a retained message. The handler runs as its own task, and
        asyncio cannot enter one task from inside another. This method therefore subscribes in an event loop callback.
        """
        subscribed: asyncio.Future[None] = self._runtime.loop.create_future()

        def subscribe() -> None:
            if subscribed.done():
                return
            self._connections.joining(group)
            if not is_conflated:
                self.subscriptions.replay(topic_of(group), agent_id, last)
                topic = self._members.join(agent_id, group, last)
                other = conflated_topic_of(group)
                self._members.check_patterns()
                self.publisher.deliver_retained(group, agent_id, last)
            elif agent_id in self._mailboxes:
                topic = self._conflating_subscribers.join(agent_id, group, last)
                other = topic_of(group)
            else:  # the agent has just been closed
                subscribed.set_result(None)
                return
            self.subscriptions.subscribe(topic)
            subscribed.set_result(None)
            # An agent cannot be in a group both with and without ``newest=True``. The new membership replaces the old.
            self._remove_member(agent_id, other)
            self.subscriptions.stop_replays(agent_id)

        self._runtime.loop.call_soon(subscribe)
        await subscribed

    async def observe(self, agent_id: int, groups: Sequence[str], last: int) -> Observer:
        """Subscribe an agent to groups as an observer. A slow observer misses messages, and never delays a publisher.

        The subscription lasts until the agent is closed. Raises ``Refused`` or ``UsageError``.
        """
        for group in groups:
            self._runtime.access.check(Act.WATCH, checked_group(group), agent_id)
        observer = self._observers.add(agent_id, groups, last)
        for group in groups:
            self.subscriptions.replay(topic_of(group), agent_id, last, is_observer=True)
            self._connections.joining(group)
        # Yield to the event loop, so that the local publisher learns of the new observer.
        await asyncio.sleep(0)
        # Ignore a timeout, because a slow peer will still learn of the observer later.
        with suppress(TimeoutError):
            async with asyncio.timeout(self._runtime.with_min_wait(GROUP_TIMEOUT_S)):
                for confirmed in self.subscriptions.announce_observers():
                    await confirmed.wait()
        return observer

    def _join_queue(self, agent: GroupMember, group: str, queue: str, last: int) -> None:
        if last:
            raise UsageError(
                "queue= cannot be combined with last or last_values: a queue group does not receive retained messages"
            )
        group = checked_group(group)
        queue = checked_queue(queue)
        if len(agent.queues) >= MAX_QUEUES and group not in agent.queues:
            raise UsageError(f"an agent can be in at most {MAX_QUEUES} queue groups")
        self._unsubscribe(agent.agent_id, group)
        self._set_queues(agent, {**agent.queues, group: queue})

    def _leave_queue(self, agent: GroupMember, group: str) -> None:
        self._set_queues(agent, {name: queue for name, queue in agent.queues.items() if name != group})

    def _set_queues(self, agent: GroupMember, queues: dict[str, str]) -> None:
        if agent.queues != queues:
            agent.queues = queues
            self._record_queues(agent.agent_id, queues)
            self._announce_agent(agent.agent_id)

    async def leave(self, agent: GroupMember, group: str) -> None:
        """Remove an agent from a group, and notify the publishers. Implements ``Agent.leave_group``."""
        self._leave_queue(agent, group)
        to_notify = self._unsubscribe(agent.agent_id, checked_group(group))
        links = self._links
        # Ignore a timeout, because a slow peer will still be notified later.
        with suppress(TimeoutError):
            async with asyncio.timeout(self._runtime.with_min_wait(GROUP_TIMEOUT_S)):
                await asyncio.gather(
                    *(links.link_to_node(node).flush_control_messages() for node in to_notify), return_exceptions=True
                )

    def _unsubscribe(self, agent_id: int, group: str) -> list[str]:
        """Remove an agent from a group. Returns the peers that must be told that this node has unsubscribed."""
        to_notify = self._remove_member(agent_id, topic_of(group)) or self._remove_member(
            agent_id, conflated_topic_of(group)
        )
        self.subscriptions.stop_replays(agent_id)
        return to_notify

    def _remove_member(self, agent_id: int, topic: bytes, *, is_closed: bool = False) -> list[str]:
        if not (
            self._members.leave(agent_id, topic)
            or self._conflating_subscribers.leave(agent_id, topic, is_closed=is_closed)
        ):
            return []
        return self._release_topic(topic)

    def _release_topic(self, topic: bytes) -> list[str]:
        self._members.check_patterns()
        to_notify = self.subscriptions.unsubscribe_unused(topic)
        self._connections.left(topic)
        return to_notify

    def forget_agent(self, agent_id: int) -> None:
        """Remove a closed agent from all groups."""
        for topic in self._members.topics_of(agent_id) + self._conflating_subscribers.topics_of(agent_id):
            self._remove_member(agent_id, topic, is_closed=True)
        publishers = (name for name, peer in self.subscriptions.peers.items() if peer.supports_observers)
        for topic in self._observers.remove(agent_id, publishers):
            self._release_topic(topic)
        self._record_queues(agent_id, {})
        replays = self.subscriptions.replays
        replays.drop(replays.of(agent_id), is_closed=True)
        self._members.on_missed(agent_id, None)
        self._members.slow_consumers.forget(agent_id)

    def never_stall_for(self, agent_id: int) -> None:
        """Make a stuck agent miss messages instead of blocking the publishers, even if it is their only subscriber."""
        self._members.slow_consumers.never_stall_for(agent_id)

    def on_missed(self, agent_id: int, callback: Callable[[MissedMessages], object] | None) -> None:
        """Set or remove the callback for messages that an agent has missed. Implements ``Agent.on_missed``."""
        check_callback(callback)
        self._members.on_missed(agent_id, callback)

    # -- peers ---------------------------------------------------------------------------------------------------------

    def connect(self, record: NodeRecord, address: PeerAddress | None, *, is_wide: bool) -> None:
        """Add a peer, and set up the subscriptions between it and this node.

        ``address`` is the peer's publish endpoint, if known. ``is_wide`` is true if the mesh is too large for all nodes
        to subscribe to each other.
        """
        node_id = record.node_id
        incarnation = record.incarnation
        self.set_wide(is_wide)
        self.trees.add_member(node_id, incarnation, record.certificate, is_client=record.client)
        before = self._peers.get(node_id)
        is_new = before is None or before[0].incarnation != incarnation
        is_back = node_id in self._away
        max_bytes = max_unicast_bytes_of(self._runtime, record)
        self.unicast.set_peer(node_id, max_bytes, takes_repairs=record.supports_unicast_repairs)
        self._connections.update_peer(record, address)
        if before is not None and is_new:
            self.publisher.forget_incarnation(node_id)
        self._away.pop(node_id, None)
        if is_new or is_back:
            self._announcement.add_peer(self._runtime.clock(), record)
        self.publisher.invitations.update_peer(record, is_new=is_new or is_back)

    def act_as_client(self) -> None:
        """Mark this node as a client. A client subscribes to a peer only after that peer has started to publish."""
        self._connections.is_client = True
        self.trees.act_as_client()

    def set_wide(self, is_wide: bool) -> None:
        """Switch broadcasts to spanning trees if the mesh is large (``is_wide``), and back to PUB/SUB if it is not."""
        if is_wide == self._is_wide:
            return
        self._is_wide = is_wide
        if is_wide:
            self.trees.turn_on(self.subscriptions.stop_broadcasts())
            for topic in self._published.values():
                if topic.retained is not None:
                    self._list(topic)
        else:
            self.trees.turn_off()
            self.subscriptions.start_broadcasts()
        self._connections.set_wide(is_wide)
        self._announcement.set_wide(is_wide)
        self.publisher.invitations.set_wide(is_wide)
        self.set_size(self._connections.mesh_size)

    def set_size(self, members: int) -> None:
        """Record the size of the mesh, which decides who connects in advance, and how fast a record spreads."""
        self._connections.mesh_size = members
        spread_s = SPREAD_S + min(MAX_BATCH_S, BATCH_S_PER_MEMBER * members)
        self._new_queues.spread_s = spread_s * self._runtime.timeout_scale
        self._history.spread_s = self._new_queues.spread_s if self._is_wide else 0.0

    def peer_away(self, node_id: str) -> None:
        """Mark a peer as dead or departed, so that publishing and subscribing do not wait for it."""
        self._away[node_id] = None
        self.trees.member_away(node_id)
        self.publisher.peer_away(node_id)
        self.subscriptions.peer_away(node_id)

    def forget_peer(self, node_id: str, *, may_return: bool = True) -> None:
        """Forget a peer that has been away for long. ``may_return`` is false if its process is known to have ended."""
        self.unicast.forget_peer(node_id)
        self._away.pop(node_id, None)
        self.trees.forget_member(node_id)
        self._connections.forget_peer(node_id, may_return=may_return)
        self.publisher.forget_peer(node_id)
        self.publisher.observers.forget_peer(node_id)

    # -- reports on messages -------------------------------------------------------------------------------------------

    def _report_of(self, identity: MessageIdParts, prefix: str) -> MessageReport | None:
        """Return the delivery status of a published message, or None if this node does not recognize its id."""
        topic = identity.receiver.encode() + b"\0"
        if topic != BROADCAST_TOPIC and topic[0] != GROUP:
            return None
        if identity.sender == self._runtime.node_id:
            return self.publisher.report_of(topic, prefix, identity.number)
        feed = self.subscriptions.feed(identity.sender, topic)
        is_heard = feed is not None and feed.origin.id_prefix == prefix
        heard_below = feed.subscriber.expected if feed is not None and is_heard else None
        heard_below = heard_below or self._links.ended_sessions.received(prefix)[0]
        if not is_heard and not heard_below:
            return None
        if identity.number < heard_below:
            return report_with(MessageState.DELIVERED, "published, and received by this node for its subscribers")
        return report_with(UNKNOWN, "not received by this node, though it may have been published")

    # -- control messages and time -------------------------------------------------------------------------------------

    def _receive_controls(self, node_id: str, controls: list[TopicControl], repairs: list[bytes]) -> None:
        for control in self.publisher.take_positions(node_id, controls):
            if control.kind in FROM_SUBSCRIBERS:
                self.publisher.receive_control(node_id, control)
            else:
                self.subscriptions.receive_control(node_id, control)
        self.subscriptions.receive_repairs(node_id, repairs)


# -- all topics, and their subscribers ---------------------------------------------------------------------------------

# Once a node has this many topics, it refuses subscriptions that would create another topic.
MAX_TOPICS_FOR_PEERS: Final = 10_000
# The publisher routinely evicts idle topics. At least this many topics are created between two such evictions.
SPARE_TOPICS: Final = 5000
# The publisher remembers the next message number of this many evicted topics, so that their numbering can continue. The
# limit matches ``MAX_TOPICS_PER_PEER``, the number of topics that a subscriber tracks for each publisher.
MAX_PAST_TOPICS: Final = 20_000
# The publisher remembers each peer's subscriptions, in order to authorize them again when the policy changes. A peer
# with more than this many subscriptions is treated as a subscriber of all groups.
MAX_GRANTED: Final = 100
# The publisher remembers the subscriptions of at most this many nodes. To make room, it forgets and disconnects the
# oldest subscriber. If that node is still alive, it reconnects and subscribes again.
MAX_GRANTED_NODES: Final = 10_000
LAG_CHECK_S: Final = 1.0
# This is a placeholder for the required field ``TopicControl.position``, which normally holds a message number.
# Wildcard subscriptions need it, because messages are numbered per topic and a wildcard covers many topics.
NOTHING_PUBLISHED: Final = 1
POSITION: Final = TopicControlKind.POSITION  # avoids an enum lookup on the hot path
FROM_SUBSCRIBERS: Final = (
    TopicControlKind.POSITION,
    TopicControlKind.REPAIR,
    TopicControlKind.UNSUBSCRIBED,
    TopicControlKind.REPLAY,
    TopicControlKind.REPLAY_MORE,
)


class Publisher:
    """Manages the topics that this node publishes, and their subscribers.

    The publisher owns the PUB socket, and authorizes each subscription. It passes acknowledgements and retransmission
    requests to the right ``PublishedTopic``. Its tables have size limits, so that peers cannot exhaust memory by
    subscribing. Unused topics are evicted.
    """

    def __init__(
        self,
        plane: DataPlane,
        members: LocalMembers,
        unicast: UnicastChannel,
        trees: BroadcastTrees,
        away: Collection[str],
        record: PublishedRecord,
    ) -> None:
        """``away`` has the peers that are dead or have left."""
        self._away = away
        self._runtime = runtime = plane.runtime
        self._links = links = plane.links
        self._large = LargeMessages(runtime, links, unicast, away)
        self._trees = trees
        self._publish_socket = runtime.transports.new_publish_socket(self)
        self.conflating_publisher = conflating_publisher = ConflatingPublisher(
            runtime, links, unicast, self._publish_socket
        )
        self.observers = ObserverFeeds(runtime, links, unicast, away)
        self._topics: dict[bytes, PublishedTopic] = {}
        # These are the topics that local agents have published to, by group name. The key None stands for broadcasts.
        self.published: dict[str | None, PublishedTopic] = {}
        self._tidy_at = SPARE_TOPICS
        # This many topics had retained messages at the last eviction. They do not count against peers' subscriptions.
        self._retaining = 0
        # This remembers where the message numbering of each evicted topic stopped. If a recreated topic started from 1
        # again, message ids would repeat, and subscribers could drop new messages as duplicates.
        self._past: OrderedDict[bytes, PastTopic] = OrderedDict()
        # This holds the first message number for any topic that is not in ``_past``. When ``_past`` overflows and drops
        # a topic, this number is raised above that topic's last message number, so that no number is reused.
        self._other_past = PastTopic()
        self._patterns = PatternSubscribers()
        # These topics may have unacknowledged messages. Each value is the time at which ``tick`` next checks the topic
        # for overdue acknowledgements.
        self._behind: dict[PublishedTopic, float] = {}
        # This maps each peer to the subscriptions (groups or patterns) that it has lost through a policy change.
        self._forbidden: dict[str, dict[str, None]] = {}
        # This maps each peer to the groups that it has subscribed to, for checking against a new policy. A group stays
        # listed after the peer unsubscribes, because the PUB socket may still be sending the group's messages.
        self._granted: dict[str, dict[str, None]] = {}
        self.announcement = PublisherAnnouncement(record.set_publishing, self._hears_broadcasts)
        self.history = FrameHistory(runtime, record.set_publications)
        self._policy = runtime.access.enforced
        self._lag_check_at = 0.0
        channels = (
            self._publish_socket,
            members,
            self._patterns,
            unicast,
            self._large,
            conflating_publisher,
            self.observers,
            TopicFlusher(runtime, links),
            self.history,
        )
        self._parts = TopicParts(runtime, links, plane.mailboxes, *channels, self._behind, away)
        self.invitations = Invitations(self._parts, self)
        unicast.register(Withdrawal, self._receive_withdrawal)
        unicast.register(RetainedRequest, self._offer_retained)

    def start(self) -> None:
        self._publish_socket.start()

    def close(self, error: NetworkError) -> None:
        for topic in self._topics.values():
            topic.close(error)
        self.conflating_publisher.close()
        self.invitations.close()
        self.history.publications.close()
        self._publish_socket.close()

    def topic(self, group: str | None) -> PublishedTopic:
        """Return a group's topic, creating it if necessary. If ``group`` is None, return the broadcast topic."""
        name = topic_of(group)
        topic = self._topics.get(name)
        if topic is None:
            if group is None:
                topic = BroadcastTopic(self._parts, self._trees)
            else:
                topic = PublishedTopic(name, self._parts, self._past.pop(name, self._other_past))
            self._topics[name] = topic
        return topic

    def flush(self) -> None:
        """Send the buffered messages now, instead of waiting for the event loop to send them."""
        self._parts.flusher.send_now()

    @property
    def is_sending(self) -> bool:
        """Whether any reachable subscriber has yet to receive a published message."""
        nodes = [
            one for one in self._large.busy_nodes() + self.conflating_publisher.busy_nodes() if one not in self._away
        ]
        nodes += {node_id: None for topic in self._behind for node_id in topic.machine.awaited()}
        links = [self._links.get(node_id) for node_id in nodes]
        opened_before = self._runtime.clock() - SUBSCRIBE_TIMEOUT_S
        return any(link is None or not link.connection.has_failed_to_connect(opened_before) for link in links)

    @property
    def is_inviting(self) -> bool:
        """Whether a node that was invited a moment ago has yet to catch up."""
        return self.invitations.has_unanswered(self._runtime.clock() - SUBSCRIBE_TIMEOUT_S)

    @property
    def is_crowded(self) -> bool:
        """Whether there are so many topics that ``forget_idle`` should run before another is created."""
        return len(self._topics) >= self._tidy_at

    def forget_idle(self) -> None:
        """Evict idle topics, which would pile up in a program that uses each group name only once."""
        for name, topic in list(self._topics.items()):
            if name != BROADCAST_TOPIC and topic.is_idle:
                self._forget(topic)
        self._tidy_at = 2 * len(self._topics) + SPARE_TOPICS
        self._retaining = sum(1 for topic in self.published.values() if topic.retained)

    def _forget(self, topic: PublishedTopic) -> None:
        del self._topics[topic.topic]
        self.published.pop(topic.origin.group, None)
        self._behind.pop(topic, None)
        past = topic.machine.past()
        if past.next_record > self._other_past.next_record:
            self._past[topic.topic] = past
        if len(self._past) > MAX_PAST_TOPICS:
            _, oldest = self._past.popitem(last=False)
            self._other_past = PastTopic(max(oldest.next_record, self._other_past.next_record))

    def next_number(self, group: str) -> int:
        """Return the number that the group's next frame will begin with, even if its topic was evicted."""
        name = topic_of(group)
        found = self._topics.get(name)
        return (self._past.get(name, self._other_past) if found is None else found.machine).next_record

    def has_topic(self, group: str) -> bool:
        """Whether the group's topic exists. A local publication or a peer's subscription creates the topic."""
        return topic_of(group) in self._topics

    def deliver_retained(self, group: str, agent_id: int, last: int) -> None:
        """Deliver retained messages to a local agent: up to ``last`` from each topic that matches ``group``."""
        mailbox = self._parts.mailboxes.get(agent_id)
        if mailbox is None or not last:
            return
        topics = [topic for topic in self._topics.values() if topic.matches(group)]
        # Topics share a batch, because a batch per topic would cost a late subscriber a third of its time.
        page: list[ReceivedMessage] = []
        size = 0
        for topic in topics:
            for message in topic.retained_for(agent_id, last):
                page.append(message)
                size += len(message.payload) + len(message.key) + RECORD_BYTES
            if page and (size >= PAGE_BYTES or topic is topics[-1]) and not mailbox.closed:
                mailbox.deliver(Batch(iter(page), len(page), NoCredit(), None, size // len(page), None))
                page = []
                size = 0

    def _offer_retained(self, node_id: str, control: RetainedRequest, _body: bytes | None) -> None:
        if (node_id, control.topic) not in self.conflating_publisher.buffers or not control.last:
            return
        pattern = group_of(control.topic) or ""
        for topic in self._topics.values():
            if topic.retained is not None and topic.matches(pattern):
                records = topic.retained.last_records(control.last)
                self.conflating_publisher.offer_retained(node_id, control.topic, topic.origin.group or "", records)

    def count_durable(self, from_agent: int, group: str, size: int) -> None:
        """Add a durable message of ``size`` bytes to the traffic statistics of the group's topic."""
        self.topic(group).meter.add(self._runtime.clock(), 1, size, [TopicRecordGroup(from_agent, [])])

    def peer_away(self, node_id: str) -> None:
        """Stop waiting for a peer that is dead or has left. The peer must already be in ``self._away``."""
        self.announcement.peer_away(node_id)
        for topic in self._behind:
            topic.machine.release()
            topic.update_room()

    # -- subscriptions -------------------------------------------------------------------------------------------------

    def _hears_broadcasts(self, node_id: str) -> bool:
        return self.topic(None).machine.is_subscribed(node_id)

    def subscribed(self, node_id: str, topic: bytes) -> bool:
        """Handle a peer's subscription on the publish socket. Returns False if it is refused."""
        try:
            group = group_of(topic)
        except UnicodeDecodeError:
            self.refuse_subscription()
            return False
        if topic not in (topic_of(group), conflated_topic_of(group or "")) or (group is not None and name_error(group)):
            self.refuse_subscription()
            return False
        if not self._may_subscribe(node_id, group):
            return False
        if group is not None:
            self._record_granted(node_id, group)
            self.invitations.rewind_older(node_id, topic, self.announcement.late.get(node_id))
        if topic[0] in (PATTERN, CONFLATED):
            if self._subscribe_pattern(node_id, topic):
                self._confirm_pattern(node_id, topic)
        elif topic not in self._topics and not self._has_room():
            self._refuse_at_limit(node_id, f"{MAX_TOPICS_FOR_PEERS:,} topics")
            return False
        else:
            subscribed = self.topic(group)
            if group is not None and node_id in self._patterns.matching(group):
                # Tell the topic that the peer also subscribes through a wildcard pattern. A topic that was evicted and
                # recreated no longer knows this.
                subscribed.enlist(node_id)
            subscribed.notify_subscribers(subscribed.machine.subscribe(self._runtime.clock(), node_id))
            if topic == BROADCAST_TOPIC:
                self.announcement.stop_waiting(node_id)
        return True

    def _record_granted(self, node_id: str, group: str) -> None:
        groups = self._granted.setdefault(node_id, {})
        groups[group if group in groups or len(groups) < MAX_GRANTED else ">"] = None
        if len(self._granted) > MAX_GRANTED_NODES:
            self.disconnect(next(iter(self._granted)))

    def _granted_too_much(self) -> list[str]:
        """Return the peers that have subscribed to a group that the policy now forbids.

        This reads the policy directly, because ``access.may`` records each refusal. A peer that has since unsubscribed
        should not be recorded as refused.
        """
        access = self._runtime.access
        if (policy := access.enforced) is None:
            return []
        return [
            node_id
            for node_id, groups in self._granted.items()
            if not all(policy.find(access.actor_of(node_id), Act.WATCH, group) for group in groups)
        ]

    def disconnect(self, node_id: str) -> None:
        """Close a subscriber's connection. A subscriber that is still running will reconnect and subscribe again."""
        self._granted.pop(node_id, None)
        self._publish_socket.cut(node_id)

    def _may_subscribe(self, node_id: str, group: str | None) -> bool:
        """Whether the policy lets a peer subscribe to a group or pattern. Broadcasts (None) are always allowed."""
        return group is None or bool(self._runtime.access.may(node_id, Act.WATCH, group))

    def policy_changed(self) -> None:
        """End the subscriptions that the new policy forbids, and disconnect their peers.

        If the new policy allows a subscription that an earlier policy ended, disconnect that peer too, so that it
        reconnects and resubscribes.
        """
        changed: dict[str, None] = {}
        for node_id, groups in self._forbidden.items():
            for group in [group for group in groups if self._may_subscribe(node_id, group)]:
                del groups[group]
                changed[node_id] = None
        for node_id, group in self._end_forbidden():
            changed[node_id] = self._forbidden.setdefault(node_id, {})[group] = None
        for node_id in changed | dict.fromkeys(self._granted_too_much()):
            self.disconnect(node_id)
        if changed or self._runtime.access.enforced is not self._policy:
            # A node must not catch up on messages that an earlier policy kept from it.
            self._policy = self._runtime.access.enforced
            self.history.drop_frames()
        self.invitations.invite_all_matching()

    def renumbered(self) -> None:
        """Drop the frames of this node's former incarnation number, because subscribers would reject them as stale.

        Encoding them again could deliver them twice to a node that accepted that number. So they count as missed.
        """
        self.history.drop_frames()
        for topic in self._topics.values():
            topic.machine.drop_frames()
            topic.update_room()

    def _end_forbidden(self) -> list[tuple[str, str]]:
        """End the forbidden subscriptions, and return them as (node, group or pattern)."""
        ended: list[tuple[str, str]] = []
        for topic in self._topics.values():
            for node_id in list(topic.machine.subscribers):
                if not self._may_subscribe(node_id, topic.origin.group):
                    topic.machine.remove(node_id)
                    topic.update_room()
                    ended.append((node_id, topic.origin.group or ""))
        for node_id, pattern in self._patterns.all():
            if not self._may_subscribe(node_id, pattern):
                self._patterns.discard(node_id, pattern)
                ended.append((node_id, pattern))
        for node_id, name in list(self.conflating_publisher.buffers):
            if not self._may_subscribe(node_id, group_of(name)):
                self.conflating_publisher.unsubscribe(
                    node_id,
                    name,
                    LossCause.REFUSED,
                    f"the policy does not allow node {node_id} to subscribe to the group",
                )
                ended.append((node_id, group_of(name) or ""))
        return ended

    def report_of(self, topic: bytes, prefix: str, number: int) -> MessageReport | None:
        """Return the delivery status of a message, or None if this node did not publish the message."""
        found = self._topics.get(topic)
        end = found.machine.next_record if found is not None else self._past.get(topic, PastTopic()).next_record
        if number >= end or (found is not None and found.receipt_prefix != prefix):
            return None
        if (node_id := self.conflating_publisher.waits_for(group_of(topic) or "", number)) is not None:
            return report_with(
                MessageState.QUEUED, f"this is the newest message, and is waiting for node {node_id} to fetch it"
            )
        if found is None or found.is_acknowledged(number):
            return report_with(MessageState.DELIVERED, "published, and received by all subscribed nodes")
        return report_with(MessageState.SENT, "published, but not yet acknowledged by every subscribed node")

    def _has_room(self) -> bool:
        if len(self._topics) - self._retaining >= MAX_TOPICS_FOR_PEERS:
            self.forget_idle()
        return len(self._topics) - self._retaining < MAX_TOPICS_FOR_PEERS

    def refuse_subscription(self) -> None:
        """Count a subscription that is malformed, or exceeds a limit."""
        self._runtime.statistics.dropped_malformed += 1

    def _refuse_at_limit(self, node_id: str, limit: str) -> None:
        self.refuse_subscription()
        reason = f"this node serves its limit of {limit}, and refuses more from {node_id}: subscribe to fewer topics"
        self._runtime.incidents.begin(IncidentKind.TOO_MANY_GROUPS, source="subscriptions", reason=reason)
        self._runtime.timers.wake(TimerGroup.TOPICS)

    def forget_peer(self, node_id: str) -> None:
        """Forget the subscriptions of a node that is gone, or has a new incarnation."""
        self.announcement.forget_peer(node_id)
        self.invitations.forget_peer(node_id)
        self._end_subscriptions(node_id)

    def _receive_withdrawal(self, node_id: str, _withdrawal: Withdrawal, _body: bytes | None) -> None:
        for name in self.conflating_publisher.topics_of(node_id):
            self.conflating_publisher.unsubscribe(node_id, name)
        self._end_subscriptions(node_id)
        self.invitations.reset(node_id)

    def _end_subscriptions(self, node_id: str) -> None:
        self._patterns.forget(node_id)
        for name in self.conflating_publisher.topics_of(node_id):
            self.conflating_publisher.unsubscribe(
                node_id, name, LossCause.PEER_LOST, f"node {node_id} has left or restarted"
            )
        self._forbidden.pop(node_id, None)
        link = self._links.by_node.get(node_id)
        # Drop the unsent control messages about the peer's subscriptions. Keep the messages about this node's own
        # subscriptions.
        if link is not None:
            link.controls = [control for control in link.controls if control.kind in FROM_SUBSCRIBERS]
        for topic in self._topics.values():
            topic.machine.remove(node_id)
            topic.update_room()

    def forget_incarnation(self, node_id: str) -> None:
        """Forget a peer's subscriptions, because its incarnation number has changed.

        Usually the peer has restarted, but a running peer can also raise its number. This method therefore sends a TAIL
        message for each wildcard or ``newest=True`` subscription. If the peer still wants the subscription, it
        acknowledges the message, and this node restores the subscription.
        """
        topics = [*map(topic_of, self._patterns.of(node_id)), *self.conflating_publisher.topics_of(node_id)]
        self.forget_peer(node_id)
        for topic in topics:
            control = TopicControl(TopicControlKind.TAIL, topic, self._runtime.incarnation, NOTHING_PUBLISHED)
            self._links.link_to_node(node_id).add_topic_control(control)

    # -- patterns (docs/spec/05-broadcast.md, section 8) ---------------------------------------------------------------

    def _subscribe_pattern(self, node_id: str, name: bytes) -> bool:
        """Add a node's wildcard or ``newest=True`` subscription. Returns False if there are too many subscriptions."""
        pattern = group_of(name) or ""
        is_conflated = name[0] == CONFLATED
        if is_conflated and not self.conflating_publisher.subscribe(node_id, name):
            self._refuse_at_limit(node_id, f"{MAX_SUBSCRIPTIONS:,} subscriptions with newest=True")
            return False
        if not is_conflated:
            if not self._patterns.add(node_id, pattern):
                self.refuse_subscription()  # The subscriber reports this limit itself.
                return False
            for topic in self._topics.values():
                if topic.machine.was_published_to and topic.matches(pattern):
                    topic.enlist(node_id)
        return True

    def _confirm_pattern(self, node_id: str, topic: bytes) -> None:
        control = TopicControl(TopicControlKind.SUBSCRIBED, topic, self._runtime.incarnation, NOTHING_PUBLISHED)
        self._links.link_to_node(node_id).add_topic_control(control)

    # -- control messages and time -------------------------------------------------------------------------------------

    def take_positions(self, node_id: str, controls: list[TopicControl]) -> Iterator[TopicControl]:
        """Handle acknowledgements (POSITION messages) on a fast path. Yields the unhandled messages, in order."""
        runtime = self._runtime
        topics = self._topics
        now = runtime.clock()
        is_allowed = runtime.access.policy is None and self._may_subscribe(node_id, ">")
        for control in controls:
            topic = topics.get(control.topic) if is_allowed and control.kind is POSITION else None
            if topic is not None and control.incarnation == runtime.incarnation:
                topic.receive_position(now, node_id, control.position)
            else:
                yield control

    def receive_control(self, node_id: str, control: TopicControl) -> None:
        """Handle a subscriber's control message about a topic: one of ``FROM_SUBSCRIBERS``."""
        if control.incarnation != self._runtime.incarnation:
            return
        topic = self._topics.get(control.topic)
        group = control.topic[1:-1].decode(errors="replace") if topic is None else topic.origin.group
        if not self._may_subscribe(node_id, group) and control.kind is not TopicControlKind.UNSUBSCRIBED:
            return
        if topic is None and control.topic[0] in (PATTERN, CONFLATED):
            self._receive_pattern_control(node_id, control)
        elif topic is not None:
            self._receive_topic_control(node_id, control, topic)
        elif control.kind is TopicControlKind.POSITION:
            # POSITION is an acknowledgement, so the peer believes that it is subscribed. Restore its subscription. This
            # happens when a peer leaves a group and rejoins, and its UNSUBSCRIBED message arrives late.
            self.subscribed(node_id, control.topic)

    def _receive_topic_control(self, node_id: str, control: TopicControl, topic: PublishedTopic) -> None:
        now = self._runtime.clock()
        if control.kind is POSITION:
            topic.receive_position(now, node_id, control.position)
        elif control.kind is TopicControlKind.REPAIR:
            topic.notify_subscribers(topic.repair(now, node_id, control.position))
            topic.skip_too_large(node_id, control.position)
        elif control.kind is TopicControlKind.UNSUBSCRIBED:
            topic.machine.remove(node_id)
            if control.topic == BROADCAST_TOPIC:
                self.announcement.declined(node_id)
            for pattern in filter(topic.matches, self._patterns.of(node_id)):
                # The peer also has a wildcard subscription that matches this topic. Send SUBSCRIBED to find out whether
                # the peer still wants that subscription. If not, the peer replies with UNSUBSCRIBED.
                self._confirm_pattern(node_id, topic_of(pattern))
        else:
            topic.send_retained(node_id, control)
        topic.update_room()

    def _receive_pattern_control(self, node_id: str, control: TopicControl) -> None:
        pattern = control.topic[1:-1].decode(errors="replace")
        if control.topic not in (topic_of(pattern), conflated_topic_of(pattern)) or name_error(pattern):
            return
        if control.kind is TopicControlKind.POSITION:
            # POSITION is an acknowledgement, so the peer believes that it is subscribed. Restore its subscription, in
            # case an outdated UNSUBSCRIBED message has removed it.
            self._subscribe_pattern(node_id, control.topic)
        elif control.kind is TopicControlKind.UNSUBSCRIBED and control.topic[0] == CONFLATED:
            self.conflating_publisher.unsubscribe(node_id, control.topic)
        elif control.kind is TopicControlKind.UNSUBSCRIBED:
            self._patterns.discard(node_id, pattern)

    def tick(self, now: float) -> float:
        """Ask subscribers for overdue acknowledgements, and stop waiting for subscribers that lag for too long."""
        for node_id, name in self._large.progressing():
            if name in self._topics:
                self._topics[name].machine.keep_waiting(now, node_id)
        for topic in [topic for topic, at in self._behind.items() if at <= now]:
            topic.notify_subscribers(topic.machine.handle_timeout(now))
            if (due := topic.machine.next_deadline()) is None:
                del self._behind[topic]
            else:
                # Check again within the acknowledgement timeout, ``TAIL_WAIT.first_s``. A message that is published
                # from now on could time out before ``due``, and publishing does not schedule a check.
                self._behind[topic] = min(due, now + TAIL_WAIT.first_s)
        is_refusing = "subscriptions" in self._runtime.incidents.sources(IncidentKind.TOO_MANY_GROUPS)
        if now >= self._lag_check_at:
            self._lag_check_at = now + LAG_CHECK_S
            self._check_lagging()
            self._check_retained()
            if is_refusing and self._has_room() and len(self.conflating_publisher.buffers) < MAX_SUBSCRIPTIONS:
                self._runtime.incidents.end(IncidentKind.TOO_MANY_GROUPS, source="subscriptions")
        has_fault = is_refusing or self._runtime.incidents.sources(IncidentKind.LAGGING_SUBSCRIBER)
        was_full = self.history.is_full
        history_due = self.history.tick(now)
        for topic in self._topics.values() if was_full and not self.history.is_full else ():
            topic.update_room()
        return min(min(self._behind.values(), default=inf), history_due, self._lag_check_at if has_fault else inf)

    def _check_retained(self) -> None:
        """Typed topics do not count, because they are dropped from memory once their values are stored."""
        topics = self.published.values() if len(self.published) >= NEARLY_FULL * MAX_GROUPS else ()
        retaining = sum(1 for topic in topics if topic.retained and topic.on_retained is None)
        report_retained_topics(self._runtime.incidents, "groups", retaining, MAX_GROUPS)

    def _check_lagging(self) -> None:
        """End the incident of each lagging subscriber that has caught up, or is gone."""
        incidents = self._runtime.incidents
        kind = IncidentKind.LAGGING_SUBSCRIBER
        for node_id in [problem.source for problem in incidents.problems() if problem.kind == kind]:
            subscribers = (topic.machine.subscribers.get(node_id) for topic in self._behind)
            if node_id in self._away or not any(one is not None and one.lagging for one in subscribers):
                incidents.end(kind, source=node_id)
