"""A node that offers keyed agents: its lease, and the slots that it takes and hands over.

Keys are hashed into *slots*, and a table in the Raft store names the *host* that owns each slot (see ``table.py``). A
host's entry in that table and all its slots are attached to one lease, so they vanish together if the host dies.
``term`` is the ``Lock`` through which this node holds its lease.

A slot gets a new owner in one of two ways, and neither lets two nodes run the same agent:

- *Hand-over*: the owner stops the slot's agents, and then writes the next owner into the table. That host can serve the
  slot at once.
- *Claim*: a host takes a free slot. The last owner may only be cut off, and still rely on the last renewal of its
  lease. The new owner therefore waits until that renewal's *validity* has run out (see ``leases.py``).

For a quick failover, the oldest living host revokes the leases of hosts that count as dead, which frees their slots.

The table names an owner by the id of its host's agent. A free slot has the owner 0.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from typing import Final

import msgspec

from zmesh.base.incidents import IncidentLog
from zmesh.base.process.loop import finished
from zmesh.base.process.tasks import Tasks
from zmesh.coordinator.keyed.runner import KeyedRunner
from zmesh.coordinator.keyed.table import SLOTS, HostEntry, RegisteredHost, SlotTable, plan
from zmesh.coordinator.leases import AdaptiveLease, LeaseValidityTable
from zmesh.coordinator.retry import STEADY_BACKOFF, retry_until_available
from zmesh.coordinator.singletons import LEASE_CHECK_S, RETRY_S, OfferRetry
from zmesh.errors import LeaseGone, NetworkError
from zmesh.state.api.locks import Lock
from zmesh.state.api.strong_keys import Fence
from zmesh.state.protocol.kv_store import Compare, CompareTarget, Delete, Operation, Put, Relation, Txn
from zmesh.state.strong.locks import LocalLocks, lease_of
from zmesh.state.strong.store import ANSWER_S, StrongStore

logger = logging.getLogger("zmesh.work")

# One transaction claims at most this many slots.
MAX_SLOTS_PER_CLAIM: Final = 64


class LastSlots(Enum):
    """What a draining host does when no other host takes slots.

    A node that shuts down gets a *grace period* to finish its calls and jobs, which may still use keyed agents.
    """

    FREE = auto()  # Outside a grace period, the host frees its slots.
    KEEP = auto()  # During one, it keeps them.
    KEEP_AND_CLAIM = auto()  # Once a request has had to wait during one, it also claims all free slots.


class KeyedHost:
    """Registers this node as a host, and takes or hands over slots until they are divided as ``plan`` prescribes.

    After each change of the table, ``reconcile`` compares the slots that this node has with those that it should have,
    and starts a task for each difference: a claim or a hand-over. Each such task reconciles again when it ends.

    A free slot thus takes three passes. The first starts ``_claim``. When the table shows this node as the owner, the
    second starts ``_wait_until_usable``. After that wait, the third lets the runner serve the slot.
    """

    def __init__(
        self,
        table: SlotTable,
        runner: KeyedRunner,
        store: StrongStore,
        incidents: IncidentLog,
        entry: HostEntry,
        ttl_s: float,
        has_ended: Callable[[str], bool],
    ) -> None:
        """``entry`` describes this node. ``has_ended(process)`` says whether another host's lease may be revoked."""
        self._table = table
        self._runner = runner
        self._store = store
        self._incidents = incidents
        self._entry = entry
        self._ttl_s = ttl_s
        # A process ``is_gone`` once it counts as dead, and ``has_ended`` once that is certain enough to act on.
        self._has_ended = has_ended
        self._name = table.name
        self._agent_id = entry.agent_id
        # This lock has the lease under which this node is registered as a host.
        self._term: Lock | None = None
        self._validities = LeaseValidityTable(table.name, store)
        # The latest plan: the next owner of each slot that must move.
        self._next_owners: dict[int, int] = {}
        # A slot has at most one task at a time: ``_claim``, ``_wait_until_usable`` or ``_hand_over``.
        self._slots_with_task: set[int] = set()
        # The leases of other nodes that this node is revoking.
        self._revoking: set[int] = set()
        self._is_updating_entry = False
        self._last_slots = LastSlots.FREE
        # These tasks are cancelled when the lease ends.
        self._lease_tasks = Tasks(incidents)

    @property
    def is_draining(self) -> bool:
        """Whether this node hands over all its slots."""
        return self._entry.is_draining

    @property
    def refuses_slots(self) -> bool:
        """Whether this node gives up all its slots, even if no other host takes them."""
        return self._entry.is_draining and self._last_slots is LastSlots.FREE

    def set_draining(self, *, is_on: bool) -> None:
        """Begin to hand over all slots, or to take some again."""
        self._entry = msgspec.structs.replace(self._entry, is_draining=is_on)
        self.reconcile()

    def keep_last_slots(self, *, is_on: bool) -> None:
        """While no other host takes slots, continue to serve those of this node, although it is draining."""
        self._last_slots = LastSlots.KEEP if is_on else LastSlots.FREE
        self.reconcile()

    def claim_free_slots(self) -> None:
        """During a grace period, claim the slots that no other host takes, because a request needs one."""
        if self._last_slots is LastSlots.KEEP:
            self._last_slots = LastSlots.KEEP_AND_CLAIM
            self.reconcile()

    def rename(self, process: str) -> None:
        """Put the node's new incarnation into its entry."""
        self._entry = msgspec.structs.replace(self._entry, process=process)
        self.reconcile()

    # -- the lease -----------------------------------------------------------------------------------------------------

    async def offer(self) -> None:
        """Register this node as a host, and register it again whenever its lease is lost."""
        retry = OfferRetry(self._name, self._store)
        while True:
            # Each process has its own prefix, so hosts do not compete for this lock. Its key holds the host's entry.
            prefix = f"{self._table.prefix}node/{self._entry.process}/"
            entry = msgspec.msgpack.encode(self._entry)
            term = Lock(
                LocalLocks(self._store),
                prefix,
                self._ttl_s,
                timeout_s=None,
                value=entry,
                trust_s=self._entry.min_validity_s,
            )
            try:
                await term.acquire()
                self._begin_lease(term)
                await term.lost()
                logger.warning(
                    "this node has lost its lease, so it has stopped its keyed agents (virtual actors) of %r",
                    self._name,
                )
            except NetworkError as error:
                await retry.pause(error)
            finally:
                self._term = None
                # Without the lease, all agents must stop, because other nodes may run them now.
                for number in range(SLOTS):
                    self._runner.drop(number)
                await finished(self._release_lease(term))

    def _begin_lease(self, term: Lock) -> None:
        validity_writes = partial(self._validity_writes, term)
        adaptive = AdaptiveLease(self._name, self._store, term, term.fence.key, validity_writes, self._incidents)
        self._term = term
        self._lease_tasks.supervise(f"lease of {self._name}", adaptive.adapt)
        self.reconcile()

    async def _release_lease(self, term: Lock) -> None:
        """Cancel the tasks that depend on the lease, forget their progress, and give the lease up."""
        await self._lease_tasks.close()
        self._slots_with_task.clear()
        self._revoking.clear()
        self._is_updating_entry = False
        await term.release()

    def _entry_write(self, term: Lock) -> Put:
        """Return the write that stores this host's entry under its lease."""
        return Put(term.fence.key, msgspec.msgpack.encode(self._entry), lease_of(term).lease_id)

    def _validity_writes(self, term: Lock, validity_s: float) -> tuple[Operation, ...]:
        """Return the writes that store how long this node's renewals are valid.

        The value goes into the ``LeaseValidityTable``. The host's entry is written too, because ``AdaptiveLease`` uses
        that key's revision to reject a write that arrives late.
        """
        entry_write = self._entry_write(term)
        table_write = self._validities.write_for(term, validity_s, self._entry.min_validity_s)
        return entry_write, table_write

    async def _update_entry(self, term: Lock) -> None:
        """Update this node's entry in the table. If the entry is still outdated afterwards, ``reconcile`` retries."""
        with suppress(NetworkError):
            await self._store.transact(Txn((), (self._entry_write(term),)), ANSWER_S)
        # Give this node's copy of the table time to show the change, or ``reconcile`` would write it again at once.
        await asyncio.sleep(LEASE_CHECK_S)
        self._is_updating_entry = False

    # -- the plan ------------------------------------------------------------------------------------------------------

    def reconcile(self) -> None:
        """Compare the table with what this node should own and announce, and start tasks for the differences."""
        table = self._table
        term = self._term
        for number, slot in enumerate(table.slots):
            if slot.owner != self._agent_id:
                self._runner.drop(number)
        self._revoke_namesakes()

        # All further steps need a lease, and a table that already shows this host.
        if term is None or term.is_lost:
            return
        own_host = table.hosts.get(term.fence.key)
        if own_host is None:
            return

        stored = own_host.entry
        has_entry_changed = stored.is_draining != self.is_draining or stored.process != self._entry.process
        if has_entry_changed and not self._is_updating_entry:
            self._is_updating_entry = True
            self._spawn_then_reconcile(partial(self._update_entry, term))
        self._follow_plan(term, own_host)
        # A host may have died before its entry arrived, or before this node became responsible for removing it.
        self.revoke_dead_hosts()

    def _plan_moves(self) -> dict[int, int]:
        """Return the next owner of each slot that must move."""
        table = self._table
        if self._last_slots is LastSlots.FREE or any(not host.entry.is_draining for host in table.hosts.values()):
            return plan(table.hosts.values(), [slot.owner for slot in table.slots])
        # All hosts are draining, so ``plan`` would free every slot.
        if self._last_slots is LastSlots.KEEP:
            return {}
        return {number: self._agent_id for number, slot in enumerate(table.slots) if not slot.owner}

    def _follow_plan(self, term: Lock, own_host: RegisteredHost) -> None:
        """Claim the free slots that the plan assigns to this node, serve its own slots, and hand over the surplus."""
        table = self._table
        to_claim = []
        not_yet_usable = []
        self._next_owners = self._plan_moves()
        for number, slot in enumerate(table.slots):
            if number in self._slots_with_task:
                continue
            if slot.owner != self._agent_id:
                if not slot.owner and self._next_owners.get(number) == self._agent_id:
                    to_claim.append(number)
            elif slot.lease != own_host.lease:
                # A slot that is attached to an earlier lease of this node may belong to another node by now.
                continue
            elif slot.was_free:
                # The slot was claimed instead of handed over, so its last owner may still rely on its lease.
                not_yet_usable.append(number)
            elif number in self._next_owners:
                self._spawn_then_reconcile(partial(self._hand_over, number), [number])
            else:
                self._runner.serve(number, Fence(table.key_of(number), slot.revision), term)

        if not_yet_usable:
            self._spawn_then_reconcile(partial(self._wait_until_usable, not_yet_usable), not_yet_usable)
        for start in range(0, len(to_claim), MAX_SLOTS_PER_CLAIM):
            numbers = to_claim[start : start + MAX_SLOTS_PER_CLAIM]
            self._spawn_then_reconcile(partial(self._claim, numbers, own_host.lease), numbers)

    def _spawn_then_reconcile(self, work: Callable[[], Awaitable[None]], numbers: Sequence[int] = ()) -> None:
        """Run ``work`` in a task. ``_follow_plan`` skips the slots in ``numbers`` until that task is done."""

        async def step() -> None:
            await work()
            self._slots_with_task.difference_update(numbers)
            self.reconcile()

        self._slots_with_task.update(numbers)
        self._lease_tasks.supervise(f"slots of {self._name}", step)

    # -- moving slots --------------------------------------------------------------------------------------------------

    async def _claim(self, numbers: Sequence[int], lease: int) -> None:
        """Take free slots. If another node is quicker, this has no effect, and the table shows the owner."""
        keys = [self._table.key_of(number) for number in numbers]
        free = tuple(Compare(key, CompareTarget.VERSION, Relation.EQUAL, 0) for key in keys)
        puts = tuple(Put(key, b"%d" % self._agent_id, lease) for key in keys)
        try:
            await self._store.transact(Txn(free, puts), ANSWER_S)
        except NetworkError as error:
            logger.debug("this node could not take ownership of its share of the keys of %r: %s", self._name, error)
            await asyncio.sleep(RETRY_S)

    async def _wait_until_usable(self, numbers: Sequence[int]) -> None:
        """Mark newly claimed slots as usable, once their last owner no longer relies on its lease."""
        former = await self._validities.wait_for_expiry(max(self._table.min_validity_s, self._entry.min_validity_s))
        if former.entries:
            self._lease_tasks.spawn(self._validities.forget(former), f"former hosts of {self._name}")
        for number in numbers:
            self._table.slots[number].was_free = False
        self._table.notify()

    async def _hand_over(self, number: int) -> None:
        """End the agents of a slot, and hand it over to another node, or make it free."""
        revision = self._table.slots[number].revision
        is_vacant = await self._runner.vacate(
            number, is_wanted=lambda: number in self._next_owners, is_urgent=lambda: self.is_draining
        )
        if is_vacant and number in self._next_owners:
            await self._store_next_owner(number, revision)

    async def _store_next_owner(self, number: int, revision: int) -> None:
        """Give a vacant slot to its planned owner, or free it, unless its entry has changed since ``revision``."""
        slot = self._table.slots[number]
        key = self._table.key_of(number)
        next_owner = self._next_owners[number]
        host = self._table.host_of(next_owner)
        is_own = Compare(key, CompareTarget.MOD_REVISION, Relation.EQUAL, revision)
        operation: Operation = Delete(key) if host is None else Put(key, b"%d" % next_owner, host.lease)
        while True:
            try:
                await self._store.transact(Txn((is_own,), (operation,)), ANSWER_S)
                break
            except LeaseGone:
                # The other node is gone, and nothing has changed, so this node keeps the slot.
                return
            except NetworkError as error:
                # The transaction may have taken effect. Its condition makes it safe to repeat.
                logger.debug(
                    "could not hand over key partition %d of %r to another node: %s", number, self._name, error
                )
                await asyncio.sleep(RETRY_S)
        # The table may not show the change yet, but this node must not use the slot any more.
        if slot.revision == revision:
            slot.owner = next_owner

    # -- other hosts ---------------------------------------------------------------------------------------------------

    def revoke_dead_hosts(self) -> None:
        """Revoke the leases of hosts that have died or restarted. Only the oldest living host does this."""
        hosts = self._table.hosts.values()
        term = self._term
        living = [host for host in hosts if not self._table.is_gone(host.entry.process)]
        oldest = min(living, key=lambda host: host.since, default=None)
        is_oldest = oldest is not None and oldest.entry.process == self._entry.process
        if term is None or not is_oldest:
            return
        for host in hosts:
            if self._table.is_gone(host.entry.process) and host.lease not in self._revoking:
                self._revoking.add(host.lease)
                self._lease_tasks.spawn(self._revoke(host, term), f"dead hosts of {self._name}")

    def _revoke_namesakes(self) -> None:
        """Revoke the lease of an earlier process with this one's incarnation, which a restored disk can repeat.

        Other hosts take that process for this one, and this one could not register until the lease had expired.
        """
        held_leases = self._store.held_leases
        for host in self._table.hosts.values():
            is_namesake = host.entry.process == self._entry.process and host.lease not in held_leases
            if is_namesake and not held_leases.is_ending(host.lease):
                held_leases.end_soon(host.lease)

    async def _revoke(self, host: RegisteredHost, term: Lock) -> None:
        try:
            # If the store refuses, the lease expires by itself.
            with suppress(NetworkError):
                await retry_until_available(self._revoke_if_ended, host, term, backoff=STEADY_BACKOFF)
        finally:
            self._revoking.discard(host.lease)

    async def _revoke_if_ended(self, host: RegisteredHost, term: Lock) -> None:
        """Revoke a dead host's lease. Wait until this node's own lease is valid, to be sure that it is not isolated."""
        while not term.is_held:  # noqa: ASYNC110  # no event marks a renewal
            await asyncio.sleep(LEASE_CHECK_S / 5)
        if self._has_ended(host.entry.process):
            await self._store.revoke(host.lease, ANSWER_S)
