"""Work on the files of a machine while its nodes run: backups, restores, dead letters, and redaction.

A running node locks its SQLite journals, so no other process can safely read or change them. A command therefore asks
the node through a Unix socket, and touches only the files of stopped nodes itself.

- ``dead_letters``: lists, replays and purges the dead letters of all nodes.
- ``letter_counts``: remembers how many dead letters the stopped nodes have.
- ``file_service``: that socket, with its server and its client.
- ``backup``: a consistent snapshot of all nodes of a machine, in one file.
- ``restore``: unpacks a backup, and marks its data as stale.
- ``redaction``: removes values that the policy forbids from the files of stopped nodes.
"""
