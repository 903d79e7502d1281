"""How a pattern's sockets are opened: their options and their endpoints.

A pattern's protocol is a state machine without I/O, the *machine*, which refers to its sockets by name. The pattern has
one ``SocketConfig`` for each name.
"""

from __future__ import annotations

import errno
import functools
import math
import re
import secrets
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from socket import AF_INET, AF_INET6, getaddrinfo, if_nameindex
from typing import Any, Final

import zmq

from zmesh.base.process.hidden_conflicts import has_hidden_conflict
from zmesh.base.process.open_files import file_limit_advice
from zmesh.base.system.restrictions import is_family_allowed
from zmesh.errors import AddressInUse, ConfigurationError, UsageError
from zmesh.patterns.machine.frames import MAX_FRAME_BYTES
from zmesh.patterns.machine.listeners import claiming, register_listener
from zmesh.patterns.machine.rights import check_bind, check_context, check_source_address
from zmesh.patterns.machine.settings import endpoints_of, options_of, topics_of

Socket = zmq.Socket[bytes]
# Any context will do, also one of ``zmq.asyncio``, because the patterns bypass its sockets' ``send`` and ``recv``.
Context = zmq.Context[Any]

# These constants set the frame size above which ZeroMQ disconnects a peer, to protect memory. That size is
# ``max_frame_bytes * CUT_OFF_FACTOR``, but at most ``max_frame_bytes + MAX_EXCESS_BYTES``. ZeroMQ never reports why it
# disconnected, so the margin lets zmesh receive most oversized frames, log them and drop them.
CUT_OFF_FACTOR: Final = 64
MAX_EXCESS_BYTES: Final = 64 * 1024 * 1024

# This maps ZeroMQ socket options, such as ``zmq.SNDHWM``, to integers or bytes. Type checkers would reject ordinary
# dictionaries for a narrower type: a mapping's keys are invariant, and mypy infers ``object`` for mixed values.
Options = Mapping[Any, Any]

# A peer can crash the process if a socket has both a bounded receive queue and ZMTP heartbeats (libzmq #3937). These
# defaults therefore use neither. The code in connections/backlog.py limits the memory of unread messages.
_DEFAULT_OPTIONS: Final[Options] = {
    zmq.RCVHWM: 0,
    zmq.RECONNECT_IVL: 100,
    # Back off exponentially up to 3 s. By default, ZeroMQ would retry every 100 ms forever.
    zmq.RECONNECT_IVL_MAX: 3000,
    zmq.CONNECT_TIMEOUT: 3000,
    zmq.HANDSHAKE_IVL: 3000,
    zmq.BACKLOG: 1024,
    zmq.TCP_KEEPALIVE: 1,  # Detects a vanished peer within 70 s, even on an idle connection.
    zmq.TCP_KEEPALIVE_IDLE: 40,
    zmq.TCP_KEEPALIVE_INTVL: 10,
    zmq.TCP_KEEPALIVE_CNT: 3,
}
# With ``zmq.TCP_MAXRT`` set to this value, the kernel closes a connection that accepts no data for so long. That drops
# the queue of a slow peer too, so it suits only sockets whose messages are sent again. See connections/stalls.py.
STALL_TIMEOUT_MS: Final = 5000
# Warnings name this as the limit of a send queue, unless the pattern has an argument for it.
SNDHWM_OPTION: Final = "options={zmq.SNDHWM: messages}"
# A closed socket lingers this long. ZeroMQ's default has no limit, so a program could hang on exit. Before that, a
# driver waits while data moves (connections/closing.py).
LINGER_MS: Final = 1000
# An Ironhouse server uses CURVE, and has an authenticator check its clients' keys. Without one, handshakes can stall.
# Its clients must time out first, because a handshake that the server closes looks like a wrong server key.
IRONHOUSE_HANDSHAKE_MS: Final = 5000


@dataclass(frozen=True, slots=True)
class SocketConfig:
    """How to open a socket. The user's ``options``, such as CURVE keys, override the pattern's ``defaults``.

    Raises ``ConfigurationError`` if ``options`` or ``max_frame_bytes`` has the wrong type.
    """

    kind: int
    connect: str | Sequence[str] = ()
    bind: str | Sequence[str] = ()
    options: Options | None = None
    defaults: Options = field(default_factory=dict)
    subscriptions: bytes | Sequence[bytes] = ()
    linger_ms: int = LINGER_MS  # The user's ``zmq.LINGER`` overrides this.
    max_frame_bytes: int = MAX_FRAME_BYTES
    # If set, the socket gets a random routing id with this prefix, which tells its peers what it understands.
    routing_id_prefix: bytes = b""
    # If true, the machine's ``meet_peer`` is called before the first message after each opening.
    reads_peer_id: bool = False
    # If true, a large last frame is received as a memoryview, without a copy.
    zero_copy_receive: bool = False
    # If true, the peers that the machine monitors are workers, whose requests are reassigned once they are unreachable.
    has_workers: bool = False
    # This much outgoing data is buffered when ZeroMQ's queue is full, unless the user has set ``zmq.SNDHWM``.
    send_buffer_bytes: int = 0
    # If true, the routing ids that this ROUTER receives carry the names of authenticated clients. See callers.py.
    puts_names_in_routing_ids: bool = False
    # If true, this ROUTER's machine learns of a closed connection without sending to it. See connections/departures.py.
    reports_departures: bool = False
    # If true, this XPUB disconnects a subscriber that is too many bytes behind. See connections/subscriber_queues.py.
    limits_subscriber_queues: bool = False
    # If set, a message that finds a peer's send queue full is lost, and the warning says to raise this option.
    queue_option: str = ""
    # If true, this connecting socket sends replies. Unlike a client's requests, no caller learns of their loss.
    sends_replies: bool = False
    # A proxy sets this on the sockets whose messages it forwards. The user has chosen any finite value.
    max_backlog_bytes: float | None = None

    def __post_init__(self) -> None:
        if not isinstance(self.max_frame_bytes, int):
            raise ConfigurationError(f"max_frame_bytes={self.max_frame_bytes!r} must be a whole number")
        options_of(self.options)

    @property
    def can_receive(self) -> bool:
        return self.kind not in (zmq.PUB, zmq.PUSH)

    @property
    def publishes(self) -> bool:
        return self.kind in (zmq.PUB, zmq.XPUB)

    @property
    def detects_full_subscribers(self) -> bool:
        """Whether zmesh sets ``XPUB_NODROP``, without which ZeroMQ would drop messages for a full queue silently."""
        return self.publishes and bool(self.queue_option) and not (self.options or {}).get(zmq.XPUB_NODROP)

    @property
    def limits_queued_bytes(self) -> bool:
        """Whether a full send queue drops messages, and the user has left its limit to zmesh."""
        return (bool(self.queue_option) or self.kind == zmq.PUSH) and zmq.SNDHWM not in (self.options or {})

    @property
    def has_chosen_linger(self) -> bool:
        return zmq.LINGER in (self.options or {})

    @property
    def linger_s(self) -> float:
        """How long closing may wait for unsent messages."""
        linger_ms: int = (self.options or {}).get(zmq.LINGER, self.linger_ms)
        return linger_ms / 1000 if linger_ms >= 0 else math.inf

    @property
    def authenticates(self) -> bool:
        """Whether this socket's peers present a key or a password."""
        options = self.options or {}
        return bool(options.get(zmq.CURVE_SERVER) or options.get(zmq.PLAIN_SERVER))

    @property
    def needs_authenticator(self) -> bool:
        """Whether this socket admits nobody unless its context has an authenticator."""
        return self.authenticates and bool((self.options or {}).get(zmq.ZAP_ENFORCE_DOMAIN))

    @property
    def frame_limit_bytes(self) -> float:
        """The size limit of incoming frames. It is infinite if the user has disabled it or set ``zmq.MAXMSGSIZE``."""
        is_overridden = self.max_frame_bytes < 0 or zmq.MAXMSGSIZE in (self.options or {})
        return math.inf if is_overridden else self.max_frame_bytes

    def open(
        self,
        context: Context,
        prepare: Callable[[Socket], None] = lambda _: None,
        on_bound: Callable[[str], None] = lambda _: None,
    ) -> Socket:
        """Create the socket, call ``prepare``, then bind and connect. Raises ``ConfigurationError`` on failure.

        ``on_bound`` gets each bound endpoint, with the port that was chosen for a wildcard.
        """
        options = self._all_options()
        socket = _new_socket(context, self.kind)
        try:
            for option, value in options.items():
                _set_option(socket, option, value)
            for topic in topics_of(self.subscriptions):
                socket.set(zmq.SUBSCRIBE, topic)
            prepare(socket)
            for attach, endpoints in ((_bind, self.bind), (_connect, self.connect)):
                for endpoint in endpoints_of(endpoints):
                    self._choose_ip_version(socket, endpoint)
                    attach(socket, endpoint)
                    if attach is _bind:
                        on_bound(_with_chosen_port(socket, endpoint))
        except BaseException:
            socket.close(0)
            raise
        return socket

    def _all_options(self) -> Options:
        """Return the options of a new socket: the general defaults, then the pattern's, and then the user's."""
        limit = self.max_frame_bytes
        # The option is a signed 64-bit integer, and -1 means no limit.
        cut_off_bytes = min(limit * CUT_OFF_FACTOR, limit + MAX_EXCESS_BYTES, 2**63 - 1) if limit >= 0 else -1
        options: dict[int, int | bytes] = {zmq.LINGER: self.linger_ms, zmq.MAXMSGSIZE: cut_off_bytes}
        if self.kind == zmq.ROUTER:
            # Without this option, ZeroMQ would silently drop messages to a disconnected peer.
            options[zmq.ROUTER_MANDATORY] = 1
        if self.kind in (zmq.SUB, zmq.XSUB):
            # A new connection sends all subscriptions at once. With a bounded send queue, libzmq could drop some.
            options[zmq.SNDHWM] = 0
            # Reconnect without backoff, or a subscriber would miss the first seconds of a publisher that starts later.
            options[zmq.RECONNECT_IVL_MAX] = 0
        if self.needs_authenticator:
            options[zmq.HANDSHAKE_IVL] = IRONHOUSE_HANDSHAKE_MS
        # The routing id has a random part, because a ROUTER ignores a connection whose id is already in use.
        # With 80 random bits, a stranger cannot claim it first.
        if self.routing_id_prefix:
            options[zmq.ROUTING_ID] = self.routing_id_prefix + secrets.token_hex(10).encode()
        required = {zmq.XPUB_NODROP: 1} if self.detects_full_subscribers else {}
        return {**_DEFAULT_OPTIONS, **options, **self.defaults, **(self.options or {}), **required}

    def reconnect(self, socket: Socket, endpoint: str) -> None:
        """Connect again to an endpoint that ZeroMQ has given up, unless the user's options restrict reconnecting."""
        if socket.get(zmq.RECONNECT_IVL) == -1 or zmq.RECONNECT_STOP in (self.options or {}):
            return
        # Disconnecting fails if ZeroMQ has already forgotten the endpoint.
        with suppress(zmq.ZMQError):
            socket.disconnect(endpoint)
        self._choose_ip_version(socket, endpoint)
        socket.connect(endpoint)

    def _choose_ip_version(self, socket: Socket, endpoint: str) -> None:
        if zmq.IPV6 not in (self.options or {}):
            # With this option, libzmq opens an AF_INET6 socket even for an IPv4 address.
            is_ipv4_only = prefers_ipv4(endpoint) and is_family_allowed(AF_INET)
            socket.set(zmq.IPV6, not is_ipv4_only and is_family_allowed(AF_INET6))


SocketConfigs = Mapping[str, SocketConfig]  # The keys are the machine's socket names.


def _new_socket(context: Context, kind: int) -> Socket:
    check_context(context)
    try:
        socket: Socket = context.socket(kind)
    except zmq.ZMQError as error:
        if error.errno != errno.EMFILE:
            raise
        advice = file_limit_advice("close some, start the process with a higher `ulimit -n`")
        advice += ", or set zmq.MAX_SOCKETS on your context"
        raise UsageError(f"there are too many open sockets or files: {advice}") from None
    return socket


def _set_option(socket: Socket, option: int, value: int | bytes) -> None:
    try:
        socket.set(option, value)
    except (zmq.ZMQError, TypeError, OverflowError) as error:
        try:
            name = zmq.SocketOption(option).name
        except ValueError:
            name = str(option)
        # Show only the length of a bytes value, because it may be a secret key.
        shown = f"{len(value)} bytes" if isinstance(value, bytes) else repr(value)
        raise ConfigurationError(f"ZeroMQ does not accept {shown} for its option {name}: {error}") from None


@functools.cache
def prefers_ipv4(endpoint: str) -> bool:
    """Whether the endpoint names a host or an interface that has an IPv4 address. This may block on DNS.

    The caller disables IPv6 for such an endpoint. Otherwise libzmq would prefer the name's IPv6 address, and miss plain
    ZeroMQ peers, which use only IPv4 by default.
    """
    # This matches "tcp://[SOURCE;]HOST:PORT" if HOST is a name, and not an IP address or "*".
    match = re.fullmatch(r"tcp://(?:.*;)?(?P<host>[^;:]*[^;:\d.*][^;:]*):[^:]+", endpoint)
    if match is None:
        return False
    host = match["host"]
    # A sandbox may hide the interfaces.
    with suppress(OSError):
        if host in [interface for _, interface in if_nameindex()]:
            return True
    try:
        return any(family == AF_INET for family, *_ in getaddrinfo(host, None))
    except OSError, UnicodeError:
        return False


def _bind(socket: Socket, endpoint: str) -> None:
    check_bind(socket, endpoint)
    tcp = re.fullmatch(r"tcp://\[?(?P<host>.*?)\]?:(?P<port>\d{1,5})", endpoint)
    if tcp is not None:
        port = int(tcp["port"])
        # On some systems, ``bind`` succeeds although another program listens at an overlapping address.
        if port <= 65535 and has_hidden_conflict(tcp["host"], port):
            raise _in_use(endpoint)
    # libzmq deletes any file at the path of an ipc endpoint, so ``claiming`` first checks that the path is free.
    with claiming(socket, endpoint):
        _attach(socket.bind, endpoint)
    register_listener(socket)


def _with_chosen_port(socket: Socket, endpoint: str) -> str:
    if not endpoint.startswith("tcp:"):
        return endpoint
    _, _, port = socket.getsockopt_string(zmq.LAST_ENDPOINT).rpartition(":")
    return f"{endpoint.rpartition(':')[0]}:{port}"


def _in_use(endpoint: str) -> AddressInUse:
    return AddressInUse(f"{endpoint} is already in use by another program: stop it, or choose another port")


def _connect(socket: Socket, endpoint: str) -> None:
    check_source_address(socket, endpoint)
    _attach(socket.connect, endpoint)


def _attach(attach: object, endpoint: str) -> None:
    """Call ``attach``, which is a socket's ``bind`` or ``connect``, and translate its errors for the user."""
    port = re.search(r"^tcp://.*:(\d+)$", endpoint)
    if port is not None and int(port[1]) > 65535:  # libzmq would silently use a different port.
        raise ConfigurationError(f"invalid endpoint {endpoint!r}: the port must be at most 65535")
    try:
        attach(endpoint)  # type: ignore[operator]  # bind or connect: pyzmq's return types differ
    except zmq.ZMQError as error:
        if error.errno == zmq.EADDRINUSE:
            # The comparison uses ``zmq.EADDRINUSE``, because ``errno.EADDRINUSE`` has a different value on Windows.
            raise _in_use(endpoint) from None
        reason = f"{zmq.strerror(error.errno or 0)}. Use an endpoint such as 'tcp://127.0.0.1:5555'"
        raise ConfigurationError(f"cannot use the endpoint {endpoint!r}: {reason}") from None
