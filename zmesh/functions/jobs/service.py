"""``Jobs``, which is ``network.jobs``: the jobs of all functions, as one node starts, finds and lists them."""

from __future__ import annotations

import asyncio
import builtins
import logging
import re
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from datetime import datetime
from heapq import merge
from itertools import islice
from math import inf
from typing import Any, Final
from weakref import WeakValueDictionary

from zmesh.base.model import MessagePriority
from zmesh.base.public import exported_from
from zmesh.coordinator.coordination import processes_of
from zmesh.coordinator.retry import retry_until_available
from zmesh.errors import InvalidArguments, Refused, UnknownJob, UsageError
from zmesh.functions.catalog import Catalog
from zmesh.functions.decorator import FunctionOptions, check_durable_name
from zmesh.functions.encoding import Mismatch, is_json, read_untyped, reader_of
from zmesh.functions.jobs.children import spawn_child
from zmesh.functions.jobs.execution import current_scope
from zmesh.functions.jobs.handle import Job
from zmesh.functions.jobs.options import NO_OPTIONS, JobOptions, checked_job_options
from zmesh.functions.jobs.queries.bulk import RETRYABLE, UNFINISHED, cancel_matching, check_bulk_filter, retry_matching
from zmesh.functions.jobs.queries.filters import JobFilter, unknown_function_warning
from zmesh.functions.jobs.queries.index import IndexedJobStore
from zmesh.functions.jobs.records import DIRECTORY, JobKeys, checked_size, page_at, read_record
from zmesh.functions.jobs.replay.names import child_identity
from zmesh.functions.jobs.retry import MAX_TXN_OPERATIONS, STORE_TIMEOUT_S
from zmesh.functions.jobs.settings import JobSettings, checked_settings
from zmesh.functions.jobs.status import (
    ID_SUFFIX_CHARS,
    JobCounts,
    JobSchedule,
    JobState,
    JobStatus,
    checked_id,
    id_suffix,
)
from zmesh.functions.jobs.store import JobStore
from zmesh.functions.jobs.workers.supervisor import WorkerSupervisor
from zmesh.functions.node_interface import NodeParts
from zmesh.functions.server import FunctionServer
from zmesh.security.policy.rules import Act
from zmesh.state.protocol.kv_store import Get
from zmesh.state.strong.authorized_store import authorized

logger = logging.getLogger("zmesh.jobs")
MAX_STORES: Final = 1024  # cached stores; clients of a gateway can name any function
MAX_LISTED: Final = 10_000
MAX_OWNER_CHARS: Final = 200
MAX_TAG_CHARS: Final = 4096  # of all tags of a job together


@exported_from("zmesh")
class Jobs:
    """``network.jobs``: access to jobs by function name, for programs that do not import the functions.

    Methods raise ``MinorityPartition`` while the Raft store is unavailable. They raise ``Refused`` if the access policy
    lets this node neither call nor serve the function.
    """

    def __init__(self, node: NodeParts, catalog: Catalog, ledger_of: Callable[[str], Awaitable[JobStore]]) -> None:
        # ``ledger_of`` returns a function's store on the network's current node. This object and the handles that it
        # returns may be kept while the network leaves and joins again. Methods with an underscore are for this package.
        self._node = node
        self._catalog = catalog
        self._current_store_of = ledger_of
        self._runtime = node.plane.runtime
        self._processes = processes_of(node.coordination)
        self._strong = authorized(node.state_host.strong.client, self._runtime.node_id, self._runtime.access)
        self._functions_by_suffix: dict[str, builtins.list[str]] = {}  # as of the last search: see ``id_suffix``
        self._stores = WeakValueDictionary[str, IndexedJobStore]()  # one that is in use stays
        self._newest_stores = deque[JobStore](maxlen=MAX_STORES)
        self._supervisor: WorkerSupervisor | None = None

    def _checked_settings(self, options: FunctionOptions, server: FunctionServer) -> JobSettings:
        """Raises ``UsageError``, so call this before the function is announced."""
        return checked_settings(options, server.signature)

    def _serve(self, server: FunctionServer, settings: JobSettings, agent_id: int) -> None:
        """Start to run the jobs of a function that this node serves."""
        if self._supervisor is None:
            self._supervisor = WorkerSupervisor(self._node, self._synced_store)
        self._supervisor.add(server, settings, agent_id, self._store(server.name))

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
        """``Remote.spawn`` with arguments that are a JSON object or a MessagePack map; with ``job_id``, ``spawn_as``.

        ``owner`` and ``tags`` are stored in its status, for programs that spawn jobs for others. An owner may fill
        only as much of the backlog as stays free. The other options are those of ``CallOptions``.
        """
        check_durable_name(function)
        options = checked_job_options(
            {"priority": priority, "delay_s": delay_s, "start_at": start_at, "time_limit_s": time_limit_s}
        )
        tags = dict(tags or {})
        texts = [owner, *tags, *tags.values()]
        if not all(isinstance(each, str) for each in texts) or not isinstance(arguments, bytes):
            raise UsageError("a job's arguments must be bytes, and its owner and tags must be strings")
        if len(owner) > MAX_OWNER_CHARS or sum(map(len, texts[1:])) > MAX_TAG_CHARS:
            raise UsageError(
                f"a job's owner can have at most {MAX_OWNER_CHARS} characters, and its tags {MAX_TAG_CHARS:,}"
            )
        if current_scope() is None:
            return await self._spawn(function, arguments, job_id, owner, tags, options)
        job_id = choose_job_id(function, arguments, job_id)  # a job must not fail because the store is unavailable
        return await retry_until_available(self._spawn, function, arguments, job_id, owner, tags, options)

    async def _spawn(
        self,
        function: str,
        arguments: bytes,
        job_id: str | None,
        owner: str,
        tags: Mapping[str, str],
        options: JobOptions,
    ) -> Job[Any]:
        await self._check_with_worker(function, arguments)
        job_id = choose_job_id(function, arguments, job_id)
        store = await self._current_store_of(function)
        job_id, is_new = await self._store_job(store, job_id, arguments, owner, tags, options)
        return Job(self._current_store_of, function, job_id, read_untyped, is_new=is_new)

    async def _enqueue(
        self, function: str, arguments: bytes, job_id: str | None, options: JobOptions = NO_OPTIONS
    ) -> tuple[str, bool]:
        """Store a job of ``Remote.spawn``, which has checked the arguments. Returns its id, and whether it is new."""
        job_id = choose_job_id(function, arguments, job_id)
        store = await self._synced_store(function)
        return await self._store_job(store, job_id, arguments, owner="", tags={}, options=options)

    async def _store_job(
        self,
        store: JobStore,
        job_id: str | None,
        arguments: bytes,
        owner: str,
        tags: Mapping[str, str],
        options: JobOptions,
    ) -> tuple[str, bool]:
        """Within a job of this node, the new job is its child. A job of another node may belong to another mesh."""
        scope = current_scope()
        if scope is not None and job_id is not None and self._supervisor is not None:
            parent = scope.execution
            if self._supervisor.runs(parent.function, parent.job_id):
                return job_id, await spawn_child(store, parent, job_id, arguments, owner, tags, options)
        return await store.spawn(job_id, arguments, owner, tags, options=options)

    async def _check_with_worker(self, function: str, arguments: bytes) -> None:
        """Have a worker validate the arguments. If there is none now, the function must have had one before."""
        checked_size(arguments, f"the arguments of {function}")
        await self._node.initial_sync.wait_until_complete()
        if not self._is_visible(function):
            self._runtime.access.check(Act.ASK, function)
        is_known = self._catalog.workers(function) or await self._function_names(function)
        if not (is_known or await self._catalog.discover(function, self._node.config.request_timeout_s)):
            raise self._catalog.unknown(function)
        if not await self._catalog.check_job(function, arguments):
            _check_is_map(function, arguments)

    def get(self, function: str, job_id: str) -> Job[Any]:
        """Return a handle to a job, without checking that the job exists. Its result is decoded as a plain value.

        Raises ``UsageError``.
        """
        return Job(self._current_store_of, check_durable_name(function), job_id, read_untyped)

    async def find(self, job_id: str) -> Job[Any]:
        """The job with this id, of any function. Raises ``UnknownJob``, and ``UsageError`` if there are several.

        An id that ``spawn`` has generated stands for that job, and is found with one read.
        """
        checked_id(job_id)
        found = await self._generated_by(job_id)
        if not found:
            functions = await self._function_names()
            self._functions_by_suffix = {}
            for function in functions:
                self._functions_by_suffix.setdefault(id_suffix(function), []).append(function)
            found = await self._generated_by(job_id) or await self._having(job_id, functions)
        if len(found) > 1:
            raise UsageError(f"the functions {', '.join(found)} each have a job {job_id!r}: name the function too")
        if not found:
            why = "" if self._strong.exists else ", or no node with a replica of the Raft store is running"
            raise UnknownJob(f"job {job_id!r} was not found{why}")
        return self.get(found[0], job_id)

    async def _generated_by(self, job_id: str) -> builtins.list[str]:
        """The function that has generated this id, if it still has the job."""
        for function in filter(self._is_visible, self._functions_by_suffix.get(job_id[-ID_SUFFIX_CHARS:], ())):
            status = await self._store(function).value(JobKeys(function).status + job_id)
            record = None if status is None else read_record(status)
            if record is not None and record.uid == job_id:
                return [function]
        return []

    async def _having(self, job_id: str, functions: builtins.list[str]) -> builtins.list[str]:
        """The functions that have a job with this id. All are read in one round trip."""
        timeout_s = self._runtime.with_min_wait(STORE_TIMEOUT_S)
        reads = [Get(JobKeys(function).status + job_id) for function in functions]
        batches = [reads[first : first + MAX_TXN_OPERATIONS] for first in range(0, len(reads), MAX_TXN_OPERATIONS)]
        replies = await asyncio.gather(*(self._strong.read(tuple(batch), timeout_s) for batch in batches))
        pages = [page_at(done, index) for done in replies for index in range(len(done.answers))]
        return [function for function, page in zip(functions, pages, strict=True) if page.items or page.more]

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
        """List jobs, newest first. For the next page, pass the last job's ``cursor`` as ``before``.

        ``since`` (inclusive) and ``until`` (exclusive) refer to the time when a job was spawned, and need a time zone.

        After this call, the node caches the statuses of these functions' jobs, and keeps the cache up to date until it
        has been unused for a few minutes.
        """
        if type(limit) is not int or not 0 < limit <= MAX_LISTED:
            raise UsageError(f"limit={limit!r:.60} must be an integer from 1 to {MAX_LISTED:,}")
        if not re.fullmatch("[0-9]{0,19}", str(before)):
            raise UsageError(f"before={before!r:.60} must be a pagination cursor: pass the `cursor` of a JobStatus")
        wanted = JobFilter(function, state, owner, since, until, id_prefix).checked()
        lists = []
        for store in await self._stores_for(wanted):
            lists.append(await store.index.newest(wanted, int(before) if before else inf, limit))
        return [*islice(merge(*lists, key=lambda status: -int(status.cursor)), limit)]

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
        """Retry the failed jobs that match the filters of ``list``, and return their number.

        Pass a ``state`` to retry cancelled or blocked jobs instead. With ``dry_run``, the jobs are only counted. Raises
        ``UsageError`` without any of ``function``, ``state``, ``since`` and ``until``. After an error such as
        ``BacklogFull``, the jobs that were already retried stay queued. An unknown function logs a warning.
        """
        wanted = JobFilter(function, state, owner, since, until).checked()
        check_bulk_filter(wanted, "retry", RETRYABLE)
        return sum([await retry_matching(store, wanted, dry_run=dry_run) for store in await self._bulk_stores(wanted)])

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
        """Like ``retry_all``, but cancel the unfinished jobs that match. Children must match on their own."""
        wanted = JobFilter(function, state, owner, since, until).checked()
        check_bulk_filter(wanted, "cancel", UNFINISHED)
        return sum([await cancel_matching(store, wanted, dry_run=dry_run) for store in await self._bulk_stores(wanted)])

    async def _bulk_stores(self, wanted: JobFilter) -> builtins.list[IndexedJobStore]:
        stores = await self._stores_for(wanted)
        if not stores and (warning := await self._bulk_warning(wanted.function)):
            logger.warning("%s", warning)
        return stores

    async def _bulk_warning(self, function: str | None) -> str:
        return "" if function is None else unknown_function_warning(function, await self._function_names())

    async def _stores_for(self, wanted: JobFilter) -> builtins.list[IndexedJobStore]:
        if wanted.function is not None and not self._is_visible(wanted.function):
            self._runtime.access.check(Act.ASK, wanted.function)
        return [self._store(function) for function in await self._function_names(wanted.function)]

    async def counts(self) -> builtins.list[JobCounts]:
        """Count the jobs of each function by state. This uses the same cache as ``list``."""
        found = []
        for function in await self._function_names():
            try:
                found.append(await self._store(function).index.counts())
            except Refused:  # the store has a newer policy
                continue
        return found

    async def schedules(self) -> builtins.list[JobSchedule]:
        """The cron schedules of all functions, with their last and next runs."""
        found = []
        for function in await self._function_names():
            try:
                found.append(await self._store(function).schedule())
            except Refused:  # the store has a newer policy
                continue
        return [schedule for schedule in found if schedule is not None]

    async def _function_names(self, only: str | None = None) -> builtins.list[str]:
        """The functions that have ever had a job or a worker, and that this node may see. Creates no strong store."""
        await self._node.initial_sync.wait_until_complete()
        if not (self._strong.exists or self._strong.absence):
            return []
        timeout_s = self._runtime.with_min_wait(STORE_TIMEOUT_S)
        if only is not None:
            entry = await self._strong.value(DIRECTORY + only, timeout_s)
            return [only] if entry is not None and self._is_visible(only) else []
        items, _ = await self._strong.items(DIRECTORY, timeout_s)
        names = (each.key.removeprefix(DIRECTORY) for each in items)
        return [name for name in names if name and "/" not in name and self._is_visible(name)]

    def _is_visible(self, function: str) -> bool:
        access = self._runtime.access
        return access.allows(Act.ASK, function) or access.allows(Act.OFFER, function)

    def _store(self, function: str) -> IndexedJobStore:
        store = self._stores.get(function)
        if store is None:
            limit_bytes = self._node.config.durable_limit_bytes
            store = IndexedJobStore(function, self._strong, self._processes, self._catalog, self._runtime, limit_bytes)
            self._stores[function] = store
            self._newest_stores.append(store)
        return store

    async def _synced_store(self, function: str) -> JobStore:
        if not self._strong.exists:  # a node that has just joined must not create a second strong store
            await self._node.initial_sync.wait_until_complete()
        return self._store(function)


def choose_job_id(function: str, arguments: bytes, job_id: str | None) -> str | None:
    """The id of a new job, or None for a random one. Raises ``MessageTooLarge``, ``UsageError``.

    A job that spawns another derives the id from its own, so that it finds the same child when it resumes.
    """
    checked_size(arguments, f"the arguments of {function}")
    if job_id is not None:
        return checked_id(job_id)
    scope = current_scope()
    if scope is None:
        return None
    return scope.next_key(child_identity(function, arguments))


def _check_is_map(function: str, arguments: bytes) -> None:
    try:
        reader_of(dict[str, Any]).read(arguments or b"{}", as_json=is_json(arguments))
    except Mismatch as error:
        raise InvalidArguments(f"{function}: the arguments must be a JSON object or a map: {error}") from None
