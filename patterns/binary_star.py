"""Binary Star: two servers, one active, one that takes over (docs/patterns/binary-star.md).

The passive server takes over when it gets a client's request after the active server's heartbeats have stopped. (P.
Hintjens, The ZeroMQ Guide, chapter 4, "High-Availability Pair".)

Two servers cannot tell a dead peer from a network partition, so both may be active for a while. A server that becomes
active therefore gets a fencing token, which is unique and higher than all earlier tokens. Shared resources must reject
a token that is lower than the highest they have seen. (C. Gray and D. Cheriton, Leases, 1989; M. Burrows, The Chubby
lock service, 2006, "sequencers".)
"""

from __future__ import annotations

import enum
import struct
import time
from collections.abc import Callable, Sequence
from typing import Final, Generic, NamedTuple

import zmq
from msgspec import Struct

from zmesh.base.public import exported_from
from zmesh.errors import ConfigurationError
from zmesh.patterns.lazy_pirate import (
    COPY_FLAG,
    AsyncLazyPirateClient,
    LazyPirateClient,
    LazyPirateMachine,
    client_socket,
)
from zmesh.patterns.machine.codec import Body, CodecChoice, FrameCodec, Value, codec_of
from zmesh.patterns.machine.frames import MAX_FRAME_BYTES
from zmesh.patterns.machine.handler_queue import CLIENTS, HandlerQueue, next_in_turn, recount_requests, requests_in_turn
from zmesh.patterns.machine.handlers import ACCEPTS_ERRORS, ErrorReply, RequestHandler
from zmesh.patterns.machine.handles import AsyncHandle, DirectServer, Handle, Listener, PollableHandle
from zmesh.patterns.machine.loss_reporter import LossReporter
from zmesh.patterns.machine.mismatches import ClientProtocol, has_req_envelope, reject
from zmesh.patterns.machine.overload import OverloadOptions
from zmesh.patterns.machine.protocol import (
    Effect,
    Frames,
    PatternMachine,
    ReopenSocket,
    ReportError,
    SendMessage,
    StateTable,
    Unread,
)
from zmesh.patterns.machine.settings import Pulse, check_counts, endpoints_of, setting
from zmesh.patterns.machine.sockets import SNDHWM_OPTION, Context, Options, SocketConfig

TIMEOUT_S: Final = 1.0
# By default, a client makes this many attempts, so that it keeps retrying for longer than a failover takes.
TRIES: Final = 10

# The names of a server's sockets, besides ``CLIENTS``.
OWN_STATUS: Final = "own status"
PEER_STATUS: Final = "peer status"

STEPPED_DOWN: Final = (
    "%(owner)s dropped %(count)d request(s), because the other server may have taken over. If a slow handler is the "
    "cause, raise Pulse(silence_s=...)"
)


class BinaryStarRequest(Struct, frozen=True):
    """A client's request. ``token`` is the fencing token that the server had when the request arrived."""

    token: int
    address: Frames
    body: Frames


class _BinaryStarServer(Listener[BinaryStarRequest], DirectServer[BinaryStarRequest], Generic[Value]):
    _listening_socket = CLIENTS

    def __init__(
        self,
        clients: str,
        own: str,
        peer: str,
        *,
        is_primary: bool,
        pulse: Pulse | None = None,
        waiting: int | None = None,
        fair_queuing: bool = True,
        skip_disconnected: bool | None = None,
        codec: CodecChoice[Value] = None,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        peer_options: Options | None = None,
        context: Context | None = None,
    ) -> None:
        """Create one server of a pair.

        Args:
            clients: The address at which to listen for clients.
            own: The address at which to listen for the other server.
            peer: The other server's ``own`` address.
            is_primary: Whether this server becomes active first. Set it on exactly one of the two servers.
            pulse: The heartbeat interval and timeout.
            waiting: The maximum number of unanswered requests. By default, only their memory is limited.
            fair_queuing: Whether the clients take turns. Otherwise, requests are served in order of arrival.
            skip_disconnected: Whether to skip a disconnected client's queued requests. By default, only zmesh's own.
            codec: How to encode values: ``"json"``, ``"msgpack"``, a type or ``Json(type)``. Omit it for raw frames.
            max_frame_bytes: The size limit of a frame.
            options: ZeroMQ options for the listening sockets.
            peer_options: ZeroMQ options for the socket that connects to ``peer``.
            context: Your own ZeroMQ context. By default, this object creates one.
        """
        if waiting is not None:
            check_counts(waiting=waiting)
        now_ms = time.time_ns() // 10**6
        overload = OverloadOptions(fair_queuing, skip_disconnected, options)
        self._machine = BinaryStarMachine(
            is_primary=is_primary, started_at_ms=now_ms, pulse=pulse, waiting=waiting, overload=overload
        )
        self._codec = codec_of(codec, max_frame_bytes)
        configs = status_sockets(own, peer, options, peer_options)
        configs[CLIENTS] = SocketConfig(
            zmq.ROUTER,
            bind=[clients],
            puts_names_in_routing_ids=True,
            reports_departures=overload.needs_departures,
            queue_option=SNDHWM_OPTION,
            options=options,
            max_frame_bytes=max_frame_bytes,
            zero_copy_receive=self._codec.encodes_values,
        )
        self._drive(self._machine, configs, context)

    @property
    def is_active(self) -> bool:
        """Whether this server answers clients now."""
        return self._machine.state is BinaryStarState.ACTIVE


@exported_from("zmesh.patterns")
class BinaryStarServer(_BinaryStarServer[Value], PollableHandle[BinaryStarRequest]):
    """One server of an active-passive pair with automatic failover. Call ``serve`` to handle requests.

    The server sends no heartbeats while it handles a request, so its peer may take over after ``Pulse.silence_s``.
    """

    def serve(
        self, handle: Callable[[Value, int], Body], *, raise_errors: bool = False, for_s: float | None = None
    ) -> None:
        """Handle requests whenever this server is active, until ``stop`` is called.

        Args:
            handle: Called as ``handle(request, token)``, and returns the reply. Pass the fencing token to shared
                resources, which must reject a token that is lower than the highest they have seen.
            raise_errors: Propagate the handler's exceptions. By default, they are logged and sent as ``HandlerFailed``.
            for_s: Return after this many seconds. With 0, handle at most one request, without waiting.
        """
        handler = RequestHandler(handle, self._codec, raise_errors)
        queue = self._machine.queue
        try:
            for request in requests_in_turn(self._driver, queue, for_s):
                if not self._machine.may_serve(request):
                    self._machine.hold_or_drop(request)
                    continue
                with self._driver.handling(request, request.address[0]):
                    frames = handler.call(list(request.body), request.token)
                self._driver.act(self._machine.reply, request, frames)
        except BaseException:
            recount_requests(self._driver, queue)
            raise


@exported_from("zmesh.patterns")
class AsyncBinaryStarServer(_BinaryStarServer[Value], AsyncHandle[BinaryStarRequest]):
    """``BinaryStarServer`` for asyncio. It sends heartbeats as long as the event loop runs."""

    async def serve(self, handle: Callable[[Value, int], Body], *, raise_errors: bool = False) -> None:
        """Reply to each request with ``handle(request, fencing_token)``, one at a time, until cancelled.

        If the handler raises an exception, it is logged and sent to the client as ``HandlerFailed``. Set
        ``raise_errors`` to propagate the exception instead.
        """
        handler = RequestHandler(handle, self._codec, raise_errors)
        queue = self._machine.queue
        while True:
            request = await next_in_turn(self._driver, queue)
            if not self._machine.may_serve(request):
                self._machine.hold_or_drop(request)
                continue
            with self._driver.handling(request, request.address[0]):
                frames = await handler.call_async(list(request.body), request.token)
            self._driver.act(self._machine.reply, request, frames)


class _BinaryStarClient(Handle[list[bytes]], Generic[Value]):
    def __init__(
        self,
        endpoints: Sequence[str],
        *,
        timeout_s: float | None = None,
        tries: int = TRIES,
        codec: CodecChoice[Value] = None,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        context: Context | None = None,
    ) -> None:
        """Create a client for a pair of servers.

        Args:
            endpoints: The ``clients`` addresses of both servers, the primary first.
            timeout_s: How long each attempt waits. The default is 1 s, and for the last one 30 s while a server has the
                request.
            tries: The maximum number of attempts per request.
            codec: How to encode values: ``"json"``, ``"msgpack"``, a type or ``Json(type)``. Omit it for raw frames.
            max_frame_bytes: The size limit of a frame.
            options: ZeroMQ socket options, such as CURVE keys.
            context: Your own ZeroMQ context. By default, this object creates one.
        """
        servers = endpoints_of(endpoints)
        if len(servers) != 2:
            raise ConfigurationError(
                f"a Binary Star needs exactly two servers, not {len(servers)}: list the primary first, then the backup"
            )
        self._machine = LazyPirateMachine(
            timeout_s=timeout_s, tries=tries, servers=servers, default_timeout_s=TIMEOUT_S
        )
        self._codec: FrameCodec[Value] = codec_of(codec, max_frame_bytes)
        configs = {endpoint: client_socket([endpoint], self._codec, max_frame_bytes, options) for endpoint in servers}
        self._drive(self._machine, configs, context)


@exported_from("zmesh.patterns")
class BinaryStarClient(_BinaryStarClient[Value], LazyPirateClient[Value]):
    """A client with retries that finds the active server of a pair. List the primary first in ``endpoints``."""


@exported_from("zmesh.patterns")
class AsyncBinaryStarClient(_BinaryStarClient[Value], AsyncLazyPirateClient[Value]):
    """``BinaryStarClient`` for asyncio. Concurrent calls run one at a time."""


# -- what the servers send each other ----------------------------------------------------------------------------------


class BinaryStarState(enum.Enum):
    """The current role of a server."""

    WAITING = "waiting"  # The server does not know yet whether its peer is active.
    ACTIVE = "active"
    PASSIVE = "passive"


class ServerStatus(NamedTuple):
    """The heartbeat that each server publishes. ``number`` increases with each state change."""

    state: BinaryStarState
    # The highest fencing token that the sender has seen.
    token: int
    number: int
    # This echoes the last ``number`` that the sender has received. The receiver compares it with its own number, to
    # tell whether the sender has seen the receiver's current state.
    peer_number: int


_STATUS: Final = struct.Struct(">c3Q")
_LETTER_BY_STATE: Final = {BinaryStarState.WAITING: b"W", BinaryStarState.ACTIVE: b"A", BinaryStarState.PASSIVE: b"P"}
_STATE_BY_LETTER: Final = {letter: state for state, letter in _LETTER_BY_STATE.items()}
# A claim is a message that asks for the active role back. A formerly active server sends it when its process resumes
# after a suspension. The message consists of the letter ``C`` and the sender's ``ServerStatus.number``.
_CLAIM: Final = struct.Struct(">cQ")
_CLAIM_LETTER: Final = b"C"
# The servers exchange only statuses and claims, which are well below this size.
_MAX_STATUS_BYTES: Final = 100
# Incoming tokens must be below this limit, so that incrementing them cannot overflow 64 bits.
NUMBER_LIMIT: Final = 2**62


def encode_status(status: ServerStatus) -> list[bytes]:
    return [_STATUS.pack(_LETTER_BY_STATE[status.state], status.token, status.number, status.peer_number)]


def decode_status(frames: Frames) -> ServerStatus | None:
    """Decode a status, or return None if the frames are invalid."""
    if len(frames) != 1 or len(frames[0]) != _STATUS.size:
        return None
    letter, *numbers = _STATUS.unpack(frames[0])
    if letter not in _STATE_BY_LETTER or max(numbers) >= NUMBER_LIMIT:
        return None
    return ServerStatus(_STATE_BY_LETTER[letter], *numbers)


def status_sockets(
    own: str, peer: str, options: Options | None, peer_options: Options | None
) -> dict[str, SocketConfig]:
    """Return the configurations of the sockets over which the two servers exchange heartbeats."""
    return {
        OWN_STATUS: SocketConfig(zmq.XPUB, bind=[own], options=options, max_frame_bytes=_MAX_STATUS_BYTES),
        PEER_STATUS: SocketConfig(
            zmq.SUB, [peer], options=peer_options, subscriptions=[b""], max_frame_bytes=_MAX_STATUS_BYTES
        ),
    }


# -- the server's machine ----------------------------------------------------------------------------------------------


class BinaryStarEvent(enum.Enum):
    PEER_ACTIVE = "peer is active, with a later token"
    PEER_YIELDS = "peer leaves it to this server"
    REQUEST = "request, and the peer is silent"
    SUSPENDED = "was suspended for too long"


STATES: Final = StateTable(
    BinaryStarState.WAITING,
    [
        (BinaryStarState.WAITING, BinaryStarEvent.PEER_YIELDS, BinaryStarState.ACTIVE),
        (BinaryStarState.WAITING, BinaryStarEvent.REQUEST, BinaryStarState.ACTIVE),
        (BinaryStarState.WAITING, BinaryStarEvent.PEER_ACTIVE, BinaryStarState.PASSIVE),
        (BinaryStarState.PASSIVE, BinaryStarEvent.PEER_YIELDS, BinaryStarState.ACTIVE),
        (BinaryStarState.PASSIVE, BinaryStarEvent.REQUEST, BinaryStarState.ACTIVE),
        (BinaryStarState.ACTIVE, BinaryStarEvent.PEER_ACTIVE, BinaryStarState.PASSIVE),
        (BinaryStarState.ACTIVE, BinaryStarEvent.SUSPENDED, BinaryStarState.WAITING),
    ],
)


class BinaryStarMachine(PatternMachine[BinaryStarRequest]):
    """The state machine of one server of the pair.

    A server starts as WAITING. The two exchange a ``ServerStatus`` as their heartbeat, and agree that one becomes
    ACTIVE and the other PASSIVE. A server whose peer is silent becomes active when a client's request arrives.

    A server keeps two numbers. It takes new values for both from ``_next_number``, which derives them from the Unix
    time ``started_at_ms``, so that they increase across restarts. The primary issues even ones, and the backup odd.

    - The *status number* changes with each state change. The peer echoes it, which proves that its heartbeat is fresh.
    - ``highest_token`` is the fencing token. It is set to the status number when the server starts or becomes active,
      and rises further if the peer reports a higher token.

    For example, the primary sends WAITING with number 100, and the backup echoes 100 in its own WAITING. The primary
    becomes ACTIVE, with 102 as its number and its token. If the backup restarts and reports token 901, the primary
    raises its token to 902. Its status number stays 102, so requests with either token belong to this active period.

    An active server that has sent no heartbeat for too long was *suspended*, and its peer may have taken over. It steps
    down to WAITING, but *claims* the role back in two cases:

    - It has unanswered requests, since a slow handler looks like a suspension. It holds its requests and replies
      meanwhile, and drops them if the peer has taken over. A silent peer may have taken over behind a network
      partition, so silence lets the work continue only if it began before the suspension (``was_peer_silent``).
    - ``holds_data`` is set, which means that it has data that its peer may lack, as in the Clone pattern.

    A claim succeeds unless the peer has taken over. If both servers claim the role, the one that was active last gets
    it.

    For example, a handler blocks the active server for 5 s, with a ``silence_s`` of 3 s. When the handler returns, the
    server steps down, holds the reply, and sends a claim. If no client has turned to the peer meanwhile, the peer is
    still passive. The server then becomes active again with a new token, and sends the reply.
    """

    def __init__(
        self,
        *,
        is_primary: bool,
        started_at_ms: int,
        pulse: Pulse | None = None,
        waiting: int | None = None,
        overload: OverloadOptions | None = None,
        holds_data: bool = False,
    ) -> None:
        self._is_primary = is_primary
        self._holds_data = holds_data
        self._pulse = setting("pulse", pulse, Pulse())
        self._started_at_unix_ms = started_at_ms
        self._started_at = 0.0

        self.state = STATES.first
        # This is the highest fencing token that this server has issued or seen. On an active server, it is its own.
        self.highest_token = 0
        self._status_number = 0
        self._status_sent_at = 0.0

        # These describe the peer, and the connection to it.
        self.peer_heard_at = 0.0
        self._peer_status_number = 0
        self._reconnected_at = 0.0
        self._has_reported_misconfiguration = False

        # These serve the recovery from a suspension.
        self._must_reconnect = False
        self._is_claiming = False
        self._last_peer_claim = b""

        self.queue = HandlerQueue(waiting, overload, self.losses, placeholder=BinaryStarRequest(0, (), ()))
        self._work = _ClientWork(self.queue, self.losses)
        self.refused = 0  # Counts invalid messages.

    # -- inputs from the driver ----------------------------------------------------------------------------------------

    def start(self, now: float) -> list[Effect[BinaryStarRequest]]:
        """Announce this server, and give the peer ``silence_s`` to report that it is already active."""
        self.state = STATES.first
        self._is_claiming = False
        self._work.drop_held()
        self._started_at = self.peer_heard_at = self._status_sent_at = now
        # This status number is higher than any from before a restart, which lets the peer notice the restart.
        self.highest_token = self._status_number = self._next_number(now)
        return self._send_status(now)

    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[BinaryStarRequest]]:
        effects = self.recover_if_suspended(now)
        if socket == OWN_STATUS:
            # The peer has just subscribed, so send it the current status, unless ``effects`` already does that.
            return effects or self._send_status(now)
        if socket != CLIENTS:
            return [*effects, *self._receive_status(now, frames)]

        if not has_req_envelope(frames):
            self.refused += 1
            return [*effects, *reject(CLIENTS, frames, "BinaryStarServer", ClientProtocol.LAZY_PIRATE)]
        effects += self.take_over_if_silent(now)
        effects += self._work.admit(frames, self.highest_token, is_active=self.state is BinaryStarState.ACTIVE)
        return effects

    def handle_timeout(self, now: float) -> list[Effect[BinaryStarRequest]]:
        effects = self.recover_if_suspended(now)
        if effects or now < self.next_deadline():
            return effects
        if self._work.held is not None and self._work.held.was_peer_silent:
            # The held requests are reason enough to take over, so do not wait for a new one.
            effects = self.take_over_if_silent(now)
        return [*effects, *self._send_status(now), *self._reconnect_if_due(now)]

    def next_deadline(self) -> float:
        return self._status_sent_at + self._pulse.heartbeat_s

    # -- clients' requests ---------------------------------------------------------------------------------------------

    @property
    def dropped(self) -> int:
        """The number of requests that were dropped, because the server was inactive or overloaded."""
        return self._work.dropped

    def take_over_if_silent(self, now: float) -> list[Effect[BinaryStarRequest]]:
        """Become active if the peer is silent. Call this only when a client is waiting for an answer."""
        if self.state is BinaryStarState.ACTIVE or now < self.peer_heard_at + self._pulse.silence_s:
            return []
        return self._change_state(now, BinaryStarEvent.REQUEST)

    def may_serve(self, request: BinaryStarRequest) -> bool:
        """Whether this server has been active ever since the request arrived. If not, call ``hold_or_drop``."""
        # An active server's status number is the token with which it became active, so a lower token predates that.
        return self.state is BinaryStarState.ACTIVE and request.token >= self._status_number

    def hold_or_drop(self, request: BinaryStarRequest) -> None:
        """Take back a request that may not be served now. Hold it if this server may still regain the active role."""
        self._work.hold_or_drop(request)

    def reply(self, now: float, request: BinaryStarRequest, body: Frames) -> list[Effect[BinaryStarRequest]]:
        """Answer the client, unless the other server may have taken over while the request was handled."""
        effects = self.recover_if_suspended(now)
        if self.may_serve(request):
            # The server is still active, so it was not suspended, and ``effects`` is empty.
            return self.queue.answer(request, body)
        self._work.hold_or_drop_reply(request, body)
        return effects

    def count_unfinished(self, unread: Unread) -> int:
        if self.state is not BinaryStarState.ACTIVE:
            return self.queue.count_at_close()
        return self.queue.count_at_close() + sum(1 for socket, _ in unread if socket == CLIENTS)

    def abandon(self, now: float, item: BinaryStarRequest) -> list[Effect[BinaryStarRequest]]:
        """Drop the request, which the client will retry."""
        self.queue.abandon(item)
        return []

    def unroutable(self, now: float, socket: str, routing_id: bytes) -> None:
        self.queue.disconnected(routing_id)

    def unsent(self, now: float, socket: str, frames: Frames) -> list[Effect[BinaryStarRequest]]:
        if socket == CLIENTS:
            self.queue.reply_unsent(frames[0])
        return []

    # -- agreeing with the peer on who is active -----------------------------------------------------------------------

    def _receive_status(self, now: float, frames: Frames) -> list[Effect[BinaryStarRequest]]:
        is_claim = len(frames) == 1 and len(frames[0]) == _CLAIM.size and frames[0][:1] == _CLAIM_LETTER
        if is_claim:
            self._last_peer_claim = frames[0]
            return []
        status = decode_status(frames)
        if status is None:
            self.refused += 1
            return []
        self.peer_heard_at = now
        self._peer_status_number = status.number

        # The parity of a number or token tells whether the primary or the backup has issued it.
        own_parity = self._status_number % 2
        is_configured_alike = status.number % 2 == own_parity
        if is_configured_alike:
            return self._handle_misconfiguration(now, status)

        if self._is_claiming and self._is_peer_claiming(status):
            highest_token = max(status.token, self.highest_token)
            was_peer_active_last = highest_token % 2 != own_parity
            if was_peer_active_last:
                return self._withdraw_claim(now, highest_token)

        # ``_event_for`` compares the two servers' tokens, so it must run before the peer's token is adopted.
        event = self._event_for(status)
        is_peer_token_higher = status.token > self.highest_token
        if is_peer_token_higher:
            self.highest_token = status.token
        if event is not None:
            return self._change_state(now, event)
        if is_peer_token_higher and self.state is BinaryStarState.ACTIVE:
            # Shared resources may have seen the peer's token, so this server needs a higher one to stay active.
            self.highest_token = self._next_number(now)
        return []

    def _event_for(self, peer: ServerStatus) -> BinaryStarEvent | None:
        """Return the state transition event that the peer's status causes on this server, if any."""
        is_peer_active = peer.state is BinaryStarState.ACTIVE
        if self.state is BinaryStarState.ACTIVE:
            is_superseded = is_peer_active and peer.token > self.highest_token
            return BinaryStarEvent.PEER_ACTIVE if is_superseded else None
        if is_peer_active:
            return BinaryStarEvent.PEER_ACTIVE if self.state is BinaryStarState.WAITING else None

        # Neither server is active. A stale heartbeat must not cause a takeover.
        has_peer_seen_own_status = peer.peer_number == self._status_number
        if has_peer_seen_own_status and self._wins_active_role(peer):
            return BinaryStarEvent.PEER_YIELDS
        return None

    def _wins_active_role(self, peer: ServerStatus) -> bool:
        """Whether this server, and not its peer, becomes active when neither is."""
        is_only_one_claiming = self._is_claiming != self._is_peer_claiming(peer)
        if is_only_one_claiming:
            return self._is_claiming
        if peer.state is self.state:
            return self._is_primary
        # A passive server wins over a waiting one.
        return self.state is BinaryStarState.PASSIVE

    def _change_state(self, now: float, event: BinaryStarEvent) -> list[Effect[BinaryStarRequest]]:
        """Become active or passive. That settles any claim, and the work that was held for it."""
        self.state = STATES.after(self.state, event)
        self._is_claiming = False
        self._status_number = self._next_number(now)
        # ``highest_token`` shows whether the peer has issued a token meanwhile, so pass it before it is replaced.
        resumed = self._work.resume_or_drop_held(event, self.highest_token, new_token=self._status_number)
        if self.state is BinaryStarState.ACTIVE:
            self.highest_token = self._status_number
        return [*self._send_status(now), *resumed]

    def _send_status(self, now: float) -> list[Effect[BinaryStarRequest]]:
        self._status_sent_at = now
        status = ServerStatus(self.state, self.highest_token, self._status_number, self._peer_status_number)
        heartbeat = SendMessage(OWN_STATUS, encode_status(status))
        if not self._is_claiming:
            return [heartbeat]
        # A claim is a separate message, because the protocol's status has a fixed layout without a field for it.
        claim = SendMessage(OWN_STATUS, [_CLAIM.pack(_CLAIM_LETTER, self._status_number)])
        return [claim, heartbeat]

    def _next_number(self, now: float) -> int:
        """Return a number above all numbers seen so far: even on the primary, and odd on the backup."""
        elapsed_ms = int((now - self._started_at) * 1000)
        number = max(self._started_at_unix_ms + elapsed_ms, self._status_number + 1, self.highest_token + 1)
        parity = 0 if self._is_primary else 1
        return number if number % 2 == parity else number + 1

    def _reconnect_if_due(self, now: float) -> list[Effect[BinaryStarRequest]]:
        """Reconnect to the peer if its heartbeats have stopped, or if this process was suspended.

        The connection may be half-open, which a SUB socket does not notice by itself.
        """
        if not self._must_reconnect and now < max(self.peer_heard_at, self._reconnected_at) + self._pulse.silence_s:
            return []
        self._must_reconnect = False
        self._reconnected_at = now
        return [ReopenSocket(PEER_STATUS)]

    # -- recovering from a suspension ----------------------------------------------------------------------------------

    def recover_if_suspended(self, now: float) -> list[Effect[BinaryStarRequest]]:
        """Check whether this process was suspended or blocked, so that it sent no heartbeat for ``silence_s``.

        If so, an active server steps down, because the peer may have taken over.
        """
        if now < self._status_sent_at + self._pulse.silence_s:
            return []
        suspended_at = self._status_sent_at
        was_peer_silent = suspended_at >= self.peer_heard_at + self._pulse.silence_s
        # This server was not listening, so the peer gets a full ``silence_s`` from now on.
        self.peer_heard_at = now
        self._must_reconnect = True
        if self.state is BinaryStarState.ACTIVE:
            self._work.begin_holding(
                self.highest_token, lowest_valid_token=self._status_number, was_peer_silent=was_peer_silent
            )
            self.state = STATES.after(self.state, BinaryStarEvent.SUSPENDED)
            self._is_claiming = self._holds_data or self._work.held is not None
        # Change the status number, so that heartbeats that were queued during the suspension cannot trigger a takeover.
        # They echo the old number, which marks them as stale.
        self._status_number = self._next_number(now)
        return self._send_status(now)

    def _is_peer_claiming(self, peer: ServerStatus) -> bool:
        """Whether the peer claims the active role. A claim counts only for the status number that it names."""
        return self._last_peer_claim == _CLAIM.pack(_CLAIM_LETTER, peer.number)

    def _withdraw_claim(self, now: float, highest_token: int) -> list[Effect[BinaryStarRequest]]:
        """Leave the active role to the peer. A new status number makes the claims that were already sent invalid."""
        self._is_claiming = False
        self._status_number = self._next_number(now)
        self.highest_token = highest_token
        return self._send_status(now)

    # -- two primaries, or two backups ---------------------------------------------------------------------------------

    def _handle_misconfiguration(self, now: float, peer: ServerStatus) -> list[Effect[BinaryStarRequest]]:
        """Handle the misconfiguration in which both servers have the same ``is_primary``.

        The active server with the higher fencing token continues, and the other reports an error.
        """
        if self.state is BinaryStarState.ACTIVE:
            must_step_down = peer.state is BinaryStarState.ACTIVE and peer.token >= self.highest_token
            if not must_step_down:
                return []
            return [*self._change_state(now, BinaryStarEvent.PEER_ACTIVE), ReportError(self._misconfiguration_error())]
        if self._has_reported_misconfiguration:
            return []
        self._has_reported_misconfiguration = True
        return [ReportError(self._misconfiguration_error())]

    def _misconfiguration_error(self) -> ConfigurationError:
        return ConfigurationError(
            f"both Binary Star servers were started with is_primary={self._is_primary}: restart this server with "
            f"is_primary={not self._is_primary}"
        )


# The frame with a request's number compares as at least this if it has ``COPY_FLAG``.
_FIRST_COPY_NUMBER: Final = COPY_FLAG.to_bytes(4, "big")
# Each reconnect brings a new routing id, so the record of requests needs a limit. Clearing it only repeats work.
MAX_REMEMBERED_CLIENTS: Final = 10_000


class _HeldWork(NamedTuple):
    """The requests and replies that a server holds back while it finds out whether its peer has taken over."""

    # If the server sees a higher fencing token than this, it drops the work.
    token_at_step_down: int
    # The server became active with this token. A request with a lower one is left over from an earlier active period.
    lowest_valid_token: int
    # Whether the peer was already silent before the suspension. If so, further silence lets the work continue.
    # Otherwise, the silence could hide a takeover behind a network partition.
    was_peer_silent: bool
    requests: list[BinaryStarRequest]
    replies: list[tuple[BinaryStarRequest, Frames]]

    def accepts(self, request: BinaryStarRequest) -> bool:
        return request.token >= self.lowest_valid_token


class _AdmittedRequests:
    """Recognizes the copies of requests that the server has accepted already.

    A client cannot tell a slow server from a passive one, so it keeps asking both. Running each copy would multiply
    the work of a slow handler, and the client's next request would wait behind all of them.
    """

    def __init__(self, losses: LossReporter) -> None:
        self._losses = losses
        # This maps each client's routing id to the number of its latest request, and the count of losses at that time.
        self._latest: dict[bytes, tuple[bytes, int]] = {}

    def record(self, client: bytes, number: bytes) -> None:
        if len(self._latest) >= MAX_REMEMBERED_CLIENTS:
            self._latest.clear()
        self._latest[client] = (number, self._losses.total)

    def forget(self, client: bytes) -> None:
        self._latest.pop(client, None)

    def has_original(self, client: bytes, number: bytes) -> bool:
        """Whether a request with ``COPY_FLAG`` was accepted before, and cannot have been dropped since."""
        if len(number) != len(_FIRST_COPY_NUMBER) or not client.startswith(ACCEPTS_ERRORS):
            return False
        admitted_number, losses_before = self._latest.get(client, (b"", -1))
        is_same_request = int.from_bytes(admitted_number) | COPY_FLAG == int.from_bytes(number)
        return is_same_request and losses_before == self._losses.total


class _ClientWork:
    """Passes a server's requests to its ``HandlerQueue``, or holds them while its role is in doubt.

    ``held`` is set only between a suspension and the next state change. Meanwhile, no request reaches the handler, and
    no reply is sent.
    """

    def __init__(self, queue: HandlerQueue[BinaryStarRequest], losses: LossReporter) -> None:
        self._queue = queue
        self._losses = losses
        self.dropped = 0
        self.held: _HeldWork | None = None
        self._admitted = _AdmittedRequests(losses)

    def admit(self, frames: Frames, token: int, *, is_active: bool) -> list[Effect[BinaryStarRequest]]:
        """Drop a new request, hold it, or deliver it to the handler."""
        client = frames[0]
        number = frames[1]
        if number >= _FIRST_COPY_NUMBER and self._admitted.has_original(client, number):
            return []
        is_accepting = is_active or self.held is not None
        if not is_accepting or not self._queue.admit(client):
            self._admitted.forget(client)
            self.dropped += 1
            return []
        self._admitted.record(client, number)
        # The return address begins with the routing id, and ends with an empty frame.
        body_start = frames.index(b"", 1) + 1
        request = BinaryStarRequest(token, frames[:body_start], frames[body_start:])
        if self.held is not None:
            self.held.requests.append(request)
            return []
        return self._queue.deliver(request)

    def begin_holding(self, highest_token: int, lowest_valid_token: int, *, was_peer_silent: bool) -> None:
        """Hold requests and replies from now on, if any client is waiting for an answer."""
        if self._queue.unanswered:
            self.held = _HeldWork(highest_token, lowest_valid_token, was_peer_silent, requests=[], replies=[])

    def hold_or_drop(self, request: BinaryStarRequest) -> None:
        if self.held is not None and self.held.accepts(request):
            self.held.requests.append(request)
        else:
            self._drop(1)

    def hold_or_drop_reply(self, request: BinaryStarRequest, body: Frames) -> None:
        if self.held is not None and self.held.accepts(request):
            # Copy the frames, because the handler may reuse its buffers.
            held_body = body if type(body) is ErrorReply else list(map(bytes, body))
            self.held.replies.append((request, held_body))
        else:
            self._drop(1)

    def resume_or_drop_held(
        self, event: BinaryStarEvent, highest_token: int, new_token: int
    ) -> list[Effect[BinaryStarRequest]]:
        """Continue the held work after a state change, or drop it if the peer may have been active meanwhile."""
        held = self.held
        if held is None:
            return []

        was_peer_silent_throughout = event is BinaryStarEvent.REQUEST and held.was_peer_silent
        may_continue = event is BinaryStarEvent.PEER_YIELDS or was_peer_silent_throughout
        has_seen_newer_token = highest_token != held.token_at_step_down
        if not may_continue or has_seen_newer_token:
            self.drop_held()
            return []
        self.held = None
        replies = [effect for request, body in held.replies for effect in self._queue.answer(request, body)]
        # The held requests have not reached the handler yet, so they get the token of the new active period.
        requests = [BinaryStarRequest(new_token, request.address, request.body) for request in held.requests]
        return [*replies, *(effect for request in requests for effect in self._queue.deliver(request))]

    def drop_held(self) -> None:
        if self.held is not None:
            self._drop(len(self.held.requests) + len(self.held.replies))
            self.held = None

    def _drop(self, count: int) -> None:
        self._queue.discard(count)
        self._losses.add(STEPPED_DOWN, count)
        self.dropped += count
