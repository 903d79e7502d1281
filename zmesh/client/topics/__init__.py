"""The clients' side of topics. ``zmesh.node.clients.topics`` carries out the requests.

- ``publishing``: sends single events as requests, and bursts in batches from a thread.
- ``blocking``: ``BlockingTopic``, ``BlockingSubscription`` and their backend.
- ``asynchronous``: the backend of an ``AsyncClient``.
- ``rendezvous``: how clients with their own nodes find each other on one machine.
- ``subscribing``: moves a subscription to a zmesh-node that has started.
"""
