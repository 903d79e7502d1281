"""Keeps a default that a node writes while it is cut off from replacing the real value."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final

from zmesh.security.policy.enforcer import machine_of
from zmesh.state.protocol.crdt import CrdtItem
from zmesh.state.protocol.interests import Need
from zmesh.state.weak.disk import writer_of
from zmesh.state.weak.storage_nodes import StorageNodes
from zmesh.state.weak.usage import ShardUse

# Provisional writes have timestamps below this. Those of other writes are higher from 00:03 on 1 January 1970.
PROVISIONAL_BELOW: Final = 2**33
# A node remembers this many absent values or prefixes per shard. With more, all absent values count as read.
MAX_ABSENT_READS: Final = 1024


def is_provisional(item: CrdtItem) -> bool:
    """Whether a write loses against every concurrent write that is not provisional."""
    return item.stamp < PROVISIONAL_BELOW


class ProvisionalWrites:
    """Decides which writes are provisional, and gives them their timestamps.

    A node that starts offline cannot fetch a shard, and reads its keys as absent. A program then typically writes a
    default, whose timestamp would be later than that of the real value. So until the shard is fetched, two kinds of
    write are *provisional*:

    - the first write of a value that was read as absent
    - a write that replaces this machine's provisional write, because programs save their settings again

    The timestamp is the only mark of such a write, so it outlasts a restart, and every copy picks the same winner.
    A value is a whole key, or one field of a map, and is named like a ``Need``.
    """

    def __init__(
        self, own: str, nodes: StorageNodes, is_only_machine: Callable[[], bool], wall_ms: Callable[[], int]
    ) -> None:
        """``is_only_machine`` says whether no other machine has ever joined the mesh. It reads files."""
        self._machine = machine_of(own)
        self._nodes = nodes
        self._ask_is_only_machine = is_only_machine
        self._wall_ms = wall_ms
        # The last answer, and the ``version`` of the nodes at that time.
        self._is_only_machine = True
        self._asked_at_version: int | None = None

    def record_absent(self, use: ShardUse, value: Need) -> None:
        """Record that a read has not found a value. The part None stands for all missing fields of a map."""
        if not self._is_fetched(use) and len(use.absent_reads) < MAX_ABSENT_READS:
            use.absent_reads.add(value)

    def record_listing(self, use: ShardUse, prefix: str) -> None:
        """Record that the keys with a prefix were listed, which has shown all others with that prefix as absent."""
        if not self._is_fetched(use) and len(use.listed_prefixes) < MAX_ABSENT_READS:
            use.listed_prefixes.add(prefix)

    def stamp(self, use: ShardUse, value: Need, present: Collection[CrdtItem]) -> int | None:
        """The timestamp for a write of a value that has the items ``present``, or None if it is not provisional."""
        if self._is_fetched(use):
            return None
        if present:
            if all(map(self._is_own_provisional, present)):
                return max(item.stamp for item in present)
            return None

        if _was_read_as_absent(use, value):
            # The earlier of two defaults wins, because the later one would not have been written without the outage.
            return max(PROVISIONAL_BELOW - 1 - self._wall_ms() // 1000, 1)
        return None

    def _is_own_provisional(self, item: CrdtItem) -> bool:
        return is_provisional(item) and machine_of(writer_of(item.dot.replica_id)) == self._machine

    def _is_fetched(self, use: ShardUse) -> bool:
        """Whether a shard has been fetched. The only machine of a mesh has nothing to fetch."""
        if not use.is_fetched and self._is_only_machine:
            if self._asked_at_version != self._nodes.version:
                self._asked_at_version = self._nodes.version
                self._is_only_machine = self._ask_is_only_machine()
            use.is_fetched = self._is_only_machine
        return use.is_fetched


def _was_read_as_absent(use: ShardUse, value: Need) -> bool:
    if MAX_ABSENT_READS in (len(use.absent_reads), len(use.listed_prefixes)):
        return True
    key, _part = value
    return value in use.absent_reads or (key, None) in use.absent_reads or key.startswith(tuple(use.listed_prefixes))
