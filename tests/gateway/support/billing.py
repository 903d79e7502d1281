"""For ``zmesh-node --agent``: a durable subscriber that always fails, and an agent that sends at a steady rate."""

from __future__ import annotations

import asyncio
import itertools

import zmesh

RATE = 10


@zmesh.subscriber("orders", queue="billing", durable=True)
async def bill(order: int) -> None:
    raise ConnectionError(f"the database is down, so order {order} is not billed")


class Clock:
    """Asked with an agent's id, it sends ``RATE`` messages per second there, until its node stops."""

    agent_id = 30
    capabilities = ("clock",)

    async def start(self, agent: zmesh.Agent) -> None:
        self._agent = agent

    async def handle(self, message: zmesh.AgentMessage) -> None:
        loop = asyncio.get_running_loop()
        began = loop.time()
        for number in itertools.count():
            await asyncio.sleep(began + number / RATE - loop.time())
            await self._agent.send(int(message.payload), b"tick")
