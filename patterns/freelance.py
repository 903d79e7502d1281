"""Freelance: a client with several servers, and no broker (docs/patterns/freelance.md).

In the specification (rfc.zeromq.org/spec/10, 10/FLP), a client reaches all servers through one ROUTER socket, by
routing id. Any peer can impersonate a server by claiming its id first. This client prevents that by using one DEALER
socket per server, with the same wire format.

Requests are sent only to servers that answer pings, so that no request is queued for a server known to be dead.

The public classes come first. Each has a *driver*, which connects its sockets to one of the state machines below.
"""

from __future__ import annotations

import asyncio
import enum
from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Any, Final, Generic

import zmq
from msgspec import Struct

from zmesh.base.process.tasks import cancel_and_wait
from zmesh.base.public import exported_from
from zmesh.errors import ConfigurationError, HandlerFailed, RequestTimeout
from zmesh.patterns.lazy_pirate import outcome_of
from zmesh.patterns.machine.attempts import TRIES, AttemptTiming
from zmesh.patterns.machine.codec import Body, CodecChoice, FrameCodec, Value, codec_of
from zmesh.patterns.machine.frames import MAX_FRAME_BYTES
from zmesh.patterns.machine.handler_queue import CLIENTS, HandlerQueue, next_in_turn, recount_requests, requests_in_turn
from zmesh.patterns.machine.handlers import ACCEPTS_ERRORS, OWN_CLIENT, RequestHandler
from zmesh.patterns.machine.handles import AsyncHandle, BlockingHandle, DirectServer, Handle, Listener, PollableHandle
from zmesh.patterns.machine.mismatches import WRONG_PATTERN, ClientProtocol, protocol_of, reject
from zmesh.patterns.machine.multiplexing import (
    AbandonedRequests,
    MultiplexedRequest,
    ServerConnection,
    delayed_requests,
)
from zmesh.patterns.machine.overload import OverloadOptions
from zmesh.patterns.machine.protocol import (
    ConnectionHealth,
    Effect,
    Frames,
    PatternMachine,
    Progress,
    ReportError,
    SendMessage,
    StateTable,
    Unread,
)
from zmesh.patterns.machine.request_ids import FREELANCE_NUMBER_BYTES
from zmesh.patterns.machine.settings import Pulse, check_counts, endpoints_of, setting
from zmesh.patterns.machine.sockets import SNDHWM_OPTION, Context, Options, SocketConfig


class _FreelanceClient(Handle[list[bytes]], Generic[Value]):
    def __init__(
        self,
        endpoints: str | Sequence[str],
        *,
        timeout_s: float | None = None,
        tries: int = TRIES,
        at_once: int = 1,
        pulse: Pulse | None = None,
        codec: CodecChoice[Value] = None,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        context: Context | None = None,
    ) -> None:
        """Create a client for several equivalent servers.

        Args:
            endpoints: The servers' addresses, in order of preference.
            timeout_s: How long each attempt waits. The default is 2.5 s, or 30 s while a server has the request and no
                other one can be tried.
            tries: The maximum number of attempts per request.
            at_once: How many servers each attempt is sent to. The first reply wins.
            pulse: The heartbeat interval and timeout.
            codec: How to encode values: ``"json"``, ``"msgpack"``, a type or ``Json(type)``. Omit it for raw frames.
            max_frame_bytes: The size limit of a frame.
            options: ZeroMQ socket options, such as CURVE keys.
            context: Your own ZeroMQ context. By default, this object creates one.
        """
        servers = endpoints_of(endpoints)
        self._machine = FreelanceClientMachine(servers, timeout_s=timeout_s, tries=tries, at_once=at_once, pulse=pulse)
        self._codec: FrameCodec[Value] = codec_of(codec, max_frame_bytes)
        configs = {
            endpoint: SocketConfig(
                zmq.DEALER,
                [endpoint],
                options=options,
                max_frame_bytes=max_frame_bytes,
                routing_id_prefix=OWN_CLIENT,
                zero_copy_receive=self._codec.encodes_values,
            )
            for endpoint in servers
        }
        self._drive(self._machine, configs, context)


@exported_from("zmesh.patterns")
class FreelanceClient(_FreelanceClient[Value], BlockingHandle[list[bytes]]):
    """A client that uses the first server that answers pings, and fails over to the next after a timeout.

    Example::

        with FreelanceClient(["tcp://one:5555", "tcp://two:5555"]) as client:
            (reply,) = client.request(b"hello")
    """

    def request(self, *frames: Any) -> Value:
        """Send a request, and return the reply's frames. With a ``codec``, the request and the reply are single values.

        The request must be idempotent, because several servers may execute it.

        Raises:
            RequestTimeout: No attempt was answered.
            HandlerFailed: The handler failed on every server that was asked.
        """
        return self._codec.decode(self._driver.ask(self._machine.request, self._codec.encode(frames)))


@exported_from("zmesh.patterns")
class AsyncFreelanceClient(_FreelanceClient[Value], AsyncHandle[list[bytes]]):
    """``FreelanceClient`` for asyncio. Any number of tasks can send requests concurrently."""

    async def request(self, *frames: Any) -> Value:
        """Send an idempotent request, and return the reply. Raises ``RequestTimeout`` or ``HandlerFailed``."""
        return self._codec.decode(await self._driver.ask(self._machine.request, self._codec.encode(frames)))


class FreelanceRequest(Struct, frozen=True):
    """A request on the server. ``address`` has the routing id and the correlation id, which the reply echoes."""

    address: Frames
    body: Frames


class _FreelanceServer(Listener[FreelanceRequest], DirectServer[FreelanceRequest], Generic[Value]):
    _listening_socket = CLIENTS

    def __init__(
        self,
        endpoint: str,
        *,
        public_endpoint: str = "",
        waiting: int | None = None,
        fair_queuing: bool = True,
        skip_disconnected: bool | None = None,
        codec: CodecChoice[Value] = None,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        context: Context | None = None,
    ) -> None:
        """Create a server.

        Args:
            endpoint: The address at which to listen.
            public_endpoint: The address that clients use, if it differs. Only clients with a ROUTER socket need it.
            waiting: The maximum number of unanswered requests. By default, only their memory is limited.
            fair_queuing: Whether the clients take turns. Otherwise, requests are served in order of arrival.
            skip_disconnected: Whether to skip a disconnected client's queued requests. By default, only zmesh's own.
            codec: How to encode values: ``"json"``, ``"msgpack"``, a type or ``Json(type)``. Omit it for raw frames.
            max_frame_bytes: The size limit of a frame.
            options: ZeroMQ socket options, such as CURVE keys.
            context: Your own ZeroMQ context. By default, this object creates one.
        """
        if waiting is not None:
            check_counts(waiting=waiting)
        endpoint, public_endpoint = endpoints_of([endpoint, public_endpoint])
        overload = OverloadOptions(fair_queuing, skip_disconnected, options)
        self._machine = FreelanceServerMachine(waiting, overload)
        self._codec: FrameCodec[Value] = codec_of(codec, max_frame_bytes)
        config = SocketConfig(
            zmq.ROUTER,
            bind=[endpoint],
            puts_names_in_routing_ids=True,
            reports_departures=overload.needs_departures,
            queue_option=SNDHWM_OPTION,
            options=options,
            # Clients that follow the specification address the server by this routing id.
            defaults={zmq.ROUTING_ID: (public_endpoint or endpoint).encode()},
            max_frame_bytes=max_frame_bytes,
            zero_copy_receive=self._codec.encodes_values,
        )
        self._drive(self._machine, {CLIENTS: config}, context)


@exported_from("zmesh.patterns")
class FreelanceServer(_FreelanceServer[Value], PollableHandle[FreelanceRequest]):
    """One of several equivalent servers for a ``FreelanceClient``.

    The server answers no pings while it handles a request, so clients also ask others after ``Pulse.silence_s``.
    It serves ``LazyPirateClient``, ``SharedClient`` and REQ sockets too.
    """

    def serve(self, handle: Callable[[Value], Body], *, raise_errors: bool = False, for_s: float | None = None) -> None:
        """Handle requests one at a time, until ``stop`` is called.

        Args:
            handle: Takes the request's frames (or value, with a codec), and returns the reply.
            raise_errors: Propagate the handler's exceptions, so that the client tries another server. By default, they
                are logged and sent as ``HandlerFailed``.
            for_s: Return after this many seconds. With 0, handle at most one request, without waiting.
        """
        handler = RequestHandler(handle, self._codec, raise_errors)
        queue = self._machine.queue
        try:
            for request in requests_in_turn(self._driver, queue, for_s):
                with self._driver.handling(request, request.address[0]):
                    frames = handler.call(list(request.body))
                self._driver.act(self._machine.reply, request, frames)
        except BaseException:
            recount_requests(self._driver, queue)
            raise


@exported_from("zmesh.patterns")
class AsyncFreelanceServer(_FreelanceServer[Value], AsyncHandle[FreelanceRequest]):
    """``FreelanceServer`` for asyncio. It answers pings as long as the event loop runs."""

    async def serve(self, handle: Callable[[Value], Body], *, at_once: int = 100, raise_errors: bool = False) -> None:
        """Reply to each request with ``handle(request)``, until cancelled.

        Up to ``at_once`` handlers run concurrently. If a handler raises an exception, it is logged, and the client gets
        ``HandlerFailed``. With ``raise_errors=True``, this method raises the exception instead.
        """
        check_counts(at_once=at_once)
        handler = RequestHandler(handle, self._codec, raise_errors)
        queue = self._machine.queue

        async def serve_one_by_one() -> None:
            while True:
                request = await next_in_turn(self._driver, queue)
                size_bytes = sum(map(len, request.body))
                queue.running_bytes += size_bytes
                try:
                    with self._driver.handling(request, request.address[0]):
                        frames = await handler.call_async(list(request.body))
                finally:
                    queue.running_bytes -= size_bytes
                self._driver.act(self._machine.reply, request, frames)

        # Use ``gather``, because a TaskGroup would silently lose a task whose handler raises ``CancelledError``.
        handlers = [asyncio.create_task(serve_one_by_one()) for _ in range(at_once)]
        try:
            await asyncio.gather(*handlers)
        finally:
            await cancel_and_wait(handlers)


# -- the client's machine ----------------------------------------------------------------------------------------------

PING: Final = b"PING"
PONG: Final = b"PONG"


class FreelanceServerState(enum.Enum):
    """Whether a server currently answers the client's pings."""

    ABSENT = "absent"
    PRESENT = "present"


class FreelanceServerEvent(enum.Enum):
    """What changes the state of a server. The values label the arrows of the manual's diagram: "event / action"."""

    ANSWERS = "answers a ping"
    SILENT = "silent / reopen unless busy, ask others what it was asked"


STATES: Final = StateTable(
    FreelanceServerState.ABSENT,
    [
        (FreelanceServerState.ABSENT, FreelanceServerEvent.ANSWERS, FreelanceServerState.PRESENT),
        (FreelanceServerState.PRESENT, FreelanceServerEvent.SILENT, FreelanceServerState.ABSENT),
        (FreelanceServerState.ABSENT, FreelanceServerEvent.SILENT, FreelanceServerState.ABSENT),
    ],
)


class _KnownServer:
    """The client's record of one server.

    A server counts as *busy* once a ping has been unanswered for ``heartbeat_s``, and as *silent* after ``silence_s``.
    Silence makes it ABSENT, which it also is at the start. Any message from it makes it PRESENT.
    """

    def __init__(self, endpoint: str) -> None:
        self.state = STATES.first
        self.connection = ServerConnection(endpoint)
        self.absent_since: float | None = None  # Reopening the socket resets this.
        self.ping_unanswered_since: float | None = None
        self.answered_sent_at = 0.0  # This is the send time of the newest answered request.


class _OpenRequest(MultiplexedRequest):
    """An unanswered request, with the servers that it was sent to. Each dict is an ordered set of endpoints."""

    def __init__(self, call_id: int, frames: Frames, tries: int) -> None:
        super().__init__(call_id, frames, tries)
        # The current attempt waits for the replies of these servers. While this is empty, the request needs a server.
        self.awaited_servers: dict[str, None] = {}
        # An awaited server moves here when it stops answering pings. If it was only busy, it is later in both.
        self.silent_servers: dict[str, None] = {}
        # A retry avoids these servers, which have had the request already, until no other one is left.
        self.tried_servers: dict[str, None] = {}
        # These servers have replied that they belong to another pattern, and never get the request again.
        self.mismatched_servers: dict[str, None] = {}
        # These servers have replied with any error, so they no longer work on the request.
        self.failed_servers: tuple[str, ...] = ()
        # This allows one failover to an untried server, after the last awaited one was silent or mismatched.
        self.may_exceed_send_limit = False
        # This stores one server's error reply while the client waits for other servers, which may still succeed.
        self.failure: ReportError | None = None

    def retry_candidates(self, present: list[str], send_limit: int) -> list[str]:
        """Return the servers that may get another copy: the untried ones or, if none is left, all usable ones."""
        usable = [endpoint for endpoint in present if endpoint not in self.mismatched_servers]
        untried = [endpoint for endpoint in usable if endpoint not in self.tried_servers]
        if len(self.transmissions) < send_limit:
            return untried or usable
        if self.may_exceed_send_limit:
            return untried
        return []

    def may_get_reply_from(self, endpoint: str) -> bool:
        return endpoint in self.awaited_servers or endpoint in self.silent_servers


class FreelanceClientMachine(PatternMachine[list[bytes]]):
    """Sends each request to the first ``at_once`` reachable servers, and retries on other servers after a timeout.

    A blocking server answers no pings while it works. A silent server therefore gets no further requests, but keeps its
    connection while a reply may still arrive.

    ``tries`` sets two limits. A request fails after that many *attempts*, which are waits for a reply. It is
    also sent at most that many times, except that it may always fail over from a silent server to an untried one.
    For example, a request goes to server A, which then answers no pings for ``silence_s``. The client sends the request
    to B as well, without waiting for the timeout, and returns whichever reply comes first.

    Each server has its own socket, whose name is the server's endpoint.
    """

    wants_health = True

    def __init__(
        self,
        endpoints: Sequence[str],
        *,
        timeout_s: float | None = None,
        tries: int = TRIES,
        at_once: int = 1,
        pulse: Pulse | None = None,
    ) -> None:
        self._timing = AttemptTiming(timeout_s)
        check_counts(tries=tries, at_once=at_once)
        if not endpoints:
            raise ConfigurationError("endpoints must contain at least one server")
        self.refused = 0  # Counts unexpected messages, which are mostly duplicate replies.
        self._servers = {endpoint: _KnownServer(endpoint) for endpoint in endpoints}
        self._max_attempts = tries
        self._send_limit = tries
        self._at_once = at_once
        self._pulse = setting("pulse", pulse, Pulse())
        # Requests are keyed by their ids, and ordered by retry time.
        self._requests: OrderedDict[bytes, _OpenRequest] = OrderedDict()
        self._abandoned = AbandonedRequests()
        self._last_number = 0
        self._next_ping_at = 0.0

    # -- sending requests ----------------------------------------------------------------------------------------------

    def request(self, now: float, call_id: int, frames: Frames) -> list[Effect[list[bytes]]]:
        self._last_number += 1
        # The server echoes this correlation id. Its prefix says that this client understands error replies.
        request_id = ACCEPTS_ERRORS + self._last_number.to_bytes(FREELANCE_NUMBER_BYTES, "big")
        reopenings = []
        if self._abandoned.connections and self._requests:
            request_id += self._abandoned.take_ids()
        elif self._abandoned.connections:
            reopenings = self._abandoned.withdraw(now)
        request = self._requests[request_id] = _OpenRequest(call_id, frames, self._max_attempts)
        return [*reopenings, *self._begin_attempt(now, request_id, request)]

    def _begin_attempt(self, now: float, request_id: bytes, request: _OpenRequest) -> list[Effect[list[bytes]]]:
        self._requests.move_to_end(request_id)
        request.awaited_servers = {}
        request.silent_servers = {}
        # Sending comes first, because it must know whether the previous attempt has used up its extensions.
        effects = self._send(now, request_id, request)
        request.begin_attempt(now, self._timing)
        return effects

    def _send(self, now: float, request_id: bytes, request: _OpenRequest) -> list[Effect[list[bytes]]]:
        """Send the request to up to ``at_once`` servers. If no server qualifies, the request stays queued."""
        candidates = self.present()
        if request.tried_servers or request.mismatched_servers:
            candidates = request.retry_candidates(candidates, self._send_limit)
            if request.extensions_left:
                candidates = [endpoint for endpoint in candidates if not self._is_working_on(endpoint, request)]
        chosen = candidates[: self._at_once]
        if not chosen:
            return []

        has_tried_all = chosen[0] in request.tried_servers
        if has_tried_all:
            # Begin another round, with the preferred servers.
            request.tried_servers = dict.fromkeys(chosen)
            if self._are_all_busy_with(now, chosen, request):
                # Keep waiting for them. A second copy would only run after the first, and delay the next request.
                request.awaited_servers = dict.fromkeys(chosen)
                return []

        request.transmissions.append(dict.fromkeys(chosen, now))
        request.awaited_servers = dict.fromkeys(chosen)
        request.tried_servers |= request.awaited_servers
        request.may_exceed_send_limit = False
        request.uploaded_bytes.clear()
        return [SendMessage(endpoint, [request_id, *request.frames]) for endpoint in chosen]

    def _fail_over(self, now: float, request_id: bytes, request: _OpenRequest) -> list[Effect[list[bytes]]]:
        """Send a request again before its timeout, because none of its servers is expected to answer."""
        request.may_exceed_send_limit = True
        return self._send(now, request_id, request)

    def _is_working_on(self, endpoint: str, request: _OpenRequest) -> bool:
        """Whether a server has the request, and can still reply."""
        return endpoint not in request.failed_servers and self._servers[endpoint].connection.can_deliver_reply(request)

    def _are_all_busy_with(self, now: float, endpoints: list[str], request: _OpenRequest) -> bool:
        """Whether each of these servers has the request, and is too busy to answer pings."""
        for endpoint in endpoints:
            server = self._servers[endpoint]
            since = server.ping_unanswered_since
            is_busy = since is not None and now >= since + self._pulse.heartbeat_s
            if not (is_busy and server.connection.can_deliver_reply(request)):
                return False
        return True

    def unsent(self, now: float, socket: str, frames: Frames) -> list[Effect[list[bytes]]]:
        """Put aside a request that did not fit into a server's send queue. ``receive`` sends it later."""
        request = self._requests.get(frames[0])
        if request is not None:
            request.awaited_servers.pop(socket, None)
            self._servers[socket].connection.defer(frames[0], request)
        return []

    def cancel(self, now: float, call_id: int) -> list[Effect[list[bytes]]]:
        for request_id in [request_id for request_id, request in self._requests.items() if request.call_id == call_id]:
            self._abandon(request_id)
        return []

    def _abandon(self, request_id: bytes) -> None:
        connections = [server.connection for server in self._servers.values()]
        self._abandoned.add(request_id, self._requests.pop(request_id), connections)

    # -- receiving replies ---------------------------------------------------------------------------------------------

    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[list[bytes]]]:
        """Handle a pong or a reply. Either one shows that the server is alive, so waiting requests can be sent."""
        server = self._servers[socket]
        server.ping_unanswered_since = None
        is_pong = len(frames) == 1 and frames[0] == PONG
        effects = [] if is_pong else self._receive_reply(now, socket, frames)
        if server.state is FreelanceServerState.ABSENT:
            effects += self._handle_reachable_server(now, socket, server)
        elif server.connection.deferred_ids:
            # The send queue may have room again.
            for request_id in server.connection.take_deferred(self._requests):
                request = self._requests[request_id]
                needs_server = not request.awaited_servers
                if needs_server:
                    effects += self._send(now, request_id, request)
        return effects

    def _receive_reply(self, now: float, socket: str, frames: Frames) -> list[Effect[list[bytes]]]:
        """Finish the request that a reply belongs to. The reply's first frame is the request's id."""
        request = self._requests.get(frames[0]) if len(frames) > 1 else None
        if request is None:
            self.refused += 1
            return []
        server = self._servers[socket]
        if request.sent_at > server.answered_sent_at:
            server.answered_sent_at = request.sent_at
        outcome = outcome_of(list(frames[1:]), request.call_id)
        if type(outcome) is ReportError:
            return self._receive_error(now, socket, frames[0], outcome)
        del self._requests[frames[0]]
        return [outcome]

    def _receive_error(
        self, now: float, endpoint: str, request_id: bytes, failure: ReportError
    ) -> list[Effect[list[bytes]]]:
        """Handle one server's error reply. The request fails only if no other server may still succeed."""
        request = self._requests[request_id]
        request.awaited_servers.pop(endpoint, None)
        request.silent_servers.pop(endpoint, None)
        request.failure = failure
        request.failed_servers += (endpoint,)
        is_wrong_pattern = isinstance(failure.error, HandlerFailed) and failure.error.error_type == WRONG_PATTERN
        if is_wrong_pattern:
            request.mismatched_servers[endpoint] = None

        if request.awaited_servers:
            return []
        if is_wrong_pattern and len(request.mismatched_servers) < len(self._servers):
            return self._fail_over(now, request_id, request)
        del self._requests[request_id]
        return [failure]

    # -- timeouts ------------------------------------------------------------------------------------------------------

    def handle_timeout(self, now: float) -> list[Effect[list[bytes]]]:
        """Look for silent servers when the next pings are due. Then retry or fail the requests that have timed out."""
        effects: list[Effect[list[bytes]]] = []
        if now >= self._next_ping_at:
            for endpoint, server in self._servers.items():
                since = server.ping_unanswered_since
                if since is not None and now >= since + self._pulse.silence_s:
                    effects += self._handle_silent_server(now, endpoint, server)
            effects += self._ping_all(now)

        while self._requests:
            request_id, request = next(iter(self._requests.items()))
            if request.retry_at > now:
                break
            if request.extensions_left and self._is_worth_waiting(request):
                request.extend_attempt(now, self._timing)
                self._requests.move_to_end(request_id)
            elif request.attempts_left:
                effects += self._begin_attempt(now, request_id, request)
            else:
                effects += [self._give_up(request_id, request)]
        if not self._requests:
            # This comes first, so that the pings use the new connections.
            return [*self._abandoned.withdraw(now), *effects]
        return effects

    def _is_worth_waiting(self, request: _OpenRequest) -> bool:
        """Whether a server may only be slow, and a further attempt would reach no other one."""
        usable = [endpoint for endpoint in self._servers if endpoint not in request.failed_servers]
        working = [endpoint for endpoint in usable if self._is_working_on(endpoint, request)]
        may_be_sent = len(request.transmissions) < self._send_limit
        if request.attempts_left and may_be_sent:
            others = [endpoint for endpoint in self.present() if endpoint in usable and endpoint not in working]
            if others:
                return False
        if working:
            return True
        # A blocking server that is busy with other clients answers no pings, and gets the request afterwards.
        needs_server = may_be_sent and not request.awaited_servers
        return needs_server and any(self._servers[endpoint].connection.is_host_responding for endpoint in usable)

    def next_deadline(self) -> float | None:
        first = next(iter(self._requests.values()), None)
        return self._next_ping_at if first is None else min(self._next_ping_at, first.retry_at)

    def progress(self, now: float, progress: Progress) -> None:
        """Postpone the timeouts of requests and pings that are queued behind a large message."""
        server = self._servers[progress.socket]
        asked = {
            request_id: request
            for request_id, request in self._requests.items()
            if request.may_get_reply_from(progress.socket)
        }
        delayed = delayed_requests(asked, progress, server.answered_sent_at)
        if delayed or progress.received_bytes:
            server.ping_unanswered_since = None
        for request_id in delayed:
            self._requests[request_id].restart_timeout(now, self._timing)
            self._requests.move_to_end(request_id)

    def _give_up(self, request_id: bytes, request: _OpenRequest) -> Effect[list[bytes]]:
        self._abandon(request_id)
        if request.failure is not None:
            return request.failure
        reachability = f"{len(self.present())} of {len(self._servers)} servers are reachable"
        if not request.tried_servers and any(server.connection.is_host_responding for server in self._servers.values()):
            reachability += " (one is connected but ignores pings: if it is a REP socket, use LazyPirateClient)"
        error = RequestTimeout(f"no answer after {self._timing.describe(self._max_attempts)}; {reachability}")
        return ReportError(error, request.call_id)

    # -- which servers are reachable -----------------------------------------------------------------------------------

    def start(self, now: float) -> list[Effect[list[bytes]]]:
        return self._ping_all(now)

    def _ping_all(self, now: float) -> list[Effect[list[bytes]]]:
        self._next_ping_at = now + self._pulse.heartbeat_s
        for server in self._servers.values():
            if server.ping_unanswered_since is None:
                server.ping_unanswered_since = now
        return [SendMessage(endpoint, [PING]) for endpoint in self._servers]

    def present(self) -> list[str]:
        """Return the endpoints of the reachable servers, in order of preference."""
        return [endpoint for endpoint, server in self._servers.items() if server.state is FreelanceServerState.PRESENT]

    def update_health(self, socket: str, health: ConnectionHealth) -> None:
        self._servers[socket].connection.update(health)

    def _handle_reachable_server(self, now: float, endpoint: str, server: _KnownServer) -> list[Effect[list[bytes]]]:
        """Mark an absent server as present, and send the requests that have been waiting for a server."""
        server.state = STATES.after(server.state, FreelanceServerEvent.ANSWERS)
        server.absent_since = None
        effects: list[Effect[list[bytes]]] = []
        for request_id, request in self._requests.items():
            if endpoint in request.silent_servers and server.connection.can_deliver_reply(request):
                # The server was only busy, and still has this request.
                request.awaited_servers[endpoint] = None
            elif not request.awaited_servers:
                effects += self._send(now, request_id, request)
        return effects

    def _handle_silent_server(self, now: float, endpoint: str, server: _KnownServer) -> list[Effect[list[bytes]]]:
        """Reconnect to a silent server if that harms no request, and send its requests to other servers.

        The machine calls this at each round of pings, until the server answers or its socket is reopened.
        """
        server.state = STATES.after(server.state, FreelanceServerEvent.SILENT)
        if server.absent_since is None:
            server.absent_since = now

        effects: list[Effect[list[bytes]]] = []
        # Reopening clears the list of requests that did not fit into the send queue, so copy it first.
        deferred = set(server.connection.deferred_ids)
        if not self._must_keep_connection(server.connection, now - server.absent_since):
            server.ping_unanswered_since = None
            server.absent_since = None
            effects.append(server.connection.reopen(now, self._requests.values()))

        for request_id, request in self._requests.items():
            if request.may_get_reply_from(endpoint) or request_id in deferred:
                request.awaited_servers.pop(endpoint, None)
                request.silent_servers[endpoint] = None
                if not request.awaited_servers:
                    effects += self._fail_over(now, request_id, request)
        return effects

    def _must_keep_connection(self, connection: ServerConnection, absent_s: float) -> bool:
        """Whether a request would suffer if the connection to a silent server were replaced."""
        if not connection.health.is_established:
            return False
        is_recently_absent = absent_s < self._max_attempts * self._timing.timeout_s
        for request in self._requests.values():
            if connection.can_deliver_reply(request):
                return True
            cannot_be_resent = len(request.transmissions) >= self._send_limit
            if cannot_be_resent and connection.was_sent_since_reopen(request):
                return True  # Its only chance is that this connection recovers.
            needs_server = not request.awaited_servers
            if needs_server and connection.is_host_responding and is_recently_absent:
                return True  # The server may only be busy, and will then answer the pings that it has queued.
        return False


# -- the server's machine ----------------------------------------------------------------------------------------------

_UNSUPPORTED: Final = (ClientProtocol.MAJORDOMO, ClientProtocol.TRANSFER)


class FreelanceServerMachine(PatternMachine[FreelanceRequest]):
    """Answers pings, and delivers requests to the handler.

    If set, ``waiting`` is the maximum number of unanswered requests. The client retries a dropped request on another
    server.
    """

    def __init__(self, waiting: int | None, overload: OverloadOptions | None = None) -> None:
        self.refused = 0
        self.queue = HandlerQueue(waiting, overload, self.losses, placeholder=FreelanceRequest((), ()))

    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[FreelanceRequest]]:
        if len(frames) == 2 and frames[1] == PING:
            return [SendMessage(CLIENTS, [frames[0], PONG])]
        if len(frames) < 3:
            self.refused += 1
            return []
        protocol = protocol_of(frames)
        if protocol in _UNSUPPORTED:
            self.refused += 1
            return [*reject(CLIENTS, frames, "FreelanceServer", ClientProtocol.FREELANCE)]
        if not self.queue.admit(frames[0]):
            return []
        # Lazy Pirate's envelope ends with an empty frame. From any other client, such a frame is part of the body.
        body_start = 2  # The envelope of Freelance has a routing id and a correlation id.
        if protocol is ClientProtocol.LAZY_PIRATE:
            body_start = frames.index(b"", 1) + 1
        return self.queue.deliver(FreelanceRequest(frames[:body_start], frames[body_start:]))

    def reply(self, now: float, request: FreelanceRequest, body: Frames) -> list[Effect[FreelanceRequest]]:
        """Send the reply to a request. Call either this method or ``abandon`` exactly once per request."""
        return self.queue.answer(request, body)

    def abandon(self, now: float, item: FreelanceRequest) -> list[Effect[FreelanceRequest]]:
        """Drop the request, which the client will retry on another server."""
        self.queue.abandon(item)
        return []

    def unroutable(self, now: float, socket: str, routing_id: bytes) -> None:
        self.queue.disconnected(routing_id)

    def unsent(self, now: float, socket: str, frames: Frames) -> list[Effect[FreelanceRequest]]:
        is_pong = len(frames) == 2
        if not is_pong:
            self.queue.reply_unsent(frames[0])
        return []

    def count_unfinished(self, unread: Unread) -> int:
        # A ping has only two frames.
        return self.queue.count_at_close() + sum(1 for _, frames in unread if len(frames) > 2)
