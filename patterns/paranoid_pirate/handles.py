"""The public queues and workers of Paranoid Pirate, and the base classes that they share with Majordomo."""

from __future__ import annotations

import random
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Generic

import zmq

from zmesh.base.public import exported_from
from zmesh.errors import UsageError
from zmesh.patterns.machine.codec import Body, CodecChoice, Value, codec_of
from zmesh.patterns.machine.frames import MAX_FRAME_BYTES
from zmesh.patterns.machine.handlers import RequestHandler
from zmesh.patterns.machine.handles import AsyncHandle, BlockingService, Handle, NamedListener, PollableHandle
from zmesh.patterns.machine.overload import OverloadOptions
from zmesh.patterns.machine.settings import Pulse
from zmesh.patterns.machine.sockets import SNDHWM_OPTION, Context, Options, SocketConfig
from zmesh.patterns.paranoid_pirate.messages import (
    ACCEPTS_LEAVE,
    CLIENTS,
    QUEUE,
    WORKERS,
    ParanoidPirateCodec,
    WorkerCommand,
)
from zmesh.patterns.paranoid_pirate.queue_machine import Limits, ParanoidPirateMachine, QueueMachine, QueueStatistics
from zmesh.patterns.paranoid_pirate.worker_machine import WorkerEffects, WorkerMachine

# Streamed replies have no flow control, so a worker and a broker each buffer this much of them.
MAX_UNSENT_PARTS_BYTES: Final = 256 * 1024 * 1024


# -- the queue ---------------------------------------------------------------------------------------------------------


class QueueHandle(NamedListener):
    """The base of the public queue and broker classes."""

    _machine: QueueMachine

    def endpoint(self, name: str = WORKERS, *, host: str | None = None) -> str:
        """Return a socket's address, with its actual port. A queue's sockets are "clients" and "workers"."""
        return super().endpoint(name, host=host)

    def statistics(self) -> QueueStatistics:
        """Return the current numbers of workers and queued requests, and the totals since the queue started."""
        return self._machine.statistics()


class _ParanoidPirateQueue(QueueHandle):
    def __init__(
        self,
        clients: str,
        workers: str,
        *,
        pulse: Pulse | None = None,
        limits: Limits | None = None,
        fair_queuing: bool = True,
        skip_disconnected: bool | None = None,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        context: Context | None = None,
    ) -> None:
        """Create a queue.

        Args:
            clients: The address at which to listen for clients.
            workers: The address at which to listen for workers.
            pulse: The heartbeat interval and timeout.
            limits: When to drop a request, or to consider a busy worker lost.
            fair_queuing: Whether the clients take turns. Otherwise, requests are served in order of arrival.
            skip_disconnected: Whether to skip a disconnected client's queued requests. By default, only zmesh's own.
            max_frame_bytes: The size limit of a frame.
            options: ZeroMQ socket options, such as CURVE keys.
            context: Your own ZeroMQ context. By default, this object creates one.
        """
        overload = OverloadOptions(fair_queuing, skip_disconnected, options)
        self._machine = ParanoidPirateMachine(ParanoidPirateCodec(WorkerCommand.REPLY), pulse, limits, overload)
        configs = {
            name: SocketConfig(
                zmq.ROUTER,
                bind=[endpoint],
                options=options,
                max_frame_bytes=max_frame_bytes,
                has_workers=name == WORKERS,
                routing_id_prefix=ACCEPTS_LEAVE if name == WORKERS else b"",
                reports_departures=overload.needs_departures and name == CLIENTS,
                queue_option=SNDHWM_OPTION if name == CLIENTS else "",
            )
            for name, endpoint in ((CLIENTS, clients), (WORKERS, workers))
        }
        self._drive(self._machine, configs, context)


@exported_from("zmesh.patterns")
class ParanoidPirateQueue(_ParanoidPirateQueue, BlockingService[None]):
    """A load-balancing broker that reassigns the requests of lost workers. Call ``run`` to serve."""


@exported_from("zmesh.patterns")
class AsyncParanoidPirateQueue(_ParanoidPirateQueue, AsyncHandle[None]):
    """``ParanoidPirateQueue`` for asyncio: it serves for as long as its ``async with`` block lasts."""


# -- the worker --------------------------------------------------------------------------------------------------------


class WorkerHandle(Handle[list[bytes]], Generic[Value]):
    """The base of the public worker classes of Paranoid Pirate and Majordomo."""

    def __init__(
        self,
        machine: WorkerMachine,
        endpoint: str,
        codec: CodecChoice[Value],
        max_frame_bytes: int,
        options: Options | None,
        context: Context | None,
    ) -> None:
        self._machine = machine
        self._codec = codec_of(codec, max_frame_bytes)
        config = SocketConfig(
            zmq.DEALER,
            [endpoint],
            options=options,
            max_frame_bytes=max_frame_bytes,
            zero_copy_receive=self._codec.encodes_values,
            send_buffer_bytes=MAX_UNSENT_PARTS_BYTES,
            sends_replies=True,
            reads_peer_id=True,
        )
        self._drive(machine, {QUEUE: config}, context)

    def send_part(self, *frames: Any) -> None:
        """Send a partial reply from inside a request handler. The handler's return value is sent as the last part."""
        self._driver.act(self._machine.send_part, self._codec.encode(frames, copy=True))

    def _retire(self, now: float) -> WorkerEffects:
        self._driver.report_health()
        return self._machine.retire(now)

    def _leave(self, now: float) -> WorkerEffects:
        self._driver.report_health()
        return self._machine.leave(now)


class BlockingWorkerHandle(WorkerHandle[Value], PollableHandle[list[bytes]]):
    """A blocking worker. It sends no heartbeats while it is busy, so only ``Limits.work_s`` detects a hang."""

    def serve(self, handle: Callable[[Value], Body], *, raise_errors: bool = False, for_s: float | None = None) -> None:
        """Handle requests one at a time, until ``stop`` is called.

        Args:
            handle: Takes the request's frames (or value, with a codec), and returns the reply.
            raise_errors: Propagate the handler's exceptions, so that the queue reassigns the request. You may call
                ``serve`` again afterwards. By default, exceptions are logged and sent as ``HandlerFailed``.
            for_s: Return after this many seconds. With 0, handle at most one request, without waiting.
        """
        handler = RequestHandler(handle, self._codec, raise_errors)
        if not self._driver.is_stopped:
            self._driver.act(self._machine.resume)
        try:
            for request in self._driver.items(for_s):
                self._machine.has_handler_begun = True
                with self._driver.handling(request):
                    frames = handler.call(request)
                self._driver.act(self._machine.reply, frames)
        except BaseException:
            # Ctrl-C can also come just before or after the handler. The queue must then reassign the request too.
            self._driver.discard_arrived()
            self._driver.abandon([])
            raise
        if self._driver.is_stopped:
            # A stopped worker never serves again, and its program may take long to close it.
            with suppress(UsageError):  # Another thread has closed the worker already.
                self._driver.act(self._retire)

    def close(self) -> None:
        """Tell the queue that this worker leaves, and close the connection."""
        self._driver.close(self._leave)


class AsyncWorkerHandle(WorkerHandle[Value], AsyncHandle[list[bytes]]):
    """An asyncio worker. It keeps sending heartbeats during a request, unless the handler blocks the event loop."""

    async def serve(self, handle: Callable[[Value], Body], *, raise_errors: bool = False) -> None:
        """Reply to each request with ``handle(request)``, until cancelled. ``handle`` may be a coroutine function.

        By default, the handler's exceptions are logged and sent to the client as ``HandlerFailed``. With
        ``raise_errors``, this method raises them instead.
        """
        handler = RequestHandler(handle, self._codec, raise_errors)
        self._driver.act(self._machine.resume)
        while True:
            request = await self._driver.next()
            self._machine.has_handler_begun = True
            with self._driver.handling(request):
                frames = await handler.call_async(request)
            self._driver.act(self._machine.reply, frames)

    async def __aexit__(self, *error: object) -> None:
        if self._driver.is_open:
            self._driver.act(self._leave)
        await super().__aexit__(*error)


class _ParanoidPirateWorker(WorkerHandle[Value]):
    def __init__(
        self,
        endpoint: str,
        *,
        pulse: Pulse | None = None,
        codec: CodecChoice[Value] = None,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        context: Context | None = None,
    ) -> None:
        """Create a worker.

        Args:
            endpoint: The queue's ``workers`` address, or the address of a pipeline.
            pulse: The heartbeat interval and timeout.
            codec: How to encode values: ``"json"``, ``"msgpack"``, a type or ``Json(type)``. Omit it for raw frames.
            max_frame_bytes: The size limit of a frame.
            options: ZeroMQ socket options, such as CURVE keys.
            context: Your own ZeroMQ context. By default, this object creates one.
        """
        machine = WorkerMachine(ParanoidPirateCodec(WorkerCommand.REQUEST), random.Random(), pulse=pulse)
        super().__init__(machine, endpoint, codec, max_frame_bytes, options, context)


@exported_from("zmesh.patterns")
class ParanoidPirateWorker(_ParanoidPirateWorker[Value], BlockingWorkerHandle[Value]):
    """Handles requests from the ``ParanoidPirateQueue`` or ``Pipeline`` at ``endpoint``.

    Example::

        with ParanoidPirateWorker("tcp://127.0.0.1:5556") as worker:
            worker.serve(lambda frames: frames[0].upper())
    """


@exported_from("zmesh.patterns")
class AsyncParanoidPirateWorker(_ParanoidPirateWorker[Value], AsyncWorkerHandle[Value]):
    """``ParanoidPirateWorker`` for asyncio: ``await worker.serve(handle)``, with a coroutine function."""
