"""``AbsentSubscribers``: continues the subscriptions of a node across an outage that has ended its session.

A publisher forgets a node that has been unreachable for the resume window. If the node's process may still be running,
an ``Absence`` takes the place of its subscriptions, and keeps the frames that it lacks (``protocol/kept_frames.py``).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from math import inf

from zmesh.base.process.timers import TimerGroup
from zmesh.base.records import NodeRecord
from zmesh.base.wildcards import matches, overlaps
from zmesh.messaging.groups.local_members import topic_of
from zmesh.messaging.groups.topics import PublishedTopic, TopicParts
from zmesh.messaging.protocol.kept_frames import MAX_ABSENCE_S, Absence
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.protocol.subscriber_state import Interest


class AbsentSubscribers:
    """Turns a node's subscriptions into an absence, and back into subscriptions when the same process returns."""

    def __init__(
        self,
        parts: TopicParts,
        topics: Mapping[bytes, PublishedTopic],
        open_topic: Callable[[str | None], PublishedTopic],
    ) -> None:
        """``topics`` is a live view of the publisher's topics, and ``open_topic`` recreates one that was evicted."""
        self._parts = parts
        self._runtime = parts.runtime
        self._kept = parts.kept
        self._topics = topics
        self._open_topic = open_topic

    def begin(self, node_id: str, incarnation: int, listed: tuple[str, ...]) -> bool:
        """Keep the frames of a node's subscriptions from now on. Call this before the publisher forgets those.

        ``listed`` has the subscriptions that this node knows only from the other's record. Returns False if the node
        has no subscriptions, or is absent already.
        """
        patterns = self._parts.patterns.of(node_id)
        absence = Absence(incarnation, self._runtime.clock(), patterns, positions={}, missing=0, listed=listed)
        for topic in self._topics.values():
            subscriber = topic.machine.subscribers.get(node_id)
            if subscriber is None:
                continue
            if subscriber.interest is not Interest.INVITED:
                absence.positions[topic.origin.group or ""] = subscriber.position
            if topic.origin.group is not None:
                absence.missing += topic.machine.next_record - subscriber.position
        if not absence.subscriptions or node_id in self._kept.absences:
            return False
        self._kept.begin_absence(node_id, absence)
        self._runtime.timers.wake(TimerGroup.TOPICS)
        return True

    def restore(self, record: NodeRecord, may_subscribe: Callable[[str], bool]) -> list[str]:
        """End a node's absence, and add it to its former topics. Returns the patterns that it still wants.

        Call ``release_frames`` once the node has been invited to the topics that it had not connected to.
        """
        absence = self._kept.end_absence(record.node_id)

        def is_wanted(name: str) -> bool:
            is_listed = any(overlaps(listed, name) for listed in record.subscriptions)
            # The empty name stands for broadcasts, which need neither an entry in the record nor a permission.
            return record.incarnation == absence.incarnation and (not name or (is_listed and may_subscribe(name)))

        patterns = list(filter(is_wanted, absence.patterns))
        positions = {group: position for group, position in absence.positions.items() if is_wanted(group)}
        for group in filter(None, self._kept.by_group):
            is_new = group not in absence.positions and any(matches(pattern, group) for pattern in patterns)
            first = self._kept.first_since(group, absence.began_at) if is_new else None
            if first is not None:
                positions[group] = first

        for group, position in positions.items():
            topic = self._open_topic(group or None)
            topic.machine.restore(self._runtime.clock(), record.node_id, position)
            if group and any(matches(pattern, group) for pattern in patterns):
                topic.enlist(record.node_id)
            topic.check_soon()
        return patterns

    def tick(self, now: float) -> float:
        """Give up the nodes that have been absent for too long. Returns when to call this again."""
        while self._kept.absences:
            node_id, absence = next(iter(self._kept.absences.items()))
            if now < absence.began_at + MAX_ABSENCE_S:
                return absence.began_at + MAX_ABSENCE_S
            self._give_up(node_id, f"node {node_id} has been unreachable for an hour")
            self.release_frames()
        return inf

    def close(self) -> None:
        for node_id in list(self._kept.absences):
            self._give_up(node_id, f"this node has left the mesh while node {node_id} was unreachable")

    def _give_up(self, node_id: str, reason: str) -> None:
        absence = self._kept.end_absence(node_id)
        if absence.missing:
            detail = f"published events have not reached their subscriber, because {reason}"
            self._runtime.losses.record(LossCause.PEER_LOST, "", 0, absence.missing, detail=detail, to_node=node_id)

    def release_frames(self) -> None:
        """Drop the kept frames that only an ended absence has needed."""
        for group in list(self._kept.by_group):
            topic = self._topics.get(topic_of(group or None))
            if topic is not None:
                topic.machine.release()
            elif not self._kept.absent_subscribers(group):
                self._kept.release(group, self._kept.by_group[group][-1].first + 1)
