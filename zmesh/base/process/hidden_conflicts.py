"""Detects two conflicts that raise no error: two listeners on one TCP port, and two peers with one routing id.

Servers set ``SO_REUSEADDR``, so that they can restart while old connections are in TIME_WAIT. On macOS, that option
also lets one process bind ``127.0.0.1:PORT`` while another listens on ``*:PORT``, or the other way round. The more
specific socket then takes the other's connections. Linux and Windows refuse such a ``bind``.

A ROUTER socket completes the handshake of a peer whose routing id another peer has, but never reads its messages
(libzmq #4503). The only alternative, ``ROUTER_HANDOVER``, would give one peer the replies for the other. The kernel's
byte counters reveal such a connection: it has received more than a handshake, and has not delivered a message.
"""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple

from zmesh.base.system import TcpCounters, bind_detects_overlap, listen_exclusively

PROBE_TIMEOUT_S: Final = 0.2  # a connection within the machine takes microseconds, unless a firewall drops it


def has_hidden_conflict(host: str, port: int) -> bool:
    """Whether somebody listens at an address that overlaps ``host:port``, although ``bind`` would succeed."""
    if bind_detects_overlap() or port == 0:
        return False
    return any(_accepts(address, port) for address in _overlapping_addresses(host))


def create_listener(address: tuple[Any, ...], family: int, backlog: int, is_dual_stack: bool = False) -> socket.socket:
    """Like ``socket.create_server``, but a port that is in use raises ``EADDRINUSE`` on every system."""
    host, port, *_ = address
    if has_hidden_conflict("*" if is_dual_stack else host, port):
        raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
    return listen_exclusively(address, family, backlog, is_dual_stack)


def _overlapping_addresses(host: str) -> Iterator[str]:
    if host not in ("*", "0.0.0.0", "::"):
        yield host
        return
    from zmesh.base.system.network_interfaces import list_addresses  # slow to import

    addresses = ["127.0.0.1", "::1"]
    with suppress(OSError):
        addresses += [address.host for address in list_addresses()]
    for address in dict.fromkeys(addresses):
        wildcard = "::" if ":" in address else "0.0.0.0"
        if host in ("*", wildcard):
            yield address


def _accepts(address: str, port: int) -> bool:
    try:
        with socket.create_connection((address, port), PROBE_TIMEOUT_S) as probe:
            return bool(probe.getsockname() != probe.getpeername())  # TCP can connect a socket to itself
    except OSError, UnicodeError:
        return False


# -- routing ids -------------------------------------------------------------------------------------------------------

ROUTING_ID_ADVICE: Final = "probably because another peer has the same routing id: set a unique one, or none"
# A connection's *surplus* is the bytes that the ROUTER has received, minus those that it has sent. After a plain
# handshake, the surplus is the client's routing id. CURVE adds 266 bytes. A larger surplus means that a message has
# arrived. The constant includes a margin, which is safe because a CURVE message has over 100 bytes.
CURVE_SURPLUS_BYTES: Final = 330
USUAL_ID_BYTES: Final = 27  # The clients of ``zmesh.patterns`` choose ids of this length.
# A large first message may still be in transit. So a connection counts as ignored only if fewer than ``IDLE_BYTES``
# have arrived within ``IDLE_S``.
IDLE_BYTES: Final = 1024
IDLE_S: Final = 2.0


class _Reading(NamedTuple):
    at: float
    received_bytes: int


class IgnoredPeers:
    """Finds the peers that a ROUTER socket ignores because their routing id is taken.

    The socket's owner reports each TCP connection by its file descriptor: ``accepted`` when it opens, ``heard`` when it
    delivers a message, and ``closed`` when it ends. It calls ``find`` regularly.
    """

    def __init__(self, *, uses_curve: bool) -> None:
        self._surplus_bytes = CURVE_SURPLUS_BYTES if uses_curve else 0
        # This stays 0 until a peer has chosen its own routing id. The ids that libzmq assigns never conflict.
        self._longest_id_bytes = 0
        # These connections have delivered no message yet. The value is None until more than a handshake has arrived.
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
        if not self._longest_id_bytes:
            return []
        ignored = []
        handshake_surplus_bytes = self._surplus_bytes + self._longest_id_bytes
        for descriptor, last in self._unheard.items():
            counters = counters_of(descriptor)
            if counters is None or counters.received_bytes - counters.sent_bytes <= handshake_surplus_bytes:
                # As far as is known, the peer has sent only its handshake.
                self._unheard[descriptor] = None
            elif last is None or counters.received_bytes - last.received_bytes >= IDLE_BYTES:
                # A message may still be arriving, so restart the wait.
                self._unheard[descriptor] = _Reading(now, counters.received_bytes)
            elif now - last.at >= IDLE_S:
                ignored.append(descriptor)
        return ignored


def is_chosen(routing_id: bytes) -> bool:
    """Whether a peer has chosen its routing id. Those that libzmq assigns begin with a zero byte."""
    return routing_id[:1] != b"\0"
