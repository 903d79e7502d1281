"""Tracks a node's outgoing requests until they are answered or time out.

Each open request is stored in the outbox that sent it, keyed by record number. Matching a reply takes one dictionary
lookup. Requests have no individual timers. Instead, each outbox remembers its earliest deadline, and is scanned for
expired requests at that time. Under steady load, there is one scan per timeout period, at about 50 ns per request.

A handler inherits its caller's deadline. Each request carries its remaining time as a duration, so clocks need not
agree. The receiving node stores the deadline in the context variable ``DEADLINE``. That deadline limits every request
that the handler or its tasks make. The variable costs 0.25 us per request. It is not set for synchronous handlers,
because they cannot await a reply.
"""

from __future__ import annotations

import asyncio
import logging
from asyncio import Future
from collections import deque
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar
from math import ceil, inf
from typing import Final, TypeVar

from zmesh.base.agent_names import AgentNames
from zmesh.base.limits import MAX_TTL_MS
from zmesh.base.model import AgentMessage
from zmesh.base.process.timers import TimerGroup, Timers
from zmesh.base.process.tracebacks import set_remote_traceback
from zmesh.base.public import exported_from
from zmesh.base.statistics import Counters, DurationCounter
from zmesh.errors import (
    AgentExists,
    HandlerFailed,
    InvalidArguments,
    MailboxFull,
    MinorityPartition,
    NetworkError,
    PeerLost,
    ProtocolViolation,
    Refused,
    RequestTimeout,
    StoreFull,
    UnknownAgent,
)
from zmesh.messaging.outbox import OpenRequest, Outbox, ReceivedMessage, Route
from zmesh.messaging.protocol.frames import (
    Kind,
    Progress,
    RecordGroup,
    decode_failure,
    decode_progress,
    encode_credit,
    encode_watch,
    failure_details,
    failure_traceback,
)
from zmesh.messaging.protocol.progress import OnProgress
from zmesh.messaging.protocol.streams import StreamSink
from zmesh.messaging.received import received_messages

logger = logging.getLogger("zmesh.requests")
TOO_LATE: Final = (
    "the deadline of the request that this handler is processing has passed, so its caller is no longer waiting"
)
# A gateway reports this error type if it loses the external worker that runs a call. The caller gets ``PeerLost``.
EXTERNAL_WORKER_LOST: Final = "ExternalWorkerLost"
# A node replies with one of these error types if it cannot deliver a request. ``REFUSED`` means a policy violation.
MAILBOX_FULL: Final = "MailboxFull"
UNKNOWN_AGENT: Final = "UnknownAgent"
REFUSED: Final = "Refused"
AGENT_EXISTS: Final = "AgentExists"
# An error type with this prefix is the caller's fault, and does not count as a failure of the agent.
EXPECTED: Final = "expected:"
INVALID_ARGUMENTS: Final = f"{EXPECTED}zmesh.InvalidArguments"
# Some handlers forward a request to another agent. If forwarding raises one of these errors, the handler can report it
# by the name below. The original caller then gets the same exception type.
RELAYED_ERRORS: Final = {
    f"{EXPECTED}zmesh.{kind.__name__}": kind
    for kind in (MinorityPartition, PeerLost, RequestTimeout, StoreFull, UnknownAgent)
}
ERRORS_BY_TYPE: Final[dict[str, type[NetworkError]]] = {
    UNKNOWN_AGENT: UnknownAgent,
    EXTERNAL_WORKER_LOST: PeerLost,
    MAILBOX_FULL: MailboxFull,
    REFUSED: Refused,
    AGENT_EXISTS: AgentExists,
    **RELAYED_ERRORS,
}
# This is the longest timeout that fits in a record's TTL field. It leaves 1/32 free, because ``ttl_of`` rounds up.
LONGEST_S: Final = (MAX_TTL_MS - (MAX_TTL_MS >> 5)) / 1000
FAILURE: Final = Kind.FAILURE  # These aliases avoid attribute lookups on the hot path.
CANCEL: Final = Kind.CANCEL
ITEM: Final = Kind.ITEM
WATCH: Final = Kind.WATCH
# The event loop counts as stalled if a timer fires more than this many seconds late.
STALL_S: Final = 0.5
# This is the interval between checks for a stalled event loop. The checks run while a ``FollowedRequest`` is open.
STALL_CHECK_S: Final = 0.1
# A caller asks for this many keepalives per idle timeout, so that one late keepalive does not fail the request.
KEEPALIVES_PER_TIMEOUT: Final = 4
T = TypeVar("T")
DEADLINE: Final[ContextVar[float | None]] = ContextVar("zmesh_deadline", default=None)


class OpenRequests:
    """Tracks the requests that this node has sent, until they are answered.

    ``expect`` creates a request with the future that its caller awaits. The request then stays in ``outbox.requests``,
    under its record number, until the first of these events removes it:

    - Its answer arrives, which carries that number (``deliver``).
    - Its caller stops waiting (``give_up``), its deadline passes (``expire``), or its peer is lost (``fail``). Each of
      these sends a CANCEL record to stop the remote handler.
    - Its peer drops the session, and with it the request (``fail_below``).
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        statistics: Counters,
        clock: Callable[[], float],
        timers: Timers,
        agent_names: AgentNames,
    ) -> None:
        self._names = agent_names
        self._loop = loop
        self._timers = timers
        # This is a histogram of request latencies.
        self.times = DurationCounter()
        self.clock = clock
        self.create_future = loop.create_future
        # These describe the last stall of the event loop, for error messages.
        self._stall_ended_at = -inf
        self._stall_s = 0.0
        self._statistics = statistics
        self._outboxes_with_deadlines: dict[Outbox, None] = {}
        # A request is *followed* if it receives progress reports, keepalives or stream items before its reply.
        self._followed: dict[OpenRequest, FollowedRequest] = {}
        self._waits = AbortableWaits(loop)
        self.unless_dead = self._waits.unless_dead  # A wrapper would cost a call for each wait.

    def expect(
        self, route: Route, timeout_s: float, followed: FollowedRequest | None = None, spent_s: float = 0.0
    ) -> OpenRequest:
        """Create an ``OpenRequest``. The caller must add it to ``route.outbox`` immediately.

        ``spent_s`` is the part of ``timeout_s`` that has already elapsed. ``followed`` receives the request's progress
        reports and stream items until ``unfollow`` is called.

        The request's future may raise ``RequestTimeout``, ``HandlerFailed``, ``UnknownAgent`` or ``PeerLost``. To stop
        waiting for the reply, call ``give_up``.
        """
        now = self.clock()
        outbox = route.outbox
        request = OpenRequest(self.create_future(), route, now + timeout_s - spent_s, timeout_s)
        if followed is not None:
            self._followed[request] = followed
            self._timers.wake(TimerGroup.MESSAGES)
            request.deadline = followed.deadline(now)
            request.offset = followed.offset
            request.options = followed.begin()  # The outbox sends these records after the request.
        if request.deadline < outbox.earliest_deadline:
            outbox.earliest_deadline = request.deadline
            self._outboxes_with_deadlines[outbox] = None
            self._timers.wake(TimerGroup.MESSAGES)
        return request

    def deliver(self, outbox: Outbox, record_group: RecordGroup, first: int, timestamp: int) -> None:
        """Match each REPLY or FAILURE record in a batch to its request, and resolve that request's future."""
        requests = outbox.requests
        failed = record_group.kind is FAILURE
        if not failed:
            # A reply has no TTL. Its ``ttl_ms`` field reports the load of the replying agent instead.
            outbox.loads[record_group.from_agent] = record_group.ttl_ms
            record_group.ttl_ms = 0
        replies = received_messages(record_group, first, timestamp, outbox.origin)
        request = None
        for correlation, reply in zip(record_group.correlations or (), replies, strict=True):
            try:
                request = requests.pop(correlation)
                if failed:
                    request.future.set_exception(_error_from_reply(reply, self._names))
                else:
                    request.future.set_result(reply)
            # The request has already timed out, failed or been cancelled.
            except KeyError, asyncio.InvalidStateError:
                self._statistics.late_replies += 1
        if request is not None and request not in self._followed:
            # Measure only the last request's latency, and count it once per reply in the batch. Measuring every request
            # would double the cost per reply. The request began at ``deadline - timeout_s``.
            self.times.add(self.clock() - request.deadline + request.timeout_s, len(record_group.payloads))

    def give_up(self, request: OpenRequest) -> None:
        """Forget a request whose caller has stopped waiting. If the request is still open, cancel its handler."""
        self.unfollow(request)
        outbox = request.route.outbox
        if outbox.requests.pop(outbox.ensure_numbered(request), None) is not None:
            self._statistics.requests_cancelled += 1
            outbox.append_for_request(CANCEL, request.route, request.number)

    # -- lost peers ----------------------------------------------------------------------------------------------------

    def fail(self, outbox: Outbox, error: NetworkError) -> None:
        """Fail all requests that were sent over this outbox. Answers that still arrive are counted as late."""
        self._waits.abort(outbox, error)
        # The newest requests get their numbers, and enter ``outbox.requests``, only when their record group ends.
        outbox.end_record_group()
        requests = outbox.requests
        outbox.requests = {}
        for number, request in requests.items():
            # Queue a CANCEL in case the peer is only paused: if it resumes, it should not run a request that has
            # failed.
            outbox.append_for_request(CANCEL, request.route, number)
            if not request.future.done():
                request.future.set_exception(_copy_of(error))

    def fail_below(self, outbox: Outbox, below: int, error: NetworkError) -> None:
        """Fail the open requests whose record number is less than ``below``.

        Call this when the peer has closed its session with this node, and so will never answer those requests.
        """
        for number in [number for number in outbox.requests if number < below]:
            future = outbox.requests.pop(number).future
            if not future.done():
                future.set_exception(_copy_of(error))

    def fail_unsent(self, outbox: Outbox) -> bool:
        """Fail the requests that were never transmitted to a peer that has left. Returns whether there were any.

        They get a ``PeerLost`` for which ``is_receiver_missing`` holds, so their callers can safely ask another agent.
        """
        unsent = [number for number in outbox.requests if not outbox.is_sent(number)]
        for number in unsent:
            request = outbox.requests.pop(number)
            if not request.future.done():
                request.future.set_exception(_left_before_request(request.route, self._names))
        return bool(unsent)

    async def wait_to_send(self, route: Route, waiting: Awaitable[T], timeout_s: float) -> T:
        """Wait until there is room to send a request on ``route``. ``waiting`` must complete when there is room.

        Raises ``RequestTimeout`` after ``timeout_s``, or ``PeerLost`` if the peer is lost or leaves first.
        """
        try:
            return await self.unless_dead(route.outbox, waiting, timeout_s)
        except PeerLost:
            if route.outbox.is_abandoned:
                raise _left_before_request(route, self._names) from None
            raise
        except TimeoutError:
            self._statistics.requests_timed_out += 1
            raise no_answer(self._names, route.to_agent, timeout_s) from None

    # -- deadlines -----------------------------------------------------------------------------------------------------

    def within_deadline(self, timeout_s: float) -> float:
        """Cap a timeout at the current handler's remaining time. Raises ``RequestTimeout`` if no time remains."""
        deadline = DEADLINE.get()
        if deadline is None:
            return timeout_s
        left_s = deadline - self.clock()
        if left_s <= 0:
            self._statistics.requests_timed_out += 1
            raise RequestTimeout(TOO_LATE)
        return min(timeout_s, left_s)

    def deadline_for(self, timeout_s: float | None) -> float:
        """Return the deadline for a new request, capped by the deadline of the current handler."""
        inherited = DEADLINE.get()
        asked = inf if timeout_s is None else self.clock() + timeout_s
        return asked if inherited is None else min(asked, inherited)

    def expire(self, now: float) -> float:
        """End the requests whose deadline has passed. Returns when to call this again."""
        due = inf
        for outbox in list(self._outboxes_with_deadlines):
            if outbox.earliest_deadline <= now:
                self._expire_in(outbox, now)
            due = min(due, outbox.earliest_deadline)
        return min(due, now + STALL_CHECK_S) if self._followed else due

    def _expire_in(self, outbox: Outbox, now: float) -> None:
        outbox.end_record_group()
        requests = outbox.requests
        for request in [request for request in requests.values() if request.deadline <= now]:
            del requests[request.number]
            outbox.append_for_request(CANCEL, request.route, request.number)
            if not request.future.done():
                self._statistics.requests_timed_out += 1
                to = request.route.to_agent
                followed = self._followed.get(request)
                if followed is None:
                    request.future.set_exception(no_answer(self._names, to, request.timeout_s))
                else:
                    request.future.set_exception(self.timeout_error(to, followed))
        outbox.earliest_deadline = min((request.deadline for request in requests.values()), default=inf)
        if not requests:
            del self._outboxes_with_deadlines[outbox]

    def timeout_error(self, to: int, followed: FollowedRequest) -> RequestTimeout:
        """Build the ``RequestTimeout`` for a request to agent ``to``, at its idle timeout or overall deadline."""
        is_idle_timeout = self.clock() < followed.until
        if not is_idle_timeout:
            if followed.timeout_s is None:
                return RequestTimeout(TOO_LATE)
            return no_answer(self._names, to, followed.timeout_s)
        # A long, recent stall of this process is a likelier cause than a silent agent.
        if self._stall_s > followed.idle_s / 2 and self.clock() - self._stall_ended_at < followed.idle_s:
            return RequestTimeout(
                f"this process was stalled for {self._stall_s:.1f} s, so it received nothing from {self._names.of(to)} "
                f"within {followed.idle_s:g} s: it was suspended, or its event loop was blocked"
            )
        return RequestTimeout(f"{self._names.of(to)} sent no reply and no progress for {followed.idle_s:g} s")

    def record_delay(self, now: float, late_s: float) -> None:
        """Record an event loop stall if a timer has fired more than ``STALL_S`` seconds late."""
        if late_s > STALL_S:
            self._stall_ended_at = now
            self._stall_s = late_s

    # -- requests with progress, keepalives or streams -----------------------------------------------------------------

    def unfollow(self, request: OpenRequest) -> None:
        """Stop tracking the progress reports and stream items of a request that has ended."""
        self._followed.pop(request, None)

    @property
    def followed_count(self) -> int:
        """The number of open requests that expect progress reports, keepalives or stream items."""
        return len(self._followed)

    def receive_items(
        self, outbox: Outbox, record_group: RecordGroup, _credit_bytes: int, _credit_window: object
    ) -> int:
        """Pass a batch of progress reports or stream items to their requests.

        Returns the number of records that still use link credit, which is always 0. Raises ``ProtocolViolation`` if a
        report is malformed, or if the peer sends more items than it was allowed to.

        The result and the unused parameters belong to the signature that ``RecordDispatcher`` expects of all receivers.
        """
        now = self.clock()
        followed = None
        previous_number = -1
        is_item = record_group.kind is ITEM
        for number, payload in zip(record_group.correlations or (), record_group.payloads, strict=True):
            # Consecutive records usually belong to one request, which is looked up only once.
            if number != previous_number:
                request = outbox.requests.get(number)
                previous_number = number
                followed = None if request is None else self._followed.get(request)
                if request is not None and followed is not None:
                    # Restart the idle timeout.
                    request.deadline = followed.deadline(now)
            if not is_item:
                if followed is not None:
                    followed.report(decode_progress(payload))
            elif followed is None:
                self._statistics.late_replies += 1
            elif followed.sink is not None:
                followed.sink.receive(len(payload))
                followed.items.append(payload)
                followed.wake()
        return 0


class AbortableWaits:
    """Ends waits that depend on a peer, such as those for credit, when that peer is lost.

    Each wait runs in an ``asyncio.timeout`` scope, even if it has no time limit. ``abort`` stores an error for the
    scope, and lets it expire. The waiting task then raises that error instead of ``TimeoutError``.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._outbox_by_scope: dict[asyncio.Timeout, Outbox] = {}
        self._abort_errors: dict[asyncio.Timeout, NetworkError] = {}

    async def unless_dead(self, outbox: Outbox, waiting: Awaitable[T], timeout_s: float | None = None) -> T:
        """Await ``waiting``. Raises ``PeerLost`` if the outbox's peer is lost first, or ``TimeoutError`` on timeout."""
        scope = asyncio.timeout(timeout_s)
        self._outbox_by_scope[scope] = outbox
        try:
            async with scope:
                return await waiting
        except TimeoutError:
            if scope in self._abort_errors:
                raise self._abort_errors[scope] from None
            raise
        finally:
            del self._outbox_by_scope[scope]
            if scope in self._abort_errors:
                del self._abort_errors[scope]

    def abort(self, outbox: Outbox, error: NetworkError) -> None:
        """Make the ``unless_dead`` calls for this outbox raise ``error``, by letting their timeouts expire now."""
        for scope, waits_for in list(self._outbox_by_scope.items()):
            if waits_for is outbox and scope not in self._abort_errors:
                self._abort_errors[scope] = _copy_of(error)
                if not scope.expired():
                    scope.reschedule(self._loop.time())


class FollowedRequest:
    """A request whose requester wants more than an answer: progress, keepalives, or the items of a stream."""

    __slots__ = ("idle_s", "items", "on_progress", "sink", "timeout_s", "until", "waiter")

    def __init__(
        self,
        until: float,
        idle_s: float,
        on_progress: OnProgress | None = None,
        sink: StreamSink | None = None,
        timeout_s: float | None = None,
    ) -> None:
        """Track a request that times out at the time ``until``, or when nothing arrives for ``idle_s`` seconds."""
        self.until = until
        # The caller's original timeout is kept for error messages. It is None if the caller has set no timeout.
        self.timeout_s = timeout_s
        self.idle_s = idle_s
        self.on_progress = on_progress
        # The sink does the flow control of a stream. It is None for other requests.
        self.sink = sink
        # These stream items have arrived, and have not been read yet.
        self.items: deque[bytes] = deque()
        # The stream's consumer awaits this future until the next item arrives or the stream ends.
        self.waiter: Future[None] | None = None

    def deadline(self, now: float) -> float:
        """Return the time at which the request times out, if nothing more arrives."""
        return min(self.until, now + self.idle_s)

    @property
    def offset(self) -> int | None:
        """The number of stream items that have arrived, or None if the request is not a stream."""
        return None if self.sink is None else self.sink.offset

    def begin(self) -> tuple[tuple[Kind, bytes], ...]:
        """Return the records to send with the request: WATCH asks for keepalives, and CREDIT allows stream items."""
        options: tuple[tuple[Kind, bytes], ...] = ()
        if self.idle_s < inf:
            interval_ms = max(1, int(min(self.idle_s * 1000 / KEEPALIVES_PER_TIMEOUT, MAX_TTL_MS)))
            options += ((WATCH, encode_watch(interval_ms)),)
        if self.sink is not None:
            granted = self.sink.begin()
            options += ((Kind.CREDIT, encode_credit(granted.items, granted.size)),)
        return options

    def report(self, progress: Progress | None) -> None:
        if progress is None or self.on_progress is None:
            return
        try:
            self.on_progress(progress)
        except Exception, asyncio.CancelledError:
            # Nothing is awaited here, so a CancelledError comes from the callback, and not from a cancelled task.
            logger.exception("the on_progress callback raised an exception; the request continues")

    def wake(self, ended: Future[AgentMessage] | None = None) -> None:
        """Wake the task that is reading the stream. If the request has finished, ``ended`` is its future."""
        if ended is not None and not ended.cancelled():
            # Mark the exception as retrieved, because a consumer that has stopped will never read it.
            ended.exception()
        if self.waiter is not None and not self.waiter.done():
            self.waiter.set_result(None)


def ttl_of(timeout_s: float) -> tuple[int, float, float]:
    """Round a timeout up to a TTL, and return ``(ttl_ms, min_s, max_s)``.

    Every timeout in the range ``(min_s, max_s]`` rounds to the same TTL. Rounding adds at most a sixteenth. If the
    timeout is too long for the wire format, the TTL is 0, which means no limit.

    Requests can share a cached route or a record group only if their TTLs are equal. Without rounding, each request
    that inherits a handler's deadline would have a different TTL. For example, 1 s gives ``(1024, 0.992, 1.024)``.
    """
    # Cap the timeout first, because ``ceil`` overflows on infinity.
    wanted_ms = ceil(min(timeout_s, 2 * LONGEST_S) * 1000)
    # Round up to five significant bits.
    step = 1 << max(0, wanted_ms.bit_length() - 5)
    ttl_ms = (wanted_ms + step - 1) // step * step
    if ttl_ms > MAX_TTL_MS:
        return 0, LONGEST_S, inf
    # Find the distance to the next smaller TTL, which is shorter if ``ttl_ms`` is a power of two.
    step = 1 << max(0, (ttl_ms - 1).bit_length() - 5)
    return ttl_ms, (ttl_ms - step) / 1000, ttl_ms / 1000


@exported_from("zmesh")
@contextmanager
def without_deadline() -> Generator[None]:
    """Make the requests in this block ignore the current handler's deadline. Use this for work that must finish.

    For example:

        async def handler(message):
            await asyncio.shield(bookkeeping(message))  # continues when this handler is cancelled

        async def bookkeeping(message):
            with zmesh.without_deadline():
                await agent.request(AUDITOR, message.payload, timeout_s=30)
    """
    token = DEADLINE.set(None)
    try:
        yield
    finally:
        DEADLINE.reset(token)


def no_answer(names: AgentNames, agent_id: int, timeout_s: float) -> RequestTimeout:
    """The error that a requester gets when its deadline passes."""
    # ``timeout_s`` may be slightly less than the user's timeout. Round it, so that the message says 5 s, not 4.9998 s.
    decimals = 3 if timeout_s < 10 else 1
    shown_s = round(timeout_s, decimals) or timeout_s
    error = RequestTimeout(f"{names.of(agent_id)} did not answer within {shown_s:g} s")
    error.agent_id = agent_id
    error.waited_s = timeout_s
    return error


def _left_before_request(route: Route, names: AgentNames) -> PeerLost:
    node_id = route.outbox.origin.node_id
    error = PeerLost(f"{names.of(route.to_agent)} was on node {node_id}, which left before the request was sent")
    return error.with_case("unsent")


def _copy_of(error: NetworkError) -> NetworkError:
    """Copy an error for one of several callers, so that they do not share a traceback."""
    return type(error)(*error.args)


def _error_from_reply(reply: ReceivedMessage, names: AgentNames) -> NetworkError:
    """Convert a FAILURE record into the exception that the requester gets."""
    try:
        error_type, error_text = decode_failure(reply.payload)
    except ProtocolViolation as violation:
        return violation
    if error_type == INVALID_ARGUMENTS:
        return InvalidArguments(error_text, is_of_call=True)
    if error_type in ERRORS_BY_TYPE:
        return ERRORS_BY_TYPE[error_type](error_text)
    is_expected = error_type.startswith(EXPECTED)
    failure = HandlerFailed(error_type.removeprefix(EXPECTED), error_text, reply.from_agent, is_expected)
    if names.is_named(reply.from_agent):
        failure.args = (f"{names.of(reply.from_agent)} raised {failure.error_type}: {error_text}".removesuffix(": "),)
    if is_expected:
        failure.details = failure_details(reply.payload)
    else:
        set_remote_traceback(failure, failure_traceback(reply.payload))
    return failure


def is_receiver_missing(error: BaseException) -> bool:
    """Whether a request has failed for want of its receiver, so that no handler has started."""
    return isinstance(error, UnknownAgent) or (isinstance(error, PeerLost) and error.case == "unsent")


def is_callers_error(error: BaseException) -> bool:
    """Whether the request itself caused the error, so that any other agent would fail in the same way."""
    return isinstance(error, InvalidArguments) or (isinstance(error, HandlerFailed) and error.is_expected)


def timed_out(what: str, timeout_s: float) -> str:
    """The beginning of every error about a call that has timed out."""
    return f"{what} timed out after {round(timeout_s, 3) or timeout_s:g} s"
