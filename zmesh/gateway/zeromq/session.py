"""``MajordomoSession``: the requests of one ZeroMQ connection.

Clients use ZeroMQ's Majordomo protocol (``messages.py``). This module schedules their requests, and ``operations.py``
performs them. It uses these terms:

- A *write* is a request for one of the services in ``WRITES``, such as ``zmesh.send`` or ``zmesh.put``.
- An *acknowledgement* (``zmesh.ack``) confirms messages that the client has received. Acknowledgements and writes
  still run after their connection has closed (``SURVIVE_CLOSE``).
- A *lane* is a series of writes that run in order, independently of other lanes. The client names the lanes.
- A request uses one of the connection's *slots* from its start until its reply is sent.
- A request is *abandoned* when the client has said, with ``zmesh.abandon``, that it no longer waits for the reply.

Each request passes these stages:

1. ``receive`` parses it, and checks the limits.
2. It waits in a queue, unless a slot is free.
3. It joins a batch, whose task performs it (``_run_batch``).
4. Its reply waits until the socket accepts it (``_send_replies``). That frees the slot for the next request.

The kind of a request decides where it waits, and what shares its batch:

    request              waits for a slot in    its batch has
    call, subscription   ``_queue``             only this request
    acknowledgement      normally no queue      consecutive acknowledgements
    write                ``_queue``             consecutive writes; such batches run one at a time
    write, with lanes    ``_write_queue``       the writes of its lane; different lanes run concurrently
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Collection
from contextlib import nullcontext
from typing import TYPE_CHECKING, Final

from zmesh.errors import MessageTooLarge, NetworkError, NotJoined, PeerLost
from zmesh.frontend.authorization import AuthorizedRequest, Caller
from zmesh.frontend.errors import GONE, Overloaded
from zmesh.gateway.limits import MIB
from zmesh.gateway.zeromq import messages
from zmesh.gateway.zeromq.messages import MajordomoRequest, error_body
from zmesh.gateway.zeromq.operations import (
    ABANDON,
    ACK,
    ENDLESS_SERVICES,
    LANES,
    SURVIVE_CLOSE,
    WRITES,
    MajordomoOperations,
)
from zmesh.gateway.zeromq.workers import WorkerEndpoint
from zmesh.transport.curve_router import SEND_RETRIES

if TYPE_CHECKING:
    from zmesh.gateway.services.gateway import Gateway
    from zmesh.transport.curve_router import CurveConnection

logger = logging.getLogger("zmesh.gateway")

MAX_REQUEST_BYTES: Final = 16 * MIB
MAX_RUNNING: Final = 256  # Further requests of a connection wait in its queue.
MAX_RUNNING_WITH_LANES: Final = 2 * MAX_RUNNING  # Calls that wait for a busy agent must leave slots for writes.
# Acknowledgements bypass the queue, because the running requests may wait for the mailbox that they would empty.
MAX_EXTRA_ACKS: Final = 4096
MAX_SUBSCRIPTIONS: Final = MAX_RUNNING // 2  # Subscriptions never finish, so they must leave room for other requests.
MAX_QUEUED: Final = 50_000  # A connection with more unanswered requests is closed.
MAX_HELD_BYTES: Final = 64 * MIB  # One connection must not use up ``Limits.body_bytes``, which all of them share.
# A lane that holds ``MAX_HELD_BYTES`` leaves room for the others.
MAX_HELD_BYTES_WITH_LANES: Final = 2 * MAX_HELD_BYTES
ABANDONED_CHECK_S: Final = 0.1  # The check visits every open request, so it must not run for each abandoned one.
REVOCATION_GRACE_S: Final = 0.5  # The errors of a revoked key's requests are sent before its connection is closed.
TOO_MANY_REQUESTS: Final = 429  # ``Overloaded`` takes an HTTP status, because all frontends share it.

# Each entry is a request and its *rejection*, which is normally None. A request that was rejected on arrival is queued
# too, without its body, so that its error is sent in turn.
RequestQueue = deque[tuple[MajordomoRequest, NetworkError | None]]


class WriteLane(RequestQueue):
    """A batch of writes that wait for each other, but for no other write. Only the first one uses a running slot."""

    def __init__(self, name: bytes) -> None:
        super().__init__()
        self.name = name
        self.size_bytes = 0
        # The lane's task was cancelled only to stop the first write, so the other writes must still run.
        self.is_first_cancelled = False


class _ConnectionMemory:
    """Counts the bytes that a connection's requests *hold*, each from its arrival until its reply is sent."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self.held_bytes = 0
        self.limit_bytes = MAX_HELD_BYTES

    def hold(self, size_bytes: int) -> None:
        """Count bytes against the limits of this connection and of the gateway. Raises ``Overloaded``."""
        if self.held_bytes >= self.limit_bytes:
            raise Overloaded(
                f"this connection has {self.held_bytes} bytes in progress: wait for its replies", TOO_MANY_REQUESTS
            )
        self._gateway.load.reserve(size_bytes)
        self.held_bytes += size_bytes

    def release(self, size_bytes: int) -> None:
        self._gateway.load.release(size_bytes)
        self.held_bytes -= size_bytes


class MajordomoSession:
    """One connection, which can make requests. It can also serve functions, which ``WorkerEndpoint`` handles.

    All connections share one socket, so the gateway cannot slow a client down by not reading from it. Instead, requests
    wait in a bounded queue, and count as running until their reply is sent. A client that does not read its replies
    therefore stalls only itself.

    Requests start in the order of their arrival. Each task performs one *batch*: a single request, or consecutive
    writes, or consecutive acknowledgements. So a burst of sends reaches the node in one tick of the event loop, and
    the node and ZeroMQ can batch it too. For example, the burst "send, put, call, send" makes three batches: [send,
    put], [call] and [send]. The call runs concurrently, whereas the last send waits for the first batch.

    A batch is a queue that can grow while its task runs. The running request stays at its head until
    ``_complete_first`` removes it, and the task ends when the batch is empty.

    All writes run in order, so one that waits for a busy receiver delays the rest. A client avoids that with
    ``zmesh.lanes``, after which it names a ``WriteLane`` for each write.
    """

    def __init__(
        self, gateway: Gateway, caller: Caller, connection: CurveConnection, warn: Callable[[str], None]
    ) -> None:
        """``warn`` logs why the connection's worker gets no calls."""
        self._gateway = gateway
        # The caller has the identity and the rights of the client's CURVE key, which can be revoked at any time.
        self._caller = caller
        self._connection = connection
        self._operations = MajordomoOperations(gateway, caller, self._wait_for_last_writes)
        self._worker = WorkerEndpoint(caller, connection, gateway.tasks, warn)
        self._loop = asyncio.get_running_loop()
        self._is_reachable = True

        # These requests wait for a slot.
        self._queue: RequestQueue = deque()
        # Invariant: one slot is used by each request in an ordinary batch, by the first write of each lane, and by each
        # entry of ``_replies``. A request with a slot always ends in ``_replies``, even if it is cancelled or has no
        # reply, so only ``_send_replies`` frees slots.
        self._used_slots = 0
        self._memory = _ConnectionMemory(gateway)
        # The requests that never finish are remembered, so that their repetitions are recognized.
        self._endless_requests: set[MajordomoRequest] = set()

        # Maps each task to the service of its batch's first request, and to the batch.
        self._batches: dict[asyncio.Task[None], tuple[bytes, RequestQueue]] = {}
        # A request joins the latest batch if that is unfinished, and the request is for one of these services.
        self._latest_batch: RequestQueue = deque()
        self._latest_batch_services: Collection[bytes] = ()
        # Without lanes, this lock makes the batches of writes run one after another.
        self._write_lock = asyncio.Lock()

        # Each finished request waits here with its final reply, if it has one, and with the bytes that it holds.
        self._replies: deque[tuple[list[bytes] | None, int]] = deque()
        self._next_flush: asyncio.Handle | None = None

        self._uses_lanes = False
        # A lane exists only while it has writes.
        self._lanes: dict[bytes, WriteLane] = {}
        # With lanes, writes wait here for a slot, and not behind the calls in ``_queue``.
        self._write_queue: RequestQueue = deque()
        # This many writes wait behind the first one of their lane. They use no slot yet.
        self._waiting_in_lanes = 0

        # An abandoned request is identified by its envelope: the frames before the protocol header, such as an id.
        self._abandoned_envelopes: set[tuple[bytes, ...]] = set()
        self._abandoned_timer: asyncio.Handle | None = None

        self._stop_watching_rights = caller.listen(self._disconnect_if_revoked)

    # -- accepting requests --------------------------------------------------------------------------------------------

    def receive(self, frames: list[bytes]) -> None:
        """Handle a message of the client."""
        # Mark the client as reachable first, because this message may be from one of its agents.
        if not self._is_reachable:
            self.set_reachable(is_reachable=True)
        head, body_frames = messages.split_head(frames)
        protocol = head[-1]
        if protocol in (messages.WORKER_1, messages.WORKER_2):
            self._worker.receive(head, body_frames)
            return

        queued_count = len(self._queue) + len(self._write_queue) + self._waiting_in_lanes
        if queued_count >= MAX_QUEUED:
            text = "disconnected the ZeroMQ client %r, which has %d unanswered requests: it must wait for its replies"
            logger.warning(text, self._caller.name, MAX_QUEUED)
            self._connection.cut()
            return

        request = None
        try:
            request = messages.parse_request(head, body_frames)
            if request.service == ABANDON:
                self._abandon(request.envelope)
                return
            if request.service == LANES:
                self._uses_lanes = True
                self._memory.limit_bytes = MAX_HELD_BYTES_WITH_LANES
            self._enqueue(request)
        except NetworkError as error:
            service = request.service if request else b""
            self._reject(MajordomoRequest(head, service), error)

    def _reject(self, request: MajordomoRequest, error: NetworkError) -> None:
        """Queue a request that will only be answered with ``error``."""
        queue = self._write_queue if self._uses_lanes and request.service in WRITES else self._queue
        # The traceback would keep the request's body in memory.
        queue.append((request, error.with_traceback(None)))
        self._start_queued()

    def _enqueue(self, request: MajordomoRequest) -> None:
        """Start a request, or queue it if no slot is free. Raises ``NetworkError`` if it exceeds a limit."""
        size_bytes = request.size_bytes
        if size_bytes > MAX_REQUEST_BYTES:
            raise MessageTooLarge(
                f"the request has {size_bytes} bytes, but the limit is {MAX_REQUEST_BYTES}: send it in parts"
            )
        is_endless = request.service in ENDLESS_SERVICES
        if is_endless and request in self._endless_requests:
            # Clients repeat their subscriptions, because ZeroMQ hides that it has reconnected.
            self._operations.handle_repeated(request)
            return
        if is_endless and len(self._endless_requests) >= MAX_SUBSCRIPTIONS:
            raise Overloaded(
                f"a connection can have {MAX_SUBSCRIPTIONS} subscriptions, agents and watches: use wildcards",
                TOO_MANY_REQUESTS,
            )

        if self._uses_lanes and request.service in WRITES:
            self._enqueue_for_lane(request, size_bytes)
            return
        self._memory.hold(size_bytes)
        if is_endless:
            self._endless_requests.add(request)
        bypasses_queue = request.service == ACK and self._used_slots < MAX_RUNNING + MAX_EXTRA_ACKS
        has_free_slot = self._used_slots < MAX_RUNNING and not self._queue
        if bypasses_queue or has_free_slot:
            self._add_to_batch(request, rejection=None)
        else:
            self._queue.append((request, None))

    def _enqueue_for_lane(self, request: MajordomoRequest, size_bytes: int) -> None:
        """Add a write to its lane, or queue it if no slot is free. Raises ``Overloaded``."""
        # No lane can be full unless the whole connection holds at least as much.
        if self._memory.held_bytes >= MAX_HELD_BYTES:
            self._check_lane_has_room(request.lane)
        self._memory.hold(size_bytes)
        if self._used_slots < MAX_RUNNING_WITH_LANES and not self._write_queue:
            self._add_to_lane(request, rejection=None)
        else:
            self._write_queue.append((request, None))

    def _check_lane_has_room(self, name: bytes) -> None:
        lane = self._lanes.get(name)
        if lane is not None and lane.size_bytes >= MAX_HELD_BYTES:
            raise Overloaded(
                f"{lane.size_bytes} bytes are queued before this write: wait for their replies", TOO_MANY_REQUESTS
            )

    # -- starting requests ---------------------------------------------------------------------------------------------

    def _start_queued(self) -> None:
        if self._write_queue:
            self._fill_slots_from(self._write_queue, MAX_RUNNING_WITH_LANES, self._add_to_lane)
        if self._queue:
            self._fill_slots_from(self._queue, MAX_RUNNING, self._add_to_batch)

    def _fill_slots_from(
        self, queue: RequestQueue, max_running: int, start: Callable[[MajordomoRequest, NetworkError | None], None]
    ) -> None:
        while queue and self._used_slots < max_running:
            request, rejection = queue.popleft()
            # Drop the request if the gateway has disconnected the client, or is shutting down.
            if self._connection.was_cut or self._gateway.closing.done():
                self._memory.release(request.size_bytes)
                continue
            start(request, rejection)

    def _add_to_batch(self, request: MajordomoRequest, rejection: NetworkError | None) -> None:
        """Take a slot, and add the request to the latest batch or to a new one."""
        self._used_slots += 1
        service = request.service
        # An empty batch has finished, and its task takes no more requests.
        joins_latest_batch = self._latest_batch and service in self._latest_batch_services
        if not joins_latest_batch:
            self._latest_batch = deque()
            if service in WRITES:
                self._latest_batch_services = WRITES
            elif service == ACK:
                self._latest_batch_services = (ACK,)
            else:
                self._latest_batch_services = ()
            self._spawn_batch(service, self._latest_batch)
        self._latest_batch.append((request, rejection))

    def _spawn_batch(self, service: bytes, batch: RequestQueue) -> None:
        task = self._gateway.tasks.spawn(self._run_batch(service, batch), "a ZeroMQ request")
        self._batches[task] = service, batch
        task.add_done_callback(self._on_batch_done)

    def _add_to_lane(self, request: MajordomoRequest, rejection: NetworkError | None) -> None:
        """Append a write to its lane. The first write creates the lane and its task, and takes a slot."""
        lane = self._lanes.get(request.lane)
        if lane is None:
            lane = self._lanes[request.lane] = WriteLane(request.lane)
            self._used_slots += 1
            self._spawn_batch(request.service, lane)
        else:
            self._waiting_in_lanes += 1
        lane.append((request, rejection))
        lane.size_bytes += request.size_bytes

    def _advance_lane(self, lane: WriteLane, finished: MajordomoRequest) -> None:
        """Give the lane's next write a slot, or remove the lane if it is empty."""
        lane.size_bytes -= finished.size_bytes
        lane.is_first_cancelled = False
        if lane:
            # The finished write keeps its own slot until its reply is sent, so this may exceed the limit of slots.
            self._waiting_in_lanes -= 1
            self._used_slots += 1
        else:
            del self._lanes[lane.name]

    # -- running batches -----------------------------------------------------------------------------------------------

    async def _run_batch(self, service: bytes, batch: RequestQueue) -> None:
        """Perform all requests of a batch. One that fails is answered with its error, and the others continue."""
        needs_lock = service in WRITES and not isinstance(batch, WriteLane)
        async with self._write_lock if needs_lock else nullcontext():
            while batch:
                try:
                    await self._run_until_error(batch)
                except NetworkError as error:
                    self._fail_first(batch, error_body(error))
                except Exception as error:  # noqa: BLE001  # It is reported as a bug, and the client must not wait.
                    self._gateway.tasks.failed("a ZeroMQ request", error)
                    body = messages.ERROR, b"InternalError", b"see the log of the gateway's node"
                    self._fail_first(batch, body)

    async def _run_until_error(self, batch: RequestQueue) -> None:
        """Perform the requests of a batch in order. One that raises an error stays first in the batch."""
        with AuthorizedRequest(self._caller) as authorized:
            while batch:
                request, rejection = batch[0]
                # The batch shares one ``AuthorizedRequest``, so forget the rights that the previous request needed.
                authorized.checks.clear()
                # A lane can be long enough to block the event loop, so yield once per ``MAX_RUNNING`` requests.
                if self._waiting_in_lanes and len(batch) % MAX_RUNNING == 0:
                    await asyncio.sleep(0)
                if rejection is not None:
                    raise rejection

                body = None  # Without a body, no final reply is sent.
                if self._connection.is_open or request.service in SURVIVE_CLOSE:
                    body = await self._operations.perform(request, self._send_parts)
                # The key may have been revoked, or the policy changed, while the request was running.
                if body is not None:
                    self._caller.check_valid()
                if authorized.refusal is not None:
                    raise authorized.refusal

                if body is None:
                    self._complete_first(batch, frames=None)
                else:
                    self._complete_first(batch, request.reply(body), extra_bytes=len(body) - request.size_bytes)

    def _on_batch_done(self, task: asyncio.Task[None]) -> None:
        """Release the requests that a finished task has left unanswered, because it was cancelled.

        If only the first write of a lane was cancelled, the rest of the lane continues in a new task.
        """
        service, batch = self._batches.pop(task)
        is_only_first_cancelled = isinstance(batch, WriteLane) and batch.is_first_cancelled
        if is_only_first_cancelled and not self._gateway.closing.done():
            self._complete_first(batch, frames=None)
            if batch:
                self._spawn_batch(service, batch)
            return
        while batch:
            self._complete_first(batch, frames=None)

    # -- sending replies -----------------------------------------------------------------------------------------------

    def _complete_first(self, batch: RequestQueue, frames: list[bytes] | None, extra_bytes: int = 0) -> None:
        """Remove the first request from a batch, and queue its reply. If ``frames`` is None, no reply is sent.

        ``extra_bytes`` says how much larger the reply is than its request. A request of 100 bytes already holds enough
        for a reply of 80. A reply of 1,000 is sent at once if possible, and must otherwise hold 900 more while it
        waits. If that raises ``Overloaded``, the request is still first in the batch, and is answered with that error.
        """
        request, _ = batch[0]
        size_bytes = request.size_bytes
        unsent_frames = frames
        if frames and extra_bytes > 0:
            # Start no queued requests here, because they could extend this batch and block the event loop.
            self._send_replies()
            was_sent = not self._replies and self._connection.try_send(frames)
            if was_sent:
                unsent_frames = None
            else:
                self._memory.hold(extra_bytes)
                size_bytes += extra_bytes

        batch.popleft()
        if isinstance(batch, WriteLane):
            self._advance_lane(batch, request)
        if request.service in ENDLESS_SERVICES:
            self._endless_requests.discard(request)
        self._replies.append((unsent_frames, size_bytes))
        if not batch:
            self._send_replies_and_start_queued()
        elif self._next_flush is None:  # The next request may have to wait, and must not delay this reply.
            self._next_flush = self._loop.call_soon(self._send_replies_and_start_queued)

    def _fail_first(self, batch: RequestQueue, error_frames: tuple[bytes, ...]) -> None:
        request, _ = batch[0]
        self._complete_first(batch, request.reply(*error_frames))

    def _send_replies_and_start_queued(self, last_pause_s: float = 0.0) -> None:
        """Send the waiting replies, and start queued requests in the slots that this frees."""
        self._send_replies(last_pause_s)
        self._start_queued()

    def _send_replies(self, last_pause_s: float = 0.0) -> None:
        """Send the waiting replies together, which wakes ZeroMQ's I/O thread less often.

        If the socket's queue is full, retry with backoff. ``last_pause_s`` is the delay that preceded this attempt.
        """
        if self._next_flush is not None:
            self._next_flush.cancel()
            self._next_flush = None
        pause_s = last_pause_s
        released_bytes = 0
        while self._replies:
            frames, size_bytes = self._replies[0]
            if frames and not self._connection.try_send(frames):
                pause_s = SEND_RETRIES.longer(pause_s)
                self._next_flush = self._loop.call_later(pause_s, self._send_replies_and_start_queued, pause_s)
                break
            self._replies.popleft()
            released_bytes += size_bytes
            self._used_slots -= 1
            pause_s = 0.0
        self._memory.release(released_bytes)

    async def _send_parts(self, request: MajordomoRequest, *bodies: bytes) -> None:
        """Send partial replies, such as the items of a stream. They wait for the socket, and not in ``_replies``."""
        self._caller.check_valid()
        for body in bodies:
            frames = request.reply(body, command=messages.PARTIAL)
            if not self._connection.try_send(frames):
                await self._wait_and_send(frames, len(body) - request.size_bytes)
        if not self._connection.is_open:  # The part was dropped, so its event must not count as sent.
            raise PeerLost(GONE)

    async def _wait_and_send(self, frames: list[bytes], extra_bytes: int) -> None:
        """Send a partial reply when the socket has room. Until then, hold the bytes by which it exceeds its request."""
        if extra_bytes <= 0:
            await self._connection.send(frames)
            return
        self._memory.hold(extra_bytes)
        try:
            await self._connection.send(frames)
        finally:
            self._memory.release(extra_bytes)

    # -- abandoned requests --------------------------------------------------------------------------------------------

    def _abandon(self, envelope: tuple[bytes, ...]) -> None:
        """Note that the client no longer waits for the request with this envelope."""
        if not self._abandoned_envelopes:
            self._abandoned_timer = self._loop.call_later(ABANDONED_CHECK_S, self._check_abandoned)
        self._abandoned_envelopes.add(envelope)

    def _check_abandoned(self) -> None:
        """Let the abandoned requests run, until others need their slots or their memory."""
        is_full = self._memory.held_bytes >= MAX_HELD_BYTES or self._waiting_in_lanes >= MAX_QUEUED // 2
        if is_full or self._queue or self._write_queue:
            self._cancel_abandoned()
            self._abandoned_envelopes.clear()
            return
        # Forget the abandoned requests that have finished meanwhile.
        self._abandoned_envelopes &= {request.envelope for _, batch in self._batches.values() for request, _ in batch}
        if self._abandoned_envelopes:
            self._abandoned_timer = self._loop.call_later(ABANDONED_CHECK_S, self._check_abandoned)

    def _cancel_abandoned(self) -> None:
        """Drop the abandoned requests that are waiting, and cancel the running ones, except writes outside a lane."""
        self._remove_abandoned(self._queue)
        self._remove_abandoned(self._write_queue)
        for task, (_, batch) in self._batches.items():
            if batch and isinstance(batch, WriteLane):
                self._cancel_abandoned_in_lane(batch, task)
            elif any(self._should_cancel(request) and request.service not in WRITES for request, _ in batch):
                task.cancel()

    def _cancel_abandoned_in_lane(self, lane: WriteLane, task: asyncio.Task[None]) -> None:
        """Drop the abandoned writes that wait in a lane, and cancel the running one if it is abandoned too."""
        running, rejection = lane.popleft()
        removed = self._remove_abandoned(lane)
        lane.appendleft((running, rejection))
        self._waiting_in_lanes -= len(removed)
        lane.size_bytes -= sum(request.size_bytes for request in removed)

        if self._should_cancel(running):
            # ``_on_batch_done`` continues the lane in a new task.
            lane.is_first_cancelled = True
            task.cancel()

    def _should_cancel(self, request: MajordomoRequest) -> bool:
        return (
            request.envelope in self._abandoned_envelopes
            and request.service != ACK
            and request.service not in ENDLESS_SERVICES
        )

    def _remove_abandoned(self, waiting: RequestQueue) -> list[MajordomoRequest]:
        """Remove the abandoned requests from a queue, and return them. The others keep their order."""
        removed = []
        for _ in range(len(waiting)):
            request, rejection = waiting.popleft()
            if self._should_cancel(request):
                self._memory.release(request.size_bytes)
                removed.append(request)
            else:
                waiting.append((request, rejection))
        return removed

    # -- revoked and unreachable clients -------------------------------------------------------------------------------

    def _disconnect_if_revoked(self) -> None:
        if not self._caller.is_valid():
            self._loop.call_later(REVOCATION_GRACE_S, self._connection.cut)

    def set_reachable(self, *, is_reachable: bool) -> None:
        """Record whether the client is reachable. While it is not, its work goes to other agents where possible."""
        if is_reachable and self._is_reachable:
            return
        # The gateway probes the connection regularly, and calls this method with each result. Pass on every failure,
        # and not only the first, because another agent may have taken over the client's work in the meantime.
        self._is_reachable = is_reachable
        self._operations.set_reachable(is_reachable=is_reachable)

    # -- closing -------------------------------------------------------------------------------------------------------

    def fail_requests(self) -> None:
        """Answer all requests with an error, because the node shuts down."""
        body = error_body(NotJoined("the gateway's node is shutting down: repeat the request when it has restarted"))
        cancelled = []
        for task, (_, batch) in self._batches.items():
            was_running = task.cancel()
            if was_running:
                cancelled.append(batch)
        failed = [request for batch in (*cancelled, self._queue, self._write_queue) for request, _ in batch]
        self._send_replies_and_start_queued()
        for request in failed:
            self._connection.try_send(request.reply(*body))

    def close(self) -> None:
        """Handle the end of the connection. Writes still finish, so that a program can publish and exit."""
        self._stop_watching_rights()
        self._worker.close()
        if self._abandoned_timer is not None:
            self._abandoned_timer.cancel()
        for task, (service, _) in self._batches.items():
            if service not in SURVIVE_CLOSE:
                task.cancel()
        self._send_replies_and_start_queued()

    async def _wait_for_last_writes(self) -> None:
        """If the connection has closed, wait for the requests that survive it."""
        while not self._connection.is_open:
            self._send_replies_and_start_queued()
            tasks = [task for task, (service, _) in self._batches.items() if service not in ENDLESS_SERVICES]
            if not tasks:
                return
            await asyncio.wait(tasks)
