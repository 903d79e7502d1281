"""Warns of two peers with one routing id, because a ROUTER socket silently ignores one of them.

By default, the ROUTER ignores the newer connection. With ``ROUTER_HANDOVER``, it ignores the older one, and leaves that
open.
"""

from __future__ import annotations

import time
from typing import Final, NamedTuple

import zmq

from zmesh.base.process.hidden_conflicts import IDLE_S, ROUTING_ID_ADVICE, USUAL_ID_BYTES, IgnoredPeers, is_chosen
from zmesh.patterns.machine.connections.monitor import logger
from zmesh.patterns.machine.connections.traffic import TrafficMeter
from zmesh.patterns.machine.settings import endpoints_of
from zmesh.patterns.machine.sockets import SocketConfig

WARNING_INTERVAL_S: Final = 60.0


class _Handover(NamedTuple):
    routing_id: bytes
    at: float


class DuplicateIdWarner:
    """Watches the connections of one listening ROUTER, which reports each as ``accepted`` and ``closed``."""

    def __init__(self, config: SocketConfig) -> None:
        self._bind = config.bind
        # Only a hub hands ids over. Its own peers choose none, so even a short ignored message can be noticed.
        self._ignored = IgnoredPeers(
            uses_curve=zmq.CURVE_SECRETKEY in (config.options or {}),
            usual_id_bytes=0 if config.defaults.get(zmq.ROUTER_HANDOVER) else USUAL_ID_BYTES,
        )
        self._quiet_until = 0.0
        # These have the open connections whose peers have chosen their routing ids.
        self._id_by_descriptor: dict[int, bytes] = {}
        self._descriptor_by_id: dict[bytes, int] = {}
        # These open connections have lost their routing ids to newer ones.
        self._handovers: dict[int, _Handover] = {}
        self._open: set[int] = set()
        # A recent message with one of these descriptors may be from the connection that has closed.
        self._recently_closed: set[int] = set()

    def accepted(self, descriptor: int) -> None:
        self._ignored.accepted(descriptor)
        self._open.add(descriptor)

    def closed(self, descriptor: int) -> None:
        self._ignored.closed(descriptor)
        self._open.discard(descriptor)
        self._recently_closed.add(descriptor)
        self._forget(descriptor)

    def heard(self, descriptor: int, routing_id: bytes) -> None:
        self._ignored.heard(descriptor, routing_id)
        former = self._descriptor_by_id.get(routing_id)
        if former == descriptor or descriptor not in self._open or not is_chosen(routing_id):
            return
        self._forget(descriptor)
        if former is not None:
            self._forget(former)
            self._handovers[former] = _Handover(routing_id, time.monotonic())
        self._id_by_descriptor[descriptor] = routing_id
        self._descriptor_by_id[routing_id] = descriptor

    def check(self, recent_senders: dict[bytes, int]) -> None:
        """Log a warning if the ROUTER ignores some peer. ``recent_senders`` maps routing ids to descriptors."""
        now = time.monotonic()
        for routing_id, descriptor in recent_senders.items():
            if descriptor in self._recently_closed:
                self._ignored.heard(descriptor, routing_id)
            else:
                self.heard(descriptor, routing_id)
        self._recently_closed.clear()
        if now < self._quiet_until:
            return
        listener = ", ".join(endpoints_of(self._bind))
        contested_id = self._take_contested_id(now)
        if contested_id:
            self._quiet_until = now + WARNING_INTERVAL_S
            logger.warning(
                "two connections to %s have the routing id %r, and the older one is ignored: unless that peer has "
                "restarted, give each peer a unique id, or none",
                listener,
                contested_id,
            )
        elif self._ignored.find(now, lambda descriptor: TrafficMeter(descriptor).read()):
            self._quiet_until = now + WARNING_INTERVAL_S
            logger.warning("a peer of %s gets no replies, %s", listener, ROUTING_ID_ADVICE)

    def _forget(self, descriptor: int) -> None:
        self._handovers.pop(descriptor, None)
        routing_id = self._id_by_descriptor.pop(descriptor, None)
        if routing_id is not None:
            del self._descriptor_by_id[routing_id]

    def _take_contested_id(self, now: float) -> bytes:
        """Return a routing id whose former connection still seems alive, or empty bytes if there is none."""
        for descriptor, handover in self._handovers.items():
            # A peer that reconnects may close its old connection a moment later.
            if now < handover.at + IDLE_S:
                continue
            # After a power loss, the old connection stays open, but its last data is never acknowledged.
            counters = TrafficMeter(descriptor).read()
            if counters is None or not counters.has_unacknowledged:
                del self._handovers[descriptor]
                return handover.routing_id
        return b""
