"""``AuthorizedStore``: applies the mesh's policy above a Raft store that knows nothing of it, such as etcd."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing

from zmesh.errors import NetworkError
from zmesh.security.policy.enforcer import AccessControl
from zmesh.state.protocol.kv_store import KeyValue, Read, Txn, TxnDone
from zmesh.state.protocol.lease_clocks import HeldLease
from zmesh.state.strong.access_check import StrongAccessCheck
from zmesh.state.strong.store import StrongStore


def authorized(store: StrongStore, own: str, access: AccessControl) -> StrongStore:
    """A store that raises ``Refused`` for whatever the policy does not allow the node named ``own``."""
    return store if store.applies_policy else AuthorizedStore(store, own, access)


class AuthorizedStore(StrongStore):
    """Checks each request with ``StrongAccessCheck``, and passes it on.

    The check is made on keys, not on operations such as spawning or cancelling a job. zmesh's built-in Raft store
    makes the same check, and no operation can bypass it. A watch is checked again for each change.
    """

    applies_policy = True

    def __init__(self, store: StrongStore, own: str, access: AccessControl) -> None:
        """``own`` is the name of this node, whose rights are checked."""
        super().__init__(store.clock, mesh_id=store.mesh_id)
        self.held_leases = store.held_leases
        self.budget = store.budget
        self.compacts_by_age = store.compacts_by_age
        self.on_absence = store.on_absence
        self._store = store
        # Only a member of the Raft group knows which keys a lease has, so no lease is checked here.
        self._access_check = StrongAccessCheck(own, access, keys_of=lambda _: ())

    @property
    def absence(self) -> str:
        return self._store.absence

    @property
    def exists(self) -> bool:
        return self._store.exists

    async def wait_after_refusal(self, last_s: float) -> float:
        return await self._store.wait_after_refusal(last_s)

    async def transact(self, txn: Txn, timeout_s: float) -> TxnDone:
        self._access_check.check(txn)
        return await self._store.transact(txn, timeout_s)

    async def read(self, reads: tuple[Read, ...], timeout_s: float) -> TxnDone:
        self._access_check.check(Txn(compares=(), then=reads))
        return await self._store.read(reads, timeout_s)

    async def watch(self, watched: Read, since: int) -> AsyncGenerator[list[KeyValue]]:
        request = Txn(compares=(), then=(watched,))
        self._access_check.check(request)
        async with aclosing(self._store.watch(watched, since)) as batches:
            async for changes in batches:
                self._access_check.check(request)
                yield changes

    async def grant(self, ttl_s: float, timeout_s: float, lost: Callable[[], None]) -> HeldLease:
        return await self._store.grant(ttl_s, timeout_s, lost)

    async def renew(self, leases: list[int], timeout_s: float) -> Sequence[int]:
        return await self._store.renew(leases, timeout_s)

    async def revoke(self, lease: int, timeout_s: float) -> None:
        await self._store.revoke(lease, timeout_s)

    async def close(self, error: NetworkError) -> None:
        await self._store.close(error)
