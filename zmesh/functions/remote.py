"""Remotes: the objects that ``AgentNetwork.remote`` returns, which call a function of the mesh.

A remote encodes the arguments, sends them as a request or a stream to the function's capability, and decodes the reply.
``Remote`` and ``RemoteStream`` know the function's signature; ``NamedRemote`` knows only its name. ``BaseRemote`` has
the implementation, which clients use too.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Generator,
    Iterable,
    Sequence,
)
from contextlib import aclosing
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, Final, Generic, ParamSpec, TypeVar

from zmesh.base.config import REQUEST_TIMEOUT_S
from zmesh.base.lazy import load
from zmesh.base.model import Capability, Choice, NodeStatus
from zmesh.base.public import exported_from
from zmesh.errors import (
    HandlerFailed,
    InvalidArguments,
    NetworkError,
    PeerLost,
    RequestTimeout,
    UnknownAgent,
    UsageError,
)
from zmesh.functions.callee import MAP_AHEAD, Callee, CallOptions, checked_call_options
from zmesh.functions.catalog import timed_out
from zmesh.functions.context import RUNNING_JOB
from zmesh.functions.decorator import check_durable_name
from zmesh.functions.encoding import is_json, read_untyped
from zmesh.functions.exceptions import own_error
from zmesh.functions.jobs.options import JobOptions, call_refusal, spawn_options
from zmesh.functions.server import SERVING
from zmesh.functions.service import FunctionService
from zmesh.functions.signatures import FunctionInfo
from zmesh.functions.steps import RemoteFunction, Step
from zmesh.messaging.pending_requests import DEADLINE
from zmesh.messaging.rpc.requester import MIN_TIMEOUT_S
from zmesh.messaging.rpc.slot_requests import NO_SLOT, RESTARTS_TIMEOUT

if TYPE_CHECKING:  # it needs shared state: see ``zmesh/state/lazy_start.py``
    from zmesh.functions.jobs.handle import Job

P = ParamSpec("P")
R = TypeVar("R")
Positional = tuple[Any, ...] | bytes  # or all arguments, which a client has encoded
Names = tuple[str, ...]
MIN_QUEUED_S: Final = 0.1  # a timeout error does not mention a shorter wait for a worker
REQUEST_OPTIONS: Final[Names] = (
    "timeout_s",
    "priority",
    "idempotent",
    "hedge_after_s",
    "idle_timeout_s",
    "on_progress",
)
STREAM_OPTIONS: Final[Names] = (
    "timeout_s",
    "priority",
    "idempotent",
    "idle_timeout_s",
    "on_progress",
    "ahead",
    "resume",
)


class BaseRemote(RemoteFunction):
    """The implementation of all remotes."""

    def __init__(self, functions: FunctionService, callee: Callee, options: CallOptions) -> None:
        given = checked_call_options(options)
        self.name = callee.name  # the function's name
        self._functions = functions
        self._callee = callee
        self._given = given
        self._call_refusal = call_refusal(self.name, given)
        self._raises = callee.marks.raises
        self._read: Callable[[bytes], Any] = callee.read
        self._signature = callee.signature
        self._to: int | Capability = given.get("to", Capability(self.name, Choice.LEAST_OUTSTANDING))
        self._ahead: int = given.get("ahead", MAP_AHEAD)
        self._request_options = {option: given[option] for option in REQUEST_OPTIONS if option in given}
        self._stream_options = {option: given[option] for option in STREAM_OPTIONS if option in given}

    async def _pack(self, args: Positional, kwargs: dict[str, Any]) -> bytes:
        if isinstance(args, bytes):
            return args
        names: Sequence[str] = ()
        if args and self._signature is None:
            loop = asyncio.get_running_loop()
            began = loop.time()
            try:
                names = await self._names()
            except UnknownAgent as error:
                names = await self._retry_in_job(error, self._to, loop.time() - began, self._names)
        info = await self._description() if self._callee.may_need_class_names(args, kwargs) else None
        return self._callee.pack(args, kwargs, names, info)

    async def _description(self) -> FunctionInfo | None:
        """The description of a function that is known by its name alone, if a worker gives it soon."""
        catalog = self._functions.catalog
        if catalog.recent(self.name) is None:
            initial_sync = self._functions.node().initial_sync
            await initial_sync.wait_for_agent(Capability(self.name), self._timeout_s(self._request_options))
            await catalog.describe(self.name)
        return catalog.recent(self.name)

    async def _names(self) -> list[str]:
        """The parameters of a function that is known by its name alone."""
        node = self._functions.node()
        catalog = self._functions.catalog
        if (names := catalog.parameters(self.name)) is not None:
            return names
        timeout_s = self._timeout_s(self._request_options)
        began = node.plane.runtime.clock()
        await node.initial_sync.wait_for_agent(Capability(self.name), timeout_s)
        node.plane.runtime.access.check_ask(self.name, self._functions.caller().agent_id)
        if not await catalog.discover(self.name, timeout_s, node.plane.runtime.clock() - began):
            raise catalog.unknown(self.name)
        await catalog.describe(self.name, timeout_s)
        if (names := catalog.parameters(self.name)) is not None:
            return names
        if not catalog.workers(self.name):
            raise catalog.unknown(self.name)
        raise RequestTimeout(
            f"{self.name}: no worker sent the function's signature in time. Try again, or pass arguments by keyword"
        )

    def _timeout_s(self, options: dict[str, Any]) -> float:
        """The timeout that the user has set, or else the default."""
        timeout_s: float | None = options.get("timeout_s", options.get("idle_timeout_s"))
        return self._functions.node().config.request_timeout_s if timeout_s is None else timeout_s

    def _outage_limit_s(self, elapsed_s: float) -> float:
        """How much longer a job may wait for a worker. Only a timeout that the user has set limits that."""
        total_s: float = self._given.get("timeout_s", inf)
        idle_s: float = self._given.get("idle_timeout_s", inf)
        if "timeout_s" not in self._given and "idle_timeout_s" not in self._given:
            configured_s = self._functions.node().config.request_timeout_s
            total_s = inf if configured_s == REQUEST_TIMEOUT_S else configured_s
        if not RESTARTS_TIMEOUT.get():  # the time that a call of ``map`` has queued does not count
            total_s -= elapsed_s
        return min(total_s, idle_s)

    def _shortened(self, options: dict[str, Any], began: float) -> dict[str, Any]:
        """The options for repeating a call after an outage, which has used a part of its timeout."""
        if "timeout_s" not in options or RESTARTS_TIMEOUT.get():
            return options
        return options | {"timeout_s": max(options["timeout_s"] - (self._functions.clock() - began), MIN_TIMEOUT_S)}

    async def _answer(self, to: int | Capability, args: Positional, kwargs: dict[str, Any]) -> Any:
        """Make one call."""
        if self._call_refusal:
            raise UsageError(self._call_refusal)
        if self._signature is None or isinstance(args, bytes):
            payload = await self._pack(args, kwargs)
        else:  # the hot path: ``_pack`` inlined, which saves two calls
            try:
                payload = self._signature.pack_arguments(args, kwargs)
            except InvalidArguments as error:
                error.is_of_call = True
                raise
        agent = self._functions.agent
        if agent is None or SERVING.get() is not None:
            agent = self._functions.caller()
        options = self._request_options
        began = self._functions.clock()
        while True:
            try:
                answer = await (agent.request(to, payload, **options) if options else agent.request(to, payload))
            except NetworkError as error:
                is_first = options is self._request_options
                retry_options = await self._wait_for_worker(error, to, options, began) if is_first else None
                failure = self._explained(error, to) if retry_options is None else error
            else:
                return self._read(answer.payload)
            if retry_options is None:
                repeat = partial(self._repeat, to, payload, began)
                return await self._retry_in_job(failure, to, self._functions.clock() - began, repeat)
            options = retry_options

    async def _repeat(self, to: int | Capability, payload: bytes, began: float) -> Any:
        """Make a call again after an outage."""
        try:
            answer = await self._functions.caller().request(
                to, payload, **self._shortened(self._request_options, began)
            )
        except NetworkError as error:
            raise self._explained(error, to) from None
        return self._read(answer.payload)

    async def _retry_in_job(
        self, error: Exception, to: int | Capability, elapsed_s: float, call: Callable[[], Awaitable[R]]
    ) -> R:
        """Raise the error of a call, unless a job has made it. A job waits while the function has no worker."""
        job = RUNNING_JOB.get()
        if job is None or not (isinstance(to, Capability) and isinstance(error, NetworkError) and job.is_running_here):
            raise error from None
        token = RUNNING_JOB.set(None)  # ``call`` only raises, and the job repeats it
        try:
            return await job.retry_call(self.name, error, call, self._outage_limit_s(elapsed_s))
        finally:
            RUNNING_JOB.reset(token)

    async def _items(self, to: int | Capability, args: Positional, kwargs: dict[str, Any]) -> AsyncGenerator[Any]:
        if self._call_refusal:
            raise UsageError(self._call_refusal)
        payload = await self._pack(args, kwargs)
        options = self._stream_options
        agent = self._functions.caller()
        began = self._functions.clock()
        has_discovered = False
        while True:
            items = agent.stream(to, payload, **options)
            try:
                async with items:
                    async for item in items:
                        yield self._read(item)
                return
            except NetworkError as error:
                is_new = not (has_discovered or items.count)
                retry_options = await self._wait_for_worker(error, to, self._stream_options, began) if is_new else None
                failure = self._explained(error, to) if retry_options is None else error
            if retry_options is None:
                if items.count or not isinstance(failure, UnknownAgent):
                    raise failure from None
                await self._retry_in_job(failure, to, self._functions.clock() - began, self._check_served)
            has_discovered = retry_options is not None
            options = retry_options or self._shortened(self._stream_options, began)

    async def _check_served(self) -> None:
        agents = self._functions.node().registry.agents(self.name)
        if all(agent.status is NodeStatus.MAINTENANCE for agent in agents):
            raise self._functions.catalog.unknown(self.name)

    async def _wait_for_worker(
        self, error: NetworkError, to: int | Capability, options: dict[str, Any], began: float
    ) -> dict[str, Any] | None:
        """If a call has found no worker, wait for discovery and for slow nodes. Raises ``RequestTimeout``.

        Returns the options for another attempt, or None.
        """
        if not (isinstance(error, UnknownAgent) and isinstance(to, Capability)) or self._functions.agent is None:
            return None
        clock = self._functions.clock
        timeout_s = self._timeout_s(options)
        try:
            if not await self._functions.catalog.discover(to.name, timeout_s, clock() - began):
                return None
        except RequestTimeout as timeout:
            raise timeout from None
        if "timeout_s" not in options and (options is self._stream_options or "idle_timeout_s" in options):
            return dict(options)  # it has no limit on its total time
        return options | {"timeout_s": max(timeout_s - (clock() - began), MIN_TIMEOUT_S)}

    async def _collect(self, to: int | Capability, args: Positional, kwargs: dict[str, Any]) -> Any:
        """The result of a call, or the list of a stream's items."""
        if self._callee.is_stream:
            return [item async for item in self._items(to, args, kwargs)]
        return await self._answer(to, args, kwargs)

    def _explained(self, error: NetworkError, to: int | Capability) -> Exception:
        """The error as the caller gets it: of its own class, or with the name of the function."""
        if isinstance(error, HandlerFailed):
            error.args = (f"{self.name} raised {error.error_type}: {error.error_text}".removesuffix(": "),)
            return own_error(error, self._raises)
        if isinstance(error, UnknownAgent) and isinstance(to, Capability) and self._functions.agent is not None:
            if self._functions.node().registry.is_offered(to.name):
                return self._functions.catalog.unavailable(to.name, error)
            return self._functions.catalog.unknown(to.name)
        if isinstance(error, RequestTimeout) and error.waited_s is not None and self._functions.agent is not None:
            error.args = (self._describe_timeout(error.agent_id, error.waited_s),)
            return error
        return type(error)(f"{self.name}: {error}") if type(error) in (RequestTimeout, PeerLost) else error

    def _describe_timeout(self, agent_id: int | None, waited_s: float) -> str:
        """Name the function and the timeout that the user has set, not the agent and the time that was left for it."""
        worker = None if agent_id is None else self._functions.node().registry.home_of(agent_id)
        what = self.name if worker is None else f"{self.name} on {worker}"
        inherited = DEADLINE.get()
        if inherited is not None and self._functions.clock() >= inherited - MIN_QUEUED_S:
            return f"{what} timed out: the deadline that it inherited from the calling function has passed"
        timeout_s = self._timeout_s(self._request_options)
        if agent_id is None:
            return f"{timed_out(what, timeout_s)}: {NO_SLOT}"
        queued_s = timeout_s - waited_s
        if queued_s < MIN_QUEUED_S:
            return timed_out(what, timeout_s)
        return f"{timed_out(what, timeout_s)} ({round(queued_s, 1 if queued_s < 10 else None):g} s queued)"

    async def _map(self, columns: tuple[Any, ...], fixed: dict[str, Any]) -> AsyncGenerator[Any]:
        calls: asyncio.Queue[asyncio.Task[Any] | None] = asyncio.Queue()
        room = asyncio.Semaphore(self._ahead)
        unread = dict[asyncio.Task[Any], None]()

        async def queued_call(payload: bytes) -> Any:
            RESTARTS_TIMEOUT.set(True)
            return await self._collect(self._to, payload, {})

        async def feed() -> None:
            try:
                async with aclosing(_rows(columns)) as rows:
                    await room.acquire()
                    async for row in rows:
                        payload = await self._pack(row, fixed)  # now: a source may fill the same array again
                        call = asyncio.create_task(queued_call(payload))
                        unread[call] = None
                        calls.put_nowait(call)
                        await room.acquire()
            finally:
                calls.put_nowait(None)

        feeder = asyncio.create_task(feed())
        try:
            while (call := await calls.get()) is not None:
                result = await call
                del unread[call]
                room.release()
                yield result
            await feeder  # raises what an iterable has raised, after the results before it
        finally:
            await _cancel_and_wait([feeder, *unread])

    async def _all(self, args: Positional, kwargs: dict[str, Any]) -> dict[str, Any]:
        if self._call_refusal:
            raise UsageError(self._call_refusal)
        await self._functions.node().initial_sync.wait_until_complete()
        catalog = self._functions.catalog
        if not catalog.workers(self.name):
            await catalog.discover(self.name, self._timeout_s(self._request_options))
        workers = sorted(catalog.workers(self.name), key=lambda worker: (worker.node_id, worker.agent_id))
        if not workers:
            raise catalog.unknown(self.name)
        payload = await self._pack(args, kwargs)  # what cannot be sent is the caller's mistake, not each worker's

        outcomes: tuple[type[Exception], ...] = (NetworkError, *self._raises)

        async def outcome(agent_id: int) -> Any:
            try:
                return await self._collect(agent_id, payload, {})
            except outcomes as error:
                return error

        calls = [asyncio.create_task(outcome(worker.agent_id)) for worker in workers]
        try:
            results = [await call for call in calls]
        finally:
            await _cancel_and_wait(calls)
        on_node = Counter(worker.node_id for worker in workers)
        keys = [one.node_id if on_node[one.node_id] == 1 else f"{one.node_id}/{one.agent_id}" for one in workers]
        return dict(zip(keys, results, strict=True))

    async def _spawn(self, job_id: str | None, args: Positional, kwargs: dict[str, Any]) -> Job[Any]:
        """Validate the arguments, and store the job. If the caller has the durable function, no worker is needed."""
        check_durable_name(self.name)
        store_job = partial(self._store_job, spawn_options(self.name, self._given))
        payload = await self._pack(args, kwargs)
        job = RUNNING_JOB.get()
        if job is not None and job.is_running_here:
            identity = self._identity(args, kwargs)
            job_id, is_new = await job.spawn(self.name, job_id, payload, identity, store_job, self._outage_limit_s(0.0))
        else:
            job_id, is_new = await store_job(job_id, payload)
        return self._job_handle(job_id, is_new=is_new)

    def _identity(self, args: Positional, kwargs: dict[str, Any]) -> bytes:
        """That of a spawn within a job, as if it were a step."""
        if isinstance(args, bytes):
            return Step(self, (args if is_json(args) else read_untyped(args),), {}).identity
        return Step(self, args, kwargs).identity

    async def _store_job(self, options: JobOptions, job_id: str | None, payload: bytes) -> tuple[str, bool]:
        """Returns the job's id, and whether it is new."""
        jobs = self._functions.jobs
        try:
            if self._signature is not None and self._callee.marks.durable:
                self._signature.read_arguments(payload)
            else:
                await jobs._check_with_worker(self.name, payload)
        except InvalidArguments as error:
            error.is_of_call = True
            raise
        jobs = self._functions.jobs  # again: the network may have left or rejoined during the check
        return await jobs._enqueue(self.name, payload, job_id, options)

    def _job_handle(self, job_id: str, *, is_new: bool = False) -> Job[Any]:
        load("zmesh.functions.jobs.handle")  # imports it faster, and safely against a fork
        from zmesh.functions.jobs.handle import Job

        name = check_durable_name(self.name)
        return Job(self._functions.job_store, name, job_id, self._read, self._raises, is_new=is_new)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.name!r})"


@exported_from("zmesh")
class Remote(BaseRemote, Generic[P, R]):
    """A proxy for a remote function, from ``AgentNetwork.remote``. Call it like the function, and await the result.

    A call raises ``InvalidArguments``, ``UnknownFunction``, the exceptions in the function's ``raises``, and the same
    errors as ``Agent.request``.
    """

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]:
        return self._answer(self._to, args, kwargs)

    def map(self, /, *columns: Iterable[Any] | AsyncIterable[Any], **fixed: Any) -> AsyncGenerator[R]:
        """Call the function for each item, as the built-in ``map`` does, and yield the results in that order.

        Calls run concurrently, at most ``ahead`` of them. Keyword arguments go to every call. The first error is raised
        at its position. After an error, or when the reader stops, the remaining calls are cancelled.
        """
        return self._map(_checked_columns(columns), fixed)

    async def all(self, /, *args: P.args, **kwargs: P.kwargs) -> dict[str, R | Exception]:
        """Call every worker of the function. Returns the result or the error of each, by the name of its node.

        Several workers on one node are named ``NODE/AGENT_ID``. Raises ``UnknownFunction`` if there is no worker.
        """
        return await self._all(args, kwargs)

    async def spawn(self, /, *args: P.args, **kwargs: P.kwargs) -> Job[R]:
        """Start a job of a durable function. Returns once the job is stored, so this process may then exit.

        If a job spawns other jobs, a replay returns the same child jobs. Of the options of ``remote``, ``priority``,
        ``delay_s``, ``start_at`` and ``time_limit_s`` apply.

        Raises ``InvalidArguments``, ``MessageTooLarge``, ``BacklogFull``, ``UnknownFunction``, ``Refused``, and
        ``MinorityPartition``, after which the job may exist or not.
        """
        return await self._spawn(None, args, kwargs)

    async def spawn_as(self, job_id: str, /, *args: P.args, **kwargs: P.kwargs) -> Job[R]:
        """Like ``spawn``, with an id of your own. If a job with this id exists, return it, whatever its arguments."""
        return await self._spawn(self._job_handle(job_id).id, args, kwargs)

    def job(self, job_id: str) -> Job[R]:
        """Return a handle to the job with this id, without checking that it exists. Raises ``UsageError``."""
        return self._job_handle(job_id)


@exported_from("zmesh")
class RemoteStream(BaseRemote, Generic[P, R]):
    """A proxy for a remote generator, from ``AgentNetwork.remote``. Call it, and read its items with ``async for``."""

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> AsyncGenerator[R]:
        return self._items(self._to, args, kwargs)

    def map(self, /, *columns: Iterable[Any] | AsyncIterable[Any], **fixed: Any) -> AsyncGenerator[list[R]]:
        """As ``Remote.map``. Each result is the list of one stream's items."""
        return self._map(_checked_columns(columns), fixed)

    async def all(self, /, *args: P.args, **kwargs: P.kwargs) -> dict[str, list[R] | Exception]:
        """As ``Remote.all``. Each result is the list of one stream's items."""
        return await self._all(args, kwargs)


@exported_from("zmesh")
class NamedRemote(Remote[..., Any]):
    """A proxy for a function that is given by name.

    Only the worker validates the arguments, and results are plain values such as dicts and lists.
    """

    def __call__(self, /, *args: Any, **kwargs: Any) -> NamedCall:
        return NamedCall(self, args, kwargs)


@exported_from("zmesh")
class NamedCall(Coroutine[Any, Any, Any]):
    """A call by name. Await its result, or read its items with ``async for``. Awaiting a stream returns a list."""

    def __init__(self, remote: BaseRemote, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self._remote = remote
        self._args = args
        self._kwargs = kwargs
        self._coroutine: Coroutine[Any, Any, Any] | None = None

    def _begun(self) -> Coroutine[Any, Any, Any]:
        if self._coroutine is None:
            self._coroutine = self._remote._answer(self._remote._to, self._args, self._kwargs)
        return self._coroutine

    def __await__(self) -> Generator[Any, None, Any]:
        return self._begun().__await__()

    def __aiter__(self) -> AsyncGenerator[Any]:
        return self._remote._items(self._remote._to, self._args, self._kwargs)

    def send(self, value: Any, /) -> Any:
        """For asyncio, as for any coroutine."""
        return self._begun().send(value)

    def throw(self, *error: Any) -> Any:
        """For asyncio, as for any coroutine."""
        return self._begun().throw(*error)

    def close(self) -> None:
        """For asyncio, as for any coroutine."""
        self._begun().close()


def remote_for(functions: FunctionService, target: Callable[..., Any] | str, options: CallOptions) -> BaseRemote:
    """See ``AgentNetwork.remote``."""
    callee = Callee.of(target)
    if callee.signature is None:
        return NamedRemote(functions, callee, options)
    return (RemoteStream if callee.is_stream else Remote)(functions, callee, options)


def _checked_columns(columns: tuple[Any, ...]) -> tuple[Any, ...]:
    if not columns or not all(isinstance(column, Iterable | AsyncIterable) for column in columns):
        raise UsageError(
            "map() takes an iterable for each parameter, and fixed arguments by keyword: map(texts, words=10)"
        )
    return columns


async def _rows(columns: tuple[Any, ...]) -> AsyncGenerator[tuple[Any, ...]]:
    """``zip`` for plain and async iterables."""
    sources = [aiter(column) if isinstance(column, AsyncIterable) else iter(column) for column in columns]
    while True:
        try:
            row = []
            for source in sources:
                row.append(await anext(source) if isinstance(source, AsyncIterator) else next(source))
        except (StopIteration, StopAsyncIteration):
            return
        yield tuple(row)


async def _cancel_and_wait(tasks: list[asyncio.Task[Any]]) -> None:
    """Cancel the tasks, and wait for their end."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
