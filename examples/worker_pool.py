"""A worker pool: load balancing, a slow worker, a worker that leaves, and a queue group.

python examples/worker_pool.py

One node sends requests, and another has four workers, of which one is slow. The example prints how many requests each
worker gets with round-robin, with least-outstanding routing, and with hedging after 20 ms. Then a worker is closed
while it has requests, and the others answer them. Finally, jobs are published to a topic: each job goes to one worker
of the queue group, and an observer outside that group sees every job.
"""

from __future__ import annotations

import asyncio
import contextlib
import tempfile
import time
from collections import Counter
from pathlib import Path

import zmesh

WORK = "resize"
SLOW = 1
LEAST = zmesh.Capability(WORK, zmesh.Choice.LEAST_OUTSTANDING)


class Pool:
    """The workers, and the number of requests that each has received."""

    def __init__(self, network: zmesh.AgentNetwork) -> None:
        self._network = network
        self.asked: Counter[int] = Counter()

    async def add(self, agent_id: int) -> zmesh.Agent:
        """Add a worker that takes 1 ms per request, or 100 ms if it is the slow worker."""

        async def work(message: zmesh.AgentMessage) -> bytes:
            self.asked[agent_id] += 1
            await asyncio.sleep(0.1 if agent_id == SLOW else 0.001)
            return b"done"

        agent = await self._network.register_agent(agent_id, [WORK], handler=work)
        await agent.join_group("jobs", queue="workers")
        return agent

    def shares(self) -> str:
        """Format the request count of each worker, and reset the counts."""
        asked, self.asked = self.asked, Counter()
        return ", ".join(f"{agent_id}: {asked[agent_id]}" for agent_id in sorted(asked))


async def ask(client: zmesh.Agent, to: zmesh.Capability, times: int, **how: object) -> float:
    """Send requests, four at a time, and return the highest latency in seconds."""
    slowest = 0.0

    async def some() -> None:
        nonlocal slowest
        for _ in range(times // 4):
            started = time.monotonic()
            await client.request(to, b"a picture", timeout_s=10.0, **how)  # type: ignore[arg-type]  # Options vary.
            slowest = max(slowest, time.monotonic() - started)

    await asyncio.gather(*(some() for _ in range(4)))
    return slowest


async def demonstrate(front: zmesh.AgentNetwork, back: zmesh.AgentNetwork) -> None:
    pool = Pool(back)
    workers = [await pool.add(agent_id) for agent_id in range(1, 5)]
    client = await front.register_agent(100)
    observer = await front.register_agent(101)
    await observer.join_group("jobs")
    for worker in workers:
        await front.registry.wait_for_agent(worker.agent_id)

    slowest = await ask(client, zmesh.Capability(WORK), 80)
    print(f"each in turn:          {pool.shares()}; the slowest answer took {slowest * 1000:.0f} ms")
    slowest = await ask(client, LEAST, 80)
    print(f"by what is outstanding: {pool.shares()}; {slowest * 1000:.0f} ms")
    slowest = await ask(client, zmesh.Capability(WORK), 80, idempotent=True, hedge_after_s=0.02)
    hedged = front.statistics().requests_hedged
    print(f"in turn, with hedges:  {pool.shares()}; {slowest * 1000:.0f} ms, {hedged} were asked of a second worker")

    asking = [asyncio.create_task(client.request(LEAST, b"a picture", idempotent=True)) for _ in range(40)]
    await asyncio.sleep(0)
    await workers.pop().close()
    answers = await asyncio.gather(*asking)
    print(f"a worker was closed:   {len(answers)} of 40 answered, by {pool.shares()}")

    receipts = [await client.publish("jobs", f"job {number}".encode()) for number in range(30)]
    for receipt in receipts:
        await receipt.handled()
    seen = [await anext(observer) for _ in receipts]
    print(f"a queue of a group:    {sum(pool.asked.values())} of 30 jobs taken, {pool.shares()}; {len(seen)} seen")


async def main() -> None:
    """Run the example on two nodes of a temporary mesh."""
    with tempfile.TemporaryDirectory() as home:
        settings = {"home": Path(home), "listen": "tcp://127.0.0.1:0", "mdns": False}
        # mypy cannot infer a separate type for each value of ``settings``.
        front = zmesh.AgentNetwork(zmesh.NetworkConfig(node_id="front", **settings))  # type: ignore[arg-type]
        back = zmesh.AgentNetwork(zmesh.NetworkConfig(node_id="back", **settings))  # type: ignore[arg-type]
        async with front:
            await back.join_network(front.info().addresses)
            try:
                await demonstrate(front, back)
            finally:
                await back.leave_network()


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        zmesh.run(main())
