"""The algorithms and wire formats of shared state, without I/O.

Nothing here reads a clock, a socket or a file. Time and randomness are arguments, and a state machine returns *effects*
(send this, store that) for its driver to carry out. So the simulator and the tests run the same code as a real node.
The drivers are in ``state/weak`` and ``state/strong``, and docs/spec/09 to 12 specify the formats.

For the weak store:

- ``crdt``: a shard, the delta CRDT that all value types are built on
- ``causal_context``: the ids of writes, and the set of those that a copy has seen
- ``crdt_values``: how the items of a key are read as a value, and the clock that orders writes
- ``anti_entropy/``: how the copies of a shard become equal
- ``anti_entropy_messages``: its messages
- ``anti_entropy_codec``: the encoding of its messages, and of stored rows
- ``interests``: which changes of a shard each observer gets, and which part it compares
- ``notice_table``: the notices of recent writes that a node knows, and which of them it passes on
- ``notice_codec``: their encoding
- ``placement``: which nodes store a shard, how shards move, and quorums

For the Raft store:

- ``raft/``: the replicated log
- ``kv_store``: the key-value store that the log's commands build, with leases and watches
- ``kv_watchers``: finds the watchers of a changed key
- ``lease_clocks``: how the leader and the holder time a lease
- ``key_expiry``: how keys with a ttl expire on time although leaders change
- ``kv_codec``: the encoding of Raft's messages, of commands, and of client requests
- ``chunks``: the keys and the reference of a value that is stored in chunks
- ``recovery``: the ids of recovered groups, and the state that such a group starts with

For both:

- ``ordered_keys``: the index of keys by prefix
"""
