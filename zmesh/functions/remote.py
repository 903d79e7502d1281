"""The proxies through which ``AgentNetwork`` and ``AsyncClient`` call remote functions.

A proxy encodes the arguments, and passes them to its ``CallBackend``. ``Remote`` is for ordinary functions, and
``RemoteStream`` is for generators. ``NamedRemote`` is used when the caller knows only the function's name.
"""

from __future__ import annotations

import asyncio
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
from typing import Any, Generic, ParamSpec, Protocol, TypeVar

from zmesh.base.model import Capability
from zmesh.base.process.tasks import cancel_and_wait
from zmesh.base.process.tracebacks import release_locals
from zmesh.base.public import exported_from
from zmesh.errors import NetworkError, UnknownAgent, UsageError
from zmesh.functions.callee import MAP_AHEAD, Callee
from zmesh.functions.context import RUNNING_JOB, JobInvocation
from zmesh.functions.decorator import check_durable_name
from zmesh.functions.exceptions import Classes
from zmesh.functions.introspection.proxies import FunctionProxy
from zmesh.functions.jobs.handle import Job, JobBackend
from zmesh.functions.jobs.status import checked_id
from zmesh.functions.signatures import FunctionInfo
from zmesh.functions.steps import RemoteFunction, Step

P = ParamSpec("P")
R = TypeVar("R")
# Such a function encodes a call's arguments on demand.
PackLater = Callable[[], Awaitable[bytes]]


class CallBackend(Protocol):
    """Sends encoded calls to one remote function. Nodes and clients have separate implementations.

    The attribute ``callee`` describes that function, including how to decode its results and exceptions.
    """

    callee: Callee
    options: dict[str, Any]

    async def parameters(self) -> list[str]:
        """Fetch the parameter names of a function that the caller knows only by name."""

    async def description(self) -> FunctionInfo | None:
        """Ask a worker to describe the function. Returns None if no worker answers in time."""

    async def call(self, payload: bytes) -> Any: ...

    def stream(self, payload: bytes | PackLater) -> AsyncGenerator[Any]:
        """Call a remote generator, and yield its items.

        ``payload`` holds the encoded arguments. It can also be an async function that encodes them on demand.
        """

    async def call_in_map(self, payload: bytes) -> Any:
        """Make one call for ``map``, and return the result. For a generator, return a list of its items.

        If all workers are busy, the call waits for a free worker without a timeout. Each call needs its own task.
        """

    async def call_all(self, payload: bytes) -> dict[str, Any]: ...

    async def spawn(self, job_id: str | None, payload: bytes, as_step: Callable[[], Step], /) -> tuple[str, bool]:
        """Start a job, and return ``(job_id, is_new)``.

        When one job spawns another, ``as_step()`` returns the step that identifies the spawn in the parent's history.
        """

    def job(self, function: str, job_id: str, raises: Classes) -> JobBackend: ...

    def outage_limit_s(self, elapsed_s: float) -> float:
        """Return how many more seconds a job may wait for the called function to become available.

        ``elapsed_s`` is the duration of the call so far. The result is infinite unless the user has set a timeout.
        """


class BaseRemote(FunctionProxy, RemoteFunction):
    """Encodes calls, and passes them to a backend. This is the base class of ``Remote`` and ``RemoteStream``."""

    def __init__(self, backend: CallBackend) -> None:
        """Internal. Only zmesh creates these objects."""
        super().__init__(backend.callee, is_async=not backend.callee.is_stream)
        self.name = backend.callee.name
        """The name of the function."""
        self._backend = backend
        self._callee = backend.callee
        self._signature = backend.callee.signature
        # If the function is a method of an actor, this key identifies the actor. ``RemoteFunction`` declares it.
        self._key = backend.callee.key

    async def _pack(self, args: tuple[Any, ...], kwargs: dict[str, Any], *, waits_in_job: bool = True) -> bytes:
        """Encode a call's arguments. Without the function's code, this may have to ask a worker for its parameters.

        If no worker is running, a caller inside a job waits for one, unless ``waits_in_job`` is false.
        """
        backend = self._backend
        names: Sequence[str] = ()
        if args and self._signature is None:
            loop = asyncio.get_running_loop()
            began = loop.time()
            try:
                names = await backend.parameters()
            except UnknownAgent as error:
                if not waits_in_job:
                    raise
                to = backend.options.get("to", Capability(self.name))
                names = await retry_in_job(backend, error, to, loop.time() - began, backend.parameters)
        # Without the function's code, only a worker's description says whether objects must be tagged with their class.
        info = await backend.description() if self._callee.may_need_class_names(args, kwargs) else None
        return self._callee.pack(args, kwargs, names, info)

    async def _call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        job = RUNNING_JOB.get()
        if job is not None and job.records_calls and not self._backend.options.get("idempotent"):
            # The step calls this remote again. That call is inside a step, and so is sent.
            return await self._as_step(job, args, kwargs)
        payload = await self._pack(args, kwargs) if self._signature is None else self._callee.pack(args, kwargs, ())
        try:
            return await self._backend.call(payload)
        except Exception as error:
            # Break the reference cycle between the error and its traceback, so that the stack frames can be freed.
            release_locals(error)
            raise

    def _as_step(self, job: JobInvocation, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Awaitable[Any]:
        try:
            # A preview outlasts the job's history, and the result may be a secret that nobody has asked to record.
            return job.step(Step(self, args, kwargs, has_preview=False))
        except UsageError:
            # The arguments cannot be serialized. Prefer the error of an ordinary call, which names the parameter.
            if self._signature is not None:
                self._callee.pack(args, kwargs, ())
            raise

    def _items(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> AsyncGenerator[Any]:
        return self._backend.stream(partial(self._pack, args, kwargs))

    async def _map(self, columns: tuple[Any, ...], fixed: dict[str, Any]) -> AsyncGenerator[Any]:
        """Implement ``map``: a background task starts the calls, while this generator yields their results in order."""
        # None marks the end of the calls.
        calls: asyncio.Queue[asyncio.Task[Any] | None] = asyncio.Queue()
        room = asyncio.Semaphore(self._backend.options.get("ahead", MAP_AHEAD))
        # This ordered set has the calls whose results have not been yielded yet.
        unread = dict[asyncio.Task[Any], None]()

        async def feed() -> None:
            try:
                async with aclosing(_rows(columns)) as rows:
                    await room.acquire()
                    async for row in rows:
                        # Serialize the row immediately, because the iterable may reuse the same array for the next row.
                        payload = await self._pack(row, fixed)
                        # Unsupervised: the loop below awaits each call.
                        call = asyncio.create_task(self._backend.call_in_map(payload))
                        unread[call] = None
                        calls.put_nowait(call)
                        await room.acquire()
            finally:
                calls.put_nowait(None)

        # Unsupervised: it is awaited below.
        feeder = asyncio.create_task(feed())
        try:
            while (call := await calls.get()) is not None:
                result = await call
                del unread[call]
                room.release()
                yield result
            # If one of the input iterables raised an exception, re-raise it now.
            await feeder
        finally:
            await cancel_and_wait([feeder, *unread])

    async def _all(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
        return await self._backend.call_all(await self._pack(args, kwargs, waits_in_job=False))

    async def _spawn(self, job_id: str | None, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Job[Any]:
        check_durable_name(self.name)
        payload = await self._pack(args, kwargs)
        job_id, is_new = await self._backend.spawn(job_id, payload, partial(Step, self, args, kwargs))
        return self._job_handle(job_id, is_new=is_new)

    def _job_handle(self, job_id: str, *, is_new: bool = False) -> Job[Any]:
        callee = self._callee
        return Job(self._backend.job, self.name, job_id, callee.read_job_result, callee.marks.raises, is_new=is_new)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.name!r})"


@exported_from("zmesh")
class Remote(BaseRemote, Generic[P, R]):
    """A proxy for a remote function, returned by ``mesh.remote``. Call it like the function, and await the result.

    Exceptions that the function declares in ``raises`` are re-raised in the caller. Its other exceptions become
    ``HandlerFailed``. A call can also raise ``InvalidArguments``, ``UnknownFunction``, ``RequestTimeout`` or
    ``PeerLost``.

    In an async job, a call outside any step is itself a step, unless the remote has ``idempotent=True``.
    """

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]:
        return self._call(args, kwargs)

    def map(self, /, *columns: Iterable[Any] | AsyncIterable[Any], **fixed: Any) -> AsyncGenerator[R]:
        """Call the function concurrently for each item, and yield the results in order, like the built-in ``map``.

        ``mesh.remote(..., ahead=N)`` allows up to N calls at a time. If a call fails, its error is raised after all
        earlier results have been yielded. After an error, or when you stop iterating, the remaining calls are
        cancelled.

        Args:
            *columns: One iterable or async iterable for each positional parameter.
            **fixed: Keyword arguments for every call, as in ``map(texts, words=10)``.
        """
        return self._map(_checked_columns(columns), fixed)

    async def all(self, /, *args: P.args, **kwargs: P.kwargs) -> dict[str, R | Exception]:
        """Call the function on every worker. Returns a dict that maps each node's name to its result or exception.

        If a node has several workers, their keys are ``NODE/AGENT_ID``. Raises ``UnknownFunction`` if there is no
        worker.
        """
        return await self._all(args, kwargs)

    async def spawn(self, /, *args: P.args, **kwargs: P.kwargs) -> Job[R]:
        """Start a job with these arguments. The function needs ``@zmesh.function(durable=True)``.

        To configure the job, pass ``priority``, ``delay_s``, ``start_at`` or ``time_limit_s`` to ``remote``.

        A job can spawn child jobs. When the parent is replayed, ``spawn`` returns the existing children.

        Returns:
            A handle, whose ``result()`` waits for the job. The job is already stored, so this process may exit.

        Raises:
            InvalidArguments: The arguments do not fit the function.
            MessageTooLarge: The serialized arguments are too large to store.
            UnknownFunction: The mesh does not know the function.
            BacklogFull: The function's queue or the store is full.
            Refused: The access policy does not allow the call.
            MinorityPartition: The Raft store is unavailable. The job may or may not exist.
        """
        return await self._spawn(None, args, kwargs)

    async def spawn_as(self, job_id: str, /, *args: P.args, **kwargs: P.kwargs) -> Job[R]:
        """Start a job like ``spawn``, but with an id of your own, so that the call is safe to repeat.

        Args:
            job_id: An id that is unique among the function's jobs. The function's arguments follow it.

        Returns:
            A handle to the new job, or to the existing job with this id, whatever that job's arguments are.
        """
        return await self._spawn(checked_id(job_id), args, kwargs)

    def job(self, job_id: str) -> Job[R]:
        """Return a handle to a job, without checking that the job exists. Raises ``UsageError`` for a malformed id."""
        return self._job_handle(job_id)


@exported_from("zmesh")
class RemoteStream(BaseRemote, Generic[P, R]):
    """A proxy for a remote generator, from ``AgentNetwork.remote``. Call it, and read its items with ``async for``."""

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> AsyncGenerator[R]:
        return self._items(args, kwargs)

    def map(self, /, *columns: Iterable[Any] | AsyncIterable[Any], **fixed: Any) -> AsyncGenerator[list[R]]:
        """Call the generator concurrently, like ``Remote.map``. Each result is the list of items from one call."""
        return self._map(_checked_columns(columns), fixed)

    async def all(self, /, *args: P.args, **kwargs: P.kwargs) -> dict[str, list[R] | Exception]:
        """Run the generator on every worker. Returns a dict that maps node names to lists of items or to exceptions."""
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
    """A call of a ``NamedRemote``. Await it to get the function's result.

    If the function is a generator, iterate with ``async for``, or await the call to get all items as a list.
    """

    def __init__(self, remote: BaseRemote, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self._remote = remote
        self._args = args
        self._kwargs = kwargs
        self._coroutine: Coroutine[Any, Any, Any] | None = None

    def _ensure_coroutine(self) -> Coroutine[Any, Any, Any]:
        if self._coroutine is None:
            self._coroutine = self._remote._call(self._args, self._kwargs)
        return self._coroutine

    def __await__(self) -> Generator[Any, None, Any]:
        return self._ensure_coroutine().__await__()

    def __aiter__(self) -> AsyncGenerator[Any]:
        return self._remote._items(self._args, self._kwargs)

    def send(self, value: Any, /) -> Any:
        """Internal. asyncio calls this method of the coroutine protocol."""
        return self._ensure_coroutine().send(value)

    def throw(self, *error: Any) -> Any:
        """Internal. asyncio calls this method of the coroutine protocol."""
        return self._ensure_coroutine().throw(*error)

    def close(self) -> None:
        """Internal. asyncio calls this method of the coroutine protocol."""
        self._ensure_coroutine().close()


def remote_for(backend: CallBackend) -> BaseRemote:
    """Create a ``RemoteStream`` for a generator, a ``NamedRemote`` if only the name is known, or else a ``Remote``."""
    if backend.callee.signature is None and backend.callee.info is None:
        return NamedRemote(backend)
    return RemoteStream(backend) if backend.callee.is_stream else Remote(backend)


async def retry_in_job[R](
    backend: CallBackend, error: Exception, to: int | Capability, elapsed_s: float, call: Callable[[], Awaitable[R]]
) -> R:
    """Retry a remote call that has failed with ``error``, until a worker is available.

    Only a job's calls are retried, and only for an outage, such as a missing worker. Otherwise, ``error`` is re-raised.
    """
    job = RUNNING_JOB.get()
    # A call to one specific agent is not retried, because no other worker could take it.
    if not isinstance(to, Capability) or not isinstance(error, NetworkError):
        raise error from None
    if job is None or not job.is_running_here:
        raise error from None
    # Clear ``RUNNING_JOB`` while retrying. Otherwise, a failing ``call`` would start a nested retry loop.
    token = RUNNING_JOB.set(None)
    try:
        return await job.retry_call(backend.callee.name, error, call, backend.outage_limit_s(elapsed_s))
    finally:
        RUNNING_JOB.reset(token)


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
        except StopIteration, StopAsyncIteration:
            return
        yield tuple(row)
