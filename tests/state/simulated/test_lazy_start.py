"""The node of ``zmesh.connect()`` begins its shared state late, and misses nothing by that."""

from __future__ import annotations

import asyncio

import zmesh
from tests.state.real.test_state import CAUSAL, STRONG, until_three_vote
from tests.support.meshes import SimulatedMesh, simulated
from tests.support.real_meshes import node_of, until
from zmesh.client.own_node import ClientNetwork
from zmesh.state.lazy_start import DELAY_S


async def late_client(mesh: SimulatedMesh, beside: zmesh.AgentNetwork) -> zmesh.AgentNetwork:
    config = mesh.network("client", client=True, bootstrap=beside.info().addresses).config
    client = ClientNetwork(config, mesh.simulation.world.host("client").process.planes)
    mesh.nodes.append(client)
    await client.join_network()
    return client


@simulated
async def test_a_client_keeps_the_causal_history_that_arrives_before_it_uses_state(mesh: SimulatedMesh) -> None:
    a = await mesh.node("a")
    await a.register_agent(7, handler=lambda _: b"written")
    await a.state.put("plan", b"1", consistency=CAUSAL)
    began = mesh.now
    client = await late_client(mesh, a)
    await (await client.register_agent()).request(7, b"")
    assert mesh.now - began < DELAY_S
    assert node_of(client).state_host.past.vectors == node_of(a).state_host.past.vectors != {}


@simulated
async def test_notices_reach_a_client_without_starting_its_stores(mesh: SimulatedMesh) -> None:
    a = await mesh.node("a")
    await a.register_agent(7, handler=lambda _: b"written")
    await a.state.put("plan", b"1")
    client = await late_client(mesh, a)
    await (await client.register_agent()).request(7, b"")
    assert node_of(client)._state_host is None
    store = node_of(client).state_host.weak
    assert store.noticed_writes.is_any_required(store.use_of("plan"), "plan")


@simulated
async def test_a_client_that_stays_knows_of_a_minority_without_having_used_state(mesh: SimulatedMesh) -> None:
    a, _ = await mesh.pair()
    await mesh.node("c")
    await a.state.put("plan", b"1", consistency=STRONG)
    await until_three_vote(a)
    client = await late_client(mesh, a)
    await asyncio.sleep(2 * DELAY_S)
    mesh.simulation.cut("b", "c")
    await until(lambda: client.statistics().is_in_minority, "it is in a minority")
