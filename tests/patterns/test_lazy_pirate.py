"""Lazy Pirate: its frames, and a server that is killed again and again."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import Any, ClassVar

import pytest
import zmq

from tests.patterns.peers import end, endpoint_of, free_endpoint, raw_socket, start
from tests.patterns.simulated import Packet, PatternProcess
from zmesh.errors import ConfigurationError, MessageTooLarge, RequestTimeout, UsageError
from zmesh.patterns import AsyncLazyPirateClient, LazyPirateClient
from zmesh.patterns.lazy_pirate import SERVER, LazyPirateMachine, LazyPirateState
from zmesh.patterns.machine.protocol import DeliverItem, Effect, ReopenSocket, ReportError, SendMessage
from zmesh.testing import Draw, Host, Process, Settings, Subject, assert_holds, draw_scenario, run_trial

DEATHS = 100
# A REP server that dies by SIGKILL after a few requests, half of the time before it has answered the last, and is
# started again at once. A fork takes a millisecond, a new interpreter a hundred.
MORTAL_SERVER = """
import os, random, signal, sys, time
import zmq
endpoint, deaths = sys.argv[1], int(sys.argv[2])
for life in range(deaths + 1):
    child = os.fork()
    if child == 0:
        chance = random.Random(life)
        socket = zmq.Context().socket(zmq.REP)
        while True:
            try:
                socket.bind(endpoint)
                break
            except zmq.ZMQError:
                time.sleep(0.001)
        left = chance.randint(1, 5)
        while True:
            request = socket.recv()
            left -= life < deaths
            if not left and chance.random() < 0.5:
                os.kill(os.getpid(), signal.SIGKILL)
            socket.send_multipart([request, b"%d" % life])
            if not left:
                os.kill(os.getpid(), signal.SIGKILL)
    if life < deaths:
        os.waitpid(child, 0)
os.waitpid(child, 0)
"""


# -- the machine -------------------------------------------------------------------------------------------------------


def test_a_request_is_repeated_on_a_new_connection_and_then_given_up() -> None:
    machine = LazyPirateMachine(timeout_s=2.0, tries=2)
    sent = SendMessage(SERVER, (b"\0\0\0\1", b"", b"hello"))
    assert machine.request(10.0, 7, [b"hello"]) == [sent]
    assert machine.next_deadline() == 12.0
    assert machine.handle_timeout(11.9) == []
    assert machine.handle_timeout(12.0) == [ReopenSocket(SERVER), sent]
    reopened, failed = machine.handle_timeout(14.0)
    assert reopened == ReopenSocket(SERVER)
    assert isinstance(failed, ReportError)
    assert (type(failed.error), failed.call_id) == (RequestTimeout, 7)
    assert (machine.state, machine.next_deadline()) == (LazyPirateState.IDLE, None)


@pytest.mark.parametrize(
    "garbage", [[], [b""], [b"\0\0\0\1"], [b"\0\0\0\1", b""], [b"\0\0\0\2", b"", b"x"], [b"x"] * 9]
)
def test_garbage_is_counted_and_changes_nothing(garbage: list[bytes]) -> None:
    machine = LazyPirateMachine()
    machine.request(0.0, 1, [b"hello"])
    assert machine.receive(0.1, SERVER, garbage) == []
    assert machine.refused == 1
    assert machine.receive(0.2, SERVER, [b"\0\0\0\1", b"", b"world"]) == [DeliverItem([b"world"], 1)]
    assert machine.receive(0.3, SERVER, [b"\0\0\0\1", b"", b"world"]) == []


def test_misuse_is_reported_at_once() -> None:
    machine = LazyPirateMachine()
    machine.request(0.0, 1, [b"hello"])
    with pytest.raises(UsageError, match="one request at a time"):
        machine.request(0.0, 2, [b"hello"])
    with pytest.raises(ConfigurationError, match="tries=0"):
        LazyPirateMachine(tries=0)


# -- against plain sockets ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("is_numbered", "envelope"), [(True, [b"\0\0\0\1", b""]), (False, [b""])])
def test_a_router_sees_the_envelope_of_a_req_socket(is_numbered: bool, envelope: list[bytes]) -> None:
    async def ask(endpoint: str, router: zmq.Socket[bytes]) -> None:
        async with AsyncLazyPirateClient(endpoint, timeout_s=60.0, is_numbered=is_numbered) as client:
            question = asyncio.create_task(client.request(b"a", b"b"))
            routing_id, *frames = await asyncio.to_thread(router.recv_multipart)
            assert frames == [*envelope, b"a", b"b"]
            router.send_multipart([routing_id, *envelope, b"c"])
            assert await question == [b"c"]

    with raw_socket(zmq.ROUTER, bind="tcp://127.0.0.1:*") as router:
        asyncio.run(ask(endpoint_of(router), router))


class NeverReopens(LazyPirateMachine):
    def handle_timeout(self, now: float) -> list[Effect[list[bytes]]]:
        return [effect for effect in super().handle_timeout(now) if not isinstance(effect, ReopenSocket)]


@pytest.mark.parametrize(("machine", "comes_first"), [(LazyPirateMachine, b"new"), (NeverReopens, b"old")])
def test_a_request_that_was_given_up_does_not_reach_a_later_server(
    machine: type[LazyPirateMachine], comes_first: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zmesh.patterns.lazy_pirate.LazyPirateMachine", machine)
    endpoint = free_endpoint()
    with LazyPirateClient(endpoint, timeout_s=0.05, tries=1) as client:
        with pytest.raises(RequestTimeout):
            client.request(b"old")
        with raw_socket(zmq.ROUTER, bind=endpoint) as router:
            while not router.poll(0):
                with pytest.raises(RequestTimeout):
                    client.request(b"new")
            assert router.recv_multipart()[-1] == comes_first


def test_frames_are_checked_before_they_are_sent() -> None:
    with LazyPirateClient(free_endpoint(), max_frame_bytes=100) as client:
        with pytest.raises(MessageTooLarge, match="101 bytes"):
            client.request(b"x" * 101)
        with pytest.raises(UsageError, match="not str"):
            client.request("text")
        with pytest.raises(UsageError, match="at least one frame"):
            client.request()
    with pytest.raises(UsageError, match="closed"):
        client.request(b"x")


# -- the failure story -------------------------------------------------------------------------------------------------


def _ask_until_the_last_life(ask: Callable[[bytes], list[bytes]]) -> tuple[int, int]:
    """The numbers of requests that were answered, and that were reported as failed."""
    answered = reported = 0
    for number in range(100 * DEATHS):
        request = str(number).encode()
        try:
            echo, life = ask(request)
        except RequestTimeout:
            reported += 1
            continue
        assert echo == request
        answered += 1
        if int(life) == DEATHS:
            return answered, reported
    raise AssertionError("the server did not live on")


@pytest.mark.slow
def test_while_the_server_is_killed_100_times_every_request_is_answered_or_reported() -> None:
    endpoint = free_endpoint()
    server = start(MORTAL_SERVER, endpoint, str(DEATHS))
    try:
        with LazyPirateClient(endpoint, timeout_s=0.1, tries=20) as client:
            answered, _ = _ask_until_the_last_life(lambda request: client.request(request))
        assert answered >= DEATHS
    finally:
        end(server)


# -- in the simulator --------------------------------------------------------------------------------------------------


TRIES = 3
SEEDS = 40  # the simulation must notice a missing rule within so many


class Server(Process):
    """Answers like a REP socket, with the same envelope. Sometimes it answers late or twice."""

    def __init__(self, host: Host) -> None:
        super().__init__(host)
        self._chance: random.Random = host.random("server")

    def receive(self, now: float, sender: str, message: Packet) -> None:
        *envelope, request = message.frames
        self.host.observe(("acted", request))
        answer = Packet(SERVER, message.identity, (*envelope, b"re " + request))
        for _ in range(self._chance.choice((1, 1, 1, 2))):
            self.host.after(self._chance.choice((0.0, 0.01, 0.2, 0.8)), self.host.send, sender, answer)


class Client(PatternProcess):
    """Sends one request after the other."""

    machine_class: ClassVar[type[LazyPirateMachine]] = LazyPirateMachine

    def __init__(self, host: Host) -> None:
        super().__init__(host, self.machine_class(timeout_s=0.5, tries=TRIES), {SERVER: ("n0", "")})
        self.answers_in_a_row = 0
        self._count = 0

    def start(self, now: float) -> None:
        super().start(now)
        self.host.after(0.0, self._ask)

    def _ask(self) -> None:
        self._count += 1
        request = f"{self.host.run}/{self._count}".encode()
        self.ask(
            lambda now, call_id: self.machine.request(now, call_id, [request]),
            lambda outcome: self._settled(request, outcome),
        )

    def _settled(self, request: bytes, outcome: Any) -> None:
        is_answer = isinstance(outcome, DeliverItem)
        if is_answer and outcome.item != [b"re " + request]:
            self.host.world.fail(self.host, f"{request!r} was answered {outcome.item!r}")
        self.answers_in_a_row = self.answers_in_a_row + 1 if is_answer else 0
        self.host.after(0.01, self._ask)


class Asking(Subject):
    """One client, one server."""

    client_class: ClassVar[type[Client]] = Client
    settings: ClassVar[Settings] = Settings(
        "lazy-pirate",
        nodes=2,
        fault_s=60.0,
        settle_s=20.0,
        max_duplicate=0.1,
        draws=(
            Draw("kill", 1, (0.1, 5.0)),
            Draw("partition", 1, (0.1, 5.0)),
            Draw("cut_out", 1, (0.1, 5.0)),
            Draw("clog", 1, (0.1, 3.0)),
            Draw("pause", 1, (0.1, 5.0)),
            Draw("disconnect", 2),
        ),
    )

    def build(self) -> None:
        self.world.add("n0", Server).start()
        self.world.add("n1", self.client_class).start()

    def complaints(self) -> list[str]:
        client = self.world.hosts["n1"].process
        return [] if isinstance(client, Client) and client.answers_in_a_row >= 10 else ["it gets no answers"]


@pytest.mark.parametrize("seed", range(15))
def test_every_answer_is_the_right_one(seed: int) -> None:
    assert_holds(Asking, seed)


class TakesAnyAnswer(LazyPirateMachine):
    """Like a REQ socket without ``REQ_CORRELATE``."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings, is_numbered=False)


class AsksOnce(LazyPirateMachine):
    """Never repeats a request."""

    def next_deadline(self) -> None:
        return None


def _failure(machine: type[LazyPirateMachine], seed: int) -> str:
    client = type("AblatedClient", (Client,), {"machine_class": machine})
    subject = type("Ablated", (Asking,), {"client_class": client})
    return run_trial(draw_scenario(Asking.settings, seed), subject).failure


@pytest.mark.ablation
@pytest.mark.parametrize(("machine", "complaint"), [(TakesAnyAnswer, "was answered"), (AsksOnce, "it gets no answers")])
def test_the_simulation_notices_when_a_rule_is_missing(machine: type[LazyPirateMachine], complaint: str) -> None:
    assert any(complaint in _failure(machine, seed) for seed in range(SEEDS))
