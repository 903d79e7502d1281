"""Failover and hedging: an idempotent request goes to another agent if the first is lost or slow.

Sending the request to one agent is an *attempt*. *Failover* starts a new attempt after the previous agent was lost.
*Hedging* starts one while an earlier attempt is still open, because its answer takes too long, or because its node is
*late* with its acknowledgements. The first answer wins. ``RequestPlan`` decides, and this module does the sending.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextvars import copy_context
from functools import partial
from typing import Any

from zmesh.base.model import AgentMessage
from zmesh.base.statistics import Counters
from zmesh.errors import HandlerFailed, NetworkError, PeerLost, RequestTimeout, UnknownAgent, UsageError
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.pending_requests import is_callers_error
from zmesh.messaging.protocol.balancing import AskAgent, AttemptOutcome, FinishRequest, PlanEffect, RequestPlan
from zmesh.messaging.routes.router import Destination, Router

# This function sends the request to one agent, with a timeout in seconds.
AskOne = Callable[[Destination, float], Coroutine[Any, Any, AgentMessage]]
# This function takes the agents to exclude, and returns another agent.
Choose = Callable[[Sequence[Destination]], Destination]


class HedgedRequest:
    """One request that may go to several agents, as its ``RequestPlan`` says.

    The caller's own task makes the first attempt, so a request that is answered in time costs no task. Each further
    attempt is a task. If one of those decides the request, it interrupts the caller as ``asyncio.timeout`` does.

    For example, the caller awaits attempt 0 at agent A, and the hedge timer starts attempt 1 at agent B:

    - If A answers first, ``run`` returns that answer, and cancels attempt 1.
    - If B answers first, ``_decide`` cancels the caller's task. ``run`` catches that, and returns B's answer.
    - If A is lost, the caller awaits ``_decided``, which ``_decide`` resolves when B answers.
    """

    def __init__(
        self, router: Router, statistics: Counters, plan: RequestPlan, choose: Choose, ask: AskOne, deadline: float
    ) -> None:
        self._router = router
        self._statistics = statistics
        self._clock = router.clock
        self._plan = plan
        self._choose = choose
        self._ask = ask
        self._deadline = deadline
        # Further attempts inherit the caller's deadline and tracing span through this context.
        self._context = copy_context()
        self._tried: list[Destination] = []
        # Maps each open attempt to its link, and to the lowest number that its record can have.
        self._open_attempts: dict[int, tuple[Outbox, int]] = {}
        self._tasks: dict[int, asyncio.Task[AgentMessage]] = {}
        # These attempts began while another was still open.
        self._hedges: dict[int, None] = {}
        # This maps each finished attempt to its answer or its error.
        self._results: dict[int, AgentMessage | BaseException] = {}
        self._hedge_timer: asyncio.TimerHandle | None = None
        # The outcome of this attempt is that of the whole request.
        self._deciding_attempt: int | None = None
        # The caller's task is set only while it awaits attempt 0.
        self._interruptible_caller: asyncio.Task[Any] | None = None
        # This future is set only while the caller waits for the other attempts, after attempt 0 has failed.
        self._decided: asyncio.Future[None] | None = None

    async def run(self, first: Destination) -> AgentMessage:
        """Return the answer. In any case, all other attempts are cancelled."""
        # ``slow_peers`` tracks the late nodes, and notifies its ``watchers``, an ordered set of callbacks.
        watchers = self._router.slow_peers.watchers
        now = self._clock()
        caller = asyncio.current_task()
        if caller is None:
            raise UsageError("a request must be awaited inside an asyncio task")
        # The plan's only effect here is to ask for attempt 0, which runs below, in the caller's own task.
        self._plan.begin(now)
        self._record_attempt(0, first)
        self._interruptible_caller = caller
        earlier_cancellations = caller.cancelling()
        watchers[self._check_late] = None
        try:
            self._restart_hedge_timer(now)
            result: AgentMessage | BaseException
            try:
                result = await self._ask(first, self._deadline - now)
            except (NetworkError, asyncio.CancelledError) as error:
                result = error
            self._interruptible_caller = None

            if self._deciding_attempt is not None:
                # ``_decide`` has cancelled the caller. Undo that, but pass on any other cancellation.
                if caller.uncancel() > earlier_cancellations:
                    raise asyncio.CancelledError
            elif isinstance(result, AgentMessage):
                return result
            elif isinstance(result, asyncio.CancelledError):
                raise result
            else:
                self._attempt_ended(0, result)

            # If the first attempt's failure has not ended the request, wait for the other attempts.
            if self._deciding_attempt is None:
                self._decided = asyncio.get_running_loop().create_future()
                await self._decided
            return self._result()
        finally:
            del watchers[self._check_late]
            self._interruptible_caller = None
            self._decided = None
            if self._hedge_timer is not None:
                self._hedge_timer.cancel()
            while self._tasks:
                _, task = self._tasks.popitem()
                task.cancel()

    # -- events, which are reported to the plan ------------------------------------------------------------------------

    def _check_late(self) -> None:
        """Ask one more agent if the nodes of all that have the request are late."""
        is_late = self._router.slow_peers.is_late
        if self._deciding_attempt is not None or not all(is_late(*sent) for sent in self._open_attempts.values()):
            return
        failed = [attempt for attempt, result in self._results.items() if isinstance(result, HandlerFailed)]
        if failed:
            # A handler's error is an answer too, and no better one is expected soon.
            self._decide(failed[0])
        else:
            self._perform(self._plan.all_late(self._clock()))

    def _hedge_timer_fired(self, due: float) -> None:
        self._perform(self._plan.handle_timeout(due))

    def _attempt_ended(self, attempt: int, result: AgentMessage | BaseException) -> None:
        del self._open_attempts[attempt]
        self._results[attempt] = result
        self._perform(self._plan.ended(self._clock(), attempt, _outcome(result)))

    def _task_ended(self, attempt: int, task: asyncio.Task[AgentMessage]) -> None:
        result: AgentMessage | BaseException = asyncio.CancelledError()
        if not task.cancelled():
            result = task.exception() or task.result()
        # When ``run`` ends, it removes the remaining tasks.
        is_awaited = self._tasks.pop(attempt, None) is not None
        if is_awaited and self._deciding_attempt is None:
            self._attempt_ended(attempt, result)

    # -- the plan's effects --------------------------------------------------------------------------------------------

    def _perform(self, effects: Sequence[PlanEffect]) -> None:
        """Carry out what the plan says. Attempts are cancelled only when the request ends, which ``run`` does."""
        if self._deciding_attempt is not None:
            return
        for effect in effects:
            if isinstance(effect, AskAgent):
                self._start_attempt(effect.attempt)
            elif isinstance(effect, FinishRequest):
                self._decide(effect.attempt)

    def _start_attempt(self, attempt: int) -> None:
        """Start an attempt at an untried agent. A hedge also avoids the late nodes of earlier attempts."""
        router = self._router
        late = [tried.node_id for tried in self._tried if tried.node_id in router.slow_peers.nodes]
        excluded = self._tried
        if late and self._open_attempts:
            excluded = self._tried + router.on_nodes(late)
        try:
            destination = self._choose(excluded)
        except NetworkError:
            self._perform(self._plan.nobody_left(attempt))
            return
        now = self._clock()
        if self._open_attempts:
            self._hedges[attempt] = None
            self._statistics.requests_hedged += 1
        else:
            self._statistics.requests_failed_over += 1
        self._record_attempt(attempt, destination)
        asking = self._ask(destination, self._deadline - now)
        # Unsupervised: ``_task_ended`` reads its result.
        self._tasks[attempt] = asyncio.get_running_loop().create_task(asking, context=self._context.copy())
        self._tasks[attempt].add_done_callback(partial(self._task_ended, attempt))
        self._restart_hedge_timer(now)

    def _record_attempt(self, attempt: int, destination: Destination) -> None:
        outbox = self._router.outbox_to(destination)
        self._tried.append(destination)
        self._open_attempts[attempt] = outbox, outbox.next_record

    def _restart_hedge_timer(self, now: float) -> None:
        if self._hedge_timer is not None:
            self._hedge_timer.cancel()
        due = self._plan.next_deadline()
        if due is None:
            self._hedge_timer = None
        else:
            self._hedge_timer = asyncio.get_running_loop().call_later(due - now, self._hedge_timer_fired, due)

    def _decide(self, attempt: int) -> None:
        """Make an attempt's outcome the result of the request, and wake the caller."""
        self._deciding_attempt = attempt
        if self._interruptible_caller is not None:
            self._interruptible_caller.cancel()
        elif self._decided is not None and not self._decided.done():
            self._decided.set_result(None)

    def _result(self) -> AgentMessage:
        result = self._results[self._deciding_attempt or 0]
        if isinstance(result, BaseException):
            raise result
        if self._deciding_attempt in self._hedges:
            self._statistics.hedges_won += 1
        return result


def _outcome(result: AgentMessage | BaseException) -> AttemptOutcome:
    if isinstance(result, AgentMessage) or is_callers_error(result):
        return AttemptOutcome.ANSWERED
    if isinstance(result, PeerLost | UnknownAgent):
        return AttemptOutcome.LOST
    return AttemptOutcome.TIMED_OUT if isinstance(result, RequestTimeout) else AttemptOutcome.FAILED
