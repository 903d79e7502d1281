"""How every server and broker queues its requests, and behaves when overloaded (docs/patterns/paranoid-pirate.md).

A machine has one ``OverloadPolicy``, and a ``RequestQueue`` for each of its services.
"""

from __future__ import annotations

import math
from collections import OrderedDict, deque
from collections.abc import Callable, Hashable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final, Generic, Protocol, TypeVar

import zmq

from zmesh.errors import ConfigurationError
from zmesh.patterns.machine.connections.backlog import held_bytes
from zmesh.patterns.machine.handlers import is_own_client
from zmesh.patterns.machine.loss_reporter import LossReporter
from zmesh.patterns.machine.protocol import MAX_QUEUE_BYTES, Frames
from zmesh.patterns.machine.request_ids import abandoned_ids, own_id
from zmesh.patterns.machine.settings import options_of
from zmesh.patterns.machine.sockets import Options

# A few replies miss their clients whenever a client retries or exits. This many in a row cause a warning.
MISSED_REPLIES_IN_A_ROW: Final = 10

MISSED: Final = (
    "%(owner)s dropped %(count)d replies, because their clients had disconnected. If the clients time out, %(advice)s"
)
SKIP_ADVICE: Final = "pass skip_disconnected=True"
TIMEOUT_ADVICE: Final = "add capacity, or raise their timeout"
SKIPPED: Final = (
    "%(owner)s skipped %(count)d request(s), because their clients had given up or disconnected. If they have timed "
    "out, add capacity, or raise their timeout"
)
TOO_LARGE: Final = (
    "%(owner)s dropped %(count)d request(s)%(service)s, because the waiting requests took too much memory: add "
    "capacity, or remove the limit with options={zmq.RCVHWM: 0}"
)


class Addressed(Protocol):
    """A request, whose return address begins with the routing id of its client."""

    @property
    def address(self) -> Frames: ...

    @property
    def body(self) -> Frames: ...


Request = TypeVar("Request", bound=Addressed)


@dataclass(frozen=True, slots=True)
class OverloadOptions:
    """The user's arguments. Raises ``ConfigurationError`` if one has the wrong type."""

    fair_queuing: bool = True
    # With None, only zmesh's own clients are skipped. Any other may have sent its requests and left on purpose.
    skip_disconnected: bool | None = None
    socket_options: Options | None = None

    def __post_init__(self) -> None:
        if not isinstance(self.fair_queuing, bool):
            raise ConfigurationError(f"fair_queuing={self.fair_queuing!r} must be True or False")
        if not isinstance(self.skip_disconnected, bool | None):
            raise ConfigurationError(f"skip_disconnected={self.skip_disconnected!r} must be True or False, or omitted")
        options_of(self.socket_options)

    @property
    def needs_departures(self) -> bool:
        """Whether the clients' socket must report closed connections."""
        return self.skip_disconnected is not False

    @property
    def limit_bytes(self) -> float:
        is_unlimited = (self.socket_options or {}).get(zmq.RCVHWM) == 0
        return math.inf if is_unlimited else MAX_QUEUE_BYTES

    def skips(self, client: bytes) -> bool:
        """Whether this client's requests are dropped when it disconnects."""
        return is_own_client(client) if self.skip_disconnected is None else self.skip_disconnected


class OverloadPolicy:
    """Applies one machine's ``OverloadOptions``, and reports the replies that reach nobody.

    The machine forwards the driver's ``unroutable`` to ``disconnected``, and its ``unsent`` to ``reply_unsent``.
    If given, ``advice`` ends the warning about such replies.
    """

    def __init__(self, options: OverloadOptions | None, losses: LossReporter, advice: str = "") -> None:
        self.options = options or OverloadOptions()
        # The machine's queues keep these totals of their requests current.
        self.waiting_count = 0
        self.waiting_bytes = 0
        # This counts the replies that came too late for a client whose requests are skipped.
        self.missed_replies = 0
        self._losses = losses
        self._advice = advice
        self._last_disconnected: bytes | None = None
        self._last_missed_number = 0
        self._missed_in_a_row = 0

    def disconnected(self, client: bytes, queues: Iterable[RequestQueue[Any]]) -> int:
        """Record that a client has disconnected. Returns how many of its requests were removed from ``queues``."""
        self._last_disconnected = client
        if not self.options.skips(client):
            return 0
        skipped = sum(queue.remove_client(client) for queue in queues)
        self._losses.add(SKIPPED, skipped)
        return skipped

    def skip_abandoned(self, request: Addressed, queue: RequestQueue[Any]) -> int:
        """Remove the earlier requests that a new one gives up, and return their number."""
        client, *envelope = request.address
        if not envelope or not is_own_client(client) or not self.options.skips(client):
            return 0
        skipped = sum(queue.remove_request(client, request_id) for request_id in abandoned_ids(envelope[0]))
        self._losses.add(SKIPPED, skipped)
        return skipped

    def reply_unsent(self, client: bytes, number: int) -> None:
        """Record that a reply could not be sent. ``number`` counts all of the machine's replies, including this one."""
        is_disconnected = client == self._last_disconnected
        self._last_disconnected = None
        if not is_disconnected:
            # The client's send queue is full, which the driver reports.
            return
        advice = SKIP_ADVICE
        if self.options.skips(client):
            self.missed_replies += 1
            advice = TIMEOUT_ADVICE
        if number > self._last_missed_number + 1:
            self._missed_in_a_row = 0
        self._last_missed_number = number
        self._missed_in_a_row += 1
        if self._missed_in_a_row == MISSED_REPLIES_IN_A_ROW:
            self._losses.add(MISSED, MISSED_REPLIES_IN_A_ROW, advice=self._advice or advice)
        elif self._missed_in_a_row > MISSED_REPLIES_IN_A_ROW:
            self._losses.add(MISSED, advice=self._advice or advice)

    def repair(self, queues: Iterable[RequestQueue[Any]]) -> None:
        """Make all of the machine's queues consistent again, after an interruption."""
        self.waiting_count = 0
        self.waiting_bytes = 0
        for queue in queues:
            queue.rebuild()


class RequestQueue(Generic[Request]):
    """A queue with the methods of a deque, in which the clients take turns. Each client's requests stay in order.

    Without ``fair_queuing``, the oldest request is next.

    Skipping is not enough in a heavy overload. The next request is then always one whose client is just about to give
    up, so no reply arrives in time. A reply that has missed its client therefore gives the next turn to the client of
    the newest request. That never happens twice in a row, so no request starves. Likewise, a client that gives up one
    of many waiting requests has its newest one served next.

    zmesh's own clients may resend a request on the same connection. The copy replaces the request, if that still waits.
    """

    def __init__(self, policy: OverloadPolicy) -> None:
        self.size_bytes = 0
        self._policy = policy
        # The key of an own client's request is the routing id and the request id. Any other has a serial number. The
        # oldest request comes first.
        self._requests: OrderedDict[Hashable, Request] = OrderedDict()
        self._last_number = 0
        # These are the keys of each client's requests. With ``fair_queuing``, the first client has the next turn.
        self._keys_by_client: OrderedDict[bytes, deque[Hashable]] = OrderedDict()
        self._missed_replies_seen = policy.missed_replies
        self._has_preferred_newest = False
        # These clients have given up a waiting request, and have others. Their next turn goes to the newest of those.
        self._overloaded_clients: set[bytes] = set()

    def __len__(self) -> int:
        return len(self._requests)

    def __iter__(self) -> Iterator[Request]:
        return iter(self._requests.values())

    def append(self, request: Request) -> bool:
        """Queue a request. Returns False if it has replaced an earlier copy."""
        if not self._requests:
            # Replies that were missed while nothing waited are no sign of an overload.
            self._missed_replies_seen = self._policy.missed_replies
        key = self._key_for(request)
        is_new = key not in self._requests
        if is_new:
            self._keys_by_client.setdefault(request.address[0], deque()).append(key)
        else:
            self._forget(key)
        self._store(key, request)
        return is_new

    def appendleft(self, request: Request) -> None:
        """Put a request back, so that it is the next one."""
        key = self._key_for(request)
        if key in self._requests:
            self._remove(key)
        self._store(key, request)
        self._requests.move_to_end(key, last=False)
        self._keys_by_client.setdefault(request.address[0], deque()).appendleft(key)
        self._keys_by_client.move_to_end(request.address[0], last=False)

    def popleft(self) -> Request:
        """Remove and return the request whose turn it is. The queue must not be empty."""
        client = self._next_client()
        self._keys_by_client.move_to_end(client)
        keys = self._keys_by_client[client]
        if client in self._overloaded_clients:
            self._overloaded_clients.remove(client)
            return self._remove(keys[-1])
        return self._remove(keys[0])

    def remove_oldest_while(self, is_expired: Callable[[Request], bool]) -> int:
        """Remove the oldest request for as long as it has expired, and return how many were removed."""
        count = 0
        while self._requests and is_expired(self._oldest()):
            self._remove(next(iter(self._requests)))
            count += 1
        return count

    def remove_if(self, is_unwanted: Callable[[Request], bool]) -> None:
        for key in [key for key, request in self._requests.items() if is_unwanted(request)]:
            self._remove(key)

    def remove_client(self, client: bytes) -> int:
        """Remove all requests of a client, and return their number."""
        self._overloaded_clients.discard(client)
        keys = self._keys_by_client.pop(client, ())
        for key in keys:
            self._forget(key)
        return len(keys)

    def remove_request(self, client: bytes, request_id: bytes) -> bool:
        """Remove a request that zmesh's own client has given up. Returns whether it was still waiting."""
        if (client, request_id) not in self._requests:
            return False
        self._remove((client, request_id))
        if client in self._keys_by_client:
            self._overloaded_clients.add(client)
        return True

    def make_room(self, client: bytes) -> bool:
        """Remove one request from a full queue, unless ``client`` has its share already. Returns whether it did.

        The client with the most requests loses its newest one. (P. McKenney, Stochastic fairness queueing, 1990.)
        """
        if not self._policy.options.fair_queuing:
            return False
        wanted = len(self._keys_by_client.get(client, ())) + 1
        # This test spares a flood the search below. If it passes, some client has more requests than ``wanted``.
        is_below_average = wanted * len(self._keys_by_client) < len(self._requests)
        if is_below_average:
            self._forget(max(self._keys_by_client.values(), key=len).pop())
        return is_below_average

    def rebuild(self) -> None:
        """Index and count the requests again. Only ``OverloadPolicy.repair`` calls this."""
        self.size_bytes = 0
        self._keys_by_client.clear()
        for key, request in list(self._requests.items()):
            self._keys_by_client.setdefault(request.address[0], deque()).append(key)
            self._store(key, request)

    def _next_client(self) -> bytes:
        has_missed_reply = self._policy.missed_replies > self._missed_replies_seen
        prefers_newest = has_missed_reply and not self._has_preferred_newest
        self._has_preferred_newest = prefers_newest
        if prefers_newest:
            self._missed_replies_seen = self._policy.missed_replies
            return next(reversed(self._requests.values())).address[0]
        if self._policy.options.fair_queuing:
            return next(iter(self._keys_by_client))
        return self._oldest().address[0]

    def _oldest(self) -> Request:
        return next(iter(self._requests.values()))

    def _key_for(self, request: Request) -> Hashable:
        client, *envelope = request.address
        if is_own_client(client):
            return client, own_id(envelope[0]) if envelope else b""
        self._last_number += 1
        return self._last_number

    def _store(self, key: Hashable, request: Request) -> None:
        self._requests[key] = request
        self._count(request, 1)

    def _forget(self, key: Hashable) -> Request:
        """Remove a request, but not its entry in ``_keys_by_client``."""
        request = self._requests.pop(key)
        self._count(request, -1)
        return request

    def _remove(self, key: Hashable) -> Request:
        request = self._forget(key)
        keys = self._keys_by_client[request.address[0]]
        keys.remove(key)
        if not keys:
            del self._keys_by_client[request.address[0]]
            self._overloaded_clients.discard(request.address[0])
        return request

    def _count(self, request: Request, change: int) -> None:
        size_bytes = change * held_bytes((*request.address, *request.body))
        self.size_bytes += size_bytes
        self._policy.waiting_bytes += size_bytes
        self._policy.waiting_count += change
