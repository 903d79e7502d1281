"""Moves subscriptions from an old worker to its successor, so that no event is lost, repeated or reordered.

The supervisor directs this *handover* if it has exactly one worker. It orders four steps: the old subscriber pauses,
the new one subscribes, the old one releases its subscription, and the new one resumes. The events that the old
subscriber has not handled, its *remainder*, are passed to the new one. ``zmesh/topics/handover.py`` performs the steps.
An *order* (``HandOver``) is the supervisor's message that tells a worker to perform one step.

A subscriber *follows state* if it has the option ``last_values`` or ``newest``. Such a subscriber is moved earlier than
the others, by ``hand_over_state``.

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

# The options of each subscriber, by the subscriber's name.
Subscriptions = Mapping[str, SubscribeOptions]

STARTUP_S: Final = 86_400.0  # A worker answers its first order after its startup code, which may take very long.


class Subscribers(Protocol):
    """One side of a handover: a ``WorkerProcess``, or the ``TemporarySubscribers`` that stand in for one."""

    @property
    def subscriptions(self) -> Subscriptions: ...

    @property
    def is_serving(self) -> bool: ...

    async def perform(self, order: HandOver) -> dict[str, Remainder]:
        """Perform one step. Return a remainder for each named subscriber, or nothing if the worker did not answer."""


class TemporarySubscribers:
    """Subscribes in the supervisor's own node while no worker runs."""

    is_serving = True

    def __init__(self, network: AgentNetwork, subscriptions: Subscriptions) -> None:
        self.subscriptions = {name: options for name, options in subscriptions.items() if not follows_state(options)}
        self._node = node_of(network)
        self._temporary = {name: TemporarySubscriber(options) for name, options in self.subscriptions.items()}
        self._agents: list[Agent] = []

    async def start(self) -> None:
        """Register the temporary subscribers. Those that the policy refuses are left out."""
        for name, temporary in self._temporary.items():
            agent = self._node.agent_manager.register(
                agent_id=None,
                capabilities=(),
                handler=temporary.keep,
                metadata={"name": name},
                health=None,
                weight=1,
                concurrency=1,
                name=f"temporary subscriber {name}",
            )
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
    steps = (
        handovers[name].perform(order.step, remainder, order.timeout_s) for name, remainder in order.remainders.items()
    )
    return dict(zip(order.remainders, await asyncio.gather(*steps), strict=True))


def match_subscribers(old: Subscriptions, new: Subscriptions) -> dict[str, str]:
    """Map the name of each new subscriber to the name of the old one that it replaces, if there is one."""
    matches = {name: name for name in new if name in old and follows_state(old[name]) == follows_state(new[name])}
    _match_renamed(old, new, matches)
    _match_changed_patterns(old, new, matches)
    return matches


def _match_renamed(old: Subscriptions, new: Subscriptions, matches: dict[str, str]) -> None:
    """Add to ``matches`` the subscribers that have a new name, but the same options."""
    for new_name, options in new.items():
        if new_name in matches:
            continue
        for old_name in old:
            if old_name not in matches.values() and old[old_name] == options:
                matches[new_name] = old_name
                break


def _match_changed_patterns(old: Subscriptions, new: Subscriptions, matches: dict[str, str]) -> None:
    """Add to ``matches`` the durable subscribers whose options have changed too, unless the match is ambiguous."""
    candidates = [
        (new_name, old_name)
        for new_name in new.keys() - matches.keys()
        for old_name in old.keys() - matches.values()
        if _may_replace_group(old[old_name], new[new_name])
    ]
    new_names = [new_name for new_name, _ in candidates]
    old_names = [old_name for _, old_name in candidates]
    for new_name, old_name in candidates:
        if new_names.count(new_name) == 1 and old_names.count(old_name) == 1:
            matches[new_name] = old_name


def _may_replace_group(old: SubscribeOptions, new: SubscribeOptions) -> bool:
    """Whether both are durable queue groups with the same name, and with patterns that overlap."""
    return old.durable and new.durable and old.queue == new.queue and overlaps(old.topic, new.topic)


def former_patterns(running: Iterable[Subscriptions], new: Subscriptions) -> dict[str, str]:
    """Map each new subscriber to the pattern of the durable queue group that it replaces in the running workers."""
    current_groups = {(options.topic, options.queue) for options in new.values()}
    patterns = {}
    for old in running:
        for new_name, old_name in match_subscribers(old, new).items():
            previous = old[old_name]
            is_still_used = (previous.topic, previous.queue) in current_groups
            if _may_replace_group(previous, new[new_name]) and not is_still_used:
                patterns[new_name] = previous.topic
    return patterns


async def hand_over_state(old: Subscribers, new: Subscribers, timeout_s: float) -> None:
    """Hand over the subscribers that follow state, as soon as the new worker has started.

    They cannot wait for ``hand_over``, because the new worker's calls and health checks may need their values.
    """
    matches = {
        new_name: old_name
        for new_name, old_name in match_subscribers(old.subscriptions, new.subscriptions).items()
        if follows_state(new.subscriptions[new_name])
    }
    if not matches:
        return

    answer = await new.perform(HandOver(HandoverStep.SUBSCRIBE, _empty_remainders(matches.keys()), STARTUP_S))
    if not answer:
        # The new worker has failed to start, so the old one keeps its subscriptions.
        return

    remainders = _empty_remainders(matches.values())
    # These subscribers return their events at PAUSE already. Their RELEASE follows in ``hand_over``. If the old worker
    # does not answer, the remainders stay empty.
    remainders |= await old.perform(HandOver(HandoverStep.PAUSE, remainders, timeout_s))
    await new.perform(HandOver(HandoverStep.RESUME, _by_new_name(remainders, matches), timeout_s))


async def hand_over(old: Subscribers, new: Subscribers, settling_s: float, timeout_s: float) -> None:
    """Move the subscriptions from ``old`` to ``new``, in the four steps that the module describes.

    ``settling_s`` is the time that publishers need to learn of a changed subscription. ``timeout_s`` is how long the
    old subscribers may take to finish the events that they are handling.
    """
    matches = match_subscribers(old.subscriptions, new.subscriptions)
    if not matches:
        return

    remainders = _empty_remainders(matches.values())
    await old.perform(HandOver(HandoverStep.PAUSE, remainders, timeout_s))
    # Wait until the publishers to a queue group know of the pause. Otherwise, they would alternate between the old and
    # the new member.
    if any(old.subscriptions[name].queue is not None for name in remainders):
        await asyncio.sleep(settling_s)

    await new.perform(HandOver(HandoverStep.SUBSCRIBE, _empty_remainders(matches.keys()), timeout_s))
    await asyncio.sleep(settling_s)

    if new.is_serving:
        # If the old worker does not answer, the remainders stay empty.
        remainders |= await old.perform(HandOver(HandoverStep.RELEASE, remainders, timeout_s))

    # Check again, because the new worker may have failed during the release. If it has, the old one continues.
    if new.is_serving:
        await new.perform(HandOver(HandoverStep.RESUME, _by_new_name(remainders, matches), timeout_s))
    else:
        await old.perform(HandOver(HandoverStep.RESUME, remainders, timeout_s))


def _empty_remainders(names: Iterable[str]) -> dict[str, Remainder]:
    """Name the subscribers that take part in a step, without passing any events to them."""
    return {name: Remainder() for name in names}


def _by_new_name(remainders: Mapping[str, Remainder], matches: Mapping[str, str]) -> dict[str, Remainder]:
    """Give each new subscriber the remainder of the old one that it replaces."""
    return {new_name: remainders[old_name] for new_name, old_name in matches.items()}
