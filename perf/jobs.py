"""What jobs cost, and how they compare with DBOS and Celery. Run: ``python perf/jobs.py``.

- ``rate``: jobs per second that one process spawns, one worker runs, and the spawner reads the results of.
- ``start``: one job at a time, from the call that spawns it to the first line of its function.
- ``step/1``, ``step/3``: the CPU time of a step in all processes, with 50 jobs at once and so many voters.
- ``killed/worker``, ``killed/leader``: from ``kill -9`` of a job's worker until another one runs it.
- ``killed/dispatcher``: the pause after ``kill -9`` of a function's dispatcher, with 20,000 queued jobs.
- ``workers``: the CPU time, traffic and failed claims of a job with 32 workers, under four loads, beside Celery.
  ``times_the_other`` compares the CPU time with that of 4 workers. Nothing else may use the loopback interface.
- ``copies``: how often an argument of 5 MB crosses each link.
- ``memory/queue``, ``memory/stored``: the memory of a worker beside 100,000 queued jobs, and of a voter with 1 GB.
- ``output``: the delay from ``context.emit`` to a reader, while 100 jobs emit 50 tokens per second each.
- ``crowd``: the CPU time of a job among 100,000 queued and 10,000 waiting ones, to that among 1,000.
- ``delayed``: the CPU time of a job beside 100,000 delayed jobs, and while none is due, relative to that beside 1,000.
- ``keys``: the CPU time of a job in a queue with 10,000 concurrency keys, relative to that with 1,000.
- ``tenfold/steps``, ``tenfold/gather``, ``tenfold/jobs``: CPU time and memory for 9,990 steps of one job, in sequence
  or all at once, and for 32,000 jobs. ``times_the_other`` compares the cost of each with that at a tenth of the size.

The rivals are fetched into ``build/rivals``, and DBOS needs PostgreSQL's programs. ``--rival none`` leaves them out.
"""

from __future__ import annotations

from collections import defaultdict

from harness import jobs_rivals
from harness.runner import Channel, Job, Role, play_role, run_script


def play_ours(channel: Channel, job: Job) -> None:
    """A side of zmesh. The other systems' sides do not import it."""
    from harness import jobs_ours

    jobs_ours.ROLES[job.role](channel, job)


def main(argv: list[str]) -> int:
    """Play a side, or do what the command line says."""
    if play_role(argv, defaultdict[str, Role](lambda: play_ours, jobs_rivals.ROLES)):
        return 0
    from harness.jobs_run import run

    return run(argv)


if __name__ == "__main__":
    run_script(main)
