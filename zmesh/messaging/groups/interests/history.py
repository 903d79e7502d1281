"""The frames that a publisher keeps for subscribers that it does not know yet.

In a large mesh, a publisher learns of a subscription by gossip, some time after the subscription began. The publisher
therefore keeps a *history* of its latest frames, from which a late subscriber catches up.

The history consists of two *segments*. Frames are added to the newer one. A *rotation* drops the older segment, and
starts an empty newer one. Each dropped frame is replaced by a small *mark*, from which a subscriber can count what it
has missed.

A publisher can also list its groups in the ``publications`` of its membership record, so that subscribers know of it.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Collection, Container
from math import inf
from operator import attrgetter
from typing import Final

from zmesh.base.process.timers import TICK_S
from zmesh.base.wildcards import is_pattern, matches
from zmesh.messaging.groups.interests.listing import ListedGroups
from zmesh.messaging.protocol.kept_frames import FRAME_OVERHEAD_BYTES, HeldFrame
from zmesh.messaging.runtime import NodeRuntime

# The history has two segments. The older one is dropped when the newer one reaches this size or this age. With
# ``FRAME_OVERHEAD_BYTES``, a segment has at most 4,000 frames.
SEGMENT_BYTES: Final = 2 * 1024 * 1024
SEGMENT_S: Final = 30.0
# No frame may be dropped until a new entry in the ``publications`` of this node's record has reached all members.
# Meanwhile, a segment may grow to this size. Beyond this size, publishing waits.
MAX_SEGMENT_BYTES: Final = 16 * 1024 * 1024
# The marks of this many dropped frames are kept, and also the last mark of this many groups.
MAX_MARKS: Final = 20_000
MAX_MARKED_GROUPS: Final = 20_000
# Marking and freeing a whole segment would delay messages by milliseconds, so each tick takes only this many frames.
MARKS_PER_TICK: Final = 512

_group_of = attrgetter("group")
_time_of = attrgetter("at")
_mark_of = attrgetter("at", "first", "group")


def matching(pattern: str, groups: Collection[str | None]) -> list[str]:
    """Return the groups that a name or pattern matches. Broadcasts, which have no name, are skipped."""
    if not is_pattern(pattern):
        return [pattern] if pattern in groups else []
    return [group for group in groups if group and matches(pattern, group)]


class _Segment:
    """Frames in the order of publication. They are indexed by group only on demand, which keeps publishing fast."""

    __slots__ = ("_by_group", "_indexed", "frames")

    def __init__(self) -> None:
        self.frames: list[HeldFrame] = []
        self._by_group: dict[str, list[HeldFrame]] = {}
        self._indexed = 0

    def by_group(self) -> dict[str, list[HeldFrame]]:
        for frame in self.frames[self._indexed :]:
            self._by_group.setdefault(frame.group, []).append(frame)
        self._indexed = len(self.frames)
        return self._by_group


class _DroppedFrames:
    """Remembers where dropped frames began, so that a late subscriber can count what it has missed.

    A dropped frame waits in ``unmarked`` until ``mark`` replaces it by its mark: (time, first message number, group).
    Queries mark all waiting frames first.
    """

    def __init__(self) -> None:
        self.unmarked: list[HeldFrame] = []
        self._marks: deque[tuple[float, int, str]] = deque(maxlen=MAX_MARKS)
        # A group's last mark stays here even when busier groups have pushed it out of ``_marks``.
        self._last_marks: dict[str, tuple[float, int, str]] = {}

    def mark(self, limit: int | None = None) -> None:
        """Replace the oldest dropped frames by marks, or all of them if there is no ``limit``."""
        if not self.unmarked:
            return
        frames = self.unmarked[:limit]
        del self.unmarked[:limit]
        # Each new mark frees an old one. A list of all the new marks would trigger garbage collections.
        self._marks.extend(map(_mark_of, frames))
        # Later frames overwrite earlier ones. ``map`` and ``zip`` avoid running Python code for each frame.
        last_frame_by_group = dict(zip(map(_group_of, frames), frames, strict=True))
        last_marks = map(_mark_of, last_frame_by_group.values())
        self._last_marks.update(zip(last_frame_by_group, last_marks, strict=True))
        if len(self._last_marks) > MAX_MARKED_GROUPS:
            newest = sorted(self._last_marks.values())[-MAX_MARKED_GROUPS // 2 :]
            self._last_marks = {group: (at, first, group) for at, first, group in newest}

    def forget(self, groups: Container[str]) -> None:
        self.mark()
        self._marks = deque(((at, first, group) for at, first, group in self._marks if group not in groups), MAX_MARKS)
        self._last_marks = {group: mark for group, mark in self._last_marks.items() if group not in groups}

    def groups(self) -> Collection[str]:
        self.mark()
        return self._last_marks

    def first_number_since(self, group: str, at: float) -> int | None:
        """Return the first marked message that was published to a group since ``at``, or None if there is none."""
        self.mark()
        last_at, last_number, _ = self._last_marks.get(group, (-inf, 0, group))
        if last_at < at:
            return None
        numbers = (first for published_at, first, its_group in self._marks if published_at >= at and its_group == group)
        return next(numbers, last_number)


class FrameHistory:
    """The latest frames of all groups of one publisher, whether or not they have subscribers.

    A subscription that is on its way by gossip needs the frames of the last ``spread_s`` seconds. A fast publisher
    fills a segment in less time than that. It then lists its groups in the ``publications`` of its membership record,
    and drops nothing until that list has reached all members. From then on, subscribers connect before their
    subscription begins, and need no history.
    """

    def __init__(self, runtime: NodeRuntime, announce: Callable[[tuple[str, ...]], None]) -> None:
        """Create an empty history. ``announce`` sets ``publications`` in this node's record."""
        self.publications = ListedGroups(runtime, announce)
        # A change of a record reaches all members within this time. It is 0 in a small mesh, where nodes connect to
        # every publisher.
        self.spread_s = 0.0
        # This is true while publishing must wait, because the history may neither grow nor drop frames.
        self.is_full = False
        self._timers = runtime.timers
        self._segment_s = SEGMENT_S * runtime.timeout_scale
        self._newer = _Segment()
        self._older = _Segment()
        self._dropped = _DroppedFrames()
        self._newer_bytes = 0
        self._newer_since = -inf
        # While a rotation waits for ``publications`` to reach all members, this is the end of that wait.
        self._keep_until: float | None = None
        # No segment is dropped for its age before this time, because a late subscriber may still need it.
        self._awaited_until = -inf

    def add(self, frame: HeldFrame) -> None:
        if not self._newer_bytes and not self._older.frames:
            self._newer_since = frame.at
        self._newer.frames.append(frame)
        self._newer_bytes += len(frame.data) + FRAME_OVERHEAD_BYTES
        if self._newer_bytes > SEGMENT_BYTES and not self.is_full:
            self._rotate_or_grow(frame.at)

    def _rotate_or_grow(self, now: float) -> None:
        """Handle a full newer segment: rotate now, or let it grow while unknown subscribers may need the older one."""
        if self._keep_until is None and now < self._newer_since + self.spread_s:
            # The segment has filled faster than a subscription spreads.
            listed_at = self._list_all_groups()
            self._keep_until = listed_at + self.spread_s
        if self._keep_until is None or now >= self._keep_until:
            self._rotate(now)
        else:
            self.is_full = self._newer_bytes > MAX_SEGMENT_BYTES

    def stop_growing(self, now: float) -> None:
        """Let the next tick drop the older segment, although it is needed, because a publisher does not wait."""
        self._keep_until = now

    def _list_all_groups(self) -> float:
        """List the groups of all frames in ``publications``. Returns when the last was listed, possibly long ago."""
        groups = dict.fromkeys(map(_group_of, self._older.frames + self._newer.frames))
        return max(map(self.publications.add, groups))

    def tick(self, now: float, is_awaited: Callable[[], bool]) -> float:
        """Drop the older segment if that is due, which also ends ``is_full``. Returns when to call this again.

        ``is_awaited`` tells whether a node is about to catch up. That may take minutes under overload, so frames are
        then dropped only to make room, and not for their age.
        """
        if now >= self._rotate_at and self._keep_until is None:
            # Overload slows the gossip that brings subscriptions by the same factor.
            is_young = now < self._newer_since + self._segment_s * self._timers.slowdown
            if is_young or is_awaited():
                self._awaited_until = now + self._segment_s
        if now >= self._rotate_at:
            self.is_full = False
            self._rotate(now)
        if not self._dropped.unmarked:
            return self._rotate_at
        self._dropped.mark(MARKS_PER_TICK)
        return now + TICK_S

    @property
    def _rotate_at(self) -> float:
        if self._keep_until is not None:
            return self._keep_until
        if not (self._newer.frames or self._older.frames):
            return inf
        return max(self._newer_since + self._segment_s, self._awaited_until)

    def drop_frames(self) -> None:
        """Drop all frames. A late subscriber counts them as lost."""
        self._dropped.unmarked += self._older.frames + self._newer.frames
        self._dropped.mark()
        self._older = _Segment()
        self._newer = _Segment()

    def forget(self, groups: Collection[str]) -> None:
        """Drop the marks of groups that have been idle for so long that the history has none of their frames."""
        if groups:
            self._dropped.forget(groups)

    def _rotate(self, now: float) -> None:
        self._dropped.mark()
        self._dropped.unmarked = self._older.frames
        if len(self._dropped.unmarked) <= MARKS_PER_TICK:
            self._dropped.mark()
        self._older = self._newer
        self._newer = _Segment()
        self._newer_bytes = 0
        self._newer_since = now
        self._keep_until = None

    @property
    def last_frame_at(self) -> float:
        frames = self._newer.frames or self._older.frames
        return frames[-1].at if frames else -inf

    def groups(self, pattern: str) -> list[str]:
        """Return the matching groups that have frames or marks."""
        tables = (self._dropped.groups(), self._older.by_group(), self._newer.by_group())
        return list(dict.fromkeys(group for groups in tables for group in matching(pattern, groups)))

    def frames_since(self, group: str, at: float) -> list[HeldFrame]:
        frames = self._older.by_group().get(group, []) + self._newer.by_group().get(group, [])
        return frames[bisect_left(frames, at, key=_time_of) :]

    def since(self, group: str, at: float) -> tuple[int | None, list[HeldFrame]]:
        """Return ``(first, frames)`` for the messages that were published to a group since the time ``at``.

        ``first`` is the number of the first such message, even if it was dropped, or None if there was no message.
        ``frames`` are those that the history still has. If more than ``MAX_MARKS`` frames were dropped since ``at``,
        ``first`` is too high, but is still the number of a dropped message.
        """
        first_dropped = self._dropped.first_number_since(group, at)
        frames = self.frames_since(group, at)
        if first_dropped is not None:
            return first_dropped, frames
        first_kept = frames[0].first if frames else None
        return first_kept, frames
