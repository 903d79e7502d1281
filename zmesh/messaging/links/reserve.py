"""Lets urgent messages pass a link that other messages have filled.

Two limits apply to a link. The receiver's *credit* leaves ``room_bytes``, and the *congestion window* of the network
path leaves ``path_room_bytes``. The *reserve* is the amount by which urgent records may exceed these limits.

The credit may be exceeded by ``RESERVE_BYTES`` in total. The window may be exceeded by one chunk of a large payload
(``chunk_bytes``, but at least ``INLINE_BYTES``) for each urgent priority.
"""

from __future__ import annotations

from typing import Final

from zmesh.base.limits import INLINE_BYTES, RECORD_OVERHEAD_BYTES, RESERVE_BYTES
from zmesh.base.model import MessagePriority
from zmesh.messaging.protocol.backpressure import PriorityQueue
from zmesh.messaging.protocol.session import SendSession
from zmesh.messaging.waiters import WaitingSender

HIGH: Final = int(MessagePriority.HIGH)
CRITICAL: Final = int(MessagePriority.CRITICAL)


class UrgentReserve:
    """Lets HIGH and CRITICAL records exceed the credit and the congestion window by a small amount.

    Each urgent priority has its own reserve, which is renewed only when the congestion window has room again. So a
    flood of urgent messages neither builds a queue nor starves other messages.
    """

    def __init__(self, sending: SendSession) -> None:
        self._sending = sending
        self.used_bytes: dict[int, int] = {}  # Each priority has exceeded the window by this much.

    def renew(self) -> None:
        self.used_bytes.clear()

    def take(self, priority: int, size: int) -> bool:
        """Return whether a record may be sent although the link has no room, and charge the reserve if so."""
        return (
            priority >= HIGH and self._sending.room_bytes > -RESERVE_BYTES and self.take_ignoring_credit(priority, size)
        )

    def take_ignoring_credit(self, priority: int, size: int) -> bool:
        """Like ``take``, but check only the congestion window. Replies to requests need no credit, and use this."""
        if priority < HIGH:
            return False
        if self._sending.path_room_bytes > 0:
            return True
        used = self.used_bytes.get(priority, 0)
        if used >= max(INLINE_BYTES, self._sending.congestion.chunk_bytes):
            return False
        self.used_bytes[priority] = used + size + RECORD_OVERHEAD_BYTES
        return True

    def bytes_left(self, priority: int, room: int) -> int:
        """How many bytes this urgent priority may send.

        ``room`` is what an ordinary sender could still use: the tighter of the two limits, less the bytes that are
        promised to unsent records and to senders that were just woken.
        """
        credit = self._sending.room_bytes
        path_room = self._sending.path_room_bytes
        promised = min(credit, path_room) - room
        unused = max(INLINE_BYTES, self._sending.congestion.chunk_bytes) - self.used_bytes.get(priority, 0)
        # Each of the two limits allows what is not promised yet, plus its reserve. The tighter limit applies.
        return min(credit - promised + RESERVE_BYTES, max(0, path_room - promised) + unused)

    def admits_any(self, waiters: PriorityQueue[WaitingSender], room: int) -> bool:
        """Whether an urgent sender is waiting whose priority has some reserve left."""
        if waiters.first(CRITICAL) is not None and self.bytes_left(CRITICAL, room) > 0:
            return True
        return waiters.first(HIGH) is not None and self.bytes_left(HIGH, room) > 0
