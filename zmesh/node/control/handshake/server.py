"""``HandshakeServer``: answers handshakes, enrolments and renewals on this node's introduction port.

In a *handshake*, two nodes exchange their certificates and addresses. In an *enrolment*, a new machine redeems an
invitation for its first certificate, which only a machine with a certificate authority (CA) can issue. An answer may
carry *rulings*, the CA's signed decisions such as revocations, if the digest in the request differs from this node's.

In a request, the field ``rulings`` holds only that digest. A handshake may also carry a *question* about relays, such
as whether this node can dial the client, or will relay for it.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

import zmq
from msgspec import Struct
from msgspec.structs import replace

from zmesh.base.bounded import BoundedCache, BoundedTable
from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.records import Alive, Contact
from zmesh.errors import InvitationError, KeystoreError, ProtocolViolation
from zmesh.registry.protocol.codec import decode_handshake, encode_answer
from zmesh.registry.protocol.handshake import (
    MAX_DETAIL,
    DialBack,
    Enrol,
    HandshakeMessage,
    HandshakeRequest,
    Rejection,
    Renew,
    SealedEnrolment,
    Welcome,
)
from zmesh.security.ca.authority import Authority, NameTaken
from zmesh.security.ca.enrolment import EnrolAnswer, EnrolRequest, seal_answer
from zmesh.security.ca.inventory import has_policy, is_withdrawn
from zmesh.security.ca.name_reuse import NameReuse
from zmesh.security.crypto.certificates import Identity, VerifiedCertificate, Verifier, is_ephemeral, prove
from zmesh.security.crypto.keys import holder_of, key_names
from zmesh.security.protocol.chains import CertificateRefused
from zmesh.security.protocol.rulings import KeyNames, Standing
from zmesh.security.rulings_file import Rulings, machine_certificate
from zmesh.transport.zeromq import (
    has_input,
)

logger = logging.getLogger("zmesh.control")


# This callback returns the machine's CA, or None if it is not one. A delegation can change the result at any time.
FindAuthority = Callable[[], Authority | None]

REVOKED_KEYS: Final = "this machine's keys were revoked: it must join again with new ones"
# Requests that could not be answered yet are retried at this interval.
RETRY_WAITING_S: Final = 0.05
# The server yields the thread after this time, so that a burst of enrolments or renewals does not stop the heartbeats.
HANDLE_S: Final = 0.1
# At most this many requests wait for a retry. Further ones get no answer.
MAX_WAITING: Final = 256
# A member may renew its certificate once per interval, because each renewal blocks this thread on the disk.
RENEW_INTERVAL_S: Final = 10.0
# A repeated enrolment request gets the cached answer for this long, which is how long a machine waits for its answer.
SAME_ENROLMENT_S: Final = 15.0
# The server tracks this many ephemeral machines, to free their names as soon as they leave. Any others keep their names
# until they are forgotten.
MAX_EPHEMERAL: Final = 1024
# The times of the last renewals are forgotten when this many are stored.
MAX_RENEWED: Final = 4096


class _WaitingRequest(Struct, frozen=True):
    """A request that must wait until this node knows the revocations."""

    routing_id: bytes
    request: HandshakeRequest
    key: bytes
    source: str


class _CachedEnrolment(Struct, frozen=True):
    """The answer to an enrolment request, kept in case the request is repeated."""

    answered_at: float
    answer: EnrolAnswer


class _EphemeralMachines:
    """The ephemeral machines that have made a handshake here, so that the CA can reuse their names once they are gone.

    A name's *holder* is the hash of the keys of the machine that has the name.
    """

    def __init__(self, identity: Identity, ended_in: Callable[[Contact], int]) -> None:
        self._identity = identity
        self._ended_in = ended_in
        # Each name maps to its holder and the contact of its latest node. The most recent handshake is last.
        self._by_name: BoundedTable[str, tuple[bytes, Contact]] = BoundedTable(MAX_EPHEMERAL)

    def add(self, request: HandshakeRequest) -> None:
        machine, certificate = machine_certificate((request.contact.node_id, request.certificate))
        # ``prove`` verifies a chain and lists its keys, here the machine's first.
        _, _, keys = prove(certificate, self._identity.mesh_id, self._identity.authority_public)
        self._by_name.put(machine, (keys.public_keys[0].holder, request.contact), as_newest=True)

    def forget(self, name: str) -> None:
        self._by_name.pop(name, None)

    def has_departed(self, name: str, holder: bytes) -> bool:
        """Whether a machine has run, and is gone. One that is still starting keeps its name."""
        if name not in self._by_name:
            return False
        known_holder, contact = self._by_name[name]
        return known_holder == holder and self._ended_in(contact) >= contact.incarnation


class HandshakeServer:
    """Answers requests on the introduction port: handshakes, enrolments and renewals of certificates.

    Anybody who knows the public *gate key*, the CURVE key that all members use on this port, can connect. So nothing is
    trusted until the request's certificate or invitation has been verified. Each request stands alone, with no session.
    """

    def __init__(
        self,
        router: zmq.Socket[bytes],
        identity: Identity,
        verifier: Verifier,
        authority: FindAuthority,
        incidents: IncidentLog,
        now_ms: Callable[[], int],
        accept: Callable[[VerifiedCertificate, HandshakeRequest], HandshakeMessage | None],
        rulings: Rulings,
        members: Callable[[], Mapping[str, Alive]],
        answer_question: Callable[[HandshakeRequest, Callable[[DialBack], None]], None] | None = None,
        ended_in: Callable[[Contact], int] = lambda contact: 0,
    ) -> None:
        """Create a server for the bound socket ``router``.

        ``accept`` returns the answer to a request with a valid certificate, or None to be called again soon.

        ``answer_question`` gets an accepted request that asks something, and a callback for the answer. ``ended_in``
        returns the incarnation in which a node has left or died, or 0.
        """
        self._ephemeral_machines = _EphemeralMachines(identity, ended_in)
        self._answer_question = answer_question
        self._rulings = rulings
        self._members = members
        self._waiting: list[_WaitingRequest] = []
        self._renewed_at: BoundedCache[str, float] = BoundedCache(MAX_RENEWED)
        # The recent answers are cached with their times, the oldest first.
        self._enrolled: dict[Enrol, _CachedEnrolment] = {}
        self._retry_at = 0.0
        self._router = router
        self._identity = identity
        self._verifier = verifier
        self._authority = authority
        self._incidents = incidents
        self._now_ms = now_ms
        self._accept = accept
        self.enrolments = 0

    def handle(self, limit_s: float = HANDLE_S) -> None:
        """Answer the messages on the socket. The reactor calls this again if some are left after ``limit_s``."""
        until = time.monotonic() + limit_s
        while has_input(self._router):
            frames = self._router.recv_multipart(copy=False)
            # Remove the prefix of an IPv4-mapped address, as ``ZapHandler`` does.
            source = str(frames[-1].get("Peer-Address")).removeprefix("::ffff:")
            answer = self._answer(frames, source)
            if answer is not None:
                self._send(frames[0].bytes, encode_answer(answer))
            if time.monotonic() > until:
                return

    def _send(self, routing_id: bytes, answer: bytes) -> None:
        try:
            self._router.send_multipart([routing_id, answer], zmq.NOBLOCK)
        except zmq.ZMQError as error:
            if error.errno not in (zmq.EHOSTUNREACH, zmq.EAGAIN):
                raise
            # A dialler normally disconnects as soon as another of this node's addresses has answered.
            logger.debug("stopped waiting for a handshake: %s", error)

    def _answer(self, frames: list[zmq.Frame], source: str) -> HandshakeMessage | None:
        """Decode a message and return its answer, or None if the message is dropped or will be answered later."""
        try:
            if len(frames) != 2:
                raise ProtocolViolation("malformed_frame", f"expected one message part, got {len(frames) - 1}")
            message = decode_handshake(frames[1].bytes)
        except ProtocolViolation as violation:
            reason = f"dropped a handshake request from {source}: {violation}"
            self._incidents.report(IncidentKind(violation.reason), source=source, reason=reason)
            return None
        routing_id, body = frames
        # On this port, the ZAP handler sets the User-Id to the client's public key.
        key = str(body.get("User-Id")).encode()
        if isinstance(message, HandshakeRequest):
            return self._answer_request(message, key, source, routing_id.bytes)
        if isinstance(message, Enrol):
            return self._answer_enrol(message, key, source)
        if isinstance(message, Renew):
            return self._answer_renew(message, key, source)
        reason = f"{source} sent a reply to the handshake port"
        self._incidents.report(IncidentKind.MALFORMED_FRAME, source=source, reason=reason)
        return None

    # -- handshakes ----------------------------------------------------------------------------------------------------

    def _answer_request(
        self, request: HandshakeRequest, key: bytes, source: str, routing_id: bytes
    ) -> HandshakeMessage | None:
        """Verify a handshake request from the client with ``key``. Returns None if the answer will be sent later."""
        if request.mesh_id != self._identity.mesh_id:
            return self._reject("other_mesh", "this node belongs to another mesh", source)
        try:
            verified = self._verifier.verify(request.certificate, self._now_ms(), key)
        except CertificateRefused as refusal:
            rejection = self._reject_certificate(request.certificate, refusal, source)
            return replace(rejection, rulings=self._rulings.evidence_against(request.certificate))
        if request.contact.node_id != verified.name:
            return self._reject("wrong_name", f"the certificate is for {verified.name}", source)

        answer = self._accept(verified, request)
        if answer is None:
            self._retry_later(_WaitingRequest(routing_id, request, key, source))
            return None
        if isinstance(answer, Welcome):
            return self._complete_welcome(answer, request, source, routing_id)
        return answer

    def _complete_welcome(
        self, answer: Welcome, request: HandshakeRequest, source: str, routing_id: bytes
    ) -> Welcome | None:
        """Add what an accepted client needs to know. Returns None if ``_send_late`` will send the welcome."""
        if is_ephemeral(request.certificate):
            self._ephemeral_machines.add(request)
        welcome = replace(answer, rulings=self._missing_rulings(request.rulings), seen_at=source)
        if not request.question or self._answer_question is None:
            return welcome
        # The answer to a question may take time, because this node may have to dial the client back.
        self._answer_question(request, partial(self._send_late, routing_id, welcome))
        return None

    def _send_late(self, routing_id: bytes, welcome: Welcome, dial_back: DialBack) -> None:
        self._send(routing_id, encode_answer(replace(welcome, dial_back=dial_back)))

    def _missing_rulings(self, digest: int) -> tuple[bytes, ...]:
        """The rulings that a node with this digest may lack."""
        return self._rulings.data() if digest != self._rulings.digest else ()

    def _retry_later(self, waiting: _WaitingRequest) -> None:
        self._retry_at = time.monotonic() + RETRY_WAITING_S
        if len(self._waiting) < MAX_WAITING:
            self._waiting.append(waiting)

    def next_deadline(self) -> float | None:
        """When ``handle_timeout`` is due, by the monotonic clock."""
        return self._retry_at if self._waiting else None

    def handle_timeout(self) -> None:
        """Try again to answer the waiting requests."""
        waiting = self._waiting
        self._waiting = []
        for queued in waiting:
            answer = self._answer_request(queued.request, queued.key, queued.source, queued.routing_id)
            if answer is not None:
                self._send(queued.routing_id, encode_answer(answer))

    # -- enrolments ----------------------------------------------------------------------------------------------------

    def _answer_enrol(self, enrol: Enrol, key: bytes, source: str) -> HandshakeMessage:
        authority = self._authority()
        if authority is None:
            return Rejection("no_authority", "this machine is not a CA of the mesh, so it cannot admit machines")
        if enrol.curve_public != key:
            return self._reject(
                "wrong_key", "the keys in the join request do not match the keys of the connection", source
            )
        request = EnrolRequest(enrol.invitation_id, enrol.name, enrol.curve_public, enrol.signing_public, enrol.proof)
        try:
            if self._is_revoked(key_names(enrol.curve_public, enrol.signing_public)):
                return self._reject("revoked", REVOKED_KEYS, source)
            answer = self._enrol_once(enrol, request, authority)
        except InvitationError as error:
            return self._reject("invitation", str(error), source)
        except NameTaken as error:
            return self._reject("name_taken", str(error), source)
        except KeystoreError as error:
            reason = f"could not admit a machine with a join string: {error}"
            self._incidents.report(IncidentKind.ENROLMENT_FAILED, source=source, reason=reason)
            return Rejection("authority_failed", "the CA machine cannot write its files: see its log")
        except ValueError:
            return self._reject("invitation", "the join request has no valid CURVE key", source)
        self.enrolments += 1
        return SealedEnrolment(answer.sealed, self._missing_rulings(enrol.rulings))

    def _enrol_once(self, enrol: Enrol, request: EnrolRequest, authority: Authority) -> EnrolAnswer:
        """Redeem an invitation, or return the cached answer if the request is a repetition.

        A machine asks at all of this node's addresses at once, which must count as one use of its invitation.
        """
        now = time.monotonic()
        while self._enrolled:
            oldest = next(iter(self._enrolled))
            if self._enrolled[oldest].answered_at >= now - SAME_ENROLMENT_S:
                break
            del self._enrolled[oldest]
        if enrol not in self._enrolled:
            answer = authority.enrol(
                request,
                self._now_ms(),
                self._is_taken,
                lambda label: self._is_withdrawn(label, authority),
                needs_name=enrol.needs_name,
                names=NameReuse(
                    authority, self._rulings, self._identity.node_id, self._ephemeral_machines.has_departed
                ),
                has_policy=lambda: has_policy(self._rulings),
            )
            self._enrolled[enrol] = _CachedEnrolment(now, answer)
        return self._enrolled[enrol].answer

    def _is_revoked(self, keys: KeyNames) -> bool:
        ruling = self._rulings.ruling_on(keys)
        return ruling is not None and ruling.standing is Standing.REVOKED

    def _is_withdrawn(self, label: str, authority: Authority) -> bool:
        return is_withdrawn(label, authority.inventory_records(), self._rulings)

    def _is_taken(self, name: str, holder: bytes) -> bool:
        """Whether a machine with keys other than ``holder`` has this name.

        Another CA may have assigned the name to a machine that is offline now, so the stored members are checked too.
        """
        member = next((alive for alive in self._members().values() if alive.node_id.partition("/")[0] == name), None)
        try:
            if member is None:
                certificate = self._rulings.members().get(name, b"")
            else:
                _, certificate = machine_certificate((member.node_id, member.certificate))
            _, _, keys = prove(certificate, self._identity.mesh_id, self._identity.authority_public)
        except CertificateRefused:
            return False
        return self._rulings.objection(keys) is None and keys.public_keys[0].holder != holder

    # -- renewals ------------------------------------------------------------------------------------------------------

    def _answer_renew(self, renew: Renew, key: bytes, source: str) -> HandshakeMessage:
        """Renew a member's certificate. The member has proved its keys, and shown a valid certificate for them."""
        authority = self._authority()
        if authority is None:
            return Rejection("no_authority", "this machine is not a CA of the mesh, so it cannot issue certificates")
        try:
            verified = self._verifier.verify(renew.certificate, self._now_ms(), key)
            if "/" in verified.name:
                return self._reject(
                    "wrong_name", "certificates for a machine's additional nodes are issued by that machine", source
                )
            renewed_at = self._renewed_at.get(verified.name)
            if renewed_at is not None and time.monotonic() - renewed_at < RENEW_INTERVAL_S:
                return self._reject("too_often", f"the certificate of {verified.name} has just been renewed", source)
            certificate = authority.renew(
                verified,
                self._now_ms(),
                # ``KeyNames`` takes a hash and a fingerprint, but only the hash is known here.
                is_revoked=lambda holder: self._is_revoked(KeyNames(holder, holder)),
                roles=self._rulings.role_changes().given.get(holder_of(verified.curve_public, verified.signing_public)),
            )
            sealed = seal_answer(certificate, self._identity.gate_secret, verified.curve_public).sealed
        except CertificateRefused as refusal:
            return self._reject_certificate(renew.certificate, refusal, source)
        except (KeystoreError, InvitationError) as error:
            reason = f"could not renew a certificate: {error}"
            self._incidents.report(IncidentKind.RENEWAL_REFUSED, source=source, reason=reason)
            return Rejection("authority_failed", str(error)[:MAX_DETAIL])
        self._renewed_at.put(verified.name, time.monotonic())
        # The machine is starting again, so it must not count as departed.
        self._ephemeral_machines.forget(verified.name)
        return SealedEnrolment(sealed, self._missing_rulings(renew.rulings))

    def _reject_certificate(self, certificate: bytes, refusal: CertificateRefused, source: str) -> Rejection:
        code = str(refusal.reason_code)
        revoked = self._verifier.revoked_machine_of(certificate) if code == "revoked" else ""
        return self._reject(code, str(refusal), source, revoked)

    def _reject(self, code: str, detail: str, source: str, revoked: str = "") -> Rejection:
        reason = f"refused a handshake from {source}: {detail}"
        self._incidents.report(IncidentKind.REFUSED_INTRODUCTION, source=source, reason=reason, revoked=revoked)
        return Rejection(code, detail)
