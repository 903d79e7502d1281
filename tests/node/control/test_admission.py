"""A client that is no member is refused, counted and reported once, and no member is disturbed by it."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
import zmq
from msgspec.structs import replace

from perf.harness.servers import node_port
from tests.node.control.mesh import (
    PATIENCE_S,
    PATIENT,
    Mesh,
    Node,
    has_reported_all,
    wait_for,
    wait_until_all_see_all,
    wait_until_heard,
)
from zmesh.base.model import now_ms
from zmesh.base.records import Alive, contact_of
from zmesh.base.version import PROTOCOL_VERSION
from zmesh.node.control import admission, membership
from zmesh.node.control.admission import addresses_of_same_machine
from zmesh.node.control.connections import client_socket
from zmesh.registry.protocol.codec import decode_handshake, encode_handshake, encode_membership
from zmesh.registry.protocol.handshake import DIAL_TIMEOUT_S, HandshakeRequest, Rejection, Welcome
from zmesh.registry.protocol.messages import Heartbeat, Proposal, ViewNotice
from zmesh.security.crypto.certificates import (
    Certificate,
    Identity,
    StatementSigner,
    Verifier,
    decode_chain,
    encode_chain,
    sign,
)
from zmesh.security.crypto.keys import NodeKeys, signing_public_of, z85_decode

HOUR_MS = 3_600_000
YEAR_MS = 365 * 86_400_000


@pytest.fixture
def mesh(tmp_path: Path) -> Mesh:
    return Mesh(tmp_path, "lab")


@pytest.fixture
def pair(mesh: Mesh) -> Iterator[tuple[Node, Node]]:
    with Node(mesh.identity("a")) as a, Node(mesh.identity("b")) as b:
        b.dial(a)
        wait_until_all_see_all(a, b)
        yield a, b
        assert a.kinds("b") == b.kinds("a") == ["joined"]


def see_clients_at(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """libzmq may close a connection before its address is read, and an unknown address is a source of its own."""
    monkeypatch.setattr(admission, "peer_address", lambda descriptor, port: address)


@contextmanager
def client(identity: Identity | NodeKeys, server_key: bytes, port: int) -> Iterator[zmq.Socket[bytes]]:
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    dealer = client_socket(context, identity.curve_public, identity.curve_secret, server_key)
    dealer.setsockopt(zmq.SNDTIMEO, round(PATIENCE_S * 1000))
    dealer.setsockopt(zmq.RCVTIMEO, round(PATIENCE_S * 1000))
    dealer.connect(f"tcp://127.0.0.1:{port}")
    try:
        yield dealer
    finally:
        dealer.close(linger=0)
        context.term()


def hello_of(identity: Identity, node: Node) -> HandshakeRequest:
    nobodys = node_port()  # the node is announced there, and is not
    contact = replace(contact_of(node.record), node_id=identity.node_id, incarnation=1, introduction_port=nobodys)
    return HandshakeRequest((PROTOCOL_VERSION,), identity.mesh_id, identity.certificate, contact)


def answer_to(hello: HandshakeRequest, identity: Identity, node: Node) -> object:
    with client(identity, identity.gate_public, node.port) as dealer:
        dealer.send(encode_handshake(hello))
        return decode_handshake(dealer.recv())


def rejection_of(hello: HandshakeRequest, identity: Identity, node: Node) -> str:
    answer = answer_to(hello, identity, node)
    assert isinstance(answer, Rejection)
    return answer.code


# -- strangers ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("offset", range(4))
def test_a_plain_client_is_refused_on_every_port(pair: tuple[Node, Node], offset: int) -> None:
    a, _ = pair
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    context.setsockopt(zmq.LINGER, 0)
    with context:

        def reported() -> bool:
            # Now and then the client sees first that there is no use, and hangs up: the port then waits to see whether
            # it was a node in the middle of joining. So it comes again, until all nodes have been quiet for a while.
            with context.socket(zmq.DEALER) as dealer:
                dealer.connect(f"tcp://127.0.0.1:{a.port + offset}")
                dealer.poll(200)
            return bool(a.incidents())

        wait_for(reported, "the plain client is reported")
    assert {incident.source for incident in a.incidents()} <= {"127.0.0.1", "an unknown address"}
    assert {incident.kind for incident in a.incidents()} <= {"refused_mechanism", "abandoned_handshake"}
    assert all("CURVE" in incident.reason for incident in a.incidents())


GARBAGE = [b"GET / HTTP/1.1\r\nHost: x\r\n\r\n" * 4, b"\xff" + bytes(range(256)), b"\x16\x03\x01\x02\x00" * 50]


@pytest.mark.parametrize("garbage", GARBAGE, ids=["http", "greeting", "tls"])
def test_garbage_is_refused(pair: tuple[Node, Node], garbage: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    see_clients_at("127.0.0.1", monkeypatch)
    a, _ = pair
    for offset in range(4):
        with socket.create_connection(("127.0.0.1", a.port + offset), timeout=PATIENCE_S) as connection:
            connection.sendall(garbage)
            while read(connection):
                pass
    wait_for(lambda: a.plane.statistics().incidents.get("malformed_handshake", 0) == 4, "all four are counted")
    wait_for(lambda: a.incidents(), "it is reported")
    assert [incident.kind for incident in a.incidents()] == ["malformed_handshake"]


def read(connection: socket.socket) -> bytes:
    try:
        return connection.recv(4096)
    except ConnectionResetError:
        return b""


def test_a_flood_of_garbage_disturbs_nobody(pair: tuple[Node, Node], monkeypatch: pytest.MonkeyPatch) -> None:
    see_clients_at("", monkeypatch)
    a, b = pair
    for _ in range(300):
        with socket.create_connection(("127.0.0.1", a.port + 1), timeout=PATIENCE_S) as connection:
            connection.sendall(b"\0" + os.urandom(100))  # ff would start a greeting
    wait_for(lambda: a.plane.statistics().incidents.get("malformed_handshake", 0) > 250, "the flood is counted")
    wait_until_heard(a, b)
    wait_for(lambda: a.incidents("malformed_handshake"), "it is reported")
    kinds = [incident.kind for incident in a.incidents()]
    # The sender does not wait: where its hanging up is seen before its garbage, that is what is reported.
    assert sorted(kinds) in (["malformed_handshake"], ["abandoned_handshake", "malformed_handshake"])
    assert b.incidents() == []


def hang_up_in_mid_handshake(port: int, source: str) -> None:
    greeting = b"\xff" + bytes(8) + b"\x7f" + b"\x03\x00" + b"CURVE".ljust(20, b"\0") + bytes(32)
    with socket.create_connection(("127.0.0.1", port), PATIENCE_S, (source, 0)) as connection:
        connection.sendall(greeting)
        assert read(connection)


def test_hang_ups_are_reported_only_from_addresses_without_a_node(
    pair: tuple[Node, Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nodes hang up on all but the first connection that they try at once, and when they end."""
    monkeypatch.setattr(admission, "QUIET_S", 0.1)
    a, _ = pair
    hang_up_in_mid_handshake(a.port, "127.0.0.1")  # where b is

    def is_told_of() -> bool:
        hang_up_in_mid_handshake(a.port, "127.0.0.9")  # again: one that is gone before it is looked at has no address
        return bool(a.incidents("abandoned_handshake"))

    wait_for(is_told_of, "the stranger is told of", pause_s=0.1)
    assert [incident.source for incident in a.incidents()] == ["127.0.0.9"]


def say_nothing(*clients: tuple[str, int]) -> None:
    """Connect from each address to that port of this machine, and wait for the other side to hang up."""
    with ExitStack() as stack:
        connections = [
            stack.enter_context(socket.create_connection(("127.0.0.1", port), PATIENCE_S, (source, 0)))
            for source, port in clients
        ]
        for connection in connections:
            while read(connection):
                pass  # its greeting


@pytest.fixture
def short_handshakes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmesh.transport.zeromq.HANDSHAKE_TIMEOUT_S", 3)


@pytest.mark.slow
def test_a_silent_client_is_reported_if_no_node_was_at_its_address(
    short_handshakes: None, pair: tuple[Node, Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Between nodes, on a busy machine, a handshake may take longer than it is granted: that is forgiven."""
    monkeypatch.setattr(admission, "QUIET_S", 0.1)
    a, _ = pair
    ports = range(a.port, a.port + 4)  # of data, too
    say_nothing(*(("127.0.0.1", port) for port in ports), *(("127.0.0.9", port) for port in ports))
    wait_for(lambda: a.plane.statistics().incidents.get("silent_connection", 0) >= 4, "all four are counted")
    wait_for(lambda: a.incidents("silent_connection"), "the stranger is told of")
    wait_for(lambda: has_reported_all(a), "where b is they have been judged too")
    assert a.plane.statistics().incidents == {"silent_connection": 4}
    assert [incident.source for incident in a.incidents()] == ["127.0.0.9"]


@pytest.mark.ablation
@pytest.mark.slow
def test_without_the_list_of_admitted_addresses_members_would_be_reported(
    short_handshakes: None, pair: tuple[Node, Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The ablation."""
    monkeypatch.setattr(admission, "QUIET_S", 0.1)
    a, _ = pair
    for listener in a.plane.loop.listeners:
        monkeypatch.setattr(listener, "has_admitted", lambda address: False)
    say_nothing(("127.0.0.1", a.port + 2))
    wait_for(lambda: a.incidents("silent_connection"), "it is told of")
    assert a.incidents("silent_connection")[0].source == "127.0.0.1"


@pytest.mark.parametrize("until", ["refused", pytest.param("reported", marks=pytest.mark.slow)])
def test_an_unknown_key_is_refused_on_the_members_ports(mesh: Mesh, until: str) -> None:
    with (
        Node(mesh.identity("a"), timings=replace(PATIENT, least_wait_s=0.0)) as a,
        client(NodeKeys.generate(), a.identity.curve_public, a.port + 1) as dealer,
    ):
        wait_for(lambda: a.plane.statistics().keys_refused, "the stranger is refused")
        assert not dealer.poll(0, zmq.POLLOUT)
        if until == "reported":
            wait_for(lambda: a.incidents("refused_key"), "the stranger is reported")
            assert len(a.incidents()) == 1


def test_a_node_of_a_foreign_mesh_gets_that_reason(pair: tuple[Node, Node], tmp_path: Path) -> None:
    a, _ = pair
    with Node(Mesh(tmp_path / "other", "other").identity("x")) as foreign:
        foreign.dial(a)
        wait_for(lambda: foreign.incidents("foreign_mesh"), "the foreigner is told")
    assert foreign.kinds("a") == a.kinds("x") == []


@pytest.mark.slow
def test_a_foreign_mesh_is_refused_and_both_sides_report_it_once(
    pair: tuple[Node, Node], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admission, "QUIET_S", DIAL_TIMEOUT_S / 2)  # it is counted twice when its first dial is over
    see_clients_at("127.0.0.1", monkeypatch)
    a, _ = pair
    for listener in a.plane.loop.listeners:  # as if it were on a machine of its own
        monkeypatch.setattr(listener, "has_admitted", lambda address: False)
    with Node(Mesh(tmp_path / "other", "other").identity("b")) as foreign:
        foreign.dial(a)
        wait_for(lambda: foreign.incidents("foreign_mesh"), "the foreigner is told")
        wait_for(lambda: a.incidents("refused_key"), "the member is told")
        wait_for(lambda: a.plane.statistics().incidents["refused_key"] > 1, "it went on trying")
    assert len(foreign.incidents("foreign_mesh")) == len(a.incidents("refused_key")) == 1
    assert foreign.incidents("seed_unanswered") == []
    assert "another mesh" in a.incidents("refused_key")[0].reason
    assert foreign.kinds("a") == []


# -- certificates ------------------------------------------------------------------------------------------------------


def test_a_valid_request_is_welcomed_with_the_other_sides_certificate(pair: tuple[Node, Node], mesh: Mesh) -> None:
    a, _ = pair
    identity = mesh.identity("x")
    answer = answer_to(hello_of(identity, a), identity, a)
    assert isinstance(answer, Welcome)
    assert answer.contact == contact_of(a.record)
    assert answer.certificate == a.identity.certificate


def test_bad_certificates_are_refused(pair: tuple[Node, Node], mesh: Mesh, tmp_path: Path) -> None:
    a, _ = pair
    good = mesh.identity("x")
    expired = mesh.identity("y", issued_ms=now_ms() - 2 * YEAR_MS)
    foreign = replace(Mesh(tmp_path / "other", "other").identity("x"), gate_public=good.gate_public)
    hello = hello_of(good, a)
    forged = bytearray(good.certificate)
    forged[-1] ^= 1
    assert rejection_of(hello_of(expired, a), expired, a) == "expired"
    assert rejection_of(hello_of(foreign, a), foreign, a) == "other_mesh"
    assert rejection_of(replace(hello_of(foreign, a), mesh_id=good.mesh_id), foreign, a) == "other_mesh"
    assert rejection_of(replace(hello, certificate=bytes(forged)), good, a) == "forged"
    assert rejection_of(replace(hello, certificate=b"\x90"), good, a) == "malformed"
    assert rejection_of(hello, replace(mesh.identity("z"), node_id="x"), a) == "wrong_key"  # somebody else's
    assert rejection_of(replace(hello, contact=replace(hello.contact, node_id="b")), good, a) == "wrong_name"
    assert a.plane.statistics().incidents == {"refused_introduction": 7}
    assert len(a.incidents()) == 1  # all from one address


def test_an_admitted_client_is_known_by_the_address_that_the_listener_sees(mesh: Mesh) -> None:
    """Else each further connection that its node tries and drops is reported as an attack."""
    with Node(mesh.identity("a"), host="*") as a:  # for both families: libzmq writes ::ffff:127.0.0.1 there
        identity = mesh.identity("x")
        answer_to(hello_of(identity, a), identity, a)
        assert a.plane.zap.has_admitted("127.0.0.1")
        assert not a.plane.zap.has_admitted("127.0.0.2")
        assert a.plane.zap.has_admitted(""), "somebody, from somewhere"


def test_all_addresses_of_this_machine_vouch_for_each_other() -> None:
    assert "::1" in addresses_of_same_machine("127.0.0.1")
    assert "127.0.0.1" in addresses_of_same_machine("::1")
    assert addresses_of_same_machine("") == ("",)
    assert addresses_of_same_machine("192.0.2.77") == ("192.0.2.77",)


def test_malformed_handshakes_are_dropped(pair: tuple[Node, Node], mesh: Mesh) -> None:
    a, _ = pair
    identity = mesh.identity("x")
    with client(identity, identity.gate_public, a.port) as dealer:
        for frame in (
            b"",
            b"\x01",
            b"\x02\x90",
            os.urandom(500),
            encode_membership(ViewNotice(1, 1)),
            b"\x01" + b"\x91" * 9000,
        ):
            dealer.send(frame)
        dealer.send_multipart([b"\x01", b"\x02"])
        dealer.send(encode_handshake(Rejection("no", "why")))
        dealer.send(encode_handshake(hello_of(identity, a)))
        assert isinstance(decode_handshake(dealer.recv()), Welcome)  # the connection is not held against it
    counts = a.plane.statistics().incidents
    assert counts["malformed_frame"] + counts["wrong_version"] == 8


def test_a_certificate_that_expires_ends_the_membership(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    with Node(mesh.identity("a")) as a:
        identity = mesh.identity("x", issued_ms=now_ms() - YEAR_MS + HOUR_MS)
        assert isinstance(answer_to(hello_of(identity, a), identity, a), Welcome)
        with client(identity, a.identity.curve_public, a.port + 1) as dealer:
            dealer.send(encode_membership(Heartbeat(1, 1, 0)))
            wait_for(lambda: a.plane.statistics().frames_received, "its frames are read")
            for holder in (membership, a.plane.zap):
                monkeypatch.setattr(holder, "now_ms", lambda: now_ms() + HOUR_MS + 1000)

            def beat() -> bool:
                dealer.send(encode_membership(Heartbeat(1, 1, 0)))
                return bool(a.incidents("expired_certificate"))

            wait_for(beat, "its frames are refused")
        refused = a.plane.statistics().keys_refused
        with client(identity, a.identity.curve_public, a.port + 1):
            wait_for(lambda: a.plane.statistics().keys_refused > refused, "its connections are refused")
        wait_for(lambda: a.incidents("seed_unanswered") == [], "nothing else is reported")


def test_a_renewed_certificate_counts_from_when_its_node_shows_it(mesh: Mesh) -> None:
    """What keeps a node in the mesh when the one before runs out, which the test above shows to end the membership."""
    soon = now_ms() - YEAR_MS + HOUR_MS
    identity = mesh.identity("b", issued_ms=soon)
    with Node(mesh.identity("a")) as a, Node(identity) as b:
        b.dial(a)
        wait_until_all_see_all(a, b)
        renewed = mesh.authority.issue("b", identity.curve_public, signing_public_of(identity.signing_seed), now_ms())
        b.plane.update_record(certificate=renewed)
        wait_for(lambda: a.last("b").event.record.certificate == renewed, "a has b's new record")
        admitted = a.plane.allowed.by_name("b")
        assert admitted is not None
        assert (admitted.certificate, admitted.not_after_ms > soon + YEAR_MS) == (renewed, True)
        stranger = mesh.identity("x")
        answer = answer_to(hello_of(stranger, b), stranger, b)
        assert isinstance(answer, Welcome)
        assert answer.certificate == renewed
        with Node(mesh.identity("c")) as c:
            b.dial(c)
            wait_until_all_see_all(b, c)
            known = c.plane.allowed.by_name("b")
            assert known is not None
            assert known.certificate == renewed
        assert a.incidents() + b.incidents() == []


# -- members that break the rules --------------------------------------------------------------------------------------


def test_a_member_that_sends_nonsense_is_reported_by_name(pair: tuple[Node, Node], mesh: Mesh) -> None:
    a, _ = pair
    identity = mesh.identity("x")
    answer_to(hello_of(identity, a), identity, a)
    with client(identity, a.identity.curve_public, a.port + 1) as dealer:
        for frame in (
            b"",
            bytes([PROTOCOL_VERSION]),
            b"\x01\x90",
            os.urandom(500),
            encode_handshake(Rejection("no", "why")),
        ):
            dealer.send(frame)
        dealer.send_multipart([b"\x02", b"\x02"])
        wait_for(lambda: sum(a.plane.statistics().incidents.values()) >= 6, "all are counted")
    assert {incident.source for incident in a.incidents()} == {"x"}
    assert {"malformed_frame", "wrong_version"} >= {i.kind for i in a.incidents()}


@pytest.mark.slow
def test_a_member_cannot_give_another_ones_key_a_name_of_its_own(pair: tuple[Node, Node], mesh: Mesh) -> None:
    """Else all that b says would count as said by x/2, and b would be gone."""
    a, b = pair
    x = mesh.identity("x")
    answer_to(hello_of(x, a), x, a)
    above = decode_chain(x.certificate)
    since_ms = above[0].certificate.not_before_ms
    key = z85_decode(b.identity.curve_public)
    signing_public = signing_public_of(x.signing_seed)
    link = Certificate(x.mesh_id, "x/2", 7, key, signing_public, "x", since_ms, since_ms + 86_400_000)
    contact = replace(contact_of(b.record), node_id="x/2")
    alive = Alive(contact, 0, 1, bytes(16), encode_chain([sign(link, x.signing_seed), *above]))
    signer = StatementSigner(x, Verifier(x.mesh_id, x.authority_public), now_ms)
    alive = replace(alive, signature=signer.sign(alive.payload()))
    with client(x, a.identity.curve_public, a.port + 1) as dealer:
        dealer.send(encode_membership(Proposal(0, (alive,))))
        reason = "the certificate of x/2 has the same key as b"
        wait_for(lambda: reason in [incident.reason for incident in a.incidents()], "it is refused")
    admitted = a.plane.allowed.by_key(b.identity.curve_public)
    assert admitted is not None
    assert admitted.node_id == "b"
