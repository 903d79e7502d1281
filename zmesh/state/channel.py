"""Messages between the stores of nodes. Each is a STATE record for one of the services below.

An urgent message is sent at once, even beyond the link's credit: it is small, and a caller waits for it. Other messages
are sent in order, when the link has room. So are larger urgent ones while the path is congested, so that a burst of
writes does not delay heartbeats and leases.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Callable
from math import inf
from typing import Final

from zmesh.base.limits import FRAME_BYTES, INLINE_BYTES
from zmesh.base.model import MessagePriority
from zmesh.errors import PeerLost, ProtocolViolation
from zmesh.messaging.context import NodeContext
from zmesh.messaging.links.dispatcher import RecordDispatcher
from zmesh.messaging.links.link import Link
from zmesh.messaging.outbox import Outbox, Route
from zmesh.messaging.protocol.frames import Kind, RecordGroup

MAX_QUEUED_BYTES: Final = 16 * 1024 * 1024  # may wait for the credit of one node; above this the queue is dropped
SMALL_BYTES: Final = 2048  # of an urgent message that passes any congestion: a heartbeat, a vote, a lease


class Service(enum.IntEnum):
    """The service that a message is for: the first byte of a STATE record's payload."""

    SHARDS = 0  # anti-entropy of the weak store
    CAUSES = 1  # the causal history of the sender's agents
    RAFT = 2
    STRONG = 3  # commands to the strong store, and their results
    MEMBERS = 4  # a ``MemberMessage``: for or from a replica that runs on another node than its owner


class _StateQueue:
    """Messages to one node that wait for room on its link."""

    def __init__(self, link: Link) -> None:
        self.link = link
        self.route = Route(link, Kind.STATE, 0, 0, 0, 0, 0)
        self.urgent_route = Route(link, Kind.STATE, 0, 0, 0, MessagePriority.HIGH, 0)
        self.messages: deque[bytes] = deque()
        self.queued_bytes = 0
        self.is_busy = False
        self.accepted = 0  # how many messages were queued
        self.finished = 0  # how many of them have left the queue
        self.last_urgent = 0  # the number of the last urgent one
        self.last_of: dict[int, int] = {}  # by stream: the number of its last queued message


def _may_overdraw(link: Link, size: int) -> bool:
    path_room = link.sending.path_room_bytes - link.pending_bytes
    return size <= SMALL_BYTES or (size <= FRAME_BYTES and path_room > -INLINE_BYTES)


class Channel:
    """Multiplexes the services of shared state over the links of the data plane. Used on the event loop's thread.

    Shared state opens no sockets of its own. Each service registers a receiver with ``listen``. Delivery is at most
    once: ``on_lost`` reports a possible loss, and each service recovers from it with its own protocol.
    """

    def __init__(self, runtime: NodeContext, dispatcher: RecordDispatcher, link_to: Callable[[str], Link]) -> None:
        """``link_to`` returns the link to a node, and makes it on first use."""
        # called with a node's name if the last messages to that node, or from it, may be lost
        self.on_lost: list[Callable[[str], None]] = []
        self._is_leaving = False
        self._runtime = runtime
        self._dispatcher = dispatcher
        self._link_to = link_to
        self._queues: dict[str, _StateQueue] = {}
        self._receivers: dict[int, Callable[[str, bytes], None]] = {}
        dispatcher.register(self.receive, Kind.STATE)
        runtime.timers.add(self._tick)

    def listen(self, service: Service, receive: Callable[[str, bytes], None]) -> None:
        """Call ``receive`` with the sender and payload of each message. It may raise ``ProtocolViolation``."""
        self._receivers[int(service)] = receive

    def send(self, node_id: str, service: Service, payload: bytes, *, is_urgent: bool = False, stream: int = 0) -> None:
        """Send a message without waiting. It arrives at most once; ``on_lost`` is called if it may be lost.

        A small urgent message overtakes queued ones, except those of the same ``stream``, if it has one. Raft messages
        are soon outdated: while the connection is lost, they are dropped, and not kept for the next one.
        """
        queue = self._queue_to(node_id)
        data = bytes((service,)) + payload
        is_raft = service is Service.RAFT or service is Service.MEMBERS
        is_stale = is_raft and queue.link.is_seeking
        if queue.link.closed is not None or self._is_leaving or is_stale:
            return
        has_room = not queue.is_busy and len(data) <= INLINE_BYTES and queue.link.budget > 0
        is_next = queue.last_of.get(stream, 0) <= queue.finished
        if has_room or (is_urgent and is_next and _may_overdraw(queue.link, len(data))):
            queue.link.append(queue.route, data)
            if is_raft:  # it has gathered its entries, and the other disk must not wait for this one
                queue.link.flush_soonest()
        else:
            self._enqueue(node_id, queue, data)
            if is_urgent:
                queue.last_urgent = queue.accepted
            if stream:
                queue.last_of[stream] = queue.accepted

    def _queue_to(self, node_id: str) -> _StateQueue:
        link = self._link_to(node_id)  # first, since a new link can end the queue
        queue = self._queues.get(node_id)
        if queue is None or queue.link is not link:
            if queue is not None:
                self._lose(node_id)
            queue = self._queues[node_id] = _StateQueue(link)
        return queue

    def _enqueue(self, node_id: str, queue: _StateQueue, data: bytes) -> None:
        if queue.queued_bytes + len(data) > MAX_QUEUED_BYTES:
            queue.finished += len(queue.messages)
            queue.messages.clear()
            queue.queued_bytes = 0
            self._runtime.loop.call_soon(self._report_lost, node_id)
            return
        queue.messages.append(data)
        queue.accepted += 1
        queue.queued_bytes += len(data)
        if not queue.is_busy:
            queue.is_busy = True
            self._runtime.tasks.spawn(self._drain(queue))

    async def _drain(self, queue: _StateQueue) -> None:
        try:
            while queue.messages:
                data = queue.messages.popleft()
                queue.queued_bytes -= len(data)
                route = queue.urgent_route if queue.last_urgent > queue.finished else queue.route
                if len(data) > INLINE_BYTES:
                    await queue.link.send_large(route, data)
                else:
                    await queue.link.wait_for_room(len(data), max(route.priority, MessagePriority.NORMAL))
                    queue.link.append(route, data)
                queue.finished += 1
            queue.last_of.clear()
        except PeerLost:
            queue.messages.clear()  # the next tick reports the loss
        finally:
            queue.is_busy = False

    def receive(self, outbox: Outbox, group: RecordGroup, _credit_bytes: int, _credit_window: object) -> int:
        """The ``RecordReceiver`` of STATE records."""
        for payload in group.payloads:
            receive = self._receivers.get(payload[0]) if payload else None
            if receive is None:
                raise ProtocolViolation("malformed_state", "received a shared state message for an unknown service")
            receive(outbox.origin.node_id, payload[1:])
        return 0

    def _tick(self, now: float) -> float:
        for node_id, queue in list(self._queues.items()):
            if queue.link.closed is not None and self._queues.get(node_id) is queue:
                self._lose(node_id)
        return inf  # a link that is closed wakes the timers

    def session_renewed(self, node_id: str) -> None:
        """Report that this node or the other has given up their session, and has forgotten what it was asked for."""
        queue = self._queues.get(node_id)
        if queue is not None and queue.link.closed is not None:
            del self._queues[node_id]
        self._report_lost(node_id)

    def _lose(self, node_id: str) -> None:
        del self._queues[node_id]
        self._report_lost(node_id)

    def _report_lost(self, node_id: str) -> None:
        for report in self.on_lost:
            report(node_id)

    def leave(self) -> None:
        """Stop sending, so that the node can wait for its last acknowledgements."""
        self._is_leaving = True

    def close(self) -> None:
        """Stop receiving."""
        self._receivers.clear()
        self._runtime.timers.remove(self._tick)
        self._dispatcher.unregister(Kind.STATE)
