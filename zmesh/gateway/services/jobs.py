"""Lets gateway clients start and manage jobs. All of the gateway's protocols use this module.

To work with a function's jobs, a client needs the right to call that function (``ask``). A client sees only the jobs
that were started with its own token. That token is the job's *owner*. A local user of the command line has no token,
and is the owner "".

An *operator* is a client with the ``administer`` right. An operator sees the status of all jobs, but still needs
``ask`` to change a job or read its data. Only an operator can raise a job's priority above normal, exceed the
function's time limit, or read tracebacks and logs.

``zmesh mcp`` imports this module before the rest of zmesh is loaded, so avoid slow imports here.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import AsyncGenerator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, Literal, TypedDict, Unpack

from msgspec.structs import replace

import zmesh.security
from zmesh.base.model import MessagePriority
from zmesh.base.owners import exact_owner
from zmesh.errors import NotJoined, Refused, UnknownFunction, UnknownJob, UsageError
from zmesh.frontend.auditing import audited
from zmesh.frontend.authorization import ClientRights
from zmesh.functions.jobs.options import CAPPED_TAG
from zmesh.gateway.services.functions import ASK, unknown_function

if TYPE_CHECKING:
    from datetime import datetime

    from zmesh import Job, JobAttempt, JobCounts, JobOutput, JobSchedule, JobState, JobStatus, JobStep

# This is the right that makes a client an operator, in the form of arguments for ``rights.may``.
ADMINISTER_MESH: Final = ("administer", "the mesh")
# This wildcard pattern matches every name.
_ALL_FUNCTIONS: Final = ">"
_GENERATED_ID: Final = re.compile("[0-9a-f]{32}")
# A job id has at most 200 characters, including any "owner:" prefix.
_VALID_ID: Final = re.compile("[^/]{1,200}")


BulkAction = Literal["retry", "cancel"]


class SpawnOptions(TypedDict, total=False):
    """The options that a client can pass to ``Jobs.spawn``."""

    priority: MessagePriority | None
    delay_s: float | None
    start_at: datetime | None
    time_limit_s: float | None


class ClientFilters(TypedDict, total=False):
    """The filters that a client can pass to ``Jobs.list``. A client cannot filter by owner."""

    state: JobState | None
    since: datetime | None
    until: datetime | None


def _bulk_options(function: str | None, filters: ClientFilters, *, children: bool) -> list[str]:
    """The options with which ``zmesh jobs retry`` or ``zmesh jobs cancel`` selects the same jobs."""
    selection = {"function": function, **filters}
    options = ["--all", *(f"--{name} {value}" for name, value in selection.items() if value is not None)]
    return options if children else [*options, "--no-children"]


class ClientJobs:
    """Wraps ``network.jobs``, and checks each operation against one client's rights.

    Each job is stored with an owner, which is derived from the token that has started it. With ``own_only``, even an
    operator sees only its own jobs.

    ``rights.may`` only answers a question. ``rights.check`` also ties the running request to that right, so that the
    request is interrupted if the right is lost. That is why a check can follow a ``may`` for the same right.
    ``rights.check_valid`` raises if the token has expired or was revoked, which can happen during any ``await``.
    """

    def __init__(self, rights: ClientRights, *, own_only: bool = False) -> None:
        self.rights = rights
        self.owner = rights.owner
        self._own_only = own_only

    # -- starting a job ------------------------------------------------------------------------------------------------

    async def spawn(
        self,
        function: str,
        arguments: bytes,
        *,
        job_id: str | None = None,
        tags: Mapping[str, str] | None = None,
        **options: Unpack[SpawnOptions],
    ) -> ClientJob:
        """Start a job, at most once per ``job_id``.

        The owner is prepended to ``job_id``, so different owners can choose the same id.
        """
        self.rights.check(ASK, function)
        await self._check_options(function, options)
        if options.get("time_limit_s") is not None and not self.rights.may(*ADMINISTER_MESH):
            # This tag tells the worker to enforce the function's time limit, even if the client asked for more time.
            # ``_check_options`` is not enough, because it can only learn the limit from workers that are running now.
            tags = {**(tags or {}), CAPPED_TAG: "true"}
        self.rights.check_valid()
        try:
            job = await self.rights.network.jobs.spawn(
                function,
                arguments or b"{}",
                job_id=self._prefixed_id(job_id) if job_id else job_id,
                owner=self.owner,
                tags=tags,
                **options,
            )
        except UnknownFunction:
            # The original error lists other functions, so it could reveal names that are hidden from this client.
            raise unknown_function(self.rights, function) from None
        status = await job.status()
        if not self._is_visible(status):
            raise UsageError(
                f"the job id {job.id!r} is already in use by a job that this token cannot access: choose another id"
            )
        return ClientJob(self, job, status)

    async def _check_options(self, function: str, options: SpawnOptions) -> None:
        """Refuse a raised priority or an extended time limit, unless the client has the ``administer`` right."""
        priority = options.get("priority")
        if priority is not None and priority > MessagePriority.NORMAL:
            self._require_operator_for(f"the priority {priority.name.lower()} is above normal")
        wanted_s = options.get("time_limit_s")
        if wanted_s is not None:
            for info in await self.rights.network.functions(function):
                limit_s = info.job_options.get("time_limit_s")
                if isinstance(limit_s, int | float) and wanted_s > limit_s:
                    self._require_operator_for(
                        f"time_limit_s={wanted_s:g} is above the {limit_s:g} s that {function} allows"
                    )

    def _require_operator_for(self, excess: str) -> None:
        try:
            self.rights.check(*ADMINISTER_MESH)
        except Refused as error:
            error.args = (f"{excess}, and {error}. Lower or omit the option, or use a token that may 'administer'",)
            raise

    # -- finding and changing jobs -------------------------------------------------------------------------------------

    async def job(self, job_id: str, function: str | None = None) -> ClientJob:
        """Find a job by its id. For the client's own jobs, the id's "owner:" prefix is optional.

        Raises ``UnknownJob`` if the job is not found, and ``Refused`` if access is denied.
        """
        if function is not None and not self._is_operator():
            self.rights.check(ASK, function)
        own_id = self._prefixed_id(job_id)
        ids = [own_id, job_id] if _VALID_ID.fullmatch(own_id) else [job_id]
        # zmesh stores the ids that it generates without an "owner:" prefix. If ``job_id`` looks generated, trying it
        # unprefixed first usually saves a lookup.
        if function is None and _GENERATED_ID.fullmatch(job_id):
            ids.reverse()

        match: ClientJob | None = None
        for candidate_id in dict.fromkeys(ids):
            job = await self._look_up(candidate_id, function)
            if job is not None and self._is_visible(job.status_at_lookup):
                match = job
                # The caller's own job takes precedence over another job with the same id.
                if job.status_at_lookup.owner == self.owner:
                    break
        if match is None:
            raise self._unknown_job_error(job_id, function)
        self.check(match.status_at_lookup)
        return match

    async def _look_up(self, job_id: str, function: str | None) -> ClientJob | None:
        """Find the job with exactly this id, without checking that the client may see it."""
        jobs = self.rights.network.jobs
        try:
            job = await jobs.find(job_id) if function is None else jobs.get(function, job_id)
            return ClientJob(self, job, await job.status())
        except UnknownJob:
            # An empty owner means a local user without a token. Nothing is hidden from that user, so raise the original
            # error instead of a generic "not found".
            if not self.owner:
                raise
        except NotJoined:
            raise
        except UsageError:
            # The error can list every function that has a job with this id, which could reveal other clients' jobs. So
            # only an operator or the id's owner gets the error. Everyone else gets "not found".
            if self._is_operator() or self._has_own_prefix(job_id):
                raise
        return None

    async def list(
        self,
        function: str | None = None,
        *,
        id_prefix: str = "",
        limit: int = 100,
        before: str = "",
        **filters: Unpack[ClientFilters],
    ) -> Sequence[JobStatus]:
        """List the caller's jobs, newest first. An operator gets all jobs.

        To get the next page, pass the ``cursor`` of the previous page's last job as ``before``.
        """
        read_page = partial(self.rights.network.jobs.list, function, id_prefix=id_prefix, limit=limit, **filters)
        if self._is_operator():
            self.rights.check(*ADMINISTER_MESH)
            return await read_page(before=before)
        if function is not None:
            self.rights.check(ASK, function)
        found: list[JobStatus] = []
        while len(found) < limit:
            page = await read_page(owner=exact_owner(self.owner), before=before)
            found += page
            # Filter the earlier pages again too, because the rights may have changed during the read.
            found = [status for status in found if self.rights.may(ASK, status.function)]
            if len(page) < limit:
                break
            before = page[-1].cursor
        return found[:limit]

    async def counts(self) -> Sequence[JobCounts]:
        """Return the job counts of all functions. Only operators may read them."""
        self.rights.check(*ADMINISTER_MESH)
        return await self.rights.network.jobs.counts()

    async def schedules(self) -> Sequence[JobSchedule]:
        """Return the cron schedules. Only operators may read them, because no client owns a scheduled job."""
        self.rights.check(*ADMINISTER_MESH)
        return await self.rights.network.jobs.schedules()

    async def change_all(
        self,
        action: BulkAction,
        function: str | None,
        *,
        dry_run: bool,
        children: bool = True,
        **filters: Unpack[ClientFilters],
    ) -> dict[str, int]:
        """Retry or cancel all matching jobs that the caller may change. Returns the number of jobs per function."""
        jobs = self.rights.network.jobs
        # None selects the jobs of all owners.
        owner = None if self._is_operator() else exact_owner(self.owner)
        if owner is None:
            self.rights.check(*ADMINISTER_MESH)
        change = partial(jobs.retry_all, owner=owner, **filters)
        if action == "cancel":
            change = partial(jobs.cancel_all, owner=owner, children=children, **filters)
        if function is None:
            # Some filters require a function name, and the client gave none. This dry run raises an error for such
            # filters. The loop below would accept them, because it passes each function's name.
            await change(dry_run=True)
            functions = [each.function for each in await jobs.counts() if self.rights.may(ASK, each.function)]
        else:
            functions = [function]
        options = _bulk_options(function, filters, children=children)
        counts = {}
        with contextlib.nullcontext() if dry_run else audited(self.rights, "jobs", action, *options):
            for name in functions:
                self.rights.check(ASK, name)
                self.rights.check_valid()
                counts[name] = await change(name, dry_run=dry_run)
        return {name: count for name, count in counts.items() if count}

    # -- rights and owners ---------------------------------------------------------------------------------------------

    def check(self, status: JobStatus, *, full_access: bool = False) -> None:
        """Raise an error unless the client may see the job's status.

        With ``full_access``, the client must also be allowed to change the job and to read its data. It needs:

                              status                        full access
            its own job       ask, or else administer       ask
            another's job     administer                    ask and administer
        """
        if not self._is_visible(status):
            raise self._unknown_job_error(status.id, status.function)
        # Check only the rights that the table requires, so that losing the other one does not interrupt the request.
        is_own = status.owner == self.owner
        if full_access or not self._is_operator():
            relies_on_ask = True
        else:
            relies_on_ask = is_own and self.rights.may(ASK, status.function)
        relies_on_administer = not is_own or not relies_on_ask

        if relies_on_ask:
            self.rights.check(ASK, status.function)
        if relies_on_administer:
            self.rights.check(*ADMINISTER_MESH)
        self.rights.check_valid()

    def may_see_function(self, function: str) -> bool:
        return self._is_operator() or self.rights.may(ASK, function)

    def _is_operator(self) -> bool:
        return not self._own_only and self.rights.may(*ADMINISTER_MESH)

    def _is_visible(self, status: JobStatus) -> bool:
        return status.owner == self.owner or self._is_operator()

    def _has_own_prefix(self, job_id: str) -> bool:
        # The prefix is unambiguous, because an owner never contains a colon.
        return not self.owner or job_id.startswith(f"{self.owner}:")

    def _prefixed_id(self, job_id: str) -> str:
        if self._has_own_prefix(job_id):
            return job_id
        # A client may write its token's name in place of the whole owner.
        return f"{self.owner}:{job_id.removeprefix(f'{self.rights.name}:')}"

    def _unknown_job_error(self, job_id: str, function: str | None) -> UnknownJob:
        """Return the error for a job that does not exist, or that belongs to somebody else."""
        of_function = "" if function is None else f" of {function!r:.200}"
        sees_all_jobs = self._is_operator() or not self.owner
        lead = "there is no job" if sees_all_jobs else f"the token {self.rights.name!r} has no job"
        return UnknownJob(
            f"{lead} {job_id!r:.200}{of_function}: check the id; finished jobs are only kept for a limited time"
        )


class ClientJob:
    """A gateway client's handle to one job.

    The client's rights can change at any time. So every method checks them, and one that waits for the job's result,
    output or attempts checks them again before it returns that data.
    """

    def __init__(self, jobs: ClientJobs, job: Job[object], status: JobStatus) -> None:
        self._jobs = jobs
        self._job = job
        self.function = job.function
        self.id = job.id
        self.is_new = job.is_new
        # This is the job's status at the time when it was found or started.
        self.status_at_lookup = status

    async def status(self) -> JobStatus:
        status = await self._job.status()
        self._jobs.check(status)
        return status

    async def watch(self) -> AsyncGenerator[JobStatus]:
        """Yield the status, and then each change, until the job has ended."""
        async with contextlib.aclosing(self._job.watch()) as changes:
            async for status in changes:
                self._jobs.check(status)
                yield status

    async def stream(self, after: int) -> AsyncGenerator[JobOutput]:
        """Yield the job's output, starting after position ``after``. The client must be allowed to read the result."""
        async with contextlib.aclosing(self._require_full_access().stream(after=after)) as items:
            async for item in items:
                self._require_full_access()
                yield item

    async def steps(self) -> Sequence[JobStep]:
        """Return the job's steps.

        Step results are normally blanked, because they can contain credentials or the output of other functions. Two
        kinds of client see the results: clients that may call every function, and operators that may call this job's
        function.
        """
        steps = await self._job.steps()
        self._jobs.check(self.status_at_lookup)
        rights = self._jobs.rights
        if rights.may(ASK, self.function) and (rights.may(*ADMINISTER_MESH) or rights.may(ASK, _ALL_FUNCTIONS)):
            return steps
        return [replace(step, result="") for step in steps]

    async def attempts(self) -> Sequence[JobAttempt]:
        """Return the job's attempts. Only a client with the ``administer`` right gets their tracebacks and logs.

        Those show the worker's source code, and whatever it has logged, which may concern other callers.
        """
        attempts = await self._require_full_access().attempts()
        self._require_full_access()
        rights = self._jobs.rights
        # The store gives attempts to every node that may call the function, so this node's own right is checked here.
        if rights.may(*ADMINISTER_MESH) and rights.network.allows_roles(
            None, zmesh.security.Act.ADMINISTER, "the mesh"
        ):
            return attempts
        return [replace(attempt, traceback="", log=[]) for attempt in attempts]

    async def arguments_json(self) -> bytes | None:
        """Return the job's arguments as JSON, or None once the job is done."""
        return await self._require_full_access().arguments_json()

    async def result_json(self, timeout_s: float | None = None) -> bytes:
        """Wait for the result, and return it as JSON. Raises if the job has failed or was cancelled."""
        result = await self._require_full_access().result_json(timeout_s)
        self._require_full_access()
        return result

    async def children(self) -> Sequence[JobStatus]:
        """Return the child jobs whose functions the caller is allowed to call. An operator gets all child jobs."""
        children = await self._job.children()
        self._jobs.check(self.status_at_lookup)
        return [child for child in children if self._jobs.may_see_function(child.function)]

    async def answer_json(self, data: bytes, question_id: str | None = None, *, early: bool = False) -> None:
        with self._audited("answer"):
            await self._require_full_access().answer_json(data, question_id=question_id, early=early)

    async def cancel(self, *, children: bool = True) -> bool:
        """Cancel the job. Returns False if the job had already ended.

        Its descendants are part of its work, so the caller needs no right to their functions.
        """
        options = [] if children else ["--no-children"]
        with self._audited("cancel", *options):
            return await self._require_full_access().cancel(children=children)

    async def retry(self) -> None:
        with self._audited("retry"):
            await self._require_full_access().retry()

    async def unblock(self) -> None:
        """Resume a job that is blocked because its code no longer matches the steps that it recorded earlier.

        Resuming may repeat a side effect, so even the job's owner needs the ``administer`` right.
        """
        job = self._require_full_access()
        self._jobs.rights.check(*ADMINISTER_MESH)
        with self._audited("unblock"):
            await job.unblock()

    def _audited(self, action: str, *options: str) -> contextlib.AbstractContextManager[object]:
        return audited(self._jobs.rights, "jobs", action, self.id, "--function", self.function, *options)

    def _require_full_access(self) -> Job[object]:
        """Check that the client may change the job and read its data, and return the underlying handle."""
        self._jobs.check(self.status_at_lookup, full_access=True)
        return self._job
