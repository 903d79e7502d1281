"""An agent's mailbox, which passes incoming messages to the agent's handler or to an ``async for`` loop.

A *batch* is a run of messages that arrived together. Each message uses *credit*, a part of its sender's flow control
window, until it is finished. A handler has *suspended* once it really waits in an ``await``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from zmesh.base.model import Overflow
from zmesh.base.process.timers import TimerGroup
from zmesh.messaging.mailboxes.backlog import Backlog
from zmesh.messaging.mailboxes.batches import UNMETERED, Batch
from zmesh.messaging.mailboxes.handlers import FailureReporter, Handler, ResponseSender, handler_name
from zmesh.messaging.mailboxes.overfill import Overfill
from zmesh.messaging.mailboxes.reader import BacklogReader
from zmesh.messaging.mailboxes.runner import HandlerRunner
from zmesh.messaging.mailboxes.running import RunningHandlers
from zmesh.messaging.mailboxes.turns import Turns
from zmesh.messaging.outbox import Origin, ReceivedMessage
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.runtime import NodeRuntime

# By default, a mailbox holds at most this many messages. A separate limit applies to their total size.
DEFAULT_LIMIT: Final = 10_000
# An agent with queued messages is reported as stuck after this many seconds in which no handler has returned.
STUCK_S: Final = 30.0


class Mailbox:
    """Receives the messages of one local agent, and decides whether they are handled at once or wait.

    Usually nothing is queued, and ``runner`` calls the handler while the frame is read. Messages wait in the
    ``backlog`` if too many ``calls`` are running, if their link is running out of credit, or after a call has blocked
    the event loop (see ``Turns``). An agent without a handler takes its messages from the backlog through ``reader``.
    """

    def __init__(
        self,
        agent_id: int,
        handler: Handler | None,
        concurrency: int,
        limit: int,
        overflow: Overflow,
        runtime: NodeRuntime,
        handlers: RunningHandlers,
        takes_views: bool,
    ) -> None:
        self.agent_id = agent_id
        self.name = ""  # The agent's name, if it has one.
        self.takes_views = takes_views  # The agent receives large payloads as memoryviews, which saves a copy.
        self.clock = runtime.clock
        self._timers = runtime.timers
        self._statistics = runtime.statistics
        self._active_agents = runtime.active_agents
        self._awaited_outcomes = runtime.losses.watched
        self.delivered = 0
        self.closed = False
        # If true, a full mailbox drops messages instead of making senders wait. Publishers and local senders need no
        # credit to send to such a mailbox.
        self.drops = overflow is not Overflow.BLOCK

        # This is true while the agent is told of a gap that lies before its waiting messages, instead of after them.
        self.is_gap_ahead = False
        # If set, this may remove messages from each batch before it is delivered.
        self.filter_batch: Callable[[Batch], None] | None = None
        # If set, this is told of published messages that ``filter_batch`` has seen, and that were dropped later.
        self.on_dropped: Callable[[Sequence[ReceivedMessage]], None] | None = None
        # The subscribers of typed topics describe themselves here, for the incident that reports them as stuck.
        self.subscriber = ""
        self.stuck_after_s = STUCK_S
        # This is true while the backlog is about to move to the agent that replaces this one. ``return_queued`` then
        # does nothing, because returning some messages to their publishers would change their order.
        self.is_handing_over = False

        answers = ResponseSender(agent_id, self._load, runtime.max_message_bytes)
        reporter = self._reporter = FailureReporter(agent_id, handler, answers, runtime)
        self.failures = reporter.failures
        self.backlog: Backlog = Backlog(agent_id, limit, overflow, handlers.buffered_bytes, reporter, handlers.waiting)
        self._batches = self.backlog.batches
        self.overfill = Overfill(self.backlog, runtime.window_bytes)
        self.turns = Turns(handlers.turn_scheduler, self._batches, self._take_turn)
        self.runner = HandlerRunner(
            agent_id, handler, concurrency, runtime, handlers, self.backlog, self.turns, answers, reporter
        )
        self.calls = self.runner.calls
        self.reader = BacklogReader(agent_id, runtime, self.backlog, self.turns, answers, reporter, self.has_handler)

    @property
    def has_handler(self) -> bool:
        return self.runner.handler is not None

    @property
    def handler_name(self) -> str:
        return handler_name(self.runner.handler)

    @property
    def has_spare_slot(self) -> bool:
        """Whether another handler could run beside the one that asks, which may not have suspended yet."""
        return self.calls.suspended + 1 < self.calls.concurrency

    @property
    def is_about_to_start(self) -> bool:
        """Whether waiting messages will be taken even if no running handler returns, and no loop ends a wait."""
        if self.runner.handler is None:
            return bool(self.backlog) and (self.turns.is_held or self.reader.is_in_turn)
        return bool(self.backlog) and not self.calls.is_saturated

    @property
    def takes_turns(self) -> bool:
        """Whether a new message would wait only because a call has blocked the event loop, and not for a slot."""
        needs_slot = self.turns.blocks_after_await and self.backlog.load >= self.calls.concurrency - self.running
        has_blocked = self.turns.is_held and self.turns.calls_to_watch > 0
        return has_blocked and not self.calls.is_saturated and not needs_slot

    @property
    def is_waiting_for_turn(self) -> bool:
        """Whether messages wait only because a call has blocked the event loop."""
        return (self.turns.is_held or self.reader.is_in_turn) and self.is_about_to_start

    @property
    def is_paused(self) -> bool:
        return self.calls.concurrency <= 0

    @property
    def running(self) -> int:
        """How many handlers have begun and not returned."""
        return self.calls.suspended

    @property
    def queued(self) -> int:
        """The number of messages in the backlog."""
        return self.backlog.queued

    @property
    def is_occupied(self) -> bool:
        """Whether a new message would have to wait."""
        if self.backlog:
            return True
        if self.runner.handler is not None:
            return self.calls.is_saturated
        return all(waiter.done() for waiter in self.reader.waiters)

    def _load(self) -> int:
        """The load that each answer reports for load balancing: the running handlers plus the backlog."""
        return self.calls.suspended + self.backlog.load if self._batches.length else self.calls.suspended

    def is_starting(self, origin: Origin, number: int) -> bool:
        """Whether a message is in the batch whose handlers are being called."""
        current = self.calls.starting_batch
        return current is not None and current.origin is origin and current.first <= number < current.end

    # -- admitting messages --------------------------------------------------------------------------------------------

    def deliver(self, batch: Batch) -> int:  # noqa: C901  # Splitting this hot path would add calls.
        """Start the handlers for a batch of messages, or queue the messages.

        Returns how many messages still use their sender's flow control credit. The mailbox releases that credit later,
        through ``batch.credit_window``.
        """
        if self.filter_batch is not None:
            self.filter_batch(batch)
            if not batch.left:  # ``left`` counts the messages that no handler has taken yet.
                return 0
        if self.calls.load_observer is not None:
            self.calls.load_observer.arrived(batch)
        batch.position = self.delivered
        self.delivered += batch.left
        self._active_agents[self.agent_id] = None
        self._statistics.messages_delivered += batch.left
        is_held = self.turns.calls_to_watch and self.turns.must_wait()
        if is_held or self.runner.handler is None or self._batches.length > 0 or self.calls.is_saturated:
            prefetch = self.runner.task_reuse.prefetch
            if prefetch is not None and batch.priority != prefetch.work.batch.priority:
                self.end_prefetch()
            # A reader that is waiting takes a single message in the next tick.
            is_busy = batch.left > 1 or self._batches.length or not self.reader.waiters
            if self.overfill.is_open and self.overfill.admits(batch.position - self.backlog.load):
                holding_credit = self.backlog.overfill(batch)
            else:
                holding_credit = self.backlog.put(batch, self._is_limit_relaxed() if is_held else False)
            if is_held:
                self.turns.prioritize(batch.priority)
            else:
                self.reader.wake()
        else:
            count = batch.left
            holding_credit = self.runner.start(batch)
            if self._batches.length:
                self.backlog.apply_limit(batch, self._is_limit_relaxed())
            elif self.backlog.held_senders:  # Some senders are under backpressure: tell them that they may send more.
                self.backlog.passed(batch, count)
            is_busy = self.calls.suspended or self._batches.length

        # Resume the periodic checks, which sleep in an idle node. Load reports must show a busy agent promptly.
        timers = self._timers
        if is_busy:
            if not timers.woken & TimerGroup.MESSAGES:
                timers.wake(TimerGroup.MESSAGES)
        elif not timers.woken_later & TimerGroup.MESSAGES:
            timers.wake_later(TimerGroup.MESSAGES)
        return 0 if batch.credit_window is UNMETERED else holding_credit

    def _take_turn(self) -> None:
        """Continue with the backlog, now that the messages that arrived during a slow call are in it."""
        self.calls.stalled_since = None
        if self.runner.handler is None:
            self.reader.begin_turn()
            return
        if self.drops and self.turns.is_blocking:
            self.backlog.drop_excess()
        if not self.runner.schedule.is_scheduled:
            self.runner.start_backlog()
        if self.drops and self.calls.is_saturated:
            self.backlog.drop_excess()
        self.backlog.notify_ready()
        if self.calls.load_observer is not None:
            self.calls.load_observer.handler_ended()

    def _is_limit_relaxed(self) -> bool:
        """Whether messages may exceed the mailbox's limit, because they wait only for its next turn.

        They would otherwise wait in the socket, so no sender is paused for them. They are dropped only if the handler
        is known to block, so that a quick one gets a whole burst. A loop may stop reading at any time, so its limit
        always applies.
        """
        if self.runner.handler is None:
            return False
        return self.turns.is_held and not self.calls.is_saturated and not (self.drops and self.turns.is_blocking)

    # -- stalls --------------------------------------------------------------------------------------------------------

    def sweep(self, now: float) -> float:
        """Drop expired and cancelled messages, and return how many seconds the mailbox has been stalled.

        A mailbox is stalled while messages are queued and none of its running handlers returns. A ``subscriber`` needs
        no queued messages for that, because they may have moved to other members of its queue group.
        """
        self.backlog.drop_unwanted(now)
        if not self.drops:
            self.overfill.update(now, self.delivered - self.backlog.load)
        # A subscriber is swept only while it ``needs_sweep``, so it always has work.
        is_progress_expected = not self.is_paused if self.subscriber else (self.calls.suspended and self.backlog)
        if self.calls.stalled_since is None or not is_progress_expected:
            self.calls.stalled_since = now
        elif not self.turns.is_held:
            # Messages that arrived after a slow call now wait for more than a turn.
            self.backlog.buffer_link_credit()
        return now - self.calls.stalled_since

    @property
    def needs_sweep(self) -> bool:
        """Whether the mailbox has a backlog, or belongs to a subscriber that may be stalled without one."""
        if self._batches.length:
            return True
        if not self.subscriber:
            return False
        is_reader_still_stalled = self.runner.handler is None and self.calls.stalled_since is not None
        return self.calls.is_saturated or is_reader_still_stalled

    def record_progress(self) -> None:
        self.calls.stalled_since = None

    # -- pausing, handing over and closing -----------------------------------------------------------------------------

    def end_prefetch(self) -> None:
        """Stop a handler's thread from reading ahead in the backlog. Call this before changing the backlog."""
        self.runner.task_reuse.end_prefetch()

    def return_queued(self, origin: Origin, first: int) -> None:
        """Return the waiting messages of queue groups, from number ``first`` on, to their publisher.

        The publisher gets the outcome "lost", and gives them to another member. The loss log does not record them.
        """
        if self.is_paused or self.is_handing_over:
            return
        self.end_prefetch()
        for batch in [queued for queued in self.backlog if queued.origin is origin and queued.end > first]:
            remaining = batch.peek()
            if remaining and remaining[0]._group is not None:
                messages = self.backlog.take_last(batch, min(batch.left, batch.end - first))
                self._awaited_outcomes.lost(messages, LossCause.OVERFLOW, "its member was stalled")

    def unsubscribe(self) -> None:
        """Warn of no event that arrives from now on and is never handled, because the agent stops."""
        self._reporter.unsubscribed_at = min(self._reporter.unsubscribed_at, self.delivered)

    def pause(self) -> None:
        """Stop starting handlers, because the node shuts down or another takes over. Messages wait in the backlog."""
        self.end_prefetch()
        self.calls.pause()

    def resume(self, first: list[ReceivedMessage]) -> None:
        """End a pause, if there is one. The messages in ``first`` are handled before those in the backlog."""
        self.end_prefetch()
        self.calls.resume()
        batch = Batch(iter(first), len(first), UNMETERED, reply_to=None, credit_bytes=0, deadline=None, end=len(first))
        self.backlog.put_back(batch)
        self._active_agents[self.agent_id] = None
        self.runner.schedule.request()
        self.backlog.notify_ready()

    def take_waiting(self) -> list[ReceivedMessage]:
        """Remove the waiting messages that need no answer, for another process. Their senders see them as handled."""
        self.end_prefetch()
        batches = [batch for batch in self.backlog if batch.reply_to is None and not batch.is_durable]
        taken = [message for batch in batches for message in self.backlog.take_last(batch, batch.left)]
        for message in taken:
            self._awaited_outcomes.ended(message)
        return taken

    def drop_queued(self, batch: Batch) -> None:
        """Drop a batch of the backlog, and report it as lost, because the agent stops."""
        count = batch.left
        self.backlog.discard(batch)
        self.backlog.stop_counting(batch, count)
        self.backlog.return_credit(batch, self._reporter.drop_for_closed_agent(batch))

    def refuse(self, batch: Batch) -> None:
        """Drop a batch that is arriving, and report it as lost, because the agent stops. Suits ``filter_batch``."""
        batch.position = self.delivered
        self._reporter.drop_for_closed_agent(batch)
        batch.left = 0

    def refuse_all(self) -> None:
        """Drop the backlog and all that arrives, while the leaving node can still tell the senders."""
        self.end_prefetch()
        self.filter_batch = self.refuse
        for batch in [batch for batch in self.backlog if not batch.is_durable]:
            self.drop_queued(batch)

    def close(self) -> None:
        """Drop the queued messages, report them as lost, and end every ``async for`` loop over the agent."""
        self.end_prefetch()
        self.closed = True
        self.reader.fail_unfinished_durable()
        self.runner.close()
        for batch in self.backlog.close():
            self.backlog.return_credit(batch, self._reporter.drop_for_closed_agent(batch))
        self.reader.close()
