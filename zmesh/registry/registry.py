"""The agent registry: the nodes and agents of the mesh, and the node that messages for an agent go to.

``ListedNode.info`` and ``ListedNode.agent`` make the ``NodeInfo`` and the ``AgentNode`` that users get. A new field of
either begins there and in ``zmesh.base.model``; ``zmesh members`` and ``zmesh agents`` print it in
``tools/commands/members.py``.
"""

from __future__ import annotations

import asyncio
import enum
import logging
from bisect import insort
from collections import deque
from collections.abc import AsyncIterator, Callable, Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from math import inf
from numbers import Integral
from typing import Final, Generic, TypeVar

import msgspec
from msgspec.structs import replace

from zmesh.base.model import AgentNode, Capability, NodeInfo, NodeStatus, check_timeout
from zmesh.base.process.loop import LoopThread
from zmesh.base.records import AgentRecord, MemberEvent, MemberEventKind, NodeRecord, Tenure
from zmesh.base.wildcards import matches
from zmesh.errors import NetworkError, NotJoined, PeerLost, RequestTimeout, UnknownAgent, UsageError
from zmesh.transport.interfaces import endpoint_of

logger = logging.getLogger("zmesh.registry")

NAMED_IDLERS: Final = 5  # in one error's text

MAX_REMEMBERED: Final = 4096  # groups whose queues are cached
Entry = tuple[int, str, bool, int]
Key = TypeVar("Key", bound=Hashable)


class AgentIndex:
    """Agents by id, by capability and by queue. The caller knows which of their nodes take work."""

    def __init__(self) -> None:
        # agent id -> the nodes that announce it, and since when; the first one has the right to it
        self._homes: dict[int, list[tuple[int, str]]] = {}
        # capability -> (id, node id, healthy, weight), in order
        self._capable: dict[str, list[Entry]] = {}

        # (group, queue) -> (id, node id, healthy, weight), in order
        self._queued: dict[tuple[str, str], list[Entry]] = {}
        self._queues_of: dict[str, list[tuple[str, str]]] = {}  # a cache, by the name of a group

    def add(self, node_id: str, agent: AgentRecord, since_ms: int = 0) -> None:
        """Add an agent that is on a node since this time."""
        insort(self._homes.setdefault(agent.agent_id, []), (since_ms, node_id))
        self._list(node_id, agent)

    def claim(self, node_id: str, agent_id: int, since_ms: int) -> None:
        """Correct since when an agent is on a node."""
        others = [home for home in self._homes[agent_id] if home[1] != node_id]
        self._homes[agent_id] = sorted([*others, (since_ms, node_id)])

    def change(self, node_id: str, before: AgentRecord, after: AgentRecord) -> None:
        """Replace the description of an agent."""
        self._unlist(node_id, before)
        self._list(node_id, after)

    def remove(self, node_id: str, agent: AgentRecord) -> None:
        """Remove an agent from a node."""
        homes = [home for home in self._homes.pop(agent.agent_id) if home[1] != node_id]
        if homes:
            self._homes[agent.agent_id] = homes
        self._unlist(node_id, agent)

    def _list(self, node_id: str, agent: AgentRecord) -> None:
        entry = (agent.agent_id, node_id, agent.healthy, agent.weight)
        for capability in agent.capabilities:
            insort(self._capable.setdefault(capability, []), entry)
        for queue in agent.queues:
            insort(self._queued.setdefault(queue, []), entry)
            self._queues_of.clear()

    def _unlist(self, node_id: str, agent: AgentRecord) -> None:
        entry = (agent.agent_id, node_id, agent.healthy, agent.weight)
        for capability in agent.capabilities:
            _remove(self._capable, capability, entry)
        for queue in agent.queues:
            _remove(self._queued, queue, entry)
            self._queues_of.clear()

    def homes_of(self, agent_id: int) -> list[str]:
        """The nodes that announce an agent, beginning with the one that registered it first."""
        return [node_id for _, node_id in self._homes.get(agent_id, ())]

    def is_offered(self, name: str | tuple[str, str]) -> bool:
        """Whether any agent has this capability, or is in this queue."""
        return name in self._capable if isinstance(name, str) else name in self._queued

    def capable(self, capability: str, idle: Callable[[str], str]) -> list[tuple[int, str, int]]:
        """The healthy agents with a capability on nodes that take work: (agent id, node id, weight), in order.

        ``idle`` returns why a node takes no work, for example "is in maintenance", or "" for a node that does. Raises
        ``UnknownAgent`` if there is no such agent.
        """
        capable = self._capable.get(capability, ())
        found = [(agent_id, node_id, weight) for agent_id, node_id, is_well, weight in capable if is_well]
        found = [(agent_id, node_id, weight) for agent_id, node_id, weight in found if not idle(node_id)]
        if not found:
            raise UnknownAgent(f"no active agent has the capability {capability!r}{self._instead(capability, idle)}")
        return found

    def queues_of(self, group: str) -> list[tuple[str, str]]:
        """The queues that get what is published to a group, by its name or by a pattern."""
        if not self._queued:
            return []
        found = self._queues_of.get(group)
        if found is None:
            if len(self._queues_of) >= MAX_REMEMBERED:
                self._queues_of.clear()
            found = self._queues_of[group] = sorted(queue for queue in self._queued if matches(queue[0], group))
        return found

    def members(self, queue: tuple[str, str], idle: Callable[[str], str]) -> list[tuple[int, str, int]]:
        """The members of a queue that are healthy and take work. If there are none, all members."""
        members = self._queued.get(queue, ())
        ready = [one for one in members if one[2] and not idle(one[1])]
        return [(agent_id, node_id, weight) for agent_id, node_id, _, weight in ready or members]

    def _instead(self, capability: str, idle: Callable[[str], str]) -> str:
        """Name the agents with the capability that get no work, and why. If there are none, name all capabilities."""
        capable = self._capable.get(capability, ())
        if not capable:
            return f"; capabilities known: {', '.join(sorted(self._capable)) or 'none'}"
        idlers = [
            f"agent {agent_id} is not well" if not healthy else f"agent {agent_id} is on node {node_id}, which {why}"
            for agent_id, node_id, healthy, _ in capable[:NAMED_IDLERS]
            for why in [idle(node_id)]
        ]
        more = f", and {len(capable) - NAMED_IDLERS} more" if len(capable) > NAMED_IDLERS else ""
        return f" now: {', '.join(idlers)}{more}"


def _remove(lists: dict[Key, list[Entry]], key: Key, entry: Entry) -> None:
    lists[key].remove(entry)
    if not lists[key]:
        del lists[key]


WATCHER_QUEUE_EVENTS: Final = 65_536  # a watcher that is further behind gets an error

T = TypeVar("T")


class EventStream(Generic[T]):
    """Gives every event to every watcher, in order and without gaps."""

    def __init__(self) -> None:
        self._watchers: list[_Watcher[T]] = []
        self._is_closed = False

    @property
    def is_watched(self) -> bool:
        """Whether there are watchers."""
        return bool(self._watchers)

    def emit(self, event: T) -> None:
        """Give an event to every watcher."""
        for watcher in self._watchers:
            watcher.put(event)

    def close(self) -> None:
        """End the watchers after the events that they have. Later ones get only the events of ``first``."""
        self._is_closed = True
        for watcher in self._watchers:
            watcher.end()

    async def watch(self, first: Callable[[], Iterable[T]]) -> AsyncIterator[T]:
        """Yield the events of ``first()``, and then every new one.

        ``first`` is called when the iteration begins. Events are kept from that moment on, so nothing is missed. Raises
        ``NetworkError`` when the watcher is too far behind.
        """
        watcher: _Watcher[T] = _Watcher(first())
        if self._is_closed:
            watcher.end()
        self._watchers.append(watcher)
        try:
            while watcher.events or await watcher.wait():
                yield watcher.events.popleft()
        finally:
            self._watchers.remove(watcher)


class _Watcher(Generic[T]):
    """The events that one watcher has not taken yet."""

    def __init__(self, first: Iterable[T]) -> None:
        self.events: deque[T] = deque(first)
        self._limit = len(self.events) + WATCHER_QUEUE_EVENTS
        self._changed = asyncio.Event()
        self._has_ended = False
        self._has_missed = False

    def put(self, event: T) -> None:
        # After a missed event nothing may follow, even if there is room again: the watcher would not see the gap.
        self._has_missed = self._has_missed or len(self.events) >= self._limit
        if not self._has_missed:
            self.events.append(event)
        self._changed.set()

    def end(self) -> None:
        self._has_ended = True
        self._changed.set()

    async def wait(self) -> bool:
        """Wait for an event. Returns False at the end."""
        while not self.events:
            if self._has_missed:
                raise NetworkError(
                    f"this watcher is {WATCHER_QUEUE_EVENTS} events behind: watch again, from a new snapshot"
                )
            if self._has_ended:
                return False
            self._changed.clear()
            await self._changed.wait()
        return True


CLOCKS_APART_MS: Final = 60_000  # clocks of members that differ by more are set wrong
SILENCE_S: Final = 1.0  # how long a program may wait in a mesh without other nodes before the log says so
MET_NOBODY: Final = "no other node of the mesh has been found"
WHY_IDLE: Final = {  # why a node is given no work by capability
    NodeStatus.ACTIVE: "",
    NodeStatus.INACTIVE: "is silent",
    NodeStatus.DISCONNECTED: "is gone",
    NodeStatus.MAINTENANCE: "is in maintenance",
}


class RegistryEventKind(enum.Enum):
    """The kind of a ``RegistryEvent``."""

    NODE_JOINED = "node_joined"  # it was not listed before
    NODE_CHANGED = "node_changed"  # its address, its maintenance, or something else that is listed of it
    NODE_RESTARTED = "node_restarted"  # a new process has its name
    NODE_SUSPECTED = "node_suspected"  # it has missed heartbeats
    NODE_RECOVERED = "node_recovered"  # it is heard from again
    NODE_DIED = "node_died"  # it was declared dead
    NODE_LEFT = "node_left"  # it has left the mesh by itself
    NODE_FORGOTTEN = "node_forgotten"  # gone for so long that it is no longer listed
    AGENT_ADDED = "agent_added"  # its node has registered it
    AGENT_CHANGED = "agent_changed"  # its health, its capabilities, its metadata, or its port
    AGENT_REMOVED = "agent_removed"  # it was closed, or its node has been gone for ``resume_window_s``


LIVENESS_AFTER: Final = {  # a CHANGED event does not affect it
    MemberEventKind.JOINED: NodeStatus.ACTIVE,
    MemberEventKind.RESTARTED: NodeStatus.ACTIVE,
    MemberEventKind.RECOVERED: NodeStatus.ACTIVE,
    MemberEventKind.SUSPECTED: NodeStatus.INACTIVE,
    MemberEventKind.DIED: NodeStatus.DISCONNECTED,
    MemberEventKind.LEFT: NodeStatus.DISCONNECTED,
}
KIND_OF: Final = {kind: RegistryEventKind[f"NODE_{kind.name}"] for kind in MemberEventKind}


class RegistryEvent(msgspec.Struct, frozen=True, kw_only=True):
    """One change. ``node`` is the node right after it.

    ``agent`` is set for the events of agents; ``reason`` says why a node was suspected or died.
    """

    kind: RegistryEventKind  # what happened
    node: NodeInfo  # the node that it happened to, or whose agent it was
    agent: AgentNode | None = None  # None for an event of a node
    reason: str = ""  # a sentence, or empty


class ListedNode:
    """A node, as this one knows it. ``routable`` is false once messages for the node are no longer held."""

    __slots__ = (
        "agents",
        "fingerprint",
        "former_agents",
        "has_left",
        "heard_ms",
        "host",
        "is_self",
        "liveness",
        "record",
        "relay",
        "routable",
        "seen_ms",
        "shift",
    )

    def __init__(self, record: NodeRecord, host: str, fingerprint: str, *, is_self: bool = False) -> None:
        self.record = replace(record, agents=())
        self.agents: dict[int, AgentRecord] = {}  # by id
        self.former_agents: frozenset[int] = frozenset()  # those that it had when it last went away or restarted
        self.host = host
        self.fingerprint = fingerprint
        self.is_self = is_self
        self.liveness = NodeStatus.ACTIVE  # ACTIVE, INACTIVE or DISCONNECTED: what the membership has seen
        self.has_left = False  # it has announced that it leaves
        self.routable = True
        self.relay = ""  # see ``NodeInfo``
        self.shift = 0  # see ``PeerNotice``
        self.heard_ms = 0  # never
        self.seen_ms = 0  # when its agents were last listed here

    @property
    def status(self) -> NodeStatus:
        """MAINTENANCE if the node is alive and has asked for it, otherwise what the membership has seen."""
        in_maintenance = self.record.maintenance and self.liveness is NodeStatus.ACTIVE
        return NodeStatus.MAINTENANCE if in_maintenance else self.liveness

    def info(self, heard_ms: int, connection: str = "") -> NodeInfo:
        """The node as users see it."""
        record = self.record
        return NodeInfo(
            node_id=record.node_id,
            status=self.status,
            address=self.host,
            port=record.introduction_port + self.shift,
            incarnation=record.incarnation,
            last_heartbeat=heard_ms,
            agents=tuple(sorted(self.agents)),
            fingerprint=self.fingerprint,
            is_self=self.is_self,
            is_client=record.client,
            zone=record.zone,
            connection=connection,
            has_left=self.has_left,
            relays=tuple(via.relay for via in record.via),
            relay=self.relay,
        )

    def agent(self, record: AgentRecord, heard_ms: int) -> AgentNode:
        """One of its agents as users see it."""
        return AgentNode(
            node_id=self.record.node_id,
            agent_id=record.agent_id,
            address=self.host,
            port=self.record.data_port + self.shift,
            capabilities=list(record.capabilities),
            status=_agent_status(self.status, record.healthy),
            last_heartbeat=heard_ms,
            metadata=dict(record.metadata),
            healthy=record.healthy,
            weight=record.weight,
        )


class RegistryView:
    """Nodes and agents as of the last event of ``Registry.watch``.

    Give it each event: then ``nodes()`` and ``agents()`` return what those of the registry did after that event. Each
    ``last_heartbeat`` is that of the node's last event.
    """

    def __init__(self) -> None:
        self._nodes: dict[str, NodeInfo] = {}
        self._agents: dict[tuple[int, str], AgentNode] = {}

    def apply(self, event: RegistryEvent) -> None:
        """Apply the next event. The first one must be the first that ``watch`` yields."""
        node_id, agent = event.node.node_id, event.agent
        self._nodes[node_id] = event.node
        if event.kind is RegistryEventKind.NODE_FORGOTTEN:
            del self._nodes[node_id]
        elif agent is not None and event.kind is RegistryEventKind.AGENT_REMOVED:
            del self._agents[agent.agent_id, node_id]
        elif agent is not None:
            self._agents[agent.agent_id, node_id] = agent

    def nodes(self) -> list[NodeInfo]:
        """All nodes, by name."""
        return [self._nodes[node_id] for node_id in sorted(self._nodes)]

    def agents(self) -> list[AgentNode]:
        """All agents, by agent id."""
        return [_on(self._nodes[key[1]], self._agents[key]) for key in sorted(self._agents)]


def _on(node: NodeInfo, agent: AgentNode) -> AgentNode:
    """The agent with its node's current address and status: a change of a node has no event for each agent."""
    return msgspec.structs.replace(
        agent,
        address=node.address,
        status=_agent_status(node.status, agent.healthy),
        last_heartbeat=node.last_heartbeat,
    )


def _agent_status(node: NodeStatus, healthy: bool) -> NodeStatus:
    """An agent has the status of its node, unless the node is up and the agent is not healthy."""
    is_up = node in (NodeStatus.ACTIVE, NodeStatus.MAINTENANCE)
    return NodeStatus.INACTIVE if is_up and not healthy else node


def _check_filters(capability: object, status: object) -> None:
    """Raises ``UsageError`` for what no agent could match."""
    if capability is not None and type(capability) is not str:
        raise UsageError(f"the registry knows capabilities by their names, such as 'echo', not by {capability!r:.100}")
    if status is not None and not isinstance(status, NodeStatus):
        raise UsageError(f"status={status!r:.100} is not a zmesh.NodeStatus, such as NodeStatus.ACTIVE")


def _check_number(what: str, value: object) -> None:
    """Raises ``UsageError``."""
    if not isinstance(value, Integral):
        raise UsageError(f"{what} is an integer, not {value!r:.100}")


class Registry:
    """The nodes and agents of the mesh, as this node knows them: ``AgentNetwork.registry``."""

    def __init__(
        self,
        last_heard_ms: Callable[[str], int | None],
        wall_ms: Callable[[], int],
        shared_id: Callable[[int, str], None] = lambda agent_id, other: None,
        connection_to: Callable[[str], str] = lambda fingerprint: "",
        why_not_dialled: Callable[[], str] = lambda: "",
    ) -> None:
        """``shared_id(agent_id, node_id)`` is called when that node has an agent with the id of an agent here.

        ``connection_to`` is that of the ``Carrier``. ``why_not_dialled`` explains why a peer has no way to this node.
        """
        self._connection_to, self._why_not_dialled = connection_to, why_not_dialled
        self._shared_id = shared_id
        self._nodes: dict[str, ListedNode] = {}
        self._up: list[NodeRecord] | None = None  # the result of ``records_up``, until a node changes
        self._own: ListedNode | None = None
        self._directory = AgentIndex()
        self._events: EventStream[RegistryEvent] = EventStream()
        self._last_heard_ms, self._wall_ms = last_heard_ms, wall_ms
        self._changed = asyncio.Event()
        self._is_closed = False
        self._thread = LoopThread(asyncio._get_running_loop())

    # -- queries -----------------------------------------------------------------------------------------------------

    def nodes(self, status: NodeStatus | None = None) -> list[NodeInfo]:
        """All nodes known, this one included, by name. Raises ``UsageError``."""
        _check_filters(None, status)
        infos = (self._info(self._nodes[node_id]) for node_id in sorted(self._nodes))
        return [info for info in infos if status is None or info.status is status]

    def agents(
        self, capability: str | None = None, status: NodeStatus | None = None, node_id: str | None = None
    ) -> list[AgentNode]:
        """All agents that match, by agent id. With ``NodeStatus.ACTIVE``, only those that can answer now.

        An agent has the status of its node, or INACTIVE if its health check fails. The agents of a dead node are
        DISCONNECTED, and stay listed for ``resume_window_s``: messages for them are held that long. Raises
        ``UsageError``.
        """
        _check_filters(capability, status)
        if capability is not None and not self._directory.is_offered(capability):
            return []  # at once: those who wait for it ask after each change
        found = [
            node.agent(record, self._heard(node))
            for node in self._nodes.values()
            if node_id is None or node.record.node_id == node_id
            for record in node.agents.values()
            if capability is None or capability in record.capabilities
        ]
        matching = [agent for agent in found if status is None or agent.status is status]
        return sorted(matching, key=lambda agent: (agent.agent_id, agent.node_id))

    def agent(self, agent_id: int) -> AgentNode | None:
        """The agent with that id, on the node that its messages go to; None if it is not known."""
        node_id = self.home_of(agent_id)
        if node_id is None:
            return None
        node = self._nodes[node_id]
        return node.agent(node.agents[agent_id], self._heard(node))

    def watch(self) -> AsyncIterator[RegistryEvent]:
        """Yield a snapshot, and then every change of ``nodes()`` and ``agents()`` once, in order and without gaps.

        The snapshot is made when the iteration begins. It has a NODE_JOINED for each node, an AGENT_ADDED for each
        agent, and NODE_SUSPECTED, NODE_DIED or NODE_LEFT where that applies. ``RegistryView`` makes lists of the
        events. ``last_heartbeat`` alone has no events of its own.

        A change of a node has one event, and not one for each of its agents. A node that dies keeps its agents, as
        DISCONNECTED, for ``resume_window_s``, because it may only be suspended. Then AGENT_REMOVED follows. A node that
        is back before then causes no new AGENT_ADDED.

        Up to 65,536 events wait for a slow reader. One that is further behind gets ``NetworkError`` after the events
        that it has: watch again, from a new snapshot. Other readers are not affected. The iteration ends with the
        network.
        """
        self._thread.check()
        return self._events.watch(self._snapshot)

    def _snapshot(self) -> list[RegistryEvent]:
        events = []
        for node in self._nodes.values():
            events.append(self._event(node, RegistryEventKind.NODE_JOINED))
            events += self._agent_events(node, RegistryEventKind.AGENT_ADDED, node.agents.values())
            if node.status is NodeStatus.INACTIVE:
                events.append(self._event(node, RegistryEventKind.NODE_SUSPECTED))
            elif node.status is NodeStatus.DISCONNECTED:
                kind = RegistryEventKind.NODE_LEFT if node.has_left else RegistryEventKind.NODE_DIED
                events.append(self._event(node, kind))
        return events

    async def wait_for_agent(self, agent_id: int, timeout_s: float = 10.0) -> AgentNode:
        """Wait until there is an agent with this id. Raises ``RequestTimeout``, ``NotJoined``, ``UsageError``."""
        _check_number("an agent's id", agent_id)
        complaint = f"agent {agent_id} did not appear"
        await self._wait_aloud(lambda: self.home_of(agent_id) is not None, timeout_s, complaint)
        agent = self.agent(agent_id)
        if agent is None:
            raise UnknownAgent(f"agent {agent_id} appeared, but is gone again")
        return agent

    async def wait_for_capability(self, capability: str, timeout_s: float = 10.0) -> AgentNode:
        """Wait until an active agent has a capability. Raises as ``wait_for_agent`` does."""
        if capability is None:
            raise UsageError("wait_for_capability takes the name of a capability, not None")
        complaint = f"no active agent with the capability {capability!r} appeared"
        await self._wait_aloud(lambda: bool(self.agents(capability, NodeStatus.ACTIVE)), timeout_s, complaint)
        return self.agents(capability, NodeStatus.ACTIVE)[0]

    async def wait_for_nodes(self, number: int, timeout_s: float = 10.0) -> None:
        """Wait until ``number`` nodes are active, this one included. Raises as ``wait_for_agent`` does."""
        _check_number("the number of nodes", number)

        def are_there() -> bool:
            nodes = self._nodes.values()
            return len(nodes) >= number and sum(node.status is NodeStatus.ACTIVE for node in nodes) >= number

        await self._wait(are_there, timeout_s, f"fewer than {number} nodes are active")

    async def _wait_aloud(self, condition: Callable[[], bool], timeout_s: float, complaint: str) -> None:
        """Wait for a condition. If this node has met no other one after ``SILENCE_S``, log that."""
        self._thread.check()
        check_timeout(timeout_s)
        if condition():
            return
        telling = asyncio.get_running_loop().call_later(SILENCE_S, self._tell_waiting, complaint)
        try:
            await self._wait(condition, timeout_s, complaint)
        finally:
            telling.cancel()

    def _tell_waiting(self, complaint: str) -> None:
        if why := self._why_missing():
            logger.warning("%s so far: %s", complaint, why)

    async def _wait(self, condition: Callable[[], bool], timeout_s: float, complaint: str) -> None:
        self._thread.check()
        check_timeout(timeout_s)
        try:
            async with asyncio.timeout(timeout_s):
                while not condition():
                    if self._is_closed:
                        raise NotJoined(f"{complaint}, and this node has left the mesh")
                    self._changed.clear()
                    await self._changed.wait()
        except TimeoutError:
            reason = f": {why}" if (why := self._why_missing()) else ""
            raise RequestTimeout(f"{complaint} within {timeout_s:g} s{reason}") from None

    # -- where nodes are ---------------------------------------------------------------------------------------------

    def _why_missing(self) -> str:
        """Why this node may not know an agent that exists, or ""."""
        return self._why_not_dialled() or (MET_NOBODY if self.has_met_nobody else "")

    @property
    def has_met_nobody(self) -> bool:
        """Whether this node knows no other, not even one that is gone."""
        return len(self._nodes) <= 1

    @property
    def is_alone(self) -> bool:
        """Whether no other node with an address is up."""
        return not any(map(self.address_of, self._nodes))

    async def wait_for_others(self, timeout_s: float) -> None:
        """Wait until this node is not alone. Raises ``RequestTimeout``."""
        await self._wait(lambda: not self.is_alone, timeout_s, "no other node appeared")

    def names(self) -> list[str]:
        """The names of all nodes, this one included, in the order in which they were first seen."""
        return list(self._nodes)

    def records_up(self) -> list[NodeRecord]:
        """The records of all nodes that are up, this one included."""
        if self._up is None:
            self._up = [node.record for node in self._nodes.values() if node.liveness is NodeStatus.ACTIVE]
        return list(self._up)

    def _count(self) -> int:
        """How many nodes are listed."""
        return len(self._nodes)

    def _records_here(self) -> list[NodeRecord]:
        """As ``records_up``, with suspected nodes: a report on the whole mesh must not leave those out."""
        return [node.record for node_id, node in self._nodes.items() if self._is_here(node_id)]

    def address_of(self, node_id: str) -> str:
        """The node's address, as "tcp://HOST:PORT"; "" for this node, a client, and a node that is not up."""
        node = self._nodes.get(node_id)
        if node is None or node.is_self or node.record.client or node.liveness is NodeStatus.DISCONNECTED:
            return ""
        return endpoint_of(node.host, node.record.introduction_port + node.shift) if node.host else ""

    def _direct_address_of(self, node_id: str) -> str:
        """As ``address_of``, but "" for a node that is reached through a relay."""
        node = self._nodes.get(node_id)
        return "" if node is None or node.relay else self.address_of(node_id)

    # -- where messages go -------------------------------------------------------------------------------------------

    def home_of(self, agent_id: int) -> str | None:
        """The node that messages for an agent go to.

        An id belongs to the node that registered it first, until that node gives it up or is gone. A silent node keeps
        its ids. Otherwise an attacker could delay its heartbeats, and take over its messages.
        """
        homes = [node_id for node_id in self._directory.homes_of(agent_id) if self._nodes[node_id].routable]
        return next(filter(self._is_here, homes), homes[0] if homes else None)

    def _last_home_of(self, agent_id: int) -> str | None:
        """The node that had an agent when it went away or restarted, as long as the node is listed."""
        homes = [node for node in self._nodes.values() if agent_id in node.former_agents]
        return max(homes, key=lambda node: node.heard_ms).record.node_id if homes else None

    def certificate_of(self, node_id: str) -> bytes | None:
        """The certificate that a node presents; None if the node is not known."""
        node = self._nodes.get(node_id)
        return node.record.certificate if node is not None else None

    def _fingerprint_of(self, node_id: str) -> str:
        """The fingerprint of the key that a node has proved to hold; "" if the node is not known."""
        node = self._nodes.get(node_id)
        return node.fingerprint if node is not None else ""

    def _is_current(self, node_id: str) -> bool:
        """Whether the node's version has policies, notes about them, and sealed messages."""
        node = self._nodes.get(node_id)
        return node is not None and node.record.has_policies

    def _is_without_tenure(self, node_id: str) -> bool:
        """Whether the node is known to run a version up to 0.3.0."""
        node = self._nodes.get(node_id)
        return node is not None and node.record.tenure == Tenure.UNKNOWN

    def _tells_activity(self, node_id: str) -> bool:
        """Whether the node can be asked for its activity."""
        node = self._nodes.get(node_id)
        return node is not None and node.record.tells_activity

    def _tells_audit(self, node_id: str) -> bool:
        """Whether the node can be asked for the audit log of its machine."""
        node = self._nodes.get(node_id)
        return node is not None and node.record.tells_audit

    def agents_of(self, node_id: str) -> Mapping[int, AgentRecord]:
        """The agents of a node, by id."""
        node = self._nodes.get(node_id)
        return node.agents if node is not None else {}

    def incarnation_of(self, node_id: str) -> int:
        """The current incarnation of a node; 0 if there has been none."""
        node = self._nodes.get(node_id)
        return node.record.incarnation if node is not None else 0

    def _last_heartbeat_of(self, node_id: str) -> int:
        """``NodeInfo.last_heartbeat`` of a node; 0 if it is not known."""
        node = self._nodes.get(node_id)
        return self._heard(node) if node is not None else 0

    def is_alive(self, node_id: str) -> bool:
        """Whether the node was not declared dead, or has been heard from since."""
        return self._nodes[node_id].status is not NodeStatus.DISCONNECTED

    def _is_gone(self, node_id: str) -> bool:
        """Whether the node has left, or was declared dead. Other nodes may be unknown here."""
        node = self._nodes.get(node_id)
        return node is not None and not self._is_here(node_id)

    def _is_suspected(self, node_id: str) -> bool:
        """Whether the node is silent, and not declared dead yet."""
        return self._nodes[node_id].liveness is NodeStatus.INACTIVE

    def check_alive(self, node_id: str) -> None:
        """Raises ``PeerLost`` if the node is not alive."""
        if not self.is_alive(node_id):
            raise PeerLost(f"node {node_id} is silent and presumed dead: ask again when it is back")

    def capable(self, capability: str) -> list[tuple[int, str, int]]:
        """The active agents with a capability: ids, nodes, weights, by id. Raises ``UnknownAgent``."""
        try:
            found = self._directory.capable(capability, self._why_idle)
        except UnknownAgent as error:
            raise (UnknownAgent(f"{error}; {why}") if (why := self._why_missing()) else error) from None
        return [one for one in found if self.home_of(one[0]) == one[1]] or found

    def is_offered(self, name: str | tuple[str, str]) -> bool:
        """Whether any agent has this capability, or is in this queue (group, name)."""
        return self._directory.is_offered(name)

    def queues_of(self, group: str) -> list[tuple[str, str]]:
        """The queues, as (group or pattern, name), that take what is published to a group."""
        return self._directory.queues_of(group)

    def members(self, queue: tuple[str, str]) -> list[tuple[int, str, int]]:
        """The members of a queue that take work, or all if none does: ids, nodes, weights, by id."""
        return self._directory.members(queue, self._why_idle)

    def is_there(self, agent_id: int, node_id: str, incarnation: int) -> bool:
        """Whether that incarnation of a node has the agent."""
        return node_id in self._directory.homes_of(agent_id) and self.incarnation_of(node_id) == incarnation

    def distance_to(self, node_id: str) -> int:
        """How far a node is: 0 this one, 1 on this machine, 2 in this zone, 3 elsewhere."""
        other, own = self._nodes[node_id], self._own
        if own is None or other is own:
            return 0
        if other.record.machine == own.record.machine:
            return 1
        return 2 if own.record.zone and other.record.zone == own.record.zone else 3

    def _is_here(self, node_id: str) -> bool:
        return self._nodes[node_id].liveness is not NodeStatus.DISCONNECTED

    def _is_up(self, node_id: str) -> bool:
        return self._nodes[node_id].liveness is NodeStatus.ACTIVE

    def _why_idle(self, node_id: str) -> str:
        return WHY_IDLE[self._nodes[node_id].status]

    # -- what the coordinator reports ----------------------------------------------------------------------------------

    def _add_self(self, record: NodeRecord, host: str, fingerprint: str) -> None:
        """Add this node itself."""
        node = self._own = self._nodes[record.node_id] = ListedNode(record, host, fingerprint, is_self=True)
        self._up = None
        self._emit(self._event(node, RegistryEventKind.NODE_JOINED))

    def _update_self(self, record: NodeRecord) -> None:
        """Update this node's own record."""
        node = self._nodes[record.node_id]
        old, node.record = node.record, replace(record, agents=())
        self._up = None
        if replace(node.record, version=old.version, publishes=old.publishes) != old:  # these two are not listed
            self._emit(self._event(node, RegistryEventKind.NODE_CHANGED))
        self._replace_agents(node, record.agents, has_moved=old.data_port != record.data_port)

    def _apply(self, event: MemberEvent, host: str, fingerprint: str, shift: int = 0, relay: str = "") -> None:
        """Apply a change of the membership."""
        record = event.record
        node = self._nodes.get(record.node_id)
        is_watched = self._events.is_watched
        before = node.info(0) if node is not None and is_watched else None
        if node is None:
            node = self._nodes[record.node_id] = ListedNode(record, host, fingerprint)
        node.host, node.fingerprint = host or node.host, fingerprint or node.fingerprint
        node.shift, node.relay = shift, relay
        node.liveness = LIVENESS_AFTER.get(event.kind, node.liveness)
        node.has_left = event.kind is MemberEventKind.LEFT or (
            node.has_left and node.liveness is NodeStatus.DISCONNECTED
        )
        node.heard_ms = self._heard(node)  # the control plane may forget the node first
        has_moved = node.record.data_port != record.data_port
        has_restarted = node.record.incarnation != record.incarnation
        node.record = replace(record, agents=())  # each agent has an event of its own, below
        self._up = None
        node.routable = node.routable or node.liveness is not NodeStatus.DISCONNECTED
        if event.kind is MemberEventKind.LEFT:
            self.forget_agents(record.node_id)
        if not is_watched:
            self._emit()
        elif event.kind is not MemberEventKind.CHANGED or node.info(0) != before:  # else only its agents have changed
            self._emit(self._event(node, KIND_OF[event.kind], event.reason))
        if event.kind is not MemberEventKind.LEFT:
            self._replace_agents(node, record.agents, has_moved, has_restarted)

    def _change_own_agent(self, agent_id: int, after: AgentRecord | None) -> None:
        """Add, change or remove (None) an agent of this node. This costs the same with thousands of agents."""
        node = self._own
        if node is None:
            return
        node_id, before = node.record.node_id, node.agents.pop(agent_id, None)
        if after is not None:
            node.agents[agent_id] = after
        if before is None and after is not None:
            self._add_agent(node_id, after)
            self._emit_agents(node, RegistryEventKind.AGENT_ADDED, [after])
        elif before is not None and after is not None:
            self._directory.change(node_id, before, after)
            self._emit_agents(node, RegistryEventKind.AGENT_CHANGED, [after])
        elif before is not None:
            self._directory.remove(node_id, before)
            self._emit_agents(node, RegistryEventKind.AGENT_REMOVED, [before])

    def forget_agents(self, node_id: str) -> None:
        """Remove the agents of a node until it returns, because messages for it are no longer held."""
        node = self._nodes.get(node_id)
        if node is not None:
            node.routable = False
            self._replace_agents(node, ())

    def forget(self, node_id: str) -> None:
        """Remove a node that has been gone for a long time."""
        self.forget_agents(node_id)
        node, self._up = self._nodes.pop(node_id, None), None
        if node is not None:
            self._emit(self._event(node, RegistryEventKind.NODE_FORGOTTEN))

    def close(self) -> None:
        """End the watchers, and fail the calls that wait."""
        self._events.close()
        self._is_closed = True
        self._changed.set()

    def _replace_agents(
        self, node: ListedNode, agents: tuple[AgentRecord, ...], has_moved: bool = False, has_restarted: bool = False
    ) -> None:
        before = node.agents
        after = {agent.agent_id: agent for agent in agents}
        gone = [agent for agent_id, agent in before.items() if agent_id not in after]
        added = [agent for agent_id, agent in after.items() if agent_id not in before]
        kept = [agent for agent_id, agent in after.items() if agent_id in before]
        changed = [agent for agent in kept if has_moved or before[agent.agent_id] != agent]
        node_id = node.record.node_id
        if gone and (has_restarted or not node.routable):
            node.former_agents = frozenset(before)
        if has_restarted:  # others may have taken over its ids: it has registered its agents anew
            node.seen_ms = 0
            for agent in kept:
                self._directory.claim(node_id, agent.agent_id, self._since(node, agent))
        for agent in gone:
            self._directory.remove(node_id, agent)
        for agent in changed:
            self._directory.change(node_id, before[agent.agent_id], agent)
        for agent in added:
            self._add_agent(node_id, agent)
        node.seen_ms = self._wall_ms()
        node.agents = after
        self._emit_agents(node, RegistryEventKind.AGENT_REMOVED, gone)
        self._emit_agents(node, RegistryEventKind.AGENT_CHANGED, changed)
        self._emit_agents(node, RegistryEventKind.AGENT_ADDED, added)

    def _since(self, node: ListedNode, agent: AgentRecord) -> int:
        """The time from which the id belongs to the node, in ms since the epoch.

        The node itself says so. Thus all nodes agree, also those that join later, and those of two parts of a mesh that
        meet again. But no agent is older than its node's start, nor much older than the last record without it.
        """
        since_ms = max(agent.since_ms, node.record.incarnation)
        return node.seen_ms if since_ms < node.seen_ms - CLOCKS_APART_MS else since_ms

    def _add_agent(self, node_id: str, agent: AgentRecord) -> None:
        self._directory.add(node_id, agent, self._since(self._nodes[node_id], agent))
        up = [home for home in self._directory.homes_of(agent.agent_id) if self._is_up(home)]
        if self._own is not None and len(up) > 1 and self._own.record.node_id in up:
            other = next(home for home in up if home != self._own.record.node_id)
            self._shared_id(agent.agent_id, other)

    # -- views and events --------------------------------------------------------------------------------------------

    def _heard(self, node: ListedNode) -> int:
        if node.is_self:
            return self._wall_ms()
        return max(node.heard_ms, self._last_heard_ms(node.record.node_id) or 0)

    def _info(self, node: ListedNode) -> NodeInfo:
        return node.info(self._heard(node), self._connection_to(node.fingerprint))

    def _event(self, node: ListedNode, kind: RegistryEventKind, reason: str = "") -> RegistryEvent:
        return RegistryEvent(kind=kind, node=self._info(node), reason=reason)

    def _agent_events(
        self, node: ListedNode, kind: RegistryEventKind, agents: Iterable[AgentRecord]
    ) -> list[RegistryEvent]:
        info = self._info(node)  # once, because it lists all agents of the node
        return [RegistryEvent(kind=kind, node=info, agent=node.agent(one, info.last_heartbeat)) for one in agents]

    def _emit_agents(self, node: ListedNode, kind: RegistryEventKind, agents: Sequence[AgentRecord]) -> None:
        if agents:
            self._emit(*(self._agent_events(node, kind, agents) if self._events.is_watched else ()))

    def _emit(self, *events: RegistryEvent) -> None:
        self._changed.set()
        for event in events:
            self._events.emit(event)


# -- startup, before this node knows which others there are ------------------------------------------------------------

MEETING_S: Final = 2.0  # after this node's start; expected nodes that have not even answered by then count as absent
PATIENCE_S: Final = 15.0  # the same for nodes that have answered, or run on this machine: the line or the node is slow
TELLING_S: Final = 0.1  # for the nodes that were met to name all others
COUNT_S: Final = 0.25  # between two looks at how many nodes are expected
LOOK_S: Final = 0.05  # between two looks at who has answered


class StartupPeers:
    """The nodes that a new node should meet before it decides anything as if it were alone."""

    def __init__(
        self,
        registry: Registry,
        count_expected: Callable[[], tuple[int, bool]],
        awaited: Callable[[], set[str]],
        clock: Callable[[], float],
        least_wait_s: float = 0.0,
    ) -> None:
        """``count_expected`` returns how many other nodes there should be, and whether they run on this machine.

        It is only called when that matters. ``awaited`` is that of ``Control``.
        """
        self._registry, self._count_expected, self._awaited, self._clock = registry, count_expected, awaited, clock
        self._began_at = clock()
        self._patient_until = self._began_at + max(PATIENCE_S, least_wait_s)
        self._expected, self._are_neighbours, self._count_at = 0, False, 0.0
        self._are_met = False
        self._told_at = 0.0
        self._unreported: set[str] | None = None  # the nodes that those that were met have named
        self.have_told = False  # whether they have named all others, as ``wait_for_agent`` found last

    def are_met(self) -> bool:
        """Whether the expected nodes have been met, or have had enough time."""
        now = self._clock()
        if not self._are_met and now >= self._patient_until:
            self._are_met = True
        elif not self._are_met:
            if now >= self._count_at:  # again and again, since some may be about to leave
                self._expected, self._are_neighbours = self._count_expected()
                self._count_at = now + COUNT_S
            has_met = len(self._registry.records_up()) > self._expected  # this node is one of them
            self._are_met = has_met or not self._may_come(now)
            self._told_at = now + TELLING_S if has_met and self._expected else 0.0
        return self._are_met

    def _may_come(self, now: float) -> bool:
        return self._are_neighbours or now < self._began_at + MEETING_S or bool(self._awaited())

    def has_news(self) -> bool:
        """Whether the nodes that were met have named all others, and those are in the registry."""
        now = self._clock()
        if not self.are_met() or now < self._told_at:
            return False
        if not self._told_at or now >= self._patient_until:
            return True
        self._unreported = self._awaited() if self._unreported is None else self._unreported & self._awaited()
        return not self._unreported

    async def wait(self) -> None:
        """Wait until the expected nodes have been met, or have had enough time."""
        await self._wait(self.are_met, inf)

    async def wait_for_news(self) -> bool:
        """Wait until the expected nodes have named all others, too. Returns False if time ran out before that."""
        await self._wait(self.has_news, inf)
        return self._has_met_all()

    def _has_met_all(self) -> bool:
        if not self._told_at and len(self._registry.records_up()) <= self._expected:
            return False
        return not (self._unreported and self._unreported & self._awaited())

    async def wait_for_agent(self, to: int | Capability, timeout_s: float = inf) -> None:
        """Wait until the agent is known, the expected nodes have named all that they know, or the timeout is over."""
        await self._wait(lambda: self._is_known(to) or self.has_news(), timeout_s)
        self.have_told = self.has_news()

    async def _wait(self, condition: Callable[[], bool], timeout_s: float) -> None:
        """Wait until the condition is true. Not only the registry's changes can make it true."""
        ends_at = self._clock() + timeout_s
        while not condition() and (left_s := ends_at - self._clock()) > 0:
            with suppress(RequestTimeout):
                await self._registry._wait(condition, min(LOOK_S, left_s), "nobody was met")

    def _is_known(self, to: int | Capability) -> bool:
        if isinstance(to, Capability):
            return bool(self._registry.agents(to.name, NodeStatus.ACTIVE))
        return self._registry.home_of(to) is not None
