"""The HTTP API of jobs, below ``/v1/jobs``."""

from __future__ import annotations

import contextlib
from typing import Annotated, Any
from urllib.parse import quote

from msgspec import Meta, Struct
from starlette.requests import Request
from starlette.responses import Response

from zmesh import JobCounts, JobState, JobStatus, JobStep, RequestTimeout, UnknownJob
from zmesh.gateway.http.context import caller_of, gateway_of
from zmesh.gateway.http.operations import Terms, operation
from zmesh.gateway.http.rest import NoTerms, Seconds, answer, body_of, payload_answer
from zmesh.gateway.http.sse import Events, streamed, while_wanted
from zmesh.gateway.services.jobs import OutsiderJob, OutsiderJobs


class JobsTerms(Terms, frozen=True):
    function: Annotated[str | None, Meta(description="only the jobs of this function")] = None
    state: Annotated[JobState | None, Meta(description="only the jobs in this state")] = None
    id: Annotated[str | None, Meta(description="only the job with this id, if you do not know its function")] = None
    count: Annotated[int, Meta(ge=1, le=1000, description="how many at most")] = 100
    before: Annotated[str, Meta(description="the cursor of the last job of a list, to continue it")] = ""


class SpawnTerms(Terms, frozen=True):
    id: Annotated[str | None, Meta(description="start it once: the same id again gives the same job")] = None


class ResultTerms(Terms, frozen=True):
    timeout_s: Annotated[Seconds | None, Meta(description="how long to wait for the end of the job")] = None


class AnswerTerms(Terms, frozen=True):
    question_id: Annotated[str | None, Meta(description="refuse the answer if the job asks something else now")] = None


class Spawned(Struct, frozen=True):
    """A job that the mesh has stored. ``is_new`` is false if its id was used before."""

    function: str
    id: str
    is_new: bool
    state: JobState


def _jobs(request: Request) -> OutsiderJobs:
    return OutsiderJobs(caller_of(request))


async def _job(request: Request) -> OutsiderJob:
    return await _jobs(request).job(request.path_params["id"], request.path_params["function"])


def _json_answer(request: Request, data: bytes) -> Response:
    return payload_answer(request, data, {"Content-Type": "application/json"})


@operation("GET", "/v1/jobs", JobsTerms, list[JobStatus])
async def jobs(request: Request, params: JobsTerms) -> Response:
    """Your jobs, newest first; all jobs if you may administer the mesh."""
    if params.id is not None:
        try:
            status = (await _jobs(request).job(params.id, params.function)).found
        except UnknownJob:
            return answer([])
        return answer([status] if params.state in (None, status.state) else [])
    return answer(
        await _jobs(request).list(params.function, state=params.state, limit=params.count, before=params.before)
    )


@operation("GET", "/v1/job-counts", NoTerms, list[JobCounts])
async def job_counts(request: Request, _: NoTerms) -> Response:
    """How many jobs each function has in each state, and why no worker can take them."""
    return answer(await _jobs(request).counts())


@operation("POST", "/v1/jobs/{function}", SpawnTerms, Spawned, status=202, takes_json=True)
async def spawn(request: Request, params: SpawnTerms) -> Response:
    """Start a job of a durable function, with its arguments as one JSON object."""
    function = request.path_params["function"]
    caller_of(request).check("ask", function)  # before the upload
    job = await _jobs(request).spawn(function, await body_of(request), job_id=params.id)
    response = answer(Spawned(job.function, job.id, job.is_new, job.found.state), 202)
    path = "/".join(quote(each, safe=":") for each in (job.function, job.id))
    response.headers["Location"] = f"{quote(request.scope.get('root_path', ''))}/v1/jobs/{path}"
    return response


@operation("GET", "/v1/jobs/{function}/{id}", NoTerms, JobStatus)
async def job(request: Request, _: NoTerms) -> Response:
    """How a job stands: its state, progress, question or error."""
    return answer((await _job(request)).found)


@operation("GET", "/v1/jobs/{function}/{id}/events", NoTerms, {"status": JobStatus})
async def job_events(request: Request, _: NoTerms) -> Response:
    """Report how a job stands, and then each change, until it has ended."""
    found = await _job(request)

    async def changes() -> Events:
        async with contextlib.aclosing(found.watch()) as statuses:
            async for status in statuses:
                yield "status", status

    return await streamed(request, changes())


@operation("GET", "/v1/jobs/{function}/{id}/result", ResultTerms, Any)
async def job_result(request: Request, params: ResultTerms) -> Response:
    """Wait for the result of a job. If you disconnect, or the time is over, the job goes on."""
    found = await _job(request)
    timeout_s = params.timeout_s or gateway_of(request).network.config.request_timeout_s
    try:
        result = await while_wanted(request, found.result_json(None if found.found.has_ended else timeout_s))
    except RequestTimeout as error:
        raise RequestTimeout(f"{error} (ask again, or wait longer with ?timeout_s=)") from None
    return _json_answer(request, result)


@operation("GET", "/v1/jobs/{function}/{id}/arguments", NoTerms, Any)
async def job_arguments(request: Request, _: NoTerms) -> Response:
    """The arguments of a job; null once it is done."""
    return _json_answer(request, await (await _job(request)).arguments_json() or b"null")


@operation("GET", "/v1/jobs/{function}/{id}/steps", NoTerms, list[JobStep])
async def job_steps(request: Request, _: NoTerms) -> Response:
    """The last steps of a job, with their nodes and times."""
    return answer(await (await _job(request)).steps())


@operation("POST", "/v1/jobs/{function}/{id}/answer", AnswerTerms, JobStatus, takes_json=True)
async def answer_job(request: Request, params: AnswerTerms) -> Response:
    """Answer the question of a job, with a JSON value that fits the schema in its status."""
    found = await _job(request)
    await found.answer_json(await body_of(request), params.question_id)
    return answer(await found.status())


@operation("POST", "/v1/jobs/{function}/{id}/cancel", NoTerms, JobStatus)
async def cancel_job(request: Request, _: NoTerms) -> Response:
    """Cancel a job. One that has ended stays as it is, which its state shows."""
    found = await _job(request)
    await found.cancel()
    return answer(await found.status())


@operation("POST", "/v1/jobs/{function}/{id}/retry", NoTerms, JobStatus)
async def retry_job(request: Request, _: NoTerms) -> Response:
    """Continue a failed or cancelled job from its recorded steps."""
    found = await _job(request)
    await found.retry()
    return answer(await found.status())
