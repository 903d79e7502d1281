"""The key under which both nodes know a dead letter."""

from __future__ import annotations

from zmesh.messaging.durable.storage.rows import StoredSpan
from zmesh.messaging.durable.tables import InboxEntry
from zmesh.messaging.protocol.durable.codec import LetterKey


def key_in_span(stored: StoredSpan, number: int) -> LetterKey:
    return LetterKey(stored.to_agent, stored.priority, number, next(stored.ids_from(number)))


def key_of_entry(entry: InboxEntry) -> LetterKey:
    return LetterKey(entry.to_agent, entry.priority, entry.number, entry.message_id)
