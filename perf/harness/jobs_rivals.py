"""Runs the benchmark of ``perf/jobs.py`` on DBOS and Celery, for comparison with zmesh.

Each system runs one server, one worker and one blocking client, connected by Unix sockets. All systems give the same
guarantees: the server fsyncs a job before ``spawn`` returns, the job runs again if its worker dies, and the result is
stored.
"""

from __future__ import annotations

import asyncio
import os
import statistics
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from harness.jobs_loads import SLOW_RATE, record_end, spawn_load
from harness.launcher import Channel, Job
from harness.servers import library
from harness.usage import latency_values

THREADS = 16  # client threads that submit jobs
# DBOS polls its queue at this interval, instead of its default of 1 s.
POLL_S = 0.005
# A spawn function submits a job, and returns a function that waits for the result.
Spawn = Callable[[], Callable[[], int]]


def began_ns() -> int:
    """Return the current time. This function is the job that each benchmarked job queue runs."""
    return time.monotonic_ns()


def report_rate_and_latency(spawn: Spawn, channel: Channel, job: Job) -> None:
    """Report a job queue's throughput, and its latency from submitting a job to starting it.

    Throughput is measured with ``job.count`` jobs. Latency is measured with ``job.warmup`` jobs, run one at a time.
    """

    def many(count: int) -> None:
        for result in [spawn() for _ in range(count)]:
            assert result() > 0

    each = max(1, job.count // THREADS)
    with ThreadPoolExecutor(THREADS) as threads:
        list(threads.map(many, [4] * THREADS))
        began = time.monotonic()
        list(threads.map(many, [each] * THREADS))
        channel.tell(jobs_per_second=each * THREADS / (time.monotonic() - began))
    stored, started = [], []
    for number in range(job.warmup):
        # Vary the pause, so that jobs arrive at different phases of DBOS's polling cycle.
        time.sleep(POLL_S * (1 + number % 7 / 7))
        asked_ns = time.monotonic_ns()
        result = spawn()
        stored.append(time.monotonic_ns() - asked_ns)
        started.append(result() - asked_ns)
    channel.tell(p50_us=latency_values(started)["p50_us"], stored_p50_us=statistics.median(stored) / 1000)


# -- DBOS on PostgreSQL ------------------------------------------------------------------------------------------------


def dbos_work(channel: Channel, job: Job) -> None:
    dbos = library("dbos").DBOS
    dbos(config={"name": "perf", "system_database_url": job.address, "log_level": "ERROR"})
    dbos.workflow(name="began_ns")(began_ns)
    dbos.launch()
    dbos.register_queue("jobs", polling_interval_sec=POLL_S)
    channel.tell(address=job.address)
    sys.stdin.read()
    dbos.destroy()


def dbos_spawn(channel: Channel, job: Job) -> None:
    client = library("dbos").DBOSClient(system_database_url=job.address, system_database_pool_size=THREADS)

    def spawn() -> Callable[[], int]:
        handle = client.enqueue({"queue_name": "jobs", "workflow_name": "began_ns"})
        # Polling for results more often would slow down the worker.
        return lambda: handle.get_result(polling_interval_sec=10 * POLL_S)

    report_rate_and_latency(spawn, channel, job)
    client.destroy()


# -- Celery on Redis ---------------------------------------------------------------------------------------------------


def _celery(job: Job) -> tuple[Any, Any]:
    """Return the Celery app and its task. The app uses a large prefetch, as Celery recommends for short tasks."""
    url = f"redis+socket://{job.address}"
    app = library("celery").Celery(broker=url, backend=url)
    app.conf.update(task_acks_late=True, worker_prefetch_multiplier=128, broker_pool_limit=THREADS)
    app.conf.update(worker_disable_rate_limits=True, worker_enable_remote_control=False)
    return app, app.task(name="began_ns")(began_ns)


def celery_work(channel: Channel, job: Job) -> None:
    """Run a Celery worker until it receives SIGTERM. ``job.pattern`` is the value of Celery's ``--pool`` option."""
    app, _ = _celery(job)
    channel.tell(address=job.address)
    _run_celery_worker(app, "--pool", job.pattern)


def _run_celery_worker(app: Any, *options: str) -> None:
    lean = ["--without-gossip", "--without-mingle", "--without-heartbeat", "--loglevel", "ERROR"]
    os.environ["C_FORCE_ROOT"] = "1"
    # Hide Celery's banner. The file stays open until the process exits.
    sys.stdout = sys.stderr = Path(os.devnull).open("w")  # noqa: SIM115
    app.worker_main(["--quiet", "worker", *options, *lean])


def celery_spawn(channel: Channel, job: Job) -> None:
    _, task = _celery(job)
    report_rate_and_latency(lambda: task.delay().get, channel, job)


def _celery_for_loads(job: Job) -> Any:
    """Return a Celery app with the tasks that ``jobs_loads`` spawns.

    Celery applies a rate limit to each worker separately, so the rate is divided by the number of workers,
    ``job.count``.
    """
    app = library("celery").Celery(broker=job.address, backend=job.address)
    app.conf.update(task_acks_late=True, worker_enable_remote_control=False)

    def task(duration_s: float) -> None:
        time.sleep(duration_s)
        record_end()

    app.task(name="unlimited")(task)
    app.task(name="one_slot")(task)
    app.task(name="rate_limited", rate_limit=f"{SLOW_RATE / job.count}/s")(task)
    return app


def celery_work_on_loads(channel: Channel, job: Job) -> None:
    app = _celery_for_loads(job)
    library("celery", "celery.signals").worker_ready.connect(lambda **_: channel.tell(), weak=False)
    _run_celery_worker(app, "--pool", "solo", "--hostname", f"worker-{job.number}")


def celery_spawn_loads(channel: Channel, job: Job) -> None:
    """Carry out commands of the form ``load NAME JOBS WORKERS``."""
    app = _celery_for_loads(job)

    async def spawn(function: str, duration_s: float) -> None:
        app.send_task(function, (duration_s,))

    for command in sys.stdin:
        _, load, jobs, workers = command.split()
        asyncio.run(spawn_load(spawn, load, int(jobs), int(workers)))
        channel.tell()
