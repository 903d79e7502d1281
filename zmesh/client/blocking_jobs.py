"""``BlockingJobs``, which is ``BlockingClient.jobs``."""

from __future__ import annotations

import builtins
from collections.abc import Mapping
from datetime import datetime
from typing import Any, TypeVar

from zmesh.base.model import MessagePriority
from zmesh.base.public import exported_from
from zmesh.client.blocking_remotes import BlockingJob, blocking_remote_for
from zmesh.client.request_queue import SessionSource, result_of
from zmesh.client.sender import shorten
from zmesh.client.stub import bulk_count, encoded_spawn_request
from zmesh.functions.decorator import check_durable_name
from zmesh.functions.jobs.queries.filters import JobFilter
from zmesh.functions.jobs.status import JobCounts, JobSchedule, JobState, JobStatus, checked_id
from zmesh.node.clients.messages import Op, Request, decode

T = TypeVar("T")


@exported_from("zmesh")
class BlockingJobs:
    """``BlockingClient.jobs``: ``Jobs`` without ``await``. Any thread may use it."""

    def __init__(self, client: SessionSource) -> None:
        self._client = client

    def _ask(self, request: Request, reply_type: type[T]) -> T:
        try:
            return decode(result_of(self._client, request), type=reply_type)
        except BaseException as error:
            shorten(error)
            raise

    def spawn(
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
    ) -> BlockingJob[Any]:
        """As ``Jobs.spawn``."""
        options = {"priority": priority, "delay_s": delay_s, "start_at": start_at, "time_limit_s": time_limit_s}
        request = encoded_spawn_request(function, arguments, job_id, owner, tags, options)
        job_id, is_new = self._ask(request, tuple[str, bool])
        return BlockingJob(blocking_remote_for(self._client, function, {}), job_id, is_new)

    def get(self, function: str, job_id: str) -> BlockingJob[Any]:
        """As ``Jobs.get``."""
        return BlockingJob(blocking_remote_for(self._client, check_durable_name(function), {}), checked_id(job_id))

    def find(self, job_id: str) -> BlockingJob[Any]:
        """As ``Jobs.find``."""
        return self.get(self._ask(Request(Op.JOBS_FIND, job_id=checked_id(job_id)), str), job_id)

    def list(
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
        """As ``Jobs.list``."""
        query = JobFilter(function, state, owner, since, until, id_prefix).as_arguments(limit=limit, before=before)
        return self._ask(Request(Op.JOBS_LIST, arguments=query), list[JobStatus])

    def retry_all(
        self,
        function: str | None = None,
        *,
        state: JobState | None = None,
        owner: str | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
        dry_run: bool = False,
    ) -> int:
        """As ``Jobs.retry_all``."""
        query = JobFilter(function, state, owner, since, until).as_arguments(dry_run=bool(dry_run), warn=True)
        return bulk_count(self._ask(Request(Op.JOBS_RETRY_ALL, arguments=query), object))

    def cancel_all(
        self,
        function: str | None = None,
        *,
        state: JobState | None = None,
        owner: str | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
        dry_run: bool = False,
    ) -> int:
        """As ``Jobs.cancel_all``."""
        query = JobFilter(function, state, owner, since, until).as_arguments(dry_run=bool(dry_run), warn=True)
        return bulk_count(self._ask(Request(Op.JOBS_CANCEL_ALL, arguments=query), object))

    def counts(self) -> builtins.list[JobCounts]:
        """As ``Jobs.counts``."""
        return self._ask(Request(Op.JOBS_COUNTS), list[JobCounts])

    def schedules(self) -> builtins.list[JobSchedule]:
        """As ``Jobs.schedules``."""
        return self._ask(Request(Op.JOBS_SCHEDULES), list[JobSchedule])
