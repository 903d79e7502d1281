"""One attempt to run a job: how it records what happens, and how a later attempt takes the same path again.

A job's function is ordinary asyncio code. Its path depends only on its arguments, on the outcomes of its *operations*
(steps, sleeps, questions, spawns and waits for other jobs), and on the order in which it sees them. So each outcome is
stored before the function sees it, and a replay hands out the stored outcomes in the stored order. No new operation
starts before the replay has ended. docs/design/19-jobs.md gives the reasons.

``jobs/execution.py`` puts these modules together. Each imports only the modules that are listed after it:

- ``operations``: what a step, a sleep, a question, a spawn and a wait for another job do.
- ``scope``: runs or replays the operations of one *scope*, which is the body of the job or of one step.
- ``driver``: delivers the outcomes of a scope in their order, replays that order, and detects divergence.
- ``recorder``: creates the history entries of a scope.
- ``log``: collects and stores the last log records of an attempt.
- ``attempt``: what the scopes of one attempt share.
- ``journal``: writes entries and the status in batches, and enforces the limits of a history.
- ``claim``: the job's record, and the fenced writes of the worker that has claimed it.
- ``slot``: holds a concurrency slot, except while the job is suspended.
- ``lifecycle``: the states of an attempt, and its tasks.
- ``history``: the stored entries, and what a replay expects from them.
- ``timing``: the tasks of a job's code, and when that code sees an expired timer or a finished thread.
- ``names``: the names of operations, idempotency keys and child jobs.
- ``mutations``: records what steps change in their arguments, and restores it.
- ``arguments``: keeps the defaults of a job's arguments as they were at its first start.
- ``errors``: stores an exception, and rebuilds it.
- ``classes``: finds the class of a recorded exception.
"""
