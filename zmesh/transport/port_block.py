"""Binds the four listening sockets of a node to a *block* of consecutive ports.

In the order of their ports, the sockets are for introductions of new nodes, the control plane, the data plane, and
publishing. If any port of a block is taken, all four sockets are closed, and the next block is tried.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Mapping

import zmq
from msgspec import Struct

from zmesh.base.config import DEFAULT_PORT, PORTS_PER_NODE
from zmesh.base.limits import MAX_INTRODUCTION_BYTES, MAX_MEMBERSHIP_BYTES
from zmesh.base.process.forks import listening_endpoints
from zmesh.base.process.hidden_conflicts import has_hidden_conflict
from zmesh.base.system import PORT_TAKEN_ERRORS
from zmesh.errors import AddressInUse, ConfigurationError
from zmesh.security.crypto.certificates import Identity
from zmesh.transport.zeromq import (
    BLOCK_STEP,
    LISTENER_EVENTS,
    ZAP_DOMAINS,
    SocketMonitor,
    bind,
    enable_ipv6,
    explain_bind_error,
    server_socket,
)

BLOCKS_TRIED = 100  # A node tries this many blocks of ports, beginning at the default port.
# A random block begins at one of these ports, which are below the range that Linux uses for outgoing connections. The
# steps keep a node from taking the port that another node uses for pairing.
FREE_PORTS = range(10_000, 32_000, BLOCK_STEP)
CURVE_BYTES = 64  # CURVE's overhead for each frame counts towards MAXMSGSIZE

_Options = Mapping[zmq.SocketOption, int]


class BoundSockets(Struct, frozen=True):
    """The four listening sockets, and a monitor for each, in the order of ``ZAP_DOMAINS``.

    ``introduction``, ``control`` and all monitors are passed to the ``ControlPlane``, which closes them.
    """

    introduction: zmq.Socket[bytes]
    control: zmq.Socket[bytes]
    data: zmq.Socket[bytes]
    publish: zmq.Socket[bytes]
    monitors: tuple[SocketMonitor, ...]
    base_port: int

    @property
    def listeners(self) -> tuple[zmq.Socket[bytes], ...]:
        """The four sockets, in the order of their ports."""
        return self.introduction, self.control, self.data, self.publish

    def close(self) -> None:
        """Close all sockets if they are not used after all. Call this on the thread that bound them."""
        for monitor in self.monitors:
            monitor.close()
        for bound in self.listeners:
            bound.close(linger=0)


def bind_port_block(
    context: zmq.Context[zmq.Socket[bytes]],
    identity: Identity,
    host: str = "*",
    port: int | None = None,
    *,
    data_options: _Options | None = None,
    publish_options: _Options | None = None,
) -> BoundSockets:
    """Bind the introduction, control, data and publish sockets to ``port`` and the next three ports.

    ``host`` is ``*`` (IPv4 and IPv6), or an address of this machine. If ``port`` is None, this takes the first free
    block from 7650 in steps of ten; if it is 0, any free block. The options are set on the data ROUTER and the publish
    XPUB before they are bound. The ZAP handler must already be bound in ``context`` (by a ``ControlPlane``), or every
    connection is refused. Raises ``AddressInUse``, ``ConfigurationError``.
    """
    for base in _candidates(port):
        sockets = _create(context, identity, host, base, data_options or {}, publish_options or {})
        taken = _try_bind(sockets, host)
        if taken is None:
            # Register the ports, so that a forked child can let go of the listeners that it inherits.
            endpoints = listening_endpoints.setdefault(context, set())
            endpoints.update(bound.getsockopt_string(zmq.LAST_ENDPOINT) for bound in sockets.listeners)
            return sockets
        sockets.close()
        if port is not None and port != 0:
            raise AddressInUse(
                f"port {taken} of {host} is in use, and a node needs ports {base} to {base + PORTS_PER_NODE - 1}: "
                "listen on another port, or omit the port to pick a free one"
            )
    raise AddressInUse(f"could not find four consecutive free ports on {host}: specify a port to listen on")


def _candidates(port: int | None) -> Iterator[int]:
    """Yield the first port of each block to try."""
    if port is None:
        yield from range(DEFAULT_PORT, DEFAULT_PORT + BLOCKS_TRIED * BLOCK_STEP, BLOCK_STEP)
    elif port == 0:
        rng = random.SystemRandom()
        for _ in range(BLOCKS_TRIED):
            yield rng.choice(FREE_PORTS)
    else:
        yield port


def _create(
    context: zmq.Context[zmq.Socket[bytes]],
    identity: Identity,
    host: str,
    base: int,
    data_options: _Options,
    publish_options: _Options,
) -> BoundSockets:
    """Create the four sockets and their monitors, without binding them."""
    # The introduction socket uses the gate key, which all nodes of the mesh share. The others use this node's own key.
    settings: list[tuple[int, bytes, _Options]] = [
        (zmq.ROUTER, identity.gate_secret, {zmq.MAXMSGSIZE: MAX_INTRODUCTION_BYTES + CURVE_BYTES}),
        (zmq.ROUTER, identity.curve_secret, {zmq.MAXMSGSIZE: MAX_MEMBERSHIP_BYTES + CURVE_BYTES}),
        (zmq.ROUTER, identity.curve_secret, data_options),
        (zmq.XPUB, identity.curve_secret, publish_options),
    ]
    sockets = []
    for (kind, secret, options), domain in zip(settings, ZAP_DOMAINS, strict=True):
        bound = server_socket(context, kind, secret, domain)
        if host == "*" or ":" in host:
            enable_ipv6(bound)
        for option, value in options.items():
            bound.setsockopt(option, value)
        if kind == zmq.XPUB:
            bound.setsockopt(zmq.XPUB_MANUAL, 1)  # ``XpubSocket`` decides which subscriptions are allowed
        sockets.append(bound)
    monitors = tuple(SocketMonitor(context, bound, LISTENER_EVENTS) for bound in sockets)
    introduction, control, data, publish = sockets
    return BoundSockets(introduction, control, data, publish, monitors, base)


def _try_bind(sockets: BoundSockets, host: str) -> int | None:
    """Bind all four sockets. Returns the first port that is in use, if any.

    Raises ``ConfigurationError`` for other errors.
    """
    for port, bound in enumerate(sockets.listeners, sockets.base_port):
        # On some systems, ``bind`` succeeds although another program listens on this port at an overlapping address.
        if has_hidden_conflict(host, port):
            return port
        try:
            bind(bound, host, port)
        except zmq.ZMQError as error:
            if error.errno in (zmq.EADDRINUSE, *PORT_TAKEN_ERRORS):
                return port
            sockets.close()
            raise explain_bind_error(error, host, port) from None
        except ConfigurationError:
            sockets.close()
            raise
    return None
