"""``AgentManager`` registers the agents of a node, announces them, and creates the components that they share."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from math import inf
from random import Random
from typing import Final

from zmesh.base.agent_names import OwnNames, name_of
from zmesh.base.model import CLOSING_KEY, DESCRIPTION_HASH_KEY, STOPPED_KEY, Overflow
from zmesh.base.process.loop import LoopThread
from zmesh.base.process.timers import TimerGroup
from zmesh.base.records import AgentRecord
from zmesh.errors import AgentExists, NetworkError, UnknownAgent, UsageError
from zmesh.messaging.agent import Agent, LocalAgents, check_agent_settings
from zmesh.messaging.denials import Denials
from zmesh.messaging.durable.groups.directory import GroupDirectory
from zmesh.messaging.durable.recipients import Recipients
from zmesh.messaging.durable.service import DurableMessages
from zmesh.messaging.groups.groups import Groups
from zmesh.messaging.groups.publisher import PublishedRecord
from zmesh.messaging.groups.queues.queues import Queues
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.node_rpc import NodeRpc
from zmesh.messaging.links.work_returns import announce_closing
from zmesh.messaging.mailboxes.cycles import CycleLimiter
from zmesh.messaging.mailboxes.handlers import Handler
from zmesh.messaging.mailboxes.mailbox import DEFAULT_LIMIT, Mailbox
from zmesh.messaging.mailboxes.stopping import INTERRUPTED_STOP, NORMAL_STOP, HandlerStop
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.control_codec import AskStall, ControlMessage, StallReport
from zmesh.messaging.routes.addresses import AddressMatcher
from zmesh.messaging.routes.appender import MessageAppender
from zmesh.messaging.routes.cyclic_sends import CyclicSender
from zmesh.messaging.routes.homes import AgentHomes
from zmesh.messaging.routes.load_reports import LoadChannel, LoadReports
from zmesh.messaging.routes.reassignment import Reassigner
from zmesh.messaging.routes.router import RouteInfo, Router
from zmesh.messaging.rpc.slot_requests import SlotRequester
from zmesh.messaging.rpc.slots import MailboxSlots, SlotServer
from zmesh.messaging.runtime import NodeRuntime
from zmesh.messaging.sender import MessageSender
from zmesh.messaging.validation import check_agent_id, check_mailbox, checked_capabilities, checked_concurrency
from zmesh.registry.health import HealthCheck, HealthMonitor
from zmesh.registry.initial_sync import InitialSync
from zmesh.registry.registry import Registry
from zmesh.transport.interfaces import BroadcastSigning

# When an agent changes, its node sends the full list of its agents to the mesh. To bound that cost, the minimum
# interval between these announcements grows by this much per agent.
ANNOUNCE_AGENT_S: Final = 1e-4
# A *private* agent is announced after this long. Each change of a record costs the whole mesh a new view, which a
# subscription that only reads a value or awaits one event is not worth.
PRIVATE_S: Final = 1.0
MAX_AGENTS: Final = 10_000  # The limit applies to each node, whose record always lists all its agents.


class AgentManager:
    """Owns the agents of this node, from their registration until they are closed.

    The manager announces its agents to the registry, and has all cached routes discarded when the mesh changes. What
    the agents send goes through ``sender``.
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
        grace_period_s: float,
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
        self.tracing = runtime.tracing
        self._mailboxes = plane.mailboxes
        self.agents = LocalAgents(LoopThread(runtime.loop))
        self._registry = registry
        self.durable = durable
        self.local = plane.local  # This outbox leads to the agents of this node.

        # Create the components that all agents share: for load balancing, requests, groups and health checks.
        loads = LoadReports(runtime, plane.mailboxes, control, self._has_capability)
        self.router = Router(runtime, plane.links, registry, self.local, loads)
        self.slot_requester = SlotRequester(plane, registry, self.router)
        self.slot_server = SlotServer(plane)
        self.requests = plane.requests
        self.request_timeout_s = request_timeout_s
        self.max_message_bytes = runtime.max_message_bytes
        cycles = CycleLimiter(runtime, plane.mailboxes)
        cyclic_sender = CyclicSender(plane, self.router, cycles)
        appender = MessageAppender(plane, registry, self.router, cyclic_sender)
        self.queues = Queues(plane, registry, self.router, cycles, appender.append, rpc, resume_window_s)
        self.groups = Groups(plane, signer, self.queues, cycles, self.announce, own_record, peers, registry.table)
        _StallReportsLoader(plane, registry, self.groups)
        self.denials = Denials(runtime, registry, self.groups.memberships)
        self.pacer = plane.links.pacer
        self.health = HealthMonitor(self._announce_health, runtime.tasks, runtime.agent_names)
        self.homes = AgentHomes(plane, registry, self.agents.by_id, peers.expected_records)
        peers.expected_records.ask_for_agents = plane.links.ask_for_agents
        self._matcher = matcher = AddressMatcher(runtime, registry)
        self.reassigner = Reassigner(plane, self.router, self.forget_routes)
        self.recipients = Recipients(
            plane, registry, self.router, matcher, self.groups, durable, directory, self.agents.by_id, member_absence_s
        )
        durable.locator = self.recipients
        self.sender = MessageSender(
            plane,
            registry,
            peers,
            agents=self.agents,
            homes=self.homes,
            router=self.router,
            appender=appender,
            cyclic_sender=cyclic_sender,
            slot_requester=self.slot_requester,
            key_order=self.reassigner.key_order,
            groups=self.groups,
            durable=durable,
            recipients=self.recipients,
            request_timeout_s=request_timeout_s,
        )
        runtime.on_agents_version = self.sender.note_agents_version

        self._announcer = _AgentAnnouncer(runtime, registry, matcher, self.denials, agents_changed)
        # The generator is seeded, so that simulations are reproducible.
        self._rng = Random(f"agents of {runtime.node_id} {runtime.incarnation}")
        self._handler_concurrency = handler_concurrency
        self._grace_period_s = grace_period_s
        self._own_names = OwnNames()
        # The event of a closing agent is set once the agent is removed.
        self._closing: dict[int, asyncio.Event] = {}
        runtime.access.on_sender.append(self.homes.remember_sender)
        # Each private agent has the timer that announces it.
        self._private: dict[int, asyncio.TimerHandle] = {}
        self.recipients.reporter.on_listener.append(self._make_all_public)

    def before_leave(self, node_id: str) -> None:
        """Prepare for the removal of a node that has left the mesh, or whose process has ended."""
        self.reassigner.take_unsent(node_id)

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
        name: str = "",
        is_private: bool = False,
    ) -> Agent:
        """Create an agent on this node, and announce it to the mesh. Raises ``AgentExists`` or ``UsageError``.

        An agent whose id its user does not know needs a ``name``: see ``base/agent_names.py``. ``is_private`` is for an
        agent that only subscribes. Other nodes then learn of it after ``PRIVATE_S``, or as soon as one of them may have
        durable events for it.
        """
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
        if agent_id in self.agents.by_id:
            raise AgentExists(f"{self._runtime.agent_names.of(agent_id)} is already registered on this node")
        if len(self.agents.by_id) >= MAX_AGENTS:
            raise UsageError(f"too many agents: a node can have at most {MAX_AGENTS}")
        mailbox = self._mailboxes.open(
            agent_id, handler, concurrency, mailbox_limit, overflow, takes_views=payload_views
        )
        mailbox.name = self._own_names.take(name)
        if grants_slots:
            self.slot_server.add(agent_id, MailboxSlots(mailbox, concurrency))
        agent = self.agents.by_id[agent_id] = Agent(self, mailbox, names, metadata or {}, weight, is_lasting=is_lasting)
        self.health.watch(agent_id, health)
        if is_private and not self.recipients.reporter.has_listeners:
            self._private[agent_id] = self._runtime.loop.call_later(PRIVATE_S, self._make_public, agent_id)
        self.announce(agent_id)
        # Begin to deliver durable messages to the agent, unless it is still starting.
        self.durable.serve(agent_id, is_present=not self.health.is_starting(agent_id))
        return agent

    def set_name(self, agent: Agent, name: str) -> None:
        """Name an agent that was registered through the public API, which takes no name."""
        self._mailboxes[agent.agent_id].name = self._own_names.take(name)
        self.announce(agent.agent_id)

    def begin_startup(self, agent_id: int) -> None:
        """Mark an agent as starting. Call this before registering the agent.

        The agent can send messages, but gets no work until ``end_startup`` is called.
        """
        self.health.begin_startup(agent_id)

    async def end_startup(self, agents: Collection[Agent]) -> None:
        """Announce agents that were starting, and wait until the publishers know their queue groups."""
        for agent in agents:
            self.health.end_startup(agent.agent_id)
            if agent.agent_id in self.agents.by_id:
                self.announce(agent.agent_id)
                self.durable.serve(agent.agent_id, is_present=True)
        wait = self.groups.memberships.wait_until_queue_is_known
        await asyncio.gather(*(wait(agent.agent_id, group) for agent in agents for group in agent.queues))

    async def unregister(self, agent_id: int) -> None:
        """Stop an agent, and announce its removal to the mesh. Raises ``UnknownAgent``."""
        check_agent_id(agent_id)
        agent = self.agents.by_id.get(agent_id)
        if agent is None:
            raise UnknownAgent(f"agent {agent_id} is not registered on this node")
        mailbox = self._mailboxes[agent_id]
        if agent_id in self._closing:
            # The first call waits for the agent's handlers, so they must not wait for it.
            if mailbox is not self._mailboxes.of_current_handler():
                await self._closing[agent_id].wait()
            return
        self._closing[agent_id] = asyncio.Event()
        try:
            await self._finish_handlers(mailbox)
        finally:
            self._closing.pop(agent_id).set()
            if not mailbox.closed:
                await self._remove(agent)

    async def _finish_handlers(self, mailbox: Mailbox) -> None:
        """Give up an agent's capabilities, and wait for its handlers. Does not suspend if the agent is idle."""
        task = asyncio.current_task()
        limits = INTERRUPTED_STOP if task is not None and task.cancelling() else NORMAL_STOP
        announce_closing(mailbox)
        stop = HandlerStop(self._runtime, self._mailboxes, limits, self._grace_period_s, only=mailbox)
        if not stop.is_waiting:
            return
        self.health.set_leaving(mailbox.agent_id, is_on=True)
        self.agents.by_id[mailbox.agent_id].metadata[CLOSING_KEY] = ""
        self.durable.serve(mailbox.agent_id, is_present=False)
        stop.accept_arrivals_while_busy()
        await self._wait_for_handlers(stop, mailbox)

    async def _wait_for_handlers(self, stop: HandlerStop, mailbox: Mailbox) -> None:
        """Wait for a closing agent's handlers, and cancel those that run out of time."""
        # A task that a handler has started may be what that handler awaits, as in ``wait_for(agent.close(), 5)``.
        handlers = self._mailboxes.handlers
        may_be_awaited = self._mailboxes.of_current_handler() is mailbox and not handlers.is_current_task()
        while stop.is_waiting and stop.has_time:
            if may_be_awaited and len(stop.awaited_calls()) == 1:
                return
            await stop.poll()
        for call in stop.awaited_calls():
            handlers.cancel(call, f"{name_of(mailbox)} was closed, and its handler did not end in time")

    def yield_id(self, agent: Agent) -> None:
        """Let a replacement have the id of an agent whose handlers have ended.

        Without a replacement nothing is announced, because each change of a record costs the whole mesh a new view.
        """
        is_replaced = len(self._registry.table.index.homes_of(agent.agent_id)) > 1
        if is_replaced and STOPPED_KEY not in agent.metadata:
            agent.metadata[STOPPED_KEY] = ""

    async def _remove(self, agent: Agent) -> None:
        agent_id = agent.agent_id
        del self.agents.by_id[agent_id]
        agent.forget_routes()
        self.slot_server.close(agent_id)
        self.slot_requester.fail(UnknownAgent(f"{agent!r} is closed: register it again"), agent_id)
        self.durable.serve(agent_id, is_present=False)
        groups = self.recipients.reporter.groups_of(agent)
        self.groups.memberships.forget_agent(agent_id)
        mailbox = self._mailboxes.pop(agent_id)
        mailbox.close()
        self._own_names.release(mailbox.name)
        mailbox.reader.fail_unanswered()
        self.announce(agent_id)
        if agent_id in self._private:
            self._private.pop(agent_id).cancel()
        await self.recipients.reporter.forget(agent, groups)
        await self.health.forget(agent_id)

    def _has_capability(self, agent_id: int) -> bool:
        agent = self.agents.by_id.get(agent_id)
        return agent is not None and bool(agent.capabilities)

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
        for agent_id in list(self.agents.by_id):
            if self._announcer.records[agent_id].healthy is not self.health.is_well(agent_id):
                self.announce(agent_id)

    def announce(self, agent_id: int) -> None:
        """Announce that an agent was registered, changed or closed. This node's registry is updated immediately."""
        agent = self.agents.by_id.get(agent_id)
        if agent is None:
            self._announcer.remove(agent_id)
            self._runtime.registrations.remove(agent_id)
        else:
            concurrency = self.slot_server.mailbox_slots_of(agent_id)
            name = self._mailboxes[agent_id].name
            self._announcer.update(agent_id, agent, concurrency, name, is_healthy=self.health.is_well(agent_id))
            if not self.is_hidden(agent_id):
                self._runtime.registrations.add(agent_id, agent.capabilities)
        self.forget_routes()
        if agent_id not in self._private:
            self._announcer.announce_soon()

    def is_hidden(self, agent_id: int) -> bool:
        """Whether other nodes are not told of an agent yet, because it is starting or private."""
        return agent_id in self._private or self.health.is_starting(agent_id)

    def _make_public(self, agent_id: int) -> None:
        self._private.pop(agent_id).cancel()
        self.announce(agent_id)

    def _make_all_public(self) -> None:
        for agent_id in list(self._private):
            self._make_public(agent_id)

    def forget_routes(self) -> None:
        """Discard all cached routes and access decisions, because the mesh has changed."""
        self._runtime.access.mesh_changed()
        self._matcher.mesh_changed()
        self.sender.clear_route_caches()
        if self.homes.unlisted:
            self.homes.forget_listed()
        self.router.mesh_changed()
        self.queues.sender.templates.clear()
        self.recipients.forget_plans()
        self.durable.mesh_changed()
        self.reassigner.mesh_changed()

    def policy_changed(self) -> None:
        """Apply the new policy to routes, groups, and messages that wait in mailboxes."""
        self.forget_routes()
        self.groups.policy_changed()
        self._mailboxes.policy_changed()
        self.denials.reconcile()

    # -- shutdown ------------------------------------------------------------------------------------------------------

    def close(self, error: NetworkError) -> None:
        """Close all agents, because the node leaves."""
        self.agents.has_left = True
        self.sender.close()
        self._announcer.close()
        while self._private:
            _, timer = self._private.popitem()
            timer.cancel()
        self.forget_routes()
        for mailbox in self._mailboxes.values():
            mailbox.close()
        self._mailboxes.clear()
        self.slot_requester.fail(error)
        self.local.close(error)


class _StallReportsLoader:
    """Creates the node's ``StallReports`` when it is first needed, so that most nodes never load that code."""

    def __init__(self, plane: DataPlane, registry: Registry, groups: Groups) -> None:
        self._plane = plane
        self._registry = registry
        self._groups = groups
        plane.runtime.timers.add(self._check, groups=TimerGroup.RARE)
        plane.dispatcher.register_control(AskStall, self._receive)
        plane.dispatcher.register_control(StallReport, self._receive)

    def _may_senders_wait(self) -> bool:
        return bool(self._plane.dispatcher.full_mailboxes.outboxes or self._groups.publisher.wait_warnings.topics)

    def _check(self, _now: float) -> float:
        if self._may_senders_wait():
            self._load()
        return inf

    def _receive(self, outbox: Outbox, control: ControlMessage) -> None:
        self._load()
        self._plane.dispatcher.deliver_control(outbox, control)

    def _load(self) -> None:
        from zmesh.messaging.stalls import StallReports

        self._plane.runtime.timers.remove(self._check)
        # It registers its own timer check, and replaces the receivers of the control messages.
        StallReports(self._plane, self._registry, self._groups, self._may_senders_wait)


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

    def update(self, agent_id: int, agent: Agent, concurrency: int, name: str, *, is_healthy: bool) -> None:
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
            concurrency=concurrency,
            name=name,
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
