"""Locks and elections in a ``StrongStore``.

The store has no locks of its own. Each candidate for a lock puts a key under the lock's prefix, attached to the
candidate's lease. The key that was created first holds the lock. The others wait in the order of creation, and each
watches the one before it, so that a release wakes one candidate and not all (Burrows, "The Chubby lock service", 2006;
the recipes of ZooKeeper and etcd).

The fencing token is the revision that created the holder's key, so it grows with each holder. A holder whose process
was paused for longer than its lease does not know that it has lost the lock. The protected resource can detect that, if
it refuses any token lower than the highest that it has seen (Kleppmann, "How to do distributed locking", 2016).

The next holder must also read the previous holder's writes to the weak store. So a holder that has notices of recent
writes (``zmesh.state.notices``) does not delete its key, but replaces the value with them. Such a *handover key* is no
candidate. The next holder finds it in the place of its predecessor, which it reads anyway.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable
from contextlib import aclosing, suppress
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple, cast

from zmesh.base.public import exported_from
from zmesh.errors import (
    LeaseGone,
    LockLost,
    MinorityPartition,
    NetworkError,
    Refused,
    RequestTimeout,
    StoreFull,
    UsageError,
)
from zmesh.state.api.locks import IN_USE, LOCK, TTL_S, Lock, LockSettings, checked_lock_ttl, describe_lock
from zmesh.state.api.strong_keys import Fence
from zmesh.state.api.timeouts import marking_user_timeout
from zmesh.state.protocol.kv_store import AgeRange, Delete, Get, KeyValue, Operation, Put, Range, Txn
from zmesh.state.protocol.lease_clocks import RENEWALS, HeldLease
from zmesh.state.strong.client.held_leases import TICK_S
from zmesh.state.strong.store import ANSWER_S, RELEASE_S, RESUME_RETRY_S, ChangesGone, StrongStore, change

if TYPE_CHECKING:
    from zmesh.state.notices import Notices

logger = logging.getLogger("zmesh.strong")

# A handover key lasts at least this long, and at most twice as long. That outlasts the notices in it.
HANDOVER_S: Final = 60.0
LONG_WAIT_S: Final = 30.0  # A wait for a lock is logged after this time. For a candidate in an election, it is normal.
# If the store is too slow for a lock's ttl, a candidate takes a lease of this many times the store's latency, up to the
# limit. Otherwise, the waiters of a long queue could keep the store too slow for any lease to last.
TTL_PER_LATENCY: Final = 10
MAX_STRETCHED_TTL_S: Final = 120.0


def key_of(prefix: str, lease: int, label: str = "") -> str:
    """The key of a lease in the queue for a lock."""
    return f"{prefix}{lease:016x}{label}"


def lease_in(fence: Fence) -> int:
    """The lease in the fence of a lock. This is the inverse of ``key_of``."""
    _, _, lease_and_label = fence.key.rpartition("/")
    lease, _, _ = lease_and_label.partition(" ")
    return int(lease, 16)


def enter(prefix: str, lease: int, value: bytes = b"", label: str = "") -> Txn:
    """A transaction that enters the queue for a lock with a new lease. Its revision is the fencing token."""
    return Txn((), (Put(key_of(prefix, lease, label), value, lease),))


def is_candidate(item: KeyValue) -> bool:
    """Whether a key under a lock's prefix is in the queue. A handover key has been written a second time."""
    return item.version == 1


def holder(waiting: Iterable[KeyValue]) -> KeyValue | None:
    """The key that holds the lock, out of all keys under its prefix."""
    return min(filter(is_candidate, waiting), key=queue_position, default=None)


async def read_holder(store: StrongStore, prefix: str, timeout_s: float) -> KeyValue | None:
    """The key that holds the lock with this prefix, or None if the lock is free."""
    count = 1
    while True:
        oldest, _ = await store.by_age(AgeRange(prefix, count=count), timeout_s)
        first = holder(oldest)
        if first is not None or len(oldest) < count:
            return first
        # Handover keys are older than all candidates, and a lock seldom has more than one.
        count += 1


def ahead_of(waiting: Iterable[KeyValue], token: int) -> KeyValue | None:
    """Return the key just ahead of this token's, or None if there is none."""
    return max((item for item in waiting if item.create_revision < token), key=queue_position, default=None)


def queue_position(item: KeyValue) -> int:
    return item.create_revision


class LocalLocks:
    """A node's ``LockProvider``, which also passes notices from each holder of a lock to the next.

    zmesh's own locks need no ``notices`` if their holders do not write to the weak store.
    """

    def __init__(self, store: StrongStore, notices: Notices | None = None) -> None:
        self.store = store
        self._notices = notices
        # All handover keys that this node writes within ``HANDOVER_S`` expire with one lease, which nobody renews.
        self._handover_lease = 0
        self._handover_lease_until = -inf

    def lock_backend(self, settings: LockSettings) -> LocalLock:
        return LocalLock(self, settings)

    def adopt(self, predecessor: KeyValue) -> bool:
        """Take the notices out of a key if it is a handover key, and return whether it is."""
        if self._notices is None or is_candidate(predecessor):
            return False
        self._notices.adopt(predecessor.value)
        return True

    async def release(self, lease_id: int, held: Fence | None = None, adopted_key: str = "") -> bool:
        """End a candidate's lease. Returns False if that has failed, and is tried again in the background.

        ``held`` is the candidate's fence if it has the lock, and ``adopted_key`` the handover key that it has found.
        """
        hand_over = None
        if held is not None and self._notices is not None and (notices := self._notices.export()):
            hand_over = partial(self._hand_over, held, notices, adopted_key)
        try:
            if hand_over is not None:
                await hand_over(RELEASE_S)
            await self.store.revoke(lease_id, RELEASE_S)
        except BaseException as error:
            self.store.held_leases.end_soon(lease_id, hand_over)
            if not isinstance(error, NetworkError):
                raise
            return False
        return True

    async def _hand_over(self, held: Fence, notices: bytes, adopted_key: str, timeout_s: float) -> None:
        """Turn a holder's key into a handover key, which frees the lock. Its fence makes this safe to repeat."""
        # A full store must still free the lock, which the end of the lease then does.
        with suppress(LockLost, StoreFull):
            try:
                writes: list[Operation] = [Put(held.key, notices, await self._lease_for_handovers(timeout_s))]
                if adopted_key:
                    writes.append(Delete(adopted_key))
                await change(self.store, (), tuple(writes), timeout_s, held)
            except LeaseGone:
                # The store has been restored, or an operator has revoked the lease.
                self._handover_lease_until = -inf
                raise

    async def _lease_for_handovers(self, timeout_s: float) -> int:
        now = self.store.clock()
        if now >= self._handover_lease_until:
            lease = await self.store.grant(2 * HANDOVER_S, timeout_s, lambda: None)
            self.store.held_leases.stop_renewing(lease.lease_id)
            self._handover_lease = lease.lease_id
            self._handover_lease_until = now + HANDOVER_S
        return self._handover_lease


class LocalLock:
    """The ``LockBackend`` that queues for a lock in the store, with a lease that this node renews.

    For example, A, B and C write their keys at the revisions 5, 7 and 9, which become their fencing tokens. A holds the
    lock, B watches A's key, and C watches B's. If B gives up, C wakes, reads the queue again, and watches A's key. When
    A releases the lock or its lease expires, C finds no older key, and holds the lock.
    """

    def __init__(self, locks: LocalLocks, settings: LockSettings) -> None:
        self.clock = locks.store.clock
        self.mesh_id = locks.store.mesh_id
        self.fencing_token = 0
        self.fence: Fence | None = None
        # See ``track_queueing``.
        self._replaces = ""
        self._on_queueing: Callable[[str], object] | None = None
        self.lease: HeldLease | None = None
        self._locks = locks
        self._store = locks.store
        # The handover key that the previous holder has left, or "".
        self._adopted_key = ""
        self._prefix = settings.prefix
        self._ttl_s = settings.ttl_s
        self._timeout_s = settings.timeout_s
        self._value = settings.value
        # This callback gets the key just ahead in the queue, or None if there is none.
        self._on_queued = settings.queued
        self._validity_s = settings.validity_s  # The holder trusts the lock for this long after each renewal.
        self._label = settings.label  # This suffix of the key names the candidate, as " PID@MACHINE".
        self._name = describe_lock(self._prefix)
        # Elections and zmesh's own locks are held for long, so their waits are normal, and their ttl is not stretched.
        self._is_users_lock = self._prefix.startswith(LOCK)
        # This caches the answer of ``why_denied``.
        self._denial = ""
        # A wait that lasts until this time of the event loop is logged.
        self._long_wait_at: float | None = None
        self._lost = asyncio.Event()

    @property
    def held_until(self) -> float:
        if self.lease is None or self._lost.is_set():
            return 0.0
        return self.lease.valid_until

    @property
    def is_held(self) -> bool:
        return self.clock() < self.held_until

    @property
    def is_lost(self) -> bool:
        return self.lease is None or self._lost.is_set()

    @property
    def is_closed(self) -> bool:
        return self._store.held_leases.is_closed

    def why_denied(self) -> str:
        """Return why the policy forbids this lock, or "".

        The answer is kept, because the policy may be undone before the holder notices its loss.
        """
        self._denial = self._denial or self._store.why_denied(self._prefix)
        return self._denial

    async def lost(self) -> None:
        await self._lost.wait()

    def track_queueing(self, replaces: str, on_queueing: Callable[[str], object]) -> None:
        """Let an attempt to acquire the lock clean up after an earlier attempt that was interrupted.

        ``acquire`` passes its queue key to ``on_queueing`` before it writes the key. It also deletes the key
        ``replaces``, which the earlier attempt has reported. The candidate would otherwise wait behind its own old key,
        until the lease of its killed node has expired.
        """
        self._replaces = replaces
        self._on_queueing = on_queueing

    async def acquire(self) -> None:
        if self.lease is not None:
            raise UsageError(IN_USE)
        if self._is_users_lock:
            self._long_wait_at = asyncio.get_running_loop().time() + LONG_WAIT_S
        try:
            # A timeout of 0 still waits for the store's answer.
            async with asyncio.timeout(self._timeout_s or None):
                with marking_user_timeout(self._timeout_s):
                    while not await self._queue_and_wait():
                        await self.release()
        except TimeoutError:
            reason = "the Raft store did not respond" if self.is_lost else "the lock did not become free"
            await self.release()
            raise RequestTimeout(f"{reason} within {self._timeout_s:g} s: {await self._describe_holder()}") from None
        except BaseException:
            await self.release()
            raise

    def _sustainable_ttl_s(self, ttl_s: float) -> float:
        """Return ``ttl_s`` if the store is quick enough to keep such a lease alive, and otherwise a longer time."""
        latency_s = self._store.held_leases.renewal_s
        if not self._is_users_lock or ttl_s >= RENEWALS * latency_s:
            return ttl_s
        return max(ttl_s, min(TTL_PER_LATENCY * latency_s, MAX_STRETCHED_TTL_S))

    async def _queue_and_wait(self) -> bool:
        """Queue for the lock, and wait until it is free.

        Returns False if the candidate must queue again, because its lease has expired, or would expire under the lock.
        """
        self._lost = asyncio.Event()
        self._adopted_key = ""

        async with self._store.lock_queue_slot(ANSWER_S):
            try:
                lease, ttl_s = await self._take_lease()
                key = await self._enter_queue(lease)
            except LeaseGone:
                return False

        # Wait until no older key is left. A predecessor may give up without ever holding the lock, hence the loop.
        own_and_predecessor = AgeRange(self._prefix, count=2, created_by=self.fencing_token)
        while True:
            waiting, revision = await self._store.by_age(own_and_predecessor, ANSWER_S)
            predecessor = ahead_of(waiting, self.fencing_token)
            if predecessor is not None and self._locks.adopt(predecessor):
                self._adopted_key = predecessor.key
                predecessor = None
            self._on_queued(predecessor)
            if predecessor is None and not lease.is_held(self.clock()):
                await self._wait_for_overdue_renewal(lease)
            is_in_queue = any(item.create_revision == self.fencing_token for item in waiting)
            if self._lost.is_set() or not is_in_queue:
                return False
            if predecessor is None:
                if self._sustainable_ttl_s(ttl_s) > ttl_s:
                    return False
                self._begin_to_hold(lease, key)
                return True
            if self._timeout_s == 0:
                raise TimeoutError
            await self._wait_for_predecessor(predecessor.key, revision + 1)

    async def _take_lease(self) -> tuple[HeldLease, float]:
        """Return a new lease, and the ttl that was requested for it."""
        while True:
            ttl_s = self._sustainable_ttl_s(self._ttl_s)
            asked_at = self.clock()
            lease = await self._store.grant(ttl_s, ANSWER_S, self._handle_lease_loss)
            self.lease = lease
            lease.is_queued = True
            if self._is_users_lock:
                # Renewals alone would miss leases that expire, or are revoked, before their first one.
                self._store.held_leases.record_latency(asked_at)
            was_stretched_in_vain = self._sustainable_ttl_s(self._ttl_s) == self._ttl_s < ttl_s
            if not was_stretched_in_vain:
                return lease, ttl_s
            self._store.held_leases.end_soon(lease.lease_id)

    async def _enter_queue(self, lease: HeldLease) -> str:
        """Write this candidate's key, and return it. Raises ``LeaseGone``."""
        txn = enter(self._prefix, lease.lease_id, self._value, self._label)
        key = key_of(self._prefix, lease.lease_id, self._label)
        if self._replaces.startswith(self._prefix):
            txn = Txn((), (Delete(self._replaces), *txn.then))
        if self._on_queueing is not None:
            self._on_queueing(key)
        self.fencing_token = (await self._store.transact(txn, ANSWER_S)).revision
        return key

    async def _wait_for_overdue_renewal(self, lease: HeldLease) -> None:
        """Wait until the lease is either renewed or lost."""
        while not self._lost.is_set():
            with suppress(TimeoutError):
                await asyncio.wait_for(self._lost.wait(), TICK_S)
            if lease.is_held(self.clock()):
                return

    async def _wait_for_predecessor(self, key: str, since: int) -> None:
        """Wait until ``key`` is deleted or rewritten. The wait may end earlier, so read the queue again."""
        try:
            # A member that has just received a snapshot has no history.
            with suppress(ChangesGone):
                async with (
                    asyncio.timeout_at(self._long_wait_at),
                    aclosing(self._store.watch(Get(key), since)) as watch,
                ):
                    await anext(watch, None)
        except TimeoutError:
            self._long_wait_at = None
            logger.warning("still waiting for a lock after %g s: %s", LONG_WAIT_S, await self._describe_holder())

    def _begin_to_hold(self, lease: HeldLease, key: str) -> None:
        self._denial = ""
        lease.is_queued = False
        self._store.held_leases.rely_on(lease, self._validity_s)
        if self._name:
            self._store.held_leases.name(lease.lease_id, self._name, self.why_denied)
        self.fence = Fence(key, self.fencing_token)

    async def resume(self, fence: Fence) -> None:
        """Take over a lock that another process of a node has renewed until now. Raises ``LockLost``, ``Refused``."""
        if self.why_denied():
            raise Refused(self._denial)
        lease_id = lease_in(fence)
        is_ending = self._store.held_leases.is_ending(lease_id)
        entry = None if is_ending else await self._store.value(fence.key, ANSWER_S)
        asked_at = self.clock()
        is_key_intact = entry is not None and entry.mod_revision == fence.revision
        if not is_key_intact or not await self._store.renew([lease_id], ANSWER_S):
            raise LockLost(f"{self._name} was lost, because its lease has ended")
        self.lease = HeldLease(lease_id, self._ttl_s, asked_at)
        self._store.held_leases.hold(self.lease, self._handle_lease_loss)
        self.fencing_token = fence.revision
        self._begin_to_hold(self.lease, fence.key)

    async def _describe_holder(self) -> str:
        first = None
        if self.fencing_token and not self._lost.is_set():  # Otherwise the store is not responding.
            with suppress(NetworkError):
                first = await read_holder(self._store, self._prefix, RELEASE_S)
        if first is not None:
            _, _, label = first.key.removeprefix(self._prefix).partition(" ")
            if label:
                pid, _, machine = label.partition("@")
                return f"{self._name} is held by the process {pid} on the machine {machine}"
            # A stored lock whose key has no label names only the node, in its value.
            if first.value and self._is_users_lock:
                node_id = first.value.decode(errors="replace")
                return f"{self._name} is held by the node {node_id}, or by one of its clients"
        return f"the holder of {self._name} is not known"

    def _handle_lease_loss(self) -> None:
        self._lost.set()
        if self.lease is not None:
            self._store.held_leases.end_soon(self.lease.lease_id)

    async def release(self) -> bool:
        """Release the lock, or leave its queue. Returns False if the lock was lost before this call."""
        lease = self.lease
        if lease is None:
            return True
        is_intact = self.is_held
        self.lease = None
        lost = self._lost
        # Even a holder whose lease seems expired hands over, because only the store knows whether it is too late.
        held = None if lease.is_queued else self.fence
        if not await self._locks.release(lease.lease_id, held, self._adopted_key):
            lost.set()
        return is_intact


def backend_of(lock: Lock) -> LocalLock:
    """The backend of a lock that a ``LocalLocks`` provides, for what only zmesh itself does with locks."""
    return cast("LocalLock", lock._backend)


def lease_of(lock: Lock) -> HeldLease:
    """The lease of a lock that was acquired. Raises ``LeaseGone`` after its release."""
    lease = backend_of(lock).lease
    if lease is None:
        raise LeaseGone
    return lease


@exported_from("zmesh")
class ElectedLeader(NamedTuple):
    """The leader of an election: the value that it passed, and its fencing token."""

    value: bytes
    """The value that the leader passed to ``Election.lead``."""
    fencing_token: int
    """A number that increases with each new leader."""


def _as_leader(item: KeyValue | None) -> ElectedLeader | None:
    if item is None:
        return None
    return ElectedLeader(item.value, item.create_revision)


@exported_from("zmesh")
class Election:
    """Elects one leader. The first candidate leads until it stops or is cut off, then the next one does."""

    def __init__(self, locks: LocalLocks, prefix: str, label: str = "") -> None:
        """Internal. Only zmesh creates these objects."""
        self._locks = locks
        self._store = locks.store
        self._prefix = prefix
        self._label = label

    def lead(
        self, value: bytes = b"", *, ttl_s: float = TTL_S, timeout_s: float | None = None, raise_if_lost: bool = False
    ) -> Lock:
        """Become a candidate: ``async with election.lead(b"my address") as term:`` waits until this candidate leads.

        Args:
            value: What other nodes see as ``ElectedLeader.value``.
            ttl_s: How long the leadership outlasts a leader that has crashed or is unreachable.
            timeout_s: How long to wait for the leadership, or None for no limit.
            raise_if_lost: Raise ``LockLost`` at the end of the block if the term was lost. By default, that is logged.
        """
        if not isinstance(value, bytes):
            raise UsageError(
                f"the value that a leader publishes in an election must be bytes, not {type(value).__name__}: encode "
                "it first"
            )
        ttl_s = checked_lock_ttl(ttl_s)
        return Lock(self._locks, self._prefix, ttl_s, timeout_s, value, label=self._label, raise_if_lost=raise_if_lost)

    async def leader(self) -> ElectedLeader | None:
        """The present leader, or None. Raises ``MinorityPartition``."""
        first = await read_holder(self._store, self._prefix, ANSWER_S)
        return _as_leader(first)

    async def watch(self) -> AsyncIterator[ElectedLeader | None]:
        """Yield the present leader, and then each new one."""
        waiting, revision = await self._store.items(self._prefix, ANSWER_S)
        last = holder(waiting)
        yield _as_leader(last)
        async with aclosing(self._holders(waiting, revision)) as holders:
            async for first in holders:
                if first != last:
                    last = first
                    yield _as_leader(first)

    async def _holders(self, waiting: list[KeyValue], revision: int) -> AsyncGenerator[KeyValue | None]:
        """Yield the holder after each change of the queue. If the store no longer keeps those, read the queue again."""
        while True:
            # A new candidate is always the youngest, so the queue stays in order.
            queue = {item.key: item for item in sorted(filter(is_candidate, waiting), key=queue_position)}
            with suppress(ChangesGone):
                async with aclosing(self._store.watch_pausable(Range(self._prefix), revision + 1)) as batches:
                    async for changes in batches:
                        for item in changes:
                            if is_candidate(item):
                                queue[item.key] = item
                            else:
                                queue.pop(item.key, None)
                        yield next(iter(queue.values()), None)
            waiting, revision = await self._read_when_available()
            yield holder(waiting)

    async def _read_when_available(self) -> tuple[list[KeyValue], int]:
        while True:
            with suppress(MinorityPartition):
                return await self._store.items(self._prefix, ANSWER_S)
            await asyncio.sleep(RESUME_RETRY_S)
