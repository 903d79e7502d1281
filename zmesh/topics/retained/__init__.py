"""The retained values of typed topics: the newest of each topic and key, in the weak store (docs/design/09-groups.md).

A publishing node retains its values in memory, as the byte-level API does, and also writes them to a *retained-value
server*: one of a few nodes that use the weak store on behalf of all others. A subscribing node reads from these
servers, and keeps polling them. Publishers and subscribers therefore hold no copies of shards, and need no permissions
for shared state. A node imports this package when it first needs it.

- ``messages``: ``RetainedValue``, and the messages between nodes.
- ``channel``: chooses the server of a topic, sends requests, and estimates the server's clock.
- ``clock``: the time that all servers share, whatever their own clocks say.
- ``server``: reads and writes the registers in the weak store.
- ``writer``: conflates and writes the values that this node publishes.
- ``merger``: merges the stored values with the events that one agent receives.
- ``listing``: counts and reads the stored values for operators.
- ``service``: ``RetainedValues``, which connects these parts.
"""
