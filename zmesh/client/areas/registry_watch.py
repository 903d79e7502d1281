"""A client's ``registry.watch``, which outlasts the client's node.

Each node that serves the watch begins with a snapshot. The client compares that snapshot with what its reader has seen,
and yields only the differences. So a restart of the node neither repeats a join nor hides a failure.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncGenerator, Iterator
from typing import Final

from msgspec.structs import replace

from zmesh.base.model import AgentNode, NodeInfo, NodeStatus
from zmesh.client.sender import RequestSender
from zmesh.node.clients.messages import Op, Request, decode
from zmesh.registry.events import (
    RegistryEvent,
    RegistryEventKind,
    RegistrySnapshot,
    RegistryUpdate,
    RegistryView,
    absence_of,
)

MISSING_NODE_REASON: Final = "this client has reconnected, and its new node does not know the node"
AgentsById = dict[int, AgentNode]


async def watch_registry(sender: RequestSender) -> AsyncGenerator[RegistryEvent]:
    """Yield the registry's events. The stream continues after a reconnect, with a new snapshot."""
    seen = RegistryView()
    stream = sender.open(Request(Op.REGISTRY_WATCH))
    try:
        while (item := await stream.receive()) is not None:
            update = decode(item, type=RegistryUpdate)
            events: list[RegistryEvent] = []
            if update.snapshot is not None:
                events += differences(RegistrySnapshot(seen.nodes(), seen.agents()), update.snapshot)
            if update.event is not None:
                events.append(update.event)
            for event in events:
                seen.apply(event)
                yield event
    finally:
        await stream.aclose()


def differences(before: RegistrySnapshot, after: RegistrySnapshot) -> Iterator[RegistryEvent]:
    """Yield the events that lead from one snapshot to another."""
    old_nodes = {node.node_id: node for node in before.nodes}
    old_agents = _agents_by_node(before)
    new_agents = _agents_by_node(after)
    for node in after.nodes:
        old = old_nodes.pop(node.node_id, None)
        kind = _change_of(old, node)
        if kind:
            yield RegistryEvent(kind=kind, node=node)
        yield from _agent_events(node, old_agents[node.node_id], new_agents[node.node_id])
        # ``absence`` is the kind of event for a node that is silent or gone. It is yielded only if it is news.
        absence = absence_of(node)
        was_reported = old is not None and old.incarnation == node.incarnation and absence_of(old) is absence
        if absence and not was_reported:
            yield RegistryEvent(kind=absence, node=node)

    # The nodes that are left over are missing from the new snapshot.
    for old in old_nodes.values():
        gone = replace(old, status=NodeStatus.DISCONNECTED, agents=(), is_self=False)
        if old.status is not NodeStatus.DISCONNECTED:
            yield RegistryEvent(kind=RegistryEventKind.NODE_DIED, node=gone, reason=MISSING_NODE_REASON)
        yield from _agent_events(gone, old_agents[old.node_id], {})
        yield RegistryEvent(kind=RegistryEventKind.NODE_FORGOTTEN, node=gone)


def _agents_by_node(snapshot: RegistrySnapshot) -> defaultdict[str, AgentsById]:
    agents = defaultdict[str, AgentsById](dict)
    for agent in snapshot.agents:
        agents[agent.node_id][agent.agent_id] = agent
    return agents


def _change_of(old: NodeInfo | None, node: NodeInfo) -> RegistryEventKind | None:
    """What has happened to a node, apart from going silent or leaving."""
    if old is None:
        return RegistryEventKind.NODE_JOINED
    if old.incarnation != node.incarnation:
        return RegistryEventKind.NODE_RESTARTED
    if absence_of(node):
        return None
    if absence_of(old):
        return RegistryEventKind.NODE_RECOVERED
    # Compare all fields, except those that change routinely or have events of their own.
    if replace(old, last_heartbeat=node.last_heartbeat, connection=node.connection, agents=node.agents) != node:
        return RegistryEventKind.NODE_CHANGED
    return None


def _agent_events(node: NodeInfo, before: AgentsById, after: AgentsById) -> Iterator[RegistryEvent]:
    """Yield the changes of one node's agents. A new heartbeat, status or address alone is not a change."""
    for agent_id, agent in before.items():
        if agent_id not in after:
            yield RegistryEvent(kind=RegistryEventKind.AGENT_REMOVED, node=node, agent=agent)
    for agent_id, agent in after.items():
        old = before.get(agent_id)
        if old is None:
            yield RegistryEvent(kind=RegistryEventKind.AGENT_ADDED, node=node, agent=agent)
        elif replace(old, last_heartbeat=agent.last_heartbeat, status=agent.status, address=agent.address) != agent:
            yield RegistryEvent(kind=RegistryEventKind.AGENT_CHANGED, node=node, agent=agent)
