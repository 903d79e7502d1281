"""``MajordomoSession``: the requests of one ZeroMQ connection.

Clients use ZeroMQ's Majordomo protocol (``messages.py``). This module schedules their requests, and ``operations.py``
performs them. It uses these terms:

- A *write* is a request for one of the services in ``WRITES``, such as ``zmesh.send`` or ``zmesh.put``.
- A *lane* is a series of writes that run in order, independently of other lanes. The client names the lanes.
- A request uses one of the connection's *slots* from its start until its reply is sent.
- A request is *abandoned* when the client has said, with ``zmesh.abandon``, that it no longer waits for the reply.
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
    LANES,
    SUBSCRIPTIONS,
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

# A request that was rejected on arrival waits with its error, and without its body.
Requests = deque[tuple[MajordomoRequest, NetworkError | None]]


class WriteLane(Requests):
    """A batch of writes that wait for each other, but for no other write. Only the first one uses a running slot."""

    def __init__(self, name: bytes) -> None:
        super().__init__()
        self.name = name
        self.size_bytes = 0
        self.is_first_cancelled = False


class MajordomoSession:
    """One connection, which can make requests and be a worker.

    All connections share one socket, so the gateway cannot slow a client down by not reading from it. Instead, requests
    wait in a bounded queue, and count as running until their reply is sent. A client that does not read its replies
    therefore stalls only itself.

    Requests start in the order of their arrival. Each task performs one *batch*: a single request, or consecutive
    writes, or consecutive acknowledgements. So a burst of sends reaches the node in one tick of the event loop, and
    the node and ZeroMQ can batch it too.

    All writes run in order, so one that waits for a busy receiver delays the rest. A client avoids that with
    ``zmesh.lanes``, after which it names a ``WriteLane`` for each write.
    """

    def __init__(
        self, gateway: Gateway, caller: Caller, connection: CurveConnection, warn: Callable[[str], None]
    ) -> None:
        """``warn`` logs why the connection's worker gets no calls."""
        self._gateway = gateway
        self._caller = caller
        self._connection = connection
        self._operations = MajordomoOperations(gateway, caller, self._last_writes)
        self._worker = WorkerEndpoint(caller, connection, gateway.tasks, warn)
        self._loop = asyncio.get_running_loop()
        self._queue: Requests = deque()
        self._running = 0
        # Maps each task to the service of its batch's first request, and to the batch.
        self._batches: dict[asyncio.Task[None], tuple[bytes, Requests]] = {}
        # A request joins the latest batch if that is unfinished, and the request is for one of these services.
        self._latest: Requests = deque()
        self._joinable: Collection[bytes] = ()
        # Each finished request waits here with its final reply, if it has one, and with the bytes that it holds.
        self._replies: deque[tuple[list[bytes] | None, int]] = deque()
        self._next_flush: asyncio.Handle | None = None
        self._subscriptions: set[MajordomoRequest] = set()
        self._held_bytes = 0
        self._is_reachable = True
        self._writing = asyncio.Lock()
        self._uses_lanes = False
        self._lanes: dict[bytes, WriteLane] = {}
        self._lane_queue: Requests = deque()  # Writes wait here for a slot, and not behind the calls in ``_queue``.
        self._waiting_in_lanes = 0
        self._abandoned: set[tuple[bytes, ...]] = set()  # These are the envelopes of requests that nobody waits for.
        self._abandoned_check: asyncio.Handle | None = None
        self._stop_listening = caller.listen(self._check_key)

    def _check_key(self) -> None:
        if not self._caller.is_valid():
            self._loop.call_later(REVOCATION_GRACE_S, self._connection.cut)

    def set_reachable(self, *, is_reachable: bool) -> None:
        """While the client is unreachable, prefer others to its replaceable agents and its members of queue groups."""
        if not (is_reachable and self._is_reachable):
            self._is_reachable = is_reachable
            self._operations.set_reachable(is_reachable=is_reachable)

    def receive(self, frames: list[bytes]) -> None:
        """Handle a message of the client."""
        # Mark the client as reachable first, because this message may be from one of its agents.
        if not self._is_reachable:
            self.set_reachable(is_reachable=True)
        head, rest = messages.split_head(frames)
        if head[-1] in (messages.WORKER_1, messages.WORKER_2):
            self._worker.receive(head, rest)
            return
        if len(self._queue) + len(self._lane_queue) + self._waiting_in_lanes >= MAX_QUEUED:
            text = "disconnected the ZeroMQ client %r, which has %d unanswered requests: it must wait for its replies"
            logger.warning(text, self._caller.name, MAX_QUEUED)
            self._connection.cut()
            return
        request = None
        try:
            request = messages.parse_request(head, rest)
            if request.service == ABANDON:
                self._abandon(request.envelope)
                return
            if request.service == LANES:
                self._uses_lanes = True
            self._enqueue(request)
        except NetworkError as error:
            rejected = MajordomoRequest(head, request.service if request else b"")
            queue = self._lane_queue if self._uses_lanes and rejected.service in WRITES else self._queue
            queue.append((rejected, error.with_traceback(None)))
            self._start_queued()

    def _enqueue(self, request: MajordomoRequest) -> None:
        size_bytes = request.size_bytes
        if size_bytes > MAX_REQUEST_BYTES:
            raise MessageTooLarge(
                f"the request has {size_bytes} bytes, but the limit is {MAX_REQUEST_BYTES}: send it in parts"
            )
        is_subscription = request.service in SUBSCRIPTIONS
        if is_subscription and request in self._subscriptions:
            # Clients repeat their subscriptions, because ZeroMQ hides that it has reconnected.
            self._operations.repeat(request)
            return
        if is_subscription and len(self._subscriptions) >= MAX_SUBSCRIPTIONS:
            raise Overloaded(
                f"a connection can have {MAX_SUBSCRIPTIONS} subscriptions, agents and watches: use wildcards", 429
            )
        if self._uses_lanes and request.service in WRITES:
            self._enqueue_for_lane(request, size_bytes)
            return
        self._hold(size_bytes)
        if is_subscription:
            self._subscriptions.add(request)
        bypasses_queue = request.service == ACK and self._running < MAX_RUNNING + MAX_EXTRA_ACKS
        if bypasses_queue or (self._running < MAX_RUNNING and not self._queue):
            self._start(request, None)
        else:
            self._queue.append((request, None))

    def _enqueue_for_lane(self, request: MajordomoRequest, size_bytes: int) -> None:
        if self._held_bytes >= MAX_HELD_BYTES:
            lane = self._lanes.get(request.lane)
            if lane is not None and lane.size_bytes >= MAX_HELD_BYTES:
                raise Overloaded(f"{lane.size_bytes} bytes are queued before this write: wait for their replies", 429)
        self._hold(size_bytes)
        if self._running < MAX_RUNNING_WITH_LANES and not self._lane_queue:
            self._add_to_lane(request, None)
        else:
            self._lane_queue.append((request, None))

    def _hold(self, size_bytes: int) -> None:
        limit_bytes = MAX_HELD_BYTES_WITH_LANES if self._uses_lanes else MAX_HELD_BYTES
        if self._held_bytes >= limit_bytes:
            raise Overloaded(f"this connection has {self._held_bytes} bytes in progress: wait for its replies", 429)
        self._gateway.load.reserve(size_bytes)
        self._held_bytes += size_bytes

    def _release(self, size_bytes: int) -> None:
        self._gateway.load.release(size_bytes)
        self._held_bytes -= size_bytes

    def _start_queued(self) -> None:
        if self._lane_queue:
            self._start_from(self._lane_queue, MAX_RUNNING_WITH_LANES, self._add_to_lane)
        if self._queue:
            self._start_from(self._queue, MAX_RUNNING, self._start)

    def _start_from(
        self, queue: Requests, max_running: int, start: Callable[[MajordomoRequest, NetworkError | None], None]
    ) -> None:
        while queue and self._running < max_running:
            request, error = queue.popleft()
            if self._connection.was_cut or self._gateway.closing.done():
                self._release(request.size_bytes)
                continue
            start(request, error)

    def _start(self, request: MajordomoRequest, rejection: NetworkError | None) -> None:
        self._running += 1
        service = request.service
        if not (self._latest and service in self._joinable):
            self._latest = deque()
            self._joinable = WRITES if service in WRITES else (ACK,) if service == ACK else ()
            self._spawn(service, self._latest)
        self._latest.append((request, rejection))

    def _spawn(self, service: bytes, batch: Requests) -> None:
        task = self._gateway.tasks.spawn(self._answer(service, batch), "a ZeroMQ request")
        self._batches[task] = service, batch
        task.add_done_callback(self._finish)

    def _add_to_lane(self, request: MajordomoRequest, rejection: NetworkError | None) -> None:
        lane = self._lanes.get(request.lane)
        if lane is None:
            lane = self._lanes[request.lane] = WriteLane(request.lane)
            self._running += 1
            self._spawn(request.service, lane)
        else:
            self._waiting_in_lanes += 1
        lane.append((request, rejection))
        lane.size_bytes += request.size_bytes

    def _advance_lane(self, lane: WriteLane, finished: MajordomoRequest) -> None:
        lane.size_bytes -= finished.size_bytes
        lane.is_first_cancelled = False
        if lane:
            self._waiting_in_lanes -= 1
            self._running += 1
        else:
            del self._lanes[lane.name]

    def _abandon(self, envelope: tuple[bytes, ...]) -> None:
        if not self._abandoned:
            self._abandoned_check = self._loop.call_later(ABANDONED_CHECK_S, self._check_abandoned)
        self._abandoned.add(envelope)

    def _check_abandoned(self) -> None:
        """Let the abandoned requests run, until others need their slots or their memory."""
        is_full = self._held_bytes >= MAX_HELD_BYTES or self._waiting_in_lanes >= MAX_QUEUED // 2
        if is_full or self._queue or self._lane_queue:
            self._cancel_abandoned()
            self._abandoned.clear()
            return
        self._abandoned &= {request.envelope for _, batch in self._batches.values() for request, _ in batch}
        if self._abandoned:
            self._abandoned_check = self._loop.call_later(ABANDONED_CHECK_S, self._check_abandoned)

    def _cancel_abandoned(self) -> None:
        """Drop the abandoned requests that are waiting, and cancel the running ones, except writes outside a lane."""
        self._remove_abandoned(self._queue)
        self._remove_abandoned(self._lane_queue)
        for task, (_, batch) in self._batches.items():
            if batch and isinstance(batch, WriteLane):
                first, rejection = batch.popleft()
                removed = self._remove_abandoned(batch)
                batch.appendleft((first, rejection))
                self._waiting_in_lanes -= len(removed)
                batch.size_bytes -= sum(request.size_bytes for request in removed)
                if self._may_cancel(first):
                    batch.is_first_cancelled = True
                    task.cancel()
            elif any(self._may_cancel(request) and request.service not in WRITES for request, _ in batch):
                task.cancel()

    def _may_cancel(self, request: MajordomoRequest) -> bool:
        return request.envelope in self._abandoned and request.service != ACK and request.service not in SUBSCRIPTIONS

    def _remove_abandoned(self, waiting: Requests) -> list[MajordomoRequest]:
        removed = []
        for _ in range(len(waiting)):
            request, rejection = waiting.popleft()
            if self._may_cancel(request):
                self._release(request.size_bytes)
                removed.append(request)
            else:
                waiting.append((request, rejection))
        return removed

    async def _last_writes(self) -> None:
        """If the connection has closed, wait for the requests that survive it."""
        while not self._connection.is_open:
            self._flush()
            tasks = [task for task, (service, _) in self._batches.items() if service not in SUBSCRIPTIONS]
            if not tasks:
                return
            await asyncio.wait(tasks)

    def _finish(self, task: asyncio.Task[None]) -> None:
        """Release the requests that a finished task has left unanswered, because it was cancelled.

        If only the first write of a lane was cancelled, the rest of the lane continues in a new task.
        """
        service, cancelled = self._batches.pop(task)
        if isinstance(cancelled, WriteLane) and cancelled.is_first_cancelled and not self._gateway.closing.done():
            self._reply(cancelled, None)
            if cancelled:
                self._spawn(service, cancelled)
            return
        while cancelled:
            self._reply(cancelled, None)

    async def _answer(self, service: bytes, batch: Requests) -> None:
        needs_lock = service in WRITES and not isinstance(batch, WriteLane)
        async with self._writing if needs_lock else nullcontext():
            while batch:
                try:
                    await self._answer_until_error(batch)
                except NetworkError as error:
                    self._reply(batch, batch[0][0].reply(*error_body(error)))
                except Exception as error:  # noqa: BLE001  # It is reported as a bug, and the client must not wait.
                    self._gateway.tasks.failed("a ZeroMQ request", error)
                    body = messages.ERROR, b"InternalError", b"see the log of the gateway's node"
                    self._reply(batch, batch[0][0].reply(*body))

    async def _answer_until_error(self, batch: Requests) -> None:
        """Perform the requests of a batch in order. One that raises an error stays first in the batch."""
        with AuthorizedRequest(self._caller) as authorized:
            while batch:
                request, rejection = batch[0]
                authorized.checks.clear()
                if self._waiting_in_lanes and len(batch) % MAX_RUNNING == 0:
                    await asyncio.sleep(0)  # A lane can be long enough to block the event loop.
                if rejection is not None:
                    raise rejection
                body = None
                if self._connection.is_open or request.service in SURVIVE_CLOSE:
                    body = await self._operations.perform(request, self._send_parts)
                if body is not None:
                    self._caller.check_valid()
                if authorized.refusal is not None:
                    raise authorized.refusal
                if body is None:
                    self._reply(batch, None)
                else:
                    self._reply(batch, request.reply(body), len(body) - request.size_bytes)

    def _reply(self, batch: Requests, frames: list[bytes] | None, extra_bytes: int = 0) -> None:
        """Finish the first request of a batch. A reply that is larger than its request can raise ``Overloaded``."""
        request = batch[0][0]
        size_bytes = request.size_bytes
        if frames and extra_bytes > 0:
            # Do not call ``_flush`` here. It starts further requests, which could extend this batch and block the event
            # loop.
            self._send_replies()
            if not self._replies and self._connection.try_send(frames):
                frames = None
            else:
                self._hold(extra_bytes)
                size_bytes += extra_bytes
        batch.popleft()
        if isinstance(batch, WriteLane):
            self._advance_lane(batch, request)
        if request.service in SUBSCRIPTIONS:
            self._subscriptions.discard(request)
        self._replies.append((frames, size_bytes))
        if not batch:
            self._flush()
        elif self._next_flush is None:  # The next request may have to wait, and must not delay this reply.
            self._next_flush = self._loop.call_soon(self._flush)

    def _flush(self, pause_s: float = 0.0) -> None:
        self._send_replies(pause_s)
        self._start_queued()

    def _send_replies(self, pause_s: float = 0.0) -> None:
        """Send the waiting replies together, which wakes ZeroMQ's I/O thread less often."""
        if self._next_flush is not None:
            self._next_flush.cancel()
            self._next_flush = None
        released_bytes = 0
        while self._replies:
            frames, size_bytes = self._replies[0]
            if frames and not self._connection.try_send(frames):
                pause_s = SEND_RETRIES.longer(pause_s)
                self._next_flush = self._loop.call_later(pause_s, self._flush, pause_s)
                break
            self._replies.popleft()
            released_bytes += size_bytes
            self._running -= 1
            pause_s = 0.0
        self._release(released_bytes)

    async def _send_parts(self, request: MajordomoRequest, *bodies: bytes) -> None:
        self._caller.check_valid()
        for body in bodies:
            frames = request.reply(body, command=messages.PARTIAL)
            if not self._connection.try_send(frames):
                await self._wait_and_send(frames, len(body) - request.size_bytes)
        if not self._connection.is_open:  # The part was dropped, so its event must not count as sent.
            raise PeerLost(GONE)

    async def _wait_and_send(self, frames: list[bytes], extra_bytes: int) -> None:
        # A reply that fits into its request's reservation is never replaced by an error.
        if extra_bytes <= 0:
            await self._connection.send(frames)
            return
        self._hold(extra_bytes)
        try:
            await self._connection.send(frames)
        finally:
            self._release(extra_bytes)

    def fail_requests(self) -> None:
        """Answer all requests with an error, because the node shuts down."""
        body = error_body(NotJoined("the gateway's node is shutting down: repeat the request when it has restarted"))
        cancelled = [batch for task, (_, batch) in self._batches.items() if task.cancel()]
        failed = [request for batch in (*cancelled, self._queue, self._lane_queue) for request, _ in batch]
        self._flush()
        for request in failed:
            self._connection.try_send(request.reply(*body))

    def close(self) -> None:
        """Handle the end of the connection. Writes still finish, so that a program can publish and exit."""
        self._stop_listening()
        self._worker.close()
        if self._abandoned_check is not None:
            self._abandoned_check.cancel()
        for task, (service, _) in self._batches.items():
            if service not in SURVIVE_CLOSE:
                task.cancel()
        self._flush()
