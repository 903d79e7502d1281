"""Clone's public classes, and the sockets on which they run the state machines.

``_CloneClient`` and ``_CloneServer`` have what the blocking and the asyncio classes share. Their constructors call
``_drive``, which creates the ``_driver`` that runs a state machine on sockets. ``_driver.ask`` starts an operation of
the machine, and waits for its result. The client's results are just True for "done", hence ``Handle[bool]``.
"""

from __future__ import annotations

import math
import re
import secrets
import threading
import time
import uuid
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any, Final, Generic

import zmq

from zmesh.base.process.locks import call_locked_within
from zmesh.base.public import exported_from
from zmesh.errors import ConfigurationError, UsageError
from zmesh.patterns.binary_star import BinaryStarMachine, status_sockets
from zmesh.patterns.clone.client_machine import REFRESH_S, TIMEOUT_S, Changed, CloneClientMachine
from zmesh.patterns.clone.messages import (
    CHANGES,
    HUGZ,
    IDENTITY_BYTES,
    PRIVATE,
    SNAPSHOTS,
    UPDATES,
    Update,
    change_socket,
    encode_lifetime,
    snapshot_socket,
    update_socket,
)
from zmesh.patterns.clone.server_machine import MAX_KEYS, ClonePairMachine, CloneServerMachine
from zmesh.patterns.machine.blocking import CATCH_UP_S
from zmesh.patterns.machine.codec import CodecChoice, Value, codec_of
from zmesh.patterns.machine.driver import logger
from zmesh.patterns.machine.frames import MAX_FRAME_BYTES, check_frames
from zmesh.patterns.machine.handles import AsyncHandle, BlockingService, Handle, Listener, PollableHandle
from zmesh.patterns.machine.settings import Pulse, check_times, endpoints_of, setting
from zmesh.patterns.machine.sockets import SNDHWM_OPTION, STALL_TIMEOUT_MS, Context, Options, SocketConfig

# The server queues at most this many updates per client. A client that loses updates loads a new snapshot.
MAX_QUEUED_UPDATES: Final = 100_000
# A server uses three ports in a row. The servers of a pair exchange their status on a fourth.
STATUS_PORT_OFFSET: Final = 3


class _CloneClient(Handle[bool], Generic[Value]):
    def __init__(
        self,
        servers: str | Sequence[str],
        subtree: bytes = b"",
        *,
        pulse: Pulse | None = None,
        timeout_s: float = TIMEOUT_S,
        refresh_s: float = REFRESH_S,
        codec: CodecChoice[Value] = None,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        context: Context | None = None,
    ) -> None:
        """Create a client, which replicates the map from the first server that responds.

        Args:
            servers: The address of the server, or the addresses of a pair.
            subtree: Only keys with this prefix are replicated.
            pulse: The heartbeat interval and timeout.
            timeout_s: How long a call waits for a server before it raises ``RequestTimeout``.
            refresh_s: The interval at which the client loads a new snapshot.
            codec: How to serialize values: ``"json"``, ``"msgpack"``, a type or ``Json(type)``. The default is bytes.
            max_frame_bytes: The size limit of a frame.
            options: ZeroMQ socket options, such as CURVE keys.
            context: Your own ZeroMQ context. By default, this object creates one.
        """
        identity = secrets.token_bytes(IDENTITY_BYTES)
        servers = endpoints_of(servers)
        check_frames([subtree])
        self._machine = CloneClientMachine(
            len(servers), identity, subtree, random=Random(), pulse=pulse, timeout_s=timeout_s, refresh_s=refresh_s
        )
        self._codec = codec_of(codec, max_frame_bytes)
        self._timeout_s = timeout_s
        # All updates that arrived before this time have been read.
        self._read_all_at = -math.inf
        self._drive(self._machine, _client_sockets(servers, identity, subtree, max_frame_bytes, options), context)

    def _new_change(self, key: bytes, value: bytes, lifetime_s: float | None) -> Update:
        check_frames([key], self._codec.limit_bytes)
        if lifetime_s is not None:
            check_times(lifetime_s=lifetime_s)
        return Update(key, 0, uuid.uuid4().bytes, encode_lifetime(lifetime_s), value)

    def _is_fresh(self) -> bool:
        """Whether the replica can be read at once. Looking at the sockets for every ``get`` would be slow."""
        return time.monotonic() < self._read_all_at + CATCH_UP_S and self._machine.is_up_to_date()

    def _warn_of_old_values(self) -> None:
        logger.warning(
            "%s could not catch up with its server within timeout_s=%g, so it returned values that may be out of date",
            type(self).__name__,
            self._timeout_s,
        )

    def _value_of(self, key: bytes) -> Value | None:
        frame = self._machine.values.get(key)
        return None if frame is None else self._codec.decode_frame(frame)

    def _all_values(self) -> dict[bytes, Value]:
        return {key: self._codec.decode_frame(frame) for key, frame in self._machine.values.copy().items()}

    def _take_changed(self) -> Changed[Value]:
        key, frame = self._machine.take_changed()
        return Changed(key, None if frame is None else self._codec.decode_frame(frame))


@exported_from("zmesh.patterns")
class CloneClient(_CloneClient[Value], PollableHandle[bool]):
    """A local replica of a ``CloneServer``'s key-value map.

    Example::

        with CloneClient("tcp://127.0.0.1:5556") as prices:
            prices.set(b"cod", b"7")
    """

    def get(self, key: bytes) -> Value | None:
        """Return the key's value in the local replica, or None. The first call waits for the snapshot."""
        check_frames([key])
        self._catch_up()
        return self._value_of(key)

    def items(self) -> dict[bytes, Value]:
        """Return a dictionary of all keys and values in the local replica."""
        self._catch_up()
        return self._all_values()

    def set(self, key: bytes, value: Any, *, lifetime_s: float | None = None) -> None:
        """Set a key for all clients, and wait until the server confirms. A failover may apply the change twice.

        Args:
            key: The key, which must start with the client's ``subtree``.
            value: Bytes, or a value for the codec. Without a codec, ``b""`` deletes the key.
            lifetime_s: The server deletes the key after this many seconds.

        Raises:
            RequestTimeout: No confirmation arrived. The change may or may not have been applied.
        """
        self._driver.ask(self._machine.change, self._new_change(key, self._codec.encode_frame(value), lifetime_s))

    def delete(self, key: bytes) -> None:
        """Delete a key for all clients."""
        self._driver.ask(self._machine.change, self._new_change(key, b"", None))

    def receive(self, timeout_s: float | None = None) -> Changed[Value] | None:
        """Wait for a key to change, and return it with its value. Returns None after ``timeout_s`` or ``stop``."""
        until = self._driver.deadline_after(timeout_s)
        left_s = max(until - time.monotonic(), 0.0)
        timeout_s = min(left_s, threading.TIMEOUT_MAX)
        return call_locked_within(self._driver.caller_lock, timeout_s, partial(self._wait_for_change, until))

    def _wait_for_change(self, until: float) -> Changed[Value] | None:
        # Several changed keys cause only one wakeup, so check for unread changes before waiting.
        while not self._machine.changed:
            if self._driver.next(max(until - time.monotonic(), 0.0)) is None:
                return None
        return self._take_changed()

    def _catch_up(self) -> None:
        """Apply all updates that have arrived. If some were lost, wait for the snapshot that replaces them."""
        if not self._machine.is_complete:
            self._driver.ask(self._machine.wait_until_complete)
        if self._driver.is_open and self._is_fresh():
            return
        began_at = time.monotonic()
        until = began_at + self._timeout_s
        while not self._driver.receive_all():
            if time.monotonic() >= until:
                self._warn_of_old_values()
                return
        self._read_all_at = began_at
        self._driver.catch_up()
        if not self._driver.wait_until(self._machine.is_up_to_date, until) and not self._driver.is_stopped:
            self._warn_of_old_values()


@exported_from("zmesh.patterns")
class AsyncCloneClient(_CloneClient[Value], AsyncHandle[bool]):
    """``CloneClient`` for asyncio. The local replica is kept up to date whenever the event loop runs."""

    async def get(self, key: bytes) -> Value | None:
        """Return the key's value in the local replica, or None. The first call waits for the snapshot."""
        check_frames([key])
        await self._catch_up()
        return self._value_of(key)

    async def items(self) -> dict[bytes, Value]:
        """Return a dictionary of all keys and values in the local replica."""
        await self._catch_up()
        return self._all_values()

    async def set(self, key: bytes, value: Any, *, lifetime_s: float | None = None) -> None:
        """Set a key for all clients. If ``lifetime_s`` is given, the key expires after that many seconds.

        Raises ``RequestTimeout`` if the server does not confirm the change.
        """
        await self._driver.ask(self._machine.change, self._new_change(key, self._codec.encode_frame(value), lifetime_s))

    async def delete(self, key: bytes) -> None:
        """Delete a key for all clients."""
        await self._driver.ask(self._machine.change, self._new_change(key, b"", None))

    async def receive(self) -> Changed[Value]:
        """Wait for a key to change, and return it with its current value."""
        # Several changed keys cause only one wakeup, so let only one task wait at a time.
        async with self._driver.caller_lock:
            while not self._machine.changed:
                await self._driver.next()
            return self._take_changed()

    async def _catch_up(self) -> None:
        """Apply all updates that have arrived. If some were lost, wait for the snapshot that replaces them."""
        if not self._machine.is_complete:
            await self._driver.ask(self._machine.wait_until_complete)
        # The replica can still be read after the ``async with`` block.
        if not self._driver.is_open or self._is_fresh():
            return
        began_at = time.monotonic()
        until = self._driver.deadline_after(self._timeout_s)
        while not self._driver.receive_all():
            if time.monotonic() >= began_at + self._timeout_s:
                self._warn_of_old_values()
                return
            await self._driver.give_way()
        self._read_all_at = began_at
        with suppress(UsageError):  # Another task may close the client meanwhile.
            if not await self._driver.wait_until(self._machine.is_up_to_date, until):
                self._warn_of_old_values()


class _CloneServer(Listener[Any]):
    _listening_socket = SNAPSHOTS

    def __init__(
        self,
        endpoint: str,
        *,
        peer: str = "",
        is_primary: bool = False,
        pulse: Pulse | None = None,
        max_keys: int = MAX_KEYS,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        peer_options: Options | None = None,
        context: Context | None = None,
    ) -> None:
        """Create a server.

        Args:
            endpoint: The TCP address at which to listen. The next two ports are also used, or three in a pair.
            peer: The other server's ``endpoint``, if this server is one of a failover pair.
            is_primary: Whether this server becomes active first. Set it on exactly one server of a pair.
            pulse: The heartbeat interval and timeout.
            max_keys: The maximum number of keys. Changes that would add more keys are dropped.
            max_frame_bytes: The size limit of a frame.
            options: ZeroMQ options for the listening sockets.
            peer_options: ZeroMQ options for the sockets that connect to ``peer``.
            context: Your own ZeroMQ context. By default, this object creates one.
        """
        pulse = setting("pulse", pulse, Pulse())
        server = CloneServerMachine(heartbeat_s=pulse.heartbeat_s, max_keys=max_keys)
        configs = _server_sockets(endpoint, max_frame_bytes, options)
        if not peer:
            self._drive(server, configs, context)
            return

        # In a pair, Binary Star elects the active server. The passive one is a client of its peer.
        identity = secrets.token_bytes(IDENTITY_BYTES)
        now_ms = time.time_ns() // 10**6
        star = BinaryStarMachine(is_primary=is_primary, started_at_ms=now_ms, pulse=pulse, holds_data=True)
        client = CloneClientMachine(1, identity, random=Random(), pulse=pulse, is_standby=True)
        configs |= _client_sockets([peer], identity, b"", max_frame_bytes, peer_options)
        # A standby server only reads its peer's map, so it needs no socket for sending changes.
        del configs[change_socket(0)]
        configs |= status_sockets(
            _port_after(endpoint, STATUS_PORT_OFFSET), _port_after(peer, STATUS_PORT_OFFSET), options, peer_options
        )
        self._drive(ClonePairMachine(server, star, client), configs, context)


@exported_from("zmesh.patterns")
class CloneServer(_CloneServer, BlockingService[Any]):
    """Keeps a key-value map in memory, and replicates it to every ``CloneClient``. Call ``run`` to serve."""


@exported_from("zmesh.patterns")
class AsyncCloneServer(_CloneServer, AsyncHandle[Any]):
    """``CloneServer`` for asyncio: it serves for as long as its ``async with`` block lasts."""


# -- sockets -----------------------------------------------------------------------------------------------------------


def _port_after(endpoint: str, steps: int) -> str:
    """Return the endpoint whose port is ``steps`` higher. There must be room for three further ports."""
    found = re.fullmatch(r"(tcp://.+:)(\d+)", str(endpoint))
    if found is None or not 0 < int(found[2]) <= 65535 - STATUS_PORT_OFFSET:
        raise ConfigurationError(
            f"the endpoint {endpoint!r} must have the form tcp://HOST:PORT, because Clone also uses the ports that "
            "follow PORT"
        )
    return f"{found[1]}{int(found[2]) + steps}"


def _server_sockets(endpoint: str, max_frame_bytes: int, options: Options | None) -> dict[str, SocketConfig]:
    snapshots, updates, changes = (_port_after(endpoint, steps) for steps in range(3))
    return {
        SNAPSHOTS: SocketConfig(
            zmq.ROUTER,
            bind=[snapshots],
            options=options,
            defaults={zmq.SNDHWM: 0},  # A limit would truncate snapshots.
            max_frame_bytes=max_frame_bytes,
        ),
        UPDATES: SocketConfig(
            zmq.XPUB,
            bind=[updates],
            options=options,
            defaults={zmq.XPUB_VERBOSE: 1, zmq.SNDHWM: MAX_QUEUED_UPDATES},
            limits_subscriber_queues=True,
            queue_option=SNDHWM_OPTION,
        ),
        CHANGES: SocketConfig(
            zmq.SUB, bind=[changes], options=options, subscriptions=[b""], max_frame_bytes=max_frame_bytes
        ),
    }


def _client_sockets(
    servers: Sequence[str], identity: bytes, subtree: bytes, max_frame_bytes: int, options: Options | None
) -> dict[str, SocketConfig]:
    if not servers:
        raise ConfigurationError("a Clone client needs the endpoint of at least one server")
    topics = [subtree, HUGZ, PRIVATE + identity]
    configs: dict[str, SocketConfig] = {}
    for number, server in enumerate(servers):
        snapshots, updates, changes = (_port_after(server, steps) for steps in range(3))
        configs[update_socket(number)] = SocketConfig(
            zmq.SUB, [updates], options=options, subscriptions=topics, max_frame_bytes=max_frame_bytes
        )
        configs[snapshot_socket(number)] = SocketConfig(
            zmq.DEALER, [snapshots], options=options, max_frame_bytes=max_frame_bytes
        )
        # Unlike PUB, XPUB reports when the server subscribes. The client then resends its unconfirmed changes.
        configs[change_socket(number)] = SocketConfig(
            zmq.XPUB, [changes], options=options, defaults={zmq.TCP_MAXRT: STALL_TIMEOUT_MS}
        )
    return configs
