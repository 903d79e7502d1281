"""``Burst``: queues a client's events while they follow each other quickly, and sends them from a thread.

A burst has the events of all topics. Its thread sends them in batches until the publisher pauses. Between two batches,
the thread *lingers*: it waits briefly for more events. The thread is needed even with asyncio, because the program may
block its event loop right after a burst.

A burst is *open* while it accepts events. A closed one lives on for as long as a slow subscriber makes one of its
topics wait, and the other topics begin a new burst meanwhile. ``bursts.py`` lists them all.
"""

from __future__ import annotations

import contextvars
import threading
import time
from collections import deque
from collections.abc import Callable, Container
from contextlib import suppress
from typing import Final

from msgspec import Struct

from zmesh.client.sender import RequestSender, run_blocking
from zmesh.client.topics.batch_sender import BatchSender, size_of
from zmesh.topics.backend import BurstEvent

# A burst closes after this long without an event. It can delay the program's exit by the same time.
BURST_IDLE_S: Final = 0.005
# The thread lingers this long between batches, because a request costs as much CPU time as dozens of small events.
LINGER_S: Final = 0.002
# The thread stops lingering as soon as this many bytes are queued.
LINGER_BYTES: Final = 128 * 1024
# While a topic waits, the thread listens to the node for so long at a time. An open burst must also look for events.
OPEN_POLL_S: Final = 0.002
CLOSED_POLL_S: Final = 0.02
# A burst queues at most this many bytes. It closes once it holds back as many for its waiting topics.
MAX_BATCH_BYTES: Final = 1024 * 1024
# A request can have the held events, two full queues, and unconfirmed events of a node that has gone.
MESSAGE_LIMIT_DIVISOR: Final = 4
# A burst remembers its topics, so it closes when it has this many.
MAX_TOPICS: Final = 16_384


def _release(lock: threading.Lock) -> None:
    """Wake the thread that is blocked on a lock which serves as a signal (see ``Burst``)."""
    with suppress(RuntimeError):  # The lock is already released.
        lock.release()


class _Waiter(Struct, eq=False):
    """A publisher that waits until the node has a burst's events of one topic, or all of them if that is None."""

    topic: str | None
    wake: Callable[[], object]


class Burst:
    """Hands events to a thread that sends them in batches, until the publisher pauses or ``close`` is called.

    Publishers call ``add``, and the burst's thread executes ``run``. No mutex protects the queue between them: a signal
    handler that publishes would deadlock if it interrupted ``add``. The queue is a deque, whose operations are atomic.

    ``threading.Event`` contains a mutex too, so two bare locks serve as signals instead. The thread waits by acquiring
    such a lock, and any other thread wakes it by releasing the lock.
    """

    def __init__(self, errors: dict[str, Exception], max_message_bytes: int) -> None:
        """The error of a topic goes to ``errors``, and the other topics continue."""
        self.is_open = True
        self.has_ended = False
        self._errors = errors
        self._max_bytes = min(MAX_BATCH_BYTES, max_message_bytes // MESSAGE_LIMIT_DIVISOR)
        self._thread: threading.Thread | None = None
        self._events: deque[BurstEvent] = deque()
        self._queued_bytes = 0
        self._topics: set[str] = set()
        # The node may lack events of these topics. They are all topics until the thread has taken the last batch.
        self._unfinished: Container[str] = self._topics
        self._waiters: deque[_Waiter] = deque()
        # The thread waits for this signal while the queue is empty. Every new event gives it.
        self._event_signal = threading.Lock()
        # The thread waits for this signal while it lingers. Only ``skip_linger`` gives it.
        self._skip_linger_signal = threading.Lock()
        self._skip_linger_signal.acquire()
        self._linger_until = 0.0
        self._last_batch_at = time.monotonic()

    # -- the publishers' side ------------------------------------------------------------------------------------------

    def start(self, sender: RequestSender) -> None:
        # The thread gets an empty context, so that it inherits neither the caller's deadline nor its trace.
        run = contextvars.Context().run
        self._thread = threading.Thread(target=run, args=(self.run, sender), name="zmesh-publish", daemon=False)
        self._thread.start()

    def add(self, event: BurstEvent) -> bool:
        """Queue an event and wake the thread. Return False if the burst is closed or full."""
        if not self.is_open:
            return False
        size = size_of(event)
        if self._queued_bytes + size > self._max_bytes or len(self._topics) >= MAX_TOPICS:
            self.close()
            return False
        self._topics.add(event.topic)
        self._queued_bytes += size
        self._events.append(event)
        if self._event_signal.locked():
            _release(self._event_signal)
        if self._queued_bytes >= LINGER_BYTES and self._skip_linger_signal.locked():
            _release(self._skip_linger_signal)
        # The thread takes its last batch only after ``is_open`` has become False. So there are three cases:
        # - The burst is still open. The thread will take the event.
        # - It has closed since the check above, and the event has left the queue. The thread is sending it.
        # - It has closed, and the event is still queued. The thread may be gone, so the caller must send the event.
        return self.is_open or not self._withdraw(event)  # type: ignore[unreachable]  # another thread closes it

    def _withdraw(self, event: BurstEvent) -> bool:
        """Take back an event that was added as the burst closed. Return False if it is in the last batch."""
        try:
            self._events.remove(event)
        except ValueError:
            return False
        return True

    def close(self) -> None:
        """Accept no more events. The thread sends those that are queued, and then ends."""
        self.is_open = False
        _release(self._event_signal)
        self.skip_linger()

    def skip_linger(self) -> None:
        if self._skip_linger_signal.locked():
            _release(self._skip_linger_signal)

    def has_events(self, topic: str | None) -> bool:
        """Whether the node may lack events of a topic. None means any topic, and "" any that is not waiting."""
        if self.has_ended:
            return False
        if topic == "":
            return self._unfinished is self._topics
        return topic is None or topic in self._unfinished

    def call_when_sent(self, topic: str | None, wake: Callable[[], object]) -> None:
        """Close the burst, and call ``wake`` once ``has_events(topic)`` is false: from any thread, and maybe twice."""
        self.close()
        self._waiters.append(_Waiter(topic, wake))
        if not self.has_events(topic):
            wake()

    def join(self) -> None:
        if self._thread is not None:
            self._thread.join()

    # -- the thread's side ---------------------------------------------------------------------------------------------

    def run(self, sender: RequestSender) -> None:
        """Send the events until the burst has closed, and the node has them all."""
        batches = BatchSender(sender, self._errors)
        try:
            while self.is_open:
                self._send_queued(batches, OPEN_POLL_S)
                if batches.is_crowded or batches.held_bytes >= self._max_bytes:
                    self.close()
                self._wait_for_events(may_block=not batches.waiting)
            self._send_queued(batches, 0.0)
            self._unfinished = batches.waiting
            while batches.waiting:
                self._wake_waiters()
                run_blocking(batches.send([], CLOSED_POLL_S))
        finally:
            self.is_open = False
            self.has_ended = True
            self._wake_waiters()

    def _wait_for_events(self, *, may_block: bool) -> None:
        """Linger, and wait until an event is queued. Close the burst if none comes."""
        if may_block:
            linger_s = self._linger_until - time.monotonic()
            if linger_s > 0 and self.is_open:
                self._skip_linger_signal.acquire(timeout=linger_s)
            while self.is_open and not self._events:
                if not self._event_signal.acquire(timeout=BURST_IDLE_S):
                    self.is_open = False
        elif not self._events and time.monotonic() >= self._last_batch_at + BURST_IDLE_S:
            self.is_open = False
        # A daemon thread that keeps publishing must not keep the program alive.
        if not threading.main_thread().is_alive():
            self.is_open = False

    def _send_queued(self, batches: BatchSender, poll_s: float) -> None:
        self._queued_bytes = 0
        events = []
        with suppress(IndexError):  # An event was withdrawn.
            for _ in range(len(self._events)):
                events.append(self._events.popleft())
        # A publisher that awaits an answer to each event has only one at a time, and lingering would slow it down.
        self._linger_until = time.monotonic() + LINGER_S if len(events) > 1 else 0.0
        run_blocking(batches.send(events, poll_s))
        if events:
            self._last_batch_at = time.monotonic()

    def _wake_waiters(self) -> None:
        for _ in range(len(self._waiters)):
            waiter = self._waiters.popleft()
            if self.has_events(waiter.topic):
                self._waiters.append(waiter)
            else:
                waiter.wake()
