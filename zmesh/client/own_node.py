"""The node that a client starts if it cannot attach to one.

A client normally *attaches*: it sends its requests to a node that already runs on its machine. Without such a node, the
client joins the mesh itself as a ``ClientNetwork``, and ``LocalOperations`` executes the requests in this process.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final

from zmesh.base.config import NetworkConfig
from zmesh.base.incidents import IncidentKind
from zmesh.client.topics.rendezvous import meet_other_clients
from zmesh.errors import UnknownFunction
from zmesh.messaging.protocol.progress import OnProgress
from zmesh.node.clients.messages import Op, Request, encode
from zmesh.node.clients.operations import Operations
from zmesh.node.network import AgentNetwork

# These incidents can explain why a client has found no other node.
EXPLANATIONS: Final = (
    IncidentKind.ONE_SIDED,
    IncidentKind.NO_PATH,
    IncidentKind.SEED_UNANSWERED,
    IncidentKind.REFUSED_BY_PEER,
    IncidentKind.REFUSED_CERTIFICATE,
    IncidentKind.FOREIGN_MESH,
)


class ClientNetwork(AgentNetwork):
    """Starts shared state lazily: function calls need none, and ``BlockingClient.run`` starts it for the rest."""

    _delays_state = True


def client_network(config: NetworkConfig) -> ClientNetwork:
    """Create a client's own node, which has not joined yet."""
    changed = config.with_changes(client=True)
    # ``found_elsewhere`` names the settings that came from variables or files. Such a name or port is meant for the
    # machine's node, so the client must know their origin. ``with_changes`` drops the changed settings from that set,
    # so restore it. The config is frozen, which is why this needs ``object.__setattr__``.
    object.__setattr__(changed, "found_elsewhere", config.found_elsewhere)
    return ClientNetwork(changed)


class LocalOperations:
    """Executes a client's requests on a node of this process.

    If that node has no peers, it dials the machine's other nodes before each request, and an ``UnknownFunction`` error
    explains that no node was found.
    """

    def __init__(self, network: AgentNetwork) -> None:
        self._network = network
        self._operations = Operations(network, network._reference)
        self._must_meet_clients = isinstance(network, ClientNetwork)
        self._meeting = asyncio.Lock()

    async def perform(self, request: Request, on_progress: OnProgress | None) -> bytes:
        await self._meet_others(request)
        try:
            result = await self._operations.perform(request, on_progress)
        except UnknownFunction as error:
            raise self._explained(error) from None
        if request.op is Op.FUNCTIONS and result == encode([]) and self._is_alone():
            raise no_node_found(self._network, "no functions are known")
        # Turn the empty result into an error, so that the caller handles it like any other unknown function.
        if request.op is Op.DESCRIBE and result == encode([]):
            raise UnknownFunction(f"no worker describes {request.function!r:.200}").with_case("no_description")
        return result

    async def items(self, request: Request, on_progress: OnProgress | None) -> AsyncGenerator[bytes]:
        await self._meet_others(request)
        try:
            async with aclosing(self._operations.items(request, on_progress)) as items:
                async for item in items:
                    yield item
        except UnknownFunction as error:
            raise self._explained(error) from None

    async def _meet_others(self, request: Request) -> None:
        """Dial the machine's nodes if this node has no peers, and its other clients before the first use of a topic.

        Clients are not listed among the machine's nodes, so a publisher and a subscriber might not find each other.
        """
        if self._is_alone():
            await self._network._node_on_loop.peer_finder.meet_local_nodes()
        if self._must_meet_clients and request.op.rules.area == "topics":
            async with self._meeting:
                if self._must_meet_clients:
                    await meet_other_clients(self._network._node_on_loop)
                    self._must_meet_clients = False

    def _is_alone(self) -> bool:
        return self._network.config.client and self._network.is_alone

    def _explained(self, error: UnknownFunction) -> UnknownFunction:
        return no_node_found(self._network, error.summary) if self._is_alone() else error


def no_node_found(network: AgentNetwork, what: str) -> UnknownFunction:
    """The error for a client that has found no other node, with the likely cause."""
    if why := network._joined.one_way_diagnosis.reason():
        return UnknownFunction(f"{what}: {why}")
    reasons = [incident.reason for incident in network.past_incidents() if incident.kind in EXPLANATIONS]
    latest_reason = f" ({reasons[-1]})" if reasons else ""
    return UnknownFunction(
        f"{what}: no other node of the mesh {network.info().mesh!r} in {network.config.home} was found. Start "
        "'zmesh-node --agent MODULE', or set ZMESH_BOOTSTRAP=tcp://HOST:PORT to the address of a running node"
        + latest_reason
    )
