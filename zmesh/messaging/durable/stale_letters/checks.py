"""``StaleLetterChecks``: the receiver's side of removing stale dead letters."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from math import inf
from typing import Final, NamedTuple

from zmesh.messaging.durable.acks import DurableBatchAcks
from zmesh.messaging.durable.locator import AgentLocator
from zmesh.messaging.durable.stale_letters.positions import Source, positions_of
from zmesh.messaging.durable.storage.rows import StoredSpan
from zmesh.messaging.protocol.control_codec import AskReassigned, ReassignedReport
from zmesh.messaging.protocol.durable.effects import SequenceKey
from zmesh.messaging.runtime import NodeRuntime

ASK_S: Final = 1.0  # Questions are sent at this interval, until they are answered.


class LocalPosition(NamedTuple):
    """The sequence and the number that a dead letter had in this node's inbox."""

    sequence: SequenceKey
    number: int


class StaleLetterChecks:
    """Knows the dead letters of work items, and asks their senders which of them were reassigned.

    It asks after each new dead letter, after this node's start, and whenever a sender returns or restarts. So neither
    side must remember what the other has been told.
    """

    def __init__(self, runtime: NodeRuntime, locator: AgentLocator, acks: DurableBatchAcks) -> None:
        self._runtime = runtime
        self._locator = locator
        self._acks = acks
        # Within a source, the key is a message's (producer id, number) there.
        self._letters: dict[Source, dict[tuple[int, int], LocalPosition]] = {}
        # The value is true once the revival of a stopped sender has been requested.
        self._unanswered: dict[Source, bool] = {}
        # Each source has answered in this incarnation of its node, and that node has been up ever since.
        self._answered_by: dict[Source, int] = {}
        # These sources have got dead letters since their last question, so an answer on its way does not settle them.
        self._changed: set[Source] = set()
        self._ask_at = 0.0

    def add(self, stored: StoredSpan, numbers: Iterable[int]) -> None:
        """Record that these messages of a span are dead letters."""
        # Only work items have a target, and only dead letters at their own sender name a node.
        if not stored.target or stored.node:
            return
        sequence = SequenceKey(stored.journal_id, stored.to_agent, stored.priority)
        for number in numbers:
            for source, producer_id, number_there in positions_of(stored, number):
                self._letters.setdefault(source, {})[producer_id, number_there] = LocalPosition(sequence, number)
                self._unanswered.setdefault(source, False)
                self._changed.add(source)
        self._runtime.timers.wake()

    def remove(self, letter: StoredSpan) -> None:
        if not letter.target:
            return
        for source, producer_id, number in positions_of(letter, letter.first):
            letters = self._letters.get(source, {})
            letters.pop((producer_id, number), None)
            if not letters:
                self._letters.pop(source, None)
                self._unanswered.pop(source, None)
                self._answered_by.pop(source, None)
                self._changed.discard(source)

    def mesh_changed(self) -> None:
        for source in self._letters:
            if not self._locator.is_up(source.node_id):
                self._answered_by.pop(source, None)
            elif self._answered_by.get(source) != self._locator.incarnation_of(source.node_id):
                self._unanswered.setdefault(source, False)
        if self._unanswered:
            self._runtime.timers.wake()

    def handle_timeout(self, now: float) -> float:
        """Ask the senders that have not answered. Returns when to call this again."""
        if not self._unanswered:
            return inf
        if now < self._ask_at:
            return self._ask_at
        has_asked = False
        for source, is_revival_requested in list(self._unanswered.items()):
            if self._locator.is_up(source.node_id):
                self._acks.send_control(source.node_id, AskReassigned(*source.sequence))
                self._changed.discard(source)
                has_asked = True
            elif not is_revival_requested:
                self._unanswered[source] = self._acks.request_revival(source.node_id)
        if not has_asked:
            return inf  # ``mesh_changed`` notices when a sender is back.
        self._ask_at = now + ASK_S
        return self._ask_at

    def receive(self, node_id: str, report: ReassignedReport) -> dict[SequenceKey, set[int]]:
        """Process a sender's answer. Returns the numbers of the stale dead letters, by their sequence here."""
        source = Source(node_id, SequenceKey(report.journal_id, report.to_agent, report.priority))
        stale: dict[SequenceKey, set[int]] = {}
        if source not in self._letters:
            return stale
        if source not in self._changed:
            self._unanswered.pop(source, None)
        self._answered_by[source] = self._locator.incarnation_of(node_id)
        ranges = sorted(report.ranges)
        if not ranges:
            return stale
        for (producer_id, number), local in self._letters[source].items():
            # Only the last range that begins at or before the number can contain it.
            index = bisect_right(ranges, (producer_id, number, inf))
            if index > 0:
                numbered_by, _, last = ranges[index - 1]
                if numbered_by == producer_id and number <= last:
                    stale.setdefault(local.sequence, set()).add(local.number)
        return stale
