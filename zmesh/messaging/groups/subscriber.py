"""Receives group messages and broadcasts from peers, and delivers them to this node's agents.

A *feed* is this node's subscription to one topic of one publishing peer. The publisher numbers a topic's messages, and
the feed's *position* is the number that it expects next. The feed sends the publisher *reports*: an acknowledgement of
its position (POSITION), or a request to retransmit missing frames (REPAIR).

A *prompt* report is sent after ``REPORT_DELAY_S``. During a steady stream of small frames, a *shared* report waits for
``SHARED_ACK_S`` instead, so that one acknowledgement covers many frames.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from math import inf
from typing import Final

from msgspec import Struct

from zmesh.base.backoff import Backoff
from zmesh.base.incidents import IncidentKind
from zmesh.base.process.timers import TimerGroup
from zmesh.base.wildcards import matches
from zmesh.errors import ProtocolViolation
from zmesh.messaging.groups.backpressure.busy_notices import NOTICE_INTERVAL_S, BusyNotices
from zmesh.messaging.groups.backpressure.slow_consumers import BEHIND_S, ConsumerCredit
from zmesh.messaging.groups.conflating_subscriber import ConflatingSubscribers
from zmesh.messaging.groups.local_members import (
    BROADCAST_TOPIC,
    CONFLATED,
    GROUP,
    HIGH,
    PATTERN,
    LocalMembers,
    Newcomers,
    PublishedMessages,
    group_of,
    id_prefix_of,
    opened_records,
    retained_batch,
    topic_of,
)
from zmesh.messaging.groups.observers import Observers
from zmesh.messaging.groups.unicast import UnicastChannel
from zmesh.messaging.links.link_table import LinkTable
from zmesh.messaging.mailboxes.batches import Batch
from zmesh.messaging.mailboxes.table import Mailboxes
from zmesh.messaging.outbox import Origin
from zmesh.messaging.protocol.arrivals import FrameArrivals, LastArrival, TopicGap
from zmesh.messaging.protocol.frames import (
    RETAINED,
    RetainedPage,
    TopicControl,
    TopicControlKind,
    decode_retained,
    decode_topic_frame,
)
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.protocol.session import SHARED_ACK_S, SMALL_FRAME_BYTES
from zmesh.messaging.protocol.topic_codec import LargeRepair, TopicStart
from zmesh.messaging.protocol.topics import (
    PROMPT_POSITIONS_S,
    Deliver,
    Lost,
    Overtaken,
    ReplayMachine,
    ReplayPage,
    RetainedMessage,
    SubscriberEffect,
    TopicSubscriber,
)
from zmesh.messaging.received import from_origin
from zmesh.messaging.runtime import NodeRuntime
from zmesh.security.policy.rules import Act
from zmesh.transport.interfaces import PeerAddress, SubscribeSocket

logger = logging.getLogger("zmesh.publish")


# -- all subscriptions of this node ------------------------------------------------------------------------------------

# Below this size, copying a frame is faster than creating a memoryview.
COPIED_BYTES: Final = 2048
REPORT_DELAY_S: Final = 0.002
# Once this many feeds are waiting to send a shared report, their reports are sent early. Hundreds of reports at once
# would delay the publisher's next messages.
MAX_SHARED_REPORTS: Final = 96
POSITION: Final = TopicControlKind.POSITION  # avoids an enum lookup on the hot path
# This node tracks at most this many topics per peer. A well-behaved peer publishes to at most half as many.
MAX_TOPICS_PER_PEER: Final = 20_000
# Once this node tracks this many topics of one peer, it evicts the idle ones. Some must be idle, because a peer can
# publish to only 10,000 topics at once.
CROWDED_FEEDS: Final = 12_000
# A subscription must be idle for this long before it is evicted, so that its last control messages have time to arrive.
IDLE_FEED_S: Final = 2.0
# The log gives one of these two reasons for a gap, unless it knows a more specific one.
TOO_SLOW: Final = "this node fell behind, because a subscriber reads too slowly"
OUTAGE: Final = "the publisher could not reach this node for a while, and no longer has them"


class ReportQueue:
    """Collects the feeds that owe their publishers a report, and passes them to ``report`` after ``delay_s``."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, delay_s: float, report: Callable[[Iterable[TopicFeed]], None]
    ) -> None:
        self.feeds: dict[TopicFeed, None] = {}
        self._loop = loop
        self._delay_s = delay_s
        self._report = report
        self._timer: asyncio.TimerHandle | None = None
        self._is_hurried = False
        self._is_closed = False

    def add(self, feed: TopicFeed) -> None:
        self.feeds[feed] = None
        if self._timer is None and not self._is_closed:
            self._timer = self._loop.call_later(self._delay_s, self._expire)

    def hurry(self) -> None:
        """Report the waiting feeds after only ``REPORT_DELAY_S``."""
        if self._timer is not None and not self._is_closed and not self._is_hurried:
            self._is_hurried = True
            self._timer.cancel()
            self._timer = self._loop.call_later(REPORT_DELAY_S, self._expire)

    def _expire(self) -> None:
        self._timer = None
        self._is_hurried = False
        feeds = self.feeds
        self.feeds = {}
        self._report(feeds)

    def close(self) -> None:
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()


class Subscriptions:
    """This node's subscriptions to all peers.

    There is one ``PeerSubscription`` per peer, and one ``TopicFeed`` per peer and group. Each feed has a state machine,
    ``TopicSubscriber``, that orders frames and detects gaps. This class does the I/O: it delivers frames to local
    agents, sends acknowledgements and requests retransmissions. A ``RetainedReplay`` fetches earlier messages for an
    agent that joins late.
    """

    def __init__(
        self,
        runtime: NodeRuntime,
        links: LinkTable,
        mailboxes: Mailboxes,
        members: LocalMembers,
        conflating_subscribers: ConflatingSubscribers,
        observers: Observers,
        unicast: UnicastChannel,
        tree_position: Callable[[str, int], int | None],
    ) -> None:
        """Create an empty set of subscriptions.

        In a large mesh, broadcasts arrive along a spanning tree instead of through subscriptions.
        ``tree_position(node_id, incarnation)`` returns the number of the next broadcast expected from a peer along the
        tree, or None. If the mesh shrinks, the new subscription to that peer starts at this number.
        """
        self._runtime = runtime
        self._links = links
        self._members = members
        self._conflating_subscribers = conflating_subscribers
        self._observers = observers
        self._tree_position = tree_position
        # This is false in a wide mesh, where broadcasts arrive along trees instead of through subscriptions.
        self._hears_broadcasts = True
        self._newcomers = Newcomers(runtime)
        self._busy_notices = BusyNotices(runtime, links, unicast, self._live_publishers)
        self.replays = RetainedReplays(runtime, links, mailboxes)
        self.peers: dict[str, PeerSubscription] = {}
        # Only these peers have yet to connect or to confirm something, so ``tick`` skips all others.
        self.pending_peers: dict[PeerSubscription, None] = {}
        self._prompt_reports = ReportQueue(runtime.loop, REPORT_DELAY_S, self._report_all)
        self._shared_reports = ReportQueue(runtime.loop, SHARED_ACK_S, self._report_all)
        unicast.register(LargeRepair, self._receive_large)

    def close(self) -> None:
        self._prompt_reports.close()
        self._shared_reports.close()
        for peer in self.peers.values():
            peer.close()
        self.peers.clear()
        self.pending_peers.clear()

    @property
    def is_in_groups(self) -> bool:
        """Whether any local agent has joined a group, or observes one. Queue groups do not count."""
        is_observing = self._observers.members.is_in_groups
        return self._members.is_in_groups or is_observing or bool(self._conflating_subscribers.by_topic)

    def is_joined(self, topic: bytes) -> bool:
        """Whether a local agent has joined exactly this topic."""
        return self._members.is_joined(topic) or topic in self._conflating_subscribers.by_topic

    def joined_topics(self) -> list[bytes]:
        """Return the topics that local agents have joined or observe."""
        topics = (*self._members.topics, *self._conflating_subscribers.by_topic, *self._observers.members.topics)
        return [topic for topic in topics if topic != BROADCAST_TOPIC]

    # -- peers ---------------------------------------------------------------------------------------------------------

    def feed(self, node_id: str, topic: bytes) -> TopicFeed | None:
        """Return this node's subscription to a peer's topic, or None if there is none."""
        peer = self.peers.get(node_id)
        return None if peer is None else peer.feeds.get(topic)

    def has_received(self, peer: PeerSubscription) -> bool:
        """Whether the peer has published anything to a group that a local agent is in."""
        is_conflating = self._conflating_subscribers.has_received(peer.node_id)
        return is_conflating or any((feed.subscriber.expected or 0) > 1 for feed in peer.feeds.values())

    def _live_publishers(self) -> list[str]:
        return [node_id for node_id, peer in self.peers.items() if not peer.is_away and self.has_received(peer)]

    def connect(
        self,
        node_id: str,
        incarnation: int,
        address: PeerAddress | None,
        *,
        supports_conflation: bool,
        supports_observers: bool,
    ) -> None:
        """Subscribe to a peer's messages. If ``address`` is None, the connection is made once an address is found.

        ``supports_conflation`` is False if the peer is too old to support ``newest=True`` subscriptions. Such a peer
        sends every message, and this node drops the superseded messages itself.
        """
        peer = self.peers.get(node_id)
        if peer is not None and peer.incarnation == incarnation:
            peer.move(address)
            return
        self.disconnect(node_id)
        peer = self.peers[node_id] = PeerSubscription(
            self._runtime,
            self._links,
            node_id,
            incarnation,
            address,
            self.receive,
            self._prompt_reports.add,
            self._tick_soon,
            supports_conflation,
            supports_observers,
        )
        self._announce_observers(peer)
        # ``reversed`` puts the broadcast topic last. When a publisher sees the subscription to broadcasts, it assumes
        # that all of this node's group subscriptions have arrived.
        for topic in (
            *self._conflating_subscribers.by_topic,
            *reversed(self._members.topics),
        ):
            if topic != BROADCAST_TOPIC or self._hears_broadcasts:
                self._subscribe(peer, topic)

    def _announce_observers(self, peer: PeerSubscription) -> list[asyncio.Event]:
        """Tell a peer which groups local agents observe. Returns events that are set when the peer confirms."""
        if not peer.supports_observers:
            topics = [topic for topic in self._observers.members.topics if topic != BROADCAST_TOPIC]
            return [self._subscribe(peer, topic).answered for topic in topics]
        if not self._observers.members.is_in_groups:
            return []
        confirmed = peer.expect_observers()

        async def announce() -> None:
            if peer.catching_up is not None:
                # Catching up announces the observers first, with the time at which they began.
                await asyncio.wait([peer.catching_up])
            await self._observers.announce(peer.node_id)
            confirmed.set()
            if self.peers.get(peer.node_id) is peer:
                peer.ask_for_broadcasts()
                if not self._hears_broadcasts and not peer.feeds:
                    self.decline_broadcasts(peer.node_id, peer.incarnation)

        self._runtime.tasks.spawn(announce())
        return [confirmed]

    def announce_observers(self) -> list[asyncio.Event]:
        """Tell all peers which groups local agents observe. Returns events that are set as the live peers confirm."""
        return [each for peer in self.peers.values() for each in self._announce_observers(peer) if not peer.is_away]

    def _member_tables(self, node_id: str) -> Sequence[LocalMembers]:
        """Return the tables of local agents to which this class delivers a peer's messages.

        Group members are always included. Observers, such as ``zmesh listen``, normally get messages through a separate
        protocol. They are included only if the peer is too old to support that protocol.
        """
        peer = self.peers.get(node_id)
        return (self._members,) if peer is None or peer.supports_observers else (self._members, self._observers.members)

    def _subscribe(self, peer: PeerSubscription, topic: bytes) -> TopicFeed:
        topic = peer.topic_for(topic)
        is_new = topic not in peer.feeds
        feed = peer.subscribe(topic)
        if topic[0] == CONFLATED and feed.is_confirmed:
            self._conflating_subscribers.ask_retained(peer.node_id, topic)
        if is_new and topic[0] == GROUP:
            for members in self._member_tables(peer.node_id):
                for agent_id, last in members.retained_wanted(topic).items():
                    self.replays.start(feed, agent_id, last, is_new=True)
        if topic == BROADCAST_TOPIC and feed.subscriber.expected is None:
            feed.subscriber.expected = self._tree_position(peer.node_id, peer.incarnation)
        return feed

    def peer_away(self, node_id: str) -> None:
        """Stop waiting for a dead or departed peer to confirm subscriptions. Calling ``connect`` undoes this."""
        peer = self.peers.get(node_id)
        if peer is not None:
            peer.go_away()

    def disconnect(self, node_id: str) -> None:
        """Remove a peer that is permanently gone, or has a new incarnation."""
        peer = self.peers.pop(node_id, None)
        if peer is not None:
            peer.close()
            self.pending_peers.pop(peer, None)
            self._conflating_subscribers.forget_peer(node_id)
            for feed in peer.feeds.values():
                self.replays.end(feed.replays.values())
                if (feed.subscriber.expected or 0) > 1:
                    self._links.ended_sessions.receiving_ended(feed.origin, feed.subscriber.expected or 0)

    def reconnected(self, node_id: str) -> None:
        """Renew the wildcard and ``newest=True`` subscriptions after a reconnect, in case the peer has lost them.

        Sending an acknowledgement (POSITION) is enough, because the peer also treats it as a request to subscribe.
        """
        peer = self.peers.get(node_id)
        if peer is None:
            return
        for feed in peer.feeds.values():
            if feed.topic[0] in (PATTERN, CONFLATED) and feed.is_confirmed:
                self._send_control(feed, TopicControlKind.POSITION, feed.subscriber.expected or 0)

    def renew(self, node_id: str) -> None:
        """Subscribe to everything again at a peer that may have forgotten this node."""
        peer = self.peers.get(node_id)
        if peer is not None:
            peer.ask_again()
            self._announce_observers(peer)
        self._conflating_subscribers.renew(node_id)

    def policy_changed(self) -> None:
        """Mark the subscriptions that the new access policy forbids, and resubscribe to those that it allows again."""
        may = self._runtime.access.may_here
        for peer in self.peers.values():
            for feed in peer.feeds.values():
                if feed.origin.group is not None and not may(Act.WATCH, feed.origin.group):
                    feed.was_forbidden = True
            if any(feed.was_forbidden for feed in peer.feeds.values()):
                peer.ask_again()
            self._tick_soon(peer)

    # -- broadcasts, which come along trees in a wide mesh -------------------------------------------------------------

    def stop_broadcasts(self) -> list[tuple[str, int, int]]:
        """Unsubscribe from broadcasts. Returns (node id, incarnation, next expected message number) for each peer."""
        self._hears_broadcasts = False
        feeds = [peer.feeds[BROADCAST_TOPIC] for peer in self.peers.values() if BROADCAST_TOPIC in peer.feeds]
        for peer in self.peers.values():
            self._unsubscribe(peer, BROADCAST_TOPIC)
        positions = ((feed.node_id, feed.incarnation, feed.subscriber.expected) for feed in feeds)
        return [(node_id, incarnation, position) for node_id, incarnation, position in positions if position]

    def start_broadcasts(self) -> None:
        """Subscribe to every peer's broadcasts again, starting after the last broadcast received from that peer."""
        self._hears_broadcasts = True
        for peer in self.peers.values():
            self._subscribe(peer, BROADCAST_TOPIC)

    def decline_broadcasts(self, node_id: str, incarnation: int) -> None:
        """Tell a publisher not to wait for this node's subscription to broadcasts."""
        control = TopicControl(TopicControlKind.UNSUBSCRIBED, BROADCAST_TOPIC, incarnation, 0)
        self._links.link_to_node(node_id).add_topic_control(control)

    # -- groups --------------------------------------------------------------------------------------------------------

    def replay(self, topic: bytes, agent_id: int, last: int, *, is_observer: bool = False) -> None:
        """Fetch retained messages for an agent that is joining ``topic``, up to ``last`` per publisher and group.

        This covers only the groups that this node already subscribes to. ``_subscribe`` handles new groups.
        """
        pattern = group_of(topic) if topic[0] == PATTERN else None
        if not last:
            return
        for peer in self.peers.values():
            if is_observer and peer.supports_observers:
                continue
            for feed in peer.feeds.values():
                if feed.topic == topic or (pattern is not None and matches(pattern, feed.origin.group or "")):
                    is_new = not self._members.is_received_by(agent_id, feed.topic)
                    self.replays.start(feed, agent_id, last, is_new=is_new)

    def subscribe(self, topic: bytes) -> None:
        """Subscribe to a topic at every connected peer, without waiting."""
        for peer in self.peers.values():
            self._subscribe(peer, topic)

    def feeds_of(self, topic: bytes) -> list[TopicFeed]:
        """Return the subscriptions to a topic at the live peers."""
        feeds = (peer.feeds.get(peer.topic_for(topic)) for peer in self.peers.values() if not peer.is_away)
        return [feed for feed in feeds if feed is not None]

    def start_at(self, peer: PeerSubscription, start: TopicStart, *, is_resumed: bool) -> None:
        """Start a late subscription where the publisher says. Messages that the publisher has dropped count as lost.

        ``is_resumed`` means that this node had the subscription when it last disconnected from the publisher.
        """
        topic = b"g" + start.group.encode() + b"\0"
        feed = peer.feeds.get(topic) or self._subscribe_by_pattern(peer, topic)
        if feed is None or feed.is_confirmed:
            return
        received_below, _ = self._links.ended_sessions.received(feed.origin.id_prefix)
        first = received_below if is_resumed and received_below else start.first
        now = self._runtime.clock()
        self._apply(feed, feed.subscriber.receive_subscribed(now, first))
        expected = feed.subscriber.expected or 0
        effects = feed.subscriber.receive_gone(now, start.oldest)
        self._apply(feed, effects, expected, "the publisher learned of the subscription too late")
        self._receive_control(peer, TopicControl(TopicControlKind.SUBSCRIBED, topic, peer.incarnation, start.end))

    def caught_up(self, peer: PeerSubscription) -> None:
        """Process the confirmations that were postponed while this node caught up with a peer."""
        postponed = peer.postponed
        peer.postponed = {}
        for control in postponed.values():
            self._receive_control(peer, control)

    def stop_replays(self, agent_id: int) -> None:
        """Stop fetching retained messages for the groups that an agent has left."""
        is_received_by = self._members.is_received_by
        self.replays.drop([r for r in self.replays.of(agent_id) if not is_received_by(agent_id, r.feed.topic)])

    def unsubscribe_unused(self, topic: bytes) -> list[str]:
        """Unsubscribe from ``topic`` if no local agent needs it. Returns the node ids of the live peers.

        If ``topic`` is a wildcard pattern, also unsubscribe from the groups that are no longer needed.
        """
        for peer in self.peers.values():
            peer_topic = peer.topic_for(topic)
            candidates = list(peer.feeds) if peer_topic[0] == PATTERN else [peer_topic]
            for other in candidates:
                if not self._is_received(peer, other):
                    self._unsubscribe(peer, other)
        return [node_id for node_id, peer in self.peers.items() if not peer.is_away]

    def _is_received(self, peer: PeerSubscription, topic: bytes) -> bool:
        if topic[0] == CONFLATED:
            return topic in self._conflating_subscribers.by_topic
        if any(members.is_received(topic) for members in self._member_tables(peer.node_id)):
            return True
        if peer.supports_conflation:
            return False
        is_joined = b"n" + topic[1:] in self._conflating_subscribers.by_topic
        return is_joined or (topic[0] == GROUP and bool(self._conflating_subscribers.of(group_of(topic) or "")))

    def _unsubscribe(self, peer: PeerSubscription, topic: bytes) -> None:
        feed = peer.unsubscribe(topic)
        if feed is not None:
            self.replays.drop(feed.replays.values())
            self._send_control(feed, TopicControlKind.UNSUBSCRIBED, 0)

    # -- frames and control messages -----------------------------------------------------------------------------------

    def receive(  # noqa: C901  # Splitting this hot path would add calls.
        self, peer: PeerSubscription, path: LastArrival, data: bytes, body: bytes | None = None
    ) -> None:
        """Process a frame from a peer's PUB socket or link. A large frame's payload arrives separately, as ``body``."""
        end = data.find(b"\0") + 1
        feed = peer.feeds.get(data[:end])
        if feed is None:
            # This node unsubscribed while the frame was in flight.
            return
        try:
            if data[0] == CONFLATED:
                self._conflating_subscribers.receive_copy(peer.node_id, peer.incarnation, data[end:])
                return
            frame = decode_topic_frame(data[end:] if len(data) < COPIED_BYTES else memoryview(data)[end:])
        except ProtocolViolation as violation:
            self._runtime.refuse(peer.node_id, violation)
            return
        statistics = self._runtime.statistics
        record_groups = frame.record_groups
        size = len(data)
        statistics.frames_received += 1
        statistics.bytes_received += size
        if frame.incarnation != peer.incarnation:
            statistics.dropped_stale += 1
            return
        now = self._runtime.clock()
        path.published_at_ms = frame.timestamp
        path.arrived_at = now
        record_group = record_groups[0]
        if self._newcomers.postpone(now, feed.origin, record_groups):
            # The sending agent is not in the registry yet, so the policy cannot be checked. Drop the frame: the
            # publisher will retransmit it.
            return
        if body is not None:
            record_group.payloads[0] = body
            size = size + len(body)
        count = (
            len(record_group.payloads)
            if len(record_groups) == 1
            else sum(len(record_group.payloads) for record_group in record_groups)
        )
        published = PublishedMessages(
            record_groups, frame.first, frame.timestamp, size, frame.options, record_group.priority, frame.age_ms
        )
        busy_notices = self._busy_notices
        if busy_notices.due_at == inf:
            busy_notices.due_at = now + NOTICE_INTERVAL_S
        elif now >= busy_notices.due_at:
            busy_notices.send(now)
        # The peer is streaming if its frames follow each other closely, and it has not asked for prompt reports.
        is_streaming = peer.prompt_until <= now < peer.last_frame_at + SHARED_ACK_S
        peer.last_frame_at = now
        if is_streaming and size <= SMALL_FRAME_BYTES and peer.node_id in self._links.sharing_acks:
            self._shared_reports.add(feed)
            if len(self._shared_reports.feeds) == MAX_SHARED_REPORTS:
                self._shared_reports.hurry()
        else:
            self._prompt_reports.add(feed)
        subscriber = feed.subscriber
        if subscriber.take_next(now, frame.first, count, size):
            self._deliver(feed, published)
            if not subscriber.is_report_due:
                return
        elif record_group.priority >= HIGH and not feed.replays:
            self._apply(feed, subscriber.receive_urgent(now, frame.first, count, size, published, record_group.after))
        else:
            self._apply(feed, subscriber.receive(now, frame.first, count, size, published))
        self._runtime.timers.wake(TimerGroup.TOPICS)
        self._report(feed, now)

    def _receive_large(self, node_id: str, control: LargeRepair, body: bytes | None) -> None:
        peer = self.peers.get(node_id)
        if peer is not None and body is not None:
            if control.head:
                self.receive(peer, peer.arrivals.link, control.head, body)
            else:
                self.receive_repairs(node_id, [body])

    def receive_repairs(self, node_id: str, repairs: Iterable[bytes]) -> None:
        """Process the retransmitted frames and the pages of retained messages that a peer has sent over its link."""
        peer = self.peers.get(node_id)
        if peer is not None:
            for data in repairs:
                if data[:1] == RETAINED:
                    self._receive_retained(peer, data)
                else:
                    self.receive(peer, peer.arrivals.link, data)

    def _receive_retained(self, peer: PeerSubscription, data: bytes) -> None:
        end = data.find(b"\0") + 1
        feed = peer.feeds.get(b"g" + data[1:end])
        if feed is not None:
            try:
                self.replays.receive(feed, memoryview(data)[end:])
            except ProtocolViolation as violation:
                self._runtime.refuse(peer.node_id, violation)

    def receive_control(self, node_id: str, control: TopicControl) -> None:
        """Process a publisher's control message about a topic: SUBSCRIBED, TAIL or GONE."""
        peer = self.peers.get(node_id)
        if peer is None and control.topic == BROADCAST_TOPIC and not self._hears_broadcasts:
            # The publisher still treats this node as a subscriber, so send UNSUBSCRIBED again.
            self.decline_broadcasts(node_id, control.incarnation)
        if peer is None or peer.incarnation != control.incarnation:
            return
        feed = peer.feeds.get(control.topic)
        if peer.catching_up is None or control.topic == BROADCAST_TOPIC or (feed is not None and feed.is_confirmed):
            self._receive_control(peer, control)
        elif control.kind is TopicControlKind.SUBSCRIBED and len(peer.postponed) < MAX_TOPICS_PER_PEER:
            # The position in this confirmation may lie after messages that this node must still get. Use it only if the
            # catch-up (see ``interests/catch_up.py``) finds no earlier start.
            peer.postponed.setdefault(control.topic, control)

    def _receive_control(self, peer: PeerSubscription, control: TopicControl) -> None:
        node_id = peer.node_id
        feed = peer.feeds.get(control.topic) or self._subscribe_by_pattern(peer, control.topic)
        if feed is None:
            # This node is not subscribed. Send UNSUBSCRIBED again, so that the publisher does not wait for this node.
            link = self._links.link_to_node(node_id)
            link.add_topic_control(TopicControl(TopicControlKind.UNSUBSCRIBED, control.topic, control.incarnation, 0))
            return
        now = self._runtime.clock()
        if control.kind is TopicControlKind.GONE:
            expected = feed.subscriber.expected or 0
            self._apply(feed, feed.subscriber.receive_gone(now, control.position), expected)
        elif control.kind is TopicControlKind.SUBSCRIBED:
            self._apply(feed, feed.subscriber.receive_subscribed(now, control.position))
            if control.topic[0] == CONFLATED and (feed.was_forbidden or not feed.is_confirmed):
                # After a quick leave and join, a request may have arrived while the publisher had no subscription.
                self._conflating_subscribers.renew(node_id)
                self._conflating_subscribers.ask_retained(node_id, control.topic)
            peer.confirmed(feed)
            # Clear ``was_forbidden`` if this node has missed no messages. Otherwise, ``_apply`` still needs the flag,
            # to report that the access policy caused the loss.
            feed.was_forbidden &= control.position > (feed.subscriber.expected or 0)
            self.replays.begin(feed)
            if not self._hears_broadcasts and all(feed.is_confirmed for feed in peer.feeds.values()):
                self.decline_broadcasts(node_id, control.incarnation)
        else:
            feed.subscriber.receive_position(now, control.position)
            peer.prompt_until = now + PROMPT_POSITIONS_S
            self._shared_reports.hurry()
        self._report(feed, now)

    def _subscribe_by_pattern(self, peer: PeerSubscription, topic: bytes) -> TopicFeed | None:
        """Subscribe to a group that a publisher has announced, if it matches a local agent's wildcard pattern."""
        if len(peer.feeds) >= CROWDED_FEEDS:
            self._forget_idle(peer)
        if len(peer.feeds) >= MAX_TOPICS_PER_PEER:
            reason = f"the node publishes to more than {MAX_TOPICS_PER_PEER} groups, which is the limit"
            self._runtime.incidents.report(IncidentKind.TOO_MANY_GROUPS, source=peer.node_id, reason=reason)
            return None
        try:
            is_wanted = self._is_received(peer, topic) and (topic != BROADCAST_TOPIC or self._hears_broadcasts)
            return self._subscribe(peer, topic) if is_wanted else None
        except UnicodeDecodeError:
            return None

    def _forget_idle(self, peer: PeerSubscription) -> None:
        """Evict the idle subscriptions to groups that agents receive only through a wildcard pattern.

        When such a group is used again, its publisher announces it, and this node resubscribes.
        """
        now = self._runtime.clock()
        joined = {*self._members.topics, *map(peer.topic_for, self._conflating_subscribers.by_topic)}
        joined.update(self._observers.members.topics)
        if now < peer.idle_until:
            return
        idle = {
            topic: feed.subscriber.expected
            for topic, feed in peer.feeds.items()
            if topic[0] == GROUP and topic not in joined and feed.is_idle
        }
        for topic in [topic for topic, expected in idle.items() if peer.idle.get(topic) == expected]:
            peer.unsubscribe(topic)
            del idle[topic]
        peer.idle = idle
        peer.idle_until = now + IDLE_FEED_S

    def _apply(
        self,
        feed: TopicFeed,
        effects: Iterable[SubscriberEffect[PublishedMessages]],
        expected: int = 0,
        cause: str = "",
    ) -> None:
        """Carry out the effects that a subscription's state machine has returned, such as delivering a frame.

        ``expected`` is the feed's next message number before these effects. A ``Lost`` effect has only a count, so
        ``expected`` is needed to work out which messages were lost. ``cause`` says why, if the caller knows.
        """
        for effect in effects:
            if isinstance(effect, Deliver):
                expected = effect.frame.first + sum(
                    len(record_group.payloads) for record_group in effect.frame.record_groups
                )
                self._deliver(feed, effect.frame)
            elif isinstance(effect, Overtaken):
                expected += effect.count
            elif isinstance(effect, Lost):
                prefix = feed.origin.id_prefix
                node_id = feed.node_id
                where = "broadcasts" if feed.origin.group is None else f"group {feed.origin.group!r}"
                detail = "the policy did not allow this node to receive them" if feed.was_forbidden else cause
                why = detail or (TOO_SLOW if feed.subscriber.has_overflowed(expected) else OUTAGE)
                self._runtime.losses.record(
                    LossCause.TOPIC_GAP,
                    prefix,
                    expected,
                    effect.count,
                    detail=detail,
                    from_node=node_id,
                )
                for members in self._member_tables(node_id):
                    members.report_missed(feed.topic, feed.origin, expected, effect.count, feed.was_forbidden)
                logger.warning("lost %d message(s) from node %s in %s: %s", effect.count, node_id, where, why)
                self._replay_missed(feed, range(expected, expected + effect.count))
                expected += effect.count
            elif effect.repair:
                self._send_control(feed, TopicControlKind.REPAIR, effect.position)
                if feed.node_id in self.peers:
                    self.peers[feed.node_id].probe(feed.topic)
            else:
                self._send_control(feed, TopicControlKind.POSITION, effect.position)

    def _deliver(self, feed: TopicFeed, frame: PublishedMessages) -> None:
        if self._conflating_subscribers.by_topic and not feed.supports_conflation and feed.origin.group is not None:
            self._conflating_subscribers.take_frame(feed.origin, feed.incarnation, frame)
        # ``deliver`` returns the bytes that agents have not handled yet, which count against the flow control window.
        if held_bytes := self._members.deliver(feed.topic, feed.origin, frame, feed, feed.replays, self._busy_notices):
            feed.hold(held_bytes, self._members.count(feed.topic))
        if self._observers.by_id and feed.origin.group is not None:
            for observers in self._member_tables(feed.node_id)[1:]:
                if held_bytes := observers.deliver(feed.topic, feed.origin, frame, feed, feed.replays):
                    feed.hold(held_bytes, self._members.count(feed.topic) + observers.count(feed.topic))

    def _replay_missed(self, feed: TopicFeed, missed: range) -> None:
        """Request the retained messages among those that agents have missed, in an outage or because of the policy."""
        feed.was_forbidden = False
        for agent_id, last in self._members.retained_wanted(feed.topic).items():
            self.replays.start(feed, agent_id, last, is_new=False, missed=missed)

    def _send_control(self, feed: TopicFeed, kind: TopicControlKind, position: int) -> None:
        control = TopicControl(kind, feed.topic, feed.incarnation, position)
        self._links.link_to_node(feed.node_id).add_topic_control(control)

    # -- time ----------------------------------------------------------------------------------------------------------

    @property
    def unreported(self) -> list[TopicFeed]:
        """The feeds that have yet to send an acknowledgement, or are missing messages."""
        return [feed for feed in self._prompt_reports.feeds | self._shared_reports.feeds if feed.is_subscribed]

    def _report_all(self, feeds: Iterable[TopicFeed]) -> None:
        """Send acknowledgements, which tell the publishers how far this node has got in their topics."""
        self._busy_notices.due_at = inf
        now = self._runtime.clock()
        link = None
        for feed in feeds:
            if not feed.is_subscribed:
                # Send no acknowledgement, because the publisher would treat it as a new subscription.
                continue
            if position := feed.subscriber.take_position():
                if link is None or link.node_id != feed.node_id:
                    link = self._links.link_to_node(feed.node_id)
                    link.schedule_flush()
                link.controls.append(TopicControl(POSITION, feed.topic, feed.incarnation, position))
            else:
                self._report(feed, now)

    def _report(self, feed: TopicFeed, now: float) -> None:
        """Send a feed's acknowledgement or retransmission request if one is due, and schedule the next report."""
        subscriber = feed.subscriber
        if subscriber.expected is not None and subscriber.expected < subscriber.known_end and feed.is_subscribed:
            self._wait_for_frames_in_transit(feed, subscriber.expected, now)
        self._apply(feed, subscriber.handle_timeout(now))
        due = subscriber.next_deadline()
        if due is None:
            return
        if due < now + SHARED_ACK_S:
            self._prompt_reports.add(feed)
        else:
            self._shared_reports.add(feed)

    def _wait_for_frames_in_transit(self, feed: TopicFeed, missing: int, now: float) -> None:
        """Delay the request to retransmit message number ``missing`` for as long as it may still be on its way."""
        arrivals = self.peers[feed.node_id].arrivals
        if feed.gap is None or feed.gap.position != missing:
            feed.gap = arrivals.new_gap(now, missing, self._links.link_to_node(feed.node_id).controls_sent_at_ms)
        feed.subscriber.postpone_repair(arrivals.in_transit_until(feed.gap))

    def tick(self, now: float) -> float:
        """Retry pending connections and unanswered requests. Returns the time at which to call this again."""
        due = min(self.replays.tick(now), self._members.slow_consumers.tick(now))
        for peer in list(self.pending_peers):
            peer_due = peer.tick(now)
            if peer_due == inf:
                del self.pending_peers[peer]
            due = min(due, peer_due)
        return due

    def _tick_soon(self, peer: PeerSubscription) -> None:
        self.pending_peers[peer] = None
        self._runtime.timers.wake()


# -- one peer ----------------------------------------------------------------------------------------------------------
#
# A node subscribes to a peer's groups first, and to the peer's broadcasts last. The peer waits for the broadcast
# subscription before it starts publishing. This order ensures that the node does not miss the first group messages.

# An unconfirmed subscription is retried with this backoff.
ASK_AGAIN: Final = Backoff(0.2, 2.0)
# A node waits up to this long for a peer to confirm the group subscriptions, and then subscribes to broadcasts anyway.
# The timeout is needed because a peer with too many topics never confirms.
GROUPS_FIRST_S: Final = 1.0
# A connection is probed at most this often, which is as long as it takes to time out.
PROBE_INTERVAL_S: Final = 5.0


class _Unanswered(Struct):
    """A subscription that the peer has not confirmed yet."""

    wait_s: float
    again_at: float


class PeerSubscription:
    """This node's connection to the PUB socket of one peer process.

    ZeroMQ does not acknowledge subscriptions, so the peer confirms each one over the link. This node retries
    unconfirmed subscriptions with exponential backoff. After a reconnect, each subscription continues where it stopped.
    """

    def __init__(
        self,
        runtime: NodeRuntime,
        links: LinkTable,
        node_id: str,
        incarnation: int,
        address: PeerAddress | None,
        received: Callable[[PeerSubscription, LastArrival, bytes], None],
        report_later: Callable[[TopicFeed], None],
        tick_soon: Callable[[PeerSubscription], None],
        supports_conflation: bool,
        supports_observers: bool,
    ) -> None:
        """``received`` is called with each incoming frame. ``report_later`` schedules an acknowledgement.

        ``tick_soon`` asks the owner to call this object's ``tick`` regularly, until ``tick`` returns infinity.
        """
        self.node_id = node_id
        self.incarnation = incarnation
        self.supports_conflation = supports_conflation
        self.supports_observers = supports_observers
        self._observers_confirmed: asyncio.Event | None = None
        self.address: PeerAddress | None = None
        self.feeds: dict[bytes, TopicFeed] = {}
        self.is_away = False
        self.arrivals = FrameArrivals()
        self.last_frame_at = -inf
        # Until this time, the peer's frames get prompt reports, because the peer has asked for an acknowledgement.
        self.prompt_until = -inf
        # While this task asks where late subscriptions begin, the peer's confirmations wait in ``postponed``.
        self.catching_up: asyncio.Task[None] | None = None
        self.postponed: dict[bytes, TopicControl] = {}
        # ``Subscriptions._forget_idle`` scans for idle topics, and saves each one's next message number in ``idle``.
        # The following scan evicts the topics whose number is unchanged. No scan runs before ``idle_until``.
        self.idle: dict[bytes, int | None] = {}
        self.idle_until = 0.0
        # A subscription request for each of these topics has been sent to the peer's current address.
        self._asked: dict[bytes, None] = {}
        self._unanswered: dict[bytes, _Unanswered] = {}
        self._runtime = runtime
        self._links = links
        self._received = received
        self._report_later = report_later
        self._tick_soon = tick_soon
        self._subscription: SubscribeSocket | None = None
        self._groups_first_until = 0.0
        self._probe_at = runtime.clock() + PROBE_INTERVAL_S
        self.move(address)

    def move(self, address: PeerAddress | None) -> None:
        """Reconnect if the peer's address has changed. Each subscription resumes after the last message it received."""
        self.is_away = False
        self._tick_soon(self)
        if address is None and self.address is not None:
            self._links.find_address(self.node_id)  # The peer has moved, for example to a relay.
        if address is None or address == self.address:
            return
        if self._subscription is not None:
            self._subscription.close()
        self.address = address
        self._subscription = None
        self._connect()

    def _connect(self) -> None:
        if self.address is None:
            return
        received = partial(self._received, self, self.arrivals.socket)
        try:
            self._subscription = self._runtime.transports.new_subscription(self.address, received)
        except OSError as error:
            # The process has run out of file descriptors. ``tick`` will try again.
            self._runtime.cannot_connect(self.node_id, error)
            return
        self._groups_first_until = self._runtime.clock() + self._runtime.with_min_wait(GROUPS_FIRST_S)
        self._asked.clear()
        self._unanswered.clear()
        for topic in self.feeds:
            if topic != BROADCAST_TOPIC:
                self._ask(topic)
        self.ask_for_broadcasts()

    def go_away(self) -> None:
        """Mark the peer as dead or departed, and wake the tasks that wait for it to confirm a subscription."""
        self.is_away = True
        for feed in self.feeds.values():
            feed.answered.set()

    def topic_for(self, topic: bytes) -> bytes:
        """Return the form of ``topic`` that this peer supports.

        An older peer has no conflated (``newest=True``) topics, so the group's regular topic is used instead.
        """
        return topic if topic[0] != CONFLATED or self.supports_conflation else topic_of(group_of(topic))

    def subscribe(self, topic: bytes) -> TopicFeed:
        feed = self.feeds.get(topic)
        if feed is None:
            feed = self.feeds[topic] = TopicFeed(
                self.node_id,
                self.incarnation,
                topic,
                self._runtime.window_bytes,
                self._report_later,
                self._runtime.clock,
                self.supports_conflation,
            )
            if topic == BROADCAST_TOPIC:
                self.ask_for_broadcasts()
            else:
                self._ask(topic)
        return feed

    def unsubscribe(self, topic: bytes) -> TopicFeed | None:
        feed = self.feeds.pop(topic, None)
        if feed is not None:
            feed.end()
        if feed is not None and self._subscription is not None:
            self._asked.pop(topic, None)
            self._unanswered.pop(topic, None)
            self._subscription.unsubscribe(topic)
        return feed

    def confirmed(self, feed: TopicFeed) -> None:
        """Record that the peer has confirmed a subscription."""
        feed.is_confirmed = True
        feed.answered.set()
        self._unanswered.pop(feed.topic, None)
        self.ask_for_broadcasts()

    def tick(self, now: float) -> float:
        """Look up the peer's address if necessary, and repeat the subscriptions that it has not confirmed."""
        if self.is_away:
            return inf
        if self._subscription is None and self.address is not None:
            self._connect()
        if self._subscription is None:
            due = self._links.find_address(self.node_id)
            return due if self.address is None else now
        self.ask_for_broadcasts()
        due = self._groups_first_until if now < self._groups_first_until else inf
        for topic, unanswered in self._unanswered.items():
            if now >= unanswered.again_at:
                if self._is_forbidden(topic):
                    continue
                self._subscription.subscribe(topic)
                unanswered.wait_s = ASK_AGAIN.longer(unanswered.wait_s)
                unanswered.again_at = now + unanswered.wait_s
            due = min(due, unanswered.again_at)
        return due

    def _is_forbidden(self, topic: bytes) -> bool:
        """Return whether the access policy forbids subscribing to ``topic``.

        A forbidden subscription is not retried, because the refusals would fill the peer's audit log.
        """
        group = group_of(topic)
        return group is not None and not self._runtime.access.allows(Act.WATCH, group)

    def ask_again(self) -> None:
        """Send all subscription requests again, and retry until the peer confirms them.

        Each confirmation includes the publisher's position, so it also reveals any missed messages.
        """
        self._unanswered = {topic: _Unanswered(ASK_AGAIN.first_s, 0.0) for topic in self._asked}
        self._tick_soon(self)

    def probe(self, topic: bytes) -> None:
        """Repeat a subscription, because frames of ``topic`` are missing, and the connection may be half-open.

        A publisher closes its end during an outage. A SUB socket notices that only when it sends something.
        """
        now = self._runtime.clock()
        if self._subscription is None or now < self._probe_at:
            return
        # Prefer to probe with the broadcast topic. The publisher confirms with its position, and on a busy topic, that
        # would make this node request frames that are still in transit.
        if BROADCAST_TOPIC in self._asked:
            topic = BROADCAST_TOPIC
        if topic in self._asked and not self._is_forbidden(topic):
            self._probe_at = now + PROBE_INTERVAL_S
            self._subscription.subscribe(topic)

    def expect_observers(self) -> asyncio.Event:
        """Delay the subscription to broadcasts until the caller sets the returned event, or ``GROUPS_FIRST_S`` passes.

        That subscription tells the peer to start publishing. The delay lets the caller register this node's observers
        with the peer first, so that the observers miss no messages.
        """
        self._observers_confirmed = asyncio.Event()
        return self._observers_confirmed

    def ask_for_broadcasts(self) -> None:
        """Subscribe to broadcasts if the peer has confirmed all group subscriptions and observers.

        While a confirmation is missing, this does nothing, unless ``GROUPS_FIRST_S`` has passed. It never waits.
        """
        if BROADCAST_TOPIC in self._asked or BROADCAST_TOPIC not in self.feeds:
            return
        waits = any(not feed.is_confirmed for topic, feed in self.feeds.items() if topic != BROADCAST_TOPIC)
        if self._observers_confirmed is not None and not self._observers_confirmed.is_set():
            waits = True
        if not waits or self._runtime.clock() >= self._groups_first_until:
            self._ask(BROADCAST_TOPIC)

    def _ask(self, topic: bytes) -> None:
        if self._subscription is not None:
            self._subscription.subscribe(topic)
            self._asked[topic] = None
            self._tick_soon(self)
            if not self.feeds[topic].is_confirmed:
                self._unanswered[topic] = _Unanswered(ASK_AGAIN.first_s, self._runtime.clock() + ASK_AGAIN.first_s)

    def close(self) -> None:
        self.go_away()
        if self.catching_up is not None:
            self.catching_up.cancel()
        for feed in self.feeds.values():
            feed.end()
        if self._subscription is not None:
            self._subscription.close()


class TopicFeed:
    """This node's subscription to one topic of one peer. It ends when the peer gets a new incarnation.

    The feed also applies backpressure. While local agents have too many unhandled bytes, it stops acknowledging
    messages, which makes the publisher wait.
    """

    __slots__ = (
        "_clock",
        "_full_since",
        "_report_later",
        "answered",
        "gap",
        "incarnation",
        "is_confirmed",
        "is_subscribed",
        "node_id",
        "origin",
        "replays",
        "subscriber",
        "supports_conflation",
        "topic",
        "was_forbidden",
    )

    serves_other_nodes = False

    def __init__(
        self,
        node_id: str,
        incarnation: int,
        topic: bytes,
        window_bytes: int,
        report_later: Callable[[TopicFeed], None],
        clock: Callable[[], float],
        supports_conflation: bool,
    ) -> None:
        # This is true if the publisher can drop superseded messages for subscribers that use ``newest=True``.
        self.supports_conflation = supports_conflation
        self.is_subscribed = True
        # This describes the latest gap, which may have been closed since.
        self.gap: TopicGap | None = None
        self.node_id = node_id
        self.incarnation = incarnation
        self.topic = topic
        self.subscriber: TopicSubscriber[PublishedMessages] = TopicSubscriber(window_bytes)
        self.origin = Origin(node_id, id_prefix_of(node_id, incarnation, topic), group_of(topic))
        # These are the transfers of retained messages that are in progress, keyed by agent id.
        self.replays: dict[int, RetainedReplay] = {}
        self.is_confirmed = False  # the publisher has answered the subscription
        # ``join`` waits for this event, which is set when the publisher confirms the subscription or goes away.
        self.answered = asyncio.Event()
        # This becomes true when the access policy forbids this subscription. If messages later turn out to be missing,
        # the policy is reported as the cause.
        self.was_forbidden = False
        self._report_later = report_later
        self._clock = clock
        self._full_since = inf

    @property
    def is_idle(self) -> bool:
        return self.is_confirmed and not self.replays and self.subscriber.is_settled

    def release(self, size: int) -> None:
        """Release the flow control credit for ``size`` bytes of messages that agents have finished with."""
        if self._full_since == inf:  # No report was held back, so the publisher would learn nothing new.
            self.subscriber.held_bytes -= size
            return
        self.subscriber.released(self._clock(), size)
        if not self.subscriber.is_full:
            self._full_since = inf
        self._report_later(self)

    def end(self) -> None:
        self.is_subscribed = False

    def hold(self, size: int, agents: int) -> None:
        """Record that ``size`` more bytes are waiting to be handled. ``agents`` is the number of recipients."""
        self.subscriber.handlers = agents or 1
        self.subscriber.held_bytes += size
        if self._full_since == inf and self.subscriber.is_full:
            self._full_since = self._clock()

    def is_blocked(self, credit: ConsumerCredit, now: float) -> bool:
        return self.is_held_up(credit, now, BEHIND_S)

    def is_held_up(self, credit: ConsumerCredit, now: float, wait_s: float) -> bool:
        """Return whether the agent that holds ``credit`` is blocking the publisher. All of these must be true:

        - The publisher has been blocked for ``wait_s``.
        - The agent has had a backlog for half of ``wait_s``.
        - The agent's backlog is at least half as large as that of the average local receiver.
        """
        is_large = 2 * (credit.size - credit.waived_bytes) * self.subscriber.handlers >= self.subscriber.held_bytes
        return is_large and now - self._full_since >= wait_s and now - credit.since >= wait_s / 2


# -- agents that join late get retained messages first -----------------------------------------------------------------


class RetainedReplays:
    """Tracks the replays in progress. A replay fetches a group's retained messages when a local agent joins."""

    def __init__(self, runtime: NodeRuntime, links: LinkTable, mailboxes: Mailboxes) -> None:
        self._runtime = runtime
        self._links = links
        self._mailboxes = mailboxes
        self._open: dict[RetainedReplay, None] = {}

    def start(self, feed: TopicFeed, agent_id: int, last: int, *, is_new: bool, missed: range | None = None) -> None:
        """Start fetching up to ``last`` of a publisher's newest retained messages for an agent.

        ``is_new`` means that the agent was not receiving the group before. If ``missed`` is given, the agent gets only
        the messages whose numbers are in that range.
        """
        before = feed.replays.get(agent_id)
        if not last or feed.topic[0] != GROUP or (before is not None and not before.done.is_set()):
            return
        replay = feed.replays[agent_id] = RetainedReplay(
            self._runtime, self._links, self._mailboxes, feed, agent_id, last, is_new=is_new, missed=missed
        )
        self._open[replay] = None
        self._runtime.timers.wake()
        replay.begin()
        self._advance(replay, self._runtime.clock())

    def begin(self, feed: TopicFeed) -> None:
        """Start fetching retained messages, now that the publisher has confirmed where the live messages begin."""
        for replay in list(feed.replays.values()):
            replay.begin()
            self._advance(replay, self._runtime.clock())

    def receive(self, feed: TopicFeed, data: memoryview) -> None:
        """Process a page of retained messages from a publisher. Raises ``ProtocolViolation`` if it is malformed."""
        page = decode_retained(data)
        if page.incarnation != feed.incarnation:
            self._runtime.statistics.dropped_stale += 1
            return
        for replay in list(feed.replays.values()):
            replay.receive(page)
            self._advance(replay, self._runtime.clock())

    def of(self, agent_id: int) -> list[RetainedReplay]:
        return [replay for replay in self._open if replay.agent_id == agent_id]

    def end(self, replays: Iterable[RetainedReplay]) -> None:
        """End the replays from a publisher that is gone. Agents get the live messages that were held back."""
        for replay in list(replays):
            self._finish(replay)

    def drop(self, replays: Iterable[RetainedReplay], *, is_closed: bool = False) -> None:
        """Cancel replays whose agents have left the group. Set ``is_closed`` if the agents were closed."""
        for replay in list(replays):
            self._open.pop(replay, None)
            replay.drop(is_closed=is_closed)

    def tick(self, now: float) -> float:
        """Repeat requests that were not answered."""
        for replay in list(self._open):
            self._advance(replay, now)
        return now if self._open else inf

    def _advance(self, replay: RetainedReplay, now: float) -> None:
        replay.ask(now)
        if replay.machine.is_done:
            if replay.machine.has_failed:
                logger.warning(
                    "node %s did not report its retained messages for %r", replay.feed.node_id, replay.feed.topic
                )
            self._finish(replay)

    def _finish(self, replay: RetainedReplay) -> None:
        if self._open.pop(replay, replay) is None:
            self._runtime.loop.call_soon(replay.deliver_deferred)


class RetainedReplay:
    """Fetches a group's retained messages from one publisher for one agent, and holds back new messages meanwhile.

    ``is_new`` means that the agent was not receiving the group before. For such an agent, every message published
    before the publisher's first reply is marked as retained, even if it arrives through the live subscription.
    """

    def __init__(
        self,
        runtime: NodeRuntime,
        links: LinkTable,
        mailboxes: Mailboxes,
        feed: TopicFeed,
        agent_id: int,
        last: int,
        *,
        is_new: bool,
        missed: range | None = None,
    ) -> None:
        self.machine = ReplayMachine(last)
        self._min_number = 0 if missed is None else missed.start
        if missed is not None:
            self.machine.begin(runtime.clock(), missed.stop)
        self.feed = feed
        self.node_id = feed.node_id
        self.agent_id = agent_id
        # This event is set when the replay has finished, failed or been cancelled.
        self.done = asyncio.Event()
        self._runtime = runtime
        self._links = links
        self._mailboxes = mailboxes
        self._origin = Origin(feed.node_id, feed.origin.id_prefix, feed.origin.group, is_retained=True)
        self._is_new = is_new
        # Batches of live messages wait here until the replay ends. Each key is the number of a batch's first message.
        self._deferred: dict[int, Batch] = {}

    def take_live(self, batch: Batch, first: int) -> int:
        """Deliver a batch of live messages, or hold it back if retained messages are still being fetched.

        ``first`` is the number of the batch's first message. Returns how many of the messages are still unhandled.
        """
        if self.done.is_set():
            self._end_at(first)
            return self._deliver(batch, first)
        self._deferred[first] = batch
        return batch.left

    def begin(self) -> None:
        """Start the replay. Does nothing until the publisher has said at which number the live messages begin."""
        expected = self.feed.subscriber.expected
        if self.machine.live_from is None and expected is not None:
            self.machine.begin(self._runtime.clock(), next(iter(self._deferred), expected))

    def receive(self, page: RetainedPage) -> None:
        """Deliver the retained messages in ``page`` that this agent needs, even if another agent requested the page."""
        may_publish = self._runtime.access.may_publish
        node_id = self.node_id
        group = self.feed.origin.group
        records = [
            RetainedMessage(r.number, r.timestamp, r.from_agent, r.key, r.payload, r.encoding, r.classes)
            for r in page.records
            if r.number >= self._min_number and may_publish(node_id, group, r.from_agent)
        ]
        records = opened_records(self._runtime, self.feed.origin, records)
        wanted = self.machine.receive(self._runtime.clock(), page.last, ReplayPage(page.first, page.until, records))
        if wanted:
            mailbox = self._mailboxes.get(self.agent_id)
            if mailbox is not None:
                batch = retained_batch(wanted, self._origin, self)
                # Keep these two statements apart. ``deliver`` may run handlers that reduce ``held_bytes``, and
                # ``held_bytes += deliver(...)`` would overwrite their change.
                held = mailbox.deliver(batch)
                self.machine.held_bytes += held * batch.credit_bytes

    def release(self, size: int) -> None:
        """Release the credit for ``size`` bytes of retained messages that the agent has finished with."""
        self.machine.released(size)

    def ask(self, now: float) -> None:
        """Ask the publisher for the next page of retained messages, if a request is due."""
        wanted = self.machine.handle_timeout(now)
        if wanted is not None:
            kind = TopicControlKind.REPLAY if wanted.last else TopicControlKind.REPLAY_MORE
            control = TopicControl(kind, self.feed.topic, self.feed.incarnation, wanted.last or wanted.first)
            self._links.link_to_node(self.feed.node_id).add_topic_control(control)

    def deliver_deferred(self) -> None:
        """Deliver the live messages that were held back during the replay.

        Call this from an event loop callback, never from a task. Delivery runs handlers immediately in a separate task,
        and asyncio cannot enter one task while another is running.
        """
        if self.feed.replays.get(self.agent_id) is not self:
            # The replay was dropped after this callback was scheduled.
            return
        self.done.set()
        deferred = self._deferred
        self._deferred = {}
        for first, batch in deferred.items():
            count = batch.left
            batch.credit_window.release((count - self._deliver(batch, first)) * batch.credit_bytes)
        self._end_at(self.feed.subscriber.expected or 0)

    @property
    def retained_until(self) -> int:
        """The message number below which even live messages are marked as retained, since they predate the join."""
        return self.machine.retained_until if self._is_new else 0

    def _end_at(self, number: int) -> None:
        """Remove this replay from the feed once ``number``, the next message number, reaches ``retained_until``.

        Until then, live messages must pass through the replay, which marks them as retained.
        """
        if number >= self.retained_until and self.feed.replays.get(self.agent_id) is self:
            del self.feed.replays[self.agent_id]

    def _deliver(self, batch: Batch, first: int) -> int:
        if first < self.retained_until:
            batch.messages = from_origin(batch.messages, self._origin)
        mailbox = self._mailboxes.get(self.agent_id)
        return 0 if mailbox is None else mailbox.deliver(batch)

    def drop(self, *, is_closed: bool) -> None:
        """Cancel this replay, and discard the live messages that it has held back.

        ``is_closed`` means that the agent was closed. The discarded messages are then reported as lost.
        """
        self.feed.replays.pop(self.agent_id, None)
        self.done.set()
        for batch in self._deferred.values():
            if is_closed:
                self._runtime.losses.record_received(LossCause.AGENT_CLOSED, list(batch.messages), self.agent_id)
            batch.credit_window.release(batch.left * batch.credit_bytes)
