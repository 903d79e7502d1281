"""The WebSocket frontend, with which a browser or a program acts as an agent of the mesh.

Client and gateway exchange *ops*: small JSON or MessagePack objects such as ``request``, ``answer`` or ``join``. The
ops belong to a *session*, which outlives its connection. Each side counts the ops that it has received, and keeps those
that it has sent until they are acknowledged. So after a reconnection both resume where they were, without losing or
repeating an op. docs/reference/websocket.md describes the protocol, and ``static/zmesh.js`` is its client.

- ``messages.py``: the ops, and their two encodings.
- ``endpoint.py``: the route ``/v1/socket``, its connections, and the table of sessions.
- ``session.py``: one client across its connections. It dispatches the client's ops.
- ``operations.py``: runs those ops, and sends the client's messages.
- ``delivery.py``: passes messages and calls of the mesh on to the client.
- ``flow_control.py``: the buffer of unacknowledged ops, the backlog of events, and backpressure for streams.
"""
