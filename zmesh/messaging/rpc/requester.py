"""Sends requests to agents and capabilities, with any combination of options.

``RequestSettings`` holds the options as one value, which is validated once and serves as a key of the route cache.
"""

from __future__ import annotations

from asyncio import CancelledError
from collections.abc import Awaitable, Callable, Coroutine
from functools import lru_cache, partial
from math import inf
from typing import Any, Final, TypedDict

from msgspec import Struct
from msgspec.structs import replace

from zmesh.base.bounded import BoundedCache
from zmesh.base.limits import INLINE_BYTES
from zmesh.base.model import AgentMessage, Capability, Choice, Encoding, MessagePriority, MessageType
from zmesh.base.public import exported_from
from zmesh.errors import HandlerFailed, PeerLost, RequestTimeout, UnknownAgent
from zmesh.messaging.job_work import JOB_WORK, is_job_work
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.link import Link
from zmesh.messaging.outbox import OpenRequest, Outbox, Route
from zmesh.messaging.pending_requests import FollowedRequest, is_callers_error, is_receiver_missing, ttl_of
from zmesh.messaging.protocol.balancing import MAX_ATTEMPTS, RequestPlan
from zmesh.messaging.protocol.frames import Kind
from zmesh.messaging.protocol.progress import OnProgress
from zmesh.messaging.routes.id_claims import IdClaim
from zmesh.messaging.routes.readiness import Readiness, not_ready
from zmesh.messaging.routes.router import Destination, Router
from zmesh.messaging.rpc.slot_requests import ANY_AGENT, RESTARTS_TIMEOUT, SlotRequester
from zmesh.messaging.validation import SendOptions, check_hedge, check_seconds, check_wait_for_ready
from zmesh.registry.initial_sync import InitialSync

MAX_SETTINGS: Final = 256  # A process caches this many validated combinations of options.
MAX_ROUTES: Final = 4096  # An agent caches this many routes for its requests.
# A request gets at least this timeout, even if the search for an agent has used up the caller's timeout.
MIN_TIMEOUT_S: Final = 0.001


@exported_from("zmesh")
class RequestOptions(TypedDict, total=False):
    """Keyword arguments of ``Agent.request`` that few requests need."""

    encoding: Encoding
    """How the payload is encoded. The handler finds it in ``message.encoding``."""

    idempotent: bool
    """Whether the handler may safely run twice.

    If true, a request to a capability can be retried on another agent. This happens if the first agent is lost, or if
    its node does not acknowledge the request in time.
    """

    hedge_after_s: float
    """Ask a second agent if the first has not answered after this many seconds. This requires ``idempotent=True``."""

    idle_timeout_s: float
    """Fail if no answer, progress report or keepalive arrives for this many seconds.

    The handler's node sends keepalives automatically while the handler waits. Set ``timeout_s`` to also limit the total
    duration.
    """

    on_progress: OnProgress
    """A callback that receives a ``zmesh.Progress`` each time the handler calls ``message.progress``."""

    wait_for_ready: bool
    """Wait within the timeout until a receiver is reachable, instead of failing at once.

    With ``Choice.LEAST_OUTSTANDING``, also wait for the first free agent, if the agents limit their ``concurrency``. A
    request that may have run is repeated only if it is ``idempotent``.
    """


class RequestSettings(Struct, frozen=True, cache_hash=True, gc=False):
    """A request's validated options, used as a cache key. The timeout and ``on_progress`` vary too much to include."""

    kind: Kind = Kind.REQUEST
    priority: MessagePriority = MessagePriority.NORMAL
    idle_s: float = inf
    idempotent: bool = False
    hedge_after_s: float | None = None
    encoding: Encoding = Encoding.BYTES
    wait_for_ready: bool = False
    pings_first: bool = False  # See ``Requester._ping``.
    capability: Capability | None = None  # See ``settings_for``.

    def after_wait_for_slot(self, chosen: Destination) -> RequestSettings:
        """A grant has shown that the agent's node answers, so the request needs no ping."""
        if self.pings_first and chosen.limit:
            return replace(self, pings_first=False)
        return self

    def waits_for_slot(self, to: Capability, chosen: Destination) -> bool:
        """Whether the request takes the first free agent instead of ``chosen``, which limits its concurrency.

        A slot costs a round trip, which would slow down a batch of short requests. So only functions wait by default.
        """
        if to.node is not None:
            return False
        if chosen.is_function:
            return to.choice in ANY_AGENT
        return self.wait_for_ready and to.choice == Choice.LEAST_OUTSTANDING


def settings_of(kind: Kind, priority: MessagePriority, options: RequestOptions) -> RequestSettings:
    """Validate ``options``, and convert them to ``RequestSettings``.

    Raises ``UsageError`` for an invalid value, and ``TypeError`` for an unknown option.
    """
    try:
        return _checked_settings(kind, priority, **options)
    except TypeError:
        # ``lru_cache`` rejects unhashable values. Retry without the cache to get a clearer error.
        pass
    return _checked_settings.__wrapped__(kind, priority, **options)


@lru_cache(MAX_SETTINGS, typed=True)
def _checked_settings(kind: Kind, priority: MessagePriority, /, **options: Any) -> RequestSettings:
    for name in options:
        if name not in RequestOptions.__annotations__:
            raise TypeError(f"request() got an unexpected keyword argument {name!r}")
    idle_s = options.get("idle_timeout_s")
    hedge_after_s = options.get("hedge_after_s")
    checked = SendOptions(priority=priority, encoding=options.get("encoding", Encoding.BYTES))
    check_seconds(idle_timeout_s=idle_s)
    idempotent = options.get("idempotent", False)
    check_hedge(idempotent, hedge_after_s)
    wait_for_ready = options.get("wait_for_ready", False)
    check_wait_for_ready(wait_for_ready)
    pings_first = wait_for_ready and not idempotent
    return RequestSettings(
        kind, checked.priority, idle_s or inf, idempotent, hedge_after_s, checked.encoding, wait_for_ready, pings_first
    )


@lru_cache(MAX_ROUTES)
def settings_for(settings: RequestSettings, capability: str, node: str | None) -> RequestSettings:
    """The settings of a request to a capability, which gets a route of its own, so that a stop can recall it.

    The strategy and the routing key are left out, so that requests with different keys share a record group.
    """
    return replace(settings, capability=Capability(capability, node=node))


# A node that has just started does not know all agents yet. An ``UntilKnown`` function takes a destination and a
# timeout, and waits until the node knows that destination, and the sender owns its id. It returns the seconds waited.
UntilKnown = Callable[[int | Capability, float], Awaitable[float]]


class Requester:
    """Sends one agent's requests, and opens that agent's streams.

    ``ask`` sends a request to a given agent, and waits for the reply. ``ask_any`` first chooses an agent by capability,
    and waits for a concurrency slot if necessary. After a failure, it tries another agent if a retry is safe.

    To *open* a request is to send it, and to register it in ``requests``, where it awaits its reply. A request is
    *followed* if its caller also wants progress reports, keepalives or stream items. A ``Route`` holds the header
    fields that similar requests share, and the ``Outbox`` that queues them for the receiver's node.
    """

    def __init__(
        self,
        claim: IdClaim,
        plane: DataPlane,
        router: Router,
        slot_requester: SlotRequester,
        readiness: Readiness,
        peers: InitialSync,
        check_open: Callable[[], None],
        until_known: UntilKnown,
        outbox_to: Callable[[int, Capability | None], Outbox],
    ) -> None:
        """Create a requester for the agent that has this ``claim``.

        The callback ``outbox_to`` takes a receiver's id and the capability for which it was chosen, and returns its
        outbox. As a side effect, the callback must arrange for ``self.routes`` to be cleared when the mesh changes.
        """
        self.agent_id = claim.agent_id
        self._claim = claim
        # Routes are cached by (agent id, settings, TTL in ms, whether a job sends), until the mesh changes.
        self.routes: BoundedCache[tuple[int, RequestSettings, int, bool], Route] = BoundedCache(MAX_ROUTES)
        self.runtime = plane.runtime
        self.requests = plane.requests
        self.router = router
        self.slot_requester = slot_requester
        self.readiness = readiness
        self.until_known = until_known
        self._tracing = plane.runtime.tracing
        self._full_mailboxes = plane.dispatcher.full_mailboxes
        self._initial_sync = peers
        self._check_open = check_open
        self._outbox_to = outbox_to
        # This caches the last request's rounded TTL, and the range of timeouts that round to the same value.
        self._last_ttl = ttl_of(inf)

    # -- to one agent --------------------------------------------------------------------------------------------------

    async def ask(
        self,
        to: int,
        data: bytes,
        settings: RequestSettings,
        timeout_s: float,
        on_progress: OnProgress | None,
        chosen: Destination | None = None,
    ) -> AgentMessage:
        """Send a request to the agent ``to``, and return the reply.

        If the router picked the agent, pass the router's choice as ``chosen``. The router then learns whether the
        request succeeded.
        """
        followed = None
        request = None
        # The outcome stays None if it says nothing about the agent's health, as after a cancellation.
        has_failed = None
        if on_progress is not None or settings.idle_s < inf:
            followed = FollowedRequest(self.requests.clock() + timeout_s, settings.idle_s, on_progress, None, timeout_s)
        # A *probe* is the trial request to an agent whose circuit breaker is open.
        was_probe = chosen is not None and self.router.begin(chosen)
        try:
            if not settings.pings_first:
                request = self.open_at_once(to, data, settings, timeout_s, followed)
            if request is None:
                request = await self.open(to, data, settings, timeout_s, followed)
            answer = await request.future
            has_failed = False
        except CancelledError:
            if request is not None:
                self.requests.give_up(request)
            raise
        except (HandlerFailed, PeerLost, RequestTimeout, UnknownAgent) as error:
            # An agent that stops turns requests down, which says nothing about its health.
            is_turned_down = chosen and is_receiver_missing(error) and self.router.is_stopping(to, chosen.node_id)
            if not (is_callers_error(error) or is_turned_down):
                has_failed = True
            raise
        finally:
            if followed is not None and request is not None:
                self.requests.unfollow(request)
            if chosen is not None:
                self.router.ended(chosen, has_failed, was_probe=was_probe)
            # An exception's traceback refers to ``request``, whose future holds the exception. Break that cycle.
            del request
        return answer

    def open_at_once(
        self, to: int, data: bytes, settings: RequestSettings, timeout_s: float, followed: FollowedRequest | None = None
    ) -> OpenRequest | None:
        """Try to send a request immediately over a cached route. Returns None if the caller must use ``open``."""
        ttl_ms, min_s, max_s = self._last_ttl
        job_work = JOB_WORK.get()
        is_of_job = job_work is not None and job_work.is_active
        route = self.routes.get((to, settings, ttl_ms, is_of_job))
        has_same_ttl = min_s < timeout_s <= max_s
        if route is None or not has_same_ttl:
            return None
        if self._tracing.is_on and self._tracing.applies():
            return None
        outbox = route.outbox
        if outbox.budget <= 0 or outbox.full_mailboxes or len(data) > INLINE_BYTES:
            return None
        request = self.requests.expect(route, timeout_s, followed)
        outbox.add_request(request, data)
        return request

    async def open(
        self, to: int, data: bytes, settings: RequestSettings, timeout_s: float, followed: FollowedRequest | None
    ) -> OpenRequest:
        """Wait until the agent ``to`` has room for a request, and then send the request.

        A node that has just started first waits to discover the agent. Raises the same errors as ``Agent.request``.
        """
        requests = self.requests
        wait_s = min(timeout_s, settings.idle_s)
        began = requests.clock()
        if not (self._claim.is_confirmed and self._initial_sync.is_synced):
            self._check_open()
            wait_s -= await self.until_known(to, wait_s)
        remaining_s = timeout_s
        if settings.pings_first:
            pinged_s = await self._ping(to, settings, wait_s)
            wait_s -= pinged_s
            remaining_s = max(timeout_s - pinged_s, MIN_TIMEOUT_S)
        route = self._route(to, settings, remaining_s)
        outbox = route.outbox
        # A large request is sent in chunks during the wait, and so gets its record number before it is registered.
        large_request_number = None
        if outbox.budget <= 0 or to in outbox.full_mailboxes or len(data) > INLINE_BYTES:
            stream_offset = None if followed is None else followed.offset
            waiting = self._wait_for_room_and_send_if_large(route, data, stream_offset, began + timeout_s)
            large_request_number = await requests.wait_to_send(route, waiting, wait_s)
            route = self._shortened(route, began + timeout_s)
        request = requests.expect(route, timeout_s, followed, requests.clock() - began)
        if large_request_number is None:
            outbox.add_request(request, data)
        else:
            outbox.add_numbered_request(request, large_request_number)
        if self._tracing.has_spans and self._tracing.is_recording():
            self._tracing.request_sent(f"{outbox.receipt_prefix}{outbox.ensure_numbered(request):x}")
        return request

    async def _ping(self, to: int, settings: RequestSettings, timeout_s: float) -> float:
        """Wait until the node of the agent ``to`` acknowledges a record. Returns the seconds waited.

        The registry learns of an outage only after a while. A request that is sent meanwhile could not be repeated,
        because nobody knows whether it has arrived. Raises ``UnknownAgent`` if the node is lost, or ``RequestTimeout``.
        """
        began = self.requests.clock()
        try:
            outbox = self._outbox_to(to, settings.capability)
            if isinstance(outbox, Link):
                await self.requests.unless_dead(outbox, outbox.flush_control_messages(), timeout_s)
        except PeerLost:
            raise UnknownAgent(
                f"the node of {self.runtime.agent_names.of(to)} was lost before the request was sent"
            ) from None
        except TimeoutError:
            raise not_ready(timeout_s, f"the node of {self.runtime.agent_names.of(to)} is not responding") from None
        return self.requests.clock() - began

    def _route(self, to: int, settings: RequestSettings, timeout_s: float) -> Route:
        """Return a cached or new route for a request. A route with trace headers is never cached."""
        self._last_ttl = ttl_of(timeout_s)
        ttl_ms, _, _ = self._last_ttl
        is_of_job = is_job_work()
        key = (to, settings, ttl_ms, is_of_job)
        trace = self._tracing.headers()
        route = self.routes.get(key)
        if route is None or route.outbox.closed is not None or trace is not None:
            self._check_open()
            outbox = self._outbox_to(to, settings.capability)
            priority = int(settings.priority)
            route = Route(
                outbox,
                settings.kind,
                to,
                self.agent_id,
                int(MessageType.QUERY),
                priority,
                ttl_ms,
                trace,
                settings.encoding,
                is_of_job,
                capability=settings.capability,
            )
            if trace is None:
                self.routes.put(key, route)
        return route

    def _shortened(self, route: Route, deadline: float) -> Route:
        """Return a route with the TTL that is left after a wait. That is the same route after a short one."""
        ttl_ms, _, _ = ttl_of(max(deadline - self.requests.clock(), MIN_TIMEOUT_S))
        return replace(route, ttl_ms=ttl_ms, payloads=None) if ttl_ms < route.ttl_ms else route

    async def _wait_for_room_and_send_if_large(
        self, route: Route, data: bytes, offset: int | None, deadline: float
    ) -> int | None:
        """Wait until the receiver and the outbox have room for a request.

        If the request is large, this method also sends it in chunks, and returns its record number. Otherwise, the
        method returns None, and the caller must send the request.
        """
        outbox = route.outbox
        await self._full_mailboxes.enter(outbox, route.to_agent, route.priority)
        self._check_still_wanted(route)
        if len(data) > INLINE_BYTES:
            # Pass a copy, because ``send_large`` modifies the route's TTL, and other requests share this route.
            return await outbox.send_large(self._shortened(route, deadline).copy(), data, None, offset)
        await outbox.wait_for_room(len(data), route.priority, route.mailbox)
        self._check_still_wanted(route)
        return None

    def _check_still_wanted(self, route: Route) -> None:
        """Raise ``UnknownAgent`` if a request that has waited for room should now go to another agent."""
        if self.router.should_move(route):
            route.outbox.pass_turn(route.to_agent)
            raise UnknownAgent(
                f"{self.runtime.agent_names.of(route.to_agent)} began to stop before the request was sent"
            )

    async def traced(self, to: int | Capability, data: bytes, answer: Awaitable[AgentMessage]) -> AgentMessage:
        """Await the reply to a request inside a tracing span."""
        with self._tracing.request(to, self.agent_id, data):
            return await answer

    async def ask_when_ready(
        self,
        to: int | Capability,
        data: bytes,
        settings: RequestSettings,
        timeout_s: float,
        on_progress: OnProgress | None,
    ) -> AgentMessage:
        """Wait until a receiver is ready, and then ``ask`` or ``ask_any`` with the remaining time."""
        # A call of ``map`` may queue for any time, so its timeout limits each wait for a receiver separately.
        deadline = self.requests.deadline_for(None if RESTARTS_TIMEOUT.get() else timeout_s)

        def attempt() -> Awaitable[AgentMessage]:
            left_s = max(min(timeout_s, deadline - self.requests.clock()), MIN_TIMEOUT_S)
            if isinstance(to, Capability):
                return self.ask_any(to, data, settings, left_s, on_progress)
            return self.ask(int(to), data, settings, left_s, on_progress)

        idle_s = timeout_s if timeout_s < inf else settings.idle_s
        return await self.readiness.run(to, attempt, deadline, idle_s, is_idempotent=settings.idempotent)

    # -- to any agent with a capability --------------------------------------------------------------------------------

    async def ask_any(
        self, to: Capability, data: bytes, settings: RequestSettings, timeout_s: float, on_progress: OnProgress | None
    ) -> AgentMessage:
        """Send a request to any agent that has the capability ``to``, and return the reply.

        If the chosen agent stops before it starts to handle the request, another agent is tried.
        """
        if not self.routes:
            # Closing the requesting agent clears its routes, so an agent with cached routes is known to be open.
            self._check_open()
        router = self.router
        clock = self.requests.clock
        deadline = clock() + timeout_s
        remaining_s = timeout_s
        if not (self._claim.is_confirmed and self._initial_sync.is_synced):
            remaining_s -= await self.until_known(to, remaining_s)
        tried: list[Destination] = []
        earlier_error: PeerLost | UnknownAgent | None = None
        while True:
            try:
                chosen = router.choose(to, self.agent_id, tried)
                settings = settings_for(settings, to.name, to.node)
                if chosen.limit and settings.waits_for_slot(to, chosen):
                    chosen, remaining_s = await self.slot_requester.wait(
                        to, self.agent_id, settings.priority, remaining_s, tried
                    )
                    # The wait for a slot may have restarted the timeout (see ``RESTARTS_TIMEOUT``).
                    deadline = clock() + remaining_s
                    settings = settings.after_wait_for_slot(chosen)
            except UnknownAgent as error:
                # No agent is left to try. An earlier agent's error explains the failure better.
                raise earlier_error or error from None
            if settings.idempotent:
                from zmesh.messaging.rpc.failover import HedgedRequest  # Only idempotent requests load this.

                # ``HedgedRequest`` makes all further attempts, so only other requests repeat this loop.
                plan = RequestPlan(settings.hedge_after_s)
                choose = partial(router.choose, to, self.agent_id)
                ask = partial(self._ask_chosen, data, settings, on_progress)
                return await HedgedRequest(router, self.runtime.statistics, plan, choose, ask, deadline).run(chosen)
            try:
                return await self._ask_chosen(data, settings, on_progress, chosen, remaining_s)
            except (PeerLost, UnknownAgent) as error:
                tried.append(chosen)
                if len(tried) == MAX_ATTEMPTS or not is_receiver_missing(error):
                    raise
                earlier_error = error
                remaining_s = deadline - clock()
            self.runtime.statistics.requests_failed_over += 1

    def _ask_chosen(
        self,
        data: bytes,
        settings: RequestSettings,
        on_progress: OnProgress | None,
        chosen: Destination,
        timeout_s: float,
    ) -> Coroutine[Any, Any, AgentMessage]:
        to = chosen.agent_id
        answer = self.ask(to, data, settings, timeout_s if timeout_s > 0 else MIN_TIMEOUT_S, on_progress, chosen)
        return self.traced(to, data, answer) if self._tracing.has_spans else answer
