"""What simulated nodes store on their hosts' disks.

``CommitLog`` is an append-only file of records. The Raft store, the weak store and the journal of durable messages each
keep their data in memory, append every change to such a log, and replay it at the next start. As on a real machine, the
disk may lose what was not synced when the process or the power ends.

- ``commit_log``: the log, and crashes in the middle of a commit
- ``raft_replica``: the log and the snapshots of the Raft store
- ``shards``: the shards of the weak store
- ``message_journal``: durable messages
"""
