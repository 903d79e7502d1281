"""The messages that wait in a mailbox, and the limits on the memory and credit that they use.

A peer may send only one *window* of bytes before this node returns *credit*. All agents of this node share that window,
so the messages of one slow agent could block all others. Two mechanisms prevent that:

- *Buffering.* A message normally holds its credit until it is handled. When it has to wait, its credit is returned
  early, and ``BufferedBytes`` counts its memory instead.
- *Pausing.* A full mailbox tells its senders to pause their messages for this agent only. ``MailboxBackpressure``
  decides that, and calls such a sender *held*. As the mailbox drains, each gets an *allowance* of further messages.

Messages wait in *batches*, as they arrived. A batch has ``left`` messages, each of which uses ``credit_bytes``.

A message leaves in three steps, which can happen at different times:

1. ``take``, ``discard`` or ``remove`` takes its batch out of the queue: the next batch, any batch, or an emptied one.
2. ``return_credit`` gives back what it holds: buffer space if ``batch.is_buffered``, and otherwise credit.
3. ``stop_counting`` makes room under the mailbox's limit, which may let paused senders continue.

``release`` does the last two steps. ``take_message`` and ``take_last`` do all three.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from msgspec.structs import replace

from zmesh.base.limits import INITIAL_CREDIT_BYTES
from zmesh.base.model import Overflow
from zmesh.messaging.mailboxes.batches import UNMETERED, Batch, CreditWindow, WaitingBatches
from zmesh.messaging.mailboxes.handlers import FailureReporter
from zmesh.messaging.outbox import Outbox, ReceivedMessage
from zmesh.messaging.protocol.backpressure import MailboxBackpressure, PriorityQueue, SenderAllowance
from zmesh.messaging.protocol.control_codec import AllowanceUpdate

# Each link may buffer this many credit windows, because several agents can be slow while more data is in flight.
BUFFERED_WINDOWS: Final = 4
# These aliases save a lookup in the enum for each batch.
BLOCK = Overflow.BLOCK
DROP_OLDEST = Overflow.DROP_OLDEST
FAIL = Overflow.FAIL


class Backlog:
    """The messages that wait in one mailbox, by priority, and what happens when there are too many.

    With ``Overflow.BLOCK``, a full backlog applies backpressure to this agent's senders only; with the other policies
    it drops messages. Waiting messages return their link credit early (``BufferedBytes``), so that one slow agent does
    not block the other agents of its node. The limit ignores durable messages, which the journal limits.
    """

    def __init__(
        self,
        agent_id: int,
        limit: int,
        overflow: Overflow,
        buffered_bytes: BufferedBytes,
        failures: FailureReporter,
        waiting: WaitingBatches,
    ) -> None:
        self._agent_id = agent_id
        # This index finds a batch by its message numbers, in all backlogs of the node. It must follow ``batches``.
        self._node_index = waiting
        self._overflow = overflow
        self.drops = overflow is not BLOCK
        self._buffered_bytes = buffered_bytes
        self._reporter = failures
        # Only this class modifies the queue. Hot paths read its length directly, which saves a call.
        self.batches: PriorityQueue[Batch] = PriorityQueue()
        self._limit = limit
        # A slow agent must leave most of a window to the others on its node, whether it holds senders back or drops.
        self._limit_bytes = buffered_bytes.window_bytes // 4
        self._pressure: MailboxBackpressure[Outbox] = MailboxBackpressure(limit, self._limit_bytes)
        self.held_senders = self._pressure.held
        self.on_ready: Callable[[], None] | None = None

    def __bool__(self) -> bool:
        return self.batches.length > 0

    def __len__(self) -> int:
        return len(self.batches)

    def __iter__(self) -> Iterator[Batch]:
        return iter(self.batches)

    @property
    def load(self) -> int:
        """An estimate of ``queued`` that does not visit each batch."""
        return max(len(self.batches), self._pressure.queued) if self.batches else 0

    @property
    def queued(self) -> int:
        return sum(batch.left for batch in self.batches)

    @property
    def queued_bytes(self) -> int:
        return self._pressure.queued_bytes

    # -- adding messages -----------------------------------------------------------------------------------------------

    def put(self, batch: Batch, is_relaxed: bool = False) -> int:
        """Add a batch. Returns how many of its messages hold credit from now on.

        With ``is_relaxed``, the batch pauses no sender and keeps its credit, as if it were still in the socket.
        """
        batch.agent_id = self._agent_id
        self._node_index.add(batch)
        if batch.is_durable:
            self.batches.put(batch.priority, batch)
            return batch.left
        # ``source`` leads to the sender that may be told to pause. A mailbox that drops messages pauses nobody.
        source = batch.origin.outbox if batch.origin is not None and self._overflow is BLOCK else None
        if is_relaxed and source not in self.held_senders:
            source = None
        size = batch.left * batch.credit_bytes
        is_crowded = self._buffered_bytes.is_crowded(batch.credit_window)
        updates = self._pressure.arrived(source, batch.left, size, batch.priority, is_crowded=is_crowded)
        # Pausing a sender buffers its queued batches. The new batch is buffered below, so it is queued only afterwards.
        self._apply_allowances(updates)
        self.batches.put(batch.priority, batch)
        if self._overflow is not BLOCK:
            self.drop_excess(batch, is_relaxed)
        if is_relaxed and source is None:
            return batch.left

        # Buffer the batch if other agents need its credit. They do if it came over a link, whose window they all share,
        # or if its sender is paused for this agent.
        if batch.uses_link_credit or source in self.held_senders:
            buffer_room = self._buffered_bytes.reserve(batch.credit_window, batch.left * batch.credit_bytes)
            batch.is_buffered = buffer_room > 0
        return 0 if batch.is_buffered else batch.left

    def overfill(self, batch: Batch) -> int:
        """Like ``put``, but the batch pauses no sender and holds no credit, however full the backlog is."""
        if batch.is_durable or batch.is_droppable:
            return self.put(batch)
        _exempt_from_credit(batch)
        self.put(batch, is_relaxed=True)
        return 0

    def put_back(self, batch: Batch) -> None:
        """Queue the unstarted messages of a batch at the front, because no further handler may start now.

        They become a separate batch, so that buffering or dropping them does not affect the messages being handled.
        """
        batch.count_left()  # Handlers consume ``batch.messages`` without updating ``batch.left``.
        if not batch.left:
            return
        remainder = batch.copy()
        remainder.agent_id = self._agent_id
        self._node_index.add(remainder)
        self.batches.put_back(batch.priority, remainder)
        if not batch.is_durable:
            # Only count the messages. No sender is named, so none is paused until ``apply_limit``.
            self._pressure.arrived(None, remainder.left, remainder.left * remainder.credit_bytes, remainder.priority)
        if batch.uses_link_credit and not batch.is_buffered:
            self._buffered_bytes.buffer_batch(remainder)

    def apply_limit(self, batch: Batch, is_relaxed: bool) -> None:
        """Drop messages, or make their sender wait, if ``put_back`` has just filled the mailbox."""
        if self._overflow is not BLOCK:
            self.drop_excess(None, is_relaxed)
        elif batch.origin is not None and not batch.is_durable and not is_relaxed:
            # ``put_back`` has counted the messages already, so this only checks whether the mailbox is full.
            self._apply_allowances(self._pressure.arrived(batch.origin.outbox, count=0, size=0))

    def passed(self, batch: Batch, count: int) -> None:
        """Count messages that bypassed the backlog. They use up a paused sender's allowance, so it may get more."""
        if batch.origin is not None and batch.origin.outbox is not None:
            self._apply_allowances(self._pressure.passed(batch.origin.outbox, count))

    # -- removing messages ---------------------------------------------------------------------------------------------

    def take(self) -> Batch:
        """Take the next batch, which keeps its credit, and counts against the limit until ``stop_counting``."""
        batch = self.batches.take()
        self._node_index.remove(batch)
        return batch

    def discard(self, batch: Batch) -> None:
        """Like ``take``, for any batch that waits."""
        self.batches.discard(batch.priority, batch)
        self._node_index.remove(batch)

    def take_last(self, batch: Batch, count: int) -> list[ReceivedMessage]:
        """Remove the last ``count`` messages of a batch, which another agent will handle, and return their credit."""
        if count == batch.left:
            self.discard(batch)
        messages = batch.drop(count, from_end=True)
        self.release(batch, count)
        return messages

    def oldest_of(self, credit_window: CreditWindow) -> Batch | None:
        """The oldest batch of the lowest priority among those that use this window."""
        batches = self.batches.lowest_first(newest=False)
        return next((batch for batch in batches if batch.credit_window is credit_window), None)

    def first(self) -> Batch:
        """The next batch, which stays in the backlog."""
        return self.batches.next()

    def remove(self, batch: Batch) -> None:
        """Remove an empty batch, which is the first of its priority."""
        self._node_index.remove(self.batches.take_from(batch.priority))

    def take_message(self, batch: Batch, keeps_credit: bool = False) -> None:
        """Account for one message that was taken from the first batch. This is ``release``, inlined for speed.

        With ``keeps_credit``, the message keeps its credit or buffer space, which the caller must return later.
        """
        batch.left -= 1
        if not batch.left:
            self.remove(batch)
        if not keeps_credit:
            if batch.is_buffered:
                self._buffered_bytes.free(batch.credit_window, batch.credit_bytes)
            else:
                batch.credit_window.release(batch.credit_bytes)
        if updates := self._pressure.departed(1, batch.credit_bytes, batch.priority):
            self._apply_allowances(updates)

    # -- accounting for removed messages -------------------------------------------------------------------------------

    def stop_counting(self, batch: Batch, count: int) -> None:
        """Stop counting messages that no longer wait, and tell senders that they may send more."""
        if count and not batch.is_durable:
            updates = self._pressure.departed(count, count * batch.credit_bytes, batch.priority)
            if updates:
                self._apply_allowances(updates)

    def return_credit(self, batch: Batch, count: int) -> None:
        """Return the credit of these messages to their sender, or stop counting them as buffered."""
        self._buffered_bytes.release(batch, count * batch.credit_bytes)

    def release(self, batch: Batch, count: int) -> None:
        """Return the credit of messages that have left the backlog, and stop counting them against its limit.

        The credit must be returned first, because ``stop_counting`` may turn the batch into a buffered one.
        """
        self._buffered_bytes.release(batch, count * batch.credit_bytes)
        self.stop_counting(batch, count)

    # -- expiry, readiness, policy and closing -------------------------------------------------------------------------

    def drop_unwanted(self, now: float) -> None:
        """Drop the batches that have expired, or whose requests nobody waits for. Durable messages stay."""
        candidates = (batch for batch in self.batches if batch.deadline is not None or batch.reply_to is not None)
        unwanted = [batch for batch in candidates if not batch.is_durable and batch.is_unwanted(now)]
        for batch in unwanted:
            count = batch.left
            self.discard(batch)
            if batch.deadline is not None and now > batch.deadline:
                self._reporter.drop_expired(batch)
            else:
                for message in batch.messages:
                    # The request was cancelled, so this admission check fails, and reports the loss.
                    self._reporter.prepare_or_reject(batch, message, now)
            self.release(batch, count)

    def call_when_ready(self, callback: Callable[[], None]) -> None:
        """Call back once, when the agent may take another message: a reader asks, or a suspended handler returns."""
        self.on_ready = callback

    def notify_ready(self) -> None:
        callback = self.on_ready
        self.on_ready = None
        if callback is not None:
            callback()

    def refuse(self, refusal_of: Callable[[ReceivedMessage], str]) -> None:
        """Drop the messages for which ``refusal_of`` returns a reason. Durable messages are left to their inbox.

        The messages of a batch share their sender and topic, so the first decides for all. Batches of retained
        messages are the exception, and are judged message by message.
        """
        for batch in [batch for batch in self.batches if not batch.is_durable]:
            messages = batch.peek()
            if messages and messages[0].retained:
                self._refuse_retained(batch, messages, refusal_of)
            elif messages and (reason := refusal_of(messages[0])):
                # Each call counts a refusal for the audit log.
                for message in messages[1:]:
                    refusal_of(message)
                self.discard(batch)
                self.stop_counting(batch, len(messages))
                refused_count = self._reporter.drop_refused(batch, reason)
                self.return_credit(batch, refused_count)

    def _refuse_retained(
        self, batch: Batch, messages: list[ReceivedMessage], refusal_of: Callable[[ReceivedMessage], str]
    ) -> None:
        judged = [(message, refusal_of(message)) for message in messages]
        allowed = [message for message, reason in judged if not reason]
        refused = [(message, reason) for message, reason in judged if reason]
        if refused:
            # Move the refused messages to the end, from where ``take_last`` removes them.
            batch.messages = iter(allowed + [message for message, _ in refused])
            self.take_last(batch, len(refused))
            for message, reason in refused:
                self._reporter.drop_refused(replace(batch, messages=iter([message])), reason)

    def close(self) -> list[Batch]:
        """Take all batches, and release all held senders."""
        self._apply_allowances(self._pressure.free())
        for batch in self.batches:
            self._node_index.remove(batch)
        return self.batches.clear()

    # -- a full mailbox ------------------------------------------------------------------------------------------------

    def release_senders(self) -> None:
        """Let all senders continue, and return the credit of the waiting messages, because ``overfill`` begins."""
        for batch in self.batches:
            if not (batch.is_durable or batch.is_droppable):
                self.return_credit(batch, batch.left)
                _exempt_from_credit(batch)
        self._apply_allowances(self._pressure.free())

    def _apply_allowances(self, updates: list[SenderAllowance[Outbox]]) -> None:
        """Send each sender its new allowance. An allowance of 0 pauses it, and buffers its waiting messages."""
        for update in updates:
            outbox = update.source
            if outbox.closed is not None:
                self._pressure.forget(outbox)
                continue
            if update.allowance == 0:
                self._buffer_messages_of(outbox)
            outbox.send_control(AllowanceUpdate(self._agent_id, update.priority, update.allowance))

    def _buffer_messages_of(self, outbox: Outbox) -> None:
        """Buffer the messages of a held sender, so that it has credit for messages to other agents."""
        for batch in self.batches:
            is_from_sender = batch.origin is not None and batch.origin.outbox is outbox
            holds_credit = not batch.is_buffered and batch.credit_window is not UNMETERED
            if is_from_sender and holds_credit and not batch.is_durable:
                self._buffered_bytes.buffer_batch(batch)

    def buffer_link_credit(self) -> None:
        """Buffer the messages that have kept a link's credit, which the node's other agents need."""
        for batch in self.batches:
            if batch.uses_link_credit and not batch.is_buffered:
                self._buffered_bytes.buffer_batch(batch)

    def drop_excess(self, arriving: Batch | None = None, is_relaxed: bool = False) -> None:
        """Drop messages above the limit, lowest priority first. A relaxed limit only bounds their memory."""
        pressure = self._pressure
        limit = self._limit
        limit_bytes = self._limit_bytes
        if is_relaxed:
            limit = pressure.queued
            limit_bytes = BUFFERED_WINDOWS * self._buffered_bytes.window_bytes
        # A single message may exceed the limit on size, or it could never be delivered.
        while pressure.queued > limit or (pressure.queued_bytes > limit_bytes and pressure.queued > 1):
            victim = self._batch_to_drop()
            size = max(1, victim.credit_bytes)
            excess_bytes = pressure.queued_bytes - limit_bytes
            # Find how many messages must go to satisfy both the limit on their number and the limit on their size.
            excess = max(pressure.queued - limit, (excess_bytes + size - 1) // size)
            count = min(max(1, excess), victim.left, pressure.queued)
            dropped = victim.drop(count, from_end=self._overflow is not DROP_OLDEST)
            pressure.departed(count, count * victim.credit_bytes, victim.priority)
            # The caller of ``put`` returns the credit of messages that are dropped on arrival.
            if victim is not arriving:
                self.return_credit(victim, count)
            if not victim.left:
                self.discard(victim)
            self._reporter.report_overflow(victim, dropped, notifies_sender=self._overflow is FAIL)

    def _batch_to_drop(self) -> Batch:
        """The batch to drop from: the oldest or the newest of the lowest priority."""
        newest = self._overflow is not DROP_OLDEST
        return next(batch for batch in self.batches.lowest_first(newest=newest) if not batch.is_durable)


def _exempt_from_credit(batch: Batch) -> None:
    batch.credit_window = UNMETERED
    batch.is_buffered = False
    batch.uses_link_credit = False


class BufferedBytes:
    """Counts messages that wait in mailboxes without using credit: up to ``BUFFERED_WINDOWS`` for each link.

    A node has two instances: ``buffered_bytes`` for waiting messages, and ``in_flight`` for the messages of suspended
    handlers. So one peer's messages use at most nine windows of memory: four in each instance, and one of credit.
    """

    def __init__(self, window_bytes: int) -> None:
        self.window_bytes = window_bytes
        self._limit = BUFFERED_WINDOWS * max(window_bytes, INITIAL_CREDIT_BYTES)
        self.by_window: dict[CreditWindow, int] = {}  # Each link has this many bytes in the buffer.
        self._kept_credit: dict[CreditWindow, int] = {}  # This many bytes did not fit, and still hold credit.

    def reserve(self, credit_window: CreditWindow, size: int) -> int:
        """Count ``size`` more bytes as buffered, unless the link's buffer is full.

        Returns 0 if the buffer was full, and nothing was counted. Otherwise, all bytes are counted, even if they exceed
        the remaining room, and the result is the room before this call.
        """
        buffered = self.by_window.get(credit_window, 0)
        if buffered >= self._limit:
            return 0
        if size:
            self.by_window[credit_window] = buffered + size
        return self._limit - buffered

    def adjust_kept_credit(self, credit_window: CreditWindow, size: int) -> None:
        """Add ``size`` bytes, which may be negative, to the credit that messages hold because the buffer is full."""
        kept = self._kept_credit.pop(credit_window, 0) + size
        if kept:
            self._kept_credit[credit_window] = kept

    def exceeds_credit_share(self, credit_window: CreditWindow, size: int) -> bool:
        """Whether an agent would take too much of a link's credit by holding ``size`` bytes.

        Once the buffer is full, messages must keep their credit. Each agent may then hold a quarter of the credit that
        remains, so that some is always left, however many agents are slow.
        """
        if self.by_window.get(credit_window, 0) < self._limit:
            return False
        return size > (self.window_bytes - self._kept_credit.get(credit_window, 0)) // 4

    def is_crowded(self, credit_window: CreditWindow) -> bool:
        """Whether half of the room is used. Senders must then wait for every agent that has messages waiting."""
        return self.by_window.get(credit_window, 0) >= self._limit // 2

    def buffer_batch(self, batch: Batch) -> None:
        """Buffer a batch that holds credit, and give its credit back."""
        size = batch.left * batch.credit_bytes
        if self.reserve(batch.credit_window, size):
            batch.is_buffered = True
            batch.credit_window.release(size)

    def release(self, batch: Batch, size: int) -> None:
        """Give back what a batch holds: buffer space, or credit."""
        if not batch.is_buffered:
            batch.credit_window.release(size)
            return
        self.free(batch.credit_window, size)

    def free(self, credit_window: CreditWindow, size: int) -> None:
        if not size:
            return
        left = self.by_window[credit_window] - size
        if left:
            self.by_window[credit_window] = left
        else:
            del self.by_window[credit_window]
