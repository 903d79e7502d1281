"""Collects each function's statistics for the last hour.

Every node has a ``HistoryReporter``. On a node with a gateway, a ``HistoryCollector`` long-polls these reporters. A
reporter answers only when it has new data, so an idle mesh needs no polling traffic. The collector stores the totals,
so they survive when a worker crashes or is redeployed.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext, suppress
from functools import partial
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from zmesh.base.function_history import MAX_SERIES, MINUTE_MS, FunctionHistory, HistoryTotals, MinuteRecord, SeriesKey
from zmesh.base.model import DESCRIPTION_HASH_KEY, UNRESPONSIVE, NodeInfo, NodeStatus
from zmesh.base.process.tasks import MAX_QUERIED, QueryLimiter
from zmesh.errors import NetworkError
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.node_rpc import NodeRpc
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.control_codec import AskHistory, HistoryReport
from zmesh.node.admin.activity import REPORT_BYTES
from zmesh.registry.registry import Registry

# This is the delay between two polls of a node. When a node exits, its statistics since the last poll are lost.
POLL_INTERVAL_S: Final = 5.0
# ``HistoryCollector.read`` waits at most this long for nodes that have not yet sent any statistics.
FIRST_REPORT_S: Final = 1.0
# The collector remembers its read position for this many departed nodes, in case they were only partitioned.
MAX_DEPARTED: Final = 256
# In a large mesh, about this many nodes are polled per second. The rate applies separately to the nodes that have
# statistics and to those that have none.
VISITS_PER_S: Final = 4.0
VISIT_TIMEOUT_S: Final = 5.0


class HistoryReporter:
    """Sends this node's function statistics to any member of the mesh that asks for them."""

    def __init__(self, plane: DataPlane) -> None:
        self._runtime = plane.runtime
        self._recorder = plane.runtime.history
        # A new epoch tells a collector that the statistics have restarted from zero. Use the initial incarnation,
        # because ``set_incarnation`` can assign a new one without resetting the statistics.
        self._epoch = plane.runtime.incarnation
        # This maps the node id of each ``HistoryCollector`` to its unanswered long-poll request.
        self._held: dict[str, tuple[Outbox, AskHistory]] = {}
        self._changed = asyncio.Event()
        self._recorder.on_change.append(self._on_change)
        plane.dispatcher.register_control(AskHistory, self._handle_request)

    async def local_report(self, request: AskHistory) -> HistoryReport:
        """Answer a long poll from this node's own collector."""
        while (report := self._report(request)) is None:
            self._changed.clear()
            await self._changed.wait()
        return report

    def _handle_request(self, reply_to: Outbox, request: AskHistory) -> None:
        if reply_to.closed is not None:
            return
        report = self._report(request)
        if report is None:
            # Hold the request until something changes, and drop those of collectors that have gone.
            self._held = {name: (outbox, held) for name, (outbox, held) in self._held.items() if outbox.closed is None}
            self._held[reply_to.origin.node_id] = reply_to, request
        else:
            reply_to.send_control(report)

    def _on_change(self) -> None:
        self._changed.set()
        for reply_to, request in self._held.values():
            self._runtime.loop.call_soon(self._handle_request, reply_to, request)
        self._held.clear()

    def _report(self, request: AskHistory) -> HistoryReport | None:
        """Return the statistics that changed since revision ``request.after``, or None if the request must wait."""
        is_same_epoch = request.epoch == self._epoch
        changes = self._recorder.changes(request.after if is_same_epoch else 0)
        if is_same_epoch and not changes and request.waits:
            return None
        records = _copy_what_fits(changes)
        has_more = len(records) < len(changes)
        # After this, the next change gets a new revision, and so appears in the next report.
        self._recorder.mark_read()
        if not has_more:
            # Record how many calls are waiting, so that reports continue even while no call finishes.
            self._recorder.sample_queues()
        return HistoryReport(request.request_id, self._epoch, self._runtime.wall_ms(), records, has_more=has_more)


def _copy_what_fits(records: list[MinuteRecord]) -> list[MinuteRecord]:
    """Return the first records, up to the size of a report. They are copied, because the recorder changes its own."""
    copies = []
    room = REPORT_BYTES
    for record in records:
        room -= len(msgspec.msgpack.encode(record))
        if room < 0:
            break
        copies.append(replace(record, durations=dict(record.durations)))
    return copies


class _HistoryCursor:
    """The position up to which ``HistoryCollector`` has read one node's statistics."""

    def __init__(self) -> None:
        # The epoch identifies the node's process. It is 0 until the node's first report.
        self.epoch = 0
        self.revision = 0
        # This holds the newest per-minute counts of each time series. A node reports the current minute repeatedly as
        # the counts grow, and only the increase is added to the totals: reports of 3 and then 5 calls add 3 and 2.
        self.latest: dict[SeriesKey, MinuteRecord] = {}


class _NodePoller(NamedTuple):
    """The task that polls one incarnation of a node."""

    incarnation: int
    task: asyncio.Task[None]


class HistoryCollector:
    """Polls all nodes for their function statistics, from the first ``read`` until this node leaves.

    In a small mesh, each node holds a long poll until its statistics change. That needs a connection to every node, so
    in a large mesh the collector *visits* the nodes in rotation, and asks for an immediate answer.
    """

    def __init__(self, plane: DataPlane, registry: Registry, rpc: NodeRpc) -> None:
        self._runtime = plane.runtime
        self._registry = registry
        self._rpc = rpc
        self._reporter = HistoryReporter(plane)
        self._totals = HistoryTotals()
        # Both are keyed by node id. Every poller has a cursor. A cursor without a poller is that of a departed node.
        self._cursors: dict[str, _HistoryCursor] = {}
        self._pollers: dict[str, _NodePoller] = {}
        # The next call to ``read`` waits for these nodes to send their first statistics.
        self._first_reports: dict[str, asyncio.Future[None]] = {}
        self._query_limiter = QueryLimiter()
        # These polled nodes serve functions, or have reported statistics.
        self._with_statistics: set[str] = set()
        self._is_watching = False
        self._is_polling = False  # Polling starts once the mesh has a function.

    async def read(self, name: str | None) -> list[FunctionHistory]:
        """Return the last hour's statistics of one function, or of all functions if ``name`` is None."""
        if not self._is_watching:
            self._is_watching = True
            self._runtime.tasks.supervise("collecting the history of functions", self._watch_nodes)
        workers = self._workers()
        if workers:
            self._start_polling()
        if self._first_reports:
            await asyncio.wait(self._first_reports.values(), timeout=FIRST_REPORT_S)
            self._first_reports.clear()
        minute = self._runtime.wall_ms() // MINUTE_MS
        self._totals.prune(minute, workers)
        keys = self._totals.keys()
        keys += [(function, "calls") for function in workers]

        histories = []
        for key in sorted(set(keys)):
            function_name, _ = key
            if name is None or name == function_name:
                missing_workers = sorted(filter(self._is_missing, workers.get(function_name, ())))
                histories.append(self._totals.history(key, minute, missing_workers))
        return histories

    def _workers(self) -> dict[str, set[str]]:
        """Map each function's name to the ids of the nodes that serve the function."""
        workers: dict[str, set[str]] = {}
        for node_id in self._registry.names():
            for agent in self._registry.agents_of(node_id).values():
                # Only a function's agent has this metadata key. Its first capability is the function's name.
                if DESCRIPTION_HASH_KEY in agent.metadata and agent.capabilities:
                    workers.setdefault(agent.capabilities[0], set()).add(node_id)
        return workers

    def _is_missing(self, node_id: str) -> bool:
        """Return whether the totals may lack a node's statistics, because it is unresponsive or has not reported."""
        node = self._registry.table.nodes.get(node_id)
        cursor = self._cursors.get(node_id)
        has_reported = cursor is not None and cursor.epoch != 0
        return node is None or node.status in UNRESPONSIVE or not has_reported

    async def _watch_nodes(self) -> None:
        async for event in self._registry.watch():
            if self._is_polling:
                self._update_poller(event.node)
            elif event.agent is not None and DESCRIPTION_HASH_KEY in event.agent.metadata:
                self._start_polling()

    def _start_polling(self) -> None:
        """Start polling all nodes, including those that only call functions. Callers report their queued calls."""
        if not self._is_polling:
            self._is_polling = True
            for node in self._registry.nodes():
                self._update_poller(node)

    def _update_poller(self, node: NodeInfo) -> None:
        """Start, replace or stop the task that polls a node, according to its status and incarnation."""
        name = node.node_id
        is_wanted = node.status is not NodeStatus.DISCONNECTED and (node.is_self or not node.is_client)
        if name in self._pollers:
            if is_wanted and self._pollers[name].incarnation == node.incarnation:
                return
            self._stop_poller(name)
        if is_wanted:
            self._start_poller(name, node.incarnation)

    def _start_poller(self, node_id: str, incarnation: int) -> None:
        cursor = self._cursors.setdefault(node_id, _HistoryCursor())
        self._first_reports[node_id] = self._runtime.loop.create_future()
        task = self._runtime.tasks.spawn(self._keep_polling(node_id, cursor), "following the history of a node")
        self._pollers[node_id] = _NodePoller(incarnation, task)

    def _stop_poller(self, node_id: str) -> None:
        self._pollers.pop(node_id).task.cancel()
        self._with_statistics.discard(node_id)
        self._end_first_report(node_id)
        # Move the cursor to the end, so that the cursors of the nodes that departed first are dropped first.
        self._cursors[node_id] = self._cursors.pop(node_id)
        departed = [name for name in self._cursors if name not in self._pollers]
        for name in departed[:-MAX_DEPARTED]:
            del self._cursors[name]

    def _end_first_report(self, node_id: str) -> None:
        future = self._first_reports.pop(node_id, None)
        if future is not None:
            future.set_result(None)

    async def _keep_polling(self, node_id: str, cursor: _HistoryCursor) -> None:
        """Keep polling a node until it is no longer listed.

        In a large mesh, each pass of the loop is one visit. In a small mesh, ``_poll`` keeps long-polling, so the loop
        repeats only after an error.
        """
        while node_id in self._registry.table.nodes:
            with suppress(NetworkError, TimeoutError):
                scope: AbstractAsyncContextManager[None]
                scope = self._visit() if self._is_visited(node_id) else nullcontext()
                async with scope:
                    await self._poll(node_id, cursor)
            await asyncio.sleep(self._interval_s(node_id, cursor))
        self._end_first_report(node_id)

    def _is_visited(self, node_id: str) -> bool:
        """Whether the node is polled in rotation, as in a large mesh, instead of with a long poll."""
        return len(self._pollers) > MAX_QUERIED and node_id != self._runtime.node_id

    @asynccontextmanager
    async def _visit(self) -> AsyncIterator[None]:
        async with self._query_limiter.slot(), asyncio.timeout(self._runtime.with_min_wait(VISIT_TIMEOUT_S)):
            yield

    def _interval_s(self, node_id: str, cursor: _HistoryCursor) -> float:
        """Return the time until the next poll of a node.

        In a large mesh, the interval grows with the number of nodes. For a node that has statistics, only other such
        nodes are counted, so that the few workers of a large fleet are still polled often.
        """
        if not self._is_visited(node_id):
            return POLL_INTERVAL_S
        node = self._registry.table.nodes.get(node_id)
        if cursor.latest or (node is not None and node.record.serves_functions):
            self._with_statistics.add(node_id)
        competing = self._with_statistics if node_id in self._with_statistics else self._pollers
        return max(POLL_INTERVAL_S, len(competing) / VISITS_PER_S)

    async def _poll(self, node_id: str, cursor: _HistoryCursor) -> None:
        """Poll a node for reports; during a visit, only until it has no more. Raises ``NetworkError``."""
        while True:
            is_long_poll = not self._is_visited(node_id)
            request = partial(AskHistory, epoch=cursor.epoch, after=cursor.revision, waits=is_long_poll)
            if node_id == self._runtime.node_id:
                # The missing argument is the request id. A local call needs none.
                report = await self._reporter.local_report(request(0))
            else:
                report = await self._rpc.call(node_id, request, HistoryReport)
            is_first = report.epoch != cursor.epoch
            self._add(node_id, cursor, report)
            if report.has_more:
                continue
            self._end_first_report(node_id)
            if not is_long_poll:
                return
            # The first report is sent even if it is empty. Poll again at once, to get the first change promptly.
            await asyncio.sleep(0 if is_first else POLL_INTERVAL_S)

    def _add(self, node_id: str, cursor: _HistoryCursor, report: HistoryReport) -> None:
        """Add a node's report to the totals, with its minutes converted to this node's clock."""
        if report.epoch != cursor.epoch:
            cursor.epoch = report.epoch
            cursor.revision = 0
            cursor.latest.clear()
        now_ms = self._runtime.wall_ms()
        skew_minutes = round((now_ms - report.now_ms) / MINUTE_MS)
        for record in report.records:
            key = record.function, record.kind
            cursor.revision = record.revision
            # Records that claim to have run a function count only if the policy lets the node serve that function.
            # ``durations`` counts all calls that have ended, so any beyond ``errors`` have succeeded.
            claims_to_have_run = record.kind == "jobs" or sum(record.durations.values()) > record.errors
            if claims_to_have_run and not self._runtime.access.may_offer(node_id, record.function):
                continue
            if key in cursor.latest or len(cursor.latest) < MAX_SERIES:
                minute = min(record.minute + skew_minutes, now_ms // MINUTE_MS)
                self._totals.add(minute, record, cursor.latest.get(key))
                cursor.latest[key] = record
