"""The outgoing connection of a link."""

from __future__ import annotations

from collections.abc import Callable

from zmesh.messaging.runtime import NodeRuntime
from zmesh.transport.interfaces import PeerAddress, Transport


class LinkConnection:
    """Opens the transport to a peer on demand, and tracks the state of that connection.

    A link without a connection is either making its first attempt to connect (``connecting_since``), or has lost an
    earlier connection (``is_reconnecting``). A transport is *open* while it is connected or trying to connect.
    """

    def __init__(
        self,
        runtime: NodeRuntime,
        node_id: str,
        address: PeerAddress | None,
        transport: Transport,
        wake: Callable[[str], None],
    ) -> None:
        """``wake`` is ``LinkTable.wake``, which starts the link's timers and looks up a missing address."""
        self._runtime = runtime
        self._node_id = node_id
        self._address = address
        self._transport = transport
        self._wake_link = wake
        self.has_been_connected = False
        self.connected_at = 0.0  # The latest connection was made at this time.
        # This time is set only during a first attempt to connect, and not while a lost connection is being replaced.
        self.connecting_since: float | None = None
        # The link updates this time as it uses the connection, and closes a connection that stays idle.
        self.last_used = runtime.clock()

    @property
    def is_reconnecting(self) -> bool:
        """Whether the connection was lost, and is not restored yet."""
        return self.has_been_connected and self._transport.is_open and not self._transport.is_connected

    def has_failed_to_connect(self, opened_before: float) -> bool:
        """Whether the connection was lost, or an attempt that began before ``opened_before`` has not succeeded yet."""
        return self.is_reconnecting or (self.connecting_since is not None and self.connecting_since < opened_before)

    def open(self) -> None:
        """Start connecting. If the address is unknown, only ask for it to be looked up."""
        if self.connecting_since is None and not self.has_been_connected:
            self.connecting_since = self._runtime.clock()
        self._wake_link(self._node_id)
        if self._address is not None and not self._transport.is_open:
            self.last_used = self._runtime.clock()
            try:
                self._transport.open(self._address)
            except OSError as error:
                # The process has probably run out of file descriptors. The link's next probe tries again.
                self._runtime.cannot_connect(self._node_id, error)

    def reconnect(self) -> None:
        """Replace the connection after the peer was silent, because TCP may take seconds to retransmit on its own."""
        if self._transport.is_open:
            self._transport.close()
            self.open()

    def send(self, parts: tuple[bytes | memoryview, ...]) -> bool:
        """Send one frame. Returns False if there is no connection yet."""
        if not self._transport.is_open:
            self.open()
        return self._transport.send(parts)

    def set_address(self, address: PeerAddress | None) -> bool:
        """Return whether the address has changed, and close the connection to the old address if so."""
        if address == self._address:
            return False
        self._address = address
        self._transport.close()
        return True

    def mark_connected(self) -> None:
        self.has_been_connected = True
        self.connected_at = self._runtime.clock()
        self.connecting_since = None

    def close_idle(self) -> None:
        """Close an unused connection. The next connection counts as a first attempt again."""
        self._transport.close()
        self.has_been_connected = False
        self.connecting_since = None
