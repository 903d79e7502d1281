"""Binary Star: which server is active, under which token, and what clients notice when servers are killed."""

from __future__ import annotations

import asyncio
import random
import subprocess
import threading
from typing import Any, ClassVar

import pytest
import zmq

from tests.patterns.peers import end, endpoint_of, free_endpoint, raw_socket, start
from tests.patterns.simulated import PatternProcess, seeds
from zmesh.errors import ConfigurationError, RequestTimeout
from zmesh.patterns import (
    AsyncBinaryStarClient,
    AsyncBinaryStarServer,
    BinaryStarClient,
    BinaryStarServer,
    Pulse,
)
from zmesh.patterns.binary_star import (
    CLIENTS,
    OWN_STATUS,
    PEER_STATUS,
    BinaryStarMachine,
    BinaryStarRequest,
    BinaryStarState,
    ServerStatus,
    decode_status,
    encode_status,
)
from zmesh.patterns.lazy_pirate import LazyPirateMachine
from zmesh.patterns.machine.protocol import DeliverItem, Effect, ReopenSocket, ReportError, SendMessage
from zmesh.testing import Host, World, between

REQUEST = [b"C", b"\0\0\0\1", b"", b"x"]


def server(is_primary: bool = True) -> BinaryStarMachine:
    machine = BinaryStarMachine(is_primary=is_primary, started_at_ms=1000)
    machine.start(0.0)
    return machine


def status_of(machine: BinaryStarMachine, now: float) -> Effect[BinaryStarRequest]:
    """What the machine sends when its peer subscribes."""
    return machine.receive(now, OWN_STATUS, [b"\1"])[-1]


def request_to(machine: BinaryStarMachine, now: float) -> BinaryStarRequest:
    """Send a request, and return it as the handler gets it."""
    machine.receive(now, CLIENTS, REQUEST)
    request = machine.queue.take()
    assert request is not None
    return request


def words(effects: list[Effect[BinaryStarRequest]]) -> list[list[bytes]]:
    return [
        list(effect.frames) for effect in effects if isinstance(effect, SendMessage) and effect.socket == OWN_STATUS
    ]


def talk(now: float, one: BinaryStarMachine, two: BinaryStarMachine) -> None:
    """Exchange statuses until nothing changes."""
    heard = [(two, word) for word in words([status_of(one, now)])] + [
        (one, word) for word in words([status_of(two, now)])
    ]
    while heard:
        machine, word = heard.pop(0)
        other = one if machine is two else two
        heard += [(other, answer) for answer in words(machine.receive(now, PEER_STATUS, word))]


# -- the machine -------------------------------------------------------------------------------------------------------


def test_the_bytes_of_a_status() -> None:
    word = ServerStatus(BinaryStarState.ACTIVE, 258, 1, 3)
    assert encode_status(word) == [b"A\0\0\0\0\0\0\1\2\0\0\0\0\0\0\0\1\0\0\0\0\0\0\0\3"]
    assert decode_status(encode_status(word)) == word
    assert [decode_status(frames) for frames in ([], [b""], [b"x" * 25], [b"A" + b"\xff" * 24], [b"", b""])] == [
        None
    ] * 5


def test_only_the_primary_is_active_when_both_servers_are_well() -> None:
    primary, backup = server(), server(is_primary=False)
    assert primary.receive(0.1, CLIENTS, REQUEST) == []
    talk(0.2, primary, backup)
    talk(0.3, primary, backup)
    assert (primary.state, backup.state) == (BinaryStarState.ACTIVE, BinaryStarState.PASSIVE)
    assert len(primary.receive(0.4, CLIENTS, REQUEST)) == 1
    assert primary.queue.take() == BinaryStarRequest(primary.highest_token, REQUEST[:3], [b"x"])
    assert backup.receive(0.4, CLIENTS, REQUEST) == []


def test_the_backup_takes_over_when_the_primary_is_silent_and_a_client_asks() -> None:
    primary, backup = server(), server(is_primary=False)
    talk(0.2, primary, backup)
    talk(0.3, primary, backup)
    for now in (1.3, 2.3, 3.2):
        backup.handle_timeout(now)
    assert backup.receive(3.2, CLIENTS, REQUEST) == []
    said, delivered = backup.receive(3.4, CLIENTS, REQUEST)
    assert isinstance(delivered, DeliverItem)
    assert words([said]) != []
    assert backup.queue.take().token > primary.highest_token
    talk(3.5, primary, backup)
    assert (primary.state, backup.state) == (BinaryStarState.PASSIVE, BinaryStarState.ACTIVE)


def test_a_server_that_was_suspended_is_no_longer_active() -> None:
    primary, backup = server(), server(is_primary=False)
    talk(0.2, primary, backup)
    talk(0.3, primary, backup)
    (delivered,) = primary.receive(0.4, CLIENTS, REQUEST)
    assert isinstance(delivered, DeliverItem)
    assert [
        effect.socket for effect in primary.reply(9.0, primary.queue.take(), [b"y"]) if isinstance(effect, SendMessage)
    ] == [OWN_STATUS, OWN_STATUS]  # These are a claim and a status.
    assert primary.state is BinaryStarState.WAITING
    assert primary.receive(9.1, CLIENTS, REQUEST) == []


def pair_after_a_slow_handler(*, backup_is_asked: bool = False) -> tuple[BinaryStarMachine, BinaryStarMachine]:
    """The primary has needed 5 s for one request, while a second one was queued, and a third one arrived."""
    primary, backup = server(), server(is_primary=False)
    talk(0.2, primary, backup)
    talk(0.3, primary, backup)
    first, second = (request_to(primary, 0.4) for _ in range(2))
    for now in (2.0, 4.0):
        backup.handle_timeout(now)
    if backup_is_asked:
        backup.reply(4.5, request_to(backup, 4.5), [b"z"])
    for word in words(primary.reply(5.4, first, [b"y"])):
        backup.receive(5.4, PEER_STATUS, word)
    assert not primary.may_serve(second)
    primary.hold_or_drop(second)
    assert primary.receive(5.4, CLIENTS, REQUEST) == []
    return primary, backup


def test_a_slow_handler_loses_nothing_if_the_peer_has_not_taken_over() -> None:
    primary, backup = pair_after_a_slow_handler()
    _, reply, *requests = primary.receive(5.5, PEER_STATUS, status_of(backup, 5.5).frames)
    assert reply == SendMessage(CLIENTS, [*REQUEST[:3], b"y"])
    assert [primary.may_serve(primary.queue.take()) for _ in requests] == [True, True]
    assert backup.state is BinaryStarState.PASSIVE


def test_the_work_of_a_slow_server_is_dropped_and_counted_after_a_takeover() -> None:
    primary, backup = pair_after_a_slow_handler(backup_is_asked=True)
    talk(5.5, primary, backup)
    assert (primary.state, primary.dropped) == (BinaryStarState.PASSIVE, 3)


def test_the_work_of_a_slow_server_is_dropped_if_its_peer_was_active_in_between() -> None:
    primary, backup = pair_after_a_slow_handler(backup_is_asked=True)
    (status,) = words(backup.recover_if_suspended(9.0))
    primary.handle_timeout(7.0)
    primary.receive(9.0, PEER_STATUS, status)
    assert (primary.state, primary.dropped) == (BinaryStarState.ACTIVE, 3)


def test_a_slow_server_that_is_cut_off_from_its_peer_needs_a_new_request_to_take_over() -> None:
    primary, _ = pair_after_a_slow_handler()
    for now in (7.0, 9.0):
        primary.handle_timeout(now)
    assert primary.state is BinaryStarState.WAITING
    primary.receive(9.1, CLIENTS, REQUEST)
    assert (primary.state, primary.dropped) == (BinaryStarState.ACTIVE, 3)


def test_a_slow_server_without_a_peer_answers() -> None:
    primary = server()
    primary.handle_timeout(2.0)
    for now in (3.0, 12.0):
        request = request_to(primary, now)
        primary.reply(now + 5, request, [b"y"])
        primary.handle_timeout(now + 7)
        assert SendMessage(CLIENTS, [*REQUEST[:3], b"y"]) in primary.handle_timeout(now + 8)


def test_an_active_server_takes_a_higher_token_than_its_peer_knows() -> None:
    primary = server()
    primary.handle_timeout(1.0)
    primary.handle_timeout(2.0)
    primary.receive(3.0, CLIENTS, REQUEST)
    assert primary.state is BinaryStarState.ACTIVE
    primary.receive(3.1, PEER_STATUS, encode_status(ServerStatus(BinaryStarState.WAITING, 9001, 9001, 0)))
    assert (primary.state, primary.highest_token) == (BinaryStarState.ACTIVE, 9002)


def test_a_server_drops_requests_beyond_its_limit() -> None:
    primary = BinaryStarMachine(is_primary=True, started_at_ms=0, pulse=Pulse(0.1, 0.2), waiting=1)
    assert len(primary.receive(1.0, CLIENTS, REQUEST)) == 1
    primary.handle_timeout(1.1)
    _, delivered = primary.receive(1.2, CLIENTS, REQUEST)
    assert isinstance(delivered, DeliverItem)
    assert primary.receive(1.2, CLIENTS, REQUEST) == []
    assert primary.reply(1.25, primary.queue.take(), [b"y"]) == [SendMessage(CLIENTS, [*REQUEST[:3], b"y"])]
    assert len(primary.receive(1.3, CLIENTS, REQUEST)) == 1


def test_a_request_that_was_dropped_leaves_its_place_to_the_next() -> None:
    primary = BinaryStarMachine(is_primary=True, started_at_ms=0, pulse=Pulse(0.1, 0.2), waiting=1)
    primary.handle_timeout(0.1)
    _, delivered = primary.receive(0.2, CLIENTS, REQUEST)
    assert isinstance(delivered, DeliverItem)
    primary.reply(9.0, primary.queue.take(), [b"late"])  # it was suspended meanwhile
    primary.handle_timeout(9.1)
    assert isinstance(primary.receive(9.2, CLIENTS, REQUEST)[-1], DeliverItem)


def test_of_two_primaries_one_stays_active_and_the_other_fails() -> None:
    one, two = server(), server()
    (failed,) = one.receive(0.1, PEER_STATUS, words([status_of(two, 0.1)])[0])
    assert isinstance(failed, ReportError)
    assert "both Binary Star servers were started with is_primary=True" in str(failed.error)
    for machine in (one, two):  # both take over while they are disconnected
        machine.handle_timeout(2.0)
    one.receive(4.0, CLIENTS, REQUEST)
    two.receive(4.1, CLIENTS, REQUEST)
    assert (one.state, two.state) == (BinaryStarState.ACTIVE, BinaryStarState.ACTIVE)
    assert two.receive(4.2, PEER_STATUS, words([status_of(one, 4.2)])[0]) == []
    assert isinstance(one.receive(4.2, PEER_STATUS, words([status_of(two, 4.2)])[0])[-1], ReportError)
    assert (one.state, two.state) == (BinaryStarState.PASSIVE, BinaryStarState.ACTIVE)


def test_a_client_needs_two_servers() -> None:
    with pytest.raises(ConfigurationError, match="two servers, not 1"):
        BinaryStarClient([free_endpoint()])


# -- on sockets --------------------------------------------------------------------------------------------------------

FAST = Pulse(heartbeat_s=0.1, silence_s=1.0)


def test_a_server_answers_a_plain_req_socket_until_it_is_stopped() -> None:
    tokens: list[int] = []

    def answer(frames: list[bytes], token: int) -> list[bytes]:
        tokens.append(token)
        return frames

    endpoint = free_endpoint()
    with BinaryStarServer(endpoint, free_endpoint(), free_endpoint(), is_primary=True, pulse=FAST) as one:
        serving = threading.Thread(target=lambda: one.serve(answer))
        serving.start()
        with raw_socket(zmq.REQ, connect=endpoint) as client:
            client.set(zmq.REQ_RELAXED, 1)
            client.set(zmq.RCVTIMEO, 300)
            for _ in range(100):  # the first requests come before the server takes over
                client.send(b"x")
                if client.poll(300):
                    break
            assert client.recv_multipart() == [b"x"]
        one.stop()
        serving.join()
        assert one.is_active
    assert tokens[0] > 0
    assert len(dict.fromkeys(tokens)) == 1


@pytest.mark.slow
def test_many_tasks_share_an_asyncio_client() -> None:
    async def main() -> None:
        async def shout(frames: list[bytes], token: int) -> bytes:
            return frames[0].upper()

        with raw_socket(zmq.ROUTER, bind="tcp://127.0.0.1:*") as nobody:
            endpoint, peer = free_endpoint(), endpoint_of(nobody)
            async with AsyncBinaryStarServer(endpoint, free_endpoint(), peer, is_primary=True, pulse=FAST) as one:
                serving = asyncio.create_task(one.serve(shout))
                async with AsyncBinaryStarClient([peer, endpoint], timeout_s=0.3, tries=100) as client:
                    answers = await asyncio.gather(*(client.request(b"a%d" % number) for number in range(50)))
                    assert one.is_active
                assert answers == [[b"A%d" % number] for number in range(50)]
                serving.cancel()

    asyncio.run(main())


SERVER = """
import sys
from zmesh.patterns import BinaryStarServer, Pulse
clients, own, peer, is_primary = sys.argv[1:]
with BinaryStarServer(clients, own, peer, is_primary=is_primary == "1", pulse=Pulse(0.1, 1.0)) as server:
    print("ready", flush=True)
    server.serve(lambda frames, token: [frames[0].upper(), b"%d" % token])
"""


@pytest.mark.slow
def test_every_request_is_answered_while_one_server_after_the_other_is_killed() -> None:
    clients, words_at = [free_endpoint() for _ in range(2)], [free_endpoint() for _ in range(2)]

    def launch(index: int) -> subprocess.Popen[str]:
        process = start(SERVER, clients[index], words_at[index], words_at[1 - index], "10"[index])
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        return process

    servers = [launch(0), launch(1)]
    highest = 0
    try:
        with BinaryStarClient(clients, timeout_s=0.4, tries=100) as client:
            for life in range(4):
                for number in range(20):
                    body, token = client.request(b"a%d-%d" % (life, number))
                    assert body == b"A%d-%d" % (life, number)
                    assert int(token) >= highest
                    highest = int(token)
                end(servers[life % 2])
                servers[life % 2] = launch(life % 2)
    finally:
        for process in servers:
            end(process)


# -- in the simulator --------------------------------------------------------------------------------------------------


SERVERS = ("n0", "n1")
SEEDS = 12  # the simulation must notice a missing rule within so many


class FencedStore:
    """What the servers write to. It refuses old tokens; unless ``is_fenced``, an old token fails the simulation."""

    def __init__(self, is_fenced: bool) -> None:
        self.is_fenced = is_fenced
        self.highest = 0
        self.holders: dict[int, str] = {}
        self.refused = 0

    def write(self, host: Host, token: int) -> bool:
        if self.holders.setdefault(token, host.name) != host.name:
            host.world.fail(host, "two servers have the same token")
        if token >= self.highest:
            self.highest = token
            return True
        if not self.is_fenced:
            host.world.fail(host, "it acts although another one has taken over")
        self.refused += 1
        return False


class ServerProcess(PatternProcess):
    machine_class: ClassVar[type[BinaryStarMachine]] = BinaryStarMachine
    store: ClassVar[FencedStore]

    def __init__(self, host: Host) -> None:
        is_primary = host.name == SERVERS[0]
        other = SERVERS[is_primary]
        machine = self.machine_class(is_primary=is_primary, started_at_ms=host.wall_ms)
        super().__init__(host, machine, {}, {OWN_STATUS: [(other, PEER_STATUS)]})

    def arrived(self, outcome: DeliverItem[Any] | ReportError) -> None:
        assert isinstance(outcome, DeliverItem)
        request: BinaryStarRequest = self.machine.queue.take()
        if self.store.write(self.host, request.token):
            self.host.after(0.01, lambda: self.perform(self.machine.reply(self.host.now, request, request.body)))


class ClientProcess(PatternProcess):
    def __init__(self, host: Host) -> None:
        machine = LazyPirateMachine(timeout_s=0.5, tries=5, servers=SERVERS)
        super().__init__(host, machine, {name: (name, CLIENTS) for name in SERVERS})
        self.asked = self.answers = 0

    def start(self, now: float) -> None:
        super().start(now)
        self._ask()

    def _ask(self) -> None:
        self.asked += 1
        request = b"%d" % self.asked
        self.ask(
            lambda now, call_id: self.machine.request(now, call_id, [request]),
            lambda outcome: self._settled(request, outcome),
        )

    def _settled(self, request: bytes, outcome: Any) -> None:
        is_answered = isinstance(outcome, DeliverItem)
        if outcome.item != [request] if is_answered else not isinstance(outcome.error, RequestTimeout):
            self.host.world.fail(self.host, f"{request!r}: {outcome}")
        self.answers += is_answered
        self.host.after(0.02, self._ask)


def _disturb(world: World, chance: random.Random, may_cut: bool) -> None:
    name, length_s = chance.choice(SERVERS), chance.uniform(0.5, 8.0)
    what = chance.choice(("kill", "pause", "cut") if may_cut else ("kill", "pause"))
    if what == "cut":
        cut = between(("n0", "client0"), ("n1", "client1"))
        world.network.apply(*cut)
        world.run_for(length_s)
        world.network.lift(*cut)
    elif what == "kill":
        world.hosts[name].kill()
        world.run_for(length_s)
        world.hosts[name].start()
    else:
        world.hosts[name].pause_for(length_s)
        world.run_for(length_s)


def simulate(seed: int, *, may_cut: bool, machine: type[BinaryStarMachine] = BinaryStarMachine) -> FencedStore:
    """Kill, pause and disconnect servers; then check that one of them answers the clients."""
    world, store = World(seed), FencedStore(is_fenced=may_cut)
    server = type("Server", (ServerProcess,), {"machine_class": machine, "store": store})
    servers = [world.add(name, server) for name in SERVERS]
    clients = [world.add(f"client{number}", ClientProcess) for number in range(2)]
    for host in (*servers, *clients):
        host.start()
    chance = world.random("faults")
    for _ in range(12):
        world.run_for(chance.uniform(0.1, 6.0))
        _disturb(world, chance, may_cut)
    world.run_for(10.0)
    before = [host.process.answers for host in clients]
    world.run_for(5.0)
    gained = [host.process.answers - old for host, old in zip(clients, before, strict=True)]
    states = sorted(host.process.machine.state.value for host in servers)
    world.close()
    assert min(gained) > 50, "nobody acts"
    assert states == [BinaryStarState.ACTIVE.value, BinaryStarState.PASSIVE.value]
    return store


# The last seed has found a server that believed what had been said before it slept.
@pytest.mark.computes
@pytest.mark.parametrize("seed", [*seeds(7, quick=2), 178])
def test_only_one_server_is_active_at_a_time(seed: int) -> None:
    assert simulate(seed, may_cut=False).refused == 0


@pytest.mark.slow
@pytest.mark.computes
def test_after_a_network_partition_the_lower_token_is_refused() -> None:
    assert sum(simulate(seed, may_cut=True).refused for seed in range(5)) > 0


class NeverAsksAgain(BinaryStarMachine):
    """Does not notice that it was suspended."""

    def recover_if_suspended(self, now: float) -> list[Effect[BinaryStarRequest]]:
        return []


class ActsAtOnce(BinaryStarMachine):
    """Takes over although the peer is active."""

    def take_over_if_silent(self, now: float) -> list[Effect[BinaryStarRequest]]:
        self.peer_heard_at = -1000.0
        return super().take_over_if_silent(now)


class StartsFromZero(BinaryStarMachine):
    """Its tokens restart with each start."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings | {"started_at_ms": 0})


@pytest.mark.ablation
@pytest.mark.computes
@pytest.mark.slow
@pytest.mark.parametrize(
    ("machine", "may_cut", "complaint"),
    [
        (NeverAsksAgain, False, "another one has taken over"),
        (ActsAtOnce, False, "another one has taken over"),
        (StartsFromZero, True, "nobody acts"),
    ],
)
def test_the_simulation_notices_when_a_rule_is_missing(
    machine: type[BinaryStarMachine], may_cut: bool, complaint: str
) -> None:
    def fails(seed: int) -> bool:
        try:
            simulate(seed, may_cut=may_cut, machine=machine)
        except Exception as failure:  # noqa: BLE001 - whatever the simulation finds
            return complaint in str(failure)
        return False

    assert any(fails(seed) for seed in range(SEEDS))


def test_a_server_reconnects_to_a_silent_peer_and_after_a_suspension() -> None:
    """The peer's system may have ended the connection, and then nothing arrives on it any more."""
    server = BinaryStarMachine(is_primary=True, started_at_ms=1)
    server.start(0.0)
    times = [1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 60.0, 61.0, 62.0]
    assert [now for now in times if ReopenSocket(PEER_STATUS) in server.handle_timeout(now)] == [3.0, 6.0, 61.0]
