"""Message passing: how a payload gets from one agent to another, on this node or on a peer.

An *agent* is an addressable actor. What it sends is appended to an *outbox*, which numbers each message as a *record*.
Once per tick of the event loop, the outbox is flushed as one *frame* over the *link* to the receiver's node. That node
acknowledges the frame and puts its messages into the receiver's *mailbox*, which calls the handler. Flow control is by
*credit*: a sender may be only one window of bytes ahead of the handlers, so a slow receiver causes backpressure instead
of unbounded queues. Requests, streams, groups and durable messages are built on this path.

Modules:

- ``agent``: the public ``Agent``, with the fast paths of sending. Start reading here.
- ``sender``: ``MessageSender``, the slow paths of sending.
- ``agent_manager``: ``AgentManager``, which registers and announces the agents of a node.
- ``outbox``: the send buffer, routes, and the message objects that handlers receive.
- ``kept_work``: the messages to capabilities that an outbox keeps until they have begun.
- ``waiters``: ``SendQueue``, and the tasks that wait for its credit, a lock or an acknowledgement.
- ``received``: builds the message objects from incoming records.
- ``pacing``: whether a message is sent at once, with the next batch, or coalesced with a dense stream.
- ``send_meter``: counts what each agent sends, while a dashboard is open.
- ``socket_waits``: how long a frame has waited in this node's socket, which counts towards TTLs and deadlines.
- ``pending_requests``: requests that await a reply, and deadline propagation.
- ``job_work``: the flag of requests that a job is waiting for, which a full store admits.
- ``runtime``: ``NodeRuntime``, the clocks, limits and counters that all messaging code shares.
- ``validation``: checks of users' arguments, and ``SendOptions``, a message's validated options.
- ``definitions``: where a handler is defined, and the warning when a notebook defines it again.
- ``denials``: what the access policy forbids this node to serve is paused, reported, and resumed.
- ``linger``: the wait of a leaving node for its last messages.
- ``losses``: counts and logs the messages that were not delivered or not handled.
- ``pending_returns``: messages that are lost unless their sender gives them to another agent.
- ``stalls``: reports a full mailbox that is not read while a sender waits for it.
- ``explain``: ``AgentNetwork.why``, which finds out what happened to a message.
- ``tracing``: OpenTelemetry spans and trace propagation.

Packages:

- ``protocol``: wire formats and state machines, without I/O.
- ``links``: sessions with peers, and the dispatch of incoming records.
- ``mailboxes``: queues of received messages, and the execution of handlers.
- ``routes``: load balancing among the agents with a capability.
- ``rpc``: requests, streamed replies, failover and concurrency slots.
- ``groups``: publish/subscribe, queue groups and broadcasts.
- ``durable``: messages that survive restarts.
"""
