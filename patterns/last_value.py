"""Last-value cache: late subscribers get the last message of each topic first (docs/patterns/last-value.md).

The cache is a proxy between ordinary publishers and their subscribers. When a ``NumberedSubscriber`` joins, only that
subscriber gets the cached messages. When a plain SUB socket joins, all subscribers of the topic get them again.

See "Last Value Caching" in chapter 5 of The ZeroMQ Guide, by P. Hintjens.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from typing import Any, Final

import zmq

from zmesh.base.public import exported_from
from zmesh.patterns.gap_detection.handles import publisher_socket
from zmesh.patterns.gap_detection.messages import HEARTBEAT, PRIVATE, SUBSCRIBERS
from zmesh.patterns.gap_detection.publisher_machine import HEARTBEAT_S, KEPT_BYTES, NumberedPublisherMachine
from zmesh.patterns.machine.frames import MAX_FRAME_BYTES
from zmesh.patterns.machine.handles import AsyncHandle, BlockingService, Listener
from zmesh.patterns.machine.protocol import Effect, Frames, PatternMachine, Unread
from zmesh.patterns.machine.settings import backlog_limit_of, check_counts
from zmesh.patterns.machine.sockets import Context, Options, SocketConfig

# The name of the socket that connects to the publishers.
SOURCES: Final = "sources"
MAX_TOPICS: Final = 100_000

TOO_MANY_TOPICS: Final = (
    "%(owner)s dropped %(count)d message(s) of new topics, because it has %(limit)d topics already: raise max_topics="
)


class _LastValueCache(Listener[None]):
    _listening_socket = SUBSCRIBERS

    def __init__(
        self,
        sources: str | Sequence[str],
        endpoint: str,
        *,
        kept_bytes: int = KEPT_BYTES,
        max_topics: int = MAX_TOPICS,
        heartbeat_s: float = HEARTBEAT_S,
        max_backlog_bytes: int | None = None,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        source_options: Options | None = None,
        context: Context | None = None,
    ) -> None:
        check_counts(max_topics=max_topics)
        # The random number identifies this run, so that subscribers notice a restart.
        publisher = NumberedPublisherMachine(
            secrets.randbits(64), keeps_last=True, kept_bytes=kept_bytes, heartbeat_s=heartbeat_s
        )
        configs = {
            SUBSCRIBERS: publisher_socket(endpoint, max_frame_bytes, options),
            SOURCES: SocketConfig(
                zmq.SUB,
                sources,
                options=source_options,
                subscriptions=[b""],
                max_frame_bytes=max_frame_bytes,
                max_backlog_bytes=backlog_limit_of(max_backlog_bytes),
            ),
        }
        self._drive(LastValueMachine(publisher, max_topics=max_topics), configs, context)


@exported_from("zmesh.patterns")
class LastValueCache(_LastValueCache, BlockingService[None]):
    """A proxy that sends each new subscriber the last message of every topic. Call ``run`` to serve.

    The cache connects to the publishers at ``sources``, using the socket options ``source_options``. It listens for
    subscribers at ``endpoint``, using ``options``. It caches up to ``max_topics`` topics. It also keeps ``kept_bytes``
    bytes of messages for retransmission.

    The cache drops messages when it is ``max_backlog_bytes`` behind its publishers, by default 256 MiB.
    """


@exported_from("zmesh.patterns")
class AsyncLastValueCache(_LastValueCache, AsyncHandle[None]):
    """``LastValueCache`` for asyncio: it serves for as long as its ``async with`` block lasts."""


class LastValueMachine(PatternMachine[Any]):
    """Republishes messages with sequence numbers. Messages of topics beyond ``max_topics`` are dropped and counted."""

    def __init__(self, publisher: NumberedPublisherMachine, *, max_topics: int = MAX_TOPICS) -> None:
        self.refused = 0  # Counts messages with a missing or reserved topic.
        self._publisher = publisher
        self._max_topics = max_topics
        self._topics: dict[bytes, None] = {}

    def start(self, now: float) -> list[Effect[Any]]:
        return self._publisher.start(now)

    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[Any]]:
        if socket != SOURCES:
            return self._publisher.receive(now, socket, frames)
        # The first frame is the topic. Two first bytes are reserved for the publisher's own messages.
        if len(frames) < 2 or frames[0][:1] in (HEARTBEAT, PRIVATE):
            self.refused += 1
            return []
        if frames[0] not in self._topics:
            if len(self._topics) >= self._max_topics:
                self.losses.add(TOO_MANY_TOPICS, limit=self._max_topics)
                return []
            self._topics[frames[0]] = None
        return self._publisher.publish(now, frames[0], frames[1:])

    def handle_timeout(self, now: float) -> list[Effect[Any]]:
        return self._publisher.handle_timeout(now)

    def next_deadline(self) -> float:
        return self._publisher.next_deadline()

    def count_unfinished(self, unread: Unread) -> int:
        return sum(1 for socket, _ in unread if socket == SOURCES)
