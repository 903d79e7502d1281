"""What an attempt holds while it runs.

- ``claim``: writes the job's record, and rejects the writes of a worker that has lost the job.
- ``slot``: holds a concurrency slot, except while the job is suspended.
- ``lifecycle``: the states of an attempt, and its tasks.
"""
