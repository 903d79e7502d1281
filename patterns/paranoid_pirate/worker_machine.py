"""The state machine of a worker, in Paranoid Pirate and Majordomo."""

from __future__ import annotations

import enum
import random
from collections import deque
from typing import Final

from zmesh.base.backoff import Backoff
from zmesh.errors import UsageError
from zmesh.patterns.machine.handlers import ErrorReply, accepts_errors
from zmesh.patterns.machine.protocol import (
    ConnectionHealth,
    DeliverItem,
    Effect,
    Frames,
    Interruption,
    PatternMachine,
    Progress,
    ReopenSocket,
    SendMessage,
    StateTable,
)
from zmesh.patterns.machine.settings import Pulse, setting
from zmesh.patterns.paranoid_pirate.messages import (
    ACCEPTS_LEAVE,
    COUNTS_PARTS,
    NOBODY,
    PART_COUNT,
    QUEUE,
    WorkerCodec,
    WorkerCommand,
    WorkerMessage,
    parts_lost,
)


class WorkerState(enum.Enum):
    IDLE = "idle"
    WORKING = "working"
    PAUSING = "pausing"  # The worker is backing off before it reconnects.
    ORPHANED = "orphaned"  # The queue disconnected the worker during a request.
    STOPPED = "stopped"  # The worker is unregistered, because its handler has failed or it is leaving.


class WorkerEvent(enum.Enum):
    # Each value labels an arrow of the state diagram in the documentation, as "cause" or "cause / action".
    REQUEST = "request / deliver it"
    REPLY = "done / send the reply"
    LOST = "queue silent, or disconnects"
    DISMISSED = "queue disconnects"
    RETRY = "pause over / reopen, READY"
    LATE = "done / drop the reply, reopen, READY"
    FAILED = "handler fails / reopen"
    RETIRE = "stops before a handler begins / LEAVE"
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
        (WorkerState.IDLE, WorkerEvent.RETIRE, WorkerState.STOPPED),
        (WorkerState.WORKING, WorkerEvent.RETIRE, WorkerState.STOPPED),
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
        # The worker's owner sets this when it passes the delivered request to the handler.
        self.has_handler_begun = False
        self._parts_sent = 0
        self._has_lost_part = False
        self._has_lost_request = False
        self._does_queue_accept_leave = False
        self._is_connected = True
        self._buffered_requests: deque[WorkerMessage] = deque()  # These requests arrived while the worker was busy.
        self._consecutive_disconnects = 0
        # The next message is a heartbeat or, in the state PAUSING, the READY on a new connection.
        self._next_send_at = 0.0
        self._queue_lost_at = 0.0  # The queue is considered dead if it stays silent until this time.

    def start(self, now: float) -> WorkerEffects:
        self.state = WorkerState.IDLE
        self._queue_lost_at = now + self._pulse.silence_s
        self._buffered_requests.clear()
        self.has_handler_begun = False
        self._parts_sent = 0
        self._has_lost_part = False
        self._has_lost_request = False
        return self._send(now, self._ready_message)

    def meet_peer(self, socket: str, routing_id: bytes | None) -> None:
        self._does_queue_accept_leave = routing_id is None or routing_id.startswith(ACCEPTS_LEAVE)

    def update_health(self, socket: str, health: ConnectionHealth) -> None:
        self._is_connected = health.is_established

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

    def dropped_oversized(self, socket: str, sender: bytes) -> None:
        """Reconnect at the next heartbeat. Otherwise, the queue would wait ``work_s`` for a reply."""
        self._has_lost_request = True

    def send_part(self, now: float, body: Frames) -> WorkerEffects:
        """Send a partial reply. Use ``reply`` for the last part."""
        self._check_working()
        message = WorkerMessage(WorkerCommand.PARTIAL, self._reply_address, body)
        if not self._codec.encode(message):
            raise UsageError(
                "this protocol does not support partial replies: use Majordomo with version=2 on both sides"
            )
        if self.state is not WorkerState.WORKING or self._has_lost_part:
            return []
        self._parts_sent += 1
        return self._send(now, message)

    def unsent(self, now: float, socket: str, frames: Frames) -> WorkerEffects:
        """Fail a streamed reply that has lost a part. The worker discards the remaining parts."""
        message = self._codec.decode(frames)
        if message is not None and message.command is WorkerCommand.PARTIAL:
            self._has_lost_part = True
        return []

    def reply(self, now: float, body: Frames) -> WorkerEffects:
        """Send the reply, or its last part. An error reply is sent only to a client that understands it."""
        self._check_working()
        if self.state is WorkerState.ORPHANED:
            return self._reconnect(now, WorkerEvent.LATE)
        self.state = WORKER_STATES.after(self.state, WorkerEvent.REPLY)
        self._queue_lost_at = now + self._pulse.silence_s
        self.has_handler_begun = False
        if self._parts_sent:
            body = self._end_stream(body)
        if type(body) is ErrorReply and not accepts_errors(self._reply_address):
            message = self._give_back_message(body)
        else:
            message = WorkerMessage(WorkerCommand.REPLY, self._reply_address, body)
        return [*self._send(now, message), *self._begin_next()]

    def _end_stream(self, body: Frames) -> Frames:
        """Return the last part of a streamed reply, from which the client can tell whether it has got all parts."""
        if self._has_lost_part:
            body = parts_lost("the worker's send buffer was full: stream more slowly, or use Transfer")
        elif type(body) is not ErrorReply and self._reply_address[0].startswith(COUNTS_PARTS):
            body = [PART_COUNT + b"%d" % self._parts_sent, *body]
        self._parts_sent = 0
        self._has_lost_part = False
        return body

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
        disconnect = self._disconnect(now)
        self.state = WORKER_STATES.after(self.state, WorkerEvent.FAILED)
        return [*disconnect, ReopenSocket(QUEUE, lingers=bool(disconnect))]

    def interrupted(self, now: float, damage: Interruption) -> WorkerEffects:
        """Leave the connection, on which a request or a part of a reply may be missing. The queue reassigns it."""
        disconnect = [] if damage.reopened else self._disconnect(now)
        effects = [*disconnect, ReopenSocket(QUEUE, lingers=bool(disconnect))]
        if self.state is WorkerState.WORKING:
            self.state = WORKER_STATES.after(self.state, WorkerEvent.DISMISSED)
        elif self.state is WorkerState.IDLE:
            effects += self.start(now)
        return effects

    def resume(self, now: float) -> WorkerEffects:
        """Register with the queue again, if ``abandon`` has disconnected this worker."""
        if self.state is not WorkerState.STOPPED:
            return []
        self.state = WORKER_STATES.after(self.state, WorkerEvent.RESUME)
        return self.start(now)

    def retire(self, now: float) -> WorkerEffects:
        """Send LEAVE, so that the queue reassigns any request that it has sent, without counting an attempt.

        A reply also asks for the next request, so a worker that stops in a busy pool nearly always gets one more.
        """
        # Without a connection, closing would wait for a message that no queue needs.
        is_registered = self._is_connected and self.state in (WorkerState.IDLE, WorkerState.WORKING)
        if not is_registered or self.has_handler_begun or not self._does_queue_accept_leave:
            return []
        self.state = WORKER_STATES.after(self.state, WorkerEvent.RETIRE)
        return self._send(now, WorkerMessage(WorkerCommand.LEAVE))

    def leave(self, now: float) -> WorkerEffects:
        """Tell the queue that this worker closes."""
        return [*self.retire(now), *self._disconnect(now)]

    def _disconnect(self, now: float) -> WorkerEffects:
        """Send DISCONNECT to the queue, if the protocol has that command."""
        return self._send(now, WorkerMessage(WorkerCommand.DISCONNECT))

    def handle_timeout(self, now: float) -> WorkerEffects:
        if self.state in (WorkerState.ORPHANED, WorkerState.STOPPED):
            return []
        if self.state is WorkerState.PAUSING:
            return self._reconnect(now, WorkerEvent.RETRY) if now >= self._next_send_at else []
        if self.state is WorkerState.IDLE and (now >= self._queue_lost_at or self._has_lost_request):
            self.state = WORKER_STATES.after(self.state, WorkerEvent.LOST)
            disconnect = self._disconnect(now)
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
