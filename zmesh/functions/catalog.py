"""``Catalog``: which functions the mesh has, who serves them, and their descriptions.

A *description* is a function's ``FunctionInfo``, which includes the schema of its arguments. The registry has only a
hash of each description. The description itself is fetched once, from any agent with that hash.

In this module, a *worker* is one agent that serves one function (``FunctionInstance``). Descriptions are needed for
*listings*, which show a user the mesh's functions, and for *calls by name*, whose caller has not imported the function.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from math import inf
from typing import Final, NamedTuple

import msgspec

from zmesh.base.model import DESCRIPTION_HASH_KEY, UNRESPONSIVE, Capability, NodeStatus, names_of
from zmesh.errors import InvalidArguments, NetworkError, RequestTimeout, UnknownAgent, UnknownFunction, UsageError
from zmesh.functions.signatures import FunctionInfo
from zmesh.messaging.agent import Agent
from zmesh.messaging.denials import why_denied
from zmesh.messaging.pending_requests import DEADLINE, timed_out, without_deadline
from zmesh.messaging.runtime import NodeRuntime
from zmesh.registry import named_nodes
from zmesh.registry.initial_sync import InitialSync
from zmesh.registry.registry import Registry

logger = logging.getLogger("zmesh.functions")
# This request asks a worker for its description. If a job's arguments follow, the worker checks them instead.
DESCRIBE: Final = b"?"
# This request is followed by a job's arguments in MessagePack, and asks for them as JSON.
AS_JSON: Final = b"??"
# How long a listing waits for a description. One that arrives later appears in the next listing.
LIST_WAIT_S: Final = 1.0
# How long one agent may take to send its description.
FETCH_TIMEOUT_S: Final = 10.0
# How long a worker may take to check a job's arguments. Without an answer, they are checked when the job starts.
JOB_CHECK_TIMEOUT_S: Final = 0.5
# If an agent has not answered after this time, another agent with the same description is asked too.
HEDGE_DELAY_S: Final = 0.2
# A node is "young" for this long after its start: it may serve functions that it has not announced yet.
YOUNG_S: Final = 1.5
# How often to check whether discovery has finished.
POLL_INTERVAL_S: Final = 0.25
# How long calls by name rely on a description, without checking all workers again.
RECENT_TTL_S: Final = 0.1
# At most this many agents are asked for one description.
MAX_ASKED: Final = 4
MAX_DESCRIPTION_BYTES: Final = 1024 * 1024
# An error message names at most this many functions or nodes.
MAX_NAMED: Final = 10


# A function's name, and the hash of its description.
Version = tuple[str, str]


class FunctionInstance(NamedTuple):
    """An agent that serves a function."""

    # The agent began to serve at this wall-clock time. Workers are sorted by it.
    since_ms: int
    node_id: str
    agent_id: int
    version: Version
    # Whether the agent's node is not responding.
    is_silent: bool

    @property
    def function(self) -> str:
        name, _ = self.version
        return name


class _DescriptionFetch(NamedTuple):
    task: asyncio.Task[None]
    # Listings wait for the task until this time.
    wait_until: float


def hash_of(description: bytes) -> str:
    return hashlib.sha256(description).hexdigest()[:32]


class Catalog:
    """The functions of the mesh, as one node sees them.

    The registry says which agents serve a function. This class adds a cache of their descriptions, which listings and
    calls by name need, and the wait for a function whose worker is not known yet, or is slow.
    """

    def __init__(
        self, runtime: NodeRuntime, registry: Registry, initial_sync: InitialSync, caller: Callable[[], Agent]
    ) -> None:
        # This tracks the nodes that were found, but whose agents are not in the registry yet: the *undiscovered* ones.
        self._initial_sync = initial_sync
        self._runtime = runtime
        self._registry = registry
        # This returns the local agent that sends the catalog's requests.
        self._caller = caller
        self._descriptions = DescriptionCache(runtime, caller)
        # The cache of ``recent`` and ``parameters``, by function name.
        self._recent: dict[str, FunctionInfo] = {}
        self._recent_parameters: dict[str, list[str]] = {}
        self._recent_until = 0.0

    def workers(self, name: str | None = None, node: str | None = None) -> list[FunctionInstance]:
        """List the agents that serve the function ``name``, or any function, the oldest first.

        Nodes that are disconnected, or that the policy does not allow to offer the function, are left out.
        """
        nodes = self._registry.table.nodes
        if name is None:
            homes = [(agent_id, node_id) for node_id, listed in nodes.items() for agent_id in listed.agents]
        else:
            homes = named_nodes.offering(self._registry, name, node)
        found = []
        for agent_id, node_id in homes:
            status = nodes[node_id].status
            agent = nodes[node_id].agents[agent_id]
            is_function = DESCRIPTION_HASH_KEY in agent.metadata and bool(agent.capabilities)
            if status is NodeStatus.DISCONNECTED or not is_function:
                continue
            # A worker's first capability is the name of its function.
            served = agent.capabilities[0]
            if name in (None, served) and self._runtime.access.may_offer(node_id, served):
                version = served, agent.metadata[DESCRIPTION_HASH_KEY]
                is_silent = status is NodeStatus.INACTIVE
                found.append(FunctionInstance(agent.since_ms, node_id, agent_id, version, is_silent))
        return sorted(found)

    def node_of(self, agent_id: int) -> str | None:
        """The node of a function's worker; None if it has left."""
        return self._registry.home_of(agent_id)

    def can_call(self, name: str) -> bool:
        """Whether a healthy worker of the function accepts calls right now."""
        return bool(self._registry.agents(name, NodeStatus.ACTIVE))

    def has_new_worker(self, name: str, within_s: float) -> bool:
        """Whether an active node has begun to serve a function within this time, by the two nodes' wall clocks."""
        now_ms = self._runtime.wall_ms()
        new = {worker.node_id for worker in self.workers(name) if abs(now_ms - worker.since_ms) < 1000 * within_s}
        return any(self._registry.table.nodes[node_id].status is NodeStatus.ACTIVE for node_id in new)

    # -- descriptions --------------------------------------------------------------------------------------------------

    async def describe(self, name: str | None = None, timeout_s: float | None = None) -> list[FunctionInfo]:
        """Return the descriptions of all functions that this node may call, or only that of ``name``.

        Missing descriptions are fetched. This waits for them up to ``timeout_s``, or by default ``LIST_WAIT_S``.
        """
        deadline = None if timeout_s is None else self._runtime.clock() + timeout_s
        if name:
            await self._wait_for_young_nodes(name, timeout_s or inf)

        cache = self._descriptions
        missing: dict[Version, list[FunctionInstance]] = {}
        for worker in self.workers(name):
            if worker.version not in cache.by_version:
                missing.setdefault(worker.version, []).append(worker)
        # Pruning scans all agents, so the lookup of a single function prunes only when the cache has doubled in size.
        if name is None or len(cache.by_version) > 2 * cache.size_after_pruning:
            cache.prune(served={worker.version for worker in self.workers()})

        fetches = [cache.ensure_fetch(version, workers) for version, workers in missing.items()]
        for fetch in fetches:
            left_s = (deadline or fetch.wait_until) - self._runtime.clock()
            await asyncio.wait([fetch.task], timeout=max(0.0, left_s))

        # During a deploy, a function has several versions. The one with the most workers is listed.
        by_name: dict[str, list[FunctionInstance]] = {}
        for worker in filter(cache.may_ask, self.workers(name)):
            by_name.setdefault(worker.function, []).append(worker)
        descriptions = [cache.most_common(by_name[function]) for function in sorted(by_name)]
        return [info for info in descriptions if info is not None]

    def sole_description(self, name: str) -> FunctionInfo | None:
        """Return a function's description, without its nodes, if all workers have the same one and it is fetched."""
        description_hash = self._registry.sole_version(name)
        return None if description_hash is None else self._descriptions.by_version.get((name, description_hash))

    def recent(self, name: str) -> FunctionInfo | None:
        """A function's description as it was up to ``RECENT_TTL_S`` ago; None until ``describe`` has fetched it."""
        now = self._runtime.clock()
        if now >= self._recent_until:
            self._recent = {}
            self._recent_parameters = {}
            self._recent_until = now + RECENT_TTL_S
        if name not in self._recent:
            workers = self.workers(name)
            info = self._descriptions.most_common(workers)
            if info is not None:
                self._recent[name] = info
                self._recent_parameters[name] = self._descriptions.longest_parameters(info, workers)
        return self._recent.get(name)

    def parameters(self, name: str) -> list[str] | None:
        """The names of a function's parameters, in order; None until ``describe`` has fetched them."""
        return None if self.recent(name) is None else list(self._recent_parameters[name])

    # -- waiting for workers -------------------------------------------------------------------------------------------

    async def discover(self, name: str, timeout_s: float, elapsed_s: float = 0.0, node: str | None = None) -> bool:
        """Return True once a responsive node serves the function, or False once it is clear that none does.

        The answer stays open while there are *slow* nodes: silent ones that serve the function, or else undiscovered
        ones that might. When the last of them has answered or gone, one final round of waiting follows. A node that
        has answered may have named further nodes, and one that has gone may be replaced by its supervisor.

        ``timeout_s`` is that of the call, which has already used ``elapsed_s`` of it. With ``node``, only the workers
        of that node or machine count. Raises ``RequestTimeout``.
        """
        clock = self._runtime.clock
        allowed_s = timeout_s
        deadline = clock() + timeout_s - elapsed_s
        # A call from within a handler must also end by the deadline of that handler's request.
        inherited = DEADLINE.get()
        if inherited is not None and inherited < deadline:
            allowed_s -= deadline - inherited
            deadline = inherited

        if not named_nodes.is_offered(self._registry, name, node):
            await self._initial_sync.wait_for_agent(Capability(name, node=node), deadline - clock())
        await self._wait_for_young_nodes(name, max(deadline - clock(), 0.0), node)

        had_slow_nodes = False
        while not self._is_served(name, node):
            # No responsive node serves the function, so any worker that the registry lists is silent.
            silent_nodes = {worker.node_id for worker in self.workers(name, node)}
            slow_nodes = silent_nodes or self._undiscovered(node)
            left_s = deadline - clock()
            if slow_nodes and left_s <= 0:
                raise _discovery_timeout(name, allowed_s, slow_nodes, is_served=bool(silent_nodes))
            if not slow_nodes:
                needs_final_round = had_slow_nodes and left_s > 0
                if not needs_final_round:
                    return False
                await self._initial_sync.wait_for_reload(Capability(name, node=node), left_s)
            had_slow_nodes = bool(slow_nodes)
            with suppress(RequestTimeout):
                await self._registry.table.wait(
                    lambda: self._is_served(name, node), min(POLL_INTERVAL_S, left_s), error_text=""
                )
        return True

    def _is_served(self, name: str, node: str | None) -> bool:
        """Whether an agent with this capability is on a responsive node. It may still refuse calls."""
        table = self._registry.table
        agents = named_nodes.offering(self._registry, name, node)
        return any(table.nodes[node_id].status not in UNRESPONSIVE for _, node_id in agents)

    def _undiscovered(self, node: str | None) -> set[str]:
        """Return the nodes that have not responded yet, and that a call to ``node`` must wait for.

        Some of them are known only by address. So if no known node has the name ``node``, any of them could be the one.
        """
        undiscovered = self._initial_sync.undiscovered()
        if node is None or not self._registry.table.nodes_named(node):
            return undiscovered
        return {name for name in sorted(undiscovered) if node in names_of(name)}

    async def _wait_for_young_nodes(self, name: str, timeout_s: float, node: str | None = None) -> None:
        """If the function is not served, wait a moment for nodes that have only just started."""
        registry = self._registry
        is_offered = partial(named_nodes.is_offered, registry, name, node)
        if is_offered():
            return

        # A node's incarnation is the time at which it has started.
        starts_ms = [peer.incarnation for peer in registry.nodes() if not (peer.is_self or peer.is_client)]
        age_s = (self._runtime.wall_ms() - max(starts_ms, default=0)) / 1000
        # The age is negative if that node's clock is ahead.
        if abs(age_s) < YOUNG_S:
            still_young_s = YOUNG_S - max(age_s, 0)
            with suppress(RequestTimeout):
                await registry.table.wait(is_offered, min(still_young_s, timeout_s), error_text="")

    async def discover_all(self, timeout_s: float) -> None:
        """Before a listing, wait for undiscovered and young nodes, so that it shows every function that can be called.

        Undiscovered nodes get ``timeout_s``, but only while no function is known: a frozen node must not delay every
        listing.
        """
        clock = self._runtime.clock
        deadline = clock() + timeout_s
        await self._initial_sync.wait_until_complete()
        while clock() < deadline and not self.workers() and self._initial_sync.undiscovered():
            await self._registry.table.wait_at_most(lambda: bool(self.workers()), POLL_INTERVAL_S, error_text="")
        deadline = clock() + YOUNG_S
        while clock() < deadline and not self._have_young_nodes_announced():
            await self._registry.table.wait_at_most(self._have_young_nodes_announced, POLL_INTERVAL_S, error_text="")

    def _have_young_nodes_announced(self) -> bool:
        """Whether each node that has only just started serves a function. A worker announces all of them at once."""
        now_ms = self._runtime.wall_ms()
        peers = [node for node in self._registry.nodes() if not (node.is_self or node.is_client or node.has_left)]
        young = {node.node_id for node in peers if abs(now_ms - node.incarnation) < 1000 * YOUNG_S}
        return not young or young <= {worker.node_id for worker in self.workers()}

    # -- the arguments of jobs -----------------------------------------------------------------------------------------

    async def check_job(self, name: str, arguments: bytes) -> bool:
        """Have a worker check the arguments of a job. Returns whether one has. Raises ``UsageError``."""
        if await self.describe(name) and not self._descriptions.durable_among(self.workers(name)):
            raise UsageError(
                f"cannot spawn {name} as a job, because it is not durable: decorate it with "
                "@zmesh.function(durable=True) on the worker, or call it from a durable function"
            )
        return await self._ask_about_job(name, DESCRIBE + (arguments or b"{}")) is not None

    async def arguments_json(self, name: str, arguments: bytes) -> bytes | None:
        """Have a worker write the arguments of a job as JSON, by their types. None if no worker does."""
        if self.workers(name):
            await self.describe(name)
        with suppress(InvalidArguments, msgspec.DecodeError, UnicodeError, RecursionError):
            answer = await self._ask_about_job(name, AS_JSON + arguments)
            # This validates the JSON, and removes its whitespace. A missing answer fails like an invalid one.
            return msgspec.json.format((answer or b"").decode(), indent=-1).encode()
        return None

    async def _ask_about_job(self, name: str, payload: bytes) -> bytes | None:
        """Send a request about a job's arguments to a worker. Returns its answer, or None if none comes in time.

        During a deploy, workers run different versions of the function. A worker leaves a job that it cannot decode to
        the others, so this raises ``InvalidArguments`` only if every version rejects the arguments.
        """
        workers: dict[Version, FunctionInstance] = {}
        for worker in self._descriptions.durable_among(self.workers(name)):
            if worker.version not in workers and not worker.is_silent and self._descriptions.may_ask(worker):
                workers[worker.version] = worker
        timeout_s = self._runtime.with_min_wait(JOB_CHECK_TIMEOUT_S)
        refusal = None
        for worker in workers.values():
            try:
                return (await self._caller().request(worker.agent_id, payload, timeout_s=timeout_s)).payload
            except InvalidArguments as error:
                refusal = refusal or error
            except NetworkError:
                return None
        if refusal is not None:
            raise refusal
        return None

    # -- errors --------------------------------------------------------------------------------------------------------

    def denied(self, name: str) -> UnknownFunction | None:
        """Return the error for a function that has no worker, if that is because the policy has paused one."""
        reason = why_denied(self._runtime, self._registry, name)
        return UnknownFunction(f"the function {name!r:.200} is paused, because {reason}") if reason else None

    def absent(self, name: str, option: str = "wait_for_ready=True") -> UnknownFunction | None:
        """Return the error for a function without a worker, if one is unreachable or may be starting.

        ``option`` is the caller's way to wait for that worker.
        """
        table = self._registry.table
        nodes = sorted({node_id for _, node_id in table.index.offering(name)})
        starting = table.who_is_starting()
        if nodes and all(table.nodes[node_id].status in UNRESPONSIVE for node_id in nodes):
            listed = ", ".join(nodes[:MAX_NAMED])
            summary = f"no worker is accepting calls of {name!r} right now: its workers are unreachable ({listed})"
        elif starting and not nodes and self.denied(name) is None:
            summary = unknown_function(name, {worker.function for worker in self.workers()}).summary
        else:
            return None
        if starting:
            summary += f" ({starting})"
        error = UnknownFunction.with_ending(summary, f". To wait for a worker, pass {option}")
        error.missing_function = name
        return error

    def unknown(self, name: str) -> UnknownFunction:
        """Return the error for a function that has no worker."""
        error = self.absent(name)
        if error is None:
            error = self.denied(name) or unknown_function(name, {worker.function for worker in self.workers()} - {name})
            why = self._registry.table.why_missing()
            if why:
                error.args = (f"{error} ({why})",)
        error.missing_function = name
        return error

    def unavailable(self, name: str, error: UnknownAgent) -> UnknownFunction:
        """Return the error for a function that is served, but whose workers cannot take the call."""
        if absent := self.absent(name):
            return absent
        agents = self._registry.agents(name)
        why = str(error)
        if agents and all(agent.status is NodeStatus.MAINTENANCE for agent in agents):
            nodes = ", ".join(sorted({agent.node_id for agent in agents})[:MAX_NAMED])
            why = f"its workers are shutting down or in maintenance ({nodes})"
        failure = UnknownFunction(f"no worker is accepting calls of {name!r} right now: {why}")
        failure.missing_function = name
        return failure

    def unavailable_on(self, name: str, error: UnknownAgent) -> UnknownFunction:
        """Return the error for a call to a named node. ``error`` already names the function and the node."""
        failure = UnknownFunction(str(error))
        failure.missing_function = name
        return failure

    def check_available_on(self, name: str, node: str) -> None:
        """Raise ``UnknownFunction`` unless this node or machine accepts calls of the function."""
        try:
            named_nodes.capable(self._registry, name, node)
        except UnknownAgent as error:
            raise self.unavailable_on(name, error) from None


class DescriptionCache:
    """The descriptions that this node has fetched from workers.

    A version includes the hash of its description, so an entry never becomes stale, and any worker of that version can
    supply it. At most one fetch runs for each version.
    """

    def __init__(self, runtime: NodeRuntime, caller: Callable[[], Agent]) -> None:
        self.by_version: dict[Version, FunctionInfo] = {}
        self.size_after_pruning = 0
        self._runtime = runtime
        self._caller = caller
        self._fetches: dict[Version, _DescriptionFetch] = {}

    def prune(self, served: Collection[Version]) -> None:
        """Drop the descriptions that nobody serves."""
        self.by_version = {version: info for version, info in self.by_version.items() if version in served}
        self.size_after_pruning = len(self.by_version)

    def durable_among(self, workers: list[FunctionInstance]) -> list[FunctionInstance]:
        known = self.by_version
        return [worker for worker in workers if worker.version in known and known[worker.version].durable]

    def most_common(self, workers: list[FunctionInstance]) -> FunctionInfo | None:
        versions = [worker.version for worker in workers if worker.version in self.by_version]
        if not versions:
            return None
        # In a tie, the version of the oldest worker wins, because it comes first.
        info = self.by_version[max(dict.fromkeys(versions), key=versions.count)]
        return msgspec.structs.replace(info, nodes=tuple(sorted({worker.node_id for worker in workers})))

    def longest_parameters(self, info: FunctionInfo, workers: list[FunctionInstance]) -> list[str]:
        """The parameters of ``info``, and those that another version has appended, as during a deploy."""
        names = list(info.arguments.get("properties", ()))
        for version in dict.fromkeys(worker.version for worker in workers if worker.version in self.by_version):
            others = list(self.by_version[version].arguments.get("properties", ()))
            if others[: len(names)] == names:
                names = others
        return names

    def ensure_fetch(self, version: Version, workers: list[FunctionInstance]) -> _DescriptionFetch:
        """Return the running fetch of a version, or start one that asks these workers."""
        if version in self._fetches:
            return self._fetches[version]
        runtime = self._runtime
        # Other listings wait for the same task, so it must not inherit this caller's deadline.
        with without_deadline():
            task = runtime.tasks.spawn(self._fetch(version, workers), "fetching a function's schema")
        task.add_done_callback(lambda _: self._fetches.pop(version))
        wait_s = 0.0 if all(worker.is_silent for worker in workers) else runtime.with_min_wait(LIST_WAIT_S)
        self._fetches[version] = _DescriptionFetch(task, runtime.clock() + wait_s)
        return self._fetches[version]

    async def _fetch(self, version: Version, workers: list[FunctionInstance]) -> None:
        """Ask agents on different nodes, until one has given the description."""
        by_node = {worker.node_id: worker for worker in sorted(workers, key=lambda worker: worker.is_silent)}
        unasked = list(by_node.values())[:MAX_ASKED]
        asking: list[asyncio.Task[None]] = []
        try:
            while (unasked or asking) and version not in self.by_version:
                if unasked:
                    asking.append(self._runtime.tasks.spawn(self._ask(unasked.pop(0))))
                wait_s = HEDGE_DELAY_S if unasked else None
                await asyncio.wait(asking, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
                asking = [task for task in asking if not task.done()]
        finally:
            for task in asking:
                task.cancel()

    async def _ask(self, worker: FunctionInstance) -> None:
        name, announced = worker.version
        try:
            if not self.may_ask(worker):
                return
            answer = await self._caller().request(
                worker.agent_id, DESCRIBE, timeout_s=self._runtime.with_min_wait(FETCH_TIMEOUT_S)
            )
            if len(answer.payload) > MAX_DESCRIPTION_BYTES or hash_of(answer.payload) != announced:
                raise ValueError("the node's reply is too large, or does not match the announced digest")
            info = msgspec.json.decode(answer.payload, type=FunctionInfo)
            if info.name != name or not isinstance(info.arguments.get("properties", {}), dict):
                raise ValueError("the node described a different function")
        except (NetworkError, msgspec.MsgspecError, ValueError, RecursionError) as error:
            logger.info("node %s did not provide the schema of its function %r: %s", worker.node_id, name, error)
        else:
            self.by_version[worker.version] = info

    def may_ask(self, worker: FunctionInstance) -> bool:
        """Check the policy without recording anything: a listing must not fill the audit log with refusals."""
        own = self._runtime.node_id
        access = self._runtime.access
        if worker.node_id == own or access.enforced is None:
            return True
        return access.would_admit(own, self._caller().agent_id, worker.node_id, worker.agent_id, "")


def unknown_function(name: str, known: Collection[str]) -> UnknownFunction:
    """Return the error for a name that nobody serves, with the nearest of the known names."""
    # The import is deferred, because only errors need it.
    import difflib

    folded = {candidate.casefold(): candidate for candidate in sorted(known)}
    close = [folded[candidate] for candidate in difflib.get_close_matches(name[:200].casefold(), folded, n=3)]
    summary = f"no node serves the function {name!r:.200}"
    if close:
        advice = f"; did you mean {' or '.join(map(repr, close))}?"
    elif known:
        more = f", and {len(known) - MAX_NAMED} more" if len(known) > MAX_NAMED else ""
        advice = f"; the mesh has {', '.join(map(repr, sorted(known)[:MAX_NAMED]))}{more}"
    else:
        advice = ", nor any other: start a worker with 'zmesh-node --agent MODULE', or run 'zmesh doctor' if you have"
        return UnknownFunction.with_ending(summary, advice)
    return UnknownFunction(summary + advice)


def _discovery_timeout(name: str, timeout_s: float, nodes: Collection[str], *, is_served: bool) -> RequestTimeout:
    listed = ", ".join(sorted(nodes)[:MAX_NAMED])
    why = "its workers are not responding" if is_served else "nodes that may serve it have not responded"
    return RequestTimeout(f"{timed_out(name, timeout_s)}: {why} ({listed}), so the call did not run")
