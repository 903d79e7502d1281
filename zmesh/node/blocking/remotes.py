"""The remotes of a ``BlockingClient``. They pack arguments and read iterables in the caller's thread."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Generic, NoReturn, ParamSpec, Protocol, TypeVar

from zmesh.base.incidents import IncidentKind
from zmesh.base.process.loop import own_lines
from zmesh.base.public import exported_from
from zmesh.errors import InternalError, InvalidArguments, NetworkError, NotJoined, UnknownFunction, UsageError
from zmesh.functions.remote import BaseRemote, CallOptions, NamedRemote, RemoteStream, remote_for
from zmesh.functions.service import FunctionService
from zmesh.functions.signatures import FunctionInfo
from zmesh.messaging.rpc.slot_requests import RESTARTS_TIMEOUT
from zmesh.node.blocking.portal import MAX_ITEMS, LoopCall, LoopPortal, LoopStream, ThreadWaiter
from zmesh.node.network import AgentNetwork

if TYPE_CHECKING:  # they need shared state: see ``zmesh/state/lazy_start.py``
    from zmesh.functions.jobs.handle import Job
    from zmesh.functions.jobs.records import JobStatus, JobStep

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")
SLOW_ROW_S: Final = 0.01  # after an iterable has taken this long, ``map`` yields all that is ready before it asks again
EXPLANATIONS: Final = (
    IncidentKind.ONE_SIDED,
    IncidentKind.SEED_UNANSWERED,
    IncidentKind.REFUSED_BY_PEER,
    IncidentKind.REFUSED_CERTIFICATE,
    IncidentKind.FOREIGN_MESH,
)


class PortalOwner(Protocol):
    """A ``BlockingClient``."""

    def _portal(self) -> LoopPortal: ...


def _not_joined(*_: object) -> NoReturn:
    raise NotJoined("this remote has no node")


_NO_NODE: Final = FunctionService(_not_joined, _not_joined, None)


class BaseBlockingRemote:
    """What all blocking remotes do. Any thread may use one, and it can be pickled if its function and options can."""

    def __init__(
        self, client: PortalOwner, target: Callable[..., Any] | str, options: CallOptions, model: BaseRemote
    ) -> None:
        """``model`` is the remote without a node, which packs arguments."""
        self.name = model.name  # of the function
        self._client = client
        self._target = target
        self._options = options
        self._model = model
        self._on_progress = options.get("on_progress")
        self._last: tuple[AgentNetwork | None, BaseRemote] = None, model
        self._info: FunctionInfo | None = None  # of a function that is known by its name alone

    def _begin(self) -> tuple[ThreadWaiter, BaseRemote]:
        """A waiter for this thread, and the remote on its node."""
        portal = self._client._portal()
        waiter = ThreadWaiter(portal, self._on_progress)
        if self._on_progress is not None:
            options: CallOptions = {**self._options, "on_progress": waiter.report}
            return waiter, portal.network.remote(self._target, **options)
        network, remote = self._last
        if network is not portal.network:
            remote = portal.network.remote(self._target, **self._options)
            self._last = portal.network, remote
        return waiter, remote

    def _pack(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
        if not args or not isinstance(self._model, NamedRemote):
            return self._model._pack_known(args, kwargs, ())
        if (info := self._described()) is not None:
            return self._model._pack_known(args, kwargs, list(info.arguments.get("properties", ())))
        waiter, remote = self._begin()
        packing = partial(with_peers, waiter.portal.network, remote._pack, args, kwargs)
        payload: bytes = outcome_of(waiter, packing)
        return payload

    def _described(self) -> FunctionInfo | None:
        if self._info is None:
            portal = self._client._portal()
            describe = partial(with_peers, portal.network, portal.network.functions, self.name)
            self._info = next(iter(outcome_of(ThreadWaiter(portal), describe)), None)
        return self._info

    def _answer(self, payload: bytes) -> Any:
        waiter, remote = self._begin()
        return outcome_of(waiter, partial(with_peers, waiter.portal.network, remote._answer, remote._to, payload, {}))

    def _items(self, payload: bytes) -> Generator[Any]:
        ahead = self._options.get("ahead") or MAX_ITEMS
        return self._read_all(lambda remote: remote._items(remote._to, payload, {}), ahead)

    def _read_all(self, source: Callable[[BaseRemote], AsyncGenerator[Any]], ahead: int) -> Generator[Any]:
        call = None
        try:
            waiter, remote = self._begin()
            call = LoopStream(waiter, source(remote), partial(with_peers, waiter.portal.network), ahead)
            call.start()
            while call.has_item():
                yield call.items.popleft()
        except BaseException as error:
            self._failed(error)
            raise
        finally:
            if call is not None:
                call.cancel()

    def _map(self, columns: tuple[Iterable[Any], ...], fixed: dict[str, Any]) -> Generator[Any]:
        if not columns or not all(isinstance(column, Iterable) for column in columns):
            raise UsageError(
                "map takes a plain (not async) iterable for each parameter, and fixed arguments by keyword"
            )
        return self._results(zip(*columns, strict=False), fixed)

    def _results(self, rows: Iterator[tuple[Any, ...]], fixed: dict[str, Any]) -> Generator[Any]:
        calls: deque[LoopCall] = deque()
        begun: tuple[ThreadWaiter, BaseRemote] | None = None
        failure: Exception | None = None  # of an iterable or an argument: it is raised after the results before it
        try:
            while True:
                asked_at = time.monotonic()
                try:
                    if (row := next(rows, None)) is None:
                        break
                    payload = self._pack(row, fixed)
                except Exception as error:  # noqa: BLE001 - raised below
                    failure = error
                    break
                is_slow = time.monotonic() - asked_at > SLOW_ROW_S
                begun = begun or self._begin()
                waiter, remote = begun
                calls.append(LoopCall(waiter, partial(_queued_call, waiter.portal.network, remote, payload)))
                calls[-1].start()
                while calls and (calls[0].is_done or len(calls) >= remote._ahead):
                    yield _take_first(calls)
                    if not is_slow:  # a call for each result keeps the workers busy while the reader is
                        break
            while calls:
                yield _take_first(calls)
            if failure is not None:
                raise failure
        except BaseException as error:
            self._failed(error)
            raise
        finally:
            for call in calls:
                call.cancel()

    def _all(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        payload = self._pack(args, kwargs)
        waiter, remote = self._begin()
        return outcome_of(waiter, partial(with_peers, waiter.portal.network, remote._all, payload, {}))

    def _await(self, work: Callable[[BaseRemote], Awaitable[Any]]) -> Any:
        try:
            waiter, remote = self._begin()
            return outcome_of(waiter, partial(with_peers, waiter.portal.network, work, remote))
        except BaseException as error:
            self._failed(error)
            raise

    def _spawn(self, job_id: str | None, args: tuple[Any, ...], kwargs: dict[str, Any]) -> BlockingJob[Any]:
        payload = self._pack(args, kwargs)
        job: Job[Any] = self._await(lambda remote: remote._spawn(job_id, payload, {}))
        return BlockingJob(self, job.id, is_new=job.is_new)

    def _failed(self, error: BaseException) -> None:
        if isinstance(error, InvalidArguments | UnknownFunction):
            self._info = None  # the function may have changed
        shorten(error, *self._model._raises)

    def __reduce__(self) -> tuple[Any, ...]:
        return blocking_remote_for, (self._client, self._target, self._options)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.name!r})"


@exported_from("zmesh")
class BlockingRemote(BaseBlockingRemote, Generic[P, R]):
    """A function of the mesh, made by ``BlockingClient.remote``. Call it as the function itself.

    A call raises what that of a ``Remote`` raises. Ctrl-C cancels it, here and at the worker.
    """

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        try:
            result: R = self._answer(self._pack(args, kwargs))
        except BaseException as error:
            self._failed(error)
            raise
        return result

    def map(self, /, *columns: Iterable[Any], **fixed: Any) -> Generator[R]:
        """As ``Remote.map``. The iterables are read in the reader's thread, between two results."""
        return self._map(columns, fixed)

    def all(self, /, *args: P.args, **kwargs: P.kwargs) -> dict[str, R | Exception]:
        """As ``Remote.all``."""
        try:
            results: dict[str, R | Exception] = self._all(args, kwargs)
        except BaseException as error:
            self._failed(error)
            raise
        return results

    def spawn(self, /, *args: P.args, **kwargs: P.kwargs) -> BlockingJob[R]:
        """As ``Remote.spawn``."""
        return self._spawn(None, args, kwargs)

    def spawn_as(self, job_id: str, /, *args: P.args, **kwargs: P.kwargs) -> BlockingJob[R]:
        """As ``Remote.spawn_as``."""
        return self._spawn(self.job(job_id).id, args, kwargs)

    def job(self, job_id: str) -> BlockingJob[R]:
        """As ``Remote.job``."""
        return BlockingJob(self, self._model._job(job_id).id)


@exported_from("zmesh")
class BlockingJob(Generic[R]):
    """A ``Job`` without ``await``. Any thread may use it. Ctrl-C ends the waiting, and not the job."""

    def __init__(self, remote: BaseBlockingRemote, job_id: str, is_new: bool = False) -> None:
        self.function = remote.name  # the name of its function
        self.id = job_id  # by which any process finds it
        self.is_new = is_new  # whether the call that has returned this object has stored the job
        self._remote = remote

    def _await(self, work: Callable[[Job[R]], Awaitable[T]]) -> T:
        outcome: T = self._remote._await(lambda remote: work(remote._job(self.id)))
        return outcome

    def status(self) -> JobStatus:
        """As ``Job.status``."""
        return self._await(lambda job: job.status())

    def watch(self) -> Generator[JobStatus]:
        """As ``Job.watch``."""
        return self._remote._read_all(lambda remote: remote._job(self.id).watch(), 1)

    def result(self, timeout_s: float | None = None) -> R:
        """As ``Job.result``."""
        return self._await(lambda job: job.result(timeout_s))

    def steps(self) -> list[JobStep]:
        """As ``Job.steps``."""
        return self._await(lambda job: job.steps())

    def answer(self, value: object, *, question_id: str | None = None) -> None:
        """As ``Job.answer``."""
        self._await(lambda job: job.answer(value, question_id=question_id))

    def cancel(self) -> bool:
        """As ``Job.cancel``."""
        return self._await(lambda job: job.cancel())

    def retry(self) -> None:
        """As ``Job.retry``."""
        self._await(lambda job: job.retry())

    def __repr__(self) -> str:
        return f"BlockingJob({self.function!r}, {self.id!r})"


@exported_from("zmesh")
class BlockingRemoteStream(BaseBlockingRemote, Generic[P, R]):
    """A generator of the mesh, made by ``BlockingClient.remote``. Call it, and read its items with ``for``.

    The stream starts when its first item is asked for. Closing or dropping the generator cancels it.
    """

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> Generator[R]:
        try:
            return self._items(self._pack(args, kwargs))
        except BaseException as error:
            self._failed(error)
            raise

    def map(self, /, *columns: Iterable[Any], **fixed: Any) -> Generator[list[R]]:
        """As ``BlockingRemote.map``. Each result is the list of one stream's items."""
        return self._map(columns, fixed)

    def all(self, /, *args: P.args, **kwargs: P.kwargs) -> dict[str, list[R] | Exception]:
        """As ``Remote.all``. Each result is the list of one stream's items."""
        try:
            results: dict[str, list[R] | Exception] = self._all(args, kwargs)
        except BaseException as error:
            self._failed(error)
            raise
        return results


@exported_from("zmesh")
class BlockingNamedRemote(BlockingRemote[..., Any]):
    """A function that is known by its name alone. A call returns a plain value, or a generator if it streams."""

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        try:
            info = self._described()
            payload = self._pack(args, kwargs)
            return self._items(payload) if info is not None and info.stream else self._answer(payload)
        except BaseException as error:
            self._failed(error)
            raise


def blocking_remote_for(
    client: PortalOwner, target: Callable[..., Any] | str, options: CallOptions
) -> BaseBlockingRemote:
    """See ``BlockingClient.remote``."""
    model = remote_for(_NO_NODE, target, options)
    if isinstance(model, NamedRemote):
        return BlockingNamedRemote(client, target, options, model)
    if isinstance(model, RemoteStream):
        return BlockingRemoteStream(client, target, options, model)
    return BlockingRemote(client, target, options, model)


def outcome_of(waiter: ThreadWaiter, work: Callable[[], Awaitable[Any]]) -> Any:
    """Await ``work()`` in the node's loop. Whatever ends the waiting cancels it."""
    call = LoopCall(waiter, work)
    try:
        call.start()
        return call.result()
    finally:
        call.cancel()


def _take_first(calls: deque[LoopCall]) -> Any:
    result = calls[0].result()  # it stays listed meanwhile, so that Ctrl-C cancels it too
    calls.popleft()
    return result


def shorten(error: BaseException, *expected: type[BaseException]) -> None:
    """Leave only the program's own lines in the traceback, unless zmesh is at fault. A bare ``raise`` adds no line."""
    if isinstance(error, (NetworkError, KeyboardInterrupt, *expected)) and not isinstance(error, InternalError):
        error.__traceback__ = own_lines(error.__traceback__)


# -- in the node's loop ------------------------------------------------------------------------------------------------


async def with_peers(network: AgentNetwork, work: Callable[..., Awaitable[R]], *args: Any) -> R:
    """Await ``work(*args)``. A client that is alone first dials local nodes, and explains a failure."""
    if network.config.client and network.is_alone:
        await network._node_on_loop.peer_finder.meet_local_nodes()
    try:
        return await work(*args)
    except UnknownFunction as error:
        if network.config.client and network.is_alone:
            raise no_node_found(network, str(error).partition(", nor any")[0]) from None
        raise


async def _queued_call(network: AgentNetwork, remote: BaseRemote, payload: bytes) -> Any:
    """One call of a ``map``."""
    RESTARTS_TIMEOUT.set(True)
    return await with_peers(network, remote._collect, remote._to, payload, {})


def no_node_found(network: AgentNetwork, what: str) -> UnknownFunction:
    """The error for a client that has found no other node, with the likely cause."""
    if why := network._joined.one_way_diagnosis.reason():
        return UnknownFunction(f"{what}: {why}")
    reasons = [incident.reason for incident in network.past_incidents() if incident.kind in EXPLANATIONS]
    return UnknownFunction(
        f"{what}: no other node of the mesh {network.info().mesh!r} in {network.config.home} was found. Start "
        "'zmesh-node --agent MODULE', or set ZMESH_BOOTSTRAP=tcp://HOST:PORT to the address of a running node"
        + "".join(f" ({reason})" for reason in reasons[-1:])
    )
