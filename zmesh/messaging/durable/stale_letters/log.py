"""``ReassignmentLog``: the sender's side of removing stale dead letters."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Final

from zmesh.base.bounded import BoundedTable
from zmesh.messaging.durable.acks import DurableBatchAcks
from zmesh.messaging.durable.locator import AgentLocator
from zmesh.messaging.durable.storage.message_table import MessageJournal
from zmesh.messaging.durable.storage.reassigned import MAX_SEQUENCES, NumberRange, ReassignedTable
from zmesh.messaging.protocol.control_codec import MAX_REASSIGNED_RANGES, AskReassigned, ReassignedReport
from zmesh.messaging.protocol.durable.effects import OutboxKey, SentSpan
from zmesh.messaging.runtime import NodeRuntime

MAX_SILENT_NODES: Final = 1000  # This many nodes are remembered until they return, or can be revived.


class ReassignmentLog:
    """Records on disk which work items were reassigned after their node may have stored them.

    Nodes ask for that record, sequence by sequence. A node that has asked also gets the later changes, because its
    question may have arrived during a reassignment.
    """

    def __init__(
        self, runtime: NodeRuntime, locator: AgentLocator, journal: MessageJournal, acks: DurableBatchAcks
    ) -> None:
        self._runtime = runtime
        self._locator = locator
        self._acks = acks
        self._journal_id = journal.journal_id
        self._table = ReassignedTable(journal, MAX_REASSIGNED_RANGES)
        self._askers: BoundedTable[OutboxKey, dict[str, None]] = BoundedTable(MAX_SEQUENCES)
        # These nodes have lost work while they were silent. If they have stopped meanwhile, they cannot ask.
        self._silent_nodes: BoundedTable[str, None] = BoundedTable(MAX_SILENT_NODES)

    def add(self, sequence: OutboxKey, producer_id: int, parts: Iterable[SentSpan], silent_node: str | None) -> None:
        """Record messages that are committed for another agent. Call this before their old rows are deleted."""
        ranges = [(producer_id, part.first, part.last) for part in parts]
        self._table.add(sequence, ranges, self._runtime.wall_ms(), partial(self._tell_askers, sequence))
        if silent_node:
            self._silent_nodes.put(silent_node, None)

    def answer(self, node_id: str, question: AskReassigned) -> None:
        sequence = question.to_agent, question.priority
        if question.journal_id != self._journal_id:  # This node's disk was replaced.
            self._acks.send_control(node_id, ReassignedReport(question.journal_id, *sequence, []))
            return
        self._askers.put(sequence, self._askers.get(sequence, {}) | {node_id: None}, as_newest=True)
        self._table.read(sequence, partial(self._tell, [node_id], sequence))

    def _tell_askers(self, sequence: OutboxKey, ranges: list[NumberRange] | None, error: Exception | None) -> None:
        self._tell(self._askers.get(sequence, {}), sequence, ranges, error)

    def _tell(
        self, nodes: Iterable[str], sequence: OutboxKey, ranges: list[NumberRange] | None, _error: Exception | None
    ) -> None:
        # After an error, an unanswered node asks again, and a stale dead letter at worst stays.
        if ranges is not None:
            for node_id in filter(self._locator.is_up, nodes):
                self._acks.send_control(node_id, ReassignedReport(self._journal_id, *sequence, ranges))

    def mesh_changed(self) -> None:
        """Have a silent node run briefly if its machine has returned without it, so that the node can ask."""
        for node_id in list(self._silent_nodes):
            if self._locator.is_up(node_id) or self._acks.request_revival(node_id):
                del self._silent_nodes[node_id]
