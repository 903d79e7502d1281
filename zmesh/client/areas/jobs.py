"""The jobs of an ``AsyncClient``: ``Job`` and ``Jobs``, with the client's node in place of a store."""

from __future__ import annotations

import builtins
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from datetime import datetime
from typing import Any, TypeVar

from zmesh.base.model import MessagePriority
from zmesh.client.async_channels import Dispatcher
from zmesh.client.stub import Stub, bulk_count, checked_wait, encoded_spawn_request
from zmesh.errors import HandlerFailed
from zmesh.functions.callee import Callee
from zmesh.functions.decorator import check_durable_name
from zmesh.functions.jobs.handle import Job
from zmesh.functions.jobs.queries.filters import JobFilter
from zmesh.functions.jobs.results import untyped_json
from zmesh.functions.jobs.service import Jobs, choose_job_id
from zmesh.functions.jobs.status import JobAttempt, JobCounts, JobSchedule, JobState, JobStatus, JobStep, checked_id
from zmesh.node.clients.messages import Op, Request, decode

R = TypeVar("R")


class AsyncClientJob(Job[R]):
    """A ``Job`` of an ``AsyncClient``."""

    def __init__(self, dispatcher: Dispatcher, stub: Stub, job_id: str, *, is_new: bool = False) -> None:
        self.function = check_durable_name(stub.name)
        self.id = checked_id(job_id)
        self.is_new = is_new
        self._read = stub.read
        self._dispatcher = dispatcher
        self._stub = stub

    async def _ask(self, op: Op, payload: bytes = b"", **arguments: object) -> bytes:
        try:
            return await self._dispatcher.perform(self._stub.request(op, payload, self.id, **arguments))
        except HandlerFailed as failure:
            raise self._stub.own_error(failure) from None

    async def status(self) -> JobStatus:
        return decode(await self._ask(Op.JOB_STATUS), type=JobStatus)

    async def watch(self) -> AsyncGenerator[JobStatus]:
        async with aclosing(self._dispatcher.items(self._stub.request(Op.JOB_WATCH, job_id=self.id))) as statuses:
            async for status in statuses:
                yield decode(status, type=JobStatus)

    async def result_json(self, timeout_s: float | None = None) -> bytes:
        data = await self._ask(Op.JOB_RESULT, timeout_s=checked_wait(timeout_s), as_json=True)
        is_json = len(data) > 1 and data.startswith(b"\n")  # a node of an earlier version ignores ``as_json``
        return data[1:] if is_json else untyped_json(data)

    async def _outcome(self, timeout_s: float | None) -> bytes:
        return await self._ask(Op.JOB_RESULT, timeout_s=checked_wait(timeout_s))

    async def steps(self) -> list[JobStep]:
        return decode(await self._ask(Op.JOB_STEPS), type=list[JobStep])

    async def attempts(self) -> list[JobAttempt]:
        return decode(await self._ask(Op.JOB_ATTEMPTS), type=list[JobAttempt])

    async def arguments_json(self) -> bytes | None:
        arguments: bytes | None = decode(await self._ask(Op.JOB_ARGUMENTS))
        return arguments

    async def _answer(self, data: bytes, question_id: str | None, *, early: bool) -> None:
        await self._ask(Op.JOB_ANSWER, data, question_id=question_id, early=bool(early))

    async def children(self) -> list[JobStatus]:
        return decode(await self._ask(Op.JOB_CHILDREN), type=list[JobStatus])

    async def cancel(self, *, children: bool = False) -> bool:
        return decode(await self._ask(Op.JOB_CANCEL, children=bool(children)), type=bool)

    async def unblock(self) -> None:
        await self._ask(Op.JOB_UNBLOCK)

    async def retry(self) -> None:
        await self._ask(Op.JOB_RETRY)


async def spawn_job(dispatcher: Dispatcher, stub: Stub, request: Request) -> Job[Any]:
    """Send a request that spawns a job. Within another job, the id is derived here, where that job runs."""
    request.job_id = choose_job_id(request.function, request.payload, request.job_id)
    job_id, is_new = decode(await dispatcher.perform(request), type=tuple[str, bool])
    return AsyncClientJob(dispatcher, stub, job_id, is_new=is_new)


class AsyncClientJobs(Jobs):
    """``AsyncClient.jobs``."""

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher

    async def spawn(
        self,
        function: str,
        arguments: bytes,
        *,
        job_id: str | None = None,
        owner: str = "",
        tags: Mapping[str, str] | None = None,
        priority: MessagePriority | None = None,
        delay_s: float | None = None,
        start_at: datetime | None = None,
        time_limit_s: float | None = None,
    ) -> Job[Any]:
        options = {"priority": priority, "delay_s": delay_s, "start_at": start_at, "time_limit_s": time_limit_s}
        request = encoded_spawn_request(function, arguments, job_id, owner, tags, options)
        return await spawn_job(self._dispatcher, _stub_of(function), request)

    def get(self, function: str, job_id: str) -> Job[Any]:
        return AsyncClientJob(self._dispatcher, _stub_of(function), job_id)

    async def find(self, job_id: str) -> Job[Any]:
        function = await self._dispatcher.perform(Request(Op.JOBS_FIND, job_id=checked_id(job_id)))
        return self.get(decode(function, type=str), job_id)

    async def list(
        self,
        function: str | None = None,
        *,
        state: JobState | None = None,
        owner: str | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
        id_prefix: str = "",
        limit: int = 100,
        before: str = "",
    ) -> builtins.list[JobStatus]:
        query = JobFilter(function, state, owner, since, until, id_prefix).as_arguments(limit=limit, before=before)
        return decode(await self._dispatcher.perform(Request(Op.JOBS_LIST, arguments=query)), type=list[JobStatus])

    async def retry_all(
        self,
        function: str | None = None,
        *,
        state: JobState | None = None,
        owner: str | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
        dry_run: bool = False,
    ) -> int:
        query = JobFilter(function, state, owner, since, until).as_arguments(dry_run=bool(dry_run), warn=True)
        return bulk_count(decode(await self._dispatcher.perform(Request(Op.JOBS_RETRY_ALL, arguments=query))))

    async def cancel_all(
        self,
        function: str | None = None,
        *,
        state: JobState | None = None,
        owner: str | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
        dry_run: bool = False,
    ) -> int:
        query = JobFilter(function, state, owner, since, until).as_arguments(dry_run=bool(dry_run), warn=True)
        return bulk_count(decode(await self._dispatcher.perform(Request(Op.JOBS_CANCEL_ALL, arguments=query))))

    async def counts(self) -> builtins.list[JobCounts]:
        return decode(await self._dispatcher.perform(Request(Op.JOBS_COUNTS)), type=list[JobCounts])

    async def schedules(self) -> builtins.list[JobSchedule]:
        return decode(await self._dispatcher.perform(Request(Op.JOBS_SCHEDULES)), type=list[JobSchedule])


def _stub_of(function: str) -> Stub:
    return Stub(Callee(check_durable_name(function)), {})
