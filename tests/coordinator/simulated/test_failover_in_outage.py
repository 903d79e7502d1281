"""A host of keyed agents restarts while the Raft store is unavailable."""

import asyncio

from tests.coordinator.simulated.test_renumbered_work import Named
from tests.support.directed import directed
from zmesh.coordinator.retry import retry_until_available
from zmesh.state.strong.store import ANSWER_S

KEYS = [f"key-{number}" for number in range(12)]


async def ask_all(node, agents, timeout_s):
    await asyncio.gather(*(node.call(agents.request, key, timeout_s=timeout_s) for key in KEYS))


@directed
async def test_keys_move_when_the_store_returns_instead_of_when_the_lease_expires(mesh):
    store = await mesh.node("store", voter=True)
    hosts = first, dying = [await mesh.node(name, voter=False) for name in ("first", "dying")]
    agents, _ = [await host.call(host.coordinator.keyed, "named", Named) for host in hosts]
    await asyncio.sleep(5.0)
    await ask_all(first, agents, 5.0)
    store.host.disk.conditions.capacity_bytes = store.host.disk.used_bytes
    await dying.start()
    await asyncio.sleep(ANSWER_S + 1.0)  # the first attempt to revoke the lease fails
    store.host.disk.conditions.capacity_bytes = None
    await first.call(retry_until_available, first.network.state.strong("key").put, b"")
    await ask_all(first, agents, 3.0)
