"""How every server and broker queues its requests, and behaves when overloaded (docs/patterns/paranoid-pirate.md).

A machine has one ``OverloadPolicy``, which creates its queues. By default, a queue is a plain deque. The options
``fair_queuing`` and ``skip_disconnected`` need the requests of each client, which ``QueueByClient`` keeps.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final, Generic, Protocol, TypeVar

from zmesh.errors import ConfigurationError
from zmesh.patterns.machine.loss_reporter import LossReporter
from zmesh.patterns.machine.protocol import Frames

# A few replies miss their clients whenever a client retries or exits. This many in a row cause a warning.
MISSED_REPLIES_IN_A_ROW: Final = 10

MISSED: Final = (
    "%(owner)s dropped %(count)d replies, because their clients had disconnected. If the clients time out while their "
    "requests are queued, %(advice)s"
)
SKIP_ADVICE: Final = "pass skip_disconnected=True"
SKIPPED: Final = (
    "%(owner)s skipped %(count)d request(s), because their clients had disconnected and skip_disconnected=True. If the "
    "clients have timed out, add capacity or raise their timeout_s="
)


class Addressed(Protocol):
    """A request, whose return address begins with the routing id of its client."""

    @property
    def address(self) -> Frames: ...


Request = TypeVar("Request", bound=Addressed)


@dataclass(frozen=True, slots=True)
class OverloadOptions:
    """The user's two arguments. Raises ``ConfigurationError`` unless both are booleans."""

    fair_queuing: bool = False
    skip_disconnected: bool = False

    def __post_init__(self) -> None:
        for name, value in (("fair_queuing", self.fair_queuing), ("skip_disconnected", self.skip_disconnected)):
            if not isinstance(value, bool):
                raise ConfigurationError(f"{name}={value!r} must be True or False")


class OverloadPolicy:
    """Applies one machine's ``OverloadOptions``, and reports the replies that reach nobody.

    The machine forwards the driver's ``unroutable`` to ``disconnected``, and its ``unsent`` to ``reply_unsent``.
    ``advice`` ends the warning about such replies.
    """

    def __init__(self, options: OverloadOptions | None, losses: LossReporter, advice: str = SKIP_ADVICE) -> None:
        self.options = options or OverloadOptions()
        self.groups_by_client = self.options.fair_queuing or self.options.skip_disconnected
        self.missed_replies = 0
        self._losses = losses
        self._advice = advice
        self._last_disconnected: bytes | None = None
        self._last_missed_number = 0
        self._missed_in_a_row = 0

    def new_queue(self, requests: Iterable[Any] = ()) -> RequestQueue[Any]:
        queue: RequestQueue[Any] = QueueByClient(self) if self.groups_by_client else QueueByArrival()
        for request in requests:
            queue.append(request)
        return queue

    def disconnected(self, client: bytes, queues: Iterable[RequestQueue[Any]]) -> int:
        """Record that a client has disconnected. Returns how many of its requests were removed from ``queues``."""
        self._last_disconnected = client
        if not self.options.skip_disconnected:
            return 0
        skipped = sum(queue.remove_client(client) for queue in queues)
        self._losses.add(SKIPPED, skipped)
        return skipped

    def reply_unsent(self, client: bytes, number: int) -> None:
        """Record that a reply could not be sent. ``number`` counts all of the machine's replies, including this one."""
        is_disconnected = client == self._last_disconnected
        self._last_disconnected = None
        if not is_disconnected:
            # The client's send queue is full, which the driver reports.
            return
        self.missed_replies += 1
        if number > self._last_missed_number + 1:
            self._missed_in_a_row = 0
        self._last_missed_number = number
        self._missed_in_a_row += 1
        if self.options.skip_disconnected:
            return
        if self._missed_in_a_row == MISSED_REPLIES_IN_A_ROW:
            self._losses.add(MISSED, MISSED_REPLIES_IN_A_ROW, advice=self._advice)
        elif self._missed_in_a_row > MISSED_REPLIES_IN_A_ROW:
            self._losses.add(MISSED, advice=self._advice)


class QueueByArrival(deque[Request]):
    """The default queue: first in, first out. See ``QueueByClient`` for the methods."""

    __slots__ = ()

    def remove_oldest_while(self, is_expired: Callable[[Request], bool]) -> int:
        count = 0
        while self and is_expired(self[0]):
            self.popleft()
            count += 1
        return count

    def remove_client(self, client: bytes) -> int:
        return 0

    def make_room(self, client: bytes) -> bool:
        return False


class QueueByClient(Generic[Request]):
    """A queue with the methods of a deque, which keeps each client's requests together and in order.

    With ``fair_queuing``, the clients take turns. Otherwise, the oldest request is next.

    Skipping is not enough in a heavy overload. The next request is then always one whose client is just about to give
    up, so no reply arrives in time. With ``skip_disconnected``, a reply that has missed its client therefore gives the
    next turn to the client of the newest request. That never happens twice in a row, so no request starves.
    """

    def __init__(self, policy: OverloadPolicy) -> None:
        self._policy = policy
        # Each request has a serial number as its key. The oldest request comes first.
        self._requests: OrderedDict[int, Request] = OrderedDict()
        self._last_key = 0
        # These are the keys of each client's requests. With ``fair_queuing``, the first client has the next turn.
        self._keys_by_client: OrderedDict[bytes, deque[int]] = OrderedDict()
        self._missed_replies_seen = policy.missed_replies
        self._has_preferred_newest = False

    def __len__(self) -> int:
        return len(self._requests)

    def __iter__(self) -> Iterator[Request]:
        return iter(self._requests.values())

    def append(self, request: Request) -> None:
        if not self._requests:
            # Replies that were missed while nothing waited are no sign of an overload.
            self._missed_replies_seen = self._policy.missed_replies
        self._store(request).append(self._last_key)

    def appendleft(self, request: Request) -> None:
        """Put a request back, so that it is the next one."""
        self._store(request).appendleft(self._last_key)
        self._requests.move_to_end(self._last_key, last=False)
        self._keys_by_client.move_to_end(request.address[0], last=False)

    def popleft(self) -> Request:
        """Remove and return the request whose turn it is. The queue must not be empty."""
        client = self._next_client()
        self._keys_by_client.move_to_end(client)
        return self._remove_first_of(client)

    def clear(self) -> None:
        self._requests.clear()
        self._keys_by_client.clear()

    def remove_oldest_while(self, is_expired: Callable[[Request], bool]) -> int:
        """Remove the oldest request for as long as it has expired, and return how many were removed."""
        count = 0
        while self._requests and is_expired(self._oldest()):
            self._remove_first_of(self._oldest().address[0])
            count += 1
        return count

    def remove_client(self, client: bytes) -> int:
        """Remove all requests of a client, and return their number."""
        keys = self._keys_by_client.pop(client, ())
        for key in keys:
            del self._requests[key]
        return len(keys)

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
            del self._requests[max(self._keys_by_client.values(), key=len).pop()]
        return is_below_average

    def _next_client(self) -> bytes:
        options = self._policy.options
        has_missed_reply = self._policy.missed_replies > self._missed_replies_seen
        prefers_newest = options.skip_disconnected and has_missed_reply and not self._has_preferred_newest
        self._has_preferred_newest = prefers_newest
        if prefers_newest:
            self._missed_replies_seen = self._policy.missed_replies
            return next(reversed(self._requests.values())).address[0]
        if options.fair_queuing:
            return next(iter(self._keys_by_client))
        return self._oldest().address[0]

    def _oldest(self) -> Request:
        return next(iter(self._requests.values()))

    def _store(self, request: Request) -> deque[int]:
        """Store a request under a new key, and return the keys of its client."""
        self._last_key += 1
        self._requests[self._last_key] = request
        return self._keys_by_client.setdefault(request.address[0], deque())

    def _remove_first_of(self, client: bytes) -> Request:
        keys = self._keys_by_client[client]
        request = self._requests.pop(keys.popleft())
        if not keys:
            del self._keys_by_client[client]
        return request


RequestQueue = QueueByArrival[Request] | QueueByClient[Request]
