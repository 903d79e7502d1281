"""A hub in the place of a ROUTER socket, whose DEALER and REQ programs know nothing of heartbeats."""

from __future__ import annotations

import select
from contextlib import suppress
from socket import create_connection, create_server

import pytest
import zmq

from tests.patterns.peers import on_event_loop, raw_socket
from tests.patterns.table import ANYWHERE, PATIENCE_S, staged
from tests.support.real_meshes import until
from zmesh.base.system import reports_unanswered_probes
from zmesh.patterns import Certificate, Hub, PeerJoined, PeerLeft, PeerLost, PeerMessage, Pulse
from zmesh.patterns.machine.connections.departures import DepartureTracker
from zmesh.patterns.machine.connections.linger import LingerWatch
from zmesh.patterns.machine.connections.open_connections import OpenConnections
from zmesh.patterns.machine.loss_reporter import LossReporter

both_forms = pytest.mark.parametrize("is_async", [False, True], ids=["blocking", "asyncio"])
FOR_BARE_PEERS = {"pulse": Pulse(0.02, PATIENCE_S)}


def connect(stage, hub, kind, routing_id, options=None):
    socket = stage.socket(kind)
    if routing_id:
        socket.routing_id = routing_id
    for option, value in (options or {}).items():
        socket.set(option, value)
    socket.connect(hub.endpoint())
    return socket


@pytest.mark.parametrize("kind", [zmq.DEALER, zmq.REQ], ids=["DEALER", "REQ"])
@pytest.mark.parametrize("endpoint", [ANYWHERE, "ipc://*", "inproc://hub"], ids=["tcp", "ipc", "inproc"])
def test_a_bare_peer_gets_only_the_users_messages_and_its_departure_is_reported(kind, endpoint):
    with zmq.Context() as context, Hub(endpoint, codec="json", context=context, **FOR_BARE_PEERS) as hub:
        with (
            raw_socket(kind, connect=hub.endpoint(), context=context) as worker,
            raw_socket(zmq.DEALER, connect=hub.endpoint(), context=context) as robot,
        ):
            worker.send_json(0)
            name = hub.receive(PATIENCE_S).name
            robot.send(b"")
            for number in range(3):
                # The worker would have got each of the robot's heartbeats too.
                assert robot.recv() == b""
                hub.send(name, [number])
                assert worker.recv_json() == [number]
                worker.send_json(number + 1)
                while hub.receive(PATIENCE_S) != PeerMessage(name, number + 1):
                    pass
        # An inproc connection has no events, so only a send reveals its end.
        while (event := hub.receive(0.05)) is None or event.name != name:
            if endpoint.startswith("inproc:") and name in hub.peers():
                with suppress(PeerLost):
                    hub.send(name, "late")
        assert isinstance(event, PeerLeft)


@both_forms
@on_event_loop
async def test_the_frames_of_a_req_socket_pass_unchanged_without_a_codec(is_async, tmp_path):
    async with staged(is_async, tmp_path) as stage:
        hub = await stage.open("Hub", ANYWHERE, **FOR_BARE_PEERS)
        camera = connect(stage, hub, zmq.REQ, b"camera")
        await camera.send(b"image")
        assert await stage.call(hub.receive) == PeerJoined("camera")
        assert await stage.call(hub.receive) == PeerMessage("camera", [b"", b"image"])
        await stage.call(hub.send, "camera", b"", b"OK")
        assert await camera.recv() == b"OK"
        camera.close()
        assert await stage.call(hub.receive) == PeerLeft("camera")


@on_event_loop
async def test_the_departure_of_a_peer_with_a_key_is_reported(tmp_path):
    own, rover = Certificate.generate(), Certificate.generate()
    async with staged(True, tmp_path) as stage:
        context = stage.stack.enter_context(zmq.Context())
        await stage.open("IronhouseDoor", context, {rover.public: "rover"})
        hub = await stage.open("Hub", ANYWHERE, options=own.ironhouse_options(), context=context, **FOR_BARE_PEERS)
        dealer = connect(stage, hub, zmq.DEALER, None, rover.client_options(own.public))
        await dealer.send(b"ready")
        assert [await hub.receive() for _ in range(2)] == [PeerJoined("rover"), PeerMessage("rover", [b"ready"])]
        dealer.close()
        assert await hub.receive() == PeerLeft("rover")


@on_event_loop
async def test_short_lived_clients_all_leave_and_the_one_that_has_their_descriptor_stays(tmp_path):
    async def ask(name):
        client = connect(stage, hub, zmq.REQ, name.encode())
        await client.send_json("ping")
        while await hub.receive() != PeerMessage(name, "ping"):
            pass
        await hub.send(name, "pong")
        assert await client.recv_json() == "pong"
        return client

    async with staged(True, tmp_path) as stage:
        hub = await stage.open("Hub", ANYWHERE, codec="json", **FOR_BARE_PEERS)
        for number in range(20):
            (await ask(f"visitor {number}")).close()
        await ask("resident")
        (await ask("last visitor")).close()
        await until(lambda: hub.peers() == ["resident"], "the visitors have left")


def test_closing_warns_if_a_bare_peer_has_not_taken_the_last_messages(caplog):
    with zmq.Context() as context, context.socket(zmq.DEALER) as dealer:
        dealer.linger = 0
        dealer.rcvhwm = 1
        with Hub(ANYWHERE, options={zmq.LINGER: 200}, **FOR_BARE_PEERS) as hub:
            dealer.connect(hub.endpoint())
            dealer.send(b"ready")
            name = hub.receive(PATIENCE_S).name
            picture = bytes(2**22)
            for _ in range(20):
                hub.send(name, picture)
    assert "1 peer(s) may miss its last messages" in caplog.text


@pytest.mark.skipif(not reports_unanswered_probes(), reason="the test needs the TCP counters of Linux")
@pytest.mark.parametrize("has_left", [False, True])
def test_closing_does_not_warn_of_a_peer_that_has_left_before_zeromq_noticed(has_left, caplog):
    connections = OpenConnections()
    watch = LingerWatch(connections, LossReporter(), "peer")
    with create_server(("127.0.0.1", 0)) as listener, create_connection(listener.getsockname()) as peer:
        accepted, _ = listener.accept()
        with accepted:
            connections.receive_event(zmq.Event.ACCEPTED, accepted.fileno())
            if has_left:
                peer.close()
                assert select.select([accepted], [], [], PATIENCE_S)[0]
            # This period has ended before the first look, as it has under gevent or on a stalled machine.
            watch.start(1e-9)
            watch.finish()
    assert ("may miss its last messages" in caplog.text) != has_left


class Router:
    """Gives a tracker the events and messages of a ROUTER in an order that real sockets produce only by chance."""

    def __init__(self):
        self.events = []
        self.message = None
        self.tracker = DepartureTracker(self.new_receiver, self.read_events, {})

    def new_receiver(self, senders):
        def receive(flags):
            if self.message is None:
                raise zmq.Again
            routing_id, senders[routing_id] = self.message
            return [routing_id, b"data"]

        return receive

    def read_events(self):
        while self.events:
            kind, descriptor = self.events.pop(0)
            getattr(self.tracker, kind)(descriptor)

    def run(self, script):
        """``+7`` and ``-7`` open and close a descriptor, ``a7`` is a message from "a", and ``.`` finds no message."""
        for step in script.split():
            if step[0] in "+-":
                self.events.append(("accepted" if step[0] == "+" else "closed", int(step[1])))
                continue
            self.message = None if step == "." else (step[0].encode(), int(step[1]))
            with suppress(zmq.Again):
                self.tracker.receive(0)
        self.read_events()
        return b"".join(sorted(self.tracker.take_departed())).decode()


@pytest.mark.parametrize(
    ("script", "departed"),
    [
        ("+7 a7 +8 b8 -7", "a"),
        ("+7 -7 a7", "a"),
        ("+7 a7 -7 +7 b7", "a"),
        ("+7 a7 -7 +7 a7", ""),
        ("+7 a7 +8 a8 -7", ""),
        ("+7 a7 +8 a8 -8", "a"),
        ("+7 -7 +7 b7 a7 a7", ""),
        ("+7 -7 +7 b7 a7 . b7", "a"),
        ("+7 -7 +7 b7 a7 -7", "ab"),
        ("+7 a7 -7 a9", ""),
    ],
)
def test_a_reused_descriptor_never_makes_a_connected_peer_depart(script, departed):
    router = Router()
    assert router.run(script) == departed
    assert router.run("") == ""


@on_event_loop
async def test_of_two_peers_with_one_routing_id_only_the_newer_is_served(tmp_path):
    async with staged(True, tmp_path) as stage:
        hub = await stage.open("Hub", ANYWHERE, **FOR_BARE_PEERS)
        await connect(stage, hub, zmq.DEALER, b"worker").send(b"first")
        assert [await hub.receive() for _ in range(2)] == [PeerJoined("worker"), PeerMessage("worker", [b"first"])]
        second = connect(stage, hub, zmq.DEALER, b"worker")
        await second.send(b"second")
        assert await hub.receive() == PeerMessage("worker", [b"second"])
        await hub.send("worker", b"reply")
        assert await second.recv() == b"reply"
