"""Sends a long context or vector clock once, and then only its changes (docs/spec/10-anti-entropy.md).

Both have an entry for each writer that there has ever been, and no entry may be forgotten, because a node can return
after a year. The receiver restores exactly what the sender has, so merging is the same as with nodes before version
0.8, which get everything in full. A receiver that lacks the *base* of a delta says so, and gets the full form too.

The base is the earlier data that the changes refer to. For the context in a digest, it is the context that was last
sent to the same node (``DigestHistory``). For a versioned value with its vector clock, it is the value that the write
has replaced, and the new value is sent as a *patch*: a list of byte edits (``with_patches``).
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import Final

from msgspec.structs import replace

from zmesh.state.protocol.anti_entropy_codec import Edit, decode_edits, decode_history, encode_edits, encode_history
from zmesh.state.protocol.anti_entropy_messages import Digest
from zmesh.state.protocol.causal_context import CausalContext
from zmesh.state.protocol.crdt import MAX_VALUE_BYTES, CrdtItem, ItemKind, KeyDelta, Shard
from zmesh.state.protocol.interests import short_hash


class DigestHistory:
    """Remembers the long contexts that were last exchanged with one node, so that digests can omit what is unchanged.

    Each digest has a serial number. An abbreviated context names the serial of its base, and the serial 0 stands for a
    full context that the receiver should remember.
    """

    def __init__(self) -> None:
        self.takes_deltas = False  # The node has shown that it is of version 0.8 or later.
        # Both dictionaries map a shard number to the serial of a digest and the full context in it.
        self.sent: dict[int, tuple[int, CausalContext]] = {}
        self._received: dict[int, tuple[int, CausalContext]] = {}

    def abbreviate(self, digest: Digest, serial: int, many_writers: int) -> Digest:
        """Replace each long context with the entries that have grown since it was last sent."""
        shards = []
        bases = {}
        for described in digest.shards:
            context = described.context
            if len(context.vector) > many_writers:
                base_serial, base = self.sent.get(described.shard, (0, context))
                self.sent[described.shard] = serial, context
                # The context goes in full, unless the node takes deltas and has a base from which it has only grown.
                bases[described.shard] = 0
                if self.takes_deltas and base_serial and context.includes(base):
                    bases[described.shard] = base_serial
                    described = replace(described, context=context.of_writers(context.writers_unlike(base)))
            shards.append(described)
        return replace(digest, shards=tuple(shards), serial=serial, bases=tuple(bases.items()))

    def expand(self, digest: Digest) -> tuple[Digest, list[int]]:
        """Undo ``abbreviate``. Also returns the shards that are left out because their bases are unknown."""
        self.takes_deltas = digest.serial > 0
        shards = []
        unknown = []
        bases = dict(digest.bases)
        for described in digest.shards:
            number = described.shard
            base_serial = bases.get(number)
            if base_serial:
                serial, context = self._received.get(number, (0, described.context))
                if serial != base_serial:
                    unknown.append(number)
                    continue
                if described.context:
                    context = context.copy()
                    context.join(described.context)
                described = replace(described, context=context)
            elif not digest.is_answer:
                self.sent.pop(number, None)  # The node may have forgotten the base, so it gets a full answer.
            if number in bases:
                self._received[number] = digest.serial, described.context
            shards.append(described)
        return replace(digest, shards=tuple(shards)), unknown


# -- versioned values --------------------------------------------------------------------------------------------------

BLOCK_BYTES: Final = 128  # A patch copies blocks of this size from its base.
# Each block is searched for in this many bytes of the base. After as many bytes of the new data without any match, the
# rest is sent as it is.
WINDOW_BYTES: Final = 4096


def with_patches(shard: Shard, change: KeyDelta) -> KeyDelta:
    """Express the versioned values of a change as edits of a value with a long history that it has replaced."""
    # Look for the base among the values that the change removes, and then among those in its clock. A forwarded change
    # omits a removal that a concurrent write has already made, but its clock still names that value.
    seen = (dot for dot in reversed(shard.replaced) for item in change.added if dot in item.clock)
    base = next((shard.replaced[dot] for dot in chain(change.removed, seen) if dot in shard.replaced), None)
    if base is None:
        return change
    return replace(change, added=tuple([_patch(item, base) for item in change.added]))


def _patch(item: CrdtItem, base: CrdtItem) -> CrdtItem:
    """Return the patch that turns ``base`` into ``item``, or the item itself if it cannot be patched.

    A patch travels in the fields of an item: ``name`` has the edits, ``value`` the checksum of the result, and
    ``clock`` the dot of the base. The receiver recognizes it by the value, which is a number instead of bytes.
    """
    if item.kind != ItemKind.VERSIONED:
        return item
    data = encode_history(item)
    edits = encode_edits(list(_find_edits(encode_history(base), data)))
    if len(edits) > MAX_VALUE_BYTES:
        return item
    return replace(item, name=edits, value=short_hash(data), clock=(base.dot,))


def _find_edits(base: bytes, data: bytes) -> Iterator[Edit]:
    """Yield the edits that turn ``base`` into ``data``.

    Each edit skips some bytes of the base, copies some bytes of it, and then inserts new bytes.
    """
    skipped = 0
    copied = 0
    # The last matching block ends at these offsets.
    base_offset = 0
    data_offset = 0
    for start in range(0, len(data), BLOCK_BYTES):
        block = data[start : start + BLOCK_BYTES]
        found = base.find(block, base_offset, base_offset + WINDOW_BYTES)
        if found < 0 and start - data_offset > WINDOW_BYTES:
            break
        if found < 0:
            continue
        # This block does not continue the previous match, so finish that edit and begin another.
        if found > base_offset or start > data_offset:
            yield skipped, copied, data[data_offset:start]
            skipped = found - base_offset
            copied = 0
        copied += len(block)
        base_offset = found + len(block)
        data_offset = start + len(block)
    yield skipped, copied, data[data_offset:]


def without_patches(shard: Shard, change: KeyDelta) -> KeyDelta | None:
    """Undo ``with_patches``, or return None if a base is unknown here. Raises ``ProtocolViolation``."""
    added = []
    for item in change.added:
        is_patch = item.kind == ItemKind.VERSIONED and not isinstance(item.value, bytes) and bool(item.clock)
        if not is_patch:
            added.append(item)
        elif not shard.context.covers(item.dot):
            base_dot = item.clock[0]
            base = shard.items(change.key).get(base_dot) or shard.replaced.get(base_dot)
            if base is None:
                return None
            data = b"".join(_apply_edits(encode_history(base), decode_edits(item.name)))
            if short_hash(data) != item.value:
                return None
            clock, name, value = decode_history(data)
            added.append(replace(item, name=name, value=value, clock=clock))
    return replace(change, added=tuple(added))


def _apply_edits(base: bytes, edits: list[Edit]) -> Iterator[bytes]:
    position = 0
    for skipped, copied, inserted in edits:
        position += skipped + copied
        yield base[position - copied : position] + inserted
