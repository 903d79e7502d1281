"""The capabilities and groups of a client's agent, kept consistent with the client's rights.

A right is an *act* on a *target*, such as ``("offer", "resize")``. ``rights.may`` returns whether the client has a
right, and ``rights.decide`` raises ``Refused`` if it has not.

A *group* is a topic, or a pattern of topics. Joining it needs the act ``WATCH``. Joining it as a member of a queue
group takes messages away from the other members, and needs ``SUBSCRIBE``. ``act_to_join`` chooses between the two.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from zmesh.base.wildcards import matches
from zmesh.errors import HandledElsewhere, NetworkError, Refused, UsageError
from zmesh.frontend.authorization import SUBSCRIBE, WATCH, act_to_join
from zmesh.frontend.topics import name_subscriber

if TYPE_CHECKING:
    from zmesh import Agent
    from zmesh.base.process.tasks import Tasks
    from zmesh.frontend.authorization import ClientRights
    from zmesh.messaging.mailboxes.handlers import Handler
    from zmesh.topics.backend import SubscribeOptions

OFFER: Final = "offer"


class GroupPaused(HandledElsewhere):
    """Raised for a message of a paused group. The sender sees a failure, so a durable message is retried."""

    def __init__(self, group: str | None) -> None:
        super().__init__(f"the receiver is no longer allowed to subscribe to the group {group!r}")


class ClientSubscriptions:
    """The capabilities and groups that a WebSocket client or an MCP client has requested.

    This class remembers all that was requested, and gives the client's agent the part that is possible now. Two things
    can take something away for a while:

    - A right is lost. The capability or group that needs it is *paused*, and the others continue. ``reconcile`` pauses
      and resumes them at each change of the policy or the token.
    - The client is *unavailable*: it is away (disconnected, but it may return), or its token is no longer valid. Its
      agent then offers no capabilities, and leaves the queue groups that have other members.
    """

    def __init__(self, rights: ClientRights, agent: Agent, tasks: Tasks, on_pause: Callable[[str], None]) -> None:
        """``on_pause`` is called with the reason, after it was added to ``paused``."""
        # This maps each paused act and target to the reason for the pause, or to "" if there is nothing to report.
        self.paused: dict[tuple[str, str], str] = {}
        self.durable_agents: dict[str, Agent] = {}  # Each durable queue group has an agent of its own.
        self._rights = rights
        self._agent = agent
        self._tasks = tasks
        self._on_pause = on_pause
        # The client has requested these capabilities and groups.
        self._capabilities = agent.capabilities
        self._groups: dict[str, SubscribeOptions] = {}
        # The client has requested these groups, but its agent is not in them now.
        self._unjoined: set[str] = set()
        # This is true once the client has joined any group with the option ``newest``, which skips superseded messages.
        self._has_newest = False
        self._is_away = False
        self._is_unavailable = False
        # This lock is held while the agent leaves groups, or joins them again.
        self._syncing = asyncio.Lock()
        # ``listen`` calls ``reconcile`` at each change of the rights. It returns a function that stops those calls,
        # which serves as this object's ``close()`` method.
        self.close = rights.listen(self.reconcile)

    def __contains__(self, group: str) -> bool:
        return group in self._groups

    # -- adding and removing -------------------------------------------------------------------------------------------

    def offer_when_allowed(self, capability: str) -> None:
        """Add a capability as paused, so that it is offered once the rights allow it.

        This is for a capability that the gateway adds by default. The client has not asked for it, so the pause is not
        reported.
        """
        self._capabilities += (capability,)
        self.paused[OFFER, capability] = ""

    def join_when_allowed(self, options: SubscribeOptions, refusal: Refused) -> None:
        """Add a group that ``join`` has just refused, as paused."""
        self._groups[options.topic] = options
        self._unjoined.add(options.topic)
        self._pause(WATCH, options.topic, refusal)

    async def join(self, options: SubscribeOptions, handler: Handler | None = None) -> None:
        """Subscribe, or replace the options. ``handler`` is for a durable group. Raises ``NetworkError``."""
        from zmesh.frontend.topics import subscriber_id  # It imports the node, which ``--help`` does not need.

        group = options.topic
        network = self._rights.network
        self._rights.decide(act_to_join(options.queue), group)
        before = self._groups.get(group)
        if before is None:
            # Only a durable queue group has a subscriber id, and needs an agent of its own.
            agent_id = subscriber_id(network, options)
            if agent_id is not None:
                metadata = {"token": self._rights.name}
                self.durable_agents[group] = await network.register_agent(
                    agent_id, (), handler, metadata, concurrency=1
                )
                name_subscriber(network, self.durable_agents[group], options)
        elif (before.durable or options.durable) and before != options:
            raise UsageError(f"{group!r} is already joined with other options, and one join is durable: leave it first")

        was_unjoined = group in self._unjoined
        # Record the group before joining, because the agent is in the group even if the join is cancelled.
        # ``last`` asks for retained messages. It is cleared, so that joining again after a pause does not repeat them.
        self._groups[group] = replace(options, last=0)
        if options.newest:
            self._has_newest = True
        self._unjoined.discard(group)
        try:
            # The lock keeps ``leave`` from closing the agent of a durable group during its join.
            async with self._syncing if options.durable else nullcontext():
                await self._join(options)
        except NetworkError:
            await self._undo_join(group, before, was_unjoined=was_unjoined)
            raise
        # The new options are allowed, so a pause of the earlier ones is over.
        if before is not None:
            self.paused.pop((act_to_join(before.queue), group), None)

    async def _undo_join(self, group: str, before: SubscribeOptions | None, *, was_unjoined: bool) -> None:
        """Restore a group's options after a failed join. ``before`` is None if the group was new."""
        if before is None:
            self._groups.pop(group, None)
            if group in self.durable_agents:
                await self.durable_agents.pop(group).close()
        else:
            self._groups[group] = before
            if was_unjoined:
                self._unjoined.add(group)

    async def leave(self, group: str) -> None:
        """See ``Agent.leave_group``."""
        if group in self._groups:
            self.paused.pop(self._required_right(group), None)
            del self._groups[group]
        self._unjoined.discard(group)
        durable_agent = self.durable_agents.pop(group, None)
        if durable_agent is None:
            await self._agent.leave_group(group)
            return
        try:
            # Wait for a join in progress, because an agent must not close while it records its durable group.
            async with self._syncing:
                pass
        finally:
            await durable_agent.close()

    # -- queries -------------------------------------------------------------------------------------------------------

    def may_receive(self, group: str | None) -> bool:
        """Whether a message of this group may be passed to the client. ``group`` is None if the message has none.

        After a pause, messages keep arriving until the publishers learn of it. Such a message passes only if the client
        may subscribe to its group, or has a matching subscription that is not paused.
        """
        if group is None or not self.paused or self._rights.may(SUBSCRIBE, group):
            return True
        return any(matches(name, group) and self._required_right(name) not in self.paused for name in self._groups)

    def covers(self, group: str) -> bool:
        """Whether the client has joined this group, or a pattern that matches it."""
        return any(matches(name, group) for name in self._groups)

    def wants_newest(self, group: str | None) -> bool:
        """Whether the client gets only the latest messages of this group."""
        if group is None or not self._has_newest:
            return False
        modes = [
            options.newest for name, options in self._groups.items() if options.queue is None and matches(name, group)
        ]
        return bool(modes) and all(modes)

    def check_for(self, other: ClientRights) -> None:
        """Raise ``Refused`` unless ``other``, the rights of a new token, allows everything that is not paused now."""
        for act, target in self._requested():
            if (act, target) not in self.paused:
                other.decide(act, target)

    # -- pausing and resuming ------------------------------------------------------------------------------------------

    def set_away(self, *, is_away: bool) -> None:
        """An agent that is away is not chosen by capability, or in a queue that has other members."""
        self._is_away = is_away
        self._update_agent()

    def reconcile(self) -> None:
        """Pause what is forbidden now, and resume what is allowed again."""
        for act, target in self._requested():
            if (act, target) not in self.paused:
                try:
                    self._rights.decide(act, target)
                except Refused as refusal:
                    self._pause(act, target, refusal)
            elif self._rights.may(act, target):
                del self.paused[act, target]
        self._update_agent()

    def _requested(self) -> Sequence[tuple[str, str]]:
        return [(OFFER, each) for each in self._capabilities] + list(map(self._required_right, self._groups))

    def _required_right(self, group: str) -> tuple[str, str]:
        """Return the act and the target that the client's subscription to this group needs."""
        return act_to_join(self._groups[group].queue), group

    def _pause(self, act: str, target: str, refusal: Refused) -> None:
        reason = f"{refusal}. Updates for {target!r} are paused until the permission is restored"
        self.paused[act, target] = reason
        self._on_pause(reason)

    # -- keeping the agent in sync -------------------------------------------------------------------------------------

    def _update_agent(self) -> None:
        """Update the agent's capabilities at once, and its groups in a background task."""
        if not self._rights.network.is_joined:
            return
        self._is_unavailable = not self._rights.is_valid() or self._is_away
        allowed = tuple(name for name in self._capabilities if (OFFER, name) not in self.paused)
        offered = () if self._is_unavailable else allowed
        if offered != self._agent.capabilities:
            self._agent.capabilities = offered
        self._mark_denied()
        if any(self._is_out_of_sync(group) for group in self._groups):
            self._tasks.spawn(self._sync_groups(), "joining and leaving the groups of a client")

    def _is_out_of_sync(self, group: str) -> bool:
        is_member = group not in self._unjoined
        return self._should_be_in(group) != is_member

    def _mark_denied(self) -> None:
        """Tell the node's operator and the callers why a capability is missing."""
        from zmesh.messaging.denials import mark_denied  # It imports the node, which ``--help`` does not need.

        denied = ((name, reason) for (act, name), reason in self.paused.items() if act == OFFER and reason)
        # Only the first one is reported. Empty strings remove the mark.
        capability, reason = next(denied, ("", ""))
        with suppress(NetworkError):  # The client's own metadata may leave no room.
            mark_denied(self._agent.metadata, capability, reason)

    def _should_be_in(self, group: str) -> bool:
        """Whether the agent should be in this group now."""
        queue = self._groups[group].queue
        if self._required_right(group) in self.paused:
            return False
        if queue is None or not self._is_unavailable:
            return True
        # An unavailable client joins no queue group. It stays in one only as the last member, so that the messages wait
        # for its return.
        if group in self._unjoined:
            return False
        members = self._rights.network.registry.members((group, queue))
        return len(members) <= 1

    async def _sync_groups(self) -> None:
        async with self._syncing:
            for group in list(self._groups):
                try:
                    # The client may have left this group while an earlier one was being joined.
                    if group in self._groups:
                        await self._sync_group(group)
                # Either the agent is closed, or the policy does not let its node receive the group.
                except NetworkError as error:
                    if group in self._groups:
                        self._unjoined.add(group)
                        if isinstance(error, Refused):
                            self._pause(*self._required_right(group), error)

    async def _sync_group(self, group: str) -> None:
        if self._should_be_in(group):
            if group in self._unjoined:
                self._unjoined.remove(group)
                await self._join(self._groups[group])
        elif group not in self._unjoined:
            self._unjoined.add(group)
            await self.durable_agents.get(group, self._agent).leave_group(group)

    async def _join(self, options: SubscribeOptions) -> None:
        from zmesh.frontend.topics import join_topic  # It imports the node, which ``--help`` does not need.

        await join_topic(self._rights.network, self.durable_agents.get(options.topic, self._agent), options)
