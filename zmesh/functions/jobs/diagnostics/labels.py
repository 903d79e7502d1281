"""Labels: stack frames that are named after the job whose code they call.

While a C function holds the GIL, a hung worker cannot report which job it is running. But ``faulthandler`` can still
print the function names of all stack frames. So a job's tasks and threads are called through a trivial wrapper function
whose name is the label: "job UID RETRIES FIRST_BACKOFF LONGEST_BACKOFF DEADLINE FUNCTION". The worker's supervisor
finds the job by reading that name in the stack dump.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from types import FunctionType
from typing import Any, Final, NamedTuple

from zmesh.base.backoff import Backoff
from zmesh.base.interpreter.internals import LABEL_PREFIX
from zmesh.functions.jobs.options import RetryPolicy

_label: Final = ContextVar("zmesh_job_label", default=LABEL_PREFIX)


class Label(NamedTuple):
    uid: str  # This identifies the job.
    # The supervisor reports the retry policy with a hung job. It imports no user code, so it cannot look that up.
    policy: RetryPolicy
    deadline: float  # The attempt reaches its time limit at this time of the node's clock.
    function: str


def set_label(uid: str, policy: RetryPolicy, deadline: float, function: str) -> None:
    """Set the name that ``labelled`` uses in the current task, and in the tasks that it starts."""
    backoff = policy.backoff
    _label.set(f"{LABEL_PREFIX}{uid} {policy.retries} {backoff.first_s} {backoff.longest_s} {deadline} {function}")


def read_label(name: str) -> Label | None:
    """Parse the name of a stack frame. Returns None if the name is not a label."""
    match name.split(maxsplit=6):
        # The first word is ``LABEL_PREFIX``.
        case ["job", uid, retries, first_s, longest_s, deadline, function]:
            policy = RetryPolicy(int(retries), Backoff(float(first_s), float(longest_s)))
            return Label(uid, policy, float(deadline), function)
    return None


def labelled(function: Callable[..., Any]) -> Callable[..., Any]:
    """A copy of ``run_call`` or ``run_awaitable`` that is named after the current job."""
    return FunctionType(function.__code__.replace(co_name=_label.get()), globals())


def run_call(call: Callable[..., Any], *args: object) -> Any:
    return call(*args)


async def run_awaitable(awaitable: Awaitable[Any]) -> Any:
    return await awaitable
