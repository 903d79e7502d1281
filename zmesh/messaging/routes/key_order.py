"""``KeyOrder`` keeps the messages of a routing key in order while some of them move to another agent."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from math import inf
from typing import Final

from msgspec import Struct

from zmesh.base.bounded import BoundedTable
from zmesh.base.model import Capability
from zmesh.messaging.losses import WARNING_INTERVAL_S
from zmesh.messaging.protocol.balancing import MAX_SESSIONS

logger = logging.getLogger("zmesh.messages")

# New messages wait at most this long for returning ones, so that a hung receiver cannot stop its senders.
MAX_HOLD_S: Final = 1.0


class _Receiver(Struct):
    """The agent that gets a key's messages. Any that moves there, and was sent before ``since``, is overtaken."""

    agent_id: int
    since: float = -inf


class KeyOrder:
    """Holds new messages with a routing key back until the earlier ones have moved, and warns if any has overtaken.

    A message can overtake if the stopping agent is slow to answer, or if its key had gone to another agent before.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        # Each capability whose messages are on their way back has the time at which its senders stop waiting.
        self.held_until: dict[str, float] = {}
        self._released = asyncio.Event()
        # The key is (sending agent, address).
        self._receivers: BoundedTable[tuple[int, Capability], _Receiver] = BoundedTable(MAX_SESSIONS)
        self._warned_at = -inf

    def hold(self, to: Capability) -> None:
        self._released.clear()
        self.held_until.setdefault(to.name, self._loop.time() + MAX_HOLD_S)

    def release(self) -> None:
        self.held_until.clear()
        self._released.set()

    async def wait(self, to: Capability) -> None:
        if to.name in self.held_until:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(self.held_until[to.name]):
                    await self._released.wait()

    def note_sent(self, from_agent: int, to: Capability, agent_id: int) -> None:
        """Note the agent that was chosen for a new message. Once after each change of the mesh is enough."""
        receiver = self._receivers.get((from_agent, to))
        if receiver is None:
            self._receivers.put((from_agent, to), _Receiver(agent_id))
        elif receiver.agent_id != agent_id:
            receiver.agent_id = agent_id
            receiver.since = self._loop.time()

    def note_moved(self, from_agent: int, to: Capability, agent_id: int, sent_at: float) -> None:
        """Note the new agent of a message that was first sent at ``sent_at``."""
        receiver = self._receivers.get((from_agent, to))
        if receiver is None:
            return
        is_overtaken = sent_at < receiver.since
        receiver.agent_id = agent_id
        receiver.since = max(receiver.since, sent_at)
        now = self._loop.time()
        if is_overtaken and now >= self._warned_at + WARNING_INTERVAL_S:
            self._warned_at = now
            logger.warning(
                "messages from agent %d to the capability %r arrive out of order: their agent has stopped, and they "
                "move to agent %d after later ones with the same routing key were sent",
                from_agent,
                to.name,
                agent_id,
            )
