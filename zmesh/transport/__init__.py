"""Carries frames between nodes, encrypted and authenticated.

This package treats a frame as opaque bytes. It does not number, acknowledge or resend frames: ``zmesh.messaging`` does
that. The transport guarantees that the receiver knows which node has sent a frame, and that the frames of one
connection arrive in order. It uses a Unix socket within a machine. Between machines it uses ZeroMQ with CURVE, or TLS
if both nodes choose that. A peer that cannot be dialled is reached through a relay.

The components import only ``interfaces.py``, so that the simulator can replace the rest.

    interfaces.py     the protocols that the components use: ``Transports`` and the four objects that it creates
    connections.py    implements them: chooses the transport to each peer, and switches without reordering frames
    zeromq.py         ZeroMQ sockets with CURVE, and their monitors
    read_ahead.py     lets urgent senders overtake the others on an overloaded ROUTER
    port_block.py     binds the four listening ports of a node
    curve_router.py   a ROUTER for programs outside the mesh, which the gateway's ZeroMQ frontend uses
    acceptor.py       a server for plain sockets that stays idle while the process has no free file descriptor
    listener_guard.py keeps ZeroMQ's listeners idle while the process has no free file descriptor
    tls.py            TLS 1.3 between machines
    unix_sockets.py   Unix sockets between nodes of one machine and user
    shared_memory.py  shared memory for large frames over a Unix socket
    inbound.py        admission of incoming TLS and Unix connections, and the order of their frames
    relay/            connections to nodes that cannot be dialled
"""
