"""``JobOptions``: the priority, start time and time limit that a caller gives to one job; and ``RetryPolicy``.

Attached clients import this module, so it must stay free of asyncio and of the Raft store.

A caller gives the options to a *remote*, the proxy that ``mesh.remote()`` returns for calling or spawning a function.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Mapping
from datetime import datetime
from math import ceil
from typing import Any, Final, NamedTuple

from zmesh.base.backoff import Backoff
from zmesh.base.model import Capability, Choice, MessagePriority, is_number
from zmesh.errors import UsageError
from zmesh.functions.jobs.status import JobStatus
from zmesh.messaging.validation import check_seconds

JOB_ONLY_OPTIONS: Final = ("delay_s", "start_at", "time_limit_s")
# A larger number of seconds is most likely a timestamp.
MAX_SECONDS: Final = 10 * 365 * 24 * 3600
DEFAULT_BACKOFF: Final = Backoff(1.0, 300.0)
# The gateway puts this tag on a job whose client may shorten the function's time limit, but not extend it.
CAPPED_TAG: Final = "time_limit_capped"
# The options that apply only to calls, each with advice for jobs. ``idempotent`` is not among them, because every job
# resumes on another worker if its own is lost.
_CALL_ONLY_OPTIONS: Final = {
    "timeout_s": "use time_limit_s= to limit the job, or result(timeout_s=) to limit the wait for it",
    "idle_timeout_s": "use time_limit_s= to limit the job",
    "on_progress": "use job.watch()",
    "hedge_after_s": "spawn through a remote without it",
    "ahead": "spawn through a remote without it",
    "resume": "spawn through a remote without it",
    "wait_for_ready": "a job always waits for a worker",
}


class JobOptions(NamedTuple):
    """The validated options of one job. ``CallOptions`` documents each field."""

    priority: MessagePriority = MessagePriority.NORMAL
    delay_s: float | None = None
    start_at: datetime | None = None
    time_limit_s: float | None = None

    def start_ms(self, now_ms: int) -> int:
        """The job's start time; 0 if it has none."""
        if self.start_at is not None:
            return max(0, ceil(self.start_at.timestamp() * 1000))
        return now_ms + ceil(self.delay_s * 1000) if self.delay_s else 0


class RetryPolicy(NamedTuple):
    """How often a job or a step is retried after an exception, and how long it waits before each retry."""

    retries: int = 0
    backoff: Backoff = DEFAULT_BACKOFF

    def delay_ms(self, failures: int, identity: str) -> int:
        """Return the delay before the next retry.

        The jitter is derived from the identity of the job or step, so it is the same in each run of a simulation.
        """
        import random  # Only workers need it, and a client starts sooner without it.

        seed = ascii((identity, failures))
        return ceil(self.backoff.pause_s(failures, random.Random(seed)) * 1000)


NO_OPTIONS: Final = JobOptions()
NO_RETRIES: Final = RetryPolicy()


def checked_retry_policy(retries: int, backoff_s: float | tuple[float, float] | None) -> RetryPolicy:
    """Build a policy from the user's options. Raises ``UsageError`` if they are invalid."""
    if type(retries) is not int or retries < 0:
        raise UsageError(f"retries={retries!r:.60} must be a non-negative integer")
    if backoff_s is None:
        return RetryPolicy(retries)
    if not retries:
        raise UsageError("backoff_s applies only to retries: add retries=, or omit it")
    match backoff_s:
        case int() | float() if is_number(backoff_s) and 0 < backoff_s <= MAX_SECONDS:
            return RetryPolicy(retries, Backoff(backoff_s, max(backoff_s, DEFAULT_BACKOFF.longest_s)))
        case (first_s, longest_s) if all(map(is_number, backoff_s)) and 0 < first_s <= longest_s <= MAX_SECONDS:
            return RetryPolicy(retries, Backoff(first_s, longest_s))
    raise UsageError(
        f"backoff_s={backoff_s!r:.60} must be the first delay in seconds, such as 30, or the first and the longest "
        "delay, such as (30, 3600). A delay must be positive, and at most 10 years"
    )


def checked_job_options(given: Mapping[str, Any]) -> JobOptions:
    """Pick the options of a job from those of a remote. Raises ``UsageError``."""
    priority, delay_s, start_at, time_limit_s = map(given.get, JobOptions._fields)
    if priority is not None and type(priority) is not MessagePriority:
        raise UsageError(f"priority={priority!r:.60} must be a zmesh.MessagePriority: LOW, NORMAL, HIGH or CRITICAL")
    if delay_s is not None and not (is_number(delay_s) and 0 <= delay_s <= MAX_SECONDS):
        raise UsageError(
            f"delay_s={delay_s!r:.60} must be a number of seconds from 0 to 10 years; for a point in time, use start_at"
        )
    if start_at is not None and not (isinstance(start_at, datetime) and start_at.utcoffset() is not None):
        raise UsageError(
            f"start_at={start_at!r:.100} must be a datetime with a time zone, such as datetime(2030, 1, 1, tzinfo=UTC)"
        )
    if delay_s is not None and start_at is not None:
        raise UsageError("delay_s and start_at both set the job's start time: pass only one of them")
    return JobOptions(
        MessagePriority.NORMAL if priority is None else priority,
        None if delay_s is None else float(delay_s),
        start_at,
        checked_time_limit(time_limit_s),
    )


def checked_time_limit(time_limit_s: float | None) -> float | None:
    """Return a time limit as a float. Raises ``UsageError`` if it is invalid."""
    check_seconds(time_limit_s=time_limit_s)
    if time_limit_s is not None and time_limit_s > MAX_SECONDS:
        raise UsageError(f"time_limit_s={time_limit_s!r:.60} is more than 10 years: pass a duration in seconds")
    return None if time_limit_s is None else float(time_limit_s)


def attempt_time_limit(job: JobStatus, function_limit_s: float | None) -> float | None:
    """The time limit of a job's attempt, on a worker whose function has this limit."""
    if job.time_limit_s and function_limit_s and CAPPED_TAG in job.tags:
        return min(job.time_limit_s, function_limit_s)
    return job.time_limit_s or function_limit_s


def spawn_options(function: str, given: Mapping[str, Any]) -> JobOptions:
    """The options for ``spawn`` through a remote that has these options. Raises ``UsageError``.

    Options that apply only to calls cause a warning and not an error, because programs may use one remote for both
    calls and jobs. They are an error only if the remote also has job options, and so cannot make calls.
    """
    if not given:
        return NO_OPTIONS
    any_worker = Capability(function, Choice.LEAST_OUTSTANDING)
    if given.get("to") not in (None, any_worker):
        is_named = isinstance(given["to"], Capability) and given["to"].node is not None
        option = "node" if is_named else "to"
        raise UsageError(
            f"{option}= cannot be used with jobs, because a job runs on any free worker: omit it, or serve the "
            "function under another name"
        )
    for name, remedy in _CALL_ONLY_OPTIONS.items():
        if name in given:
            problem = f"{name}= applies to calls of {function}, but not to its jobs: {remedy}"
            has_job_options = call_refusal(function, given) != ""
            if has_job_options:
                raise UsageError(problem)
            warnings.warn(problem, FutureWarning, stacklevel=_user_stack_level())
    return checked_job_options(given)


def call_refusal(function: str, given: Mapping[str, Any]) -> str:
    """Return an error message if these options are only for jobs, so that a call must fail. Otherwise, return ""."""
    for name in JOB_ONLY_OPTIONS:
        if name in given:
            return f"{name}= applies only to jobs: start {function} with spawn(), or omit the option"
    return ""


def _user_stack_level() -> int:
    """The ``stacklevel`` that attributes a warning to the first caller outside zmesh."""
    level = 1
    frame = sys._getframe(1)
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith("zmesh."):
        frame = frame.f_back
        level += 1
    return level
