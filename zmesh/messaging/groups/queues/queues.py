"""Queue groups: subscribers that share a topic's messages, so that each message goes to only one of them.

The registry lists the queue groups that each agent has joined. See docs/design/05-routing.md.

In this module, ``group`` is the topic that a message is published to. ``queue`` identifies a queue group, as a pair of
a topic or pattern and a queue name, such as ``("orders.*", "billing")``.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from msgspec.structs import replace

from zmesh.base.model import MessagePriority, MessageState
from zmesh.errors import PeerLost
from zmesh.messaging.groups.queues.cycles import REMOTE_SUBSCRIBER, CycleFound, PublishingMember, QueueCycles
from zmesh.messaging.groups.queues.deferred import DeferredMessages
from zmesh.messaging.groups.queues.outages import Outages
from zmesh.messaging.groups.queues.sender import QueuedMessage, QueueSender, WaitGuard
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.node_rpc import NodeRpc
from zmesh.messaging.links.status_reports import report_with
from zmesh.messaging.mailboxes.cycles import CycleLimiter
from zmesh.messaging.mailboxes.handlers import OWNER
from zmesh.messaging.outbox import Route
from zmesh.messaging.protocol.control_codec import MessageReport
from zmesh.messaging.routes.router import Router
from zmesh.messaging.validation import SendOptions
from zmesh.registry.registry import Registry


class Queues:
    """Publishes the messages of this node's agents to queue groups.

    For each queue group of a topic, this class chooses one of three ways. The ``QueueSender`` sends the message now; or
    the publisher waits until it can be sent; or the message is *deferred*, which means that ``DeferredMessages`` keeps
    it on this node and sends it later.

    Each sent message occupies one of the sender's limited *slots* until a member has handled it.
    """

    def __init__(
        self,
        plane: DataPlane,
        registry: Registry,
        router: Router,
        cycles: CycleLimiter,
        append: Callable[[Route, bytes], Awaitable[int]],
        rpc: NodeRpc,
        resume_window_s: float,
    ) -> None:
        self._runtime = plane.runtime
        self._requests = plane.requests
        self._mailboxes = plane.mailboxes
        self._registry = registry
        self._outages = Outages(plane, registry, rpc, resume_window_s)
        # This returns the queue groups that get a topic's messages, as (name or pattern, queue name) pairs.
        self.listed_of = registry.table.index.queues_of
        # During an outage, this also returns those whose members are absent. See ``peer_changed``.
        self.of: Callable[[str], list[tuple[str, str]]] = self.listed_of
        # ``append`` adds a payload to the outbox of a route, and may wait for room there.
        self.sender = QueueSender(plane, registry, router, append)
        # ``cycles`` limits the work that a handler may create for its own agent.
        self.deferred = DeferredMessages(plane, registry, router, cycles, self.sender, self._outages)
        self.cycles = QueueCycles(plane, registry, cycles.graph)
        plane.runtime.on_close.append(self._close)

    def peer_changed(self, node_id: str) -> None:
        """Update the outages after a change of a peer's entry in the registry."""
        self._outages.peer_changed(node_id)
        # Publishing calls ``of`` for most messages, and pays for the second lookup only during an outage.
        self.of = self._outages.queues_of if self._outages.absent else self.listed_of
        self.deferred.peer_changed()

    def has_member_on(self, queue: tuple[str, str], node_id: str, incarnation: int) -> bool:
        """Whether the registry lists a member of a queue group in this process of a node, healthy or not."""
        members = self._registry.table.index.all_members(queue)
        return any(self._registry.is_there(agent_id, node_id, incarnation) for agent_id in members)

    def member_nodes(self, group: str) -> list[str]:
        """Return the node of each available member of a topic's queue groups."""
        return [node_id for queue in self.of(group) for _, node_id, _ in self._registry.members(queue)]

    def record_version(self, node_id: str) -> int:
        """Return the version of a listed node's record."""
        return self._registry.table.nodes[node_id].record.version

    async def publish(
        self, from_agent: int, group: str, payload: bytes, key: str, options: SendOptions, number: int
    ) -> Sequence[QueuedMessage]:
        """Send a message to one agent of each queue group that subscribes to the topic ``group``.

        Waits while too many earlier messages are unhandled. Returns a ``QueuedMessage`` for each queue group.
        """
        tracing = self._runtime.tracing
        key_bytes = key.encode()
        # The envelope consists of the topic's name, a zero byte, the key's length in one byte, the key and the payload.
        envelope = b"%b\0%c%b%b" % (group.encode(), len(key_bytes), key_bytes, payload)
        queued = []
        trace = tracing.event_headers(options.classes) if options.classes or tracing.is_on else None
        # ``OWNER`` is a context variable that is set within message handlers.
        is_from_agent = OWNER.get() is not None or REMOTE_SUBSCRIBER.get() is not None
        member = self.cycles.current_member() if is_from_agent else None
        for queue in self.of(group):
            message = QueuedMessage(self._requests, queue, group, from_agent, envelope, options, trace, number)
            # Receipts do not wait for members that the registry has forgotten.
            has_receipt = not self._outages.absent or queue in self.listed_of(group)
            has_receiver = True
            if options.is_droppable and self.deferred.would_wait(message):
                self.deferred.defer_or_drop(message)
            elif member is not None:
                has_receiver = await self._send_for_member(member, message)
            else:
                has_receiver = await self._send_or_keep(message)
            if has_receiver and has_receipt:
                queued.append(message)
        return queued

    async def _send_for_member(self, member: PublishingMember, message: QueuedMessage) -> bool:
        """Like ``_send_or_keep``, but defer the message if room may appear only once its publisher has continued."""
        must_defer = self.cycles.is_cyclic(member, message.queue) and self.deferred.would_wait(message)
        if not must_defer:
            try:
                return await self._send_or_keep(message, partial(self.cycles.wait_unless_cyclic, member, message.queue))
            except CycleFound:
                message.tried = ()
        await self.deferred.defer_until_room(member.sender, message)
        return True

    async def _send_or_keep(self, message: QueuedMessage, guard: WaitGuard | None = None) -> bool:
        """Send a message, or keep it because of an outage. Returns False if it has no receiver.

        The ``guard`` is given if a member of a queue group is publishing, and may raise ``CycleFound``.
        """
        if self.deferred.are_ahead_of(message):
            # The message must not overtake the deferred ones.
            waiting = self.deferred.wait_behind(message)
            with self._mailboxes.sending(message.from_agent):
                must_join = await (waiting if guard is None else guard(waiting))
        else:
            must_join = bool(self._outages.absent) and self._outages.is_unreachable(message.queue)
        if must_join:
            self.deferred.keep(message)
            return True

        # A handler whose agent has joined any queue group takes a slot even beyond the limit. Waiting could deadlock,
        # because the messages in that agent's own mailbox may occupy all slots.
        if self.sender.slots.admits(message) or guard is not None:
            self.sender.slots.take()
        else:
            with self._mailboxes.sending(message.from_agent):
                await self.sender.slots.wait_and_take()
        try:
            is_sent = await self.sender.send(message, guard)
        except CycleFound:
            self.sender.slots.free(1)
            raise
        except BaseException:
            # Ending a message also frees its slot.
            self.sender.end(message)
            raise

        if is_sent:
            self._use_as_template(message)
        elif self._outages.is_unreachable(message.queue) and not self.sender.has_left:
            self.deferred.keep(message)
            self.sender.slots.free(1)
        elif message.tried:
            self.sender.lose(message, PeerLost(f"node {message.tried[-1].node_id} was lost"))
        else:
            # There is no receiver, because the publisher is the queue group's only member.
            self.sender.end(message)
            return False
        return True

    def _use_as_template(self, message: QueuedMessage) -> None:
        """Let similar messages take the fast path, ``QueueSender.publish_at_once``, if this one is plain."""
        group = message.group
        options = message.options
        empty_envelope = group.encode() + b"\0\0"
        has_key = not message.envelope.startswith(empty_envelope)
        is_plain = not (has_key or message.trace or options.is_droppable) and options.priority is MessagePriority.NORMAL
        if is_plain and self.of(group) == [message.queue] and not self.deferred.are_ahead_of(message):
            self.sender.templates[group] = replace(
                message, envelope=empty_envelope, destination=None, number_in_topic=0
            )

    def add_to_report(self, report: MessageReport, group: str, number: int) -> MessageReport:
        """Correct the report on a published message if a queue group has yet to handle it."""
        unhandled = [each for each in (*self.deferred.messages(), *self.sender.unhandled()) if each.group == group]
        for message in unhandled:
            if message.number_in_topic == number:
                return self._report_on(message)
        # The fast path does not keep the numbers of its messages.
        unnumbered = Counter(message.queue for message in unhandled if not message.number_in_topic)
        detail = report.detail
        for (_, name), count in unnumbered.items():
            detail += f"; it may be among the {count:,} that the queue group {name!r} has yet to receive or handle"
        return replace(report, detail=detail)

    def _report_on(self, message: QueuedMessage) -> MessageReport:
        _, name = message.queue
        member = message.destination
        if member is None or message.outbox is None:
            return report_with(MessageState.QUEUED, f"waiting for a member of the queue group {name!r}")
        receiver = f"{self._runtime.agent_names.of(member.agent_id)} on node {member.node_id}"
        if message.outbox.is_acknowledged(message.number):
            return report_with(MessageState.DELIVERED, f"given to {receiver}, which has not finished it")
        return report_with(MessageState.SENT, f"on its way to {receiver}, in the queue group {name!r}")

    def unconfirmed(self) -> Counter[str]:
        """Count, for each peer, the messages that it has not acknowledged, or that are deferred for its members."""
        return self.sender.unacknowledged() + self.deferred.count_by_node()

    def _close(self) -> None:
        self.deferred.close()
        self.sender.close()
