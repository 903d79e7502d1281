"""Carries out the decisions of ``PathSearch``, and reports the members to which this node has no path.

This runs on the control thread. See docs/design/21-relays.md.

``PathSearch`` is a state machine that starts when a member seems unreachable. In each round, it checks the member's
direct addresses, tries its relays, and sends it a report through a third node, until one path works.

Two fields of a member's ``NodeRecord`` matter here. ``via`` lists the relays through which the member can be reached.
``offers_relay`` is true if the member relays for others.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from functools import partial
from typing import Final

from msgspec import Struct

from zmesh.base.config import PORTS_PER_NODE
from zmesh.base.incidents import IncidentKind
from zmesh.base.model import now_ms
from zmesh.base.process.open_files import is_near_file_limit
from zmesh.base.records import Contact, NodeRecord, addresses_of, contact_of
from zmesh.node.control.context import ControlContext
from zmesh.node.control.dial_probes import DialResult, DirectChecks
from zmesh.node.control.handshake.client import HandshakeClient
from zmesh.node.control.membership import MembershipDriver
from zmesh.node.control.nat_traversal import SILENT_S, NatTraversal
from zmesh.node.control.routes import CONTROL_PORT_OFFSET
from zmesh.registry.protocol.handshake import MAX_DETAIL, MAX_HINTS, DialBack, PathReport
from zmesh.registry.protocol.path_search import (
    MAX_SEARCHES,
    CheckPath,
    OfferPath,
    PathEffect,
    PathSearch,
    Redial,
    SendReport,
    Symptom,
)

# A peer that cannot reach this node keeps reporting the fault through other nodes. Each report is valid for this long.
COMPLAINT_S: Final = 30.0
# A peer that has sent something within this time is assumed to have a working path to this node.
HEARD_MS: Final = 5000
# A check that was skipped or inconclusive has this result, like one that succeeded.
NO_FAILURE: Final = ""


class _Complaint(Struct, frozen=True):
    """A member's report that it has had no path to this node for a while."""

    failure: str
    at_ms: int


class PathRepair:
    """Finds a relayed path when two nodes cannot dial each other.

    Three nodes take part, and this class implements the role of each. The *caller* has failed to connect to the
    *target*. The caller sends a ``PathReport`` to an *intermediary*, which forwards the report to the target. The
    target then chooses a relay.

    For example, A and B are behind different NATs, and both can dial C. A fails to dial B, and sends C a report that
    lists the relays which A can reach, C first. C forwards it to B. B takes C as its relay, and announces that in its
    record. When the record arrives, A dials B again, now through C.

    ``NatTraversal`` handles the simpler case, in which dialling works in one direction.
    """

    def __init__(
        self,
        context: ControlContext,
        membership: MembershipDriver,
        handshakes: HandshakeClient,
        checks: DirectChecks,
        nat_traversal: NatTraversal,
    ) -> None:
        self._membership = membership
        self._handshakes = handshakes
        self._checks = checks
        self._nat_traversal = nat_traversal
        self._links = context.links
        self._incidents = context.incidents
        self._clock = context.clock
        self._lateness = context.lateness
        self._timeout_scale = context.settings.timeout_scale
        self._search = PathSearch(self, self._timeout_scale)
        self._complaints: dict[str, _Complaint] = {}
        # These are the relays seen at the last check, as (node id, incarnation), so that a new relay can be detected.
        # They are tracked only while a member is unreachable.
        self._known_relays: set[tuple[str, int]] | None = None

    # -- as the caller -------------------------------------------------------------------------------------------------

    def suspect(self, node_id: str, symptom: Symptom) -> None:
        """Start searching for a new path to a member that seems unreachable.

        Members on this machine are skipped. The search needs a third node, to forward a ``PathReport`` to the member.
        """
        contact = self.member(node_id)
        own = self._membership.record
        if contact is not None and contact.machine != own.machine and len(self._membership.view) > 2:
            self._search.suspect(self._clock(), contact, symptom)

    def has_direct_path(self, contact: Contact) -> bool:
        """Whether this node has a healthy connection to one of the member's current addresses."""
        node_id = contact.node_id
        route = self._links.connected_route(node_id)
        # A contact lists introduction ports, whereas a route has the control port.
        if route is None or (route.host, route.port - CONTROL_PORT_OFFSET) not in addresses_of(contact):
            return False
        return not (self._search.is_failing(node_id) or node_id in self._membership.machine.suspects())

    def answered(self, node_id: str) -> None:
        """Tell ``PathSearch`` that the node has answered a handshake."""
        route = self._links.route_of(node_id)
        if route is not None:
            self._search.answered(self._clock(), node_id, is_relayed=bool(route.path.relay))

    def record_received(self, record: NodeRecord) -> None:
        """Retry an unreachable member when its ``NodeRecord`` arrives, because the record may list new relays."""
        if self._search.is_failing(record.node_id):
            self._membership.find(record.node_id)

    def member_ended(self, node_id: str) -> None:
        self._search.forget(node_id)

    def next_deadline(self) -> float | None:
        return self._search.next_deadline()

    def handle_timeout(self) -> None:
        due = self._search.next_deadline()
        if due is not None and due <= self._clock():
            self.perform(self._search.handle_timeout(self._clock()))

    def perform(self, effects: list[PathEffect]) -> None:
        for effect in effects:
            match effect:
                case CheckPath(contact, timeout_s):
                    self._start_check(contact, timeout_s)
                case Redial(contact):
                    # ``find`` asks for any route, whereas ``find_again`` looks for another than the present one.
                    self._membership.find_again(contact.node_id)
                case SendReport():
                    self._send_report(effect)
                case OfferPath(contact):
                    self._offer_path(contact)

    def _start_check(self, contact: Contact, timeout_s: float) -> None:
        """Check a member's direct addresses, unless this thread is overloaded or too many checks are running."""
        done = partial(self._checked, contact)
        has_started = not self._lateness.defers("check") and self._checks.join(contact, timeout_s, done)
        if not has_started:
            self.perform(self._search.checked(self._clock(), contact.node_id, NO_FAILURE))

    def _checked(self, contact: Contact, result: DialResult) -> None:
        """Pass the result of checking a member's direct addresses to ``PathSearch``."""
        node_id = contact.node_id
        route = self._links.route_of(node_id)
        if result.address is not None:
            host, _ = result.address
            if route is None or route.host != host:
                # The member answered at an address that no current route uses, so search for a new route.
                self._membership.find_again(node_id)
        # A busy member, or a lack of file descriptors on this node, says nothing about the path.
        is_uncertain = result.may_be_busy or (result.address is None and is_near_file_limit())
        failure = NO_FAILURE if is_uncertain else result.failure
        self.perform(self._search.checked(self._clock(), node_id, failure))

    def _relays(self, target: str, preferred: Contact | None = None) -> tuple[Contact, ...]:
        """Return relays for a path to ``target``, the best first. ``preferred`` leads the list if it is usable."""
        ranked = self.intermediaries(target)
        offering = {record.node_id for record in self._membership.records() if record.offers_relay}
        usable: dict[str, Contact] = {}
        for contact in itertools.chain([preferred] if preferred else [], ranked):
            is_relayed = contact.node_id in self._links.relayed
            if contact.node_id in offering and not (is_relayed or self._search.is_failing(contact.node_id)):
                usable[contact.node_id] = contact
        return tuple(usable.values())[:MAX_HINTS]

    def _send_report(self, effect: SendReport) -> None:
        own = self._membership.record
        relays = self._relays(effect.target, effect.intermediary)
        # The report has the answer that the target would get if it asked this node to dial it back: the failure, and
        # the relays that this node can reach.
        answer = DialBack(effect.failure[:MAX_DETAIL], relays, own.offers_relay)
        report = PathReport(contact_of(own), effect.target, answer, effect.is_lasting)
        self._nat_traversal.send_report(effect.intermediary, report)

    def _offer_path(self, contact: Contact) -> None:
        """Get a relay for this node, on the assumption that a silent member cannot dial it either.

        Through the relay, the member can reach this node, and learn of the failure by asking to be dialled back, even
        if no ``PathReport`` arrives.
        """
        is_known = self._membership.record_of(contact.node_id) is not None
        is_heard = self._membership.heard_ms.get(contact.node_id, 0) > now_ms() - HEARD_MS
        if is_known and not is_heard:
            self._nat_traversal.presume_undialled(contact, self._relays(contact.node_id))

    # -- as the intermediary, and as the target ------------------------------------------------------------------------

    def report_received(self, sender: Contact, report: PathReport) -> None:
        """Handle a report of a broken path, as its target or as the intermediary."""
        if report.target == self._membership.record.node_id:
            self._act_on_report(report)
        else:
            self._forward_report(sender, report)

    def _forward_report(self, sender: Contact, report: PathReport) -> None:
        target = self.member(report.target)
        is_from_author = report.caller.node_id == sender.node_id
        if target is not None and is_from_author:
            self._nat_traversal.send_report(target, report)

    def _act_on_report(self, report: PathReport) -> None:
        caller = report.caller.node_id
        if caller == self._membership.record.node_id or not report.answer.failure:
            return
        self._nat_traversal.report_received(report)
        # Check the path in the other direction too, because replies need it.
        if caller not in self._links.relayed:
            self.suspect(caller, Symptom.REPORTED)
        if report.is_lasting and (caller in self._complaints or len(self._complaints) < MAX_SEARCHES):
            self._complaints[caller] = _Complaint(report.answer.failure, now_ms())

    # -- what ``PathSearch`` asks about members: its protocol ``Connectivity`` -----------------------------------------

    def member(self, node_id: str) -> Contact | None:
        alive = self._membership.view.members.get(node_id)
        return None if alive is None else alive.contact

    def is_responding(self, node_id: str, since: float) -> bool:
        since_ms = now_ms() - round(1000 * (self._clock() - since))
        is_heard = self._membership.heard_ms.get(node_id, 0) >= since_ms
        return is_heard and self._links.connected_route(node_id) is not None

    def is_connecting(self, node_id: str) -> bool:
        return self._handshakes.is_answering(node_id) or self._links.is_shaking_hands(node_id)

    def intermediaries(self, node_id: str) -> Sequence[Contact]:
        """Return the nodes that could forward a ``PathReport`` to ``node_id``, the best first.

        Nodes with a relayed route are left out, as long as any other one is connected and not suspected.
        """
        own = self._membership.record
        target = self.member(node_id)
        silent = set(self._membership.machine.suspects())
        target_relays = target.via if target else ()
        relays = {via.relay for via in (*own.via, *target_relays)}

        def rank(record: NodeRecord) -> tuple[bool, ...]:
            # False sorts first, so each element is a drawback, and the worst one comes first.
            return (
                record.node_id in silent,
                self._links.connected_route(record.node_id) is None,
                record.machine == own.machine,
                not record.offers_relay,
                record.node_id not in relays,
                bool(record.via),
            )

        records = [
            record
            for record in self._membership.records()
            if record.node_id not in (node_id, own.node_id) and not record.client
        ]
        direct = [record for record in records if record.node_id not in self._links.relayed]
        has_usable_direct = any(
            record.node_id not in silent and self._links.connected_route(record.node_id) for record in direct
        )
        candidates = direct if has_usable_direct else records
        return [contact_of(record) for record in sorted(candidates, key=rank)]

    # -- the incident --------------------------------------------------------------------------------------------------

    def reconcile(self) -> None:
        """Check the paths to silent neighbours, and update the ``NO_PATH`` incidents."""
        machine = self._membership.machine
        for contact in machine.silent_for(SILENT_S * self._timeout_scale + machine.interval_s):
            self.suspect(contact.node_id, Symptom.SILENT)
        self._try_new_relays()
        self._drop_outdated_complaints()

        # A path can fail in either direction. If both do, the incident describes this node's own failure.
        reasons = {
            node_id: self._explain_complaint(node_id, complaint.failure)
            for node_id, complaint in self._complaints.items()
        }
        for contact, failure in self._search.unreachable():
            reasons[contact.node_id] = self._explain(contact, failure)
        # Do not report ``NO_PATH`` for a node that already has a more specific incident.
        if reasons:
            for kind in (IncidentKind.ONE_SIDED, IncidentKind.NOT_DIALLED):
                for node_id in self._incidents.sources(kind):
                    reasons.pop(node_id, None)
        for node_id in self._incidents.sources(IncidentKind.NO_PATH):
            if node_id not in reasons:
                self._incidents.end(IncidentKind.NO_PATH, source=node_id)
        for node_id, reason in reasons.items():
            symptom = f"connections between this node and {node_id} are failing"
            self._incidents.begin(IncidentKind.NO_PATH, source=node_id, reason=reason, symptom=symptom)

    def _try_new_relays(self) -> None:
        """Retry unreachable members as soon as a new relay appears.

        The ``NO_PATH`` incident advises the user to start a relay, and doing so should help immediately.
        """
        if not self._search.unreachable():
            self._known_relays = None
            return
        records = self._membership.records()
        relays = {(record.node_id, record.incarnation) for record in records if record.offers_relay}
        if self._known_relays is not None and not relays <= self._known_relays:
            self._search.relay_added(self._clock())
        self._known_relays = relays

    def _drop_outdated_complaints(self) -> None:
        for node_id, complaint in list(self._complaints.items()):
            is_heard = self._membership.heard_ms.get(node_id, 0) > complaint.at_ms
            is_old = now_ms() - complaint.at_ms > 1000 * COMPLAINT_S * self._timeout_scale
            if is_heard or is_old or self.member(node_id) is None:
                del self._complaints[node_id]

    def _explain(self, contact: Contact, failure: str) -> str:
        node_id = contact.node_id
        first_port = contact.introduction_port
        if relays := contact.via:
            cause = f"nor through its relay {relays[0].relay}: open all ten ports of the relay's machine"
        else:
            cause = "and there is no relay that both can reach: start such a node without --no-relay"
        return (
            f"{node_id} is a member of the mesh, but this node cannot connect to it ({failure}), {cause}, or make "
            f"ports {first_port} to {first_port + PORTS_PER_NODE - 1} of {node_id} reachable"
        )

    def _explain_complaint(self, node_id: str, failure: str) -> str:
        first_port = self._membership.record.introduction_port
        return (
            f"{node_id} reports that it cannot connect to this node ({failure}), not even through a relay: start a "
            f"node that both can reach without --no-relay, or make ports {first_port} to "
            f"{first_port + PORTS_PER_NODE - 1} of this machine reachable"
        )
