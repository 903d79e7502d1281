"""What a function knows of the call or the job that it runs for. ``zmesh.Context`` adds the network to it."""

from __future__ import annotations

import asyncio
import hashlib
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Coroutine, Generator
from threading import get_ident
from typing import Any, Final, ParamSpec, TypeVar, overload

from zmesh.base.model import is_number
from zmesh.errors import UsageError
from zmesh.functions.encoding import Mismatch, Reader, name_of, readable, reader_of
from zmesh.functions.schemas import schema_of
from zmesh.functions.signatures import ContextParameter
from zmesh.functions.steps import Step
from zmesh.functions.thread_pool import ThreadPool
from zmesh.messaging.outbox import ReceivedMessage
from zmesh.messaging.protocol.frames import checked_progress, encode_progress
from zmesh.messaging.routes.router import has_room

MAX_WAITING_REPORTS: Final = 64  # from a thread to the loop; beyond them, the oldest are dropped
MAX_SLEEP_S: Final = 100 * 365 * 24 * 3600
P = ParamSpec("P")
R = TypeVar("R")


class _Done:
    """Awaiting this does nothing, and so does forgetting to."""

    def __await__(self) -> Generator[Any, None, None]:
        yield from ()


_DONE: Final = _Done()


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
        raise UsageError(f"only a job can ask {question!r:.100}: start this function with spawn, not with a call")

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


class CallContext(ContextParameter):
    """One call of a function, or one attempt of a job."""

    def __init__(self, call: Invocation) -> None:
        self._call = call
        self._loop_thread = get_ident()
        self._reports: deque[tuple[float | None, str]] = deque(maxlen=MAX_WAITING_REPORTS)
        self._is_reporting = False

    @property
    def caller(self) -> str:
        """The name of the calling node, as its certificate proves it. For a job, that holds only with a policy."""
        return self._call.caller

    @property
    def job_id(self) -> str | None:
        """The id of the job; None in a call."""
        return self._call.job_id

    @property
    def remaining_s(self) -> float | None:
        """The seconds until the caller's deadline; None if it has none, as a job."""
        return self._call.remaining_s

    @property
    def is_cancelled(self) -> bool:
        """Whether nobody waits for the result any more. Python cannot stop a thread, so a plain function asks this."""
        return self._call.is_cancelled

    def progress(self, fraction: float | None = None, text: str = "") -> Awaitable[None]:
        """Report progress, from 0 to 1, to the caller's ``on_progress`` or in the job's status.

        This works in any thread and never waits, so ``await`` is optional. Reports that outrun the link are dropped.
        Raises ``UsageError``.
        """
        checked_progress(fraction, text)
        self._reports.append((None if fraction is None else float(fraction), text))
        if get_ident() == self._loop_thread:
            self._report()
        elif not self._is_reporting:
            self._is_reporting = True
            self._call.threads.post(self._report)
        return _DONE

    def _report(self) -> None:
        self._is_reporting = False
        for _ in range(len(self._reports)):
            self._call.report(*self._reports.popleft())

    @overload
    def step(self, work: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]: ...
    @overload
    def step(self, work: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]: ...
    def step(self, work: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
        """Call a function or a remote, and record its result. When the job resumes, that is returned at once.

        A step is known by its name, its arguments, and the number of equal steps before it. Its result is decoded by
        the function's annotation, also the first time. Errors are not recorded. A plain ``def`` runs in a thread. In a
        call that is no job, ``work`` is only called. Raises ``UsageError``, ``MessageTooLarge``.
        """
        self._check_loop("step")
        return self._call.step(Step(work, args, kwargs))

    @overload
    def input(self, question: str) -> Coroutine[Any, Any, str]: ...
    @overload
    def input(self, question: str, kind: type[R]) -> Coroutine[Any, Any, R]: ...
    @overload
    def input(self, question: str, kind: object) -> Coroutine[Any, Any, Any]: ...
    def input(self, question: str, kind: object = str) -> Coroutine[Any, Any, Any]:
        """Wait until somebody answers with a value of the type ``kind``, which is recorded as a step.

        The job does not use a concurrency slot meanwhile, and asks one question at a time. Raises ``UsageError``, also
        in a call that is no job.
        """
        self._check_loop("input")
        if not question or not isinstance(question, str):
            raise UsageError(f"a question is a text that is not empty, not {question!r:.100}")
        try:
            return self._call.input(question, reader_of(kind), schema_of(readable(kind)))
        except Mismatch as error:
            raise UsageError(f"an answer of the type {name_of(kind)} cannot travel: {error}") from None

    def sleep(self, seconds: float) -> Coroutine[Any, Any, None]:
        """Sleep, for days if need be. The end is recorded, and the job does not use a concurrency slot meanwhile.

        Raises ``UsageError``.
        """
        self._check_loop("sleep")
        if not is_number(seconds) or seconds > MAX_SLEEP_S:
            raise UsageError(f"sleep takes a number of seconds, such as delta.total_seconds(), not {seconds!r:.100}")
        return self._call.sleep(max(0.0, seconds))

    def key(self, name: str = "") -> str:
        """An idempotency key: a string that is unique to this job and this point in it, and the same in each attempt.

        Pass it to a step that calls a service which must not act twice: ``step(charge, amount, context.key("pay"))``.
        Each further call with the same ``name`` gives another key.
        """
        return self._call.key(str(name))

    def _check_loop(self, what: str) -> None:
        if get_ident() != self._loop_thread:
            raise UsageError(f"context.{what} must be awaited: write the function with 'async def'")
