"""How the threads and greenlets that share a blocking object sleep, and wake each other."""

from __future__ import annotations

import errno
import math
import random
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import closing
from functools import partial
from typing import Any

import pytest
import zmq

from tests.patterns.peers import ROOT, raw_socket
from tests.patterns.table import ANYWHERE, PATIENCE_S
from zmesh.patterns import (
    FreelanceServer,
    Hub,
    HubPeer,
    LazyPirateClient,
    MajordomoBroker,
    MajordomoClient,
    PeerMessage,
    Pulse,
)
from zmesh.patterns.machine.blocking import BlockingDriver
from zmesh.patterns.machine.protocol import DeliverItem, Effect, Frames, PatternMachine, ReopenSocket
from zmesh.patterns.machine.socket_lock import SocketLock
from zmesh.patterns.machine.sockets import SocketConfig

NEVER_S = 1000.0


class Inbox(PatternMachine[bytes]):
    """Delivers each message, and an alarm at its deadline."""

    deadline: float | None = None

    def receive(self, now: float, socket: str, frames: Frames) -> Iterable[Effect[bytes]]:
        return [DeliverItem(frames[-1])]

    def handle_timeout(self, now: float) -> Iterable[Effect[bytes]]:
        self.deadline = None
        return [DeliverItem(b"alarm")]

    def next_deadline(self) -> float | None:
        return self.deadline


class Scene:
    """A driver that has a plain socket as its peer, and threads that call the driver."""

    def __init__(self, context: zmq.Context[Any], peer: zmq.Socket[bytes], threads: ThreadPoolExecutor) -> None:
        self.context = context
        self.peer = peer
        self.threads = threads
        self.machine = Inbox()
        self.driver = BlockingDriver(self.machine, {"in": SocketConfig(zmq.DEALER, ["inproc://peer"])}, context)
        self._lock = self.driver.socket_lock

    def asleep(self, call: Callable[..., Any], *arguments: object) -> Future[Any]:
        """Start a call on another thread, and return once some thread polls the sockets."""
        future = self.threads.submit(call, *arguments)
        until = time.monotonic() + PATIENCE_S
        while self._lock.leader is None:
            assert time.monotonic() < until
            time.sleep(0)
        return future

    def waiting_for(self, condition: Callable[[], bool], until: float = math.inf) -> Future[bool]:
        """Start ``wait_until`` on another thread, and return once that thread has the lock or sleeps."""
        has_begun = threading.Event()
        future = self.asleep(self.driver.wait_until, lambda: has_begun.set() or condition(), until)
        assert has_begun.wait(PATIENCE_S)
        return future


@pytest.fixture
def no_periodic_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    """The periodic checks would hide a lost wakeup behind a short delay."""
    monkeypatch.setattr("zmesh.patterns.machine.blocking.SAMPLE_INTERVAL_S", NEVER_S)
    monkeypatch.setattr("zmesh.patterns.machine.connections.backlog.DRAIN_INTERVAL_S", NEVER_S)


@pytest.fixture
def scene() -> Iterator[Scene]:
    with (
        zmq.Context() as context,
        raw_socket(zmq.DEALER, bind="inproc://peer", context=context) as peer,
        ThreadPoolExecutor(8) as threads,
    ):
        scene = Scene(context, peer, threads)
        with closing(scene.driver):
            yield scene


without_checks = pytest.mark.usefixtures("no_periodic_checks")


@without_checks
@pytest.mark.parametrize("is_polled", [False, True])
def test_message_arrives_although_another_thread_has_consumed_its_signal(scene: Scene, is_polled: bool) -> None:
    def consume_signal(now: float) -> list[Effect[bytes]]:
        scene.peer.send(b"x")
        scene.driver.sockets["in"].get(zmq.EVENTS)  # A send can have the same effect.
        return []

    if is_polled:
        scene.driver.fileno()
    for _ in range(30):
        received = scene.asleep(scene.driver.next)
        scene.driver.act(consume_signal)
        assert received.result(PATIENCE_S) == b"x"


@without_checks
def test_sleeper_follows_what_another_thread_changes(scene: Scene) -> None:
    driver = scene.driver
    for _ in range(3):
        received = scene.asleep(driver.next)
        driver.act(lambda now: [DeliverItem(b"item")])
        assert received.result(PATIENCE_S) == b"item"

        received = scene.asleep(driver.next)
        driver.act(lambda now: setattr(scene.machine, "deadline", now + 0.01) or [])
        assert received.result(PATIENCE_S) == b"alarm"

    received = scene.asleep(driver.next)
    driver.locked(driver.add_socket, "other", SocketConfig(zmq.PULL, bind=["inproc://other"]))
    with raw_socket(zmq.PUSH, connect="inproc://other", context=scene.context) as other:
        other.send(b"other")
        assert received.result(PATIENCE_S) == b"other"

    received = scene.asleep(driver.next)
    driver.act(lambda now: [ReopenSocket("in")])
    with raw_socket(zmq.PUSH, connect="inproc://other", context=scene.context) as other:
        other.send(b"after the reconnect")
        assert received.result(PATIENCE_S) == b"after the reconnect"


@without_checks
@pytest.mark.parametrize("order", [(0, 1, 2), (2, 1, 0), (1, 0, 2)])
def test_each_sleeper_wakes_for_its_own_condition_and_the_last_still_receives(
    scene: Scene, order: tuple[int, ...]
) -> None:
    done: set[int] = set()
    waits = [scene.waiting_for(lambda number=number: number in done) for number in range(3)]
    received = scene.asleep(scene.driver.next)
    for number in order:
        scene.driver.act(lambda now, number=number: done.add(number) or [])
        assert waits[number].result(PATIENCE_S)
    scene.peer.send(b"x")
    assert received.result(PATIENCE_S) == b"x"


@without_checks
def test_thread_that_polls_passes_a_message_to_the_thread_that_waits_for_it(scene: Scene) -> None:
    scene.waiting_for(lambda: False)
    for _ in range(20):
        received = scene.asleep(scene.driver.next)
        scene.peer.send(b"x")
        assert received.result(PATIENCE_S) == b"x"


@without_checks
@pytest.mark.parametrize("ending", ["stop", "close"])
@pytest.mark.parametrize("sleepers", [1, 4])
def test_stopping_and_closing_wake_all_sleepers(scene: Scene, ending: str, sleepers: int) -> None:
    waits = [scene.waiting_for(lambda: False) for _ in range(sleepers)]
    scene.driver.act(lambda now: [])
    getattr(scene.driver, ending)()
    assert [waiting.result(PATIENCE_S) for waiting in waits] == [False] * sleepers


def test_idle_sleeper_rarely_wakes_up(scene: Scene) -> None:
    checks: list[None] = []
    began = time.monotonic()
    waiting = scene.waiting_for(lambda: checks.append(None) or False)
    scene.driver.act(lambda now: [ReopenSocket("in")])  # This wakes the sleeper once.
    assert not wait([waiting], 0.3).done
    assert len(checks) < 10 + 20 * (time.monotonic() - began)


@pytest.fixture
def endless_rapid_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmesh.patterns.machine.blocking.RAPID_WAIT_S", NEVER_S)
    monkeypatch.setattr("zmesh.patterns.machine.blocking.RAPID_WAIT_MS", int(PATIENCE_S * 2000))


@pytest.mark.usefixtures("endless_rapid_waits")
def test_rapid_exchange_delays_other_threads_only_once(scene: Scene) -> None:
    received = scene.asleep(scene.driver.next)
    scene.peer.send(b"x")
    received.result(PATIENCE_S)

    is_waiting = threading.Event()
    scene.threads.submit(scene.driver.wait_until, lambda: is_waiting.set() or False, math.inf)
    assert is_waiting.wait(PATIENCE_S)
    first = scene.threads.submit(scene.driver.act, lambda now: [])
    while not wait([first], 0.01).done:
        scene.peer.send(b"x")
    scene.asleep(scene.driver.act, lambda now: []).result(PATIENCE_S)


def test_process_without_free_descriptors_still_waits(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail() -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(socket, "socketpair", fail)
    received = scene.asleep(scene.driver.next)
    scene.peer.send(b"x")
    assert received.result(PATIENCE_S) == b"x"
    received = scene.asleep(scene.driver.next)
    scene.driver.stop()
    assert received.result(PATIENCE_S) is None


def test_objects_that_sleep_in_turn_share_one_socket_pair(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    pairs: list[tuple[socket.socket, socket.socket]] = []
    create_pair = socket.socketpair
    monkeypatch.setattr(socket, "socketpair", lambda: pairs.append(create_pair()) or pairs[-1])
    with closing(BlockingDriver(Inbox(), {"in": SocketConfig(zmq.PULL, ["inproc://none"])}, scene.context)) as other:
        for driver in (scene.driver, other, scene.driver):
            driver.next(0.01)
    assert len(pairs) <= 1
    assert all(end.fileno() == -1 for pair in pairs for end in pair)


def test_socket_pair_is_closed_if_ctrl_c_comes_while_it_is_created(scene: Scene, monkeypatch) -> None:
    pairs = []
    create_pair = socket.socketpair
    is_handled = threading.Event()

    def interrupt(*_):
        is_handled.set()
        raise KeyboardInterrupt

    def create_and_signal():
        pairs.append(create_pair())
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
        is_handled.wait(PATIENCE_S)
        return pairs[-1]

    SocketLock().close()  # This frees the idle pairs.
    monkeypatch.setattr(socket, "socketpair", create_and_signal)
    before = signal.signal(signal.SIGUSR1, interrupt)
    try:
        with pytest.raises(KeyboardInterrupt):
            scene.driver.next(PATIENCE_S)
    finally:
        signal.signal(signal.SIGUSR1, before)
    scene.driver.close()
    assert [end.fileno() for pair in pairs for end in pair] == [-1, -1]


def test_thread_that_never_has_to_sleep_gives_way(scene: Scene) -> None:
    is_busy = threading.Event()

    def stay_busy(now: float) -> list[Effect[bytes]]:
        is_busy.set()
        return []

    scene.machine.deadline = 0.0
    scene.machine.handle_timeout = stay_busy
    scene.threads.submit(scene.driver.run)
    assert is_busy.wait(PATIENCE_S)
    for _ in range(10):
        scene.threads.submit(scene.driver.act, lambda now: []).result(PATIENCE_S)


def test_no_other_thread_adds_messages_during_a_flush(scene: Scene) -> None:
    calls: list[Future[None]] = []
    was_overtaken: list[bool] = []

    def begin(now: float) -> list[Effect[bytes]]:
        calls.append(scene.threads.submit(scene.driver.act, lambda now: []))
        return []

    scene.driver.flush(begin, lambda: was_overtaken.append(any(call.done() for call in calls)) or False, 0.05)
    assert not any(was_overtaken)
    calls[0].result(PATIENCE_S)


@pytest.mark.parametrize("kind", ["lazy pirate", "majordomo"])
def test_requests_of_several_threads_run_one_at_a_time(kind: str) -> None:
    with (
        FreelanceServer(ANYWHERE) as server,
        MajordomoBroker(ANYWHERE) as broker,
        LazyPirateClient(server.endpoint(), timeout_s=PATIENCE_S) as pirate,
        MajordomoClient(broker.endpoint(), timeout_s=PATIENCE_S) as majordomo,
        ThreadPoolExecutor(5) as threads,
    ):
        try:
            if kind == "majordomo":
                threads.submit(broker.run)
                replies = threads.map(majordomo.request, ["mmi.service"] * 40, [b"absent"] * 40)
            else:
                threads.submit(server.serve, lambda frames: b"404")
                replies = threads.map(pirate.request, [b"absent"] * 40)
            assert list(replies) == [[b"404"]] * 40
        finally:
            server.stop()
            broker.stop()


def echo(hub: Hub) -> None:
    for event in hub:
        if isinstance(event, PeerMessage):
            hub.send(event.name, *event.body)


@without_checks
@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(6))
def test_no_wakeup_is_lost_while_several_threads_send_and_receive(seed: int) -> None:
    """Each sender waits for the echo of its message, so that one lost wakeup stalls it."""
    senders = 1 + (seed + 1) % 3
    echoes = [threading.Semaphore(0) for _ in range(senders)]
    pulse = Pulse(NEVER_S, 3 * NEVER_S)

    def collect() -> None:
        for (number,) in peer:
            echoes[int(number)].release()

    def send(number: int) -> None:
        dice = random.Random(seed * 10 + number)
        for _ in range(100):
            burst = dice.randint(1, 3)
            for _ in range(burst):
                peer.send(b"%d" % number)
            for _ in range(burst):
                assert echoes[number].acquire(timeout=PATIENCE_S)

    with (
        ThreadPoolExecutor(8) as threads,
        Hub(ANYWHERE, pulse=pulse) as hub,
        HubPeer(hub.endpoint(), "peer", pulse=pulse) as peer,
    ):
        if seed % 2:
            peer.fileno()
        receivers = [
            threads.submit(receive) for receive in (partial(echo, hub), collect) for _ in range(2 - seed // 3 % 2)
        ]
        try:
            list(threads.map(send, range(senders)))
        finally:
            hub.stop()
            peer.stop()
        for receiver in receivers:
            receiver.result(PATIENCE_S)


GEVENT_PROGRAM = """
from gevent import monkey
monkey.patch_all()
import gevent, gevent.select, zmq
from zmesh.patterns import *
from zmesh.patterns.machine import blocking

# Any wait in libzmq now freezes the program.
blocking.RAPID_WAIT_S, blocking.RAPID_WAIT_MS = 10.0, 1_000_000
AT = "tcp://127.0.0.1:*"
with Hub(AT) as hub, HubPeer(hub.endpoint(), "peer") as peer:
    receivers = [gevent.spawn(peer.receive) for _ in range(3)]
    hub.wait("peer", timeout_s=None)
    for _ in receivers:
        gevent.spawn_later(0.01, hub.send, "peer", b"x")
    assert [receiver.get() for receiver in receivers] == [[b"x"]] * 3

    with gevent.Timeout(0.01, False):
        peer.receive()
    gevent.spawn_later(0.01, hub.send, "peer", b"polled")
    while (message := peer.receive(0)) is None:
        gevent.select.select([peer], [], [])
    assert message == [b"polled"]

    gevent.spawn_later(0.01, peer.close)
    assert peer.receive() is None

with FreelanceServer(AT) as server:
    serving = gevent.spawn(server.serve, lambda frames: frames)
    for kind in LazyPirateClient, SharedClient:
        with kind(server.endpoint(), timeout_s=60.0) as client:
            requests = [gevent.spawn(client.request, b"%d" % number) for number in range(20)]
            assert [request.get() for request in requests] == [[b"%d" % number] for number in range(20)]
serving.get()

with FreelanceServer(AT) as server, SharedClient(server.endpoint()), gevent.Timeout(60.0):
    try:
        SharedClient(server.endpoint())
    except UsageError as error:
        assert "LazyPirateClient" in str(error)
    else:
        raise AssertionError("a second event loop has started")

with zmq.Context() as context, context.socket(zmq.PULL) as pull, context.socket(zmq.PUSH) as push:
    with ConnectedPeers(pull) as peers:
        pull.bind(AT)
        gevent.spawn_later(0.01, push.connect, pull.last_endpoint)
        peers.wait(1, timeout_s=60.0)
"""


def test_other_greenlets_run_while_one_waits() -> None:
    command = [sys.executable, "-c", GEVENT_PROGRAM]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120, cwd=ROOT)
    assert (done.returncode, done.stderr) == (0, "")
