"""One message for many agents: groups, their queues, and broadcasts."""
