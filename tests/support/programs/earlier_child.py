"""A program for an earlier version of zmesh: agent 30 is in the group ``jobs``, agent 31 in its queue, 32 can "work".

Each prints what it gets. Then it sends a durable message to agent 9. Arguments: the home directory, a join string.
"""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import zmesh


async def _main(home: str, join: str) -> None:
    def handle(message: zmesh.AgentMessage) -> None:
        print(message.to_agent, message.payload.decode(), flush=True)

    config = zmesh.NetworkConfig(home=Path(home), node_id="old", listen="tcp://127.0.0.1:0", mdns=False, join=join)
    async with zmesh.AgentNetwork(config) as network:
        await (await network.register_agent(30, handler=handle)).join_group("jobs")
        await (await network.register_agent(31, handler=handle)).join_group("jobs", queue="workers")
        worker = await network.register_agent(32, ["work"], handler=handle)
        print("ready", flush=True)
        await worker.send(9, b"from an earlier version", durable=True)
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(_main(*sys.argv[1:]))
