"""Delivers a snapshot, and then every event, to any number of asynchronous watchers."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterable
from typing import Any, Final, Generic, TypeVar

from zmesh.errors import NetworkError

# A watcher that falls more than this many events behind gets an error.
WATCHER_QUEUE_EVENTS: Final = 65_536

T = TypeVar("T")
First = TypeVar("First")


class EventStream(Generic[T]):
    """Gives every event to every watcher, in order and without gaps.

    ``emit`` never waits. Each watcher has a bounded queue of its own, so a slow one delays nobody else. A watcher whose
    queue overflows gets an error instead of a stream with a gap.
    """

    def __init__(self) -> None:
        self._watchers: list[_Watcher[Any]] = []
        self._is_closed = False

    @property
    def is_watched(self) -> bool:
        """Whether there are watchers."""
        return bool(self._watchers)

    def emit(self, event: T) -> None:
        """Give an event to every watcher."""
        for watcher in self._watchers:
            watcher.put(event)

    def close(self) -> None:
        """End each watch once it has yielded its queued events. A watch that starts later yields only its snapshot."""
        self._is_closed = True
        for watcher in self._watchers:
            watcher.end()

    async def watch(self, first: Callable[[], Iterable[First]]) -> AsyncGenerator[First | T]:
        """Yield the snapshot that ``first()`` returns, and then every new event.

        ``first`` is called when the iteration begins. Events are kept from that moment on, so nothing is missed. Raises
        ``NetworkError`` when the watcher is too far behind.
        """
        watcher: _Watcher[First | T] = _Watcher(first())
        if self._is_closed:
            watcher.end()
        self._watchers.append(watcher)
        try:
            while watcher.events or await watcher.wait():
                yield watcher.events.popleft()
        finally:
            self._watchers.remove(watcher)


class _Watcher(Generic[T]):
    """The events that one watcher has not taken yet."""

    def __init__(self, first: Iterable[T]) -> None:
        self.events: deque[T] = deque(first)
        self._limit = len(self.events) + WATCHER_QUEUE_EVENTS
        self._changed = asyncio.Event()
        self._has_ended = False
        self._has_missed = False

    def put(self, event: T) -> None:
        # After a missed event nothing may follow, even if there is room again: the watcher would not see the gap.
        self._has_missed = self._has_missed or len(self.events) >= self._limit
        if not self._has_missed:
            self.events.append(event)
        self._changed.set()

    def end(self) -> None:
        self._has_ended = True
        self._changed.set()

    async def wait(self) -> bool:
        """Wait for an event. Returns False at the end."""
        while not self.events:
            if self._has_missed:
                raise NetworkError(
                    f"this registry watcher fell {WATCHER_QUEUE_EVENTS} events behind, and was closed: start a new "
                    "watch, which begins with a snapshot"
                )
            if self._has_ended:
                return False
            self._changed.clear()
            await self._changed.wait()
        return True
