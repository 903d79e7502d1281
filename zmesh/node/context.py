"""``Context``: what a function knows of the call or the job that it runs for.

A caller imports the function, and with it this class. So that an attached client starts quickly, this module imports
what only a serving node needs where it is used.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Generator
from threading import get_ident
from typing import TYPE_CHECKING, Any, Final, ParamSpec, Protocol, TypeVar, overload

from zmesh.base.lazy import forward_reference
from zmesh.base.model import is_number
from zmesh.base.public import exported_from
from zmesh.errors import UsageError
from zmesh.functions.encoding import Mismatch, name_of, readable, reader_of
from zmesh.functions.schemas import schema_of
from zmesh.functions.signatures import ContextParameter

if TYPE_CHECKING:
    from zmesh.functions.context import Invocation
    from zmesh.node.network import AgentNetwork
else:
    AgentNetwork = forward_reference("AgentNetwork")

MAX_WAITING_REPORTS: Final = 64  # from a thread to the loop; beyond them, the oldest are dropped
MAX_SLEEP_S: Final = 100 * 365 * 24 * 3600
P = ParamSpec("P")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)


class _Done:
    """Awaiting this does nothing, and so does forgetting to."""

    def __await__(self) -> Generator[Any, None, None]:
        yield from ()


_DONE: Final = _Done()


@exported_from("zmesh")
class Context(ContextParameter):
    """The call or job that a function runs for. zmesh fills a first parameter of this type, unseen by callers."""

    def __init__(self, network: AgentNetwork, call: Invocation) -> None:
        self._network = network
        self._call = call
        self._loop_thread = get_ident()
        self._reports: deque[tuple[float | None, str]] = deque(maxlen=MAX_WAITING_REPORTS)
        self._is_reporting = False

    @property
    def network(self) -> AgentNetwork:
        """The network that serves the function. Calls made through it end no later than this one."""
        return self._network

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
        from zmesh.messaging.protocol.frames import checked_progress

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
        from zmesh.functions.steps import Step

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
            raise UsageError(f"the question that a job asks must be a non-empty string, not {question!r:.100}")
        try:
            return self._call.input(question, reader_of(kind), schema_of(readable(kind)))
        except Mismatch as error:
            raise UsageError(f"an answer of the type {name_of(kind)} cannot be serialized: {error}") from None

    def sleep(self, seconds: float) -> Coroutine[Any, Any, None]:
        """Sleep, for days if need be. The end is recorded, and the job does not use a concurrency slot meanwhile.

        Raises ``UsageError``.
        """
        self._check_loop("sleep")
        if not is_number(seconds) or seconds > MAX_SLEEP_S:
            raise UsageError(f"sleep() takes a number of seconds, such as delta.total_seconds(), not {seconds!r:.100}")
        return self._call.sleep(max(0.0, seconds))

    def key(self, name: str = "") -> str:
        """An idempotency key: a string that is unique to this job and this point in it, and the same in each attempt.

        Pass it to a step that calls a service which must not act twice: ``step(charge, amount, context.key("pay"))``.
        Each further call with the same ``name`` gives another key.
        """
        return self._call.key(str(name))

    def _check_loop(self, what: str) -> None:
        if get_ident() != self._loop_thread:
            raise UsageError(f"context.{what} must be awaited: define the function with 'async def'")


class _NoContext:
    """For type checkers: only ``object`` and ``Any`` accept it."""


class TakesAnything(Protocol[P, R_co]):
    """For type checkers: a function whose first parameter is ``object`` or ``Any``, with all its parameters."""

    @overload
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R_co: ...
    @overload
    def __call__(self, first: _NoContext, /, *args: Any, **kwargs: Any) -> R_co: ...
