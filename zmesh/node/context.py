"""``Context``: what a function knows of the call or the job that it runs for.

A program that only calls a function still imports that function, and with it this module. To keep the startup of such a
client fast, modules that only a worker needs are imported inside the methods that use them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Generator
from functools import partial
from threading import get_ident
from typing import TYPE_CHECKING, Any, Final, ParamSpec, Protocol, TypeVar, overload

from zmesh.base.lazy import forward_reference, load_cached
from zmesh.base.model import is_number
from zmesh.base.public import exported_from
from zmesh.errors import UsageError
from zmesh.functions.jobs.options import NO_RETRIES, RetryPolicy, checked_retry_policy
from zmesh.functions.schemas import answer_schema
from zmesh.functions.signatures import ContextParameter
from zmesh.serialization.encoding import Mismatch, name_of, reader_of

if TYPE_CHECKING:
    from zmesh.functions.context import ActorCall, Invocation
    from zmesh.node.network import AgentNetwork
else:
    AgentNetwork = forward_reference("AgentNetwork")

# At most this many progress reports of a thread wait for the event loop. Beyond that, the oldest are dropped.
MAX_WAITING_REPORTS: Final = 64
MAX_SLEEP_S: Final = 100 * 365 * 24 * 3600
# The limit on the id of a step or a question.
MAX_ID_CHARS: Final = 200
P = ParamSpec("P")
R = TypeVar("R")


class _Done:
    """An awaitable that completes at once. Unlike a coroutine, it causes no warning if it is never awaited."""

    def __await__(self) -> Generator[Any]:
        yield from ()


DONE: Final = _Done()


@exported_from("zmesh")
class StepCaller(Protocol):
    """What ``Context.step_with`` returns. Call it like ``Context.step``."""

    @overload
    def __call__(
        self, work: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, R]: ...
    @overload
    def __call__(self, work: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]: ...


@exported_from("zmesh")
class Context(ContextParameter):
    """Information about the current call or job, and the API for a job's steps.

        @zmesh.function(durable=True)
        async def ship(context: zmesh.Context, order: str) -> str:
            await context.step(charge, order, context.key("pay"))
            return await context.step(print_label, order)

    If a function's first parameter has this type, zmesh supplies the argument, and callers omit it. After a crash, a
    job is replayed from the top, and finished steps return their recorded results. So put side effects into steps.
    """

    def __init__(self, network: AgentNetwork, call: Invocation) -> None:
        self._network = network
        self._call = call
        self._loop_thread = get_ident()
        # Progress reports from other threads wait here for the event loop.
        self._reports: deque[tuple[float | None, str]] = deque(maxlen=MAX_WAITING_REPORTS)
        self._is_report_scheduled = False

    @property
    def network(self) -> AgentNetwork:
        """The worker's network. Calls that are made through it inherit this call's deadline."""
        return self._network

    @property
    def caller(self) -> str:
        """The name of the calling node, authenticated by its certificate.

        For a job, the name is verified only if the mesh has an access policy.
        """
        return self._call.caller

    @property
    def job_id(self) -> str | None:
        """The id of the job, or None in an ordinary call."""
        return self._call.job_id

    @property
    def actor_key(self) -> str:
        """The key of the actor whose method is running.

        Raises:
            UsageError: The function is not a method of a class with ``@zmesh.actor``.
        """
        if self._call.actor is None:
            raise UsageError("context.actor_key is only available in the methods of a class with @zmesh.actor")
        return self._call.actor.key

    def delete_state(self) -> None:
        """Delete the actor's stored state if this call succeeds. The next call starts with the default values.

        Raises:
            UsageError: The function is not a method of an actor, or the method is read-only.
        """
        self._writing_actor("delete_state").deletes_state = True

    def publish_on_commit(
        self,
        topic: str,
        value: object,
        *,
        key: str = "",
        retain: bool = False,
        durable: bool = False,
        sealed: bool = False,
    ) -> None:
        """Publish an event once the actor's state is stored, and not at all if this call fails.

        Subscribers that react to the event therefore see the new state. The value is serialized at once, and the events
        of one actor are published in order. The options are those of ``Topic.publish``. This works in any thread.

        Raises:
            UsageError: The function is not a method of an actor, the method is read-only, or an argument is invalid.
        """
        from zmesh.functions.context import DeferredEvent
        from zmesh.topics.topic import prepare_event

        call = self._writing_actor("publish_on_commit")
        target = self._network.topic(topic)
        payload, publish = prepare_event(target, value, key, retain=retain, durable=durable, sealed=sealed)
        call.events.append(DeferredEvent(topic, payload, durable, sealed, publish))

    def _writing_actor(self, method: str) -> ActorCall:
        if self._call.actor is None or self._call.actor.is_read_only:
            raise UsageError(f"context.{method}() is only available in an actor's methods that are not read-only")
        return self._call.actor

    @property
    def remaining_s(self) -> float | None:
        """The number of seconds until the caller's deadline, or None if there is none, as in a job."""
        return self._call.remaining_s

    @property
    def is_cancelled(self) -> bool:
        """Whether the call or job has been cancelled. A job that only moves to another worker is not cancelled."""
        return self._call.is_cancelled

    @property
    def is_stopping(self) -> bool:
        """Whether the function's result is no longer wanted here: it is cancelled, or its job has moved.

        Python cannot interrupt a thread, so a long-running sync function should check this property.
        """
        return self._call.is_stopped or self._call.is_cancelled

    def progress(self, fraction: float | None = None, text: str = "") -> Awaitable[None]:
        """Report progress to the caller's ``on_progress``, or in the job's status.

        This method works in any thread and never blocks, so ``await`` is optional. Reports are dropped if the
        connection cannot keep up.

        Args:
            fraction: The completed fraction from 0 to 1, or None if it is unknown. Other values raise ``UsageError``.
            text: A line that describes the progress.
        """
        from zmesh.messaging.protocol.frames import checked_progress

        checked_progress(fraction, text)
        fraction = None if fraction is None else float(fraction)
        read_ahead = self._call.read_ahead
        if read_ahead is not None:
            read_ahead.add_report(fraction, text)
            return DONE
        self._reports.append((fraction, text))
        if self._is_on_loop():
            self._report()
        elif not self._is_report_scheduled:
            self._is_report_scheduled = True
            self._call.threads.post(self._report)
        return DONE

    def _report(self) -> None:
        self._is_report_scheduled = False
        for _ in range(len(self._reports)):
            self._call.report(*self._reports.popleft())

    def emit(self, value: object) -> None:
        """Append a value to the job's output, which callers read live or later with ``Job.stream``.

        This method never blocks, and works in steps and threads. A replay emits nothing twice. If a step fails or is
        interrupted, its values are marked as superseded. In an ordinary call, the value is checked and discarded.

        Args:
            value: Anything that can be serialized as JSON, such as a token, a dict or a model.

        Raises:
            TypeError: The value cannot be serialized as JSON.
            MessageTooLarge: The value exceeds 256 KiB, or the job's output would exceed 32 MiB.
            UsageError: Several steps are running, and this thread has not inherited the context variables of any.
        """
        from zmesh.functions.jobs.output.batches import encode_emitted

        self._call.emit(encode_emitted(value))

    @overload
    def step(self, work: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]: ...
    @overload
    def step(self, work: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]: ...
    def step(self, work: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
        """Call a function and record its outcome, so that a replay skips the call: ``await context.step(pay, order)``.

        On replay, a step is matched by its function's qualified name, its arguments, and the number of identical steps
        before it. Its changes to the arguments are recorded too. Outside a job, this method just calls ``work``.

        Args:
            work: A local or remote function, followed by its arguments. A sync function runs in a thread.

        Returns:
            A copy of the function's result. An exception is recorded too, and raised again on replay. If that exception
            makes the job fail, a retry of the job runs the step again.

        Raises:
            UsageError: The step cannot be recorded, for example because its result cannot be serialized.
            MessageTooLarge: The result is too large to store.
        """
        return self._step(None, NO_RETRIES, work, *args, **kwargs)

    def step_with(
        self,
        *,
        id: str | None = None,  # noqa: A002  # as in JobStatus
        retries: int = 0,
        backoff_s: float | tuple[float, float] | None = None,
    ) -> StepCaller:
        """Return ``step`` with options, as in ``await context.step_with(id="charge", retries=3)(charge, order)``.

        Args:
            id: Identifies the step on replay, so that its function and its arguments may change while jobs run.
            retries: How often the step is retried after an exception.
            backoff_s: The delay before the first retry, by default 1 s. It doubles with each retry until it reaches
                5 minutes; a pair such as ``(30, 3600)`` also sets that maximum. Jitter shortens each delay by up to a
                quarter. A job uses no concurrency slot during the delay.

        Raises:
            UsageError: An option is invalid, or ``backoff_s`` is given without ``retries``.
        """
        return partial(self._step, _checked_id(id, "a step"), checked_retry_policy(retries, backoff_s))

    def _step(
        self, step_id: str | None, retry_policy: RetryPolicy, work: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Coroutine[Any, Any, Any]:
        self._check_loop("step")
        # ``load_cached`` is a cached import.
        return self._call.step(load_cached("zmesh.functions.steps").Step(work, args, kwargs, step_id, retry_policy))

    @overload
    def input(
        self, question: str, *, id: str | None = None, timeout_s: float | None = None
    ) -> Coroutine[Any, Any, str]: ...
    @overload
    def input(
        self, question: str, kind: type[R], *, id: str | None = None, timeout_s: float | None = None
    ) -> Coroutine[Any, Any, R]: ...
    @overload
    def input(
        self, question: str, kind: object, *, id: str | None = None, timeout_s: float | None = None
    ) -> Coroutine[Any, Any, Any]: ...
    def input(
        self,
        question: str,
        kind: object = str,
        *,
        id: str | None = None,  # noqa: A002  # as in JobStatus
        timeout_s: float | None = None,
    ) -> Coroutine[Any, Any, Any]:
        """Suspend the job until ``Job.answer`` provides a value, and return it: ``await context.input("Ship?", bool)``.

        The answer is checkpointed like a step. The job does not use a concurrency slot while it waits, and can wait for
        only one answer at a time.

        Args:
            question: The prompt, which appears in the job's status.
            kind: The type of the answer.
            id: The ``question_id``, under which the question can be answered before it is asked.
            timeout_s: How long to wait, counted from when the first attempt asked, or None for no limit.

        Raises:
            TimeoutError: Nobody answered in time. This is the built-in exception, not ``RequestTimeout``.
            MessageTooLarge: The question is too large to store.
            UsageError: An argument is invalid, or the function is not running as a job.
        """
        from zmesh.functions.context import Question

        self._check_loop("input")
        if not question or not isinstance(question, str):
            raise UsageError(f"the question that a job asks must be a non-empty string, not {question!r:.100}")
        if timeout_s is not None and not (is_number(timeout_s) and timeout_s <= MAX_SLEEP_S):
            raise UsageError(f"timeout_s={timeout_s!r:.100} must be a number of seconds, or None")
        question_id = _checked_id(id, "a question")
        try:
            reader = reader_of(kind)
            return self._call.input(Question(question, reader, answer_schema(reader), question_id, timeout_s))
        except Mismatch as error:
            raise UsageError(f"an answer of the type {name_of(kind)} cannot be serialized: {error}") from None

    def sleep(self, seconds: float) -> Coroutine[Any, Any, None]:
        """Sleep durably: the wake-up time is recorded, so a replay sleeps only for the time that remains.

        The job does not use a concurrency slot while it sleeps. Raises ``UsageError`` if ``seconds`` is not a number.
        """
        self._check_loop("sleep")
        if not is_number(seconds) or seconds > MAX_SLEEP_S:
            raise UsageError(f"sleep() takes a number of seconds, such as delta.total_seconds(), not {seconds!r:.100}")
        return self._call.sleep(max(0.0, seconds))

    def key(self, name: str = "") -> str:
        """Return an idempotency key: a string that is unique to this job, and the same in each of its attempts.

        Pass the key to an external service that must not act twice: ``step(charge, amount, context.key("pay"))``.
        Within one attempt, each further call with the same name returns a different key.
        """
        return self._call.key(str(name))

    def _is_on_loop(self) -> bool:
        return get_ident() == self._loop_thread

    def _check_loop(self, what: str) -> None:
        if not self._is_on_loop():
            raise UsageError(f"context.{what} must be awaited: define the function with 'async def'")


def _checked_id(given: object, what: str) -> str | None:
    if given is None or (isinstance(given, str) and 0 < len(given) <= MAX_ID_CHARS and given.isprintable()):
        return given
    raise UsageError(
        f"the id of {what} must be a string of 1 to {MAX_ID_CHARS} printable characters, not {given!r:.100}"
    )
