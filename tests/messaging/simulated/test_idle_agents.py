"""An idle agent costs its node no periodic work."""

import asyncio

import pytest

from tests.support.calls import counting_calls
from tests.support.meshes import simulated

CROWD = range(100, 400)


async def answer_slowly(message):
    await asyncio.sleep(0.3)
    return message.payload


def refuse(_message):
    raise ValueError("no")


async def calls_beside_a_busy_agent(caller):
    with counting_calls() as calls:
        for _ in range(5):
            await asyncio.gather(*(caller.request(2, b"") for _ in range(3)))
            await asyncio.sleep(2)
    return calls.total()


@pytest.mark.parametrize("handler", [answer_slowly, refuse])
@simulated
async def test_agents_that_have_become_idle_add_no_calls(mesh, handler):
    node = await mesh.node("alpha")
    caller = await node.register_agent(1)
    await node.register_agent(2, ["busy"], answer_slowly, concurrency=1)
    await asyncio.sleep(10)
    alone = await calls_beside_a_busy_agent(caller)

    for agent_id in CROWD:
        await node.register_agent(agent_id, ["crowd"], handler)
    await asyncio.gather(*(caller.request(agent_id, b"") for agent_id in CROWD), return_exceptions=True)
    await asyncio.sleep(400)
    assert await calls_beside_a_busy_agent(caller) < alone + 5 * len(CROWD)
