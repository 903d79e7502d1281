"""What it means that a mesh is healthy. The dashboard, ``zmesh doctor`` and the metrics all use these rules.

A mesh is *unhealthy* if it has a problem, *healthy* if everything was checked and none was found, and otherwise
*unknown*. The rules come in three groups, which ``assess`` combines, and which the doctor reports one by one:

- ``missing_nodes`` and ``duplicate_agent_ids``: what this node sees in its registry.
- ``node_problems``: what the nodes report when they are asked.
- ``job_problems``: what the Raft store says about jobs.

Health is for people. Whether a node can serve is decided by ``zmesh ready`` and ``GET /health``, which ignore it.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from msgspec import Struct
from msgspec.structs import replace

from zmesh import AgentNetwork, Incident, IncidentKind, NetworkError, NodeActivity, NodeInfo, NodeStatus
from zmesh.base.agent_names import AgentNames, name_of
from zmesh.base.model import show_count
from zmesh.node.network import node_of
from zmesh.security import Machine

if TYPE_CHECKING:
    # The doctor also runs without ``zmesh.functions``.
    from zmesh import JobCounts

UP: Final = (NodeStatus.ACTIVE, NodeStatus.MAINTENANCE)
# A list of machines is cut to this many names.
MAX_NAMED: Final = 8
# The advice of these problems is to start something. That is wrong if it already runs on a machine that is cut off.
WAITING_KINDS: Final = (IncidentKind.MESSAGES_WAITING, IncidentKind.MESSAGES_ELSEWHERE, IncidentKind.JOBS_WAITING)


class HealthState(enum.StrEnum):
    HEALTHY = "healthy"
    UNKNOWN = "unknown"
    UNHEALTHY = "unhealthy"


class ConcernKind(enum.StrEnum):
    """The kinds of concerns besides the ``IncidentKind`` values that nodes report."""

    NODE_MISSING = "node_missing"
    NO_RESPONSE = "no_response"
    DEAD_LETTERS = "dead_letters"
    HEALTH_CHECK_FAILING = "health_check_failing"
    # The remaining kinds are no problems, but say what could not be checked.
    MACHINE_OFFLINE = "machine_offline"
    NODE_NOT_CHECKED = "node_not_checked"
    JOBS_NOT_CHECKED = "jobs_not_checked"


class Concern(Struct, frozen=True, kw_only=True):
    """A problem, or a part of the mesh that could not be checked."""

    kind: str
    # This is "" if the concern is about no single node.
    node_id: str = ""
    text: str
    advice: str = ""
    # These two fields come from the incident, if the node has reported one.
    source: str = ""
    since_ms: int = 0
    # The number of dead letters, and otherwise 1.
    count: int = 1


class MeshHealth(Struct, frozen=True):
    """The verdict on a mesh, with its reasons."""

    state: HealthState
    problems: list[Concern]
    unchecked: list[Concern]


class NodeReport(Struct, frozen=True, kw_only=True):
    """What a node has answered. A part is None if it is not known."""

    activity: NodeActivity | None = None
    # This maps the node, and each stopped node that it answers for, to its number of dead letters.
    dead_letters: dict[str, int] | None = None
    # This is true if the node was asked, and has not answered.
    is_silent: bool = False


def assess(
    network: AgentNetwork,
    reports: Mapping[str, NodeReport],
    jobs: Sequence[JobCounts] | None,
    offline: Sequence[str],
    newcomers: Collection[str] = (),
) -> MeshHealth:
    """Apply all rules. ``jobs`` is None if they could not be counted, and ``offline`` has the ``offline_machines``.

    The ``newcomers`` have only just joined, so their reports may still be incomplete.
    """
    nodes = [node for node in network.registry.nodes() if not node.is_client]
    status = network.coordinator.status()
    missing = missing_nodes(nodes, {node.node_id for node in status.missing})
    problems = [_missing_problem(node) for node in missing]
    problems += duplicate_agent_ids(network)
    problems += node_problems(network, reports, offline)

    reported_kinds = {problem.kind for problem in problems}
    if status.has_majority is False and IncidentKind.STRONG_STORE_ABSENT not in reported_kinds:
        text = "the Raft store has no quorum, so jobs, strong keys, locks and elections are unavailable"
        problems.append(Concern(kind=IncidentKind.STRONG_STORE_ABSENT, text=text))
    # Workers and waiting callers report some obstacles of jobs themselves.
    reported_texts = "\n".join(problem.text for problem in problems)
    unreported = [queue for queue in jobs or () if queue.obstacle not in reported_texts]
    problems += job_problems(network, unreported, offline)

    unchecked = [*offline_concerns(offline)]
    for node in nodes:
        if node.status is not NodeStatus.DISCONNECTED and node not in missing and node.node_id not in newcomers:
            unchecked += unchecked_parts(node.node_id, reports.get(node.node_id, NodeReport()))
    if jobs is None:
        unchecked.append(Concern(kind=ConcernKind.JOBS_NOT_CHECKED, text="the jobs were not checked"))

    if problems:
        return MeshHealth(HealthState.UNHEALTHY, problems, unchecked)
    return MeshHealth(HealthState.UNKNOWN if unchecked else HealthState.HEALTHY, problems, unchecked)


# -- members -----------------------------------------------------------------------------------------------------------


def missing_nodes(nodes: Iterable[NodeInfo], cut_off: Container[str] = ()) -> list[NodeInfo]:
    """The nodes that are down without having left. An ephemeral one may vanish, unless a partition has cut it off."""
    down = (node for node in nodes if not (node.status in UP or node.has_left or node.is_client))
    return [node for node in down if not node.is_ephemeral or node.node_id in cut_off]


def _missing_problem(node: NodeInfo) -> Concern:
    state = "disconnected" if node.status is NodeStatus.DISCONNECTED else "not responding"
    return Concern(
        kind=ConcernKind.NODE_MISSING,
        node_id=node.node_id,
        text=f"{node.node_id} is {state}",
        advice="its process has crashed or hangs, or its machine is off or cut off: 'zmesh doctor' tests which",
        since_ms=node.last_heartbeat,
    )


def duplicate_agent_ids(network: AgentNetwork) -> list[Concern]:
    agents = network.registry.agents()
    counts = Counter(agent.agent_id for agent in agents if agent.status is not NodeStatus.DISCONNECTED)
    duplicates = [str(agent_id) for agent_id, times in counts.items() if times > 1]
    if not duplicates:
        return []
    text = f"duplicate agent id, registered on two nodes: {_name_list(duplicates)}"
    return [Concern(kind=IncidentKind.SHARED_AGENT_ID, text=text, advice="give each agent a unique id")]


async def admitted_machines(network: AgentNetwork) -> list[Machine]:
    """The other machines that should be running. This reads from the disk."""
    return await node_of(network).propagation.expected()


def offline_machines(network: AgentNetwork, admitted: Sequence[Machine]) -> list[str]:
    """The admitted machines on which no node runs, or has recently gone missing."""
    nodes = network.registry.nodes()
    listed = {node.node_id.partition("/")[0] for node in nodes if not (node.has_left or node.is_client)}
    # If an entry is only an additional name of a machine, ``home`` is that machine's main name.
    main_names = {machine.name: machine.home or machine.name for machine in admitted}
    return sorted(set(main_names.values()) - {main_names.get(name, name) for name in listed})


def offline_concerns(offline: Sequence[str]) -> Iterator[Concern]:
    """An offline machine is no problem, because it may be switched off on purpose. But its disk is not checked."""
    if offline:
        yield Concern(
            kind=ConcernKind.MACHINE_OFFLINE,
            text=f"offline, and not checked: {_name_list(offline)}",
            advice="remove a retired machine with 'zmesh forget'",
            count=len(offline),
        )


# -- what nodes report -------------------------------------------------------------------------------------------------


async def ask_node(network: AgentNetwork, node_id: str, timeout_s: float) -> NodeReport:
    """Ask a node for its problems. ``count_dead_letters`` gets the rest of its report, which can take longer."""
    try:
        return NodeReport(activity=await node_of(network).activity.of(node_id, timeout_s))
    except NetworkError:
        return NodeReport(is_silent=True)


async def count_dead_letters(network: AgentNetwork, node_id: str, timeout_s: float) -> dict[str, int] | None:
    """Return ``NodeReport.dead_letters``. A node that shows that it is still counting may exceed the timeout."""
    try:
        results = await node_of(network).letters.count_on(node_id, timeout_s)
    except NetworkError:
        return None
    counts = {result.node_id: result.count for result in results if result.count}
    is_incomplete = any(result.detail for result in results)
    return None if is_incomplete and not counts else counts


def node_problems(network: AgentNetwork, reports: Mapping[str, NodeReport], offline: Sequence[str]) -> list[Concern]:
    """The problems in the nodes' reports, and those of their agents."""
    nodes = network.registry.nodes()
    up = {node.node_id for node in nodes if node.status in UP}
    missing = [node.node_id for node in missing_nodes(nodes)]
    problems = []
    dead_letters: dict[str, int] = {}
    for node_id, report in reports.items():
        if report.is_silent and node_id in up:
            problems.append(_silence_problem(network, node_id))
        if report.activity is not None:
            reported = _reported_problems(report.activity, network.registry.agent_names)
            problems += [_with_absences(problem, missing, offline) for problem in reported]
        dead_letters |= report.dead_letters or {}
    problems += [_dead_letter_problem(node_id, count) for node_id, count in sorted(dead_letters.items())]
    return [*problems, *_failing_health_checks(network, up)]


def unchecked_parts(node_id: str, report: NodeReport) -> list[Concern]:
    """What a report lacks. A silent node is a problem instead."""
    if report.is_silent or (report.activity is not None and report.dead_letters is not None):
        return []
    text = f"{node_id} has not answered yet"
    if report.activity is not None:
        text = f"the dead letters of {node_id} could not be counted"
    return [Concern(kind=ConcernKind.NODE_NOT_CHECKED, node_id=node_id, text=text)]


def _silence_problem(network: AgentNetwork, node_id: str) -> Concern:
    cause = node_of(network).plane.runtime.incidents.lateness_cause(node_id)
    if cause is not None:
        kind, clause = cause
        text = f"{node_id} does not respond to status requests, probably because {clause} [{kind}]"
        return Concern(kind=kind, node_id=node_id, text=text)
    advice = (
        "the node's event loop is blocked, or the network is dropping its messages: check its log, open all its "
        "ports, and test the path MTU with 'ping -M do -s 1472'"
    )
    text = f"{node_id} sends heartbeats, but does not respond to status requests"
    return Concern(kind=ConcernKind.NO_RESPONSE, node_id=node_id, text=text, advice=advice)


def _reported_problems(activity: NodeActivity, names: AgentNames) -> Iterator[Concern]:
    """Problems that read alike, because the policy withholds their details, are merged into the oldest."""
    alike: dict[tuple[str, str, str], list[Incident]] = {}
    for problem in activity.problems:
        alike.setdefault((problem.kind, problem.source, problem.reason), []).append(problem)
    for same in alike.values():
        first = min(same, key=lambda problem: problem.at_ms)
        text = first.reason if len(same) == 1 else f"{len(same):,} times {first.reason}"
        if first.source != activity.node_id and first.source not in text:
            text = f"{first.source}: {text}"
        yield Concern(
            kind=first.kind,
            node_id=activity.node_id,
            text=text,
            advice=_last_error(activity, first, names),
            source=first.source,
            since_ms=first.at_ms,
        )


def _last_error(activity: NodeActivity, problem: Incident, names: AgentNames) -> str:
    if problem.kind == IncidentKind.AGENT_FAILING:
        for agent_id, _, error in activity.errors:
            if problem.source == names.of(agent_id):
                return f"its last error: {error}"
    return ""


def _dead_letter_problem(node_id: str, count: int) -> Concern:
    return Concern(
        kind=ConcernKind.DEAD_LETTERS,
        node_id=node_id,
        text=f"{node_id} has {show_count(count, 'dead letter')}",
        advice=f"'zmesh dead-letters list --everywhere --node {node_id}' shows why: then replay or purge them",
        count=count,
    )


def _failing_health_checks(network: AgentNetwork, up: Container[str]) -> Iterator[Concern]:
    for agent in network.registry.agents(status=NodeStatus.INACTIVE):
        if agent.node_id in up:
            source = name_of(agent)
            yield Concern(
                kind=ConcernKind.HEALTH_CHECK_FAILING,
                node_id=agent.node_id,
                text=f"{agent.node_id}: {source} is failing its health check",
                advice="see its node's log",
                source=source,
            )


# -- jobs --------------------------------------------------------------------------------------------------------------


def unfinished_jobs(queue: JobCounts) -> int:
    return queue.queued + queue.running + queue.asking + queue.blocked


def job_problems(network: AgentNetwork, counts: Iterable[JobCounts], offline: Sequence[str]) -> list[Concern]:
    """One problem for each function whose jobs have no worker, are blocked or are stalled."""
    missing = [node.node_id for node in missing_nodes(network.registry.nodes())]
    problems = []
    for queue in counts:
        count = unfinished_jobs(queue)
        if not (count and queue.obstacle):
            continue
        jobs = f"the {show_count(count, 'unfinished job')} of {queue.function}"
        text = f"{queue.stuck:,} of {jobs} cannot continue" if queue.workers else f"no worker is available for {jobs}"
        problem = Concern(kind=kind_of_obstacle(queue), text=text, advice=queue.obstacle, source=queue.function)
        problems.append(_with_absences(problem, missing, offline))
    return problems


def kind_of_obstacle(queue: JobCounts) -> IncidentKind:
    """The kind of incident by which workers report the same obstacle."""
    if not queue.workers:
        return IncidentKind.JOBS_WAITING
    if queue.obstacle.startswith("no progress"):
        return IncidentKind.QUEUE_STALLED
    return IncidentKind.JOBS_BLOCKED if queue.blocked else IncidentKind.JOBS_UNDECODABLE


# -- work that waits for an unreachable machine ------------------------------------------------------------------------


def _with_absences(problem: Concern, missing: Sequence[str], offline: Sequence[str]) -> Concern:
    """If work waits for an agent or a worker, name the nodes and machines on which that may be running unseen."""
    away = [*missing, *offline]
    # A sender names the missing nodes itself, but does not know the machines that have been away for long.
    is_explained = problem.kind == IncidentKind.MESSAGES_WAITING and missing
    if problem.kind not in WAITING_KINDS or is_explained or not away:
        return problem
    advice = f"first check what cannot be reached, because the work may be waiting for it: {_name_list(away)}"
    if problem.advice:
        advice += f". Otherwise, {problem.advice}"
    return replace(problem, advice=advice)


def _name_list(names: Sequence[str]) -> str:
    listed = ", ".join(names[:MAX_NAMED])
    return listed if len(names) <= MAX_NAMED else f"{listed} and {len(names) - MAX_NAMED:,} more"
