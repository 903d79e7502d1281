"""The state machines of a Clone server, alone or as one of a failover pair.

Clone is the ZeroMQ Guide's replicated key-value map. A client asks for a snapshot with ``ICANHAZ``, and receives keys
until ``KTHXBAI``. It then follows the server's *updates*, and sends its own *changes* to the server. ``HUGZ`` is a
heartbeat. An update with an empty value deletes its key.
"""

from __future__ import annotations

import heapq
import math
from collections import OrderedDict
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any, Final

from zmesh.base.bounded import BoundedTable
from zmesh.patterns.binary_star import OWN_STATUS, PEER_STATUS, BinaryStarMachine, BinaryStarState
from zmesh.patterns.clone.client_machine import CloneClientMachine
from zmesh.patterns.clone.messages import (
    CHANGES,
    HUGZ,
    ICANHAZ,
    IDENTITY_BYTES,
    KTHXBAI,
    PRIVATE,
    SNAPSHOTS,
    UPDATES,
    WITH_PROPERTIES,
    Update,
    decode_lifetime,
    decode_update,
    encode_lifetime,
    encode_update,
    snapshot_socket,
    update_socket,
)
from zmesh.patterns.machine.protocol import (
    BACKLOG_BYTES,
    Effect,
    Frames,
    PatternMachine,
    Progress,
    ReopenSocket,
    SendMessage,
)
from zmesh.patterns.machine.settings import check_counts, check_times

# This is a server's default limit on keys. A client needs at least a second to load a snapshot of this size.
MAX_KEYS: Final = 100_000

HEARTBEAT_S: Final = 1.0
# The server sends a snapshot in pages of this many keys, and serves other clients in between. A page takes about 20 ms.
SNAPSHOT_PAGE: Final = 2000
MAX_REMEMBERED: Final = 10_000  # The server deduplicates this many recent changes.
# A client's queue may exceed the size of the map by this much. It then holds at least that much of replaced values, so
# a snapshot is the cheaper way to catch up.
MAX_REPLACED_BYTES: Final = 64 * 1024 * 1024

TOO_MANY_KEYS: Final = "%(owner)s dropped %(count)d write(s), because the map has %(limit)d keys: raise max_keys="
UNBUFFERED: Final = (
    "%(owner)s dropped %(count)d write(s) that it had kept for a takeover, because its peer had not published them and "
    "the buffer was full: use CloneClient, which resends its writes"
)


class CloneServerMachine(PatternMachine[Any]):
    """The state machine of a Clone server, which sends snapshots, and publishes each change with a sequence number.

    A change is dropped if it would increase the number of keys beyond ``max_keys``.
    """

    def __init__(self, *, heartbeat_s: float = HEARTBEAT_S, max_keys: int = MAX_KEYS) -> None:
        check_times(heartbeat_s=heartbeat_s)
        check_counts(max_keys=max_keys)
        self.refused = 0  # This counts malformed messages.
        self.dropped = 0  # This counts the changes that would have exceeded ``max_keys``.
        self._heartbeat_s = heartbeat_s
        self._max_keys = max_keys
        self.values: dict[bytes, bytes] = {}
        self._size_bytes = 0  # This is the total length of the keys and values.
        self._expires_at: dict[bytes, float] = {}
        # This is a heap of (expiry time, key). Entries that disagree with ``_expires_at`` are stale, and are skipped.
        self._expiries: list[tuple[float, bytes]] = []
        # The UUIDs of recently applied changes, which are used to detect duplicates.
        self._applied: BoundedTable[bytes, None] = BoundedTable(MAX_REMEMBERED)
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
        self._size_bytes = sum(len(key) + len(value) for key, value in values.items())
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

        # The XPUB socket reports a subscription as the byte 1, followed by the topic. An empty update on a client's
        # private topic confirms that the client's subscriptions are in effect.
        subscription = frames[0] if len(frames) == 1 else b""
        is_private = subscription[:1] == b"\1" and _is_private(subscription[1:])
        return [SendMessage(UPDATES, encode_update(Update(subscription[1:])))] if is_private else []

    def unsent(self, now: float, socket: str, frames: Frames) -> list[Effect[Any]]:
        """Stop sending a snapshot to a client that has disconnected."""
        if socket == SNAPSHOTS:
            self._snapshots.pop(frames[0], None)
        return []

    def max_behind_bytes(self) -> float:
        return self._size_bytes + MAX_REPLACED_BYTES

    def reloads_when_disconnected(self, topic: bytes) -> bool:
        """Only zmesh's clients have a private topic. One of the Guide would keep its old values for good."""
        return _is_private(topic)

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
        """Answer a request of the form ``[client, ICANHAZ, subtree]``. A passive server adds ``WITH_PROPERTIES``."""
        if len(frames) not in (3, 4) or frames[1] != ICANHAZ:
            self.refused += 1
            return []
        client = frames[0]
        subtree = frames[2]
        is_from_passive_server = frames[3:] == [WITH_PROPERTIES]
        values = [(key, value) for key, value in self.values.items() if key.startswith(subtree)]
        properties = (
            {key: self._encode_remaining_ttl(now, key) for key in self._expires_at} if is_from_passive_server else {}
        )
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

    def _encode_remaining_ttl(self, now: float, key: bytes) -> bytes:
        """Encode the key's remaining time to live. It is kept above 0, which would mean that the key never expires."""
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
            return [self._publish(update._replace(value=value, properties=self._encode_remaining_ttl(now, update.key)))]
        adds_key = update.value and update.key not in self.values
        if adds_key and len(self.values) >= self._max_keys:
            self.dropped += 1
            self.losses.add(TOO_MANY_KEYS, limit=self._max_keys)
            return []
        if update.uuid:
            self._applied.put(update.uuid, None)
        return [self._apply(now, update)]

    def _apply(self, now: float, update: Update) -> Effect[Any]:
        self._expires_at.pop(update.key, None)
        if update.key in self.values:
            self._size_bytes -= len(update.key) + len(self.values[update.key])
        if not update.value:
            self.values.pop(update.key, None)
            return self._publish(update)
        self.values[update.key] = update.value
        self._size_bytes += len(update.key) + len(update.value)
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


def _is_private(topic: bytes) -> bool:
    return topic[:1] == PRIVATE and len(topic) == 1 + IDENTITY_BYTES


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
        self._published: BoundedTable[bytes, None] = BoundedTable(MAX_REMEMBERED)
        # This counts the changes that did not fit since the active server was last heard.
        self.evicted = 0

    def add(self, now: float, frames: Frames) -> None:
        change = decode_update(frames)
        if change is None or not change.uuid or change.uuid in self._published or change.uuid in self._changes:
            return
        self._changes[change.uuid] = (now, frames)
        self._size_bytes += sum(map(len, frames))
        while len(self._changes) > MAX_REMEMBERED or self._size_bytes > BACKLOG_BYTES:
            self._remove(next(iter(self._changes)))
            self.evicted += 1

    def confirm(self, now: float, frames: Frames) -> None:
        """Forget the changes that the active server has handled. ``frames`` is that server's update or heartbeat."""
        self.evicted = 0
        update = decode_update(frames)
        if update is not None and update.uuid:
            self._published.put(update.uuid, None)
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
        self.evicted = 0
        self._size_bytes = 0

    def _remove(self, uuid: bytes) -> None:
        _, frames = self._changes.pop(uuid)
        self._size_bytes -= sum(map(len, frames))


class ClonePairMachine(PatternMachine[Any]):
    """One server of a failover pair. The Binary Star machine ``star`` decides which of the two is active.

    The active one runs ``server``. The passive one runs ``client``, to keep a replica of its peer's map. The peer
    is that client's only server, so its sockets are ``snapshot_socket(0)`` and ``update_socket(0)``.
    """

    def __init__(self, server: CloneServerMachine, star: BinaryStarMachine, client: CloneClientMachine) -> None:
        self.server = server
        self.star = star
        self.client = client
        for inner in (server, star, client):
            inner.losses = self.losses
        self._was_active = False
        self._pending = _PendingChanges()
        # These clients have subscribed while the server was not active. The confirmation makes them load its map.
        self._unconfirmed_topics: dict[bytes, None] = {}

    @property
    def is_active(self) -> bool:
        return self.star.state is BinaryStarState.ACTIVE

    def start(self, now: float) -> list[Effect[Any]]:
        return [*self.star.start(now), *self.client.start(now)]

    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[Any]]:
        if socket in (PEER_STATUS, OWN_STATUS):
            return self._switch_role_if_changed(now, self.star.receive(now, socket, frames))
        effects: list[Effect[Any]] = []
        if now >= self.star.next_deadline():
            # If this process was suspended, the other server may have taken over. Handle the overdue timeout first, so
            # that this server steps down before it serves a client.
            effects = self._switch_role_if_changed(now, self.star.handle_timeout(now))
        if not self.is_active:
            self._track_pending(now, socket, frames)
        is_for_replica = socket not in (SNAPSHOTS, UPDATES, CHANGES)
        if is_for_replica:
            if self.is_active:
                return effects  # An active server does not follow its peer.
            return [*effects, *self.client.receive(now, socket, frames)]

        # A passive server without a replica must not take over, or its empty map would erase the clients' replicas.
        may_take_over = self.star.state is not BinaryStarState.PASSIVE or self.client.is_complete
        client_wants_snapshot = socket == SNAPSHOTS and WITH_PROPERTIES not in frames[3:]
        # The other server's silence alone could be a broken link. So Binary Star takes over only when a client also
        # asks this server for an answer.
        if client_wants_snapshot and may_take_over:
            effects += self._switch_role_if_changed(now, self.star.take_over_if_silent(now))
        if not self.is_active:
            return effects
        return [*effects, *self.server.receive(now, socket, frames)]

    def unsent(self, now: float, socket: str, frames: Frames) -> list[Effect[Any]]:
        return self.server.unsent(now, socket, frames)

    def progress(self, now: float, progress: Progress) -> None:
        self.client.progress(now, progress)

    def backlog_bytes(self, socket: str) -> float:
        return self.client.backlog_bytes(socket)

    def max_behind_bytes(self) -> float:
        return self.server.max_behind_bytes()

    def reloads_when_disconnected(self, topic: bytes) -> bool:
        return _is_private(topic)

    def overflowed(self, now: float, socket: str) -> list[Effect[Any]]:
        return [] if self.is_active else self.client.overflowed(now, socket)

    def handle_timeout(self, now: float) -> list[Effect[Any]]:
        effects: list[Effect[Any]] = []
        if now >= self.star.next_deadline():
            effects = self._switch_role_if_changed(now, self.star.handle_timeout(now))
        machine = self.server if self.is_active else self.client
        if now < machine.next_deadline():
            return effects
        return [*effects, *machine.handle_timeout(now)]

    def next_deadline(self) -> float:
        machine = self.server if self.is_active else self.client
        return min(self.star.next_deadline(), machine.next_deadline())

    def _track_pending(self, now: float, socket: str, frames: Frames) -> None:
        if socket == CHANGES:
            self._pending.add(now, frames)
        elif socket == UPDATES and frames and _is_private(topic := frames[0][1:]):
            if frames[0][:1] == b"\1":  # The byte 1 subscribes, and 0 unsubscribes.
                self._unconfirmed_topics[topic] = None
            else:
                self._unconfirmed_topics.pop(topic, None)
        elif socket == update_socket(0):
            self._pending.confirm(now, frames)
        elif socket == snapshot_socket(0):
            # A snapshot has no UUIDs, so it is unknown which pending changes it includes. Drop them all, so that none
            # is applied twice after a takeover.
            self._pending.clear()

    def _switch_role_if_changed(self, now: float, star_effects: list[Effect[Any]]) -> list[Effect[Any]]:
        """Start or stop serving if an input to ``star`` has changed its state. That input's effects come first."""
        if self.is_active == self._was_active:
            return star_effects
        self._was_active = self.is_active
        if self.is_active:
            return [*star_effects, *self._become_active(now)]
        return [*star_effects, *self._become_passive(now)]

    def _become_passive(self, now: float) -> list[Effect[Any]]:
        """Load a fresh replica from the peer."""
        return [ReopenSocket(snapshot_socket(0)), *self.client.start(now)]

    def _become_active(self, now: float) -> list[Effect[Any]]:
        """Serve the replica, if it is complete, and apply the changes that the peer has not published."""
        if self.client.is_complete:
            self.server.take_over(self.client.values, self.client.expires_at, self.client.number)
        effects = self.server.start(now)
        for topic in self._unconfirmed_topics:
            effects += self.server.receive(now, UPDATES, [b"\1" + topic])
        self._unconfirmed_topics.clear()
        self.losses.add(UNBUFFERED, self._pending.evicted)
        for change in self._pending.take_all():
            effects += self.server.receive(now, CHANGES, change)
        return effects
