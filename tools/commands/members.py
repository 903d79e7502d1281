"""The commands that list nodes and agents, and take a machine or a node out of service.

A command is typed at a node's prompt, or in a shell (``context.is_shell``). From a shell, either a running node
executes it, or it joins the mesh as a short-lived client (``context.is_client``). The parameter ``every`` is the option
``--all``, without which a large mesh is only summarized.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from zmesh.base.agent_names import AgentNames
from zmesh.base.incidents import IncidentKind
from zmesh.base.model import (
    AgentNode,
    Capability,
    NodeInfo,
    NodeStatus,
    caller_ids,
    clean,
    is_builtin,
    is_builtin_echo,
    now_ms,
)
from zmesh.errors import NetworkError
from zmesh.tools.framework.console import Incomplete, Report
from zmesh.tools.framework.context import LIVE_STATUSES, CommandContext, is_unheard, table_reports
from zmesh.tools.framework.options import LIST_ALL, SWITCH, Argument, Reports, network_command, parse_as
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
    from zmesh import CapabilityBacklog, RouteInfo
    from zmesh.security import Unreached


# -- nodes and agents --------------------------------------------------------------------------------------------------


@network_command("members", "list the nodes of the mesh", LIST_ALL, listed_as="nodes")
async def members(context: CommandContext, every: bool = False) -> Reports:
    """List the nodes. The JSON has all fields of ``NodeInfo``."""
    await context.wait_for_sync()
    known = _visible_nodes(context)
    status = context.network.coordinator.status()
    missing = {node.node_id for node in status.missing}
    path_problems = await _path_problems(context)
    nodes = _with_unreachable(known, path_problems)
    # A node is "cut off", and shown as unreachable, if a partition or a problem with the route separates it from us.
    cut_off = missing | path_problems.keys()
    names = context.network.registry.agent_names
    reports = table_reports("member", nodes, lambda node: node_row(node, names, is_cut_off=node.node_id in cut_off))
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


def _visible_nodes(context: CommandContext) -> list[NodeInfo]:
    """The registry's nodes, without the traces that commands themselves leave in it."""
    nodes = [node for node in context.network.registry.nodes() if not (context.is_client and node.is_self)]
    if not context.is_shell:
        return nodes
    # Hide the clients of earlier commands.
    nodes = [node for node in nodes if not node.is_client or node.status in LIVE_STATUSES]
    # A shell has no "this node", so the node that executes the command is listed like any other.
    return [replace(node, is_self=False, last_heartbeat=now_ms()) if node.is_self else node for node in nodes]


def _nodes_summary(context: CommandContext, nodes: list[NodeInfo], cut_off: set[str]) -> list[str]:
    """The numbers of nodes by status and version, and the nodes that are neither active nor have left."""
    names = context.network.registry.agent_names
    rows = {node.node_id: node_row(node, names, is_cut_off=node.node_id in cut_off) for node in nodes}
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
    problems = list(context.network.problems())
    if context.is_client:
        local_nodes = await context.other_local_nodes()
        if local_nodes:
            timeout_s = max(LOCAL_ANSWER_S, context.network.config.effective_timings.least_wait_s)
            with suppress(NetworkError):
                activity = await context.network.activity(local_nodes[0], timeout_s)
                problems += activity.problems or ()
    return {problem.source: problem.reason for problem in problems if problem.kind in PATH_PROBLEMS and problem.source}


def _with_unreachable(nodes: list[NodeInfo], path_problems: dict[str, str]) -> list[NodeInfo]:
    """List each member with a path problem, and never as active. The registry lacks those that it has never reached."""
    if not path_problems:
        return nodes
    listed = {node.node_id: node for node in nodes}
    for name in path_problems:
        if name not in listed:
            listed[name] = NodeInfo(
                node_id=name, status=NodeStatus.INACTIVE, address="", port=0, incarnation=0, last_heartbeat=0
            )
        elif listed[name].status is NodeStatus.ACTIVE:
            listed[name] = replace(listed[name], status=NodeStatus.INACTIVE)
    return sorted(listed.values(), key=lambda node: node.node_id)


# The keys are values of ``NodeInfo.connection``, which is empty if nothing was sent to the node recently.
CONNECTIONS = {"unix": ", by Unix socket", "tls": ", by TLS", "tcp": ", by ZeroMQ", "": ""}


def node_row(node: NodeInfo, names: AgentNames, *, is_cut_off: bool = False) -> list[str]:
    """The columns of ``members``."""
    # The agent that only sends the program's calls is left out.
    listed = [each for each in node.agents if each not in caller_ids(node.node_id)]
    agents = ", ".join(_agent_label(each, node.node_id, names) for each in listed)
    status = _node_status(node, is_cut_off=is_cut_off)
    return [node.node_id, status, _route(node), clean(node.program) or "-", agents or "no agents"]


def _agent_label(agent_id: int, node_id: str, names: AgentNames) -> str:
    if names.is_named(agent_id):
        return names.of(agent_id)
    return "built-in echo" if is_builtin_echo(agent_id, node_id) else str(agent_id)


def _node_status(node: NodeInfo, *, is_cut_off: bool) -> str:
    if node.is_self:
        return node.status.value
    if is_cut_off:
        return "unreachable"
    if node.has_left:
        return "left"
    return _status_text(node)


def _route(node: NodeInfo) -> str:
    """Describe the path to a node. ``relay`` is the relay that we use, and ``relays`` are those that any peer can."""
    if node.relay:
        return node_route(node) + CONNECTIONS[node.connection]
    direct = "this node" if node.is_self else node_address(node) + CONNECTIONS[node.connection]
    return f"{direct}; relayed by {relays_text(node)}" if node.relays else direct


@network_command(
    "agents",
    "list the agents of the mesh, and the durable messages that wait for each capability",
    Argument("--capability", "only agents with this capability (service name)", "NAME"),
    LIST_ALL,
    listed_as="agents",
)
async def agents(context: CommandContext, capability: str | None = None, every: bool = False) -> Reports:
    """List the agents. The JSON has all fields of ``AgentNode``, and the agent's routing data."""
    await context.wait_for_sync()
    routes = context.network.routes(capability)
    found = context.network.registry.agents(capability=capability)
    listing = _AgentListing(found, routes)
    reports = listing.reports()
    if listing.node_count > MAX_LISTED and not every:
        reports = summarized(reports, listing.summary(), "agents")
    for report in reports:
        yield report
    for report in await _backlog_reports(context, capability, every=every):
        yield report
    if capability is not None and not found:
        warning = f"no agent has the capability {capability!r:.200}{context.did_you_mean(Capability(capability))}"
        yield Report("", [warning], beside_output=True, is_for_logs=True)


BACKLOG_COLUMNS = ("CAPABILITY", "WAITING", "OLDEST", "WORKERS")
# A sender that is blocked must not delay the list of agents for long.
BACKLOG_TIMEOUT_S = 2.0


async def _backlog_reports(context: CommandContext, capability: str | None, *, every: bool) -> list[Report]:
    """A table of the backlogs, the longest first. In a shell's JSON, each is an event "backlog"."""
    unreached: list[Unreached] = []
    timeout_s = max(BACKLOG_TIMEOUT_S, context.network.config.effective_timings.least_wait_s)
    timeout_s = min(timeout_s, context.timeout_s)
    backlogs = await context.network.registry.backlogs(capability, timeout_s, on_unreached=unreached.append)
    backlogs.sort(key=lambda backlog: -backlog.messages)
    reports = []
    if backlogs:
        rows = [BACKLOG_COLUMNS, *map(_backlog_row, backlogs)]
        reports.append(Report("", ["", *(table(rows) if every else first_rows(rows))]))
    if context.is_shell:
        reports += [Report("backlog", fields=msgspec.to_builtins(backlog)) for backlog in backlogs]
    if unreached:
        warnings = [[f"! the waiting messages of {node.node_id} are not counted: {node.detail}"] for node in unreached]
        reports.append(Report("", first_rows(warnings), beside_output=True, is_for_logs=True))
    return reports


def _backlog_row(backlog: CapabilityBacklog) -> list[str]:
    oldest = timedelta(seconds=int(backlog.oldest_s))
    return [backlog.capability, f"{backlog.messages:,}", str(oldest), str(backlog.workers or "none")]


class _AgentListing:
    """Formats agents with their routing data, in full or as a summary."""

    def __init__(self, found: Sequence[AgentNode], routes: Iterable[RouteInfo]) -> None:
        self._agents = found
        self._routes = {(route.agent_id, route.node_id): route for route in routes}
        id_counts = Counter(agent.agent_id for agent in found if agent.status is not NodeStatus.DISCONNECTED)
        self._duplicate_ids = {agent_id for agent_id, count in id_counts.items() if count > 1}
        self.node_count = len({agent.node_id for agent in found})

    def reports(self) -> Iterable[Report]:
        """One report per agent. The text lists the user's agents first, while JSON keeps the order of the registry."""
        lines = table([self._row(agent) for agent in sorted(self._agents, key=is_builtin)])
        json_objects = [_agent_fields(agent, self._route_of(agent)) for agent in self._agents]
        # A report's line and fields may describe different agents. That is harmless: only one form is printed.
        return [Report("agent", [line], fields) for line, fields in zip(lines, json_objects, strict=True)]

    def summary(self) -> list[str]:
        found = self._agents
        statuses = counts_text(agent.status.value for agent in found)
        lines = [
            f"{len(found):,} agents on {self.node_count:,} nodes: {statuses}",
            f"built-in agents: {sum(is_builtin(agent) for agent in found):,}",
            f"capabilities: {counts_text(name for agent in found for name in agent.capabilities or ['none'])}",
        ]
        unhealthy = [
            agent for agent in found if agent.status is not NodeStatus.ACTIVE or agent.agent_id in self._duplicate_ids
        ]
        if unhealthy:
            lines += ["these need attention:", *first_rows([self._row(agent) for agent in unhealthy])]
        return lines

    def _row(self, agent: AgentNode) -> list[str]:
        *columns, status_text = agent_row(agent, self._route_of(agent))
        if agent.agent_id in self._duplicate_ids:
            status_text += ", on two nodes"
        return [*columns, status_text, "built-in" if is_builtin(agent) else ""]

    def _route_of(self, agent: AgentNode) -> RouteInfo | None:
        return self._routes.get((agent.agent_id, agent.node_id))


def agent_row(agent: AgentNode, route: RouteInfo | None = None) -> list[str]:
    """The columns of ``agents``."""
    status_text = _status_text(agent)
    if route is not None and route.load:
        status_text += f", load {route.load}"
    if route is not None and route.breaker != "closed":
        status_text += f", breaker {route.breaker}"
    return [str(agent.agent_id), ", ".join(agent.capabilities) or clean(agent.name) or "-", agent.node_id, status_text]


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
    from zmesh.node.network import node_of

    context.network.set_maintenance(is_on)
    node = node_of(context.network)
    if not is_on and node.drainer.is_machine_drained:
        await node.machine_drain.ask(None, 0.0, is_on=False)
    line = "in maintenance: receives no new load-balanced work" if is_on else "out of maintenance"
    yield Report("maintenance", [line], {"on": is_on})


@network_command(
    "drain",
    "drain a machine's programs: stop giving them new work, move work to other nodes where possible, and wait for the "
    "rest to finish",
    Argument("node", "a machine, or one node such as desk/2 (default: this machine)", "NAME", options={"nargs": "?"}),
    Argument("--end", "stop draining, and put the machine or node back into service", options=SWITCH),
)
async def drain(context: CommandContext, node: str | None = None, end: bool = False) -> Reports:
    """Drain a machine or a node. The JSON has the sums of the fields of ``Unfinished``, and the affected nodes."""
    from zmesh.node.network import node_of

    await context.wait_for_sync()
    timeout_s = max(DRAIN_TIMEOUT_S, context.timeout_s)
    outcome = await node_of(context.network).machine_drain.ask(node, timeout_s, is_on=not end)
    name = node or outcome.machine
    fields = {"node": name, "nodes": sorted(outcome.left), "silent": sorted(outcome.silent)}
    silence = [f"{node_id} did not answer" for node_id in sorted(outcome.silent)]
    if end:
        yield Report("drained", silence or [f"{name} is back in service"], {**fields, "drained": False})
        if silence:
            raise Incomplete(f"{name} may still be drained: run the command again")
        return

    totals: Counter[str] = Counter()
    lines = []
    for node_id, left in sorted(outcome.left.items()):
        counts: dict[str, int] = msgspec.to_builtins(left)
        totals.update(counts)
        if left:
            unfinished = ", ".join(f"{number} {what}" for what, number in counts.items() if number)
            lines.append(f"{node_id} is in maintenance; still unfinished after {timeout_s:g} s: {unfinished}")
    lines += silence
    is_drained = not lines
    if is_drained:
        lines.append(f"drained: no work is left on {', '.join(sorted(outcome.left)) or name}")
    if outcome.machine != name and "/" not in name:
        lines.append(f"{name} is only one node: 'zmesh drain {outcome.machine}' drains its whole machine")
    yield Report("drained", lines, {**fields, "drained": is_drained, **totals})
    if not is_drained:
        raise Incomplete(f"{name} is not drained yet: run the command again, or give a longer --timeout")
