"""The caller's side of turns: requests to agents with a limited ``concurrency`` wait here until one of them has room.

The requests of one agent to one capability form a line. The line tells each candidate how many turns it could use, and
gives each turn that arrives to its first request. A turn that nobody needs any more goes back. ``places.py`` is the
worker's side, and docs/design/17-functions.md has the reasons.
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
from zmesh.errors import NetworkError, RequestTimeout, UnknownAgent
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.pending_requests import DEADLINE
from zmesh.messaging.protocol.frames import TurnNote, WantTurns
from zmesh.messaging.routes.router import Destination, Router
from zmesh.registry.registry import Registry

ASK_ALL_S: Final = 0.01  # a request asks one agent at first, so that an idle pool keeps no places in vain
ASK_AGAIN_S: Final = 1.0  # an agent forgets a caller that was frozen, or whose session it has lost
TIMER_STEP_S: Final = 0.001  # a timer of uvloop may be this early
# With the other choices the caller has said which agent it wants, so the request waits there.
ANY_AGENT: Final = frozenset((Choice.ROUND_ROBIN, Choice.RANDOM, Choice.LEAST_OUTSTANDING, Choice.POWER_OF_TWO))
# In the tasks of ``map``, which queues many requests on purpose: a timeout begins anew whenever the line moves.
IS_PATIENT: Final = ContextVar("zmesh_is_patient", default=False)

_Key = tuple[int, str, int]  # the caller, and the node and the id of the agent that it asks


class _Waiter(NamedTuple):
    rank: tuple[int, int]  # the negative priority, and a number that grows
    since: float
    excluding: Collection[Destination]
    turn: asyncio.Future[Destination]


class _Line:
    """The waiting requests of one agent to one capability."""

    def __init__(self, from_agent: int, capability: str, now: float) -> None:
        self.from_agent, self.capability = from_agent, capability
        self.waiters: list[_Waiter] = []  # by rank
        self.moved_at = now  # when a request last got its turn
        self.asks: dict[Destination, _Ask] = {}
        self.candidates: Collection[Destination] = ()
        self.is_due = False  # it is reviewed in the next turn of the loop

    def remove(self, waiter: _Waiter) -> None:
        at = bisect_left(self.waiters, waiter)
        if at < len(self.waiters) and self.waiters[at] is waiter:
            del self.waiters[at]

    def give(self, destination: Destination, now: float) -> bool:
        """Give a turn to the first request that can use it. Returns whether there is one."""
        for at, waiter in enumerate(self.waiters):
            if not waiter.turn.done() and destination not in waiter.excluding:
                del self.waiters[at]
                waiter.turn.set_result(destination)
                self.moved_at = now
                return True
        return False

    def wanted_of(self, destination: Destination, most: int) -> tuple[int, int]:
        """How many turns of an agent the line can use, up to ``most``, and the priority of the first."""
        turns = priority = 0
        for waiter in self.waiters:
            if turns == most:
                break
            if destination not in waiter.excluding:
                turns, priority = turns + 1, max(priority, -waiter.rank[0])
        return turns, priority


class _Ask:
    """What a line has told one agent."""

    __slots__ = ("destination", "line", "priority", "told_at", "turns", "unused")

    def __init__(self, line: _Line, destination: Destination) -> None:
        self.line, self.destination = line, destination
        self.turns = self.priority = 0  # that the agent still owes
        self.unused = 0  # turns to give back
        self.told_at = 0.0


class Turns:
    """The lines of this node's agents."""

    def __init__(self, plane: DataPlane, registry: Registry, router: Router) -> None:
        self._runtime, self._registry, self._router = plane.runtime, registry, router
        self._lines: dict[tuple[int, str], _Line] = {}
        self._asks: dict[_Key, _Ask] = {}
        self._has_left = False
        self._numbers = count()
        self._rotation = count()  # so that idle agents get requests in turn
        plane.dispatcher.register_note(TurnNote, self._take_turn)
        plane.runtime.timers.add(self._look)

    async def wait(
        self, to: Capability, from_agent: int, priority: int, timeout_s: float, excluding: Collection[Destination] = ()
    ) -> tuple[Destination, float]:
        """Wait until an agent keeps a place for this request, which must then be sent at once.

        Returns the agent, and what is left of the timeout. Raises ``RequestTimeout``, and as ``Router.choose`` does.
        """
        runtime, clock = self._runtime, self._runtime.clock
        line = self._lines.get((from_agent, to.name))
        if line is None:
            line = self._lines[from_agent, to.name] = _Line(from_agent, to.name, clock())
            runtime.timers.wake()
        waiter = _Waiter((-int(priority), next(self._numbers)), clock(), tuple(excluding), runtime.loop.create_future())
        insort(line.waiters, waiter)
        self._review_soon(line)
        timer: asyncio.TimerHandle | None = None
        is_patient, inherited = IS_PATIENT.get(), DEADLINE.get()

        def left() -> float:
            began = max(waiter.since, line.moved_at) if is_patient else waiter.since
            return min(began + timeout_s, inf if inherited is None else inherited) - clock()

        def check_time() -> None:
            nonlocal timer
            if (left_s := left()) > 0:
                timer = runtime.loop.call_later(left_s + TIMER_STEP_S, check_time) if left_s < inf else None
            elif not waiter.turn.done():
                runtime.statistics.requests_timed_out += 1
                waiter.turn.set_exception(_no_room(timeout_s))

        check_time()
        try:
            return await waiter.turn, left()
        except BaseException:
            line.remove(waiter)
            self._review_soon(line)
            if waiter.turn.done() and not waiter.turn.cancelled() and waiter.turn.exception() is None:
                self._give_back(waiter.turn.result(), from_agent)
            raise
        finally:
            if timer is not None:
                timer.cancel()

    def _give_back(self, destination: Destination, from_agent: int) -> None:
        """Return a turn whose request is not sent."""
        ask = self._asks.get((from_agent, destination.node_id, destination.agent_id))
        if ask is not None:
            ask.unused += 1
            self._review_soon(ask.line)
        elif destination.limit:
            self._tell(destination, WantTurns(destination.agent_id, from_agent, 0, 0, 1))

    def fail(self, error: NetworkError, from_agent: int | None = None) -> None:
        """End the waiting requests of an agent that is closed, or those of all because the node leaves."""
        self._has_left |= from_agent is None
        for line in self._lines.values():
            if from_agent in (None, line.from_agent):
                _fail(line.waiters, error)

    def _take_turn(self, outbox: Outbox, note: TurnNote) -> None:
        ask = self._asks.get((note.to_agent, outbox.origin.node_id, note.agent))
        if ask is None:  # not at once: within a node, the agent is still handing out its places
            self._runtime.loop.call_soon(self._refuse_turn, outbox, note)
            return
        line, ask.turns = ask.line, max(0, ask.turns - 1)
        if ask.destination not in line.candidates or not line.give(ask.destination, self._runtime.clock()):
            ask.unused += 1
        self._review_soon(line)

    def _refuse_turn(self, outbox: Outbox, note: TurnNote) -> None:
        if (note.to_agent, outbox.origin.node_id, note.agent) in self._asks:
            self._take_turn(outbox, note)
        elif outbox.closed is None:
            outbox.tell(WantTurns(note.agent, note.to_agent, 0, 0, 1))

    def _look(self, now: float) -> float:
        for line in self._lines.values():  # agents come and go
            self._review_soon(line)
        return now if self._lines else inf

    def _review_soon(self, line: _Line) -> None:
        if not line.is_due:
            line.is_due = True
            self._runtime.loop.call_soon(self._review, line)

    def _review(self, line: _Line) -> None:
        """Tell each agent how many turns the line wants of it now."""
        line.is_due, now = False, self._runtime.clock()
        candidates = self._candidates(line) if line.waiters else ()
        line.candidates = dict.fromkeys(candidates)
        is_overdue = bool(line.waiters) and now - min(line.waiters[0].since, line.waiters[-1].since) >= ASK_ALL_S
        if is_overdue and (unlimited := [each for each in candidates if not each.limit]):  # these always have room
            while line.give(unlimited[next(self._rotation) % len(unlimited)], now):
                pass
        shares = self._shares([each for each in candidates if each.limit], inf if is_overdue else len(line.waiters))
        for destination in dict.fromkeys((*line.asks, *shares)):
            self._ask(line, destination, *line.wanted_of(destination, shares.get(destination, 0)), now)
        if not line.waiters and self._lines.get((line.from_agent, line.capability)) is line:
            del self._lines[line.from_agent, line.capability]

    def _candidates(self, line: _Line) -> Sequence[Destination]:
        """The agents that may get requests now. Fails the requests for which there is none, and will be none."""
        try:
            candidates = self._router.candidates(line.capability)
        except NetworkError as error:
            silent = self._registry.agents(line.capability, NodeStatus.INACTIVE)
            if not (isinstance(error, UnknownAgent) and any(agent.healthy for agent in silent)):
                _fail(line.waiters, error)
            return ()
        last = line.waiters[-1]  # one that has been sent before is rare, and has queued anew
        if last.excluding and all(each in last.excluding for each in candidates):
            _fail([last], UnknownAgent(f"every active agent with the capability {line.capability!r} was tried"))
        return candidates

    def _shares(self, candidates: list[Destination], requests: float) -> dict[Destination, int]:
        """The most turns to ask of each agent, so that ``requests`` are spread over those that seem least busy."""
        if requests >= sum(each.limit for each in candidates):
            return {each: each.limit for each in candidates}
        first = next(self._rotation) % len(candidates)
        order = sorted(candidates[first:] + candidates[:first], key=lambda each: each.outstanding / each.limit)
        even, more = divmod(int(requests), len(order))
        return {each: min(each.limit, even + (at < more)) for at, each in enumerate(order)}

    def _ask(self, line: _Line, destination: Destination, turns: int, priority: int, now: float) -> None:
        key = line.from_agent, destination.node_id, destination.agent_id
        ask = line.asks.get(destination)
        if ask is None:
            if not turns:
                return
            ask = line.asks[destination] = self._asks[key] = _Ask(line, destination)
        is_news = turns > ask.turns or (ask.turns and (not turns or priority != ask.priority))
        if not turns:
            del line.asks[destination]
            if self._asks.get(key) is ask:
                del self._asks[key]
        if is_news or ask.unused or (turns and now - ask.told_at >= ASK_AGAIN_S):
            note = WantTurns(destination.agent_id, line.from_agent, turns, priority, ask.unused)
            ask.turns, ask.priority, ask.unused, ask.told_at = turns, priority, 0, now
            self._tell(destination, note)

    def _tell(self, destination: Destination, note: WantTurns) -> None:
        is_there = self._registry.is_there(destination.agent_id, destination.node_id, destination.incarnation)
        if is_there and not self._has_left:
            outbox = self._router.outbox_to(destination)
            if outbox.closed is None:
                outbox.tell(note)


def _fail(waiters: Sequence[_Waiter], error: NetworkError) -> None:
    for waiter in waiters:
        if not waiter.turn.done():
            waiter.turn.set_exception(type(error)(*error.args))


def _no_room(waited_s: float) -> RequestTimeout:
    return RequestTimeout(
        f"no worker had room within {round(waited_s, 3):g} s, so the call has not run: start more "
        "workers, or raise their concurrency or the timeout"
    )
