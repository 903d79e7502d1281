"""Detects deadlocks among handlers that send messages to their own agents.

When too many such messages are unhandled, ``CycleLimiter`` (``cycles.py``) makes the sending *call* wait until a
receiver makes room. If the handlers of all those receivers are waiting in the same way, none can ever continue.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Protocol

from msgspec import Struct

from zmesh.base.interpreter.internals import awaited_futures, task_group_exit
from zmesh.base.process.threads import SERVED
from zmesh.messaging.mailboxes.mailbox import STUCK_S
from zmesh.messaging.mailboxes.table import Mailboxes
from zmesh.messaging.protocol.topic_codec import AgentLocation

# This function returns the agents that can make room for a waiting call. It returns an empty list if the wait will end
# without the help of any agent.
Receivers = Callable[[], list[AgentLocation]]


class PeerWaits(Protocol):
    """The part of ``WaitQueries`` that the graph uses."""

    def awaited_by(self, agent: AgentLocation) -> list[AgentLocation]: ...

    def receivers_of(self, agent: AgentLocation) -> Sequence[AgentLocation]: ...


class _WaitingCall(Struct, eq=False):
    # The caller is a task, or the future of the plain function in whose thread the call was made.
    caller: object
    receivers: Receivers


class WaitGraph:
    """A wait-for graph of agents.

    An agent is *blocked* if each of its running handlers is known to await a call that waits for room. A blocked agent
    is *deadlocked* if all agents that it waits for, directly or indirectly, are blocked too. A long wait alone does not
    prove a deadlock: the call may come from a background task, while the handlers are merely slow.
    """

    def __init__(self, node_id: str, mailboxes: Mailboxes) -> None:
        # This says whom the agents of other nodes wait for. The node's groups set it when they are created.
        self.peers: PeerWaits | None = None
        self._node_id = node_id
        self._mailboxes = mailboxes
        self._calls: dict[int, dict[_WaitingCall, None]] = {}

    @contextmanager
    def waiting(self, agent_id: int, receivers: Receivers) -> Iterator[None]:
        """Record that the current task, which belongs to this agent, waits for the receivers."""
        call = _WaitingCall(_current_caller(), receivers)
        calls = self._calls.setdefault(agent_id, {})
        calls[call] = None
        try:
            yield
        finally:
            del calls[call]
            if not calls:
                del self._calls[agent_id]

    def is_caller_awaited(self) -> bool:
        """Whether a suspended handler is known to wait for the current task."""
        # Only the caller matters here, so the call has no receivers.
        call = _WaitingCall(_current_caller(), receivers=lambda: [])  # noqa: PIE807  # ``list`` would be obscure.
        return bool(self._blocking([call]))

    def is_blocked(self, agent_id: int) -> bool:
        return bool(self._calls_that_block(agent_id))

    def awaited_by(self, agent_id: int) -> list[AgentLocation]:
        """Return the agents that a local agent waits for, or nothing if it may continue without them."""
        awaited = [call.receivers() for call in self._calls_that_block(agent_id)]
        # A call without receivers will end by itself, and so unblock the agent.
        if not all(awaited):
            return []
        return list(dict.fromkeys(agent for agents in awaited for agent in agents))

    def receivers_of(self, agent_id: int) -> list[AgentLocation]:
        """Return the agents that any call of a local agent waits for, even if that agent is not known to be blocked."""
        return list(dict.fromkeys(agent for call in self._calls.get(agent_id, ()) for agent in call.receivers()))

    def leads_to(self, target: AgentLocation, agents: Sequence[AgentLocation]) -> bool:
        """Whether one of these agents waits for ``target``, directly or indirectly.

        The waits of other nodes' agents are requested when they are first needed, so call this repeatedly.
        """
        reached = dict.fromkeys(agents)
        unvisited = list(reached)
        while unvisited and target not in reached:
            agent = unvisited.pop()
            receivers: Sequence[AgentLocation] = ()
            if agent.node_id == self._node_id:
                receivers = self.receivers_of(agent.agent_id)
            elif self.peers is not None:
                receivers = self.peers.receivers_of(agent)
            unvisited += [receiver for receiver in receivers if receiver not in reached]
            reached |= dict.fromkeys(receivers)
        return target in reached

    def is_deadlocked(self, own: AgentLocation, stalled_s: float) -> bool:
        """Whether an agent can never continue. Its call has seen no progress for ``stalled_s``."""
        if stalled_s < STUCK_S:
            # This early, only an agent that waits for nobody but itself is certain to be deadlocked. If it waits for
            # another agent, that agent's credit may still be on its way.
            return own.node_id == self._node_id and self.awaited_by(own.agent_id) == [own]
        # Visit every agent that this one waits for, directly or indirectly. One that waits for nobody can continue.
        reached = {own: None}
        unvisited = [own]
        are_all_blocked = True
        while unvisited:
            awaited = self._edges_from(unvisited.pop())
            if not awaited:
                # Keep going: visiting a remote agent also requests its node's report, which the next check needs.
                are_all_blocked = False
            unvisited += [agent for agent in awaited if agent not in reached]
            reached |= dict.fromkeys(awaited)
        return are_all_blocked

    def _edges_from(self, agent: AgentLocation) -> list[AgentLocation]:
        if agent.node_id == self._node_id:
            return self.awaited_by(agent.agent_id)
        return [] if self.peers is None else self.peers.awaited_by(agent)

    def _calls_that_block(self, agent_id: int) -> list[_WaitingCall]:
        """Return one call for each handler of a blocked agent, and none for any other agent."""
        mailbox = self._mailboxes.get(agent_id)
        calls = self._calls.get(agent_id, {})
        if mailbox is None or mailbox.is_about_to_start:
            return []
        # With fewer waiting calls than running handlers, at least one handler can continue.
        if not 0 < mailbox.running <= len(calls):
            return []
        blocking = self._blocking(calls, agent_id)
        return blocking if len(blocking) >= mailbox.running else []

    def _blocking(self, calls: Iterable[_WaitingCall], agent_id: int | None = None) -> list[_WaitingCall]:
        """Return one of ``calls`` for each handler that is known to await any. ``agent_id`` selects the handlers."""
        # A handler may await the caller directly, or through the exit of the ``TaskGroup`` that the caller belongs to.
        by_future = {future: call for call in calls for future in (call.caller, task_group_exit(call.caller))}
        blocking = []
        for task in self._mailboxes.handlers.tasks(agent_id):
            for future in awaited_futures(task):
                if future in by_future:
                    blocking.append(by_future[future])
                    break
        return blocking


def _current_caller() -> object:
    """Return the current task or, for a call from a plain function's thread, that function's future."""
    served = SERVED.get()
    if served is None:
        return asyncio.current_task()
    _, future = served
    return future
