"""Work that one node of the mesh does at a time: ``Coordination.singleton``, and ``every``, which is built on it.

The nodes that offer the work queue for a lock (``zmesh.state.strong.store``). Its holder does the work, so nothing
moves when a node joins. The lease lasts for some seconds, so that a node whose event loop is blocked keeps it. Waiting
for its end would make a take-over slow. So the next node in the queue revokes the lease of a node that counts as dead.
That may be a mistake, so these rules ensure that two nodes never work at once:

1. The holder relies on its lease for ``trust_s`` after each renewal, counted from before it sent the request.
2. No step of the work starts after that time, even if the process was suspended and its timers are late
   (``while_held``).
3. The next holder starts ``trust_s`` after the lease has ended, unless the previous one has reported that it is done.

``trust_s`` grows while renewals are slow (``leases.py``).
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import re
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextlib import suppress
from itertools import takewhile
from typing import Any, Final, TypeVar

import msgspec

from zmesh.coordinator.leases import LeaseTrust
from zmesh.core.backoff import Backoff
from zmesh.core.strong import GRACE, Delete, KeyValue, Put
from zmesh.errors import LockLost, MinorityPartition, NetworkError, Refused, UsageError
from zmesh.incidents import IncidentKind, IncidentLog
from zmesh.process.loop import finished
from zmesh.process.tasks import Tasks
from zmesh.state.strong.guard import WORK
from zmesh.state.strong.store import (
    ANSWER_S,
    Lock,
    StrongStore,
    StrongValue,
    change,
    checked_lock_name,
    checked_lock_ttl,
    holder,
    turn_of,
)

logger = logging.getLogger("zmesh.work")

TRUST_S: Final = 0.6  # short, so that a take-over is quick
# the least ``trust_s`` as a share of ``dead_after_s``, since a renewal takes longer on slow links
TRUST_SHARE: Final = 0.3
QUEUE: Final = "/queue"
LOOK_S: Final = 0.1  # between two checks of a lease that was not renewed in time
# the number of failed checks after which the work is cancelled; a node is declared dead later than that
PATIENCE: Final = 18
COMPARE_AFTER_S: Final = 2.0  # by then, the node that does the work has stored its interval
RETRY_S: Final = 0.5  # after the strong store could not be reached
REFUSED_RETRY_S: Final = 5.0  # after the policy has refused the work: the next policy may allow it again
PAUSE: Final = Backoff(1.0, 60.0)  # after work has failed, before its node offers it again

T = TypeVar("T")
Work = Callable[..., object]


def trust_s_of(dead_after_s: float) -> float:
    """How long the nodes of a mesh rely on a lease after each renewal."""
    return max(TRUST_S, TRUST_SHARE * dead_after_s)


class OfferRetry:
    """The pauses between attempts to offer work. It warns once when a policy begins to refuse the work."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._is_refused = False

    async def pause(self, error: NetworkError) -> None:
        was_refused, self._is_refused = self._is_refused, isinstance(error, Refused)
        level = logging.WARNING if self._is_refused and not was_refused else logging.DEBUG
        logger.log(level, "%s cannot be offered now: %s", self._name, error)
        await asyncio.sleep(REFUSED_RETRY_S if self._is_refused else RETRY_S)


def with_term(work: object) -> Work:
    """The work as a function of its term, even if it takes no argument. Raises ``UsageError``."""
    if not callable(work):
        raise UsageError(f"the work is a function, not {work!r:.80}")
    if inspect.isgeneratorfunction(work) or inspect.isasyncgenfunction(work):
        raise UsageError(f"{work!r:.80} has a 'yield', so that none of it would run: write it without")
    try:
        parameters = inspect.signature(work).parameters.values()
    except (TypeError, ValueError):  # some built-in functions have no signature
        return work
    needed = [each for each in parameters if each.default is each.empty and each.kind is not each.VAR_KEYWORD]
    if len(needed) > 1:
        raise UsageError(f"{work!r:.80} takes {len(needed)} arguments: the work gets its term, or nothing")
    return work if needed else lambda _term: work()


async def while_held(work: Callable[[Lock], Coroutine[Any, Any, None]], term: Lock) -> None:
    """Run ``work``, and start each of its steps only while the term is held.

    The work pauses while its lease is not renewed in time, and is cancelled once the term is lost.
    """
    await LeasedWork(work(term), term)


class LeasedWork(Awaitable[T]):
    """Awaits a coroutine under the rules of ``while_held``."""

    def __init__(self, work: Coroutine[Any, Any, T], term: Lock) -> None:
        self._work, self._term = work, term
        self.has_begun = False

    def __await__(self) -> Generator[Any, Any, T]:
        try:
            return (yield from self._steps())
        finally:
            self._work.close()

    def _steps(self) -> Generator[Any, Any, T]:
        error: BaseException | None = None
        is_ended = False
        while True:
            if error is None and not is_ended and not self._term.is_held:
                error = yield from self._until_held().__await__()
            is_ended = is_ended or isinstance(error, asyncio.CancelledError)
            self.has_begun = self.has_begun or error is None
            try:
                waits_for = self._work.send(None) if error is None else self._work.throw(error)
            except StopIteration as done:
                result: T = done.value
                return result
            error = None
            try:
                yield waits_for
            except BaseException as raised:  # noqa: BLE001  # all exceptions are passed on to the work
                error = raised

    async def _until_held(self) -> BaseException | None:
        """Wait until the term is held again. Returns the error that ends the work, if the term is lost instead."""
        try:
            while not self._term.is_held:
                if self._term.is_lost:
                    return asyncio.CancelledError("the lease of this work is over")
                await asyncio.sleep(LOOK_S / 5)
        except asyncio.CancelledError as cancelled:
            return cancelled
        return None


class Singleton:
    """Work that this node offers, and that one node of the mesh does at a time."""

    def __init__(
        self,
        name: str,
        work: Work,
        store: StrongStore,
        own: str,
        ttl_s: float,
        trust_s: float,
        is_gone: Callable[[str], bool],
        incidents: IncidentLog,
    ) -> None:
        """``own`` identifies this process. ``is_gone`` says whether the process with an identity counts as dead.

        Raises ``UsageError``.
        """
        self.name = checked_lock_name(name)  # the same on all nodes
        self.is_running = False  # whether this node does the work now
        self.is_offered = True  # until it is stopped
        self._work, self._store, self._own, self._ttl_s = work, store, own.encode(), checked_lock_ttl(ttl_s)
        self._trust_s, self._is_gone, self._incidents = trust_s, is_gone, incidents
        self._queue, self._mark = f"{WORK}{name}{QUEUE}/", f"{WORK}{name}/at-work"
        self._tasks = Tasks(incidents)
        self._task: asyncio.Task[None] | None = None
        self._clearing: asyncio.Task[None] | None = None
        self._is_to_clear = False
        self._is_known: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._pause_s = PAUSE.first_s

    async def node(self) -> str | None:
        """The node that does the work, or is about to. Raises ``MinorityPartition``."""
        waiting, _ = await self._store.items(self._queue, ANSWER_S)
        first = holder(waiting)
        return None if first is None else node_of(first)

    async def stop(self) -> None:
        """Stop offering the work. If this node does it, wait until it has ended, so that the next node can start."""
        self.is_offered = False
        await self.pause()

    async def pause(self) -> None:
        """Stop offering the work until ``begin`` is called, and wait until it has ended on this node."""
        tasks = [task for task in (self._task, self._clearing) if task is not None]
        self._task = self._clearing = None
        for task in tasks:
            task.cancel()
        if tasks:
            await finished(asyncio.wait(tasks))

    def begin(self) -> None:
        """Offer the work, unless it is offered already or was stopped."""
        if self._task is None and self.is_offered:
            self._task = asyncio.get_running_loop().create_task(self._compete(), name=f"zmesh work {self.name}")

    async def known(self) -> None:
        """Wait until this node has its place in the queue, or the strong store could not be reached.

        Raises ``Refused``.
        """
        await self._is_known

    def _on_queued(self, error: NetworkError | None = None) -> None:
        if error is None:
            self.nodes_changed()
        if not self._is_known.done():
            if isinstance(error, Refused | UsageError):
                self._is_known.set_exception(error)
            else:
                self._is_known.set_result(None)

    # -- the queue -----------------------------------------------------------------------------------------------------

    async def _compete(self) -> None:
        """Queue for the work and do it, in an endless loop."""
        retry = OfferRetry(self.name)
        while True:
            term = Lock(self._store, self._queue, self._ttl_s, None, self._own, self._on_queued, self._trust_s)
            failure: BaseException | None = None
            try:
                await term.acquire()
                trust = await self._begin(term)
                failure = await self._hold(term, trust)
            except NetworkError as error:
                if self._is_known.done():
                    await retry.pause(error)
                else:  # the caller is still waiting, and gets a refusal as an exception
                    self._on_queued(error)
                    await asyncio.sleep(RETRY_S)
            finally:
                await finished(term.release())
            if failure is None:
                self._pause_s = PAUSE.first_s
            else:
                await self._pause(failure)

    def nodes_changed(self) -> None:
        """Remove dead nodes from the front of the queue, because nodes have died, restarted or returned."""
        self._is_to_clear = True
        if self._task is not None and not self.is_running and (self._clearing is None or self._clearing.done()):
            self._clearing = asyncio.get_running_loop().create_task(self._clear(), name=f"zmesh work {self.name}")

    async def _clear(self) -> None:
        while self._is_to_clear:
            self._is_to_clear = False
            with suppress(NetworkError):  # otherwise the leases expire
                waiting, _ = await self._store.items(self._queue, ANSWER_S)
                ahead = takewhile(lambda place: self._is_gone(process_of(place)), sorted(waiting, key=turn_of))
                for place in list(ahead):
                    logger.info("%s is gone, and so is its place in the queue for %s", process_of(place), self.name)
                    await self._store.revoke(place.lease, ANSWER_S)

    async def _begin(self, term: Lock) -> LeaseTrust:
        """Wait until the previous holder no longer relies on its lease, and mark the work as started."""
        if (before := await self._store.value(self._mark, ANSWER_S)) is not None:
            _, _, trust_s = process_of(before).partition(" trust ")
            await asyncio.sleep(float(trust_s or TRUST_S) * GRACE)  # earlier versions do not store the time
        done = await change(self._store, (), self._marking(self._trust_s), ANSWER_S, term.fence)
        return LeaseTrust(self.name, self._store, term, self._mark, self._marking, self._incidents, done.revision)

    def _marking(self, trust_s: float) -> tuple[Put]:
        return (Put(self._mark, b"%s trust %g" % (self._own, trust_s)),)

    async def _pause(self, failure: BaseException) -> None:
        logger.error("the work %s has failed", self.name, exc_info=failure)
        reason = (
            f"{self.name} has failed on this node, and starts again on another node, or here in {self._pause_s:g} s: "
            f"{type(failure).__name__}: {failure}"
        )
        self._incidents.report(IncidentKind.WORK_FAILED, source=self.name, reason=reason)
        await asyncio.sleep(self._pause_s)
        self._pause_s = PAUSE.longer(self._pause_s)

    # -- the work ------------------------------------------------------------------------------------------------------

    async def _hold(self, term: Lock, trust: LeaseTrust) -> BaseException | None:
        """Do the work until the term is lost, or this node is cut off. Returns the exception that the work raised."""
        work = asyncio.get_running_loop().create_task(while_held(self._call, term), name=f"zmesh {self.name}")
        self.is_running = True
        adapting = self._tasks.keep(f"lease of {self.name}", trust.adapt)
        try:
            looks = 0  # failed checks, which are counted to leave out time in which this process was suspended
            while not term.is_lost and looks < PATIENCE:
                held_until = term.held_until
                if not work.done():
                    await asyncio.wait((work,), timeout=LOOK_S)
                elif (failure := _failure_of(work)) is not None:
                    return failure
                else:
                    await asyncio.sleep(LOOK_S)  # the work is done, and does not start again while this node is up
                looks = 0 if term.is_held or term.held_until > held_until else looks + 1  # a late renewal counts
        finally:
            work.cancel()
            adapting.cancel()
            await finished(self._end(work, term))
            self.is_running = False
        return None

    async def _call(self, term: Lock) -> None:
        result = self._work(term)
        if inspect.isawaitable(result):
            await result

    async def _end(self, work: asyncio.Task[None], term: Lock) -> None:
        """Wait until the work has ended, and delete its mark, so that the next holder need not wait."""
        is_told = False
        while not work.done():
            await asyncio.wait((work,), timeout=LOOK_S)
            if term.is_lost and not work.done() and not is_told:
                is_told = True
                reason = f"{self.name} still runs here, and another node may have started it: let it end when cancelled"
                self._incidents.report(IncidentKind.WORK_GOES_ON, source=self.name, reason=reason)
        if term.is_held:
            with suppress(NetworkError):
                await change(self._store, (), (Delete(self._mark),), ANSWER_S, term.fence)


def _failure_of(work: asyncio.Task[None]) -> BaseException | None:
    """The error that ended the work. During its term it is only cancelled from within, as by a task that it awaits."""
    return (
        asyncio.CancelledError("something that it waited for was cancelled") if work.cancelled() else work.exception()
    )


def node_of(place: KeyValue) -> str:
    """The name of the node that has this place in the queue."""
    return process_of(place).partition(" ")[0]


def process_of(place: KeyValue) -> str:
    """The process that has this place in the queue: its node's name and incarnation."""
    return place.value.decode(errors="replace")


# -- periodic work -----------------------------------------------------------------------------------------------------

UNITS_S: Final = {"s": 1.0, "m": 60.0, "h": 3600.0, "d": 86_400.0, "w": 604_800.0}
MIN_INTERVAL_S: Final = 0.1
MAX_INTERVAL_S: Final = 366 * 86_400.0


def parse_interval(interval: object) -> float:
    """Convert a number of seconds, or a text such as "10m", to seconds. Raises ``UsageError``."""
    seconds = interval
    if isinstance(interval, str) and (said := re.fullmatch(r"(\d+(?:\.\d+)?) ?([smhdw])", interval.strip())):
        seconds = float(said[1]) * UNITS_S[said[2]]
    if (
        isinstance(seconds, bool)
        or not isinstance(seconds, int | float)
        or not MIN_INTERVAL_S <= seconds <= MAX_INTERVAL_S
    ):
        raise UsageError(
            "an interval is a number of seconds, or a text such as '30s', '10m', '2h' or '1d', from "
            f"{MIN_INTERVAL_S:g} s to a year, not {interval!r:.80}"
        )
    return float(seconds)


class Schedule(msgspec.Struct, array_like=True, frozen=True):
    """The entry for periodic work in the strong store."""

    due_ms: int  # when the next run is due, by the wall clock
    is_running: bool = False  # that run has begun, and has not ended
    interval_ms: int = 0  # on the node that does the work; 0 if its version of zmesh does not store it
    source: str = ""  # the file of the function, without the directory; "" if the work was given a name


class Periodic:
    """Runs a function at each interval, as the work of a singleton.

    The time of the next run is in the strong store. So a take-over skips no run, and repeats one that was interrupted.
    """

    def __init__(
        self,
        name: str,
        interval_s: float,
        function: Work,
        source: str,
        store: StrongStore,
        wall_ms: Callable[[], int],
        incidents: IncidentLog,
    ) -> None:
        """``source``: see ``Schedule``."""
        self._name, self._interval_ms, self._function = name, max(1, round(interval_s * 1000)), function
        self._source = source
        self._store, self._wall_ms, self._incidents = store, wall_ms, incidents

    async def compare(self, offer: Singleton) -> None:
        """Report if another node does work of this name at another interval, or with a function of another file.

        Most likely that is different work.
        """
        value = StrongValue(self._store, f"{WORK}{self._name}/due")
        data = None
        with suppress(NetworkError):
            while data is None:
                await asyncio.sleep(COMPARE_AFTER_S)
                with suppress(MinorityPartition):
                    data = await value.get()
            theirs = msgspec.msgpack.decode(data, type=Schedule)
            if not offer.is_offered or offer.is_running:
                return
            advice = (
                "so it does not run here: if it is other work, give it a name of its own, with every(..., name=...)"
            )
            if theirs.interval_ms not in (0, self._interval_ms):
                reason = (
                    f"{self._name} is to run every {self._interval_ms / 1000:g} s here, but another node has work of "
                    f"this name that runs every {theirs.interval_ms / 1000:g} s, {advice}"
                )
                self._incidents.report(IncidentKind.INTERVAL_DIFFERS, source=self._name, reason=reason)
            elif theirs.source and self._source and theirs.source != self._source:
                reason = (
                    f"{self._name} is from {self._source} here, but another node has work of this name from "
                    f"{theirs.source}, {advice}"
                )
                self._incidents.report(IncidentKind.SHARED_WORK_NAME, source=self._name, reason=reason)

    async def run(self, term: Lock) -> None:
        """Run the function at each interval, until the term is lost."""
        with suppress(LockLost):
            await self._go_on(term)
        await term.lost()  # this node notices the loss later than the store

    async def _go_on(self, term: Lock) -> None:
        value = StrongValue(self._store, f"{WORK}{self._name}/due", fence=lambda: term.fence)
        schedule = await self._read(value)
        while True:
            if not schedule.is_running:
                left_ms = min(schedule.due_ms - self._wall_ms(), self._interval_ms)  # the clock may have been set back
                await asyncio.sleep(max(0, left_ms) / 1000)
            await self._write(value, msgspec.structs.replace(schedule, is_running=True))
            await self._run_once(term)
            schedule = self._schedule(self._following(schedule.due_ms))
            await self._write(value, schedule)

    def _schedule(self, due_ms: int, *, is_running: bool = False) -> Schedule:
        return Schedule(due_ms, is_running, self._interval_ms, self._source)

    def _following(self, due_ms: int) -> int:
        """When the next run is due. Missed runs are skipped and reported."""
        interval_ms, now_ms = self._interval_ms, self._wall_ms()
        if not now_ms - due_ms >= 0:  # the clock was set back
            return now_ms + interval_ms
        missed = (now_ms - due_ms) // interval_ms
        if missed:
            runs = "a run" if missed == 1 else f"{missed} runs"
            reason = f"left out {runs} of {self._name}: no node was there to do it, or the run before took too long"
            self._incidents.report(IncidentKind.RUNS_LEFT_OUT, source=self._name, reason=reason)
        return due_ms + (missed + 1) * interval_ms

    async def _run_once(self, term: Lock) -> None:
        try:
            result = self._function(term)
            if inspect.isawaitable(result):
                await result
        except Exception as error:
            logger.exception("%s has failed", self._name)
            reason = f"{self._name} has failed: {type(error).__name__}: {error}"
            self._incidents.report(IncidentKind.WORK_FAILED, source=self._name, reason=reason)

    async def _read(self, value: StrongValue) -> Schedule:
        while True:
            try:
                data = await value.get()
            except MinorityPartition:
                await asyncio.sleep(RETRY_S)
                continue
            if data is None:
                schedule = self._schedule(self._wall_ms() + self._interval_ms)
            else:
                stored = msgspec.msgpack.decode(data, type=Schedule)
                schedule = self._schedule(stored.due_ms, is_running=stored.is_running)
                if schedule == stored:
                    return schedule
            await self._write(value, schedule)
            return schedule

    async def _write(self, value: StrongValue, schedule: Schedule) -> None:
        data = msgspec.msgpack.encode(schedule)
        while True:
            try:
                await value.put(data)
            except MinorityPartition:
                await asyncio.sleep(RETRY_S)
            else:
                return
