"""The node's side of clients (docs/design/18-blocking-client.md, docs/spec/17-clients.md).

A client describes each call as a ``Request`` with encoded arguments. An attached client sends it over a Unix socket to
a node of its machine; a client with a node of its own hands it over directly. Either way ``Operations`` carries it out
with the node's local backends. ``zmesh.client`` has the other side.

- ``messages``: the messages on the socket, and their framing. Clients import this module.
- ``local_nodes``: where the nodes of a process register for its clients, which import it too.
- ``operations``: passes a request to the module for its area.
- ``server``: accepts clients, and runs their requests with flow control.

The areas:

- ``agents``: the registry, and messages to agents.
- ``functions``: calls, streams and descriptions of functions.
- ``topics``: publishing and subscribing.
- ``jobs``: spawns, reads and changes jobs.
- ``state``, ``locks``: shared state and locks. ``state_messages`` has their payload, which clients import too.
"""
