"""Backpressure for durable messages: the batches that have arrived, but that the inbox cannot store yet."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from math import inf
from typing import Final, NamedTuple

from zmesh.base.incidents import IncidentKind
from zmesh.messaging.durable.batches import size_of
from zmesh.messaging.durable.expiry import wait_deadline
from zmesh.messaging.durable.receiver import DurableInbox
from zmesh.messaging.durable.siblings.moves import InboxMoves
from zmesh.messaging.protocol.durable.codec import DurableBatch
from zmesh.messaging.runtime import NodeRuntime
from zmesh.registry.registry import Registry
from zmesh.security.policy.enforcer import NOBODY
from zmesh.security.policy.rules import Act

# The inbox is reported as full for this long after a batch had to wait, because a busy inbox refills immediately.
REPORT_FULL_FOR_S: Final = 5.0
# Up to this size, batches that wait for a move return their credit, because the move may need the same link.
MAX_UNCREDITED_BYTES: Final = 16 * 1024 * 1024


class PendingBatch(NamedTuple):
    """A batch that has arrived."""

    node_id: str
    batch: DurableBatch
    release: Callable[[], None]  # Calling this returns the batch's credit to its sender.
    session: object  # The batch arrived over this session.
    held_since: float | None = None  # At this time, it began to wait for a move of its agent's inbox.
    waits_until: float = inf  # Its own TTLs, or those of later batches, end that wait at this time.
    certificate: bytes = b""  # The node had this certificate when the batch arrived.
    age_s: float = 0.0  # It was this old when it was read from the socket.


class PendingBatches:
    """Batches that wait because the journal is not open yet, or the inbox is full.

    They hold their credit, so that a sender has at most a window of them here, and the rest on its own disk. They have
    not been recorded anywhere, so dropping them is safe: their sender sends them again.
    """

    def __init__(self) -> None:
        self._waiting: deque[PendingBatch] = deque()

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, arrived: PendingBatch) -> None:
        """Add a batch, and drop those that the same journal sent over an earlier session: they are sent again."""

        def is_superseded(waiting: PendingBatch) -> bool:
            return waiting.batch.journal_id == arrived.batch.journal_id and waiting.session is not arrived.session

        if any(is_superseded(pending) for pending in self._waiting):
            waiting = self._waiting
            self._waiting = deque()
            for each in waiting:
                if is_superseded(each):
                    each.release()
                else:
                    self._waiting.append(each)
        self._waiting.append(arrived)

    def put_back(self, batches: list[PendingBatch]) -> None:
        self._waiting.extendleft(reversed(batches))

    def next(self, has_room: Callable[[DurableBatch], bool]) -> PendingBatch | None:
        """Take the first batch, if there is room for it."""
        return self._waiting.popleft() if self._waiting and has_room(self._waiting[0].batch) else None


class BatchIntake:
    """Passes arriving batches to the inbox, in each sender's order, and holds back those that it cannot take yet.

    A batch is *pending* while the journal is not open or the inbox is full. It keeps its link's credit meanwhile, which
    slows down its sender. A batch also waits while a *move* fetches its agent's earlier messages from a sibling node.
    """

    def __init__(self, runtime: NodeRuntime, registry: Registry, limit_bytes: int, journal_name: str) -> None:
        self._runtime = runtime
        self._registry = registry
        self._limit_bytes = limit_bytes
        self._journal_name = journal_name
        # The owner sets these two when it opens the journal, and then calls ``store_pending``.
        self.inbox: DurableInbox | None = None
        self.moves: InboxMoves | None = None
        self.pending = PendingBatches()
        self._awaiting_moves: dict[bytes, list[PendingBatch]] = {}  # The key is the id of the sender's journal.
        self._awaiting_bytes = 0
        self._full_at = 0.0  # A batch last found the inbox full at this time.
        self._is_store_scheduled = False
        self._has_left = False

    def receive(self, arrived: PendingBatch) -> None:
        """Pass a batch to the inbox. It waits if the inbox is full or not open, or if earlier batches are waiting."""
        if self.inbox is not None and not self.pending and self.has_room(arrived.batch):
            self._store(self.inbox, arrived)
            return
        self.pending.add(arrived)
        if self.inbox is not None:
            self._report_full()

    def _store(self, inbox: DurableInbox, arrived: PendingBatch) -> None:
        """Store a batch, unless one of its agents must first get its earlier messages from a sibling."""
        batch = arrived.batch
        refused: list[int] | None = []
        # This also starts the moves for a batch that waits behind another one, so that they run at the same time.
        if self.moves is not None:
            for span in batch.spans:
                if span.to_agent not in self.moves.complete:
                    agents = dict.fromkeys(each.to_agent for each in batch.spans)
                    refused = self.moves.refused_among(agents)
                    break
        if refused is None or batch.journal_id in self._awaiting_moves:
            self._await_move(arrived)
        else:
            waited_s = arrived.age_s
            if arrived.held_since is not None:
                waited_s += self._runtime.clock() - arrived.held_since
            refused = [*refused, *self._absent_receivers(arrived.node_id, batch)]
            inbox.receive(arrived.node_id, batch, arrived.release, refused, waited_s, arrived.certificate)

    def _absent_receivers(self, node_id: str, batch: DurableBatch) -> list[int]:
        """The agents of a batch that are not here, if the sender's right depends on their capabilities.

        The policy would refuse their messages, although it may allow them once the agent is back. So the sender keeps
        them. Storing them here would let a restricted sender fill the inbox.
        """
        access = self._runtime.access
        own = self._runtime.node_id
        if access.enforced is None or node_id == own or not access.may_on_some_target(node_id, Act.ASK):
            return []
        present = self._registry.agents_of(own)
        absent = [each.to_agent for each in batch.spans if each.to_agent not in present and not each.group]
        return [agent_id for agent_id in absent if not access.would_admit(node_id, NOBODY, own, agent_id, group="")]

    def leave(self) -> None:
        """Store no more pending batches, because the node leaves. Their senders still have them."""
        self._has_left = True
        self.moves = None

    # -- waiting for room ----------------------------------------------------------------------------------------------

    def has_room(self, batch: DurableBatch) -> bool:
        """Whether the inbox has room for a batch. An empty one accepts any batch, whatever the limit is."""
        held = self.inbox.held_bytes if self.inbox is not None else 0
        return not held or held + size_of(batch) <= self._limit_bytes

    def store_pending(self) -> None:
        self._is_store_scheduled = False
        inbox = self.inbox
        if inbox is not None and not self._has_left:
            while (pending := self.pending.next(self.has_room)) is not None:
                self._store(inbox, pending)

    def room_made(self) -> None:
        if self.pending and not self._is_store_scheduled:
            self._is_store_scheduled = True
            self._runtime.loop.call_soon(self.store_pending)

    def _report_full(self) -> None:
        reason = (
            f"the durable inbox is full ({self._limit_bytes} bytes, durable_inbox_limit_bytes), so new "
            "messages wait at their senders: make sure that this node's agents are handling messages, or raise "
            "the limit"
        )
        self._full_at = self._runtime.clock()
        self._runtime.incidents.begin(IncidentKind.INBOX_FULL, source=self._journal_name, reason=reason)

    def handle_timeout(self, now: float) -> float:
        """End the incident of a full inbox once it has had room for long enough. Returns when to call this again."""
        report_full_until = self._full_at + REPORT_FULL_FOR_S
        if now < report_full_until:
            return report_full_until
        if self.pending:
            return now  # Check at each tick, so that the incident ends as soon as no batch waits.
        self._runtime.incidents.end(IncidentKind.INBOX_FULL, source=self._journal_name)
        return inf

    # -- waiting for moves ---------------------------------------------------------------------------------------------

    def _await_move(self, arrived: PendingBatch) -> None:
        held_since = self._runtime.clock() if arrived.held_since is None else arrived.held_since
        arrived = arrived._replace(held_since=held_since)
        self._awaiting_bytes += size_of(arrived.batch)
        if self._awaiting_bytes <= MAX_UNCREDITED_BYTES:
            arrived.release()
            arrived = arrived._replace(release=lambda: None)
        spans = arrived.batch.spans
        deadline = wait_deadline(held_since, (held_since + span.ttl_ms / 1000 for span in spans if span.ttl_ms))
        waiting = self._awaiting_moves.setdefault(arrived.batch.journal_id, [])
        waiting.append(arrived._replace(waits_until=inf))
        if self.moves is None:
            return
        # A batch also waits for the moves of its sender's earlier batches, so its deadline applies to those too.
        for index in reversed(range(len(waiting))):
            earlier = waiting[index]
            if earlier.waits_until <= deadline:
                break
            waiting[index] = earlier._replace(waits_until=deadline)
            for span in earlier.batch.spans:
                self.moves.limit_fetch(span.to_agent, deadline)

    def resume_after_move(self) -> None:
        for batches in self._awaiting_moves.values():
            self.pending.put_back(batches)
        self._awaiting_moves = {}
        self._awaiting_bytes = 0
        self.store_pending()
        if self.pending:
            self._report_full()
        if self.moves is not None and not self._awaiting_moves:
            self.moves.may_store_once.clear()
