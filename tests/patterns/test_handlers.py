"""Error replies: their frames, who gets one, and what happens to everybody else."""

from __future__ import annotations

import asyncio
import random
import sys
from pathlib import Path
from typing import Any

import pytest
import zmq

from tests.patterns import table
from tests.patterns.peers import endpoint_of, free_endpoint, raw_socket
from tests.patterns.table import ANYWHERE, PATIENCE_S, PATIENT, Stage, staged
from zmesh.errors import HandlerFailed, RequestTimeout, UsageError
from zmesh.patterns import FreelanceServer, LazyPirateClient, Limits, Pulse, TransferServer
from zmesh.patterns.freelance import PONG, FreelanceClientMachine
from zmesh.patterns.machine.codec import codec_of
from zmesh.patterns.machine.handlers import ErrorReply, RequestHandler, error_in
from zmesh.patterns.machine.protocol import DeliverItem, ReportError, SendMessage
from zmesh.patterns.majordomo import MajordomoCodec
from zmesh.patterns.paranoid_pirate import QUEUE, ParanoidPirateCodec, WorkerCommand, WorkerMachine

MARKER = b"\xffzmesh-error\xff"
FAILURE = ErrorReply.of("ValueError", "planted")


def fragile(request: list[bytes]) -> list[bytes]:
    if request == [b"bad"]:
        raise ValueError("planted")
    return request


def reply_of(handle: Any, request: bytes = b"x", codec: object = None, limit: int = 10_000) -> Any:
    return RequestHandler(handle, codec_of(codec, limit), raise_errors=False).call([request])


def raising(error: BaseException) -> Any:
    def handle(request: object) -> None:
        raise error

    return handle


# -- the handler -------------------------------------------------------------------------------------------------------


def test_a_cancelled_event_loop_in_a_blocking_handler_fails_only_its_request() -> None:
    assert reply_of(raising(asyncio.CancelledError())) == (MARKER, b"CancelledError", b"")


def test_the_frames_of_an_error_reply(caplog: pytest.LogCaptureFixture) -> None:
    assert reply_of(fragile, b"bad") == (MARKER, b"ValueError", b"planted")
    assert "the handler fragile failed" in caplog.text
    assert 'raise ValueError("planted")' in caplog.text
    error = error_in([MARKER, b"ValueError", b"planted \xff"])
    assert error is not None
    assert (error.error_type, error.error_text) == ("ValueError", "planted \ufffd")


@pytest.mark.parametrize("body", [[MARKER], [MARKER, b"a"], [MARKER, b"a", b"b", b"c"], [b"", b"a", b"b"]])
def test_other_replies_are_results(body: list[bytes]) -> None:
    assert error_in(body) is None


def test_any_exception_has_a_text_that_can_be_sent() -> None:
    class Unprintable(Exception):
        def __str__(self) -> str:
            raise RuntimeError

    assert reply_of(raising(ValueError("x" * 5000))).error_text == b"x" * 4096
    assert reply_of(raising(ValueError("x" * 5000)), limit=100).error_text == b"x" * 100
    assert reply_of(raising(ValueError("\udc80"))).error_text == b"?"
    assert reply_of(raising(Unprintable()))[1:] == (b"Unprintable", b"")


@pytest.mark.parametrize("result", [None, "text", 5, [], ["text"], {b"a": b"b"}])
def test_a_result_that_cannot_be_sent_fails_its_request(result: object) -> None:
    assert reply_of(lambda request: result).error_type == b"UsageError"


@pytest.mark.parametrize("error", [KeyboardInterrupt, SystemExit])
def test_ctrl_c_and_exit_end_serve(error: type[BaseException]) -> None:
    with pytest.raises(error):
        reply_of(raising(error()))


def test_a_handler_that_awaits_a_cancelled_task_fails_one_request() -> None:
    async def handle(request: object) -> None:
        other = asyncio.ensure_future(asyncio.Event().wait())
        other.cancel()
        await other

    handler = RequestHandler(handle, codec_of(None, 100), raise_errors=False)
    assert asyncio.run(handler.call_async([b"x"]))[1] == b"CancelledError"


def test_an_invalid_request_never_reaches_the_handler_nor_ends_serve(caplog: pytest.LogCaptureFixture) -> None:
    handler = RequestHandler(sys.exit, codec_of("json", 1000), raise_errors=True)
    for reply in (handler.call([b'{"numb']), asyncio.run(handler.call_async([b'{"numb']))):
        assert reply[1] == b"InvalidArguments"
        assert b"not valid JSON" in reply[2]
    assert "was rejected" in caplog.text


def test_a_handler_that_can_never_work_is_reported() -> None:
    async def handle(request: list[bytes]) -> list[bytes]:
        return request

    with pytest.raises(UsageError, match="handle is a coroutine function"):
        reply_of(handle)
    for server in (FreelanceServer(ANYWHERE), TransferServer(ANYWHERE)):
        with server, pytest.raises(UsageError, match="must be a function, not bytes"):
            server.serve(b"reply")


# -- who gets an error reply -------------------------------------------------------------------------------------------


def test_a_client_asks_for_errors_by_a_routing_id_that_is_new_on_each_attempt() -> None:
    with raw_socket(zmq.ROUTER, bind=ANYWHERE) as server:
        with LazyPirateClient(endpoint_of(server), timeout_s=0.05, tries=1) as client:
            seen: set[bytes] = set()
            while len(seen) < 2:
                with pytest.raises(RequestTimeout, match="no answer"):
                    client.request(b"x")
                while server.poll(0):
                    seen.add(server.recv_multipart()[0])
        assert all(routing_id.startswith(b"zmesh1:") for routing_id in seen)


@pytest.mark.parametrize(
    ("address", "sent"),
    [
        ([b"proxy", b"zmesh1:client", b"0001"], [b"proxy", b"zmesh1:client", b"0001", b"", *FAILURE]),
        ([b"\0plain", b"0001"], [b"\x01"]),
    ],
)
def test_a_pirate_worker_sends_an_error_or_registers_again(address: list[bytes], sent: list[bytes]) -> None:
    worker = WorkerMachine(ParanoidPirateCodec(WorkerCommand.REQUEST), random.Random(0))
    worker.start(0.0)
    worker.receive(0.1, QUEUE, [*address, b"", b"bad"])
    assert worker.reply(0.2, FAILURE) == [SendMessage(QUEUE, sent)]


@pytest.mark.parametrize(("client", "to"), [(b"zmesh1:client", b"zmesh1:client"), (b"\0plain", b"zmesh-nobody")])
def test_a_majordomo_worker_sends_an_error_to_the_client_or_to_nobody(client: bytes, to: bytes) -> None:
    worker = WorkerMachine(MajordomoCodec(1), random.Random(0), service=b"echo")
    worker.start(0.0)
    worker.receive(0.1, QUEUE, [b"", b"MDPW01", b"\x02", client, b"", b"bad"])
    assert worker.reply(0.2, FAILURE) == [SendMessage(QUEUE, [b"", b"MDPW01", b"\x03", to, b"", *FAILURE])]


async def pirate(stage: Stage) -> tuple[str, list[bytes]]:
    queue = await stage.open("ParanoidPirateQueue", ANYWHERE, ANYWHERE)
    stage.serve(await stage.open("ParanoidPirateWorker", queue.endpoint("workers")))
    return queue.endpoint("clients"), [b""]


async def majordomo(stage: Stage) -> tuple[str, list[bytes]]:
    broker = await stage.open("MajordomoBroker", ANYWHERE)
    stage.serve(await stage.open("MajordomoWorker", broker.endpoint(), "echo"))
    return broker.endpoint(), [b"", b"MDPC01", b"echo"]


async def freelance(stage: Stage) -> tuple[str, list[bytes]]:
    server = await stage.open("FreelanceServer", ANYWHERE, waiting=2)
    stage.serve(server)
    return server.endpoint(), [bytes(8)]


async def binary_star(stage: Stage) -> tuple[str, list[bytes]]:
    stage.endpoint = free_endpoint()
    await table.binary_star(stage)
    return stage.endpoint, [b"\0\0\0\1", b""]


@pytest.mark.parametrize("start", [pirate, majordomo, freelance, binary_star])
def test_a_plain_client_never_gets_an_error_as_its_reply(start: Any, tmp_path: Path) -> None:
    async def main() -> None:
        async with staged(True, tmp_path, handle=fragile) as stage:
            endpoint, envelope = await start(stage)
            client = stage.socket(zmq.DEALER)
            client.connect(endpoint)
            for _ in range(3):
                for body in (b"bad", b"good"):
                    await client.send_multipart([*envelope, body])
                assert await client.recv_multipart() == [*envelope, b"good"]

    asyncio.run(main())


def test_a_broker_retries_the_request_of_a_plain_client_and_keeps_its_worker(tmp_path: Path) -> None:
    requests: list[bytes] = []

    def handle(request: list[bytes]) -> list[bytes]:
        requests.extend(request)
        return fragile(request)

    async def main() -> None:
        async with staged(True, tmp_path, handle=handle) as stage:
            broker = await stage.open("MajordomoBroker", ANYWHERE, limits=Limits(tries=2), pulse=Pulse(1.0, 60.0))
            stage.serve(await stage.open("MajordomoWorker", broker.endpoint(), "echo", pulse=Pulse(1.0, 60.0)))
            client = stage.socket(zmq.DEALER)
            client.connect(broker.endpoint())
            for body in (b"bad", b"good"):
                await client.send_multipart([b"", b"MDPC01", b"echo", body])
            await client.recv_multipart()
            assert broker.statistics()._asdict() == {
                "workers": 1, "waiting": 0, "replies": 1, "workers_lost": 0, "requests_dropped": 1, "refused": 0
            }  # fmt: skip

    asyncio.run(main())
    assert requests == [b"bad", b"bad", b"good"]


# -- single patterns ---------------------------------------------------------------------------------------------------


def test_a_freelance_client_waits_for_the_other_servers_that_it_has_asked() -> None:
    client = FreelanceClientMachine(["one", "two"], at_once=2, tries=1, pulse=Pulse(100.0, 300.0))
    client.start(0.0)
    for server in ("one", "two"):
        client.receive(0.0, server, [PONG])
    saved, failed, silent = (client.request(0.0, call_id, [b"x"])[0].frames[0] for call_id in (1, 2, 3))
    for control in (saved, failed, silent):
        assert client.receive(0.1, "one", [control, *FAILURE]) == []
    assert client.receive(0.2, "two", [saved, b"y"]) == [DeliverItem([b"y"], 1)]
    effects = [*client.receive(0.2, "two", [failed, *FAILURE]), *client.handle_timeout(2.5)]
    outcomes = [effect for effect in effects if isinstance(effect, ReportError)]
    assert [(type(each.error), each.call_id) for each in outcomes] == [(HandlerFailed, 2), (HandlerFailed, 3)]


@pytest.mark.parametrize("is_async", [False, True])
def test_a_pipeline_can_continue_after_a_failed_task(is_async: bool, tmp_path: Path) -> None:
    async def main() -> None:
        async with staged(is_async, tmp_path, handle=fragile) as stage:
            pipeline = await stage.open("Pipeline", ANYWHERE)
            stage.serve(await stage.open("ParanoidPirateWorker", pipeline.endpoint()))
            answers = dict(await stage.collect(pipeline.results([b"a", b"bad", b"b"], return_exceptions=True)))
            assert isinstance(answers.pop(b"bad"), HandlerFailed)
            assert answers == {b"a": [b"a"], b"b": [b"b"]}
            with pytest.raises(HandlerFailed, match="the task was b'bad'"):
                await stage.collect(pipeline.results([b"bad"]))

    asyncio.run(main())


def test_a_stream_ends_with_the_error_after_its_parts(tmp_path: Path) -> None:
    async def main() -> None:
        async with staged(True, tmp_path) as stage:
            broker = await stage.open("MajordomoBroker", ANYWHERE)
            worker = await stage.open("MajordomoWorker", broker.endpoint(), "count", version=2, codec="json")
            client = await stage.open("MajordomoClient", broker.endpoint(), version=2, codec="json", **PATIENT)
            stage.serve(worker, lambda number: worker.send_part(number) or 1 / number)
            parts = client.stream("count", 0)
            assert await anext(parts) == 0
            with pytest.raises(HandlerFailed, match="ZeroDivisionError"):
                await anext(parts)
            assert await stage.collect(client.stream("count", 2)) == [2, 0.5]
            with pytest.raises(UsageError, match="2 parts"):
                await client.request("count", 2)
            assert await client.request("mmi.service", b"count") == [b"200"]

    asyncio.run(main())


def test_titanic_stores_a_failure_and_reports_it_with_the_status_500(tmp_path: Path) -> None:
    async def main() -> None:
        async with staged(True, tmp_path, handle=fragile) as stage:
            broker, _ = await majordomo(stage)
            await stage.open("TitanicServer", broker, tmp_path / "titanic.db", retry_s=0.05)
            client = await stage.open("TitanicClient", broker, **PATIENT)
            request_id = await client.submit("echo", b"bad")
            with pytest.raises(HandlerFailed, match="ValueError: planted"):
                await client.wait(request_id, PATIENCE_S)
            assert await client.request("titanic.reply", request_id.encode()) == [b"500", *FAILURE]

    asyncio.run(main())
