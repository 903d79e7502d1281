"""Serves agents without a handler, which read their messages with ``async for`` and answer with ``Agent.reply``.

A *reader* is a task that iterates over an agent. ``BacklogReader`` gives each waiting message to one reader. A request
then stays in ``UnansweredRequests`` until it is answered, and a durable message in ``UnconfirmedMessages`` until it is
confirmed. The attribute ``_reply_to`` of such a message is set for as long as an answer is owed.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Coroutine, Iterable
from math import inf
from typing import Any, Final

from zmesh.base.agent_names import AgentNames
from zmesh.base.bounded import BoundedTable
from zmesh.base.model import AgentMessage
from zmesh.errors import is_rejection
from zmesh.messaging.mailboxes.backlog import Backlog
from zmesh.messaging.mailboxes.batches import Batch
from zmesh.messaging.mailboxes.handlers import (
    CANCELLED,
    Answer,
    FailureReporter,
    ResponseSender,
    describe_durable_error,
    describe_error,
    describe_expected,
    for_log,
)
from zmesh.messaging.mailboxes.turns import CHECK_INTERVAL_S, Turns
from zmesh.messaging.outbox import Origin, Outbox, ReceivedMessage, StreamState
from zmesh.messaging.runtime import NodeRuntime

logger = logging.getLogger("zmesh.handlers")
MAX_UNANSWERED: Final = 65_536  # Beyond this many unanswered requests, the oldest is forgotten.


class BacklogReader:
    """Hands the messages of a backlog to the tasks that iterate over the agent, and tracks the answers they owe.

    A loop that blocks takes ``Turns`` like a handler: its body, up to its next request for a message, counts as a call.
    A slow body has certainly blocked if it ``is_in_turn``: the event loop has run nothing else since the turn began.
    Any other may only have waited in an ``await``.
    """

    def __init__(
        self,
        agent_id: int,
        runtime: NodeRuntime,
        backlog: Backlog,
        turns: Turns,
        answers: ResponseSender,
        reporter: FailureReporter,
        has_handler: bool,
    ) -> None:
        self._agent_id = agent_id
        self._backlog = backlog
        self._answers = answers
        self._reporter = reporter
        self._statistics = runtime.statistics
        # The senders of these messages want to be told when they have been handled.
        self._watched = runtime.losses.watched
        self._scheduler = turns.scheduler
        self._clock = runtime.clock
        self._turns = turns
        self.is_in_turn = False
        # A reader has given up waiting for its turn. It polls with a timeout, which every later turn could exceed too.
        self._is_polled = False
        self._has_handler = has_handler
        self.waiters: deque[asyncio.Future[None]] = deque()
        self._unconfirmed = UnconfirmedMessages(self.reply, answers.failure, runtime.agent_names)
        self.unanswered = UnansweredRequests()
        self._is_closed = False

    async def next_message(self) -> AgentMessage | None:
        """The next message for an iterating reader; None once the agent is closed."""
        self._unconfirmed.finish_previous()
        # Tell any source of messages that is waiting for this agent that it can take another one.
        if self._backlog.on_ready is not None:
            self._backlog.notify_ready()
        batches = self._backlog.batches
        turns = self._turns
        if self._clock() > turns.check_at:
            self._check_turn()
        while True:
            while batches.length and not turns.is_held:
                batch = self._backlog.first()
                message = self._take_next_wanted(batch)
                if message is None:
                    self._backlog.remove(batch)
                    continue
                if not batch.left:
                    self._backlog.remove(batch)
                if self.waiters and self._backlog:
                    self.wake()  # The arrival of a batch wakes only one reader, so wake the next.
                return message
            if self._is_closed:
                return None
            await self._wait()

    async def _wait(self) -> None:
        """Wait for a message, for the mailbox's turn, or for its closing."""
        if self._has_handler:
            logger.warning(
                "agent %d has a handler, which receives all its messages: iterating over the agent yields nothing",
                self._agent_id,
            )
        wakeup: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.waiters.append(wakeup)
        try:
            await wakeup
        except asyncio.CancelledError:
            self._is_polled |= self._turns.is_held
            was_woken = not wakeup.cancelled()
            if was_woken:
                self.wake()  # Another reader must take the message that this one was woken for.
            raise
        self._turns.check_at = self._clock() + CHECK_INTERVAL_S
        if self._turns.calls_to_watch:
            self._turns.count_calls(1)

    def _check_turn(self) -> None:
        if self.is_in_turn:
            self._turns.check()
            return
        if self._is_polled:
            self._turns.may_have_blocked()
        else:
            self._turns.check_uncertain()
        if not self._turns.is_held:
            self.begin_turn()

    def begin_turn(self) -> None:
        """Let the readers continue, and time them until the event loop runs something else."""
        if self._backlog:
            self.wake()
        self._turns.sent_below = self._scheduler.local.next_record
        self.is_in_turn = True
        self._scheduler.loop.call_soon(self._end_turn)

    def _end_turn(self) -> None:
        self.is_in_turn = False

    def _take_next_wanted(self, batch: Batch) -> AgentMessage | None:
        """Take a batch's next message, skipping expired and cancelled ones. Returns None if no message is left.

        Each message that leaves the backlog is released, which returns its flow control credit to the sender.
        """
        if self._scheduler.notice_due_at < inf:
            self._scheduler.record_progress()
        if batch.deadline is not None and self._clock() > batch.deadline:
            expired_count = self._reporter.drop_expired(batch)
            self._backlog.release(batch, expired_count)
        # ``batch.messages`` is an iterator, so this loop continues where the last call has stopped.
        for message in batch.messages:
            batch.left -= 1
            self._backlog.release(batch, 1)
            needs_answer = batch.reply_to is not None
            if needs_answer:
                is_accepted = self._reporter.prepare_or_reject(batch, message, self._clock())
                if not is_accepted:
                    continue

            message._reply_to = batch.reply_to
            if batch.is_durable:
                self._unconfirmed.add(message)
            elif needs_answer:
                self.unanswered.add(message)
            # Without a handler, a message counts as handled as soon as it is read.
            if self._watched.callbacks:
                self._watched.ended(message)
            return message
        return None

    def wake(self) -> None:
        """Wake the reader that has waited longest."""
        while self.waiters:
            wakeup = self.waiters.popleft()
            if not wakeup.done():
                wakeup.set_result(None)
                return

    def reply(self, message: ReceivedMessage, payload: Answer) -> Coroutine[Any, Any, None] | None:
        """Answer a request that was read. For a stream, returns the coroutine that sends its items."""
        outbox = message._reply_to
        message._reply_to = None
        if outbox is not None and message._is_stream and not message.is_cancelled:
            return self.unanswered.run_stream(message, self._send_stream(outbox, message, payload))
        self.unanswered.remove(message)
        is_cancelled_or_overdue = message.is_cancelled
        if is_cancelled_or_overdue:
            self._statistics.unwanted_replies += 1
        elif outbox is not None:
            self._answers.answer(outbox, message, payload)
        return None

    async def _send_stream(self, outbox: Outbox, message: ReceivedMessage, items: Answer) -> None:
        try:
            await self._answers.stream(outbox, message, items)
        except (Exception, asyncio.CancelledError) as error:
            # Unlike the property ``is_cancelled``, this field ignores the deadline.
            requester_has_cancelled = message._is_cancelled
            if not requester_has_cancelled:  # Without a failure, the requester would wait until its timeout.
                self._answers.failure(outbox, message, *(describe_expected(error) or describe_error(error)))
            raise

    def fail_unanswered(self) -> None:
        """Fail the requests that were read but not answered, because the agent is closing."""
        for message in self.unanswered.take_all():
            if message._reply_to is not None:
                text = f"{self._reporter.agent_names.of(self._agent_id)} was closed before it replied"
                self._answers.failure(message._reply_to, message, CANCELLED, text)

    def reject_durable(self, durable_id: str, error_type: str, reason: str) -> None:
        """Fail a durable message that was read. With one of ``FINAL_ERRORS``, it becomes a dead letter."""
        self._unconfirmed.reject(durable_id, error_type, reason)

    def reject_last_read(self, error: BaseException) -> None:
        """Make a dead letter of the durable message that the current task has read, for which it has raised."""
        self._unconfirmed.reject_last_read(error)

    def fail_unfinished_durable(self) -> None:
        for message in self._unconfirmed.take_all():
            self._reporter.report_closed(message, message._reply_to)

    def close(self) -> None:
        self._is_closed = True
        while self.waiters:
            self.wake()


class UnconfirmedMessages:
    """Tracks the durable message that each task has read last while it iterates over an agent.

    A durable message must be confirmed once it is handled, but an ``async for`` loop has no handler that returns. So
    whenever any task asks for a message, ``finish_previous`` looks at the task that has read each unconfirmed one:

    - It is the asking task, or it has returned: the message is confirmed.
    - It has raised an exception, or was cancelled: the message has failed.
    - It is still running: it gets a done callback, in case no task asks again.

    That callback is not added as soon as a message is read. ``asyncio.wait_for(anext(agent), 1)`` can read in a task of
    its own, which ends before its caller has handled the message. An exception is reported as soon as its task ends.
    """

    def __init__(
        self,
        reply: Callable[[ReceivedMessage, bytes], object],
        fail: Callable[[Outbox, ReceivedMessage, str, str], object],
        agent_names: AgentNames,
    ) -> None:
        """``reply`` confirms a message that its reader has not answered, and ``fail`` reports a reader's exception."""
        self._reply = reply
        self._fail = fail
        self._agent_names = agent_names
        self._last_read: dict[asyncio.Task[Any] | None, ReceivedMessage] = {}
        self._tasks_with_callback: dict[asyncio.Task[Any], None] = {}
        self._running_readers: dict[asyncio.Task[Any], None] = {}

    def add(self, message: ReceivedMessage) -> None:
        """Record that the current task has read this message."""
        task = asyncio.current_task()
        self._last_read[task] = message
        if task is not None and task not in self._running_readers:
            self._running_readers[task] = None
            task.add_done_callback(self._reader_ended)

    def _reader_ended(self, task: asyncio.Task[Any]) -> None:
        del self._running_readers[task]
        if task in self._last_read and not task.cancelled() and task.exception() is not None:
            self._confirm_or_fail(task)

    def finish_previous(self) -> None:
        """Finish the last message of the current task, and the messages of all tasks that have ended."""
        if not self._last_read:
            return
        current = asyncio.current_task()
        for task in list(self._last_read):
            if task is current or (task is not None and task.done()):
                self._confirm_or_fail(task)
            elif task is not None and task not in self._tasks_with_callback:
                self._tasks_with_callback[task] = None
                task.add_done_callback(self._task_ended)

    def _task_ended(self, task: asyncio.Task[Any]) -> None:
        """Finish the message of a task that has ended. That of a cancelled task is left to ``finish_previous``."""
        del self._tasks_with_callback[task]
        if not task.cancelled():
            self._confirm_or_fail(task)

    def _confirm_or_fail(self, task: asyncio.Task[Any] | None) -> None:
        """Confirm the last message of a task, or report it as failed if the task has raised an exception."""
        message = self._last_read.pop(task, None)
        if message is None or message._reply_to is None:
            return
        error = _error_of(task)
        if error is None:
            self._reply(message, b"")
            return
        outbox = message._reply_to
        message._reply_to = None
        if not is_rejection(error):
            described = for_log(message, self._agent_names)
            logger.error("the asyncio task that received %s raised an exception", described, exc_info=error)
        self._fail(outbox, message, *describe_durable_error(error))

    def reject(self, durable_id: str, error_type: str, reason: str) -> None:
        for message in self._last_read.values():
            if message.durable_id == durable_id and message._reply_to is not None:
                self._fail(message._reply_to, message, error_type, reason)
                message._reply_to = None

    def reject_last_read(self, error: BaseException) -> None:
        message = self._last_read.get(asyncio.current_task())
        if message is not None:
            self.reject(message.durable_id, *describe_durable_error(error))

    def take_all(self) -> list[ReceivedMessage]:
        """Take the messages that are not done, because the agent is closed."""
        unfinished = self._last_read
        self._last_read = {}
        return [message for message in unfinished.values() if message._reply_to is not None]


def _error_of(task: asyncio.Task[Any] | None) -> BaseException | None:
    """The exception that has ended a task, if one has."""
    if task is None or not task.done():
        return None
    return asyncio.CancelledError() if task.cancelled() else task.exception()


class UnansweredRequests:
    """Requests that were read and not answered yet, so that their readers can see when the requester gives up."""

    def __init__(self) -> None:
        self._open: BoundedTable[tuple[Origin | None, int], ReceivedMessage] = BoundedTable(MAX_UNANSWERED)
        self._stream_tasks: dict[tuple[Origin | None, int], asyncio.Future[None]] = {}

    def add(self, message: ReceivedMessage) -> None:
        """Add a request that has been read."""
        self._open.put((message._origin, message._number), message)

    def remove(self, message: ReceivedMessage) -> None:
        """Remove a request that is answered."""
        self._open.pop((message._origin, message._number), None)

    def take_all(self) -> list[ReceivedMessage]:
        """Remove all requests, and return the requests that are not being answered with a stream."""
        left = [message for key, message in self._open.items() if key not in self._stream_tasks]
        self._open.clear()
        return left

    async def run_stream(self, message: ReceivedMessage, answering: Coroutine[Any, Any, None]) -> None:
        """Send a stream as the answer. If the requester gives up, this stops the stream and returns normally.

        ``answering`` runs in a task of its own, so that ``cancel`` can stop it without cancelling the reader.
        """
        key = (message._origin, message._number)
        # Unsupervised: it is awaited below.
        self._stream_tasks[key] = asyncio.ensure_future(answering)
        try:
            await self._stream_tasks[key]
        except asyncio.CancelledError:
            self._stream_tasks[key].cancel()
            requester_has_cancelled = message._is_cancelled
            if not requester_has_cancelled:
                raise
        finally:
            del self._stream_tasks[key]
            self.remove(message)

    def cancel(self, outbox: Outbox, numbers: Iterable[int]) -> list[ReceivedMessage]:
        """Mark requests as cancelled, and stop their streams. Returns the requests that were still unanswered."""
        given_up = []
        for number in numbers:
            message = self._open.pop((outbox.origin, number), None)
            if message is not None:
                message._is_cancelled = True
                given_up.append(message)
            if (answering := self._stream_tasks.get((outbox.origin, number))) is not None:
                answering.cancel()
        return given_up

    def stream_state_of(self, outbox: Outbox, number: int) -> StreamState | None:
        """The stream state of a request that was read, or None for any other request."""
        message = self._open.get((outbox.origin, number))
        return None if message is None else message.open_stream_state()

    def abandon(self, outbox: Outbox) -> None:
        """Cancel all requests that came over ``outbox``."""
        self.cancel(outbox, [number for origin, number in self._open if origin is outbox.origin])
