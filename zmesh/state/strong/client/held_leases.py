"""Keeps a node's leases alive, in the Raft store or in etcd, and tells their holders when one is lost.

A *lease* is a time limit in the store, on which a lock, an election or a session depends. It expires unless it is
renewed within its ttl.

For example, the lease of a lock is *queued* while it only keeps a place in the lock's queue. Once it has the lock,
``HeldLeases.name`` makes it a *named* lease, whose loss is reported promptly. Independently of that, ``rely_on`` sets
for how long after each renewal the holder trusts it.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from heapq import heappop, heappush
from itertools import pairwise
from math import inf
from typing import Final

import msgspec

from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.process.tasks import Tasks
from zmesh.errors import (
    MinorityPartition,
    NetworkError,
)
from zmesh.state.api.timeouts import TIMEOUT_S
from zmesh.state.protocol.lease_clocks import RENEWALS, HeldLease

logger = logging.getLogger("zmesh.strong")

# Leases are polled at this interval while somebody relies on one. One long timer would notice an expiry too late after
# the machine was suspended, because timers stop during that time.
TICK_S: Final = 0.05
# A renewal has at least this timeout.
MIN_RENEWAL_TIMEOUT_S: Final = 1.0
# While no renewal is answered, this many are sent within a lease's ttl.
OVERLAPPING_RENEWALS: Final = 4
# Up to this many leases are all polled, and are renewed early so that they share a request. Such a request is still
# small enough to bypass congestion.
RENEWED_TOGETHER: Final = 100
NO_RENEWAL: Final = "the Raft store did not respond in time"
# The store's latency is estimated from this many recent renewals.
LATENCY_SAMPLES: Final = 5

# A failed revocation is retried after this delay.
REVOKE_RETRY_S: Final = 0.5

# These take lease ids, or one id, and a timeout in seconds. ``Renew`` returns the ids that were renewed.
Renew = Callable[[list[int], float], Awaitable[Sequence[int]]]
Revoke = Callable[[int, float], Awaitable[None]]
# A write that must precede the revocation of a lease. It takes a timeout in seconds, and may be repeated.
LastWrite = Callable[[float], Awaitable[None]]


class _Holding(msgspec.Struct):
    lease: HeldLease
    on_lost: Callable[[], None]


class HeldLeases:
    """Renews the leases of a node in the background, all with one request.

    ``hold`` adds a lease. It stays until ``stop_renewing`` lets it expire, ``end_soon`` revokes it, or it is lost. A
    lease is lost if no renewal succeeds in time, or if the store refuses to renew it. Its ``lost`` callback is then
    called once.

    One task, ``_renewal_loop``, does the work in *ticks*, which are at least ``TICK_S`` apart. Each tick gives up
    expired leases, sends a renewal if one is due, and decides how long to sleep. For example, a lease of 12 s is
    renewed every 4 s. If a renewal gets no answer, another is sent every 3 s, until the lease has expired.

    A node may have thousands of queued leases, so those can be *deferred*: no tick looks at them until their renewal is
    due. All other leases are *polled* in each tick.
    """

    def __init__(self, clock: Callable[[], float], renew: Renew, revoke: Revoke, incidents: IncidentLog) -> None:
        """Start without leases. ``renew`` and ``revoke`` are the methods of ``StrongStore``."""
        self._clock = clock
        self.renew_all = renew
        self._incidents = incidents
        self._tasks = Tasks(incidents)
        self._revoker = _LeaseRevoker(revoke, self._tasks)

        # Every lease is in ``_held``, by its id. It is also polled, or deferred in a heap of (renewal time, lease id).
        self._held: dict[int, _Holding] = {}
        self._polled: dict[int, HeldLease] = {}
        self._deferred: list[tuple[float, int]] = []
        # Each named lease maps to its ``name`` and its ``why_denied`` callback.
        self._names: dict[int, tuple[str, Callable[[], str]]] = {}

        self._renewing: asyncio.Task[None] | None = None
        # This event wakes the task above when a lease is added or relied on, or a renewal has finished.
        self._has_changed = asyncio.Event()
        # This is the error of the last renewal, or None if that has succeeded.
        self._failure: NetworkError | None = None

        # A renewal that was sent before this time is not measured: it overlaps an outage, or a measured renewal.
        self._measure_from = -inf
        # The recent renewals took this long, oldest first.
        self._durations_s = deque([0.0] * LATENCY_SAMPLES, LATENCY_SAMPLES)
        # From this estimate of their latency, locks choose their ttl, and the coordinator the validity of its leases.
        self.renewal_s = 0.0

    def __len__(self) -> int:
        return len(self._held)

    def __contains__(self, lease_id: int) -> bool:
        return lease_id in self._held

    @property
    def is_closed(self) -> bool:
        return self._revoker.is_closed

    # -- adding and ending leases --------------------------------------------------------------------------------------

    def hold(self, lease: HeldLease, lost: Callable[[], None]) -> None:
        """Start to renew a lease."""
        self._held[lease.lease_id] = _Holding(lease, lost)
        self._polled[lease.lease_id] = lease
        self._has_changed.set()
        if self._renewing is None or self._renewing.done():
            self._renewing = self._tasks.supervise("leases", self._renewal_loop)

    def rely_on(self, lease: HeldLease, trust_s: float) -> None:
        """Record that a lease now holds a lock, which its holder trusts for ``trust_s`` after each renewal."""
        lease.set_validity(trust_s)
        self._start_polling(lease.lease_id)
        self._has_changed.set()

    def name(self, lease_id: int, name: str, why_denied: Callable[[], str] = lambda: "") -> None:
        """Record what a lease holds, such as a lock, so that its loss is reported as an incident.

        ``why_denied`` is called after a loss. It returns an explanation if the policy was the cause, and otherwise "".
        """
        if lease_id in self._held:
            self._names[lease_id] = name, why_denied

    def stop_renewing(self, lease_id: int) -> None:
        """Stop renewing a lease, and do not call ``lost``. The lease expires."""
        self._held.pop(lease_id, None)
        self._polled.pop(lease_id, None)
        self._names.pop(lease_id, None)

    def end_soon(self, lease_id: int, last_write: LastWrite | None = None) -> None:
        """Revoke a lease that is no longer relied on, as soon as the store answers.

        Otherwise others could wait for it long after a partition, since a new leader gives each lease its full time
        again.
        """
        self.stop_renewing(lease_id)
        self._revoker.add(lease_id, last_write)

    def is_ending(self, lease_id: int) -> bool:
        """Whether this node is still trying to revoke a lease."""
        return lease_id in self._revoker.pending

    # -- renewing ------------------------------------------------------------------------------------------------------

    def record_outage(self, seen_at: float) -> None:
        """Keep the renewals that were open at ``seen_at``, when the store had no leader, from counting as slow."""
        self._measure_from = max(self._measure_from, seen_at)

    def record_latency(self, asked_at: float) -> None:
        """Update ``renewal_s`` with a request for a lease, or for its renewal, that was answered just now."""
        if asked_at < self._measure_from:
            return  # Requests that have waited for the same outage count only once.
        self._measure_from = self._clock()
        self._durations_s.append(self._measure_from - asked_at)
        # Only two slow requests in a row count, because a silent outage delays just one. Two quick ones in a row
        # lower the estimate at once, because long leases are seldom renewed.
        # For example, the durations 1, 1, 9, 1, 9 give 1; 1, 1, 1, 9, 9 give 9; and 1, 9, 9, 1, 1 give 1 again.
        sustained_s = max(min(pair) for pair in pairwise(self._durations_s))
        *_, previous_s, latest_s = self._durations_s
        self.renewal_s = min(sustained_s, max(previous_s, latest_s))

    async def _renewal_loop(self) -> None:
        """Renew the leases that are due, and drop those that have expired, for as long as any is held."""
        renewal: asyncio.Task[None] | None = None
        sent_at = 0.0
        while self._held:
            now = self._clock()
            is_renewal_pending = renewal is not None and not renewal.done()
            # The next renewal will take about as long as the last one. So the slower the store, the earlier it is sent.
            answer_expected_at = now + self._durations_s[-1]
            self._update_polled(answer_expected_at)

            # Give up the leases that were not renewed in time.
            expired = [lease_id for lease_id in self._polled if self._has_expired(lease_id, now, is_renewal_pending)]
            if expired:
                self._drop_expired(expired, is_renewal_pending)

            # Send a renewal. If the previous one is overdue, both stay open, because either answer extends the leases.
            due = self._due_leases(answer_expected_at)
            due_leases = [self._held[lease_id].lease for lease_id in due]
            if due and (not is_renewal_pending or now >= sent_at + self._overdue_after_s(due_leases)):
                sent_at = now
                timeout_s = max(MIN_RENEWAL_TIMEOUT_S, min(lease.ttl_s for lease in due_leases))
                renewal = self._tasks.spawn(self._send_renewal(due, timeout_s), "lease renewal")
                renewal.add_done_callback(lambda _task: self._has_changed.set())

            # Always sleep for one tick, so that a burst of changes is handled together.
            self._has_changed.clear()
            await asyncio.sleep(TICK_S)
            if len(self._held) == 0:
                return

            if self._names or self._is_any_trusted_briefly():
                # A loss must be noticed promptly, so the next tick follows at once.
                continue

            # Nothing is urgent, so sleep on until there is work or a change.
            are_due_leases_in_flight = bool(due) and renewal is not None and not renewal.done()
            wake_at = self._next_deadline(sent_at, are_due_leases_in_flight=are_due_leases_in_flight)
            with suppress(TimeoutError):
                async with asyncio.timeout(wake_at - self._clock()):
                    await self._has_changed.wait()

    def _next_deadline(self, sent_at: float, *, are_due_leases_in_flight: bool) -> float:
        """Return when a tick next has work, if nothing changes. The last renewal was sent at ``sent_at``."""
        leases = self._polled.values()
        if are_due_leases_in_flight:
            # They stay due until the answer, so waking at their ``renew_at`` would mean waking in every tick.
            overdue_at = sent_at + self._overdue_after_s(leases)
            expiries = [lease.valid_until for lease in leases if not lease.is_queued]
            deadlines = [*expiries, overdue_at]
        else:
            deadlines = [lease.renew_at for lease in leases]
        if self._deferred:
            first_deferred_at, _ = self._deferred[0]
            deadlines.append(first_deferred_at)
        return min(deadlines)

    def _overdue_after_s(self, leases: Iterable[HeldLease]) -> float:
        """How long to wait for a renewal before sending another. A long queue must not add to a slow store's load."""
        slow_s = 2 * self._durations_s[-1]
        waits_s = (max(lease.ttl_s / OVERLAPPING_RENEWALS, slow_s if lease.is_queued else 0.0) for lease in leases)
        return min(waits_s, default=0.0)

    def _is_any_trusted_briefly(self) -> bool:
        """Whether ``rely_on`` has made a polled lease's validity shorter than its ttl."""
        for lease in self._polled.values():  # noqa: SIM110  # A generator would cost a call per lease and tick.
            if lease.validity_s != lease.ttl_s:
                return True
        return False

    def _update_polled(self, answer_expected_at: float) -> None:
        """Move leases between ``_polled`` and ``_deferred``.

        If there are many leases, a queued one is polled only once it is due, or a long queue would slow every tick.
        """
        are_few = len(self._held) <= RENEWED_TOGETHER
        while self._deferred:
            renew_at, lease_id = self._deferred[0]
            if renew_at > answer_expected_at and not are_few:
                break
            heappop(self._deferred)
            self._start_polling(lease_id)
        if are_few:
            return
        for lease in list(self._polled.values()):
            if lease.is_queued and lease.renew_at > answer_expected_at:
                del self._polled[lease.lease_id]
                heappush(self._deferred, (lease.renew_at, lease.lease_id))

    def _start_polling(self, lease_id: int) -> None:
        if lease_id in self._held:
            self._polled[lease_id] = self._held[lease_id].lease

    def _due_leases(self, answer_expected_at: float) -> list[int]:
        """Return the leases to renew now, given that the renewal would be answered at ``answer_expected_at``."""
        leases = self._polled.values()
        due_by = answer_expected_at
        are_few = len(self._held) <= RENEWED_TOGETHER
        if are_few and any(answer_expected_at >= lease.renew_at for lease in leases):
            # A request is needed anyway, so it also takes the leases that would become due before the next one.
            due_by += min(lease.validity_s for lease in leases) / RENEWALS
        return [lease.lease_id for lease in leases if due_by >= lease.renew_at]

    async def _send_renewal(self, lease_ids: list[int], timeout_s: float) -> None:
        asked_at = self._clock()
        try:
            renewed = await self.renew_all(lease_ids, timeout_s)
        except NetworkError as error:
            self._failure = error
            return  # The renewal is retried until the lease expires.
        self._failure = None
        self.record_latency(asked_at)

        for lease_id in renewed:
            if lease_id in self._held:
                self._held[lease_id].lease.renewed(asked_at)
        why = "the store revoked its lease: this node was presumed dead, or the policy no longer allows it"
        refused = sorted(set(lease_ids).difference(renewed))
        self._drop(refused, why)

    # -- losing leases -------------------------------------------------------------------------------------------------

    def _has_expired(self, lease_id: int, now: float, is_renewal_pending: bool) -> bool:
        """Whether to give a lease up.

        - A queued lease is kept until a renewal fails, because queueing again would slow the store further.
        - A named lease is given up as soon as it may have expired.
        - Any other lease gets a short grace period while a renewal is unanswered.
        """
        lease = self._held[lease_id].lease
        if lease.is_queued and self._failure is None:
            return False
        grace_s = MIN_RENEWAL_TIMEOUT_S if is_renewal_pending and lease_id not in self._names else 0.0
        return not lease.is_held(now - grace_s)

    def _drop_expired(self, expired: list[int], is_renewal_pending: bool) -> None:
        # If no renewal has failed or is pending, this process did not even get to send one.
        likely_cause = NO_RENEWAL if is_renewal_pending else "this process was stalled"
        why = self._failure or likely_cause
        logger.warning("this node's locks, elections or session could not be renewed, and have expired: %s", why)
        self._drop(expired, f"its lease could not be renewed in time: {why}")

    def drop_all(self, why: str) -> None:
        """Give up all leases, as if they had been lost."""
        self._drop(list(self._held), why)

    def _drop(self, lease_ids: list[int], why: str) -> None:
        """Forget lost leases, notify their holders, and report the named ones."""
        for lease_id in lease_ids:
            if lease_id in self._names:
                name, why_denied = self._names.pop(lease_id)
                reason = f"this node has lost {name}, because {why_denied() or why}"
                is_reported = self._incidents.report(IncidentKind.LEASE_LOST, source=name, reason=reason)
                if not is_reported:
                    logger.warning("%s", reason)
            self._polled.pop(lease_id, None)
            found = self._held.pop(lease_id, None)
            if found is not None:
                found.on_lost()

    async def close(self) -> None:
        """Stop renewing, and call ``lost`` for all leases."""
        self._revoker.is_closed = True
        self._names.clear()
        self.drop_all("it is shutting down")
        await self._tasks.close()


class _LeaseRevoker:
    """Revokes leases one at a time, and retries while the store is unavailable. Its task runs while any is pending."""

    def __init__(self, revoke: Revoke, tasks: Tasks) -> None:
        # This has the lease that is being revoked, and those behind it.
        self.pending: dict[int, LastWrite | None] = {}
        self.is_closed = False
        self._revoke = revoke
        self._tasks = tasks
        self._revoking: asyncio.Task[None] | None = None

    def add(self, lease_id: int, last_write: LastWrite | None) -> None:
        self.pending[lease_id] = last_write
        if not self.is_closed and (self._revoking is None or self._revoking.done()):
            self._revoking = self._tasks.supervise("lease revocation", self._revoke_pending)

    async def _revoke_pending(self) -> None:
        while self.pending:
            lease_id, last_write = next(iter(self.pending.items()))
            try:
                if last_write is not None:
                    await last_write(TIMEOUT_S)
                await self._revoke(lease_id, TIMEOUT_S)
            except MinorityPartition:
                await asyncio.sleep(REVOKE_RETRY_S)
                continue
            except NetworkError as error:
                logger.debug("could not revoke a lease, so it will expire on its own: %s", error)
            del self.pending[lease_id]
