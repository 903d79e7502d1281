"""Majordomo: services behind a broker (docs/patterns/majordomo.md).

Workers register under a service name, and the broker routes each request to a worker of the named service. The broker
supports protocol version 1 (rfc.zeromq.org/spec/7, 7/MDP) and version 2 (18/MDP), which adds streamed replies. It also
answers service discovery requests (8/MMI).

The worker and the broker reuse the state machines of ``paranoid_pirate``. Each public class has a *driver*, which
connects its state machine to the sockets.
"""

from __future__ import annotations

import asyncio
import math
import os
import random
from collections.abc import AsyncGenerator, Callable, Generator, Mapping, Sequence
from dataclasses import replace
from itertools import takewhile
from typing import Any, Final, Generic

import zmq

from zmesh.base.process.locks import call_locked
from zmesh.base.public import exported_from
from zmesh.errors import ConfigurationError, HandlerFailed, UsageError
from zmesh.patterns.lazy_pirate import (
    ONE_AT_A_TIME,
    SERVER,
    LazyPirateMachine,
    LazyPirateState,
    client_socket,
    outcome_of,
)
from zmesh.patterns.machine.asynchronous import yield_while_busy
from zmesh.patterns.machine.attempts import TRIES
from zmesh.patterns.machine.codec import CodecChoice, FrameCodec, Value, codec_of
from zmesh.patterns.machine.frames import MAX_FRAME_BYTES
from zmesh.patterns.machine.handlers import OWN_STREAMING_CLIENT, ErrorReply
from zmesh.patterns.machine.handles import AsyncHandle, BlockingHandle, BlockingService, Handle
from zmesh.patterns.machine.loss_reporter import LossReporter
from zmesh.patterns.machine.mismatches import WRONG_PATTERN, ClientProtocol, reject
from zmesh.patterns.machine.overload import OverloadOptions
from zmesh.patterns.machine.protocol import (
    NO_CALL_ID,
    DeliverItem,
    Effect,
    Frames,
    Interruption,
    Progress,
    ReportError,
    SendMessage,
    Unread,
)
from zmesh.patterns.machine.settings import Pulse, text_of
from zmesh.patterns.machine.sockets import SNDHWM_OPTION, Context, Options, SocketConfig
from zmesh.patterns.paranoid_pirate import (
    MAX_UNSENT_PARTS_BYTES,
    WORKERS,
    AsyncWorkerHandle,
    BlockingWorkerHandle,
    Limits,
    QueuedRequest,
    QueueHandle,
    QueueMachine,
    QueueStatistics,
    ServiceQueue,
    WorkerCodec,
    WorkerCommand,
    WorkerHandle,
    WorkerMachine,
    WorkerMessage,
    WorkerQueueMachine,
)
from zmesh.patterns.paranoid_pirate.messages import ACCEPTS_LEAVE, LEAVE_CODE, PART_COUNT, parts_lost


class _MajordomoBroker(QueueHandle):
    def __init__(
        self,
        endpoint: str,
        *,
        pulse: Pulse | None = None,
        limits: Limits | None = None,
        fair_queuing: bool = True,
        skip_disconnected: bool | None = None,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        context: Context | None = None,
    ) -> None:
        """Create a broker.

        Args:
            endpoint: The address at which to listen for clients and workers, which may use protocol version 1 or 2.
            pulse: The heartbeat interval and timeout.
            limits: When to drop a request, or to consider a busy worker lost.
            fair_queuing: Whether the clients take turns. Otherwise, requests are served in order of arrival.
            skip_disconnected: Whether to skip a disconnected client's queued requests. By default, only zmesh's own.
            max_frame_bytes: The size limit of a frame.
            options: ZeroMQ socket options, such as CURVE keys.
            context: Your own ZeroMQ context. By default, this object creates one.
        """
        overload = OverloadOptions(fair_queuing, skip_disconnected, options)
        config = SocketConfig(
            zmq.ROUTER,
            bind=[endpoint],
            options=options,
            max_frame_bytes=max_frame_bytes,
            has_workers=True,
            routing_id_prefix=ACCEPTS_LEAVE,
            reports_departures=overload.needs_departures,
            send_buffer_bytes=MAX_UNSENT_PARTS_BYTES,
            queue_option=SNDHWM_OPTION,
        )
        self._machine = MajordomoBrokerMachine(pulse, limits, overload)
        # Clients and workers share one socket. The reused state machines know it by the name ``WORKERS``.
        self._drive(self._machine, {WORKERS: config}, context)


@exported_from("zmesh.patterns")
class MajordomoBroker(_MajordomoBroker, BlockingService[None]):
    """A broker that routes requests to workers by service name. Call ``run`` to serve."""


@exported_from("zmesh.patterns")
class AsyncMajordomoBroker(_MajordomoBroker, AsyncHandle[None]):
    """``MajordomoBroker`` for asyncio: it serves for as long as its ``async with`` block lasts."""


class _MajordomoWorker(WorkerHandle[Value]):
    def __init__(
        self,
        endpoint: str,
        service: str | bytes,
        *,
        version: int = 1,
        pulse: Pulse | None = None,
        codec: CodecChoice[Value] = None,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        context: Context | None = None,
    ) -> None:
        """Create a worker.

        Args:
            endpoint: The broker's address.
            service: The name of the service that this worker offers.
            version: The protocol version, which must match the clients'. Version 2 adds ``send_part``.
            pulse: The heartbeat interval and timeout.
            codec: How to encode values: ``"json"``, ``"msgpack"``, a type or ``Json(type)``. Omit it for raw frames.
            max_frame_bytes: The size limit of a frame.
            options: ZeroMQ socket options, such as CURVE keys.
            context: Your own ZeroMQ context. By default, this object creates one.
        """
        _check_version(version)
        machine = WorkerMachine(MajordomoCodec(version), random.Random(), service=encode_service(service), pulse=pulse)
        super().__init__(machine, endpoint, codec, max_frame_bytes, options, context)


@exported_from("zmesh.patterns")
class MajordomoWorker(_MajordomoWorker[Value], BlockingWorkerHandle[Value]):
    """Handles the requests for one service of a Majordomo broker.

    Example::

        with MajordomoWorker("tcp://127.0.0.1:5555", "upper") as worker:
            worker.serve(lambda frames: frames[0].upper())
    """


@exported_from("zmesh.patterns")
class AsyncMajordomoWorker(_MajordomoWorker[Value], AsyncWorkerHandle[Value]):
    """``MajordomoWorker`` for asyncio. Call ``await worker.serve(handle)``, where ``handle`` is an async function."""


class _MajordomoClient(Handle[list[bytes]], Generic[Value]):
    def __init__(
        self,
        endpoint: str,
        *,
        version: int = 1,
        timeout_s: float | None = None,
        tries: int = TRIES,
        codec: CodecChoice[Value] = None,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        context: Context | None = None,
    ) -> None:
        """Create a client.

        Args:
            endpoint: The broker's address.
            version: The protocol version, which must match the workers'. Version 2 adds streamed replies.
            timeout_s: How long each attempt waits for the reply, or for its next part. The default is 30 s while the
                broker has the request, or else 2.5 s.
            tries: The maximum number of attempts per request.
            codec: How to encode values: ``"json"``, ``"msgpack"``, a type or ``Json(type)``. Omit it for raw frames.
            max_frame_bytes: The size limit of a frame.
            options: ZeroMQ socket options, such as CURVE keys.
            context: Your own ZeroMQ context. By default, this object creates one.
        """
        _check_version(version)
        self._machine = MajordomoClientMachine(version, timeout_s=timeout_s, tries=tries)
        self._codec: FrameCodec[Value] = codec_of(codec, max_frame_bytes)
        self._raw_codec = FrameCodec(max_frame_bytes)
        config = client_socket([endpoint], self._codec, max_frame_bytes, options)
        if version == 2:
            config = replace(config, routing_id_prefix=OWN_STREAMING_CLIENT)
        self._drive(self._machine, {SERVER: config}, context)

    def _codec_for(self, service: bytes) -> FrameCodec[Value]:
        """Return the codec for a service. The broker's management services always use raw frames."""
        return self._raw_codec if service.startswith(MANAGEMENT) else self._codec

    def _join(self, codec: FrameCodec[Value], parts: list[list[bytes]]) -> Value:
        """Combine the parts of a reply into the single result of ``request``."""
        if len(parts) == 1:
            return codec.decode(parts[0])
        if codec.encodes_values:
            raise UsageError(f"the reply has {len(parts)} parts, each of them a value: read them with `stream`")
        return codec.decode([frame for part in parts for frame in part])


@exported_from("zmesh.patterns")
class MajordomoClient(_MajordomoClient[Value], BlockingHandle[list[bytes]]):
    """A client that sends requests to named services through a Majordomo broker.

    Example::

        with MajordomoClient("tcp://127.0.0.1:5555") as client:
            (reply,) = client.request("upper", b"hello")
    """

    # This is the process id while a request is pending, and otherwise 0. A boolean would stay true in a child that is
    # forked during a request, and the child's own requests would be rejected.
    _requesting_pid = 0

    def request(self, service: str | bytes, *frames: Any) -> Value:
        """Send a request and wait for the reply. The request must be idempotent, because it may be retried.

        Args:
            service: The name of the service.
            frames: Bytes or other buffers. With a codec, pass one value.

        Returns:
            The frames of all parts of the reply or, with a codec, one value.

        Raises:
            RequestTimeout: No attempt was answered.
            HandlerFailed: The worker's handler raised an exception, or a part of the reply was lost.
        """
        name = encode_service(service)
        codec = self._codec_for(name)
        return self._join(codec, self._request(name, codec.encode(frames)))

    def stream(self, service: str | bytes, *frames: Any) -> Generator[Value]:
        """Send a request to ``service``, and yield each part of the reply. Retries stop after the first part."""
        name = encode_service(service)
        codec = self._codec_for(name)
        parts = self._stream(name, codec.encode(frames))
        try:
            for part in parts:
                yield codec.decode(part)
        finally:
            parts.close()  # Ctrl-C could interrupt ``contextlib.closing``.

    def _request(self, name: bytes, frames: Frames, patience_s: float = math.inf) -> list[list[bytes]]:
        # Holding this reentrant lock for the whole reply makes other threads wait. ``_stream`` holds it only to send.
        return call_locked(self._driver.request_lock, list, self._stream(name, frames, patience_s))

    def _stream(self, name: bytes, frames: Frames, patience_s: float = math.inf) -> Generator[list[bytes]]:
        has_begun = False

        def begin() -> None:
            nonlocal has_begun
            process_id = os.getpid()
            if self._requesting_pid == process_id:
                raise UsageError(ONE_AT_A_TIME)
            has_begun = True
            self._requesting_pid = process_id
            self._driver.act(self._begin_request, name, frames, patience_s)

        try:
            try:
                call_locked(self._driver.request_lock, begin)
                # An empty list marks the end of the reply.
                yield from takewhile(bool, iter(self._driver.next_stream_part, None))
            finally:
                if has_begun:
                    if self._driver.is_usable:
                        self._driver.act(self._machine.cancel, NO_CALL_ID)
                    self._requesting_pid = 0
                    has_begun = False
        finally:
            if has_begun:  # Ctrl-C has interrupted the cleanup.
                self._requesting_pid = 0

    def _begin_request(self, now: float, name: bytes, frames: Frames, patience_s: float) -> list[Effect[list[bytes]]]:
        self._driver.discard_arrived()  # Drop the unread parts of an earlier reply.
        # Ctrl-C may have interrupted the cleanup of the previous request.
        return [*self._machine.cancel(now, NO_CALL_ID), *self._machine.ask(now, name, frames, patience_s)]


@exported_from("zmesh.patterns")
class AsyncMajordomoClient(_MajordomoClient[Value], AsyncHandle[list[bytes]]):
    """``MajordomoClient`` for asyncio. Concurrent calls run one at a time."""

    _requesting_task: asyncio.Task[Any] | None = None

    async def request(self, service: str | bytes, *frames: Any) -> Value:
        """Send an idempotent request to ``service``, and return the reply.

        The reply is a list of frames, or one value if the client has a codec. Concurrent calls are queued, and time in
        the queue does not count towards the timeout. Raises ``RequestTimeout`` or ``HandlerFailed``.
        """
        name = encode_service(service)
        codec = self._codec_for(name)
        return self._join(codec, await self._request(name, codec.encode(frames)))

    def stream(self, service: str | bytes, *frames: Any) -> AsyncGenerator[Value]:
        """Send a request to ``service``, and yield each part of the reply. Retries stop after the first part."""
        name = encode_service(service)
        codec = self._codec_for(name)
        return self._stream(name, codec.encode(frames), codec)

    async def _request(self, name: bytes, frames: Frames, patience_s: float = math.inf) -> list[list[bytes]]:
        return [part async for part in self._stream(name, frames, self._raw_codec, patience_s)]

    async def _stream(
        self, name: bytes, frames: Frames, codec: FrameCodec[Any], patience_s: float = math.inf
    ) -> AsyncGenerator[Any]:
        # If this task has just broken out of a stream, the event loop needs a moment to close that stream's generator.
        await yield_while_busy(lambda: self._requesting_task is asyncio.current_task())
        if self._requesting_task is asyncio.current_task():  # The task already holds the lock, and would deadlock.
            raise UsageError(ONE_AT_A_TIME)
        async with self._driver.caller_lock:
            self._requesting_task = asyncio.current_task()
            self._driver.discard_arrived()  # Drop the unread parts of an earlier reply.
            self._driver.act(self._machine.ask, name, frames, patience_s)
            try:
                while part := await self._driver.next():
                    yield codec.decode(part)
            finally:
                self._requesting_task = None
                if self._driver.is_open:
                    self._driver.act(self._machine.cancel, NO_CALL_ID)


def _check_version(version: int) -> None:
    if version not in (1, 2):
        raise ConfigurationError(f"version={version} must be 1 (7/MDP) or 2 (18/MDP)")


def encode_service(name: str | bytes) -> bytes:
    """Encode a service name. Raises ``UsageError`` if the name is invalid."""
    return text_of("service name", name).encode()


# -- frames, by version ------------------------------------------------------------------------------------------------

CLIENT_HEADERS: Final[Mapping[int, tuple[bytes, ...]]] = {1: (b"", b"MDPC01"), 2: (b"MDPC02",)}
WORKER_HEADERS: Final[Mapping[int, tuple[bytes, ...]]] = {1: (b"", b"MDPW01"), 2: (b"MDPW02",)}

# These frames precede the service name in a client's request and in the broker's replies, by protocol version.
REQUEST_HEADERS: Final[Mapping[int, tuple[bytes, ...]]] = {1: CLIENT_HEADERS[1], 2: (*CLIENT_HEADERS[2], b"\x01")}
ANSWER_HEADERS: Final[Mapping[int, Mapping[WorkerCommand, tuple[bytes, ...]]]] = {
    1: {WorkerCommand.REPLY: CLIENT_HEADERS[1]},
    2: {
        WorkerCommand.PARTIAL: (*CLIENT_HEADERS[2], b"\x02"),
        WorkerCommand.REPLY: (*CLIENT_HEADERS[2], b"\x03"),
    },
}

# These are the worker commands of each protocol version. A command's wire code is its position, counting from 1.
_COMMANDS: Final[Mapping[int, Sequence[WorkerCommand]]] = {
    1: (
        WorkerCommand.READY,
        WorkerCommand.REQUEST,
        WorkerCommand.REPLY,
        WorkerCommand.HEARTBEAT,
        WorkerCommand.DISCONNECT,
    ),
    2: (
        WorkerCommand.READY,
        WorkerCommand.REQUEST,
        WorkerCommand.PARTIAL,
        WorkerCommand.REPLY,
        WorkerCommand.HEARTBEAT,
        WorkerCommand.DISCONNECT,
    ),
}


class MajordomoCodec(WorkerCodec):
    """The MDP/Worker wire format: a header, a one-byte command code, and the command's arguments.

    The default heartbeat timeout is long, because the ZeroMQ Guide's brokers and workers send a heartbeat only every
    2.5 to 5 s.
    """

    pulse = Pulse(heartbeat_s=1.0, silence_s=10.0)

    def __init__(self, version: int) -> None:
        self._header = list(WORKER_HEADERS[version])
        self._codes = {command: bytes([code]) for code, command in enumerate(_COMMANDS[version], 1)}
        self._codes[WorkerCommand.LEAVE] = LEAVE_CODE
        self._commands = {code: command for command, code in self._codes.items()}

    def encode(self, message: WorkerMessage) -> list[bytes]:
        code = self._codes.get(message.command)
        if code is None:  # Version 1 has no PARTIAL command.
            return []
        if message.command in (WorkerCommand.REQUEST, WorkerCommand.PARTIAL, WorkerCommand.REPLY):
            return [*self._header, code, *message.address, b"", *message.body]
        return [*self._header, code, *message.body]

    def decode(self, frames: Frames) -> WorkerMessage | None:
        size = len(self._header)
        if len(frames) <= size or list(frames[:size]) != self._header:
            return None
        command = self._commands.get(frames[size])
        arguments = frames[size + 1 :]
        if command is None:
            return None
        if command in (WorkerCommand.HEARTBEAT, WorkerCommand.DISCONNECT, WorkerCommand.LEAVE):
            return None if arguments else WorkerMessage(command)
        if command is WorkerCommand.READY:
            has_service_name = len(arguments) == 1 and arguments[0]
            return WorkerMessage(command, body=arguments) if has_service_name else None
        # A request or a reply has the client's address, an empty delimiter, and the body.
        has_envelope = len(arguments) > 2 and not arguments[1]
        return WorkerMessage(command, arguments[:1], arguments[2:]) if has_envelope else None


# -- the broker's machine ----------------------------------------------------------------------------------------------

MANAGEMENT: Final = b"mmi."  # The broker itself provides the services with this prefix (8/MMI).

CLIENT_TOO_SLOW: Final = parts_lost("the broker could not send them in time: stream more slowly, or use Transfer")
BROKER_NOT_CALLED: Final = parts_lost("too many arrived between two calls of the broker's `run`: call it more often")
TOO_LARGE_FOR_BROKER: Final = parts_lost("they exceeded the broker's max_frame_bytes")
# This extension tells a client for how many milliseconds a worker has had its request. Titanic uses it.
WORK_TIME: Final = b"mmi.zmesh.work-time"


class _VersionQueueMachine(WorkerQueueMachine):
    """The part of the broker that serves the clients and workers of one protocol version."""

    def __init__(
        self,
        version: int,
        pulse: Pulse | None,
        limits: Limits | None,
        overload: OverloadOptions | None,
        losses: LossReporter,
    ) -> None:
        super().__init__(MajordomoCodec(version), pulse, limits, overload, losses)
        self._request_header = list(REQUEST_HEADERS[version])
        self._answer_headers = ANSWER_HEADERS[version]
        # The driver reports an unsent part at once, so such a part belongs to this request.
        self._last_streamed: QueuedRequest | None = None

    def receive_from_client(self, now: float, routing_id: bytes, frames: Frames) -> list[Effect[None]]:
        size = len(self._request_header)
        has_header = list(frames[:size]) == self._request_header
        # The header must be followed by a non-empty service name, and by at least one frame of the body.
        is_request = has_header and len(frames) >= size + 2 and frames[size]
        if not is_request:
            self.refused += 1
            return []
        service = frames[size]
        body = frames[size + 1 :]
        if service == WORK_TIME:
            work_time_s = self.work_time_s(now, body[0], routing_id)
            status = [b"404"] if work_time_s is None else [b"200", b"%d" % (1000 * work_time_s)]
            return [self._answer(routing_id, WorkerCommand.REPLY, service, status)]
        if service.startswith(MANAGEMENT):
            return [self._answer(routing_id, WorkerCommand.REPLY, service, [self._management_status(service, body)])]
        return self.add_request(now, service, [routing_id], body)

    def is_for_workers(self, frames: Frames) -> bool:
        """Whether a message, without its routing id, is a request that the broker does not answer itself."""
        size = len(self._request_header)
        is_request = len(frames) >= size + 2 and list(frames[:size]) == self._request_header
        return is_request and self.accepts_service(frames[size])

    def accepts_service(self, name: bytes) -> bool:
        return not name.startswith(MANAGEMENT)

    def answer_client(self, service: ServiceQueue, request: QueuedRequest, message: WorkerMessage) -> Effect[None]:
        self._last_streamed = request if message.command is WorkerCommand.PARTIAL else None
        return self._answer(request.address[0], message.command, service.name, message.body)

    def unsent(self, now: float, socket: str, frames: Frames) -> list[Effect[None]]:
        header = tuple(frames[1:3])
        if header == self._answer_headers[WorkerCommand.REPLY]:
            self.reply_unsent(frames[0])
        elif header == self._answer_headers.get(WorkerCommand.PARTIAL) and self._last_streamed is not None:
            self._last_streamed.failure = CLIENT_TOO_SLOW
        else:
            return super().unsent(now, socket, frames)
        return []

    def dropped_oversized(self, socket: str, sender: bytes) -> None:
        super().dropped_oversized(socket, sender)
        self._fail_reply_of(sender, TOO_LARGE_FOR_BROKER)

    def dropped_from_backlog(self, socket: str, frames: Frames) -> None:
        super().dropped_from_backlog(socket, frames)
        message = self._codec.decode(frames[1:])
        if message is not None and message.command is WorkerCommand.PARTIAL:
            self._fail_reply_of(frames[0], BROKER_NOT_CALLED)

    def _fail_reply_of(self, routing_id: bytes, failure: ErrorReply) -> None:
        worker = self._workers.get(routing_id)
        if worker is not None and worker.request is not None:
            worker.request.failure = failure
        elif routing_id in self._overdue_workers:
            self._overdue_workers[routing_id].request.failure = failure

    def _answer(self, routing_id: bytes, command: WorkerCommand, service: bytes, body: Frames) -> Effect[None]:
        return SendMessage(WORKERS, [routing_id, *self._answer_headers[command], service, *body])

    def _management_status(self, service: bytes, body: Frames) -> bytes:
        """Return the 8/MMI status code for a management request. The standard defines ``mmi.service``."""
        if service != b"mmi.service":
            return b"501"
        return b"200" if self.has_workers(body[0]) else b"404"


class MajordomoBrokerMachine(QueueMachine):
    """The broker's state machine, which serves both protocol versions on one socket.

    A message's header shows its version, and whether it comes from a client or a worker.

    The versions do not share workers, because a version 1 client cannot receive partial replies.
    """

    def __init__(
        self, pulse: Pulse | None = None, limits: Limits | None = None, overload: OverloadOptions | None = None
    ) -> None:
        self._versions = {
            version: _VersionQueueMachine(version, pulse, limits, overload, self.losses) for version in CLIENT_HEADERS
        }
        # This counts the messages that belong to neither protocol version.
        self._refused = 0
        # This maps each header frame, such as b"MDPC01", to the method that handles its messages.
        self._receivers: dict[bytes, Callable[[float, bytes, Frames], list[Effect[None]]]] = {}
        for version, queue in self._versions.items():
            self._receivers[CLIENT_HEADERS[version][-1]] = queue.receive_from_client
            self._receivers[WORKER_HEADERS[version][-1]] = queue.receive_from_worker

    def start(self, now: float) -> list[Effect[None]]:
        return [effect for queue in self._versions.values() for effect in queue.start(now)]

    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[None]]:
        # The header follows the routing id. In version 1, an empty frame stands between them.
        header_at = 2 if frames[1:2] == [b""] else 1
        receive = self._receivers.get(frames[header_at]) if len(frames) > header_at else None
        if receive is None:
            self._refused += 1
            return [*reject(WORKERS, frames, "MajordomoBroker", ClientProtocol.MAJORDOMO)]
        return receive(now, frames[0], frames[1:])

    def count_unfinished(self, unread: Unread) -> int:
        queues = self._versions.values()
        unread_requests = sum(1 for _, frames in unread if any(queue.is_for_workers(frames[1:]) for queue in queues))
        return unread_requests + sum(queue.count_unanswered() for queue in queues)

    def metered_peers(self, socket: str) -> dict[bytes, bool]:
        """Tell the driver which peers to watch for large messages in transit, which it reports to ``progress``."""
        peers: dict[bytes, bool] = {}
        for queue in self._versions.values():
            peers |= queue.metered_peers(socket) or {}
        return peers

    def progress(self, now: float, progress: Progress) -> None:
        for queue in self._versions.values():
            queue.progress(now, progress)

    def dropped_oversized(self, socket: str, sender: bytes) -> None:
        for queue in self._versions.values():
            queue.dropped_oversized(socket, sender)

    def dropped_from_backlog(self, socket: str, frames: Frames) -> None:
        for queue in self._versions.values():
            queue.dropped_from_backlog(socket, frames)

    def unroutable(self, now: float, socket: str, routing_id: bytes) -> None:
        for queue in self._versions.values():
            queue.unroutable(now, socket, routing_id)

    def unsent(self, now: float, socket: str, frames: Frames) -> list[Effect[None]]:
        return [effect for queue in self._versions.values() for effect in queue.unsent(now, socket, frames)]

    def interrupted(self, now: float, damage: Interruption) -> list[Effect[None]]:
        return [effect for queue in self._versions.values() for effect in queue.interrupted(now, damage)]

    def handle_timeout(self, now: float) -> list[Effect[None]]:
        return [effect for queue in self._versions.values() for effect in queue.handle_timeout(now)]

    def next_deadline(self) -> float | None:
        # The queues of both protocol versions send their heartbeats at the same time, so ask only one queue.
        return self._versions[1].next_deadline()

    def statistics(self) -> QueueStatistics:
        per_version = [queue.statistics() for queue in self._versions.values()]
        total = QueueStatistics(*(sum(values) for values in zip(*per_version, strict=True)))
        return total._replace(refused=total.refused + self._refused)


# -- the client's machine ----------------------------------------------------------------------------------------------


# A blocking client buffers at most this much of a streamed reply. The limit is high, because exceeding it fails the
# request.
MAX_UNREAD_PARTS_BYTES: Final = 256 * 1024 * 1024

TOO_LARGE_FOR_CLIENT: Final = parts_lost("they exceeded the client's max_frame_bytes")
LOST_IN_TRANSIT: Final = parts_lost("a connection was interrupted, or the broker dropped them (see its log)")


class MajordomoClientMachine(LazyPirateMachine):
    """The client's state machine. It delivers each part of a reply, and then ``[]`` to mark the end.

    The protocol has no request ids. So the client closes its connection whenever it gives up on a request. Otherwise, a
    late reply could be mistaken for the reply to the next request. An answered request leaves no late reply, because
    the broker answers each request only once.
    """

    def __init__(self, version: int, *, timeout_s: float | None = None, tries: int = TRIES) -> None:
        super().__init__(timeout_s=timeout_s, tries=tries, is_numbered=False)
        self._request_header = REQUEST_HEADERS[version]
        self._answer_headers = ANSWER_HEADERS[version]
        self.service = b""
        self._extend_until = math.inf
        self._has_heard_broker = False
        # These two describe the reply to the current attempt.
        self._parts_received = 0
        self._has_lost_part = False

    def ask(self, now: float, service: bytes, body: Frames, patience_s: float = math.inf) -> list[Effect[list[bytes]]]:
        """Send a request. After ``patience_s``, its attempts are no longer extended."""
        self.check_idle()
        self._extend_until = now + patience_s
        self.service = service
        self._parts_received = 0
        self._has_lost_part = False
        return self.request(now, NO_CALL_ID, body)

    def handle_timeout(self, now: float) -> list[Effect[list[bytes]]]:
        if now >= self._extend_until:
            self._extensions_left = 0
        effects = super().handle_timeout(now)
        if effects:
            # A retry gets the whole reply again.
            self._has_lost_part = False
        return effects

    def dropped_oversized(self, socket: str, sender: bytes) -> None:
        self._has_lost_part = True

    def timeout_explanation(self) -> str:
        service = self.service.decode(errors="replace")
        return f"there may be no worker for {service!r}; the request may or may not have been processed"

    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[list[bytes]]]:
        # Until a message with a Majordomo header has arrived, the server may belong to another pattern.
        if not self._has_heard_broker:
            self._has_heard_broker = any(header[-1] in frames[:2] for header in CLIENT_HEADERS.values())
            is_plain_reply = not self._has_heard_broker and len(frames) > 1 and not frames[0]
            if is_plain_reply and self.state is LazyPirateState.WAITING:
                reason = "the server answers like a REP socket, and not like a MajordomoBroker: use LazyPirateClient"
                return [*self.cancel(now, NO_CALL_ID), ReportError(HandlerFailed(WRONG_PATTERN, reason))]

        header = self._answer_headers.get(WorkerCommand.PARTIAL)
        if self._has_lost_part and header is not None and self.state is LazyPirateState.WAITING:
            return [*self.cancel(now, NO_CALL_ID), outcome_of(list(TOO_LARGE_FOR_CLIENT), NO_CALL_ID)]
        if header is None or tuple(frames[: len(header) + 1]) != (*header, self.service):
            # This is no partial reply. If it is the final one, deliver it, followed by the end marker.
            effects = super().receive(now, socket, frames)
            if not effects or type(effects[0]) is not DeliverItem:
                return effects
            last_part = effects[0].item
            if header is not None and len(last_part) > 1 and last_part[0].startswith(PART_COUNT):
                count = last_part.pop(0)
                if count != PART_COUNT + b"%d" % self._parts_received:
                    return [outcome_of(list(LOST_IN_TRANSIT), NO_CALL_ID)]
            return [*effects, DeliverItem([])]

        has_body = len(frames) > len(header) + 1
        is_accepted = has_body and self.expect_next_part(now)
        if not is_accepted:
            self.refused += 1
            return []
        self._parts_received += 1
        return [DeliverItem(list(frames[len(header) + 1 :]))]

    def backlog_bytes(self, socket: str) -> float:
        return MAX_UNREAD_PARTS_BYTES

    def overflowed(self, now: float, socket: str) -> list[Effect[list[bytes]]]:
        """Fail the current request, because parts of its reply were dropped, and the protocol cannot resend them."""
        if self.state is LazyPirateState.IDLE:
            return []
        error = UsageError(
            f"more than {MAX_UNREAD_PARTS_BYTES // 2**20} MiB of the reply were waiting to be read, so parts were "
            "dropped: read the stream faster, or use Transfer, which has flow control"
        )
        return [*self.cancel(now, NO_CALL_ID), ReportError(error)]

    def _request_envelope(self) -> tuple[bytes, ...]:
        return (*self._request_header, self.service)

    def _answer_envelope(self) -> tuple[bytes, ...]:
        return (*self._answer_headers[WorkerCommand.REPLY], self.service)
