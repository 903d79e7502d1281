"""The hub's wire format (docs/spec/19-socket-patterns.md), and the session that counts and confirms messages."""

from __future__ import annotations

import math
import struct
from collections import deque
from itertools import repeat
from typing import Final, NamedTuple

from zmesh.patterns.machine.protocol import Frames, ReceiverFull

# A sender waits once its receiver has this much to read. Each message counts as its size plus the overhead, so the
# window also limits the number of messages.
WINDOW_BYTES: Final = 4 * 1024 * 1024
MESSAGE_OVERHEAD_BYTES: Final = 4096
# A receiver grants new credit whenever its user has read this much.
CREDIT_STEP_BYTES: Final = WINDOW_BYTES // 4
# A sender whose own inbox is full queues this much instead of waiting, because the other side may be waiting for it.
MAX_QUEUED_BYTES: Final = 64 * 1024 * 1024
# The limits on memory count each message as its size plus this much.
MEMORY_OVERHEAD_BYTES: Final = 256

MAX_NAME_BYTES: Final = 255

# A *bare* peer is a plain DEALER socket, which has no session. Its heartbeat is an empty message.
BARE_HEARTBEAT: Final = b""
# Every message of a session starts with the marker, so the hub never mistakes a reconnected peer for a bare DEALER.
MARKER: Final = b"\xffzhub1\xff"
COMMAND_BYTES: Final = len(MARKER) + 1
HELLO: Final = MARKER + b"H"  # A peer asks to start or resume a session.
WELCOME: Final = MARKER + b"W"  # The hub accepts, with the session's id and its counters.
DATA: Final = MARKER + b"D"  # The user's frames follow.
INLINE: Final = MARKER + b"I"  # The user's only frame is appended to this command.
STATUS: Final = MARKER + b"S"  # This heartbeat carries its sender's counters.
PING: Final = MARKER + b"P"  # The other side should answer with STATUS.
RESET: Final = MARKER + b"R"  # The hub does not know this connection, so the peer must reconnect.
REFUSE: Final = MARKER + b"X"  # The hub refuses the peer for good.
BYE: Final = MARKER + b"B"  # The sender is closing.
# A single frame up to this size is appended to its command, because a copy costs less than a second frame.
MAX_INLINE_BYTES: Final = 1000
MIN_FRAME_LIMIT_BYTES: Final = 1024  # The user's ``max_frame_bytes`` must be at least this.
ID_BYTES: Final = 8
# These are the number of messages received, and the bytes that the user has read.
_COUNTERS: Final = struct.Struct("!QQ")
ZERO_COUNTERS: Final = _COUNTERS.pack(0, 0)


class HubGreeting(NamedTuple):
    """The frames that follow HELLO."""

    peer_id: bytes
    session_id: bytes
    counters: bytes
    frame_limit: bytes
    name: bytes


class ReadMark(NamedTuple):
    """An entry of the inbox. When the user reaches it, the session's sender gets credit up to ``read_bytes``."""

    session: HubSession
    read_bytes: int
    read_count: int


class HubSession:
    """One side's record of the messages between a hub and one peer.

    A connection delivers in order and without gaps, so messages need no numbers: both sides count them. A new
    connection begins with an exchange of the counts, after which each side sends again what the other lacks.
    """

    def __init__(self, name: str, session_id: bytes) -> None:
        self.name = name
        self.id = session_id

        # Incoming messages are counted when they arrive, and again when the user has read them. The inbox gets its next
        # ``ReadMark`` when ``received_bytes`` reaches ``mark_at_bytes``.
        self.received = 0
        self.received_bytes = 0
        self.read_bytes = 0
        self.mark_at_bytes = CREDIT_STEP_BYTES
        self.dropped = 0
        self._read_count = 0

        # Outgoing messages are kept until the other side has counted them. Sending stops at ``_limit_bytes``, which is
        # one window ahead of what the other side's user has read.
        self.unconfirmed: deque[Frames] = deque()
        self._confirmed = 0
        self._sent_bytes = 0
        self._limit_bytes = WINDOW_BYTES
        # These messages were accepted although the other side was full, and have not been sent yet.
        self.queued: deque[Frames] = deque()
        self._queued_payload_bytes = 0
        # A side that closes cannot wait for a slow reader, so it sends its queue without credit.
        self.is_closing = False
        # A waiting sender causes no further warning before this time.
        self.warn_of_wait_at = -math.inf

    def record_read(self, mark: ReadMark) -> None:
        """Record that the user has reached ``mark``. Several threads may report their marks out of order."""
        self.read_bytes = max(self.read_bytes, mark.read_bytes)
        self._read_count = max(self._read_count, mark.read_count)

    @property
    def has_window(self) -> bool:
        """Whether the other side waits for credit. A bare peer does not, and its session has no id."""
        return bool(self.id)

    def unread_memory_bytes(self) -> int:
        unread_bytes = self.received_bytes - self.read_bytes
        if not self.has_window:
            return unread_bytes
        unread_count = self.received - self.dropped - self._read_count
        return unread_bytes - unread_count * (MESSAGE_OVERHEAD_BYTES - MEMORY_OVERHEAD_BYTES)

    def queued_bytes(self, overhead_bytes: int) -> int:
        """Return the size of the queue, with this overhead for each message."""
        return self._queued_payload_bytes + len(self.queued) * overhead_bytes

    def queues_to_avoid_deadlock(self) -> bool:
        """Whether the other side has no credit until this side reads, and the queue has room for another message."""
        is_inbox_full = self.has_window and self.received_bytes - self.read_bytes >= WINDOW_BYTES
        return is_inbox_full and self.queued_bytes(MEMORY_OVERHEAD_BYTES) < MAX_QUEUED_BYTES

    def has_credit(self) -> bool:
        return self._sent_bytes < self._limit_bytes

    def add(self, body: Frames) -> Frames:
        """Keep an outgoing message until it is confirmed, and return its frames. Raises ``ReceiverFull``."""
        if self._sent_bytes >= self._limit_bytes:
            raise ReceiverFull
        size_bytes = len(body[0])
        message: Frames
        if len(body) == 1 and size_bytes <= MAX_INLINE_BYTES:
            message = (INLINE + body[0],)
        else:
            message = (DATA, *body)
            size_bytes = sum(map(len, body))
        self._sent_bytes += size_bytes + MESSAGE_OVERHEAD_BYTES
        self.unconfirmed.append(message)
        return message

    def enqueue(self, body: Frames, *, is_next: bool = False) -> None:
        """Keep an outgoing message until the other side has room for it."""
        self._queued_payload_bytes += sum(map(len, body))
        if is_next:
            self.queued.appendleft(body)
        else:
            self.queued.append(body)

    def dequeue(self) -> Frames:
        body = self.queued.popleft()
        self._queued_payload_bytes -= sum(map(len, body))
        return body

    def release(self) -> list[Frames]:
        """Return the frames of the queued messages for which there is credit now. Call this after ``confirm``."""
        if self._may_exceed_credit():
            self._limit_bytes = self._sent_bytes + WINDOW_BYTES
        messages: list[Frames] = []
        while self.queued and self.has_credit():
            body = self.queued[0]
            pending = self.count_pending()
            try:
                messages.append(self.add(self.dequeue()))
            except BaseException:
                if self.count_pending() < pending:  # Ctrl-C came between the two queues.
                    self.enqueue(body, is_next=True)
                raise
        if messages and (self.is_closing or not self.queued):
            # A sender that is closing should not have to wait for a heartbeat to have its last messages confirmed.
            messages.append([PING])
        return messages

    def _may_exceed_credit(self) -> bool:
        """Whether to send one more window, because this side is closing and the previous window has arrived.

        Only a queue within ``MAX_QUEUED_BYTES`` is sure to fit into the other side's inbox.
        """
        if not self.is_closing or self.unconfirmed or not self.queued:
            return False
        last_bytes = sum(map(len, self.queued[-1])) + MEMORY_OVERHEAD_BYTES
        return self.queued_bytes(MEMORY_OVERHEAD_BYTES) - last_bytes < MAX_QUEUED_BYTES

    def count_pending(self) -> int:
        """Return how many outgoing messages are not known to have arrived."""
        return len(self.unconfirmed) + len(self.queued)

    def adopt(self, earlier: HubSession) -> None:
        """Take over the pending messages of an earlier session."""
        for message in earlier.unconfirmed:
            self._sent_bytes += sum(map(len, message)) - COMMAND_BYTES + MESSAGE_OVERHEAD_BYTES
            self.unconfirmed.append(message)
        self.queued = earlier.queued
        self._queued_payload_bytes = earlier._queued_payload_bytes
        self.is_closing = earlier.is_closing
        self.release()

    def counters(self) -> bytes:
        return _COUNTERS.pack(self.received, self.read_bytes)

    def confirm(self, counters: bytes) -> bool:
        """Apply the other side's counters. Returns False if they are malformed, outdated or impossible."""
        if len(counters) != _COUNTERS.size:
            return False
        received, read_bytes = _COUNTERS.unpack(counters)
        if not 0 <= received - self._confirmed <= len(self.unconfirmed) or read_bytes > self._sent_bytes:
            return False
        sent = self._confirmed + len(self.unconfirmed)
        try:
            deque(map(deque.popleft, repeat(self.unconfirmed, received - self._confirmed)), maxlen=0)
            self._confirmed = received
        except BaseException:  # Ctrl-C may have come between the removal and its count.
            self._confirmed = sent - len(self.unconfirmed)
            raise
        self._limit_bytes = read_bytes + WINDOW_BYTES
        return True
