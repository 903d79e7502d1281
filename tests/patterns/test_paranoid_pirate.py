"""Paranoid Pirate: the frames of 6/PPP, and workers that hang or die; in the simulator for Majordomo too."""

from __future__ import annotations

import math
import random
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, ClassVar

import pytest
import zmq

from tests.patterns.peers import end, endpoint_of, raw_socket, start
from tests.patterns.simulated import PatternProcess
from zmesh.errors import ConfigurationError, UsageError
from zmesh.patterns import LazyPirateClient, Limits, ParanoidPirateQueue, ParanoidPirateWorker, Pulse
from zmesh.patterns.lazy_pirate import SERVER, LazyPirateMachine
from zmesh.patterns.machine.protocol import DeliverItem, ReopenSocket, SendMessage
from zmesh.patterns.majordomo import MajordomoBrokerMachine, MajordomoClientMachine, MajordomoCodec
from zmesh.patterns.paranoid_pirate import (
    CLIENTS,
    QUEUE,
    WORKERS,
    ParanoidPirateCodec,
    ParanoidPirateMachine,
    QueueMachine,
    WorkerCommand,
    WorkerMachine,
)
from zmesh.testing import Draw, Host, Settings, Subject, assert_holds, draw_scenario, run_trial

READY, HEARTBEAT = b"\x01", b"\x02"
FAST = Pulse(heartbeat_s=0.05, silence_s=0.5)
PATIENT = Pulse(heartbeat_s=0.05, silence_s=60.0)  # for plain sockets as workers, which send no heartbeats


@contextmanager
def running(pulse: Pulse | None = None, limits: Limits | None = None) -> Iterator[ParanoidPirateQueue]:
    """A queue in its own thread."""
    queue = ParanoidPirateQueue("tcp://127.0.0.1:*", "tcp://127.0.0.1:*", pulse=pulse, limits=limits)
    thread = threading.Thread(target=queue.run)
    thread.start()
    try:
        yield queue
    finally:
        queue.stop()
        thread.join()
        queue.close()


def receive_command(worker: zmq.Socket[bytes]) -> list[bytes]:
    """The next message that is not a heartbeat."""
    while (frames := worker.recv_multipart()) == [HEARTBEAT]:
        pass
    return frames


# -- the queue, byte for byte ------------------------------------------------------------------------------------------


def test_a_worker_that_only_knows_the_specification_is_served() -> None:
    with (
        running(PATIENT) as queue,
        raw_socket(zmq.REQ, connect=queue.endpoint("clients")) as client,
        raw_socket(zmq.DEALER, connect=queue.endpoint("workers")) as worker,
    ):
        worker.send(READY)
        assert worker.recv_multipart() == [HEARTBEAT]
        client.send_multipart([b"a", b"b"])
        address, empty, *body = receive_command(worker)
        assert (empty, body) == (b"", [b"a", b"b"])
        worker.send_multipart([address, b"", b"c"])
        assert client.recv_multipart() == [b"c"]


@pytest.mark.parametrize("garbage", [[b"\x03"], [b""], [b"", b""], [b"x", b"", b"y"], [b"x"] * 20])
def test_garbage_on_every_port_changes_nothing(garbage: list[bytes]) -> None:
    with running(PATIENT) as queue, raw_socket(zmq.DEALER, connect=queue.endpoint("workers")) as stranger:
        stranger.send_multipart(garbage)
        with raw_socket(zmq.DEALER, connect=queue.endpoint("clients")) as client:
            client.send_multipart(garbage)
            with raw_socket(zmq.DEALER, connect=queue.endpoint("workers")) as worker:
                worker.send(READY)
                with raw_socket(zmq.REQ, connect=queue.endpoint("clients")) as honest:
                    honest.send(b"question")
                    while (frames := receive_command(worker))[-1] != b"question":
                        worker.send_multipart([*frames[:-1], b"to garbage"])
                    worker.send_multipart([*frames[:-1], b"answer"])
                    assert honest.recv() == b"answer"


# -- the worker, byte for byte -----------------------------------------------------------------------------------------


def test_a_worker_sends_the_frames_of_the_specification_and_registers_again_after_silence() -> None:
    with (
        ThreadPoolExecutor(1) as threads,
        raw_socket(zmq.ROUTER, bind="tcp://127.0.0.1:*") as queue,
        ParanoidPirateWorker(endpoint_of(queue), pulse=FAST) as worker,
    ):
        serving = threads.submit(worker.serve, lambda frames: [b"re", *frames])
        asked: list[bytes] = []
        while (heard := queue.recv_multipart())[1:] in ([READY], [HEARTBEAT]):
            if heard[0] not in asked:  # on a slow machine the worker may reconnect before the request reaches it
                assert heard[1:] == [READY]
                assert len(asked) < 40, "it answers no request"
                asked.append(heard[0])
                queue.send_multipart([heard[0], b"client", b"more", b"", b"a", b"b"])
        assert heard[0] in asked
        assert heard[1:] == [b"client", b"more", b"", b"re", b"a", b"b"]
        while heard[0] in asked:  # the queue is silent, so the worker reconnects after a while
            heard = queue.recv_multipart()
        assert heard[1:] == [READY]
        worker.stop()
        serving.result()


def test_a_worker_keeps_reconnecting_while_the_queue_is_away() -> None:
    worker = WorkerMachine(ParanoidPirateCodec(WorkerCommand.REQUEST), random.Random(1))
    assert worker.start(0.0) == [SendMessage(QUEUE, [READY])]
    reopened: list[float] = []
    while len(reopened) < 3:
        now = worker.next_deadline()
        assert now is not None
        if ReopenSocket(QUEUE) in worker.handle_timeout(now):
            reopened.append(now)
    assert reopened == [3.0, 6.0, 9.0]


def test_a_queue_may_be_silent_while_a_worker_works() -> None:
    worker = WorkerMachine(ParanoidPirateCodec(WorkerCommand.REQUEST), random.Random(1))
    worker.start(0.0)
    assert worker.receive(1.0, QUEUE, [b"client", b"", b"job"]) == [DeliverItem([b"job"])]
    assert worker.handle_timeout(60.0) == [SendMessage(QUEUE, [HEARTBEAT])]
    assert worker.reply(60.5, [b"done"]) == [SendMessage(QUEUE, [b"client", b"", b"done"])]
    assert ReopenSocket(QUEUE) not in worker.handle_timeout(63.4)  # a long answer needs time to leave
    assert ReopenSocket(QUEUE) in worker.handle_timeout(63.5)
    with pytest.raises(UsageError, match="no request"):
        worker.reply(64.0, [b"done"])


def test_a_request_that_comes_during_the_work_is_done_next() -> None:
    worker = WorkerMachine(ParanoidPirateCodec(WorkerCommand.REQUEST), random.Random(1))
    worker.start(0.0)
    assert worker.receive(1.0, QUEUE, [b"one", b"", b"first"]) == [DeliverItem([b"first"])]
    assert worker.receive(1.1, QUEUE, [b"two", b"", b"second"]) == []
    assert worker.reply(2.0, [b"done"]) == [SendMessage(QUEUE, [b"one", b"", b"done"]), DeliverItem([b"second"])]
    assert worker.reply(3.0, [b"done"]) == [SendMessage(QUEUE, [b"two", b"", b"done"])]


# -- the queue's judgement ---------------------------------------------------------------------------------------------


def queue_with(*workers: bytes, limits: Limits | None = None) -> ParanoidPirateMachine:
    queue = ParanoidPirateMachine(ParanoidPirateCodec(WorkerCommand.REPLY), limits=limits)
    queue.start(0.0)
    for worker in workers:
        assert queue.receive(0.0, WORKERS, [worker, READY]) == []
    return queue


REQUEST = [b"C", b"", b"job"]


def test_the_worker_that_has_waited_longest_gets_the_next_request() -> None:
    queue = queue_with(b"1", b"2")
    for worker in (b"1", b"2", b"1", b"2"):
        assert queue.receive(0.1, CLIENTS, REQUEST) == [SendMessage(WORKERS, [worker, *REQUEST])]
        assert queue.receive(0.2, WORKERS, [worker, b"C", b"", b"re"]) == [SendMessage(CLIENTS, [b"C", b"", b"re"])]


def test_the_request_of_a_lost_worker_goes_to_another() -> None:
    queue = queue_with(b"1", b"2", b"3", limits=Limits(work_s=10.0))
    (sent,) = queue.receive(0.1, CLIENTS, REQUEST)
    assert queue.unsent(0.1, WORKERS, sent.frames) == [SendMessage(WORKERS, [b"2", *REQUEST])]
    queue.receive(3.5, WORKERS, [b"2", HEARTBEAT])  # now its silence counts
    queue.receive(6.0, WORKERS, [b"3", HEARTBEAT])
    assert SendMessage(WORKERS, [b"3", *REQUEST]) in queue.handle_timeout(6.5)
    assert queue.handle_timeout(12.0) == [
        SendMessage(WORKERS, [b"3", HEARTBEAT])
    ]  # it does not have to send heartbeats while it works
    assert queue.handle_timeout(17.0) == []
    assert queue.statistics().workers == 0
    assert queue.receive(17.1, WORKERS, [b"4", READY]) == [SendMessage(WORKERS, [b"4", *REQUEST])]


def test_a_heartbeat_that_was_sent_before_the_request_arrived_means_nothing() -> None:
    queue = queue_with(b"1", b"2")
    queue.receive(0.1, CLIENTS, REQUEST)
    queue.receive(2.0, WORKERS, [b"1", HEARTBEAT])  # a slow line
    for now in range(3, 30, 2):
        queue.receive(now, WORKERS, [b"2", HEARTBEAT])
        assert SendMessage(WORKERS, [b"2", *REQUEST]) not in queue.handle_timeout(now)
    assert queue.receive(30.0, WORKERS, [b"1", b"C", b"", b"re"]) == [SendMessage(CLIENTS, [b"C", b"", b"re"])]


def test_a_request_is_dropped_after_it_has_cost_too_many_workers() -> None:
    queue = queue_with(b"1", b"2", b"3", b"4", limits=Limits(work_s=1.0, tries=2))
    queue.receive(0.0, CLIENTS, REQUEST)
    assert SendMessage(WORKERS, [b"2", *REQUEST]) in queue.handle_timeout(1.0)
    assert [effect for effect in queue.handle_timeout(2.0) if effect.frames[1:] == REQUEST] == []
    assert queue.statistics().requests_dropped == 1


def test_waiting_requests_are_limited_in_time_and_number() -> None:
    queue = queue_with(limits=Limits(waiting_s=5.0, waiting=2))
    for _ in range(3):
        queue.receive(0.0, CLIENTS, REQUEST)
    assert queue.statistics()[1:5] == (2, 0, 0, 1)
    queue.handle_timeout(5.0)
    assert queue.statistics()[1:5] == (0, 0, 0, 3)
    assert queue.receive(5.1, WORKERS, [b"1", READY]) == []


def test_settings_that_cannot_work_are_refused() -> None:
    with pytest.raises(ConfigurationError, match="heartbeat_s=3"):
        Pulse(heartbeat_s=3, silence_s=2)
    with pytest.raises(ConfigurationError, match="above 0"):
        Limits(tries=0)


# -- the failure story -------------------------------------------------------------------------------------------------

# Dies at every tenth request, before or after it has answered; `hang` makes it stand still there instead.
WORKER = """
import os, random, signal, sys
from zmesh.patterns import ParanoidPirateWorker, Pulse
endpoint, seed, kill = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
chance = random.Random(seed)
def handle(frames):
    if chance.random() < 0.1:
        os.kill(os.getpid(), kill)
    return frames[0].upper()
with ParanoidPirateWorker(endpoint, pulse=Pulse(0.1, 1.0)) as worker:
    worker.serve(handle)
"""


@pytest.mark.slow
@pytest.mark.parametrize("kill", [signal.SIGKILL, signal.SIGSTOP])
def test_every_request_is_answered_while_workers_die_or_hang(kill: signal.Signals) -> None:
    limits = Limits(work_s=0.5, tries=10)
    workers: list[subprocess.Popen[str]] = []
    with running(Pulse(0.1, 1.0), limits) as queue:
        endpoint = queue.endpoint("workers")
        try:
            with LazyPirateClient(queue.endpoint("clients"), timeout_s=5.0, tries=10) as client:
                for number in range(200):
                    if number >= 60 and queue.statistics().workers_lost:  # several may share 60 and all survive
                        break
                    if number % 10 == 0:
                        workers.append(start(WORKER, endpoint, str(number), str(int(kill))))
                    assert client.request(b"job %d" % number) == [b"JOB %d" % number]
            assert queue.statistics().workers_lost > 0
        finally:
            for worker in workers:
                end(worker)


# -- in the simulator --------------------------------------------------------------------------------------------------


SEEDS = 40  # the simulation must notice a missing rule within so many
QUEUE_HOST, WORKER_HOSTS, CLIENT_HOSTS = "n0", ("n1", "n2", "n3"), ("n4", "n5")
LIMITS = Limits(work_s=2.0)


class WorkerProcess(PatternProcess):
    """Works slowly, and sometimes hangs."""

    def __init__(self, host: Host, worker: WorkerMachine) -> None:
        super().__init__(host, worker, {QUEUE: (QUEUE_HOST, WORKERS)})
        self._chance = host.random("work")
        self._is_busy = False

    def arrived(self, outcome: Any) -> None:
        if self._is_busy:
            self.host.world.fail(self.host, "two requests at once")
        self._is_busy = True
        seconds = self._chance.choice((0.0, 0.01, 0.1, 4.0))
        self.host.after(seconds, self._reply, outcome.item)

    def _reply(self, request: list[bytes]) -> None:
        self._is_busy = False
        self.perform(self.machine.reply(self.host.now, [b"re", *request]))


class ClientProcess(PatternProcess):
    """Sends one request after the other."""

    def __init__(self, host: Host, client: LazyPirateMachine, clients: str) -> None:
        super().__init__(host, client, {SERVER: (QUEUE_HOST, clients)})
        self.answers = 0
        self._count = 0

    def start(self, now: float) -> None:
        super().start(now)
        self._ask()

    def _ask(self) -> None:
        self._count += 1
        request = f"{self.host.name}/{self.host.run}/{self._count}".encode()
        self.ask(
            lambda now, call_id: self.machine.request(now, call_id, [request]),
            lambda outcome: self._settled(request, outcome),
        )

    def _settled(self, request: bytes, outcome: Any) -> None:
        if isinstance(outcome, DeliverItem):
            self.answers += 1
            if outcome.item != [b"re", request]:
                self.host.world.fail(self.host, f"{request!r} was answered {outcome.item!r}")
        self.host.after(0.05, self._ask)


class QueueSubject(Subject):
    """A queue of 6/PPP, three workers, two clients."""

    queue: ClassVar[Callable[[], QueueMachine]] = lambda: ParanoidPirateMachine(
        ParanoidPirateCodec(WorkerCommand.REPLY), limits=LIMITS
    )
    worker: ClassVar[Callable[[random.Random], WorkerMachine]] = lambda chance: WorkerMachine(
        ParanoidPirateCodec(WorkerCommand.REQUEST), chance
    )
    client: ClassVar[Callable[[], LazyPirateMachine]] = lambda: LazyPirateMachine(timeout_s=5.0)
    clients: ClassVar[str] = CLIENTS  # the queue's socket for them
    settings: ClassVar[Settings] = Settings(
        "workers",
        nodes=6,
        fault_s=60.0,
        settle_s=60.0,
        max_loss=0.02,
        draws=(
            Draw("kill", 1, (0.1, 5.0)),
            Draw("partition", 0, (0.1, 10.0)),
            Draw("cut_out", 1, (0.1, 5.0)),
            Draw("clog", 1, (0.1, 3.0)),
            Draw("pause", 1, (0.1, 5.0)),
            Draw("disconnect", 2),
        ),
    )

    def build(self) -> None:
        kind = type(self)
        self.world.add(QUEUE_HOST, lambda host: PatternProcess(host, kind.queue(), {})).start()
        for name in WORKER_HOSTS:
            self.world.add(name, lambda host: WorkerProcess(host, kind.worker(host.random("pauses")))).start()
        for name in CLIENT_HOSTS:
            self.world.add(name, lambda host: ClientProcess(host, kind.client(), kind.clients)).start()
        self._before: dict[str, int] = {}

    def complaints(self) -> list[str]:
        """Each client must get ten more answers from now on."""
        answers = {name: self.world.hosts[name].process.answers for name in CLIENT_HOSTS}
        self._before = self._before or answers
        return [f"no answers for {name}" for name in CLIENT_HOSTS if answers[name] < self._before[name] + 10]


def _majordomo_subject(version: int) -> type[QueueSubject]:
    """The same with a Majordomo broker."""
    return type(
        f"Household{version}",
        (QueueSubject,),
        {
            "queue": lambda: MajordomoBrokerMachine(limits=LIMITS),
            "worker": lambda chance: WorkerMachine(MajordomoCodec(version), chance, service=b"work"),
            "client": lambda: ServiceCall(version, timeout_s=5.0, tries=3),
            "clients": WORKERS,  # one socket for all
        },
    )


class ServiceCall(MajordomoClientMachine):
    """Has the interface of a Lazy Pirate, and delivers the answer in one piece."""

    def __init__(self, version: int, **settings: Any) -> None:
        super().__init__(version, **settings)
        self.service = b"work"

    def receive(self, now: float, socket: str, frames: Any) -> Any:
        return super().receive(now, socket, frames)[:1]


@pytest.mark.computes
@pytest.mark.parametrize("seed", range(12))
@pytest.mark.parametrize(
    "subject", [QueueSubject, _majordomo_subject(1), _majordomo_subject(2)], ids=["PPP", "MDP 1", "MDP 2"]
)
def test_every_answer_is_the_right_one(subject: type[Subject], seed: int) -> None:
    assert_holds(subject, seed)


# -- each rule taken away ----------------------------------------------------------------------------------------------


class GivesWorkToTheBusy(ParanoidPirateMachine):
    """Takes every heartbeat for a sign that the worker is idle."""

    def receive_from_registered(self, now: float, worker: Any, message: Any) -> Any:
        effects = super().receive_from_registered(now, worker, message)
        return [*effects, *self.make_idle(now, worker)] if message.command is WorkerCommand.HEARTBEAT else effects


def never_notices_that_its_queue_has_gone(chance: random.Random) -> WorkerMachine:
    return WorkerMachine(ParanoidPirateCodec(WorkerCommand.REQUEST), chance, pulse=Pulse(silence_s=math.inf))


def _failure(seed: int, **parts: Any) -> str:
    return run_trial(draw_scenario(QueueSubject.settings, seed), type("Ablated", (QueueSubject,), parts)).failure


@pytest.mark.ablation
@pytest.mark.computes
@pytest.mark.parametrize(
    ("part", "complaint"),
    [
        ({"worker": never_notices_that_its_queue_has_gone}, "no answers"),
        (
            {"queue": lambda: GivesWorkToTheBusy(ParanoidPirateCodec(WorkerCommand.REPLY), limits=LIMITS)},
            "REQUEST in state RegisteredWorkerState.BUSY",
        ),
    ],
    ids=["silence of the queue", "one request at a time"],
)
def test_the_simulation_notices_when_a_rule_is_missing(part: dict[str, Any], complaint: str) -> None:
    found = next((failure for seed in range(SEEDS) if (failure := _failure(seed, **part))), "")
    assert complaint in found
