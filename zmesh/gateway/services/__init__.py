"""What the gateway does for a client, whichever protocol the client speaks.

HTTP, WebSocket, ZeroMQ, MCP, A2A and the commands of ``zmesh`` are frontends: they parse a request, call a service, and
format the result. A service wraps one part of the node's API together with the checks of the client's rights, so that
no frontend can forget a check or reveal more than another. Nothing here depends on Starlette.

- ``gateway.py``: what the requests of a frontend share: tokens, load, and the agents that send for clients.
- ``authorization.py``: tokens, the rights of a client, and the repeated checks of a running request.
- ``agents.py``: registering a client's agent, sending and broadcasting.
- ``functions.py``: which functions a client sees, calls in JSON, and errors as clients get them.
- ``external_functions.py``: the functions that clients serve.
- ``payloads.py``: marks MessagePack arguments, so that a client gets only declared classes and fields.
- ``values.py``: the encodings of the payloads that clients send, and messages as JSON values.
- ``jobs.py``: the jobs that a client may start, see and change.
- ``state.py``: reading, writing and watching shared state.
- ``subscriptions.py``: the capabilities and groups of a client's agent, which pause while they are forbidden.
- ``events.py``: the messages that wait for a client until it has handled them.
- ``topics.py``: listing topics, observing them, and subscribing to them for a client.
- ``durable_groups.py``: listing and deleting durable queue groups.
- ``summaries.py``: summarizes a payload in one readable line.
- ``mesh_view.py``: snapshots of the mesh with its rates, for the dashboard.
"""
