"""``SubmittedSpan``: messages on their way into the outbox, and the conversion of dead letters into such messages.

A *span* is a run of consecutive messages to one agent, which share a row of the journal. A *dead letter* is a message
that was set aside after it had failed. An operator can send it again.
"""

from __future__ import annotations

import asyncio

import msgspec

from zmesh.errors import UsageError
from zmesh.messaging.durable.headers import headers_for_handler
from zmesh.messaging.durable.receipts import OnSpanOutcome
from zmesh.messaging.durable.storage.rows import StoredSpan
from zmesh.messaging.links.receipts import Receipt
from zmesh.messaging.protocol.durable.effects import SentSpan
from zmesh.messaging.protocol.durable.sender import SPAN_BYTES
from zmesh.messaging.protocol.frames import SEALED
from zmesh.messaging.validation import SendOptions


class SubmittedSpan:
    """A span that was given to ``DurableOutbox``, and has not been committed to the journal yet.

    Usually the messages are new. The span then grows during one iteration of the event loop, and each sender awaits one
    of ``futures``, which gets a receipt after the commit.

    Messages that were numbered before are submitted as a complete span, with a single future. That happens when they
    are reassigned to another agent, or *adopted* from the forwarding between nodes (``forwarding/``).
    """

    __slots__ = (
        "former_numbers",
        "futures",
        "id_prefix",
        "is_adopted",
        "is_short",
        "on_outcome",
        "options",
        "replaces",
        "room_bytes",
        "stored",
    )

    def __init__(
        self, stored: StoredSpan, options: SendOptions | None = None, replaces: SentSpan | None = None
    ) -> None:
        # The row to write. Its messages get their numbers just before the commit.
        self.stored = stored
        self.futures: list[asyncio.Future[Receipt]] = []
        # The common beginning of the new message ids. It is empty until the messages are numbered.
        self.id_prefix = ""

        # A further message can join the span only if it has these options, and fits into ``room_bytes``.
        self.options = options
        self.room_bytes = SPAN_BYTES
        # Work items that may enter a backlog have short spans, because a whole span goes to one agent.
        self.is_short = False

        # For reassigned messages, this is the whole span that they belong to at their previous agent.
        self.replaces = replaces
        # If the messages already have receipts, those refer to these numbers, and move to the new ones at the commit.
        self.former_numbers: SentSpan | None = None
        if replaces is not None:
            self.former_numbers = replaces._replace(first=stored.first, last=stored.last)

        # An adopted span must be stored on this node, and is not offered for forwarding.
        self.is_adopted = False
        # If set, this is called when the span is stored, and with each later outcome of its messages.
        self.on_outcome: OnSpanOutcome | None = None


def resent_span(letter: StoredSpan, to_agent: int, wall_ms: int, target: str = "") -> StoredSpan:
    """Convert a dead letter into a span for another agent. Raises ``UsageError`` if the message is sealed."""
    # ``SEALED`` is an offset that is added to the type of an end-to-end encrypted message.
    is_sealed = letter.message_type >= SEALED
    if is_sealed:
        raise UsageError(
            f"message {letter.message_id} is sealed (end-to-end encrypted), so only agent {letter.to_agent} can read it"
        )
    return StoredSpan(
        to_agent,
        letter.priority,
        # The outbox numbers the message later.
        first=0,
        last=0,
        # The agent that failed to handle the message becomes its sender, because other nodes accept messages from this
        # node only if they are from its own agents.
        senders=[letter.to_agent],
        message_type=letter.message_type,
        message_id=letter.message_id,
        timestamp_ms=wall_ms,
        expires_ms=0,  # The message never expires.
        payloads=letter.payloads,
        payload_bytes=letter.payload_bytes,
        # The capability or queue group whose agents may handle the message, if there is one.
        target=target,
        trace=headers_for_handler(letter),
        encoding=letter.encoding,
        given_ids=letter.given_ids,
    )


def unsent_span(letter: StoredSpan) -> StoredSpan:
    """Convert a dead letter that is stored at its sender back into a span for the agent that it was meant for.

    ``InboxTable.dead_letter_unsent`` stores such letters. Their node names describe only the letter, and are cleared.
    """
    return msgspec.structs.replace(letter, from_node="", node="")
