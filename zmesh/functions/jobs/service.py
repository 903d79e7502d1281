"""``Jobs``, which is ``network.jobs``: the jobs of all functions, as one node starts, finds and lists them."""

from __future__ import annotations

import builtins
import re
from collections.abc import Awaitable, Callable, Mapping
from heapq import merge
from itertools import islice
from math import inf
from typing import Any, Final

from zmesh.base.public import exported_from
from zmesh.errors import InvalidArguments, Refused, UnknownJob, UsageError
from zmesh.functions.catalog import Catalog
from zmesh.functions.decorator import check_durable_name
from zmesh.functions.encoding import Mismatch, is_json, read_untyped, reader_of, write_in_order
from zmesh.functions.jobs.execution import current_scope
from zmesh.functions.jobs.handle import Job
from zmesh.functions.jobs.index import JobIndex
from zmesh.functions.jobs.records import DIRECTORY, JobCounts, JobState, JobStatus, checked_id, checked_size
from zmesh.functions.jobs.store import JobStore
from zmesh.functions.jobs.supervisor import WorkerSupervisor
from zmesh.functions.node_interface import NodeParts
from zmesh.functions.server import FunctionServer
from zmesh.security.policy.rules import Act

MAX_LEDGERS: Final = 1024  # callers of a gateway can name any function
MAX_LISTED: Final = 10_000
MAX_OWNER_CHARS: Final = 200
MAX_TAG_CHARS: Final = 4096  # of all tags of a job together


@exported_from("zmesh")
class Jobs:
    """``network.jobs``: the jobs of the mesh by their names, for programs that do not import the functions.

    Methods raise ``MinorityPartition`` while the strong store cannot be used, and ``Refused`` if the policy lets this
    node neither ask nor offer the function.
    """

    def __init__(self, node: NodeParts, catalog: Catalog, ledger_of: Callable[[str], Awaitable[JobStore]]) -> None:
        """``ledger_of`` leads to the network's present node."""
        self._node = node
        self._catalog = catalog
        self._ledger_of = ledger_of
        self._runtime = node.plane.runtime
        self._processes = node.coordination._processes
        self._store = self._processes.store
        self._ledgers: dict[str, JobStore] = {}
        self._boards: dict[str, JobIndex] = {}
        self._crew: WorkerSupervisor | None = None

    def _serve(self, server: FunctionServer, agent_id: int) -> None:
        if self._crew is None:
            self._crew = WorkerSupervisor(self._node)
        self._crew.add(server, agent_id, self._ledger(server.name))

    async def spawn(
        self,
        function: str,
        arguments: bytes,
        *,
        job_id: str | None = None,
        owner: str = "",
        tags: Mapping[str, str] | None = None,
    ) -> Job[Any]:
        """``Remote.spawn`` with arguments that are a JSON object or a MessagePack map; with ``job_id``, ``spawn_as``.

        ``owner`` and ``tags`` are stored in its status, for programs that spawn jobs for others. An owner may fill
        only as much of the backlog as stays free.
        """
        check_durable_name(function)
        tags = dict(tags or {})
        texts = [owner, *tags, *tags.values()]
        if not all(isinstance(each, str) for each in texts) or not isinstance(arguments, bytes):
            raise UsageError("the arguments of a job are bytes, and its owner and tags are texts")
        if len(owner) > MAX_OWNER_CHARS or sum(map(len, texts[1:])) > MAX_TAG_CHARS:
            raise UsageError(f"a job's owner has up to {MAX_OWNER_CHARS} characters, and its tags {MAX_TAG_CHARS:,}")
        await self._check_with_worker(function, arguments)
        job_id, is_new = await self._store_job(function, arguments, job_id, owner, tags)
        return Job(self._ledger_of, function, job_id, read_untyped, is_new=is_new)

    async def _check_with_worker(self, function: str, arguments: bytes) -> None:
        """Check a job of a function that is known by its name alone. Without a worker, the name must have had one."""
        checked_size(arguments, f"the arguments of {function}")
        await self._node.initial_sync.wait_until_complete()
        if not self._is_visible(function):
            self._runtime.access.check(Act.ASK, function)
        is_known = self._catalog.workers(function) or function in await self._functions()
        if not (is_known or await self._catalog.wait_for(function)):
            raise self._catalog.unknown(function)
        if not await self._catalog.check_job(function, arguments):
            _check_is_map(function, arguments)

    async def _store_job(
        self, function: str, arguments: bytes, job_id: str | None, owner: str = "", tags: Mapping[str, str] = {}
    ) -> tuple[str, bool]:
        """A job that spawns another one gives it an id that is the same when it resumes."""
        checked_size(arguments, f"the arguments of {function}")
        if job_id is not None:
            job_id = checked_id(job_id)
        elif (scope := current_scope()) is not None:
            values = arguments if is_json(arguments) else read_untyped(arguments)
            job_id = scope.next_key(write_in_order(("spawn", function, values)))
        ledger = await self._ledger_of(function)
        if owner and ledger.is_half_full:
            await self._board(function).check_share(owner, job_id)
        with self._runtime.tracing.work(f"spawn {function}"):
            return await ledger.spawn(job_id, arguments, owner, tags)

    def get(self, function: str, job_id: str) -> Job[Any]:
        """The handle of a job, whose result is a plain value. Nothing is looked up yet. Raises ``UsageError``."""
        return Job(self._ledger_of, check_durable_name(function), job_id, read_untyped)

    async def find(self, job_id: str) -> Job[Any]:
        """The job with this id, of any function. Raises ``UnknownJob``, and ``UsageError`` if there are several."""
        checked_id(job_id)
        found = []
        for function in await self._functions():
            ledger = self._ledger(function)
            if await ledger.value(ledger.keys.status + job_id) is not None:
                found.append(function)
        if len(found) > 1:
            raise UsageError(f"the functions {', '.join(found)} each have a job {job_id!r}: name the function too")
        if not found:
            why = "" if self._store.exists else ", or no node that holds the strong store is up"
            raise UnknownJob(f"no function has a job {job_id!r}{why}")
        return self.get(found[0], job_id)

    async def list(
        self,
        function: str | None = None,
        *,
        state: JobState | None = None,
        owner: str | None = None,
        limit: int = 100,
        before: str = "",
    ) -> builtins.list[JobStatus]:
        """Jobs, the newest first. With the ``cursor`` of the last one as ``before``, the list goes on.

        This node then keeps a copy of those functions' statuses up to date, until it is unused for some minutes.
        """
        if type(limit) is not int or not 0 < limit <= MAX_LISTED:
            raise UsageError(f"limit={limit!r:.60} must be a number of jobs from 1 to {MAX_LISTED:,}")
        if not re.fullmatch("[0-9]{0,19}", str(before)):
            raise UsageError(f"before={before!r:.60} must be the cursor of a job's status")
        if state is not None and state not in tuple(JobState):
            raise UsageError(f"a job is {', '.join(JobState)}, not {state!r:.60}")
        if function is not None and not self._is_visible(check_durable_name(function)):
            self._runtime.access.check(Act.ASK, function)
        wanted = None if state is None else JobState(state)
        lists = []
        for name in await self._functions():
            if function in (None, name):
                newest = await self._board(name).newest(wanted, owner, int(before) if before else inf)
                lists.append([*islice(newest, limit)])
        return [*islice(merge(*lists, key=lambda status: -int(status.cursor)), limit)]

    async def counts(self) -> builtins.list[JobCounts]:
        """How many jobs each function has in each state. It keeps the same copy as ``list``."""
        found = []
        for function in await self._functions():
            try:
                found.append(await self._board(function).counts())
            except Refused:  # the store has a newer policy
                continue
        return found

    async def _functions(self) -> builtins.list[str]:
        """Those with jobs or workers, now or earlier, that this node may see. Asking creates no store."""
        await self._node.initial_sync.wait_until_complete()
        if not (self._store.exists or self._store.absence):
            return []
        items, _ = await self._store.items(DIRECTORY, self._runtime.with_min_wait(5.0))
        names = (each.key.removeprefix(DIRECTORY) for each in items)
        return [name for name in names if name and "/" not in name and self._is_visible(name)]

    def _is_visible(self, function: str) -> bool:
        access = self._runtime.access
        return access.allows(Act.ASK, function) or access.allows(Act.OFFER, function)

    def _board(self, function: str) -> JobIndex:
        if function not in self._boards:
            self._boards[function] = JobIndex(self._ledger(function))
        return self._boards[function]

    def _ledger(self, function: str) -> JobStore:
        if function not in self._ledgers:
            if len(self._ledgers) >= MAX_LEDGERS:  # those in use stay with their users
                self._ledgers.clear()
            limit_bytes = self._node.config.durable_limit_bytes
            self._ledgers[function] = JobStore(function, self._processes, self._runtime, limit_bytes)
        return self._ledgers[function]

    async def _ledger_with_news(self, function: str) -> JobStore:
        if not self._store.exists:  # a node that has just joined must not create a second store
            await self._node.initial_sync.wait_until_complete()
        return self._ledger(function)


def _check_is_map(function: str, arguments: bytes) -> None:
    try:
        reader_of(dict[str, Any]).read(arguments or b"{}", as_json=is_json(arguments))
    except Mismatch as error:
        raise InvalidArguments(f"{function}: the arguments must be a JSON object or a map: {error}") from None
