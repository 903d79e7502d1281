"""What the agent of a WebSocket client or an assistant offers and hears, kept in step with its rights."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from zmesh.base.wildcards import matches
from zmesh.errors import HandledElsewhere, NetworkError, Refused
from zmesh.gateway.services.authorization import SUBSCRIBE

if TYPE_CHECKING:
    from zmesh import Agent
    from zmesh.base.process.tasks import Tasks
    from zmesh.gateway.services.authorization import ClientRights

OFFER: Final = "offer"


class GroupPaused(HandledElsewhere):
    """Fails the handler of a message that its sender waits for, so that a durable one is kept, and tried again."""

    def __init__(self, group: str | None) -> None:
        super().__init__(f"its receiver may not hear the group {group!r} now")


class _Terms(NamedTuple):
    queue: str | None
    last_values: bool
    newest: bool = False


class Memberships:
    """The capabilities and groups that an outsider wants. Its agent has those of them that are allowed now.

    One that is forbidden later pauses, and comes back by itself when it is allowed again.
    """

    def __init__(self, rights: ClientRights, agent: Agent, tasks: Tasks, on_pause: Callable[[str], None]) -> None:
        """``on_pause`` is called with the reason, after it was added to ``paused``."""
        self.paused: dict[tuple[str, str], str] = {}  # the reasons, by act and target
        self._rights = rights
        self._agent = agent
        self._tasks = tasks
        self._on_pause = on_pause
        self._capabilities = agent.capabilities
        self._groups: dict[str, _Terms] = {}
        self._left: set[str] = set()  # those of them that the agent is not in now
        self._has_newest = False  # it has ever joined a group for the newest message only
        self._is_away = False
        self._is_absent = False  # away, or without a valid token
        self._moving = asyncio.Lock()  # held while the agent leaves groups, or joins them again
        self.close = rights.listen(self.review)

    def __contains__(self, group: str) -> bool:
        return group in self._groups

    def offer_when_allowed(self, capability: str) -> None:
        """Want a capability that may not be offered now. Nobody has asked for it, so this is no refusal."""
        self._capabilities += (capability,)
        self.paused[OFFER, capability] = ""

    def join_when_allowed(self, group: str, refusal: Refused) -> None:
        """Want a group that ``join`` has just refused."""
        self._groups[group] = _Terms(None, last_values=False)
        self._left.add(group)
        self._pause(SUBSCRIBE, group, refusal)

    async def join(
        self, group: str, *, last: int = 0, last_values: bool = False, queue: str | None = None, newest: bool = False
    ) -> None:
        """See ``Agent.join_group``. Raises ``Refused``."""
        self._rights.decide(SUBSCRIBE, group)
        before = self._groups.get(group)
        had_left = group in self._left
        self._groups[group] = _Terms(queue, last_values, newest)  # first: the agent is in it even if this is cancelled
        self._has_newest |= newest
        self._left.discard(group)
        try:
            await self._agent.join_group(group, last=last, last_values=last_values, queue=queue, newest=newest)
        except NetworkError:
            if before is None:
                self._groups.pop(group, None)
            else:
                self._groups[group] = before
                self._left |= {group} if had_left else set()
            raise

    async def leave(self, group: str) -> None:
        """See ``Agent.leave_group``."""
        self._groups.pop(group, None)
        self._left.discard(group)
        self.paused.pop((SUBSCRIBE, group), None)
        await self._agent.leave_group(group)

    def hears(self, group: str | None) -> bool:
        """Whether a message may be passed on. Those of a paused group arrive until its publishers know."""
        return group is None or not self.paused or self._rights.may(SUBSCRIBE, group)

    def wants_newest(self, group: str | None) -> bool:
        """Whether the outsider gets only the newest messages of this group."""
        if group is None or not self._has_newest:
            return False
        ways = [terms.newest for name, terms in self._groups.items() if terms.queue is None and matches(name, group)]
        return bool(ways) and all(ways)

    def check_for(self, other: ClientRights) -> None:
        """Raise ``Refused`` unless other rights allow all that the agent has now."""
        for act, target in self._wanted():
            if (act, target) not in self.paused:
                other.decide(act, target)

    def set_away(self, *, is_away: bool) -> None:
        """An agent that is away is not chosen by capability, or in a queue that has other members."""
        self._is_away = is_away
        self._follow()

    def review(self) -> None:
        """Check everything again."""
        for act, target in self._wanted():
            if (act, target) not in self.paused:
                try:
                    self._rights.decide(act, target)
                except Refused as refusal:
                    self._pause(act, target, refusal)
            elif self._rights.may(act, target):
                del self.paused[act, target]
        self._follow()

    def _wanted(self) -> Sequence[tuple[str, str]]:
        return [(OFFER, each) for each in self._capabilities] + [(SUBSCRIBE, each) for each in self._groups]

    def _pause(self, act: str, target: str, refusal: Refused) -> None:
        reason = self.paused[act, target] = f"{refusal}. {target!r} is paused until that is allowed"
        self._on_pause(reason)

    def _follow(self) -> None:
        if not self._rights.network.is_joined:
            return
        self._is_absent = not self._rights.is_valid() or self._is_away
        offered = tuple(each for each in self._capabilities if not self._is_absent and (OFFER, each) not in self.paused)
        if offered != self._agent.capabilities:
            self._agent.capabilities = offered
        if any(self._belongs_in(group) == (group in self._left) for group in self._groups):
            self._tasks.spawn(self._move(), "joining and leaving the groups of a client")

    def _belongs_in(self, group: str) -> bool:
        """The last member of a queue stays while it is absent, so that the messages wait for its return."""
        queue = self._groups[group].queue
        if (SUBSCRIBE, group) in self.paused:
            return False
        if queue is None or not self._is_absent:
            return True
        return group not in self._left and len(self._rights.network.registry.members((group, queue))) <= 1

    async def _move(self) -> None:
        async with self._moving:
            for group in list(self._groups):
                try:
                    if group in self._groups:
                        await self._move_one(group)
                except NetworkError as error:  # the agent is closed, or its node may not hear the group
                    if group in self._groups:
                        self._left.add(group)
                        if isinstance(error, Refused):
                            self._pause(SUBSCRIBE, group, error)

    async def _move_one(self, group: str) -> None:
        if self._belongs_in(group):
            if group in self._left:
                self._left.remove(group)
                queue, last_values, newest = self._groups[group]
                await self._agent.join_group(group, queue=queue, last_values=last_values, newest=newest)
        elif group not in self._left:
            self._left.add(group)
            await self._agent.leave_group(group)
