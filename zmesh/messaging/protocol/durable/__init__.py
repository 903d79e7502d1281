"""The protocol of durable messages, which survive restarts (docs/design/04-durable-messages.md).

The state machines hold only numbers, sizes and times: the journals hold the messages. Their drivers, which do the I/O,
are in ``zmesh.messaging.durable``.

- ``effects``: sequences, spans, and what the state machines ask their drivers to do. Start reading here.
- ``sender``: when each message in a sender's journal is sent, and to which node.
- ``receiver``: which messages in a receiver's journal are delivered to handlers.
- ``work_queue``: work items that can be reassigned to another agent.
- ``codec``: the wire format of batches and acknowledgements.
"""
