"""Keeps an agent from sending while an agent of another node owns its id, because receivers would refuse that."""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final

from msgspec import Struct

from zmesh.base.model import CLOSING_KEY
from zmesh.errors import AgentExists
from zmesh.messaging.mailboxes.table import UNKNOWN_S
from zmesh.messaging.runtime import NodeRuntime
from zmesh.registry.initial_sync import InitialSync
from zmesh.registry.registry import Registry

# A node that has just started waits this long for the records of members that it has heard of. One may own the id.
RECORDS_S: Final = 0.5
# An agent that waits for a stopping owner checks at this interval whether that has returned to work.
RECHECK_S: Final = 1.0


class IdClaim(Struct):
    """An agent's claim to its id."""

    agent_id: int
    registered_at: float
    # While this is true, the agent sends without a check. Each change of the mesh resets it, with the cached routes.
    is_confirmed: bool = False


class IdClaimChecker:
    """Confirms that no other node owns an agent's id.

    The registry still lists an agent for a moment after it has closed or crashed. So a new agent waits for its id as
    long as a receiver would wait for the agent, and only then raises ``AgentExists``.

    It also waits while the owner is stopping, because it already gets that owner's work, and must send the results.
    """

    def __init__(self, runtime: NodeRuntime, registry: Registry, initial_sync: InitialSync) -> None:
        self._runtime = runtime
        self._registry = registry
        self._table = registry.table
        self._initial_sync = initial_sync
        self._records_due_at = inf

    def is_settled(self, claim: IdClaim) -> bool:
        """Whether ``check`` would return without waiting."""
        return not (self._lacks_records() or self._conflict(claim))

    async def check(self, claim: IdClaim, timeout_s: float) -> None:
        """Raise ``AgentExists`` unless the id is the agent's own, or becomes that within ``timeout_s``."""
        clock = self._runtime.clock
        deadline = clock() + timeout_s
        if self._lacks_records():
            await self._wait(lambda: not self._lacks_records(), min(deadline, self._records_due_at))
        patience_s = self._runtime.with_min_wait(UNKNOWN_S)
        await self._wait(lambda: not self._conflict(claim), min(deadline, claim.registered_at + patience_s))
        while self._conflict(claim) and self._is_owner_stopping(claim) and clock() < deadline:
            await self._wait(lambda: not self._conflict(claim), min(deadline, clock() + RECHECK_S))
        if reason := self._conflict(claim):
            raise AgentExists(reason)

    def _conflict(self, claim: IdClaim) -> str:
        return self._runtime.access.explain_shared_id(self._runtime.node_id, claim.agent_id)

    def _is_owner_stopping(self, claim: IdClaim) -> bool:
        owner = self._registry.home_of(claim.agent_id)
        if owner is None:
            return False
        node = self._table.nodes[owner]
        is_closing = CLOSING_KEY in node.agents[claim.agent_id].metadata
        return is_closing or node.record.maintenance or self._table.is_leaving(owner)

    def _lacks_records(self) -> bool:
        """Whether this node has just met the mesh, and does not list all members that it has heard of."""
        if self._table.has_met_nobody:
            return False
        now = self._runtime.clock()
        self._records_due_at = min(self._records_due_at, now + RECORDS_S)
        return now < self._records_due_at and not self._initial_sync.has_named_records()

    async def _wait(self, condition: Callable[[], bool], deadline: float) -> None:
        left_s = deadline - self._runtime.clock()
        if left_s > 0 and not condition():
            await self._table.wait_at_most(condition, left_s, "the agent's id was not confirmed")
