"""The environment of an ``AgentNetwork`` in a simulation, instead of sockets, keys and discovery.

Membership, sessions, topics, mailboxes and the codec are zmesh's own, and frames travel as bytes. The control plane
runs on the node's own event loop, so a paused node is silent on both planes. ZeroMQ, keys, certificates and enrolment
are not simulated; instead of mDNS, every node that has joined finds every other.

- ``machine``: a machine that gives out names and directories, and revives its stopped nodes
- ``node``: ``SimulatedPlanes``, which a node gets as its environment, with its home and its discovery
- ``data_plane``: links and topics over simulated streams
- ``control_plane``: runs the membership protocol, with simulated handshakes and signatures
"""
