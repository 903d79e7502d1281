"""How long the next holder of work waits for those before it, on the virtual clock."""

import asyncio

import pytest

from tests.support.directed import directed
from zmesh.coordinator.leases import LeaseValidityTable
from zmesh.state.protocol.kv_store import KeyValue
from zmesh.state.protocol.lease_clocks import GRACE

pytestmark = pytest.mark.computes

TRIP_S = 0.5
VALIDITIES = "~work/account//trust/node/"


class DistantStore:
    """Each answer takes ``TRIP_S``. Ten holders have a stored validity, and all but the last have ended."""

    def __init__(self):
        self.clock = asyncio.get_running_loop().time
        self.deleted = []

    async def items(self, _prefix, _timeout_s):
        await asyncio.sleep(TRIP_S)
        return [KeyValue(f"{VALIDITIES}{number}", b"%d" % number, 1, 1, 1, 0) for number in range(10)], 1

    async def value(self, key, _timeout_s):
        await asyncio.sleep(TRIP_S)
        return KeyValue(key, b"", 1, 1, 1, 0) if key == "~work/account/node/9" else None

    async def transact(self, txn, _timeout_s):
        await asyncio.sleep(TRIP_S)
        self.deleted += [delete.key for delete in txn.then]


@directed
async def test_a_take_over_waits_for_the_longest_validity_and_not_for_their_number(mesh):
    began = mesh.now
    await LeaseValidityTable("account", DistantStore()).wait_for_expiry(0.6)
    assert mesh.now - began == pytest.approx(8 * GRACE, abs=0.01)


@directed
async def test_a_validity_stays_stored_until_it_has_passed_since_it_was_read(mesh):
    store = DistantStore()
    table = LeaseValidityTable("account", store)
    began = mesh.now
    await table.forget(await table.wait_for_expiry(0.6))
    assert mesh.now - began == pytest.approx(8 * GRACE + 3 * TRIP_S, abs=0.01)
    assert store.deleted == [f"{VALIDITIES}{number}" for number in range(9)]
