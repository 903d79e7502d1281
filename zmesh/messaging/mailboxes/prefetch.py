"""The waiting messages that a handler's thread may take without returning to the event loop.

A blocking handler runs in a thread, and a round trip to the event loop for each message would be slow. The mailbox
therefore offers that thread the next messages of its backlog in advance (see ``TaskReuse.batch_handler``). Later, it
*withdraws* the offer, and removes from the backlog as many messages as the thread has taken.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from copy import copy
from itertools import islice
from typing import Final

from zmesh.messaging.mailboxes.batches import Batch
from zmesh.messaging.mailboxes.handlers import RunningHandler
from zmesh.messaging.outbox import ReceivedMessage

MAX_PREFETCH: Final = 512
PREFETCH_S: Final = 0.005  # After this long, the event loop takes the rest back, and reports the handled messages.


class Prefetch:
    """Copies of the first messages of a backlog. The originals stay there, and keep their credit.

    ``work`` is the running handler. Its thread takes messages from the left, and the event loop withdraws the rest from
    the right. Both operations of a deque are atomic, so they need no lock.
    """

    def __init__(self, work: RunningHandler, batches: Iterable[Batch], last_taken: int) -> None:
        """Copy about twice as many messages as the thread took last time, so that a slow handler causes few copies."""
        self.work = work
        self.messages = deque[ReceivedMessage]()
        size = min(MAX_PREFETCH, 2 * last_taken + 8)
        for batch in batches:
            if len(self.messages) >= size:
                break
            # Counting turns ``batch.messages`` into a list iterator, which can be copied without being consumed.
            batch.count_left()
            self.messages.extend(islice(copy(batch.messages), size - len(self.messages)))
        self._offered = len(self.messages)

    def withdraw(self) -> int:
        """Stop the thread after its current message. Returns how many messages it has taken."""
        taken = self._offered
        with suppress(IndexError):  # The thread may take the last message at any moment.
            while True:
                self.messages.pop()
                taken -= 1
        return taken
