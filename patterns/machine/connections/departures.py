"""Finds the peers of a ROUTER socket whose connections have closed, without sending anything to them.

ZeroMQ reveals the file descriptor of each message's connection, and its monitor reports each descriptor that opens or
closes. An inproc connection has neither, so its end shows only when a send fails.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

import zmq

from zmesh.base.process.hidden_conflicts import is_chosen
from zmesh.patterns.machine.handlers import is_own_client

Receiver = Callable[[int], list[bytes]]

# While messages arrive, the monitor's events are read at this interval. ZeroMQ takes ten times as long to reconnect.
EVENTS_INTERVAL_S: Final = 0.01


class _OpenConnection:
    def __init__(self, drains: int) -> None:
        # The socket had been drained this many times when the connection was accepted.
        self.drains = drains
        # One of these peers has the connection. Any others have had its descriptor earlier.
        self.senders: set[bytes] = set()


class DepartureTracker:
    """Attributes each message's sender to a connection, and reports the sender when that connection has closed.

    A message can be read after its connection has closed, and after a new one has got the same descriptor. Such a
    sender is attributed to the new connection, so its departure is reported late, but a connected peer is never
    reported. Once the socket has been drained, every further message is from the new connection, which identifies the
    others as departed.

    Most messages need no attribution, because their sender cannot have changed its connection unnoticed. A routing id
    that ZeroMQ has generated belongs to one connection, and that of zmesh's own client to one socket, which takes
    longer than ``EVENTS_INTERVAL_S`` to reconnect.

    ``new_receiver(senders)`` returns a function that receives a message, and adds a missing sender to ``senders``.
    ``read_events`` calls ``accepted`` and ``closed``. ``recent_senders`` also gets each sender's descriptor.
    """

    def __init__(
        self,
        new_receiver: Callable[[dict[bytes, int]], Receiver],
        read_events: Callable[[], None],
        recent_senders: dict[bytes, int] | None,
    ) -> None:
        # These senders need no attribution. The values are their descriptors.
        self._known_senders: dict[bytes, int] = {}
        self._receive = new_receiver(self._known_senders)
        self._events_due_at = 0.0
        self._read_events = read_events
        self._recent_senders = recent_senders
        self._drains = 0
        # The value is None if the descriptor's last connection has closed.
        self._connections: dict[int, _OpenConnection | None] = {}
        self._connection_of: dict[bytes, _OpenConnection] = {}
        self._departed: dict[bytes, None] = {}

    def receive(self, flags: int) -> list[bytes]:
        now = time.monotonic()
        if now >= self._events_due_at:
            self._read_events()
            self._events_due_at = now + EVENTS_INTERVAL_S
        known = len(self._known_senders)
        try:
            frames = self._receive(flags)
            if len(self._known_senders) > known:
                self._meet_sender()
        except zmq.Again:
            self._drains += 1
            raise
        except BaseException:
            # The sender of an oversized or interrupted message may be listed, but has not been attributed.
            self._known_senders.clear()
            raise
        return frames

    def _meet_sender(self) -> None:
        """Attribute the message whose sender has just been added to ``_known_senders``."""
        routing_id, descriptor = self._known_senders.popitem()
        if self._recent_senders is not None:
            self._recent_senders[routing_id] = descriptor
        keeps_connection = not is_chosen(routing_id) or is_own_client(routing_id)
        # The events must be current, or a later one could close the connection that preceded this message's.
        if not keeps_connection or routing_id not in self._connection_of:
            self._read_events()
        self._attribute(descriptor, routing_id)
        connection = self._connection_of.get(routing_id)
        is_settled = descriptor < 0 or (connection is not None and len(connection.senders) == 1)
        if keeps_connection and is_settled:
            self._known_senders[routing_id] = descriptor

    def accepted(self, descriptor: int) -> None:
        self._connections[descriptor] = _OpenConnection(self._drains)

    def closed(self, descriptor: int) -> None:
        connection = self._connections.get(descriptor)
        self._connections[descriptor] = None
        if connection is not None:
            self._mark_departed(connection, connection.senders.copy())

    def forget_known_senders(self) -> None:
        """Attribute each sender's next message again. Call this whenever ``recent_senders`` is emptied."""
        self._known_senders.clear()

    def take_departed(self) -> list[bytes]:
        """Return the routing ids of the peers that have departed since the last call."""
        departed = list(self._departed)
        self._departed.clear()
        return departed

    def _attribute(self, descriptor: int, routing_id: bytes) -> None:
        """Record that a peer's latest message had this descriptor."""
        connection = self._connections.get(descriptor)
        former = self._connection_of.get(routing_id)
        if former is not None and former is not connection:
            former.senders.remove(routing_id)
            del self._connection_of[routing_id]
        if connection is None:
            # A connection that the monitor has never reported cannot be watched, and is assumed to be open.
            if descriptor in self._connections:
                self._departed[routing_id] = None
            else:
                self._departed.pop(routing_id, None)
            return
        if former is not connection:
            self._departed.pop(routing_id, None)
            self._connection_of[routing_id] = connection
            connection.senders.add(routing_id)
        if len(connection.senders) > 1 and self._drains > connection.drains:
            self._mark_departed(connection, connection.senders - {routing_id})

    def _mark_departed(self, connection: _OpenConnection, routing_ids: set[bytes]) -> None:
        connection.senders -= routing_ids
        for routing_id in routing_ids:
            del self._connection_of[routing_id]
            self._known_senders.pop(routing_id, None)
            self._departed[routing_id] = None
