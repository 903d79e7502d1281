"""Chooses the transport to each peer: a Unix socket, TLS or ZeroMQ.

A Unix socket requires that both nodes run on the same machine as the same user. TLS requires that both nodes enable it.
These two are called *direct connections*, because the event loop reads them without ZeroMQ.

``PeerTransport`` tries a direct connection first. If that fails, it uses ZeroMQ, and periodically tries again. To keep
frames in order when it switches, it sends a *marker* as its last ZeroMQ frame. The peer reads the direct connection
only after that marker. If a connection breaks, the link resends all unacknowledged frames.
"""

from __future__ import annotations

import asyncio
import os
import random
import socket
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from time import monotonic, time_ns
from typing import Final

import zmq

from zmesh.base.backoff import Backoff
from zmesh.base.incidents import IncidentLog
from zmesh.base.process.tasks import Tasks
from zmesh.base.system import clock_with_sleep, has_abstract_sockets
from zmesh.security.crypto.keys import fingerprint_of
from zmesh.transport.inbound import IncomingConnections
from zmesh.transport.interfaces import (
    FrameReceiver,
    Inbound,
    PeerAddress,
    SharedPlaneState,
    SubscriberReceiver,
    SubscribeSocket,
)
from zmesh.transport.relay.thread import RelayThread
from zmesh.transport.tls import TlsConnection, TlsListener
from zmesh.transport.unix_sockets import UnixConnection, UnixListener, UnixSubscribers
from zmesh.transport.zeromq import CurveKeys, DealerTransport, RouterInbound, SubSocket, XpubSocket

# How long to wait for a local peer to accept a Unix socket connection, before falling back to ZeroMQ. A peer can be
# slow to accept if its event loop is busy, or if it does not know this node's key yet.
UNIX_FALLBACK_S: Final = 0.5
# How long to wait for TLS before frames go over ZeroMQ. The peer's firewall may drop packets to the TLS port.
TLS_FALLBACK_S: Final = 0.05
# The delay before reconnecting after a direct connection breaks. The kernel closes a dead process's sockets one by one,
# so an immediate attempt could reach a socket that is about to close.
RECONNECT_DELAY_S: Final = 0.05
# If a direct (Unix or TLS) connection breaks after lasting this long, it is reopened without backoff.
STEADY_S: Final = 5.0
# This is the backoff between attempts at a direct connection.
RETRY: Final = Backoff(1.0, 60.0)


class PeerTransport:
    """Implements ``Transport``: the connection to one peer, over the fastest transport that works.

    ``open`` tries a direct (Unix or TLS) connection, and falls back to ZeroMQ if that fails or is slow to answer. While
    ZeroMQ is in use, the direct connection is retried with exponential backoff.

    An open transport is in one of four states, each with at most one timer:

    | state | ``_direct`` | ``_uses_direct`` | frames go over | the timer calls |
    |---|---|---|---|---|
    | trying | set | no | ZeroMQ, if it is open | ``_fall_back``, which opens ZeroMQ; the attempt continues |
    | direct | set | yes | ``_direct`` | |
    | backing off | None | no | ZeroMQ | ``_retry_direct`` |
    | just broken | None | no | nothing | ``_reconnect`` |

    ``_handle_welcome`` leads from trying to direct. ``_direct_ended`` leads from trying to backing off, and from direct
    to just broken.

    ``self.send`` is set to the current connection's own ``send`` method. A wrapper would cost an extra call per frame.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        keys: CurveKeys,
        dealer: Callable[[Callable[[], None], Callable[[], None]], DealerTransport],
        connected: Callable[[], None],
        disconnected: Callable[[], None],
        *,
        uses_unix: bool,
        uses_tls: bool,
        opened: dict[str, PeerTransport],
        tasks: Tasks,
        least_wait_s: float = 0.0,
        timeout_scale: float = 1.0,
    ) -> None:
        """Create a closed transport.

        ``dealer(connected, disconnected)`` creates the ZeroMQ transport to fall back to. ``least_wait_s`` is a lower
        bound for the wait for a Unix socket, and ``timeout_scale`` stretches the timeouts of TLS on a slow network.

        While the transport is open, it registers itself in ``opened``, under the fingerprint of the peer's key.
        """
        self._opened = opened
        self._tasks = tasks
        self._least_wait_s = least_wait_s
        self._timeout_scale = timeout_scale
        self._may_use_unix = uses_unix
        self._may_use_tls = uses_tls
        self._loop = loop
        self._keys = keys
        self._dealer: DealerTransport = dealer(self._dealer_connected, self._dealer_disconnected)
        self._on_connected = connected
        self._on_disconnected = disconnected
        self._address = PeerAddress("", b"")
        self._peer_fingerprint = ""
        self._direct: UnixConnection | TlsConnection | None = None
        self.send = self._dealer.send
        self._uses_direct = False
        self._direct_since = 0.0
        self._last_direct_attempt_failed = False
        self._retry_s = RETRY.first_s
        self._timer: asyncio.TimerHandle | None = None
        self.is_open = False

    @property
    def is_connected(self) -> bool:
        """Whether there is a connection now."""
        return self._uses_direct or self._dealer.is_connected

    @property
    def is_accepted(self) -> bool:
        """Whether the peer's machine has accepted a connection, whose handshake may still be running."""
        return self._uses_direct or self._dealer.is_accepted

    @property
    def is_local(self) -> bool:
        """Whether the connection is a Unix socket. A loopback TCP connection does not count: it may be a tunnel."""
        return self._uses_direct and isinstance(self._direct, UnixConnection)

    @property
    def connection(self) -> str:
        """The name of the transport in use, as ``NodeInfo.connection`` reports it, or "" if disconnected."""
        if self._uses_direct and self._direct is not None:
            return self._direct.name
        return "tcp" if self._dealer.is_connected else ""

    def open(self, address: PeerAddress) -> None:
        """Start connecting. Raises ``NoMoreFiles``."""
        self._address = address
        self._peer_fingerprint = fingerprint_of(address.curve_public)
        self._retry_s = RETRY.first_s
        is_trying_direct = self._try_direct()
        if not is_trying_direct:
            self._dealer.open(address.endpoint, address.curve_public, address.path)
        self.is_open = True
        self._opened[self._peer_fingerprint] = self
        if not is_trying_direct:
            self._schedule_retry()
        elif self._last_direct_attempt_failed:
            # The direct connection failed last time, perhaps because of a firewall. Open ZeroMQ now instead of waiting
            # for another failure.
            self._open_dealer_or_close()

    def close(self, linger_ms: int = 0) -> None:
        """Close the connection. Frames that are still unsent after ``linger_ms`` are left for the link to resend."""
        self.is_open = False
        if self._opened.get(self._peer_fingerprint) is self:
            del self._opened[self._peer_fingerprint]
        self._stop_timer()
        self._close_direct()  # The peer can still read the frames that were already sent.
        self._dealer.close(linger_ms)

    # -- direct connections --------------------------------------------------------------------------------------------

    def _try_direct(self) -> bool:
        """Start connecting over a Unix socket, or else over TLS. Returns False if neither attempt could be started."""
        self._stop_timer()
        self._direct = self._dial_unix() or self._dial_tls()
        if self._direct is None:
            return False
        is_tls = self._direct.name == "tls"
        fallback_s = TLS_FALLBACK_S if is_tls else max(UNIX_FALLBACK_S, self._least_wait_s)
        self._timer = self._loop.call_later(fallback_s, self._fall_back)
        return True

    def _dial_unix(self) -> UnixConnection | None:
        if not self._may_use_unix:
            return None
        try:
            return UnixConnection(
                self._loop,
                self._keys,
                self._address.curve_public,
                welcomed=self._handle_welcome,
                caught_up=self._dealer.close,
                ended=self._direct_ended,
                place=self._address.place,
            )
        except OSError:
            # The peer is on another machine, or belongs to another user.
            return None

    def _dial_tls(self) -> TlsConnection | None:
        if not self._may_use_tls or self._address.tls is None:
            return None
        try:
            return TlsConnection(
                self._loop,
                self._tasks,
                self._keys,
                self._address.curve_public,
                self._address.tls,
                self._handle_welcome,
                self._dealer.close,
                self._direct_ended,
                self._timeout_scale,
                self._address.path,
            )
        except OSError:
            # No file descriptor is free. The fallback to ZeroMQ reports that error.
            return None

    def _fall_back(self) -> None:
        """Use ZeroMQ until the direct connection is ready.

        On a slow network (``timeout_scale`` > 1), keep waiting instead if the TLS handshake is already under way.
        ZeroMQ would need a handshake of its own, which would not finish sooner.
        """
        if self._timeout_scale <= 1 or not isinstance(self._direct, TlsConnection):
            self._open_dealer_or_close()
        elif self._direct.is_about_to_dial:
            # The event loop has not even begun to connect, so decide later.
            self._timer = self._loop.call_later(TLS_FALLBACK_S, self._fall_back)
        elif not self._direct.is_accepted:
            # The TCP connection is not established, so a firewall may be dropping its packets.
            self._open_dealer_or_close()

    def _retry_direct(self) -> None:
        if not self.is_connected:
            # Report the disconnection again, to make the node recheck whether the peer is alive. A peer that was just
            # exiting may have looked alive the first time.
            self._on_disconnected()
            if not self.is_open or self._direct is not None:
                return  # The callback has closed or reopened this transport.
        if not self._try_direct():
            self._schedule_retry()

    def _schedule_retry(self) -> None:
        self._stop_timer()
        if self._may_use_unix or (self._may_use_tls and self._address.tls is not None):
            self._timer = self._loop.call_later(self._retry_s, self._retry_direct)
            self._retry_s = RETRY.longer(self._retry_s)

    def _handle_welcome(self) -> None:
        """Switch to the direct connection, which the peer has just accepted."""
        direct = self._direct
        if direct is None:
            return
        self._stop_timer()
        self._last_direct_attempt_failed = False
        if not self._dealer.is_connected:
            self._dealer.close()
            self._use_direct(direct)
            self._on_connected()
            return

        # Frames may still be on their way over ZeroMQ, and must not be overtaken:
        #
        #     ZeroMQ:  frame 1, frame 2, marker
        #     direct:  "wait for the marker", frame 3, ...
        #
        # The peer answers "caught up" when it has read the marker, and only that answer closes the DEALER.
        marker = random.getrandbits(63) | 1  # A marker must not be 0, which means "no marker".
        if direct.wait_for(marker) and self._dealer.send_marker(marker):
            self._use_direct(direct)
        else:
            self._direct_ended()

    def _use_direct(self, direct: UnixConnection | TlsConnection) -> None:
        self.send = direct.send
        self._uses_direct = True
        self._direct_since = self._loop.time()

    def _direct_ended(self) -> None:
        """Handle a direct connection that broke or was refused."""
        was_in_use = self._uses_direct
        self._close_direct()
        if was_in_use:
            # The ZeroMQ socket may still be open. Close it too, or it would deliver new frames before the link has
            # resent the frames that were just lost.
            self._dealer.close()
            self._stop_timer()
            self._timer = self._loop.call_later(RECONNECT_DELAY_S, self._reconnect)
        else:
            self._last_direct_attempt_failed = True
            self._back_off()

    def _reconnect(self) -> None:
        """Reconnect after a direct connection has broken."""
        self._timer = None
        self._on_disconnected()
        if not self.is_open or self._direct is not None or self._dealer.is_open:
            # The ``_on_disconnected`` callback has closed or reopened this transport, so there is nothing left to do.
            return
        if self._loop.time() - self._direct_since >= STEADY_S:
            self._retry_s = RETRY.first_s
            if self._try_direct():
                return
        self._back_off()

    def _back_off(self) -> None:
        """Use ZeroMQ, and try the direct connection again later."""
        self._open_dealer_or_close()
        if self.is_open:
            self._schedule_retry()

    def _close_direct(self) -> None:
        if self._direct is not None:
            self._direct.close()
        self._direct = None
        self.send = self._dealer.send
        self._uses_direct = False

    # -- ZeroMQ --------------------------------------------------------------------------------------------------------

    def _open_dealer_or_close(self) -> None:
        if not self._dealer.is_open:
            try:
                self._dealer.open(self._address.endpoint, self._address.curve_public, self._address.path)
            except OSError:
                # No file descriptor is free. The next send will reopen this transport, and raise if that fails too.
                self.close()

    def _dealer_connected(self) -> None:
        if not self._uses_direct:
            self._on_connected()

    def _dealer_disconnected(self) -> None:
        if self._uses_direct:
            # The DEALER broke while this transport was switching to the direct connection. The frame that tells the
            # peer to switch may be lost. The peer would then never read the direct connection, so close it too.
            self._direct_ended()
        else:
            self._on_disconnected()

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class NodeTransports:
    """Implements ``Transports``: creates the connections, listeners and publish/subscribe sockets of a node.

    Callers must close the objects that this class creates. This class does not own the ZeroMQ context.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        context: zmq.Context[zmq.Socket[bytes]],
        keys: CurveKeys,
        router: zmq.Socket[bytes],
        xpub: zmq.Socket[bytes],
        plane_state: SharedPlaneState,
        incidents: IncidentLog,
        *,
        uses_unix: bool,
        uses_tls: bool,
        tls_socket: socket.socket | None = None,
        least_wait_s: float = 0.0,
        timeout_scale: float = 1.0,
        relays: RelayThread | None = None,
        place: bytes = b"",
    ) -> None:
        """Wrap the node's bound sockets. ``tls_socket`` listens for TLS connections from other machines.

        Whenever a peer sends data, that peer is noted in ``plane_state``. This tells the failure detector that the peer
        is alive.
        """
        # Use ``monotonic`` to time acknowledgements, because uvloop's ``loop.time`` has only millisecond resolution.
        self.clock: Callable[[], float] = monotonic
        self.lease_clock: Callable[[], float] = clock_with_sleep()
        # The wall clock stays in nanoseconds, because a wrapper that converts the unit would cost an extra call.
        self.wall_ns: Callable[[], int] = time_ns
        self.pid = os.getpid()
        self._loop = loop
        self._context = context
        self._keys = keys
        self._router = router
        self._place = place
        self._xpub = xpub
        self._plane_state = plane_state
        self._incidents = incidents
        self._uses_unix = uses_unix and has_abstract_sockets()
        self._uses_tls = uses_tls
        self._tls_socket = tls_socket
        self._opened: dict[str, PeerTransport] = {}  # The keys are the peers' fingerprints.
        # This task group needs no cleanup, because each transport cancels the tasks that it has started.
        self._tasks = Tasks(incidents)
        self._subscribers = UnixSubscribers()
        self._relays = relays
        self._least_wait_s = least_wait_s
        self._timeout_scale = timeout_scale

    def connection_to(self, fingerprint: str) -> str:
        """Return the name of the transport to the peer with this key fingerprint, or "" if it is not connected."""
        transport = self._opened.get(fingerprint)
        return transport.connection if transport is not None else ""

    def new_transport(self, connected: Callable[[], None], disconnected: Callable[[], None]) -> PeerTransport:
        """Create a transport to one peer. Call its ``open`` method to connect."""
        return PeerTransport(
            self._loop,
            self._keys,
            partial(DealerTransport, self._context, self._loop, self._keys),
            connected,
            disconnected,
            uses_unix=self._uses_unix,
            uses_tls=self._uses_tls,
            opened=self._opened,
            tasks=self._tasks,
            least_wait_s=self._least_wait_s,
            timeout_scale=self._timeout_scale,
        )

    def new_inbound(self, receiver: FrameReceiver) -> NodeInbound:
        """Create the listeners that pass incoming frames to ``receiver``: for ZeroMQ, Unix sockets and TLS."""
        if not self._uses_unix and self._tls_socket is None:
            return NodeInbound(RouterInbound(self._loop, self._router, receiver, self._plane_state))
        connections = IncomingConnections(self._loop, self._context, receiver, self._plane_state, self._incidents)
        router = RouterInbound(self._loop, self._router, receiver, self._plane_state, connections)
        listeners: list[UnixListener | TlsListener] = []
        if self._uses_unix:
            listeners.append(UnixListener(connections, self._subscribers, self._keys, self._place))
        if self._tls_socket is not None:
            tls = TlsListener(connections, self._keys, self._tls_socket, self._timeout_scale)
            listeners.append(tls)
            if self._relays is not None:
                # The listener also gets the TLS connections that arrive through a relay.
                self._relays.take_tls = tls.adopt
        return NodeInbound(router, *listeners, connections)

    def new_publish_socket(self, receiver: SubscriberReceiver) -> NodePublishSocket:
        """Create a publisher that sends over both the XPUB socket and Unix sockets."""
        return NodePublishSocket(XpubSocket(self._loop, self._xpub, receiver), self._subscribers, receiver)

    def new_subscription(self, address: PeerAddress, received: Callable[[bytes], None]) -> SubscribeSocket:
        """Connect to a peer's publisher over a Unix socket or ZeroMQ. ``received`` is called with each message."""
        new_socket = partial(SubSocket, self._context, self._loop, self._keys, address, received, self._plane_state)
        if not self._uses_unix:
            return new_socket()
        return PeerSubscribeSocket(
            self._loop, self._keys, address, received, self._plane_state, new_socket, self._least_wait_s
        )


class NodePublishSocket:
    """Implements ``PublishSocket``: it publishes on the XPUB socket, and to local subscribers over Unix sockets."""

    def __init__(self, xpub: XpubSocket, subscribers: UnixSubscribers, receiver: SubscriberReceiver) -> None:
        self._xpub = xpub
        self._subscribers = subscribers
        self._receiver = receiver

    def start(self) -> None:
        """Start accepting subscriptions."""
        self._xpub.start()
        self._subscribers.start(self._receiver)

    def publish(self, data: bytes) -> None:
        """Send to all subscribers. Never waits: a slow subscriber misses the message."""
        self._xpub.publish(data)
        self._subscribers.publish(data)

    def cut(self, node_id: str) -> None:
        """End all subscriptions of a peer."""
        self._xpub.cut(node_id)
        self._subscribers.cut(node_id)

    def close(self) -> None:
        """Stop publishing."""
        self._subscribers.stop()
        self._xpub.close()


class PeerSubscribeSocket:
    """A ``SubscribeSocket`` that uses a Unix socket for a local publisher, and a ZeroMQ SUB socket otherwise.

    While it switches between the two sockets, messages may be duplicated or lost. Messages are numbered, so the
    subscriber can request the lost ones (``messaging/protocol/topics.py``).
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        keys: CurveKeys,
        address: PeerAddress,
        received: Callable[[bytes], None],
        plane_state: SharedPlaneState,
        new_socket: Callable[[], SubSocket],
        least_wait_s: float = 0.0,
    ) -> None:
        """Start connecting to the publisher. Raises ``NoMoreFiles``."""
        self._loop = loop
        self._keys = keys
        self._address = address
        self._received = received
        # A publisher's key in this table tells the failure detector that the publisher is alive.
        self._heard = plane_state.keys
        self._new_socket = new_socket
        self._fallback_s = max(UNIX_FALLBACK_S, least_wait_s)
        self._topics: dict[bytes, None] = {}
        self._unix: UnixConnection | None = None
        self._is_unix_accepted = False
        self._sub_socket: SubSocket | None = None
        self._retry_s = RETRY.first_s
        # The timer triggers either the fallback to ZeroMQ or the next attempt to connect over the Unix socket.
        self._timer: asyncio.TimerHandle | None = None
        self._try_unix()
        if self._unix is None:
            try:
                self._use_zeromq()
            except OSError:
                self.close()  # Otherwise its retry would open a connection that nobody closes.
                raise

    def subscribe(self, topic: bytes) -> None:
        self._topics[topic] = None
        if self._unix is not None and self._is_unix_accepted:
            self._unix.subscribe(topic)
        elif self._sub_socket is not None:
            self._sub_socket.subscribe(topic)

    def unsubscribe(self, topic: bytes) -> None:
        """End all subscriptions to the topic. Does nothing if the node has not subscribed to it yet."""
        if topic not in self._topics:
            return
        del self._topics[topic]
        if self._unix is not None and self._is_unix_accepted:
            self._unix.unsubscribe(topic)
        elif self._sub_socket is not None:
            self._sub_socket.unsubscribe(topic)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._unix is not None:
            self._unix.close()
        if self._sub_socket is not None:
            self._sub_socket.close()

    def _try_unix(self) -> None:
        try:
            self._unix = UnixConnection(
                self._loop,
                self._keys,
                self._address.curve_public,
                welcomed=self._handle_welcome,
                caught_up=_ignore,
                ended=self._unix_ended,
                sends_frames=False,
                place=self._address.place,
            )
        except OSError:
            self._schedule_retry()
        else:
            self._timer = self._loop.call_later(self._fallback_s, self._use_zeromq_if_possible)

    def _schedule_retry(self) -> None:
        self._timer = self._loop.call_later(self._retry_s, self._retry_direct)
        self._retry_s = RETRY.longer(self._retry_s)

    def _retry_direct(self) -> None:
        self._try_unix()
        if self._unix is None:
            self._use_zeromq_if_possible()

    def _handle_welcome(self) -> None:
        """Move all subscriptions to the Unix socket, which the publisher has just accepted."""
        if self._timer is not None:
            self._timer.cancel()
        if self._unix is not None:
            self._is_unix_accepted = True
            self._unix.receive_published(self._receive_published)
            for topic in self._topics:
                self._unix.subscribe(topic)
        if self._sub_socket is not None:
            self._sub_socket.close()
            self._sub_socket = None

    def _receive_published(self, data: bytes) -> None:
        self._heard[self._address.curve_public] = None
        self._received(data)

    def _unix_ended(self) -> None:
        self._unix = None
        self._is_unix_accepted = False
        if self._timer is not None:
            self._timer.cancel()
        self._use_zeromq_if_possible()
        self._schedule_retry()

    def _use_zeromq(self) -> None:
        """Subscribe over ZeroMQ. Raises ``NoMoreFiles``."""
        if self._sub_socket is None:
            self._sub_socket = self._new_socket()
            for topic in self._topics:
                self._sub_socket.subscribe(topic)

    def _use_zeromq_if_possible(self) -> None:
        # This fails if there are too many open files. ``_retry_direct`` then retries later.
        with suppress(OSError):
            self._use_zeromq()


def _ignore() -> None:
    """Do nothing. Subscriptions pass this function for a ``UnixConnection`` callback that they do not need."""


class NodeInbound:
    """An ``Inbound`` that starts and closes all of this node's listeners together."""

    def __init__(self, *inbounds: Inbound) -> None:
        self._inbounds = inbounds

    def start(self) -> None:
        for inbound in self._inbounds:
            inbound.start()

    def close(self) -> None:
        for inbound in self._inbounds:
            inbound.close()
