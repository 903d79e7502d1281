"""Carries the messages that never left this node over to a restarted agent (docs/spec/03-data-plane.md, section 8.4).

A session ends with the peer's process, but an agent with a fixed id outlives it. The old process cannot have seen a
message that was never transmitted, so such a message is safe to send to the agent's next process. If it was sent to a
capability, that process must match the address. If the peer has left the mesh, another agent can take such a message.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections import deque
from collections.abc import Awaitable, Callable, Container, Iterator
from itertools import pairwise
from math import ceil, inf
from typing import Final

from msgspec.structs import replace

from zmesh.base.limits import INLINE_BYTES
from zmesh.base.model import Capability, MessageState
from zmesh.base.records import NodeRecord
from zmesh.errors import MessageFailed, NetworkError, PeerLost
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.link import Link
from zmesh.messaging.links.receipts import Receipt
from zmesh.messaging.losses import without_interleaving
from zmesh.messaging.outbox import Label, Outbox, Route
from zmesh.messaging.protocol.frames import (
    SEALED,
    Kind,
    ReceivedFrame,
    RecordGroup,
    decode_frame,
    record_count,
    trace_of,
)
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.protocol.session import UnacknowledgedFrame
from zmesh.messaging.routes.addresses import AddressMatcher, AgentInstance
from zmesh.messaging.routes.router import KEYED, Router, has_room
from zmesh.registry.registry import Registry

# While messages are held, their deadlines are checked at this interval.
CHECK_INTERVAL_S: Final = 0.25
# A link can notice a restart before the registry does. If the registry still lists the same process as alive after this
# long, that process has only lost its session, and gets the messages.
RESTART_NOTICE_S: Final = 5.0
# A batch needs about this much memory beside its payloads.
BATCH_OVERHEAD_BYTES: Final = 2048


class HeldBatch:
    """Consecutive messages with one route, which wait for their agent. It answers their receipts.

    The messages keep their numbers, from ``first`` on. Each that is forwarded gets a new receipt in ``forwarded``, to
    which its original receipt then refers. If the batch fails, the others have its ``cause``.
    """

    def __init__(
        self, route: Route, payloads: list[bytes], prefix: str, first: int, queued_at: float, timestamp: int
    ) -> None:
        self.route = route
        self.payloads = deque(payloads)
        self.receipt_prefix = prefix
        self.first = first
        self.queued_at = queued_at
        self.expires_at = queued_at + route.ttl_ms / 1000 if route.ttl_ms else inf
        self.labels: list[Label] = []  # The list is empty unless the user has chosen ids and timestamps.
        self.chosen: AgentInstance | None = None  # The messages were first meant for this agent.
        self.is_reassigned = False  # That agent has left, and the route leads to another with the same capability.
        self.forwarded: list[Receipt] = []
        self.cause = ""
        self._detail = ""
        self._timestamp = timestamp
        self._is_finished = asyncio.Event()

    @property
    def next_number(self) -> int:
        return self.first + len(self.forwarded)

    def label_of(self, number: int) -> Label:
        """The original id and timestamp of a message."""
        if self.labels:
            return self.labels[number - self.first]
        return f"{self.receipt_prefix}{number:x}", self._timestamp

    def mark_forwarded(self, outbox: Outbox, number: int) -> None:
        self.payloads.popleft()
        self.forwarded.append(Receipt(outbox, number))
        if not self.payloads:
            self._is_finished.set()

    def fail(self, cause: LossCause, detail: str) -> None:
        self.cause = cause
        self._detail = detail
        self.payloads.clear()
        self._is_finished.set()

    # -- ``DeliveryProgress`` ------------------------------------------------------------------------------------------

    def _receipt_of(self, number: int) -> Receipt | None:
        index = number - self.first
        return self.forwarded[index] if index < len(self.forwarded) else None

    async def _wait_for_receipt(self, number: int) -> Receipt:
        if self._receipt_of(number) is None:
            await self._is_finished.wait()
        receipt = self._receipt_of(number)
        if receipt is not None:
            return receipt
        if self.cause == LossCause.EXPIRED:
            message_id, _ = self.label_of(number)
            raise MessageFailed(message_id, self.cause, self._detail)
        raise PeerLost(self._detail)

    def is_sent(self, number: int) -> bool:
        receipt = self._receipt_of(number)
        return receipt is not None and receipt.state is not MessageState.QUEUED

    def is_acknowledged(self, number: int) -> bool:
        receipt = self._receipt_of(number)
        return receipt is not None and receipt.is_delivered

    def cause_of(self, number: int) -> str:
        receipt = self._receipt_of(number)
        return self.cause if receipt is None else receipt.cause

    async def sent(self, number: int) -> None:
        await (await self._wait_for_receipt(number)).sent()

    async def acknowledged(self, number: int) -> None:
        await (await self._wait_for_receipt(number)).delivered()

    async def handled(self, number: int) -> None:
        await (await self._wait_for_receipt(number)).handled()


class HeldQueue:
    """The held messages of one agent, in order."""

    def __init__(self) -> None:
        self.batches: deque[HeldBatch] = deque()
        # The agent's previous process, as (node id, incarnation), gets no messages before ``avoided_until``.
        self.previous_home = ("", 0)
        self.avoided_until = 0.0
        self.open_until = 0.0  # Until then, the queue takes messages although the agent is not listed.
        self.added_bytes = 0  # Senders have added this much behind the messages of the closed link.
        self.forwarding: asyncio.Task[None] | None = None  # This task waits for room for the first message.
        self.is_empty = asyncio.Event()


class HeldMessages:
    """Holds unsent messages while their agent restarts, and forwards them to the node that registers its id next.

    For example, agent 2 crashes, and ten messages collect in the link to its node. The node starts again, so ``take``
    moves them here before the link closes. Once the registry lists agent 2 again, ``mesh_changed`` appends them to the
    new link. Until all have been appended, further messages to agent 2 must queue behind them, by ``add``.

    Messages to a capability that the new agent 2 does not match are *withheld*. They block no others, and keep waiting.
    """

    def __init__(
        self,
        plane: DataPlane,
        registry: Registry,
        router: Router,
        matcher: AddressMatcher,
        resume_window_s: float,
        outbox_to: Callable[[int], Outbox],
        append: Callable[[Route, bytes, Label, float | None], Awaitable[int]],
    ) -> None:
        """``append`` waits for room, and returns the record's number. Its last argument is when the message expires."""
        self._runtime = plane.runtime
        self._links = plane.links
        self._requests = plane.requests
        self._registry = registry
        self._router = router
        self._matcher = matcher
        self._outbox_to = outbox_to
        self._append = append
        self.resume_window_s = resume_window_s
        self.queues: dict[int, HeldQueue] = {}  # The key is the receiving agent.
        self._withheld: dict[int, HeldQueue] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._added = 0
        plane.links.on_restart.append(self.take)
        plane.links.fixed_ids_of = self._fixed_ids_of

    def _fixed_ids_of(self, node_id: str) -> set[int]:
        return {agent_id for agent_id, agent in self._registry.agents_of(node_id).items() if agent.has_fixed_id}

    # -- taking messages from a link -----------------------------------------------------------------------------------

    def take(self, link: Link, numbers: Container[int] | None = None) -> None:
        """Take the unsent messages for fixed ids from a link that is about to close. Needs the old list of agents.

        If ``numbers`` is given, only the messages with those record numbers are taken.
        """
        fixed_ids = self._fixed_ids_of(link.node_id)
        if not fixed_ids or link.sent_below == link.next_record:
            return
        link.connection.set_address(None)
        link.flush()
        # After a second restart, a queue can have messages already. Those on the link are older.
        for batch in reversed(list(_unsent_batches(link, fixed_ids))):
            if numbers is not None and batch.first not in numbers:
                continue
            _mark_moved(link, batch)
            agent = self._registry.agents_of(link.node_id)[batch.route.to_agent]
            batch.chosen = AgentInstance(link.node_id, self._registry.incarnation_of(link.node_id), agent.since_ms)
            queue = self.queues.setdefault(batch.route.to_agent, HeldQueue())
            queue.batches.appendleft(batch)
            queue.previous_home = (link.node_id, self._registry.incarnation_of(link.node_id))
            queue.avoided_until = self._runtime.clock() + RESTART_NOTICE_S
        self._check_later()

    def before_leave(self, node_id: str) -> None:
        """Take the unsent messages and requests from the link to a node that has left.

        A leave notice reaches only connected peers. Any other sender learns of the departure after it has happened.
        Only messages with ``wait_for_ready`` wait for the next process, because the others could become stale.
        """
        link = self._links.get(node_id)
        if link is None:
            return
        link.flush()
        if link.waiting_for_ready:
            self.take(link, link.waiting_for_ready)
            link.waiting_for_ready.clear()
        for batch in _unsent_batches(link, self._registry.agents_of(node_id)):
            self._reassign(link, batch)
        has_failed_requests = self._requests.fail_unsent(link)
        if link.moved or has_failed_requests or link.has_waiting_senders:
            link.abandon()

    def _reassign(self, link: Link, batch: HeldBatch) -> None:
        """Queue messages to a capability for an agent on another node, if there is one."""
        route = batch.route
        capability = route.capability
        # Messages with a routing key could arrive behind later ones. Only the chosen node can read a sealed message.
        if capability is None or capability.choice in KEYED or route.message_type >= SEALED:
            return
        try:
            candidates = self._router.candidates(capability.name, capability.node)
            departed = [candidate for candidate in candidates if candidate.node_id == link.node_id]
            other = self._router.choose_by_id(capability, route.from_agent, departed)
        except NetworkError:
            return
        route.to_agent = other.agent_id
        batch.is_reassigned = True
        _mark_moved(link, batch)
        self.queues.setdefault(other.agent_id, HeldQueue()).batches.append(batch)
        self._check_later()

    def before_record(self, record: NodeRecord) -> None:
        """If a record shows that its node has restarted, ``take`` the messages before the registry lists it."""
        if record.is_revived:
            # The registry now drops the agents of the killed program, whose senders must not fail sooner for that.
            for agent_id in sorted(self._fixed_ids_of(record.node_id)):
                self.queues.setdefault(agent_id, HeldQueue()).open_until = self._runtime.clock() + self.resume_window_s
            self._check_later()
        link = self._links.get(record.node_id)
        if link is None:
            return
        has_earlier_clock = record.incarnation < self._registry.incarnation_of(record.node_id)
        if has_earlier_clock or 0 < link.remote_incarnation < record.incarnation:
            self.take(link)

    def _take_from_dead_nodes(self) -> None:
        """Close the link to a dead node if it has unsent messages for an agent that now runs under another name."""
        for node_id in list(self._links.dead):
            link = self._links.get(node_id)
            if link is None or link.sent_below == link.next_record:
                continue
            moved_ids = self._restarted_elsewhere(node_id)
            if not moved_ids:
                continue
            link.flush()
            if any(_unsent_batches(link, moved_ids)):
                self.take(link)
                self._links.close(node_id, f"node {node_id} is gone, and its agents have restarted on another node")

    def _restarted_elsewhere(self, node_id: str) -> set[int]:
        """Return the fixed ids of a dead node that another process has now."""
        moved_ids = set()
        for agent_id, agent in self._registry.agents_of(node_id).items():
            home = self._registry.home_of(agent_id)
            if home is None or not agent.has_fixed_id or not self._registry.is_alive(home):
                continue
            if self._registry.table.is_succeeded_by(node_id, home):
                moved_ids.add(agent_id)
        return moved_ids

    # -- later messages ------------------------------------------------------------------------------------------------

    async def add(self, route: Route, payload: bytes, label: Label | None) -> Receipt | None:
        """Queue a message behind the held ones. Under backpressure, wait until they are gone, and return None."""
        runtime = self._runtime
        queue = self.queues[route.to_agent]
        if queue.forwarding is not None or queue.added_bytes >= runtime.window_bytes:
            await queue.is_empty.wait()
            return None
        self._added += 1
        prefix = f"{runtime.node_id}/{runtime.incarnation:x}/held/"
        batch = HeldBatch(route, [payload], prefix, self._added, runtime.clock(), runtime.wall_ms())
        if label is not None:
            batch.labels = [label]
        queue.batches.append(batch)
        queue.added_bytes += len(payload) + BATCH_OVERHEAD_BYTES
        message_id, _ = batch.label_of(batch.first)
        return Receipt(batch, batch.first, message_id)

    # -- forwarding ----------------------------------------------------------------------------------------------------

    def mesh_changed(self) -> None:
        """Forward the messages whose agents are back."""
        if self._links.dead:
            self._take_from_dead_nodes()
        for agent_id in list(self._withheld):
            self._check_withheld(agent_id)
        for agent_id in list(self.queues):
            self._advance(agent_id)

    def _check_withheld(self, agent_id: int) -> None:
        """Return the withheld messages whose agent matches now to the front of its queue, and drop the overdue ones."""
        withheld = self._withheld[agent_id]
        remaining: deque[HeldBatch] = deque()
        for batch in reversed(withheld.batches):
            if self._matches(batch):
                self.queues.setdefault(agent_id, HeldQueue()).batches.appendleft(batch)
            else:
                remaining.appendleft(batch)
        withheld.batches = remaining
        self._drop_overdue(agent_id, withheld)
        if not withheld.batches:
            del self._withheld[agent_id]

    def _matches(self, batch: HeldBatch) -> bool:
        capability = batch.route.capability
        return capability is None or bool(self._matcher.match(batch.route.to_agent, capability, batch.chosen))

    def _advance(self, agent_id: int) -> None:
        queue = self.queues[agent_id]
        if queue.forwarding is not None:
            return
        if self._is_back(agent_id, queue):
            queue.open_until = 0.0
            self._forward(queue, self._outbox_to(agent_id))
        else:
            self._drop_overdue(agent_id, queue)
        if self._runtime.clock() >= queue.open_until:
            queue.open_until = 0.0
        if not queue.batches and not queue.open_until:
            del self.queues[agent_id]
            queue.is_empty.set()

    def _is_back(self, agent_id: int, queue: HeldQueue) -> bool:
        home = self._registry.home_of(agent_id)
        if home is None or not self._registry.is_alive(home):
            return False
        is_new_process = (home, self._registry.incarnation_of(home)) != queue.previous_home
        return is_new_process or self._runtime.clock() >= queue.avoided_until

    def _forward(self, queue: HeldQueue, outbox: Outbox) -> None:
        """Append messages while there is room. This does not yield, so that a later request cannot overtake them."""
        while queue.batches:
            batch = queue.batches[0]
            if not self._matches(batch):
                self._withheld.setdefault(batch.route.to_agent, HeldQueue()).batches.append(queue.batches.popleft())
                continue
            route = replace(batch.route, outbox=outbox, payloads=None)
            left_s = batch.expires_at - self._runtime.clock()
            if left_s <= 0:
                self._expire(batch)
            elif route.ttl_ms:
                route.ttl_ms = min(route.ttl_ms, ceil(1000 * left_s))
            while batch.payloads:
                payload = batch.payloads[0]
                if len(payload) > INLINE_BYTES or not has_room(outbox, route.to_agent):
                    queue.forwarding = self._runtime.tasks.spawn(self._forward_with_room(queue, batch, route.copy()))
                    return
                batch.mark_forwarded(outbox, outbox.append_labelled(route, payload, batch.label_of(batch.next_number)))
            queue.batches.popleft()

    async def _forward_with_room(self, queue: HeldQueue, batch: HeldBatch, route: Route) -> None:
        """Wait to append the next message of a batch, and then continue with the queue."""
        label = batch.label_of(batch.next_number)
        expires_at = batch.expires_at if route.ttl_ms else None
        try:
            async with asyncio.timeout(route.ttl_ms / 1000 or None):
                number = await self._append(route, batch.payloads[0], label, expires_at)
        except TimeoutError:
            self._expire(batch)
        except PeerLost as error:
            # The message has still not arrived. The next check looks for its agent again.
            if self._is_overdue(batch):
                self._fail(batch, LossCause.PEER_LOST, str(error))
        else:
            batch.mark_forwarded(route.outbox, number)
        queue.forwarding = None
        if route.outbox.closed is None:
            self._advance(route.to_agent)

    # -- giving up -----------------------------------------------------------------------------------------------------

    def _check_later(self) -> None:
        if (self.queues or self._withheld) and self._timer is None:
            self._timer = self._runtime.loop.call_later(CHECK_INTERVAL_S, self._check)

    def _check(self) -> None:
        self._timer = None
        self.mesh_changed()
        self._check_later()

    def _is_overdue(self, batch: HeldBatch) -> bool:
        """A reassigned message never waits for its new agent to restart."""
        return batch.is_reassigned or self._runtime.clock() >= batch.queued_at + self.resume_window_s

    def _drop_overdue(self, agent_id: int, queue: HeldQueue) -> None:
        for batch in queue.batches:
            if self._runtime.clock() >= batch.expires_at:
                self._expire(batch)
            elif self._is_overdue(batch):
                agent = _describe_agent(agent_id, batch.route.capability)
                reason = f"{agent} was not registered again within {self.resume_window_s:g} s after a restart"
                if batch.is_reassigned:
                    reason = f"{agent} was lost before it had room for the message"
                self._fail(batch, LossCause.PEER_LOST, reason)
        queue.batches = deque(batch for batch in queue.batches if batch.payloads)

    def _expire(self, batch: HeldBatch) -> None:
        route = batch.route
        reason = f"the message's TTL of {route.ttl_ms} ms expired while agent {route.to_agent} was restarting"
        self._fail(batch, LossCause.EXPIRED, reason)

    def _fail(self, batch: HeldBatch, cause: LossCause, detail: str) -> None:
        if not batch.payloads:
            return
        self._runtime.losses.record(
            cause,
            batch.receipt_prefix,
            batch.next_number,
            len(batch.payloads),
            detail=detail,
            to_node=batch.route.outbox.origin.node_id,
            from_agent=batch.route.from_agent,
            to_agent=batch.route.to_agent,
            ids=[message_id for message_id, _ in batch.labels[len(batch.forwarded) :]],
        )
        batch.fail(cause, detail)

    def close(self, error: NetworkError) -> None:
        """Fail all held messages, because this node leaves."""
        self._links.on_restart.clear()
        self._links.dead.clear()
        if self._timer is not None:
            self._timer.cancel()
        for queue in (*self.queues.values(), *self._withheld.values()):
            if queue.forwarding is not None:
                queue.forwarding.cancel()
            for batch in queue.batches:
                self._fail(batch, LossCause.PEER_LOST, str(error))
            queue.is_empty.set()
        self.queues.clear()
        self._withheld.clear()


def _describe_agent(agent_id: int, capability: Capability | None) -> str:
    if capability is None:
        return f"agent {agent_id}"
    where = "" if capability.node is None else f" on {capability.node!r}"
    return f"agent {agent_id} with the capability {capability.name!r}{where}"


def _mark_moved(link: Link, batch: HeldBatch) -> None:
    link.moved.update(dict.fromkeys(range(batch.first, batch.first + len(batch.payloads)), batch))


def _unsent_batches(link: Link, agent_ids: Container[int]) -> Iterator[HeldBatch]:
    """Yield the link's messages for these agents that were never transmitted, and have not been moved."""
    capabilities = {0: None} | (link.capabilities or {})
    changes = list(capabilities)
    for frame in link.sending.held:
        if frame.first < link.sent_below:
            continue
        decoded = decode_frame(frame.parts[0])
        for first, group in without_interleaving(_with_payloads(frame, decoded)):
            if group.kind is not Kind.MESSAGE or group.to_agent not in agent_ids or not group.payloads:
                continue
            header = group.to_agent, group.from_agent, group.message_type, group.priority, group.ttl_ms
            labels = list(zip(group.ids or (), group.timestamps or (), strict=True))
            # A route has only one trace, so messages that each have their own need a batch each.
            parents = getattr(group, "parents", None)
            count = len(group.payloads)
            # It also has only one capability.
            within = changes[bisect_right(changes, first) : bisect_right(changes, first + count - 1)]
            bounds = range(count + 1) if parents else [0, *(number - first for number in within), count]
            for start, end in pairwise(bounds):
                if first + start in link.moved:
                    continue
                trace = {"traceparent": parents[start]} if parents else trace_of(group)
                route = Route(link, Kind.MESSAGE, *header, trace, group.encoding)
                route.capability = capabilities[changes[bisect_right(changes, first + start) - 1]]
                payloads = group.payloads[start:end]
                prefix = link.receipt_prefix
                batch = HeldBatch(route, payloads, prefix, first + start, frame.committed_at, decoded.timestamp)
                batch.labels = labels[start:end]
                yield batch


def _with_payloads(frame: UnacknowledgedFrame, decoded: ReceivedFrame) -> Iterator[tuple[int, RecordGroup]]:
    """Yield a frame's (first number, record group) pairs, with the attached payloads put back in their records."""
    attachments = deque(frame.parts[1:])
    number = frame.first
    for group in decoded.record_groups:
        if group.part is None:
            for index in range(min(len(group.payloads), len(attachments))):
                group.payloads[index] = bytes(attachments.popleft())
        else:
            # The last chunk stands for the message. Like every chunk, it is a view of the whole payload.
            total_bytes, offset = group.part
            chunk = memoryview(attachments[0])
            if offset + len(chunk) == total_bytes:
                group.payloads = [bytes(chunk.obj)]
        yield number, group
        number += record_count(group)
