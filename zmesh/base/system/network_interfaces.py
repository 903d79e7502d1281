"""The addresses of this machine's network interfaces, and notifications of their changes."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import struct
import sys
from contextlib import suppress
from functools import cache
from types import ModuleType
from typing import TYPE_CHECKING, Final

from msgspec import Struct

from zmesh.base.interpreter.patches import using_loaded_libc
from zmesh.base.process.threads import in_thread
from zmesh.base.system import MissingRight, interface_change_socket, open_socket
from zmesh.base.system.restrictions import require_interface_list

if TYPE_CHECKING:
    import ifaddr

POLL_INTERVAL_S: Final = 1.0
# The macOS command ``scutil`` normally answers within milliseconds.
SCUTIL_TIMEOUT_S: Final = 5.0
# These flags of an interface have the same values on Linux and macOS.
LOOPBACK: Final = 0x8
POINT_TO_POINT: Final = 0x10
RUNNING: Final = 0x40
# The following flag, and the ``ioctl`` that reads the flags, differ.
MULTICAST: Final = 0x1000 if sys.platform == "linux" else 0x8000
SIOCGIFFLAGS: Final = 0x8913 if sys.platform == "linux" else 0xC0206911
# A ``struct ifreq``, with the interface's name and its flags.
_FLAGS_REQUEST: Final = struct.Struct("16sH22x")
# This socket option of Linux has no name in Python.
IP_MULTICAST_ALL: Final = 49
# A Mac uses interfaces with these prefixes for AirDrop and for its own chips.
APPLE_INTERNAL_PREFIXES: Final = ("awdl", "llw", "anpi")


class InterfaceAddress(Struct, frozen=True):
    """An IP address of this machine, and the state of its interface."""

    # The address. A link-local IPv6 address has its zone, as in ``fe80::1%eth0``.
    host: str
    # The name that users see, such as "eth0" or "Wi-Fi".
    interface: str
    # The interface's index. An interface that is created again gets a new one.
    index: int = 0
    flags: int = RUNNING

    @property
    def is_connected(self) -> bool:
        """Whether the interface is up, and has a link."""
        return bool(self.flags & RUNNING)

    @property
    def has_multicast(self) -> bool:
        """False for a tunnel that carries only unicast, such as WireGuard's."""
        return bool(self.flags & MULTICAST or not self.flags & POINT_TO_POINT)

    @property
    def leads_nowhere(self) -> bool:
        """Whether this is a link-local address that no other machine can reach. A Mac has a dozen of them."""
        is_internal = self.flags & (LOOPBACK | POINT_TO_POINT) or self.interface.startswith(APPLE_INTERNAL_PREFIXES)
        return bool(is_internal) and self.host.startswith("fe80:")


def list_addresses() -> list[InterfaceAddress]:
    """List the addresses that a socket can use now, grouped by interface. Raises ``OSError``."""
    try:
        adapters = _import_ifaddr().get_adapters()
    except OSError:
        require_interface_list()  # Its error names the missing right.
        raise
    except ValueError as error:
        # The name of an interface is not UTF-8, or its netmask is not a prefix.
        raise OSError(errno.EINVAL, f"cannot list the network interfaces: {error}") from error
    found = []
    for adapter in adapters:
        flags = _read_flags(adapter.name)
        for ip in adapter.ips:
            address = InterfaceAddress(_host_of(ip), ip.nice_name, adapter.index or 0, flags)
            if not address.leads_nowhere and not _is_tentative(ip):
                found.append(address)
    return found


@cache
def _import_ifaddr() -> ModuleType:
    with using_loaded_libc():
        import ifaddr
    return ifaddr


def _host_of(ip: ifaddr.IP) -> str:
    if isinstance(ip.ip, str):
        return ip.ip
    host, _, scope_id = ip.ip
    if not host.startswith("fe80:"):
        return host
    # Windows accepts only a number as the zone.
    zone = scope_id if sys.platform == "win32" else ip.nice_name
    return f"{host}%{zone}"


def _read_flags(interface: str) -> int:
    """The flags of an interface, which ifaddr does not report. If they are unknown, the interface counts as running."""
    if sys.platform != "win32":
        import fcntl

        with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            answer = fcntl.ioctl(probe, SIOCGIFFLAGS, _FLAGS_REQUEST.pack(interface.encode(), 0))
            _, flags = _FLAGS_REQUEST.unpack(answer)
            return int(flags)
    return RUNNING


def _is_tentative(ip: ifaddr.IP) -> bool:
    """Whether an address cannot be bound, because it has not passed duplicate address detection (RFC 4862).

    That takes a second or two for a new IPv6 address. On Windows, it also applies to IPv4, and the addresses of an
    adapter without a link stay tentative.
    """
    if isinstance(ip.ip, str):
        return sys.platform == "win32" and _is_unavailable(socket.AF_INET, (ip.ip, 0))
    host, flow_info, scope_id = ip.ip
    return _is_unavailable(socket.AF_INET6, (host, 0, flow_info, scope_id))


def _is_unavailable(family: socket.AddressFamily, address: tuple[str | int, ...]) -> bool:
    try:
        with open_socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind(address)
    except OSError as error:
        # Any other error says nothing about the address.
        return error.errno == errno.EADDRNOTAVAIL or isinstance(error, MissingRight)
    return False


def ignore_other_interfaces(receiver: socket.socket) -> None:
    """Receive multicast only from the interfaces on which this socket has joined the group.

    By default, Linux also delivers it from those on which another program has joined.
    """
    if sys.platform == "linux":
        # Some sandboxes lack the option.
        with suppress(OSError):
            receiver.setsockopt(socket.IPPROTO_IP, IP_MULTICAST_ALL, 0)


class InterfaceChanges:
    """The kernel's notifications that a link or an address has changed. Some systems and sandboxes have none."""

    def __init__(self) -> None:
        self._socket = interface_change_socket()
        self._last_polled: list[InterfaceAddress] = []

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
            self._last_polled = await in_thread(list_addresses)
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
