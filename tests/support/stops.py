"""The ways in which a simulated program of ``directed.py`` can end."""

import asyncio
from contextlib import suppress

from zmesh.base.process.loop import Termination
from zmesh.tools import node_lifecycle
from zmesh.tools.framework.terminal import StopRequest
from zmesh.tools.node_agents import Application


async def normally(network):
    await network.leave_network()


async def by_ctrl_c(network, leave=normally):
    asyncio.current_task().cancel()
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(0)
    await leave(network)


async def by_sigterm(network):
    termination = Termination()
    termination.install()
    termination.is_signalled = True
    await network.leave_network()


async def as_zmesh_node(network, *, is_hurried=False):
    request = StopRequest(())
    async with node_lifecycle.running(network, Application(), request):
        request.hurry() if is_hurried else request.set()
    await network.leave_network()


ENDINGS = [normally, by_ctrl_c, as_zmesh_node]


async def stop(node, ending=normally):
    """End a node's program, and return how many seconds that took."""
    clock = asyncio.get_running_loop().time
    began = clock()
    await node.call(ending, node.network)
    return clock() - began
