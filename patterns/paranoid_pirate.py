"""Paranoid Pirate: workers behind a queue, with heartbeats both ways (docs/patterns/paranoid-pirate.md).

The queue hands each request to the worker that has waited longest, and to another one if that worker is lost. Clients
are ``LazyPirateClient``s or plain REQ sockets. (rfc.zeromq.org/spec/6, 6/PPP.)

Majordomo differs only in its named services and its wire format. The worker and the queue in this module therefore
support services, and leave the wire format to a ``WorkerCodec``.
"""

from __future__ import annotations

import enum
import random
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Generic, NamedTuple

import zmq

from zmesh.base.backoff import Backoff
from zmesh.base.public import exported_from
from zmesh.errors import UsageError
from zmesh.patterns.machine.codec import Body, CodecChoice, Value, codec_of
from zmesh.patterns.machine.frames import MAX_FRAME_BYTES
from zmesh.patterns.machine.handlers import ErrorReply, RequestHandler, accepts_errors
from zmesh.patterns.machine.handles import AsyncHandle, BlockingService, Handle, NamedListener, PollableHandle
from zmesh.patterns.machine.mismatches import ClientProtocol, has_req_envelope, reject
from zmesh.patterns.machine.protocol import (
    DeliverItem,
    Effect,
    Frames,
    PatternMachine,
    Progress,
    ReopenSocket,
    SendMessage,
    StateTable,
)
from zmesh.patterns.machine.settings import Pulse, check_counts, check_times, setting
from zmesh.patterns.machine.sockets import Context, Options, SocketConfig

# These are socket names. The queue has the sockets CLIENTS and WORKERS, and a worker has the socket QUEUE.
CLIENTS: Final = "clients"
WORKERS: Final = "workers"
QUEUE: Final = "queue"

# Streamed replies have no flow control, so a worker and a broker each buffer this much of them.
MAX_UNSENT_PARTS_BYTES: Final = 256 * 1024 * 1024


# -- the queue, as its users see it ------------------------------------------------------------------------------------


@exported_from("zmesh.patterns")
@dataclass(frozen=True, slots=True)
class Limits:
    """The limits at which a queue drops a request, or considers a worker lost."""

    work_s: float = 30.0
    """A worker that sends no part of its reply for this many seconds is considered hung."""
    waiting_s: float = 30.0
    """A request is dropped after waiting this many seconds for a worker. The client is expected to retry."""
    waiting: int = 10_000
    """The maximum number of queued requests."""
    tries: int = 3
    """A request is dropped after this many workers were lost while handling it."""

    def __post_init__(self) -> None:
        check_times(work_s=self.work_s, waiting_s=self.waiting_s)
        check_counts(waiting=self.waiting, tries=self.tries)


@exported_from("zmesh.patterns")
class QueueStatistics(NamedTuple):
    """How many workers and requests a queue has now, and what it has counted since its start."""

    workers: int
    """The number of workers that are registered now."""
    waiting: int
    """The number of requests that are waiting for a worker now."""
    replies: int
    """The total number of replies that were forwarded to clients."""
    workers_lost: int
    """The total number of workers that timed out, disconnected or violated the protocol."""
    requests_dropped: int
    """The total number of requests that exceeded one of the ``Limits``, or lost their worker after a partial reply."""
    refused: int
    """The total number of messages that violated the protocol."""


class QueueMachine(PatternMachine[Any]):
    """The base of the state machines of the Paranoid Pirate queue, the Majordomo broker and the pipeline."""

    @abstractmethod
    def statistics(self) -> QueueStatistics: ...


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
            max_frame_bytes: The size limit of a frame.
            options: ZeroMQ socket options, such as CURVE keys.
            context: Your own ZeroMQ context. By default, this object creates one.
        """
        self._machine = ParanoidPirateMachine(ParanoidPirateCodec(WorkerCommand.REPLY), pulse, limits)
        configs = {
            name: SocketConfig(
                zmq.ROUTER,
                bind=[endpoint],
                options=options,
                max_frame_bytes=max_frame_bytes,
                has_workers=name == WORKERS,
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


# -- the worker, as its users see it -----------------------------------------------------------------------------------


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
        )
        self._drive(machine, {QUEUE: config}, context)

    def send_part(self, *frames: Any) -> None:
        """Send a partial reply from inside a request handler. The handler's return value is sent as the last part."""
        self._driver.act(self._machine.send_part, self._codec.encode(frames, copy=True))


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
        self._driver.act(self._machine.resume)
        for request in self._driver.items(for_s):
            with self._driver.handling(request):
                frames = handler.call(request)
            self._driver.act(self._machine.reply, frames)

    def close(self) -> None:
        """Tell the queue that this worker leaves, and close the connection."""
        self._driver.close(self._machine.leave)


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
            with self._driver.handling(request):
                frames = await handler.call_async(request)
            self._driver.act(self._machine.reply, frames)

    async def __aexit__(self, *error: object) -> None:
        self._driver.act(self._machine.leave)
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


# -- messages between queue and workers --------------------------------------------------------------------------------


class WorkerCommand(enum.Enum):
    """The commands between a queue and its workers, in Paranoid Pirate (6/PPP) and Majordomo (7/MDP and 18/MDP).

    A worker registers with READY. It answers a REQUEST with any number of PARTIAL messages, and then one REPLY.
    """

    READY = "ready"
    REQUEST = "request"
    PARTIAL = "partial"
    REPLY = "reply"
    HEARTBEAT = "heartbeat"
    DISCONNECT = "disconnect"


class WorkerMessage(NamedTuple):
    """A command with its arguments."""

    command: WorkerCommand
    # The return envelope, which routes the reply to its client.
    address: Sequence[bytes] = ()
    # The frames of the request or the reply. In READY, this is the service name.
    body: Sequence[bytes] = ()


# This return address belongs to no client. A worker can reply to this address to show that it is idle again. The real
# client then gets no answer.
NOBODY: Final = (b"zmesh-nobody",)


class WorkerCodec(ABC):
    """Converts between worker messages and frames, excluding a ROUTER's routing id."""

    pulse = Pulse()  # These are the protocol's default heartbeat settings.
    # If true, the protocol allows a worker to repeat READY on the same connection.
    may_register_again = False

    @abstractmethod
    def encode(self, message: WorkerMessage) -> list[bytes]:
        """Encode a message. Returns an empty list if the protocol lacks the command."""

    @abstractmethod
    def decode(self, frames: Frames) -> WorkerMessage | None:
        """Decode a message, or return None if the frames are invalid."""


class ParanoidPirateCodec(WorkerCodec):
    """The wire format of Paranoid Pirate (6/PPP).

    Requests and replies have the same format. ``incoming`` says how to decode them: as REQUEST in a worker, or as REPLY
    in a queue.
    """

    READY: Final = b"\x01"
    HEARTBEAT: Final = b"\x02"

    may_register_again = True

    def __init__(self, incoming: WorkerCommand) -> None:
        self._incoming = incoming

    def encode(self, message: WorkerMessage) -> list[bytes]:
        if message.command is WorkerCommand.READY:
            return [self.READY]
        if message.command is WorkerCommand.HEARTBEAT:
            return [self.HEARTBEAT]
        if message.command in (WorkerCommand.REQUEST, WorkerCommand.REPLY):
            return [*message.address, b"", *message.body] if message.address else list(message.body)
        return []

    def decode(self, frames: Frames) -> WorkerMessage | None:
        if len(frames) == 1:
            command = {self.READY: WorkerCommand.READY, self.HEARTBEAT: WorkerCommand.HEARTBEAT}.get(frames[0])
            return WorkerMessage(command) if command is not None else None
        if b"" not in frames[:-1]:
            # Without an empty delimiter frame, the message has no return address.
            return WorkerMessage(self._incoming, (), frames) if frames else None
        end = frames.index(b"")
        return WorkerMessage(self._incoming, frames[:end], frames[end + 1 :])


# -- the worker's machine ----------------------------------------------------------------------------------------------


class WorkerState(enum.Enum):
    IDLE = "idle"
    WORKING = "working"
    PAUSING = "pausing"  # The worker is backing off before it reconnects.
    ORPHANED = "orphaned"  # The queue disconnected the worker during a request.
    STOPPED = "stopped"  # The handler has failed, and ``serve`` has ended.


class WorkerEvent(enum.Enum):
    # Each value labels an arrow of the state diagram in the documentation, as "cause" or "cause / action".
    REQUEST = "request / deliver it"
    REPLY = "done / send the reply"
    LOST = "queue silent, or disconnects"
    DISMISSED = "queue disconnects"
    RETRY = "pause over / reopen, READY"
    LATE = "done / drop the reply, reopen, READY"
    FAILED = "handler fails / reopen"
    RESUME = "serves again / READY"


WORKER_STATES: Final = StateTable(
    WorkerState.IDLE,
    [
        (WorkerState.IDLE, WorkerEvent.REQUEST, WorkerState.WORKING),
        (WorkerState.WORKING, WorkerEvent.REPLY, WorkerState.IDLE),
        (WorkerState.IDLE, WorkerEvent.LOST, WorkerState.PAUSING),
        (WorkerState.WORKING, WorkerEvent.DISMISSED, WorkerState.ORPHANED),
        (WorkerState.PAUSING, WorkerEvent.RETRY, WorkerState.IDLE),
        (WorkerState.ORPHANED, WorkerEvent.LATE, WorkerState.IDLE),
        (WorkerState.WORKING, WorkerEvent.FAILED, WorkerState.STOPPED),
        (WorkerState.ORPHANED, WorkerEvent.FAILED, WorkerState.STOPPED),
        (WorkerState.STOPPED, WorkerEvent.RESUME, WorkerState.IDLE),
    ],
)

# A busy worker buffers at most this many requests.
MAX_BUFFERED_REQUESTS: Final = 100
WorkerEffects = list[Effect[list[bytes]]]


class WorkerMachine(PatternMachine[list[bytes]]):
    """A worker's state machine. It delivers one request at a time, and then waits for a call to ``reply``.

    An idle worker reconnects whenever the queue has been silent for ``silence_s``. If the queue disconnects the worker
    repeatedly, the worker backs off exponentially, from ``pause_s`` to ``longest_pause_s``.

    A busy worker has no heartbeat timeout, because the ZeroMQ Guide's queues send heartbeats only to idle workers.
    Those queues also assume that a worker is idle whenever it sends a heartbeat. A busy worker may therefore receive
    further requests, which it buffers.
    """

    def __init__(
        self,
        codec: WorkerCodec,
        rng: random.Random,
        *,
        service: bytes = b"",
        pulse: Pulse | None = None,
        pause_s: float = 1.0,
        longest_pause_s: float = 8.0,
    ) -> None:
        self.state = WORKER_STATES.first
        self.refused = 0
        self._codec = codec
        self._ready_message = WorkerMessage(WorkerCommand.READY, body=[service] if service else ())
        self._pulse = setting("pulse", pulse, codec.pulse)
        self._backoff = Backoff(pause_s, longest_pause_s)
        self._rng = rng
        self._reply_address: Frames = ()
        self._buffered_requests: deque[WorkerMessage] = deque()  # These requests arrived while the worker was busy.
        self._consecutive_disconnects = 0
        # The next message is a heartbeat or, in the state PAUSING, the READY on a new connection.
        self._next_send_at = 0.0
        self._queue_lost_at = 0.0  # The queue is considered dead if it stays silent until this time.

    def start(self, now: float) -> WorkerEffects:
        self.state = WorkerState.IDLE
        self._queue_lost_at = now + self._pulse.silence_s
        self._buffered_requests.clear()
        return self._send(now, self._ready_message)

    def receive(self, now: float, socket: str, frames: Frames) -> WorkerEffects:
        message = self._codec.decode(frames)
        if message is None:
            self.refused += 1
            return []
        if self.state not in (WorkerState.IDLE, WorkerState.WORKING):
            return []
        if message.command is WorkerCommand.DISCONNECT:
            return self._receive_disconnect(now)
        self._consecutive_disconnects = 0
        self._queue_lost_at = now + self._pulse.silence_s
        if message.command is WorkerCommand.HEARTBEAT:
            return []
        if message.command is not WorkerCommand.REQUEST or len(self._buffered_requests) >= MAX_BUFFERED_REQUESTS:
            self.refused += 1
            return []
        self._buffered_requests.append(message)
        return self._begin_next() if self.state is WorkerState.IDLE else []

    def progress(self, now: float, progress: Progress) -> None:
        """Postpone the heartbeat timeout while a large message is in transit.

        A large request delays the broker's heartbeats. A large reply can delay them too, because some brokers send no
        heartbeats to a busy worker.
        """
        self._queue_lost_at = now + self._pulse.silence_s

    def send_part(self, now: float, body: Frames) -> WorkerEffects:
        """Send a partial reply. Use ``reply`` for the last part."""
        self._check_working()
        message = WorkerMessage(WorkerCommand.PARTIAL, self._reply_address, body)
        if not self._codec.encode(message):
            raise UsageError(
                "this protocol does not support partial replies: use Majordomo with version=2 on both sides"
            )
        return self._send(now, message) if self.state is WorkerState.WORKING else []

    def reply(self, now: float, body: Frames) -> WorkerEffects:
        """Send the reply, or its last part. An error reply is sent only to a client that understands it."""
        self._check_working()
        if self.state is WorkerState.ORPHANED:
            return self._reconnect(now, WorkerEvent.LATE)
        self.state = WORKER_STATES.after(self.state, WorkerEvent.REPLY)
        self._queue_lost_at = now + self._pulse.silence_s
        if type(body) is ErrorReply and not accepts_errors(self._reply_address):
            message = self._give_back_message(body)
        else:
            message = WorkerMessage(WorkerCommand.REPLY, self._reply_address, body)
        return [*self._send(now, message), *self._begin_next()]

    def _give_back_message(self, error: Frames) -> WorkerMessage:
        """Return a message that makes the queue reassign the request, and that does not reach the client.

        DISCONNECT would do that too, but it crashes the ZeroMQ Guide's Python broker.
        """
        if self._codec.may_register_again:
            return self._ready_message
        return WorkerMessage(WorkerCommand.REPLY, NOBODY, error)

    def abandon(self, now: float, item: list[bytes]) -> WorkerEffects:
        """Disconnect after the handler has failed, so that the queue reassigns the request.

        The worker stays unregistered until ``resume`` is called.
        """
        if self.state not in (WorkerState.WORKING, WorkerState.ORPHANED):
            return []
        disconnect = self.leave(now)
        self.state = WORKER_STATES.after(self.state, WorkerEvent.FAILED)
        return [*disconnect, ReopenSocket(QUEUE, lingers=bool(disconnect))]

    def resume(self, now: float) -> WorkerEffects:
        """Register with the queue again, if ``abandon`` has disconnected this worker."""
        if self.state is not WorkerState.STOPPED:
            return []
        self.state = WORKER_STATES.after(self.state, WorkerEvent.RESUME)
        return self.start(now)

    def leave(self, now: float) -> WorkerEffects:
        """Send DISCONNECT to the queue, if the protocol has that command."""
        return self._send(now, WorkerMessage(WorkerCommand.DISCONNECT))

    def handle_timeout(self, now: float) -> WorkerEffects:
        if self.state in (WorkerState.ORPHANED, WorkerState.STOPPED):
            return []
        if self.state is WorkerState.PAUSING:
            return self._reconnect(now, WorkerEvent.RETRY) if now >= self._next_send_at else []
        if self.state is WorkerState.IDLE and now >= self._queue_lost_at:
            self.state = WORKER_STATES.after(self.state, WorkerEvent.LOST)
            disconnect = self.leave(now)
            return [*disconnect, *self._reconnect(now, WorkerEvent.RETRY, lingers=bool(disconnect))]
        return self._send(now, WorkerMessage(WorkerCommand.HEARTBEAT)) if now >= self._next_send_at else []

    def next_deadline(self) -> float | None:
        if self.state in (WorkerState.ORPHANED, WorkerState.STOPPED):
            return None
        return min(self._next_send_at, self._queue_lost_at) if self.state is WorkerState.IDLE else self._next_send_at

    def _begin_next(self) -> WorkerEffects:
        if not self._buffered_requests:
            return []
        request = self._buffered_requests.popleft()
        self.state = WORKER_STATES.after(self.state, WorkerEvent.REQUEST)
        self._reply_address = request.address
        return [DeliverItem(list(request.body))]

    def _receive_disconnect(self, now: float) -> WorkerEffects:
        self._consecutive_disconnects += 1
        if self.state is WorkerState.WORKING:
            self.state = WORKER_STATES.after(self.state, WorkerEvent.DISMISSED)
            return []
        self.state = WORKER_STATES.after(self.state, WorkerEvent.LOST)
        # After the first DISCONNECT, reconnect at once. Back off only if it is repeated.
        if self._consecutive_disconnects < 2:
            return self._reconnect(now, WorkerEvent.RETRY)
        self._next_send_at = now + self._backoff.pause_s(self._consecutive_disconnects - 1, self._rng)
        return []

    def _reconnect(self, now: float, event: WorkerEvent, *, lingers: bool = False) -> WorkerEffects:
        self.state = WORKER_STATES.after(self.state, event)
        return [ReopenSocket(QUEUE, lingers), *self.start(now)]

    def _send(self, now: float, message: WorkerMessage) -> WorkerEffects:
        self._next_send_at = now + self._pulse.heartbeat_s
        frames = self._codec.encode(message)
        return [SendMessage(QUEUE, frames)] if frames else []

    def _check_working(self) -> None:
        if self.state not in (WorkerState.WORKING, WorkerState.ORPHANED):
            raise UsageError("there is no request to reply to: receive one first")


# -- the queue's machine -----------------------------------------------------------------------------------------------


class RegisteredWorkerState(enum.Enum):
    """The state of a worker, as tracked by the queue."""

    IDLE = "idle"
    BUSY = "busy"
    GONE = "gone"


class RegisteredWorkerEvent(enum.Enum):
    REQUEST = "request sent"
    REPLY = "reply"
    READY = "READY again"
    LOST = "silent, hung or disconnected"


REGISTERED_WORKER_STATES: Final = StateTable(
    RegisteredWorkerState.IDLE,
    [
        (RegisteredWorkerState.IDLE, RegisteredWorkerEvent.REQUEST, RegisteredWorkerState.BUSY),
        (RegisteredWorkerState.BUSY, RegisteredWorkerEvent.REPLY, RegisteredWorkerState.IDLE),
        (RegisteredWorkerState.IDLE, RegisteredWorkerEvent.READY, RegisteredWorkerState.IDLE),
        (RegisteredWorkerState.BUSY, RegisteredWorkerEvent.READY, RegisteredWorkerState.IDLE),
        (RegisteredWorkerState.IDLE, RegisteredWorkerEvent.LOST, RegisteredWorkerState.GONE),
        (RegisteredWorkerState.BUSY, RegisteredWorkerEvent.LOST, RegisteredWorkerState.GONE),
    ],
)


class RegisteredWorker:
    """The queue's record of a worker. It has a ``request`` exactly while it is BUSY.

    The queue removes the worker at ``lost_at``. An idle worker has ``silence_s`` for its next heartbeat. A busy one has
    ``work_s`` for the next part of its reply, and must meet both limits if it ``sends_heartbeats_at_work``.
    """

    __slots__ = (
        "lost_at",
        "reply_by",
        "request",
        "request_sent_at",
        "routing_id",
        "sends_heartbeats_at_work",
        "service",
        "state",
    )

    def __init__(self, routing_id: bytes, service: ServiceQueue) -> None:
        self.routing_id = routing_id
        self.service = service
        self.state = REGISTERED_WORKER_STATES.first
        self.request: QueuedRequest | None = None
        self.request_sent_at = 0.0
        self.lost_at = 0.0
        # The next part of the reply must arrive by this time, even if the worker sends heartbeats.
        self.reply_by = 0.0
        # This becomes true once the worker has sent a heartbeat while handling a request. Many workers cannot do that,
        # so until then, missing heartbeats during a request do not count as a failure.
        self.sends_heartbeats_at_work = False


class QueuedRequest:
    """A client's request. ``address`` is the return envelope: the routing id and the frames before the delimiter."""

    __slots__ = ("address", "body", "expires_at", "is_partly_answered", "tries")

    def __init__(self, address: Frames, body: Frames, expires_at: float) -> None:
        self.address = address
        self.body = body
        self.expires_at = expires_at
        self.tries = 0
        self.is_partly_answered = False


class ServiceQueue:
    """The workers and the waiting requests of one service. Paranoid Pirate has a single, unnamed service."""

    __slots__ = ("idle", "name", "waiting", "workers")

    def __init__(self, name: bytes) -> None:
        self.name = name
        self.waiting: deque[QueuedRequest] = deque()
        self.idle: dict[bytes, RegisteredWorker] = {}  # The longest-idle worker comes first.
        self.workers = 0

    def next_worker(self) -> RegisteredWorker:
        return self.idle.pop(next(iter(self.idle)))

    def drop_expired(self, now: float) -> int:
        """Drop the requests that have waited too long, and return their number."""
        count = 0
        while self.waiting and self.waiting[0].expires_at <= now:
            self.waiting.popleft()
            count += 1
        return count


class WorkerQueueMachine(QueueMachine):
    """Dispatches requests to workers, and reassigns those of lost workers. Subclasses implement the client side.

    Clients are never told that a request was dropped: they retry after a timeout. Dropped requests are counted.
    """

    def __init__(self, codec: WorkerCodec, pulse: Pulse | None = None, limits: Limits | None = None) -> None:
        self.refused = 0
        self._codec = codec
        self._pulse = setting("pulse", pulse, codec.pulse)
        self._limits = setting("limits", limits, Limits())
        self._services: dict[bytes, ServiceQueue] = {}
        # The keys are the workers' routing ids.
        self._workers: dict[bytes, RegisteredWorker] = {}
        self._heartbeat_at: float | None = None
        # ``QueueStatistics`` describes these counters, which cover all services.
        self._waiting_count = 0
        self._reply_count = 0
        self._workers_lost = 0
        self._requests_dropped = 0
        self._heartbeat = codec.encode(WorkerMessage(WorkerCommand.HEARTBEAT))

    # -- for subclasses ------------------------------------------------------------------------------------------------

    @abstractmethod
    def answer_client(self, service: ServiceQueue, request: QueuedRequest, message: WorkerMessage) -> Effect[None]:
        """Send the client a worker's ``REPLY`` or ``PARTIAL``."""

    def accepts_service(self, name: bytes) -> bool:
        """Whether workers may offer a service of this name."""
        return True

    def give_up(self, request: QueuedRequest) -> list[Effect[None]]:
        """Drop a request that cannot be retried, because it has used up its attempts or was partly answered."""
        self._requests_dropped += 1
        return []

    def forget_waiting(self, service: bytes) -> None:
        """Drop the requests that wait for a worker."""
        waiting = self._service(service).waiting
        self._waiting_count -= len(waiting)
        waiting.clear()

    def has_workers(self, service: bytes) -> bool:
        return service in self._services and self._services[service].workers > 0

    def statistics(self) -> QueueStatistics:
        return QueueStatistics(
            len(self._workers),
            self._waiting_count,
            self._reply_count,
            self._workers_lost,
            self._requests_dropped,
            self.refused,
        )

    # -- dispatching requests ------------------------------------------------------------------------------------------

    def add_request(self, now: float, service_name: bytes, address: Frames, body: Frames) -> list[Effect[None]]:
        if self._waiting_count >= self._limits.waiting:
            self._requests_dropped += 1
            return []
        service = self._service(service_name)
        service.waiting.append(QueuedRequest(address, body, now + self._limits.waiting_s))
        self._waiting_count += 1
        return self._dispatch(now, service)

    def _service(self, name: bytes) -> ServiceQueue:
        service = self._services.get(name)
        if service is None:
            service = self._services[name] = ServiceQueue(name)
        return service

    def _dispatch(self, now: float, service: ServiceQueue) -> list[Effect[None]]:
        """Give waiting requests to idle workers."""
        effects: list[Effect[None]] = []
        while service.waiting and service.idle:
            request = service.waiting.popleft()
            self._waiting_count -= 1
            if request.expires_at > now:
                effects.append(self._assign(now, service.next_worker(), request))
            else:
                self._requests_dropped += 1
        return effects

    def _assign(self, now: float, worker: RegisteredWorker, request: QueuedRequest) -> Effect[None]:
        worker.state = REGISTERED_WORKER_STATES.after(worker.state, RegisteredWorkerEvent.REQUEST)
        worker.request = request
        worker.request_sent_at = now
        worker.reply_by = now + self._limits.work_s
        self._set_busy_deadline(now, worker)
        request.tries += 1
        message = WorkerMessage(WorkerCommand.REQUEST, request.address, request.body)
        return SendMessage(WORKERS, [worker.routing_id, *self._codec.encode(message)])

    def make_idle(self, now: float, worker: RegisteredWorker) -> list[Effect[None]]:
        worker.lost_at = now + self._pulse.silence_s
        worker.service.idle[worker.routing_id] = worker
        return self._dispatch(now, worker.service)

    # -- messages from workers -----------------------------------------------------------------------------------------

    def receive_from_worker(self, now: float, routing_id: bytes, frames: Frames) -> list[Effect[None]]:
        message = self._codec.decode(frames)
        worker = self._workers.get(routing_id)
        if message is None:
            self.refused += 1
            return self._remove(now, worker) if worker is not None else []
        if message.command is WorkerCommand.READY:
            if worker is not None:
                return self._register_again(now, worker)
            service_name = bytes(message.body[0]) if message.body else b""
            return self._register(now, routing_id, service_name)
        if message.command is WorkerCommand.DISCONNECT:
            return self._remove(now, worker) if worker is not None else []
        if worker is None:
            return self._reject_worker(routing_id)
        return self.receive_from_registered(now, worker, message)

    def _register(self, now: float, routing_id: bytes, service: bytes) -> list[Effect[None]]:
        if not self.accepts_service(service):
            return self._reject_worker(routing_id)
        worker = self._workers[routing_id] = RegisteredWorker(routing_id, self._service(service))
        worker.service.workers += 1
        return self.make_idle(now, worker)

    def _register_again(self, now: float, worker: RegisteredWorker) -> list[Effect[None]]:
        if self._codec.may_register_again:
            return self._take_request_back(now, worker)
        return self._expel(now, worker)

    def receive_from_registered(
        self, now: float, worker: RegisteredWorker, message: WorkerMessage
    ) -> list[Effect[None]]:
        if message.command is WorkerCommand.HEARTBEAT:
            self._receive_heartbeat(now, worker)
            return []
        request = worker.request
        if request is None:
            return self._expel(now, worker)
        if tuple(message.address) != tuple(request.address):
            is_given_back = tuple(message.address) == NOBODY
            return self._take_request_back(now, worker) if is_given_back else self._expel(now, worker)
        if message.command is WorkerCommand.PARTIAL:
            request.is_partly_answered = True
            worker.reply_by = now + self._limits.work_s
            self._set_busy_deadline(now, worker)
            return [self.answer_client(worker.service, request, message)]
        worker.state = REGISTERED_WORKER_STATES.after(worker.state, RegisteredWorkerEvent.REPLY)
        worker.request = None
        self._reply_count += 1
        return [self.answer_client(worker.service, request, message), *self.make_idle(now, worker)]

    def _take_request_back(self, now: float, worker: RegisteredWorker) -> list[Effect[None]]:
        """Handle a worker that is idle again without having answered, as after a failure of its handler."""
        worker.state = REGISTERED_WORKER_STATES.after(worker.state, RegisteredWorkerEvent.READY)
        return [*self._retry_request(now, worker), *self.make_idle(now, worker)]

    def _receive_heartbeat(self, now: float, worker: RegisteredWorker) -> None:
        if worker.state is RegisteredWorkerState.IDLE:
            worker.lost_at = now + self._pulse.silence_s
            return
        # Record that this worker can send heartbeats while it is busy. Heartbeats that arrive soon after the request
        # prove nothing: on a slow link, the worker may have sent them before it got the request.
        if now >= worker.request_sent_at + self._pulse.silence_s:
            worker.sends_heartbeats_at_work = True
        self._set_busy_deadline(now, worker)

    # -- heartbeats and deadlines --------------------------------------------------------------------------------------

    def start(self, now: float) -> list[Effect[None]]:
        self._heartbeat_at = now + self._pulse.heartbeat_s
        return []

    def next_deadline(self) -> float | None:
        return self._heartbeat_at

    def handle_timeout(self, now: float) -> list[Effect[None]]:
        """Send heartbeats to all workers, and drop silent workers and expired requests."""
        if self._heartbeat_at is None or now < self._heartbeat_at:
            return []
        effects: list[Effect[None]] = []
        for worker in list(self._workers.values()):
            if worker.lost_at <= now:
                effects += [*self._remove(now, worker), *self._send_disconnect(worker.routing_id)]
            else:
                effects.append(SendMessage(WORKERS, [worker.routing_id, *self._heartbeat]))
        for service in list(self._services.values()):
            expired = service.drop_expired(now)
            self._requests_dropped += expired
            self._waiting_count -= expired
            if not service.workers and not service.waiting:
                del self._services[service.name]
        self._heartbeat_at = now + self._pulse.heartbeat_s
        return effects

    def metered_peers(self, socket: str) -> dict[bytes, bool] | None:
        """Tell the driver for which workers to call ``progress``: the busy ones, which map to True."""
        if socket != WORKERS:
            return None
        return {routing_id: worker.request is not None for routing_id, worker in self._workers.items()}

    def progress(self, now: float, progress: Progress) -> None:
        """Extend a worker's deadline while its request or its reply is in transit."""
        worker = self._workers.get(progress.peer)
        if worker is None or worker.request is None:
            return
        if progress.sent_bytes:
            worker.request_sent_at = now
        worker.reply_by = now + self._limits.work_s
        self._set_busy_deadline(now, worker)

    def _set_busy_deadline(self, now: float, worker: RegisteredWorker) -> None:
        """Set the deadline after which a busy worker is considered lost."""
        if worker.sends_heartbeats_at_work:
            worker.lost_at = min(now + self._pulse.silence_s, worker.reply_by)
        else:
            worker.lost_at = worker.reply_by

    # -- lost workers --------------------------------------------------------------------------------------------------

    def unsent(self, now: float, socket: str, frames: Frames) -> list[Effect[None]]:
        """Remove a worker that has become unreachable. An unreachable client needs no cleanup."""
        worker = self._workers.get(frames[0]) if socket == WORKERS else None
        if worker is None:
            return []
        if worker.request is not None and frames[1:] != self._heartbeat:
            # The request never reached the worker, so do not count this attempt.
            worker.request.tries -= 1
        return self._remove(now, worker)

    def _remove(self, now: float, worker: RegisteredWorker) -> list[Effect[None]]:
        worker.state = REGISTERED_WORKER_STATES.after(worker.state, RegisteredWorkerEvent.LOST)
        self._workers_lost += 1
        del self._workers[worker.routing_id]
        worker.service.idle.pop(worker.routing_id, None)
        worker.service.workers -= 1
        return self._retry_request(now, worker)

    def _retry_request(self, now: float, worker: RegisteredWorker) -> list[Effect[None]]:
        """Put this worker's request back at the front of the queue."""
        request = worker.request
        worker.request = None
        if request is None:
            return []
        if request.tries >= self._limits.tries or request.is_partly_answered:
            return self.give_up(request)
        request.expires_at = now + self._limits.waiting_s
        worker.service.waiting.appendleft(request)
        self._waiting_count += 1
        return self._dispatch(now, worker.service)

    def _expel(self, now: float, worker: RegisteredWorker) -> list[Effect[None]]:
        """Remove and disconnect a registered worker that has violated the protocol."""
        return [*self._remove(now, worker), *self._reject_worker(worker.routing_id)]

    def _reject_worker(self, routing_id: bytes) -> list[Effect[None]]:
        """Count a protocol violation, and disconnect the worker."""
        self.refused += 1
        return self._send_disconnect(routing_id)

    def _send_disconnect(self, routing_id: bytes) -> list[Effect[None]]:
        """Send DISCONNECT to make the worker register again. Does nothing if the protocol lacks that command."""
        frames = self._codec.encode(WorkerMessage(WorkerCommand.DISCONNECT))
        return [SendMessage(WORKERS, [routing_id, *frames])] if frames else []


class ParanoidPirateMachine(WorkerQueueMachine):
    """The state machine of the Paranoid Pirate queue (6/PPP). Clients use the message format of a REQ socket."""

    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[None]]:
        if socket != CLIENTS:
            return self.receive_from_worker(now, frames[0], frames[1:])
        if not has_req_envelope(frames):
            self.refused += 1
            return [*reject(CLIENTS, frames, "ParanoidPirateQueue", ClientProtocol.LAZY_PIRATE)]
        end = frames.index(b"", 1)
        return self.add_request(now, b"", frames[:end], frames[end + 1 :])

    def answer_client(self, service: ServiceQueue, request: QueuedRequest, message: WorkerMessage) -> Effect[None]:
        return SendMessage(CLIENTS, [*request.address, b"", *message.body])
