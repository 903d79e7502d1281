"""``DeferredMessages``: messages to queue groups that wait on their publisher's node.

A queue group is identified by the pair (group or pattern, queue name). A message occupies one of the ``QueueSender``'s
limited *slots* from when it is sent until it ends. A deferred message has no slot. ``message.tried`` lists the
members not to choose again.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Sequence
from contextlib import suppress
from contextvars import copy_context
from functools import partial

from msgspec import Struct

from zmesh.base.limits import INLINE_BYTES
from zmesh.base.process.tasks import cancel_and_wait
from zmesh.errors import MessageFailed, PeerLost
from zmesh.messaging.groups.backpressure.throttles import MAX_OUTAGE_S
from zmesh.messaging.groups.queues.sender import STALL_CHECK_S, QueuedMessage, QueueSender
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.mailboxes.cycles import MESSAGE_OVERHEAD_BYTES, CycleLimiter
from zmesh.messaging.mailboxes.handlers import OVERDRAWN
from zmesh.messaging.mailboxes.mailbox import Mailbox
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.protocol.topic_codec import AgentLocation
from zmesh.messaging.routes.router import Router
from zmesh.registry.registry import Registry

QueueAndPriority = tuple[tuple[str, str], int]


class DeferredQueue(Struct):
    """The messages of one queue group and priority that wait for room, and the task that sends them."""

    task: asyncio.Task[None]
    messages: deque[QueuedMessage]
    size: int = 0
    # Publishers wait for an unreachable member until this time.
    wait_until: float | None = None

    def append(self, message: QueuedMessage) -> None:
        self.messages.append(message)
        self.size += len(message.envelope)

    def pop_oldest(self) -> QueuedMessage:
        message = self.messages.popleft()
        self.size -= len(message.envelope)
        return message


class DeferredMessages:
    """Keeps the messages whose publishers must not wait, and gives them to the ``QueueSender`` in order.

    A *deferred* message stays on this node, and a background task sends it once a member of its queue group has room.
    Messages are deferred in two cases.

    First, a member's handler publishes to its own queue group, which is full. The handler must not wait: if all members
    did so, none would make room.

    Second, a message finds no room while all members are unreachable. It is kept because the members may return within
    the resume window, the time for which a link keeps its session during an outage.
    """

    def __init__(
        self, plane: DataPlane, registry: Registry, router: Router, cycles: CycleLimiter, sender: QueueSender
    ) -> None:
        self._runtime = plane.runtime
        self._links = plane.links
        self._registry = registry
        self._router = router
        self._sender = sender
        self._cycles = cycles
        self._deferred: dict[QueueAndPriority, DeferredQueue] = {}

    def are_ahead_of(self, message: QueuedMessage) -> bool:
        """Whether messages of the same queue group and priority are deferred."""
        return (message.queue, message.options.priority) in self._deferred

    def queues_joined_by(self, mailbox: Mailbox) -> Sequence[tuple[str, str]]:
        """Return the queue groups that the mailbox's agent has joined, as (group or pattern, queue name) pairs."""
        record = self._registry.agents_of(self._runtime.node_id).get(mailbox.agent_id)
        return () if record is None else record.queues

    def must_defer(self, mailbox: Mailbox, message: QueuedMessage) -> bool:
        """Whether a handler's message is for the handler's own queue group, and cannot be sent at once."""
        return message.queue in self.queues_joined_by(mailbox) and self.would_wait(message)

    def would_wait(self, message: QueuedMessage) -> bool:
        """Whether a message has a receiver, but cannot be sent at once."""
        if self.are_ahead_of(message):
            return True
        # A large message may have to wait even if its member has room now.
        is_small = len(message.envelope) <= INLINE_BYTES
        may_send_now = is_small and self._sender.slots.has_free
        if may_send_now and self._sender.member_with_room(message, excluding=()) is not None:
            return False
        # An agent does not receive its own messages, so there is nothing to defer if it is the only member.
        return self._registry.table.index.all_members(message.queue) != [message.from_agent]

    async def defer_until_room(self, mailbox: Mailbox, message: QueuedMessage) -> None:
        """Keep a message until a member has room. Raises ``MailboxFull`` if too many are kept."""
        key = message.queue, message.options.priority
        topic, name = message.queue
        # ``CycleLimiter`` limits what handlers send to themselves. At its limit, this waits for the backlog to shrink,
        # and raises if that would be a deadlock.
        await self._cycles.admit(
            mailbox,
            f"the queue group {name!r} of {topic!r}",
            partial(self._backlog_bytes, key),
            partial(self._members_of, message.queue),
        )
        self._append_deferred(message)

    def defer_or_drop(self, message: QueuedMessage) -> None:
        """Keep a message that was published with ``wait=False``, or drop it if a window of them is kept already."""
        deferred = self._deferred.get((message.queue, message.options.priority))
        held_bytes = 0 if deferred is None else deferred.size + len(deferred.messages) * MESSAGE_OVERHEAD_BYTES
        if held_bytes < self._runtime.window_bytes:
            self._append_deferred(message)
            return
        topic, name = message.queue
        text = f"the queue group {name!r} of {topic!r} was full, and the message was published with wait=False"
        self._runtime.losses.record(LossCause.OVERFLOW, "", 0, detail=text, from_agent=message.from_agent, warns=False)
        # The message has no slot, but ``end`` frees one.
        self._sender.slots.take()
        self._sender.end(message, MessageFailed("", LossCause.OVERFLOW, text))

    def _members_of(self, queue: tuple[str, str]) -> list[AgentLocation]:
        return [AgentLocation(node_id, agent_id) for agent_id, node_id, _ in self._registry.members(queue)]

    def count_by_node(self) -> Counter[str]:
        """Count, for each node, the messages that are deferred for the queue groups of its agents."""
        counts: Counter[str] = Counter()
        for (queue, _), deferred in self._deferred.items():
            counts.update({member.node_id: len(deferred.messages) for member in self._members_of(queue)})
        return counts

    def is_unreachable(self, queue: tuple[str, str]) -> bool:
        """Whether a queue group has members, but only on nodes that are presumed dead."""
        members = self._registry.members(queue)
        return bool(members) and all(self._registry.table.is_gone(node_id) for _, node_id, _ in members)

    async def wait_behind(self, message: QueuedMessage) -> None:
        """Wait until the deferred messages are sent.

        If the queue group is unreachable, this normally returns at once. But if a member's mailbox was full, the
        publisher is faster than that member, and would overrun the buffer. It then waits up to ``MAX_OUTAGE_S`` for a
        member to return.
        """
        queue = message.queue
        deferred = self._deferred[queue, message.options.priority]
        clock = self._runtime.clock
        if deferred.wait_until is None and self.is_unreachable(queue) and self._has_full_member(queue):
            deferred.wait_until = clock() + MAX_OUTAGE_S
        while self.is_unreachable(queue):
            may_wait = deferred.wait_until is not None and clock() < deferred.wait_until
            if not may_wait or self._sender.has_left:
                return
            await asyncio.sleep(STALL_CHECK_S)
        if deferred.messages:
            await deferred.messages[-1].next_change().wait()

    def _has_full_member(self, queue: tuple[str, str]) -> bool:
        links = ((agent_id, self._links.get(node_id)) for agent_id, node_id, _ in self._registry.members(queue))
        return any(link is not None and agent_id in link.full_mailboxes for agent_id, link in links)

    def defer_until_reachable(self, message: QueuedMessage) -> None:
        """Keep a message for an unreachable queue group.

        If ``window_bytes`` are already kept, the message is recorded as lost instead, so that no publisher has to wait.
        """
        held_bytes = self._backlog_bytes((message.queue, message.options.priority))
        if self.is_unreachable(message.queue) and held_bytes < self._runtime.window_bytes:
            message.tried = ()
            self._append_deferred(message)
            return

        node = f"node {message.tried[-1].node_id}" if message.tried else "the node of each member"
        self._lose_unsent(message, PeerLost(f"{node} was lost, and the buffer for redelivery is full"))

    def _lose_unsent(self, message: QueuedMessage, error: PeerLost) -> None:
        # The message has no slot, but ``lose`` frees one.
        self._sender.slots.take()
        self._sender.lose(message, error)

    def _append_deferred(self, message: QueuedMessage) -> None:
        key = message.queue, message.options.priority
        if key not in self._deferred:
            # The sender's fast path builds new messages from these templates, and would overtake the deferred ones.
            self._sender.templates.clear()
            # ``OVERDRAWN`` lets a handler and its tasks send one message without credit. This task must not inherit
            # that.
            context = copy_context()
            context.run(OVERDRAWN.set, None)
            task = context.run(self._runtime.tasks.spawn, self._send_deferred(key))
            self._deferred[key] = DeferredQueue(task, deque())
        self._deferred[key].append(message)

    def _backlog_bytes(self, key: QueueAndPriority) -> int:
        """Return the size of the deferred messages, plus a fixed overhead for each.

        The overhead is also counted for messages that were sent but not yet handled. The result therefore shrinks with
        each handled message, which shows ``CycleLimiter`` that the queue group is making progress.
        """
        deferred = self._deferred.get(key)
        if deferred is None:
            return 0
        queue, _ = key
        return deferred.size + (len(deferred.messages) + self._router.outstanding_in(queue)) * MESSAGE_OVERHEAD_BYTES

    async def _send_deferred(self, key: QueueAndPriority) -> None:
        deferred = self._deferred[key]
        queue, _ = key
        while deferred.messages:
            if self.is_unreachable(queue):
                # Publishers may be waiting behind any of these messages.
                for message in deferred.messages:
                    message.notify_change()
                await asyncio.sleep(STALL_CHECK_S)
                continue
            if self._sender.slots.has_free:
                self._sender.slots.take()
            else:
                await self._sender.slots.wait_and_take()
            await self._send_oldest(deferred)
        del self._deferred[key]

    async def _send_oldest(self, deferred: DeferredQueue) -> None:
        """Send the first message, for which the caller has taken a slot. It stays if its members are unreachable."""
        message = deferred.messages[0]
        is_sent = await self._sender.send(message)
        may_retry = not is_sent and not self._sender.is_handing_over
        if may_retry and self.is_unreachable(message.queue):
            message.tried = ()
            self._sender.slots.free(1)
            return
        deferred.pop_oldest()
        if is_sent:
            message.notify_change()
        else:
            self._sender.lose(message, PeerLost("the members have gone while the message waited for room"))

    async def hand_over(self, timeout_s: float) -> None:
        """Send the deferred messages to members on other nodes, even to full ones, because this node is leaving."""
        if not self._deferred:
            return
        await cancel_and_wait([deferred.task for deferred in self._deferred.values()])
        self._sender.is_handing_over = True
        local_members = tuple(self._router.on_nodes([self._runtime.node_id]))
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                for key, deferred in list(self._deferred.items()):
                    queue, _ = key
                    if self.is_unreachable(queue):
                        continue
                    while deferred.messages:
                        deferred.messages[0].tried = local_members
                        self._sender.slots.take()
                        await self._send_oldest(deferred)
                    del self._deferred[key]

    def close(self) -> None:
        for deferred in self._deferred.values():
            deferred.task.cancel()
            for message in deferred.messages:
                self._lose_unsent(message, PeerLost("this node left the mesh while the message waited for room"))
        self._deferred.clear()
