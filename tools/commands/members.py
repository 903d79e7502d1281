"""The commands that list nodes and agents, and take a node out of service.

A command is typed at a node's prompt, or in a shell (``context.is_shell``). From a shell, either a running node
executes it, or it joins the mesh as a short-lived client (``context.is_client``). The parameter ``every`` is the option
``--all``, without which a large mesh is only summarized.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from zmesh.base.incidents import IncidentKind
from zmesh.base.model import AgentNode, Capability, NodeInfo, NodeStatus, is_builtin, now_ms
from zmesh.errors import NetworkError, UsageError
from zmesh.tools.framework.command_socket import describe_unresponsive_node
from zmesh.tools.framework.console import Incomplete, Report
from zmesh.tools.framework.context import CommandContext, is_unheard, table_reports
from zmesh.tools.framework.options import LIST_ALL, SWITCH, Argument, Reports, keystore_of, network_command, parse_as
from zmesh.tools.framework.output import (
    MAX_LISTED,
    MINORITY,
    counts_text,
    first_rows,
    node_address,
    node_route,
    partition_line,
    relays_text,
    summarized,
    table,
)

if TYPE_CHECKING:
    from zmesh import (
        RouteInfo,
    )


# -- nodes and agents --------------------------------------------------------------------------------------------------


@network_command("members", "list the nodes of the mesh", LIST_ALL, listed_as="nodes")
async def members(context: CommandContext, every: bool = False) -> Reports:
    """List the nodes. The JSON has all fields of ``NodeInfo``."""
    await context.wait_for_sync()
    nodes = [node for node in context.network.registry.nodes() if not (context.is_client and node.is_self)]
    # In a shell, the answering node is listed like any other, and the clients of earlier commands are hidden.
    if context.is_shell:
        nodes = [node for node in nodes if not node.is_client or node.status is NodeStatus.ACTIVE]
        nodes = [replace(node, is_self=False, last_heartbeat=now_ms()) if node.is_self else node for node in nodes]

    status = context.network.coordinator.status()
    missing = {node.node_id for node in status.missing}
    path_problems = await _path_problems(context)
    nodes = _with_unreachable(nodes, path_problems)
    # A node is "cut off", and shown as unreachable, if a partition or a problem with the route separates it from us.
    cut_off = missing | path_problems.keys()
    reports = table_reports("member", nodes, lambda node: node_row(node, is_cut_off=node.node_id in cut_off))
    warnings = [f"! {reason}" for reason in path_problems.values()]
    if len(nodes) > MAX_LISTED and not every:
        reports = summarized(reports, _nodes_summary(context, nodes, cut_off), "members")
        warnings = first_rows([[warning] for warning in warnings])
    for report in reports:
        yield report

    lines = [partition_line(status)] if missing else []
    if status.has_majority is False:
        lines.append(MINORITY)
    if lines:
        yield Report("", [f"! {line}" for line in lines], beside_output=True)
    if warnings:
        yield Report("", warnings, beside_output=True, is_for_logs=True)


def _nodes_summary(context: CommandContext, nodes: list[NodeInfo], cut_off: set[str]) -> list[str]:
    """The numbers of nodes by status and version, and the nodes that are neither active nor have left."""
    rows = {node.node_id: node_row(node, is_cut_off=node.node_id in cut_off) for node in nodes}
    records = [record for record in context.network.registry.records_up() if record.node_id in rows]
    statuses = counts_text(status_text for _, status_text, *_ in rows.values())
    # The version is the last word of ``software``.
    versions = counts_text(record.software.rpartition(" ")[2] or "unknown" for record in records)
    lines = [f"{len(nodes):,} nodes: {statuses}", f"versions: {versions}"]

    unhealthy = [
        node for node in nodes if node.node_id in cut_off or not (node.status is NodeStatus.ACTIVE or node.has_left)
    ]
    # Maintenance is deliberate, so those nodes come last.
    unhealthy.sort(key=lambda node: node.status is NodeStatus.MAINTENANCE)
    if unhealthy:
        lines += ["these need attention:", *first_rows([rows[node.node_id] for node in unhealthy])]
    return lines


PATH_PROBLEMS = (IncidentKind.NO_PATH, IncidentKind.ONE_SIDED, IncidentKind.NOT_DIALLED)
# How long a node of this machine may take to answer. One that is blocked must not delay the list for long.
LOCAL_ANSWER_S = 3.0


async def _path_problems(context: CommandContext) -> dict[str, str]:
    """The members that this machine cannot exchange messages with, and why.

    A command that has joined as a client ends before it could find that out, so it asks a node of its machine.
    """
    network = context.network
    problems = list(network.problems())
    if context.is_client:
        keystore = keystore_of(network.config.with_changes(mesh=network.info().mesh))
        local = {node.node_id for node in await asyncio.to_thread(keystore.running)}
        up = [node for node in network.registry.nodes(NodeStatus.ACTIVE) if not (node.is_self or node.is_client)]
        asked = next((node.node_id for node in up if node.node_id in local), None)
        if asked is not None:
            timeout_s = max(LOCAL_ANSWER_S, network.config.effective_timings.least_wait_s)
            with suppress(NetworkError):
                activity = await network.activity(asked, timeout_s)
                problems += activity.problems or ()
    return {problem.source: problem.reason for problem in problems if problem.kind in PATH_PROBLEMS and problem.source}


def _with_unreachable(nodes: list[NodeInfo], path_problems: dict[str, str]) -> list[NodeInfo]:
    """Add the members that the registry lacks, because there has never been a route to them. None of them is active."""
    listed = {node.node_id: node for node in nodes}
    for name in path_problems:
        if name not in listed:
            listed[name] = NodeInfo(
                node_id=name, status=NodeStatus.INACTIVE, address="", port=0, incarnation=0, last_heartbeat=0
            )
        elif listed[name].status is NodeStatus.ACTIVE:
            listed[name] = replace(listed[name], status=NodeStatus.INACTIVE)
    return sorted(listed.values(), key=lambda node: node.node_id) if path_problems else nodes


# The keys are values of ``NodeInfo.connection``, which is empty if nothing was sent to the node recently.
CONNECTIONS = {"unix": ", by Unix socket", "tls": ", by TLS", "tcp": ", by ZeroMQ", "": ""}


def node_row(node: NodeInfo, *, is_cut_off: bool = False) -> list[str]:
    """The columns of ``members``."""
    if is_cut_off:
        status_text = "unreachable"
    elif node.has_left:
        status_text = "left"
    else:
        status_text = _status_text(node)
    return [
        node.node_id,
        node.status.value if node.is_self else status_text,
        _route(node),
        ", ".join(map(str, node.agents)) or "no agents",
    ]


def _route(node: NodeInfo) -> str:
    """Describe the path to a node. ``relay`` is the relay that we use, and ``relays`` are those that any peer can."""
    if node.relay:
        return node_route(node) + CONNECTIONS[node.connection]
    direct = "this node" if node.is_self else node_address(node) + CONNECTIONS[node.connection]
    return f"{direct}; relayed by {relays_text(node)}" if node.relays else direct


@network_command(
    "agents",
    "list the agents of the mesh",
    Argument("--capability", "only agents with this capability (service name)", "NAME"),
    LIST_ALL,
    listed_as="agents",
)
async def agents(context: CommandContext, capability: str | None = None, every: bool = False) -> Reports:
    """List the agents. The JSON has all fields of ``AgentNode``, and the agent's routing data."""
    await context.wait_for_sync()
    network = context.network
    routes = {(route.agent_id, route.node_id): route for route in network.routes(capability)}
    found = network.registry.agents(capability=capability)
    id_counts = Counter(agent.agent_id for agent in found if agent.status is not NodeStatus.DISCONNECTED)

    def route_of(agent: AgentNode) -> RouteInfo | None:
        return routes.get((agent.agent_id, agent.node_id))

    def row(agent: AgentNode) -> list[str]:
        *columns, status_text = agent_row(agent, route_of(agent))
        if id_counts[agent.agent_id] > 1:
            status_text += ", on two nodes"
        return [*columns, status_text, "built-in" if is_builtin(agent) else ""]

    # The text lists the user's agents first, while JSON keeps the order of the registry. So a report's line and its
    # fields may describe different agents. That is harmless, because only one of the two forms is printed.
    lines = table([row(agent) for agent in sorted(found, key=is_builtin)])
    reports: Iterable[Report] = [
        Report("agent", [line], _agent_fields(agent, route_of(agent))) for line, agent in zip(lines, found, strict=True)
    ]

    node_count = len({agent.node_id for agent in found})
    if node_count > MAX_LISTED and not every:
        unhealthy = [agent for agent in found if agent.status is not NodeStatus.ACTIVE or id_counts[agent.agent_id] > 1]
        summary = [
            f"{len(found):,} agents on {node_count:,} nodes: {counts_text(agent.status.value for agent in found)}",
            f"built-in agents: {sum(is_builtin(agent) for agent in found):,}",
            f"capabilities: {counts_text(name for agent in found for name in agent.capabilities or ['none'])}",
        ]
        if unhealthy:
            summary += ["these need attention:", *first_rows([row(agent) for agent in unhealthy])]
        reports = summarized(reports, summary, "agents")
    for report in reports:
        yield report
    if capability is not None and not found:
        warning = f"no agent has the capability {capability!r:.200}{context.did_you_mean(Capability(capability))}"
        yield Report("", [warning], beside_output=True, is_for_logs=True)


def agent_row(agent: AgentNode, route: RouteInfo | None = None) -> list[str]:
    """The columns of ``agents``."""
    status_text = _status_text(agent)
    if route is not None and route.load:
        status_text += f", load {route.load}"
    if route is not None and route.breaker != "closed":
        status_text += f", breaker {route.breaker}"
    return [str(agent.agent_id), ", ".join(agent.capabilities) or "-", agent.node_id, status_text]


def _agent_fields(agent: AgentNode, route: RouteInfo | None) -> dict[str, object]:
    known = {} if route is None else {name: getattr(route, name) for name in ("load", "outstanding", "breaker")}
    return {**msgspec.to_builtins(agent), **known}


def _status_text(node: NodeInfo | AgentNode) -> str:
    return f"{node.status.value}, no contact yet" if is_unheard(node) else node.status.value


# -- maintenance -------------------------------------------------------------------------------------------------------

# The timeout is short, because the prompt is blocked meanwhile. The user can repeat the command.
DRAIN_TIMEOUT_S = 10.0


def _on_or_off(word: str) -> bool:
    if word not in ("on", "off"):
        raise ValueError(word)
    return word == "on"


@network_command(
    "maintenance",
    "turn maintenance mode on or off; in maintenance mode, this node receives no new load-balanced work",
    Argument("is_on", "the new mode", "on|off", parse_as(_on_or_off, "on or off")),
    in_shell=False,
)
async def maintenance(context: CommandContext, is_on: bool) -> Reports:
    context.network.set_maintenance(is_on)
    line = "in maintenance: receives no new load-balanced work" if is_on else "out of maintenance"
    yield Report("maintenance", [line], {"on": is_on})


@network_command(
    "drain",
    "drain a node: stop giving it new work, move work to other nodes where possible, and wait for the rest to finish",
    Argument("node", "the node's name (default: this machine's node)", "NODE", options={"nargs": "?"}),
    Argument("--end", "stop draining the node, and put it back into service", options=SWITCH),
)
async def drain(context: CommandContext, node: str | None = None, end: bool = False) -> Reports:
    if node is None and context.is_client:
        raise UsageError(
            describe_unresponsive_node(context.config)
            or "no node of the mesh is running on this machine: name the node to drain"
        )
    node = node or context.network.node_id
    if end:
        await context.network.end_maintenance(node)
        yield Report("drained", [f"{node} is back in service"], {"node": node, "drained": False})
        return
    timeout_s = max(DRAIN_TIMEOUT_S, context.timeout_s)
    left = await context.network.drain(timeout_s, node_id=node)
    counts: dict[str, int] = msgspec.to_builtins(left)
    unfinished = ", ".join(f"{number} {what}" for what, number in counts.items() if number)
    if left:
        line = f"in maintenance; still unfinished after {timeout_s:g} s: {unfinished}"
    else:
        line = "drained: no work is left on the node"
    yield Report("drained", [line], {"node": node, "drained": not left, **counts})
    if left:
        raise Incomplete(f"{node} is not drained yet: run the command again, or give a longer --timeout")
