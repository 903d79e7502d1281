"""Encoding of anti-entropy's messages and of the weak store's rows (docs/spec/10-anti-entropy.md).

*Anti-entropy* is the protocol by which the copies of a shard exchange the writes that they lack. An *item* is the data
of one write. Its writer, a *replica*, numbers its writes from 1.

The structures of ``crdt.py`` and ``anti_entropy_messages.py`` define the format and its limits.
Only a ``CausalContext`` has another form in memory. Surplus elements at the end of an array are ignored.

A context is the set of writes that a copy has seen. It is encoded with one entry for each writer: ``["a", 3, [[7,
8]]]`` stands for the writes 1 to 3, 7 and 8 of the replica id "a". In memory, the 3 is in the context's ``vector``, and
the ranges after the gap are in its ``cloud``.

A versioned item may be sent as a *patch*: a list of edits to its *base*, an item that the receiver already has.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct

from zmesh.base.decoders import LateDecoder
from zmesh.errors import ProtocolViolation
from zmesh.state.protocol.anti_entropy_messages import Message
from zmesh.state.protocol.causal_context import MAX_REPLICA_ID_CHARS, CausalContext, Dot
from zmesh.state.protocol.crdt import MAX_SUM, MAX_VALUE_BYTES, CrdtItem

_Count = Annotated[int, Meta(ge=0, le=MAX_SUM)]
_WriteNumber = Annotated[int, Meta(ge=1, le=MAX_SUM)]
_Bytes = Annotated[bytes, Meta(max_length=MAX_VALUE_BYTES)]
# An edit has the number of bytes of the base to skip, the number to copy, and the bytes to insert after them.
Edit = tuple[_Count, _Count, bytes]
# An item's *history* is the three parts that a patch edits: its vector clock, its name and its value.
History = tuple[tuple[Dot, ...], _Bytes, _Bytes]


class _ReplicaContext(Struct, array_like=True, gc=False):
    """A context's part for one replica id: all writes up to ``last``, and spans of later ones."""

    replica_id: Annotated[str, Meta(min_length=1, max_length=MAX_REPLICA_ID_CHARS)]
    last: _Count
    spans: list[tuple[_WriteNumber, _WriteNumber]]


class _WireContext(Struct, array_like=True, gc=False):
    """Gives a context's list a named type. msgspec analyzes a ``Struct`` once, but other types for each conversion."""

    entries: list[_ReplicaContext]


def _encode_context(value: object) -> object:
    if isinstance(value, CausalContext):
        replica_ids = dict.fromkeys((*value.vector, *value.cloud))
        return [
            (replica_id, value.vector.get(replica_id, 0), value.cloud.get(replica_id, ())) for replica_id in replica_ids
        ]
    raise NotImplementedError(type(value))


def _decode_context(_: type, value: object) -> CausalContext:
    """Build a context from its wire form. Raises ``msgspec.ValidationError`` or ``ValueError`` if that is invalid."""
    return _context_of(msgspec.convert((value,), _WireContext).entries)


def _context_of(found: list[_ReplicaContext]) -> CausalContext:
    if any(first > last for entry in found for first, last in entry.spans):
        raise ValueError("invalid range of updates: its end is before its start")
    vector = {entry.replica_id: entry.last for entry in found if entry.last}
    return CausalContext(vector, {entry.replica_id: entry.spans for entry in found if entry.spans})


_encode = msgspec.msgpack.Encoder(enc_hook=_encode_context).encode
# A ``LateDecoder`` is a MessagePack decoder that is built at its first use.
_message_decoder = LateDecoder(Message, dec_hook=_decode_context)
_items_decoder = LateDecoder(tuple[CrdtItem, ...])
_context_decoder = LateDecoder(tuple[CausalContext, _Count], dec_hook=_decode_context)
_entry_decoder = LateDecoder(_ReplicaContext)
_edits_decoder = LateDecoder(list[Edit])
_history_decoder = LateDecoder(History)


def encode_anti_entropy(message: Message) -> bytes:
    """Encode a message as a payload."""
    return _encode(message)


def decode_anti_entropy(data: bytes) -> Message:
    """Decode the message in a payload. Raises ``ProtocolViolation``."""
    message: Message = _decode(_message_decoder, data)
    return message


def encode_items(items: Iterable[CrdtItem]) -> bytes:
    """Encode a row of the weak store's file."""
    return _encode(items)


def decode_items(data: bytes) -> tuple[CrdtItem, ...]:
    """Decode the result of ``encode_items``. Raises ``ProtocolViolation``."""
    items: tuple[CrdtItem, ...] = _decode(_items_decoder, data)
    return items


def encode_context(context: CausalContext, last_counter: int) -> bytes:
    """Encode a shard's context for the weak store's file, with the number of this replica's last write."""
    return _encode((context, last_counter))


def decode_context(data: bytes) -> tuple[CausalContext, int]:
    """Decode the result of ``encode_context``. Raises ``ProtocolViolation``."""
    context, last_counter = _decode(_context_decoder, data)
    return context, last_counter


def encode_entry(context: CausalContext, replica_id: str) -> bytes:
    """Encode one writer's part of a context. A shard with many writers stores each part in a row of its own."""
    return _encode((replica_id, context.vector.get(replica_id, 0), context.cloud.get(replica_id, ())))


def decode_entries(rows: Iterable[bytes]) -> CausalContext:
    """Build a context from the rows that ``encode_entry`` has made."""
    return _context_of([_decode(_entry_decoder, row) for row in rows])


def encode_history(item: CrdtItem) -> bytes:
    """Encode the parts of an item that a patch edits. The user's data comes last."""
    return _encode((item.clock, item.name, item.value))


def decode_history(data: bytes) -> History:
    history: History = _decode(_history_decoder, data)
    return history


def encode_edits(edits: list[Edit]) -> bytes:
    return _encode(edits)


def decode_edits(data: bytes) -> list[Edit]:
    edits: list[Edit] = _decode(_edits_decoder, data)
    return edits


def _decode(decoder: LateDecoder[Any], data: bytes) -> Any:
    try:
        return decoder.decode(data)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise ProtocolViolation("malformed_anti_entropy", str(error)) from None
