"""Lazy Pirate: a request-reply client with timeouts and retries (docs/patterns/lazy-pirate.md).

After each timeout, the client retries on a new connection, until its attempts are used up. The server needs no changes.
(P. Hintjens, The ZeroMQ Guide, chapter 4, "Client-Side Reliability".)

This module also has the retry bookkeeping for clients with many requests in flight: ``MultiplexedRequest``,
``ServerConnection`` and ``delayed_requests``. The shared client and Freelance use those.
"""

from __future__ import annotations

import enum
import math
from collections import OrderedDict
from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Any, Final

import zmq

from zmesh.base.public import exported_from
from zmesh.errors import RequestTimeout, UsageError
from zmesh.patterns.machine.codec import Body, FrameCodec, codec_of
from zmesh.patterns.machine.frames import MAX_FRAME_BYTES
from zmesh.patterns.machine.handlers import error_in
from zmesh.patterns.machine.handles import AsyncHandle, BlockingHandle, Handle
from zmesh.patterns.machine.protocol import (
    ConnectionHealth,
    DeliverItem,
    Effect,
    Frames,
    PatternMachine,
    Progress,
    ReopenSocket,
    ReportError,
    SendMessage,
    StateTable,
)
from zmesh.patterns.machine.settings import check_counts, check_times
from zmesh.patterns.machine.sockets import Context, Options, SocketConfig

TIMEOUT_S: Final = 2.5
TRIES: Final = 3

# The name of the client's socket.
SERVER: Final = "server"
ONE_AT_A_TIME: Final = "this client supports one request at a time: wait for the reply, or use several clients"


def client_socket(
    endpoint: str | Sequence[str], codec: FrameCodec, max_frame_bytes: int, options: Options | None
) -> SocketConfig:
    """Return the configuration of a client's DEALER socket. The socket tells servers that it accepts error replies."""
    return SocketConfig(
        zmq.DEALER,
        endpoint,
        options=options,
        max_frame_bytes=max_frame_bytes,
        accepts_errors=True,
        gives_views=codec.has_values,
    )


class _LazyPirateClient(Handle[list[bytes]]):
    def __init__(
        self,
        endpoint: str,
        *,
        timeout_s: float = TIMEOUT_S,
        tries: int = TRIES,
        is_numbered: bool = True,
        codec: object = None,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        context: Context | None = None,
    ) -> None:
        """Create a client. The server does not have to be running yet.

        Args:
            endpoint: The address of the server's REP or ROUTER socket.
            timeout_s: How long each attempt waits for the reply.
            tries: The maximum number of attempts per request.
            is_numbered: Whether to send request ids. Disable it if the server supports only a plain REQ envelope.
            codec: How to encode values: ``"json"``, ``"msgpack"``, a type or ``Json(type)``. Omit it for raw frames.
            max_frame_bytes: The size limit of a frame.
            options: ZeroMQ socket options, such as CURVE keys.
            context: Your own ZeroMQ context. By default, this object creates one.
        """
        self._machine = LazyPirateMachine(timeout_s=timeout_s, tries=tries, is_numbered=is_numbered)
        self._codec = codec_of(codec, max_frame_bytes)
        config = client_socket([endpoint], self._codec, max_frame_bytes, options)
        self._drive(self._machine, {SERVER: config}, context)


@exported_from("zmesh.patterns")
class LazyPirateClient(_LazyPirateClient, BlockingHandle[list[bytes]]):
    """A request-reply client that retries if the server crashes, hangs or restarts.

    Example::

        with LazyPirateClient("tcp://127.0.0.1:5555") as client:
            (reply,) = client.request(b"hello")
    """

    def request(self, *frames: Any) -> Body:
        """Send a request and wait for the reply. The request must be idempotent, because it may be retried.

        Args:
            frames: Bytes or other buffers. With a codec, pass one value.

        Returns:
            The reply as a list of frames or, with a codec, as one value.

        Raises:
            RequestTimeout: No attempt was answered.
            HandlerFailed: The server's handler raised an exception.
        """
        return self._codec.decode(self._driver.ask(self._machine.request, self._codec.encode(frames)))


@exported_from("zmesh.patterns")
class AsyncLazyPirateClient(_LazyPirateClient, AsyncHandle[list[bytes]]):
    """``LazyPirateClient`` for asyncio. Use it in an ``async with`` block. Concurrent calls run one at a time."""

    async def request(self, *frames: Any) -> Body:
        """Send an idempotent request, and return the reply's frames. With a codec, return the decoded value instead.

        The timeout starts once this client's earlier requests have finished. Raises ``RequestTimeout`` or
        ``HandlerFailed``.
        """
        request = self._codec.encode(frames)
        async with self._driver.lock:
            return self._codec.decode(await self._driver.ask(self._machine.request, request))


class MultiplexedRequest:
    """A pending request that shares its connection with other requests, and may queue behind them on a slow link."""

    __slots__ = ("frames", "retry_at", "sent_at", "ticket", "transmissions", "tries_left", "uploaded_bytes")

    def __init__(self, ticket: int, frames: Frames, tries: int) -> None:
        self.ticket = ticket
        self.frames = frames
        self.tries_left = tries
        self.sent_at = 0.0
        self.retry_at = 0.0
        # The number of bytes of the current attempt that are known to have been sent, by socket name.
        self.uploaded_bytes: dict[str, int] = {}
        # Each entry stands for one time that the request was sent, and maps the sockets that were used to that time.
        # Reconnects and failovers send a request between its timeouts, and count towards ``tries`` too.
        self.transmissions: list[dict[str, float]] = []

    def begin_attempt(self, now: float, timeout_s: float) -> None:
        self.tries_left -= 1
        self.sent_at = now
        self.retry_at = now + timeout_s
        self.uploaded_bytes.clear()


class ServerConnection:
    """A client's connection to one server, which several requests share.

    Reopening a socket loses all replies that are still to come on it. This class compares the send times of requests
    with the lifetime of the connection, to tell which replies those are. It also lists the requests that did not fit
    into the socket's send queue.
    """

    def __init__(self, socket: str) -> None:
        self.health = ConnectionHealth(is_established=False, ended_at=math.inf)
        self._socket = socket
        self._opened_at = -math.inf
        # These are the ids of requests that did not fit into the socket's queue. Some may have finished since.
        self.overflow: OrderedDict[bytes, None] = OrderedDict()

    @property
    def is_alive(self) -> bool:
        return self.health.is_established and not self.health.is_unreachable

    def has_sent(self, request: MultiplexedRequest) -> bool:
        """Whether the request was sent since the socket was last opened."""
        return any(
            self._socket in send_times and send_times[self._socket] >= self._opened_at
            for send_times in request.transmissions
        )

    def expects_reply(self, request: MultiplexedRequest) -> bool:
        """Whether the request was sent on a connection that still works."""
        return self.is_alive and any(map(self._is_current, request.transmissions))

    def defer(self, number: bytes, request: MultiplexedRequest) -> None:
        """Take back the request's last transmission, because the socket's queue was full."""
        if request.transmissions:
            request.transmissions[-1].pop(self._socket, None)
        request.transmissions = [send_times for send_times in request.transmissions if send_times]
        self.overflow[number] = None

    def take_deferred(self, pending: Container[bytes]) -> list[bytes]:
        """Return the requests to send after a reply. Two per reply refill the queue even if some sends fail."""
        numbers: list[bytes] = []
        while self.overflow and len(numbers) < 2:
            number, _ = self.overflow.popitem(last=False)
            if number in pending:
                numbers.append(number)
        return numbers

    def reopen(self, now: float, requests: Iterable[MultiplexedRequest]) -> ReopenSocket:
        """Reopen the socket. A transmission that was still waiting for a connection no longer counts."""
        if not self.health.is_established:
            for request in requests:
                for transmission in filter(self._is_current, request.transmissions):
                    del transmission[self._socket]
                request.transmissions = [send_times for send_times in request.transmissions if send_times]
        self._opened_at = now
        self.overflow.clear()
        return ReopenSocket(self._socket)

    def _is_current(self, transmission: Mapping[str, float]) -> bool:
        """Whether a transmission used this socket after it was last opened, and after its last lost connection."""
        sent_at = transmission.get(self._socket)
        if sent_at is None:
            return False
        return sent_at >= self._opened_at and sent_at > self.health.ended_at


def delayed_requests(
    requests: Mapping[bytes, MultiplexedRequest], progress: Progress, answered_sent_at: float
) -> list[bytes]:
    """Return the ids of the requests that a large message is delaying. Their timeouts should be postponed.

    ``requests`` must be in sending order. A request that is still uploading is delayed, and so are all later requests.

    A download in progress may be the reply to any recent request, so it delays all requests sent since
    ``answered_sent_at``. That is when the newest answered request was sent. Older requests are left to time out,
    because the server seems to have skipped them.
    """
    delayed = []
    unassigned_bytes = progress.sent_bytes
    is_behind_upload = False
    for number, request in requests.items():
        # Attribute the sent bytes to the requests in order, up to the size of each.
        if unassigned_bytes:
            uploaded_bytes = request.uploaded_bytes.get(progress.socket, 0)
            share = min(unassigned_bytes, sum(map(len, request.frames)) - uploaded_bytes)
            request.uploaded_bytes[progress.socket] = uploaded_bytes + share
            unassigned_bytes -= share
            is_behind_upload |= share > 0
        may_be_downloading = progress.received_bytes and request.sent_at >= answered_sent_at
        if is_behind_upload or may_be_downloading:
            delayed.append(number)
    return delayed


class LazyPirateState(enum.Enum):
    """Whether a request is waiting for its answer."""

    IDLE = "idle"
    WAITING = "waiting"


class LazyPirateEvent(enum.Enum):
    REQUEST = "request / send it"
    ANSWER = "answer / deliver it"
    TIMEOUT = "timeout / reopen, send it again"
    LAST_TIMEOUT = "last timeout / reopen, report it"
    CANCEL = "cancelled / reopen"


STATES: Final = StateTable(
    LazyPirateState.IDLE,
    [
        (LazyPirateState.IDLE, LazyPirateEvent.REQUEST, LazyPirateState.WAITING),
        (LazyPirateState.WAITING, LazyPirateEvent.ANSWER, LazyPirateState.IDLE),
        (LazyPirateState.WAITING, LazyPirateEvent.TIMEOUT, LazyPirateState.WAITING),
        (LazyPirateState.WAITING, LazyPirateEvent.LAST_TIMEOUT, LazyPirateState.IDLE),
        (LazyPirateState.WAITING, LazyPirateEvent.CANCEL, LazyPirateState.IDLE),
    ],
)


def outcome_of(reply: list[bytes], ticket: int) -> Effect[list[bytes]]:
    """Return ``ReportError`` if the reply contains an error, and ``DeliverItem`` otherwise."""
    error = error_in(reply)
    return DeliverItem(reply, ticket) if error is None else ReportError(error, ticket)


class LazyPirateMachine(PatternMachine[list[bytes]]):
    """Sends one request at a time, with the frames of a REQ socket that has ``REQ_CORRELATE`` set.

    Each request carries a number that the reply echoes, so a duplicate reply is not mistaken for the reply to the next
    request. Without ``is_numbered``, the number is omitted, as by a plain REQ socket.

    ``servers`` are socket names. The first attempt goes to the server that replied last, and each retry goes to the
    next server.
    """

    def __init__(
        self,
        *,
        timeout_s: float = TIMEOUT_S,
        tries: int = TRIES,
        is_numbered: bool = True,
        servers: Sequence[str] = (SERVER,),
    ) -> None:
        check_times(timeout_s=timeout_s)
        check_counts(tries=tries)
        self.state = STATES.first
        self.refused = 0
        self._timeout_s = timeout_s
        self._tries = tries
        self._is_numbered = is_numbered
        self._servers = tuple(servers)  # The current server comes first.
        self._number = 0
        self._ticket = 0
        self._message: Frames = ()
        self._tries_left = 0
        self._deadline: float | None = None

    def request(self, now: float, ticket: int, frames: Frames) -> list[Effect[list[bytes]]]:
        self.check_idle()
        self._change_state(LazyPirateEvent.REQUEST)
        self._number = (self._number + 1) % 2**32
        self._message = (*self._request_envelope(), *frames)
        self._ticket = ticket
        self._tries_left = self._tries
        return self._begin_attempt(now)

    def cancel(self, now: float, ticket: int) -> list[Effect[list[bytes]]]:
        if self.state is LazyPirateState.IDLE or ticket != self._ticket:
            return []
        self._change_state(LazyPirateEvent.CANCEL)
        return [ReopenSocket(self._servers[0])]

    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[list[bytes]]]:
        envelope = self._answer_envelope()
        is_answer = len(frames) > len(envelope) and tuple(frames[: len(envelope)]) == envelope
        if self.state is LazyPirateState.IDLE or not is_answer:
            self.refused += 1
            return []
        self._change_state(LazyPirateEvent.ANSWER)
        return [outcome_of(list(frames[len(envelope) :]), self._ticket)]

    def progress(self, now: float, progress: Progress) -> None:
        if self._deadline is not None and progress.socket == self._servers[0]:
            self._deadline = now + self._timeout_s

    def handle_timeout(self, now: float) -> list[Effect[list[bytes]]]:
        if self._deadline is None or now < self._deadline:
            return []
        reopen = ReopenSocket(self._servers[0])
        self._servers = (*self._servers[1:], self._servers[0])
        if self._tries_left:
            self._change_state(LazyPirateEvent.TIMEOUT)
            return [reopen, *self._begin_attempt(now)]
        self._change_state(LazyPirateEvent.LAST_TIMEOUT)
        waited = f"{self._tries} attempt(s) of {self._timeout_s} s each"
        error = RequestTimeout(f"no answer after {waited}: {self.timeout_explanation()}")
        return [reopen, ReportError(error, self._ticket)]

    def next_deadline(self) -> float | None:
        return self._deadline

    def check_idle(self) -> None:
        """Raise ``UsageError`` while a request is waiting for its answer."""
        if self.state is not LazyPirateState.IDLE:
            raise UsageError(ONE_AT_A_TIME)

    def timeout_explanation(self) -> str:
        """Return the explanation that ends the message of a ``RequestTimeout``."""
        return "the server may or may not have processed the request"

    def expect_next_part(self, now: float) -> bool:
        """Restart the timeout and disable retries, because part of the reply has arrived.

        Returns False if no request is pending.
        """
        if self.state is LazyPirateState.IDLE:
            return False
        self._tries_left = 0
        self._deadline = now + self._timeout_s
        return True

    def _begin_attempt(self, now: float) -> list[Effect[list[bytes]]]:
        self._tries_left -= 1
        self._deadline = now + self._timeout_s
        return [SendMessage(self._servers[0], self._message)]

    def _change_state(self, event: LazyPirateEvent) -> None:
        self.state = STATES.after(self.state, event)
        if self.state is LazyPirateState.IDLE:
            self._deadline = None
            self._message = ()

    def _request_envelope(self) -> tuple[bytes, ...]:
        return (self._number.to_bytes(4, "big"), b"") if self._is_numbered else (b"",)

    def _answer_envelope(self) -> tuple[bytes, ...]:
        return self._request_envelope()
