"""The clocks by which the leader and the holder time a lease. They are not part of the replicated state.

A *lease* is a time limit in the Raft store, such as that of a lock, which its holder keeps renewing. The holder must
stop relying on the lease before the leader ends it. So the holder (``HeldLease``) starts counting earlier than the
leader (``LeaseTimers``), and the leader adds a margin for clock drift.
"""

from __future__ import annotations

from collections.abc import Mapping
from heapq import heapify, heappop, heappush
from typing import Final

# The rate of a monotonic clock may be wrong by this fraction. NTP slews it by at most 0.0005.
MAX_CLOCK_DRIFT: Final = 0.01
# The leader stretches each ttl by this factor, which covers a fast clock here and a slow one at the holder.
GRACE: Final = (1 + MAX_CLOCK_DRIFT) / (1 - MAX_CLOCK_DRIFT)
# The leader ends leases with the log entry ``ExpireLeases``. It proposes that again if it is not applied in this time.
AGAIN_S: Final = 1.0
# One ``ExpireLeases`` names at most this many leases.
DUE_AT_ONCE: Final = 256
# A holder renews this often within a lease's ttl, so that two renewals may be lost.
RENEWALS: Final = 3


class LeaseTimers:
    """The leader's clock for leases: it decides which leases to end through the log. Times are in seconds.

    A new leader knows the leases but not their last renewals, so each gets its full ttl again. The leases of expiring
    keys are never renewed, so ``KeyExpiry`` records their ages, and shortens them with ``end_by``.

    A lease may last longer than its ttl, but must never end earlier. The holder counts the ttl from before it
    sent its request (Gray, Cheriton, "Leases", 1989).

    The driver has to follow three rules:

    1. Create this object when an entry of this leader's own term has been applied, not before: an ``ExpireLeases`` of
       the last leader may still be in the log, and would end leases that are renewed here.
    2. Answer a renewal only after a majority of the voters has confirmed, since the call of ``renew``, that this node
       is the leader (``ReadsReady``): a leader that was replaced without knowing it would renew leases that its
       successor ends.
    3. Discard the object when this node is no longer the leader.
    """

    def __init__(self, now: float, ttls_ms: Mapping[int, int]) -> None:
        """``ttls_ms`` is ``KeyValueStore.leases``. Each lease gets its full ttl from now on."""
        self._ttl_s = {lease: ttl_ms / 1000 for lease, ttl_ms in ttls_ms.items()}
        self._due_at = {lease: now + ttl_s * GRACE for lease, ttl_s in self._ttl_s.items()}
        # The leader has proposed to end these leases, so they can no longer be renewed.
        self._ending: dict[int, None] = {}
        # Each entry is (when to check the lease, its id).
        self._heap: list[tuple[float, int]]
        self._rebuild_heap()

    def granted(self, now: float, lease: int, ttl_ms: int) -> None:
        """Start the clock of a lease whose ``GrantLease`` was applied."""
        self._ttl_s[lease] = ttl_ms / 1000
        self._due_at[lease] = now + self._ttl_s[lease] * GRACE
        heappush(self._heap, (self._due_at[lease], lease))

    def ended(self, leases: tuple[int, ...]) -> None:
        """Remove leases whose ``RevokeLease`` or ``ExpireLeases`` was applied."""
        for lease in leases:
            self._ttl_s.pop(lease, None)
            self._due_at.pop(lease, None)
            self._ending.pop(lease, None)
        if len(self._heap) > 2 * len(self._due_at):  # Most entries are those of ended leases.
            self._rebuild_heap()

    def _rebuild_heap(self) -> None:
        self._heap = [(due_at, lease) for lease, due_at in self._due_at.items()]
        heapify(self._heap)

    def end_by(self, lease: int, due_at: float) -> None:
        """Let a lease that nobody renews end earlier."""
        if lease not in self._ending and due_at < self._due_at.get(lease, due_at):
            self._due_at[lease] = due_at
            heappush(self._heap, (due_at, lease))

    def renew(self, now: float, lease: int) -> bool:
        """Renew a lease for its holder. Returns False if it has ended, or its end is proposed already."""
        if lease not in self._due_at or lease in self._ending:
            return False
        # The heap keeps the old time. ``due`` corrects it when that time is reached.
        self._due_at[lease] = now + self._ttl_s[lease] * GRACE
        return True

    def due(self, now: float) -> tuple[int, ...]:
        """The leases for which to propose an ``ExpireLeases``. They cannot be renewed from now on."""
        due: list[int] = []
        while self._heap and len(due) < DUE_AT_ONCE:
            check_at, lease = self._heap[0]
            if check_at > now:
                break
            heappop(self._heap)
            due_at = self._due_at.get(lease)
            if due_at is None:
                continue
            if due_at <= now:
                due.append(lease)
                self._ending[lease] = None
                due_at = self._due_at[lease] = now + AGAIN_S
            heappush(self._heap, (due_at, lease))
        return tuple(due)

    def next_deadline(self) -> float | None:
        """The earliest time at which ``due`` may return leases."""
        if not self._heap:
            return None
        check_at, _ = self._heap[0]
        return check_at


class HeldLease:
    """The holder's clock for a lease: how long the holder may rely on it. Times are in seconds.

    The holder counts from before it sent the request, the leader from the later moment at which it granted it.

    The *ttl* is fixed when the lease is granted. The holder may choose to trust each renewal for a shorter time, the
    *validity*, which it can adapt to how long renewals take.
    """

    __slots__ = ("_asked_at", "_promised_until", "is_queued", "lease_id", "ttl_s", "validity_s")

    def __init__(self, lease_id: int, ttl_s: float, asked_at: float) -> None:
        """``asked_at`` is when the ``GrantLease`` was first sent."""
        self.lease_id = lease_id
        self.ttl_s = self.validity_s = ttl_s
        self.is_queued = False  # The lease only keeps a place in the queue for a lock, so nothing relies on it yet.
        self._asked_at = asked_at
        # Running work may rely on the lease until this time, even if the validity has been shortened since.
        self._promised_until = 0.0

    def set_validity(self, for_s: float, *, is_in_use: bool = False) -> None:
        """Rely on the lease for only ``for_s`` after each renewal, and renew it correspondingly more often.

        If the lease ``is_in_use``, a shorter time applies from the next renewal on.
        """
        self._promised_until = self.valid_until if is_in_use else 0.0
        self.validity_s = min(for_s, self.ttl_s)

    def renewed(self, asked_at: float) -> None:
        """Record a granted renewal, whose request was sent at ``asked_at``. Answers may arrive in any order."""
        self._asked_at = max(self._asked_at, asked_at)

    def is_held(self, now: float) -> bool:
        """Whether it is certain that the lease has not ended."""
        return now < self.ends_at

    @property
    def ends_at(self) -> float:
        """The time from which the lease may have ended: work that needs it must be finished before."""
        return self._asked_at + self.ttl_s

    @property
    def valid_until(self) -> float:
        """As ``ends_at``, but with the shorter time set by ``set_validity``."""
        return max(self._asked_at + self.validity_s, self._promised_until)

    @property
    def renew_at(self) -> float:
        return self._asked_at + self.validity_s / RENEWALS
