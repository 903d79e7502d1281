"""Shared state: the Distributed State Manager behind ``network.state``.

There are two stores. The *weak* store splits its keys into 64 shards and keeps each on three nodes. Its values are
CRDTs, so any node can write at any time, even in a partition, and all copies converge. It serves the consistency levels
EVENTUAL, CAUSAL and QUORUM. The *Raft* store is a replicated, linearizable key-value store like etcd. It serves STRONG,
and the locks, elections and jobs of other components. docs/reference/state.md has the details, and
docs/design/10-shared-state.md the design.

- ``api/``: the public classes that nodes and clients have in common
- ``state``: ``State``, the interface for users
- ``local_state``: its backend, which authorizes each operation and chooses the store
- ``host``: assembles both stores on a node
- ``values``: the local backend of counters, flags, registers, sets and maps
- ``versioned``: the bytes of ``put`` and ``get``, and their conflicts
- ``strong_names``, ``markers``: make one name one key, whichever store has its value
- ``key_watches``: lists and watches those keys
- ``sealed_values``: encrypts them end to end, and keeps them so when they are rewritten
- ``documents``: shared Yjs documents
- ``notices``: lets the receiver of a message read what its sender has written
- ``consistency``: how each consistency level reads and writes
- ``causal_history``: the writes that a node has seen at the level CAUSAL, and their announcement to other nodes
- ``fencing``: refuses the writes of a task that has lost its lock
- ``lost_writes``: gives up CAUSAL writes that were lost with their writer
- ``large_values``: writes the large values of jobs and actors in chunks, and deletes unused chunks
- ``budget``: how full the Raft store or etcd is, and when new work is refused
- ``channel``: messages between the stores of different nodes
- ``flow_control``: limits the large values in flight between the Raft store and its clients
- ``value_references``: references to the values that a Raft replica keeps on its disk
- ``storage``: what the stores need from a node's home directory
- ``home_names``: which programs of one home take over from each other, although their machine names differ
- ``pacing``: when a loop of reads and writes yields to the event loop
- ``lazy_start``: loads the stores on first use, so that short programs start quickly
- ``backup``: backup and restore of the stores' files
- ``weak/``, ``strong/``: the two stores, with their disks and timers
- ``protocol/``: their algorithms and wire formats, without I/O

This file imports nothing, because ``storage`` and ``lazy_start`` are loaded without the stores.
"""
