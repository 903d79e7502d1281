"""``Burst``: queues a client's events while they follow each other quickly, and sends them from a thread.

A burst has the events of all topics. Its thread sends them in batches until the publisher pauses. Between two batches,
the thread *lingers*: it waits briefly for more events. The thread is needed even with asyncio, because the program may
block its event loop right after a burst.

A burst is *open* while it accepts events. A closed one lives on for as long as a slow subscriber makes one of its
topics wait, and the other topics begin a new burst meanwhile. ``Bursts`` lists them all.
"""

from __future__ import annotations

import contextvars
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Container, Iterator
from contextlib import suppress
from functools import partial
from itertools import count, repeat
from math import inf
from typing import Final
from weakref import WeakSet

from msgspec import Struct

from zmesh.base.process.interruptions import call_uninterrupted
from zmesh.base.process.locks import call_locked
from zmesh.base.system import register_at_fork
from zmesh.client.sender import RequestSender, run_blocking
from zmesh.client.topics.batch_sender import BatchSender, size_of
from zmesh.messaging.validation import EventId
from zmesh.topics.backend import BurstEvent

# A burst begins when the node has accepted so many events, each within ``BURST_GAP_S`` of the one before.
BURST_EVENTS: Final = 8
BURST_GAP_S: Final = 0.001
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
# A client runs at most this many threads for bursts. Beyond that, it sends its events one by one.
MAX_BURSTS: Final = 16
# A burst remembers its topics, so it closes when it has this many. A client remembers as many allowed topics.
MAX_TOPICS: Final = 16_384
# In place of a topic, this stands for all events except those that wait for a slow subscriber. No topic has this name.
NOT_WAITING: Final = ""


def release(lock: threading.Lock) -> None:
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

    def __init__(self, errors: dict[str, Exception], max_bytes: int) -> None:
        """The error of a topic goes to ``errors``, and the other topics continue."""
        self.is_open = True
        self.has_ended = False
        self._errors = errors
        self._max_bytes = max_bytes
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
            release(self._event_signal)
        if self._queued_bytes >= LINGER_BYTES and self._skip_linger_signal.locked():
            release(self._skip_linger_signal)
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
        release(self._event_signal)
        self.skip_linger()

    def skip_linger(self) -> None:
        if self._skip_linger_signal.locked():
            release(self._skip_linger_signal)

    def has_events(self, topic: str | None) -> bool:
        """Whether the node may lack events of a topic, or of any topic if that is None."""
        if self.has_ended:
            return False
        if topic == NOT_WAITING:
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


class Bursts:
    """The bursts of one client, and what decides whether an event may begin or join one.

    This object has no reference to the client, so that the client ends as soon as the program drops it.
    """

    def __init__(self) -> None:
        # The oldest burst comes first, and only the last can be open. Iterate over a copy, as other threads change it.
        self.running: list[Burst] = []
        # These errors have yet to be raised, each by its own topic.
        self.errors: dict[str, Exception] = {}
        # The node's policy has allowed these topics. This is None if the node has no policy.
        self.allowed_topics: set[str] | None = None
        self.event_ids = _new_event_ids()
        # So many events in a row have each begun within ``BURST_GAP_S`` after the node accepted the one before.
        self._streak = 0
        self._accepted_at = -inf
        self._lock = threading.RLock()
        _all_bursts.add(self)

    def record_accepted(self, topic: str, began: float, *, has_policy: bool) -> bool:
        """Count an event that was sent alone and has just been accepted. Return whether a burst should begin."""
        allowed = self.allowed_topics
        if not has_policy:
            self.allowed_topics = None
        elif allowed is None or len(allowed) >= MAX_TOPICS:
            self.allowed_topics = {topic}
        else:
            allowed.add(topic)

        self._streak = self._streak + 1 if began - self._accepted_at < BURST_GAP_S else 1
        self._accepted_at = time.monotonic()
        if self._streak < BURST_EVENTS:
            return False
        self._streak = 0
        return _exit_waits_for_threads()

    def start(self, sender: RequestSender, max_message_bytes: int) -> None:
        """Start a burst, unless one is open or too many are running."""
        burst = Burst(self.errors, min(MAX_BATCH_BYTES, max_message_bytes // MESSAGE_LIMIT_DIVISOR))
        call_locked(self._lock, self._start, burst, sender)

    def _start(self, burst: Burst, sender: RequestSender) -> None:
        if len(self.running) < MAX_BURSTS and not self._has_open_burst:
            call_uninterrupted(partial(self._add, burst, sender))

    def _add(self, burst: Burst, sender: RequestSender) -> None:
        with suppress(RuntimeError):  # Without a thread, the client keeps sending single events.
            burst.start(sender)
            # A signal handler may have published meanwhile, and started a burst.
            if self._has_open_burst:
                burst.close()
            else:
                self.running.append(burst)

    @property
    def _has_open_burst(self) -> bool:
        return any(burst.is_open for burst in self.running.copy())

    def remove(self, burst: Burst) -> None:
        """Forget a burst that has ended. Its thread is about to exit, and has done so when this returns."""
        burst.join()
        with suppress(ValueError):  # Another thread has removed it.
            self.running.remove(burst)

    def skip_linger(self) -> None:
        """Send the waiting events now, because the program may be about to wait for an answer to them."""
        for burst in self.running.copy():
            burst.skip_linger()

    def disown(self) -> None:
        """Leave the waiting events to the parent process, after a fork."""
        self.running = []
        self.errors = {}
        self._lock = threading.RLock()
        self.event_ids = _new_event_ids()


def _new_event_ids() -> Iterator[EventId]:
    """The ids of a client's durable events. Unlike a generator, this iterator can be shared by threads."""
    random_prefix = int.from_bytes(os.urandom(6))
    return map(EventId, repeat(random_prefix), count(1))


def _exit_waits_for_threads() -> bool:
    """Whether this process would wait for a new thread before it exits, so that a burst loses no events.

    It would not while ``atexit`` functions run, nor in a worker of a ``multiprocessing.Pool``, which is simply killed.
    """
    processes = sys.modules.get("multiprocessing.process")
    return threading.main_thread().is_alive() and not (processes is not None and processes.current_process().daemon)


_all_bursts: Final[WeakSet[Bursts]] = WeakSet()


def _reset_after_fork() -> None:
    for bursts in _all_bursts:
        bursts.disown()


register_at_fork(after_in_child=_reset_after_fork)
