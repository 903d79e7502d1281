"""``FunctionServer`` receives the calls of a served function, runs the function, and returns the replies.

A *plain* function is one that is not async. An *invocation* is the state behind the ``zmesh.Context`` of one call.

``raise_as_failure`` raises a ``RuntimeError`` in place of an exception such as ``SystemExit``, which would stop the
node. For an ordinary exception it returns, so a bare ``raise`` follows it.
"""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import logging
from collections.abc import AsyncGenerator, AsyncIterable, Awaitable, Callable
from contextlib import aclosing
from functools import partial
from typing import Any, Final, Protocol

import msgspec

from zmesh.base.model import DESCRIPTION_HASH_KEY, MessageType
from zmesh.base.process.threads import SERVED
from zmesh.base.process.tracebacks import release_locals
from zmesh.errors import InvalidArguments, MessageTooLarge, UsageError
from zmesh.functions.catalog import AS_JSON, DESCRIBE, hash_of
from zmesh.functions.context import Invocation, PlainCall
from zmesh.functions.decorator import JOB_OPTIONS, FunctionOptions, check_durable_name
from zmesh.functions.exceptions import expected_error
from zmesh.functions.jobs.options import checked_retry_policy
from zmesh.functions.middleware import CallInfo, MiddlewareChain
from zmesh.functions.read_ahead import GeneratorBuffer
from zmesh.functions.signatures import Signature
from zmesh.functions.thread_pool import PinnedThread, ThreadPool, outcome_of, raise_as_failure
from zmesh.messaging.mailboxes.handlers import (
    DEADLINE_TOLERANCE_S,
    DeferredReply,
    OnDone,
    RunningHandler,
    is_coroutine_function,
    is_resumable,
    resumable,
)
from zmesh.messaging.mailboxes.mailbox import Mailbox
from zmesh.messaging.outbox import ReceivedMessage
from zmesh.messaging.routes.router import CONCURRENCY_KEY
from zmesh.messaging.rpc.slots import Slots
from zmesh.messaging.runtime import NodeRuntime
from zmesh.node_interface import SERVING
from zmesh.serialization.encoding import Mismatch, is_json

logger = logging.getLogger("zmesh.handlers")
# A plain ``def`` without a ``concurrency`` option runs in at most this many threads.
DEFAULT_THREADS: Final = 32
BROADCAST: Final = MessageType.BROADCAST


class JobWorker(Protocol):
    """The worker that runs a function's jobs on this node."""

    @property
    def running_jobs(self) -> int:
        """The number of jobs that have not ended, and hold a concurrency slot."""

    @property
    def keeps_jobs_waiting(self) -> bool:
        """Whether jobs wait for a slot of this worker, or for the end of an earlier attempt on it."""


class FunctionServer:
    """Handles the incoming calls of one function.

    For each call, the server validates the arguments, runs the function, and encodes the result. An ``async def`` runs
    on the event loop, and a plain ``def`` runs in a thread. A generator's items are sent as a stream. Calls and jobs
    share the function's concurrency limit and threads.

    There are three entry points. ``_handle`` is the handler of the function's agent. ``defer`` is a faster substitute
    for a simple plain ``def``, which needs no asyncio task. ``run_job`` runs the function for a job's worker.

    The constructor raises ``UsageError`` if the function cannot be served.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        options: FunctionOptions,
        runtime: NodeRuntime,
        network: object,
        middleware: MiddlewareChain | None,
    ) -> None:
        self._function = function
        self._middleware = middleware
        self._access = runtime.access
        signature = Signature(function, options.name)
        self.signature = signature
        self.name: str = signature.name
        self.raises = options.raises
        self._max_bytes = runtime.max_message_bytes
        self.network = network
        self.new_context = partial(signature.context_class, network)
        # The durations and errors of recent calls, for the function's statistics.
        self.history = runtime.history.series(self.name, "calls")
        self._clock = runtime.clock

        self.is_durable = options.durable
        self.retry_policy = checked_retry_policy(options.retries, options.backoff_s)
        if options.durable:
            _check_can_be_job(signature)

        self._introspector = _Introspector(signature, options)
        self.metadata = {DESCRIPTION_HASH_KEY: hash_of(self._introspector.description)}

        self.job_worker: JobWorker | None = None
        self.slots: Slots | None = None
        if options.concurrency:
            self.slots = Slots(options.concurrency, runtime.clock)
            self.metadata[CONCURRENCY_KEY] = str(options.concurrency)
        self.threads = ThreadPool(
            runtime.loop, self.name, options.concurrency or DEFAULT_THREADS, network, runtime.incidents
        )
        self.step_threads = ThreadPool(
            runtime.loop,
            f"a step of {self.name}",
            DEFAULT_THREADS + (options.concurrency or 0),
            network,
            runtime.incidents,
        )

        # Inspect the function as given, without unwrapping its decorators. A synchronous wrapper around an ``async
        # def`` may block, so it must run in a thread like any plain ``def``.
        self._yields_async = inspect.isasyncgenfunction(function) or inspect.isasyncgenfunction(type(function).__call__)
        self._is_sync = not (is_coroutine_function(function) or self._yields_async)
        # A function that needs no concurrency slot, context or middleware is called directly, without ``_run``.
        self._is_direct = not (options.concurrency or signature.takes_context or middleware)
        self.can_defer = self._is_sync and self._is_direct and not signature.is_stream
        self._max_running = options.concurrency or (DEFAULT_THREADS if self._is_sync else None)
        # If the user has marked a generator as ``resumable`` (its stream can continue on another worker), mark the
        # handler too. The mark is an attribute, which a bound method does not accept. An empty ``partial`` does.
        self.handler: Any = resumable(partial(self._handle)) if is_resumable(function) else self._handle

    # -- handling a call -----------------------------------------------------------------------------------------------

    async def _handle(self, message: ReceivedMessage) -> Any:
        """Handle a call, and return the encoded result. For a streaming call, return an async generator instead."""
        payload = message.payload
        signature = self.signature
        if message.message_type is BROADCAST and message.group is None:
            return None  # A broadcast to all agents is not a call.
        if payload[:1] == DESCRIBE:
            self._release_reservation(message)
            return self._introspector.answer(payload)
        began = self._clock()
        try:
            arguments = signature.read_arguments(payload)
        except BaseException as error:
            self.history.record_error(began)
            self._release_reservation(message)
            raise_as_failure(error)
            raise

        # Under an access policy, the function's own calls must come from its agent, which ``SERVING`` identifies.
        serving_token = None if self._access.enforced_or_observed is None else SERVING.set(self)
        if signature.is_stream:
            items = self._items(message, arguments)
            # The mailbox sends the items as a stream, or joins them into one reply. Lines of JSON can simply be joined,
            # but MessagePack items need an array around them.
            return items if message._is_stream or is_json(payload) else await self._collect_items(items)

        try:
            if not self._is_direct:
                result = await self._run(message, arguments)
            elif self._is_sync:
                result = await self.threads.call(partial(self._function, **arguments))
            else:
                result = await self._function(**arguments)
        except BaseException as error:
            self.record_and_wrap_error(error, message, began)
            raise

        # ``reply_with`` is inlined here, because this is the hot path.
        try:
            reply = signature.write_reply(result, payload)
        except Exception:
            self.history.record_error(began)
            raise
        self.history.record(began, message._deadline)
        if serving_token is not None:
            # The mailbox reuses this task for the next call only if its context variables are unchanged.
            SERVING.reset(serving_token)
        return reply

    def defer(self, work: RunningHandler, context: contextvars.Context, on_done: OnDone) -> bytes | DeferredReply:
        """Start a call in a thread, without creating an asyncio task. Use this only if ``can_defer`` is true.

        ``on_done`` is called when the returned ``DeferredReply`` is ready. ``perf/functions.py`` measures the speedup.
        """
        message = work.message
        payload = message.payload
        if payload[:1] == DESCRIBE:
            return context.run(self._introspector.answer, payload)
        began = self._clock()
        try:
            arguments = context.run(self.signature.read_arguments, payload)
        except BaseException as error:
            self.history.record_error(began)
            raise_as_failure(error)
            raise
        if self._access.enforced_or_observed is not None:
            context.run(SERVING.set, self)
        call = _DeferredCall(self, self._function, arguments, context, message, began, on_done, work)
        self.threads.submit(call)
        return call

    def _release_reservation(self, message: ReceivedMessage) -> None:
        """Release any concurrency slot reserved for ``message``. Call this when the function will not be run."""
        if self.slots is not None:
            self.slots.forgo(message)

    # -- the outcome of a call -----------------------------------------------------------------------------------------

    def reply_with(self, result: object, message: ReceivedMessage, began: float) -> bytes:
        """Serialize a result, and record the call in the function's statistics."""
        try:
            reply = self.signature.write_reply(result, message.payload)
        except Exception:
            self.history.record_error(began)
            raise
        self.history.record(began, message._deadline)
        return reply

    def record_and_wrap_error(self, error: BaseException, message: ReceivedMessage, began: float) -> None:
        """Record a failed call in the statistics, and raise a wrapper if ``error`` cannot be sent as it is.

        ``SystemExit`` and the types in ``raises`` need a wrapper. If this method returns, re-raise the original error.
        """
        if isinstance(error, (asyncio.CancelledError, GeneratorExit)):
            # A cancellation counts as an error only if the call has timed out. The caller's timer may fire up to
            # ``DEADLINE_TOLERANCE_S`` before the deadline on this node.
            timeout_at = None if message._deadline is None else message._deadline - DEADLINE_TOLERANCE_S
            self.history.record(began, timeout_at)
        elif isinstance(error, self.raises):
            # A declared exception is a normal outcome.
            self.history.record(began)
        else:
            self.history.record_error(began)
        if isinstance(error, Exception):
            self._raise_if_expected(error, message)
        else:
            raise_as_failure(error)

    def _raise_if_expected(self, error: Exception, message: ReceivedMessage) -> None:
        """Raise ``error`` as an ``ExpectedError`` if its type is listed in ``raises`` and the caller awaits a reply."""
        # ``is_of_call`` means that the error comes from a call that this function has made to another one.
        rejects_own_arguments = isinstance(error, InvalidArguments) and not error.is_of_call
        is_expected = isinstance(error, self.raises) and not rejects_own_arguments
        if is_expected and message.message_type is MessageType.QUERY:
            raise expected_error(error, self.raises) from error

    # -- calls with a slot, a context or middleware --------------------------------------------------------------------

    async def _run(self, message: ReceivedMessage, arguments: dict[str, Any]) -> Any:
        """Run a call that needs a concurrency slot, a context or middleware."""
        call, invocation = self._bound(message, arguments)
        slot = None if self.slots is None else await _CallSlot.acquire(self.slots, message)
        try:
            if self._middleware is not None:
                in_thread = partial(self._call_in_thread, slot) if self._is_sync else None
                return await self._middleware.run(self._describe(message), call, in_thread)
            return await (self._call_in_thread(slot, call) if self._is_sync else call())
        except asyncio.CancelledError:
            if invocation is not None:
                invocation.stop()
            raise
        finally:
            if slot is not None:
                slot.leave()

    def _bound(self, message: ReceivedMessage, arguments: dict[str, Any]) -> tuple[partial[Any], PlainCall | None]:
        """Bind the function to its arguments. Also returns the state behind its ``Context``, if it takes one."""
        if not self.signature.takes_context:
            return partial(self._function, **arguments), None
        invocation = PlainCall(message, self.threads, self.step_threads, self.raises)
        invocation.use_middleware(self._middleware, self.name)
        return partial(self._function, self.new_context(invocation), **arguments), invocation

    def _describe(self, message: ReceivedMessage) -> CallInfo:
        return CallInfo(kind="call", function=self.name, caller=message.sender_node or "")

    def _call_in_thread(self, slot: _CallSlot | None, call: Callable[[], Any]) -> Awaitable[Any]:
        return self.threads.call(call, None if slot is None else slot.share_with_thread())

    # -- streams -------------------------------------------------------------------------------------------------------

    async def _items(self, message: ReceivedMessage, arguments: dict[str, Any]) -> AsyncGenerator[bytes]:
        """Run a streaming function, and yield its encoded items. In JSON, each item is one line."""
        call, invocation = self._bound(message, arguments)
        encode = self._item_encoder(message.payload)
        # A stream that resumes on this worker skips the items that its caller already has.
        to_skip = message.offset
        began = self._clock()
        slot = None if self.slots is None else await _CallSlot.acquire(self.slots, message)
        try:
            async with aclosing(self._open_stream(message, call, invocation, slot)) as items:
                try:
                    async for item in items:
                        if to_skip:
                            to_skip -= 1
                        elif self._yields_async:
                            yield encode(item)
                        else:
                            yield item
                except asyncio.CancelledError, GeneratorExit:
                    if invocation is not None:
                        invocation.stop()
                    raise
        except BaseException as error:
            self.record_and_wrap_error(error, message, began)
            raise
        else:
            self.history.record(began)
        finally:
            if slot is not None:
                slot.leave()

    def _item_encoder(self, arguments: bytes) -> Callable[[Any], bytes]:
        write = self.signature.write_reply
        if is_json(arguments):
            return lambda item: write(item, arguments) + b"\n"
        return partial(write, call=arguments)

    def _open_stream(
        self, message: ReceivedMessage, call: Callable[[], Any], invocation: PlainCall | None, slot: _CallSlot | None
    ) -> AsyncGenerator[Any]:
        """Return the items of an async generator as they are, and those of any other function encoded."""

        def items_of(call: Callable[[], Any]) -> AsyncGenerator[Any]:
            return call() if self._yields_async else self._encoded_items(message, call, invocation, slot)

        if self._middleware is None:
            return items_of(call)
        return self._middleware.stream(self._describe(message), call, items_of, is_sync=self._is_sync)

    async def _encoded_items(
        self, message: ReceivedMessage, call: Callable[[], Any], invocation: PlainCall | None, slot: _CallSlot | None
    ) -> AsyncGenerator[bytes]:
        """Yield the encoded items of a streaming function that is not an async generator.

        The function gives an iterable or an async iterable, possibly through an awaitable. ``items`` is unwrapped step
        by step, so that the ``finally`` block closes whichever generator has been reached.

        All synchronous code of one stream runs in the same thread, including its ``finally`` blocks.
        """
        thread = PinnedThread(self.threads, None if slot is None else slot.share_with_thread())
        encode = self._item_encoder(message.payload)
        items: Any = None
        try:
            items = outcome_of(*await thread.run(call)) if self._is_sync else call()
            if inspect.isawaitable(items):
                items = await items
            if isinstance(items, AsyncIterable):
                async for item in items:
                    yield encode(item)
                return
            items = outcome_of(*await thread.run(partial(iter, items)))
            credit = message.open_stream_state().source if message._is_stream else None
            send_report = None if invocation is None else invocation.report
            read_ahead = GeneratorBuffer(self.threads, self._clock, encode, credit, send_report)
            if invocation is not None:
                invocation.read_ahead = read_ahead
            async with aclosing(read_ahead.items(thread, items)) as encoded:
                async for data in encoded:
                    yield data
        finally:
            if invocation is not None:
                invocation.read_ahead = None
            if inspect.isgenerator(items):
                thread.run(partial(_close_generator, items, self.name))
            thread.close()
            if inspect.isasyncgen(items):
                await items.aclose()

    async def _collect_items(self, items: AsyncGenerator[bytes]) -> bytes:
        """Collect a stream's items into one MessagePack array, for a caller that expects a single reply."""
        parts = []
        size = 0
        async with aclosing(items):
            async for item in items:
                parts.append(msgspec.Raw(item))
                size += len(item)
                if size > self._max_bytes:
                    raise MessageTooLarge(
                        f"the items of {self.name} exceed {self._max_bytes} bytes (max_message_bytes): read them with "
                        "'async for'"
                    )
        return msgspec.msgpack.encode(parts)

    # -- for the job worker and the node -------------------------------------------------------------------------------

    async def run_job(self, execution: Invocation, arguments: dict[str, Any]) -> Any:
        """Run the function as a job. The caller must already hold a concurrency slot."""
        SERVING.set(self if self._access.enforced_or_observed is not None else None)
        if self.signature.takes_context:
            call = partial(self._function, self.new_context(execution), **arguments)
        else:
            call = partial(self._function, **arguments)
        try:
            if self._middleware is not None:
                execution.use_middleware(self._middleware, self.name)
                in_thread = partial(execution.call_in_thread, self.threads) if self._is_sync else None
                return await self._middleware.run(execution.describe(), call, in_thread)
            return await (execution.call_in_thread(self.threads, call) if self._is_sync else call())
        except BaseException as error:
            raise_as_failure(error)
            raise

    def waiting_in(self, mailbox: Mailbox) -> int:
        """Count the calls that have arrived, and are waiting for a handler, a concurrency slot or a thread."""
        return mailbox.queued + (max(0, mailbox.running - self._max_running) if self._max_running else 0)

    @property
    def is_slot_awaited(self) -> bool:
        """Whether a call or a job is waiting for a concurrency slot, or for an earlier attempt of a job to end."""
        has_waiting_calls = self.slots is not None and self.slots.has_waiting_calls
        return has_waiting_calls or (self.job_worker is not None and self.job_worker.keeps_jobs_waiting)

    def close(self) -> None:
        """Close the thread pools. A busy thread exits when its call ends."""
        self.threads.close()
        self.step_threads.close()
        self.history.remove_sampled_queue(self)


class _DeferredCall(msgspec.Struct, eq=False, weakref=True):
    """A call of a synchronous function that runs without an asyncio task.

    The thread pool uses this object as a ``WorkItem``, and the mailbox uses it as a ``DeferredReply``. A thread calls
    ``run``. The event loop then calls the object itself, which notifies the mailbox. The mailbox finally gets the reply
    from ``result``, as it would from a future.

    The mailbox is notified exactly once: by ``__call__`` or by ``cancel``, whichever comes first and takes ``work``.
    For example, a caller times out while the function runs. ``cancel`` notifies the mailbox, and ``result`` raises
    ``CancelledError``. The thread cannot be interrupted, so ``__call__`` still follows, and discards the outcome.
    """

    server: FunctionServer
    function: Callable[..., Any]
    arguments: dict[str, Any]
    context: contextvars.Context
    message: ReceivedMessage
    began: float
    on_done: OnDone
    # This becomes None when ``on_done`` is called or scheduled, so that no reference cycle remains.
    work: RunningHandler | None
    outcome: tuple[Any, BaseException | None] = (None, None)
    ended: Callable[[], None] | None = None  # ``WorkItem`` requires this optional callback, which frees a slot.
    has_ended: bool = False
    is_cancelled: bool = False

    def run(self, network: object) -> None:
        if self.is_cancelled:
            return
        context = self.context.copy()
        # ``SERVED`` tells code in this thread which node serves it, and whether its call was cancelled.
        context.run(SERVED.set, (network, self))
        try:
            self.outcome = context.run(self.function, **self.arguments), None
        except BaseException as error:  # noqa: BLE001  # Any error is sent to the caller.
            self.outcome = None, error

    def __call__(self) -> None:
        """Pass the outcome to the mailbox. The thread pool calls this on the event loop, after ``run``."""
        self.has_ended = True
        work = self.work
        if work is not None:
            self.work = None
            self.on_done(work, self)
            # Break the reference cycle between this object and an error's traceback.
            self.outcome = None, None
        else:
            _, unwanted_error = self.outcome
            release_locals(unwanted_error)
        if self.ended is not None:
            self.ended()

    def cancel(self) -> None:
        if self.work is not None:
            self.is_cancelled = True
            self.get_loop().call_soon(self.on_done, self.work, self)
            self.work = None
            self.server.threads.track_abandoned(self)

    def cancelled(self) -> bool:
        return self.is_cancelled

    def get_loop(self) -> asyncio.AbstractEventLoop:
        return self.server.threads.loop

    def result(self) -> bytes | Awaitable[bytes]:
        result, error = self.outcome
        try:
            if self.is_cancelled:
                raise asyncio.CancelledError
            if error is not None:
                outcome_of(result, error)  # This raises the error, wrapped if necessary.
        except BaseException as failure:
            self.server.record_and_wrap_error(failure, self.message, self.began)
            raise
        # A synchronous decorator around an ``async def`` returns an awaitable.
        if issubclass(type(result), Awaitable):
            return self._await_result(result)
        return self.context.run(self.server.reply_with, result, self.message, self.began)

    async def _await_result(self, awaitable: Awaitable[object]) -> bytes:
        # Continue with the call's context variables in the current task.
        for variable, value in self.context.items():
            variable.set(value)
        try:
            result = await awaitable
        except BaseException as error:
            self.server.record_and_wrap_error(error, self.message, self.began)
            raise
        return self.server.reply_with(result, self.message, self.began)


class _CallSlot:
    """The concurrency slot of one call. Both the call's task and its thread must release the slot to free it."""

    __slots__ = ("_holders", "_slots")

    def __init__(self, slots: Slots) -> None:
        self._slots = slots
        self._holders = 1

    @classmethod
    async def acquire(cls, slots: Slots, message: ReceivedMessage) -> _CallSlot:
        await slots.enter(message)
        return cls(slots)

    def share_with_thread(self) -> Callable[[], None]:
        """Let a thread hold the slot too. Returns the callback that releases the thread's hold."""
        self._holders += 1
        return self.leave

    def leave(self) -> None:
        self._holders -= 1
        if not self._holders:
            self._slots.leave()


class _Introspector:
    """Answers the requests about a function that do not run it. All of them begin with the byte ``DESCRIBE``."""

    def __init__(self, signature: Signature, options: FunctionOptions) -> None:
        self._signature = signature
        self.description = _encode_description(signature, options)

    def answer(self, payload: bytes) -> bytes:
        """Answer a request, which has one of three forms:

        - ``DESCRIBE``: return the function's description.
        - ``DESCRIBE + arguments``: validate the arguments.
        - ``AS_JSON + arguments``: return the arguments as JSON.
        """
        if payload == DESCRIBE:
            return self.description
        if not payload.startswith(AS_JSON):
            self._validated(payload.removeprefix(DESCRIBE))
            return b""
        packed = payload.removeprefix(AS_JSON)
        arguments = self._validated(packed)
        try:
            given = msgspec.msgpack.decode(packed, type=dict[str, msgspec.Raw])
            return self._signature.arguments_as_json({name: arguments[name] for name in given})
        except (Mismatch, msgspec.DecodeError) as error:
            raise InvalidArguments(
                f"{self._signature.name}: the arguments cannot be serialized as JSON: {error}"
            ) from None

    def _validated(self, payload: bytes) -> dict[str, Any]:
        try:
            return self._signature.read_arguments(payload)
        except BaseException as error:
            raise_as_failure(error)
            raise


def _encode_description(signature: Signature, options: FunctionOptions) -> bytes:
    """Return the function's ``FunctionInfo`` as JSON. The fields for jobs are left out unless they are set."""
    raises = tuple(kind.__name__ for kind in options.raises)
    info = msgspec.structs.replace(signature.describe(), raises=raises, durable=options.durable)
    fields = msgspec.structs.asdict(info)
    if not options.durable:
        del fields["durable"]

    given = {name: getattr(options, name) for name in JOB_OPTIONS if name not in ("retries", "backoff_s")}
    fields["job_options"] = {name: value for name, value in given.items() if value is not None}
    if not fields["job_options"]:
        del fields["job_options"]
    # ``enc_hook=str`` keeps an option of the wrong type from raising here. ``serve`` validates the options later.
    return msgspec.json.encode(fields, enc_hook=str)


def _check_can_be_job(signature: Signature) -> None:
    if signature.is_stream:
        raise UsageError(
            f"{signature.name} is a generator, but a job has a single result: return a list, or report progress"
        )
    check_durable_name(signature.name)


def _close_generator(items: Any, name: str) -> None:
    try:
        items.close()
    except Exception:
        logger.exception("the generator %s raised an exception while it was being closed", name)
