"""The four workloads that ``perf/jobs.py`` uses to compare zmesh and Celery with many workers.

Each job appends its end time to a file. The benchmark counts finished jobs by reading that file, because querying zmesh
or Celery would add to their load.
"""

from __future__ import annotations

import array
import asyncio
import os
import random
import time
from collections.abc import Awaitable, Callable
from functools import cache
from pathlib import Path

JOBS_BY_LOAD = {"burst": 300, "backlog": 100, "trickle": 40, "limited": 40}
# These are target rates in jobs per second, for all workers together. "trickle" and "limited" use ``SLOW_RATE``.
SLOW_RATE = 10
BACKLOG_RATE = 40
CONCURRENT_SPAWNS = 32
END_TIMES_VARIABLE = "PERF_END_TIMES"

# A ``Spawn`` submits one job. It takes the name of the job's function, and the job's duration in seconds.
Spawn = Callable[[str, float], Awaitable[object]]


@cache
def _end_times_descriptor() -> int:
    return os.open(os.environ[END_TIMES_VARIABLE], os.O_WRONLY | os.O_APPEND)


def log_ends_in(directory: Path) -> None:
    """Create the file of end times for the processes that start from now on."""
    (directory / "ends").touch()
    os.environ[END_TIMES_VARIABLE] = str(directory / "ends")


def record_end() -> None:
    os.write(_end_times_descriptor(), array.array("d", [time.monotonic()]))


def end_times() -> list[float]:
    return sorted(array.array("d", Path(os.environ[END_TIMES_VARIABLE]).read_bytes()))


async def spawn_load(spawn: Spawn, load: str, jobs: int, workers: int) -> None:
    """Spawn the jobs of one load.

    - ``burst``: empty jobs, all at once, for a function with default settings.
    - ``backlog``: each worker runs one job at a time, and all workers are busy.
    - ``trickle``: each worker runs one job at a time, and half of the workers are busy.
    - ``limited``: empty jobs, all at once, for a function with a rate limit.
    """
    if load == "trickle":
        for _ in range(jobs):
            await spawn("one_slot", workers / SLOW_RATE / 2)
            await asyncio.sleep(1 / SLOW_RATE)
        return
    function = {"burst": "unlimited", "backlog": "one_slot", "limited": "rate_limited"}[load]
    longest_s = 2 * workers / BACKLOG_RATE if load == "backlog" else 0.0
    generator = random.Random(1)
    durations = (generator.uniform(0, longest_s) for _ in range(jobs))

    async def keep_spawning() -> None:
        for duration_s in durations:
            await spawn(function, duration_s)

    await asyncio.gather(*(keep_spawning() for _ in range(CONCURRENT_SPAWNS)))
