"""Reports the state of ``zmesh-node`` to systemd, for services with ``Type=notify``: see sd_notify(3)."""

from __future__ import annotations

import contextlib
import os
import socket

from zmesh.base.system import abstract_address, open_socket


def notify_systemd(state: str) -> None:
    """Send assignments such as "READY=1", one per line. Does nothing unless systemd started the program.

    Raises ``MissingRight`` if Unix sockets are denied, because systemd would wait for the notification forever.
    """
    address = os.environ.get("NOTIFY_SOCKET", "")
    if address:
        with open_socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notice, contextlib.suppress(OSError):
            notice.sendto(state.encode(), abstract_address(address[1:]) if address[0] == "@" else address)
