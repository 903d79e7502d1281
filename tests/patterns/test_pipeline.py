"""A pipeline with workers that come late, die or hang."""

from __future__ import annotations

import asyncio
import signal
import threading
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import zmq

from tests.patterns.peers import PATIENCE_MS, end, on_event_loop, raw_socket, start
from tests.patterns.test_paranoid_pirate import receive_command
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


def run_loop(is_async: bool, tasks: Iterable[bytes], body: Callable[[bytes], object], at_once: int = 1000) -> None:
    """Call ``body(task)`` for each result of a pipeline that has one worker."""

    async def main() -> None:
        async with AsyncPipeline(ANYWHERE, at_once=at_once, pulse=PATIENT) as pipeline:
            with worker_of(pipeline.endpoint(), list):
                async for task, _ in pipeline.results(tasks):
                    body(task)

    if is_async:
        asyncio.run(main())
        return
    with Pipeline(ANYWHERE, at_once=at_once, pulse=PATIENT) as pipeline, worker_of(pipeline.endpoint(), list):
        for task, _ in pipeline.results(tasks):
            body(task)


both_kinds = pytest.mark.parametrize("is_async", [False, True], ids=["blocking", "asyncio"])


@both_kinds
def test_results_are_yielded_between_the_reads_of_a_slow_source(is_async: bool) -> None:
    has_result = threading.Event()
    run_loop(is_async, slow_tasks(has_result), lambda _: has_result.set())


def test_every_waiting_result_is_yielded_before_the_next_read() -> None:
    results: list[bytes] = []

    def tasks() -> Iterator[bytes]:
        yield from [b"1", b"2", b"3"]
        worker.send(b"\x01")
        for _ in range(2):
            worker.send_multipart(receive_command(worker))
        # The third task shows that the pipeline has the second result.
        third = receive_command(worker)
        yield b"4"
        assert results == [b"1", b"2"]
        worker.send_multipart(third)
        worker.send_multipart(receive_command(worker))

    with (
        Pipeline(ANYWHERE, pulse=Pulse(0.02, PATIENCE_S)) as pipeline,
        raw_socket(zmq.DEALER, connect=pipeline.endpoint()) as worker,
    ):
        for task, _ in pipeline.results(tasks()):
            results.append(task)  # The source looks at the list meanwhile.
    assert results == [b"1", b"2", b"3", b"4"]


class Frontier(Iterator[bytes]):
    """A source that ends whenever it is empty, and continues once a task has been added."""

    def __init__(self, tasks: Iterable[bytes]) -> None:
        self._tasks = deque(tasks)
        self.append = self._tasks.append

    def __next__(self) -> bytes:
        if not self._tasks:
            raise StopIteration
        return self._tasks.popleft()


@both_kinds
@pytest.mark.parametrize("at_once", [1, 3, 1000])
@pytest.mark.parametrize("kind", [list, Frontier])
def test_a_loop_that_adds_to_its_source_gets_every_task(kind: type, at_once: int, is_async: bool) -> None:
    tasks = kind([b"1"])
    done = []

    def add_children(task: bytes) -> None:
        done.append(int(task))
        if int(task) < 16:
            tasks.append(b"%d" % (2 * int(task)))
            tasks.append(b"%d" % (2 * int(task) + 1))

    run_loop(is_async, tasks, add_children, at_once)
    assert sorted(done) == list(range(1, 32))


@both_kinds
@pytest.mark.parametrize("kind", [list, set])
def test_a_loop_may_remove_finished_tasks_from_a_collection(kind: type, is_async: bool) -> None:
    pending = kind(b"%d" % number for number in range(500))
    run_loop(is_async, pending, pending.remove)
    assert not pending


def test_the_result_of_a_task_that_exceeds_work_s_counts() -> None:
    is_first = threading.Lock()
    is_reassigned = threading.Event()
    has_result = threading.Event()

    def handle(frames: list[bytes]) -> bytes:
        if is_first.acquire(blocking=False):
            is_reassigned.wait(PATIENCE_S)
            return b"late"
        is_reassigned.set()
        has_result.wait(PATIENCE_S)
        return b"second"

    with (
        Pipeline(ANYWHERE, work_s=0.1, tries=100, pulse=Pulse(0.05, PATIENCE_S)) as pipeline,
        worker_of(pipeline.endpoint(), handle),
        worker_of(pipeline.endpoint(), handle),
    ):
        results = list(pipeline.results([b"slow"]))
        has_result.set()
    assert results == [(b"slow", [b"late"])]


@pytest.mark.parametrize("codec", [None, "msgpack"])
@pytest.mark.parametrize("refuser", ["pipeline", "worker"])
@on_event_loop
async def test_an_oversized_task_or_result_does_not_wait_for_work_s(refuser: str, codec: Any) -> None:
    limits = {name: 1000 if name == refuser else 2**20 for name in ("pipeline", "worker")}
    common = {"pulse": Pulse(0.05, PATIENCE_S), "codec": codec}
    async with (
        asyncio.timeout(PATIENCE_S),
        AsyncPipeline(ANYWHERE, tries=1, max_frame_bytes=limits["pipeline"], **common) as pipeline,
        AsyncParanoidPirateWorker(pipeline.endpoint(), max_frame_bytes=limits["worker"], **common) as worker,
    ):
        serving = asyncio.create_task(worker.serve(lambda _: bytes(50_000)))
        with pytest.raises(PeerLost):
            await anext(pipeline.results([bytes(50_000 if refuser == "worker" else 1)]))
        serving.cancel()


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
