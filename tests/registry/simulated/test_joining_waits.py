"""What a node that has just started waits for, and what it does not."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest

import zmesh
from tests.registry.real.test_initial_sync import AGENT, CALLS, WORK
from tests.support.meshes import SimulatedMesh, simulated
from tests.support.real_meshes import PATIENCE_S, node_of, until
from zmesh.testing import Delay, Rule, inspect_node

SILENT = "tcp://late:7650"
AT_ONCE_S = 0.5  # a node waits 2 s for the initial sync


@simulated
async def test_a_node_that_is_alone_says_at_once_that_nobody_can_do_it(mesh: SimulatedMesh) -> None:
    async with asyncio.timeout(AT_ONCE_S):
        network = await mesh.node("alone")
        agent = await network.register_agent(7)
        for name, call in CALLS.items():
            if name != "durable send by capability":
                with pytest.raises(zmesh.UnknownAgent):
                    await call(network, agent)
        receipt = await agent.send(WORK, b"hello", durable=True)
        assert receipt.state is zmesh.MessageState.QUEUED, "durable work is stored for a later worker"


@contextlib.asynccontextmanager
async def before_the_initial_sync(mesh: SimulatedMesh) -> AsyncIterator[zmesh.AgentNetwork]:
    """A node that waits for an address at which nobody answers. The block must not wait with it."""
    network = mesh.network("early")
    joining = asyncio.create_task(network.join_network([SILENT]))
    async with asyncio.timeout(AT_ONCE_S):
        await until(lambda: network.is_joined, "it has started")
        yield network
    assert not node_of(network).initial_sync.are_met()
    await joining


@simulated
async def test_nobody_waits_for_the_initial_sync_beyond_the_timeout(mesh: SimulatedMesh) -> None:
    async with before_the_initial_sync(mesh) as network:
        agent = await network.register_agent(7)
        for to in (AGENT, WORK):
            with pytest.raises(zmesh.UnknownAgent):
                await agent.request(to, timeout_s=0.01)
            with pytest.raises(zmesh.UnknownAgent):
                await agent.send(to, ttl_ms=10)


@simulated
async def test_an_agent_of_the_same_node_is_not_waited_for(mesh: SimulatedMesh) -> None:
    async with before_the_initial_sync(mesh) as network:
        agent = await network.register_agent(7)
        await network.register_agent(AGENT, ["work"], handler=lambda message: b"done")
        assert (await agent.request(WORK)).payload == b"done"


@pytest.mark.parametrize(("preset", "waited_s"), [("lan", 3), ("patient", 30)])
@simulated
async def test_a_node_that_gets_no_answer_reports_it_and_keeps_asking(
    mesh: SimulatedMesh, preset: str, waited_s: int
) -> None:
    early = mesh.network("early", preset=preset)
    await early.join_network([SILENT])
    assert mesh.now == pytest.approx(waited_s, abs=AT_ONCE_S)
    (incident,) = inspect_node(early).incidents_of("nobody_answered")
    assert f"no node responded at {SILENT} within {waited_s} s" in incident.reason
    await mesh.network("late", preset=preset).join_network()
    await early.registry.wait_for_nodes(2, PATIENCE_S)


@simulated
async def test_a_seed_that_has_answered_and_delays_the_admission_is_not_reported_as_silent(mesh: SimulatedMesh) -> None:
    seed = await mesh.node("seed")
    robot = mesh.network("robot")
    with mesh.simulation.rules(Rule(("robot",), ("seed",), delay=Delay.uniform(0.3, 0.3))):
        joining = asyncio.create_task(robot.join_network(seed.info().addresses))
        await until(lambda: robot.is_joined and node_of(robot).control.awaited(), "the handshake is complete")
    with mesh.simulation.paused("seed"):
        await joining
        assert len(robot.registry.nodes()) == 1
    await robot.registry.wait_for_nodes(2, PATIENCE_S)
    assert inspect_node(robot).incidents_of("nobody_answered") == []


@simulated
async def test_a_machine_whose_bootstrap_address_is_silent_learns_that_it_has_its_own_mesh(mesh: SimulatedMesh) -> None:
    early = mesh.network("early", bootstrap=(SILENT,))
    await early.join_network()
    (incident,) = inspect_node(early).incidents_of("nobody_answered")
    assert "This machine has created its own mesh" in incident.reason
