"""Adapts how long singletons, periodic work and keyed agents may rely on their lease after each renewal.

That time is the *validity*. It is at most the lease's TTL, after which the Raft store ends the lease by itself. Other
nodes need not wait for the TTL: they revoke the lease of a holder that seems dead, although it may only be cut off.

The holder works only within the validity of its last renewal, and the next holder waits for that long before it starts.
So a short validity makes failover quick, but a renewal that takes longer than its validity is useless. The validity
therefore adapts to the latency of renewals, under two rules that keep the next holder waiting long enough:

1. The holder uses a longer validity only after it has stored that, while its lease was valid.
2. It stores a shorter validity only after all renewals with the longer one have expired.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.coordinator.retry import STEADY_BACKOFF, retry_until_available
from zmesh.errors import NetworkError
from zmesh.state.api.locks import Lock
from zmesh.state.protocol.kv_store import Compare, CompareTarget, Delete, KeyValue, Operation, Put, Relation, Txn
from zmesh.state.protocol.lease_clocks import GRACE, RENEWALS
from zmesh.state.strong.access_check import WORK
from zmesh.state.strong.locks import lease_of
from zmesh.state.strong.store import ANSWER_S, StrongStore, change

logger = logging.getLogger("zmesh.work")

CHECK_INTERVAL_S: Final = 0.1
# How long to wait after a validity could not be stored.
RETRY_S: Final = 0.5
# The validity shrinks only if renewals are this many times quicker than needed.
HYSTERESIS: Final = 2

ValidityWrites = Callable[[float], tuple[Operation, ...]]


class AdaptiveLease:
    """Adapts the validity of one term's renewals to their latency.

    A *term* is the time for which one node holds the lock. To lengthen the validity, this class first stores the new
    value and then uses it. To shorten it, the class first uses the new value, and stores it later. The
    stored validity thus always covers every renewal that the holder relies on:

        event                                     in use   stored
        the term begins                           0.6 s    0.6 s
        renewals become slow                      0.6 s    1.2 s
        that write is confirmed                   1.2 s    1.2 s
        renewals become quick                     0.6 s    1.2 s
        the last renewal for 1.2 s has expired    0.6 s    0.6 s
    """

    def __init__(
        self,
        name: str,
        store: StrongStore,
        term: Lock,
        key: str,
        validity_writes: ValidityWrites,
        incidents: IncidentLog,
    ) -> None:
        """``term`` must be held already. Its initial validity becomes the minimum.

        ``validity_writes(seconds)`` returns the writes that store a new validity, one of which must write ``key``. If
        ``key`` is not the lock's own key, call ``store_initial`` before the work starts.
        """
        self._name = name
        self._store = store
        self._lock = term
        self._incidents = incidents
        self._key = key
        self._validity_writes = validity_writes
        lease = lease_of(term)
        self._lease = lease
        # The validity in use is ``lease.validity_s``, and never falls below this.
        self._min_validity_s = lease.validity_s
        # A write can time out with an unknown outcome, so the stored validity is known only to lie between these two.
        self._stored_at_least_s = lease.validity_s
        self._stored_at_most_s = lease.validity_s
        self._longer_validity_ends_at = 0.0
        # The latest revision of the store that this object has seen.
        self._revision = term.fencing_token

    async def store_initial(self) -> None:
        """Write ``key`` for the first time, with the validity that renewals need now. Raises ``NetworkError``."""
        # ``renewal_s`` is the measured latency of renewals.
        needed_s = self._validity_for(self._store.held_leases.renewal_s)
        # The fence makes the write fail if the lock was lost.
        done = await change(self._store, (), self._validity_writes(needed_s), ANSWER_S, self._lock.fence)
        self._revision = done.revision
        self._stored_at_least_s = needed_s
        self._stored_at_most_s = needed_s
        await self.extend()

    async def adapt(self) -> None:
        """Adjust the validity to the latency of renewals until the lock is lost. Safe to cancel and to restart."""
        lease = self._lease
        held_leases = self._store.held_leases
        while not self._lock.is_lost:
            if self._validity_for(held_leases.renewal_s) > lease.validity_s:
                # Renewals have become slow. Store a longer validity, and then use it (rule 1).
                await self.extend()
            elif (shorter_s := self._validity_for(HYSTERESIS * held_leases.renewal_s)) < lease.validity_s:
                # Renewals have become quick. Use the shorter validity now, but do not store it yet.
                self._longer_validity_ends_at = lease.valid_until
                # With ``is_in_use``, the current renewal keeps its longer validity.
                lease.set_validity(shorter_s, is_in_use=True)
            elif self._stored_at_most_s > lease.validity_s and self._store.clock() >= self._longer_validity_ends_at:
                # All renewals with the longer validity have expired, so the shorter one can be stored (rule 2).
                self._stored_at_least_s = lease.validity_s
                await self._write(lease.validity_s)
            await asyncio.sleep(CHECK_INTERVAL_S)

    async def extend(self) -> None:
        """Try to lengthen the validity, if renewals are too slow for it."""
        needed_s = self._validity_for(self._store.held_leases.renewal_s)
        if needed_s <= self._lease.validity_s:
            return
        if needed_s > self._stored_at_least_s:
            is_stored = await self._write(needed_s)
            if not is_stored:
                return
        self._lease.set_validity(needed_s, is_in_use=True)
        self._report_slowness()

    def _validity_for(self, renewal_s: float) -> float:
        """Return a validity that keeps the lease continuously valid if each renewal takes ``renewal_s``.

        The result grows by doubling, up to the lease's TTL, so that few changes must be stored.
        """
        validity_s = self._min_validity_s
        # A holder renews ``RENEWALS`` times per validity, so that many renewals must fit into it.
        while validity_s < RENEWALS * renewal_s:
            validity_s *= 2
        return min(validity_s, self._lease.ttl_s)

    async def _write(self, validity_s: float) -> bool:
        """Store a validity, and return whether that succeeded.

        The write is conditional on the key's revision, so that a write that arrives late cannot replace a newer one.
        """
        self._stored_at_most_s = max(validity_s, self._stored_at_most_s)
        is_held = Compare(self._lock.fence.key, CompareTarget.CREATE_REVISION, Relation.EQUAL, self._lock.fencing_token)
        is_unchanged = Compare(self._key, CompareTarget.MOD_REVISION, Relation.LESS, self._revision + 1)
        try:
            txn = Txn((is_held, is_unchanged), self._validity_writes(validity_s))
            done = await self._store.transact(txn, self._lease.ttl_s)
        except NetworkError as error:
            logger.debug("cannot adjust the lease of %s right now: %s", self._name, error)
            await asyncio.sleep(RETRY_S)
            return False
        self._revision = done.revision
        if done.succeeded:
            self._stored_at_least_s = validity_s
            self._stored_at_most_s = validity_s
        return done.succeeded

    def _report_slowness(self) -> None:
        reason = (
            f"the Raft store takes {self._store.held_leases.renewal_s:.1f} s to renew a lease, so {self._name} is "
            f"slow, and failover to another node would take {self._lease.validity_s:g} s: look for a blocked event "
            "loop, a slow disk or a slow connection, on this node and on the leader (see 'zmesh raft status')"
        )
        symptom = f"the Raft store is slow to renew the lease of {self._name}"
        self._incidents.report(IncidentKind.SLOW_LEASE, source=self._name, reason=reason, symptom=symptom)


class FormerHolders(NamedTuple):
    """The entries of holders whose leases have ended."""

    entries: list[KeyValue]
    # A lease may have ended while the entries were read, so this is later than the reader's own wait ends.
    expired_at: float


class LeaseValidityTable:
    """The validities of several holders under one name, such as the hosts of keyed agents.

    A successor must know a former holder's validity, to wait that long. The holder's own key cannot tell it, because
    that key is deleted with the lease. So the validity has a separate entry, which stays until a successor has waited.
    Only holders with more than the minimum validity have an entry.
    """

    def __init__(self, name: str, store: StrongStore) -> None:
        self._store = store
        # A holder's own key is "~work/NAME/X", and its entry is "~work/NAME//trust/X".
        self._holders_prefix = f"{WORK}{name}/"
        # The double slash is intended. The access policy treats such keys like the holders' own, but no holder's
        # key begins like them.
        self._entries_prefix = f"{self._holders_prefix}/trust/"

    def write_for(self, term: Lock, validity_s: float, min_s: float) -> Operation:
        """The write that records the validity of a holder."""
        key = self._entries_prefix + term.fence.key.removeprefix(self._holders_prefix)
        return Put(key, b"%r" % validity_s) if validity_s > min_s else Delete(key)

    async def wait_for_expiry(self, min_s: float) -> FormerHolders:
        """Wait until the last renewals have expired of all holders whose leases had ended before this call.

        ``min_s`` is the validity of the holders that have no entry in this table.

        If the store cannot be read, this waits until it can.
        """
        clock = self._store.clock
        began_at = clock()
        ended = await retry_until_available(self._read_former_holders, backoff=STEADY_BACKOFF, retry_on=NetworkError)
        longest_s = max((float(entry.value) for entry in ended), default=0.0)
        # ``GRACE`` is a factor slightly above 1, which allows for clocks that run at different speeds.
        former = FormerHolders(ended, expired_at=clock() + longest_s * GRACE)
        await asyncio.sleep(began_at + max(min_s, longest_s) * GRACE - clock())
        return former

    async def forget(self, former: FormerHolders) -> None:
        """Delete the entries of former holders, once no successor needs to wait for them."""
        await asyncio.sleep(former.expired_at - self._store.clock())
        # If the entries cannot be deleted, the next takeover waits for them once more.
        with suppress(NetworkError):
            await self._store.transact(Txn((), tuple(Delete(entry.key) for entry in former.entries)), ANSWER_S)

    async def _read_former_holders(self) -> list[KeyValue]:
        """The entries of holders whose leases have ended."""
        try:
            entries, _ = await self._store.items(self._entries_prefix, ANSWER_S)
            reads = [self._has_holder(entry.key) for entry in entries]
            # The reads share one round trip. Errors are raised afterwards, so that no read is left running.
            are_held = await asyncio.gather(*reads, return_exceptions=True)
            for result in are_held:
                if isinstance(result, BaseException):
                    raise result
        except NetworkError as error:
            logger.debug("cannot read %s from the Raft store right now: %s", self._entries_prefix, error)
            raise
        return [entry for entry, is_held in zip(entries, are_held, strict=True) if not is_held]

    async def _has_holder(self, key: str) -> bool:
        return (
            await self._store.value(self._holders_prefix + key.removeprefix(self._entries_prefix), ANSWER_S) is not None
        )
