"""The tasks, timers and threads of a job's code, whose order a replay must reproduce.

- ``tasks``: identifies the tasks of a job's code, and hooks into the event loop for their timers and threads.
- ``clock``: the time of a scope, and when its code sees an expired timer or a finished thread.
- ``wakeups``: the stored form of expired timers and finished threads.
"""
