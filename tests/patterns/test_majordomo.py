"""Majordomo: the protocols of 7/MDP, 18/MDP and 8/MMI, and a broker that is killed."""

from __future__ import annotations

import asyncio
import random
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
import zmq

from tests.patterns.peers import end, endpoint_of, free_endpoint, raw_socket, start
from zmesh.errors import ConfigurationError, RequestTimeout, UsageError
from zmesh.patterns import (
    AsyncMajordomoBroker,
    AsyncMajordomoClient,
    AsyncMajordomoWorker,
    Limits,
    MajordomoBroker,
    MajordomoClient,
    MajordomoWorker,
    ParanoidPirateQueue,
    Pulse,
)
from zmesh.patterns.machine.protocol import DeliverItem, Effect, ReopenSocket, SendMessage
from zmesh.patterns.majordomo import MajordomoBrokerMachine, MajordomoCodec
from zmesh.patterns.paranoid_pirate import QUEUE, WORKERS, WorkerCommand, WorkerMachine, WorkerMessage

FAST = Pulse(heartbeat_s=0.05, silence_s=0.5)

# As the specifications number their frames; A is a client's address, s a service.
GOLDEN = [
    (1, WorkerMessage(WorkerCommand.READY, body=[b"s"]), [b"", b"MDPW01", b"\x01", b"s"]),
    (1, WorkerMessage(WorkerCommand.REQUEST, [b"A"], [b"x", b"y"]), [b"", b"MDPW01", b"\x02", b"A", b"", b"x", b"y"]),
    (1, WorkerMessage(WorkerCommand.REPLY, [b"A"], [b"x", b"y"]), [b"", b"MDPW01", b"\x03", b"A", b"", b"x", b"y"]),
    (1, WorkerMessage(WorkerCommand.HEARTBEAT), [b"", b"MDPW01", b"\x04"]),
    (1, WorkerMessage(WorkerCommand.DISCONNECT), [b"", b"MDPW01", b"\x05"]),
    (2, WorkerMessage(WorkerCommand.READY, body=[b"s"]), [b"MDPW02", b"\x01", b"s"]),
    (2, WorkerMessage(WorkerCommand.REQUEST, [b"A"], [b"x", b"y"]), [b"MDPW02", b"\x02", b"A", b"", b"x", b"y"]),
    (2, WorkerMessage(WorkerCommand.PARTIAL, [b"A"], [b"x", b"y"]), [b"MDPW02", b"\x03", b"A", b"", b"x", b"y"]),
    (2, WorkerMessage(WorkerCommand.REPLY, [b"A"], [b"x", b"y"]), [b"MDPW02", b"\x04", b"A", b"", b"x", b"y"]),
    (2, WorkerMessage(WorkerCommand.HEARTBEAT), [b"MDPW02", b"\x05"]),
    (2, WorkerMessage(WorkerCommand.DISCONNECT), [b"MDPW02", b"\x06"]),
]


@pytest.mark.parametrize(("version", "message", "frames"), GOLDEN)
def test_every_command_has_the_frames_of_its_specification(
    version: int, message: WorkerMessage, frames: list[bytes]
) -> None:
    codec = MajordomoCodec(version)
    assert codec.encode(message) == frames
    decoded = codec.decode(frames)
    assert decoded is not None
    assert (decoded.command, list(decoded.address), list(decoded.body)) == (
        message.command,
        list(message.address),
        list(message.body),
    )
    for length in range(len(frames)):
        assert codec.decode(frames[:length]) is None or (length == len(frames) - 1 and message.body == [b"x", b"y"])
    assert codec.decode([*frames, b"more"]) is None or message.address


# -- the broker --------------------------------------------------------------------------------------------------------


class Talk:
    """A broker without sockets. Its methods return what it sends, except heartbeats."""

    def __init__(self, limits: Limits | None = None) -> None:
        self.broker = MajordomoBrokerMachine(limits=limits)
        self.broker.start(0.0)

    def say(self, *frames: bytes) -> list[list[bytes]]:
        return self._sent(self.broker.receive(0.1, WORKERS, list(frames)))

    def wait_until(self, now: float) -> list[list[bytes]]:
        return self._sent(self.broker.handle_timeout(now))

    @staticmethod
    def _sent(effects: list[Effect[None]]) -> list[list[bytes]]:
        sent = [list(effect.frames) for effect in effects if isinstance(effect, SendMessage)]
        return [frames for frames in sent if frames[2:] not in ([b"MDPW01", b"\x04"], [b"\x05"])]


def test_requests_and_replies_of_the_first_version() -> None:
    talk = Talk()
    request = [b"", b"MDPC01", b"echo", b"x", b"y"]
    assert talk.say(b"C", *request) == []  # it waits for a worker
    to_worker = [b"W", b"", b"MDPW01", b"\x02", b"C", b"", b"x", b"y"]
    assert talk.say(b"W", b"", b"MDPW01", b"\x01", b"echo") == [to_worker]
    assert talk.say(b"W", b"", b"MDPW01", b"\x03", b"C", b"", b"z") == [[b"C", b"", b"MDPC01", b"echo", b"z"]]
    assert talk.say(b"C", b"", b"MDPC01", b"other", b"x") == []
    assert talk.say(b"C", *request) == [to_worker]


def test_replies_in_parts_of_the_second_version() -> None:
    talk = Talk(Limits(work_s=0.5))
    for worker in (b"W", b"V"):
        assert talk.say(worker, b"MDPW02", b"\x01", b"echo") == []
    request = [b"C", b"MDPC02", b"\x01", b"echo", b"x"]
    assert talk.say(*request) == [[b"W", b"MDPW02", b"\x02", b"C", b"", b"x"]]
    assert talk.say(b"W", b"MDPW02", b"\x03", b"C", b"", b"1") == [[b"C", b"MDPC02", b"\x02", b"echo", b"1"]]
    assert talk.say(b"W", b"MDPW02", b"\x04", b"C", b"", b"2") == [[b"C", b"MDPC02", b"\x03", b"echo", b"2"]]
    talk.say(*request)
    talk.say(b"V", b"MDPW02", b"\x03", b"C", b"", b"1")
    assert talk.wait_until(1.0) == []  # it is lost; no other may begin the answer again
    assert talk.broker.statistics().requests_dropped == 1


def test_each_part_of_a_reply_is_a_sign_of_life() -> None:
    broker = MajordomoBrokerMachine(Pulse(1.0, 3.0), Limits(work_s=20.0))
    broker.start(0.0)
    broker.receive(0.0, WORKERS, [b"W", b"MDPW02", b"\x01", b"poem"])
    broker.receive(0.0, WORKERS, [b"C", b"MDPC02", b"\x01", b"poem", b"x"])
    broker.receive(4.0, WORKERS, [b"W", b"MDPW02", b"\x05"])  # it can send heartbeats while it works
    for now in range(6, 60, 2):
        part = [b"C", b"MDPC02", b"\x02", b"poem", b"word"]
        assert broker.receive(now, WORKERS, [b"W", b"MDPW02", b"\x03", b"C", b"", b"word"]) == [
            SendMessage(WORKERS, part)
        ]
        broker.handle_timeout(now)
    assert broker.statistics().workers_lost == 0
    broker.handle_timeout(62.0)
    assert broker.statistics().workers_lost == 1


DISCONNECT = [b"W", b"", b"MDPW01", b"\x05"]


@pytest.mark.parametrize(
    "unexpected",
    [[b"\x01", b"echo"], [b"\x03", b"C", b"", b"z"], [b"\x02", b"C", b"", b"z"]],
    ids=["READY twice", "a reply to nothing", "a request"],
)
def test_unexpected_commands_are_answered_with_disconnect(unexpected: list[bytes]) -> None:
    talk = Talk()
    talk.say(b"W", b"", b"MDPW01", b"\x01", b"echo")
    assert talk.say(b"W", b"", b"MDPW01", *unexpected) == [DISCONNECT]
    assert talk.say(b"C", b"", b"MDPC01", b"echo", b"x") == []  # no further commands to that worker
    assert talk.say(b"W", b"", b"MDPW01", b"\x04") == [DISCONNECT]


def test_the_request_of_a_worker_that_leaves_goes_to_another() -> None:
    talk = Talk()
    talk.say(b"W", b"", b"MDPW01", b"\x01", b"echo")
    talk.say(b"V", b"", b"MDPW01", b"\x01", b"echo")
    talk.say(b"C", b"", b"MDPC01", b"echo", b"x")
    assert talk.say(b"W", b"", b"MDPW01", b"\x05") == [[b"V", b"", b"MDPW01", b"\x02", b"C", b"", b"x"]]


def test_the_management_interface_answers_and_cannot_be_taken_over() -> None:
    talk = Talk()
    talk.say(b"W", b"", b"MDPW01", b"\x01", b"echo")
    for service, body, answer in [
        (b"mmi.service", b"echo", b"200"),
        (b"mmi.service", b"nobody", b"404"),
        (b"mmi.other", b"", b"501"),
    ]:
        assert talk.say(b"C", b"", b"MDPC01", service, body) == [[b"C", b"", b"MDPC01", service, answer]]
    assert talk.say(b"V", b"", b"MDPW01", b"\x01", b"mmi.service") == [[b"V", *DISCONNECT[1:]]]


def test_garbage_is_counted_and_a_worker_that_sends_it_gets_no_work() -> None:
    talk = Talk()
    talk.say(b"W", b"", b"MDPW01", b"\x01", b"echo")
    garbage = [[], [b""], [b"", b""], [b"", b"MDPC01"], [b"", b"MDPC01", b"echo"], [b"", b"MDPC01", b"", b"x"]]
    garbage += [[b"MDPC02"], [b"MDPC02", b"\x09", b"echo", b"x"], [b"HTTP"], [b"", b"MDPW01", b"\x09"]]
    for frames in garbage:
        assert talk.say(b"W", *frames) == []
    assert talk.broker.statistics().refused == len(garbage)
    assert talk.broker.statistics().workers == 0


# -- worker and client -------------------------------------------------------------------------------------------------


def test_a_worker_that_is_disconnected_again_and_again_pauses() -> None:
    worker = WorkerMachine(MajordomoCodec(1), random.Random(1), service=b"echo")
    ready = SendMessage(QUEUE, [b"", b"MDPW01", b"\x01", b"echo"])
    assert worker.start(0.0) == [ready]
    assert worker.receive(0.1, QUEUE, [b"", b"MDPW01", b"\x05"]) == [ReopenSocket(QUEUE), ready]
    assert worker.receive(0.2, QUEUE, [b"", b"MDPW01", b"\x05"]) == []
    assert worker.receive(0.3, QUEUE, [b"", b"MDPW01", b"\x02", b"C", b"", b"x"]) == []  # it ignores the old broker now
    assert worker.handle_timeout(0.5) == []
    assert worker.handle_timeout(1.2) == [ReopenSocket(QUEUE), ready]


def test_a_worker_says_goodbye_to_a_silent_broker_before_it_comes_back() -> None:
    with (
        ThreadPoolExecutor(1) as threads,
        raw_socket(zmq.ROUTER, bind="tcp://127.0.0.1:*") as broker,
        MajordomoWorker(endpoint_of(broker), "echo", pulse=FAST) as worker,
    ):
        serving = threads.submit(worker.serve, list)
        commands: dict[bytes, list[bytes]] = {}
        while len(commands) < 3 or next(iter(commands.values()))[-1] != b"\x05":  # a ROUTER reads connections in turn
            assert len(commands) < 40, "no goodbye on the first connection"
            name, _, _, command, *_ = broker.recv_multipart()
            commands.setdefault(name, []).append(command)
        assert {told[0] for told in commands.values()} == {b"\x01"}
        worker.stop()
        serving.result()


def test_what_came_over_the_old_connection_is_not_done_on_the_new_one() -> None:
    worker = WorkerMachine(MajordomoCodec(1), random.Random(1), service=b"echo")
    ready = SendMessage(QUEUE, [b"", b"MDPW01", b"\x01", b"echo"])
    worker.start(0.0)
    for client in (b"A", b"B"):
        worker.receive(1.0, QUEUE, [b"", b"MDPW01", b"\x02", client, b"", b"x"])
    assert worker.receive(2.0, QUEUE, [b"", b"MDPW01", b"\x05"]) == []
    assert worker.reply(3.0, [b"late"]) == [ReopenSocket(QUEUE), ready]
    assert worker.receive(4.0, QUEUE, [b"", b"MDPW01", b"\x02", b"C", b"", b"y"]) == [DeliverItem([b"y"])]
    assert worker.reply(5.0, [b"z"]) == [SendMessage(QUEUE, [b"", b"MDPW01", b"\x03", b"C", b"", b"z"])]
    goodbye = SendMessage(QUEUE, [b"", b"MDPW01", b"\x05"])
    assert worker.handle_timeout(15.0) == [goodbye, ReopenSocket(QUEUE, lingers=True), ready]


def test_a_late_broker_and_a_late_worker_of_the_guide_are_still_there() -> None:
    worker = WorkerMachine(MajordomoCodec(1), random.Random(1), service=b"echo")
    worker.start(0.0)
    broker = MajordomoBrokerMachine()
    broker.start(0.0)
    broker.receive(0.0, WORKERS, [b"W", b"", b"MDPW01", b"\x01", b"echo"])
    for now in range(5, 60, 5):
        assert ReopenSocket not in map(type, worker.handle_timeout(now))
        worker.receive(now, QUEUE, [b"", b"MDPW01", b"\x04"])
        broker.handle_timeout(now)
        broker.receive(now, WORKERS, [b"W", b"", b"MDPW01", b"\x04"])
    assert broker.statistics().workers == 1


@pytest.mark.parametrize(
    ("version", "request_frames", "answers", "expected"),
    [
        (1, [b"", b"MDPC01", b"echo", b"x"], [[b"", b"MDPC01", b"echo", b"1", b"2"]], [[b"1", b"2"]]),
        (
            2,
            [b"MDPC02", b"\x01", b"echo", b"x"],
            [
                [b"MDPC02", b"\x02", b"echo", b"1"],
                [b"MDPC02", b"\x02", b"no", b"-"],
                [b"MDPC02", b"\x03", b"echo", b"2"],
            ],
            [[b"1"], [b"2"]],
        ),
    ],
)
def test_a_client_sends_the_frames_of_the_specification(
    version: int, request_frames: list[bytes], answers: list[list[bytes]], expected: list[list[bytes]]
) -> None:
    with raw_socket(zmq.ROUTER, bind="tcp://127.0.0.1:*") as broker:

        def answer() -> None:
            address, *frames = broker.recv_multipart()
            assert frames == request_frames
            for reply in answers:
                broker.send_multipart([address, *reply])

        thread = threading.Thread(target=answer)
        thread.start()
        with MajordomoClient(endpoint_of(broker), version=version, timeout_s=20.0) as client:
            assert list(client.stream("echo", b"x")) == expected
        thread.join()


def test_broker_worker_and_client_on_one_event_loop() -> None:
    async def main() -> None:
        async with (
            AsyncMajordomoBroker("tcp://127.0.0.1:*", pulse=FAST) as broker,
            AsyncMajordomoWorker(broker.endpoint(), "count", version=2, pulse=FAST) as worker,
            AsyncMajordomoClient(broker.endpoint(), version=2, timeout_s=60.0) as client,
        ):

            async def count(frames: list[bytes]) -> bytes:
                for number in range(int(frames[0])):
                    worker.send_part(b"%d" % number)
                    await asyncio.sleep(0)
                return b"end"

            serving = asyncio.create_task(worker.serve(count))
            assert await client.request("count", b"3") == [b"0", b"1", b"2", b"end"]
            stream = client.stream("count", b"3")
            assert await anext(stream) == [b"0"]
            await stream.aclose()
            assert await client.request("count", b"1") == [b"0", b"end"]
            serving.cancel()

    asyncio.run(main())


def test_misuse_is_reported_at_once() -> None:
    with pytest.raises(ConfigurationError, match="version=3"):
        MajordomoClient(free_endpoint(), version=3)
    with pytest.raises(UsageError, match="not a valid service name"):
        MajordomoWorker(free_endpoint(), "")
    with MajordomoClient(free_endpoint(), timeout_s=0.01) as client:
        with pytest.raises(UsageError, match="not a valid service name"):
            client.request("a\nb", b"x")
        with pytest.raises(RequestTimeout):
            client.request("echo", b"x")


# -- the failure story -------------------------------------------------------------------------------------------------

BROKER = """
import sys
from zmesh.patterns import MajordomoBroker, Pulse
with MajordomoBroker(sys.argv[1], pulse=Pulse(0.1, 0.5)) as broker:
    print("ready", flush=True)
    broker.run()
"""


@contextmanager
def serving(endpoint: str) -> Iterator[None]:
    """A worker in its own thread."""
    worker = MajordomoWorker(endpoint, "shout", pulse=Pulse(0.1, 0.5))
    thread = threading.Thread(target=worker.serve, args=(lambda frames: frames[0].upper(),))
    thread.start()
    try:
        yield
    finally:
        worker.stop()
        thread.join()
        worker.close()


@pytest.mark.slow
def test_clients_and_workers_reconnect_after_the_broker_was_killed() -> None:
    endpoint = free_endpoint()
    with serving(endpoint), MajordomoClient(endpoint, timeout_s=0.5, tries=40) as client:
        for life in range(3):
            broker = start(BROKER, endpoint)
            try:
                for number in range(20):
                    assert client.request("shout", b"a%d-%d" % (life, number)) == [b"A%d-%d" % (life, number)]
            finally:
                end(broker)


def test_threads_that_share_a_client_get_their_own_answers() -> None:
    with (
        ThreadPoolExecutor(6) as threads,
        MajordomoBroker("tcp://127.0.0.1:*") as broker,
        MajordomoWorker(broker.endpoint(), "echo") as worker,
        MajordomoClient(broker.endpoint()) as client,
    ):
        threads.submit(broker.run)
        threads.submit(worker.serve, lambda frames: frames)
        numbers = [b"%d" % number for number in range(50)]
        assert list(threads.map(lambda number: client.request("echo", number), numbers)) == [[n] for n in numbers]
        for _ in client.stream("echo", b"part"):
            with pytest.raises(UsageError, match="one request at a time"):  # it would take what belongs to the loop
                client.request("echo", b"within")


def test_a_broker_is_asked_for_its_statistics_while_services_come() -> None:
    """In another thread than the one that serves."""
    with (
        ThreadPoolExecutor(1) as threads,
        MajordomoBroker("tcp://127.0.0.1:*", limits=Limits(waiting_s=600.0)) as broker,
        raw_socket(zmq.DEALER, connect=broker.endpoint()) as client,
    ):
        threads.submit(broker.run)
        for number in range(3000):
            client.send_multipart([b"", b"MDPC01", b"%d" % number, b""])
        while broker.statistics().waiting < 3000:
            pass


def test_an_endpoint_that_does_not_exist_is_refused() -> None:
    with (
        ParanoidPirateQueue("tcp://127.0.0.1:*", "tcp://127.0.0.1:*") as queue,
        pytest.raises(UsageError, match="the sockets are 'clients', 'workers'"),
    ):
        queue.endpoint("client")


def test_a_client_learns_that_its_service_may_not_exist() -> None:
    with (
        MajordomoClient(free_endpoint(), timeout_s=0.01, tries=1) as client,
        pytest.raises(RequestTimeout, match="there may be no worker for 'ehco'"),
    ):
        client.request("ehco", b"x")


def test_a_broker_has_one_endpoint() -> None:
    with MajordomoBroker("tcp://127.0.0.1:*") as broker:
        broker.run(for_s=0.001)
        assert broker.endpoint().startswith("tcp://127.0.0.1:")
        assert broker.statistics().workers == 0
