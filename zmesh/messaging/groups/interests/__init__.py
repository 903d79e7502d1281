"""Connects each publisher to the nodes that subscribe to its groups (docs/spec/05-broadcast.md, section 13).

A node lists its subscriptions in its record, and a publisher *invites* the nodes whose list matches one of its groups.
An invited node connects, and from then on the publisher confirms each of its subscriptions directly.

Records spread by gossip, so the invitation may come after the first messages. The publisher therefore keeps a short
*history* of its frames. A node that connects late says since when it has been subscribed, and *catches up* from there.

The history cannot serve every publisher: one may be too fast for it, and another must know its readers in advance. Such
a publisher lists its groups in its own record, so that subscribers connect by themselves, before ``join_group``
returns.

- ``listing``: a short, stable list of groups in this node's record.
- ``history``: the frames that a publisher keeps for late subscribers.
- ``invitations``: the publisher's side, which invites nodes and lets them catch up.
- ``connections``: the subscriber's side, which decides to which publishers this node connects.
- ``catch_up``: asks a publisher for the messages since a subscription began.
- ``absences``: keeps a node's subscriptions and frames through an outage that has ended its session.
- ``new_queues``: lets a node's first member of a queue group wait until the publishers know it.
- ``announcement``: how a publisher finds its subscribers in a small mesh.
"""
