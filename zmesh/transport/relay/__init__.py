"""Connections to nodes that cannot be dialled, such as those behind a NAT (docs/design/21-relays.md).

A *relayed node* keeps a *tunnel* open to a *relay*, which is a member that both sides can dial. A caller connects to
the relay, and asks for the node. The relay signals the call through the tunnel, the node opens a second connection to
the relay, and the relay joins the two in a *pipe*. CURVE and TLS run from end to end through the pipe, so the relay
cannot read what it forwards, and the layers above do not know of it.

    thread.py         ``RelayThread``: runs all of this on its own thread, and is the only entry point
    server.py         the relay: accepts tunnels and calls, and joins connections
    client.py         requests to a relay, and the tunnel of a relayed node
    port_forwards.py  local ports that lead to relayed nodes, for ZeroMQ's sockets
    pipes.py          forwards bytes between two connections
    codec.py          the bytes of requests and signals
"""
