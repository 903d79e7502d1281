"""Unix sockets that only the user of this process can reach."""

from __future__ import annotations

import os
import socket
from pathlib import Path
from typing import Any

from zmesh.base.process.portability import PeerProcess, is_process_stopped, socket_path


def bind_privately(path: Path) -> socket.socket:
    """A socket at this path, ready to listen. Raises ``OSError``."""
    path.unlink(missing_ok=True)  # left by a killed process
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        with socket_path(path) as name:
            listener.bind(name)
            os.chmod(name, 0o600)
    except BaseException:
        listener.close()
        raise
    return listener


def is_of_this_user(connection: Any) -> bool:
    """Whether the process at the other end has the same user, according to the kernel."""
    return PeerProcess.of(connection).uid == os.geteuid()


def is_unresponsive(error: OSError, pid: int) -> bool:
    """Whether an error in connecting to the socket of process ``pid`` means that the process is not accepting.

    Its queue of connections is then full, or will be. Linux reports a full queue as ``EAGAIN``. macOS reports
    ``ECONNREFUSED``, as it does for the socket file of a process that has ended.
    """
    if isinstance(error, ConnectionRefusedError):
        return is_process_stopped(pid)
    return isinstance(error, TimeoutError | BlockingIOError)
