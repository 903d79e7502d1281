"""Freelance: the protocol of 10/FLP, and servers that are killed one after the other."""

from __future__ import annotations

import asyncio
import random
import subprocess
import threading
import time
from typing import Any, ClassVar

import pytest
import zmq

from tests.patterns.peers import end, endpoint_of, free_endpoint, raw_socket, start
from tests.patterns.simulated import PatternProcess
from zmesh.errors import ConfigurationError, RequestTimeout
from zmesh.patterns import AsyncFreelanceClient, AsyncFreelanceServer, FreelanceClient, FreelanceServer, Pulse
from zmesh.patterns.freelance import CLIENTS, PING, PONG, FreelanceClientMachine, FreelanceServerMachine
from zmesh.patterns.machine.protocol import DeliverItem, ReopenSocket, ReportError, SendMessage
from zmesh.testing import Host, World, between

ONE, TWO, THREE = "tcp://one", "tcp://two", "tcp://three"
FIRST = b"zmesh1:\0\0\0\0\0\0\0\1"
FAST = Pulse(heartbeat_s=0.1, silence_s=1.0)


def client_of(*present: str, **settings: Any) -> FreelanceClientMachine:
    """A client that knows these servers as present."""
    machine = FreelanceClientMachine([ONE, TWO, THREE], timeout_s=2.0, **settings)
    assert machine.start(0.0) == [SendMessage(endpoint, [PING]) for endpoint in (ONE, TWO, THREE)]
    for endpoint in present:
        assert machine.receive(0.1, endpoint, [PONG]) == []
    return machine


# -- the client's judgement --------------------------------------------------------------------------------------------


def test_a_request_is_tried_on_one_server_after_the_other() -> None:
    machine = client_of(TWO, THREE)
    assert machine.request(0.2, 1, [b"x"]) == [SendMessage(TWO, [FIRST, b"x"])]
    assert SendMessage(THREE, [FIRST, b"x"]) in machine.handle_timeout(2.2)
    assert SendMessage(TWO, [FIRST, b"x"]) in machine.handle_timeout(
        4.2
    )  # all servers have had it, so it begins with the first again
    failed = [effect for effect in machine.handle_timeout(6.2) if isinstance(effect, ReportError)]
    assert [type(effect.error) for effect in failed] == [RequestTimeout]


def test_a_request_waits_until_a_server_answers_pings() -> None:
    machine = client_of()
    assert machine.request(0.2, 1, [b"x"]) == []
    assert machine.receive(0.3, TWO, [PONG]) == [SendMessage(TWO, [FIRST, b"x"])]
    assert machine.receive(0.4, TWO, [FIRST, b"y", b"z"]) == [DeliverItem([b"y", b"z"], 1)]
    assert machine.receive(0.5, TWO, [FIRST, b"y"]) == []


def test_the_requests_of_a_silent_server_go_to_others_at_once() -> None:
    machine = client_of(ONE, TWO)
    machine.handle_timeout(1.0)
    machine.receive(1.1, TWO, [PONG])
    machine.request(2.5, 1, [b"x"])
    machine.handle_timeout(3.0)
    machine.receive(3.1, TWO, [PONG])
    effects = machine.handle_timeout(4.0)
    assert effects[:2] == [ReopenSocket(ONE), SendMessage(TWO, [FIRST, b"x"])]
    assert machine.present() == [TWO]


def test_a_request_that_was_given_up_is_not_sent_again() -> None:
    client = FreelanceClientMachine([ONE], timeout_s=1.0)
    client.start(0.0)
    client.request(0.0, 7, [b"x"])
    client.cancel(0.5, 7)
    assert client.receive(0.6, ONE, [PONG]) == []


def test_of_several_answers_the_first_one_counts() -> None:
    machine = client_of(ONE, TWO, THREE, at_once=2)
    assert machine.request(0.2, 1, [b"x"]) == [SendMessage(ONE, [FIRST, b"x"]), SendMessage(TWO, [FIRST, b"x"])]
    assert machine.receive(0.3, TWO, [FIRST, b"2"]) == [DeliverItem([b"2"], 1)]
    assert machine.receive(0.3, ONE, [FIRST, b"1"]) == []


def test_settings_that_cannot_work_are_refused() -> None:
    with pytest.raises(ConfigurationError, match="must contain at least one server"):
        FreelanceClientMachine([])


# -- the specification -------------------------------------------------------------------------------------------------


def test_a_client_understands_a_server_that_only_knows_the_specification() -> None:
    with raw_socket(zmq.ROUTER, bind="tcp://127.0.0.1:*") as server:

        def serve() -> None:
            while True:
                client, control, *body = server.recv_multipart()
                if not body:
                    assert control == b"PING"
                    server.send_multipart([client, b"PONG"])
                else:
                    server.send_multipart([client, control, b"re", *body])
                    return

        thread = threading.Thread(target=serve)
        thread.start()
        with FreelanceClient([free_endpoint(), endpoint_of(server)], timeout_s=20.0) as client:
            assert client.request(b"a", b"b") == [b"re", b"a", b"b"]
        thread.join()


def test_a_client_that_only_knows_the_specification_finds_the_server_by_its_endpoint() -> None:
    endpoint = free_endpoint()
    server = FreelanceServer(endpoint)
    thread = threading.Thread(target=server.serve, args=(lambda frames: [b"re", *frames],))
    thread.start()
    with raw_socket(zmq.ROUTER, connect=endpoint) as client:
        client.set(zmq.ROUTER_MANDATORY, 1)
        while True:
            try:
                client.send_multipart([endpoint.encode(), b"PING"])
                break
            except zmq.ZMQError:  # not connected yet
                time.sleep(0)
        assert client.recv_multipart() == [endpoint.encode(), b"PONG"]
        for garbage in ([], [b"x"], [b"PONG"]):
            client.send_multipart([endpoint.encode(), *garbage])
        client.send_multipart([endpoint.encode(), b"control", b"a", b"b"])
        assert client.recv_multipart() == [endpoint.encode(), b"control", b"re", b"a", b"b"]
    server.stop()
    thread.join()
    server.close()


def test_a_server_drops_requests_beyond_its_limit() -> None:
    service = FreelanceServerMachine(waiting=1)
    (delivered,) = service.receive(0.0, CLIENTS, [b"C", b"1", b"x"])
    assert service.receive(0.0, CLIENTS, [b"C", b"2", b"x"]) == []
    assert isinstance(delivered, DeliverItem)
    assert service.reply(0.1, service.queue.take(), [b"y"]) == [SendMessage(CLIENTS, [b"C", b"1", b"y"])]
    assert service.receive(0.2, CLIENTS, [b"C", b"3", b"x"]) != []
    assert service.losses.total == 1


# -- the failure story -------------------------------------------------------------------------------------------------


def test_many_tasks_ask_two_servers_at_the_same_time() -> None:
    async def main() -> None:
        async def shout(frames: list[bytes]) -> bytes:
            await asyncio.sleep(0)
            return frames[0].upper()

        async with (
            AsyncFreelanceServer("tcp://127.0.0.1:*") as one,
            AsyncFreelanceServer("tcp://127.0.0.1:*") as two,
            AsyncFreelanceClient([one.endpoint(), two.endpoint()], at_once=2, timeout_s=20.0) as client,
        ):
            serving = [asyncio.create_task(server.serve(shout)) for server in (one, two)]
            answers = await asyncio.gather(*(client.request(b"a%d" % number) for number in range(200)))
            assert answers == [[b"A%d" % number] for number in range(200)]
            for task in serving:
                task.cancel()

    asyncio.run(main())


def test_a_cancelled_error_of_the_handler_ends_serving_and_not_just_one_of_its_tasks() -> None:
    def handle(_: list[bytes]) -> bytes:
        raise asyncio.CancelledError

    async def main() -> None:
        async with (
            AsyncFreelanceServer("tcp://127.0.0.1:*") as server,
            AsyncFreelanceClient([server.endpoint()]) as client,
        ):
            serving, asking = (
                asyncio.create_task(server.serve(handle, raise_errors=True)),
                asyncio.ensure_future(client.request(b"a")),
            )
            ended, _ = await asyncio.wait([serving], timeout=10.0)
            asking.cancel()
            assert ended

    asyncio.run(main())


SERVER = """
import sys
from zmesh.patterns import FreelanceServer
with FreelanceServer(sys.argv[1]) as server:
    print("ready", flush=True)
    server.serve(lambda frames: frames[0].upper())
"""


@pytest.mark.slow
def test_every_request_is_answered_while_one_server_after_the_other_is_killed() -> None:
    endpoints = [free_endpoint() for _ in range(2)]
    servers: list[subprocess.Popen[str]] = [start(SERVER, endpoint) for endpoint in endpoints]
    try:
        with FreelanceClient(endpoints, timeout_s=1.0, tries=30, pulse=FAST) as client:
            for life in range(4):
                for number in range(20):
                    assert client.request(b"a%d-%d" % (life, number)) == [b"A%d-%d" % (life, number)]
                end(servers[life % 2])
                assert client.request(b"at once") == [b"AT ONCE"]
                servers[life % 2] = start(SERVER, endpoints[life % 2])
                stdout = servers[life % 2].stdout
                assert stdout is not None
                assert stdout.readline() == "ready\n"
    finally:
        for server in servers:
            end(server)


# -- the simulator -----------------------------------------------------------------------------------------------------

HOSTS = ("n0", "n1", "n2")  # the last one has no faults


class ServerProcess(PatternProcess):
    def __init__(self, host: Host) -> None:
        super().__init__(host, FreelanceServerMachine(1000), {})

    def arrived(self, outcome: Any) -> None:
        request = self.machine.queue.take()
        answer = [b"re", *request.body]
        self.host.after(0.01, lambda: self.perform(self.machine.reply(self.host.now, request, answer)))


class ClientProcess(PatternProcess):
    machine_class: ClassVar[type[FreelanceClientMachine]] = FreelanceClientMachine

    def __init__(self, host: Host) -> None:
        machine = self.machine_class(HOSTS, timeout_s=0.8)
        super().__init__(host, machine, {name: (name, CLIENTS) for name in HOSTS})
        self.answers = 0

    def start(self, now: float) -> None:
        super().start(now)
        self._ask()

    def _ask(self) -> None:
        request = b"%d" % self.answers
        self.ask(
            lambda now, call_id: self.machine.request(now, call_id, [request]),
            lambda outcome: self._settled(request, outcome),
        )

    def _settled(self, request: bytes, outcome: Any) -> None:
        if not isinstance(outcome, DeliverItem) or outcome.item != [b"re", request]:
            self.host.world.fail(self.host, f"{request!r}: {outcome}")
        self.answers += 1
        self.host.after(0.02, self._ask)


def simulate(seed: int, client_class: type[ClientProcess] = ClientProcess) -> int:
    """Kill and disconnect two of three servers at random. Returns the number of answers."""
    world = World(seed)
    chance: random.Random = world.random("faults")
    for name in HOSTS:
        world.add(name, ServerProcess).start()
    client = world.add("client", client_class)
    client.start()
    for _ in range(20):
        world.run_for(chance.uniform(0.1, 2.0))
        name = chance.choice(HOSTS[:2])
        if chance.random() < 0.5:
            world.hosts[name].kill()
            world.run_for(chance.uniform(0.1, 4.0))
            world.hosts[name].start()
        else:
            cut = between((name,), ("client",))
            world.network.apply(*cut)
            world.run_for(chance.uniform(0.1, 4.0))
            world.network.lift(*cut)
    process = client.process
    world.close()
    assert isinstance(process, ClientProcess)
    return process.answers


@pytest.mark.computes
@pytest.mark.parametrize("seed", range(10))
def test_while_one_server_runs_every_request_is_answered(seed: int) -> None:
    assert simulate(seed) > 100


class AsksTheSameAgain(FreelanceClientMachine):
    def present(self) -> list[str]:
        return super().present()[:1]


def test_the_simulation_notices_a_client_that_retries_on_the_same_server() -> None:
    client = type("AblatedClient", (ClientProcess,), {"machine_class": AsksTheSameAgain})

    def fails(seed: int) -> bool:
        try:
            simulate(seed, client)
        except Exception as failure:  # noqa: BLE001 - whatever the simulation finds
            return "no answer after" in str(failure)
        return False

    assert any(fails(seed) for seed in range(10))
