"""``LocalCalls``: calls one function through an agent of this node, waits for its workers, and explains failures.

A served function is an agent whose capability is the function's name. So ``call`` is basically one ``Agent.request``,
and ``stream`` one ``Agent.stream``. The rest of this module handles failures, in three stages:

1. ``_prepare_second_attempt`` allows one retry, mainly if no worker was known yet and discovery then finds one.
2. ``_error_for_caller`` rewrites the error in the user's terms, with the function's name instead of an agent's id.
3. ``retry_in_job`` raises that error, unless the caller is a job and the cause is an *outage*, such as a function
   without a worker. A job repeats its call until the outage is over.

Three context variables describe the caller. ``TURN`` is set in an actor's method, whose calls to actors are checked for
deadlocks. ``SERVING`` is set in a served function if the mesh has an access policy. ``RESTARTS_TIMEOUT`` is set in the
calls of ``Remote.map``, whose timeouts exclude the wait for a free worker.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable
from functools import partial
from math import inf
from typing import Any, Final, TypeVar, cast

from zmesh.base.config import REQUEST_TIMEOUT_S
from zmesh.base.lazy import load_cached
from zmesh.base.model import ACTOR_KEY, DESCRIPTION_HASH_KEY, Capability, Choice, Encoding, NodeStatus
from zmesh.base.process.tasks import cancel_and_wait
from zmesh.base.process.tracebacks import release_locals
from zmesh.coordinator.keyed.turns import TURN
from zmesh.errors import (
    HandlerFailed,
    InvalidArguments,
    NetworkError,
    PeerLost,
    RequestTimeout,
    UnknownAgent,
    UsageError,
)
from zmesh.functions.actors.deadlocks import wait_for_actor
from zmesh.functions.callee import Callee, CallOptions, Target, checked_call_options
from zmesh.functions.context import RUNNING_JOB
from zmesh.functions.exceptions import Classes, own_error
from zmesh.functions.jobs.handle import JobBackend
from zmesh.functions.jobs.options import JobOptions, call_refusal, spawn_options
from zmesh.functions.remote import BaseRemote, PackLater, remote_for, retry_in_job
from zmesh.functions.service import FunctionService
from zmesh.functions.signatures import FunctionInfo
from zmesh.functions.steps import Step
from zmesh.messaging.pending_requests import DEADLINE, is_receiver_missing, timed_out
from zmesh.messaging.rpc.requester import MIN_TIMEOUT_S
from zmesh.messaging.rpc.slot_requests import NO_SLOT, RESTARTS_TIMEOUT
from zmesh.node_interface import SERVING
from zmesh.serialization.encoding import is_json

T = TypeVar("T")
OptionNames = tuple[str, ...]
# ``_encoding_option`` checks at this interval whether all agents with the function's name really are functions.
RECHECK_S: Final = 0.25
# A timeout error mentions the time spent waiting for a worker only if it is at least this long.
MIN_QUEUED_S: Final = 0.1
# A timeout is blamed on the deadline of the calling function if it happens at most this long before that deadline.
DEADLINE_TOLERANCE_S: Final = 0.1
# These options of a remote are passed on to ``Agent.request``, and the next ones to ``Agent.stream``.
REQUEST_OPTIONS: Final[OptionNames] = (
    "timeout_s",
    "priority",
    "idempotent",
    "hedge_after_s",
    "idle_timeout_s",
    "on_progress",
    "wait_for_ready",
)
STREAM_OPTIONS: Final[OptionNames] = (
    "timeout_s",
    "priority",
    "idempotent",
    "idle_timeout_s",
    "on_progress",
    "ahead",
    "resume",
    "wait_for_ready",
)


class LocalCalls:
    """The ``CallBackend`` of a node. A call is a request or a stream to the function's capability."""

    def __init__(self, functions: FunctionService, callee: Callee, options: CallOptions) -> None:
        given = checked_call_options(callee.name, options)
        self.name = callee.name
        self._functions = functions
        # The reference leads to the network's current node. Its ``agent`` makes the calls, and is None before the first
        # call and after the network has left the mesh.
        self._reference = functions.reference
        # The callee is what the caller knows of the function. Its ``marks`` are the options of the function's
        # decorator.
        self.callee = callee
        self.options = given
        # If the remote has options that are only for jobs, this is the error message for a call. Otherwise it is empty.
        self._call_refusal = call_refusal(self.name, given)
        self._raises = callee.marks.raises
        self._read: Callable[[bytes], Any] = callee.read
        self._to: int | Capability = given.get("to", Capability(self.name, Choice.LEAST_OUTSTANDING))
        self._target_node = self._to.node if isinstance(self._to, Capability) else None
        self._request_options = {option: given[option] for option in REQUEST_OPTIONS if option in given}
        self._stream_options = {option: given[option] for option in STREAM_OPTIONS if option in given}

    # -- calls and streams ---------------------------------------------------------------------------------------------

    async def call(self, payload: bytes, agent_id: int | None = None) -> Any:
        """Call the function, and return its decoded result.

        Suppose that the only worker is restarting, so that the request fails with ``UnknownAgent``. If discovery finds
        the new worker, a second request gets the rest of the timeout. If not, an ordinary caller gets
        ``UnknownFunction``, whereas a job keeps trying ``_call_after_outage``.
        """
        if self._call_refusal:
            raise UsageError(self._call_refusal)
        to = self._to if agent_id is None else agent_id
        # Reading the cached agent saves a call of ``caller``. Under a policy, a served function uses its own agent.
        agent = self._reference.agent
        if agent is None or SERVING.get() is not None:
            agent = self._functions.caller()

        options = self._request_options
        began = self._reference.clock()
        is_encoding_check_due = began >= self._functions.checked_until.get(self.name, 0.0)
        if is_encoding_check_due:
            options = options | self._encoding_option(payload)

        # The loop makes at most two attempts. A success returns, and a final failure leaves the loop with ``failure``.
        first_error: NetworkError | None = None
        while True:
            try:
                if TURN.get() is not None and self._changes_actor():
                    answer = await self._wait_for_actor(payload, partial(agent.request, to, payload, **options))
                else:
                    # A call without ``**`` is faster, and most remotes have no options.
                    answer = await (agent.request(to, payload, **options) if options else agent.request(to, payload))
            except NetworkError as error:
                if first_error is None:
                    retry_options = await self._prepare_second_attempt(error, to, options, began, is_stream=False)
                    if retry_options is not None:
                        first_error = error
                        options = retry_options
                        continue
                failure = self._error_for_caller(_error_to_report(first_error, error), to)
                break
            return self._read(answer.payload)

        # Outside a job, this just raises ``failure``.
        repeat = partial(self._call_after_outage, to, payload, began)
        return await retry_in_job(self, failure, to, self._reference.clock() - began, repeat)

    async def stream(self, payload: bytes | PackLater, agent_id: int | None = None) -> AsyncGenerator[Any]:
        """Yield the decoded items of a generator function.

        The stream is opened again only if it fails before its first item. Each failure is handled in this order:

        1. After a first attempt, ``_prepare_second_attempt`` may allow a second one, as it does for a call.
        2. If the function still has no worker, a job waits for one, and then starts over with a first attempt.
        3. In any other case, the error is raised.
        """
        if self._call_refusal:
            raise UsageError(self._call_refusal)
        to = self._to if agent_id is None else agent_id
        if not isinstance(payload, bytes):
            payload = await payload()

        options = self._stream_options
        agent = self._functions.caller()
        began = self._reference.clock()
        # This is set only during the second attempt that ``_prepare_second_attempt`` has allowed.
        first_error: NetworkError | None = None
        has_waited_for_outage = False
        while True:
            items = agent.stream(to, payload, **options, **self._encoding_option(payload))
            try:
                async with items:
                    if TURN.get() is not None and self._changes_actor():
                        # One actor is calling another, so each wait for an item is checked for a deadlock.
                        next_item = partial(anext, items, None)
                        while (data := await self._wait_for_actor(payload, next_item)) is not None:
                            yield self._read(data)
                        return
                    async for item in items:
                        yield self._read(item)
                return
            except NetworkError as error:
                release_locals(error)
                may_retry = first_error is None and items.count == 0
                retry_options = (
                    await self._prepare_second_attempt(error, to, self._stream_options, began, is_stream=True)
                    if may_retry
                    else None
                )
                if retry_options is not None:
                    first_error = error
                    options = retry_options
                    continue
                failure = self._error_for_caller(_error_to_report(first_error, error), to)
                first_error = None

            is_outage = items.count == 0 and isinstance(failure, UnknownAgent)
            if not is_outage:
                try:
                    raise (self._attribute_to_outage(failure) if has_waited_for_outage else failure) from None
                finally:
                    # The traceback refers to this frame and the reader's, so these variables would form a cycle.
                    del failure, items

            # A job waits here until the function has a worker, and then starts over. Any other caller gets ``failure``.
            await retry_in_job(self, failure, to, self._reference.clock() - began, self._check_served)
            has_waited_for_outage = True
            options = self._options_after_outage(self._stream_options, began)

    async def call_in_map(self, payload: bytes) -> Any:
        """Make one call of ``Remote.map``, whose timeout excludes the wait for a free worker."""
        RESTARTS_TIMEOUT.set(True)
        return await self._collect(payload, None)

    async def call_all(self, payload: bytes) -> dict[str, Any]:
        """Call every worker concurrently. Returns each result or error, by the name of the worker's node."""
        if self._call_refusal:
            raise UsageError(self._call_refusal)

        if "wait_for_ready" in self.options:
            # Wait only for the first worker. One that is lost later would return under another id.
            options = cast("CallOptions", self.options | {"wait_for_ready": False})
            return await self._when_ready(partial(LocalCalls(self._functions, self.callee, options).call_all, payload))

        await self._functions.node().initial_sync.wait_until_complete()
        catalog = self._functions.catalog
        if not catalog.workers(self.name, self._target_node):
            await catalog.discover(self.name, self._timeout_s(self._request_options), node=self._target_node)
        if self._target_node is not None:
            catalog.check_available_on(self.name, self._target_node)
        workers = sorted(
            catalog.workers(self.name, self._target_node), key=lambda worker: (worker.node_id, worker.agent_id)
        )
        if not workers:
            raise catalog.unknown(self.name)
        if self._changes_actor():
            raise UsageError(f"{self.name} changes an actor, and all() would apply it once for each worker: call it")

        returned_errors: tuple[type[Exception], ...] = (NetworkError, *self._raises)

        async def outcome(agent_id: int) -> Any:
            try:
                return await self._collect(payload, agent_id)
            except returned_errors as error:
                return error

        # Unsupervised: they are awaited below.
        calls = [asyncio.create_task(outcome(worker.agent_id)) for worker in workers]
        try:
            results = [await call for call in calls]
        finally:
            await cancel_and_wait(calls)

        workers_per_node = Counter(worker.node_id for worker in workers)
        by_name = {}
        for worker, result in zip(workers, results, strict=True):
            is_only_worker = workers_per_node[worker.node_id] == 1
            name = worker.node_id if is_only_worker else f"{worker.node_id}/{worker.agent_id}"
            by_name[name] = result
        return by_name

    async def _collect(self, payload: bytes, agent_id: int | None) -> Any:
        """The result of a call, or the list of a stream's items."""
        if self.callee.is_stream:
            return [item async for item in self.stream(payload, agent_id)]
        return await self.call(payload, agent_id)

    def _encoding_option(self, payload: bytes) -> dict[str, Any]:
        """Return the request option that declares the payload as MessagePack, or {} if no such label is needed.

        The function's name may also be the capability of a byte-level handler behind a gateway, which needs the label
        to have its text reply converted. Real functions do not, and requests without options are faster. So if all
        agents with this capability are functions, ``call`` skips this check for the next ``RECHECK_S``.
        """
        table = self._functions.node().registry.table
        agents = [table.nodes[node_id].agents[agent_id] for agent_id, node_id in table.index.offering(self.name)]
        if agents and all(DESCRIPTION_HASH_KEY in agent.metadata for agent in agents):
            self._functions.checked_until[self.name] = self._reference.clock() + RECHECK_S
            return {}
        return {} if is_json(payload) else {"encoding": Encoding.PACKED}

    def _timeout_s(self, options: dict[str, Any]) -> float:
        """The timeout that the user has set, or else the default."""
        timeout_s: float | None = options.get("timeout_s", options.get("idle_timeout_s"))
        return self._functions.node().config.request_timeout_s if timeout_s is None else timeout_s

    async def wait_for_worker(self) -> None:
        """With ``wait_for_ready``, wait until the function has a worker. Raises ``RequestTimeout``."""
        if "wait_for_ready" in self.options:
            await self._when_ready(self._check_served)

    async def _when_ready(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Await ``attempt()`` once there is a worker. Single calls leave this wait to their request."""
        manager = self._functions.node().agent_manager
        deadline = manager.requests.deadline_for(self._timeout_s(self._request_options))
        try:
            return await manager.sender.readiness_of(self._functions.caller()).run(self._to, attempt, deadline)
        except RequestTimeout as error:
            if error.case != "not_ready":
                raise
            raise self._error_for_caller(error, self._to) from None

    # -- failures, stage 1: a second attempt ---------------------------------------------------------------------------

    async def _prepare_second_attempt(
        self, error: NetworkError, to: int | Capability, options: dict[str, Any], began: float, *, is_stream: bool
    ) -> dict[str, Any] | None:
        """Return the options for a second attempt, or None. Raises ``RequestTimeout``.

        There is a second attempt in two cases:

        - The call has found no worker, but one appears while this method waits for discovery and for slow nodes.
        - An idempotent call to an actor has lost its peer. The request has already tried other hosts, but all of them
          may have forwarded it to the same dead owner of the key.
        """
        has_left_mesh = self._reference.agent is None
        if not isinstance(to, Capability) or has_left_mesh:
            return None
        clock = self._reference.clock
        timeout_s = self._timeout_s(options)
        if is_receiver_missing(error):
            try:
                may_retry = await self._functions.catalog.discover(to.name, timeout_s, clock() - began, to.node)
            except RequestTimeout as timeout:
                raise timeout from None
        elif isinstance(error, PeerLost) and options.get("idempotent"):
            may_retry = self._has_actor_hosts()
        else:
            may_retry = False
        if not may_retry:
            return None

        # The second attempt gets only the remaining time. A stream, and a call with an idle timeout, have no limit on
        # their total time unless the user has set one.
        is_unlimited_by_default = is_stream or "idle_timeout_s" in options
        if is_unlimited_by_default and "timeout_s" not in options:
            return dict(options)
        remaining_s = timeout_s - (clock() - began)
        return options | {"timeout_s": max(remaining_s, MIN_TIMEOUT_S)}

    # -- failures, stage 2: the error for the caller -------------------------------------------------------------------

    def _error_for_caller(self, error: NetworkError, to: int | Capability) -> Exception:
        """Convert an error for the caller: rebuild an exception from ``raises``, or add the function's name."""
        if isinstance(error, HandlerFailed):
            error.args = (f"{self.name} raised {error.error_type}: {error.error_text}".removesuffix(": "),)
            return own_error(error, self._raises)

        if error.case == "not_ready":
            error.args = (f"{self.name}: {error}",)
            # A job does not fail for want of a worker.
            error.is_outage_timeout = True
            error.missing_function = self.name
            return error

        # The details below come from the node, which is gone if the network has left the mesh.
        is_joined = self._reference.agent is not None
        if is_joined and isinstance(error, UnknownAgent) and isinstance(to, Capability):
            if to.node is not None:
                return self._functions.catalog.unavailable_on(to.name, error)
            if self._functions.node().registry.is_offered(to.name):
                return self._functions.catalog.unavailable(to.name, error)
            return self._functions.catalog.unknown(to.name)

        if is_joined and isinstance(error, RequestTimeout) and error.waited_s is not None:
            error.args = (self._describe_timeout(error.agent_id, error.waited_s),)
            return error

        if type(error) is PeerLost:
            lost = PeerLost(f"{self.name}: {error}")
            lost.missing_function = self.name
            if is_joined and self._changes_actor():
                lost.may_repeat = self.options.get("idempotent", False)
            return lost
        return RequestTimeout(f"{self.name}: {error}") if type(error) is RequestTimeout else error

    def _describe_timeout(self, agent_id: int | None, waited_s: float) -> str:
        """Name the function and the timeout that the user has set, not the agent and the time that was left for it."""
        worker = None if agent_id is None else self._functions.node().registry.home_of(agent_id)
        what = self.name if worker is None else f"{self.name} on {worker}"
        inherited = DEADLINE.get()
        if inherited is not None and self._reference.clock() >= inherited - DEADLINE_TOLERANCE_S:
            return f"{what} timed out: the deadline that it inherited from the calling function has passed"
        timeout_s = self._timeout_s(self._request_options)
        if agent_id is None:
            # The request was never sent, because no worker had a free concurrency slot.
            return f"{timed_out(what, timeout_s)}: {NO_SLOT}"
        queued_s = timeout_s - waited_s
        if queued_s < MIN_QUEUED_S:
            return timed_out(what, timeout_s)
        rounded_s = round(queued_s, 1) if queued_s < 10 else round(queued_s)
        return f"{timed_out(what, timeout_s)} ({rounded_s:g} s queued)"

    # -- failures, stage 3: a job waits for the end of an outage -------------------------------------------------------

    def outage_limit_s(self, elapsed_s: float) -> float:
        """Return how much longer a job's call may wait for an outage to end. The default timeout sets no limit."""
        total_s: float
        if "timeout_s" in self.options:
            total_s = self.options["timeout_s"]
        elif "idle_timeout_s" in self.options:
            total_s = inf
        else:
            configured_s = self._functions.node().config.request_timeout_s
            is_set_by_user = configured_s != REQUEST_TIMEOUT_S
            total_s = configured_s if is_set_by_user else inf
        idle_s: float = self.options.get("idle_timeout_s", inf)
        # For a call of ``map``, time spent in the queue does not count toward the timeout.
        if not RESTARTS_TIMEOUT.get():
            total_s -= elapsed_s
        return min(total_s, idle_s)

    async def _call_after_outage(self, to: int | Capability, payload: bytes, began: float) -> Any:
        """Make a call again after an outage."""
        try:
            answer = await self._functions.caller().request(
                to,
                payload,
                **self._options_after_outage(self._request_options, began),
                **self._encoding_option(payload),
            )
        except NetworkError as error:
            raise self._attribute_to_outage(self._error_for_caller(error, to)) from None
        return self._read(answer.payload)

    def _options_after_outage(self, options: dict[str, Any], began: float) -> dict[str, Any]:
        """The options for repeating a call after an outage, which has used a part of its timeout."""
        if "timeout_s" not in options or RESTARTS_TIMEOUT.get():
            return options
        elapsed_s = self._reference.clock() - began
        return options | {"timeout_s": max(options["timeout_s"] - elapsed_s, MIN_TIMEOUT_S)}

    def _attribute_to_outage(self, error: Exception) -> Exception:
        """Blame an outage for the timeout of a repeated call, and return the error.

        If a job waits 9 s of a 10 s timeout for a worker, the call itself gets only 1 s. ``is_outage_timeout`` then
        lets the job try again without counting a failure, unless that could change an actor twice.
        """
        was_timeout_shortened = "timeout_s" in self.options and not RESTARTS_TIMEOUT.get()
        if isinstance(error, RequestTimeout) and was_timeout_shortened:
            error.is_outage_timeout = self.options.get("idempotent", False) or not self._changes_actor()
            error.missing_function = self.name
        return error

    async def _check_served(self) -> None:
        """Raise ``UnknownFunction`` if the function has no worker, or all its workers are in maintenance."""
        if self._target_node is not None:
            self._functions.catalog.check_available_on(self.name, self._target_node)
        agents = self._functions.node().registry.agents(self.name)
        if all(agent.status is NodeStatus.MAINTENANCE for agent in agents):
            raise self._functions.catalog.unknown(self.name)

    # -- actors --------------------------------------------------------------------------------------------------------

    def _changes_actor(self) -> bool:
        """Whether a call may change an actor's state: the function is an actor's method, without ``read_only``."""
        if self.callee.marks.actor:
            return not self.callee.marks.read_only
        # The caller may know only the function's name, so ask the registry. Without a worker, a key suggests an actor.
        agents = self._functions.node().registry.agents(self.name)
        if not agents:
            return self.callee.key is not None
        return any(agent.metadata.get(ACTOR_KEY) == "write" for agent in agents)

    def _has_actor_hosts(self) -> bool:
        return any(ACTOR_KEY in agent.metadata for agent in self._functions.node().registry.agents(self.name))

    def _wait_for_actor(self, payload: bytes, wait: Callable[[], Awaitable[T]]) -> Awaitable[T]:
        return wait_for_actor(self._functions.node().plane.runtime, self._functions.caller(), self.name, payload, wait)

    # -- the function's description ------------------------------------------------------------------------------------

    async def description(self) -> FunctionInfo | None:
        """Return the function's description from a worker, or None if none sends it in time."""
        catalog = self._functions.catalog
        if catalog.recent(self.name) is None:
            await self.wait_for_worker()
            initial_sync = self._functions.node().initial_sync
            await initial_sync.wait_for_agent(Capability(self.name), self._timeout_s(self._request_options))
            await catalog.describe(self.name)
        return catalog.recent(self.name)

    async def parameters(self) -> list[str]:
        """Return the names of the function's parameters. Unless they are cached, wait for a worker and ask it."""
        names = self._functions.catalog.parameters(self.name)
        if names is not None:
            return names
        if "wait_for_ready" in self.options:
            return await self._when_ready(self._fetch_parameters)
        return await self._fetch_parameters()

    async def _fetch_parameters(self) -> list[str]:
        node = self._functions.node()
        catalog = self._functions.catalog
        timeout_s = self._timeout_s(self._request_options)
        began = node.plane.runtime.clock()
        await node.initial_sync.wait_for_agent(Capability(self.name), timeout_s)
        node.plane.runtime.access.check_ask(self.name, self._functions.caller().agent_id)
        elapsed_s = node.plane.runtime.clock() - began
        is_served = await catalog.discover(self.name, timeout_s, elapsed_s)
        if not is_served:
            raise catalog.unknown(self.name)

        await catalog.describe(self.name, timeout_s)
        names = catalog.parameters(self.name)
        if names is not None:
            return names
        if not catalog.workers(self.name):
            raise catalog.unknown(self.name)
        raise RequestTimeout(
            f"{self.name}: no worker sent the function's signature in time. Try again, or pass arguments by keyword"
        )

    # -- jobs ----------------------------------------------------------------------------------------------------------

    async def spawn(self, job_id: str | None, payload: bytes, as_step: Callable[[], Step]) -> tuple[str, bool]:
        """Start a job, and return ``(job_id, is_new)``. If the caller is a job too, its history records the spawn."""
        store_job = partial(self._store_job, spawn_options(self.name, self.options))
        job = RUNNING_JOB.get()
        if job is not None and job.is_running_here:
            return await job.spawn(self.name, job_id, payload, as_step(), store_job, self.outage_limit_s(0.0))
        return await store_job(job_id, payload)

    async def _store_job(self, options: JobOptions, job_id: str | None, payload: bytes) -> tuple[str, bool]:
        """Validate the arguments, and store the job. If the caller has the durable function, no worker is needed."""
        jobs = self._functions.jobs
        try:
            if self.callee.signature is not None and self.callee.marks.durable:
                self.callee.signature.read_arguments(payload)
            else:
                await jobs.check_with_worker(self.name, payload)
                jobs = self._functions.jobs  # The network may have left or rejoined during the check.
        except InvalidArguments as error:
            # If the caller is itself a served function or a job, this must not look like an error in its own arguments.
            error.is_of_call = True
            raise
        return await jobs.enqueue(self.name, payload, job_id, options, owner="", tags={})

    def job(self, function: str, job_id: str, raises: Classes) -> JobBackend:
        load_cached("zmesh.functions.backends.job")  # It needs shared state: see ``zmesh/state/lazy_start.py``.
        from zmesh.functions.backends.job import LocalJob

        return LocalJob(self._functions.job_store, function, job_id, raises)


def _error_to_report(first: NetworkError | None, last: NetworkError) -> NetworkError:
    """Choose which error to raise. ``first`` is None if there was only one attempt.

    ``PeerLost`` from the first attempt means that the call may have run. That error wins, unless the second attempt has
    reached the function, because the second error could suggest that nothing ran.
    """
    has_reached_function = isinstance(last, HandlerFailed | InvalidArguments)
    if isinstance(first, PeerLost) and not has_reached_function:
        return first
    return last


def local_remote_for(functions: FunctionService, function: Target, key: str | None, options: CallOptions) -> BaseRemote:
    return remote_for(LocalCalls(functions, Callee.of(function, key), options))
