"""Reports the unusual ways in which a handler ends: with an exception, or with a result that nobody waits for."""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from zmesh.base.model import AgentMessage, MessageType
from zmesh.base.process.tracebacks import release_locals
from zmesh.base.statistics import Counters
from zmesh.messaging.mailboxes.batches import Batch
from zmesh.messaging.mailboxes.calls import HandlerCalls
from zmesh.messaging.mailboxes.handlers import (
    EagerStarter,
    FailureReporter,
    Handler,
    RunningHandler,
    check_no_answer,
    for_log,
    handler_name,
)
from zmesh.messaging.outbox import ReceivedMessage

logger = logging.getLogger("zmesh.handlers")
QUERY: Final = MessageType.QUERY


class HandlerOutcomes:
    """Decides how to report the exceptions and the unwanted results of one agent's handler.

    An exception counts as a failure, unless zmesh had cancelled the handler. A one-way message has no reply, so its
    handler's result is dropped. If that message was a QUERY, its sender probably expected an answer, which is logged.
    """

    def __init__(
        self,
        agent_id: int,
        handler: Handler | None,
        starter: EagerStarter,
        calls: HandlerCalls,
        reporter: FailureReporter,
        statistics: Counters,
    ) -> None:
        self._agent_id = agent_id
        self._handler = handler
        self._starter = starter
        self._calls = calls
        self._reporter = reporter
        self._statistics = statistics
        self._has_dropped_answer = False

    def discard_result(self, message: ReceivedMessage, result: object) -> None:
        """Drop what a handler has returned for a one-way message, and report it if it looks like an answer."""
        # This raises ``TypeError`` if the result is code that has not run, such as a generator.
        check_no_answer(message, result)
        if message.message_type is not QUERY:
            return
        if isinstance(result, bytes | bytearray | str | dict | AgentMessage) and result:
            self.report_dropped_answer()

    def report_dropped_answer(self) -> None:
        """Count an answer to a one-way QUERY. Only the agent's first such answer is logged."""
        self._statistics.unwanted_replies += 1
        if not self._has_dropped_answer:
            self._has_dropped_answer = True
            advice = "its sender must use request() to get it"
            name = self._reporter.agent_names.of(self._agent_id)
            logger.warning("the answer of %s to a one-way QUERY is dropped: %s", name, advice)

    def was_cancelled(self, call: RunningHandler) -> bool:
        """Whether zmesh has cancelled the handler, because its request was given up or the node shuts down."""
        # Only a handler that has suspended has a task, and can be cancelled.
        return call.task is not None and (call.is_cancelled_by_zmesh or self._starter.is_closing)

    def report_exception(
        self, batch: Batch, message: ReceivedMessage, error: BaseException, call: RunningHandler
    ) -> None:
        """Report a handler's exception. An exception after a cancellation is logged, but not sent to the requester."""
        if not self.was_cancelled(call):
            self._reporter.report_failure(batch, message, error)
        else:
            logger.error(
                "%s raised an exception after it was cancelled (%s)",
                handler_name(self._handler),
                for_log(message, self._reporter.agent_names),
                exc_info=error,
            )
            self._reporter.report_cancellation(batch, message, call)
        # The traceback would otherwise keep the handler's local variables in memory.
        release_locals(error)

    def report_interruption(
        self, batch: Batch, message: ReceivedMessage, error: BaseException, call: RunningHandler
    ) -> None:
        """Handle a ``CancelledError``, ``KeyboardInterrupt``, ``SystemExit`` or ``GeneratorExit`` from a handler.

        Re-raises the error, except for the ``CancelledError`` of a handler that never suspended: its batch continues.
        """
        if isinstance(error, GeneratorExit):  # The event loop has ended, so nothing can be sent.
            raise error
        if self.was_cancelled(call) and isinstance(error, asyncio.CancelledError):
            self._reporter.report_cancellation(batch, message, call)
        else:
            self._reporter.report_failure(batch, message, error)
        # Free the local variables in the traceback, but only in the next tick, when the handler's task has ended.
        self._starter.call_soon(release_locals, error)
        if call.task is not None:
            self._calls.finish(batch, call)
            raise error
        if not isinstance(error, asyncio.CancelledError):
            raise error
