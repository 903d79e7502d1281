"""Keeps shared values that this node may not read off its disk (docs/design/14-trust.md).

A copy is a whole shard, so it has such values. They stay in memory only. The disk gets neither their items nor their
dots: a stored context that covered a missing item would say that the item was removed. After a restart the copy simply
lacks them, like any copy that is behind.

A value that is on the disk already, or that this node writes, stays there until a node that may store everything has
reported it. Then it is deleted, and the file is scrubbed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from itertools import chain

from zmesh.state.protocol.anti_entropy import Digest, ShardCopy
from zmesh.state.protocol.crdt import CausalContext, Commit, Dot, ItemRow, Shard

_Place = tuple[str, int, bytes]  # of a row: its key, kind and name
_Dots = dict[_Place, tuple[Dot, ...]]


class _ShardOnDisk:
    """How a shard on the disk differs from the copy in memory."""

    def __init__(self) -> None:
        self.omitted: _Dots = {}
        self.staying: _Dots = {}  # unreadable, and on the disk, since they may be nowhere else
        self.elsewhere = CausalContext()  # the writes that other nodes have stored


class UnreadableValues:
    """Filters the commits of the weak store. Used on the event loop's thread."""

    def __init__(self, may_read: Callable[[str], bool]) -> None:
        self.is_restricted = False  # whether there are keys that this node may not read
        self.has_deleted = False  # since the last scrub
        self.must_rewrite = False  # the file may have remains that were deleted without being overwritten
        self._may_read = may_read
        self._shards: dict[int, _ShardOnDisk] = {}

    def rights_changed(self, copies: Mapping[int, ShardCopy], *, is_restricted: bool) -> None:
        """Have the next commit write all rows again that belong on the disk now, or no longer."""
        self.has_deleted = self.must_rewrite = self.is_restricted = is_restricted
        for number, copy in copies.items():
            if (state := self._shards.get(number)) is None and not is_restricted:
                continue
            filtered = {place[0] for place in chain(state.omitted, state.staying)} if state is not None else set()
            for key in copy.shard.all_keys():
                if self._may_read(key) == (key in filtered):
                    copy.shard.store_again(key)

    def to_store(self, number: int, shard: Shard, commit: Commit) -> Commit:
        """The part of a commit that may be written."""
        if not self.is_restricted and number not in self._shards:
            return commit
        state = self._shards.setdefault(number, _ShardOnDisk())
        rows = tuple(self._row_to_store(state, shard, row) for row in commit.rows)
        if not (self.is_restricted or state.omitted or state.staying):
            del self._shards[number]
        return commit._replace(rows=rows, context=commit.context.without(chain(*state.omitted.values())))

    def _row_to_store(self, state: _ShardOnDisk, shard: Shard, row: ItemRow) -> ItemRow:
        place = row.key, row.kind, row.name
        omitted = set(state.omitted.pop(place, ()))
        stayed = state.staying.pop(place, ())
        if self._may_read(row.key):
            return row
        dots = [item.dot for item in row.items]
        stored = {dot for dot in dots if dot not in omitted and shard.committed_context.covers(dot)}
        own = {dot for dot in dots if dot not in omitted and dot.replica_id == shard.replica_id}
        staying = {dot for dot in stored | own if not state.elsewhere.covers(dot)}
        if deleted := {*stored, *stayed} - staying:
            self.has_deleted = True
            self.must_rewrite = self.must_rewrite or any(dot.replica_id != shard.replica_id for dot in deleted)
        if staying:
            state.staying[place] = tuple(dot for dot in dots if dot in staying)
        if len(staying) < len(dots):
            state.omitted[place] = tuple(dot for dot in dots if dot not in staying)
        return row._replace(items=tuple(item for item in row.items if item.dot in staying))

    def stored_elsewhere(self, digest: Digest, copies: Mapping[int, ShardCopy]) -> None:
        """Note what a node has that may store everything, and have the next commit delete that here."""
        for told in digest.shards:
            if (copy := copies.get(told.shard)) is not None:
                state = self._shards.setdefault(told.shard, _ShardOnDisk())
                state.elsewhere.join(told.context)
                for (key, _, _), dots in state.staying.items():
                    if any(map(state.elsewhere.covers, dots)):
                        copy.shard.store_again(key)

    def dropped(self, numbers: Iterable[int]) -> None:
        """Note that shards are deleted from the disk."""
        for number in numbers:
            state = self._shards.pop(number, None)
            if self.is_restricted and (state is None or state.staying):
                self.has_deleted = self.must_rewrite = True

    def failed(self) -> None:
        """Note that a commit or a scrub has failed: what it should have removed is still there."""
        self.has_deleted = self.must_rewrite = self.is_restricted

    def staying(self) -> set[str]:
        """The keys that this node may not read, and that are still on its disk."""
        return {place[0] for state in self._shards.values() for place in state.staying}
