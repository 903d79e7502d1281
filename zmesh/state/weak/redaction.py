"""Keeps shared values that this node may not read off its disk (docs/design/14-trust.md).

Nodes replicate whole shards, so a copy can contain values that the policy does not let this node read. Those values
stay in memory only. Their dots (the ids of their writes) are also left out of the stored *context*, the set of writes
that the copy has seen, because a dot without its item would mean that the item was removed. After a restart the copy
simply lacks the values, like any copy that is behind.

An unreadable value that is already on the disk, or that this node writes, may exist nowhere else. So it stays on the
disk until a *full replica*, a node that may store every key, reports that it has the value. Then the value is deleted,
and the file is *scrubbed*: the bytes of the deleted rows are overwritten.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Mapping
from itertools import chain
from typing import Final

from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.security.policy.enforcer import AccessControl
from zmesh.security.policy.rules import Actor
from zmesh.state.protocol.anti_entropy.copies import ShardCopy
from zmesh.state.protocol.anti_entropy_messages import Digest
from zmesh.state.protocol.causal_context import CausalContext, Dot
from zmesh.state.protocol.crdt import Commit, ItemKind, ItemRow, Shard
from zmesh.state.weak.access_check import HAND_OVER_S, WeakAccessCheck
from zmesh.state.weak.disk import ShardsDisk

# The incident about unreadable values that stay on the disk names this source.
WEAK_STORE: Final = "shards"

# A row is identified by its key, kind and name.
_RowId = tuple[str, int, bytes]
_DotsByRow = dict[_RowId, tuple[Dot, ...]]


class Scrub(enum.Enum):
    """What it takes to erase the remains of unreadable values from the file."""

    NONE = enum.auto()
    # From the first scrub on, SQLite overwrites each row that it deletes.
    OVERWRITE = enum.auto()
    # Rows that it deleted earlier are erased only if the scrub also rewrites the whole file (``VACUUM``).
    REWRITE = enum.auto()


class _ShardOnDisk:
    """How a shard on the disk differs from the copy in memory.

    Each unreadable item that has been filtered is either ``omitted`` or ``kept_on_disk``. For example, a new policy
    forbids a key whose item A is on the disk, so A is kept. Another node's item B arrives, and is omitted at once. When
    a full replica reports A, the next commit deletes A from the disk, and A is omitted too.
    """

    def __init__(self) -> None:
        # These unreadable items are only in memory.
        self.omitted: _DotsByRow = {}
        # These unreadable items stay on the disk, because they may exist nowhere else.
        self.kept_on_disk: _DotsByRow = {}
        # Other nodes have reported that they have stored these writes.
        self.stored_elsewhere = CausalContext()


class UnreadableValues:
    """Filters the commits of the weak store, by shard number. Used on the event loop's thread.

    A ``Commit`` has the changed rows of one shard, and each row has *items*: written values with their dots. To change
    what the disk has of a key, this class calls ``Shard.store_again``. That puts the key into the next commit, which
    passes through ``to_store``.
    """

    def __init__(self, may_read: Callable[[str], bool]) -> None:
        self.is_restricted = False  # There are keys that this node may not read.
        self.due_scrub = Scrub.NONE
        self._may_read = may_read
        self._shards: dict[int, _ShardOnDisk] = {}

    def rights_changed(self, copies: Mapping[int, ShardCopy], *, is_restricted: bool) -> None:
        """Make the next commit rewrite every key that has become readable or unreadable."""
        self.is_restricted = is_restricted
        # Rows that were deleted long ago may have left remains that this node may no longer read.
        self.due_scrub = Scrub.REWRITE if is_restricted else Scrub.NONE
        for number, copy in copies.items():
            state = self._shards.get(number)
            if state is None and not is_restricted:
                continue
            filtered: set[str] = set()
            if state is not None:
                filtered = {key for key, _kind, _name in chain(state.omitted, state.kept_on_disk)}
            for key in copy.shard.all_keys():
                was_readable = key not in filtered
                if self._may_read(key) != was_readable:
                    copy.shard.store_again(key)

    def to_store(self, number: int, shard: Shard, commit: Commit) -> Commit:
        """The part of a commit that may be written."""
        if not self.is_restricted and number not in self._shards:
            return commit
        state = self._shards.setdefault(number, _ShardOnDisk())
        rows = tuple(self._row_to_store(state, shard, row) for row in commit.rows)
        if not (self.is_restricted or state.omitted or state.kept_on_disk):
            del self._shards[number]
        omitted_dots = chain(*state.omitted.values())
        return commit._replace(rows=rows, context=commit.context.without(omitted_dots))

    def _row_to_store(self, state: _ShardOnDisk, shard: Shard, row: ItemRow) -> ItemRow:
        """Return ``row`` without the items that must stay off the disk, and record the decision in ``state``."""
        row_id = row.key, row.kind, row.name
        omitted_before = set(state.omitted.pop(row_id, ()))
        # When a shard is split, a counter's one unnamed row becomes a row per writer. The new rows are committed before
        # the old one is deleted, and inherit its omitted items.
        if row.kind == ItemKind.COUNTER:
            omitted_before.update(state.omitted.get((row.key, row.kind, b""), ()))
        kept_before = state.kept_on_disk.pop(row_id, ())
        if self._may_read(row.key):
            return row

        # The key is unreadable. Keep only items that are on the disk already or were written by this node, and only
        # until a full replica has them.
        dots = [item.dot for item in row.items]
        on_disk = {dot for dot in dots if dot not in omitted_before and shard.committed_context.covers(dot)}
        written_here = {dot for dot in dots if dot not in omitted_before and dot.replica_id == shard.replica_id}
        to_keep = {dot for dot in on_disk | written_here if not state.stored_elsewhere.covers(dot)}

        # Items that leave the disk must be scrubbed. For other writers' items, the file is rewritten too.
        deleted = {*on_disk, *kept_before} - to_keep
        if deleted and self.due_scrub is not Scrub.REWRITE:
            has_other_writers = any(dot.replica_id != shard.replica_id for dot in deleted)
            self.due_scrub = Scrub.REWRITE if has_other_writers else Scrub.OVERWRITE

        if to_keep:
            state.kept_on_disk[row_id] = tuple(dot for dot in dots if dot in to_keep)
        if len(to_keep) < len(dots):
            state.omitted[row_id] = tuple(dot for dot in dots if dot not in to_keep)
        return row._replace(items=tuple(item for item in row.items if item.dot in to_keep))

    def stored_elsewhere(self, digest: Digest, copies: Mapping[int, ShardCopy]) -> None:
        """Record the writes in a full replica's digest, and have the next commit delete the unreadable ones here."""
        for reported in digest.shards:
            if (copy := copies.get(reported.shard)) is not None:
                state = self._shards.setdefault(reported.shard, _ShardOnDisk())
                state.stored_elsewhere.join(reported.context)
                for (key, _, _), dots in state.kept_on_disk.items():
                    if any(map(state.stored_elsewhere.covers, dots)):
                        copy.shard.store_again(key)

    def dropped(self, numbers: Iterable[int]) -> None:
        """Record that shards are deleted from the disk."""
        for number in numbers:
            state = self._shards.pop(number, None)
            # A shard without a state has never been filtered, so it may have had unreadable values too.
            if self.is_restricted and (state is None or state.kept_on_disk):
                self.due_scrub = Scrub.REWRITE

    def failed(self) -> None:
        """Record that a commit or a scrub has failed: what it should have removed is still there."""
        self.due_scrub = Scrub.REWRITE if self.is_restricted else Scrub.NONE

    def keys_on_disk(self) -> set[str]:
        """The keys that this node may not read, and that are still on its disk."""
        return {key for state in self._shards.values() for key, _kind, _name in state.kept_on_disk}


class DiskRedactor:
    """Applies this node's read rights to its disk. Used on the event loop's thread.

    It filters each commit through ``UnreadableValues``. SQLite leaves the bytes of deleted rows in the file, so it also
    scrubs the file after deletions. If unreadable values must stay because no other node has them, it reports that.
    """

    def __init__(
        self,
        own: str,
        access: AccessControl,
        access_check: WeakAccessCheck,
        clock: Callable[[], float],
        incidents: IncidentLog,
        file_name: str,
    ) -> None:
        """``own`` is this node's name. ``file_name`` is the source of the incident if a scrub fails."""
        self._own = own
        self._access = access  # Its ``enforced`` is the policy in force, or None.
        self._access_check = access_check  # It applies that policy to keys.
        self._clock = clock
        self._incidents = incidents
        self._file_name = file_name
        self._unreadable = UnreadableValues(access_check.may_read)
        # This node had this identity when its rights were last applied to the disk.
        self._applied_identity: Actor | None = None
        self._rights_applied_at = 0.0

    @property
    def is_outdated(self) -> bool:
        """Whether this node's rights have changed without a new policy, because its agents have other capabilities."""
        return self._access.enforced is not None and self._applied_identity != self._access.actor_of(self._own)

    @property
    def needs_checks(self) -> bool:
        """Whether ``scrub`` and ``report_leftovers`` must be called periodically."""
        return self._access.enforced is not None or self._unreadable.due_scrub is not Scrub.NONE

    @property
    def is_restricted(self) -> bool:
        """Whether some keys must be kept off the disk."""
        return self._unreadable.is_restricted

    def apply_rights(self, disk: ShardsDisk, copies: Mapping[int, ShardCopy]) -> None:
        """Make the next commit add the rows that this node may read now, and delete those that it may not."""
        self._applied_identity = self._access.actor_of(self._own)
        self._rights_applied_at = self._clock()
        if disk.is_ephemeral:
            return
        # A policy that is only observed forbids nothing, but counts it if it would forbid this node to be a replica.
        if any(copy.is_replica for copy in copies.values()):
            self._access.count_replica_refusal()
        self._unreadable.rights_changed(copies, is_restricted=self._access_check.has_unreadable_keys)

    def stored_elsewhere(self, digest: Digest, copies: Mapping[int, ShardCopy]) -> None:
        """Record the writes that a full replica has stored, so that unreadable values can be deleted here."""
        self._unreadable.stored_elsewhere(digest, copies)

    def filter_commits(
        self, commits: Mapping[int, Commit], dropped: Iterable[int], copies: Mapping[int, ShardCopy]
    ) -> dict[int, Commit]:
        """The part of a transaction that may be written. The transaction also deletes the shards ``dropped``."""
        unreadable = self._unreadable
        unreadable.dropped(dropped)
        return {number: unreadable.to_store(number, copies[number].shard, commit) for number, commit in commits.items()}

    def commit_failed(self) -> None:
        """Record that the rows which the last commit should have deleted are still on the disk."""
        self._unreadable.failed()

    def scrub(self, disk: ShardsDisk) -> None:
        """Overwrite the remains of unreadable values in the background, if any were deleted since the last call."""
        due = self._unreadable.due_scrub
        if due is not Scrub.NONE:
            self._unreadable.due_scrub = Scrub.NONE
            disk.scrub(self._scrubbed, rewrites=due is Scrub.REWRITE)

    def _scrubbed(self, error: Exception | None) -> None:
        if error is None:
            self._incidents.end(IncidentKind.FORBIDDEN_STATE_KEPT, source=self._file_name)
            return
        self._unreadable.failed()
        reason = f"the file still contains remnants of shared values that this node is not allowed to read: {error}"
        self._incidents.begin(IncidentKind.FORBIDDEN_STATE_KEPT, source=self._file_name, reason=reason)

    def report_leftovers(self, now: float) -> None:
        """Report unreadable values that are still on the disk after the time for handing them over.

        After a policy change, the former replicas have ``HAND_OVER_S`` to pass their copies to the new ones. Keys that
        this node may write are not reported.
        """
        keys = []
        if now >= self._rights_applied_at + HAND_OVER_S:
            keys = [key for key in self._unreadable.keys_on_disk() if not self._access_check.may_write(key)]
        if keys:
            reason = (
                f"this node still stores shared keys that it is not allowed to read ({len(keys)}), because no other "
                "node has a copy: start a node that the policy allows to read and write all keys. If one is running, "
                "temporarily apply a policy that lets this node read and write everything, then reapply the current "
                "one"
            )
            self._incidents.begin(IncidentKind.FORBIDDEN_STATE_KEPT, source=WEAK_STORE, reason=reason)
        else:
            self._incidents.end(IncidentKind.FORBIDDEN_STATE_KEPT, source=WEAK_STORE)
