"""The released node of ``test_mixed_wide_mesh.py``. Its arguments are a home directory and a join string.

It subscribes as soon as it knows the mesh, and answers each message on another group.
"""

import asyncio
import sys
from pathlib import Path

from msgspec.structs import replace

import zmesh
from zmesh.base.config import PRESETS


async def main(home: str, join: str) -> None:
    for name, preset in PRESETS.items():
        PRESETS[name] = replace(preset, membership=replace(preset.membership, near_size=1))
    settings = {"node_id": "old", "listen": "tcp://127.0.0.1:0", "mdns": False, "preset": "patient"}
    async with zmesh.AgentNetwork(zmesh.NetworkConfig(home=Path(home), join=join, **settings)) as network:
        await network.registry.wait_for_nodes(4, 60)
        agent = await network.register_agent()
        await agent.join_group("orders.*")
        print(zmesh.__file__, flush=True)
        async for message in agent:
            await agent.publish("answers", message.payload)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
