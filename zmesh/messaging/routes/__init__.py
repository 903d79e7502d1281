"""Routing: which agent gets a message that is addressed to a capability.

Load balancing is done by the sender, without a broker. Each node knows from the registry which agents offer a
capability, and chooses among them by the strategy that the caller names. It avoids agents whose circuit breaker is
open, and nodes that are late with their acknowledgements. Routes are cached until the mesh changes.

- ``router``: the candidates for each capability, their load and their circuit breakers.
- ``homes``: the node and the outbox of an agent id.
- ``id_claims``: whether an agent may send, or another node owns its id.
- ``appender``: the wait for room in a route's outbox.
- ``cache``: the cached routes of an agent, which are the fast path of ``Agent.send``.
- ``addresses``: whether the agent that has an id now matches the address of a waiting message.
- ``reassignment``: gives messages for a capability to another agent when the chosen one stops.
- ``moved_batch``: such messages on their way, and the answers for their receipts.
- ``key_order``: keeps the messages of a routing key in order while some of them move.
- ``readiness``: the wait for a receiver, for ``wait_for_ready=True``.
- ``cyclic_sends``: the messages that a handler sends to its own agent or capability.
- ``load_reports``: how busy agents are, as heartbeats report it.
- ``slow_peers``: detects late nodes sooner than the failure detector does.
"""
