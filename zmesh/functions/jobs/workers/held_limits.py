"""``HeldLimits``: acquires and releases a job's share of its function's rate limit and per-key concurrency limit."""

from __future__ import annotations

import asyncio
from typing import NoReturn

import msgspec

from zmesh.coordinator.retry import retry_until_available
from zmesh.functions.jobs.dispatch.key_limiter import GATE_DIGITS
from zmesh.functions.jobs.dispatch.messages import Offer
from zmesh.functions.jobs.dispatch.rate_limiter import RatePermit
from zmesh.functions.jobs.records import unchanged
from zmesh.functions.jobs.retry import STORE_TIMEOUT_S, delete_all
from zmesh.functions.jobs.store import JobStore
from zmesh.state.protocol.kv_store import Compare, CompareTarget, Put, Relation, Txn


class HeldLimits:
    """A worker's writes for the mesh-wide limits.

    The transaction that claims a job also writes up to three keys for the limits:

    - A *permit* allows one start under the rate limit. It is returned once the job has started (see ``RateLimiter``).
    - A *hold* shows that the attempt uses a concurrency key. It is deleted when the attempt ends (see ``KeyLimiter``).
    - A *gate* counts claims, so that simultaneous claims cannot exceed the limit of a concurrency key.

    Permits and holds are released in the background.
    """

    def __init__(self, worker: str, store: JobStore) -> None:
        self._worker = worker
        self._store = store
        # The permit and the hold of each job, by job id.
        self._permits: dict[str, Put] = {}
        self._holds: dict[str, str] = {}
        self._permit_returns: list[Txn] = []
        self._stale_holds: list[str] = []
        self._wakeup = asyncio.Event()

    def acquire(self, offer: Offer, lease: int) -> Txn:
        """Return the conditions and writes to add to the transaction that claims the offered job."""
        keys = self._store.keys
        conditions = []
        writes = []
        if offer.permit is not None:
            number, revision = offer.permit
            permit = self._put_permit(f"{keys.permit}{number}", self._worker)
            self._permits[offer.job_id] = permit
            conditions.append(unchanged(permit.key, revision))
            writes.append(permit)
        if offer.concurrency_key:
            hold = f"{keys.hold}{offer.concurrency_key} {offer.revision} {lease}/{offer.job_id}"
            self._holds[offer.job_id] = hold
            writes.append(Put(hold, self._worker.encode(), lease))
        # The gate is written last, so that a dispatcher that sees the new gate has also seen the claim.
        if offer.gate_below:
            # Concurrency keys are hashes, and those with the same first digits share a gate. Each write increments the
            # gate's version, and the claim fails once that has reached ``gate_below``.
            gate = keys.gate + offer.concurrency_key[:GATE_DIGITS]
            conditions.append(Compare(gate, CompareTarget.VERSION, Relation.LESS, offer.gate_below))
            writes.append(Put(gate, b""))
        return Txn(tuple(conditions), tuple(writes))

    def forget(self, job_id: str) -> None:
        """Forget the limits of a job whose claim has certainly written nothing."""
        self._permits.pop(job_id, None)
        self._holds.pop(job_id, None)

    def release_permit(self, job_id: str) -> None:
        """Return the permit of a job that has started, or will not start. Further calls do nothing."""
        permit = self._permits.pop(job_id, None)
        if permit is not None:
            is_held = Compare(permit.key, CompareTarget.VALUE, Relation.EQUAL, permit.value)
            self._permit_returns.append(Txn((is_held,), (self._put_permit(permit.key, ""),)))
            self._wakeup.set()

    def release_hold(self, job_id: str) -> None:
        """Release the hold of a job, once none of its tasks and threads runs on this worker any more."""
        if job_id in self._holds:
            self._stale_holds.append(self._holds.pop(job_id))
            self._wakeup.set()

    async def run(self) -> NoReturn:
        """Write the releases to the store, until cancelled. Raises ``Refused``, and ``PeerLost`` if the node leaves."""
        strong = self._store.strong
        while True:
            await self._wakeup.wait()
            self._wakeup.clear()
            returns = [retry_until_available(strong.transact, txn, STORE_TIMEOUT_S) for txn in self._permit_returns]
            writes = asyncio.gather(delete_all(strong, self._stale_holds), *returns, return_exceptions=True)
            self._permit_returns = []
            self._stale_holds = []
            for outcome in await writes:
                if isinstance(outcome, BaseException):
                    raise outcome

    def _put_permit(self, key: str, worker: str) -> Put:
        """Return the write that gives a permit to ``worker``, or frees the permit if ``worker`` is empty."""
        return Put(key, msgspec.msgpack.encode(RatePermit(worker, self._store.runtime.wall_ms())))
