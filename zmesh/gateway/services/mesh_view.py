"""Snapshots of the mesh for the dashboard: its nodes and agents with their rates and problems.

The ``Live*`` structures are the JSON of ``GET /v1/live``, so their names and fields are part of the API.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator, Mapping
from heapq import nsmallest
from math import ceil, inf
from typing import Final, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from zmesh import (
    AgentNetwork,
    AgentNode,
    Durations,
    Incident,
    IncidentKind,
    JobCounts,
    NetworkError,
    NodeActivity,
    NodeInfo,
    NodeStatus,
)
from zmesh.base.agent_names import name_of
from zmesh.base.incidents import IncidentLog
from zmesh.base.model import MeshStatus, is_builtin, now_ms
from zmesh.base.process.tasks import MAX_QUERIED, Tasks
from zmesh.base.statistics import FAULTY_LOSSES
from zmesh.base.version import __version__
from zmesh.frontend.health import (
    Concern,
    ConcernKind,
    MeshHealth,
    NodeReport,
    admitted_machines,
    assess,
    count_dead_letters,
    kind_of_obstacle,
    offline_machines,
)
from zmesh.gateway.services.functions import FUNCTION_KEY
from zmesh.security import Machine

INTERVAL_S: Final = 1.0
# Each node has this long to answer.
NODE_TIMEOUT_S: Final = 0.8
# A snapshot lists at most this many agents.
MAX_AGENTS: Final = 1000
# A duration above the last bucket of ``Durations`` is shown as this value.
LONGEST_S: Final = 10.0
# A node is shown as silent after it has missed two samples in a row.
UNANSWERED_S: Final = 2.0
# Two samples give a rate if they are at most this far apart. The limit grows if nodes take turns.
RECENT_S: Final = 5.0
# Samples that are closer together, as after a page is reloaded, would give an erratic rate.
MIN_GAP_S: Final = 0.25
# The dead letters of a node are counted at most this often, because that reads from its disk.
COUNT_INTERVAL_S: Final = 2.0
# A node that joins while a page is open has this long to be checked. A short script may end before it has answered.
NEWCOMER_S: Final = 3.0
# The texts of these concerns say no more than the list of nodes, and a number.
PUBLIC_KINDS: Final = (
    ConcernKind.NODE_MISSING,
    ConcernKind.NO_RESPONSE,
    ConcernKind.DEAD_LETTERS,
    ConcernKind.NODE_NOT_CHECKED,
    ConcernKind.JOBS_NOT_CHECKED,
)
WITHHELD: Final = "details are only shown to tokens with the 'administer' permission"


class NodeRates(Struct, frozen=True, kw_only=True):
    """The rates and the present load of a node."""

    # The node sends this many messages, requests and answers per second.
    sent: float
    # The node's agents send this many of their own messages, requests and publications per second.
    sent_by_agents: float
    # The node hands this many messages per second to its agents.
    handled: float
    bytes_sent: float
    bytes_received: float
    # The node loses this many messages per second.
    lost: float
    # This many handlers raise an error, or requests time out, per second.
    failed: float
    # This counts the messages in mailboxes, plus the running handlers.
    waiting: int
    # This many messages from the node have not been acknowledged.
    unacknowledged: int
    # The node's requests have this median duration, which is 0 if there were none.
    request_ms: float
    # The node's event loop was delayed by at most this time.
    delay_ms: float


class LiveNode(Struct, frozen=True):
    """A node with its rates; None if it does not report them."""

    info: NodeInfo
    rates: NodeRates | None
    # The problems are None if the node has not answered recently.
    problems: list[Incident] | None = None
    # This is true if the node was asked, and has not answered for ``UNANSWERED_S``.
    is_unanswered: bool = False
    # The node has lost this many messages in the last minute.
    recent_losses: int | None = None


class LiveAgent(Struct, frozen=True):
    """An agent with its load; None if its node does not report it."""

    info: AgentNode
    # The agent gets this many messages per second.
    handled: float | None
    # This many messages wait for the agent, or are being handled.
    waiting: int | None
    # The circuit breaker is "open" while any node skips the agent because it fails too often.
    breaker: str
    # This counts the agent's handler errors and timed-out requests since it was registered.
    failures: int | None = None
    # The agent has this many failures per second.
    failed: float | None = None
    # These are the latest distinct errors, newest first. Each has its time in ms, and its message.
    errors: list[tuple[int, str]] = []
    # This is true while the agent's node reports the problem ``agent_failing`` for it.
    is_failing: bool = False
    # This is true for an agent that zmesh has registered for its own use.
    is_builtin: bool = False
    # The agent sends this many messages, requests and publications per second.
    sent: float | None = None


class LiveMesh(Struct, frozen=True, kw_only=True):
    """A snapshot of the mesh, as seen by the node ``node_id``."""

    at_ms: int
    node_id: str
    mesh: str
    version: str
    # The status says whether nodes are unreachable.
    status: MeshStatus
    health: MeshHealth
    nodes: list[LiveNode]
    # Only the first ``MAX_AGENTS`` agents are listed.
    agents: list[LiveAgent]
    agent_count: int
    # Each entry is (sending node, receiving node, messages per second).
    traffic: list[tuple[str, str, float]]
    # Each function whose jobs cannot continue has an entry. The list is None if the store has not answered.
    jobs_without_worker: list[Incident] | None = None
    # This maps each function to the nodes that serve it, including agents beyond the first 1,000.
    functions: dict[str, list[str]] = {}
    # Asking all nodes takes this long, so rates and problems may be this old.
    round_s: float = INTERVAL_S
    # These machines are admitted, but run no node.
    offline_machines: list[str] = []
    # These say what the caller's token may not see: the texts of problems and errors, and some functions.
    hides_details: bool = False
    hides_functions: bool = False

    def without_details(self) -> LiveMesh:
        """For callers that may not administer the mesh: they see the kinds of problems, but not their texts."""

        def withheld(problem: Incident) -> Incident:
            return replace(problem, source="", reason=_withheld_text(problem.kind))

        def withheld_concern(concern: Concern) -> Concern:
            if concern.kind in PUBLIC_KINDS:
                return concern
            return replace(concern, source="", text=_withheld_text(concern.kind), advice="")

        # With ``and``, a list that is None stays None, which means "unknown".
        nodes = [replace(node, problems=node.problems and list(map(withheld, node.problems))) for node in self.nodes]
        agents = [replace(agent, errors=[]) for agent in self.agents]
        # One entry shows that jobs are stuck. Without their texts, further entries would add little.
        jobs = self.jobs_without_worker and list(map(withheld, self.jobs_without_worker[:1]))
        offline = ["(name withheld)"] * len(self.offline_machines)
        problems = list(map(withheld_concern, self.health.problems))
        unchecked = list(map(withheld_concern, self.health.unchecked))
        return replace(
            self,
            health=MeshHealth(self.health.state, problems, unchecked),
            nodes=nodes,
            agents=agents,
            jobs_without_worker=jobs,
            offline_machines=offline,
            hides_details=True,
        )


def _withheld_text(kind: str) -> str:
    return f"{kind.replace('_', ' ')}; {WITHHELD}"


class _Sample(NamedTuple):
    """The counters of one node, and the loop's time at which they arrived."""

    at: float
    activity: NodeActivity


class _LetterCount(NamedTuple):
    """A node's ``NodeReport.dead_letters``, and the loop's time at which they arrived."""

    at: float
    by_node: dict[str, int] | None


class MeshSampler:
    """Samples the mesh once per second while any dashboard is open.

    Nodes only report counters, so each rate is the difference between two samples. All open pages share one sample, and
    nothing runs while no page is open.

    Each second, at most ``MAX_QUERIED`` other nodes are asked, which bounds the connections. The nodes of a larger mesh
    take turns, and their rates are averages since their previous poll.
    """

    def __init__(self, network: AgentNetwork) -> None:
        self._network = network
        # If a background task fails, the node reports that as one of its own incidents.
        self._tasks = Tasks(
            IncidentLog(lambda incident: network.report_incident(incident.kind, incident.reason, incident.source))
        )
        # These hold each node's latest sample, and its previous one if the two give a rate.
        self._samples: dict[str, _Sample] = {}
        self._earlier: dict[str, _Sample] = {}
        # When each node was last asked, which decides whose turn it is.
        self._asked_at: dict[str, float] = {}
        # Maps each node that has not answered the last request to the time of its first unanswered one.
        self._silent_since: dict[str, float] = {}
        # When each node was first listed, or None before the first sample since a dashboard was opened.
        self._listed_at: dict[str, float] | None = None

        # The task that builds the latest snapshot, which all dashboards share, and when it began.
        self._sampling: asyncio.Task[LiveMesh] | None = None
        self._sampled_at = 0.0

        # The task that counts the jobs, its latest result, and the time of that result.
        self._counting: asyncio.Task[None] | None = None
        self._job_counts: list[JobCounts] | None = None
        self._counted_at = 0.0

        # For each node, the running task that counts its dead letters, and the latest result.
        self._counting_letters: dict[str, asyncio.Task[None]] = {}
        self._letters: dict[str, _LetterCount] = {}

        # The other machines that should be running, and when that list was read from the disk.
        self._admitted: list[Machine] = []
        self._admitted_at = -inf

        # The number of open dashboards.
        self._watchers = 0

    async def views(self) -> AsyncIterator[LiveMesh]:
        """Yield a snapshot at once, then one each second. Rates are included from the second one on.

        Raises ``NotJoined``.
        """
        self._watchers += 1
        try:
            while True:
                yield await self._view()
                await asyncio.sleep(INTERVAL_S)
        finally:
            self._watchers -= 1
            if not self._watchers and self._sampling is not None:
                self._sampling.cancel()
                self._sampling = None
                self._silent_since.clear()
                self._listed_at = None
            if not self._watchers and self._counting is not None:
                self._counting.cancel()
                self._counting = None
            if not self._watchers:
                for counting in self._counting_letters.values():
                    counting.cancel()
                self._counting_letters.clear()

    async def _view(self) -> LiveMesh:
        now = _now()
        if self._sampling is None or now - self._sampled_at > INTERVAL_S / 2:
            # Unsupervised: each watcher awaits this task, and gets its failure.
            self._sampling = asyncio.create_task(self._sample_mesh())
            self._sampled_at = now
        sampling = self._sampling
        # Unlike a plain await, ``wait`` does not cancel the shared task when one watcher leaves.
        await asyncio.wait((sampling,))
        return sampling.result()

    async def _sample_mesh(self) -> LiveMesh:
        network = self._network
        if _now() > self._admitted_at + RECENT_S:
            self._admitted = await admitted_machines(network)
            self._admitted_at = _now()
        nodes = [node for node in network.registry.nodes() if not node.is_client]
        present = [node.node_id for node in nodes if node.status is not NodeStatus.DISCONNECTED]
        # Asking all other nodes once takes this many samples.
        polls_per_round = max(1, ceil((len(present) - 1) / MAX_QUERIED))
        asked = self._next_to_poll(present)
        jobs, answers = await asyncio.gather(self._recent_job_counts(), asyncio.gather(*map(self._ask, asked)))
        self._add_samples(present, dict(zip(asked, answers, strict=True)), RECENT_S * polls_per_round)

        # Each node's rates come from its (previous, latest) samples.
        sample_pairs = {name: (earlier, self._samples[name]) for name, earlier in self._earlier.items()}
        agents = network.registry.agents()
        info = network.info()
        reports = {name: self._report(name, RECENT_S * polls_per_round) for name in present}
        offline = offline_machines(network, self._admitted)
        return LiveMesh(
            at_ms=now_ms(),
            node_id=info.node_id,
            mesh=info.mesh,
            version=__version__,
            status=network.coordinator.status(),
            health=assess(network, reports, jobs, offline, self._newcomers()),
            nodes=[self._node(node, sample_pairs.get(node.node_id)) for node in nodes],
            agents=self._agents(agents[:MAX_AGENTS], sample_pairs),
            agent_count=len(agents),
            traffic=[flow for pair in sample_pairs.values() for flow in _traffic(*pair)],
            jobs_without_worker=None if jobs is None else _obstacles(jobs),
            functions=_nodes_by_function(agents),
            round_s=polls_per_round * INTERVAL_S,
            offline_machines=offline,
        )

    def _newcomers(self) -> set[str]:
        """The nodes that have joined within ``NEWCOMER_S``, which includes those that have joined during this poll."""
        now = _now()
        nodes = self._network.registry.nodes()
        present = [node.node_id for node in nodes if node.status is not NodeStatus.DISCONNECTED]
        if self._listed_at is None:
            self._listed_at = dict.fromkeys(present, -inf)
        self._listed_at = {name: self._listed_at.get(name, now) for name in present}
        return {name for name, listed_at in self._listed_at.items() if now - listed_at < NEWCOMER_S}

    def _next_to_poll(self, present: list[str]) -> list[str]:
        """Choose the nodes to ask now: this node, and those that were asked longest ago.

        A node that has only just failed to answer is asked again first.
        """
        now = _now()
        own = self._network.node_id
        self._asked_at = {name: self._asked_at.get(name, -inf) for name in present if name != own}

        def rank(name: str) -> tuple[bool, float]:
            has_just_failed = now - self._silent_since.get(name, -inf) <= UNANSWERED_S
            return not has_just_failed, self._asked_at[name]

        others = nsmallest(MAX_QUERIED, self._asked_at, key=rank)
        self._asked_at.update(dict.fromkeys(others, now))
        return [own, *others]

    def _add_samples(self, present: list[str], answers: Mapping[str, _Sample | None], max_age_s: float) -> None:
        """Store the answers of this poll, in which None stands for no answer. Forget the nodes that are gone."""
        oldest = _now() - max_age_s
        # Keep the recent samples, so that one late answer does not make the problems of a node vanish from the page.
        samples: dict[str, _Sample] = {}
        for name in present:
            sample = self._samples.get(name)
            if sample is not None and sample.at > oldest:
                samples[name] = sample
        self._letters = {name: self._letters[name] for name in present if name in self._letters}
        self._silent_since = {name: self._silent_since[name] for name in present if name in self._silent_since}

        # A node that was not asked keeps its pair of samples, and so its rates. One that has answered gets a new pair.
        self._earlier = {name: old for name, old in self._earlier.items() if name in samples}
        for name, answer in answers.items():
            if answer is None:
                self._earlier.pop(name, None)
                continue
            if name in samples and answer.at - samples[name].at >= MIN_GAP_S:
                self._earlier[name] = samples[name]
            samples[name] = answer
        self._samples = samples

    async def _recent_job_counts(self) -> list[JobCounts] | None:
        """The jobs of each function; None without a recent count.

        The count runs in a task of its own. With many jobs it takes longer than a sample, and a store that is down must
        not delay the page.
        """
        if self._counting is None or self._counting.done():
            self._counting = self._tasks.spawn(self._count_jobs(), "counting jobs for the dashboard")
        await asyncio.wait((self._counting,), timeout=NODE_TIMEOUT_S)
        return self._job_counts if _now() - self._counted_at < RECENT_S else None

    async def _count_jobs(self) -> None:
        try:
            self._job_counts = await self._network.jobs.counts()
        except NetworkError:
            self._job_counts = None
        self._counted_at = _now()

    async def _ask(self, node_id: str) -> _Sample | None:
        began = _now()
        try:
            activity = await self._network.activity(node_id, NODE_TIMEOUT_S)
        except NetworkError:
            self._silent_since.setdefault(node_id, began)
            return None
        self._silent_since.pop(node_id, None)
        sample = _Sample(_now(), activity)

        # The count runs in a task of its own, because a slow disk or a large replay must not delay the page.
        known = self._letters.get(node_id)
        is_due = known is None or sample.at - known.at > COUNT_INTERVAL_S
        if is_due and node_id not in self._counting_letters:
            counting = self._tasks.spawn(self._count_letters(node_id), "counting dead letters for the dashboard")
            self._counting_letters[node_id] = counting
            await asyncio.wait((counting,), timeout=began + NODE_TIMEOUT_S - sample.at)
        return sample

    async def _count_letters(self, node_id: str) -> None:
        try:
            by_node = await count_dead_letters(self._network, node_id, UNANSWERED_S)
            # A node that is shutting down cannot count, so the previous count is used until it is too old.
            if by_node is not None or node_id not in self._letters:
                self._letters[node_id] = _LetterCount(_now(), by_node)
        finally:
            self._counting_letters.pop(node_id, None)

    def _is_unanswered(self, node_id: str) -> bool:
        now = _now()
        return now - self._silent_since.get(node_id, now) > UNANSWERED_S

    def _report(self, node_id: str, max_age_s: float) -> NodeReport:
        report = NodeReport(is_silent=self._is_unanswered(node_id))
        if node_id in self._samples:
            report = replace(report, activity=self._samples[node_id].activity)
        letters = self._letters.get(node_id)
        if letters is not None and _now() - letters.at < max_age_s + COUNT_INTERVAL_S:
            report = replace(report, dead_letters=letters.by_node)
        return report

    def _node(self, info: NodeInfo, pair: tuple[_Sample, _Sample] | None) -> LiveNode:
        node = LiveNode(info, None if pair is None else _rates(*pair), None, self._is_unanswered(info.node_id))
        sample = self._samples.get(info.node_id)
        if sample is None:
            return node
        return replace(node, problems=sample.activity.problems, recent_losses=sample.activity.statistics.recent_losses)

    def _agents(self, agents: list[AgentNode], sample_pairs: Mapping[str, tuple[_Sample, _Sample]]) -> list[LiveAgent]:
        breakers = {(route.agent_id, route.node_id): route.breaker for route in self._network.routes()}
        problems = (problem for sample in self._samples.values() for problem in sample.activity.problems)
        avoided = {problem.source for problem in problems if problem.kind == IncidentKind.CIRCUIT_OPEN}
        found = []
        for agent in agents:
            handled = waiting = failed = sent = None
            if agent.node_id in sample_pairs:
                earlier, later = sample_pairs[agent.node_id]
                handled_before, _ = earlier.activity.agents.get(agent.agent_id, (0, 0))
                handled_now, waiting = later.activity.agents.get(agent.agent_id, (0, 0))
                handled = _rate(handled_before, handled_now, earlier, later)
                sent_before = earlier.activity.sent.get(agent.agent_id, 0)
                sent = _rate(sent_before, later.activity.sent.get(agent.agent_id, 0), earlier, later)
                failed_before = earlier.activity.failures.get(agent.agent_id, 0)
                failed_now = later.activity.failures.get(agent.agent_id, 0)
                failed = _rate(failed_before, failed_now, earlier, later)
            breaker = breakers.get((agent.agent_id, agent.node_id), "closed")
            if f"{name_of(agent)} on {agent.node_id}" in avoided:
                breaker = "open"
            live = LiveAgent(agent, handled, waiting, breaker, is_builtin=is_builtin(agent), sent=sent)
            sample = self._samples.get(agent.node_id)
            found.append(live if sample is None else _with_failures(live, sample.activity, failed))
        return found


def _now() -> float:
    """The clock of the event loop, which a simulation replaces."""
    return asyncio.get_running_loop().time()


def _obstacles(counts: list[JobCounts]) -> list[Incident]:
    return [
        Incident(kind=kind_of_obstacle(queue), source=queue.function, reason=queue.obstacle, count=1)
        for queue in counts
        if queue.obstacle
    ]


def _nodes_by_function(agents: list[AgentNode]) -> dict[str, list[str]]:
    nodes: dict[str, list[str]] = {}
    for agent in agents:
        if FUNCTION_KEY in agent.metadata and agent.capabilities:
            nodes.setdefault(agent.capabilities[0], []).append(agent.node_id)
    return nodes


def _with_failures(agent: LiveAgent, activity: NodeActivity, failed: float | None) -> LiveAgent:
    agent_id = agent.info.agent_id
    failures = activity.failures.get(agent_id, 0)
    if not failures:
        return replace(agent, failures=0, failed=failed)
    return replace(
        agent,
        failures=failures,
        failed=failed,
        errors=[(at_ms, text) for source_id, at_ms, text in activity.errors if source_id == agent_id],
        is_failing=any(
            (problem.kind, problem.source) == (IncidentKind.AGENT_FAILING, name_of(agent.info))
            for problem in activity.problems
        ),
    )


def _rate(before: int, now: int, earlier: _Sample, later: _Sample) -> float:
    """The rate per second. A counter that has decreased was restarted."""
    increase = now - before if now >= before else now
    return round(increase / (later.at - earlier.at), 1)


def _rates(earlier: _Sample, later: _Sample) -> NodeRates:
    before = earlier.activity.statistics
    now = later.activity.statistics
    sent_before = earlier.activity.sent

    def rate(*names: str) -> float:
        return _rate(
            sum(getattr(before, name) for name in names), sum(getattr(now, name) for name in names), earlier, later
        )

    def milliseconds(durations: Durations, quantile: float) -> float:
        return 1000 * min(durations.percentile(quantile), LONGEST_S)

    return NodeRates(
        sent=rate("messages_sent"),
        sent_by_agents=sum(
            _rate(sent_before.get(agent_id, 0), count, earlier, later)
            for agent_id, count in later.activity.sent.items()
        ),
        handled=rate("messages_delivered"),
        bytes_sent=rate("bytes_sent"),
        bytes_received=rate("bytes_received"),
        lost=rate(*FAULTY_LOSSES),
        failed=rate("handlers_failed", "requests_timed_out"),
        waiting=now.messages_queued + now.handlers_running,
        unacknowledged=now.unacknowledged,
        request_ms=milliseconds(now.request_times - before.request_times, 0.5),
        delay_ms=milliseconds(now.loop_delays - before.loop_delays, 1.0),
    )


def _traffic(earlier: _Sample, later: _Sample) -> Iterator[tuple[str, str, float]]:
    before = earlier.activity.sent_to
    for peer, count in later.activity.sent_to.items():
        if rate := _rate(before.get(peer, 0), count, earlier, later):
            yield later.activity.node_id, peer, rate
