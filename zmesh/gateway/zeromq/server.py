"""Serves the ZeroMQ frontend of a running node. ``serving_zeromq`` is the entry point.

The frontend lets programs that are not nodes use the mesh through a ZeroMQ socket. ``CurveRouter`` owns the socket,
authenticates clients by their CURVE keys, and reports its events to ``ZeromqFrontend``. That class passes the messages
of each connection to a ``MajordomoSession``.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
from collections.abc import AsyncIterator
from functools import partial
from typing import Final

from zmesh import AgentNetwork, ConfigurationError, NetworkError
from zmesh.base.process.hidden_conflicts import ROUTING_ID_ADVICE
from zmesh.base.process.memory import rare_collections
from zmesh.frontend.errors import Overloaded
from zmesh.gateway.limits import COLLECT_AFTER, Limits
from zmesh.gateway.services.gateway import Gateway
from zmesh.gateway.zeromq.session import MajordomoSession
from zmesh.security.tokens import Tokens
from zmesh.transport.curve_router import CurveConnection, CurveRouter

logger = logging.getLogger("zmesh.gateway")

# These are the minimum intervals between warnings of one kind. Anybody can try a key, so rejections must not flood the
# log.
WARNING_INTERVAL_S: Final = 10.0
RETRY_WARNING_INTERVAL_S: Final = 60.0  # A refused or ignored program keeps trying.
HANDSHAKE_WARNING_INTERVAL_S: Final = 300.0  # A TCP health check also fails the handshake.


@contextlib.asynccontextmanager
async def serving_zeromq(
    network: AgentNetwork, host: str, port: int, limits: Limits | None = None
) -> AsyncIterator[str]:
    """Serve the frontend, and yield its endpoint. Raises ``ConfigurationError`` or ``KeystoreError``."""
    try:
        # ZeroMQ cannot bind to a host name. A host with a colon is already an IPv6 address.
        address = host if ":" in host else socket.gethostbyname(host)
    except (OSError, UnicodeError) as error:
        raise ConfigurationError(f"zmq: cannot resolve {host!r}: {error}") from None
    tokens = Tokens(network.config.home / network.info().mesh)
    _, secret_key = await asyncio.to_thread(tokens.server_keys)
    frontend = ZeromqFrontend(network, limits or Limits())
    router = CurveRouter(address, port, secret_key, frontend)
    try:
        # Run the garbage collector less often while the frontend serves.
        with rare_collections(COLLECT_AFTER):
            yield router.endpoint
    finally:
        frontend.fail_requests()
        router.close()
        await frontend.gateway.leave()


class ZeromqFrontend:
    """The sessions of all connections. As with WebSockets, the ``Limits`` count each connection as one request."""

    def __init__(self, network: AgentNetwork, limits: Limits) -> None:
        self.gateway = Gateway(network, limits)
        self._max_sessions = limits.open
        self._sessions: dict[CurveConnection, MajordomoSession] = {}
        # The earliest time of the next warning, by its template and the name of the token that it concerns.
        self._next_warnings: dict[tuple[str, str], float] = {}

    def admit(self, key: bytes, address: str) -> None:
        """Check a connecting client's key and the gateway's limits. Raises ``NetworkError`` to reject the client."""
        try:
            # Find the token that has this key, and count one request against its rate limit. Both can raise.
            self.gateway.load.count(self.gateway.key_owner(key, address).name)
            if len(self._sessions) >= self._max_sessions:
                raise Overloaded(f"the gateway is at its limit of {self._max_sessions} connections", 503)
        except NetworkError as error:
            self._warn(WARNING_INTERVAL_S, "rejected a ZeroMQ client at %s: %s", address, error)
            raise

    def handshake_failed(self) -> None:
        self._warn(
            HANDSHAKE_WARNING_INTERVAL_S,
            "a connection to the ZeroMQ frontend failed the CURVE handshake: a client needs a REQ or DEALER socket, "
            "with all three keys that 'zmesh token NAME --curve' prints on this machine",
        )

    def message_too_long(self, address: str) -> None:
        text = "disconnected the ZeroMQ client at %s, whose message did not end: send its last frame without SNDMORE"
        self._warn(WARNING_INTERVAL_S, text, address)

    def routing_id_in_use(self, address: str) -> None:
        """Warn of a client whose messages are not read, because its routing id is already in use."""
        self._warn(RETRY_WARNING_INTERVAL_S, "the ZeroMQ client at %s gets no replies, %s", address, ROUTING_ID_ADVICE)

    def _warn_of_worker(self, token_name: str, reason: str) -> None:
        self._warn(
            RETRY_WARNING_INTERVAL_S,
            "the ZeroMQ worker %r gets no calls: %s",
            token_name,
            reason,
            token_name=token_name,
        )

    def _warn(self, interval_s: float, template: str, *arguments: object, token_name: str = "") -> None:
        """Log why a client cannot connect, because its own program only sees a timeout."""
        now = asyncio.get_running_loop().time()
        if now >= self._next_warnings.get((template, token_name), 0.0):
            self._next_warnings[template, token_name] = now + interval_s
            logger.warning(template, *arguments)

    def receive(self, connection: CurveConnection, frames: list[bytes]) -> None:
        session = self._sessions.get(connection)
        if session is None:
            try:
                caller = self.gateway.key_owner(connection.key, connection.address)
            except NetworkError:  # The key was revoked after the handshake.
                connection.cut()
                return
            warn = partial(self._warn_of_worker, caller.name)
            session = self._sessions[connection] = MajordomoSession(self.gateway, caller, connection, warn)
        session.receive(frames)

    def reachability_checked(self, connection: CurveConnection, *, is_reachable: bool) -> None:
        """Handle the router's periodic report on whether the client's machine still acknowledges packets."""
        if connection in self._sessions:
            self._sessions[connection].set_reachable(is_reachable=is_reachable)

    def disconnected(self, connection: CurveConnection) -> None:
        session = self._sessions.pop(connection, None)
        if session is not None:
            session.close()

    def fail_requests(self) -> None:
        """Answer all open requests with an error, because the node shuts down."""
        self.gateway.close()
        for session in self._sessions.values():
            session.fail_requests()
