"""The implementation of ``zmesh.Context``: the state of the call or job for which a function is running."""

from __future__ import annotations

import asyncio
import hashlib
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

import msgspec

from zmesh.base.process.tracebacks import release_locals
from zmesh.errors import NetworkError, UsageError
from zmesh.functions.exceptions import Classes
from zmesh.functions.middleware import CallInfo, MiddlewareChain
from zmesh.functions.read_ahead import GeneratorBuffer
from zmesh.functions.steps import Step
from zmesh.functions.thread_pool import ThreadPool, raise_as_failure
from zmesh.messaging.outbox import ReceivedMessage
from zmesh.messaging.protocol.frames import encode_progress
from zmesh.messaging.routes.router import has_room
from zmesh.serialization.encoding import Reader

T = TypeVar("T")
# Such a function stores a job, given its id (or None) and its arguments. It returns the id, and whether the job is new.
StoreJob = Callable[[str | None, bytes], Awaitable[tuple[str, bool]]]


class Question(NamedTuple):
    """One call of ``Context.input``."""

    text: str
    reader: Reader  # This decodes the answer.
    schema: dict[str, Any]  # The answer must fit this JSON schema.
    id: str | None = None
    timeout_s: float | None = None


class DeferredEvent(NamedTuple):
    """A serialized event that waits until its actor's state is stored."""

    topic: str
    payload: bytes
    is_durable: bool
    is_sealed: bool  # The event is encrypted end to end.
    publish: Callable[[], Awaitable[object]]


class ActorCall(msgspec.Struct):
    """One call of an actor's method."""

    key: str
    caller: str
    is_read_only: bool
    instance: Any = None
    deletes_state: bool = False
    events: list[DeferredEvent] = []


class Invocation:
    """One invocation of a function, behind its ``Context``: a ``PlainCall``, or a job's ``Execution``.

    The same function can be called and spawned. So ``step`` and ``sleep`` work in both, and only a job records them.
    The methods are called on the event loop.
    """

    job_id: str | None = None
    actor: ActorCall | None = None
    attempt_number = 1
    # While a sync generator runs ahead of its caller, progress reports must queue behind its items.
    read_ahead: GeneratorBuffer | None = None
    _middleware: MiddlewareChain | None = None
    _function_name = ""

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
    def is_stopped(self) -> bool:
        """Whether the function's task was cancelled, for example because the node is leaving."""
        raise NotImplementedError

    @property
    def is_cancelled(self) -> bool:
        """Whether the function was asked to stop. For a call, this can be true before its task is cancelled."""
        raise NotImplementedError

    def report(self, fraction: float | None, text: str) -> None:
        """Report the function's progress."""
        raise NotImplementedError

    def emit(self, json: bytes) -> None:
        """Append a value to a job's output. In a plain call, this does nothing. Any thread may call this."""

    def key(self, name: str) -> str:
        """Return an idempotency key for the action called ``name``."""
        raise NotImplementedError

    def step(self, step: Step) -> Coroutine[Any, Any, Any]:
        """Run a step, with its retries, and return its result."""
        raise NotImplementedError

    def sleep(self, seconds: float) -> Coroutine[Any, Any, None]:
        return asyncio.sleep(seconds)

    def input(self, question: Question) -> Coroutine[Any, Any, Any]:
        raise UsageError(
            f"only a job can ask for input ({question.text!r:.100}): start this function with spawn instead of "
            "calling it"
        )

    def thread_began(self) -> Callable[[], None] | None:
        """Note that a thread starts to work for this invocation. Returns a callback for when it is done, or None."""
        return None

    def call_in_thread(self, threads: ThreadPool, call: Callable[[], Any]) -> Awaitable[Any]:
        return threads.call(call, self.thread_began())

    def use_middleware(self, middleware: MiddlewareChain | None, function_name: str) -> None:
        """Run the function's middleware around its steps too."""
        self._middleware = middleware
        self._function_name = function_name

    def describe(self, step: str | None = None) -> CallInfo:
        """Return the ``CallInfo`` that middleware gets for the named step, or for the whole job if ``step`` is None."""
        return CallInfo(
            kind="job" if step is None else "step",
            function=self._function_name,
            step=step,
            job_id=self.job_id,
            attempt=self.attempt_number,
            caller=self.caller,
        )

    async def perform(self, step: Step) -> Any:
        """Run a step once, without retries. A sync step runs in a thread."""
        call = step.call
        try:
            if self._middleware is not None:
                in_thread = partial(self.call_in_thread, self._step_threads) if step.is_sync else None
                return await self._middleware.run(self.describe(step.name), call, in_thread)
            return await (self.call_in_thread(self._step_threads, call) if step.is_sync else call())
        except BaseException as error:
            # This turns ``SystemExit`` and the like into a ``RuntimeError``. For ordinary exceptions, it returns.
            raise_as_failure(error)
            raise


class JobInvocation(Invocation):
    """The interface through which a ``Remote`` reaches the job whose code is calling it."""

    @property
    def is_running_here(self) -> bool:
        """Whether the job still runs, and on the current event loop."""
        raise NotImplementedError

    @property
    def records_calls(self) -> bool:
        """Whether a remote call that the current task makes now must become a step."""
        raise NotImplementedError

    def stop_and_fail(self, error: Exception) -> None:
        """Fail the attempt, whatever its function does from now on."""
        raise NotImplementedError

    async def retry_call(
        self, function: str, error: NetworkError, call: Callable[[], Awaitable[T]], limit_s: float
    ) -> T:
        """Retry a call that has raised ``error``, for up to ``limit_s``, as long as it fails because of an outage."""
        raise NotImplementedError

    async def spawn(
        self, function: str, job_id: str | None, payload: bytes, call: Step, store_job: StoreJob, limit_s: float
    ) -> tuple[str, bool]:
        """Record a spawn. Returns the child's id and whether it is new, as ``store_job(job_id, payload)`` does.

        ``call`` describes the function and its arguments, by which a replay recognizes the spawn.
        This waits up to ``limit_s`` for the end of an outage.
        """
        raise NotImplementedError


RUNNING_JOB: Final[ContextVar[JobInvocation | None]] = ContextVar("zmesh_running_job", default=None)


class PlainCall(Invocation):
    """A call whose caller waits for it. Nothing is recorded."""

    def __init__(
        self,
        message: ReceivedMessage,
        threads: ThreadPool,
        step_threads: ThreadPool,
        raises: Classes,
        actor: ActorCall | None = None,
    ) -> None:
        super().__init__(threads, step_threads)
        self.actor = actor
        self._message = message
        # A step that raises one of these exceptions is not retried.
        self._raises = raises
        self._key_counts: Counter[str] | None = None
        self._is_stopped = False

    @property
    def caller(self) -> str:
        return (self._message.sender_node or "") if self.actor is None else self.actor.caller

    @property
    def remaining_s(self) -> float | None:
        return self._message.remaining_s

    @property
    def is_stopped(self) -> bool:
        return self._is_stopped

    @property
    def is_cancelled(self) -> bool:
        return self._is_stopped or self._message.is_cancelled

    def stop(self) -> None:
        self._is_stopped = True

    async def step(self, step: Step) -> Any:
        failures = 0
        while True:
            try:
                return await self.perform(step)
            except Exception as error:
                release_locals(error)
                failures += 1
                if failures > step.retry_policy.retries or isinstance(error, self._raises):
                    raise
            jitter_seed = self.key("zmesh backoff")
            await asyncio.sleep(step.retry_policy.delay_ms(failures, jitter_seed) / 1000)

    def report(self, fraction: float | None, text: str) -> None:
        message = self._message
        # The origin says where the message came from. Its outbox leads back to the caller's node.
        origin = self._message._origin
        # For a durable message, progress also proves that its handler is not stuck.
        if origin is not None and origin.on_progress is not None:
            origin.on_progress(message._number)
        outbox = origin.outbox if origin is not None else None
        if outbox is not None and has_room(outbox, message.from_agent):
            outbox.append_progress(message, encode_progress(fraction, text))

    def key(self, name: str) -> str:
        """Return an idempotency key, derived from the message's id, ``name``, and how often ``name`` was used."""
        if self._key_counts is None:
            self._key_counts = Counter()
        counts = self._key_counts
        counts[name] += 1
        identity = ascii((self._message.message_id, name, counts[name]))
        return hashlib.blake2b(identity.encode(), digest_size=16).hexdigest()
