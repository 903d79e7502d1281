"""Handshakes and enrolments over ZeroMQ, by which nodes meet that do not know each other's keys.

In a *handshake*, two nodes exchange their certificates and addresses. It takes place on the *introduction port*, the
first of a node's ports. That port uses the *gate key*, a CURVE key that the whole mesh shares, so a node can connect
without knowing who listens there. In an *enrolment*, a new machine redeems an invitation for its first certificate.

``HandshakeServer`` answers on this node's introduction port. ``HandshakeClient`` connects to those of other nodes, as
decided by the protocol core (``zmesh/registry/protocol/handshake.py``). One such attempt is a *dial*. The function
``enrol`` performs an enrolment.
"""

from __future__ import annotations

import contextlib
import enum
import errno
import logging
import queue
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

import zmq
from msgspec import Struct, field
from msgspec.structs import replace

from zmesh.base.config import endpoint_of, parse_peer_address, timeout_scale_of
from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.model import now_ms
from zmesh.base.process.threads import start_thread
from zmesh.base.records import Alive, Contact, addresses_of, relays_of
from zmesh.errors import ConfigurationError, InvitationError, KeystoreError, MessageTooLarge, ProtocolViolation
from zmesh.node.control.connections import Resolver, client_socket, report_no_more_files
from zmesh.node.control.context import ControlContext
from zmesh.node.control.membership import MembershipDriver
from zmesh.registry.discovery.addresses import is_loopback, is_numeric
from zmesh.registry.protocol.codec import (
    CONTROL_VERSION,
    decode_answer,
    decode_handshake,
    encode_answer,
    encode_handshake,
)
from zmesh.registry.protocol.handshake import (
    MAX_DETAIL,
    OWN_ADDRESS,
    AdmissionDelay,
    CloseDial,
    DialBack,
    DialEffect,
    DialFailed,
    Dialler,
    DialSucceeded,
    Enrol,
    HandshakeMessage,
    HandshakeRequest,
    OpenDial,
    PathReport,
    Rejection,
    RelayQuestion,
    Renew,
    SealedEnrolment,
    SeedUnanswered,
    Welcome,
)
from zmesh.security import (
    Authority,
    CertificateRefused,
    EnrolAnswer,
    Enrolment,
    EnrolRequest,
    Identity,
    Invitation,
    NodeKeys,
    VerifiedCertificate,
    Verifier,
    make_request,
    open_answer,
)
from zmesh.security.ca.authority import NameTaken, seal_answer
from zmesh.security.ca.inventory import is_withdrawn
from zmesh.security.ca.name_reuse import NameReuse
from zmesh.security.crypto.certificates import is_ephemeral, prove
from zmesh.security.crypto.keys import holder_of, key_names
from zmesh.security.keystore import StoredNode
from zmesh.security.protocol.rulings import KeyNames, Standing
from zmesh.security.rulings_file import Rulings, machine_certificate
from zmesh.transport.interfaces import DIRECT, ControlAddress, NetworkPath
from zmesh.transport.relay.thread import RelayThread, relayed_address, shown_address
from zmesh.transport.zeromq import (
    DIALLER_EVENTS,
    MonitorEvent,
    NoMoreFiles,
    SocketMonitor,
    connect,
    has_input,
    monitored,
    needs_files,
)

logger = logging.getLogger("zmesh.control")


_Address = tuple[str, int]
# This callback returns the machine's CA, or None if it is not one. A delegation can change the result at any time.
FindAuthority = Callable[[], Authority | None]

REVOKED_KEYS: Final = "this machine's keys were revoked: it must join again with new ones"
# Requests that could not be answered yet are retried at this interval.
RETRY_WAITING_S: Final = 0.05
# The server yields the thread after this time, so that a burst of enrolments or renewals does not stop the heartbeats.
HANDLE_S: Final = 0.1
MAX_WAITING: Final = 256
# A member may renew its certificate once per interval, because each renewal blocks this thread on the disk.
RENEW_INTERVAL_S: Final = 10.0
# A repeated enrolment request gets the cached answer for this long, which is how long a machine waits for its answer.
SAME_ENROLMENT_S: Final = 15.0
# The server tracks this many ephemeral machines, to free their names as soon as they leave. Any others keep their names
# until they are forgotten.
MAX_EPHEMERAL: Final = 1024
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


class HandshakeServer:
    """Answers requests on the introduction port: handshakes, enrolments and renewals of certificates.

    Anybody who knows the mesh's gate key can connect to this port, so nothing is trusted until the request's
    certificate or invitation has been verified. The server keeps no data about a client after the answer.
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
        self._ended_in = ended_in
        # This maps each ephemeral machine's name to the hash of its keys and the contact of its latest node.
        self._ephemeral: dict[str, tuple[bytes, Contact]] = {}
        self._answer_question = answer_question
        self._rulings = rulings
        self._members = members
        self._waiting: list[_WaitingRequest] = []
        self._renewed_at: dict[str, float] = {}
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
        """Answer the waiting messages. The reactor calls this again if some are left after ``limit_s``."""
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

    def next_deadline(self) -> float | None:
        """When ``handle_timeout`` is due, by the monotonic clock."""
        return self._retry_at if self._waiting else None

    def handle_timeout(self) -> None:
        """Try again to answer the waiting requests."""
        waiting = self._waiting
        self._waiting = []
        for each in waiting:
            answer = self._answer_request(each.request, each.key, each.source, each.routing_id)
            if answer is not None:
                self._send(each.routing_id, encode_answer(answer))

    def _wait(self, waiting: _WaitingRequest) -> None:
        self._retry_at = time.monotonic() + RETRY_WAITING_S
        if len(self._waiting) < MAX_WAITING:
            self._waiting.append(waiting)

    def _send(self, routing_id: bytes, answer: bytes) -> None:
        try:
            self._router.send_multipart([routing_id, answer], zmq.NOBLOCK)
        except zmq.ZMQError as error:
            if error.errno not in (zmq.EHOSTUNREACH, zmq.EAGAIN):
                raise
            # A dialler normally disconnects as soon as another of this node's addresses has answered.
            logger.debug("stopped waiting for a handshake: %s", error)

    def _answer(self, frames: list[zmq.Frame], source: str) -> HandshakeMessage | None:
        try:
            if len(frames) != 2:
                raise ProtocolViolation("malformed_frame", f"expected one message part, got {len(frames) - 1}")
            message = decode_handshake(frames[1].bytes)
        except ProtocolViolation as violation:
            reason = f"dropped a handshake request from {source}: {violation}"
            self._incidents.report(IncidentKind(violation.reason), source=source, reason=reason)
            return None
        key = str(frames[1].get("User-Id")).encode()
        if isinstance(message, HandshakeRequest):
            return self._answer_request(message, key, source, frames[0].bytes)
        if isinstance(message, Enrol):
            return self._answer_enrol(message, key, source)
        if isinstance(message, Renew):
            return self._answer_renew(message, key, source)
        reason = f"{source} sent a reply to the handshake port"
        self._incidents.report(IncidentKind.MALFORMED_FRAME, source=source, reason=reason)
        return None

    def _answer_request(
        self, request: HandshakeRequest, key: bytes, source: str, routing_id: bytes
    ) -> HandshakeMessage | None:
        if CONTROL_VERSION not in request.versions:
            spoken = ", ".join(map(str, request.versions))
            return self._reject(
                "version", f"this node uses control protocol version {CONTROL_VERSION}, not {spoken}", source
            )
        if request.mesh_id != self._identity.mesh_id:
            return self._reject("other_mesh", "this node belongs to another mesh", source)
        try:
            verified = self._verifier.verify(request.certificate, self._now_ms(), key)
        except CertificateRefused as refusal:
            rejection = self._reject(str(refusal.reason_code), str(refusal), source)
            # Earlier versions send no digest, and cannot read rulings.
            evidence = self._rulings.evidence_against(request.certificate) if request.rulings else ()
            return replace(rejection, rulings=evidence)
        if request.contact.node_id != verified.name:
            return self._reject("wrong_name", f"the certificate is for {verified.name}", source)
        answer = self._accept(verified, request)
        if answer is None:
            self._wait(_WaitingRequest(routing_id, request, key, source))
        elif isinstance(answer, Welcome):
            if is_ephemeral(request.certificate):
                self._note_ephemeral(request)
            welcome = replace(answer, seen_at=source)
            if request.rulings:
                welcome = replace(welcome, digest=self._rulings.digest, rulings=self._missing_rulings(request.rulings))
            if not request.question or self._answer_question is None:
                return welcome
            self._answer_question(request, partial(self._send_late, routing_id, welcome))
            return None
        return answer

    def _send_late(self, routing_id: bytes, welcome: Welcome, dial_back: DialBack) -> None:
        self._send(routing_id, encode_answer(replace(welcome, dial_back=dial_back)))

    def _missing_rulings(self, digest: int) -> tuple[bytes, ...]:
        """The rulings that a node with this digest lacks. Earlier versions send 0, and could not read rulings."""
        return self._rulings.data() if digest and digest != self._rulings.digest else ()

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
        while self._enrolled and next(iter(self._enrolled.values())).answered_at < now - SAME_ENROLMENT_S:
            del self._enrolled[next(iter(self._enrolled))]
        if enrol not in self._enrolled:
            answer = authority.enrol(
                request,
                self._now_ms(),
                self._is_taken,
                lambda label: self._is_withdrawn(label, authority),
                needs_name=enrol.needs_name,
                names=NameReuse(authority, self._rulings, self._identity.node_id, self._has_departed),
            )
            self._enrolled[enrol] = _CachedEnrolment(now, answer)
        return self._enrolled[enrol].answer

    def _note_ephemeral(self, request: HandshakeRequest) -> None:
        machine, certificate = machine_certificate((request.contact.node_id, request.certificate))
        _, _, keys = prove(certificate, self._identity.mesh_id, self._identity.authority_public)
        self._ephemeral.pop(machine, None)
        self._ephemeral[machine] = keys.public_keys[0].holder, request.contact
        if len(self._ephemeral) > MAX_EPHEMERAL:
            del self._ephemeral[next(iter(self._ephemeral))]

    def _has_departed(self, name: str, holder: bytes) -> bool:
        """Whether an ephemeral machine has run, and is gone. One that is still starting keeps its name."""
        known_holder, contact = self._ephemeral.get(name, (b"", None))
        return contact is not None and known_holder == holder and self._ended_in(contact) >= contact.incarnation

    def _is_revoked(self, keys: KeyNames) -> bool:
        ruling = self._rulings.ruling_on(keys)
        return ruling is not None and ruling.standing is Standing.REVOKED

    def _is_withdrawn(self, label: str, authority: Authority) -> bool:
        return is_withdrawn(label, authority.inventory_records(), self._rulings)

    def _is_taken(self, name: str, holder: bytes) -> bool:
        """Whether a machine with keys other than ``holder`` has this name.

        Another CA may have assigned the name to a machine that is offline now, so the stored members are checked too.
        """
        member = next((each for each in self._members().values() if each.node_id.partition("/")[0] == name), None)
        try:
            if member is None:
                certificate = self._rulings.members().get(name, b"")
            else:
                _, certificate = machine_certificate((member.node_id, member.certificate))
            _, _, keys = prove(certificate, self._identity.mesh_id, self._identity.authority_public)
        except CertificateRefused:
            return False
        return self._rulings.objection(keys) is None and keys.public_keys[0].holder != holder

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
            if time.monotonic() - self._renewed_at.get(verified.name, -RENEW_INTERVAL_S) < RENEW_INTERVAL_S:
                return self._reject("too_often", f"the certificate of {verified.name} has just been renewed", source)
            certificate = authority.renew(
                verified,
                self._now_ms(),
                is_revoked=lambda holder: self._is_revoked(KeyNames(holder, holder)),
                roles=self._rulings.role_changes().given.get(holder_of(verified.curve_public, verified.signing_public)),
            )
            sealed = seal_answer(certificate, self._identity.gate_secret, verified.curve_public).sealed
        except CertificateRefused as refusal:
            return self._reject(str(refusal.reason_code), str(refusal), source)
        except (KeystoreError, InvitationError) as error:
            reason = f"could not renew a certificate: {error}"
            self._incidents.report(IncidentKind.RENEWAL_REFUSED, source=source, reason=reason)
            return Rejection("authority_failed", str(error)[:MAX_DETAIL])
        if len(self._renewed_at) >= MAX_RENEWED:
            self._renewed_at.clear()
        self._renewed_at[verified.name] = time.monotonic()
        # The machine is starting again, so it must not count as departed.
        self._ephemeral.pop(verified.name, None)
        return SealedEnrolment(sealed, self._missing_rulings(renew.rulings))

    def _reject(self, code: str, detail: str, source: str) -> Rejection:
        reason = f"refused a handshake from {source}: {detail}"
        self._incidents.report(IncidentKind.REFUSED_INTRODUCTION, source=source, reason=reason)
        return Rejection(code, detail)


# -- the dialling side -------------------------------------------------------------------------------------------------


class _Dealer(Struct):
    socket: zmq.Socket[bytes]
    monitor: SocketMonitor
    address: _Address
    # A peer has accepted the connection, and may turn out to be a node of this mesh.
    is_answering: bool = False
    # The first TCP connection is up. Later connections do not count, because the request is sent only once.
    is_connected: bool = False
    # The first TCP connection has ended.
    is_broken: bool = False
    # The CURVE handshake has succeeded, or has failed with a reason.
    has_spoken: bool = False


class _Dial(Struct):
    port: int
    path: NetworkPath = DIRECT
    question: RelayQuestion = RelayQuestion.NOTHING
    report: PathReport | None = None
    dealers: list[_Dealer] = field(default_factory=list)


class DialFailure(enum.Enum):
    """The reasons why a CURVE handshake failed."""

    SILENT = "the port is open but did not respond, possibly because the node is busy"
    # The peer may be a node of another mesh, a node that has just stopped, or a proxy.
    HUNG_UP = "the connection was closed"
    FOREIGN = "the process at that address is not a node of this mesh"


class HandshakeSockets:
    """Connections to introduction ports. Each dial has a DEALER for each address of its host."""

    def __init__(
        self,
        context: ControlContext,
        request: Callable[[], HandshakeRequest],
        on_answer: Callable[[int, _Address, bytes], None],
        on_failure: Callable[[int, _Address, DialFailure], None],
        on_unresolved: Callable[[int, str], None],
    ) -> None:
        """Set the callbacks that all dials use.

        ``request`` creates the message to send when a connection is up.

        ``on_answer(dial, address, frame)`` gets the answer.

        ``on_failure`` is called for each failed CURVE handshake. The dial stays open, and ZeroMQ may retry.
        ``on_unresolved(dial, reason)`` is called if the host's name has no address.
        """
        self._context = context.zmq_context
        self._identity = context.identity
        self._reactor = context.reactor
        self._incidents = context.incidents
        self._request = request
        self._on_answer = on_answer
        self._on_failure = on_failure
        self._on_unresolved = on_unresolved
        self._resolver = Resolver()
        self._dials: dict[int, _Dial] = {}
        self.opened = 0

    def answering(self, is_overdue: Callable[[int], bool]) -> set[str]:
        """The addresses at which a CURVE handshake or an answer is pending, and not overdue. Safe on any thread."""
        dials = [dial for number, dial in list(self._dials.items()) if not is_overdue(number)]
        return {endpoint_of(*dealer.address) for dial in dials for dealer in dial.dealers if dealer.is_answering}

    def connected(self) -> list[int]:
        """Return the dials that are still connected, and so may still get an answer."""
        return [number for number, dial in self._dials.items() if any(each.is_connected for each in dial.dealers)]

    def open(
        self,
        dial: int,
        host: str,
        port: int,
        path: NetworkPath = DIRECT,
        question: RelayQuestion = RelayQuestion.NOTHING,
        report: PathReport | None = None,
    ) -> None:
        """Connect to the host, and send the request once connected."""
        self._dials[dial] = _Dial(port, path, question, report)
        if path.relay or is_numeric(host):
            self._connect(dial, host)
        else:
            self._resolver.resolve(
                host, lambda found, error: self._reactor.call(partial(self._resolved, dial, host, found, error))
            )

    def close(self, dial: int) -> None:
        for dealer in self._dials.pop(dial, _Dial(0)).dealers:
            self._reactor.unwatch(dealer.socket)
            self._reactor.unwatch(dealer.monitor.reader)
            dealer.monitor.close()
            dealer.socket.close(linger=0)

    def close_all(self) -> None:
        """Close all dials."""
        for dial in list(self._dials):
            self.close(dial)

    def _resolved(self, dial: int, host: str, addresses: tuple[str, ...], error: str) -> None:
        if dial not in self._dials:
            return
        if error:
            self._on_unresolved(dial, error)
        for address in addresses:
            self._connect(dial, address)

    def _connect(self, dial: int, host: str) -> None:
        identity = self._identity
        address = (host, self._dials[dial].port)
        try:
            with needs_files():
                socket = client_socket(
                    self._context, identity.curve_public, identity.curve_secret, identity.gate_public
                )
                monitor = monitored(self._context, socket, DIALLER_EVENTS | int(zmq.EVENT_CONNECTED))
        except NoMoreFiles as error:
            # The dial will time out like any other that gets no answer.
            report_no_more_files(self._incidents, identity.node_id, shown_address(*address), error)
            return
        dealer = _Dealer(socket, monitor, address)
        self._dials[dial].dealers.append(dealer)
        self.opened += 1
        self._reactor.watch(socket, partial(self._send_request, dial, address, socket), writable=True)
        self._reactor.watch(monitor.reader, partial(self._on_events, dial, address, dealer))
        # After an error, this dial times out too.
        with contextlib.suppress(OSError):
            connect(socket, endpoint_of(*address), self._dials[dial].path)

    def _send_request(self, dial: int, address: _Address, dealer: zmq.Socket[bytes]) -> None:
        if dial not in self._dials:
            return
        request = replace(self._request(), question=self._dials[dial].question, report=self._dials[dial].report)
        try:
            frame = encode_handshake(request)
        except MessageTooLarge:
            # The contacts in a report come from other nodes, so this node does not control their size.
            frame = encode_handshake(replace(request, report=None))
        try:
            dealer.send(frame, zmq.NOBLOCK)
        except zmq.Again:
            # The socket is not connected yet.
            return
        self._reactor.unwatch(dealer)
        self._reactor.watch(dealer, partial(self._receive, dial, address, dealer))

    def _receive(self, dial: int, address: _Address, dealer: zmq.Socket[bytes]) -> None:
        if dial not in self._dials or not has_input(dealer):
            return
        frames = dealer.recv_multipart()
        self._on_answer(dial, address, frames[0] if len(frames) == 1 else b"")

    def _on_events(self, dial: int, address: _Address, dealer: _Dealer) -> None:
        if dial not in self._dials:
            return
        for event in dealer.monitor.events():
            if dial not in self._dials:
                return
            if event.event == zmq.EVENT_DISCONNECTED:
                dealer.is_connected = False
                dealer.is_broken = True
            if event.event == zmq.EVENT_CONNECTED:
                dealer.is_answering = True
                dealer.is_connected = not dealer.is_broken
            elif event.is_handshake_failure:
                dealer.has_spoken = True
                failure = _failure_of(event)
                dealer.is_answering = failure is DialFailure.SILENT
                self._on_failure(dial, address, failure)
            elif event.event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                dealer.has_spoken = True
            elif event.event == zmq.EVENT_DISCONNECTED and not dealer.has_spoken:
                dealer.is_answering = False
                # libzmq has no separate event for a peer that speaks another protocol.
                self._on_failure(dial, address, DialFailure.FOREIGN)


def _failure_of(event: MonitorEvent) -> DialFailure:
    if event.event != zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL:
        return DialFailure.FOREIGN
    return DialFailure.SILENT if event.value == errno.EAGAIN else DialFailure.HUNG_UP


LOOPBACK = "127.0.0.1"
# After this many hang-ups in one dial, the address is reported as belonging to another mesh. Fewer hang-ups may come
# from a node that has just stopped.
FAILURES_REPORTED = 3
_REFUSAL_REASONS = {
    "duplicate_name": "a running node of the mesh already has this name: choose another",
    "superseded": (
        "a more recently started node with this name is in the mesh. If it is still running, rename one of the two. "
        "If it has just stopped, this node retries automatically, and is admitted once the mesh notices"
    ),
}
HAS_ENDED = (
    "the mesh has a record of a later start of this node, so the clock may have been set back, or the key directory "
    "restored. The node corrects this and retries automatically; with an older version of zmesh, wait ten minutes"
)
MAX_ASKED_AGAIN = 64


class HandshakeClient:
    """Performs this node's handshakes with other nodes. Only the control thread may use it.

    The ``Dialler`` decides which addresses to dial and when, and ``HandshakeSockets`` connects to them. This class
    verifies each answer, and passes the node and the route at which it answered to the ``MembershipDriver``. It also
    decides about the requests that the ``HandshakeServer`` has verified (``accept``).
    """

    def __init__(
        self,
        context: ControlContext,
        membership: MembershipDriver,
        *,
        relays: RelayThread,
        welcomed: Callable[[Welcome], None],
        find_direct_path: Callable[[Contact], None],
        is_informed: bool = True,
    ) -> None:
        """Create a client that has no dials yet.

        ``is_informed`` means that this machine knows all revocations, because it was not offline.

        ``find_direct_path`` searches a direct path to a node that is dialled through its relays.
        """
        self._relays = relays
        self._welcomed = welcomed
        self._find_direct_path = find_direct_path
        self._admission_delay = AdmissionDelay(context.clock(), is_informed=is_informed)
        # These welcomes wait for the admission delay, because their senders may have been revoked.
        self._held: list[tuple[int, _Address, Welcome]] = []
        self._mesh_id = context.identity.mesh_id
        self._verifier = context.verifier
        self._membership = membership
        self.allowed = context.allowed
        self._incidents = context.incidents
        self._clock = context.clock
        timings = context.timings
        self._dialler = Dialler(
            timings.redial_interval_s, timings.redial_interval_max_s, context.random, timeout_scale_of(timings)
        )
        self._dials = HandshakeSockets(context, self.request, self._on_answer, self._on_failure, self._on_unresolved)
        # This counts, for each dial, how often the peer has closed the connection.
        self._hang_ups: dict[int, int] = {}
        # These addresses have just been reported as belonging to another mesh.
        self._foreign: dict[str, None] = {}
        # The nodes at these addresses have refused this node's incarnation.
        self._to_ask_again: dict[tuple[str, int], None] = {}
        # While a welcome is handled, this maps its sender's name to the verified and the encoded certificate.
        self._proved: dict[str, tuple[VerifiedCertificate, bytes]] = {}
        # These seeds accepted a connection, but did not answer. The set is immutable, because other threads read it.
        self.stalled_seeds = frozenset[str]()
        self.completed = 0

    @property
    def opened(self) -> int:
        """The number of connections opened so far."""
        return self._dials.opened

    def answering(self) -> set[str]:
        """Return the addresses at which a handshake is in progress and not overdue. This method is thread-safe."""
        return self._dials.answering(self._dialler.is_overdue)

    def is_answering(self, node_id: str) -> bool:
        """Whether a dial to this node is connected, so that an answer may still come."""
        return not set(self._dialler.dials_to(node_id)).isdisjoint(self._dials.connected())

    def next_deadline(self) -> float | None:
        """When ``handle_timeout`` is due, by this object's clock."""
        return self._admission_delay.until if self._held else self._dialler.next_deadline()

    def handle_timeout(self) -> None:
        self._retry_held()
        connected = self._dials.connected()
        for dial in connected:
            self._dialler.explain(dial, DialFailure.SILENT.value)
        self._do(self._dialler.handle_timeout(self._clock(), connected))

    def _add_rulings_from(self, node_id: str) -> None:
        """Record that this node has all rulings that the other node has."""
        if self._admission_delay.add_rulings_from(self._clock(), node_id):
            self._retry_held()

    def _retry_held(self) -> None:
        held = self._held
        self._held = []
        for dial, address, welcome in held:
            if self._dialler.is_open(dial):
                self._on_welcome(dial, address, welcome)

    def introduce(self, contact: Contact) -> None:
        """Connect to this node at all its addresses, or through all its relays."""
        addresses = addresses_of(contact)
        relays = relays_of(contact)
        if contact.machine and contact.machine == self._membership.record.machine:
            addresses.insert(0, (LOOPBACK, contact.introduction_port))
        elif relays:
            addresses = [relayed_address(contact, via) for via in relays]
            self._find_direct_path(contact)
            paths = [(host, port, self._relays.path_to(host)) for host, port in addresses]
            self._membership.try_relays(contact, paths)
        self._do(self._dialler.dial_node(self._clock(), contact, addresses))

    def reset(self) -> None:
        """Restart all dials, because this node's network has changed."""
        self._do(self._dialler.reset(self._clock()))

    def dial(self, host: str, port: int, *, persistent: bool) -> None:
        """Connect to the node at this address."""
        self._do(self._dialler.dial_address(self._clock(), host, port, persistent=persistent))

    def dial_any(self, addresses: Sequence[tuple[str, int]], *, persistent: bool) -> None:
        """Connect to all these addresses, which are alternatives."""
        for host, port in addresses:
            self.dial(host, port, persistent=persistent)
        if persistent:
            self._dialler.group(addresses)

    def forget(self, host: str, port: int) -> None:
        """Stop connecting to this address."""
        self._do(self._dialler.forget_address(self._clock(), host, port))

    def lost(self, node_id: str) -> None:
        """Handle the death or departure of a member."""
        self._do(self._dialler.lost(self._clock(), node_id))

    def close(self) -> None:
        """Close all dials."""
        self._dials.close_all()

    def accept(self, verified: VerifiedCertificate, request: HandshakeRequest) -> HandshakeMessage | None:
        """Answer a node that introduces itself with a valid certificate. None means to ask again in a moment."""
        contact = request.contact
        refusal = self._membership.machine.refuses(contact)
        if refusal == "self":
            return Rejection("self", "that is this node's own address")
        if refusal:
            return self._reject(contact, refusal)
        if request.rulings == self._membership.rulings.digest:
            self._add_rulings_from(contact.node_id)
        if self._admission_delay.must_wait(self._clock(), contact.node_id):
            return None
        self.allowed.admit(verified, request.certificate)
        self.completed += 1
        self._membership.greeted_by(contact)
        return Welcome(CONTROL_VERSION, self._membership.record.certificate, self._membership.own_contact)

    def _reject(self, contact: Contact, refusal: str) -> Rejection:
        ended_in = self._membership.machine.ended_in(contact) if refusal == "superseded" else 0
        why = HAS_ENDED if ended_in else _REFUSAL_REASONS[refusal]
        who = f"node {contact.node_id}" if ended_in else f"a second node named {contact.node_id}"
        self._incidents.report(IncidentKind(refusal), source=contact.node_id, reason=f"{who} was refused: {why}")
        return Rejection(refusal, why, ended_in)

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
            (CONTROL_VERSION,),
            self._mesh_id,
            members.record.certificate,
            members.own_contact,
            members.rulings.digest,
        )

    # -- answers -------------------------------------------------------------------------------------------------------

    def _on_answer(self, dial: int, address: tuple[str, int], frame: bytes) -> None:
        if not self._dialler.is_open(dial):
            return
        try:
            answer = decode_answer(frame)
        except ProtocolViolation as violation:
            self._refuse(dial, address, IncidentKind(violation.reason), str(violation))
            return
        if isinstance(answer, Welcome | Rejection) and answer.rulings:
            self._membership.learn_rulings(answer.rulings)
        if isinstance(answer, Welcome):
            self._on_welcome(dial, address, answer)
        elif isinstance(answer, Rejection) and answer.code == "self":
            self._do(self._dialler.rejected(self._clock(), dial, "self", OWN_ADDRESS))
        elif isinstance(answer, Rejection) and answer.code == "superseded":
            self._on_superseded(dial, address, answer)
        elif isinstance(answer, Rejection):
            self._refuse(dial, address, IncidentKind.REFUSED_BY_PEER, answer.detail, answer.code)
        else:
            self._refuse(dial, address, IncidentKind.MALFORMED_FRAME, "it is not a handshake reply")

    def _on_superseded(self, dial: int, address: tuple[str, int], answer: Rejection) -> None:
        """Handle a peer that knows a higher incarnation of this node's name.

        If that incarnation has ended, this node takes a greater one. Otherwise another node with our name is running.
        """
        if answer.incarnation and self._membership.superseded(answer.incarnation):
            if len(self._to_ask_again) < MAX_ASKED_AGAIN:
                self._to_ask_again[address] = None
            self._do(self._dialler.rejected(self._clock(), dial, "renumbered", answer.detail))
        else:
            # The other node may have ended just now, so the dialler treats this refusal as transient.
            self._refuse(dial, address, IncidentKind.REFUSED_BY_PEER, answer.detail, answer.code)

    def _on_welcome(self, dial: int, address: tuple[str, int], welcome: Welcome) -> None:
        contact = welcome.contact
        try:
            verified = self._verifier.verify(welcome.certificate, now_ms())
            self.allowed.check_key(verified)
        except CertificateRefused as refusal:
            self._refuse(dial, address, IncidentKind.REFUSED_CERTIFICATE, str(refusal), str(refusal.reason_code))
            return
        refused = self._membership.machine.refuses(contact)
        if welcome.digest and verified.name == contact.node_id:
            self._add_rulings_from(contact.node_id)
        if verified.name != contact.node_id:
            reason = f"the certificate is for {verified.name}, not {contact.node_id}"
            self._refuse(dial, address, IncidentKind.REFUSED_CERTIFICATE, reason)
        elif refused == "self":
            self._do(self._dialler.rejected(self._clock(), dial, "self", OWN_ADDRESS))
        elif refused == "superseded" and self._has_exited(contact):
            self._do(self._dialler.rejected(self._clock(), dial, "", f"{contact.node_id} has left the mesh"))
        elif refused:
            self._refuse(
                dial, address, IncidentKind(refused), f"{contact.node_id}: {_REFUSAL_REASONS[refused]}", refused
            )
        elif self._admission_delay.must_wait(self._clock(), contact.node_id):
            self._held.append((dial, address, welcome))
        else:
            self._proved[contact.node_id] = (verified, welcome.certificate)
            self._do(self._dialler.answered(self._clock(), dial, contact, address[0]))
            self._proved.clear()
            self._welcomed(welcome)

    def _has_exited(self, superseded: Contact) -> bool:
        """Whether the process has exited since it sent its welcome, which is not worth an incident.

        Either its ``Left`` has overtaken the welcome, or it ran on this machine, where a name has one holder at a time.
        """
        has_left = self._membership.machine.ended_in(superseded) == superseded.incarnation
        return has_left or (bool(superseded.machine) and superseded.machine == self._membership.record.machine)

    def _refuse(self, dial: int, address: tuple[str, int], kind: IncidentKind, reason: str, code: str = "") -> None:
        where = shown_address(*address)
        self._incidents.report(kind, source=where, reason=f"the handshake with {where} failed: {reason}")
        self._do(self._dialler.rejected(self._clock(), dial, code, reason))

    def _on_unresolved(self, dial: int, reason: str) -> None:
        self._do(self._dialler.rejected(self._clock(), dial, "unreachable", reason))

    def _on_failure(self, dial: int, address: tuple[str, int], failure: DialFailure) -> None:
        if self._relays.path_to(address[0]).relay:
            # The relay has lost its connection to the node.
            return
        if failure is DialFailure.HUNG_UP:
            self._hang_ups[dial] = self._hang_ups.get(dial, 0) + 1
            if self._hang_ups[dial] >= FAILURES_REPORTED:
                where = endpoint_of(*address)
                failure = DialFailure.FOREIGN
                self._foreign[where] = None
                reason = f"cannot join at {where}: {failure.value}"
                self._incidents.report(IncidentKind.FOREIGN_MESH, source=where, reason=reason)
        self._dialler.explain(dial, failure.value)

    # -- effects -------------------------------------------------------------------------------------------------------

    def _do(self, effects: list[DialEffect]) -> None:
        for effect in effects:
            match effect:
                case OpenDial(dial, host, port):
                    self._dials.open(dial, host, port, self._relays.path_to(host))
                case CloseDial(dial):
                    self._hang_ups.pop(dial, None)
                    self._dials.close(dial)
                case DialSucceeded(contact, host, port):
                    self._succeed(contact, host, port)
                case DialFailed(node_id, reason):
                    self._membership.handshake_failed(node_id, reason)
                case SeedUnanswered(host, port, reason):
                    where = endpoint_of(host, port)
                    self.stalled_seeds -= {where}
                    if reason == DialFailure.SILENT.value:
                        self.stalled_seeds |= {where}
                    if where in self._foreign:
                        # Do not report the same address a second time.
                        del self._foreign[where]
                    else:
                        reason = f"{where}: {reason}; retrying"
                        self._incidents.report(IncidentKind.SEED_UNANSWERED, source=where, reason=reason)

    def _succeed(self, contact: Contact, host: str, port: int) -> None:
        verified, certificate = self._proved[contact.node_id]
        self.stalled_seeds = frozenset()
        self.completed += 1
        # The control port is the one after the introduction port, at the address that answered (docs/spec/02).
        route = ControlAddress(host, port + 1, verified.curve_public, self._relays.path_to(host))
        self._membership.introduced(verified, certificate, contact, route)
        addresses = [address for address in addresses_of(contact) if not is_loopback(address[0])]
        self._do(self._dialler.met(self._clock(), contact.node_id, addresses))


# -- enrolment: a new machine asks the creator of its invitation, before its node starts -------------------------------

# An attempt checks at this interval whether an address has been resolved, and whether it has been abandoned.
POLL_MS: Final = 50
# A refusal takes one round trip. A longer silence is probably caused by a firewall.
PROBE_TIMEOUT_S: Final = 1.0
# A machine that has no rulings sends this digest.
NO_RULINGS: Final = 1
# The spare addresses are asked only after this delay, because another CA would report the request as refused.
SPARE_AFTER_S: Final = 0.5
REFUSED: Final = "connection refused"
# After a rejection with one of these codes, another address may still succeed.
TRY_ELSEWHERE: Final = ("no_authority",)


def enrol(
    invitation: Invitation,
    name: str,
    keys: NodeKeys,
    timeout_s: float,
    is_abandoned: Callable[[], bool] = lambda: False,
    spare: Sequence[str] = (),
    *,
    needs_name: bool = False,
) -> Enrolment:
    """Redeem an invitation. The result is verified, and ready for ``Keystore.save_enrolled``.

    If this machine's clock is wrong, the new certificate may seem invalid. It is returned nevertheless, because its
    name belongs to these keys from now on.

    This asks all addresses of the invitation at once. It blocks for up to ``timeout_s`` seconds, plus one second to
    find the cause of a failure, and ends early if ``is_abandoned`` becomes true. Raises ``InvitationError`` with the
    authority's reason, or with the failure at each address.

    The ``spare`` addresses are asked if the invitation's addresses are silent, which happens when a server in a cloud
    does not know its public address. Spare addresses may lead to other members, so a refusal there is not final. See
    ``Authority.enrol`` for ``needs_name``.
    """
    request = make_request(invitation, name, keys)
    question = Enrol(
        request.invitation_id,
        request.name,
        request.curve_public,
        request.signing_public,
        request.proof,
        NO_RULINGS,
        needs_name,
    )
    answer = _ask(invitation, keys, question, timeout_s, is_abandoned, spare)
    return replace(open_answer(invitation, keys, EnrolAnswer(answer.sealed), None), rulings=answer.rulings)


def renew(
    mesh: Invitation, machine: StoredNode, timeout_s: float, is_abandoned: Callable[[], bool] = lambda: False
) -> Enrolment:
    """Ask the holders of the authority at the addresses in ``mesh`` to renew this machine's certificate.

    Blocks as ``enrol`` does. Raises ``InvitationError``.
    """
    answer = _ask(mesh, machine.keys, Renew(machine.certificate, NO_RULINGS), timeout_s, is_abandoned)
    return open_answer(mesh, machine.keys, EnrolAnswer(answer.sealed), None)


def _ask(
    mesh: Invitation,
    keys: NodeKeys,
    question: Enrol | Renew,
    timeout_s: float,
    is_abandoned: Callable[[], bool],
    spare: Sequence[str] = (),
) -> SealedEnrolment:
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    attempt = _EnrolmentAttempt(context, mesh, keys, question)
    try:
        answer = attempt.run(timeout_s, is_abandoned, spare)
    finally:
        attempt.close()
        context.term()
    if answer is None:
        raise InvitationError("the attempt to join was cancelled before any node replied")
    return answer


class RevokedKeys(InvitationError):
    """The authority has revoked these keys, and only certifies new ones."""


class _EnrolmentAttempt:
    """Sends the same request to every address, until one of them certifies the machine's keys."""

    def __init__(
        self, context: zmq.Context[zmq.Socket[bytes]], invitation: Invitation, keys: NodeKeys, question: Enrol | Renew
    ) -> None:
        self._context = context
        self._invitation = invitation
        self._keys = keys
        self._asked: list[str] = []
        self._frame = encode_handshake(question)
        self._poller = zmq.Poller()
        # This maps each socket to the address that it dials, as given before name resolution.
        self._dealers: dict[zmq.Socket[bytes], str] = {}
        self._found: queue.SimpleQueue[tuple[str, str, int]] = queue.SimpleQueue()
        self._resolver = Resolver()
        # This maps each address to the cause of its failure, if that is known.
        self._failure_reasons: dict[str, str] = {}

    def run(self, timeout_s: float, is_abandoned: Callable[[], bool], spare: Sequence[str]) -> SealedEnrolment | None:
        """Return the sealed answer, or None if the attempt was abandoned. Raises ``InvitationError``."""
        for address in self._invitation.addresses:
            self._start(address)
        deadline = time.monotonic() + timeout_s
        while (left_s := deadline - time.monotonic()) > 0:
            if is_abandoned():
                return None
            if spare and timeout_s - left_s >= SPARE_AFTER_S:
                self._start_unknown(spare)
                spare = ()
            while not self._found.empty():
                self._connect(*self._found.get())
            for dealer, _ in self._poller.poll(min(POLL_MS, round(left_s * 1000) + 1)):
                answer = self._handle(dealer)
                if answer is not None:
                    return answer
        raise InvitationError(self._failure(timeout_s))

    def close(self) -> None:
        for dealer in self._dealers:
            dealer.close(linger=0)

    def _start_unknown(self, addresses: Sequence[str]) -> None:
        for address in addresses:
            if parse_peer_address(address) not in map(parse_peer_address, self._asked):
                self._start(address)

    def _start(self, address: str) -> None:
        self._asked.append(address)
        try:
            host, port = parse_peer_address(address)
        except ConfigurationError as error:
            raise InvitationError(f"the join string contains an invalid address: {error}") from None
        if is_numeric(host):
            self._connect(address, host, port)
        else:
            self._resolver.resolve(host, lambda found, error: self._looked_up(address, found, error, port))

    def _looked_up(self, address: str, found: tuple[str, ...], error: str, port: int) -> None:
        if error:
            self._failure_reasons[address] = error
        for host in found:
            self._found.put((address, host, port))

    def _connect(self, address: str, host: str, port: int) -> None:
        keys = self._keys
        dealer = client_socket(self._context, keys.curve_public, keys.curve_secret, self._invitation.gate_public)
        self._dealers[dealer] = address
        self._poller.register(dealer, zmq.POLLIN | zmq.POLLOUT)
        connect(dealer, endpoint_of(host, port))

    def _handle(self, dealer: zmq.Socket[bytes]) -> SealedEnrolment | None:
        if dealer.poll(0, zmq.POLLIN):
            return self._receive(dealer)
        try:
            dealer.send(self._frame, zmq.NOBLOCK)
            self._poller.register(dealer, zmq.POLLIN)
            self._failure_reasons[self._dealers[dealer]] = "it did not reply to the join request"
        except zmq.Again:
            self._failure_reasons[self._dealers[dealer]] = "the connection was lost"
        return None

    def _receive(self, dealer: zmq.Socket[bytes]) -> SealedEnrolment | None:
        address = self._dealers[dealer]
        try:
            answer = decode_answer(dealer.recv_multipart()[0])
        except ProtocolViolation as violation:
            self._failure_reasons[address] = f"its reply could not be read: {violation}"
            return None
        if isinstance(answer, SealedEnrolment):
            return answer
        if isinstance(answer, Rejection) and answer.code == "revoked":
            raise RevokedKeys(answer.detail)
        if isinstance(answer, Rejection) and answer.code == "name_taken":
            raise NameTaken(answer.detail)
        if isinstance(answer, Rejection) and answer.code not in TRY_ELSEWHERE and address in self._invitation.addresses:
            raise InvitationError(answer.detail)
        if isinstance(answer, Rejection):
            self._failure_reasons[address] = answer.detail
        return None

    def _failure(self, timeout_s: float) -> str:
        """Describe the failure at each address, and what to do."""
        addresses = self._asked
        probes = {
            address: start_thread(partial(_probe, address))
            for address in addresses
            if not self._failure_reasons.get(address)
        }
        reasons = [self._failure_reasons.get(address) or probes[address].result() for address in addresses]
        tried = "; ".join(f"{address}: {reason}" for address, reason in zip(addresses, reasons, strict=True))
        if REFUSED in reasons:
            # A refused connection shows that the machine itself is reachable.
            remedy = "start `zmesh-node` on the machine that created the join string, and check its firewalls"
        else:
            remedy = (
                "only the machine that created the join string can admit others, so check that its node is running. "
                "If it is, open its port in its firewalls, or `--advertise` its public address. If it is behind a NAT, "
                "invite from a reachable machine (`zmesh authority give`)"
            )
        return f"this machine was not admitted within {timeout_s:g} s ({tried}): {remedy}"


def _probe(address: str) -> str:
    """Find out why there was no connection, because ZeroMQ only retries and reports no cause."""
    host, port = parse_peer_address(address)
    try:
        connection = socket.create_connection((host, port), PROBE_TIMEOUT_S)
    except TimeoutError:
        return "no response"
    except ConnectionRefusedError:
        return REFUSED
    except OSError as error:
        return (error.strerror or str(error)).lower()
    with connection, contextlib.suppress(ConnectionError):
        try:
            # A running node sends its greeting without waiting for the client.
            connection.recv(1)
        except TimeoutError:
            return DialFailure.SILENT.value
    return "the process at that address is not a node of this mesh"
