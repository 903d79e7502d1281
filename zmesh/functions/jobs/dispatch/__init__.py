"""The dispatcher of a function: the one worker that watches the queue, and decides which worker gets which job.

- ``election``: chooses the dispatcher, and replaces one that does not respond.
- ``messages``: what workers and their dispatcher send each other.
- ``client``: a worker's side of its session with the dispatcher.
- ``dispatcher``: offers each ready job to one worker with a free slot.
- ``job_queue``: the dispatcher's copy of the unfinished jobs.
- ``ready_queue``: the order in which jobs are offered.
- ``delay_queue``: the jobs that wait for their start time.
- ``key_limiter``: the mesh-wide limit on jobs with the same concurrency key.
- ``rate_limiter``: the mesh-wide limit on how often jobs start.
- ``scheduler``: spawns the jobs of a cron schedule.
"""
