"""``BatchSender``: sends the batches of a burst, so that a slow topic holds back no other."""

from __future__ import annotations

from collections import Counter
from typing import Final

from msgspec import Struct

from zmesh.base.lazy import load
from zmesh.client.sender import ReplyStream, RequestSender
from zmesh.errors import PeerLost
from zmesh.node.clients.messages import PUBLISH_OPTIONS, BatchProgress, Op, Request, decode, encode
from zmesh.topics.backend import BurstEvent

# The encoding of a ``BurstEvent`` takes at most this much, apart from its payload and its strings.
EVENT_OVERHEAD_BYTES: Final = 80
# Each request that has a waiting topic occupies a connection. With half as many as this, a burst closes, so that the
# events which it holds back can still be sent.
MAX_OPEN_REQUESTS: Final = 8
# A client keeps the errors of so many topics until they are raised. Further errors are only logged.
MAX_FAILED_TOPICS: Final = 16_384


def size_of(event: BurstEvent) -> int:
    """Return an upper bound of an event's encoded size. In UTF-8, each character has up to four bytes."""
    characters = len(event.topic) + len(event.key) + len(event.options.classes)
    return len(event.payload) + 4 * characters + EVENT_OVERHEAD_BYTES


class _OpenRequest(Struct, eq=False):
    """A request of which the node has yet to publish the events of the topics in ``waiting``."""

    replies: ReplyStream
    events: list[BurstEvent]
    waiting: set[str]


class BatchSender:
    """Sends batches of events, and holds back those of the topics that are *waiting* for a slow subscriber.

    The node publishes each topic of a batch independently. It answers at once, and names the topics that wait. Their
    request then stays open, until the node has reported each of them as finished. A topic is in only one request at a
    time, which keeps its events in order.

    The coroutines block, and only the burst's thread may run them.
    """

    def __init__(self, sender: RequestSender, errors: dict[str, Exception]) -> None:
        # The node has yet to publish an event of each of these topics. Other threads look topics up here, so a topic
        # is removed only when all its events are published.
        self.waiting: set[str] = set()
        self.held_bytes = 0
        self._sender = sender
        self._errors = errors
        self._requests: list[_OpenRequest] = []
        # These events follow earlier ones of their topic that are in an open request.
        self._held: dict[str, list[BurstEvent]] = {}
        # The request of these waiting topics has finished with them.
        self._released: list[str] = []

    @property
    def is_crowded(self) -> bool:
        return 2 * len(self._requests) >= MAX_OPEN_REQUESTS

    async def send(self, events: list[BurstEvent], poll_s: float) -> None:
        """Send new events, and the held ones whose turn has come. If a topic waits, listen for up to ``poll_s``."""
        if self.waiting:
            events = self._hold_back(events)
        if events:
            await self._start(events)
        for request in list(self._requests):
            await self._poll(request, poll_s)
            poll_s = 0.0
        if self._released:
            await self._send_released()

    def _hold_back(self, events: list[BurstEvent]) -> list[BurstEvent]:
        """Keep the events of waiting topics, and return the others."""
        others = []
        for event in events:
            if event.topic in self.waiting:
                self._held.setdefault(event.topic, []).append(event)
                self.held_bytes += size_of(event)
            else:
                others.append(event)
        return others

    async def _send_released(self) -> None:
        """Send the held events of the released topics. Those that do not wait again are finished."""
        finished = {topic for topic in self._released if topic not in self._held}
        self._released = [topic for topic in self._released if topic in self._held]
        self.waiting -= finished
        if self._released and len(self._requests) < MAX_OPEN_REQUESTS:
            topics = self._released
            self._released = []
            events = [event for topic in topics for event in self._held.pop(topic)]
            self.held_bytes -= sum(map(size_of, events))
            still_waiting = await self._start(events)
            self.waiting -= set(topics) - still_waiting

    async def _start(self, events: list[BurstEvent]) -> set[str]:
        """Send a request, and wait for the node's first answer. Return the topics that wait."""
        try:
            replies = self._sender.open(Request(Op.TOPIC_PUBLISH_MANY, "", encode(events), PUBLISH_OPTIONS))
            item = await replies.receive()
        except Exception as error:  # noqa: BLE001 - the next use of each topic raises it
            self._record_errors(events, {event.topic: error for event in events})
            return set()
        if item is None:
            return set()
        request = _OpenRequest(replies, events, set(self._read_progress(item, events).waiting))
        if request.waiting:
            request.events = [event for event in events if event.topic in request.waiting]
            self.waiting |= request.waiting
            self._requests.append(request)
        else:
            await replies.aclose()
        return request.waiting

    async def _poll(self, request: _OpenRequest, timeout_s: float | None) -> None:
        """Read which topics of a request have finished, and release them."""
        try:
            while (item := await request.replies.receive(timeout_s)) is not None:
                finished = self._read_progress(item, request.events).finished
                request.waiting.difference_update(finished)
                self._released += finished
                # The request's end follows its last topic at once. Reading it lets the connection be used again.
                timeout_s = 0.0 if request.waiting else None
        except TimeoutError:
            return
        except PeerLost:
            self._hold_again(request)
        except Exception as error:  # noqa: BLE001 - the next use of each topic raises it
            self._record_errors(request.events, dict.fromkeys(request.waiting, error))
        self._requests.remove(request)
        self._released += request.waiting

    def _hold_again(self, request: _OpenRequest) -> None:
        """Take back the events that a node has not confirmed before it went away, so that the next node gets them."""
        later = [event for topic in request.waiting for event in self._held.pop(topic, ())]
        self.held_bytes -= sum(map(size_of, later))
        self._hold_back([event for event in request.events if event.topic in request.waiting] + later)

    def _read_progress(self, item: bytes, events: list[BurstEvent]) -> BatchProgress:
        progress = decode(item, type=BatchProgress)
        if progress.failures:
            self._record_errors(events, {topic: failure.to_error() for topic, failure in progress.failures.items()})
        return progress

    def _record_errors(self, events: list[BurstEvent], errors: dict[str, Exception]) -> None:
        counts = Counter(event.topic for event in events)
        logger = load("logging").getLogger("zmesh.topics")
        for topic, error in errors.items():
            if len(self._errors) < MAX_FAILED_TOPICS:
                # The frames of the traceback would keep a dropped client alive.
                self._errors.setdefault(topic, error.with_traceback(None))
            logger.error("up to %d events were not published to %r: %s", counts[topic], topic, error)
