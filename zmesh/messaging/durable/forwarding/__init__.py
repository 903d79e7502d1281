"""An ephemeral machine's durable messages wait on a permanent one, the *server* (docs/spec/07-durable.md, section 7).

- ``forwarder``: ``Forwarder`` chooses a server, sends it new and waiting messages, and replaces it if it is lost
- ``server``: ``ForwardingServer`` stores them in its outbox, and reports their progress
- ``proofs``: the signature by which the receiver of such a message knows its real sender
- ``wire``: the batches between the two
"""
