"""Who may connect: the frames of 27/ZAP, pyzmq's certificate files, and real sockets with and without a door."""

from __future__ import annotations

from pathlib import Path

import pytest
import zmq
import zmq.auth
from zmq.utils import z85
from zmq.utils.monitor import recv_monitor_message

from tests.patterns.peers import PATIENCE_MS, endpoint_of, raw_socket
from zmesh.errors import KeystoreError, UsageError
from zmesh.patterns import Certificate, IronhouseDoor, Visitor
from zmesh.patterns.ironhouse import ZAP, RefusedConnection, ZapMachine
from zmesh.patterns.machine.protocol import SendMessage
from zmesh.patterns.machine.sockets import Options

SERVER, ANN, BOB = (Certificate.generate() for _ in range(3))
_FAILED = zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL | zmq.EVENT_HANDSHAKE_FAILED_AUTH | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
ASKED = [b"asker", b"", b"1.0", b"7"]


# -- the machine -------------------------------------------------------------------------------------------------------


def _answer(domain: bytes, *credentials: bytes) -> SendMessage:
    keeper = ZapMachine({ANN.public: "Ann"})
    (answer,) = keeper.receive(0.0, ZAP, [*ASKED, domain, b"10.0.0.9", b"", *credentials])
    assert isinstance(answer, SendMessage)
    return answer


@pytest.mark.parametrize(
    ("domain", "credentials", "outcome"),
    [
        (b"ironhouse", (b"CURVE", z85.decode(ANN.public)), (b"200", b"OK", b"Ann", b"")),
        (b"", (b"CURVE", z85.decode(ANN.public)), (b"200", b"OK", b"Ann", b"")),
        (b"ironhouse", (b"CURVE", z85.decode(BOB.public)), (b"400", b"No access", b"", b"")),
        (b"", (b"CURVE", z85.decode(BOB.public)), (b"400", b"No access", b"", b"")),
        (b"stonehouse", (b"CURVE", z85.decode(BOB.public)), (b"200", b"OK", BOB.public, b"")),
        (b"stonehouse", (b"CURVE", b"short"), (b"400", b"No access", b"", b"")),
        (b"stonehouse", (b"NULL",), (b"400", b"No access", b"", b"")),
        (b"ironhouse", (b"PLAIN", b"admin", b"secret"), (b"400", b"No access", b"", b"")),
    ],
)
def test_the_frames_of_each_answer(domain: bytes, credentials: tuple[bytes, ...], outcome: tuple[bytes, ...]) -> None:
    assert _answer(domain, *credentials) == SendMessage(ZAP, [b"asker", b"", b"1.0", b"7", *outcome])


@pytest.mark.parametrize("garbage", [[], [b"asker"], [*ASKED], [b"asker", b"", b"2.0", *[b""] * 6]])
def test_garbage_gets_no_answer(garbage: list[bytes]) -> None:
    assert ZapMachine({}).receive(0.0, ZAP, garbage) == []


# -- certificates ------------------------------------------------------------------------------------------------------


def test_certificate_files_are_compatible_with_pyzmq(tmp_path: Path) -> None:
    ANN.save(tmp_path, "ann")
    assert zmq.auth.load_certificate(tmp_path / "ann.key") == (ANN.public, None)
    assert zmq.auth.load_certificate(tmp_path / "ann.key_secret") == (ANN.public, ANN.secret)
    for name in ("ann.key", "ann.key_secret"):
        assert (tmp_path / name).stat().st_mode & 0o777 == 0o600
    zmq.auth.create_certificates(tmp_path, "theirs")
    theirs = Certificate.load(tmp_path / "theirs.key_secret")
    assert Certificate.load_allowed(tmp_path) == {ANN.public: "ann", theirs.public: "theirs"}


def test_certificates_of_czmq_have_any_name(tmp_path: Path) -> None:
    theirs = 'metadata\n    name = "Ann"\ncurve\n    public-key = "{}"\n'
    (tmp_path / "ann.cert").write_text(theirs.format(ANN.public.decode()), encoding="utf-8")
    with_secret = theirs.format(BOB.public.decode()) + f'    secret-key = "{BOB.secret.decode()}"\n'
    (tmp_path / "bob_secret").write_text(with_secret, encoding="utf-8")
    (tmp_path / "notes.txt").write_text("Ann has left", encoding="utf-8")
    assert Certificate.load_allowed(tmp_path) == {ANN.public: "ann.cert"}
    assert Certificate.load(tmp_path / "bob_secret") == BOB


def test_files_that_are_damaged_or_exist_already_are_reported(tmp_path: Path) -> None:
    ANN.save(tmp_path, "ann")
    with pytest.raises(KeystoreError, match="cannot be written"):
        BOB.save(tmp_path, "ann")
    (tmp_path / "ann.key_secret").unlink()
    with pytest.raises(KeystoreError, match="cannot be written"):
        BOB.save(tmp_path, "ann")
    assert [file.name for file in tmp_path.iterdir()] == ["ann.key"]  # and no secret key that does not belong to it
    with pytest.raises(KeystoreError, match=r"ends in \.key_secret"):
        Certificate.load(tmp_path / "ann.key")
    with pytest.raises(KeystoreError, match="cannot be read"):
        Certificate.load(tmp_path / "nobody.key_secret")
    with pytest.raises(KeystoreError, match="not a directory"):
        Certificate.load_allowed(tmp_path / "ann.key")
    assert ANN.secret.decode() not in repr(ANN)


# -- on real sockets ---------------------------------------------------------------------------------------------------


def _set(socket: zmq.Socket[bytes], options: Options) -> None:
    for option, value in options.items():
        socket.set(option, value)


def _shakes_hands(context: zmq.Context[zmq.Socket[bytes]], server: Options, client: Options) -> bool:
    """Whether the client can connect, according to the events of the listening socket."""
    with raw_socket(zmq.PULL, context=context) as listening, raw_socket(zmq.PUSH) as connecting:
        monitor = listening.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED | _FAILED)
        monitor.set(zmq.RCVTIMEO, PATIENCE_MS)
        try:
            _set(listening, server)
            _set(connecting, client)
            listening.bind("tcp://127.0.0.1:*")
            connecting.connect(endpoint_of(listening))
            return recv_monitor_message(monitor)["event"] == zmq.EVENT_HANDSHAKE_SUCCEEDED
        finally:
            listening.disable_monitor()
            monitor.close(0)


def test_an_ironhouse_accepts_known_clients_and_a_stonehouse_all_with_the_server_key() -> None:
    ironhouse, stonehouse = SERVER.ironhouse_options(), SERVER.stonehouse_options()
    ann, bob = ANN.client_options(SERVER.public), BOB.client_options(SERVER.public)
    with zmq.Context() as context, IronhouseDoor(context, {ANN.public: "Ann"}) as door:
        assert _shakes_hands(context, ironhouse, ann)
        assert not _shakes_hands(context, ironhouse, bob)
        assert door.refusals() == [RefusedConnection("127.0.0.1", BOB.public)]
        assert _shakes_hands(context, stonehouse, bob)
        door.allow(BOB.public, "Bob")
        door.deny(ANN.public)
        assert _shakes_hands(context, ironhouse, bob)
        assert not _shakes_hands(context, ironhouse, ann)
        with pytest.raises(UsageError, match="already has a ZAP"):
            IronhouseDoor(context, {})


def test_a_function_of_the_users_has_the_last_word() -> None:
    visitors: list[Visitor] = []

    def decide(visitor: Visitor) -> str | None:
        visitors.append(visitor)
        if visitor.password == "bug":
            raise ValueError
        return visitor.name or (visitor.username if visitor.password == "open sesame" else None)

    listens: Options = {zmq.PLAIN_SERVER: 1, zmq.ZAP_DOMAIN: b"ironhouse"}
    with zmq.Context() as context, IronhouseDoor(context, {ANN.public: "Ann"}, decide=decide):
        assert _shakes_hands(context, SERVER.ironhouse_options(), ANN.client_options(SERVER.public))
        assert visitors == [Visitor("Ann", "127.0.0.1", ANN.public, "", "")]
        for password, may_connect in ((b"open sesame", True), (b"open barley", False), (b"bug", False)):
            ali: Options = {zmq.PLAIN_USERNAME: b"Ali", zmq.PLAIN_PASSWORD: password}
            assert _shakes_hands(context, listens, ali) is may_connect
            assert visitors[-1] == Visitor("", "127.0.0.1", b"", "Ali", password.decode())


def test_without_a_door_an_ironhouse_accepts_nobody_and_a_stonehouse_everybody() -> None:
    ann = ANN.client_options(SERVER.public)
    with zmq.Context() as context:
        assert not _shakes_hands(context, SERVER.ironhouse_options(), ann)
        assert _shakes_hands(context, SERVER.stonehouse_options(), ann)


def test_a_client_with_a_wrong_server_key_cannot_connect() -> None:
    with zmq.Context() as context:
        assert not _shakes_hands(context, SERVER.stonehouse_options(), ANN.client_options(BOB.public))


def test_a_message_has_its_clients_name() -> None:
    with (
        zmq.Context() as context,
        IronhouseDoor(context, {ANN.public: "Ann"}),
        raw_socket(zmq.PULL, context=context) as server,
        raw_socket(zmq.PUSH) as client,
    ):
        _set(server, SERVER.ironhouse_options())
        _set(client, ANN.client_options(SERVER.public))
        server.bind("tcp://127.0.0.1:*")
        client.connect(endpoint_of(server))
        client.send(b"hello")
        assert server.recv(copy=False).get("User-Id") == "Ann"


def test_a_certificate_in_place_of_its_public_key_names_the_remedy() -> None:
    with pytest.raises(UsageError, match=r"not Certificate: pass certificate\.public$"):
        ANN.client_options(SERVER)  # type: ignore[arg-type]


def test_logging_a_visitor_does_not_reveal_its_password() -> None:
    visitor = Visitor(name="", address="10.0.0.9", public=b"", username="ann", password="sesame")
    assert repr(visitor) == "Visitor(name='', address='10.0.0.9', public=b'', username='ann')"
