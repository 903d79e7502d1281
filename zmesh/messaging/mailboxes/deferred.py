"""Answers plain requests without an asyncio task, for a handler that computes its replies outside the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from contextvars import Context
from functools import partial

from zmesh.messaging.job_work import JOB_WORK, JobWork
from zmesh.messaging.mailboxes.backlog import Backlog
from zmesh.messaging.mailboxes.batches import Batch
from zmesh.messaging.mailboxes.calls import HandlerCalls
from zmesh.messaging.mailboxes.handlers import (
    DeferredReply,
    DeferringHandler,
    EagerStarter,
    FailureReporter,
    ResponseSender,
    RunningHandler,
)
from zmesh.messaging.mailboxes.outcomes import HandlerOutcomes
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.pending_requests import DEADLINE
from zmesh.messaging.runtime import NodeRuntime


class DeferredRequests:
    """Calls an agent's second handler, which returns bytes or a ``DeferredReply``.

    A ``DeferredReply`` takes the place of the task: it uses a concurrency slot, and can be cancelled.
    """

    def __init__(
        self,
        handler: DeferringHandler,
        runtime: NodeRuntime,
        starter: EagerStarter,
        context: Context,
        backlog: Backlog,
        calls: HandlerCalls,
        answers: ResponseSender,
        reporter: FailureReporter,
        outcomes: HandlerOutcomes,
    ) -> None:
        self._handler = handler
        self._clock = runtime.clock
        self._awaited_outcomes = runtime.losses.watched
        self._starter = starter
        self._context = context
        self._backlog = backlog
        self._calls = calls
        self._answers = answers
        self._reporter = reporter
        self._outcomes = outcomes

    def start(self, batch: Batch, reply_to: Outbox) -> int:
        """Call the handler for each request of a batch. Returns how many requests have yet to release their credit."""
        holding_credit = 0
        count = batch.left
        context = self._context.copy()
        context.run(DEADLINE.set, batch.deadline)
        on_done = partial(self._send_reply, batch, reply_to)
        for message in batch.messages:
            if not self._reporter.prepare_or_reject(batch, message, self._clock()):
                continue
            call = RunningHandler(reply_to, message)
            if batch.is_job_work:
                call.job_work = JobWork()
                context.run(JOB_WORK.set, call.job_work)
            try:
                reply = self._handler(call, context.copy(), on_done)
            except (KeyboardInterrupt, SystemExit) as error:
                self._reporter.report_failure(batch, message, error)
                raise
            except BaseException as error:  # noqa: BLE001  # a handler may raise anything, which is reported
                self._reporter.report_failure(batch, message, error)
                continue
            if isinstance(reply, bytes):
                self._answers.answer(reply_to, message, reply)
                continue
            call.task = reply
            holding_credit += self._calls.track(batch, call)
            if self._calls.is_saturated:
                break
        self._calls.starting_batch = None
        self._backlog.put_back(batch)
        if self._awaited_outcomes.callbacks:
            self._calls.report_handled(batch, count)
        return holding_credit + batch.left

    def _send_reply(self, batch: Batch, reply_to: Outbox, call: RunningHandler, reply: DeferredReply) -> None:
        try:
            result = reply.result()
        except BaseException as error:  # noqa: BLE001  # a handler may raise anything, which is reported
            self._fail(batch, call, error)
            return
        if isinstance(result, bytes):
            self._answers.answer(reply_to, call.message, result)
            self._calls.finish(batch, call)
        else:
            call.task = self._starter.step(self._await_reply(batch, reply_to, call, result), self._context)

    async def _await_reply(
        self, batch: Batch, reply_to: Outbox, call: RunningHandler, result: Awaitable[bytes]
    ) -> None:
        try:
            payload = await result
        except GeneratorExit:  # The event loop has ended, so nothing can be sent.
            raise
        except BaseException as error:  # noqa: BLE001  # a handler may raise anything, which is reported
            self._fail(batch, call, error)
            return
        if not call.is_orphan:
            self._answers.answer(reply_to, call.message, payload)
        self._calls.finish(batch, call)

    def _fail(self, batch: Batch, call: RunningHandler, error: BaseException) -> None:
        if isinstance(error, asyncio.CancelledError) and self._outcomes.was_cancelled(call):
            self._reporter.report_cancellation(batch, call.message, call)
        else:
            self._outcomes.report_exception(batch, call.message, error, call)
        self._calls.finish(batch, call)
        if isinstance(error, KeyboardInterrupt | SystemExit):
            raise error
