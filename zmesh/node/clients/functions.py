"""``FunctionOperations``: carries out the requests of clients with a node's remotes and jobs."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, Final, cast

from msgspec.structs import asdict

from zmesh.errors import NetworkError
from zmesh.functions.callee import Callee, CallOptions
from zmesh.functions.decorator import check_durable_name
from zmesh.functions.jobs.options import NO_OPTIONS, JobOptions, checked_job_options
from zmesh.functions.remote import BaseRemote
from zmesh.functions.service import FunctionService
from zmesh.functions.signatures import FunctionInfo
from zmesh.messaging.pending_requests import OnProgress
from zmesh.messaging.rpc.slot_requests import RESTARTS_TIMEOUT
from zmesh.node.clients.messages import Failure, Op, Options, Request, decode, encode
from zmesh.node.network import AgentNetwork

if TYPE_CHECKING:  # it needs shared state: see ``zmesh/state/lazy_start.py``
    from zmesh.functions.jobs.handle import Job

MAX_CACHED_REMOTES: Final = 256
_FILTERS: Final = ("function", "state", "owner", "since", "until")


class FunctionOperations:
    """Turns a ``Request`` into a call of a remote, a job or ``Jobs``, and encodes what that returns.

    Attached clients and clients with a node of their own both use this class, so they behave alike. Errors are raised
    as the remote raises them, except that a function's own exception stays a ``HandlerFailed`` until it reaches the
    client, which knows its class. Used on the node's event loop.
    """

    def __init__(self, network: AgentNetwork, functions: FunctionService) -> None:
        self._network = network
        self._functions = functions
        self._remotes: dict[tuple[str, bool, Options], BaseRemote] = {}

    async def perform(self, request: Request, on_progress: OnProgress | None) -> bytes:
        """The encoded result of a request that is not answered with items."""
        op = request.op
        if op is Op.CALL:
            remote = self._remote(request, on_progress)
            result: bytes = await remote._answer(remote._to, request.payload, {})
            return result
        if op is Op.MAP:
            RESTARTS_TIMEOUT.set(True)
            remote = self._remote(request, on_progress)
            result = await remote._collect(remote._to, request.payload, {})
            return encode(result) if request.is_stream else result
        if op is Op.JOB_RESULT:
            return await self._job_result(request)
        return encode(await self._value_of(request, on_progress))

    def items(self, request: Request, on_progress: OnProgress | None) -> AsyncGenerator[bytes]:
        """The encoded items of a stream, or the statuses of a job."""
        if request.op is Op.JOB_WATCH:
            return self._statuses(request)
        remote = self._remote(request, on_progress)
        return remote._items(remote._to, request.payload, {})

    async def _value_of(self, request: Request, on_progress: OnProgress | None) -> object:
        match request.op:
            case Op.ALL:
                outcomes = await self._remote(request, on_progress)._all(request.payload, {})
                return {
                    key: Failure.of(each) if isinstance(each, NetworkError) else each for key, each in outcomes.items()
                }
            case Op.PARAMETERS:
                return await self._remote(request, None)._names()
            case Op.FUNCTIONS:
                return list(filter(self._may_call, await self._network.functions(request.function or None)))
            case Op.DESCRIBE:
                return await self._describe(request)
            case Op.SPAWN:
                return await self._spawn(request)
        return await (self._of_jobs(request) if request.op.startswith("jobs.") else self._of_job(request))

    async def _spawn(self, request: Request) -> tuple[str, bool]:
        function = check_durable_name(request.function)
        options = _job_options(request)
        if request.arguments.get("is_checked"):
            checked = checked_job_options(options) if options else NO_OPTIONS
            return await self._functions.jobs._enqueue(function, request.payload, request.job_id, checked)
        remote = BaseRemote(self._functions, Callee(function), cast("CallOptions", options))
        job = await remote._spawn(request.job_id, request.payload, {})
        return job.id, job.is_new

    async def _job_result(self, request: Request) -> bytes:
        job = self._job_handle(request)
        timeout_s = request.arguments.get("timeout_s")
        if request.arguments.get("as_json"):
            return b"\n" + await job.result_json(timeout_s)  # no MessagePack continues after this byte
        return await job._outcome(timeout_s)

    async def _of_job(self, request: Request) -> object:
        match request.op:
            case Op.JOB_STATUS:
                return await self._job_handle(request).status()
            case Op.JOB_STEPS:
                return await self._job_handle(request).steps()
            case Op.JOB_ATTEMPTS:
                return await self._job_handle(request).attempts()
            case Op.JOB_ARGUMENTS:
                return await self._job_handle(request).arguments_json()
            case Op.JOB_ANSWER:
                is_early = bool(request.arguments.get("early"))
                await self._job_handle(request)._answer(
                    request.payload, request.arguments.get("question_id"), early=is_early
                )
            case Op.JOB_CHILDREN:
                return await self._job_handle(request).children()
            case Op.JOB_UNBLOCK:
                await self._job_handle(request).unblock()
            case Op.JOB_CANCEL:
                return await self._job_handle(request).cancel(children=bool(request.arguments.get("children")))
            case Op.JOB_RETRY:
                await self._job_handle(request).retry()
        return None

    async def _of_jobs(self, request: Request) -> object:
        jobs = self._functions.jobs
        arguments = request.arguments
        match request.op:
            case Op.JOBS_SPAWN:
                options = _only(arguments, "owner", "tags") | _job_options(request)
                job = await jobs.spawn(request.function, request.payload, job_id=request.job_id, **options)
                return job.id, job.is_new
            case Op.JOBS_FIND:
                return (await jobs.find(request.job_id or "")).function
            case Op.JOBS_LIST:
                return await jobs.list(**_only(arguments, *_FILTERS, "id_prefix", "limit", "before"))
            case Op.JOBS_RETRY_ALL | Op.JOBS_CANCEL_ALL:
                change = jobs.retry_all if request.op is Op.JOBS_RETRY_ALL else jobs.cancel_all
                count = await change(**_only(arguments, *_FILTERS, "dry_run"))
                needs_warning = not count and arguments.get("warn")
                warning = await jobs._bulk_warning(arguments.get("function")) if needs_warning else ""
                return warning or count
            case Op.JOBS_SCHEDULES:
                return await jobs.schedules()
        return await jobs.counts()

    async def _describe(self, request: Request) -> list[FunctionInfo]:
        """Like ``functions(name)``, but it waits for a worker as the call itself would."""
        catalog = self._functions.catalog
        node = self._functions.node()
        if not node.registry.is_offered(request.function):
            options = request.options
            await catalog.discover(
                request.function, options.timeout_s or options.idle_timeout_s or node.config.request_timeout_s
            )
        return await catalog.describe(request.function)

    async def _statuses(self, request: Request) -> AsyncGenerator[bytes]:
        async with aclosing(self._job_handle(request).watch()) as statuses:
            async for status in statuses:
                yield encode(status)

    def _job_handle(self, request: Request) -> Job[Any]:
        return self._remote(request, None)._job_handle(request.job_id or "")

    def _remote(self, request: Request, on_progress: OnProgress | None) -> BaseRemote:
        key = request.function, request.is_stream, request.options
        if on_progress is None and key in self._remotes:
            return self._remotes[key]
        options = cast("CallOptions", asdict(request.options) | {"on_progress": on_progress})
        callee = Callee(request.function, is_stream=request.is_stream, read=bytes)  # only the client decodes
        remote = BaseRemote(self._functions, callee, options)
        if on_progress is None:
            if len(self._remotes) >= MAX_CACHED_REMOTES:
                self._remotes.clear()
            self._remotes[key] = remote
        return remote

    def _may_call(self, info: FunctionInfo) -> bool:
        """A node lists its own functions whatever the policy says, but not to its attached clients."""
        runtime = self._functions.node().plane.runtime
        access = runtime.access
        if access.enforced is None:
            return True
        caller = self._functions.caller().agent_id
        return caller not in access.guests or any(
            access.would_admit(runtime.node_id, caller, worker.node_id, worker.agent_id, "")
            for worker in self._functions.catalog.workers(info.name)
        )


def for_first_version(op: Op, reply: bytes) -> bytes:
    """A reply or an item for a client of ``FIRST_VERSION``, to which a blocked job is a queued one with an obstacle."""
    if op not in (Op.JOB_STATUS, Op.JOB_WATCH, Op.JOBS_LIST):
        return reply
    value = decode(reply)
    for status in value if op is Op.JOBS_LIST else [value]:
        if status["state"] == "blocked":
            status["state"] = "queued"
    return encode(value)


def _job_options(request: Request) -> dict[str, Any]:
    """Without the options of calls, about which the client warns in its own process."""
    return {name: value for name in JobOptions._fields if (value := getattr(request.options, name)) is not None}


def _only(arguments: dict[str, Any], *names: str) -> dict[str, Any]:
    return {name: arguments[name] for name in names if name in arguments}
