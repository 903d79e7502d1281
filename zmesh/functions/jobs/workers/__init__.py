"""The worker's side of jobs: which node runs which job, and when it lets a job go.

- ``supervisor``: starts a worker for each durable function, and stops them when the node is drained.
- ``worker``: registers itself, tracks which jobs are free, and claims them.
- ``claim_request``: the transaction that claims one job.
- ``eviction``: ends the claims of a process that hangs.
- ``ready_queue``: the order in which a worker claims free jobs.
- ``delay_queue``: the jobs that wait for their start time.
- ``key_limiter``: the mesh-wide limit on jobs with the same concurrency key.
- ``rate_limiter``: the mesh-wide limit on how often jobs start.
- ``scheduler``: spawns the jobs of a cron schedule.
- ``subprocesses``: kills the subprocesses for which a stopped job was waiting.
- ``watchdog``: detects a queue that makes no progress, and reports it and the jobs that no worker can run.
"""
