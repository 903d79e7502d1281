"""References to the large values that a Raft replica keeps on its disk (docs/design/11-state-files.md).

A new value stays in memory, like the log entry that wrote it. The next snapshot writes it to the disk once, and from
then on the store and all later snapshots have only a ``ValueReference``. References never leave their replica.

A snapshot is divided into *pieces*. A piece has values in two places: in its ``items``, the store's keys, and in its
``answers``, the results that the store remembers in case a client's session repeats a command.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from hashlib import sha256
from itertools import count
from typing import Any, Final
from weakref import WeakValueDictionary

import msgspec
from msgspec.structs import asdict, astuple, replace

from zmesh.base.decoders import LateDecoder
from zmesh.state.protocol.kv_codec import encode_piece
from zmesh.state.protocol.kv_store import KIB, KeyValue, Piece, ReadResult, SessionAnswer, StoreSnapshot, TxnDone

# Large values are identified by their numbers.
Values = dict[int, bytes]
# A batch has encoded pieces of a snapshot, and the values that must be stored with them.
PieceBatch = tuple[list[bytes], Values]

# Values above this size move to the disk. A reference takes a tenth of this in memory.
MAX_INLINE_BYTES: Final = 4 * KIB
# One disk commit writes about this many bytes of values, so that writes of the log never wait long.
BATCH_BYTES: Final = 4 * KIB * KIB
# One disk commit writes about this many bytes of snapshot pieces, which the event loop encodes in a few milliseconds.
BATCH_PIECE_BYTES: Final = 64 * KIB


class ValueReference:
    """Stands in for the bytes of a value on the disk: it has their length, and compares as they do.

    Only ``bytes()``, ``<`` and ``>`` read the disk, and block. zmesh orders a value only when STRONG overwrites it.
    """

    __slots__ = ("__weakref__", "_read", "digest", "number", "size")

    def __init__(self, number: int, size: int, digest: bytes, read: Callable[[int], bytes]) -> None:
        self.number = number
        self.size = size
        self.digest = digest
        self._read = read

    def __len__(self) -> int:
        return self.size

    def __bytes__(self) -> bytes:
        return self._read(self.number)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, bytes) and len(other) == self.size and sha256(other).digest() == self.digest

    def __lt__(self, other: bytes) -> bool:
        return bytes(self) < other

    def __gt__(self, other: bytes) -> bool:
        return bytes(self) > other


def is_movable(value: bytes) -> bool:
    """Whether this is a large value, and not a reference."""
    return type(value) is bytes and len(value) > MAX_INLINE_BYTES


def references_in(message: object) -> list[ValueReference]:
    """Find the references in a message. The encoder walks it, and passes each object of an unknown type to its hook."""
    found: list[ValueReference] = []
    msgspec.msgpack.encode(message, enc_hook=found.append)
    return found


class _StoredPiece(Piece, frozen=True):
    """A piece of a snapshot as it is stored on the disk, with b"" in place of each large value.

    ``references`` maps the position of each such value (see ``_map_values``) to its (number, size, digest).
    """

    references: dict[int, tuple[int, int, bytes]] = msgspec.field(default_factory=dict)


_stored_decoder: Final = LateDecoder(_StoredPiece)


class ValueIndex:
    """Numbers the values on one disk, and knows which of them are still needed.

    A value is needed while its reference object exists: in a key, a session's answer, the log, a reply that is being
    prepared, or a snapshot. So no holder has to release anything, and a crash leaves no count to repair.
    """

    def __init__(self, sizes: dict[int, int], read: Callable[[int], bytes]) -> None:
        """``sizes`` has the length of each value on the disk, by number. ``read`` returns one value, and blocks."""
        self._sizes = sizes
        self._read = read
        self._numbers = count(max(sizes, default=0) + 1)
        self._references: WeakValueDictionary[int, ValueReference] = WeakValueDictionary()

    def add(self, value: bytes, new_values: Values) -> Any:
        """Return a reference to a large value, and put the value in ``new_values``. Return others unchanged."""
        if not is_movable(value):
            return value
        number = next(self._numbers)
        new_values[number] = value
        self._sizes[number] = len(value)
        return self._reference(number, len(value), sha256(value).digest())

    def _reference(self, number: int, size: int, digest: bytes) -> ValueReference:
        if self._sizes.get(number) != size:
            raise LookupError(f"large value {number} of the Raft snapshot is missing")
        return self._references.setdefault(number, ValueReference(number, size, digest, self._read))

    def unpack(self, data: bytes) -> Piece:
        """Decode a piece from the disk. Raises ``LookupError`` if one of its values is not there."""
        *fields, references = astuple(_stored_decoder.decode(data))

        def restore(position: int, value: bytes) -> object:
            return self._reference(*references[position]) if position in references else value

        piece = Piece(*fields)
        if references:
            return _map_values(piece, restore)
        return piece

    def take_unused(self) -> Iterator[list[int]]:
        """Forget the values that nothing refers to. Returns their numbers in batches, for the caller to delete."""
        unused = {number: self._sizes.pop(number) for number in list(self._sizes) if number not in self._references}
        return batched(unused, unused.__getitem__)


class SnapshotPacker:
    """Encodes the pieces of one snapshot for the disk. Its large values stay there as long as this object exists."""

    def __init__(self, values: ValueIndex) -> None:
        # This counts the encoded pieces, without their large values.
        self.size_bytes = 0
        # ``batches`` collects here the pieces in which it has replaced values by references.
        self.changed: list[Piece] = []
        self._values = values
        # Holding the references keeps ``ValueIndex`` from reporting their values as unused.
        self._references: list[ValueReference] = []

    def pack(self, piece: Piece) -> tuple[Piece, bytes, Values]:
        """Return the piece with references, its encoding, and the values that are not on the disk yet."""
        new_values: Values = {}
        references = {}

        def extract(position: int, value: object) -> object:
            if not isinstance(value, ValueReference):
                return value
            self._references.append(value)
            references[position] = value.number, value.size, value.digest
            return b""

        # ``piece`` gets references in place of its large values. ``stored`` gets b"" there, and lists the references.
        stored = piece
        # Skip the work if the piece cannot have a large value. Those in answers are too deeply nested to check here.
        if piece.answers or max([len(item.value) for item in piece.items], default=0) > MAX_INLINE_BYTES:
            piece = _map_values(piece, lambda _, value: self._values.add(value, new_values))
            stored = _map_values(piece, extract)
        if references:
            stored = _StoredPiece(**asdict(stored), references=references)
        data = encode_piece(stored)
        self.size_bytes += len(data)
        return piece, data, new_values

    def batches(self, snapshot: StoreSnapshot) -> Iterator[PieceBatch]:
        """Pack a whole snapshot, with one batch for each disk commit."""
        pieces: list[bytes] = []
        values: Values = {}
        full_at_bytes = BATCH_PIECE_BYTES
        for piece, data, new_values in map(self.pack, snapshot.pieces()):
            pieces.append(data)
            if new_values:
                values |= new_values
                self.changed.append(piece)
            is_full = self.size_bytes >= full_at_bytes or sum(map(len, values.values())) >= BATCH_BYTES
            if piece.is_last or is_full:
                yield pieces, values
                pieces = []
                values = {}
                full_at_bytes = self.size_bytes + BATCH_PIECE_BYTES


def _map_values(piece: Piece, change: Callable[[int, bytes], object]) -> Piece:
    """Replace each value with ``change(position, value)``: first those in the sessions' answers, then the keys'."""
    positions = count()

    def of_item(item: KeyValue) -> KeyValue:
        value = change(next(positions), item.value)
        return item if value is item.value else replace(item, value=value)

    def of_read(read: int | ReadResult) -> int | ReadResult:
        return read if isinstance(read, int) else ReadResult(tuple(map(of_item, read.items)), read.more)

    def of_answer(answer: SessionAnswer) -> SessionAnswer:
        if not isinstance(answer.result, TxnDone):
            return answer
        return replace(answer, result=replace(answer.result, answers=tuple(map(of_read, answer.result.answers))))

    return replace(piece, answers=tuple(map(of_answer, piece.answers)), items=tuple(map(of_item, piece.items)))


def batched[T](items: Iterable[T], size_of: Callable[[T], int]) -> Iterator[list[T]]:
    """Split items into lists of about ``BATCH_BYTES``."""
    batch = []
    size = 0
    for item in items:
        batch.append(item)
        size += size_of(item)
        if size >= BATCH_BYTES:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch
