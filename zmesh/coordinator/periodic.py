"""Periodic tasks (``Coordination.every``): singletons whose lease holder runs a function at each interval.

The time of the next run is in the Raft store. So a failover skips no run, and repeats an interrupted run, within the
limits of ``crash_backoff.py``.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec

from zmesh.base.clock_steps import ClockSteps
from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.process.tasks import Tasks, is_cancelled
from zmesh.base.process.tracebacks import release_locals
from zmesh.coordinator.crash_backoff import POLL_S, CrashBackoff, Work
from zmesh.coordinator.retry import STEADY_BACKOFF, retry_until_available
from zmesh.coordinator.singletons import Singleton
from zmesh.errors import LockLost, MinorityPartition, NetworkError, UsageError
from zmesh.state.api.locks import Lock
from zmesh.state.api.strong_keys import StrongValue
from zmesh.state.protocol.kv_store import Compare, CompareTarget, Operation, Put, Relation, Txn
from zmesh.state.strong.access_check import WORK
from zmesh.state.strong.store import ANSWER_S, StrongStore, change

logger = logging.getLogger("zmesh.work")

# The node that runs a task has this long to store its interval, before other nodes compare theirs.
COMPARE_AFTER_S: Final = 2.0
# A run that crashes its process this often is abandoned. Later runs get one attempt each, until a run finishes.
MAX_ATTEMPTS: Final = 3
# This is the longest backoff of a task that keeps crashing.
MAX_BACKOFF_INTERVALS: Final = 8
UNITS_S: Final = {"s": 1.0, "m": 60.0, "h": 3600.0, "d": 86_400.0, "w": 604_800.0}
MIN_INTERVAL_S: Final = 0.1
MAX_INTERVAL_S: Final = 366 * 86_400.0


def parse_interval(interval: object) -> float:
    """Convert a number of seconds, or a string such as "10m", to seconds. Raises ``UsageError``."""
    seconds = interval
    match = re.fullmatch(r"(\d+(?:\.\d+)?) ?([smhdw])", interval.strip()) if isinstance(interval, str) else None
    if match:
        seconds = float(match[1]) * UNITS_S[match[2]]
    if (
        isinstance(seconds, bool)
        or not isinstance(seconds, int | float)
        or not MIN_INTERVAL_S <= seconds <= MAX_INTERVAL_S
    ):
        raise UsageError(
            "the interval must be a number of seconds or a string such as '30s', '10m', '2h' or '1d', from "
            f"{MIN_INTERVAL_S:g} s to a year, not {interval!r:.80}"
        )
    return float(seconds)


class Schedule(msgspec.Struct, array_like=True, frozen=True):
    """A periodic task's entry in the Raft store.

    ``due_ms`` is the wall-clock time of the next run, and ``is_running`` says that this run has started and not ended.
    ``interval_ms`` is the lease holder's interval, or 0 if its version of zmesh does not store that. ``source`` is the
    base name of the function's file, or "" if the task has an explicit name.
    """

    due_ms: int
    is_running: bool = False
    interval_ms: int = 0
    source: str = ""


class Periodic:
    """The ``SingletonWork`` that runs a function at each interval.

    The holder of the lease sleeps until the stored ``Schedule`` is due, marks it as running, calls the function, and
    stores the next due time. These writes are fenced by the lease. A node that takes over reads the schedule, and so
    knows whether a run was interrupted.

    In all methods, ``term`` is the singleton's lock, which this node holds for one term of office. The singleton sets
    ``ending`` before it cancels the work.

    ``CrashBackoff`` keeps a record of each attempt: ``start_writes`` add one, and ``clearing_writes`` delete them after
    a run has ended. So its ``earlier`` attempts are those that never finished. An attempt *hangs* if it still runs
    although its lease has ended.
    """

    def __init__(
        self,
        name: str,
        interval_s: float,
        function: Work,
        source: str,
        store: StrongStore,
        backoff: CrashBackoff,
        wall_ms: Callable[[], int],
        incidents: IncidentLog,
    ) -> None:
        self._name = name
        self._interval_ms = max(1, round(interval_s * 1000))
        self._function = function
        self._source = source
        self._key = f"{WORK}{name}/due"
        self._store = store
        self._backoff = backoff
        self._wall_ms = wall_ms
        self._clock_steps = ClockSteps(wall_ms, store.clock)
        self._incidents = incidents
        self._tasks = Tasks(incidents)
        # Until the end of a run is stored, this holds the run's due time and the next schedule.
        self._unrecorded_run: tuple[int, Schedule] | None = None

    async def report_name_clash(self, singleton: Singleton) -> None:
        """Report an incident if another node runs a task of this name at another interval, or from another file.

        Most likely, two different tasks have the same name by accident.
        """
        value = StrongValue(self._store, self._key)
        data = None
        with suppress(NetworkError):
            while data is None:
                await asyncio.sleep(COMPARE_AFTER_S)
                with suppress(MinorityPartition):
                    data = await value.get()
            theirs = msgspec.msgpack.decode(data, type=Schedule)
            if not singleton.is_offered or singleton.is_running:
                return
            self._report_differences(theirs)

    def _report_differences(self, theirs: Schedule) -> None:
        advice = (
            "so it will not run on this node. If the two are different tasks, give each a unique name with "
            "every(..., name=...)"
        )
        if theirs.interval_ms not in (0, self._interval_ms):
            reason = (
                f"{self._name} is scheduled every {self._interval_ms / 1000:g} s on this node, but another node "
                f"runs a task of the same name every {theirs.interval_ms / 1000:g} s, {advice}"
            )
            self._incidents.report(IncidentKind.INTERVAL_DIFFERS, source=self._name, reason=reason)
        elif theirs.source and self._source and theirs.source != self._source:
            reason = (
                f"{self._name} is defined in {self._source} on this node, but another node has a task of the same "
                f"name from {theirs.source}, {advice}"
            )
            self._incidents.report(IncidentKind.SHARED_WORK_NAME, source=self._name, reason=reason)

    # -- under the lease -----------------------------------------------------------------------------------------------

    async def run(self, term: Lock, ending: asyncio.Event) -> None:
        """Run the function at each interval, until this node loses the singleton's lock, ``term``."""
        await self._backoff.reload()
        watching = self._tasks.spawn(self._backoff.report_hanging())
        try:
            with suppress(LockLost):
                await self._run_schedule(term, ending)
            # The store has rejected a write. Wait until this node also notices that the lease is lost.
            await term.lost()
        finally:
            watching.cancel()
            self._incidents.end(IncidentKind.WORK_FAILED, source=self._name)

    async def _run_schedule(self, term: Lock, ending: asyncio.Event) -> None:
        schedule = await self._take_over(term)
        while True:
            if not schedule.is_running:
                left_ms = min(schedule.due_ms - self._wall_ms(), self._interval_ms)  # The clock may have been set back.
                await asyncio.sleep(max(0, left_ms) / 1000)
            await self._backoff.wait_for_backoff(self._backoff_s)

            # Record the start of the run, so that the next holder can repeat it after a crash.
            due_ms = schedule.due_ms
            await self._write(
                term, self._new_schedule(due_ms, is_running=True), self._backoff.start_writes(term, due_ms)
            )
            await self._run_once(term, ending, due_ms)

            # Record the end of the run. If the lease is lost first, ``settle`` does that.
            schedule = self._new_schedule(self._skip_to_next_due_ms(due_ms))
            self._unrecorded_run = due_ms, schedule
            await self._write(term, schedule, self._backoff.clearing_writes(has_ended=True))
            self._unrecorded_run = None
            self._backoff.cleared(has_ended=True)

    async def _take_over(self, term: Lock) -> Schedule:
        """Return the schedule to continue with. The previous holder's open run is awaited, repeated or abandoned.

        Say that node A starts the 12:00 run of an hourly task, and loses its lease. If A has crashed, this node repeats
        the run. If A hangs, it may still finish and record that in ``settle``, so this node waits until 13:00 at most.
        """
        deadline = self._store.clock() + self._interval_ms / 1000
        while True:
            # Read the last attempt before the schedule, because a run that finishes late changes both at once.
            last = self._backoff.last
            schedule = await self._adopt_stored_schedule(term)
            if not schedule.is_running or last is None or last.due_ms != schedule.due_ms:
                return schedule
            # The last attempt has left its run open. While it is still running, wait for it for up to one interval.
            is_overdue = self._wall_ms() >= schedule.due_ms + self._interval_ms or self._store.clock() >= deadline
            if is_overdue or not self._backoff.hangs(last):
                break
            await asyncio.sleep(POLL_S)
            await self._backoff.reload()

        if len(self._backoff.earlier) >= MAX_ATTEMPTS:
            return await self._abandon_run(term, schedule.due_ms, last.node_id)
        # The schedule is still marked as running, so the caller repeats the run.
        return schedule

    async def _abandon_run(self, term: Lock, due_ms: int, last_node_id: str) -> Schedule:
        """Give up a run that keeps crashing. Store and return the schedule of the next one."""
        reason = (
            f"abandoned a run of {self._name}, because {len(self._backoff.earlier)} consecutive attempts crashed "
            f"or blocked their process, the last on {last_node_id}: check its log, and look for out-of-memory kills"
        )
        self._incidents.report(IncidentKind.RUNS_LEFT_OUT, source=self._name, reason=reason)
        schedule = self._new_schedule(self._skip_to_next_due_ms(due_ms))
        await self._write(term, schedule)
        return schedule

    def _backoff_s(self, attempts: int) -> float:
        """Return the backoff between runs that keep crashing their process: two intervals, then four, and so on."""
        if attempts <= MAX_ATTEMPTS:
            return 0.0
        intervals = min(1 << (attempts - MAX_ATTEMPTS), MAX_BACKOFF_INTERVALS)
        return intervals * self._interval_ms / 1000

    def _new_schedule(self, due_ms: int, *, is_running: bool = False) -> Schedule:
        return Schedule(due_ms, is_running, self._interval_ms, self._source)

    def _skip_to_next_due_ms(self, due_ms: int) -> int:
        """Return when the next run is due. Missed runs are skipped and reported."""
        interval_ms = self._interval_ms
        now_ms = self._wall_ms()
        if now_ms < due_ms:  # The clock was set back.
            return now_ms + interval_ms
        missed = (now_ms - due_ms) // interval_ms
        # Report the missed runs, unless a forward step of the wall clock explains them.
        if now_ms - due_ms - self._clock_steps.skipped_ms(interval_ms) >= interval_ms:
            runs = "a run" if missed == 1 else f"{missed} runs"
            reason = f"skipped {runs} of {self._name}: no node was available, or the previous run took too long"
            self._incidents.report(IncidentKind.RUNS_LEFT_OUT, source=self._name, reason=reason)
        return due_ms + (missed + 1) * interval_ms

    async def _run_once(self, term: Lock, ending: asyncio.Event, due_ms: int) -> None:
        """Call the function, and report its failure as an incident. Raises only if the run was interrupted."""
        overdue = asyncio.get_running_loop().call_later(self._interval_ms / 1000, self._report_overdue)
        try:
            await self._backoff.call(self._function, term, ending)
        except (Exception, asyncio.CancelledError) as error:
            if is_cancelled() or term.is_lost:
                raise
            logger.exception("%s raised an exception", self._name)
            release_locals(error)
            reason = f"{self._name} has failed: {type(error).__name__}: {error}"
            self._incidents.begin(IncidentKind.WORK_FAILED, source=self._name, reason=reason)
            # ``LockLost`` may concern ``term``, or a lock that the function took itself. A write tells them apart: it
            # raises only if ``term`` is lost, and another node then repeats the run.
            if isinstance(error, LockLost):
                await self._write(term, self._new_schedule(due_ms, is_running=True))
        else:
            if is_cancelled() or term.is_lost:  # the function has swallowed its cancellation
                raise asyncio.CancelledError
            self._incidents.end(IncidentKind.WORK_FAILED, source=self._name)
        finally:
            overdue.cancel()
            self._incidents.end(IncidentKind.RUN_OVERDUE, source=self._name)

    def _report_overdue(self) -> None:
        reason = (
            f"a run of {self._name} is taking longer than its interval of {self._interval_ms / 1000:g} s, and the "
            "next cannot start until it ends: add a timeout to the task, or drain this node"
        )
        self._incidents.begin(IncidentKind.RUN_OVERDUE, source=self._name, reason=reason)

    async def _adopt_stored_schedule(self, term: Lock) -> Schedule:
        """Return the stored schedule. Create it if it is missing, or update it to this node's interval and source."""
        item = await retry_until_available(self._store.value, self._key, ANSWER_S, backoff=STEADY_BACKOFF)
        if item is None:
            schedule = self._new_schedule(self._wall_ms() + self._interval_ms)
        else:
            stored = msgspec.msgpack.decode(item.value, type=Schedule)
            schedule = self._new_schedule(stored.due_ms, is_running=stored.is_running)
            # Do not overwrite a running schedule, because the previous holder may be about to record the run's end.
            if schedule == stored or stored.is_running:
                return schedule
        await self._write(term, schedule)
        return schedule

    async def _write(self, term: Lock, schedule: Schedule, others: tuple[Operation, ...] = ()) -> None:
        operations = (Put(self._key, msgspec.msgpack.encode(schedule)), *others)
        # ``change`` commits the operations, here without comparisons. It raises ``LockLost`` if the term has ended.
        await retry_until_available(change, self._store, (), operations, ANSWER_S, term.fence, backoff=STEADY_BACKOFF)

    # -- after the lease has ended -------------------------------------------------------------------------------------

    async def settle(self, timeout_s: float) -> None:
        """Record a finished run even if the lease ended first, unless another node has advanced the schedule."""
        while self._unrecorded_run is not None:
            due_ms, following = self._unrecorded_run
            item = await self._store.value(self._key, timeout_s)
            stored = None if item is None else msgspec.msgpack.decode(item.value, type=Schedule)
            is_same = Compare(self._key, CompareTarget.MOD_REVISION, Relation.EQUAL, item.mod_revision if item else 0)
            operations = self._backoff.clearing_writes(has_ended=True)
            if stored is not None and stored.is_running and stored.due_ms == due_ms:
                operations += (Put(self._key, msgspec.msgpack.encode(following)),)
            done = await self._store.transact(Txn((is_same,), operations), timeout_s)
            if done.succeeded:
                self._unrecorded_run = None
                self._backoff.cleared(has_ended=True)
        await self._backoff.settle(timeout_s)
