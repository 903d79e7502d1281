"""``EventBuffer``: the messages that wait for a client of a frontend, such as a WebSocket.

The handler of the client's agent calls ``add`` for each message. The frontend calls ``take`` to get the next message to
send, and ``end`` once the client has handled it.

``zmesh mcp`` imports this module before the rest of zmesh is loaded, so avoid slow imports here.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import OrderedDict
from collections.abc import Iterator
from typing import Final

from msgspec import Struct

from zmesh.base.model import AgentMessage, MessagePriority, Overflow, now_ms
from zmesh.frontend.errors import GONE, ClientGone

# Every buffer has room for this many bytes of published events.
MAX_EVENT_BYTES: Final = 8 * 1024 * 1024
# A buffer with ``DROP_OLDEST`` also limits their number.
MAX_EVENTS: Final = 1000
# A buffer with ``DROP_NEWEST`` limits only its bytes, and adds this overhead for each event.
EVENT_OVERHEAD_BYTES: Final = 256
# One client can borrow this much from the ``BurstPool``. That holds about 2,000 events of 16 KiB, as many messages as
# plain ZeroMQ queues between a PUB and a SUB socket.
MAX_BORROWED_BYTES: Final = 32 * 1024 * 1024
POOL_BYTES: Final = 8 * MAX_BORROWED_BYTES


def message_numbers() -> Iterator[int]:
    """Return an iterator of message numbers, which starts at the current time in microseconds.

    A client can outlive its node's process. Starting from the time keeps that client's late acknowledgement from
    matching a new message. The numbers are still small enough for JavaScript to represent exactly.
    """
    return itertools.count(now_ms() * 1000)


class BurstPool(Struct):
    """The memory that all clients of a frontend share for the events that do not fit into their own buffers.

    Publishers never wait for these clients, so only memory can carry a slow one through a burst or a pause. A frontend
    has thousands of clients, and cannot reserve that much for each.
    """

    free_bytes: int = POOL_BYTES


class BurstQuota:
    """What one buffer has borrowed from a ``BurstPool``."""

    def __init__(self, pool: BurstPool) -> None:
        self._pool = pool
        self._borrowed_bytes = 0

    def borrow(self, message: AgentMessage) -> bool:
        """Reserve room for an event until ``release``. Returns whether there is room."""
        size_bytes = len(message.payload) + EVENT_OVERHEAD_BYTES
        if size_bytes > self._pool.free_bytes or self._borrowed_bytes + size_bytes > MAX_BORROWED_BYTES:
            return False
        self._borrowed_bytes += size_bytes
        self._pool.free_bytes -= size_bytes
        return True

    def release(self, message: AgentMessage) -> None:
        size_bytes = len(message.payload) + EVENT_OVERHEAD_BYTES
        self._borrowed_bytes -= size_bytes
        self._pool.free_bytes += size_bytes


class BufferedMessage(Struct, eq=False):
    """A message in an ``EventBuffer``, with the number by which the client refers to it."""

    number: int
    message: AgentMessage
    # The agent's handler awaits this future, which gets the client's answer. It is None for a droppable event.
    outcome: asyncio.Future[AgentMessage | None] | None
    # This many events were dropped just before this message, and have not been reported yet.
    missed_before: int = 0
    # The client has been given the message: by ``take``, or by a frontend that reads ``entries`` directly.
    is_read: bool = False
    # The message counts against the ``BurstQuota``, instead of the buffer's own limits.
    is_borrowed: bool = False


class EventBuffer:
    """The messages for one client, from their arrival until they are handled. There are two kinds.

    A published event is *droppable*, because it must not delay its publisher. If the buffer is full, it borrows memory
    from its ``BurstPool``. If that fails too, it drops an event, and tells the client how many it has *missed*.

    A message that is addressed to the client's agent is never dropped. This covers direct, durable and queue group
    messages. For such a message, ``add`` returns a future, which the agent's handler awaits until ``end`` is called. So
    the agent's mailbox limits the number of these messages, and the mesh learns whether the client has handled them.

    A gap is reported where it occurs. Suppose that there is room for two events, and that A, B, C and D arrive:

    - With ``DROP_OLDEST``, ``take`` returns the number 2, then C and D.
    - With ``DROP_NEWEST``, it returns A and B, then the number 2. If E arrives after A was taken, the gap is no longer
      at the back of the queue, and becomes the ``missed_before`` of E.
    """

    def __init__(
        self,
        overflow: Overflow,
        numbers: Iterator[int],
        pool: BurstPool | None = None,
        *,
        sorts_by_priority: bool = False,
    ) -> None:
        """Create an empty buffer. ``overflow`` is ``DROP_OLDEST`` or ``DROP_NEWEST``.

        Clients refer to messages by number, so the buffers of one client must share the iterator ``numbers``.
        """
        self.entries: dict[int, BufferedMessage] = {}
        self.is_closed = False
        self._drops_oldest = overflow is Overflow.DROP_OLDEST
        self._numbers = numbers
        self._quota = BurstQuota(pool or BurstPool(free_bytes=0))
        self._sorts_by_priority = sorts_by_priority
        # These two queues hold the entries that ``take`` has not returned yet.
        self._ordinary: OrderedDict[BufferedMessage, None] = OrderedDict()
        self._urgent: OrderedDict[BufferedMessage, None] = OrderedDict()
        # These two count the droppable events that use the buffer's own room, and not borrowed memory.
        self._event_count = 0
        self._event_bytes = 0
        # The unreported gaps before all queued entries (only with ``DROP_OLDEST``), and after them (``DROP_NEWEST``).
        self._missed_at_front = 0
        self._missed_at_back = 0
        self._wakeup = asyncio.Event()

    # -- the agent's side ----------------------------------------------------------------------------------------------

    def add(self, message: AgentMessage, *, waits: bool = False) -> asyncio.Future[AgentMessage | None] | None:
        """Queue a message. Returns a future that ``end`` resolves, or None for a published event.

        With ``waits``, a published event also gets a future, and is never dropped.
        """
        outcome = None
        is_borrowed = False
        if waits or message.to_agent is not None:
            outcome = asyncio.get_running_loop().create_future()
        else:
            # Find room for a droppable event: in the buffer, in the pool, or by dropping an event.
            while self._is_full(len(message.payload)):
                if self._quota.borrow(message):
                    is_borrowed = True
                    break
                if not self._drops_oldest:
                    self.miss(1)
                    return None
                self._drop_oldest()

        entry = BufferedMessage(next(self._numbers), message, outcome, missed_before=self._missed_at_back)
        self._missed_at_back = 0
        self.entries[entry.number] = entry
        is_urgent = self._sorts_by_priority and message.priority >= MessagePriority.HIGH
        queue = self._urgent if is_urgent else self._ordinary
        queue[entry] = None

        # Account for the entry according to its kind. ``end`` reverses this.
        if is_borrowed:
            entry.is_borrowed = True
        elif outcome is None:
            self._event_count += 1
            self._event_bytes += len(message.payload)
        else:
            outcome.add_done_callback(lambda _: self.end(entry))  # The requester may give up.
        if self.is_closed:
            # The client is already gone. ``close`` ends all entries with that error, now including this one.
            self.close()
        self._wakeup.set()
        return outcome

    def _is_full(self, size_bytes: int) -> bool:
        if not self._drops_oldest:
            return self._event_bytes + self._event_count * EVENT_OVERHEAD_BYTES >= MAX_EVENT_BYTES
        if self._event_count == 0:
            return False  # An empty buffer takes an event of any size.
        return self._event_count >= MAX_EVENTS or self._event_bytes + size_bytes > MAX_EVENT_BYTES

    def _drop_oldest(self) -> None:
        oldest = next(entry for entry in itertools.chain(self._ordinary, self._urgent) if entry.outcome is None)
        self.end(oldest)
        if not oldest.is_read:
            self.miss(1)

    def miss(self, count: int) -> None:
        """Count events that the client will not get."""
        if self._drops_oldest:
            self._missed_at_front += count
        else:
            self._missed_at_back += count
        self._wakeup.set()

    def take_missed(self) -> int:
        """Return the number of events that are missing at either end of the queue, and reset it."""
        missed = self._missed_at_front + self._missed_at_back
        self._missed_at_front = 0
        self._missed_at_back = 0
        return missed

    # -- the client's side ---------------------------------------------------------------------------------------------

    @property
    def is_ready(self) -> bool:
        """Whether ``take`` would return at once."""
        return bool(self._ordinary or self._urgent or self._missed_at_front or self._missed_at_back)

    async def take(self) -> BufferedMessage | int:
        """Wait for the next message, and return it. The caller must call ``end`` for each message.

        If events were dropped at this point of the sequence, return how many instead.
        """
        while not (self._urgent or self._ordinary or self._missed_at_front or self._missed_at_back):
            self._wakeup.clear()
            await self._wakeup.wait()
        queue = self._urgent or self._ordinary
        if self._missed_at_front or not queue:
            return self.take_missed()
        entry = next(iter(queue))
        missed = entry.missed_before
        if missed:
            entry.missed_before = 0
            return missed

        del queue[entry]
        entry.is_read = True
        if entry.outcome is None:
            # No handler waits for a droppable event, so its room is freed now. The caller's ``end`` does nothing.
            self.end(entry)
        return entry

    def end(self, entry: BufferedMessage, answer: AgentMessage | None = None, error: Exception | None = None) -> None:
        """Remove a message, and end its handler. After an error, a durable message is delivered again."""
        if self.entries.pop(entry.number, None) is None:
            return
        self._ordinary.pop(entry, None)
        self._urgent.pop(entry, None)
        if entry.missed_before:
            # The entry ends before its gap was reported, so the gap moves to the back of the queue.
            self.miss(entry.missed_before)

        # A droppable event only gives back its room.
        if entry.outcome is None:
            if entry.is_borrowed:
                self._quota.release(entry.message)
            else:
                self._event_count -= 1
                self._event_bytes -= len(entry.message.payload)
            return

        # Any other message has a handler, which may still be waiting. The handler of a published event never fails.
        if entry.outcome.done():
            return
        is_published = entry.message.to_agent is None
        if error is None or is_published:
            entry.outcome.set_result(answer)
        else:
            entry.outcome.set_exception(error)

    def close(self) -> None:
        """Fail the messages that are not handled yet, and all later ones, because the client is gone."""
        self.is_closed = True
        for entry in list(self.entries.values()):
            self.end(entry, error=ClientGone(GONE))
