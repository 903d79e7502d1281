"""Runs handlers, and sends what they return or raise to the requester.

A *handler* is the user's function that an agent calls for each message. ``HandlerRunner`` makes those calls, with
the four parts of this module:

1. Functions that inspect a handler, its result and its exceptions.
2. ``EagerStarter`` runs a handler at once, and gives it a task only if it *suspends* by really waiting in an ``await``.
   ``RunningHandler`` is the state of one such call.
3. ``ResponseSender`` sends the handler's result, as one answer or as a stream of items.
4. ``FailureReporter`` reports the messages that have failed or were dropped.

Messages arrive in a ``Batch``. If they are requests, its ``reply_to`` is the ``Outbox`` (send buffer) that leads back
to the requester's node. ``Outbox.closed`` is None while the outbox is open, and afterwards the error that closed it.
"""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator, Iterable, Iterator
from contextlib import aclosing
from functools import partial
from math import inf
from typing import Any, Final, Protocol

import msgspec

from zmesh.base.agent_names import AgentNames
from zmesh.base.bounded import BoundedCache, BoundedTable
from zmesh.base.interpreter.internals import count_references, enter_task, leave_task, mark_as_awaited
from zmesh.base.limits import INLINE_BYTES
from zmesh.base.model import AgentMessage, Encoding, MessageType
from zmesh.base.process.lock_context import context_without_locks
from zmesh.base.process.tracebacks import remote_traceback
from zmesh.base.public import exported_from
from zmesh.errors import ExpectedError, HandledElsewhere, MessageTooLarge, PeerLost, is_rejection
from zmesh.messaging.job_work import JobWork
from zmesh.messaging.losses import CANCELLED_AT_STOP, DROPPED_AT_STOP, way_back
from zmesh.messaging.mailboxes.batches import Batch
from zmesh.messaging.outbox import BYTES, Origin, Outbox, ReceivedMessage, Route, StreamState, answer_route
from zmesh.messaging.pending_requests import EXPECTED, INVALID_ARGUMENTS, MAILBOX_FULL, REFUSED, UNKNOWN_AGENT
from zmesh.messaging.protocol.control_codec import MAX_DETAIL_CHARS, RefusalReport, ReturnReason
from zmesh.messaging.protocol.durable.effects import REJECTED
from zmesh.messaging.protocol.frames import Kind, encodable, encode_failure
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.runtime import NodeRuntime
from zmesh.messaging.validation import check_encoding
from zmesh.security.policy.rules import Act

logger = logging.getLogger("zmesh.handlers")
Answer = bytes | AgentMessage | None | AsyncIterator[bytes]
Handler = Callable[[AgentMessage], Awaitable[Answer] | Answer]
# ``resumable`` sets this attribute on a handler.
RESUMABLE_ATTRIBUTE: Final = "_zmesh_is_resumable"
# A FAILURE record has this error type if the handler cannot start a stream at an offset.
NOT_RESUMABLE: Final = "NotResumable"
# Requests are cancelled when their requester's node seems dead. If it comes back, it gets this error type for them.
CANCELLED = "CancelledError"
# Only zmesh may report these error types, because they say that the handler has not run.
RESERVED_ERRORS: Final = (UNKNOWN_AGENT, MAILBOX_FULL, NOT_RESUMABLE)
# An agent caches at most this many routes for its answers to one node.
MAX_ROUTES = 1024
# A cancelled handler gets this long to end. It may ignore its cancellation, or wait for whoever has cancelled it.
CANCEL_GRACE_S: Final = 5.0
# These enum members are looked up once, because the hot path uses them.
REPLY = Kind.REPLY
ITEM: Final = Kind.ITEM
# ``EagerStarter.current`` has this value between steps. The type is ``Any``, so that readers need no check for None.
_NOT_RUNNING: Final[Any] = None
# A handler that waited for credit to send within its own node could be waiting for itself. So it may *overdraw* the
# credit by one message at a time (see ``LocalOutbox.wait_for_room``). In a handler and in the tasks that it starts,
# this variable holds the record number of the last such message, or 0 if there was none.
# Outside of handlers it is None.
OVERDRAWN: Final[contextvars.ContextVar[int | None]] = contextvars.ContextVar("zmesh_overdrawn", default=None)


class HandlerOwner(msgspec.Struct):
    """Identifies the agent of a handler. A context may outlive the agent, so it must not refer to the mailbox."""

    node: object  # This is compared with ``EagerStarter.node``, because a process can have several nodes.
    agent_id: int


# This is set in a handler, and in the tasks and threads that the handler starts.
OWNER: Final[contextvars.ContextVar[HandlerOwner | None]] = contextvars.ContextVar("zmesh_owner", default=None)


# -- inspecting handlers and their exceptions --------------------------------------------------------------------------


@exported_from("zmesh")
def resumable[Declared: Callable[..., object]](handler: Declared) -> Declared:
    """Declare that a generator yields the same items each time it runs, so that its stream can be resumed.

    If the producer's node is lost, a caller with ``resume=True`` gets the remaining items from a new run. A message
    handler must skip the first ``message.offset`` items itself:

        @zmesh.resumable
        async def lines(message):
            for line in book[message.offset :]:
                yield line
    """
    setattr(handler, RESUMABLE_ATTRIBUTE, True)
    return handler


def is_resumable(handler: Handler | None) -> bool:
    """Whether a handler was declared to be resumable."""
    return getattr(handler, RESUMABLE_ATTRIBUTE, False) is True


def is_coroutine_function(handler: Handler | None) -> bool:
    """Whether a handler always returns an awaitable."""
    if handler is None:
        return False
    return inspect.iscoroutinefunction(handler) or inspect.iscoroutinefunction(type(handler).__call__)


def is_streamed(result: object) -> bool:
    """Whether a handler has returned a stream of items: an async generator, or any other async iterator."""
    return hasattr(result, "__aiter__") and hasattr(result, "__anext__")


def handler_name(handler: object) -> str:
    """The name that the user gave a handler, as in ``predict()``.

    A method that serves the user's function on zmesh's behalf has that function's name in its object's ``name``.
    """
    while isinstance(handler, partial):
        handler = handler.func
    owner: object = getattr(handler, "__self__", None)
    if type(owner).__module__.startswith("zmesh.") and hasattr(owner, "name"):
        return f"{owner.name}()"
    name = getattr(handler, "__qualname__", type(handler).__qualname__)
    _, _, local_name = name.rpartition("<locals>.")
    return f"{local_name}()"


def for_log(message: AgentMessage, agent_names: AgentNames) -> str:
    """A message without its payload, which may have been sealed or stored encrypted."""
    return f"message {message.message_id} from {agent_names.of_sender(message)} on {message.sender_node}"


def describe_error(error: BaseException) -> tuple[str, str]:
    """The type and text of a handler's exception, as the requester gets them. Asking for the text may raise, too."""
    error_type = type(error).__name__
    try:
        error_text = str(error)
    except Exception as broken:  # noqa: BLE001  # a handler's exception may do anything when asked for its text
        error_text = f"(str() of the exception raised {type(broken).__name__})"
    # A file name in the text may have half of a surrogate pair.
    error_text = encodable(error_text)
    # A reserved name such as ``MailboxFull`` tells the requester that its request could not reach this agent's handler.
    # If the handler itself raises such an error, the error concerns another agent, so it gets a different name.
    if error_type in RESERVED_ERRORS:
        error_type = f"zmesh.{error_type}"
    return error_type, error_text


def describe_expected(error: BaseException) -> tuple[str, str, bytes] | None:
    """Like ``describe_error``, for an error with which a handler rejects a request; None if the handler has failed."""
    if isinstance(error, ExpectedError):
        return EXPECTED + error.error_type, error.error_text, error.details
    if is_rejection(error):
        _, error_text = describe_error(error)
        return INVALID_ARGUMENTS, error_text, b""
    return None


def describe_durable_error(error: BaseException) -> tuple[str, str]:
    """Like ``describe_error``, for the inbox, which does not retry a message that its handler has rejected."""
    error_type, error_text = describe_error(error)
    return REJECTED if is_rejection(error) else error_type, error_text


def check_no_answer(message: AgentMessage, result: object) -> None:
    """Check the result of a handler whose message is no request. Raises ``TypeError`` if some of its code has not run.

    An async generator begins only when its first item is requested, so none of its code has run. This is no mistake
    for a broadcast to the whole mesh, which also reaches agents that only stream.
    """
    is_for_all = message.message_type is MessageType.BROADCAST and message.group is None
    if is_streamed(result) and not is_for_all:
        kind = type(result).__name__
        raise TypeError(
            f"a message handler must be a function or a coroutine function, not {kind}: generators are only for "
            "agent.stream"
        )
    if not_run := _explain_unexecuted(result):
        raise TypeError(not_run)


def _explain_unexecuted(result: object) -> str:
    """Return an error text if ``result`` is a coroutine or plain generator, whose code has not run. Else return ""."""
    if inspect.iscoroutine(result):
        # Otherwise Python would also warn that the coroutine was never awaited.
        result.close()
        return f"the handler returned the coroutine {result.__qualname__} without awaiting it: write 'return await'"
    if inspect.isgenerator(result):
        return (
            f"{result.__qualname__} was not run: a handler that yields must be an 'async def', and be called with "
            "agent.stream"
        )
    return ""


# -- starting handlers -------------------------------------------------------------------------------------------------


def is_unchanged(context: contextvars.Context, original: contextvars.Context) -> bool:
    """Whether a copy of a context still has the same values.

    This is fast if no variable was set in the copy, because Python then compares only two pointers.
    """
    # Replacing a value by an equal one counts as no change. The check adds about 5 % to a small message's CPU time.
    try:
        return context == original
    except Exception:  # noqa: BLE001  # A new value may refuse to be compared, as a NumPy array does.
        return False


class _TaskBody(msgspec.Struct, eq=False):
    """The body of a spare task: it continues a coroutine that was started outside the task, from where it waits.

    ``EagerStarter``, below, calls handlers directly, and keeps a *spare task* ready for the first one that suspends.
    The task treats this object as its coroutine, and drives it with ``send`` and ``throw``. There are three phases:

    1. No handler has suspended yet. If the task runs, it waits for the future ``handoff``.
    2. A handler suspends. ``EagerStarter.step`` stores its ``coroutine`` and the future that it has ``yielded``, and
       completes ``handoff``. The task's next step receives that future, as if the task had run the handler itself.
    3. From then on, ``send`` is the coroutine's own method, so the task drives the handler directly.

    For example, a handler awaits a future F during ``step``. Its coroutine yields F to ``step``, although only a task
    can wait for F. So the task's next ``send`` returns F without running the handler. When F is done, the task calls
    ``send`` again, which resumes the handler.

    This is a class and not an ``async def``, because a task that is cancelled before its first step throws into a
    coroutine that has not begun. Nothing could catch that, and the handler would be dropped silently.
    """

    # The task calls ``send`` for each step. At first that is ``begin``, and then the coroutine's own method.
    send: Any = None
    coroutine: Coroutine[Any, Any, None] | None = None
    # The coroutine has yielded this, usually a future, and the task has yet to receive it.
    yielded: Any = None
    # The task waits for this future if it runs before it has a coroutine.
    handoff: asyncio.Future[None] | None = None
    # If this is set before the task takes over, it runs each further step, as ``run_step(coroutine.send, value)``.
    run_step: Callable[[Any, None], Any] | None = None

    def begin(self, _value: None) -> object:
        """Run the task's first step: wait for a coroutine, or pass on to the task what the coroutine has yielded."""
        coroutine = self.coroutine
        if coroutine is None:
            self.handoff = asyncio.get_running_loop().create_future()
            # A task accepts a yielded future only if it has the mark that ``await`` would set.
            mark_as_awaited(self.handoff)
            return self.handoff
        self.send = coroutine.send if self.run_step is None else partial(self.run_step, coroutine.send)
        yielded = self.yielded
        self.yielded = None
        if yielded is None and self.handoff is not None:
            # ``asyncio.sleep(0)`` yields None to let the loop run one tick, which has happened during the handoff.
            return self.send(None)
        return yielded

    def throw(self, error: Any, value: Any = None, traceback: Any = None) -> object:
        """Throw the cancellation of the task, or the error of what it waited for, into the coroutine."""
        coroutine = self.coroutine
        if coroutine is None:
            self.send = None
            raise error
        self.send = coroutine.send if self.run_step is None else partial(self.run_step, coroutine.send)
        yielded = self.yielded
        self.yielded = None
        if yielded is not None:
            # The task was cancelled before it took over. As in any task, cancel the future that the coroutine awaits.
            # The task then waits for that future, through which the cancellation reaches the coroutine.
            was_pending = yielded.cancel()
            if was_pending:
                return yielded
        return coroutine.throw(error)

    def close(self) -> None:
        """Close the coroutine, because the task was garbage collected."""
        if self.coroutine is not None:
            self.coroutine.close()

    def __await__(self) -> Generator[Any, Any]:
        raise TypeError("an internal placeholder task of zmesh cannot be awaited")


class EagerStarter:
    """Starts the handlers of a node at once, and makes tasks only for those that wait.

    A handler starts in the callback that has read its message, and runs until it first waits. Only then does it become
    a task. So a handler that does not wait costs a coroutine instead of a task (110 ns instead of 2 us), and messages
    of one sender are handled in order.

    Even before it waits, a handler must find itself inside a task: ``asyncio.timeout`` asks for the current one. So a
    spare task, made beforehand, is declared current. If the handler waits, that task continues it. ``asyncio``
    documents ``_enter_task`` and ``_leave_task`` for such executors ("Extending asyncio").

    Handlers that do not wait share the spare task and its context. The mailbox passes ``step`` one coroutine, which
    calls the handler for each message of a batch. If a call sets a context variable or cancels the task, that coroutine
    must return, so that the next message gets a new task.

    So a task serves another message only if it is not cancelled and its context is unchanged. ``step`` tests that for
    the spare task. ``is_reusable`` tests it for a task whose handler has waited, and also that nobody has kept it.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        # All handlers begin with this context, and not with that of another handler, which may have started them.
        self._context = context_without_locks()
        self._context.run(OVERDRAWN.set, 0)
        self._context.run(OWNER.set, None)
        self.node = object()  # This distinguishes the handlers of several nodes in one process.
        self._spare: tuple[asyncio.Task[None], _TaskBody, contextvars.Context] | None = None
        # During ``step``, these are the current task and its context. Comparing that context needs no copy of it.
        self.current: tuple[asyncio.Task[None], contextvars.Context] = _NOT_RUNNING
        # A running task has this many references if no handler has kept one. That depends on Python and on the loop.
        # Until it has been measured, no task has so few references, so none is reused.
        self._baseline_references = 0
        self._has_begun_measuring = False
        self.call_soon = loop.call_soon
        # While the node leaves, a cancelled handler does not count as failed.
        self.is_closing = False

    @property
    def is_stepping(self) -> bool:
        """Whether a handler is running that has not suspended yet."""
        return self.current is not _NOT_RUNNING

    def new_context(self, owner: HandlerOwner) -> contextvars.Context:
        """The context variables with which an agent's handlers begin."""
        context = self._context.copy()
        context.run(OWNER.set, owner)
        return context

    def step(
        self, coroutine: Coroutine[Any, Any, None], initial: contextvars.Context | None = None
    ) -> asyncio.Task[None] | None:
        """Run a coroutine until it ends or waits. If it waits, returns the task that continues it.

        The caller keeps that task until it has ended. ``initial`` comes from ``new_context``, and is not changed.
        """
        if initial is None:
            initial = self._context
        loop = self._loop

        # Take the spare task, or create one if there is none that is still alive.
        spare = self._spare
        if spare is None or spare[0].done():
            body = _TaskBody()
            context = initial.copy()
            body.send = body.begin
            # Unsupervised: the mailbox reports the errors of its handlers.
            task = asyncio.get_running_loop().create_task(body, context=context)  # It fails in a forked child.
        else:
            task, body, context = spare
            if context[OWNER] is not initial[OWNER]:
                context.run(OWNER.set, initial[OWNER])
        self._spare = None

        # Run the coroutine's first step as if that task were running it.
        self.current = task, context
        enter_task(loop, task)
        try:
            body.yielded = context.run(coroutine.send, None)
        except StopIteration:
            if task.cancelling() or not is_unchanged(context, initial):
                # The coroutine has cancelled the task or set variables, so the next handler needs another task.
                task.cancel()
            else:
                self._spare = task, body, context
            return None
        except BaseException:
            task.cancel()
            raise
        finally:
            leave_task(loop, task)
            self.current = _NOT_RUNNING

        # The coroutine has suspended, so the task takes it over.
        body.coroutine = coroutine
        if body.handoff is not None and not body.handoff.done():
            body.handoff.set_result(None)
        return task

    def is_reusable(self, call: RunningHandler, initial: contextvars.Context) -> bool:
        """Whether the task of a handler that has returned is as good as a new one. Call this within that task.

        A handler may have kept its task, for example to cancel it later, which must not affect another message. This
        is detected by comparing the task's reference count with that of a task that nobody has kept.
        """
        if not self._has_begun_measuring:
            # Measure the normal count once, in a task that runs no handler.
            self._has_begun_measuring = True
            probe = RunningHandler(None)
            # Unsupervised: it only counts references, and then ends.
            probe.task = self._loop.create_task(self._measure_baseline(probe), context=self._context.copy())
        return (
            count_references(call.task) <= self._baseline_references
            and not call.task.cancelling()  # type: ignore[union-attr]  # The caller runs in this task.
            and is_unchanged(contextvars.copy_context(), initial)
        )

    async def _measure_baseline(self, call: RunningHandler) -> None:
        self._baseline_references = count_references(call.task)

    async def close(self, exempt: asyncio.Task[Any] | None, running: Iterable[asyncio.Task[None]] = ()) -> None:
        """Cancel the ``running`` handlers, and the spare task unless it is ``exempt``, and wait for them."""
        self.is_closing = True
        tasks = list(running)
        if self._spare is not None:
            spare_task, _, _ = self._spare
            if spare_task is not exempt:
                tasks.append(spare_task)
        self._spare = None
        for task in tasks:
            task.cancel()
        if tasks:
            _, late = await asyncio.wait(tasks, timeout=CANCEL_GRACE_S)
            if late:
                logger.warning(
                    "%d handler(s) still running after cancellation; the node is shutting down without waiting",
                    len(late),
                )


class RunningHandler(msgspec.Struct, eq=False):
    """The state of the handler that is being called. A batch reuses one instance until a handler suspends."""

    reply_to: Outbox | None
    message: ReceivedMessage = None  # type: ignore[assignment]  # set before a handler can suspend
    batch: Batch = None  # type: ignore[assignment]  # set if the handler takes messages from several batches
    # ``task`` is set when the handler suspends, and ``index_key`` when ``RunningHandlers`` indexes it.
    task: asyncio.Task[Any] | DeferredReply | None = None
    index_key: tuple[Origin | None, int] | None = None
    is_buffered: bool = False  # The message's credit was returned early.
    is_cancelled_by_zmesh: bool = False
    reason: str = ""  # The requester gets this reason for the cancellation.
    # If the requester's session is over, no answer may be sent, because it would be matched with another request.
    is_orphan: bool = False
    is_refused: bool = False  # The policy no longer allows the request.
    job_work: JobWork | None = None  # This is set if a job waits for a ``DeferredReply``.
    initial_context: contextvars.Context | None = None  # The handler began with these context variables.
    # A handler was slow, has set a context variable or has cancelled its task, so its coroutine has left the batch.
    has_stopped_early: bool = False
    agent_id: int = 0  # This is set when the handler suspends.


class DeferredReply(Protocol):
    """A reply that is computed outside the event loop. It takes the place of a handler's task."""

    def cancel(self) -> None:
        """Finish by the next tick of the loop, so that ``result`` raises ``CancelledError``. Does nothing if done."""

    def result(self) -> bytes | Awaitable[bytes]:
        """Return or raise what the handler would have. It is called once, when the reply is done."""


OnDone = Callable[[RunningHandler, DeferredReply], None]
# A deferring handler handles ``RunningHandler.message`` in the given context. If it returns a ``DeferredReply``, it
# must call ``OnDone`` exactly once, in a later callback of the event loop.
DeferringHandler = Callable[[RunningHandler, contextvars.Context, OnDone], bytes | DeferredReply]


# -- sending results ---------------------------------------------------------------------------------------------------


class ResponseSender:
    """Sends the answers of one agent."""

    def __init__(self, agent_id: int, load: Callable[[], int], max_bytes: int) -> None:
        """Create the sender. Each answer carries ``load()``, and a stream's item may have ``max_bytes``."""
        self._agent_id = agent_id
        self._max_bytes = max_bytes
        self._load = load
        # For each outbox, the routes are cached by (requesting agent, encoding).
        self._routes: dict[Outbox, BoundedCache[tuple[int, Encoding], Route]] = {}
        self._last_route: Route | None = None

    def answer(self, outbox: Outbox, message: ReceivedMessage, result: object) -> None:
        """Send what a handler has returned. Raises ``TypeError`` unless that is bytes, a message or None."""
        encoding = BYTES
        if result is None:
            result = b""
        elif type(result) is not bytes:
            result, encoding = _payload_and_encoding(result)
        route = self._last_route
        if (
            route is None
            or route.outbox is not outbox
            or route.to_agent != message.from_agent
            or route.encoding is not encoding
        ):
            route = self._last_route = self._route(outbox, message.from_agent, encoding)
        if route.payloads is None:
            # This answer starts a new record group. Its header reports the agent's load in place of a TTL
            # (docs/spec/03-data-plane.md, section 8).
            route.ttl_ms = self._load()
        if outbox.closed is None:
            outbox.append_reply(route, message._number, result, message.priority)

    async def stream(self, outbox: Outbox, message: ReceivedMessage, result: object) -> None:
        """Send the items of a stream, and then its end. Raises what its generator raises, and ``PeerLost``."""
        if isinstance(result, AgentMessage):
            result = result.payload
        await send_items(outbox, message, result, self._max_bytes)
        if not message._is_cancelled:
            self.answer(outbox, message, b"")

    def failure(
        self,
        outbox: Outbox,
        message: ReceivedMessage,
        error_type: str,
        error_text: str,
        details: bytes = b"",
        *,
        traceback: str = "",
    ) -> None:
        """Notify a requester that its request has failed, and why."""
        if outbox.closed is None:
            route = answer_route(outbox, Kind.FAILURE, message.from_agent, self._agent_id)
            payload = encode_failure(error_type, error_text, details, traceback)
            outbox.append_reply(route, message._number, payload, message.priority)

    def _route(self, outbox: Outbox, to_agent: int, encoding: Encoding) -> Route:
        routes = self._routes.get(outbox)
        if routes is None:
            # Drop closed links, which would otherwise keep their unacknowledged frames in memory.
            self._routes = {
                other_outbox: cached for other_outbox, cached in self._routes.items() if other_outbox.closed is None
            }
            routes = self._routes[outbox] = BoundedCache(MAX_ROUTES)
        route = routes.get((to_agent, encoding))
        if route is None:
            route = answer_route(outbox, REPLY, to_agent, self._agent_id)
            # If the cache is full, most routes are probably for agents that were closed.
            routes.put((to_agent, encoding), route)
            route.encoding = encoding
        return route


def _payload_and_encoding(result: object) -> tuple[bytes, Encoding]:
    """The payload and the encoding of a handler's result. Raises ``TypeError``, ``UsageError``."""
    encoding = BYTES
    if isinstance(result, AgentMessage):
        encoding = result.encoding
        result = result.payload
        check_encoding(encoding)
    if not isinstance(result, bytes | bytearray | memoryview):
        raise TypeError(
            _explain_unexecuted(result) or f"a handler must return bytes or None, not {type(result).__name__}"
        )
    return bytes(result), encoding


async def send_items(outbox: Outbox, message: ReceivedMessage, result: Any, max_bytes: int) -> None:
    """Send the items of ``result``, each when both the stream and the link have credit for it.

    bytes are a stream of one item, None is one without items. In any case the generator is closed, and its
    ``finally`` has run. Raises what the generator raises, ``TypeError``, ``MessageTooLarge`` and ``PeerLost``.
    """
    stream_state = message.open_stream_state()
    route = answer_route(outbox, ITEM, message.from_agent, message.to_agent or 0, message.priority)
    stream_credit = stream_state.source
    number = message._number
    async with aclosing(_items_of(result)) as items:
        async for item in items:
            data = _checked_item(item, max_bytes)
            while not stream_credit.may_send:
                await _wait_for_credit(stream_state)
            # The generator may have caught its cancellation, and continued.
            if message._is_cancelled:
                return
            stream_credit.sent(len(data))
            # A small item needs no wait while the outbox has room (``budget``).
            if outbox.budget > 0 and len(data) <= INLINE_BYTES:
                outbox.append_reply(route, number, data)
            else:
                await outbox.send_item(route, data, number)


async def joined_items(result: object, max_bytes: int) -> bytes:
    """The items of a stream in one piece, for a requester that takes no items.

    Raises what the generator raises, ``TypeError`` and ``MessageTooLarge``.
    """
    data: list[bytes] = []
    size = 0
    async with aclosing(_items_of(result)) as items:
        async for item in items:
            data.append(_checked_item(item, max_bytes))
            size += len(data[-1])
            if size > max_bytes:
                text = f"the reply exceeds {max_bytes} bytes (max_message_bytes)"
                raise MessageTooLarge(f"{text}: use agent.stream to receive its items one by one")
    return b"".join(data)


async def _wait_for_credit(stream_state: StreamState) -> None:
    stream_state.waiter = asyncio.get_running_loop().create_future()
    try:
        await stream_state.waiter
    finally:
        stream_state.waiter = None


def _items_of(result: Any) -> Any:
    """The result as an async iterator that can be closed."""
    if is_streamed(result) and hasattr(result, "aclose"):
        return result
    return _as_generator(result)


async def _as_generator(result: Any) -> AsyncIterator[object]:
    if is_streamed(result):
        async for item in result:
            yield item
    elif result is not None:
        yield result


def _checked_item(item: object, max_bytes: int) -> bytes:
    if not isinstance(item, bytes | bytearray | memoryview):
        raise TypeError(_explain_unexecuted(item) or f"stream items must be bytes, not {type(item).__name__}")
    data = item if type(item) is bytes else bytes(item)
    if len(data) > max_bytes:
        raise MessageTooLarge(f"a stream item has {len(data)} bytes, but max_message_bytes is {max_bytes}")
    return data


# -- reporting failures ------------------------------------------------------------------------------------------------

# An agent remembers this many distinct errors.
MAX_RECENT_ERRORS: Final = 3
# A requester cancels its request at its own deadline, which can be slightly earlier than the deadline on this node. A
# cancellation this close to the deadline still counts as a timeout.
DEADLINE_TOLERANCE_S: Final = 0.05
TIMED_OUT: Final = "RequestTimeout: the agent did not reply before the caller's deadline"


class AgentFailures:
    """The messages whose handler raised, and the requests that timed out, in one agent."""

    __slots__ = ("_agent_id", "_runtime", "count", "errors")

    def __init__(self, agent_id: int, runtime: NodeRuntime) -> None:
        self._agent_id = agent_id
        self._runtime = runtime
        self.count = 0
        # Maps the most recent distinct errors to when each last occurred, oldest first.
        self.errors: BoundedTable[str, int] = BoundedTable(MAX_RECENT_ERRORS)

    def raised(self, error_type: str, error_text: str) -> None:
        """Count a handler's exception."""
        self._add(f"{error_type}: {error_text}"[:MAX_DETAIL_CHARS], 1)

    def count_abandoned(self, deadline: float | None, count: int = 1) -> None:
        """Count abandoned requests as timeouts, unless their requester has cancelled them well before the deadline."""
        if count and deadline is not None and self._runtime.clock() > deadline - DEADLINE_TOLERANCE_S:
            self._add(TIMED_OUT, count)

    def answered_late(self) -> None:
        self._add(TIMED_OUT, 1)

    def _add(self, error: str, count: int) -> None:
        self.count += count
        self.errors.put(error, self._runtime.wall_ms(), as_newest=True)
        self._runtime.active_agents[self._agent_id] = None


class FailureReporter:
    """Reports one agent's failed and dropped messages: in the statistics, in the loss log, and to their requesters."""

    def __init__(self, agent_id: int, handler: Handler | None, answers: ResponseSender, runtime: NodeRuntime) -> None:
        self._agent_id = agent_id
        self._handler = handler
        self._is_resumable = is_resumable(handler)
        self.failures = AgentFailures(agent_id, runtime)
        self._answers = answers
        self._statistics = runtime.statistics
        self._losses = runtime.losses
        self._tracing = runtime.tracing
        self._access = runtime.access
        self.agent_names = runtime.agent_names
        # If the agent is closed, the events from this ``Batch.position`` on are dropped without a warning.
        self.unsubscribed_at = 0 if handler is None else inf

    def report_failure(self, batch: Batch, message: ReceivedMessage, error: BaseException) -> None:
        """Report a handler's exception.

        If the exception is an expected rejection of a request, such as ``InvalidArguments``, it is only sent to the
        requester, and does not count as a failure. A durable message that is rejected becomes a dead letter at once.
        """
        if self._tracing.is_on:
            self._tracing.failed(error)
        if batch.reply_to is not None and not batch.is_durable:
            rejection = describe_expected(error)
            if rejection is not None:
                self._answers.failure(batch.reply_to, message, *rejection)
                return
        elif batch.reply_to is not None and is_rejection(error):
            self._answers.failure(batch.reply_to, message, *describe_durable_error(error))
            return
        self._statistics.handlers_failed += 1
        if isinstance(error, PeerLost) and batch.reply_to is not None and batch.reply_to.closed is not None:
            logger.info("%s: the caller of a stream is gone: %s", self.agent_names.of(self._agent_id), error)
            return
        self.failures.raised(*describe_error(error))
        described = for_log(message, self.agent_names)
        if isinstance(error, HandledElsewhere):
            # The handler ran in another process, such as a browser, so there is no useful traceback.
            logger.warning("%s failed (%s): %s", handler_name(self._handler), described, error)
        else:
            logger.error("%s raised an exception (%s)", handler_name(self._handler), described, exc_info=error)
        if batch.reply_to is not None:
            traceback = "" if batch.is_durable else self._traceback_for(message, error)
            self._answers.failure(batch.reply_to, message, *describe_error(error), traceback=traceback)
        elif not batch.is_durable:
            self._record_loss(LossCause.HANDLER_ERROR, [message], ": ".join(describe_error(error)))

    def _traceback_for(self, request: ReceivedMessage, error: BaseException) -> str:
        """The traceback that a requester gets. It shows source code, so its node must be allowed to administer."""
        if not self._access.may_on_some_target(request.sender_node or "", Act.ADMINISTER):
            return ""
        if isinstance(error, HandledElsewhere):
            return remote_traceback(error)
        from zmesh.base.interpreter.stacks import format_traceback

        return format_traceback(error)

    def report_cancellation(self, batch: Batch, message: ReceivedMessage, call: RunningHandler) -> None:
        """Report a handler that was cancelled because its request was given up, or because this node leaves the mesh.

        A node that leaves reports nothing to requesters: they see it leave, and may ask another agent. A durable
        message is handed out again from the journal.
        """
        self._statistics.handlers_cancelled += 1
        if batch.reply_to is None:
            if (outbox := _outbox_for_returns(batch, message)) is not None:
                self._losses.give_back(outbox, [message], ReturnReason.CANCELLED)
            else:
                self._record_loss(LossCause.AGENT_CLOSED, [message], CANCELLED_AT_STOP, warns=not batch.is_durable)
        self.failures.count_abandoned(message._deadline)
        self._refuse_request(message, batch.reply_to, REFUSED if call.is_refused else CANCELLED, call.reason)

    def prepare_or_reject(self, batch: Batch, message: ReceivedMessage, now: float) -> bool:
        """Give a request its deadline and stream state from the batch, and return whether to handle it.

        A request that has expired, cannot be resumed or was cancelled is reported here.
        """
        deadline = message._deadline = batch.deadline
        if deadline is not None and now > deadline:
            # A request that is no longer wanted was already counted when it was cancelled.
            new_timeouts = 1 if batch.is_wanted(message) else 0
            self.failures.count_abandoned(deadline, new_timeouts)
            self._record_loss(
                LossCause.EXPIRED, [message], "the request's deadline passed while it was in the agent's mailbox"
            )
            return False
        # The requester may have sent stream credit, or asked for keepalives, while the request was waiting.
        if batch.stream_states is not None:
            message._stream_state = batch.stream_states.pop(message._number, None)
        if message._offset and not self._is_resumable:
            self._refuse_request(
                message, batch.reply_to, NOT_RESUMABLE, "the handler cannot resume a stream from an offset"
            )
            return False
        # Usually no request of the batch is cancelled.
        if (batch.cancelled is None and not batch.is_requester_lost) or batch.is_wanted(message):
            return True
        self._record_loss(LossCause.CANCELLED, [message], batch.cancel_reason or "the caller is no longer waiting")
        self._refuse_request(message, batch.reply_to, CANCELLED, batch.cancel_reason)
        return False

    def drop_expired(self, batch: Batch) -> int:
        """Drop a batch whose ttl has run out. Returns how many messages it had."""
        left = batch.left
        batch.left = 0
        if left:
            messages = list(batch.messages)
            if batch.reply_to is not None:
                self.failures.count_abandoned(batch.deadline, sum(map(batch.is_wanted, messages)))
            text = "the message's TTL expired in the agent's mailbox"
            self._record_loss(LossCause.EXPIRED, messages, text, warns=batch.reply_to is None)
        return left

    def skip_expired(
        self, messages: Iterator[ReceivedMessage], deadline: float, clock: Callable[[], float]
    ) -> Iterator[ReceivedMessage]:
        """Yield the messages, checking the deadline just before each. Expired messages are recorded as lost."""
        for message in messages:
            if clock() > deadline:
                text = "the message's TTL expired before it reached the handler"
                self._record_loss(LossCause.EXPIRED, [message], text, warns=True)
            else:
                yield message

    def report_overflow(self, batch: Batch, messages: list[ReceivedMessage], *, notifies_sender: bool) -> None:
        """Report dropped messages to their requesters, and with ``notifies_sender`` to other senders too."""
        if not messages:
            return
        text = f"the mailbox of {self.agent_names.of(self._agent_id)} was full"
        self._record_loss(LossCause.OVERFLOW, messages, text)
        for message in messages:
            self._refuse_request(message, batch.reply_to, MAILBOX_FULL, text)
        outbox = batch.origin.outbox if batch.origin is not None else None
        if notifies_sender and batch.reply_to is None and outbox is not None and outbox.closed is None:
            outbox.send_control(RefusalReport(messages[0]._number, len(messages), LossCause.OVERFLOW, text))

    def drop_for_closed_agent(self, batch: Batch) -> int:
        """Drop the rest of a batch, because the agent is closed. Returns how many messages there were."""
        messages = list(batch.messages)
        reply_to = batch.reply_to
        if messages and (outbox := _outbox_for_returns(batch, messages[0])) is not None:
            self._losses.give_back(outbox, messages, ReturnReason.CLOSED)
        elif messages and not batch.is_durable:
            # A reader that ends its subscription has chosen not to read the remaining events, and a leaving node not to
            # handle later ones. That does not apply to the events of a queue group, whose origin has no group.
            first = messages[0]
            is_from_topic = first._origin is not None and first._origin.group == first.group
            is_event = first.message_type is MessageType.BROADCAST and is_from_topic
            is_unsubscribed = is_event and batch.position >= self.unsubscribed_at
            warns = reply_to is None and not is_unsubscribed
            self._record_loss(LossCause.AGENT_CLOSED, messages, DROPPED_AT_STOP, warns=warns)
        for message in messages:
            self.report_closed(message, reply_to)
        return len(messages)

    def drop_refused(self, batch: Batch, text: str) -> int:
        """Report a batch that is no longer allowed. Returns how many messages it had."""
        messages = list(batch.messages)
        self._record_loss(LossCause.REFUSED, messages, text, warns=batch.reply_to is None)
        for message in messages:
            self._refuse_request(message, batch.reply_to, REFUSED, text)
        return len(messages)

    def report_closed(self, message: ReceivedMessage, reply_to: Outbox | None) -> None:
        text = f"{self.agent_names.of(self._agent_id)} was closed before it handled the request"
        self._refuse_request(message, reply_to, UNKNOWN_AGENT, text)

    def _refuse_request(self, message: ReceivedMessage, reply_to: Outbox | None, error_type: str, text: str) -> None:
        """Answer a request with an error. Does nothing for other messages, or without a text."""
        if reply_to is not None and text:
            self._answers.failure(reply_to, message, error_type, text)

    def _record_loss(
        self, cause: LossCause, messages: list[ReceivedMessage], detail: str, *, warns: bool = False
    ) -> None:
        """Record a loss. Only one-way messages need a warning, because the caller of a request gets an exception."""
        self._losses.record_received(cause, messages, self._agent_id, detail, warns=warns)


def _outbox_for_returns(batch: Batch, message: ReceivedMessage) -> Outbox | None:
    """The way back to the sender of direct one-way messages. Requests and events report their losses differently."""
    is_direct_one_way = batch.reply_to is None and not batch.is_durable and message.group is None
    return way_back(batch.origin) if is_direct_one_way else None
