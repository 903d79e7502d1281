"""``GeneratorBuffer`` passes the items of a sync generator from its thread to the event loop, several at a time."""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterator
from functools import partial
from typing import Any, Final, NamedTuple

from zmesh.functions.thread_pool import PinnedThread, ThreadPool, outcome_of
from zmesh.messaging.protocol.streams import StreamCredit, StreamSource

# A round takes at most this much, whatever the caller's credit. That bounds what waits here for a congested link.
MAX_ROUND: Final = StreamCredit(items=256, size=64 * 1024)
# A round ends after this time, when switching threads costs little in comparison. The loop can then send a slow
# generator's item even if the generator's next step holds the interpreter's lock throughout.
MAX_ROUND_S: Final = 0.001
# At most this many progress reports wait between two items. Beyond that, the oldest are dropped.
MAX_REPORTS_PER_ITEM: Final = 64
_END: Final = object()


class _ProgressReport(NamedTuple):
    """The arguments of ``Context.progress``."""

    fraction: float | None
    text: str


class GeneratorBuffer:
    """Runs a sync iterator in its thread, in rounds of as many items as the caller has credit for.

    Switching threads costs far more than a small item does. So the thread does not wait for the loop after each item,
    but only after a round. The loop is still woken for every item, unless it has yet to take an earlier one, so no item
    waits for the next. The thread encodes an item before it resumes the generator, which may then change that object.

    The function's progress reports pass through the same buffer, and so keep their places between the items.
    """

    def __init__(
        self,
        pool: ThreadPool,
        clock: Callable[[], float],
        encode: Callable[[Any], bytes],
        credit: StreamSource | None,
        send_report: Callable[[float | None, str], None] | None,
    ) -> None:
        """``credit`` is None if the items are joined into one reply, and ``send_report`` without a ``Context``."""
        self._pool = pool
        self._clock = clock
        self._encode = encode
        self._credit = credit
        self._send_report = send_report
        self._wakeup = asyncio.Event()
        self._is_stopped = False
        # The lock guards the remaining fields.
        self._lock = threading.Lock()
        self._buffer: list[bytes | _ProgressReport] = []
        # These reports were made after the last item.
        self._latest_reports: deque[_ProgressReport] = deque(maxlen=MAX_REPORTS_PER_ITEM)
        self._is_loop_waiting = False

    async def items(self, thread: PinnedThread, iterator: Iterator[Any]) -> AsyncGenerator[bytes]:
        """Yield the encoded items, and then raise what the iterator has raised. Closing this ends the round."""
        has_more = True
        # Nothing is known of the generator's speed yet.
        room = StreamCredit(items=1, size=1)
        while has_more:
            running = thread.run(partial(self._run_round, iterator, room))
            running.add_done_callback(lambda _: self._wakeup.set())
            try:
                while (entries := await self._take(running)) is not None:
                    for entry in entries:
                        if not isinstance(entry, _ProgressReport):
                            yield entry
                        elif self._send_report is not None:
                            self._send_report(entry.fraction, entry.text)
            except BaseException:
                self._is_stopped = True
                # A blocking call that the generator is making sees this cancellation.
                running.cancel()
                raise
            has_more = outcome_of(*running.result())
            room = self._room()

    def _room(self) -> StreamCredit:
        if self._credit is None:
            return MAX_ROUND
        left = self._credit.left
        return StreamCredit(min(left.items, MAX_ROUND.items), min(left.size, MAX_ROUND.size))

    async def _take(self, running: asyncio.Future[Any]) -> list[bytes | _ProgressReport] | None:
        """Wait for items or reports. Returns None once the round has ended, and all of them are taken."""
        while True:
            with self._lock:
                entries = [*self._buffer, *self._latest_reports]
                self._buffer.clear()
                self._latest_reports.clear()
                self._is_loop_waiting = not (entries or running.done())
            if entries:
                return entries
            if running.done():
                return None
            self._wakeup.clear()
            await self._wakeup.wait()

    # -- in other threads ----------------------------------------------------------------------------------------------

    def _run_round(self, iterator: Iterator[Any], room: StreamCredit) -> bool:
        """Take at least one item, and more while there is room. Returns whether the iterator may have more."""
        size = 0
        ends_at = self._clock() + MAX_ROUND_S
        for _ in range(max(1, room.items)):
            item = next(iterator, _END)
            if item is _END:
                return False
            data = self._encode(item)
            with self._lock:
                if self._latest_reports:
                    self._buffer += self._latest_reports
                    self._latest_reports.clear()
                self._buffer.append(data)
                if self._is_loop_waiting:
                    self._wake_loop()
            size += len(data)
            if size >= room.size or self._is_stopped or self._clock() >= ends_at:
                break
        return True

    def add_report(self, fraction: float | None, text: str) -> None:
        """Queue a progress report behind the items so far. Any thread may call this."""
        with self._lock:
            self._latest_reports.append(_ProgressReport(fraction, text))
            if self._is_loop_waiting:
                self._wake_loop()

    def _wake_loop(self) -> None:
        self._is_loop_waiting = False
        self._pool.post(self._wakeup.set)
