"""What a function knows of the call that it runs for. ``zmesh.Context`` adds the network to it."""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Generator
from threading import get_ident
from typing import Any, Final

from zmesh.functions.signatures import ContextParameter
from zmesh.functions.threads import Threads
from zmesh.messaging.outbox import ReceivedMessage
from zmesh.messaging.routing import has_room
from zmesh.wire.data import checked_progress

MAX_WAITING_REPORTS: Final = 64  # from a thread to the loop; beyond them, the oldest are dropped


class _Done:
    """Awaiting this does nothing, and so does forgetting to."""

    def __await__(self) -> Generator[Any, None, None]:
        yield from ()


_DONE: Final = _Done()


class CallContext(ContextParameter):
    """One call of a function."""

    def __init__(self, message: ReceivedMessage, threads: Threads) -> None:
        self._message, self._threads = message, threads
        self._loop_thread = get_ident()
        self._reports: deque[bytes] = deque(maxlen=MAX_WAITING_REPORTS)
        self._is_reporting = False
        self._is_stopped = False  # the call's task was cancelled, for example because the node leaves

    @property
    def caller(self) -> str:
        """The name of the calling node, as its certificate proves it."""
        return self._message.sender_node or ""

    @property
    def remaining_s(self) -> float | None:
        """The seconds until the caller's deadline; None if it has none."""
        return self._message.remaining_s

    @property
    def is_cancelled(self) -> bool:
        """Whether nobody waits for the result any more. Python cannot stop a thread, so a plain function asks this."""
        return self._is_stopped or self._message.is_cancelled

    def progress(self, fraction: float | None = None, text: str = "") -> Awaitable[None]:
        """Tell the caller's ``on_progress`` how far the work is, from 0 to 1. Raises ``UsageError``.

        This works in any thread and never waits, so ``await`` is optional. Reports that outrun the link are dropped.
        """
        self._reports.append(checked_progress(fraction, text))
        if get_ident() == self._loop_thread:
            self._report()
        elif not self._is_reporting:
            self._is_reporting = True
            self._threads.post(self._report)
        return _DONE

    def _report(self) -> None:
        self._is_reporting = False
        message, origin = self._message, self._message._origin
        if origin is not None and origin.on_progress is not None:  # a durable message has a sign of work
            origin.on_progress(message._number)
        outbox = origin.outbox if origin is not None else None
        for _ in range(len(self._reports)):
            report = self._reports.popleft()
            if outbox is not None and has_room(outbox, message.from_agent):
                outbox.append_progress(message, report)
