"""Queue groups: subscribers that share a topic's messages, so that each message goes to only one of them.

The registry lists the queue groups that each agent has joined. See docs/design/05-routing.md.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from math import inf
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from zmesh.base.limits import ATTACHMENT_BYTES, INLINE_BYTES
from zmesh.base.model import MessagePriority, MessageType
from zmesh.base.process.tasks import cancel_and_wait
from zmesh.errors import MessageFailed, NetworkError, PeerLost, UnknownAgent
from zmesh.messaging.groups.backpressure.throttles import MAX_OUTAGE_S
from zmesh.messaging.groups.topics import PublishedTopic
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.receipts import DeliveryProgress, Receipt, failure_of
from zmesh.messaging.losses import HANDLED
from zmesh.messaging.mailboxes.cycles import MESSAGE_OVERHEAD_BYTES, CycleLimiter
from zmesh.messaging.mailboxes.handlers import OVERDRAWN
from zmesh.messaging.mailboxes.mailbox import Mailbox
from zmesh.messaging.outbox import Outbox, Route
from zmesh.messaging.pending_requests import OpenRequests
from zmesh.messaging.protocol.balancing import MAX_ATTEMPTS
from zmesh.messaging.protocol.frames import Kind, TraceHeaders
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.routes.router import Destination, Router, has_room
from zmesh.messaging.validation import SendOptions
from zmesh.registry.registry import Registry

logger = logging.getLogger("zmesh.messages")


# A node tracks at most this many messages that queue groups have not handled yet. At the limit, publishers wait.
MAX_UNHANDLED: Final = 4096
# A member counts as stalled if its oldest message is the same at two checks, which are this far apart.
STALL_CHECK_S: Final = 1.0
MOVED: Final = frozenset((LossCause.AGENT_CLOSED, LossCause.UNKNOWN_AGENT, LossCause.OVERFLOW, LossCause.PEER_LOST))

QueueAndPriority = tuple[tuple[str, str], int]


class Queues:
    """Delivers the messages that this node's agents publish to queue groups.

    There is no broker. This node sends each message to the queue member that has the fewest of this node's messages in
    flight. It then tracks the message until it is handled. If the member is unreachable, closed or full, another member
    gets the message. A stalled member is asked to return messages that it has not begun, if another member has fewer.

    A member's handler never waits for room in its own queue group, because all members might do so. Its message is
    *deferred* instead: a background task sends it once a member has room. So is a message that finds no room while all
    members are unreachable, because they may return within the resume window.
    """

    def __init__(
        self,
        plane: DataPlane,
        registry: Registry,
        router: Router,
        append: Callable[[Route, bytes], Awaitable[int]],
    ) -> None:
        self._runtime = runtime = plane.runtime
        self._mailboxes = plane.mailboxes
        self._links = plane.links
        self._cycles = CycleLimiter(runtime, plane.mailboxes)
        self._deferred: dict[QueueAndPriority, DeferredMessages] = {}
        self._registry = registry
        # This returns the queue groups that get a topic's messages, as (name or pattern, queue name) pairs.
        self.of = registry.table.index.queues_of
        self._router = router
        self._requests = plane.requests
        self._append = append
        self._status = plane.dispatcher.delivery_status
        # These messages were sent, and are not known to be handled yet. They are keyed by outbox and record number.
        self._sent: dict[Outbox, dict[int, QueuedMessage]] = {}
        self._runs: dict[Outbox, deque[QueuedRun]] = {}  # Further messages are tracked as runs, oldest first.
        # For one iteration of the event loop, a topic's plain message is the model for the runs that follow it. Its
        # envelope lacks the payload, and its destination is set only if there is no other member to choose.
        self.models: dict[str | None, QueuedMessage] = {}
        # A receiver does not confirm that it has handled a message unless the sender asks. These are the numbers of the
        # messages that this node has yet to ask about.
        self._unasked: defaultdict[Outbox, list[int]] = defaultdict(list)
        # Messages are batched only if they share a ``Route`` object. So each destination's latest (topic, route) is
        # kept for reuse, for one iteration of the event loop.
        self._routes: dict[Destination, tuple[str, Route]] = {}
        self._is_ask_due = self._has_left = False
        self._is_handing_over = False
        self._unhandled = 0
        # These publishers are waiting, because ``MAX_UNHANDLED`` messages are unhandled.
        self._waiting: deque[asyncio.Future[None]] = deque()
        # These sends are waiting for room at their member, because no other member had any.
        self._blocked: dict[asyncio.Timeout, QueuedMessage] = {}
        # This is each member's oldest message at the last check. It is None until the first message is published.
        self._oldest: dict[Destination, QueuedMessage] | None = None
        self._status.listeners.append(self)
        runtime.on_close.append(self._close)

    def has_member_on(self, queue: tuple[str, str], node_id: str, incarnation: int) -> bool:
        """Whether the registry lists a member of a queue group in this process of a node, healthy or not."""
        members = self._registry.table.index.all_members(queue)
        return any(self._registry.is_there(agent_id, node_id, incarnation) for agent_id in members)

    def record_version(self, node_id: str) -> int:
        """Return the version of a listed node's record."""
        return self._registry.table.nodes[node_id].record.version

    def publish_at_once(self, topic: PublishedTopic, model: QueuedMessage, payload: bytes) -> Receipt | None:
        """Publish a message like ``model``, and add it to a run. Returns None if the caller must use ``publish``."""
        envelope = model.envelope + payload
        if self._unhandled >= MAX_UNHANDLED or len(envelope) > INLINE_BYTES:
            return None
        try:
            member = model.destination or self._router.choose_member(model.queue, model.from_agent)
        except UnknownAgent:
            return None
        outbox = member.outbox or self._router.outbox_to(member)
        if outbox.budget <= 0 or member.agent_id in outbox.full_mailboxes:
            return None
        record = outbox.next_record
        run = runs[-1] if (runs := self._runs.get(outbox)) else None
        if not run or run.model is not model or run.member is not member or run.first + len(run.envelopes) != record:
            if self._registry.table.is_gone(member.node_id):
                return None
            run = QueuedRun(model, member, self._route(model, member, outbox), record, [], {})
            self._runs.setdefault(outbox, deque()).append(run)
            model.destination = None if self._router.has_choice(model.queue) else member
        run.envelopes.append(envelope)
        self._unasked[outbox].append(record)
        self._unhandled += 1
        member.outstanding += 1
        outbox.append(run.route, envelope)
        number = topic.append(model.from_agent, payload, encoding=run.route.encoding)
        topic.sender = -1  # The next message must not take the topic's fast path, which skips the queue groups.
        return Receipt(QueuedDelivery(topic.receipt_prefix, topic, (), run, record), number)

    async def publish(
        self, from_agent: int, group: str, payload: bytes, key: str, options: SendOptions
    ) -> Sequence[QueuedMessage]:
        """Send a message to one agent of each queue group that subscribes to the topic ``group``.

        Waits while too many earlier messages are unhandled. Returns a ``QueuedMessage`` for each queue group.
        """
        tracing = self._runtime.tracing
        encoded = key.encode()
        envelope = b"%b\0%c%b%b" % (group.encode(), len(encoded), encoded, payload)
        queued = []
        trace = tracing.event_headers(options.classes) if options.classes or tracing.is_on else None
        sender = None if OVERDRAWN.get() is None else self._mailboxes.of_current_handler()
        for queue in self.of(group):
            message = QueuedMessage(self._requests, queue, group, from_agent, envelope, options, trace)
            if sender is not None and self._must_defer(sender, message):
                await self._defer(sender, message)
                queued.append(message)
                continue
            deferred = self._deferred.get((queue, options.priority))
            if deferred is not None:
                await self._wait_behind(deferred, queue)
            if (queue, options.priority) in self._deferred and self._is_unreachable(queue):
                self._hold(message)
                queued.append(message)
                continue
            # A member's handler does not wait for a slot, because the messages in its own mailbox may hold them all.
            if self._unhandled < MAX_UNHANDLED or (sender is not None and self._queues_of(sender)):
                self._unhandled += 1
            else:
                await self._wait_for_slot()
            try:
                is_sent = await self._send(message)
            except BaseException:
                self._end(message)
                raise
            if is_sent:
                queued.append(message)
                is_plain = not (key or trace) and options.priority is MessagePriority.NORMAL
                if is_plain and self.of(group) == [queue] and (queue, options.priority) not in self._deferred:
                    self.models[group] = replace(message, envelope=group.encode() + b"\0\0", destination=None)
            elif message.tried:
                self._free_slots(1)
                self._hold(message)
                queued.append(message)
            else:
                # There is no receiver, because the publisher is the queue group's only member.
                self._end(message)
        return queued

    async def _wait_for_slot(self) -> None:
        slot: asyncio.Future[None] = self._runtime.loop.create_future()
        self._waiting.append(slot)
        try:
            await slot
        except asyncio.CancelledError:
            if not slot.cancelled():
                self._free_slots(1)
            raise

    def _free_slots(self, count: int) -> None:
        """Let the longest-waiting publishers send a message each. Any further slots become free."""
        self._unhandled -= count
        while self._waiting and self._unhandled < MAX_UNHANDLED:
            slot = self._waiting.popleft()
            if not slot.done():
                slot.set_result(None)
                self._unhandled += 1

    async def _send(self, message: QueuedMessage) -> bool:
        """Send a message to a queue group member that has not been tried yet. Returns False if there is none."""
        while True:
            try:
                destination = self._router.choose_member(message.queue, message.from_agent, message.tried)
            except UnknownAgent:
                return False
            outbox = self._router.outbox_to(destination)
            has_to_wait = not has_room(outbox, destination.agent_id)
            if has_to_wait:
                destination = self._member_with_room(message, message.tried) or destination
                outbox = self._router.outbox_to(destination)
                has_to_wait = not has_room(outbox, destination.agent_id)
            message.tried += (destination,)
            # A message stays buffered until a dead node returns. Skip that node if this could block publishers.
            is_crowded = self._unhandled > MAX_UNHANDLED // 2 or len(message.envelope) > ATTACHMENT_BYTES
            if (has_to_wait or is_crowded) and self._registry.table.is_gone(destination.node_id):
                continue
            # Schedule a status request, which asks the receiver to report when it has handled the message. The append
            # below schedules a flush. Scheduling the request first lets that flush send both in one frame.
            self._ask_soon()
            route = self._route(message, destination, outbox)
            destination.outstanding += 1
            try:
                if has_to_wait or len(message.envelope) > INLINE_BYTES:
                    number = await self._append_later(route, message, is_blocked=has_to_wait)
                    self._ask_soon()
                else:
                    number = outbox.append(route, message.envelope)
            except BaseException as error:
                destination.outstanding -= 1
                if isinstance(error, TimeoutError):
                    message.tried = message.tried[:-1]
                if isinstance(error, PeerLost | TimeoutError):
                    continue
                raise
            message.destination = destination
            message.outbox = outbox
            message.number = number
            self._sent.setdefault(outbox, {})[number] = message
            self._unasked[outbox].append(number)
            return True

    def _member_with_room(self, message: QueuedMessage, excluding: Iterable[Destination]) -> Destination | None:
        """Return the least busy member that can take a message at once, if there is one."""
        excluded = list(excluding)
        with suppress(UnknownAgent):
            while True:
                member = self._router.choose_member(message.queue, message.from_agent, excluded)
                outbox = self._router.outbox_to(member)
                # A mailbox that was full stays listed until this node has used its allowance.
                full = outbox.full_mailboxes.get(member.agent_id)
                if has_room(outbox, member.agent_id) or (outbox.budget > 0 and full is not None and full.has_allowance):
                    return member
                excluded.append(member)
        return None

    async def _append_later(self, route: Route, message: QueuedMessage, *, is_blocked: bool) -> int:
        """Raises ``PeerLost``, or ``TimeoutError`` if a blocked message should go to another member instead."""
        if self._is_handing_over:
            appending = route.outbox.append_with_credit(route, message.envelope)
            return await self._requests.unless_dead(route.outbox, appending)
        async with asyncio.timeout(None) as scope:
            if is_blocked:
                self._blocked[scope] = message
            try:
                return await self._requests.unless_dead(route.outbox, self._append(route, message.envelope))
            finally:
                self._blocked.pop(scope, None)

    def _route(self, message: QueuedMessage, destination: Destination, outbox: Outbox) -> Route:
        """Return a route for a message. The previous route is reused if possible, so that the messages form a batch.

        Different topics never share a route. The access policy refuses a batch as a whole, so one forbidden topic would
        make the other messages fail too.
        """
        from_agent = message.from_agent
        priority = message.options.priority
        encoding = message.options.encoding
        trace = message.trace
        last = self._routes.get(destination)
        if last is not None and last[0] == message.group:
            route = last[1]
            is_alike = route.from_agent == from_agent and route.priority == priority and route.trace == trace
            if is_alike and route.outbox is outbox and route.encoding is encoding:
                return route
        to_agent = destination.agent_id
        route = Route(outbox, Kind.QUEUED, to_agent, from_agent, MessageType.BROADCAST, priority, 0, trace, encoding)
        self._routes[destination] = message.group, route
        return route

    # -- deferred messages ---------------------------------------------------------------------------------------------

    def _queues_of(self, mailbox: Mailbox) -> Sequence[tuple[str, str]]:
        record = self._registry.agents_of(self._runtime.node_id).get(mailbox.agent_id)
        return () if record is None else record.queues

    def _must_defer(self, sender: Mailbox, message: QueuedMessage) -> bool:
        """Whether a handler's message is for the handler's own queue group, and cannot be sent at once."""
        if message.queue not in self._queues_of(sender):
            return False
        if (message.queue, message.options.priority) in self._deferred:
            return True
        # A large message may have to wait even if its member has room now.
        is_small = len(message.envelope) <= INLINE_BYTES
        if is_small and self._unhandled < MAX_UNHANDLED and self._member_with_room(message, ()) is not None:
            return False
        # An agent does not receive its own messages.
        return self._registry.table.index.all_members(message.queue) != [message.from_agent]

    async def _defer(self, sender: Mailbox, message: QueuedMessage) -> None:
        """Keep a message until a member has room. Raises ``MailboxFull`` if too many are kept."""
        key = message.queue, message.options.priority
        topic, name = message.queue
        await self._cycles.admit(
            sender,
            f"the queue group {name!r} of {topic!r}",
            partial(self._backlog_bytes, key),
            is_only_receiver=len(self._registry.table.index.all_members(message.queue)) == 1,
        )
        self._append_deferred(message)

    def _is_unreachable(self, queue: tuple[str, str]) -> bool:
        """Whether a queue group has members, but only on nodes that are presumed dead."""
        members = self._registry.members(queue)
        return bool(members) and all(self._registry.table.is_gone(node_id) for _, node_id, _ in members)

    async def _wait_behind(self, deferred: DeferredMessages, queue: tuple[str, str]) -> None:
        """Wait until the deferred messages are sent, unless the queue group is unreachable.

        A member that was setting the pace gets ``MAX_OUTAGE_S`` to return, or its publisher would overrun the buffer.
        """
        clock = self._runtime.clock
        if deferred.wait_until is None and self._is_unreachable(queue) and self._has_full_member(queue):
            deferred.wait_until = clock() + MAX_OUTAGE_S
        while self._is_unreachable(queue):
            if deferred.wait_until is None or clock() >= deferred.wait_until or self._has_left:
                return
            await asyncio.sleep(STALL_CHECK_S)
        if deferred.messages:
            await deferred.messages[-1].next_change().wait()

    def _has_full_member(self, queue: tuple[str, str]) -> bool:
        links = ((agent_id, self._links.get(node_id)) for agent_id, node_id, _ in self._registry.members(queue))
        return any(link is not None and agent_id in link.full_mailboxes for agent_id, link in links)

    def _hold(self, message: QueuedMessage) -> None:
        """Keep a message for an unreachable queue group. Beyond one window it is lost, so that no publisher waits."""
        held_bytes = self._backlog_bytes((message.queue, message.options.priority))
        if self._is_unreachable(message.queue) and held_bytes < self._runtime.window_bytes:
            message.tried = ()
            self._append_deferred(message)
        else:
            deferred = self._deferred.get((message.queue, message.options.priority))
            if deferred is not None and not deferred.has_overflowed:
                deferred.has_overflowed = True
                logger.warning(
                    "events of %r are being dropped, because no member of its queue group is reachable: publish with "
                    "durable=True to keep them",
                    message.group,
                )
            self._unhandled += 1
            node = f"node {message.tried[-1].node_id}" if message.tried else "the node of each member"
            self._lose(message, PeerLost(f"{node} was lost, and the buffer for redelivery is full"))

    def _append_deferred(self, message: QueuedMessage) -> None:
        key = message.queue, message.options.priority
        if key not in self._deferred:
            self.models.clear()  # The fast path would overtake the deferred messages.
            context = copy_context()
            context.run(OVERDRAWN.set, None)  # Unlike a handler, the task must wait for credit.
            task = context.run(self._runtime.tasks.spawn, self._send_deferred(key))
            self._deferred[key] = DeferredMessages(task, deque())
        self._deferred[key].append(message)

    def _backlog_bytes(self, key: QueueAndPriority) -> int:
        """The size of the deferred messages. Sent ones add their overhead, so that each handled one shows progress."""
        deferred = self._deferred.get(key)
        if deferred is None:
            return 0
        queue, _ = key
        return deferred.size + (len(deferred.messages) + self._router.outstanding_in(queue)) * MESSAGE_OVERHEAD_BYTES

    async def _send_deferred(self, key: QueueAndPriority) -> None:
        deferred = self._deferred[key]
        queue, _ = key
        while deferred.messages:
            if self._is_unreachable(queue):
                # Publishers may be waiting behind any of these messages.
                for message in deferred.messages:
                    message.notify_change()
                await asyncio.sleep(STALL_CHECK_S)
                continue
            if self._unhandled < MAX_UNHANDLED:
                self._unhandled += 1
            else:
                await self._wait_for_slot()
            await self._send_oldest(deferred)
        del self._deferred[key]

    async def _send_oldest(self, deferred: DeferredMessages) -> None:
        message = deferred.messages[0]
        is_sent = await self._send(message)
        if not is_sent and not self._is_handing_over and self._is_unreachable(message.queue):
            message.tried = ()
            self._free_slots(1)
            return
        deferred.pop_oldest()
        if is_sent:
            message.notify_change()
        else:
            self._lose(message, PeerLost("the members have gone while the message waited for room"))

    async def hand_over(self, timeout_s: float) -> None:
        """Send the deferred messages to members on other nodes, even to full ones, because this node is leaving."""
        if not self._deferred:
            return
        await cancel_and_wait([deferred.task for deferred in self._deferred.values()])
        self._is_handing_over = True
        local_members = tuple(self._router.on_nodes([self._runtime.node_id]))
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                for key, deferred in list(self._deferred.items()):
                    while deferred.messages:
                        deferred.messages[0].tried = local_members
                        self._unhandled += 1
                        await self._send_oldest(deferred)
                    del self._deferred[key]

    # -- stalled members -----------------------------------------------------------------------------------------------

    def _check_members(self, now: float) -> float:
        """Move messages away from stalled members. Returns when to check again."""
        for scope, message in list(self._blocked.items()):
            member = message.tried[-1]
            is_full = member.outbox is None or member.agent_id in member.outbox.full_mailboxes
            if is_full and self._member_with_room(message, message.tried) is not None:
                del self._blocked[scope]
                scope.reschedule(self._runtime.loop.time())
        held: dict[Destination, list[QueuedMessage]] = {}
        for outbox in self._sent | self._runs:
            for message in self._split_runs(outbox).values():
                held.setdefault(message.tried[-1], []).append(message)
        before = self._oldest or {}
        self._oldest = {member: its_messages[0] for member, its_messages in held.items()}
        for member, its_messages in held.items():
            if before.get(member) is its_messages[0]:
                self._reclaim(member, its_messages)
        return now if self._unhandled else inf

    def _reclaim(self, member: Destination, messages: Sequence[QueuedMessage]) -> None:
        """Ask a stalled member to return its newest messages, so that the least busy member has equally many.

        A hung member loses half of its messages at each check. A member that is only slow keeps enough to stay busy.
        """
        node = self._registry.table.nodes.get(member.node_id)
        if node is None or not node.record.is_revision_7:
            return
        outstanding = 0
        for message in {each.queue: each for each in messages}.values():
            other = self._member_with_room(message, [member])
            if other is None:
                return
            outstanding = max(outstanding, other.outstanding)
        kept = (len(messages) + outstanding + 1) // 2 if outstanding else len(messages) // 2
        for message in messages[kept:]:
            message.is_reclaimed = True
        if kept < len(messages) and (outbox := messages[kept].outbox) is not None and outbox.closed is None:
            outbox.append_about(Kind.CANCEL, self._route(messages[kept], member, outbox), messages[kept].number)

    # -- outcomes ------------------------------------------------------------------------------------------------------

    def _ask_soon(self) -> None:
        if not self._is_ask_due:
            self._is_ask_due = True
            self._runtime.loop.call_soon(self._ask)

    def _ask(self) -> None:
        unasked = self._unasked
        self._unasked = defaultdict(list)
        self._routes = {}
        self.models.clear()
        self._is_ask_due = False
        if self._oldest is None:
            self._oldest = {}
            self._runtime.timers.add(self._check_members, STALL_CHECK_S)
        for outbox, numbers in unasked.items():
            if outbox.closed is None:
                self._status.ask(outbox, numbers)
            else:
                self.failed(outbox, outbox.closed)

    def unanswered(self, outbox: Outbox) -> Iterable[int]:
        """Return the record numbers of the messages sent through ``outbox`` that have no outcome yet.

        The receiver has forgotten the earlier questions, and would now report the messages that it has returned as
        handled. So reclaimed messages are sent again instead.
        """
        sent = self._split_runs(outbox)
        for number in [number for number, message in sent.items() if message.is_reclaimed]:
            self.on_outcomes(outbox, range(number, number + 1), LossCause.OVERFLOW, "its member was stalled")
        return sent

    def _split_runs(self, outbox: Outbox) -> dict[int, QueuedMessage]:
        """Track all messages of an outbox one by one. Returns them in the order in which they were sent."""
        sent = self._sent.get(outbox, {})
        for run in self._runs.pop(outbox, ()):
            sent |= run.split()
        self._sent[outbox] = dict(sorted(sent.items()))
        return self._sent[outbox]

    def on_outcomes(self, outbox: Outbox, numbers: range, outcome: str, detail: str) -> None:
        """Complete, redeliver or fail the messages with these record numbers, depending on the reported outcome."""
        runs = self._runs.get(outbox)
        while runs and (run := runs[0]).first < numbers.stop:
            if outcome == HANDLED and run.first >= numbers.start and not run.messages:
                count = min(len(run.envelopes), numbers.stop - run.first)
                del run.envelopes[:count]
                run.first += count
                run.member.outstanding -= count
                self._free_slots(count)
            else:
                self._sent.setdefault(outbox, {}).update(run.split())
            if not run.envelopes:
                runs.popleft()
        sent = self._sent.get(outbox, {})
        for number in numbers if len(numbers) <= len(sent) else sorted(each for each in sent if each in numbers):
            if (message := sent.pop(number, None)) is None:
                continue
            if outcome == HANDLED:
                self._end(message)
            elif outcome in MOVED:
                self._redeliver_soon(message, failure_of(outbox, number, outcome, detail))
            else:
                self._end(message, failure_of(outbox, number, outcome, detail))

    def failed(self, outbox: Outbox, error: NetworkError) -> None:
        """Handle the failure of an outbox by sending its unconfirmed messages to other queue members."""
        self._unasked.pop(outbox, None)
        self._split_runs(outbox)
        for message in self._sent.pop(outbox, {}).values():
            self._redeliver_soon(message, type(error)(*error.args))

    def node_died(self, node_id: str) -> None:
        """Redeliver the unconfirmed messages sent to a dead node. If the node returns, they may be handled twice."""
        for outbox in [outbox for outbox in self._sent | self._runs if outbox.origin.node_id == node_id]:
            self.failed(outbox, PeerLost(f"node {node_id} stopped responding and is presumed dead"))

    def _redeliver_soon(self, message: QueuedMessage, error: NetworkError) -> None:
        message.leave_member()
        if message.is_reclaimed or message.attempts < MAX_ATTEMPTS:
            redelivery = self._runtime.tasks.spawn(self._redeliver(message, error))
            redelivery.add_done_callback(lambda task: self._end(message, error) if task.cancelled() else None)
        else:
            self._end(message, error)

    async def _redeliver(self, message: QueuedMessage, error: NetworkError) -> None:
        """Send a message to another queue member. If there is none, the message fails with ``error``."""
        was_reclaimed = message.is_reclaimed
        message.is_reclaimed = False
        if was_reclaimed:
            message.tried = message.tried[-1:]
        else:
            message.attempts += 1
        try:
            is_sent = not self._has_left and await self._send(message)
            if was_reclaimed and not (is_sent or self._has_left):  # The other members have gone meanwhile.
                message.tried = ()
                is_sent = await self._send(message)
        except Exception:
            self._end(message, error)
            raise
        if is_sent:
            self._runtime.statistics.queued_moved += 1
            message.notify_change()
        else:
            self._lose(message, error)

    def _lose(self, message: QueuedMessage, error: NetworkError) -> None:
        group, queue = message.queue
        text = f"the queue group {queue!r} of group {group!r} has no subscriber left to handle the message ({error})"
        prefix = message.outbox.receipt_prefix if message.outbox is not None else ""
        self._runtime.losses.record(
            LossCause.UNKNOWN_AGENT, prefix, message.number, detail=text, from_agent=message.from_agent
        )
        self._end(message, error)

    def _end(self, message: QueuedMessage, error: NetworkError | None = None) -> None:
        message.leave_member()
        message.is_over = True
        message.error = error
        message.envelope = b""
        self._free_slots(1)
        if message.changed is not None:
            message.notify_change()

    def _close(self) -> None:
        """Stop tracking messages at shutdown. No error is set, because the receivers may still handle the messages."""
        sent = [self._split_runs(outbox) for outbox in self._sent | self._runs]
        self._sent = {}
        self._unasked.clear()
        self._has_left = True
        for deferred in self._deferred.values():
            deferred.task.cancel()
            for message in deferred.messages:
                self._unhandled += 1
                self._lose(message, PeerLost("this node left the mesh while the message waited for room"))
        self._deferred.clear()
        for messages in sent:
            for message in messages.values():
                message.is_abandoned = True
                self._end(message)


class DeferredMessages(Struct):
    """The messages of one queue group and priority that wait for room, and the task that sends them."""

    task: asyncio.Task[None]
    messages: deque[QueuedMessage]
    size: int = 0
    # Publishers wait for an unreachable member until this time.
    wait_until: float | None = None
    has_overflowed: bool = False

    def append(self, message: QueuedMessage) -> None:
        self.messages.append(message)
        self.size += len(message.envelope)

    def pop_oldest(self) -> QueuedMessage:
        message = self.messages.popleft()
        self.size -= len(message.envelope)
        return message


class QueuedRun(Struct, eq=False):
    """Consecutive records to one member. Only their bytes are kept, for as long as they are handled in order."""

    model: QueuedMessage
    member: Destination
    route: Route
    first: int  # The run's messages before this record number have been handled.
    envelopes: list[bytes]
    messages: dict[int, QueuedMessage]  # These replace the envelopes when the run is split.

    def split(self) -> dict[int, QueuedMessage]:
        """Give each unhandled message a state of its own, and return the messages by record number."""
        model = replace(self.model, tried=(self.member,), destination=self.member, outbox=self.route.outbox)
        for number, envelope in enumerate(self.envelopes, self.first):
            self.messages[number] = replace(model, envelope=envelope, number=number)
        self.envelopes = []
        return self.messages


class QueuedMessage(Struct, eq=False):
    """A message on its way to a member of one queue."""

    requests: OpenRequests
    queue: tuple[str, str]
    group: str
    from_agent: int
    envelope: bytes
    options: SendOptions
    trace: TraceHeaders | None
    tried: tuple[Destination, ...] = ()
    attempts: int = 1
    destination: Destination | None = None  # None while no member is assigned
    outbox: Outbox | None = None
    number: int = 0
    is_reclaimed: bool = False  # Its member has been asked to return it.
    is_over: bool = False
    # This is true if this node shut down before it learned whether the message was handled.
    is_abandoned: bool = False
    error: NetworkError | None = None  # set if the message has failed
    # This event is set when the message is redelivered or finished.
    changed: asyncio.Event | None = None

    def leave_member(self) -> None:
        if self.destination is not None:
            self.destination.outstanding -= 1
            self.destination = None

    def notify_change(self) -> None:
        changed = self.changed
        self.changed = None
        if changed is not None:
            changed.set()

    def next_change(self) -> asyncio.Event:
        if self.changed is None:
            self.changed = asyncio.Event()
        return self.changed

    async def acknowledged(self) -> None:
        """Wait until the receiving node has acknowledged the message."""
        while not self.is_over:
            outbox = self.outbox
            number = self.number
            changed = self.next_change()
            try:
                if outbox is not None and self.destination is not None:
                    await self.requests.unless_dead(outbox, outbox.acknowledged(number))
                    return
            except (PeerLost, MessageFailed):
                pass
            await changed.wait()
        if self.error is not None:
            raise self.error

    async def handled(self) -> None:
        """Wait until an agent has handled the message. Raises ``MessageFailed`` or ``PeerLost`` if delivery fails."""
        while not self.is_over:
            await self.next_change().wait()
        if self.error is not None:
            raise self.error
        if self.is_abandoned:
            raise PeerLost("this node left the mesh before the message was confirmed as handled")


class QueuedDelivery(Struct, eq=False):
    """Tracks the delivery of a published message to a topic's queue groups, and to the topic's other subscribers."""

    receipt_prefix: str
    _topic: DeliveryProgress
    _messages: Sequence[QueuedMessage]
    _run: QueuedRun | None = None  # If this is set, the only message is the run's record with the number ``_record``.
    _record: int = 0

    @property
    def _queued(self) -> Sequence[QueuedMessage]:
        run = self._run
        return self._messages if run is None or self._record < run.first else (run.split()[self._record],)

    def is_sent(self, number: int) -> bool:
        open_ones = (message for message in self._queued if not message.is_over)
        return self._topic.is_sent(number) and all(
            message.outbox is not None and message.outbox.is_sent(message.number) for message in open_ones
        )

    async def sent(self, number: int) -> None:
        await self.acknowledged(number)

    def is_acknowledged(self, number: int) -> bool:
        open_ones = (message for message in self._queued if not message.is_over)
        return self._topic.is_acknowledged(number) and all(
            message.outbox is not None and message.outbox.is_acknowledged(message.number) for message in open_ones
        )

    async def acknowledged(self, number: int) -> None:
        """Wait until all receiving nodes have the message."""
        await self._topic.acknowledged(number)
        for message in self._queued:
            await message.acknowledged()

    async def handled(self, number: int) -> None:
        """Wait until one member of each queue group has handled the message.

        Ordinary subscribers are not waited for, because they do not report when they have handled a message.
        """
        for message in self._queued:
            await message.handled()

    def cause_of(self, number: int) -> str:
        """Return the reason why delivery failed, as far as this node knows."""
        for message in self._queued:
            if (error := message.error) is not None:
                return error.cause if isinstance(error, MessageFailed) else LossCause.PEER_LOST
        return self._topic.cause_of(number)
