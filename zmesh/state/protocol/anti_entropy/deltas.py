"""Sends a long context or vector clock once, and then only its changes (docs/spec/10-anti-entropy.md).

A shard's *context* (the writes that a copy has seen) and a value's vector clock have an entry for each writer that
there has ever been. No entry may be forgotten, because a node can return after a year. But few entries change between
two messages, so a sender refers to earlier data, the *base*, and sends only the difference:

- In a digest, the base is the context that was last sent to the same node. After ``{a: 5, b: 7, c: 2}``, the context
  ``{a: 5, b: 9, c: 2}`` is sent as ``{b: 9}``. See ``DigestHistory``.
- For a versioned value, the base is the value that the write has replaced. The new value and its clock are sent as a
  *patch*, which is a list of byte edits. See ``with_patches``.

The receiver restores exactly what the sender has. If it lacks the base, it says so, and gets the full form.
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

# No digest has this serial number, so it marks a context that is sent in full.
NO_BASE: Final = 0
_NOTHING_EXCHANGED: Final = (NO_BASE, CausalContext())


class DigestHistory:
    """Remembers the long contexts that were last exchanged with one node, so that digests can omit what is unchanged.

    Each digest has a serial number. Its field ``bases`` says how to read the context of each shard:

    | the shard's entry in ``bases`` | the context is                     | the receiver remembers it |
    |--------------------------------|------------------------------------|---------------------------|
    | none                           | short, and complete                | no                        |
    | ``NO_BASE``                    | long, and complete                 | yes                       |
    | a serial number                | only the changes since that digest | yes, once it is restored  |
    """

    def __init__(self) -> None:
        # Until its first digest on this connection, the node may have no base at all, so it gets the full form.
        self.has_received_digest = False
        # Both dictionaries map a shard number to the serial of a digest and the full context in it.
        self.sent: dict[int, tuple[int, CausalContext]] = {}
        self._received: dict[int, tuple[int, CausalContext]] = {}

    def abbreviate(self, digest: Digest, serial: int, many_writers: int) -> Digest:
        """Replace each long context with the entries that have grown since it was last sent.

        A context is long if it has more than ``many_writers`` entries.
        """
        shards = []
        bases = {}
        for shard_digest in digest.shards:
            number = shard_digest.shard
            context = shard_digest.context
            is_long = len(context.vector) > many_writers
            if not is_long:
                shards.append(shard_digest)
                continue

            base_serial, base = self.sent.get(number, _NOTHING_EXCHANGED)
            self.sent[number] = serial, context
            # A difference can only add writes, so the context must still have all those of the base.
            if self.has_received_digest and base_serial != NO_BASE and context.includes(base):
                bases[number] = base_serial
                changed_entries = context.of_writers(context.writers_unlike(base))
                shards.append(replace(shard_digest, context=changed_entries))
            else:
                bases[number] = NO_BASE
                shards.append(shard_digest)
        return replace(digest, shards=tuple(shards), serial=serial, bases=tuple(bases.items()))

    def expand(self, digest: Digest) -> tuple[Digest, list[int]]:
        """Undo ``abbreviate``. Also returns the shards that are left out because their bases are unknown."""
        self.has_received_digest = True
        shards = []
        unknown = []
        bases = dict(digest.bases)
        for shard_digest in digest.shards:
            number = shard_digest.shard
            base_serial = bases.get(number, NO_BASE)
            if base_serial != NO_BASE:
                known_serial, context = self._received.get(number, _NOTHING_EXCHANGED)
                if known_serial != base_serial:
                    unknown.append(number)
                    continue
                changed_entries = shard_digest.context
                if changed_entries:
                    context = context.copy()
                    context.join(changed_entries)
                shard_digest = replace(shard_digest, context=context)
            elif not digest.is_answer:
                # A node that asks with a full context may have forgotten its bases, so it gets a full answer.
                self.sent.pop(number, None)
            if number in bases:
                self._received[number] = digest.serial, shard_digest.context
            shards.append(shard_digest)
        return replace(digest, shards=tuple(shards)), unknown


# -- versioned values --------------------------------------------------------------------------------------------------

BLOCK_BYTES: Final = 128  # A patch copies blocks of this size from its base.
# Each block is searched for in this many bytes of the base. After as many bytes of the new data without any match, the
# rest is sent as it is.
WINDOW_BYTES: Final = 4096


def with_patches(shard: Shard, change: KeyDelta) -> KeyDelta:
    """Turn the new versioned values of a change into patches, if the shard still has a base for them.

    The possible bases are in ``shard.patch_bases``, which keeps the last few replaced values that had long clocks.
    """
    # The best base is a value that this change removes. If a concurrent write has removed that value first, a forwarded
    # change no longer lists the removal, but the new value's clock still names the old value.
    named_in_clocks = (dot for dot in reversed(shard.patch_bases) for item in change.added if dot in item.clock)
    for dot in chain(change.removed, named_in_clocks):
        if dot in shard.patch_bases:
            base = shard.patch_bases[dot]
            return replace(change, added=tuple([_patch(item, base) for item in change.added]))
    return change


def _patch(item: CrdtItem, base: CrdtItem) -> CrdtItem:
    """Return the patch that turns ``base`` into ``item``, or the item itself if it cannot be patched.

    A patch travels in the fields of an item: ``name`` has the edits, ``value`` the checksum of the result, and
    ``clock`` the dot of the base. The receiver recognizes it by the value, which is a number instead of bytes.
    """
    if item.kind != ItemKind.VERSIONED:
        return item
    # The edits apply to the item's clock, name and value, which ``encode_history`` encodes together.
    data = encode_history(item)
    edits = encode_edits(list(_find_edits(encode_history(base), data)))
    if len(edits) > MAX_VALUE_BYTES:
        return item
    return replace(item, name=edits, value=short_hash(data), clock=(base.dot,))


def _find_edits(base: bytes, data: bytes) -> Iterator[Edit]:
    """Yield the edits that turn ``base`` into ``data``.

    Each edit skips some bytes of the base, copies some bytes of it, and then inserts new bytes. For example,
    ``(2, 3, b"xy")`` turns ``b"abcde"`` into ``b"cdexy"``.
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
            # Only a write that is new here is restored. Joining would ignore any other.
            restored = _apply_patch(shard, change.key, item)
            if restored is None:
                return None
            added.append(restored)
    return replace(change, added=tuple(added))


def _apply_patch(shard: Shard, key: str, patch: CrdtItem) -> CrdtItem | None:
    """Undo ``_patch``. Returns None if the base is unknown here, or the result has the wrong checksum."""
    base_dot = patch.clock[0]
    edits = patch.name
    checksum = patch.value
    base = shard.items(key).get(base_dot) or shard.patch_bases.get(base_dot)
    if base is None:
        return None
    data = b"".join(_apply_edits(encode_history(base), decode_edits(edits)))
    if short_hash(data) != checksum:
        return None
    clock, name, value = decode_history(data)
    return replace(patch, name=name, value=value, clock=clock)


def _apply_edits(base: bytes, edits: list[Edit]) -> Iterator[bytes]:
    position = 0
    for skipped, copied, inserted in edits:
        start = position + skipped
        position = start + copied
        yield base[start:position] + inserted
