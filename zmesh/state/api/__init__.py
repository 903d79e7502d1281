"""The public classes of shared state and locks, which nodes and clients have in common.

Each class checks and converts values, and passes the operation to a backend. The local backends use this node's stores.
The attached backends in ``zmesh.client.areas`` send requests to a node, which calls its local backends. Blocking
clients import these modules, so they must import neither asyncio nor a store.

- ``shared_state``: ``SharedState``, which is ``mesh.state``, and keys with a consistency level
- ``crdts``: counters, flags, registers, sets and maps
- ``watched_parts``: builds the values of a watched set or map from its changes
- ``strong_keys``: strong keys, fences and transactions
- ``basis``: what a write is based on, which tells an update from an overwrite
- ``retries``: when conflicting transactions run again
- ``locks``: ``Locks``, which is ``mesh.coordinator`` on a client, and ``Lock``
- ``held_locks``: the locks of the current task, which guard its writes
- ``codec``: how values are converted for storage
- ``timeouts``: the timeouts of operations and watches
"""
