"""The process at the other end of a Unix socket, as the kernel recorded it when it connected or began to listen."""

from __future__ import annotations

import os
import socket
import struct
from typing import Any, Final, NamedTuple

_UCRED: Final = struct.Struct("iII")  # ids of users have no sign, and some directories give out all 32 bits


class PeerProcess(NamedTuple):
    pid: int  # 0 if it runs in another container
    uid: int

    @classmethod
    def of(cls, connection: Any) -> PeerProcess:
        """``connection`` is a socket, or asyncio's stand-in for one."""
        pid, uid, _ = _UCRED.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size))
        return cls(pid, uid)

    @property
    def is_ours(self) -> bool:
        """Whether it has the same user, and a process id that is visible here."""
        return self.uid == os.geteuid() and self.pid > 0
