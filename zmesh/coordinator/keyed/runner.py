"""The keyed agents of one name that run on this node: it starts them, gives them their turns, and stops them.

An agent does one thing at a time. A *turn* is one such activity: handling a message, or running ``stop()``. Keys are
hashed into *slots*, which move between nodes as a whole. The node may serve its slots only while it holds the lease of
the lock ``term``.

Each key has its own queue of requests. Every agent gets exactly one ``stop()``, and the key's next agent is created
only after that turn. So a key never has two agents here, and code that hangs blocks only its own key, until the runner
abandons the turn.

A turn can be cut short in two stages. To *interrupt* it is to cancel its code. If the code is still running at the
turn's deadline, the runner *abandons* the turn, and never resumes that code. The turn that runs ``stop()`` is the one
whose ``message`` is None.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections import OrderedDict, deque
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from contextvars import copy_context
from math import inf
from typing import Any, Final, Protocol
from zlib import crc32

import msgspec

from zmesh.base.incidents import IncidentKind
from zmesh.base.model import AgentMessage
from zmesh.base.process.tasks import Tasks, is_cancelled
from zmesh.base.public import exported_from
from zmesh.coordinator.keyed.states import KeyedStates
from zmesh.coordinator.keyed.table import SLOTS, SlotTable, slot_of
from zmesh.coordinator.keyed.turns import TURN, AgentKey, Cycle, DeadlockProbe, Turn, TurnAbandoned
from zmesh.coordinator.singletons import LEASE_CHECK_S, LeasedWork
from zmesh.errors import CUT_OFF, MinorityPartition, UsageError
from zmesh.messaging.pending_requests import DEADLINE
from zmesh.messaging.runtime import NodeRuntime
from zmesh.state.api.held_locks import Hold
from zmesh.state.api.locks import Lock
from zmesh.state.api.strong_keys import Fence, StrongValue
from zmesh.state.api.timeouts import TIMEOUT_S
from zmesh.state.strong.locks import backend_of
from zmesh.state.strong.store import StrongStore

logger = logging.getLogger("zmesh.work")

# The runner looks for idle agents this many times per ``idle_s``.
IDLE_CHECKS: Final = 10
# The runner looks for overdue turns at this interval.
WATCH_S: Final = 0.25
# This timeout applies to ``stop()``, and to a handler whose caller has given up.
STOP_S: Final = 10.0
# A handler has this long to exit when it is cancelled because its agent must end.
INTERRUPT_S: Final = 1.0
# Requests made by ``stop()`` time out up to this long before its deadline, so that it can still save its state.
SAVE_S: Final = 2.0
# Before a move, a slot pauses this long for its handlers to finish. If they do not, it serves its other keys again.
PAUSE_S: Final = 0.25
# Once its handlers have finished, the slot waits at least this long for its agents to stop.
STOPS_PAUSE_S: Final = 1.0
# After this time, the pauses grow even for a move that is not urgent. Otherwise a busy slot would never move.
REBALANCE_S: Final = 60.0
# An agent that blocks an urgent move for this long is reported.
HELD_UP_S: Final = 10.0
# A handler that blocks an urgent move for this long is cancelled.
HAND_OVER_S: Final = 300.0
# At most this many idle agents stop at once. Each may write its state, and a flood of writes would time out.
MAX_IDLE_STOPS: Final = 128
# At most this many requests wait for one key. The senders of further requests must retry.
MAX_WAITING: Final = 4096
# While more keys than this are busy, ``StartPacer`` lets only a few turns start in each iteration of the event loop.
BURST_KEYS: Final = 256
STARTS_PER_ITERATION: Final = 32
# If other code makes the iterations long, more turns start in each, to keep up this rate.
MIN_STARTS_PER_S: Final = 500

# An agent's answer begins with ``SERVED``. The answer ``NOT_HERE`` tells the caller to retry.
SERVED = b"\0"
NOT_HERE = b"\1"
# Callers compare this text: do not reword it.
HUNG: Final = "the handler took too long and was cancelled; the request may or may not have been processed"


@exported_from("zmesh")
class KeyedAgent(Protocol):
    """The interface of an agent. Its ``stop``, if it has one, is called once when the agent ends or moves."""

    def handle(self, message: AgentMessage) -> Any:
        """Return the answer: bytes, None, or a coroutine for one of them. Called with one message at a time."""


Factory = Callable[[str, StrongValue], KeyedAgent]
# ``answer_with`` can run such a function on an agent, in place of the agent's ``handle`` method.
Handle = Callable[[KeyedAgent], Coroutine[Any, Any, object]]


class ServedSlot:
    """The keys of one slot on this node. The slot is in one of three states.

    - Not served (``fence`` is None): requests are answered with ``NOT_HERE``.
    - Open (``is_open``): requests get their turns.
    - Paused for a move (neither): running turns continue, and new requests wait.
    """

    __slots__ = ("blockers", "blockers_ended", "fence", "is_open", "keys")

    def __init__(self) -> None:
        # The agents' writes carry this fence, so that the store rejects them once the slot has another owner.
        self.fence: Fence | None = None
        self.is_open = False
        self.keys: dict[bytes, RunningKey] = {}
        # These running turns keep the slot from moving to another node.
        self.blockers: dict[Turn, None] = {}
        self.blockers_ended = asyncio.Event()

    def turns(self) -> list[Turn]:
        return [running.turn for running in self.keys.values() if running.turn is not None]

    async def wait_until_idle(self, timeout_s: float, clock: Callable[[], float]) -> bool:
        """Wait until this paused slot has no turn. After a timeout, return False with its turns in ``blockers``."""
        until = clock() + timeout_s
        while turns := self.turns():
            self.blockers = dict.fromkeys(turns)
            if (left_s := until - clock()) <= 0:
                return False
            await self.wait_for_blockers(left_s)
        return True

    async def wait_for_blockers(self, timeout_s: float) -> None:
        self.blockers_ended.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self.blockers_ended.wait()

    def remove_blocker(self, turn: Turn) -> None:
        """After the last blocker, pause at once: the move wakes too late to keep the next request from its turn."""
        del self.blockers[turn]
        if not self.blockers:
            self.is_open = False
            self.blockers_ended.set()


class RunningKey:
    """A key that has an agent on this node, or requests that wait for one.

    In an open slot, requests wait only while the key has a turn: ``KeyedRunner._advance`` begins the next turn as soon
    as one ends. So a new request that finds no turn overtakes none.
    """

    __slots__ = ("agent", "encoded_key", "is_ending", "name", "slot", "turn", "used_at", "waiting")

    def __init__(self, name: AgentKey, encoded_key: bytes, slot: ServedSlot) -> None:
        self.name = name
        # The key in its encoded form, under which ``slot.keys`` holds this object.
        self.encoded_key = encoded_key
        self.slot = slot
        self.agent: KeyedAgent | None = None
        self.used_at = 0.0
        self.turn: Turn | None = None
        # If this is set, the agent stops after its current turn.
        self.is_ending = False
        # The queued requests. Each future gets its turn, or None if the sender must retry.
        self.waiting: OrderedDict[asyncio.Future[Turn | None], AgentMessage] | None = None

    def reject_waiting(self) -> None:
        """Make all queued requests answer ``NOT_HERE``."""
        while self.waiting:
            granted, _ = self.waiting.popitem(last=False)
            if not granted.done():
                granted.set_result(None)


class StartPacer:
    """Spreads the starts of many turns over iterations of the event loop.

    Thousands of turns that advance together would make each iteration so long that the lease could not be renewed in
    time. A semaphore would not do, because the running turns may be waiting for one that has yet to start.

    ``_start_turns`` is scheduled exactly while ``_starting`` is not empty.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._starting: deque[asyncio.Future[None]] = deque()

    def wait(self) -> asyncio.Future[None]:
        loop = asyncio.get_running_loop()
        if not self._starting:
            loop.call_soon(self._start_turns, self._clock())
        self._starting.append(loop.create_future())
        return self._starting[-1]

    def _start_turns(self, scheduled_at: float) -> None:
        now = self._clock()
        starts = max(STARTS_PER_ITERATION, int((now - scheduled_at) * MIN_STARTS_PER_S))
        for _ in range(min(starts, len(self._starting))):
            started = self._starting.popleft()
            if not started.cancelled():
                started.set_result(None)
        if self._starting:
            asyncio.get_running_loop().call_soon(self._start_turns, now)


class RenewalWatch:
    """Polls an overdue lease for all turns. If thousands polled it themselves, they would delay its renewal."""

    def __init__(self, name: str, store: StrongStore, tasks: Tasks) -> None:
        self._name = name
        self._store = store
        self._tasks = tasks
        # While this event is clear, a task is polling, and will set it.
        self._wakeup = asyncio.Event()
        self._wakeup.set()

    async def wait(self, term: Lock) -> None:
        """Wait until the lease is renewed or lost, the Raft store is unavailable, or ``wake_all`` is called."""
        if self._wakeup.is_set():
            self._wakeup = asyncio.Event()
            self._tasks.spawn(self._poll(term, self._wakeup), f"lease of {self._name}")
        await self._wakeup.wait()

    def wake_all(self) -> None:
        self._wakeup.set()

    async def _poll(self, term: Lock, wakeup: asyncio.Event) -> None:
        try:
            while not (term.is_held or term.is_lost or self._store.absence):  # noqa: ASYNC110  # no event marks these
                await asyncio.sleep(LEASE_CHECK_S / 5)
        finally:
            wakeup.set()


def _encode_answer(answer: object) -> bytes:
    """Encode the result of an agent."""
    if answer is None:
        return SERVED
    if not isinstance(answer, bytes | bytearray | memoryview):
        raise TypeError(f"handle(message) must return bytes or None, not {type(answer).__name__}")
    return SERVED + answer


async def _await_if_needed(result: Any) -> object:
    return await result if inspect.isawaitable(result) else result


async def _call_stop(agent: Any) -> None:
    await _await_if_needed(agent.stop())


class KeyedRunner:
    """Runs the agents of the slots that this node serves.

    ``answer`` is the handler for the requests of all keys. It creates the key's agent if there is none, and runs its
    ``handle`` in a ``Turn``, one at a time and only while the lease is valid. ``KeyedHost`` decides which slots are
    served, by calling ``serve``, ``vacate`` and ``drop``.

    Say that two requests arrive for "alice", who has no agent yet. ``answer_with`` begins a turn for the first, creates
    the agent, and runs its handler. The second queues in ``_wait_for_turn``. When the handler returns, ``_end_turn``
    calls ``_advance``, which grants the second request its turn. After ``idle_s`` without a request, ``_end_agent``
    sets ``is_ending``, so ``_advance`` gives the next turn to ``stop()``, and afterwards forgets the key.
    """

    def __init__(
        self, table: SlotTable, factory: Factory, store: StrongStore, runtime: NodeRuntime, idle_s: float
    ) -> None:
        self.states = KeyedStates(store, table)
        self._name = table.name
        self._hold_name = f"this node's lease for the keys of {table.name!r}"
        self._factory = factory
        self._store = store
        self._incidents = runtime.incidents
        self._idle_s = idle_s
        self._stop_s = runtime.with_min_wait(STOP_S)
        # Leases and turns are timed by the store's clock. ``DEADLINE`` must be set by the clock of the messaging layer.
        self._clock = store.clock
        self._request_clock = runtime.clock
        self._slots = [ServedSlot() for _ in range(SLOTS)]
        self._busy: dict[RunningKey, Turn] = {}
        self._start_pacer = StartPacer(self._clock)
        # This counts the turns that are running ``stop()``.
        self._running_stops = 0
        self._term: Lock | None = None
        # The lease is known to be valid at least until this time.
        self._held_until = 0.0
        # During a shutdown, all turns must end by this time.
        self._shutdown_deadline = inf
        self._is_closing = False
        self._tasks = Tasks(runtime.incidents)
        self._renewal = RenewalWatch(self._name, store, self._tasks)

    def begin(self) -> None:
        """Begin to check for idle and hung agents, and for stored chunks of large states that are no longer used."""
        self._tasks.supervise(f"idle agents of {self._name}", self._stop_idle_agents)
        self._tasks.supervise(f"hung agents of {self._name}", self._abandon_hung_turns)
        self._tasks.supervise(f"unused chunks of {self._name}", self.states.collect_forever)

    @property
    def running(self) -> int:
        """The number of agents, including those that are starting or stopping."""
        keys = (running for slot in self._slots for running in slot.keys.values())
        return sum(running.agent is not None or running.turn is not None for running in keys)

    # -- answers -------------------------------------------------------------------------------------------------------

    def answer(self, message: AgentMessage) -> bytes | Coroutine[Any, Any, bytes]:
        """Pass a request to its agent, if this node has the slot.

        If the agent is idle and answers at once, no coroutine is needed.
        """
        data = message.payload
        # The request consists of one byte with the key's length, the key, and the user's payload. An empty key marks a
        # deadlock probe.
        key_end = data[0] + 1
        key = data[1:key_end]
        message.payload = data[key_end:]

        slot = self._slots[crc32(key) % SLOTS]  # ``slot_of`` is inlined for speed.
        now = self._clock()
        running = slot.keys.get(key)
        term = self._term
        # The fast path below needs an idle agent, an open slot, and a lease that is known to be valid.
        if running is None or running.turn is not None or not slot.is_open or now >= self._held_until or term is None:
            if not key:
                return self._answer_probe(message.payload)
            return self.answer_with(message, key, handle=None)

        running.used_at = now
        try:
            result = running.agent.handle(message)  # type: ignore[union-attr]  # without a turn, it has an agent
        except (Exception, asyncio.CancelledError) as error:
            self._report_failure(running, error)
            raise
        if type(result) is bytes:
            return SERVED + result
        if result is None:
            return SERVED
        work = result if inspect.iscoroutine(result) else _await_if_needed(result)
        return self._run_handler_turn(running, self._begin_turn(running, message, now), work, term)

    async def answer_with(self, message: AgentMessage, key: bytes, handle: Handle | None) -> bytes:
        """Answer a request whose agent may have to start, be busy, or wait for a move or the renewal of the lease.

        If ``handle`` is given, it is called with the agent instead of the agent's own method.
        """
        slot = self._slots[slot_of(key)]
        if slot.fence is None:
            return NOT_HERE
        running = slot.keys.get(key) or self._add_key(key, slot)
        if running.turn is None and slot.is_open:
            turn: Turn | None = self._begin_turn(running, message, self._clock())
        else:
            turn = await self._wait_for_turn(running, message)
        if turn is None:
            return NOT_HERE

        try:
            if len(self._busy) > BURST_KEYS:
                await self._start_pacer.wait()
            # Run the handler as soon as the lease is valid. If the lease is lost, tell the sender to retry.
            while self._term is not None and not turn.is_interrupted:
                term = self._term
                held_until = term.held_until
                if self._clock() < held_until:
                    self._held_until = held_until
                    work: Coroutine[Any, Any, object]
                    if handle is None:
                        work = self._call_handler(running, message)
                    else:
                        work = handle(self._get_or_create_agent(running))
                    return await self._run_handler_turn(running, turn, work, term)

                # ``absence`` is set during an outage of the Raft store, when no renewal can be expected.
                if term.is_lost or self._store.absence:
                    break
                await self._renewal.wait(term)
            return NOT_HERE
        finally:
            self._end_turn(running, turn)

    async def _wait_for_turn(self, running: RunningKey, message: AgentMessage) -> Turn | None:
        """Queue a request. Returns None if it must be sent again."""
        if running.waiting is None:
            running.waiting = OrderedDict()
        if len(running.waiting) >= MAX_WAITING:
            return None
        granted: asyncio.Future[Turn | None] = asyncio.get_running_loop().create_future()
        running.waiting[granted] = message
        try:
            return await granted
        except asyncio.CancelledError:
            if granted.cancelled():
                running.waiting.pop(granted, None)
                self._advance(running)
            elif (turn := granted.result()) is not None:
                # The turn was granted just before the cancellation, so pass it on.
                self._end_turn(running, turn)
            raise

    def agent_of(self, key: bytes) -> KeyedAgent | None:
        """The agent of a key, for reading it without a turn. Returns None unless this node surely owns the key now."""
        slot = self._slots[crc32(key) % SLOTS]
        if slot.fence is None or self._term is None:
            return None
        now = self._clock()
        if now >= self._held_until:
            if not self._term.is_held:
                return None
            self._held_until = self._term.held_until
        running = slot.keys.get(key) or self._add_key(key, slot)
        if running.is_ending:
            return None
        running.used_at = now
        return self._get_or_create_agent(running)

    def _add_key(self, key: bytes, slot: ServedSlot) -> RunningKey:
        running = slot.keys[key] = RunningKey(AgentKey(self._name, key.decode()), key, slot)
        return running

    async def _answer_probe(self, data: bytes) -> bytes:
        """Pass a deadlock probe on to the agents that the key's turn waits for, and answer with any cycle found."""
        probe = msgspec.msgpack.decode(data, type=DeadlockProbe)
        key = probe.key.encode()
        running = self._slots[slot_of(key)].keys.get(key)
        cycle: Cycle = []
        if running is not None and running.turn is not None and probe.path:
            cycle = await running.turn.follow(probe)
        return SERVED + msgspec.msgpack.encode(cycle)

    # -- running a handler ---------------------------------------------------------------------------------------------

    async def _call_handler(self, running: RunningKey, message: AgentMessage) -> object:
        result = self._get_or_create_agent(running).handle(message)
        return await result if inspect.isawaitable(result) else result

    def _get_or_create_agent(self, running: RunningKey) -> KeyedAgent:
        """Return the agent of a key, which the first call creates."""
        if running.agent is not None:
            return running.agent
        fence = running.slot.fence
        key = running.name.key
        if fence is None:
            # This never happens, because the turns of a slot that is not served are interrupted.
            raise MinorityPartition(CUT_OFF).with_case("cut_off")
        state = StrongValue(self.states, f"{self._name}/{key}", TIMEOUT_S, lambda: fence)
        # Tasks that the factory starts must not inherit the deadline and the turn of the first request.
        context = copy_context()
        context.run(DEADLINE.set, None)
        context.run(TURN.set, None)
        agent = context.run(self._factory, key, state)
        if not callable(getattr(agent, "handle", None)):
            raise UsageError(
                f"the factory of {self._name!r} must return an object with a handle(message) method, not {agent!r:.80}"
            )
        running.agent = agent
        return agent

    async def _run_handler_turn(
        self, running: RunningKey, turn: Turn, work: Coroutine[Any, Any, object], term: Lock
    ) -> bytes:
        """Run a handler under the lease, and encode its answer.

        If the runner itself cuts the turn short, the caller gets ``MinorityPartition``, or no reply during a shutdown.
        """
        hold = Hold(self._hold_name, backend_of(term), running.slot.fence)
        hold.begin()
        try:
            return _encode_answer(await turn.run(LeasedWork(work, term)))
        except (asyncio.CancelledError, TurnAbandoned) as error:
            is_cut_off = term.is_lost or running.slot.fence is None
            was_ended_by_runner = is_cut_off or turn.is_interrupted or turn.is_abandoned
            if not was_ended_by_runner:
                self._report_cancelled(running, turn, error)
                raise
            if not self._is_closing:
                if is_cut_off:
                    raise MinorityPartition(CUT_OFF).with_case("cut_off") from None
                # There is no partition, but the caller gets the same error class: the outcome is equally unknown.
                raise MinorityPartition(HUNG) from None
        except Exception as error:
            self._report_failure(running, error)
            raise
        finally:
            hold.end(is_intact=not term.is_lost and running.slot.fence is not None)
            self._end_turn(running, turn)

        # Only a handler that was ended during a shutdown gets here. Wait forever instead of replying, so that the
        # caller sees this node leave, as it does with any other agent.
        await asyncio.Event().wait()
        return NOT_HERE

    def _report_failure(self, running: RunningKey, error: BaseException) -> None:
        """Report only the first error of each type, because a program may raise errors routinely to reject requests."""
        # Omit the error's message: it may quote a payload, and incidents go into the audit log.
        error_type = type(error).__name__
        where = "handle()" if running.agent is not None else "the factory"
        reason = f"{running.name} raised {error_type} in {where}: see its node's log"
        self._incidents.report(IncidentKind.KEYED_FAILED, source=f"{self._name} {where} {error_type}", reason=reason)

    def _report_cancelled(self, running: RunningKey, turn: Turn, error: BaseException) -> None:
        """Report a handler that has raised a cancellation by itself, or that hung until its caller gave up."""
        # A cancelled stream is no sign of a hang, because its reader may stop at any time.
        is_stream = turn.message is not None and turn.message.is_stream
        if not is_cancelled():
            self._report_failure(running, error)
        elif (took_s := self._clock() - turn.began_at) >= self._stop_s and not is_stream:
            what = (
                f"had still not replied after {took_s:.0f} s, when its caller timed out: check what the handler is "
                "waiting for"
            )
            self._report(IncidentKind.KEYED_HUNG, running, what)

    # -- turns ---------------------------------------------------------------------------------------------------------

    def _begin_turn(self, running: RunningKey, message: AgentMessage | None, now: float) -> Turn:
        turn = Turn(running.name, message, now)
        running.turn = turn
        self._busy[running] = turn
        running.used_at = now
        return turn

    def _end_turn(self, running: RunningKey, turn: Turn) -> None:
        """Finish a turn, notify a move that waits for it, and let the key continue. A second call does nothing."""
        if running.turn is not turn:
            # The turn has already ended.
            return
        if turn.message is None:
            self._running_stops -= 1
        turn.end()
        running.turn = None
        slot = running.slot
        del self._busy[running]
        if turn in slot.blockers:
            slot.remove_blocker(turn)
        if running.waiting or running.is_ending or running.agent is None:
            self._advance(running)

    def _advance(self, running: RunningKey) -> None:
        """Let an idle key do the next thing: stop its agent if that must end, or else serve the next request.

        A key that has neither an agent nor waiting requests is forgotten.
        """
        if running.turn is not None:
            return
        if running.is_ending:
            agent = running.agent
            running.agent = None
            running.is_ending = False
            if getattr(agent, "stop", None):
                self._begin_stop_turn(running, agent)
                return
        while running.waiting and running.slot.is_open:
            granted, message = running.waiting.popitem(last=False)
            if not granted.done():
                granted.set_result(self._begin_turn(running, message, self._clock()))
                return
        is_unused = running.agent is None and not running.waiting
        if is_unused and running.slot.keys.get(running.encoded_key) is running:
            del running.slot.keys[running.encoded_key]

    # -- the end of agents ---------------------------------------------------------------------------------------------

    def _end_agent(self, running: RunningKey) -> None:
        """End the agent of a key after its present turn."""
        running.is_ending = True
        self._advance(running)

    def _begin_stop_turn(self, running: RunningKey, agent: object) -> None:
        turn = self._begin_turn(running, message=None, now=self._clock())
        turn.end_by(min(turn.began_at + self._stop_s, self._shutdown_deadline))
        self._running_stops += 1
        self._tasks.spawn(self._run_stop_turn(running, turn, agent), f"stop of {self._name}")

    async def _run_stop_turn(self, running: RunningKey, turn: Turn, agent: object) -> None:
        """Run the agent's ``stop()`` as its last turn, and report its errors."""
        # Let the requests that ``stop()`` makes time out early, so that it still has time to save its state.
        left_s = (turn.ends_at or 0.0) - self._clock()
        DEADLINE.set(self._request_clock() + left_s - min(SAVE_S, left_s / 2))
        try:
            await turn.run(_call_stop(agent))
        except TurnAbandoned:
            pass
        except (Exception, asyncio.CancelledError) as error:
            if isinstance(error, asyncio.CancelledError) and is_cancelled():
                raise
            logger.exception("%s raised an exception in stop()", running.name)
            self._report(
                IncidentKind.KEYED_FAILED,
                running,
                f"raised {type(error).__name__} in stop(): see its node's log",
            )
        finally:
            self._end_turn(running, turn)

    async def _stop_idle_agents(self) -> None:
        """End agents that have been idle for ``idle_s``."""
        while True:
            await asyncio.sleep(self._idle_s / IDLE_CHECKS)
            before = self._clock() - self._idle_s
            for slot in self._slots:
                idle_keys = [running for running in slot.keys.values() if running.used_at <= before]
                for running in idle_keys:
                    while self._running_stops >= MAX_IDLE_STOPS:  # noqa: ASYNC110  # rare, and nobody waits for it
                        await asyncio.sleep(WATCH_S / 10)
                    if running.used_at <= before and running.turn is None:
                        self._end_agent(running)

    # -- cutting turns short -------------------------------------------------------------------------------------------

    async def _abandon_hung_turns(self) -> None:
        """Abandon turns that are past their deadline. Time in which this process was suspended does not count."""
        while True:
            before = self._clock()
            await asyncio.sleep(WATCH_S)
            now = self._clock()
            late_s = now - before - WATCH_S
            is_stalled_by_outage = bool(self._store.absence) and self._term is not None and not self._term.is_held
            for running, turn in list(self._busy.items()):
                if is_stalled_by_outage:
                    # Reject the queued requests, so that their senders can report why the store is unavailable.
                    running.reject_waiting()
                if turn.ends_at is None:
                    # A handler gets a deadline only once its caller has given up.
                    if turn.message is not None and turn.message.is_cancelled:
                        turn.end_by(now + self._stop_s)
                elif late_s > WATCH_S:
                    # The sleep ended far too late, so the process was suspended. Extend the deadline.
                    turn.ends_at += late_s
                elif now >= turn.ends_at:
                    self._abandon(running, turn)

    def _abandon(self, running: RunningKey, turn: Turn) -> None:
        took_s = self._clock() - turn.began_at
        if turn.message is None:
            what = f"was still in stop() after {took_s:.0f} s, and was terminated: make stop() faster"
        else:
            what = (
                f"was still in handle() after {took_s:.0f} s, and was terminated: make the handler exit when it is "
                "cancelled"
            )
            # The handler may have left the agent in an inconsistent state.
            running.is_ending = True
        self._report(IncidentKind.KEYED_HUNG, running, what)
        turn.abandon()
        self._end_turn(running, turn)

    def _report(self, kind: IncidentKind, running: RunningKey, what: str) -> None:
        self._incidents.report(kind, source=f"{self._name}/{running.name.key}", reason=f"{running.name} {what}")

    def _interrupt(self, turns: Iterable[Turn]) -> None:
        """Cancel the handlers among these turns. A turn without a message runs ``stop()``, and may finish."""
        for turn in turns:
            if turn.message is not None:
                turn.end_by(self._clock() + INTERRUPT_S)
                turn.interrupt()
                # A turn that still waits for the lease has no code to cancel. Wake it, so that it gives up.
                self._renewal.wake_all()

    # -- slots ---------------------------------------------------------------------------------------------------------

    def serve(self, number: int, fence: Fence, term: Lock) -> None:
        """Answer the requests of a slot from now on, under this lease."""
        slot = self._slots[number]
        if slot.fence is None and not self._is_closing:
            if term is not self._term:
                self._term = term
                self._held_until = 0.0
            slot.fence = fence
            slot.is_open = True
            self.states.collection_due.set()  # The previous owner may have crashed during a write.

    def drop(self, number: int) -> None:
        """Stop serving a slot now: reject its requests, cancel its handlers, and stop its agents."""
        slot = self._slots[number]
        if slot.fence is None:
            return
        slot.fence = None
        slot.is_open = False
        self._interrupt(slot.turns())
        for running in list(slot.keys.values()):
            running.reject_waiting()
            self._end_agent(running)

    # -- vacating a slot for a move ------------------------------------------------------------------------------------

    async def vacate(self, number: int, is_wanted: Callable[[], bool], is_urgent: Callable[[], bool]) -> bool:
        """End all agents of a slot, and stop serving it. Returns False if that is no longer wanted.

        A slot can move only when all its keys are idle at once, but one slow key must not stall the others. Suppose
        that "alice" and "bob" share the slot, and that alice's handler needs another 5 s:

        1. The slot pauses, so bob's requests wait. After ``PAUSE_S``, alice's turn is still running, and is a blocker.
        2. The slot reopens, and bob is served until that turn ends.
        3. The slot pauses again. If bob's handler ends within the pause, both agents stop, and the slot is vacant.

        Otherwise bob's turn is the next blocker. The two could alternate forever, so the pause doubles with each round
        if the move is *urgent* (this node is draining), has taken ``REBALANCE_S``, or was blocked only by ``stop()``.
        """
        slot = self._slots[number]
        began = self._clock()
        pause_s = PAUSE_S
        try:
            while is_wanted():
                slot.is_open = False
                have_handlers_ended = await slot.wait_until_idle(pause_s, self._clock)
                if have_handlers_ended:
                    # No handler is running. Stop the agents, and wait for their ``stop()`` turns.
                    pause_s = max(pause_s, STOPS_PAUSE_S)
                    for running in list(slot.keys.values()):
                        self._end_agent(running)
                    if await slot.wait_until_idle(pause_s, self._clock):
                        self.drop(number)
                        return True
                self._reopen(slot)
                await self._wait_for_busy_keys(slot, is_wanted, is_urgent)
                if have_handlers_ended or is_urgent() or self._clock() - began > REBALANCE_S:
                    pause_s *= 2
            return False
        finally:
            slot.blockers.clear()
            self._reopen(slot)

    def _reopen(self, slot: ServedSlot) -> None:
        slot.is_open = slot.fence is not None
        for running in list(slot.keys.values()):
            self._advance(running)

    async def _wait_for_busy_keys(
        self, slot: ServedSlot, is_wanted: Callable[[], bool], is_urgent: Callable[[], bool]
    ) -> None:
        """Wait for a slot's blockers. If the move is urgent, they are first reported, and later cancelled."""
        urgent_since = inf
        source = f"{self._name}/{next(iter(slot.blockers)).agent.key}"
        try:
            while slot.blockers and is_wanted():
                now = self._clock()
                urgent_since = min(urgent_since, now) if is_urgent() else inf
                if now - urgent_since >= HAND_OVER_S:
                    self._interrupt(slot.blockers)
                elif now - urgent_since >= HELD_UP_S:
                    reason = (
                        f"{next(iter(slot.blockers)).agent} cannot move to another node while it is busy: its handler "
                        f"will be cancelled after {HAND_OVER_S:g} s, or when this node shuts down"
                    )
                    self._incidents.begin(IncidentKind.KEYED_HELD_UP, source=source, reason=reason)
                await slot.wait_for_blockers(STOPS_PAUSE_S)
        finally:
            self._incidents.end(IncidentKind.KEYED_HELD_UP, source=source)

    # -- leaving -------------------------------------------------------------------------------------------------------

    def end_within(self, limit_s: float) -> None:
        """Set the deadline of the node's shutdown, by which every ``stop()`` must have ended."""
        self._shutdown_deadline = min(self._shutdown_deadline, self._clock() + limit_s)

    async def close(self) -> None:
        """End the agents that are left. Call ``end_within`` first."""
        self._is_closing = True
        for number in range(SLOTS):
            self.drop(number)
        while self._busy:
            for turn in self._busy.values():
                turn.end_by(self._shutdown_deadline)
            await asyncio.sleep(WATCH_S / 10)
        await self._tasks.close()
