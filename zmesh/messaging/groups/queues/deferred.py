"""``DeferredMessages``: messages to queue groups that wait on their publisher's node.

A queue group is identified by the pair (group or pattern, queue name). A message occupies one of the ``QueueSender``'s
limited *slots* from when it is sent until it ends. A deferred message has no slot. ``message.tried`` lists the
members not to choose again.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from itertools import islice, takewhile
from typing import Final

from msgspec import Struct, field

from zmesh.base.limits import INLINE_BYTES
from zmesh.errors import MessageFailed, PeerLost
from zmesh.messaging.groups.backpressure.throttles import MAX_OUTAGE_S
from zmesh.messaging.groups.queues.outages import Outages
from zmesh.messaging.groups.queues.sender import NOT_SENT_AT_EXIT, STALL_CHECK_S, QueuedMessage, QueueSender
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.mailboxes.cycles import CycleLimiter, CycleSender
from zmesh.messaging.mailboxes.handlers import OVERDRAWN
from zmesh.messaging.mailboxes.overfill import MESSAGE_OVERHEAD_BYTES
from zmesh.messaging.protocol.kept_frames import FRAME_OVERHEAD_BYTES, KEPT_WINDOWS
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.protocol.topic_codec import AgentLocation
from zmesh.messaging.routes.router import Router
from zmesh.registry.registry import Registry

# A node that has returned is asked about this many messages at once.
MAX_QUESTIONS: Final = 64

QueueAndPriority = tuple[tuple[str, str], int]


class DeferredQueue(Struct):
    """The messages of one queue group and priority that wait for room, and the task that sends them."""

    task: asyncio.Task[None]
    messages: deque[QueuedMessage] = field(default_factory=deque)
    size: int = 0
    # The task is working on these messages, so they must not be dropped.
    in_progress: Sequence[QueuedMessage] = ()
    # This wakes the task when a node may have returned, or the first message is added.
    wakeup: asyncio.Event = field(default_factory=asyncio.Event)
    # Publishers wait for an unreachable member until this time.
    wait_until: float | None = None
    # After an outage, publishers add messages without waiting while ``kept_bytes`` is below this.
    ceiling_bytes: int = 0
    # The messages of a cycle wait for no slot, because the mailboxes of its blocked handlers may occupy all slots.
    is_cyclic: bool = False

    @property
    def kept_bytes(self) -> int:
        return self.size + len(self.messages) * FRAME_OVERHEAD_BYTES

    def add(self, message: QueuedMessage, *, is_oldest: bool = False) -> None:
        if not self.messages:
            self.wakeup.set()
        if is_oldest:
            self.messages.appendleft(message)
        else:
            self.messages.append(message)
        message.is_deferred = True
        self.size += len(message.envelope)

    def remove(self, message: QueuedMessage) -> None:
        """Remove a message that is near the front."""
        self.messages.remove(message)
        message.is_deferred = False
        self.size -= len(message.envelope)

    async def sleep(self) -> None:
        """Wait for ``wakeup``, but at most for ``STALL_CHECK_S``."""
        self.wakeup.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(STALL_CHECK_S):
                await self.wakeup.wait()


class DeferredMessages:
    """Keeps the messages whose publishers must not wait, and gives them to the ``QueueSender`` in order.

    A *deferred* message stays on this node, and a background task sends it once a member of its queue group has room.
    Messages are deferred in two cases.

    First, a member's handler publishes to a full queue group whose messages lead back to it, such as its own. The
    handler must not wait: if all members did so, none would make room.

    Second, all members are unreachable, but may return. The messages that were in flight then come first. All such
    queue groups together keep up to ``KEPT_WINDOWS`` windows, beyond which the largest backlog loses its oldest ones.
    """

    def __init__(
        self,
        plane: DataPlane,
        registry: Registry,
        router: Router,
        cycles: CycleLimiter,
        sender: QueueSender,
        outages: Outages,
    ) -> None:
        self._runtime = plane.runtime
        self._links = plane.links
        self._registry = registry
        self._router = router
        self._sender = sender
        self._cycles = cycles
        self._outages = outages
        self._deferred: dict[QueueAndPriority, DeferredQueue] = {}
        sender.outage_buffer = self

    def are_ahead_of(self, message: QueuedMessage) -> bool:
        """Whether messages of the same queue group and priority are deferred, or have just filled its members."""
        return (message.queue, message.options.priority) in self._deferred

    def would_wait(self, message: QueuedMessage) -> bool:
        """Whether a message has a receiver, but cannot be sent at once."""
        if self.are_ahead_of(message):
            return True
        # A large message may have to wait even if its member has room now.
        is_small = len(message.envelope) <= INLINE_BYTES
        may_send_now = is_small and self._sender.slots.admits(message)
        if may_send_now and self._sender.member_with_room(message, excluding=()) is not None:
            return False
        # An agent does not receive its own messages, so there is nothing to defer if it is the only member.
        return self._registry.table.index.all_members(message.queue) != [message.from_agent]

    async def defer_until_room(self, sender: CycleSender, message: QueuedMessage) -> None:
        """Keep a message until a member has room. Raises ``MailboxFull`` if too many are kept."""
        key = message.queue, message.options.priority
        topic, name = message.queue
        # ``CycleLimiter`` limits what handlers send to themselves. At its limit, this waits for the backlog to shrink,
        # and raises if that would be a deadlock.
        await self._cycles.admit(
            sender,
            f"the queue group {name!r} of {topic!r}",
            partial(self._backlog_bytes, key),
            partial(self._members_of, message.queue),
        )
        self._append_deferred(message).is_cyclic = True

    def defer_or_drop(self, message: QueuedMessage) -> None:
        """Keep a message that was published with ``wait=False``, or drop it if a window of them is kept already."""
        deferred = self._deferred.get((message.queue, message.options.priority))
        is_below_ceiling = deferred is not None and deferred.kept_bytes < deferred.ceiling_bytes
        if is_below_ceiling or self._outages.is_unreachable(message.queue):
            self.keep(message)
            return
        held_bytes = 0 if deferred is None else deferred.size + len(deferred.messages) * MESSAGE_OVERHEAD_BYTES
        if held_bytes < self._runtime.window_bytes:
            self._append_deferred(message)
            return
        topic, name = message.queue
        text = f"the queue group {name!r} of {topic!r} was full, and the message was published with wait=False"
        self._runtime.losses.record(LossCause.OVERFLOW, "", 0, detail=text, from_agent=message.from_agent, warns=False)
        message.finish(MessageFailed("", LossCause.OVERFLOW, text))

    def _members_of(self, queue: tuple[str, str]) -> list[AgentLocation]:
        return [AgentLocation(node_id, agent_id) for agent_id, node_id, _ in self._registry.members(queue)]

    def messages(self) -> list[QueuedMessage]:
        return [message for queue in self._deferred.values() for message in (*queue.in_progress, *queue.messages)]

    def count_by_node(self) -> Counter[str]:
        """Count, for each node, the messages that are deferred for its agents' queue groups, and that no node has."""
        counts: Counter[str] = Counter()
        for (queue, _), deferred in self._deferred.items():
            count = len(deferred.messages) - sum(map(_is_acknowledged, _sent_before(deferred)))
            counts.update(dict.fromkeys(self._nodes_of(queue), count))
        return +counts

    def _nodes_of(self, queue: tuple[str, str]) -> list[str]:
        return [member.node_id for member in self._members_of(queue)] + self._outages.absent_nodes_of(queue)

    async def wait_behind(self, message: QueuedMessage) -> bool:
        """Wait until a message may join the deferred ones (True), or until those have been sent (False).

        The backlog of an outage delays no publisher that the members keep up with. A faster publisher waits once it has
        added a window to the backlog. Each such wait also lowers the limit, so that the backlog ends eventually.
        """
        key = message.queue, message.options.priority
        deferred = self._deferred[key]
        if not deferred.messages:
            return True
        last = deferred.messages[-1]
        if not self._outages.is_unreachable(message.queue) and deferred.kept_bytes >= deferred.ceiling_bytes:
            deferred.ceiling_bytes -= len(message.envelope) + FRAME_OVERHEAD_BYTES
        while last.is_deferred:
            if self._outages.is_unreachable(message.queue):
                if not self._waits_for_return(deferred, message.queue):
                    return True
            elif deferred.kept_bytes < deferred.ceiling_bytes:
                return True
            awaited = deferred.messages[0] if deferred.ceiling_bytes > 0 else last
            # The timeout lets this task notice an outage.
            with suppress(TimeoutError):
                async with asyncio.timeout(STALL_CHECK_S):
                    await awaited.next_change().wait()
        # Other publishers may have added to an outage's backlog meanwhile, which this message must not overtake.
        return self._deferred.get(key) is deferred and deferred.ceiling_bytes > 0

    def _waits_for_return(self, deferred: DeferredQueue, queue: tuple[str, str]) -> bool:
        """Whether publishers wait in an outage.

        They do for up to ``MAX_OUTAGE_S`` if a member's mailbox was full, because they would soon overrun the buffer.
        """
        now = self._runtime.clock()
        if deferred.wait_until is None and any(self._fullness_of(queue)):
            deferred.wait_until = now + MAX_OUTAGE_S
        if deferred.wait_until is None or now >= deferred.wait_until or self._sender.has_left:
            return False
        deferred.ceiling_bytes = 0
        return True

    def _fullness_of(self, queue: tuple[str, str]) -> list[bool]:
        """Return, for each member, whether its node has reported a full mailbox."""
        links = ((agent_id, self._links.get(node_id)) for agent_id, node_id, _ in self._registry.members(queue))
        return [link is not None and agent_id in link.full_mailboxes for agent_id, link in links]

    # -- outages -------------------------------------------------------------------------------------------------------

    def awaits_return(self, queue: tuple[str, str]) -> bool:
        """Whether no member of a queue group is reachable, and one of them may return."""
        is_awaited = bool(self._outages.absent_nodes_of(queue)) and not self._sender.has_left
        return is_awaited and self._outages.is_unreachable(queue)

    def keep_sent(self, messages: Sequence[QueuedMessage], *, are_oldest: bool) -> None:
        """Keep messages that were in flight when an outage began."""
        for message in reversed(messages) if are_oldest else messages:
            self.keep(message, is_oldest=are_oldest)

    def keep(self, message: QueuedMessage, *, is_oldest: bool = False) -> None:
        """Add a message to the backlog of an outage. This never waits."""
        message.tried = ()
        deferred = self._append_deferred(message, is_oldest=is_oldest)
        if self._outages.is_unreachable(message.queue):
            deferred.ceiling_bytes = deferred.kept_bytes + self._runtime.window_bytes
            self._drop_excess()

    def _drop_excess(self) -> None:
        limit_bytes = KEPT_WINDOWS * self._runtime.window_bytes
        backlogs = [deferred for deferred in self._deferred.values() if deferred.ceiling_bytes > 0]
        while sum(deferred.kept_bytes for deferred in backlogs) > limit_bytes:
            largest = max(backlogs, key=lambda deferred: deferred.kept_bytes)
            oldest = next((message for message in largest.messages if message not in largest.in_progress), None)
            if oldest is None:
                return
            problem = f"was unreachable, and this node keeps only {limit_bytes / 2**20:g} MiB for queue groups"
            self._lose(largest, oldest, LossCause.PEER_LOST, problem)

    def _lose(
        self, deferred: DeferredQueue, message: QueuedMessage, cause: LossCause, problem: str, *, warns: bool = True
    ) -> None:
        deferred.remove(message)
        self._sender.record_loss(message, cause, problem, warns=warns)
        _, name = message.queue
        message.finish(PeerLost(f"the queue group {name!r} {problem}"))

    def peer_changed(self) -> None:
        for deferred in self._deferred.values():
            deferred.wakeup.set()

    async def _wait_for_return(self, deferred: DeferredQueue, queue: tuple[str, str]) -> None:
        """Wait while a queue group is unreachable. Receipts wait only for as long as the registry lists its members."""
        has_failed_receipts = False
        while self._outages.is_unreachable(queue):
            if not has_failed_receipts and not self._registry.members(queue):
                has_failed_receipts = True
                for message in deferred.messages:
                    message.fail_receipt(PeerLost("no member of the queue group has been reachable for a long time"))
            # A new member on this node, and the end of an absence, cause no wake-up.
            await deferred.sleep()
        deferred.wait_until = None

    # -- sending -------------------------------------------------------------------------------------------------------

    def _append_deferred(self, message: QueuedMessage, *, is_oldest: bool = False) -> DeferredQueue:
        key = message.queue, message.options.priority
        if key not in self._deferred:
            # The sender's fast path builds new messages from these templates, and would overtake the deferred ones.
            self._sender.templates.clear()
            # ``OVERDRAWN`` lets a handler and its tasks send one message without credit. This task must not inherit
            # that.
            context = copy_context()
            context.run(OVERDRAWN.set, None)
            task = context.run(self._runtime.tasks.spawn, self._send_deferred(key))
            self._deferred[key] = DeferredQueue(task)
        self._deferred[key].add(message, is_oldest=is_oldest)
        return self._deferred[key]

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
        while deferred.messages or self._has_filled_members(deferred, queue):
            if not deferred.messages:
                await deferred.sleep()
            elif self._outages.is_unreachable(queue):
                await self._wait_for_return(deferred, queue)
            elif deferred.messages[0].copies:
                await self._skip_arrived(deferred)
            else:
                await self._send_oldest(deferred)
            deferred.in_progress = ()
            lowered_bytes = deferred.kept_bytes + self._runtime.window_bytes
            deferred.ceiling_bytes = min(deferred.ceiling_bytes, lowered_bytes)
        del self._deferred[key]

    def _has_filled_members(self, deferred: DeferredQueue, queue: tuple[str, str]) -> bool:
        """Whether the end of an outage's backlog fills all mailboxes, which must not delay publishers either."""
        fullness = self._fullness_of(queue) if deferred.ceiling_bytes > 0 else []
        return bool(fullness) and all(fullness)

    async def _skip_arrived(self, deferred: DeferredQueue) -> None:
        """Of the oldest messages, which were in flight when an outage began, remove those that a member has."""
        messages = deferred.in_progress = list(islice(_sent_before(deferred), MAX_QUESTIONS))
        answers = await self._outages.have_arrived(messages)
        if answers is None:
            await asyncio.sleep(STALL_CHECK_S)
            return
        for message, has_arrived in zip(messages, answers, strict=True):
            message.copies = ()
            if has_arrived:
                deferred.remove(message)
                message.finish(message.error)

    async def _send_oldest(self, deferred: DeferredQueue) -> None:
        """Send the first message. It stays if its members are unreachable."""
        slots = self._sender.slots
        if not slots.admits(deferred.messages[0]) and not deferred.is_cyclic:
            await slots.wait_and_take()
            # An outage may have changed the messages meanwhile.
            if not deferred.messages or deferred.messages[0].copies:
                slots.free(1)
                return
        else:
            slots.take()
        message = deferred.messages[0]
        deferred.in_progress = (message,)
        is_sent = await self._sender.send(message)
        if is_sent:
            deferred.remove(message)
            # The receipt may have failed during an outage.
            message.is_over = False
            message.error = None
            message.notify_change()
            return
        slots.free(1)
        if self._outages.is_unreachable(message.queue):
            message.tried = ()
        else:
            self._lose(deferred, message, LossCause.UNKNOWN_AGENT, "has no subscriber left to handle the message")

    async def hand_over(self, timeout_s: float) -> None:
        """Send the deferred messages to members on other nodes, even to full ones, because this node is leaving.

        Waits up to ``timeout_s`` for the reachable queue groups. Sending then continues until the node is closed.
        """
        self._sender.hand_over()
        for deferred in self._deferred.values():
            deferred.ceiling_bytes = 0
            deferred.wakeup.set()
        is_unreachable = self._outages.is_unreachable
        if tasks := [deferred.task for (queue, _), deferred in self._deferred.items() if not is_unreachable(queue)]:
            await asyncio.wait(tasks, timeout=timeout_s)

    def close(self) -> None:
        for (queue, _), deferred in self._deferred.items():
            deferred.task.cancel()
            is_logged = any(node_id in self._sender.logged_nodes for node_id in self._nodes_of(queue))
            for message in list(deferred.messages):
                if _is_acknowledged(message):
                    deferred.remove(message)
                else:
                    self._lose(deferred, message, LossCause.PEER_LOST, NOT_SENT_AT_EXIT, warns=not is_logged)
        self._deferred.clear()


def _sent_before(deferred: DeferredQueue) -> Iterator[QueuedMessage]:
    """Iterate over the oldest messages, as far as they were in flight when an outage began."""
    return takewhile(lambda message: message.copies, deferred.messages)


def _is_acknowledged(message: QueuedMessage) -> bool:
    return any(copy.outbox.is_acknowledged(copy.number) for copy in message.copies)
