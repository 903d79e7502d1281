"""``network.coordinator``: locks, elections, singletons and keyed agents for the whole mesh.

``Coordination`` creates these objects, and keeps a list of the work that this node has registered. It passes two kinds
of news on to that work: that another node has died or returned, and that this node is *draining*, which means that it
hands its work over to other nodes. There are three kinds of work:

- A *singleton* is a task that runs on one node at a time (``singletons.py``). Periodic tasks are singletons too.
- *Keyed agents* are virtual actors (``keyed/``). Their keys are hashed into *slots*, which are divided among the nodes.
- A ``Drainable`` is the work of a higher layer, such as jobs.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import AsyncIterator, Callable
from itertools import groupby
from pathlib import PurePath
from typing import Final, Protocol, TypeVar

from msgspec import Struct

from zmesh.base.model import MeshStatus, check_timeout
from zmesh.base.process.loop import LoopThread, finished
from zmesh.base.process.tasks import Tasks
from zmesh.base.public import exported_from
from zmesh.coordinator.crash_backoff import CrashBackoff, Work
from zmesh.coordinator.keyed.client import IDLE_S, Factory, KeyedAgents
from zmesh.coordinator.keyed.router import KeyRouter
from zmesh.coordinator.partitions import Partitions
from zmesh.coordinator.periodic import Periodic, parse_interval
from zmesh.coordinator.processes import ProcessDirectory
from zmesh.coordinator.singletons import (
    QUEUE,
    ContinuousWork,
    Singleton,
    SingletonWork,
    node_of,
    validity_s_of,
    with_term,
)
from zmesh.errors import NotJoined, UsageError
from zmesh.messaging.agent import Agent
from zmesh.messaging.agent_manager import AgentManager
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.mailboxes.handlers import Handler
from zmesh.messaging.validation import check_seconds
from zmesh.registry.events import RegistryEventKind
from zmesh.registry.registry import Registry
from zmesh.security.policy.enforcer import KEYED
from zmesh.security.policy.rules import Act
from zmesh.state.api.locks import LEADER, TTL_S, Locks, checked_lock_name
from zmesh.state.protocol.kv_store import KeyValue
from zmesh.state.strong.access_check import LOCKS, WORK
from zmesh.state.strong.locks import Election, LocalLocks, is_candidate, queue_position

logger = logging.getLogger("zmesh.work")
HOLDERS_TIMEOUT_S: Final = 5.0
Keyed = TypeVar("Keyed", bound=KeyedAgents)


@exported_from("zmesh")
class Holder(Struct, frozen=True):
    """The present holder of a lock, an election or a singleton."""

    kind: str
    """What is held: "lock" for a lock, "leader" for an election, or "work" for a singleton."""
    name: str
    """The name of the lock, election or singleton."""
    value: bytes
    """For a leader, the value passed to ``lead``. For a singleton, the name of its node. For a lock, empty."""
    fencing_token: int
    """A number that increases with each new holder."""
    waiting: int
    """How many candidates are waiting behind the holder."""
    node_id: str = ""
    """The id of the holder's node. It is empty for a leader."""


class Drainable(Protocol):
    """Work that moves to other nodes when this node is drained. Higher layers, such as jobs, implement this."""

    @property
    def unfinished(self) -> int:
        """The number of work items, such as jobs, that are still running on this node."""

    def nodes_changed(self) -> None:
        """React to nodes that have died, restarted or returned."""

    def drain(self) -> None:
        """Take no new work, and begin to hand over what is running."""

    def resume(self) -> None:
        """Accept new work again, after ``drain``."""

    def begin_shutdown(self, grace_s: float) -> None:
        """Give running work up to ``grace_s`` to finish before the node shuts down. ``drain`` is called next."""

    async def leave(self, timeout_s: float) -> None:
        """Hand all remaining work over to other nodes, because this node is shutting down."""


# These events can change whether a node counts as dead.
LIVENESS_EVENTS: Final = (
    RegistryEventKind.NODE_SUSPECTED,
    RegistryEventKind.NODE_DIED,
    RegistryEventKind.NODE_LEFT,
    RegistryEventKind.NODE_RESTARTED,
    RegistryEventKind.NODE_RECOVERED,
    RegistryEventKind.NODE_JOINED,
    RegistryEventKind.NODE_FORGOTTEN,
)


def _parent_of(key: str) -> str:
    parent, _, _ = key.rpartition("/")
    return parent


def _holder_of(prefix: str, queue_key: str, candidates: list[KeyValue]) -> Holder:
    """Describe the first of the candidates that queue for one lock, election or singleton.

    Each candidate has a key below ``queue_key`` in the Raft store. For example, ``queue_key`` is "~lock/door" for a
    lock, "~leader/web" for an election, and "~work/backup/queue" for a singleton. ``prefix`` is its first part.
    """
    first = min(candidates, key=queue_position)
    kind = prefix.strip("~/")
    name = queue_key.removeprefix(prefix).removesuffix(QUEUE)
    if kind == "leader":
        node_id = ""
        value = first.value
    else:
        node_id = node_of(first)
        value = b"" if kind == "lock" else node_id.encode()
    return Holder(kind, name, value, first.create_revision, len(candidates) - 1, node_id)


@exported_from("zmesh")
class Coordination(Locks):
    """``network.coordinator``: locks, elections, singletons and keyed agents for the whole mesh.

    These features use leases in the Raft store, so they need a majority of the Raft voters. When this node is drained
    or leaves, the coordinator hands the node's work over to other nodes.
    """

    def __init__(
        self,
        locks: LocalLocks,
        plane: DataPlane,
        registry: Registry,
        messenger: AgentManager,
        request_timeout_s: float,
        dead_after_s: float,
        partitions: Partitions,
        may_be_busy: Callable[[str], bool] = lambda _node_id: False,
    ) -> None:
        """Internal. ``may_be_busy(node_id)`` returns whether an unresponsive node could be busy rather than dead."""
        super().__init__(locks, plane.runtime.node_id, plane.runtime.transports.pid)
        # Work relies on its lease for this long after each renewal (see ``leases.py``).
        self._validity_s = validity_s_of(dead_after_s)
        self._partitions = partitions
        self._agent_manager = messenger
        self._request_timeout_s = request_timeout_s
        self._locks = locks
        self._store = locks.store
        self._runtime = plane.runtime
        self._links = plane.links
        self._mailboxes = plane.mailboxes
        self._registry = registry
        self._incidents = plane.runtime.incidents
        self._thread = LoopThread(asyncio.get_running_loop())
        self._singletons: dict[str, Singleton] = {}
        self._keyed: dict[str, KeyedAgents] = {}
        self._drainables: list[Drainable] = []
        # The directory judges other nodes' processes. One ``is_gone`` if it counts as dead, and ``has_ended`` if that
        # is certain enough to revoke its leases.
        self._processes = ProcessDirectory(plane, registry, partitions, self._recheck_all_work, may_be_busy)
        self._is_watching_nodes = False
        self._is_draining = False
        self._has_left = False

    # -- locks and elections -------------------------------------------------------------------------------------------

    def leader(self, group: str) -> Election:
        """Return the leader election with this group name. Raises ``UsageError`` if the name is invalid."""
        return Election(self._locks, f"{LEADER}/{checked_lock_name(group)}/", self._label)

    async def holders(self, *, timeout_s: float = HOLDERS_TIMEOUT_S) -> list[Holder]:
        """Return the current holders of all locks, elections and singletons.

        Raises ``MinorityPartition`` if this node cannot reach a majority of the Raft voters.
        """
        check_timeout(timeout_s, is_optional=False)
        found = []
        # ``LOCKS`` has the key prefixes of locks, elections and singletons.
        for prefix in LOCKS:
            items, _ = await self._store.items(prefix, timeout_s)
            if prefix == WORK:
                # This prefix also has schedules and other records. Keep only the queues of singletons.
                items = [item for item in items if _parent_of(item.key).endswith(QUEUE)]
            # The keys of all candidates for one lock have the same parent.
            for queue_key, candidates in groupby(filter(is_candidate, items), lambda item: _parent_of(item.key)):
                found.append(_holder_of(prefix, queue_key, list(candidates)))
        return found

    # -- partitions ----------------------------------------------------------------------------------------------------

    def status(self) -> MeshStatus:
        """Return the mesh's status: whether this node reaches the other nodes, and can use strong keys and locks."""
        return self._partitions.status

    def watch(self) -> AsyncIterator[MeshStatus]:
        """Yield the mesh's current status, and a new status whenever nodes become unreachable or return."""
        self._thread.check()
        return self._partitions.watch()

    # -- singletons, periodic work and keyed agents --------------------------------------------------------------------

    async def singleton(self, name: str, work: Work, *, ttl_s: float = TTL_S) -> Singleton:
        """Register a task that runs on one node at a time. Every candidate node calls this with the same name.

        If the running node fails, leaves or is drained, the next node takes over. On a partitioned node, the task
        pauses, and is cancelled before another node starts it. A task that raises an exception is restarted, on another
        node if there is one. A task that returns is not restarted until its node is gone. A task that keeps crashing
        its process is restarted with exponential backoff.

        Args:
            name: Identifies the task in the whole mesh.
            work: A coroutine function. It may take one argument, ``term``, which is the ``Lock`` that it runs under.
                Its writes to shared state raise ``LockLost`` once the term is lost.
            ttl_s: How long the node's event loop may be blocked before another node takes over the task.

        Returns:
            A handle with ``stop()``, once this node runs the task or is queued for it.

        Raises:
            UsageError: An argument is invalid, or this node has already registered the name.
            Refused: The access policy does not allow the task.
        """
        singleton_work = ContinuousWork(with_term(work), self._store, self._crash_backoff(name), self._incidents)
        return await self._register_singleton(name, singleton_work, ttl_s)

    async def every(
        self, interval: float | str, function: Work, *, name: str | None = None, ttl_s: float = TTL_S
    ) -> Singleton:
        """Run a function periodically on one of the nodes that call this, and return a handle with ``stop()``.

        If a node fails during a run, the next node repeats the run, for up to three attempts. Missed runs are skipped
        and reported. Two runs can overlap only if the first blocks its event loop for over ``max(ttl_s, interval)``.

        Args:
            interval: Seconds, or a string such as "10m". The first run is one interval after the first registration.
            function: A coroutine function. It may take one argument, the ``Lock`` that it runs under.
            name: Identifies the task, and must be the same on all nodes. The default is the function's name.
            ttl_s: How long the node's event loop may be blocked before another node takes over the task.

        Raises:
            UsageError: An argument is invalid, or this node has already registered the name.
            Refused: The access policy does not allow the task.
        """
        interval_s = parse_interval(interval)
        work = with_term(function)
        # A derived name may clash by accident, so the name of the function's file is stored to detect that.
        source = ""
        if name is None:
            name = getattr(function, "__name__", "")
            code = getattr(function, "__code__", None)
            if code is not None:
                source = PurePath(code.co_filename).name
        if not name or name == "<lambda>":
            raise UsageError(
                f"cannot derive a task name from {function!r:.80}: pass name=, with the same value on all nodes"
            )
        backoff = self._crash_backoff(name)
        wall_ms = self._runtime.wall_ms
        periodic = Periodic(name, interval_s, work, source, self._store, backoff, wall_ms, self._incidents)
        singleton = await self._register_singleton(name, periodic, ttl_s)
        self._runtime.tasks.spawn(periodic.report_name_clash(singleton))
        return singleton

    def _crash_backoff(self, name: str) -> CrashBackoff:
        wall_ms = self._runtime.wall_ms
        return CrashBackoff(
            checked_lock_name(name), self._store, self._processes.own, self._processes.is_up, wall_ms, self._incidents
        )

    async def _register_singleton(self, name: str, singleton_work: SingletonWork, ttl_s: float) -> Singleton:
        """Make this node a candidate for the work. A draining node joins the queue only when it resumes."""
        self._check_joined()
        if checked_lock_name(name) in self._singletons and self._singletons[name].is_offered:
            raise UsageError(
                f"this node has already registered the singleton {name!r}: stop() it first, or choose another name"
            )
        tasks = self._runtime.tasks
        singleton = Singleton(
            name,
            singleton_work,
            self._locks,
            self._processes.own,
            ttl_s,
            self._validity_s,
            self._processes.has_ended,
            self._incidents,
            tasks,
        )
        self._watch_nodes_once()
        self._singletons[name] = singleton
        if not self._is_draining:
            singleton.begin()
            try:
                # Wait for the first attempt to join the queue, so that the caller learns of a refusal.
                await singleton.known()
            # If this call fails, the caller gets no handle to stop the singleton with, so stop it here.
            except BaseException:
                await singleton.stop()
                raise
        return singleton

    async def keyed(
        self,
        name: str,
        factory: Factory | None = None,
        *,
        ttl_s: float = TTL_S,
        idle_s: float = IDLE_S,
    ) -> KeyedAgents:
        """Host or call keyed agents, which handle bytes. For typed methods and state, use ``@zmesh.actor``.

            accounts = await network.coordinator.keyed("account", Account)
            await accounts.request("alice", b"pay 5")

        Each key, such as "alice", has its own agent (a virtual actor), which starts on demand and never runs on two
        nodes at once. The agents are spread evenly, and move when nodes join or leave; requests wait meanwhile. When an
        agent ends, its optional ``stop()`` method is called once, and has ten seconds to finish. This also happens when
        the agent moves, or when its node loses its lease.

        Args:
            name: Identifies these agents in the whole mesh.
            factory: ``factory(key, state)`` returns an object whose ``handle(message)`` answers one message at a time.
                ``state`` is the strong value "NAME/KEY", which outlives the agent. Once the key has moved to another
                node, the old agent's writes are rejected. A node that only sends requests passes no factory.
            ttl_s: How long the node's event loop may be blocked before other nodes take over its agents.
            idle_s: An agent ends after this long without a message.

        Raises:
            UsageError: An argument is invalid, or this node has already registered the name.
            Refused: The access policy does not let this node host the agents.
        """
        keyed, _ = await self._start_keyed(KeyedAgents, name, factory, ttl_s, idle_s, handler=None)
        return keyed

    async def _start_keyed(
        self, cls: type[Keyed], name: str, factory: Factory | None, ttl_s: float, idle_s: float, handler: Handler | None
    ) -> tuple[Keyed, Agent]:
        """Create and start the keyed agents. Also returns the ordinary agent that receives the requests of all keys."""
        self._check_joined()
        self._check_keyed_arguments(name, factory, idle_s)
        keyed = cls(
            name,
            factory,
            self._store,
            self._processes.own(),
            ttl_s,
            idle_s,
            self._request_timeout_s,
            self._validity_s,
            self._processes.is_gone,
            self._processes.has_ended,
            self._runtime,
        )
        # A typed actor (``KeyRouter``) that the policy forbids does not fail here. It waits for the policy to change.
        if factory is not None and cls is not KeyRouter:
            self._runtime.access.check(Act.OFFER, name)
        self._keyed[name] = keyed
        self._watch_nodes_once()

        # One ordinary agent receives the requests of all keys. Its mailbox gets no concurrency limit, so that a slow
        # key does not block the others.
        agent = self._agent_manager.register(
            agent_id=None,
            capabilities=(),
            handler=handler or keyed.answer,
            metadata={KEYED: name},
            health=None,
            weight=1,
            name=f"actor {name}" if cls is KeyRouter else f"keyed agent {name}",
        )
        self._mailboxes[agent.agent_id].calls.make_multiplexed()
        try:
            await keyed.begin(agent, is_resting=self._is_draining)
        # If this call fails, the caller gets no handle to close, so undo the registration here.
        except BaseException:
            del self._keyed[name]
            await keyed.close()
            await agent.close()
            raise
        return keyed, agent

    def _check_keyed_arguments(self, name: str, factory: Factory | None, idle_s: float) -> None:
        if checked_lock_name(name) in self._keyed:
            raise UsageError(
                f"the keyed agents (virtual actors) {name!r} are already registered on this node: reuse the object "
                "that the first keyed() call returned"
            )
        is_plain = callable(factory) and not inspect.iscoroutinefunction(factory)
        if factory is not None and not is_plain:
            raise UsageError(
                "the factory of a keyed agent (virtual actor) must be a class or a plain function that takes a key and "
                f"its state, not {factory!r:.80}"
            )
        check_seconds(idle_s=idle_s)

    def _check_joined(self) -> None:
        self._thread.check()
        if self._has_left:
            raise NotJoined(
                "this node has left the mesh: join again, then register its singletons, periodic tasks and keyed "
                "agents again"
            )

    # -- changes of the membership -------------------------------------------------------------------------------------

    def renumbered(self) -> None:
        """Internal. Re-register the keyed agents after this node's incarnation number has changed.

        Otherwise, other nodes would see the old number, and conclude that the agents' process has exited.
        """
        for keyed in self._keyed.values():
            keyed.rename(self._processes.own())

    def _watch_nodes_once(self) -> None:
        """Start to follow the liveness of other nodes. A node that registers no work never needs to."""
        if not self._is_watching_nodes:
            self._is_watching_nodes = True
            self._links.on_disconnected.append(self._on_liveness_change)
            self._runtime.tasks.supervise("monitoring of singleton hosts", self._watch_nodes)

    async def _watch_nodes(self) -> None:
        async for event in self._registry.watch():
            if event.kind in LIVENESS_EVENTS:
                self._on_liveness_change(event.node.node_id)

    def _on_liveness_change(self, node_id: str) -> None:
        """Recheck all work if it depends on this node. Most nodes of a large mesh are neither hosts nor workers."""
        if self._processes.note_change(node_id):
            self._recheck_all_work()

    def _recheck_all_work(self) -> None:
        for singleton in self._singletons.values():
            singleton.nodes_changed()
        for keyed in self._keyed.values():
            keyed.nodes_changed()
        for work in self._drainables:
            work.nodes_changed()

    # -- draining and leaving ------------------------------------------------------------------------------------------

    async def rest(self) -> None:
        """Internal. Start draining this node, and wait until its singletons and keyed agents have stopped.

        ``resume`` is the opposite. Here and in ``KeyedAgents``, to "rest" means to drain.
        """
        self._is_draining = True
        self.drain_jobs()
        pausing = [singleton.pause() for singleton in self._singletons.values()]
        draining = [keyed.rest() for keyed in self._keyed.values()]
        await asyncio.gather(*pausing, *draining)

    def drain_jobs(self) -> None:
        """Internal. Claim no more jobs, and begin to hand over those that run."""
        for work in self._drainables:
            work.drain()

    @property
    def unfinished(self) -> int:
        """Internal. The number of singletons, jobs and slots of keyed agents that this node still runs."""
        singletons = sum(1 for singleton in self._singletons.values() if singleton.is_running)
        slots = sum(keyed.owned for keyed in self._keyed.values())
        jobs = sum(work.unfinished for work in self._drainables)
        return jobs + singletons + slots

    async def leave(self, timeout_s: float) -> None:
        """Internal. Hand all work over before the node leaves, and wait at most ``timeout_s`` for the work to end."""
        self._has_left = True
        for keyed in self._keyed.values():
            keyed.leave_within(timeout_s)
        # The node waits for its own tasks at shutdown. Use a separate ``Tasks`` group, because draining may hang.
        draining = Tasks(self._incidents).spawn(self.rest())
        try:
            leaving = (work.leave(timeout_s) for work in self._drainables)
            await asyncio.gather(asyncio.wait((draining,), timeout=timeout_s), *leaving)
            if not draining.done():
                singletons = [singleton.name for singleton in self._singletons.values() if singleton.is_running]
                keyed_agents = [keyed.name for keyed in self._keyed.values() if keyed.owned]
                names = ", ".join(singletons + keyed_agents)
                logger.warning("this node is shutting down with work still running: %s", names)
                draining.cancel()
        # Keyed agents are stopped even if this call is cancelled: ``finished`` delays a cancellation until then.
        finally:
            await finished(asyncio.gather(*(keyed.close() for keyed in self._keyed.values())))

    def resume(self) -> None:
        """Internal. End draining, so that this node accepts jobs, singletons and keyed agents again."""
        self._is_draining = False
        for work in self._drainables:
            work.resume()
        for singleton in self._singletons.values():
            singleton.begin()
        for keyed in self._keyed.values():
            self._runtime.tasks.spawn(keyed.resume_hosting())


# Jobs and actors use the following operations. They are functions, so that they stay out of the public class.


async def start_router(
    coordination: Coordination, name: str, factory: Factory, idle_s: float, handler: Handler
) -> tuple[KeyRouter, Agent]:
    """Host keyed agents like ``Coordination.keyed``, but pass their requests to ``handler``.

    Returns the router, and the agent that receives the requests. Raises ``UsageError``.
    """
    if name in coordination._keyed:
        raise UsageError(
            f"this node already serves an actor named {name!r}, or is still handing it over: give another class "
            "another name, with @zmesh.actor(name=...)"
        )
    return await coordination._start_keyed(KeyRouter, name, factory, TTL_S, idle_s, handler)


async def stop_router(coordination: Coordination, router: KeyRouter) -> None:
    """Hand the router's keyed agents over to other nodes, then close and unregister the router."""
    router.keep_last_slots(is_on=False)
    await router.rest()
    await router.close()
    del coordination._keyed[router.name]


def processes_of(coordination: Coordination) -> ProcessDirectory:
    return coordination._processes


def add_drainable(coordination: Coordination, work: Drainable) -> bool:
    """Register work to be drained and resumed together with the node.

    Returns whether the node is currently draining. Raises ``NotJoined``.
    """
    coordination._check_joined()
    coordination._drainables.append(work)
    coordination._watch_nodes_once()
    return coordination._is_draining


def begin_shutdown(coordination: Coordination, grace_s: float) -> None:
    """Tell all registered work that the node will leave within ``grace_s``."""
    for work in coordination._drainables:
        work.begin_shutdown(grace_s)


def keep_last_keys(coordination: Coordination, *, is_on: bool) -> None:
    """Let a draining node continue to run the keyed agents that no other node takes over."""
    for keyed in coordination._keyed.values():
        keyed.keep_last_slots(is_on=is_on)


def owned_slots(coordination: Coordination) -> int:
    """Count the slots of keyed agents that this node has not handed over yet."""
    return sum(keyed.owned for keyed in coordination._keyed.values())


async def end_shutdown(coordination: Coordination, timeout_s: float) -> None:
    """Hand unfinished work over to other nodes. This node stays in the mesh for now."""
    await asyncio.gather(*(work.leave(timeout_s) for work in coordination._drainables if work.unfinished))
