"""Makes publishers wait for a subscriber that is slow, but makes progress.

- ``throttles``: the publisher's side, which limits publishing unless that holds back a faster subscriber.
- ``throttle_requests``: the subscriber's side, which reports progress and backlogs.
- ``busy_notices``: reports the progress of handlers that block the event loop.
"""
