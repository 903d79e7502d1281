"""The outbox: where everything that is sent to a peer, or within this node, is appended and numbered.

``Agent.send`` appends a payload to an ``Outbox``, and ``next_record`` is its number. One flush in each iteration of the
event loop sends all that was appended: a ``Link`` sends it as one frame, ``LocalOutbox`` to the mailboxes of this node.

This is the hot path. ``Agent.send`` touches the attributes of an outbox directly, because a method call would cost as
much as the rest of the send. ``Outbox.append`` is the same code as a method, and shows which invariants must hold.

``ReceivedMessage``, which handlers get, refers to the outbox for its answers. That class, ``Origin`` and
``StreamState`` must stay here: if a job's step returns a message, the stored history names their module.
"""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from asyncio import Future
from collections.abc import Awaitable, Callable
from copy import copy
from functools import partial
from math import inf
from typing import Any, ClassVar, Final, Protocol

from msgspec import Struct, field
from msgspec.structs import astuple, replace

from zmesh.base.limits import (
    ANSWERS_IN_FRAME,
    FRAME_BYTES,
    INLINE_BYTES,
    LAST_CHUNK_BYTES,
    RECORD_OVERHEAD_BYTES,
)
from zmesh.base.model import AgentMessage, Capability, Encoding, MessagePriority, MessageType
from zmesh.base.process.loop import LoopThread
from zmesh.errors import MessageTooLarge
from zmesh.messaging.kept_work import ASK_AFTER_BYTES, KeptRun, KeptWork
from zmesh.messaging.protocol.backpressure import FullMailbox
from zmesh.messaging.protocol.control_codec import AskWaiting, ControlMessage
from zmesh.messaging.protocol.frames import (
    ADDRESS_FIELDS,
    SEALED,
    TRACEPARENT_CHARS,
    EncodedRecordGroup,
    JobRecordGroup,
    Kind,
    MultiTraceRecordGroup,
    RecordGroup,
    TracedRecordGroup,
    TraceHeaders,
    checked_progress,
    encode,
    encode_failure,
    extended,
    trace_of,
)
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.protocol.streams import StreamSource
from zmesh.messaging.tracing import CLASSES_HEADER, UnsampledTrace
from zmesh.messaging.validation import SendOptions
from zmesh.messaging.waiters import SendQueue, WaitingSender, wake_all

# A label is the message id and the time (ms since the epoch) that a user gave a message.
Label = tuple[str, int]
LABEL_OVERHEAD_BYTES: Final = 12  # A frame needs this much for the timestamp and the header of the id.
TRACE_OVERHEAD_BYTES: Final = 64  # The names of the trace headers, and their own record group, need this much.
GROUP_OVERHEAD_BYTES: Final = 37  # No header of a record group is longer.
# With more consecutive messages on one route, a separate record group is cheaper than interleaving.
MAX_INTERLEAVED_RUN: Final = 4
# Nobody waits for records of these kinds, so ``StreamCoalescer`` may hold them back for a moment.
COALESCED_KINDS: Final = frozenset((Kind.MESSAGE, Kind.QUEUED))
# Records of these kinds go to an agent's mailbox.
MAILBOX_KINDS: Final = frozenset((Kind.MESSAGE, Kind.REQUEST, Kind.STREAM, Kind.QUEUED))
# Each record of these kinds has a *correlation*: the number of the request that it is about. A STREAM record is itself
# a request, so the wire format uses its correlation for the offset at which the stream begins.
CORRELATED_KINDS: Final = frozenset(
    (Kind.REPLY, Kind.FAILURE, Kind.CANCEL, Kind.STREAM, Kind.ITEM, Kind.PROGRESS, Kind.CREDIT, Kind.WATCH)
)
# These enum members are looked up once, because the hot path uses them.
MESSAGE = Kind.MESSAGE
INTERLEAVED = Kind.INTERLEAVED
WATCH = Kind.WATCH
NORMAL = MessagePriority.NORMAL
HIGH = MessagePriority.HIGH
CRITICAL = MessagePriority.CRITICAL
BYTES = Encoding.BYTES


class Route(Struct, eq=False):
    """The fields that all records of a record group share.

    A route is resolved once, and cached until the mesh changes.
    """

    outbox: Outbox
    kind: Kind
    to_agent: int
    from_agent: int
    message_type: int
    priority: int
    ttl_ms: int
    trace: TraceHeaders | None = None
    encoding: Encoding = BYTES
    is_job_work: bool = False
    options: SendOptions | None = None  # The route of an agent's messages was made from these options.
    capability: Capability | None = None  # The records were sent to this, and ``to_agent`` was chosen for it.
    # While the route has an open record group, senders append to this list of it.
    payloads: list[bytes] | None = None

    def copy(self) -> Route:
        """A route with the same fields, and without an open record group."""
        return replace(self, payloads=None)

    @property
    def mailbox(self) -> int | None:
        """The agent whose mailbox the records go to; None for answers."""
        return self.to_agent if self.kind in MAILBOX_KINDS else None


class _RouteWithoutMailbox(Route):
    """A route that names no mailbox, so that its messages wait only for credit, and never for a full mailbox."""

    @property
    def mailbox(self) -> None:
        return None


def message_route(
    outbox: Outbox,
    from_agent: int,
    to: int,
    options: SendOptions,
    trace: TraceHeaders | None,
    capability: Capability | None = None,
) -> Route:
    """The route of an agent's messages with these options. ``capability`` is what ``to`` was chosen for, if any."""
    outbox.has_carried_messages = True
    # On the wire, adding ``SEALED`` to the type marks a message as end-to-end encrypted.
    message_type = options.message_type + SEALED if options.is_sealed else options.message_type
    priority = options.priority
    ttl_ms = options.ttl_ms
    encoding = options.encoding
    is_job_work = False
    return Route(
        outbox,
        MESSAGE,
        to,
        from_agent,
        message_type,
        priority,
        ttl_ms,
        trace,
        encoding,
        is_job_work,
        options,
        capability,
    )


def answer_route(outbox: Outbox, kind: Kind, to_agent: int, from_agent: int, priority: int = NORMAL) -> Route:
    """The route of answers: ``kind`` is REPLY, FAILURE, ITEM or PROGRESS."""
    ttl_ms = 0
    return Route(outbox, kind, to_agent, from_agent, MessageType.RESPONSE, priority, ttl_ms)


class OpenRequest(Struct, eq=False):
    """A request that waits for its answer."""

    future: Future[AgentMessage]
    route: Route
    deadline: float  # The deadline is measured by the node's clock.
    timeout_s: float
    # The record's number is 0 while the request is being gathered. See ``Outbox.add_request``.
    number: int = 0
    offset: int | None = None  # A stream begins at this item.
    # The *options* of a request are the (kind, payload) of extra records that follow it: WATCH asks for keepalives, and
    # CREDIT allows the first items of a stream.
    options: tuple[tuple[Kind, bytes], ...] = ()


class DeliveryProgress(Protocol):
    """Where a ``Receipt`` gets its answers: an outbox, a topic, or a durable message."""

    receipt_prefix: str

    def is_sent(self, number: int) -> bool:
        """Whether the message has left."""

    def sent(self, number: int) -> Awaitable[None]:
        """Wait until the message has left."""

    def is_acknowledged(self, number: int) -> bool:
        """Whether every receiving node has the message."""

    def acknowledged(self, number: int) -> Awaitable[None]:
        """Wait until every receiving node has the message."""

    def handled(self, number: int) -> Awaitable[None]:
        """Wait until a handler has returned."""

    def cause_of(self, number: int) -> str:
        """The cause if the message has failed, as far as this node knows; else empty."""


class _Gathering(Struct):
    """A record group that is still collecting the requests of one route."""

    route: Route
    record_group: RecordGroup
    requests: list[OpenRequest]


class Outbox(SendQueue):
    """The send buffer for one destination node, and the delivery status of the records that were sent.

    Each appended payload is a *record* with a number; ``next_record`` is the next one. Consecutive records with the
    same ``Route`` share a ``RecordGroup``, so their header is encoded once.

    The outbox is always in one of three states, and ``end_record_group`` returns it to the first:

    - Between groups: the next record starts a new record group.
    - One route is *open* (``_open_route``). Its ``payloads`` is the very list of the last record group, so a sender
      appends to it directly. Every other route has None there, and its sender calls ``open_record_group`` first.
    - Requests are being *gathered* (``_gathered``) into one record group per receiver. See ``add_request``.

    An open group can also pass from one route to the next, if it lists for each message what differs between them:
    either the *address* (receiver, sender, message type), which makes the group INTERLEAVED, or an unsampled trace.

    ``budget``, which comes from ``SendQueue``, is the number of bytes that senders may append without waiting.
    ``budget_base`` is the budget of an empty outbox, so their difference is the size of the unflushed records. They are
    flushed when they exceed ``frame_bytes``. In a burst, a link *enlarges* that limit beyond ``FRAME_BYTES``.
    """

    __slots__ = (
        "_addresses",
        "_call_soon",
        "_control_route",
        "_correlated_route",
        "_first_gathered_number",
        "_first_unaddressed",
        "_flush_scheduled",
        "_gathered",
        "_gathering_by_agent",
        "_interleaved_routes",
        "_lone_request",
        "_loop_time",
        "_open_route",
        "_route_opened_at",
        "correlations",
        "earliest_deadline",
        "full_mailboxes",
        "has_carried_messages",
        "ids",
        "is_abandoned",
        "kept",
        "loads",
        "moved",
        "moves_forgotten_below",
        "next_record",
        "origin",
        "peer_session_resets",
        "preamble",
        "receipt_prefix",
        "record_groups",
        "refused",
        "requests",
        "thread",
        "timestamps",
    )

    # Whether messages with different senders or receivers may share an INTERLEAVED record group.
    interleaves = False

    def __init__(self, loop: asyncio.AbstractEventLoop, room: int, origin: Origin, receipt_prefix: str) -> None:
        super().__init__(room)
        self.thread = LoopThread(loop)
        self._call_soon = loop.call_soon
        self._loop_time = loop.time
        self.origin = origin  # Messages from the other side have this origin.
        self.receipt_prefix = receipt_prefix  # A message's id is this prefix and its record number.

        # These records wait for the next flush.
        self.record_groups: list[RecordGroup] = []
        self._open_route: Route | None = None
        self._route_opened_at = 0  # The open route has all records from this number on.
        self.next_record = 1
        self._flush_scheduled = False
        self.preamble: Callable[[], None] | None = None  # See ``set_preamble``.
        # Beside its payloads, a record group can have these three lists, with an entry for each record. The attributes
        # refer to the newest such lists, so that senders can append to them.
        self.correlations: list[int] = []
        self.ids: list[str] = []
        self.timestamps: list[int] = []
        self.kept: KeptWork[Route] = KeptWork()
        # These messages have gone to another agent, and their receipts follow them (see ``routes/reassignment.py``).
        self.moved: dict[int, DeliveryProgress] = {}
        self.moves_forgotten_below = 0
        # The peer has left the mesh, and this outbox transmits nothing more (see ``Link.abandon``).
        self.is_abandoned = False
        # An agent has sent one-way messages here, so it may wait for one in return (see ``mailboxes/stopping.py``).
        self.has_carried_messages = False
        # ``append_control`` and ``append_for_request`` reuse their last routes.
        self._control_route: Route | None = None
        self._correlated_route: Route | None = None

        # An INTERLEAVED group lists its addresses here. A sender on the open route appends only a payload, so the list
        # can be too short. On the wire, that means that the last address repeats. The next change of route fills it up:
        #
        #     record  to  _addresses  _first_unaddressed
        #     1       A   (still an ordinary record group)
        #     2       B   A B         3
        #     3       B   A B         3
        #     4       A   A B B A     5
        self._addresses: list[int] = []
        self._first_unaddressed = 0  # The records from this number on have no entry in ``_addresses``.
        self._interleaved_routes: dict[Route, tuple[int, int, int]] = {}  # Each accepted route maps to its address.

        self.requests: dict[int, OpenRequest] = {}  # These numbered requests await their answers.
        self.earliest_deadline = inf  # No open request times out earlier.
        self._gathered: list[_Gathering] = []  # These requests have no numbers yet.
        self._first_gathered_number = 0
        self._gathering_by_agent: dict[int, _Gathering] = {}  # Only an agent's newest gathering takes more requests.

        # The remaining attributes hold what this node has learned from the other side.
        self.refused: dict[int, tuple[str, str]] = {}  # Each refused record maps to (cause, detail).
        self.full_mailboxes: dict[int, FullMailbox[WaitingSender]] = {}  # The keys are agents of the other side.
        self.loads: dict[int, int] = {}  # Agents of the other side have reported these loads with their last answers.
        # The other side has dropped its session, and the answers it owed, this many times.
        self.peer_session_resets = 0
        # ``Link`` sets this to the number of a record that arrived alone in its frame. Its reply is flushed at once.
        self._lone_request = 0

    # -- messages ------------------------------------------------------------------------------------------------------

    def set_preamble(self, send: Callable[[], None]) -> None:
        """Call ``send`` once, just before the next record is added, so that ``send`` can add records ahead of it.

        STATE records do not trigger this *preamble*, because only some of them need it. For those that do, the sender
        calls ``send_preamble`` itself.
        """
        self.end_record_group()  # The hot paths append to an open record group without a check.
        self.preamble = send

    def send_preamble(self) -> None:
        send = self.preamble
        self.preamble = None
        if send is not None and self.closed is None:
            send()

    def append(self, route: Route, payload: bytes, correlation: int | None = None) -> int:
        """Add a record of at most ``INLINE_BYTES``, and return its number. The caller has checked that there is budget.

        Only records of the ``CORRELATED_KINDS`` have a ``correlation``.
        """
        payloads = route.payloads
        if payloads is None:
            payloads = self.open_record_group(route)
        payloads.append(payload)
        number = self.next_record
        self.next_record = number + 1
        self.budget = budget = self.budget - len(payload) - RECORD_OVERHEAD_BYTES
        is_full = self.budget_base - budget > self.frame_bytes
        if correlation is not None:
            self.correlations.append(correlation)
            is_full = is_full or len(payloads) >= ANSWERS_IN_FRAME
        if is_full:
            self.flush()
        return number

    async def append_with_credit(self, route: Route, payload: bytes, label: Label | None = None) -> int:
        """Add a message of any size once there is credit, even if its mailbox is full. Returns its number."""
        if len(payload) > INLINE_BYTES:
            route_fields = astuple(route.copy())
            return await self.send_large(_RouteWithoutMailbox(*route_fields), payload, label)
        await self.wait_for_room(len(payload), route.priority)
        if label is not None:
            return self.append_labelled(route, payload, label)
        return self.append(route, payload)

    def pass_turn(self, to_agent: int) -> None:
        """Let the next senders use the room for which one has waited, because its message goes elsewhere."""
        if to_agent in self.full_mailboxes:
            wake_all(self.full_mailboxes[to_agent].give_back())
        self.wake_waiters(self.budget)

    def append_labelled(self, route: Route, payload: bytes, label: Label) -> int:
        """Like ``append``, for a message with an id and a timestamp that the caller chose.

        The other messages of its route must have them too.
        """
        if route.payloads is None:
            self.end_record_group()  # The open record group may have no labels, so it must not be continued.
            self.open_record_group(route)
            self.ids = self.record_groups[-1].ids = []
            self.timestamps = self.record_groups[-1].timestamps = []
        message_id, timestamp = label
        self.ids.append(message_id)
        self.timestamps.append(timestamp)
        self.budget -= len(message_id.encode()) + LABEL_OVERHEAD_BYTES
        return self.append(route, payload)

    def append_control(self, control: ControlMessage) -> None:
        """Send the other node a control message, even without credit: they are small, and some of them bring credit."""
        route = self._control_route
        if route is None:
            route = self._control_route = Route(
                self, Kind.CONTROL, to_agent=0, from_agent=0, message_type=0, priority=0, ttl_ms=0
            )
        self.append(route, encode(control))

    # -- requests ------------------------------------------------------------------------------------------------------

    def add_request(self, request: OpenRequest, payload: bytes) -> None:
        """Add a request of at most ``INLINE_BYTES``. The caller has checked that there is budget.

        There are two cases, both inlined because they run for each request:

        - No other request waits for an answer. This one is numbered and sent at once.
        - Otherwise it is gathered. More are likely to follow in this tick of the loop, and a frame of its own would
          cost more than the delay. (Requests sent one by one are answered one by one, and never share a frame again.)
        """
        if self.preamble is not None:
            self.send_preamble()
        route = request.route
        self.budget -= len(payload) + RECORD_OVERHEAD_BYTES
        is_only_request = not self.requests and not self._gathered
        if is_only_request:
            if self._open_route is not None:
                self.end_record_group()
            record_group = self._add_record_group(route)
            record_group.payloads.append(payload)
            if record_group.correlations is not None:  # The request opens a stream.
                record_group.correlations.append(request.offset or 0)
            self.next_record += 1
            self.add_numbered_request(request, self.next_record - 1)
            self.flush_soonest()
            return

        # A record group for a single request costs both nodes more than the request itself, so requests are gathered by
        # receiver. Requests to the agents A, B, A become the groups [A, A] and [B]. A record's number is its position,
        # so they are numbered n, n + 2, n + 1, and a third request to A would move B again. ``next_record`` therefore
        # only counts them here. ``_number_gathered`` numbers them at the flush, or before any other record is added.
        # The requests to one agent keep their order, and no request overtakes a record of another kind.
        gathering = self._gathering_by_agent.get(route.to_agent)
        if gathering is None or gathering.route is not route:
            if not self._gathered:
                self.end_record_group()
                self._first_gathered_number = self.next_record
            gathering = _Gathering(route, self._add_record_group(route), [])
            self._gathering_by_agent[route.to_agent] = gathering
            self._gathered.append(gathering)
            self.schedule_flush()
        record_group = gathering.record_group
        record_group.payloads.append(payload)
        gathering.requests.append(request)
        self.next_record += 1
        if request.options:  # Count the WATCH and CREDIT records that ``_number_gathered`` will add.
            self.next_record += len(request.options)
            # Charge each option's overhead, and as much again as an estimate of its small payload.
            self.budget -= len(request.options) * 2 * RECORD_OVERHEAD_BYTES
            if record_group.correlations is not None:  # The request opens a stream, and every stream has options.
                record_group.correlations.append(request.offset or 0)

    def add_numbered_request(self, request: OpenRequest, number: int) -> None:
        """Add a request whose record has just got its number, as by ``send_large``."""
        request.number = number
        self.requests[number] = request
        for kind, payload in request.options:
            self.append_for_request(kind, request.route, number, payload)

    def ensure_numbered(self, request: OpenRequest) -> int:
        """Return the number of a request's record. If it has none yet, end the gathering, which assigns it."""
        if not request.number:
            self.end_record_group()
        return request.number

    def _number_gathered(self) -> None:
        """Number the requests that were gathered, and add their options behind them."""
        number = self._first_gathered_number
        open_requests = self.requests
        for gathering in self._gathered:
            for request in gathering.requests:
                request.number = number
                open_requests[number] = request
                number += 1
        has_options = number < self.next_record  # ``add_request`` has counted their records too.
        if has_options:
            for gathering in self._gathered:
                self._add_options(gathering.requests)
        self._gathered.clear()
        self._gathering_by_agent.clear()

    def _add_options(self, requests: list[OpenRequest]) -> None:
        """Add the WATCH and CREDIT records of numbered requests that share a route."""
        route = requests[0].route
        for kind in (WATCH, Kind.CREDIT):
            payloads: dict[int, bytes] = {}  # The key is the request's number.
            for request in requests:
                for option, payload in request.options:
                    if option is kind:
                        payloads[request.number] = payload
            if payloads:
                fields = route.to_agent, route.from_agent, route.message_type, route.priority
                ttl_ms = 0
                option_payloads = list(payloads.values())
                correlations = list(payloads)
                self.record_groups.append(RecordGroup(kind, *fields, ttl_ms, option_payloads, correlations))

    # -- answers, and other records about a request --------------------------------------------------------------------

    def append_reply(self, route: Route, correlation: int, payload: bytes, priority: int = CRITICAL) -> None:
        """Answer the request numbered ``correlation``. Answers may overdraw the credit, because a requester waits.

        On a congested path, they are sent later, in the order of ``priority``, which is that of their requests.
        """
        size = len(payload)
        if size > INLINE_BYTES or self.budget <= 0:
            self.send_answer(route, payload, correlation, priority)
            return
        # The rest is ``append``, inlined to save a call for each reply.
        payloads = route.payloads
        if payloads is None:
            payloads = self.open_record_group(route)
        payloads.append(payload)
        self.correlations.append(correlation)
        self.next_record += 1
        self.budget = budget = self.budget - size - RECORD_OVERHEAD_BYTES
        is_full = self.budget_base - budget > self.frame_bytes or len(payloads) >= ANSWERS_IN_FRAME
        if is_full or correlation == self._lone_request:
            self.flush()

    async def send_item(self, route: Route, payload: bytes, correlation: int) -> None:
        """Add an item of a stream, of any size, when there is credit. Raises ``PeerLost``."""
        if len(payload) > INLINE_BYTES:
            await self.send_large(route, payload, correlation=correlation)
            return
        await self.wait_for_room(len(payload), route.priority)
        self.append(route, payload, correlation)

    def append_for_request(self, kind: Kind, route: Route, number: int, payload: bytes = b"") -> None:
        """Send a record about request ``number`` to the receiver of its ``route``, even without credit."""
        self._append_correlated(kind, route.to_agent, route.from_agent, route.priority, number, payload)

    def append_progress(self, message: ReceivedMessage, payload: bytes = b"") -> None:
        """Notify the requester that its request is being worked on, even without credit."""
        self._append_correlated(
            Kind.PROGRESS,
            message.from_agent,
            message.to_agent or 0,
            priority=1,  # NORMAL
            number=message._number,
            payload=payload,
        )

    def _append_correlated(
        self, kind: Kind, to_agent: int, from_agent: int, priority: int, number: int, payload: bytes
    ) -> None:
        if self.closed is not None:
            return
        route = self._correlated_route
        fields = (kind, to_agent, from_agent, priority)
        if route is None or (route.kind, route.to_agent, route.from_agent, route.priority) != fields:
            message_type = MessageType.RESPONSE if kind is Kind.PROGRESS else MessageType.QUERY
            route = self._correlated_route = Route(self, kind, to_agent, from_agent, message_type, priority, 0)
        self.append(route, payload, number)

    def reject_if_too_large(self, route: Route, size: int, correlation: int, max_bytes: int) -> bool:
        """Whether an answer is too large to be sent. If so, the requester gets ``MessageTooLarge``."""
        if size > max_bytes:
            failure = answer_route(self, Kind.FAILURE, route.to_agent, route.from_agent)
            text = f"the reply has {size} bytes, but max_message_bytes is {max_bytes}"
            self.append_reply(failure, correlation, encode_failure(MessageTooLarge.__name__, text))
        return size > max_bytes

    # -- record groups -------------------------------------------------------------------------------------------------

    def open_record_group(self, route: Route) -> list[bytes]:  # noqa: C901  # Splitting this hot path would add calls.
        """End the open record group, start one for ``route``, and return the list to append payloads to.

        In two cases, the open group is continued instead, which saves a header: the routes differ only in an unsampled
        trace (``_extend_with_trace``), or only in their addresses (``_interleave``). A new group schedules a flush.
        """
        if self.preamble is not None and route.kind is not Kind.STATE:
            self.send_preamble()
        previous = self._open_route
        if previous is not None and previous.capability is not None:
            self._keep_open_run(previous)
        self._route_opened_at = self.next_record

        if previous is not None:
            previous.payloads = None
            if previous.capability is not route.capability and previous.to_agent == route.to_agent:
                pass  # In a shared group, their messages would form one batch, which can only be returned as a whole.
            elif route in self._interleaved_routes and self.next_record == self._first_unaddressed:
                # The route returns to an INTERLEAVED group in which no address is missing. It has passed the checks of
                # ``_interleave`` before, so just address the record that the caller is about to append.
                self._addresses += self._interleaved_routes[route]
                self._first_unaddressed = self.next_record + 1
                self._open_route = route
                payloads = route.payloads = self.record_groups[-1].payloads
                return payloads
            elif type(route.trace) is UnsampledTrace:
                shared = self._extend_with_trace(previous, route)
                if shared is not None:
                    return shared
            elif route.kind is MESSAGE and previous.kind is MESSAGE and self.interleaves:
                shared = self._interleave(route)
                if shared is not None:
                    return shared
        elif self._gathered:
            self._number_gathered()
        payloads = route.payloads = self._add_record_group(route).payloads
        self._open_route = route
        if self._interleaved_routes:  # They were accepted for an earlier record group.
            self._interleaved_routes.clear()
        if not self._flush_scheduled:
            if route.kind in COALESCED_KINDS and route.priority < HIGH:
                self.flush_later()
            else:
                self.schedule_flush()
        return payloads

    def _add_record_group(self, route: Route) -> RecordGroup:
        """Append an empty record group, of the smallest class that has all the fields that the route needs."""
        kind = route.kind
        trace = route.trace
        group_class: Any = RecordGroup
        if route.encoding is not BYTES:
            group_class = EncodedRecordGroup
        elif trace is not None:
            group_class = MultiTraceRecordGroup if type(trace) is UnsampledTrace else TracedRecordGroup
        record_group = group_class(
            kind, route.to_agent, route.from_agent, route.message_type, route.priority, route.ttl_ms, []
        )
        if group_class is EncodedRecordGroup:
            record_group.encoding = route.encoding
        if route.is_job_work:
            record_group = extended(record_group, JobRecordGroup, is_job_work=True)
        if kind in CORRELATED_KINDS:
            record_group.correlations = self.correlations = []
        if trace is not None:
            record_group.trace = trace
            self.budget -= len("".join(trace.values()).encode(errors="replace")) + TRACE_OVERHEAD_BYTES
        # Headers are counted only in an enlarged frame, which they could push over the transport's size limit.
        if self.frame_bytes > FRAME_BYTES:
            self.budget -= GROUP_OVERHEAD_BYTES
        self.record_groups.append(record_group)
        return record_group  # type: ignore[no-any-return]  # one of these classes

    def end_record_group(self) -> None:
        """Let the next record start a new record group."""
        if self._open_route is not None:
            if self._open_route.capability is not None:
                self._keep_open_run(self._open_route)
            self._open_route.payloads = None
            self._open_route = None
        elif self._gathered:
            self._number_gathered()

    def take_record_groups(self) -> list[RecordGroup]:
        """Return the record groups that were appended since the last call."""
        # ``end_record_group`` is inlined here, to save a call for each frame.
        if self._open_route is not None:
            if self._open_route.capability is not None:
                self._keep_open_run(self._open_route)
            self._open_route.payloads = None
            self._open_route = None
        elif self._gathered:
            self._number_gathered()
        record_groups = self.record_groups
        self.record_groups = []
        if self._addresses:  # An idle link must not keep these alive.
            self._addresses = []
            self._interleaved_routes.clear()
        return record_groups

    # -- keeping messages to capabilities ------------------------------------------------------------------------------

    def _keep_open_run(self, route: Route) -> None:
        """Keep the messages that were appended since ``route`` was opened. They are the last of the record group."""
        count = self.next_record - self._route_opened_at
        if count:
            group = self.record_groups[-1]
            self.keep(route, group.payloads[-count:], group.ids, group.timestamps)

    def keep(
        self, route: Route, payloads: list[bytes], ids: list[str] | None = None, timestamps: list[int] | None = None
    ) -> None:
        """Keep the latest records, which go to a capability. A sealed message has none in its route."""
        if route.kind is not MESSAGE:
            return  # A request is kept by its caller.
        end = self._route_opened_at = self.next_record
        kept = self.kept
        kept.add(route.to_agent, KeptRun(route, end - len(payloads), end, payloads, ids, timestamps, self._loop_time()))
        if kept.unasked_bytes > ASK_AFTER_BYTES and not kept.is_asking:
            kept.is_asking = True
            self._call_soon(self.ask_waiting)

    def ask_waiting(self) -> None:
        """Ask the other side which of the messages so far still wait in its mailboxes."""
        if self.closed is None:
            self.kept.is_asking = True
            self.end_record_group()
            self.kept.unasked_bytes = 0
            self.send_behind_messages(AskWaiting(self.next_record))

    # -- several routes in one record group ----------------------------------------------------------------------------

    def _interleave(self, route: Route) -> list[bytes] | None:
        """Continue the open record group with the address of ``route``, if possible. Returns its payloads if so.

        Messages cannot be gathered by receiver like requests, because they keep their order even across agents.
        """
        record_group = self.record_groups[-1]
        needs_own_header = route.ttl_ms or route.trace is not None or route.message_type >= SEALED
        if needs_own_header or route.priority != record_group.priority or route.encoding is not record_group.encoding:
            return None
        if record_group.kind is not INTERLEAVED and not self._make_interleaved(record_group):
            return None
        unaddressed_count = self.next_record - self._first_unaddressed
        if unaddressed_count >= MAX_INTERLEAVED_RUN:
            return None
        if unaddressed_count:
            last_address = self._addresses[-ADDRESS_FIELDS:]
            self._addresses += last_address * unaddressed_count
        self._interleaved_routes[route] = route.to_agent, route.from_agent, int(route.message_type)

        # Address the record that the caller is about to append.
        self._addresses += self._interleaved_routes[route]
        self._first_unaddressed = self.next_record + 1
        self._open_route = route
        route.payloads = record_group.payloads
        return record_group.payloads

    def _make_interleaved(self, record_group: RecordGroup) -> bool:
        """Turn a short record group of plain messages into an INTERLEAVED one. Returns whether it did."""
        # The receiver charges credit by a group's average record size. In a large frame, an average across several
        # agents would be too inaccurate.
        if self.frame_bytes > FRAME_BYTES:
            return False
        needs_own_header = (
            trace_of(record_group) is not None
            or record_group.message_type >= SEALED
            or record_group.ids is not None
            or record_group.ttl_ms
        )
        if needs_own_header or len(record_group.payloads) > MAX_INTERLEAVED_RUN:
            return False
        # The group's header becomes the address of its first record.
        first_record = self.next_record - len(record_group.payloads)
        self._addresses = [record_group.to_agent, record_group.from_agent, record_group.message_type]
        self._first_unaddressed = first_record + 1
        record_group.kind = INTERLEAVED
        record_group.correlations = self._addresses  # The wire format has no separate field for addresses.
        return True

    def _extend_with_trace(self, before: Route, route: Route) -> list[bytes] | None:
        """Continue the open record group if the two routes differ only in their traces, and neither trace is sampled.

        Nobody records an unsampled trace, and its only header is ``traceparent``. The group lists one per message.
        Returns the group's list of payloads, or None if ``route`` needs a new group.
        """
        record_group = self.record_groups[-1]
        if not isinstance(record_group, MultiTraceRecordGroup):
            return None
        if type(before.trace) is not UnsampledTrace or route.trace is None:
            return None
        has_same_header = (
            before.encoding is route.encoding
            and before.to_agent == route.to_agent
            and before.from_agent == route.from_agent
            and before.message_type == route.message_type
            and before.priority == route.priority
            and before.ttl_ms == route.ttl_ms
        )
        if not has_same_header:
            return None
        if record_group.parents is None:
            record_group.parents = [before.trace["traceparent"]]
        record_group.parents.append(route.trace["traceparent"])
        self.budget -= TRACEPARENT_CHARS
        route.payloads = record_group.payloads
        self._open_route = route
        return record_group.payloads

    # -- flushing, large payloads and closing --------------------------------------------------------------------------

    def schedule_flush(self) -> None:
        """Flush once in the next tick of the loop, however often this is called."""
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._call_soon(self.flush)

    def add_to_bundle(self, route: Route, payload: bytes, correlation: int | None = None) -> int:
        """Let a large payload share a frame with others of a burst. Returns its record number, or 0 if not added.

        Only links bundle payloads, so this default adds nothing.
        """
        return 0

    @property
    def max_unchunked_bytes(self) -> int:
        """A payload up to this size is sent in one piece, so it does not wait once there is room."""
        return LAST_CHUNK_BYTES

    def flush_soonest(self) -> None:
        """Flush now. ``LocalOutbox`` waits for the next tick instead, so that no handler runs inside its sender."""
        self.flush()

    def break_reference_cycles(self) -> None:
        """Let a closed outbox be freed with its last message. A full garbage collection can be an hour away."""
        self.end_record_group()
        self.kept.clear()
        self._control_route = None
        self._correlated_route = None
        self.origin = copy(self.origin)
        self.origin.outbox = None

    def cause_of(self, number: int) -> str:
        """The cause if a record was lost or refused, as far as this node knows; empty if it was not."""
        if number in self.moved:
            return self.moved[number].cause_of(number)
        if number in self.refused:
            cause, _ = self.refused[number]
            return cause
        return LossCause.PEER_LOST if self.closed is not None and not self.is_acknowledged(number) else ""

    # -- what a link and the local outbox do differently ---------------------------------------------------------------

    @abstractmethod
    def flush_later(self) -> None:
        """Like ``schedule_flush``, for messages that may wait for further ones."""

    @abstractmethod
    def want_ack(self) -> None:
        """Keep the other side from postponing its acknowledgement of the next frame."""

    @abstractmethod
    def send_control(self, control: ControlMessage) -> None:
        """Send a control message to the node at the other end."""

    def send_optional_control(self, control: ControlMessage) -> None:
        """Send a control message whose acknowledgement no shutdown waits for."""
        self.send_control(control)

    def send_behind_messages(self, control: ControlMessage) -> None:
        """Send an optional control message that takes effect only once all earlier messages are in their mailboxes."""
        self.send_optional_control(control)

    @property
    @abstractmethod
    def unacknowledged(self) -> int:
        """How many records the other side has not acknowledged."""

    @property
    @abstractmethod
    def received_below(self) -> int:
        """All records from the other side that are numbered below this have arrived."""

    @abstractmethod
    def is_sent(self, number: int) -> bool:
        """Whether the record has left this node."""

    @abstractmethod
    async def sent(self, number: int) -> None:
        """Wait until the record has left this node. Raises ``PeerLost``."""

    @abstractmethod
    def is_acknowledged(self, number: int) -> bool:
        """Whether the other side has the record."""

    @abstractmethod
    async def acknowledged(self, number: int) -> None:
        """Wait until the other side has the record. Raises ``PeerLost``, and ``MessageFailed`` if it was refused."""

    @abstractmethod
    def request_outcome(self, number: int) -> None:
        """Ask the receiver to report when the record has been handled, or has failed."""

    @abstractmethod
    async def handled(self, number: int) -> None:
        """Wait until the record has been handled. Raises ``MessageFailed``, ``PeerLost``."""

    @abstractmethod
    def send_answer(self, route: Route, payload: bytes, correlation: int, priority: int) -> None:
        """Send an answer of any size, with or without budget."""

    @abstractmethod
    async def send_large(
        self, route: Route, payload: bytes, label: Label | None = None, correlation: int | None = None
    ) -> int:
        """Send a payload of any size, a chunk at a time as credit allows. Returns the number of its last record."""


# -- received messages -------------------------------------------------------------------------------------------------


class StreamState:
    """The receiver's state for a request: how often its requester wants keepalives, and the credit for stream items.

    It stays with the request while that waits in a mailbox, while a handler works on it, and after it was read.
    """

    __slots__ = ("interval_s", "progress_at", "source", "waiter")
    __dataclass_fields__: ClassVar[dict[str, Any]] = {}  # See ``Origin``.

    def __init__(self) -> None:
        self.interval_s = inf  # Keepalives are sent at this interval.
        self.progress_at = inf  # The next keepalive is due at this time.
        self.source = StreamSource()
        self.waiter: Future[None] | None = None  # The producer awaits this while it has no credit.

    def granted(self, items: int, size: int) -> None:
        """The requester has granted this many items and bytes of the stream."""
        if self.source.granted(items, size) and self.waiter is not None and not self.waiter.done():
            self.waiter.set_result(None)


class Origin:
    """The source of messages: one session of a node, and the group if they were published to one."""

    __slots__ = ("__weakref__", "clock", "group", "id_prefix", "is_retained", "node_id", "on_progress", "outbox")
    # msgspec takes this class for a dataclass without fields, so a received message can be encoded like any other.
    __dataclass_fields__: ClassVar[dict[str, Any]] = {}

    def __init__(
        self,
        node_id: str,
        id_prefix: str,
        group: str | None = None,
        clock: Callable[[], float] = float,
        *,
        is_retained: bool = False,
        on_progress: Callable[[int], None] | None = None,
    ) -> None:
        self.clock = clock  # Deadlines use this clock. Without deadlines, ``float`` serves as a clock that stays at 0.
        self.node_id = node_id
        self.id_prefix = id_prefix  # A message's id is this prefix and its record number.
        self.outbox: Outbox | None = None  # Answers go to this outbox.
        self.group = group
        self.is_retained = is_retained  # Retained messages were published before their receiver joined.
        self.on_progress = on_progress  # A durable message reports its progress by calling this with its number.


class ReceivedMessage(AgentMessage, gc=False, omit_defaults=True):
    """An ``AgentMessage`` from another agent: the object that handlers get.

    The private fields say where the message came from and how to answer it. What all messages of a session have in
    common is in one shared ``Origin``, which keeps each message cheap to create.

    The fields are private to zmesh, not to this module: mailboxes use them directly, to save calls for each message.
    Do not rename or alias them. If a message is an argument of a job's step, the stored history depends on their names.
    For that reason, two fields keep a different stored name, with ``field(name=...)``.
    """

    _origin: Origin | None = None
    _number: int = 0
    # A request that was read by iteration keeps its outbox here until it is answered.
    _reply_to: Outbox | None = field(default=None, name="_answers_to")
    _deadline: float | None = None  # A request's deadline is measured by the clock of its origin.
    _is_cancelled: bool = False
    _key: str = ""
    _group: str | None = None  # Only a message to one member of a queue group names its group here.
    _is_stream: bool = False
    _offset: int = 0  # The requester of a stream already has this many items.
    _stream_state: StreamState | None = field(default=None, name="_response_options")
    _trace: TraceHeaders | None = None

    @property
    def sender_node(self) -> str | None:
        """The authenticated ``node_id`` the message came from."""
        return self._origin.node_id if self._origin is not None else None

    @property
    def group(self) -> str | None:
        """The group the message was published to, or None."""
        return self._origin.group if self._origin is not None and self._group is None else self._group

    @property
    def remaining_s(self) -> float | None:
        if self._deadline is None or self._origin is None:
            return None
        return max(0.0, self._deadline - self._origin.clock())

    @property
    def is_cancelled(self) -> bool:
        return self._is_cancelled or self.remaining_s == 0

    @property
    def key(self) -> str:
        """The key it was published with, or ""."""
        return self._key

    @property
    def retained(self) -> bool:
        """Whether it was published before this agent joined the group."""
        return self._origin is not None and self._origin.is_retained

    @property
    def is_durable(self) -> bool:
        return self._origin is not None and self._origin.on_progress is not None

    @property
    def is_stream(self) -> bool:
        return self._is_stream

    @property
    def offset(self) -> int:
        return self._offset

    @property
    def trace_headers(self) -> dict[str, str]:
        return {} if self._trace is None else {k: v for k, v in self._trace.items() if k != CLASSES_HEADER}

    @property
    def classes(self) -> str:
        # The class names of a typed event are sent among the trace headers, although they belong to no trace.
        return "" if self._trace is None else self._trace.get(CLASSES_HEADER, "")

    def open_stream_state(self) -> StreamState:
        """Internal. Return the request's stream state, which is created on first use."""
        if self._stream_state is None:
            self._stream_state = StreamState()
        return self._stream_state

    def __reduce__(self) -> tuple[Callable[..., AgentMessage], tuple[object, ...]]:
        fields = (getattr(self, name) for name in AgentMessage.__struct_fields__)
        return AgentMessage, tuple(bytes(value) if isinstance(value, memoryview) else value for value in fields)

    async def progress(self, fraction: float | None = None, text: str = "") -> None:
        if self._origin is None:
            await super().progress(fraction, text)
            return
        payload = checked_progress(fraction, text)
        if self._origin.on_progress is not None:
            self._origin.on_progress(self._number)
        outbox = self._origin.outbox  # Durable and published messages have none.
        if outbox is not None and outbox.closed is None:
            outbox.thread.check()
            if outbox.budget <= 0:
                await outbox.wait_for_room(len(payload), self.priority)
            outbox.append_progress(self, payload)

    def __repr__(self) -> str:
        return (
            f"AgentMessage(from_agent={self.from_agent}, to_agent={self.to_agent}, payload={_abridged(self.payload)}, "
            f"message_type={self.message_type.name}, message_id={self.message_id!r}, sender_node={self.sender_node!r})"
        )


class DurableMessage(ReceivedMessage, gc=False):
    """A received durable message. The two fields are in a subclass, so that other messages stay small."""

    _durable_id: str = ""
    _attempt: int = 1

    @property
    def durable_id(self) -> str:
        return self._durable_id

    @property
    def attempt(self) -> int:
        return self._attempt

    def __reduce__(self) -> tuple[Callable[..., AgentMessage], tuple[object, ...]]:
        # A copy keeps its durable id, so that ``once`` also works in a pool of processes.
        _, fields = super().__reduce__()
        return partial(DurableMessage, _durable_id=self._durable_id, _attempt=self._attempt), fields


def _abridged(payload: bytes) -> str:
    return repr(payload) if len(payload) <= 40 else f"{payload[:32]!r}... {len(payload)} bytes"
