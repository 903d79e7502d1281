"""Detects TCP ports that are in use although ``bind`` would succeed.

Servers set ``SO_REUSEADDR``, so that they can restart while old connections are in TIME_WAIT. On macOS, that option
also lets one process bind ``127.0.0.1:PORT`` while another listens on ``*:PORT``, or the other way round. The more
specific socket then takes the other's connections. Linux and Windows refuse such a ``bind``.
"""

from __future__ import annotations

import errno
import os
import socket
import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

_STRICT_SYSTEMS: Final = frozenset(("linux", "win32"))
PROBE_TIMEOUT_S: Final = 0.2  # a connection within the machine takes microseconds, unless a firewall drops it


def has_hidden_conflict(host: str, port: int) -> bool:
    """Whether somebody listens at an address that overlaps ``host:port``, although ``bind`` would succeed."""
    if sys.platform in _STRICT_SYSTEMS or port == 0:
        return False
    return any(_accepts(address, port) for address in _overlapping_addresses(host))


def create_listener(address: tuple[Any, ...], family: int, backlog: int, is_dual_stack: bool = False) -> socket.socket:
    """Like ``socket.create_server``, but a port that is in use raises ``EADDRINUSE`` on every system."""
    if has_hidden_conflict("*" if is_dual_stack else address[0], address[1]):
        raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
    return socket.create_server(address, family=family, backlog=backlog, dualstack_ipv6=is_dual_stack)


def _overlapping_addresses(host: str) -> Iterator[str]:
    if host not in ("*", "0.0.0.0", "::"):
        yield host
        return
    from zmesh.base.process.network_interfaces import list_addresses  # slow to import

    addresses = ["127.0.0.1", "::1"]
    with suppress(OSError):
        addresses += [address for address, _ in list_addresses()]
    for address in dict.fromkeys(addresses):
        wildcard = "::" if ":" in address else "0.0.0.0"
        if host in ("*", wildcard):
            yield address


def _accepts(address: str, port: int) -> bool:
    try:
        with socket.create_connection((address, port), PROBE_TIMEOUT_S) as probe:
            return bool(probe.getsockname() != probe.getpeername())  # TCP can connect a socket to itself
    except (OSError, UnicodeError):
        return False
