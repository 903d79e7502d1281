"""``BlockingJobs``, which is ``BlockingClient.jobs``."""

from __future__ import annotations

import builtins
from collections.abc import Mapping
from datetime import datetime
from typing import Any

from zmesh.base.model import MessagePriority
from zmesh.base.public import exported_from
from zmesh.client.areas.jobs import attached_jobs
from zmesh.client.blocking_remotes import BlockingJob, blocking_remote_for
from zmesh.client.request_queue import SessionSource
from zmesh.client.sender import BlockingSender, run_blocking
from zmesh.functions.jobs.handle import Job, Jobs
from zmesh.functions.jobs.status import JobCounts, JobSchedule, JobState, JobStatus


@exported_from("zmesh")
class BlockingJobs:
    """``mesh.jobs``: access to jobs by function name, for programs that do not import the functions.

    Methods raise ``MinorityPartition`` while the Raft store is unavailable. They raise ``Refused`` if the access policy
    lets this node neither call nor serve the function. Any thread may use this object.
    """

    def __init__(self, client: SessionSource) -> None:
        """Internal. Only zmesh creates these objects."""
        self._client = client

    @property
    def _jobs(self) -> Jobs:
        return attached_jobs(BlockingSender(self._client))

    def _blocking(self, job: Job[Any]) -> BlockingJob[Any]:
        return BlockingJob(blocking_remote_for(self._client, job.function, {}), job.id, job.is_new)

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
        """Start a job with encoded arguments, and return its handle once the job is stored.

        Args:
            function: The name of a durable function.
            arguments: A JSON object or a MessagePack map.
            job_id: An id of your own. If a job with this id exists, that job is returned.
            owner: Whom the job is for. An owner may fill only as much of the backlog as stays free.
            tags: Labels that are stored in the job's status.
            priority: Jobs with a higher priority start first.
            delay_s: Start the job no earlier than this many seconds from now.
            start_at: Start the job no earlier than this time, which must have a time zone.
            time_limit_s: Fail an attempt after this many seconds.
        """
        spawning = self._jobs.spawn(
            function,
            arguments,
            job_id=job_id,
            owner=owner,
            tags=tags,
            priority=priority,
            delay_s=delay_s,
            start_at=start_at,
            time_limit_s=time_limit_s,
        )
        return self._blocking(run_blocking(spawning))

    def get(self, function: str, job_id: str) -> BlockingJob[Any]:
        """Return a handle to a job, without checking that the job exists. Its result is decoded as a plain value.

        Raises ``UsageError`` if ``function`` is not a valid name, or ``job_id`` is not a valid id.
        """
        return self._blocking(self._jobs.get(function, job_id))

    def find(self, job_id: str) -> BlockingJob[Any]:
        """The job with this id, of any function. Raises ``UnknownJob``, and ``UsageError`` if there are several.

        An id that ``spawn`` has generated stands for that job, and is found with one read.
        """
        return self._blocking(run_blocking(self._jobs.find(job_id)))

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
        """Return the statuses of the jobs that match all filters, newest first.

        The node then caches the statuses of these functions' jobs, until the cache has been unused for a few minutes.

        Args:
            function: The name of a function, or None for all functions.
            state: Only list jobs in this state.
            owner: Only list jobs that this gateway token has spawned.
            since: Only list jobs spawned at or after this time, which needs a time zone.
            until: Only list jobs spawned before this time, which needs a time zone.
            id_prefix: Only list jobs whose ids begin with this string.
            limit: The maximum number of jobs to return.
            before: The ``cursor`` of the previous page's last job.
        """
        return run_blocking(
            self._jobs.list(
                function,
                state=state,
                owner=owner,
                since=since,
                until=until,
                id_prefix=id_prefix,
                limit=limit,
                before=before,
            )
        )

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
        """Retry the failed jobs that match the filters of ``list``, and return their number.

        Pass a ``state`` to retry cancelled or blocked jobs instead. With ``dry_run``, the jobs are only counted. Raises
        ``UsageError`` without any of ``function``, ``state``, ``since`` and ``until``. After an error such as
        ``BacklogFull``, the jobs that were already retried stay queued. An unknown function logs a warning.
        """
        return run_blocking(
            self._jobs.retry_all(function, state=state, owner=owner, since=since, until=until, dry_run=dry_run)
        )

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
        """Cancel the unfinished jobs that match all filters, and return their number. ``dry_run`` only counts them.

        ``since`` and ``until`` refer to the time when a job was spawned. Children must match on their own. Raises
        ``UsageError`` without any of ``function``, ``state``, ``since`` and ``until``.
        """
        return run_blocking(
            self._jobs.cancel_all(function, state=state, owner=owner, since=since, until=until, dry_run=dry_run)
        )

    def counts(self) -> builtins.list[JobCounts]:
        """Count the jobs of each function by state. This uses the same cache as ``list``."""
        return run_blocking(self._jobs.counts())

    def schedules(self) -> builtins.list[JobSchedule]:
        """The cron schedules of all functions, with their last and next runs."""
        return run_blocking(self._jobs.schedules())
