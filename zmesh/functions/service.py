"""``FunctionService``: the entry point through which one network serves functions and calls those of the mesh."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from functools import partial
from typing import TYPE_CHECKING, Any

from zmesh.base.lazy import load
from zmesh.base.model import DESCRIPTION_HASH_KEY, ECHO, is_builtin_echo
from zmesh.errors import UsageError
from zmesh.functions.catalog import Catalog
from zmesh.functions.decorator import (
    ActorOptions,
    FunctionOptions,
    check_function_options,
    function_options_of,
    is_unbound,
)
from zmesh.functions.middleware import Middleware, MiddlewareChain
from zmesh.functions.server import FunctionServer
from zmesh.messaging.agent import Agent
from zmesh.messaging.definitions import FunctionOrigin, origin_of
from zmesh.node_interface import NodeReference
from zmesh.registry.health import HealthCheck

# These modules need shared state, and are loaded on first use: see ``zmesh/state/lazy_start.py``.
if TYPE_CHECKING:
    from zmesh.functions.actors.host import ActorHost
    from zmesh.functions.jobs.service import JobService
    from zmesh.functions.jobs.store import JobStore

logger = logging.getLogger("zmesh.handlers")


def _options_for_serving(function: Any) -> FunctionOptions:
    """Return a function's options. Raises ``UsageError`` for anything that cannot be served as a function."""
    if not callable(function) or isinstance(function, type):
        raise UsageError(f"serve() takes a function or a bound method, not {function!r:.100}")
    options = function_options_of(function) or FunctionOptions()
    if options.actor:
        raise UsageError(f"{options.name} is a method of an actor: serve its class, which must have @zmesh.actor")
    if options.read_only:
        raise UsageError(f"{origin_of(function)} has read_only=True, which needs a class with @zmesh.actor")
    if is_unbound(function):
        raise UsageError(f"{function.__qualname__} needs an instance: write serve(instance.{function.__name__})")
    return options


class FunctionService:
    """The functions that one network serves, and what it knows of those of the mesh.

    Every ``Remote`` (a caller's proxy for a function) refers to this object, which survives when the network leaves the
    mesh and joins again. Each join creates a new node. The catalog of the mesh's functions and the job service belong
    to that node, so each is created on first use and dropped by ``close``.
    """

    def __init__(self, reference: NodeReference) -> None:
        # The reference outlasts each node. Calling ``node()`` returns the present one. ``caller`` provides the agent
        # that sends for code without an agent of its own.
        self.reference = reference
        self.node = reference.node
        self.caller = reference.caller
        # Calls check whether all agents with a function's name as their capability really are functions. If so, they
        # skip that check until the time that is stored here for the name.
        self.checked_until: dict[str, float] = {}
        self._catalog: Catalog | None = None
        self._jobs: JobService | None = None
        self._servers: dict[FunctionServer, Agent] = reference.serving_agents
        self._origins: dict[FunctionServer, FunctionOrigin] = {}

    @classmethod
    def of(cls, reference: NodeReference) -> FunctionService:
        """The only service of a reference, which is created on first use. Any thread may call this."""
        service: FunctionService = reference.services.get(cls) or reference.services.setdefault(cls, cls(reference))
        return service

    @property
    def servers(self) -> list[FunctionServer]:
        """The servers of all functions, and of all methods of actors."""
        return list(self._servers)

    @property
    def catalog(self) -> Catalog:
        node = self.node()
        if self._catalog is None:
            self._catalog = Catalog(node.plane.runtime, node.registry, node.initial_sync, self.caller)
        return self._catalog

    @property
    def jobs(self) -> JobService:
        node = self.node()
        if self._jobs is None:
            # ``load`` imports with the garbage collector off, which is faster. The statement then only binds the name.
            load("zmesh.functions.jobs.service")
            from zmesh.functions.jobs.service import JobService

            self._jobs = JobService(node, self.catalog, self.job_store)
        return self._jobs

    async def job_store(self, function: str) -> JobStore:
        """A function's store on the current node. A ``Job`` calls this each time, so that it survives a rejoin."""
        return await self.jobs.synced_store(function)

    def serve(
        self,
        function: Any,
        name: str | None,
        concurrency: int | None,
        agent_id: int | None,
        health: HealthCheck | None,
        middleware: Iterable[Middleware] = (),
    ) -> Agent:
        """Register an agent that serves a function, and start its job worker if it is durable. Returns the agent."""
        node = self.node()
        options = _options_for_serving(function)
        options = options._replace(
            name=options.name if name is None else name,
            concurrency=options.concurrency if concurrency is None else concurrency,
        )
        check_function_options(options)

        chain = MiddlewareChain.of(middleware)
        server = FunctionServer(function, options, node.plane.runtime, self.reference.network, chain)
        if server.name in ("", "<lambda>", "__call__"):
            raise UsageError(f"{function!r:.100} has no name that callers could use: write serve(function, name=...)")
        settings = self.jobs.checked_settings(options, server) if server.is_durable else None
        if options.name is None:
            self._check_namesakes(server, function)
        self._warn_of_other_agents(server.name)

        # The agent's limit is higher than the function's, because calls that wait for a slot count as handlers.
        handlers = node.config.handler_concurrency + (options.concurrency or 0)
        name = f"function {server.name}"
        agent = node.agent_manager.register(
            agent_id, [server.name], server.handler, server.metadata, health, weight=1, concurrency=handlers, name=name
        )
        server.history.add_sampled_queue(server, partial(server.waiting_in, node.plane.mailboxes[agent.agent_id]))
        # To *defer* a call is to start it in a thread directly, which saves an asyncio task.
        if server.can_defer:
            node.plane.mailboxes[agent.agent_id].runner.defer_requests(server.defer)
        if server.slots is not None:
            node.agent_manager.slot_server.add(agent.agent_id, server.slots)

        self._drop_closed_servers()
        self._servers[server] = agent
        self._origins[server] = origin_of(function)
        if settings is not None:
            self.jobs.serve(server, settings, agent.agent_id)
        self.reference.note_serving()
        return agent

    async def serve_actor(self, cls: Any, options: ActorOptions, middleware: Iterable[Middleware]) -> ActorHost:
        """Start serving all methods of an actor class."""
        # ``load`` imports with the garbage collector off, which is faster. The statement then only binds the name.
        load("zmesh.functions.actors.host")
        from zmesh.functions.actors.host import ActorHost

        host = ActorHost(cls, options, self.node(), self.reference.network, MiddlewareChain.of(middleware))
        await host.start()
        self._servers.update(host.agents)
        self._origins.update(dict.fromkeys(host.agents, origin_of(cls)))
        self.reference.note_serving()
        return host

    def _drop_closed_servers(self) -> None:
        """Close and forget the servers whose agents have been closed."""
        mailboxes = self.node().plane.mailboxes
        closed = [server for server, agent in self._servers.items() if agent.agent_id not in mailboxes]
        for server in closed:
            server.close()
            del self._servers[server]
            del self._origins[server]

    def _warn_of_other_agents(self, name: str) -> None:
        """Warn if an agent that is not a function has the function's name as a capability."""
        namesakes = self.node().registry.agents(capability=name)
        # Only the agents of functions have this key in their metadata.
        others = [agent for agent in namesakes if DESCRIPTION_HASH_KEY not in agent.metadata]
        if name == ECHO:  # The built-in agents yield to the function.
            others = [agent for agent in others if not is_builtin_echo(agent.agent_id, agent.node_id)]
        if others:
            logger.warning(
                "agent %d is not a function, but has the capability %r, so it will also receive calls to the function "
                "of that name: rename one of them",
                others[0].agent_id,
                name,
            )

    def _check_namesakes(self, server: FunctionServer, function: object) -> None:
        """Detect two functions with the same name, which would share their calls and jobs.

        Two durable functions raise ``UsageError``. Others only get a warning. So do the methods of two classes, since
        they may be two implementations of one interface.
        """
        origin = origin_of(function)
        mailboxes = self.node().plane.mailboxes
        for other, agent in self._servers.items():
            is_namesake = other.name == server.name and self._origins[other] != origin
            if not is_namesake or agent.agent_id not in mailboxes:
                continue
            are_durable = server.is_durable and other.is_durable
            problem = (
                f"{self._origins[other]} and {origin} are both served as {server.name!r}, so either would get the "
                f"{'jobs' if are_durable else 'calls'} of the other: give one of them another name, with "
                "@zmesh.function(name=...)"
            )
            # A qualified name equals the served name only for a top-level function, and not for a method.
            if are_durable and origin.qualified_name == self._origins[other].qualified_name == server.name:
                server.close()
                raise UsageError(problem)
            logger.warning("%s", problem)
            return

    def close(self) -> None:
        """Forget the node, which has left. Threads end when their calls do."""
        for server in self._servers:
            server.close()
        self.checked_until = {}
        self._catalog = None
        self._jobs = None
        self._servers.clear()
        self._origins = {}
