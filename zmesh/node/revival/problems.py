"""``SiblingProblems``: reports the stopped nodes whose files cannot be used, or whose messages cannot be delivered."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from zmesh.base.incidents import IncidentKind, IncidentLog, revoked_machine_in
from zmesh.base.model import is_worker_node
from zmesh.messaging.durable.locator import HELD, AgentLocator
from zmesh.messaging.durable.siblings.summary import JournalSummary
from zmesh.node.revival.machine_home import Revival
from zmesh.node.revival.siblings import Sibling

# Messages that have had no receiver for this long are reported.
OVERDUE_S: Final = 15.0


class SiblingProblems:
    """Keeps one ongoing incident of each kind for each stopped node that has such a problem."""

    def __init__(self, incidents: IncidentLog, locator: AgentLocator) -> None:
        self._locator = locator
        self._incidents = incidents
        self._waiting_since: dict[str, float] = {}
        self._reasons: dict[tuple[IncidentKind, str], str] = {}

    def update(self, now: float, siblings: Mapping[str, Sibling], undeliverable: Mapping[str, JournalSummary]) -> None:
        waiting = [name for name, summary in undeliverable.items() if _has_messages(name, summary)]
        self._waiting_since = {name: self._waiting_since.get(name, now) for name in waiting}
        reasons = {}
        for name, since in self._waiting_since.items():
            if now - since >= OVERDUE_S:
                what = "former worker" if is_worker_node(name) else "stopped node"
                receivers = self._describe_receivers(undeliverable[name])
                reasons[IncidentKind.MESSAGES_ELSEWHERE, name] = (
                    f"the {what} {name} has durable messages that cannot be delivered yet: start "
                    f"{receivers} 'zmesh dead-letters list --waiting --node {name}' "
                    "shows those that it has to send, and "
                    f"'zmesh dead-letters purge --waiting --node {name} --to ID' deletes them"
                )
        for name, sibling in siblings.items():
            if sibling.error:
                reasons[IncidentKind.JOURNAL_FAILED, name] = (
                    f"the mesh may lack data of the stopped node {name}, whose files are kept and will be tried again: "
                    f"{sibling.error}"
                )
        for kind, name in self._reasons:
            if (kind, name) not in reasons:
                self._incidents.end(kind, source=name)
        for (kind, name), reason in reasons.items():
            if reason != self._reasons.get((kind, name)):
                self._incidents.begin(kind, source=name, reason=reason)
        self._reasons = reasons

    def _describe_receivers(self, summary: JournalSummary) -> str:
        """Return the end of a sentence that says whom a stopped node's messages wait for."""
        # The import is deferred, because only a node with a journal, or this problem, needs it.
        from zmesh.messaging.durable.stalls import describe_receivers

        spans = [span for span in summary.outbox if span.to_agent != HELD]
        text = describe_receivers(spans, self._locator) or "their receivers"
        return text if text.endswith("?") else f"{text}."

    def forward(self, revival: Revival) -> None:
        """Report the incidents of a revived node, which has no user of its own."""
        while revival.incidents:
            incident = revival.incidents.pop(0)
            reason = f"on the stopped node {revival.name}: {incident.reason}"
            kind = IncidentKind(incident.kind)
            revoked = revoked_machine_in(incident)
            self._incidents.report(kind, source=incident.source, reason=reason, always=True, revoked=revoked)


def _has_messages(name: str, summary: JournalSummary) -> bool:
    # The inbox of a program normally waits for its next start, whereas a former worker may never return.
    return summary.has_messages if is_worker_node(name) else bool(summary.outbox)
