"""``FairInbox``: the received messages and events that the user has not read yet."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable

from zmesh.base.process.locks import call_locked
from zmesh.patterns.hub.events import HubEvent
from zmesh.patterns.hub.session import ReadMark

InboxEntry = HubEvent | ReadMark


class FairInbox:
    """Keeps each peer's entries in order, and takes turns between the peers, as a ROUTER socket does.

    With ``takes_turns`` false, all peers share ``only_queue``, which keeps the order of arrival.

    One thread at a time may append, while any threads pop. ``popleft`` raises ``IndexError`` if no entry is waiting.

    Each peer with unread entries has a queue. A lock for every entry would cost a flood a quarter more CPU time. The
    operations of a deque are atomic, so only adding and removing a queue take the lock. The last remaining queue is
    kept even when it is empty, and a caller may append to it directly while its peer is ``only_name``.
    """

    popleft: Callable[[], InboxEntry]

    def __init__(self, *, takes_turns: bool = True) -> None:
        self.takes_turns = takes_turns
        self._lock = threading.RLock()
        self._queues: dict[str, deque[InboxEntry]] = {"": deque()}
        # The peer at the front has the next turn.
        self._turns = deque(self._queues)
        # This is the name of the only queue, or None while there are several.
        self.only_name: str | None
        self._use_only_queue()

    def __bool__(self) -> bool:
        if self.only_name is not None:
            return bool(self.only_queue)
        return call_locked(self._lock, any, self._queues.values())

    def append(self, name: str, entry: InboxEntry) -> None:
        if not self.takes_turns:
            self.only_queue.append(entry)
            return
        queue = self._queues.get(name)
        if queue is None:
            queue = deque()
        queue.append(entry)
        # Only an empty queue is removed. So if an earlier entry is still there, the queue still has its turn.
        if len(queue) > 1:
            return
        call_locked(self._lock, self._add_queue, name, queue)

    def _add_queue(self, name: str, queue: deque[InboxEntry]) -> None:
        if name not in self._queues:
            self.only_name = None
            self.popleft = self._pop_in_turn
            self._turns.append(name)
            self._queues[name] = queue

    def take_all(self) -> list[InboxEntry]:
        return call_locked(self._lock, self._take_all)

    def _take_all(self) -> list[InboxEntry]:
        entries: list[InboxEntry] = []
        for queue in self._queues.values():
            entries += queue
            queue.clear()
        return entries

    def _pop_in_turn(self) -> InboxEntry:
        while True:
            queue = self._queues.get(self._turns[0])
            if queue:
                self._turns.rotate(-1)
                try:
                    return queue.popleft()
                except IndexError:  # Another thread has taken the last entry.
                    continue
            entry = call_locked(self._lock, self._remove_empty_queue)
            if entry is not None:
                return entry

    def _remove_empty_queue(self) -> InboxEntry | None:
        """Remove the queue whose turn it is, if it is empty. If only one remains, pop its first entry."""
        name = self._turns[0]
        if len(self._turns) > 1 and not self._queues.get(name):
            self._queues.pop(name, None)
            self._turns.remove(name)
        if len(self._turns) > 1:
            return None
        self._use_only_queue()
        return self.only_queue.popleft()

    def _use_only_queue(self) -> None:
        (name,) = self._turns
        self.only_queue = self._queues.setdefault(name, deque())
        self.only_name = name
        self.popleft = self.only_queue.popleft
