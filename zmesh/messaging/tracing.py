"""OpenTelemetry traces: spans for what agents send and handle, and the headers that carry a trace across the mesh.

A program that uses tracing imports OpenTelemetry's API and sets a tracer provider. ``Tracing.detect_provider`` notices
that, and the node then creates spans. A node without a provider creates no spans, but once it has received a traced
message, it passes trace headers on. Until one of these two things happens, ``is_on`` is False, nothing is imported, and
nothing is added to a message.

Messages in the same trace context share their headers, and so their route and their record group. Spans are made only
where one may be recorded: not without a tracer provider, and not within a trace that the sampler has dropped.

OpenTelemetry keeps the current span in a *context*. A *scope* is a ``with`` block in which a given context is current.
A trace is *dropped*, or *unsampled*, if its spans are not recorded. Its ``traceparent`` header is still passed on.
"""

from __future__ import annotations

import re
import sys
from asyncio import CancelledError
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from functools import cache, cached_property, lru_cache
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar

from msgspec import Struct

from zmesh.base.bounded import BoundedTable
from zmesh.base.limits import MAX_TRACE_CHARS, MAX_TRACE_HEADERS
from zmesh.base.model import AgentMessage, Capability
from zmesh.base.version import __version__

if TYPE_CHECKING:
    from opentelemetry import context, propagate, trace  # noqa: TC004  # ``_import_api`` imports them
    from opentelemetry.context import Context
    from opentelemetry.propagators.textmap import TextMapPropagator
    from opentelemetry.trace import Span, SpanContext, SpanKind, Tracer

API: Final = "opentelemetry.trace"
# ``AgentNetwork.why`` can name the traces of this many recent messages.
MAX_REMEMBERED: Final = 10_000
# A process caches the names and attributes of this many kinds of spans.
MAX_DESCRIPTIONS: Final = 1024
# Random agent ids are left out of the names of spans, because tools group spans by name.
FIRST_RANDOM_ID: Final = 10**11
# Spans name this as the destination of a broadcast.
EVERYBODY: Final = "everybody"
# OpenTelemetry's propagators write and read these headers, such as "traceparent".
TraceHeaders = dict[str, str]
# A destination is an agent, a capability, a group, or None for all agents.
Destination = int | Capability | str | None
# A mailbox receives messages in batches, which normally have one set of headers. In two cases, a batch has a sentinel
# instead, which is compared by identity. With the first, its messages have no trace.
NO_TRACE: Final[TraceHeaders] = {}
# With the second, each message has its own unsampled trace (see ``UnsampledTrace``). The mailbox then calls
# ``switch_to_trace_of`` for each message.
OWN_TRACES: Final[TraceHeaders] = {"traceparent": ""}
# This header lists the classes of a typed event (``topics/class_names.py``), and belongs to no trace.
CLASSES_HEADER: Final = "zmesh-classes"
NO_SCOPE: Final = nullcontext()
# This bit of a trace's flags says that the trace is *sampled*, which means that its spans are recorded.
SAMPLED: Final = 1
# OpenTelemetry's default propagators use these headers.
W3C_HEADERS: Final = frozenset(("traceparent", "tracestate", "baggage"))
_TRACEPARENT: Final = re.compile(r"00-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-([0-9a-f]{2})")
# Matches the SDK's description of samplers that drop every span whose parent is not sampled.
_FOLLOWS_PARENTS: Final = re.compile(
    r"AlwaysOffSampler|ParentBased\{.*,remoteParentNotSampled:AlwaysOffSampler,"
    r"localParentSampled:\w+,localParentNotSampled:AlwaysOffSampler\}"
)
_BUFFERS: Final = (bytes, bytearray, memoryview)

# OpenTelemetry is optional, so the following names have no values until ``_import_api`` has run.
_current_context: Callable[[], Context]  # This function is a faster ``context.get_current``.
_lazy_parent_span: Callable[[TraceHeaders], Span]  # This makes a span that parses its headers on first use.
_SPAN_KEY: str  # A context stores its span under this key.
_CLIENT: SpanKind
_SERVER: SpanKind
_PRODUCER: SpanKind
_CONSUMER: SpanKind


class HasId(Protocol):
    """A ``Receipt``."""

    @property
    def message_id(self) -> str: ...


ReceiptT = TypeVar("ReceiptT", bound=HasId)

# This holds the context that a task had before it read a message by iterating over an agent.
_BEFORE_READING: Final[ContextVar[Context | None]] = ContextVar("zmesh_before_reading", default=None)


class UnsampledTrace(dict[str, str]):
    """Headers that belong to a single message, and consist only of the ``traceparent`` of an unsampled trace.

    The outbox recognizes this type, and lets such messages share a record group although their headers differ.
    """

    __slots__ = ()


class _SendingContext(Struct):
    """What all messages that are sent in one OpenTelemetry context share."""

    otel_context: Context
    is_dropped: bool  # No span in this context would be recorded.
    headers: TraceHeaders | None = None  # ``Tracing.headers`` fills this in on first use.


class _ReceivingContext(Struct):
    """What all messages that arrive with the same headers share."""

    headers: TraceHeaders
    otel_context: Context
    is_dropped: bool  # No span in this context would be recorded.


class TraceScope:
    """Makes a context the current one within ``with``. Ends ``span`` afterwards, with the error if there is one."""

    __slots__ = ("_otel_context", "_span", "_token")

    def __init__(self, otel_context: Context, span: Span | None = None) -> None:
        self._otel_context = otel_context
        self._span = span

    def __enter__(self) -> None:
        self._token = context.attach(self._otel_context)

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        context.detach(self._token)
        if self._span is not None:
            if error is not None:
                _record_error(self._span, error)
            self._span.end()


class Tracing:
    """The spans of one node. Used on the loop's thread.

    A node is in one of three modes, and only ever moves down this table:

        mode        entered by            is_on   has_spans   applies()
        off         (initially)           False   False       false
        passing on  ``follow``            True    False       true within a trace
        recording   ``detect_provider``   True    True        true

    Senders test ``is_on and applies()`` to learn whether a message needs tracing. They then get its span from ``begin``
    or ``request``, and its trace headers from ``headers``. The section "receiving" explains the other side.

    Most methods may only be called while ``is_on``. They use the modules that ``_import_api`` has imported.
    """

    def __init__(self, node_id: str) -> None:
        self.is_on = False
        self.has_spans = False  # The program has set a tracer provider.
        # While ``is_on``, this returns a true value if a message sent now may get a span, or may belong to a trace.
        self.applies: Callable[[], object] = lambda: False
        self._node_id = node_id
        self._is_api_missing = False  # OpenTelemetry's API is not installed.
        self._tracer: Tracer | None = None
        self._sampler_follows_parents = False  # The sampler drops every span whose parent is not sampled.
        # These cache the contexts of the last message sent, and of the last one received.
        self._last_sent: _SendingContext | None = None
        self._last_received: _ReceivingContext | None = None
        self._trace_id_by_message: BoundedTable[str, str] = BoundedTable(MAX_REMEMBERED)

    def detect_provider(self, _now: float = 0.0) -> None:
        """Check whether the program has set a tracer provider, and start tracing if so."""
        if self._tracer is None and API in sys.modules:
            _import_api()
            provider = trace.get_tracer_provider()
            if not isinstance(provider, trace.ProxyTracerProvider | trace.NoOpTracerProvider):
                self._tracer = trace.get_tracer("zmesh", __version__)
                self._sampler_follows_parents = _follows_parents(getattr(provider, "sampler", None))
                self._last_sent = self._last_received = None
                self.is_on = self.has_spans = True
                self.applies = lambda: True

    def follow(self, headers: TraceHeaders = NO_TRACE) -> None:
        """Start to pass on traces, because a traced message has arrived. ``CLASSES_HEADER`` alone is no trace."""
        if not self.is_on and not self._is_api_missing and list(headers) != [CLASSES_HEADER]:
            try:
                _import_api()
            except ImportError:
                self._is_api_missing = True
            else:
                self.is_on = True
                # The current context is empty, and therefore false, outside of any trace.
                self.applies = _current_context

    # -- the headers of outgoing messages ------------------------------------------------------------------------------

    def headers(self, span: Span | None = None) -> TraceHeaders | None:
        """The headers with which a message's receiver continues the current trace; None outside of any trace.

        ``span`` is the message's own, if it is not the current one. Nobody may change the result.
        """
        if not self.is_on:
            return None
        otel_context = _current_context()
        if span is not None:
            # No other message has these headers, so they are marked as ``UnsampledTrace`` if they qualify.
            return _headers_of(span, otel_context, UnsampledTrace)
        if not otel_context:
            return None
        cached = self._context_for_sending(otel_context)
        if cached.headers is None:
            cached.headers = _headers_of(trace.get_current_span(otel_context), otel_context)
        return cached.headers

    def event_headers(self, classes: str) -> TraceHeaders | None:
        """Like ``headers``, with the classes of a typed event if they fit."""
        headers = self.headers()
        if not classes or len(headers or ()) >= MAX_TRACE_HEADERS:
            return headers
        return headers | {CLASSES_HEADER: classes} if headers else classes_header(classes)

    def _context_for_sending(self, otel_context: Context) -> _SendingContext:
        """Return what messages sent in this context share. The last result is cached."""
        cached = self._last_sent
        if cached is None or cached.otel_context is not otel_context:
            is_dropped = self._is_dropped(trace.get_current_span(otel_context))
            cached = self._last_sent = _SendingContext(otel_context, is_dropped)
        return cached

    def _is_dropped(self, parent: Span) -> bool:
        """Whether the sampler is certain to drop every child span of ``parent``."""
        if not self._sampler_follows_parents or parent.is_recording():
            return False
        span_context = parent.get_span_context()
        return span_context.is_valid and not span_context.trace_flags & SAMPLED

    # -- the spans of outgoing messages --------------------------------------------------------------------------------

    def begin(self, operation: str, to: Destination, from_agent: int, payload: object) -> Span | None:
        """The span of something that is sent now, if it needs one. The caller must end it."""
        if self._tracer is None:
            return None
        otel_context = _current_context()
        if otel_context and self._context_for_sending(otel_context).is_dropped:
            return None
        # By OpenTelemetry's conventions, a client waits for an answer, and a producer does not.
        kind = _CLIENT if operation in ("request", "stream") else _PRODUCER
        return self._start_span(operation, "send", to, kind, payload, otel_context, from_agent)

    async def send_in(self, span: Span | None, sending: Coroutine[Any, Any, ReceiptT]) -> ReceiptT:
        """Run a send in the span that ``begin`` has returned for its message, and end the span."""
        if span is None:
            return await sending
        with TraceScope(_with_span(span, _current_context()), span):
            receipt = await sending
            if span.is_recording():
                self._set_message_id(span, receipt.message_id)
            return receipt

    def request(self, to: Destination, from_agent: int, payload: object) -> AbstractContextManager[None]:
        """Put the request that is made within this context in a span, until it is answered."""
        span = self.begin("request", to, from_agent, payload)
        return NO_SCOPE if span is None else TraceScope(_with_span(span, _current_context()), span)

    def within(self, span: Span) -> TraceScope:
        """Make a span of ``begin`` the current one, as for each part of a stream. This does not end the span."""
        return TraceScope(_with_span(span, _current_context()))

    def is_recording(self) -> bool:
        """Whether the current span is recorded."""
        return trace.get_current_span().is_recording()

    def end(self, span: Span, error: BaseException | None = None) -> None:
        """End a span of ``begin``. ``error`` is the reason if the stream has failed."""
        if error is not None:
            _record_error(span, error)
        span.end()

    def request_sent(self, message_id: str) -> None:
        """Record the id of the request, or the request for a stream, that the current span is about."""
        self._set_message_id(trace.get_current_span(), message_id)

    # -- receiving -----------------------------------------------------------------------------------------------------
    #
    # A handler runs in its message's trace. The mailbox uses the cheapest way that records every span:
    #
    #     the messages of a batch                     once per batch                  for each message
    #     share their headers, and need no spans      ``shared_scope(headers)``       nothing
    #     have own unsampled traces, and need none    ``shared_scope(OWN_TRACES)``    ``switch_to_trace_of``
    #     need spans                                  ``shared_scope`` returns None   ``handling``

    def shared_scope(self, headers: TraceHeaders) -> TraceScope | None:
        """The scope in which all messages with these headers are handled; None if each needs a span."""
        if headers is OWN_TRACES:
            # These traces are unsampled. They need spans only if the sampler may record a child of an unsampled span.
            return TraceScope(context.Context()) if self._sampler_follows_parents or self._tracer is None else None
        known = self._context_for_receiving(headers)
        return TraceScope(known.otel_context) if known.is_dropped or self._tracer is None else None

    def switch_to_trace_of(self, message: AgentMessage) -> None:
        """Make a message's trace the current one. Call this within ``shared_scope(OWN_TRACES)``, which undoes it."""
        context.attach(context.Context({_SPAN_KEY: _lazy_parent_span(message.trace_headers)}))

    def handling(self, message: AgentMessage, *, is_request: bool) -> AbstractContextManager[None]:
        """Run the handler of a message in a span, or at least in the trace that the message belongs to."""
        headers = message.trace_headers
        if self._tracer is None and not headers:
            return NO_SCOPE
        parent = self._context_for_receiving(headers)
        span = self._start_receiving_span("process", message, parent, is_request=is_request)
        if span is None:
            return TraceScope(parent.otel_context)
        return TraceScope(_with_span(span, parent.otel_context), span)

    def enter_reader_trace(self, message: AgentMessage) -> None:
        """Put the current task into the trace of the message that it has read, until ``leave_reader_trace``.

        This serves ``async for message in agent``, where no ``with`` block can surround the handling.
        """
        headers = message.trace_headers
        if not (headers or self.applies()):
            return
        _BEFORE_READING.set(_current_context())
        parent = self._context_for_receiving(headers)
        span = self._start_receiving_span("receive", message, parent, is_request=False)
        if span is not None:
            span.end()
            context.attach(_with_span(span, parent.otel_context))
        else:
            context.attach(parent.otel_context)

    def leave_reader_trace(self) -> None:
        """Restore the context that the current task had before ``enter_reader_trace``, if it has entered a trace."""
        before = _BEFORE_READING.get()
        if before is not None:
            context.attach(before)
            _BEFORE_READING.set(None)

    def _context_for_receiving(self, headers: TraceHeaders) -> _ReceivingContext:
        """Return what messages with these headers share. The last result is cached."""
        cached = self._last_received
        if cached is None or cached.headers != headers:
            found = _parse_sole_traceparent(headers)
            if found is None:
                # Arbitrary headers need OpenTelemetry's propagators, which are slow.
                otel_context = _context_of(headers)
                is_dropped = self._is_dropped(trace.get_current_span(otel_context))
            else:
                # For a lone ``traceparent``, only the flags are needed now.
                otel_context = context.Context({_SPAN_KEY: _lazy_parent_span(headers)})
                _, _, flags = found.groups()
                is_dropped = self._sampler_follows_parents and not int(flags, 16) & SAMPLED
            cached = self._last_received = _ReceivingContext(headers, otel_context, is_dropped)
        return cached

    def failed(self, error: BaseException) -> None:
        """Record the exception that the handler of the current span has raised."""
        if self._tracer is not None:
            _record_error(trace.get_current_span(), error)

    # -- traces of other work than messages ----------------------------------------------------------------------------

    @contextmanager
    def continuing(self, headers: Mapping[str, str]) -> Iterator[None]:
        """Continue an outside trace, such as an HTTP request's, within this block. See ``_is_in_other_trace``."""
        headers = _normalized(headers)
        if "traceparent" in headers:
            self.follow()
        if not self.is_on or _is_in_other_trace(headers):
            yield
            return
        with TraceScope(_context_of(headers)):
            yield

    def work(
        self, name: str, headers: Mapping[str, str] | None = None, **attributes: str
    ) -> AbstractContextManager[None]:
        """Return a scope that traces other work than a message, such as a job's step. Tracing may be off.

        The span continues the trace of ``headers``: a new one if they are empty, the current one if they are None.
        """
        if headers:
            self.follow()
        return self._traced_work(name, headers, attributes) if self.is_on else NO_SCOPE

    @contextmanager
    def _traced_work(self, name: str, headers: Mapping[str, str] | None, attributes: dict[str, str]) -> Iterator[None]:
        otel_context = _current_context() if headers is None else _context_of(headers)
        span = None
        if self._tracer is not None:
            span = self._tracer.start_span(
                name, otel_context, attributes={f"zmesh.{k}": v for k, v in attributes.items()}
            )
            otel_context = _with_span(span, otel_context)
        with TraceScope(otel_context, span):
            yield

    # -- which trace a message belongs to ------------------------------------------------------------------------------

    def trace_of(self, message_id: str) -> str:
        """The id of a message's trace, if it was recorded and is one of the last; else an empty string."""
        return self._trace_id_by_message.get(message_id, "")

    def _set_message_id(self, span: Span, message_id: str) -> None:
        """Name the message in its span, and remember the span's trace for ``trace_of``."""
        span.set_attribute("messaging.message.id", message_id)
        span_context = span.get_span_context()
        if span_context.is_valid and span_context.trace_flags.sampled:
            self._trace_id_by_message.put(message_id, trace.format_trace_id(span_context.trace_id))

    # -- spans ---------------------------------------------------------------------------------------------------------

    def _start_receiving_span(
        self, operation: str, message: AgentMessage, parent: _ReceivingContext, *, is_request: bool
    ) -> Span | None:
        if self._tracer is None or parent.is_dropped:
            return None
        to = message.group if message.group is not None else message.to_agent
        kind = _SERVER if is_request else _CONSUMER
        # The operation, "process" or "receive", is also OpenTelemetry's name for its type.
        span = self._start_span(
            operation, operation, to, kind, message.payload, parent.otel_context, message.from_agent
        )
        if span is not None and span.is_recording():
            span.set_attribute("zmesh.from_node", message.sender_node or self._node_id)
            self._set_message_id(span, message.message_id)
        return span

    def _start_span(
        self,
        operation: str,
        operation_type: str,
        to: Destination,
        kind: SpanKind,
        payload: object,
        otel_context: Context,
        from_agent: int,
    ) -> Span | None:
        if self._tracer is None:
            return None
        if isinstance(to, Capability):
            to = to.name
        # The user's arguments are not validated yet. Invalid ones may be unhashable, so they bypass the cache.
        is_valid = type(from_agent) is int and (type(to) in (int, str) or to is None)
        # ``__wrapped__`` is the function without its cache.
        describe = _description if is_valid else _description.__wrapped__
        name, attributes = describe(self._node_id, operation, operation_type, to, from_agent)
        size = len(payload) if isinstance(payload, _BUFFERS) else 0
        return self._tracer.start_span(name, otel_context, kind, {**attributes, "messaging.message.body.size": size})


@lru_cache(MAX_DESCRIPTIONS)
def _description(
    node_id: str, operation: str, operation_type: str, to: int | str | None, from_agent: int
) -> tuple[str, dict[str, str]]:
    """The name of a span and its attributes, by OpenTelemetry's conventions for messaging."""
    destination = EVERYBODY if to is None else str(to)
    is_random = isinstance(to, int) and to >= FIRST_RANDOM_ID
    name = operation if is_random else f"{operation} {destination}"
    return name, {
        "messaging.system": "zmesh",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation_type,
        "messaging.destination.name": destination,
        "messaging.client.id": node_id,
        "zmesh.from_agent": str(from_agent),
    }


def _follows_parents(sampler: Any) -> bool:
    """Whether a sampler is known to drop every span whose parent is not sampled, as the SDK's default does."""
    is_of_sdk = type(sampler).__module__.startswith("opentelemetry.sdk.")
    return is_of_sdk and _FOLLOWS_PARENTS.fullmatch(sampler.get_description()) is not None


def _with_span(span: Span, otel_context: Context) -> Context:
    return context.Context({**otel_context, _SPAN_KEY: span})


def _record_error(span: Span, error: BaseException) -> None:
    if isinstance(error, CancelledError):
        # The caller has given up the request, which is no error.
        span.add_event("cancelled")
    elif not isinstance(error, GeneratorExit | StopAsyncIteration) and span.is_recording():
        kind = type(error).__name__
        span.set_attribute("error.type", kind)
        span.record_exception(error)
        span.set_status(trace.Status(trace.StatusCode.ERROR, f"{kind}: {error}"))


# -- writing and reading headers ---------------------------------------------------------------------------------------
#
# The propagators take longer than all the rest of a message. So a ``traceparent`` that stands alone is written and read
# here, unless the program has chosen other propagators.


@lru_cache(1)
def _is_w3c(propagator: TextMapPropagator) -> bool:
    return "traceparent" in propagator.fields and W3C_HEADERS.issuperset(propagator.fields)


def _headers_of(span: Span, otel_context: Context, if_unsampled: type[TraceHeaders] = dict) -> TraceHeaders | None:
    """Return the headers that continue a span's trace, or None for an invalid span.

    If they consist only of an unsampled ``traceparent``, they are an instance of ``if_unsampled``.
    """
    span_context = span.get_span_context()
    if not span_context.is_valid:
        return None
    # The shortcut applies only if the context has no baggage or other values.
    has_only_span = len(otel_context) == (1 if _SPAN_KEY in otel_context else 0)
    if has_only_span and not span_context.trace_state and _is_w3c(propagate.get_global_textmap()):
        flags = span_context.trace_flags
        parent = "00-%032x-%016x-%02x" % (span_context.trace_id, span_context.span_id, flags)  # noqa: UP031  # twice as fast
        return {"traceparent": parent} if flags & SAMPLED else if_unsampled(traceparent=parent)
    headers: TraceHeaders = {}
    propagate.inject(headers, _with_span(span, otel_context))
    return limited(headers) or None


@lru_cache(MAX_DESCRIPTIONS)
def classes_header(classes: str) -> TraceHeaders | None:
    """Return the headers that name the classes of a typed event, or None if there are no classes.

    The result is cached, because messages share a record group only if their headers are the same object.
    """
    return {CLASSES_HEADER: classes} if classes else None


def _parse_sole_traceparent(headers: Mapping[str, str]) -> re.Match[str] | None:
    """Parse the ``traceparent`` if it is the only header, and the default propagators are in use."""
    if len(headers) != 1:
        return None
    found = _TRACEPARENT.fullmatch(headers.get("traceparent", ""))
    if found is None or not _is_w3c(propagate.get_global_textmap()):
        return None
    return found


def _context_of(headers: Mapping[str, str]) -> Context:
    """Return an OpenTelemetry context whose current span is the remote parent that the headers describe."""
    if (found := _parse_sole_traceparent(headers)) is None:
        return propagate.extract(headers, context.Context()) if headers else context.Context()
    trace_id, span_id, flags = found.groups()
    parent = trace.SpanContext(int(trace_id, 16), int(span_id, 16), True, trace.TraceFlags(int(flags, 16)))
    return context.Context({_SPAN_KEY: trace.NonRecordingSpan(parent)})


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
    """Whether the current trace takes precedence over ``headers``.

    A span that this program has started always does. A remote caller's span does only if the headers have no
    ``traceparent``.
    """
    current = trace.get_current_span().get_span_context()
    return current.is_valid and not (current.is_remote and "traceparent" in headers)


# -- importing OpenTelemetry -------------------------------------------------------------------------------------------


def _import_api() -> None:
    """Import what this module uses of OpenTelemetry. Raises ``ImportError``."""
    global context, propagate, trace
    from opentelemetry import context, propagate, trace

    _bind_api_names()


@cache
def _bind_api_names() -> None:
    """Look up once what each message needs."""
    # These globals take the place of imports.
    global _current_context, _lazy_parent_span, _SPAN_KEY, _CLIENT, _SERVER, _PRODUCER, _CONSUMER
    _current_context = _fastest_context_getter()
    # OpenTelemetry keeps the key private. It is the only key of an empty context to which a span was added.
    (_SPAN_KEY,) = trace.set_span_in_context(trace.INVALID_SPAN, context.Context())
    kinds = trace.SpanKind
    _CLIENT = kinds.CLIENT
    _SERVER = kinds.SERVER
    _PRODUCER = kinds.PRODUCER
    _CONSUMER = kinds.CONSUMER
    _lazy_parent_span = _define_lazy_parent_span()


def _fastest_context_getter() -> Callable[[], Context]:
    """Return an equivalent of ``context.get_current``, whose two Python calls would make each message 10 % slower."""
    # ``get_current`` only reads a context variable. The variable is private, but the token of ``attach`` refers to it.
    token = context.attach(context.get_current())
    context.detach(token)
    variable = getattr(token, "var", None)
    return variable.get if isinstance(variable, ContextVar) else context.get_current


def _define_lazy_parent_span() -> Callable[[TraceHeaders], Span]:
    """Define the class only now, because its base class comes from OpenTelemetry."""

    class LazyParentSpan(trace.NonRecordingSpan):
        """The parent span that trace headers describe. They are parsed on first use, which few handlers need."""

        def __init__(self, headers: TraceHeaders) -> None:
            self._headers = headers

        @cached_property
        def _span_context(self) -> SpanContext:
            return trace.get_current_span(_context_of(self._headers)).get_span_context()

        def get_span_context(self) -> SpanContext:
            return self._span_context

        def __repr__(self) -> str:
            return f"NonRecordingSpan({self._span_context!r})"

    return LazyParentSpan
