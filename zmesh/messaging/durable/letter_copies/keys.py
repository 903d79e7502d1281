"""Builds the ``LetterKey`` by which a sender and a receiver refer to the same dead letter.

A *dead letter* is a durable message that could not be handled, and is kept for an operator.

Each node numbers its own dead letters. So the key uses what both know of the failed message: its agent, its priority,
its sequence number and its id.
"""

from __future__ import annotations

from zmesh.messaging.durable.storage.rows import StoredSpan
from zmesh.messaging.durable.tables import InboxEntry
from zmesh.messaging.protocol.durable.codec import LetterKey


def key_in_span(stored: StoredSpan, number: int) -> LetterKey:
    """Return the key of the message that has this sequence number within a stored span."""
    return LetterKey(stored.to_agent, stored.priority, number, next(stored.ids_from(number)))


def key_of_entry(entry: InboxEntry) -> LetterKey:
    """Return the key of a message in the receiver's inbox."""
    return LetterKey(entry.to_agent, entry.priority, entry.number, entry.message_id)
