"""Publishing to queue groups, in which each message goes to only one member.

- ``queues``: the entry point, which gives a published message to the sender, or defers it.
- ``sender``: load balancing and redelivery within a queue group.
- ``deferred``: messages that wait for a queue group without blocking their publisher.
- ``cycles``: finds the members whose events lead back to them, and which so must not wait.
- ``outages``: the queue groups whose members are cut off, and may return.
"""
