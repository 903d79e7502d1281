"""``zmesh drain`` with a machine's name covers all programs of that machine."""

import asyncio

import pytest

import zmesh
from tests.support.directed import DirectedNode, directed
from tests.support.real_meshes import node_of
from zmesh.testing.environment.machine import SimulatedMachine

EMBED = zmesh.Capability("embed")
POLICY = b"""
[administrators]
nodes = ["alpha"]
may.do = "everything"

[others]
nodes = ["beta"]
may.subscribe-to = ["news"]
"""


async def program_on(mesh, machine, name=None, work_s=0.0):
    """Start a program whose agent answers with the name of its node."""
    program = await DirectedNode(mesh, "").start_on(machine, name)

    async def work(_message):
        await asyncio.sleep(work_s)
        return program.name.encode()

    await program.call(program.network.register_agent, capabilities=["embed"], handler=work)
    return program


def drain(asker, name, timeout_s=5.0, *, is_on=True):
    return asker.call(node_of(asker.network).machine_drain.ask, name, timeout_s, is_on=is_on)


async def who_works(asker):
    await asyncio.sleep(1.5)
    return {(await asker.call(asker.network.request, EMBED)).payload.decode() for _ in range(20)}


@directed
async def test_drain_of_a_machine_waits_for_each_of_its_programs(mesh):
    alpha = await program_on(mesh, SimulatedMachine(mesh, "alpha"))
    beta = SimulatedMachine(mesh, "beta")
    await program_on(mesh, beta)
    await program_on(mesh, beta, "beta/vault", work_s=8.0)
    slow = zmesh.Capability("embed", node="beta/vault")
    request = alpha.call(alpha.network.request, slow, wait_for_ready=True, timeout_s=20)
    await asyncio.sleep(2.0)

    outcome = await drain(alpha, "beta", 1.0)
    assert {name: left.handlers for name, left in outcome.left.items()} == {"beta": 0, "beta/vault": 1}
    assert await who_works(alpha) == {"alpha"}
    assert not any((await drain(alpha, "beta", 10.0)).left.values())
    assert request.result().payload == b"beta/vault"


@pytest.mark.parametrize("delay_s", [-0.02, -0.001, 0.0, 0.001, 0.02, 2.0])
@directed
async def test_program_that_starts_during_a_drain_takes_no_work(mesh, delay_s):
    alpha = await program_on(mesh, SimulatedMachine(mesh, "alpha"))
    beta = SimulatedMachine(mesh, "beta")
    await program_on(mesh, beta)
    # The late program gets a name that the mesh lists as having left.
    earlier = await program_on(mesh, beta)
    assert await who_works(alpha) == {"alpha", "beta", "beta/2"}
    await earlier.leave()
    earlier.host.kill()

    async def start_late():
        await asyncio.sleep(1.0 + delay_s)
        await program_on(mesh, beta)

    starting = asyncio.create_task(start_late())
    await asyncio.sleep(1.0)
    assert not (await drain(alpha, "beta")).silent
    await starting
    assert await who_works(alpha) == {"alpha"}
    await drain(alpha, "beta", is_on=False)
    assert await who_works(alpha) == {"alpha", "beta", "beta/2"}


@directed
async def test_drain_outlasts_the_programs_and_their_own_maintenance(mesh):
    alpha = await program_on(mesh, SimulatedMachine(mesh, "alpha"))
    beta = SimulatedMachine(mesh, "beta")
    first = await program_on(mesh, beta)
    await drain(first, None)
    first.host.kill()
    first, second = await program_on(mesh, beta), await program_on(mesh, beta)
    await first.call(first.network.set_maintenance, False)
    await second.call(second.network.set_maintenance, True)
    assert await who_works(alpha) == {"alpha"}
    with pytest.raises(zmesh.Refused, match="whole machine of node beta/2 is drained"):
        await drain(alpha, "beta/2", is_on=False)
    with pytest.raises(zmesh.Refused, match="whole machine of node beta is drained"):
        await alpha.call(alpha.network.end_maintenance, "beta")
    await drain(alpha, "beta", is_on=False)
    assert await who_works(alpha) == {"alpha", "beta"}


@directed
async def test_drain_of_one_node_leaves_the_other_programs_alone(mesh):
    alpha = await program_on(mesh, SimulatedMachine(mesh, "alpha"))
    beta = SimulatedMachine(mesh, "beta")
    first, _, _ = [await program_on(mesh, beta) for _ in range(3)]
    await asyncio.sleep(1.0)
    await first.call(first.network.drain)
    assert list((await drain(alpha, "beta/2")).left) == ["beta/2"]
    assert await who_works(alpha) == {"alpha", "beta/3"}


@directed
async def test_drain_names_a_frozen_program_but_not_one_that_ends(mesh):
    alpha = await program_on(mesh, SimulatedMachine(mesh, "alpha"))
    beta = SimulatedMachine(mesh, "beta")
    _, frozen, killed = [await program_on(mesh, beta) for _ in range(3)]
    await asyncio.sleep(1.0)
    mesh.pause(frozen.name)
    draining = drain(alpha, "beta", 1.0)
    await asyncio.sleep(0.1)
    killed.host.kill()
    outcome = await draining
    assert (list(outcome.left), outcome.silent) == (["beta"], ["beta/2"])
    mesh.resume(frozen.name)


@directed
async def test_only_an_administrator_or_the_machine_itself_drains_it(mesh):
    alpha = await program_on(mesh, SimulatedMachine(mesh, "alpha"))
    beta = SimulatedMachine(mesh, "beta")
    first, _ = [await DirectedNode(mesh, "").start_on(beta) for _ in range(2)]
    await asyncio.sleep(1.0)
    await alpha.call(alpha.network.apply_policy, POLICY)
    with pytest.raises(zmesh.Refused, match="does not allow beta"):
        await drain(first, "alpha")
    assert await who_works(alpha) == {"alpha"}
    assert sorted((await drain(first, None)).left) == ["beta", "beta/2"]
    with pytest.raises(zmesh.UsageError, match="no machine or node 'betta'"):
        await drain(alpha, "betta")
