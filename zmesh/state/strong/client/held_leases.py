"""Keeps a node's leases alive, in the Raft store or in etcd, and tells their holders when one is lost.

A *lease* is a time limit in the store, on which a lock, an election or a session depends. It expires unless it is
renewed within its ttl. A *queued* lease only keeps a place in the queue for a lock. A *named* lease holds something
whose loss must be reported promptly (``HeldLeases.name``).
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from heapq import heappop, heappush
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

# Leases are polled at this interval while somebody relies on one, because no timer counts the time in which the machine
# sleeps.
TICK_S: Final = 0.05
# A renewal has at least this timeout.
ASK_S: Final = 1.0
# While no renewal is answered, this many are sent within a lease's ttl.
OVERLAPPING_RENEWALS: Final = 4
RENEWED_TOGETHER: Final = 100  # A request for so many leases is still small enough to bypass congestion.
NO_RENEWAL: Final = "the Raft store did not respond in time"
# The store's latency is estimated from this many recent renewals.
MEASURED: Final = 5

# A failed revocation is retried after this delay.
END_AGAIN_S: Final = 0.5

Renew = Callable[[list[int], float], Awaitable[Sequence[int]]]
Revoke = Callable[[int, float], Awaitable[None]]


class _Holding(msgspec.Struct):
    lease: HeldLease
    on_lost: Callable[[], None]


class HeldLeases:
    """Renews the leases of a node in the background, all with one request.

    The ``lost`` function of a lease is called once, when its holder can no longer rely on it.
    """

    def __init__(self, clock: Callable[[], float], renew: Renew, revoke: Revoke, incidents: IncidentLog) -> None:
        """``renew`` and ``revoke`` are the methods of ``StrongStore``."""
        self._clock = clock
        self.renew_all = renew
        self._revoke = revoke
        self._held: dict[int, _Holding] = {}
        # Each tick checks the polled leases. The others wait for locks, in a heap of (renewal time, lease id).
        self._polled: dict[int, HeldLease] = {}
        self._deferred: list[tuple[float, int]] = []
        self._incidents = incidents
        self._tasks = Tasks(incidents)
        # The user must hear of the loss of these leases. Each maps to the arguments of ``name``.
        self._names: dict[int, tuple[str, Callable[[], str]]] = {}
        self._renewing: asyncio.Task[None] | None = None
        self._to_revoke: dict[int, None] = {}
        self._ending: asyncio.Task[None] | None = None
        self._is_closed = False
        self._has_changed = asyncio.Event()
        # This is the error of the last renewal, or None if that has succeeded.
        self._failure: NetworkError | None = None
        # The last measured renewal was answered at this time. The durations of the recent ones follow, oldest first.
        self._measured_at = -inf
        self._durations_s = deque([0.0] * MEASURED, MEASURED)
        # This estimates how long renewals take now. It ignores the slowest, because one election does not make the
        # store slow. Two quick renewals in a row lower it at once, because long leases are seldom renewed.
        self.renewal_s = 0.0

    def __len__(self) -> int:
        return len(self._held)

    def hold(self, lease: HeldLease, lost: Callable[[], None]) -> None:
        """Start to renew a lease."""
        self._held[lease.lease_id] = _Holding(lease, lost)
        self._polled[lease.lease_id] = lease
        self._has_changed.set()
        if self._renewing is None or self._renewing.done():
            self._renewing = self._tasks.supervise("leases", self._renew)

    def rely_on(self, lease: HeldLease, trust_s: float) -> None:
        """Record that a lease holds a lock now. See ``HeldLease.set_validity``."""
        lease.set_validity(trust_s)
        self._poll(lease.lease_id)
        self._has_changed.set()

    def name(self, lease: int, name: str, why_denied: Callable[[], str] = lambda: "") -> None:
        """Say what a lease holds, so that its loss is an incident. ``why_denied`` says if the policy is the cause."""
        if lease in self._held:
            self._names[lease] = name, why_denied

    def stop_renewing(self, lease: int) -> None:
        """Stop renewing a lease, and do not call ``lost``. The lease expires."""
        self._held.pop(lease, None)
        self._polled.pop(lease, None)
        self._names.pop(lease, None)

    def end_soon(self, lease: int) -> None:
        """Revoke a lease that is no longer relied on, as soon as the store answers.

        Otherwise others could wait for it long after a partition, since a new leader gives each lease its full time
        again.
        """
        self.stop_renewing(lease)
        self._to_revoke[lease] = None
        if not self._is_closed and (self._ending is None or self._ending.done()):
            self._ending = self._tasks.supervise("lease revocation", self._revoke_pending)

    def is_ending(self, lease: int) -> bool:
        """Whether this node is still trying to revoke a lease."""
        return lease in self._to_revoke

    async def _revoke_pending(self) -> None:
        while self._to_revoke:
            lease = next(iter(self._to_revoke))
            try:
                await self._revoke(lease, TIMEOUT_S)
            except MinorityPartition:
                await asyncio.sleep(END_AGAIN_S)
                continue
            except NetworkError as error:
                logger.debug("could not revoke a lease, so it will expire on its own: %s", error)
            del self._to_revoke[lease]

    async def _renew(self) -> None:
        """Renew the leases that are due, and drop those that have expired, for as long as any is held."""
        renewal: asyncio.Task[None] | None = None
        sent_at = 0.0
        while self._held:
            now = self._clock()
            is_waiting = renewal is not None and not renewal.done()
            self._update_polled(now + self._durations_s[-1])
            if over := [number for number in self._polled if self._is_over(number, now, is_waiting)]:
                why = self._failure or (NO_RENEWAL if is_waiting else "this process was stalled")
                logger.warning(
                    "this node's locks, elections or session could not be renewed, and have expired: %s", why
                )
                self._drop(over, f"its lease could not be renewed in time: {why}")
            # The slower the store, the earlier a renewal must be sent.
            due = self._due(now + self._durations_s[-1])
            ttl_s = min((self._held[number].lease.ttl_s for number in due), default=inf)
            # An overdue renewal is not abandoned for the next one: its answer still extends the leases.
            if due and (not is_waiting or now >= sent_at + ttl_s / OVERLAPPING_RENEWALS):
                sent_at = now
                renewal = self._tasks.spawn(self._send_renewal(due, max(ASK_S, ttl_s)), "lease renewal")
                renewal.add_done_callback(lambda _task: self._has_changed.set())
            self._has_changed.clear()
            await asyncio.sleep(TICK_S)
            leases = self._polled.values()
            # If nobody needs prompt notice of a loss, sleep until the next event instead of polling.
            if self._held and not self._names and all(lease.validity_s == lease.ttl_s for lease in leases):
                times = [lease.renew_at for lease in leases]
                if due and renewal is not None and not renewal.done():
                    # The answer ends this wait. Until then, only an overlapping renewal or an expiry can become due.
                    ttl_s = min((lease.ttl_s for lease in leases), default=0.0)
                    times = [lease.valid_until for lease in leases if not lease.is_queued]
                    times.append(sent_at + ttl_s / OVERLAPPING_RENEWALS)
                times += [renew_at for renew_at, _ in self._deferred[:1]]
                with suppress(TimeoutError):
                    async with asyncio.timeout(min(times) - self._clock()):
                        await self._has_changed.wait()

    def _update_polled(self, answered_at: float) -> None:
        """Move leases between ``_polled`` and ``_deferred``. ``answered_at`` is when a renewal sent now would return.

        If there are many leases, a queued one is polled only once it is due, or a long queue would slow every tick.
        """
        are_few = len(self._held) <= RENEWED_TOGETHER
        while self._deferred:
            renew_at, number = self._deferred[0]
            if renew_at > answered_at and not are_few:
                break
            heappop(self._deferred)
            self._poll(number)
        if are_few:
            return
        for lease in list(self._polled.values()):
            if lease.is_queued and lease.renew_at > answered_at:
                del self._polled[lease.lease_id]
                heappush(self._deferred, (lease.renew_at, lease.lease_id))

    def _poll(self, number: int) -> None:
        if number in self._held:
            self._polled[number] = self._held[number].lease

    def _due(self, answered_at: float) -> list[int]:
        """The leases to renew now. If there are any, those that would be due before the next request join them."""
        leases = self._polled.values()
        if len(self._held) <= RENEWED_TOGETHER and any(answered_at >= lease.renew_at for lease in leases):
            answered_at += min(lease.validity_s for lease in leases) / RENEWALS
        return [lease.lease_id for lease in leases if answered_at >= lease.renew_at]

    def _is_over(self, number: int, now: float, is_waiting: bool) -> bool:
        """Whether to give a lease up.

        A named lease is given up as soon as it may have expired. Any other lease gets ``ASK_S`` longer while a renewal
        is unanswered (``is_waiting``). A queued lease is kept until a renewal fails, because queueing again would slow
        the store further.
        """
        lease = self._held[number].lease
        if lease.is_queued and self._failure is None:
            return False
        grace_s = ASK_S if is_waiting and number not in self._names else 0.0
        return not lease.is_held(now - grace_s)

    async def _send_renewal(self, leases: list[int], timeout_s: float) -> None:
        asked_at = self._clock()
        try:
            renewed = await self.renew_all(leases, timeout_s)
        except NetworkError as error:
            self._failure = error
            return  # The renewal is retried until the lease expires.
        self._failure = None
        # Renewals that have waited for the same outage count only once.
        if asked_at >= self._measured_at:
            self._measured_at = self._clock()
            self._durations_s.append(self._measured_at - asked_at)
            *_, second_slowest_s, _ = sorted(self._durations_s)
            *_, previous_s, latest_s = self._durations_s
            self.renewal_s = min(second_slowest_s, max(previous_s, latest_s))
        for lease in renewed:
            if lease in self._held:
                self._held[lease].lease.renewed(asked_at)
        why = "the store revoked its lease: this node was presumed dead, or the policy no longer allows it"
        self._drop(sorted(set(leases).difference(renewed)), why)

    def _drop(self, leases: list[int], why: str) -> None:
        for lease in leases:
            if lease in self._names:
                name, why_denied = self._names.pop(lease)
                reason = f"this node has lost {name}, because {why_denied() or why}"
                if not self._incidents.report(IncidentKind.LEASE_LOST, source=name, reason=reason):
                    logger.warning("%s", reason)
            self._polled.pop(lease, None)
            found = self._held.pop(lease, None)
            if found is not None:
                found.on_lost()

    async def close(self) -> None:
        """Stop renewing, and call ``lost`` for all leases."""
        self._is_closed = True
        self._names.clear()
        self._drop(list(self._held), "it is shutting down")
        await self._tasks.close()
