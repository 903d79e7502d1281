"""The events of ``registry.watch``, and the copy of the registry that a watcher builds from them.

Attached clients import this module, so it must stay free of asyncio and of the node's components.
"""

from __future__ import annotations

import enum

import msgspec
from msgspec.structs import replace

from zmesh.base.model import AgentNode, NodeInfo, NodeStatus
from zmesh.base.public import exported_from


@exported_from("zmesh")
class RegistryEventKind(enum.Enum):
    """The kind of a ``RegistryEvent``."""

    NODE_JOINED = "node_joined"
    """A node that was not listed has joined."""
    NODE_CHANGED = "node_changed"
    """The node's address, maintenance status or another listed property has changed."""
    NODE_RESTARTED = "node_restarted"
    """A new process has taken the node's name."""
    NODE_SUSPECTED = "node_suspected"
    """The node has missed heartbeats."""
    NODE_RECOVERED = "node_recovered"
    """The node is responding again."""
    NODE_DIED = "node_died"
    """The node was declared dead."""
    NODE_LEFT = "node_left"
    """The node has shut down gracefully."""
    NODE_FORGOTTEN = "node_forgotten"
    """The node has been gone for so long that it is no longer listed."""
    AGENT_ADDED = "agent_added"
    """A node has registered the agent."""
    AGENT_CHANGED = "agent_changed"
    """The agent's health, capabilities, metadata or port has changed."""
    AGENT_REMOVED = "agent_removed"
    """The agent was closed, or its node has been gone for ``resume_window_s``."""


@exported_from("zmesh")
class RegistryEvent(msgspec.Struct, frozen=True, kw_only=True):
    """One change. ``node`` is the node right after it.

    ``agent`` is set for the events of agents; ``reason`` says why a node was suspected or died.
    """

    kind: RegistryEventKind
    """What happened."""
    node: NodeInfo
    """The node that changed, or whose agent changed."""
    agent: AgentNode | None = None
    """The agent that changed, or None if the event concerns a node."""
    reason: str = ""
    """A sentence that explains the change, or "" if there is none."""


class RegistrySnapshot(msgspec.Struct):
    """All nodes and agents at one moment."""

    nodes: list[NodeInfo]
    agents: list[AgentNode]


class RegistryUpdate(msgspec.Struct, omit_defaults=True):
    """An item of a client's watch.

    Whenever the client attaches to a node, the first item has the snapshot. Each later one has an event.
    """

    snapshot: RegistrySnapshot | None = None
    event: RegistryEvent | None = None


@exported_from("zmesh")
class RegistryView:
    """A copy of the registry that is built from the events of ``Registry.watch``.

    Pass each event to ``apply``. ``nodes()`` and ``agents()`` then show the registry as it was after that event, except
    that ``last_heartbeat`` only changes when the node has an event.
    """

    def __init__(self) -> None:
        self._nodes: dict[str, NodeInfo] = {}
        self._agents: dict[tuple[int, str], AgentNode] = {}

    def apply(self, event: RegistryEvent) -> None:
        """Apply the next event. Pass all events that ``Registry.watch`` yields, in order, starting with the first."""
        node_id = event.node.node_id
        agent = event.agent
        self._nodes[node_id] = event.node
        if event.kind is RegistryEventKind.NODE_FORGOTTEN:
            del self._nodes[node_id]
        elif agent is not None and event.kind is RegistryEventKind.AGENT_REMOVED:
            del self._agents[agent.agent_id, node_id]
        elif agent is not None:
            self._agents[agent.agent_id, node_id] = agent

    def nodes(self) -> list[NodeInfo]:
        """Return all nodes, sorted by name."""
        return [self._nodes[node_id] for node_id in sorted(self._nodes)]

    def agents(self) -> list[AgentNode]:
        """Return all agents, sorted by agent id."""
        return [
            _with_node_status(self._nodes[node_id], self._agents[agent_id, node_id])
            for agent_id, node_id in sorted(self._agents)
        ]


def _with_node_status(node: NodeInfo, agent: AgentNode) -> AgentNode:
    """Return a copy of ``agent`` that reflects its node's current address, status and last heartbeat.

    The stored agent can be out of date, because a change of a node causes no events for its agents.
    """
    return replace(
        agent,
        address=node.address,
        status=agent_status(node.status, agent.healthy),
        last_heartbeat=node.last_heartbeat,
    )


def agent_status(node_status: NodeStatus, healthy: bool) -> NodeStatus:
    """An agent has the status of its node, unless the node is up and the agent is not healthy."""
    is_up = node_status in (NodeStatus.ACTIVE, NodeStatus.MAINTENANCE)
    return NodeStatus.INACTIVE if is_up and not healthy else node_status


def absence_of(node: NodeInfo) -> RegistryEventKind | None:
    """The kind of event that says why a node is not responding, or None if the node is up."""
    if node.status is NodeStatus.INACTIVE:
        return RegistryEventKind.NODE_SUSPECTED
    if node.status is NodeStatus.DISCONNECTED:
        return RegistryEventKind.NODE_LEFT if node.has_left else RegistryEventKind.NODE_DIED
    return None
