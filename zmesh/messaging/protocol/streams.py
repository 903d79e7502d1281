"""Flow control for streams, the answers that consist of many items (docs/spec/03-data-plane.md, section 8.2).

``StreamSource`` is the handler's end, ``StreamSink`` the consumer's. Within a session, ``session.py`` ensures that
items arrive once and in order. When the session is lost, the consumer sends its request again, and continues with the
first item that it has not received.
"""

from __future__ import annotations

from msgspec import Struct

from zmesh.errors import ProtocolViolation, check


class StreamCredit(Struct, frozen=True):
    """The total items and bytes that the handler may send in this attempt."""

    items: int
    size: int


class StreamSink:
    """The consumer's end. It grants credit so that the waiting items exceed the window by at most one item.

    An *attempt* is one STREAM request. When its session is lost, ``begin`` starts the next attempt, and keeps the items
    received so far.
    """

    def __init__(self, window_items: int, window_bytes: int) -> None:
        """Create a sink. Both windows must be at least 1."""
        self.offset = 0  # This many items have arrived in all attempts, so the next attempt begins there.
        self.taken_items = 0
        self._window_items = window_items
        self._window_bytes = window_bytes
        # These count the items that were received and not taken yet.
        self.held_items = self._held_bytes = 0
        # Credit applies to one attempt, so these two counters restart with each.
        self._received_items = self._received_bytes = 0
        self._granted = StreamCredit(0, 0)

    def begin(self) -> StreamCredit:
        """Begin a new attempt at ``offset``. Returns its credit."""
        self._received_items = self._received_bytes = 0
        # Clear the old attempt's credit first, because ``_allowed_credit`` never goes below it.
        self._granted = StreamCredit(0, 0)
        self._granted = self._allowed_credit()
        return self._granted

    def receive(self, size: int) -> None:
        """Count a received item. Raises ``ProtocolViolation`` if there was no credit for it."""
        if self._received_items >= self._granted.items or self._received_bytes >= self._granted.size:
            raise ProtocolViolation(
                "overdrawn_stream", f"stream item {self._received_items} arrived without flow-control credit"
            )
        self._received_items += 1
        self._received_bytes += size
        self.held_items += 1
        self._held_bytes += size
        self.offset += 1

    def take(self, size: int) -> StreamCredit | None:
        """Count the oldest item as taken. Returns new credit once half of the window is free."""
        self.taken_items += 1
        self.held_items -= 1
        self._held_bytes -= size
        possible = self._allowed_credit()
        more_items = possible.items - self._granted.items
        more_bytes = possible.size - self._granted.size
        if 2 * more_items < self._window_items and 2 * more_bytes < self._window_bytes:
            return None
        self._granted = possible
        return possible

    def _allowed_credit(self) -> StreamCredit:
        """The credit that the window allows; never less than was granted before."""
        return StreamCredit(
            max(self._granted.items, self._received_items + self._window_items - self.held_items),
            max(self._granted.size, self._received_bytes + self._window_bytes - self._held_bytes),
        )


class StreamSource:
    """The handler's end: it counts items against the consumer's credit, which begins at 0."""

    def __init__(self) -> None:
        self.sent_items = 0
        self.sent_bytes = 0
        self._limit_items = 0
        self._limit_bytes = 0

    @property
    def may_send(self) -> bool:
        """Whether there is credit for another item. The last one may exceed the limit of bytes."""
        return self.sent_items < self._limit_items and self.sent_bytes < self._limit_bytes

    @property
    def left(self) -> StreamCredit:
        """The part of the credit that is not used yet."""
        return StreamCredit(self._limit_items - self.sent_items, self._limit_bytes - self.sent_bytes)

    def sent(self, size: int) -> None:
        """Count an item of ``size`` bytes that was sent. Requires ``may_send``."""
        check(self.may_send, "a stream item was sent without flow-control credit")
        self.sent_items += 1
        self.sent_bytes += size

    def granted(self, items: int, size: int) -> bool:
        """Process credit from the consumer; a lower limit than before is outdated. Returns ``may_send``."""
        self._limit_items = max(self._limit_items, items)
        self._limit_bytes = max(self._limit_bytes, size)
        return self.may_send
