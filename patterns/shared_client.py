"""Shared client: a thread-safe client that supports concurrent requests (docs/patterns/shared-client.md).

ZeroMQ sockets are not thread-safe, so this client keeps its socket in a dedicated thread. It retries requests that time
out, as in ZeroMQ's Lazy Pirate pattern.
"""

from __future__ import annotations

import asyncio
import contextvars
import math
import os
import threading
import warnings
import weakref
from collections import OrderedDict
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any, Generic, Self

from zmesh.base.process.interruptions import SIGNAL_CHECK_S
from zmesh.base.process.locks import call_locked
from zmesh.base.process.threads import new_runner, use_daemon_threads
from zmesh.base.public import exported_from
from zmesh.base.system.restrictions import explaining_restrictions
from zmesh.errors import RequestTimeout, UsageError
from zmesh.patterns.lazy_pirate import COPY_FLAG, SERVER, client_socket, outcome_of
from zmesh.patterns.machine.asynchronous import AsyncDriver
from zmesh.patterns.machine.attempts import TRIES, AttemptTiming
from zmesh.patterns.machine.codec import CodecChoice, FrameCodec, Value, codec_of
from zmesh.patterns.machine.frames import MAX_FRAME_BYTES
from zmesh.patterns.machine.generics import StaticGeneric
from zmesh.patterns.machine.handles import AsyncHandle
from zmesh.patterns.machine.interruptions import uninterrupted
from zmesh.patterns.machine.multiplexing import (
    AbandonedRequests,
    MultiplexedRequest,
    ServerConnection,
    delayed_requests,
)
from zmesh.patterns.machine.protocol import (
    NO_CALL_ID,
    ConnectionHealth,
    Effect,
    Frames,
    PatternMachine,
    Progress,
    ReportError,
    SendMessage,
)
from zmesh.patterns.machine.settings import check_counts
from zmesh.patterns.machine.sockets import Context, Options


@exported_from("zmesh.patterns")
class AsyncSharedClient(AsyncHandle[list[bytes]], Generic[Value]):
    """A request-reply client with retries, which any number of asyncio tasks can use concurrently.

    The client makes up to ``tries`` attempts, and ``timeout_s`` applies to each one. The server must echo each
    request's envelope, as a REP socket does. The envelope is all frames up to the empty delimiter frame.
    """

    def __init__(
        self,
        endpoint: str,
        *,
        timeout_s: float | None = None,
        tries: int = TRIES,
        codec: CodecChoice[Value] = None,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        context: Context | None = None,
    ) -> None:
        self._machine = SharedClientMachine(timeout_s=timeout_s, tries=tries)
        self._codec: FrameCodec[Value] = codec_of(codec, max_frame_bytes)
        config = client_socket(endpoint, self._codec, max_frame_bytes, options)
        self._drive(self._machine, {SERVER: config}, context)

    async def request(self, *frames: Any) -> Value:
        """Send a request, and return the reply. The request must be idempotent, because it may be retried.

        Raises ``RequestTimeout`` when no try was answered, and ``HandlerFailed`` if the handler has failed.
        """
        return self._codec.decode(await self._driver.ask(self._machine.request, self._codec.encode(frames)))


@exported_from("zmesh.patterns")
class SharedClient(StaticGeneric[Value]):
    """A thread-safe request-reply client with retries. Any thread may call it or close it.

    Example::

        with SharedClient("tcp://127.0.0.1:5555") as client, ThreadPoolExecutor() as pool:
            replies = list(pool.map(client.request, [b"one", b"two"]))
    """

    def __init__(
        self,
        endpoint: str,
        *,
        timeout_s: float | None = None,
        tries: int = TRIES,
        codec: CodecChoice[Value] = None,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        context: Context | None = None,
    ) -> None:
        """Create a client, and start its background thread.

        Args:
            endpoint: The address of a REP socket, or of a server that echoes the request's envelope.
            timeout_s: How long each attempt waits. The default is 30 s while the server has the request, or else 2.5 s.
            tries: The maximum number of attempts per request.
            codec: How to encode values: ``"json"``, ``"msgpack"``, a type or ``Json(type)``. Omit it for raw frames.
            max_frame_bytes: The size limit of a frame.
            options: ZeroMQ socket options, such as CURVE keys.
            context: Your own ZeroMQ context. By default, this object creates one.
        """
        self._machine = SharedClientMachine(timeout_s=timeout_s, tries=tries)
        self._codec: FrameCodec[Value] = codec_of(codec, max_frame_bytes)
        config = client_socket(endpoint, self._codec, max_frame_bytes, options)
        self._driver = AsyncDriver(self._machine, {SERVER: config}, context, type(self).__name__)
        self._is_closed = False
        # There is one lock per process id, because a forked child may inherit a lock that is held.
        self._locks: dict[int, threading.RLock] = {}
        uninterrupted(self._start)

    def request(self, *frames: Any) -> Value:
        """Send a request, and return the frames of the reply.

        The request must be idempotent, because the server may execute it several times. Raises ``RequestTimeout`` if no
        attempt is answered, and ``HandlerFailed`` if the server's handler has failed.
        """
        answer: _Answer[Value] = _Answer()
        request = None
        try:
            request = self._submit(answer, frames)
            return answer.wait()
        except BaseException:  # Ctrl-C also cancels the request.
            if request is not None:
                request.cancel_soon()
            raise

    def submit(self, *frames: Any) -> Future[Value]:
        """Send an idempotent request without waiting for the reply, for example from a GUI.

        Args:
            frames: The request's frames, or one value if a codec is set. Do not change them until the future is done.

        Returns:
            A future for the reply, or for the error that ``request`` would raise. Its callbacks run on the client's
            thread, so they must not block.

        Raises:
            UsageError: The client is closed.
        """
        future: Future[Value] = Future()
        # The future keeps its callbacks, and a cycle would keep the reply in memory until the next collection.
        future.add_done_callback(partial(_cancel_if_cancelled, weakref.ref(self._submit(future, frames))))
        return future

    def _submit(self, answer: Future[Value] | _Answer[Value], frames: Sequence[Any]) -> _SubmittedRequest[Value]:
        process_id = os.getpid()
        return call_locked(self._lock(process_id), self._submit_locked, process_id, answer, frames)

    def _submit_locked(
        self, process_id: int, answer: Future[Value] | _Answer[Value], frames: Sequence[Any]
    ) -> _SubmittedRequest[Value]:
        if not self._is_closed and self._process_id != process_id:
            uninterrupted(self._start)
        if not self._is_closed and not self._loop.is_closed():
            request = _SubmittedRequest(answer, self, self._loop, self._driver, self._codec)
            # A signal handler can close the client even now.
            try:
                self._loop.call_soon_threadsafe(request.start, self._machine, frames)
            except RuntimeError:
                if not self._loop.is_closed():
                    raise
            if not self._is_closed:
                return request
        raise UsageError("this client is closed: create a new one")

    def close(self) -> None:
        """Close the connection. Calls that wait for an answer raise ``UsageError``."""
        call_locked(self._lock(os.getpid()), self._begin_closing)
        self._thread.join()

    def _begin_closing(self) -> None:
        self._finalizer.detach()
        self._is_closed = True
        if self._process_id == os.getpid():
            _end_soon(self._loop, self._end)

    def dropped(self) -> int:
        """Return how many messages this object has dropped at a limit, or by closing. A warning tells why."""
        return self._driver.losses.total

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def _lock(self, process_id: int) -> threading.RLock:
        """Return this process's lock, which keeps ``submit`` and ``close`` from running at the same time."""
        return self._locks.setdefault(process_id, threading.RLock())

    def _start(self) -> None:
        """Start the thread, and wait until it has opened the socket. A forked child calls this again."""
        self._end = asyncio.Event()
        opened: Future[asyncio.AbstractEventLoop] = Future()
        # The thread must not refer to the client, or a forgotten client would never be collected.
        arguments = (self._driver, self._end, opened)
        self._thread = threading.Thread(target=_run, args=arguments, name="shared-client", daemon=True)
        with explaining_restrictions():
            self._thread.start()
            self._loop = opened.result()
        self._process_id = os.getpid()
        self._finalizer = weakref.finalize(self, _end_forgotten, self._loop, self._end, self._process_id)
        self._finalizer.atexit = False


def _run(driver: AsyncDriver[list[bytes]], end: asyncio.Event, opened: Future[asyncio.AbstractEventLoop]) -> None:
    async def serve() -> None:
        use_daemon_threads(asyncio.get_running_loop())
        await driver.open()
        try:
            opened.set_result(asyncio.get_running_loop())
            await end.wait()
        finally:
            await driver.close()

    try:
        _check_no_running_loop()
        with new_runner(asyncio.SelectorEventLoop) as runner:
            runner.run(serve())
    except Exception as error:
        if opened.done():
            raise
        opened.set_exception(error)


def _end_soon(loop: asyncio.AbstractEventLoop, end: asyncio.Event) -> None:
    with suppress(RuntimeError):  # The thread has already closed its loop.
        loop.call_soon_threadsafe(end.set)


def _end_forgotten(loop: asyncio.AbstractEventLoop, end: asyncio.Event, process_id: int) -> None:
    """Make the thread of a collected client close the socket. In a forked child, that thread does not exist."""
    if process_id == os.getpid():
        _end_soon(loop, end)
        warnings.warn("SharedClient was never closed: use it in a `with` block", ResourceWarning, stacklevel=2)


def _check_no_running_loop() -> None:
    """Raise ``UsageError`` if this new thread already has an event loop, because it is only a greenlet."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return
    raise UsageError(
        "under gevent, only one SharedClient or other asyncio event loop can run at a time: share that client, or use "
        "a LazyPirateClient"
    )


class _Answer(Generic[Value]):
    """Stands in for the future of ``request``.

    Ctrl-C can leave the lock of a ``Future`` held, and the client's thread would then wait for it forever.
    """

    _value: Value

    def __init__(self) -> None:
        self._error: BaseException | None = None
        self._is_ready = threading.Lock()
        self._is_ready.acquire()

    def set_running_or_notify_cancel(self) -> bool:
        return True

    def set_result(self, value: Value) -> None:
        self._value = value
        self._is_ready.release()

    def set_exception(self, error: BaseException) -> None:
        self._error = error
        self._is_ready.release()

    def wait(self) -> Value:
        while not self._is_ready.acquire(timeout=SIGNAL_CHECK_S):
            pass
        try:
            if self._error is not None:
                raise self._error
        finally:
            self._error = None  # Its traceback refers to this object, and a cycle would keep the client open.
        return self._value


class _SubmittedRequest(Generic[Value]):
    """Passes the outcome of one request from the client's thread to the user's future.

    An asyncio task would do the same, but needs three more iterations of the event loop for each request.
    """

    def __init__(
        self,
        future: Future[Value] | _Answer[Value],
        client: object,
        loop: asyncio.AbstractEventLoop,
        driver: AsyncDriver[list[bytes]],
        codec: FrameCodec[Value],
    ) -> None:
        self.future = future
        self._client = client  # A pending request keeps a forgotten client open.
        self._call_id = NO_CALL_ID
        self._loop = loop
        self._driver = driver
        self._codec = codec
        # The validators of the user's type see the context variables of the thread that submitted the request.
        self._context = contextvars.copy_context()
        self._is_done = False

    def start(self, machine: SharedClientMachine, frames: Sequence[Any]) -> None:
        try:
            self._call_id = self._driver.start_call(self, machine.request, self._codec.encode(frames))
        except Exception as error:  # noqa: BLE001  # The future raises it.
            self.set_exception(error)

    def cancel_soon(self) -> None:
        """Cancel the request on the client's thread. Any thread may call this."""
        with suppress(RuntimeError):  # The client has been closed meanwhile.
            self._loop.call_soon_threadsafe(self._cancel)

    def _cancel(self) -> None:
        if not self._is_done:
            self._finish()
            self._driver.cancel_call(self._call_id)

    def done(self) -> bool:
        return self._is_done

    def set_result(self, frames: list[bytes]) -> None:
        try:
            value = self._context.run(self._codec.decode, frames)
        except Exception as error:  # noqa: BLE001  # The future raises it.
            self.set_exception(error)
        else:
            if self._finish():
                self.future.set_result(value)

    def set_exception(self, error: BaseException) -> None:
        if self._finish():
            self.future.set_exception(error)

    def _finish(self) -> bool:
        """Mark the request as done. Returns whether its future still needs an outcome."""
        if self._is_done:
            return False
        self._is_done = True
        self._client = None
        return self.future.set_running_or_notify_cancel()


def _cancel_if_cancelled(reference: weakref.ref[_SubmittedRequest[Any]], future: Future[Any]) -> None:
    request = reference()
    if request is not None and future.cancelled():
        request.cancel_soon()


class SharedClientMachine(PatternMachine[list[bytes]]):
    """Pipelines numbered requests over one connection, in the format of a REQ socket with ``REQ_CORRELATE``.

    A request that times out is sent again. If no message at all has arrived since it was sent, the client reconnects
    and resends all pending requests. No request is sent more than ``tries`` times.

    An *attempt* is one wait for the reply, and a *transmission* is one send. Their numbers can differ, because a
    reconnect resends requests in the middle of their attempts.

    The machine does no I/O: a *driver* owns the socket, calls these methods, and carries out the effects that they
    return.
    """

    wants_health = True  # The driver reports the state of the connection to ``update_health``.

    def __init__(self, *, timeout_s: float | None = None, tries: int = TRIES) -> None:
        self._timing = AttemptTiming(timeout_s)
        check_counts(tries=tries)
        self.refused = 0  # Counts unexpected messages, which are mostly duplicate replies.
        self._max_attempts = tries
        self._send_limit = tries
        # Requests are keyed by number, and ordered by retry time.
        self._requests: OrderedDict[bytes, MultiplexedRequest] = OrderedDict()
        self._number = 0
        self._connection = ServerConnection(SERVER)
        self._abandoned = AbandonedRequests()
        # This is the time of the first timeout since the server was last heard.
        self._first_timeout_at = -math.inf
        # This is the last time that a message arrived, a large message made progress, or the client reconnected.
        self._heard_at = 0.0
        # A large message that is still incomplete last made progress at this time.
        self._downloading_at = math.inf
        self._answered_sent_at = 0.0  # This is the send time of the newest answered request.

    # -- requests and replies ------------------------------------------------------------------------------------------

    def request(self, now: float, call_id: int, frames: Frames) -> list[Effect[list[bytes]]]:
        self._number = (self._number + 1) % COPY_FLAG
        number = self._number.to_bytes(4, "big")
        reopenings = []
        if self._abandoned.connections and self._requests:
            number += self._abandoned.take_ids()
        elif (self._abandoned.connections or self._connection.was_lost) and not self._requests:
            self._downloading_at = math.inf
            reopenings = self._abandoned.withdraw(now) or [self._connection.reopen(now, ())]
        request = self._requests[number] = MultiplexedRequest(call_id, (number, b"", *frames), self._max_attempts)
        return [*reopenings, *self._begin_attempt(now, number, request)]

    def _begin_attempt(self, now: float, number: bytes, request: MultiplexedRequest) -> list[Effect[list[bytes]]]:
        request.begin_attempt(now, self._timing)
        self._requests.move_to_end(number)
        return self._send(now, number, request)

    def _send(self, now: float, number: bytes, request: MultiplexedRequest) -> list[Effect[list[bytes]]]:
        if self._connection.deferred_ids:
            self._connection.deferred_ids.pop(number, None)
        limit = self._send_limit
        if request.attempts_left and len(request.transmissions) > 1:
            # Reconnects could use up all transmissions while the server is still restarting. So a request that has been
            # resent once saves one transmission for its last attempt.
            limit -= 1
        if len(request.transmissions) >= limit:
            return []
        # A transmission maps socket names to send times. This client has only one socket.
        request.transmissions.append({SERVER: now})
        return [SendMessage(SERVER, request.frames)]

    def unsent(self, now: float, socket: str, frames: Frames) -> list[Effect[list[bytes]]]:
        """Defer a request that did not fit into the socket's queue, until a reply suggests that there is room."""
        request = self._requests.get(frames[0])
        if request is not None:
            self._connection.defer(frames[0], request)
        return []

    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[list[bytes]]]:
        self._heard_at = now
        self._downloading_at = math.inf
        # A reply has the request's number, an empty delimiter, and the body.
        is_reply = len(frames) > 2 and not frames[1]
        request = self._requests.pop(frames[0], None) if is_reply else None
        if request is None:
            self.refused += 1
            return []
        if request.sent_at > self._answered_sent_at:
            self._answered_sent_at = request.sent_at
        effects = [outcome_of(list(frames[2:]), request.call_id)]
        if self._connection.deferred_ids:
            for number in self._connection.take_deferred(self._requests):
                effects += self._send(now, number, self._requests[number])
        return effects

    def cancel(self, now: float, call_id: int) -> list[Effect[list[bytes]]]:
        for number in [number for number, request in self._requests.items() if request.call_id == call_id]:
            self._abandoned.add(number, self._requests.pop(number), [self._connection])
        return []

    # -- timeouts ------------------------------------------------------------------------------------------------------

    def next_deadline(self) -> float | None:
        # A cancellation does not reopen the socket itself, because ``close`` would then discard unsent requests.
        idle_deadline = 0.0 if self._abandoned.connections else None
        return next((request.retry_at for request in self._requests.values()), idle_deadline)

    def handle_timeout(self, now: float) -> list[Effect[list[bytes]]]:
        due = []
        extended = []
        for number, request in self._requests.items():
            if request.retry_at > now:
                break
            if request.extensions_left and self._is_on_its_way(number, request):
                request.extend_attempt(now, self._timing)
                extended.append(number)
            else:
                due.append((number, request))
        for number in extended:
            self._requests.move_to_end(number)

        effects: list[Effect[list[bytes]]] = []
        if any(self._was_silent_throughout(number, request) for number, request in due):
            effects = self._handle_silence(now)
        for number, request in due:
            if request.attempts_left:
                effects += self._begin_attempt(now, number, request)
            else:
                self._abandoned.add(number, self._requests.pop(number), [self._connection])
                effects.append(self._give_up(request))
        if not self._requests:
            self._downloading_at = math.inf
            effects = [*self._abandoned.withdraw(now), *effects]
        return effects

    def _is_on_its_way(self, number: bytes, request: MultiplexedRequest) -> bool:
        """Whether the server has the request, or the request waits for room in the queue of a working connection."""
        connection = self._connection
        has_download_stalled = request.retry_at >= self._downloading_at + self._timing.timeout_s
        if has_download_stalled:
            return False
        if number in connection.deferred_ids:
            return connection.is_host_responding
        # With several requests, the unacknowledged data may belong to one that was sent just now.
        is_unacknowledged = connection.health.has_unacknowledged and len(self._requests) == 1
        return connection.can_deliver_reply(request) and not is_unacknowledged

    def _was_silent_throughout(self, number: bytes, request: MultiplexedRequest) -> bool:
        """Whether nothing was heard during an attempt that has ended. Extensions count only on a working connection."""
        waited_s = self._timing.longest_s if self._is_on_its_way(number, request) else self._timing.timeout_s
        return self._heard_at <= request.retry_at - waited_s

    def progress(self, now: float, progress: Progress) -> None:
        """Postpone the timeouts of the requests that wait for a large message, which is still in transit."""
        if progress.received_bytes:
            self._downloading_at = now
        for number in delayed_requests(self._requests, progress, self._answered_sent_at):
            self._heard_at = now
            self._requests[number].restart_timeout(now, self._timing)
            self._requests.move_to_end(number)

    def _give_up(self, request: MultiplexedRequest) -> ReportError:
        waited = self._timing.describe(self._max_attempts)
        error = RequestTimeout(f"no answer after {waited}: the server may or may not have processed the request")
        return ReportError(error, request.call_id)

    # -- reconnecting --------------------------------------------------------------------------------------------------

    def update_health(self, socket: str, health: ConnectionHealth) -> None:
        self._connection.update(health)

    def _handle_silence(self, now: float) -> list[Effect[list[bytes]]]:
        """Reconnect, unless that would discard the reply to a request that cannot be sent again.

        A connection through a proxy can look alive forever, so the reconnect is delayed by at most the total time of
        one request's attempts.
        """
        if self._first_timeout_at <= self._heard_at:
            self._first_timeout_at = now
        may_delay = now < self._first_timeout_at + self._max_attempts * self._timing.longest_s
        if may_delay and any(self._depends_on_connection(now, request) for request in self._requests.values()):
            return []
        return self._reconnect(now)

    def _depends_on_connection(self, now: float, request: MultiplexedRequest) -> bool:
        """Whether a reply on the current connection is the request's only remaining chance."""
        has_expired = not request.attempts_left and request.retry_at <= now
        can_be_resent = len(request.transmissions) < self._send_limit
        if has_expired or can_be_resent:
            return False
        return self._connection.can_deliver_reply(request)

    def _reconnect(self, now: float) -> list[Effect[list[bytes]]]:
        """Reconnect, and resend the requests that are not due yet. ``handle_timeout`` deals with the others."""
        self._heard_at = now
        self._downloading_at = math.inf
        effects: list[Effect[list[bytes]]] = [self._connection.reopen(now, self._requests.values())]
        for number, request in self._requests.items():
            if request.retry_at > now:
                request.uploaded_bytes.clear()
                effects += self._send(now, number, request)
        return effects
