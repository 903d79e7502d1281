"""Jobs: calls of durable functions that outlive their caller and survive the loss of their worker.

There is no broker: the Raft store is both the queue and the journal. Spawning a job writes its record and its arguments
there. Every node that serves the function runs a worker. One elected worker, the dispatcher, watches the unfinished
jobs, and offers each to a worker with a free slot, which claims it in a transaction. The revision of that claim fences
all later writes, so a worker that was wrongly presumed dead can change nothing. A job records the result of each step.
If its node dies, another worker runs the function again from the top, and the recorded steps return at once.

A job passes through ``Remote.spawn``, ``JobService`` and ``JobStore.spawn`` on the caller's node, and then through
``JobDispatcher``, ``Worker`` and ``Execution``. docs/design/19-jobs.md gives the reasons, and docs/spec/15-jobs.md the
stored keys.

The caller's side:

- ``handle``: the public classes ``Job`` and ``Jobs``, which nodes and clients share.
- ``service``: ``JobService``, with which a node spawns, finds, lists and counts jobs.
- ``store``: ``JobStore``, the transactions behind both.
- ``options``: the priority, start time and time limit of one job.
- ``backlog``: the limit on the total size of a function's unfinished jobs.
- ``queries``: lists, counts and bulk changes, from a local copy of all statuses; the watch that waiting callers share.

The worker's side:

- ``settings``: the schedule and the limits of a function.
- ``dispatch``: elects the dispatcher, which watches the queue, applies the limits, and offers the jobs.
- ``workers``: claims jobs, and hands them over when the node is drained.
- ``execution``: one attempt to run a job, from its claim to its outcome.
- ``replay``: the parts of an attempt: its history, its steps and waits, and their replay.
- ``wrappers``: records a library's function calls and HTTP requests as steps.

Both sides:

- ``status``: the public types of a job: its state, status and steps.
- ``records``: the keys and values in the Raft store.
- ``cron``: when a schedule is due, and its stored state.
- ``cron_syntax``: the accepted forms of schedules and time zones, with their errors and warnings.
- ``results``: the stored result of a job, with the JSON that a call would give.
- ``output``: the values that a job emits, and their readers.
- ``children``: the jobs that a job has spawned, which are retried with it.
- ``cancellation``: cancels a job together with its descendants.
- ``diagnostics``: the attempts of a job with their tracebacks and logs, and the timeline of its steps.
- ``retention``: deletes the oldest ended jobs.
- ``ended_list``: finds the ended jobs that exceed a limit, without reading all of them.
- ``retry``: writes and watches that survive an outage of the store or a full disk.
"""
