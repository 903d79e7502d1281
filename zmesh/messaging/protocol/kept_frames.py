"""The published frames that a node keeps for subscribers that it no longer waits for.

A publisher does not wait for a subscriber in an outage, but it keeps what that subscriber lacks. All topics share one
limit, so an outage loses only the frames that exceed it. A *group* is the name of a topic, or "" for broadcasts.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import OrderedDict, deque
from collections.abc import Iterable, Iterator
from itertools import islice
from operator import attrgetter
from typing import Final

from msgspec import Struct

from zmesh.base.wildcards import WildcardIndex
from zmesh.messaging.protocol.frames import decode_topic_frame, encode

# Each frame counts as this many extra bytes, which covers the memory of its bookkeeping.
FRAME_OVERHEAD_BYTES: Final = 512
# The kept frames of all topics may fill this many windows, which is 128 MiB by default.
KEPT_WINDOWS: Final = 32
# A node may be gone for good, so its frames are kept only for this long after its session has ended.
MAX_ABSENCE_S: Final = 3600.0

_first_of = attrgetter("first")


class LargeFrame(Struct, frozen=True):
    """A frame of one message that is too large for the publish socket. Each subscriber gets it like a repair."""

    first: int
    priority: int
    # ``head`` is the encoded frame with an empty payload, and ``body`` is the payload.
    head: bytes
    body: bytes

    def __len__(self) -> int:
        return len(self.head) + len(self.body)


class HeldFrame(Struct, gc=False):
    """A frame of ``count`` messages from number ``first`` on, which was published at the time ``at``."""

    first: int
    count: int
    data: bytes | LargeFrame
    at: float
    group: str = ""
    # Only a broadcast can have a TTL.
    ttl_ms: int = 0

    def head_and_body(self) -> tuple[bytes, bytes]:
        """Return the encoded frame, and the payload that it keeps apart if it is a large one."""
        if isinstance(self.data, LargeFrame):
            return self.data.head, self.data.body
        return self.data, b""

    def data_at(self, now: float) -> bytes | LargeFrame:
        """Return the frame for a repair. If it has a TTL, it states its age, so that the TTL does not restart."""
        if not self.ttl_ms or isinstance(self.data, LargeFrame):
            return self.data
        topic, separator, encoded = self.data.partition(b"\0")
        frame = decode_topic_frame(encoded)
        frame.age_ms = round(1000 * (now - self.at))
        return topic + separator + encode(frame)


def cost_of(frame: HeldFrame) -> int:
    """Return how many bytes a frame counts towards the limits that all topics share."""
    return len(frame.data) + FRAME_OVERHEAD_BYTES


def frames_from(frames: deque[HeldFrame], position: int) -> Iterator[HeldFrame]:
    """Iterate over those of a topic's frames that begin at ``position`` or later."""
    if not frames or frames[0].first >= position:
        return iter(frames)
    return islice(frames, bisect_left(frames, position, key=_first_of), None)


class Absence(Struct):
    """The subscriptions of a node whose session has ended in an outage, and whose process may still be running."""

    incarnation: int
    began_at: float
    patterns: list[str]
    # For each topic that the node received, the number of the first message that it lacks.
    positions: dict[str, int]
    # The number of messages that the node lacks, in all topics except that of broadcasts.
    missing: int
    # If the node had not connected yet, these are the subscriptions in its membership record.
    listed: tuple[str, ...] = ()

    @property
    def subscriptions(self) -> list[str]:
        return list(dict.fromkeys([*self.patterns, *self.positions, *self.listed]))


class KeptFrames:
    """A bounded store of the frames that have left their topics' windows, but that some subscriber still lacks.

    A topic adds a frame when only subscribers that it does not wait for need it, and releases the frame when they have
    it. At the limit, the oldest broadcasts are dropped, and only if there are none, the oldest frames of all topics.

    A long outage ends the session with a node, and the topics then forget it. Its ``Absence`` keeps their frames here,
    including those of topics that are evicted or created meanwhile.
    """

    def __init__(self, window_bytes: int) -> None:
        self.size_bytes = 0
        self.by_group: dict[str, deque[HeldFrame]] = {}
        self.bytes_by_group: dict[str, int] = {}
        # The oldest absence comes first.
        self.absences: dict[str, Absence] = {}
        self._limit_bytes = KEPT_WINDOWS * window_bytes
        # The group and the first number of each frame, in the order in which the frames were added.
        self._order: OrderedDict[tuple[str, int], None] = OrderedDict()
        self._absent_subscribers: WildcardIndex[str] = WildcardIndex()

    def add(self, frame: HeldFrame) -> None:
        """Keep the frame that follows the kept ones of its group."""
        self.by_group.setdefault(frame.group, deque()).append(frame)
        self._order[frame.group, frame.first] = None
        cost = cost_of(frame)
        self.size_bytes += cost
        self.bytes_by_group[frame.group] = self.bytes_by_group.get(frame.group, 0) + cost
        while self.size_bytes > self._limit_bytes:
            oldest_group, _ = next(iter(self._order))
            self._drop_oldest("" if "" in self.by_group else oldest_group)

    def release(self, group: str, position: int) -> None:
        """Drop a group's frames that begin below ``position``."""
        while group in self.by_group and self.by_group[group][0].first < position:
            self._drop_oldest(group)

    def clear(self) -> None:
        self.by_group.clear()
        self.bytes_by_group.clear()
        self._order.clear()
        self.size_bytes = 0

    def frames_from(self, group: str, position: int) -> Iterable[HeldFrame]:
        return frames_from(self.by_group[group], position) if group in self.by_group else ()

    def first_since(self, group: str, at: float) -> int | None:
        """Return the number of the first kept message that was published at the time ``at`` or later."""
        frames = self.by_group.get(group, ())
        index = bisect_left(frames, at, key=attrgetter("at"))
        return frames[index].first if index < len(frames) else None

    def _drop_oldest(self, group: str) -> None:
        frames = self.by_group[group]
        frame = frames.popleft()
        del self._order[group, frame.first]
        cost = cost_of(frame)
        self.size_bytes -= cost
        self.bytes_by_group[group] -= cost
        if not frames:
            del self.by_group[group]
            del self.bytes_by_group[group]

    # -- absent subscribers --------------------------------------------------------------------------------------------

    def begin_absence(self, node_id: str, absence: Absence) -> None:
        self.absences[node_id] = absence
        for pattern in absence.subscriptions:
            self._absent_subscribers.add(pattern, node_id)

    def end_absence(self, node_id: str) -> Absence:
        """Forget an absence. The caller must then release the frames that nobody needs."""
        absence = self.absences.pop(node_id)
        for pattern in absence.subscriptions:
            self._absent_subscribers.discard(pattern, node_id)
        return absence

    def absent_subscribers(self, group: str) -> list[str]:
        if not group:
            # No wildcard matches broadcasts.
            return list(self._absent_subscribers.patterns.get("", ()))
        return self._absent_subscribers.match(group) if self.absences else []
