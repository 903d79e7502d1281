"""``KeyExpiry``: the leader's clock for the leases of keys with a ttl, which nobody renews.

A key with a ttl is attached to a *lease*, and is deleted when the Raft leader ends that lease. A new leader normally
gives each lease its full ttl again, so frequent elections could keep a key alive forever. To prevent that, the leader
periodically writes the ages of the leases to the store. That write is called a *checkpoint*.
"""

from __future__ import annotations

from bisect import bisect_left
from operator import attrgetter
from typing import Final, NamedTuple

from zmesh.state.protocol.kv_codec import decode_lease_ages, encode_lease_ages
from zmesh.state.protocol.kv_store import Delete, Get, KeyValueStore, Put, ReadResult, Txn
from zmesh.state.protocol.lease_clocks import GRACE, LeaseTimers

# A checkpoint stores the ages of the leases under this key.
AGES_KEY: Final = "~lease ages"
# The interval between checkpoints is this fraction of the shortest ttl, within the two limits below.
CHECKPOINT_SHARE: Final = 0.05
MIN_CHECKPOINT_S: Final = 1.0
MAX_CHECKPOINT_S: Final = 300.0
# A checkpoint may understate a lease's age by this fraction. Leases of similar age can then share a mark, which keeps
# the checkpoint small even after years.
PRECISION: Final = 0.1


class _Mark(NamedTuple):
    """All leases up to this one had begun by this time."""

    lease: int
    begun_by: float


class KeyExpiry:
    """Lets keys expire on time although leaders change, and ends each lease once its key is replaced.

    The leader records now and then how old the leases are, as etcd does, and its successor continues from there. Only
    time that a leader has measured counts, so no key expires early, whatever the wall clocks say. Leases are numbered
    in order, so a few *marks* describe all of them: each has a lease, and a time by which that lease had begun.
    """

    def __init__(self, now: float, store: KeyValueStore, timers: LeaseTimers) -> None:
        """Shorten the new leader's fresh ``timers`` by the ages in the last checkpoint."""
        self._store = store
        self._timers = timers
        self._marks = [_Mark(lease, now - age_s) for lease, age_s in decode_lease_ages(self._recorded())]
        self._marks.append(_Mark(store.last_lease, now))
        for lease in store.key_leases:
            position = bisect_left(self._marks, lease, key=attrgetter("lease"))
            begun = self._marks[position].begun_by
            # ``GRACE`` is a factor slightly above 1, which allows for clock drift.
            timers.end_by(lease, begun + store.ttl_ms_of(lease) / 1000 * GRACE)
        self._checkpoint_at = now + self._interval_s()

    def _recorded(self) -> bytes:
        """Return the last checkpoint, or empty bytes if there is none."""
        (found,) = self._store.read((Get(AGES_KEY),)).answers
        if isinstance(found, ReadResult) and found.items:
            return found.items[0].value
        return b""

    def granted(self, now: float, ttl_ms: int) -> None:
        """Bring the next checkpoint forward if a new lease's ttl requires that."""
        self._checkpoint_at = min(self._checkpoint_at, now + _interval_for(ttl_ms))

    def handle_timeout(self, now: float) -> Txn | None:
        """End unused leases, and return a checkpoint to propose if one is due. Call it before ``LeaseTimers.due``."""
        # A lease is unused once all its keys have been replaced or deleted.
        for lease in self._store.unused_leases:
            self._timers.end_by(lease, now)
        if now < self._checkpoint_at or not (self._store.key_leases or self._recorded()):
            return None
        self._checkpoint_at = now + self._interval_s()
        if not self._store.key_leases:
            return Txn((), (Delete(AGES_KEY),))
        if self._store.last_lease > self._marks[-1].lease:
            self._marks.append(_Mark(self._store.last_lease, now))
        self._thin_out(now)
        ages = [(lease, int(now - begun)) for lease, begun in self._marks]
        return Txn((), (Put(AGES_KEY, encode_lease_ages(ages)),))

    def _interval_s(self) -> float:
        return _interval_for(min(map(self._store.ttl_ms_of, self._store.key_leases), default=0))

    def _thin_out(self, now: float) -> None:
        """Drop the marks that repeat a lease, or whose neighbours are about equally old.

        The leases of a dropped mark fall under the next mark, so they may expire slightly later, but never earlier.
        """
        oldest, *others = self._marks
        times = [mark.begun_by for mark in others] + [now]
        kept = [oldest]
        # Pair each mark with the time of the following one, and the last mark with ``now``.
        for mark, next_time in zip(others, times[1:], strict=True):
            previous = kept[-1]
            # Without this mark, its leases would count as begun at ``next_time``.
            max_error_s = next_time - previous.begun_by
            if mark.lease > previous.lease and max_error_s >= PRECISION * (now - next_time):
                kept.append(mark)
        self._marks = kept


def _interval_for(ttl_ms: int) -> float:
    return min(max(CHECKPOINT_SHARE * ttl_ms / 1000, MIN_CHECKPOINT_S), MAX_CHECKPOINT_S)
