"""Links: reliable, ordered delivery of records between this node and each peer.

A *link* is to zmesh what a TCP connection is to a program, but it survives reconnects. It has one *session* in each
direction. The sender numbers its records and keeps each frame until it is acknowledged; the receiver drops duplicates
and grants credit. A session ends when either process restarts, and whatever was not acknowledged is then reported as
lost. Messages, requests, durable batches, shared state and control messages are all multiplexed over the same link, as
records of different kinds.

- ``data_plane``: creates and connects the parts below.
- ``link_table``: the links to all peers.
- ``link``: the two sessions with one peer. It uses ``connection``, ``large_payloads``, ``answers`` and ``reserve``.
- ``inbound_session``: the receiving direction of a link, which delivers records and returns their credit.
- ``preambles``: records that precede a link's next message, such as the notices of recent writes.
- ``peer_clocks``: reports peers whose clocks differ from this machine's, and tells peers when that is set.
- ``loopback``: the equivalent of a link between agents of the same node.
- ``dispatcher``: passes each incoming record to the component for its kind.
- ``access_check``: authorizes incoming messages by the policy.
- ``receipts``: whether a message was sent, delivered and handled.
- ``work_returns``: tells senders which messages still wait, and gives up those that they recall.
- ``status_reports``: what this node knows about a message id.
- ``node_rpc``: requests from one node to another.
"""
