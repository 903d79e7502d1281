"""When a process retries its optimistic writes: transactions, and other writes that depend on a read."""

from __future__ import annotations

import os
import threading
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from typing import Final, NamedTuple, Protocol, TypeVar

from zmesh.base.lazy import load
from zmesh.errors import MinorityPartition

T = TypeVar("T")

# A retry waits for a running one this long, plus a multiple of the time that its own last attempt took.
MIN_WAIT_S: Final = 1.0
WAIT_FACTOR: Final = 2
# After each further conflict, the backoff may last this many times as long. Its unit is the duration of an attempt.
BACKOFF_GROWTH: Final = 4
# The backoff grows only this often, and up to this time, so that a write soon follows once the contention has ended.
MAX_BACKOFF_STEPS: Final = 4
MAX_BACKOFF_S: Final = 5.0


class Signal(Protocol):
    """An event that tasks or threads wait for."""

    def set(self) -> None: ...

    async def wait(self, timeout_s: float | None) -> bool:
        """Return whether the signal was set in time."""


class TaskSignal:
    """The ``Signal`` of nodes and async clients."""

    def __init__(self) -> None:
        # Blocking clients import this module, and start faster without asyncio.
        self._event = load("asyncio").Event()

    def set(self) -> None:
        self._event.set()

    async def wait(self, timeout_s: float | None) -> bool:
        with suppress(TimeoutError):
            async with load("asyncio").timeout(timeout_s):
                await self._event.wait()
        return bool(self._event.is_set())


class ThreadSignal:
    """The ``Signal`` of blocking clients, whose coroutines block instead of suspending."""

    def __init__(self) -> None:
        self._event = threading.Event()

    def set(self) -> None:
        self._event.set()

    async def wait(self, timeout_s: float | None) -> bool:
        return self._event.wait(timeout_s)


class Conflict(NamedTuple):
    """An attempt that could not commit, because a key that it had read has changed."""

    reads: Collection[str]
    writes: Collection[str]
    duration_s: float


class _QueuedRetry:
    def __init__(self, new_signal: Callable[[], Signal]) -> None:
        self.started = new_signal()
        self.finished = new_signal()
        # If this is set, all retries behind this one start at once.
        self.releases_all = False


def _system_jitter() -> float:
    # A generator with a state would give the forked children of one process the same numbers.
    return int.from_bytes(os.urandom(2)) / 2**16


class RetryQueue:
    """Keeps the retries of conflicting transactions apart.

    Of the transactions that update one key at the same time, only one can commit. If all others retried at once, n
    transactions would need about n * n / 2 attempts. So a retry first waits for the earlier retries that write a key
    which it reads (``run``). Other processes have their own queues. If a retry conflicts again, it therefore first
    waits for a random time (``back_off``).

    The order only saves work, because the store still checks each commit. It is abandoned if a retry takes long, since
    its function may be waiting for a queued transaction. It is also abandoned if the store is unavailable, so that the
    transactions do not time out one by one.
    """

    def __init__(self, new_signal: Callable[[], Signal], jitter: Callable[[], float] = _system_jitter) -> None:
        """``jitter`` returns a random number between 0 and 1."""
        self._new_signal = new_signal
        self._jitter = jitter
        self._reset()

    def _reset(self) -> None:
        self._mutex = threading.Lock()
        # Each key maps to the most recently queued retry that writes it.
        self._last_writers: dict[str, _QueuedRetry] = {}
        self._pid = os.getpid()

    async def back_off(self, conflicts: int, duration_s: float, limit_s: float = MAX_BACKOFF_S) -> None:
        """Wait before the retry that follows this many conflicts in a row. The last attempt took ``duration_s``.

        The first retry does not wait, because most conflicts are between two writers, and the other one has finished.
        """
        if conflicts > 1:
            longest_s = duration_s * BACKOFF_GROWTH ** min(conflicts - 1, MAX_BACKOFF_STEPS)
            # Nobody sets this signal. It lets a task sleep as well as a thread.
            await self._new_signal().wait(self._jitter() * min(longest_s, limit_s, MAX_BACKOFF_S))

    async def run(self, conflict: Conflict, attempt: Callable[[], Awaitable[T]]) -> T:
        """Call ``attempt`` when it is the turn of the transaction that had this conflict."""
        # A forked child does not have the threads of the retries that it has inherited.
        if self._pid != os.getpid():
            self._reset()
        retry = _QueuedRetry(self._new_signal)
        try:
            with self._mutex:
                earlier = [self._last_writers[key] for key in conflict.reads if key in self._last_writers]
                self._last_writers.update(dict.fromkeys(conflict.writes, retry))
            have_earlier_ended = await _wait_for_all(earlier, MIN_WAIT_S + WAIT_FACTOR * conflict.duration_s)
            # If the order is abandoned, wake the retries behind this one now, instead of after its attempt.
            if not have_earlier_ended:
                retry.releases_all = True
                retry.finished.set()
            retry.started.set()
            return await attempt()
        except MinorityPartition:  # The store is unavailable.
            retry.releases_all = True
            raise
        finally:
            retry.started.set()
            retry.finished.set()
            with self._mutex:
                for key in conflict.writes:
                    if self._last_writers.get(key) is retry:
                        del self._last_writers[key]


async def _wait_for_all(retries: list[_QueuedRetry], timeout_s: float) -> bool:
    """Wait for these retries to finish. Returns False if the order is abandoned."""
    for retry in retries:
        await retry.started.wait(None)
        has_finished = await retry.finished.wait(timeout_s)
        if not has_finished or retry.releases_all:
            return False
    return True
