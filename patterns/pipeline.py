"""Pipeline: distributes tasks to workers, and collects the results (docs/patterns/pipeline.md).

Each worker is a ``ParanoidPirateWorker``, and gets one task at a time. The same program sends the tasks and receives
the results, so it can reassign the task of a lost worker.

See P. Hintjens, The ZeroMQ Guide, chapter 1, "Divide and Conquer".
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Iterable, Iterator
from itertools import islice
from typing import Any, Final, Generic, Literal, NamedTuple, overload

import zmq

from zmesh.base.public import exported_from
from zmesh.errors import PeerError, PeerLost, UsageError
from zmesh.patterns.machine.asynchronous import yield_while_busy
from zmesh.patterns.machine.codec import Body, CodecChoice, FrameCodec, Value, codec_of
from zmesh.patterns.machine.frames import MAX_FRAME_BYTES
from zmesh.patterns.machine.handlers import ACCEPTS_ERRORS, error_in
from zmesh.patterns.machine.handles import AsyncHandle, Listener, StoppableHandle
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

AT_ONCE: Final = 1000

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
        work_s: float = 30.0,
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
            work_s: The time limit of a task, after which its worker counts as lost and the task is reassigned.
            tries: The maximum number of workers that one task is assigned to.
            pulse: The heartbeat interval and timeout.
            codec: How to encode values: ``"json"``, ``"msgpack"``, a type or ``Json(type)``. Omit it for raw frames.
            max_frame_bytes: The size limit of a frame.
            options: ZeroMQ socket options, such as CURVE keys.
            context: Your own ZeroMQ context. By default, this object creates one.
        """
        check_counts(at_once=at_once)
        self._at_once = at_once
        self._machine = PipelineMachine(pulse, Limits(work_s=work_s, waiting_s=math.inf, waiting=at_once, tries=tries))
        self._codec: FrameCodec[Value] = codec_of(codec, max_frame_bytes)
        # These are the tasks of the current ``results`` call, by number. Late answers to earlier calls are ignored.
        self._unfinished: dict[bytes, Task] = {}
        config = SocketConfig(
            zmq.ROUTER,
            bind=endpoint,
            options=options,
            max_frame_bytes=max_frame_bytes,
            zero_copy_receive=self._codec.encodes_values,
            has_workers=True,
        )
        self._drive(self._machine, {WORKERS: config}, context)

    def _check_idle(self) -> None:
        if self._unfinished:
            raise UsageError("this pipeline still has tasks: collect all results first, or use several pipelines")

    def _submit_more(self, source: Iterator[Task]) -> bool:
        """Submit tasks from ``source``, up to the ``at_once`` limit. Returns whether any task is unfinished."""
        for task in islice(source, self._at_once - len(self._unfinished)):
            frames = self._codec.encode_body(task)
            number = self._machine.next_number()
            self._unfinished[number] = task
            self._driver.act(self._machine.add, number, frames)
        return bool(self._unfinished)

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
        if self._driver.is_open:
            self._driver.act(self._machine.drop_waiting)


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
            tasks: Each task is one frame, a list of frames or, with a codec, one value.
            return_exceptions: Whether to yield ``HandlerFailed`` as a task's result instead of raising it.

        Raises:
            HandlerFailed: A worker's handler raised an exception.
            PeerLost: ``tries`` workers were lost while handling the same task.
        """
        self._check_idle()
        source = iter(tasks)
        try:
            while self._submit_more(source):
                done = self._driver.next_stream_part()
                if done is None:
                    break
                if done.number in self._unfinished:
                    yield self._finish(done, return_exceptions)
        finally:
            self._abandon_unfinished()


@exported_from("zmesh.patterns")
class AsyncPipeline(_Pipeline[Value], AsyncHandle[TaskDone]):
    """``Pipeline`` for asyncio: ``async for task, answer in pipeline.results(tasks)``."""

    @overload
    def results(
        self, tasks: Iterable[Task], *, return_exceptions: Literal[False] = ...
    ) -> AsyncIterator[tuple[Task, Value]]: ...
    @overload
    def results(
        self, tasks: Iterable[Task], *, return_exceptions: bool
    ) -> AsyncIterator[tuple[Task, Value | PeerError]]: ...
    async def results(
        self, tasks: Iterable[Task], *, return_exceptions: bool = False
    ) -> AsyncIterator[tuple[Task, Body]]:
        """Yield ``(task, result)`` in order of completion.

        Raises ``PeerLost`` if ``tries`` workers were lost while handling the same task.

        A failed handler raises ``HandlerFailed``. With ``return_exceptions``, that error is the task's result instead.
        """
        # After a ``break`` out of an earlier ``results``, give the event loop a moment to close that generator.
        await yield_while_busy(lambda: bool(self._unfinished))
        self._check_idle()
        source = iter(tasks)
        try:
            while self._submit_more(source):
                done = await self._driver.next()
                if done.number in self._unfinished:
                    yield self._finish(done, return_exceptions)
        finally:
            self._abandon_unfinished()


class PipelineMachine(WorkerQueueMachine):
    """A Paranoid Pirate queue that takes its requests from the local program, instead of from a client socket."""

    def __init__(self, pulse: Pulse | None, limits: Limits) -> None:
        super().__init__(ParanoidPirateCodec(WorkerCommand.REPLY), pulse, limits)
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
        """Return infinity, so that no result is dropped. Memory stays bounded, at one unread result per worker."""
        return math.inf

    def answer_client(self, service: ServiceQueue, request: QueuedRequest, message: WorkerMessage) -> Effect[Any]:
        return DeliverItem(TaskDone(request.address[0], list(message.body)))

    def give_up(self, service: ServiceQueue, request: QueuedRequest) -> list[Effect[Any]]:
        task_number = int.from_bytes(request.address[0].removeprefix(ACCEPTS_ERRORS), "big")
        if task_number < self._first_wanted_number:
            return []
        lost = f"{request.tries} workers were lost while processing the task {list(request.body)!r:.200}"
        advice = "the task may be crashing the workers: check it before you submit it again"
        return [ReportError(PeerLost(f"{lost}: {advice}"))]
