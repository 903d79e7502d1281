"""How topics, functions and the requests of clients reach a running node."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, Protocol
from weakref import WeakSet

from zmesh.base.config import NetworkConfig
from zmesh.base.model import CALLER_NAME, caller_ids
from zmesh.messaging.agent import Agent
from zmesh.messaging.agent_manager import AgentManager
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.registry.initial_sync import InitialSync
from zmesh.registry.registry import Registry

# These modules are loaded on first use: see ``zmesh/state/lazy_start.py``.
if TYPE_CHECKING:
    from zmesh.coordinator.coordination import Coordination
    from zmesh.state.host import StateHost

# If the mesh has an access policy, this variable holds the ``FunctionServer`` of the running function. Nested calls are
# then sent from that function's agent, so that they are authorized with the agent's rights.
SERVING: Final[ContextVar[Any]] = ContextVar("zmesh_serving", default=None)
# The attribute ``serving`` holds each thread's ``serving_references``.
_in_thread = threading.local()


class NodeParts(Protocol):
    """The parts of ``Node`` that lower layers need. They cannot import that class."""

    config: NetworkConfig
    plane: DataPlane
    registry: Registry
    agent_manager: AgentManager
    initial_sync: InitialSync

    @property
    def coordination(self) -> Coordination: ...

    @property
    def state_host(self) -> StateHost: ...

    def is_revoked(self, node_id: str, incarnation: int, at_ms: int) -> bool: ...


class NodeReference:
    """A lasting handle to whichever ``Node`` an ``AgentNetwork`` is running now.

    A network creates a new ``Node`` each time it joins. Topics and remotes keep this handle instead of the node, so
    they survive leaving and joining again.

    The handle also owns the *caller agent*, which sends on behalf of code that has no agent of its own. That agent
    belongs to one node: it is created on first use, and dropped by ``close``.
    """

    def __init__(self, node: Callable[[], NodeParts], network: object) -> None:
        """Create a handle for ``network``.

        ``node()`` returns the current node. It raises ``NotJoined``, or ``UsageError`` outside the node's loop.
        """
        self.node = node
        self.network = network
        # The default caller agent. It is None until ``caller`` first runs.
        self.agent: Agent | None = None
        # ``caller`` then also replaces this clock with that of the node.
        self.clock: Callable[[], float] = time.monotonic
        # The agent of each served function, by the value that ``SERVING`` has while the function runs.
        self.serving_agents: dict[Any, Agent] = {}
        # The services that higher layers keep for the node, by class. Each has a ``close`` method.
        self.services: dict[type, Any] = {}

    def caller(self) -> Agent:
        """The agent that this task's calls come from."""
        node = self.node()
        server = SERVING.get()
        if self.agent is None:
            # The agent gets a random id from the range that identifies this node's caller agents.
            ids = caller_ids(node.plane.runtime.node_id)
            # The agent's handler ignores the broadcasts that it receives.
            self.agent = node.agent_manager.register(
                agent_id=None,
                capabilities=(),
                handler=lambda _: None,
                metadata=None,
                health=None,
                weight=1,
                random_ids=ids,
                name=CALLER_NAME,
            )
            self.clock = node.plane.runtime.clock
        if server is not None:
            serving_agent = self.serving_agents.get(server)
            if serving_agent is not None and serving_agent.agent_id in node.plane.mailboxes:
                return serving_agent
        return self.agent

    def note_serving(self) -> None:
        """Add this network to the ``serving_references`` of this thread."""
        if not hasattr(_in_thread, "serving"):
            _in_thread.serving = WeakSet()
        _in_thread.serving.add(self)

    def close(self) -> None:
        """Forget the node, which has left."""
        self.agent = None
        for service in list(self.services.values()):
            service.close()


def serving_references() -> Iterable[NodeReference]:
    """Return the networks that have served a function or a subscriber in this thread."""
    return getattr(_in_thread, "serving", ())


def is_serving_here() -> bool:
    """Whether a node whose event loop runs in this thread now serves functions."""
    loop = asyncio.get_running_loop()
    serving = serving_references()
    return any(server.threads.loop is loop for reference in serving for server in reference.serving_agents)
