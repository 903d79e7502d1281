"""A node of an earlier version in the group "camera": it prints what it gets, and publishes a burst when asked."""

import asyncio
import sys
from pathlib import Path

import zmesh


async def main(home: str, invitation: str) -> None:
    config = zmesh.NetworkConfig(
        home=Path(home), node_id="old", listen="tcp://127.0.0.1:0", mdns=False, join=invitation
    )
    async with zmesh.AgentNetwork(config) as network:
        agent = await network.register_agent(31)
        await network.registry.wait_for_nodes(2)
        await agent.join_group("camera")
        print("ready", flush=True)
        async for message in agent:
            print(message.payload.decode(), network.statistics().lost_topic_gap, flush=True)
            if message.payload == b"burst":
                for number in range(100):
                    await agent.publish("camera", b"%d" % number)


asyncio.run(main(*sys.argv[1:]))
