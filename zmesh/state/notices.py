"""Lets the receiver of a message read what its sender has written (docs/design/10-shared-state.md).

Replication delivers each write by itself, but a message can overtake it. So a node sends *notices* ahead of its next
record to a peer. A notice names a key by its hash, and the dot of a writer's last write to it. The receiver passes it
on in the same way, which covers chains of messages, and locks and jobs, whose records pass through the Raft leader.
An access to a key waits only if a notice names that key, and this node's copy lacks the dot.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from heapq import nlargest
from math import inf
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary
from zlib import crc32

from msgspec import Struct, msgpack

from zmesh.base.limits import MAX_NUMBER
from zmesh.errors import MinorityPartition
from zmesh.state.protocol import crdt_values
from zmesh.state.protocol.causal_context import Dot
from zmesh.state.protocol.crdt import SHARDS, Shard
from zmesh.state.weak.disk import writer_of
from zmesh.state.weak.usage import WHOLE_SHARD, ShardUse

if TYPE_CHECKING:
    from zmesh.messaging.links.link import Link
    from zmesh.messaging.links.link_table import LinkTable
    from zmesh.state.weak.store import WeakStore

# A notice is dropped this long after its write, which has then either been replicated, or is cut off with its writer.
NOTICE_S: Final = 30
# A writer has notices for this many keys of a shard. Older ones are folded into one for the whole shard.
MAX_KEYS: Final = 16
ANY_KEY: Final = 0
# Beside its own notices, a node passes on those of this many writers, the latest. So no message grows with the mesh.
MAX_WRITERS: Final = 32
# A waiting access asks its home again after this time, which doubles. The home would otherwise send in batches.
ASK_S: Final = 0.03
# After this time it follows the whole shard, because a partial copy never learns of a write that was since deleted.
WIDEN_S: Final = 0.5
# A record of CAUSES has at most this many notices, so that it fits into a frame.
PER_RECORD: Final = 100
_LIFE_BITS: Final = 16  # A notice's remaining life, in ms, follows its key's hash in one number.

# A record of CAUSES has a list of names, and pairs of a name's index and a number for each shard. A notice takes two
# pairs, under a replica id with a space in place of its "~". A name without "~" is no part of the causal history.
Record = tuple[list[str], dict[int, list[tuple[int, int]]]]
STAMP: Final = "stamp"


class _Notice(Struct, gc=False):
    counter: int
    ends_at: float
    version: int
    source: str


def _hash(key: str) -> int:
    return crc32(key.encode()) or 1


class Notices:
    """The notices of this node: it collects them, sends them, and waits for their writes."""

    def __init__(
        self, store: WeakStore, links: LinkTable, clock: Callable[[], float], wall_ms: Callable[[], int]
    ) -> None:
        self._store = store
        self._links = links
        self._clock = clock
        self._wall_ms = wall_ms
        # This runs before the next record on a link that lacks notices. ``CausalAnnouncer`` sets it.
        self.preamble: Callable[[str], None] = lambda _node_id: None
        self._version = 0
        # The keys are (shard, key hash, replica id), in the order of the notices' versions.
        self._notices: dict[tuple[int, int, str], _Notice] = {}
        # The same notices, by (shard, replica id), the oldest first.
        self._by_writer: dict[tuple[int, str], dict[int, _Notice]] = {}
        # The same notices again, by replica id, in the order of their versions.
        self._by_id: dict[str, dict[tuple[int, int], _Notice]] = {}
        # Each of those replica ids maps to the end of its latest notice, or to infinity if it is this node's.
        self._last_ends: dict[str, float] = {}
        # For each shard, the replica ids of the notices whose writes have not been found here yet, by key hash.
        self.unchecked: list[dict[int, dict[str, _Notice]]] = [{} for _ in range(SHARDS)]
        # This node's own writes become notices only when one is sent.
        self._own: dict[str, tuple[int, Dot, float]] = {}
        self._sent_versions: dict[str, int] = {}
        self._up_to_date: WeakValueDictionary[str, Link] = WeakValueDictionary(links.by_node)
        self._has_up_to_date = True

    # -- collecting ----------------------------------------------------------------------------------------------------

    def wrote(self, number: int, key: str, dot: Dot) -> None:
        """Record a write of this node."""
        own = self._own
        own.pop(key, None)
        own[key] = number, dot, self._clock()
        self._links.preamble_version += 1
        if self._has_up_to_date:
            self._set_preambles()
        if len(own) > SHARDS * MAX_KEYS:
            self._add_own()

    def _add_own(self) -> None:
        for key, (number, dot, written_at) in self._own.items():
            self._add(number, _hash(key), dot.replica_id, dot.counter, written_at + NOTICE_S, "")
        self._own.clear()

    def _add(self, number: int, key_hash: int, replica_id: str, counter: int, ends_at: float, source: str) -> bool:
        """Add a notice, and return whether it is new."""
        of_writer = self._by_writer.setdefault((number, replica_id), {})
        known = of_writer.get(key_hash)
        # After a power cut a writer uses its lost counters again, so a later notice may have a lower one.
        is_covered = known is not None and known.counter >= counter and known.ends_at > self._clock()
        if known is not None and is_covered and (known.counter == counter or ends_at <= known.ends_at + 1):
            return False
        folded = of_writer.get(ANY_KEY)
        if known is None and folded is not None and counter <= folded.counter and ends_at <= folded.ends_at + 1:
            return False
        self._version += 1
        notice = _Notice(counter, ends_at, self._version, source)
        self._notices.pop((number, key_hash, replica_id), None)
        self._notices[number, key_hash, replica_id] = notice
        of_writer.pop(key_hash, None)
        of_writer[key_hash] = notice
        of_id = self._by_id.setdefault(replica_id, {})
        of_id.pop((number, key_hash), None)
        of_id[number, key_hash] = notice
        self._last_ends[replica_id] = max(ends_at if source else inf, self._last_ends.get(replica_id, 0.0))
        if source:
            self.unchecked[number].setdefault(key_hash, {})[replica_id] = notice
        if len(of_writer) - (ANY_KEY in of_writer) > MAX_KEYS:
            oldest_hash = next(each for each in of_writer if each != ANY_KEY)
            oldest = self._remove(number, oldest_hash, replica_id)
            self._add(number, ANY_KEY, replica_id, oldest.counter, oldest.ends_at, oldest.source)
        return True

    def _remove(self, number: int, key_hash: int, replica_id: str) -> _Notice:
        of_writer = self._by_writer[number, replica_id]
        del of_writer[key_hash]
        if not of_writer:
            del self._by_writer[number, replica_id]
        del self._by_id[replica_id][number, key_hash]
        if not self._by_id[replica_id]:
            del self._by_id[replica_id], self._last_ends[replica_id]
        self._check_off(number, key_hash, replica_id)
        return self._notices.pop((number, key_hash, replica_id))

    def _check_off(self, number: int, key_hash: int, replica_id: str) -> None:
        writers = self.unchecked[number].get(key_hash)
        if writers is not None:
            writers.pop(replica_id, None)
            if not writers:
                del self.unchecked[number][key_hash]

    def _drop_ended(self) -> None:
        now = self._clock()
        while self._notices:
            name, notice = next(iter(self._notices.items()))
            if notice.ends_at > now:
                return
            self._remove(*name)

    # -- sending and receiving -----------------------------------------------------------------------------------------

    def _set_preambles(self) -> None:
        self._links.uses_preambles = True
        for node_id, link in list(self._up_to_date.items()):
            link.set_preamble(partial(self.preamble, node_id))
        self._up_to_date.clear()
        self._has_up_to_date = False

    def link_began(self, node_id: str) -> None:
        """Send all notices ahead of the next record, because the link or its session is new."""
        self._sent_versions.pop(node_id, None)
        link = self._links.by_node.get(node_id)
        if link is None:
            return
        if self._own or self._notices:
            self._links.uses_preambles = True
            self._links.preamble_version += 1
            link.set_preamble(partial(self.preamble, node_id))
        else:
            self._up_to_date[node_id] = link
            self._has_up_to_date = True

    def records_for(self, node_id: str) -> Iterator[Record]:
        """Yield the notices that a peer lacks, and count them as sent."""
        link = self._links.by_node.get(node_id)
        if link is None:
            return
        self._up_to_date[node_id] = link
        self._has_up_to_date = True
        self._add_own()
        self._drop_ended()
        sent_version = self._sent_versions.get(node_id, 0)
        self._sent_versions[node_id] = self._version
        now = self._clock()
        due = []
        for replica_id in nlargest(1 + MAX_WRITERS, self._last_ends, key=self._last_ends.__getitem__):
            for (number, key_hash), notice in reversed(self._by_id[replica_id].items()):
                if notice.version <= sent_version:
                    break
                if notice.source != node_id and notice.ends_at >= now + 1:
                    due.append(((number, key_hash, replica_id), notice))
        due.reverse()
        for first in range(0, len(due), PER_RECORD):
            names = {STAMP: 0}
            pairs: dict[int, list[tuple[int, int]]] = {}
            for (number, key_hash, replica_id), notice in due[first : first + PER_RECORD]:
                index = names.setdefault(replica_id.replace("~", " "), len(names))
                head = key_hash << _LIFE_BITS | int((notice.ends_at - now) * 1000)
                pairs.setdefault(number, []).extend(((index, head), (index, notice.counter)))
            next(iter(pairs.values())).append((0, min(max(self._store.replicator.stamps.last, 1), MAX_NUMBER)))
            yield list(names), pairs

    def receive(self, node_id: str, record: Record) -> None:
        """Add the notices of a peer. Raises ``IndexError`` if the record is malformed."""
        names, pairs_by_shard = record
        self._drop_ended()
        now = self._clock()
        has_changed = False
        for number, pairs in pairs_by_shard.items():
            if len(pairs) % 2:
                # A write that cannot wait for an earlier one still gets the later timestamp.
                self._store.replicator.stamps.observe(pairs[-1][1], self._wall_ms())
            for (index, head), (_, counter) in zip(pairs[::2], pairs[1::2], strict=False):
                key_hash, life_ms = divmod(head, 1 << _LIFE_BITS)
                replica_id = names[index].replace(" ", "~")
                ends_at = now + min(life_ms / 1000, NOTICE_S)
                has_changed |= self._add(number, key_hash, replica_id, counter, ends_at, node_id)
        if has_changed:
            self._links.preamble_version += 1
            if self._has_up_to_date:
                self._set_preambles()

    def export(self) -> bytes:
        """Encode the notices that this node knows, for a record that is stored. Returns b"" if there are none."""
        self._add_own()
        self._drop_ended()
        now = self._clock()
        rows = [(*name, each.counter, each.ends_at - now) for name, each in self._notices.items()]
        return msgpack.encode(rows[-PER_RECORD:]) if rows else b""

    def adopt(self, data: bytes) -> None:
        """Add the notices that ``export`` has returned, on any node and at any earlier time."""
        if not data:
            return
        for number, key_hash, replica_id, counter, life_s in msgpack.decode(data):
            self._add(number, key_hash, replica_id, counter, self._clock() + life_s, "stored")
        self._links.preamble_version += 1
        self._set_preambles()

    # -- waiting -------------------------------------------------------------------------------------------------------

    def missing(self, number: int, shard: Shard, key: str | None) -> list[tuple[int, str, _Notice]]:
        """The notices for a key, or for all keys of the shard, whose writes the copy lacks."""
        unchecked = self.unchecked[number]
        found = []
        for key_hash in list(unchecked) if key is None else (_hash(key), ANY_KEY):
            for replica_id, notice in list(unchecked.get(key_hash, {}).items()):
                if self._is_met(number, shard, key, key_hash, replica_id, notice):
                    self._check_off(number, key_hash, replica_id)
                else:
                    found.append((key_hash, replica_id, notice))
        return found

    def _is_met(
        self, number: int, shard: Shard, key: str | None, key_hash: int, replica_id: str, notice: _Notice
    ) -> bool:
        if notice.ends_at <= self._clock() or shard.context.vector.get(replica_id, 0) >= notice.counter:
            return True
        if key_hash == ANY_KEY or key is None:
            return False
        dot = Dot(replica_id, notice.counter)
        items = shard.items(key)
        if crdt_values.was_overwritten(items, dot):
            return True
        # The copy lacks earlier writes of this writer, which may be to other parts of the key. That is harmless if its
        # home has left them out, because it sends all changes of a followed key, in order.
        copy = self._store.copies[number]
        is_gap_filtered = copy.home_filter is not None and copy.home in copy.synchronised and not copy.is_behind
        return is_gap_filtered and shard.context.covers(dot) and self._store.uses[number].is_following((key, None))

    async def catch_up(self, use: ShardUse, key: str | None, timeout_s: float, *, must_succeed: bool) -> None:
        """Wait for the writes that are known to precede an access. Raises ``MinorityPartition``.

        Later notices do not prolong the wait. A notice that is not for this very key never makes the access fail.
        """
        store = self._store
        awaited = self.missing(use.number, store.shard(use), key)
        began_at = self._clock()
        ask_s = ASK_S
        use.watchers += 1
        try:
            while awaited:
                shard = store.shard(use)
                awaited = [each for each in awaited if not self._is_met(use.number, shard, key, *each)]
                exact = [replica_id for key_hash, replica_id, _ in awaited if key_hash and key and must_succeed]
                waited_s = self._clock() - began_at
                is_any_up = any(store.shard_map.nodes.is_up(writer_of(replica_id)) for _, replica_id, _ in awaited)
                if not awaited or (not exact and (waited_s >= timeout_s or not is_any_up)):
                    return
                if waited_s >= timeout_s:
                    raise MinorityPartition(
                        f"{key!r} was written by {writer_of(exact[0])}, and that write did not arrive within "
                        f"{timeout_s:g} s: start or reconnect that node. Reads return the older value again "
                        f"{NOTICE_S} s after the write"
                    )
                is_wide = key is None or waited_s >= WIDEN_S or any(not key_hash for key_hash, _, _ in awaited)
                need = WHOLE_SHARD if is_wide or key is None else (key, None)
                if not use.is_following(need):
                    await store.follow(use, need, timeout_s - waited_s)
                elif waited_s >= ask_s:
                    ask_s *= 2
                    store.replicator.ask_home(use.number)
                else:
                    with suppress(TimeoutError):
                        async with asyncio.timeout(min(ask_s, timeout_s) - waited_s + 1e-4):
                            await store.replicator.wait_for_message()
        finally:
            use.watchers -= 1
