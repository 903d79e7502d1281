"""Tracks the changes that a job's steps make to their mutable arguments.

For example, a step may append to a list that the job passed in. A replay skips the step, but must still update the
list.

- ``steps``: connects the changes of one step with the job's history.
- ``changes``: records and reapplies these changes.
- ``edits``: the stored form of a change.
"""
