"""The weak store's side of ``state/notices.py``: an access waits for the writes that notices name."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

from zmesh.base.limits import MAX_NUMBER, DefaultTimeout
from zmesh.base.model import RESERVED_KEYS
from zmesh.base.process.timers import TIMER_STEP_S
from zmesh.errors import MinorityPartition
from zmesh.state.notices import Notices
from zmesh.state.protocol import crdt_values
from zmesh.state.protocol.causal_context import Dot
from zmesh.state.protocol.crdt import Shard
from zmesh.state.protocol.interests import Need
from zmesh.state.protocol.notice_codec import ANY_KEY, REFERRAL, hash_key
from zmesh.state.protocol.notice_table import NOTICE_S, KnownNotice
from zmesh.state.weak.copy_loader import CopyLoader
from zmesh.state.weak.disk import ShardsDisk, is_id_of_disk, writer_of
from zmesh.state.weak.replicator import Replicator
from zmesh.state.weak.usage import WHOLE_SHARD, ShardUse
from zmesh.state.weak.write_inquiries import WriteInquiries

# A waiting access asks its home for changes after this time, and then with exponential backoff. The home would
# otherwise send them in batches.
FIRST_ASK_S: Final = 0.03
# After this time it follows the whole shard, because a partial copy never learns of a write that was since replaced.
WIDEN_S: Final = 0.2
# After this time it also asks the writer whether the write is lost.
INQUIRE_S: Final = 0.4
# The write of a node that is down may be on its way from a replica. An access that can do without it waits this long.
WRITER_DOWN_S: Final = 0.5
# After a restart, a node announces its writes to a shard under this many replica ids: its disk's, and the latest.
MAX_EARLIER_IDS: Final = 3


class NoticedWrites:
    """Waits until this node's copy has the writes that are known to precede an access.

    An access waits only if a notice covers its key, and the copy lacks the notice's dot. The write is *required* if
    the notice names this very key and has not ended: a read or a removal then fails rather than miss it. Any other
    write may be to another key, or may be lost for good. It is awaited for a limited time, which all accesses share.
    """

    def __init__(
        self,
        notices: Notices,
        loader: CopyLoader,
        replicator: Replicator,
        inquiries: WriteInquiries,
        is_up: Callable[[str], bool],
        clock: Callable[[], float],
    ) -> None:
        self._notices = notices
        self._table = notices.table
        self._loader = loader
        self._replicator = replicator
        self._inquiries = inquiries
        self._is_up = is_up
        self._clock = clock

    def may_be_missing(self, use: ShardUse, key: str) -> bool:
        """Whether an unchecked notice covers a key, or with "" any key of the shard. Each read and write asks this."""
        by_hash = self._table.unchecked.get(use.number)
        if by_hash is None:
            return False
        return not key or ANY_KEY in by_hash or REFERRAL in by_hash or hash_key(key) in by_hash

    def is_any_required(self, use: ShardUse, key: str) -> bool:
        """Whether a read of a key would fail without a write that has not been found here yet."""
        now = self._clock()
        return any(_is_binding(notice, now) for notice in self._unchecked(use, key))

    def stamp_after_missing(self, use: ShardUse, key: str) -> int:
        """A timestamp later than those of the missing writes to a key, whatever their writers' clocks say."""
        writers = map(self._table.writer_of, self._unchecked(use, key))
        latest = max((writer.stamp for writer in writers if writer is not None), default=0)
        return min(latest + 1, MAX_NUMBER)

    def check_off(self, use: ShardUse, key: str, vector: Mapping[str, int]) -> None:
        """Wait no more for those writes to a key that a version vector covers."""
        for notice in self._unchecked(use, key):
            if notice.counter <= vector.get(notice.replica_id, 0):
                self._table.check_off(notice)

    async def wait(self, use: ShardUse, key: str, timeout_s: float, *, may_fail: bool) -> None:
        """Wait for the writes to a key, or with "" to all keys of the shard. Later notices do not prolong the wait.

        With ``may_fail``, raises ``MinorityPartition`` if a required write does not arrive. While its writer is up, the
        write is only delayed, so a default timeout is extended to ``NOTICE_S``.
        """
        use.watchers += 1  # This keeps the copy up to date.
        try:
            await self._follow_referrals(use)
            await self._wait_for_writes(use, key, timeout_s, may_fail=may_fail)
        finally:
            use.watchers -= 1

    async def _follow_referrals(self, use: ShardUse) -> None:
        referrals = list(self._table.unchecked.get(use.number, {}).get(REFERRAL, {}).values())
        if referrals:
            await asyncio.gather(*(self._notices.follow_referral(self._node_of(each), each) for each in referrals))

    async def _wait_for_writes(self, use: ShardUse, key: str, timeout_s: float, *, may_fail: bool) -> None:
        began_at = self._clock()
        ask_after_s = FIRST_ASK_S
        missing = self._unchecked(use, key)
        while missing := self._still_missing(use, key, missing):
            now = self._clock()
            waited_s = now - began_at
            for notice in missing:
                notice.missed_since = min(notice.missed_since, now)
            # An extended wait may outlast a notice, and must still not return the older value.
            binding_at = min(now, began_at + timeout_s)
            required = [notice for notice in missing if may_fail and key and _is_binding(notice, binding_at)]
            if required:
                wait_s = self._wait_s(required, timeout_s)
                deadline = began_at + wait_s
                if now >= deadline:
                    raise self._overdue_error(key, required[0], wait_s)
            else:
                deadline = max(self._give_up_at(notice, timeout_s) for notice in missing)
                if now >= deadline:
                    return

            need: Need = (key, None)
            if not key or waited_s >= WIDEN_S or any(notice.key_hash == ANY_KEY for notice in missing):
                need = WHOLE_SHARD
            if not use.is_following(need):
                await self._loader.follow(use, need, deadline - now)
            elif waited_s >= ask_after_s:
                ask_after_s *= 2
                self._replicator.ask_home(use.number)
                if waited_s >= INQUIRE_S:
                    self._ask_writers(required)
            else:
                await self._wait_for_message(min(deadline - now, ask_after_s - waited_s))

    def _wait_s(self, required: list[KnownNotice], timeout_s: float) -> float:
        if isinstance(timeout_s, DefaultTimeout) and all(self._is_up(self._node_of(each)) for each in required):
            return NOTICE_S
        return timeout_s

    def _overdue_error(self, key: str, notice: KnownNotice, waited_s: float) -> MinorityPartition:
        writer = self._node_of(notice)
        remedy = "start or reconnect that node"
        if self._is_up(writer):
            remedy = "that node is up, so look for overload or a slow disk with 'zmesh doctor'"
        return MinorityPartition(
            f"{key!r} was written by {writer}, and that write did not arrive within {waited_s:g} s: {remedy}. Reads "
            f"return the older value again {NOTICE_S:g} s after the write"
        )

    def _ask_writers(self, notices: list[KnownNotice]) -> None:
        for notice in notices:
            node_id = self._node_of(notice)
            if self._is_up(node_id):
                self._inquiries.ask(node_id, notice)

    async def _wait_for_message(self, timeout_s: float) -> None:
        with suppress(TimeoutError):
            # Event loops round their timers, so a shorter timeout could end before the clock has advanced.
            async with asyncio.timeout(max(timeout_s, TIMER_STEP_S)):
                await self._replicator.wait_for_message()

    def _give_up_at(self, notice: KnownNotice, timeout_s: float) -> float:
        """When an access continues without a write that it does not require."""
        if self._is_up(self._node_of(notice)):
            return notice.missed_since + timeout_s
        return notice.missed_since + min(timeout_s, WRITER_DOWN_S)

    def _node_of(self, notice: KnownNotice) -> str:
        writer = self._table.writer_of(notice)
        return writer_of(notice.replica_id) if writer is None else writer.node

    def _unchecked(self, use: ShardUse, key: str) -> list[KnownNotice]:
        by_hash = self._table.unchecked.get(use.number, {})
        hashes = (hash_key(key), ANY_KEY) if key else by_hash.keys() - {REFERRAL}
        return [notice for key_hash in hashes for notice in by_hash.get(key_hash, {}).values()]

    def _still_missing(self, use: ShardUse, key: str, notices: list[KnownNotice]) -> list[KnownNotice]:
        """Check off the notices whose writes the copy has, and return the others."""
        shard = self._loader.open_copy(use)
        missing = []
        for notice in notices:
            if self._has_write(use, shard, key, notice):
                self._table.check_off(notice)
            else:
                missing.append(notice)
        return missing

    def _has_write(self, use: ShardUse, shard: Shard, key: str, notice: KnownNotice) -> bool:
        dot = Dot(notice.replica_id, notice.counter)
        if shard.context.covers_run(notice.first, dot):
            return True
        if not key or notice.key_hash == ANY_KEY:
            return False
        if crdt_values.was_overwritten(shard.items(key), dot):
            return True
        # The copy lacks earlier writes of this writer, which may be to other parts of the key. That is harmless if its
        # home has left them out, because it sends all changes of a followed key, in order.
        copy = self._replicator.copies[use.number]
        is_gap_filtered = copy.home_filter is not None and copy.home in copy.synchronised and not copy.is_behind
        return is_gap_filtered and shard.context.covers(dot) and use.is_following((key, None))


def announce_stored_writes(notices: Notices, own: str, disk: ShardsDisk, stamp: int) -> None:
    """Announce the writes of this node's earlier processes, which may have ended before they could replicate them."""
    for number, shard in disk.shards.items():
        context = shard.context
        own_ids = [replica_id for replica_id in {*context.vector, *context.cloud} if writer_of(replica_id) == own]
        own_ids.sort(key=lambda replica_id: (is_id_of_disk(replica_id), replica_id), reverse=True)
        for replica_id in own_ids[:MAX_EARLIER_IDS]:
            notices.wrote_earlier(number, context, Dot(replica_id, context.last_of(replica_id)), stamp)
    # Only the redo log tells which keys were written last.
    for write in disk.replayed:
        if not write.key.startswith(RESERVED_KEYS):
            notices.wrote(write.shard, disk.shards[write.shard].context, write.key, write.dot, stamp)
    disk.replayed.clear()


def _is_binding(notice: KnownNotice, now: float) -> bool:
    return notice.key_hash != ANY_KEY and now < notice.ends_at
