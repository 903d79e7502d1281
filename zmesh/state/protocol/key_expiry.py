"""``KeyExpiry``: the leader's clock for the leases of keys with a ttl, which nobody renews."""

from __future__ import annotations

from bisect import bisect_left
from typing import Final

from zmesh.state.protocol.kv_codec import decode_lease_ages, encode_lease_ages
from zmesh.state.protocol.kv_store import GRACE, Delete, Get, KeyValueStore, LeaseTimers, Put, ReadResult, Txn

AGES_KEY: Final = "~lease ages"
CHECKPOINT_SHARE: Final = 0.05  # of the shortest ttl: the interval between checkpoints, within the following limits
MIN_CHECKPOINT_S: Final = 1.0
MAX_CHECKPOINT_S: Final = 300.0
# A lease can seem this much younger than it is. That keeps the marks of years below ``MAX_INLINE_BYTES``.
PRECISION: Final = 0.1


class KeyExpiry:
    """Lets keys expire on time although leaders change, and ends each lease once its key is replaced.

    The leader records now and then how old the leases are, as etcd does, and its successor continues from there. Only
    time that a leader has measured counts, so no key expires early, whatever the wall clocks say. Leases are numbered
    in order, so a few *marks* describe all of them: each has a lease, and a time by which that lease had begun.
    """

    def __init__(self, now: float, store: KeyValueStore, timers: LeaseTimers) -> None:
        """Create this together with ``timers``."""
        self._store = store
        self._timers = timers
        self._marks = [(lease, now - age_s) for lease, age_s in decode_lease_ages(self._recorded())]
        self._marks.append((store.last_lease, now))
        for lease in store.key_leases:
            _, begun = self._marks[bisect_left(self._marks, (lease,))]
            timers.end_by(lease, begun + store.ttl_ms_of(lease) / 1000 * GRACE)
        self._checkpoint_at = now + self._interval_s()

    def _recorded(self) -> bytes:
        (found,) = self._store.read((Get(AGES_KEY),)).answers
        return found.items[0].value if isinstance(found, ReadResult) and found.items else b""

    def granted(self, now: float, ttl_ms: int) -> None:
        self._checkpoint_at = min(self._checkpoint_at, now + _interval_for(ttl_ms))

    def handle_timeout(self, now: float) -> Txn | None:
        """Call this before ``LeaseTimers.due``. Returns a checkpoint to propose, if one is due."""
        for lease in self._store.unused_leases:
            self._timers.end_by(lease, now)
        if now < self._checkpoint_at or not (self._store.key_leases or self._recorded()):
            return None
        self._checkpoint_at = now + self._interval_s()
        if not self._store.key_leases:
            return Txn((), (Delete(AGES_KEY),))
        if self._store.last_lease > self._marks[-1][0]:
            self._marks.append((self._store.last_lease, now))
        self._thin_out(now)
        ages = [(lease, int(now - begun)) for lease, begun in self._marks]
        return Txn((), (Put(AGES_KEY, encode_lease_ages(ages)),))

    def _interval_s(self) -> float:
        return _interval_for(min(map(self._store.ttl_ms_of, self._store.key_leases), default=0))

    def _thin_out(self, now: float) -> None:
        """Drop the marks that repeat a lease, or whose neighbours are about equally old. Their leases seem younger."""
        kept = self._marks[:1]
        for at, mark in enumerate(self._marks[1:], 2):
            following = self._marks[at][1] if at < len(self._marks) else now
            if mark[0] > kept[-1][0] and following - kept[-1][1] >= PRECISION * (now - following):
                kept.append(mark)
        self._marks = kept


def _interval_for(ttl_ms: int) -> float:
    return min(max(CHECKPOINT_SHARE * ttl_ms / 1000, MIN_CHECKPOINT_S), MAX_CHECKPOINT_S)
