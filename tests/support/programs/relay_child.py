"""A node that keeps copies for others and hears what they publish; it prints how many messages have come.

python -m tests.support.programs.relay_child HOME ADDRESS
"""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import zmesh


async def main(home: Path, address: str) -> None:
    config = zmesh.NetworkConfig(
        home=home, node_id="relay", listen="tcp://127.0.0.1:0", mdns=False, bootstrap=(address,)
    )
    async with zmesh.AgentNetwork(config) as network:
        agent = await network.register_agent(3)
        await agent.join_group("news")
        copies = asyncio.create_task(watch(network))
        print("ready", flush=True)
        async for message in agent:
            print(len(message.payload), flush=True)
        await copies


async def watch(network: zmesh.AgentNetwork) -> None:
    async for key in network.state.watch("door"):
        print(key, flush=True)


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), sys.argv[2]))
