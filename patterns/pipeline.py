"""Pipeline: distributes tasks to workers, and collects the results (docs/patterns/pipeline.md).

Each worker is a ``ParanoidPirateWorker``, and gets one task at a time. The same program sends the tasks and receives
the results, so it can reassign the task of a lost worker.

See P. Hintjens, The ZeroMQ Guide, chapter 1, "Divide and Conquer".
"""

from __future__ import annotations

import asyncio
import math
import sys
import threading
import time
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Iterable, Iterator
from contextlib import suppress
from typing import Any, Final, Generic, Literal, NamedTuple, overload

import zmq

from zmesh.base.public import exported_from
from zmesh.errors import NetworkError, PeerError, PeerLost, UsageError
from zmesh.patterns.machine.asynchronous import yield_while_busy
from zmesh.patterns.machine.blocking import CATCH_UP_S, BlockingDriver
from zmesh.patterns.machine.codec import Body, CodecChoice, FrameCodec, Value, codec_of
from zmesh.patterns.machine.frames import MAX_FRAME_BYTES
from zmesh.patterns.machine.handlers import ACCEPTS_ERRORS, error_in
from zmesh.patterns.machine.handles import AsyncHandle, Listener, StoppableHandle
from zmesh.patterns.machine.interruptions import uninterrupted
from zmesh.patterns.machine.protocol import DeliverItem, Effect, Frames, ReportError
from zmesh.patterns.machine.settings import Pulse, check_counts
from zmesh.patterns.machine.sockets import Context, Options, SocketConfig
from zmesh.patterns.paranoid_pirate import (
    WORKERS,
    Limits,
    ParanoidPirateCodec,
    QueuedRequest,
    ServiceQueue,
    WorkerCommand,
    WorkerMessage,
    WorkerQueueMachine,
)
from zmesh.patterns.paranoid_pirate.messages import ACCEPTS_LEAVE
from zmesh.patterns.paranoid_pirate.queue_machine import WORK_S

AT_ONCE: Final = 1000
# Between two reads of its source, a pipeline serves its workers and looks for results, but at most this often.
READ_SLICE_S: Final = 0.001

STOPPED: Final = "%(owner)s dropped %(count)d unfinished task(s), because stop() was called: submit them again"

# A task is one frame, a list of frames or, with a codec, one value.
Task = Any


class TaskDone(NamedTuple):
    """A task's number, and its worker's answer."""

    number: bytes
    answer: list[bytes]


class _Pipeline(Listener[TaskDone], Generic[Value]):
    _listening_socket = WORKERS

    def __init__(
        self,
        endpoint: str,
        *,
        at_once: int = AT_ONCE,
        work_s: float = WORK_S,
        tries: int = 3,
        pulse: Pulse | None = None,
        codec: CodecChoice[Value] = None,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        context: Context | None = None,
    ) -> None:
        """Create a pipeline.

        Args:
            endpoint: The address at which to listen for workers.
            at_once: The maximum number of unfinished tasks. Further tasks are read as others finish.
            work_s: The time limit of a task, after which it is reassigned. The first result counts, even if late.
            tries: The maximum number of workers that one task is assigned to.
            pulse: The heartbeat interval and timeout.
            codec: How to encode values: ``"json"``, ``"msgpack"``, a type or ``Json(type)``. Omit it for raw frames.
            max_frame_bytes: The size limit of a frame.
            options: ZeroMQ socket options, such as CURVE keys.
            context: Your own ZeroMQ context. By default, this object creates one.
        """
        check_counts(at_once=at_once)
        self._at_once = at_once
        # The queue must never drop a task. It needs no limit of its own, because ``at_once`` bounds it.
        limits = Limits(work_s=work_s, waiting_s=math.inf, waiting=sys.maxsize, tries=tries)
        self._machine = PipelineMachine(pulse, limits)
        self._codec: FrameCodec[Value] = codec_of(codec, max_frame_bytes)
        # These are the tasks of the current ``results`` call, by number. Late answers to earlier calls are ignored.
        self._unfinished: dict[bytes, Task] = {}
        self._has_async_source = False  # True while ``results`` reads from an asynchronous iterable.
        config = SocketConfig(
            zmq.ROUTER,
            bind=endpoint,
            options=options,
            max_frame_bytes=max_frame_bytes,
            zero_copy_receive=self._codec.encodes_values,
            has_workers=True,
            routing_id_prefix=ACCEPTS_LEAVE,
        )
        self._drive(self._machine, {WORKERS: config}, context)

    def _is_busy(self) -> bool:
        return bool(self._unfinished) or self._has_async_source

    def _check_idle(self) -> None:
        if self._is_busy():
            raise UsageError("this pipeline still has tasks: collect all results first, or use several pipelines")

    def _submit_next(self, source: Iterator[Task]) -> bool:
        """Submit one task. Returns False at the ``at_once`` limit, or if ``source`` has none now."""
        if len(self._unfinished) >= self._at_once:
            return False
        try:
            task = next(source)
        except StopIteration:
            return False
        self._submit(task)
        return True

    def _submit(self, task: Task) -> None:
        frames = self._codec.encode_body(task)
        number = self._machine.next_number()
        self._unfinished[number] = task
        self._driver.act(self._machine.add, number, frames)

    def _finish(self, done: TaskDone, return_exceptions: bool) -> tuple[Task, Body]:
        task = self._unfinished.pop(done.number)
        try:
            failure = error_in(done.answer)
            if failure is not None:
                raise failure
            return task, self._codec.decode(done.answer)
        except PeerError as error:
            if return_exceptions:
                return task, error
            error.add_note(f"the task was {task!r:.200}; pass return_exceptions=True to continue after a failed task")
            raise

    def _abandon_unfinished(self) -> None:
        self._unfinished.clear()
        if self._driver.is_usable:
            self._driver.act(self._machine.drop_waiting)


class _GrowingList(Iterator[Task]):
    """Iterates over a list. Unlike the list's own iterator, it continues if the list grows after it has ended."""

    def __init__(self, tasks: list[Task]) -> None:
        self._tasks = tasks
        self._position = 0

    def __next__(self) -> Task:
        if self._position >= len(self._tasks):
            raise StopIteration
        self._position += 1
        return self._tasks[self._position - 1]


def _is_in_memory(tasks: object) -> bool:
    """Whether reading never waits. No result is then yielded between reads, so the user's loop may remove tasks."""
    # A subclass of a collection may compute its items.
    views: tuple[object, ...] = ({}.keys(), {}.values(), {}.items())
    return type(tasks) in (list, tuple, set, frozenset, dict, *map(type, views))


def _iterator_of(tasks: Iterable[Task]) -> Iterator[Task]:
    return _GrowingList(tasks) if type(tasks) is list else iter(tasks)


class _BlockingSource(Iterator[Task]):
    """Reads the user's tasks, and has a thread serve the workers whenever a read takes long.

    The reading itself stays on the user's thread, because a source such as an SQLite cursor works only there.
    """

    def __init__(self, tasks: Iterable[Task], driver: BlockingDriver[TaskDone]) -> None:
        self._tasks = _iterator_of(tasks)
        self._driver = driver
        self._read_began_at = math.inf  # This is infinite between reads.
        self._is_closed = threading.Event()
        self._thread = threading.Thread(target=self._serve_during_reads, name="zmesh-pipeline", daemon=True)

    def start(self) -> None:
        uninterrupted(self._start_thread)

    def _start_thread(self) -> None:
        # Starting fails at interpreter exit, or at the thread limit. Workers are then served only between reads.
        with suppress(RuntimeError):
            self._thread.start()

    def __next__(self) -> Task:
        try:
            self._read_began_at = time.monotonic()
            return next(self._tasks)
        finally:
            self._read_began_at = math.inf

    def close(self) -> None:
        self._read_began_at = math.inf  # Ctrl-C may have interrupted the end of a read.
        if self._thread.is_alive():
            uninterrupted(self._is_closed.set)
            # The garbage collector may close an abandoned ``results`` on any thread.
            if self._thread is not threading.current_thread():
                self._thread.join()

    def _serve_during_reads(self) -> None:
        # If the pipeline fails or is closed, the user's thread gets the error from its own next call.
        with suppress(NetworkError, zmq.ZMQError):
            while not self._is_closed.wait(CATCH_UP_S) and not self._driver.is_stopped:
                if time.monotonic() >= self._read_began_at + READ_SLICE_S:
                    self._driver.wait_until(lambda: self._read_began_at == math.inf, math.inf)


@exported_from("zmesh.patterns")
class Pipeline(_Pipeline[Value], StoppableHandle[TaskDone]):
    """Distributes tasks to ``ParanoidPirateWorker`` processes, and collects the results.

    Example::

        with Pipeline("tcp://*:5557") as pipeline:
            for task, result in pipeline.results([b"one", b"two"]):
                print(task, result)
    """

    @overload
    def results(
        self, tasks: Iterable[Task], *, return_exceptions: Literal[False] = ...
    ) -> Iterator[tuple[Task, Value]]: ...
    @overload
    def results(
        self, tasks: Iterable[Task], *, return_exceptions: bool
    ) -> Iterator[tuple[Task, Value | PeerError]]: ...
    def results(self, tasks: Iterable[Task], *, return_exceptions: bool = False) -> Iterator[tuple[Task, Body]]:
        """Yield ``(task, result)`` in order of completion, until all tasks are done or ``stop`` is called.

        Args:
            tasks: Each task is one frame, a list of frames or, with a codec, one value. Waiting results are yielded
                between any two reads, and your loop may add tasks.
            return_exceptions: Whether to yield ``HandlerFailed`` as a task's result instead of raising it.

        Raises:
            HandlerFailed: A worker's handler raised an exception.
            PeerLost: ``tries`` workers were lost while handling the same task.
        """
        self._check_idle()
        source = _BlockingSource(tasks, self._driver)
        try:
            try:
                yield from self._results(source, _is_in_memory(tasks), return_exceptions)
            finally:
                self._end_results(source)
        except BaseException:
            self._end_results(source)  # Ctrl-C may have interrupted the first attempt.
            raise

    def _results(
        self, source: _BlockingSource, is_in_memory: bool, return_exceptions: bool
    ) -> Iterator[tuple[Task, Body]]:
        if not is_in_memory:
            source.start()
        for done in self._completions(source, is_in_memory=is_in_memory):
            if done.number in self._unfinished:
                yield self._finish(done, return_exceptions)

    def _end_results(self, source: _BlockingSource) -> None:
        try:
            self._abandon_unfinished()
        finally:
            source.close()

    def _completions(self, source: Iterator[Task], *, is_in_memory: bool) -> Iterator[TaskDone]:
        """Alternate between submitting tasks and yielding answers, until all are done or ``stop`` is called.

        A source that has ended is read again after each answer, because the user's loop may have added to it.
        """
        serve_at = time.monotonic() + READ_SLICE_S
        while True:
            if time.monotonic() >= serve_at and not self._driver.is_stopped:
                self._driver.wait_until(lambda: False, until=0.0)
                serve_at = time.monotonic() + READ_SLICE_S
            has_answer = not is_in_memory and self._driver.count_unread()
            if not has_answer and not self._driver.is_stopped:
                if self._submit_next(source):
                    continue
                if not self._unfinished:
                    return
            done = self._driver.next_stream_part()
            if done is None:
                self._driver.losses.add(STOPPED, len(self._unfinished))
                return
            yield done


@exported_from("zmesh.patterns")
class AsyncPipeline(_Pipeline[Value], AsyncHandle[TaskDone]):
    """``Pipeline`` for asyncio: ``async for task, answer in pipeline.results(tasks)``."""

    @overload
    def results(
        self, tasks: Iterable[Task] | AsyncIterable[Task], *, return_exceptions: Literal[False] = ...
    ) -> AsyncIterator[tuple[Task, Value]]: ...
    @overload
    def results(
        self, tasks: Iterable[Task] | AsyncIterable[Task], *, return_exceptions: bool
    ) -> AsyncIterator[tuple[Task, Value | PeerError]]: ...
    async def results(
        self, tasks: Iterable[Task] | AsyncIterable[Task], *, return_exceptions: bool = False
    ) -> AsyncIterator[tuple[Task, Body]]:
        """Yield ``(task, result)`` in order of completion. A slow source of tasks should be an async iterable.

        Raises ``PeerLost`` if ``tries`` workers were lost while handling the same task.

        A failed handler raises ``HandlerFailed``. With ``return_exceptions``, that error is the task's result instead.
        """
        # After a ``break`` out of an earlier ``results``, give the event loop a moment to close that generator.
        await yield_while_busy(self._is_busy)
        self._check_idle()
        if isinstance(tasks, AsyncIterable) and not isinstance(tasks, Iterable):
            completions = self._completions_of_async(tasks)
        else:
            completions = self._completions(_iterator_of(tasks), is_in_memory=_is_in_memory(tasks))
        try:
            async for done in completions:
                if done.number in self._unfinished:
                    yield self._finish(done, return_exceptions)
        finally:
            self._abandon_unfinished()
            await completions.aclose()

    async def _completions(self, source: Iterator[Task], *, is_in_memory: bool) -> AsyncGenerator[TaskDone]:
        """Alternate between submitting tasks and yielding answers, until all are done. See ``Pipeline``."""
        serve_at = time.monotonic() + READ_SLICE_S
        while True:
            if time.monotonic() >= serve_at:
                await self._driver.give_way()
                self._driver.receive_all()
                serve_at = time.monotonic() + READ_SLICE_S
            has_answer = not is_in_memory and self._driver.count_unread()
            if not has_answer:
                if self._submit_next(source):
                    continue
                if not self._unfinished:
                    return
            yield await self._driver.next()

    async def _completions_of_async(self, tasks: AsyncIterable[Task]) -> AsyncGenerator[TaskDone]:
        """Yield answers while another asyncio task submits ``tasks``. Raises any exception of the source."""
        has_room = asyncio.Event()
        feeder = asyncio.create_task(self._feed(tasks, has_room))
        feeder.add_done_callback(lambda _: self._wake_results())
        self._has_async_source = True
        try:
            while True:
                if feeder.done():
                    feeder.result()
                    if not self._unfinished:
                        return
                yield await self._driver.next()
                has_room.set()
        finally:
            self._has_async_source = False
            feeder.cancel()

    async def _feed(self, tasks: AsyncIterable[Task], has_room: asyncio.Event) -> None:
        async for task in tasks:
            self._submit(task)
            await self._driver.give_way()
            while len(self._unfinished) >= self._at_once:
                has_room.clear()
                await has_room.wait()

    def _wake_results(self) -> None:
        """Queue an item that belongs to no task."""
        if self._driver.is_open:
            self._driver.perform([DeliverItem(TaskDone(b"", []))])


class PipelineMachine(WorkerQueueMachine):
    """A Paranoid Pirate queue that takes its requests from the local program, instead of from a client socket."""

    def __init__(self, pulse: Pulse | None, limits: Limits) -> None:
        super().__init__(ParanoidPirateCodec(WorkerCommand.REPLY), pulse, limits)
        self._limit_bytes = math.inf
        self._number = 0
        # Tasks with lower numbers belong to an earlier call of ``results``, so their failures are not reported.
        self._first_wanted_number = 1

    def next_number(self) -> bytes:
        """Return a new task id. It serves as the return address, and its prefix asks the worker for error replies."""
        self._number += 1
        return ACCEPTS_ERRORS + self._number.to_bytes(8, "big")

    def add(self, now: float, number: bytes, frames: Frames) -> list[Effect[Any]]:
        # A pipeline has only one service, whose name is b"".
        return self.add_request(now, b"", [number], frames)

    def drop_waiting(self, now: float) -> list[Effect[Any]]:
        """Drop the queued tasks, whose results are no longer wanted. Running tasks continue."""
        self._first_wanted_number = self._number + 1
        self.forget_waiting(b"")
        return []

    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[Any]]:
        return self.receive_from_worker(now, frames[0], frames[1:])

    def backlog_bytes(self, socket: str) -> float:
        """Return infinity, so that no result is dropped. Memory stays bounded, at ``at_once`` unread results."""
        return math.inf

    def answer_client(self, service: ServiceQueue, request: QueuedRequest, message: WorkerMessage) -> Effect[Any]:
        return DeliverItem(TaskDone(request.address[0], list(message.body)))

    def give_up(self, service: ServiceQueue, request: QueuedRequest) -> list[Effect[Any]]:
        task_number = int.from_bytes(request.address[0].removeprefix(ACCEPTS_ERRORS), "big")
        if task_number < self._first_wanted_number:
            return []
        lost = f"{request.tries} workers were lost while processing the task {list(request.body)!r:.200}"
        advice = "the task may be crashing the workers, or need more than work_s: check it before you submit it again"
        return [ReportError(PeerLost(f"{lost}: {advice}"))]
