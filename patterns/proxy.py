"""Proxy: a fixed address between clients and servers, or publishers and subscribers (docs/patterns/proxy.md).

Both sides connect to the proxy, so programs can come and go without knowing each other's addresses. The proxy works
like ``zmq_proxy``, but can also be stopped, and counts its messages. (P. Hintjens, The ZeroMQ Guide, chapter 2, "Shared
Queue" and "The Dynamic Discovery Problem".)

Each proxy has a state machine without I/O, a private base class that configures the sockets, and public subclasses for
blocking code and asyncio. Their ``_drive`` creates the *driver*, which connects the machine to the sockets.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import zmq

from zmesh.base.public import exported_from
from zmesh.patterns.machine.connections.backlog import held_bytes
from zmesh.patterns.machine.connections.read_ahead import TOO_FAR_BEHIND
from zmesh.patterns.machine.frames import MAX_FRAME_BYTES
from zmesh.patterns.machine.handles import AsyncHandle, BlockingService, NamedListener
from zmesh.patterns.machine.overload import OverloadOptions, OverloadPolicy, RequestQueue
from zmesh.patterns.machine.protocol import MAX_QUEUE_BYTES, Effect, Frames, PatternMachine, SendMessage, Unread
from zmesh.patterns.machine.settings import backlog_limit_of, check_counts, check_times
from zmesh.patterns.machine.sockets import SNDHWM_OPTION, Context, Options, SocketConfig

# The names of the sockets.
PUBLISHERS: Final = "publishers"
SUBSCRIBERS: Final = "subscribers"
CLIENTS: Final = "clients"
SERVERS: Final = "servers"

# By default, this many requests may wait for a server, each for this long.
MAX_WAITING: Final = 10_000
WAITING_S: Final = 30.0


# -- publications ------------------------------------------------------------------------------------------------------


@exported_from("zmesh.patterns")
class PublicationCounters(NamedTuple):
    """The message counts of a ``PublicationProxy`` since its start."""

    published: int
    """The number of messages that were received from publishers."""
    subscriptions: int
    """The number of times that a topic gained its first subscriber or lost its last."""


class _PublicationProxy(NamedListener):
    def __init__(
        self,
        publishers: str,
        subscribers: str,
        *,
        max_backlog_bytes: int | None = None,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        context: Context | None = None,
    ) -> None:
        self._machine = PublicationProxyMachine()
        configs = {
            PUBLISHERS: SocketConfig(
                zmq.XSUB,
                bind=publishers,
                options=options,
                max_frame_bytes=max_frame_bytes,
                max_backlog_bytes=backlog_limit_of(max_backlog_bytes),
            ),
            SUBSCRIBERS: SocketConfig(
                zmq.XPUB, bind=subscribers, options=options, max_frame_bytes=max_frame_bytes, queue_option=SNDHWM_OPTION
            ),
        }
        self._drive(self._machine, configs, context)

    def statistics(self) -> PublicationCounters:
        """Return the message counts since the proxy started."""
        return PublicationCounters(self._machine.published, self._machine.subscriptions)


@exported_from("zmesh.patterns")
class PublicationProxy(_PublicationProxy, BlockingService[None]):
    """Forwards messages from publishers to subscribers. Call ``run`` to serve.

    PUB sockets connect to the address ``publishers``, and SUB sockets to the address ``subscribers``.

    The proxy drops messages when it is ``max_backlog_bytes`` behind its senders, by default 256 MiB.
    """


@exported_from("zmesh.patterns")
class AsyncPublicationProxy(_PublicationProxy, AsyncHandle[None]):
    """``PublicationProxy`` for asyncio: it works for as long as its ``async with`` block lasts."""


class PublicationProxyMachine(PatternMachine[None]):
    """Forwards messages from publishers to subscribers, and subscriptions in the opposite direction."""

    def __init__(self) -> None:
        self.published = 0
        self.subscriptions = 0

    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[None]]:
        if socket == PUBLISHERS:
            self.published += 1
            return [SendMessage(SUBSCRIBERS, frames)]
        if frames and frames[0][:1] in (b"\0", b"\1"):  # The byte 0 unsubscribes, and 1 subscribes.
            self.subscriptions += 1
        return [SendMessage(PUBLISHERS, frames)]

    def count_unfinished(self, unread: Unread) -> int:
        return sum(1 for socket, _ in unread if socket == PUBLISHERS)


# -- requests ----------------------------------------------------------------------------------------------------------


@exported_from("zmesh.patterns")
class RequestCounters(NamedTuple):
    """The current queue length of a ``RequestProxy``, and its message counts since its start."""

    waiting: int
    """The number of requests that are waiting for a server now."""
    requests: int
    """The number of requests that were received from clients."""
    answers: int
    """The number of replies that were received from servers."""
    dropped: int
    """The number of requests that expired, overflowed or were skipped, plus replies that reached no client."""


class _RequestProxy(NamedListener):
    def __init__(
        self,
        clients: str,
        servers: str,
        *,
        waiting: int = MAX_WAITING,
        waiting_s: float = WAITING_S,
        fair_queuing: bool = True,
        skip_disconnected: bool | None = None,
        max_backlog_bytes: int | None = None,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        context: Context | None = None,
    ) -> None:
        overload = OverloadOptions(fair_queuing, skip_disconnected, options)
        limit_bytes = backlog_limit_of(max_backlog_bytes)
        waiting_bytes = overload.limit_bytes if max_backlog_bytes is None else limit_bytes
        self._machine = RequestProxyMachine(
            waiting=waiting, waiting_s=waiting_s, overload=overload, limit_bytes=waiting_bytes
        )
        configs = {
            CLIENTS: SocketConfig(
                zmq.ROUTER,
                bind=clients,
                options=options,
                max_frame_bytes=max_frame_bytes,
                reports_departures=overload.needs_departures,
                queue_option=SNDHWM_OPTION,
                max_backlog_bytes=limit_bytes,
            ),
            SERVERS: SocketConfig(
                zmq.DEALER,
                bind=servers,
                options=options,
                max_frame_bytes=max_frame_bytes,
                max_backlog_bytes=limit_bytes,
            ),
        }
        self._drive(self._machine, configs, context)

    def statistics(self) -> RequestCounters:
        """Return the current queue length, and the message counts since the proxy started."""
        return self._machine.statistics()


@exported_from("zmesh.patterns")
class RequestProxy(_RequestProxy, BlockingService[None]):
    """Distributes requests among servers, round-robin. Call ``run`` to serve.

    REQ sockets connect to the address ``clients``, and REP sockets to the address ``servers``.

    While no server is connected, up to ``waiting`` requests are queued, each for at most ``waiting_s`` seconds.
    In that queue, clients take turns, and those of zmesh that have given up are skipped. ``fair_queuing`` and
    ``skip_disconnected`` change that.

    The proxy drops messages when it is ``max_backlog_bytes`` behind its senders, by default 256 MiB.
    """


@exported_from("zmesh.patterns")
class AsyncRequestProxy(_RequestProxy, AsyncHandle[None]):
    """``RequestProxy`` for asyncio: it works for as long as its ``async with`` block lasts."""


# Queued requests are retried at this interval, because ZeroMQ does not signal when a server connects.
POLL_INTERVAL_S: Final = 0.05
# A proxy forwards requests to busy servers too, and cannot skip those.
OVERLOAD_ADVICE: Final = "use a ParanoidPirateQueue, which can skip their requests"

TOO_MANY: Final = "%(owner)s dropped %(count)d request(s), because %(limit)d were waiting for a server: raise waiting="
EXPIRED: Final = (
    "%(owner)s dropped %(count)d request(s), because no server took them within %(limit_s)g s: raise waiting_s="
)


class _WaitingRequest(NamedTuple):
    expires_at: float
    frames: Frames

    @property
    def address(self) -> Frames:
        # The second frame is the request number of a client that sends one.
        return self.frames[:2]

    @property
    def body(self) -> Frames:
        return self.frames[2:]


class RequestProxyMachine(PatternMachine[None]):
    """Forwards requests and replies, and queues requests while no server can accept them."""

    def __init__(
        self,
        *,
        waiting: int = MAX_WAITING,
        waiting_s: float = WAITING_S,
        overload: OverloadOptions | None = None,
        limit_bytes: float = MAX_QUEUE_BYTES,
    ) -> None:
        check_counts(waiting=waiting)
        check_times(waiting_s=waiting_s)
        self._max_waiting = waiting
        self._waiting_s = waiting_s
        self._overload = OverloadPolicy(overload, self.losses, OVERLOAD_ADVICE)
        self._waiting: RequestQueue[_WaitingRequest] = RequestQueue(self._overload)
        self._limit_bytes = limit_bytes
        # If the driver cannot send a request, it passes only the frames back to ``unsent``. So the expiry time of the
        # latest request is kept here.
        self._last_sent_expires_at = 0.0
        # The oldest queued request is sent again at this time.
        self._try_at: float | None = None
        self._requests = self._answers = self._dropped = 0

    def statistics(self) -> RequestCounters:
        return RequestCounters(len(self._waiting), self._requests, self._answers, self._dropped)

    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[None]]:
        if socket == SERVERS:
            self._answers += 1
            return [SendMessage(CLIENTS, frames)]
        self._requests += 1
        if not self._waiting:
            self._last_sent_expires_at = now + self._waiting_s
            return [SendMessage(SERVERS, frames)]
        self._enqueue(_WaitingRequest(now + self._waiting_s, frames))
        return []

    def unroutable(self, now: float, socket: str, routing_id: bytes) -> None:
        self._dropped += self._overload.disconnected(routing_id, [self._waiting])

    def unsent(self, now: float, socket: str, frames: Frames) -> list[Effect[None]]:
        """Requeue a request that no server could accept, or drop a reply whose client has disconnected."""
        if socket == CLIENTS:
            self._dropped += 1
            self._overload.reply_unsent(frames[0], self._answers)
        else:
            self._waiting.appendleft(_WaitingRequest(self._last_sent_expires_at, frames))
            self._try_at = now + POLL_INTERVAL_S
        return []

    def handle_timeout(self, now: float) -> list[Effect[None]]:
        """Drop expired requests, and try to send the next request.

        The next deadline is set to ``now``, so that the queue keeps draining. If the send fails, ``unsent`` postpones
        that deadline.
        """
        expired = self._waiting.remove_oldest_while(lambda request: request.expires_at <= now)
        self._dropped += expired
        self.losses.add(EXPIRED, expired, limit_s=self._waiting_s)
        if not self._waiting:
            self._try_at = None
            return []
        self._try_at = now
        self._last_sent_expires_at, frames = self._waiting.popleft()
        return [SendMessage(SERVERS, frames)]

    def next_deadline(self) -> float | None:
        return self._try_at

    def count_unfinished(self, unread: Unread) -> int:
        return len(self._waiting) + sum(1 for _ in unread)

    def _enqueue(self, request: _WaitingRequest) -> None:
        """Queue a request behind others. If it does not fit, drop it, or those of a client that has more."""
        self._dropped += self._overload.skip_abandoned(request, self._waiting)
        size_bytes = held_bytes(request.frames)
        while self._waiting:
            if len(self._waiting) >= self._max_waiting:
                self.losses.add(TOO_MANY, limit=self._max_waiting)
            elif self._waiting.size_bytes + size_bytes > self._limit_bytes:
                self.losses.add(TOO_FAR_BEHIND, limit=self._limit_bytes)
            else:
                break
            self._dropped += 1
            if not self._waiting.make_room(request.frames[0]):
                return
        self._waiting.append(request)
