"""Runs the benchmark of ``perf/jobs.py`` on DBOS and Celery, for comparison with zmesh.

Each system runs one server, one worker and one blocking client, connected by Unix sockets. All systems give the same
guarantees: the server fsyncs a job before ``spawn`` returns, the job runs again if its worker dies, and the result is
stored.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import os
import shutil
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from harness.jobs_loads import SLOW_RATE, record_end, spawn_load
from harness.launcher import START_S, Channel, Job, Role
from harness.rivals import RIVALS
from harness.servers import SERVERS, ServerMissing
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


def _module(name: str) -> Any:
    """Import DBOS or Celery. Prefer the copy that was downloaded to ``SERVERS`` over an installed copy."""
    sys.path.insert(0, str(SERVERS / name))
    return importlib.import_module(name)


@contextlib.contextmanager
def _server(command: list[Any], socket: Path, stop: int, **options: Any) -> Iterator[None]:
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, **options) as server:
        try:
            deadline = time.monotonic() + START_S
            while not socket.exists():
                if server.poll() is not None or time.monotonic() > deadline:
                    raise ServerMissing(f"{command[0]} does not serve")
                time.sleep(0.05)
            yield
        finally:
            server.send_signal(stop)


# -- DBOS on PostgreSQL ------------------------------------------------------------------------------------------------


def postgres_programs() -> Path:
    """Return the directory of PostgreSQL's programs. Raises ``ServerMissing``."""
    found = shutil.which("initdb") or next(Path("/usr/lib/postgresql").glob("*/bin/initdb"), None)
    if found is None:
        raise ServerMissing("DBOS needs PostgreSQL's initdb and postgres (Debian: apt-get install postgresql)")
    return Path(found).resolve().parent


@contextlib.contextmanager
def postgres(home: Path) -> Iterator[str]:
    """Run PostgreSQL, and yield its URL.

    The server gets 512 MB of shared buffers, and fsyncs every commit. PostgreSQL refuses to run as root. If the current
    user is root, the server therefore runs as ``nobody``.
    """
    programs, user = postgres_programs(), "nobody" if os.getuid() == 0 else None
    if user is not None:
        shutil.chown(home, user)
    create: list[str | Path] = [programs / "initdb", "--no-sync", "-A", "trust", "-U", "perf", home / "data"]
    subprocess.run(create, check=True, capture_output=True, user=user, cwd=home)
    serve = [programs / "postgres", "-D", home / "data", "-k", home, "-h", "", "-c", "shared_buffers=512MB"]
    with _server(serve, home / ".s.PGSQL.5432", signal.SIGINT, user=user, cwd=home):
        subprocess.run([programs / "pg_isready", "-q", "-h", home, "-t", "10"], check=False)
        yield f"postgresql://perf@/postgres?host={home}"


def dbos_work(channel: Channel, job: Job) -> None:
    dbos = _module("dbos").DBOS
    dbos(config={"name": "perf", "system_database_url": job.address, "log_level": "ERROR"})
    dbos.workflow(name="began_ns")(began_ns)
    dbos.launch()
    dbos.register_queue("jobs", polling_interval_sec=POLL_S)
    channel.tell(address=job.address)
    sys.stdin.read()
    dbos.destroy()


def dbos_spawn(channel: Channel, job: Job) -> None:
    client = _module("dbos").DBOSClient(system_database_url=job.address, system_database_pool_size=THREADS)

    def spawn() -> Callable[[], int]:
        handle = client.enqueue({"queue_name": "jobs", "workflow_name": "began_ns"})
        # Polling for results more often would slow down the worker.
        return lambda: handle.get_result(polling_interval_sec=10 * POLL_S)

    report_rate_and_latency(spawn, channel, job)
    client.destroy()


# -- Celery on Redis ---------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def redis(home: Path, port: int = 0) -> Iterator[str]:
    """Run Redis, and yield the path of its Unix socket. If ``port`` is nonzero, Redis also listens on that TCP port."""
    options = {"bind": "127.0.0.1", "port": port, "unixsocket": home / "socket", "dir": home}
    options |= {"appendonly": "yes", "appendfsync": "always"}
    words = [word for name, value in options.items() for word in (f"--{name}", str(value))]
    libraries = os.environ | {"LD_LIBRARY_PATH": str(SERVERS / "redis/usr/lib/x86_64-linux-gnu")}
    with _server([RIVALS["redis"].install(), *words, "--save", ""], home / "socket", signal.SIGTERM, env=libraries):
        yield str(home / "socket")


def _celery(job: Job) -> tuple[Any, Any]:
    """Return the Celery app and its task. The app uses a large prefetch, as Celery recommends for short tasks."""
    url = f"redis+socket://{job.address}"
    app = _module("celery").Celery(broker=url, backend=url)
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
    app = _module("celery").Celery(broker=job.address, backend=job.address)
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
    importlib.import_module("celery.signals").worker_ready.connect(lambda **_: channel.tell(), weak=False)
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


ROLES: dict[str, Role] = {
    "dbos.work": dbos_work,
    "dbos.spawn": dbos_spawn,
    "celery.work": celery_work,
    "celery.spawn": celery_spawn,
    "celery.work_on_loads": celery_work_on_loads,
    "celery.spawn_loads": celery_spawn_loads,
}
