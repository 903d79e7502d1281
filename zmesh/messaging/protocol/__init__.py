"""The messaging protocols without I/O: wire formats and state machines.

Nothing here opens a socket, reads a clock or waits. A state machine gets the time and a message as arguments, and
returns *effects* that its driver, in a sibling package, carries out. So the same code runs in a node, in unit tests and
in the simulator. docs/spec/ specifies the formats.

- ``frames``: the frames of links and topics.
- ``control_codec``: the control messages between nodes.
- ``progress``: the progress report of a handler.
- ``session``: ordered delivery between two nodes: numbers, acknowledgements, credit and reassembly.
- ``congestion``: how many bytes a link may have in flight, so that urgent messages pass on slow paths.
- ``streams``: flow control for streamed replies.
- ``backpressure``: priority queues, and backpressure for a single full mailbox.
- ``balancing``: load balancing, circuit breakers, failover and hedging.
- ``loss_log``: a bounded log of lost messages.
- ``topics``, ``topic_subscriber``: the two sides of reliable publish/subscribe.
- ``topic_effects``: what the publisher's side asks its driver to do.
- ``subscriber_state``: what a publisher knows about one subscribing node.
- ``withheld_subscribers``: the subscribers that get no new frames, and how they catch up.
- ``paths``: the window and the measure of progress that all topics share towards one subscribing node.
- ``kept_frames``: the frames that a publisher keeps for subscribers in an outage.
- ``replay``: retained messages, and their replay to agents that join late.
- ``arrivals``: whether a missing frame of a topic may still be in transit.
- ``topic_codec``: published messages that are sent over a link.
- ``trees/``: epidemic broadcast trees, and their wire format.
- ``durable/``: the sender's and the receiver's side of durable messages.
"""

__all__: list[str] = []
