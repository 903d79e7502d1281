"""The addresses of this machine's network interfaces, by getifaddrs(3).

The package ``ifaddr`` does the same, but importing it runs ``ldconfig``, which delays the start of every program.
"""

from __future__ import annotations

import ctypes
import os
import socket
import sys
from typing import Final

# By family: the offset and the length of the address within its ``struct sockaddr``.
PLACES: Final[dict[int, tuple[int, int]]] = {socket.AF_INET: (4, 4), socket.AF_INET6: (8, 16)}


class _InterfaceEntry(ctypes.Structure):
    """The beginning of ``struct ifaddrs``."""

    _fields_ = (
        ("next", ctypes.c_void_p),
        ("name", ctypes.c_char_p),
        ("flags", ctypes.c_uint),
        ("address", ctypes.c_void_p),
    )


def list_addresses() -> list[tuple[str, str]]:
    """Each IP address with the name of its interface. Those of one interface stand together. Raises ``OSError``."""
    library, first = ctypes.CDLL(None, use_errno=True), ctypes.c_void_p()
    if library.getifaddrs(ctypes.byref(first)):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    found: dict[str, list[str]] = {}
    try:
        at = first.value
        while at:
            entry = _InterfaceEntry.from_address(at)
            family = int.from_bytes(ctypes.string_at(entry.address, 2), sys.byteorder) if entry.address else 0
            if family in PLACES:
                offset, length = PLACES[family]
                host = socket.inet_ntop(family, ctypes.string_at(entry.address + offset, length))
                found.setdefault(os.fsdecode(entry.name), []).append(host)
            at = entry.next
    finally:
        library.freeifaddrs(first)
    return [(host, name) for name, hosts in found.items() for host in hosts]
