"""Runs handlers, and sends what they return or raise to the requester.

``EagerStarter`` starts a handler in the callback that has read its message, and makes a task only for one that waits.
``ResponseSender`` sends answers and streams of items. ``ReadMessages`` and ``UnansweredRequests`` are for agents
without a handler, which read their messages and answer by ``Agent.reply``.
"""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import logging
from asyncio.tasks import _enter_task, _leave_task
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator, Iterable
from contextlib import aclosing
from functools import partial
from typing import Any, Final, TypeVar

import msgspec

from zmesh.base.limits import INLINE_BYTES
from zmesh.base.model import AgentMessage, Encoding, MessageType
from zmesh.base.public import exported_from
from zmesh.errors import ExpectedError, InvalidArguments, MessageTooLarge
from zmesh.messaging.outbox import BYTES, Origin, Outbox, ReceivedMessage, Route, StreamState, answer_route
from zmesh.messaging.pending_requests import EXPECTED, INVALID_ARGUMENTS, MAILBOX_FULL, UNKNOWN_AGENT
from zmesh.messaging.protocol.frames import MAX_DETAIL_CHARS, Kind, encodable, encode_failure
from zmesh.messaging.validation import check_encoding

logger = logging.getLogger("zmesh.handlers")
Answer = bytes | AgentMessage | None | AsyncIterator[bytes]
Handler = Callable[[AgentMessage], Awaitable[Answer] | Answer]
Declared = TypeVar("Declared", bound=Callable[..., object])
MARK: Final = "_zmesh_is_resumable"
NOT_RESUMABLE: Final = "NotResumable"  # the error type of a FAILURE from a handler that cannot start at an offset
CANCELLED = "CancelledError"  # the error type of a handler that was cancelled, for a requester that returns
RESERVED_ERRORS: Final = (UNKNOWN_AGENT, MAILBOX_FULL, NOT_RESUMABLE)
MAX_ROUTES = 1024  # from one agent to those of one node
MAX_UNANSWERED: Final = 65_536  # requests that were read and not answered; beyond it, the oldest is forgotten
CANCEL_GRACE_S: Final = 5.0  # a handler may ignore its cancellation, or wait for something that waits for this
REPLY = Kind.REPLY  # looked up once: it is on the hot path
ITEM: Final = Kind.ITEM
# In a handler, and in the tasks it starts: the number of the last record that it sent within its node without credit,
# or 0. Outside of handlers it is None.
OVERDRAWN: Final[contextvars.ContextVar[int | None]] = contextvars.ContextVar("zmesh_overdrawn", default=None)


@exported_from("zmesh")
def resumable(handler: Declared) -> Declared:
    """Declare that a generator yields the same items each time it runs, so that its stream can be resumed.

    If the producer's node is lost, a caller with ``resume=True`` gets the remaining items from a new run. A message
    handler must skip the first ``message.offset`` items itself:

        @zmesh.resumable
        async def lines(message):
            for line in book[message.offset :]:
                yield line
    """
    setattr(handler, MARK, True)
    return handler


def is_resumable(handler: Handler | None) -> bool:
    """Whether a handler was declared to be resumable."""
    return getattr(handler, MARK, False) is True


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
    return f"{name.rpartition('<locals>.')[2]}()"


def for_log(message: AgentMessage) -> str:
    """A message without its payload, which may have been sealed or stored encrypted."""
    return f"message {message.message_id} from agent {message.from_agent} on {message.sender_node}"


def describe_error(error: BaseException) -> tuple[str, str]:
    """The type and text of a handler's exception, as the requester gets them. Asking for the text may raise, too."""
    error_type = type(error).__name__
    try:
        error_text = str(error)
    except Exception as broken:  # noqa: BLE001  # a handler's exception may do anything when asked for its text
        error_text = f"(str() of the exception raised {type(broken).__name__})"
    error_text = encodable(error_text)  # a name of a file may have half of a surrogate pair
    # These names alone describe this agent. An exception of that name which a handler raised is about another agent.
    return (f"zmesh.{error_type}" if error_type in RESERVED_ERRORS else error_type), error_text


def describe_expected(error: BaseException) -> tuple[str, str, bytes] | None:
    """Like ``describe_error``, for an error with which a handler rejects a request; None if the handler has failed."""
    if isinstance(error, ExpectedError):
        return EXPECTED + error.error_type, error.error_text, error.details
    if isinstance(error, InvalidArguments) and not error.is_of_call:
        return INVALID_ARGUMENTS, describe_error(error)[1], b""
    return None


class EagerStarter:
    """Starts the handlers of a node at once, and makes tasks only for those that wait.

    A handler starts in the callback that has read its message, and runs until it first waits. Only then does it become
    a task. So a handler that does not wait costs a coroutine instead of a task (110 ns instead of 2 us), and messages
    of one sender are handled in order.

    Even before it waits, a handler must find itself inside a task: ``asyncio.timeout`` asks for the current one. So a
    spare task, made beforehand, is declared current. If the handler waits, that task continues it. ``asyncio``
    documents ``_enter_task`` and ``_leave_task`` for such executors ("Extending asyncio").
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        # All handlers begin with this context, and not with that of another handler, which may have started them.
        self._context = contextvars.copy_context()
        self._context.run(OVERDRAWN.set, 0)
        self._spare: tuple[asyncio.Task[None], _TaskBody, contextvars.Context] | None = None
        self.call_soon = loop.call_soon
        self.is_closing = False  # the node leaves: handlers that are cancelled now have not failed

    def new_context(self) -> contextvars.Context:
        """The context variables with which a handler begins."""
        return self._context.copy()

    def step(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None] | None:
        """Run a coroutine until it ends or waits. If it waits, returns the task that continues it.

        The caller keeps that task until it has ended.
        """
        loop = self._loop
        spare = self._spare
        if spare is None or spare[0].done():
            body = _TaskBody()
            context = self._context.copy()
            body.send = body.begin
            task = loop.create_task(body, context=context)
        else:
            task, body, context = spare
        self._spare = None
        _enter_task(loop, task)
        try:
            body.yielded = context.run(coroutine.send, None)
        except StopIteration:
            if task.cancelling() or context != self._context:  # while no variable is set, that compares two pointers
                task.cancel()  # the coroutine cancelled it, or set variables: the next handler needs another one
            else:
                self._spare = task, body, context
            return None
        except BaseException:
            task.cancel()
            raise
        finally:
            _leave_task(loop, task)
        body.coroutine = coroutine
        if body.handoff is not None and not body.handoff.done():
            body.handoff.set_result(None)
        return task

    async def close(self, sparing: asyncio.Task[Any] | None, running: Iterable[asyncio.Task[None]] = ()) -> None:
        """Cancel the ``running`` handlers, and the spare task unless it is ``sparing``, and wait for them."""
        self.is_closing = True
        tasks = [*running, *([self._spare[0]] if self._spare is not None and self._spare[0] is not sparing else [])]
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


class _TaskBody(msgspec.Struct, eq=False):
    """The body of a spare task: it continues a coroutine that was started outside the task, from where it waits.

    This is a class and not an ``async def``, because a task that is cancelled before its first step throws into a
    coroutine that has not begun. Nothing could catch that, and the handler would be dropped silently.
    """

    send: Any = None  # the task calls it for each step: first ``begin``, and then the coroutine's own
    coroutine: Coroutine[Any, Any, None] | None = None
    yielded: Any = None  # by the coroutine, until the task has received it
    handoff: asyncio.Future[None] | None = None  # the task waits for it if it runs before it has a coroutine

    def begin(self, _value: None) -> object:
        coroutine = self.coroutine
        if coroutine is None:
            self.handoff = asyncio.get_running_loop().create_future()
            self.handoff._asyncio_future_blocking = True
            return self.handoff
        self.send = coroutine.send
        yielded = self.yielded
        self.yielded = None
        if yielded is None and self.handoff is not None:
            return coroutine.send(None)  # the handoff has let the loop run a tick, which is all that it asks for
        return yielded

    def throw(self, error: Any, value: Any = None, traceback: Any = None) -> object:
        """Throw the cancellation of the task, or the error of what it waited for, into the coroutine."""
        coroutine = self.coroutine
        if coroutine is None:
            self.send = None
            raise error
        self.send = coroutine.send
        yielded = self.yielded
        self.yielded = None
        if yielded is not None and yielded.cancel():
            # The task was cancelled before it took over. As in any task, what the coroutine waits for is cancelled
            # first.
            return yielded
        return coroutine.throw(error)

    def close(self) -> None:
        """Close the coroutine, because the task was garbage collected."""
        if self.coroutine is not None:
            self.coroutine.close()

    def __await__(self) -> Generator[Any, Any, None]:
        raise TypeError("an internal placeholder task of zmesh cannot be awaited")


class ResponseSender:
    """Sends the answers of one agent."""

    def __init__(self, agent_id: int, load: Callable[[], int], max_bytes: int) -> None:
        """``load`` returns how busy the agent is, which its answers carry. An item has at most ``max_bytes``."""
        self._agent_id = agent_id
        self._max_bytes = max_bytes
        self._load = load
        self._routes: dict[Outbox, dict[tuple[int, Encoding], Route]] = {}  # then by the requester
        self._last_route: Route | None = None

    def answer(self, outbox: Outbox, message: ReceivedMessage, result: object) -> None:
        """Send what a handler has returned. Raises ``TypeError`` unless that is bytes, a message or None."""
        encoding = BYTES
        if result is None:
            result = b""
        elif type(result) is not bytes:
            result, encoding = _payload_of(result)
        route = self._last_route
        if (
            route is None
            or route.outbox is not outbox
            or route.to_agent != message.from_agent
            or route.encoding is not encoding
        ):
            route = self._last_route = self._route(outbox, message.from_agent, encoding)
        if route.payloads is None:
            route.ttl_ms = self._load()  # an answer has the load in place of a ttl (docs/spec/03, section 8)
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
        self, outbox: Outbox, message: ReceivedMessage, error_type: str, error_text: str, details: bytes = b""
    ) -> None:
        """Notify a requester that its request has failed, and why."""
        if outbox.closed is None:
            route = answer_route(outbox, Kind.FAILURE, message.from_agent, self._agent_id)
            payload = encode_failure(error_type, error_text, details)
            outbox.append_reply(route, message._number, payload, message.priority)

    def _route(self, outbox: Outbox, to_agent: int, encoding: Encoding) -> Route:
        routes = self._routes.get(outbox)
        if routes is None:  # a closed link still has the frames that were not acknowledged, so it must not stay here
            self._routes = {each: known for each, known in self._routes.items() if each.closed is None}
            routes = self._routes[outbox] = {}
        route = routes.get((to_agent, encoding))
        if route is None:
            if len(routes) >= MAX_ROUTES:
                routes.clear()  # most are probably for agents that were closed
            route = routes[to_agent, encoding] = answer_route(outbox, REPLY, to_agent, self._agent_id)
            route.encoding = encoding
        return route


def _payload_of(result: object) -> tuple[bytes, Encoding]:
    """The payload and the encoding of a handler's result. Raises ``TypeError``, ``UsageError``."""
    encoding = BYTES
    if isinstance(result, AgentMessage):
        encoding = result.encoding
        result = result.payload
        check_encoding(encoding)
    if not isinstance(result, bytes | bytearray | memoryview):
        raise TypeError(_why_not_run(result) or f"a handler must return bytes or None, not {type(result).__name__}")
    return bytes(result), encoding


def check_no_answer(message: AgentMessage, result: object) -> None:
    """Check the result of a handler whose message is no request. Raises ``TypeError`` if some of its code has not run.

    An async generator begins only when its first item is requested, so none of its code has run. This is no mistake
    for a broadcast to the whole mesh, which also reaches agents that only stream.
    """
    if type(result) is bytes:
        return
    is_for_all = message.message_type is MessageType.BROADCAST and message.group is None
    if is_streamed(result) and not is_for_all:
        kind = type(result).__name__
        raise TypeError(
            f"a message handler must be a function or a coroutine function, not {kind}: generators are only for "
            "agent.stream"
        )
    if not_run := _why_not_run(result):
        raise TypeError(not_run)


def _why_not_run(result: object) -> str:
    """The error text for a result whose code, or a part of it, has not run; empty for any other."""
    if inspect.iscoroutine(result):
        result.close()  # else Python warns as well that nobody has awaited it
        return f"the handler returned the coroutine {result.__qualname__} without awaiting it: write 'return await'"
    if inspect.isgenerator(result):
        return (
            f"{result.__qualname__} was not run: a handler that yields must be an 'async def', and be called with "
            "agent.stream"
        )
    return ""


async def send_items(outbox: Outbox, message: ReceivedMessage, result: Any, max_bytes: int) -> None:
    """Send the items of ``result``, each when both the stream and the link have credit for it.

    bytes are a stream of one item, None is one without items. In any case the generator is closed, and its
    ``finally`` has run. Raises what the generator raises, ``TypeError``, ``MessageTooLarge`` and ``PeerLost``.
    """
    stream_state = message._stream_state
    if stream_state is None:
        stream_state = message._stream_state = StreamState()
    route = answer_route(outbox, ITEM, message.from_agent, message.to_agent or 0, message.priority)
    source = stream_state.source
    number = message._number
    async with aclosing(_items_of(result)) as items:
        async for item in items:
            data = _checked(item, max_bytes)
            while not source.may_send:
                await _credit(stream_state)
            if message._is_cancelled:  # the generator has caught its cancellation, and continues
                return
            source.sent(len(data))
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
            data.append(_checked(item, max_bytes))
            size += len(data[-1])
            if size > max_bytes:
                text = f"the reply exceeds {max_bytes} bytes (max_message_bytes)"
                raise MessageTooLarge(f"{text}: use agent.stream to receive its items one by one")
    return b"".join(data)


async def _credit(stream_state: StreamState) -> None:
    stream_state.waiter = asyncio.get_running_loop().create_future()
    try:
        await stream_state.waiter
    finally:
        stream_state.waiter = None


def _items_of(result: Any) -> Any:
    """The result as an async iterator that can be closed."""
    if is_streamed(result):
        return result if hasattr(result, "aclose") else _iterated(result)
    return _single(result)


async def _single(result: object) -> AsyncIterator[object]:
    if result is not None:
        yield result


async def _iterated(result: AsyncIterator[object]) -> AsyncIterator[object]:
    async for item in result:
        yield item


def _checked(item: object, max_bytes: int) -> bytes:
    if not isinstance(item, bytes | bytearray | memoryview):
        raise TypeError(_why_not_run(item) or f"stream items must be bytes, not {type(item).__name__}")
    data = item if type(item) is bytes else bytes(item)
    if len(data) > max_bytes:
        raise MessageTooLarge(f"a stream item has {len(data)} bytes, but max_message_bytes is {max_bytes}")
    return data


class ReadMessages:
    """The durable message that each task has read last while it iterates over an agent.

    The message is done when the task asks for the next one, or has ended.
    """

    def __init__(
        self,
        reply: Callable[[ReceivedMessage, bytes], object],
        fail: Callable[[Outbox, ReceivedMessage, str, str], object],
    ) -> None:
        """``reply`` gets messages that their reader has not answered itself, ``fail`` those whose reader has failed."""
        self._reply = reply
        self._fail = fail
        self._open: dict[asyncio.Task[Any] | None, ReceivedMessage] = {}
        self._followed: dict[asyncio.Task[Any], None] = {}  # tasks that still worked when another one asked

    def begin(self, message: ReceivedMessage) -> None:
        """Record that the current task has read this message."""
        self._open[asyncio.current_task()] = message

    def finish(self) -> None:
        """Finish the last message of the current task, which asks for another, and those of tasks that have ended.

        (``asyncio.wait_for(anext(agent), 1)`` makes a task for each message.)
        """
        if not self._open:
            return
        current = asyncio.current_task()
        for task in list(self._open):
            if task is current or (task is not None and task.done()):
                self._end(task)
            elif task is not None and task not in self._followed:
                self._followed[task] = None
                task.add_done_callback(self._task_ended)

    def _task_ended(self, task: asyncio.Task[Any]) -> None:
        """Finish the message of a reader's task that has ended. After a cancellation, the next ``finish`` does it."""
        del self._followed[task]
        if not task.cancelled():
            self._end(task)

    def _end(self, task: asyncio.Task[Any] | None) -> None:
        message = self._open.pop(task, None)
        if message is None or message._reply_to is None:
            return
        error = _error_of(task)
        if error is None:
            self._reply(message, b"")
            return
        outbox = message._reply_to
        message._reply_to = None
        logger.error("the asyncio task that received %s raised an exception", for_log(message), exc_info=error)
        self._fail(outbox, message, *describe_error(error))

    def take_all(self) -> list[ReceivedMessage]:
        """Take the messages that are not done, because the agent is closed."""
        unfinished = self._open
        self._open = {}
        return [message for message in unfinished.values() if message._reply_to is not None]


def _error_of(task: asyncio.Task[Any] | None) -> BaseException | None:
    """The exception that has ended a task, if one has."""
    if task is None or not task.done():
        return None
    return asyncio.CancelledError() if task.cancelled() else task.exception()


class UnansweredRequests:
    """Requests that were read and not answered yet, so that their readers can see when the requester gives up."""

    def __init__(self) -> None:
        self._open: dict[tuple[Origin | None, int], ReceivedMessage] = {}
        self._answering: dict[tuple[Origin | None, int], asyncio.Future[None]] = {}  # streams

    def begin(self, message: ReceivedMessage) -> None:
        """Add a request that has been read."""
        if len(self._open) >= MAX_UNANSWERED:
            del self._open[next(iter(self._open))]
        self._open[message._origin, message._number] = message

    def end(self, message: ReceivedMessage) -> None:
        """Remove a request that is answered."""
        self._open.pop((message._origin, message._number), None)

    def take_all(self) -> list[ReceivedMessage]:
        """Remove and return all that nobody is answering."""
        left = [message for key, message in self._open.items() if key not in self._answering]
        self._open.clear()
        return left

    async def until_ended(self, message: ReceivedMessage, answering: Coroutine[Any, Any, None]) -> None:
        """Send a stream as the answer. If the requester gives up, ``answering`` is cancelled."""
        key = (message._origin, message._number)
        self._answering[key] = asyncio.ensure_future(answering)
        try:
            await self._answering[key]
        except asyncio.CancelledError:
            self._answering[key].cancel()
            if not message._is_cancelled:
                raise
        finally:
            del self._answering[key]
            self.end(message)

    def cancel(self, outbox: Outbox, numbers: Iterable[int]) -> list[ReceivedMessage]:
        """Mark requests that were given up, and stop the streams that answer them. Returns those that were open."""
        given_up = []
        for number in numbers:
            message = self._open.pop((outbox.origin, number), None)
            if message is not None:
                message._is_cancelled = True
                given_up.append(message)
            if (answering := self._answering.get((outbox.origin, number))) is not None:
                answering.cancel()
        return given_up

    def stream_state_of(self, outbox: Outbox, number: int) -> StreamState | None:
        """The options of a request that was read; None for any other."""
        message = self._open.get((outbox.origin, number))
        if message is None:
            return None
        if message._stream_state is None:
            message._stream_state = StreamState()
        return message._stream_state

    def abandon(self, outbox: Outbox) -> None:
        """Cancel all requests that came over ``outbox``."""
        self.cancel(outbox, [number for origin, number in self._open if origin is outbox.origin])


MAX_RECENT_ERRORS: Final = 3
# A requester gives up at its own deadline, and may say so a moment before the deadline has come on this node.
EARLY_S: Final = 0.05
TIMED_OUT: Final = "RequestTimeout: the agent did not reply before the caller's deadline"


class AgentFailures:
    """The messages whose handler raised, and the requests that timed out, in one agent."""

    __slots__ = ("_clock", "_wall_ms", "count", "errors")

    def __init__(self, clock: Callable[[], float], wall_ms: Callable[[], int]) -> None:
        self._clock = clock
        self._wall_ms = wall_ms
        self.count = 0
        self.errors: dict[str, int] = {}  # the last different ones, oldest first, and when each came last

    def raised(self, error_type: str, error_text: str) -> None:
        self._add(f"{error_type}: {error_text}"[:MAX_DETAIL_CHARS], 1)

    def given_up(self, deadline: float | None, count: int = 1) -> None:
        """Count requests that end without an answer, unless their requester has cancelled them ahead of time."""
        if count and deadline is not None and self._clock() > deadline - EARLY_S:
            self._add(TIMED_OUT, count)

    def answered_late(self) -> None:
        self._add(TIMED_OUT, 1)

    def _add(self, error: str, count: int) -> None:
        self.count += count
        self.errors.pop(error, None)
        self.errors[error] = self._wall_ms()
        if len(self.errors) > MAX_RECENT_ERRORS:
            del self.errors[next(iter(self.errors))]
