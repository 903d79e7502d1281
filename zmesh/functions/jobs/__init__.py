"""Jobs: calls of durable functions that outlive their caller and survive the loss of their worker.

There is no broker: the Raft store (Raft) is both the queue and the journal. Spawning a job writes its record and its
arguments there. Every node that serves the function runs a worker, which watches the unfinished jobs and claims one by
a transaction. The revision of that claim fences all later writes, so a worker that was wrongly presumed dead can
change nothing. A job records the result of each step. If its node dies, another worker runs the function again from
the top, and the recorded steps return at once.

The path of a job is ``Remote.spawn``, ``JobService``, ``JobStore.spawn``; and then, on any node that serves the
function, ``Worker``, ``Execution``. docs/design/19-jobs.md gives the reasons, and docs/spec/15-jobs.md the stored keys.

The caller's side:

- ``handle``: the public classes ``Job`` and ``Jobs``, which nodes and clients share.
- ``service``: ``JobService``, with which a node spawns, finds, lists and counts jobs.
- ``store``: ``JobStore``, the transactions behind both, and the watch that waiting callers share.
- ``options``: the priority, start time and time limit of one job.
- ``backlog``: the limit on the total size of a function's unfinished jobs.
- ``queries``: lists, counts and bulk changes, from a local copy of all statuses.

The worker's side:

- ``settings``: the schedule and the limits of a function.
- ``dispatch``: watches the queue on one worker, and offers its jobs to all.
- ``workers``: claims jobs, and hands them over when the node is drained.
- ``execution``: one attempt to run a job, from its claim to its outcome.
- ``replay``: the parts of an attempt: its history, its steps and waits, and their replay.
- ``wrappers``: steps for the functions and HTTP requests that a library calls and sends.

Both sides:

- ``status``: the public types of a job: its state, status and steps.
- ``records``: the keys and values in the Raft store.
- ``cron``: when a schedule is due, and its stored state.
- ``cron_syntax``: the accepted forms of schedules and time zones, with their errors and warnings.
- ``results``: the stored result of a job, with the JSON that a call would give.
- ``output``: the values that a job emits, and their readers.
- ``children``: the jobs that a job has spawned, which are retried and cancelled with it.
- ``diagnostics``: the attempts of a job with their tracebacks and logs, and the timeline of its steps.
- ``retention``: deletes the oldest ended jobs.
- ``retry``: writes and watches that survive an outage of the store or a full disk.
"""
