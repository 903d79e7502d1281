"""A permanent machine keeps a copy of each dead letter that its messages become on an ephemeral one.

The sender still has the message, so only reports travel (docs/spec/07-durable.md, section 8).

- ``keys``: how both sides identify a dead letter
- ``reporter``: the ephemeral receiver reports its dead letters, and when they are resolved
- ``copies``: the sender stores the copies, and lists them once the receiver is gone
"""
