"""The addresses of this machine's network interfaces, by getifaddrs(3), and notifications of their changes.

The package ``ifaddr`` does the same, but importing it runs ``ldconfig``, which delays the start of every program.
"""

from __future__ import annotations

import asyncio
import ctypes
import errno
import os
import socket
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Final

from zmesh.base.process.threads import in_thread
from zmesh.base.system import interface_change_socket

POLL_INTERVAL_S: Final = 1.0
# The macOS command ``scutil`` normally answers within milliseconds.
SCUTIL_TIMEOUT_S: Final = 5.0
# This table gives the offset and the length of the address within a ``struct sockaddr``, for each address family.
ADDRESS_SPANS: Final[dict[int, tuple[int, int]]] = {socket.AF_INET: (4, 4), socket.AF_INET6: (8, 16)}
# These flags of an interface have the same values on Linux and macOS.
BROADCAST = 0x2
LOOPBACK = 0x8
POINT_TO_POINT = 0x10
RUNNING = 0x40
# This many bytes of a link-layer ``struct sockaddr`` include the interface's index and its hardware address.
LINK_ADDRESS_BYTES: Final = 18
# A Mac uses interfaces with these prefixes for AirDrop and for its own chips.
APPLE_INTERNAL_PREFIXES: Final = ("awdl", "llw", "anpi")


class _InterfaceEntry(ctypes.Structure):
    """The beginning of ``struct ifaddrs``."""

    _fields_ = (
        ("next", ctypes.c_void_p),
        ("name", ctypes.c_char_p),
        ("flags", ctypes.c_uint),
        ("address", ctypes.c_void_p),
    )


def _entries() -> Iterator[tuple[int, _InterfaceEntry]]:
    """Yield ``(address family, entry)`` for each entry that has an address. Raises ``OSError``.

    Do not keep an entry: it points into memory that is freed when the iteration ends.
    """
    library = ctypes.CDLL(None, use_errno=True)
    first = ctypes.c_void_p()
    if library.getifaddrs(ctypes.byref(first)):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    try:
        pointer = first.value
        while pointer:
            entry = _InterfaceEntry.from_address(pointer)
            if entry.address:
                yield family_of(ctypes.string_at(entry.address, 2)), entry
            pointer = entry.next
    finally:
        library.freeifaddrs(first)


def family_of(beginning: bytes) -> int:
    """Read the address family from the first two bytes of a ``struct sockaddr``.

    On Linux, the family takes both bytes. On macOS, the first byte is a length, and the second is the family.
    """
    # Each family fits into one byte, so the second byte is zero on a little-endian Linux.
    return beginning[1] or beginning[0]


def is_useful(host: str, interface: str, flags: int) -> bool:
    """False for a link-local address at which no other machine can reach this one.

    A Mac has a dozen such addresses, which would crowd out the useful ones.
    """
    leads_nowhere = flags & (LOOPBACK | POINT_TO_POINT) or interface.startswith(APPLE_INTERNAL_PREFIXES)
    return not (leads_nowhere and host.startswith("fe80:"))


def list_addresses(*, are_connected: bool = False) -> list[tuple[str, str]]:
    """List ``(IP address, interface name)`` pairs, grouped by interface. Raises ``OSError``.

    With ``are_connected``, only the interfaces that are running are included.
    """
    if sys.platform == "win32":
        from zmesh.base.system.windows.adapters import adapter_addresses

        return adapter_addresses(are_connected=are_connected)
    found: dict[str, list[str]] = {}
    for family, entry in _entries():
        if are_connected and not entry.flags & RUNNING:
            continue
        if family in ADDRESS_SPANS:
            offset, length = ADDRESS_SPANS[family]
            host = socket.inet_ntop(family, ctypes.string_at(entry.address + offset, length))
            name = os.fsdecode(entry.name)
            if is_useful(host, name, entry.flags):
                found.setdefault(name, []).append(host)
    return [(host, name) for name, hosts in found.items() for host in hosts]


def first_card() -> bytes:
    """Bytes that contain the address of the first network card; empty without a card. Raises ``OSError``."""
    # The result only serves to tell machines apart, so the hardware address need not be parsed out of it.
    cards = [
        ctypes.string_at(entry.address, LINK_ADDRESS_BYTES)
        for family, entry in _entries()
        if family not in ADDRESS_SPANS and entry.flags & BROADCAST
    ]
    return cards[0] if cards else b""


class InterfaceChanges:
    """The kernel's notifications that a link or an address has changed. Some systems and sandboxes have none."""

    def __init__(self) -> None:
        self._socket = interface_change_socket()
        self._last_polled: list[tuple[str, str]] = []

    async def wait(self, timeout_s: float) -> None:
        """Wait for a change since the last call, or for the timeout. Returns at once if changes are undetectable."""
        # Windows has no socket for notifications, so it polls instead.
        if sys.platform == "win32":
            with suppress(TimeoutError, RuntimeError):  # Python refuses new threads while it exits.
                await asyncio.wait_for(self._poll_in_thread(), timeout_s)
        if self._socket is None:
            return
        loop = asyncio.get_running_loop()
        changed = asyncio.Event()
        loop.add_reader(self._socket.fileno(), changed.set)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await changed.wait()
        finally:
            loop.remove_reader(self._socket.fileno())
        self.take()

    async def _poll_in_thread(self) -> None:
        """Return once the addresses differ. Windows lists them so slowly that polling on the loop would stall it."""
        previous = self._last_polled
        while True:
            self._last_polled = await in_thread(partial(list_addresses, are_connected=True))
            if self._last_polled != previous:
                return
            await asyncio.sleep(POLL_INTERVAL_S)

    def take(self) -> bool:
        """Discard the waiting notifications, and return whether there were any since the last call."""
        changed = False
        try:
            while self._socket is not None and self._socket.recv(1):  # the rest of each notice is dropped
                changed = True
        except OSError as error:
            # Either no notification is left, or ENOBUFS says that too many have arrived and some were dropped.
            return changed or error.errno == errno.ENOBUFS
        return changed

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None


def mdns_host_names() -> list[str]:
    """The names under ``.local`` by which other machines may call this one, the most likely first.

    A Mac announces its ``LocalHostName``. Its host name differs from that whenever DHCP or DNS has given it one.
    """
    names = [socket.gethostname().partition(".")[0]]
    if sys.platform == "darwin":
        import subprocess  # slow to import

        with suppress(OSError, subprocess.SubprocessError):
            search_path = f"{os.environ.get('PATH', '')}:/usr/sbin"
            command = ["scutil", "--get", "LocalHostName"]
            answer = subprocess.check_output(command, env={"PATH": search_path}, text=True, timeout=SCUTIL_TIMEOUT_S)
            names.insert(0, answer.strip())
    return [f"{name}.local" for name in dict.fromkeys(names) if name]
