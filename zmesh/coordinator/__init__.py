"""The Network Coordinator: reacts to changes of the membership, and runs work on exactly one node of the mesh.

The package has two halves. The first belongs to every node: it applies the membership's events to the links and the
registry, recognises partitions, and drains the node for maintenance. The second is ``network.coordinator``, which is
built on the Raft store and imported with it, on first use. Its singletons, periodic tasks and keyed agents share one
idea: a node may work only while it holds a lease. Leases are long, so that a blocked event loop keeps its work.
Failover is still quick, because the next node revokes the lease of a node that seems dead
(docs/design/15-work-done-once.md).

On every node:

- ``member_events``: turns the control plane's notices into changes of the registry, links and subscriptions.
- ``partitions``: distinguishes nodes that are cut off from nodes that have died.
- ``drain``: takes a node out of service, and waits until its work is done.
- ``machine_drain``: drains all programs of a machine, including those that start later.
- ``shutdown``: the grace period in which running work finishes before the node leaves.
- ``leave_notices``: tells the peers of a leaving node to send it no more work.

On the Raft store:

- ``coordination``: ``Coordination``, which is ``network.coordinator``: locks, elections, and the features below.
- ``singletons``: tasks that run on one node at a time.
- ``periodic``: a singleton that runs a function at an interval.
- ``keyed/``: virtual actors, which are addressed by a key and spread over the nodes.
- ``leases``: adapts how long the renewal of a lease is valid.
- ``crash_backoff``: delays work that keeps crashing its process.
- ``processes``: which processes are alive, and whose leases may be revoked.
- ``retry``: retries a request until the Raft store is available. Jobs use it too.
"""
