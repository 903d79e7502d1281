"""The tasks, timers and threads of a job's code, whose order a replay must reproduce.

- ``tasks``: identifies the tasks of a job's code, and hooks into the event loop for their timers and threads.
- ``clock``: keeps the time of a job or step, and decides when its code sees expired timers and finished threads.
- ``wakeups``: the stored form of expired timers and finished threads.
"""
