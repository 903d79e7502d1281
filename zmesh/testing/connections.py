"""Simulated TCP connections, on top of the hosts and links of a ``World``.

The world's network carries datagrams. A ``Stream`` adds what TCP has: order, retransmission, a fair share of the
bandwidth, and connections that open and break.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Final

from zmesh.testing.conditions import QUANTILES
from zmesh.testing.world import INFINITY, Host, SimulatedLink, World, arrive

# This makes pytest show the frames of users' tests and programs, and hide those of this module.
__tracebackhide__ = True

# TCP's minimum retransmission timeout on Linux has this value.
RETRANSMIT_S: Final = 0.2
# A node's sockets close a connection whose data stays unacknowledged for this long: see ``transport/zeromq.py``.
UNACKED_S: Final = 5.0
# ZeroMQ reconnects at this interval by default.
RECONNECT_S: Final = 0.1
# One stream has a throttled link to itself for this long, while the others wait.
TIME_SLICE_S: Final = 0.01
# Packet loss on a stream is capped at this fraction, so that its retransmissions always end.
MAX_STREAM_LOSS: Final = 0.9


class Stream:
    """A simulated one-way TCP connection, from a process to the host at an address.

    While it is open, messages arrive once and in order; a lost packet delays all that follow, and a cut stalls them.
    When it breaks, the last messages under way are lost, and some may arrive after the first of the next connection, as
    from the two pipes of a ZeroMQ socket. It reconnects by itself, and calls ``opened(now)`` for each new connection.

    The streams of a throttled link share its bandwidth equally. Each has a send buffer without a limit, in which no
    message overtakes another.
    """

    # A message passes through up to three stages. During a cut, it waits in ``_stalled_messages``, and ``_retransmit``
    # polls for the end of the cut. On a throttled link, it then waits in ``_awaiting_bandwidth``, while the link's
    # streams take turns. Finally it is in flight, as an ``arrive`` event in the world's queue.
    __slots__ = (
        "_awaiting_bandwidth",
        "_epoch",
        "_is_closed",
        "_last_arrival_at",
        "_old_messages_arrive_until",
        "_on_open",
        "_owner_run",
        "_partly_sent_bytes",
        "_stalled_at",
        "_stalled_messages",
        "address",
        "drop",
        "is_for_link",
        "is_lasting",
        "is_open",
        "on_timeout",
        "source",
    )

    def __init__(
        self, source: Host, address: str, opened: Callable[[float], None], *, is_lasting: bool = False
    ) -> None:
        self.is_lasting = is_lasting
        """Whether the stream stands for a reliable link, which does not break while both processes live."""
        self.is_for_link = False
        """Whether the stream connects only while its target ``is_listening``."""
        self.source = source
        """The host that opened the stream."""
        self.address = address
        """The address of the other end."""
        self.is_open = False
        """Whether the stream is connected, so that messages can arrive."""
        self.drop = 0.0
        """The fraction of messages that the open stream loses, as a full receive queue would."""
        self.on_timeout: Callable[[float], None] | None = None
        """If this is set, a cut that stalls data for ``UNACKED_S`` breaks the stream, and this is called."""
        self._stalled_at = 0.0
        self._on_open = opened
        # The stream reconnects until it is closed, or the process that has opened it ends.
        self._owner_run = source.run
        self._is_closed = False
        # The *epoch* numbers the stream's connections. Events carry it, so that those of a broken one can be ignored.
        self._epoch = 0
        self._last_arrival_at = 0.0
        # Messages of earlier connections are lost unless they arrive by this time.
        self._old_messages_arrive_until = 0.0
        # These messages wait for a cut to end. Each is paired with its size.
        self._stalled_messages: deque[tuple[Any, int]] = deque()
        # These messages wait for bandwidth. ``_partly_sent_bytes`` bytes of the first one have already left.
        self._awaiting_bandwidth: deque[tuple[Any, int]] = deque()
        self._partly_sent_bytes = 0.0
        source.streams.append(self)
        self._connect_later()

    @property
    def name(self) -> str:
        """``SOURCE>ADDRESS``, for the trace."""
        return f"{self.source.name}>{self.address}"

    def send(self, message: Any, size: int = 0) -> bool:
        """Send a message, whose ``size`` in bytes matters on throttled links. Returns False without a connection."""
        if not self.is_open:
            return False
        self.source.sent += 1
        if self._stalled_messages or self._is_stalled:
            self._stall_message(message, size)
        elif not self.drop or self.source.chance() >= self.drop:
            self._transmit(message, size)
        return True

    def break_(self, keep: float | None = None) -> None:
        """Break the connection, which then reconnects.

        ``keep`` is roughly the fraction of the messages in flight that still arrive. By default it is random.
        """
        # A lasting stream ignores random breaks. It breaks only if the caller says what to keep.
        is_immune = self.is_lasting and keep is None
        if not self.is_open or is_immune:
            return
        now = self.source.world.now
        share = self.source.chance() if keep is None else keep
        # If the last message would arrive in 10 ms, a share of 0.3 keeps those that arrive within 3 ms.
        self._old_messages_arrive_until = now + max(self._last_arrival_at - now, 0.0) * share
        self._stalled_messages.clear()
        self._awaiting_bandwidth.clear()
        self._partly_sent_bytes = 0.0
        self.is_open = False
        self._epoch += 1
        self._connect_later()

    def close(self) -> None:
        """Close the connection permanently. Messages in flight still arrive."""
        self._stalled_messages.clear()
        self.is_open = False
        self._is_closed = True
        if self in self.source.streams:
            self.source.streams.remove(self)

    # -- the connection ------------------------------------------------------------------------------------------------

    @property
    def _is_stalled(self) -> bool:
        """Whether packets cannot reach the other end now."""
        network = self.source.world.network
        target = network.at_address.get(self.address)
        link = self.source.links.get(self.address) or network.link(self.source, self.address)
        return target is None or link is None or link.conditions.is_cut or link.conditions.is_clogged

    @property
    def _is_return_path_stalled(self) -> bool:
        network = self.source.world.network
        target = network.at_address.get(self.address)
        back = None if target is None else network.link(target, self.source.address)
        return back is None or back.conditions.is_cut or back.conditions.is_clogged

    def _connect_later(self) -> None:
        self.source.world.after(RECONNECT_S * (0.5 + self.source.chance()), self._connect)

    def _connect(self) -> None:
        has_ended = self._is_closed or self.source.run != self._owner_run or self.source.process is None
        if self.is_open or has_ended:
            return
        target = self.source.world.network.at_address.get(self.address)
        is_target_down = target is None or target.process is None or (self.is_for_link and not target.is_listening)
        if is_target_down or self._is_stalled or self._is_return_path_stalled:
            self._connect_later()
            return
        self.is_open = True
        self._last_arrival_at = self.source.world.now
        self.source.call(self._on_open)

    # -- messages ------------------------------------------------------------------------------------------------------

    def _transmit(self, message: Any, size: int) -> None:
        """Send a message at once, or queue it if it must wait for bandwidth."""
        link = self.source.world.network.link(self.source, self.address)
        if link is None:
            return
        is_throttled = size and link.conditions.bytes_per_s
        if not self._awaiting_bandwidth and not is_throttled:
            self._schedule_arrival(link, message)
            return
        self._awaiting_bandwidth.append((message, size))
        if self not in link.sending_streams:
            link.sending_streams.append(self)
        if not link.is_stream_sending:
            Stream._begin_time_slice(self.source.world, link)

    @staticmethod
    def _begin_time_slice(world: World, link: SimulatedLink) -> None:
        """Let the first stream of a link send for ``TIME_SLICE_S``, or until its first message has left."""
        streams = link.sending_streams
        while streams and not streams[0]._awaiting_bandwidth:
            streams.popleft()
        link.is_stream_sending = bool(streams)
        if streams:
            stream = streams[0]
            rate = link.conditions.bytes_per_s or INFINITY
            _, size = stream._awaiting_bandwidth[0]
            slice_bytes = min(size - stream._partly_sent_bytes, rate * TIME_SLICE_S)
            world.after(slice_bytes / rate, stream._end_time_slice, link, stream._epoch, slice_bytes)

    def _end_time_slice(self, link: SimulatedLink, epoch: int, slice_bytes: float) -> None:
        """Count the bytes that have left during this time slice, and pass the link to the next stream."""
        if epoch == self._epoch:
            self._partly_sent_bytes += slice_bytes
            message, size = self._awaiting_bandwidth[0]
            # A remainder below half a byte is a rounding error.
            if self._partly_sent_bytes >= size - 0.5:
                self._awaiting_bandwidth.popleft()
                self._partly_sent_bytes = 0.0
                self._schedule_arrival(link, message)
        link.sending_streams.rotate(-1)
        Stream._begin_time_slice(self.source.world, link)

    def _schedule_arrival(self, link: SimulatedLink, message: Any) -> None:
        """Schedule a message's arrival. Each lost packet delays it by one retransmission timeout."""
        source = self.source
        world = self.source.world
        at = world.now + link.delays[int(source.chance() * QUANTILES)]
        loss = min(link.conditions.loss, MAX_STREAM_LOSS)
        while loss and source.chance() < loss:
            at += RETRANSMIT_S
        self._last_arrival_at = at = max(at, self._last_arrival_at)
        world.push(at, arrive, self, self._epoch, message)

    def _stall_message(self, message: Any, size: int) -> None:
        if not self._stalled_messages:
            self._stalled_at = self.source.world.now
            self.source.world.after(RETRANSMIT_S, self._retransmit, self._epoch)
        self._stalled_messages.append((message, size))

    def _retransmit(self, epoch: int) -> None:
        """Send the backlog if the cut has ended. Otherwise try again later, or time out."""
        has_ended = self._is_closed or self.source.run != self._owner_run or self.source.process is None
        if epoch != self._epoch or has_ended:
            return

        stalled_s = self.source.world.now - self._stalled_at
        if not self._is_stalled:
            while self._stalled_messages:
                self._transmit(*self._stalled_messages.popleft())
        elif self.on_timeout is not None and stalled_s >= UNACKED_S:
            self.break_(keep=0.0)
            self.source.call(self.on_timeout)
        else:
            self.source.world.after(RETRANSMIT_S, self._retransmit, epoch)

    def take(self, epoch: int) -> Host | None:
        """The host that reads a message of this connection when it arrives; None if the message is lost."""
        world = self.source.world
        if epoch != self._epoch and world.now > self._old_messages_arrive_until:
            world.network.lost += 1
            return None
        return world.network.at_address.get(self.address)
