"""A node keeps no link whose session has ended: each may hold a window of frames."""

import asyncio
import gc

from tests.support.meshes import simulated
from zmesh.messaging.links.link import Link


@simulated
async def test_an_agent_that_has_answered_keeps_no_links_to_earlier_processes(mesh):
    async with mesh.network("server") as server:
        await server.register_agent(9, handler=lambda message: b"here")
        for _ in range(5):
            async with mesh.network("visitor", bootstrap=server.info().addresses) as visitor:
                await (await visitor.register_agent()).request(9, b"")
        await asyncio.sleep(2.0)
        gc.collect()
        assert sum(type(each) is Link and each.node_id == "visitor" for each in gc.get_objects()) <= 1
