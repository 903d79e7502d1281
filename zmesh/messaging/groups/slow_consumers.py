"""Keeps one agent that does not take its published messages from stopping a group for all others.

The agents of a node share the credit of each publisher. ``Laggards`` knows how much of it each agent holds. If one has
held a publisher up for ``HOLD_UP_S``, it becomes a *laggard*: its credit is returned, and nobody waits for it. It gets
messages for as long as it has room, and is told of those that it misses.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final, Protocol

from msgspec import Struct

from zmesh.base.incidents import IncidentKind
from zmesh.messaging.context import NodeRuntime
from zmesh.messaging.outbox import Origin
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.protocol.topics import LAG_LIMIT_S, ROOM_WINDOWS, URGENT_BYTES

HOLD_UP_S: Final = LAG_LIMIT_S - 1.0  # before the publisher stops waiting for the whole node
REVIEW_S: Final = 0.25
MAX_GAPS: Final = 1000  # of one agent, each of one publisher and group; further ones are told at once


class GroupSource(Protocol):
    """Where published messages come from: a peer's topic, one of this node, or a neighbour in the trees."""

    def release(self, size: int) -> None:
        """Take ``size`` bytes of credit back."""

    def is_held_up(self, claim: Claim, now: float, wait_s: float) -> bool:
        """Whether it has waited for ``wait_s``, and this claim is a cause."""

    @property
    def serves_other_nodes(self) -> bool:
        """Whether other nodes get nothing while it waits."""


class Claim(Struct, eq=False):
    """The credit that one agent holds of one source. It is the creditor of that agent's messages."""

    holder: Holder
    source: GroupSource | None  # None for a laggard, whose messages hold no credit
    topic: bytes
    size: int = 0
    since: float = 0.0  # from when it has not been empty

    def release(self, size: int) -> None:
        holder, source = self.holder, self.source
        self.size -= size
        holder.held_bytes -= size
        holder.released_bytes += size
        if source is not None:
            if not self.size:
                holder.claims.pop(source, None)
            source.release(size)


class Holder:
    """An agent, and the published messages that it has not finished."""

    def __init__(self, agent_id: int) -> None:
        self.agent_id = agent_id
        self.claims: dict[GroupSource, Claim] = {}
        self.held_bytes = 0
        self.released_bytes = self.reviewed_bytes = 0  # in total: now, and at the last review
        self.progress_at = 0.0
        self.lagged_bytes = 0  # of a laggard: what it held when it became one
        self.urgent_bytes = 0  # of a laggard: urgent messages that it was given beyond its room
        self.gaps: dict[Origin, tuple[int, int]] = {}  # what it misses now: the first number, and how many


class Laggards:
    """The credit that the agents of this node hold, and those that hold it for too long."""

    def __init__(
        self, runtime: NodeRuntime, receivers: Callable[[bytes], int], missed: Callable[[int, Origin, int, int], None]
    ) -> None:
        """``receivers`` counts the agents of a topic. ``missed`` gets an agent and a gap: origin, first, count."""
        self._runtime = runtime
        self._receivers = receivers
        self._missed = missed
        self._wait_s = runtime.patient(LAG_LIMIT_S) - (LAG_LIMIT_S - HOLD_UP_S)
        self._room_bytes = ROOM_WINDOWS * runtime.window_bytes
        self._holders: dict[int, Holder] = {}
        self._holding: dict[Holder, None] = {}
        self._review_at = 0.0

    def claim(self, agent_id: int, source: GroupSource, topic: bytes, urgent_bytes: int = 0) -> Claim | None:
        """The creditor for an agent's next messages; None if it has no room. ``hold`` or ``skip`` must follow.

        ``urgent_bytes`` is their size if they are urgent.
        """
        holder = self._holders.get(agent_id)
        if holder is None:
            holder = self._holders[agent_id] = Holder(agent_id)
        if not holder.lagged_bytes:
            return holder.claims.get(source) or Claim(holder, source, topic)
        if holder.gaps or holder.held_bytes >= self._room_bytes:
            if not urgent_bytes or holder.urgent_bytes >= URGENT_BYTES:
                return None
            holder.urgent_bytes += urgent_bytes
        return Claim(holder, None, topic)

    def hold(self, claim: Claim, size: int) -> int:
        """Count bytes that the agent has not finished at once. Returns how many of them use the source's credit."""
        holder, source = claim.holder, claim.source
        if holder not in self._holding:
            self._holding[holder] = None
            self._runtime.timers.wake()
            holder.progress_at = self._runtime.clock()
        claim.size += size
        holder.held_bytes += size
        if source is None:
            return 0
        if claim.size and source not in holder.claims:
            holder.claims[source], claim.since = claim, self._runtime.clock()
        return size

    def skip(self, agent_id: int, origin: Origin, first: int, count: int) -> None:
        """Count messages that a laggard has no room for."""
        detail = f"agent {agent_id} has not taken the published messages before it, and had no room"
        self._runtime.losses.note(
            LossCause.TOPIC_GAP,
            origin.id_prefix,
            first,
            count,
            detail=detail,
            from_node=origin.node_id,
            to_agent=agent_id,
        )
        gaps = self._holders[agent_id].gaps
        if origin in gaps or len(gaps) < MAX_GAPS:
            begin, before = gaps.get(origin, (first, 0))
            gaps[origin] = begin, before + count
        else:
            self._missed(agent_id, origin, first, count)

    def forget(self, agent_id: int) -> None:
        """Forget an agent that was closed."""
        holder = self._holders.pop(agent_id, None)
        if holder is not None:
            self._holding.pop(holder, None)
            self._runtime.incidents.end(IncidentKind.LAGGING_AGENT, source=f"agent {agent_id}")

    def tick(self, now: float) -> float:
        if now < self._review_at:
            return self._review_at if self._holding else inf
        self._review_at = now + REVIEW_S
        for holder in list(self._holding):
            if holder.released_bytes != holder.reviewed_bytes:
                holder.reviewed_bytes, holder.progress_at = holder.released_bytes, now
            if holder.lagged_bytes:
                self._review_laggard(holder)
            if not holder.lagged_bytes:
                self._review(holder, now)
        return self._review_at if self._holding else inf

    def _review(self, holder: Holder, now: float) -> None:
        claims = holder.claims.items()
        late = [(source, claim) for source, claim in claims if source.is_held_up(claim, now, self._wait_s)]
        if not holder.held_bytes:
            self._holding.pop(holder, None)
        if not late:
            self._runtime.incidents.end(IncidentKind.LAGGING_AGENT, source=f"agent {holder.agent_id}")
            return
        topic = late[0][1].topic
        name = f"group {topic[1:-1].decode(errors='replace')!r}" if len(topic) > 2 else "the broadcast"
        reason = (
            f"agent {holder.agent_id} does not keep up with the messages of {name}, and may miss some: let it read "
            "them or give it a handler, register it with Overflow.DROP_OLDEST, or close it"
        )
        self._runtime.incidents.begin(IncidentKind.LAGGING_AGENT, source=f"agent {holder.agent_id}", reason=reason)
        if any(source.serves_other_nodes or self._receivers(claim.topic) > 1 for source, claim in late):
            self._stop_waiting(holder)

    def _stop_waiting(self, holder: Holder) -> None:
        claims, holder.claims = holder.claims, {}
        holder.lagged_bytes = holder.held_bytes
        for source, claim in claims.items():
            claim.source = None
            source.release(claim.size)

    def _review_laggard(self, holder: Holder) -> None:
        """End its gaps when half of its room is free, and wait for it again when it has nearly caught up."""
        if holder.held_bytes > self._room_bytes // 2:
            return
        gaps, holder.gaps, holder.urgent_bytes = holder.gaps, {}, 0
        for origin, (first, count) in gaps.items():
            self._missed(holder.agent_id, origin, first, count)
        if holder.held_bytes <= holder.lagged_bytes // 4:
            holder.lagged_bytes = 0
