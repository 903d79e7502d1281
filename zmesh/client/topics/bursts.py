"""``Bursts``: decides when a client begins a burst (``burst.py``), and lists those that are running."""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from itertools import count, repeat
from math import inf
from typing import TYPE_CHECKING, Final
from weakref import WeakSet

from zmesh.base.lazy import load
from zmesh.base.process.interruptions import call_uninterrupted
from zmesh.base.process.locks import call_locked
from zmesh.base.system import register_at_fork
from zmesh.client.sender import RequestSender
from zmesh.messaging.validation import EventId

if TYPE_CHECKING:
    from zmesh.client.topics.burst import Burst

# A burst begins when the node has accepted so many events, each within ``BURST_GAP_S`` of the one before.
BURST_EVENTS: Final = 8
BURST_GAP_S: Final = 0.001
# A client runs at most this many threads for bursts. Beyond that, it sends its events one by one.
MAX_BURSTS: Final = 16
# A client remembers this many topics that the policy has allowed.
MAX_ALLOWED_TOPICS: Final = 16_384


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
        elif allowed is None or len(allowed) >= MAX_ALLOWED_TOPICS:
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
        # The import is deferred, because most scripts publish only a few events.
        burst = load("zmesh.client.topics.burst").Burst(self.errors, max_message_bytes)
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
