"""The HTTP API of jobs, below ``/v1/jobs``.

Each handler parses its request, and calls ``ClientJobs``, which checks the rights. A lookup gives a ``ClientJob``
handle. The handlers' docstrings appear in the
OpenAPI document.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import AsyncGenerator
from datetime import datetime
from typing import Annotated, Any, Final, Literal
from urllib.parse import quote

from msgspec import Meta, Struct
from starlette.requests import Request
from starlette.responses import Response

from zmesh import (
    JobAttempt,
    JobCounts,
    JobOutput,
    JobSchedule,
    JobState,
    JobStatus,
    JobStep,
    MessagePriority,
    RequestTimeout,
    UnknownJob,
    UsageError,
)
from zmesh.functions.jobs.queries.filters import unknown_function_warning
from zmesh.gateway.http.context import audited_call, caller_of, gateway_of
from zmesh.gateway.http.operations import QueryParams, operation
from zmesh.gateway.http.rest import NoParams, Seconds, json_response, payload_response, read_body
from zmesh.gateway.http.sse import Events, event, event_stream, while_connected
from zmesh.gateway.services.jobs import BulkAction, ClientFilters, ClientJob, ClientJobs
from zmesh.gateway.services.payloads import for_message

_DATE_TIME: Final = {"format": "date-time"}
# In a query, "+" stands for a space. This finds a UTC offset that has lost its sign in that way.
_UNESCAPED_PLUS: Final = re.compile(r"(:[\d.]+) (\d\d(?::?\d\d)?)$")


def _parse_time(name: str, text: str | None) -> datetime | None:
    if text is None:
        return None
    with contextlib.suppress(ValueError):
        moment = datetime.fromisoformat(_UNESCAPED_PLUS.sub(r"\1+\2", text.upper()))
        if moment.tzinfo is not None:
            return moment
    raise UsageError(
        f"{name} must be a time with an offset, such as 2030-05-31T14:30Z or 2030-05-31T14:30+02:00, not {text!r:.80}"
    )


class FilterParams(QueryParams, frozen=True):
    function: Annotated[str | None, Meta(description="only the jobs of this function")] = None
    state: Annotated[JobState | None, Meta(description="only the jobs in this state")] = None
    since: Annotated[
        str | None, Meta(description="only jobs spawned at or after this time", extra_json_schema=_DATE_TIME)
    ] = None
    until: Annotated[
        str | None, Meta(description="only jobs spawned before this time", extra_json_schema=_DATE_TIME)
    ] = None

    def filters(self) -> ClientFilters:
        return {
            "state": self.state,
            "since": _parse_time("since", self.since),
            "until": _parse_time("until", self.until),
        }


class BulkParams(FilterParams, frozen=True):
    dry_run: Annotated[bool, Meta(description="only count the jobs")] = False


class JobsParams(FilterParams, frozen=True):
    id_prefix: Annotated[str, Meta(description="only the jobs whose ids begin with this")] = ""
    id: Annotated[str | None, Meta(description="only the job with this id, if you do not know its function")] = None
    count: Annotated[int, Meta(ge=1, le=1000, description="maximum number of results")] = 100
    before: Annotated[str, Meta(description="the cursor of the last job on the previous page")] = ""


class SpawnParams(QueryParams, frozen=True):
    id: Annotated[
        str | None, Meta(description="idempotency key: submitting the same id again returns the same job")
    ] = None
    priority: Annotated[
        Literal["low", "normal", "high", "critical"], Meta(description="queued jobs with a higher priority start first")
    ] = "normal"
    delay_s: Annotated[
        Annotated[float, Meta(ge=0)] | None, Meta(description="start no earlier than after this delay")
    ] = None
    start_at: Annotated[
        str | None, Meta(description="start no earlier than this time", extra_json_schema=_DATE_TIME)
    ] = None
    time_limit_s: Annotated[Seconds | None, Meta(description="fail an attempt that takes longer")] = None


class ResultParams(QueryParams, frozen=True):
    timeout_s: Annotated[Seconds | None, Meta(description="how long to wait for the job to finish")] = None


class OutputParams(QueryParams, frozen=True):
    after: Annotated[int, Meta(ge=0, description="start after this position, unless Last-Event-ID is set")] = 0


class AnswerParams(QueryParams, frozen=True):
    question_id: Annotated[str | None, Meta(description="fail if the job has moved on to another question")] = None
    early: Annotated[bool, Meta(description="the job need not have asked the question with this id yet")] = False


class CancelParams(QueryParams, frozen=True):
    children: Annotated[bool, Meta(description="also cancel the jobs that this job has spawned")] = True


class BulkCancelParams(BulkParams, frozen=True):
    children: Annotated[bool, Meta(description="also cancel the jobs that these jobs have spawned")] = True


class Spawned(Struct, frozen=True):
    """A job that the mesh has stored. ``is_new`` is false if its id was used before."""

    function: str
    id: str
    is_new: bool
    state: JobState


class BulkResult(Struct, frozen=True, omit_defaults=True):
    """How many jobs were changed, in total and by function; in a dry run, how many would be."""

    count: int
    functions: dict[str, int]
    dry_run: bool
    # The warning is set if the function is unknown.
    warning: str = ""


def _jobs(request: Request) -> ClientJobs:
    return ClientJobs(caller_of(request))


async def _job(request: Request) -> ClientJob:
    return await _jobs(request).job(request.path_params["id"], request.path_params["function"])


def _raw_json_response(request: Request, data: bytes) -> Response:
    return payload_response(request, data, {"Content-Type": "application/json"})


@operation("GET", "/v1/jobs", JobsParams, list[JobStatus])
async def jobs(request: Request, params: JobsParams) -> Response:
    """Your jobs, newest first; all jobs if you may administer the mesh."""
    filters = params.filters()
    if params.id is not None:
        if params.since is not None or params.until is not None or params.id_prefix:
            raise UsageError("id selects one job, so it cannot be combined with since, until or id_prefix")
        try:
            status = (await _jobs(request).job(params.id, params.function)).status_at_lookup
        except UnknownJob:
            return json_response([])
        return json_response([status] if params.state in (None, status.state) else [])
    found = await _jobs(request).list(
        params.function, id_prefix=params.id_prefix, limit=params.count, before=params.before, **filters
    )
    return json_response(found)


@operation("POST", "/v1/bulk-jobs/retry", BulkParams, BulkResult)
async def retry_jobs(request: Request, params: BulkParams) -> Response:
    """Retry all failed jobs that match, or those in another state. At least one filter is required."""
    # Without the filter ``state``, only failed jobs are retried.
    return await _change_all(request, "retry", params)


@operation("POST", "/v1/bulk-jobs/cancel", BulkCancelParams, BulkResult)
async def cancel_jobs(request: Request, params: BulkCancelParams) -> Response:
    """Cancel all unfinished jobs that match. At least one filter is required."""
    return await _change_all(request, "cancel", params, children=params.children)


async def _change_all(request: Request, action: BulkAction, params: BulkParams, *, children: bool = True) -> Response:
    if params.function is not None:
        # Check the right to call ("ask") the function before reading the body.
        caller_of(request).check("ask", params.function)
    # Refuse a body. If it contained filters, ignoring them would change too many jobs.
    if (await read_body(request)).strip() not in (b"", b"{}"):
        raise UsageError("this request takes no body: pass the filters and dry_run as query parameters")
    jobs = _jobs(request)
    counts = await jobs.change_all(
        action, params.function, dry_run=params.dry_run, children=children, **params.filters()
    )
    warning = ""
    if params.function is not None and not counts:
        names = (each.function for each in await gateway_of(request).network.jobs.counts())
        warning = unknown_function_warning(params.function, [*filter(jobs.may_see_function, names)])
    return json_response(BulkResult(sum(counts.values()), counts, params.dry_run, warning))


@operation("GET", "/v1/job-schedules", NoParams, list[JobSchedule])
async def job_schedules(request: Request, _: NoParams) -> Response:
    """The cron schedules of all functions, with their last and next runs."""
    return json_response(await _jobs(request).schedules())


@operation("GET", "/v1/job-counts", NoParams, list[JobCounts])
async def job_counts(request: Request, _: NoParams) -> Response:
    """How many jobs each function has in each state, and why no worker can take them."""
    return json_response(await _jobs(request).counts())


@operation("POST", "/v1/jobs/{function}", SpawnParams, Spawned, status=202, takes_json=True)
async def spawn(request: Request, params: SpawnParams) -> Response:
    """Start a job of a durable function, with its arguments as one JSON object."""
    function = request.path_params["function"]
    # Check the right to call ("ask") the function before reading the body.
    caller_of(request).check("ask", function)
    # This keeps the client from naming Python classes in the arguments.
    arguments = for_message(await read_body(request))
    with audited_call(request, function, "--spawn"):
        job = await _jobs(request).spawn(
            function,
            arguments,
            job_id=params.id,
            priority=MessagePriority[params.priority.upper()],
            delay_s=params.delay_s,
            start_at=_parse_time("start_at", params.start_at),
            time_limit_s=params.time_limit_s,
        )
    response = json_response(Spawned(job.function, job.id, job.is_new, job.status_at_lookup.state), 202)
    path = "/".join(quote(each, safe=":") for each in (job.function, job.id))
    response.headers["Location"] = f"{quote(request.scope.get('root_path', ''))}/v1/jobs/{path}"
    return response


@operation("GET", "/v1/jobs/{function}/{id}", NoParams, JobStatus)
async def job(request: Request, _: NoParams) -> Response:
    """The status of a job: its state, progress, question or error."""
    return json_response((await _job(request)).status_at_lookup)


@operation("GET", "/v1/jobs/{function}/{id}/events", NoParams, {"status": JobStatus})
async def job_events(request: Request, _: NoParams) -> Response:
    """Report the status of a job, and then each change, until it has ended."""
    handle = await _job(request)

    async def changes() -> Events:
        async with contextlib.aclosing(handle.watch()) as statuses:
            async for status in statuses:
                yield "status", status

    return await event_stream(request, changes())


@operation("GET", "/v1/jobs/{function}/{id}/output", OutputParams, {"output": JobOutput, "superseded": JobOutput})
async def job_output(request: Request, params: OutputParams) -> Response:
    """Stream what a job emits, until it has ended. Last-Event-ID resumes the stream, or gets 204 after its end."""
    handle = await _job(request)
    last_id = request.headers.get("Last-Event-ID")
    if last_id == "end":
        return Response(status_code=204, headers={"Cache-Control": "no-store"})
    if last_id and not re.fullmatch("[0-9]{1,12}", last_id):
        raise UsageError(f"Last-Event-ID must be the id of an event of this stream, not {last_id!r:.80}")

    async def events() -> Events:
        async with contextlib.aclosing(handle.stream(int(last_id or params.after))) as items:
            async for item in items:
                # A "superseded" event withdraws earlier output, such as that of a step which then failed.
                yield "superseded" if item.supersedes else "output", item

    return await event_stream(request, events(), _encode_with_ids)


async def _encode_with_ids(events: Events) -> AsyncGenerator[bytes]:
    """Encode a job's output with its positions as event ids.

    An ``EventSource`` reconnects until it gets a 204, so the end has an id too.
    """
    async with contextlib.aclosing(events):
        async for name, data in events:
            if isinstance(data, JobOutput):
                yield b"id: %d\n" % data.position + event(name, data)
            elif name == "end":
                yield b"id: end\n" + event(name, data)
            else:
                yield event(name, data)


@operation("GET", "/v1/jobs/{function}/{id}/result", ResultParams, Any)
async def job_result(request: Request, params: ResultParams) -> Response:
    """Wait for the result of a job. If you disconnect, or the timeout expires, the job continues."""
    handle = await _job(request)
    timeout_s = params.timeout_s or gateway_of(request).network.config.request_timeout_s
    status = handle.status_at_lookup
    # The timeout is for the job to end. It does not limit reading a result that already exists.
    wait_s = None if status.has_ended else timeout_s
    try:
        result = await while_connected(request, handle.result_json(wait_s))
    except RequestTimeout as error:
        raise RequestTimeout(f"{error} (retry, or wait longer with ?timeout_s=)") from None
    return _raw_json_response(request, result)


@operation("GET", "/v1/jobs/{function}/{id}/arguments", NoParams, Any)
async def job_arguments(request: Request, _: NoParams) -> Response:
    """The arguments of a job; null once it is done."""
    handle = await _job(request)
    return _raw_json_response(request, await handle.arguments_json() or b"null")


@operation("GET", "/v1/jobs/{function}/{id}/attempts", NoParams, list[JobAttempt])
async def job_attempts(request: Request, _: NoParams) -> Response:
    """The attempts of a job, the oldest first, with their errors. Tracebacks and logs need ``administer``."""
    handle = await _job(request)
    return json_response(await handle.attempts())


@operation("GET", "/v1/jobs/{function}/{id}/steps", NoParams, list[JobStep])
async def job_steps(request: Request, _: NoParams) -> Response:
    """The last steps of a job, with their nodes and times."""
    handle = await _job(request)
    return json_response(await handle.steps())


@operation("GET", "/v1/jobs/{function}/{id}/children", NoParams, list[JobStatus])
async def job_children(request: Request, _: NoParams) -> Response:
    """The jobs that a job has spawned, the oldest first."""
    handle = await _job(request)
    return json_response(await handle.children())


@operation("POST", "/v1/jobs/{function}/{id}/answer", AnswerParams, JobStatus, takes_json=True)
async def answer_job(request: Request, params: AnswerParams) -> Response:
    """Answer the question of a job, with a JSON value that fits the schema in its status."""
    handle = await _job(request)
    await handle.answer_json(await read_body(request), params.question_id, early=params.early)
    return json_response(await handle.status())


@operation("POST", "/v1/jobs/{function}/{id}/cancel", CancelParams, JobStatus)
async def cancel_job(request: Request, params: CancelParams) -> Response:
    """Cancel a job and its descendants. One that has ended stays as it is, which its state shows."""
    handle = await _job(request)
    await handle.cancel(children=params.children)
    return json_response(await handle.status())


@operation("POST", "/v1/jobs/{function}/{id}/retry", NoParams, JobStatus)
async def retry_job(request: Request, _: NoParams) -> Response:
    """Continue a failed, cancelled or blocked job from its recorded steps."""
    handle = await _job(request)
    await handle.retry()
    return json_response(await handle.status())


@operation("POST", "/v1/jobs/{function}/{id}/unblock", NoParams, JobStatus)
async def unblock_job(request: Request, _: NoParams) -> Response:
    """Let a blocked job continue with the present code, which may repeat or skip an effect. This is for operators."""
    handle = await _job(request)
    await handle.unblock()
    return json_response(await handle.status())
