"""Handshakes and enrolments over ZeroMQ, by which nodes meet that do not know each other's keys.

In a *handshake*, two nodes exchange their certificates and addresses. It takes place on the *introduction port*, the
first of a node's ports. That port uses the *gate key*, a CURVE key that the whole mesh shares, so a node can connect
without knowing who listens there. In an *enrolment*, a new machine redeems an invitation for its first certificate.

- ``server``: answers requests on this node's introduction port
- ``client``: makes this node's handshakes with other nodes
- ``versions``: reports the machines that run another version of zmesh
- ``copy_probes``: dials the copies of this machine
- ``sockets``: the connections on which handshake requests are sent
- ``enrolment``: asks for this machine's first certificate, or for its renewal
"""
