"""``QueueCycles``: finds the members of queue groups whose events lead back to them.

For example, a crawler's ``fetch`` reads URLs and publishes pages, and its ``parse`` reads pages and publishes URLs.
Once both mailboxes are full, each waits for the other.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from contextlib import AbstractContextManager
from contextvars import ContextVar
from functools import partial
from typing import Final, TypeVar

from msgspec import Struct

from zmesh.base.bounded import BoundedTable
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.mailboxes.cycles import CycleSender, RemoteSender, wait_unless
from zmesh.messaging.mailboxes.deadlocks import WaitGraph
from zmesh.messaging.protocol.topic_codec import AgentLocation
from zmesh.registry.registry import Registry

# A node remembers this many pairs of a member and a queue group that form a cycle. Others are found again.
MAX_KNOWN_CYCLES: Final = 1024
# A client's request names this agent of another node, such as a worker, as the subscriber that is publishing.
REMOTE_SUBSCRIBER: Final[ContextVar[int | None]] = ContextVar("zmesh_remote_subscriber", default=None)

T = TypeVar("T")


class CycleFound(Exception):  # It is a signal within this package, and no error.
    """Ends the wait of a publisher that has turned out to wait for itself."""


class PublishingMember(Struct):
    """A member of queue groups whose handler or loop is publishing."""

    location: AgentLocation
    queues: Sequence[tuple[str, str]]
    sender: CycleSender


class QueueCycles:
    """Tells a cycle of queue groups from a pipeline.

    A member that publishes to its own queue group is in a cycle. Any other member waits for a full queue group as
    usual, and the ``WaitGraph`` records that. If the waits lead back to that member, it is in a cycle too, and from
    then on its messages to that queue group are deferred. A pipeline has no such path, and so keeps its backpressure.
    """

    def __init__(self, plane: DataPlane, registry: Registry, graph: WaitGraph) -> None:
        self._node_id = plane.runtime.node_id
        self._mailboxes = plane.mailboxes
        self._registry = registry
        self._graph = graph
        self._known: BoundedTable[tuple[AgentLocation, tuple[str, str]], None] = BoundedTable(MAX_KNOWN_CYCLES)

    def current_member(self) -> PublishingMember | None:
        """Return the member of a queue group on whose behalf the caller publishes, if there is one."""
        sender: CycleSender | None = self._mailboxes.of_current_handler()
        node_id = self._node_id
        remote_id = REMOTE_SUBSCRIBER.get()
        if remote_id is not None:
            node_id = self._registry.home_of(remote_id) or ""
            sender = RemoteSender(node_id, remote_id)
        record = None if sender is None else self._registry.agents_of(node_id).get(sender.agent_id)
        if sender is None or record is None or not record.queues:
            return None
        return PublishingMember(AgentLocation(node_id, sender.agent_id), record.queues, sender)

    def is_cyclic(self, member: PublishingMember, queue: tuple[str, str]) -> bool:
        return queue in member.queues or (member.location, queue) in self._known

    async def wait_unless_cyclic(self, member: PublishingMember, queue: tuple[str, str], waiting: Awaitable[T]) -> T:
        """Await ``waiting``, a member's wait for room in a queue group. Raises ``CycleFound``."""

        def is_in_cycle() -> bool:
            if self._graph.leads_to(member.location, self.members_of([queue])):
                self._known.put((member.location, queue), None)
            return self.is_cyclic(member, queue)

        with self.waiting(member.location.agent_id, [queue]):
            result = await wait_unless(waiting, is_in_cycle)
        if result is None:
            raise CycleFound
        return result

    def waiting(self, agent_id: int, queues: Sequence[tuple[str, str]]) -> AbstractContextManager[None]:
        """Record that the current task, which belongs to this agent, waits for these queue groups."""
        return self._graph.waiting(agent_id, partial(self.members_of, queues))

    def members_of(self, queues: Sequence[tuple[str, str]]) -> list[AgentLocation]:
        members = (member for queue in queues for member in self._registry.members(queue))
        return [AgentLocation(node_id, agent_id) for agent_id, node_id, _ in members]
