"""Reports the messages that a connecting publisher loses while it reconnects.

A default PUB socket queues them. A publisher of the patterns does not, so that it counts no subscriber that has gone.
ZeroMQ does not report the resulting loss, so the warning is derived from the socket's connections.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Final

from zmesh.patterns.machine.connections.monitor import EndpointStatus
from zmesh.patterns.machine.loss_reporter import LossReporter
from zmesh.patterns.machine.protocol import Frames

# A reconnect takes at least 100 ms, so a publisher that checks its connections this often misses no outage.
OUTAGE_CHECK_S: Final = 0.01

OUTAGE: Final = (
    "%(owner)s has lost its connection to %(endpoint)s, and drops the messages for it until it is back: pass "
    "options={zmq.IMMEDIATE: 0} to queue them"
)


class OutageWarner:
    """Warns once per outage if a connecting publisher publishes while it has lost a connection."""

    def __init__(self, losses: LossReporter, statuses: Sequence[EndpointStatus]) -> None:
        self._losses = losses
        self._statuses = statuses
        self._check_at = 0.0
        # For each endpoint, the ``ended_at`` of the last outage that was reported.
        self._logged = {status.endpoint: status.ended_at for status in statuses}

    def checking(self, send: Callable[[Frames], None], read_events: Callable[[], None]) -> Callable[[Frames], None]:
        """Wrap the socket's ``send`` in a check of its connections. ``read_events`` updates their statuses."""

        def check_and_send(frames: Frames) -> None:
            if time.monotonic() >= self._check_at:
                read_events()
                self._check(time.monotonic())
            send(frames)

        return check_and_send

    def _check(self, now: float) -> None:
        self._check_at = now + OUTAGE_CHECK_S
        for status in self._statuses:
            endpoint = status.endpoint
            is_new_outage = status.meter is None and status.ended_at > self._logged[endpoint]
            if is_new_outage:
                self._logged[endpoint] = status.ended_at
                self._losses.add(OUTAGE, endpoint=endpoint)
                self._losses.report(now)
