"""Operations on many jobs at once: lists, counts, and bulk changes.

- ``filters``: which jobs to list, retry or cancel.
- ``index``: a local copy of all statuses, which answers the queries.
- ``bulk``: retries or cancels all jobs that match a filter.
"""
