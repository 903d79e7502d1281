"""Decides when a publisher waits for its subscribers, and when it continues without them.

- ``choices``: tells publishers what subscribers have chosen with ``overflow=``.
- ``dropping``: delivers the messages for which nobody waits, and drops those that do not fit.
- ``position_requests``: how a waiting publisher gets prompt acknowledgements.
- ``shared_windows``: makes all topics wait while too much is in flight to a subscribing node.
- ``silent_nodes``: how long a publisher waits for a live node that acknowledges nothing.
- ``slow_consumers``: keeps one stalled agent from stopping a group, and defines the words for being slow.
- ``throttles``: publishes at the pace of a slow subscriber, unless that holds back a faster one.
- ``throttle_requests``: the subscriber's side of that, which reports progress and backlogs.
- ``wait_warnings``: names a subscriber that holds publishers back for long.
- ``busy_notices``: reports the progress of handlers that block the event loop.
- ``read_ahead``: acknowledges the backlog of such a handler only as it is handled.
- ``cyclic_publishing``: keeps a subscriber that publishes to its own topic from waiting for itself.
- ``wait_queries``: asks other nodes whether their agents are part of a deadlock.
- ``topic_admission``: limits how many topics a publisher has, and how fast it creates them.
"""
