"""Records what a job does, so that a later attempt can replay the job and take the same path.

A job's function is ordinary asyncio code that performs *operations*: it runs steps, sleeps, asks for input, spawns jobs
and waits for them. The function's path depends only on its arguments, the outcomes of these operations, and their
order. So each outcome is stored before the function sees it. A replay returns the stored outcomes in the same order.
No new operation starts before the replay has ended. docs/design/19-jobs.md gives the reasons.

``jobs/execution.py`` puts these modules together. Each imports only the modules that are listed after it:

- ``operations``: implements each kind of operation.
- ``scope``: runs or replays the operations of one *scope*, which is the body of the job or of one step.
- ``driver``: delivers a scope's outcomes in order, and detects code that no longer matches its history.
- ``recorder``: creates the history entries of a scope.
- ``matching``: decides which recorded call a call repeats.
- ``mutations``: records the changes that steps make to their arguments, and replays those changes.
- ``log``: collects and stores the last log records of an attempt.
- ``attempt``: what the scopes of one attempt share.
- ``journal``: writes entries and the status in batches, and enforces the limits of a history.
- ``running``: the state, the concurrency slot and the claim of an attempt.
- ``legacy``: the rules of the storage formats 3 to 6, and the keys of results.
- ``history``: the stored entries, and what a replay expects from them.
- ``timing``: tracks a job's tasks, and decides when they see an expired timer or a finished thread.
- ``names``: the names of operations, idempotency keys and child jobs.
- ``arguments``: keeps the defaults of a job's arguments as they were at its first start.
- ``errors``: stores an exception, and rebuilds it.
- ``classes``: finds the class of a recorded exception.
"""
