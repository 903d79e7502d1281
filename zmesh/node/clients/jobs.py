"""``JobOperations``: carries out the requests of clients for jobs."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import partial
from typing import Any, Final, cast

import msgspec

from zmesh.functions.backends.calls import LocalCalls
from zmesh.functions.backends.job import LocalJob
from zmesh.functions.callee import Callee, CallOptions
from zmesh.functions.decorator import check_durable_name
from zmesh.functions.jobs.options import NO_OPTIONS, JobOptions, checked_job_options
from zmesh.functions.jobs.queries.filters import JobFilter
from zmesh.functions.jobs.status import checked_id
from zmesh.functions.remote import NamedRemote
from zmesh.functions.service import FunctionService
from zmesh.functions.steps import Step
from zmesh.node.clients.messages import Op, Request, encode
from zmesh.node_interface import NodeReference
from zmesh.serialization.encoding import is_json, read_untyped

_FILTERS: Final = ("function", "state", "owner", "since", "until")


class JobOperations:
    """Spawns, inspects and controls jobs on behalf of clients.

    An exception that a job raises is passed on as ``HandlerFailed``, because only the client knows the exception's
    original class.

    The node's other classes of operations have the same signatures, which explains the unused parameters.
    """

    def __init__(self, _network: object, reference: NodeReference) -> None:
        self._functions = FunctionService.of(reference)

    async def perform(self, request: Request, _on_progress: object) -> bytes:
        if request.op is Op.JOB_RESULT:
            as_json = bool(request.arguments.get("as_json"))
            result = await self._job(request).result(request.arguments.get("timeout_s"), as_json=as_json)
            # In zmesh, a leading newline marks a value as JSON instead of MessagePack. The client removes it.
            return b"\n" + result if as_json else result
        if request.op is Op.SPAWN:
            return encode(await self._spawn(request))
        if request.op.startswith("jobs."):
            return encode(await self._perform_on_collection(request))
        return encode(await self._perform_on_job(request))

    async def items(self, request: Request, _on_progress: object) -> AsyncGenerator[bytes]:
        """Yield the batches of a job's output for ``JOB_OUTPUT``, or its changing status for ``JOB_WATCH``."""
        if request.op is Op.JOB_OUTPUT:
            job = self._job(request)
            after = int(request.arguments.get("after", 0))
            async with aclosing(job.output(after)) as batches:
                async for batch in batches:
                    yield msgspec.json.encode(batch)
            return
        async with aclosing(self._job(request).watch()) as statuses:
            async for status in statuses:
                yield encode(status)

    def _job(self, request: Request) -> LocalJob:
        function = check_durable_name(request.function)
        return LocalJob(self._functions.job_store, function, checked_id(request.job_id or ""), raises=())

    async def _spawn(self, request: Request) -> tuple[str, bool]:
        """Spawn a job for ``remote(function).spawn``. Returns its id, and whether the job is new."""
        function = check_durable_name(request.function)
        options = _job_options(request)
        # A client that has the function has validated the arguments itself, so no worker is needed for that.
        if request.arguments.get("is_checked"):
            checked = checked_job_options(options) if options else NO_OPTIONS
            return await self._functions.jobs.enqueue(
                function, request.payload, request.job_id, checked, owner="", tags={}
            )
        calls = LocalCalls(self._functions, Callee(function), cast("CallOptions", options))
        return await calls.spawn(request.job_id, request.payload, partial(_spawn_as_step, calls, request.payload))

    async def _perform_on_job(self, request: Request) -> object:
        """Perform an operation on a single job. The names of these operations begin with "job."."""
        job = self._job(request)
        match request.op:
            case Op.JOB_STATUS:
                return await job.status()
            case Op.JOB_STEPS:
                return await job.steps()
            case Op.JOB_ATTEMPTS:
                return await job.attempts()
            case Op.JOB_ARGUMENTS:
                return await job.arguments_json()
            case Op.JOB_ANSWER:
                is_early = bool(request.arguments.get("early"))
                await job.answer(request.payload, request.arguments.get("question_id"), early=is_early)
            case Op.JOB_CHILDREN:
                return await job.children()
            case Op.JOB_UNBLOCK:
                await job.unblock()
            case Op.JOB_CANCEL:
                return await job.cancel(children=bool(request.arguments.get("children")))
            case Op.JOB_RETRY:
                await job.retry()
        return None

    async def _perform_on_collection(self, request: Request) -> object:
        """Perform an operation on the collection of all jobs. The names of these operations begin with "jobs."."""
        jobs = self._functions.jobs
        arguments = request.arguments
        match request.op:
            case Op.JOBS_SPAWN:
                # This serves ``jobs.spawn``. Unlike ``Op.SPAWN``, it accepts an owner and tags.
                options = _select(arguments, "owner", "tags") | _job_options(request)
                job = await jobs.api.spawn(request.function, request.payload, job_id=request.job_id, **options)
                return job.id, job.is_new
            case Op.JOBS_FIND:
                return (await jobs.api.find(request.job_id or "")).function
            case Op.JOBS_LIST:
                return await jobs.api.list(**_select(arguments, *_FILTERS, "id_prefix", "limit", "before"))
            case Op.JOBS_RETRY_ALL | Op.JOBS_CANCEL_ALL:
                wanted = JobFilter(**_select(arguments, *_FILTERS)).checked()
                dry_run = bool(arguments.get("dry_run"))
                if request.op is Op.JOBS_RETRY_ALL:
                    outcome = await jobs.retry_all(wanted, dry_run=dry_run)
                else:
                    outcome = await jobs.cancel_all(wanted, children=bool(arguments.get("children")), dry_run=dry_run)
                # The outcome is the number of affected jobs, or the text of a warning that the function is unknown. A
                # client that has not asked for warnings gets 0 instead of the text.
                return outcome if isinstance(outcome, int) or arguments.get("warn") else 0
            case Op.JOBS_SCHEDULES:
                return await jobs.schedules()
        # The remaining operation is ``Op.JOBS_COUNTS``.
        return await jobs.counts()


def _spawn_as_step(calls: LocalCalls, payload: bytes) -> Step:
    """Describe a spawn as a step, for the case that the caller is itself a job."""
    arguments = payload if is_json(payload) else read_untyped(payload)
    return Step(NamedRemote(calls), (arguments,), {})


def _job_options(request: Request) -> dict[str, Any]:
    """Return the request's job options. Options that apply only to calls are dropped: the client warns about those."""
    options: dict[str, Any] = {}
    for name in JobOptions._fields:
        value = getattr(request.options, name)
        if value is not None:
            options[name] = value
    return options


def _select(arguments: dict[str, Any], *names: str) -> dict[str, Any]:
    return {name: arguments[name] for name in names if name in arguments}
