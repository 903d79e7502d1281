"""Exports a node's statistics as Prometheus metrics.

The metrics are computed at each scrape, and nothing runs between scrapes. All labels have a low cardinality.
"""

from __future__ import annotations

import asyncio
import re
import shutil
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Final
from weakref import WeakKeyDictionary

from zmesh import AgentNetwork, CapabilityBacklog, JobCounts, JobState
from zmesh.base.extras import install_advice
from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.model import STORE_NODE, NodeStatus, now_ms
from zmesh.base.process.tasks import Tasks
from zmesh.base.records import NodeRecord
from zmesh.base.statistics import Counters, Durations, NodeActivity, Statistics
from zmesh.base.version import __version__
from zmesh.errors import ConfigurationError, KeystoreError, NetworkError
from zmesh.frontend.health import ConcernKind, HealthState, MeshHealth
from zmesh.frontend.token_expiry import expiring_tokens
from zmesh.gateway.scraped_health import ScrapedHealth
from zmesh.node.network import node_of
from zmesh.security.keystore import Keystore

try:
    from prometheus_client import REGISTRY, CollectorRegistry
    from prometheus_client.core import (
        CounterMetricFamily,
        GaugeMetricFamily,
        HistogramMetricFamily,
        InfoMetricFamily,
        Metric,
    )
    from prometheus_client.exposition import choose_encoder
    from prometheus_client.registry import Collector
except ModuleNotFoundError:
    raise ConfigurationError(f"metrics need prometheus_client; {install_advice('metrics')}") from None

__all__ = ["MeshCollector"]

# A scrape from another thread waits this long for the event loop. Prometheus gives up after 10 s.
LOOP_TIMEOUT_S: Final = 5.0
# If the Raft store does not answer within this time, the scrape omits the job counts.
# The store node of the machine gets the same time to report its state.
JOBS_TIMEOUT_S: Final = 2.0
# Job metrics are exported for at most this many functions, and backlogs for as many capabilities.
MAX_FUNCTIONS: Final = 200
# This maps a prefix of counter names to (metric name, label name, help text). For example, the counter
# ``lost_too_large`` is exported as ``zmesh_messages_lost_total`` with the label ``cause="too_large"``.
FAMILIES: Final[Mapping[str, tuple[str, str, str]]] = {
    "lost_": ("zmesh_messages_lost", "cause", "Messages that were not delivered or not handled."),
    "dropped_": ("zmesh_frames_dropped", "reason", "Frames that were dropped; most are retransmitted."),
}
# These fields of ``Statistics`` are exported as counters.
COUNTERS: Final = (*Counters.__struct_fields__, "lost_superseded", "lost_too_large", "jobs_done", "jobs_failed")
# These counters are renamed, because the name of a Prometheus metric should end with its unit.
RENAMED_COUNTERS: Final[Mapping[str, str]] = {"bytes_sent": "sent_bytes", "bytes_received": "received_bytes"}
# This maps each field of ``Statistics`` that is exported as a gauge to its help text.
GAUGES: Final[Mapping[str, str]] = {
    "handlers_running": "Handlers that are currently running.",
    "messages_queued": "Messages queued on this node for a handler or a reader.",
    "unacknowledged": "Messages and replies sent by this node that are not yet acknowledged.",
    "peers_connected": "Nodes to which this node has a data connection.",
    "nodes_missing": "Nodes that are unreachable from this node.",
    "is_in_minority": (
        "1 while strong keys and locks are unavailable, because a majority of the Raft voters is unreachable."
    ),
    "durable_outbox_bytes": "Outgoing durable messages, stored until their receivers have stored or handled them.",
    "durable_inbox_bytes": "Incoming durable messages queued for handlers.",
    "recent_losses": "Messages lost in the last minute.",
    "audit_unsigned_s": "Age of the node's oldest entry in the audit log that no other node has countersigned.",
}
# This maps each ``Statistics`` field to its value for the ``cause`` label in the metric ``zmesh_refusals_total``.
REFUSALS: Final[Mapping[str, str]] = {
    "refused_by_policy": "policy",
    "refused_if_enforced": "observed_policy",
    "refused_connections": "connection",
}
# This maps kinds of incidents to their values for the ``fault`` label in ``zmesh_audit_faults``.
AUDIT_FAULTS: Final[Mapping[str, str]] = {
    IncidentKind.AUDIT_CHANGED: "damaged",
    IncidentKind.AUDIT_FAILED: "not_written",
    IncidentKind.AUDIT_REWOUND: "damaged_elsewhere",
}
# The metrics list only machines whose certificates expire within this time, and at most ``MAX_EXPIRING`` of them.
EXPIRING_MS: Final = 60 * 86_400_000
MAX_EXPIRING: Final = 20
# The list of expiring certificates is cached for this long. Building the list costs one signature check per machine.
INVENTORY_CACHE_MS: Final = 60_000
# This maps fields of ``Statistics`` to (metric name, help text).
HISTOGRAMS: Final[Mapping[str, tuple[str, str]]] = {
    "request_times": ("zmesh_request_duration_seconds", "Latency of the requests sent by this node."),
    "loop_delays": ("zmesh_event_loop_delay_seconds", "Event-loop lag."),
}
# A store node is a separate process that runs a machine's Raft replica. It has no gateway, so the machine's other nodes
# export its state. This maps each network to the latest report that it has fetched from the store node.
_store_reports: Final[WeakKeyDictionary[AgentNetwork, NodeActivity]] = WeakKeyDictionary()
# This maps each network to the backlogs that it has collected for the latest scrape.
_backlogs: Final[WeakKeyDictionary[AgentNetwork, list[CapabilityBacklog]]] = WeakKeyDictionary()
# This maps each network to the reports from which it judges the health of its mesh.
_health: Final[WeakKeyDictionary[AgentNetwork, ScrapedHealth]] = WeakKeyDictionary()


async def counted_jobs(network: AgentNetwork) -> list[JobCounts] | None:
    """Return the mesh's job counts, or None if the Raft store does not answer.

    This also updates the other metrics that need a request: the mesh's health, the backlogs of capabilities, the size
    of the store, and the role and the problems of the process that runs this machine's Raft replica for
    ``zmesh-node --agent``.
    """
    if not network.is_joined:
        return None
    await asyncio.gather(_ask_store_node(network), _ask_senders(network), _ask_for_health(network))
    try:
        async with asyncio.timeout(JOBS_TIMEOUT_S):
            # The store's client remembers this measurement, and ``_store_usage`` reads it from there.
            await network.state.strong_usage()
            return await network.jobs.counts()
    except NetworkError, TimeoutError:
        return None


async def _ask_for_health(network: AgentNetwork) -> None:
    with suppress(NetworkError):  # The node has left meanwhile.
        await _health.setdefault(network, ScrapedHealth()).refresh(network)


async def _ask_senders(network: AgentNetwork) -> None:
    try:
        # Each sender has the shorter timeout. The longer one limits the queries of a large mesh, which take turns.
        async with asyncio.timeout(JOBS_TIMEOUT_S):
            _backlogs[network] = await network.registry.backlogs(timeout_s=JOBS_TIMEOUT_S / 2)
    except NetworkError, TimeoutError:
        _backlogs.pop(network, None)


async def _ask_store_node(network: AgentNetwork) -> None:
    with suppress(NetworkError):
        record = _store_node(network)
        if record is not None:
            _store_reports[network] = await network.activity(record.node_id, JOBS_TIMEOUT_S)
            return
    _store_reports.pop(network, None)


def _store_node(network: AgentNetwork) -> NodeRecord | None:
    name = f"{network.node_id.partition('/')[0]}/{STORE_NODE}"
    return next((record for record in network.registry.records_up() if record.node_id == name), None)


def exposition(network: AgentNetwork, accept: str, jobs: Sequence[JobCounts] | None = None) -> tuple[bytes, str]:
    """Return ``(body, media type)`` for the response to a Prometheus scrape.

    ``accept`` is the request's Accept header, and ``jobs`` is the result of ``counted_jobs``.
    """
    registry = CollectorRegistry()
    registry.register(_Scrape(_metrics(network, jobs)))
    # The default registry has the metrics of the process, of Python and of the user's program.
    registry.register(REGISTRY)
    encode, media_type = choose_encoder(accept)
    return encode(registry), media_type


class _Scrape(Collector):
    """A collector that returns the precomputed metrics of one scrape."""

    def __init__(self, metrics: list[Metric]) -> None:
        self._metrics = metrics

    def collect(self) -> Iterable[Metric]:
        return self._metrics


class MeshCollector(Collector):
    """Exports one node's metrics through your own prometheus-client registry::

        prometheus_client.REGISTRY.register(MeshCollector(network))

    Create the collector in the network's event loop. It has metrics only while the node is in a mesh.

    Any thread may scrape it. On the event loop's own thread, the job counts and the health lag by one scrape, because
    that thread cannot block to ask for them.
    """

    def __init__(self, network: AgentNetwork) -> None:
        self._network = network
        self._loop = asyncio.get_running_loop()
        self._tasks = Tasks(
            IncidentLog(lambda incident: network.report_incident(incident.kind, incident.reason, incident.source))
        )
        self._jobs: list[JobCounts] | None = None
        self._counting: asyncio.Task[None] | None = None

    def collect(self) -> Iterable[Metric]:
        """Return the current metrics.

        Raises ``TimeoutError`` if it is called from another thread while the event loop is blocked.
        """
        try:
            is_own_loop = asyncio.get_running_loop() is self._loop
        except RuntimeError:
            is_own_loop = False
        if not is_own_loop:
            return self._collect_from_outside()
        self._count_jobs()
        return _metrics(self._network, self._jobs)

    def _count_jobs(self) -> asyncio.Task[None]:
        async def count() -> None:
            self._jobs = await counted_jobs(self._network)

        if self._counting is None or self._counting.done():
            self._counting = self._tasks.spawn(count(), "counting jobs for the metrics")
        return self._counting

    def _collect_from_outside(self) -> list[Metric]:
        answer: Future[list[Metric]] = Future()

        def deliver_metrics(_: object) -> None:
            try:
                answer.set_result(_metrics(self._network, self._jobs))
            except Exception as error:  # noqa: BLE001  # The error is raised again in the calling thread.
                answer.set_exception(error)

        if self._loop.is_closed():
            return []
        self._loop.call_soon_threadsafe(lambda: self._count_jobs().add_done_callback(deliver_metrics))
        return answer.result(LOOP_TIMEOUT_S)


def _metrics(network: AgentNetwork, jobs: Sequence[JobCounts] | None) -> list[Metric]:
    if not network.is_joined:
        return []
    # Every metric has these labels.
    base_labels = {"node_id": network.node_id}
    statistics = network.statistics()
    store_report = _store_reports.get(network)
    return [
        *_about(network, base_labels),
        *_counters(statistics, base_labels),
        *(_gauge(_gauge_name(name), text, getattr(statistics, name), base_labels) for name, text in GAUGES.items()),
        *(_histogram(*about, getattr(statistics, name), base_labels) for name, about in HISTOGRAMS.items()),
        # ``_tokens`` also updates the node's problems, so it must come before ``_problems``.
        _tokens(network, base_labels),
        *_problems(network, store_report, base_labels),
        *_mesh_health(_health.get(network, ScrapedHealth()).assess(network, jobs), base_labels),
        *_refusals(network, statistics, base_labels),
        *_audit(network, base_labels),
        *_certificates(network, base_labels),
        *_members(network, base_labels),
        *_strong_store(statistics, store_report, base_labels),
        *_store_usage(network, base_labels),
        *_jobs(jobs or (), base_labels),
        *_capabilities(_backlogs.get(network, []), base_labels),
        *_disk(network, base_labels),
    ]


def _about(network: AgentNetwork, base_labels: Mapping[str, str]) -> Iterator[Metric]:
    info = network.info()
    about = InfoMetricFamily("zmesh_node", "The node, its mesh and its version.", labels=list(base_labels))
    about.add_metric(list(base_labels.values()), {"mesh": info.mesh, "version": __version__})
    yield about
    # An incarnation is a start time in milliseconds.
    yield _gauge(
        "zmesh_start_time_seconds", "When the node joined, as a Unix timestamp.", info.incarnation / 1000, base_labels
    )


def _counters(statistics: Statistics, base_labels: Mapping[str, str]) -> Iterator[Metric]:
    """Yield metrics for the fields of ``statistics`` that are listed in ``COUNTERS``."""
    families = {
        prefix: CounterMetricFamily(name, text, labels=[*base_labels, label])
        for prefix, (name, label, text) in FAMILIES.items()
    }
    for name in COUNTERS:
        value = getattr(statistics, name)
        prefix = next((prefix for prefix in FAMILIES if name.startswith(prefix)), None)
        if prefix is not None:
            families[prefix].add_metric([*base_labels.values(), name.removeprefix(prefix)], value)
            continue
        text = f"{name} of AgentNetwork.statistics()."
        counter = CounterMetricFamily(f"zmesh_{RENAMED_COUNTERS.get(name, name)}", text, labels=list(base_labels))
        counter.add_metric(list(base_labels.values()), value)
        yield counter
    yield from families.values()


def _problems(
    network: AgentNetwork, store_report: NodeActivity | None, base_labels: Mapping[str, str]
) -> Iterator[Metric]:
    """Count the ongoing problems by kind. Kinds without a problem get no series, because there are so many kinds."""
    family = GaugeMetricFamily(
        "zmesh_problems", "Ongoing problems of the node, by kind.", labels=[*base_labels, "kind"]
    )
    counts = Counter(problem.kind for problem in network.problems())
    # This node and the store node both report some faults, such as a full disk. The union counts those once.
    if store_report is not None:
        counts |= Counter(problem.kind for problem in store_report.problems or ())
    for kind, count in counts.items():
        family.add_metric([*base_labels.values(), kind], count)
    yield family


def _mesh_health(health: MeshHealth, base_labels: Mapping[str, str]) -> Iterator[Metric]:
    states = GaugeMetricFamily("zmesh_health", "1 for the mesh's current state.", labels=[*base_labels, "state"])
    for state in HealthState:
        states.add_metric([*base_labels.values(), state.value], int(state is health.state))
    kinds = GaugeMetricFamily("zmesh_mesh_problems", "Problems of the mesh, by kind.", labels=[*base_labels, "kind"])
    for kind, count in Counter(str(problem.kind) for problem in health.problems).items():
        kinds.add_metric([*base_labels.values(), kind], count)
    yield from (states, kinds)
    letters = sum(problem.count for problem in health.problems if problem.kind == ConcernKind.DEAD_LETTERS)
    yield _gauge("zmesh_dead_letters", "Dead letters that wait on the mesh's reachable machines.", letters, base_labels)


def _gauge_name(field: str) -> str:
    return "zmesh_" + re.sub(r"_s$", "_seconds", field.removeprefix("is_"))


def _refusals(network: AgentNetwork, statistics: Statistics, base_labels: Mapping[str, str]) -> Iterator[Metric]:
    """Count refusals by cause. Each series starts at 0, so that Prometheus sees the first refusal as an increase."""
    family = CounterMetricFamily(
        "zmesh_refusals",
        "Requests and connections that this node has refused, by cause.",
        labels=[*base_labels, "cause"],
    )
    for name, cause in REFUSALS.items():
        family.add_metric([*base_labels.values(), cause], getattr(statistics, name))
    # A *door* is the frontend that a client has used, such as "http", "zeromq" or "command".
    text = "Gateway requests and commands that were refused."
    by_frontend = CounterMetricFamily("zmesh_door_refusals", text, labels=[*base_labels, "door", "cause"])
    counts = network.refusals_by_door()
    for (frontend, cause), count in counts.items():
        by_frontend.add_metric([*base_labels.values(), frontend, cause], count)
    # Invalid tokens and exceeded token limits also appear in ``zmesh_refusals``, summed over all doors.
    for name, cause in (("token", "token"), ("token_limits", "limits")):
        total = sum(count for (_, counted_cause), count in counts.items() if counted_cause == cause)
        family.add_metric([*base_labels.values(), name], total)
    yield from (family, by_frontend)


def _jobs(counts: Sequence[JobCounts], base_labels: Mapping[str, str]) -> Iterator[Metric]:
    """Yield the job metrics. Every node reports the counts of the whole mesh."""
    labels = [*base_labels, "function"]
    jobs = GaugeMetricFamily("zmesh_jobs", "Jobs of the mesh, by state.", labels=[*labels, "state"])
    workers = GaugeMetricFamily("zmesh_job_workers", "Nodes that can run the jobs of a function.", labels=labels)
    stuck = GaugeMetricFamily("zmesh_jobs_stuck", "Unfinished jobs that cannot continue.", labels=labels)
    delayed = GaugeMetricFamily("zmesh_jobs_delayed", "Queued jobs that are not due yet.", labels=labels)
    without_worker = GaugeMetricFamily(
        "zmesh_jobs_without_worker", "Unfinished jobs for which no worker is available.", labels=labels
    )
    size = GaugeMetricFamily("zmesh_job_queue_bytes", "Size of a function's unfinished jobs.", labels=labels)
    limit = GaugeMetricFamily("zmesh_job_queue_limit_bytes", "Size at which a queue refuses jobs.", labels=labels)

    # If there are too many functions, keep those with an ``obstacle``: a reason why their jobs cannot continue.
    stuck_first = sorted(counts, key=lambda queue: not queue.obstacle)
    for queue in stuck_first[:MAX_FUNCTIONS]:
        values = [*base_labels.values(), queue.function]
        for state in JobState:
            jobs.add_metric([*values, state.value], getattr(queue, state.value))
        workers.add_metric(values, queue.workers)
        stuck.add_metric(values, queue.stuck)
        delayed.add_metric(values, queue.delayed)
        size.add_metric(values, queue.queue_bytes)
        limit.add_metric(values, queue.queue_limit_bytes)
        lacks_worker = queue.obstacle and not queue.workers
        needing_worker = queue.queued - queue.delayed + queue.running + queue.asking
        without_worker.add_metric(values, needing_worker if lacks_worker else 0)
    yield from (jobs, workers, delayed, stuck, without_worker, size, limit)


def _capabilities(backlogs: Sequence[CapabilityBacklog], base_labels: Mapping[str, str]) -> Iterator[Metric]:
    """Yield the backlogs of the whole mesh. A capability without waiting messages has no series."""
    labels = [*base_labels, "capability"]
    messages = GaugeMetricFamily("zmesh_backlog_messages", "Unfinished durable messages.", labels=labels)
    oldest = GaugeMetricFamily("zmesh_backlog_oldest_seconds", "Age of the oldest unfinished message.", labels=labels)
    workers = GaugeMetricFamily("zmesh_backlog_workers", "Active agents with the capability.", labels=labels)
    # If there are too many capabilities, keep those that have waited longest.
    for backlog in sorted(backlogs, key=lambda backlog: -backlog.oldest_s)[:MAX_FUNCTIONS]:
        values = [*base_labels.values(), backlog.capability]
        messages.add_metric(values, backlog.messages)
        oldest.add_metric(values, backlog.oldest_s)
        workers.add_metric(values, backlog.workers)
    yield from (messages, oldest, workers)


def _audit(network: AgentNetwork, base_labels: Mapping[str, str]) -> Iterator[Metric]:
    family = GaugeMetricFamily("zmesh_audit_faults", "Ongoing audit log problems.", labels=[*base_labels, "fault"])
    counts = Counter(problem.kind for problem in network.problems())
    for kind, fault in AUDIT_FAULTS.items():
        family.add_metric([*base_labels.values(), fault], counts[kind])
    yield family


def _certificates(network: AgentNetwork, base_labels: Mapping[str, str]) -> Iterator[Metric]:
    info = network.info()
    now = now_ms()
    text = "Time until this node's certificate expires."
    yield _gauge("zmesh_certificate_left_seconds", text, (info.certificate_end_ms - now) / 1000, base_labels)
    text = "Time until a machine's certificate expires, if that is soon. Only reported by CA machines."
    family = GaugeMetricFamily("zmesh_machine_certificate_left_seconds", text, labels=[*base_labels, "machine"])
    # ``_expiring_certificates`` is cached by its arguments, so rounding the time down gives the cache its lifetime.
    rounded_now = now - now % INVENTORY_CACHE_MS
    for machine, end_ms in _expiring_certificates(network.config.home, info.mesh, rounded_now).items():
        family.add_metric([*base_labels.values(), machine], (end_ms - now) / 1000)
    yield family


def _tokens(network: AgentNetwork, base_labels: Mapping[str, str]) -> Metric:
    text = "Time until a token or ZeroMQ key that is in use expires, if that is soon."
    family = GaugeMetricFamily("zmesh_token_left_seconds", text, labels=[*base_labels, "token", "lifetime"])
    for token in expiring_tokens(network)[:MAX_EXPIRING]:
        lifetime = "short" if token.is_short_lived else "long"
        family.add_metric([*base_labels.values(), token.name, lifetime], token.left_ms / 1000)
    return family


@lru_cache(maxsize=8)
def _expiring_certificates(home: Path, mesh: str, now: int) -> dict[str, int]:
    """Return the expiry time of each machine whose latest certificate expires soon, or has expired."""
    keystore = Keystore(home, mesh)
    try:
        machines = keystore.machines(now) if keystore.authority_part() else []
    except KeystoreError:
        # Omit this metric if the keystore is unreadable or, as in a simulation, does not exist.
        return {}
    # An entry with a ``home`` is only a second name of another machine.
    members = [machine for machine in machines if machine.expires_ms and not (machine.is_revoked or machine.home)]
    # If a name occurs several times, its latest expiry comes last, and wins.
    members.sort(key=lambda machine: machine.expires_ms)
    ends = {machine.name: machine.expires_ms for machine in members}
    # Keep the expiries that are closest to now, whether they are past or future.
    soon = sorted((abs(end - now), name) for name, end in ends.items() if end < now + EXPIRING_MS)
    return {name: ends[name] for _, name in soon[:MAX_EXPIRING]}


def _members(network: AgentNetwork, base_labels: Mapping[str, str]) -> Iterator[Metric]:
    """Yield gauges for relayed nodes, for CPU overload, and for the number of nodes and agents in each state."""
    listed = network.registry.nodes()
    present = (member for member in listed if member.status is not NodeStatus.DISCONNECTED)
    relayed = sum(1 for member in present if network.node_id in member.relays)
    yield _gauge(
        "zmesh_relay_guests",
        "Nodes that are not directly reachable, and use this node as their relay.",
        relayed,
        base_labels,
    )
    slowdown = node_of(network).control.statistics().slowdown
    yield _gauge(
        "zmesh_overload_ratio", "The factor by which CPU overload delays failure detection.", slowdown, base_labels
    )
    nodes = Counter(member.status for member in listed if not (member.is_client or member.has_left))
    agents = Counter(agent.status for agent in network.registry.agents())
    for name, found in (("nodes", nodes), ("agents", agents)):
        family = GaugeMetricFamily(
            f"zmesh_{name}", f"{name.title()} of the mesh, by state.", labels=[*base_labels, "status"]
        )
        for status in NodeStatus:
            family.add_metric([*base_labels.values(), status.value], found[status])
        yield family


def _strong_store(
    statistics: Statistics, store_report: NodeActivity | None, base_labels: Mapping[str, str]
) -> Iterator[Metric]:
    if store_report is not None and not (statistics.is_strong_leader or statistics.is_strong_follower):
        statistics = store_report.statistics
    text = "The role in the Raft store of the node, or of its machine's store node."
    family = GaugeMetricFamily("zmesh_strong_members", text, labels=[*base_labels, "role"])
    for role in ("leader", "follower", "leaderless"):
        family.add_metric([*base_labels.values(), role], getattr(statistics, f"is_strong_{role}"))
    yield family


def _store_usage(network: AgentNetwork, base_labels: Mapping[str, str]) -> Iterator[Metric]:
    usage = node_of(network).state_host.strong.client.budget.usage
    yield _gauge("zmesh_store_bytes", "Size of the Raft store or etcd.", usage.used_bytes, base_labels)
    yield _gauge("zmesh_store_limit_bytes", "Size at which the store refuses new work.", usage.limit_bytes, base_labels)


def _disk(network: AgentNetwork, base_labels: Mapping[str, str]) -> Iterator[Metric]:
    """Yield the sizes of the node's files, and the free space on their disk."""
    home = network.config.home
    family = GaugeMetricFamily("zmesh_disk_bytes", "Size of the node's files.", labels=[*base_labels, "content"])
    store = _store_node(network)
    replicas = () if store is None else store.replicas
    for content, paths in _files(Keystore(home, network.info().mesh), network.node_id, replicas).items():
        size = sum(_size(path) + _size(path.with_name(f"{path.name}-wal")) for path in paths)
        family.add_metric([*base_labels.values(), content], size)
    yield family
    try:
        free = shutil.disk_usage(home).free
    except OSError:
        return  # A simulated node has no disk.
    yield _gauge("zmesh_disk_free_bytes", "Free disk space in the node's data directory.", free, base_labels)


def _files(keystore: Keystore, node_id: str, replicas: Sequence[str]) -> dict[str, list[Path]]:
    """Return a node's files by their content. ``replicas`` names the owners of further Raft replicas to include."""
    try:
        states = keystore.state_files()
        journal = keystore.journals().get(node_id)
    except KeystoreError, OSError:
        return {}
    found = {} if journal is None else {"messages": [journal]}
    if node_id in states:
        found["state"] = [states[node_id].weak]
        found["strong_store"] = [files.strong for name, files in states.items() if name == node_id or name in replicas]
    return found


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except OSError:
        return 0


def _gauge(name: str, text: str, value: float, base_labels: Mapping[str, str]) -> Metric:
    gauge = GaugeMetricFamily(name, text, labels=list(base_labels))
    gauge.add_metric(list(base_labels.values()), value)
    return gauge


def _histogram(name: str, text: str, durations: Durations, base_labels: Mapping[str, str]) -> Metric:
    """Convert to a histogram with cumulative buckets, as Prometheus requires."""
    cumulative = 0
    buckets = []
    for bound, count in zip((*map(str, durations.bounds_s), "+Inf"), durations.counts, strict=True):
        cumulative += count
        buckets.append((bound, float(cumulative)))
    histogram = HistogramMetricFamily(name, text, labels=list(base_labels))
    histogram.add_metric(list(base_labels.values()), buckets, durations.total_s)
    return histogram
