"""Gives a shard the history that many killed writers leave, without running them."""

from __future__ import annotations

from hashlib import blake2b

from zmesh.state.protocol.causal_context import Dot
from zmesh.state.protocol.crdt import CrdtItem, ItemKind, KeyDelta, Shard, shard_of
from zmesh.state.versioned import HEAD

COUNTER = "starts"
NUMBER = shard_of(COUNTER)
KEY = next(key for key in map("last start/{}".format, range(9999)) if shard_of(key) == NUMBER)


def former_writer(number: int) -> str:
    return f"task-{number}~{blake2b(b'%d' % number, digest_size=4).hexdigest()}"


def add_former_writers(shard: Shard, count: int, first: int = 0) -> None:
    """Each writer has added 1 to ``COUNTER``, and has then replaced the value of ``KEY``."""
    writers = sorted(map(former_writer, range(first, first + count)))
    totals = tuple(CrdtItem(Dot(writer, 1), ItemKind.COUNTER, b"", 1, 0, 0, 1, ()) for writer in writers)
    *replaced, last = (Dot(writer, 2) for writer in writers)
    value = CrdtItem(last, ItemKind.VERSIONED, b"", HEAD.pack(0, 0, 0) + b"old", 1, 0, count, tuple(replaced))
    shard.join((KeyDelta(COUNTER, totals, ()), KeyDelta(KEY, (value,), tuple(replaced))))
