"""Describes where a durable message is in a journal, for ``AgentNetwork.why``.

A running node knows more than its file, and uses only the descriptions. ``search_journal`` is for a stopped node. It
only reads, because any member can cause that search.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Final

from msgspec import msgpack

from zmesh.base.model import MessageState
from zmesh.messaging.durable.locator import describe_address
from zmesh.messaging.durable.siblings.summary import read_file
from zmesh.messaging.durable.storage.dead_letters import unpack_failure
from zmesh.messaging.durable.storage.rows import StoredSpan, unpack_head
from zmesh.messaging.durable.tables import DeadLetter
from zmesh.messaging.links.status_reports import is_durable_id, report_with
from zmesh.messaging.protocol.control_codec import MAX_DETAIL_CHARS, MessageReport
from zmesh.messaging.protocol.loss_log import LossCause

# The table ``attempts`` has this count for a message that has ended, in a row that still has others.
_ENDED: Final = -1


def waits_at_sender(*, is_out: bool) -> MessageReport:
    """Describe a message in the outbox. ``is_out`` means that it has been sent, and awaits its acknowledgement."""
    if is_out:
        return report_with(MessageState.SENT, "in this journal: sent, but not acknowledged yet")
    return report_with(MessageState.QUEUED, "in this journal: waiting for the receiving agent or its node")


def waits_at_receiver(receiver: str, attempts: int) -> MessageReport:
    """Describe a message in the inbox, which no handler has finished yet."""
    progress = f"delivery attempts so far: {attempts}" if attempts else "no delivery attempt yet"
    return report_with(MessageState.DELIVERED, f"in this journal, for {receiver}, {progress}")


def dead_letter_report(letters: Iterable[DeadLetter], message_id: str) -> MessageReport | None:
    """Describe the dead letter with this durable id, or return None if there is none."""
    for letter in letters:
        if letter.durable_id == message_id:
            return _is_dead_letter(letter.letter, letter.attempts, letter.error, letter.failed_ms)
    return None


def _is_dead_letter(letter: int, attempts: int, error: str, failed_ms: int) -> MessageReport:
    detail = f"dead letter {letter} (attempts: {attempts}): {error}"[:MAX_DETAIL_CHARS]
    request_id = 0  # No other node has asked.
    return MessageReport(request_id, MessageState.FAILED, LossCause.DEAD_LETTER, failed_ms, detail)


def search_file(path: Path, message_id: str) -> list[MessageReport]:
    """``search_journal`` for a file, whose node must not start meanwhile. Blocks. Raises ``JournalError``."""
    return read_file(path, partial(search_journal, message_id), if_missing=[])


def search_journal(message_id: str, connection: sqlite3.Connection) -> list[MessageReport]:
    """Report on each place where a stopped node's journal has a message, given by either of its ids."""
    reports = []
    for span, _ in _find(connection, "dead_letters", message_id):
        query = "SELECT letter, failure FROM dead_letters WHERE row = ?"
        for letter, packed in connection.execute(query, (span.row,)).fetchall():
            failure = unpack_failure(letter, span.row, packed)
            if failure is not None:
                reports.append(_is_dead_letter(letter, failure.attempts, failure.error, failure.failed_ms))
    for span, number in _find(connection, "inbox", message_id):
        counted = connection.execute("SELECT attempts FROM attempts WHERE row = ?", (span.row_of(number),)).fetchone()
        (attempts,) = counted or (span.earlier_attempts,)
        if attempts != _ENDED:
            reports.append(waits_at_receiver(describe_address(span.to_agent, span.address, span.group), attempts))
    if any(_find(connection, "outbox", message_id)):
        reports.append(waits_at_sender(is_out=False))
    return reports


def _find(connection: sqlite3.Connection, table: str, message_id: str) -> Iterator[tuple[StoredSpan, int]]:
    """Yield the first span of a table that has the message, if there is one, with the message's number."""
    query = f"SELECT row, head FROM {table} WHERE instr(head, ?)"  # noqa: S608  # only constants
    # SQLite skips the heads that lack the given id, or else the part that all ids of the message's sequence share.
    wanted = msgpack.encode(message_id)
    if is_durable_id(message_id):
        wanted = message_id[: message_id.rindex(":") + 1].encode()
    for row, head in connection.execute(query, (wanted,)):
        span = unpack_head(row, head)
        if span is None:
            continue
        for ids in (span.ids(), span.given_ids or []):
            if message_id in ids:
                yield span, span.first + ids.index(message_id)
                return
