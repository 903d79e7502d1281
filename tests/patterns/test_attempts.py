"""With default arguments, a client waits for a slow server, but soon resends a request that no server has."""

import math
from collections import deque
from contextlib import closing

import pytest

from tests.patterns.simulated import PatternProcess
from zmesh.errors import RequestTimeout
from zmesh.patterns import binary_star, transfer
from zmesh.patterns.binary_star import OWN_STATUS, PEER_STATUS, BinaryStarMachine
from zmesh.patterns.freelance import PONG, FreelanceClientMachine, FreelanceServerMachine
from zmesh.patterns.lazy_pirate import SERVER, LazyPirateMachine
from zmesh.patterns.machine.handler_queue import CLIENTS
from zmesh.patterns.machine.handlers import ACCEPTS_ERRORS, ErrorReply
from zmesh.patterns.machine.protocol import (
    ConnectionHealth,
    DeliverItem,
    Progress,
    ReopenSocket,
    ReportError,
    SendMessage,
)
from zmesh.patterns.majordomo import MajordomoBrokerMachine, MajordomoClientMachine, MajordomoCodec
from zmesh.patterns.paranoid_pirate import QUEUE, WORKERS, WorkerMachine
from zmesh.patterns.shared_client import SharedClientMachine
from zmesh.patterns.transfer import TransferClientMachine, TransferServerMachine, Window
from zmesh.testing import World

pytestmark = pytest.mark.computes

INTACT = ConnectionHealth(is_established=True, ended_at=-math.inf)


class Client(PatternProcess):
    """Reports the health of its connections, as a driver does. ``outcomes`` has each outcome with its time."""

    def __init__(self, host, machine, connected):
        super().__init__(host, machine, connected)
        self.outcomes = []
        self._ended_at = dict.fromkeys(connected, -math.inf)

    def arrived(self, outcome):
        self.outcomes.append((self.host.now, outcome))

    def request(self):
        self.host.after(0.0, self._request, b"x")

    def _request(self, body):
        if isinstance(self.machine, MajordomoClientMachine):
            self.perform(self.machine.ask(self.host.now, b"slow", [body]))
        elif isinstance(self.machine, TransferClientMachine):
            self.perform(self.machine.fetch(self.host.now, body, 0))
        else:
            self.ask(lambda now, call_id: self.machine.request(now, call_id, [body]), self.arrived)

    def disconnected(self, now, peer):
        super().disconnected(now, peer)
        self._ended_at |= {socket: now for socket, (host, _) in self.connected.items() if host == peer}
        self._report_health()

    def handle_timeout(self, now):
        self._report_health()
        super().handle_timeout(now)

    def _report_health(self):
        for socket, (host, _) in self.connected.items():
            is_up = self.host.world.hosts[host].process is not None
            self.machine.update_health(socket, ConnectionHealth(is_up, self._ended_at[socket]))

    def routing_id_of(self, name):
        # A zmesh client's routing id has this prefix, and the simulator takes the host's name from the same place.
        assert self.host.name.encode().startswith(ACCEPTS_ERRORS)
        return super().routing_id_of(name)


class Server(PatternProcess):
    """Handles one request at a time. A blocking one does nothing else meanwhile."""

    def __init__(self, host, scene, machine, connected=None, published=None):
        super().__init__(host, machine, connected or {}, published)
        self._scene = scene
        self._requests = deque()

    def arrived(self, outcome):
        has_queue = isinstance(self.machine, FreelanceServerMachine | BinaryStarMachine)
        self._requests.append(self.machine.queue.take() if has_queue else outcome.item)
        if len(self._requests) == 1:
            self._begin()

    def _begin(self):
        self._scene.runs.append((self.host.name, self.host.now - self._scene.began_at))
        self.host.after(self._scene.handler_s, self._finish)
        if self._scene.is_blocking:
            self.host.pause_for(self._scene.handler_s)

    def _finish(self):
        request = self._requests[0]
        if isinstance(self.machine, WorkerMachine):
            self.perform(self.machine.reply(self.host.now, [b"done"]))
        elif isinstance(self.machine, TransferServerMachine):
            self.perform(self.machine.reply(self.host.now, request, None))
        else:
            self.perform(self.machine.reply(self.host.now, request, [b"done"]))
        self._requests.popleft()
        if self._requests:
            self._begin()


class Scene:
    """The servers "a" and perhaps "b" of one pattern, and a client. Times count from the first request."""

    def __init__(self, world, pattern, handler_s, *, is_blocking=False, **arguments):
        self.world = world
        self.handler_s = handler_s
        self.is_blocking = is_blocking
        self.runs = []
        self.began_at = 0.0
        machine, connected = getattr(self, f"_{pattern}")(arguments)
        host = world.add(f"{ACCEPTS_ERRORS.decode()}client", lambda host: Client(host, machine, connected))
        host.start()
        self.client = host.process
        world.run_for(5.0)
        self.began_at = host.now

    def _serve(self, name, new_machine, connected=None, published=None):
        self.world.add(name, lambda host: Server(host, self, new_machine(), connected, published)).start()

    def _lazy_pirate(self, arguments):
        self._serve("a", lambda: FreelanceServerMachine(1000))
        return LazyPirateMachine(**arguments), {SERVER: ("a", CLIENTS)}

    def _shared(self, arguments):
        self._serve("a", lambda: FreelanceServerMachine(1000))
        return SharedClientMachine(**arguments), {SERVER: ("a", CLIENTS)}

    def _freelance(self, arguments, servers="a"):
        for name in servers:
            self._serve(name, lambda: FreelanceServerMachine(1000))
        return FreelanceClientMachine(list(servers), **arguments), {name: (name, CLIENTS) for name in servers}

    def _freelance_pair(self, arguments):
        return self._freelance(arguments, "ab")

    def _majordomo(self, arguments):
        def new_worker():
            return WorkerMachine(MajordomoCodec(1), self.world.random("pauses"), service=b"slow")

        self._serve("broker", MajordomoBrokerMachine)
        self._serve("a", new_worker, {QUEUE: ("broker", WORKERS)})
        return MajordomoClientMachine(1, **arguments), {SERVER: ("broker", WORKERS)}

    def _transfer(self, arguments):
        self._serve("a", TransferServerMachine)
        return TransferClientMachine(**arguments), {SERVER: ("a", CLIENTS)}

    def _binary_star(self, arguments):
        for name, peer in ("ab", "ba"):
            self._serve(
                name,
                lambda is_primary=name == "a": BinaryStarMachine(is_primary=is_primary, started_at_ms=1000),
                published={OWN_STATUS: [(peer, PEER_STATUS)]},
            )
        machine = LazyPirateMachine(
            tries=binary_star.TRIES, servers="ab", default_timeout_s=binary_star.TIMEOUT_S, **arguments
        )
        return machine, {name: (name, CLIENTS) for name in "ab"}

    def _first_outcome_after(self, kind):
        at, outcome = self.client.outcomes[0]
        assert isinstance(outcome, kind), outcome
        assert kind is DeliverItem or isinstance(outcome.error, RequestTimeout)
        return about(at - self.began_at)

    def answered_after(self):
        return self._first_outcome_after(DeliverItem)

    def failed_after(self):
        return self._first_outcome_after(ReportError)


def about(seconds):
    return pytest.approx(seconds, abs=0.2)


@pytest.fixture
def world():
    with closing(World(1)) as world:
        yield world


DIRECT = ["lazy_pirate", "shared", "freelance", "transfer"]
ONE_SERVER = [*DIRECT, "majordomo"]


@pytest.mark.parametrize("pattern", ONE_SERVER)
@pytest.mark.parametrize("is_blocking", [False, True])
@pytest.mark.parametrize("handler_s", [0.1, 2.4, 3.0, 8.0, 17.0, 29.5])
def test_slow_work_runs_once_and_is_answered(world, pattern, is_blocking, handler_s):
    scene = Scene(world, pattern, handler_s, is_blocking=is_blocking)
    scene.client.request()
    world.run_for(100.0)
    assert scene.answered_after() == handler_s
    assert len(scene.runs) == 1


@pytest.mark.parametrize(("pattern", "seconds"), [*((name, 90.0) for name in ONE_SERVER), ("binary_star", 39.0)])
def test_a_hung_server_fails_a_request_after_its_long_attempts(world, pattern, seconds):
    scene = Scene(world, pattern, 1000.0)
    scene.client.request()
    world.run_for(100.0)
    assert scene.failed_after() == seconds


@pytest.mark.parametrize("pattern", [*ONE_SERVER, "freelance_pair", "binary_star"])
def test_a_timeout_that_the_user_has_set_is_not_extended(world, pattern):
    scene = Scene(world, pattern, 1000.0, timeout_s=2.5)
    scene.client.request()
    world.run_for(30.0)
    assert scene.failed_after() == (25.0 if pattern == "binary_star" else 7.5)


@pytest.mark.parametrize("pattern", [*ONE_SERVER, "freelance_pair", "binary_star"])
def test_absent_servers_fail_a_request_after_short_attempts(world, pattern):
    scene = Scene(world, pattern, 0.1)
    for name, _ in scene.client.connected.values():
        world.hosts[name].kill()
    scene.client.request()
    world.run_for(12.0)
    assert scene.failed_after() == (10.0 if pattern == "binary_star" else 7.5)


@pytest.mark.parametrize("pattern", DIRECT)
@pytest.mark.parametrize("killed_after_s", [0.5, 4.0, 11.0, 19.0])
def test_a_restarted_server_soon_gets_the_request_and_has_time_for_it(world, pattern, killed_after_s):
    scene = Scene(world, pattern, 20.0)
    scene.client.request()
    world.run_for(killed_after_s)
    world.hosts["a"].kill()
    world.run_for(0.3)
    world.hosts["a"].start()
    world.run_for(100.0)
    _, (_, repeated_after_s) = scene.runs
    assert repeated_after_s < killed_after_s + 2.6
    assert scene.answered_after() == repeated_after_s + 20.0


@pytest.mark.parametrize("pattern", DIRECT)
def test_a_restart_before_the_request_does_not_shorten_the_wait(world, pattern):
    scene = Scene(world, pattern, 20.0)
    world.hosts["a"].kill()
    world.hosts["a"].start()
    world.run_for(2.0)
    scene.client.request()
    world.run_for(100.0)
    assert scene.answered_after() == 22.0
    assert len(scene.runs) == 1


def test_the_client_waits_while_the_broker_replaces_a_dead_worker(world):
    scene = Scene(world, "majordomo", 10.0)
    scene.client.request()
    world.run_for(4.0)
    world.hosts["a"].kill()
    world.hosts["a"].start()
    world.run_for(100.0)
    _, (_, repeated_after_s) = scene.runs
    assert repeated_after_s < 5.5
    assert scene.answered_after() == repeated_after_s + 10.0


@pytest.mark.parametrize("pattern", ["shared", "freelance"])
@pytest.mark.parametrize("is_blocking", [False, True])
def test_concurrent_requests_wait_for_their_turn(world, pattern, is_blocking):
    scene = Scene(world, pattern, 6.0, is_blocking=is_blocking)
    for _ in range(5):
        scene.client.request()
        world.run_for(1.3)
    world.run_for(100.0)
    assert [type(outcome) for _, outcome in scene.client.outcomes] == [DeliverItem] * 5
    assert len(scene.runs) == 5


def test_freelance_waits_for_a_server_that_is_too_busy_for_pings(world):
    scene = Scene(world, "freelance", 0.1)
    world.hosts["a"].pause_for(25.0)
    world.run_for(5.0)
    scene.client.request()
    world.run_for(100.0)
    assert scene.answered_after() == 25.1
    assert len(scene.runs) == 1


@pytest.mark.parametrize("is_blocking", [False, True])
@pytest.mark.parametrize("handler_s", [3.0, 6.0, 12.0, 29.0])
def test_freelance_asks_each_slow_server_once_and_takes_the_first_reply(world, is_blocking, handler_s):
    scene = Scene(world, "freelance_pair", handler_s, is_blocking=is_blocking)
    scene.client.request()
    world.run_for(100.0)
    assert scene.runs == [("a", about(0.0)), ("b", about(2.5))]
    assert scene.answered_after() == handler_s


@pytest.mark.parametrize(
    ("handler_s", "is_blocking"), [(1.5, True), (1.9, True), *((seconds, False) for seconds in (1.5, 2.5, 7.3, 29.0))]
)
def test_a_slow_binary_star_server_runs_each_request_once(world, handler_s, is_blocking):
    scene = Scene(world, "binary_star", handler_s, is_blocking=is_blocking)
    for _ in range(3):
        scene.client.request()
        world.run_for(handler_s + 0.1)
    world.run_for(100.0)
    assert scene.answered_after() == handler_s
    assert [type(outcome) for _, outcome in scene.client.outcomes] == [DeliverItem] * 3
    assert [name for name, _ in scene.runs] == ["a"] * 3


@pytest.mark.parametrize("failure", ["kill", "freeze"])
def test_the_backup_takes_a_copy_of_the_request_that_it_dropped_while_passive(world, failure):
    scene = Scene(world, "binary_star", 4.0)
    scene.client.request()
    world.run_for(0.5)
    if failure == "kill":
        world.hosts["a"].kill()
    else:
        world.hosts["a"].pause_for(1000.0)
    world.run_for(100.0)
    _, (name, repeated_after_s) = scene.runs
    assert name == "b"
    assert repeated_after_s < 5.2
    assert scene.answered_after() == repeated_after_s + 4.0


# -- single machines ---------------------------------------------------------------------------------------------------


def test_a_binary_star_server_runs_the_copy_of_a_request_that_it_has_lost():
    server = BinaryStarMachine(is_primary=True, started_at_ms=1000)
    server.start(0.0)
    server.handle_timeout(2.0)
    client = ACCEPTS_ERRORS + b"1"
    *_, delivered = server.receive(3.0, CLIENTS, [client, b"\0\0\0\1", b"", b"x"])
    copy = [client, b"\x80\0\0\1", b"", b"x"]
    assert server.receive(3.1, CLIENTS, copy) == []
    server.abandon(3.2, delivered.item)
    assert [type(effect) for effect in server.receive(3.3, CLIENTS, copy)] == [DeliverItem]


@pytest.mark.parametrize("machine", [LazyPirateMachine, SharedClientMachine])
@pytest.mark.parametrize("fault", ["has_unacknowledged", "is_unreachable"])
def test_a_request_that_the_host_has_not_acknowledged_is_resent_after_the_short_timeout(machine, fault):
    client = machine()
    (sent,) = client.request(0.0, 1, [b"x"])
    client.update_health(SERVER, INTACT._replace(**{fault: True}))
    assert client.handle_timeout(2.5) == [ReopenSocket(SERVER), sent]


@pytest.mark.parametrize("machine", [LazyPirateMachine, SharedClientMachine])
def test_a_reply_that_stops_halfway_is_requested_again_after_the_short_timeout(machine):
    client = machine()
    (sent,) = client.request(0.0, 1, [b"x"])
    client.update_health(SERVER, INTACT)
    client.progress(1.0, Progress(SERVER, received_bytes=5000, sent_bytes=0))
    assert client.handle_timeout(3.5) == [ReopenSocket(SERVER), sent]
    assert client.handle_timeout(6.0) == []


@pytest.mark.parametrize("machine", [LazyPirateMachine, SharedClientMachine])
def test_the_first_request_after_a_lost_connection_gets_a_new_routing_id(machine):
    client = machine()
    client.update_health(SERVER, INTACT._replace(ended_at=1.0))
    reopening, sent = client.request(2.0, 1, [b"x"])
    assert reopening == ReopenSocket(SERVER)
    client.receive(2.1, SERVER, sent.frames)
    assert [type(effect) for effect in client.request(3.0, 2, [b"y"])] == [SendMessage]


def test_a_shared_request_that_waits_for_room_in_the_queue_keeps_its_attempts():
    client = SharedClientMachine(tries=1)
    client.update_health(SERVER, INTACT)
    (first,) = client.request(0.0, 1, [b"x"])
    (second,) = client.request(0.0, 2, [b"y"])
    client.unsent(0.0, SERVER, second.frames)
    assert client.handle_timeout(2.5) == client.handle_timeout(5.0) == []
    assert client.receive(6.0, SERVER, first.frames) == [DeliverItem([b"x"], 1), second]


def test_freelance_does_not_wait_for_a_server_that_has_answered_with_an_error():
    client = FreelanceClientMachine(["a", "b"], at_once=2, tries=1)
    for server in "ab":
        client.receive(0.0, server, [PONG])
    sent, _ = client.request(0.0, 1, [b"x"])
    client.receive(0.1, "a", [sent.frames[0], *ErrorReply.of("ValueError", "no")])
    client.update_health("a", INTACT)
    client.update_health("b", ConnectionHealth(is_established=False, ended_at=1.0))
    assert isinstance(client.handle_timeout(2.5)[-1], ReportError)


def test_a_transfer_that_the_server_has_forgotten_resumes_after_the_short_timeout():
    server = TransferServerMachine(idle_s=60.0)
    client = TransferClientMachine(Window(chunks=1))
    client.update_health(SERVER, INTACT)
    (fetch,) = client.fetch(0.0, b"file", 0)
    (read,) = server.receive(0.0, CLIENTS, [b"client", *fetch.frames])
    (chunk,) = server.reply(0.0, read.item, b"data")
    (delivered,) = client.receive(0.0, SERVER, chunk.frames[1:])
    server.handle_timeout(60.0)
    (credit,) = client.take(70.0, delivered.item)
    (unknown,) = server.receive(70.0, CLIENTS, [b"client", *credit.frames])
    assert unknown.frames[1].startswith(transfer.UNKNOWN)
    client.receive(70.0, SERVER, unknown.frames[1:])
    reopening, resumption = client.handle_timeout(72.5)
    assert reopening == ReopenSocket(SERVER)
    assert resumption.frames[0].startswith(transfer.FETCH)
