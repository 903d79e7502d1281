"""SQLite files for data that outlives the process: durable messages, the weak store and the Raft store.

Each such file is a *journal*. One process has it open, and one thread writes it, with group commit: all tasks that are
submitted during an fsync share the next transaction. A task is reported as done only after its fsync, so every
confirmed write survives a crash or a power failure. This package knows nothing of what the rows mean. A component
brings its own ``Schema`` and the functions that read and write its tables. Nothing here uses an event loop.

- ``journal``: ``Journal``, the writing thread with group commit, and online copies for backups
- ``files``: opening, checking and replacing a file; marking and reporting damaged files
- ``connections``: connections that a forked child cannot harm, which Titanic uses too
- ``reserve``: disk space that is set aside, so that deleting still works on a full disk
- ``encryption``: the storage key of a mesh, and connections to encrypted files
"""
