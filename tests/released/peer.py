"""Both sides of ``test_mixed_mesh.py``: each node offers the same things, and uses those of the other.

As a program, it is the node ``old``. Its arguments are a home directory and a join string.
"""

import asyncio
import json
import sys
from pathlib import Path

import zmesh

TIMEOUT_S = 60.0


class Peer:
    def __init__(self, network: zmesh.AgentNetwork, other: str) -> None:
        self.network = network
        self.name = network.node_id
        self.other = other
        self.inbox = asyncio.Queue()

    async def offer(self) -> None:
        def sign(text: str) -> str:
            return f"{text} by {self.name}"

        @zmesh.function(durable=True)
        async def job(context: zmesh.Context, text: str) -> str:
            return await context.step(sign, text)

        async def words(_message):
            for word in (b"one", b"two"):
                yield word

        await self.network.serve(sign, name=f"{self.name}_sign")
        await self.network.serve(job, name=f"{self.name}_as_job")
        await self.network.register_agent(None, [f"{self.name}_words"], handler=words)
        self.agent = await self.network.register_agent(None, [f"{self.name}_inbox"], handler=self.inbox.put_nowait)
        await self.agent.join_group(f"{self.name}_news")
        await self.network.state.put(self.name, b"weak")
        await self.network.state.strong(self.name, timeout_s=TIMEOUT_S).put(b"strong")

    async def use(self) -> dict[str, object]:
        """Call the other node in every way, and return what came back and what it has sent here."""
        network = self.network
        await network.registry.wait_for_capability(f"{self.other}_inbox", timeout_s=TIMEOUT_S)
        inbox = zmesh.Capability(f"{self.other}_inbox")
        await self.agent.send(inbox, b"plain")
        await (await self.agent.send(inbox, b"sealed", sealed=True)).handled(TIMEOUT_S)
        await (await self.agent.send(inbox, b"durable", durable=True, sealed=True)).handled(TIMEOUT_S)
        await (await self.agent.publish(f"{self.other}_news", b"published", durable=True)).handled(TIMEOUT_S)
        job = await network.remote(f"{self.other}_as_job").spawn(text="job")
        stream = self.agent.stream(zmesh.Capability(f"{self.other}_words"), b"", timeout_s=TIMEOUT_S)
        async with network.coordinator.lock("shared"):
            strong = await network.state.strong(self.other, timeout_s=TIMEOUT_S).get()
        weak = await network.state.get(self.other, consistency=zmesh.ConsistencyLevel.QUORUM)
        return {
            "call": await network.remote(f"{self.other}_sign", timeout_s=TIMEOUT_S)(text="call"),
            "job": await job.result(TIMEOUT_S),
            "stream": [item.decode() async for item in stream],
            "state": [weak.data.decode(), strong.decode()],
            "activity": (await network.activity(self.other)).node_id,
            "received": sorted([bytes((await self.inbox.get()).payload).decode() for _ in range(4)]),
        }


async def main(home: str, join: str) -> None:
    settings = {"node_id": "old", "listen": "tcp://127.0.0.1:0", "mdns": False, "preset": "patient"}
    async with zmesh.AgentNetwork(zmesh.NetworkConfig(home=Path(home), join=join, **settings)) as network:
        peer = Peer(network, "new")
        await peer.offer()
        print(zmesh.__file__, flush=True)
        print(json.dumps(await peer.use()), flush=True)
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
