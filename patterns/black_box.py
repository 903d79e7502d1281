"""Black Box: one subscriber that shards its messages across several workers (docs/patterns/black-box.md).

The subscriber only forwards messages, so it can keep up with a fast publisher. All messages of a topic go to the same
worker. (P. Hintjens, The ZeroMQ Guide, chapter 5, "High-Speed Subscribers".)
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import Final

import zmq

from zmesh.base.public import exported_from
from zmesh.errors import ConfigurationError
from zmesh.patterns.machine.frames import MAX_FRAME_BYTES
from zmesh.patterns.machine.handles import AsyncHandle, BlockingService, NamedListener
from zmesh.patterns.machine.protocol import Effect, Frames, PatternMachine, SendMessage, Unread
from zmesh.patterns.machine.settings import backlog_limit_of, endpoints_of
from zmesh.patterns.machine.sockets import Context, Options, SocketConfig

# The name of the SUB socket that reads from the publishers.
FEED: Final = "feed"
MAX_WAITING: Final = 10_000

NOT_QUEUED: Final = (
    "%(owner)s dropped %(count)d message(s), because a worker was absent or too slow (last: %(worker)s): start the "
    "workers first, or raise waiting=, where 0 also removes the limit of 256 MiB"
)
LOST_WITH_CONNECTION: Final = (
    "%(owner)s dropped %(count)d queued message(s), because a worker disconnected (last: %(worker)s)"
)


def worker_socket(number: int) -> str:
    return f"worker {number}"


class _BlackBoxReader(NamedListener):
    def __init__(
        self,
        publishers: str | Sequence[str],
        workers: str | Sequence[str],
        *,
        topics: bytes | Sequence[bytes] = (b"",),
        waiting: int = MAX_WAITING,
        max_backlog_bytes: int | None = None,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        context: Context | None = None,
    ) -> None:
        """Create a reader.

        Args:
            publishers: The address of a PUB socket, or a list of addresses.
            workers: One listening address for each worker's PULL socket.
            topics: The topic prefixes to subscribe to. The default matches every topic.
            waiting: At most this many messages, or 256 MiB, are queued per worker. 0 removes both limits.
            max_backlog_bytes: The reader drops messages when it is this far behind, by default 256 MiB.
            max_frame_bytes: The size limit of a frame.
            options: ZeroMQ options for the SUB socket.
            context: Your own ZeroMQ context. By default, this object creates one.
        """
        workers = endpoints_of(workers)
        self._machine = BlackBoxMachine(len(workers))
        configs = {
            FEED: SocketConfig(
                zmq.SUB,
                publishers,
                options=options,
                subscriptions=topics,
                max_frame_bytes=max_frame_bytes,
                max_backlog_bytes=backlog_limit_of(max_backlog_bytes),
            )
        }
        for number, endpoint in enumerate(workers):
            configs[worker_socket(number)] = SocketConfig(zmq.PUSH, bind=[endpoint], defaults={zmq.SNDHWM: waiting})
        self._drive(self._machine, configs, context)

    def dropped(self) -> dict[str, int]:  # type: ignore[override]  # this class has a count for each worker
        """How many messages were dropped for each worker, because it was absent or too slow.

        Messages that have exceeded ``max_backlog_bytes`` are counted under ``"feed"``.
        """
        return dict(self._machine.dropped)


@exported_from("zmesh.patterns")
class BlackBoxReader(_BlackBoxReader, BlockingService[None]):
    """Shards a subscription by topic across several workers. Call ``run`` to forward messages."""


@exported_from("zmesh.patterns")
class AsyncBlackBoxReader(_BlackBoxReader, AsyncHandle[None]):
    """The asyncio version of ``BlackBoxReader``. It forwards messages until its ``async with`` block exits."""


class BlackBoxMachine(PatternMachine[None]):
    """Sends all messages of a topic to the same worker, so that they stay in order."""

    def __init__(self, workers: int) -> None:
        if workers < 1:
            raise ConfigurationError("a Black Box needs the endpoint of at least one worker")
        self._sockets = tuple(map(worker_socket, range(workers)))
        self.dropped = dict.fromkeys(self._sockets, 0)

    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[None]]:
        if socket != FEED or not frames:
            return []
        # CRC-32 chooses the same worker in every process and language.
        topic = frames[0]
        worker = zlib.crc32(topic) % len(self._sockets)
        return [SendMessage(self._sockets[worker], frames)]

    def count_lost(self, socket: str, messages: int) -> None:
        self.dropped[socket] = self.dropped.get(socket, 0) + messages
        if socket != FEED:
            self.losses.add(LOST_WITH_CONNECTION, messages, worker=socket)

    def unsent(self, now: float, socket: str, frames: Frames) -> list[Effect[None]]:
        """Count a message that could not be queued, because its worker is absent or its queue is full."""
        self.dropped[socket] += 1
        self.losses.add(NOT_QUEUED, worker=socket)
        return []

    def count_unfinished(self, unread: Unread) -> int:
        return sum(1 for _ in unread)
