"""``RetainedServer``: reads and writes retained values in the weak store, for any node that the policy allows.

A *register* holds the last retained value of one topic and key. For example, an event on the topic "temperature" with
the key "hall" is stored as an item named "hall", under the ``store_key`` "~retained/temperature". Concurrent writes
leave several items with that name, of which the newest wins. A cleared value is a tombstone: it has no payload.

Times are by the clock that all servers share (``clock.py``), with two exceptions. ``published_at_ms`` is by the
publisher's clock, and ``store_now_ms`` by the clock with which this node's weak store counts ttls.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import reduce
from itertools import count
from typing import Final

import msgspec
from msgspec.structs import replace

from zmesh.base.incidents import IncidentKind
from zmesh.base.wildcards import matches
from zmesh.errors import NetworkError
from zmesh.messaging.groups.retention import NEARLY_FULL
from zmesh.node_interface import NodeParts
from zmesh.security.policy.rules import Act
from zmesh.state.protocol.causal_context import Dot
from zmesh.state.protocol.crdt import CrdtItem, ItemKind, Shard, shard_of
from zmesh.state.protocol.crdt_values import milliseconds_of
from zmesh.topics.retained.channel import RetainedChannel
from zmesh.topics.retained.clock import SharedClock
from zmesh.topics.retained.messages import (
    CLOCK_TOLERANCE_US,
    CORRECTION_MS,
    KEY_PREFIX,
    MAX_COUNTED_TOPICS,
    MAX_MILLISECONDS,
    PAGE_BYTES,
    CountValues,
    ReadValues,
    RegisterId,
    RetainedValue,
    ServerReply,
    ServerRequest,
    ValuesSuperseded,
    WriteValues,
    decode_value,
    encode,
    shard_of_topic,
)

# A register stays this long after its value was cleared or has expired. Until then, it supersedes the older values
# that a disconnected publisher or replica may still have.
TOMBSTONE_MS: Final = 24 * 3600 * 1000
# Replicas hold their shards in memory. A shard takes no new registers beyond this size, and existing registers may grow
# until it has twice the size. Each register counts with the memory that it takes in addition to its payload.
MAX_SHARD_BYTES: Final = 32 * 1024 * 1024
REGISTER_BYTES: Final = 1024
# If the store is slow, requests pile up. Further ones are refused, and their senders try another server.
MAX_OPEN_REQUESTS: Final = 4096


def _plausible_time_us(value: RetainedValue, now_us: int) -> int:
    """Return when a stored value was published, or 0 if that is unknown.

    A time in the future comes from a wrong clock. It is ignored, or no other publisher could replace the value.
    """
    latest_us = now_us + CLOCK_TOLERANCE_US
    if value.ordered_at_us <= latest_us:
        return value.ordered_at_us
    by_publisher_us = value.published_at_ms * 1000
    return by_publisher_us if by_publisher_us <= latest_us else 0


def _was_expiry_postponed(item: CrdtItem, value: RetainedValue) -> bool:
    """Whether the store has moved the expiry of the value's item since the write, as it does after a clock jump."""
    written_at_ms = milliseconds_of(item.stamp)
    return item.expires_ms > written_at_ms + value.ttl_ms + TOMBSTONE_MS


class ShardIndex:
    """The decoded registers of one shard, in the order of their last changes.

    Each change gives a register a new, higher *position*. A subscriber remembers the last position that it has read,
    its cursor, and asks only for later ones.
    """

    def __init__(self, shard: Shard, positions: Iterator[int]) -> None:
        self.shard = shard
        self.size = 0
        # These keys of the store have changed since they were indexed.
        self.changed = {store_key: None for store_key in shard.all_keys() if store_key.startswith(KEY_PREFIX)}
        self.registers: dict[RegisterId, tuple[int, RetainedValue]] = {}
        # These are the items of each store key when it was last indexed. A comparison shows what has changed.
        self._items: dict[str, dict[Dot, CrdtItem]] = {}
        self._positions = positions

    def update_and_prune(self) -> list[RetainedValue]:
        """Index the changed keys, and remove superseded values from the shard. Returns those values."""
        pruned: list[RetainedValue] = []
        for store_key in self.changed:
            before = self._items.pop(store_key, {})
            items = self.shard.items(store_key)
            written = [item for dot, item in items.items() if before.get(dot) is not item]
            removed = [item for dot, item in before.items() if dot not in items]
            # Within a topic, an item's name identifies its register.
            for name in dict.fromkeys(item.name for item in (*written, *removed)):
                superseded = self._update_register(store_key, name)
                if superseded:
                    # Otherwise a concurrent, older value would reappear when the newest one expires.
                    self.shard.remove(store_key, list(superseded))
                    pruned += superseded.values()
            items = self.shard.items(store_key)
            if items:
                self._items[store_key] = dict(items)
        self.changed = {}
        return pruned

    def _update_register(self, store_key: str, name: bytes) -> dict[Dot, RetainedValue]:
        """Index the newest value of a register. Returns the items that have lost against a concurrent write."""
        values = {}
        for dot, item in sorted(self.shard.part(store_key, ItemKind.REGISTER, name).items()):
            with suppress(msgspec.MsgspecError, TypeError):
                values[dot] = decode_value(item.value)  # type: ignore[arg-type]  # Only counters have a number.
        register = store_key.removeprefix(KEY_PREFIX), name.decode(errors="replace")
        if not values:
            self.set(register, None)
            return {}
        newest = reduce(lambda one, other: other if other.supersedes(one) else one, values.values())
        self.set(register, newest)
        return {dot: value for dot, value in values.items() if value is not newest and newest.supersedes(value)}

    def set(self, register: RegisterId, value: RetainedValue | None) -> None:
        before = self.get(register)
        if value == before:
            return
        if before is not None:
            del self.registers[register]
            self.size -= len(before.payload) + REGISTER_BYTES
        if value is not None:
            self.registers[register] = next(self._positions), value
            self.size += len(value.payload) + REGISTER_BYTES

    def get(self, register: RegisterId) -> RetainedValue | None:
        if register not in self.registers:
            return None
        _, value = self.registers[register]
        return value

    def since(self, cursor: int) -> Iterable[tuple[int, RetainedValue]]:
        """The registers that have changed after this position, oldest first."""
        newest_first = []
        for position, value in reversed(self.registers.values()):
            if position <= cursor:
                break
            newest_first.append((position, value))
        return reversed(newest_first)


class RetainedServer:
    """Answers the requests of publishers and subscribers, and keeps no state about them.

    The policy is checked by topic. The store's keys are reserved, so the API of shared state cannot reach them.
    """

    def __init__(self, node: NodeParts, channel: RetainedChannel) -> None:
        self.is_leaving = False
        self._runtime = node.plane.runtime
        self._registry = node.registry
        self._store = node.state_host.weak
        self._is_revoked = node.is_revoked
        self._channel = channel
        self._clock = SharedClock(self._runtime, channel)
        self._indexes: dict[int, ShardIndex] = {}
        # The store adds each changed key to this dictionary. It is None until the first request.
        self._changed: dict[str, None] | None = None
        # Positions begin at the node's start time, so that a cursor from its previous process precedes all of them.
        self._positions = count(self._runtime.incarnation * 1000)
        self._open_requests = 0
        channel.receivers |= dict.fromkeys((WriteValues, ReadValues, CountValues), self._receive)

    def _receive(self, node_id: str, request: ServerRequest) -> None:
        may_serve = self._runtime.access.may_replicate_state(self._runtime.node_id)
        is_available = not self.is_leaving and self._open_requests < MAX_OPEN_REQUESTS
        if isinstance(request, ReadValues) and request.is_clock_request:
            self._channel.send(node_id, ServerReply(request.request_id, self._runtime.wall_ms()))
        elif may_serve and is_available:
            self._open_requests += 1
            self._runtime.tasks.spawn(self._answer(node_id, request), "request for retained values")
        else:
            self._channel.send(node_id, self._refusal(request))

    def _refusal(self, request: ServerRequest) -> ServerReply:
        return ServerReply(request.request_id, self._runtime.wall_ms(), is_refused=True)

    async def _answer(self, node_id: str, request: ServerRequest) -> None:
        try:
            await self._clock.synchronize()
            if isinstance(request, WriteValues):
                reply = await self._write(node_id, request)
            elif isinstance(request, CountValues):
                reply = await self._count(node_id, request)
            else:
                reply = await self._read(node_id, request)
        except NetworkError:  # The store reports its own faults.
            reply = self._refusal(request)
        finally:
            self._open_requests -= 1
        self._channel.send(node_id, reply)

    async def _update_indexes(self, shard_numbers: Iterable[int]) -> None:
        """Bring the indexes of these shards up to date."""
        store = self._store
        # A ``ShardUse`` is the weak store's handle for one shard.
        uses = [store.uses[shard_number] for shard_number in shard_numbers]
        if self._changed is None:
            _, self._changed = store.watchers.add_prefix(KEY_PREFIX)

        # The first read of a shard waits for another node's copy, so do all first reads concurrently.
        await asyncio.gather(*(store.readable(use) for use in uses if not use.is_loaded))

        # Get this node's copy of every shard, and create an index if that copy is new, or was replaced. Even a read
        # needs a writable copy, because indexing removes superseded items.
        for use in uses:
            await store.readable(use)
            shard = await store.writable(use, KEY_PREFIX)
            if use.number not in self._indexes or self._indexes[use.number].shard is not shard:
                self._indexes[use.number] = ShardIndex(shard, self._positions)

        # Pass the changed keys to their indexes, but update only the indexes that are needed now.
        for store_key in self._changed:
            index = self._indexes.get(shard_of(store_key))
            if index is not None:
                index.changed[store_key] = None
        self._changed.clear()
        for use in uses:
            if self._indexes[use.number].changed:
                superseded = self._indexes[use.number].update_and_prune()
                # The store commits the removals only if it is told of them.
                for value in superseded:
                    store.wrote(use, KEY_PREFIX + value.topic)
                self._notify_publishers(superseded)
                self._report_size(use.number)

    # -- reading -------------------------------------------------------------------------------------------------------

    async def _read(self, node_id: str, request: ReadValues) -> ServerReply:
        """Return a page of the values that have changed. Expired and revoked ones are returned as tombstones."""
        if not self._runtime.access.may(node_id, Act.WATCH, request.pattern):
            return self._refusal(request)
        await self._update_indexes(request.cursors)
        await self._include_writes_of(node_id, [number for number, cursor in request.cursors.items() if not cursor])
        now_ms = self._clock.now_us() // 1000
        values: list[RetainedValue] = []
        cursors: dict[int, int] = {}
        size = 0
        for shard_number, cursor in request.cursors.items():
            for position, stored in self._indexes[shard_number].since(cursor):
                if size >= PAGE_BYTES:
                    return ServerReply(request.request_id, now_ms, values=values, cursors=cursors, has_more=True)
                cursors[shard_number] = position
                if matches(request.pattern, stored.topic):
                    value = self._with_corrected_ttl(shard_number, stored, now_ms)
                    # A value that has only just expired is still served, to replace a subscriber's older event.
                    if not self._is_served(value, now_ms - CORRECTION_MS):
                        value = replace(value, payload=b"")
                    values.append(value)
                    size += value.size
        return ServerReply(request.request_id, now_ms, values=values, cursors=cursors)

    def _is_served(self, value: RetainedValue, at_ms: int) -> bool:
        is_revoked = self._is_revoked(value.node_id, value.incarnation, value.ordered_at_us // 1000)
        return value.is_alive(at_ms) and not is_revoked

    async def _count(self, node_id: str, request: CountValues) -> ServerReply:
        """Count the values of each matching topic that the node may watch."""
        await self._update_indexes(request.shards)
        await self._include_writes_of(node_id, request.shards)
        now_ms = self._clock.now_us() // 1000
        counts: Counter[str] = Counter()
        for shard_number in request.shards:
            for _, stored in self._indexes[shard_number].registers.values():
                is_wanted = stored.topic in counts or matches(request.pattern, stored.topic)
                if is_wanted and self._is_served(self._with_corrected_ttl(shard_number, stored, now_ms), now_ms):
                    counts[stored.topic] += 1
        topics = sorted(topic for topic in counts if self._runtime.access.may(node_id, Act.WATCH, topic))
        listed = {topic: counts[topic] for topic in topics[:MAX_COUNTED_TOPICS]}
        return ServerReply(request.request_id, now_ms, has_more=len(listed) < len(topics), counts=listed)

    async def _include_writes_of(self, reader: str, shard_numbers: Iterable[int]) -> None:
        """Before a first read, merge what a reader that has just returned has on its disk.

        The reader has passed that to the replicas, but this node may not know them yet, and guess other ones.
        """
        replicator = self._store.replicator
        behind = [number for number in shard_numbers if replicator.has_unmerged_copy(reader, number)]
        if behind:
            await asyncio.gather(*(replicator.confirm_merged(number, (reader,)) for number in behind))
            await self._update_indexes(behind)

    def _with_corrected_ttl(self, shard_number: int, value: RetainedValue, now_ms: int) -> RetainedValue:
        """Return ``value`` with a longer ttl if the shared clock has jumped forward since the value was written.

        The value would otherwise expire early. The weak store counts ttls on a clock without jumps, so it knows how
        much time is really left. For example, if the shared clock jumps by an hour, a ttl of 10 minutes becomes 70.
        """
        if not value.ttl_ms:
            return value
        store_now_ms = self._store.ttls.now_ms()
        items = self._indexes[shard_number].shard.part(KEY_PREFIX + value.topic, ItemKind.REGISTER, value.key.encode())
        ttl_ms = value.ttl_ms
        for item in items.values():
            left_ms = self._store.ttls.left_ms(shard_number, item.dot)
            # A restart loses the store's countdown. A jump before the restart still shows in the item's stored expiry.
            if left_ms is None and _was_expiry_postponed(item, value):
                left_ms = item.expires_ms - max(store_now_ms, now_ms)
            if left_ms is not None:
                # The value expires ``TOMBSTONE_MS`` before its item. A ttl counts from the time of publication.
                value_expires_ms = now_ms + left_ms - TOMBSTONE_MS
                ttl_ms = max(ttl_ms, value_expires_ms - value.ordered_at_us // 1000)

        has_clock_jumped = ttl_ms > value.ttl_ms + CLOCK_TOLERANCE_US // 1000
        if not has_clock_jumped:
            return value
        return replace(value, ttl_ms=min(ttl_ms, MAX_MILLISECONDS))

    # -- writing -------------------------------------------------------------------------------------------------------

    async def _write(self, node_id: str, request: WriteValues) -> ServerReply:
        """Store a node's own values that the policy allows. The reply lists those whose registers have no payload."""
        topics = dict.fromkeys(value.topic for value in request.values)
        verdicts = {topic: self._runtime.access.may(node_id, Act.PUBLISH, topic) for topic in topics}
        # The policy cannot decide yet, so the publisher must try again.
        if None in verdicts.values():
            return self._refusal(request)
        shards = {topic: shard_of_topic(topic) for topic in topics if verdicts[topic]}
        if not shards:
            return ServerReply(request.request_id, self._clock.now_us() // 1000, values=[])

        shard_numbers = dict.fromkeys(shards.values())
        await self._update_indexes(shard_numbers)
        values = [value for value in request.values if value.topic in shards and value.node_id == node_id]
        superseded = []
        for value in values:
            loser = self._store_if_newest(shards[value.topic], value)
            if loser is not None:
                superseded.append(loser)

        # A publisher must keep a value in its own memory if the store has no payload for it.
        unstored = []
        for value in values:
            stored = self._indexes[shards[value.topic]].get((value.topic, value.key))
            if stored is None or not stored.payload:
                unstored.append(replace(value, payload=b""))
        for shard_number in shard_numbers:
            self._report_size(shard_number)
        await self._store.flushed()
        self._notify_publishers(superseded)
        return ServerReply(request.request_id, self._clock.now_us() // 1000, values=unstored)

    def _store_if_newest(self, shard_number: int, value: RetainedValue) -> RetainedValue | None:
        """Store a value unless its register has a newer one.

        If the two values are from different publishers, return the older one, whose publisher must be told to drop it.
        """
        index = self._indexes[shard_number]
        stored = index.get((value.topic, value.key))
        now_us = self._clock.now_us()
        published_us = min(value.ordered_at_us, now_us)

        if stored is None:
            if index.size < MAX_SHARD_BYTES:
                self._write_register(shard_number, value, published_us, now_us)
            return None

        # Values of one publisher are ordered by their numbers. The register's time must not go back.
        if value.has_publisher_of(stored):
            if value.supersedes(stored):
                self._write_register(shard_number, value, max(published_us, stored.ordered_at_us), now_us)
            return None

        # Values of different publishers are ordered by their times.
        if published_us < _plausible_time_us(stored, now_us):
            return value
        # The new value wins. Give it a strictly later time, so that it also wins on the other replicas.
        self._write_register(shard_number, value, max(published_us, stored.ordered_at_us + 1), now_us)
        return stored

    def _write_register(self, shard_number: int, received: RetainedValue, ordered_at_us: int, now_us: int) -> None:
        """Write a value to the store and the index. The store's item expires ``TOMBSTONE_MS`` after the value."""
        index = self._indexes[shard_number]
        # At twice its limit, a shard stores only tombstones.
        payload = received.payload if index.size < 2 * MAX_SHARD_BYTES else b""
        value = replace(received, ordered_at_us=ordered_at_us, payload=payload)

        now_ms = now_us // 1000
        expires_ms = 0  # By default, the item never expires.
        if not value.payload:
            expires_ms = now_ms + value.ttl_ms + TOMBSTONE_MS
        elif value.ttl_ms:
            expires_ms = min(value.ordered_at_us // 1000, now_ms) + value.ttl_ms + TOMBSTONE_MS

        store = self._store
        store_key = KEY_PREFIX + value.topic
        store_now_ms = store.ttls.follow_clock()
        item = index.shard.put(
            store_key, ItemKind.REGISTER, value.key.encode(), encode(value), store.stamp(), expires_ms
        )
        if expires_ms:
            # Start the store's countdown, with the expiry converted from the shared clock to the store's.
            store.ttls.start(shard_number, store_key, item, store_now_ms + expires_ms - now_ms)
        store.wrote(store.uses[shard_number], store_key)
        index.set((value.topic, value.key), value)

    def _notify_publishers(self, superseded: Iterable[RetainedValue]) -> None:
        """Have publishers drop these values, which they would otherwise keep offering to late subscribers."""
        by_publisher: dict[tuple[str, int], list[tuple[str, str, int]]] = {}
        for value in superseded:
            publisher = value.node_id, value.incarnation
            by_publisher.setdefault(publisher, []).append((value.topic, value.key, value.number))
        table = self._registry.table
        for (node_id, incarnation), values in by_publisher.items():
            if node_id in table.nodes and table.is_present(node_id):
                self._channel.send(node_id, ValuesSuperseded(incarnation, values))

    def _report_size(self, shard_number: int) -> None:
        index = self._indexes[shard_number]
        source = f"shard {shard_number}"
        if index.size < NEARLY_FULL * MAX_SHARD_BYTES:
            self._runtime.incidents.end(IncidentKind.RETAINED_LIMIT, source=source)
            return
        topic, _ = next(reversed(index.registers))
        reason = (
            f"the retained values in the shard of {topic!r} take {index.size / MAX_SHARD_BYTES:.0%} of its limit, "
            "beyond which new keys stay only in their publisher's memory: clear old values, or give them a ttl_s"
        )
        self._runtime.incidents.begin(IncidentKind.RETAINED_LIMIT, source=source, reason=reason)
