"""Ctrl-C, or another signal handler's exception, at every point of a call. See ``interruptions.py``."""

from __future__ import annotations

import asyncio
import gc
import itertools
import logging
import math
import select
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from random import Random
from types import FrameType
from typing import Any

import pytest
import zmq

from tests.patterns.interruptions import CtrlC, at_each_point, is_in_pyzmq_traceback
from tests.patterns.peers import endpoint_of, free_endpoint_of_four, on_event_loop, raw_socket
from tests.patterns.table import ANYWHERE, CALM, PATIENCE_S
from zmesh import patterns
from zmesh.base.process.locks import call_locked
from zmesh.patterns import PeerMessage, UsageError
from zmesh.patterns.clone.client_machine import CloneClientMachine
from zmesh.patterns.clone.messages import Update
from zmesh.patterns.machine.asynchronous import AsyncDriver
from zmesh.patterns.machine.blocking import BlockingDriver
from zmesh.patterns.machine.connections.traffic import TrafficMeter
from zmesh.patterns.machine.protocol import DeliverItem, Effect, Frames, Interruption, PatternMachine, ReportError
from zmesh.patterns.machine.sockets import SocketConfig
from zmesh.patterns.machine.wakeup import WakeupDescriptor

# An interruption can drop the last reference to a socket pair that was about to be used.
pytestmark = pytest.mark.filterwarnings("ignore:unclosed <socket:ResourceWarning")

EAGER = {zmq.RECONNECT_IVL: 1, zmq.RECONNECT_IVL_MAX: 0, zmq.LINGER: 0}
PATIENT = {"timeout_s": PATIENCE_S, "options": EAGER}
RESEND_S = 0.02
BRISK = patterns.Pulse(0.01, PATIENCE_S)


def echo(frames: list[bytes]) -> list[bytes]:
    return frames


class Scene:
    """The objects of one test. Those beside the interrupted object run on threads, where no signal handler runs."""

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        self.directory = directory
        self._stack = stack
        self.threads = stack.enter_context(ThreadPoolExecutor(4))
        self._numbers = itertools.count()

    def open(self, made: Any) -> Any:
        return self._stack.enter_context(made)

    def start(self, made: Any, *handler: Callable[..., Any]) -> Any:
        self.open(made)
        running = self.threads.submit(made.serve if handler else made.run, *handler)
        self._stack.callback(running.result, PATIENCE_S)
        self._stack.callback(made.stop)
        return made

    def message(self) -> list[bytes]:
        """Return a new message of three frames."""
        number = next(self._numbers)
        return [b"a%d" % number, b"b%d" % number, b"c%d" % number]

    def sweep(self, interrupted: Any, call: Callable[[], object], check: Callable[[], object] | None = None) -> None:
        """Interrupt ``call`` at each point. Afterwards, ``check`` or ``call`` must work."""
        # If an interruption has left a lock held, no other thread can close the object.
        self._stack.callback(lambda: self.threads.submit(interrupted.close).result(PATIENCE_S))
        (check or call)()
        count = 0
        for point in at_each_point(call):
            count += 1
            try:
                (check or call)()
            except BaseException as error:
                error.add_note(f"after an interruption at {point}")
                raise
        assert count > 5


@pytest.fixture
def scene(tmp_path: Path) -> Iterator[Scene]:
    with ExitStack() as stack:
        yield Scene(stack, tmp_path)


def is_whole(frames: list[bytes]) -> bool:
    number = frames[0][1:]
    return frames == [b"a" + number, b"b" + number, b"c" + number]


def repeat_until(attempt: Callable[[], object]) -> None:
    until = time.monotonic() + PATIENCE_S
    while not attempt():
        assert time.monotonic() < until


# -- clients -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["LazyPirateClient", "FreelanceClient", "SharedClient"])
@pytest.mark.sweep
def test_client_works_after_an_interruption_and_sends_only_whole_requests(scene: Scene, kind: str) -> None:
    handled: list[list[bytes]] = []
    server = scene.start(patterns.FreelanceServer(ANYWHERE), lambda frames: handled.append(frames) or frames)
    client = scene.open(getattr(patterns, kind)(server.endpoint(), **PATIENT))

    def request() -> None:
        message = scene.message()
        assert client.request(*message) == message

    scene.sweep(client, request)
    assert all(map(is_whole, handled))


@pytest.mark.parametrize("is_streamed", [False, True])
@pytest.mark.sweep
def test_majordomo_client_works_after_an_interruption(scene: Scene, is_streamed: bool) -> None:
    broker = scene.start(patterns.MajordomoBroker(ANYWHERE, pulse=CALM))
    scene.start(patterns.MajordomoWorker(broker.endpoint(), "echo", pulse=CALM), echo)
    client = scene.open(patterns.MajordomoClient(broker.endpoint(), **PATIENT))

    def request() -> None:
        message = scene.message()
        parts = list(client.stream("echo", *message)) if is_streamed else [client.request("echo", *message)]
        assert parts == [message]

    scene.sweep(client, request)


@pytest.mark.slow
def test_transfer_client_works_after_an_interruption(scene: Scene) -> None:
    server = scene.start(patterns.TransferServer(ANYWHERE), lambda name, number: name if number < 2 else None)
    client = scene.open(patterns.TransferClient(server.endpoint(), **PATIENT))

    def fetch() -> None:
        name = scene.message()[0]
        assert list(client.fetch(name)) == [name, name]

    scene.sweep(client, fetch)


@pytest.mark.slow
def test_clone_client_is_current_after_an_interruption(scene: Scene) -> None:
    endpoint = free_endpoint_of_four()
    scene.start(patterns.CloneServer(endpoint, pulse=CALM))
    client = scene.open(patterns.CloneClient(endpoint, pulse=CALM, **PATIENT))
    other = scene.open(patterns.CloneClient(endpoint, pulse=CALM, **PATIENT))
    latest = [b""]

    def change() -> None:
        latest[0] = scene.message()[0]
        scene.threads.submit(other.set, b"theirs", latest[0]).result(PATIENCE_S)
        client.set(b"own", latest[0])
        client.receive(0)

    def check() -> None:
        client.set(b"own", b"checked")
        assert client.get(b"theirs") == (latest[0] or None)
        scene.threads.submit(other.set, b"wake", scene.message()[0]).result(PATIENCE_S)
        assert scene.threads.submit(client.receive, PATIENCE_S).result()

    scene.sweep(client, change, check)


def test_clone_client_fails_a_call_whose_confirmation_an_interruption_has_lost() -> None:
    machine = CloneClientMachine(1, bytes(16), random=Random(0))
    machine.start(0.0)
    machine.change(0.0, 1, Update(b"key", uuid=bytes(16), value=b"value"))
    machine.wait_until_complete(0.0, 2)

    effects = machine.interrupted(0.0, Interruption([], [], waiting_call_ids=[1, 2, 3]))
    assert [effect.call_id for effect in effects if isinstance(effect, ReportError)] == [3]


@pytest.mark.slow
def test_pipeline_works_after_an_interruption(scene: Scene) -> None:
    pulse = patterns.Pulse(0.01, 0.05)  # A worker that was dropped returns after the silence.
    pipeline = scene.open(patterns.Pipeline(ANYWHERE, pulse=pulse, tries=1000))
    scene.start(patterns.ParanoidPirateWorker(pipeline.endpoint(), pulse=pulse, options=EAGER), echo)

    def run() -> None:
        tasks = [scene.message(), scene.message()]
        assert sorted(pipeline.results(iter(tasks))) == sorted(zip(tasks, tasks, strict=True))

    scene.sweep(pipeline, run)


# -- servers -----------------------------------------------------------------------------------------------------------


def sweep_server(
    scene: Scene, server: Any, serve: Callable[[], object], endpoint: str, request: list[bytes], reply: list[bytes]
) -> None:
    """A plain socket sends echo requests. It must get only whole replies, and get some after each interruption."""
    client = scene.open(raw_socket(zmq.DEALER))
    client.set(zmq.RECONNECT_IVL, 1)
    client.connect(endpoint)

    def exchange() -> None:
        asked = []
        resend_at = 0.0

        def attempt() -> bool:
            nonlocal resend_at
            # Requests must not pile up while earlier ones are still being answered.
            if time.monotonic() >= resend_at:
                asked.append(scene.message())
                client.send_multipart([*request, *asked[-1]])
                resend_at = time.monotonic() + RESEND_S
            serve()
            while client.poll(1):
                resend_at = time.monotonic() + RESEND_S
                frames = client.recv_multipart()
                assert frames[: len(reply)] == reply
                assert is_whole(frames[len(reply) :])
                if frames[len(reply) :] in asked:
                    return True
            return False

        repeat_until(attempt)

    scene.sweep(server, exchange)


@pytest.mark.parametrize("settings", [{}, {"fair_queuing": False}])
@pytest.mark.parametrize("transport", ["tcp", "ipc"])
@pytest.mark.sweep
def test_listening_server_sends_only_whole_replies(scene: Scene, transport: str, settings: dict[str, Any]) -> None:
    if transport == "ipc" and sys.platform != "linux":
        pytest.skip("the path may be too long, or ipc may be missing")
    endpoint = ANYWHERE if transport == "tcp" else f"ipc://{scene.directory}/s"
    server = scene.open(patterns.FreelanceServer(endpoint, waiting=2, **settings))
    sweep_server(scene, server, lambda: server.serve(echo, for_s=0.002), server.endpoint(), [b""], [b""])


MDP_REQUEST = [b"", b"MDPC01", b"echo"]


def test_worker_sends_only_whole_replies(scene: Scene) -> None:
    broker = scene.start(patterns.MajordomoBroker(ANYWHERE, pulse=BRISK, limits=patterns.Limits(tries=1000)))
    worker = scene.open(patterns.MajordomoWorker(broker.endpoint(), "echo", pulse=BRISK, options=EAGER))
    sweep_server(scene, worker, lambda: worker.serve(echo, for_s=0.002), broker.endpoint(), MDP_REQUEST, MDP_REQUEST)


@pytest.mark.parametrize("for_s", [0, 0.002])
@pytest.mark.sweep
def test_broker_sends_only_whole_replies(scene: Scene, for_s: float) -> None:
    broker = scene.open(patterns.MajordomoBroker(ANYWHERE, pulse=BRISK))
    scene.start(patterns.MajordomoWorker(broker.endpoint(), "echo", pulse=BRISK, options=EAGER), echo)
    sweep_server(scene, broker, lambda: broker.run(for_s), broker.endpoint(), MDP_REQUEST, MDP_REQUEST)


@pytest.mark.slow
def test_transfer_server_works_after_an_interruption(scene: Scene) -> None:
    server = scene.open(patterns.TransferServer(ANYWHERE))
    client = scene.open(patterns.TransferClient(server.endpoint(), timeout_s=0.05, tries=10_000, options=EAGER))
    fetching: list[Future[list[bytes]]] = []

    def fetch() -> None:
        if not fetching:
            fetching.append(scene.threads.submit(list, client.fetch(b"x")))
        repeat_until(lambda: server.serve(lambda name, n: name if n < 2 else None, for_s=0.002) or fetching[0].done())
        assert fetching.pop().result() == [b"x", b"x"]

    scene.sweep(server, fetch)


@pytest.mark.slow
def test_titanic_works_after_an_interruption(scene: Scene) -> None:
    broker = scene.start(patterns.MajordomoBroker(ANYWHERE, pulse=CALM))
    server = scene.open(patterns.TitanicServer(broker.endpoint(), scene.directory / "titanic.db", pulse=CALM))
    client = scene.open(patterns.TitanicClient(broker.endpoint(), **PATIENT))

    def check() -> None:
        submitting = scene.threads.submit(client.submit, "echo", b"x")
        repeat_until(lambda: server.run(0.002) or submitting.done())
        assert submitting.result()

    scene.sweep(server, lambda: server.run(0.002), check)


# -- one-way messages --------------------------------------------------------------------------------------------------


def test_publisher_sends_only_whole_messages(scene: Scene) -> None:
    publisher = scene.open(patterns.PlainPublisher(ANYWHERE))
    subscriber = scene.open(raw_socket(zmq.SUB))
    subscriber.set(zmq.RECONNECT_IVL, 1)
    subscriber.subscribe(b"")
    subscriber.connect(publisher.endpoint())

    def check() -> None:
        # A SUB socket renews its subscriptions only while it is in use.
        repeat_until(lambda: subscriber.poll(1) is not None and publisher.subscriptions())
        message = scene.message()
        publisher.publish(*message)
        while (frames := subscriber.recv_multipart()) != message:
            assert is_whole(frames)
        assert publisher.subscriptions() == 1

    scene.sweep(publisher, lambda: publisher.publish(*scene.message()), check)


@pytest.mark.parametrize("method", ["subscriptions", "wait"])
def test_publisher_counts_a_subscription_that_arrives_during_an_interruption(scene: Scene, method: str) -> None:
    context = scene.open(zmq.Context())
    publisher = scene.open(patterns.PlainPublisher("inproc://news", context=context))
    subscriber = scene.open(raw_socket(zmq.SUB, connect="inproc://news", context=context))
    topics: list[bytes] = []

    def subscribe() -> None:
        topics.append(scene.message()[0])
        subscriber.subscribe(topics[-1])
        getattr(publisher, method)(topics[-1])

    for _ in at_each_point(subscribe):
        publisher.wait(count=len(topics), timeout_s=PATIENCE_S)


@pytest.mark.parametrize("newest", [False, True])
@pytest.mark.parametrize("kind", ["Plain", "Snail", "Numbered"])
@pytest.mark.sweep
def test_subscriber_gets_only_whole_messages(scene: Scene, kind: str, newest: bool) -> None:
    publisher = scene.open(getattr(patterns, f"{kind}Publisher")(ANYWHERE))
    settings = {"max_delay_s": PATIENCE_S} if kind == "Snail" else {}
    subscriber = scene.open(getattr(patterns, f"{kind}Subscriber")(publisher.endpoint(), newest=newest, **settings))

    def exchange() -> bool:
        message = scene.message()
        scene.threads.submit(publisher.publish, b"topic", *message).result(PATIENCE_S)
        if kind == "Numbered":
            scene.threads.submit(publisher.run, 0).result(PATIENCE_S)
        while item := subscriber.next(0.01) if kind == "Snail" else subscriber.receive(0.01):
            if isinstance(item, patterns.Missed):
                continue
            frames = list(item.frames) if kind == "Numbered" else item[1:]
            assert is_whole(frames)
            if frames == message:
                return True
        return False

    scene.sweep(subscriber, lambda: repeat_until(exchange))


@pytest.mark.parametrize("side", ["hub", "peer"])
@pytest.mark.sweep
def test_hub_session_repeats_and_reorders_nothing(scene: Scene, side: str) -> None:
    hub = scene.open(patterns.Hub(ANYWHERE, pulse=BRISK))
    peer = scene.open(patterns.HubPeer(hub.endpoint(), "peer", pulse=BRISK, options=EAGER))
    hub.wait("peer", timeout_s=PATIENCE_S)
    received: list[list[bytes]] = []

    def at_hub() -> list[bytes] | None:
        event = hub.receive(0.05)
        return list(event.body) if isinstance(event, PeerMessage) else None

    ends = {"hub": (lambda *frames: hub.send("peer", *frames), at_hub), "peer": (peer.send, lambda: peer.receive(0.05))}
    send, receive = ends.pop(side)
    ((send_back, receive_there),) = ends.values()
    is_over = threading.Event()

    def echo_there() -> None:
        while not is_over.is_set():
            if frames := receive_there():
                send_back(*frames)

    def exchange() -> None:
        message = scene.message()
        send(*message)
        repeat_until(lambda: (frames := receive()) and (received.append(frames) or frames == message))

    echoing = scene.threads.submit(echo_there)
    try:
        scene.sweep(hub if side == "hub" else peer, exchange)
    finally:
        is_over.set()
    echoing.result(PATIENCE_S)
    assert all(map(is_whole, received))
    numbers = [int(frames[0][1:]) for frames in received]
    assert numbers == sorted(set(numbers))


# -- asyncio -----------------------------------------------------------------------------------------------------------


@on_event_loop
async def test_async_publisher_sends_only_whole_messages(scene: Scene) -> None:
    subscriber = scene.open(raw_socket(zmq.SUB))
    subscriber.set(zmq.RECONNECT_IVL, 1)
    subscriber.subscribe(b"")
    async with patterns.AsyncPlainPublisher(ANYWHERE) as publisher:
        subscriber.connect(publisher.endpoint())

        for _ in at_each_point(lambda: publisher.publish(*scene.message())):
            message = scene.message()
            received = None
            async with asyncio.timeout(PATIENCE_S):
                while received != message:
                    publisher.publish(*message)
                    await asyncio.sleep(0)
                    while subscriber.poll(1):
                        received = subscriber.recv_multipart()
                        assert is_whole(received)


class Inbox(PatternMachine[Frames]):
    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[Frames]]:
        return [DeliverItem(frames)]


@on_event_loop
async def test_async_driver_gets_only_whole_messages(scene: Scene) -> None:
    context = scene.open(zmq.Context())
    sender = scene.open(raw_socket(zmq.PUSH, bind="inproc://sender", context=context))
    driver = AsyncDriver(Inbox(), {"in": SocketConfig(zmq.PULL, ["inproc://sender"])}, context)
    await driver.open()
    try:
        for _ in at_each_point(lambda: sender.send_multipart(scene.message()) or driver.receive_all()):
            message = scene.message()
            sender.send_multipart(message)
            async with asyncio.timeout(PATIENCE_S):
                driver.resume_reading()
                while (frames := await driver.next()) != message:
                    assert is_whole(frames)
    finally:
        await driver.close()


# -- locks, closing and real signals -----------------------------------------------------------------------------------


def refuse(*arguments: object) -> Any:
    raise UsageError("refused")


DRIVER_CALLS: dict[str, Callable[[BlockingDriver[Frames]], object]] = {
    "act": lambda driver: driver.act(lambda now: ()),
    "failing act": lambda driver: driver.act(refuse),
    "nested act": lambda driver: driver.act(lambda now: driver.act(lambda now: ()) or ()),
    "send": lambda driver: driver.send("in", lambda peer, body: (), "", ()),
    "failing send": lambda driver: driver.send("in", refuse, "", ()),
    "next": lambda driver: driver.act(lambda now: [DeliverItem([b"x"])]) or driver.next(0),
    "failing next": lambda driver: driver.act(lambda now: [DeliverItem([b"x"])]) or driver.next(0, refuse),
    "failing ask": lambda driver: driver.ask(refuse),
    "failing call": lambda driver: driver.locked(driver.locked, refuse),
    "sleep": lambda driver: driver.next(0.001),
}


@pytest.mark.parametrize("name", DRIVER_CALLS)
def test_driver_is_left_without_a_lock_or_a_sleeper(scene: Scene, name: str) -> None:
    driver = scene.open(closing(BlockingDriver(Inbox(), {"in": SocketConfig(zmq.PULL, bind=[ANYWHERE])})))

    def call() -> None:
        with suppress(UsageError):
            DRIVER_CALLS[name](driver)

    count = 0
    for point in at_each_point(call):
        count += 1
        lock = driver.socket_lock
        if lock.is_held():
            lock.release()
            pytest.fail(f"the lock is held after {point}")
        assert not lock.is_used_by_another_thread, point
        scene.threads.submit(call_locked, driver.request_lock, driver.locked, driver.catch_up).result(PATIENCE_S)
        # The fast paths require that the driver has just looked for messages.
        driver.wait_until(lambda: False, until=0.0)
    assert count > 50


def test_descriptor_is_readable_only_while_there_is_work_after_an_interruption() -> None:
    wakeup = WakeupDescriptor()

    def is_readable(timeout_s: float) -> bool:
        return bool(select.select([wakeup], [], [], timeout_s)[0])

    def use() -> None:
        wakeup.set()
        wakeup.clear_until((), math.inf)
        wakeup.clear_until((), 0.0)

    with closing(wakeup):
        for point in at_each_point(use):
            wakeup.clear_until((), 0.0)
            assert is_readable(PATIENCE_S), point
            repeat_until(lambda: wakeup.clear_until((), math.inf) or not is_readable(0))


def test_interruption_leaves_no_lock_held_while_another_thread_waits(scene: Scene) -> None:
    publisher = scene.open(raw_socket(zmq.XPUB, bind=ANYWHERE))
    subscriber = scene.open(patterns.PlainSubscriber(endpoint_of(publisher)))
    subscriber.fileno()
    publisher.recv()
    waiting = scene.threads.submit(subscriber.receive)
    scene.sweep(subscriber, lambda: subscriber.receive(0.001))
    publisher.send(b"x")
    assert waiting.result(PATIENCE_S) == [b"x"]


@pytest.mark.parametrize("kind", [patterns.LazyPirateClient, patterns.SharedClient])
def test_another_thread_can_ask_after_an_interrupted_request(scene: Scene, kind: Any) -> None:
    server = scene.start(patterns.FreelanceServer(ANYWHERE), echo)
    client = scene.open(kind(server.endpoint(), **PATIENT))

    def ask_from_another_thread() -> None:
        assert scene.threads.submit(client.request, b"y").result(PATIENCE_S) == [b"y"]

    scene.sweep(client, lambda: client.request(b"x"), ask_from_another_thread)


def test_timeout_error_of_a_handler_is_not_mistaken_for_a_system_error(scene: Scene) -> None:
    server = scene.start(patterns.FreelanceServer(ANYWHERE), echo)
    client = scene.open(patterns.LazyPirateClient(server.endpoint(), **PATIENT))
    assert list(at_each_point(lambda: client.request(b"x"), TimeoutError))
    assert list(at_each_point(server.stop, TimeoutError))


def test_interrupted_measurement_leaves_the_connection_open() -> None:
    """ZeroMQ aborts the process if its descriptor is closed."""
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()) as client:
        meter = TrafficMeter(client.fileno())
        for _ in at_each_point(meter.read):
            assert meter.is_open()


def test_log_handler_may_use_the_object_whose_repair_it_reports(scene: Scene) -> None:
    publisher = scene.open(patterns.PlainPublisher(ANYWHERE))
    logged_on: set[tuple[threading.Thread, str | None]] = set()

    class Publishing(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            assert "PlainPublisher was interrupted in the middle of a message" in record.getMessage()
            logged_on.add((threading.current_thread(), record.threadName))
            assert logged_on == {(threading.main_thread(), "MainThread")}
            publisher.publish(b"log", b"")

    handler = Publishing()
    logging.getLogger("zmesh.patterns").addHandler(handler)
    try:
        for _ in at_each_point(lambda: publisher.publish(b"a", b"b")):
            publisher.publish(b"c")
    finally:
        logging.getLogger("zmesh.patterns").removeHandler(handler)
    assert logged_on


@pytest.mark.slow
def test_second_close_finishes_an_interrupted_one(scene: Scene) -> None:
    broker = scene.start(patterns.MajordomoBroker(ANYWHERE))
    context = scene.open(zmq.Context())
    workers = [patterns.MajordomoWorker(broker.endpoint(), "echo", context=context)]
    for _ in at_each_point(lambda: workers[-1].close()):
        scene.threads.submit(workers[-1].close).result(PATIENCE_S)
        with pytest.raises(UsageError, match="closed"):
            workers[-1].serve(echo)
        workers.append(patterns.MajordomoWorker(broker.endpoint(), "echo", context=context))


def test_handler_may_close_an_object_in_the_middle_of_its_step(scene: Scene) -> None:
    subscriber = scene.open(raw_socket(zmq.SUB))
    subscriber.subscribe(b"")
    publisher = scene.open(patterns.PlainPublisher(ANYWHERE))
    subscriber.connect(publisher.endpoint())
    publisher.wait(timeout_s=PATIENCE_S)

    def close_between_frames(frame: FrameType, event: str, argument: object) -> None:
        if frame.f_code.co_name == "send_message" and frame.f_locals.get("frame") == b"b":
            sys.setprofile(None)
            publisher.close()

    sys.setprofile(close_between_frames)
    publisher.publish(b"a", b"b", b"c")
    assert subscriber.recv_multipart() == [b"a", b"b", b"c"]
    with pytest.raises(UsageError, match="closed"):
        repeat_until(lambda: publisher.publish(b"later"))


@pytest.mark.parametrize("settings", [{}, {"skip_disconnected": True}, {"codec": "json"}])
def test_main_thread_frees_no_frame_whose_destructor_would_swallow_a_signal(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, settings: dict[str, Any]
) -> None:
    freed_on: list[threading.Thread] = []

    class WatchedFrame(zmq.Frame):
        def __del__(self) -> None:
            freed_on.append(threading.current_thread())

    monkeypatch.setattr(zmq, "Frame", WatchedFrame)
    client = scene.open(raw_socket(zmq.DEALER))
    with patterns.FreelanceServer(ANYWHERE, **settings) as server:
        client.connect(server.endpoint())
        for _ in range(3):
            client.send_multipart([b"", b"1"])
            repeat_until(lambda: server.serve(echo, for_s=0) or client.poll(0))
            assert client.recv_multipart() == [b"", b"1"]
    assert freed_on or not settings
    assert threading.main_thread() not in freed_on


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no interval timers")
@pytest.mark.parametrize("kind", ["server", "broker"])
@pytest.mark.sweep
def test_busy_object_raises_the_exception_of_every_real_signal(scene: Scene, kind: str) -> None:
    if kind == "server":
        server = scene.open(patterns.FreelanceServer(ANYWHERE))
        serve = partial(server.serve, echo, for_s=0.05)
    else:
        server = scene.open(patterns.MajordomoBroker(ANYWHERE))
        serve = partial(server.run, 0.05)
    client = scene.open(raw_socket(zmq.DEALER))
    client.set(zmq.RECONNECT_IVL, 1)
    client.connect(server.endpoint())
    signals: list[str] = []

    def interrupt(number: int, frame: FrameType | None) -> None:
        if is_in_pyzmq_traceback(frame):
            signal.setitimer(signal.ITIMER_REAL, 0.001)
            return
        signals.append(repr(frame))
        raise CtrlC

    def serve_until_signal(number: int) -> None:
        signal.setitimer(signal.ITIMER_REAL, 0.00001 * (number + 1))
        while len(signals) == number:
            serve()
        pytest.fail(f"the exception was swallowed at {signals[-1]}")

    before = signal.signal(signal.SIGALRM, interrupt)
    gc.disable()  # The finalizers of other tests' garbage could swallow a signal.
    try:
        for number in range(100):
            for _ in range(5):
                client.send_multipart([b"", b"MDPC01", b"mmi.service", b"absent"])
            with pytest.raises(CtrlC):
                serve_until_signal(number)
            assert signal.getsignal(signal.SIGALRM) is interrupt
            while client.poll(0):
                assert client.recv_multipart()[:-1] == [b"", b"MDPC01", b"mmi.service"]
    finally:
        gc.enable()
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
