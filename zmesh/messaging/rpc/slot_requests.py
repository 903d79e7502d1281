"""The caller's side of concurrency slots. ``slots.py`` is the worker's side.

Requests to agents with a limited ``concurrency`` wait here, at the caller, until one of those agents has room. So no
request is stuck behind a long call while another worker is idle (docs/design/17-functions.md).

A *slot* is the room for one running call. The caller sends the workers a ``SlotRequest``. A worker with a free slot
reserves it, and answers with a ``SlotGrant``. Only then does the caller send the actual request.

A queue of waiting requests asks for slots in two phases. At first, it asks for one slot per request, from the workers
that seem least busy. After ``ASK_ALL_S``, the queue is *overdue*, and asks every worker. For example, a single request
first asks only worker A. If A is busy, the request then asks B and C too, uses the first grant, and returns any others.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, insort
from collections.abc import Collection, Sequence
from contextvars import ContextVar
from itertools import count
from math import inf
from typing import Final, NamedTuple

from zmesh.base.model import Capability, Choice, NodeStatus
from zmesh.base.process.timers import TimerGroup
from zmesh.errors import NetworkError, RequestTimeout, UnknownAgent
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.pending_requests import DEADLINE
from zmesh.messaging.protocol.control_codec import SlotGrant, SlotRequest
from zmesh.messaging.routes.router import Destination, Router
from zmesh.registry.registry import Registry

# For this long, only one slot is requested for each waiting request, so that idle workers do not all reserve one for
# it. After that, all workers are asked.
ASK_ALL_S: Final = 0.01
# Slots are requested again at this interval, because an agent forgets a caller that was frozen or disconnected.
ASK_AGAIN_S: Final = 1.0
# A timer of uvloop may fire this much too early.
TIMER_STEP_S: Final = 0.001
# Only requests with these strategies wait at the caller. With another strategy, or with the name of a node, the caller
# has said which agent it wants, so the request is sent at once and waits at that agent.
ANY_AGENT: Final = frozenset((Choice.ROUND_ROBIN, Choice.RANDOM, Choice.LEAST_OUTSTANDING, Choice.POWER_OF_TWO))
# A remote function's ``map`` method queues many requests on purpose. It sets this variable, so that their timeouts
# restart whenever any request of the queue gets a slot.
RESTARTS_TIMEOUT: Final = ContextVar("zmesh_is_patient", default=False)
NO_SLOT: Final = (
    "no worker had a free concurrency slot, so the call did not run. Start more workers, or raise their concurrency "
    "or the timeout"
)

# A ``_SlotDemand`` is identified by (calling agent, worker's node, worker's agent).
_DemandKey = tuple[int, str, int]


class _Waiter(NamedTuple):
    """A waiting request. Waiters sort by their first two fields: the highest priority first, and then the oldest."""

    negated_priority: int
    number: int  # Requests are numbered in the order of their arrival.
    since: float
    excluding: Collection[Destination]  # The request has already been tried at these agents.
    grant: asyncio.Future[Destination]  # The result is the agent that has reserved a slot.


class _WaitQueue:
    """The waiting requests of one agent to one capability."""

    def __init__(self, from_agent: int, capability: str, now: float) -> None:
        self.from_agent = from_agent
        self.capability = capability
        self.waiters: list[_Waiter] = []  # The list is sorted.
        self.last_grant_at = now
        self.demands: dict[Destination, _SlotDemand] = {}
        self.candidates: Collection[Destination] = ()
        self.is_reconcile_scheduled = False

    def remove(self, waiter: _Waiter) -> None:
        index = bisect_left(self.waiters, waiter)
        if index < len(self.waiters) and self.waiters[index] is waiter:
            del self.waiters[index]

    def give(self, destination: Destination, now: float) -> bool:
        """Give a granted slot to the first request that can use it. Returns whether there is one."""
        for index, waiter in enumerate(self.waiters):
            if not waiter.grant.done() and destination not in waiter.excluding:
                del self.waiters[index]
                waiter.grant.set_result(destination)
                self.last_grant_at = now
                return True
        return False

    def usable_slots(self, destination: Destination, max_slots: int) -> tuple[int, int]:
        """How many slots of an agent the queue can use, up to ``max_slots``, and the priority of the first."""
        slots = priority = 0
        for waiter in self.waiters:
            if slots == max_slots:
                break
            if destination not in waiter.excluding:
                slots += 1
                priority = max(priority, -waiter.negated_priority)
        return slots, priority


class _SlotDemand:
    """The state of one wait queue's ``SlotRequest`` to one worker agent.

    A demand exists while the queue wants slots of that agent. ``_update_demand`` adds it to, and removes it from, two
    indexes: the queue's ``demands``, and ``SlotRequester._demands``, in which an arriving grant is looked up.
    """

    __slots__ = ("destination", "owed_slots", "priority", "queue", "sent_at", "slots_to_return")

    def __init__(self, queue: _WaitQueue, destination: Destination) -> None:
        self.queue = queue
        self.destination = destination
        self.owed_slots = 0  # These were requested, and are not granted yet.
        self.priority = 0
        self.slots_to_return = 0  # These were granted, but no request has used them.
        self.sent_at = 0.0


class SlotRequester:
    """Queues the requests of this node's agents until a worker grants a slot.

    The requests of one agent to one capability form a wait queue. The queue sends each candidate a ``SlotRequest`` with
    the number of slots that it could use, and gives each ``SlotGrant`` to its first request. A grant that nobody needs
    any more is returned.

    An event, such as a new request, a grant or a timeout, changes the queue and calls ``_reconcile_soon``. In the next
    iteration of the event loop, ``_reconcile`` tells the workers what the queue wants after all those events.

    A ``Destination`` is one worker agent. Its ``limit`` is its number of slots, or 0 if requests to it need none.
    """

    def __init__(self, plane: DataPlane, registry: Registry, router: Router) -> None:
        self._runtime = plane.runtime
        self._registry = registry
        self._router = router
        self._queues: dict[tuple[int, str], _WaitQueue] = {}
        self._demands: dict[_DemandKey, _SlotDemand] = {}
        self._has_left = False
        self._numbers = count()
        # The first choice rotates, so that idle agents get requests in turn.
        self._rotation = count()
        plane.dispatcher.register_control(SlotGrant, self._receive_grant)
        plane.runtime.timers.add(self._handle_timeout, groups=TimerGroup.RARE)

    # -- waiting requests ----------------------------------------------------------------------------------------------

    async def wait(
        self, to: Capability, from_agent: int, priority: int, timeout_s: float, excluding: Collection[Destination] = ()
    ) -> tuple[Destination, float]:
        """Wait until an agent has reserved a slot for this request, which must then be sent at once.

        Returns the agent, and what is left of the timeout. Raises ``RequestTimeout``, and as ``Router.choose`` does.
        """
        runtime = self._runtime
        clock = self._runtime.clock
        queue = self._queues.get((from_agent, to.name))
        if queue is None:
            queue = self._queues[from_agent, to.name] = _WaitQueue(from_agent, to.name, clock())
            runtime.timers.wake()
        waiter = _Waiter(-int(priority), next(self._numbers), clock(), tuple(excluding), runtime.loop.create_future())
        insort(queue.waiters, waiter)
        self._reconcile_soon(queue)

        timer: asyncio.TimerHandle | None = None
        restarts_timeout = RESTARTS_TIMEOUT.get()
        # A request from inside a handler must not outlast the request that is being handled.
        inherited_deadline = DEADLINE.get()
        call_statistics = runtime.history.series(to.name, "calls")

        def remaining_s() -> float:
            began = max(waiter.since, queue.last_grant_at) if restarts_timeout else waiter.since
            deadline = began + timeout_s
            if inherited_deadline is not None:
                deadline = min(deadline, inherited_deadline)
            return deadline - clock()

        def expire_or_set_timer() -> None:
            """Fail the request if its time is up. Otherwise check again at its deadline, which may move."""
            nonlocal timer
            left_s = remaining_s()
            if left_s > 0:
                timer = runtime.loop.call_later(left_s + TIMER_STEP_S, expire_or_set_timer) if left_s < inf else None
            elif not waiter.grant.done():
                runtime.statistics.requests_timed_out += 1
                call_statistics.record_error(waiter.since)
                waiter.grant.set_exception(_no_slot(timeout_s))

        expire_or_set_timer()
        call_statistics.add_queued(1)
        try:
            destination = await waiter.grant
            return destination, remaining_s()
        except BaseException:
            queue.remove(waiter)
            self._reconcile_soon(queue)
            # The caller may have been cancelled just after it was granted a slot.
            if waiter.grant.done() and not waiter.grant.cancelled() and waiter.grant.exception() is None:
                self._give_back(waiter.grant.result(), from_agent)
            raise
        finally:
            call_statistics.add_queued(-1)
            if timer is not None:
                timer.cancel()

    def _give_back(self, destination: Destination, from_agent: int) -> None:
        """Return a granted slot whose request is not sent."""
        demand = self._demands.get((from_agent, destination.node_id, destination.agent_id))
        if demand is not None:
            demand.slots_to_return += 1
            self._reconcile_soon(demand.queue)
        elif destination.limit:
            self._send(destination, SlotRequest(destination.agent_id, from_agent, slots=0, priority=0, unused=1))

    def fail(self, error: NetworkError, from_agent: int | None = None) -> None:
        """End the waiting requests of an agent that is closed, or those of all because the node leaves."""
        if from_agent is None:
            self._has_left = True
        for queue in self._queues.values():
            if from_agent in (None, queue.from_agent):
                _fail(queue.waiters, error)

    # -- grants from workers -------------------------------------------------------------------------------------------

    def _receive_grant(self, outbox: Outbox, control: SlotGrant) -> None:
        """Pass a granted slot to the first request that can use it, or arrange to give it back."""
        demand = self._demands.get((control.to_agent, outbox.origin.node_id, control.agent))
        if demand is None:
            # Refuse in the next tick, because an agent on this node would still be in the middle of granting.
            self._runtime.loop.call_soon(self._handle_surplus_grant, outbox, control)
            return
        queue = demand.queue
        demand.owed_slots = max(0, demand.owed_slots - 1)
        is_used = False
        if demand.destination in queue.candidates:
            is_used = queue.give(demand.destination, self._runtime.clock())
        if not is_used:
            demand.slots_to_return += 1
        self._reconcile_soon(queue)

    def _handle_surplus_grant(self, outbox: Outbox, control: SlotGrant) -> None:
        """Give back a slot that nobody wanted, unless a new request has asked that agent for one meanwhile."""
        if (control.to_agent, outbox.origin.node_id, control.agent) in self._demands:
            self._receive_grant(outbox, control)
        elif outbox.closed is None:
            outbox.send_control(SlotRequest(control.agent, control.to_agent, slots=0, priority=0, unused=1))

    # -- asking workers for slots --------------------------------------------------------------------------------------

    def _handle_timeout(self, now: float) -> float:
        """Recheck all queues. Returns when to be called again: at the timers' next tick, or only after a ``wake``."""
        # Workers may have appeared or gone since the last check.
        for queue in self._queues.values():
            self._reconcile_soon(queue)
        return now if self._queues else inf

    def _reconcile_soon(self, queue: _WaitQueue) -> None:
        if not queue.is_reconcile_scheduled:
            queue.is_reconcile_scheduled = True
            self._runtime.loop.call_soon(self._reconcile, queue)

    def _reconcile(self, queue: _WaitQueue) -> None:
        """Update the number of slots that the queue requests from each agent."""
        queue.is_reconcile_scheduled = False
        now = self._runtime.clock()
        candidates = self._find_candidates_or_fail(queue) if queue.waiters else ()
        queue.candidates = dict.fromkeys(candidates)  # The dict serves as an ordered set.
        is_overdue = False
        if queue.waiters:
            # The list is sorted by priority, so the first request need not be the oldest. Checking both ends is a cheap
            # approximation.
            waiting_since = min(queue.waiters[0].since, queue.waiters[-1].since)
            is_overdue = now - waiting_since >= ASK_ALL_S
        if is_overdue:
            self._give_to_unlimited(queue, candidates, now)
            quotas = {agent: agent.limit for agent in candidates if agent.limit}
        else:
            quotas = self._spread_requests([agent for agent in candidates if agent.limit], len(queue.waiters))

        # An agent that was asked before, and has no quota now, is told that no slots are wanted.
        for destination in dict.fromkeys((*queue.demands, *quotas)):
            slots, priority = queue.usable_slots(destination, quotas.get(destination, 0))
            self._update_demand(queue, destination, slots, priority, now)
        if not queue.waiters and self._queues.get((queue.from_agent, queue.capability)) is queue:
            del self._queues[queue.from_agent, queue.capability]

    def _find_candidates_or_fail(self, queue: _WaitQueue) -> Sequence[Destination]:
        """The agents that may get requests now. Fails the requests for which there is none, and will be none."""
        try:
            candidates = self._router.candidates(queue.capability)
        except NetworkError as error:
            # Keep waiting if a healthy agent exists on a node that is only inactive, because that node may return.
            silent = self._registry.agents(queue.capability, NodeStatus.INACTIVE)
            if not (isinstance(error, UnknownAgent) and any(agent.healthy for agent in silent)):
                _fail(queue.waiters, error)
            return ()
        # Only a request that is being retried excludes agents. It has queued again, so it is usually the last.
        last = queue.waiters[-1]
        if last.excluding and all(candidate in last.excluding for candidate in candidates):
            _fail(
                [last],
                UnknownAgent(
                    f"the request has already been tried on every active agent with the capability {queue.capability!r}"
                ),
            )
        return candidates

    def _give_to_unlimited(self, queue: _WaitQueue, candidates: Sequence[Destination], now: float) -> None:
        """Hand the waiting requests in turn to the agents without a concurrency limit, which send no grants."""
        unlimited = [agent for agent in candidates if not agent.limit]
        if not unlimited:
            return
        while True:
            chosen = unlimited[next(self._rotation) % len(unlimited)]
            if not queue.give(chosen, now):
                return

    def _spread_requests(self, candidates: list[Destination], requests: int) -> dict[Destination, int]:
        """The most slots to ask of each agent, so that ``requests`` are spread over those that seem least busy."""
        if requests >= sum(agent.limit for agent in candidates):
            return {agent: agent.limit for agent in candidates}
        # Divide the requests evenly, and give the remainder to the least busy agents. The rotation breaks ties.
        first = next(self._rotation) % len(candidates)
        order = sorted(candidates[first:] + candidates[:first], key=lambda agent: agent.outstanding / agent.limit)
        share, remainder = divmod(requests, len(order))
        quotas = {}
        for index, destination in enumerate(order):
            wanted = share + 1 if index < remainder else share
            quotas[destination] = min(destination.limit, wanted)
        return quotas

    def _update_demand(
        self, queue: _WaitQueue, destination: Destination, slots: int, priority: int, now: float
    ) -> None:
        """Tell an agent how many slots the queue wants, if that has changed or is due to be repeated."""
        key = queue.from_agent, destination.node_id, destination.agent_id
        demand = queue.demands.get(destination)
        if demand is None:
            if not slots:
                return
            demand = queue.demands[destination] = self._demands[key] = _SlotDemand(queue, destination)
        if not slots:
            del queue.demands[destination]
            if self._demands.get(key) is demand:
                del self._demands[key]

        # Wanting fewer slots, but still some, is not worth a message, because surplus grants are given back.
        wants_more = slots > demand.owed_slots
        is_withdrawn = demand.owed_slots > 0 and slots == 0
        has_new_priority = demand.owed_slots > 0 and priority != demand.priority
        is_repeat_due = slots > 0 and now - demand.sent_at >= ASK_AGAIN_S
        if wants_more or is_withdrawn or has_new_priority or demand.slots_to_return or is_repeat_due:
            control = SlotRequest(destination.agent_id, queue.from_agent, slots, priority, demand.slots_to_return)
            demand.owed_slots = slots
            demand.priority = priority
            demand.slots_to_return = 0
            demand.sent_at = now
            self._send(destination, control)

    def _send(self, destination: Destination, control: SlotRequest) -> None:
        is_present = self._registry.is_there(destination.agent_id, destination.node_id, destination.incarnation)
        if is_present and not self._has_left:
            outbox = self._router.outbox_to(destination)
            if outbox.closed is None:
                outbox.send_control(control)


def _fail(waiters: Sequence[_Waiter], error: NetworkError) -> None:
    for waiter in waiters:
        if not waiter.grant.done():
            # Each request gets a copy of the error, so that they do not share a traceback.
            waiter.grant.set_exception(type(error)(*error.args))


def _no_slot(waited_s: float) -> RequestTimeout:
    error = RequestTimeout(f"the request timed out after {round(waited_s, 3):g} s: {NO_SLOT}")
    error.waited_s = waited_s
    return error
