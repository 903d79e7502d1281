"""Measures the throughput, latency and capacity of jobs, and compares them with DBOS and Celery.

Run: ``python perf/jobs.py --case rate``. The other systems are downloaded into ``build/rivals``, unless you pass
``--rival none``. DBOS needs PostgreSQL to be installed.

- ``rate``: jobs per second. 16 threads submit 3,200 empty jobs, and then read the results.
- ``start``: the time from submitting a single job to the first line of its function.
- ``step/1``, ``step/3``: the CPU time per step in all processes, with 50 concurrent jobs and one or three voters.
- ``job/1``: the same per empty job, in a burst. ``--against`` compares steps and jobs with another checkout.
- ``killed/worker``, ``killed/leader``: the time from ``kill -9`` of a worker until its job runs on another worker. In
  the second case, the killed worker is also the Raft leader.
- ``killed/dispatcher``: the pause after ``kill -9`` of a function's dispatcher, with 20,000 queued jobs.
- ``workers``: the CPU time, traffic and failed claims per job with 32 workers, under four loads, compared with Celery.
  The CPU time is also given relative to 4 workers.
- ``copies``: how often an argument of 5 MB crosses each link.
- ``memory/queue``, ``memory/stored``: the memory of a worker with 100,000 queued jobs, and of a voter that stores 1 GB.
- ``output``: the delay from ``context.emit`` to a reader, with three voters. 100 jobs each emit 50 tokens per second.
- ``crowd``: the CPU time per job with 100,000 queued jobs and 10,000 that wait for input, relative to a queue of 1,000.
  There are three voters. The mesh also holds three locks and three singletons, and ``lost`` counts how many it loses.
- ``delayed``: the CPU time per job and the idle CPU time with 100,000 delayed jobs, relative to 1,000.
- ``keys``: the CPU time per job with 10,000 concurrency keys, relative to 1,000.
- ``tenfold/steps``, ``tenfold/gather``, ``tenfold/jobs``: the CPU time and memory for 9,990 sequential or concurrent
  steps of one job, and for 32,000 jobs, relative to a tenth of that size.

Ratios are reported as ``times_the_other``. The cases ``workers`` and ``copies`` count all traffic on the loopback
interface, so run them on an otherwise idle machine.

In ``rate`` and ``start``, each system has a server that fsyncs every commit, one worker and a blocking client, all
connected by Unix sockets. The servers of zmesh are one or three Raft voters. DBOS uses a queue, which it polls every
5 ms instead of every second. Celery uses late acknowledgement and a prefetch multiplier of 128, without gossip,
heartbeats or rate limits. Its Redis uses ``appendfsync always``.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial

from harness import jobs_capacity, runner
from harness.jobs_loads import JOBS_BY_LOAD
from harness.jobs_ours import AT_ONCE, Nodes, order, started
from harness.launcher import RUN_S, Job, Process
from harness.runner import OURS, Contender, Goal, Measured, Results, loop_names, measure_against, run_script
from harness.servers import install, postgres_server, redis_server

RATE, START = "rate", "start"
JOBS, STARTS, STEPS = 3200, 100, 200
QUEUED, WAITING, FEW = 100_000, 10_000, 1000
# The ``tenfold`` cases run a job with this many steps, and another with ten times as many. Both must stay within the
# limit on steps per job.
USUAL_STEPS = 999
DELAYED = 100_000
KEYS = 10_000
# The case ``delayed`` runs this many jobs, while its other jobs are delayed for a day.
DUE = 5000
IDLE_S = 5.0
TENFOLD = ("steps", "gather", "jobs")
RIVALS = ("dbos", "celery")
# "prefork" is Celery's default pool. "solo" has the least overhead per task.
VARIANTS = ("zmesh,1-voters", "dbos,queue", "zmesh,3-voters", "celery,prefork", "celery,solo")
GOALS = [
    Goal(RATE, "jobs_per_second", "dbos", at_least=5),
    Goal(RATE, "jobs_per_second", "celery", at_least=1),
    Goal(START, "p50_us", "dbos", at_most=1 / 5),
    Goal(START, "p50_us", "celery", at_most=0.9),
    Goal("step/1", "cpu_us_per_step", "", at_most=200),
    Goal("step/3", "cpu_us_per_step", "", at_most=500),
    Goal("trickle/workers", "cpu_us_per_job", "celery", at_most=2),
    Goal("killed/worker", "took_s", "", at_most=2),
    Goal("killed/leader", "took_s", "", at_most=4),
    Goal("crowd", "lost", "", at_most=0),
    Goal("delayed", "times_the_other", "", at_most=1.5),
    Goal("keys", "times_the_other", "", at_most=1.5),
    *(Goal(f"tenfold/{what}", "times_the_other", "", at_most=1.5) for what in TENFOLD),
    Goal("burst/workers", "failed_claims_per_job", "", at_most=0.1),
    Goal("burst/workers", "kilobytes_per_job", "", at_most=12),
    Goal("burst/workers", "cpu_us_per_job", "celery", at_most=1),
    *(Goal(f"{load}/workers", "times_the_other", "", at_most=2) for load in JOBS_BY_LOAD),
    Goal("copies", "copies_per_link", "", at_most=1.3),
    Goal("memory/queue", "worker_megabytes", "", at_most=90),
    Goal("memory/stored", "store_megabytes", "", at_most=250),
    Goal("killed/dispatcher", "took_s", "", at_most=3),
    Goal("output", "p99_us", "", at_most=200_000),
]


def measure_steps(voters: int, loop: str, scale: float) -> Measured:
    """Measure the CPU time per step, summed over the Raft voters and one worker."""
    count = max(2, int(STEPS * scale))
    with started(loop, voters, 1) as nodes:
        nodes.run("serve steps", "take_steps 2")
        return {"cpu_us_per_step": nodes.run(f"take_steps {count}") / (count * AT_ONCE)}


def measure_jobs(loop: str, scale: float) -> Measured:
    """Measure the CPU time to queue and run an empty job, summed over one Raft voter and one worker."""
    count = max(2, int(JOBS * scale))
    with started(loop, 1, 1) as nodes:
        nodes.run("serve nothing", "queue 2", "drain")
        return {"cpu_us_per_job": nodes.run(f"queue {count}", "drain") / count}


def measure_kill(whom: str, loop: str, _scale: float) -> Measured:
    with started(loop, 3, 1) as nodes:
        caller, followers = nodes.processes[-1], [node for node in nodes.processes[:3] if node is not nodes.leader]
        doomed = nodes.leader if whom == "leader" else followers[0]
        order(doomed, "serve victim")
        order(caller, "begin_victim")
        order(followers[1], "serve victim")
        order(caller, "has_workers 2")
        killed_ns = time.monotonic_ns()
        doomed.kill()
        return {"took_s": (order(caller, "end_victim")["at_ns"] - killed_ns) / 1e9}


def measure_crowd(loop: str, scale: float) -> Measured:
    """Compare the CPU time per job in a long and a short queue, with three voters, a worker and a client.

    The short queue is filled and emptied many times, so that both measurements write enough to trigger Raft snapshots.
    """
    queued, few = max(4, int(QUEUED * scale)), max(2, int(FEW * min(1.0, 10 * scale)))

    def cost_us(nodes: Nodes, count: int, rounds: int) -> tuple[float, list[float]]:
        worker, caller = nodes.processes[-2:]
        before_s = nodes.cpu_s()
        megabytes = []
        for _ in range(rounds):
            order(caller, f"queue {count}")
            order(worker, "serve nothing")
            order(caller, "drain")
            megabytes = [order(node, "usage")["megabytes"] for node in (nodes.leader, worker)]
            order(worker, "rest")
        return (nodes.cpu_s() - before_s) * 1e6 / (count * rounds), megabytes

    with started(loop, 3, 2) as nodes:
        holders = [nodes.leader, *nodes.processes[-2:]]
        for number, node in enumerate(holders):
            order(node, f"hold held-{number}")
        among_few_us, _ = cost_us(nodes, few, max(1, queued // few // 5))
        order(nodes.processes[-2], "serve waits")
        order(nodes.processes[-1], f"ask {max(1, int(WAITING * scale))}")
        among_many_us, (store, worker) = cost_us(nodes, queued, 1)
        return {
            "cpu_us_per_job": among_many_us,
            "times_the_other": among_many_us / among_few_us,
            "store_megabytes": store,
            "worker_megabytes": worker,
            "lost": sum(order(node, "lost")["lost"] for node in holders),
        }


def measure_tenfold(what: str, loop: str, scale: float) -> Measured:
    """Compare the CPU time and the growth of peak memory for a workload and for ten times that workload.

    Each of the two runs starts a new Raft voter and a new worker.
    """

    def orders(count: int) -> list[str]:
        if what == "jobs":
            return [f"queue {count}", "serve nothing", "drain", "rest"]
        name = "steps" if what == "steps" else "gathers"
        return [f"serve {name}", f"run_one {name} {count}", "rest"]

    def peak_megabytes(nodes: Nodes) -> float:
        return float(sum(order(node, "usage")["peak_megabytes"] for node in nodes.processes))

    def cost(count: int) -> tuple[float, float]:
        with started(loop, 1, 1) as nodes:
            nodes.run(*orders(2))  # warm-up
            peak_before = peak_megabytes(nodes)
            return nodes.run(*orders(count)) / count, peak_megabytes(nodes) - peak_before

    usual = max(2, int((JOBS if what == "jobs" else USUAL_STEPS) * scale))
    usual_us, usual_megabytes = cost(usual)
    tenfold_us, tenfold_megabytes = cost(10 * usual)
    return {
        "cpu_us_per_job" if what == "jobs" else "cpu_us_per_step": tenfold_us,
        "times_the_other": tenfold_us / usual_us,
        "peak_growth_megabytes": tenfold_megabytes,
        "peak_growth_at_a_tenth_megabytes": usual_megabytes,
    }


def measure_delayed(loop: str, scale: float) -> Measured:
    """Measure how a large backlog of delayed jobs affects the CPU time of other jobs, and of idle nodes."""
    due = max(2, int(DUE * scale))

    def cost(delayed: int) -> tuple[float, float]:
        with started(loop, 1, 1) as nodes:
            nodes.run("serve nothing", f"queue {max(1, int(delayed * scale))} 86400")
            per_job_us = nodes.run(f"queue {due} 1", "drain") / due
            # Let any running Raft snapshot finish.
            time.sleep(IDLE_S * scale)
            before_s = nodes.cpu_s()
            time.sleep(IDLE_S * scale)
            return per_job_us, (nodes.cpu_s() - before_s) * 1e6 / (IDLE_S * scale)

    few_us, few_idle_us = cost(FEW)
    many_us, many_idle_us = cost(DELAYED)
    return {
        "cpu_us_per_job": many_us,
        "times_the_other": many_us / few_us,
        # In a run with a small scale, the idle nodes may not wake at all.
        "idle_cpu_ratio": many_idle_us / max(few_idle_us, 1.0),
    }


def measure_keys(loop: str, scale: float) -> Measured:
    """Compare the CPU time per job with few and with many concurrency keys.

    Both runs have the same number of jobs, so that Raft snapshots and the removal of old jobs cost the same in both.
    """

    def cost_us(keys: int, rounds: int) -> float:
        with started(loop, 1, 1) as nodes:
            return nodes.run(*[f"queue_keyed {keys}", "serve keyed", "drain", "rest"] * rounds) / (2 * keys * rounds)

    few_us = cost_us(max(1, int(FEW * scale)), KEYS // FEW)
    many_us = cost_us(max(1, int(KEYS * scale)), 1)
    return {"cpu_us_per_job": many_us, "times_the_other": many_us / few_us}


def measure_system(loop: str, scale: float, contender: Contender) -> list[Measured]:
    """Run one system, and return its results for the cases ``rate`` and ``start``."""
    system, variant = contender.variant.split(",")
    with ExitStack() as stack:
        if system == OURS:
            nodes = stack.enter_context(started(loop, int(variant.removesuffix("-voters")), 1))
            nodes.run("serve began_ns")
            job = replace(nodes.job, role="jobs_ours.spawn", home=str(nodes.home)).towards(nodes.peer)
        else:
            address = stack.enter_context(postgres_server() if system == "dbos" else redis_server(0))
            job = Job(f"jobs_rivals.{system}_work", pattern=variant, address=address)
            worker = stack.enter_context(closing(Process(job)))
            if system == "celery":
                # Killing the worker would leave its pool of processes behind.
                stack.callback(worker.signal, signal.SIGTERM)
            worker.ask()
            job = replace(job, role=f"jobs_rivals.{system}_spawn")
        spawner = stack.enter_context(
            Process(replace(job, count=int(JOBS * scale), warmup=max(3, int(STARTS * scale))))
        )
        return [spawner.ask(RUN_S), spawner.ask(RUN_S)]


def contenders(variants: Sequence[str], rivals: Sequence[str]) -> Iterator[Contender]:
    """Yield the variants of zmesh and of the selected rivals, which are downloaded only now."""
    for rival in rivals:
        if any(variant.startswith(rival) for variant in variants):
            print(install(rival))
    for variant in variants:
        if (system := variant.partition(",")[0]) in (OURS, *rivals):
            yield Contender(system, variant)


def main(argv: list[str]) -> int:
    parser = runner.benchmark_parser(__doc__)
    runner.add_choices(parser, "--rival", [*RIVALS, "none"], "default: all")
    parser.add_argument("--against", type=runner.checkout, metavar="DIRECTORY", help="compare steps and jobs with it")
    options = parser.parse_args(argv)
    results, loop = Results(GOALS, options), loop_names(options.loop)[0]
    rivals = [rival for rival in RIVALS if rival in (options.rival or RIVALS)]
    results.measure_together([RATE, START], contenders(VARIANTS, rivals), partial(measure_system, loop, options.scale))
    loads = [load for load in JOBS_BY_LOAD if results.wants(f"{load}/workers")]
    results.measure_together(
        [f"{load}/workers" for load in loads],
        contenders(["zmesh,1-voters", "celery,solo"], rivals),
        partial(jobs_capacity.measure_workers, loads, loop, options.scale),
    )
    cases: dict[str, Callable[[str, float], Measured]] = {
        "step/1": partial(measure_against, options.against, "cpu_us_per_step", measure_steps, 1),
        "step/3": partial(measure_against, options.against, "cpu_us_per_step", measure_steps, 3),
        "job/1": partial(measure_against, options.against, "cpu_us_per_job", measure_jobs),
        "killed/worker": partial(measure_kill, "worker"),
        "killed/leader": partial(measure_kill, "leader"),
        "killed/dispatcher": jobs_capacity.measure_dispatcher_failover,
        "copies": jobs_capacity.measure_copies,
        "memory/queue": jobs_capacity.measure_queue_memory,
        "memory/stored": jobs_capacity.measure_stored,
        "output": jobs_capacity.measure_output,
        "crowd": measure_crowd,
        "delayed": measure_delayed,
        "keys": measure_keys,
        **{f"tenfold/{what}": partial(measure_tenfold, what) for what in TENFOLD},
    }
    for case, measure in cases.items():
        results.measure(case, [Contender(OURS, loop, partial(measure, loop, options.scale), loop)])
    return results.finish()


if __name__ == "__main__":
    run_script(main)
