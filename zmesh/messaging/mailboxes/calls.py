"""Accounts for the calls of one agent's handler that have begun and not ended: their slots and their credit."""

from __future__ import annotations

import sys
from typing import Protocol

from zmesh.messaging.losses import Losses
from zmesh.messaging.mailboxes.backlog import Backlog
from zmesh.messaging.mailboxes.batches import UNMETERED, Batch
from zmesh.messaging.mailboxes.handlers import RunningHandler
from zmesh.messaging.mailboxes.running import RunningHandlers
from zmesh.messaging.mailboxes.start_schedule import StartSchedule


class LoadObserver(Protocol):
    """Follows how busy a mailbox is, in order to grant its free concurrency slots (``rpc/slots.py``)."""

    def arrived(self, batch: Batch) -> None: ...
    def handler_ended(self) -> None: ...


class HandlerCalls:
    """Counts an agent's suspended calls, and decides whether another one may start.

    A call that returns without suspending costs nothing here. Each other call is passed to ``track`` once, and to
    ``finish`` once. In between, it uses a concurrency slot, and the size of its message counts against a limit.
    """

    def __init__(
        self,
        agent_id: int,
        concurrency: int,
        backlog: Backlog,
        schedule: StartSchedule,
        handlers: RunningHandlers,
        losses: Losses,
    ) -> None:
        self._agent_id = agent_id
        self._backlog = backlog
        self._schedule = schedule
        self._handlers = handlers
        self._awaited_outcomes = losses.watched  # Its ``callbacks`` are empty unless a sender awaits an outcome.
        self.load_observer: LoadObserver | None = None  # It is set only while a caller wants or holds a slot.

        self.starting_batch: Batch | None = None  # The handlers of this batch are being called right now.
        # So many messages arrived before the latest call's batch. A subscriber uses it to see when it passes a gap.
        self.position = 0
        self.stalled_since: float | None = None  # ``Mailbox.sweep`` sets this, and any progress resets it.

        # A concurrency of 0 means that the mailbox is paused.
        self.concurrency = self._concurrency_before_pause = concurrency
        self.suspended = 0
        self.is_saturated = False  # No further handler may start: see ``_reaches_limit``.
        self.is_multiplexed = False
        # While a handler is suspended, the size of its message is counted in one of four places. Normally, that is the
        # node-wide ``_running_buffer``, and the sender gets its credit back early.
        self._running_buffer = handlers.in_flight
        self.link_credit_bytes = 0  # A peer's message keeps its credit, because that buffer is full.
        self.unmetered_bytes = 0  # The message is exempt from flow control.
        self.running_bytes = 0  # A local or published message keeps its credit.
        self._max_unmetered_bytes = handlers.in_flight.window_bytes

    def track(self, batch: Batch, call: RunningHandler) -> int:
        """Track a handler that has just suspended. Returns 0 if its message's credit can be released now, or else 1.

        All agents of this node share a link's credit. If slow handlers kept that credit, the peer could not send to any
        agent. So the credit is released early, provided that the message fits into ``_running_buffer``.
        Otherwise, the credit is released when the handler ends, and the agent stops starting handlers once it holds its
        share of the link's credit.
        """
        call.agent_id = self._agent_id
        handlers = self._handlers
        if call.message._stream_state is None:
            handlers.unindexed[call] = None  # The first lookup will index it.
        else:
            handlers.add_to_index(call)  # This also starts its keepalives.
        deadline = call.message._deadline
        if deadline is not None and deadline < handlers.earliest_deadline:
            handlers.wake_at(deadline)
        self.suspended += 1

        if batch.uses_link_credit or self.is_multiplexed:
            room_before = self._running_buffer.reserve(batch.credit_window, batch.credit_bytes)
            if room_before > 0:  # A buffer with any room takes the whole message.
                call.is_buffered = True
                is_buffer_full = room_before <= batch.credit_bytes
                may_reach_limit = is_buffer_full or self.suspended >= self.concurrency or self.unmetered_bytes
                if may_reach_limit:  # This cheap test saves most messages the call.
                    self.is_saturated = self._reaches_limit(batch)
                return 0

        if batch.uses_link_credit:
            self.link_credit_bytes += batch.credit_bytes
            self._running_buffer.adjust_kept_credit(batch.credit_window, batch.credit_bytes)
        elif batch.credit_window is UNMETERED:
            self.unmetered_bytes += batch.credit_bytes
        else:
            self.running_bytes += batch.credit_bytes
        self.is_saturated = self._reaches_limit(batch)
        return 1

    def finish(self, batch: Batch, call: RunningHandler) -> None:  # noqa: C901  # This is a hot path.
        """Release the credit and the concurrency slot of a suspended handler that has ended, and resume the backlog."""
        if call.index_key is None:
            del self._handlers.unindexed[call]
        else:
            self._handlers.remove_from_index(call, call.index_key)
        if self._awaited_outcomes.callbacks:
            self._awaited_outcomes.ended(call.message)
        if call.job_work is not None:
            call.job_work.is_active = False
        self.suspended -= 1
        self.stalled_since = None
        if call.is_buffered:
            self._running_buffer.free(batch.credit_window, batch.credit_bytes)
        else:
            if batch.uses_link_credit:
                self.link_credit_bytes -= batch.credit_bytes
                self._running_buffer.adjust_kept_credit(batch.credit_window, -batch.credit_bytes)
            elif batch.credit_window is UNMETERED:
                self.unmetered_bytes -= batch.credit_bytes
            else:
                self.running_bytes -= batch.credit_bytes
            if batch.is_buffered:
                self._backlog.return_credit(batch, 1)
            else:  # This saves two calls.
                batch.credit_window.release(batch.credit_bytes)
        if self.is_saturated:
            self.is_saturated = self._reaches_limit(batch)
        if self._backlog.batches.length and not self._schedule.is_scheduled:
            self._schedule.request()
        if self._backlog.on_ready is not None:  # This callback waits until the agent can take another message.
            self._backlog.notify_ready()
        if self.load_observer is not None:
            self.load_observer.handler_ended()

    def _reaches_limit(self, batch: Batch) -> bool:
        """Whether the next message of ``batch`` must wait, because of a concurrency, memory or credit limit."""
        if self.suspended >= self.concurrency or self.unmetered_bytes >= self._max_unmetered_bytes:
            return True
        if not self.suspended or not batch.uses_link_credit:
            return False
        return self._running_buffer.exceeds_credit_share(
            batch.credit_window, self.link_credit_bytes + batch.credit_bytes
        )

    def report_handled(self, batch: Batch, left_before_start: int) -> None:
        """Report which messages of a batch have just been handled. Their senders may be waiting in ``handled()``."""
        origin = batch.origin
        find = self._handlers.find
        numbers = range(batch.end - left_before_start, batch.end - batch.left)
        self._awaited_outcomes.report_handled(origin, numbers, lambda number: find(origin, number) is not None)

    def make_multiplexed(self) -> None:
        """Remove the concurrency limit, so that many logical agents (such as keyed agents) can share this mailbox.

        Only the total size of the messages being handled stays limited. A local sender gets its credit back as soon as
        the handler suspends. Otherwise, one slow agent could block messages to all the others.
        """
        self.concurrency = sys.maxsize
        self.is_multiplexed = True

    def pause(self) -> None:
        self._concurrency_before_pause = self.concurrency or self._concurrency_before_pause
        self.concurrency = 0
        self.is_saturated = True

    def resume(self) -> None:
        self.concurrency = self.concurrency or self._concurrency_before_pause
        self.is_saturated = self.suspended >= self.concurrency
