"""Monitoring and administration of the mesh: the node's side of commands such as ``zmesh doctor`` and ``zmesh audit``.

A mesh has no central server that an operator could query. Instead each node knows its own part, and any node can
collect the whole picture by calling the others through ``NodeRpc``. So most classes here are both client and server of
one kind of request. Their results name the nodes that did not answer.

- ``activity``: the statistics, problems and lost messages of each node.
- ``history``: the rate, errors, latency and queue of each function over the last hour.
- ``topic_list``: the publishers, subscribers and rates of topics.
- ``stall_detection``: finds stalled links, blocked event loops and failing agents.
- ``connectivity``: asks other machines to dial this node.
- ``one_way``: explains peers to which connections work in only one direction.
- ``policy``: puts the access policy in force, and reports which nodes have it.
- ``propagation``: checks which machines have the authority's decisions.
- ``inventory``: the list of all machines that were ever admitted.
- ``recovery``: recovers the Raft store from a surviving replica.
- ``pairing``: admits a nearby machine by a short code.
- ``auditor``: writes the audit log.
- ``refusals``: rate-limits the audit entries for refused clients.
- ``client_commands``: does the same for the actions of clients with a token.
- ``witness``: countersigns the audit logs of other nodes.
- ``audit_search``: searches the audit logs of all machines.
"""
