"""Creates the stores of a node, and starts and stops them with it."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import TYPE_CHECKING

from zmesh.base.config import NetworkConfig
from zmesh.base.model import ConsistencyLevel
from zmesh.base.process.tasks import Tasks
from zmesh.base.process.timers import TimerGroup
from zmesh.errors import NetworkError
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.link import Link
from zmesh.registry.initial_sync import InitialSync
from zmesh.registry.registry import Registry
from zmesh.security.crypto.certificates import is_ephemeral
from zmesh.state.api.codec import CodecFactory
from zmesh.state.api.retries import RetryQueue, TaskSignal
from zmesh.state.causal_history import CausalAnnouncer, CausalPast
from zmesh.state.channel import Channel, Service
from zmesh.state.consistency import Causal, Eventual, Level, Quorum, Strong
from zmesh.state.home_names import HomeNames
from zmesh.state.key_watches import KeyWatches
from zmesh.state.local_state import LocalState
from zmesh.state.lost_writes import LostWrites
from zmesh.state.markers import Markers
from zmesh.state.notices import Notices
from zmesh.state.protocol.raft.messages import RaftSettings
from zmesh.state.sealed_values import SealedValues
from zmesh.state.state import State
from zmesh.state.storage import StateHome
from zmesh.state.strong.locks import LocalLocks
from zmesh.state.strong.members import Announce
from zmesh.state.strong.replica_lifecycle import ReplicaLifecycle, ReplicaSettings
from zmesh.state.strong.service import StrongService
from zmesh.state.strong.store import StrongStore
from zmesh.state.strong.voters import VoterSettings
from zmesh.state.strong_names import StrongNames
from zmesh.state.versioned import Versioned
from zmesh.state.weak.store import WeakStore

if TYPE_CHECKING:
    from zmesh.state.strong.etcd_store import EtcdService


class StateHost:
    """The shared state of one node: it creates, starts and stops the stores.

    The weak and the Raft store share one ``Channel`` to other nodes. The weak store uses the Raft store to agree on
    the placement of its shards, so the Raft store is created first. ``state`` is the interface for users.
    """

    def __init__(
        self,
        plane: DataPlane,
        registry: Registry,
        home: StateHome,
        config: NetworkConfig,
        notices: Notices,
        link_to: Callable[[str], Link],
        announce: Announce,
        initial_sync: InitialSync,
        codec_for: CodecFactory,
    ) -> None:
        """Create the stores.

        ``home`` has the node's identity and its state files. The callback ``announce`` tells the mesh about this
        node's role in the stores.
        """
        is_on_ephemeral = is_ephemeral(home.identity.certificate)
        # An ephemeral machine's disk does not last, so its nodes keep the weak store only in memory, as clients do.
        storage = None if is_on_ephemeral else home.state
        runtime = plane.runtime
        self._runtime = runtime
        self._announce = announce
        self._may_hold_replicas = not (config.client or is_on_ephemeral)
        self.channel = Channel(plane.links, link_to)
        self.notices = notices
        self.channel.listen(Service.NOTICES, notices.receive)
        self._home_names = HomeNames(home.machine if home.has_authority() else None, registry.table, runtime.access)
        self.strong = self._make_strong(registry, home, config, announce, initial_sync)
        # The node announces this role in the Raft store while it runs no replica: a possible founder, or none.
        self.part = self.strong.part
        raft_store = self.strong.client
        raft_store.budget.configure(config)
        self.weak = WeakStore(
            self.channel,
            registry,
            raft_store,
            runtime.node_id,
            runtime.incarnation,
            config.client,
            runtime.clock,
            runtime.wall_ms,
            runtime.clock_steps,
            storage.weak if storage is not None else None,
            runtime.incidents,
            initial_sync,
            runtime.access,
            runtime.timers,
            self._home_names,
            notices,
            is_only_machine=home.is_alone,
            is_ephemeral=is_on_ephemeral,
        )
        self.locks = LocalLocks(raft_store, self.notices)
        self._is_in_full_epoch = False
        self.weak.replicator.on_placement.append(self._announce_epoch)
        # ``past`` has the CAUSAL writes that this node has seen, and the announcer sends it ahead of messages.
        # ``LostWrites`` watches those of them that have not reached this node's copies.
        self.past = CausalPast()
        announcer = CausalAnnouncer(self.past, self.channel, plane.links, self.weak.access_check)
        forget_after_s = config.effective_timings.forget_after_s
        self._lost_writes = LostWrites(runtime, registry, self.weak, self.past, announcer, forget_after_s)
        self.backend = self._make_backend(raft_store, announcer, initial_sync)
        self.state = State(self.backend, codec_for)
        plane.links.on_disconnected.append(self.strong.disconnected)
        plane.links.on_renewed.append(self.channel.session_renewed)
        plane.links.on_link += self.strong.session_began, announcer.link_began

    def _make_backend(
        self, raft_store: StrongStore, announcer: CausalAnnouncer, initial_sync: InitialSync
    ) -> LocalState:
        runtime = self._runtime
        weak = self.weak
        sealed = SealedValues(runtime.sealer, weak.access_check)
        versioned = Versioned(weak, sealed)
        eventual = Eventual(weak, versioned)
        quorum = Quorum(weak, versioned, runtime.node_id, runtime.incarnation)
        strong = Strong(raft_store, self.strong.members)
        jitter = random.Random(f"{runtime.node_id} {runtime.incarnation} retries").random
        # A transaction's function may write a strong name, so the two must not wait in one queue.
        turns = RetryQueue(TaskSignal, jitter)
        retries = RetryQueue(TaskSignal, jitter)
        names = StrongNames(weak, Markers(weak, self.notices), versioned, sealed, eventual, quorum, strong, turns)
        levels: dict[ConsistencyLevel, Level] = {
            ConsistencyLevel.EVENTUAL: eventual,
            ConsistencyLevel.CAUSAL: Causal(weak, versioned, self.past, announcer, self._lost_writes),
            ConsistencyLevel.QUORUM: quorum,
            ConsistencyLevel.STRONG: names,
        }
        watches = KeyWatches(weak, raft_store, names, Tasks(runtime.incidents))
        return LocalState(weak, raft_store, versioned, levels, names, watches, sealed, initial_sync, retries)

    def _announce_epoch(self) -> None:
        """Announce in this node's record whether it is one of the few nodes that store the shards of a large mesh.

        An *epoch* is the agreed list of nodes that store shards. It is *full* if it has no room for further machines.
        Nodes that cannot read the epoch from the Raft store find the replicas in that way.
        """
        is_listed = self.weak.shard_map.must_announce(has_announced=self._is_in_full_epoch)
        if is_listed != self._is_in_full_epoch:
            self._is_in_full_epoch = is_listed
            self._announce(is_in_full_epoch=is_listed)

    def _make_strong(
        self,
        registry: Registry,
        home: StateHome,
        config: NetworkConfig,
        announce: Announce,
        initial_sync: InitialSync,
    ) -> StrongService | EtcdService:
        runtime = self._runtime
        if config.strong is not None:
            # The import is deferred, because the module needs the optional package aiohttp.
            from zmesh.state.strong.etcd_store import EtcdService

            mesh_id = home.identity.mesh_id
            clock = runtime.transports.lease_clock
            return EtcdService(config.strong, mesh_id, self.channel, clock, runtime.incidents, runtime.least_wait_s)
        # An ephemeral machine must not hold a Raft replica, because its disk is temporary.
        # The replica of a revived node is left to the machine's running nodes.
        storage = None if is_ephemeral(home.identity.certificate) or home.is_revived else home.state
        settings = ReplicaSettings(
            runtime.node_id,
            storage.strong if storage is not None else None,
            home.raft_group_and_founder if home.has_authority() and not home.is_revived else None,
            RaftSettings(),
            # The seed differs at each start, but is reproducible in a simulation.
            random.Random(f"{runtime.node_id} {runtime.incarnation}"),
            runtime.incarnation,
            home.voters,
        )
        return StrongService(
            self.channel,
            registry,
            runtime.clock,
            runtime.transports.lease_clock,
            settings,
            VoterSettings(),
            announce,
            runtime.incidents,
            initial_sync,
            runtime.access,
            runtime.least_wait_s,
            runtime.timers,
            self._home_names,
            home.identity.mesh_id,
        )

    @property
    def lifecycles(self) -> dict[str, ReplicaLifecycle]:
        """The Raft replicas that this node runs, by name. It is empty if the mesh uses etcd."""
        if not isinstance(self.strong, StrongService):
            return {}
        return self.strong.lifecycles

    def strong_membership(self) -> tuple[bool, str]:
        """Return ``(has_raft_replica, leader_name)`` for this node. The name is "" if the leader is unknown."""
        replica = self.strong.replica if isinstance(self.strong, StrongService) else None
        if replica is None:
            return False, ""
        if replica.is_leader:
            return True, self._runtime.node_id
        return True, replica.status().leader

    def why_not_voting(self, *, has_leader: bool) -> str:
        """Explain why this node does not vote in the Raft store, or return "" if there is nothing to report."""
        if self.weak.suspension:
            return self.weak.suspension
        if not isinstance(self.strong, StrongService):
            return ""
        return self.strong.why_not_voting(has_leader=has_leader)

    def has_majority(self) -> bool | None:
        """Whether a majority of the Raft voters is reachable. None if that is unknown, or there is no Raft store."""
        if not isinstance(self.strong, StrongService):
            return None
        return self.strong.has_majority

    # -- start and stop ------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the weak store and the Raft store. Both resume from any state saved on this node's disk."""
        self.weak.start()
        self.strong.start()
        self._runtime.timers.add(self.strong.handle_timeout, groups=TimerGroup.STATE)

    def suspend(self, reason: str) -> None:
        """Give up all leases, and fail writes and the Raft store's reads with ``reason``. "" ends the suspension."""
        self.weak.suspension = reason
        self.strong.client.suspend(reason)

    async def step_down(self) -> None:
        """Hand this node's replicas over to other nodes. This node can still read and write the shared state."""
        if self._may_hold_replicas and not self.backend.initial_sync.is_complete():
            # The nodes that this one has yet to meet would take it for a newcomer, and hand their own duties to it.
            self._announce(is_leaving=True)
        # Hand the shards over first, because changing their placement needs the Raft store. This node may have been
        # assigned shards without having opened the weak store yet.
        await self.weak.open_if_replica(self._runtime.least_wait_s)
        await self.weak.epochs.step_down(self._runtime.least_wait_s)
        may_store_continue = await self.strong.leave()
        if may_store_continue:
            # A single remaining node may have got the vote, or may be about to, and can then take the shards too.
            await self.weak.epochs.hand_over_to_last(self._runtime.least_wait_s)
        await self.weak.epochs.close()

    async def leave(self) -> None:
        """Send any unreplicated writes to other nodes. At shutdown, call this before flushing the links."""
        await self._lost_writes.close()
        await self.weak.leave()
        self.channel.leave()

    async def close(self, error: NetworkError) -> None:
        """Stop the stores. Pending calls fail with ``error``."""
        self._runtime.timers.remove(self.strong.handle_timeout)
        await self._lost_writes.close()
        await self.backend.watches.close()
        await asyncio.gather(self.weak.close(error), self.strong.close(error))
        self.channel.close()
