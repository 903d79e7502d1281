"""``RateLimiter``: one worker's part in a mesh-wide limit on how often a function's jobs start."""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Container
from math import ceil
from typing import Final, NoReturn

import msgspec
from msgspec import Struct

from zmesh.coordinator.retry import retry_until_available
from zmesh.functions.jobs.records import unchanged
from zmesh.functions.jobs.retry import STORE_TIMEOUT_S
from zmesh.functions.jobs.settings import StartRate
from zmesh.functions.jobs.store import JobStore
from zmesh.state.protocol.kv_store import MAX_CLOCK_DRIFT, KeyValue, Put, Txn

WATCH_LAG_S: Final = 0.02  # after a claim, its permit is not tried again before the watch has had this long
MAX_STARTUP_COOLDOWN_S: Final = 60.0  # beyond this, a new worker trusts the wall clock


class RatePermit(Struct, array_like=True, frozen=True):
    """The stored value of a permit."""

    worker: str = ""  # has claimed a job with it, and may not have started that job yet
    written_ms: int = 0


class RateLimiter:
    """Lets a worker claim a job only with a permit that has cooled down.

    The limit is divided among one permit for each start per second. A permit is a key, which the claim's transaction
    takes, and which the worker returns once the job has started. Every worker measures the cooldown on its monotonic
    clock, from when it sees the permit returned or its holder gone. Neither a wrong wall clock nor a delayed message
    can therefore shorten a cooldown.

    The worker passes on what its watch delivers.
    """

    def __init__(
        self, worker: str, store: JobStore, limit: StartRate, workers: Container[str], wakeup: asyncio.Event
    ) -> None:
        """``workers`` has the registered workers. ``wakeup`` is set when a permit becomes free."""
        self._worker = worker
        self._store = store
        self._workers = workers
        self._wakeup = wakeup
        self._loop = asyncio.get_running_loop()
        self._cooldowns_s = {f"{store.keys.permit}{number}": each for number, each in enumerate(cooldowns_s(limit))}
        # All by the key of a permit.
        self._revisions = dict.fromkeys(self._cooldowns_s, 0)
        self._free = dict.fromkeys(self._cooldowns_s)
        self._holders: dict[str, str] = {}
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._claims: dict[str, str] = {}  # the permit of each job that this worker is starting, by the job's id
        self._must_return = asyncio.Event()

    @property
    def has_permit(self) -> bool:
        return bool(self._free)

    def acquire(self, job_id: str) -> Txn:
        """What a claim adds to its transaction. It needs ``has_permit``, and ``release`` must follow."""
        key = list(self._free)[zlib.crc32(job_id.encode()) % len(self._free)]  # workers rarely choose the same
        del self._free[key]
        self._claims[job_id] = key
        return self._assignment(key, self._worker)

    def release(self, job_id: str) -> None:
        """The job has started, or its claim has failed. Further calls do nothing."""
        key = self._claims.pop(job_id, None)
        if key in self._holders:
            self._must_return.set()
        elif key is not None and key not in self._timers:
            self._cool_down(key, WATCH_LAG_S)

    def update(self, entry: KeyValue, *, is_initial: bool) -> None:
        """``is_initial`` means that the permit was written before this worker began to watch."""
        key = entry.key
        if key not in self._revisions or entry.mod_revision <= self._revisions[key]:
            return
        self._revisions[key] = entry.mod_revision if entry.version else 0
        self._free.pop(key, None)
        self._holders.pop(key, None)
        if key in self._timers:
            self._timers.pop(key).cancel()
        try:
            permit = msgspec.msgpack.decode(entry.value, type=RatePermit)
        except (msgspec.MsgspecError, ValueError):
            permit = RatePermit()
        if permit.worker in self._workers:
            self._holders[key] = permit.worker
            self._must_return.set()
            return
        cooldown_s = self._cooldowns_s[key]
        if is_initial:  # or a worker that restarts daily would never start a job at one per day
            age_s = (self._store.runtime.wall_ms() - permit.written_ms) / 1000
            cooldown_s = min(cooldown_s, max(cooldown_s - age_s, MAX_STARTUP_COOLDOWN_S))
        self._cool_down(key, cooldown_s)

    def note_departure(self, worker: str) -> None:
        for key in [key for key, holder in self._holders.items() if holder == worker]:
            del self._holders[key]
            self._cool_down(key, self._cooldowns_s[key])

    async def run(self) -> NoReturn:
        """Return this worker's permits. Raises ``Refused``, and ``PeerLost`` when the node leaves."""
        returned: dict[str, int] = {}  # the revision that each permit had then
        transact = self._store.strong.transact
        try:
            while True:
                await self._must_return.wait()
                self._must_return.clear()
                writes = []
                for key, holder in self._holders.items():
                    is_idle = holder == self._worker and key not in self._claims.values()
                    if is_idle and returned.get(key) != self._revisions[key]:
                        returned[key] = self._revisions[key]
                        writes.append(retry_until_available(transact, self._assignment(key, ""), STORE_TIMEOUT_S))
                for outcome in await asyncio.gather(*writes, return_exceptions=True):
                    if isinstance(outcome, BaseException):
                        raise outcome
        finally:
            for timer in self._timers.values():
                timer.cancel()

    def _assignment(self, key: str, worker: str) -> Txn:
        value = msgspec.msgpack.encode(RatePermit(worker, self._store.runtime.wall_ms()))
        return Txn((unchanged(key, self._revisions[key]),), (Put(key, value),))

    def _cool_down(self, key: str, delay_s: float) -> None:
        self._free.pop(key, None)
        self._timers[key] = self._loop.call_later(delay_s * (1 + MAX_CLOCK_DRIFT), self._make_free, key)

    def _make_free(self, key: str) -> None:
        del self._timers[key]
        self._free[key] = None
        self._wakeup.set()


def cooldowns_s(limit: StartRate) -> list[float]:
    """One for each permit. They are at least a second, so that the store's latency hardly lowers the rate."""
    permits = ceil(limit.starts / limit.period_s)
    share, remainder = divmod(limit.starts, permits)
    return [limit.period_s / (share + 1 if number < remainder else share) for number in range(permits)]
