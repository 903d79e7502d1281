"""``InboxIndex``: lets a node's siblings see for which agents they need not ask that node."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final

from zmesh.messaging.durable.receiver import DurableInbox
from zmesh.messaging.durable.siblings.stopped import IndexedAgents, MachineJournals
from zmesh.messaging.protocol.durable.codec import MAX_DURABLE_BATCH, MovedSequence
from zmesh.messaging.protocol.durable.effects import SequenceKey

# An inbox that is opened with more sequences gets no index, because writing one would delay each start.
MAX_SEQUENCES: Final = 4096


class InboxIndex:
    """A file with this node's answers to the fetches that would move no message.

    A node answers fetches on its event loop, which its program may block for minutes. Most of them concern agents that
    the node has never had, or whose messages it has all handled. Those answers cannot change until the node *claims*
    the agent, which it does before it stores anything for that agent.
    """

    def __init__(self, inbox: DurableInbox, machine: MachineJournals) -> None:
        self._inbox = inbox
        self._machine = machine
        self._agents: IndexedAgents = {}
        self._saved: IndexedAgents | None = None
        self._saving = asyncio.Lock()
        self._is_too_large = len(inbox.table.last_numbers) > MAX_SEQUENCES
        if not self._is_too_large:
            self._add(inbox.table.last_numbers)

    def _add(self, sequences: Iterable[tuple[bytes, int, int]]) -> None:
        machine = self._inbox.machine
        for key in map(SequenceKey._make, sequences):
            ends = self._agents.setdefault(key.to_agent, [])
            if machine.last_ended(key) < machine.accepted(key):
                self._agents[key.to_agent] = None
            elif ends is not None:
                ends.append(end_of(self._inbox, key))

    async def claim(self, agent_id: int) -> None:
        """Make the siblings ask this node about an agent."""
        self._agents[agent_id] = None
        await self.save()

    async def release(self, agent_id: int) -> None:
        """End the claim of an agent whose messages have moved to a sibling."""
        self._agents.pop(agent_id, None)
        self._add(self._inbox.table.sequences_of(agent_id))
        await self.save()

    async def save(self) -> None:
        async with self._saving:
            if self._agents != self._saved and not self._is_too_large:
                self._saved = dict(self._agents)
                await self._machine.save_inbox_index(self._saved)


def end_of(inbox: DurableInbox, key: SequenceKey) -> MovedSequence:
    """What another node needs to recognize the duplicates of a sequence."""
    producers = inbox.table.history_of(*key).starts[-MAX_DURABLE_BATCH:]
    return MovedSequence(key.journal_id, key.priority, inbox.machine.last(key), producers)
