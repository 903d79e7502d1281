"""``NoticeTable``: the notices that a node knows, and which of them a peer must be told."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import takewhile
from math import inf
from operator import attrgetter
from typing import Final

from msgspec import Struct

from zmesh.state.protocol.causal_context import Dot, Span
from zmesh.state.protocol.notice_codec import ANY_KEY, NOTICE_MS, REFERRAL, Notice, WriterNotices, hash_key

NOTICE_S: Final = NOTICE_MS / 1000
# A writer has notices for this many keys of a shard. Older ones are folded into one for any key.
MAX_KEYS: Final = 16
# Beside its own notices, a node passes on those of this many writers at a time, so no message grows with the mesh.
MAX_WRITERS: Final = 32
# Of each such writer, it passes on this many notices by key, and folds the others.
MAX_PASSED_KEYS: Final = 32
# News of a write can outrun its replication for about this long, while the nodes are connected.
URGENT_S: Final = 2.0
# Each hop adds its latency to a notice's life. Only a life that is longer by this much is news, and is passed on again.
LONGER_LIFE_S: Final = 5.0
# A peer's notice is kept for this long, so that it outlasts an outage in which its write could not arrive.
KEEP_S: Final = 120.0
# The notices of other nodes take about 300 bytes each. Beyond this number, the writers that changed least recently go.
MAX_NOTICES: Final = 50_000
# The table looks for notices to drop at most this often, unless it is full.
SWEEP_S: Final = 10.0
# This many own writes wait for their notices at most. In a large batch, most of them are folded at once.
MAX_WAITING_WRITES: Final = 8192


class NoticedWriter(Struct, eq=False):
    """A replica id that has notices."""

    node: str
    replica_id: str
    stamp: int = 0
    is_own: bool = False
    heard_at: float = -inf  # The writer itself last told this node of a write at this time.
    ends_at: float = -inf  # The last of its notices ends at this time.
    version: int = 0  # The table had this version at the writer's last change.
    # The notices by shard and key hash, in the order of their versions.
    notices: dict[tuple[int, int], KnownNotice] = {}
    # For each shard, the counters of the notices that name a key, by key hash.
    counters: dict[int, dict[int, int]] = {}


class KnownNotice(Struct, eq=False, gc=False):
    """A notice in the table."""

    replica_id: str
    shard: int
    key_hash: int
    first: int
    counter: int
    ends_at: float
    added_at: float
    version: int
    source: str  # This peer has the notice already. It is "" if no such peer is known.
    missed_since: float = inf  # A read or write first waited for the notice's write at this time.


class OwnWrite(Struct, gc=False):
    """A write of this node. ``first`` is that of its ``Notice``."""

    shard: int
    first: int
    dot: Dot
    stamp: int
    written_at: float = -inf


class NoticeTable:
    """The notices that a node knows: for each writer and key, the counter of the latest write.

    Adding a notice twice, or notices in another order, gives the same counters, so they can take any path through the
    mesh. Each change raises the table's ``version``, and a peer is told only what has changed since it was last told.

    A notice *ends* ``NOTICE_S`` after its write, and is then no longer passed on. Only this node's own notices outlive
    that, as one notice for any key of their shard: a peer may have been cut off until now, or this node itself.
    """

    def __init__(self, own: str, incarnation: int) -> None:
        self._own = own
        self._referrer_id = f"{own}~{incarnation:x}"
        self._version = 0
        # The writers by replica id, in the order of their versions.
        self._writers: dict[str, NoticedWriter] = {}
        self._size = 0
        self._sweep_at = -inf
        # The notices whose writes have not been found on this node yet, by shard, key hash and replica id.
        self.unchecked: dict[int, dict[int, dict[str, KnownNotice]]] = {}
        # Most writes are followed by no message, so they become notices only when one is needed.
        self._waiting_writes: dict[str, OwnWrite] = {}

    @property
    def version(self) -> int:
        """Grows with each change of the notices."""
        if self._waiting_writes:
            self._add_waiting_writes()
        return self._version

    def writer_of(self, notice: KnownNotice) -> NoticedWriter | None:
        """Returns None if the table has dropped the writer."""
        return self._writers.get(notice.replica_id)

    # -- adding notices ------------------------------------------------------------------------------------------------

    def wrote(self, key: str, write: OwnWrite) -> None:
        """Record a write of this node."""
        writes = self._waiting_writes
        earlier = writes.pop(key, None)
        if earlier is not None and earlier.dot.replica_id != write.dot.replica_id:
            # The node has taken a new replica id, and the new write may have left the earlier one's value in place.
            self._add_own(earlier, hash_key(key))
        writes[key] = write
        if len(writes) >= MAX_WAITING_WRITES:
            self._add_waiting_writes()

    def wrote_earlier(self, last: OwnWrite) -> None:
        """Record that an earlier process of this node has written to a shard, up to the write ``last``."""
        self._add_own(last, ANY_KEY)

    def _add_waiting_writes(self) -> None:
        writes = self._waiting_writes
        self._waiting_writes = {}
        newer_counts: dict[tuple[int, str], int] = {}
        for key, write in reversed(writes.items()):
            place = write.shard, write.dot.replica_id
            newer_count = newer_counts.get(place, 0)
            newer_counts[place] = newer_count + 1
            if newer_count < MAX_KEYS:
                self._add_own(write, hash_key(key))
            elif newer_count == MAX_KEYS:
                self._add_own(write, ANY_KEY)

    def _add_own(self, write: OwnWrite, key_hash: int) -> None:
        writer = self._writer(self._own, write.dot.replica_id, write.stamp)
        writer.is_own = True
        ends_at = write.written_at + NOTICE_S
        self._add(write.written_at, writer, write.shard, key_hash, (write.first, write.dot.counter), ends_at, self._own)

    def receive(self, now: float, source: str, writers: Iterable[WriterNotices], age_s: float = 0.0) -> bool:
        """Add the notices of the peer ``source``, or of a record that is ``age_s`` old. Returns whether any is news."""
        version_before = self._version
        for told in writers:
            if not told.notices:
                continue
            writer = self._writer(told.node, told.replica_id, told.stamp)
            if source == told.node:
                writer.heard_at = now
            for notice in told.notices:
                ends_at = now + notice.life_ms / 1000 - age_s
                self._add(now, writer, notice.shard, notice.key_hash, (notice.first, notice.counter), ends_at, source)
        if now >= self._sweep_at or self._size > MAX_NOTICES:
            self._sweep(now)
        return self._version != version_before

    def _writer(self, node: str, replica_id: str, stamp: int) -> NoticedWriter:
        writer = self._writers.get(replica_id)
        if writer is None:
            writer = self._writers[replica_id] = NoticedWriter(node, replica_id)
        if stamp >= writer.stamp:
            writer.stamp = stamp
            writer.node = node
        return writer

    def _add(
        self, now: float, writer: NoticedWriter, shard: int, key_hash: int, run: Span, ends_at: float, source: str
    ) -> None:
        first, counter = run
        known = writer.notices.get((shard, key_hash))
        if known is not None:
            if key_hash == ANY_KEY:
                first = max(first, known.first)
                counter = max(counter, known.counter)
            if not _supersedes(now, counter, ends_at, known):
                return
            ends_at = max(ends_at, known.ends_at)
            self._remove(writer, known)

        if key_hash > REFERRAL:
            counters = writer.counters.setdefault(shard, {})
            if len(counters) >= MAX_KEYS:
                oldest = writer.notices[shard, min(counters, key=counters.__getitem__)]
                if counter < oldest.counter:
                    self._add(now, writer, shard, ANY_KEY, run, ends_at, source)
                    return
                self._remove(writer, oldest)
                # The source of the oldest notice may lack those that were folded before it.
                fold_source = self._own if source == self._own else ""
                self._add(now, writer, shard, ANY_KEY, (oldest.first, oldest.counter), oldest.ends_at, fold_source)
            counters[key_hash] = counter

        self._version += 1
        self._size += 1
        notice = KnownNotice(writer.replica_id, shard, key_hash, first, counter, ends_at, now, self._version, source)
        writer.notices[shard, key_hash] = notice
        writer.version = self._version
        writer.ends_at = max(writer.ends_at, ends_at)
        self._writers[writer.replica_id] = self._writers.pop(writer.replica_id)
        if source != self._own:
            self.unchecked.setdefault(shard, {}).setdefault(key_hash, {})[writer.replica_id] = notice

    # -- removing notices ----------------------------------------------------------------------------------------------

    def check_off(self, notice: KnownNotice) -> None:
        """Take a notice out of ``unchecked``, because this node has its write. It is still passed on."""
        by_hash = self.unchecked.get(notice.shard, {})
        by_writer = by_hash.get(notice.key_hash, {})
        if by_writer.get(notice.replica_id) is not notice:
            return
        del by_writer[notice.replica_id]
        if not by_writer:
            del by_hash[notice.key_hash]
        if not by_hash:
            del self.unchecked[notice.shard]

    def end_lost(self, node: str, shard: int, dot: Dot) -> None:
        """End the notice of a write that its writer ``node`` reports as lost."""
        writer = self._writers.get(dot.replica_id)
        if writer is None or writer.node != node:
            return
        for key_hash, counter in writer.counters.get(shard, {}).items():
            if counter == dot.counter:
                writer.notices[shard, key_hash].ends_at = -inf

    def _remove(self, writer: NoticedWriter, notice: KnownNotice) -> None:
        self._size -= 1
        del writer.notices[notice.shard, notice.key_hash]
        if notice.key_hash > REFERRAL:
            del writer.counters[notice.shard][notice.key_hash]
        self.check_off(notice)

    def _sweep(self, now: float) -> None:
        self._sweep_at = now + SWEEP_S
        for writer in list(self._writers.values()):
            if writer.is_own:
                continue
            # Making room for further notices keeps a full table from being swept at each message.
            must_make_room = self._size > MAX_NOTICES * 3 // 4
            for notice in list(writer.notices.values()):
                if notice.added_at + KEEP_S > now and not must_make_room:
                    break
                self._remove(writer, notice)
            if not writer.notices:
                del self._writers[writer.replica_id]

    # -- telling others ------------------------------------------------------------------------------------------------

    def news_for(self, now: float, peer: str, since_version: int) -> list[WriterNotices]:
        """The notices for a peer that has been told of the table as it was at ``since_version``.

        If too many writers have news, a referral stands in for those that have just told this node of their writes.
        """
        if self.version == since_version:
            return []
        news = []
        passed: dict[NoticedWriter, list[KnownNotice]] = {}
        for writer in reversed(self._writers.values()):
            if writer.version <= since_version:
                break
            if writer.node == peer or (writer.ends_at <= now and not writer.is_own):
                continue
            changed = takewhile(lambda notice: notice.version > since_version, reversed(writer.notices.values()))
            if writer.is_own:
                news.append(_describe(now, writer, changed, max_keys=len(writer.notices)))
            elif due := [notice for notice in changed if notice.source != peer and notice.ends_at > now]:
                passed[writer] = due

        ranked = _by_urgency(now, passed)
        news += [_describe(now, writer, passed[writer], MAX_PASSED_KEYS) for writer in ranked[:MAX_WRITERS]]
        left_out = [writer for writer in ranked[MAX_WRITERS:] if now < writer.heard_at + URGENT_S]
        if left_out:
            news.append(self._referrals(notice for writer in left_out for notice in passed[writer]))
        return news

    def _referrals(self, left_out: Iterable[KnownNotice]) -> WriterNotices:
        by_version = sorted(left_out, key=attrgetter("version"))
        versions = {notice.shard: notice.version for notice in by_version}
        referrals = [Notice(shard, REFERRAL, version, _ms(URGENT_S)) for shard, version in versions.items()]
        return WriterNotices(self._own, self._referrer_id, 0, referrals)

    def of_shard(self, now: float, shard: int) -> Iterator[WriterNotices]:
        """Yield the notices of other nodes' writes to a shard, as the answer to a referral."""
        for writer in self._writers.values():
            found = (writer.notices.get((shard, key_hash)) for key_hash in (ANY_KEY, *writer.counters.get(shard, ())))
            current = [notice for notice in found if notice is not None and notice.ends_at > now]
            if current and not writer.is_own:
                yield _describe(now, writer, current, MAX_KEYS)

    def current(self, now: float, max_keys: int) -> Iterator[WriterNotices]:
        """Yield the notices that have not ended, this node's first, and then the most urgent."""
        self._add_waiting_writes()
        for writer in _by_urgency(now, (writer for writer in self._writers.values() if writer.ends_at > now)):
            notices = [notice for notice in writer.notices.values() if notice.ends_at > now]
            if notices:
                yield _describe(now, writer, notices, max_keys)


def without_keys(writers: Iterable[WriterNotices]) -> list[WriterNotices]:
    """Fold all notices that name a key, for a node that must not learn which keys were written."""
    return [WriterNotices(each.node, each.replica_id, each.stamp, _folded(each.notices)) for each in writers]


def _supersedes(now: float, counter: int, ends_at: float, known: KnownNotice) -> bool:
    """Whether a notice is news. A lower counter is usually a delayed one, and must not hide the later write."""
    if counter > known.counter:
        return True
    # After a power cut, a writer uses its lost counters again. A lower one counts once the higher one has ended.
    may_replace = counter == known.counter or known.ends_at <= now
    return may_replace and ends_at > known.ends_at + LONGER_LIFE_S


def _by_urgency(now: float, writers: Iterable[NoticedWriter]) -> list[NoticedWriter]:
    """Sort writers: this node, then those that have just told it of their writes, then by their latest write."""
    return sorted(writers, key=lambda each: (each.is_own, now < each.heard_at + URGENT_S, each.ends_at), reverse=True)


def _describe(now: float, writer: NoticedWriter, known: Iterable[KnownNotice], max_keys: int) -> WriterNotices:
    """Convert notices for sending. The latest ``max_keys`` name their keys, unless they have ended."""
    kept: list[Notice] = []
    to_fold: list[Notice] = []
    for notice in sorted(known, key=attrgetter("ends_at"), reverse=True):
        life_s = notice.ends_at - now
        if life_s <= 0:
            to_fold.append(Notice(notice.shard, ANY_KEY, notice.counter, _ms(URGENT_S), notice.first))
        elif len(kept) < max_keys and notice.key_hash > REFERRAL:
            kept.append(Notice(notice.shard, notice.key_hash, notice.counter, _ms(life_s), notice.first))
        else:
            to_fold.append(Notice(notice.shard, notice.key_hash, notice.counter, _ms(life_s), notice.first))
    if to_fold:
        kept += _folded(to_fold)
    return WriterNotices(writer.node, writer.replica_id, writer.stamp, kept)


def _folded(notices: Iterable[Notice]) -> list[Notice]:
    """Merge a writer's notices into one for any key of each shard. Referrals stay referrals."""
    folds: dict[tuple[int, int], Notice] = {}
    for notice in notices:
        key_hash = REFERRAL if notice.key_hash == REFERRAL else ANY_KEY
        fold = folds.get((notice.shard, key_hash), notice)
        counter = max(fold.counter, notice.counter)
        life_ms = max(fold.life_ms, notice.life_ms)
        folds[notice.shard, key_hash] = Notice(notice.shard, key_hash, counter, life_ms, max(fold.first, notice.first))
    return list(folds.values())


def _ms(life_s: float) -> int:
    return min(int(life_s * 1000), NOTICE_MS)
