"""The state machine of a queue, on which the Majordomo broker and the pipeline also build."""

from __future__ import annotations

import enum
import math
from abc import abstractmethod
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from zmesh.base.public import exported_from
from zmesh.patterns.machine.handlers import ErrorReply, accepts_errors
from zmesh.patterns.machine.loss_reporter import LossReporter
from zmesh.patterns.machine.mismatches import ClientProtocol, has_req_envelope, reject
from zmesh.patterns.machine.overload import SKIPPED, TOO_LARGE, OverloadOptions, OverloadPolicy, RequestQueue
from zmesh.patterns.machine.protocol import (
    Effect,
    Frames,
    Interruption,
    PatternMachine,
    Progress,
    SendMessage,
    StateTable,
    Unread,
)
from zmesh.patterns.machine.settings import Pulse, check_counts, check_times, setting
from zmesh.patterns.paranoid_pirate.messages import (
    CLIENTS,
    NOBODY,
    WORKERS,
    WorkerCodec,
    WorkerCommand,
    WorkerMessage,
)

WORK_S: Final = 600.0
# A queue remembers this many workers that have timed out during a request, in case they still reply.
MAX_OVERDUE_WORKERS: Final = 10_000

TOO_MANY: Final = (
    "%(owner)s dropped %(count)d request(s)%(service)s, because too many were waiting for a worker: add workers, or "
    "raise Limits(waiting=...)"
)
EXPIRED: Final = (
    "%(owner)s dropped %(count)d request(s)%(service)s, because no worker was free in time: add workers, or raise "
    "Limits(waiting_s=...)"
)
GIVEN_UP: Final = (
    "%(owner)s dropped %(count)d request(s)%(service)s, because their workers failed or were lost: check the workers, "
    "or raise Limits(work_s=..., tries=...)"
)


@exported_from("zmesh.patterns")
@dataclass(frozen=True, slots=True)
class Limits:
    """The limits at which a queue drops a request, or considers a worker lost."""

    work_s: float = WORK_S
    """A request is reassigned if its worker sends no part of a reply for this many seconds. A late reply counts."""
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
    """The total number of requests that exceeded a limit, were skipped, or lost their worker after a partial reply."""
    refused: int
    """The total number of messages that violated the protocol."""


class QueueMachine(PatternMachine[Any]):
    """The base of the state machines of the Paranoid Pirate queue, the Majordomo broker and the pipeline."""

    @abstractmethod
    def statistics(self) -> QueueStatistics: ...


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


@dataclass(slots=True)
class ReplyClaim:
    """Decides whose reply a client gets once several workers may have its request: that of the first to begin one."""

    worker: bytes | None = None


class QueuedRequest:
    """A client's request. ``address`` is the return envelope: the routing id and the frames before the delimiter."""

    __slots__ = ("address", "body", "claim", "expires_at", "failure", "is_partly_answered", "is_skipped", "tries")

    def __init__(self, address: Frames, body: Frames, expires_at: float) -> None:
        self.address = address
        self.body = body
        self.expires_at = expires_at
        self.tries = 0
        self.is_partly_answered = False
        # Once the queue has dropped a part of the reply, this error replaces the remaining parts.
        self.failure: ErrorReply | None = None
        # If true, the client disconnected while a worker had this request, which is therefore not retried.
        self.is_skipped = False
        # This is set once a worker has timed out on the request.
        self.claim: ReplyClaim | None = None


class OverdueWorker(NamedTuple):
    """A worker that has timed out during a request. It is not registered, but its reply registers it again."""

    service: bytes
    # A copy without the body, because the worker may never be heard of again.
    request: QueuedRequest


class ServiceQueue:
    """The workers and the waiting requests of one service. Paranoid Pirate has a single, unnamed service."""

    __slots__ = ("idle", "name", "waiting", "workers")

    def __init__(self, name: bytes, waiting: RequestQueue[QueuedRequest]) -> None:
        self.name = name
        self.waiting = waiting
        self.idle: dict[bytes, RegisteredWorker] = {}  # The longest-idle worker comes first.
        self.workers = 0

    def next_worker(self) -> RegisteredWorker:
        return self.idle.pop(next(iter(self.idle)))

    def drop_expired(self, now: float) -> int:
        """Drop the requests that have waited too long, and return their number."""
        return self.waiting.remove_oldest_while(lambda request: request.expires_at <= now)


class WorkerQueueMachine(QueueMachine):
    """Dispatches requests to workers, and reassigns those of lost workers. Subclasses implement the client side.

    Clients are never told that a request was dropped: they retry after a timeout. The queue reports the losses.
    """

    def __init__(
        self,
        codec: WorkerCodec,
        pulse: Pulse | None = None,
        limits: Limits | None = None,
        overload: OverloadOptions | None = None,
        losses: LossReporter | None = None,
    ) -> None:
        self.refused = 0
        self.losses = losses or self.losses
        self._overload = OverloadPolicy(overload, self.losses)
        self._limit_bytes = self._overload.options.limit_bytes
        self._codec = codec
        self._pulse = setting("pulse", pulse, codec.pulse)
        self._limits = setting("limits", limits, Limits())
        self._services: dict[bytes, ServiceQueue] = {}
        # The keys are the workers' routing ids.
        self._workers: dict[bytes, RegisteredWorker] = {}
        self._overdue_workers: dict[bytes, OverdueWorker] = {}
        self._heartbeat_at: float | None = None
        # ``QueueStatistics`` describes these counters, which cover all services.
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

    def give_up(self, service: ServiceQueue, request: QueuedRequest) -> list[Effect[None]]:
        """Drop a request that cannot be retried, because it has used up its attempts or was partly answered."""
        self._count_dropped(GIVEN_UP, service)
        return []

    def forget_waiting(self, service: bytes) -> None:
        """Drop the requests that wait for a worker."""
        self._service(service).waiting.remove_if(lambda request: True)

    def count_unanswered(self) -> int:
        """Count the requests that are waiting, or that a worker has."""
        return self._overload.waiting_count + sum(1 for worker in self._workers.values() if worker.request is not None)

    def has_workers(self, service: bytes) -> bool:
        return service in self._services and self._services[service].workers > 0

    def work_time_s(self, now: float, service: bytes, client: bytes) -> float | None:
        """Return for how long a worker has had the client's request, which is 0 while the request is queued.

        Returns None if the request has been dropped, or if its service has no workers.
        """
        if not self.has_workers(service):
            return None
        for worker in self._workers.values():
            if worker.request is not None and worker.request.address[0] == client:
                return now - worker.request_sent_at
        is_queued = any(request.address[0] == client for request in self._services[service].waiting)
        return 0.0 if is_queued else None

    def statistics(self) -> QueueStatistics:
        return QueueStatistics(
            len(self._workers),
            self._overload.waiting_count,
            self._reply_count,
            self._workers_lost,
            self._requests_dropped,
            self.refused,
        )

    # -- dispatching requests ------------------------------------------------------------------------------------------

    def add_request(self, now: float, service_name: bytes, address: Frames, body: Frames) -> list[Effect[None]]:
        service = self._service(service_name)
        request = QueuedRequest(address, body, now + self._limits.waiting_s)
        if service.idle:
            # Nothing waits while a worker is idle.
            return [self._assign(now, service.next_worker(), request)]
        self._requests_dropped += self._overload.skip_abandoned(request, service.waiting)
        while warning := self._overflow_warning(service):
            self._count_dropped(warning, service)
            if not service.waiting.make_room(address[0]):
                return []
        service.waiting.append(request)
        return []

    def _overflow_warning(self, service: ServiceQueue) -> str:
        """Return the warning for the limit that a service has reached, or an empty string.

        A service may use its share of a limit, however much the others have queued. Clients can make up any number of
        names, so a service without workers gets only a part of ``waiting``, and each service a part of the memory.
        """
        parts = 1 if service.workers else len(self._services)
        limit = self._limits.waiting
        if self._overload.waiting_count >= limit and len(service.waiting) >= limit // parts:
            return TOO_MANY
        is_memory_full = self._overload.waiting_bytes >= self._limit_bytes
        if is_memory_full and service.waiting.size_bytes >= self._limit_bytes / len(self._services):
            return TOO_LARGE
        return ""

    def _count_dropped(self, warning: str, service: ServiceQueue, count: int = 1) -> None:
        self._requests_dropped += count
        name = service.name[:200].decode(errors="replace")
        self.losses.add(warning, count, service=f", the last for the service {name!r}" if name else "")

    def _service(self, name: bytes) -> ServiceQueue:
        service = self._services.get(name)
        if service is None:
            service = self._services[name] = ServiceQueue(name, RequestQueue(self._overload))
        return service

    def _dispatch(self, now: float, service: ServiceQueue) -> list[Effect[None]]:
        """Give waiting requests to idle workers."""
        effects: list[Effect[None]] = []
        while self._overload.waiting_count and service.idle and service.waiting:
            request = service.waiting.popleft()
            if request.expires_at > now:
                effects.append(self._assign(now, service.next_worker(), request))
            else:
                self._count_dropped(EXPIRED, service)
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
        if worker is None and routing_id in self._overdue_workers:
            if message.command is WorkerCommand.HEARTBEAT:
                # Rejecting the worker would make it drop its reply.
                return []
            worker = self._reinstate(routing_id, message)
        if message.command is WorkerCommand.READY:
            if worker is not None:
                return self._register_again(now, worker)
            service_name = bytes(message.body[0]) if message.body else b""
            return self._register(now, routing_id, service_name)
        if message.command is WorkerCommand.DISCONNECT:
            return self._remove(now, worker) if worker is not None else []
        if message.command is WorkerCommand.LEAVE:
            return self._remove_before_attempt(now, worker) if worker is not None else []
        if worker is None:
            return self._reject_worker(routing_id)
        return self.receive_from_registered(now, worker, message)

    def _register(self, now: float, routing_id: bytes, service: bytes) -> list[Effect[None]]:
        if not self.accepts_service(service):
            return self._reject_worker(routing_id)
        worker = self._workers[routing_id] = RegisteredWorker(routing_id, self._service(service))
        worker.service.workers += 1
        return self.make_idle(now, worker)

    def _reinstate(self, routing_id: bytes, message: WorkerMessage) -> RegisteredWorker | None:
        """End a worker's time as overdue. If the message belongs to its reply, register it as busy and return it."""
        overdue = self._overdue_workers.pop(routing_id)
        is_reply = message.command in (WorkerCommand.PARTIAL, WorkerCommand.REPLY)
        if not is_reply or tuple(message.address) != tuple(overdue.request.address):
            return None
        worker = self._workers[routing_id] = RegisteredWorker(routing_id, self._service(overdue.service))
        worker.service.workers += 1
        worker.state = REGISTERED_WORKER_STATES.after(worker.state, RegisteredWorkerEvent.REQUEST)
        worker.request = overdue.request
        return worker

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
        is_wanted = request.claim is None or self._claim_reply(worker, request.claim)
        if message.command is WorkerCommand.PARTIAL:
            request.is_partly_answered = True
            worker.reply_by = now + self._limits.work_s
            self._set_busy_deadline(now, worker)
            is_forwarded = is_wanted and request.failure is None
            return [self.answer_client(worker.service, request, message)] if is_forwarded else []
        worker.state = REGISTERED_WORKER_STATES.after(worker.state, RegisteredWorkerEvent.REPLY)
        worker.request = None
        if not is_wanted:
            return self.make_idle(now, worker)
        if request.failure is not None:
            if not accepts_errors(request.address):
                return self.make_idle(now, worker)
            message = WorkerMessage(WorkerCommand.REPLY, request.address, request.failure)
        self._reply_count += 1
        return [self.answer_client(worker.service, request, message), *self.make_idle(now, worker)]

    def _claim_reply(self, worker: RegisteredWorker, claim: ReplyClaim) -> bool:
        """Return whether this worker was the first to reply. If so, the request no longer waits for another."""
        if claim.worker is None:
            claim.worker = worker.routing_id
            worker.service.waiting.remove_if(lambda request: request.claim is claim)
        return claim.worker == worker.routing_id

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
                effects += self._time_out(now, worker)
            else:
                effects.append(SendMessage(WORKERS, [worker.routing_id, *self._heartbeat]))
        for service in list(self._services.values()):
            expired = service.drop_expired(now)
            self._count_dropped(EXPIRED, service, expired)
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
        if worker is None or worker.request is None or worker.reply_by == -math.inf:
            return
        if progress.sent_bytes:
            worker.request_sent_at = now
        worker.reply_by = now + self._limits.work_s
        self._set_busy_deadline(now, worker)

    def dropped_oversized(self, socket: str, sender: bytes) -> None:
        self._stop_waiting_for(socket, sender)

    def dropped_from_backlog(self, socket: str, frames: Frames) -> None:
        message = self._codec.decode(frames[1:])
        if message is not None and message.command is WorkerCommand.REPLY:
            self._stop_waiting_for(socket, frames[0])

    def _stop_waiting_for(self, socket: str, routing_id: bytes) -> None:
        """Let a worker time out now, because the driver has dropped what was probably its reply."""
        worker = self._workers.get(routing_id) if socket == WORKERS else None
        if worker is not None and worker.request is not None:
            worker.reply_by = -math.inf
            worker.lost_at = -math.inf

    def _set_busy_deadline(self, now: float, worker: RegisteredWorker) -> None:
        """Set the deadline after which a busy worker is considered lost."""
        if worker.sends_heartbeats_at_work:
            worker.lost_at = min(now + self._pulse.silence_s, worker.reply_by)
        else:
            worker.lost_at = worker.reply_by

    # -- lost clients --------------------------------------------------------------------------------------------------

    def unroutable(self, now: float, socket: str, routing_id: bytes) -> None:
        """Drop the waiting requests of a client that has given up."""
        skipped = self._overload.disconnected(routing_id, (service.waiting for service in self._services.values()))
        self._requests_dropped += skipped
        if self._overload.options.skips(routing_id):
            for worker in self._workers.values():
                if worker.request is not None and worker.request.address[0] == routing_id:
                    worker.request.is_skipped = True

    def reply_unsent(self, client: bytes) -> None:
        """Record that the latest reply could not be sent to its client."""
        self._overload.reply_unsent(client, self._reply_count)

    # -- lost workers --------------------------------------------------------------------------------------------------

    def unsent(self, now: float, socket: str, frames: Frames) -> list[Effect[None]]:
        """Remove a worker that has become unreachable. Subclasses handle the messages to clients."""
        worker = self._workers.get(frames[0]) if socket == WORKERS else None
        if worker is None:
            return []
        is_request = frames[1:] != self._heartbeat
        return self._remove_before_attempt(now, worker) if is_request else self._remove(now, worker)

    def interrupted(self, now: float, damage: Interruption) -> list[Effect[None]]:
        """Rebuild the indexes, and disconnect the busy workers, whose requests or replies may have lost a message."""
        for service in self._services.values():
            service.idle.clear()
            service.workers = 0
        self._overload.repair(service.waiting for service in self._services.values())
        # An overdue worker's reply may have lost a part too.
        self._overdue_workers.clear()
        busy = []
        for worker in self._workers.values():
            worker.service.workers += 1
            if worker.state is RegisteredWorkerState.IDLE and worker.request is None:
                worker.service.idle[worker.routing_id] = worker
            else:
                worker.state = RegisteredWorkerState.BUSY
                busy.append(worker)
        effects: list[Effect[None]] = []
        for worker in busy:
            effects += [*self._remove(now, worker), *self._send_disconnect(worker.routing_id)]
        for service in self._services.values():
            effects += self._dispatch(now, service)
        return effects

    def _time_out(self, now: float, worker: RegisteredWorker) -> list[Effect[None]]:
        """Remove a silent or hung worker. One with a request may only be slow, so it is not disconnected.

        It gets no more heartbeats, so it registers again by itself if it is in fact idle.
        """
        request = worker.request
        if request is None:
            return [*self._remove(now, worker), *self._send_disconnect(worker.routing_id)]
        if request.claim is None:
            request.claim = ReplyClaim(worker.routing_id if request.is_partly_answered else None)
        copy = QueuedRequest(request.address, (), request.expires_at)
        copy.claim = request.claim
        copy.failure = request.failure
        self._overdue_workers[worker.routing_id] = OverdueWorker(worker.service.name, copy)
        if len(self._overdue_workers) > MAX_OVERDUE_WORKERS:
            del self._overdue_workers[next(iter(self._overdue_workers))]
        return self._remove(now, worker)

    def _remove_before_attempt(self, now: float, worker: RegisteredWorker) -> list[Effect[None]]:
        """Remove a worker that has not begun its request, if it has one. That does not count as an attempt."""
        if worker.request is not None:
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
        is_answered_by_another = request.claim is not None and request.claim.worker not in (None, worker.routing_id)
        if is_answered_by_another:
            return []
        if request.is_skipped:
            self._count_dropped(SKIPPED, worker.service)
            return []
        if request.tries >= self._limits.tries or request.is_partly_answered:
            return self.give_up(worker.service, request)
        request.failure = None
        request.expires_at = now + self._limits.waiting_s
        worker.service.waiting.appendleft(request)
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

    def unroutable(self, now: float, socket: str, routing_id: bytes) -> None:
        if socket == CLIENTS:
            super().unroutable(now, socket, routing_id)

    def unsent(self, now: float, socket: str, frames: Frames) -> list[Effect[None]]:
        if socket == CLIENTS:
            self.reply_unsent(frames[0])
        return super().unsent(now, socket, frames)

    def count_unfinished(self, unread: Unread) -> int:
        return self.count_unanswered() + sum(1 for socket, _ in unread if socket == CLIENTS)
