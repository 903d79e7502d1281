"""Durable messages at their receiver: committed to the journal, acknowledged, and delivered until a handler succeeds.

The path of a batch is ``DurableInbox.receive``, the ``Deduplicator``, ``_committed`` after the fsync, and then
``dispatch.py``. The handler's outcomes come back through ``_on_handler_progress``.

A message has *ended* when it needs no further attempt: it was handled, expired, moved to another agent, or became a
dead letter.

To *count* an attempt means to record it in the journal, so that a message which kills its process is not retried for
ever. A sender keeps its own copy of a message if the message is *reassignable* to another agent, or if this machine is
*ephemeral*, and may vanish with its disk. The sender is then told of each attempt, and of the message's end. A
reassignable message is also called a *work item*.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from math import inf
from typing import Final

from msgspec.structs import replace

from zmesh.base.bounded import BoundedTable
from zmesh.base.incidents import IncidentKind
from zmesh.base.process.loop import wait_for_callback
from zmesh.base.process.timers import TimerGroup, earliest
from zmesh.errors import JournalError, Refused
from zmesh.messaging.durable.acks import DurableBatchAcks, WorkProgress
from zmesh.messaging.durable.batches import MESSAGE_BYTES, spans_of
from zmesh.messaging.durable.dispatch import DispatchedSpan, InboxDispatcher
from zmesh.messaging.durable.expiry import LetterExpiries, expiry_of, start_ttl, wait_deadline
from zmesh.messaging.durable.forwarding.proofs import check_origin, has_proof
from zmesh.messaging.durable.given_ids import EndedIds
from zmesh.messaging.durable.inbox_policy import InboxPolicy
from zmesh.messaging.durable.letter_copies.keys import key_in_span
from zmesh.messaging.durable.letter_copies.reporter import LetterReporter
from zmesh.messaging.durable.letter_limit import DENIED, LetterLimit
from zmesh.messaging.durable.locator import AgentLocator, order_key_of, waiting_id
from zmesh.messaging.durable.siblings.keys import SiblingKeys
from zmesh.messaging.durable.spans import MAX_UNCOMMITTED, InboxSpans, InboxUpdates
from zmesh.messaging.durable.stale_letters.checks import StaleLetterChecks
from zmesh.messaging.durable.storage.dead_letters import FailedAttempts, LetterHead
from zmesh.messaging.durable.storage.message_table import MessageJournal, SequenceEnd
from zmesh.messaging.durable.storage.rows import StoredSpan
from zmesh.messaging.durable.storage.sender_epochs import UNKNOWN
from zmesh.messaging.durable.tables import DeadLetter, InboxTable
from zmesh.messaging.durable.work_queue import ReceivedWork
from zmesh.messaging.mailboxes.table import Mailboxes
from zmesh.messaging.protocol.control_codec import ReassignedReport, SequenceDeclined
from zmesh.messaging.protocol.durable.codec import MAX_FAILED, Bookmark, DurableBatch, DurableBatchAck
from zmesh.messaging.protocol.durable.effects import (
    ENDED,
    AckStored,
    DeleteMessages,
    DeliverSpan,
    Gap,
    MakeDeadLetter,
    ReceivedSpan,
    ReceiverEffect,
    RemovalCause,
    SequenceKey,
    parts_by_attempts,
    parts_in,
)
from zmesh.messaging.protocol.durable.receiver import DurableReceiver
from zmesh.messaging.protocol.frames import SEALED
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.runtime import NodeRuntime, unsealed
from zmesh.security.crypto.sealing import purpose_of_message
from zmesh.security.policy.enforcer import NOBODY
from zmesh.transport.interfaces import BroadcastSigning

SLOTS: Final = 256  # One agent may have this many deliveries at once, unless its concurrency is higher.
MAX_OUTCOMES: Final = 10_000  # The outcomes of this many reassigned or replayed messages are remembered.
MAX_OVERTAKING: Final = 1000  # ``PathOrder`` remembers this many sequences whose TTLs have ended a wait.
NOT_HANDLED: Final = 0  # In place of an agent's id, this says that no agent has handled a moved message here.
NONE_COUNTED: Final = 0  # In place of a message's number, this says that no attempt of a span is counted yet.
# At this interval, the state of sequences without messages is released.
FORGET_IDLE_S: Final = 10.0
DAMAGED: Final = "the message is corrupt in the receiver's journal (checksum mismatch)"
SENDER_UNKNOWN: Final = "the mesh policy cannot be checked, because the sender's node is currently unknown"
REVOKED_REMEDY: Final = "the message is a dead letter now, which 'zmesh dead-letters list' shows"
NOT_SUBSCRIBED: Final = "the agent has not joined the group, which the mesh policy requires: call join_group"

# Each span of a batch has a pair: (its sequence, the number of its first new message). The number is None if earlier
# messages are missing.
FirstNewNumbers = list[tuple[SequenceKey, int | None]]


def received_span(stored: StoredSpan, now: float, runtime: NodeRuntime) -> ReceivedSpan:
    """A stored span as the state machine sees it."""
    return ReceivedSpan(
        SequenceKey(stored.journal_id, stored.to_agent, stored.priority),
        stored.first,
        stored.last,
        stored.row,
        expiry_of(stored, now, runtime),
        # Attempts are counted per message, so only a span of one message has a count.
        stored.attempts.get(stored.first, 0) if stored.first == stored.last else 0,
        stored.is_reassignable,
        stored.is_poison_candidate,
        order_key_of(stored),
        stored.senders[0],
    )


class DurableInbox:
    """The durable messages that this node keeps for its agents.

    A batch is committed before it is acknowledged, so the sender may delete what this node has acknowledged. The
    ``DurableReceiver`` state machine then decides which span a handler gets next, when a failed message is retried,
    and when it becomes a dead letter. This class carries out those effects: it checks the policy, loads and decrypts
    payloads, counts attempts in the journal, and reports the outcomes to the senders. Used on the loop's thread.
    """

    def __init__(
        self,
        runtime: NodeRuntime,
        mailboxes: Mailboxes,
        journal: MessageJournal,
        acks: DurableBatchAcks,
        attempts: int,
        silence_s: float,
        *,
        locator: AgentLocator,
        signer: BroadcastSigning,
        sibling_keys: SiblingKeys,
        on_room: Callable[[], object],
        take_over: Callable[[StoredSpan, int], Awaitable[object]],
        letter_limit_bytes: int,
        is_ephemeral: bool,
    ) -> None:
        """Load the inbox from the journal, which blocks.

        A message becomes a dead letter after ``attempts`` failures. A handler is cancelled if it reports no progress
        for ``silence_s``. ``on_room`` is called when ``held_bytes`` has decreased. ``take_over(span, agent_id)`` stores
        messages in this node's outbox, for another receiver.
        """
        self._runtime = runtime
        self._locator = locator
        self._acks = acks
        self._incidents = runtime.incidents
        self._on_room = on_room
        self._take_over = take_over
        self._signer = signer
        self._sibling_keys = sibling_keys
        self._max_attempts = attempts
        self.is_ephemeral = is_ephemeral
        self.table = InboxTable(journal)
        # The seed differs for each start of a node, but is the same when a simulation is repeated.
        rng = random.Random(f"{runtime.node_id} {runtime.incarnation}")
        self.machine = DurableReceiver(rng, attempts)
        self.spans = InboxSpans(self.table, self.machine)
        self._policy = InboxPolicy(runtime, locator, self.spans)
        self._losses = InboxLosses(runtime, self.spans)
        self._path_order = PathOrder(self.spans, self.machine, locator, runtime.clock)
        self.letter_expiries = LetterExpiries(runtime, self.table)
        self.letter_limit = LetterLimit(
            runtime.incidents, runtime.agent_names, letter_limit_bytes, self._pause_or_resume
        )
        self.stale_letters = StaleLetterChecks(runtime, locator, acks)
        # The progress goes to the senders that keep copies: it tells them of attempts, and of ended messages.
        self._progress = WorkProgress(self.machine, acks, is_ephemeral=is_ephemeral)
        # On an ephemeral machine, the reporter has the senders keep copies of the dead letters.
        self.reporter = LetterReporter(runtime, locator, acks, self._progress) if is_ephemeral else None
        self._updates = InboxUpdates(runtime.loop, self.table, self._incidents, self._progress)
        self._deduplicator = Deduplicator(runtime, self.machine, self.table, locator, acks, self._progress)
        self._dispatcher = InboxDispatcher(runtime, mailboxes, self._on_handler_progress, self._may_continue, silence_s)
        # ``work`` keeps work items from being handled here after their sender has reassigned them.
        self.work = ReceivedWork(
            runtime, self.machine, self.spans, self._updates, self._dispatcher, locator, acks, self._progress
        )
        self.held_bytes = 0  # The messages that are being stored, or have not ended, have this size.
        self.store_error = ""  # If the last messages could not be stored, this says why.
        self.moved = MovedMessages()
        self.ended_ids = EndedIds()
        # The journal has yet to commit these batches. Each one's callback maps to the agents of its new messages.
        self._uncommitted_batches: dict[object, dict[int, None]] = {}
        # A message has ended on its last attempt, and its deletion may not have been submitted yet. After a crash, the
        # next process would find it with all attempts used, and make it a dead letter.
        self._has_ended_at_last_attempt = False
        # The spans in these rows were refused, and end within the same tick.
        self._refused_on_arrival: dict[int, None] = {}
        self._is_leaving = False
        self._forget_at = 0.0
        self._restored = self.table.load_now()
        self._restored_letters = self.table.letter_heads_now()

    def start(self) -> None:
        """Begin to deliver the messages that an earlier process has left in the journal."""
        now = self._runtime.clock()
        self.machine.holds_work = self._locator.is_node_in_maintenance(self._runtime.node_id)
        restored = [part for stored in self._restored for part in self._restore(stored, now)]
        self._restored = []
        for _, stored, failure in self._restored_letters:
            self.letter_expiries.add(stored, [stored.message_id])
            self.letter_limit.add(stored, failure, stored.payload_bytes)
            self.stale_letters.add(stored, [stored.first])
            if self.reporter is not None:
                self.reporter.add(stored, [stored.first], failure)
        self._restored_letters = []
        self._apply(self.machine.restore(now, self.table.last_numbers, restored))
        self._refuse_revoked(self.machine.sequences)

    def _restore(self, stored: StoredSpan, now: float) -> list[ReceivedSpan]:
        """Track a row that was read from the journal, and return its parts that have not ended."""
        self.spans.add(stored)
        self._acks.senders[stored.journal_id] = stored.from_node
        self.work.track(stored)
        parts = parts_by_attempts(received_span(stored, now, self._runtime), stored.attempts)
        unended = [part for part in parts if part.attempts != ENDED]
        # Count the messages that have ended before an earlier one of the row. Each of them is a part by itself.
        stored.ended_out_of_order = len(parts) - len(unended)
        self.held_bytes += stored.payload_bytes + MESSAGE_BYTES * (len(stored.senders) - stored.ended_out_of_order)
        return unended

    # -- storing batches -----------------------------------------------------------------------------------------------

    def receive(
        self,
        node_id: str,
        batch: DurableBatch,
        release: Callable[[], None],
        refused: Container[int] = (),
        waited_s: float = 0.0,
        certificate: bytes = b"",
    ) -> None:
        """Store a batch, then acknowledge it. ``release`` is called when it is stored, or will not be.

        The messages for the agents in ``refused`` go back to their sender. ``waited_s`` counts towards their TTLs.
        The node has presented the ``certificate`` when it sent the batch.
        """
        self._acks.senders[batch.journal_id] = node_id
        declined = self._decline(node_id, batch, certificate) if self.letter_limit.full_accounts else []
        first_new_numbers, new_spans = self._deduplicator.check(node_id, batch, refused, declined)
        self.moved.record_skipped(new_spans)
        for stored in new_spans:
            stored.from_certificate = certificate
            if stored.expires_ms:
                stored.expires_ms -= round(1000 * waited_s)
                start_ttl(stored, self._runtime)
            is_forwarded = stored.origin and node_id != self._runtime.node_id
            if is_forwarded and has_proof(stored):
                # If the proof is invalid, this attributes the span to the node that has delivered it.
                check_origin(stored, self._signer, is_from_server=self._locator.may_serve(node_id))
        size = sum(stored.payload_bytes + MESSAGE_BYTES * (1 + stored.last - stored.first) for stored in new_spans)
        self.held_bytes += size

        def done(_: None, error: Exception | None) -> None:
            del self._uncommitted_batches[done]
            release()
            # A batch without new messages writes nothing, and so says nothing about the journal's health.
            if new_spans:
                self.store_error = "" if error is None else str(error)
            if error is None:
                if new_spans:
                    self._incidents.end(IncidentKind.JOURNAL_FAILED, source="new messages")
                self._committed(first_new_numbers, new_spans)
            else:
                self._commit_failed(new_spans, size, error)

        self._uncommitted_batches[done] = {stored.to_agent: None for stored in new_spans}
        if not new_spans:
            done(None, None)
            return
        try:
            self.table.store(new_spans, done)
        except JournalError as error:  # The journal is closed, or too many sequences have messages.
            done(None, error)

    def _decline(self, node_id: str, batch: DurableBatch, certificate: bytes) -> list[SequenceKey]:
        """Tell a sender which sequences it must keep, so that they cannot fill the shared inbox. Returns them."""
        full_accounts = self.letter_limit.full_accounts
        declined: dict[SequenceKey, None] = {}
        for stored, _ in self._deduplicator.spans_of(node_id, batch):
            sequence = SequenceKey(batch.journal_id, stored.to_agent, stored.priority)
            # A paused agent's first batch is stored, because only a sequence with messages can release work to others.
            is_backed_up = stored.to_agent in full_accounts and self._has_unended(sequence)
            if is_backed_up or (DENIED in full_accounts and self._is_denied(stored, certificate)):
                declined[sequence] = None
        for sequence in declined:
            self._acks.send_control(node_id, SequenceDeclined(sequence.to_agent, sequence.priority))
        return list(declined)

    def _has_unended(self, sequence: SequenceKey) -> bool:
        return self.machine.last_ended(sequence) < self.machine.accepted(sequence)

    def _is_denied(self, arrived: StoredSpan, certificate: bytes) -> bool:
        stored = replace(arrived, from_certificate=certificate)
        if stored.origin and stored.from_node != self._runtime.node_id and has_proof(stored):
            check_origin(stored, self._signer, is_from_server=self._locator.may_serve(stored.from_node))
        _, decision = self._policy.check_stored(received_span(stored, self._runtime.clock(), self._runtime), stored)
        return decision is False

    def is_storing_for(self, agent_id: int) -> bool:
        """Whether messages for an agent have arrived, and wait for their commit."""
        return any(agent_id in agents for agents in self._uncommitted_batches.values())

    async def wait_until_stored(self, agent_id: int) -> None:
        """Wait until the messages that have arrived for an agent are committed. Raises ``JournalError``."""
        while self.is_storing_for(agent_id):
            await wait_for_callback(partial(self.table.payloads, []))  # An empty read waits for all earlier commits.

    def _committed(self, first_new_numbers: FirstNewNumbers, new_spans: list[StoredSpan]) -> None:
        now = self._runtime.clock()
        for stored in new_spans:
            self.spans.add(stored)
            self.work.track(stored)
            if stored.earlier_attempts:
                stored.attempts[stored.first] = stored.earlier_attempts
            self._runtime.statistics.durable_kept += 1 + stored.last - stored.first
        admitted = [self._expire_if_refused(received_span(stored, now, self._runtime), now) for stored in new_spans]
        if self._path_order.held_back_rows:
            self._path_order.limit_waits(admitted)
        deliveries = self.machine.stored(now, admitted)
        # Acknowledge before delivering, because the sender is waiting and handlers may be slow.
        self._apply(self.machine.answers(first_new_numbers))
        if new_spans and not self._uncommitted_batches:
            # No other batch is being committed, so send the collected acks now.
            self._acks.send_collected()
        self._apply(deliveries)

    def _commit_failed(self, new_spans: list[StoredSpan], size: int, error: Exception) -> None:
        """Forget spans that could not be stored, so that they count as new when they are sent again."""
        reason = f"cannot store incoming durable messages, so their senders will retry: {error}"
        self._incidents.begin(IncidentKind.JOURNAL_FAILED, source="new messages", reason=reason)
        now = self._runtime.clock()
        self.machine.undo(now, [received_span(stored, now, self._runtime) for stored in new_spans])
        self.held_bytes -= size
        self._on_room()

    def _expire_if_refused(self, span: ReceivedSpan, now: float) -> ReceivedSpan:
        """Have a span removed at once if the policy refuses it, so that it takes no space while its agent is absent.

        The state machine removes an expired span without waiting for the agent, so the span is marked as expired.
        ``_delete`` then finds it in ``_refused_on_arrival``, and reports the real reason.
        """
        if self._runtime.access.enforced is None and not self._policy.is_revoked(span):
            return span
        prefix, decision = self._policy.check(span)
        is_wholly_refused = decision is False and prefix == span
        if is_wholly_refused:
            self._refused_on_arrival[span.row] = None
            return span._replace(expires_at=now)
        return span

    def _apply(self, effects: Iterable[ReceiverEffect]) -> None:
        self._runtime.timers.wake(TimerGroup.MESSAGES)
        for effect in effects:
            if isinstance(effect, DeliverSpan):
                if not self._is_leaving:
                    self._deliver(effect)
            elif isinstance(effect, DeleteMessages):
                self._delete(effect)
            elif isinstance(effect, AckStored):
                self._acks.add_stored(effect)
            elif isinstance(effect, Gap):
                self._acks.add_gap(effect)
            else:
                self._make_dead_letter(effect)

    def _advance(self) -> None:
        self._apply(self.machine.advance(self._runtime.clock(), []))

    # -- delivering to handlers ----------------------------------------------------------------------------------------

    def _deliver(self, effect: DeliverSpan) -> None:
        """Give a span to its handler, unless it must first wait, or must not be handled here.

        The policy's ``decision`` is True (allowed), False (refused) or None (the sender is unknown). It covers a
        ``prefix``, which is the whole span unless the policy treats its senders differently. The rest comes later.

        Most first attempts take the last branch, and are counted only if their handler suspends. After a crash, the
        state machine makes up for that by setting ``must_record_attempt`` for the oldest messages.
        """
        stored = self.spans.by_row[effect.span.row]
        prefix, decision = self._policy.check(effect.span)
        is_journal_behind = self._updates.uncommitted >= MAX_UNCOMMITTED
        must_wait_for_journal = effect.must_record_attempt or stored.payloads is None or is_journal_behind
        if stored.to_agent in self.letter_limit.full_accounts:  # The preceding effect has reached the limit.
            self._runtime.loop.call_soon(self._requeue, effect.span)
        elif self._locator.is_pattern_mismatch(stored):
            self._runtime.tasks.spawn(self._move_to_outbox(effect.span))
        elif (stored.target or stored.pin) and self._locator.is_address_mismatch(stored):
            self._runtime.loop.call_soon(self._withhold, effect.span, prefix, decision)
        elif not decision:  # The policy may have changed while the messages waited.
            self._runtime.loop.call_soon(self._refuse_or_retry, effect.span, prefix, decision)
        elif (earlier := self.spans.earlier_on_other_paths(stored)) and self._path_order.precede(earlier, stored):
            self._runtime.tasks.spawn(self._deliver_in_order(effect, prefix, stored))
        elif must_wait_for_journal:
            self._runtime.tasks.spawn(self._commit_attempt_and_deliver(effect, prefix, stored))
        else:
            self._dispatch(DispatchedSpan(effect.span, prefix.last, stored, effect.attempt, counted=NONE_COUNTED))

    def _requeue(self, span: ReceivedSpan) -> None:
        """Take back a delivery that has not reached its handler."""
        self.machine.shorten(span, span.first - 1)
        self._apply(self.machine.advance(self._runtime.clock(), []))

    def _withhold(self, span: ReceivedSpan, prefix: ReceivedSpan, decision: bool | None) -> None:
        """Keep messages from an agent that does not match their address. They wait a little, and then move on."""
        now = self._runtime.clock()
        if self._is_leaving:
            return
        if self.work.postpone_mismatched(now, span):
            self._apply(self.machine.advance(now, []))
        elif decision is False:
            self._refuse_or_retry(span, prefix, decision)
        else:
            self._runtime.tasks.spawn(self._move_to_outbox(span))

    async def _move_to_outbox(self, span: ReceivedSpan) -> None:
        """Move messages that their agent must not get to this node's outbox, where they wait for one that matches."""
        copy = await self.spans.copy_of(span)
        if copy is None:
            self._drop(span, LossCause.DAMAGED, DAMAGED)
            return
        try:
            await self._take_over(copy, waiting_id(copy.address))
        except JournalError as error:
            self._apply(self.machine.failed(self._runtime.clock(), span, str(error)))
        else:
            self._apply(self.machine.handled(self._runtime.clock(), span, span.last, cause=RemovalCause.MOVED))

    async def _deliver_in_order(self, effect: DeliverSpan, prefix: ReceivedSpan, stored: StoredSpan) -> None:
        span = effect.span
        must_wait = self._path_order.must_wait(span.sequence, stored)
        if must_wait:
            self._apply(self.machine.hold_back(self._runtime.clock(), span))
            await self._path_order.wait_for_earlier_spans(span.sequence, stored)
        if self._is_leaving:
            return
        now = self._runtime.clock()
        if span.expires_at is not None and span.expires_at <= now:
            self._apply(self.machine.handled(now, span, span.last, cause=RemovalCause.EXPIRED))
        elif must_wait:
            self.machine.shorten(span, span.first - 1)
            self._apply(self.machine.advance(now, []))
        else:
            await self._commit_attempt_and_deliver(effect, prefix, stored)

    async def _commit_attempt_and_deliver(self, effect: DeliverSpan, prefix: ReceivedSpan, stored: StoredSpan) -> None:
        """Deliver the ``prefix`` of a span on the slow path: first commit the attempt, and read the payloads."""
        span = effect.span
        if self._has_ended_at_last_attempt:
            # Delete the finished message first, or it would become a dead letter if this span killed the process.
            await self._updates.wait_until_submitted()
            self._has_ended_at_last_attempt = False
        self._progress.report_attempts(stored, prefix.first, prefix.last, effect.attempt)
        counting = self._updates.commit_attempt(stored, prefix, effect.attempt)
        _, is_intact = await asyncio.gather(counting, self.spans.load(span, stored))

        # The handler may kill this process, so a sender that could resend the message must know of the attempt first.
        sender_has_copy = stored.is_reassignable or self._progress.is_ephemeral
        if effect.must_record_attempt and sender_has_copy and self._locator.is_up(stored.from_node):
            await self._acks.wait_until_received(stored.from_node)

        # The policy may have changed meanwhile.
        rechecked, decision = self._policy.check(prefix)
        if (stored.target or stored.pin) and self._locator.is_address_mismatch(stored):
            self._withhold(span, rechecked, decision)
        elif not decision:
            self._refuse_or_retry(span, rechecked, decision)
        elif is_intact:
            self._dispatch(DispatchedSpan(span, rechecked.last, stored, effect.attempt, counted=rechecked.last))
        else:
            self._drop(span, LossCause.DAMAGED, DAMAGED)

    def _dispatch(self, dispatched: DispatchedSpan) -> None:
        """Give messages to their agent. A sealed span has a single sender, and stays encrypted in the journal."""
        stored = dispatched.stored
        # Senders mark a sealed message by adding ``SEALED`` to its type.
        if stored.message_type >= SEALED:
            node_id = stored.sender_node or self._runtime.node_id
            purpose = purpose_of_message(stored.senders[0], stored.to_agent)
            try:
                dispatched.opened = unsealed(self._runtime, node_id, stored.payloads or (), purpose)
            except Refused as error:
                if any(map(self._sibling_keys.reader_of, stored.payloads or ())):
                    self._runtime.tasks.spawn(self._open_as_sibling(dispatched, node_id, purpose))
                    return
                text = f"cannot decrypt a sealed message: {error}"
                self._runtime.loop.call_soon(self._drop, dispatched.span, LossCause.REFUSED, text)
                return
        self._dispatcher.dispatch(dispatched)

    async def _open_as_sibling(self, dispatched: DispatchedSpan, sender: str, purpose: str) -> None:
        """Dispatch messages that are sealed for the agent's former node. Without its keys, they become dead letters."""
        try:
            dispatched.opened = await self._sibling_keys.open(sender, dispatched.stored.payloads or (), purpose)
        except Refused as error:
            text = f"cannot decrypt a sealed message: {error}"
            self._apply(self.machine.failed(self._runtime.clock(), dispatched.span, text))
        else:
            if not self._is_leaving:
                self._dispatcher.dispatch(dispatched)

    def _on_handler_progress(self, dispatched: DispatchedSpan) -> None:
        """Tell the state machine which messages a handler has finished or failed, and count its next attempt.

        For example, a handler has the span 1 to 5, finishes 1 and 2, and suspends in 3. ``dispatched.next`` is then 3.
        The state machine learns that 1 and 2 are handled, and the attempt of 3 is counted. ``dispatched.reported`` and
        ``dispatched.counted`` both become 3, so that a later call repeats neither step.
        """
        now = self._runtime.clock()
        span = dispatched.span
        if dispatched.next > dispatched.reported:
            dispatched.reported = dispatched.next
            # A handler that still runs, or has failed, has begun the next message. Otherwise the rest is requeued.
            has_begun_next = not dispatched.is_over or dispatched.error is not None
            self._apply(self.machine.handled(now, span, dispatched.next - 1, has_begun_next=has_begun_next))
        if dispatched.error is not None:
            # A node that leaves stops its handlers, which is no fault of the message.
            if not self._is_leaving:
                self._apply(self.machine.failed(now, span, dispatched.error))
        elif not dispatched.is_over and dispatched.next > dispatched.counted:
            # The handler has reached a message whose attempt is not counted yet. Only a span's first can be a retry.
            dispatched.counted = dispatched.next
            attempt = dispatched.attempt if dispatched.next == span.first else 1
            # The count of a first attempt may wait, and is never written if the message ends meanwhile.
            self._updates.record_attempt(dispatched.stored, dispatched.next, attempt, may_wait=attempt == 1)
            self._progress.report_attempts(dispatched.stored, dispatched.next, dispatched.next, attempt)
        if dispatched.is_over:
            self._refuse_revoked_behind(dispatched.stored, span.sequence)

    def _refuse_or_retry(self, span: ReceivedSpan, prefix: ReceivedSpan, decision: bool | None) -> None:
        """End messages that are forbidden. If their sender is not known now, try again later."""
        now = self._runtime.clock()
        if decision is None:
            stored = self.spans.by_row[span.row]
            is_outside_group = stored.group and not self._locator.is_member(stored.to_agent, stored.group)
            error = NOT_SUBSCRIBED if is_outside_group else SENDER_UNKNOWN
            self._apply(self.machine.failed(now, span, error))
        else:
            stored = self.spans.by_row[span.row]
            self._apply(self.machine.handled(now, span, prefix.last, cause=RemovalCause.REFUSED))
            self._refuse_revoked_behind(stored, span.sequence)

    # -- messages whose sender has lost its rights while they waited ---------------------------------------------------

    def policy_changed(self) -> None:
        """Refuse the messages in mailboxes that are no longer allowed. The others are checked when they are due."""
        for dispatched in self._dispatcher.unstarted():
            prefix, decision = self._policy.check(dispatched.span)
            if decision is False:
                self._take_back_and_refuse(dispatched, prefix)
            elif decision:
                dispatched.last = min(dispatched.last, prefix.last)

    def standing_changed(self) -> None:
        """Make dead letters of the messages of revoked machines, so that an administrator finds them at once."""
        for dispatched in self._dispatcher.unstarted():
            self._may_continue(dispatched)
        self._refuse_revoked(self.machine.sequences)

    def _may_continue(self, dispatched: DispatchedSpan) -> bool:
        """Whether a handler may get the next message of a span. If not, the rest is held, or refused soon."""
        if not self._policy.is_revoked(dispatched.span):
            # A message that its closed agent has never seen has not failed, so it uses up no attempt.
            is_closed = not self._dispatcher.has_mailbox(dispatched.stored.to_agent)
            is_held = is_closed or (self.machine.holds_work and dispatched.span.is_work_item)
            if is_held and dispatched.is_unstarted:
                self.work.take_back_unstarted(dispatched)
                self._runtime.loop.call_soon(self._advance)
            return not is_held
        # The rest of a span that has started returns to the state machine, and is refused when it is due again.
        if dispatched.is_unstarted:
            self._take_back_and_refuse(dispatched, dispatched.span)
        return False

    def _take_back_and_refuse(self, dispatched: DispatchedSpan, prefix: ReceivedSpan) -> None:
        span = dispatched.span
        self._dispatcher.shorten(dispatched, span.first - 1)
        self._runtime.loop.call_soon(partial(self._refuse_or_retry, span, prefix, decision=False))

    def _refuse_revoked_behind(self, delivered: StoredSpan, sequence: SequenceKey) -> None:
        """Refuse what has waited for the end of a delivery. No other delivery follows if the agent was closed."""
        if not self._is_leaving and self._policy.revocation_of(delivered) is not None:
            self._refuse_revoked([sequence])

    def _refuse_revoked(self, sequences: Iterable[SequenceKey]) -> None:
        """Refuse the waiting messages of revoked machines in these sequences, even if their agent is absent."""
        if not self._runtime.access.standing.may_exclude_anyone():
            return
        for key in list(sequences):
            # A move may have begun, which expects no new dead letters. The agent's new node refuses the messages.
            is_moving = self._locator.inbox_successor(self._runtime.node_id, key.to_agent) is not None
            if not is_moving:
                self._apply(self.machine.refuse_waiting(self._runtime.clock(), key, self._policy.is_revoked))

    # -- ending messages -----------------------------------------------------------------------------------------------

    def _delete(self, effect: DeleteMessages) -> None:
        for span in effect.spans:
            if effect.cause is RemovalCause.HANDLED:
                self._runtime.statistics.durable_handled += span.length
                self._tell_sender(span, effect.cause.value, "")
                if self.moved.applies_to(self.spans.by_row[span.row]):
                    self.moved.record(self.spans.ids_of(span), span.sequence.to_agent)
                self._end(span)
            elif effect.cause is RemovalCause.MOVED:
                self.moved.record(self.spans.ids_of(span), handled_by=NOT_HANDLED)
                self._end(span)
            elif effect.cause is RemovalCause.REFUSED or span.row in self._refused_on_arrival:
                self._refuse(span)
            else:
                self._expire(span)

    def _expire(self, span: ReceivedSpan) -> None:
        self._losses.record(LossCause.EXPIRED, span, "the message's TTL expired before it was handled")
        self._tell_sender(span, RemovalCause.EXPIRED.value, "")
        self._end(span)

    def _refuse(self, span: ReceivedSpan) -> None:
        """Make dead letters of messages that the policy or a revocation refuses, so that they can be replayed."""
        self._refused_on_arrival.pop(span.row, None)
        stored = self.spans.by_row[span.row]
        text = self._policy.report_refusal(span, stored)
        revocation = self._policy.revocation_of(stored)
        revoked_ms = None if revocation is None else revocation.at_ms
        remedy = "" if revocation is None else REVOKED_REMEDY
        self._losses.record(LossCause.REFUSED, span, text, remedy)
        self._tell_sender(span, LossCause.REFUSED, text)
        self._losses.report_dead_letter(stored.visible_id(span.first), stored.to_agent, text)
        self._end(span, FailedAttempts(text, self._runtime.wall_ms(), attempts=0, revoked_ms=revoked_ms))

    def _drop(self, span: ReceivedSpan, cause: LossCause, text: str) -> None:
        """Report the messages of a span as lost, because they cannot be given to a handler."""
        self._losses.record(cause, span, text)
        self._tell_sender(span, cause, text)
        self._end(span)
        self._apply(self.machine.lost(self._runtime.clock(), span))

    def _make_dead_letter(self, effect: MakeDeadLetter) -> None:
        span = effect.span
        message_id = self.spans.by_row[span.row].visible_id(span.first)
        self._losses.record(LossCause.DEAD_LETTER, span, effect.error)
        self._tell_sender(span, "handler_error", effect.error)
        self._losses.report_dead_letter(message_id, span.sequence.to_agent, effect.error)
        self._end(span, FailedAttempts(effect.error, self._runtime.wall_ms(), effect.attempts))

    def _end(self, span: ReceivedSpan, failure: FailedAttempts | None = None) -> None:
        """Remove messages that have ended. With a ``failure``, they become dead letters."""
        stored = self.spans.by_row[span.row]
        if failure is not None:
            self._track_dead_letters(stored, span, failure)
        else:
            if stored.attempts.get(span.first, 0) >= self._max_attempts:
                self._has_ended_at_last_attempt = True
            # A replayed dead letter has a row to itself. Once it ends, its sender may delete its copy of the letter.
            may_be_replayed_letter = stored.first == stored.last
            if self.reporter is not None and may_be_replayed_letter:
                self.reporter.resolve(stored.journal_id, key_in_span(stored, span.first))

        if stored.given_ids is not None:
            self.ended_ids.add(stored, span.first, span.last)
        # The row, and the memory of its payloads, are released only when all its messages have ended.
        is_row_finished = stored.end(span.first, span.last)
        self.held_bytes -= MESSAGE_BYTES * span.length
        if is_row_finished:
            self.spans.remove(stored)
            if self._path_order.held_back_rows:
                self._path_order.changed.set()
            self.held_bytes -= stored.payload_bytes
            self._on_room()
        self._updates.record_ended(stored, span, failure, is_row_finished=is_row_finished)

        sender_has_copy = stored.is_reassignable or self._progress.is_ephemeral
        if sender_has_copy:
            if failure is not None:
                self._progress.add_dead_letter(span, stored.producer_id)
            self._progress.report_ended(span.sequence)

    def _track_dead_letters(self, stored: StoredSpan, span: ReceivedSpan, failure: FailedAttempts) -> None:
        self.letter_expiries.add(stored, self.spans.ids_of(span))
        if stored.payloads is None:  # Only the size of the whole row is known.
            payload_bytes = stored.payload_bytes * span.length // len(stored.senders)
        else:
            payload_bytes = sum(map(len, stored.payloads[span.first - stored.first : 1 + span.last - stored.first]))
        self.letter_limit.add(stored, failure, payload_bytes, span.length)
        self.stale_letters.add(stored, range(span.first, span.last + 1))
        if self.reporter is not None:
            self.reporter.add(stored, range(span.first, span.last + 1), failure)

    def _tell_sender(self, span: ReceivedSpan, outcome: str, error: str) -> None:
        stored = self.spans.by_row[span.row]
        # The report may be batched with later ones if the sender is unlikely to await it, or more messages follow.
        may_wait = (stored.may_defer_outcome or span.last < self.machine.last(span.sequence)) and not self._is_leaving
        self._acks.add_outcome(span, outcome, error, stored.producer_id, may_wait=may_wait)

    # -- events --------------------------------------------------------------------------------------------------------

    def serve(self, agent_id: int, *, is_present: bool) -> None:
        """Start or stop delivering to an agent of this node."""
        if is_present:
            self.work.agent_registered(agent_id)
        else:
            self._path_order.changed.set()
        concurrency = self._locator.concurrency_of(agent_id)
        slots = max(SLOTS, concurrency) if is_present else 0
        self._apply(self.machine.serve(self._runtime.clock(), agent_id, slots, concurrency))

    def mesh_changed(self) -> None:
        """Start no work items while this node is in maintenance. Their senders give them to other agents."""
        is_in_maintenance = self._locator.is_node_in_maintenance(self._runtime.node_id)
        if is_in_maintenance != self.machine.holds_work:
            self._apply(self.machine.hold_work(self._runtime.clock(), is_held=is_in_maintenance))
        self.work.mesh_changed()
        self.stale_letters.mesh_changed()

    def receive_ack(self, node_id: str, ack: DurableBatchAck) -> None:
        """Process what a sender says or asks about its work items."""
        journal_owner = self._acks.senders.setdefault(ack.journal_id, node_id)
        if journal_owner != node_id:
            return
        now = self._runtime.clock()
        for update in ack.assignments:
            self._apply(self.work.receive_assignment(now, ack.journal_id, update))
        for position in ack.asked:
            self.work.answer_poll(ack.journal_id, position)
        for position in ack.reclaimed:
            self.work.answer_reclaim(now, ack.journal_id, position)

    def bookmarks(self) -> Iterator[Bookmark]:
        """Yield a *bookmark*, this node's progress, for each sequence whose sender may have kept copies."""
        for sequence in list(map(SequenceKey._make, self.table.last_numbers)):
            sender = self._acks.senders.get(sequence.journal_id, "")
            if not self._locator.is_known(sender) or self._locator.keeps_copies(sender, self._runtime.node_id):
                yield self.bookmark_of(sequence)

    def bookmark_of(self, sequence: SequenceKey) -> Bookmark:
        """Return how far a sequence has been stored and handled, and which of its messages have failed.

        A replayed dead letter counts as failed until it ends, because the messages after it have been handled.
        """
        if self.reporter is not None:
            failed = self.reporter.unresolved_numbers(sequence)
            uncopied = sorted(self.reporter.uncopied_numbers(sequence))
        else:
            failed = set(self._progress.unsafe_letters(sequence))
            uncopied = sorted(failed)
        stored_up_to = self.machine.last(sequence)
        waiting = (span.first for span in self.machine.unended_spans(sequence) if span.first not in failed)
        ended_up_to = min(waiting, default=stored_up_to + 1) - 1
        if len(uncopied) > MAX_FAILED:
            # The sender must keep the messages that the bookmark has no room to name.
            ended_up_to = min(ended_up_to, uncopied[MAX_FAILED] - 1)
            del uncopied[MAX_FAILED:]
        producer_id = self.table.history_of(*sequence).known_at(ended_up_to)
        return Bookmark(*sequence, self._runtime.node_id, stored_up_to, ended_up_to, uncopied, producer_id)

    def give_away(self, sequence: SequenceKey, spans: Iterable[ReceivedSpan]) -> None:
        """Delete spans that are in this node's outbox now (``takeover.py``), and resume their sequence."""
        self._apply(self.machine.give_away(self._runtime.clock(), sequence, frozenset(spans)))

    def handle_timeout(self, now: float) -> float:
        """Run the timers that are due. Returns when to call this again."""
        due = self.machine.next_deadline()
        if due is not None and due <= now:
            self._apply(self.machine.handle_timeout(now))
        self.work.handle_timeout(now)
        due = min(self._dispatcher.handle_timeout(now), self.stale_letters.handle_timeout(now))
        if self.reporter is not None:
            due = min(due, self.reporter.handle_timeout(now))
        if now >= self._forget_at:
            self._forget_at = now + FORGET_IDLE_S
            self.machine.forget_idle()
            self._acks.forget_senders(key.journal_id for key in self.machine.sequences)
        forget_at = self._forget_at if self.machine.sequences else None
        return earliest(due, self.machine.next_deadline(), self.work.next_deadline(), forget_at)

    # -- sequences that follow their agent (``siblings/moves.py``) -----------------------------------------------------

    async def adopt(self, agent_id: int, spans: list[StoredSpan], ends: Mapping[SequenceKey, SequenceEnd]) -> None:
        """Merge sequences from another journal. The agent must get no batch meanwhile. Raises ``JournalError``."""
        await self.wait_until_stored(agent_id)
        for key, end in ends.items():
            of_sequence = [span for span in spans if (span.journal_id, agent_id, span.priority) == key]
            own_last = self.machine.last(key)
            if not of_sequence and end.last <= own_last:
                continue
            new = list(self._missing_parts(key, of_sequence))
            await self._updates.wait_until_submitted()
            await wait_for_callback(partial(self.table.adopt, key, own_last, end, new))
            now = self._runtime.clock()
            parts = []
            for stored in new:
                if stored.earlier_attempts:
                    stored.attempts[stored.first] = stored.earlier_attempts
                parts += self._restore(stored, now)
            self._apply(self.machine.adopt(now, key, end.last, parts))
            if any(map(self._policy.is_revoked, parts)):
                self._refuse_revoked([key])

    def _missing_parts(self, key: SequenceKey, spans: list[StoredSpan]) -> Iterator[StoredSpan]:
        """Leave out the messages that an interrupted move, or their sender, has brought here already.

        A low number does not prove that: new messages overtake those on an agent's former node if a fetch times out.
        """
        last = self.machine.last(key)
        may_overlap = bool(spans) and spans[0].first <= last
        waiting = sorted((span.first, span.last) for span in self.machine.unended_spans(key)) if may_overlap else []
        for span in spans:
            # A sender resends its work items before any later message.
            known = [(0, last)] if span.is_reassignable else waiting
            for begin, end, is_known in parts_in(span.first, span.last, known):
                if not is_known:
                    yield span.part(begin, end, span.payloads or [])

    async def give_up(self, key: SequenceKey, spans: list[ReceivedSpan], last: int) -> None:
        """Delete spans that another journal has now, and end their sequence at ``last``. Raises ``JournalError``."""
        rows = dict.fromkeys(span.row for span in spans)
        await self._updates.wait_until_submitted()
        await wait_for_callback(partial(self.table.give_up, key, list(rows), last))
        self.machine.set_last(key, last)
        self.give_away(key, [span for span in self.machine.waiting_spans(key) if span.row in rows])

    # -- shutting down -------------------------------------------------------------------------------------------------

    def leave(self) -> None:
        """Give no more messages to handlers, and tell the senders that the interrupted attempts do not count."""
        self._is_leaving = True
        self._updates.is_leaving = True
        self.work.is_leaving = True
        self._acks.leave()
        for stored, number, attempt in self._interrupted():
            self._progress.report_attempts(stored, number, number, attempt - 1)

    def flush(self) -> None:
        """Write everything, because the node is leaving. Each interrupted attempt is subtracted from its count."""
        for stored, number, attempt in self._interrupted():
            self._updates.record_attempt(stored, number, attempt - 1)
        self._updates.flush()

    def _interrupted(self) -> Iterator[tuple[StoredSpan, int, int]]:
        """Yield (span, number, counted attempt) for each message that a mailbox or a handler still has."""
        for dispatched in self._dispatcher.unfinished():
            for number in range(dispatched.next, dispatched.last + 1):
                attempt = dispatched.stored.attempts.get(number, 0)
                if attempt > 0:
                    yield dispatched.stored, number, attempt

    # -- dead letters --------------------------------------------------------------------------------------------------

    async def dead_letter_unsent(self, message: StoredSpan, text: str) -> None:
        """Keep a message of this node as a dead letter, since its agent may not get it. Raises ``JournalError``."""
        if DENIED in self.letter_limit.full_accounts:
            # The publisher cannot wait, because the group's other subscribers would wait too.
            text = f"{text}; {self.letter_limit.explain(DENIED)}"
        else:
            await self.store_unsent(message, FailedAttempts(text, message.timestamp_ms, attempts=0))
            self._losses.report_dead_letter(message.message_id, message.to_agent, text)
        self._runtime.losses.record_durable(
            LossCause.REFUSED, message.message_id, from_agent=message.senders[0], to_agent=message.to_agent, detail=text
        )

    async def store_unsent(self, message: StoredSpan, failure: FailedAttempts) -> int:
        """Store a message of this node as a dead letter, and return the letter's number. Raises ``JournalError``."""
        self.letter_expiries.add(message, [message.message_id])
        letter: int = await wait_for_callback(partial(self.table.dead_letter_unsent, message, failure))
        self.letter_limit.add(message, failure, message.payload_bytes)
        return letter

    def _pause_or_resume(self, agent_id: int) -> None:
        self.machine.set_paused(agent_id, is_paused=agent_id in self.letter_limit.full_accounts)

    def _forget_letters(self, removed: Iterable[LetterHead]) -> None:
        """Account for dead letters that have left the table, and resume the agents that have room again."""
        for _, stored, failure in removed:
            self.letter_expiries.remove(stored)
            self.letter_limit.remove(stored, failure)
            self.stale_letters.remove(stored)
        self._apply(self.machine.advance(self._runtime.clock(), []))

    async def dead_letters(self) -> list[DeadLetter]:
        """All dead letters, the oldest first. Raises ``JournalError``."""
        await self._updates.wait_until_submitted()
        return await self.written_dead_letters()

    async def written_dead_letters(self) -> list[DeadLetter]:
        """The dead letters that are on the disk already. Raises ``JournalError``."""
        return await wait_for_callback(self.table.dead_letters)

    async def replay(self, letter_ids: list[int]) -> int:
        """Deliver the dead letters with these ids again, with no attempt counted. Returns how many there were."""
        await self._updates.wait_until_submitted()
        # The two tasks are adjacent in the journal's queue, so they find the same dead letters.
        heads: list[LetterHead]
        found: list[StoredSpan]
        heads, found = await asyncio.gather(
            wait_for_callback(partial(self.table.letter_heads, letter_ids)),
            wait_for_callback(partial(self.table.replay, letter_ids)),
        )
        now = self._runtime.clock()
        spans = [span for stored in found for span in self._restore(stored, now)]
        self.moved.record([stored.message_id for stored in found], handled_by=NOT_HANDLED)
        self._apply(self.machine.readmit(now, spans))
        self._forget_letters(head for head in heads if not head.span.node)
        self._refuse_revoked(dict.fromkeys(span.sequence for span in spans))
        return len(found)

    async def read_letter(self, letter_id: int) -> tuple[DeadLetter, bytes] | None:
        await self._updates.wait_until_submitted()
        return await wait_for_callback(partial(self.table.read_letter, letter_id))

    async def letters(self, letter_ids: list[int]) -> list[StoredSpan]:
        """The dead letters with these ids, including their payloads, except those that are gone."""
        await self._updates.wait_until_submitted()
        return await wait_for_callback(lambda done: self.table.letters(letter_ids, done))

    async def purge(self, letter_ids: list[int] | None) -> int:
        """Delete these dead letters, or all. Returns how many there were."""
        await self._updates.wait_until_submitted()
        # The two tasks are adjacent in the journal's queue, so they find the same dead letters.
        heads: list[LetterHead]
        count: int
        heads, count = await asyncio.gather(
            wait_for_callback(partial(self.table.letter_heads, letter_ids)),
            wait_for_callback(partial(self.table.purge, letter_ids)),
        )
        if self.reporter is not None:
            for _, stored, _ in heads:
                self.reporter.resolve(stored.journal_id, key_in_span(stored, stored.first))
        self._forget_letters(heads)
        return count

    async def purge_stale(self, node_id: str, report: ReassignedReport) -> None:
        """Delete the dead letters of the work items that their sender has given to other agents."""
        with suppress(JournalError):  # They stay listed, which loses nothing.
            for sequence, numbers in self.stale_letters.receive(node_id, report).items():
                heads = await self.letters_of(sequence, numbers)
                await self.purge([head.letter for head in heads])
                self.moved.record([head.span.message_id for head in heads], handled_by=NOT_HANDLED)

    async def letters_of(self, sequence: SequenceKey, numbers: Container[int]) -> list[LetterHead]:
        """The dead letters that have these numbers in a sequence. Raises ``JournalError``."""
        await self._updates.wait_until_submitted()
        return await wait_for_callback(partial(self.table.letters_of, sequence, numbers))

    # -- what became of messages, for ``why`` and for incidents --------------------------------------------------------

    def last_numbers(self, prefix: str, to_agent: int, priority: int, number: int) -> tuple[int, int]:
        """The last stored number of a message's sequence, at this process's start and now.

        ``prefix`` is the first part of the message's id: its producer id. In some stored messages, it is the beginning
        of their journal's id instead. Both numbers are 0 if the message has never been here.
        """
        for key in map(SequenceKey._make, self.table.last_numbers):
            is_candidate = (key.to_agent, key.priority) == (to_agent, priority) and self.machine.accepted(key)
            if is_candidate and not self.moved.was_skipped(key, number):
                producer_id = self.table.history_of(*key).at(number)
                if prefix in (key.journal_id[:6].hex(), f"{producer_id:012x}"):
                    return self.table.last_at_start(key), self.machine.last(key)
        return 0, 0

    @property
    def has_unfinished(self) -> bool:
        """Whether agents have been given messages that they have not finished."""
        return any(self._dispatcher.unfinished())

    def stalled_agents(self, now: float, for_s: float) -> Iterator[tuple[int, str, float]]:
        """Yield (agent, message id, seconds of silence) for each silent agent that has messages waiting."""
        for dispatched in self._dispatcher.unfinished():
            span = dispatched.span
            silent_s = now - max(dispatched.began_at, dispatched.seen_at)
            if silent_s < for_s or dispatched.next > span.last:
                continue
            has_unstarted_messages = not dispatched.is_busy or dispatched.next < span.last
            if has_unstarted_messages or any(self.machine.waiting_spans(span.sequence)):
                message_id = dispatched.stored.visible_id(dispatched.next)
                yield span.sequence.to_agent, message_id, silent_s


class Deduplicator:
    """Finds the messages of a batch that are new.

    A *producer* is the process of the sender that numbered a message. Suppose that the inbox has accepted the numbers
    1 to 5 of a sequence from producer A. The next span may be:

    - 4 to 7 from A: 4 and 5 are duplicates, and 6 and 7 are new.
    - 9, which follows 8 at its sender: there is a *gap*, so nothing is stored.
    - 4 to 7 from B: the sender's disk was rolled back. That is a *conflict*, and the sender must use new numbers.
    """

    def __init__(
        self,
        runtime: NodeRuntime,
        machine: DurableReceiver,
        table: InboxTable,
        locator: AgentLocator,
        acks: DurableBatchAcks,
        progress: WorkProgress,
    ) -> None:
        self._runtime = runtime
        self._machine = machine
        self._table = table
        self._locator = locator
        self._acks = acks
        self._progress = progress
        # Maps a sequence to its first conflicting number.
        self._conflicts: dict[SequenceKey, int] = {}

    def check(
        self, node_id: str, batch: DurableBatch, refused: Container[int], declined: Container[SequenceKey]
    ) -> tuple[FirstNewNumbers, list[StoredSpan]]:
        """Drop the duplicates and conflicts from a batch, and return ``(first_new_numbers, new_spans)``.

        ``new_spans`` must be stored. ``first_new_numbers`` determines the acks to send after that commit.
        """
        first_new_numbers: FirstNewNumbers = []
        new_spans: list[StoredSpan] = []
        # ``after`` is the number of the message that precedes the span at its sender.
        for stored, after in self.spans_of(node_id, batch):
            sequence = SequenceKey(batch.journal_id, stored.to_agent, stored.priority)
            if stored.to_agent in refused:
                self._acks.add_refused(sequence)
                continue
            if sequence in declined:
                continue
            # ``follows`` is the highest number that this inbox has accepted in the sequence so far.
            stored.follows = self._machine.accepted(sequence)
            may_conflict = self._conflicts or stored.first <= stored.follows
            has_conflict = may_conflict and self._detect_conflict(sequence, stored, after)
            if has_conflict:
                continue

            first_new = self._machine.accept_new(sequence, stored.first, stored.last, after)
            if first_new is None:
                # Earlier messages are missing, so the span is answered with a report of the gap.
                first_new_numbers.append((sequence, None))
                continue
            is_duplicate = first_new > stored.last
            if is_duplicate and self._is_of_earlier_producer(sequence, stored, batch):
                # Acknowledge only the duplicates. The usual ack names the sequence's last number, and could cover new
                # messages to which the restarted sender has given old numbers.
                self._acks.add_duplicates(sequence, min(stored.last, self._machine.last(sequence)))
            else:
                first_new_numbers.append((sequence, first_new))

            duplicate_count = first_new - stored.first
            sender_has_copy = stored.is_reassignable or self._progress.is_ephemeral
            if sender_has_copy and duplicate_count > 0:
                self._progress.report_ended(sequence)
            self._runtime.statistics.durable_duplicates += duplicate_count
            stored.drop_before(first_new)
            if not is_duplicate:
                new_spans.append(stored)
        return first_new_numbers, new_spans

    def spans_of(self, node_id: str, batch: DurableBatch) -> Iterator[tuple[StoredSpan, int]]:
        locator = self._locator
        is_own = node_id == self._runtime.node_id
        wall_ms = self._runtime.wall_ms()
        return spans_of(batch, node_id, wall_ms, locator.may_send, locator.concurrency_of, is_own=is_own)

    def _detect_conflict(self, sequence: SequenceKey, stored: StoredSpan, after: int) -> bool:
        """Return whether a span must wait for new numbers. A new conflict is recorded, and reported to the sender."""
        if sequence in self._conflicts and after >= self._conflicts[sequence]:
            return True  # The span follows a conflicting span.
        self._conflicts.pop(sequence, None)
        last = stored.follows
        if stored.first > last:
            return False
        producers = self._table.history_of(*sequence)  # The history says which producer has used each number.
        if not producers.has_other_producers(stored.producer_id, stored.first, min(stored.last, last)):
            return False
        self._conflicts[sequence] = stored.first
        self._acks.add_conflict(sequence, stored.producer_id, stored.first, last)
        return True

    def _is_of_earlier_producer(self, sequence: SequenceKey, stored: StoredSpan, batch: DurableBatch) -> bool:
        """Whether a duplicate is from an earlier process of its sender, which may have forgotten what came after it."""
        numbered_by = stored.producer_id  # It is ``UNKNOWN`` if the sender's row records no producer.
        if numbered_by == batch.producer_id:
            return False
        original_numbered_by = self._table.history_of(*sequence).at(stored.last)
        return numbered_by in (UNKNOWN, original_numbered_by)


class InboxLosses:
    """Tells the operator about messages that were not handled, through the loss log and incidents."""

    def __init__(self, runtime: NodeRuntime, spans: InboxSpans) -> None:
        self._runtime = runtime
        self._spans = spans

    def record(self, cause: LossCause, span: ReceivedSpan, detail: str, remedy: str = "") -> None:
        stored = self._spans.by_row[span.row]
        senders = stored.senders[span.first - stored.first :]
        messages = zip(self._spans.ids_of(span), senders, strict=False)
        for number, (durable_id, from_agent) in enumerate(messages, span.first):
            self._runtime.losses.record_durable(
                cause,
                durable_id,
                given_id=stored.given_id(number),
                from_agent=from_agent,
                to_agent=stored.to_agent,
                from_node=stored.sender_node,
                detail=detail,
                remedy=remedy,
            )

    def report_dead_letter(self, message_id: str, to_agent: int, error: str) -> None:
        reason = (
            f"message {message_id} to {self._runtime.agent_names.of(to_agent)} was dead-lettered ({error[:200]!r}): "
            "inspect it with 'zmesh dead-letters list' or network.dead_letters(), then replay or purge it"
        )
        self._runtime.incidents.report(IncidentKind.DEAD_LETTER, source=str(to_agent), reason=reason)


class PathOrder:
    """Keeps a sender's messages in order when they arrive by several paths.

    An ephemeral sender has a permanent node forward its messages. If it switches from node A to node B, they arrive
    here in two sequences. A span from B is then *held back* until the earlier ones from A have ended. The same applies
    if A and B are nodes of one machine, unless their programs sent the two spans while both were running. There, the
    TTLs of the held-back sequence limit the wait.
    """

    def __init__(
        self, spans: InboxSpans, machine: DurableReceiver, locator: AgentLocator, clock: Callable[[], float]
    ) -> None:
        self._spans = spans
        self._locator = locator
        self._machine = machine
        self._clock = clock
        # At these times, the held-back sequences stop waiting for their sender's other names.
        self._deadlines: dict[SequenceKey, float] = {}
        # The messages of these sequences up to the given number have waited until such a deadline.
        self._overtaking: BoundedTable[SequenceKey, int] = BoundedTable(MAX_OVERTAKING)
        self.held_back_rows: dict[SequenceKey, int] = {}
        # While rows are held back, this event is set whenever their wait may have ended, as when a row is removed.
        self.changed = asyncio.Event()

    def precede(self, earlier: list[StoredSpan], stored: StoredSpan, *, across_names: bool = True) -> list[StoredSpan]:
        """Those of the earlier spans on other paths that must be delivered before this one."""
        found = []
        for other in earlier:
            if other.sender_node == stored.sender_node:
                # One of the two spans must have been forwarded. Only such a span carries a proof of its sender.
                is_ordered = has_proof(other) or has_proof(stored)
            else:
                is_ordered = across_names and self._would_block(other, stored)
                is_ordered = is_ordered and self._is_before_a_restart(other, stored)
            if is_ordered:
                found.append(other)
        return found

    def _would_block(self, earlier: StoredSpan, later: StoredSpan) -> bool:
        """Whether one span would wait for the other if they were in the same sequence."""
        if (earlier.is_reassignable or earlier.target) and self._machine.holds_work:
            return False
        return self._locator.concurrency_of(later.to_agent) == 1 or order_key_of(earlier) == order_key_of(later)

    def _is_before_a_restart(self, earlier: StoredSpan, later: StoredSpan) -> bool:
        """Whether the earlier span's program has ended, or the later one's has begun since, or has its agent now."""
        sender = later.senders[0]
        if not self._locator.is_up(earlier.sender_node) or (sender != NOBODY and sender in earlier.senders):
            return True
        # An incarnation is the time at which a process started, on the clock of its machine.
        began_ms = max(self._locator.incarnation_of(span.sender_node) for span in (earlier, later))
        return earlier.timestamp_ms < began_ms

    def must_wait(self, sequence: SequenceKey, stored: StoredSpan) -> bool:
        """Whether an earlier span on another path must be delivered first."""
        across_names = stored.first > self._overtaking.get(sequence, 0)
        for earlier in self.precede(self._spans.earlier_on_other_paths(stored), stored, across_names=across_names):
            # Do not wait for a span that is stuck behind another held-back span, because that could deadlock.
            held_back_row = self.held_back_rows.get(sequence._replace(journal_id=earlier.journal_id))
            is_stuck = held_back_row is not None and held_back_row != earlier.row
            if not is_stuck:
                return True
        return False

    async def wait_for_earlier_spans(self, sequence: SequenceKey, stored: StoredSpan) -> None:
        """Return when a span need not wait any more, or its agent is not served."""
        self.held_back_rows[sequence] = stored.row
        expiries = (span.expires_at for span in self._machine.unended_spans(sequence))
        self._deadlines[sequence] = wait_deadline(self._clock(), expiries)
        while self._machine.is_served(sequence.to_agent) and self.must_wait(sequence, stored):
            left_s = self._deadlines[sequence] - self._clock()
            self.changed.clear()
            try:
                async with asyncio.timeout(None if left_s == inf else left_s):
                    await self.changed.wait()
            except TimeoutError:
                self._overtaking.put(sequence, self._machine.last(sequence), as_newest=True)
                self._deadlines[sequence] = inf
        del self._deadlines[sequence]
        del self.held_back_rows[sequence]

    def limit_waits(self, spans: Iterable[ReceivedSpan]) -> None:
        """Take the TTLs of new spans into account, if they are queued behind a held-back one."""
        for span in spans:
            if span.sequence not in self._deadlines:
                continue
            deadline = wait_deadline(self._clock(), [span.expires_at])
            if deadline < self._deadlines[span.sequence]:
                self._deadlines[span.sequence] = deadline
                self.changed.set()


class MovedMessages:
    """Remembers what became of the latest reassigned or replayed messages, for ``why``.

    Other messages need no entry, because their ids name their agent and their place in its sequence.
    """

    def __init__(self) -> None:
        # Maps a message's id to the agent that has handled it, or to ``NOT_HANDLED``.
        self.handled_by: BoundedTable[str, int] = BoundedTable(MAX_OUTCOMES)
        # The senders have left these numbers out, because the messages went elsewhere, expired, or still wait there.
        self._skipped: deque[tuple[tuple[bytes, int, int], range]] = deque(maxlen=MAX_OUTCOMES)

    def record_skipped(self, new_spans: list[StoredSpan]) -> None:
        for stored in new_spans:
            if stored.first > stored.follows + 1:
                sequence = stored.journal_id, stored.to_agent, stored.priority
                self._skipped.append((sequence, range(stored.follows + 1, stored.first)))

    def was_skipped(self, sequence: SequenceKey, number: int) -> bool:
        return any(key == sequence and number in numbers for key, numbers in self._skipped)

    def applies_to(self, stored: StoredSpan) -> bool:
        """Whether the messages were replayed, or renumbered so that their ids no longer match their numbers."""
        if stored.message_id in self.handled_by:
            return True
        unmoved_suffix = f":{stored.to_agent:x}:{stored.priority}:{stored.first:x}"
        return not stored.message_id.endswith(unmoved_suffix)

    def record(self, ids: Iterable[str], handled_by: int) -> None:
        """Remember which agent has handled messages. ``NOT_HANDLED`` never replaces an agent."""
        for message_id in ids:
            if handled_by != NOT_HANDLED or message_id not in self.handled_by:
                self.handled_by.put(message_id, handled_by)
