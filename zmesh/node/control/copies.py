"""``CopyGuard``: acts on the copies of this machine that ``zmesh.registry.protocol.copies`` finds.

It opens no sockets, so the simulator runs it too.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from typing import Final, Protocol

from msgspec import Struct

from zmesh.base.config import endpoint_of
from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.records import AuthorityPart, Contact, MemberEvent, NodeRecord, contact_of
from zmesh.node.control.member_events import ENDS
from zmesh.registry.control_events import ControlNotice, SuspensionNotice
from zmesh.registry.protocol.copies import Copies, Copy, HomeAnswer, HomeClaim

# The copy that waits may be the original, with the only current data, so no message says which home to delete.
REMEDY: Final = (
    "Either may be the original, so decide which machine's data to keep. Stop zmesh on the other, delete its home "
    "directory, and join it with a new join string from 'zmesh invite'"
)


class GuardedPlane(Protocol):
    """What ``CopyGuard`` needs from a control plane."""

    @property
    def record(self) -> NodeRecord:
        """This node's record."""

    def notify(self, notice: ControlNotice) -> None:
        """Pass a notice on to the rest of the process."""

    def probe(self, contact: Contact) -> None:
        """Send a handshake request to a node, and pass the answer to ``CopyGuard.handle_answer``."""

    def renumber(self, above: int) -> None:
        """Take a higher incarnation than this one, unless the node has one already."""

    def withdraw(self, siblings: Container[str]) -> None:
        """Leave all members except these, and exchange no membership messages with any others."""

    def rejoin(self) -> None:
        """End ``withdraw``, and dial the mesh again."""


class CopyVerdict(Struct, frozen=True):
    """How to answer a handshake request: with this answer to its claim, and with a refusal unless that is ""."""

    answer: HomeAnswer | None = None
    refusal: str = ""


class CopyGuard:
    """Keeps all but one copy of a machine out of the mesh, and reports them.

    A copy that waits keeps only its siblings, so that its own commands and clients still reach it. To the mesh, it has
    left: it neither votes nor serves. A ``SuspensionNotice`` makes its node give up its locks and refuse writes.
    """

    def __init__(self, copies: Copies, plane: GuardedPlane, incidents: IncidentLog, clock: Callable[[], float]) -> None:
        self._copies = copies
        self._plane = plane
        self._incidents = incidents
        self._clock = clock
        # Why this node waits, or "" if it does not.
        self._suspension = ""

    # -- handshakes ----------------------------------------------------------------------------------------------------

    def claim(self) -> HomeClaim:
        """Return the claim for a handshake request."""
        return self._copies.claim(self._clock(), contact_of(self._plane.record))

    def handle_request(self, sender: Contact, claim: HomeClaim | None) -> CopyVerdict:
        """Decide about a handshake request whose certificate is valid."""
        if claim is None:
            return CopyVerdict(refusal=self._refusal_of_others())
        answer = self._copies.receive_claim(self._clock(), sender, claim, contact_of(self._plane.record))
        if answer is not None:
            self._act()
            if self._copies.is_sibling(sender.node_id, claim.place):
                return CopyVerdict(answer)
        if answer is not None or claim.older_copies():
            return CopyVerdict(answer, f"{sender.node_id} runs on one of several copies of a machine")
        return CopyVerdict(refusal=self._refusal_of_others())

    def _refusal_of_others(self) -> str:
        if not self._suspension:
            return ""
        return f"{self._plane.record.node_id} runs there on a copy of its machine, and waits for an older one. {REMEDY}"

    def handle_answer(self, answer: HomeAnswer | None, namesake: Contact | None) -> bool:
        """Process these two fields of a ``Welcome`` or ``Rejection``. Returns whether its sender may be admitted."""
        now = self._clock()
        if namesake is not None and namesake.node_id == self._plane.record.node_id:
            self._handle_namesake(namesake)
        if answer is None or not self._copies.receive_answer(now, answer):
            return not self._suspension
        self._act()
        return self._copies.is_sibling(answer.contact.node_id, answer.claim.place)

    def _handle_namesake(self, namesake: Contact) -> None:
        """Check the member that has this node's name, or reclaim the name if that member is a younger copy."""
        is_copy = any(copy.contact == namesake for copy in self._copies.known.values())
        if not is_copy:
            self.suspect(namesake)
        elif not self._suspension:
            self._plane.renumber(namesake.incarnation)

    # -- members and time ----------------------------------------------------------------------------------------------

    def suspect(self, contact: Contact) -> None:
        """Dial a node that may be a copy, or may know of one."""
        self._copies.suspect(self._clock(), contact)

    def handle_member(self, event: MemberEvent) -> None:
        """Check a member that runs under a name of this machine, or has the root CA key as this machine has."""
        record = event.record
        copies = self._copies
        machine, _, _ = record.node_id.partition("/")
        are_founders = record.authority is self._plane.record.authority is AuthorityPart.FOUNDING
        if not (are_founders or machine in copies.home.names):
            return
        if event.kind in ENDS:
            if not self._suspension:
                copies.siblings.pop(record.node_id, None)
        elif copies.is_sibling(record.node_id, record.place):
            copies.siblings.put(record.node_id, contact_of(record), as_newest=True)
        else:
            self.suspect(contact_of(record))

    def next_deadline(self) -> float | None:
        return self._copies.next_deadline()

    def handle_timeout(self) -> None:
        for contact in self._copies.handle_timeout(self._clock()):
            self._plane.probe(contact)
        self._act()

    # -- consequences --------------------------------------------------------------------------------------------------

    def _act(self) -> None:
        """Bring the problem, the suspension and the membership in line with the known copies."""
        if not self._copies.home.names:
            return
        machine = self._copies.home.names[0]
        copy = self._copies.oldest()
        must_wait = copy is not None and self._copies.waits_for(copy)
        has_changed = must_wait != bool(self._suspension)
        if copy is None or has_changed:
            self._incidents.end(IncidentKind.COPIED_MACHINE, source=machine)
        reason = ""
        if copy is not None:
            reason = _explain(machine, copy, must_wait=must_wait)
            self._incidents.begin(IncidentKind.COPIED_MACHINE, source=machine, reason=reason)
        if has_changed:
            self._suspension = reason if must_wait else ""
            self._plane.notify(SuspensionNotice(self._suspension))
        if must_wait:
            # This is repeated, because a sibling that did not wait yet may have brought members back.
            self._plane.withdraw(self._copies.siblings)
        elif has_changed:
            self._plane.rejoin()


def _explain(machine: str, copy: Copy, *, must_wait: bool) -> str:
    host = next(iter(copy.contact.hosts), "localhost")
    what = (
        f"the home directory of the machine {machine} was copied: the node {copy.contact.node_id} at "
        f"{endpoint_of(host, copy.contact.introduction_port)} has the same identity"
    )
    if must_wait:
        return f"{what}, and has run longer. Until it has gone, this one holds no locks and refuses writes. {REMEDY}"
    return f"{what}. This machine has run longer, and continues, while the other waits. {REMEDY}"
