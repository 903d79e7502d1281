"""A pipeline with workers that come late, die or hang."""

from __future__ import annotations

import asyncio
import signal
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import zmq

from tests.patterns.peers import PATIENCE_MS, end, on_event_loop, raw_socket, start
from zmesh.errors import PeerLost, UsageError
from zmesh.patterns import AsyncParanoidPirateWorker, AsyncPipeline, Limits, ParanoidPirateWorker, Pipeline, Pulse
from zmesh.patterns.paranoid_pirate import WORKERS
from zmesh.patterns.pipeline import PipelineMachine

ANYWHERE = "tcp://127.0.0.1:*"

# Dies or hangs at a task if it can delete the file of that name, as only one worker can.
WORKER = """
import os, sys
from zmesh.patterns import ParanoidPirateWorker, Pulse
def handle(frames):
    try:
        os.remove(os.path.join(sys.argv[3], frames[0].decode()))
    except FileNotFoundError:
        return frames[0].upper()
    os.kill(os.getpid(), int(sys.argv[2]))
with ParanoidPirateWorker(sys.argv[1], pulse=Pulse(0.1, 1.0)) as worker:
    worker.serve(handle)
"""

DEADLY_WORKER = """
import os, signal, sys
from zmesh.patterns import ParanoidPirateWorker, Pulse
with ParanoidPirateWorker(sys.argv[1], pulse=Pulse(0.1, 1.0)) as worker:
    worker.serve(lambda frames: os.kill(os.getpid(), signal.SIGKILL))
"""


@pytest.mark.parametrize("kill", [signal.SIGKILL, pytest.param(signal.SIGSTOP, marks=pytest.mark.slow)])
def test_every_task_is_done_although_workers_die_or_hang(kill: signal.Signals, tmp_path: Path) -> None:
    tasks = [b"task %d" % number for number in range(14)]
    for fatal in tasks[4::4]:  # for three of the four workers
        (tmp_path / fatal.decode()).touch()
    with Pipeline(ANYWHERE, work_s=1.0, tries=10, pulse=Pulse(0.1, 1.0)) as pipeline:
        workers = [start(WORKER, pipeline.endpoint(), str(int(kill)), str(tmp_path)) for _ in range(4)]
        try:
            results = dict(pipeline.results(tasks))
        finally:
            for worker in workers:
                end(worker)
    assert results == {task: [task.upper()] for task in tasks}
    assert list(tmp_path.iterdir()) == []


def test_it_takes_no_more_tasks_than_it_can_hold() -> None:
    taken = 0

    def tasks() -> Iterator[bytes]:
        nonlocal taken
        for taken in range(1, 101):
            yield b"%d" % taken

    async def main() -> None:
        async with (
            AsyncPipeline(ANYWHERE, at_once=10) as pipeline,
            AsyncParanoidPirateWorker(pipeline.endpoint()) as worker,
        ):
            serving = asyncio.create_task(worker.serve(lambda frames: frames))
            done = 0
            async for task, answer in pipeline.results(tasks()):
                assert [task] == answer
                assert taken <= done + 10
                done += 1
            assert done == 100
            serving.cancel()

    asyncio.run(main())


def test_results_that_nobody_takes_are_not_mixed_with_later_ones() -> None:
    with Pipeline(ANYWHERE) as pipeline:
        worker = ParanoidPirateWorker(pipeline.endpoint())
        thread = threading.Thread(target=worker.serve, args=(list,))
        thread.start()
        for task, _ in pipeline.results([b"%d" % number for number in range(100)]):
            if task == b"3":
                break
        assert list(pipeline.results([[b"a", b"b"]])) == [([b"a", b"b"], [b"a", b"b"])]
        worker.stop()
        thread.join()
        worker.close()


def test_tasks_that_nobody_waits_for_are_not_begun() -> None:
    machine = PipelineMachine(None, Limits())
    machine.start(0.0)
    for _ in range(2):
        machine.add(0.0, machine.next_number(), [b"old"])
    machine.drop_waiting(1.0)
    assert machine.receive(2.0, WORKERS, [b"W", b"\x01"]) == []
    assert len(machine.add(3.0, machine.next_number(), [b"new"])) == 1


def test_a_task_that_ends_its_workers_is_reported() -> None:
    with Pipeline(ANYWHERE, tries=2, pulse=Pulse(0.1, 1.0)) as pipeline:
        workers = [start(DEADLY_WORKER, pipeline.endpoint()) for _ in range(2)]
        try:
            with pytest.raises(PeerLost, match="2 workers were lost"):
                list(pipeline.results([b"deadly"]))
        finally:
            for worker in workers:
                end(worker)


def test_misuse_is_reported_and_stop_ends_the_wait_for_workers() -> None:
    with Pipeline(ANYWHERE) as pipeline:
        with pytest.raises(UsageError, match="encode it"):
            next(pipeline.results(["text"]))
        threading.Timer(0.01, pipeline.stop).start()
        assert list(pipeline.results([b"a"])) == []
        assert pipeline.dropped() == 1


# -- slow sources ------------------------------------------------------------------------------------------------------

PATIENCE_S = PATIENCE_MS / 1000
PATIENT = Pulse(1.0, PATIENCE_S)


@contextmanager
def worker_of(endpoint: str, handle: Callable[[list[bytes]], object]) -> Iterator[None]:
    with ParanoidPirateWorker(endpoint, pulse=PATIENT) as worker:
        thread = threading.Thread(target=worker.serve, args=(handle,))
        thread.start()
        try:
            yield
        finally:
            worker.stop()
            thread.join()


def setting(event: threading.Event) -> Callable[[list[bytes]], list[bytes]]:
    def handle(frames: list[bytes]) -> list[bytes]:
        event.set()
        return frames

    return handle


def slow_tasks(is_handled: threading.Event) -> Iterator[bytes]:
    """Produce a task every 20 ms until one is handled, but fewer than the default ``at_once``."""
    for _ in range(900):
        if is_handled.wait(0.02):
            return
        yield b"task"
    pytest.fail("no worker has got a task while the pipeline was reading tasks")


def test_workers_are_served_while_a_slow_source_is_read() -> None:
    is_handled = threading.Event()
    with Pipeline(ANYWHERE, pulse=PATIENT) as pipeline, worker_of(pipeline.endpoint(), setting(is_handled)):
        assert list(pipeline.results(slow_tasks(is_handled)))
        assert pipeline.dropped() == 0


@on_event_loop
async def test_the_event_loop_runs_while_a_slow_source_is_read() -> None:
    is_handled = threading.Event()
    async with (
        AsyncPipeline(ANYWHERE, pulse=PATIENT) as pipeline,
        AsyncParanoidPirateWorker(pipeline.endpoint(), pulse=PATIENT) as worker,
    ):
        serving = asyncio.create_task(worker.serve(setting(is_handled)))
        assert [result async for result in pipeline.results(slow_tasks(is_handled))]
        serving.cancel()


def test_a_loop_may_change_the_source_of_its_tasks() -> None:
    is_handled = threading.Event()
    pending = [b"%d" % number for number in range(20)]

    def slowly() -> Iterator[bytes]:
        for task in pending:
            yield task
            is_handled.wait(PATIENCE_S)

    with Pipeline(ANYWHERE, pulse=PATIENT) as pipeline, worker_of(pipeline.endpoint(), setting(is_handled)):
        for task, _ in pipeline.results(slowly()):
            pending.remove(task)
    assert pending == []


def test_workers_get_their_tasks_while_the_source_blocks_on_the_callers_thread() -> None:
    handled = threading.Semaphore(0)

    def handle(frames: list[bytes]) -> list[bytes]:
        handled.release()
        return frames

    def bursts() -> Iterator[bytes]:
        for _ in range(2):
            assert threading.current_thread() is threading.main_thread()
            yield from [b"task"] * 50
            assert all(handled.acquire(timeout=PATIENCE_S) for _ in range(50))

    with Pipeline(ANYWHERE, pulse=PATIENT) as pipeline, worker_of(pipeline.endpoint(), handle):
        assert len(list(pipeline.results(bursts()))) == 100


def test_workers_get_heartbeats_while_the_source_blocks() -> None:
    def nothing() -> Iterator[bytes]:
        worker.send(b"\x01")
        assert [worker.recv() for _ in range(3)] == [b"\x02"] * 3
        yield from ()

    with (
        Pipeline(ANYWHERE, pulse=Pulse(0.02, PATIENCE_S)) as pipeline,
        raw_socket(zmq.DEALER, connect=pipeline.endpoint()) as worker,
    ):
        assert list(pipeline.results(nothing())) == []


def test_stop_ends_the_reading_of_a_slow_source() -> None:
    def tasks() -> Iterator[bytes]:
        pipeline.stop()
        yield from slow_tasks(threading.Event())

    with Pipeline(ANYWHERE, pulse=PATIENT) as pipeline:
        assert list(pipeline.results(tasks())) == []


@pytest.mark.parametrize("at_once", [1, 10])
@on_event_loop
async def test_an_async_source_is_read_while_results_are_yielded(at_once: int) -> None:
    results: list[bytes] = []
    has_results = asyncio.Event()

    async def tasks() -> AsyncIterator[bytes]:
        for number in range(50):
            assert number < len(results) + at_once
            yield b"%d" % number
        await has_results.wait()
        with pytest.raises(UsageError, match="still has tasks"):
            await anext(pipeline.results([b"other"]))

    async with (
        asyncio.timeout(PATIENCE_S),
        AsyncPipeline(ANYWHERE, at_once=at_once, pulse=PATIENT) as pipeline,
        AsyncParanoidPirateWorker(pipeline.endpoint(), pulse=PATIENT) as worker,
    ):
        serving = asyncio.create_task(worker.serve(list))
        async for task, _ in pipeline.results(tasks()):
            results.append(task)
            if len(results) == 50:
                has_results.set()
        serving.cancel()
    assert results == [b"%d" % number for number in range(50)]


@on_event_loop
async def test_an_async_source_raises_its_error_and_is_cancelled_by_a_break() -> None:
    is_cancelled = asyncio.Event()

    async def failing() -> AsyncIterator[bytes]:
        yield b"unanswered"
        raise OSError("no camera")

    async def endless() -> AsyncIterator[bytes]:
        try:
            yield b"task"
            await asyncio.Event().wait()
        finally:
            is_cancelled.set()

    async with asyncio.timeout(PATIENCE_S), AsyncPipeline(ANYWHERE, pulse=PATIENT) as pipeline:
        with pytest.raises(OSError, match="no camera"):
            await anext(pipeline.results(failing()))
        async with AsyncParanoidPirateWorker(pipeline.endpoint(), pulse=PATIENT) as worker:
            serving = asyncio.create_task(worker.serve(list))
            async for _ in pipeline.results(endless()):
                break
            assert [task async for task, _ in pipeline.results([b"next"])] == [b"next"]
            await is_cancelled.wait()
            serving.cancel()
