"""The client's side of each area of the API: its attached backend, and its blocking classes.

Each module is loaded on first use, and imports neither asyncio nor a node. The module of the same name in
``zmesh.node.clients`` carries out its requests.

- ``agents``: the registry, and messages to agents.
- ``registry_watch``: the watch of the registry, which continues on the next node.
- ``jobs``: the backends of ``Job`` and ``Jobs``.
- ``state``, ``locks``: the backends of shared state and of locks.
- ``blocking_state``: the blocking classes of shared state and of locks.
"""
