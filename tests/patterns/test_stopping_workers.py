"""A request that no handler has begun is no attempt, however many workers stop gracefully."""

from __future__ import annotations

import asyncio
import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
import zmq

from tests.patterns.peers import endpoint_of, on_event_loop, raw_socket
from tests.support.real_meshes import until
from zmesh import patterns
from zmesh.base.process.tasks import cancel_and_wait
from zmesh.patterns import Limits, Pulse
from zmesh.patterns.machine.protocol import ConnectionHealth, SendMessage
from zmesh.patterns.majordomo import MajordomoCodec
from zmesh.patterns.paranoid_pirate import QUEUE, ParanoidPirateCodec, WorkerCommand, WorkerMachine

ANY_PORT = "tcp://127.0.0.1:*"
PATIENT = Pulse(heartbeat_s=0.05, silence_s=600.0)
ONE_TRY = Limits(tries=1, work_s=600.0, waiting_s=600.0)
TASKS = [b"%d" % number for number in range(4)]


def serve_one_request_each(new_worker, stack: ExitStack) -> None:
    """Start one worker after another. Each stops in its first handler, and stays open."""
    for _ in TASKS:
        worker = stack.enter_context(new_worker())
        worker.serve(lambda frames, worker=worker: worker.stop() or frames, for_s=20.0)


@pytest.mark.parametrize("version", [None, 1, 2])
@pytest.mark.parametrize("transport", ["tcp", "inproc"])
def test_a_blocking_worker_returns_its_next_request_when_it_stops(transport, version):
    ends = [ANY_PORT, ANY_PORT] if transport == "tcp" else ["inproc://clients", "inproc://workers"]
    envelope = {None: [b""], 1: [b"", b"MDPC01", b"s"], 2: [b"MDPC02", b"\x01", b"s"]}[version]
    with zmq.Context() as context, ThreadPoolExecutor(1) as threads, ExitStack() as stack:
        shared = {"pulse": PATIENT, "context": context}
        if version is None:
            queue = stack.enter_context(patterns.ParanoidPirateQueue(*ends, limits=ONE_TRY, **shared))
        else:
            queue = stack.enter_context(patterns.MajordomoBroker(ends[0], limits=ONE_TRY, **shared))
        endpoint = queue.endpoint("workers" if version else "clients")
        client = stack.enter_context(raw_socket(zmq.DEALER, connect=endpoint, context=context))
        for task in TASKS:
            client.send_multipart([*envelope, task])
        while queue.statistics().waiting < len(TASKS):
            queue.run(0.01)
        threads.submit(queue.run)

        def new_worker():
            if version is None:
                return patterns.ParanoidPirateWorker(queue.endpoint(), **shared)
            return patterns.MajordomoWorker(queue.endpoint(), "s", version=version, **shared)

        serve_one_request_each(new_worker, stack)
        assert sorted(client.recv_multipart()[-1] for _ in TASKS) == TASKS
        assert queue.dropped() == 0


def test_a_pipeline_finishes_although_each_worker_stops_after_one_task():
    with ThreadPoolExecutor(1) as threads, ExitStack() as stack:
        pipeline = stack.enter_context(patterns.Pipeline(ANY_PORT, tries=1, work_s=600.0, pulse=PATIENT))
        endpoint = pipeline.endpoint()
        results = threads.submit(lambda: [task for task, _ in pipeline.results(TASKS)])
        serve_one_request_each(lambda: patterns.ParanoidPirateWorker(endpoint, pulse=PATIENT), stack)
        assert sorted(results.result(20)) == TASKS


@pytest.mark.parametrize("has_begun", [False, True])
@on_event_loop
async def test_an_asyncio_worker_costs_an_attempt_only_if_its_handler_has_begun(has_begun):
    begun = []

    async def handle(frames):
        begun.append(frames)
        if len(begun) == 2:
            await asyncio.Event().wait()
        if not has_begun:
            serving.cancel()
        return frames

    async with patterns.AsyncMajordomoBroker(ANY_PORT, limits=ONE_TRY, pulse=PATIENT) as broker:
        with raw_socket(zmq.DEALER, connect=broker.endpoint()) as client:
            for _ in range(2):
                client.send_multipart([b"", b"MDPC01", b"s", b"x"])
            await until(lambda: broker.statistics().waiting == 2, "the requests wait")
            async with patterns.AsyncMajordomoWorker(broker.endpoint(), "s", pulse=PATIENT) as worker:
                serving = asyncio.create_task(worker.serve(handle))
                await until(lambda: serving.done() or len(begun) == 2, "the worker has stopped, or hangs")
            await until(lambda: not broker.statistics().workers, "the worker has left")
            assert (broker.statistics().waiting, broker.dropped()) == ((0, 1) if has_begun else (1, 0))
            await cancel_and_wait([serving])


@pytest.mark.parametrize("queue_id", [b"", b"other", b"\xff\xfe", b"zmesh-queue1:x"])
def test_only_a_queue_that_announces_the_command_gets_leave(queue_id):
    with raw_socket(zmq.ROUTER) as queue:
        if queue_id:
            queue.set(zmq.ROUTING_ID, queue_id)
        queue.bind(ANY_PORT)
        with patterns.MajordomoWorker(endpoint_of(queue), "s", pulse=Pulse(300.0, 600.0)) as worker:
            queue.send_multipart([queue.recv_multipart()[0], b"", b"MDPW01", b"\x02", b"client", b"", b"x"])
            for _ in range(2):
                worker.serve(lambda frames: worker.stop() or frames)
        commands = list(iter(lambda: queue.recv_multipart()[3], b"\x05"))
    assert commands == ([b"\x03", b"\x80"] if queue_id.startswith(b"zmesh") else [b"\x03"])


def test_a_blocking_worker_that_is_closed_during_its_handler_does_not_send_leave():
    with raw_socket(zmq.ROUTER) as queue:
        queue.set(zmq.ROUTING_ID, b"zmesh-queue1:x")
        queue.bind(ANY_PORT)
        with patterns.MajordomoWorker(endpoint_of(queue), "s", pulse=Pulse(300.0, 600.0)) as worker:
            queue.send_multipart([queue.recv_multipart()[0], b"", b"MDPW01", b"\x02", b"client", b"", b"x"])
            with pytest.raises(patterns.UsageError, match="closed"):
                worker.serve(lambda frames: worker.close() or frames)
        assert queue.recv_multipart()[3] == b"\x05"


@pytest.mark.parametrize(
    ("codec", "frames"),
    [
        (ParanoidPirateCodec(WorkerCommand.REQUEST), [b"\x80"]),
        (MajordomoCodec(1), [b"", b"MDPW01", b"\x80"]),
        (MajordomoCodec(2), [b"MDPW02", b"\x80"]),
    ],
)
def test_a_worker_sends_leave_once_and_only_while_it_is_connected(codec, frames):
    worker = WorkerMachine(codec, random.Random(1), service=b"s")
    worker.start(0.0)
    worker.meet_peer(QUEUE, b"zmesh-queue1:x")
    worker.update_health(QUEUE, ConnectionHealth(is_established=False, ended_at=0.0))
    assert worker.retire(0.0) == []
    worker.update_health(QUEUE, ConnectionHealth(is_established=True, ended_at=0.0))
    assert worker.retire(0.0) == [SendMessage(QUEUE, frames)]
    assert worker.retire(0.0) == worker.handle_timeout(100.0) == []
