"""``RateLimiter``: enforces a mesh-wide limit on how often a function's jobs start. It runs in the dispatcher."""

from __future__ import annotations

import asyncio
from collections.abc import Container
from math import ceil
from typing import Final

from msgspec import Struct

from zmesh.functions.jobs.records import decode_or_none
from zmesh.functions.jobs.settings import StartRate
from zmesh.functions.jobs.store import JobStore
from zmesh.state.protocol.kv_store import KeyValue
from zmesh.state.protocol.lease_clocks import MAX_CLOCK_DRIFT

# Each job start makes a rate-limit permit unavailable for a cooldown period. A new dispatcher computes the remaining
# cooldown from the permit's timestamp, which could come from a wrong clock. To be safe, it waits at least this long, or
# for the full cooldown if that is shorter.
SAFE_STARTUP_COOLDOWN_S: Final = 60.0


class RatePermit(Struct, array_like=True, frozen=True):
    """The stored value of a rate-limit permit. Starting a job requires one permit."""

    # This is the worker that holds the permit, or "" if no worker does.
    worker: str = ""
    written_ms: int = 0


class RateLimiter:
    """Limits the rate of job starts. Each start uses a permit, which is then unavailable for a cooldown period.

    A limit of N starts per second has N permits. Each permit is a key in the Raft store. A worker takes a permit when
    it claims a job, and returns the permit once the job has started. If the worker disappears, its permits count as
    returned.

    The dispatcher starts the cooldown when it sees a returned permit. It uses its own monotonic clock, so neither a
    wrong wall clock nor a delayed message can shorten the cooldown.
    """

    def __init__(self, store: JobStore, limit: StartRate, workers: Container[str], wakeup: asyncio.Event) -> None:
        """``workers`` contains the names of the registered workers. ``wakeup`` is set when a permit becomes free."""
        self._store = store
        self._workers = workers
        self._wakeup = wakeup
        self._loop = asyncio.get_running_loop()
        # These dictionaries are indexed by the permit's key. Unless a permit is reserved for an offer, it is either in
        # ``_free``, or held by a worker (``_holders``), or cooling down (``_timers``).
        cooldowns = enumerate(cooldowns_s(limit))
        self._cooldowns_s = {f"{store.keys.permit}{number}": cooldown_s for number, cooldown_s in cooldowns}
        self._revisions = dict.fromkeys(self._cooldowns_s, 0)
        self._free = dict.fromkeys(self._cooldowns_s)
        self._holders: dict[str, str] = {}
        self._timers: dict[str, asyncio.TimerHandle] = {}

    @property
    def has_permit(self) -> bool:
        return bool(self._free)

    def reserve(self) -> tuple[int, int]:
        """Reserve a free permit, and return its number and store revision.

        Call this only if ``has_permit`` is true, and call ``release`` when the job's offer ends.
        """
        key = next(iter(self._free))
        del self._free[key]
        return int(key.removeprefix(self._store.keys.permit)), self._revisions[key]

    def release(self, number: int, revision: int) -> None:
        """Free a reserved permit, unless its revision has changed. A new revision means that a worker has used it."""
        key = f"{self._store.keys.permit}{number}"
        if self._revisions[key] == revision:
            self._free[key] = None

    def update(self, entry: KeyValue, *, is_initial: bool) -> None:
        """Update a permit's state from its entry in the store. ``is_initial`` means the entry was read at startup."""
        key = entry.key
        if key not in self._revisions or entry.mod_revision <= self._revisions[key]:
            return
        # Version 0 means that the key was deleted, so the permit has revision 0 again, as if it had never been used.
        self._revisions[key] = entry.mod_revision if entry.version else 0
        self._free.pop(key, None)
        self._holders.pop(key, None)
        if key in self._timers:
            self._timers.pop(key).cancel()
        permit = decode_or_none(entry.value, RatePermit) or RatePermit()
        if permit.worker in self._workers:
            self._holders[key] = permit.worker
            return
        cooldown_s = self._cooldowns_s[key]
        if is_initial:
            # The permit was used before this dispatcher started, so subtract the elapsed time from the cooldown.
            # Otherwise, frequent restarts could keep a long cooldown from ever ending.
            age_s = (self._store.runtime.wall_ms() - permit.written_ms) / 1000
            cooldown_s = min(cooldown_s, max(cooldown_s - age_s, SAFE_STARTUP_COOLDOWN_S))
        self._cool_down(key, cooldown_s)

    def note_departure(self, worker: str) -> None:
        for key in [key for key, holder in self._holders.items() if holder == worker]:
            del self._holders[key]
            self._cool_down(key, self._cooldowns_s[key])

    def close(self) -> None:
        for timer in self._timers.values():
            timer.cancel()

    def _cool_down(self, key: str, delay_s: float) -> None:
        # Wait slightly longer, in case this machine's clock runs fast.
        self._timers[key] = self._loop.call_later(delay_s * (1 + MAX_CLOCK_DRIFT), self._make_free, key)

    def _make_free(self, key: str) -> None:
        del self._timers[key]
        self._free[key] = None
        self._wakeup.set()


def cooldowns_s(limit: StartRate) -> list[float]:
    """Split a rate limit into permits, and return the cooldown of each permit in seconds.

    For example, 120 starts per minute become two permits with a cooldown of one second each. No cooldown is shorter
    than a second, because each use of a permit also waits for a store write. With short cooldowns, that delay would
    lower the rate noticeably.
    """
    permits = ceil(limit.starts / limit.period_s)
    starts_each, remainder = divmod(limit.starts, permits)
    return [limit.period_s / (starts_each + 1 if number < remainder else starts_each) for number in range(permits)]
