"""The ZeroMQ frontend, for programs in any language that has ZeroMQ (docs/spec/18-zeromq-frontend.md).

To its clients, the frontend is a Majordomo broker on one CURVE socket. Its services are the functions of the mesh, and
built-in ones such as ``zmesh.publish``. A Majordomo worker becomes a function. A client's public key stands for a
token. The frontend needs none of the HTTP libraries.

- ``server.py``: admits keys, and has a session for each connection.
- ``session.py``: queues and answers the requests of one connection.
- ``messages.py``: the frames of Majordomo, and the encodings of their bodies.
- ``operations.py``: function calls and the built-in services.
- ``arguments.py``: the arguments of those services.
- ``delivery.py``: subscriptions, and the acknowledgements of their events.
- ``agents.py``: the agent that a client has registered.
- ``workers.py``: a Majordomo worker as a function of the mesh.
"""
