"""A replay does not run a recorded step again, so it must reapply the step's changes to mutable arguments.

- ``changes``: records and reapplies these changes.
- ``edits``: the stored form of a change.
"""
