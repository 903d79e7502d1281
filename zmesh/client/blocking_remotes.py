"""The remotes of a ``BlockingClient``. They pack arguments and read iterables in the caller's thread."""

from __future__ import annotations

import time
from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Any, Final, Generic, ParamSpec, TypeVar

from zmesh.base.public import exported_from
from zmesh.client.request_queue import RequestQueue, SessionSource, result_of
from zmesh.client.sender import shorten
from zmesh.client.stub import Stub, checked_wait
from zmesh.errors import HandlerFailed, InvalidArguments, UnknownFunction, UsageError
from zmesh.functions.callee import MAP_AHEAD, Callee, CallOptions
from zmesh.functions.decorator import check_durable_name
from zmesh.functions.encoding import Mismatch
from zmesh.functions.jobs.status import JobAttempt, JobStatus, JobStep, checked_id
from zmesh.functions.signatures import FunctionInfo
from zmesh.functions.values.sending import write_with_class_names
from zmesh.node.clients.messages import MAX_OPEN_REQUESTS, Op, Request, decode

P = ParamSpec("P")
R = TypeVar("R")
SLOW_ROW_S: Final = 0.01  # after an iterable has taken this long, ``map`` yields all that is ready before it asks again


class BaseBlockingRemote:
    """What all blocking remotes do. Any thread may use one, and it can be pickled if its function and options can."""

    def __init__(
        self, client: SessionSource, target: Callable[..., Any] | str, options: CallOptions, stub: Stub
    ) -> None:
        self.name = stub.name  # the function's name
        self._client = client
        self._target = target
        self._options = options
        self._stub = stub
        self._info: FunctionInfo | None = None  # of a function that is known by its name alone

    def _pack(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
        callee = self._stub.callee
        if callee.signature is not None:
            return callee.pack(args, kwargs, ())
        needs_info = callee.may_need_class_names(args, kwargs)
        if not args:  # a job can be spawned without a worker, so this does not wait for one
            return callee.pack(args, kwargs, (), self._described(Op.FUNCTIONS) if needs_info else None)
        info = self._described()
        if info is not None:
            return callee.pack(args, kwargs, list(info.arguments.get("properties", ())), info if needs_info else None)
        names = result_of(self._client, self._stub.request(Op.PARAMETERS))
        return callee.pack(args, kwargs, decode(names, type=list[str]))

    def _described(self, op: Op = Op.DESCRIBE) -> FunctionInfo | None:
        if self._info is None:
            found = result_of(self._client, self._stub.request(op))
            self._info = next(iter(decode(found, type=list[FunctionInfo])), None)
        return self._info

    def _result_of(self, request: Request) -> bytes:
        return self._wait(result_of, self._client, request, self._stub.on_progress)

    def _answer(self, payload: bytes) -> Any:
        stub = self._stub
        return stub.read(self._wait(result_of, self._client, stub.request(Op.CALL, payload), stub.on_progress))

    def _items(self, payload: bytes) -> Generator[Any]:
        return self._read_all(self._stub.request(Op.STREAM, payload), self._stub.read)

    def _read_all(self, request: Request, read: Callable[[bytes], Any]) -> Generator[Any]:
        requests = RequestQueue(self._client, self._stub.on_progress)
        try:
            requests.start(request)
            while (item := self._wait(requests.next_item)) is not None:
                yield read(item)
        except BaseException as error:
            self._failed(error)
            raise
        finally:
            requests.close()

    def _wait(self, receive: Callable[..., R], *args: object) -> R:
        """Call ``receive``. An exception that the function lists in ``raises`` is raised as itself."""
        try:
            return receive(*args)
        except HandlerFailed as failure:
            error = self._stub.own_error(failure)
        raise error

    def _map(self, columns: tuple[Iterable[Any], ...], fixed: dict[str, Any]) -> Generator[Any]:
        if not columns or not all(isinstance(column, Iterable) for column in columns):
            raise UsageError(
                "map() takes a plain (not async) iterable for each parameter, and fixed arguments by keyword"
            )
        return self._results(zip(*columns, strict=False), fixed)

    def _results(self, rows: Iterator[tuple[Any, ...]], fixed: dict[str, Any]) -> Generator[Any]:
        stub = self._stub
        ahead = min(stub.options.ahead or MAP_AHEAD, MAX_OPEN_REQUESTS)
        requests = RequestQueue(self._client, stub.on_progress)
        failure: Exception | None = None  # of an iterable or an argument: it is raised after the results before it
        try:
            while True:
                asked_at = time.monotonic()
                try:
                    if (row := next(rows, None)) is None:
                        break
                    payload = self._pack(row, fixed)
                    is_slow = time.monotonic() - asked_at > SLOW_ROW_S
                    requests.start(stub.request(Op.MAP, payload))
                except Exception as error:  # noqa: BLE001 - raised below
                    failure = error
                    break
                while requests.pending and (len(requests.pending) >= ahead or requests.is_first_ready()):
                    yield stub.read_mapped(self._wait(requests.take_first))
                    if not is_slow:  # a call for each result keeps the workers busy while the reader is
                        break
            while requests.pending:
                yield stub.read_mapped(self._wait(requests.take_first))
            if failure is not None:
                raise failure
        except BaseException as error:
            self._failed(error)
            raise
        finally:
            requests.close()

    def _all(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        return self._stub.read_all(self._result_of(self._stub.request(Op.ALL, self._pack(args, kwargs))))

    def _spawn(self, job_id: str | None, args: tuple[Any, ...], kwargs: dict[str, Any]) -> BlockingJob[Any]:
        try:
            spawned = self._result_of(self._stub.spawn_request(job_id, self._pack(args, kwargs)))
        except BaseException as error:
            self._failed(error)
            raise
        job_id, is_new = decode(spawned, type=tuple[str, bool])
        return BlockingJob(self, job_id, is_new=is_new)

    def _failed(self, error: BaseException) -> None:
        if isinstance(error, InvalidArguments | UnknownFunction):
            self._info = None  # the function may have changed
        shorten(error, *self._stub.callee.marks.raises)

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
        check_durable_name(self.name)
        return BlockingJob(self, checked_id(job_id))


@exported_from("zmesh")
class BlockingJob(Generic[R]):
    """A ``Job`` without ``await``. Any thread may use it. Ctrl-C ends the waiting, and not the job."""

    def __init__(self, remote: BaseBlockingRemote, job_id: str, is_new: bool = False) -> None:
        self.function = remote.name  # the name of its function
        self.id = job_id  # the id with which any process can look the job up
        self.is_new = is_new  # true if this call created the job; false if the job already existed
        self._remote = remote

    def _ask(self, op: Op, payload: bytes = b"", **arguments: object) -> bytes:
        remote = self._remote
        try:
            return remote._result_of(remote._stub.request(op, payload, self.id, **arguments))
        except BaseException as error:
            remote._failed(error)
            raise

    def status(self) -> JobStatus:
        """As ``Job.status``."""
        return _read_status(self._ask(Op.JOB_STATUS))

    def watch(self) -> Generator[JobStatus]:
        """As ``Job.watch``."""
        return self._remote._read_all(self._remote._stub.request(Op.JOB_WATCH, job_id=self.id), _read_status)

    def result(self, timeout_s: float | None = None) -> R:
        """As ``Job.result``."""
        result: R = self._remote._stub.read(self._ask(Op.JOB_RESULT, timeout_s=checked_wait(timeout_s)))
        return result

    def steps(self) -> list[JobStep]:
        """As ``Job.steps``."""
        return decode(self._ask(Op.JOB_STEPS), type=list[JobStep])

    def attempts(self) -> list[JobAttempt]:
        """As ``Job.attempts``."""
        return decode(self._ask(Op.JOB_ATTEMPTS), type=list[JobAttempt])

    def children(self) -> list[JobStatus]:
        """As ``Job.children``."""
        return decode(self._ask(Op.JOB_CHILDREN), type=list[JobStatus])

    def answer(self, value: object, *, question_id: str | None = None, early: bool = False) -> None:
        """As ``Job.answer``."""
        try:
            data = write_with_class_names(value)
        except Mismatch as error:
            raise InvalidArguments(f"cannot serialize the answer to the job's request for input: {error}") from None
        self._ask(Op.JOB_ANSWER, data, question_id=question_id, early=bool(early))

    def cancel(self, *, children: bool = False) -> bool:
        """As ``Job.cancel``."""
        return decode(self._ask(Op.JOB_CANCEL, children=bool(children)), type=bool)

    def retry(self) -> None:
        """As ``Job.retry``."""
        self._ask(Op.JOB_RETRY)

    def unblock(self) -> None:
        """As ``Job.unblock``."""
        self._ask(Op.JOB_UNBLOCK)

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
    client: SessionSource, target: Callable[..., Any] | str, options: CallOptions
) -> BaseBlockingRemote:
    """See ``BlockingClient.remote``."""
    stub = Stub(Callee.of(target), options)
    if stub.callee.signature is None:
        return BlockingNamedRemote(client, target, options, stub)
    if stub.callee.is_stream:
        return BlockingRemoteStream(client, target, options, stub)
    return BlockingRemote(client, target, options, stub)


def _read_status(data: bytes) -> JobStatus:
    return decode(data, type=JobStatus)
