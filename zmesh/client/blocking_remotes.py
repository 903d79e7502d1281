"""The *remotes* of a ``BlockingClient``: the proxies that its ``remote`` method returns, and their job handles.

A remote serializes arguments, and reads the iterables of ``map``, in the caller's thread.

A remote's ``Stub`` builds the requests to the client's node, and decodes the replies. The stub's ``Callee`` is what the
caller knows of the function: its signature, or perhaps only its name. In ``map``, each iterable is a *column*, and the
arguments of one call are a *row*.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Generator, Iterable, Iterator
from typing import TYPE_CHECKING, Any, Final, Generic, ParamSpec, TypeVar

from zmesh.base.lazy import load_cached
from zmesh.base.public import exported_from
from zmesh.client.sender import (
    BlockingSender,
    RequestQueue,
    SessionSource,
    iterate_blocking,
    result_of,
    run_blocking,
    shorten,
)
from zmesh.client.stub import Stub
from zmesh.errors import HandlerFailed, InvalidArguments, UnknownFunction, UsageError
from zmesh.functions.callee import MAP_AHEAD, Callee, CallOptions, Target
from zmesh.functions.decorator import check_durable_name
from zmesh.functions.exceptions import Classes
from zmesh.functions.introspection.proxies import FunctionProxy
from zmesh.functions.jobs.status import JobAttempt, JobOutput, JobStatus, JobStep, checked_id
from zmesh.functions.signatures import FunctionInfo
from zmesh.node.clients.messages import MAX_OPEN_REQUESTS, Op, Request, decode

if TYPE_CHECKING:
    from zmesh.functions.jobs.handle import Job

P = ParamSpec("P")
R = TypeVar("R")
# If its iterables take this long for one row, ``map`` yields all results that are ready before it reads the next row.
SLOW_ROW_S: Final = 0.01


class BaseBlockingRemote(FunctionProxy):
    """What all blocking remotes do. Any thread may use one, and it can be pickled if its function and options can."""

    def __init__(self, client: SessionSource, target: Target, options: CallOptions, stub: Stub) -> None:
        """Internal. Only zmesh creates these objects."""
        super().__init__(stub.callee, is_async=False)
        self.name = stub.name
        """The name of the function."""
        self._client = client
        self._target = target
        self._options = options
        self._stub = stub
        # If the function is known only by its name, this caches the description that the mesh has given.
        self._info: FunctionInfo | None = None

    def _pack(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
        """Serialize the arguments. Without a local signature, ask the mesh for the names of positional ones."""
        callee = self._stub.callee
        if callee.signature is not None:
            return callee.pack(args, kwargs, ())
        # If the arguments contain objects, the function's description decides whether their class names are sent too.
        needs_info = callee.may_need_class_names(args, kwargs)
        # Keyword arguments need no names, so do not wait for a worker: a job can be spawned without one.
        if not args:
            info = self._description(Op.FUNCTIONS) if needs_info else None
            return callee.pack(args, kwargs, (), info)
        info = self._description()
        if info is not None:
            parameters = list(info.arguments.get("properties", ()))
            return callee.pack(args, kwargs, parameters, info if needs_info else None)
        # The function has no description, so ask the node for the names of its parameters alone.
        names = result_of(self._client, self._stub.request(Op.PARAMETERS))
        return callee.pack(args, kwargs, decode(names, type=list[str]))

    def _description(self, op: Op = Op.DESCRIBE) -> FunctionInfo | None:
        """Return the description of the function, asking the mesh if it is not cached. Returns None without one.

        ``Op.DESCRIBE`` waits for a worker if there is none yet, and ``Op.FUNCTIONS`` does not.
        """
        if self._info is None:
            try:
                found = result_of(self._client, self._stub.request(op))
            except UnknownFunction as error:
                if error.case != "no_description":
                    raise
                return None
            self._info = next(iter(decode(found, type=list[FunctionInfo])), None)
        return self._info

    def _result_of(self, request: Request) -> bytes:
        return self._wait(result_of, self._client, request, self._stub.on_progress)

    def _call(self, payload: bytes) -> Any:
        stub = self._stub
        return stub.read(self._wait(result_of, self._client, stub.request(Op.CALL, payload), stub.on_progress))

    def _items(self, payload: bytes) -> Generator[Any]:
        return self._read_stream(self._stub.request(Op.STREAM, payload))

    def _read_stream(self, request: Request) -> Generator[Any]:
        requests = RequestQueue(self._client, self._stub.on_progress)
        try:
            requests.start(request)
            while (item := self._wait(requests.next_item)) is not None:
                yield self._stub.read(item)
        except BaseException as error:
            self._handle_error(error)
            raise
        finally:
            requests.close()

    def _wait(self, receive: Callable[..., R], *args: object) -> R:
        """Call ``receive``. An exception that the function lists in ``raises`` is raised as itself."""
        try:
            return receive(*args)
        except HandlerFailed as failure:
            error = self._stub.own_error(failure)
        # Raising outside the ``except`` block keeps ``HandlerFailed`` from being chained to the function's exception.
        raise error

    def _map(self, columns: tuple[Iterable[Any], ...], fixed: dict[str, Any]) -> Generator[Any]:
        if not columns or not all(isinstance(column, Iterable) for column in columns):
            raise UsageError(
                "map() takes a plain (not async) iterable for each parameter, and fixed arguments by keyword"
            )
        return self._results(zip(*columns, strict=False), fixed)

    def _results(self, rows: Iterator[tuple[Any, ...]], fixed: dict[str, Any]) -> Generator[Any]:
        """Make one call for each row, with at most ``ahead`` calls in progress, and yield the results in order."""
        stub = self._stub
        ahead = min(stub.options.ahead or MAP_AHEAD, MAX_OPEN_REQUESTS)
        requests = RequestQueue(self._client, stub.on_progress)
        # An error of an iterable or an argument is raised only after the results of the earlier rows.
        failure: Exception | None = None
        try:
            while True:
                asked_at = time.monotonic()
                try:
                    row = next(rows, None)
                    if row is None:
                        break
                    payload = self._pack(row, fixed)
                    is_input_slow = time.monotonic() - asked_at > SLOW_ROW_S
                    requests.start(stub.request(Op.MAP, payload))
                except Exception as error:  # noqa: BLE001 - raised below
                    failure = error
                    break

                # Yield the oldest result if it is ready, and wait for it if no further call may start.
                while requests.pending and (len(requests.pending) >= ahead or requests.is_first_ready()):
                    yield stub.read_mapped(self._wait(requests.take_first))
                    # Start a new call after each result, so that the workers stay busy. But if the iterables are slow,
                    # first yield all ready results, which would otherwise wait for the next row.
                    if not is_input_slow:
                        break
            while requests.pending:
                yield stub.read_mapped(self._wait(requests.take_first))
            if failure is not None:
                raise failure
        except BaseException as error:
            self._handle_error(error)
            raise
        finally:
            requests.close()

    def _all(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        return self._stub.read_all(self._result_of(self._stub.request(Op.ALL, self._pack(args, kwargs))))

    def _spawn(self, job_id: str | None, args: tuple[Any, ...], kwargs: dict[str, Any]) -> BlockingJob[Any]:
        try:
            spawned = self._result_of(self._stub.spawn_request(job_id, self._pack(args, kwargs)))
        except BaseException as error:
            self._handle_error(error)
            raise
        job_id, is_new = decode(spawned, type=tuple[str, bool])
        return BlockingJob(self, job_id, is_new=is_new)

    def _handle_error(self, error: BaseException) -> None:
        """Prepare to re-raise an error: drop a description that may be outdated, and shorten the traceback."""
        if isinstance(error, InvalidArguments | UnknownFunction):
            self._info = None  # the function may have changed
        shorten(error, *self._stub.callee.marks.raises)

    def __reduce__(self) -> tuple[Any, ...]:
        return blocking_remote_for, (self._client, self._target, self._options, self._stub.callee.key)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.name!r})"


@exported_from("zmesh")
class BlockingRemote(BaseBlockingRemote, Generic[P, R]):
    """A function of the mesh, made by ``BlockingClient.remote``. Call it as the function itself.

    A call raises ``InvalidArguments``, ``UnknownFunction``, ``RequestTimeout``, ``PeerLost``, an exception in the
    function's ``raises``, or ``HandlerFailed`` for any other. Ctrl-C cancels the call, here and at the worker.
    """

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        try:
            result: R = self._call(self._pack(args, kwargs))
        except BaseException as error:
            self._handle_error(error)
            raise
        return result

    def map(self, /, *columns: Iterable[Any], **fixed: Any) -> Generator[R]:
        """Call the function concurrently for each item, and yield the results in order, like the built-in ``map``.

        The option ``ahead`` of ``remote`` limits the calls in progress. The first error is raised at its position.
        After an error, or when the reader stops, the remaining calls are cancelled.

        Args:
            *columns: One iterable for each positional parameter. They are read in the reader's thread, between results.
            **fixed: Keyword arguments for every call, as in ``map(texts, words=10)``.
        """
        return self._map(columns, fixed)

    def all(self, /, *args: P.args, **kwargs: P.kwargs) -> dict[str, R | Exception]:
        """Call every worker of the function. Returns the result or the error of each, by the name of its node.

        Several workers on one node are named ``NODE/AGENT_ID``. Raises ``UnknownFunction`` if there is no worker.
        """
        try:
            results: dict[str, R | Exception] = self._all(args, kwargs)
        except BaseException as error:
            self._handle_error(error)
            raise
        return results

    def spawn(self, /, *args: P.args, **kwargs: P.kwargs) -> BlockingJob[R]:
        """Start a job with these arguments. The function needs ``@zmesh.function(durable=True)``.

        If a job spawns other jobs, a replay returns the same child jobs. Of the options of ``remote``, ``priority``,
        ``delay_s``, ``start_at`` and ``time_limit_s`` apply.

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
        return self._spawn(None, args, kwargs)

    def spawn_as(self, job_id: str, /, *args: P.args, **kwargs: P.kwargs) -> BlockingJob[R]:
        """Start a job like ``spawn``, but with an id of your own, so that the call is safe to repeat.

        Args:
            job_id: An id that is unique among the function's jobs. The function's arguments follow it.

        Returns:
            A handle to the new job, or to the existing job with this id, whatever that job's arguments are.
        """
        # Creating the handle validates the id and the function's name.
        return self._spawn(self.job(job_id).id, args, kwargs)

    def job(self, job_id: str) -> BlockingJob[R]:
        """Return a handle to the job with this id, without checking that it exists. Raises ``UsageError``."""
        return BlockingJob(self, job_id)


@exported_from("zmesh")
class BlockingJob(Generic[R]):
    """A handle to a job, from ``BlockingRemote.spawn`` or ``BlockingRemote.job``. Any thread may use it.

    The job keeps running after Ctrl-C, and after this process exits. All methods can raise ``UnknownJob``, ``Refused``
    and ``NotJoined``. While the Raft store is unavailable, ``watch`` and ``result`` wait, and the other methods raise
    ``MinorityPartition``.
    """

    def __init__(self, remote: BaseBlockingRemote, job_id: str, is_new: bool = False) -> None:
        """Internal. Only zmesh creates these objects."""
        self.function = check_durable_name(remote.name)
        """The name of the job's function."""
        self.id = checked_id(job_id)
        """The id with which any process can look the job up."""
        self.is_new = is_new
        """True if the spawn that returned this handle has created the job, and False if the job already existed."""
        self._remote = remote

    @property
    def _raises(self) -> Classes:
        return self._remote._stub.callee.marks.raises

    @property
    def _job(self) -> Job[R]:
        """The handle is created for each operation, so that this object can be pickled."""
        # The job modules are loaded at their first use. ``load_cached`` imports them under a lock, for thread safety.
        load_cached("zmesh.client.areas.jobs")
        from zmesh.client.areas.jobs import attached_job

        return attached_job(BlockingSender(self._remote._client), self._remote._stub.callee, self.id)

    def __repr__(self) -> str:
        return f"BlockingJob({self.function!r}, {self.id!r})"

    # Generated by 'make blocking' from zmesh.functions.jobs.handle.Job in self._job. Do not edit.
    def status(self) -> JobStatus:
        """Return the job's current status."""
        return run_blocking(self._job.status())

    def watch(self) -> Generator[JobStatus]:
        """Yield the current status, and then each new one until the job has finished. A slow reader skips some."""
        return iterate_blocking(self._job.watch())

    def stream(self, *, after: int = 0) -> Generator[JobOutput]:
        """Yield what the job has emitted with ``Context.emit``, and then each new item until the job has finished.

        The stream continues through crashes, automatic retries and outages of the Raft store. It also ends normally
        if the job has failed or was cancelled, so call ``result`` for the outcome.

            shown = []
            for item in job.stream():
                if item.supersedes:
                    shown = [old for old in shown if old.position not in item.supersedes]
                else:
                    shown.append(item)

        Args:
            after: The position of the last item that you already have, or 0 for the whole output.

        Raises:
            UnknownJob: The job does not exist, or has expired.
            UsageError: ``after`` is not a position.
        """
        return iterate_blocking(self._job.stream(after=after))

    def result(self, timeout_s: float | None = None) -> R:
        """Wait until the job has finished, and return its function's result.

        A job that waits here for another job does not use a concurrency slot.

        Args:
            timeout_s: How long to wait, or None for no limit.

        Raises:
            HandlerFailed: The job has failed. An exception in the function's ``raises`` is raised as itself. Either
                has the job's traceback as a note.
            JobCancelled: The job was cancelled.
            RequestTimeout: The job has not finished in time, and keeps running.
        """
        return run_blocking(self._job.result(timeout_s), *self._raises)

    def result_json(self, timeout_s: float | None = None) -> bytes:
        """Wait for the job, and return its result as JSON. This needs neither the function nor a worker.

        Raises ``HandlerFailed`` if the job has failed, ``JobCancelled``, or ``RequestTimeout`` after ``timeout_s``.
        """
        return run_blocking(self._job.result_json(timeout_s), *self._raises)

    def steps(self) -> list[JobStep]:
        """Return the last 100 recorded steps, in the order in which they began. This also works for a finished job."""
        return run_blocking(self._job.steps())

    def attempts(self) -> list[JobAttempt]:
        """The first attempt and the latest nine, the oldest first, with their errors, tracebacks and log records."""
        return run_blocking(self._job.attempts())

    def arguments_json(self) -> bytes | None:
        """The arguments as a JSON object; None once the job is done, since they are deleted then.

        Only a worker knows their types. While there is none, models that a Python program has passed show the names of
        their fields instead of aliases, and their secrets.
        """
        return run_blocking(self._job.arguments_json())

    def children(self) -> list[JobStatus]:
        """The jobs that this job has spawned, the oldest first. Once this job is done, only the first 1,000."""
        return run_blocking(self._job.children())

    def answer(self, value: object, *, question_id: str | None = None, early: bool = False) -> None:
        """Provide the input that the job is waiting for. Only the first valid answer is used.

        Args:
            value: The answer. If no worker can validate it now, it is stored, and the job asks again if it is invalid.
            question_id: The id from the job's status, so that a late answer cannot be applied to the next question.
            early: The job need not have asked yet. ``question_id`` is then the ``id`` of its ``Context.input``.

        Raises:
            InvalidArguments: The answer has the wrong type.
            WrongJobState: The job is not waiting for input.
        """
        run_blocking(self._job.answer(value, question_id=question_id, early=early))

    def answer_json(self, data: bytes, *, question_id: str | None = None, early: bool = False) -> None:
        """Provide the input that the job is waiting for, as JSON.

        ``question_id`` selects the question, and with ``early`` the job need not have asked yet. Raises
        ``InvalidArguments`` for an answer of the wrong type, and ``WrongJobState`` if the job is not waiting for input.
        """
        run_blocking(self._job.answer_json(data, question_id=question_id, early=early))

    def cancel(self, *, children: bool = True) -> bool:
        """Cancel the job and its descendants, wherever they are running. Returns False if the job had already finished.

        The descendants of a job that had failed or was cancelled are cancelled too, but not those of one that is done.
        Jobs that the cleanup spawns still run. With ``children=False``, only the job itself is cancelled.
        """
        return run_blocking(self._job.cancel(children=children))

    def retry(self) -> None:
        """Resume a failed, cancelled or blocked job from its recorded steps. Its failed children are retried too.

        Raises ``WrongJobState`` in any other state, and ``BacklogFull``.
        """
        run_blocking(self._job.retry())

    def unblock(self) -> None:
        """Let a blocked job continue with the present code, although that may repeat or skip an effect.

        Steps that are not in the history then run. Raises ``WrongJobState`` if the job is not blocked.
        """
        run_blocking(self._job.unblock())


@exported_from("zmesh")
class BlockingRemoteStream(BaseBlockingRemote, Generic[P, R]):
    """A generator of the mesh, made by ``BlockingClient.remote``. Call it, and read its items with ``for``.

    The stream starts when its first item is asked for. Closing or dropping the generator cancels it.
    """

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> Generator[R]:
        try:
            return self._items(self._pack(args, kwargs))
        except BaseException as error:
            self._handle_error(error)
            raise

    def map(self, /, *columns: Iterable[Any], **fixed: Any) -> Generator[list[R]]:
        """Read one stream for each row of arguments, concurrently, and yield the list of each one's items in order."""
        return self._map(columns, fixed)

    def all(self, /, *args: P.args, **kwargs: P.kwargs) -> dict[str, list[R] | Exception]:
        """Read the stream of every worker. Returns the list of items or the error of each, by the name of its node."""
        try:
            results: dict[str, list[R] | Exception] = self._all(args, kwargs)
        except BaseException as error:
            self._handle_error(error)
            raise
        return results


@exported_from("zmesh")
class BlockingNamedRemote(BlockingRemote[..., Any]):
    """A function that is known by its name alone. A call returns a plain value, or a generator if it streams."""

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        try:
            info = self._description()
            payload = self._pack(args, kwargs)
            return self._items(payload) if info is not None and info.stream else self._call(payload)
        except BaseException as error:
            self._handle_error(error)
            raise


def blocking_remote_for(
    client: SessionSource, target: Target, options: CallOptions, key: str | None = None
) -> BaseBlockingRemote:
    """See ``BlockingClient.remote``."""
    stub = Stub(Callee.of(target, key), options)
    if isinstance(target, str):
        return BlockingNamedRemote(client, target, options, stub)
    if stub.callee.is_stream:
        return BlockingRemoteStream(client, target, options, stub)
    return BlockingRemote(client, target, options, stub)
