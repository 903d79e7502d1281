"""``LetterReporter``: tells senders about the dead letters of an ephemeral machine, so that they keep copies.

An ephemeral machine may vanish with its disk, and with the dead letters (failed messages) on it. A dead letter is
*resolved* when it is purged, or has *ended* after a replay: it needs no further delivery, for example because it was
handled. The sender's copy is then deleted. ``copies.py`` is the sender's side.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from itertools import islice
from math import inf
from typing import Final

from zmesh.messaging.durable.acks import LETTERS_PER_ACK, DurableBatchAcks, WorkProgress
from zmesh.messaging.durable.letter_copies.keys import key_in_span
from zmesh.messaging.durable.locator import AgentLocator
from zmesh.messaging.durable.storage.dead_letters import FailedAttempts
from zmesh.messaging.durable.storage.rows import StoredSpan
from zmesh.messaging.protocol.durable.codec import MAX_ERROR_CHARS, LetterKey, LetterReport, LetterState
from zmesh.messaging.protocol.durable.effects import SequenceKey
from zmesh.messaging.runtime import NodeRuntime

REPEAT_S: Final = 2.0  # A report that has not been answered is repeated at this interval.


class LetterSender:
    """One sender's dead letters on this machine, and what that sender has been told about them.

    A new letter is in ``unresolved`` and ``unanswered``. The sender's answer removes it from ``unanswered``, and puts
    it into ``copied`` if a copy was made. When the letter is resolved, it leaves ``unresolved`` and ``copied``,
    and the report of that waits in ``unanswered``.
    """

    def __init__(self, node_id: str) -> None:
        self.node_id = node_id
        # The reports were sent to this incarnation of the sender. After a restart, the sender needs them again.
        self.incarnation = 0
        self.unresolved: dict[LetterKey, LetterReport] = {}  # These are dead letters, or were replayed and still wait.
        self.unanswered: dict[LetterKey, LetterReport] = {}
        self.copied: set[LetterKey] = set()
        self.repeat_at = 0.0

    def resolve(self, key: LetterKey) -> None:
        self._forget(key)
        self.unanswered[key] = LetterReport(key, LetterState.RESOLVED)

    def is_outdated(self, answer: LetterReport) -> bool:
        """Whether this answers a FAILED report that a RESOLVED report has replaced, which needs its own answer."""
        if answer.state is LetterState.RESOLVED or answer.key in self.unresolved:
            return False
        report = self.unanswered.get(answer.key)
        return report is not None and report.state is LetterState.RESOLVED

    def record_answer(self, answer: LetterReport) -> None:
        if answer.state is LetterState.RESOLVED:
            self._forget(answer.key)
        elif answer.state is LetterState.COPIED and answer.key in self.unresolved:
            self.copied.add(answer.key)
        self.unanswered.pop(answer.key, None)

    def _forget(self, key: LetterKey) -> None:
        self.unresolved.pop(key, None)
        self.copied.discard(key)


class LetterReporter:
    """Reports each dead letter to its sender until that node answers, and again when the letter is resolved.

    A failed message does not count as ended before the answer. The sender therefore keeps it in its outbox until the
    copy is committed, even if reports are lost or either node restarts.
    """

    def __init__(
        self, runtime: NodeRuntime, locator: AgentLocator, acks: DurableBatchAcks, progress: WorkProgress
    ) -> None:
        self._runtime = runtime
        self._locator = locator
        self._acks = acks
        # This tells senders which messages have ended. ``await_copy`` makes it withhold that news for one message.
        self._progress = progress
        # The key is the id of the sender's journal.
        self._senders: dict[bytes, LetterSender] = {}
        self._answered = asyncio.Event()

    def add(self, stored: StoredSpan, numbers: Iterable[int], failure: FailedAttempts) -> None:
        """Record that these messages of a span are dead letters."""
        if self._keeps_no_copies(stored.from_node):
            return
        sender = self._senders.setdefault(stored.journal_id, LetterSender(stored.from_node))
        for number in numbers:
            key = key_in_span(stored, number)
            report = LetterReport(key, LetterState.FAILED, failure.error[:MAX_ERROR_CHARS], failure.attempts)
            sender.unresolved[key] = sender.unanswered[key] = report
            self._progress.await_copy(_sequence_of(stored.journal_id, key), key.number)
        self._runtime.loop.call_soon(self._send, stored.journal_id, sender)

    def resolve(self, journal_id: bytes, key: LetterKey) -> None:
        """Record that a message needs no copy any more, because it was purged, or has ended after a replay."""
        sender = self._senders.get(journal_id)
        if sender is not None and key in sender.unresolved:
            sender.resolve(key)
            self._runtime.loop.call_soon(self._send, journal_id, sender)

    def is_at_sender(self, journal_id: bytes, key: LetterKey) -> bool:
        """Whether the sender has copied a dead letter, or still has the message in its outbox."""
        sender = self._senders.get(journal_id)
        if sender is None:
            return False
        is_kept = key in sender.unanswered and self._locator.keeps_copies(sender.node_id, self._runtime.node_id)
        return is_kept or key in sender.copied

    def unresolved_numbers(self, sequence: SequenceKey) -> set[int]:
        """The numbers of a sequence's dead letters, and of the replayed ones that have not ended."""
        sender = self._senders.get(sequence.journal_id)
        if sender is None:
            return set()
        return {key.number for key in sender.unresolved if _sequence_of(sequence.journal_id, key) == sequence}

    def uncopied_numbers(self, sequence: SequenceKey) -> set[int]:
        """Those of the ``unresolved_numbers`` that the sender has not copied."""
        sender = self._senders.get(sequence.journal_id)
        if sender is None:
            return set()
        uncopied = (key for key in sender.unresolved if key not in sender.copied)
        return {key.number for key in uncopied if _sequence_of(sequence.journal_id, key) == sequence}

    def receive(self, node_id: str, journal_id: bytes, answers: Iterable[LetterReport]) -> set[LetterKey]:
        """Process a sender's answers. Returns the dead letters to delete, because their copies were resolved."""
        obsolete: set[LetterKey] = set()
        sender = self._senders.get(journal_id)
        if sender is None or sender.node_id != node_id:
            return obsolete
        for answer in answers:
            key = answer.key
            if sender.is_outdated(answer):
                continue
            if answer.state is LetterState.RESOLVED and key in sender.unresolved:
                obsolete.add(key)
            sender.record_answer(answer)
            self._progress.stop_awaiting_copy(_sequence_of(journal_id, key), key.number)

        # Send the next reports at once.
        sender.repeat_at = 0.0
        self._send(journal_id, sender)
        self._answered.set()
        return obsolete

    async def wait_for_answers(self) -> None:
        """Return when the senders that are up have answered all reports."""
        while any(sender.unanswered and self._locator.is_up(sender.node_id) for sender in self._senders.values()):
            self._answered.clear()
            await self._answered.wait()

    def handle_timeout(self, _now: float) -> float:
        """Repeat the reports that are due. Returns when to call this again."""
        due = inf
        for journal_id, sender in list(self._senders.items()):
            if self._keeps_no_copies(sender.node_id) or not (sender.unresolved or sender.unanswered):
                del self._senders[journal_id]
                for key in sender.unanswered:
                    self._progress.stop_awaiting_copy(_sequence_of(journal_id, key), key.number)
                continue
            self._send(journal_id, sender)
            if sender.unanswered and self._locator.is_up(sender.node_id):
                due = min(due, sender.repeat_at)
        return due

    def _keeps_no_copies(self, node_id: str) -> bool:
        """Whether it is certain that a sender keeps no copies. A node that is not known yet may keep them."""
        return self._locator.is_known(node_id) and not self._locator.keeps_copies(node_id, self._runtime.node_id)

    def _send(self, journal_id: bytes, sender: LetterSender) -> None:
        """Send the oldest unanswered reports, unless some are on their way."""
        if not self._locator.is_up(sender.node_id):
            return
        incarnation = self._locator.incarnation_of(sender.node_id)
        if sender.incarnation != incarnation:  # A new process does not know that this node has the originals.
            sender.incarnation = incarnation
            sender.unanswered |= sender.unresolved
            sender.repeat_at = 0.0
        now = self._runtime.clock()
        if sender.unanswered and now >= sender.repeat_at:
            sender.repeat_at = now + REPEAT_S
            self._runtime.timers.wake()
            reports = list(islice(sender.unanswered.values(), LETTERS_PER_ACK))
            self._acks.send_letters(sender.node_id, journal_id, reports)


def _sequence_of(journal_id: bytes, key: LetterKey) -> SequenceKey:
    return SequenceKey(journal_id, key.to_agent, key.priority)
