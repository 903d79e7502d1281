"""The order in which a process retries its conflicting transactions."""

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


class RetryQueue:
    """Runs the retries of conflicting transactions one after the other.

    Of the transactions that update one key at the same time, only one can commit. If all others retried at once, n
    transactions would need about n * n / 2 attempts. So a retry first waits for the earlier retries that write a key
    which it reads.

    The order only saves work, because the store still checks each commit. It is abandoned if a retry takes long, since
    its function may be waiting for a queued transaction. It is also abandoned if the store is unavailable, so that the
    transactions do not time out one by one.
    """

    def __init__(self, new_signal: Callable[[], Signal]) -> None:
        self._new_signal = new_signal
        self._reset()

    def _reset(self) -> None:
        self._mutex = threading.Lock()
        # Each key maps to the most recently queued retry that writes it.
        self._last_writers: dict[str, _QueuedRetry] = {}
        self._pid = os.getpid()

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
