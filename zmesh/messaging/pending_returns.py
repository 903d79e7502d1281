"""``PendingReturns``: messages that this node has returned to their senders, which have yet to say if they are lost."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from zmesh.base.bounded import BoundedTable
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.control_codec import ReturnedWork, ReturnVerdict

# Beyond this many unanswered returns, the oldest counts as lost. Several full mailboxes need fewer.
MAX_PENDING: Final = 100_000
# ``AgentNetwork.why`` knows of this many ranges of messages that have gone to other agents.
MAX_REMEMBERED: Final = 10_000


class PendingReturns:
    """Reports to senders the one-way messages that a stopping agent gives up, and records only real losses.

    A receiver cannot know whether a message is lost, because its sender may give it to another agent. So the record of
    the loss waits for the sender's verdict, which takes one round trip, or else for the end of the session.
    """

    def __init__(self) -> None:
        # The key is the way to the sender, and the first message's number. The value records the loss.
        self._pending: BoundedTable[tuple[Outbox, int], Callable[[], None]] = BoundedTable(MAX_PENDING)
        # Each entry has the prefix of a session's message ids, and the messages' numbers.
        self._moved: deque[tuple[str, range]] = deque(maxlen=MAX_REMEMBERED)

    def send(self, outbox: Outbox, returned: ReturnedWork, record_loss: Callable[[], None]) -> None:
        evicted = self._pending.put((outbox, returned.first), record_loss)
        if evicted is not None:
            _, record_oldest = evicted
            record_oldest()
        outbox.send_control(returned)

    def receive_verdict(self, outbox: Outbox, verdict: ReturnVerdict) -> None:
        record_loss = self._pending.pop((outbox, verdict.first), None)
        if record_loss is None:
            return
        if verdict.is_moved:
            self._moved.append((outbox.origin.id_prefix, range(verdict.first, verdict.end)))
        else:
            record_loss()

    def end_session(self, outbox: Outbox) -> None:
        """Record the losses that a sender will never give its verdict on."""
        for its_outbox, first in list(self._pending):
            if its_outbox is outbox:
                self._pending.pop((outbox, first))()

    def has_moved(self, prefix: str, number: int) -> bool:
        return any(number in numbers and its_prefix == prefix for its_prefix, numbers in self._moved)
