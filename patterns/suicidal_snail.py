"""Suicidal Snail: a subscriber that gives up instead of acting on stale messages (docs/patterns/suicidal-snail.md).

Each message carries the publisher's timestamp. Once a subscriber reads a message too late, that call and all later
calls raise ``TooSlow``. (P. Hintjens, The ZeroMQ Guide, chapter 5, "Slow Subscriber Detection".) Unlike in the Guide,
the clocks need not be synchronized.

The public classes come first. Each is a *handle*, which pairs a state machine without I/O (in the second half of this
file) with a *driver*. ``_drive`` creates that driver, which owns the sockets and carries out the machine's effects. If
a codec ``encodes_values``, each message is one encoded value. Otherwise, it is raw frames.
"""

from __future__ import annotations

import asyncio
import enum
import math
import os
import struct
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

import zmq
from msgspec import Struct

from zmesh.base.bounded import BoundedTable
from zmesh.base.public import exported_from
from zmesh.errors import NetworkError, UsageError
from zmesh.patterns.machine.codec import codec_of
from zmesh.patterns.machine.frames import MAX_FRAME_BYTES, check_frames
from zmesh.patterns.machine.handles import AsyncHandle, BlockingHandle, Handle, Listener, PollableHandle
from zmesh.patterns.machine.protocol import (
    BACKLOG_BYTES,
    DeliverItem,
    Effect,
    Frames,
    Interruption,
    PatternMachine,
    ReportError,
    SendMessage,
    StateTable,
)
from zmesh.patterns.machine.settings import check_counts, check_times, endpoints_of, options_by_endpoint, options_of
from zmesh.patterns.machine.sockets import Context, Options, SocketConfig

MAX_DELAY_S: Final = 1.0
MAX_WAITING: Final = 100_000
# Each start of a publisher, a *run*, has a random id of this size.
RUN_BYTES: Final = 8

# The name of both the publisher's socket and the subscriber's socket.
FEED: Final = "feed"


@exported_from("zmesh.patterns")
class TooSlow(UsageError):
    """The subscriber does not keep up: do less for each message, or subscribe to fewer topics."""


class _SnailPublisher(Listener[None]):
    _listening_socket = FEED

    def __init__(
        self,
        endpoint: str,
        *,
        waiting: int = MAX_WAITING,
        codec: object = None,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        context: Context | None = None,
    ) -> None:
        self._machine = SnailPublisherMachine(os.urandom(RUN_BYTES))
        self._codec = codec_of(codec, max_frame_bytes)
        defaults: Options = {zmq.SNDHWM: waiting}
        config = SocketConfig(
            zmq.PUB,
            bind=[endpoint],
            options=options,
            defaults=defaults,
            max_frame_bytes=max_frame_bytes,
            queue_option="waiting=",
        )
        self._drive(self._machine, {FEED: config}, context)

    def publish(self, topic: bytes, *frames: Any, copy: bool = True) -> None:
        """Publish a message without blocking. It goes to everyone who has subscribed to a prefix of ``topic``.

        With ``copy=False``, a large array or memoryview is not copied, and you must not change it afterwards.
        """
        # The usual topic passes this quick test, and saves the call that validates it in full.
        if type(topic) is not bytes or len(topic) > self._codec.limit_bytes:
            check_frames([topic], self._codec.limit_bytes)
        # A message may consist of only a topic.
        body = self._codec.encode(frames, copy) if frames or self._codec.encodes_values else ()
        self._driver.act(self._machine.publish, topic, body)


@exported_from("zmesh.patterns")
class SnailPublisher(_SnailPublisher, BlockingHandle[None]):
    """Publishes timestamped messages at ``endpoint``.

    At most ``waiting`` messages, or about 256 MiB, are queued for each subscriber. Further messages are dropped.
    """


@exported_from("zmesh.patterns")
class AsyncSnailPublisher(_SnailPublisher, AsyncHandle[None]):
    """``SnailPublisher`` for asyncio: ``async with`` opens and closes it."""


class TimedMessage(Struct, frozen=True):
    """A message with the time at which its publisher sent it, by the publisher's clock."""

    sent_at: float
    clock: PublisherClock
    frames: list[bytes]


class _SnailSubscriber(Handle[TimedMessage]):
    def __init__(
        self,
        endpoint: str | Sequence[str],
        *,
        topics: bytes | Sequence[bytes] = (b"",),
        newest: bool = False,
        max_delay_s: float = MAX_DELAY_S,
        waiting: int = MAX_WAITING,
        codec: object = None,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        endpoint_options: Mapping[str, Options] | None = None,
        context: Context | None = None,
    ) -> None:
        """Subscribe to one or several publishers.

        Args:
            endpoint: The address of a ``SnailPublisher``, or a list of addresses.
            topics: The topic prefixes to subscribe to. The default matches every topic.
            newest: Whether to keep only the newest unread message per topic and publisher.
            max_delay_s: The subscriber fails if a message is read more than this many seconds late.
            waiting: The subscriber fails if more than this many messages are unread.
            codec: How to encode values: ``"json"``, ``"msgpack"``, a type or ``Json(type)``. Omit it for raw frames.
            max_frame_bytes: The size limit of a frame.
            options: ZeroMQ socket options, such as CURVE keys.
            endpoint_options: Further options for single endpoints, such as each publisher's CURVE key.
            context: Your own ZeroMQ context. By default, this object creates one.
        """
        # A blocking subscriber's unread messages wait in its driver, which has the same limit.
        counts_bytes = isinstance(self, AsyncHandle) and not newest and options_of(options).get(zmq.RCVHWM) != 0
        self._machine = SnailSubscriberMachine(
            max_delay_s=max_delay_s, waiting=waiting, newest=newest, counts_bytes=counts_bytes
        )
        self._codec = codec_of(codec, max_frame_bytes)
        self._is_newest = newest
        config = SocketConfig(
            zmq.SUB,
            endpoint,
            options=options,
            subscriptions=topics,
            max_frame_bytes=max_frame_bytes,
            zero_copy_receive=self._codec.encodes_values,
        )
        configs = {FEED: config}
        if endpoint_options:
            # Options belong to a socket, so each endpoint needs its own.
            by_endpoint = options_by_endpoint(endpoints_of(endpoint), options, endpoint_options)
            configs = {address: replace(config, connect=address, options=own) for address, own in by_endpoint.items()}
        self._drive(self._machine, configs, context)

    def _decode(self, frames: list[bytes]) -> list[Any] | None:
        """Decode a message to ``[topic, value]``, or return None if the codec rejects it."""
        values = self._codec.decode_published(frames[0], frames[1:], self._driver.losses)
        return [frames[0], *values] if values else None


@exported_from("zmesh.patterns")
class SnailSubscriber(_SnailSubscriber, PollableHandle[TimedMessage]):
    """A subscriber that raises ``TooSlow`` instead of delivering stale messages: ``for topic, value in subscriber``."""

    def next(self, timeout_s: float | None = None) -> list[Any] | None:
        """Return the next message as ``[topic, *frames]`` or ``[topic, value]``, or None after a timeout or ``stop``.

        Raises ``TooSlow`` if the subscriber has fallen behind, and on every call after that.
        """
        while True:
            if self._is_newest:
                # Empty the socket first, so that newer messages replace older ones.
                self._driver.receive_all()
            self._machine.check_alive()
            # Only a codec can reject a message, and so make this loop wait again for the rest of the timeout.
            began = time.monotonic() if self._codec.encodes_values else 0.0
            try:
                message = self._driver.next(timeout_s)
                if message is None:
                    return None
                frames = self._machine.take(time.monotonic(), message)
            except NetworkError:
                raise
            except BaseException:
                self._driver.note_interruption()  # The machine may still count a message that nobody holds.
                raise
            if not self._codec.encodes_values:
                return frames
            decoded = self._decode(frames)
            if decoded is not None:
                return decoded
            if timeout_s is not None:
                timeout_s = max(timeout_s - (time.monotonic() - began), 0.0)

    def __iter__(self) -> Iterator[list[Any]]:
        """Yield every message, until ``stop`` is called."""
        return iter(self.next, None)


@exported_from("zmesh.patterns")
class AsyncSnailSubscriber(_SnailSubscriber, AsyncHandle[TimedMessage]):
    """``SnailSubscriber`` for asyncio: ``async for topic, value in subscriber``."""

    async def next(self) -> list[Any]:
        """Return the next message, topic first. Once the subscriber falls behind, every call raises ``TooSlow``."""
        while True:
            self._machine.check_alive()
            message = await self._driver.next()
            if self._is_newest:
                self._driver.receive_all()
            frames = self._machine.take(asyncio.get_running_loop().time(), message)
            decoded = self._decode(frames) if self._codec.encodes_values else frames
            if decoded is not None:
                return decoded

    def __aiter__(self) -> AsyncSnailSubscriber:
        return self

    async def __anext__(self) -> list[Any]:
        return await self.next()


# -- the publisher's machine -------------------------------------------------------------------------------------------

# A timestamp holds the publisher's run id and the send time in microseconds. The run id changes at each restart.
_STAMP: Final = struct.Struct(f">{RUN_BYTES}sQ")


class SnailPublisherMachine(PatternMachine[None]):
    """Adds a timestamp to each message.

    ``run`` is 8 random bytes, chosen at each start. Subscribers compare only timestamps with the same ``run``, because
    the clock's origin may change with a restart.
    """

    def __init__(self, run: bytes) -> None:
        self._run = run

    def publish(self, now: float, topic: bytes, frames: Frames) -> list[Effect[None]]:
        return [SendMessage(FEED, (topic, _STAMP.pack(self._run, int(now * 1e6)), *frames))]


# -- the subscriber's machine ------------------------------------------------------------------------------------------


class SnailState(enum.Enum):
    KEEPING_UP = "keeping up"
    DEAD = "dead"


class SnailEvent(enum.Enum):
    LATE = "message taken too late"
    FULL = "too many wait"


STATES: Final = StateTable(
    SnailState.KEEPING_UP,
    [
        (SnailState.KEEPING_UP, SnailEvent.LATE, SnailState.DEAD),
        (SnailState.KEEPING_UP, SnailEvent.FULL, SnailState.DEAD),
    ],
)

# A subscriber may buffer ``waiting * BYTES_PER_WAITING`` bytes, or ``BACKLOG_BYTES`` if that is more. ``waiting`` is
# its limit on unread messages.
BYTES_PER_WAITING: Final = BACKLOG_BYTES // MAX_WAITING
MAX_CLOCKS: Final = 1000  # A subscriber tracks the clocks of at most this many publishers.
# Two clocks that are each accurate to 100 ppm drift apart by at most this many seconds per second.
DRIFT: Final = 0.0002


class PublisherClock:
    """Measures delay without synchronized clocks, by assuming that the fastest message had no delay.

    The smallest difference between arrival time and send time is the base delay (S. Shalunov et al., Low Extra Delay
    Background Transport, RFC 6817, 2012). A message's delay is measured relative to this base. The base may rise only
    as fast as clocks drift apart, so even a delay that builds up over hours is detected.
    """

    __slots__ = ("_min_offset_s", "_seen_at")

    def __init__(self) -> None:
        # This is the smallest difference between arrival (by our clock) and departure (by the publisher's clock).
        self._min_offset_s = math.inf
        self._seen_at = 0.0

    def learn(self, now: float, sent_at: float) -> None:
        """Update the base delay, using the timestamp of a message that has just arrived."""
        drifted_s = self._min_offset_s + DRIFT * (now - self._seen_at)
        offset_s = now - sent_at
        self._min_offset_s = drifted_s if drifted_s < offset_s else offset_s
        self._seen_at = now

    def delay_s(self, now: float, sent_at: float) -> float:
        """Return the age of a message in seconds, assuming that the fastest delivery so far took no time."""
        return now - sent_at - self._min_offset_s


class SnailSubscriberMachine(PatternMachine[TimedMessage]):
    """Detects a slow consumer. The caller must pass each message to ``take`` just before processing it."""

    def __init__(
        self,
        *,
        max_delay_s: float = MAX_DELAY_S,
        waiting: int = MAX_WAITING,
        newest: bool = False,
        counts_bytes: bool = False,
    ) -> None:
        check_times(max_delay_s=max_delay_s)
        check_counts(waiting=waiting)
        self.state = STATES.first
        # The driver reads this count of malformed messages, to detect a peer that uses another protocol.
        self.refused = 0
        self._max_delay_s = max_delay_s
        self._max_waiting = waiting
        self._waiting = 0
        self._counts_bytes = counts_bytes
        self._waiting_bytes = 0
        self._oldest_since = 0.0  # The oldest unread message arrived at or before this time.
        # The keys are the random ids that publishers choose at each start. The oldest comes first.
        self._clocks: BoundedTable[bytes, PublisherClock] = BoundedTable(MAX_CLOCKS)
        self._reason = ""
        self.skips_messages = newest
        # With ``newest``, this holds the newest unread message for each publisher and topic.
        self._newest: dict[tuple[PublisherClock, bytes], TimedMessage] | None = {} if newest else None

    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[TimedMessage]]:
        if len(frames) < 2 or len(frames[1]) != _STAMP.size:
            self.refused += 1
            return []
        if self.state is SnailState.DEAD:
            return []
        if self._waiting >= self._max_waiting:
            self._die(SnailEvent.FULL, f"{self._waiting} messages are queued")
            return []
        run, sent_at_us = _STAMP.unpack(frames[1])
        clock = self._clocks.get(run)
        if clock is None:
            clock = PublisherClock()
            self._clocks.put(run, clock)
        sent_at = sent_at_us / 1e6
        clock.learn(now, sent_at)
        message = TimedMessage(sent_at, clock, [frames[0], *frames[2:]])
        if self._newest is not None:
            is_replacing = (clock, frames[0]) in self._newest
            self._newest[clock, frames[0]] = message
            if is_replacing:
                # The older message is already queued for the user, and ``take`` will swap it for this one.
                return []
        elif not self._waiting:
            self._oldest_since = now
        elif now - self._oldest_since > self._max_delay_s:
            # The oldest unread message is already too old, so fail now instead of buffering more messages.
            self._die(SnailEvent.LATE, self._lateness(now - self._oldest_since))
            return []
        if self._counts_bytes and not self._add_bytes(socket, message):
            return []
        self._waiting += 1
        return [DeliverItem(message)]

    def backlog_bytes(self, socket: str) -> float:
        return max(BACKLOG_BYTES, self._max_waiting * BYTES_PER_WAITING)

    def overflowed(self, now: float, socket: str) -> list[Effect[TimedMessage]]:
        if self.state is SnailState.DEAD or self.skips_messages:
            return []
        self._die_of_size(socket)
        return [ReportError(self._too_slow())]

    def _add_bytes(self, socket: str, message: TimedMessage) -> bool:
        """Count an unread message, or give up and return False if there are too many bytes already."""
        if self._waiting_bytes > self.backlog_bytes(socket):
            self._die_of_size(socket)
            return False
        self._waiting_bytes += sum(map(len, message.frames))
        return True

    def _die_of_size(self, socket: str) -> None:
        limit_mib = self.backlog_bytes(socket) / 2**20
        self._die(SnailEvent.FULL, f"more than {limit_mib:.0f} MiB were queued (`waiting` raises this limit)")

    def interrupted(self, now: float, damage: Interruption) -> list[Effect[TimedMessage]]:
        """Count again. With ``newest``, replace a lost item, or its topic would never be delivered again."""
        queued = {(message.clock, message.frames[0]) for message in damage.unread}
        lost = [message for key, message in (self._newest or {}).items() if key not in queued]
        self._waiting = len(damage.unread) + len(lost)
        self._waiting_bytes = sum(sum(map(len, message.frames)) for message in damage.unread)
        return [DeliverItem(message) for message in lost]

    def take(self, now: float, message: TimedMessage) -> list[bytes]:
        """Return the frames of ``message``. With ``newest``, use the newest message of the same topic instead.

        Raises ``TooSlow`` if the message is more than ``max_delay_s`` late.
        """
        self._waiting -= 1
        if self._counts_bytes:
            self._waiting_bytes -= sum(map(len, message.frames))
        self._oldest_since = now
        if self._newest is not None:
            message = self._newest.pop((message.clock, message.frames[0]), message)
        late_s = message.clock.delay_s(now, message.sent_at)
        if self.state is SnailState.KEEPING_UP and late_s > self._max_delay_s:
            self._die(SnailEvent.LATE, self._lateness(late_s))
        self.check_alive()
        return message.frames

    def abandon(self, now: float, item: TimedMessage) -> list[Effect[TimedMessage]]:
        """Forget a queued message that will never be passed to ``take``."""
        self._waiting -= 1
        if self._counts_bytes:
            self._waiting_bytes -= sum(map(len, item.frames))
        if self._newest is not None:
            self._newest.pop((item.clock, item.frames[0]), None)
        return []

    def check_alive(self) -> None:
        """Raise ``TooSlow`` if the subscriber has ever fallen too far behind."""
        if self.state is SnailState.DEAD:
            raise self._too_slow()

    def _too_slow(self) -> TooSlow:
        return TooSlow(f"{self._reason}: do less work per message, subscribe to less, or start a new subscriber")

    def _lateness(self, late_s: float) -> str:
        return f"a message was received {late_s:.1f} s late, but max_delay_s={self._max_delay_s}"

    def _die(self, event: SnailEvent, reason: str) -> None:
        self.state = STATES.after(self.state, event)
        self._reason = reason
