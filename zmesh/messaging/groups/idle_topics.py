"""``IdleTopics``: evicts a publisher's idle topics, and forgets those that have not been used for an hour.

A program may use each group name only once, so a topic ends in two steps:

1. *Eviction* frees the ``PublishedTopic``, and keeps a ``PastTopic``, from which it can continue its numbering. That
   happens after ``EVICT_AFTER_S``, or earlier if there are many topics.
2. After ``FORGET_AFTER_S``, the publisher *forgets* the name. If it is used again, its numbering starts above that of
   all forgotten topics. A subscriber would take that jump for a loss, so the subscribers must forget the name first.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from math import inf
from typing import Final

from msgspec.structs import replace

from zmesh.base.bounded import BoundedTable
from zmesh.base.wildcards import matches
from zmesh.messaging.groups.local_members import BROADCAST_TOPIC, group_of
from zmesh.messaging.groups.topics import NodePatterns, PublishedTopic, TopicParts
from zmesh.messaging.protocol.frames import TopicControl, TopicControlKind
from zmesh.messaging.protocol.kept_frames import MAX_ABSENCE_S
from zmesh.messaging.protocol.topics import PastTopic

# The ages of the topics are checked at this interval, and only while there are any.
SWEEP_INTERVAL_S: Final = 300.0
EVICT_AFTER_S: Final = 600.0
# A subscriber that this node does not know can still count what it has missed for as long as a known one gets it.
FORGET_AFTER_S: Final = MAX_ABSENCE_S
# The topics of a subscriber that is cut off do not age for this long, so that it can count what it has missed.
MAX_CUT_OFF_S: Final = 7 * 86_400.0
# The publisher remembers the next message number of this many evicted topics, so that their numbering can continue. The
# limit matches ``MAX_TOPICS_PER_PEER``, the number of topics that a subscriber tracks for each publisher.
MAX_PAST_TOPICS: Final = 20_000


class IdleTopics:
    """Removes idle topics from a publisher's tables, and keeps a recreated topic from reusing a message number.

    Otherwise message ids would repeat, and subscribers could drop new messages as duplicates. Once a topic that stopped
    at 70 is forgotten, every topic that is not listed starts at 70 or above.
    """

    def __init__(
        self,
        parts: TopicParts,
        topics: dict[bytes, PublishedTopic],
        published: dict[str | None, PublishedTopic],
        ended_by_policy: Mapping[str, Collection[str]],
    ) -> None:
        """The last three arguments are the publisher's live tables."""
        self._parts = parts
        self._runtime = parts.runtime
        self._topics = topics
        self._published = published
        self._ended_by_policy = ended_by_policy
        self._evicted: BoundedTable[bytes, PastTopic] = BoundedTable(MAX_PAST_TOPICS)
        self._unlisted = PastTopic()
        # These nodes were sent FORGET for an evicted topic, and have yet to answer.
        self._unconfirmed: dict[bytes, dict[str, None]] = {}
        # These are the subscriptions of the nodes that are cut off, and until when each node's count.
        self._cut_off = NodePatterns()
        self._cut_off_until: dict[str, float] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False

    def close(self) -> None:
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()

    # -- numbering -----------------------------------------------------------------------------------------------------

    def take_past(self, name: bytes) -> PastTopic:
        """Remove and return the state from which a new or recreated topic starts."""
        if self._timer is None:
            self._sweep_later()
        self._unconfirmed.pop(name, None)
        return self._evicted.pop(name, self._unlisted)

    def next_number(self, name: bytes) -> int:
        return self._evicted.get(name, self._unlisted).next_record

    def known_end(self, name: bytes) -> int:
        """Like ``next_number``, but a topic that is not listed counts as having published nothing."""
        return self._evicted.get(name, PastTopic()).next_record

    def _raise_unlisted(self, name: bytes, forgotten: PastTopic) -> None:
        self._unconfirmed.pop(name, None)
        self._unlisted = PastTopic(max(forgotten.next_record, self._unlisted.next_record))

    # -- evicting ------------------------------------------------------------------------------------------------------

    def evict_all(self) -> None:
        for name, topic in list(self._topics.items()):
            if name != BROADCAST_TOPIC and topic.is_idle:
                self._evict(topic)

    def _evict(self, topic: PublishedTopic) -> None:
        name = topic.topic
        del self._topics[name]
        self._published.pop(topic.origin.group, None)
        self._parts.awaiting_acks.pop(topic, None)
        past = topic.machine.past(topic.meter.last_at)
        # A topic that only a closed subscription has created leaves no number that any node remembers.
        if past.used_at > -inf or past.listeners or self._has_cut_off_subscriber(topic.origin.group or ""):
            oldest = self._evicted.put(name, past)
            if oldest is not None:
                self._raise_unlisted(*oldest)

    # -- aging ---------------------------------------------------------------------------------------------------------

    def _sweep_later(self) -> None:
        if not self._is_closed:
            self._timer = self._runtime.loop.call_later(SWEEP_INTERVAL_S, self._sweep)

    def _sweep(self) -> None:
        self._timer = None
        now = self._runtime.clock()
        self._expire_cut_off(now)
        for topic in list(self._topics.values()):
            group = topic.origin.group
            is_old = topic.meter.last_at <= now - EVICT_AFTER_S
            if is_old and group is not None and topic.is_idle and not self._is_in_outage(group):
                self._evict(topic)

        old = (name for name, past in self._evicted.items() if past.used_at <= now - FORGET_AFTER_S)
        groups = {name: group_of(name) or "" for name in old}
        forgotten = {name: group for name, group in groups.items() if self._may_forget(group)}
        # A subscriber that has forgotten a name would count the messages of the history's marks as lost.
        self._parts.history.forget(set(forgotten.values()))
        for name, group in forgotten.items():
            self._ask_to_forget(name, group)

        self._runtime.clear_group_caches()
        if self._evicted or self._topics.keys() - {BROADCAST_TOPIC}:
            self._sweep_later()

    def _is_in_outage(self, group: str) -> bool:
        return group in self._parts.kept.by_group or self._has_cut_off_subscriber(group)

    def _may_forget(self, group: str) -> bool:
        # An observer has no subscription for each name, which it could be told to forget.
        is_observed = self._parts.observers.nodes_of(group)
        return not (is_observed or self._is_in_outage(group) or self._parts.history.frames_since(group, -inf))

    def _ask_to_forget(self, name: bytes, group: str) -> None:
        """Send FORGET to the nodes that may know an evicted topic, and forget it once there are none."""
        nodes = [node_id for node_id in self._parts.patterns.matching(group) if node_id not in self._parts.away]
        if name in self._unconfirmed:
            nodes = [node_id for node_id in nodes if node_id in self._unconfirmed[name]]
        if not nodes:
            self._raise_unlisted(name, self._evicted.pop(name))
            return
        self._unconfirmed[name] = dict.fromkeys(nodes)
        control = TopicControl(TopicControlKind.FORGET, name, self._runtime.incarnation, self.next_number(name))
        for node_id in nodes:
            self._parts.links.link_to_node(node_id).add_topic_control(control)

    def receive_forgotten(self, node_id: str, name: bytes) -> None:
        """Record that a subscriber has forgotten a name. This has no effect if the name was used again meanwhile."""
        unconfirmed = self._unconfirmed.get(name)
        if unconfirmed is None or node_id not in unconfirmed:
            return
        del unconfirmed[node_id]
        past = self._evicted[name]
        if unconfirmed:
            listeners = tuple(listener for listener in past.listeners if listener != node_id)
            self._evicted[name] = replace(past, listeners=listeners)
        else:
            self._raise_unlisted(name, self._evicted.pop(name))

    # -- subscribers that are cut off ----------------------------------------------------------------------------------

    def peer_cut_off(self, node_id: str, subscriptions: Collection[str]) -> None:
        """Keep the topics of a node that may return. ``subscriptions`` are those in its record."""
        if not subscriptions:
            return
        now = self._runtime.clock()
        self._expire_cut_off(now)
        self._cut_off.replace(node_id, subscriptions)
        self._cut_off_until[node_id] = now + MAX_CUT_OFF_S

    def end_cut_off(self, node_id: str) -> None:
        """Let the topics of a node that has returned or ended age again, after it has had the time to catch up."""
        if node_id in self._cut_off_until:
            until = self._runtime.clock() + SWEEP_INTERVAL_S
            self._cut_off_until[node_id] = min(until, self._cut_off_until[node_id])

    def _has_cut_off_subscriber(self, group: str) -> bool:
        """Whether a node has a position in the group, but gets no messages because of an outage or the policy."""
        if self._cut_off.matching(group) or self._parts.kept.absent_subscribers(group):
            return True
        return any(matches(pattern, group) for patterns in self._ended_by_policy.values() for pattern in patterns)

    def _expire_cut_off(self, now: float) -> None:
        for node_id in [node_id for node_id, until in self._cut_off_until.items() if until <= now]:
            del self._cut_off_until[node_id]
            self._cut_off.forget(node_id)
