"""Handlers that fail, loops that are left, and what is closed and opened again: it all keeps working."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import zmq

from tests.patterns.peers import endpoint_of, free_endpoint, raw_socket
from zmesh.errors import PeerError, UsageError
from zmesh.patterns import (
    AsyncFreelanceClient,
    AsyncFreelanceServer,
    AsyncLazyPirateClient,
    AsyncMajordomoBroker,
    AsyncMajordomoClient,
    AsyncMajordomoWorker,
    AsyncNumberedPublisher,
    AsyncNumberedSubscriber,
    AsyncParanoidPirateWorker,
    AsyncPipeline,
    AsyncTitanicClient,
    AsyncTitanicServer,
    AsyncTransferClient,
    AsyncTransferServer,
    MajordomoBroker,
    ParanoidPirateQueue,
    ParanoidPirateWorker,
    Published,
    Pulse,
    TitanicClient,
    TitanicServer,
)
from zmesh.patterns.machine.protocol import Frames
from zmesh.patterns.titanic import DiskJob, JobKind, TitanicStore

FAST = Pulse(heartbeat_s=0.05, silence_s=0.5)
PATIENCE_S = 60.0

Handler = Callable[[list[bytes]], Awaitable[list[bytes]]]


def failing_once(fail: Callable[[], Awaitable[None]]) -> Handler:
    """Handles the second request, and each later one."""
    is_first = iter([True])

    async def handle(frames: list[bytes]) -> list[bytes]:
        if next(is_first, False):
            await fail()
        return [b"re", *frames]

    return handle


async def raise_error() -> None:
    raise ValueError("planted")


# -- handlers ----------------------------------------------------------------------------------------------------------


def test_a_request_whose_handler_failed_is_handled_when_the_worker_serves_again() -> None:
    failures: list[str] = []

    def handle(frames: list[bytes]) -> bytes:
        if not failures:
            raise ValueError("planted")
        return b"done"

    def work() -> None:
        try:
            worker.serve(handle, raise_errors=True)
        except ValueError as error:
            failures.append(str(error))
            worker.serve(handle, raise_errors=True)

    with (
        ParanoidPirateQueue("tcp://127.0.0.1:*", "tcp://127.0.0.1:*", pulse=FAST) as queue,
        ParanoidPirateWorker(queue.endpoint("workers"), pulse=FAST) as worker,
        raw_socket(zmq.REQ, connect=queue.endpoint("clients")) as client,
    ):
        threads = [threading.Thread(target=queue.run), threading.Thread(target=work)]
        for thread in threads:
            thread.start()
        client.send(b"job")
        assert client.recv() == b"done"
        worker.stop()
        queue.stop()
        for thread in threads:
            thread.join()
    assert failures == ["planted"]


@pytest.mark.parametrize("ends", ["fails", "is cancelled"])
def test_another_worker_gets_the_request_at_once(ends: str) -> None:
    async def main() -> None:
        async with (
            AsyncMajordomoBroker("tcp://127.0.0.1:*") as broker,
            AsyncMajordomoWorker(broker.endpoint(), "echo") as first,
            AsyncMajordomoClient(broker.endpoint(), timeout_s=PATIENCE_S, tries=1) as client,
        ):
            is_working = asyncio.Event()

            async def fail() -> None:
                is_working.set()
                await (raise_error() if ends == "fails" else asyncio.Event().wait())

            serving = asyncio.create_task(first.serve(failing_once(fail), raise_errors=True))
            answer = asyncio.create_task(client.request("echo", b"x"))
            await is_working.wait()
            async with AsyncMajordomoWorker(broker.endpoint(), "echo") as second:
                other = asyncio.create_task(second.serve(lambda frames: [b"second", *frames]))
                serving.cancel()
                await asyncio.wait([serving])
                assert await answer == [b"second", b"x"]
                other.cancel()

    asyncio.run(main())


def test_a_cancelled_handler_leaves_its_place_to_the_next_request() -> None:
    async def main() -> None:
        async with (
            AsyncFreelanceServer("tcp://127.0.0.1:*", waiting=1) as server,
            AsyncFreelanceClient(server.endpoint(), timeout_s=0.2, tries=100) as client,
        ):
            is_working = asyncio.Event()

            async def hang(frames: list[bytes]) -> bytes:
                is_working.set()
                await asyncio.Event().wait()
                return b""

            serving = asyncio.create_task(server.serve(hang))
            answer = asyncio.create_task(client.request(b"x"))
            await is_working.wait()
            serving.cancel()
            await asyncio.wait([serving])
            serving = asyncio.create_task(server.serve(lambda frames: b"done"))
            assert await answer == [b"done"]
            serving.cancel()

    asyncio.run(main())


# -- loops that are left -----------------------------------------------------------------------------------------------


def test_a_loop_that_was_left_makes_room_for_the_next() -> None:
    async def main() -> None:
        async with (
            AsyncPipeline("tcp://127.0.0.1:*") as pipeline,
            AsyncParanoidPirateWorker(pipeline.endpoint()) as worker,
            AsyncTransferServer("tcp://127.0.0.1:*") as server,
            AsyncTransferClient(server.endpoint(), timeout_s=PATIENCE_S) as client,
        ):
            serving = [
                asyncio.create_task(worker.serve(lambda frames: frames)),
                asyncio.create_task(server.serve(lambda name, number: b"%d" % number)),
            ]
            for _ in range(2):
                async for task, answer in pipeline.results([b"1", b"2"]):
                    assert [task] == answer
                    break
                async for chunk in client.fetch(b"film"):
                    assert chunk == b"0"
                    break
            for each in serving:
                each.cancel()

    asyncio.run(main())


def test_a_request_within_the_loop_over_another_answer_is_refused() -> None:
    async def main() -> None:
        async with (
            AsyncMajordomoBroker("tcp://127.0.0.1:*") as broker,
            AsyncMajordomoWorker(broker.endpoint(), "echo") as worker,
            AsyncMajordomoClient(broker.endpoint(), timeout_s=PATIENCE_S) as client,
        ):
            serving = asyncio.create_task(worker.serve(lambda frames: frames))
            async for _ in client.stream("echo", b"x"):
                with pytest.raises(UsageError, match="one request at a time"):
                    await client.request("echo", b"y")
            async for _ in client.stream("echo", b"x"):
                break
            assert await client.request("echo", b"y") == [b"y"]
            serving.cancel()

    asyncio.run(main())


# -- opened again ------------------------------------------------------------------------------------------------------


def test_what_is_not_open_says_so_instead_of_waiting() -> None:
    async def main() -> None:
        for wait in (
            AsyncNumberedSubscriber(free_endpoint()).receive,
            lambda: AsyncMajordomoWorker(free_endpoint(), "echo").serve(failing_once(raise_error)),
        ):
            with pytest.raises(UsageError, match="async with"):
                await wait()

    asyncio.run(main())


def test_a_client_that_was_closed_while_it_waited_can_ask_again() -> None:
    async def main() -> None:
        with raw_socket(zmq.ROUTER, bind="tcp://127.0.0.1:*") as server:
            client = AsyncLazyPirateClient(endpoint_of(server), timeout_s=PATIENCE_S)
            async with client:
                waiting = asyncio.create_task(client.request(b"first"))
                await asyncio.to_thread(server.recv_multipart)
            with pytest.raises(UsageError, match="closed while the call was in progress"):
                await waiting
            async with client:
                waiting = asyncio.create_task(client.request(b"second"))
                server.send_multipart(await asyncio.to_thread(server.recv_multipart))
                assert await waiting == [b"second"]

    asyncio.run(main())


def test_a_client_can_be_opened_on_another_event_loop() -> None:
    with raw_socket(zmq.ROUTER, bind="tcp://127.0.0.1:*") as server:
        client = AsyncLazyPirateClient(endpoint_of(server), timeout_s=PATIENCE_S)

        async def main() -> None:
            async with client:
                answers = asyncio.gather(client.request(b"x"), client.request(b"y"))
                for _ in range(2):
                    server.send_multipart(await asyncio.to_thread(server.recv_multipart))
                assert await answers == [[b"x"], [b"y"]]

        for _ in range(2):
            asyncio.run(main())


def test_a_subscriber_that_is_opened_again_goes_on() -> None:
    async def main() -> None:
        async with AsyncNumberedPublisher("tcp://127.0.0.1:*") as publisher:
            subscriber = AsyncNumberedSubscriber(publisher.endpoint(), from_first=True)
            for body in (b"1", b"2"):
                publisher.publish(b"a", body)
                async with subscriber:
                    assert await subscriber.receive() == Published(b"a", [body])

    asyncio.run(main())


def test_a_titanic_that_was_interrupted_takes_requests_when_it_runs_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    do, interrupts = TitanicStore.do, [KeyboardInterrupt]

    def interrupted_once(store: TitanicStore, job: DiskJob) -> tuple[bytes, Frames]:
        if interrupts and job.kind is JobKind.SAVE_REQUEST:
            raise interrupts.pop()
        return do(store, job)

    monkeypatch.setattr(TitanicStore, "do", interrupted_once)
    with (
        ThreadPoolExecutor(3) as threads,
        MajordomoBroker("tcp://127.0.0.1:*") as broker,
        TitanicServer(broker.endpoint(), tmp_path / "titanic.db") as server,
        TitanicClient(broker.endpoint(), timeout_s=PATIENCE_S, tries=1) as client,
    ):
        threads.submit(broker.run)
        submitted = threads.submit(client.submit, "echo", b"x")
        with pytest.raises(KeyboardInterrupt):
            server.run()
        threads.submit(server.run)
        with pytest.raises(PeerError, match="answered 500"):
            submitted.result()
        assert client.submit("echo", b"x")


def test_a_titanic_that_is_opened_again_goes_on(tmp_path: Path) -> None:
    async def main() -> None:
        async with AsyncMajordomoBroker("tcp://127.0.0.1:*", pulse=FAST) as broker:
            server = AsyncTitanicServer(broker.endpoint(), tmp_path / "titanic.db", pulse=FAST, retry_s=0.1)
            async with AsyncTitanicClient(broker.endpoint(), timeout_s=PATIENCE_S) as client:
                async with server:
                    request = await client.submit("echo", b"x")
                async with server, AsyncMajordomoWorker(broker.endpoint(), "echo", pulse=FAST) as worker:
                    serving = asyncio.create_task(worker.serve(lambda frames: frames))
                    assert await client.wait(request, PATIENCE_S) == [b"x"]
                    serving.cancel()

    asyncio.run(main())
