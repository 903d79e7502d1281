"""What a job stores for the people who inspect it. No replay depends on it.

- ``attempts``: the keys and values of a job's attempts and their logs.
- ``differences``: the arguments in which a blocked job differs from its history.
- ``labels``: stack frames that name their job, so that the stack dump of a hung worker identifies the job.
- ``timeline``: the latest steps of a job, without their results.
"""
