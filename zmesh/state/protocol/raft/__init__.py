"""Raft: a log that is the same on all members of a group (docs/design/10-shared-state.md, docs/spec/09-raft.md).

The voters elect a leader. The leader appends commands to its log and replicates them, and a command is committed once a
majority has it on disk. As in etcd-io/raft, the state machine does no I/O: each input to ``Raft`` returns effects,
which the driver carries out in order. It has pre-votes, learners, joint consensus, leadership transfer, ReadIndex and
snapshots.

- ``node``: ``Raft``, the entry point, with elections and the roles of follower and candidate
- ``leader``: replication, commits, reads and changes of members
- ``log``: the state that all roles share: term, vote, log, and how much of that state is on disk
- ``messages``: all inputs and outputs
- ``rollback_detection``: notices a member whose disk was rolled back
"""
