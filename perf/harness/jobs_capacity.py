"""The benchmarks of ``perf/jobs.py`` for many workers, long queues and large amounts of data.

The processes talk over TCP, and their traffic is measured on the loopback interface. Do not run other programs that use
that interface at the same time.

The processes use some CPU time and traffic even when idle. This baseline is subtracted from the costs per job.
"""

from __future__ import annotations

import itertools
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial

from harness.jobs_loads import JOBS_BY_LOAD, end_times, log_ends_in
from harness.jobs_ours import Nodes, order, started
from harness.launcher import CURVE, RUN_S, Group, Job, Process, wait_until
from harness.runner import OURS, Contender, Measured
from harness.servers import free_port, redis_server
from harness.usage import cpu_s, find_processes, loopback_bytes

FEW_WORKERS = 4
MANY_WORKERS = 32
LONG_QUEUE = 100_000
FAILOVER_QUEUE = 20_000
LARGE_VALUE_BYTES = 5_000_000
LARGE_VALUES = 12
# The ``memory/stored`` benchmark queues 1 GB of job arguments. Each function's queue has a size limit, so the jobs are
# spread over several functions.
STORED_FUNCTIONS = 5
STORED_JOBS_PER_FUNCTION = 500
STORED_JOB_BYTES = 400_000
EMITTING_JOBS = 100
TOKENS_PER_JOB = 500
IDLE_SAMPLE_S = 1.5
# After the last job returns, the benchmark waits this long for the result to be stored.
SETTLE_S = 0.5
POLL_S = 0.05


def _usage() -> tuple[float, int]:
    """Return the CPU time so far of all child processes (servers, workers and caller), and the traffic so far."""
    children = find_processes(lambda path: f"\nPPid:\t{os.getpid()}\n" in (path / "status").read_text())
    return sum(map(cpu_s, children)), loopback_bytes()


def _used_by(action: Callable[[], None], idle_per_second: Sequence[float] = (0, 0)) -> list[float]:
    """Return the CPU time and the traffic during ``action``, without those of the idle processes."""
    before = _usage()
    began = time.monotonic()
    action()
    elapsed_s = time.monotonic() - began
    return [end - start - idle * elapsed_s for start, end, idle in zip(before, _usage(), idle_per_second, strict=True)]


def _idle_per_second(scale: float) -> list[float]:
    """Each value is the lowest of three samples, because processes that have just started are not idle yet."""
    sample_s = IDLE_SAMPLE_S * min(1.0, scale)
    samples = [_used_by(partial(time.sleep, sample_s)) for _ in range(3)]
    return [min(column) / sample_s for column in zip(*samples, strict=True)]


def _wait_for_ends(count: int) -> None:
    wait_until(lambda: len(end_times()) >= count, f"fewer than {count} jobs have ended", POLL_S)


def _run_jobs(caller: Process, command: str, jobs: int) -> None:
    goal = len(end_times()) + jobs
    order(caller, command)
    _wait_for_ends(goal)
    time.sleep(SETTLE_S)


def _start_zmesh(stack: ExitStack, loop: str, workers: int) -> tuple[Process, list[Process]]:
    """Start one Raft voter, the workers, and a node that spawns jobs. Return that node and the workers."""
    nodes = stack.enter_context(started(loop, 1, workers + 1, CURVE))
    for worker in nodes.processes[1:-1]:
        for command in ("count_failed_claims", "serve unlimited", "serve one_slot", "serve rate_limited"):
            order(worker, command)
    return nodes.processes[-1], nodes.processes[1:-1]


def _start_celery(stack: ExitStack, workers: int) -> Process:
    """Start Redis, the workers, and a process that spawns jobs. Return that process."""
    port = free_port()
    stack.enter_context(redis_server(port))
    group = stack.enter_context(Group(ends_by_kill=True))
    log_ends_in(group.home)
    job = Job("jobs_rivals.celery_work_on_loads", workers, address=f"redis://127.0.0.1:{port}")
    for process in [group.launch(job.numbered(number)) for number in range(workers)]:
        process.ask(RUN_S)
    return group.launch(replace(job, role="jobs_rivals.celery_spawn_loads"))


def _costs_by_load(system: str, workers: int, loads: list[str], loop: str, scale: float) -> Iterator[Measured]:
    with ExitStack() as stack:
        caller, claimants = (
            _start_zmesh(stack, loop, workers) if system == OURS else (_start_celery(stack, workers), [])
        )

        def failed_claims() -> float:
            return float(sum(order(worker, "usage")["failed_claims"] for worker in claimants))

        # The first burst only warms the processes up.
        _run_jobs(caller, f"load burst {2 * workers} {workers}", 2 * workers)
        idle = _idle_per_second(scale)
        for load in loads:
            jobs = max(2, int(JOBS_BY_LOAD[load] * scale))
            failed_before = failed_claims()
            used_s, wire_bytes = _used_by(partial(_run_jobs, caller, f"load {load} {jobs} {workers}", jobs), idle)
            yield {
                "cpu_us_per_job": used_s * 1e6 / jobs,
                "kilobytes_per_job": wire_bytes / 1000 / jobs,
                "failed_claims_per_job": (failed_claims() - failed_before) / jobs,
            }


def measure_workers(loads: list[str], loop: str, scale: float, contender: Contender) -> list[Measured]:
    """Return the cost per job with many workers, for each of the loads.

    ``times_the_other`` is the CPU time per job with many workers, divided by the CPU time with few workers.
    """
    few = list(_costs_by_load(contender.system, max(1, int(FEW_WORKERS * min(1.0, scale))), loads, loop, scale))
    many = list(_costs_by_load(contender.system, max(2, int(MANY_WORKERS * min(1.0, scale))), loads, loop, scale))
    return [
        {**cost, "times_the_other": cost["cpu_us_per_job"] / base["cpu_us_per_job"]}
        for cost, base in zip(many, few, strict=True)
    ]


def measure_copies(loop: str, scale: float) -> Measured:
    """Measure how many times a large job argument crosses each link, on average.

    An argument has to cross four links: from the caller to the Raft leader, and from the leader to its two followers
    and to the worker.
    """
    jobs = max(1, int(LARGE_VALUES * scale))
    with started(loop, 3, 2, CURVE) as nodes:
        worker, caller = nodes.processes[-2:]
        order(worker, "serve unlimited")
        before = loopback_bytes()
        _run_jobs(caller, f"queue_tasks unlimited {jobs} 0 {LARGE_VALUE_BYTES}", jobs)
        return {"copies_per_link": (loopback_bytes() - before) / (4 * jobs * LARGE_VALUE_BYTES)}


def _start_queue(nodes: Nodes, jobs: int) -> tuple[Process, Process]:
    """Queue short jobs, and add two workers that have no Raft replica.

    Returns the two workers. The first one also runs the job dispatcher.
    """
    nodes.run(f"queue_tasks one_slot {jobs} {POLL_S} 100")
    for _ in range(2):
        order(nodes.add(), "serve one_slot")
        _wait_for_ends(len(end_times()) + 20)
    return nodes.processes[-2], nodes.processes[-1]


def measure_queue_memory(loop: str, scale: float) -> Measured:
    with started(loop, 3, 1, CURVE) as nodes:
        dispatcher, worker = _start_queue(nodes, max(1000, int(LONG_QUEUE * scale)))
        return {
            "worker_megabytes": order(worker, "usage")["peak_megabytes"],
            "dispatcher_megabytes": order(dispatcher, "usage")["peak_megabytes"],
        }


def measure_dispatcher_failover(loop: str, scale: float) -> Measured:
    """Kill the dispatcher, and return how long job processing is interrupted.

    The interruption is measured as the longest gap between two consecutive job completions. That is not always the
    first gap, because a job that was dispatched before the kill can still finish.
    """
    with started(loop, 3, 1, CURVE) as nodes:
        dispatcher, _ = _start_queue(nodes, max(1000, int(FAILOVER_QUEUE * scale)))
        ended = len(end_times())
        dispatcher.kill()
        _wait_for_ends(ended + 20)
        return {"took_s": max(later - earlier for earlier, later in itertools.pairwise(end_times()[ended - 1 :]))}


def measure_stored(loop: str, scale: float) -> Measured:
    """Return the peak memory of a voter while it stores one gigabyte of arguments."""
    jobs = max(1, int(STORED_JOBS_PER_FUNCTION * scale))
    with started(loop, 1, 1, CURVE) as nodes:
        for number in range(STORED_FUNCTIONS):
            nodes.run(f"queue_tasks stored_{number} {jobs} 0 {STORED_JOB_BYTES}")
        return {"store_megabytes": order(nodes.leader, "usage")["peak_megabytes"]}


def measure_output(loop: str, scale: float) -> Measured:
    """Measure how long a job's output (``context.emit``) takes to reach a reader on another node."""
    jobs = max(2, int(EMITTING_JOBS * min(1.0, scale)))
    with started(loop, 3, 2, CURVE) as nodes:
        order(nodes.processes[-2], "serve emits")
        return order(nodes.processes[-1], f"read_output {jobs} {max(2, int(TOKENS_PER_JOB * scale))}")
