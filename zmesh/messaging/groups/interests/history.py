"""The frames that a publisher keeps for subscribers that it does not know yet."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Collection
from math import inf
from operator import attrgetter
from typing import Final

from zmesh.base.wildcards import is_pattern, matches
from zmesh.messaging.groups.interests.listing import GroupListing
from zmesh.messaging.protocol.topics import HeldFrame
from zmesh.messaging.runtime import NodeRuntime

# The history has two segments. The older one is dropped when the newer one reaches this size or this age.
SEGMENT_BYTES: Final = 2 * 1024 * 1024
SEGMENT_S: Final = 30.0
# Each frame counts as this many extra bytes, which limits a segment to 4,000 frames.
FRAME_OVERHEAD_BYTES: Final = 512
# While a new entry of ``publications`` spreads, a segment may grow to this size. Publishing then waits.
MAX_SEGMENT_BYTES: Final = 16 * 1024 * 1024
# The times and numbers of about this many dropped frames are remembered, for at most this many groups.
MAX_MARKS: Final = 20_000
MAX_MARKED_GROUPS: Final = 10_000

_mark_of = attrgetter("at", "first")


def matching(pattern: str, groups: Collection[str | None]) -> list[str]:
    """Return the groups that a name or pattern matches. Only a pattern needs a scan."""
    if not is_pattern(pattern):
        return [pattern] if pattern in groups else []
    return [group for group in groups if group is not None and matches(pattern, group)]


class FrameHistory:
    """The latest frames of all groups of one publisher, whether or not they have subscribers.

    A subscription that is on its way by gossip needs the frames of the last ``spread_s`` seconds. If the publisher is
    too fast for that, it lists its groups in ``publications``, and drops nothing until that list has spread. From then
    on, subscribers connect before their subscription begins, and need no history.

    A dropped frame leaves a *mark*, with its time and number, so that a subscriber can count what it has missed.
    """

    def __init__(self, runtime: NodeRuntime, announce: Callable[[tuple[str, ...]], None]) -> None:
        """``announce`` sets ``publications`` in this node's record."""
        self.publications = GroupListing(runtime, announce)
        # A change of a record reaches all members within this time. It is 0 in a small mesh, where nodes connect to
        # every publisher.
        self.spread_s = 0.0
        # This is true while publishing must wait, because the history may neither grow nor drop frames.
        self.is_full = False
        self._newer: dict[str, list[HeldFrame]] = {}
        self._older: dict[str, list[HeldFrame]] = {}
        self._marks: dict[str, list[tuple[float, int]]] = {}
        self._newer_bytes = 0
        self._newer_since = -inf
        # The older segment is kept until this time. It is None until the newer one is full.
        self._keep_until: float | None = None

    def add(self, group: str, frame: HeldFrame) -> None:
        frames = self._newer.get(group)
        if frames is not None:
            frames.append(frame)
        else:
            if not self._newer and not self._older:
                self._newer_since = frame.at
            self._newer[group] = [frame]
        self._newer_bytes += len(frame.data) + FRAME_OVERHEAD_BYTES
        if self._newer_bytes > SEGMENT_BYTES and not self.is_full:
            self._overflow(frame.at)

    def _overflow(self, now: float) -> None:
        if self._keep_until is None and now < self._newer_since + self.spread_s:
            self._keep_until = max(map(self.publications.add, self._older | self._newer)) + self.spread_s
        if self._keep_until is None or now >= self._keep_until:
            self._rotate(now)
        else:
            self.is_full = self._newer_bytes > MAX_SEGMENT_BYTES

    def tick(self, now: float) -> float:
        """Drop the older segment if that is due, which also ends ``is_full``. Returns when to call this again."""
        if now >= self._rotate_at:
            self.is_full = False
            self._rotate(now)
        return self._rotate_at

    @property
    def _rotate_at(self) -> float:
        if self._keep_until is not None:
            return self._keep_until
        return self._newer_since + SEGMENT_S if self._newer or self._older else inf

    def drop_frames(self) -> None:
        """Drop all frames. A late subscriber counts them as lost."""
        for segment in (self._older, self._newer):
            self._mark(segment)
            segment.clear()

    def _rotate(self, now: float) -> None:
        self._mark(self._older)
        self._older = self._newer
        self._newer = {}
        self._newer_bytes = 0
        self._newer_since = now
        self._keep_until = None

    def _mark(self, segment: dict[str, list[HeldFrame]]) -> None:
        limit = max(4, MAX_MARKS // max(len(self._marks), len(segment), 1))
        for group, frames in segment.items():
            marks = self._marks[group] = self._marks.pop(group, [])
            marks += map(_mark_of, frames)
            while len(marks) > limit:
                # The last mark shows whether a subscriber has missed anything, so it always stays.
                del marks[1:-1:2]
        for group in list(self._marks)[:-MAX_MARKED_GROUPS] if len(self._marks) > MAX_MARKED_GROUPS else ():
            del self._marks[group]

    @property
    def last_frame_at(self) -> float:
        return max((frames[-1].at for frames in (self._newer or self._older).values()), default=-inf)

    def groups(self, pattern: str) -> list[str]:
        """Return the matching groups that have frames or marks."""
        found = [group for groups in (self._marks, self._older, self._newer) for group in matching(pattern, groups)]
        return list(dict.fromkeys(found))

    def frames_since(self, group: str, at: float) -> list[HeldFrame]:
        frames = [*self._older.get(group, ()), *self._newer.get(group, ())]
        return frames[bisect_left(frames, at, key=attrgetter("at")) :]

    def since(self, group: str, at: float) -> tuple[int | None, list[HeldFrame]]:
        """Return the number of the first message since ``at``, or None, and the frames since then that are still here.

        If marks were thinned out, the number may be too high, but it is still that of a dropped message.
        """
        frames = self.frames_since(group, at)
        dropped = (first for marked_at, first in self._marks.get(group, ()) if marked_at >= at)
        return next(dropped, frames[0].first if frames else None), frames
