"""The Raft store: a linearizable key-value store with transactions, leases and watches, like etcd.

Some machines of the mesh form a Raft group. Each *member* of the group is a replica of the store. The *voters* among
them elect the leader, and a write is committed once a majority of them has it. Every node has a client, which sends its
requests to the leader. The group is created on first use, and the leader chooses the members itself. An external etcd
can replace the group. Raft and the key-value state machine are in ``state/protocol``.

- ``store``: the ``StrongStore`` interface, and the local backend of strong keys
- ``locks``: locks and elections
- ``service``: ``StrongService``, which assembles the following parts on a node, and routes their messages
- ``client/``: sends requests to the leader, with retries and sessions
- ``availability``: whether a majority of the voters is up, and which machines to start if not
- ``placement``: which node runs which replica, and which should
- ``hosting``: takes and releases the replicas of this home directory, and routes their messages
- ``replica``: drives Raft, and applies its log
- ``server``: answers clients on behalf of a replica
- ``replica_lifecycle``: starts and removes the replica, and keeps a damaged or rolled-back one from voting
- ``histories``: saves and exchanges the data that reveals a rolled-back disk
- ``members``: founds the group, changes and announces its members, and leaves it
- ``voters``: which nodes should be members, and which should vote
- ``access_check``: the mesh's policy for requests
- ``disk``: the interface of a replica's disk, and its implementation in a file
- ``tables``: the SQLite tables of ``strong.sqlite``
- ``etcd_store``: ``StrongStore`` on an external etcd
"""
