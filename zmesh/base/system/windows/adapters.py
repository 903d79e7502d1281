"""The addresses of the network adapters, from ``GetAdaptersAddresses``."""

from __future__ import annotations

import sys

assert sys.platform == "win32"

import ctypes
import socket
from collections.abc import Iterator
from ctypes import c_int, c_void_p, c_wchar_p
from ctypes.wintypes import BYTE, ULONG
from typing import Any, Final

_iphlpapi: Final = ctypes.WinDLL("iphlpapi")

_SKIP_ANYCAST_MULTICAST_AND_DNS: Final = 0x2 | 0x4 | 0x8
_FIRST_BUFFER_BYTES: Final = 15_000  # Microsoft recommends this size.
_ERROR_BUFFER_OVERFLOW: Final = 111
_ERROR_NO_DATA: Final = 232
_IF_OPER_STATUS_UP: Final = 1
# An address is usable if duplicate address detection (DAD) has marked it as deprecated (3) or preferred (4). The
# address of an adapter without a network stays tentative.
_VALID_DAD_STATES: Final = (3, 4)


class _Adapter(ctypes.Structure):
    """The beginning of ``IP_ADAPTER_ADDRESSES``."""

    _fields_ = (
        ("Length", ULONG),
        ("IfIndex", ULONG),
        ("Next", c_void_p),
        ("AdapterName", c_void_p),
        ("FirstUnicastAddress", c_void_p),
        ("FirstAnycastAddress", c_void_p),
        ("FirstMulticastAddress", c_void_p),
        ("FirstDnsServerAddress", c_void_p),
        ("DnsSuffix", c_wchar_p),
        ("Description", c_wchar_p),
        ("FriendlyName", c_wchar_p),
        ("PhysicalAddress", BYTE * 8),
        ("PhysicalAddressLength", ULONG),
        ("Flags", ULONG),
        ("Mtu", ULONG),
        ("IfType", ULONG),
        ("OperStatus", c_int),
    )


class _SocketAddress(ctypes.Structure):
    _fields_ = (("lpSockaddr", c_void_p), ("iSockaddrLength", c_int))


class _UnicastAddress(ctypes.Structure):
    """The beginning of ``IP_ADAPTER_UNICAST_ADDRESS``."""

    _fields_ = (
        ("Length", ULONG),
        ("Flags", ULONG),
        ("Next", c_void_p),
        ("Address", _SocketAddress),
        ("PrefixOrigin", c_int),
        ("SuffixOrigin", c_int),
        ("DadState", c_int),
    )


def adapter_addresses(*, are_connected: bool) -> list[tuple[str, str]]:
    """Each IP address with the name of its adapter, such as "Wi-Fi". Raises ``OSError``.

    With ``are_connected``, adapters that are down are left out.
    """
    size = ULONG(_FIRST_BUFFER_BYTES)
    # If the buffer is too small, the call sets ``size`` to what it needs.
    while True:
        table = ctypes.create_string_buffer(size.value)
        error = _iphlpapi.GetAdaptersAddresses(
            socket.AF_UNSPEC, _SKIP_ANYCAST_MULTICAST_AND_DNS, None, table, ctypes.byref(size)
        )
        if error != _ERROR_BUFFER_OVERFLOW:
            break
    if error == _ERROR_NO_DATA:
        return []
    if error:
        raise ctypes.WinError(error)
    found = []
    for adapter in _linked_list(_Adapter, ctypes.addressof(table)):
        if are_connected and adapter.OperStatus != _IF_OPER_STATUS_UP:
            continue
        for unicast in _linked_list(_UnicastAddress, adapter.FirstUnicastAddress):
            if unicast.DadState in _VALID_DAD_STATES:
                found.append((_host_of(unicast.Address), adapter.FriendlyName))
    return found


def _linked_list(structure: type[ctypes.Structure], address: int | None) -> Iterator[Any]:
    while address:
        entry = structure.from_address(address)
        yield entry
        address = entry.Next


def _host_of(address: _SocketAddress) -> str:
    sockaddr = ctypes.string_at(address.lpSockaddr, address.iSockaddrLength)
    if int.from_bytes(sockaddr[:2], "little") == socket.AF_INET:
        return socket.inet_ntop(socket.AF_INET, sockaddr[4:8])
    host = socket.inet_ntop(socket.AF_INET6, sockaddr[8:24])
    # The zone of a link-local address must be the adapter's number, and not its name.
    zone = int.from_bytes(sockaddr[24:28], "little")
    return f"{host}%{zone}" if host.startswith("fe80:") else host
