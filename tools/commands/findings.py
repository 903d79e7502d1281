"""The findings of ``zmesh doctor``: how they are printed, summarized, and derived from incidents.

An *incident* is a fault or refusal that a node has recorded, and a *problem* is an incident that still lasts.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from typing import TYPE_CHECKING, Final

from msgspec import Struct

import zmesh
from zmesh.base.incidents import revoked_machine_in
from zmesh.tools.framework.console import Report
from zmesh.tools.framework.output import MAX_LISTED, clock_time, summarized

if TYPE_CHECKING:
    from zmesh import Incident
    from zmesh.frontend.health import Concern

# A list of more than ``MAX_LISTED`` nodes is cut to this many names.
NAMED_NODES: Final = 8
# A summary quotes this many of the findings that it merges.
EXAMPLES: Final = 3

# These are the values of ``Finding.is_well``. Only a fault makes the command fail.
OK: Final = True
FAULT: Final = False
INCONCLUSIVE: Final = None


class Finding(Struct, frozen=True):
    """The result of one check."""

    # The verdict is ``OK``, ``FAULT`` or ``INCONCLUSIVE``.
    is_well: bool | None
    text: str
    advice: str = ""
    # Further observations with the same cause. They do not count as faults of their own.
    details: tuple[str, ...] = ()
    # The nodes that this finding reports as missing.
    missing: tuple[str, ...] = ()
    # The node or address that the finding concerns.
    subject: str = ""
    # The summary of a large mesh merges the findings that have the same cause.
    cause: str = ""

    def summary(self) -> str:
        return f"{self.text}: {self.advice}" if self.advice else self.text

    def report(self) -> Report:
        if self.is_well is INCONCLUSIVE:
            mark = "??"
        elif self.is_well:
            mark = "ok"
        else:
            mark = "!!"
        lines = [f"{mark}  {self.text}"]
        if self.advice:
            lines.append(f"    {self.advice}")
        lines += [f"    - {detail}" for detail in self.details]
        fields = {"ok": self.is_well, "text": self.text, "advice": self.advice or None, "details": list(self.details)}
        return Report("finding", lines, fields)


def summary_reports(findings: Sequence[Finding]) -> Iterable[Report]:
    """Show people one entry, with examples, for each cause that has many findings."""
    by_cause: dict[str | int, list[Finding]] = {}
    for number, finding in enumerate(findings):
        # A finding without a cause is keyed by its position, so that it forms a group of its own.
        by_cause.setdefault(finding.cause or number, []).append(finding)
    shown: list[Finding] = []
    for cause, alike in by_cause.items():
        if len(alike) <= EXAMPLES:
            shown += alike
            continue
        subjects = list(dict.fromkeys(finding.subject for finding in alike))
        examples = tuple(finding.text for finding in alike[:EXAMPLES])
        text = f"{cause}, {len(alike):,} times: {name_list(subjects)}"
        shown.append(Finding(alike[0].is_well, text, alike[0].advice, details=examples))
    reports = [finding.report() for finding in findings]
    if len(shown) == len(findings):
        return reports
    # People see only the merged findings, while ``--json`` still gets every report.
    return summarized(reports, [line for finding in shown for line in finding.report().lines], "doctor")


def name_list(names: Sequence[str]) -> str:
    if len(names) <= MAX_LISTED:
        return ", ".join(names)
    return f"{', '.join(names[:NAMED_NODES])} and {len(names) - NAMED_NODES:,} more"


# -- incidents ---------------------------------------------------------------------------------------------------------


def concern_finding(concern: Concern, is_well: bool | None = FAULT) -> Finding:
    """Turn a problem into a finding, or with ``INCONCLUSIVE`` something that was not checked."""
    if not concern.node_id:
        return Finding(is_well, concern.text, concern.advice)
    if not concern.since_ms:
        cause = concern.kind.replace("_", " ")
        return Finding(is_well, concern.text, concern.advice, subject=concern.node_id, cause=cause)
    text = f"{concern.node_id}, since {clock_time(concern.since_ms)}: {concern.text}"
    return Finding(is_well, text, concern.advice, subject=concern.node_id, cause=f"the problem {concern.kind}")


def incident_finding(incident: Incident) -> Finding:
    """Turn an incident into a finding. The source is named only once, even if the reason begins with it."""
    source = incident.source or "this node"
    text = f"{clock_time(incident.at_ms)}, {source}: {incident.reason.removeprefix(f'{source}: ')}"
    return Finding(FAULT, text, subject=source, cause=f"the incident {incident.kind}")


def latest_incidents(incidents: Iterable[Incident], configured: Container[str] | None = None) -> list[Incident]:
    """Select the past incidents that are worth showing: the last one of each kind and source.

    Once this node has found others, pass the user's bootstrap addresses as ``configured``. A failed search at any other
    address is then no fault, because the node may only remember that address from a program that has ended.
    """
    kinds = zmesh.IncidentKind
    failed_searches = (kinds.NOBODY_ANSWERED, kinds.NOBODY_FOUND, kinds.SEED_UNANSWERED)
    latest: dict[tuple[str, str], Incident] = {}
    for incident in incidents:
        if incident.kind == kinds.REINSTATED:
            # The machine's revocation was undone, so forget the incidents that it has caused.
            machine = incident.source
            latest = {key: earlier for key, earlier in latest.items() if revoked_machine_in(earlier) != machine}
            continue
        # A lasting fault has either ended, or is reported as a problem. AUDIT_RESTORED is no fault: it says that the
        # audit log works again.
        if incident.is_lasting or incident.kind == kinds.AUDIT_RESTORED:
            continue
        is_unneeded_address = configured is not None and incident.source not in configured
        if incident.kind in failed_searches and is_unneeded_address:
            continue
        latest[incident.kind, incident.source] = incident
    return list(latest.values())
