"""Typed remote procedure calls: Python functions that any program in the mesh can call (docs/reference/functions.md).

This is a thin layer on requests. A served function is an agent whose capability is the function's name, and a call is
a request to that capability, so routing, deadlines, cancellation and the policy all come from ``zmesh.messaging``. This
package adds the types: the function's annotations decide how arguments and results are encoded and validated. A call
goes from ``Remote`` through ``Agent.request`` to ``FunctionServer``. A durable function can also be spawned as a job.

- ``decorator``: ``@zmesh.function``, ``@zmesh.actor`` and their options.
- ``service``: ``FunctionService``, through which a network serves and calls functions.
- ``callee``: what a caller knows of a function, and the options of its calls.
- ``remote``: the caller's side: ``Remote`` and its variants, with ``map``, ``all`` and ``spawn``.
- ``backends/``: the implementations of ``Remote`` and ``Job`` on a node.
- ``server``: the serving side: the handler of a function's agent.
- ``subscribers``: the handler of the agent that calls a ``@zmesh.subscriber``.
- ``middleware``: ``@zmesh.middleware``, and how it runs around calls, jobs and steps.
- ``thread_pool``: the threads in which a plain ``def`` runs.
- ``read_ahead``: passes the items of a sync generator from its thread to the event loop.
- ``context``: the call or job behind a ``Context``: progress, cancellation, and the steps of a job.
- ``steps``: the identity of a job's step, and the encoding of its result.
- ``plain_values``: checksums of a step's arguments, without their timestamps and random ids.
- ``catalog``: which functions the mesh has, who serves them, and their descriptions.
- ``signatures``: encodes and validates the arguments and the result of one function.
- ``schemas``: the JSON schemas of those arguments and results.
- ``introspection/``: what agent frameworks and language models learn about a function.
- ``exceptions``: how an exception in ``raises`` is serialized and rebuilt.
- ``actors/``: serves the classes with ``@zmesh.actor``.
- ``jobs/``: durable jobs. It is imported only when a program first uses one.
"""
