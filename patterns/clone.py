"""Clone: a key-value map that is replicated to every client (docs/patterns/clone.md).

A client loads a snapshot, and then applies the server's numbered updates. The client sends its own changes to the
server, which applies and publishes them. Two servers can form a failover pair: one is active, and the passive one keeps
a replica. The Binary Star pattern decides which server is active.

The protocol is 12/CHP (rfc.zeromq.org/spec/12, P. Hintjens), with three backward-compatible extensions:

- The server confirms each client's subscription, on a topic that is private to that client.
- A passive server can request each key's time to live.
- The server deduplicates changes by their UUID.
"""

from __future__ import annotations

import enum
import heapq
import math
import re
import secrets
import struct
import threading
import time
import uuid
from collections import OrderedDict
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from random import Random
from typing import Any, Final, NamedTuple

import zmq

from zmesh.base.backoff import Backoff
from zmesh.base.public import exported_from
from zmesh.errors import ConfigurationError, RequestTimeout, UsageError
from zmesh.patterns.binary_star import OWN_STATUS, PEER_STATUS, BinaryStarMachine, BinaryStarState, status_sockets
from zmesh.patterns.machine.codec import codec_of
from zmesh.patterns.machine.frames import MAX_FRAME_BYTES, check_frames
from zmesh.patterns.machine.handles import AsyncHandle, BlockingService, Handle, PollableHandle
from zmesh.patterns.machine.protocol import (
    BACKLOG_BYTES,
    DeliverItem,
    Effect,
    Frames,
    PatternMachine,
    Progress,
    ReopenSocket,
    ReportError,
    SendMessage,
    StateTable,
)
from zmesh.patterns.machine.settings import Pulse, check_counts, check_times, endpoints_of, setting
from zmesh.patterns.machine.sockets import STALL_TIMEOUT_MS, Context, Options, SocketConfig

TIMEOUT_S: Final = 10.0
REFRESH_S: Final = 600.0
# This is a server's default limit on keys. A client needs at least a second to load a snapshot of this size.
MAX_KEYS: Final = 100_000
# The server queues at most this many updates per client. A client that loses updates loads a new snapshot.
MAX_QUEUED_UPDATES: Final = 100_000

# The names of a server's sockets. They listen on three ports in a row.
SNAPSHOTS: Final = "snapshots"
UPDATES: Final = "updates"
CHANGES: Final = "changes"


@exported_from("zmesh.patterns")
class Changed(NamedTuple):
    """A key that has changed, and its current value."""

    key: bytes
    """The key that was set or deleted."""
    value: Any
    """The current value (bytes, unless the client has a codec), or None if the key was deleted."""


class _CloneClient(Handle[bool]):
    def __init__(
        self,
        servers: str | Sequence[str],
        subtree: bytes = b"",
        *,
        pulse: Pulse | None = None,
        timeout_s: float = TIMEOUT_S,
        refresh_s: float = REFRESH_S,
        codec: object = None,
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
        self._drive(self._machine, _client_sockets(servers, identity, subtree, max_frame_bytes, options), context)

    def _update(self, key: bytes, value: bytes, lifetime_s: float | None) -> Update:
        check_frames([key], self._codec.limit_bytes)
        if lifetime_s is not None:
            check_times(lifetime_s=lifetime_s)
        return Update(key, 0, uuid.uuid4().bytes, encode_lifetime(lifetime_s), value)

    def _value_of(self, key: bytes) -> Any:
        frame = self._machine.values.get(key)
        return None if frame is None else self._codec.decode_frame(frame)

    def _all_values(self) -> dict[bytes, Any]:
        return {key: self._codec.decode_frame(frame) for key, frame in self._machine.values.copy().items()}

    def _take_changed(self) -> Changed:
        key, frame = self._machine.take_changed()
        return Changed(key, None if frame is None else self._codec.decode_frame(frame))


@exported_from("zmesh.patterns")
class CloneClient(_CloneClient, PollableHandle[bool]):
    """A local replica of a ``CloneServer``'s key-value map.

    Example::

        with CloneClient("tcp://127.0.0.1:5556") as prices:
            prices.set(b"cod", b"7")
    """

    def get(self, key: bytes) -> Any:
        """Return the key's value in the local replica, or None. The first call waits for the snapshot."""
        check_frames([key])
        self._wait_until_complete()
        return self._value_of(key)

    def items(self) -> dict[bytes, Any]:
        """Return a dictionary of all keys and values in the local replica."""
        self._wait_until_complete()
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
        self._driver.ask(self._machine.change, self._update(key, self._codec.encode_frame(value), lifetime_s))

    def delete(self, key: bytes) -> None:
        """Delete a key for all clients."""
        self._driver.ask(self._machine.change, self._update(key, b"", None))

    def receive(self, timeout_s: float | None = None) -> Changed | None:
        """Wait for a key to change, and return it with its value. Returns None after ``timeout_s`` or ``stop``."""
        until = self._driver.end_of(timeout_s)
        if not self._driver.lock.acquire(timeout=min(max(until - time.monotonic(), 0.0), threading.TIMEOUT_MAX)):
            return None
        try:
            # Several changed keys cause only one wakeup, so check for unread changes before waiting.
            while not self._machine.changed:
                if self._driver.next(max(until - time.monotonic(), 0.0)) is None:
                    return None
            return self._take_changed()
        finally:
            self._driver.lock.release()

    def _wait_until_complete(self) -> None:
        if not self._machine.is_complete:
            self._driver.ask(self._machine.wait_until_complete)
        self._driver.catch_up()


@exported_from("zmesh.patterns")
class AsyncCloneClient(_CloneClient, AsyncHandle[bool]):
    """``CloneClient`` for asyncio. The local replica is kept up to date whenever the event loop runs."""

    async def get(self, key: bytes) -> Any:
        """Return the key's value in the local replica, or None. The first call waits for the snapshot."""
        check_frames([key])
        await self._wait_until_complete()
        return self._value_of(key)

    async def items(self) -> dict[bytes, Any]:
        """Return a dictionary of all keys and values in the local replica."""
        await self._wait_until_complete()
        return self._all_values()

    async def set(self, key: bytes, value: Any, *, lifetime_s: float | None = None) -> None:
        """Set a key for all clients. If ``lifetime_s`` is given, the key expires after that many seconds.

        Raises ``RequestTimeout`` if the server does not confirm the change.
        """
        await self._driver.ask(self._machine.change, self._update(key, self._codec.encode_frame(value), lifetime_s))

    async def delete(self, key: bytes) -> None:
        """Delete a key for all clients."""
        await self._driver.ask(self._machine.change, self._update(key, b"", None))

    async def receive(self) -> Changed:
        """Wait for a key to change, and return it with its current value."""
        # Several changed keys cause only one wakeup, so let only one task wait at a time.
        async with self._driver.lock:
            while not self._machine.changed:
                await self._driver.next()
            return self._take_changed()

    async def _wait_until_complete(self) -> None:
        if not self._machine.is_complete:
            await self._driver.ask(self._machine.wait_until_complete)


class _CloneServer(Handle[Any]):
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
        identity = secrets.token_bytes(IDENTITY_BYTES)
        now_ms = time.time_ns() // 10**6
        star = BinaryStarMachine(is_primary=is_primary, started_at_ms=now_ms, pulse=pulse, holds_data=True)
        client = CloneClientMachine(1, identity, random=Random(), pulse=pulse, is_standby=True)
        configs |= _client_sockets([peer], identity, b"", max_frame_bytes, peer_options)
        # A standby server only reads its peer's map, so it needs no socket for sending changes.
        del configs[change_socket(0)]
        configs |= status_sockets(_port_after(endpoint, 3), _port_after(peer, 3), options, peer_options)
        self._drive(ClonePairMachine(server, star, client), configs, context)


@exported_from("zmesh.patterns")
class CloneServer(_CloneServer, BlockingService[Any]):
    """Keeps a key-value map in memory, and replicates it to every ``CloneClient``. Call ``run`` to serve."""


@exported_from("zmesh.patterns")
class AsyncCloneServer(_CloneServer, AsyncHandle[Any]):
    """``CloneServer`` for asyncio: it serves for as long as its ``async with`` block lasts."""


# -- sockets -----------------------------------------------------------------------------------------------------------


def _port_after(endpoint: str, steps: int) -> str:
    found = re.fullmatch(r"(tcp://.+:)(\d+)", str(endpoint))
    if found is None or not 0 < int(found[2]) <= 65535 - 3:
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
            zmq.XPUB, bind=[updates], options=options, defaults={zmq.XPUB_VERBOSE: 1, zmq.SNDHWM: MAX_QUEUED_UPDATES}
        ),
        CHANGES: SocketConfig(
            zmq.SUB, bind=[changes], options=options, subscriptions=[b""], max_frame_bytes=max_frame_bytes
        ),
    }


# A client has three sockets per server. Their names include the server's index.


def snapshot_socket(server: int) -> str:
    return f"snapshots {server}"


def update_socket(server: int) -> str:
    return f"updates {server}"


def change_socket(server: int) -> str:
    return f"changes {server}"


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
        configs[change_socket(number)] = SocketConfig(
            zmq.XPUB, [changes], options=options, defaults={zmq.TCP_MAXRT: STALL_TIMEOUT_MS}
        )
    return configs


# -- messages ----------------------------------------------------------------------------------------------------------

# These are the protocol's commands: ICANHAZ requests a snapshot, KTHXBAI ends a snapshot, and HUGZ is a heartbeat.
ICANHAZ: Final = b"ICANHAZ?"
KTHXBAI: Final = b"KTHXBAI"
HUGZ: Final = b"HUGZ"
# A passive server adds this frame to its snapshot request. The snapshot then includes each key's time to live.
WITH_PROPERTIES: Final = b"properties"
# This byte, followed by a client's identity, forms that client's private topic. No UTF-8 key starts with this byte.
PRIVATE: Final = b"\xff"
IDENTITY_BYTES: Final = 16
_NUMBER: Final = struct.Struct(">Q")
# A valid update has a sequence number below this limit.
HIGHEST: Final = 2**62


class Update(NamedTuple):
    """The message format of updates, snapshots and changes. An empty value means that the key is deleted."""

    key: bytes
    number: int = 0
    uuid: bytes = b""
    properties: bytes = b""
    value: bytes = b""


def encode_update(update: Update) -> list[bytes]:
    return [update.key, _NUMBER.pack(update.number), update.uuid, update.properties, update.value]


def decode_update(frames: Frames) -> Update | None:
    """Decode an update, or return None if the frames are invalid."""
    if len(frames) != 5 or len(frames[1]) != _NUMBER.size or not frames[0]:
        return None
    (number,) = _NUMBER.unpack(frames[1])
    return Update(frames[0], number, *frames[2:]) if number < HIGHEST else None


def encode_lifetime(seconds: float | None) -> bytes:
    """Encode the ``ttl`` property, as an integer where possible, because other implementations may require that."""
    return b"" if seconds is None else f"ttl={seconds:.9g}\n".encode()


def decode_lifetime(properties: bytes) -> float | None:
    for line in properties.split(b"\n"):
        name, _, value = line.partition(b"=")
        if name == b"ttl":
            try:
                seconds = float(value)
            except ValueError:
                return None
            return seconds if math.isfinite(seconds) and seconds > 0 else None
    return None


# -- the client's machine ----------------------------------------------------------------------------------------------


class CloneClientState(enum.Enum):
    LOADING = "loading"  # The client is loading a snapshot.
    FOLLOWING = "following"  # The client is applying live updates.


class CloneClientEvent(enum.Enum):
    LOADED = "KTHXBAI / use the snapshot"
    SILENT = "silent / ask the next server"
    STALE = "reconnect, gap or refresh / request a snapshot"


STATES: Final = StateTable(
    CloneClientState.LOADING,
    [
        (CloneClientState.LOADING, CloneClientEvent.LOADED, CloneClientState.FOLLOWING),
        (CloneClientState.LOADING, CloneClientEvent.SILENT, CloneClientState.LOADING),
        (CloneClientState.LOADING, CloneClientEvent.STALE, CloneClientState.LOADING),
        (CloneClientState.FOLLOWING, CloneClientEvent.SILENT, CloneClientState.LOADING),
        (CloneClientState.FOLLOWING, CloneClientEvent.STALE, CloneClientState.LOADING),
    ],
)


# The confirmation of a client's change may be queued behind large updates. While such updates are arriving, the client
# postpones the change's timeout, for at most this long.
MAX_CHANGE_DELAY_S: Final = 120.0


class _OpenChange:
    """A change that this client has sent, and that the server has not published yet."""

    __slots__ = ("began_at", "give_up_at", "resend_at", "ticket", "tries", "update")

    def __init__(self, ticket: int, update: Update, began_at: float, give_up_at: float) -> None:
        self.tries = 0
        self.resend_at = 0.0
        self.ticket = ticket
        self.update = update
        self.began_at = began_at
        self.give_up_at = give_up_at


class CloneClientMachine(PatternMachine[bool]):
    """The state machine of a Clone client. It keeps a replica of the server's map in ``values``.

    The client loads a new snapshot after a reconnect, after a gap in the updates, and every ``refresh_s``. It wakes the
    user's code with ``DeliverItem(True)`` when a call completes, or when ``changed`` gets its first key.

    ``identity`` is 16 random bytes. A passive server sets ``is_standby`` to also replicate the keys' expiry times.
    """

    def __init__(
        self,
        servers: int,
        identity: bytes,
        subtree: bytes = b"",
        *,
        random: Random,
        pulse: Pulse | None = None,
        timeout_s: float = TIMEOUT_S,
        refresh_s: float = REFRESH_S,
        is_standby: bool = False,
    ) -> None:
        self.state = STATES.first
        self.values: dict[bytes, bytes] = {}
        # This is filled only if ``is_standby`` is set.
        self.expires_at: dict[bytes, float] = {}
        # This is an ordered set of the changed keys that have not been reported to the user yet.
        self.changed: dict[bytes, None] = {}
        self.number = 0  # This is the sequence number of the last update.
        self.is_complete = False  # True once a full snapshot has been loaded.
        self.refused = 0
        self._servers = servers
        self._server = 0
        self._random = random
        self._subtree = subtree
        self._private = PRIVATE + identity
        self._pulse = setting("pulse", pulse, Pulse())
        self._timeout_s = timeout_s
        self._refresh_s = refresh_s
        self._is_standby = is_standby
        self._snapshot: dict[bytes, Update] = {}
        self._early_updates: list[Update] = []  # These updates arrived while the snapshot was loading.
        self._asked_at = self._repeat_at = self._silent_at = self._refresh_at = 0.0
        self._resend_at = math.inf
        # These calls are waiting for the first snapshot. The dict maps each call's id (its ticket) to its deadline.
        self._waiting: dict[int, float] = {}
        self._changes: dict[bytes, _OpenChange] = {}

    def start(self, now: float) -> list[Effect[bool]]:
        """Mark the replica as incomplete, and request a snapshot."""
        self.state = STATES.first
        self.is_complete = False
        return self._load(now)

    def wait_until_complete(self, now: float, ticket: int) -> list[Effect[bool]]:
        if self.is_complete:
            return [DeliverItem(True, ticket)]
        self._waiting[ticket] = now + self._timeout_s
        return []

    def change(self, now: float, ticket: int, update: Update) -> list[Effect[bool]]:
        """Send a change to the server. The call completes when the server publishes an update with the same UUID."""
        self._check_key(update.key)
        change = self._changes[update.uuid] = _OpenChange(ticket, update, now, now + self._timeout_s)
        self._resend_at = min(self._resend_at, now + self._pulse.heartbeat_s)
        return [self._send(now, change)]

    def cancel(self, now: float, ticket: int) -> list[Effect[bool]]:
        """Forget a cancelled call. The server may still apply its change."""
        self._waiting.pop(ticket, None)
        self._changes = {uuid: change for uuid, change in self._changes.items() if change.ticket != ticket}
        return []

    def has_unread(self) -> bool:
        return bool(self.changed)

    def take_changed(self) -> Changed:
        key = next(iter(self.changed))
        del self.changed[key]
        return Changed(key, self.values.get(key))

    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[bool]]:
        if socket == change_socket(self._server):
            # The server has just subscribed to this client's changes, so resend the unconfirmed ones.
            return [self._send(now, change) for change in self._changes.values()]
        update = decode_update(frames)
        if update is None:
            self.refused += 1
            return []
        if socket == snapshot_socket(self._server):
            return self._receive_snapshot(now, update)
        return self._receive_update(now, update) if socket == update_socket(self._server) else []

    def progress(self, now: float, progress: Progress) -> None:
        """Postpone timeouts and retries while a large message is in transit. A retry would only queue behind it."""
        if progress.socket not in (name(self._server) for name in (snapshot_socket, update_socket, change_socket)):
            return
        self._silent_at = now + self._pulse.silence_s
        self._repeat_at = max(self._repeat_at, now + self._pulse.heartbeat_s)
        self._waiting = dict.fromkeys(self._waiting, now + self._timeout_s)
        for change in self._changes.values():
            # Incoming traffic postpones a change's timeout only for a limited time. Otherwise, if the server has
            # dropped the change, a steady stream of other clients' updates would keep the call waiting forever.
            if progress.sent_bytes or now < change.began_at + MAX_CHANGE_DELAY_S:
                change.resend_at = now + self._pulse.heartbeat_s
                change.give_up_at = now + self._timeout_s

    def backlog_bytes(self, socket: str) -> float:
        """Return a socket's buffer limit. Snapshots are unlimited, since the client stores the whole map anyway."""
        return math.inf if socket in map(snapshot_socket, range(self._servers)) else BACKLOG_BYTES

    def overflowed(self, now: float, socket: str) -> list[Effect[bool]]:
        """Load a new snapshot, because the receive buffer has overflowed and updates were dropped.

        Sequence numbers do not always reveal the loss: a client that replicates only a subtree sees gaps all the time.
        """
        return self._reload(now) if socket == update_socket(self._server) else []

    def handle_timeout(self, now: float) -> list[Effect[bool]]:
        effects = self._give_up(now)
        if now >= self._resend_at:
            self._resend_at = now + self._pulse.heartbeat_s if self._changes else math.inf
            effects += [self._send(now, change) for change in self._changes.values() if now >= change.resend_at]
        if now >= self._silent_at:
            self._change_state(CloneClientEvent.SILENT)
            silent = self._server
            self._server = (self._server + 1) % self._servers
            return [
                *effects,
                ReopenSocket(update_socket(silent)),
                ReopenSocket(snapshot_socket(silent)),
                *self._load(now),
            ]
        if self.state is CloneClientState.FOLLOWING and now >= self._refresh_at:
            effects += self._reload(now)
        elif self.state is CloneClientState.LOADING and now >= self._repeat_at:
            self._repeat_at = math.inf if self._snapshot else now + self._pulse.heartbeat_s
            effects += [] if self._snapshot else [self._request_snapshot()]
        return effects

    def next_deadline(self) -> float:
        load_at = self._refresh_at if self.state is CloneClientState.FOLLOWING else self._repeat_at
        return min(self._silent_at, self._resend_at, load_at, *self._waiting.values())

    def _check_key(self, key: bytes) -> None:
        if not isinstance(key, bytes):
            raise UsageError(f"a key must be bytes, not {type(key).__name__}: encode it first")
        if not key or key in (HUGZ, KTHXBAI) or key[:1] == PRIVATE:
            raise UsageError(f"{key!r} cannot be a key: it is reserved by the protocol")
        if not key.startswith(self._subtree):
            raise UsageError(f"{key!r} is outside this client's subtree {self._subtree!r}")

    # -- the snapshot --------------------------------------------------------------------------------------------------

    def _load(self, now: float) -> list[Effect[bool]]:
        self._snapshot = {}
        self._early_updates = []
        self._asked_at = now
        self._silent_at = now + self._pulse.silence_s
        self._repeat_at = now + self._pulse.heartbeat_s
        return [self._request_snapshot()]

    def _request_snapshot(self) -> SendMessage:
        """Build the snapshot request.

        The client repeats this request, because a passive server takes over only when a client asks for a snapshot.
        """
        properties = [WITH_PROPERTIES] if self._is_standby else []
        return SendMessage(snapshot_socket(self._server), [ICANHAZ, self._subtree, *properties])

    def _reload(self, now: float) -> list[Effect[bool]]:
        """Reconnect, and request a new snapshot. Reconnecting discards any earlier snapshot that is still arriving."""
        self._change_state(CloneClientEvent.STALE)
        return [ReopenSocket(snapshot_socket(self._server)), *self._load(now)]

    def _receive_snapshot(self, now: float, update: Update) -> list[Effect[bool]]:
        if self.state is CloneClientState.FOLLOWING:
            return []
        self._silent_at = now + self._pulse.silence_s
        if update.key != KTHXBAI:
            self._snapshot[update.key] = update
            return []
        self._change_state(CloneClientEvent.LOADED)
        self._refresh_at = now + self._refresh_s
        snapshot = self._snapshot
        self._snapshot = {}
        early_updates = self._early_updates
        self._early_updates = []
        effects: list[Effect[bool]] = []
        for key in [key for key in self.values if key not in snapshot]:
            effects += self._apply(now, Update(key))
        for each in snapshot.values():
            effects += self._apply(now, each)
        self.number = update.number
        for each in early_updates:
            effects += self._follow(now, each)
        waiting = self._waiting
        self._waiting = {}
        self.is_complete = True
        return [*effects, *(DeliverItem(True, ticket) for ticket in waiting)]

    # -- updates -------------------------------------------------------------------------------------------------------

    def _receive_update(self, now: float, update: Update) -> list[Effect[bool]]:
        # The server confirms a subscription on the client's private topic. Updates that it published before then were
        # not received, so load a new snapshot.
        if update.key[:1] == PRIVATE:
            return self._reload(now) if update.key == self._private else []
        if self.state is CloneClientState.LOADING:
            if update.key != HUGZ:
                self._early_updates.append(update)
            return []
        self._silent_at = now + self._pulse.silence_s
        if update.key == HUGZ:
            return []
        if self._follows_gap(update) and now >= self._asked_at + self._pulse.heartbeat_s:
            effects = self._reload(now)
            self._early_updates.append(update)
            return effects
        return self._follow(now, update)

    def _follows_gap(self, update: Update) -> bool:
        return not self._subtree and update.number > self.number + 1

    def _follow(self, now: float, update: Update) -> list[Effect[bool]]:
        change = self._changes.pop(update.uuid, None)
        done: list[Effect[bool]] = [DeliverItem(True, change.ticket)] if change is not None else []
        if update.number <= self.number:
            return done
        if self._follows_gap(update):
            # Updates were lost, so schedule a new snapshot. To limit the server's load, leave one heartbeat interval
            # between snapshot requests.
            self._refresh_at = min(self._refresh_at, self._asked_at + self._pulse.heartbeat_s)
        self.number = update.number
        return [*self._apply(now, update), *done]

    def _apply(self, now: float, update: Update) -> list[Effect[bool]]:
        key = update.key
        old = self.values.get(update.key, b"")
        self.expires_at.pop(key, None)
        if update.value:
            self.values[key] = update.value
            seconds = decode_lifetime(update.properties) if self._is_standby else None
            if seconds is not None:
                self.expires_at[key] = now + seconds
        else:
            self.values.pop(key, None)
        if old == update.value or self._is_standby:
            return []
        is_first = not self.changed
        self.changed[key] = None
        return [DeliverItem(True)] if is_first else []

    # -- this client's changes -----------------------------------------------------------------------------------------

    def _send(self, now: float, change: _OpenChange) -> SendMessage:
        """Send a change, and schedule its retry with exponential backoff to spare a busy server."""
        change.tries += 1
        pause_s = Backoff(self._pulse.heartbeat_s, self._pulse.silence_s).pause_s(change.tries, self._random)
        change.resend_at = now + pause_s
        return SendMessage(change_socket(self._server), encode_update(change.update))

    def _give_up(self, now: float) -> list[Effect[bool]]:
        late = [change for change in self._changes.values() if now >= change.give_up_at]
        for change in late:
            del self._changes[change.update.uuid]
        tickets = [ticket for ticket, until in self._waiting.items() if now >= until]
        for ticket in tickets:
            del self._waiting[ticket]
        unconfirmed = RequestTimeout(
            f"the server did not confirm the update within {self._timeout_s} s, so it may or may not have been applied"
        )
        no_snapshot = RequestTimeout(
            f"no server sent a state snapshot within {self._timeout_s} s: check that a server is running"
        )
        return [
            *(ReportError(unconfirmed, change.ticket) for change in late),
            *(ReportError(no_snapshot, ticket) for ticket in tickets),
        ]

    def _change_state(self, event: CloneClientEvent) -> None:
        self.state = STATES.after(self.state, event)


# -- the server's machine ----------------------------------------------------------------------------------------------

HEARTBEAT_S: Final = 1.0
# The server sends a snapshot in pages of this many keys, and serves other clients in between. A page takes about 20 ms.
SNAPSHOT_PAGE: Final = 2000
MAX_REMEMBERED: Final = 10_000  # The server deduplicates this many recent changes.


class CloneServerMachine(PatternMachine[Any]):
    """The state machine of a Clone server, which sends snapshots, and publishes each change with a sequence number.

    A change is dropped if it would increase the number of keys beyond ``max_keys``.
    """

    def __init__(self, *, heartbeat_s: float = HEARTBEAT_S, max_keys: int = MAX_KEYS) -> None:
        check_times(heartbeat_s=heartbeat_s)
        check_counts(max_keys=max_keys)
        self.refused = 0
        self.dropped = 0
        self._heartbeat_s = heartbeat_s
        self._max_keys = max_keys
        self.values: dict[bytes, bytes] = {}
        self._expires_at: dict[bytes, float] = {}
        # This is a heap of (expiry time, key). Entries that disagree with ``_expires_at`` are stale, and are skipped.
        self._expiries: list[tuple[float, bytes]] = []
        # The UUIDs of recently applied changes, which are used to detect duplicates.
        self._applied: OrderedDict[bytes, None] = OrderedDict()
        # This maps each client to the snapshot messages that have not been sent yet.
        self._snapshots: dict[bytes, Iterator[SendMessage]] = {}
        self._number = 0
        self._heartbeat_at = 0.0

    def start(self, now: float) -> list[Effect[Any]]:
        self._heartbeat_at = now
        return []

    def take_over(self, values: Mapping[bytes, bytes], expires_at: Mapping[bytes, float], number: int) -> None:
        """Continue from a copy of another server's map."""
        self.values = dict(values)
        self._expires_at = dict(expires_at)
        self._expiries = [(at, key) for key, at in expires_at.items()]
        heapq.heapify(self._expiries)
        # Skip a number, so that the other server's clients see a gap and reload.
        self._number = max(self._number, number) + 1

    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[Any]]:
        if socket == SNAPSHOTS:
            return self._start_snapshot(now, frames)
        if socket == CHANGES:
            return self._receive_change(now, frames)
        subscription = frames[0] if len(frames) == 1 else b""
        is_private = subscription[:2] == b"\1" + PRIVATE and len(subscription) == 2 + IDENTITY_BYTES
        return [SendMessage(UPDATES, encode_update(Update(subscription[1:])))] if is_private else []

    def unsent(self, now: float, socket: str, frames: Frames) -> list[Effect[Any]]:
        """Stop sending a snapshot to a client that has disconnected."""
        if socket == SNAPSHOTS:
            self._snapshots.pop(frames[0], None)
        return []

    def handle_timeout(self, now: float) -> list[Effect[Any]]:
        effects: list[Effect[Any]] = []
        for client in list(self._snapshots):
            effects += self._continue_snapshot(client)
        while self._expiries and self._expiries[0][0] <= now:
            at, key = heapq.heappop(self._expiries)
            if self._expires_at.get(key) == at:
                effects.append(self._apply(now, Update(key)))
        if now >= self._heartbeat_at:
            self._heartbeat_at = now + self._heartbeat_s
            effects.append(SendMessage(UPDATES, encode_update(Update(HUGZ))))
        return effects

    def next_deadline(self) -> float:
        if self._snapshots:
            return 0.0  # Send the next page of each snapshot immediately.
        return min(self._heartbeat_at, self._expiries[0][0] if self._expiries else math.inf)

    def _start_snapshot(self, now: float, frames: Frames) -> list[Effect[Any]]:
        if len(frames) not in (3, 4) or frames[1] != ICANHAZ:
            self.refused += 1
            return []
        client = frames[0]
        subtree = frames[2]
        is_standby = frames[3:] == [WITH_PROPERTIES]
        values = [(key, value) for key, value in self.values.items() if key.startswith(subtree)]
        properties = {key: self._properties(now, key) for key in self._expires_at} if is_standby else {}
        number = self._number

        def messages() -> Iterator[SendMessage]:
            """Yield the messages of the snapshot. The client receives later changes as updates."""
            for key, value in values:
                update = Update(key, number, b"", properties.get(key, b""), value)
                yield SendMessage(SNAPSHOTS, [client, *encode_update(update)])
            yield SendMessage(SNAPSHOTS, [client, *encode_update(Update(KTHXBAI, number, b"", b"", subtree))])

        self._snapshots[client] = messages()
        return self._continue_snapshot(client)

    def _continue_snapshot(self, client: bytes) -> list[Effect[Any]]:
        page: list[Effect[Any]] = list(islice(self._snapshots[client], SNAPSHOT_PAGE))
        if len(page) < SNAPSHOT_PAGE:
            del self._snapshots[client]
        return page

    def _properties(self, now: float, key: bytes) -> bytes:
        at = self._expires_at.get(key)
        return encode_lifetime(None if at is None else max(at - now, 0.001))

    def _receive_change(self, now: float, frames: Frames) -> list[Effect[Any]]:
        update = decode_update(frames)
        if update is None or update.key in (HUGZ, KTHXBAI) or update.key[:1] == PRIVATE:
            self.refused += 1
            return []
        if update.uuid and update.uuid in self._applied:
            # The client missed the confirmation and retried. Publish the current value, without changing it again.
            value = self.values.get(update.key, b"")
            return [self._publish(update._replace(value=value, properties=self._properties(now, update.key)))]
        if update.value and update.key not in self.values and len(self.values) >= self._max_keys:
            self.dropped += 1
            return []
        if update.uuid:
            self._applied[update.uuid] = None
            if len(self._applied) > MAX_REMEMBERED:
                self._applied.popitem(last=False)
        return [self._apply(now, update)]

    def _apply(self, now: float, update: Update) -> Effect[Any]:
        self._expires_at.pop(update.key, None)
        if not update.value:
            self.values.pop(update.key, None)
            return self._publish(update)
        self.values[update.key] = update.value
        seconds = decode_lifetime(update.properties)
        if seconds is not None:
            self._expires_at[update.key] = now + seconds
            heapq.heappush(self._expiries, (now + seconds, update.key))
            if len(self._expiries) > 2 * len(self._expires_at):  # Most entries are those of replaced values.
                self._expiries = sorted((at, key) for key, at in self._expires_at.items())
        return self._publish(update)

    def _publish(self, update: Update) -> Effect[Any]:
        """Publish an update with the next sequence number.

        This does not postpone the next heartbeat, because clients of other subtrees do not receive the update.
        """
        self._number += 1
        return SendMessage(UPDATES, encode_update(update._replace(number=self._number)))


# -- the machine of a server that has a peer ---------------------------------------------------------------------------

# A passive server keeps each client's change for at least this long, in case it must take over. If the active server is
# still alive after this time, it is assumed to have handled the change.
UNCONFIRMED_S: Final = 1.0


class _PendingChanges:
    """The changes that a passive server has received from clients, and that the active server has not published.

    The ZeroMQ Guide's clients send each change to both servers, and never retry. The passive server therefore applies
    the pending changes when it takes over, or they would be lost. A client's change and the active server's matching
    update have the same UUID, and can arrive in either order.
    """

    def __init__(self) -> None:
        # This maps each change's UUID to its arrival time and its frames.
        self._changes: OrderedDict[bytes, tuple[float, Frames]] = OrderedDict()
        self._size_bytes = 0
        self._published: OrderedDict[bytes, None] = OrderedDict()

    def add(self, now: float, frames: Frames) -> None:
        change = decode_update(frames)
        if change is None or not change.uuid or change.uuid in self._published or change.uuid in self._changes:
            return
        self._changes[change.uuid] = (now, frames)
        self._size_bytes += sum(map(len, frames))
        while len(self._changes) > MAX_REMEMBERED or self._size_bytes > BACKLOG_BYTES:
            self._remove(next(iter(self._changes)))

    def confirm(self, now: float, frames: Frames) -> None:
        """Forget the changes that the active server has handled. ``frames`` is that server's update or heartbeat."""
        update = decode_update(frames)
        if update is not None and update.uuid:
            self._published[update.uuid] = None
            if len(self._published) > MAX_REMEMBERED:
                self._published.popitem(last=False)
            if update.uuid in self._changes:
                self._remove(update.uuid)
        while self._changes:
            uuid, (arrived_at, _) = next(iter(self._changes.items()))
            if now - arrived_at < UNCONFIRMED_S:
                break
            self._remove(uuid)

    def take_all(self) -> list[Frames]:
        changes = [frames for _, frames in self._changes.values()]
        self.clear()
        return changes

    def clear(self) -> None:
        self._changes.clear()
        self._size_bytes = 0

    def _remove(self, uuid: bytes) -> None:
        _, frames = self._changes.pop(uuid)
        self._size_bytes -= sum(map(len, frames))


class ClonePairMachine(PatternMachine[Any]):
    """One server of a failover pair. The Binary Star machine ``star`` decides which of the two is active.

    The active one runs ``server``. The passive one runs ``client``, to keep a replica of its peer's map.
    """

    def __init__(self, server: CloneServerMachine, star: BinaryStarMachine, client: CloneClientMachine) -> None:
        self.server = server
        self.star = star
        self.client = client
        self._was_active = False
        self._pending = _PendingChanges()

    @property
    def is_active(self) -> bool:
        return self.star.state is BinaryStarState.ACTIVE

    def start(self, now: float) -> list[Effect[Any]]:
        return [*self.star.start(now), *self.client.start(now)]

    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[Any]]:
        if socket in (PEER_STATUS, OWN_STATUS):
            return self._switch_role(now, self.star.receive(now, socket, frames))
        effects: list[Effect[Any]] = []
        if now >= self.star.next_deadline():
            # If this process was suspended, the other server may have taken over. Handle the overdue timeout first, so
            # that this server steps down before it serves a client.
            effects = self._switch_role(now, self.star.handle_timeout(now))
        if not self.is_active:
            self._track_pending(now, socket, frames)
        if socket not in (SNAPSHOTS, UPDATES, CHANGES):
            return [*effects, *([] if self.is_active else self.client.receive(now, socket, frames))]
        # A passive server without a replica must not take over, or its empty map would erase the clients' replicas.
        may_take_over = self.star.state is not BinaryStarState.PASSIVE or self.client.is_complete
        is_from_client = socket == SNAPSHOTS and WITH_PROPERTIES not in frames[3:]
        if is_from_client and may_take_over:
            effects += self._switch_role(now, self.star.take_over_if_silent(now))
        return [*effects, *(self.server.receive(now, socket, frames) if self.is_active else [])]

    def unsent(self, now: float, socket: str, frames: Frames) -> list[Effect[Any]]:
        return self.server.unsent(now, socket, frames)

    def progress(self, now: float, progress: Progress) -> None:
        self.client.progress(now, progress)

    def backlog_bytes(self, socket: str) -> float:
        return self.client.backlog_bytes(socket)

    def overflowed(self, now: float, socket: str) -> list[Effect[Any]]:
        return [] if self.is_active else self.client.overflowed(now, socket)

    def handle_timeout(self, now: float) -> list[Effect[Any]]:
        effects: list[Effect[Any]] = []
        if now >= self.star.next_deadline():
            effects = self._switch_role(now, self.star.handle_timeout(now))
        machine = self.server if self.is_active else self.client
        return [*effects, *(machine.handle_timeout(now) if now >= machine.next_deadline() else [])]

    def next_deadline(self) -> float:
        machine = self.server if self.is_active else self.client
        return min(self.star.next_deadline(), machine.next_deadline())

    def _track_pending(self, now: float, socket: str, frames: Frames) -> None:
        if socket == CHANGES:
            self._pending.add(now, frames)
        elif socket == update_socket(0):
            self._pending.confirm(now, frames)
        elif socket == snapshot_socket(0):
            # A snapshot has no UUIDs, so it is unknown which pending changes it includes. Drop them all, so that none
            # is applied twice after a takeover.
            self._pending.clear()

    def _switch_role(self, now: float, effects: list[Effect[Any]]) -> list[Effect[Any]]:
        """Start or stop serving if the Binary Star's state has changed. Call this after each input to ``star``."""
        if self.is_active == self._was_active:
            return effects
        self._was_active = self.is_active
        if not self.is_active:
            return [*effects, ReopenSocket(snapshot_socket(0)), *self.client.start(now)]
        if self.client.is_complete:
            self.server.take_over(self.client.values, self.client.expires_at, self.client.number)
        effects = [*effects, *self.server.start(now)]
        for change in self._pending.take_all():
            effects += self.server.receive(now, CHANGES, change)
        return effects
