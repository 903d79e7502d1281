"""``OutboxAddresses``: finds the spans of the outbox whose agent does not match what their sender addressed.

A span's *address* is its ``target`` or its ``pin``. A span that was sent to an agent id has neither. An agent is
*mismatched* if a span waits for its id, but was addressed to something that the agent does not or may not serve.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from zmesh.base.model import MessagePriority
from zmesh.base.records import Pin
from zmesh.messaging.durable.locator import Address, AgentLocator, target_of
from zmesh.messaging.durable.storage.rows import StoredSpan
from zmesh.messaging.protocol.durable.effects import SentSpan
from zmesh.messaging.protocol.durable.work_queue import Reachability, WorkBacklog
from zmesh.messaging.routes.addresses import AgentInstance

# The results of this many checks are kept although no span needs them. Each routing key is an address of its own.
MAX_UNUSED_CHECKS: Final = 1024
# A new agent joins its queue group a moment after it is registered. Its messages keep their place for this long.
JOIN_WAIT_S: Final = 3.0


class OutboxAddresses:
    """Checks each pair of an agent and an address once, and again when the mesh has changed.

    A sequence is sent in order, so a mismatched agent gets nothing, and counts as absent. ``WorkQueue`` then moves the
    spans that it may not have: to another agent, or else to their ``waiting_id``. That lets its other messages pass.
    """

    def __init__(self, locator: AgentLocator, workload: WorkBacklog, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._locator = locator
        self._workload = workload
        # Maps (agent, priority, pin) to its spans, as ``WorkBacklog.spans`` does for targets.
        self.pinned: dict[tuple[int, int, Pin], dict[SentSpan, None]] = {}
        # Maps each checked (agent, address) to the last instance of the agent that has matched.
        self._last_match: dict[tuple[int, Address], AgentInstance | None] = {}
        self._prune_at = MAX_UNUSED_CHECKS
        # Maps an agent to the addresses that it does not match, each with the time since when. Some may have no spans.
        self.failed_checks: dict[int, dict[Address, float]] = {}
        # Spans are being moved away from these agents, which stay mismatched meanwhile, or they would get both copies.
        self.moving_from: set[int] = set()

    def add(self, span: SentSpan, stored: StoredSpan, address: Address, *, is_restored: bool) -> None:
        """Check a span that has an address. A work item must be in the workload already."""
        if isinstance(address, Pin):
            self.pinned.setdefault((span.to_agent, span.priority, address), {})[span] = None
        if (span.to_agent, address) in self._last_match:
            return
        # An agent on the same node may have dropped its capability and still work on its backlog. Only that node knows.
        may_have_backlog = is_restored and stored.node
        self._last_match[span.to_agent, address] = AgentInstance(stored.node) if may_have_backlog else None
        self._check(span.to_agent, address, {})
        if len(self._last_match) > self._prune_at:
            self.check_all()

    def remove_pinned(self, span: SentSpan, pin: Pin) -> None:
        spans = self.pinned[span.to_agent, span.priority, pin]
        del spans[span]
        if not spans:
            del self.pinned[span.to_agent, span.priority, pin]

    def check_all(self) -> None:
        """Repeat the checks that still have spans, and forget the others."""
        keys: list[tuple[int, int, Address]] = [*self._workload.spans, *self.pinned]
        in_use = [(agent_id, address) for agent_id, _, address in keys]
        self._last_match = {key: self._last_match[key] for key in in_use}
        self._prune_at = 2 * len(self._last_match) + MAX_UNUSED_CHECKS
        previous = self.failed_checks
        self.failed_checks = {agent_id: failed for agent_id, failed in previous.items() if agent_id in self.moving_from}
        for agent_id, address in self._last_match:
            self._check(agent_id, address, previous.get(agent_id, {}))

    def _check(self, agent_id: int, address: Address, failed_since: dict[Address, float]) -> None:
        matcher = self._locator.matcher
        instance = matcher.match(agent_id, target_of(address), chosen=self._last_match[agent_id, address])
        if instance is not None:
            self._last_match[agent_id, address] = instance
        elif self._locator.home_of(agent_id) is not None:
            self.failed_checks.setdefault(agent_id, {})[address] = failed_since.get(address, self._clock())

    def _has_spans(self, agent_id: int, address: Address) -> bool:
        spans = self.pinned if isinstance(address, Pin) else self._workload.spans
        return any((agent_id, priority, address) in spans for priority in MessagePriority)

    def has_failed(self, agent_id: int, address: Address) -> bool:
        return address in self.failed_checks.get(agent_id, ())

    def is_overdue(self, agent_id: int, address: Address) -> bool:
        """Whether an agent has not matched an address for ``JOIN_WAIT_S``."""
        since = self.failed_checks.get(agent_id, {}).get(address)
        return since is not None and self._clock() >= since + JOIN_WAIT_S

    def is_mismatched(self, agent_id: int) -> bool:
        return any(self._has_spans(agent_id, address) for address in self.failed_checks.get(agent_id, ()))

    def home_of(self, agent_id: int) -> str | None:
        """Like ``AgentLocator.home_of``, but None for a mismatched agent."""
        if agent_id in self.failed_checks and self.is_mismatched(agent_id):
            return None
        return self._locator.home_of(agent_id)

    def reachability(self, agent_id: int) -> Reachability:
        """Like ``AgentLocator.reachability``, but ABSENT for a mismatched agent."""
        if agent_id in self.failed_checks and self.is_mismatched(agent_id):
            return Reachability.ABSENT
        return self._locator.reachability(agent_id)

    def reachability_for(self, agent_id: int, address: Address) -> Reachability:
        """Like ``reachability``, for the spans with one address."""
        if self.has_failed(agent_id, address):
            return Reachability.ABSENT
        return self._locator.reachability(agent_id)
