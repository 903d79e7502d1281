"""``MajordomoSession``: the requests of one ZeroMQ connection."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from zmesh.errors import MessageTooLarge, NetworkError, NotJoined, PeerLost
from zmesh.frontend.authorization import AuthorizedRequest, Caller
from zmesh.frontend.errors import GONE, Overloaded
from zmesh.gateway.limits import MIB
from zmesh.gateway.zeromq import messages
from zmesh.gateway.zeromq.messages import MajordomoRequest, error_body
from zmesh.gateway.zeromq.operations import ACK, SUBSCRIPTIONS, SURVIVE_CLOSE, WRITES, MajordomoOperations
from zmesh.gateway.zeromq.workers import WorkerEndpoint

if TYPE_CHECKING:
    from zmesh.gateway.services.gateway import Gateway
    from zmesh.transport.curve_router import CurveConnection

logger = logging.getLogger("zmesh.gateway")

MAX_REQUEST_BYTES: Final = 16 * MIB
MAX_RUNNING: Final = 256  # Further requests of a connection wait in its queue.
# Acknowledgements bypass the queue, because the running requests may wait for the mailbox that they would empty.
MAX_EXTRA_ACKS: Final = 4096
MAX_SUBSCRIPTIONS: Final = MAX_RUNNING // 2  # Subscriptions never finish, so they must leave room for other requests.
MAX_QUEUED: Final = 50_000  # A connection with more unanswered requests is closed.
MAX_HELD_BYTES: Final = 64 * MIB  # One connection must not use up ``Limits.body_bytes``, which all of them share.
REVOCATION_GRACE_S: Final = 0.5  # The errors of a revoked key's requests are sent before its connection is closed.


class MajordomoSession:
    """One connection, which can make requests and be a worker.

    The socket must always be drained, so it cannot slow down a client. Instead, requests wait in a bounded queue, and
    each runs as a task that lasts until its reply is sent. A client that does not read stalls only itself.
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
        # A request that was rejected on arrival waits with its error, and without its body.
        self._queue: deque[tuple[MajordomoRequest, NetworkError | None]] = deque()
        self._running: dict[asyncio.Task[None], MajordomoRequest] = {}
        self._subscriptions: set[MajordomoRequest] = set()
        self._held_bytes = 0
        self._writing = asyncio.Lock()
        self._stop_listening = caller.listen(self._check_key)

    def _check_key(self) -> None:
        if not self._caller.is_valid():
            asyncio.get_running_loop().call_later(REVOCATION_GRACE_S, self._connection.cut)

    def receive(self, frames: list[bytes]) -> None:
        """Handle a message of the client."""
        head, rest = messages.split_head(frames)
        if head[-1] in (messages.WORKER_1, messages.WORKER_2):
            self._worker.receive(head, rest)
            return
        if len(self._queue) >= MAX_QUEUED:
            text = "disconnected the ZeroMQ client %r, which has %d unanswered requests: it must wait for its replies"
            logger.warning(text, self._caller.name, MAX_QUEUED)
            self._connection.cut()
            return
        request = MajordomoRequest(head)
        try:
            request = messages.parse_request(head, rest)
            self._enqueue(request)
        except NetworkError as error:
            self._queue.append((MajordomoRequest(head, request.service), error.with_traceback(None)))
        self._start_queued()

    def _enqueue(self, request: MajordomoRequest) -> None:
        if request.size_bytes > MAX_REQUEST_BYTES:
            raise MessageTooLarge(
                f"the request has {request.size_bytes} bytes, but the limit is {MAX_REQUEST_BYTES}: send it in parts"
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
        self._hold(request.size_bytes)
        if request.service == ACK and len(self._running) < MAX_RUNNING + MAX_EXTRA_ACKS:
            self._start(request, None)
        else:
            self._queue.append((request, None))
        if is_subscription:
            self._subscriptions.add(request)

    def _hold(self, size_bytes: int) -> None:
        if self._held_bytes >= MAX_HELD_BYTES:
            raise Overloaded(f"this connection has {self._held_bytes} bytes in progress: wait for its replies", 429)
        self._gateway.load.reserve(size_bytes)
        self._held_bytes += size_bytes

    def _release(self, size_bytes: int) -> None:
        self._gateway.load.release(size_bytes)
        self._held_bytes -= size_bytes

    def _start_queued(self) -> None:
        while self._queue and len(self._running) < MAX_RUNNING:
            request, error = self._queue.popleft()
            if self._connection.was_cut or self._gateway.closing.done():
                self._release(request.size_bytes)
                continue
            self._start(request, error)

    def _start(self, request: MajordomoRequest, rejection: NetworkError | None) -> None:
        task = self._gateway.tasks.spawn(self._answer(request, rejection), "a ZeroMQ request")
        self._running[task] = request
        task.add_done_callback(self._finish)

    async def _last_writes(self) -> None:
        """If the connection has closed, wait for the requests that survive it."""
        while not self._connection.is_open:
            tasks = [task for task, request in self._running.items() if request.service not in SUBSCRIPTIONS]
            if not tasks:
                return
            await asyncio.wait(tasks)

    def _finish(self, task: asyncio.Task[None]) -> None:
        request = self._running.pop(task)
        self._release(request.size_bytes)
        if request.service in SUBSCRIPTIONS:
            self._subscriptions.discard(request)
        self._start_queued()

    async def _answer(self, request: MajordomoRequest, rejection: NetworkError | None) -> None:
        try:
            if rejection is not None:
                raise rejection
            send_part = partial(self._send_part, request)
            with AuthorizedRequest(self._caller):
                if request.service in WRITES:
                    async with self._writing:
                        result = await self._operations.perform(request, send_part)
                elif self._connection.is_open or request.service in SURVIVE_CLOSE:
                    result = await self._operations.perform(request, send_part)
                else:
                    return
                if result is not None:
                    await self._send(request, messages.FINAL, result)
            return
        except NetworkError as error:
            body = error_body(error)
        except Exception as error:  # noqa: BLE001  # It is reported as a bug, and the client must not wait in vain.
            self._gateway.tasks.failed("a ZeroMQ request", error)
            body = messages.ERROR, b"InternalError", b"see the log of the gateway's node"
        await self._connection.send(request.reply(*body))

    async def _send_part(self, request: MajordomoRequest, body: bytes) -> None:
        await self._send(request, messages.PARTIAL, body)
        if not self._connection.is_open:  # The part was dropped, so its event must not count as sent.
            raise PeerLost(GONE)

    async def _send(self, request: MajordomoRequest, command: bytes, body: bytes) -> None:
        self._caller.check_valid()
        frames = request.reply(body, command=command)
        if self._connection.try_send(frames):
            return
        # A reply that fits into its request's reservation is never replaced by an error.
        extra_bytes = len(body) - request.size_bytes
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
        cancelled = [request for task, request in self._running.items() if task.cancel()]
        for request in cancelled + [request for request, _ in self._queue]:
            self._connection.try_send(request.reply(*body))

    def close(self) -> None:
        """Handle the end of the connection. Writes still finish, so that a program can publish and exit."""
        self._stop_listening()
        self._worker.close()
        for task, request in self._running.items():
            if request.service not in SURVIVE_CLOSE:
                task.cancel()
