"""The backends through which a client's ``Job`` and ``Jobs`` objects work.

A client has no access to the Raft store, so each operation is one request to the node that the client is attached to.
"""

from __future__ import annotations

import builtins
import sys
from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import partial
from typing import Any, TypeVar

import msgspec

from zmesh.base.model import check_timeout
from zmesh.client.sender import BlockingSender, RequestSender, plain_options
from zmesh.errors import HandlerFailed
from zmesh.functions.callee import Callee
from zmesh.functions.exceptions import Classes, own_error
from zmesh.functions.jobs.handle import Job, Jobs
from zmesh.functions.jobs.options import JobOptions
from zmesh.functions.jobs.queries.filters import JobFilter
from zmesh.functions.jobs.status import JobAttempt, JobCounts, JobOutput, JobSchedule, JobStatus, JobStep
from zmesh.node.clients.messages import Op, Request, decode

T = TypeVar("T")


class AttachedJob:
    """The ``JobBackend`` of a client."""

    def __init__(self, sender: RequestSender, function: str, job_id: str, raises: Classes) -> None:
        self._sender = sender
        self._function = function
        self._id = job_id
        self._raises = raises

    async def _ask(self, op: Op, payload: bytes = b"", **arguments: object) -> bytes:
        try:
            return await self._sender.perform(
                Request(op, self._function, payload, job_id=self._id, arguments=arguments)
            )
        except HandlerFailed as failure:
            error = own_error(failure, self._raises)
        # Raising outside the ``except`` block keeps ``failure`` from being chained to the error.
        raise error

    async def status(self) -> JobStatus:
        return decode(await self._ask(Op.JOB_STATUS), type=JobStatus)

    async def watch(self) -> AsyncGenerator[JobStatus]:
        async with aclosing(self._sender.open(Request(Op.JOB_WATCH, self._function, job_id=self._id))) as statuses:
            while status := await statuses.receive():
                yield decode(status, type=JobStatus)

    async def output(self, after: int) -> AsyncGenerator[list[JobOutput]]:
        """Yield batches of output. If the node restarts, the request is sent again, and repeated items are skipped."""
        request = Request(Op.JOB_OUTPUT, self._function, job_id=self._id, arguments={"after": after})
        async with aclosing(self._sender.open(request)) as batches:
            while batch := await batches.receive():
                items = [item for item in msgspec.json.decode(batch, type=list[JobOutput]) if item.position > after]
                if items:
                    after = items[-1].position
                    request.arguments["after"] = after
                    yield items

    async def result(self, timeout_s: float | None, *, as_json: bool) -> bytes:
        check_timeout(timeout_s)
        data = await self._ask(
            Op.JOB_RESULT, timeout_s=None if timeout_s is None else float(timeout_s), as_json=as_json
        )
        # The node sends a JSON result with a leading newline.
        return data.removeprefix(b"\n") if as_json else data

    async def steps(self) -> list[JobStep]:
        return decode(await self._ask(Op.JOB_STEPS), type=list[JobStep])

    async def attempts(self) -> list[JobAttempt]:
        return decode(await self._ask(Op.JOB_ATTEMPTS), type=list[JobAttempt])

    async def arguments_json(self) -> bytes | None:
        arguments: bytes | None = decode(await self._ask(Op.JOB_ARGUMENTS))
        return arguments

    async def answer(self, data: bytes, question_id: str | None, *, early: bool) -> None:
        await self._ask(Op.JOB_ANSWER, data, question_id=question_id, early=bool(early))

    async def children(self) -> list[JobStatus]:
        return decode(await self._ask(Op.JOB_CHILDREN), type=list[JobStatus])

    async def cancel(self, *, children: bool) -> bool:
        return decode(await self._ask(Op.JOB_CANCEL, children=bool(children)), type=bool)

    async def unblock(self) -> None:
        await self._ask(Op.JOB_UNBLOCK)

    async def retry(self) -> None:
        await self._ask(Op.JOB_RETRY)


class AttachedJobs:
    """The backend of a client's ``Jobs``."""

    def __init__(self, sender: RequestSender) -> None:
        self._sender = sender

    async def _ask(self, op: Op, reply_type: type[T], **arguments: object) -> T:
        return decode(await self._sender.perform(Request(op, arguments=arguments)), type=reply_type)

    async def spawn(
        self, function: str, arguments: bytes, job_id: str | None, owner: str, tags: dict[str, str], options: JobOptions
    ) -> tuple[str, bool]:
        given = plain_options({name: value for name, value in options._asdict().items() if value is not None})
        labels = {"owner": owner, "tags": tags}
        return await spawn_job(
            self._sender, Request(Op.JOBS_SPAWN, function, arguments, given, job_id=job_id, arguments=labels)
        )

    async def find(self, job_id: str) -> str:
        return decode(await self._sender.perform(Request(Op.JOBS_FIND, job_id=job_id)), type=str)

    # This method hides the built-in ``list`` in the class body, so annotations here say ``builtins.list``.
    async def list(self, wanted: JobFilter, limit: int, before: str) -> builtins.list[JobStatus]:
        return await self._ask(Op.JOBS_LIST, list[JobStatus], **wanted._asdict(), limit=limit, before=before)

    async def retry_all(self, wanted: JobFilter, *, dry_run: bool) -> Any:
        # The reply is a count. ``warn`` allows the node to reply with a warning instead.
        return await self._ask(Op.JOBS_RETRY_ALL, object, **wanted._asdict(), dry_run=dry_run, warn=True)

    async def cancel_all(self, wanted: JobFilter, *, children: bool, dry_run: bool) -> Any:
        return await self._ask(
            Op.JOBS_CANCEL_ALL, object, **wanted._asdict(), children=children, dry_run=dry_run, warn=True
        )

    async def counts(self) -> builtins.list[JobCounts]:
        return await self._ask(Op.JOBS_COUNTS, list[JobCounts])

    async def schedules(self) -> builtins.list[JobSchedule]:
        return await self._ask(Op.JOBS_SCHEDULES, list[JobSchedule])


def attached_job(sender: RequestSender, callee: Callee, job_id: str) -> Job[Any]:
    return Job(partial(AttachedJob, sender), callee.name, job_id, callee.read_job_result, callee.marks.raises)


def attached_jobs(sender: RequestSender) -> Jobs:
    backend = AttachedJobs(sender)
    # ``Jobs`` takes one backend that changes jobs and one that lists them. Here, the same object does both.
    return Jobs(backend, backend, partial(AttachedJob, sender))


async def spawn_job(sender: RequestSender, request: Request) -> tuple[str, bool]:
    """Send a request that spawns a job. Returns the job's id, and whether the job is new.

    If the caller is itself a job, the child's id is derived in this process, because the parent runs here.
    """
    # If the job service was never imported, no job runs in this process, and the import can be saved. A blocking client
    # within a job uses that job's node, which derives the id itself.
    if "zmesh.functions.jobs.service" in sys.modules and not isinstance(sender, BlockingSender):
        from zmesh.functions.jobs.service import choose_job_id

        request.job_id = choose_job_id(request.function, request.payload, request.job_id)
    return decode(await sender.perform(request), type=tuple[str, bool])
