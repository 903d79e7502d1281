"""``PeerFinder``: the sources from which a node gets the addresses of other nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from zmesh.base.backoff import Backoff
from zmesh.base.config import NetworkConfig, parse_peer_address
from zmesh.base.process.tasks import Tasks
from zmesh.errors import KeystoreError, RequestTimeout
from zmesh.messaging.runtime import NodeRuntime
from zmesh.node.admin.one_way import OneWayDiagnosis
from zmesh.node.environment import DiscoveryService, NodeHome, OpenEnvironment
from zmesh.node.own_record import OwnRecord
from zmesh.node.peer_cache import PeerCache
from zmesh.registry.discovery.addresses import Announcement
from zmesh.registry.initial_sync import InitialSync
from zmesh.registry.registry import Registry
from zmesh.security.node_identities import RunningNode

# At most this many nodes of this machine are dialled at the start. One is enough, but some may be shutting down.
MAX_LOCAL_NODES: Final = 8
# At first, only one node of this machine is dialled. This spaces the checks whether it has admitted this node yet.
ADMISSION_BACKOFF: Final = Backoff(0.25, 4.0)
# A member may delay an admission, to admit several newcomers together. These checks outlast that: they take 36 s.
ADMISSION_CHECKS: Final = 12
# How long a node of this machine may take to answer.
LOCAL_NODE_TIMEOUT_S: Final = 1.0


class PeerFinder:
    """Finds other nodes, and has the control plane dial them. Used on the event loop's thread.

    A node needs to reach only one member, which *admits* it and names all others. There are four sources of addresses:
    the *seed addresses* from the user or a join string; discovery by mDNS, DNS or a service catalog such as Consul; the
    *local nodes*, which run on this machine and leave their addresses in its key directory (``home``); and the
    ``PeerCache`` with the members of the previous run.

    These sources also determine how many nodes should answer soon after the start, which ``initial_sync`` waits for.
    """

    def __init__(
        self,
        config: NetworkConfig,
        home: NodeHome,
        environment: OpenEnvironment,
        runtime: NodeRuntime,
        registry: Registry,
        own_record: OwnRecord,
        one_way_diagnosis: OneWayDiagnosis,
    ) -> None:
        # The addresses that were passed to ``join_network``.
        self.join_addresses: Sequence[str] = ()
        self._config = config
        self._home = home
        self._environment = environment
        # The control plane's ``awaited()`` returns the nodes that it has found, but that are not in the registry yet.
        # Its statistic ``introductions`` counts the completed handshakes.
        self._control = environment.control
        self._runtime = runtime
        self._registry = registry
        self._own_record = own_record
        # This knows the peers that stay out of the registry because a firewall or NAT blocks one direction.
        self._one_way_diagnosis = one_way_diagnosis
        self._discovery: DiscoveryService | None = None
        self._peer_cache: PeerCache | None = None
        # Whether a seed address belongs to a running node of this machine.
        self.has_local_seed = False
        # Only the first local node is dialled, until ``_dial_later`` has run.
        self._dials_first_only = True
        self._tasks = Tasks(runtime.incidents)
        self.initial_sync = InitialSync(
            registry,
            self._count_expected,
            self._control.awaited,
            runtime.clock,
            runtime.least_wait_s,
            self._stalled_nodes,
        )

    async def start(self, on_other_mesh: Callable[[Announcement], None]) -> None:
        """Start to use all sources. ``on_other_mesh`` is called for each discovered node of another mesh."""
        self._discovery = self._environment.new_discovery(
            self._own_record.current,
            self.seed_addresses(),
            self._own_record.set_hosts,
            self._runtime.incidents,
            on_other_mesh,
        )
        await self._discovery.start()
        local_nodes = self._local_peers()
        seeds = set(self.seed_addresses())
        self.has_local_seed = any(not seeds.isdisjoint(node.addresses) for node in local_nodes)
        self._dials_first_only = bool(local_nodes)
        if local_nodes:
            self._tasks.spawn(self._dial_later(local_nodes[1:MAX_LOCAL_NODES]), "dialling of local nodes")
        self._dial(local_nodes[:1])
        self._peer_cache = PeerCache(
            self._home,
            self._registry,
            node_id=self._runtime.node_id,
            dial=self._control.dial,
            dial_local_nodes=self._dial_local_nodes,
            incidents=self._runtime.incidents,
            awaited=self._connecting_peers,
            has_bootstrap=bool(self.seed_addresses()),
            wakeup=self._runtime.timers.wake_event(),
            # Nodes that start on this machine later will dial this one, unless it is a client.
            is_listed=not self._config.client,
            has_met_anybody=lambda: self._control.statistics().introductions > 0,
            expects_anybody=self._expects_anybody,
        )
        self._peer_cache.start()

    async def stop_peer_cache(self) -> None:
        """Stop dialling the local nodes and the members of the previous run."""
        await self._tasks.close()
        if self._peer_cache is not None:
            await self._peer_cache.stop()

    async def stop_discovery(self) -> None:
        if self._discovery is not None:
            await self._discovery.stop()

    def seed_addresses(self) -> tuple[str, ...]:
        """The addresses of other nodes that the user or a join string has given."""
        return tuple(dict.fromkeys((*self.join_addresses, *self._config.bootstrap, *self._home.addresses)))

    def _count_expected(self) -> tuple[int, bool]:
        """How many nodes should answer soon, and whether they run on this machine.

        These are the other nodes of this machine. If there are none, one node is expected if a remote address is known,
        or if the mesh has other machines and discovery is on.
        """
        local_nodes = self._local_peers()
        if local_nodes:
            return min(len(local_nodes), MAX_LOCAL_NODES), True
        if self._expects_remote_node():
            return 1, False
        return 0, False

    def _expects_anybody(self) -> bool:
        return bool(self._local_peers()) or self._expects_remote_node()

    def _expects_remote_node(self) -> bool:
        if self.seed_addresses():
            return True
        try:
            if self._home.is_alone():
                return False
            return bool(self._config.mdns or self._config.discover or self._home.remembered())
        except KeystoreError:
            # The stored addresses cannot be read, which was reported at the start.
            return False

    def _stalled_nodes(self) -> set[str]:
        """Return the local nodes that the registry lacks, and the seeds that accept connections but do not answer."""
        in_registry = {record.node_id for record in self._registry.table.present_records()}
        stalled = {node.node_id for node in self._local_peers()} - in_registry
        if self._registry.is_alone:
            stalled |= self._control.stalled_seeds()
        return stalled

    def _connecting_peers(self) -> set[str]:
        """The peers that were found, but are not in the registry yet."""
        return self._control.awaited() | self._one_way_diagnosis.peers()

    # -- discovery -----------------------------------------------------------------------------------------------------

    def discovery_states(self) -> dict[str, str]:
        """The status of each discovery method, as text for users."""
        return self._discovery.states() if self._discovery is not None else {}

    async def wait_for_listing(self) -> bool:
        """Wait for the first answers of the catalogs and the DNS. Returns whether they list other nodes."""
        return self._discovery is not None and await self._discovery.wait_for_listing()

    def has_possible_copy(self) -> bool:
        """Whether discovery has announced a node that may run on a copy of this machine."""
        return self._discovery is not None and self._discovery.has_possible_copy()

    async def update_pairing_port(self, port: int) -> None:
        """Announce the port at which machines can ask to join the mesh; 0 for none."""
        if self._discovery is not None:
            await self._discovery.update_pairing_port(port)

    # -- nodes on this machine -----------------------------------------------------------------------------------------

    async def meet_local_nodes(self) -> None:
        """For a node that is alone: connect to a local node that has started since ``PeerCache`` last checked."""
        # ``are_met`` means that the wait for other nodes at the start is over.
        if self.initial_sync.are_met() and self._home.local_nodes():
            self._dial_local_nodes()
            with suppress(RequestTimeout):
                await self._registry.wait_for_others(self._runtime.with_min_wait(LOCAL_NODE_TIMEOUT_S))

    def dial(self, address: tuple[str, int]) -> None:
        """Dial a node of this machine that is not listed in the key directory."""
        self._control.dial([address], persistent=False)

    def _local_peers(self) -> list[RunningNode]:
        """The other nodes of this machine, with which this one should be connected."""
        return [node for node in self._home.local_nodes() if node.node_id != self._runtime.node_id]

    def _dial_local_nodes(self) -> bool:
        """Dial the other nodes of this machine, and return whether there are any."""
        limit = 1 if self._dials_first_only else MAX_LOCAL_NODES
        nodes = self._local_peers()[:limit]
        self._dial(nodes)
        return bool(nodes)

    async def _dial_later(self, others: list[RunningNode]) -> None:
        """Wait until the first local node has admitted this one, and then dial the ``others`` that are still unknown.

        The first node may be frozen, or may not have met them. They are not dialled at once, because nodes that start
        together would then form many small groups, whose membership views would have to be merged.
        """
        for attempt in range(1, ADMISSION_CHECKS + 1):
            await asyncio.sleep(ADMISSION_BACKOFF.pause_s(attempt))
            if not self._is_being_admitted():
                break
        self._dials_first_only = False
        in_registry = {record.node_id for record in self._registry.table.present_records()}
        self._dial([node for node in others if node.node_id not in in_registry])

    def _is_being_admitted(self) -> bool:
        """Whether this node is waiting for the list of members from a node that has answered or is sure to answer.

        A seed on this machine, such as a worker's supervisor, is sure to answer.
        """
        if self.has_local_seed and self._registry.is_alone:
            return True
        return self._control.statistics().introductions > 0 and bool(self._control.awaited())

    def _dial(self, nodes: list[RunningNode]) -> None:
        for node in nodes:
            self._control.dial([parse_peer_address(address) for address in node.addresses], persistent=False)
