"""Requests and streamed replies between agents.

A request is a record that expects a reply, which quotes the record's number. A request carries its remaining time, so
the deadline propagates to the requests that its handler makes, and a caller that stops waiting cancels the handler. A
request to a capability goes to an agent that the router chooses; an idempotent request can fail over or be hedged. If
workers limit their concurrency, the request waits at the caller until one of them grants a *slot*, so that it goes to
the first worker with spare capacity.

- ``requester``: sends the requests of one agent.
- ``failover``: an idempotent request that may go to several agents.
- ``streams``: the public ``Stream``, a reply that arrives item by item, which can resume at another agent.
- ``slot_requests``: the caller's side of concurrency slots.
- ``slots``: the worker's side of concurrency slots.

Replies are matched to their requests in ``messaging/pending_requests.py``.
"""
