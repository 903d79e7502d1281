"""Retry bookkeeping for clients that have many requests in flight on one connection: SharedClient and Freelance.

Such a client cannot simply reconnect after each timeout, as Lazy Pirate does, because that would lose the replies to
its other requests. It therefore records when and where it has sent each request.

An *attempt* is one wait (see attempts.py), and a *transmission* is one send of the request. An attempt usually begins
with a transmission. It has a further one if the client reconnects or fails over, and none while no server is reachable.
"""

from __future__ import annotations

import math
from collections import OrderedDict, deque
from collections.abc import Container, Iterable, Mapping
from typing import Final

from zmesh.patterns.machine.attempts import AttemptTiming, ClientConnection
from zmesh.patterns.machine.protocol import Frames, Progress, ReopenSocket
from zmesh.patterns.machine.request_ids import own_id

# A transmission maps the name of each socket that was used to the send time, as in ``{"server": 12.5}``. It has several
# entries if the request went to several servers at once.
Transmission = dict[str, float]

# A reply suggests that a full send queue has room again. The client then sends this many deferred requests. With only
# one per reply, each failed send would permanently reduce the number of requests in flight.
DEFERRED_PER_REPLY: Final = 2
# A request names this many that were given up. That keeps up with any load, and the id frame stays small.
ABANDONED_IDS_PER_REQUEST: Final = 4
# A client remembers this many for later requests, which is as many as a queue holds by default.
MAX_ABANDONED_IDS: Final = 10_000


class MultiplexedRequest:
    """A pending request that shares its connection with other requests, and may queue behind them on a slow link."""

    __slots__ = (
        "attempts_left",
        "call_id",
        "extensions_left",
        "frames",
        "retry_at",
        "sent_at",
        "transmissions",
        "uploaded_bytes",
    )

    def __init__(self, call_id: int, frames: Frames, tries: int) -> None:
        self.call_id = call_id
        self.frames = frames
        self.attempts_left = tries
        self.extensions_left = 0
        # The current attempt began at ``sent_at``, and times out at ``retry_at``.
        self.sent_at = 0.0
        self.retry_at = 0.0
        # The number of bytes of the current attempt that are known to have been sent, by socket name.
        self.uploaded_bytes: dict[str, int] = {}
        # The client compares the length of this list with ``tries``, to limit how often a server runs the request.
        self.transmissions: list[Transmission] = []

    def begin_attempt(self, now: float, timing: AttemptTiming) -> None:
        self.attempts_left -= 1
        self.extensions_left = timing.extensions
        self.sent_at = now
        self.retry_at = now + timing.timeout_s
        self.uploaded_bytes.clear()

    def extend_attempt(self, now: float, timing: AttemptTiming) -> None:
        self.extensions_left -= 1
        self.retry_at = now + timing.timeout_s

    def restart_timeout(self, now: float, timing: AttemptTiming) -> None:
        """Give the attempt its whole time again, because a large message has delayed it until now."""
        self.extensions_left = timing.extensions
        self.retry_at = now + timing.timeout_s


class ServerConnection(ClientConnection):
    """A client's connection to one server, which several requests share.

    Reopening a socket loses all replies that are still to come on it. This class compares the send times of requests
    with the lifetime of the connection, to tell which replies those are. It also lists the requests that did not fit
    into the socket's send queue.
    """

    def __init__(self, socket: str) -> None:
        super().__init__(socket)
        self._opened_at = -math.inf
        # These requests did not fit into the socket's queue. Some may have finished since.
        self.deferred_ids: OrderedDict[bytes, None] = OrderedDict()

    def was_sent_since_reopen(self, request: MultiplexedRequest) -> bool:
        return any(
            self.socket in send_times and send_times[self.socket] >= self._opened_at
            for send_times in request.transmissions
        )

    def can_deliver_reply(self, request: MultiplexedRequest) -> bool:
        """Whether the request was sent on a connection that still works."""
        return self.is_host_responding and any(map(self._is_current, request.transmissions))

    def defer(self, request_id: bytes, request: MultiplexedRequest) -> None:
        """Put a request aside, because the socket's queue was full. The failed transmission does not count."""
        if request.transmissions:
            request.transmissions[-1].pop(self.socket, None)
        request.transmissions = [send_times for send_times in request.transmissions if send_times]
        self.deferred_ids[request_id] = None

    def take_deferred(self, pending: Container[bytes]) -> list[bytes]:
        """Return the ids of the deferred requests to send after a reply. Those that are not ``pending`` are skipped."""
        request_ids: list[bytes] = []
        while self.deferred_ids and len(request_ids) < DEFERRED_PER_REPLY:
            request_id, _ = self.deferred_ids.popitem(last=False)
            if request_id in pending:
                request_ids.append(request_id)
        return request_ids

    def reopen(self, now: float, requests: Iterable[MultiplexedRequest]) -> ReopenSocket:
        """Reopen the socket. A transmission that was still waiting for a connection no longer counts."""
        if not self.health.is_established:
            for request in requests:
                for transmission in filter(self._is_current, request.transmissions):
                    del transmission[self.socket]
                request.transmissions = [send_times for send_times in request.transmissions if send_times]
        self._opened_at = now
        self.deferred_ids.clear()
        return self.replace()

    def _is_current(self, transmission: Mapping[str, float]) -> bool:
        """Whether a transmission used this socket after it was last opened, and after its last lost connection."""
        sent_at = transmission.get(self.socket)
        if sent_at is None:
            return False
        return sent_at >= self._opened_at and sent_at > self.health.ended_at


class AbandonedRequests:
    """Tells servers of the requests that a client has given up, so that their queues can skip them.

    A client without pending requests calls ``withdraw``, which closes the connections. A busy client cannot do that,
    and appends ``take_ids`` to its next request's id instead. ``connections`` is empty while there is nothing to tell.
    """

    def __init__(self) -> None:
        self.connections: dict[ServerConnection, None] = {}
        self._ids: deque[bytes] = deque(maxlen=MAX_ABANDONED_IDS)

    def add(self, id_frame: bytes, request: MultiplexedRequest, connections: Iterable[ServerConnection]) -> None:
        used = dict.fromkeys(connection for connection in connections if connection.was_sent_since_reopen(request))
        if used:
            self.connections |= used
            self._ids.append(own_id(id_frame))

    def take_ids(self) -> bytes:
        return b"".join(self._ids.popleft() for _ in range(min(len(self._ids), ABANDONED_IDS_PER_REQUEST)))

    def withdraw(self, now: float) -> list[ReopenSocket]:
        abandoned = self.connections
        self.connections = {}
        self._ids.clear()
        return [connection.reopen(now, ()) for connection in abandoned]


def delayed_requests(
    requests: Mapping[bytes, MultiplexedRequest], progress: Progress, answered_sent_at: float
) -> list[bytes]:
    """Return the ids of the requests that a large message is delaying. Their timeouts should be postponed.

    ``progress`` says how many bytes a socket has moved. Those sent are added to the requests' ``uploaded_bytes``.
    ``requests`` must be in sending order. A request that is still uploading is delayed, and so are all later requests.

    A download in progress may be the reply to any recent request, so it delays all requests sent since
    ``answered_sent_at``. That is when the newest answered request was sent. Older requests are left to time out,
    because the server seems to have skipped them.
    """
    delayed = []
    unassigned_bytes = progress.sent_bytes
    is_behind_upload = False
    for request_id, request in requests.items():
        # Attribute the sent bytes to the requests in order, up to the size of each.
        if unassigned_bytes:
            uploaded_bytes = request.uploaded_bytes.get(progress.socket, 0)
            share = min(unassigned_bytes, sum(map(len, request.frames)) - uploaded_bytes)
            request.uploaded_bytes[progress.socket] = uploaded_bytes + share
            unassigned_bytes -= share
            is_behind_upload |= share > 0
        may_be_downloading = progress.received_bytes and request.sent_at >= answered_sent_at
        if is_behind_upload or may_be_downloading:
            delayed.append(request_id)
    return delayed
