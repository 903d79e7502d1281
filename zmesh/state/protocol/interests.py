"""Interests: which changes of a shard an observer gets from its home (docs/spec/10-anti-entropy.md).

An *observer* is a node that keeps a copy of a shard because it uses the shard, without being one of its replicas. Its
*home* is the replica that sends it changes.

A node that only adds to a counter needs none of the other writers' additions, and a node that reads one key needs no
other key. An observer states such *needs* in two forms. Suppose that it reads the key "a", that node W has written
"a" and "b", and that node X has written "c":

- For pushes, it sends *interests*, the 32-bit hashes of its needs. The home files them in ``ShardObservers``, and
  pushes the changes of "a", but not of "b" or "c". A collision only sends a needless change.
- For comparisons, it sends a ``ShardScope``. Copies record what they have seen by writer, and not by key, so a scope
  selects whole writers. The home describes all that W wrote, including "b", and nothing of X.

A writer is identified by its *replica id*, which is part of the id (the *dot*) of each item that it writes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from hashlib import blake2b
from typing import Annotated, Final

from msgspec import Meta, Struct

from zmesh.state.protocol.crdt import Count, ItemKind, Key, KeyDelta, Shard

# A need names the data that must be kept up to date: ``(key, None)`` for a whole key, or ``(key, name)`` for only the
# element, field or register that a write is going to replace.
type Need = tuple[Key, bytes | None]
# None stands for all changes of the shard.
type Interests = frozenset[int] | None

# An observer of all changes is indexed under this interest. -1 cannot collide with a hash, which is never negative.
_ANY_CHANGE: Final = -1
MAX_NAME_BYTES: Final = 512  # A scope names the whole key instead of a longer element or field.


def short_hash(data: bytes) -> int:
    return int.from_bytes(blake2b(data, digest_size=4).digest(), "big")


def interest_in(key: str, name: bytes | None = None) -> int:
    """The interest in all changes of a key. With ``name``, only in writes to that element, field or register."""
    return short_hash(key.encode() if name is None else key.encode() + b"\0" + name)


def interest_in_removals(replica_id: str) -> int:
    """Return the interest in removals of this writer's own items.

    A node that adds to a counter must learn that its total was deleted, or its next addition would restore that total.
    """
    # The empty key sets this interest apart from those in users' keys.
    return interest_in("", replica_id.encode())


class ShardScope(Struct, array_like=True, frozen=True, gc=False):
    """The part of a shard that an observer keeps. It selects writers, and includes everything that they wrote.

    They are the ``replica_ids``, of which the first is the observer's own, and the writers of the items that it
    ``needs``. A replica with many writers describes and lists only that part, its *projection*. A projection is a valid
    copy of the shard, so the observer merges it like any other, at a cost that does not depend on the other writers.
    """

    tag: Count  # A projection repeats the tag, so that the observer recognises the answer to an earlier scope.
    replica_ids: Annotated[tuple[str, ...], Meta(min_length=1)]
    needs: Annotated[tuple[Need, ...], Meta(max_length=256)]

    @property
    def interests(self) -> frozenset[int]:
        observer_id = self.replica_ids[0]
        return frozenset((interest_in_removals(observer_id), *(interest_in(*need) for need in self.needs)))

    def writers_in(self, shard: Shard) -> dict[str, None]:
        """Return the replica ids that this scope selects: the listed ones, and the writers of the needed items."""
        writers = dict.fromkeys(self.replica_ids)
        for key, name in self.needs:
            if name is None:
                writers |= {dot.replica_id: None for dot in shard.items(key)}
                continue
            # A need does not say which kind of CRDT the name belongs to.
            for kind in ItemKind:
                writers |= {dot.replica_id: None for dot in shard.part(key, kind, name)}
        return writers


def needs_in_scope(needs: Iterable[Need]) -> tuple[Need, ...]:
    """Sort the needs and remove duplicates. A need with a very long name is widened to its whole key."""
    unique: dict[Need, None] = {}
    for key, name in needs:
        is_too_long = name is not None and len(name) > MAX_NAME_BYTES
        need = (key, None) if is_too_long else (key, name)
        unique[need] = None
    # None and bytes cannot be compared, and any fixed order will do.
    return tuple(sorted(unique, key=repr))


def _interests_met_by(change: KeyDelta) -> Iterator[int]:
    yield _ANY_CHANGE
    yield interest_in(change.key)
    yield from (interest_in(change.key, item.name) for item in change.added)
    yield from (interest_in_removals(dot.replica_id) for dot in change.removed)


class ShardObservers:
    """The observers of a replica's copy, indexed by interest, so that a write costs nothing for the uninterested."""

    def __init__(self) -> None:
        self._interests_by_node: dict[str, Interests] = {}
        self._nodes_by_interest: dict[int, dict[str, None]] = {}
        # These are the committed changes that each observer has yet to be sent.
        self.unsent: dict[str, list[KeyDelta]] = {}

    def __contains__(self, node: object) -> bool:
        return node in self._interests_by_node

    def __iter__(self) -> Iterator[str]:
        return iter(self._interests_by_node)

    def __len__(self) -> int:
        return len(self._interests_by_node)

    def add(self, node: str, interests: Interests) -> None:
        """Add an observer, or replace its interests."""
        if node in self._interests_by_node and self._interests_by_node[node] == interests:
            return
        self._unindex(node)
        self._interests_by_node[node] = interests
        index_keys = (_ANY_CHANGE,) if interests is None else sorted(interests)
        for interest in index_keys:
            self._nodes_by_interest.setdefault(interest, {})[node] = None

    def gets_everything(self, node: str) -> bool:
        return node in self._interests_by_node and self._interests_by_node[node] is None

    def discard(self, node: str) -> None:
        self._unindex(node)
        self.unsent.pop(node, None)

    def _unindex(self, node: str) -> None:
        interests = self._interests_by_node.pop(node, ())
        index_keys = (_ANY_CHANGE,) if interests is None else sorted(interests)
        for interest in index_keys:
            del self._nodes_by_interest[interest][node]
            if not self._nodes_by_interest[interest]:
                del self._nodes_by_interest[interest]

    def queue(self, source: str, change: KeyDelta) -> None:
        """Add a change to ``unsent`` for each interested observer, except the one that it came from."""
        met = dict.fromkeys(_interests_met_by(change))
        interested = dict.fromkeys(node for interest in met for node in self._nodes_by_interest.get(interest, ()))
        for node in interested:
            if node != source:
                self.unsent.setdefault(node, []).append(change)
