"""The supervisor's side of moving the only worker's subscriptions to its successor (``zmesh/topics/handover.py``)."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Protocol

from zmesh import Agent, AgentNetwork
from zmesh.errors import Refused
from zmesh.node.network import node_of
from zmesh.tools.workers.channel import HandOver
from zmesh.topics.backend import SubscribeOptions
from zmesh.topics.handover import Handover, HandoverStep, Remainder, StandIn, follows_state

Subscriptions = Mapping[str, SubscribeOptions]  # by the name of the subscriber


class Subscribers(Protocol):
    """The subscribers of a worker, or their stand-ins."""

    @property
    def subscriptions(self) -> Subscriptions: ...

    @property
    def is_serving(self) -> bool: ...

    async def perform(self, order: HandOver) -> dict[str, Remainder]: ...


class StandIns:
    """Subscribes in the supervisor's own node while no worker runs."""

    is_serving = True

    def __init__(self, network: AgentNetwork, subscriptions: Subscriptions) -> None:
        self.subscriptions = {name: each for name, each in subscriptions.items() if not follows_state(each)}
        self._node = node_of(network)
        self._stand_ins = {name: StandIn(each) for name, each in self.subscriptions.items()}
        self._agents: list[Agent] = []

    async def start(self) -> None:
        """Register the stand-ins. Those that the policy refuses are left out."""
        for name, stand_in in self._stand_ins.items():
            agent = self._node.agent_manager.register(None, (), stand_in.keep, {"name": name}, None, 1, concurrency=1)
            self._agents.append(agent)
            try:
                await stand_in.start(self._node, agent)
            except Refused:
                del self.subscriptions[name]

    async def perform(self, order: HandOver) -> dict[str, Remainder]:
        return await perform(self._stand_ins, order)

    async def close(self) -> None:
        await asyncio.gather(*(agent.close() for agent in self._agents))


async def perform(handovers: Mapping[str, Handover], order: HandOver) -> dict[str, Remainder]:
    steps = (handovers[name].perform(order.step, each, order.timeout_s) for name, each in order.remainders.items())
    return dict(zip(order.remainders, await asyncio.gather(*steps), strict=True))


def predecessors(old: Subscriptions, new: Subscriptions) -> dict[str, str]:
    """Map each new subscriber to the old one that it replaces. It may have another name or other options, not both."""
    found = {name: name for name in new if name in old and follows_state(old[name]) == follows_state(new[name])}
    for name, subscription in new.items():
        renamed = (each for each in old if each not in found.values() and old[each] == subscription)
        if name not in found and (former := next(renamed, None)) is not None:
            found[name] = former
    return found


async def hand_over(old: Subscribers, new: Subscribers, settling_s: float, timeout_s: float) -> None:
    """Move the subscriptions. Publishers learn of a change within ``settling_s``. Running events get ``timeout_s``."""
    names = predecessors(old.subscriptions, new.subscriptions)
    if not names:
        return
    remainders = {name: Remainder() for name in names.values()}
    await old.perform(HandOver(HandoverStep.PAUSE, remainders, timeout_s))
    # A publisher that still preferred the old member of a queue group would alternate between the two.
    if any(old.subscriptions[name].queue is not None for name in remainders):
        await asyncio.sleep(settling_s)
    await new.perform(HandOver(HandoverStep.SUBSCRIBE, {name: Remainder() for name in names}, timeout_s))
    await asyncio.sleep(settling_s)
    if new.is_serving:
        remainders |= await old.perform(HandOver(HandoverStep.RELEASE, remainders, timeout_s))
    if not new.is_serving:
        await old.perform(HandOver(HandoverStep.RESUME, remainders, timeout_s))
    else:
        await new.perform(HandOver(HandoverStep.RESUME, {name: remainders[names[name]] for name in names}, timeout_s))
