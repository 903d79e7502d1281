"""How long the first write to a shard waits for the values that it replaces."""

import asyncio

from tests.support.directed import directed
from zmesh import ConsistencyLevel
from zmesh.testing.conditions import Conditions, Delay


async def server_and_laptop(mesh, delay_s, **settings):
    server = await mesh.node("server", **settings)
    await server.call(server.network.state.set("online").add, "ann")
    await server.call(server.network.state.put, "epoch", b"", consistency=ConsistencyLevel.QUORUM)
    laptop = await mesh.node("laptop", voter=False, **settings)
    for pair in (("server", "laptop"), ("laptop", "server")):
        mesh.world.network.describe(*pair, Conditions(Delay.uniform(delay_s, delay_s)))
    return server, laptop


@directed
async def test_a_first_removal_waits_for_a_slow_replica_and_later_writes_stay_behind_it(mesh):
    server, laptop = await server_and_laptop(mesh, 0.4, preset="wan")
    online = laptop.network.state.set("online")
    await asyncio.gather(laptop.call(online.delete), laptop.call(online.add, "bob"))
    await asyncio.sleep(8.0)
    assert await server.call(server.network.state.set("online").value) == ["bob"]


@directed
async def test_additions_wait_for_a_silent_replica_for_one_second_in_all(mesh):
    _, laptop = await server_and_laptop(mesh, 0.001, preset="wan")
    with mesh.paused("server"):
        began = mesh.now
        for name in "abc":
            await laptop.call(laptop.network.state.set("online").add, name)
        assert 0.9 < mesh.now - began < 1.2


@directed
async def test_a_first_removal_does_not_wait_for_a_replica_that_is_down(mesh):
    _, laptop = await server_and_laptop(mesh, 0.001)
    with mesh.paused("server"):
        began = mesh.now
        await laptop.call(laptop.network.state.set("online").discard, "ann")
        assert mesh.now - began < 1.5
