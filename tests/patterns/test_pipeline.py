"""A pipeline with workers that come late, die or hang."""

from __future__ import annotations

import asyncio
import signal
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.patterns.peers import end, start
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
