"""``Outages``: the queue groups whose members are cut off, and what those members have received after all."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial

from msgspec import Struct

from zmesh.base.bounded import BoundedCache
from zmesh.base.model import MessageState
from zmesh.base.wildcards import matches
from zmesh.errors import NetworkError
from zmesh.messaging.groups.queues.sender import REDELIVERED_AFTER, QueuedMessage, SentCopy
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.node_rpc import NodeRpc
from zmesh.messaging.protocol.control_codec import AskMessageReport, MessageReport
from zmesh.messaging.protocol.kept_frames import MAX_ABSENCE_S
from zmesh.registry.agent_index import MAX_CACHED_GROUPS
from zmesh.registry.registry import Registry
from zmesh.security.policy.rules import Act


class AbsentNode(Struct):
    """A node that was declared dead, but may only be cut off."""

    incarnation: int
    queues: list[tuple[str, str]]
    expires_at: float


class Outages:
    """Remembers the queue groups of nodes that may return, for longer than the registry lists their agents.

    A node is *absent* from when it is declared dead until it returns, restarts, leaves or is known to have ended, and
    for at most ``MAX_ABSENCE_S`` after its session has ended. Events for its queue groups are kept meanwhile.
    """

    def __init__(self, plane: DataPlane, registry: Registry, rpc: NodeRpc, resume_window_s: float) -> None:
        self._clock = plane.runtime.clock
        self._access = plane.runtime.access
        self._requests = plane.requests
        self._node_id = plane.runtime.node_id
        self._registry = registry
        self._rpc = rpc
        self._absence_s = resume_window_s + MAX_ABSENCE_S
        # The nodes are in the order of their deaths, and so of their expiry.
        self.absent: dict[str, AbsentNode] = {}
        self._queues_by_group: BoundedCache[str, list[tuple[str, str]]] = BoundedCache(MAX_CACHED_GROUPS)
        plane.runtime.group_caches += self._queues_by_group.clear, registry.table.index.clear_group_cache

    def peer_changed(self, node_id: str) -> None:
        """Begin or end a node's absence, according to its entry in the registry."""
        node = self._registry.table.nodes.get(node_id)
        may_return = node is not None and not (node.has_left or node.has_ended or node.is_expelled)
        is_absent = may_return and self._registry.table.is_gone(node_id)
        incarnation = self._registry.incarnation_of(node_id)
        known = self.absent.get(node_id)
        if known is not None and not (is_absent and known.incarnation == incarnation):
            self._forget(node_id)
        if is_absent and node_id not in self.absent:
            agents = self._registry.agents_of(node_id).values()
            queues = list(dict.fromkeys(queue for agent in agents for queue in agent.queues))
            if queues:
                self._expire()
                self.absent[node_id] = AbsentNode(incarnation, queues, self._clock() + self._absence_s)
                self._queues_by_group.clear()

    def _forget(self, node_id: str) -> None:
        del self.absent[node_id]
        self._queues_by_group.clear()

    def _expire(self) -> None:
        while self.absent:
            node_id, oldest = next(iter(self.absent.items()))
            if self._clock() < oldest.expires_at:
                return
            self._forget(node_id)

    def queues_of(self, group: str) -> list[tuple[str, str]]:
        """Return the queue groups that get a topic's messages, including those that have only absent members."""
        self._expire()
        awaited = self._queues_by_group.get(group)
        if awaited is None:
            awaited = sorted(
                {queue for node in self.absent.values() for queue in node.queues if matches(queue[0], group)}
            )
            self._queues_by_group.put(group, awaited)
        listed = self._registry.queues_of(group)
        return listed + [queue for queue in awaited if queue not in listed]

    def absent_nodes_of(self, queue: tuple[str, str]) -> list[str]:
        self._expire()
        return [node_id for node_id, node in self.absent.items() if queue in node.queues]

    def is_unreachable(self, queue: tuple[str, str]) -> bool:
        """Whether a queue group has members that the policy allows, but only on nodes that are presumed dead."""
        pattern, _ = queue

        def is_allowed(node_id: str, _agent_id: int) -> bool:
            # While this node leaves, its own members take no more messages.
            if node_id == self._node_id and self._registry.table.is_leaving(node_id):
                return False
            return self._access.enforced is None or self._access.is_granted(node_id, Act.SUBSCRIBE, pattern)

        members = self._registry.members(queue, is_allowed)
        if not members:
            return bool(self.absent_nodes_of(queue))
        return all(self._registry.table.is_gone(node_id) for _, node_id, _ in members)

    # -- messages that were in flight ----------------------------------------------------------------------------------

    async def have_arrived(self, messages: Sequence[QueuedMessage]) -> list[bool] | None:
        """Ask the nodes that have returned whether they have these messages, so that none gets a message twice.

        Returns None if a node was lost again before it had answered.
        """
        answers = await asyncio.gather(*map(self._has_arrived, messages))
        return None if None in answers else [bool(answer) for answer in answers]

    async def _has_arrived(self, message: QueuedMessage) -> bool | None:
        for copy in message.copies:
            if copy.node_id in self._registry.table.nodes and self._registry.table.is_present(copy.node_id):
                try:
                    report = await self._report_on(copy)
                except NetworkError:
                    return None
                has_failed_for_good = report.state == MessageState.FAILED and report.cause not in REDELIVERED_AFTER
                if has_failed_for_good or report.state in (MessageState.DELIVERED, MessageState.HANDLED):
                    return True
        return False

    async def _report_on(self, copy: SentCopy) -> MessageReport:
        outbox = copy.outbox
        if outbox.closed is None and copy.number not in outbox.refused:
            # The session has outlasted the outage, and sends the message by itself. The question must not overtake it.
            await self._requests.unless_dead(outbox, outbox.acknowledged(copy.number))
        question = partial(AskMessageReport, message_id=f"{outbox.receipt_prefix}{copy.number:x}")
        link = self._rpc.link_to(copy.node_id)
        return await self._requests.unless_dead(link, self._rpc.call(copy.node_id, question, MessageReport))
