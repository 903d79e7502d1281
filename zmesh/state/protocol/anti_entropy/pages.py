"""Lists a shard in pages, merges those, and splits deltas and digests into messages of a limited size.

A shard's keys are divided into *buckets*, each with a hash. A node that lacks data sends its bucket hashes and its
*context*, the set of writes that it has seen. The other node lists its items in the buckets that differ, ordered by
bucket, key and *dot* (the id of a write). A *page* is one message of that listing, and a ``Cursor`` marks its end.

The sender of a page keeps no state, because each request and each page has all that the other side needs.

A *delta* is a list of changes to keys, and to *join* it is to merge it into a shard. A *digest* summarizes a shard by
its context and one hash. Throughout, ``piece_bytes`` is the size limit of one message.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import chain
from typing import Final

from zmesh.state.protocol.anti_entropy_messages import (
    Cursor,
    KeyListing,
    PageRequest,
    ShardDigest,
    ShardPage,
)
from zmesh.state.protocol.causal_context import CausalContext, Dot
from zmesh.state.protocol.crdt import CrdtItem, Delta, KeyDelta, Shard, bucket_of, root_hash_of

# A context in a message has at most this many ranges of out-of-order writes. If there are more, all are left out.
MAX_SPANS: Final = 1000
# MessagePack needs at most this much for a number, for the header of a string or list, and for a character.
NUMBER_BYTES: Final = 9
HEAD_BYTES: Final = 5
CHARACTER_BYTES: Final = 4


def list_page(shard: Shard, request: PageRequest, piece_bytes: int) -> ShardPage:
    """Answer a request with the next page of items in the buckets whose hashes differ.

    An item that the requester has already seen is listed only by its dot.
    """
    after = request.after
    # A node that needs only a part of the shard names it in a scope. Only the items from the replicas that have written
    # to that part, the ``writers``, are then compared and listed.
    scope = request.scope
    writers = None if scope is None else scope.writers_in(shard)
    first_bucket = 0 if after is None else after.bucket
    hash_pairs = zip(shard.hashes.buckets(writers), request.buckets, strict=True)
    buckets = tuple(
        bucket for bucket, (ours, theirs) in enumerate(hash_pairs) if ours != theirs and bucket >= first_bucket
    )

    found, until = _fill_page(_walk(shard, buckets, after, writers), request.context, piece_bytes)
    keys = tuple(KeyListing(key, tuple(items), tuple(seen)) for key, (items, seen) in found.items())
    context = shard.committed_context if writers is None else shard.committed_context.of_writers(writers)
    # The page echoes the requester's scope and overall hash, so that the requester can recognize an outdated page.
    scope_tag = None if scope is None else scope.tag
    requester_hash = root_hash_of(request.buckets)
    return ShardPage(
        request.shard, requester_hash, context.shortened(MAX_SPANS), buckets, keys, after, until, scope_tag
    )


# Each key maps to the items that the requester gets in full, and to the dots of those that it has seen.
_ItemsByKey = dict[str, tuple[list[CrdtItem], list[Dot]]]


def _fill_page(
    listing: Iterable[tuple[Cursor, CrdtItem]], requester_context: CausalContext, piece_bytes: int
) -> tuple[_ItemsByKey, Cursor | None]:
    """Take the items that fit, but at least one. Also returns where the page ends, or None if no items are left."""
    found: _ItemsByKey = {}
    size = 0
    last_cursor = None
    for cursor, item in listing:
        is_seen = requester_context.covers(item.dot)
        cost = CHARACTER_BYTES * len(cursor.key)
        cost += dot_bytes(item.dot) if is_seen else item_bytes(item)
        if size and size + cost > piece_bytes:
            return found, last_cursor
        size += cost
        last_cursor = cursor
        items, seen = found.setdefault(cursor.key, ([], []))
        if is_seen:
            seen.append(item.dot)
        else:
            items.append(item)
    return found, None


def _walk(
    shard: Shard, buckets: Sequence[int], after: Cursor | None, writers: Collection[str] | None
) -> Iterator[tuple[Cursor, CrdtItem]]:
    """Yield the committed items after a cursor, in cursor order. Unless ``writers`` is None, yield only theirs."""
    for bucket in buckets:
        for key in shard.hashes.keys(bucket):
            if after is not None and (bucket, key) < (after.bucket, after.key):
                continue
            items = shard.committed_items(key)
            dots = [dot for dot in items if writers is None or dot.replica_id in writers]
            for dot in sorted(dots):
                cursor = Cursor(bucket, key, dot)
                if after is None or cursor > after:
                    yield cursor, items[dot]


def join_page(shard: Shard, page: ShardPage, unhashed: Iterable[tuple[str, Dot]]) -> Delta:
    """Join a page into the shard, and return the changes that were new.

    If the sender has seen a local item in the page's range but does not list it, the item was removed there. That holds
    for the listed buckets, and in any bucket for the ``unhashed`` items, which the request's hashes did not include:
    if the sender had one of those, its bucket would have differed.
    """
    changes: list[KeyDelta] = []
    for listed in page.keys:
        changes += shard.join((KeyDelta(listed.key, listed.items, removed=()),))

    listed_dots_by_key = {listed.key: {*listed.seen, *(item.dot for item in listed.items)} for listed in page.keys}
    hashed = ((key, dot) for bucket in page.buckets for key in shard.hashes.keys(bucket) for dot in shard.items(key))
    removed: dict[str, dict[Dot, None]] = {}
    for key, dot in chain(hashed, unhashed):
        is_absent = dot not in listed_dots_by_key.get(key, ())
        if is_absent and page.context.covers(dot) and _is_within(page, Cursor(bucket_of(key), key, dot)):
            removed.setdefault(key, {})[dot] = None
    changes += shard.join(tuple(KeyDelta(key, (), tuple(dots)) for key, dots in removed.items()))
    return tuple(changes)


def _is_within(page: ShardPage, cursor: Cursor) -> bool:
    return (page.after is None or cursor > page.after) and (page.until is None or cursor <= page.until)


def removals_missed_by_sender(shard: Shard, page: ShardPage) -> Delta:
    """Removals for the items that the other copy still lists, although they are known here to be removed.

    A key is left out if the other copy lacks an item of it. That item may have replaced the removed one, so the removal
    alone would look like a deletion. The other copy gets both with its own download.
    """
    changes = []
    for listed in page.keys:
        ours = shard.committed_items(listed.key)
        dots = (*listed.seen, *(item.dot for item in listed.items))
        removed = tuple(dot for dot in dots if dot not in ours and shard.committed_context.covers(dot))
        if removed and all(map(page.context.covers, ours)):
            changes.append(KeyDelta(listed.key, (), removed))
    return tuple(changes)


# -- sizes: messages are split without encoding them, by the maximum size of each part ---------------------------------


def dot_bytes(dot: Dot) -> int:
    """The maximum size of a dot."""
    return len(dot.replica_id) + NUMBER_BYTES + 2 * HEAD_BYTES


def item_bytes(item: CrdtItem) -> int:
    """The maximum size of an item."""
    value = len(item.value) if isinstance(item.value, bytes) else NUMBER_BYTES
    dots = dot_bytes(item.dot) + sum(map(dot_bytes, item.clock))
    # The last two terms allow for the item's numeric fields, and for the headers of its strings and lists.
    return dots + value + len(item.name) + 5 * NUMBER_BYTES + 5 * HEAD_BYTES


def context_bytes(context: CausalContext) -> int:
    """The maximum size of a context."""
    replica_ids = context.replica_ids
    id_bytes = sum(map(len, replica_ids)) + len(replica_ids) * (NUMBER_BYTES + 3 * HEAD_BYTES)
    # ``cloud`` has each replica's ranges of out-of-order writes. A range is a list of two numbers.
    return id_bytes + sum(map(len, context.cloud.values())) * (2 * NUMBER_BYTES + HEAD_BYTES)


def _change_bytes(change: KeyDelta) -> int:
    added = sum(map(item_bytes, change.added))
    return added + sum(map(dot_bytes, change.removed)) + CHARACTER_BYTES * len(change.key) + 3 * HEAD_BYTES


def cut(delta: Delta, piece_bytes: int) -> Iterator[Delta]:
    """Split a delta into pieces that each fit into a message, in order."""
    if delta and sum(map(_change_bytes, delta)) <= piece_bytes:
        return iter((delta,))
    return _batches((part for change in delta for part in _parts(change, piece_bytes)), _change_bytes, piece_bytes)


def pack(digests: Iterable[ShardDigest], piece_bytes: int) -> Iterator[tuple[ShardDigest, ...]]:
    """Group digests so that each group fits into a message."""
    return _batches(digests, _digest_bytes, piece_bytes)


def _digest_bytes(digest: ShardDigest) -> int:
    size = context_bytes(digest.context) + 2 * NUMBER_BYTES + HEAD_BYTES
    if digest.scope is not None:
        size += sum(len(replica_id) + HEAD_BYTES for replica_id in digest.scope.replica_ids)
        size += sum(CHARACTER_BYTES * len(key) + len(name or b"") + 3 * HEAD_BYTES for key, name in digest.scope.needs)
    return size


def _batches[T](parts: Iterable[T], size_of: Callable[[T], int], piece_bytes: int) -> Iterator[tuple[T, ...]]:
    piece: list[T] = []
    size = 0
    for part in parts:
        cost = size_of(part)
        if piece and size + cost > piece_bytes:
            yield tuple(piece)
            piece = []
            size = 0
        piece.append(part)
        size += cost
    if piece:
        yield tuple(piece)


def _parts(change: KeyDelta, piece_bytes: int) -> Iterator[KeyDelta]:
    """Split a change that is too large for a message.

    Each added item but the last gets its own part. Then come parts with only removals, if needed. The final part has
    the last item, and as many removals as fit. There are two reasons for this order:

    - Nodes notice missing data by the dots of added items. If the transfer breaks off, the receiver lacks the last
      item's dot, and so asks for the rest.
    - If all old items were removed before their replacement arrives, the key would be empty for a moment.
    """
    if _change_bytes(change) <= piece_bytes:
        yield change
        return
    key = change.key
    added = change.added
    removed = change.removed
    for item in added[:-1]:
        yield KeyDelta(key, (item,), ())
    last_items = added[-1:]
    bytes_per_dot = max(map(dot_bytes, removed), default=1)
    free_bytes = piece_bytes - sum(map(item_bytes, last_items))
    dots_per_part = max(piece_bytes // bytes_per_dot, 1)
    dots_in_last_part = max(free_bytes // bytes_per_dot, 1)
    earlier_removals = removed[:-dots_in_last_part]
    for start in range(0, len(earlier_removals), dots_per_part):
        yield KeyDelta(key, (), earlier_removals[start : start + dots_per_part])
    yield KeyDelta(key, last_items, removed[-dots_in_last_part:])
