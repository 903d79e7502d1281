"""A new node behind a relay is not heard at once, and must not conclude that the voters are down."""

import asyncio
from contextlib import ExitStack

import pytest

import zmesh
from tests.support.directed import directed, hub_of
from tests.support.real_meshes import node_of
from zmesh.base.records import RelayAddress


@pytest.mark.parametrize(
    ("is_relayed", "age_s", "waits"), [(True, 1.0, True), (False, 1.0, False), (True, 20.0, False)]
)
@directed
async def test_only_a_new_relayed_node_waits_for_voters_that_it_cannot_hear(mesh, is_relayed, age_s, waits):
    servers = [await mesh.node(name, voter=True) for name in "abc"]
    await servers[0].call(lambda: servers[0].network.state.strong("key").put(b"1"))
    await asyncio.sleep(10.0)
    laptop = await mesh.node("laptop", voter=False)
    if is_relayed:
        await laptop.call(lambda: node_of(laptop.network).own_record.change(via=(RelayAddress("a", 8, 1),)))
    await asyncio.sleep(age_s)
    with ExitStack() as pauses:
        for name in "abc":
            pauses.enter_context(mesh.paused(name))
        writing = asyncio.ensure_future(laptop.call(lambda: laptop.network.state.strong("key").put(b"2")))
        await asyncio.sleep(5.5)  # longer than the default timeout
    (outcome,) = await asyncio.gather(writing, return_exceptions=True)
    assert isinstance(outcome, zmesh.MinorityPartition) is not waits, outcome


@directed
async def test_a_call_waits_for_relays_that_the_node_finds_after_the_call_began(mesh):
    server = await hub_of(mesh)
    laptop = await mesh.node("laptop", voter=False)
    with mesh.paused(server.name):
        locking = laptop.call(lambda: laptop.coordinator.lock("door", timeout_s=10).acquire())
        await asyncio.sleep(0.3)
        await laptop.call(lambda: node_of(laptop.network).own_record.change(via=(RelayAddress("hub", 8, 1),)))
        await asyncio.sleep(5.5)  # longer than the default timeout
    assert (await locking).is_held
