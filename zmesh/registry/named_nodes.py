"""Resolves ``Capability(name, node=...)``: finds the agents that offer a capability on one node or machine.

In this module, ``name`` is the value of ``node=``. It can be a node's full name, such as "web/2", or a machine's name,
such as "web", which covers all nodes of that machine. None means the whole mesh.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from zmesh.base.agent_names import name_of
from zmesh.base.model import ECHO, UNREACHABLE_KEY, NodeStatus, is_builtin_echo
from zmesh.base.records import AgentRecord
from zmesh.errors import UnknownAgent
from zmesh.registry.registry import WHY_IDLE, Registry

MAX_NAMED: Final = 10  # One error message lists at most this many names.


def offering(registry: Registry, capability: str, name: str | None) -> list[tuple[int, str]]:
    """The (agent id, node id) of each agent that a destination addresses, whatever the agent's state.

    A machine's first node has the same name as the machine. While that node runs and has the capability, the name
    selects only that node. Without this rule, there would be no way to address that node alone.
    """
    table = registry.table
    if name is None:
        return table.index.offering(capability)
    found = sorted(
        (agent.agent_id, node_id)
        for node_id in table.nodes_named(name)
        for agent in table.nodes[node_id].agents.values()
        if capability in agent.capabilities
    )
    # Each ``zmesh-node`` has a built-in "echo" agent. A user's own service of that name takes precedence.
    if capability == ECHO:
        of_users = [(agent_id, node_id) for agent_id, node_id in found if not is_builtin_echo(agent_id, node_id)]
        found = of_users or found
    exact = [(agent_id, node_id) for agent_id, node_id in found if node_id == name and table.is_present(name)]
    return exact or found


def is_offered(registry: Registry, capability: str, name: str | None) -> bool:
    if name is None:
        return registry.is_offered(capability)
    return bool(offering(registry, capability, name))


def has_active_agent(registry: Registry, capability: str, name: str | None) -> bool:
    """Whether ``capable`` would find an agent, apart from those of peers that are leaving."""
    return any(
        not _why_unusable(registry, node_id, registry.agents_of(node_id)[agent_id])
        and not registry.table.is_leaving_peer(node_id)
        for agent_id, node_id in offering(registry, capability, name)
    )


def capable(registry: Registry, capability: str, name: str) -> list[tuple[int, str, int]]:
    """Return the (agent id, node id, weight) of each usable agent with the capability on one node or machine.

    Agents that are unreachable or leaving are returned only if there are no others. Raises ``UnknownAgent``.
    """
    reachable = []
    unreachable = []
    reason = ""
    for agent_id, node_id in offering(registry, capability, name):
        agent = registry.agents_of(node_id)[agent_id]
        if why := _why_unusable(registry, node_id, agent):
            reason = why
        elif UNREACHABLE_KEY in agent.metadata or registry.table.is_leaving(node_id):
            # The agent stands for an external client whose connection is lost, or it is about to end.
            unreachable.append((agent_id, node_id, agent.weight))
        else:
            reachable.append((agent_id, node_id, agent.weight))
    if reachable or unreachable:
        return reachable or unreachable
    reason = reason or why_not_offered(registry, name)
    raise UnknownAgent(f"{capability!r:.200} is not available on {name!r:.200}: {reason}")


def _why_unusable(registry: Registry, node_id: str, agent: AgentRecord) -> str:
    """Return why an agent cannot be given work, or "" if it can."""
    table = registry.table
    status = table.nodes[node_id].status
    # One node may be designated as a fallback. Its agents can be used even while it accepts no other work.
    is_last_resort = node_id == table.index.last_resort
    if status is not NodeStatus.ACTIVE and not is_last_resort:
        return f"node {node_id} {WHY_IDLE[status]}"
    if not agent.healthy:
        return f"{name_of(agent)} is unhealthy"
    # Requests are routed by agent id, so they would reach a local agent with the same id, or else the id's owner.
    home = registry.home_of(agent.agent_id)
    if table.own is not None and agent.agent_id in table.own.agents:
        home = table.own.record.node_id
    if home != node_id:
        return f"node {home} also uses the agent id {agent.agent_id}. Give each agent its own id"
    return ""


def why_not_offered(registry: Registry, name: str) -> str:
    """Explain why a name has no agent with some capability, and list what could be addressed instead."""
    table = registry.table
    named = table.nodes_named(name)
    present = [node_id for node_id in named if table.is_present(node_id)]
    if present:
        agents = [agent for node_id in present for agent in table.nodes[node_id].agents.values()]
        served = {capability for agent in agents for capability in agent.capabilities}
        if any(node_id in table.index.starting for node_id in present):
            return "a worker is still starting there"
        return f"it serves {_listed(served) or 'nothing'}"
    if named:
        return f"node {named[0]} {WHY_IDLE[NodeStatus.DISCONNECTED]}"
    known = {record.node_id for record in table.present_records() if not record.client}
    if "/" not in name:
        # Any member can choose the part after the slash, so that part alone addresses no node.
        if full_names := [node_id for node_id in sorted(known) if node_id.endswith(f"/{name}")]:
            return f"use the node's full name: {_listed(full_names)}"
        known = {node_id.partition("/")[0] for node_id in sorted(known)}
    reason = f"no node or machine has that name (known: {_listed(known) or 'none'})"
    if why := table.why_missing():
        return f"{reason}; {why}"
    return reason


def _listed(names: Collection[str]) -> str:
    listed = ", ".join(sorted(names)[:MAX_NAMED])
    if len(names) > MAX_NAMED:
        return f"{listed}, and {len(names) - MAX_NAMED} more"
    return listed
