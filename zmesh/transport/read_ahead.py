"""Lets urgent senders overtake the others on an overloaded ROUTER.

A ROUTER takes one message from each connection in turn. On a Raft voter with 400 busy clients, another voter would
thus get one turn in 400, and its heartbeats and votes would never catch up. Receiving a message is much cheaper than
processing it, so an overloaded node receives ahead, and chooses the order itself.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import zmq

# With fewer busy senders than this, the ROUTER gives each of them enough turns.
MANY_SENDERS: Final = 16
# Beyond this size, further messages stay in the socket, where they make their senders wait.
READ_AHEAD_BYTES: Final = 16 * 1024 * 1024
# Each part counts this much more than its length, for the objects that hold it.
PART_OVERHEAD_BYTES: Final = 1024


class RouterBacklog:
    """Messages that were received but not yet processed. Each sender's messages stay in order.

    Call ``select``, and then ``recv`` for each part of the selected message, as on the socket.
    """

    def __init__(self, router: zmq.Socket[bytes]) -> None:
        self._router = router
        # This maps each sender to the parts of its messages, without routing ids. The first sender's turn is next.
        self.parts: dict[str, deque[zmq.Frame]] = {}
        self._selected = ""
        self._turns = 0
        self._bytes = 0

    def fill(self) -> None:
        """Receive the messages that are waiting in the socket, up to ``READ_AHEAD_BYTES``."""
        with suppress(zmq.Again):
            while self._bytes < READ_AHEAD_BYTES:
                _routing_id, *parts = self._router.recv_multipart(zmq.NOBLOCK, copy=False)
                self._bytes += sum(len(part) + PART_OVERHEAD_BYTES for part in parts)
                self.parts.setdefault(authenticated_sender(parts[0]) or "", deque()).extend(parts)

    def select(self, urgent_senders: Iterable[str]) -> None:
        """Choose the next message. Urgent senders share every second turn, so that they cannot starve the others."""
        self._turns += 1
        rounds, is_urgent_turn = divmod(self._turns, 2)
        urgent = [sender for sender in urgent_senders if sender in self.parts]
        if urgent and is_urgent_turn:
            self._selected = urgent[rounds % len(urgent)]
        else:
            self._selected = next(iter(self.parts))

    def recv(self, _flags: int, _copy: bool) -> zmq.Frame:
        """Return the next part of the selected message."""
        waiting = self.parts.pop(self._selected)
        part = waiting.popleft()
        if waiting:
            self.parts[self._selected] = waiting  # The sender is now the last in turn.
        self._bytes -= len(part) + PART_OVERHEAD_BYTES
        return part


def authenticated_sender(part: zmq.Frame) -> str | None:
    """The ``node_id`` that ZAP assigned to the connection of this part."""
    try:
        return str(part.get("User-Id"))
    except zmq.ZMQError:
        return None
