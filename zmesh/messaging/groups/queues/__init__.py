"""The two parts to which ``queue_groups`` gives a published message.

- ``sender``: load balancing and redelivery within a queue group.
- ``deferred``: messages that wait for a queue group without blocking their publisher.
"""
