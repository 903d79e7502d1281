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
from zmesh.messaging.pending_requests import FollowedRequest, is_receiver_missing
from zmesh.messaging.protocol.frames import Kind, encode_credit
from zmesh.messaging.protocol.progress import OnProgress
from zmesh.messaging.protocol.streams import StreamSink
from zmesh.messaging.routes.router import Destination
from zmesh.messaging.rpc.requester import MIN_TIMEOUT_S, Requester, RequestSettings, settings_for
from zmesh.messaging.rpc.slot_requests import RESTARTS_TIMEOUT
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
        self._resume = resume
        self._tried: list[Destination] = []

        # The handler may run ahead of the reader by ``ahead`` items, and by ``WINDOW_BYTES``.
        sink = StreamSink(ahead, WINDOW_BYTES)
        # These three are the current attempt, with the fields of ``_Attempt``. The first read opens it.
        deadline = requests.deadline_for(timeout_s)
        self._followed = FollowedRequest(deadline, self._settings.idle_s, on_progress, sink, timeout_s)
        self._agent_id = 0
        self._opened: OpenRequest | None = None

        # These three serve the section "a node that is late". Without a capability, the stream waits for such a node.
        self._failover_capability = to if isinstance(to, Capability) and (resume or self._settings.idempotent) else None
        self._proposed_agent: int | None = None
        self._standby: _Attempt | None = None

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
            if self._opened is None and self._settings.wait_for_ready:
                await self._begin_when_ready()
                followed = self._followed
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

    async def _begin_when_ready(self) -> None:
        """Wait for a receiver, and for its first item. Until then, a failed attempt can start over."""
        settings = self._settings
        timeout_s = self._followed.timeout_s
        # A stream of ``map`` may queue for any time, so its timeout limits each wait for a receiver separately.
        is_of_map = RESTARTS_TIMEOUT.get()
        deadline = self._requests.deadline_for(None) if is_of_map else self._followed.until

        async def attempt() -> None:
            if is_of_map:
                self._followed.until = self._requests.deadline_for(timeout_s)
            self._settings = settings
            self._tried.clear()
            while not self._followed.items:
                if self._is_over:
                    raise StopAsyncIteration
                await self._advance()

        await self._requester.readiness.run(
            self._to, attempt, deadline, timeout_s or settings.idle_s, is_idempotent=settings.idempotent
        )

    async def _advance(self) -> None:
        """Take one step towards the next item. Raises ``StopAsyncIteration`` or the error that ends the stream."""
        opened = self._opened
        if opened is None:
            # The first read sends the request.
            self._opened = await self._open_in_span()
        elif not opened.future.done() or self._standby is not None:
            # An attempt is still running, or two are competing.
            await self._wait()
            if self._proposed_agent is not None or self._standby is not None:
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
        """Wait until the current attempt or the standby has an item or an outcome, or until the node is late."""
        followed = self._followed
        standby = self._standby
        if self._opened is not None and self._opened.future.done():
            return
        # The router calls its watchers while any node is late. That matters only if the stream can fail over.
        watchers = self._requester.router.slow_peers.watchers
        may_fail_over = self._failover_capability is not None
        followed.waiter = self._runtime.loop.create_future()
        if standby is not None:
            standby.followed.waiter = followed.waiter
        if may_fail_over:
            watchers[self._propose_agent_if_late] = None  # The dict serves as an ordered set.
        try:
            await followed.waiter
        finally:
            if may_fail_over:
                del watchers[self._propose_agent_if_late]
            followed.waiter = None
            if standby is not None:
                standby.followed.waiter = None

    # -- a node that is late -------------------------------------------------------------------------------------------
    #
    # At most two attempts compete: the current one, and the standby. Both continue from the same item, and the loser is
    # cancelled before the reader takes another, so no item is read twice. For example, the reader waits for agent A:
    #
    # 1. A's node is late. ``_propose_agent_if_late`` proposes agent B, and wakes the reader.
    # 2. The reader opens an attempt at B, which becomes the current one. A's attempt becomes the standby.
    # 3. If B's node is late too, an attempt at C replaces B's. A's remains the standby.
    # 4. If the current attempt delivers, the standby is cancelled. If the standby delivers, or the current attempt
    #    fails, the standby becomes the current attempt again.

    def _propose_agent_if_late(self) -> None:
        """If the current agent's node is late, choose another agent, and wake the reader so that it asks that one."""
        opened = self._opened
        capability = self._failover_capability
        if opened is None or capability is None:
            return
        # Once items have arrived, another agent can take over only if the stream is resumable.
        cannot_move = self._items_received and not self._resume
        if cannot_move or self._proposed_agent is not None:
            return
        router = self._requester.router
        outbox = opened.route.outbox
        if router.slow_peers.is_late(outbox, outbox.ensure_numbered(opened)):
            self._proposed_agent = router.choose_punctual(capability, self._requester.agent_id)
            if self._proposed_agent is not None:
                self._followed.wake()

    async def _choose_between_attempts(self) -> None:
        """Keep the attempt that has delivered first. If none has, ask the proposed agent."""
        proposed_agent = self._proposed_agent
        self._proposed_agent = None
        opened = self._opened
        if opened is None:  # The stream was closed during the wait.
            return
        if self._followed.items or _has_succeeded(opened):
            self._cancel_standby()
            return
        standby = self._standby
        if standby is not None and (standby.followed.items or _has_succeeded(standby.opened)):
            self._return_to_standby(standby)
            return
        has_failed = opened.future.done()
        if has_failed and standby is not None:
            # Perhaps the agent cannot resume the stream, so try no further ones.
            self._failover_capability = None
            self._return_to_standby(standby)
        elif not has_failed and proposed_agent is not None:
            await self._start_competing_attempt(proposed_agent, opened)

    async def _start_competing_attempt(self, agent_id: int, opened: OpenRequest) -> None:
        """Start an attempt at ``agent_id``. The first late attempt stays open as ``_standby``."""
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
        if self._standby is None:
            self._standby = _Attempt(self._agent_id, opened, late)
        else:
            self._requests.give_up(opened)
        self._agent_id = agent_id
        self._opened = other
        self._followed = followed

    def _return_to_standby(self, standby: _Attempt) -> None:
        """Cancel the current attempt, and continue with the standby."""
        if self._opened is not None:
            self._requests.give_up(self._opened)
        self._agent_id, self._opened, self._followed = standby
        self._standby = None

    def _cancel_standby(self) -> None:
        if self._standby is not None:
            self._requests.give_up(self._standby.opened)
            self._standby = None

    # -- opening, and opening again ------------------------------------------------------------------------------------

    async def _open_in_span(self) -> OpenRequest:
        """Start an attempt, within the stream's tracing span if it has one."""
        tracing = self._runtime.tracing
        if tracing.is_on and self._span is None:
            self._span = tracing.begin("stream", self._to, self._requester.agent_id, self._payload)
        if self._span is None:
            return await self._choose_and_open()
        with tracing.within(self._span):
            return await self._choose_and_open()

    async def _choose_and_open(self) -> OpenRequest:
        check_destination(self._to)
        if not isinstance(self._to, Capability):
            self._agent_id = self._to
            return await self._open_at(self._agent_id, self._followed)
        departure: PeerLost | None = None
        while True:
            try:
                self._agent_id = await self._choose(self._to)
            except UnknownAgent as error:
                raise departure or error from None
            try:
                return await self._open_at(self._agent_id, self._followed)
            except (PeerLost, UnknownAgent) as error:
                # The agent may leave while the request waits for room.
                if not is_receiver_missing(error):
                    raise
                if isinstance(error, PeerLost):
                    departure = error

    async def _choose(self, to: Capability) -> int:
        """Choose an agent that has not been asked yet. Raises ``UnknownAgent`` if there is none."""
        requester = self._requester
        now = self._runtime.clock()
        await requester.until_known(to, max(self._followed.deadline(now) - now, MIN_TIMEOUT_S))
        try:
            chosen = requester.router.choose(to, requester.agent_id, self._tried)
            self._settings = settings_for(self._settings, to.name, to.node)
            if chosen.limit and self._settings.waits_for_slot(to, chosen):
                left_s = self._followed.until - self._runtime.clock()
                chosen, left_s = await requester.slot_requester.wait(
                    to, requester.agent_id, self._settings.priority, left_s, self._tried
                )
                self._followed.until = self._runtime.clock() + left_s
                self._settings = self._settings.after_wait_for_slot(chosen)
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
        while self._may_start_over(error):
            try:
                return await self._open_in_span()
            except PeerLost:
                continue
            except UnknownAgent:  # There is no other agent.
                break
        is_successor_gone = self._items_received > 0 and isinstance(error, UnknownAgent)
        if self._resume and (isinstance(error, PeerLost) or is_successor_gone):
            return await self._resume_when_possible()
        raise self._error_for_reader(error) from None

    def _may_start_over(self, error: BaseException) -> bool:
        """Whether another agent may be asked for the whole stream, after an attempt has ended with this error."""
        if not isinstance(self._to, Capability) or self._items_received:
            return False
        return is_receiver_missing(error) or (isinstance(error, PeerLost) and self._settings.idempotent)

    async def _resume_when_possible(self) -> OpenRequest:
        """Request the remaining items, and retry until an agent is available or the stream times out."""
        clock = self._runtime.clock
        deadline = self._followed.deadline(clock())
        while True:
            try:
                return await self._open_in_span()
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
                f"the stream's node was lost, and {self._runtime.agent_names.of(self._agent_id)} cannot resume it: "
                f"{error.error_text}; {progress}"
            )
        if isinstance(error, PeerLost):
            return PeerLost(f"{error}; {progress}").with_case(error.case)
        if isinstance(error, RequestTimeout):
            return self._requests.timeout_error(self._agent_id, self._followed)
        return error

    # -- closing -------------------------------------------------------------------------------------------------------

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
        self._cancel_standby()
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
