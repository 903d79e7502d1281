"""The parts below ``tables.py``: how durable messages are laid out in the journal, an SQLite file.

- ``rows``: ``StoredSpan``, and its encoding as a row with checksums.
- ``message_table``: the rows of the outbox or the inbox, and the last number of each sequence.
- ``sender_epochs``: which process numbered which part of a sequence.
- ``reassigned``: the work items that this node has given to other agents.
- ``dead_letters``: the messages that no handler could handle.
- ``members``: the members of the groups that this node publishes to.
"""
