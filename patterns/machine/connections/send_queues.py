"""Limits the bytes in ZeroMQ's send queues, whose own limit, the *high-water mark*, counts messages.

ZeroMQ does not tell the length of a queue. So about one frame per MiB is sent without a copy, as a *marker*. ZeroMQ
releases a marker's memory once no queue holds it, which a weak reference shows. Messages that are too small to reach
the limit before the high-water mark are not counted, and cost nothing.
"""

from __future__ import annotations

import math
import time
import weakref
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

import zmq

from zmesh.patterns.machine.connections.io_threads import wait_for_io_threads
from zmesh.patterns.machine.connections.open_connections import OpenConnections, is_congested
from zmesh.patterns.machine.frames import EVENTS, MAX_COPIED_BYTES, NOBLOCK
from zmesh.patterns.machine.interruptions import uninterrupted
from zmesh.patterns.machine.protocol import MAX_QUEUE_BYTES, Frames, PatternMachine
from zmesh.patterns.machine.sockets import Socket

# This is a prime, so that the markers do not keep missing one of several peers or topics that take turns.
BYTES_PER_MARKER: Final = 1_000_003
# A publisher's high-water mark starts at this value, at which messages of the default maximum size reach the limit.
FIRST_HIGH_WATER_MARK: Final = 16
# A publisher raises its high-water mark until its queues hold this share of the limit. ZeroMQ also counts some messages
# that it has sent already, so the queues can still grow by up to as much again.
TARGET_SHARE: Final = 0.8
# A publisher's subscribers may have caught up once its queues hold less than this share of the limit.
CAUGHT_UP_SHARE: Final = 0.1
# ZeroMQ gets this long to empty the queues of subscribers that have caught up.
CATCH_UP_S: Final = 0.02
# A subscriber that keeps up makes room within this time. A slow one causes the wait only once, and is then skipped.
MAX_ROOM_WAIT_S: Final = 0.1
ROOM_POLL_S: Final = 0.0001
# To forget a closed connection, ZeroMQ's threads pass this many commands to each other in turn.
FORGET_ROUNDS: Final = 5
# While connections keep closing, a publisher waits for that at most this often per message.
MAX_FORGET_TRIES: Final = 100

TOO_MANY_BYTES: Final = (
    "%(owner)s dropped at least %(count)d message(s), because a subscriber was too slow and about %(limit_mib)d MiB "
    "were queued: publish less, or remove the limit with options={zmq.SNDHWM: 0}"
)


class _Marker(NamedTuple):
    view: weakref.ref[memoryview]
    peer: bytes
    # The marker stands for this many bytes of the messages up to it.
    size_bytes: int


class SendQueues:
    """Refuses the large messages for a peer whose queue has reached the limit, like a queue at its high-water mark.

    The socket's sender passes the last frame of a message above ``large_bytes`` to ``send_last_frame``. While
    ``may_be_full`` is true, it asks ``admits`` before each message.
    """

    def __init__(self, socket: Socket, high_water_mark: int) -> None:
        # A queue of smaller messages stays below half of the limit.
        self.large_bytes = MAX_QUEUE_BYTES // (2 * high_water_mark)
        self.may_be_full = False
        self._send: Callable[..., object] = super(zmq.Socket, socket).send
        # By default, pyzmq would copy a small marker.
        socket.copy_threshold = 0
        self._is_router = socket.get(zmq.TYPE) == zmq.ROUTER
        self._markers: list[_Marker] = []
        self._unmarked_bytes = 0
        # These counts include the markers that ZeroMQ has released since the last ``_measure``.
        self._bytes_by_peer: Counter[bytes] = Counter()
        self._bytes_since_measured = 0

    def send_last_frame(self, frames: Frames, message_bytes: int) -> None:
        frame = frames[-1]
        marked_bytes = self._unmarked_bytes + message_bytes
        unmarked_bytes = marked_bytes % BYTES_PER_MARKER
        marked_bytes -= unmarked_bytes
        if marked_bytes:
            view = memoryview(frame)
            send_marker = partial(self._send, view, NOBLOCK, False)
            if len(frame) > MAX_COPIED_BYTES:
                send_marker()
            else:
                # pyzmq can swallow Ctrl-C when it sends without a copy, which such a small frame would not risk.
                uninterrupted(send_marker)
            self._add(_Marker(weakref.ref(view), self._peer_of(frames), marked_bytes))
        else:
            self._send(frame, NOBLOCK, len(frame) <= MAX_COPIED_BYTES)
        self._unmarked_bytes = unmarked_bytes

    def admits(self, frames: Frames) -> bool:
        """Return whether to send a message. Raises ``zmq.Again`` if the caller must handle it as unsent."""
        if self._is_full(frames, MAX_QUEUE_BYTES):
            raise zmq.Again
        return True

    def queued_bytes(self) -> int:
        """Estimate the bytes of large messages that ZeroMQ holds for all peers."""
        self._measure()
        return self._bytes_by_peer.total()

    def _peer_of(self, frames: Frames) -> bytes:
        return frames[0] if self._is_router else b""

    def _is_full(self, frames: Frames, limit_bytes: float) -> bool:
        peer = self._peer_of(frames)
        if self._bytes_by_peer[peer] < limit_bytes or sum(map(len, frames)) <= self.large_bytes:
            return False
        self._measure()
        return self._bytes_by_peer[peer] >= limit_bytes

    def _add(self, marker: _Marker) -> None:
        self._markers.append(marker)
        self._bytes_by_peer[marker.peer] += marker.size_bytes
        self._bytes_since_measured += marker.size_bytes
        self.may_be_full |= self._bytes_by_peer[marker.peer] >= MAX_QUEUE_BYTES
        if self._bytes_since_measured >= MAX_QUEUE_BYTES:
            self._measure()

    def _measure(self) -> None:
        self._markers = [marker for marker in self._markers if marker.view() is not None]
        bytes_by_peer: Counter[bytes] = Counter()
        for marker in self._markers:
            bytes_by_peer[marker.peer] += marker.size_bytes
        self._bytes_by_peer = bytes_by_peer
        self._bytes_since_measured = 0
        self.may_be_full = max(bytes_by_peer.values(), default=0) >= MAX_QUEUE_BYTES


class PublisherQueues(SendQueues):
    """Limits the queues of a socket with ``XPUB_NODROP``. Create this before the socket binds or connects.

    Only ZeroMQ can skip a single subscriber, and it does so at the high-water mark. So the mark starts low, and rises
    whenever a queue is full while the queued bytes are below the limit.

    The mark is never lowered. ZeroMQ learns what a connection has sent only after each half of the mark, and skips a
    full queue until the next such report. Under a lower mark, an empty queue can look full, and would be skipped
    forever. For the same reason, the mark does not rise while a queue is being skipped.

    If large messages follow a burst of small ones, the mark is already too high for them. They are then dropped at the
    limit only while no subscriber has room, so that a slow subscriber never costs a fast one its messages.
    """

    def __init__(
        self,
        socket: Socket,
        connections: OpenConnections,
        read_events: Callable[[], None],
        machine: PatternMachine[Any],
    ) -> None:
        self._highest_mark = int(socket.get(zmq.SNDHWM))
        super().__init__(socket, self._highest_mark)
        self._socket = socket
        self._connections = connections
        self._read_events = read_events
        # ZeroMQ has finished with this many of the closed connections.
        self._forgotten_count = 0
        self._machine = machine
        self._mark = min(FIRST_HIGH_WATER_MARK, self._highest_mark)
        # This is true from the first message that a subscriber misses until all subscribers have caught up.
        self._is_skipping = False
        socket.set(zmq.SNDHWM, self._mark)

    @property
    def is_limited_by_bytes(self) -> bool:
        return self._mark < self._highest_mark

    def admits(self, frames: Frames) -> bool:
        if not self._is_full(frames, self._limit_bytes()) or not all(self._congestion()):
            return True
        self.count_loss()
        return False

    def handle_full_queue(self, send: Callable[[Frames], None], frames: Frames) -> bool:
        """Handle a message that has found a queue full. If this returns False, the caller skips that queue."""
        while True:
            if not self._forget_closed_connections():
                self._is_skipping = True
                return False
            # A new connection starts with the first mark, because ZeroMQ copies the options when the socket binds.
            self._socket.set(zmq.SNDHWM, self._mark)
            with suppress(zmq.Again):
                send(frames)
                return True
            if self._raise_mark():
                continue
            if self.is_limited_by_bytes and len(self._connections.meters()) == 1:
                # ZeroMQ would not tell how many more messages it skips, and nobody else needs this one.
                self.count_loss()
                return True
            if self._send_when_room(send, frames):
                return True
            self._is_skipping = True
            return False

    def _send_when_room(self, send: Callable[[Frames], None], frames: Frames) -> bool:
        """Wait briefly for a queue that is full only because another subscriber's larger messages keep the mark low."""
        could_reach_limit = sum(map(len, frames)) * self._mark >= self._limit_bytes() / 2
        if could_reach_limit or not self.is_limited_by_bytes:
            return False
        until = time.monotonic() + MAX_ROOM_WAIT_S
        while time.monotonic() < until:
            time.sleep(ROOM_POLL_S)
            self._socket.get(EVENTS)
            with suppress(zmq.Again):
                send(frames)
                return True
        return False

    def _forget_closed_connections(self) -> bool:
        """Return whether the mark may be set now. libzmq 4.3.5 crashes if it is set while a connection is half closed.

        The monitor reports a closed connection before that state begins. The state begins and ends only during calls on
        the socket, so make none between this method and setting the mark.
        """
        self._read_events()
        for _ in range(MAX_FORGET_TRIES):
            before = self._forgotten_count
            if before == self._connections.closed_count:
                return True
            uninterrupted(self._finish_half_closed)
            if self._forgotten_count == before:
                return False
            self._read_events()
        return False

    def _finish_half_closed(self) -> None:
        for _ in range(FORGET_ROUNDS):
            if not wait_for_io_threads(self._socket.context):
                return
            # The socket executes its own commands during any call.
            self._socket.get(EVENTS)
        self._forgotten_count = self._connections.closed_count

    def count_loss(self) -> None:
        self._machine.losses.add(TOO_MANY_BYTES, limit_mib=self._limit_bytes() / 2**20)

    def _limit_bytes(self) -> float:
        # A subscriber that can reload is disconnected at ``max_behind_bytes``, and must miss nothing until then.
        return max(MAX_QUEUE_BYTES, 2 * self._machine.max_behind_bytes())

    def _raise_mark(self) -> bool:
        if not self.is_limited_by_bytes or (self._is_skipping and not self._have_all_caught_up()):
            return False
        self._is_skipping = False
        factor = min(2, TARGET_SHARE * self._limit_bytes() / max(self.queued_bytes(), 1))
        if factor <= 1:
            return False
        self._mark = min(math.ceil(self._mark * factor), self._highest_mark)
        return True

    def _have_all_caught_up(self) -> bool:
        if self.queued_bytes() > CAUGHT_UP_SHARE * self._limit_bytes() or any(self._congestion()):
            return False
        time.sleep(CATCH_UP_S)
        return not any(self._congestion())

    def _congestion(self) -> list[bool]:
        self._read_events()
        return [is_congested(meter) for meter in self._connections.meters()]
