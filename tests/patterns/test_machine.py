"""What every pattern is made of: the drivers, the table of states, the configuration of sockets."""

from __future__ import annotations

import asyncio
import gc
import math
import re
import signal
import threading
import warnings
import weakref
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest
import uvloop
import zmq

from tests.patterns.peers import end, endpoint_of, free_endpoint, free_endpoint_of_four, raw_socket, start
from zmesh.errors import AddressInUse, ConfigurationError, InternalError, RequestTimeout, UsageError
from zmesh.patterns import (
    AsyncCloneServer,
    AsyncFreelanceServer,
    CloneServer,
    FreelanceClient,
    IronhouseDoor,
    LazyPirateClient,
    MajordomoBroker,
    NumberedPublisher,
    NumberedSubscriber,
    Pipeline,
    Published,
    Pulse,
    SharedClient,
    TransferClient,
)
from zmesh.patterns.lazy_pirate import STATES, LazyPirateEvent, LazyPirateState
from zmesh.patterns.machine.asynchronous import AsyncDriver
from zmesh.patterns.machine.blocking import BlockingDriver
from zmesh.patterns.machine.protocol import (
    DeliverItem,
    Effect,
    Frames,
    PatternMachine,
    ReopenSocket,
    SendMessage,
    StateTable,
)
from zmesh.patterns.machine.sockets import SocketConfig


@pytest.mark.parametrize("kind", ["broker", "client"])
def test_the_log_says_why_a_message_with_too_long_a_frame_was_dropped(
    kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    too_long = bytes(1001)
    if kind == "broker":
        with (
            MajordomoBroker("tcp://127.0.0.1:*", max_frame_bytes=1000) as broker,
            raw_socket(zmq.REQ, connect=broker.endpoint()) as stranger,
        ):
            thread = threading.Thread(target=broker.run)
            thread.start()
            stranger.set(zmq.REQ_RELAXED, 1)
            stranger.send_multipart([b"MDPC01", b"mmi.service", too_long])
            stranger.send_multipart([b"MDPC01", b"mmi.service", too_long[1:]])  # on the same connection
            assert stranger.recv_multipart()[-1] == b"404"
            broker.stop()
            thread.join()
    else:
        with (
            raw_socket(zmq.ROUTER, bind="tcp://127.0.0.1:*") as server,
            LazyPirateClient(endpoint_of(server), max_frame_bytes=1000, timeout_s=60.0, tries=1) as client,
        ):

            def answer() -> None:
                *envelope, _ = server.recv_multipart()
                server.send_multipart([*envelope, too_long])
                server.send_multipart([*envelope, too_long[1:]])

            thread = threading.Thread(target=answer)
            thread.start()
            assert client.request(b"x") == [too_long[1:]]
            thread.join()
    (line,) = caplog.messages
    assert "1001 bytes" in line
    assert "max_frame_bytes=1000" in line


WAITS_FOR_EVER = {
    "blocking": """
from zmesh.patterns import LazyPirateClient
with LazyPirateClient(ENDPOINT, timeout_s=1000.0) as client:
    print("ready", flush=True)
    client.request(b"hello")
""",
    "asyncio": """
import asyncio, signal
from zmesh.patterns import AsyncLazyPirateClient
async def main():
    # asyncio.run sleeps through a SIGINT that arrives just before epoll_wait. Any handler gives the loop a wakeup fd.
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, print)
    async with AsyncLazyPirateClient(ENDPOINT, timeout_s=1000.0) as client:
        asyncio.get_running_loop().call_soon(lambda: print("ready", flush=True))
        await client.request(b"hello")
asyncio.run(main())
""",
}


class Echo(PatternMachine[bytes]):
    """Sends back each message and delivers it. Records its inputs."""

    def __init__(self) -> None:
        self.deadline: float | None = None
        self.heard: list[str] = []

    def receive(self, now: float, socket: str, frames: Frames) -> Iterable[Effect[bytes]]:
        self.heard.append("message")
        return [SendMessage(socket, frames), DeliverItem(frames[-1])]

    def unsent(self, now: float, socket: str, frames: Frames) -> Iterable[Effect[bytes]]:
        self.heard.append(f"unsent {frames[-1].decode()}")
        return ()

    def cancel(self, now: float, call_id: int) -> Iterable[Effect[bytes]]:
        self.heard.append(f"cancel {call_id}")
        return ()

    def handle_timeout(self, now: float) -> Iterable[Effect[bytes]]:
        self.deadline = None
        self.heard.append("timeout")
        return ()

    def next_deadline(self) -> float | None:
        return self.deadline


PLANS = {"in": SocketConfig(zmq.ROUTER, bind=["tcp://127.0.0.1:*"])}


@pytest.mark.parametrize("kind", WAITS_FOR_EVER)
def test_ctrl_c_ends_a_wait(kind: str) -> None:
    process = start(WAITS_FOR_EVER[kind].replace("ENDPOINT", repr(free_endpoint())))
    try:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        process.send_signal(signal.SIGINT)
        assert process.wait(20) != 0
    finally:
        end(process)


def test_ctrl_c_ends_a_service_while_another_thread_has_its_turn() -> None:
    is_interrupted = threading.Event()
    turns: list[Future[None]] = []

    def interrupt(*_: object) -> None:
        is_interrupted.set()
        raise KeyboardInterrupt

    def take_turn(now: float) -> list[Effect[bytes]]:
        driver.stop()  # The service wakes up, and waits for the lock.
        signal.setitimer(signal.ITIMER_REAL, 0.05)
        assert is_interrupted.wait(20)
        return []

    def start_turn() -> bool:
        if not turns:
            turns.append(threads.submit(driver.act, take_turn))
        return False

    driver = BlockingDriver(Echo(), PLANS)
    before = signal.signal(signal.SIGALRM, interrupt)
    try:
        with ThreadPoolExecutor(1) as threads:
            with pytest.raises(KeyboardInterrupt):
                driver.wait_until(start_turn, math.inf)
            turns[0].result()
            threads.submit(driver.close).result(20)
    finally:
        signal.signal(signal.SIGALRM, before)


def test_waiting_messages_are_read_before_a_deadline_counts() -> None:
    machine = Echo()
    driver = BlockingDriver(machine, PLANS)
    with raw_socket(zmq.DEALER, connect=driver.endpoint("in")) as peer:
        peer.send(b"1")
        assert driver.next() == b"1"
        peer.send(b"2")
        assert driver.sockets["in"].poll(10_000)
        machine.deadline = 0.0
        while machine.deadline is not None:  # so short a run may be over before it has done anything
            driver.run(for_s=0.001)
        assert machine.heard == ["message", "message", "timeout"]
    driver.close()


def test_deadlines_are_kept_while_items_are_taken_one_after_the_other(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Echo()
    driver = BlockingDriver(machine, PLANS)
    with raw_socket(zmq.DEALER, connect=driver.endpoint("in")) as peer:
        for _ in range(10):
            peer.send(b"x")
        assert driver.next() == b"x"
        while machine.heard.count("message") < 10:
            driver.run(for_s=0.001)
        monkeypatch.setattr("zmesh.patterns.machine.blocking.CATCH_UP_S", 0.0)
        machine.deadline = 0.0
        assert driver.next() == b"x"
        assert machine.heard[-1] == "timeout"
    driver.close()


def test_the_asyncio_driver_also_reads_waiting_messages_first() -> None:
    async def main() -> None:
        machine = Echo()
        room_for_echoes = SocketConfig(zmq.ROUTER, bind=["tcp://127.0.0.1:*"], options={zmq.SNDHWM: 0})
        driver = AsyncDriver(machine, {"in": room_for_echoes})
        await driver.open()
        with raw_socket(zmq.DEALER, connect=driver.endpoint("in")) as peer:
            for number in range(2000):  # more than are read in one iteration
                peer.send(b"%d" % number)
            for number in range(2000):
                assert await driver.next() == b"%d" % number
            peer.send(b"last")
            assert driver.sockets["in"].poll(10_000)
            machine.heard.clear()
            machine.deadline = 0.0
            driver.catch_up()
            assert machine.heard == ["message", "timeout"]
        await driver.close()
        assert await driver.next() == b"last"
        for _ in range(2):
            with pytest.raises(UsageError, match="closed"):
                await driver.next()

    asyncio.run(main())


def test_a_machine_learns_that_nobody_waits_any_more() -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    def begin(now: float, call_id: int) -> list[Effect[bytes]]:
        signal.setitimer(signal.ITIMER_REAL, 0.01)
        return []

    machine = Echo()
    driver = BlockingDriver(machine, PLANS)
    before = signal.signal(signal.SIGALRM, interrupt)
    try:
        with pytest.raises(KeyboardInterrupt):
            driver.ask(begin)
    finally:
        signal.signal(signal.SIGALRM, before)
    assert machine.heard == ["cancel 1"]
    driver.close()


def test_a_cancelled_task_is_one_that_waits_no_more() -> None:
    async def main() -> None:
        machine = Echo()
        driver = AsyncDriver(machine, PLANS)
        await driver.open()
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await driver.ask(lambda now, call_id: [])
        assert machine.heard == ["cancel 1"]
        await driver.close()

    asyncio.run(main())


def test_what_is_queued_may_still_leave_when_a_socket_is_reopened() -> None:
    endpoint = free_endpoint()
    driver = BlockingDriver(Echo(), {"out": SocketConfig(zmq.DEALER, endpoint, linger_ms=20_000)})
    driver.act(lambda now: [SendMessage("out", [b"dropped"]), ReopenSocket("out")])
    driver.act(lambda now: [SendMessage("out", [b"goodbye"]), ReopenSocket("out", lingers=True)])
    with raw_socket(zmq.ROUTER, bind=endpoint) as peer:
        assert peer.recv_multipart()[1:] == [b"goodbye"]
        assert not peer.poll(200)
    driver.close()


class Alarm(Echo):
    def handle_timeout(self, now: float) -> Iterable[Effect[bytes]]:
        self.deadline = None
        return [DeliverItem(b"alarm")]


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def test_a_deadline_that_comes_before_the_last_one_is_kept_and_so_is_the_next(
    new_loop: Callable[[], asyncio.AbstractEventLoop],
) -> None:
    async def main() -> None:
        machine = Alarm()
        driver = AsyncDriver(machine, PLANS)
        await driver.open()
        for seconds in (1000.0, 0.01, -1.0):
            machine.deadline = asyncio.get_running_loop().time() + seconds
            driver.act(lambda now: [])
            driver.act(lambda now: [])
            if seconds < 1.0:
                assert await driver.next() == b"alarm"
        await driver.close()

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(asyncio.wait_for(main(), 20))


def test_a_machine_learns_which_messages_could_not_be_sent() -> None:
    machine = Echo()
    driver = BlockingDriver(machine, PLANS)
    driver.act(lambda now: [SendMessage("in", [b"nobody", b"x"])])
    assert machine.heard == ["unsent x"]
    driver.close()


def test_another_thread_can_stop_a_driver() -> None:
    driver = BlockingDriver(Echo(), PLANS)
    threading.Timer(0.01, driver.stop).start()
    driver.run()
    assert driver.next() is None
    driver.close()
    driver.close()


def test_closing_ends_what_another_thread_does() -> None:
    """Without that, ZeroMQ aborts the process."""
    with (
        MajordomoBroker("tcp://127.0.0.1:*") as broker,
        raw_socket(zmq.REQ, connect=broker.endpoint()) as asker,
        raw_socket(zmq.ROUTER, bind="tcp://127.0.0.1:*") as server,
        LazyPirateClient(endpoint_of(server), timeout_s=1000.0) as client,
        TransferClient(endpoint_of(server), timeout_s=1000.0) as fetcher,
        Pipeline("tcp://127.0.0.1:*") as pipeline,
        raw_socket(zmq.DEALER, connect=pipeline.endpoint()) as worker,
        ThreadPoolExecutor(4) as threads,
    ):
        running, request = threads.submit(broker.run), threads.submit(client.request, b"x")
        fetched = threads.submit(lambda: list(fetcher.fetch(b"x")))
        results = threads.submit(lambda: list(pipeline.results([b"x"])))
        worker.send(b"\x01")  # it is ready
        worker.recv_multipart()
        asker.send_multipart([b"MDPC01", b"mmi.service", b"x"])
        asker.recv_multipart()
        for _ in range(2):
            server.recv_multipart()
        broker.close()
        client.close()
        fetcher.close()
        pipeline.close()
        running.result()
        for ended in request, fetched, results:  # what has come must not pass for all of it
            with pytest.raises(UsageError, match="closed while the call was in progress"):
                ended.result()


def test_threads_take_turns() -> None:
    with (
        NumberedPublisher("tcp://127.0.0.1:*", heartbeat_s=0.01) as publisher,
        NumberedSubscriber(publisher.endpoint(), from_first=True, pulse=FAST) as subscriber,
        ThreadPoolExecutor(2) as threads,
    ):
        running = threads.submit(publisher.run)
        received = threads.submit(lambda: [subscriber.receive() for _ in range(2000)])
        for number in range(2000):
            publisher.publish(b"a", b"%d" % number)
        assert received.result() == [Published(b"a", [b"%d" % number]) for number in range(2000)]
        publisher.stop()
        running.result()


def test_errors_name_the_endpoint_that_cannot_be_used() -> None:
    with raw_socket(zmq.ROUTER, bind="tcp://127.0.0.1:*") as taken:
        with pytest.raises(AddressInUse, match="another program"):
            BlockingDriver(Echo(), {"in": SocketConfig(zmq.ROUTER, bind=[endpoint_of(taken)])})
        with pytest.raises(ConfigurationError, match="nonsense"):
            BlockingDriver(Echo(), {"in": SocketConfig(zmq.ROUTER, bind=["nonsense"])})


def test_a_context_of_the_users_stays_open() -> None:
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    BlockingDriver(Echo(), PLANS, context).close()
    assert not context.closed
    context.term()


def test_an_event_that_is_in_no_row_is_an_internal_error() -> None:
    assert STATES.after(LazyPirateState.IDLE, LazyPirateEvent.REQUEST) is LazyPirateState.WAITING
    with pytest.raises(InternalError, match="ANSWER"):
        STATES.after(LazyPirateState.IDLE, LazyPirateEvent.ANSWER)
    with pytest.raises(InternalError, match="two transitions"):
        StateTable(LazyPirateState.IDLE, [STATES.rows[0], STATES.rows[0]])


class Broken(Echo):
    def receive(self, now: float, socket: str, frames: Frames) -> Iterable[Effect[bytes]]:
        raise KeyError(frames[-1])


def test_a_bug_in_a_machine_ends_all_waiting_calls() -> None:
    async def main() -> None:
        seen: list[object] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: seen.append(context["exception"]))
        driver = AsyncDriver(Broken(), PLANS)
        await driver.open()
        with raw_socket(zmq.DEALER, connect=driver.endpoint("in")) as peer:
            peer.send(b"x")
            with pytest.raises(InternalError, match="please report"):
                await driver.ask(lambda now, call_id: [])
            with pytest.raises(InternalError, match="please report"):
                await driver.next()
        await driver.close()
        assert [type(error) for error in seen] == [KeyError]

    asyncio.run(main())


def test_sockets_that_can_only_send_are_never_read() -> None:
    plans = {
        "out": SocketConfig(zmq.PUB, bind=["tcp://127.0.0.1:*"]),
        "push": SocketConfig(zmq.PUSH, bind=["tcp://127.0.0.1:*"]),
    }

    async def main() -> None:
        driver = AsyncDriver(Echo(), plans)
        await driver.open()
        driver.act(lambda now: [SendMessage("out", [b"x"])])
        driver.catch_up()
        await driver.close()

    asyncio.run(main())
    driver = BlockingDriver(Echo(), plans)
    driver.act(lambda now: [SendMessage("out", [b"x"])])
    driver.run(for_s=0.001)
    driver.close()


# -- users' classes ----------------------------------------------------------------------------------------------------


FAST = Pulse(heartbeat_s=0.02, silence_s=0.1)


@pytest.mark.parametrize("make", [LazyPirateClient, lambda endpoint, **limits: FreelanceClient([endpoint], **limits)])
def test_a_client_that_was_never_closed_is_closed_when_it_is_collected(make: type[LazyPirateClient]) -> None:
    """Otherwise its context would wait for ever for open sockets."""

    def ask() -> weakref.ref[object]:
        client = make(free_endpoint(), timeout_s=0.05, tries=1)
        with pytest.raises(RequestTimeout):
            client.request(b"x")
        return weakref.ref(client)

    with warnings.catch_warnings(record=True) as told:
        warnings.simplefilter("always")
        client = ask()
        gc.collect()
    assert client() is None
    assert any(re.match(r"\w+Client was never closed: use it in a `with`", str(each.message)) for each in told)


@pytest.mark.parametrize(
    "make", [lambda context: SharedClient(free_endpoint(), context=context), lambda context: IronhouseDoor(context, {})]
)
def test_a_context_does_not_wait_for_a_thread_of_ours(make: Callable[[zmq.Context[Any]], IronhouseDoor]) -> None:
    context = zmq.Context()
    opened = make(context)
    context.term()
    opened.close()


def test_two_servers_in_one_role_report_it() -> None:
    one, other = free_endpoint_of_four(), free_endpoint_of_four()
    with (
        CloneServer(one, peer=other, is_primary=True, pulse=FAST) as first,
        CloneServer(other, peer=one, is_primary=True, pulse=FAST) as second,
        pytest.raises(ConfigurationError, match="primary"),
    ):
        _run_in_turn(first, second)


def _run_in_turn(first: CloneServer, second: CloneServer) -> None:
    while True:
        first.run(0.05)
        second.run(0.05)


def test_an_asyncio_server_reports_its_errors_to_the_event_loop() -> None:
    async def main() -> dict[str, object]:
        told: asyncio.Queue[dict[str, object]] = asyncio.Queue()
        asyncio.get_running_loop().set_exception_handler(lambda _, context: told.put_nowait(context))
        one, other = free_endpoint_of_four(), free_endpoint_of_four()
        async with (
            AsyncCloneServer(one, peer=other, is_primary=True, pulse=FAST),
            AsyncCloneServer(other, peer=one, is_primary=True, pulse=FAST),
            asyncio.timeout(20),
        ):
            return await told.get()

    assert isinstance(asyncio.run(main())["exception"], ConfigurationError)


def test_an_asyncio_server_accepts_a_plain_function_and_raises_its_error() -> None:
    async def main() -> None:
        endpoint = free_endpoint()

        def handle(frames: list[bytes]) -> list[bytes]:
            if frames == [b"end"]:
                raise KeyError("planted")
            return frames

        async with AsyncFreelanceServer(endpoint) as server:
            serving = asyncio.create_task(server.serve(handle, raise_errors=True))
            assert await asyncio.to_thread(_ask, endpoint, b"x") == [b"x"]
            with raw_socket(zmq.DEALER, connect=endpoint) as client:
                client.send_multipart([b"1", b"end"])
                with pytest.raises(KeyError, match="planted"):
                    await serving
                client.send(b"PING")
                assert await asyncio.to_thread(client.recv_multipart) == [b"PONG"]  # and no answer before it

    asyncio.run(main())


def _ask(endpoint: str, word: bytes) -> list[bytes]:
    with FreelanceClient([endpoint], timeout_s=20.0) as client:
        return client.request(word)


def test_the_error_for_a_wrong_key_does_not_show_the_key() -> None:
    with pytest.raises(ConfigurationError, match="9 bytes for its option CURVE_SERVERKEY"):
        LazyPirateClient(free_endpoint(), options={int(zmq.CURVE_SERVERKEY): b"too short"})


def test_settings_that_are_not_positive_numbers_are_refused() -> None:
    for wrong in ({"timeout_s": float("nan")}, {"tries": 1.5}, {"timeout_s": "1"}, {"tries": None}):
        with pytest.raises(ConfigurationError, match="must be a"):
            LazyPirateClient(free_endpoint(), **wrong)
