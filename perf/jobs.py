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

from harness.runner import run_script


def main(argv: list[str]) -> int:
    from harness.jobs_run import run

    return run(argv, __doc__)


if __name__ == "__main__":
    run_script(main)
