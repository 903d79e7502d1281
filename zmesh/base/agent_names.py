"""The names by which errors, incidents, logs and commands refer to agents.

A user knows a plain agent by its id. A function, subscriber, actor or keyed agent has a generated id that its user has
never seen, so it is registered with a *name*, such as "function resize", which travels in its ``AgentRecord``. Every
text for people gets an agent's name from ``AgentNames.of``, or from ``name_of`` if it has the agent at hand.
"""

from __future__ import annotations

from typing import Final, Protocol

from zmesh.base.bounded import BoundedTable
from zmesh.base.model import CALLER_NAME, AgentMessage, caller_ids, clean

# This leaves room in a record's label for the number that tells namesakes apart.
MAX_NAME_CHARS: Final = 200
# Errors often concern an agent that has just gone, so the names of this many removed agents are remembered.
MAX_FORMER_NAMES: Final = 1024


class NamedAgent(Protocol):
    """An ``AgentRecord``, an ``AgentNode`` or a ``Mailbox``."""

    @property
    def agent_id(self) -> int: ...
    @property
    def name(self) -> str: ...


def name_of(agent: NamedAgent) -> str:
    """Return "function resize", or "agent 7" for an agent without a name."""
    return clean(agent.name) or f"agent {agent.agent_id}"


class AgentNames:
    """The names of the mesh's agents, by id. The registry keeps this up to date. Unnamed agents use no memory here."""

    def __init__(self) -> None:
        self._listed: dict[int, str] = {}
        self._former: BoundedTable[int, str] = BoundedTable(MAX_FORMER_NAMES)

    def of(self, agent_id: int | None) -> str:
        """Like ``name_of``, for an id."""
        if agent_id is None:
            return "an agent"
        return clean(self._listed.get(agent_id) or self._former.get(agent_id) or f"agent {agent_id}")

    def of_sender(self, message: AgentMessage) -> str:
        """Name a message's sender. A program's first call can arrive before its agent is listed."""
        if message.from_agent in caller_ids(message.sender_node or ""):
            return CALLER_NAME
        return self.of(message.from_agent)

    def is_named(self, agent_id: int) -> bool:
        return agent_id in self._listed or agent_id in self._former

    def add(self, agent: NamedAgent) -> None:
        self._former.pop(agent.agent_id, None)
        if agent.name:
            self._listed[agent.agent_id] = agent.name

    def remove(self, agent_id: int) -> None:
        """Note that no node has this agent any longer."""
        name = self._listed.pop(agent_id, "")
        if name:
            self._former.put(agent_id, name)


class OwnNames:
    """Keeps the names of one node's agents distinct, because an incident is identified by its agent's name."""

    def __init__(self) -> None:
        self._taken: set[str] = set()
        self._next_number = 2

    def take(self, wanted: str) -> str:
        """Return the name, with a number if another agent of the node has it."""
        if not wanted:
            return ""
        name = clean(wanted)[:MAX_NAME_CHARS]
        if name in self._taken:
            name = f"{name} #{self._next_number}"
            self._next_number += 1
        self._taken.add(name)
        return name

    def release(self, name: str) -> None:
        self._taken.discard(name)
