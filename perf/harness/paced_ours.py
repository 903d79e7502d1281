"""zmesh's sender and receiver for ``paced.py``, on one machine or on two."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any

import zmesh
from harness import mesh, paced
from harness.launcher import RUN_S, START_S, Channel, Job, Values
from harness.paced import AGENTS, PAYLOAD, TRAFFIC, ArrivalLog, ClockOffset, PacedEvent, PacedPair, Send, Traffic

# The server's agent has this capability, and the names of the topics start with it.
PACED = "perf.paced"
LOCAL_RECEIVERS = range(1, AGENTS + 1)


async def _open_receivers(network: zmesh.AgentNetwork, log: ArrivalLog, agent_ids: Sequence[int | None]) -> list[int]:
    """Register the receiving agents and the subscriber, and return the agents' ids."""

    async def handle(message: zmesh.AgentMessage) -> None:
        log.record(*PAYLOAD.unpack(message.payload))

    receivers = [(await network.register_agent(each, handler=handle)).agent_id for each in agent_ids]

    @zmesh.subscriber(_topic_name(receivers, "*"))
    async def record_event(event: PacedEvent) -> None:
        log.record(event.run, event.number)

    await network.serve(record_event)
    return receivers


def _topic_name(receivers: Sequence[int], last_part: int | str) -> str:
    """Return a name that includes an agent's id, so that no other server of the mesh receives the events."""
    return f"{PACED}.{min(receivers)}.{last_part}"


async def open_sender(network: zmesh.AgentNetwork, traffic: Traffic, receivers: Sequence[int]) -> Send:
    for agent_id in receivers:
        await network.registry.wait_for_agent(agent_id, timeout_s=START_S)
    lanes = traffic.lanes
    if traffic.uses_topics:
        topics = [network.topic(_topic_name(receivers, lane), PacedEvent) for lane in range(lanes)]
        return lambda run, number: topics[number % lanes].publish(PacedEvent(run, number))
    agents = [await network.register_agent() for _ in range(traffic.senders)]
    sends = [partial(agent.send, to) for agent in agents for to in receivers[: traffic.destinations]]
    return lambda run, number: sends[number % lanes](PAYLOAD.pack(run, number))


@mesh.side
async def receive(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    log = ArrivalLog()
    await _open_receivers(network, log, LOCAL_RECEIVERS)
    mesh.announce(network, channel)
    await log.obey(channel)


@mesh.side
async def send(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    send_one = await open_sender(network, TRAFFIC[job.pattern], LOCAL_RECEIVERS)
    channel.tell(ready=1)
    is_warm = False
    while command := await channel.next_command():
        run, rate, count = json.loads(command)
        async with mesh.timed(network, job.transport) if is_warm else nullcontext():
            report = await paced.pace(send_one, run, rate, count)
        channel.tell(**report)
        # The warm-up consists of single messages, followed by one longer run.
        is_warm = is_warm or count > 1


def server_handler(network: zmesh.AgentNetwork) -> Callable[[zmesh.AgentMessage], Awaitable[bytes]]:
    """Return the handler for the commands of a ``RemotePacedPair``. An empty request asks for the receivers' ids."""
    log = ArrivalLog()
    receivers: list[int] = []

    async def handle(message: zmesh.AgentMessage) -> bytes:
        if message.payload:
            return json.dumps(await log.answer(message.payload)).encode()
        # Subscribe only on demand, so that the other benchmarks need no permission for these topics.
        if not receivers:
            receivers.extend(await _open_receivers(network, log, [None] * AGENTS))
        return json.dumps(receivers).encode()

    return handle


class RemotePacedPair(PacedPair):
    """This process as the sender, and the agent ``server`` on another machine as the receiver."""

    def __init__(self, traffic: Traffic, send_one: Send, agent: zmesh.Agent, server: int) -> None:
        super().__init__(traffic)
        self._send_one = send_one
        self._agent = agent
        self._server = server

    async def send(self, run: int, rate: int, count: int) -> Values:
        return await paced.pace(self._send_one, run, rate, count)

    async def call(self, method: Callable[..., object], *arguments: object) -> Any:
        command = json.dumps([method.__name__, arguments]).encode()
        reply = await self._agent.request(self._server, command, timeout_s=RUN_S)
        return json.loads(reply.payload)

    async def clock_offset(self) -> ClockOffset:
        return await paced.estimate_offset(partial(self.call, ArrivalLog.now_ns))
