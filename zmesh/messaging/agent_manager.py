"""``AgentManager`` registers the agents of a node, and has the slow paths of sending.

A slow path validates a message, finds its route, waits for credit, and appends the message to an outbox. It then leaves
the route in the agent's cache, so that the next message can take a fast path of ``Agent``.

These terms recur below:

- An *outbox* is the send buffer for one node. It numbers each message as a *record*.
- A *route* holds a destination, the send options, and the outbox that leads there.
- An outbox has *room* while flow control lets it take more bytes, which its ``budget`` counts. Without room, a sender
  waits.
- A payload above the outbox's ``max_unchunked_bytes`` is split into *chunks*, each of which waits for room.
- A *label* is a message id and a timestamp that the user chose.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping, Sequence
from functools import partial
from math import inf
from random import Random
from threading import get_ident
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from zmesh.base.bounded import BoundedTable
from zmesh.base.limits import (
    ATTACHMENT_BYTES,
    INLINE_BYTES,
    LAST_CHUNK_BYTES,
    MAX_NUMBER,
    MESSAGE_ID_BYTES,
    RECORD_OVERHEAD_BYTES,
)
from zmesh.base.model import (
    DESCRIPTION_HASH_KEY,
    AgentMessage,
    Capability,
    Encoding,
    MessagePriority,
    Overflow,
    encoded_answer,
)
from zmesh.base.process.loop import LoopThread
from zmesh.base.records import AgentRecord, RecentAgents
from zmesh.errors import (
    AgentExists,
    MessageFailed,
    NetworkError,
    NotJoined,
    PeerLost,
    UnknownAgent,
    UsageError,
)
from zmesh.messaging.agent import (
    DEFAULT_OPTIONS,
    Agent,
    check_agent_settings,
)
from zmesh.messaging.denials import Denials
from zmesh.messaging.durable.groups.directory import GroupDirectory
from zmesh.messaging.durable.locator import target_and_pin
from zmesh.messaging.durable.recipients import Recipients
from zmesh.messaging.durable.service import DurableMessages
from zmesh.messaging.groups.groups import Groups
from zmesh.messaging.groups.publisher import PublishedRecord
from zmesh.messaging.groups.queues.queues import Queues
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.held_messages import HeldMessages
from zmesh.messaging.links.link import Link
from zmesh.messaging.links.node_rpc import NodeRpc
from zmesh.messaging.links.receipts import Receipt
from zmesh.messaging.mailboxes.cycles import CycleLimiter
from zmesh.messaging.mailboxes.handlers import Answer, Handler, is_streamed, joined_items
from zmesh.messaging.mailboxes.mailbox import DEFAULT_LIMIT, Mailbox
from zmesh.messaging.outbox import LABEL_OVERHEAD_BYTES, Label, Outbox, ReceivedMessage, Route, message_route
from zmesh.messaging.protocol.frames import Kind
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.routes.addresses import AddressMatcher
from zmesh.messaging.routes.cache import MessageRoutes, take_room
from zmesh.messaging.routes.cyclic_sends import CyclicSender
from zmesh.messaging.routes.load_reports import LoadChannel, LoadReports
from zmesh.messaging.routes.readiness import WAITS_FOR_READY, Readiness, unknown_agent
from zmesh.messaging.routes.router import COUNTED, KEYED, Destination, RouteInfo, Router, has_room
from zmesh.messaging.rpc.requester import Requester
from zmesh.messaging.rpc.slot_requests import SlotRequester
from zmesh.messaging.rpc.slots import MailboxSlots, SlotServer
from zmesh.messaging.runtime import NodeRuntime
from zmesh.messaging.validation import (
    SendOptions,
    check_agent_id,
    check_destination,
    check_encoding,
    check_mailbox,
    checked_capabilities,
    checked_capability,
    checked_concurrency,
    checked_label,
    checked_payload,
)
from zmesh.registry.health import HealthCheck, HealthMonitor
from zmesh.registry.initial_sync import InitialSync
from zmesh.registry.registrations import ExpectedRecords
from zmesh.registry.registry import Registry
from zmesh.security.crypto.sealing import Sealer, purpose_of_message
from zmesh.security.crypto.session_keys import KEY_LIFETIME_S, MAX_SESSION_PAYLOAD_BYTES, SessionKey
from zmesh.transport.interfaces import BroadcastSigning

_NORMAL: Final = MessagePriority.NORMAL
_BYTES: Final = Encoding.BYTES
# When an agent changes, its node sends the full list of its agents to the mesh. To bound that cost, the minimum
# interval between these announcements grows by this much per agent.
ANNOUNCE_AGENT_S: Final = 1e-4
MAX_AGENTS: Final = 10_000  # The limit applies to each node.
# A new agent's message can arrive before this node's registry lists the agent. The sender's node is then remembered for
# this long, so that the receiver can answer. The registry learns of an agent within 1 s, or 3 s in a large mesh.
UNLISTED_SENDER_S: Final = 5.0
# Messages from zmesh itself have this sender id.
SYSTEM_AGENT: Final = 0
DURABLE_LIMIT: Final = "the limit for durable messages"
# The coroutine of a send, which does nothing until it is awaited.
Sending = Coroutine[Any, Any, Receipt]
SendMethod = Callable[[Agent, int | Capability, bytes, SendOptions], Sending]


class AgentManager:
    """Owns the agents of this node, and finds the routes for what they send.

    ``Agent`` has only the fast paths, which use a cached route and never wait. All other sends come here: the first
    message to a destination, and messages that are large, durable, traced or must wait for credit. The manager
    also announces its agents to the registry, and discards all cached routes when the mesh changes.
    """

    def __init__(
        self,
        plane: DataPlane,
        signer: BroadcastSigning,
        registry: Registry,
        durable: DurableMessages,
        directory: GroupDirectory,
        *,
        request_timeout_s: float,
        handler_concurrency: int,
        resume_window_s: float,
        member_absence_s: float,
        agents_changed: Callable[[tuple[AgentRecord, ...]], None],
        own_record: PublishedRecord,
        control: LoadChannel,
        peers: InitialSync,
        rpc: NodeRpc,
    ) -> None:
        """Create a manager without agents.

        ``agents_changed`` announces this node's agents to the mesh, and ``own_record`` its use of groups. ``control``
        carries load reports in heartbeats. ``peers`` tracks whether this node has heard from the others since its
        start.
        """
        self._runtime = runtime = plane.runtime
        # With ``tracing.is_on``, messages pass trace headers on. With ``tracing.has_spans``, this process also records
        # spans of its own.
        self.tracing = runtime.tracing
        self._links = plane.links
        self._mailboxes = plane.mailboxes
        self._full_mailboxes = plane.dispatcher.full_mailboxes
        self.thread = LoopThread(runtime.loop)
        self._initial_sync = peers
        self._registry = registry
        self.durable = durable
        self.local = plane.local  # This outbox leads to the agents of this node.

        # Create the components that all agents share: for load balancing, requests, groups and health checks.
        loads = LoadReports(runtime, plane.mailboxes, control, self._agents_with_capabilities)
        self.router = Router(runtime, plane.links, registry, self.local, loads, plane.mailboxes)
        self.slot_requester = SlotRequester(plane, registry, self.router)
        self.slot_server = SlotServer(plane)
        self.requests = plane.requests
        self.request_timeout_s = request_timeout_s
        self.max_message_bytes = runtime.max_message_bytes
        self._plane = plane
        cycles = CycleLimiter(runtime, plane.mailboxes)
        self._cyclic_sender = CyclicSender(plane, self.router, cycles)
        self.queues = Queues(plane, registry, self.router, cycles, self._append, rpc, resume_window_s)
        self.groups = Groups(plane, signer, self.queues, cycles, self.announce, own_record, peers)
        self.denials = Denials(runtime, registry, self.groups.memberships)
        # The docstring of ``agent.py`` explains how senders ask the pacer whether to flush at once.
        self.pacer = plane.links.pacer
        self.health = HealthMonitor(self._announce_health, runtime.tasks)
        self._agents: dict[int, Agent] = {}
        self._homes = _AgentHomes(runtime, registry, self._agents, peers.expected_records)
        runtime.on_agents_version = self._note_agents_version
        peers.expected_records.ask_for_agents = plane.links.ask_for_agents
        self._matcher = matcher = AddressMatcher(runtime, registry)
        self.held = HeldMessages(plane, registry, matcher, resume_window_s, self._outbox_to, self._wait_and_append)
        self.recipients = Recipients(
            plane, registry, self.router, matcher, self.groups, durable, directory, self._agents, member_absence_s
        )
        durable.locator = self.recipients

        self._announcer = _AgentAnnouncer(runtime, registry, matcher, self.denials, agents_changed)
        # This timer discards the cached session keys of end-to-end encrypted messages.
        self._key_expiry_timer: asyncio.TimerHandle | None = None
        # These agents have cached routes, which ``forget_routes`` must discard.
        self._agents_with_routes: dict[Agent, None] = {}
        # ``send_message`` sends without an ``Agent`` object, so it has a route cache of its own.
        self._message_routes = MessageRoutes(runtime.max_message_bytes)
        # The generator is seeded, so that simulations are reproducible.
        self._rng = Random(f"agents of {runtime.node_id} {runtime.incarnation}")
        self._handler_concurrency = handler_concurrency
        self._has_left = False
        runtime.access.on_sender.append(self._homes.remember_sender)

    # -- agents --------------------------------------------------------------------------------------------------------

    def register(
        self,
        agent_id: int | None,
        capabilities: Sequence[str],
        handler: Handler | None,
        metadata: Mapping[str, str] | None,
        health: HealthCheck | None,
        weight: int,
        mailbox_limit: int = DEFAULT_LIMIT,
        overflow: Overflow = Overflow.BLOCK,
        *,
        payload_views: bool = False,
        concurrency: int | None = None,
        random_ids: range = range(10**11, 10**12),
    ) -> Agent:
        """Create an agent on this node, and announce it to the mesh. Raises ``AgentExists`` or ``UsageError``."""
        is_lasting = agent_id is not None  # An id that the program chose stays the same after a restart.
        if agent_id is None:
            agent_id = self._unused_id(random_ids)
        names = checked_capabilities(capabilities)
        check_agent_settings(agent_id, names, handler, metadata, health, weight)
        check_mailbox(mailbox_limit, overflow)
        default = self._handler_concurrency
        has_handler = handler is not None
        # A function grants slots of its own.
        grants_slots = concurrency is not None and DESCRIPTION_HASH_KEY not in (metadata or {})
        concurrency = checked_concurrency(concurrency, default, mailbox_limit, overflow, has_handler=has_handler)
        if agent_id in self._agents:
            raise AgentExists(f"agent {agent_id} is already registered on this node")
        if len(self._agents) >= MAX_AGENTS:
            raise UsageError(f"too many agents: a node can have at most {MAX_AGENTS}")
        mailbox = self._mailboxes.open(
            agent_id, handler, concurrency, mailbox_limit, overflow, takes_views=payload_views
        )
        if grants_slots:
            self.slot_server.add(agent_id, MailboxSlots(mailbox, concurrency))
        agent = self._agents[agent_id] = Agent(self, mailbox, names, metadata or {}, weight, is_lasting=is_lasting)
        self.health.watch(agent_id, health)
        self.announce(agent_id)
        # Begin to deliver durable messages to the agent, unless it is still starting.
        self.durable.serve(agent_id, is_present=not self.health.is_starting(agent_id))
        return agent

    def begin_startup(self, agent_id: int) -> None:
        """Mark an agent as starting. Call this before registering the agent.

        The agent can send messages, but gets no work until ``end_startup`` is called.
        """
        self.health.begin_startup(agent_id)

    async def end_startup(self, agents: Collection[Agent]) -> None:
        """Announce agents that were starting, and wait until the publishers know their queue groups."""
        for agent in agents:
            self.health.end_startup(agent.agent_id)
            if agent.agent_id in self._agents:
                self.announce(agent.agent_id)
                self.durable.serve(agent.agent_id, is_present=True)
        wait = self.groups.memberships.wait_until_queue_is_known
        await asyncio.gather(*(wait(agent.agent_id, group) for agent in agents for group in agent.queues))

    async def unregister(self, agent_id: int) -> None:
        """Close an agent, and announce its removal to the mesh. Raises ``UnknownAgent``."""
        check_agent_id(agent_id)
        agent = self._agents.pop(agent_id, None)
        if agent is None:
            raise UnknownAgent(f"agent {agent_id} is not registered on this node")
        agent.forget_routes()
        self.slot_server.close(agent_id)
        self.slot_requester.fail(UnknownAgent(f"{agent!r} is closed: register it again"), agent_id)
        self.durable.serve(agent_id, is_present=False)
        groups = self.recipients.reporter.groups_of(agent)
        self.groups.memberships.forget_agent(agent_id)
        mailbox = self._mailboxes.pop(agent_id)
        mailbox.close()
        mailbox.reader.fail_unanswered()
        self.announce(agent_id)
        await self.recipients.reporter.forget(agent, groups)
        await self.health.forget(agent_id)

    def check_open(self, agent: Agent) -> None:
        """Check that an agent can be used.

        Raises:
            UsageError: The caller is on the wrong thread.
            NotJoined: The node has left the mesh.
            UnknownAgent: The agent is closed.
        """
        self.thread.check()
        if self._has_left:
            raise NotJoined(
                f"{agent!r} belongs to a network that has left the mesh: join again, then register the agent again"
            )
        if self._agents.get(agent.agent_id) is not agent:
            raise UnknownAgent(f"{agent!r} is closed: register it again")

    def requester_of(self, agent: Agent) -> Requester:
        """Create the ``Requester`` that sends the requests of a new agent."""

        def outbox_to(to: int) -> Outbox:
            outbox = self._outbox_to(to)
            self._homes.check_alive(outbox.origin.node_id)
            self._agents_with_routes[agent] = None
            return outbox

        check_open = partial(self.check_open, agent)
        until_known = partial(self._wait_for_discovery, check_open)
        return Requester(
            agent.agent_id,
            self._plane,
            self.router,
            self.slot_requester,
            self.readiness_of(agent),
            self._initial_sync,
            check_open,
            until_known,
            outbox_to,
        )

    def readiness_of(self, agent: Agent) -> Readiness:
        return Readiness(self._runtime, self._registry, self.router, agent.agent_id, partial(self.check_open, agent))

    def _agents_with_capabilities(self) -> list[int]:
        return [agent_id for agent_id, agent in self._agents.items() if agent.capabilities]

    def routes(self, capability: str | None) -> list[RouteInfo]:
        """Return the load and the circuit breaker state of each agent that has ``capability``."""
        return self.router.routes(capability)

    def _unused_id(self, ids: range) -> int:
        """Return an unused random agent id. With 12 digits, it is unlikely to collide with an id chosen elsewhere."""
        while True:
            agent_id = self._rng.randrange(ids.start, ids.stop)
            if self._registry.home_of(agent_id) is None:
                return agent_id

    # -- announcements, and changes of the mesh ------------------------------------------------------------------------

    def records(self) -> tuple[AgentRecord, ...]:
        """The registry entries of this node's agents, sorted by agent id."""
        return self._announcer.sorted_records()

    def _announce_health(self) -> None:
        for agent_id in list(self._agents):
            if self._announcer.records[agent_id].healthy is not self.health.is_well(agent_id):
                self.announce(agent_id)

    def announce(self, agent_id: int) -> None:
        """Announce that an agent was registered, changed or closed. This node's registry is updated immediately."""
        agent = self._agents.get(agent_id)
        if agent is None:
            self._announcer.remove(agent_id)
            self._runtime.registrations.remove(agent_id)
        else:
            concurrency = self.slot_server.mailbox_slots_of(agent_id)
            self._announcer.update(agent_id, agent, concurrency, is_healthy=self.health.is_well(agent_id))
            if not self.health.is_starting(agent_id):
                self._runtime.registrations.add(agent_id, agent.capabilities)
        self.forget_routes()
        self._announcer.announce_soon()

    def forget_routes(self) -> None:
        """Discard all cached routes and access decisions, because the mesh has changed."""
        self._runtime.access.mesh_changed()
        self._matcher.mesh_changed()
        self._clear_route_caches()
        if self._homes.unlisted:
            self._homes.forget_listed()
        self.held.mesh_changed()
        self.router.mesh_changed()
        self.queues.sender.templates.clear()
        self.recipients.forget_plans()
        self.durable.mesh_changed()

    def _clear_route_caches(self) -> None:
        for agent in self._agents_with_routes:
            agent.forget_routes()
        self._agents_with_routes.clear()
        self._message_routes.clear()

    def _note_agents_version(self, node_id: str, incarnation: int, version: int, recent: RecentAgents | None) -> None:
        # Only the slow paths know about agents that the registry does not list yet.
        if self._initial_sync.expected_records.heard(node_id, incarnation, version, recent):
            self._clear_route_caches()

    def policy_changed(self) -> None:
        """Apply the new policy to routes, groups, and messages that wait in mailboxes."""
        self.forget_routes()
        self.groups.policy_changed()
        self._mailboxes.policy_changed()
        self.denials.reconcile()

    # -- the slow paths ------------------------------------------------------------------------------------------------

    def publish(self, from_agent: int, group: str | None, payload: bytes, options: SendOptions, key: str) -> Sending:
        """Publish a message that ``Groups.publish_at_once`` cannot take. If ``group`` is None, broadcast it."""
        if group is None or not (options.is_sealed or options.is_durable):
            sending = self.groups.publish(from_agent, group, payload, options, key)
        elif key:
            raise UsageError(
                "key= cannot be combined with durable=True or sealed=True: durable messages have no key, and the key "
                "of a sealed (end-to-end encrypted) message would be visible to every node that retains it"
            )
        elif options.is_durable:
            sending = self.recipients.publish(from_agent, group, payload, options)
        else:
            sending = self.groups.publish_sealed(from_agent, group, payload, options)
        if self.tracing.has_spans:
            return self.tracing.send_in(self.tracing.begin("publish", group, from_agent, payload), sending)
        return sending

    def send(self, agent: Agent, to: int | Capability, payload: bytes, options: SendOptions) -> Awaitable[Receipt]:
        """Send a message that has no cached route, is large or traced, or must wait."""
        if options.is_sealed:
            send = self._send_sealed
        elif options.is_durable:
            send = self._send_durable
        else:
            send = self._send_plain
        tracing = self.tracing
        if tracing.has_spans or (tracing.is_on and tracing.applies()):
            return self._send_traced(send, agent, to, payload, options)
        return send(agent, to, payload, options)

    def send_when_ready(self, agent: Agent, to: int | Capability, payload: bytes, options: SendOptions) -> Sending:
        """Wait until a receiver is ready, and then ``send``."""
        data = checked_payload(payload, self.max_message_bytes)

        def send(ttl_ms: int) -> Awaitable[Receipt]:
            return self.send(agent, to, data, replace(options, ttl_ms=ttl_ms))

        return self.readiness_of(agent).send(to, send, options.ttl_ms, self.request_timeout_s)

    async def _send_traced(
        self, send: SendMethod, agent: Agent, to: int | Capability, payload: bytes, options: SendOptions
    ) -> Receipt:
        """Send a message that needs its own tracing span, or is part of an existing trace."""
        tracing = self.tracing
        span = tracing.begin("send", to, agent.agent_id, payload)
        # Without a span to record, a plain message needs only the trace headers, so try the cached route.
        is_plain = not (options.is_sealed or options.is_durable)
        if is_plain and (span is None or not span.is_recording()):
            receipt = agent.route_cache.try_send(agent.agent_id, to, payload, options, tracing.headers(span))
            if receipt:
                return receipt
        return await tracing.send_in(span, send(agent, to, payload, options))

    async def _send_plain(self, agent: Agent, to: int | Capability, payload: bytes, options: SendOptions) -> Receipt:
        """Send a message that is neither sealed nor durable, and cache its route."""
        data = checked_payload(payload, self.max_message_bytes)
        if not self._initial_sync.is_synced:
            options = await self._options_after_discovery(partial(self.check_open, agent), to, options)
        if isinstance(to, Capability):
            self.check_open(agent)
            checked_capability(to.name)
            agent.route_cache.remember_capability(self.router, agent.agent_id, to)
            self._agents_with_routes[agent] = None
            return await self._send_by_capability(agent.agent_id, partial(self.check_open, agent), to, data, options)
        while True:
            self.check_open(agent)
            cached = agent.plain_route(to) if type(to) is int else None
            trace = self.tracing.headers() if self.tracing.is_on else None
            if cached is not None and cached.options == options and cached.trace is trace:
                route = cached
            else:
                # A cached route with other options still saves looking up the outbox.
                outbox = self._outbox_for_message(to) if cached is None else cached.outbox
                route = message_route(outbox, agent.agent_id, to, options, trace)
            if to in self.held.queues:
                return await self._send_behind_held(route.copy(), data)
            agent.route_cache.remember(route)
            self._agents_with_routes[agent] = None
            try:
                return Receipt(route.outbox, await self._append(route, data))
            except PeerLost:
                # Retry if the link is outdated, for example because the peer has restarted. The message was never sent
                # completely, so a retry creates no duplicate. Messages above ``LAST_CHUNK_BYTES`` are not retried.
                if self._is_current(route.outbox) or len(data) > LAST_CHUNK_BYTES:
                    raise
                agent.forget_routes()

    async def _send_by_capability(
        self,
        from_agent: int,
        check_open: Callable[[], None],
        to: Capability,
        payload: bytes,
        options: SendOptions,
        label: Label | None = None,
    ) -> Receipt:
        """Send to one agent with the capability. Under backpressure, wait until an agent can accept the message.

        The loop chooses again if some agent has gained room during the wait, or if the chosen agent's node was lost.
        ``check_open`` raises an error once the sender is closed.
        """
        router = self.router
        ttl_ms = options.ttl_ms
        message_id, _ = label or ("", 0)
        expires_at = self._runtime.clock() + ttl_ms / 1000 if ttl_ms else 0.0
        while True:
            check_open()
            destination, outbox = router.choose_with_room(to, from_agent)
            chosen_has_room = has_room(outbox, destination.agent_id)
            is_immediate = chosen_has_room and len(payload) <= outbox.max_unchunked_bytes

            # Waiting could deadlock if the caller is a handler whose own agent has the capability: two full agents that
            # serve "crawl" and send to "crawl" would wait for each other. So the caller's agent takes the message
            # itself, unless a routing key ties it to the chosen agent.
            own_agent = None if is_immediate else self._cyclic_sender.own_candidate(to)
            if own_agent is not None and not chosen_has_room and to.choice not in KEYED:
                destination = own_agent
                outbox = self.local

            route = message_route(outbox, from_agent, destination.agent_id, options, self.tracing.headers(), to)
            try:
                if is_immediate or destination is own_agent:
                    number: int | None = await self._append(route, payload, label)
                else:
                    number = await self._append_or_give_up(to, route, payload, label, own_agent)
            # The chosen agent's node was lost before it had the whole message, so it is safe to try another agent.
            except PeerLost:
                would_get_same_closed_outbox = outbox.closed is not None and self._is_current(outbox)
                if would_get_same_closed_outbox:
                    raise
                if ttl_ms:
                    options = replace(options, ttl_ms=max(1, int((expires_at - self._runtime.clock()) * 1000)))
                continue
            if number is None:
                continue

            # These strategies count each agent's unacknowledged messages, and so need prompt acknowledgements.
            if to.choice in COUNTED:
                outbox.want_ack()
                router.sent(destination, outbox, number, count=1)
            return Receipt(outbox, number, message_id)

    async def _append_or_give_up(
        self, to: Capability, route: Route, payload: bytes, label: Label | None, own_agent: Destination | None
    ) -> int | None:
        """Wait to append a message to a capability. Returns its record number, or None to choose an agent again."""
        # A handler's wait for another agent of its own capability could deadlock, unless a TTL ends that wait.
        if own_agent is not None and not route.ttl_ms:
            own_mailbox = self._mailboxes[own_agent.agent_id]
            return await self._cyclic_sender.send_to_sibling(own_mailbox, to, route, payload, label)

        # Only an outbox handles chunks, TTLs and priorities. Other messages wait until any of the agents has room.
        needs_outbox = len(payload) > INLINE_BYTES or route.ttl_ms or route.priority > _NORMAL
        if not needs_outbox:
            waiting_for_any_agent = self.router.wait_for_room(to, route.from_agent, len(payload))
            # ``unless_dead`` ends a wait with ``PeerLost`` if the chosen agent's node dies.
            has_found_room = await self.requests.unless_dead(route.outbox, waiting_for_any_agent)
            if has_found_room:
                return None
        return await self.requests.unless_dead(route.outbox, self._append(route, payload, label))

    # -- waiting for room ----------------------------------------------------------------------------------------------

    async def _append(self, route: Route, payload: bytes, label: Label | None = None) -> int:
        """Append a message to the route's outbox once there is room, and return the message's record number.

        Raises ``MessageFailed`` if the TTL expires during the wait, or ``PeerLost`` if the peer is lost.
        """
        outbox = route.outbox
        if WAITS_FOR_READY.get() and isinstance(outbox, Link) and not outbox.is_reachable:
            return await self._append_for_next_process(outbox, route, payload, label)
        # A timeout is needed only if the message has a TTL, and may have to wait.
        if not route.ttl_ms or (len(payload) <= outbox.max_unchunked_bytes and has_room(outbox, route.to_agent)):
            return await self._wait_and_append(route, payload, label)
        return await self._append_within_ttl(route, payload, label)

    async def _append_for_next_process(self, link: Link, route: Route, payload: bytes, label: Label | None) -> int:
        """Append a message in a record group of its own, so that it alone is kept if the peer has already left."""
        link.end_record_group()
        number = await self._append_within_ttl(route, payload, label)
        link.end_record_group()
        link.waiting_for_ready[number] = None
        return number

    async def _append_within_ttl(self, route: Route, payload: bytes, label: Label | None) -> int:
        # Waiting reduces ``route.ttl_ms``, so work on a copy and leave the cached route unchanged.
        route = route.copy()
        ttl_ms = route.ttl_ms
        to_node = route.outbox.origin.node_id
        expires_at = self._runtime.clock() + ttl_ms / 1000 if ttl_ms else None
        try:
            async with asyncio.timeout(ttl_ms / 1000 or None):
                return await self._wait_and_append(route, payload, label, expires_at)
        except TimeoutError:
            raise self._record_expiry(route, ttl_ms, to_node, label) from None

    def _outbox_for_message(self, to: int) -> Outbox:
        """Like ``_outbox_to``, but return a placeholder for an unlisted agent whose messages are still accepted."""
        queue = self.held.queues.get(to)
        return self.local if queue is not None and queue.open_until else self._outbox_to(to)

    async def _send_behind_held(self, route: Route, payload: bytes, label: Label | None = None) -> Receipt:
        """Send a message behind those that are held for a restarting agent. Pass a copy, never a cached route."""
        ttl_ms = route.ttl_ms
        expires_at = self._runtime.clock() + ttl_ms / 1000 if ttl_ms else None
        try:
            async with asyncio.timeout(ttl_ms / 1000 or None):
                while route.to_agent in self.held.queues:
                    if receipt := await self.held.add(route, payload, label):
                        return receipt
                    self._update_remaining_ttl(route, expires_at)
        except TimeoutError:
            raise self._record_expiry(route, ttl_ms, route.outbox.origin.node_id, label) from None
        self.local.check_open()  # This node may have left meanwhile.
        route.outbox = self._outbox_to(route.to_agent)
        message_id, _ = label or ("", 0)
        return Receipt(route.outbox, await self._append(route, payload, label), message_id)

    def _record_expiry(self, route: Route, ttl_ms: int, to_node: str, label: Label | None) -> MessageFailed:
        """Record the loss of a message that has expired while it waited for room. Returns the sender's error."""
        text = f"the message's TTL of {ttl_ms} ms expired while it was blocked by backpressure from node {to_node}"
        message_id = ""
        if label is not None:
            message_id, _ = label
        self._runtime.losses.record(
            LossCause.EXPIRED,
            # The message was never appended, so it has no session prefix and no record number.
            prefix="",
            first=0,
            detail=text,
            to_node=to_node,
            from_agent=route.from_agent,
            to_agent=route.to_agent,
            ids=[message_id],
            warns=False,
        )
        return MessageFailed(message_id or "(no id assigned yet)", LossCause.EXPIRED, text)

    async def _wait_and_append(
        self, route: Route, payload: bytes, label: Label | None, expires_at: float | None = None
    ) -> int:
        """Wait for the receiver's mailbox, then for credit, and append the message. Returns its record number."""
        outbox = route.outbox
        if outbox is self.local and route.kind is Kind.MESSAGE and not has_room(outbox, route.to_agent):
            own_mailbox = self._mailboxes.of_current_handler()
            if own_mailbox is not None and await self._should_overfill(own_mailbox, route):
                return await self._cyclic_sender.send_locally(own_mailbox, route, payload, label)

        if route.to_agent in outbox.full_mailboxes:
            await self._full_mailboxes.enter(outbox, route.to_agent, route.priority)
            self._continue_after_wait(route, expires_at)
        if len(payload) > INLINE_BYTES:
            return await outbox.send_large(route, payload, label)
        if outbox.budget <= 0:
            await outbox.wait_for_room(len(payload), route.priority, route.mailbox)
            self._continue_after_wait(route, expires_at)
        if label is not None:
            return outbox.append_labelled(route, payload, label)
        return outbox.append(route, payload)

    async def _should_overfill(self, own_mailbox: Mailbox, route: Route) -> bool:
        """Whether a handler's message should enter its own full mailbox, so that it does not wait for itself."""
        if own_mailbox.agent_id != route.to_agent:
            return False
        if own_mailbox.drops or route.ttl_ms:
            # The message could be dropped or expire in a long backlog, so overfill only to avoid a deadlock.
            return await self._cyclic_sender.would_block_agent(own_mailbox)
        return True

    def _continue_after_wait(self, route: Route, expires_at: float | None) -> None:
        """Update the TTL. With ``wait_for_ready``, raise ``UnknownAgent`` if the receiver has begun to leave."""
        node_id = route.outbox.origin.node_id
        if WAITS_FOR_READY.get() and self._registry.table.is_leaving_peer(node_id):
            raise UnknownAgent(f"agent {route.to_agent} is on node {node_id}, which is leaving the mesh")
        self._update_remaining_ttl(route, expires_at)

    def _update_remaining_ttl(self, route: Route, expires_at: float | None) -> None:
        """Set ``route.ttl_ms`` to the time left until ``expires_at``. Pass a copy, never a cached route."""
        if expires_at is not None:
            route.ttl_ms = max(1, int((expires_at - self._runtime.clock()) * 1000))

    # -- sealed and durable messages -----------------------------------------------------------------------------------

    async def _send_sealed(self, agent: Agent, to: int | Capability, payload: bytes, options: SendOptions) -> Receipt:
        """Send a message with end-to-end encryption, so that only the receiver's node can decrypt it."""
        self.check_open(agent)
        from_agent = agent.agent_id
        options = await self._options_after_discovery(partial(self.check_open, agent), to, options)

        # Find the node whose key encrypts the message. A durable message may also go to a node that is offline.
        to_agent = self.router.choose_by_id(to, from_agent).agent_id if isinstance(to, Capability) else to
        node_id = self._runtime.node_id if to_agent in self._agents else self._homes.home_of(to_agent)
        if node_id is None and options.is_durable:
            node_id = self._registry.table.last_home_of(to_agent)
        if node_id is None:
            raise UnknownAgent(
                f"cannot seal (end-to-end encrypt) a message for agent {to_agent}, because that agent is not "
                f"registered on any node: wait for it with network.registry.wait_for_agent({to_agent}), then send "
                "again"
            )
        # A node announces its support for sealed messages and for policies with the same flag.
        if self._runtime.sealer is None or not self._registry.table.supports_policies(node_id):
            raise UsageError(
                f"node {node_id} runs an older version of zmesh that cannot decrypt sealed (end-to-end encrypted) "
                "messages: upgrade it"
            )

        data = checked_payload(payload, self._runtime.max_message_bytes)
        sealer = self._runtime.sealer
        purpose = purpose_of_message(from_agent, to_agent)
        # Encrypt a durable message without a session key. Before the message is delivered, the receiver might be
        # downgraded to a zmesh version that does not support session keys.
        if options.is_durable:
            self.recipients.warn_if_sealed_for_ephemeral(to_agent, node_id)
            data = checked_payload(sealer.seal(data, [node_id], purpose), ATTACHMENT_BYTES, DURABLE_LIMIT)
            return await self._store(from_agent, to, data, options, sealed_for=to_agent)
        key = None
        # Encryption with a session key adds more overhead, which could push a large message over the size limit.
        if len(data) <= min(self.max_message_bytes // 2, MAX_SESSION_PAYLOAD_BYTES):
            key = self._session_key(sealer, agent, to_agent, node_id)
        data = sealer.seal(data, [node_id], purpose) if key is None else key.seal(data)

        route = message_route(self._outbox_to(to_agent), from_agent, to_agent, options, self.tracing.headers())
        # Check the size again, because encryption has enlarged the message. An oversized message would make the peer
        # end the session.
        if route.outbox is not self.local and len(data) > INLINE_BYTES:
            checked_payload(data, self.max_message_bytes, "the limit after sealing (max_message_bytes)")
        is_held = to_agent in self.held.queues
        if key is not None and not is_held:
            agent.route_cache.sealed[to_agent] = route, key
            self._agents_with_routes[agent] = None
        if isinstance(to, Capability):
            route = replace(route, capability=to)  # The cached route is for messages to the agent's id.
        if is_held:
            return await self._send_behind_held(route, data)
        return Receipt(route.outbox, await self._append(route, data))

    def _session_key(self, sealer: Sealer, agent: Agent, to_agent: int, node_id: str) -> SessionKey | None:
        """Return a cached or new session key for encrypting messages to an agent.

        Returns None if the agent's node runs a version of zmesh that does not support session keys.
        """
        if not self._registry.table.nodes[node_id].record.supports_session_keys:
            return None
        _, cached_key = agent.route_cache.sealed.get(to_agent, (None, None))
        if cached_key is not None and cached_key.reader == node_id and cached_key.is_valid():
            return cached_key
        if self._key_expiry_timer is None:
            self._key_expiry_timer = self._runtime.loop.call_later(KEY_LIFETIME_S, self._discard_session_keys)
        return SessionKey(sealer, node_id, purpose_of_message(agent.agent_id, to_agent))

    def _discard_session_keys(self) -> None:
        self._key_expiry_timer = None
        for agent in self._agents_with_routes:
            agent.route_cache.sealed.clear()

    async def _send_durable(self, agent: Agent, to: int | Capability, payload: bytes, options: SendOptions) -> Receipt:
        """Send a message that survives restarts. This node stores the message until the receiver has stored it.

        A message to a capability goes to another agent with that capability if the chosen one is lost.
        """
        self.check_open(agent)
        data = checked_payload(payload, ATTACHMENT_BYTES, DURABLE_LIMIT)
        if isinstance(to, Capability):
            await self._wait_for_discovery(partial(self.check_open, agent), to)
        return await self._store(agent.agent_id, to, data, options)

    async def _store(
        self, from_agent: int, to: int | Capability, payload: bytes, options: SendOptions, sealed_for: int | None = None
    ) -> Receipt:
        """Put a durable message into the journal. Its receiver is chosen here, unless it is ``sealed_for`` an agent."""
        target = ""  # A message without a target can go to no other agent.
        pin = None
        if isinstance(to, Capability):
            to_agent = self.router.choose(to, from_agent).agent_id if sealed_for is None else sealed_for
            target, pin = target_and_pin(to, to_agent, is_sealed=options.is_sealed)
        else:
            check_agent_id(to)
            to_agent = to
        outbox = self.durable.outbox or await self.durable.open_outbox()
        return await outbox.submit(from_agent, to_agent, payload, options, target, pin=pin)

    # -- messages that the network sends without an ``Agent`` ----------------------------------------------------------

    async def broadcast(self, payload: bytes, encoding: Encoding) -> Receipt:
        """Send a message from the system agent to every agent of the mesh."""
        should_flush = get_ident() != self.pacer.batching_thread and self.pacer.take_token()
        options = DEFAULT_OPTIONS if encoding is _BYTES else SendOptions(encoding=encoding)
        receipt = await self.groups.publish(SYSTEM_AGENT, None, payload, options)
        return await self.pacer.flush(receipt) if should_flush else receipt

    def send_at_once(self, message: AgentMessage) -> Receipt | None:
        """Append a ready-made message of a burst to the open record group. Returns None if it needs ``send_message``.

        This hot path inlines ``Outbox.append_labelled``, and accepts only values that pass cheap checks.
        """
        route = self._message_routes.by_agent.get(message.to_agent) if type(message.to_agent) is int else None
        # ``route.payloads`` is None unless the outbox is collecting a record group for this route.
        if route is None or route.payloads is None:
            return None
        is_in_burst = get_ident() == self.pacer.batching_thread
        if not is_in_burst or self.tracing.is_on:
            return None

        # ``is`` also rules out an equal value of another type. A valid message that fails here just takes the slow
        # path.
        matches_route = (
            type(message.from_agent) is int
            and message.from_agent == route.from_agent
            and message.priority is route.priority
            and message.ttl is route.ttl_ms
            and message.message_type is route.message_type
            and message.encoding is route.encoding
        )
        if not matches_route:
            return None

        payload = message.payload
        message_id = message.message_id
        has_small_payload = type(payload) is bytes and len(payload) <= self._message_routes.max_bytes
        has_valid_id = type(message_id) is str and message_id.isascii() and 0 < len(message_id) <= MESSAGE_ID_BYTES
        has_valid_timestamp = type(message.timestamp) is int and 0 <= message.timestamp <= MAX_NUMBER
        if not (has_small_payload and has_valid_id and has_valid_timestamp):
            return None

        outbox = route.outbox
        if outbox.budget <= 0:
            return None
        # This check comes last, because ``take_room`` uses up a part of a full mailbox's allowance.
        if route.to_agent in outbox.full_mailboxes and not take_room(route):
            return None

        route.payloads.append(payload)
        outbox.ids.append(message_id)
        outbox.timestamps.append(message.timestamp)
        outbox.budget -= len(payload) + len(message_id) + RECORD_OVERHEAD_BYTES + LABEL_OVERHEAD_BYTES
        number = outbox.next_record
        outbox.next_record = number + 1
        return Receipt(outbox, number, message_id)

    def send_message(self, message: AgentMessage, *, is_durable: bool = False) -> Sending:
        """Send a ready-made ``AgentMessage``. It keeps its id and timestamp, unless it is durable."""
        send = self._store_message if is_durable else self._send_message
        if self.tracing.has_spans:
            span = self.tracing.begin("send", message.to_agent, message.from_agent, message.payload)
            return self.tracing.send_in(span, send(message))
        return send(message)

    def send_message_when_ready(self, message: AgentMessage, *, is_durable: bool) -> Sending:
        """Wait until the receiver is ready, and then ``send_message``."""
        to, options = _checked_unicast(message, "wait_for_ready")
        data = checked_payload(message.payload, self.max_message_bytes)
        # The caller may change its message during the wait.
        original = replace(message, payload=data)

        def send(ttl_ms: int) -> Sending:
            return self.send_message(replace(original, ttl=ttl_ms), is_durable=is_durable)

        readiness = Readiness(self._runtime, self._registry, self.router, message.from_agent, self._check_joined)
        return readiness.send(to, send, options.ttl_ms, self.request_timeout_s)

    def _check_joined(self) -> None:
        if self._has_left:
            raise NotJoined("this node has left the mesh, so the message was not sent")

    async def _store_message(self, message: AgentMessage) -> Receipt:
        to, options = _checked_unicast(message, "durable")
        data = checked_payload(message.payload, ATTACHMENT_BYTES, DURABLE_LIMIT)
        should_flush = get_ident() != self.pacer.batching_thread and self.pacer.take_token()
        from_agent = message.from_agent
        if isinstance(to, Capability):
            await self._wait_for_discovery(self._check_joined, to)
        receipt = await self._store(from_agent, to, data, replace(options, is_durable=True))
        return await self.pacer.flush(receipt) if should_flush else receipt

    async def _send_message(self, message: AgentMessage) -> Receipt:
        """Broadcast a message without a receiver. Send any other on its cached route, or else on a new one."""
        should_flush = get_ident() != self.pacer.batching_thread and self.pacer.take_token()
        from_agent = message.from_agent
        to = message.to_agent
        label = checked_label(message)
        options = SendOptions(message.message_type, message.priority, message.ttl, message.encoding)
        trace = self.tracing.headers() if self.tracing.is_on else None
        if to is None:
            data = checked_payload(message.payload, self.max_message_bytes)
            receipt = await self.groups.broadcast_message(from_agent, data, options, label)
        elif isinstance(to, Capability):
            data = checked_payload(message.payload, self.max_message_bytes)
            options = await self._options_after_discovery(self._check_joined, to, options)
            receipt = await self._send_by_capability(from_agent, self._check_joined, to, data, options, label)
        elif sent := self._message_routes.try_send(from_agent, to, message.payload, options, trace, label):
            receipt = sent
        else:
            data = checked_payload(message.payload, self.max_message_bytes)
            if not self._initial_sync.is_synced:
                check_destination(to)
                await self._initial_sync.wait_for_agent(to, options.ttl_ms / 1000 if options.ttl_ms else inf)
            route = message_route(self._outbox_for_message(to), from_agent, to, options, trace)
            if to in self.held.queues:
                return await self._send_behind_held(route, data, label)
            self._message_routes.remember(route)
            receipt = Receipt(route.outbox, await self._append(route, data, label), message.message_id)
        return await self.pacer.flush(receipt) if should_flush else receipt

    # -- replies -------------------------------------------------------------------------------------------------------

    async def reply(self, agent: Agent, message: AgentMessage, payload: Answer, encoding: Encoding) -> None:
        """Answer a request, or confirm that a durable message was handled. See ``Agent.reply``."""
        self.thread.check()
        max_bytes = self._runtime.max_message_bytes
        if isinstance(payload, AgentMessage):
            encoding = encoding or payload.encoding  # The default, ``Encoding.BYTES``, is false.
            payload = payload.payload
        has_items = is_streamed(payload)
        # A requester that has not asked for a stream gets all items as one answer.
        if has_items and not message.is_stream:
            payload = await joined_items(payload, max_bytes)
            has_items = False
        data: Answer = payload if has_items else checked_payload(payload, max_bytes)
        if encoding is not _BYTES and isinstance(data, bytes):
            check_encoding(encoding)
            data = encoded_answer(data, encoding)
        mailbox = self._mailboxes.get(agent.agent_id)
        if mailbox is None or not isinstance(message, ReceivedMessage) or message._reply_to is None:
            raise UsageError(
                f"{message!r:.200} is not a pending request of agent {agent.agent_id}: only a message from "
                "request() or stream() can be answered, once, by the agent that has received it"
            )
        sending_items = mailbox.reader.reply(message, data)
        if sending_items is not None:
            await sending_items

    # -- finding an agent's node ---------------------------------------------------------------------------------------

    async def _wait_for_discovery(
        self, check_open: Callable[[], None], to: int | Capability, timeout_s: float = inf
    ) -> float:
        """If this node has just started, wait for it to discover the destination ``to``. Returns the seconds waited.

        The node stops looking once every peer has announced its agents. ``check_open`` raises an error if the sender
        was closed meanwhile.
        """
        check_destination(to)
        if self._initial_sync.is_synced or to in self._homes.unlisted:
            return 0.0
        began = self._runtime.clock()
        await self._initial_sync.wait_for_agent(to, timeout_s)
        check_open()
        return self._runtime.clock() - began

    async def _options_after_discovery(
        self, check_open: Callable[[], None], to: int | Capability, options: SendOptions
    ) -> SendOptions:
        """Wait for this node to discover the destination ``to``, and return the options with the TTL that is left."""
        ttl_ms = options.ttl_ms
        waited_s = await self._wait_for_discovery(check_open, to, ttl_ms / 1000 if ttl_ms else inf)
        if ttl_ms and waited_s:
            return replace(options, ttl_ms=max(1, ttl_ms - int(waited_s * 1000)))
        return options

    def _outbox_to(self, agent_id: int) -> Outbox:
        check_agent_id(agent_id)
        if agent_id in self._agents:
            return self.local
        node_id = self._homes.home_of(agent_id)
        if node_id is None:
            raise unknown_agent(self._registry, agent_id)
        return self._links.link_to_incarnation(node_id, self._registry.incarnation_of(node_id))

    def forget_senders(self, node_id: str) -> None:
        """Forget the agents that are known only from their messages, because their node has left."""
        self._homes.forget_node(node_id)

    def _is_current(self, outbox: Outbox) -> bool:
        """Whether the outbox is still in use. A link is replaced when its session ends."""
        return outbox is self.local or outbox in self._links.all()

    # -- shutdown ------------------------------------------------------------------------------------------------------

    def close(self, error: NetworkError) -> None:
        """Close all agents, because the node leaves."""
        self._has_left = True
        if self._key_expiry_timer is not None:
            self._key_expiry_timer.cancel()
        self._announcer.close()
        self.held.close(error)
        self.forget_routes()
        for mailbox in self._mailboxes.values():
            mailbox.close()
        self._mailboxes.clear()
        self.slot_requester.fail(error)
        self.local.close(error)


def _checked_unicast(message: AgentMessage, option: str) -> tuple[int | Capability, SendOptions]:
    """Validate a message that is sent with an option that needs one receiver. Returns the receiver and the options."""
    checked_label(message)
    if message.to_agent is None:
        raise UsageError(f"{option}=True does not apply to a broadcast: set the message's to_agent, or omit {option}")
    check_destination(message.to_agent)
    return message.to_agent, SendOptions(message.message_type, message.priority, message.ttl, message.encoding)


class _AgentAnnouncer:
    """Keeps the registry entries of this node's agents, and announces them to the mesh.

    This node's registry gets each change at once. Announcements to other nodes are batched, because each one lists all
    agents. The more agents there are, the longer the batching interval is.
    """

    def __init__(
        self,
        runtime: NodeRuntime,
        registry: Registry,
        matcher: AddressMatcher,
        denials: Denials,
        send_to_mesh: Callable[[tuple[AgentRecord, ...]], None],
    ) -> None:
        self._runtime = runtime
        self._registry = registry
        self._matcher = matcher
        self._denials = denials
        self._send_to_mesh = send_to_mesh
        self.records: dict[int, AgentRecord] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._announced_at = 0.0

    def sorted_records(self) -> tuple[AgentRecord, ...]:
        return tuple(self.records[agent_id] for agent_id in sorted(self.records))

    def update(self, agent_id: int, agent: Agent, concurrency: int, *, is_healthy: bool) -> None:
        previous = self.records.get(agent_id)
        since_ms = self._runtime.wall_ms() if previous is None else previous.since_ms
        queues = tuple(sorted(agent.queues.items()))
        record = AgentRecord(
            agent_id,
            agent.capabilities,
            dict(agent.metadata),
            is_healthy,
            agent.weight,
            queues,
            since_ms,
            has_fixed_id=agent.is_lasting,
            concurrency=concurrency,
        )
        self.records[agent_id] = record
        if previous is not None:
            self._matcher.own_agent_changed(previous, record)
        self._registry.table.change_own_agent(agent_id, record)

    def remove(self, agent_id: int) -> None:
        self._matcher.own_agent_changed(self.records.pop(agent_id), None)
        self._registry.table.change_own_agent(agent_id, None)

    def announce_soon(self) -> None:
        if self._timer is None:
            wait_s = self._announced_at + ANNOUNCE_AGENT_S * len(self.records) - self._runtime.clock()
            self._timer = asyncio.get_running_loop().call_later(max(0.0, wait_s), self._announce)

    def _announce(self) -> None:
        self._timer = None
        self._announced_at = self._runtime.clock()
        self._send_to_mesh(self.sorted_records())
        self._denials.reconcile()

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()


class _UnlistedSender(NamedTuple):
    """An agent whose first message has arrived before the registry lists the agent."""

    node_id: str
    expires_at: float


class _AgentHomes:
    """Finds an agent's *home*, the node that it runs on, even if the registry lags behind the agent's messages."""

    def __init__(
        self, runtime: NodeRuntime, registry: Registry, own_agents: Collection[int], expected: ExpectedRecords
    ) -> None:
        self._expected_records = expected
        self._runtime = runtime
        self._registry = registry
        self._own_agents = own_agents
        self.unlisted: BoundedTable[int, _UnlistedSender] = BoundedTable(MAX_AGENTS)

    def remember_sender(self, node_id: str, agent_id: int) -> None:
        """Remember which node a new agent's message came from, so that replies work before the registry catches up."""
        if agent_id == SYSTEM_AGENT or agent_id in self._own_agents or self._registry.home_of(agent_id) is not None:
            return
        expires_at = self._runtime.clock() + self._runtime.with_min_wait(UNLISTED_SENDER_S)
        self.unlisted.put(agent_id, _UnlistedSender(node_id, expires_at))

    def forget_node(self, node_id: str) -> None:
        """Discard the entries that ``remember_sender`` made for a node, because the node has left."""
        for sender, entry in list(self.unlisted.items()):
            if entry.node_id == node_id:
                del self.unlisted[sender]

    def check_alive(self, node_id: str) -> None:
        """Raise ``PeerLost`` if the registry considers the node dead.

        The check is skipped if an agent that the registry does not list yet has sent a message from that node. Such a
        message shows that the registry is out of date.
        """
        if all(sender.node_id != node_id for sender in self.unlisted.values()):
            self._registry.check_alive(node_id)

    def home_of(self, agent_id: int) -> str | None:
        """Return the node that hosts an agent: from the registry, or else from a recent frame of that node."""
        node_id = self._registry.home_of(agent_id) or self._expected_records.home_of(agent_id)
        if node_id is None and agent_id in self.unlisted:
            node_id, expires_at = self.unlisted[agent_id]
            if expires_at < self._runtime.clock():
                del self.unlisted[agent_id]
                return None
        return node_id

    def forget_listed(self) -> None:
        """Discard the entries of the agents that the registry has learned of."""
        home_of = self._registry.home_of
        for sender in list(self.unlisted):
            if home_of(sender) is not None:
                del self.unlisted[sender]
