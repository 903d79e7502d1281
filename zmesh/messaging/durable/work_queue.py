"""The work queue: durable messages that any of several agents may handle, and that move if their agent cannot.

A work item is stored twice. The node of the chosen agent has it in its inbox, and the sender keeps its own copy until
the item has ended. So it survives the loss of either node, and the sender can *reassign* it: store it again in the
sequence of another agent, under the same id. ``WorkQueue`` decides that at the sender. ``ReceivedWork`` is its
counterpart at the receiver, and keeps reassigned items from being handled there too.

A *sequence* is the numbered messages from one journal to one agent at one priority, and a *span* is a run of
consecutive ones. A *poison candidate* is a message that may have crashed a node. *Kept* messages are not work items,
but also stay at their sender, because their receiver is ephemeral (``outbox/kept.py``).

A work item's *target* is what it was sent to: a capability, or a *queue* (a queue group), whose agents are its
*members*. Kept messages have no target. A *producer* is the process of the sender that numbered a span.

An agent that is not PRESENT is either ABSENT (it was closed, or its node has left) or SILENT (its node is presumed
dead). After a timeout in either state, the agent is *lost*.

Both sides talk through the fields of ``DurableBatchAck``:

    field        sent by    meaning
    attempts     receiver   These items have been tried so many times.
    ended        receiver   All items up to this number need no further attempt.
    handled      receiver   These items have had this outcome. They may have overtaken earlier ones.
    gone         receiver   These items have ended, or were passed on.
    asked        sender     How far have you got?
    reclaimed    sender     Give back the items that have not started.
    released     receiver   Nothing after this number has started, so you may reassign it.
    asked        receiver   Which of my items are still mine?
    assignments  sender     These are still yours. Drop the others.

The invariants are in docs/spec/07-durable.md, section 3.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from functools import cache, partial
from itertools import islice
from math import ceil, inf
from typing import Final, NamedTuple

from zmesh.base.bounded import BoundedTable
from zmesh.base.model import Capability
from zmesh.base.records import Pin
from zmesh.messaging.durable.acks import DurableBatchAcks, WorkProgress
from zmesh.messaging.durable.dispatch import STALLED_S, DispatchedSpan, InboxDispatcher
from zmesh.messaging.durable.expiry import expiry_of, wait_deadline
from zmesh.messaging.durable.locator import (
    Address,
    AgentLocator,
    address_of,
    decode_target,
    group_for_event,
    is_queue,
    may_overtake,
    target_of,
    waiting_id,
)
from zmesh.messaging.durable.outbox.shipping import Shipper
from zmesh.messaging.durable.spans import InboxSpans, InboxUpdates, OutboxSpans
from zmesh.messaging.durable.stale_letters.log import ReassignmentLog
from zmesh.messaging.durable.storage.rows import StoredSpan
from zmesh.messaging.durable.storage.sender_epochs import UNKNOWN
from zmesh.messaging.protocol.durable.codec import (
    MAX_DURABLE_BATCH,
    AssignmentUpdate,
    Bookmark,
    DurableBatchAck,
    DurableOutcome,
    SequencePosition,
    SequenceSpan,
)
from zmesh.messaging.protocol.durable.effects import (
    ENDED,
    AckStored,
    OutboxKey,
    ReceivedSpan,
    ReceiverEffect,
    RemovalCause,
    SentSpan,
    SequenceKey,
    parts_in,
)
from zmesh.messaging.protocol.durable.receiver import DurableReceiver
from zmesh.messaging.protocol.durable.work_queue import MAX_PREFETCH, AbsenceTracker, Reachability, ranges_of
from zmesh.messaging.routes.addresses import GroupQueue
from zmesh.messaging.runtime import NodeRuntime

# -- at the sender -----------------------------------------------------------------------------------------------------

# At this interval, the sender checks which agents are away, and how fast the others are.
CHECK_S: Final = 0.5
# At this interval, the sender asks the receiving nodes for their progress.
POLL_S: Final = 5.0
MAX_QUEUE_SPAN: Final = 8  # Spans that may enter a backlog are short, because a whole span goes to one member.
MOVED_AT_ONCE: Final = 16  # One transaction moves this many spans, of up to 1 MiB each.
SUSPECTED_SPANS: Final = 16  # If a message has killed its node, it is among this many of the oldest unfinished spans.
# ``_StaleCopies`` has at most this many sequences.
MAX_STALE_SEQUENCES: Final = 10_000
# Half of an agent's waiting messages are reclaimed, and at most ``MAX_PREFETCH``. From an agent that is stuck in one
# item, at least this many are. The rest stay, as the item may end soon.
MIN_RECLAIMED: Final = 64

# A restarted sender waits up to this long for the stopped node that had its work, which may have handled it.
HOLDER_WAIT_S: Final = 10.0

# A move is a span and the id of its new agent.
Move = tuple[SentSpan, int]


class Reassignment(NamedTuple):
    """Work items that are to be stored for other agents. Messages up to the number ``after`` stay where they are."""

    moves: list[Move]
    after: int


class _StaleRange(NamedTuple):
    """A node may still store reassigned messages of a sequence, up to the number ``last``."""

    node_id: str
    last: int


class _StaleCopies:
    """Remembers which nodes may still store work that was reassigned, until they can be told to drop it."""

    def __init__(self, locator: AgentLocator) -> None:
        self._locator = locator
        self.by_sequence: BoundedTable[OutboxKey, _StaleRange] = BoundedTable(MAX_STALE_SEQUENCES)

    def add(self, span: SentSpan, node_id: str) -> None:
        earlier = self.by_sequence.get(span.sequence)
        last = span.last if earlier is None else max(span.last, earlier.last)
        # Dropping the oldest entry is safe: its node asks for its assignments when the agent is registered again.
        self.by_sequence.put(span.sequence, _StaleRange(node_id, last))

    def pop_reachable(self, excluded: Collection[OutboxKey]) -> dict[str, list[SequencePosition]]:
        """Remove the sequences whose nodes are up, and return them by node."""
        by_node: dict[str, list[SequencePosition]] = {}
        for sequence, (node_id, last) in list(self.by_sequence.items()):
            if sequence not in excluded and self._locator.is_up(node_id):
                del self.by_sequence[sequence]
                by_node.setdefault(node_id, []).append(SequencePosition(*sequence, last))
        return by_node


class _Reclaims:
    """Tracks which sequences the sender has reclaimed, and what their receivers have released.

    A release is valid only between ``begin`` and ``end``. Once a receiver has been told which messages are still
    assigned to it, it resumes delivery, so acting on a late release could get a message handled twice.
    """

    def __init__(self) -> None:
        self._open: set[OutboxKey] = set()
        # Maps a sequence to the number of the slow item that blocks it.
        self.slow_items: dict[OutboxKey, int] = {}
        self.progressed_at: dict[int, float] = {}  # Maps an agent to the time when it last finished a work item.

    def begin(self, sequences: Iterable[OutboxKey]) -> None:
        self._open.update(sequences)

    def accept_release(self, released: SequencePosition) -> bool:
        """Record the slow item that a release names. Returns False if the release is not valid."""
        sequence = released.to_agent, released.priority
        if sequence not in self._open:
            return False
        self.slow_items[sequence] = released.last
        return True

    def is_stuck(self, now: float, agent_id: int) -> bool:
        return now - self.progressed_at.get(agent_id, -inf) >= STALLED_S

    def end(self, sequence: OutboxKey) -> None:
        self._open.discard(sequence)

    def keep_only(self, agents: Collection[int]) -> None:
        self.slow_items = {
            (agent, priority): number for (agent, priority), number in self.slow_items.items() if agent in agents
        }
        self.progressed_at = {agent: at for agent, at in self.progressed_at.items() if agent in agents}
        self._open = {(agent, priority) for agent, priority in sorted(self._open) if agent in agents}


class WorkQueue:
    """The sender's side of the work queue: decides which work items go to another agent.

    There are three reasons to reassign work:

    - Its agent is lost, or does not match its address any more (``plan_for_lost_agents``).
    - It waits behind slow work while another agent is idle. The sender asks for it (``reclaim``), and moves it only
      after the receiver has released it (``plan_for_released``), so that nothing is handled twice.
    - Its agent's node is in maintenance, and another agent can take it. The steps are those behind a slow item.

    A span is *unsent* at first, then sent, and *assigned* once its agent's node has confirmed that it is stored. An
    unsent span can simply move. Any other may leave a *stale copy* on that node, which must be told to drop it.

    For example, a span of 8 items for agent A is tracked in these places:

        _spans.stored   from its commit until it ends   its row in the journal
        _workload       from its commit until it ends   the span, and 8 items in ``unfinished[A]``
        _machine        until it is assigned            whether it was sent
        _assigned       once it is assigned             the node that stores it, and how far that node has got

    A plan to move the span to B *reserves* 8 items there. ``_workload.work_of(B)`` counts both unfinished and reserved
    items, so the next choice of an agent already sees B as busy.

    The ``plan_`` methods return a ``Reassignment``, or None. ``Assigner`` stores its items again. ``revoke``
    is called after each commit, and ``end_reassignment`` at the end.
    """

    def __init__(
        self,
        runtime: NodeRuntime,
        spans: OutboxSpans,
        shipper: Shipper,
        locator: AgentLocator,
        acks: DurableBatchAcks,
        takeover_s: float,
    ) -> None:
        self._runtime = runtime
        # A row's ``attempts`` maps a message's number to its count of attempts, or to ``ENDED`` once it is finished.
        self._spans = spans
        self._shipper = shipper
        self._machine = shipper.machine
        # The workload's ``spans`` are keyed by (agent, priority, target).
        self._workload = shipper.workload
        self._assigned = shipper.workload.assigned
        # The locator looks up agents and nodes. An agent's *home* is the node that it runs on.
        self._locator = locator
        # These lookups treat an agent as absent while it does not match the address of its work.
        self._addresses = shipper.addresses
        self._acks = acks
        self._journal_id = spans.table.journal.journal_id
        self._absences = AbsenceTracker(takeover_s)
        self._holder_wait_s = min(HOLDER_WAIT_S, takeover_s)
        # Maps an agent to the end of the wait for its former node.
        self._holder_deadlines: dict[int, float] = {}
        self.awaits_stopped_machines = True
        # ``WorkRecovery`` is due to ask what these nodes have handled of these sequences.
        self.stopped_holders: dict[OutboxKey, str] = {}
        # These spans belong to a ``Reassignment`` that has not ended.
        self._moving: dict[SentSpan, None] = {}
        self._stale_copies = _StaleCopies(locator)
        self.reassignments = ReassignmentLog(runtime, locator, spans.table.journal, acks)
        self._reclaims = _Reclaims()
        # The receivers of these sequences have lost kept messages, and ``KeptRecovery`` decides what to resend. Each
        # value is the last number that the agent's node has reported, or None.
        self.lost_kept: dict[OutboxKey, int | None] = {}
        self.check_at = 0.0
        self._poll_at = 0.0

    # -- the periodic check --------------------------------------------------------------------------------------------

    @property
    def has_work(self) -> bool:
        return bool(
            self._workload.spans or self._stale_copies.by_sequence or self._spans.kept or self._addresses.pinned
        )

    def begin_check(self, now: float) -> bool:
        """Start the periodic check, and return True, if it is due."""
        if now < self.check_at:
            return False
        self.check_at = now + CHECK_S
        self.report_stale_copies()
        agents_with_work = self._workload.unfinished
        self._absences.keep_only(agents_with_work)
        if self._holder_deadlines:
            deadlines = self._holder_deadlines.items()
            self._holder_deadlines = {agent: deadline for agent, deadline in deadlines if agent in agents_with_work}
        return True

    def poll_assigned_work(self, now: float) -> None:
        """Every ``POLL_S``, ask other nodes for their progress, because acks may be lost with a connection."""
        if now < self._poll_at:
            return
        self._poll_at = now + POLL_S
        self.ask_for_progress()

    def ask_for_progress(self) -> None:
        questions: dict[str, list[SequencePosition]] = {}
        for to_agent, priority, last in list(self._assigned.sequences()):
            node_id = self._addresses.home_of(to_agent)
            if node_id == self._runtime.node_id:
                # This node does not ask itself. If the agent has moved here from another node, resend all its work.
                # The inbox drops any duplicates.
                if self._assigned.first_node(to_agent, priority) != node_id:
                    self.resend_lost(node_id, SequencePosition(to_agent, priority, 0))
            elif node_id is not None and self._locator.is_up(node_id):
                questions.setdefault(node_id, []).append(SequencePosition(to_agent, priority, last))
        for node_id, positions in questions.items():
            for at in range(0, len(positions), MAX_DURABLE_BATCH):
                self._acks.send(
                    node_id, DurableBatchAck(self._journal_id, asked=positions[at : at + MAX_DURABLE_BATCH])
                )

    # -- work of lost agents -------------------------------------------------------------------------------------------

    def plan_for_lost_agents(self) -> Reassignment | None:
        """Move the oldest work of each lost agent to others, as far as the members of its queue have room.

        Work that was never sent moves at once. Work that the agent's node may have stored moves only when the node has
        been away for long: it may be cut off, and still working. When it is back, it asks what it must still do.
        """
        now = self._runtime.clock()
        moves: list[Move] = []
        for (agent_id, _, encoded), spans in list(self._workload.spans.items()):
            is_lost = self._absences.must_reassign(now, agent_id, self._addresses.reachability(agent_id))
            reachability = self._addresses.reachability_for(agent_id, encoded)
            if reachability is Reachability.PRESENT:
                continue
            target = decode_target(encoded)
            oldest = next(iter(spans))
            if reachability is Reachability.ABSENT and self._awaits_holder(now, oldest):
                if is_lost and isinstance(target, GroupQueue):
                    # These events are due, so newer ones must not overtake them during the wait.
                    self._claim_substitute_in(target, self._spans.stored[oldest])
                is_lost = False
            if isinstance(target, Capability) and (is_lost or reachability is Reachability.ABSENT):
                self._claim_for_order(self._spans.stored[oldest])
            # ``end_state`` is None unless the target is a queue group that was deleted or replaced.
            end_state = self._locator.end_state_of(target)
            if end_state is None:
                moves += self._reserve_substitutes(agent_id, encoded, spans, is_lost=is_lost)
            else:
                for span in self._oldest_not_moving(spans):
                    self._shipper.end_unwanted(span, self._spans.stored[span], end_state)
                    self.revoke(span, [span], is_reassigned=False)
        for (agent_id, _, pin), pinned in self._addresses.pinned.items():
            moves += self._plan_for_pinned(agent_id, pin, pinned)
        return self._begin_reassignment(moves)

    def _claim_for_order(self, stored: StoredSpan) -> None:
        """Keep a capability's backlog behind an absent agent's work, if a routing key or a lone worker orders them."""
        if self._workload.work_of(address_of(stored.target)) and self._has_substitute(stored):
            workers = self._workers_for(stored)
            if len(workers) == 1 or not may_overtake(stored.target):
                self._workload.claimed_members.update(workers)

    def _plan_for_pinned(self, agent_id: int, pin: Pin, spans: Collection[SentSpan]) -> list[Move]:
        """Move pinned messages away from a mismatched agent, and back once their agent matches again."""
        # ``KeptRecovery`` must first find out which of the kept messages were handled.
        is_kept = next(iter(spans)) in self._assigned
        may_move = agent_id == waiting_id(pin) or self._addresses.is_overdue(agent_id, pin)
        if is_kept or not may_move:
            return []
        return self._reserve_substitutes(agent_id, pin, spans, is_lost=True)

    def _may_have_missed_reports(self, oldest: SentSpan) -> bool:
        """Whether another node may have finished an agent's work while this node was stopped."""
        stored = self._spans.stored[oldest]
        has_followed_progress = stored.producer_id == self._shipper.producer_id or oldest in self._assigned
        return not has_followed_progress and stored.node not in ("", self._runtime.node_id)

    def _awaits_holder(self, now: float, oldest: SentSpan) -> bool:
        """Whether this node has yet to learn what an absent agent's former node has handled."""
        if not self._may_have_missed_reports(oldest):
            return False
        stored = self._spans.stored[oldest]
        # Only a queue group's events also wait for a machine on which nothing runs yet, as after a restart of all.
        awaits_machine = self.awaits_stopped_machines and is_queue(stored.target)
        if not (awaits_machine or self._locator.reviver_of(stored.node)):
            return False
        if oldest.to_agent not in self._holder_deadlines:
            if not self._has_substitute(stored):
                return True  # The wait begins when it delays anything.
            # Only the next check notices that the wait has ended.
            ttl_deadline = wait_deadline(now, self._expiries_of(oldest.to_agent, now)) - CHECK_S
            self._holder_deadlines[oldest.to_agent] = min(now + self._holder_wait_s, ttl_deadline)
        return now < self._holder_deadlines[oldest.to_agent]

    def _expiries_of(self, agent_id: int, now: float) -> Iterator[float | None]:
        for (to_agent, _, _), spans in self._workload.spans.items():
            if to_agent == agent_id:
                yield from (expiry_of(self._spans.stored[span], now, self._runtime) for span in spans)

    def _has_substitute(self, stored: StoredSpan) -> bool:
        target = target_of(stored.address)
        if isinstance(target, GroupQueue):
            return bool(self._locator.eligible_groups(target))
        return self._substitute_for(stored) is not None

    def _oldest_not_moving(self, spans: Iterable[SentSpan]) -> list[SentSpan]:
        return list(islice((span for span in spans if span not in self._moving), MOVED_AT_ONCE))

    def _reserve_substitutes(
        self, agent_id: int, address: Address, spans: Collection[SentSpan], *, is_lost: bool
    ) -> list[Move]:
        """Choose substitutes for the oldest spans of an unreachable agent, and reserve room with them."""
        is_overdue = self._addresses.is_overdue(agent_id, address)
        moves: list[Move] = []
        for span in self._oldest_not_moving(spans):
            stored = self._spans.stored[span]
            if not (is_lost or self.is_unsent(span)):
                break
            substitute = self._substitute_for(stored)
            if substitute is None and is_overdue and not self._has_substitute(stored):
                substitute = waiting_id(address)  # There, the span does not block the agent's other messages.
            if substitute is None or substitute == agent_id:
                break  # Later messages must not overtake this span.
            moves.append((span, substitute))
            self._workload.reserve(substitute, span.length)
            if self._may_have_crashed_node(span, len(spans)):
                stored.is_poison_candidate = True
        if moves and self._addresses.has_failed(agent_id, address):
            self._addresses.moving_from.add(agent_id)
        return moves

    def _substitute_for(self, stored: StoredSpan) -> int | None:
        """Choose who gets a span in place of its lost agent. Returns None if the span must wait."""
        if stored.pin is not None and not stored.target:
            return self._pinned_agent(stored, stored.pin)
        target = decode_target(stored.target)
        if isinstance(target, GroupQueue):
            return self._claim_substitute_in(target, stored)
        # Under an access policy, another node's work may go only to the agents that ``_workers_for`` allows.
        if stored.origin and self._runtime.access.enforced is not None:
            return min(self._workers_for(stored), key=self._workload.work_of, default=None)
        return self._locator.choose_agent(target, stored.senders[0])

    def _pinned_agent(self, stored: StoredSpan, pin: Pin) -> int | None:
        """Return the agent of pinned messages, if it may have them now."""
        if not self._locator.matcher.match(pin.agent_id, target_of(pin)):
            return None
        if stored.origin and not self._locator.may_forward(stored, pin.agent_id):
            return None
        return pin.agent_id

    def _claim_substitute_in(self, queue: GroupQueue, stored: StoredSpan) -> int | None:
        """Choose the least busy member that has room for a span of published events. Returns None if it must wait.

        A deploy may have changed the queue's pattern, say from "orders.new" to "orders.*". So the candidates are the
        queue itself, and those that have replaced it or split off from it.
        """
        candidates = self._locator.eligible_groups(queue)
        if not candidates:
            return None
        chosen = group_for_event(candidates, topic=stored.group, published_ms=stored.timestamp_ms)
        members = self._locator.allowed_members(stored, chosen.members) if chosen else []
        if not members:
            # No present member may take the events. Address them to the queue itself, where they block no others.
            return address_of(stored.target)
        # Newer events are not given to a claimed member, so they cannot take its room while this span waits.
        self._workload.claimed_members.update(members)
        return self._workload.least_busy(members)

    def _may_have_crashed_node(self, span: SentSpan, unfinished_spans: int) -> bool:
        """Whether to suspect that a span has killed its agent's node before the attempt could be reported."""
        if self.is_unsent(span):
            return False
        if span in self._assigned:
            return True
        # The span is unacknowledged, and may never have left: after a restart, all spans count as sent. Poison
        # candidates are delivered more slowly, so a large number of such spans is not suspected.
        return unfinished_spans <= MAX_PREFETCH

    # -- work behind a slow item ---------------------------------------------------------------------------------------

    # For example, agent A has the items 1-8 and is stuck in 3, while agent B is idle:
    #
    # 1. ``reclaim`` asks A's node for the sequence.
    # 2. There, ``ReceivedWork.answer_reclaim`` suspends the sequence, and releases everything after 3.
    # 3. ``plan_for_released`` moves 4-8 to B. After the commit, ``revoke`` ends them in A's sequence.
    # 4. ``_send_assignments`` tells A's node that only 3 is left. That node drops 4-8, and resumes the sequence.

    def reclaim(self) -> None:
        """Ask nodes to give back the work of agents that are gone, or whose work waits while another is idle."""
        # For each node, this has the sequences to reclaim, each with its last number.
        reclaims: dict[str, dict[OutboxKey, int]] = {}
        for (agent_id, _, target), spans in self._workload.spans.items():
            for span in self._to_reclaim(agent_id, target, oldest=next(iter(spans)), newest=next(reversed(spans))):
                node_id = self._addresses.home_of(agent_id) or self._spans.stored[span].node
                reclaims.setdefault(node_id, {})[span.sequence] = span.last

        agents_with_work = self._workload.unfinished
        self._reclaims.keep_only(agents_with_work)
        for node_id, last_numbers in reclaims.items():
            now = self._runtime.clock()
            is_awaited = any(now < self._holder_deadlines.get(agent_id, 0.0) for agent_id, _ in last_numbers)
            if self._locator.is_up(node_id):
                self._reclaims.begin(last_numbers)
                positions = [SequencePosition(*sequence, last) for sequence, last in last_numbers.items()]
                # A reclaim has no answer if nothing has ended, whereas a question always has one.
                asked = positions if is_awaited and node_id != self._runtime.node_id else []
                self._acks.send(node_id, DurableBatchAck(self._journal_id, asked=asked, reclaimed=positions))
            elif is_awaited:
                self._acks.request_revival(node_id)

    def find_stopped_holders(self, now: float) -> None:
        """Fill ``stopped_holders``, but only while a reassignment is being delayed, so that the questions end."""
        for (agent_id, _, _), spans in self._workload.spans.items():
            oldest = next(iter(spans))
            if not self._may_have_missed_reports(oldest) or self._addresses.home_of(agent_id) is not None:
                continue
            holder = self._spans.stored[oldest].node
            is_lost = self._absences.must_reassign(now, agent_id, Reachability.ABSENT)
            is_delayed = not is_lost or now < self._holder_deadlines.get(agent_id, 0.0)
            if is_delayed and not self._locator.is_up(holder):
                self.stopped_holders[oldest.sequence] = holder

    def _to_reclaim(self, agent_id: int, target: str, oldest: SentSpan, newest: SentSpan) -> list[SentSpan]:
        """Return those of an agent's oldest and newest span that should be reclaimed.

        A node answers for a whole sequence, so the spans between these two need not be examined.
        """
        reachability = self._addresses.reachability_for(agent_id, target)
        if reachability is Reachability.ABSENT:
            return [span for span in (oldest, newest) if not self.is_unsent(span)]
        if reachability is Reachability.SILENT:
            return []
        if self._locator.is_in_maintenance(agent_id):
            return [newest] if self._workers_for(self._spans.stored[newest]) else []
        is_stuck = self._reclaims.is_stuck(self._runtime.clock(), agent_id)
        slow_item = self._reclaims.slow_items.get(newest.sequence, 0) if is_stuck else 0
        is_held_up = any(self.unfinished_parts(newest, after=slow_item))
        return [newest] if is_held_up and self._idle_workers_for(self._spans.stored[newest]) else []

    def plan_for_released(self, released: SequencePosition) -> Reassignment | None:
        """Move the work that a receiver has released to other agents."""
        if not self._reclaims.accept_release(released):
            return None
        if self._locator.is_in_maintenance(released.to_agent):
            return self._plan_for_maintenance(released)
        return self._plan_for_idle_agents(released)

    def _plan_for_idle_agents(self, released: SequencePosition) -> Reassignment | None:
        slow_item = released.last
        spans = sorted(self._workload.spans_of(released.to_agent, released.priority))
        unstarted = sum(part.length for span in spans for part in self.unfinished_parts(span, after=slow_item))
        left_to_move = min(ceil(unstarted / 2), MAX_PREFETCH)
        # An agent that makes progress keeps its half, or the work would go back and forth between two agents.
        is_stuck = self._reclaims.is_stuck(self._runtime.clock(), released.to_agent)
        if is_stuck:
            left_to_move = max(MIN_RECLAIMED, left_to_move)
        # Idle agents are cached, because they stop being idle as soon as they get a span.
        is_idle = cache(lambda agent_id: not self._workload.work_of(agent_id))
        moves: list[Move] = []
        after = slow_item
        for span in spans:
            if left_to_move <= 0:
                break
            stored = self._spans.stored[span]
            if span in self._moving:
                continue
            waiting = sum(part.length for part in self.unfinished_parts(span, after=slow_item))
            if not waiting or not may_overtake(stored.target):
                continue
            if waiting > left_to_move and not is_stuck:
                # Only the end of a span can move, and a plan has one such cut.
                if moves:
                    break
                after = span.last - left_to_move
            left_to_move -= waiting
            idle = list(filter(is_idle, self._workers_for(stored)))
            if idle:
                other = min(idle, key=self._workload.work_of)
                moves.append((span, other))
                self._workload.reserve(other, span.length)
        return self._begin_reassignment(moves, after=after)

    def _plan_for_maintenance(self, released: SequencePosition) -> Reassignment | None:
        """Move the work that an agent in maintenance has not started to the other agents, however busy they are."""
        moves: list[Move] = []
        unstarted = (
            span
            for span in sorted(self._workload.spans_of(released.to_agent, released.priority))
            if span not in self._moving and any(self.unfinished_parts(span, after=released.last))
        )
        for span in unstarted:
            stored = self._spans.stored[span]
            if may_overtake(stored.target):
                substitute = min(self._workers_for(stored), key=self._workload.work_of, default=None)
            else:
                # The messages of a routing key wait until the one that is running has ended.
                oldest = next(iter(self._workload.spans[span.to_agent, span.priority, stored.target]))
                is_running = any(part.first <= released.last for part in self.unfinished_parts(oldest))
                substitute = None if is_running else self._substitute_for(stored)
            if substitute is not None:
                moves.append((span, substitute))
                self._workload.reserve(substitute, span.length)
                if len(moves) == MAX_PREFETCH:
                    break
        return self._begin_reassignment(moves, after=released.last)

    # -- shared by all kinds of plan -----------------------------------------------------------------------------------

    def _begin_reassignment(self, moves: list[Move], after: int = 0) -> Reassignment | None:
        if not moves:
            return None
        self._moving |= dict.fromkeys(span for span, _ in moves)
        return Reassignment(moves, after)

    def _workers_for(self, stored: StoredSpan) -> list[int]:
        """The agents that may have these work items now."""
        workers = self._locator.workers(stored)
        # ``origin`` names the original sender's node, if this node has taken the work over from it.
        if stored.origin:
            return [worker for worker in workers if self._locator.may_forward(stored, worker)]
        return workers

    def _idle_workers_for(self, stored: StoredSpan) -> list[int]:
        """The agents that could take these work items from their present agent, and have no work from this node."""
        if not may_overtake(stored.target):
            return []
        return [worker for worker in self._workers_for(stored) if not self._workload.work_of(worker)]

    def is_unsent(self, span: SentSpan) -> bool:
        """Whether no other node can have stored the span."""
        return span not in self._assigned and self._machine.is_unsent(span)

    def unfinished_parts(self, span: SentSpan, after: int = 0) -> Iterator[SentSpan]:
        """Yield a span's unfinished parts after number ``after``. Each attempted message is a part by itself.

        For example, if message 3 of the span 1-8 has ended, and 6 was attempted, the parts are 1-2, 4-5, 6 and 7-8.
        """
        first = self._assigned.first_unfinished(span) if span in self._assigned else span.first
        first = max(first, after + 1)
        for number, attempts in sorted(self._spans.stored[span].attempts.items()):
            if number >= first and attempts:
                if first < number:
                    yield span._replace(first=first, last=number - 1)
                if attempts != ENDED:
                    yield span._replace(first=number, last=number)
                first = number + 1
        if first <= span.last:
            yield span._replace(first=first)

    # -- after a reassignment ------------------------------------------------------------------------------------------

    def revoke(self, old_span: SentSpan, parts: list[SentSpan], *, is_reassigned: bool = True) -> None:
        """Take parts of a span from its agent, because they are committed for another agent, or no longer wanted."""
        stored = self._spans.stored.get(old_span)
        if stored is None:
            return  # The span has just expired.
        # Look this up first, because ``end_parts`` may delete the span.
        node_with_copy = self._node_with_copy(old_span, stored)
        if is_reassigned and stored.target and not self.is_unsent(old_span):
            is_silent = self._addresses.reachability(old_span.to_agent) is Reachability.SILENT
            self.reassignments.add(old_span.sequence, stored.producer_id, parts, node_with_copy if is_silent else None)
        # Receipts tell a waiting caller how far its messages have got. They must stop following the old numbers.
        revoked_tail = old_span._replace(first=parts[0].first)
        self._shipper.receipts.forget(revoked_tail)
        self.end_parts(old_span, [(part.first, part.last) for part in parts])
        if node_with_copy:
            self._stale_copies.add(old_span, node_with_copy)

    def _node_with_copy(self, span: SentSpan, stored: StoredSpan) -> str | None:
        """The node that may have stored a span, if any."""
        if self.is_unsent(span):
            return None
        return self._addresses.home_of(span.to_agent) or stored.node

    def remove(self, span: SentSpan) -> None:
        """Delete a span that another node delivers now. Its receipts stay in use."""
        if span in self._spans.stored:
            self.end_parts(span, [(span.first, span.last)])

    def end_reassignment(self, plan: Reassignment) -> None:
        """Call this when a plan has been carried out, or has failed."""
        for span, new_agent in plan.moves:
            self._moving.pop(span, None)
            self._workload.unreserve(new_agent, span.length)
        if any(span.to_agent in self._addresses.moving_from for span, _ in plan.moves):
            self._addresses.moving_from.clear()
            self._shipper.mesh_changed()

    def end_parts(self, span: SentSpan, parts: Iterable[tuple[int, int]]) -> None:
        """Record that the agent of a span is done with these numbers. Deletes the span if no others are left."""
        stored = self._spans.stored[span]
        for first, last in parts:
            stored.attempts |= dict.fromkeys(range(max(first, span.first), min(last, span.last) + 1), ENDED)
        unfinished = sum(part.length for part in self.unfinished_parts(span))
        if unfinished:
            if stored.target:
                self._workload.set_unfinished(span, stored.target, unfinished)
            return
        self._spans.delete_soon(self._shipper.remove(span))
        if span in self._assigned:
            self._assigned.remove(span)
        else:
            self._shipper.apply(self._machine.withdraw(self._runtime.clock(), span))

    # -- acks of receiving nodes ---------------------------------------------------------------------------------------

    def receive_progress(self, node_id: str, ack: DurableBatchAck) -> None:
        """Process which work items a node has attempted, has ended, or no longer has."""
        for report in ack.attempts:
            if self._may_report_on(node_id, report.to_agent) or self._holds_kept_messages(node_id, report):
                self._receive_attempts(report)
        for position in ack.ended:
            if self._may_report_on(node_id, position.to_agent) or self._holds_kept_messages(node_id, position):
                self.end_up_to(position)
                if position.to_agent in self._holder_deadlines:
                    self._holder_deadlines[position.to_agent] = 0.0
        for outcome in ack.handled:
            if outcome.to_agent in self._workload.unfinished:
                self._reclaims.progressed_at[outcome.to_agent] = self._runtime.clock()
            self._receive_outcome(node_id, outcome)
        if ack.gone:
            self._receive_gone(report for report in ack.gone if self._may_report_on(node_id, report.to_agent))

    def receive_bookmark(self, sequence: OutboxKey, bookmark: Bookmark) -> None:
        """End the work that a stopped node has finished."""
        # If this disk was rolled back, the numbers after that producer's last one here belong to other messages.
        last_known = dict(self._spans.table.known_producers(*sequence)).get(bookmark.producer_id, 0)
        if bookmark.producer_id != UNKNOWN:
            last = min(bookmark.ended, last_known, *(number - 1 for number in bookmark.failed))
            for span in self._workload.spans_of(*sequence, last=last):
                self.end_parts(span, [(span.first, last)])

    def _may_report_on(self, node_id: str, agent_id: int) -> bool:
        """Whether to trust a node's report on an agent. The agent's former node may have let messages expire."""
        return self._addresses.home_of(agent_id) in (node_id, None)

    def _holds_kept_messages(self, node_id: str, report: SequencePosition | SequenceSpan | DurableOutcome) -> bool:
        """Whether a node has a sequence's kept messages. It may finish one after its agent's id has moved."""
        sequence = report.to_agent, report.priority
        return sequence in self._spans.kept and self._assigned.first_node(*sequence) == node_id

    def _receive_attempts(self, report: SequenceSpan) -> None:
        sequence = report.to_agent, report.priority
        spans = list(self._assigned.spans_overlapping(*sequence, report.first, report.last))
        if not spans:
            # The report may concern a span that is not assigned yet.
            spans = self._workload.spans_of(*sequence, last=report.last)
        for span in spans:
            stored = self._spans.stored[span]
            if stored.producer_id == report.producer_id:
                for number in range(max(report.first, span.first), min(report.last, span.last) + 1):
                    if stored.attempts.get(number) != ENDED:
                        stored.attempts[number] = report.attempts

    def _receive_outcome(self, node_id: str, outcome: DurableOutcome) -> None:
        """End messages that have overtaken an earlier one, so that they leave room, and are never sent again."""
        # A dead letter is reported as ``gone`` instead, once it is on a permanent disk.
        if outcome.outcome not in (RemovalCause.HANDLED.value, RemovalCause.EXPIRED.value):
            return
        last = outcome.number + outcome.count - 1
        for span in list(self._assigned.spans_overlapping(outcome.to_agent, outcome.priority, outcome.number, last)):
            is_news = self._assigned.first_unfinished(span) <= last
            if not is_news or self._spans.stored[span].producer_id != outcome.producer_id:
                continue
            if self._may_report_on(node_id, span.to_agent) or self._holds_kept_messages(node_id, outcome):
                self._workload.finished[span.to_agent] += 1 + min(last, span.last) - max(outcome.number, span.first)
                self.end_parts(span, [(outcome.number, last)])

    def end_up_to(self, position: SequencePosition) -> None:
        for span in self._assigned.pop_ended(position.to_agent, position.priority, position.last):
            self._workload.finished[span.to_agent] += span.length
            self._spans.delete_soon(self._shipper.remove(span))

    def _receive_gone(self, reports: Iterable[SequenceSpan]) -> None:
        # Collect the ranges of numbers by sequence and by producer id.
        gone: dict[OutboxKey, dict[int, list[tuple[int, int]]]] = {}
        for report in reports:
            by_producer = gone.setdefault((report.to_agent, report.priority), {})
            by_producer.setdefault(report.producer_id, []).append((report.first, report.last))
        for sequence, by_producer in gone.items():
            end = max(last for ranges in by_producer.values() for _, last in ranges)
            for span in self._workload.spans_of(*sequence, last=end):
                if span in self._spans.stored and not self.is_unsent(span):
                    self.end_parts(span, by_producer.get(self._spans.stored[span].producer_id, ()))

    # -- work that a node has lost from its disk -----------------------------------------------------------------------

    def resend_lost(self, node_id: str, position: SequencePosition) -> bool:
        """Send work again if a node has less than it had acknowledged: its disk was rolled back or replaced.

        Returns whether any work was resent, or will be once its progress is known.
        """
        if self._assigned.last_stored(position.to_agent, position.priority) <= position.last:
            return False
        if not self._may_report_on(node_id, position.to_agent):
            return False
        sequence = position.to_agent, position.priority
        if sequence in self._spans.kept:
            self.lost_kept[sequence] = position.last
        else:
            self.resend_after(position)
        return True

    def resend_after(self, position: SequencePosition) -> None:
        """Return the acknowledged spans after a position to the send queue. There must be some."""
        now = self._runtime.clock()
        lost = self._assigned.spans_after(position.to_agent, position.priority, position.last)
        to_resend = []
        for index, span in enumerate(lost):
            stored = self._spans.stored[span]
            # The span is about to leave ``_assigned``, so its row must remember which messages have ended.
            ended_numbers = range(span.first, self._assigned.first_unfinished(span))
            stored.attempts |= dict.fromkeys(ended_numbers, ENDED)
            # A span without a target has kept messages. One of the oldest may have crashed the node that lost them.
            if not stored.target and index < SUSPECTED_SPANS:
                stored.is_poison_candidate = True
            self._spans.unmark_kept(span)
            to_resend.append((span, stored.payload_bytes, expiry_of(stored, now, self._runtime)))
        for span in lost:
            self._assigned.remove(span)
        self._shipper.apply(self._machine.put_back(now, to_resend))
        self._shipper.locate(position.to_agent)

    # -- telling nodes which work is still theirs ----------------------------------------------------------------------

    def report_stale_copies(self) -> None:
        """Notify nodes of the messages on their disks that were reassigned.

        Otherwise a node that was cut off would handle them too, and one that has closed the agent would keep them.
        """
        if not self._stale_copies.by_sequence:
            return
        reports = self._stale_copies.pop_reachable(excluded=self._moving_sequences())
        for node_id, positions in reports.items():
            self._send_assignments(node_id, positions)

    def _moving_sequences(self) -> set[OutboxKey]:
        """The sequences with messages that are being reassigned, and are not committed for their new agent yet."""
        return {span.sequence for span in self._moving if span in self._spans.stored}

    def receive_questions(self, node_id: str, positions: list[SequencePosition]) -> None:
        """Answer a node that is back, and asks which of its stored messages it must still handle."""
        for position in positions:
            if not self._addresses.is_mismatched(position.to_agent):
                self._absences.restart_timeout(position.to_agent)
        self._send_assignments(node_id, positions)

    def _send_assignments(self, node_id: str, positions: Iterable[SequencePosition]) -> None:
        """Send a node the messages of these sequences that are still assigned to its agents.

        A sequence is left out while some of it is being reassigned, and the node asks again. It would otherwise drop
        messages that are not stored for another agent yet.
        """
        updates = []
        moving = self._moving_sequences()
        for position in positions:
            sequence = position.to_agent, position.priority
            if sequence in moving:
                continue
            self._reclaims.end(sequence)
            updates.append(self._assignment_up_to(position))
        if updates:
            self._acks.send(node_id, DurableBatchAck(self._journal_id, assignments=updates))

    def _assignment_up_to(self, position: SequencePosition) -> AssignmentUpdate:
        """List the ranges of a sequence that are still assigned to its agent, as far as one update can hold them."""
        sequence = position.to_agent, position.priority
        spans = self._workload.spans_of(*sequence, last=position.last)
        assigned = ranges_of(part for span in spans for part in self.unfinished_parts(span))
        producers = self._spans.table.known_producers(*sequence)[-MAX_DURABLE_BATCH:]
        # The receiver drops the unlisted messages up to ``last``. If this journal was rolled back, it has forgotten
        # some messages, which must not be dropped. ``producers`` tells the receiver which numbers are still known here.
        # That does not protect rows without a recorded producer, so ``last`` is capped at the last known number too.
        last = 0
        if producers:
            _, last_known = producers[-1]
            last = min(position.last, last_known)
        if len(assigned) > MAX_DURABLE_BATCH:
            assigned = assigned[:MAX_DURABLE_BATCH]
            _, last_listed = assigned[-1]
            last = min(last, last_listed)
        return AssignmentUpdate(*sequence, last, assigned, producers)


# -- at the receiver ---------------------------------------------------------------------------------------------------

# At this interval, a sender is asked which work is still assigned to this node.
ASK_S: Final = 0.5
SUSPENSION_S: Final = 10.0  # After this long, work resumes without an answer, because the sender may be gone for good.
# Messages for an agent that does not match their address wait this long, for it to add the capability or join the queue
# group, or for their sender to reassign them. They are checked again at the second interval.
MISMATCH_WAIT_S: Final = 5.0
MISMATCH_CHECK_S: Final = 0.1
MAX_MISMATCHED: Final = 10_000  # The end of that wait is remembered for this many sequences.
MAX_FINISHED: Final = 256  # A leaving node makes bookmarks of this many of the most recently finished sequences.


class _MismatchWait(NamedTuple):
    """The mismatched messages of a sequence up to the number ``last`` wait until ``deadline``."""

    last: int
    deadline: float


class ReceivedWork:
    """The receiver's side of the work queue: keeps work items from being handled here after they were reassigned.

    While an agent or a sender was away, the sender may have reassigned the work that this node still stores. So when
    either is back, their sequences are *suspended* until the sender has said what is left, or for ``SUSPENSION_S``. A
    sequence is also suspended when the sender reclaims the work that waits behind a slow item.
    """

    def __init__(
        self,
        runtime: NodeRuntime,
        machine: DurableReceiver,
        spans: InboxSpans,
        updates: InboxUpdates,
        dispatcher: InboxDispatcher,
        locator: AgentLocator,
        acks: DurableBatchAcks,
        progress: WorkProgress,
    ) -> None:
        self._runtime = runtime
        # The state machine decides which message is delivered next, and the dispatcher passes it to the handler.
        # ``updates`` writes attempts to the journal, and ``progress`` reports them to the sender.
        self._machine = machine
        self._spans = spans
        self._updates = updates
        self._dispatcher = dispatcher
        self._locator = locator
        self._acks = acks
        self._progress = progress
        self.is_leaving = False  # A node that is leaving releases no more work.
        self._sequences: dict[int, dict[SequenceKey, None]] = {}  # Maps an agent to its sequences with work items.
        # The machine holds the suspensions. For these sequences, the sender is also asked, until the given time.
        self._asking_until: dict[SequenceKey, float] = {}
        self._ask_at = 0.0
        self._absent_senders: dict[str, None] = {}
        # Maps a sequence to the time when its sender last reclaimed it.
        self.reclaimed_at: dict[SequenceKey, float] = {}
        self._finished: BoundedTable[SequenceKey, None] = BoundedTable(MAX_FINISHED)
        self._mismatch_waits: BoundedTable[SequenceKey, _MismatchWait] = BoundedTable(MAX_MISMATCHED)

    def track(self, stored: StoredSpan) -> None:
        """Call this for each span that enters the inbox."""
        # A replayed dead letter counts too, although its sender cannot reassign it.
        if stored.is_reassignable or stored.target:
            sequence = SequenceKey(stored.journal_id, stored.to_agent, stored.priority)
            self._sequences.setdefault(stored.to_agent, {})[sequence] = None

    def prune_and_list_senders(self) -> dict[SequenceKey, str]:
        """Return the sender's node for each sequence with work items, and forget the finished sequences."""
        found = {}
        for agent_id, sequences in list(self._sequences.items()):
            for sequence in list(sequences):
                if self._machine.last_ended(sequence) < self._machine.last(sequence):
                    found[sequence] = self._sender_of(sequence)
                else:
                    del sequences[sequence]
                    self.reclaimed_at.pop(sequence, None)
                    self._finished.put(sequence, None, as_newest=True)
            if not sequences:
                del self._sequences[agent_id]
        return found

    def unreported_sequences(self) -> list[SequenceKey]:
        """The sequences whose senders are not up, and so may have missed the reports about their work items."""
        sequences = dict.fromkeys([*self.prune_and_list_senders(), *self._finished])
        return [each for each in sequences if not self._locator.is_up(self._sender_of(each))][:MAX_DURABLE_BATCH]

    def _sender_of(self, sequence: SequenceKey) -> str:
        return self._acks.senders.get(sequence.journal_id, "")

    def postpone_mismatched(self, now: float, span: ReceivedSpan) -> bool:
        """Requeue a delivery whose agent does not match its address. Returns False if it has waited long enough."""
        wait = self._mismatch_waits.get(span.sequence)
        if wait is None or span.first > wait.last:
            wait = _MismatchWait(self._machine.last(span.sequence), now + MISMATCH_WAIT_S)
            self._mismatch_waits.put(span.sequence, wait)
        has_expired = span.expires_at is not None and span.expires_at <= now
        if now >= wait.deadline or has_expired:
            return False
        self._machine.suspend(now, span.sequence, MISMATCH_CHECK_S)
        self._machine.shorten(span, span.first - 1)
        return True

    # -- asking senders what is left -----------------------------------------------------------------------------------

    def agent_registered(self, agent_id: int) -> None:
        for sequence in [each for each in self._mismatch_waits if each.to_agent == agent_id]:
            del self._mismatch_waits[sequence]
        self.suspend_and_ask(self._sequences.get(agent_id, ()))

    def mesh_changed(self) -> None:
        """Find senders that are back after an absence: they may have reassigned work that is stored here."""
        sequences = [sequence for of_agent in self._sequences.values() for sequence in of_agent]
        were_absent = self._absent_senders
        self._absent_senders = {}
        for node_id in dict.fromkeys(map(self._sender_of, sequences)):
            if not self._locator.is_up(node_id):
                self._absent_senders[node_id] = None
            elif node_id in were_absent:
                self.suspend_and_ask(sequence for sequence in sequences if self._sender_of(sequence) == node_id)

    def suspend_and_ask(self, sequences: Iterable[SequenceKey]) -> None:
        """Deliver no more messages of these sequences until their senders have said which are still assigned here."""
        now = self._runtime.clock()
        for sequence in sequences:
            is_suspended = self._machine.suspend(now, sequence, SUSPENSION_S)
            if is_suspended:
                self._asking_until[sequence] = now + SUSPENSION_S
                self._ask_at = now
                self._runtime.timers.wake()

    def next_deadline(self) -> float | None:
        return self._ask_at if self._asking_until else None

    def handle_timeout(self, now: float) -> None:
        """Every ``ASK_S``, ask the senders of suspended sequences."""
        if not self._asking_until or now < self._ask_at:
            return
        self._ask_at = now + ASK_S
        for sequence, until in list(self._asking_until.items()):
            if until <= now:
                del self._asking_until[sequence]
            elif self._locator.is_up(self._sender_of(sequence)):
                self._acks.add_question(sequence, self._machine.accepted(sequence))
            else:
                self._acks.request_revival(self._sender_of(sequence))

    def receive_assignment(self, now: float, journal_id: bytes, update: AssignmentUpdate) -> tuple[ReceiverEffect, ...]:
        """Resume a sequence with the work that its sender has left here. Returns the machine's effects."""
        sequence = SequenceKey(journal_id, update.to_agent, update.priority)
        self._asking_until.pop(sequence, None)
        is_covered = partial(self._is_covered, update)
        return self._machine.keep_assigned(now, sequence, update.last, update.left, is_covered)

    def _is_covered(self, update: AssignmentUpdate, span: ReceivedSpan) -> bool:
        """Whether an update applies to a span, which requires that the sender still knows the span's numbers.

        A sender whose disk was rolled back omits spans because it has forgotten them, not because it has reassigned
        them.
        """
        producer_id = self._spans.by_row[span.row].producer_id
        if not span.is_reassignable:
            return False
        if producer_id == UNKNOWN:
            return True
        return any(known == producer_id and span.last <= last for known, last in update.known)

    # -- answering senders ---------------------------------------------------------------------------------------------

    def answer_poll(self, journal_id: bytes, position: SequencePosition) -> None:
        """Answer a sender that asks for the progress of a sequence."""
        sequence = SequenceKey(journal_id, position.to_agent, position.priority)
        last = self._machine.last(sequence)
        # If this journal was rolled back, tell the sender how far it really goes.
        if last < position.last:
            self._acks.add_stored(AckStored(sequence, last))
        self._progress.report_ended(sequence)

    def answer_reclaim(self, now: float, journal_id: bytes, position: SequencePosition) -> None:
        """Report what is gone and what was attempted, and release the work that a slow item holds up."""
        sequence = SequenceKey(journal_id, position.to_agent, position.priority)
        unended = self._machine.unended_spans(sequence)
        if unended:
            self.reclaimed_at[sequence] = now

        self._report_gone(sequence, unended)
        for span in unended:
            stored = self._spans.by_row[span.row]
            attempts = stored.attempts.get(span.first, 0)
            if attempts > 0:
                self._progress.report_attempts(stored, span.first, span.first, attempts)

        if self._machine.is_served(sequence.to_agent):
            last_started = self.suspend_if_stalled(now, sequence, has_idle_worker=True)
            if last_started is not None:
                # Renew the suspension, and start to ask the sender, whose answer ends it.
                self.suspend_and_ask([sequence])
                self._acks.add_released(sequence, last_started)

    def _report_gone(self, sequence: SequenceKey, unended: Iterable[ReceivedSpan]) -> None:
        """Tell the sender which of the numbers that were once stored are no longer here."""
        here = [(span.first, span.last) for span in unended]
        # A dead letter (a message that has failed for good) is not gone until it is on a permanent disk.
        here += [(number, number) for number in self._progress.unsafe_letters(sequence)]
        here.sort()
        history = self._spans.table.history_of(*sequence)
        for producer_id, first, last in history.ranges(self._machine.last(sequence)):
            for begin, end, is_here in parts_in(first, last, here):
                if not is_here:
                    self._acks.add_gone(sequence, producer_id, begin, end)

    def suspend_if_stalled(self, now: float, sequence: SequenceKey, *, has_idle_worker: bool) -> int | None:
        """Suspend a sequence if it is stalled or its node is in maintenance, without asking its sender.

        A sequence is stalled if one handler is slow. With ``has_idle_worker``, many quick ones in a row count too.
        Returns the number after which no work item is running, or None if this call has suspended nothing.
        """
        if sequence in self._asking_until or self.is_leaving:
            return None
        deliveries = self._dispatcher.deliveries_of(sequence)
        is_stalled = any(now - dispatched.began_at >= STALLED_S for dispatched in deliveries)
        if has_idle_worker and not is_stalled:
            is_stalled = self._machine.waited_s(now, sequence) >= STALLED_S
        if not (is_stalled or self._machine.holds_work):
            return self._suspend_if_blocked(now, sequence)
        if not self._machine.suspend(now, sequence, SUSPENSION_S):
            return None
        for dispatched in deliveries:
            self.take_back_unstarted(dispatched)
        # A dead letter stays here too, although it is not reported as gone until it is on a permanent disk.
        return max([self._machine.last_started(sequence), *self._progress.unsafe_letters(sequence)])

    def _suspend_if_blocked(self, now: float, sequence: SequenceKey) -> int | None:
        """Suspend a sequence that has no slow handler, but is blocked, as by an item that awaits its next attempt."""
        blocked_after = self._machine.blocked_after(now, sequence, STALLED_S / 2)
        if blocked_after is None:
            return None
        is_suspended = self._machine.suspend(now, sequence, SUSPENSION_S)
        return blocked_after if is_suspended else None

    def take_back_unstarted(self, dispatched: DispatchedSpan) -> None:
        """Keep a handler from getting further messages of its span."""
        stored = dispatched.stored
        last_started = dispatched.next if dispatched.is_busy else dispatched.next - 1
        for number in range(last_started + 1, dispatched.last + 1):
            # The attempt was counted in advance, but will not happen now.
            attempt = stored.attempts.get(number, 0)
            if attempt > 0:
                self._updates.record_attempt(stored, number, attempt - 1)
                self._progress.report_attempts(stored, number, number, attempt - 1)
        self._machine.shorten(dispatched.span, last_started)
        self._dispatcher.shorten(dispatched, last_started)
