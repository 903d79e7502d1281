"""``StoppedSiblings``: decides when a stopped node of this machine must run briefly, for its durable messages."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, Protocol

import msgspec

from zmesh.base.bounded import BoundedTable
from zmesh.base.model import is_store_node, is_worker_node
from zmesh.messaging.durable.locator import HELD, AgentLocator, decode_target, target_of
from zmesh.messaging.durable.siblings.summary import JournalSummary
from zmesh.messaging.durable.storage.rows import StoredSpan
from zmesh.messaging.protocol.durable.codec import MovedSequence
from zmesh.messaging.protocol.durable.work_queue import Reachability
from zmesh.security.crypto.certificates import Identity
from zmesh.security.policy.enforcer import machine_of

# A node that a peer has asked for is needed for this long after the last request, to answer that peer's questions.
REQUESTED_S: Final = 4.0
MAX_REQUESTED: Final = 1000

# Each agent of an inbox maps to the ends of its sequences, or to None if the inbox's node must be asked about it.
IndexedAgents = dict[int, list[MovedSequence] | None]


def are_siblings(node_id: str, other: str) -> bool:
    """Whether these are two different nodes of one machine."""
    return node_id != other and machine_of(node_id) == machine_of(other)


def may_share_inboxes(node_id: str, other: str) -> bool:
    """Whether received messages can follow their agent between two nodes. Workers and store nodes fetch nothing."""
    is_any_excluded = any(is_worker_node(name) or is_store_node(name) for name in (node_id, other))
    return are_siblings(node_id, other) and not is_any_excluded


class MachineJournals(Protocol):
    """The journals of the other nodes in this node's home directory."""

    async def journals(self) -> Mapping[str, JournalSummary | None]:
        """Map each sibling that shares inboxes with this node to its summary, or to None while that is unknown."""

    async def inbox_index_of(self, name: str) -> IndexedAgents | None:
        """The ``InboxIndex`` of a running node, or None if its process has written none."""

    async def save_inbox_index(self, agents: IndexedAgents) -> None:
        """Replace this node's index, or remove it if that fails."""

    def check_soon(self) -> None:
        """Ask ``DurableMessages.can_progress`` about the stopped nodes again, and run those that are needed."""

    async def identity_of(self, name: str) -> Identity | None:
        """The stored keys of a node, if they can be read."""


class StoppedSiblings:
    """Compares the journals of stopped nodes with the agents that are present."""

    def __init__(self, locator: AgentLocator, clock: Callable[[], float]) -> None:
        self._locator = locator
        self._clock = clock
        self._requested_until: BoundedTable[str, float] = BoundedTable(MAX_REQUESTED)

    def request(self, node_id: str) -> None:
        """Record that a peer must ask a node about work items, in order not to repeat them."""
        self._requested_until.put(node_id, self._clock() + REQUESTED_S)

    def can_progress(self, node_id: str, summary: JournalSummary) -> bool:
        """Whether a node with this journal could pass on any message now, or is requested."""
        if node_id in self._requested_until and self._clock() < self._requested_until[node_id]:
            return True
        if any(map(self._can_send, summary.outbox)):
            return True
        return any(self._can_pass_on(node_id, span) for span in summary.inbox)

    def undeliverable(self, node_id: str, summary: JournalSummary) -> JournalSummary:
        """Return the summary without the messages that a revival of the node can pass on."""
        outbox = [span for span in summary.outbox if not self._can_send(span)]
        inbox = [span for span in summary.inbox if not self._can_pass_on(node_id, span)]
        return summary._replace(outbox=outbox, inbox=inbox)

    def _can_send(self, span: StoredSpan) -> bool:
        if span.to_agent == HELD:
            return not self._locator.is_cut_off()
        if self._locator.reachability(span.to_agent) is Reachability.PRESENT:
            return True
        if not span.target:
            return span.pin is not None and bool(self._locator.matcher.match(span.pin.agent_id, target_of(span.pin)))
        return self._has_worker(span) or self._locator.end_state_of(decode_target(span.target)) is not None

    def _can_pass_on(self, node_id: str, span: StoredSpan) -> bool:
        return self._locator.inbox_successor(node_id, span.to_agent) is not None or self._has_worker(span)

    def _has_worker(self, span: StoredSpan) -> bool:
        try:
            return bool(self._locator.workers(span))
        except msgspec.DecodeError:  # The messages have no target.
            return False
