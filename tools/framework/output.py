"""Reports about nodes, agents, messages and incidents for both programs, and the banner of ``zmesh-node``."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace

import zmesh
import zmesh.security
from zmesh.base.agent_names import AgentNames, name_of
from zmesh.base.model import (
    AgentMessage,
    AgentNode,
    MeshStatus,
    MessageType,
    MissedMessages,
    NodeInfo,
    NodeStatus,
    clean,
    payload_fields,
)
from zmesh.base.system import DISCOVERY_ADVICE
from zmesh.frontend.summaries import summarize
from zmesh.security.propagation import some_of
from zmesh.tools.framework.console import Incomplete, Report

if TYPE_CHECKING:
    from zmesh import Agent, Incident, NetworkInfo, RegistryEvent, RegistryEventKind
    from zmesh.security import Reach

# -- text and fields ---------------------------------------------------------------------------------------------------

# A payload is cut to this length, which fills a few terminal rows.
SHOWN_CHARACTERS = 400


def payload_text(payload: bytes) -> str:
    """A payload on one line, truncated to a few terminal rows."""
    # A character has at most 4 bytes in UTF-8.
    text = clean(payload[: 4 * SHOWN_CHARACTERS].decode(errors="backslashreplace"))
    if len(payload) <= 4 * SHOWN_CHARACTERS and len(text) <= SHOWN_CHARACTERS:
        return text
    return f"{text[:SHOWN_CHARACTERS]}... ({len(payload):,} bytes)"


def table(rows: Sequence[Sequence[str]]) -> list[str]:
    """Format rows as lines with aligned columns."""
    widths = [max(len(row[column]) for row in rows) for column in range(len(rows[0]))] if rows else []
    return ["  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows]


# A list with more rows than this is summarized, unless the command has ``--all``.
MAX_LISTED = 50
# A summary shows this many rows.
SUMMARY_ROWS = 20


def summarized(reports: Iterable[Report], summary: Sequence[str], command: str) -> Iterator[Report]:
    """Show people a summary instead of these reports, and how to see them all. ``--json`` still gets every report."""
    yield from (replace(report, lines=()) for report in reports)
    yield Report("", [*summary, f"this is a summary: run 'zmesh {command} --all' to list everything"])


def first_rows(rows: Sequence[Sequence[str]]) -> list[str]:
    """The first rows as a table, and the number of the others."""
    more = [f"... and {len(rows) - SUMMARY_ROWS:,} more"] if len(rows) > SUMMARY_ROWS else []
    return [*table(rows[:SUMMARY_ROWS]), *more]


def counts_text(values: Iterable[str]) -> str:
    """How often each value occurs, the most frequent first, as in ``active (990), left (10)``."""
    return some_of([f"{value} ({count:,})" for value, count in Counter(values).most_common()])


def clock_time(time_ms: int) -> str:
    """Format a time in this machine's time zone."""
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(time_ms / 1000))


def node_address(node: NodeInfo) -> str:
    """The address of a node, in the form for ``--bootstrap``."""
    if not node.address:
        return "an unknown address"
    return f"tcp://[{node.address}]:{node.port}" if ":" in node.address else f"tcp://{node.address}:{node.port}"


def node_route(node: NodeInfo) -> str:
    """How a node is reached: at its address, or through a relay."""
    return f"through {node.relay}" if node.relay else f"at {node_address(node)}"


def relays_text(node: NodeInfo) -> str:
    return " or ".join(node.relays)


# -- events in the mesh ------------------------------------------------------------------------------------------------

# This JSON event says that this node has started or stopped using relays.
RELAYS = "relays"


class RegistryReports:
    """Converts the registry's events to reports. It remembers each node and agent, to describe changes.

    Each line begins with a sign: ``+`` for an arrival, a recovery or a change, ``-`` for a departure, and ``?`` for a
    node or agent that is present but not in service.
    """

    def __init__(self, known: Iterable[str] = ()) -> None:
        """``known`` has the names of nodes that joined before the first event."""
        self._joined_earlier = set(known)
        self._nodes: dict[str, NodeInfo] = {}
        self._agents: dict[tuple[str, int], AgentNode] = {}

    def report(self, event: RegistryEvent) -> Report | None:
        """Return an event's report. An event about this node itself gives None, unless its use of relays changes."""
        node = event.node
        before = self._nodes.get(node.node_id)
        lines = self._node_lines(event) if event.agent is None else [self._agent_line(event, event.agent)]
        self._remember(event)
        if not node.is_self:
            return Report(event.kind.name.lower(), lines, _registry_fields(event), timed=True)
        was_relayed = before is not None and bool(before.relays)
        if bool(node.relays) == was_relayed or node.is_client:
            return None
        return _relays_report(node)

    def _remember(self, event: RegistryEvent) -> None:
        node_id = event.node.node_id
        if event.kind is zmesh.RegistryEventKind.NODE_FORGOTTEN:
            self._nodes.pop(node_id, None)
        else:
            self._nodes[node_id] = event.node

        if event.agent is None:
            if event.kind is zmesh.RegistryEventKind.NODE_JOINED:
                self._joined_earlier.discard(node_id)
        elif event.kind is zmesh.RegistryEventKind.AGENT_REMOVED:
            self._agents.pop((node_id, event.agent.agent_id), None)
        else:
            self._agents[node_id, event.agent.agent_id] = event.agent

    def _agent_line(self, event: RegistryEvent, agent: AgentNode) -> str:
        node_id = event.node.node_id
        sign, verb = _agent_phrase(event.kind, agent, self._agents.get((node_id, agent.agent_id)))
        capabilities = f" ({', '.join(agent.capabilities)})" if agent.capabilities and not agent.name else ""
        because = f": {event.reason}" if event.reason else ""
        return f"{sign} {name_of(agent)}{capabilities} on {node_id} {verb}{because}"

    def _node_lines(self, event: RegistryEvent) -> list[str]:
        node = event.node
        because = f": {event.reason}" if event.reason else ""
        what = f"{'client' if node.is_client else 'node'} {node.node_id}"
        if event.kind is zmesh.RegistryEventKind.NODE_CHANGED:
            return [f"{sign} {what} {phrase}" for sign, phrase in _changes(self._nodes.get(node.node_id, node), node)]
        if event.kind.name not in _NODE_PHRASES:
            return []
        sign, phrase = _NODE_PHRASES[event.kind.name]
        if event.kind is zmesh.RegistryEventKind.NODE_JOINED and node.node_id in self._joined_earlier:
            phrase = "is online, {way}"
        maintenance = ", in maintenance" if node.status is NodeStatus.MAINTENANCE else ""
        return [f"{sign} {what} {phrase.format(way=node_route(node))}{maintenance}{because}"]


def _changes(before: NodeInfo, now: NodeInfo) -> Iterator[tuple[str, str]]:
    """Describe a node's changes for people. Changes of its agents are separate events."""
    if now.status is not before.status and NodeStatus.MAINTENANCE in (now.status, before.status):
        is_out = now.status is NodeStatus.MAINTENANCE
        yield ("?", "is in maintenance") if is_out else ("+", "is out of maintenance")
    if node_route(now) != node_route(before):
        yield "+", f"is {'reached ' if now.relay else ''}{node_route(now)} now"


def _agent_phrase(kind: RegistryEventKind, agent: AgentNode, before: AgentNode | None) -> tuple[str, str]:
    if kind is zmesh.RegistryEventKind.AGENT_REMOVED:
        return "-", "was removed"
    if kind is zmesh.RegistryEventKind.AGENT_ADDED:
        return ("+", "was added") if agent.healthy else ("?", "was added, and is unhealthy")
    if before is not None and before.healthy is agent.healthy:
        return "+", "has changed"
    return ("+", "is healthy") if agent.healthy else ("?", "is unhealthy")


# Each kind of event has a sign and a phrase. ``{way}`` stands for the result of ``node_route``.
_NODE_PHRASES = {
    "NODE_JOINED": ("+", "joined, {way}"),
    "NODE_SUSPECTED": ("?", "is not responding"),
    "NODE_RECOVERED": ("+", "is back"),
    "NODE_DIED": ("-", "is dead"),
    "NODE_LEFT": ("-", "left"),
    "NODE_RESTARTED": ("+", "restarted, {way}"),
}


def _relays_report(own: NodeInfo) -> Report:
    relayed = (
        f"+ this node is now reached through the relay {relays_text(own)}, because some nodes cannot connect to it "
        "directly"
    )
    line = relayed if own.relays else "+ this node no longer needs a relay"
    return Report(RELAYS, [line], {"relays": list(own.relays)}, timed=True)


def _registry_fields(event: RegistryEvent) -> dict[str, object]:
    fields: dict[str, object] = {"node": msgspec.to_builtins(event.node)}
    if event.agent is not None:
        fields["agent"] = msgspec.to_builtins(event.agent)
    if event.reason:
        fields["reason"] = event.reason
    return fields


def mesh_report(before: MeshStatus, now: MeshStatus) -> Report:
    """Describe the changes: nodes that are cut off or reachable again, and whether strong keys can be used."""
    lines = []
    if now.missing and now.missing != before.missing:
        lines.append(f"! {partition_line(now)}")
    elif before.missing and not now.missing:
        lines.append("+ all nodes are reachable again")
    # ``has_majority`` can also be None, which does not count as a lost majority.
    was_minority = before.has_majority is False
    is_minority = now.has_majority is False
    if is_minority and not was_minority:
        # Without a partition, the voters may be switched off. A node that uses the store still reports an incident.
        marker = "!" if now.missing else "-"
        lines.append(f"{marker} {MINORITY}")
    elif was_minority and not is_minority:
        lines.append("+ jobs, strong keys and locks are available again")
    return Report("mesh_status", lines, {**msgspec.to_builtins(now), "is_whole": now.is_whole}, timed=True)


SHOWN_MISSING = 5
MINORITY = "jobs, strong keys and locks are unavailable: a majority of the Raft voters is unreachable"


def partition_line(status: MeshStatus) -> str:
    """Which nodes are cut off, and since when."""
    names = [node.node_id for node in status.missing]
    more = f" and {len(names) - SHOWN_MISSING} more" if len(names) > SHOWN_MISSING else ""
    return (
        f"network partition: cannot reach {', '.join(names[:SHOWN_MISSING])}{more} since {clock_time(status.since_ms)}"
    )


def message_report(message: AgentMessage, agent_names: AgentNames) -> Report:
    """A message to the node's own agent."""
    sender = f"{agent_names.of_sender(message)} on {message.sender_node or 'this node'}"
    fields = {
        "from_agent": message.from_agent,
        "from_node": message.sender_node,
        "to_agent": message.to_agent,
        "group": message.group,
        "key": message.key,
        "retained": message.retained,
        "message_type": message.message_type.name.lower(),
        "message_id": message.message_id,
        "durable_id": message.durable_id or None,
        "attempt": message.attempt,
        "priority": message.priority.name.lower(),
        **value_fields(message),
    }
    summary = clean(summarize(message.payload, message.encoding))
    return Report("message", [f"{_kind(message)} from {sender}: {summary}"], fields, timed=True)


def _kind(message: AgentMessage) -> str:
    if message.group is not None:
        key = f" {message.key}" if message.key else ""
        return f"#{message.group}{key}{' (before)' if message.retained else ''}"
    if message.to_agent is None:
        return "broadcast"
    return "request" if message.message_type is MessageType.QUERY else "message"


# Larger payloads are not decoded: converting an image to JSON would take a second. The field ``payload`` always has the
# whole message.
MAX_VALUE_BYTES = 64 * 1024


def value_fields(message: AgentMessage) -> dict[str, object]:
    """The JSON fields of a message's payload: its bytes, its format, and its decoded value if small and valid."""
    fields = {**payload_fields(message.payload), "format": message.encoding.name.lower()}
    if not message.encoding:
        return fields
    if len(message.payload) > MAX_VALUE_BYTES:
        return fields | {"value_error": f"payloads above {MAX_VALUE_BYTES:,} bytes are not decoded"}
    from zmesh.serialization.encoding import Mismatch, payload_as_json  # Most commands decode no values.

    try:
        value = msgspec.json.decode(payload_as_json(message.payload, message.encoding))
        # The command socket cannot carry every JSON value: its integers have 64 bits.
        msgspec.msgpack.encode(value)
    except (Mismatch, msgspec.MsgspecError, ValueError, OverflowError, RecursionError) as error:
        return fields | {"value_error": str(error)}
    return fields | {"value": value}


def missed_report(missed: MissedMessages, *, is_observer: bool = False) -> Report:
    """Messages that this node will never get, and why."""
    of = "broadcasts" if missed.group is None else f"messages of #{missed.group}"
    why = "denied by the policy" if missed.was_forbidden else "this subscriber was too slow, or was disconnected"
    text = f"! missed {missed.count:,} {of} from {missed.node_id}: {why}"
    if is_observer and not missed.was_forbidden:
        text = f"! skipped {missed.count:,} {of} from {missed.node_id} (with --lossless, the publisher waits instead)"
    return Report("missed", [text], msgspec.to_builtins(missed), timed=True)


def incident_report(incident: Incident) -> Report:
    """Something that was refused or failed. The node continues."""
    times = f" ({incident.count} times)" if incident.count > 1 else ""
    fields = {"kind": incident.kind, "reason": incident.reason, "source": incident.source, "count": incident.count}
    source = incident.source or "this node"
    text = f"! {source}: {incident.reason.removeprefix(f'{source}: ')}{times} [{incident.kind}]"
    return Report("incident", [text], fields, timed=True)


def damage_reports(losses: Sequence[Any], path: Path) -> list[Report]:
    """What was lost from a damaged file."""
    return [
        incident_report(zmesh.Incident(kind=loss.cause, reason=loss.detail, source=str(path), count=loss.count))
        for loss in losses
    ]


# -- the banner of ``zmesh-node`` --------------------------------------------------------------------------------------

# The banner's join string is valid for this long, which leaves time to walk to the next machine.
INVITATION_S = 3600.0
LABEL_WIDTH = 14


def banner(
    info: NetworkInfo, agents: Sequence[Agent], join: str | None, *, takes_codes: bool = False, uses_tls: bool = False
) -> Report:
    """Create the banner. ``join`` is a new join string, or None if the banner must not or cannot have one.

    ``takes_codes`` means that a user can type a new machine's pairing code at this node's prompt. The banner then
    recommends the code, because it is shorter than a join string.
    """
    origin = ", created on this machine" if info.has_authority else ""
    lines = [
        *_banner_rows("node", [f"{info.node_id}  (key {info.fingerprint})"]),
        *_banner_rows("mesh", [f"{info.mesh}  (id {info.mesh_id}{origin})"]),
        *_banner_rows("addresses", info.addresses),
        *_banner_rows(
            "transport", ["TLS 1.3, or ZeroMQ with nodes that do not use it" if uses_tls else "ZeroMQ with CURVE"]
        ),
        *_banner_rows("discovery", [f"{way}: {state}" for way, state in info.discovery.items()]),
        *_banner_rows(
            "policy",
            [] if info.has_policy else ["none: every node may do everything (set one with 'zmesh policy')"],
        ),
        *_banner_rows("agents", [f"{agent.agent_id}  {', '.join(agent.capabilities)}" for agent in agents]),
        *_banner_rows("next machine", CODE_ADVICE if takes_codes else next_machine(join)),
    ]
    if DISCOVERY_ADVICE:
        lines += _banner_rows("no peers?", [DISCOVERY_ADVICE])
    fields = {
        "node_id": info.node_id,
        "mesh": info.mesh,
        "mesh_id": info.mesh_id,
        "fingerprint": info.fingerprint,
        "addresses": list(info.addresses),
        "transport": "tls" if uses_tls else "zeromq",
        "discovery": dict(info.discovery),
        "has_authority": info.has_authority,
        "has_policy": info.has_policy,
        "agents": [{"agent_id": agent.agent_id, "capabilities": list(agent.capabilities)} for agent in agents],
        "join": join,
    }
    return Report("banner", lines, fields)


CODE_ADVICE = (
    "run 'zmesh-node' there, and type the pairing code that it shows at this prompt",
    "(if it shows no code, or in a script: 'zmesh invite' prints a join command)",
)


def relayed_authority_warning(relays: Sequence[str]) -> list[str]:
    """The warning for a machine that can invite, but is reached through relays. A relay only serves members."""
    if not relays:
        return []
    machine = relays[0].partition("/")[0]
    warning = (
        "a new machine must connect to this machine to join, and only machines on this network can. To add machines "
        f"from other networks, run 'zmesh authority give {machine}' here, and then 'zmesh invite' on {machine}"
    )
    return [warning]


def next_machine(join: str | None) -> list[str]:
    """The command for the next machine."""
    if join is None:
        return ["run 'zmesh invite' on a machine with the CA key, and 'zmesh-node --join STRING' on the new one"]
    minutes = f"{INVITATION_S / 60:.0f} minutes"
    return [f"zmesh-node --join {join}", f"(single use, valid for {minutes}; 'zmesh invite' prints another)"]


def _banner_rows(label: str, values: Sequence[str]) -> list[str]:
    """Return a row for each value. Only the first row shows the label."""
    labels = [label] + [""] * len(values)
    return [f"  {name:<{LABEL_WIDTH}}{value}" for name, value in zip(labels, values, strict=False)]


# -- commands that involve several nodes -------------------------------------------------------------------------------

# In JSON, both the event and the field for nodes that did not answer have this name.
UNREACHED = "unreached"


def decision_reports(
    report: Report, reach: Reach, warnings: Sequence[str] = (), *, says_where: bool = False
) -> Iterator[Report]:
    """Yield the report of an administrative change, such as a revocation, and name the nodes that have confirmed it.

    ``says_where`` means that ``report`` already names those nodes. If some nodes have not confirmed the change,
    ``Incomplete`` is raised after the last report.
    """
    where = [f"confirmed by {some_of(reach.reached)}"] if reach.reached and not says_where else []
    fields = {**report.fields, **msgspec.to_builtins(reach), "warnings": list(warnings)}
    yield replace(report, lines=[*report.lines[:1], *where, *report.lines[1:]], fields=fields)
    yield from warning_reports(warnings)
    if not reach.is_complete:
        raise Incomplete(f"the change was made, but not all nodes have confirmed it. Not reached: {reach.shortfall()}")


def unreached_reports(reach: Reach, text: str = "this list may be incomplete. Not reached") -> Iterator[Report]:
    """End a list that was gathered from several machines. Raises ``Incomplete`` if some have not answered."""
    for each in reach.unreached:
        yield Report(UNREACHED, [], msgspec.to_builtins(each))
    if not reach.is_complete:
        raise Incomplete(f"{text}: {reach.shortfall()}")


def warning_reports(warnings: Sequence[str]) -> list[Report]:
    """Warnings for standard error."""
    return [Report("", list(warnings), beside_output=True, is_for_logs=True)] if warnings else []
