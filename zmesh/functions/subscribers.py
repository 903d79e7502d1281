"""``SubscriberServer``: the handler of the agent that calls a ``@zmesh.subscriber`` for each event.

A *plain* function is one that is not async, and runs in a thread. A *gap* is a run of events that the subscriber has
missed. A ``Handover`` passes a subscription from an old worker process to its replacement (``topics/handover.py``).
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import sys
import typing
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from contextvars import copy_context
from functools import partial
from pathlib import Path
from types import FunctionType, MethodType
from typing import Any, Final

from zmesh.base.model import MissedMessages
from zmesh.errors import HandledElsewhere, InvalidArguments, NetworkError, UsageError
from zmesh.functions.context import PlainCall
from zmesh.functions.decorator import FunctionOptions, check_function_options, is_decorated, is_unbound
from zmesh.functions.middleware import CallInfo, Middleware, MiddlewareChain
from zmesh.functions.server import DEFAULT_THREADS
from zmesh.functions.signatures import Signature
from zmesh.functions.thread_pool import ThreadPool, raise_as_failure
from zmesh.messaging.agent import Agent
from zmesh.messaging.mailboxes.handlers import Handler, is_coroutine_function
from zmesh.messaging.outbox import ReceivedMessage
from zmesh.messaging.protocol.durable.effects import UNDECODABLE
from zmesh.node_interface import NodeParts
from zmesh.registry.health import HealthCheck
from zmesh.serialization.encoding import name_of, reader_of
from zmesh.topics.backend import FORBIDDEN_GAP
from zmesh.topics.class_names import decode_event
from zmesh.topics.decorator import SUBSCRIBER_ATTRIBUTE, SubscriberOptions, subscriber_options_of
from zmesh.topics.local import QUEUE_LIMIT, join_when_allowed, queue_member_id, report_stalls
from zmesh.topics.topic import Event

if typing.TYPE_CHECKING:
    from zmesh.topics.handover import Handover

logger = logging.getLogger("zmesh.topics")
# How often an event that has arrived early checks whether the startup code of its object has finished.
STARTUP_POLL_S: Final = 0.05
# A durable event that fails with an error of this name becomes a dead letter at once, without retries.
_Undecodable: Final[type[Exception]] = type(UNDECODABLE, (HandledElsewhere,), {})


class SubscriberServer:
    """Decodes each event, and calls the function within its middleware. Raises ``UsageError`` if it cannot be served.

    The agent's mailbox limits the concurrency, logs and counts exceptions, and acknowledges durable events.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        name: str | None,
        middleware: Iterable[Middleware],
        node: NodeParts,
        network: object,
        handover: Handover | None,
    ) -> None:
        signature = Signature(function, name)
        self.name = signature.name
        if is_unbound(function):
            raise UsageError(f"{function.__qualname__} needs an instance: write serve(instance.{function.__name__})")
        if is_decorated(function):
            raise UsageError(f"{self.name} has both @zmesh.function and @zmesh.subscriber: define two functions")
        if len(signature.names) != 1:
            raise UsageError(f"the subscriber {self.name} must take one value, after an optional zmesh.Context")

        # The parameter is either the event's value, or an ``Event[T]`` with a value of the type T.
        self._parameter = signature.names[0]
        kind = signature.hints[self._parameter]
        self._takes_event = (typing.get_origin(kind) or kind) is Event
        self._reader = reader_of(_value_type_of(kind) if self._takes_event else kind)

        self._function = function
        self._is_sync = not is_coroutine_function(function)
        self._network = network
        self._new_context = partial(signature.context_class, network) if signature.takes_context else None
        self._middleware = MiddlewareChain.of(middleware)
        # On the fast path, ``_handle`` awaits the function directly, without ``_call``.
        self._is_direct = not self._is_sync and self._middleware is None and _takes_by_position(function, signature)
        self._node = node
        self._handover = handover
        # A gap is reported while older events may still be queued. If 10 messages have arrived by then, 10 is kept
        # here. When the mailbox has got past those, ``_handle`` sets the flag, which the next ``Event`` takes along.
        self._gap_positions: deque[int] = deque()
        self._next_event_follows_gap = False
        self._has_started = False

    async def start(self, concurrency: int | None, agent_id: int | None, health: HealthCheck | None) -> Agent:
        """Register the agent, and subscribe it."""
        options = typing.cast("SubscriberOptions", subscriber_options_of(self._function))
        subscription, declared_concurrency = options
        limit = declared_concurrency if concurrency is None else concurrency
        check_function_options(FunctionOptions(self.name, limit))
        if subscription.newest and limit != 1:
            raise UsageError(f"{self.name}: newest=True delivers one event at a time, so concurrency has no effect")

        self._register_agent(options, limit, agent_id, health)
        try:
            if self._handover is None:
                await join_when_allowed(self._node, self._agent, subscription, self._qualified_name())
            else:
                await self._handover.start(self._node, self._agent, self._qualified_name())
        except BaseException:
            await self._agent.close()
            raise
        return self._agent

    def _register_agent(
        self, options: SubscriberOptions, concurrency: int, agent_id: int | None, health: HealthCheck | None
    ) -> None:
        subscription = options.subscription
        runtime = self._node.plane.runtime
        self._threads = ThreadPool(
            runtime.loop, self.name, concurrency + DEFAULT_THREADS, self._network, runtime.incidents
        )
        runtime.on_close.append(self._threads.close)
        self._agent = self._node.agent_manager.register(
            queue_member_id(self._node, subscription) if agent_id is None else agent_id,
            capabilities=(),
            handler=typing.cast("Handler", self._handle),
            metadata={"name": self.name, "topic": subscription.topic},
            health=health,
            weight=1,
            mailbox_limit=max(QUEUE_LIMIT, concurrency),
            concurrency=concurrency,
            name=f"subscriber {self.name}",
        )
        self._mailbox = self._node.plane.mailboxes[self._agent.agent_id]

        # A plain function that handles one event at a time can get several in one trip to its thread.
        needs_setup_per_event = self._new_context is not None or self._middleware is not None
        if self._is_sync and concurrency == 1 and not needs_setup_per_event:
            self._mailbox.runner.task_reuse.batch_handler = self._handle
        report_stalls(self._node, self._mailbox, f"the subscriber {self.name}() of {subscription.topic!r}")
        self._drops = subscription.drops
        self._agent.on_missed(self._report_gap)

    def _qualified_name(self) -> str:
        """The name by which the next version of this subscriber is recognized, if its pattern has changed."""
        module = getattr(self._function, "__module__", "")
        if module == "__main__":
            module = Path(sys.argv[0]).name
        # A durable queue group's record has room for 255 characters of the name.
        return f"{module}:{self.name}"[-255:]

    def _report_gap(self, missed: MissedMessages) -> None:
        if missed.group is None:
            return
        if self._mailbox.is_gap_ahead:
            self._next_event_follows_gap = True
        else:
            self._gap_positions.append(self._mailbox.delivered)
        if missed.was_forbidden or not self._drops:
            why = f", {FORBIDDEN_GAP}" if missed.was_forbidden else ""
            logger.warning("the subscriber %s has missed %d events of %r%s", self.name, missed.count, missed.group, why)

    # -- handling an event ---------------------------------------------------------------------------------------------

    async def _handle(self, message: ReceivedMessage, following: deque[ReceivedMessage] | None = None) -> None:
        """Handle one event.

        As the ``batch_handler``, this method is also offered the ``following`` messages. Those that ``_call_each`` pops
        count as handled. The rest stay in the mailbox, which may withdraw its offer while the thread runs.
        """
        while self._gap_positions and self._gap_positions[0] <= self._mailbox.calls.position:
            self._gap_positions.popleft()
            self._next_event_follows_gap = True

        topic = message.group
        if topic is None:
            return  # The message is not an event.
        handover = self._handover
        if handover is not None and (handover.take_repeat(message) or handover.set_aside(message)):
            return  # The old process has dealt with the event, or it is now saved for the new one.
        if not self._has_started:
            await self._wait_for_startup()

        argument = self._next_argument(message, topic)
        function = self._function
        invocation = None
        if self._new_context is not None:
            # The context needs an object for the running call. ``PlainCall`` is the kind that, unlike a job, records
            # nothing. It gets the same pool for the function and for its steps.
            invocation = PlainCall(message, self._threads, self._threads, ())
            invocation.use_middleware(self._middleware, self.name)
            function = partial(function, self._new_context(invocation))
        try:
            if self._is_direct:
                await function(argument)
            else:
                await self._call(partial(function, **{self._parameter: argument}), message, following)
        except BaseException as error:
            if invocation is not None:
                invocation.stop()
            # This call turns an exception such as ``SystemExit`` into a ``RuntimeError``, and otherwise returns.
            raise_as_failure(error)
            raise
        # A process that is being replaced records what it still handles, so that the new process does not repeat it.
        if handover is not None and handover.handled_since_pause is not None:
            handover.record_handled(message)

    async def _wait_for_startup(self) -> None:
        """Hold back an event that has arrived before the startup code of the subscriber's object has finished."""
        while not self._has_started and self._node.agent_manager.health.is_starting(self._agent.agent_id):
            self._mailbox.record_progress()
            await asyncio.sleep(STARTUP_POLL_S)
        self._has_started = True

    def _call(
        self, call: Callable[[], Any], message: ReceivedMessage, following: deque[ReceivedMessage] | None
    ) -> Awaitable[object]:
        if self._middleware is not None:
            info = CallInfo(kind="event", function=self.name, caller=message.sender_node or "")
            return self._middleware.run(info, call, self._threads.call if self._is_sync else None)
        # A batch would bypass ``_handle``, which reports gaps, and sets events aside during a handover.
        is_setting_aside = self._handover is not None and self._handover.set_aside_events is not None
        if following and not self._gap_positions and not is_setting_aside:
            return self._threads.call(partial(self._call_each, call, following))
        return self._threads.call(call) if self._is_sync else call()

    def _call_each(self, first: Callable[[], object], following: deque[ReceivedMessage]) -> object:
        """In a thread, call a plain function for one event after the other, until it raises or returns an awaitable."""
        handover = self._handover
        result = copy_context().run(first)
        # Most functions return None, which saves the slower test.
        while result is None or not inspect.isawaitable(result):
            try:
                message = following.popleft()
            except IndexError:
                break
            topic = message.group
            if topic is not None and not (handover and handover.take_repeat(message)):
                result = copy_context().run(self._function, **{self._parameter: self._next_argument(message, topic)})
        return result

    def _next_argument(self, message: ReceivedMessage, topic: str) -> object:
        # Most events have no headers, and skipping the property saves 6 % of their time.
        classes = "" if message._trace is None else message.classes
        try:
            value = decode_event(message.payload, message.encoding, classes, self._reader)
        except Exception as error:  # noqa: BLE001 - the validators of the user's type may raise anything
            # The mailbox logs this class without a traceback.
            kind = name_of(self._reader.type.annotation)
            raise _Undecodable(f"cannot decode an event of {topic!r} as {kind}: {error}") from None
        if not self._takes_event:
            return value
        sender = message.sender_node or ""
        event = Event(
            topic,
            value,
            message.key,
            message.retained,
            message.durable_id,
            self._next_event_follows_gap,
            sender,
            message.timestamp,
            message.attempt,
        )
        self._next_event_follows_gap = False
        return event


def _value_type_of(event_annotation: Any) -> Any:
    """Return ``T`` for ``Event[T]``, and ``Any`` for a bare ``Event``."""
    arguments = typing.get_args(event_annotation)
    return arguments[0] if arguments else Any


def _takes_by_position(function: Callable[..., Any], signature: Signature) -> bool:
    """Whether the event can be passed without its keyword, which is faster. A wrapper may depend on the keyword."""
    unbound = function.__func__ if isinstance(function, MethodType) else function
    if not isinstance(unbound, FunctionType):
        return False
    code = unbound.__code__
    # Skip ``self`` and the context, if present. The only remaining positional parameter must be the event.
    positional = code.co_varnames[: code.co_argcount]
    if unbound is not function:
        positional = positional[1:]
    if signature.takes_context:
        positional = positional[1:]
    return positional == signature.names


async def serve_subscribers_of_actor(cls: Any, network: Any) -> list[Agent]:
    """Subscribe the methods of an actor. One that cannot be served only gets a warning."""
    agents = []
    for name in dir(cls):
        options = subscriber_options_of(inspect.getattr_static(cls, name, None))
        if options is not None:
            try:
                agents.append(await network.serve(_forwarder(cls, getattr(cls, name), options, network)))
            except NetworkError as error:
                logger.warning("%s.%s has @zmesh.subscriber, but is never called: %s", cls.__name__, name, error)
    return agents


def _forwarder(cls: type, method: Any, options: SubscriberOptions, network: Any) -> Callable[..., Any]:
    """Return a subscriber that passes each event to ``method`` of the actor that the event's key selects.

    The subscription must have a queue. Otherwise every node that hosts the actor's class would forward the same event.
    """
    can_be_forwarded = is_decorated(method) and options.subscription.queue
    # Binding the method removes ``self`` from its signature.
    signature = Signature(MethodType(method, cls)) if can_be_forwarded else None
    if signature is None or len(signature.names) != 2:  # The second name is ``key``.
        raise UsageError("in an actor, it needs @zmesh.function, queue= and one parameter for the event")
    parameter, _ = signature.names
    kind = signature.hints[parameter]
    takes_event = (typing.get_origin(kind) or kind) is Event

    async def forward(event: Event[Any]) -> None:
        argument = event if takes_event else event.value
        try:
            await network.remote(method, key=event.key)(**{parameter: argument})
        except InvalidArguments as error:
            # The method is the real subscriber, so its rejection of the event is not that of a nested call.
            error.is_of_call = False
            raise

    forward.__name__ = forward.__qualname__ = f"{cls.__name__}.{method.__name__}"
    forward.__annotations__["event"] = kind if takes_event else Event[kind]  # type: ignore[valid-type]  # known only at run time
    setattr(forward, SUBSCRIBER_ATTRIBUTE, options)
    return forward
