"""The protocols of the control plane, without I/O: membership, handshakes, and the choice of relays.

The members of a mesh, up to 10,000, share a sequence of *views*. A view is the set of members at one moment. It
determines each node's *neighbours*, which observe the node, and three *view leaders*. A node that misses a neighbour's
heartbeats sends a signed *accusation* to the leaders. They collect accusations, joins and leaves, and build the next
view, which carries the evidence for each change. Heartbeats contain a digest of the sender's view, so a node that has
missed a view notices, and asks for the difference. In a *small* view, of up to 32 members, all nodes are neighbours,
and few pairs of them exchange heartbeats; larger views are *wide*.

Each state machine takes the time and an input, and returns effects. ``zmesh.node.control`` carries them out on real
sockets, and ``zmesh.testing`` in the simulator. docs/spec/06-membership.md has the invariants.

- ``membership``: the state machine that combines the parts below; start here
- ``messages``: its messages and effects
- ``view``: views and their rings, the state that all parts share, and how views spread
- ``record_store``: fetches the members' records, of which a view has only the hashes
- ``monitoring``: which neighbours exchange heartbeats, and how often
- ``failure_detector``: which neighbours are silent, and when to accuse them
- ``view_change``: proposals, and how a leader combines them into the next view
- ``self_state``: how this node joins, sends heartbeats, and returns after a removal
- ``ruling_gossip``: how revocations and other rulings reach all members
- ``join_batching``: admits many nodes that start together in one view
- ``handshake``: the first contact of two nodes, and which addresses to dial when
- ``copies``: how copies of one machine recognize each other, and which one continues
- ``proof_codec``: how such a copy proves that it has the keys
- ``relay_selection``: which members relay for a node that cannot be dialled
- ``path_search``: how a node notifies a member that it has failed to dial
- ``codec``: the encoding of all these messages
"""

__all__: list[str] = []
