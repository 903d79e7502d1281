"""Operations on many jobs at once: lists, counts, waits, and bulk changes.

- ``filters``: which jobs to list, retry or cancel.
- ``index``: a local copy of all statuses, which answers the queries.
- ``bulk``: retries or cancels all jobs that match a filter.
- ``known_workers``: the live workers of a function, as a caller last read them.
- ``status_watch``: the watch that waiting callers share.
"""
