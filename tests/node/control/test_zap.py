"""The allow list, the ZAP handler and the monitor of a port, each alone and with a clock that the test moves."""

from __future__ import annotations

import errno
import socket
from contextlib import closing
from types import SimpleNamespace

import pytest
import zmq
from msgspec.structs import replace

from tests.node.control.mesh import Mesh
from zmesh.base.incidents import UNKNOWN, IncidentKind, IncidentLog
from zmesh.base.model import now_ms
from zmesh.base.records import Alive, Contact
from zmesh.node.control.admission import (
    HOLD_S,
    MAX_ADDRESSES,
    MAX_DEFERRED_REPORTS,
    MAX_HELD,
    MAX_STRANGERS,
    QUIET_S,
    STRANGER_GRACE_S,
    AllowList,
    ListenerMonitor,
    ZapHandler,
)
from zmesh.node.control.connections import Reactor
from zmesh.security.crypto.certificates import Verifier
from zmesh.security.crypto.keys import NodeKeys, z85_decode, z85_encode
from zmesh.security.protocol.chains import CertificateRefused
from zmesh.transport.zeromq import (
    HANDSHAKE_TIMEOUT_S,
    OK,
    REFUSED,
    RETRY,
    ZAP_DIRECT,
    ZAP_DOMAINS,
    ZAP_ENDPOINT,
    MonitorEvent,
    has_input,
)

INTRODUCTION, CONTROL, DATA, PUBLISH = ZAP_DOMAINS
# only named in requests
HERE = "192.0.2.1"
ELSEWHERE = "192.0.2.2"


class Gate:
    """A ZAP handler with its allow list, and a socket that asks it. libzmq's requests have no identity."""

    def __init__(self, home, **waits):
        self.mesh = Mesh(home, "lab")
        own = self.mesh.identity("a")
        self.verifier = Verifier(own.mesh_id, own.authority_public)
        self.now = 0.0
        self.now_ms = now_ms()
        self.incidents = []
        self.context = zmq.Context()
        self.allowed = AllowList()
        self.log = IncidentLog(self.incidents.append)
        self.zap = ZapHandler(self.context, self.allowed, self.log, lambda: self.now_ms, lambda: self.now, **waits)
        self._keys = {}
        self._asking = self.context.socket(zmq.DEALER)
        self._asking.connect(ZAP_ENDPOINT)

    def certified(self, name, key=None, issued_ms=None):
        """What ``AllowList.admit`` takes. With ``key``, it is as if the certificate were for that key."""
        keys = self._keys.setdefault(name, NodeKeys.generate())
        certificate = self.mesh.authority.issue(name, keys.curve_public, keys.signing_public, issued_ms or now_ms())
        return replace(self.verifier.verify(certificate, now_ms()), curve_public=key or keys.curve_public), certificate

    def admit(self, name, key=None):
        self.allowed.admit(*self.certified(name, key))
        return self.allowed.by_name(name).curve_public

    def send(self, *credentials, domain=DATA, address=HERE, mechanism=b"CURVE", version=b"1.0", identity=ZAP_DIRECT):
        self._asking.send_multipart(
            [b"", version, b"1", domain.encode(), address.encode(), identity, mechanism, *credentials]
        )

    def ask(self, key, **request):
        self.send(z85_decode(key), **request)
        self.zap.handle()
        return self.answers()

    def answers(self):
        """The status and the name of each answer since the last call."""
        found = []
        while has_input(self._asking):
            _, _, _, status, _, name, _ = self._asking.recv_multipart()
            found.append((status, name.decode()))
        return found

    def reconcile(self, now):
        self.now = now
        self.zap.reconcile()
        return self.answers()

    def close(self):
        self.context.destroy(0)


@pytest.fixture
def gate(tmp_path):
    with closing(Gate(tmp_path)) as gate:
        yield gate


def key_number(number):
    return z85_encode(number.to_bytes(32))


def statement(name, certificate):
    return Alive(Contact(name, 1, (), 0, ""), 0, 1, bytes(16), certificate)


# -- the allow list ----------------------------------------------------------------------------------------------------


def test_a_node_with_a_new_key_cannot_use_its_old_one(gate):
    old = gate.admit("b")
    new = gate.admit("b", key_number(1))
    assert (gate.ask(old), gate.ask(new)) == ([], [(OK, "b")])
    assert (gate.allowed.names_of([old, new]), len(gate.allowed.all())) == (["b"], 1)


def test_forgetting_a_name_leaves_its_key_to_the_node_that_has_it_now(gate):
    key = gate.admit("c", gate.admit("b"))
    gate.allowed.forget("b")
    assert gate.ask(key) == [(OK, "c")]
    assert (gate.allowed.fingerprint_of("b"), bool(gate.allowed.fingerprint_of("c"))) == ("", True)
    gate.allowed.forget("c")
    assert (gate.ask(key), gate.allowed.all()) == ([], [])


def test_only_a_node_that_was_admitted_is_expelled_and_only_once(gate):
    expelled = []
    gate.allowed.when_expelled(lambda node, why: expelled.append((node.node_id, why, gate.allowed.by_name("b"))))
    gate.admit("b")
    for name in ("b", "b", "c"):
        gate.allowed.expel(name, "revoked")
    assert expelled == [("b", "revoked", None)]


def test_a_statement_admits_its_node_whenever_it_has_another_valid_certificate(gate):
    admitted = []
    gate.allowed.when_admitted(lambda node: admitted.append(node.certificate))
    (_, first) = gate.certified("b", issued_ms=now_ms() - 1000)
    (verified, second) = gate.certified("b")
    for certificate in (first, first, second):
        gate.allowed.admit_by_statement(statement("b", certificate), gate.verifier, now_ms())
    with pytest.raises(CertificateRefused, match="expired"):
        gate.allowed.admit_by_statement(statement("b", first), gate.verifier, verified.not_after_ms + 86_400_000)
    assert admitted == [first, second]


@pytest.mark.parametrize(
    ("holder", "name", "is_refused"),
    [("b", "x/2", True), ("b/1", "x/2", True), ("b", "b/2", False), ("b/1", "b/2", False), ("b", "x", False)],
)
def test_a_machine_cannot_certify_the_key_of_another_machine(gate, holder, name, is_refused):
    """The authority can, because it has seen a proof of the key."""
    verified, certificate = gate.certified("b")
    gate.allowed.admit(replace(verified, name=holder), certificate)
    verifier = SimpleNamespace(verify=lambda *_: replace(verified, name=name))
    try:
        gate.allowed.admit_by_statement(statement(name, b"another"), verifier, now_ms())
    except CertificateRefused as refusal:
        reason = f"the certificate of {name} has the same key as {holder}"
        assert str(refusal).endswith(reason)  # noqa: PT017  # only some of the cases are refused
    assert gate.allowed.names_of([verified.curve_public]) == [holder if is_refused else name]


# -- ZAP ---------------------------------------------------------------------------------------------------------------


def test_any_key_may_introduce_itself_and_only_admitted_keys_may_use_the_other_ports(gate):
    known = gate.admit("b")
    unknown = key_number(1)
    for key in (known, unknown):
        assert gate.ask(key, domain=INTRODUCTION) == [(OK, key.decode())]
    for domain in (CONTROL, DATA, PUBLISH):
        assert (gate.ask(known, domain=domain), gate.ask(unknown, domain=domain)) == ([(OK, "b")], [])
    assert gate.reconcile(HOLD_S) == [(RETRY, "")] * 3
    assert (gate.zap.accepted, gate.zap.refused) == (5, 3)


@pytest.mark.parametrize(
    ("credentials", "request_", "kind"),
    [
        ((), {"mechanism": b"NULL"}, "refused_mechanism"),
        ((bytes(32),), {"mechanism": b"GSSAPI"}, "refused_mechanism"),
        ((), {}, "refused_mechanism"),
        ((bytes(32), b"more"), {}, "refused_mechanism"),
        ((bytes(28),), {}, "refused_mechanism"),
        ((bytes(32),), {"domain": "global"}, "refused_domain"),
    ],
)
def test_a_request_that_is_not_for_curve_at_a_port_of_the_node_is_refused_for_good(gate, credentials, request_, kind):
    gate.send(*credentials, **{"domain": INTRODUCTION, **request_})
    gate.zap.handle()
    assert (gate.answers(), gate.zap.refused, gate.zap.has_admitted("")) == ([(REFUSED, "")], 1, False)
    assert [(incident.kind, incident.source) for incident in gate.incidents] == [(kind, HERE)]


def test_a_request_of_another_version_is_not_answered(gate):
    key = gate.admit("b")
    assert (gate.ask(key, version=b"2.0"), gate.ask(key)) == ([], [(OK, "b")])


def test_a_certificate_opens_connections_until_it_expires(gate):
    key = gate.admit("b")
    gate.now_ms = gate.allowed.by_name("b").not_after_ms
    assert gate.ask(key) == [(OK, "b")]
    gate.now_ms += 1
    assert gate.ask(key) == [(RETRY, "")]
    assert [(incident.kind, incident.source) for incident in gate.incidents] == [("expired_certificate", "b")]


def test_the_request_of_an_unknown_key_is_held_until_the_key_is_admitted_or_the_time_is_over(gate):
    coming = gate.certified("b")
    unknown = key_number(1)
    assert gate.ask(coming[0].curve_public) + gate.ask(unknown) + gate.reconcile(HOLD_S - 0.01) == []
    gate.allowed.admit(*coming)
    assert gate.answers() == [(OK, "b")]
    assert (gate.reconcile(HOLD_S), gate.reconcile(2 * HOLD_S)) == ([(RETRY, "")], [])


@pytest.mark.parametrize("domain", [CONTROL, DATA, PUBLISH])
@pytest.mark.parametrize("why", ["unknown", "revoked", "expired"])
def test_a_refused_zeromq_client_is_accepted_as_soon_as_its_key_is_valid(gate, domain, why):
    coming = gate.certified("b")
    valid_ms = gate.now_ms
    if why != "unknown":
        gate.allowed.admit(*coming)
    if why == "revoked":
        gate.allowed.expel("b", "revoked")
    if why == "expired":
        gate.now_ms = coming[0].not_after_ms + 1
    for now in (0.0, 10.0):
        assert gate.reconcile(now) + gate.ask(coming[0].curve_public, domain=domain, identity=b"") == []
    assert gate.reconcile(10.0 + HANDSHAKE_TIMEOUT_S - 1) == []
    assert gate.zap.refused == 2
    gate.now_ms = valid_ms
    if why == "expired":
        gate.zap.reconcile()
    else:
        gate.allowed.admit(*coming)
    assert gate.answers() == [(OK, "b")]


def test_a_refused_zeromq_client_is_forgotten_when_its_handshake_has_timed_out(gate):
    coming = gate.certified("b")
    assert gate.ask(coming[0].curve_public, identity=b"") + gate.reconcile(HANDSHAKE_TIMEOUT_S) == []
    gate.allowed.admit(*coming)
    assert gate.answers() == []


def test_a_held_request_is_not_admitted_by_an_expired_certificate(gate):
    coming = gate.certified("b")
    gate.ask(coming[0].curve_public)
    gate.now_ms = coming[0].not_after_ms + 1
    gate.allowed.admit(*coming)
    assert gate.answers() == [(RETRY, "")]


def test_a_request_that_arrives_while_a_held_one_is_answered_is_answered_too(gate):
    """ZeroMQ's descriptor reports a request only once, and sending an answer may use that report up."""
    known = gate.admit("b")
    coming = gate.certified("c")
    with closing(Reactor()) as reactor:
        reactor.watch(gate.zap.socket, gate.zap.handle)
        gate.ask(coming[0].curve_public)
        assert reactor.wait(0) == []
        gate.send(z85_decode(known))
        gate.allowed.admit(*coming)
        for action in reactor.wait(0):
            action()
        assert sorted(gate.answers()) == [(OK, "b"), (OK, "c")]


def test_a_key_is_reported_if_it_is_still_unknown_a_while_after_its_first_request(gate):
    coming = gate.certified("b")
    unknown = key_number(1)
    gate.ask(coming[0].curve_public)
    gate.ask(unknown, address=f"::ffff:{ELSEWHERE}")
    gate.reconcile(STRANGER_GRACE_S - 0.01)
    gate.ask(unknown)
    gate.allowed.admit(*coming)
    assert gate.incidents == []
    gate.reconcile(STRANGER_GRACE_S)
    assert [(incident.kind, incident.source) for incident in gate.incidents] == [("refused_key", ELSEWHERE)]
    assert gate.zap.strangers == {}


def test_keys_are_not_reported_before_a_machine_of_another_version_is_upgraded(gate):
    outdated = gate.certified("b")
    gate.log.begin(IncidentKind.WRONG_VERSION, source="b", reason="it runs another version")
    gate.ask(outdated[0].curve_public)
    gate.ask(key_number(1), address=ELSEWHERE)
    gate.reconcile(10 * STRANGER_GRACE_S)
    gate.allowed.admit(*outdated)
    gate.log.end(IncidentKind.WRONG_VERSION, source="b")
    gate.reconcile(10 * STRANGER_GRACE_S)
    reported = [(incident.kind, incident.source) for incident in gate.incidents]
    assert reported == [("wrong_version", "b"), ("refused_key", ELSEWHERE)]


def test_a_node_with_longer_timeouts_waits_longer_before_it_reports_a_key(tmp_path):
    with closing(Gate(tmp_path, least_wait_s=3 * STRANGER_GRACE_S)) as gate:
        gate.ask(key_number(1))
        gate.reconcile(3 * STRANGER_GRACE_S - 0.01)
        assert gate.incidents == []
        gate.reconcile(3 * STRANGER_GRACE_S)
        assert [incident.kind for incident in gate.incidents] == ["refused_key"]


def test_an_expelled_key_is_refused_at_once_and_is_no_stranger(gate):
    key = gate.admit("b")
    gate.allowed.expel("b", "revoked")
    assert (gate.ask(key), gate.zap.strangers) == ([(RETRY, "")], {})
    gate.admit("b")
    assert gate.ask(key) == [(OK, "b")]
    gate.allowed.forget("b")
    assert gate.ask(key) == [], "its revocation was undone, so it is waited for as any other"


def test_only_so_many_requests_and_strangers_are_remembered(gate):
    for number in range(MAX_HELD):
        assert gate.ask(key_number(number)) == []
    assert gate.ask(key_number(MAX_HELD)) == [(RETRY, "")]
    assert len(gate.zap.strangers) == MAX_STRANGERS
    assert gate.ask(gate.admit("b")) == [(OK, "b")]


def test_the_addresses_of_forgotten_nodes_are_dropped(gate):
    member = gate.admit("member")
    departed = gate.admit("departed")
    gate.ask(departed)
    gate.allowed.forget("departed")
    gate.ask(member)
    assert gate.zap.take_addresses_of(departed) == set()
    assert gate.zap.take_addresses_of(member) == {HERE}


def test_the_addresses_of_a_key_are_known_until_they_are_taken(gate):
    """The connections of a revoked node are found by them."""
    key = gate.admit("b")
    other = gate.admit("c")
    for address in (HERE, f"::ffff:{ELSEWHERE}"):
        gate.ask(key, address=address)
    gate.ask(other)
    assert [gate.zap.take_addresses_of(each) for each in (key, key, other)] == [{HERE, ELSEWHERE}, set(), {HERE}]


def test_the_address_that_was_not_admitted_for_longest_is_forgotten(gate):
    key = gate.admit("b")
    for address in (HERE, ELSEWHERE, HERE, *(f"fd00::{number}" for number in range(MAX_ADDRESSES - 1))):
        gate.ask(key, address=address)
    assert [gate.zap.has_admitted(address) for address in (HERE, ELSEWHERE, "")] == [True, False, True]


# -- connections that fail before ZAP is asked -------------------------------------------------------------------------

FAILED_PROTOCOL = zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
NO_DETAIL = zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
SILENCE = (NO_DETAIL, errno.EAGAIN)


class Port:
    """A ``ListenerMonitor`` with real connections, and the events that libzmq would report for them."""

    def __init__(self):
        self.now = 0.0
        self.incidents = []
        self.admitted = set()
        self.closed = []
        self._events = []
        self.log = IncidentLog(self.incidents.append)
        self._sockets = [socket.create_server(("127.0.0.1", 0))]
        number = self._sockets[0].getsockname()[1]
        self.listener = ListenerMonitor(
            self, number, self.log, self.admitted.__contains__, self.closed.append, lambda: self.now
        )

    def events(self):
        events = self._events
        self._events = []
        return [MonitorEvent(*event) for event in events]

    def happen(self, *events):
        self._events += events
        self.listener.handle()

    def accept(self, source):
        """The client's socket, and the descriptor of this side."""
        client = socket.create_connection(self._sockets[0].getsockname(), None, (source, 0))
        self._sockets += client, self._sockets[0].accept()[0]
        self._events.append((zmq.EVENT_ACCEPTED, self._sockets[-1].fileno()))
        return client, self._sockets[-1].fileno()

    def visit(self, source, *events):
        _, descriptor = self.accept(source)
        self.happen(*events, (zmq.EVENT_DISCONNECTED, descriptor))
        assert self.closed.pop() == descriptor

    def reported(self, now):
        self.now = now
        self.listener.reconcile()
        self.log.flush_nameless()
        return [(incident.kind, incident.source) for incident in self.incidents]

    def close(self):
        for each in self._sockets:
            each.close()


@pytest.fixture
def port():
    with closing(Port()) as port:
        yield port


@pytest.mark.parametrize(
    ("events", "kind"),
    [
        ([], "malformed_handshake"),
        ([(FAILED_PROTOCOL, zmq.PROTOCOL_ERROR_ZMTP_UNEXPECTED_COMMAND)], "malformed_handshake"),
        ([(FAILED_PROTOCOL, zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH)], "refused_mechanism"),
    ],
)
def test_a_client_that_cannot_be_a_node_is_reported_at_once(port, events, kind):
    port.admitted.add("127.0.0.9")
    port.visit("127.0.0.9", *events)
    assert port.reported(0) == [(kind, "127.0.0.9")]


@pytest.mark.parametrize(
    ("event", "kind"),
    [
        (SILENCE, "silent_connection"),
        ((NO_DETAIL, errno.EPIPE), "abandoned_handshake"),
        ((FAILED_PROTOCOL, zmq.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC), "refused_key"),
    ],
)
def test_an_unfinished_handshake_is_reported_later_and_only_if_no_node_is_at_its_address(port, event, kind):
    """A member may be busy, hang up on all but one of its connections, or dial the node that had the port before."""
    for source in ("127.0.0.1", "127.0.0.8", "127.0.0.9"):
        port.visit(source, event)
    assert port.reported(QUIET_S - 0.01) == []
    port.visit("127.0.0.9", event)  # this does not put the report off
    port.admitted.update(("::1", "127.0.0.8"))
    assert (port.reported(QUIET_S), port.listener.deferred_reports) == ([(kind, "127.0.0.9")], {})


@pytest.mark.parametrize("event", [zmq.EVENT_HANDSHAKE_SUCCEEDED, zmq.EVENT_HANDSHAKE_FAILED_AUTH])
def test_a_client_that_got_as_far_as_zap_is_not_reported_nor_blamed_for_the_one_before(port, event):
    port.visit("127.0.0.8", SILENCE)
    port.visit("127.0.0.9", (event, 0))
    assert port.reported(QUIET_S) == [("silent_connection", "127.0.0.8")]


def test_a_client_that_was_gone_before_its_address_was_read_is_reported_without_one(port):
    port.happen((zmq.EVENT_ACCEPTED, 1 << 20), (zmq.EVENT_DISCONNECTED, 1 << 20))
    assert port.reported(0) == [("malformed_handshake", UNKNOWN)]


def test_only_so_many_unfinished_handshakes_are_remembered(port):
    for number in range(MAX_DEFERRED_REPORTS + 1):
        port.listener.defer_report(f"fd00::{number}", ("silent_connection", "it sent nothing"))
    assert len(port.listener.deferred_reports) == MAX_DEFERRED_REPORTS


def test_cutting_an_address_ends_all_its_connections_and_no_others(port):
    clients = [port.accept(source) for source in ("127.0.0.8", "127.0.0.9", "127.0.0.9")]
    port.listener.disconnect({"127.0.0.9"})  # it has not handled their events yet
    is_cut = []
    for _, descriptor in clients:
        with socket.socket(fileno=socket.dup(descriptor)) as accepted:
            try:
                is_cut.append(not accepted.send(b"x"))
            except BrokenPipeError:
                is_cut.append(True)
    assert is_cut == [False, True, True]
