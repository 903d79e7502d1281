"""What the gateway does for a client, whichever protocol the client speaks.

HTTP, WebSocket, ZeroMQ, MCP, A2A and the commands of ``zmesh`` are frontends: they parse a request, call a service, and
format the result. A service wraps one part of the node's API together with the checks of the client's rights, so that
no frontend can forget a check or reveal more than another. Nothing here depends on Starlette. Authorization, and
the services for state and topics, are in ``zmesh.frontend``.

- ``gateway.py``: what the requests of a frontend share: tokens, load, and the agents that send for clients.
- ``agents.py``: registering a client's agent, sending and broadcasting.
- ``functions.py``: which functions a client sees, calls in JSON, and errors as clients get them.
- ``external_functions.py``: the functions that clients serve.
- ``payloads.py``: marks MessagePack arguments, so that a client gets only declared classes and fields.
- ``values.py``: the encodings of the payloads that clients send, and messages as JSON values.
- ``jobs.py``: the jobs that a client may start, see and change.
- ``subscriptions.py``: the capabilities and groups of a client's agent, which pause while they are forbidden.
- ``mesh_view.py``: snapshots of the mesh with its rates, for the dashboard.
"""
