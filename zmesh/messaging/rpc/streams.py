"""``Stream``: the caller's side of an answer that arrives in items.

The stream grants the handler credit as its reader takes items (``protocol/streams.py``). It counts the items that have
arrived, so it can send its request again with an offset, to the same agent or another. Each such request is an
*attempt*. A new attempt may begin if the handler's node is lost, or is *late* with its acknowledgements. A late node
may still recover, so its attempt stays open beside the new one, and the first to deliver an item wins.

Two objects describe an attempt. ``opened``, an ``OpenRequest``, has the future that ends the attempt. ``followed``, a
``FollowedRequest``, has the items that have arrived, the flow control (``sink``) and the deadline (``until``).
"""

from __future__ import annotations

import asyncio
import contextlib
from copy import copy
from math import inf
from types import TracebackType
from typing import TYPE_CHECKING, Final, NamedTuple, Self

from zmesh.base.model import Capability
from zmesh.base.process.loop import LoopThread
from zmesh.base.public import exported_from
from zmesh.errors import HandlerFailed, NetworkError, PeerLost, RequestTimeout, UnknownAgent, UsageError
from zmesh.messaging.mailboxes.handlers import NOT_RESUMABLE
from zmesh.messaging.outbox import OpenRequest
from zmesh.messaging.pending_requests import FollowedRequest
from zmesh.messaging.protocol.frames import Kind, encode_credit
from zmesh.messaging.protocol.progress import OnProgress
from zmesh.messaging.protocol.streams import StreamSink
from zmesh.messaging.routes.router import Destination
from zmesh.messaging.rpc.requester import MIN_TIMEOUT_S, Requester, RequestSettings
from zmesh.messaging.rpc.slot_requests import ANY_AGENT
from zmesh.messaging.validation import check_destination

if TYPE_CHECKING:
    from opentelemetry.trace import Span

# The handler may be this many bytes ahead of the reader. A link begins with as much credit.
WINDOW_BYTES: Final = 1024 * 1024
# A stream whose node was lost waits this long between two attempts to resume.
RETRY_S: Final = 0.05


class _Attempt(NamedTuple):
    """One request for the stream. ``opened`` has its final outcome, and ``followed`` its items and timeouts."""

    agent_id: int
    opened: OpenRequest
    followed: FollowedRequest


@exported_from("zmesh")
class Stream:
    """The items of an answer, made by ``Agent.stream``. Iterate over it once, from one task.

    The handler is cancelled, and its ``finally`` runs, when the ``async for`` is left early, the stream is dropped or
    closed, an ``async with`` ends, or the task that waits for an item is cancelled.
    """

    def __init__(
        self,
        requester: Requester,
        to: int | Capability,
        payload: bytes,
        terms: RequestSettings,
        timeout_s: float | None,
        on_progress: OnProgress | None,
        *,
        resume: bool,
        ahead: int,
    ) -> None:
        """Internal. Only zmesh creates these objects."""
        self._requester = requester
        self._requests = requests = requester.requests
        self._runtime = requester.runtime
        self._thread = LoopThread(requester.runtime.loop)
        self._to = to
        self._payload = payload
        self._settings = terms
        # The handler may run ahead of the reader by ``ahead`` items, and by ``WINDOW_BYTES``.
        sink = StreamSink(ahead, WINDOW_BYTES)
        self._followed = FollowedRequest(requests.until(timeout_s), self._settings.idle_s, on_progress, sink, timeout_s)
        self._resume = resume
        self._tried: list[Destination] = []
        # This is the stream's capability if another agent may be asked when a node is late, and otherwise None.
        self._failover_capability = to if isinstance(to, Capability) and (resume or self._settings.idempotent) else None
        # If set, this agent is asked next, because the node of the current agent is late.
        self._next_agent: int | None = None
        # The attempt on a late node stays open until the current agent has delivered an item.
        self._earlier: _Attempt | None = None
        # These two and ``_followed`` describe the current attempt, as in ``_Attempt``. The first read opens it.
        self._agent_id = 0
        self._opened: OpenRequest | None = None
        self._is_over = False
        # If the program uses tracing, one span covers all attempts.
        self._span: Span | None = None

    @property
    def count(self) -> int:
        """How many items have been taken."""
        return self._followed.sink.taken_items if self._followed.sink is not None else 0

    @property
    def _items_received(self) -> int:
        return self._followed.offset or 0

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        self._thread.check()
        followed = self._followed
        if self._is_over:
            raise StopAsyncIteration
        if followed.waiter is not None:
            raise UsageError("another asyncio task is already waiting for an item of this stream")
        try:
            # The overall deadline also applies to items that have arrived but were not read.
            if followed.items and followed.until < inf and self._runtime.clock() >= followed.until:
                raise self._requests.timeout_error(self._agent_id, followed)
            while not followed.items:
                await self._advance()
                followed = self._followed
        except BaseException as error:
            self._close(error)
            raise
        item = followed.items.popleft()
        # Taking an item makes room, so the handler may get more credit.
        granted = None if followed.sink is None else followed.sink.take(len(item))
        if granted is not None and self._opened is not None and not self._opened.future.done():
            route = self._opened.route
            credit = encode_credit(granted.items, granted.size)
            route.outbox.append_for_request(Kind.CREDIT, route, self._opened.number, credit)
        return item

    async def _advance(self) -> None:
        """Take one step towards the next item. Raises ``StopAsyncIteration`` or the error that ends the stream."""
        opened = self._opened
        if opened is None:
            # The first read sends the request.
            self._opened = await self._open()
        elif not opened.future.done() or self._earlier is not None:
            # An attempt is still running, or two are competing.
            await self._wait()
            await self._choose_between_attempts()
        else:
            # The only attempt has ended, and all its items have been read.
            self._requests.unfollow(opened)
            self._opened = None
            error = opened.future.exception()
            if error is None:
                self._is_over = True
                raise StopAsyncIteration
            self._opened = await self._recover_from(error)

    async def _wait(self) -> None:
        """Wait until the current or the earlier attempt has an item or an outcome, or until the node is late."""
        followed = self._followed
        earlier = self._earlier
        if self._opened is not None and self._opened.future.done():
            return
        # The router calls its watchers while any node is late. That matters only if the stream can fail over.
        watchers = self._requester.router.slow_peers.watchers
        may_fail_over = self._failover_capability is not None
        followed.waiter = self._runtime.loop.create_future()
        if earlier is not None:
            earlier.followed.waiter = followed.waiter
        if may_fail_over:
            watchers[self._check_late] = None  # The dict serves as an ordered set.
        try:
            await followed.waiter
        finally:
            if may_fail_over:
                del watchers[self._check_late]
            followed.waiter = None
            if earlier is not None:
                earlier.followed.waiter = None

    # -- a node that is late -------------------------------------------------------------------------------------------

    def _check_late(self) -> None:
        """If the current agent's node is late, choose another agent, and wake the reader so that it asks that one."""
        opened = self._opened
        capability = self._failover_capability
        if opened is None or capability is None:
            return
        # Once items have arrived, another agent can take over only if the stream is resumable.
        cannot_move = self._items_received and not self._resume
        if cannot_move or self._next_agent is not None:
            return
        router = self._requester.router
        outbox = opened.route.outbox
        if router.slow_peers.is_late(outbox, outbox.ensure_numbered(opened)):
            self._next_agent = router.choose_punctual(capability, self._requester.agent_id)
            if self._next_agent is not None:
                self._followed.wake()

    async def _choose_between_attempts(self) -> None:
        """Ask another agent if this one's node is late, and keep whichever of the two delivers first."""
        agent_id = self._next_agent
        self._next_agent = None
        opened = self._opened
        earlier = self._earlier
        if opened is None or (agent_id is None and earlier is None):
            return
        if self._followed.items or _has_succeeded(opened):
            # The current attempt has delivered first.
            self._drop_earlier()
        elif earlier is not None and (earlier.followed.items or _has_succeeded(earlier.opened)):
            # The late node has recovered, and has delivered first.
            self._return_to_earlier(earlier)
        elif earlier is not None and opened.future.done():
            # The current agent has failed, perhaps because it cannot resume, so try no further ones.
            self._failover_capability = None
            self._return_to_earlier(earlier)
        elif agent_id is not None and not opened.future.done():
            # Nothing has arrived, and ``_check_late`` has found another agent.
            await self._start_competing_attempt(agent_id, opened)

    async def _start_competing_attempt(self, agent_id: int, opened: OpenRequest) -> None:
        """Start an attempt at ``agent_id``. The first late attempt stays open as ``_earlier``."""
        late = self._followed
        followed = FollowedRequest(late.until, late.idle_s, late.on_progress, copy(late.sink), late.timeout_s)
        try:
            other = await self._open_at(agent_id, followed)
        except NetworkError:
            return
        # The late node may have answered while the new request waited for credit.
        if late.items or opened.future.done():
            self._requests.give_up(other)
            return
        if self._earlier is None:
            self._earlier = _Attempt(self._agent_id, opened, late)
        else:
            self._requests.give_up(opened)
        self._agent_id = agent_id
        self._opened = other
        self._followed = followed

    def _return_to_earlier(self, earlier: _Attempt) -> None:
        """Cancel the current attempt, and continue with the earlier one."""
        if self._opened is not None:
            self._requests.give_up(self._opened)
        self._agent_id, self._opened, self._followed = earlier
        self._earlier = None

    def _drop_earlier(self) -> None:
        if self._earlier is not None:
            self._requests.give_up(self._earlier.opened)
            self._earlier = None

    # -- opening, and opening again ------------------------------------------------------------------------------------

    async def _open(self) -> OpenRequest:
        """Start an attempt, within the stream's tracing span if it has one."""
        tracing = self._runtime.tracing
        if tracing.is_on and self._span is None:
            self._span = tracing.begin_stream(self._to, self._requester.agent_id, self._payload)
        if self._span is None:
            return await self._choose_and_open()
        with tracing.within(self._span):
            return await self._choose_and_open()

    async def _choose_and_open(self) -> OpenRequest:
        check_destination(self._to)
        if isinstance(self._to, Capability):
            self._agent_id = await self._choose(self._to)
        else:
            self._agent_id = self._to
        return await self._open_at(self._agent_id, self._followed)

    async def _choose(self, to: Capability) -> int:
        """Choose an agent that has not been asked yet. Raises ``UnknownAgent`` if there is none."""
        requester = self._requester
        now = self._runtime.clock()
        await requester.until_known(to, max(self._followed.deadline(now) - now, MIN_TIMEOUT_S))
        try:
            chosen = requester.router.choose(to, requester.agent_id, self._tried)
            # If the workers limit their concurrency and any of them will do, take the first that has a free slot.
            if chosen.limit and to.choice in ANY_AGENT and to.node is None:
                left_s = self._followed.until - self._runtime.clock()
                chosen, left_s = await requester.slot_requester.wait(
                    to, requester.agent_id, self._settings.priority, left_s, self._tried
                )
                self._followed.until = self._runtime.clock() + left_s
        except UnknownAgent:
            # An agent that comes back may be asked again.
            self._tried.clear()
            raise
        self._tried.append(chosen)
        return chosen.agent_id

    async def _open_at(self, agent_id: int, followed: FollowedRequest) -> OpenRequest:
        """Request the items that have not arrived yet. Raises the same errors as ``Agent.request``."""
        left_s = followed.until - self._runtime.clock()
        if left_s <= 0:
            raise self._requests.timeout_error(agent_id, followed)
        opened = await self._requester.open(agent_id, self._payload, self._settings, left_s, followed)
        opened.future.add_done_callback(followed.wake)
        return opened

    async def _recover_from(self, error: BaseException) -> OpenRequest:
        """Continue with another agent, or with the same one once it is back. Raises the error if neither is allowed."""
        # An agent that was closed before it got to the request has not begun it, so another agent may always have it.
        may_move = isinstance(self._to, Capability) and (self._settings.idempotent or isinstance(error, UnknownAgent))
        while may_move and not self._items_received and isinstance(error, PeerLost | UnknownAgent):
            try:
                return await self._open()
            except PeerLost:
                continue
            except UnknownAgent:  # There is no other agent.
                break
        if self._resume and isinstance(error, PeerLost):
            return await self._resume_when_possible()
        raise self._error_for_reader(error) from None

    async def _resume_when_possible(self) -> OpenRequest:
        """Request the remaining items, and retry until an agent is available or the stream times out."""
        clock = self._runtime.clock
        deadline = self._followed.deadline(clock())
        while True:
            try:
                return await self._open()
            except (PeerLost, UnknownAgent) as error:
                if clock() >= deadline:
                    lost = PeerLost(f"the stream's node was lost, and no other agent took over: {error}")
                    raise self._error_for_reader(error if isinstance(error, PeerLost) else lost) from None
            await asyncio.sleep(RETRY_S)

    def _error_for_reader(self, error: BaseException) -> BaseException:
        """Convert the error of a request into the error that the stream's reader gets."""
        progress = f"items received: {self._items_received}"
        if isinstance(error, HandlerFailed) and error.error_type == NOT_RESUMABLE:
            return PeerLost(
                f"the stream's node was lost, and agent {self._agent_id} cannot resume it: "
                f"{error.error_text}; {progress}"
            )
        if isinstance(error, PeerLost):
            return PeerLost(f"{error}; {progress}")
        if isinstance(error, RequestTimeout):
            return self._requests.timeout_error(self._agent_id, self._followed)
        return error

    async def aclose(self) -> None:
        """Take no more items. The handler is cancelled, if it still runs. A second call does nothing."""
        self._thread.check()
        self._close()

    def _close(self, error: BaseException | None = None) -> None:
        self._is_over = True
        if self._span is not None:
            self._runtime.tracing.end(self._span, error)
            self._span = None
        self._followed.items.clear()
        self._drop_earlier()
        if self._opened is not None:
            self._requests.give_up(self._opened)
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
            self._runtime.tracing.end(self._span)
        # The garbage collector may run in any thread.
        if opened is not None:
            # If the event loop is closed, its requests have ended already.
            with contextlib.suppress(RuntimeError):
                self._runtime.loop.call_soon_threadsafe(self._requests.give_up, opened)


def _has_succeeded(opened: OpenRequest) -> bool:
    future = opened.future
    return future.done() and not future.cancelled() and future.exception() is None
