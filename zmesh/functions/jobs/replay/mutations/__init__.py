"""A replay skips a recorded step, so it must repeat the changes that the step made to its arguments.

- ``changes``: records what steps change in their arguments, and restores it.
- ``edits``: the stored form of such a change.
"""
