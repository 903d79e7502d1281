"""The *position* of a work item: the node, sequence and number under which a sender has sent it."""

from __future__ import annotations

from contextlib import suppress
from typing import Final, NamedTuple

from msgspec import DecodeError, json

from zmesh.messaging.durable.headers import POSITION_HEADER, with_header
from zmesh.messaging.durable.storage.rows import StoredSpan
from zmesh.messaging.protocol.control_codec import AskReassigned
from zmesh.messaging.protocol.durable.effects import SequenceKey
from zmesh.messaging.protocol.frames import WireNodeName


class Source(NamedTuple):
    """A sequence of a sender."""

    node_id: str
    sequence: SequenceKey


class Position(NamedTuple):
    source: Source
    producer_id: int
    number: int


class _Header(NamedTuple):
    """The content of ``POSITION_HEADER``. It stays valid for every part of its span."""

    node_id: WireNodeName
    question: AskReassigned  # It names the sequence.
    producer_id: int
    offset: int  # A message's number at the sender is the last part of its id, plus this.


_header_decoder: Final = json.Decoder(_Header)


def headers_with_position(received: StoredSpan) -> dict[str, str] | None:
    """The headers for a span that this node passes on. They name its position at the first sender."""
    if not received.is_reassignable or POSITION_HEADER in (received.trace or ()):
        return received.trace
    try:
        offset = received.first - _counter_in(received.message_id)
    except ValueError:
        return received.trace
    question = AskReassigned(received.journal_id, received.to_agent, received.priority)
    header = _Header(received.from_node, question, received.producer_id, offset)
    return with_header(received.trace, POSITION_HEADER, json.encode(header).decode())


def positions_of(received: StoredSpan, number: int) -> list[Position]:
    """A message's position at the node that has sent it here, and at its first sender if that is another."""
    sequence = SequenceKey(received.journal_id, received.to_agent, received.priority)
    positions = [Position(Source(received.from_node, sequence), received.producer_id, number)]
    if received.trace is not None and POSITION_HEADER in received.trace:
        with suppress(DecodeError, ValueError):  # A peer can send any header.
            node_id, question, producer_id, offset = _header_decoder.decode(received.trace[POSITION_HEADER])
            source = Source(node_id, SequenceKey(question.journal_id, question.to_agent, question.priority))
            positions.append(Position(source, producer_id, offset + _counter_in(next(received.ids_from(number)))))
    return positions


def _counter_in(message_id: str) -> int:
    """The last part of an id, which increases by 1 for each message of a span. Raises ``ValueError``."""
    _, _, counter = message_id.rpartition(":")
    return int(counter, 16)
