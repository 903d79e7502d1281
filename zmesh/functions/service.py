"""``FunctionService``: the entry point through which one network serves functions and calls those of the mesh."""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

from zmesh.base.lazy import load
from zmesh.base.model import ECHO, caller_ids, is_builtin_echo
from zmesh.errors import UsageError
from zmesh.functions.backends.node_interface import NodeParts
from zmesh.functions.catalog import DESCRIPTION_HASH_KEY, Catalog
from zmesh.functions.decorator import (
    ActorOptions,
    FunctionOptions,
    check_function_options,
    function_options_of,
    is_unbound,
)
from zmesh.functions.middleware import Middleware, MiddlewareChain
from zmesh.functions.server import SERVING, FunctionServer
from zmesh.functions.signatures import layers_of
from zmesh.messaging.agent import Agent
from zmesh.messaging.mailboxes.mailbox import Mailbox
from zmesh.registry.health import HealthCheck

if TYPE_CHECKING:  # they need shared state: see ``zmesh/state/lazy_start.py``
    from zmesh.functions.actors.host import ActorHost
    from zmesh.functions.jobs.service import JobService
    from zmesh.functions.jobs.store import JobStore

logger = logging.getLogger("zmesh.handlers")
_in_thread = threading.local()


def is_serving_here() -> bool:
    """Whether a node whose event loop runs in this thread now serves functions."""
    loop = asyncio.get_running_loop()
    serving = getattr(_in_thread, "serving", ())
    return any(server.threads.loop is loop for functions in serving for server in functions._servers)


class _Origin(NamedTuple):
    """Where a served function is defined."""

    module: str
    qualified_name: str

    def __str__(self) -> str:
        return f"{self.module}.{self.qualified_name}"


def _origin_of(function: Any) -> _Origin:
    while isinstance(function, partial):
        function = function.func
    named = function if hasattr(function, "__qualname__") else type(function)
    return _Origin(getattr(named, "__module__", ""), named.__qualname__)


def _options_for_serving(function: Any) -> FunctionOptions:
    """Raises ``UsageError`` for anything that cannot be served as a function."""
    if not callable(function) or isinstance(function, type):
        raise UsageError(f"serve() takes a function or a bound method, not {function!r:.100}")
    options = function_options_of(function) or FunctionOptions()
    if options.actor:
        raise UsageError(f"{options.name} is a method of an actor: serve its class, which must have @zmesh.actor")
    if options.read_only:
        raise UsageError(f"{_origin_of(function)} has read_only=True, which needs a class with @zmesh.actor")
    if is_unbound(function):
        raise UsageError(f"{function.__qualname__} needs an instance: write serve(instance.{function.__name__})")
    return options


class FunctionService:
    """The functions that one network serves, and the agent from which it calls those of the mesh.

    ``AgentNetwork`` creates this object once, and every remote refers to it. It survives leaving and joining again:
    the caller's agent, the catalog and the jobs belong to one node, so each is created on first use and dropped by
    ``close``.
    """

    def __init__(self, node: Callable[[], NodeParts], network: object) -> None:
        """``node`` raises ``NotJoined``, and ``UsageError`` outside the node's event loop."""
        self.node = node
        self._network = network
        self.agent: Agent | None = None  # the caller, from the first call on
        self.clock: Callable[[], float] = time.monotonic  # that of the caller's node, from the first call on
        # By name: until when calls assume that only functions have this capability.
        self.checked_until: dict[str, float] = {}
        self._catalog: Catalog | None = None
        self._jobs: JobService | None = None
        self._servers: dict[FunctionServer, Agent] = {}
        self._origins: dict[FunctionServer, _Origin] = {}
        self._latest_code: dict[_Origin, object] = {}
        self._definitions: WeakKeyDictionary[Mailbox, tuple[object, object]] = WeakKeyDictionary()  # names and code

    def caller(self) -> Agent:
        """The agent that this task's calls come from."""
        node = self.node()
        server = SERVING.get()
        if self.agent is None:
            ids = caller_ids(node.plane.runtime.node_id)  # The agent's handler ignores broadcasts.
            self.agent = node.agent_manager.register(None, (), lambda _: None, None, None, 1, random_ids=ids)
            self.clock = node.plane.runtime.clock
        own = None if server is None else self._servers.get(server)
        return own if own is not None and own.agent_id in node.plane.mailboxes else self.agent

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
            load("zmesh.functions.jobs.service")  # imports it faster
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
        """See ``AgentNetwork.serve``."""
        node = self.node()
        options = _options_for_serving(function)
        options = options._replace(
            name=options.name if name is None else name,
            concurrency=options.concurrency if concurrency is None else concurrency,
        )
        check_function_options(options)
        chain = MiddlewareChain.of(middleware)
        server = FunctionServer(function, options, node.plane.runtime, self._network, chain)
        if server.name in ("", "<lambda>", "__call__"):
            raise UsageError(f"{function!r:.100} has no name that callers could use: write serve(function, name=...)")
        settings = self.jobs.checked_settings(options, server) if server.is_durable else None
        if options.name is None:
            self._check_namesakes(server, function)
        namesakes = node.registry.agents(capability=server.name)
        others = [agent for agent in namesakes if DESCRIPTION_HASH_KEY not in agent.metadata]
        if server.name == ECHO:  # The built-in agents yield to the function.
            others = [agent for agent in others if not is_builtin_echo(agent.agent_id, agent.node_id)]
        if others:
            logger.warning(
                "agent %d is not a function, but has the capability %r, so it will also receive calls to the function "
                "of that name: rename one of them",
                others[0].agent_id,
                server.name,
            )
        handlers = node.config.handler_concurrency + (options.concurrency or 0)  # calls that wait count as handlers
        agent = node.agent_manager.register(
            agent_id, [server.name], server.handler, server.metadata, health, 1, concurrency=handlers
        )
        server.history.add_sampled_queue(server, partial(server.waiting_in, node.plane.mailboxes[agent.agent_id]))
        if server.can_defer:
            node.plane.mailboxes[agent.agent_id].defer_requests(server.defer)
        if server.slots is not None:
            node.agent_manager.slot_server.add(agent.agent_id, server.slots)
        for closed in [each for each, own in self._servers.items() if own.agent_id not in node.plane.mailboxes]:
            closed.close()
            del self._servers[closed]
            del self._origins[closed]
        self._servers[server] = agent
        self._origins[server] = _origin_of(function)
        if settings is not None:
            self.jobs.serve(server, settings, agent.agent_id)
        vars(_in_thread).setdefault("serving", WeakSet()).add(self)
        return self.note_definition(function, agent)

    async def serve_actor(self, cls: Any, options: ActorOptions, middleware: Iterable[Middleware]) -> ActorHost:
        """See ``AgentNetwork.serve``."""
        load("zmesh.functions.actors.host")  # imports it faster
        from zmesh.functions.actors.host import ActorHost

        host = ActorHost(cls, options, self.node(), self._network, MiddlewareChain.of(middleware))
        await host.start()
        self._servers.update(host.agents)
        self._origins.update(dict.fromkeys(host.agents, _origin_of(cls)))
        vars(_in_thread).setdefault("serving", WeakSet()).add(self)
        return host

    def note_definition(self, function: object, agent: Agent) -> Agent:
        """Warn if an earlier definition of a new agent's function has the same work, as when a cell runs again."""
        *_, inner = layers_of(function)
        origin = _origin_of(inner)
        code = getattr(inner, "__code__", None)
        names = (origin, agent.metadata.get("name"), agent.capabilities)
        if self._latest_code.get(origin, code) is not code and not origin.qualified_name.endswith("<lambda>"):
            for mailbox, (other_names, other_code) in self._definitions.items():
                if other_names == names and other_code is not code and not mailbox.closed:
                    advice = f"to stop it, await network.unregister_agent({mailbox.agent_id})"
                    logger.warning("an earlier definition of %s is still served beside the new: %s", origin, advice)
        self._latest_code[origin] = code
        if (own := self.node().plane.mailboxes.get(agent.agent_id)) is not None:
            self._definitions[own] = names, code
        return agent

    def _check_namesakes(self, server: FunctionServer, function: object) -> None:
        """Two functions that have one name by accident would share their calls and jobs. Raises ``UsageError``.

        Methods of two classes only get a warning, since they may be two implementations of one interface.
        """
        origin = _origin_of(function)
        mailboxes = self.node().plane.mailboxes
        for other, agent in self._servers.items():
            if other.name != server.name or self._origins[other] == origin or agent.agent_id not in mailboxes:
                continue
            are_durable = server.is_durable and other.is_durable
            problem = (
                f"{self._origins[other]} and {origin} are both served as {server.name!r}, so either would get the "
                f"{'jobs' if are_durable else 'calls'} of the other: give one of them another name, with "
                "@zmesh.function(name=...)"
            )
            if are_durable and origin.qualified_name == self._origins[other].qualified_name == server.name:
                server.close()
                raise UsageError(problem)
            logger.warning("%s", problem)
            return

    def close(self) -> None:
        """Forget the node, which has left. Threads end when their calls do."""
        for server in self._servers:
            server.close()
        self.agent = None
        self.checked_until = {}
        self._catalog = None
        self._jobs = None
        self._servers = {}
        self._origins = {}
        self._definitions.clear()
