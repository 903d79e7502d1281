"""Files that spare a node most questions to its siblings: it writes an ``InboxIndex``, and reads ``SiblingFiles``."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import Final

from zmesh.messaging.durable.receiver import DurableInbox
from zmesh.messaging.durable.siblings.stopped import IndexedAgents, MachineJournals
from zmesh.messaging.durable.siblings.summary import JournalSummary
from zmesh.messaging.protocol.durable.codec import MAX_DURABLE_BATCH, MovedSequence
from zmesh.messaging.protocol.durable.effects import SequenceKey

# An inbox that is opened with more sequences gets no index, because writing one would delay each start.
MAX_SEQUENCES: Final = 4096

# A stopped sibling's summary, a running one's index, or None if that sibling has no index.
SiblingFile = JournalSummary | IndexedAgents | None


class InboxIndex:
    """A file with this node's answers to the fetches that would move no message.

    A node answers fetches on its event loop, which its program may block for minutes. Most of them concern agents that
    the node has never had, or whose messages it has all handled. Those answers cannot change until the node *claims*
    the agent, which it does before it stores anything for that agent.
    """

    def __init__(self, inbox: DurableInbox, machine: MachineJournals) -> None:
        self._inbox = inbox
        self._machine = machine
        self.siblings = SiblingFiles(machine)
        self._agents: IndexedAgents = {}
        self.is_changed = True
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

    def __len__(self) -> int:
        return len(self._agents)

    def is_claimed(self, agent_id: int) -> bool:
        return self._agents.get(agent_id, []) is None

    async def claim(self, agent_ids: Iterable[int]) -> None:
        """Make the siblings ask this node about these agents."""
        for agent_id in agent_ids:
            if not (self._is_too_large or self.is_claimed(agent_id)):
                self._agents[agent_id] = None
                self.is_changed = True
        await self.save()

    def release(self, agent_id: int) -> None:
        """End an agent's claim with the next ``save``, unless it has messages here."""
        self._agents.pop(agent_id, None)
        self._add(self._inbox.table.sequences_of(agent_id))
        self.is_changed = True

    async def save(self) -> None:
        async with self._saving:
            must_write = self.is_changed and not self._is_too_large
            self.is_changed = False
            if must_write:
                await self._machine.save_inbox_index(dict(self._agents))


class SiblingFiles:
    """Reads the files of the siblings that have a journal. Callers share a reading that begins after their calls."""

    def __init__(self, machine: MachineJournals) -> None:
        self._machine = machine
        self._reading = asyncio.Lock()
        self._calls = 0
        self._answered_calls = 0
        self._files: dict[str, SiblingFile] = {}

    async def read(self) -> Mapping[str, SiblingFile]:
        self._calls += 1
        call = self._calls
        async with self._reading:
            if call > self._answered_calls:
                await asyncio.sleep(0)  # This lets the other fetches of the same batch join.
                calls = self._calls
                files: dict[str, SiblingFile] = dict(await self._machine.journals())
                for name, summary in files.items():
                    if summary is None:
                        files[name] = await self._machine.inbox_index_of(name)
                self._files = files
                self._answered_calls = calls
            return self._files


def may_know(file: SiblingFile, agent_id: int) -> bool:
    """Whether the sibling with this file may have a sequence of an agent."""
    if isinstance(file, JournalSummary):
        return agent_id in file.received or agent_id in file.agents_with_messages
    return file is None or agent_id in file


def end_of(inbox: DurableInbox, key: SequenceKey) -> MovedSequence:
    """What another node needs to recognize the duplicates of a sequence."""
    producers = inbox.table.history_of(*key).starts[-MAX_DURABLE_BATCH:]
    return MovedSequence(key.journal_id, key.priority, inbox.machine.last(key), producers)
