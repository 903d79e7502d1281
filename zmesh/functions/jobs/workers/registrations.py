"""A worker's *registration* is its key in the Raft store, which exists for as long as the worker's lease does.

Another worker may take over a job only when the job's worker is no longer registered. So each worker keeps itself
registered (``OwnRegistration``), and revokes the leases of those that have died (``RegisteredWorkers``).
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import Final

from zmesh.base.incidents import IncidentKind
from zmesh.coordinator.processes import ProcessDirectory
from zmesh.coordinator.retry import retry_until_available
from zmesh.errors import LeaseGone, NetworkError
from zmesh.functions.jobs.records import (
    encode_registration,
)
from zmesh.functions.jobs.replay.attempt import WorkerContext
from zmesh.functions.jobs.retry import STORE_TIMEOUT_S
from zmesh.state.protocol.kv_store import KeyValue, Put, Txn
from zmesh.state.protocol.lease_clocks import RENEWALS

# This is the shortest lease. It can be long, because other workers revoke a dead worker's lease at once.
LEASE_S: Final = 60.0
# A worker deletes expired finished jobs at least this often.
PRUNE_INTERVAL_S: Final = 3600.0


def incident_source(function: str) -> str:
    """Return the ``source`` of the incident that explains why this node cannot run a function's jobs."""
    return f"worker of {function}"


class OwnRegistration:
    """Keeps one worker registered until it leaves, and prunes the function's finished jobs meanwhile."""

    def __init__(self, name: str, context: WorkerContext, processes: ProcessDirectory) -> None:
        self._name = name
        self._context = context
        self._processes = processes
        self._store = context.store
        self._strong = context.store.strong
        self._keys = context.store.keys
        self._runtime = context.store.runtime
        # This is the id of the lease under which the worker is registered, or 0 if there is none to revoke.
        self._lease = 0
        self._lease_lost = asyncio.Event()
        # A worker that has left never registers again.
        self.has_left = False

    async def run(self) -> None:
        """Register again whenever the lease is lost.

        Losing the lease stops no job: only another worker's claim does.
        """
        strong = self._strong
        while self._should_be_registered():
            lease_lost = asyncio.Event()
            grant = partial(strong.grant, self._lease_duration_s(), lost=lease_lost.set)
            lease = await retry_until_available(grant, STORE_TIMEOUT_S)
            self._lease = lease.lease_id
            # Replace the event only now. If the old registration was deleted during the grant, that has set the old
            # event, and must not count as the loss of the new lease.
            self._lease_lost = lease_lost
            # The worker may have left during the grant. Registering now would keep its jobs claimed forever.
            if self.has_left:
                strong.held_leases.end_soon(self._lease)
                break

            with suppress(LeaseGone):
                txn = self._transaction()
                await retry_until_available(strong.transact, txn, STORE_TIMEOUT_S, except_on=(LeaseGone,))
                self._runtime.incidents.end(IncidentKind.JOBS_WAITING, source=incident_source(self._store.function))
                await self._prune_jobs_until_lease_is_lost()
            if self._lease:
                strong.held_leases.end_soon(self._lease)
        if self.has_left:
            # Wait until cancelled. If this method returned, the supervisor would start a new worker.
            await asyncio.Event().wait()

    def _lease_duration_s(self) -> float:
        """Return a duration that outlasts the longest allowed stall, even if that begins just before a renewal."""
        busy_s = max(self._processes.own_busy_limit_s(), self._runtime.max_block_s)
        # A lease is renewed ``RENEWALS`` times per duration. With 3, two thirds of it remain just before a renewal.
        return max(LEASE_S, busy_s * RENEWALS / (RENEWALS - 1))

    async def _prune_jobs_until_lease_is_lost(self) -> None:
        while not self._lease_lost.is_set():
            self._store.retention.prune_soon()
            with suppress(TimeoutError):
                async with asyncio.timeout(PRUNE_INTERVAL_S):
                    await self._lease_lost.wait()

    def _transaction(self) -> Txn:
        settings = self._context.settings
        writes = [Put(self._keys.worker + self._name, encode_registration(stall_reason=""), self._lease)]
        if settings.cron is not None:
            writes.append(Put(self._keys.scheduler + self._name, settings.fingerprint.encode(), self._lease))
        return Txn((), (*writes, Put(self._keys.directory_entry, b"")))

    def _should_be_registered(self) -> bool:
        is_current_incarnation = self._name.startswith(f"{self._processes.own()} ")
        return is_current_incarnation and not self.has_left

    def note_deleted(self, registration: KeyValue) -> None:
        """Register again if the deleted key was the current one, as when another worker has presumed this one dead."""
        if registration.lease == self._lease:
            self._lease_lost.set()

    # -- leaving -------------------------------------------------------------------------------------------------------

    async def leave(self) -> None:
        """Revoke the lease, which frees the worker's jobs and limits. If that fails, ``revoke_soon`` tries again."""
        self.has_left = True
        if self._lease:
            with suppress(NetworkError):
                await self._strong.revoke(self._lease, self._store.timeout_s)
                self._lease = 0

    def revoke_soon(self) -> None:
        """Revoke the lease in the background, once the worker has left."""
        if self._lease:
            self._strong.held_leases.end_soon(self._lease)

    def leave_with_node(self) -> None:
        """Let the lease end with the node. Not even ``revoke_soon`` revokes it after this call."""
        self.has_left = True
        self._lease = 0


class RegisteredWorkers:
    """One worker's copy of the registrations of all workers of its function, including its own."""

    def __init__(self, own_name: str, context: WorkerContext, processes: ProcessDirectory) -> None:
        self._own_name = own_name
        self._store = context.store
        self._processes = processes
        self._loop = asyncio.get_running_loop()
        # Other parts of the worker keep a reference to this dictionary, and so see each change.
        self.by_name: dict[str, KeyValue] = {}
        # This has the event loop time at which each registration in ``by_name`` was seen.
        self._seen_at: dict[str, float] = {}

    def put(self, name: str, registration: KeyValue) -> None:
        self.discard(name)
        self.by_name[name] = registration
        self._seen_at[name] = self._loop.time()

    def discard(self, name: str) -> None:
        self.by_name.pop(name, None)
        self._seen_at.pop(name, None)

    def is_responsible_for_revoking(self) -> bool:
        """Whether this worker is among the first few living ones, by name. Only those revoke leases."""
        earlier_processes = (name.rpartition(" ")[0] for name in self.by_name if name < self._own_name)
        return not self._processes.are_enough_up(earlier_processes)

    def revoke_dead(self, now: float, grace_s: float) -> list[str]:
        """Revoke the leases of workers that are gone, which frees their jobs. Returns the workers that are in doubt.

        A worker whose node is unknown counts as gone ``grace_s`` after its registration was seen.
        """
        leases = self._store.strong.held_leases
        in_doubt = []
        for name, registration in self.by_name.items():
            if name == self._own_name:
                continue
            node_id, _, _ = name.partition(" ")
            process, _, _ = name.rpartition(" ")
            is_overdue = now - self._seen_at[name] >= grace_s
            if self._processes.is_up(process):
                if not self._store.runtime.access.may_offer(node_id, self._store.function):
                    # The policy has excluded that worker, so it cannot even revoke its own lease.
                    leases.end_soon(registration.lease)
            elif self._processes.has_ended(process) or (is_overdue and self._processes.is_unknown(process)):
                leases.end_soon(registration.lease)
            else:
                in_doubt.append(name)
        return in_doubt
