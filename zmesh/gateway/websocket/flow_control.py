"""Flow control between the gateway and its WebSocket clients.

A ``ResumeBuffer`` stores the ops for a client until it has acknowledged them, across several connections.
``EventBacklog`` has the published messages that wait for room in it.
``StreamWindow`` and ``ClientWork`` delay the items of streams until their readers have used the earlier ones.
``PublishedOpCache`` encodes a published message once for all clients.

An *op* is one message of the WebSocket protocol, and a *line* is an encoded op (``messages.py``).
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import AsyncGenerator, Callable
from itertools import chain
from typing import Final

from msgspec import Struct
from starlette.types import Send

from zmesh import AgentMessage, Encoding, MessagePriority, UsageError
from zmesh.base.process.tasks import Tasks
from zmesh.frontend.errors import GONE, ClientGone
from zmesh.frontend.events import BurstPool, BurstQuota
from zmesh.gateway.services.agents import durable_fields, message_details
from zmesh.gateway.websocket.messages import Codec, ErrorOp, Line, MissedOp, PublishedOp, format_fields

# A client's buffer is full at this size. Senders then wait, and published messages go to its backlog.
BUFFER_BYTES: Final = 1024 * 1024
# An answer that would grow the buffer beyond this size is replaced by an error.
MAX_BUFFERED_BYTES: Final = 8 * BUFFER_BYTES
# Ops are combined into WebSocket messages of about this size.
BATCH_BYTES: Final = 64 * 1024
# A client that writes a stream may be this many items ahead of its reader.
STREAM_AHEAD: Final = 256
# The writer of any stream may be this many bytes ahead of its reader.
STREAM_BYTES: Final = 1024 * 1024


class ResumeBuffer:
    """The ops for a client that it has not acknowledged yet.

    Ops have no sequence numbers: both sides count them. An op is first *unsent*, then *sent*, and is dropped when the
    client acknowledges a count that includes it. A new connection names the client's count, and the rest is sent again.
    The buffer's size is also the backpressure signal: see ``is_full`` and ``wait_for_room``.
    """

    def __init__(self, codec: Codec, tasks: Tasks) -> None:
        self._tasks = tasks
        self.codec = codec
        self._loop = asyncio.get_running_loop()
        self._unsent: deque[Line] = deque()
        self._sent: deque[Line] = deque()
        # The gateway's own acknowledgements wait here. They are not counted, and are never sent again.
        self._uncounted: list[Line] = []
        self._acknowledged_count = 0
        # These tasks wait for room, or for the acknowledgement of an op.
        self._waiters: list[asyncio.Future[None]] = []
        # The current connection, or None while the client is disconnected.
        self._sender: _Sender | None = None
        self._is_closed = False
        # The unsent and sent ops have this total length.
        self.size = 0

    # -- connections ---------------------------------------------------------------------------------------------------

    def resume(self, received: int) -> None:
        """Prepare for a new connection.

        ``received`` is the number of ops that the client has; the others are sent again.

        Raises ``UsageError``.
        """
        self.acknowledge(received)
        # The old connection must not take any more ops.
        self._sender = None
        self._unsent.extendleft(reversed(self._sent))
        self._sent.clear()
        self._uncounted.clear()

    def connect(self, send: Send, may_send: Callable[[], bool] = lambda: True) -> None:
        """Send over this connection from now on, as long as ``may_send()``."""
        self._sender = _Sender(send, may_send)
        self._flush_soon()

    def disconnect(self, send: Send) -> None:
        """Stop using a connection that has ended."""
        if self._sender is not None and self._sender.send is send:
            self._sender = None

    def _flush_soon(self) -> None:
        sender = self._sender
        if sender is not None and not sender.is_sending and sender.flush_task is None:
            sender.flush_task = self._tasks.spawn(self.flush())

    async def flush(self) -> None:
        """Send the unsent ops, unless another task is sending them."""
        sender = self._sender
        if sender is None or sender.is_sending:
            return
        sender.is_sending = True
        try:
            # A new connection can replace this one during each send.
            while sender is self._sender:
                has_ops = self._unsent or self._uncounted
                if not has_ops or not sender.may_send():
                    break
                lines = self._take_batch()
                if lines:
                    await sender.send(self.codec.message(lines))
        except OSError, RuntimeError:
            # The connection broke or was closed. The task that reads from it handles that.
            pass
        finally:
            sender.is_sending = False
            sender.flush_task = None

    def _take_batch(self) -> list[Line]:
        """The next ops to send; empty if there are none."""
        if self._uncounted:
            uncounted = self._uncounted
            self._uncounted = []
            return uncounted
        unsent = self._unsent
        sent = self._sent
        lines = []
        size = 0
        while unsent and size < BATCH_BYTES:
            line = unsent.popleft()
            sent.append(line)
            lines.append(line)
            size += len(line)
        return lines

    # -- ops -----------------------------------------------------------------------------------------------------------

    def add_without_flush(self, line: Line) -> None:
        """Store an op. Unlike ``add``, this schedules no sending, so the caller must ``flush``."""
        self.size += len(line)
        self._unsent.append(line)

    def add(self, line: Line) -> None:
        """Store an op, and schedule its sending."""
        self.size += len(line)
        self._unsent.append(line)
        # If other ops were already waiting, their flush sends this one too.
        if len(self._unsent) == 1:
            self._flush_soon()

    def emit(self, outgoing: Struct) -> None:
        """Encode an op, and ``add`` it."""
        self.add(self.codec.encode(outgoing))

    def emit_refusal(self, reason: str) -> None:
        self.emit(ErrorOp("Refused", reason))

    def add_uncounted(self, line: Line) -> None:
        """Send an op that is not counted. It is only sent over the present connection."""
        self._uncounted.append(line)
        self._flush_soon()

    def retain(self, keeps: Callable[[Line], bool]) -> None:
        """Drop the unsent ops that ``keeps`` rejects."""
        unsent = self._unsent
        self._unsent = deque(filter(keeps, self._unsent))
        self.size -= sum(map(len, unsent)) - sum(map(len, self._unsent))
        self._wake()

    def acknowledge(self, count: int) -> None:
        """Remove the ops that the client has, counted from the start of the session.

        Raises ``UsageError`` if the count has decreased, or exceeds what was sent.
        """
        new = count - self._acknowledged_count
        if not 0 <= new <= len(self._sent):
            total_sent = self._acknowledged_count + len(self._sent)
            raise UsageError(
                f"cannot acknowledge {count} messages: {self._acknowledged_count} were already acknowledged, and "
                f"{total_sent} were sent"
            )
        for _ in range(new):
            self.size -= len(self._sent.popleft())
        self._acknowledged_count = count
        if self._waiters and (new or not self.is_full):
            self._wake()

    @property
    def is_full(self) -> bool:
        """Whether senders that can wait should wait."""
        return self.size >= BUFFER_BYTES

    async def wait_for_room(self) -> None:
        """Wait until there is room. Raises ``ClientGone`` if the client does not return."""
        while self.is_full:
            if self._is_closed:
                raise ClientGone(GONE)
            waiter: asyncio.Future[None] = self._loop.create_future()
            self._waiters.append(waiter)
            await waiter

    async def wait_until_acknowledged(self, line: Line) -> None:
        """Wait until an op is no longer stored, or the buffer is closed."""
        while not self._is_closed and any(line is stored for stored in chain(self._sent, self._unsent)):
            waiter: asyncio.Future[None] = self._loop.create_future()
            self._waiters.append(waiter)
            await waiter

    def close(self) -> None:
        """Close the buffer because the client will not return, and wake all waiting senders."""
        self._is_closed = True
        self._wake()

    def _wake(self) -> None:
        waiters = self._waiters
        self._waiters = []
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)


class _Sender:
    """One connection. Only one task at a time sends over it."""

    __slots__ = ("flush_task", "is_sending", "may_send", "send")

    def __init__(self, send: Send, may_send: Callable[[], bool]) -> None:
        self.send = send
        self.may_send = may_send
        self.is_sending = False
        # This task is set from when a flush is scheduled until it ends.
        self.flush_task: asyncio.Task[None] | None = None


class EventBacklog:
    """The published messages that wait for room in a ``ResumeBuffer``, and the gaps between them.

    They wait outside that buffer, so that they delay no answer and no direct message.
    """

    def __init__(self, buffer: ResumeBuffer, pool: BurstPool, encode: Callable[[AgentMessage], Line]) -> None:
        self._buffer = buffer
        # All clients' backlogs share the memory of ``pool``. The quota tracks what this one has borrowed.
        self._quota = BurstQuota(pool)
        self._encode = encode
        # A gap has the number of missed messages for each group.
        self.entries: deque[AgentMessage | Counter[str | None]] = deque()
        # This counts the entries of priority HIGH or above. A new urgent message may skip the backlog only at 0.
        self.urgent_count = 0
        self._is_closed = False

    def add(self, message: AgentMessage) -> None:
        """Keep a message, or count it as missed if there is no room."""
        if self._is_closed or not self._quota.borrow(message):
            self.miss(message.group, 1)
            return
        self.entries.append(message)
        if message.priority >= MessagePriority.HIGH:
            self.urgent_count += 1

    def miss(self, group: str | None, count: int) -> None:
        """Report dropped messages after all older messages, and before any newer one."""
        last = self.entries[-1] if self.entries else None
        if isinstance(last, Counter):
            last[group] += count
        else:
            self.entries.append(Counter({group: count}))
        # If the backlog was empty, nothing else would trigger the report.
        if last is None:
            self.drain()

    def drain(self) -> None:
        """Move as many entries to the buffer as fit."""
        while self.entries and not self._buffer.is_full:
            entry = self.entries.popleft()
            if isinstance(entry, Counter):
                for group, count in entry.items():
                    self._buffer.emit(MissedOp(count, group))
            else:
                self._release(entry)
                self._buffer.add(self._encode(entry))

    def drain_soon(self) -> None:
        """Drain after the tasks that wait for room have run, so that a long backlog does not starve them."""
        if self.entries:
            asyncio.get_running_loop().call_soon(self.drain)

    def retain(self, keeps: Callable[[str | None], bool]) -> None:
        """Drop the messages of the groups that ``keeps`` rejects. They do not count as missed."""
        groups = dict.fromkeys(entry.group for entry in self.entries if not isinstance(entry, Counter))
        kept_groups = set(filter(keeps, groups))
        entries = self.entries
        self.entries = deque()
        for entry in entries:
            if isinstance(entry, Counter) or entry.group in kept_groups:
                self.entries.append(entry)
            else:
                self._release(entry)

    def close(self) -> None:
        self._is_closed = True
        self.retain(lambda _: False)

    def _release(self, message: AgentMessage) -> None:
        self._quota.release(message)
        if message.priority >= MessagePriority.HIGH:
            self.urgent_count -= 1


class StreamWindow:
    """Limits how far the writer of a stream may be ahead of its reader."""

    def __init__(self, ahead: int) -> None:
        self._max_items = ahead
        # These are the sizes of the items that the reader has not used yet, and their sum.
        self._sizes: deque[int] = deque()
        self._size = 0
        self._taken = 0
        self._changed = asyncio.Event()

    async def add(self, size: int) -> None:
        """Wait until one more item may be sent."""
        # An empty window accepts an item of any size.
        while len(self._sizes) >= self._max_items or (self._sizes and self._size + size > STREAM_BYTES):
            self._changed.clear()
            await self._changed.wait()
        self._sizes.append(size)
        self._size += size

    def taken(self, count: int) -> None:
        """Record how many items the reader has used since the start. Raises ``UsageError`` for a wrong count."""
        new = count - self._taken
        if not 0 <= new <= len(self._sizes):
            raise UsageError(
                f"cannot acknowledge {count} stream items: only {self._taken + len(self._sizes)} were sent"
            )
        self._size -= sum(self._sizes.popleft() for _ in range(new))
        self._taken = count
        self._changed.set()


class ClientWork:
    """A client's work on one message to its agent. ``outcome`` has the answer, and ``items`` yields a stream."""

    def __init__(self, message: AgentMessage, *, packs_text: bool = False) -> None:
        """With ``packs_text``, the requester reads MessagePack, so the client's text must be converted."""
        self.message = message
        self.packs_text = packs_text
        # The client's answer has this encoding.
        self.encoding = Encoding.BYTES
        self.outcome: asyncio.Future[bytes | None] = asyncio.get_running_loop().create_future()
        self._items: deque[bytes] = deque()
        self._size = 0
        self._wakeup = asyncio.Event()
        self.outcome.add_done_callback(lambda _: self._wakeup.set())

    def end(self, answer: bytes | None = None, error: Exception | None = None) -> None:
        """Store the client's answer or error."""
        if self.outcome.done():
            return
        if error is None:
            self.outcome.set_result(answer)
        else:
            self.outcome.set_exception(error)

    def add(self, item: bytes) -> None:
        """Store an item from the client. Raises ``UsageError`` if the client does not wait for the reader."""
        if len(self._items) >= STREAM_AHEAD or (self._items and self._size + len(item) > STREAM_BYTES):
            raise UsageError(
                f"flow control: the client sent more than {STREAM_AHEAD} stream items or 1 MiB without "
                "acknowledgement: wait for a 'taken' message before sending more"
            )
        self._items.append(item)
        self._size += len(item)
        self._wakeup.set()

    async def items(self, taken: Callable[[int], None]) -> AsyncGenerator[bytes]:
        """Yield the items, and call ``taken`` with the number used. Raises the error that the client has reported."""
        count = 0
        while True:
            while self._items:
                item = self._items.popleft()
                self._size -= len(item)
                yield item
                count += 1
                taken(count)
            if self.outcome.done():
                self.outcome.result()
                return
            self._wakeup.clear()
            await self._wakeup.wait()


class PublishedOpCache:
    """Encodes published messages once for all clients, which share the memory."""

    def __init__(self) -> None:
        self._lines: dict[tuple[str, str, bytes, bool, int, bool, bool], Line] = {}
        self._size = 0

    def line(self, codec: Codec, message: AgentMessage, *, is_newest: bool = False, with_details: bool = False) -> Line:
        """The encoded form of a published message. ``is_newest`` marks one for a subscription with ``newest``."""
        attempt = message.attempt
        key = codec.subprotocol, message.message_id, message.payload, message.retained, attempt, is_newest, with_details
        line = self._lines.get(key)
        if line is None:
            text, data = content_of(message.payload)
            line = codec.encode(
                PublishedOp(
                    str(message.from_agent),
                    message.sender_node or "",
                    text,
                    data,
                    message.group,
                    message.key,
                    message.retained,
                    is_newest,
                    details=message_details(message) if with_details else None,
                    **durable_fields(message),
                    **format_fields(codec, message),
                )
            )
            if self._size > BUFFER_BYTES:
                self._lines.clear()
                self._size = 0
            self._lines[key] = line
            self._size += len(line)
        return line


def content_of(payload: bytes) -> tuple[str | None, bytes | None]:
    """The fields ``text`` and ``data`` for a payload: text if it is valid UTF-8."""
    try:
        return payload.decode(), None
    except UnicodeDecodeError:
        return None, payload
