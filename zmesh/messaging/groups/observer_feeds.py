"""Sends published messages to observers (docs/spec/05-broadcast.md).

An observer watches a group's messages without slowing the publishers down. The receiving side is in ``observers.py``.

Each observer has an ``ObserverFeed``, which queues the published frames and sends them at a limited rate. When the
queue is full, old frames are dropped, and the observer is told of the *gap*.

An ``ObservedFrame`` stands for ``count`` messages from the number ``first`` on. Its ``data`` is the encoded frame, or
is empty for a gap. A large or retained payload is kept apart, in ``body``, so that it is not copied.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Collection, Iterable, Sequence
from itertools import count
from typing import Final, Generic, TypeVar

from msgspec.structs import replace

from zmesh.base.bounded import BoundedCache
from zmesh.base.limits import INLINE_BYTES
from zmesh.base.model import MessagePriority
from zmesh.base.wildcards import matches
from zmesh.errors import PeerLost
from zmesh.messaging.groups.unicast import UnicastChannel
from zmesh.messaging.links.link_table import LinkTable
from zmesh.messaging.protocol.frames import RetainedMessage, encode
from zmesh.messaging.protocol.kept_frames import HeldFrame
from zmesh.messaging.protocol.topic_codec import ObservedFrame, ObserveRequest
from zmesh.messaging.runtime import NodeRuntime
from zmesh.security.policy.rules import Act

T = TypeVar("T")

# This many bytes can be queued for an observer before messages are skipped. A larger queue would add latency on a slow
# link.
QUEUE_BYTES: Final = 8 * 1024 * 1024
# Each queued message counts as this many extra bytes. So even with tiny messages, a queue holds only about 30,000.
MESSAGE_BYTES: Final = 256
# A publisher sends this many bytes to an observer before it waits for an acknowledgement.
WINDOW_BYTES: Final = 128 * 1024
# These are the maximum send rates for each observer. They limit the CPU load on the publishing node.
MAX_MESSAGES_PER_S: Final = 5000
MAX_BYTES_PER_S: Final = 20_000_000
# To bound its memory use, a publisher limits the observers per peer, and the number of groups that it keeps track of.
MAX_OBSERVERS_PER_NODE: Final = 100
MAX_GROUPS: Final = 10_000
# Sending pauses for this long after the observer's node was lost.
RETRY_S: Final = 1.0


class SkippingQueue(Generic[T]):
    """A FIFO queue that drops old items when it is full. The newest item is always kept.

    Items in the same group as the new item are dropped first. For example, a camera image displaces an older image
    rather than an alarm from another group.
    """

    def __init__(self) -> None:
        # Each item has a serial number. This maps the numbers to their groups, oldest first.
        self._order: OrderedDict[int, str] = OrderedDict()
        # Each entry is (serial number, size, item).
        self._by_group: dict[str, deque[tuple[int, int, T]]] = {}
        self._numbers = count()
        self._size = 0

    def __bool__(self) -> bool:
        return bool(self._order)

    def put(self, group: str, size: int, item: T) -> list[T]:
        """Add an item, and return the items that were dropped to make room."""
        number = next(self._numbers)
        self._order[number] = group
        items = self._by_group.setdefault(group, deque())
        items.append((number, size, item))
        self._size += size
        dropped = []
        while self._size > QUEUE_BYTES and len(self._order) > 1:
            dropped.append(self._pop_from(group) if len(items) > 1 else self.pop())
        return dropped

    def pop(self) -> T:
        return self._pop_from(next(iter(self._order.values())))

    def _pop_from(self, group: str) -> T:
        number, size, item = self._by_group[group].popleft()
        if not self._by_group[group]:
            del self._by_group[group]
        del self._order[number]
        self._size -= size
        return item


def queued_size(frame: ObservedFrame) -> int:
    return len(frame.data) + len(frame.body) + MESSAGE_BYTES * frame.count


def may_observe(runtime: NodeRuntime, node_id: str, group: str) -> bool:
    """Whether the policy allows the node ``node_id`` to subscribe to ``group``.

    This function does not record denials. It runs for every frame, so it would record the same denial over and over.
    """
    access = runtime.access
    if access.is_suspended or access.must_wait(node_id):
        return False
    return access.enforced is None or access.enforced.find(access.actor_of(node_id), Act.WATCH, group) is not None


class ObserverFeed:
    """Sends published frames to one observer. Drops frames if they are published faster than they can be sent.

    Small frames are sent at once until ``WINDOW_BYTES`` are unacknowledged. Other frames wait in a queue, which a task
    sends. After each window, that task waits for the acknowledgement, and for as long as the rate limits require.
    """

    def __init__(
        self, runtime: NodeRuntime, links: LinkTable, unicast: UnicastChannel, node_id: str, request: ObserveRequest
    ) -> None:
        self.node_id = node_id
        self.request = request
        # This task sends the queued frames. It is None while there is nothing to send.
        self.sending: asyncio.Task[None] | None = None
        self._runtime = runtime
        self._links = links
        self._unicast = unicast
        self._retained: deque[ObservedFrame] = deque()
        self._queue: SkippingQueue[ObservedFrame] = SkippingQueue()
        # For each group, this holds a frame without data that tells the observer which messages were skipped.
        self._gaps: dict[str, ObservedFrame] = {}
        self._unacked_bytes = 0
        # The rate limits allow the next window to begin at this time.
        self._next_window_at = 0.0

    def matches(self, group: str) -> bool:
        return any(matches(pattern, group) for pattern in self.request.groups)

    def offer_retained(self, group: str, records: Iterable[RetainedMessage]) -> None:
        for record in records:
            frame = ObservedFrame(
                self.request.observer,
                group,
                self._runtime.incarnation,
                first=record.number,
                count=1,
                data=encode(replace(record, payload=b"")),
                body=record.payload,
                is_retained=True,
            )
            self._retained.append(frame)
            self._start_sending()

    def offer_earlier(self, group: str, first: int, frames: Sequence[HeldFrame], end: int) -> None:
        """Send a late observer the messages with the numbers ``range(first, end)``.

        ``frames`` has those that the publisher still holds. The earlier ones are reported to the observer as skipped.
        """
        oldest = frames[0].first if frames else end
        if first < oldest:
            self._offer(ObservedFrame(self.request.observer, group, self._runtime.incarnation, first, oldest - first))
        for frame in frames:
            self.offer(frame)

    def offer(self, frame: HeldFrame) -> None:
        fields = self.request.observer, frame.group, self._runtime.incarnation, frame.first, frame.count
        self._offer(ObservedFrame(*fields, *frame.head_and_body()))

    def _offer(self, frame: ObservedFrame) -> None:
        """Send a frame now, or queue it. This never waits."""
        is_ready = self.sending is None and self._unacked_bytes < WINDOW_BYTES
        if is_ready and self._fits_control_message(frame):
            self._charge(frame)
            if may_observe(self._runtime, self.node_id, frame.group):
                self._unicast.send_control(self.node_id, frame)
            return
        for dropped in self._queue.put(frame.group, queued_size(frame), frame):
            self._add_to_gap(dropped)
        self._start_sending()

    def close(self, *, reports_gaps: bool = False) -> None:
        if self.sending is not None:
            self.sending.cancel()
        if reports_gaps:
            while self._queue:
                self._add_to_gap(self._queue.pop())
            self._send_gaps(list(self._gaps))

    def _add_to_gap(self, frame: ObservedFrame) -> None:
        """Extend the range of skipped messages of a frame's group to include that frame."""
        if frame.group in self._gaps or len(self._gaps) < MAX_GROUPS:
            first = self._gaps.get(frame.group, frame).first
            skipped = frame.first + frame.count - first
            self._gaps[frame.group] = ObservedFrame(frame.observer, frame.group, frame.incarnation, first, skipped)

    def _send_gaps(self, groups: Iterable[str]) -> None:
        for group in groups:
            gap = self._gaps.pop(group, None)
            if gap is not None and may_observe(self._runtime, self.node_id, group):
                self._unicast.send_control(self.node_id, gap)

    def _fits_control_message(self, frame: ObservedFrame) -> bool:
        return len(frame.data) + len(frame.body) <= INLINE_BYTES or self.node_id == self._runtime.node_id

    def _charge(self, frame: ObservedFrame) -> None:
        """Count a frame against the send window and the rate limits, even if the policy then forbids it."""
        size = queued_size(frame)
        cost_s = max(frame.count / MAX_MESSAGES_PER_S, size / MAX_BYTES_PER_S)
        self._unacked_bytes += size
        self._next_window_at = max(self._next_window_at, self._runtime.clock()) + cost_s

    def _start_sending(self) -> None:
        if self.sending is None:
            self.sending = self._runtime.tasks.spawn(self._drain_queues(), "sending to an observer")

    async def _drain_queues(self) -> None:
        while self._retained or self._queue or self._unacked_bytes >= WINDOW_BYTES:
            try:
                if self._unacked_bytes >= WINDOW_BYTES:
                    await self._wait_for_window()
                else:
                    await self._send(self._retained.popleft() if self._retained else self._queue.pop())
            except PeerLost:
                # Lost frames are not resent. The observer detects the gap from the message numbers of later frames.
                await asyncio.sleep(RETRY_S)
                self._unacked_bytes = 0
        self._send_gaps(list(self._gaps))
        self.sending = None

    async def _wait_for_window(self) -> None:
        if self.node_id != self._runtime.node_id:
            await self._links.link_to_node(self.node_id).flush_control_messages()
        await asyncio.sleep(self._next_window_at - self._runtime.clock())
        self._unacked_bytes = 0

    async def _send(self, frame: ObservedFrame) -> None:
        if not frame.is_retained:
            self._send_gaps([frame.group])
        self._charge(frame)
        if not may_observe(self._runtime, self.node_id, frame.group):
            return
        bulk = frame.body or frame.data
        if self._fits_control_message(frame):
            self._unicast.send_control(self.node_id, frame)
        elif self._unicast.is_too_large(self.node_id, len(bulk)):
            gap = replace(frame, data=b"", body=b"")
            self._unicast.send_control(self.node_id, gap)
        else:
            header = replace(frame, body=b"") if frame.body else replace(frame, data=b"")
            await self._unicast.send(self._links.link_to_node(self.node_id), header, bulk, MessagePriority.LOW)


class ObserverFeeds:
    """Keeps one ``ObserverFeed`` for each observer of the messages that this node publishes.

    Unlike a subscriber, an observer never makes a publisher wait. A slow observer skips messages instead. Skipping is
    cheap, because a feed only queues references to frames that are already encoded.
    """

    def __init__(self, runtime: NodeRuntime, links: LinkTable, unicast: UnicastChannel, away: Collection[str]) -> None:
        self.feeds: dict[tuple[str, str], ObserverFeed] = {}  # The key is (node id, observer id).
        self._runtime = runtime
        self._links = links
        self._unicast = unicast
        self._departed_nodes = away
        self._feeds_by_group: BoundedCache[str, list[ObserverFeed]] = BoundedCache(MAX_GROUPS)
        runtime.group_caches.append(self._feeds_by_group.clear)

    def update(self, node_id: str, request: ObserveRequest) -> ObserverFeed | None:
        """Add an observer, or remove it if ``request.groups`` is empty. Returns the feed only if it is new."""
        key = node_id, request.observer
        if not request.groups:
            self._remove([key])
            return None
        if key in self.feeds:
            return None
        self.feeds[key] = ObserverFeed(self._runtime, self._links, self._unicast, node_id, request)
        self._feeds_by_group.clear()
        oldest_beyond_limit = self._keys_of(node_id)[:-MAX_OBSERVERS_PER_NODE]
        self._remove(oldest_beyond_limit)
        return self.feeds[key]

    def forget_peer(self, node_id: str) -> None:
        self._remove(self._keys_of(node_id))

    def _keys_of(self, node_id: str) -> list[tuple[str, str]]:
        """Return the keys of a node's feeds, oldest first."""
        return [key for key, feed in self.feeds.items() if feed.node_id == node_id]

    def _remove(self, keys: Iterable[tuple[str, str]], *, reports_gaps: bool = False) -> None:
        for key in keys:
            if key in self.feeds:
                feed = self.feeds.pop(key)
                feed.close(reports_gaps=reports_gaps and feed.node_id not in self._departed_nodes)
        self._feeds_by_group.clear()

    async def finish(self, timeout_s: float) -> None:
        """At shutdown, keep sending for up to ``timeout_s``, and then report the unsent messages as skipped."""
        tasks = [
            feed.sending for feed in self.feeds.values() if feed.sending and feed.node_id not in self._departed_nodes
        ]
        if tasks:
            await asyncio.wait(tasks, timeout=timeout_s)
        self._remove(list(self.feeds), reports_gaps=True)

    def nodes_of(self, group: str) -> list[str]:
        return [feed.node_id for feed in self._feeds_of(group) if may_observe(self._runtime, feed.node_id, group)]

    def offer(self, frame: HeldFrame) -> None:
        """Pass a frame to the observers of its group."""
        for feed in self._feeds_of(frame.group):
            if feed.node_id not in self._departed_nodes:
                feed.offer(frame)

    def _feeds_of(self, group: str) -> list[ObserverFeed]:
        if group not in self._feeds_by_group:
            self._feeds_by_group.put(group, [feed for feed in self.feeds.values() if feed.matches(group)])
        return self._feeds_by_group[group]
