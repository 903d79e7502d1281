"""``HandshakeClient``: introduces this node to others, and decides which of them to admit.

In a *handshake*, this node sends its certificate and addresses. The peer answers with a ``Welcome`` that has its own,
or with a ``Rejection``. One such attempt is a *dial*, and is identified by a number. The decisions on when to dial are
made, without I/O, in ``zmesh/registry/protocol/handshake.py``.

Even with a valid certificate, a node is refused if its version differs or its name conflicts. Each case has a code:

- "version": the node runs another version of zmesh.
- "self": the node has dialled its own address.
- "copied_machine": either node is a copy of the other's machine, or waits for a copy of its own.
- "duplicate_name": another running node has the name.
- "superseded": the mesh knows a higher *incarnation* of the name. That number grows with each start of a node.

A *seed* is an address that the user has given. *Rulings* are the CA's signed decisions, such as revocations.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from zmesh.base.bounded import BoundedTable
from zmesh.base.config import endpoint_of, timeout_scale_of
from zmesh.base.incidents import MAX_SOURCES, IncidentKind
from zmesh.base.model import now_ms
from zmesh.base.records import Contact, addresses_of
from zmesh.base.version import PROTOCOL_VERSION
from zmesh.errors import ProtocolViolation
from zmesh.node.control.context import ControlContext
from zmesh.node.control.copies import CopyGuard
from zmesh.node.control.handshake.sockets import DialFailure, HandshakeSockets
from zmesh.node.control.handshake.versions import VersionMismatches
from zmesh.node.control.membership import MembershipDriver
from zmesh.registry.discovery.addresses import is_loopback
from zmesh.registry.protocol.codec import decode_answer
from zmesh.registry.protocol.handshake import (
    COPIED_MACHINE,
    OWN_ADDRESS,
    AdmissionDelay,
    CloseDial,
    DialEffect,
    DialFailed,
    Dialler,
    DialSucceeded,
    HandshakeMessage,
    HandshakeRequest,
    OpenDial,
    Rejection,
    SeedUnanswered,
    Welcome,
)
from zmesh.security.crypto.certificates import VerifiedCertificate
from zmesh.security.protocol.chains import CertificateRefused
from zmesh.transport.interfaces import ControlAddress
from zmesh.transport.relay.thread import RelayThread, relayed_address, shown_address

_Address = tuple[str, int]

LOOPBACK = "127.0.0.1"
# After this many hang-ups in one dial, the address is reported as belonging to another mesh. Fewer hang-ups may come
# from a node that has just stopped.
HANG_UPS_BEFORE_REPORT = 3
_REFUSAL_REASONS = {
    "duplicate_name": "a running node of the mesh already has this name: choose another",
    "superseded": (
        "a more recently started node with this name is in the mesh. If it is still running, rename one of the two. "
        "If it has just stopped, this node retries automatically, and is admitted once the mesh notices"
    ),
}
# This replaces the reason for "superseded" if the node with the higher incarnation is no longer running.
LATER_START_REASON = (
    "the mesh has a record of a later start of this node, so the clock may have been set back, or the key directory "
    "restored. The node corrects this and retries automatically"
)
# At most this many addresses are redialled after this node has raised its incarnation.
MAX_ASKED_AGAIN = 64


class HandshakeClient:
    """Performs this node's handshakes with other nodes. Only the control thread may use it.

    The ``Dialler`` decides which addresses to dial and when, and ``HandshakeSockets`` connects to them. This class
    verifies each answer, and passes the node and the route at which it answered to the ``MembershipDriver``. It also
    decides about the requests that the ``HandshakeServer`` has verified (``accept``).

    A machine that was offline may have missed revocations. So an ``AdmissionDelay`` holds back its first admissions,
    which gives other nodes time to send their rulings.
    """

    def __init__(
        self,
        context: ControlContext,
        membership: MembershipDriver,
        *,
        relays: RelayThread,
        copies: CopyGuard,
        welcomed: Callable[[Welcome], None],
        find_direct_path: Callable[[Contact], None],
        is_informed: bool = True,
    ) -> None:
        """Create a client that has no dials yet.

        ``is_informed`` means that this machine knows all revocations, because it was not offline.

        ``find_direct_path`` searches a direct path to a node that is dialled through its relays. ``welcomed`` is called
        with each welcome that this node accepts.
        """
        self._relays = relays
        self._copies = copies
        self._welcomed = welcomed
        self._find_direct_path = find_direct_path
        self._admission_delay = AdmissionDelay(context.clock(), is_informed=is_informed)
        # These welcomes wait for the admission delay, because their senders may have been revoked.
        self._held_welcomes: list[tuple[int, _Address, Welcome]] = []
        self._mesh_id = context.identity.mesh_id
        self._verifier = context.verifier
        self._membership = membership
        self._membership_protocol = membership.machine
        # The allow list has the admitted nodes, which may connect to this one.
        self.allowed = context.allowed
        self._incidents = context.incidents
        self._clock = context.clock
        self.mismatches = VersionMismatches(context.identity.node_id, context.incidents, context.clock)
        timings = context.timings
        self._dialler = Dialler(
            timings.redial_interval_s, timings.redial_interval_max_s, context.random, timeout_scale_of(timings)
        )
        self._sockets = HandshakeSockets(
            context, self.request, self._on_answer, self._on_connection_failure, self._on_unresolved
        )
        # This counts, for each dial, how often the peer has closed the connection.
        self._hang_ups: dict[int, int] = {}
        # These addresses have just been reported as belonging to another mesh, or to another version.
        self._just_reported: BoundedTable[str, None] = BoundedTable(MAX_SOURCES)
        # The nodes at these addresses have refused this node's incarnation.
        self._to_ask_again: dict[_Address, None] = {}
        # These seeds accepted a connection, but did not answer. The set is immutable, because other threads read it.
        self.stalled_seeds = frozenset[str]()
        # This counts successful handshakes, in both directions.
        self.completed = 0

    @property
    def opened(self) -> int:
        """The number of connections opened so far."""
        return self._sockets.opened

    def answering(self) -> set[str]:
        """Return the addresses at which a handshake is in progress and not overdue. This method is thread-safe."""
        return self._sockets.answering(self._dialler.is_overdue)

    def is_answering(self, node_id: str) -> bool:
        """Whether a dial to this node is connected, so that an answer may still come."""
        return not set(self._dialler.dials_to(node_id)).isdisjoint(self._sockets.connected())

    # -- dialling ------------------------------------------------------------------------------------------------------

    def introduce(self, contact: Contact) -> None:
        """Connect to this node at all its addresses, or through all its relays."""
        addresses = addresses_of(contact)
        relays = contact.via
        if contact.machine and contact.machine == self._membership.record.machine:
            addresses.insert(0, (LOOPBACK, contact.introduction_port))
        elif relays:
            addresses = [relayed_address(contact, via) for via in relays]
            self._find_direct_path(contact)
            paths = [(host, port, self._relays.path_to(host)) for host, port in addresses]
            self._membership.try_relays(contact, paths)
        self._perform(self._dialler.dial_node(self._clock(), contact, addresses))

    def reset(self) -> None:
        """Restart all dials, because this node's network has changed."""
        self._perform(self._dialler.reset(self._clock()))

    def dial(self, host: str, port: int, *, persistent: bool) -> None:
        """Connect to this address. With ``persistent``, retry until a node answers, and again once it is gone."""
        self._perform(self._dialler.dial_address(self._clock(), host, port, persistent=persistent))

    def dial_any(self, addresses: Sequence[_Address], *, persistent: bool) -> None:
        """Connect to all these addresses, which are alternatives."""
        for host, port in addresses:
            self.dial(host, port, persistent=persistent)
        if persistent:
            self._dialler.group(addresses)

    def forget(self, host: str, port: int) -> None:
        """Stop connecting to this address."""
        self._perform(self._dialler.forget_address(self._clock(), host, port))

    def lost(self, contact: Contact) -> None:
        """Handle the death or departure of a member."""
        self._perform(self._dialler.lost(self._clock(), contact.node_id, addresses_of(contact)))

    def close(self) -> None:
        """Close all dials."""
        self._sockets.close_all()

    # -- this node's request -------------------------------------------------------------------------------------------

    def ask_again(self) -> None:
        """Repeat the refused handshakes, because this node has a greater incarnation now."""
        addresses = self._to_ask_again
        self._to_ask_again = {}
        for host, port in addresses:
            self.dial(host, port, persistent=False)

    def request(self) -> HandshakeRequest:
        """The message with which this node introduces itself."""
        members = self._membership
        return HandshakeRequest(
            (PROTOCOL_VERSION,),
            self._mesh_id,
            members.record.certificate,
            members.own_contact,
            members.rulings.digest,
            home=self._copies.claim(),
        )

    # -- answers -------------------------------------------------------------------------------------------------------

    def _on_answer(self, dial: int, address: _Address, frame: bytes) -> None:
        if not self._dialler.is_open(dial):
            return
        try:
            answer = decode_answer(frame)
        except ProtocolViolation as violation:
            self._report_and_end_dial(dial, address, IncidentKind(violation.reason), str(violation))
            return
        if not isinstance(answer, Welcome | Rejection):
            self._report_and_end_dial(dial, address, IncidentKind.MALFORMED_FRAME, "it is not a handshake reply")
            return
        if answer.rulings:
            self._membership.learn_rulings(answer.rulings)
        if not self._copies.handle_answer(answer.home, answer.namesake):
            self._on_copy(dial, address, is_copy=answer.home is not None)
        elif isinstance(answer, Welcome):
            self._on_welcome(dial, address, answer)
        else:
            self._on_rejection(dial, address, answer)

    def _on_rejection(self, dial: int, address: _Address, answer: Rejection) -> None:
        if answer.code == COPIED_MACHINE:
            # The other node may wait for long, so no code is passed, and a seed is redialled with backoff.
            self._report_and_end_dial(dial, address, IncidentKind.REFUSED_BY_PEER, answer.detail)
        elif answer.code == "self":
            self._end_dial(dial, OWN_ADDRESS, code="self")
        elif answer.code == "superseded":
            self._on_own_incarnation_refused(dial, address, answer)
        elif answer.code == "version":
            self._on_own_version_refused(dial, address, answer)
        else:
            revoked = self._revoked_machine(answer.code, self._membership_protocol.own.certificate)
            self._report_and_end_dial(dial, address, IncidentKind.REFUSED_BY_PEER, answer.detail, answer.code, revoked)

    def _on_welcome(self, dial: int, address: _Address, welcome: Welcome) -> None:
        """Verify the node that has accepted this node's handshake. Then admit it, refuse it, or hold its welcome."""
        contact = welcome.contact
        try:
            verified = self._verifier.verify(welcome.certificate, now_ms())
            self.allowed.refuse_key_of_other_machine(verified)
        except CertificateRefused as refusal:
            code = str(refusal.reason_code)
            revoked = self._revoked_machine(code, welcome.certificate)
            self._report_and_end_dial(dial, address, IncidentKind.REFUSED_CERTIFICATE, str(refusal), code, revoked)
            return
        conflict = self._membership_protocol.refuses(contact)
        if verified.name != contact.node_id:
            reason = f"the certificate is for {verified.name}, not {contact.node_id}"
            self._report_and_end_dial(dial, address, IncidentKind.REFUSED_CERTIFICATE, reason)
            return
        self.mismatches.resolve(contact, [shown_address(*address)])
        # A welcome brings all rulings that this node lacked.
        self._mark_rulings_known(contact.node_id)

        if conflict:
            self._on_name_conflict(dial, address, contact, conflict)
        elif self._admission_delay.must_wait(self._clock(), contact.node_id):
            self._held_welcomes.append((dial, address, welcome))
        else:
            self._accept_welcome(dial, address, welcome, verified)

    def _accept_welcome(self, dial: int, address: _Address, welcome: Welcome, verified: VerifiedCertificate) -> None:
        """End a dial with a valid welcome. The dial still fails if it was meant for another node."""
        host, _ = address
        for effect in self._dialler.answered(self._clock(), dial, welcome.contact, host):
            if isinstance(effect, DialSucceeded):
                self._admit(welcome, verified, effect.host, effect.port)
            else:
                self._perform([effect])
        self._welcomed(welcome)

    def _admit(self, welcome: Welcome, verified: VerifiedCertificate, host: str, port: int) -> None:
        """Admit the node that has answered, with the address at which it did so as its route."""
        contact = welcome.contact
        self.stalled_seeds = frozenset()
        self.completed += 1
        # The control port is the one after the introduction port, at the address that answered (docs/spec/02).
        route = ControlAddress(host, port + 1, verified.curve_public, self._relays.path_to(host))
        self._membership.handshake_succeeded(verified, welcome.certificate, contact, route)
        # One working address is enough, so the dialler must not report the node's other addresses as unanswered seeds.
        addresses = [(name, first_port) for name, first_port in addresses_of(contact) if not is_loopback(name)]
        self._perform(self._dialler.met(self._clock(), contact.node_id, addresses))

    # -- dials that fail -----------------------------------------------------------------------------------------------

    def _on_copy(self, dial: int, address: _Address, *, is_copy: bool) -> None:
        """End a dial to a copy, or any dial of a copy that waits. ``CopyGuard`` has reported the cause."""
        self._just_reported.put(shown_address(*address), None)
        # A seed may be the only way to the copy, as through a forwarded port, so it is redialled without backoff.
        self._end_dial(dial, "this machine was copied", code=COPIED_MACHINE if is_copy else "")

    def _on_own_version_refused(self, dial: int, address: _Address, answer: Rejection) -> None:
        where = shown_address(*address)
        reason = self.mismatches.was_refused(where, answer.node_id, answer.version)
        self._just_reported.put(where, None)
        self._end_dial(dial, reason, code=answer.code)

    def _on_own_incarnation_refused(self, dial: int, address: _Address, answer: Rejection) -> None:
        """Handle a peer that knows a higher incarnation of this node's name.

        If that incarnation has ended, this node takes a greater one. Otherwise another node with our name is running.
        """
        ended_incarnation = answer.incarnation  # It is 0 while the other node is a member.
        if ended_incarnation and self._membership.try_incarnation_above(ended_incarnation):
            if len(self._to_ask_again) < MAX_ASKED_AGAIN:
                self._to_ask_again[address] = None
            # ``ask_again`` redials with the new incarnation.
            self._end_dial(dial, answer.detail, code="renumbered")
        else:
            # The other node may have ended just now, so the dialler treats this refusal as transient.
            self._report_and_end_dial(dial, address, IncidentKind.REFUSED_BY_PEER, answer.detail, answer.code)

    def _on_name_conflict(self, dial: int, address: _Address, contact: Contact, conflict: str) -> None:
        """End a dial whose peer has a conflicting name. The first two cases are harmless, and cause no incident."""
        if conflict == "self":
            self._end_dial(dial, OWN_ADDRESS, code="self")
        elif conflict == "superseded" and self._has_exited(contact):
            self._end_dial(dial, f"{contact.node_id} has left the mesh")
        else:
            reason = f"{contact.node_id}: {_REFUSAL_REASONS[conflict]}"
            self._report_and_end_dial(dial, address, IncidentKind(conflict), reason, conflict)

    def _has_exited(self, peer: Contact) -> bool:
        """Whether the process has exited since it sent its welcome, which is not worth an incident.

        Either its ``Left`` has overtaken the welcome, or it ran on this machine, where a name has one holder at a time.
        """
        has_left = self._membership_protocol.ended_in(peer) == peer.incarnation
        return has_left or (bool(peer.machine) and peer.machine == self._membership.record.machine)

    def _revoked_machine(self, code: str, certificate: bytes) -> str:
        """The machine whose revocation has caused a certificate's refusal with this code, or ""."""
        return self._verifier.revoked_machine_of(certificate) if code == "revoked" else ""

    def _report_and_end_dial(
        self, dial: int, address: _Address, kind: IncidentKind, reason: str, code: str = "", revoked: str = ""
    ) -> None:
        """Report a failed handshake, and end its dial with ``code``."""
        where = shown_address(*address)
        self._incidents.report(
            kind, source=where, reason=f"the handshake with {where} failed: {reason}", revoked=revoked
        )
        self._end_dial(dial, reason, code=code, revoked=revoked)

    def _end_dial(self, dial: int, reason: str, *, code: str = "", revoked: str = "") -> None:
        """End a dial that has failed. The code matters only if the address is a seed:

        - After "self", the seed is dropped.
        - After one of the dialler's ``TRANSIENT_REFUSALS``, the seed is dialled until it accepts, without backoff.
        - Any other code, or none, is an ordinary failure.
        """
        self._perform(self._dialler.rejected(self._clock(), dial, code, reason), revoked)

    def _on_unresolved(self, dial: int, reason: str) -> None:
        self._end_dial(dial, reason, code="unreachable")

    def _on_connection_failure(self, dial: int, address: _Address, failure: DialFailure) -> None:
        """Note why a connection has failed. The dial stays open, because ZeroMQ may still connect."""
        host, _ = address
        if self._relays.path_to(host).relay:
            # The relay has lost its connection to the node.
            return
        if failure is DialFailure.HUNG_UP:
            self._hang_ups[dial] = self._hang_ups.get(dial, 0) + 1
            if self._hang_ups[dial] >= HANG_UPS_BEFORE_REPORT:
                where = endpoint_of(*address)
                failure = DialFailure.FOREIGN
                self._just_reported.put(where, None)
                reason = f"cannot join at {where}: {failure.value}"
                self._incidents.report(IncidentKind.FOREIGN_MESH, source=where, reason=reason)
        self._dialler.explain(dial, failure.value)

    # -- the requests of other nodes -----------------------------------------------------------------------------------

    def accept(self, verified: VerifiedCertificate, request: HandshakeRequest) -> HandshakeMessage | None:
        """Answer a node that introduces itself with a valid certificate. None means to ask again in a moment."""
        contact = request.contact
        (version,) = request.version
        if version != PROTOCOL_VERSION:
            reason = self.mismatches.refuse(contact, version)
            return Rejection("version", reason, version=PROTOCOL_VERSION, node_id=self._membership.record.node_id)
        self.mismatches.resolve(contact)
        verdict = self._copies.handle_request(contact, request.home)
        if verdict.refusal:
            return Rejection(COPIED_MACHINE, verdict.refusal, home=verdict.answer)
        answer = self._accept_name(verified, request)
        if answer is None:
            return None
        return replace(answer, home=verdict.answer, namesake=self._membership_protocol.state.namesake_of(contact))

    def _accept_name(self, verified: VerifiedCertificate, request: HandshakeRequest) -> Welcome | Rejection | None:
        """Admit a node, unless its name conflicts, or it must wait for the admission delay."""
        contact = request.contact
        conflict = self._membership_protocol.refuses(contact)
        if conflict == "self":
            return Rejection("self", "that is this node's own address")
        if conflict:
            return self._reject_request(contact, conflict)
        peer_digest = request.rulings
        if peer_digest == self._membership.rulings.digest:
            self._mark_rulings_known(contact.node_id)
        if self._admission_delay.must_wait(self._clock(), contact.node_id):
            return None
        self.allowed.admit(verified, request.certificate)
        self.completed += 1
        self._membership.handshake_received(contact)
        return Welcome(self._membership.record.certificate, self._membership.own_contact)

    def _reject_request(self, contact: Contact, conflict: str) -> Rejection:
        """Report a node whose name conflicts, and return the answer to its request."""
        # If a higher incarnation has ended, the answer names it, so that the node can choose one above it.
        ended_incarnation = self._membership_protocol.ended_in(contact) if conflict == "superseded" else 0
        if ended_incarnation:
            who = f"node {contact.node_id}"
            why = LATER_START_REASON
        else:
            who = f"a second node named {contact.node_id}"
            why = _REFUSAL_REASONS[conflict]
        self._incidents.report(IncidentKind(conflict), source=contact.node_id, reason=f"{who} was refused: {why}")
        return Rejection(conflict, why, ended_incarnation)

    # -- time, and the admission delay ---------------------------------------------------------------------------------

    def next_deadline(self) -> float | None:
        """When ``handle_timeout`` is due, by this object's clock."""
        return self._admission_delay.until if self._held_welcomes else self._dialler.next_deadline()

    def handle_timeout(self) -> None:
        self._retry_held()
        connected = self._sockets.connected()
        for dial in connected:
            self._dialler.explain(dial, DialFailure.SILENT.value)
        self._perform(self._dialler.handle_timeout(self._clock(), connected))

    def _mark_rulings_known(self, node_id: str) -> None:
        """Record that this node has all rulings that the other node has."""
        should_retry = self._admission_delay.add_rulings_from(self._clock(), node_id)
        if should_retry:
            self._retry_held()

    def _retry_held(self) -> None:
        held = self._held_welcomes
        self._held_welcomes = []
        for dial, address, welcome in held:
            if self._dialler.is_open(dial):
                self._on_welcome(dial, address, welcome)

    # -- effects -------------------------------------------------------------------------------------------------------

    def _perform(self, effects: list[DialEffect], revoked: str = "") -> None:
        """Carry out the dialler's effects. ``DialSucceeded`` occurs only in ``_accept_welcome``, which handles it.

        If the effects follow from a refusal, ``revoked`` may name the machine whose revocation has caused that.
        """
        for effect in effects:
            match effect:
                case OpenDial(dial, host, port):
                    self._sockets.open(dial, host, port, self._relays.path_to(host))
                case CloseDial(dial):
                    self._hang_ups.pop(dial, None)
                    self._sockets.close(dial)
                case DialFailed(node_id, reason):
                    self._membership.handshake_failed(node_id, reason)
                case SeedUnanswered(host, port, reason):
                    self._report_unanswered_seed(host, port, reason, revoked)

    def _report_unanswered_seed(self, host: str, port: int, reason: str, revoked: str) -> None:
        where = endpoint_of(host, port)
        self.stalled_seeds -= {where}
        if reason == DialFailure.SILENT.value:
            self.stalled_seeds |= {where}
        if where in self._just_reported:
            # Do not report the same address a second time.
            del self._just_reported[where]
        else:
            reason = f"{where}: {reason}; retrying"
            self._incidents.report(IncidentKind.SEED_UNANSWERED, source=where, reason=reason, revoked=revoked)
