"""The client of the Raft store: sends commands, reads, leases and watches to the members of its group.

- ``store``: ``StrongClient``, the entry point
- ``requests``: finds the leader, and retries
- ``watches``: moves watches between members
"""

from zmesh.state.strong.client.store import StrongClient

__all__ = ["StrongClient"]
