"""How busy agents are known to be: by heartbeats and by answers, on a node that works and on one at rest."""

import asyncio

import pytest

import zmesh
from tests.support.meshes import simulated

LEAST_BUSY = zmesh.Capability("echo", zmesh.Choice.POWER_OF_TWO)
SETTLE_S = 12.3  # ends between two pulses


async def echo(message: zmesh.AgentMessage) -> bytes:
    await asyncio.sleep(float(message.payload or 0))
    return message.payload


async def two_workers_at_rest(mesh):
    """Agent 7 on ``a`` has chosen between 1 on ``b`` and 2 on ``c``, long ago. Agent 8 is beside agent 1."""
    a, b, c = await mesh.node("a"), await mesh.node("b"), await mesh.node("c")
    seven, eight = await a.register_agent(7), await b.register_agent(8)
    await b.register_agent(1, ["echo"], echo)
    await c.register_agent(2, ["echo"], echo)
    await asyncio.sleep(1.0)
    await seven.request(LEAST_BUSY, b"")
    await asyncio.sleep(SETTLE_S)
    return a, seven, eight


async def occupy(sender, agent_id, seconds):
    for _ in range(5):
        await sender.send(agent_id, str(seconds).encode())


def loads(network):
    return {route.agent_id: route.load for route in network.routes("echo")}


@simulated
async def test_routes_of_a_node_at_rest_follow_the_heartbeats(mesh):
    a, _, eight = await two_workers_at_rest(mesh)
    await occupy(eight, 1, 10)
    await asyncio.sleep(2.0)
    assert loads(a) == {1: 5, 2: 0}
    await asyncio.sleep(5.0)
    assert loads(a) == {1: 5, 2: 0}
    await asyncio.sleep(5.0)
    assert loads(a) == {1: 0, 2: 0}


@pytest.mark.parametrize("woken", [False, True], ids=["by the program", "by a handler"])
@simulated
async def test_the_first_choice_after_a_rest_knows_who_has_become_busy(mesh, woken):
    a, seven, eight = await two_workers_at_rest(mesh)

    async def choose(_message=None):
        answers = await asyncio.gather(*(seven.request(LEAST_BUSY, b"") for _ in range(4)))
        return bytes(answer.from_agent for answer in answers)

    await a.register_agent(9, handler=choose)
    await asyncio.sleep(SETTLE_S)
    await occupy(eight, 1, 50)
    await asyncio.sleep(2.0)
    chosen = (await eight.request(9, b"")).payload if woken else await choose()
    assert list(chosen) == [2] * 4


@simulated
async def test_an_agent_of_this_node_is_known_to_be_busy(mesh):
    a, seven, _ = await two_workers_at_rest(mesh)
    await a.register_agent(3, ["echo"], echo)
    await occupy(seven, 3, 10)
    await asyncio.sleep(1.0)
    assert loads(a)[3] == 5
    assert 3 not in {(await seven.request(LEAST_BUSY, b"")).from_agent for _ in range(20)}


@simulated
async def test_the_load_in_an_answer_counts_until_it_is_old(mesh):
    """The burst is too short for a heartbeat to tell of it, and so none tells of its end."""
    a, seven, _ = await two_workers_at_rest(mesh)
    await asyncio.gather(*(seven.request(LEAST_BUSY, b"") for _ in range(8)))
    await asyncio.sleep(0.03)  # between two samples of the load
    for agent_id in (1, 2):
        await occupy(seven, agent_id, 0.01)
    answer = await seven.request(LEAST_BUSY, b"")
    assert answer.ttl == 0  # the load has travelled in its place
    assert loads(a)[answer.from_agent] >= 5
    await asyncio.sleep(5.0)
    assert loads(a) == {1: 0, 2: 0}
    assert {(await seven.request(LEAST_BUSY, b"")).from_agent for _ in range(20)} == {1, 2}
