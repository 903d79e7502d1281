"""How a client publishes: one request for each event, or batches from a background thread during a burst.

A single event waits for the node's answer, so its errors are raised at once, and nothing is left to send at exit. That
round trip would limit a fast publisher, whose events are therefore batched. The batches need a thread even in asyncio,
because the program may block its event loop right after a burst. Each topic has its own thread and connection, so
backpressure on one topic does not delay another.
"""

from __future__ import annotations

import contextvars
import os
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from itertools import count, repeat
from typing import TYPE_CHECKING, Final
from weakref import WeakSet

from msgspec.structs import replace

from zmesh.base.lazy import load
from zmesh.base.limits import RECORD_OVERHEAD_BYTES
from zmesh.client.sender import RequestSender, run_blocking
from zmesh.errors import ConfigurationError, NetworkError
from zmesh.messaging.validation import EventId
from zmesh.node.clients.messages import Op, Options, Request, encode
from zmesh.topics.backend import EventRejection, PackedEvent, PublishBatch, PublishOptions, SubscribeOptions

if TYPE_CHECKING:
    from concurrent.futures import Future

# A burst begins when the node has accepted so many events of a topic, each within ``BURST_GAP_S`` of the one before.
BURST_EVENTS: Final = 8
BURST_GAP_S: Final = 0.001
# A burst ends after so long without an event. The end of the program is delayed by as much.
BURST_IDLE_S: Final = 0.005
# The most that waits for a burst's thread, in addition to the batch that the thread is sending.
MAX_BATCH_BYTES: Final = 1024 * 1024
# A client watches so many topics for bursts, and runs so many threads. Other topics send single events.
MAX_STREAKS: Final = 1024
MAX_BURSTS: Final = 16
# If the node dies before it answers, the events go to the next node. A rare duplicate is better than a loss.
_RESEND: Final = Options(idempotent=True)


def subscribe_request(options: SubscribeOptions) -> Request:
    script = ascii("".join(sys.argv[:1]).rpartition("/")[2])[1:-1]
    payload = encode(replace(options, program=f"{script:.60}[{os.getpid()}]"))
    return Request(Op.TOPIC_SUBSCRIBE, options.topic, payload, is_on_demand=options.is_on_demand)


def _request(batch: PublishBatch) -> Request:
    # A node of version 0.6 would ignore these two options, so they have an operation that it does not support.
    op = Op.TOPIC_RETAIN if batch.options.ttl_s or batch.options.clear else Op.TOPIC_PUBLISH
    return Request(op, batch.topic, encode(batch), _RESEND)


class Burst:
    """Sends the events of one topic in batches, until the publisher pauses or ``finish`` is called.

    It relies on the atomic operations of a deque. With a lock, a signal handler that publishes or closes the client
    would deadlock if it interrupted ``add``.
    """

    def __init__(self, topic: str, options: PublishOptions, max_bytes: int) -> None:
        # The result is the error that has ended the burst, or None.
        self.done: Future[Exception | None] = load("concurrent.futures").Future()
        self.done.set_running_or_notify_cancel()
        self._topic = topic
        self._options = options
        self._max_bytes = max_bytes
        self._events: deque[PackedEvent] = deque()
        self._size = 0
        self._is_open = True
        # The thread sleeps by acquiring this lock, and any thread wakes it by releasing the lock.
        self._wakeup = threading.Lock()

    def add(self, payload: bytes, key: str, options: PublishOptions) -> bool:
        """Return False if the burst has ended, is full, or has other options."""
        # A character of the key has up to four bytes.
        size = len(payload) + 4 * len(key) + RECORD_OVERHEAD_BYTES
        if self._size + size > self._max_bytes or not self._is_open or options != self._options:
            return False
        self._size += size
        event = PackedEvent(payload, key)
        self._events.append(event)
        if self._wakeup.locked():
            self._wake()
        return self._is_open or not self._withdraw(event)  # type: ignore[unreachable]  # another thread ends it

    def _withdraw(self, event: PackedEvent) -> bool:
        """Take back an event that was added as the burst ended. Return False if it is in the last batch."""
        try:
            self._events.remove(event)
        except ValueError:
            return False
        return True

    def _wake(self) -> None:
        with suppress(RuntimeError):  # The lock is already released.
            self._wakeup.release()

    def finish(self) -> None:
        self._is_open = False
        self._wake()

    def run(self, sender: RequestSender) -> None:
        failure = None
        events = []
        try:
            while events := self._take():
                run_blocking(sender.perform(_request(PublishBatch(self._topic, events, self._options))))
        except Exception as error:  # noqa: BLE001 - the next use of the topic raises it
            failure = error
            self.finish()
            unsent = len(events) + len(self._take())
            logger = load("logging").getLogger("zmesh.topics")
            logger.error("up to %d events were not published to %r: %s", unsent, self._topic, error)
        finally:
            self.done.set_result(failure)

    def _take(self) -> list[PackedEvent]:
        while self._is_open and not self._events:
            if not self._wakeup.acquire(timeout=BURST_IDLE_S):
                self._is_open = False
        # A daemon thread that keeps publishing must not keep the program alive.
        if not threading.main_thread().is_alive():
            self._is_open = False
        self._size = 0
        events = []
        with suppress(IndexError):  # An event was withdrawn.
            for _ in range(len(self._events)):
                events.append(self._events.popleft())
        return events


class Bursts:
    """The bursts of one client. It does not refer to the client, which ends as soon as the program drops it."""

    def __init__(self) -> None:
        self.by_topic: dict[str, Burst] = {}
        # By topic: how many events came in quick succession, and when the last one was accepted.
        self._streaks: dict[str, tuple[int, float]] = {}
        self._lock = threading.RLock()
        self.event_ids = _new_event_ids()
        _all_bursts.add(self)

    def count(self, topic: str, began: float) -> bool:
        """Count an event that the node has accepted, and return whether a burst should begin."""
        length, accepted_at = self._streaks.pop(topic, (0, 0.0))
        length = length + 1 if began - accepted_at < BURST_GAP_S else 1
        if length >= BURST_EVENTS:
            return _exit_waits_for_threads()
        if len(self._streaks) >= MAX_STREAKS:
            self._streaks.clear()
        self._streaks[topic] = length, time.monotonic()
        return False

    def start(self, topic: str, options: PublishOptions, sender: RequestSender, max_message_bytes: int) -> None:
        burst = Burst(topic, options, min(MAX_BATCH_BYTES, max_message_bytes // 2))
        with self._lock, suppress(RuntimeError):  # Without a thread, the client keeps sending single events.
            for name, each in list(self.by_topic.items()):
                if each.done.done() and each.done.result() is None:
                    del self.by_topic[name]
            if topic not in self.by_topic and len(self.by_topic) < MAX_BURSTS:
                run = contextvars.Context().run
                threading.Thread(target=run, args=(burst.run, sender), name="zmesh-publish", daemon=False).start()
                self.by_topic[topic] = burst

    def remove(self, topic: str, burst: Burst) -> None:
        with self._lock:
            if self.by_topic.get(topic) is burst:
                del self.by_topic[topic]

    def disown(self) -> None:
        """Leave the waiting events to the parent process, after a fork."""
        self.by_topic = {}
        self._lock = threading.RLock()
        self.event_ids = _new_event_ids()


def _new_event_ids() -> Iterator[EventId]:
    """The ids of a client's durable events. Unlike a generator, this iterator can be shared by threads."""
    return map(EventId, repeat(int.from_bytes(os.urandom(6))), count(1))


def _exit_waits_for_threads() -> bool:
    """It is too late in an ``atexit`` function, and the workers of a ``multiprocessing.Pool`` are simply killed."""
    processes = sys.modules.get("multiprocessing.process")
    return threading.main_thread().is_alive() and not (processes is not None and processes.current_process().daemon)


class ClientPublisher(ABC):
    """The publishing half of a client's ``TopicBackend``."""

    def __init__(self, sender: RequestSender, bursts: Bursts) -> None:
        self._sender = sender
        self._bursts = bursts

    @abstractmethod
    def _start_burst(self, topic: str, options: PublishOptions) -> None:
        """Start a burst, unless another thread would reach another node than the caller does."""

    @abstractmethod
    async def _wait(self, burst: Burst) -> Exception | None: ...

    async def publish(self, topic: str, payload: bytes, key: str, options: PublishOptions) -> None:
        burst = self._bursts.by_topic.get(topic)
        if burst is not None:
            if burst.add(payload, key, options):
                return
            await self.flush(topic)
        began = time.monotonic()
        event_id = next(self._bursts.event_ids) if options.durable else None
        await self._sender.perform(_request(PublishBatch(topic, [PackedEvent(payload, key)], options, event_id)))
        if not (options.durable or options.sealed or options.clear) and self._bursts.count(topic, began):
            self._start_burst(topic, options)

    async def flush(self, topic: str) -> None:
        burst = self._bursts.by_topic.get(topic)
        if burst is not None:
            burst.finish()
            error = await self._wait(burst)
            self._bursts.remove(topic, burst)
            if error is not None:
                raise error

    async def reject(self, rejection: EventRejection) -> None:
        # The node that has delivered the event may have been replaced by an older one. The event then comes again.
        with suppress(ConfigurationError):
            await self._sender.perform(Request(Op.TOPIC_REJECT, "", encode(rejection)))

    async def report_progress(self, agent_id: int) -> None:
        # An older node lacks this operation. If the node has failed, the request for the next batch deals with that.
        with suppress(NetworkError):
            await self._sender.perform(Request(Op.TOPIC_PROGRESS, "", encode(agent_id)))

    async def flush_all(self) -> None:
        """Finish every burst before the error of any is raised."""
        bursts = self._bursts.by_topic.copy()
        for burst in bursts.values():
            burst.finish()
            await self._wait(burst)
        for topic in bursts:
            await self.flush(topic)


_all_bursts: Final[WeakSet[Bursts]] = WeakSet()


def _begin_child() -> None:
    for bursts in _all_bursts:
        bursts.disown()


os.register_at_fork(after_in_child=_begin_child)
