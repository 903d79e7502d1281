"""The client of the Raft store: sends commands, reads, leases and watches to the members of its group.

- ``store``: ``StrongClient``, the entry point
- ``requests``: finds the leader, and retries
- ``watches``: moves watches between members
- ``held_leases``: renews the leases of this node, also in etcd
- ``authorized_store``: applies the policy of the mesh above a store that does not, for jobs in etcd
"""
