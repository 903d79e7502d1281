"""Makes a replayed job see its tasks, timers and threads in the same order as the original run did.

- ``tasks``: identifies a job's asyncio tasks, and hooks into the event loop to track their timers and threads.
- ``clock``: keeps the time of a job or step, and decides when to tell the job that a timer or thread has finished.
- ``wakeups``: defines how those timer and thread events are stored.
- ``selection``: finds the pending timers and threads that correspond to the stored events.
- ``deadlines``: keeps the length of sleeps and timeouts when the wall clock is set.
"""
