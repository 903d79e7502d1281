"""Detects slow subscribers, so that one stuck agent does not stall its whole group."""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final, Protocol

from msgspec import Struct

from zmesh.base.incidents import IncidentKind
from zmesh.base.process.timers import TimerGroup
from zmesh.messaging.outbox import Origin
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.protocol.topics import LAG_LIMIT_S, ROOM_WINDOWS, URGENT_BYTES
from zmesh.messaging.runtime import NodeRuntime

# This is how long one agent is allowed to stall a publisher. It must be less than ``LAG_LIMIT_S``. After a stall of
# ``LAG_LIMIT_S``, the publisher stops waiting for this node, and even the node's healthy agents could miss messages.
HOLD_UP_S: Final = LAG_LIMIT_S - 1.0
# An agent counts as "behind" once it has had a backlog for this many seconds.
BEHIND_S: Final = 2.0
CHECK_INTERVAL_S: Final = 0.25
# This is the maximum number of gaps stored for a slow agent. A gap is a range of messages that the agent missed from
# one publisher in one group. Stored gaps are reported when the agent recovers. Any further gaps are reported at once.
MAX_GAPS: Final = 1000


class GroupSource(Protocol):
    """A source of published messages: a peer's topic, a local topic, or a neighbour in a broadcast tree."""

    def release(self, size: int) -> None:
        """Return ``size`` bytes of flow control credit to this source."""

    def is_held_up(self, credit: ConsumerCredit, now: float, wait_s: float) -> bool:
        """Whether the agent that holds ``credit`` has been stalling this source for ``wait_s`` seconds."""

    @property
    def serves_other_nodes(self) -> bool:
        """Whether stalling this source also stalls other nodes."""


class ConsumerCredit(Struct, eq=False):
    """Counts the bytes that one agent has received from one source, but has not handled yet."""

    consumer: Consumer
    # The source gets its credit back as the agent handles messages. This is None for a slow consumer, because sources
    # do not wait for slow consumers.
    source: GroupSource | None
    topic: bytes
    size: int = 0
    # This is the time at which ``size`` last rose above zero.
    since: float = 0.0

    def release(self, size: int) -> None:
        consumer = self.consumer
        source = self.source
        self.size -= size
        consumer.held_bytes -= size
        consumer.released_bytes += size
        if source is not None:
            if not self.size:
                consumer.credits_held.pop(source, None)
            source.release(size)


class Consumer:
    """Tracks how many bytes of published messages one agent has received but not handled yet."""

    def __init__(self, agent_id: int) -> None:
        self.agent_id = agent_id
        self.credits_held: dict[GroupSource, ConsumerCredit] = {}
        self.may_stall_publishers = True
        self.held_bytes = 0
        # ``released_bytes`` counts all bytes that the agent has handled. ``checked_bytes`` is its value at the last
        # periodic check. If the two differ, the agent has made progress.
        self.released_bytes = self.checked_bytes = 0
        self.progress_at = 0.0
        # This is the value of ``held_bytes`` when the agent was marked as slow. It is 0 if the agent is not slow.
        self.lagged_bytes = 0
        # A slow agent still gets some urgent messages when its buffer is full. This counts their bytes.
        self.urgent_bytes = 0
        # These missed messages have not been reported to the agent yet. Each value is (first sequence number, count).
        self.gaps: dict[Origin, tuple[int, int]] = {}


class SlowConsumers:
    """Keeps one stuck agent from blocking the delivery of published messages to other agents.

    A publisher gets its credit back only as this node's agents handle its messages, so a stuck agent stalls the
    publisher. If the stall delays other agents for ``HOLD_UP_S``, the stuck agent is marked as a *slow consumer*.

    Publishers do not wait for a slow consumer. It gets the messages that fit into its buffer, and is told which
    messages it has missed.
    """

    def __init__(
        self, runtime: NodeRuntime, receivers: Callable[[bytes], int], missed: Callable[[int, Origin, int, int], None]
    ) -> None:
        """``receivers(topic)`` returns the number of local agents that receive a topic.

        ``missed(agent_id, origin, first, count)`` tells an agent that it has missed ``count`` messages, starting at
        sequence number ``first``.
        """
        self._runtime = runtime
        self._receivers = receivers
        self._missed = missed
        self._wait_s = runtime.with_min_wait(LAG_LIMIT_S) - (LAG_LIMIT_S - HOLD_UP_S)
        self._room_bytes = ROOM_WINDOWS * runtime.window_bytes
        self._consumers: dict[int, Consumer] = {}
        self._holding: dict[Consumer, None] = {}
        self._check_at = 0.0

    def credit_for(
        self, agent_id: int, source: GroupSource, topic: bytes, urgent_bytes: int = 0
    ) -> ConsumerCredit | None:
        """Return the counter of an agent's unhandled bytes from ``source``, or None if the agent's buffer is full.

        Call this before delivering messages to the agent. Then pass the counter to ``hold``, or call ``skip`` if the
        result is None.

        For urgent messages, pass their size as ``urgent_bytes``. A full buffer still accepts some urgent messages.
        """
        consumer = self._consumers.get(agent_id)
        if consumer is None:
            consumer = self._consumers[agent_id] = Consumer(agent_id)
        if not consumer.lagged_bytes:
            return consumer.credits_held.get(source) or ConsumerCredit(consumer, source, topic)
        if consumer.gaps or consumer.held_bytes >= self._room_bytes:
            if not urgent_bytes or consumer.urgent_bytes >= URGENT_BYTES:
                return None
            consumer.urgent_bytes += urgent_bytes
        return ConsumerCredit(consumer, None, topic)

    def hold(self, credit: ConsumerCredit, size: int) -> int:
        """Add ``size`` bytes to an agent's backlog, and return how much of the publisher's credit they use.

        The result is normally ``size``. It is 0 for a slow consumer, because publishers do not wait for slow consumers.
        """
        consumer = credit.consumer
        source = credit.source
        if consumer not in self._holding:
            self._holding[consumer] = None
            self._runtime.timers.wake(TimerGroup.TOPICS)
            consumer.progress_at = self._runtime.clock()
        credit.size += size
        consumer.held_bytes += size
        if source is None:
            return 0
        if credit.size and source not in consumer.credits_held:
            credit.since = self._runtime.clock()
            consumer.credits_held[source] = credit
        return size

    def skip(self, agent_id: int, origin: Origin, first: int, count: int) -> None:
        """Record that a slow consumer has missed ``count`` messages, starting at sequence number ``first``."""
        detail = f"agent {agent_id} is a slow consumer: its mailbox was still full of earlier messages"
        self._runtime.losses.record(
            LossCause.TOPIC_GAP,
            origin.id_prefix,
            first,
            count,
            detail=detail,
            from_node=origin.node_id,
            to_agent=agent_id,
        )
        gaps = self._consumers[agent_id].gaps
        if origin in gaps or len(gaps) < MAX_GAPS:
            begin, before = gaps.get(origin, (first, 0))
            gaps[origin] = begin, before + count
        else:
            self._missed(agent_id, origin, first, count)

    def never_stall_for(self, agent_id: int) -> None:
        """Allow this agent to be marked as a slow consumer even if it delays no other agent.

        By default, a publisher keeps waiting for an agent that is its only receiver.
        """
        self._consumers.setdefault(agent_id, Consumer(agent_id)).may_stall_publishers = False

    def is_behind(self, agent_id: int) -> bool:
        """Whether an agent is marked as slow, or has had a backlog from one publisher for at least ``BEHIND_S``."""
        consumer = self._consumers.get(agent_id)
        if consumer is None:
            return False
        limit = self._runtime.clock() - BEHIND_S
        return consumer.lagged_bytes > 0 or any(credit.since <= limit for credit in consumer.credits_held.values())

    def forget(self, agent_id: int) -> None:
        """Forget an agent that was closed."""
        consumer = self._consumers.pop(agent_id, None)
        if consumer is not None:
            self._holding.pop(consumer, None)
            self._runtime.incidents.end(IncidentKind.LAGGING_AGENT, source=f"agent {agent_id}")

    def tick(self, now: float) -> float:
        if now < self._check_at:
            return self._check_at if self._holding else inf
        self._check_at = now + CHECK_INTERVAL_S
        for consumer in list(self._holding):
            if consumer.released_bytes != consumer.checked_bytes:
                consumer.checked_bytes = consumer.released_bytes
                consumer.progress_at = now
            if consumer.lagged_bytes:
                self._check_slow_consumer(consumer)
            if not consumer.lagged_bytes:
                self._check(consumer, now)
        return self._check_at if self._holding else inf

    def _check(self, consumer: Consumer, now: float) -> None:
        credits_held = consumer.credits_held.items()
        late = [(source, credit) for source, credit in credits_held if source.is_held_up(credit, now, self._wait_s)]
        if not consumer.held_bytes:
            self._holding.pop(consumer, None)
        if not late:
            self._runtime.incidents.end(IncidentKind.LAGGING_AGENT, source=f"agent {consumer.agent_id}")
            return
        topic = late[0][1].topic
        name = f"group {topic[1:-1].decode(errors='replace')!r}" if len(topic) > 2 else "the broadcast"
        reason = (
            f"agent {consumer.agent_id} is a slow consumer of {name}, and may miss messages: read from the agent, "
            "give it a handler, register it with Overflow.DROP_OLDEST, or close it"
        )
        self._runtime.incidents.begin(IncidentKind.LAGGING_AGENT, source=f"agent {consumer.agent_id}", reason=reason)
        delays_others = any(source.serves_other_nodes or self._receivers(credit.topic) > 1 for source, credit in late)
        if delays_others or not consumer.may_stall_publishers:
            self._stop_waiting(consumer)

    def _stop_waiting(self, consumer: Consumer) -> None:
        credits_held = consumer.credits_held
        consumer.credits_held = {}
        consumer.lagged_bytes = consumer.held_bytes
        for source, credit in credits_held.items():
            credit.source = None
            source.release(credit.size)

    def _check_slow_consumer(self, consumer: Consumer) -> None:
        """Handle the recovery of a slow consumer.

        Nothing happens until the agent's buffer is half empty. The agent is then told which messages it has missed. If
        its backlog has also shrunk to a quarter of ``lagged_bytes``, the agent no longer counts as slow.
        """
        if consumer.held_bytes > self._room_bytes // 2:
            return
        gaps = consumer.gaps
        consumer.gaps = {}
        consumer.urgent_bytes = 0
        for origin, (first, count) in gaps.items():
            self._missed(consumer.agent_id, origin, first, count)
        if consumer.held_bytes <= consumer.lagged_bytes // 4:
            consumer.lagged_bytes = 0
