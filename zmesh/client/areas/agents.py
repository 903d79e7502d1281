"""A client's view of the registry, and the backend of its ``send``, ``request`` and ``broadcast``.

A client is *attached* to a running node, which acts for it. ``RequestSender`` carries each request to that node.
"""

from __future__ import annotations

import sys
from collections.abc import AsyncGenerator, Callable, Generator
from typing import Any

from zmesh.base.model import AgentMessage, AgentNode, Capability, CapabilityBacklog, NodeInfo, NodeStatus, check_timeout
from zmesh.base.public import exported_from
from zmesh.client.areas.registry_watch import watch_registry
from zmesh.client.sender import RequestSender, iterate_blocking, plain_options, run_blocking
from zmesh.errors import UsageError
from zmesh.messaging.validation import (
    check_destination,
    check_encoding,
    check_hedge,
    check_seconds,
    check_wait_for_ready,
    checked_payload,
)
from zmesh.node.clients.messages import Op, Request, decode
from zmesh.registry.events import RegistryEvent
from zmesh.security.propagation import Unreached


@exported_from("zmesh")
class AsyncRegistry:
    """``AsyncClient.registry``: the nodes and agents of the mesh, as the client's node knows them.

    Unlike with ``AgentNetwork.registry``, every query is a request to that node, and must be awaited.
    """

    def __init__(self, sender: RequestSender) -> None:
        """Internal. Only zmesh creates these objects."""
        self._sender = sender

    async def _ask(self, op: Op, **arguments: object) -> bytes:
        return await self._sender.perform(Request(op, arguments=arguments))

    async def _wait(self, timeout_s: float | None, **condition: object) -> bytes:
        check_timeout(timeout_s)
        return await self._ask(Op.REGISTRY_WAIT, timeout_s=None if timeout_s is None else float(timeout_s), **condition)

    async def nodes(self, status: NodeStatus | None = None) -> list[NodeInfo]:
        """List the nodes by name, or only those with this ``status``. An attached client is not a node."""
        return decode(await self._ask(Op.REGISTRY_NODES, status=_checked_status(status)), type=list[NodeInfo])

    async def agents(
        self, capability: str | None = None, status: NodeStatus | None = None, node_id: str | None = None
    ) -> list[AgentNode]:
        """List the agents that match all filters, by id. With ``NodeStatus.ACTIVE``, only those that can answer now."""
        found = await self._ask(
            Op.REGISTRY_AGENTS, capability=capability, status=_checked_status(status), node_id=node_id
        )
        return decode(found, type=list[AgentNode])

    async def agent(self, agent_id: int) -> AgentNode | None:
        """Return the agent with this id, or None if it is not known."""
        found: AgentNode | None = decode(await self._ask(Op.REGISTRY_AGENT, agent_id=agent_id), type=AgentNode | None)
        return found

    async def backlogs(
        self,
        capability: str | None = None,
        timeout_s: float = 2.0,
        *,
        on_unreached: Callable[[Unreached], object] | None = None,
    ) -> list[CapabilityBacklog]:
        """Count the unfinished durable messages of each capability that has any, as ``Registry.backlogs`` does."""
        check_timeout(timeout_s, is_optional=False)
        answer = await self._ask(Op.REGISTRY_BACKLOGS, capability=capability, timeout_s=float(timeout_s))
        found, unreached = decode(answer, type=tuple[list[CapabilityBacklog], list[Unreached]])
        if on_unreached is not None:
            for node in unreached:
                on_unreached(node)
        return found

    def watch(self) -> AsyncGenerator[RegistryEvent]:
        """Yield events that describe the current nodes and agents, and then one event for each change, in order.

        The events are those of ``Registry.watch``. If the client's node restarts, the watch continues, and reports what
        has changed meanwhile.
        """
        return watch_registry(self._sender)

    async def wait_for_agent(self, agent_id: int, timeout_s: float = 10.0) -> AgentNode:
        """Wait until there is an agent with this id, and return it. Raises ``RequestTimeout``."""
        return decode(await self._wait(timeout_s, agent_id=agent_id), type=AgentNode)

    async def wait_for_capability(self, capability: str, timeout_s: float = 10.0) -> AgentNode:
        """Wait until an active agent has this capability, and return that agent. Raises ``RequestTimeout``."""
        return decode(await self._wait(timeout_s, capability=capability), type=AgentNode)

    async def wait_for_nodes(self, number: int, timeout_s: float = 10.0) -> None:
        """Wait until ``number`` nodes are active, including the client's node. Raises ``RequestTimeout``."""
        await self._wait(timeout_s, number=number)


@exported_from("zmesh")
class BlockingRegistry:
    """``BlockingClient.registry``: the nodes and agents of the mesh, as the client's node knows them."""

    def __init__(self, sender: RequestSender) -> None:
        """Internal. Only zmesh creates these objects."""
        self._registry = AsyncRegistry(sender)

    # Generated by 'make blocking' from zmesh.client.areas.agents.AsyncRegistry in self._registry. Do not edit.
    def nodes(self, status: NodeStatus | None = None) -> list[NodeInfo]:
        """List the nodes by name, or only those with this ``status``. An attached client is not a node."""
        return run_blocking(self._registry.nodes(status))

    def agents(
        self, capability: str | None = None, status: NodeStatus | None = None, node_id: str | None = None
    ) -> list[AgentNode]:
        """List the agents that match all filters, by id. With ``NodeStatus.ACTIVE``, only those that can answer now."""
        return run_blocking(self._registry.agents(capability, status, node_id))

    def agent(self, agent_id: int) -> AgentNode | None:
        """Return the agent with this id, or None if it is not known."""
        return run_blocking(self._registry.agent(agent_id))

    def backlogs(
        self,
        capability: str | None = None,
        timeout_s: float = 2.0,
        *,
        on_unreached: Callable[[Unreached], object] | None = None,
    ) -> list[CapabilityBacklog]:
        """Count the unfinished durable messages of each capability that has any, as ``Registry.backlogs`` does."""
        return run_blocking(self._registry.backlogs(capability, timeout_s, on_unreached=on_unreached))

    def watch(self) -> Generator[RegistryEvent]:
        """Yield events that describe the current nodes and agents, and then one event for each change, in order.

        The events are those of ``Registry.watch``. If the client's node restarts, the watch continues, and reports what
        has changed meanwhile.
        """
        return iterate_blocking(self._registry.watch())

    def wait_for_agent(self, agent_id: int, timeout_s: float = 10.0) -> AgentNode:
        """Wait until there is an agent with this id, and return it. Raises ``RequestTimeout``."""
        return run_blocking(self._registry.wait_for_agent(agent_id, timeout_s))

    def wait_for_capability(self, capability: str, timeout_s: float = 10.0) -> AgentNode:
        """Wait until an active agent has this capability, and return that agent. Raises ``RequestTimeout``."""
        return run_blocking(self._registry.wait_for_capability(capability, timeout_s))

    def wait_for_nodes(self, number: int, timeout_s: float = 10.0) -> None:
        """Wait until ``number`` nodes are active, including the client's node. Raises ``RequestTimeout``."""
        run_blocking(self._registry.wait_for_nodes(number, timeout_s))


class ForwardedReply(AgentMessage):
    """The reply to a client's request, as its node passes it on. ``node_id`` is the node of the replying agent."""

    node_id: str | None = None

    @property
    def sender_node(self) -> str | None:
        return self.node_id


class AttachedMessages:
    """The ``MessageBackend`` of a client."""

    def __init__(self, sender: RequestSender) -> None:
        self._sender = sender

    async def send(self, to: int | Capability, payload: bytes, timeout_s: float | None, **options: Any) -> str:
        check_destination(to)
        return decode(await self._ask(Op.SEND, payload, to=to, timeout_s=timeout_s, **options), type=str)

    async def request(
        self, to: int | Capability, payload: bytes, timeout_s: float | None, **options: Any
    ) -> AgentMessage:
        check_destination(to)
        return decode(await self._ask(Op.REQUEST, payload, to=to, timeout_s=timeout_s, **options), type=ForwardedReply)

    async def broadcast(self, payload: bytes, timeout_s: float | None, **options: Any) -> str:
        return decode(await self._ask(Op.BROADCAST, payload, timeout_s=timeout_s, **options), type=str)

    async def _ask(self, op: Op, payload: bytes, **arguments: Any) -> bytes:
        """Validate a message, and send it to the node as one request. Five arguments become the request's options."""
        check_encoding(arguments["encoding"])
        given: dict[str, Any] = {}
        for name in ("to", "timeout_s", "priority", "idempotent", "wait_for_ready"):
            value = arguments.pop(name, None)
            if value is not None:
                given[name] = value
        check_seconds(timeout_s=given.get("timeout_s"))
        # Without a delay for hedging, this only checks that ``idempotent`` is a bool.
        check_hedge(given.get("idempotent", False), None)
        check_wait_for_ready(given.get("wait_for_ready", False))
        options = plain_options(given)
        data = checked_payload(payload, sys.maxsize)  # The connection and the node check its size.
        # The second field, ``function``, is the request's subject. Here, that is the capability, if there is one.
        request = Request(op, "", data, options, arguments=arguments)
        if isinstance(options.to, Capability):
            request.function = options.to.name
        return await self._sender.perform(request)


def _checked_status(status: NodeStatus | None) -> NodeStatus | None:
    if status is not None and type(status) is not NodeStatus:
        raise UsageError(f"status={status!r:.60} must be a zmesh.NodeStatus, such as NodeStatus.ACTIVE")
    return status
