"""The addresses of this machine's network interfaces, by getifaddrs(3), and news of their changes, by rtnetlink(7).

The package ``ifaddr`` does the same, but importing it runs ``ldconfig``, which delays the start of every program.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
import socket
import sys
from contextlib import suppress
from typing import Final

# By family: the offset and the length of the address within its ``struct sockaddr``.
PLACES: Final[dict[int, tuple[int, int]]] = {socket.AF_INET: (4, 4), socket.AF_INET6: (8, 16)}
CHANGES: Final = 0x1 | 0x10 | 0x100  # RTMGRP_LINK, RTMGRP_IPV4_IFADDR and RTMGRP_IPV6_IFADDR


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


class InterfaceNews:
    """The kernel's notices that a link or an address has changed. Not all systems and sandboxes give them."""

    def __init__(self) -> None:
        self._socket: socket.socket | None = None
        try:
            self._socket = socket.socket(
                socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.NETLINK_ROUTE
            )
            self._socket.bind((0, CHANGES))
        except (AttributeError, OSError):
            self.close()

    async def wait(self, timeout_s: float) -> None:
        """Wait for a change since the last call, or for the timeout. Returns at once if there are no notices."""
        if self._socket is None:
            return
        loop, has_come = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(self._socket.fileno(), has_come.set)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await has_come.wait()
        finally:
            loop.remove_reader(self._socket.fileno())
        with suppress(OSError):  # all are read, or too many have come
            while self._socket.recv(1):  # the rest of each notice is dropped
                pass

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None
