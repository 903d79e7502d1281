"""The activity and the losses of all nodes: each node reports its own to the others on request."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from heapq import nlargest
from typing import Final

import msgspec
from msgspec.structs import astuple

from zmesh.core.life import Loss, LossCause
from zmesh.errors import NetworkError, PeerLost, ProtocolViolation, RequestTimeout, UsageError
from zmesh.messaging.data_plane import DataPlane
from zmesh.messaging.dispatcher import Questions
from zmesh.messaging.link import Link
from zmesh.messaging.outbox import Outbox
from zmesh.registry.registry import Registry
from zmesh.security.policy.rules import Act
from zmesh.statistics import Durations, NodeActivity, Statistics
from zmesh.wire.data import MAX_REPORTED, ActivityReport, AskActivity, AskLosses, LossReport, ReportedLoss
from zmesh.wire.limits import INLINE_BYTES

MICROSECONDS: Final = 1_000_000
REPORT_BYTES: Final = INLINE_BYTES - 64  # a report is one record


class MeshActivity:
    """Collects the activity and losses of nodes, and reports this node's. Used on the event loop's thread."""

    def __init__(
        self,
        plane: DataPlane,
        registry: Registry,
        link_to: Callable[[str], Link],
        statistics: Callable[[], Statistics],
    ) -> None:
        """``statistics`` returns those of this node."""
        self._own = plane.runtime.node_id
        self._links, self._mailboxes = plane.links, plane.mailboxes
        self._registry, self._link_to, self._statistics = registry, link_to, statistics
        self._questions = Questions(plane.runtime, plane.dispatcher, ActivityReport)
        self._loss_questions = Questions(plane.runtime, plane.dispatcher, LossReport)
        self._runtime = plane.runtime
        plane.dispatcher.register_note(AskActivity, self._asked)
        plane.dispatcher.register_note(AskLosses, self._asked_for_losses)

    async def of(self, node_id: str, timeout_s: float) -> NodeActivity:
        """See ``AgentNetwork.activity``."""
        if node_id == self._own:
            own = self._statistics(), self._sent_to(), self._agents()
            return NodeActivity(node_id=node_id, statistics=own[0], sent_to=own[1], agents=own[2])
        if node_id not in self._registry.names():
            raise PeerLost(f"node {node_id} is not in the mesh")
        if not self._registry._tells_activity(node_id):
            raise UsageError(f"node {node_id} runs an earlier version of zmesh, which does not report its activity")
        try:
            async with asyncio.timeout(timeout_s):
                report = await self._questions.ask(self._link_to(node_id), AskActivity)
        except TimeoutError:
            raise RequestTimeout(f"node {node_id} did not answer within {timeout_s:g} s") from None
        return NodeActivity(
            node_id=node_id, statistics=read_report(report), sent_to=report.sent_to, agents=report.agents
        )

    def _asked(self, outbox: Outbox, note: AskActivity) -> None:
        numbers: dict[str, int] = {}
        durations: dict[str, tuple[int, list[int]]] = {}
        for name, value in msgspec.structs.asdict(self._statistics()).items():
            if isinstance(value, Durations):
                durations[name] = round(value.total_s * MICROSECONDS), list(value.counts)
            else:
                numbers[name] = int(value)
        if outbox.closed is None:
            outbox.append_note(ActivityReport(note.ticket, numbers, durations, self._sent_to(), self._agents()))

    async def losses(self, timeout_s: float) -> list[Loss]:
        """See ``AgentNetwork.all_losses``."""
        records = [each for each in self._registry.records_up() if each.tells_activity and not each.client]
        others = [each.node_id for each in records if each.node_id != self._own][:MAX_REPORTED]
        told = await asyncio.gather(*(self._losses_of(node_id, timeout_s) for node_id in others))
        own = self._runtime.losses.ledger.losses()[-MAX_REPORTED:]
        return sorted((loss for losses in (own, *told) for loss in losses), key=lambda loss: loss.when_ms)

    async def _losses_of(self, node_id: str, timeout_s: float) -> list[Loss]:
        try:
            async with asyncio.timeout(timeout_s):
                report = await self._loss_questions.ask(self._link_to(node_id), AskLosses)
        except (TimeoutError, NetworkError):
            return []
        known = frozenset(LossCause)  # a later version may have more causes
        losses = [each for each in reversed(report.losses) if each.cause in known]
        return [Loss(LossCause(each.cause), *astuple(each)[1:]) for each in losses]

    def _asked_for_losses(self, outbox: Outbox, note: AskLosses) -> None:
        told: list[ReportedLoss] = []
        if self._runtime.access.may(outbox.origin.node_id, Act.ADMINISTER):
            room = REPORT_BYTES
            for loss in reversed(self._runtime.losses.ledger.losses()[-MAX_REPORTED:]):
                each = ReportedLoss(*astuple(loss))
                room -= len(msgspec.msgpack.encode(each))
                if room < 0:
                    break
                told.append(each)
        if outbox.closed is None:
            outbox.append_note(LossReport(note.ticket, told))

    def _sent_to(self) -> dict[str, int]:
        busiest = nlargest(MAX_REPORTED, self._links.all(), key=lambda link: link.next_record)
        return {link.node_id: link.next_record - 1 for link in busiest}

    def _agents(self) -> dict[int, tuple[int, int]]:
        busiest = nlargest(MAX_REPORTED, self._mailboxes.items(), key=lambda each: each[1].delivered)
        return {agent_id: (mailbox.delivered, mailbox.queued + mailbox.running) for agent_id, mailbox in busiest}


def read_report(report: ActivityReport) -> Statistics:
    """Decode a node's statistics. The node may have another version. Raises ``ProtocolViolation``."""
    durations = {
        name: {"total_s": total / MICROSECONDS, "counts": counts} for name, (total, counts) in report.durations.items()
    }
    try:
        return msgspec.convert(report.numbers | durations, Statistics, strict=False)
    except msgspec.ValidationError as error:
        raise ProtocolViolation("malformed_note", str(error)) from None
