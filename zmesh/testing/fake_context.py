"""``FakeContext``: a ``Context`` for unit tests, which needs no mesh and never waits."""

from __future__ import annotations

import asyncio
import hashlib
import inspect
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from functools import partial
from typing import Any, NoReturn

import msgspec

from zmesh.base.interpreter.internals import running_loop
from zmesh.base.public import exported_from
from zmesh.errors import UsageError
from zmesh.functions.context import Invocation, Question
from zmesh.functions.steps import Step
from zmesh.messaging.mailboxes.handlers import is_coroutine_function
from zmesh.messaging.protocol.frames import checked_progress
from zmesh.node.context import DONE, Context
from zmesh.serialization.encoding import Mismatch


@exported_from("zmesh.testing")
class FakeContext(Context):
    """Pass this to a function in place of its ``Context``, and then check what the function did.

        context = FakeContext(answers=[True])
        assert asyncio.run(refund(context, 500)) == "refunded"
        assert context.steps == ["pay_back"]

    Steps run as in a job: their arguments must be serializable, and their results must match their annotations. Sleeps
    and the backoff of a step's retries take no time.
    """

    def __init__(
        self,
        *,
        answers: Iterable[object] = (),
        stubs: Mapping[str, Callable[..., object]] | None = None,
        job_id: str = "test-job",
        caller: str = "test",
    ) -> None:
        """Create a context with scripted answers and stubbed steps.

        ``input`` returns the ``answers`` in turn. An answer that is an exception, such as ``TimeoutError()``, is raised
        instead.

        ``stubs`` maps a step's id, or else the name of its function, to the function that runs in its place.
        Raises ``UsageError``.
        """
        if isinstance(answers, str | Mapping) or not isinstance(answers, Iterable):
            raise UsageError(f"answers={answers!r:.100} must be a list with one answer for each question")
        for name, stub in (stubs or {}).items():
            if not callable(stub):
                raise UsageError(f"the stub for {name!r} must be a function with the parameters of that step")
        job = _ScriptedJob(answers, stubs or {}, job_id, caller)
        self._job = job
        # The inherited methods forward to ``_call``. ``_job`` is the same object, with its exact type.
        self._call = job
        self.steps: list[str] = job.steps
        """The id or function name of each step, in the order in which the steps started."""
        self.sleeps: list[float] = job.sleeps
        """The duration of each call of ``sleep``, in seconds."""
        self.questions: list[str] = job.questions
        """The prompt of each call of ``input``."""
        self.reports: list[tuple[float | None, str]] = []
        """The fraction and text of each call of ``progress``."""
        self.output: list[Any] = job.output
        """The value of each call of ``emit``, as plain JSON data."""

    @property
    def network(self) -> NoReturn:
        """Raises ``UsageError``, because there is no mesh."""
        raise UsageError("a FakeContext has no network: stub the step that uses it, or use the local_mesh fixture")

    def progress(self, fraction: float | None = None, text: str = "") -> Awaitable[None]:
        """Add a report to ``reports``. Raises ``UsageError``."""
        checked_progress(fraction, text)
        self.reports.append((fraction, text))
        # ``DONE`` is an awaitable that is already complete, so awaiting the result is optional.
        return DONE

    def cancel(self) -> None:
        """Set ``is_cancelled`` and ``is_stopping``. To interrupt an ``async def``, cancel its task too."""
        self._job.cancel()

    def _is_on_loop(self) -> bool:
        return running_loop() is not None


class _ScriptedJob(Invocation):
    """A job without a store, a worker or a clock."""

    def __init__(
        self, answers: Iterable[object], stubs: Mapping[str, Callable[..., object]], job_id: str, caller: str
    ) -> None:
        self.job_id = job_id
        self.steps: list[str] = []
        self.sleeps: list[float] = []
        self.questions: list[str] = []
        self.output: list[Any] = []
        self._answers = deque(answers)
        self._stubs = stubs
        self._caller = caller
        self._keys: Counter[str] = Counter()
        self._is_cancelled = False

    @property
    def caller(self) -> str:
        return self._caller

    @property
    def is_stopped(self) -> bool:
        return False

    @property
    def is_cancelled(self) -> bool:
        return self._is_cancelled

    def cancel(self) -> None:
        self._is_cancelled = True

    def emit(self, json: bytes) -> None:
        self.output.append(msgspec.json.decode(json))

    def key(self, name: str) -> str:
        """Return an idempotency key, which differs for each call, but is the same in each run of the test."""
        self._keys[name] += 1
        return hashlib.blake2b(ascii((self.job_id, name, self._keys[name])).encode(), digest_size=16).hexdigest()

    def step(self, step: Step) -> Coroutine[Any, Any, Any]:
        # Reading the identity raises an error for arguments that a job would refuse.
        _ = step.identity
        # The step must see its arguments as they are now, even if the job changes them before it awaits the step.
        step.remember_arguments()
        self.steps.append(step.name)
        return self._run(step)

    async def _run(self, step: Step) -> Any:
        # If the job has changed an argument, the step gets a copy with the old contents. ``merge_copies`` then applies
        # the step's own changes to the original.
        step.copy_changed_arguments()
        try:
            return await self._run_with_retries(step)
        finally:
            step.merge_copies()

    async def _run_with_retries(self, step: Step) -> Any:
        failures = 0
        while True:
            try:
                result = await self._run_once(step)
            except Exception:
                failures += 1
                if failures > step.retry_policy.retries:
                    raise
            else:
                # A real job also returns a deserialized copy of the result.
                return step.read(step.write(result))

    async def _run_once(self, step: Step) -> Any:
        call = step.call
        function: Any = self._stubs.get(step.name, call.func)
        call = partial(function, *call.args, **call.keywords)
        if is_coroutine_function(function):
            result = call()
        else:
            result = await asyncio.to_thread(_without_stop_iteration, call)
        return await result if inspect.isawaitable(result) else result

    def sleep(self, seconds: float) -> Coroutine[Any, Any, None]:
        self.sleeps.append(seconds)
        return asyncio.sleep(0)

    async def input(self, question: Question) -> Any:
        self.questions.append(question.text)
        if not self._answers:
            raise UsageError(f"no answer is left for {question.text!r:.100}: add one to FakeContext(answers=[...])")
        answer = self._answers.popleft()
        if isinstance(answer, BaseException):
            raise answer
        try:
            # Serialize and deserialize the answer, which validates it against the question's type.
            return question.reader.read(question.reader.writer.write(answer), as_json=False)
        except Mismatch as error:
            raise UsageError(f"{answer!r:.100} is not a valid answer to {question.text!r:.100}: {error}") from None


def _without_stop_iteration(call: Callable[[], object]) -> object:
    """Call ``call``, and turn ``StopIteration`` into ``RuntimeError``.

    An exhausted mock raises ``StopIteration``. A future cannot carry that, so the test would hang.
    """
    try:
        return call()
    except StopIteration as error:
        raise RuntimeError(f"the step raised {error!r}") from error
