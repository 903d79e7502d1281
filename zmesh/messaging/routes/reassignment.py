"""Gives messages for a capability to another agent, when the one that was chosen will never handle them.

A message that was never transmitted cannot have been handled, so it is safe to send elsewhere once its receiver's
process has ended (docs/spec/03-data-plane.md, section 8.4). It keeps its id, its timestamp and the rest of its TTL.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections import deque
from collections.abc import Iterator
from itertools import pairwise
from math import inf

from zmesh.base.model import MessageState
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
from zmesh.messaging.routes.appender import MessageAppender
from zmesh.messaging.routes.router import KEYED, Router


class MovedBatch:
    """Consecutive messages with one route, which go to another agent. It answers their original receipts.

    The messages keep their numbers, from ``first`` on. Each that is forwarded gets a new receipt in ``forwarded``, to
    which its original receipt then refers. If the batch fails, the others have its ``cause``.
    """

    def __init__(self, route: Route, payloads: list[bytes], first: int, queued_at: float, timestamp: int) -> None:
        self.route = route
        self.payloads = deque(payloads)
        self.receipt_prefix = route.outbox.receipt_prefix
        self.first = first
        self.expires_at = queued_at + route.ttl_ms / 1000 if route.ttl_ms else inf
        self.labels: list[Label] = []  # The list is empty unless the user has chosen ids and timestamps.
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


class Reassigner:
    """Moves messages from the link that they were appended to, to an agent with their capability on another node.

    The link keeps each moved message's batch in ``moved``, so that the sender's receipt follows the message.
    """

    def __init__(self, plane: DataPlane, router: Router, appender: MessageAppender) -> None:
        self._runtime = plane.runtime
        self._links = plane.links
        self._requests = plane.requests
        self._router = router
        self._appender = appender

    def take_unsent(self, node_id: str) -> None:
        """Take the unsent messages and requests from the link to a process that has ended.

        A leave notice reaches only connected peers. Any other sender learns of the end after it has happened.
        """
        link = self._links.get(node_id)
        if link is None:
            return
        link.flush()
        for batch in _unsent_batches(link):
            self.reassign(link, batch)
        has_failed_requests = self._requests.fail_unsent(link)
        if link.moved or has_failed_requests or link.has_waiting_senders:
            link.abandon()

    def reassign(self, link: Link, batch: MovedBatch) -> bool:
        """Send a link's messages to an agent on another node. Returns False if no such agent may take them."""
        route = batch.route
        capability = route.capability
        # Messages with a routing key could arrive behind later ones. Only the chosen node can read a sealed message.
        if capability is None or capability.choice in KEYED or route.message_type >= SEALED:
            return False
        try:
            candidates = self._router.candidates(capability.name, capability.node)
            departed = [candidate for candidate in candidates if candidate.node_id == link.node_id]
            other = self._router.choose_by_id(capability, route.from_agent, departed)
        except NetworkError:
            return False
        route.to_agent = other.agent_id
        route.outbox = self._router.outbox_to(other)
        link.moved.update(dict.fromkeys(range(batch.first, batch.first + len(batch.payloads)), batch))
        self._runtime.tasks.spawn(self._forward(batch))
        return True

    async def _forward(self, batch: MovedBatch) -> None:
        route = batch.route
        expired = f"the message's TTL of {route.ttl_ms} ms expired before it could be given to agent {route.to_agent}"
        try:
            while batch.payloads:
                number = await self._append_next(batch)
                batch.mark_forwarded(route.outbox, number)
        except TimeoutError:
            self._fail(batch, LossCause.EXPIRED, expired)
        except NetworkError as error:
            self._fail(batch, LossCause.PEER_LOST, str(error))
        except asyncio.CancelledError:
            self._fail(batch, LossCause.PEER_LOST, "this node has left the mesh")
            raise

    async def _append_next(self, batch: MovedBatch) -> int:
        """Append the next message once there is room, and return its new number. Raises ``TimeoutError`` at its TTL."""
        route = batch.route
        payload = batch.payloads[0]
        label = batch.label_of(batch.next_number)
        if not route.ttl_ms:
            return await self._appender.wait_and_append(route, payload, label)
        left_s = batch.expires_at - self._runtime.clock()
        if left_s <= 0:
            raise TimeoutError
        route = route.copy()
        self._appender.update_remaining_ttl(route, batch.expires_at)
        async with asyncio.timeout(left_s):
            return await self._appender.wait_and_append(route, payload, label, batch.expires_at)

    def _fail(self, batch: MovedBatch, cause: LossCause, detail: str) -> None:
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


def _unsent_batches(link: Link) -> Iterator[MovedBatch]:
    """Yield the link's messages that were never transmitted, and have not been moved."""
    capabilities = {0: None} | (link.capabilities or {})
    changes = list(capabilities)
    for frame in link.sending.held:
        if frame.first < link.sent_below:
            continue
        decoded = decode_frame(frame.parts[0])
        for first, group in without_interleaving(_with_payloads(frame, decoded)):
            if group.kind is not Kind.MESSAGE or not group.payloads:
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
                batch = MovedBatch(route, payloads, first + start, frame.committed_at, decoded.timestamp)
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
