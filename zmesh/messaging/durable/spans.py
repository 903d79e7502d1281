"""The spans that the outbox and the inbox hold in memory, and how changes to them are written back to the journal.

A *span* is a run of consecutive messages that share one row of the journal. Its *head*, which is everything but the
payloads, always stays in memory. Payloads are cached up to ``CACHED_BYTES`` per side, and the others are read from the
journal when they are needed. Deletions are written lazily: if a crash loses one, the message is sent or delivered
again, which at-least-once delivery allows.

A message has *ended* when it needs no further attempt. A *tick* is one iteration of the event loop.

The *outbox* has the durable messages that this node sends, and the *inbox* those that it has received. A ``StoredSpan``
is a row with its contents. The state machines of the two sides refer to its messages by ranges of numbers: a
``SentSpan`` in the outbox, and a ``ReceivedSpan`` in the inbox.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.process.loop import wait_for_callback
from zmesh.errors import JournalError
from zmesh.messaging.durable.acks import WorkProgress
from zmesh.messaging.durable.storage.dead_letters import FailedAttempts, NewDeadLetter
from zmesh.messaging.durable.storage.rows import StoredSpan
from zmesh.messaging.durable.tables import InboxTable, OutboxTable, SpanTable
from zmesh.messaging.protocol.durable.effects import ENDED, OutboxKey, ReceivedSpan, SentSpan
from zmesh.messaging.protocol.durable.receiver import SUSPECTED_AT_START, DurableReceiver
from zmesh.security.policy.enforcer import machine_of

CACHED_BYTES: Final = 16 * 1024 * 1024
# A failing disk is retried at this interval.
RETRY_S: Final = 1.0
GATHER_S: Final = 0.02  # A busy node batches its deletions for this long, so that most commits change fewer pages.
# First attempts are normally not recorded. After a crash, the node therefore assumes that any of the
# ``SUSPECTED_AT_START`` oldest messages of a sequence may have been running. Handled messages that were not deleted use
# up that number. So with this many uncommitted deletions, each further attempt is committed before its handler starts.
MAX_UNCOMMITTED: Final = SUSPECTED_AT_START // 2
MAX_GATHERED: Final = MAX_UNCOMMITTED // 8  # A batch of this many deletions is written without waiting for more.
READ_AHEAD: Final = 128  # Up to this many spans of a sequence are read together.
READ_AHEAD_BYTES: Final = 1024 * 1024

Payloads = dict[SentSpan, list[bytes]]


async def read_payloads(table: SpanTable, rows: list[int]) -> dict[int, list[bytes]]:
    """The payloads of rows, without those that were deleted or are damaged. Retries while the disk fails."""
    while True:
        try:
            return await wait_for_callback(lambda done: table.payloads(rows, done))
        except JournalError:
            await asyncio.sleep(RETRY_S)


# -- the outbox --------------------------------------------------------------------------------------------------------


def sent_span(stored: StoredSpan) -> SentSpan:
    return SentSpan(stored.to_agent, stored.priority, stored.first, stored.last)


class OutboxSpans:
    """The committed spans of the outbox, with a cache of their payloads and the deletions that wait for a commit."""

    def __init__(self, loop: asyncio.AbstractEventLoop, table: OutboxTable) -> None:
        self._loop = loop
        self.table = table
        self.stored: dict[SentSpan, StoredSpan] = {}
        self.held_bytes = 0  # Payloads count from their submission, which comes before ``add``.
        # These spans are acknowledged, but are kept until they are handled, because their receiver is ephemeral and may
        # lose its disk. They count against the receiver's size limit, and not in ``held_bytes``.
        self.kept: dict[OutboxKey, dict[SentSpan, None]] = {}
        self._cached_bytes = 0
        self._to_delete: list[StoredSpan] = []  # These spans are deleted at the end of this tick.
        # While a timer of ``GATHER_S`` runs, acknowledged spans are gathered, to be deleted together when it fires.
        self._is_gathering = False
        self._gathered: list[StoredSpan] = []

    def add(self, stored: StoredSpan) -> SentSpan:
        """Keep a span in memory, and its payloads if there is room."""
        span = sent_span(stored)
        self.stored[span] = stored
        if stored.payloads is not None:
            self._cache(stored, stored.payloads)
        return span

    def remove(self, span: SentSpan) -> StoredSpan:
        """Drop a span from memory. Its row stays until it is deleted."""
        if self.kept:
            self.unmark_kept(span)
        stored = self.stored.pop(span)
        if stored.payloads is not None:
            self._cached_bytes -= stored.payload_bytes
        self.held_bytes -= stored.payload_bytes
        return stored

    def mark_kept(self, span: SentSpan) -> None:
        self.kept.setdefault(span.sequence, {})[span] = None
        self.held_bytes -= self.stored[span].payload_bytes

    def unmark_kept(self, span: SentSpan) -> None:
        """The inverse of ``mark_kept``. Does nothing for other spans."""
        if span in self.kept.get(span.sequence, ()):
            self.held_bytes += self.stored[span].payload_bytes
            del self.kept[span.sequence][span]
            if not self.kept[span.sequence]:
                del self.kept[span.sequence]

    def cached_payloads(self, spans: Iterable[SentSpan]) -> Payloads | None:
        """The payloads of the spans that are still here; None if some must be read from the journal."""
        found = {}
        for span in spans:
            stored = self.stored.get(span)
            if stored is not None:
                if stored.payloads is None:
                    return None
                found[span] = stored.payloads
        return found

    async def read(self, spans: Iterable[SentSpan], ahead: Iterable[SentSpan] = ()) -> Payloads:
        """Return the payloads of spans, from memory or the journal. Damaged spans are left out.

        If the journal must be read, the spans ``ahead`` are read too.
        """
        present = {span: self.stored[span] for span in spans if span in self.stored}
        found = {span: stored.payloads for span, stored in present.items() if stored.payloads is not None}
        if len(found) < len(present):
            present |= {span: self.stored[span] for span in ahead if span in self.stored}
            missing = {stored.row: span for span, stored in present.items() if stored.payloads is None}
            loaded = await read_payloads(self.table, list(missing))
            for row, payloads in loaded.items():
                span = missing[row]
                found[span] = payloads
                if span in self.stored and self.stored[span].payloads is None:
                    self._cache(self.stored[span], payloads)
        return found

    def _cache(self, stored: StoredSpan, payloads: list[bytes]) -> None:
        if self._cached_bytes + stored.payload_bytes <= CACHED_BYTES:
            stored.payloads = payloads
            self._cached_bytes += stored.payload_bytes
        else:
            stored.payloads = None

    def evict(self, stored: StoredSpan) -> None:
        """Drop the payloads of a span from the cache."""
        if stored.payloads is not None:
            self._cached_bytes -= stored.payload_bytes
            stored.payloads = None

    def delete_soon(self, stored: StoredSpan) -> None:
        """Delete a span's row at the end of this tick."""
        if not self._to_delete:
            self._loop.call_soon(self._delete)
        self._to_delete.append(stored)

    def delete_acked(self, stored: StoredSpan) -> None:
        """Delete a span's row within ``GATHER_S``. If a crash comes first, the span is only sent as a duplicate."""
        if self._is_gathering:
            self._gathered.append(stored)
            return
        # The first span after a quiet time is deleted at once. Those that follow are gathered.
        self._is_gathering = True
        self._loop.call_later(GATHER_S, self.flush)
        self.delete_soon(stored)

    def flush(self) -> None:
        """Submit all waiting deletions to the journal."""
        self._to_delete += self._gathered
        self._gathered.clear()
        self._is_gathering = False
        self._delete()

    def _delete(self) -> None:
        deleted = self._to_delete
        self._to_delete = []
        if deleted:
            # If the node has left, the next process sends these spans again, and they are dropped as duplicates.
            with suppress(JournalError):
                self.table.delete(deleted)


# -- the inbox ---------------------------------------------------------------------------------------------------------


class InboxSpans:
    """The committed spans of the inbox, with a cache of their payloads.

    The state machine splits a ``ReceivedSpan`` when one of its messages fails. All its parts refer to the same row.
    """

    def __init__(self, table: InboxTable, machine: DurableReceiver) -> None:
        self.table = table
        self._machine = machine
        self.by_row: dict[int, StoredSpan] = {}
        # A machine's messages can arrive by several *paths*: from each of its nodes' journals, or from the journal of a
        # node that forwards them. This maps (machine, agent, priority) to each path, which is (original node, journal
        # id), and then to that path's spans by row.
        self._paths: dict[tuple[str, int, int], dict[tuple[str, bytes], dict[int, StoredSpan]]] = {}
        self._cached_bytes = 0

    def add(self, stored: StoredSpan) -> None:
        """Keep a span in memory, and its payloads if it has them and there is room."""
        self.by_row[stored.row] = stored
        node_id = stored.origin or stored.from_node
        paths = self._paths.setdefault((machine_of(node_id), stored.to_agent, stored.priority), {})
        paths.setdefault((node_id, stored.journal_id), {})[stored.row] = stored
        if stored.payloads is not None and self._cached_bytes + stored.payload_bytes <= CACHED_BYTES:
            self._cached_bytes += stored.payload_bytes
        else:
            stored.payloads = None

    def remove(self, stored: StoredSpan) -> None:
        del self.by_row[stored.row]
        if stored.payloads is not None:
            self._cached_bytes -= stored.payload_bytes
        node_id = stored.origin or stored.from_node
        key = machine_of(node_id), stored.to_agent, stored.priority
        paths = self._paths[key]
        path = node_id, stored.journal_id
        del paths[path][stored.row]
        if not paths[path]:
            del paths[path]
            if not paths:
                del self._paths[key]

    def earlier_on_other_paths(self, stored: StoredSpan) -> list[StoredSpan]:
        """The oldest span on each other path from the same machine, if it was sent before this span."""
        paths = self._paths.get((machine_of(stored.origin or stored.from_node), stored.to_agent, stored.priority), {})
        if len(paths) < 2:
            return []
        oldest = (
            next(iter(rows.values())) for (_, journal_id), rows in paths.items() if journal_id != stored.journal_id
        )
        return [other for other in oldest if other.timestamp_ms < stored.timestamp_ms]

    def ids_of(self, span: ReceivedSpan) -> list[str]:
        stored = self.by_row[span.row]
        start = span.first - stored.first
        return stored.ids()[start:][: span.length]

    def find(self, message_id: str) -> tuple[int, int] | None:
        """The agent of a message that has not ended, and its attempts so far. Searches all messages."""
        for stored in self.by_row.values():
            ids = stored.ids()
            if message_id in ids:
                number = stored.first + ids.index(message_id)
                return stored.to_agent, stored.attempts.get(number, 0)
        return None

    async def load(self, span: ReceivedSpan, stored: StoredSpan) -> bool:
        """Read the payloads of a span, and of the next ones of its sequence. Returns False if they are damaged."""
        if stored.payloads is not None:
            return True
        to_read = self._rows_to_read(span, stored)
        found = await read_payloads(self.table, list(to_read))
        for row, payloads in found.items():
            ahead = to_read[row]
            is_still_needed = ahead.payloads is None and row in self.by_row
            # The requested span is cached even if that exceeds the limit.
            may_cache = ahead is stored or self._cached_bytes + ahead.payload_bytes <= CACHED_BYTES
            if is_still_needed and may_cache:
                # The row may still begin with messages that have ended.
                remaining = 1 + ahead.last - ahead.first
                ahead.payloads = payloads[-remaining:]
                self._cached_bytes += ahead.payload_bytes
        return stored.row in found

    def _rows_to_read(self, span: ReceivedSpan, stored: StoredSpan) -> dict[int, StoredSpan]:
        """The span's own row, and the uncached ones that follow it within the limits of the read-ahead."""
        to_read = {stored.row: stored}
        size = stored.payload_bytes
        for upcoming in self._machine.upcoming(span.sequence, READ_AHEAD):
            ahead = self.by_row[upcoming.row]
            size += ahead.payload_bytes
            if size > READ_AHEAD_BYTES:
                break
            if ahead.payloads is None:
                to_read[ahead.row] = ahead
        return to_read

    async def copy_of(self, span: ReceivedSpan) -> StoredSpan | None:
        """The messages of a span with their payloads; None if they are damaged, or have ended meanwhile."""
        stored = self.by_row.get(span.row)
        if stored is None:
            return None
        is_intact = await self.load(span, stored)
        if not is_intact:
            return None
        if stored.payloads is None or span.first < stored.first:
            return None
        return stored.part(span.first, span.last, stored.payloads)


class EndedMessages:
    """Messages that have ended, and are written in one transaction."""

    def __init__(self) -> None:
        # All messages of these spans have ended.
        self.spans: list[StoredSpan] = []
        # These spans, keyed by row, have some messages left.
        self.shortened: dict[int, StoredSpan] = {}
        # The attempt counts in these rows are no longer needed.
        self.obsolete_attempts: list[int] = []
        self.new_dead_letters: list[NewDeadLetter] = []
        self.message_count = 0


class InboxUpdates:
    """Collects attempt counts, deletions and dead letters during a tick of the event loop, and writes them at its end.

    A message that has ended passes through two stages:

    1. It waits in ``_ended``. An idle node writes it at the end of the tick. After each write, the node *gathers*
       further changes for ``GATHER_S``, unless they are many or include a dead letter.
    2. It is in ``_writing`` while its transaction runs.

    Only one such transaction runs at a time, and one that fails is repeated before the next begins. Otherwise a later
    transaction could delete a row before its failed message has been copied to the dead letters.

    Attempt counts are written separately. They tell the node's next process how often each message has been tried. The
    special count ``ENDED`` marks a message that has ended while an earlier one of its row has not.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, table: InboxTable, incidents: IncidentLog, progress: WorkProgress
    ) -> None:
        self._loop = loop
        self.table = table
        self._incidents = incidents
        self._progress = progress
        # While the node is leaving, a failed transaction is not repeated.
        self.is_leaving = False
        self._ended = EndedMessages()
        # These attempt counts have yet to be written. Each is for one message, so its key is ``StoredSpan.row_of``: the
        # row that the message would have as a span by itself.
        self._attempts: dict[int, int] = {}
        self._writing: EndedMessages | None = None
        # The event is cleared when a deletion begins, and set when it has finished.
        self._is_idle = asyncio.Event()
        self._is_idle.set()
        self._is_scheduled = False
        # After each write, further changes are gathered for ``GATHER_S``.
        self._is_gathering = False
        # This many messages have ended, but their deletion is not committed.
        self.uncommitted = 0

    def record_ended(
        self, stored: StoredSpan, span: ReceivedSpan, failure: FailedAttempts | None, *, is_row_finished: bool
    ) -> None:
        """Record that ``span``, which is all or part of the row ``stored``, has ended.

        With a ``failure``, its messages become dead letters. ``is_row_finished`` means that the row has no others left.
        ``stored.end`` must have been called. For example, in a row with the messages 1 to 5:

        - 1 and 2 end: the row is shortened, and ``stored.first`` is 3.
        - 5 ends, out of order: a row can have no holes, so the message stays in it, with the count ``ENDED``.
        - 3 and 4 end: the row is finished, and is deleted with all its counts.
        """
        count = span.length
        self.uncommitted += count
        self._ended.message_count += count
        has_ended_out_of_order = not is_row_finished and span.first > stored.first
        if has_ended_out_of_order:
            # Their row stays, so mark them for the next process to skip.
            for number in range(span.first, span.last + 1):
                self.record_attempt(stored, number, ENDED)
        else:
            # The messages leave their row, so their attempt counts can go too.
            obsolete = [number for number in stored.attempts if is_row_finished or span.first <= number <= span.last]
            for number in obsolete:
                del stored.attempts[number]
                self._attempts.pop(stored.row_of(number), None)
                self._ended.obsolete_attempts.append(stored.row_of(number))

        if failure is not None:
            # One entry covers the first message, and ``more`` messages after it.
            self._ended.new_dead_letters.append(NewDeadLetter(stored.row, span.first, failure, more=count - 1))
        # Storing a row's last message as a dead letter deletes the row. A second deletion could remove the message
        # after a user has requeued it.
        is_deleted_with_letter = failure is not None and span.last >= stored.last
        if not is_row_finished:
            self._ended.shortened[stored.row] = stored
        elif not is_deleted_with_letter:
            self._ended.spans.append(stored)
        if self._must_write_now:
            self._write_soon()

    def record_attempt(self, stored: StoredSpan, number: int, attempt: int, *, may_wait: bool = False) -> None:
        """Count an attempt: a handler is given the message for the ``attempt``-th time.

        With ``may_wait`` a busy node gathers the counts, and writes none for a message that ends meanwhile.
        """
        stored.attempts[number] = attempt
        self._attempts[stored.row_of(number)] = attempt
        if not (may_wait and self._is_gathering):
            self._write_soon()

    async def commit_attempt(self, stored: StoredSpan, span: ReceivedSpan, attempt: int) -> None:
        """Like ``record_attempt``, for a span, and wait for the commit. Retries while the disk fails."""
        stored.attempts |= dict.fromkeys(range(span.first, span.last + 1), attempt)
        attempts = {stored.row_of(number): attempt for number in range(span.first, span.last + 1)}
        for row in attempts:
            # An earlier count must not be written after this one.
            self._attempts.pop(row, None)
        while True:
            try:
                await wait_for_callback(lambda done: self.table.record_attempts(attempts, done))
            except JournalError as error:
                reason = f"cannot deliver a durable message to its agent: {error}"
                self._incidents.begin(IncidentKind.JOURNAL_FAILED, source="attempts", reason=reason)
            else:
                self._incidents.end(IncidentKind.JOURNAL_FAILED, source="attempts")
                return
            await asyncio.sleep(RETRY_S)

    # -- writing to the journal ----------------------------------------------------------------------------------------

    def _write_soon(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self.write)

    async def wait_until_submitted(self) -> None:
        """Return when all ended messages are submitted to the journal, ahead of whatever is submitted next."""
        await self._is_idle.wait()
        self.write(is_urgent=True)

    def write(self, *, is_urgent: bool = False) -> None:
        """Write the attempt counts, and delete the ended messages if that is due. ``is_urgent`` skips the gathering."""
        self._is_scheduled = False
        attempts = self._attempts
        self._attempts = {}
        can_delete = self._writing is None and self._ended.message_count > 0
        must_delete = can_delete and (is_urgent or self._must_write_now)
        if (attempts or must_delete) and not self._is_gathering:
            self._is_gathering = True
            self._loop.call_later(GATHER_S, self._stop_gathering)
        if attempts:
            self.table.record_attempts(attempts)
        if must_delete:
            self._is_idle.clear()
            self._writing = self._ended
            self._ended = EndedMessages()
            self._delete(self._writing)

    @property
    def _must_write_now(self) -> bool:
        """Whether to write the ended messages now, instead of gathering more."""
        if not self._is_gathering:
            return True
        return self._ended.message_count >= MAX_GATHERED or bool(self._ended.new_dead_letters)

    def _stop_gathering(self) -> None:
        self._is_gathering = False
        self.write()

    def flush(self) -> None:
        """Write everything at once, because the journal will be closed."""
        if self._writing is not None:
            # Resubmit the running transaction ahead of the writes that depend on it, because its first try may fail.
            self._delete(self._writing)
            self._writing = None
        self.write(is_urgent=True)

    def _delete(self, ended: EndedMessages) -> None:
        self.table.delete(
            ended.spans,
            shortened=ended.shortened.values(),
            counted=ended.obsolete_attempts,
            new_dead_letters=ended.new_dead_letters,
            done=lambda _, error: self.finish_deletion(ended, error),
        )

    def finish_deletion(self, ended: EndedMessages, error: Exception | None) -> None:
        """Finish a transaction. A failed one is repeated, or the next process would deliver the messages again."""
        if error is not None and not self.is_leaving:
            reason = f"cannot delete handled messages from the journal yet: {error}"
            self._incidents.begin(IncidentKind.JOURNAL_FAILED, source="handled messages", reason=reason)
            self._loop.call_later(RETRY_S, self._delete_again, ended)
        elif ended is self._writing:  # Otherwise ``flush`` has stopped waiting for this transaction.
            self._incidents.end(IncidentKind.JOURNAL_FAILED, source="handled messages")
            self.uncommitted -= ended.message_count
            self._progress.dead_letters_committed(ended.new_dead_letters)
            self._writing = None
            self._is_idle.set()
            self.write()

    def _delete_again(self, ended: EndedMessages) -> None:
        if not self.is_leaving:
            self._delete(ended)
