"""``SubmittedSpan``: messages on their way into the outbox, and the conversion of dead letters into such messages."""

from __future__ import annotations

import asyncio

import msgspec

from zmesh.errors import UsageError
from zmesh.messaging.durable.receipts import OnSpanOutcome
from zmesh.messaging.durable.storage.rows import StoredSpan
from zmesh.messaging.links.receipts import Receipt
from zmesh.messaging.protocol.durable.effects import SentSpan
from zmesh.messaging.protocol.durable.sender import SPAN_BYTES
from zmesh.messaging.protocol.frames import SEALED
from zmesh.messaging.validation import SendOptions


class SubmittedSpan:
    """Messages that will share a row, and the futures of their receipts, until the row is committed."""

    __slots__ = ("futures", "is_adopted", "on_outcome", "options", "part", "prefix", "replaces", "room", "stored")

    def __init__(
        self, stored: StoredSpan, options: SendOptions | None = None, replaces: SentSpan | None = None
    ) -> None:
        self.stored = stored
        self.options = options  # Further messages with these options may be added.
        self.replaces = replaces  # For reassigned work items, this is their span at the previous agent.
        # Only this part of the replaced span is being reassigned.
        self.part = None if replaces is None else replaces._replace(first=stored.first, last=stored.last)
        self.futures: list[asyncio.Future[Receipt]] = []
        self.room = SPAN_BYTES  # The row can take this many more bytes.
        self.prefix = ""  # The ids of all messages begin with this.
        self.is_adopted = False  # The span has come from ``DurableOutbox.adopt``, with ids of its own.
        self.on_outcome: OnSpanOutcome | None = None


def resent_span(letter: StoredSpan, to_agent: int, wall_ms: int, target: str = "") -> StoredSpan:
    """Convert a dead letter into a span for another agent. Raises ``UsageError`` if the message is sealed."""
    if letter.message_type >= SEALED:
        raise UsageError(
            f"message {letter.message_id} is sealed (end-to-end encrypted), so only agent {letter.to_agent} can read it"
        )
    return StoredSpan(
        to_agent,
        letter.priority,
        first=0,
        last=0,
        # Other nodes accept messages from this node only if they are from its own agents.
        senders=[letter.to_agent],
        message_type=letter.message_type,
        message_id=letter.message_id,
        timestamp_ms=wall_ms,
        expires_ms=0,
        payloads=letter.payloads,
        payload_bytes=letter.payload_bytes,
        target=target,
        trace=letter.trace,
        encoding=letter.encoding,
    )


def unsent_span(letter: StoredSpan) -> StoredSpan:
    """Convert a dead letter from ``InboxTable.dead_letter_unsent`` into a span for the outbox."""
    return msgspec.structs.replace(letter, from_node="", node="")
