"""Clone: a key-value map that is replicated to every client (docs/patterns/clone.md).

A client loads a snapshot, and then applies the server's numbered updates. The client sends its own changes to the
server, which applies and publishes them. Two servers can form a failover pair: one is active, and the passive one keeps
a replica. The Binary Star pattern decides which server is active.

The protocol is 12/CHP (rfc.zeromq.org/spec/12, P. Hintjens), with three backward-compatible extensions:

- The server confirms each client's subscription, on a topic that is private to that client.
- A passive server can request each key's time to live.
- The server deduplicates changes by their UUID.

The package has these modules:

- ``handles``: the public classes.
- ``messages``: the wire format, and the names of the sockets.
- ``client_machine``: the client's state machine.
- ``server_machine``: the state machines of a single server and of a pair.
"""

from zmesh.patterns.clone.client_machine import Changed
from zmesh.patterns.clone.handles import AsyncCloneClient, AsyncCloneServer, CloneClient, CloneServer

__all__ = ["AsyncCloneClient", "AsyncCloneServer", "Changed", "CloneClient", "CloneServer"]
