"""Reads and changes the journal of a node that is not running.

A *dead letter* is a durable message that was set aside, usually because its handler kept failing. A ``StoredSpan`` is
one row of the journal, with a run of consecutive messages.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Self

from zmesh.base.model import message_sources
from zmesh.base.sqlite.files import JournalLoss
from zmesh.base.sqlite.journal import Done, Journal, wait_for
from zmesh.errors import JournalError, UsageError
from zmesh.messaging.durable.locator import HELD, describe_address, waiting_id
from zmesh.messaging.durable.outbox.sender import new_producer_id
from zmesh.messaging.durable.outbox.submission import resent_span, unsent_span
from zmesh.messaging.durable.storage.rows import StoredSpan
from zmesh.messaging.durable.tables import MESSAGES_FILE, DeadLetter, InboxTable, OutboxTable
from zmesh.messaging.validation import check_agent_id, checked_letters
from zmesh.security.auditing.log import AuditEvent, record_file_change


class StoredDeadLetters:
    """The dead letters of a stopped node. For a running one see ``AgentNetwork.dead_letters``.

        with StoredDeadLetters(Path("~/.zmesh/default/nodes/desk/messages.sqlite").expanduser()) as letters:
            letters.replay([letter.letter for letter in letters.all() if "timeout" in letter.error])

    Blocks on the disk. Raises ``JournalError`` if there is no such file, and while the node runs, which locks its
    journal. ``losses`` lists what was found damaged, each with ``cause``, ``detail`` and ``count``. The list is
    complete after the ``with``.
    """

    def __init__(self, path: Path) -> None:
        if not path.exists():
            raise JournalError(
                f"no journal at {path}: that node has never stored durable messages, or uses another home directory"
            )
        self.losses: list[JournalLoss] = []
        """The damage that was found in the journal."""
        self._journal = Journal(path, MESSAGES_FILE, on_loss=self.losses.append)
        try:
            self.inbox = InboxTable(self._journal)
            """Internal."""
        except BaseException:
            self._journal.close()
            raise

    def all(self) -> list[DeadLetter]:
        """The dead letters, the oldest first. Raises ``JournalError``."""
        return wait_for(self.inbox.dead_letters)

    def read(self, letter: int) -> tuple[DeadLetter, bytes] | None:
        """A dead letter and its payload as it is stored, or None if there is no such letter."""
        found: tuple[DeadLetter, bytes] | None = wait_for(partial(self.inbox.read_letter, letter))
        if found is not None:
            dead_letter, _ = found
            if not dead_letter.message.is_sealed:
                record_file_change(self._journal.path, AuditEvent.DEAD_LETTER_READ)
        return found

    def replay(self, letters: Iterable[int], to: int | None = None) -> int:
        """Put dead letters back into the inbox: the node gives them to handlers when it starts. Returns their number.

        With ``to``, the node sends them to that agent.
        """
        numbers = checked_letters(letters)
        if to is not None:
            return self._resend_dead_letters(numbers, to)
        found: list[StoredSpan] = wait_for(lambda done: self.inbox.replay(numbers, done))
        # ``inbox.replay`` skips this node's own messages that became dead letters before they were sent. Those belong
        # in the outbox.
        unsent: list[StoredSpan] = wait_for(lambda done: self.inbox.letters(numbers, done))
        if unsent:
            self._send(list(map(unsent_span, unsent)), numbers)
        record_file_change(self._journal.path, AuditEvent.DEAD_LETTERS_REPLAYED, count=len(found) + len(unsent))
        return len(found) + len(unsent)

    def _resend_dead_letters(self, numbers: list[int], to: int) -> int:
        check_agent_id(to)
        found: list[StoredSpan] = wait_for(lambda done: self.inbox.letters(numbers, done))
        read_wall_ms, _ = message_sources.get()
        self._send([resent_span(letter, to, read_wall_ms()) for letter in found], numbers)
        record_file_change(self._journal.path, AuditEvent.DEAD_LETTERS_REPLAYED, count=len(found))
        return len(found)

    def _send(self, spans: list[StoredSpan], letters: list[int]) -> None:
        """Store messages in the outbox, and delete the dead letters that they were."""
        read_wall_ms, _ = message_sources.get()
        outbox = OutboxTable(self._journal, read_wall_ms())
        producer_id = new_producer_id()
        for span in spans:
            sequence = (span.to_agent, span.priority)
            span.producer_id = producer_id
            outbox.last_numbers[sequence] += 1
            span.first = span.last = outbox.last_numbers[sequence]
        wait_for(lambda done: outbox.append(spans, done))
        self._delete(letters)

    def purge(self, letters: Iterable[int] | None = None) -> int:
        """Delete dead letters, all for None. Returns how many there were. Raises ``JournalError``."""
        purged = self._delete(None if letters is None else checked_letters(letters))
        record_file_change(self._journal.path, AuditEvent.DEAD_LETTERS_PURGED, count=purged)
        return purged

    def waiting(self) -> dict[int, int]:
        """How many durable messages the node has yet to deliver, by the receiver's id. Raises ``JournalError``."""
        counts: Counter[int] = Counter()
        for span in OutboxTable(self._journal).load_now():
            counts[span.to_agent] += len(span.senders)
        return dict(sorted(counts.items()))

    def backlog_names(self) -> dict[int, str]:
        """Describe the keys of ``waiting`` that are no agents, but stand for a capability or a queue group."""
        names = {HELD: "queue groups that this node does not know yet"}
        for span in OutboxTable(self._journal).load_now():
            if span.address and span.to_agent == waiting_id(span.address):
                names[span.to_agent] = describe_address(span.to_agent, span.address)
        return names

    def purge_waiting(self, to: int | None = None) -> int:
        """Delete the messages that wait for the agent ``to``, or for any agent. Returns how many there were.

        A message that the receiver's node has stored already may still be handled. Raises ``JournalError``.
        """
        if to is not None:
            check_agent_id(to)
        outbox = OutboxTable(self._journal)
        spans = [span for span in outbox.load_now() if to is None or span.to_agent == to]

        def submit(done: Done[int]) -> None:
            outbox.delete(spans, done)

        wait_for(submit)
        purged = sum(len(span.senders) for span in spans)
        target = "waiting messages" if to is None else f"waiting messages to agent {to}"
        record_file_change(self._journal.path, AuditEvent.DEAD_LETTERS_PURGED, target, purged)
        return purged

    def _delete(self, letters: list[int] | None) -> int:
        def submit(done: Done[int]) -> None:
            self.inbox.purge(letters, done)

        purged: int = wait_for(submit)
        return purged

    def close(self) -> None:
        """Release the journal, so that the node can start. A second call does nothing."""
        self._journal.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()


def sealed_error(letter: DeadLetter) -> UsageError:
    return UsageError(
        f"dead letter {letter.letter} is sealed (end-to-end encrypted), so only agent {letter.to_agent} can read it: "
        "replay it to that agent"
    )
