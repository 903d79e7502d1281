"""Detects a member whose disk was rolled back, from what the other members remember of that disk.

Raft relies on each member to keep its term, its vote and its log. An older copy of its disk looks like a member that is
only behind. But other members have heard of starts and of entries that the copy lacks (docs/spec/09-raft.md, 7).

A *start* is one run of a member's process. For example, a member reaches entry 900 during its start 5, and tells the
others. If it returns with a disk on which start 5 ended at entry 700, or never happened, that disk is an older copy.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final, NamedTuple

from msgspec import Meta

from zmesh.state.protocol.raft.messages import MAX_MEMBERS, NodeName, Number

# A history has at most this many starts. A start is added only once the member has met another member.
MAX_STARTS: Final = 8


class DiskPosition(NamedTuple):
    """How far a member's disk has come since one of its starts."""

    start: Number  # Each start of a member has a higher number than its earlier ones.
    term: Number
    entries: Number  # The log reaches this index.


# A history has one position for each of a member's last starts, the oldest first.
History = Annotated[tuple[DiskPosition, ...], Meta(min_length=1, max_length=MAX_STARTS)]
HistoryTable = Annotated[dict[NodeName, History], Meta(max_length=MAX_MEMBERS)]


def covers(history: History, position: DiskPosition) -> bool:
    """Whether a disk with this history has everything that it had at ``position``, as far as the history goes back."""
    if position.start < history[0].start:
        return True
    return any(
        known.start == position.start and known.term >= position.term and known.entries >= position.entries
        for known in history
    )


class RollbackDetector:
    """The history of this member's disk, and those that it has heard of other members.

    A history lists how far a disk had come in each of its last starts. Members attach their tables of histories to Raft
    messages. If a table shows this disk further than it is, the disk was rolled back, and the member must not vote.
    """

    def __init__(self, name: str, stored: Mapping[str, History], term: int, last_index: int) -> None:
        """``term`` and ``last_index`` are those on the disk at this start."""
        # The version grows with each change of the table.
        self.version = 0
        # This is set when the table gains a start, and the caller resets it when it saves the table.
        self.has_new_start = False
        self._name = name
        self._others = {other: history for other, history in stored.items() if other != name}
        self._term_at_start = term
        self._index_at_start = last_index
        # This becomes true if the log on the disk is behind this member's own saved history.
        self.is_log_older = False
        self._own: History = ()
        if history := stored.get(name):
            *earlier, last = history
            self.is_log_older = last.term > term or last.entries > last_index
            # The previous run may have advanced after it last saved its history, and may have told the others. So take
            # its final position from the log itself.
            self._own = (*earlier, DiskPosition(last.start, term, last_index))
        self.has_begun = False  # ``begin`` sets this when it adds the present start.

    def begin(self, start: int) -> None:
        """Add the present start, which is greater than all before. It must be on the disk before others hear of it."""
        self._own = (*self._own, DiskPosition(start, 0, 0))[-MAX_STARTS:]
        self.has_begun = self.has_new_start = True
        self.version += 1

    def reached(self, term: int, index: int) -> None:
        """Record that the disk has this term, and the committed entries up to ``index``."""
        if not self.has_begun:
            return
        *earlier, last = self._own
        if term > last.term or index > last.entries:
            self._own = (*earlier, DiskPosition(last.start, max(term, last.term), max(index, last.entries)))
            self.version += 1

    def table(self, *, with_own: bool) -> dict[str, History]:
        """Return all known histories. ``with_own`` is false for a message until the present start is on the disk."""
        table = dict(self._others)
        if with_own and self._own:
            table[self._name] = self._own
        return table

    def has_forgotten(self, table: Mapping[str, History]) -> bool:
        """Whether another member's table shows that this disk has lost something."""
        if self._name not in table:
            return False
        position = table[self._name][-1]
        if self._own:
            return not covers(self._own, position)
        # No history was saved, so only the log itself shows how far this disk has come.
        return position.term > self._term_at_start or position.entries > self._index_at_start

    def merge(self, sender: str, table: Mapping[str, History]) -> None:
        """Merge the histories of other members from ``sender``'s table.

        A reported history replaces the known one if it extends it. If neither covers the other, that member's disk was
        rolled back, and the history from before the rollback must be kept as evidence. So the reported history is then
        taken only if it comes from a third member, and ends with an earlier start.

        For example, B reaches entry 900 in its start 5, is rolled back to entry 700, and begins start 6. A member that
        knows of the 900 ignores B's new history. A member that knows only the new one replaces it when C reports the
        900. Either way, the evidence spreads until B sees it.
        """
        for name, reported in table.items():
            if name == self._name:
                continue
            known = self._others.get(name)
            if known is not None:
                if covers(known, reported[-1]):
                    continue
                extends_known = covers(reported, known[-1])
                is_from_before_rollback = name != sender and reported[-1].start < known[-1].start
                if not (extends_known or is_from_before_rollback):
                    continue
            self._others[name] = reported
            if known is None or known[-1].start != reported[-1].start:
                self.has_new_start = True
            self.version += 1

        # Keep room for this member's own history, by forgetting the members that started longest ago.
        while len(self._others) >= MAX_MEMBERS:
            oldest = min(self._others, key=lambda name: self._others[name][-1].start)
            del self._others[oldest]
