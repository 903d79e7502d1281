"""Lists the open connections of a socket, and tells whether they take the data that ZeroMQ has for them."""

from __future__ import annotations

import zmq

from zmesh.patterns.machine.connections.traffic import TrafficMeter


class OpenConnections:
    """Follows the events of a socket's monitor. Inproc connections have none, and are never listed."""

    def __init__(self) -> None:
        self._meters: dict[int, TrafficMeter] = {}
        self.closed_count = 0

    def receive_event(self, event: int, descriptor: int) -> None:
        if event in (zmq.Event.ACCEPTED, zmq.Event.CONNECTED):
            self._meters[descriptor] = TrafficMeter(descriptor)
        elif event == zmq.Event.DISCONNECTED:
            self._meters.pop(descriptor, None)
            self.closed_count += 1

    def meters(self) -> list[TrafficMeter]:
        return [meter for meter in list(self._meters.values()) if meter.is_open()]


def is_congested(meter: TrafficMeter) -> bool:
    """Whether the kernel's send buffer is full. If not, ZeroMQ's queue for the connection is empty, or draining."""
    try:
        with meter.duplicate() as connection:
            # Unlike ``select``, this accepts descriptors above 1023.
            return not zmq.zmq_poll([(connection.fileno(), zmq.POLLOUT)], 0)
    except OSError:  # The connection has ended.
        return False
