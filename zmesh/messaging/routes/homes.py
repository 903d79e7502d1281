"""Finds the node on which an agent runs, and the outbox that leads there."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final, NamedTuple

from zmesh.base.bounded import BoundedTable
from zmesh.base.records import MAX_AGENTS
from zmesh.errors import UnknownAgent
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.routes.readiness import unknown_agent
from zmesh.messaging.validation import check_agent_id
from zmesh.registry.registrations import ExpectedRecords
from zmesh.registry.registry import Registry

# A new agent's message can arrive before this node's registry lists the agent. The sender's node is then remembered for
# this long, so that the receiver can answer. The registry learns of an agent within 1 s, or 3 s in a large mesh.
UNLISTED_SENDER_S: Final = 5.0
# Messages from zmesh itself have this sender id.
SYSTEM_AGENT: Final = 0


class _UnlistedSender(NamedTuple):
    """An agent whose first message has arrived before the registry lists the agent."""

    node_id: str
    expires_at: float


class AgentHomes:
    """Finds an agent's *home*, the node that it runs on, even if the registry lags behind the agent's messages."""

    def __init__(
        self, plane: DataPlane, registry: Registry, own_agents: Collection[int], expected: ExpectedRecords
    ) -> None:
        self._expected_records = expected
        self._runtime = plane.runtime
        self._links = plane.links
        self._local = plane.local
        self._registry = registry
        self._own_agents = own_agents
        self.unlisted: BoundedTable[int, _UnlistedSender] = BoundedTable(MAX_AGENTS)

    def remember_sender(self, node_id: str, agent_id: int) -> None:
        """Remember which node a new agent's message came from, so that replies work before the registry catches up."""
        if agent_id == SYSTEM_AGENT or agent_id in self._own_agents or self._registry.home_of(agent_id) is not None:
            return
        expires_at = self._runtime.clock() + self._runtime.with_min_wait(UNLISTED_SENDER_S)
        self.unlisted.put(agent_id, _UnlistedSender(node_id, expires_at))

    def forget_node(self, node_id: str) -> None:
        """Discard the entries that ``remember_sender`` made for a node, because the node has left."""
        for sender, entry in list(self.unlisted.items()):
            if entry.node_id == node_id:
                del self.unlisted[sender]

    def check_alive(self, node_id: str) -> None:
        """Raise ``PeerLost`` if the registry considers the node dead.

        The check is skipped if an agent that the registry does not list yet has sent a message from that node. Such a
        message shows that the registry is out of date.
        """
        if all(sender.node_id != node_id for sender in self.unlisted.values()):
            self._registry.check_alive(node_id)

    def has_ended(self, node_id: str) -> bool:
        """Whether a listed node's process is known to have ended, and no later process has named its agents yet."""
        return self._registry.table.nodes[node_id].has_ended and node_id not in self._expected_records.by_node

    def home_of(self, agent_id: int) -> str | None:
        """Return the node that hosts an agent: from the registry, or else from a recent frame of that node."""
        node_id = self._registry.home_of(agent_id) or self._expected_records.home_of(agent_id)
        if node_id is None and agent_id in self.unlisted:
            node_id, expires_at = self.unlisted[agent_id]
            if expires_at < self._runtime.clock():
                del self.unlisted[agent_id]
                return None
        return node_id

    def outbox_to(self, agent_id: int) -> Outbox:
        """Return the outbox that leads to an agent. Raises ``UnknownAgent``."""
        check_agent_id(agent_id)
        if agent_id in self._own_agents:
            return self._local
        node_id = self.home_of(agent_id)
        if node_id is None:
            raise unknown_agent(self._registry, agent_id)
        return self._links.link_to_incarnation(node_id, self._registry.incarnation_of(node_id))

    def outbox_for_message(self, agent_id: int) -> Outbox:
        """Like ``outbox_to``, but also raise ``UnknownAgent`` if the agent's process is known to have ended."""
        check_agent_id(agent_id)
        node_id = self._registry.home_of(agent_id)
        if node_id is not None and self.has_ended(node_id):
            raise UnknownAgent(
                f"{self._runtime.agent_names.of(agent_id)} was on node {node_id}, whose process has ended: pass "
                "wait_for_ready=True to wait for its next process"
            )
        return self.outbox_to(agent_id)

    def forget_listed(self) -> None:
        """Discard the entries of the agents that the registry has learned of."""
        home_of = self._registry.home_of
        for sender in list(self.unlisted):
            if home_of(sender) is not None:
                del self.unlisted[sender]
