"""``ItemTtls``: keeps values from expiring early because a clock is set, or because their writer's clock is behind.

An *item* is one write to a CRDT, and its ``expires_ms`` is a wall-clock time, or 0 for never. Suppose an item has 60 s
left, and someone sets the clock an hour ahead. The item would expire at once, so this module adds that hour to its
``expires_ms``. Items are stored in shards, and ``number`` always means a shard's number.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Final, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from zmesh.base.clock_steps import ClockSteps
from zmesh.state.protocol.anti_entropy.copies import ShardCopy
from zmesh.state.protocol.anti_entropy_messages import MAX_LEFT_MS, ItemMessage, Push, ShardPage
from zmesh.state.protocol.causal_context import Dot
from zmesh.state.protocol.crdt import CrdtItem
from zmesh.state.protocol.crdt_values import MAX_SKEW_MS
from zmesh.state.weak.committer import Committer

# A removed item may still be in a message that waits for a commit, so its ttl is kept for at least this long.
KEEP_REMOVED_S: Final = 1.0
# The ttls of removed items are dropped when the table has doubled, and otherwise at this interval.
PRUNE_S: Final = 60.0


class _RunningTtl(Struct, frozen=True, gc=False):
    key: str
    steady_end_ms: int  # This time is on the steady clock, which is the wall clock without its steps.
    original_expires_ms: int  # The item was written or received with this ``expires_ms``.


class ReceivedTtl(NamedTuple):
    shard: int
    key: str
    item: CrdtItem
    left_ms: int


class ItemTtls:
    """Counts the ttls of items on a steady clock, and postpones ``expires_ms`` where that would be too early.

    The steady clock is the wall clock without its *steps*, the jumps that occur when the clock is set.

    A replication message carries the time that each of its items has left, and each node counts that time down on its
    own clock. Copies are compared only by their dots (the ids of their writes). So they converge although their expiry
    times differ, and correcting an expiry cannot bring a removed item back.

    A correction never moves an expiry before the time that the item came with, because this node's clock may be the
    wrong one. An earlier time would be dangerous where only ``expires_ms`` is known, as after a restart. The node
    would trust it, and remove the value from all copies too soon. Items that come from a disk have no known ttl, and
    keep their ``expires_ms``.
    """

    def __init__(self, wall_ms: Callable[[], int], steps: ClockSteps, committer: Committer) -> None:
        self._wall_ms = wall_ms
        self._steps = steps
        self._committer = committer  # It writes changed shards to the disk.
        self._copies: Mapping[int, ShardCopy] = {}
        # This is the sum of all steps: the wall clock minus the steady clock.
        self._offset_ms = steps.offset_ms()
        # These have the ttls of present items, and of recently removed ones. Both are keyed by shard number and dot.
        self._running: dict[tuple[int, Dot], _RunningTtl] = {}
        self._removed: dict[tuple[int, Dot], _RunningTtl] = {}
        self._pruned_at = 0.0
        self._pruned_size = 0

    def open(self, copies: Mapping[int, ShardCopy]) -> None:
        """Start to work on ``copies``, which must be a live view of this node's copies."""
        self._copies = copies

    def __len__(self) -> int:
        return len(self._running) + len(self._removed)

    def now_ms(self) -> int:
        """The time to compare ``expires_ms`` with. If the clock was set, this first corrects the items."""
        return self.follow_clock() if self._running else self._wall_ms()

    def follow_clock(self) -> int:
        """Like ``now_ms``, but also notices a step while no ttl is running. Use this to compute a new expiry."""
        # After a step, the clock is read again, so that the result and the offset belong together.
        while True:
            now_ms = self._wall_ms()
            offset_ms = self._steps.offset_ms()
            if offset_ms == self._offset_ms:
                return now_ms
            self._offset_ms = offset_ms
            for (number, dot), ttl in self._running.items():
                self._correct(number, dot, ttl)

    def start(self, number: int, key: str, item: CrdtItem, ends_at_ms: int) -> None:
        """Count the ttl of a new item. ``ends_at_ms`` is wall-clock time, as of the last ``follow_clock``."""
        ttl = _RunningTtl(key, ends_at_ms - self._offset_ms, item.expires_ms)
        self._running[number, item.dot] = ttl
        if ends_at_ms > item.expires_ms:
            self._correct(number, item.dot, ttl)

    def left_ms(self, number: int, dot: Dot) -> int | None:
        """What is left of an item's ttl, or None if that is unknown. The result is negative after the expiry."""
        ttl = self._running.get((number, dot)) or self._removed.get((number, dot))
        if ttl is None:
            return None
        now_ms = self.follow_clock()
        left_ms = ttl.steady_end_ms + self._offset_ms - now_ms
        return max(-MAX_LEFT_MS, min(left_ms, MAX_LEFT_MS))

    def _item(self, number: int, key: str, dot: Dot) -> CrdtItem | None:
        copy = self._copies.get(number)
        return None if copy is None else copy.shard.items(key).get(dot)

    def _correct(self, number: int, dot: Dot, ttl: _RunningTtl) -> None:
        """Set an item's ``expires_ms`` to the end of its ttl on the wall clock, but not before its original value."""
        item = self._item(number, ttl.key, dot)
        # The item may have lost its expiry: until it is committed, a later write without a ttl changes it in place.
        if item is None or not item.expires_ms:
            return
        expires_ms = max(ttl.original_expires_ms, ttl.steady_end_ms + self._offset_ms)
        if expires_ms != item.expires_ms:
            self._copies[number].shard.set_expiry(ttl.key, item, expires_ms)
            self._committer.schedule()

    def prune(self, now: float) -> None:
        """Forget the ttls of removed items. Call this regularly.

        One call moves such ttls to ``_removed``, and a call at least ``KEEP_REMOVED_S`` later drops them.
        """
        if now < self._pruned_at + KEEP_REMOVED_S:
            return
        self._removed = {}
        if len(self._running) > 2 * self._pruned_size or now >= self._pruned_at + PRUNE_S:
            for (number, dot), ttl in list(self._running.items()):
                if self._item(number, ttl.key, dot) is None:
                    self._removed[number, dot] = self._running.pop((number, dot))
            self._pruned_at = now
            self._pruned_size = len(self._running)

    # -- messages ------------------------------------------------------------------------------------------------------

    def add_to(self, message: ItemMessage) -> ItemMessage:
        """Return a message with the remaining ttls of its items."""
        if not self._running and not self._removed:
            return message
        ttls_ms = tuple(self.left_ms(message.shard, item.dot) for _, item in _expiring_items(message))
        return replace(message, ttls_ms=ttls_ms)

    def new_in(self, message: ItemMessage) -> list[ReceivedTtl]:
        """The ttls of the items that this node lacks. Merge the message, and then pass them to ``start_received``."""
        if not message.ttls_ms:
            return []
        return [
            ReceivedTtl(message.shard, key, item, left_ms)
            for left_ms, (key, item) in zip(message.ttls_ms, _expiring_items(message), strict=False)
            if left_ms is not None and self._item(message.shard, key, item.dot) is None
        ]

    def start_received(self, received: list[ReceivedTtl]) -> None:
        """Start to count the ttls that ``new_in`` has returned, for the items that the merge has added."""
        if not received:
            return
        now_ms = self.follow_clock()
        for number, key, item, left_ms in received:
            if self._item(number, key, item.dot) is None:
                continue
            ends_at_ms = now_ms + left_ms
            # ``left_ms`` was measured before the message was sent, so ``ends_at_ms`` is late by the time in transit. A
            # small excess over the item's own expiry is therefore ignored. Only an excess above the tolerated clock
            # skew shows that the sender's clock is behind, and postpones the expiry.
            excess_ms = ends_at_ms - item.expires_ms
            if 0 < excess_ms <= MAX_SKEW_MS:
                ends_at_ms = item.expires_ms
            self.start(number, key, item, ends_at_ms)


def _expiring_items(message: ItemMessage) -> Iterator[tuple[str, CrdtItem]]:
    """Yield a message's items that have an expiry, in order and with their keys."""
    if isinstance(message, Push):
        groups = [(change.key, change.added) for change in message.delta]
    elif isinstance(message, ShardPage):
        groups = [(listing.key, listing.items) for listing in message.keys]
    else:
        groups = [(message.key, message.items)]
    for key, items in groups:
        for item in items:
            if item.expires_ms:
                yield key, item
