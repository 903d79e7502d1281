"""``Stream``: the answer to one request in items.

``RequestOpener`` sends the requests for streams, and those with ``on_progress`` or ``idle_timeout_s``: requests about
which records arrive before the answer.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from copy import copy
from math import inf
from types import TracebackType
from typing import TYPE_CHECKING, Final, NamedTuple, Self, TypedDict

from zmesh.errors import HandlerFailed, NetworkError, PeerLost, RequestTimeout, UnknownAgent, UsageError
from zmesh.messaging.handlers import NOT_RESUMABLE
from zmesh.messaging.late_links import LateLinks
from zmesh.messaging.outbox import Route
from zmesh.messaging.requests import DEADLINE, TOO_LATE, FollowedRequest, OnProgress, Requests, no_answer, ttl_of
from zmesh.messaging.runtime import NodeRuntime
from zmesh.model import AgentMessage, Capability, MessagePriority, MessageType
from zmesh.process.loop import LoopThread
from zmesh.wire.data import Kind, encode_credit, encode_watch
from zmesh.wire.limits import MAX_TTL_MS

if TYPE_CHECKING:
    from opentelemetry.trace import Span

WORDS_IN_SILENCE = 4  # signs of work that a handler's node sends within ``idle_timeout_s``: some may be late

RouteTo = Callable[[int, int, Kind, MessageType, MessagePriority, int], Route]
Append = Callable[[Route, bytes, int | None], Awaitable[int]]  # the last is the offset of a stream


class OpenRequest(NamedTuple):
    route: Route
    number: int
    future: asyncio.Future[AgentMessage]


class RequestOpener:
    """Opens requests that are followed until their answer arrives."""

    def __init__(
        self,
        runtime: NodeRuntime,
        requests: Requests,
        append: Append,
        route_to: RouteTo,
        check_alive: Callable[[str], None],
    ) -> None:
        self._runtime = runtime
        self._requests = requests
        self._append = append
        self._route_to = route_to
        self._check_alive = check_alive
        self.tracing = runtime.tracing
        self.clock = runtime.clock
        self.loop = runtime.loop
        self.thread = LoopThread(runtime.loop)

    def until(self, timeout_s: float | None) -> float:
        """The deadline of a request that is made now: no later than that of the handler that makes it."""
        inherited = DEADLINE.get()
        asked = inf if timeout_s is None else self.clock() + timeout_s
        return asked if inherited is None else min(asked, inherited)

    async def request(
        self, from_agent: int, to: int, data: bytes, priority: MessagePriority, followed: FollowedRequest
    ) -> AgentMessage:
        """Make a request, and wait for its answer. Raises as ``Agent.request`` does."""
        opened = await self.open(from_agent, to, Kind.REQUEST, data, priority, followed)
        try:
            return await opened.future
        except asyncio.CancelledError:
            self.give_up(opened)
            raise
        except RequestTimeout:
            raise self.silence(to, followed) from None
        finally:
            self.forget(opened)

    async def open(
        self, from_agent: int, to: int, kind: Kind, data: bytes, priority: MessagePriority, followed: FollowedRequest
    ) -> OpenRequest:
        """Send a REQUEST, or a STREAM from the offset that its sink has reached. Raises as ``Agent.request`` does."""
        left_s = self._left_s(to, followed)
        ttl_ms = ttl_of(followed.until - self.clock())[0] if followed.until < inf else 0
        route = self._route_to(from_agent, to, kind, MessageType.QUERY, priority, ttl_ms)
        outbox = route.outbox
        self._check_alive(outbox.origin.node_id)
        offset = followed.sink.offset if followed.sink is not None else None
        number = await self._requests.begin(route, self._append(route, data, offset), left_s)
        self._requests.follow(outbox, number, followed)
        if self.tracing.is_on:
            self.tracing.request_sent(f"{outbox.receipt_prefix}{number:x}")
        if followed.idle_s < inf:
            interval_ms = max(1, int(min(followed.idle_s * 1000 / WORDS_IN_SILENCE, MAX_TTL_MS)))
            outbox.append_about(Kind.WATCH, route, number, encode_watch(interval_ms))
        if followed.sink is not None:
            granted = followed.sink.begin()
            outbox.append_about(Kind.CREDIT, route, number, encode_credit(granted.items, granted.size))
        opened = OpenRequest(route, number, self._requests.expect(route, number, max(0.0, self._left_s(to, followed))))
        opened.future.add_done_callback(followed.wake)
        return opened

    def grant(self, opened: OpenRequest, items: int, size: int) -> None:
        """Allow the handler to send this many items and bytes of the stream."""
        opened.route.outbox.append_about(Kind.CREDIT, opened.route, opened.number, encode_credit(items, size))

    def give_up(self, opened: OpenRequest) -> None:
        """Cancel the request, unless it has ended."""
        self._requests.give_up(opened.route.outbox, opened.number)
        self.forget(opened)

    def forget(self, opened: OpenRequest) -> None:
        """Stop following a request, which has ended."""
        self._requests.unfollow(opened.route.outbox, opened.number)

    def silence(self, to: int, followed: FollowedRequest) -> RequestTimeout:
        """The error of a request that timed out: after too long a silence, or at its deadline."""
        if self.clock() < followed.until:
            ended_at, stall_s = self._requests.stall
            if stall_s > followed.idle_s / 2 and self.clock() - ended_at < followed.idle_s:
                return RequestTimeout(
                    f"this process stood still for {stall_s:.1f} s, and so heard nothing from agent {to} within "
                    f"{followed.idle_s:g} s: it was suspended, or something has blocked its event loop"
                )
            return RequestTimeout(f"agent {to} was silent for {followed.idle_s:g} s: no answer, and no sign of work")
        if followed.timeout_s is None:
            return RequestTimeout(TOO_LATE)
        return no_answer(to, followed.timeout_s)

    def _left_s(self, to: int, followed: FollowedRequest) -> float:
        now = self.clock()
        if followed.until <= now:
            raise self.silence(to, followed)
        return followed.deadline(now) - now


RETRY_S: Final = 0.05  # between attempts to resume a stream whose node was lost


class Detour(NamedTuple):
    """How a stream finds another agent when its node is late. ``choose`` returns None if there is none."""

    late: LateLinks
    choose: Callable[[], int | None]


class _Attempt(NamedTuple):
    agent_id: int
    opened: OpenRequest
    followed: FollowedRequest


class Stream:
    """The items of an answer, made by ``Agent.stream``. Iterate over it once, from one task.

    The handler is cancelled, and its ``finally`` runs, when the ``async for`` is left early, the stream is dropped or
    closed, an ``async with`` ends, or the task that waits for an item is cancelled.
    """

    def __init__(
        self,
        opener: RequestOpener,
        from_agent: int,
        to: int | Capability,
        choose: Callable[[], Awaitable[int]],
        payload: bytes,
        priority: MessagePriority,
        followed: FollowedRequest,
        *,
        resume: bool,
        may_move: bool,
        detour: Detour | None = None,
    ) -> None:
        """``choose`` returns the agent to ask, each time, and raises ``UnknownAgent`` if there is no other.

        ``followed`` has a sink. With ``may_move`` another agent may be asked until the first item has arrived.
        """
        self._opener = opener
        self._from_agent = from_agent
        self._to = to
        self._choose = choose
        self._payload = payload
        self._priority = priority
        self._followed = followed
        self._resume = resume
        self._may_move = may_move
        self._detour = detour
        self._next_agent: int | None = None  # to be asked now, because the node of the present one is late
        self._earlier: _Attempt | None = None  # on a late node; it stays open until the present agent has an item
        self._agent_id = 0
        self._opened: OpenRequest | None = None
        self._is_over = False
        self._span: Span | None = None  # from the first attempt to the end, where the program traces

    @property
    def count(self) -> int:
        """How many items have been taken."""
        return self._followed.sink.taken_items if self._followed.sink is not None else 0

    @property
    def _came(self) -> int:
        return self._followed.sink.offset if self._followed.sink is not None else 0

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        self._opener.thread.check()
        followed = self._followed
        if self._is_over:
            raise StopAsyncIteration
        if followed.waiter is not None:
            raise UsageError("another task waits for an item of this stream already")
        try:
            if followed.items and followed.until < inf and self._opener.clock() >= followed.until:
                raise self._opener.silence(self._agent_id, followed)
            while not followed.items:
                await self._go_on()
                followed = self._followed
        except BaseException as error:
            self._close(error)
            raise
        item = followed.items.popleft()
        granted = None if followed.sink is None else followed.sink.take(len(item))
        if granted is not None and self._opened is not None and not self._opened.future.done():
            self._opener.grant(self._opened, granted.items, granted.size)
        return item

    async def _go_on(self) -> None:
        """Wait for an item or the end, and open the stream if it is not open. Raises what ends the stream."""
        opened = self._opened
        if opened is None:
            self._opened = await self._open()
        elif not opened.future.done() or self._earlier is not None:
            await self._wait()
            await self._avoid_late_node()
        else:
            self._opener.forget(opened)
            self._opened = None
            error = opened.future.exception()
            if error is None:
                self._is_over = True
                raise StopAsyncIteration
            self._opened = await self._go_on_after(error)

    async def _wait(self) -> None:
        followed, earlier = self._followed, self._earlier
        if self._opened is not None and self._opened.future.done():
            return
        watchers = self._detour.late.watchers if self._detour is not None else {}
        followed.waiter = self._opener.loop.create_future()
        if earlier is not None:
            earlier.followed.waiter = followed.waiter
        watchers[self._look] = None
        try:
            await followed.waiter
        finally:
            del watchers[self._look]
            followed.waiter = None
            if earlier is not None:
                earlier.followed.waiter = None

    # -- a node that is late -------------------------------------------------------------------------------------------

    def _look(self) -> None:
        opened, detour = self._opened, self._detour
        if opened is None or detour is None or (self._came and not self._resume) or self._next_agent is not None:
            return
        if detour.late.is_late(opened.route.outbox, opened.number):
            self._next_agent = detour.choose()
            if self._next_agent is not None:
                self._followed.wake()

    async def _avoid_late_node(self) -> None:
        """Ask another agent if this one's node is late, and keep whichever of the two goes on first."""
        agent_id, self._next_agent = self._next_agent, None
        opened, earlier = self._opened, self._earlier
        if opened is None or (agent_id is None and earlier is None):
            return
        if self._followed.items or _has_succeeded(opened):
            self._drop_earlier()
        elif earlier is not None and (earlier.followed.items or _has_succeeded(earlier.opened)):
            self._go_back(earlier)
        elif earlier is not None and opened.future.done():
            self._detour = None  # the other agent has failed, perhaps because it cannot resume
            self._go_back(earlier)
        elif agent_id is not None and not opened.future.done():
            await self._ask_instead(agent_id, opened)

    async def _ask_instead(self, agent_id: int, opened: OpenRequest) -> None:
        late = self._followed
        followed = FollowedRequest(late.until, late.idle_s, late.on_progress, copy(late.sink), late.timeout_s)
        try:
            other = await self._opener.open(
                self._from_agent, agent_id, Kind.STREAM, self._payload, self._priority, followed
            )
        except NetworkError:
            return
        if late.items or opened.future.done():  # while this waited for credit
            self._opener.give_up(other)
            return
        if self._earlier is None:
            self._earlier = _Attempt(self._agent_id, opened, late)
        else:
            self._opener.give_up(opened)
        self._agent_id, self._opened, self._followed = agent_id, other, followed

    def _go_back(self, earlier: _Attempt) -> None:
        if self._opened is not None:
            self._opener.give_up(self._opened)
        self._agent_id, self._opened, self._followed = earlier
        self._earlier = None

    def _drop_earlier(self) -> None:
        if self._earlier is not None:
            self._opener.give_up(self._earlier.opened)
            self._earlier = None

    # -- opening, and opening again ------------------------------------------------------------------------------------

    async def _open(self) -> OpenRequest:
        tracing = self._opener.tracing
        if tracing.is_on and self._span is None:
            self._span = tracing.begin_stream(self._to, self._from_agent, self._payload)
        if self._span is None:
            return await self._ask()
        with tracing.within(self._span):
            return await self._ask()

    async def _ask(self) -> OpenRequest:
        self._agent_id = await self._choose()
        return await self._opener.open(
            self._from_agent, self._agent_id, Kind.STREAM, self._payload, self._priority, self._followed
        )

    async def _go_on_after(self, error: BaseException) -> OpenRequest:
        """Continue with another agent, or with the same one once it is back. Raises the error if neither is allowed."""
        # An agent that was closed before it got to the request has not begun it, so another agent may always have it.
        may_move = self._may_move or (isinstance(error, UnknownAgent) and isinstance(self._to, Capability))
        while may_move and not self._came and isinstance(error, PeerLost | UnknownAgent):
            try:
                return await self._open()
            except PeerLost:
                continue
            except UnknownAgent:  # there is no other agent
                break
        if self._resume and isinstance(error, PeerLost):
            return await self._again()
        raise self._explained(error) from None

    async def _again(self) -> OpenRequest:
        """Request the rest of the items once the agent is back. Raises as ``Agent.request`` does."""
        clock = self._opener.clock
        deadline = self._followed.deadline(clock())
        while True:
            try:
                return await self._open()
            except (PeerLost, UnknownAgent) as error:
                if clock() >= deadline:
                    lost = PeerLost(f"its node was lost, and no agent has come to resume it: {error}")
                    raise self._explained(error if isinstance(error, PeerLost) else lost) from None
            await asyncio.sleep(RETRY_S)

    def _explained(self, error: BaseException) -> BaseException:
        """The error as the consumer gets it."""
        had = f"{self._came} items had arrived"
        if isinstance(error, HandlerFailed) and error.error_type == NOT_RESUMABLE:
            return PeerLost(f"its node was lost, and agent {self._agent_id} cannot resume: {error.error_text}; {had}")
        if isinstance(error, PeerLost):
            return PeerLost(f"{error}; {had}")
        if isinstance(error, RequestTimeout):
            return self._opener.silence(self._agent_id, self._followed)
        return error

    async def aclose(self) -> None:
        """Take no more items. The handler is cancelled, if it still runs. A second call does nothing."""
        self._opener.thread.check()
        self._close()

    def _close(self, error: BaseException | None = None) -> None:
        self._is_over = True
        if self._span is not None:
            self._opener.tracing.end(self._span, error)
            self._span = None
        self._followed.items.clear()
        self._drop_earlier()
        if self._opened is not None:
            self._opener.give_up(self._opened)
            self._opened = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._close()

    def __del__(self) -> None:
        opened = self._opened
        if self._span is not None:
            self._opener.tracing.end(self._span)
        if opened is not None:  # the garbage collector may run in any thread
            with contextlib.suppress(RuntimeError):  # the loop is closed, and its requests have ended
                self._opener.loop.call_soon_threadsafe(self._opener.give_up, opened)


def _has_succeeded(opened: OpenRequest) -> bool:
    future = opened.future
    return future.done() and not future.cancelled() and future.exception() is None


class RequestOptions(TypedDict, total=False):
    """Keyword arguments of ``Agent.request`` that few requests need."""

    idempotent: bool
    """The handler may run twice: if the agent of a capability is lost, or its node is late with its acknowledgement,
    another one is asked."""

    hedge_after_s: float
    """Ask a second agent if the first has not answered after this many seconds. Only with ``idempotent``."""

    idle_timeout_s: float
    """Fail after this long without an answer, progress, or a sign of work. The handler's node sends signs of work by
    itself while the handler waits. Without ``timeout_s`` the request may last as long as they arrive."""

    on_progress: OnProgress
    """Called with a ``zmesh.Progress`` for each ``message.progress`` of the handler."""


def check_options(options: RequestOptions) -> None:
    """Raises ``TypeError`` for an unknown argument."""
    for name in options:
        if name not in RequestOptions.__annotations__:
            raise TypeError(f"request() got an unexpected keyword argument {name!r}")
