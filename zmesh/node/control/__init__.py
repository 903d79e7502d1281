"""The control thread of a real node: admission, handshakes and heartbeats.

A node whose event loop is busy must not look dead. So everything that keeps a node in the mesh runs on a thread of its
own, with its own sockets: the *control plane*. The decisions are made by the state machines of
``zmesh.registry.protocol``; this package does their I/O. The event loop calls ``ControlPlane``, and gets the notices of
``zmesh.registry.control_events`` back.

A *handshake* is the first exchange of certificates between two nodes, on the introduction port. Messages to users call
it an introduction. The *CURVE handshake* is ZeroMQ's own, at the start of every connection.

- ``thread``: ``ControlPlane``, and the loop of the thread; start here
- ``context``: what the parts below share
- ``dilated_clock``: their clock, which runs slower under overload
- ``health``: reports a stalled thread, a blocked event loop, and a lack of file descriptors or CPU time
- ``admission``: which keys may connect, and reports of clients that may not
- ``handshake/``: both sides of the handshake, and the enrolment of a new machine
- ``membership``: drives the membership protocol
- ``member_events``: turns membership changes into notices for the event loop
- ``copies``: keeps all but one copy of a cloned machine out of the mesh
- ``rulings``: stores and applies revocations, roles and the policy
- ``connections``: the poll loop, outgoing connections and port probes
- ``routes``: chooses the address at which each node is reached
- ``one_way``: reports peers that reach this node, but cannot be dialled
- ``nat_traversal``: finds out whether this node can be dialled, and gets it relays if not
- ``path_repair``: tells members that this node cannot dial them, and reports those to which it has no path
- ``dial_back``: answers peers that ask whether they can be dialled
- ``dial_probes``: checks whether a node answers at all its ports
"""
