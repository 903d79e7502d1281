"""The worker's side of jobs: how a node claims jobs, and when it hands them over.

- ``supervisor``: starts a worker for each durable function, and stops them when the node is drained.
- ``worker``: claims and runs the jobs that the dispatcher offers.
- ``registrations``: keeps a worker registered, and revokes the leases of dead workers.
- ``claim_request``: the transaction that claims one job.
- ``outcomes``: the transactions that store an attempt's result or failure.
- ``eviction``: ends the claims of a process that hangs.
- ``held_limits``: acquires and releases the permit and the concurrency key of a job.
- ``subprocesses``: kills the subprocesses for which a stopped job was waiting.
- ``watchdog``: reports a queue that makes no progress, and jobs that no worker can run.
"""
