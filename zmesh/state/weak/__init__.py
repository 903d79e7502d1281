"""The weak store: shards of CRDTs that any node can write, and that converge by anti-entropy.

Each shard is stored on three machines, by its *replicas*. Any other node that uses it keeps a temporary copy. A write
changes the local copy in memory, is committed to the disk, in a burst together with other writes, and only then
is sent to the other copies. Copies also compare digests periodically, which repairs whatever was lost. The algorithms
are in ``state/protocol``; this package connects them to the network, the disk and the mesh's policy.

- ``store``: ``WeakStore``, which opens and closes everything, and gives users the copy to read or write
- ``usage``: the shards that local users have open, and the keys that they watch
- ``copy_loader``: fetches the other nodes' writes before a copy is first used
- ``noticed_writes``: makes an access wait for the writes that other nodes have announced
- ``write_inquiries``: asks a writer whether such a write is lost
- ``provisional``: keeps a default that is written offline from replacing the real value
- ``replicator``: drives anti-entropy: messages, connections and effects
- ``committer``: group commit of all shards to the disk
- ``expiry``: keeps the length of ttls when clocks differ or are set
- ``quorum_queue``: limits the QUORUM operations in flight
- ``quorum_timers``: their polls and time limits
- ``read_batches``: lets them share the messages of their reads
- ``storage_nodes``: which live nodes may store shards
- ``shard_map``: which nodes store each shard, as this node knows it
- ``placement_epochs``: agreement on that placement, through the Raft store
- ``recovery``: what a node does if its disk is empty, damaged or rolled back
- ``rollback_detection``: the records from which a node detects that its disk was rolled back
- ``access_check``: the mesh's policy for calls and messages
- ``redaction``: keeps values that this node may not read off its disk
- ``disk``: the interface of the disk, in a file or in memory
- ``redo_log``: keeps this node's writes from a kill until they are committed
- ``unconfirmed_writes``: reports the writes that a node without a disk could not hand over
- ``exit_guard``: hands those writes over if the program ends without leaving the mesh
- ``tables``: the SQLite tables of ``state.sqlite``
"""
