"""``AgentOperations``: answers the registry queries of clients, and sends their messages."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Any

import msgspec

from zmesh.base.model import AgentMessage, AgentNode, Encoding, MessagePriority, NodeStatus
from zmesh.errors import UsageError
from zmesh.node.clients.messages import Op, Request, encode
from zmesh.node.messenger import LocalMessages
from zmesh.node_interface import NodeReference
from zmesh.registry.events import RegistrySnapshot, RegistryUpdate
from zmesh.security.propagation import Unreached


class _Arguments(msgspec.Struct):
    """The ``Request.arguments`` of all operations in this module. Each operation uses only some of the fields."""

    encoding: Encoding = Encoding.BYTES
    ttl_ms: int = 0
    durable: bool = False
    status: NodeStatus | None = None
    capability: str | None = None
    node_id: str | None = None
    agent_id: int | None = None
    number: int | None = None  # The client waits for this many nodes.
    timeout_s: Any = None  # It is passed on to the registry unchecked.


class AgentOperations:
    """Carries out the requests of clients that query the registry or send messages to agents.

    A client's messages are sent by the same agent that makes its function calls, so the access policy treats messages
    and calls alike.

    ``Operations`` calls ``perform`` for a single result, and ``items`` for a stream. It passes the same arguments to
    all classes like this one, so some are unused here.
    """

    def __init__(self, _network: object, reference: NodeReference) -> None:
        self._reference = reference
        self._messages = LocalMessages(reference)

    async def perform(self, request: Request, _on_progress: object) -> bytes:
        try:
            arguments = msgspec.convert(request.arguments, _Arguments)
        except msgspec.ValidationError as error:
            raise UsageError(f"{request.op} got an invalid argument: {error}") from None
        if request.op is Op.REGISTRY_WAIT:
            return encode(await self._wait(arguments))
        if request.op.startswith("registry."):
            return encode(await self._query(request.op, arguments))
        return encode(await self._send(request, arguments))

    async def items(self, _request: Request, _on_progress: object) -> AsyncGenerator[bytes]:
        """Yield a snapshot of the registry, and then each change.

        A node that has just started first waits to discover the mesh, or the snapshot would lack running nodes.
        """
        node = self._reference.node()
        await node.initial_sync.wait_until_complete()
        registry = node.registry
        updates = registry.table.watch_from(lambda: RegistrySnapshot(registry.nodes(), registry.agents()))
        async with aclosing(updates):
            async for update in updates:
                if isinstance(update, RegistrySnapshot):
                    yield encode(RegistryUpdate(snapshot=update))
                else:
                    yield encode(RegistryUpdate(event=update))

    async def _send(self, request: Request, arguments: _Arguments) -> object:
        options = request.options
        if request.op is Op.BROADCAST:
            return await self._messages.broadcast(request.payload, options.timeout_s, encoding=arguments.encoding)
        if options.to is None:
            raise UsageError(f"{request.op} needs an agent id or a capability")
        positional = options.to, request.payload, options.timeout_s
        priority = MessagePriority.NORMAL if options.priority is None else options.priority
        common: dict[str, Any] = {
            "priority": priority,
            "encoding": arguments.encoding,
            "wait_for_ready": options.wait_for_ready,
        }
        if request.op is Op.SEND:
            return await self._messages.send(*positional, **common, ttl_ms=arguments.ttl_ms, durable=arguments.durable)
        reply = await self._messages.request(*positional, **common, idempotent=bool(options.idempotent))
        # The client decodes these fields as a ``ForwardedReply``.
        fields = {name: getattr(reply, name) for name in AgentMessage.__struct_fields__}
        return fields | {"node_id": reply.sender_node}

    async def _query(self, op: Op, arguments: _Arguments) -> object:
        node = self._reference.node()
        await node.initial_sync.wait_until_complete()
        if op is Op.REGISTRY_NODES:
            return node.registry.nodes(arguments.status)
        if op is Op.REGISTRY_AGENTS:
            return node.registry.agents(arguments.capability, arguments.status, arguments.node_id)
        if op is Op.REGISTRY_BACKLOGS:
            unreached: list[Unreached] = []
            found = await node.registry.backlogs(
                arguments.capability, arguments.timeout_s, on_unreached=unreached.append
            )
            return found, unreached
        return None if arguments.agent_id is None else node.registry.agent(arguments.agent_id)

    async def _wait(self, arguments: _Arguments) -> AgentNode | None:
        registry = self._reference.node().registry
        if arguments.agent_id is not None:
            return await registry.wait_for_agent(arguments.agent_id, arguments.timeout_s)
        if arguments.capability is not None:
            return await registry.wait_for_capability(arguments.capability, arguments.timeout_s)
        if arguments.number is None:
            raise UsageError("the registry can wait for an agent id, a capability or a number of nodes, not for None")
        await registry.wait_for_nodes(arguments.number, arguments.timeout_s)
        return None
