"""Decides who may connect to this node, and reports clients that may not.

ZAP is the ZeroMQ Authentication Protocol (RFC 27). ZeroMQ asks the ``ZapHandler`` about every new connection, and the
handler looks up the client's key in the ``AllowList``. That list has the nodes with a verified certificate, which came
from a membership view or a handshake. ``ListenerMonitor`` reports connections that fail before ZAP is asked.
"""

from __future__ import annotations

import errno
import time
from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import Final

import zmq
from msgspec import Struct

from zmesh.base.bounded import BoundedTable
from zmesh.base.incidents import UNKNOWN, IncidentKind, IncidentLog
from zmesh.base.model import now_ms
from zmesh.base.records import Alive
from zmesh.registry.discovery.addresses import usable_addresses
from zmesh.security.crypto.certificates import VerifiedCertificate, Verifier
from zmesh.security.crypto.keys import z85_encode
from zmesh.security.protocol.chains import CertificateRefused, RefusalReason
from zmesh.transport.zeromq import (
    HANDSHAKE_TIMEOUT_S,
    OK,
    REFUSED,
    RETRY,
    SNDMORE_NOBLOCK,
    ZAP_DIRECT,
    ZAP_DOMAINS,
    ZAP_ENDPOINT,
    ZAP_VERSION,
    MonitorEvent,
    SocketMonitor,
    has_input,
    peer_address,
    read_budget,
    shut_down,
)


class AdmittedNode(Struct, frozen=True):
    """A node whose certificate has been verified."""

    node_id: str
    curve_public: bytes
    fingerprint: str
    certificate: bytes
    not_after_ms: int


class AllowList:
    """The admitted nodes, with one key each. Only this list decides who may connect.

    A node is admitted when its certificate has been verified, in a handshake or in a view. It is *forgotten* some time
    after it has died or left, and *expelled* at once when it is revoked. For the control thread only.
    """

    def __init__(self) -> None:
        self._by_key: dict[bytes, AdmittedNode] = {}
        self._by_name: dict[str, AdmittedNode] = {}
        self._on_admitted: list[Callable[[AdmittedNode], None]] = []
        self._on_expelled: list[Callable[[AdmittedNode, str], None]] = []

    def count(self) -> int:
        """The number of admitted nodes."""
        return len(self._by_key)

    def when_admitted(self, callback: Callable[[AdmittedNode], None]) -> None:
        """Add a callback for each node that is admitted from now on."""
        self._on_admitted.append(callback)

    def when_expelled(self, callback: Callable[[AdmittedNode, str], None]) -> None:
        """Add a callback for each expelled node, with the reason. It must end the node's existing connections.

        Nodes that died or left are only forgotten, not expelled, because their connections end by themselves.
        """
        self._on_expelled.append(callback)

    def expel(self, node_id: str, reason: str) -> None:
        """Stop admitting a revoked node, and end its connections."""
        expelled = self._by_name.get(node_id)
        if expelled is not None:
            self.forget(node_id)
            for callback in self._on_expelled:
                callback(expelled, reason)

    def all(self) -> list[AdmittedNode]:
        """All nodes that may connect now."""
        return list(self._by_name.values())

    def admit(self, verified: VerifiedCertificate, certificate: bytes) -> None:
        """Let the node connect with the key in its certificate, and no longer with any other key."""
        admitted = AdmittedNode(
            verified.name, verified.curve_public, verified.fingerprint, certificate, verified.not_after_ms
        )
        previous = self._by_name.get(verified.name)
        if previous is not None and previous.curve_public != admitted.curve_public:
            self.forget(verified.name)
        self._by_key[admitted.curve_public] = self._by_name[admitted.node_id] = admitted
        for callback in self._on_admitted:
            callback(admitted)

    def admit_by_statement(self, alive: Alive, verifier: Verifier, now_ms: int) -> None:
        """Admit a member by the certificate in its signed ``Alive`` statement. Raises ``CertificateRefused``."""
        admitted = self._by_name.get(alive.node_id)
        if admitted is None or admitted.certificate != alive.certificate:
            verified = verifier.verify(alive.certificate, now_ms)
            self.refuse_key_of_other_machine(verified)
            self.admit(verified, alive.certificate)

    def refuse_key_of_other_machine(self, verified: VerifiedCertificate) -> None:
        """Raise ``CertificateRefused`` if the key belongs to a node of another machine.

        The check is needed only if no connection has proved that the node owns the key. The CA demands such a proof
        before it certifies a key. But a machine "web" can itself certify any key for a name such as "web/2". Without
        this check, messages from the key's real owner would then be attributed to "web/2".
        """
        holder = self._by_key.get(verified.curve_public)
        if holder is None or "/" not in verified.name:
            return
        if holder.node_id.partition("/")[0] != verified.name.partition("/")[0]:
            reason = f"the certificate of {verified.name} has the same key as {holder.node_id}"
            raise CertificateRefused(RefusalReason.WRONG_KEY, reason)

    def forget(self, node_id: str) -> None:
        """Remove the node. If it returns, it must introduce itself again."""
        previous = self._by_name.pop(node_id, None)
        if previous is not None and self._by_key.get(previous.curve_public) is previous:
            del self._by_key[previous.curve_public]

    def by_key(self, curve_public: bytes) -> AdmittedNode | None:
        """The admitted node with that key."""
        return self._by_key.get(curve_public)

    def name_of(self, curve_public: bytes) -> str:
        """Return the name of the admitted node with this key, or "" if there is none with an unexpired certificate.

        This method is thread-safe.
        """
        admitted = self._by_key.get(curve_public)
        return admitted.node_id if admitted is not None and admitted.not_after_ms >= now_ms() else ""

    def by_name(self, node_id: str) -> AdmittedNode | None:
        """The admitted node with that name. This method is thread-safe."""
        return self._by_name.get(node_id)

    def names_of(self, keys: Iterable[bytes]) -> list[str]:
        """The names of the admitted nodes that have these keys."""
        return [self._by_key[key].node_id for key in keys if key in self._by_key]

    def fingerprint_of(self, node_id: str) -> str:
        """The fingerprint of the node's key, or "" if the node is not admitted."""
        admitted = self._by_name.get(node_id)
        return admitted.fingerprint if admitted is not None else ""


# -- ZAP ---------------------------------------------------------------------------------------------------------------

# A request consists of the routing id, delimiter, version, request id, domain, address, identity, mechanism and key.
REQUEST_FRAMES: Final = 9
# These are the positions of the frames that the handler reads.
ROUTING_ID_FRAME: Final = 0
VERSION_FRAME: Final = 2
REQUEST_ID_FRAME: Final = 3
DOMAIN_FRAME: Final = 4
ADDRESS_FRAME: Final = 5
IDENTITY_FRAME: Final = 6
MECHANISM_FRAME: Final = 7
KEY_FRAME: Final = 8
KEY_BYTES: Final = 32
# A request's domain says to which of the node's sockets the client has connected.
INTRODUCTION_DOMAIN: Final = ZAP_DOMAINS[0]

# An unknown node may be admitted in a moment. So its request is held for this long, and then until the next
# ``reconcile``, before it counts as refused.
HOLD_S: Final = 1.0
MAX_HELD: Final = 1024
# An unknown key is reported only after this time, because it may belong to a member that has just joined. Three *view
# leaders* collect joins, and announce them in the next membership view. The time covers their longest wait for more
# joins, the failure of two of them, and a handshake after that.
STRANGER_GRACE_S: Final = 10.0
MAX_STRANGERS: Final = 1024
MAX_ADDRESSES: Final = 1024


# An answer consists of a status and a User-Id.
_Verdict = tuple[bytes, bytes]


class _Stranger(Struct, frozen=True):
    """A client with an unknown key. ``since`` is the monotonic time of its first request, in seconds."""

    since: float
    domain: str
    address: str


class _Request(Struct, frozen=True):
    """A client's request to connect. ``key`` is in Z85, and empty if the client does not use CURVE."""

    arrived_at: float
    routing_id: bytes
    request_id: bytes
    domain: str
    address: str
    key: bytes
    # The client uses TLS or a Unix socket, and not ZeroMQ.
    is_direct: bool


@lru_cache(maxsize=MAX_STRANGERS)
def _in_z85(key: bytes) -> bytes:
    """Encode a client's public key in Z85.

    The result is cached, because a client connects to several sockets, and retries until it is admitted.
    """
    return z85_encode(key)


class ZapHandler:
    """Answers libzmq's ZAP requests for every new connection of a context. A context can have only one handler.

    Its socket is bound at creation, so that CURVE sockets bound later have a handler. The User-Id in its answer is the
    name that libzmq attaches to every frame of the connection.

    A *stranger* is a client whose key is not in the ``AllowList``. It may be a new member that this node has not heard
    of yet. So its request is *held*: the answer waits until the key is admitted, or until a timeout.

    After a temporary refusal, libzmq 4.3.5 would try again only when the handshake has timed out, which takes minutes.
    So such a request is *parked* instead: it gets no answer, unless its key is admitted in that time.
    """

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        allowed: AllowList,
        incidents: IncidentLog,
        now_ms: Callable[[], int],
        clock: Callable[[], float] = time.monotonic,
        timeout_scale: float = 1.0,
        least_wait_s: float = 0.0,
    ) -> None:
        """Bind the ZAP socket of ``context``.

        ``timeout_scale`` multiplies ``HOLD_S`` and ``STRANGER_GRACE_S``. The grace period is at least ``least_wait_s``,
        the node's configured minimum for timeouts, because a stalled node learns of new members late.
        """
        self._timeout_scale = timeout_scale
        self._grace_s = max(STRANGER_GRACE_S * timeout_scale, least_wait_s)
        self.allowed = allowed
        self._incidents = incidents
        self.now_ms = now_ms
        self._clock = clock
        # Unknown clients are indexed by their keys. Both they and the held requests are in order of arrival.
        self.strangers: dict[bytes, _Stranger] = {}
        self._held: list[_Request] = []
        # A node has one connection to each socket, so only the last request with each key and domain is kept.
        self._parked: BoundedTable[tuple[bytes, str], _Request] = BoundedTable(MAX_HELD)
        # Clients were accepted from these addresses, the most recent last.
        self._accepted_addresses: BoundedTable[str, None] = BoundedTable(MAX_ADDRESSES)
        self._addresses_by_key: dict[bytes, set[str]] = {}
        self.accepted = 0
        self.refused = 0
        self._revoked_keys: dict[bytes, None] = {}
        allowed.when_admitted(self._handle_admitted)
        allowed.when_expelled(self._remember_expelled)
        self.socket = context.socket(zmq.ROUTER)
        self.socket.setsockopt(zmq.LINGER, 0)
        self.socket.bind(ZAP_ENDPOINT)

    def has_admitted(self, address: str) -> bool:
        """Whether a client was accepted from this address. Old addresses are forgotten.

        "" stands for an address that could not be read, and matches any accepted client.
        """
        return address in self._accepted_addresses or (not address and bool(self._accepted_addresses))

    def take_addresses_of(self, curve_public: bytes) -> set[str]:
        """Return the addresses from which this key was admitted, and forget them."""
        return self._addresses_by_key.pop(curve_public, set())

    def handle(self) -> None:
        """Answer the waiting ZAP requests."""
        # ``read_budget`` ends after a short time, so that a flood of requests cannot delay this thread's timers.
        for _ in read_budget():
            if not has_input(self.socket):
                return
            frames = self.socket.recv_multipart()
            # The request for a client without CURVE may lack the last frame, which is the key.
            if len(frames) >= REQUEST_FRAMES - 1 and frames[VERSION_FRAME] == ZAP_VERSION:
                request = self._parse(frames)
                verdict = self._decide(request)
                if verdict is not None:
                    self._answer(request, *verdict)

    def _parse(self, frames: list[bytes]) -> _Request:
        has_key = len(frames) == REQUEST_FRAMES and len(frames[KEY_FRAME]) == KEY_BYTES
        return _Request(
            arrived_at=self._clock(),
            routing_id=frames[ROUTING_ID_FRAME],
            request_id=frames[REQUEST_ID_FRAME],
            domain=frames[DOMAIN_FRAME].decode("utf-8", "replace"),
            # A dual-stack socket reports IPv4 addresses with this prefix.
            address=frames[ADDRESS_FRAME].decode("utf-8", "replace").removeprefix("::ffff:"),
            key=_in_z85(frames[KEY_FRAME]) if frames[MECHANISM_FRAME] == b"CURVE" and has_key else b"",
            is_direct=frames[IDENTITY_FRAME] == ZAP_DIRECT,
        )

    def _decide(self, request: _Request) -> _Verdict | None:
        """Return the status and the User-Id with which to answer a request, or None if the request is held."""
        domain = request.domain
        address = request.address
        key = request.key
        if not key:
            return self._refuse(
                IncidentKind.REFUSED_MECHANISM,
                address,
                f"a client connected to the {domain} socket without CURVE encryption",
            )
        if domain not in ZAP_DOMAINS:
            return self._refuse(
                IncidentKind.REFUSED_DOMAIN,
                address,
                f"a connection used the unknown ZAP (ZeroMQ authentication) domain {domain!r}",
            )
        # The introduction port accepts any key, because unknown nodes present their certificates there.
        if domain == INTRODUCTION_DOMAIN:
            return self._accept(address, key)
        admitted = self.allowed.by_key(key)
        if admitted is not None:
            return self._decide_known(admitted, address)
        if key in self._revoked_keys:
            # The refusal is temporary, because the revocation may be undone.
            return self._retry_later()
        return self._hold_stranger(request)

    def _decide_known(self, admitted: AdmittedNode, address: str) -> _Verdict:
        if admitted.not_after_ms < self.now_ms():
            reason = (
                f"the certificate of {admitted.node_id} has expired: renew it on that machine with a new join string"
            )
            self._incidents.report(IncidentKind.EXPIRED_CERTIFICATE, source=admitted.node_id, reason=reason)
            # The refusal is temporary, because the certificate may be renewed, or this machine's clock corrected.
            return self._retry_later()
        self._addresses_by_key.setdefault(admitted.curve_public, set()).add(address)
        # Prune the keys that are no longer admitted. That scans all keys, so wait until there are 25% too many.
        if len(self._addresses_by_key) > 1.25 * self.allowed.count():
            self._addresses_by_key = {
                key: known for key, known in self._addresses_by_key.items() if self.allowed.by_key(key)
            }
        return self._accept(address, admitted.node_id.encode())

    def _accept(self, address: str, user_id: bytes) -> _Verdict:
        self.accepted += 1
        self._accepted_addresses.put(address, None, as_newest=True)
        return OK, user_id

    def _retry_later(self) -> _Verdict:
        self.refused += 1
        # Unlike ``REFUSED``, this status lets the client reconnect.
        return RETRY, b""

    def _refuse(self, kind: IncidentKind, source: str, reason: str) -> _Verdict:
        self.refused += 1
        self._incidents.report(kind, source=source, reason=reason)
        return REFUSED, b""

    def _answer(self, request: _Request, status: bytes, user_id: bytes) -> None:
        if status == RETRY and not request.is_direct:
            self._parked.put((request.key, request.domain), request, as_newest=True)
            return
        for part in (request.routing_id, b"", ZAP_VERSION, request.request_id, status, b"", user_id):
            # Sending on a ROUTER never blocks.
            self.socket.send(part, SNDMORE_NOBLOCK)
        self.socket.send(b"")

    # -- strangers -----------------------------------------------------------------------------------------------------

    def _hold_stranger(self, request: _Request) -> _Verdict | None:
        """Hold a stranger's request, and return None. If too many are held, return the answer to retry later."""
        if len(self.strangers) < MAX_STRANGERS:
            self.strangers.setdefault(request.key, _Stranger(request.arrived_at, request.domain, request.address))
        if len(self._held) >= MAX_HELD:
            return self._retry_later()
        self._held.append(request)
        return None

    @property
    def is_waiting(self) -> bool:
        """Whether ``reconcile`` will have something to do."""
        return bool(self._held or self.strangers)

    def reconcile(self) -> None:
        """Refuse requests that have waited for ``HOLD_S``, and report keys still unknown after the grace period.

        Both wait because a node that has just joined or restarted knows no other nodes, and these may connect to it
        before it has heard of them. A node of another version stays unknown, so the reports also wait for its upgrade.
        """
        now = self._clock()
        hold_s = HOLD_S * self._timeout_scale
        self._answer_held([held for held in self._held if held.arrived_at + hold_s <= now])
        # A certificate also becomes valid when this machine's clock is corrected.
        self._review_parked(list(self._parked))
        if self._incidents.sources(IncidentKind.WRONG_VERSION):
            return
        long_ago = now - self._grace_s
        for key in [key for key, stranger in self.strangers.items() if stranger.since <= long_ago]:
            stranger = self.strangers.pop(key)
            if self.allowed.by_key(key) is None:
                reason = (
                    f"a client connected to the {stranger.domain} socket with a key for which this node has no "
                    "certificate"
                )
                self._incidents.report(IncidentKind.REFUSED_KEY, source=stranger.address, reason=reason)

    def _remember_expelled(self, expelled: AdmittedNode, _reason: str) -> None:
        if len(self._revoked_keys) < MAX_STRANGERS:
            self._revoked_keys[expelled.curve_public] = None

    def _handle_admitted(self, admitted: AdmittedNode) -> None:
        self._revoked_keys.pop(admitted.curve_public, None)
        if self._held:
            self._answer_held([held for held in self._held if held.key == admitted.curve_public])
        if self._parked:
            self._review_parked([(admitted.curve_public, domain) for domain in ZAP_DOMAINS])

    def _review_parked(self, slots: list[tuple[bytes, str]]) -> None:
        """Accept those of these parked requests whose keys are valid by now, and drop those that have timed out."""
        for slot in slots:
            request = self._parked.get(slot)
            if request is None:
                continue
            admitted = self.allowed.by_key(request.key)
            if request.arrived_at + HANDSHAKE_TIMEOUT_S <= self._clock():
                del self._parked[slot]
            elif admitted is not None and admitted.not_after_ms >= self.now_ms():
                del self._parked[slot]
                self._answer(request, *self._decide_known(admitted, request.address))
                self.handle()  # The answer may have consumed the signal of a new request.

    def _answer_held(self, requests: list[_Request]) -> None:
        """Answer these held requests: accept the clients that are admitted by now, and tell the others to retry."""
        for held in requests:
            self._held.remove(held)
            admitted = self.allowed.by_key(held.key)
            answer = self._retry_later() if admitted is None else self._decide_known(admitted, held.address)
            self._answer(held, *answer)
        if requests:
            # ZeroMQ signals new input only once, and a send can consume that signal. So look for new requests now.
            self.handle()


# -- connections that fail before ZAP is asked -------------------------------------------------------------------------

# Each *diagnosis* pairs the kind of an incident with what the client did.
_NO_CURVE = (IncidentKind.REFUSED_MECHANISM, "it uses ZeroMQ without CURVE encryption")
_OTHER_KEY = (IncidentKind.REFUSED_KEY, "it expects a different server key, so it may be a node of another mesh")
_MALFORMED = (IncidentKind.MALFORMED_HANDSHAKE, "it does not use the ZeroMQ protocol")
_SILENT = (IncidentKind.SILENT_CONNECTION, "it connected but sent nothing")
_ABANDONED = (IncidentKind.ABANDONED_HANDSHAKE, "it disconnected during the handshake, as clients without CURVE do")

# The report of a failed handshake is deferred this long. A node dials several addresses at once and keeps only one
# connection, which is established by then.
QUIET_S: Final = 5.0
MAX_DEFERRED_REPORTS: Final = 256


def addresses_of_same_machine(address: str) -> tuple[str, ...]:
    """Return the addresses that a node at ``address`` may also connect from.

    For an address of this machine, those are all of this machine's addresses. Otherwise it is only ``address``
    itself.
    """
    own = ("127.0.0.1", "::1", *(host.partition("%")[0] for host in usable_addresses()))
    return own if address.partition("%")[0] in own else (address,)


class ListenerMonitor:
    """Reports clients of one bound socket that are not nodes of the mesh, with what they did."""

    def __init__(
        self,
        monitor: SocketMonitor,
        port: int,
        incidents: IncidentLog,
        has_admitted: Callable[[str], bool],
        on_closed: Callable[[int], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Watch the socket on ``port`` through its ``monitor``.

        ``has_admitted`` returns whether a node was admitted from an address. ``on_closed`` gets the descriptor of each
        closed connection.
        """
        self._monitor = monitor
        self._port = port
        self._incidents = incidents
        self.has_admitted = has_admitted
        self._on_closed = on_closed
        self._clock = clock
        self._address_by_descriptor: dict[int, str] = {}
        # No handshake has been reported since these connections were accepted.
        self._awaiting_handshake: set[int] = set()
        self._failure_before_close: MonitorEvent | None = None
        # This maps each address to the time and the diagnosis of its first failed handshake. See ``reconcile``.
        self.deferred_reports: dict[str, tuple[float, tuple[IncidentKind, str]]] = {}

    @property
    def connections(self) -> int:
        """How many connections are open, including those in a handshake."""
        return len(self._address_by_descriptor)

    def handle(self) -> None:
        """Handle the socket's events. Their ``value`` is a file descriptor, or the error code of a failure."""
        for event in self._monitor.events():
            if event.event == zmq.EVENT_ACCEPTED:
                self._address_by_descriptor[event.value] = peer_address(event.value, self._port)
                self._awaiting_handshake.add(event.value)
            elif event.event in (zmq.EVENT_HANDSHAKE_SUCCEEDED, zmq.EVENT_HANDSHAKE_FAILED_AUTH):
                # libzmq does not say which connection it was. So all connections in progress are cleared, and none is
                # blamed later for what it may not have done. A client refused by ZAP was counted there, and may stay
                # connected for seconds.
                self._awaiting_handshake.clear()
            elif event.is_handshake_failure:
                # Keep the failure for the next event, which closes the connection and names its descriptor.
                self._failure_before_close = event
            elif event.event == zmq.EVENT_DISCONNECTED:
                self._handle_disconnect(event.value)

    def disconnect(self, addresses: set[str]) -> None:
        """Close all connections from these addresses.

        libzmq does not say which connection belongs to which node. Other nodes at the same address reconnect at once,
        and their sessions continue.
        """
        self.handle()
        for descriptor, address in self._address_by_descriptor.items():
            if address in addresses:
                shut_down(descriptor, address)

    def reconcile(self) -> None:
        """Make the deferred reports that are due, unless a node was admitted from the same machine.

        The handshakes of members can fail too. They hang up at once when they probe a port, so that the address cannot
        be read. On a busy machine, their handshake may take longer than libzmq allows. And they may look for the node
        that had this port before.
        """
        long_ago = self._clock() - QUIET_S
        for address in [address for address, (at, _) in self.deferred_reports.items() if at <= long_ago]:
            _, diagnosis = self.deferred_reports.pop(address)
            if not (self.has_admitted(address) or any(map(self.has_admitted, addresses_of_same_machine(address)))):
                self._report(*diagnosis, address)

    def _handle_disconnect(self, descriptor: int) -> None:
        failure = self._failure_before_close
        self._failure_before_close = None
        address = self._address_by_descriptor.pop(descriptor, "")
        had_no_handshake = descriptor in self._awaiting_handshake
        self._awaiting_handshake.discard(descriptor)
        if failure is not None:
            self._handle_failure(failure, address)
        elif had_no_handshake:
            self._report(*_MALFORMED, address)
        self._on_closed(descriptor)

    def _handle_failure(self, failure: MonitorEvent, address: str) -> None:
        if failure.event == zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL:
            if failure.value == zmq.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC:
                self.defer_report(address, _OTHER_KEY)
            else:
                is_mismatch = failure.value == zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH
                kind, what = _NO_CURVE if is_mismatch else _MALFORMED
                self._report(kind, what, address)
        elif failure.event == zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL:
            self.defer_report(address, _SILENT if failure.value == errno.EAGAIN else _ABANDONED)

    def defer_report(self, address: str, diagnosis: tuple[IncidentKind, str]) -> None:
        if len(self.deferred_reports) < MAX_DEFERRED_REPORTS:
            self.deferred_reports.setdefault(address, (self._clock(), diagnosis))

    def _report(self, kind: IncidentKind, what: str, address: str) -> None:
        reason = f"a connection from {address or UNKNOWN} to port {self._port} was refused: {what}"
        if address:
            self._incidents.report(kind, source=address, reason=reason)
        else:
            # The connection was closed before its address could be read.
            self._incidents.report_nameless(kind, reason=reason)
