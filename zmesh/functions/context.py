"""What a function knows of the call or the job that it runs for. ``zmesh.Context`` is its public face."""

from __future__ import annotations

import asyncio
import hashlib
from collections import Counter
from collections.abc import Callable, Coroutine
from typing import Any

from zmesh.errors import UsageError
from zmesh.functions.encoding import Reader
from zmesh.functions.steps import Step
from zmesh.functions.thread_pool import ThreadPool
from zmesh.messaging.outbox import ReceivedMessage
from zmesh.messaging.protocol.frames import encode_progress
from zmesh.messaging.routes.router import has_room


class Invocation:
    """One invocation of a function, behind its ``Context``: a ``PlainCall``, or a job's ``Execution``.

    The same function can be called and spawned. So ``step`` and ``sleep`` work in both, and only a job records them.
    The methods are called on the event loop.
    """

    job_id: str | None = None
    is_stopped = False  # its task was cancelled, for example because the node leaves

    def __init__(self, threads: ThreadPool, step_threads: ThreadPool) -> None:
        self.threads = threads
        self._step_threads = step_threads

    @property
    def caller(self) -> str:
        raise NotImplementedError

    @property
    def remaining_s(self) -> float | None:
        return None

    @property
    def is_cancelled(self) -> bool:
        return self.is_stopped

    def report(self, fraction: float | None, text: str) -> None:
        raise NotImplementedError

    def key(self, name: str) -> str:
        raise NotImplementedError

    def step(self, step: Step) -> Coroutine[Any, Any, Any]:
        return self.perform(step)

    def sleep(self, seconds: float) -> Coroutine[Any, Any, None]:
        return asyncio.sleep(seconds)

    def input(self, question: str, reader: Reader, schema: dict[str, Any]) -> Coroutine[Any, Any, Any]:
        raise UsageError(
            f"only a job can ask for input ({question!r:.100}): start this function with spawn instead of calling it"
        )

    def thread_began(self) -> Callable[[], None] | None:
        """Returns what to call when that thread has ended its work."""
        return None

    async def perform(self, step: Step) -> Any:
        return await (self._step_threads.call(step.call, self.thread_began()) if step.is_plain else step.call())


class PlainCall(Invocation):
    """A call whose caller waits for it. Nothing is recorded."""

    def __init__(self, message: ReceivedMessage, threads: ThreadPool, step_threads: ThreadPool) -> None:
        super().__init__(threads, step_threads)
        self._message = message
        self._keys: Counter[str] | None = None

    @property
    def caller(self) -> str:
        return self._message.sender_node or ""

    @property
    def remaining_s(self) -> float | None:
        return self._message.remaining_s

    @property
    def is_cancelled(self) -> bool:
        return self.is_stopped or self._message.is_cancelled

    def report(self, fraction: float | None, text: str) -> None:
        message = self._message
        origin = self._message._origin
        if origin is not None and origin.on_progress is not None:  # a durable message shows that it is not stuck
            origin.on_progress(message._number)
        outbox = origin.outbox if origin is not None else None
        if outbox is not None and has_room(outbox, message.from_agent):
            outbox.append_progress(message, encode_progress(fraction, text))

    def key(self, name: str) -> str:
        if self._keys is None:
            self._keys = Counter()
        keys = self._keys
        keys[name] += 1
        return hashlib.blake2b(ascii((self._message.message_id, name, keys[name])).encode(), digest_size=16).hexdigest()
