"""How long a request client waits for a reply, before it sends the request again.

A slow server and a lost request both look like silence, but the connection tells them apart. While a connection is
intact and the server's host has acknowledged the request, a second copy would only repeat the work.

An *attempt* therefore begins with a short timeout. If the server has the request when that timeout expires, the client
*extends* the attempt by the same time, until ``MAX_ATTEMPT_S`` have passed. A failure is thus noticed within one short
timeout, and a request that is answered in time never looks at its connection. A user's ``timeout_s`` is never extended.
Neither is the wait for a large reply that has stopped halfway, because only a failed link explains that.
"""

from __future__ import annotations

import math
from typing import Final

from zmesh.patterns.machine.protocol import ConnectionHealth, ReopenSocket
from zmesh.patterns.machine.settings import check_times

TIMEOUT_S: Final = 2.5
TRIES: Final = 3
# An intact connection can hide a hung server, or a request that a broker has dropped, so the wait needs a limit.
MAX_ATTEMPT_S: Final = 30.0


class AttemptTiming:
    """The timeout of a client's attempts, and how often each may be extended, given the user's ``timeout_s``."""

    def __init__(self, timeout_s: float | None, default_s: float = TIMEOUT_S) -> None:
        if timeout_s is None:
            self.timeout_s = default_s
            self.extensions = round(MAX_ATTEMPT_S / default_s) - 1
        else:
            check_times(timeout_s=timeout_s)
            self.timeout_s = timeout_s
            self.extensions = 0

    @property
    def longest_s(self) -> float:
        """The duration of an attempt with all its extensions."""
        return self.timeout_s * (1 + self.extensions)

    def describe(self, tries: int) -> str:
        """Say how long a request has waited, for the message of a ``RequestTimeout``."""
        if self.extensions:
            return f"{tries} attempt(s) of {self.timeout_s:g} to {self.longest_s:g} s each (see timeout_s=)"
        return f"{tries} attempt(s) of {self.timeout_s} s each"


class ClientConnection:
    """What a client knows about the connection of one of its sockets."""

    def __init__(self, socket: str) -> None:
        self.socket = socket
        # Until the driver reports the real health, the server does not count as having any request.
        self.health = ConnectionHealth(is_established=False, ended_at=-math.inf)
        # Whether a connection has ended since the socket was opened. ZeroMQ then reconnects with the same routing id,
        # which a ROUTER ignores while it still knows the old connection. So a new request needs a reopened socket.
        self.was_lost = False

    def update(self, health: ConnectionHealth) -> None:
        if health.ended_at > self.health.ended_at:
            self.was_lost = True
        self.health = health

    @property
    def is_host_responding(self) -> bool:
        """Whether the connection is established, and the server's host acknowledges the data sent on it."""
        return self.health.is_established and not self.health.is_unreachable

    @property
    def has_delivered_all(self) -> bool:
        """Whether the server's host has everything that was sent since the socket was opened, and can still reply."""
        return self.is_host_responding and not self.was_lost and not self.health.has_unacknowledged

    def replace(self) -> ReopenSocket:
        """Return the effect that reopens the socket, which gives up all requests that were sent on it."""
        self.was_lost = False
        return ReopenSocket(self.socket)
