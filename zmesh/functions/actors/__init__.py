"""Typed actors: classes with ``@zmesh.actor``, which have one instance per key (docs/reference/actors.md).

Each method is served as an ordinary function with one more argument, ``key``, so every caller of functions can call
actors. The node that receives a call runs it if it owns the key, and forwards it to the owner otherwise. Ownership,
turns and leases come from ``zmesh.coordinator.keyed``.

- ``host``: ``ActorHost``, which routes the calls of one class, and runs them in the turns of their keys.
- ``server``: the ``FunctionServer`` of one method, and the call behind its ``Context``.
- ``state``: the encoding of an instance, and its entry in the Raft store.
- ``events``: the events that a call publishes after its state is stored.
- ``deadlocks``: the calls that an actor makes, which may end up waiting for that actor.
"""
