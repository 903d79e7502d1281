"""The clients' side of topics. ``zmesh.node.clients.topics`` carries out the requests.

- ``publishing``: sends an event as a request of its own, or adds it to a burst.
- ``bursts``: decides when a burst begins, and lists the running ones.
- ``burst``: queues events that follow each other quickly, for a thread.
- ``batch_sender``: that thread's requests, in which a slow topic holds back no other.
- ``blocking``: ``BlockingTopic``, ``BlockingSubscription`` and their backend.
- ``asynchronous``: the backend of an ``AsyncClient``.
- ``rendezvous``: how clients with their own nodes find each other on one machine.
- ``subscribing``: moves a subscription to a zmesh-node that has started.
"""
