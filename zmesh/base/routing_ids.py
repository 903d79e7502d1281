"""Finds the peers that a ROUTER socket ignores, because another peer has chosen the same routing id.

libzmq completes the handshake of such a peer, but never reads its messages, and reports nothing (libzmq #4503). Its
only alternative, ``ROUTER_HANDOVER``, would give one peer the replies for the other. The kernel's byte counters reveal
the connection: it has received more than a handshake, and has not delivered a message.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from zmesh.base.process.portability import TcpCounters

ADVICE: Final = "probably because another peer has the same routing id: give each socket its own, or set none"
# In a handshake, a client sends its routing id more than it receives. With CURVE, it sends 266 more bytes, and a
# message has over 100, which leaves a margin.
CURVE_SURPLUS_BYTES: Final = 330
USUAL_ID_BYTES: Final = 27  # The clients of ``zmesh.patterns`` choose ids of this length.
# A large first message may still be in transit, unless fewer than this many bytes arrive within this time.
IDLE_BYTES: Final = 1024
IDLE_S: Final = 2.0


class _Reading(NamedTuple):
    at: float
    received_bytes: int


class IgnoredPeers:
    """Watches a ROUTER's TCP connections, by file descriptor, until each delivers its first message."""

    def __init__(self, *, uses_curve: bool) -> None:
        self._surplus_bytes = CURVE_SURPLUS_BYTES if uses_curve else 0
        self._longest_id_bytes = 0
        self._unheard: dict[int, _Reading | None] = {}

    def accepted(self, descriptor: int) -> None:
        self._unheard[descriptor] = None

    def closed(self, descriptor: int) -> None:
        self._unheard.pop(descriptor, None)

    def heard(self, descriptor: int, routing_id: bytes) -> None:
        self._unheard.pop(descriptor, None)
        if is_chosen(routing_id):
            self._longest_id_bytes = max(self._longest_id_bytes, len(routing_id), USUAL_ID_BYTES)

    def find(self, now: float, counters_of: Callable[[int], TcpCounters | None]) -> list[int]:
        """The connections that seem to be ignored. This reads no counters until a peer has chosen an id."""
        ignored = []
        handshake_bytes = self._surplus_bytes + self._longest_id_bytes
        for descriptor, last in self._unheard.items() if self._longest_id_bytes else ():
            counters = counters_of(descriptor)
            if counters is None or counters.received_bytes - counters.sent_bytes <= handshake_bytes:
                self._unheard[descriptor] = None
            elif last is None or counters.received_bytes - last.received_bytes >= IDLE_BYTES:
                self._unheard[descriptor] = _Reading(now, counters.received_bytes)
            elif now - last.at >= IDLE_S:
                ignored.append(descriptor)
        return ignored


def is_chosen(routing_id: bytes) -> bool:
    """Whether a peer has chosen its routing id. Those that libzmq assigns begin with a zero byte."""
    return routing_id[:1] != b"\0"
