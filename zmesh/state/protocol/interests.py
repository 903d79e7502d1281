"""Interests: which changes of a shard an observer gets from its home (docs/spec/10-anti-entropy.md).

A node that only adds to a counter needs none of the other writers' additions, and a node that reads one key needs no
other key. An observer therefore names what it needs, as 32-bit hashes. A collision only sends it a needless change.
"""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import blake2b
from typing import Final, TypeAlias

from zmesh.state.protocol.crdt import KeyDelta

# None stands for all changes of the shard.
Interests: TypeAlias = frozenset[int] | None

_EVERYTHING: Final = (-1,)  # no hash is negative


def short_hash(data: bytes) -> int:
    return int.from_bytes(blake2b(data, digest_size=4).digest(), "big")


def interest_in(key: str, name: bytes | None = None) -> int:
    """The interest in all changes of a key. With ``name``, only in writes to that element, field or register."""
    return short_hash(key.encode() if name is None else key.encode() + b"\0" + name)


def interest_in_removals(replica_id: str) -> int:
    """The interest in the removal of a writer's items. A counter's writer would otherwise restore a deleted total."""
    return interest_in("", replica_id.encode())


def _interests_met_by(change: KeyDelta) -> Iterator[int]:
    yield from _EVERYTHING
    yield interest_in(change.key)
    yield from (interest_in(change.key, item.name) for item in change.added)
    yield from (interest_in_removals(dot.replica_id) for dot in change.removed)


class ShardObservers:
    """The observers of a replica's copy, indexed by interest, so that a write costs nothing for the uninterested."""

    def __init__(self) -> None:
        self._interests: dict[str, Interests] = {}
        self._nodes: dict[int, dict[str, None]] = {}
        # These are the committed changes that each observer has yet to be sent.
        self.unsent: dict[str, list[KeyDelta]] = {}

    def __contains__(self, node: object) -> bool:
        return node in self._interests

    def __iter__(self) -> Iterator[str]:
        return iter(self._interests)

    def __len__(self) -> int:
        return len(self._interests)

    def add(self, node: str, interests: Interests) -> None:
        """Add an observer, or replace its interests."""
        if node not in self._interests or self._interests[node] != interests:
            self._unindex(node)
            self._interests[node] = interests
            for interest in _EVERYTHING if interests is None else interests:
                self._nodes.setdefault(interest, {})[node] = None

    def discard(self, node: str) -> None:
        self._unindex(node)
        self.unsent.pop(node, None)

    def _unindex(self, node: str) -> None:
        interests = self._interests.pop(node, ())
        for interest in _EVERYTHING if interests is None else interests:
            del self._nodes[interest][node]
            if not self._nodes[interest]:
                del self._nodes[interest]

    def queue(self, source: str, change: KeyDelta) -> None:
        """Add a change to ``unsent`` for each interested observer, except the one that it came from."""
        met = dict.fromkeys(_interests_met_by(change))
        for node in dict.fromkeys(node for interest in met for node in self._nodes.get(interest, ())):
            if node != source:
                self.unsent.setdefault(node, []).append(change)
