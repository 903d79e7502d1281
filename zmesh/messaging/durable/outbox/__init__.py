"""Durable messages at their sender, in the order of their path:

- ``submission``: ``SubmittedSpan``, the messages of one row until it is committed
- ``sender``: ``DurableOutbox`` numbers and commits messages, and processes acks
- ``addresses``: ``OutboxAddresses`` checks that each span's agent is still what the sender addressed
- ``shipping``: ``Shipper`` sends committed spans over the links
- ``kept``: ``KeptMessages`` sends them again if an ephemeral receiver is replaced before it has handled them
- ``assignment``: ``Assigner`` moves stored messages to other agents, or out of the outbox
- ``renumbering``: ``Renumberer`` gives them new numbers after the disk was rolled back
"""
