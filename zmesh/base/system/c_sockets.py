"""``CSocket``: the socket calls of the C library, which ``borrowed_sockets.py`` uses on macOS and Windows."""

from __future__ import annotations

import ctypes
import os
import socket
import struct
import sys
from typing import Any, Final, Self

if sys.platform == "win32":
    from zmesh.base.system.windows.api import check, ws2_32

    def _call(name: str, descriptor: int, *arguments: object) -> None:
        check(getattr(ws2_32, name)(ctypes.c_size_t(descriptor), *arguments) == 0)

else:
    _library: Final = ctypes.CDLL(None, use_errno=True)

    def _call(name: str, descriptor: int, *arguments: object) -> None:
        if getattr(_library, name)(descriptor, *arguments) != 0:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


_ADDRESS_BYTES: Final = 128  # The size of ``struct sockaddr_storage``.
_FAMILY_BYTES: Final = 2
_IPV4_ADDRESS: Final = struct.Struct("!2xH4s")
# The last field, the scope, is in the machine's byte order.
_IPV6_ADDRESS: Final = struct.Struct("!2xHI16s4s")
_INT: Final = struct.Struct("i")


class CSocket:
    """A socket's descriptor, with some methods of ``socket.socket``. It never closes the descriptor."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        # An address begins with its length and its family on macOS, and with a family of 16 bits elsewhere.
        first, second = self._read("getsockname", size=_ADDRESS_BYTES)[:_FAMILY_BYTES]
        self.family = second or first

    def fileno(self) -> int:
        return self._descriptor

    def getsockname(self) -> Any:
        return self._decode(self._read("getsockname", size=_ADDRESS_BYTES))

    def getpeername(self) -> Any:
        return self._decode(self._read("getpeername", size=_ADDRESS_BYTES))

    def getsockopt(self, level: int, option: int, size: int | None = None, /) -> Any:
        if size is None:
            return int.from_bytes(self._read("getsockopt", level, option, size=_INT.size), sys.byteorder, signed=True)
        return self._read("getsockopt", level, option, size=size)

    def setsockopt(self, level: int, option: int, value: int | bytes, /) -> None:
        if isinstance(value, int):
            value = _INT.pack(value)
        _call("setsockopt", self._descriptor, level, option, value, len(value))

    def shutdown(self, how: int, /) -> None:
        _call("shutdown", self._descriptor, how)

    def _read(self, name: str, *arguments: int, size: int) -> bytes:
        """Call a function whose last two arguments are a buffer and its length."""
        buffer = ctypes.create_string_buffer(size)
        length = ctypes.c_int(size)
        _call(name, self._descriptor, *arguments, buffer, ctypes.byref(length))
        return buffer.raw[: length.value]

    def _decode(self, address: bytes) -> Any:
        # The descriptor may have been reused by a socket of another family, whose address is shorter.
        padded = address.ljust(_ADDRESS_BYTES, b"\0")
        if self.family == socket.AF_INET:
            port, host = _IPV4_ADDRESS.unpack_from(padded)
            return socket.inet_ntop(socket.AF_INET, host), port
        if self.family == socket.AF_INET6:
            port, flow, host, scope = _IPV6_ADDRESS.unpack_from(padded)
            return socket.inet_ntop(socket.AF_INET6, host), port, flow, int.from_bytes(scope, sys.byteorder)
        return os.fsdecode(address[_FAMILY_BYTES:].rstrip(b"\0"))


class OwnedCSocket(CSocket):
    """A ``CSocket`` that closes its descriptor, at the latest when it is collected."""

    _descriptor = -1

    def close(self) -> None:
        descriptor = self._descriptor
        self._descriptor = -1
        if descriptor >= 0:
            socket.close(descriptor)

    __del__ = close

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
