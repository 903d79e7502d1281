"""A ZeroMQ program's agent on a simulated node, which drops broadcasts for it."""

import itertools
import json

from tests.support.meshes import simulated
from tests.support.real_meshes import node_of
from zmesh import Encoding
from zmesh.frontend.authorization import ClientRights, Frontend
from zmesh.gateway.zeromq.agents import RegisterArguments, ZeromqAgent

BROADCASTS = 30


@simulated
async def test_agent_is_told_of_the_broadcasts_that_it_has_missed_while_it_was_busy(mesh):
    a, b = await mesh.pair(window_bytes=64 * 1024)
    rights = ClientRights(b, Frontend.ZEROMQ)
    tasks = node_of(b).plane.runtime.tasks
    program = await ZeromqAgent.register(rights, RegisterArguments(id=3), itertools.count(1), tasks)
    items = []

    async def send_part(*parts):
        items.extend(map(json.loads, parts))

    def count(kind):
        return sum(item.get("kind") == kind for item in items)

    tasks.spawn(program.deliver(Encoding.JSON, send_part))
    heard = []
    await b.register_agent(handler=heard.append)
    speaker = await a.register_agent()
    await mesh.simulation.until(lambda: a.registry.agent(3), 5)
    await speaker.send(3, b"This occupies the agent until it is acknowledged.")
    await mesh.simulation.until(lambda: count("message"), 5)
    for _ in range(BROADCASTS):
        await speaker.broadcast(bytes(30_000))
    await mesh.simulation.until(lambda: len(heard) == BROADCASTS, 30)
    (unacknowledged,) = program.buffer.entries.values()
    program.buffer.end(unacknowledged)
    await mesh.simulation.until(lambda: any("missed" in item for item in items), 5)
    missed = sum(item.get("missed", 0) for item in items)
    assert missed == b.statistics().lost_topic_gap == BROADCASTS - count("broadcast")
