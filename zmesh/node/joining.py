"""``Joiner``: the wait in ``join_network`` for the first other node, and the diagnosis if none is found."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from zmesh.base.config import NetworkConfig, parse_peer_address
from zmesh.base.incidents import IncidentKind
from zmesh.base.model import NodeStatus
from zmesh.base.system import DISCOVERY_ADVICE
from zmesh.errors import InvitationError, RequestTimeout
from zmesh.messaging.runtime import NodeRuntime
from zmesh.node.admin.pairing import NearbyMesh, Pairing, how_to_join
from zmesh.node.environment import ControlPlaneApi, NodeHome
from zmesh.node.peer_finder import PeerFinder
from zmesh.registry.registry import Registry

# ``join_network`` waits this long for a seed (an address given by the user or a join string) to answer. Discovery
# continues afterwards.
JOIN_TIMEOUT_S: Final = 3.0
# The join waits this long for a possible copy of this machine to answer. Anybody can announce one, so it is short.
COPY_TIMEOUT_S: Final = 0.5
# Each of these incidents proves that some node has answered.
PROOFS_OF_ANSWER: Final = (
    IncidentKind.NOT_DIALLED,
    IncidentKind.REFUSED_BY_PEER,
    IncidentKind.WRONG_VERSION,
    IncidentKind.REFUSED_CERTIFICATE,
    IncidentKind.FOREIGN_MESH,
    IncidentKind.MALFORMED_FRAME,
    IncidentKind.COPIED_MACHINE,
    IncidentKind.DUPLICATE_NAME,
    IncidentKind.SUPERSEDED,
)


class Joiner:
    """Decides when ``join_network`` returns. Used on the event loop's thread.

    A node that has started is fully working, even alone, and ``PeerFinder`` keeps searching in the background. But a
    user who has given an address expects to be connected when the call returns. So the call waits a few seconds, with
    three possible outcomes: a member answers; a node of another mesh answers, which is an error that explains how to
    join that mesh; or nobody answers, which is only reported, since the other node may start later.
    """

    def __init__(
        self,
        config: NetworkConfig,
        home: NodeHome,
        control: ControlPlaneApi,
        runtime: NodeRuntime,
        registry: Registry,
        peer_finder: PeerFinder,
        pairing: Pairing,
    ) -> None:
        self._config = config
        self._home = home
        self._control = control
        self._incidents = runtime.incidents
        self._registry = registry
        self._peer_finder = peer_finder
        self._pairing = pairing
        self._timeout_s = runtime.with_min_wait(JOIN_TIMEOUT_S)
        self._is_waiting_for_copy = False

    def set_waiting_for_copy(self, is_waiting: bool) -> None:
        """While an older copy of this machine runs, no seed will admit this node, so the join does not wait for one."""
        self._is_waiting_for_copy = is_waiting
        self._registry.table.wake_waiters()

    async def wait_until_found(self, addresses: Sequence[str], *, allow_other_mesh: bool) -> None:
        """Wait up to ``JOIN_TIMEOUT_S`` until a node answers at a seed address, and then until it is listed.

        Raises ``InvitationError`` if another mesh answers there and no node of this mesh has been found. With
        ``allow_other_mesh``, that is only reported.
        """
        seeds = tuple(dict.fromkeys((*addresses, *self._peer_finder.seed_addresses())))
        if not seeds:
            await self._wait_for_discovered_node()
            return
        # Unsupervised: it is awaited below.
        found = asyncio.create_task(self._wait_for_seed())
        # Unsupervised: it is awaited below.
        refused = asyncio.create_task(self._pairing.refused_everywhere(seeds))
        try:
            await asyncio.wait((found, refused), return_when=asyncio.FIRST_COMPLETED)
            # Look for another mesh only if all seeds have refused this node, or its mesh has no other machine.
            # Otherwise one seed may merely be outdated, and the others can still answer.
            if (refused.done() or self._home.is_alone()) and self._registry.is_alone:
                await self._check_other_mesh(seeds, allow_other_mesh=allow_other_mesh)
            # Keep waiting for a member, unless all seeds have refused and the caller accepts that.
            if not (refused.done() and allow_other_mesh):
                await found
        except RequestTimeout:
            self._report_no_answer(seeds)
        finally:
            refused.cancel()
            found.cancel()
            await asyncio.gather(found, refused, return_exceptions=True)

    async def wait_for_possible_copy(self) -> None:
        """Give an announced copy of this machine a moment to answer, before the program takes locks or writes."""

        def is_decided() -> bool:
            return self._is_waiting_for_copy or not self._peer_finder.has_possible_copy()

        if not is_decided():
            await self._registry.table.wait_at_most(is_decided, COPY_TIMEOUT_S, "a possible copy has not answered")

    async def other_mesh_at(self, address: str) -> NearbyMesh | None:
        """Return the other mesh whose node answers at ``address``, or None if there is no such node."""
        host_and_port = parse_peer_address(address)
        if any(host_and_port == (node.address, node.port) for node in self._registry.nodes(NodeStatus.ACTIVE)):
            return None
        self._control.dial([host_and_port], persistent=False)
        with suppress(TimeoutError):
            async with asyncio.timeout(self._timeout_s):
                await self._pairing.refused_everywhere([address])
        found = await self._pairing.other_mesh_at([address])
        if found is None:
            return None
        _, mesh = found
        return mesh

    async def _wait_for_seed(self) -> None:
        """Wait until another node is in the registry. Raises ``RequestTimeout``."""
        try:
            await self._wait_for_peer(self._timeout_s)
        except RequestTimeout:
            # ``awaited`` lists the nodes that were found, but are not in the registry yet.
            if not self._control.awaited():
                raise
            # A node has been found, so wait longer: over a slow link, a handshake takes several seconds.
            await self._peer_finder.initial_sync.wait()
            await self._wait_for_peer(0.0)

    async def _wait_for_peer(self, timeout_s: float) -> None:
        table = self._registry.table
        await table.wait(lambda: self._is_waiting_for_copy or len(table.records_up()) > 1, timeout_s, "no peer is up")

    async def _wait_for_discovered_node(self) -> None:
        """Give the nodes listed by a catalog or the DNS a moment to answer."""
        if not self._config.discover:
            return
        with suppress(TimeoutError, RequestTimeout):
            async with asyncio.timeout(self._timeout_s):
                if await self._peer_finder.wait_for_listing():
                    await self._wait_for_peer(self._timeout_s)

    async def _check_other_mesh(self, seeds: Sequence[str], *, allow_other_mesh: bool) -> None:
        found = await self._pairing.other_mesh_at(seeds)
        if found is None:
            return
        address, mesh = found
        if not allow_other_mesh:
            raise InvitationError(how_to_join(address, mesh, self._config.home, by_program=True))
        # If the mesh's pairing port (``door``) is open, this node can join with a code, and needs no advice.
        if not mesh.door:
            reason = how_to_join(address, mesh, self._config.home, by_program=False)
            self._incidents.report(IncidentKind.OTHER_MESH, source=address, reason=reason, always=True)

    def _report_no_answer(self, seeds: Sequence[str]) -> None:
        """Report that no seed has answered, unless there is another explanation for the timeout."""
        statistics = self._control.statistics()
        if statistics.incidents.keys() & PROOFS_OF_ANSWER:
            # A node has answered, but has refused this node or cannot dial back. Another incident reports that.
            return
        if statistics.members > 1:
            # This node was admitted, but its busy event loop has not listed the members yet.
            return
        if statistics.introductions and (self._peer_finder.has_local_seed or self._control.awaited()):
            # A seed has answered, and will admit this node together with others that are still starting.
            return
        addresses = ", ".join(seeds)
        reason = f"no node responded at {addresses} within {self._timeout_s:g} s; still trying"
        if self._config.bootstrap and self._home.is_alone():
            reason += ". This machine has created its own mesh: to join another one, use a string from 'zmesh invite'"
        if DISCOVERY_ADVICE:
            reason += f". If a node runs there, {DISCOVERY_ADVICE}"
        self._incidents.report(IncidentKind.NOBODY_ANSWERED, source=addresses, reason=reason, always=True)
