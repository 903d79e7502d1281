"""Moves subscriptions from an old worker to its successor, so that no event is lost, repeated or reordered.

The supervisor directs this *handover* if it has exactly one worker. It orders four steps: the old subscriber pauses,
the new one subscribes, the old one releases its subscription, and the new one resumes. The events that the old
subscriber has not handled, its *remainder*, are passed to the new one. ``zmesh/topics/handover.py`` performs the steps.

If the two workers cannot run at the same time, ``TemporarySubscribers`` collects the events in between.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import Final, Protocol

from zmesh import Agent, AgentNetwork
from zmesh.base.wildcards import overlaps
from zmesh.errors import Refused
from zmesh.node.network import node_of
from zmesh.tools.workers.channel import HandOver
from zmesh.topics.backend import SubscribeOptions
from zmesh.topics.handover import Handover, HandoverStep, Remainder, TemporarySubscriber, follows_state

Subscriptions = Mapping[str, SubscribeOptions]  # by the name of the subscriber

STARTUP_S: Final = 86_400.0  # A worker answers its first order after its startup code, which may take very long.


class Subscribers(Protocol):
    """The subscribers of a worker, or their temporary subscribers."""

    @property
    def subscriptions(self) -> Subscriptions: ...

    @property
    def is_serving(self) -> bool: ...

    async def perform(self, order: HandOver) -> dict[str, Remainder]: ...


class TemporarySubscribers:
    """Subscribes in the supervisor's own node while no worker runs."""

    is_serving = True

    def __init__(self, network: AgentNetwork, subscriptions: Subscriptions) -> None:
        self.subscriptions = {name: each for name, each in subscriptions.items() if not follows_state(each)}
        self._node = node_of(network)
        self._temporary = {name: TemporarySubscriber(each) for name, each in self.subscriptions.items()}
        self._agents: list[Agent] = []

    async def start(self) -> None:
        """Register the temporary subscribers. Those that the policy refuses are left out."""
        for name, temporary in self._temporary.items():
            agent = self._node.agent_manager.register(None, (), temporary.keep, {"name": name}, None, 1, concurrency=1)
            self._agents.append(agent)
            try:
                await temporary.start(self._node, agent)
            except Refused:
                del self.subscriptions[name]

    async def perform(self, order: HandOver) -> dict[str, Remainder]:
        return await perform(self._temporary, order)

    async def close(self) -> None:
        await asyncio.gather(*(agent.close() for agent in self._agents))


async def perform(handovers: Mapping[str, Handover], order: HandOver) -> dict[str, Remainder]:
    """Perform one step for all subscribers that the order names, and return their remainders by name."""
    steps = (handovers[name].perform(order.step, each, order.timeout_s) for name, each in order.remainders.items())
    return dict(zip(order.remainders, await asyncio.gather(*steps), strict=True))


def predecessors(old: Subscriptions, new: Subscriptions) -> dict[str, str]:
    """Map each new subscriber to the old one that it replaces.

    Subscribers are matched by name first, and then by equal options, which finds renamed ones. Of the rest, two durable
    subscribers match if they have the same queue name and overlapping patterns, and neither has another such match.
    """
    found = {name: name for name in new if name in old and follows_state(old[name]) == follows_state(new[name])}
    for name, subscription in new.items():
        renamed = (each for each in old if each not in found.values() and old[each] == subscription)
        if name not in found and (former := next(renamed, None)) is not None:
            found[name] = former
    pairs = [
        (name, former)
        for name in new.keys() - found.keys()
        for former in old.keys() - found.values()
        if _may_replace_group(old[former], new[name])
    ]
    for name, former in pairs:
        if sum(1 for each in pairs if each[0] == name or each[1] == former) == 1:
            found[name] = former
    return found


def _may_replace_group(old: SubscribeOptions, new: SubscribeOptions) -> bool:
    return old.durable and new.durable and old.queue == new.queue and overlaps(old.topic, new.topic)


def former_patterns(running: Iterable[Subscriptions], new: Subscriptions) -> dict[str, str]:
    """Map each new subscriber to the pattern of the durable queue group that it replaces in the running workers."""
    continued = {(each.topic, each.queue) for each in new.values()}
    return {
        name: old[former].topic
        for old in running
        for name, former in predecessors(old, new).items()
        if _may_replace_group(old[former], new[name]) and (old[former].topic, old[former].queue) not in continued
    }


async def hand_over_state(old: Subscribers, new: Subscribers, timeout_s: float) -> None:
    """Hand over the subscribers that *follow state*, as soon as the new worker has started.

    Such a subscriber has ``last_values`` or ``newest``. It cannot wait for ``hand_over``, because the new worker's
    calls and health checks may need its values.
    """
    names = predecessors(old.subscriptions, new.subscriptions)
    names = {name: former for name, former in names.items() if follows_state(new.subscriptions[name])}
    if names and await new.perform(HandOver(HandoverStep.SUBSCRIBE, {name: Remainder() for name in names}, STARTUP_S)):
        remainders = {name: Remainder() for name in names.values()}
        remainders |= await old.perform(HandOver(HandoverStep.PAUSE, remainders, timeout_s))
        await new.perform(HandOver(HandoverStep.RESUME, {name: remainders[names[name]] for name in names}, timeout_s))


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
    # If the new worker has failed, even during the release, the old one continues.
    if not new.is_serving:
        await old.perform(HandOver(HandoverStep.RESUME, remainders, timeout_s))
    else:
        await new.perform(HandOver(HandoverStep.RESUME, {name: remainders[names[name]] for name in names}, timeout_s))
