"""``StoredSpan``, and how it is stored in the three columns of a row: (row, head, payload).

A node keeps durable messages in its *journal*, an SQLite file: outgoing ones in the table ``outbox``, and received ones
in ``inbox``. The versions named below are those of that file's format.

A *sequence* is the numbered messages from one journal to one agent at one priority. A *span* is a run of consecutive
messages of a sequence. ``row`` is the span's primary key, ``head`` its metadata, and ``payload`` its contents.

SQLite does not check the contents of its pages, so each row has checksums. The head has all fields of a span, and the
payload's length and CRC-32. The head's own CRC-32 also covers the row's number, and so detects a row in the wrong
place. A span can be checked without reading its payload. (The fields have no columns of their own: the checksum needs
them packed anyway, and SQLite binds three values faster than twelve.)

A row's number has the sequence in its upper bits and the number of its last message in the lower ones. So the rows of
a sequence are adjacent and in order, and need no index. A span keeps its row when its first messages have *ended*,
which means that they need no further delivery attempt.

The payload of a single message is stored as it was sent. Several payloads are stored as a MessagePack array. Files of
version 1 have only rows of one message.

A head has the following parts, in this order. Flags in the byte of the message type say which optional parts exist.

- The fixed-size fields (``_FIELDS``).
- With the flag ``SEVERAL``: the number of messages, in four bytes.
- With the flag ``MIXED``: the sending agent of each message, in eight bytes each.
- The durable id of the first message.
- ``from_node`` in the inbox, or ``target`` in the outbox. From version 3 on, this string may continue with a NUL, the
  character ``REASSIGNABLE`` if the sender keeps a copy, and the group to which the messages were published.
- With the flag ``TRACED`` (version 3): the headers of a trace, then their length in four bytes.
- With the flag ``EXTENDED`` (version 4): a MessagePack array, then its length in four bytes.
- The head's CRC-32.

The array of ``EXTENDED`` has ``producer_id``, the ``target`` in the inbox, ``node``, ``origin``, ``earlier_attempts``
and ``is_poison_candidate``. From version 5 on, it ends with the encoding, unless that is BYTES. From storage format 15
on, messages whose sender has chosen their ids have the encoding in any case, and after it the list ``given_ids``.

From storage format 14 on, a ``pin`` is stored as JSON in the header ``PIN_HEADER``.

Delivery attempts are not counted in these rows, but in the table ``attempts``. From version 4 on, a count of -1 there
marks a message that has ended.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from contextlib import suppress
from typing import Final, NamedTuple
from zlib import crc32

from msgspec import DecodeError, Struct, json, msgpack
from msgspec.structs import replace

from zmesh.base.model import Encoding
from zmesh.base.records import Pin
from zmesh.base.sqlite.journal import Row
from zmesh.errors import check
from zmesh.messaging.durable.storage.sender_epochs import UNKNOWN

NUMBER_BITS: Final = 43  # This width of a message number lasts 339 days at 300,000 messages per second.
MAX_NUMBER: Final = (1 << NUMBER_BITS) - 1
# If ``StoredSpan.follows`` has this value, the span is stored whatever its sequence's last number is.
UNCHECKED: Final = (1 << 64) - 1
CHECKSUM_BYTES: Final = 4
PIN_HEADER: Final = "zmesh-pin"


class StoredSpan(Struct):
    """Consecutive messages of one sequence that were sent or received together. They share one row.

    The messages have the numbers ``first`` to ``last``, inclusive. Storing, sending and deleting a span costs little
    more than a single message.

    The outbox and the inbox share this class. A message has *ended* when it needs no further attempt. A *work item* is
    a message that any of several agents may handle, and that can be *reassigned* from one to another.
    """

    to_agent: int
    priority: int
    first: int
    last: int
    senders: list[int]  # The list has the sending agent of each message.
    message_type: int
    message_id: str  # The first message has this durable id, and the others count upwards from it.
    timestamp_ms: int
    expires_ms: int  # The time is by this machine's wall clock. With 0, the messages never expire.
    payloads: list[bytes] | None  # None means that the payloads must be read from the journal.
    payload_bytes: int

    # In the inbox, these identify the node that sent the span, and its journal.
    from_node: str = ""
    journal_id: bytes = b""
    # The inbox stores the span only if its sequence currently ends at this number, which is 0 for an empty sequence.
    follows: int = UNCHECKED
    row: int = 0  # ``pack_row`` sets this primary key.

    attempts: dict[int, int] = {}  # Maps a message's number to its count of delivery attempts.
    group: str = ""  # The messages were published to this group, if any.
    is_reassignable: bool = False  # The sender keeps a copy, and may reassign the span (inbox only).
    payload_checksum: int = 0
    # This many messages have ended out of order. They stay in the span, because it can shrink only at its front.
    ended_out_of_order: int = 0
    trace: dict[str, str] | None = None  # A traced message is a span by itself, with these headers.
    # This identifies the sender's process that numbered the messages. It is ``UNKNOWN`` in rows before version 4.
    producer_id: int = UNKNOWN
    oldest: int = 0  # When the span was stored, the sender had no messages of the sequence below this number.

    # A work item was sent to this capability or queue group (see ``encode_target`` in ``locator.py``).
    target: str = ""
    pin: Pin | None = None  # Messages to a capability that are no work items have this instead of a target.
    # ``to_agent`` is on this node. The outbox sets it for work items, and for other messages that it keeps until they
    # are handled. Dead letters that were never sent have it too.
    node: str = ""
    origin: str = ""  # If another node has taken the work over, this names the original sender's node.
    earlier_attempts: int = 0  # A span of a single message has had this many attempts at other agents.
    # A node was lost while it had these messages, so one of them may have crashed that node.
    is_poison_candidate: bool = False

    may_defer_outcome: bool = False  # The sender is unlikely to wait for the outcome (inbox only, and not stored).
    encoding: Encoding = Encoding.BYTES
    # The ids that the sender chose, one for each message. Without them, handlers see the durable ids. Spans may share
    # this list, so it is never changed once the messages are numbered.
    given_ids: list[str] | None = None
    expires_at: float | None = None  # This is ``expires_ms`` on a clock that nobody can set (not stored).
    from_certificate: bytes = b""  # ``from_node`` had this certificate when the span arrived (not stored).

    @property
    def sender_node(self) -> str:
        """In the inbox: the sender's node as the handler and the policy see it."""
        return self.origin or self.from_node

    @property
    def address(self) -> str | Pin:
        """The span's target or pin, or "" if the messages were sent to an agent id."""
        return self.target or self.pin or ""

    def part(self, first: int, last: int, payloads: list[bytes]) -> StoredSpan:
        """Return the messages ``first`` to ``last`` as a new span. ``payloads`` are the whole span's payloads."""
        begin = first - self.first
        end = 1 + last - self.first
        return replace(
            self,
            first=first,
            last=last,
            senders=self.senders[begin:end],
            message_id=next(self.ids_from(first)),
            given_ids=self.given_ids and self.given_ids[begin:end],
            payloads=payloads[begin:end],
            payload_bytes=sum(map(len, payloads[begin:end])),
            attempts={},
            ended_out_of_order=0,
            earlier_attempts=self.attempts.get(first, self.earlier_attempts) if first == last else 0,
        )

    def given_id(self, number: int) -> str:
        """The id that the sender chose for a message, or ""."""
        return self.given_ids[number - self.first] if self.given_ids else ""

    def visible_id(self, number: int) -> str:
        """The ``message_id`` that the handler and the receipt show for a message."""
        return self.given_id(number) or next(self.ids_from(number))

    def ids(self) -> list[str]:
        """The durable ids of the messages."""
        return list(self.ids_from(self.first))

    def ids_from(self, number: int) -> Iterator[str]:
        """Lazily generate the durable ids of the messages from this number on."""
        return consecutive_ids(self.message_id, 1 + self.last - self.first, number - self.first)

    def row_of(self, number: int) -> int:
        """The row that this message would have as a span by itself."""
        return self.row - self.last + number

    def end(self, first: int, last: int) -> bool:
        """Mark these messages as ended. Returns whether all have ended.

        For example, in the span 1-5, ending 4-5 only counts two messages. Ending 1-3 then shrinks the span to 4-5,
        which that count covers, so the result is True.
        """
        if first > self.first:
            # These messages are not at the front, so they cannot be removed, and are only counted.
            self.ended_out_of_order += 1 + last - first
        else:
            self.drop_before(last + 1)
        return self.first + self.ended_out_of_order > self.last

    def drop_before(self, number: int) -> None:
        """Remove the messages before this one, which have ended."""
        gone = number - self.first
        if gone > 0:
            if number <= self.last:
                self.message_id = next(self.ids_from(number))
            self.first = number
            del self.senders[:gone]
            if self.given_ids is not None:
                self.given_ids = self.given_ids[gone:]
            if self.payloads is not None:
                del self.payloads[:gone]


def consecutive_ids(first_id: str, count: int, skipped: int = 0) -> Iterator[str]:
    """The ids of a span's ``count`` messages, without the first ``skipped``."""
    if count == 1:
        return iter((first_id,))
    prefix, _, text = first_id.rpartition(":")
    first = int(text, 16)
    # ``map`` with a %-template makes the ids without a Python call for each message.
    template = prefix.replace("%", "%%") + ":%x"
    return map(template.__mod__, range(first + skipped, first + count))


class _Extension(NamedTuple):
    """The fields of ``StoredSpan`` that a head has only with the flag ``EXTENDED``."""

    producer_id: int = UNKNOWN
    target: str = ""
    node: str = ""
    origin: str = ""
    earlier_attempts: int = 0
    is_poison_candidate: bool = False
    encoding: Encoding = Encoding.BYTES
    given_ids: list[str] | None = None


# These are: row, receiving agent, first sending agent, ``follows``, ``expires_ms``, ``timestamp_ms``, priority, message
# type with flags, the payload's CRC-32, the payload's length, and the length of the message id.
_FIELDS: Final = struct.Struct("<QQQQqqBBIIB")
# A head has the field ``follows`` in these bytes.
FOLLOWS_BYTES: Final = slice(24, 32)
_COUNT: Final = struct.Struct("<I")
SEVERAL = 0x80
MIXED = 0x40
TRACED = 0x20
EXTENDED = 0x10
_GROUP_SEPARATOR: Final = "\0"
REASSIGNABLE: Final = "\1"
_payloads_decoder: Final = msgpack.Decoder(list[bytes])
_trace_decoder: Final = msgpack.Decoder(dict[str, str])
_extension_decoder: Final = msgpack.Decoder(_Extension)
_NO_EXTENSION: Final = _Extension()


def number_of(row: int) -> int:
    """The number of the last message in a row."""
    return row & MAX_NUMBER


def size_in_row(span: StoredSpan) -> int:
    """The ``payload_bytes`` that a span has when it is read from its row."""
    return len(msgpack.encode(span.payloads)) if span.payloads and len(span.payloads) > 1 else span.payload_bytes


def part_of(span: StoredSpan, number: int, message_id: str = "") -> StoredSpan:
    """One message of a span as a span by itself. The span must have its payloads.

    Unlike ``StoredSpan.part``, this leaves ``earlier_attempts`` and ``ended_out_of_order`` as they are.
    """
    at = number - span.first
    payload = (span.payloads or [])[at]
    return replace(
        span,
        first=number,
        last=number,
        senders=[span.senders[at]],
        message_id=message_id or span.ids()[at],
        given_ids=span.given_ids and [span.given_ids[at]],
        payloads=[payload],
        payload_bytes=len(payload),
        attempts={},
    )


def pack_row(sequence: int, span: StoredSpan) -> Row:
    """Build a row with its checksums, and set ``span.row`` to its number.

    Raises ``struct.error`` if a number is out of range.
    """
    check(0 < span.first <= span.last <= MAX_NUMBER, "a sequence number is outside the range 1 to 2^43 - 1")
    row = span.row = sequence << NUMBER_BITS | span.last
    payloads = span.payloads or []
    senders = span.senders
    type_and_flags = span.message_type
    payload = payloads[0]

    count_and_senders = b""
    if len(payloads) > 1:
        type_and_flags |= SEVERAL
        payload = msgpack.encode(payloads)
        count_and_senders = _COUNT.pack(len(payloads))
        has_mixed_senders = senders.count(senders[0]) != len(senders)
        if has_mixed_senders:
            type_and_flags |= MIXED
            count_and_senders += struct.pack(f"<{len(senders)}Q", *senders)

    message_id = span.message_id.encode()
    # Only the spans of the inbox have a ``from_node``.
    text = span.from_node or span.target
    inbox_target = span.target if span.from_node else ""
    if span.group or span.is_reassignable:
        flag = REASSIGNABLE if span.is_reassignable else ""
        text = f"{text}{_GROUP_SEPARATOR}{flag}{span.group}"

    trace = b""
    headers = span.trace
    if span.pin is not None:
        headers = (headers or {}) | {PIN_HEADER: json.encode(span.pin).decode()}
    if headers is not None:
        type_and_flags |= TRACED
        trace = msgpack.encode(headers)
        trace += _COUNT.pack(len(trace))

    # These are the fields of ``_Extension``. A plain tuple is faster to build.
    fields = (
        span.producer_id,
        inbox_target,
        span.node,
        span.origin,
        span.earlier_attempts,
        span.is_poison_candidate,
        span.encoding,
        span.given_ids,
    )
    extension = b""
    if fields != _NO_EXTENSION:
        type_and_flags |= EXTENDED
        # The last two fields are omitted if they have their defaults.
        if span.given_ids is not None:
            extension = msgpack.encode(fields)
        else:
            extension = msgpack.encode(fields[:-1] if span.encoding else fields[:-2])
        extension += _COUNT.pack(len(extension))

    body = _FIELDS.pack(
        row,
        span.to_agent,
        senders[0],
        span.follows,
        span.expires_ms,
        span.timestamp_ms,
        span.priority,
        type_and_flags,
        crc32(payload),
        len(payload),
        len(message_id),
    )
    body = b"".join((body, count_and_senders, message_id, text.encode(), trace, extension))
    return row, body + crc32(body).to_bytes(CHECKSUM_BYTES, "little"), payload


def unpack_head(row: int, head: object) -> StoredSpan | None:
    """The span of a head, without payloads; None if its checksum is wrong. ``head`` may be any value from the file."""
    if not isinstance(head, bytes) or len(head) < _FIELDS.size + CHECKSUM_BYTES:
        return None
    body = head[:-CHECKSUM_BYTES]
    if crc32(body) != int.from_bytes(head[-CHECKSUM_BYTES:], "little"):
        return None
    (
        stored_row,
        to_agent,
        from_agent,
        follows,
        expires_ms,
        timestamp_ms,
        priority,
        type_and_flags,
        checksum,
        size,
        id_length,
    ) = _FIELDS.unpack_from(body)
    if stored_row != row:
        return None

    # The count and the senders are read from the front.
    at = _FIELDS.size
    count = 1
    if type_and_flags & SEVERAL:
        (count,) = _COUNT.unpack_from(body, at)
        at += _COUNT.size
    senders = [from_agent] * count
    if type_and_flags & MIXED:
        senders = list(struct.unpack_from(f"<{count}Q", body, at))
        at += 8 * count

    # The extension and the trace are taken off the end, which leaves the two strings between them and the senders.
    trace = None
    pin = None
    extension = _NO_EXTENSION
    if type_and_flags & EXTENDED:
        body, tail = _split_tail(body)
        extension = _extension_decoder.decode(tail)
    if type_and_flags & TRACED:
        body, tail = _split_tail(body)
        trace, pin = _split_pin(_trace_decoder.decode(tail))
    producer_id, target, node, origin, earlier_attempts, is_poison_candidate, encoding, given_ids = extension
    last = number_of(row)
    # In a row of the outbox, this string is the target. The caller knows the table, and moves it to ``target``.
    from_node, _, group_field = body[at + id_length :].decode().partition(_GROUP_SEPARATOR)
    return StoredSpan(
        to_agent,
        priority,
        last - count + 1,  # first
        last,
        senders,
        type_and_flags & ~(SEVERAL | MIXED | TRACED | EXTENDED),  # message_type
        body[at : at + id_length].decode(),  # message_id
        timestamp_ms,
        expires_ms,
        None,  # payloads
        size,  # payload_bytes
        from_node,
        follows=follows,
        row=row,
        group=group_field.removeprefix(REASSIGNABLE),
        is_reassignable=group_field.startswith(REASSIGNABLE),
        payload_checksum=checksum,
        trace=trace,
        producer_id=producer_id,
        target=target,
        pin=pin,
        node=node,
        origin=origin,
        earlier_attempts=earlier_attempts,
        is_poison_candidate=is_poison_candidate,
        encoding=encoding,
        given_ids=given_ids,
    )


def _split_pin(headers: dict[str, str]) -> tuple[dict[str, str] | None, Pin | None]:
    """Separate a row's headers into those of its trace, and its pin."""
    if PIN_HEADER not in headers:
        return headers, None
    pin = None
    with suppress(DecodeError):  # A peer can send any header.
        pin = json.decode(headers.pop(PIN_HEADER), type=Pin)
    return headers or None, pin


def _split_tail(body: bytes) -> tuple[bytes, bytes]:
    """Split off the last part of a head, which is followed by its length."""
    end = len(body) - _COUNT.size
    (length,) = _COUNT.unpack_from(body, end)
    begin = end - length
    return body[:begin], body[begin:end]


def unpack_row(row: int, head: object, payload: object) -> StoredSpan | None:
    """Like ``unpack_head``, but with the payloads, which are checked too."""
    span = unpack_head(row, head)
    if span is None or not isinstance(payload, bytes):
        return None
    if len(payload) != span.payload_bytes or crc32(payload) != span.payload_checksum:
        return None
    span.payloads = [payload] if span.first == span.last else _payloads_decoder.decode(payload)
    return span
