"""Clients: programs that call functions and serve none (docs/design/18-blocking-client.md).

A client attaches to a node of its machine over a Unix socket, and is not a member of the mesh. If there is no such
node, it starts its own. Either way it encodes arguments and decodes results itself, and hands the node a ``Request``,
which ``zmesh.node.clients`` carries out.

An attached blocking client imports only the modules of the first two lists, which import neither asyncio nor a node.

- ``sender``: the interface through which backends send requests, and its blocking implementation.
- ``areas``: the attached backend of each area of the API.
- ``stub``: turns the calls of one function into requests, and their replies into values.
- ``attachment``: finds a node that accepts this client, and waits for one that restarts.
- ``connection``: the state of one connection to a node, without I/O.

``zmesh.connect()``:

- ``blocking``: ``connect`` and ``BlockingClient``, which chooses the node for each call.
- ``blocking_remotes``: the blocking counterparts of ``Remote``, ``RemoteStream`` and ``Job``.
- ``blocking_jobs``: the blocking counterpart of ``Jobs``.
- ``request_queue``: runs the requests of one call, map or stream, and resends them if their node has exited.
- ``pool``: blocking I/O on a pool of connections.

``zmesh.AsyncClient``:

- ``async_client``: ``AsyncClient``, and its remotes.
- ``async_channels``: carries the client's requests to the attached node, or to the client's own node.

``topics/`` publishes and subscribes for both clients.

A client's own node:

- ``own_node``: that node's settings, and the errors that it raises while it has no peers.
- ``node_thread``: the thread with the node of a blocking client, and its shutdown.
- ``portal``: runs coroutines in a node's loop on behalf of other threads.
"""
