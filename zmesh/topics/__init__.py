"""Typed publish/subscribe: ``mesh.topic(name, Type)`` and ``@zmesh.subscriber`` (docs/reference/topics.md).

This is a thin layer on groups. A topic is a group, a subscription is an agent that has joined it, and a value is
serialized like an argument of a function. Delivery, backpressure and the policy all come from ``zmesh.messaging``.

Clients import the first four modules, which therefore import neither asyncio nor a node.

- ``topic``: ``Topic``, ``Subscription`` and ``Event``, which serialize and check values.
- ``backend``: what those classes need from a node, in terms of bytes.
- ``class_names``: keeps an event's class if the subscriber's type is wider than the publisher's.
- ``decorator``: ``@zmesh.subscriber``. ``zmesh.functions.subscribers`` serves the decorated functions.
- ``local``: the backend on a node, which also serves the node's clients, its gateway and its commands.
- ``reader``: reads the batches of a subscription in asyncio, with a timeout.
- ``retained``: the newest value of each topic and key, in the weak store.
- ``handover``: moves a decorated function's subscription to the next worker process.
"""
