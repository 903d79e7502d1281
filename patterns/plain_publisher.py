"""A publisher for any SUB socket, which can wait for its subscribers (docs/patterns/plain-publisher.md)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, Final, cast

import zmq

from zmesh.base.public import exported_from
from zmesh.errors import ConfigurationError, UsageError
from zmesh.patterns.machine.codec import codec_of
from zmesh.patterns.machine.frames import MAX_FRAME_BYTES, check_frames
from zmesh.patterns.machine.handles import AsyncHandle, BlockingHandle, Listener
from zmesh.patterns.machine.protocol import Effect, Frames, Interruption, PatternMachine, SendMessage
from zmesh.patterns.machine.settings import check_counts, endpoints_of
from zmesh.patterns.machine.sockets import Context, Options, SocketConfig

# The name of the publisher's socket.
SUBSCRIBERS: Final = "subscribers"
MAX_WAITING: Final = 1000
WAIT_S: Final = 10.0
# An XPUB socket receives each change of a subscription as one of these bytes, followed by the topic's prefix.
SUBSCRIBE: Final = b"\1"
UNSUBSCRIBE: Final = b"\0"


class _PlainPublisher(Listener[None]):
    _listening_socket = SUBSCRIBERS

    def __init__(
        self,
        endpoint: str | Sequence[str],
        *,
        bind: bool = True,
        waiting: int = MAX_WAITING,
        codec: object = None,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        context: Context | None = None,
    ) -> None:
        """Create a publisher.

        Args:
            endpoint: An address, or a list of addresses.
            bind: Whether to listen at ``endpoint``. Pass False to connect to subscribers or to a proxy.
            waiting: A subscriber misses messages while this many, or about 256 MiB, are queued for it.
            codec: How to encode the last frame: ``"json"``, ``"msgpack"``, a type, or ``Json(type)``.
            max_frame_bytes: The size limit of a frame.
            options: ZeroMQ socket options, such as CURVE keys.
            context: Your own ZeroMQ context. By default, this object creates one.
        """
        check_counts(waiting=waiting)
        endpoints = endpoints_of(endpoint)
        if not endpoints:
            raise ConfigurationError("a publisher needs at least one endpoint")
        self._codec = codec_of(codec, max_frame_bytes)
        self._machine = PlainPublisherMachine()
        defaults: Options = {
            zmq.SNDHWM: waiting,
            # By default, XPUB reports only a topic's first subscription and its last unsubscription.
            zmq.XPUB_VERBOSER: 1,
            # Without this option, a connecting socket would keep the subscriptions of a subscriber that has gone.
            zmq.IMMEDIATE: 1,
            # With backoff, a subscriber that starts later would miss its first seconds.
            zmq.RECONNECT_IVL_MAX: 0,
        }
        config = SocketConfig(
            zmq.XPUB,
            connect=() if bind else endpoints,
            bind=endpoints if bind else (),
            options=options,
            defaults=defaults,
            max_frame_bytes=max_frame_bytes,
            queue_option="waiting=",
        )
        self._drive(self._machine, {SUBSCRIBERS: config}, context)

    def publish(self, *frames: Any, copy: bool = True) -> None:
        """Publish these frames without blocking. Subscriptions match the start of the first frame.

        Args:
            frames: Bytes or other buffers. With a codec, the last argument is a value, and any others are bytes.
            copy: With False, a large array or memoryview is not copied, and you must not change it afterwards.
        """
        message: Frames
        if self._codec.encodes_values:
            # The user has chosen a codec, which encodes only the last argument.
            check_frames(frames[:-1], self._codec.limit_bytes)
            message = (*frames[:-1], *self._codec.encode(frames[-1:], copy))
        else:
            message = self._codec.encode(frames, copy)
        self._driver.act(self._machine.publish, message)

    def subscriptions(self, topic: bytes | None = None) -> int:
        """Return how many subscriptions match ``topic``, or how many there are in all."""
        if topic is not None:
            check_frames([topic])
        self._read_subscriptions()
        return self._machine.count(topic)

    def _read_subscriptions(self) -> None:
        self._driver.receive_all()

    def _condition(self, topic: bytes | None, count: int) -> Callable[[], bool]:
        """Check the arguments of ``wait``, and return a function that tells whether the wait is over."""
        # Catch the mistake ``wait(2)``. Without the cast, a type checker would consider the error unreachable.
        if isinstance(cast("object", topic), int | float):
            raise UsageError("the first argument of wait() is a topic: pass a number as count= or timeout_s=")
        check_counts(count=count)
        # This reads the unsubscriptions that have arrived, so that a subscriber that has gone does not count.
        self.subscriptions(topic)
        return lambda: self._machine.count(topic) >= count

    def _describe_missing(self, topic: bytes | None, count: int) -> str:
        matching = "" if topic is None else f" for {topic!r}"
        return f"only {self._machine.count(topic)} of {count} subscriptions{matching} have arrived"


@exported_from("zmesh.patterns")
class PlainPublisher(_PlainPublisher, BlockingHandle[None]):
    """Publishes your frames, and no others, to any SUB socket.

    It adds no headers or heartbeats, so subscribers need not use zmesh.

    Example::

        with PlainPublisher("tcp://*:5556") as publisher:
            publisher.wait()
            publisher.publish(b"door", b"opened")
    """

    def wait(self, topic: bytes | None = None, count: int = 1, timeout_s: float | None = WAIT_S) -> None:
        """Wait for ``count`` subscriptions that match ``topic``, or for any. Raises ``RequestTimeout``."""
        driver = self._driver
        driver.deadline_after(timeout_s)  # This checks the argument.
        is_done = self._condition(topic, count)
        if is_done():
            return
        outcomes: list[bool] = []

        def wait(until: float, is_ended: Callable[[], object]) -> None:
            outcomes.append(driver.wait_until(lambda: bool(is_ended()) or is_done(), until))

        driver.serve(wait, timeout_s)
        if driver.is_stopped or not any(outcomes):
            raise driver.wait_error(timeout_s, self._describe_missing(topic, count))

    def _read_subscriptions(self) -> None:
        def read(until: float, is_ended: Callable[[], object]) -> None:
            self._driver.receive_all()
            self._driver.catch_up()

        # ZeroMQ reports each subscription only once, so Ctrl-C must not come between reading and counting it.
        self._driver.serve(read, for_s=0)


@exported_from("zmesh.patterns")
class AsyncPlainPublisher(_PlainPublisher, AsyncHandle[None]):
    """``PlainPublisher`` for asyncio. ``publish`` never waits, so it is not a coroutine."""

    async def wait(self, topic: bytes | None = None, count: int = 1, timeout_s: float | None = WAIT_S) -> None:
        """Wait for ``count`` subscriptions that match ``topic``, or for any. Raises ``RequestTimeout``."""
        if not await self._driver.wait_until(self._condition(topic, count), self._driver.deadline_after(timeout_s)):
            raise self._driver.wait_error(timeout_s, self._describe_missing(topic, count))


class PlainPublisherMachine(PatternMachine[None]):
    """Counts the subscriptions of an XPUB socket."""

    def __init__(self) -> None:
        self._prefixes: Counter[bytes] = Counter()

    def start(self, now: float) -> list[Effect[None]]:
        self._prefixes.clear()
        return []

    def interrupted(self, now: float, damage: Interruption) -> list[Effect[None]]:
        """Count again if the subscribers must reconnect."""
        return self.start(now) if damage.reopened else []

    def publish(self, now: float, frames: Frames) -> list[Effect[None]]:
        return [SendMessage(SUBSCRIBERS, frames)]

    def count(self, topic: bytes | None) -> int:
        """Count the matching subscriptions. Any thread may call this."""
        # Iterate over a copy, because another thread may change the subscriptions meanwhile.
        prefixes = dict(self._prefixes)
        return sum(count for prefix, count in prefixes.items() if topic is None or topic.startswith(prefix))

    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[None]]:
        if len(frames) != 1 or not frames[0].startswith((SUBSCRIBE, UNSUBSCRIBE)):
            self.refused += 1
            return []
        prefix = frames[0][1:]
        if frames[0].startswith(SUBSCRIBE):
            self._prefixes[prefix] += 1
        elif self._prefixes[prefix] > 1:
            self._prefixes[prefix] -= 1
        else:
            self._prefixes.pop(prefix, None)
        return []
