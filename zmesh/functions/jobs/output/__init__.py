"""The output of a job: an append-only log that ``Context.emit`` writes and ``Job.stream`` reads.

- ``batches``: the stored form of the log, and its limits.
- ``writer``: appends the values of one attempt, and reconciles them with those of earlier attempts.
- ``reader``: follows the log from a position until the job has finished.
"""
