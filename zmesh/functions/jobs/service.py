"""``JobService``: the jobs of all functions, as one node runs, spawns, finds and lists them."""

from __future__ import annotations

import asyncio
import builtins
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from heapq import merge
from itertools import islice
from math import inf
from typing import Any, Final
from weakref import WeakValueDictionary

import msgspec

from zmesh.base.interpreter.internals import check_replay_support
from zmesh.coordinator.coordination import processes_of
from zmesh.coordinator.retry import retry_until_available
from zmesh.errors import InvalidArguments, NetworkError, Refused, UnknownJob, UsageError
from zmesh.functions.backends.job import LocalJob
from zmesh.functions.catalog import Catalog
from zmesh.functions.decorator import FunctionOptions
from zmesh.functions.jobs.children import spawn_child
from zmesh.functions.jobs.execution import current_scope, raise_if_job_is_stopping
from zmesh.functions.jobs.handle import Jobs
from zmesh.functions.jobs.options import JobOptions
from zmesh.functions.jobs.queries.bulk import RETRYABLE, UNFINISHED, cancel_matching, check_bulk_filter, retry_matching
from zmesh.functions.jobs.queries.filters import JobFilter, unknown_function_warning
from zmesh.functions.jobs.queries.index import IndexedJobStore
from zmesh.functions.jobs.records import DIRECTORY, JobKeys, page_at, read_record
from zmesh.functions.jobs.replay.names import child_identity
from zmesh.functions.jobs.retention import RECLAIM_INTERVAL_S, RETENTION_RULE, reclaim
from zmesh.functions.jobs.retry import MAX_TXN_OPERATIONS, STORE_TIMEOUT_S, slices
from zmesh.functions.jobs.settings import JobSettings, checked_settings
from zmesh.functions.jobs.status import ID_SUFFIX_CHARS, JobCounts, JobSchedule, JobStatus, checked_id, id_suffix
from zmesh.functions.jobs.store import JobStore
from zmesh.functions.jobs.workers.supervisor import WorkerSupervisor
from zmesh.functions.server import FunctionServer
from zmesh.node_interface import NodeParts
from zmesh.security.policy.rules import Act
from zmesh.serialization.encoding import Mismatch, is_json, reader_of
from zmesh.state.budget import StoreUsage
from zmesh.state.protocol.chunks import checked_size, needs_chunks
from zmesh.state.protocol.kv_store import Get
from zmesh.state.strong.client.authorized_store import authorized

# The cache of stores is bounded, because the clients of a gateway can name any function.
MAX_STORES: Final = 1024


class JobService:
    """The local backend of ``Jobs``. It also owns the node's job stores and job workers.

    Each function has its own ``JobStore``, which this class creates on first use. A query about all functions reads
    their names from a directory in the Raft store, keeps those that the access policy lets this node see, and asks the
    store of each. The ``WorkerSupervisor`` exists only once the node serves a durable function.

    The method ``list`` hides the built-in type, so annotations here say ``builtins.list``.
    """

    def __init__(self, node: NodeParts, catalog: Catalog, store_of: Callable[[str], Awaitable[JobStore]]) -> None:
        """``store_of`` returns a function's store on the network's current node, so that handles survive a rejoin."""
        # ``Jobs`` takes one backend for changes and one for queries. This class is both.
        self.api = Jobs(self, self, partial(LocalJob, store_of))
        self._node = node
        self._catalog = catalog
        self._current_store_of = store_of
        self._runtime = node.plane.runtime
        self._processes = processes_of(node.coordination)
        self._strong = authorized(node.state_host.strong.client, self._runtime.node_id, self._runtime.access)
        # A generated job id ends with its function's ``id_suffix``. ``find`` refreshes this index when it misses.
        self._functions_by_suffix: dict[str, builtins.list[str]] = {}
        # A store stays cached while it is in use, or is among the newest.
        self._stores = WeakValueDictionary[str, IndexedJobStore]()
        self._newest_stores = deque[JobStore](maxlen=MAX_STORES)
        self._supervisor: WorkerSupervisor | None = None
        self._strong.budget.register_jobs(self)

    async def make_room(self) -> None:
        """Delete finished jobs of all functions that this node may serve, since some may have no worker."""
        with suppress(NetworkError):
            names = [name for name in await self._function_names() if self._runtime.access.allows(Act.OFFER, name)]
            await reclaim([self._store(name).retention for name in names], self._strong.budget)
        # While the store is nearly full, its budget calls this method again once it has returned. Pace those calls.
        await asyncio.sleep(RECLAIM_INTERVAL_S)

    def checked_settings(self, options: FunctionOptions, server: FunctionServer) -> JobSettings:
        """Check a durable function before it is announced. Raises ``UsageError`` or ``ConfigurationError``."""
        check_replay_support(server.name)
        return checked_settings(options, server.signature)

    def serve(self, server: FunctionServer, settings: JobSettings, agent_id: int) -> None:
        """Start to run the jobs of a function that this node serves."""
        if self._supervisor is None:
            self._supervisor = WorkerSupervisor(self._node, self.synced_store)
        self._supervisor.add(server, settings, agent_id, self._store(server.name))

    async def spawn(
        self, function: str, arguments: bytes, job_id: str | None, owner: str, tags: dict[str, str], options: JobOptions
    ) -> tuple[str, bool]:
        """Validate a job's arguments, and store the job. Returns its id, and whether it is new."""

        async def check_and_enqueue() -> tuple[str, bool]:
            await self.check_with_worker(function, arguments)
            return await self.enqueue(function, arguments, job_id, options, owner, tags)

        if current_scope() is None:
            return await check_and_enqueue()
        # Within a job, an outage of the store must not cause a failure. The id is chosen once, for all retries.
        job_id = choose_job_id(function, arguments, job_id)
        return await retry_until_available(check_and_enqueue)

    async def enqueue(
        self, function: str, arguments: bytes, job_id: str | None, options: JobOptions, owner: str, tags: dict[str, str]
    ) -> tuple[str, bool]:
        """Store a job whose arguments have been checked. Returns its id, and whether it is new."""
        # A job that only moves to another worker must not spawn what its cleanup would.
        raise_if_job_is_stopping()
        job_id = choose_job_id(function, arguments, job_id)
        store = await self._current_store_of(function)
        # If the caller is a job of this node, the new job becomes its child. A job of another node in this process does
        # not become a parent, because it may belong to another mesh.
        scope = current_scope()
        if scope is not None and job_id is not None and self._supervisor is not None:
            parent = scope.execution
            if self._supervisor.runs(parent.function, parent.job_id):
                return job_id, await spawn_child(store, parent, job_id, arguments, owner, tags, options)
        return await store.spawn(job_id, arguments, owner, tags, options=options)

    async def check_with_worker(self, function: str, arguments: bytes) -> None:
        """Have a worker validate a job's arguments.

        If no worker answers, only check that they are a map. Raises ``UnknownFunction`` if the function has never had a
        worker or a job.
        """
        checked_size(arguments, f"the arguments of {function}", is_json=is_json(arguments))
        await self._node.initial_sync.wait_until_complete()
        if not self._is_visible(function):
            # Let the policy raise its ``Refused``.
            self._runtime.access.check(Act.ASK, function)
        is_known = self._catalog.workers(function) or await self._function_names(function)
        if not is_known:
            is_discovered = await self._catalog.discover(function, self._node.config.request_timeout_s)
            if not is_discovered:
                raise self._catalog.unknown(function)

        is_checked = await self._catalog.check_job(function, arguments)
        if not is_checked:
            _check_is_map(function, arguments)

    async def find(self, job_id: str) -> str:
        """Return the name of the function that has a job with this id. Raises ``UnknownJob`` or ``UsageError``."""
        found = await self._find_by_suffix(job_id)
        if not found:
            functions = await self._function_names()
            self._functions_by_suffix = {}
            for function in functions:
                self._functions_by_suffix.setdefault(id_suffix(function), []).append(function)
            found = await self._find_by_suffix(job_id) or await self._functions_with_job(job_id, functions)
        if len(found) > 1:
            reason = f"the functions {', '.join(found)} each have a job {job_id!r}: name the function too"
            raise UsageError(reason).with_case("ambiguous_job")
        if not found:
            no_store = ", or no node with a replica of the Raft store is running"
            why = f": {RETENTION_RULE}" if self._strong.exists else no_store
            raise UnknownJob(f"job {job_id!r} was not found{why}")
        return found[0]

    async def _find_by_suffix(self, job_id: str) -> builtins.list[str]:
        """Look up a generated job id by its suffix. Returns a list with the job's function, or an empty list."""
        candidates = self._functions_by_suffix.get(job_id[-ID_SUFFIX_CHARS:], ())
        for function in filter(self._is_visible, candidates):
            status = await self._store(function).value(JobKeys(function).status + job_id)
            record = None if status is None else read_record(status)
            # A generated id equals the job's ``uid``. An id that a user chose may exist in other functions too.
            if record is not None and record.uid == job_id:
                return [function]
        return []

    async def _functions_with_job(self, job_id: str, functions: builtins.list[str]) -> builtins.list[str]:
        """The functions that have a job with this id. All are read in one round trip."""
        timeout_s = self._runtime.with_min_wait(STORE_TIMEOUT_S)
        reads = [Get(JobKeys(function).status + job_id) for function in functions]
        batches = slices(reads, MAX_TXN_OPERATIONS)
        replies = await asyncio.gather(*(self._strong.read(tuple(batch), timeout_s) for batch in batches))
        pages = [page_at(done, index) for done in replies for index in range(len(done.answers))]
        # ``more`` is set if the key exists, but has not fitted into the reply.
        return [function for function, page in zip(functions, pages, strict=True) if page.items or page.more]

    async def list(self, wanted: JobFilter, limit: int, before: str) -> builtins.list[JobStatus]:
        """List jobs, the newest first. ``before`` is the ``cursor`` of the previous page's last job, or empty."""
        lists = []
        for store in await self._stores_for(wanted):
            lists.append(await store.index.newest(wanted, int(before) if before else inf, limit))
        newest_first = merge(*lists, key=lambda status: -int(status.cursor))
        return [*islice(newest_first, limit)]

    async def retry_all(self, wanted: JobFilter, *, dry_run: bool) -> int | str:
        check_bulk_filter(wanted, "retry", RETRYABLE)
        counts = [await retry_matching(store, wanted, dry_run=dry_run) for store in await self._stores_for(wanted)]
        return await self._total_or_warning(counts, wanted.function)

    async def cancel_all(self, wanted: JobFilter, *, children: bool, dry_run: bool) -> int | str:
        check_bulk_filter(wanted, "cancel", UNFINISHED)
        counts = [
            await cancel_matching(self.synced_store, store, wanted, children=children, dry_run=dry_run)
            for store in await self._stores_for(wanted)
        ]
        return await self._total_or_warning(counts, wanted.function)

    async def _total_or_warning(self, counts: builtins.list[int], function: str | None) -> int | str:
        """Return the number of affected jobs, or the text of a warning if ``function`` is unknown."""
        if counts or function is None:
            return sum(counts)
        return unknown_function_warning(function, await self._function_names()) or 0

    async def _stores_for(self, wanted: JobFilter) -> builtins.list[IndexedJobStore]:
        if wanted.function is not None and not self._is_visible(wanted.function):
            # Let the policy raise its ``Refused``.
            self._runtime.access.check(Act.ASK, wanted.function)
        return [self._store(function) for function in await self._function_names(wanted.function)]

    async def counts(self) -> builtins.list[JobCounts]:
        found = []
        for function in await self._function_names():
            # The store may already enforce a newer policy than this node.
            with suppress(Refused):
                found.append(await self._store(function).index.counts())
        return found

    async def queues(self) -> dict[str, StoreUsage]:
        """How full each function's queue is. Unlike ``counts``, this does not read every job."""
        stores = [self._store(function) for function in await self._function_names()]
        await asyncio.gather(*(store.count_free_bytes() for store in stores))
        return {store.function: store.backlog.usage for store in stores}

    async def schedules(self) -> builtins.list[JobSchedule]:
        found = []
        for function in await self._function_names():
            # The store may already enforce a newer policy than this node.
            with suppress(Refused):
                found.append(await self._store(function).schedule())
        return [schedule for schedule in found if schedule is not None]

    async def _function_names(self, only: str | None = None) -> builtins.list[str]:
        """The functions that have ever had a job or a worker, and that this node may see. Creates no Raft store."""
        await self._node.initial_sync.wait_until_complete()
        # ``absence`` says why a store is unavailable. Such a store is still read, so that an outage does not look like
        # a mesh without jobs.
        if not (self._strong.exists or self._strong.absence):
            return []
        timeout_s = self._runtime.with_min_wait(STORE_TIMEOUT_S)
        if only is not None:
            entry = await self._strong.value(DIRECTORY + only, timeout_s)
            return [only] if entry is not None and self._is_visible(only) else []
        items, _ = await self._strong.items(DIRECTORY, timeout_s)
        names = (item.key.removeprefix(DIRECTORY) for item in items)
        return [name for name in names if name and "/" not in name and self._is_visible(name)]

    def _is_visible(self, function: str) -> bool:
        access = self._runtime.access
        return access.allows(Act.ASK, function) or access.allows(Act.OFFER, function)

    def _store(self, function: str) -> IndexedJobStore:
        store = self._stores.get(function)
        if store is None:
            notices = self._node.state_host.notices
            store = IndexedJobStore(function, self._strong, self._processes, self._catalog, self._runtime, notices)
            self._stores[function] = store
            self._newest_stores.append(store)
        return store

    async def synced_store(self, function: str) -> JobStore:
        # A node that has just joined must first learn of an existing Raft store, or it would create a second one.
        if not self._strong.exists:
            await self._node.initial_sync.wait_until_complete()
        return self._store(function)


def choose_job_id(function: str, arguments: bytes, job_id: str | None) -> str | None:
    """The id of a new job, or None for a random one. Raises ``MessageTooLarge``, ``UsageError``.

    A job that spawns another derives the id from its own, so that it finds the same child when it resumes.
    """
    checked_size(arguments, f"the arguments of {function}", is_json=is_json(arguments))
    if job_id is not None:
        return checked_id(job_id)
    current = current_scope()
    return None if current is None else current.scope.next_child_id(child_identity(function, arguments))


def _check_is_map(function: str, arguments: bytes) -> None:
    try:
        if needs_chunks(arguments) and is_json(arguments):  # Decoded values can take 25 times as much memory.
            msgspec.json.decode(arguments, type=dict[str, msgspec.Raw])
        else:
            reader_of(dict[str, Any]).read(arguments or b"{}", as_json=is_json(arguments))
    except (Mismatch, msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise InvalidArguments(f"{function}: the arguments must be a JSON object or a map: {error}") from None
