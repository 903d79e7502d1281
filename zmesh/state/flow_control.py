"""Flow control between the Raft store and its clients (docs/spec/12-shared-state.md).

Large data waits at its source, and not in the queue of a link, where it would delay leases and locks. Writes wait in
the client's ``ByteWindow``. Results and changes stay in the store until the client asks for them again.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, nullcontext
from operator import attrgetter
from typing import Final

from zmesh.base.limits import KIB, MIB
from zmesh.base.process.tasks import sliding_timeout
from zmesh.state.channel import Channel
from zmesh.state.protocol.kv_codec import (
    ASKS_PROGRESS,
    DEFERRED,
    MAY_DEFER,
    TRANSFERRING,
    CommandResults,
    KeyEvents,
    StrongMessage,
    WatchBroken,
)
from zmesh.state.protocol.kv_store import KeyValue

# Commands, results and changes up to this size are never held back.
LARGE_BYTES: Final = 4 * KIB
# The window has room for two of the largest values, so that one is sent while the other is stored.
WINDOW_BYTES: Final = MIB
# Watches have a larger window, because a client pauses before it resumes one.
WATCH_WINDOW_BYTES: Final = 4 * MIB

Reply = Callable[[StrongMessage], object]


def value_bytes(events: Iterable[KeyValue]) -> int:
    return sum(map(len, map(attrgetter("value"), events)))


class ByteWindow:
    """Limits the bytes in flight to ``WINDOW_BYTES`` plus one request. Callers are admitted in order."""

    def __init__(self) -> None:
        self._used_bytes = 0
        self._admission_lock = asyncio.Lock()
        self._released = asyncio.Event()

    @asynccontextmanager
    async def reserve(self, size: int, remaining_s: Callable[[], float] | None = None) -> AsyncIterator[None]:
        """Wait for room, and occupy it during the block. Raises ``TimeoutError`` once ``remaining_s()`` runs out."""
        time_limit = sliding_timeout(remaining_s) if remaining_s else nullcontext()
        async with time_limit, self._admission_lock:
            while self._used_bytes >= WINDOW_BYTES:
                self._released.clear()
                await self._released.wait()
        self._used_bytes += size
        try:
            yield
        finally:
            self._used_bytes -= size
            self._released.set()


def send_results(channel: Channel, node_id: str, flow: int, reply: Reply, message: StrongMessage) -> None:
    """Send a reply, adapted to ``flow``, the flow control option of the client's request.

    With ``ASKS_PROGRESS``, the reply says so if a large transfer is under way. With ``MAY_DEFER``, each large result
    for which the link has no room is replaced by ``DEFERRED`` and its size, and the client asks for it again later.
    """
    if not isinstance(message, CommandResults):
        reply(message)
        return

    if flow == ASKS_PROGRESS and channel.is_transferring:
        message = CommandResults(message.request_id, [TRANSFERRING])
    elif flow == MAY_DEFER and max(map(len, message.results)) > LARGE_BYTES:
        room = WINDOW_BYTES - channel.queued_bytes(node_id)
        results = []
        for result in message.results:
            if room > 0 or len(result) <= LARGE_BYTES:
                results.append(result)
            else:
                results.append(b"%s%d" % (DEFERRED, len(result)))
            room -= len(result)
        message = CommandResults(message.request_id, results)
    reply(message)


class WatchSender:
    """Sends the changes of one watch until the link is full, and then ends the watch, which its client resumes."""

    def __init__(self, channel: Channel, node_id: str, reply: Reply, cancel: Callable[[], None]) -> None:
        self._channel = channel
        self._node_id = node_id
        self._reply = reply
        self._cancel = cancel
        self._is_confirmed = False
        self._has_ended = False

    def send(self, message: StrongMessage) -> None:
        if self._has_ended:
            # The client was told that the watch has ended, but the store still reports changes. Cancel it there too.
            self._cancel()
        elif isinstance(message, KeyEvents) and value_bytes(message.events) > LARGE_BYTES:
            self._send_large(message)
        else:
            self._reply(message)
        self._is_confirmed = True

    def _send_large(self, message: KeyEvents) -> None:
        # Confirm a new watch at once with an empty message. Without a quick answer, the client would ask another member
        # of the Raft group for the same changes.
        if not self._is_confirmed:
            self._reply(KeyEvents(message.watch, revision=0, events=[]))
        room = WATCH_WINDOW_BYTES - self._channel.queued_bytes(self._node_id)
        revision = 0
        for index, event in enumerate(message.events):
            # The changes of one revision are never split.
            if room <= 0 and event.mod_revision != revision:
                self._has_ended = True
                # Send all changes up to the previous revision, and end the watch. ``oldest=0`` reports no discarded
                # changes, so the client can resume from there.
                self._reply(KeyEvents(message.watch, event.mod_revision - 1, message.events[:index]))
                self._reply(WatchBroken(message.watch, oldest=0))
                return
            revision = event.mod_revision
            room -= len(event.value)
        self._reply(message)
