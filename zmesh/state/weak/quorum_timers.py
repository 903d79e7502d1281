"""The timers of QUORUM operations. Most operations end within ``POLL_S``, and then cost the event loop no timer."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context
from types import TracebackType
from typing import Final

from zmesh.base.process.tasks import TIMER_RESOLUTION_S
from zmesh.errors import MinorityPartition

# A waiting operation checks at this interval whether enough replicas are up, and whether its time is up.
POLL_S: Final = 0.1


class PollTimer:
    """Calls each callback once, ``POLL_S`` after it was added. All of them share one timer of the event loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        # All callbacks have the same delay, so they are in the order of their deadlines.
        self._deadlines: dict[Callable[[], None], float] = {}
        self._is_set = False

    def add(self, callback: Callable[[], None]) -> None:
        self._deadlines[callback] = self._loop.time() + POLL_S
        if not self._is_set:
            self._is_set = True
            # The timer serves all callers, so it must not keep the context of the first one alive.
            self._loop.call_later(POLL_S, self._fire, context=Context())

    def discard(self, callback: Callable[[], None]) -> None:
        self._deadlines.pop(callback, None)

    def _fire(self) -> None:
        now = self._loop.time()
        for callback in [each for each, at in self._deadlines.items() if at - now <= TIMER_RESOLUTION_S]:
            del self._deadlines[callback]
            callback()
        self._is_set = bool(self._deadlines)
        if self._is_set:
            self._loop.call_at(min(self._deadlines.values()), self._fire)


class TimeLimit:
    """Limits the duration of an ``async with`` block, and turns a timeout into a ``MinorityPartition``.

    Without ``remaining_s``, the limit is exactly ``timeout_s``. With it, the deadline can move, and the block ends at
    the first poll that finds no time left.
    """

    def __init__(
        self, timeout_s: float, remaining_s: Callable[[], float] | None, timer: PollTimer, cause: Callable[[], object]
    ) -> None:
        self._timeout_s = timeout_s
        self._remaining_s = remaining_s
        self._timer = timer
        self._cause = cause
        self._timeout = asyncio.timeout(None if remaining_s else timeout_s)

    async def __aenter__(self) -> None:
        await self._timeout.__aenter__()
        self._timer.add(self._poll)

    def _poll(self) -> None:
        if self._remaining_s is None:
            return
        if self._remaining_s() > TIMER_RESOLUTION_S:
            self._timer.add(self._poll)
        else:
            self._timeout.reschedule(asyncio.get_running_loop().time())

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._timer.discard(self._poll)
        try:
            await self._timeout.__aexit__(kind, error, traceback)
        except TimeoutError as timeout:
            error = timeout
        if isinstance(error, TimeoutError):
            raise MinorityPartition(
                f"too few replicas of this key responded within {self._timeout_s:g} s: {self._cause()}"
            ) from None
