"""``AbandonedThreads``: tells whether abandoned threads block a worker, and whether any of its work can still finish.

A thread is *abandoned* if its call, step or job has timed out or was cancelled. Python cannot stop it, and it may be
healthy, so that alone is no reason to replace a worker. But it keeps its place in a thread pool, and perhaps a
concurrency slot and a concurrency key.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple

from zmesh import AgentNetwork
from zmesh.base.interpreter.patches import route_executor_calls
from zmesh.functions.context import RUNNING_JOB
from zmesh.functions.jobs.diagnostics.labels import run_call
from zmesh.functions.thread_pool import ThreadCall, pools_with_abandoned_calls
from zmesh.node.network import functions_of, node_of

# A call that an executor has not started within this time is waiting for a thread, and not merely for the CPU.
QUEUED_S: Final = 1.0


@dataclass(eq=False, slots=True)
class _ExecutorCall:
    """A call of ``asyncio.to_thread`` or ``run_in_executor``."""

    call: Callable[[], object]
    executor: object
    # The job that made the call, or None outside a job.
    job: object
    submitted_at: float
    abandoned_at: float | None = None
    has_started: bool = False


class _Pool(NamedTuple):
    """A snapshot of a thread pool or an executor that has abandoned threads."""

    # This maps each abandoned call that is still running to the loop's time at which it was abandoned.
    abandoned: dict[object, float]
    # These jobs and calls wait for a thread. A job counts once, however many of its steps are queued.
    waiting: set[object]
    # Whether the pool also has threads that are not abandoned, and so can still serve the waiting calls.
    has_other_threads: bool


class AbandonedThreads:
    """Inspects the thread pools of a worker's functions, actors and subscribers, and the executors of its loop."""

    def __init__(self, network: AgentNetwork, internal: Executor) -> None:
        """Start tracking ``run_in_executor`` of the running loop. Do this before the user's code runs on the loop.

        The node's own work runs in the executor ``internal``, so that it does not queue behind hung calls.
        """
        self._network = network
        self._loop = asyncio.get_running_loop()
        self._run_in_executor = self._loop.run_in_executor
        route_executor_calls(self._loop, self._run_tracked)
        self._internal_executor = internal
        self._executor_calls: set[_ExecutorCall] = set()  # those that are queued or running

    def blocking(self, age_s: float) -> list[object]:
        """Return the calls that were abandoned at least ``age_s`` ago, and whose threads keep other work waiting."""
        found: list[tuple[object, float]] = []
        # Other work may wait for a thread of the same pool.
        for pool in self._pools():
            if pool.waiting:
                found += pool.abandoned.items()

        # It may also wait for the concurrency slot that an abandoned call still holds. Each served function has
        # a server. None needs checking if no thread pool of this process has an abandoned call.
        servers = functions_of(self._network).servers if pools_with_abandoned_calls else ()
        for server in servers:
            if server.is_slot_awaited:
                calls = (*server.threads.abandoned.items(), *server.step_threads.abandoned.items())
                found += [(call, abandoned.since) for call, abandoned in calls if abandoned.holds_slot]
        return [call for call, abandoned_at in found if self._loop.time() - abandoned_at >= age_s]

    def running(self) -> set[object]:
        """Return all abandoned calls whose threads still run."""
        return {call for pool in self._pools() for call in pool.abandoned}

    def has_live_work(self) -> bool:
        """Whether any handler or job is running that does not depend on the end of an abandoned thread."""
        # Count all handlers and jobs. Then discount those that wait for a slot, or for a pool of only abandoned
        # threads.
        count = sum(mailbox.running for mailbox in node_of(self._network).plane.mailboxes.values())
        for server in functions_of(self._network).servers:
            if server.job_worker is not None:
                count += server.job_worker.running_jobs
            # A call that waits for a slot is not live itself. If the slot's holder is live, it is already counted.
            if server.slots is not None:
                count -= server.slots.waiting_calls
        stuck = sum(len(pool.waiting) for pool in self._pools() if not pool.has_other_threads)
        return count > stuck

    def _pools(self) -> Iterator[_Pool]:
        """Yield a snapshot of each pool with abandoned calls: first zmesh's thread pools, then the loop's executors."""
        yield from self._thread_pools()
        yield from self._executors()

    def _thread_pools(self) -> Iterator[_Pool]:
        own_pools = [pool for pool in pools_with_abandoned_calls if pool.loop is self._loop]
        for pool in own_pools:
            queued = pool.queued()
            abandoned: dict[object, float] = {
                call: record.since for call, record in pool.abandoned.items() if call not in queued
            }
            waiting = {_job_of(call) or call for call in queued if call not in pool.abandoned}
            yield _Pool(abandoned, waiting, has_other_threads=pool.thread_count > len(abandoned))

    def _executors(self) -> Iterator[_Pool]:
        all_calls = list(self._executor_calls)
        affected_executors = {tracked.executor for tracked in all_calls if tracked.abandoned_at is not None}
        for executor in affected_executors:
            calls = [tracked for tracked in all_calls if tracked.executor is executor]
            overdue_at = self._loop.time() - QUEUED_S
            queued = (tracked for tracked in calls if not tracked.has_started)
            yield _Pool(
                abandoned={tracked.call: tracked.abandoned_at for tracked in calls if tracked.abandoned_at is not None},
                waiting={tracked.job or tracked for tracked in queued if tracked.submitted_at < overdue_at},
                has_other_threads=any(tracked.has_started and tracked.abandoned_at is None for tracked in calls),
            )

    # -- executors -----------------------------------------------------------------------------------------------------

    def _run_tracked(self, executor: Executor | None, func: Callable[..., object], *args: object) -> Any:
        """Stand in for ``loop.run_in_executor``, and track each call that the user's code sends to a thread pool."""
        # The node's own calls come from zmesh's thread helpers, or are asyncio's DNS lookups in ``socket``.
        is_internal = getattr(func, "__module__", "") in ("zmesh.base.process.threads", "socket")
        if is_internal or not (executor is None or type(executor) is ThreadPoolExecutor):
            # These calls are not tracked. Only an internal call can get here without an executor.
            return self._run_in_executor(executor or self._internal_executor, func, *args)
        tracked = _ExecutorCall(partial(func, *args), executor, RUNNING_JOB.get(), self._loop.time())
        self._executor_calls.add(tracked)
        try:
            future = self._run_in_executor(executor, self._run_in_thread, tracked)
        except BaseException:
            self._executor_calls.discard(tracked)
            raise
        future.add_done_callback(partial(self._on_future_done, tracked))
        return future

    def _run_in_thread(self, tracked: _ExecutorCall) -> object:
        tracked.has_started = True
        try:
            # The code that inspects stacks looks for the frame of ``run_call``, to tell which call a thread runs.
            return run_call(tracked.call)
        finally:
            self._executor_calls.discard(tracked)

    def _on_future_done(self, tracked: _ExecutorCall, _future: object) -> None:
        # A call that has finished is no longer in ``_executor_calls``, so the mark affects only one that still runs.
        if tracked.has_started:
            tracked.abandoned_at = self._loop.time()
        else:
            self._executor_calls.discard(tracked)


def _job_of(call: object) -> object:
    return call.context.get(RUNNING_JOB) if isinstance(call, ThreadCall) else None
