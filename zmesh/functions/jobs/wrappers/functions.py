"""``as_step``: wraps a function so that each call is a step of the job that makes it."""

from __future__ import annotations

import annotationlib
import asyncio
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from functools import wraps
from typing import Any, overload

from zmesh.base.process.threads import in_thread
from zmesh.base.public import exported_from
from zmesh.base.signatures import declared_signature
from zmesh.errors import UsageError
from zmesh.functions.context import RUNNING_JOB
from zmesh.functions.jobs.execution import Execution, JobScope
from zmesh.functions.jobs.replay.scope import SCOPE
from zmesh.functions.signatures import context_parameter
from zmesh.functions.steps import Step


@overload
def as_step[R](function: Callable[..., Awaitable[R]], /) -> Callable[..., Coroutine[Any, Any, R]]: ...
@overload
def as_step[R](function: Callable[..., R], /) -> Callable[..., Coroutine[Any, Any, R]]: ...
@exported_from("zmesh")
def as_step(function: Any, /) -> Any:
    """Make each call of a function a step of the calling job, for example when an agent framework calls a tool.

        agent = Agent(model, tools=[zmesh.as_step(search), zmesh.as_step(mesh.remote(weather))])

    A replay matches the step by the function's name and its arguments, but ignores timestamps, message ids and API
    clients. Instances in its result keep their classes, even without an annotation. Outside a job, nothing is recorded.

    Args:
        function: A sync or async function, or a remote. If its first parameter is a ``zmesh.Context``, zmesh supplies
            that argument and hides the parameter. Such a function can only be called in a job.

    Returns:
        An async function with the same name, docstring and parameters.

    Raises:
        UsageError: The argument is a generator function, or is not a function.
    """
    is_generator = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
    if is_generator or not (callable(function) and hasattr(function, "__name__")):
        raise UsageError(
            f"as_step() takes a named function that returns its result, not {function!r:.100}. For a tool, put "
            "@zmesh.as_step below the framework's decorator"
        )
    name = function.__name__
    context_name, context_class = context_parameter(function)

    # ``updated=()`` keeps the attributes of ``function``, which may be a remote, from being copied to the wrapper.
    @wraps(function, updated=())
    async def wrapper(*args: Any, **kwargs: Any) -> Any:
        caller = calling_job(name)
        if caller is not None:
            job, scope = caller
            if context_class:
                context = context_class(scope.attempt.context.server.network, job)
                args = (context, *args)
            return await job.step(Step(function, args, kwargs, name, is_wrapped=True))

        # Outside a job, the function is simply called.
        if context_name:
            raise UsageError(f"{name} takes a zmesh.Context, so only a job can call it: start its caller with spawn")
        # A sync function runs in the thread. An async one only creates its coroutine there, which is awaited here.
        result = await in_thread(function, *args, **kwargs)
        return await result if inspect.isawaitable(result) else result

    if context_name:
        # Hide the context parameter from frameworks that inspect the function.
        signature = declared_signature(function)
        vars(wrapper)["__signature__"] = signature.replace(parameters=list(signature.parameters.values())[1:])

    def annotate(wanted: int, /) -> dict[str, Any]:
        annotations = annotationlib.get_annotations(function, format=annotationlib.Format(wanted))
        return {key: hint for key, hint in annotations.items() if key != context_name}

    # ``wraps`` copies only this function, so it loses the annotations of anything that has stored them as a dict.
    wrapper.__annotate__ = annotate  # type: ignore[attr-defined]  # every function has it
    return wrapper


def calling_job(step_name: str) -> JobScope | None:
    """The job that records the current call. Raises ``UsageError`` if a job makes the call but cannot record it."""
    job = RUNNING_JOB.get()
    # The scope is the part of the job that is running: a step, or the job's own function, whose scope has an empty id.
    scope = SCOPE.get()
    if not isinstance(job, Execution) or scope is None:
        return None
    # Return the job even if its attempt has stopped. The step is then cancelled, so that a leftover task cannot
    # continue without being recorded.
    if scope.attempt.lifecycle.loop is asyncio.get_running_loop():
        return JobScope(job, scope)
    # The call comes from another event loop. Inside a step, that is fine, because the step's own result is recorded.
    is_inside_step = scope.id != ""
    if is_inside_step:
        return None
    raise UsageError(
        f"the step {step_name} must run on its job's event loop: define the job with 'async def', and await the call "
        "instead of using run_sync or asyncio.run"
    )
