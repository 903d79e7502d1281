"""Mailboxes: where received messages wait, and how their handlers run.

Each agent has one mailbox. Messages arrive in *batches*. If the agent has a handler, it is called immediately, in the
callback that has read the frame, and becomes a task only if it suspends. Otherwise, or at the concurrency limit, the
batch waits in a bounded backlog. A message holds credit of its sender until it is handled, and a full mailbox either
makes its senders wait or drops messages, as the agent's ``Overflow`` says.

- ``mailbox``: ``Mailbox``, which decides whether a batch is handled at once or waits.
- ``runner``: the loops that call the handler.
- ``calls``: the concurrency slots and the credit that an agent's suspended calls use.
- ``start_schedule``: how many waiting messages get a handler in one tick of the event loop.
- ``task_reuse``: the fast path on which a handler's task continues with waiting messages.
- ``deferred``: the fast path for requests that need no task.
- ``table``: ``Mailboxes``, all mailboxes of a node, with the sweep for expired messages and stuck handlers.
- ``running``: the node's suspended handlers, their deadlines and keepalives.
- ``stopping``: which handlers a leaving node or a closing agent waits for.
- ``turns``: how a handler that blocks the event loop takes turns with the sockets.
- ``request_control``: a requester's CANCEL, CREDIT and WATCH records, and the loss of a requester.
- ``backlog``: the queue of waiting messages, and its limits.
- ``full_mailboxes``: the sender's side of those limits, where messages for a full mailbox wait.
- ``overfill``: the higher limit of an unread mailbox whose agent waits to send.
- ``outcomes``: how a handler's exceptions and unwanted results are reported.
- ``cycles``: the limit for handlers that send to themselves, which are exempt from backpressure.
- ``deadlocks``: whether the handlers that wait at that limit can ever continue.
- ``prefetch``: the waiting messages that a handler's thread may take in a row.
- ``reader``: iteration over an agent that has no handler.
- ``batches``: ``Batch``, and the ``CreditWindow`` that gets its credit back.
- ``interleaved``: the delivery of record groups whose messages alternate between agents.
- ``handlers``: eager start of handlers, and the sending of their replies, streams and failures.
"""
