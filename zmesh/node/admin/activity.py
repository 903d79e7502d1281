"""The activity, the problems and the losses of all nodes: each node reports its own to the others on request.

A node's *activity* consists of its statistics, and the message counts and errors of its agents. A *problem* is a
lasting incident, as ``zmesh doctor`` shows it. A *loss* describes messages that were not delivered or not handled.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from heapq import nlargest
from typing import Final

import msgspec
from msgspec.structs import astuple, replace

from zmesh.base.incidents import Incident
from zmesh.base.limits import INLINE_BYTES
from zmesh.base.process.tasks import NOT_ASKED, query_each
from zmesh.base.records import NodeRecord
from zmesh.base.statistics import Durations, NodeActivity, Statistics
from zmesh.errors import NetworkError, PeerLost, ProtocolViolation, RequestTimeout
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.node_rpc import NodeRpc
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.control_codec import (
    MAX_DETAIL_CHARS,
    MAX_REPORTED,
    ActivityReport,
    AskActivity,
    AskLosses,
    LossReport,
    ReportedLoss,
)
from zmesh.messaging.protocol.frames import encodable
from zmesh.messaging.protocol.loss_log import Loss
from zmesh.node.admin.propagation import PropagationCheck
from zmesh.registry.registry import Registry
from zmesh.security.policy.rules import Act
from zmesh.security.propagation import Unreached

MICROSECONDS_PER_S: Final = 1_000_000
# A report must fit into one record. 64 bytes are left as a margin for its encoding.
REPORT_BYTES: Final = INLINE_BYTES - 64
# This much of a report is reserved for the note that problems were left out.
OMISSION_NOTE_BYTES: Final = 100
# This text replaces the reason of a problem that the other node has not disclosed.
WITHHELD: Final = (
    "the policy does not give this node the 'administer' permission: run 'zmesh doctor' on that machine for details"
)


class MeshActivity:
    """Collects the activity and losses of other nodes, and reports this node's. Used on the event loop's thread.

    Each report is a single control message, so its lists are cut to what fits. Any member gets the numbers. The texts
    of problems and errors, and the lost messages, are only for nodes that the policy lets ``administer``.
    """

    def __init__(
        self,
        plane: DataPlane,
        registry: Registry,
        rpc: NodeRpc,
        statistics: Callable[[], Statistics],
        problems: Callable[[], list[Incident]],
        propagation: PropagationCheck,
    ) -> None:
        """Register the request handlers. ``statistics`` and ``problems`` return those of this node."""
        self._problems = problems
        self._propagation = propagation
        self._own = plane.runtime.node_id
        self._links = plane.links
        self._mailboxes = plane.mailboxes
        self._registry = registry
        self._rpc = rpc
        self._statistics = statistics
        self._runtime = plane.runtime
        plane.dispatcher.register_control(AskActivity, self._handle_request)
        plane.dispatcher.register_control(AskLosses, self._handle_losses_request)

    async def of(self, node_id: str, timeout_s: float, *, wants_sent: bool = False) -> NodeActivity:
        """Return the activity of a node. Raises ``PeerLost`` or ``RequestTimeout``.

        ``wants_sent`` makes the node count what its agents send, which slows them down a little.
        """
        if node_id == self._own:
            return NodeActivity(
                node_id=node_id,
                statistics=self._statistics(),
                sent_to=self._sent_to(),
                agents=self._message_counts(),
                problems=self._problems(),
                failures=self._failures(),
                errors=self._errors(),
                sent=self._sent_counts() if wants_sent else {},
            )
        if node_id not in self._registry.names():
            raise PeerLost(f"node {node_id} is not in the mesh")
        try:
            async with asyncio.timeout(timeout_s):
                report = await self._rpc.call(node_id, partial(AskActivity, wants_sent=wants_sent), ActivityReport)
        except TimeoutError:
            raise RequestTimeout(f"node {node_id} did not answer within {timeout_s:g} s") from None
        return NodeActivity(
            node_id=node_id,
            statistics=read_report(report),
            sent_to=report.sent_to,
            agents=report.agents,
            problems=[_read_problem(*fields) for fields in report.problems],
            failures=report.failures,
            errors=report.errors,
            sent=report.sent,
        )

    def _handle_request(self, reply_to: Outbox, request: AskActivity) -> None:
        numbers: dict[str, int] = {}
        durations: dict[str, tuple[int, list[int]]] = {}
        for name, value in msgspec.structs.asdict(self._statistics()).items():
            if isinstance(value, Durations):
                durations[name] = round(value.total_s * MICROSECONDS_PER_S), list(value.counts)
            else:
                numbers[name] = int(value)
        report = ActivityReport(
            request.request_id,
            numbers,
            durations,
            self._sent_to(),
            self._message_counts(),
            failures=self._failures(),
            sent=self._sent_counts() if request.wants_sent else {},
        )
        if reply_to.closed is None:
            reply_to.append_control(self._with_problems(report, reply_to.origin.node_id))

    def _with_problems(self, report: ActivityReport, asker: str) -> ActivityReport:
        """Add as many problems and errors to a report as fit. Only an administrator gets their texts."""
        # Unlike ``may``, ``may_on_some_target`` counts no refusal. That matters because a dashboard asks every second.
        may_read = self._runtime.access.may_on_some_target(asker, Act.ADMINISTER)
        problems = []
        for problem in _every_kind_first(self._problems()):
            if may_read:
                problems.append((problem.kind, problem.at_ms, _detail(problem.source), _detail(problem.reason)))
            else:
                problems.append((problem.kind, problem.at_ms, "", ""))
        reported = _fitting(problems, _room_in(report))
        if may_read and 0 < len(reported) < len(problems):
            # Append the number of omitted problems to the last problem's reason.
            more = f"... and {len(problems) - len(reported):,} more: run 'zmesh doctor' on that machine"
            kind, at_ms, source, reason = reported[-1]
            shortened = reason[: MAX_DETAIL_CHARS - len(more)]
            reported[-1] = (kind, at_ms, source, shortened + more)
        report = replace(report, problems=reported)
        return replace(report, errors=_fitting(self._errors(), _room_in(report))) if may_read else report

    async def losses(self, timeout_s: float, on_unreached: Callable[[Unreached], object] | None = None) -> list[Loss]:
        """Collect the recent losses of all nodes, oldest first. ``on_unreached`` gets each node that is left out."""
        records = [
            record
            for record in self._registry.table.present_records()
            if not record.client and record.node_id != self._own
        ]
        reported = await query_each(
            partial(self._losses_of, timeout_s=timeout_s),
            records,
            timeout_s,
            lambda record: Unreached(record.node_id, "not_asked", NOT_ASKED),
        )
        if on_unreached is not None:
            # Besides the nodes that have not answered, this lists the machines that were not asked, being offline.
            for unreached in await self._propagation.unreached([record.node_id for record in records], reported):
                on_unreached(unreached)
        own = self._runtime.losses.log.losses()[-MAX_REPORTED:]
        found = (loss for losses in (own, *reported) if isinstance(losses, list) for loss in losses)
        return sorted(found, key=lambda loss: loss.when_ms)

    async def _losses_of(self, record: NodeRecord, timeout_s: float) -> list[Loss] | Unreached:
        name = record.node_id
        try:
            async with asyncio.timeout(timeout_s):
                report = await self._rpc.call(name, AskLosses, LossReport)
        except TimeoutError:
            return Unreached(name, "silent", f"no answer within {timeout_s:g} s")
        except NetworkError:
            return Unreached(name, "off", "offline or unreachable")
        # A node that refuses the request answers with an empty list, so check whether that is the reason.
        if not report.losses and not self._runtime.access.may_on_some_target(self._own, Act.ADMINISTER):
            return Unreached(
                name,
                "refused",
                "the policy does not give this node the 'administer' permission: run the command on that machine",
            )
        # Both classes have the same fields.
        return [Loss(*astuple(loss)) for loss in reversed(report.losses)]

    def _handle_losses_request(self, reply_to: Outbox, request: AskLosses) -> None:
        reported: list[ReportedLoss] = []
        if self._runtime.access.may(reply_to.origin.node_id, Act.ADMINISTER):
            losses = reversed(self._runtime.losses.log.losses()[-MAX_REPORTED:])
            reported = _fitting((ReportedLoss(*astuple(loss)) for loss in losses), REPORT_BYTES)
        if reply_to.closed is None:
            reply_to.append_control(LossReport(request.request_id, reported))

    def _sent_to(self) -> dict[str, int]:
        """Return how many records this node has sent to each of its busiest peers."""
        busiest = nlargest(MAX_REPORTED, self._links.all(), key=lambda link: link.next_record)
        return {link.node_id: link.next_record - 1 for link in busiest}

    def _message_counts(self) -> dict[int, tuple[int, int]]:
        """Return the numbers of delivered and of unfinished messages for each of the busiest agents."""
        busiest = nlargest(MAX_REPORTED, self._mailboxes.values(), key=lambda mailbox: mailbox.delivered)
        return {mailbox.agent_id: (mailbox.delivered, mailbox.queued + mailbox.running) for mailbox in busiest}

    def _sent_counts(self) -> dict[int, int]:
        return dict(self._runtime.send_meter.read(self._mailboxes).most_common(MAX_REPORTED))

    def _failures(self) -> dict[int, int]:
        """The number of failures of each of the agents that have failed most recently."""
        failed = {agent_id: mailbox.failures for agent_id, mailbox in self._mailboxes.items() if mailbox.failures.count}
        # ``errors`` maps the text of each recent error to the time when it last occurred.
        latest = nlargest(MAX_REPORTED, failed, key=lambda agent_id: max(failed[agent_id].errors.values()))
        return {agent_id: failed[agent_id].count for agent_id in latest}

    def _errors(self) -> list[tuple[int, int, str]]:
        """Return the agents' latest errors as (agent id, time in ms, text), newest first."""
        errors = [
            (agent_id, at_ms, text)
            for agent_id, mailbox in self._mailboxes.items()
            for text, at_ms in reversed(mailbox.failures.errors.items())
        ]
        return nlargest(MAX_REPORTED, errors, key=lambda error: error[1])


def _detail(text: str) -> str:
    return encodable(text)[:MAX_DETAIL_CHARS]


def _room_in(report: ActivityReport) -> int:
    """Return the free bytes of a report, minus a reserve for the note that problems were left out."""
    return REPORT_BYTES - len(msgspec.msgpack.encode(report)) - OMISSION_NOTE_BYTES


def _fitting[T](items: Iterable[T], room: int) -> list[T]:
    """The first items, as many as a report has room for."""
    reported: list[T] = []
    for item in items:
        room -= len(msgspec.msgpack.encode(item))
        if room < 0 or len(reported) == MAX_REPORTED:
            break
        reported.append(item)
    return reported


def _every_kind_first(problems: list[Incident]) -> list[Incident]:
    """Order the problems so that the first of each kind comes first, then the second of each kind, and so on.

    If the list is then cut short, a flood of one kind does not hide the other kinds.
    """
    seen: Counter[str] = Counter()

    def rank(problem: Incident) -> int:
        seen[problem.kind] += 1
        return seen[problem.kind]

    return sorted(problems, key=rank)


def _read_problem(kind: str, at_ms: int, source: str, reason: str) -> Incident:
    reason = reason or f"{kind.replace('_', ' ')}; {WITHHELD}"
    return Incident(kind=kind, reason=reason, source=source, count=1, at_ms=at_ms, is_lasting=True)


def read_report(report: ActivityReport) -> Statistics:
    """Decode a node's statistics. Raises ``ProtocolViolation``."""
    durations = {
        name: {"total_s": total / MICROSECONDS_PER_S, "counts": counts}
        for name, (total, counts) in report.durations.items()
    }
    try:
        return msgspec.convert(report.numbers | durations, Statistics, strict=False)
    except msgspec.ValidationError as error:
        raise ProtocolViolation("malformed_note", str(error)) from None
