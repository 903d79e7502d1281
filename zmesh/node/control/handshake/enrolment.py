"""Asks a certificate authority (CA) of the mesh for this machine's certificate.

``enrol`` redeems an invitation for the first certificate, and ``renew`` replaces a certificate before it expires. Both
block, and use a ZeroMQ context of their own, so they work before the node has started. The CA's ``HandshakeServer``
answers them.
"""

from __future__ import annotations

import contextlib
import queue
import socket
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import zmq
from msgspec.structs import replace

from zmesh.base.config import endpoint_of, parse_peer_address
from zmesh.base.process.threads import start_thread
from zmesh.base.system.restrictions import check_can_connect
from zmesh.errors import ConfigurationError, InvitationError, ProtocolViolation
from zmesh.node.control.connections import Resolver, client_socket
from zmesh.node.control.handshake.sockets import DialFailure
from zmesh.registry.discovery.addresses import is_numeric
from zmesh.registry.protocol.codec import (
    decode_answer,
    encode_handshake,
)
from zmesh.registry.protocol.handshake import (
    Enrol,
    Rejection,
    Renew,
    SealedEnrolment,
)
from zmesh.security.ca.authority import NameTaken
from zmesh.security.ca.enrolment import EnrolAnswer, Enrolment, Invitation, make_request, open_answer
from zmesh.security.crypto.keys import NodeKeys
from zmesh.security.node_identities import StoredNode
from zmesh.transport.zeromq import (
    connect,
    new_context,
)

# An attempt checks at this interval whether an address has been resolved, and whether it has been abandoned.
POLL_MS: Final = 50
# A closed port refuses a TCP connection within one round trip. A longer silence is probably caused by a firewall.
PROBE_TIMEOUT_S: Final = 1.0
# A request has a digest of the rulings (such as revocations) that the machine knows, so that the CA can send the rest.
# This value stands for none.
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
    does not know its public address. Spare addresses may lead to other members, so a rejection there is not final.

    If ``name`` is taken, the CA adds a number to it. With ``needs_name``, this raises ``NameTaken`` instead.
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
    return replace(open_answer(invitation, keys, EnrolAnswer(answer.sealed), now_ms=None), rulings=answer.rulings)


def renew(
    mesh: Invitation, machine: StoredNode, timeout_s: float, is_abandoned: Callable[[], bool] = lambda: False
) -> Enrolment:
    """Ask the holders of the authority at the addresses in ``mesh`` to renew this machine's certificate.

    ``mesh`` is not redeemed: it only supplies the mesh's addresses and public keys.

    Blocks as ``enrol`` does. Raises ``InvitationError``.
    """
    answer = _ask(mesh, machine.keys, Renew(machine.certificate, NO_RULINGS), timeout_s, is_abandoned)
    return open_answer(mesh, machine.keys, EnrolAnswer(answer.sealed), now_ms=None)


def _ask(
    mesh: Invitation,
    keys: NodeKeys,
    question: Enrol | Renew,
    timeout_s: float,
    is_abandoned: Callable[[], bool],
    spare: Sequence[str] = (),
) -> SealedEnrolment:
    check_can_connect("", is_dual_stack=True)
    context = new_context()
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
        # The resolver's threads put (address as given, IP address, port) here.
        self._resolved_addresses: queue.SimpleQueue[tuple[str, str, int]] = queue.SimpleQueue()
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
                self._start_unless_asked(spare)
                spare = ()
            while not self._resolved_addresses.empty():
                self._connect(*self._resolved_addresses.get())
            for dealer, _ in self._poller.poll(min(POLL_MS, round(left_s * 1000) + 1)):
                answer = self._handle(dealer)
                if answer is not None:
                    return answer
        raise InvitationError(self._describe_failure(timeout_s))

    def close(self) -> None:
        for dealer in self._dealers:
            dealer.close(linger=0)

    def _start_unless_asked(self, addresses: Sequence[str]) -> None:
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
            self._resolved_addresses.put((address, host, port))

    def _connect(self, address: str, host: str, port: int) -> None:
        keys = self._keys
        # ``gate_public`` is the CURVE server key that the handshake ports of all nodes share.
        dealer = client_socket(self._context, keys.curve_public, keys.curve_secret, self._invitation.gate_public)
        self._dealers[dealer] = address
        self._poller.register(dealer, zmq.POLLIN | zmq.POLLOUT)
        connect(dealer, endpoint_of(host, port))

    def _handle(self, dealer: zmq.Socket[bytes]) -> SealedEnrolment | None:
        """Handle a socket that is ready: read its answer, or else send the request, since it has connected."""
        if dealer.poll(0, zmq.POLLIN):
            return self._receive(dealer)
        try:
            dealer.send(self._frame, zmq.NOBLOCK)
            self._poller.register(dealer, zmq.POLLIN)
            # Record this reason in advance. It is shown only if no answer replaces it before the timeout.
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
        if not isinstance(answer, Rejection):
            return None
        if answer.code == "revoked":
            raise RevokedKeys(answer.detail)
        if answer.code == "name_taken":
            raise NameTaken(answer.detail)
        is_final = answer.code not in TRY_ELSEWHERE and address in self._invitation.addresses
        if is_final:
            raise InvitationError(answer.detail)
        self._failure_reasons[address] = answer.detail
        return None

    def _describe_failure(self, timeout_s: float) -> str:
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
