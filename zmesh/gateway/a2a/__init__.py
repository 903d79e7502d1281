"""The frontend for agents of other vendors: the Agent2Agent protocol (A2A) 1.0, over JSON-RPC.

Each function of the mesh appears as an A2A agent at ``/a2a/NAME/``, with an *agent card* that describes it. The parts
of a client's message (text, data and files) become the function's arguments. An ordinary function answers with a
message, and a durable one with a *task*, which is a job. The gateway stores nothing, so any gateway can continue a
task.

- ``endpoint.py``: the routes, the agent cards, and the dispatch of methods.
- ``messages.py``: requests and errors, and the conversion between parts and values.
- ``tasks.py``: jobs as tasks.
"""
