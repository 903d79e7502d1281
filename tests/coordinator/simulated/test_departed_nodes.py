"""What a node keeps in memory about peers that come and go under ever new names, as containers do."""

from __future__ import annotations

import asyncio
import gc
from collections import deque
from collections.abc import Iterator

from tests.support.meshes import SimulatedMesh, simulated
from zmesh import Timings
from zmesh.node.network import node_of

TIMINGS = Timings(forget_after_s=40.0)
RUNNERS = {f"runner{number}" for number in range(4)}
CONTAINERS = (dict, list, tuple, set, deque)


def components_of(root: object) -> Iterator[object]:
    """The objects of zmesh that ``root`` refers to, directly or not, without those of the simulator."""
    seen = {id(root)}
    waiting = [root]
    while waiting:
        for each in gc.get_referents(waiting.pop()):
            module = str(type(each).__module__)
            is_component = module.startswith("zmesh.") and not module.startswith("zmesh.testing")
            if id(each) not in seen and (is_component or isinstance(each, CONTAINERS)):
                seen.add(id(each))
                waiting.append(each)
                if is_component:
                    yield each


@simulated
async def test_only_tables_with_a_limit_keep_the_names_of_nodes_that_are_no_longer_listed(mesh: SimulatedMesh) -> None:
    server = mesh.network("server", timings=TIMINGS)
    await server.join_network()
    publisher = await server.register_agent(1, handler=lambda message: None)
    for name in sorted(RUNNERS):
        runner = mesh.network(name, timings=TIMINGS)
        await runner.join_network(server.info().addresses)
        agent = await runner.register_agent(handler=lambda message: None)
        await agent.join_group("work")
        await server.registry.wait_for_agent(agent.agent_id)
        await (await publisher.publish("work", b"task", durable=True)).handled(10.0)
        await (await agent.send(1, b"result", durable=True)).handled(10.0)
        await runner.leave_network()
    await asyncio.sleep(2 * TIMINGS.forget_after_s)
    tables = {
        f"{type(component).__name__}.{name}"
        for component in components_of(node_of(server))
        for name, value in getattr(component, "__dict__", {}).items()
        if isinstance(value, dict | set) and RUNNERS.issubset(value)
    }
    assert tables == {"LinkTable._inbound", "Publisher._granted"}
