"""OpenTelemetry traces: spans for what agents send and handle, and the headers that carry a trace across the mesh.

A program that traces has imported OpenTelemetry's API and set a tracer provider, which ``Tracing.review`` detects. A
node whose program does not trace passes on the traces of others, from the first message that belongs to one. Until
either happens ``is_on`` is False, nothing is imported, and nothing is added to a message.

While it is on, agents cache no routes for messages, nor for requests that belong to a trace. So each of these has a
route and a run of its own, which carry its headers.
"""

from __future__ import annotations

import sys
from asyncio import CancelledError
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sized
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final, ParamSpec, Protocol, TypeVar

from zmesh.model import AgentMessage, Capability
from zmesh.version import __version__
from zmesh.wire.limits import MAX_TRACE_CHARS, MAX_TRACE_HEADERS

if TYPE_CHECKING:
    from opentelemetry import context, propagate, trace  # noqa: TC004  # ``_import_api`` imports them
    from opentelemetry.context import Context
    from opentelemetry.trace import Span, SpanKind, Tracer

API: Final = "opentelemetry.trace"
MAX_REMEMBERED: Final = 10_000  # messages whose traces ``AgentNetwork.why`` can name
FIRST_RANDOM_ID: Final = 10**11  # such ids are left out of the names of spans, by which tools group and count them
EVERYBODY: Final = "everybody"  # the destination of a broadcast
TraceHeaders = dict[str, str]  # such as "traceparent": what OpenTelemetry's propagators make and read
Destination = int | Capability | str | None  # an agent, a capability, a group, or all agents
Given = ParamSpec("Given")


class HasId(Protocol):
    """A ``Receipt``."""

    @property
    def message_id(self) -> str: ...


ReceiptT = TypeVar("ReceiptT", bound=HasId)

# The context that a task had before it read a message by iterating over an agent.
_BEFORE_READING: Final[ContextVar[Context | None]] = ContextVar("zmesh_before_reading", default=None)


class Tracing:
    """The spans of one node. Used on the loop's thread.

    Most methods may only be called while ``is_on``. They use the modules that ``_import_api`` has imported.
    """

    def __init__(self, node_id: str) -> None:
        self.is_on = False
        self.on_start: list[Callable[[], None]] = []  # called once, when it is turned on
        self._node_id = node_id
        self._is_missing = False  # OpenTelemetry's API is not installed
        self._tracer: Tracer | None = None  # None if the program has no tracer provider: then there are no spans
        self._traces: OrderedDict[str, str] = OrderedDict()  # ids of traces, by message id

    @property
    def has_spans(self) -> bool:
        return self._tracer is not None

    def review(self, _now: float = 0.0) -> None:
        """Check whether the program has set a tracer provider, and start tracing if so."""
        if self._tracer is None and API in sys.modules:
            _import_api()
            provider = trace.get_tracer_provider()
            if not isinstance(provider, trace.ProxyTracerProvider | trace.NoOpTracerProvider):
                self._tracer = trace.get_tracer("zmesh", __version__)
                self._turn_on()

    def follow(self) -> None:
        """Start to pass on traces, because a message has arrived that belongs to one."""
        if not self.is_on and not self._is_missing:
            try:
                _import_api()
            except ImportError:
                self._is_missing = True
            else:
                self._turn_on()

    def _turn_on(self) -> None:
        if not self.is_on:
            self.is_on = True
            for callback in self.on_start:
                callback()

    # -- sending -------------------------------------------------------------------------------------------------------

    def headers(self) -> TraceHeaders | None:
        """The headers with which a message's receiver continues the current trace; None outside of any trace."""
        if not self.is_on or not trace.get_current_span().get_span_context().is_valid:
            return None
        headers: TraceHeaders = {}
        propagate.inject(headers)
        return limited(headers) or None

    async def send(
        self,
        operation: str,
        to: Destination,
        from_agent: int,
        payload: object,
        send: Callable[Given, Awaitable[ReceiptT]],
        /,
        *args: Given.args,
        **options: Given.kwargs,
    ) -> ReceiptT:
        """Send a message in a span of its own: call ``send`` with the rest of the arguments."""
        span = self._begin_to_send(operation, to, from_agent, payload)
        if span is None:
            return await send(*args, **options)
        with _within(span, context.get_current()):
            receipt = await send(*args, **options)
            self._sent(span, receipt.message_id)
            return receipt

    @contextmanager
    def request(self, to: Destination, from_agent: int, payload: object) -> Iterator[None]:
        """Put the request that is made within this context in a span, until it is answered."""
        span = self._begin_to_send("request", to, from_agent, payload)
        if span is None:
            yield
        else:
            with _within(span, context.get_current()):
                yield

    def begin_stream(self, to: Destination, from_agent: int, payload: object) -> Span | None:
        """Like ``request``, for a stream, whose parts run ``within`` the span. The caller must ``end`` it."""
        return self._begin_to_send("stream", to, from_agent, payload)

    def _begin_to_send(self, operation: str, to: Destination, from_agent: int, payload: object) -> Span | None:
        waits = operation in ("request", "stream")  # for an answer
        kind = trace.SpanKind.CLIENT if waits else trace.SpanKind.PRODUCER
        return self._start(operation, "send", to, kind, payload, context.get_current(), str(from_agent))

    @contextmanager
    def within(self, span: Span) -> Iterator[None]:
        """Make a span of ``begin_stream`` the current one."""
        token = context.attach(trace.set_span_in_context(span))
        try:
            yield
        finally:
            context.detach(token)

    def end(self, span: Span, error: BaseException | None = None) -> None:
        """End a span of ``begin_stream``. ``error`` is the reason if the stream has failed."""
        if error is not None:
            _note_error(span, error)
        span.end()

    def request_sent(self, message_id: str) -> None:
        """Record the id of the request, or the request for a stream, that the current span is about."""
        self._sent(trace.get_current_span(), message_id)

    def _sent(self, span: Span, message_id: str) -> None:
        span.set_attribute("messaging.message.id", message_id)
        self._remember(message_id, span)

    # -- receiving -----------------------------------------------------------------------------------------------------

    @contextmanager
    def handling(self, message: AgentMessage, *, is_request: bool) -> Iterator[None]:
        """Run the handler of a message in a span, or at least in the trace that the message belongs to."""
        headers = message.trace_headers
        if self._tracer is None and not headers:
            yield
            return
        where = _context_of(headers)
        span = self._received("process", message, where, is_request=is_request)
        if span is not None:
            with _within(span, where):
                yield
            return
        token = context.attach(where)
        try:
            yield
        finally:
            context.detach(token)

    def read(self, message: AgentMessage | None) -> None:
        """Put the current task, which has read a message by iterating, in the message's trace until it reads another
        one.

        The message is None when the task is about to read another one.
        """
        if message is None:
            if (before := _BEFORE_READING.get()) is not None:
                context.attach(before)
                _BEFORE_READING.set(None)
            return
        _BEFORE_READING.set(context.get_current())
        where = _context_of(message.trace_headers)
        span = self._received("receive", message, where, is_request=False)
        if span is not None:
            span.end()
            where = trace.set_span_in_context(span, where)
        context.attach(where)

    def failed(self, error: BaseException) -> None:
        """Record the exception that the handler of the current span has raised."""
        if self._tracer is not None:
            _note_error(trace.get_current_span(), error)

    @contextmanager
    def continuing(self, headers: Mapping[str, str]) -> Iterator[None]:
        """Put what is sent within this context in the trace of these headers, unless there is a current span."""
        headers = _normalized(headers)
        if "traceparent" in headers:
            self.follow()
        if not self.is_on or _is_in_other_trace(headers):
            yield
            return
        token = context.attach(_context_of(headers))
        try:
            yield
        finally:
            context.detach(token)

    # -- which trace a message belongs to ------------------------------------------------------------------------------

    def trace_of(self, message_id: str) -> str:
        """The id of a message's trace, if it was recorded and is one of the last; else an empty text."""
        return self._traces.get(message_id, "")

    def _remember(self, message_id: str, span: Span) -> None:
        found = span.get_span_context()
        if found.is_valid and found.trace_flags.sampled:
            self._traces[message_id] = trace.format_trace_id(found.trace_id)
            if len(self._traces) > MAX_REMEMBERED:
                self._traces.popitem(last=False)

    # -- spans ---------------------------------------------------------------------------------------------------------

    def _received(self, operation: str, message: AgentMessage, where: Context, *, is_request: bool) -> Span | None:
        to = message.group if message.group is not None else message.to_agent
        kind = trace.SpanKind.SERVER if is_request else trace.SpanKind.CONSUMER
        span = self._start(operation, operation, to, kind, message.payload, where, str(message.from_agent))
        if span is not None:
            span.set_attribute("zmesh.from_node", message.sender_node or self._node_id)
            self._sent(span, message.message_id)
        return span

    def _start(
        self,
        operation: str,
        operation_type: str,
        to: Destination,
        kind: SpanKind,
        payload: object,
        where: Context,
        from_agent: str,
    ) -> Span | None:
        """The names are those of OpenTelemetry's conventions for messaging."""
        if self._tracer is None:
            return None
        destination = EVERYBODY if to is None else to.name if isinstance(to, Capability) else str(to)
        attributes: dict[str, str | int] = {
            "messaging.system": "zmesh",
            "messaging.operation.name": operation,
            "messaging.operation.type": operation_type,
            "messaging.destination.name": destination,
            "messaging.client.id": self._node_id,
            "messaging.message.body.size": len(payload) if isinstance(payload, Sized) else 0,
            "zmesh.from_agent": from_agent,
        }
        is_random = isinstance(to, int) and to >= FIRST_RANDOM_ID
        return self._tracer.start_span(
            operation if is_random else f"{operation} {destination}", where, kind, attributes
        )


def limited(headers: Mapping[str, str]) -> TraceHeaders:
    """As many headers as a message may have. ``traceparent`` is short, and comes first."""
    short = {name: text for name, text in headers.items() if len(name) + len(text) <= MAX_TRACE_CHARS}
    return dict(list(short.items())[:MAX_TRACE_HEADERS])


def _normalized(headers: Mapping[str, str]) -> TraceHeaders:
    """Headers of HTTP as propagators read them: with names in lower case, and the lines of one name joined."""
    joined: TraceHeaders = {}
    for given, text in headers.items():
        name = given.lower()
        joined[name] = f"{joined[name]},{text}" if name in joined else text
    return joined


def _is_in_other_trace(headers: TraceHeaders) -> bool:
    """Whether a span of this program is current, or one of a caller that these headers do not replace."""
    current = trace.get_current_span().get_span_context()
    return current.is_valid and not (current.is_remote and "traceparent" in headers)


def _import_api() -> None:
    """Import what this module uses of OpenTelemetry. Raises ``ImportError``."""
    global context, propagate, trace
    from opentelemetry import context, propagate, trace


def _context_of(headers: Mapping[str, str]) -> Context:
    return propagate.extract(headers, context.Context()) if headers else context.Context()


@contextmanager
def _within(span: Span, where: Context) -> Iterator[None]:
    """Make a span the current one, and end it."""
    token = context.attach(trace.set_span_in_context(span, where))
    try:
        yield
    except BaseException as error:
        _note_error(span, error)
        raise
    finally:
        context.detach(token)
        span.end()


def _note_error(span: Span, error: BaseException) -> None:
    if isinstance(error, CancelledError):
        span.add_event("cancelled")  # the request was given up, which is no error
    elif not isinstance(error, GeneratorExit | StopAsyncIteration) and span.is_recording():
        kind = type(error).__name__
        span.set_attribute("error.type", kind)
        span.record_exception(error)
        span.set_status(trace.Status(trace.StatusCode.ERROR, f"{kind}: {error}"))
