"""Reports a full mailbox that is not read while a sender waits for it, on the nodes of both.

Neither node can tell that alone. Only the sender's node knows that a send waits. Only the receiver's node knows whether
its agent reads, because senders get no room until the mailbox is half empty. So the sender's node keeps asking.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from math import inf
from typing import Final

from msgspec import Struct

from zmesh.base.agent_names import AgentNames, name_of
from zmesh.base.incidents import IncidentKind
from zmesh.base.model import clean
from zmesh.base.process.timers import TimerGroup
from zmesh.messaging.groups.groups import Groups
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.mailboxes.mailbox import Mailbox
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.control_codec import AskStall, StallReport, StallTarget
from zmesh.registry.registry import Registry

STALL_S: Final = 10.0
ASK_INTERVAL_S: Final = 1.0
# A mailbox counts as no longer awaited once nobody has asked about it for this long.
FORGET_AFTER_S: Final = 5.0
# A subscriber's description is cut to this length, so that the text fits into a ``StallReport``.
MAX_NAME_CHARS: Final = 300
STUCK: Final = IncidentKind.HANDLERS_STUCK


class _AwaitedMailbox(Struct):
    """A mailbox of this node that a sender waits for."""

    # This many messages have left the mailbox, and none since ``unread_since``.
    taken: int
    unread_since: float
    asked_at: float
    limit_s: float = STALL_S


class StallReports:
    """Asks about the full mailboxes that this node's senders wait for, and answers such questions about its own."""

    def __init__(
        self, plane: DataPlane, registry: Registry, groups: Groups, may_senders_wait: Callable[[], bool]
    ) -> None:
        self._may_senders_wait = may_senders_wait
        self._plane = plane
        self._nodes = registry.table.nodes
        self._groups = groups
        self._incidents = plane.runtime.incidents
        self._names = plane.runtime.agent_names
        self._timers = plane.runtime.timers
        self._awaited: dict[int, _AwaitedMailbox] = {}
        # For each wait that this node asks about, this says whether the last answer has reported a stall.
        self._waits: dict[tuple[Outbox, StallTarget], bool] = {}
        plane.dispatcher.register_control(AskStall, self._answer)
        plane.dispatcher.register_control(StallReport, self._receive_report)
        self._timers.add(self._check, spacing_s=ASK_INTERVAL_S, groups=TimerGroup.RARE)

    def _check(self, now: float) -> float:
        """Ask about each awaited mailbox, and end the reports of waits that are over. Returns when to check again."""
        waits = dict.fromkeys(self._current_waits(), False)
        for (outbox, target), is_stalled in self._waits.items():
            # A sender with a timeout comes and goes, so a stall stays reported until the agent reads.
            if is_stalled and outbox.closed is None:
                waits[outbox, target] = True
            else:
                self._incidents.end(STUCK, source=_remote_source(self._names, outbox, target))
        self._waits = waits
        for outbox, target in list(waits):
            if outbox.origin.node_id in self._nodes:
                outbox.send_optional_control(AskStall(target))

        for agent_id, awaited in list(self._awaited.items()):
            if now > awaited.asked_at + FORGET_AFTER_S:
                del self._awaited[agent_id]
                self._incidents.end(STUCK, source=_own_source(self._names, agent_id))
        if waits or self._awaited:
            return now + ASK_INTERVAL_S
        # No event says when a sender begins to wait for a mailbox that is already full.
        return self._timers.next_idle_check(now) if self._may_senders_wait() else inf

    def _current_waits(self) -> Iterator[tuple[Outbox, StallTarget]]:
        plane = self._plane
        yield from plane.dispatcher.full_mailboxes.awaited()
        # Publishers stop waiting for a stalled subscriber, unless it has chosen ``Overflow.BLOCK``.
        for node_id, group in self._groups.publisher.wait_warnings.waits(by_choice=True):
            outbox = plane.local if node_id == plane.runtime.node_id else plane.links.get(node_id)
            if outbox is not None and group is not None:
                yield outbox, group

    def _answer(self, outbox: Outbox, question: AskStall) -> None:
        target = question.target
        agent_id = self._groups.slow_consumers.slowest_blocker(target) if isinstance(target, str) else target
        reason = ""
        if agent_id is not None and agent_id in self._plane.mailboxes:
            reason = self._explain_stall(self._plane.mailboxes[agent_id])
            self._report(_own_source(self._names, agent_id), reason)
        outbox.send_optional_control(StallReport(target, reason))

    def _explain_stall(self, mailbox: Mailbox) -> str:
        """Record that a sender waits for a mailbox. Returns the text of the incident, or "" if there is no stall."""
        now = self._plane.runtime.clock()
        taken = mailbox.delivered - mailbox.queued
        awaited = self._awaited.setdefault(mailbox.agent_id, _AwaitedMailbox(taken, now, now))
        awaited.asked_at = now
        unread_s = now - awaited.unread_since
        if taken != awaited.taken:
            if unread_s > awaited.limit_s:
                # The agent is only slow. Without this backoff, each of its messages would cause a warning.
                awaited.limit_s = 2 * unread_s
            awaited.taken = taken
            awaited.unread_since = now
            return ""
        if unread_s < awaited.limit_s:
            return ""
        if mailbox.has_handler:
            remedy = "add a timeout to its handler, or let the handler send from a new task (asyncio.create_task)"
        else:
            remedy = "read from the agent in one task and send from another (asyncio.gather)"
        name = mailbox.subscriber[:MAX_NAME_CHARS] or name_of(mailbox)
        return f"the mailbox of {name} is full, and has been unread for {unread_s:.0f} s while a sender waits: {remedy}"

    def _receive_report(self, outbox: Outbox, report: StallReport) -> None:
        if (outbox, report.target) not in self._waits:
            return
        self._waits[outbox, report.target] = bool(report.reason)
        source = _remote_source(self._names, outbox, report.target)
        reason = ""
        # If the agent is on this node, ``_answer`` has reported it.
        if report.reason and outbox is not self._plane.local:
            reason = f"sending to {source} is stalled, because {clean(report.reason)}"
        self._report(source, reason)

    def _report(self, source: str, reason: str) -> None:
        """Begin an incident, or end it if there is no reason."""
        if reason:
            self._incidents.begin(STUCK, source=source, reason=reason)
        else:
            self._incidents.end(STUCK, source=source)


def _own_source(names: AgentNames, agent_id: int) -> str:
    return f"the mailbox of {names.of(agent_id)}"


def _remote_source(names: AgentNames, outbox: Outbox, target: StallTarget) -> str:
    name = f"topic {target!r}" if isinstance(target, str) else names.of(target)
    return f"{name} on node {outbox.origin.node_id}"
