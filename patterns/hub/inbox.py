"""``FairInbox``: the received messages and events that the user has not read yet."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable

from zmesh.patterns.hub.events import HubEvent
from zmesh.patterns.hub.session import ReadMark

InboxEntry = HubEvent | ReadMark


class FairInbox:
    """Keeps each peer's entries in order, and takes turns between the peers, as a ROUTER socket does.

    One thread at a time may append, while any threads pop. ``popleft`` raises ``IndexError`` if no entry is waiting.

    Each peer with unread entries has a queue. Taking turns needs a lock, which would cost a flood from one peer a
    quarter more CPU time (perf/patterns.py). So the last remaining queue is kept even when it is empty, and is used
    without the lock until another peer has an entry. A caller may save the call of ``append`` in the same way.
    """

    popleft: Callable[[], InboxEntry]

    def __init__(self, first_name: str = "") -> None:
        self._lock = threading.Lock()
        self._queues: dict[str, deque[InboxEntry]] = {first_name: deque()}
        # The peer at the front has the next turn.
        self._turns = deque(self._queues)
        # This is the name of the only queue, or None while there are several.
        self.only_name: str | None
        self._use_only_queue()

    def __bool__(self) -> bool:
        if self.only_name is not None:
            return bool(self.only_queue)
        with self._lock:
            return any(self._queues.values())

    def append(self, name: str, entry: InboxEntry) -> None:
        if name == self.only_name:
            self.only_queue.append(entry)
            return
        with self._lock:
            queue = self._queues.get(name)
            if queue is None:
                self.only_name = None
                self.popleft = self._pop_in_turn
                self._turns.append(name)
                queue = self._queues[name] = deque()
            queue.append(entry)

    def take_all(self) -> list[InboxEntry]:
        entries: list[InboxEntry] = []
        with self._lock:
            for queue in self._queues.values():
                entries += queue
                queue.clear()
        return entries

    def _pop_in_turn(self) -> InboxEntry:
        with self._lock:
            turns = self._turns
            while len(turns) > 1:
                queue = self._queues.get(turns[0])
                if queue:
                    turns.rotate(-1)
                    return queue.popleft()
                self._queues.pop(turns[0], None)
                turns.popleft()
            self._use_only_queue()
            return self.only_queue.popleft()

    def _use_only_queue(self) -> None:
        (name,) = self._turns
        self.only_queue = self._queues.setdefault(name, deque())
        self.only_name = name
        self.popleft = self.only_queue.popleft
