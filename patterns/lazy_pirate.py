"""Lazy Pirate: a request-reply client with timeouts and retries (docs/patterns/lazy-pirate.md).

After each timeout, the client retries on a new connection, until its attempts are used up. The server needs no changes.
(P. Hintjens, The ZeroMQ Guide, chapter 4, "Client-Side Reliability".)
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import Any, Final, Generic

import zmq

from zmesh.base.public import exported_from
from zmesh.errors import RequestTimeout, UsageError
from zmesh.patterns.machine.attempts import TIMEOUT_S, TRIES, AttemptTiming, ClientConnection
from zmesh.patterns.machine.codec import CodecChoice, FrameCodec, Value, codec_of
from zmesh.patterns.machine.frames import MAX_FRAME_BYTES
from zmesh.patterns.machine.handlers import OWN_CLIENT, error_in
from zmesh.patterns.machine.handles import AsyncHandle, BlockingHandle, Handle
from zmesh.patterns.machine.protocol import (
    ConnectionHealth,
    DeliverItem,
    Effect,
    Frames,
    Interruption,
    PatternMachine,
    Progress,
    ReportError,
    SendMessage,
    StateTable,
)
from zmesh.patterns.machine.settings import check_counts
from zmesh.patterns.machine.sockets import Context, Options, SocketConfig

# The name of the client's socket.
SERVER: Final = "server"
ONE_AT_A_TIME: Final = "this client supports one request at a time: wait for the reply, or use several clients"
# Request numbers have 31 bits. The 32nd marks a *copy*: a request that has already arrived on the same connection.
COPY_FLAG: Final = 2**31


def client_socket(
    endpoint: str | Sequence[str], codec: FrameCodec, max_frame_bytes: int, options: Options | None
) -> SocketConfig:
    """Return the configuration of a client's DEALER socket. The socket tells servers that it accepts error replies."""
    return SocketConfig(
        zmq.DEALER,
        endpoint,
        options=options,
        max_frame_bytes=max_frame_bytes,
        routing_id_prefix=OWN_CLIENT,
        zero_copy_receive=codec.encodes_values,
    )


class _LazyPirateClient(Handle[list[bytes]], Generic[Value]):
    def __init__(
        self,
        endpoint: str,
        *,
        timeout_s: float | None = None,
        tries: int = TRIES,
        is_numbered: bool = True,
        codec: CodecChoice[Value] = None,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        context: Context | None = None,
    ) -> None:
        """Create a client. The server does not have to be running yet.

        Args:
            endpoint: The address of the server's REP or ROUTER socket.
            timeout_s: How long each attempt waits. The default is 30 s while the server has the request, or else 2.5 s.
            tries: The maximum number of attempts per request.
            is_numbered: Whether to send request ids. Disable it if the server supports only a plain REQ envelope.
            codec: How to encode values: ``"json"``, ``"msgpack"``, a type or ``Json(type)``. Omit it for raw frames.
            max_frame_bytes: The size limit of a frame.
            options: ZeroMQ socket options, such as CURVE keys.
            context: Your own ZeroMQ context. By default, this object creates one.
        """
        self._machine = LazyPirateMachine(timeout_s=timeout_s, tries=tries, is_numbered=is_numbered)
        self._codec: FrameCodec[Value] = codec_of(codec, max_frame_bytes)
        config = client_socket([endpoint], self._codec, max_frame_bytes, options)
        self._drive(self._machine, {SERVER: config}, context)


@exported_from("zmesh.patterns")
class LazyPirateClient(_LazyPirateClient[Value], BlockingHandle[list[bytes]]):
    """A request-reply client that retries if the server crashes, hangs or restarts.

    Example::

        with LazyPirateClient("tcp://127.0.0.1:5555") as client:
            (reply,) = client.request(b"hello")
    """

    def request(self, *frames: Any) -> Value:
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
class AsyncLazyPirateClient(_LazyPirateClient[Value], AsyncHandle[list[bytes]]):
    """``LazyPirateClient`` for asyncio. Use it in an ``async with`` block. Concurrent calls run one at a time."""

    async def request(self, *frames: Any) -> Value:
        """Send an idempotent request, and return the reply's frames. With a codec, return the decoded value instead.

        The timeout starts once this client's earlier requests have finished. Raises ``RequestTimeout`` or
        ``HandlerFailed``.
        """
        request = self._codec.encode(frames)
        async with self._driver.caller_lock:
            return self._codec.decode(await self._driver.ask(self._machine.request, request))


# -- the client's machine ----------------------------------------------------------------------------------------------


class LazyPirateState(enum.Enum):
    """Whether a request is waiting for its answer."""

    IDLE = "idle"
    WAITING = "waiting"


class LazyPirateEvent(enum.Enum):
    """Each value reads "event / action", and labels an arrow of the state diagram in the documentation."""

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


def outcome_of(reply: list[bytes], call_id: int) -> Effect[list[bytes]]:
    """Return ``ReportError`` if the reply contains an error, and ``DeliverItem`` otherwise."""
    error = error_in(reply)
    return DeliverItem(reply, call_id) if error is None else ReportError(error, call_id)


class LazyPirateMachine(PatternMachine[list[bytes]]):
    """Sends one request at a time, with the frames of a REQ socket that has ``REQ_CORRELATE`` set.

    Each request carries a number that the reply echoes, so a duplicate reply is not mistaken for the reply to the next
    request. Without ``is_numbered``, the number is omitted, as by a plain REQ socket.

    ``servers`` are socket names. The first attempt goes to the server that replied last, and each retry goes to the
    next server. With several servers, a connection that has delivered the request stays open during the later attempts,
    so that its reply still counts.
    """

    wants_health = True

    def __init__(
        self,
        *,
        timeout_s: float | None = None,
        tries: int = TRIES,
        is_numbered: bool = True,
        servers: Sequence[str] = (SERVER,),
        default_timeout_s: float = TIMEOUT_S,
    ) -> None:
        self._timing = AttemptTiming(timeout_s, default_timeout_s)
        check_counts(tries=tries)
        self.state = STATES.first
        self.refused = 0  # This counts invalid or unexpected replies.
        self._tries = tries
        self._is_numbered = is_numbered
        self._connections = [ClientConnection(server) for server in servers]  # The current server comes first.
        # These connections have delivered earlier attempts of the current request.
        self._earlier: list[ClientConnection] = []
        self._number = 0
        self._call_id = 0
        self._message: Frames = ()
        self._tries_left = 0
        self._extensions_left = 0
        self._deadline: float | None = None

    # -- a request and its retries -------------------------------------------------------------------------------------

    def request(self, now: float, call_id: int, frames: Frames) -> list[Effect[list[bytes]]]:
        self.check_idle()
        # The id comes first, so that ``cancel`` recognizes a request that Ctrl-C has interrupted here.
        self._call_id = call_id
        self._change_state(LazyPirateEvent.REQUEST)
        self._number = (self._number + 1) % COPY_FLAG
        self._message = (*self._request_envelope(), *frames)
        self._tries_left = self._tries
        return self._begin_attempt(now)

    def check_idle(self) -> None:
        """Raise ``UsageError`` while a request is waiting for its answer."""
        if self.state is not LazyPirateState.IDLE:
            raise UsageError(ONE_AT_A_TIME)

    def _begin_attempt(self, now: float) -> list[Effect[list[bytes]]]:
        self._tries_left -= 1
        # This repeats ``_restart_timeout``, to save a call for each request.
        self._deadline = now + self._timing.timeout_s
        self._extensions_left = self._timing.extensions
        connection = self._connections[0]
        if connection.was_lost:
            return [connection.replace(), SendMessage(connection.socket, self._message)]
        if connection in self._earlier:
            # A passive Binary Star server has dropped the request, and takes over only when it is asked again.
            self._earlier.remove(connection)
            return [SendMessage(connection.socket, (self._number_of_copy(), *self._message[1:]))]
        return [SendMessage(connection.socket, self._message)]

    def _restart_timeout(self, now: float) -> None:
        self._deadline = now + self._timing.timeout_s
        self._extensions_left = self._timing.extensions

    def _number_of_copy(self) -> bytes:
        return (self._number | COPY_FLAG).to_bytes(4, "big")

    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[list[bytes]]]:
        envelope = self._answer_envelope()
        head = tuple(frames[: len(envelope)])
        is_answer = len(frames) > len(envelope) and (head == envelope or head == (self._number_of_copy(), b""))
        if self.state is LazyPirateState.IDLE or not is_answer:
            self.refused += 1
            return []
        self._change_state(LazyPirateEvent.ANSWER)
        outcome = outcome_of(list(frames[len(envelope) :]), self._call_id)
        if not self._earlier:
            return [outcome]
        effects = [outcome, *self._give_up_connections(except_for=socket)]
        self._connections.sort(key=lambda connection: connection.socket != socket)
        return effects

    def progress(self, now: float, progress: Progress) -> None:
        """Restart the timeout, because a large request or reply is still in transit."""
        if self._deadline is not None and any(connection.socket == progress.socket for connection in self._asked()):
            self._restart_timeout(now)
            if progress.received_bytes:
                self._extensions_left = 0

    def update_health(self, socket: str, health: ConnectionHealth) -> None:
        for connection in self._connections:
            if connection.socket == socket:
                connection.update(health)

    def handle_timeout(self, now: float) -> list[Effect[list[bytes]]]:
        if self._deadline is None or now < self._deadline:
            return []
        delivered = [connection for connection in self._asked() if connection.has_delivered_all]
        can_fail_over = self._tries_left > 0 and len(self._connections) > 1
        if delivered and self._extensions_left and not can_fail_over:
            self._extensions_left -= 1
            self._deadline = now + self._timing.timeout_s
            return []

        kept = delivered if can_fail_over else []
        reopenings = [connection.replace() for connection in self._asked() if connection not in kept]
        self._earlier = kept
        self._connections = [*self._connections[1:], self._connections[0]]
        if self._tries_left:
            self._change_state(LazyPirateEvent.TIMEOUT)
            return [*reopenings, *self._begin_attempt(now)]
        self._change_state(LazyPirateEvent.LAST_TIMEOUT)
        error = RequestTimeout(f"no answer after {self._timing.describe(self._tries)}: {self.timeout_explanation()}")
        return [*reopenings, ReportError(error, self._call_id)]

    def next_deadline(self) -> float | None:
        return self._deadline

    def cancel(self, now: float, call_id: int) -> list[Effect[list[bytes]]]:
        if self.state is LazyPirateState.IDLE or call_id != self._call_id:
            return []
        self._change_state(LazyPirateEvent.CANCEL)
        return self._give_up_connections()

    def interrupted(self, now: float, damage: Interruption) -> list[Effect[list[bytes]]]:
        """Give up the connection, on which a part of a reply may be missing, or a late reply may arrive."""
        if self.state is LazyPirateState.IDLE:
            self._deadline = None
        else:
            self._deadline = now
        self._extensions_left = 0
        self._earlier = []
        return [connection.replace() for connection in self._connections if connection.socket not in damage.reopened]

    def _asked(self) -> list[ClientConnection]:
        """Return the connections on which the current request may be answered."""
        return [self._connections[0], *self._earlier]

    def _give_up_connections(self, except_for: str = "") -> list[Effect[list[bytes]]]:
        """Reopen the sockets that carry the request, so that no server begins it now."""
        asked = self._asked()
        self._earlier = []
        return [connection.replace() for connection in asked if connection.socket != except_for]

    def _change_state(self, event: LazyPirateEvent) -> None:
        self.state = STATES.after(self.state, event)
        if self.state is LazyPirateState.IDLE:
            self._deadline = None
            self._message = ()

    # -- for Majordomo's client, which is a subclass -------------------------------------------------------------------

    def timeout_explanation(self) -> str:
        """Return the explanation that ends the message of a ``RequestTimeout``."""
        return "the server may or may not have processed the request"

    def expect_next_part(self, now: float) -> bool:
        """Restart the timeout and disable retries, because one part of a streamed reply has arrived.

        Returns False if no request is pending.
        """
        if self.state is LazyPirateState.IDLE:
            return False
        self._tries_left = 0
        self._restart_timeout(now)
        return True

    def _request_envelope(self) -> tuple[bytes, ...]:
        """Return the frames that precede the body of the current request."""
        return (self._number.to_bytes(4, "big"), b"") if self._is_numbered else (b"",)

    def _answer_envelope(self) -> tuple[bytes, ...]:
        """Return the frames with which the reply must begin. A REP socket echoes those of the request."""
        return self._request_envelope()
