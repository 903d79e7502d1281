"""Queues of groups: each message that is published to a group goes to one member of each of its queues.

The records of agents say which queues they are in. The publisher chooses the member that has the fewest of this node's
messages in hand, sends the message over the link to it, and follows it until it is handled. If the member's node is
lost, or its agent was closed or was full, another member gets the message. See docs/design/05-routing.md.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from zmesh.core.life import LossCause
from zmesh.core.routing import AskAgent, AttemptOutcome, RequestPlan
from zmesh.errors import InternalError, MessageFailed, NetworkError, PeerLost, UnknownAgent
from zmesh.messaging.delivery_status import DeliveryProgress
from zmesh.messaging.outbox import Outbox, Route
from zmesh.messaging.requests import Requests
from zmesh.messaging.routing import Destination, Router, has_room
from zmesh.messaging.runtime import NodeRuntime
from zmesh.model import MessagePriority, MessageType
from zmesh.process.loop import outcome
from zmesh.registry.registry import Registry
from zmesh.wire.data import Kind
from zmesh.wire.limits import ATTACHMENT_BYTES, INLINE_BYTES

logger = logging.getLogger("zmesh.messages")


MAX_UNHANDLED: Final = 4096  # messages to queues that are followed at once; beyond it publishers wait
MOVED: Final = frozenset((LossCause.AGENT_CLOSED, LossCause.UNKNOWN_AGENT, LossCause.OVERFLOW, LossCause.PEER_LOST))


class Queues:
    """The messages that this node's agents have published to queues."""

    def __init__(
        self,
        runtime: NodeRuntime,
        registry: Registry,
        router: Router,
        requests: Requests,
        append: Callable[[Route, bytes], Awaitable[int]],
    ) -> None:
        self._runtime = runtime
        self._registry = registry
        self._router = router
        self._requests = requests
        self._append = append
        self._open: dict[QueuedMessage, None] = {}
        self._room = asyncio.Semaphore(MAX_UNHANDLED)

    def are_there(self, group: str) -> bool:
        """Whether a group has queues."""
        return bool(self._registry.queues_of(group))

    async def publish(self, from_agent: int, group: str, payload: bytes, key: str = "") -> Sequence[QueuedMessage]:
        """Send a message to one member of each queue of the group; waits for room. Empty if the group has no queue."""
        queued, trace = [], self._runtime.tracing.headers()
        for queue in self._registry.queues_of(group):
            encoded = key.encode()
            envelope = group.encode() + b"\0" + bytes([len(encoded)]) + encoded + payload
            message = QueuedMessage(self._runtime.loop, self._requests, queue, from_agent, envelope, trace)
            await self._room.acquire()
            self._open[message] = None
            try:
                is_sent = await self._send(message)
            except BaseException:
                self._close(message)
                raise
            if is_sent:
                queued.append(message)
                self._runtime.tasks.spawn(self.follow(message))
            elif message.tried:
                error = PeerLost(f"node {message.tried[-1].node_id} is lost, and no more can be kept for it")
                queued.append(message)
                self._lose(message, error)
                self._close(message, error)
            else:  # its only member is the publisher
                self._close(message)
        return queued

    async def _send(self, message: QueuedMessage) -> bool:
        """Send a message to the next member. Returns False if there is none."""
        while True:
            try:
                destination = self._router.choose_member(message.queue, message.from_agent, message.tried)
            except UnknownAgent:
                return False
            outbox = self._router.outbox_to(destination)
            message.tried.append(destination)
            has_to_wait = not has_room(outbox, destination.agent_id)
            if self._registry._is_gone(destination.node_id) and (has_to_wait or self._is_crowded(message)):
                continue
            route = Route(
                outbox,
                Kind.QUEUED,
                destination.agent_id,
                message.from_agent,
                MessageType.BROADCAST,
                MessagePriority.NORMAL,
                0,
                message.trace,
            )
            destination.outstanding += 1
            appending = self._append(route, message.envelope)
            if has_to_wait or len(message.envelope) > INLINE_BYTES:
                appending = self._requests.unless_dead(outbox, appending)
            try:
                number = await appending
            except PeerLost:
                destination.outstanding -= 1
                continue
            except BaseException:
                destination.outstanding -= 1
                raise
            message.destination, message.outbox, message.number = destination, outbox, number
            return True

    def _is_crowded(self, message: QueuedMessage) -> bool:
        """Whether keeping this message for a dead member could make a publisher wait."""
        return len(self._open) > MAX_UNHANDLED // 2 or len(message.envelope) > ATTACHMENT_BYTES

    async def follow(self, message: QueuedMessage) -> None:
        """Wait until a member has handled the message. If that member is lost, send it to another one."""
        plan, attempt = RequestPlan(), 0
        plan.begin(self._runtime.clock())
        message.task = asyncio.current_task()
        error: NetworkError | None = None
        try:
            while True:
                outcome, error = await self._outcome(message)
                effects = plan.ended(self._runtime.clock(), attempt, outcome)
                if not isinstance(effects[0], AskAgent):
                    break
                attempt = effects[0].attempt
                if not await self._send(message):
                    self._lose(message, error)
                    break
                self._runtime.statistics.queued_moved += 1
                moved, message.moved = message.moved, self._runtime.loop.create_future()
                moved.set_result(None)
        finally:
            self._close(message, error)

    async def _outcome(self, message: QueuedMessage) -> tuple[AttemptOutcome, NetworkError | None]:
        """Wait for the outcome at the member that has the message now."""
        outbox, destination = message.outbox, message.destination
        if outbox is None or destination is None:
            raise InternalError("a message to a queue is followed that was not sent")
        try:
            await outbox.handled(message.number)
        except MessageFailed as failed:
            return (AttemptOutcome.LOST if failed.cause in MOVED else AttemptOutcome.FAILED), failed
        except PeerLost as lost:
            return AttemptOutcome.LOST, lost
        except asyncio.CancelledError:
            if not message.is_lost or message.task is None:
                raise
            message.is_lost = False
            message.task.uncancel()
            return AttemptOutcome.LOST, PeerLost(f"node {destination.node_id} is silent and presumed dead")
        finally:
            destination.outstanding -= 1
            message.destination = None
        return AttemptOutcome.ANSWERED, None

    def node_died(self, node_id: str) -> None:
        """Send to other members what a dead node may not have handled. If the node returns, it handles that as well."""
        for message in self._open:
            if message.destination is not None and message.destination.node_id == node_id and message.task is not None:
                message.is_lost = True
                message.task.cancel()

    def _lose(self, message: QueuedMessage, error: NetworkError | None) -> None:
        group, queue = message.queue
        text = f"no member of the queue {queue!r} of group {group!r} is left that could handle it ({error})"
        prefix = message.outbox.receipt_prefix if message.outbox is not None else ""
        self._runtime.losses.note(
            LossCause.UNKNOWN_AGENT, prefix, message.number, detail=text, from_agent=message.from_agent
        )

    def _close(self, message: QueuedMessage, error: NetworkError | None = None) -> None:
        del self._open[message]
        self._room.release()
        message.moved.set_result(None)
        if message.ended.done():
            return
        if error is not None:
            message.ended.set_exception(error)
        else:
            message.ended.set_result(None)


class QueuedMessage:
    """A message on its way to a member of one queue."""

    __slots__ = (
        "_requests",
        "destination",
        "ended",
        "envelope",
        "from_agent",
        "is_lost",
        "moved",
        "number",
        "outbox",
        "queue",
        "task",
        "trace",
        "tried",
    )

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        requests: Requests,
        queue: tuple[str, str],
        from_agent: int,
        envelope: bytes,
        trace: dict[str, str] | None,
    ) -> None:
        self._requests = requests
        self.queue = queue
        self.from_agent = from_agent
        self.envelope = envelope
        self.trace = trace
        self.tried: list[Destination] = []
        self.destination: Destination | None = None  # None while it looks for a member
        self.outbox: Outbox | None = None
        self.number = 0
        self.moved: asyncio.Future[None] = loop.create_future()  # done when another member gets it, or it has ended
        self.ended: asyncio.Future[None] = loop.create_future()
        self.ended.add_done_callback(_retrieved)
        self.task: asyncio.Task[None] | None = None
        self.is_lost = False  # the member's node is considered dead

    async def acknowledged(self) -> None:
        """Wait until a member's node has the message."""
        while not self.ended.done():
            outbox, number, moved = self.outbox, self.number, self.moved
            try:
                if outbox is not None and self.destination is not None:
                    await self._requests.unless_dead(outbox, outbox.acknowledged(number))
                    return
            except (PeerLost, MessageFailed):
                pass
            await outcome(moved)
        await outcome(self.ended)


class QueuedDelivery:
    """The delivery of a message that went to a topic and to queues, for its receipt."""

    def __init__(self, topic: DeliveryProgress, queued: Sequence[QueuedMessage]) -> None:
        self.receipt_prefix = topic.receipt_prefix
        self._topic = topic
        self._queued = queued

    def is_sent(self, number: int) -> bool:
        open_ones = (message for message in self._queued if not message.ended.done())
        return self._topic.is_sent(number) and all(
            message.outbox is not None and message.outbox.is_sent(message.number) for message in open_ones
        )

    async def sent(self, number: int) -> None:
        await self.acknowledged(number)

    def is_acknowledged(self, number: int) -> bool:
        open_ones = (message for message in self._queued if not message.ended.done())
        return self._topic.is_acknowledged(number) and all(
            message.outbox is not None and message.outbox.is_acknowledged(message.number) for message in open_ones
        )

    async def acknowledged(self, number: int) -> None:
        """Wait until all receiving nodes have the message."""
        await self._topic.acknowledged(number)
        for message in self._queued:
            await message.acknowledged()

    async def handled(self, number: int) -> None:
        """Wait until a member of each queue has handled it. Agents outside of queues do not report that."""
        for message in self._queued:
            await outcome(message.ended)

    def cause_of(self, number: int) -> str:
        """The cause of a failure, as far as this node knows."""
        for message in self._queued:
            error = message.ended.exception() if message.ended.done() else None
            if error is not None:
                return error.cause if isinstance(error, MessageFailed) else LossCause.PEER_LOST
        return self._topic.cause_of(number)


def _retrieved(future: asyncio.Future[None]) -> None:
    """Keep asyncio from reporting an exception that nobody has waited for."""
    if not future.cancelled():
        future.exception()
