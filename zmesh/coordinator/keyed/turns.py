"""The turns of keyed agents, and the detection of deadlocks between them.

An agent does one thing at a time: it handles a message, or it stops. That is a ``Turn``. A keyed request that is made
in a turn is a ``Wait``. If its answer is late, a probe follows the waits from agent to agent, across the whole mesh
(edge chasing, after Chandy, Misra and Haas). A probe that comes back to its first agent has found a cycle.

Say that the handler of "alice" awaits a request to "bob", whose handler awaits a request to alice:

1. After ``PROBE_S``, alice's ``Wait.search`` sends bob a probe with the path [alice].
2. Bob's ``Turn.follow`` passes it on through his own wait, with the path [alice, bob].
3. Alice's ``Turn.follow`` finds herself at the start of that path, and returns it as the cycle.
4. The answer travels back through both waits. Alice sorts first, so ``unless_deadlocked`` fails only her request.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Generator
from contextlib import suppress
from contextvars import ContextVar
from itertools import islice
from typing import Any, Final, NamedTuple, TypeVar

import msgspec

from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.interpreter.internals import awaited_futures
from zmesh.base.model import AgentMessage
from zmesh.base.process.tasks import Tasks
from zmesh.errors import RequestTimeout

# A request's first probe is sent after this time.
PROBE_S: Final = 0.2
# The pause between probes grows by this factor, because the first probe nearly always finds the cycle.
PROBE_GROWTH: Final = 4
# The length of the longest cycle that is detected, in agents.
MAX_CYCLE: Final = 64
# A probe follows at most this many waits of one turn. The others send probes of their own.
MAX_BRANCHES: Final = 64
# How many probes a turn remembers, so as not to follow one twice.
MAX_SEEN: Final = 1024

T = TypeVar("T")


class AgentKey(NamedTuple):
    """A keyed agent, as errors and incidents name it."""

    name: str
    key: str

    def __str__(self) -> str:
        return f"{self.name} {self.key!r}"


class WaitEdge(msgspec.Struct, array_like=True, frozen=True):
    """An agent that waits for the next one."""

    agent: AgentKey
    # False if the request comes from a background task of the agent, which its turn may not wait for.
    is_certain: bool


# The type also serves for a probe's path, which is a chain of waits that has not closed yet.
Cycle = list[WaitEdge]


class DeadlockProbe(msgspec.Struct, array_like=True, frozen=True):
    """Asks whether its receiver, the agent of ``key``, waits, directly or not, for the first agent of the path."""

    key: str
    # This number and the first agent of the path identify the probe.
    number: int
    path: Cycle


SendProbe = Callable[[DeadlockProbe], Awaitable[Cycle]]


class TurnAbandoned(Exception):
    """The code of an agent did not end when it was cancelled, and will not be resumed."""


class Turn:
    """The time in which an agent handles one message, or stops.

    A turn drives the agent's coroutine itself, so that it can abandon one that ignores its cancellation.
    """

    __slots__ = (
        "_generator",
        "_seen",
        "agent",
        "began_at",
        "ends_at",
        "is_abandoned",
        "is_interrupted",
        "is_over",
        "message",
        "task",
        "waits",
    )

    def __init__(self, agent: AgentKey, message: AgentMessage | None, now: float) -> None:
        """``message`` is None for the turn in which the agent stops."""
        self.agent = agent
        self.message = message
        self.began_at = now
        # The task is set when the agent's code begins to run.
        self.task: asyncio.Task[Any] | None = None
        # When the turn will be abandoned, if it has not ended.
        self.ends_at: float | None = None
        self.is_interrupted = False
        self.is_abandoned = False
        self.is_over = False
        # The open requests that the agent has made in this turn, as an ordered set.
        self.waits: dict[Wait, None] = {}
        # The probes that this turn has followed, each identified by its first agent and its number.
        self._seen: set[tuple[AgentKey, int]] | None = None
        self._generator: Generator[Any, Any, Any] | None = None

    def __await__(self) -> Generator[Any, Any, Any]:
        """Drive the agent's coroutine like ``await``, but stop resuming it once the turn is abandoned."""
        generator = self._generator
        error = None
        if generator is None or self.is_abandoned:
            raise TurnAbandoned
        self.task = asyncio.current_task()
        token = TURN.set(self)
        try:
            while True:
                waits_for = generator.send(None) if error is None else generator.throw(error)
                error = None
                try:
                    yield waits_for
                except BaseException as raised:  # noqa: BLE001  # All exceptions are passed on to the agent.
                    error = raised
                if self.is_abandoned:
                    raise TurnAbandoned
        except StopIteration as done:
            return done.value
        finally:
            # ``GeneratorExit`` comes from the garbage collector, in a context where the token is not valid.
            if not isinstance(error, GeneratorExit):
                TURN.reset(token)

    def run(self, work: Awaitable[T]) -> Awaitable[T]:
        """Await the agent's code so that it can be abandoned. Raises ``TurnAbandoned`` then."""
        self._generator = work.__await__()
        return self

    def end_by(self, ends_at: float) -> None:
        """Set the time at which the turn is abandoned, unless it has an earlier one."""
        self.ends_at = ends_at if self.ends_at is None else min(self.ends_at, ends_at)

    def interrupt(self) -> None:
        """Cancel the agent's code, once."""
        if not self.is_interrupted:
            self.is_interrupted = True
            if self.task is not None:
                self.task.cancel()

    def abandon(self) -> None:
        """Never resume the agent's code again. Its ``finally`` blocks run now, as far as they do not wait."""
        self.is_abandoned = True
        if self._generator is not None:
            # The agent has already been reported as hung, so a further error adds nothing.
            with suppress(Exception, asyncio.CancelledError):
                self._generator.close()
        if self.task is not None:
            self.task.cancel()

    def end(self) -> None:
        """Mark the turn as over. Tasks that the agent has started keep it in their context."""
        self.is_over = True
        self.message = None
        self.task = None
        self._generator = None
        self._seen = None

    async def follow(self, probe: DeadlockProbe) -> Cycle:
        """Pass a probe on to the agents that this one waits for. Returns the cycle, or nothing."""
        first = probe.path[0].agent
        if self.agent == first:
            return probe.path
        if self._seen is None or len(self._seen) >= MAX_SEEN:
            self._seen = set()
        if (first, probe.number) in self._seen or len(probe.path) >= MAX_CYCLE:
            return []
        self._seen.add((first, probe.number))
        waits = islice(self.waits, MAX_BRANCHES)
        cycles = await asyncio.gather(*(wait.probe(probe.number, probe.path) for wait in waits))
        return next((cycle for cycle in cycles if cycle), [])


# The current turn. It is set in the code of a keyed agent, and inherited by the tasks that the agent starts.
TURN: Final[ContextVar[Turn | None]] = ContextVar("zmesh_turn", default=None)


class Wait:
    """A keyed request that an agent has made in its turn."""

    def __init__(self, turn: Turn, key: str, scope: asyncio.Timeout, send: SendProbe, *, is_awaited: bool) -> None:
        """Create the wait in the requesting task. ``scope`` surrounds the request, and is expired to break a cycle."""
        # The last cycle that a probe has found, beginning with this agent.
        self.cycle: Cycle = []
        self._turn = turn
        self._key = key
        self._scope = scope
        self._send = send
        self._task = turn.task if is_awaited else asyncio.current_task()
        turn.waits[self] = None

    def end(self) -> None:
        """The request has ended."""
        del self._turn.waits[self]

    @property
    def _is_open(self) -> bool:
        return self in self._turn.waits and not self._turn.is_over

    async def search(self) -> None:
        """Send probes with exponential backoff, for as long as the request is open."""
        loop = asyncio.get_running_loop()
        pause_s = PROBE_S
        while self._is_open:
            # The time in microseconds gives each probe a new number.
            await self.probe(number=int(loop.time() * 1e6), path=[])
            pause_s *= PROBE_GROWTH
            await asyncio.sleep(pause_s)

    async def probe(self, number: int, path: Cycle) -> Cycle:
        """Send a probe to the agent that this request is waiting for. Returns the cycle found, or an empty list.

        The answer travels back through every wait of the cycle. Only the request of the agent whose name and key sort
        first is made to fail, so that the other agents can continue.
        """
        own_edge = WaitEdge(self._turn.agent, _awaits(self._turn.task, self._task))
        cycle = await self._send(DeadlockProbe(self._key, number, [*path, own_edge]))
        if not cycle or not self._is_open:
            return []
        # Rotate the cycle so that it begins with this agent.
        self.cycle = cycle[len(path) :] + cycle[: len(path)]
        is_victim = own_edge.agent == min(edge.agent for edge in cycle)
        if is_victim and all(edge.is_certain for edge in cycle) and not self._scope.expired():
            self._scope.reschedule(asyncio.get_running_loop().time())
        return cycle


async def unless_deadlocked[T](
    turn: Turn,
    key: str,
    request: Callable[[], Awaitable[T]],
    send: SendProbe,
    tasks: Tasks,
    incidents: IncidentLog,
    *,
    is_awaited: bool = False,
) -> T:
    """Make a request within a turn, and search for a deadlock if the answer is late. Raises ``RequestTimeout``.

    ``key`` identifies the agent that gets the request, and ``send`` sends a probe to that agent.

    With ``is_awaited``, the turn is assumed to wait for the request, whichever of its tasks or threads has made it.
    """
    # If the timer fires, it puts its one task into this list, so that ``finally`` can cancel the task.
    searches: list[asyncio.Task[None]] = []
    scope = asyncio.timeout(None)
    wait = Wait(turn, key, scope, send, is_awaited=is_awaited)
    timer = asyncio.get_running_loop().call_later(
        PROBE_S, lambda: searches.append(tasks.spawn(wait.search(), f"deadlock detection for {turn.agent.name}"))
    )
    try:
        async with scope:
            return await request()
    except (TimeoutError, RequestTimeout, asyncio.CancelledError) as error:
        if not wait.cycle:
            raise
        reason = explain_deadlock(wait.cycle, is_awaited=is_awaited)
        incidents.report(IncidentKind.KEYED_CIRCLE, source=f"{turn.agent.name}/{turn.agent.key}", reason=reason)
        if isinstance(error, asyncio.CancelledError):
            raise
        raise RequestTimeout(reason) from None
    finally:
        wait.end()
        timer.cancel()
        for search in searches:
            search.cancel()


def _awaits(waiting: object, task: object) -> bool:
    """Whether ``waiting`` is known to wait for ``task``: it is the same task, awaits it, or gathers it.

    An agent may also start a task that asks the agent itself, and not wait for it. That is no cycle. ``asyncio`` has
    no public way to distinguish the two. So if its attributes show no wait, the request runs until its own timeout.
    """
    return task in awaited_futures(waiting)


def explain_deadlock(cycle: Cycle, *, is_awaited: bool) -> str:
    """A cycle in words, with the remedy. Only ``@zmesh.actor`` calls set ``is_awaited``, so it selects their terms."""
    first, *others = (str(edge.agent) for edge in cycle)
    waits = ", which waits for ".join([*others, first]) if others else "itself"
    if is_awaited:
        remedy = "Let actors call each other in one direction only" if others else "Call the method directly on self"
        return f"deadlock: {first} waits for {waits}, and an actor runs one call at a time. {remedy}"
    return (
        f"deadlock: {first} waits for {waits}, and a keyed agent handles one message at a time. Make requests between "
        "agents in one direction only, or from a task that the handler does not await"
    )
