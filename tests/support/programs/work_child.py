"""A node as a process of its own: agent 100 can "work", and is in the queue "workers" of the group "jobs".

It never ends what it is asked, or answers. Arguments: the home directory, the node's name, the address of a node to
join by, "hold" or "answer".
"""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import zmesh
from tests.support.real_meshes import config


async def _main(home: str, node_id: str, address: str, how: str) -> None:
    async def handle(message: zmesh.AgentMessage) -> bytes:
        print("asked", flush=True)
        if how == "hold":
            await asyncio.get_running_loop().create_future()
        return b"100"

    async with zmesh.AgentNetwork(config(Path(home), node_id, bootstrap=(address,))) as network:
        agent = await network.register_agent(100, ["work"], handler=handle)
        await agent.join_group("jobs", queue="workers")
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    zmesh.run(_main(*sys.argv[1:]))
