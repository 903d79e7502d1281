"""``ReplicaHost`` runs Raft replicas in this process, and routes their messages.

In this file, a *member* is a replica in the Raft group, not a node. A replica can run on any node that can open and
lock the replica's files. That node is the replica's *host*. The files are in zmesh's *home directory*, which has a
folder for each node of the machine. A replica is named after the node in whose folder it is, wherever it runs.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Container, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Final

from msgspec.structs import replace

from zmesh.base.backoff import Backoff
from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.process.tasks import Tasks
from zmesh.base.records import MAX_VOTERS, NodeRecord
from zmesh.errors import KeystoreError, ProtocolViolation
from zmesh.security.policy.enforcer import AccessControl, machine_of
from zmesh.state.channel import Channel, Service
from zmesh.state.protocol.kv_codec import (
    MemberDamaged,
    MemberMessage,
    Readmit,
    decode_member_message,
    decode_strong,
    encode_member_message,
)
from zmesh.state.strong.availability import QuorumMonitor, explain_locked
from zmesh.state.strong.disk import ReplicaStorage
from zmesh.state.strong.placement import FallbackHosts, PlacementCache, ReplicaPlacement, may_take_over
from zmesh.state.strong.replica import RaftReplica
from zmesh.state.strong.replica_lifecycle import ReplicaLifecycle, ReplicaSettings
from zmesh.state.strong.server import StrongServer

logger = logging.getLogger("zmesh.strong")

# When no node is running a replica, the preferred host starts it immediately. Other nodes wait this long before they
# try.
PRECEDENCE_S: Final = 1.0
# Before a node hands a replica over, it pings the new host. This backoff applies if that host does not answer.
PING_AGAIN: Final = Backoff(4.0, 60.0)
# This backoff applies if the new host answers, but never starts the replica.
OFFER_AGAIN: Final = Backoff(4.0, 3600.0)
# After this long without a leader, a node starts every replica in its home directory, not only the known voters. The
# list of voters may be outdated, so the election may need a replica that is not on it.
LEADERLESS_S: Final = 3.0
LOCKED_S: Final = 8.0  # A process is reported if it holds a replica's lock for this long without running the replica.
# A replica file that could not be opened is retried at this interval.
REOPEN_S: Final = 2.0
# A Raft leader that is stopping waits this long for another voter to take over.
HAND_OVER_S: Final = 0.5


@dataclass
class _HandOverRetry:
    """The retry state for handing a replica over to another node."""

    # This is the target node's incarnation. The backoff is reset when the target node restarts.
    incarnation: int
    next_at: float = 0.0
    ping_again_s: float = 0.0
    offer_again_s: float = 0.0


class _HomeScan:
    """What this node last found in the home directory."""

    def __init__(self) -> None:
        # Every node that has a folder is listed, whether or not it is up.
        self.storage_by_node: Mapping[str, ReplicaStorage] = {}
        # The files of these replicas exist.
        self.replicas: list[str] = []
        self._scanned_for: object = None

    def check_one_folder(self, node_id: str, storage: ReplicaStorage) -> None:
        self.replicas = [node_id] if storage.exists() else []

    def rescan_if_outdated(self, placement: ReplicaPlacement, own: NodeRecord, storage: ReplicaStorage) -> None:
        """Reread all folders if a replica has moved, or a local node's membership record has changed."""
        # A node may create a replica and release it between two scans. ``placement.hosts`` then looks unchanged, but
        # ``record.version`` has increased.
        local_nodes = [
            (name, record.incarnation, record.version) for name, record in placement.on_machine_of(own).items()
        ]
        if (local_nodes, placement.hosts) != self._scanned_for:
            # If the home directory is unreadable, keep the last scan. The code that writes there reports the error.
            with suppress(KeystoreError):
                self.storage_by_node = storage.of_all_nodes()
                self.replicas = storage.names_of_replicas()
                self._scanned_for = local_nodes, placement.hosts


class HostingRules:
    """Answers which nodes of this home directory may run a replica, and which of them should. It changes nothing."""

    def __init__(
        self, own: str, home: _HomeScan, placement: PlacementCache, fallback_hosts: FallbackHosts, access: AccessControl
    ) -> None:
        self._own = own
        self._home = home
        self._fallback_hosts = fallback_hosts
        self._placement = placement
        self._access = access

    def may_host(self, record: NodeRecord, name: str) -> bool:
        if record.node_id == name:
            return True
        if not may_take_over(record, name) or not self._access.may_replicate_state(record.node_id):
            return False
        # An access policy grants rights by machine name. So under a policy, the node and the replica must have the same
        # machine name.
        return self._access.enforced is None or machine_of(record.node_id) == machine_of(name)

    def may_start(self, record: NodeRecord, name: str) -> bool:
        """Whether a node may start the replica ``name``, as an ordinary host or as a fallback host."""
        return self.may_host(record, name) or self._fallback_hosts.may_start(record, name)

    def may_keep(self, record: NodeRecord, name: str) -> bool:
        return self.may_host(record, name) or self._fallback_hosts.may_keep(record, name)

    def other_hosts(self, name: str) -> list[NodeRecord]:
        """Return the other live nodes that can access the files of the replica ``name``, and are allowed to run it."""
        return [record for record in self._siblings() if self.may_host(record, name)]

    def _siblings(self) -> list[NodeRecord]:
        nodes = self._placement.current.nodes
        local = [nodes[node_id] for node_id in self._home.storage_by_node if node_id in nodes]
        return [record for record in local if record.node_id != self._own and not record.is_leaving]

    def better_hosts(self, own: NodeRecord, name: str) -> list[str]:
        """Return the nodes that should run the replica rather than this one. A lower rank is better."""
        placement = self._placement.current
        rank = placement.rank(own, name)
        # Only a fallback host yields to another fallback host.
        is_rival = self.may_host if self.may_host(own, name) else self.may_start
        rivals = [record for record in self._siblings() if is_rival(record, name)]
        return [record.node_id for record in rivals if placement.rank(record, name) < rank]

    def has_replacement_host(self, name: str) -> bool:
        """Whether another node could take over the replica ``name``.

        Nodes with a worse ``voter_preference`` than this node do not count, because they tend to exit sooner.
        """
        own = self._placement.current.nodes.get(self._own)
        return own is not None and any(host.voter_preference <= own.voter_preference for host in self.other_hosts(name))

    @property
    def has_siblings(self) -> bool:
        """Whether another live node uses the same zmesh home directory as this node."""
        return bool(self._siblings())

    def is_locked_by_sibling(self, name: str) -> bool:
        """Whether the replica's lock was last taken by another node. This shows sooner than that node's record."""
        storage = self._home.storage_by_node.get(name)
        holder = None if storage is None else storage.lock_holder()
        return holder is not None and holder.node_id != self._own

    def is_stored(self, name: str) -> bool:
        """Whether this node has found the files of the replica ``name`` on disk, and is allowed to run that replica."""
        own = self._placement.current.nodes.get(self._own)
        return own is not None and name in self._home.replicas and self.may_start(own, name)


class _AwaitedReplicas:
    """The replicas of this home directory that should be running, but have no host."""

    def __init__(self, placement: PlacementCache, quorum_monitor: QuorumMonitor, incidents: IncidentLog) -> None:
        # Each replica maps to the time when this node first missed it.
        self.since: dict[str, float] = {}
        # Another process held the file locks of these replicas at this node's last attempt.
        self.locked_out: dict[str, ReplicaStorage] = {}
        self._placement = placement
        self._quorum_monitor = quorum_monitor
        self._incidents = incidents

    def report_locks(self, now: float) -> None:
        """Report an incident if another process, such as a suspended one, has locked a replica but does not run it."""
        self.locked_out = {name: storage for name, storage in self.locked_out.items() if name in self.since}
        locked = {}
        for name, storage in self.locked_out.items():
            holder = storage.lock_holder()
            # Do not report a live node that holds the lock, because it is probably still opening the file.
            if holder is not None and holder.node_id not in self._placement.current.nodes:
                locked[name] = str(holder)
        for name in self._quorum_monitor.lock_holders.keys() - locked.keys():
            self._incidents.end(IncidentKind.STRONG_FAILED, source=name)
        for name, process in locked.items():
            if now - self.since[name] > LOCKED_S:
                self._incidents.begin(IncidentKind.STRONG_FAILED, source=name, reason=explain_locked(name, process))
        self._quorum_monitor.lock_holders = locked


class HostedReplica:
    """A Raft replica that this node has locked. A node can lock a replica before it creates the replica's file."""

    def __init__(self, name: str, storage: ReplicaStorage, server: StrongServer, lifecycle: ReplicaLifecycle) -> None:
        self.name = name
        self.storage = storage
        self.server = server
        self.lifecycle = lifecycle

    @property
    def standing(self) -> tuple[bool, bool, int]:
        """A sort key that is higher for a replica that is better able to answer clients."""
        replica = self.lifecycle.replica
        if replica is None:
            return False, False, -1
        status = replica.status()
        return replica.is_leader, bool(status.leader), status.term


class ReplicaHost:
    """Runs this machine's Raft replica when this node is the best host for it.

    Several nodes on a machine can access the replica's files. A file lock ensures that only one node runs the replica.
    When that node exits, another node takes the lock and continues from the same files. To Raft, this looks like an
    ordinary restart. A node also releases the replica when a better host starts (see ``HostingRules``).

    ``reconcile`` drives a replica through these steps:

    1. ``_HomeScan`` finds its files.
    2. If it is needed and has no host, ``_try_lock`` locks it, and its ``ReplicaLifecycle`` opens the file.
    3. While it is in ``hosted``, ``send`` and ``receive`` carry its Raft messages.
    4. ``_release`` stops and unlocks it, if a better host has answered a ping, or this node must not run it any more.

    For example, the node ``m/a`` creates the replica ``m/a``, and exits. The node ``m/b`` finds the files, locks them,
    and announces that it hosts ``m/a``. The other members now send that replica's messages to ``m/b``.

    A home directory can contain several voting replicas of one machine. One node then runs them all, until the Raft
    leader has removed the extra replicas.

    Use this class only on the event loop's thread.
    """

    def __init__(
        self,
        settings: ReplicaSettings,
        channel: Channel,
        placement: PlacementCache,
        fallback_hosts: FallbackHosts,
        clock: Callable[[], float],
        incidents: IncidentLog,
        access: AccessControl,
        quorum_monitor: QuorumMonitor,
        has_met_peers: Callable[[], bool],
        changed: Callable[[], None],
        responds: Callable[[str], Awaitable[bool]],
    ) -> None:
        """Create a host without replicas.

        Args:
            placement: Knows which nodes are up, and which of them runs each replica.
            fallback_hosts: Knows which nodes may run the replicas of the home's other machine names.
            quorum_monitor: Knows which members are up.
            has_met_peers: Returns whether this node has met the other nodes since its start.
            changed: Is called when a replica has started or stopped.
            responds: Pings a node's event loop.
        """
        self.hosted: dict[str, HostedReplica] = {}
        # If true, ``reconcile`` must be called again soon, because it is waiting for a lock, a file or a timeout.
        self.needs_reconcile = False
        self.is_leaving = False
        # These members are damaged or are shutting down. This node, as the leader, must remove them from the group.
        self.members_to_remove: dict[str, None] = {}
        self._settings = settings
        self._own = settings.own
        self._channel = channel
        self._placement = placement
        self._fallback_hosts = fallback_hosts
        self._clock = clock
        self._incidents = incidents
        self._access = access
        self._quorum_monitor = quorum_monitor
        self._has_met_peers = has_met_peers
        self._changed = changed
        self._responds = responds
        self._loop = asyncio.get_running_loop()
        self._tasks = Tasks(incidents)

        # This is a copy of ``placement.hosts`` from the last check, to detect replicas that have moved between nodes.
        self._previous_hosts: Mapping[str, tuple[str, ...]] = {}

        self._home = _HomeScan()
        self.rules = HostingRules(self._own, self._home, placement, fallback_hosts, access)
        self._awaited = _AwaitedReplicas(placement, quorum_monitor, incidents)

        # The keys are (replica name, target node id).
        self._offers: dict[tuple[str, str], _HandOverRetry] = {}
        self._releasing: dict[str, asyncio.Task[None]] = {}
        # These replicas belong to a different Raft group, so this node never starts them again.
        self._of_other_groups: dict[str, None] = {}
        # This time is infinite while the Raft group has a leader.
        self._leaderless_since = inf
        self._reopen_at = 0.0
        channel.listen(Service.RAFT, self._receive_raft)
        channel.listen(Service.MEMBERS, self._receive_addressed)

    @property
    def placement(self) -> ReplicaPlacement:
        return self._placement.current

    @property
    def primary(self) -> HostedReplica | None:
        """The running replica that answers clients, if there is one."""
        best = None
        for hosted in self.hosted.values():
            if hosted.lifecycle.replica is not None and (best is None or hosted.standing > best.standing):
                best = hosted
        return best

    @property
    def replica(self) -> RaftReplica | None:
        primary = self.primary
        return primary.lifecycle.replica if primary is not None else None

    @property
    def primary_name(self) -> str:
        """The name of the primary replica in the group, or else this node's."""
        primary = self.primary
        return primary.name if primary is not None else self._own

    @property
    def group_id(self) -> bytes:
        primary = self.primary
        return primary.lifecycle.group_id if primary is not None else b""

    @property
    def announced_names(self) -> tuple[str, ...]:
        """The names of the replicas that this node announces to the mesh.

        Damaged replicas are included, because the Raft leader must be able to reach them in order to reset them.
        """
        return tuple(name for name, hosted in self.hosted.items() if hosted.lifecycle.has_file)

    def host_of(self, member: str) -> str:
        """The node that runs a member. This node knows of its own replicas before its record lists them."""
        return self._own if member in self.announced_names else self._placement.current.host_of(member)

    def knows_members(self) -> bool:
        """Whether this node, or another that is up, runs a replica."""
        return self.primary is not None or bool(self.placement.member_records())

    # -- taking replicas -----------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Resume this node's own replica, unless another process runs it."""
        if self._settings.storage is not None and self._settings.storage.exists():
            self._resume(self._own)

    def reconcile(self, now: float, candidates: Container[str]) -> None:
        """Start the replicas that this node should run, and release the others.

        Call this when the mesh changes, and about every 250 ms while ``needs_reconcile`` is true. ``candidates`` names
        the replicas that are eligible for the Raft group, one per machine.
        """
        placement = self.placement
        self._notify_of_moves(placement)
        self._retire_superseded(placement)
        for hosted in list(self.hosted.values()):
            hosted.lifecycle.reconcile(now)

        own = placement.nodes.get(self._own)
        if own is None or self._settings.storage is None or self.is_leaving:
            self.needs_reconcile = False
            return
        if not self._has_met_peers():
            self.needs_reconcile = True
            return

        if may_take_over(own, self._own) or self.announced_names:
            self._home.rescan_if_outdated(placement, own, self._settings.storage)
        else:
            # A machine may have many workers, which never take over replicas. They do not read each other's folders.
            self._home.check_one_folder(self._own, self._settings.storage)

        # A local replica may know of a leader that no membership record shows.
        has_leader = placement.has_announced_leader
        if not has_leader and self.hosted:
            replica = self.replica
            has_leader = replica is not None and bool(replica.status().leader)
        self._leaderless_since = inf if has_leader else min(self._leaderless_since, now)

        self._release_or_offer(now, own, candidates)
        self._reopen(now)

        needs_fallback = now - self._leaderless_since >= LEADERLESS_S or not self._quorum_monitor.is_majority_running
        may_start = self.rules.may_start if needs_fallback else self.rules.may_host
        unhosted = [name for name in self._home.replicas if self._is_unhosted(name) and may_start(own, name)]
        self._resume_by_precedence(now, own, self._replicas_to_start(now, unhosted))
        self._awaited.report_locks(now)

        may_need_more_replicas = bool(unhosted) and not has_leader
        self.needs_reconcile = bool(self._awaited.since) or self._may_need_reopening() or may_need_more_replicas

    def _reopen(self, now: float) -> None:
        """Retry opening the replica files that failed to open, for example because another process was using them."""
        if now >= self._reopen_at:
            self._reopen_at = now + REOPEN_S
            for name, hosted in self.hosted.items():
                if name in self._home.replicas and not hosted.lifecycle.has_file:
                    hosted.lifecycle.start()

    def _may_need_reopening(self) -> bool:
        has_unopened = not all(hosted.lifecycle.has_file for hosted in self.hosted.values())
        return has_unopened and any(name in self._home.replicas for name in self.hosted)

    def _is_unhosted(self, name: str) -> bool:
        return name not in self.hosted and name not in self._of_other_groups and name not in self.placement.hosts

    def _replicas_to_start(self, now: float, unhosted: list[str]) -> list[str]:
        """Return those of the ``unhosted`` replicas that should run.

        Voters are always started. A non-voter is started if the machine would otherwise have no replica. After
        ``LEADERLESS_S`` without a leader, all replicas are started.
        """
        if now - self._leaderless_since >= LEADERLESS_S:
            return unhosted
        voters = [name for name in unhosted if name in self._quorum_monitor.voters_or_members]
        machine = machine_of(self._own)
        if voters:
            return voters
        machine_runs_replica = any(machine_of(name) == machine for name in (*self.placement.hosts, *self.hosted))
        if machine_runs_replica:
            return []
        return [name for name in unhosted if machine_of(name) == machine][:1]

    def _resume_by_precedence(self, now: float, own: NodeRecord, needed: list[str]) -> None:
        """Start the replicas that are needed, but give better hosts ``PRECEDENCE_S`` to take each of them first."""
        self._awaited.since = {name: self._awaited.since.get(name, now) for name in needed}
        for name, since in self._awaited.since.items():
            if now - since >= PRECEDENCE_S or not self.rules.better_hosts(own, name):
                self._resume(name)

    def _resume(self, name: str) -> None:
        hosted = self._try_lock(name)
        if hosted is not None:
            hosted.lifecycle.start()
            if name != self._own:
                logger.info("this node takes over the Raft replica %s", name)

    def _try_lock(self, name: str) -> HostedReplica | None:
        """Acquire a Raft replica's file lock, without opening its file. Returns None if that is not possible."""
        if name in self.hosted:
            return self.hosted[name]
        self._awaited.locked_out.pop(name, None)
        storage = self._settings.storage if name == self._own else self._home.storage_by_node.get(name)
        if storage is None or self.is_leaving or len(self.hosted) >= MAX_VOTERS:
            return None
        try:
            if not storage.try_lock(self._own):
                self._awaited.locked_out[name] = storage
                return None
        except KeystoreError as error:
            reason = f"this node cannot run the Raft replica: {error}"
            self._incidents.begin(IncidentKind.STRONG_FAILED, source=str(storage), reason=reason)
            return None
        server = StrongServer(self._clock)
        lifecycle = ReplicaLifecycle(
            replace(self._settings, own=name, storage=storage),
            storage,
            partial(self.send, name),
            server,
            self._clock,
            self._incidents,
            source="" if name == self._own else name,
            is_up=self._quorum_monitor.is_up,
            has_met_peers=self._has_met_peers,
            members_up=lambda: [member for member in self._quorum_monitor.members_up() if member != name],
            changed=self._changed,
        )
        self.hosted[name] = HostedReplica(name, storage, server, lifecycle)
        return self.hosted[name]

    def lock_for_bootstrap(self, name: str) -> HostedReplica | None:
        """Lock and return the replica ``name``, so that the caller can create a new Raft group with it.

        Returns None if this node must not create the group.

        ``name`` is normally this node's name. It can also be the name of a local node that exited before it could
        create the group.
        """
        if name in self.hosted:
            return self.hosted[name]
        if name == self._own:
            # An existing file means that the Raft group has already been created. In that case, do not take the lock,
            # because another node may be about to run this replica.
            if self._settings.storage is None or self._settings.storage.exists():
                return None
            return self._try_lock(name)

        storage = self._home.storage_by_node.get(name)
        placement = self.placement
        is_founder_up = name in placement.nodes
        if storage is None or is_founder_up:
            return None
        if not self.rules.may_start(placement.nodes[self._own], name):
            return None
        # The marker records that this machine has created a group, even if the replica's files are gone.
        was_founded = storage.exists() or storage.read_founder_marker()
        return None if was_founded else self._try_lock(name)

    # -- releasing replicas --------------------------------------------------------------------------------------------

    def _release_or_offer(self, now: float, own: NodeRecord, candidates: Container[str]) -> None:
        """Release the replicas that this node has taken over but should not keep. Offer needed ones to better hosts."""
        for hosted in list(self.hosted.values()):
            if hosted.name in self._releasing:
                continue
            is_needed = hosted.name in candidates or hosted.name in self._quorum_monitor.voters_or_members
            is_taken_over = hosted.name != self._own
            if is_taken_over and hosted.lifecycle.is_vacant:
                # The replica has no files. The node that owns it needs the lock to create new ones.
                self._begin_release(hosted)
            elif is_taken_over and self._is_of_another_group(hosted):
                self._of_other_groups[hosted.name] = None
                self._begin_release(hosted)
            elif is_taken_over and self._is_surplus_or_forbidden(hosted.name, own, is_needed=is_needed):
                self._begin_release(hosted)
            elif is_needed and hosted.lifecycle.has_file:
                for host in self.rules.better_hosts(own, hosted.name):
                    self._offer(now, hosted, host)

    def _is_of_another_group(self, hosted: HostedReplica) -> bool:
        """Whether a replica belongs to a different Raft group than the first replica that this node runs.

        That can happen after a backup has been restored.
        """
        groups = [other.lifecycle.group_id for other in self.hosted.values() if other.lifecycle.replica is not None]
        return hosted.lifecycle.replica is not None and hosted.lifecycle.group_id != groups[0]

    def _is_surplus_or_forbidden(self, name: str, own: NodeRecord, *, is_needed: bool) -> bool:
        # Without a leader, the list of voters may be outdated, so no replica counts as surplus.
        has_leader = self._leaderless_since == inf
        is_surplus = has_leader and not is_needed and name in self.placement.hosts
        # A new policy can forbid this machine to store state. The machine's replica must still keep running, because
        # the Raft group may need its vote and its log to move the store to other machines.
        must_keep = not self._access.may_replicate_state(self._own) and machine_of(name) == machine_of(self._own)
        return is_surplus or (not must_keep and not self.rules.may_keep(own, name))

    def _offer(self, now: float, hosted: HostedReplica, host: str) -> None:
        """Start handing a replica over to the node ``host``. Repeated attempts use exponential backoff."""
        incarnation = self.placement.nodes[host].incarnation
        offer = self._offers.get((hosted.name, host))
        if offer is None or offer.incarnation != incarnation:
            offer = _HandOverRetry(incarnation)
            self._offers[hosted.name, host] = offer
        if now >= offer.next_at:
            # No other attempt may start until this one has set the time of the next.
            offer.next_at = inf
            self._tasks.spawn(self._release_if_responsive(hosted, host, offer), "offering a Raft replica")

    async def _release_if_responsive(self, hosted: HostedReplica, host: str, offer: _HandOverRetry) -> None:
        """Ping the node ``host``. If it answers, release the replica so that ``host`` can take over.

        Releasing a replica briefly interrupts the store, and restarts its lease timers. The ping avoids that cost if
        ``host`` is hung, and could not take over anyway.
        """
        if not await self._responds(host):
            offer.ping_again_s = PING_AGAIN.longer(offer.ping_again_s)
            offer.next_at = self._clock() + offer.ping_again_s
            return
        offer.offer_again_s = OFFER_AGAIN.longer(offer.offer_again_s)
        offer.next_at = self._clock() + offer.offer_again_s
        # The replica may have been released during the ping, and the other node may have gone.
        is_still_possible = self.hosted.get(hosted.name) is hosted and host in self.placement.nodes
        if is_still_possible and not self.is_leaving:
            self._begin_release(hosted)

    def _begin_release(self, hosted: HostedReplica) -> None:
        if hosted.name not in self._releasing:
            self._releasing[hosted.name] = self._tasks.spawn(self._release(hosted), "releasing a Raft replica")

    def _retire_superseded(self, placement: ReplicaPlacement) -> None:
        """Stop the replicas whose Raft group has been replaced.

        When an operator recovers the store, a new Raft group is created. The old group must not elect a second leader.
        """
        for record in placement.recovered:
            for hosted in list(self.hosted.values()):
                hosted.lifecycle.retire_if_superseded(record.strong_group)

    async def _release(self, hosted: HostedReplica) -> None:
        try:
            await self._stop_replica(hosted)
            await hosted.lifecycle.close()
        finally:
            del self.hosted[hosted.name]
            del self._releasing[hosted.name]
            hosted.storage.unlock()
        hosted.lifecycle.end_incidents()
        self._changed()

    async def _stop_replica(self, hosted: HostedReplica) -> None:
        """Stop a replica. A leader first transfers leadership, so that the others need not wait for a timeout."""
        hosted.lifecycle.refuse_work()
        replica = hosted.lifecycle.replica
        has_other_voters = replica is not None and replica.status().configuration.voters != (hosted.name,)
        if replica is not None and replica.is_leader and has_other_voters:
            replica.perform(replica.machine.transfer(self._clock()))
            await hosted.server.wait_until_led_by_another(self._clock() + HAND_OVER_S)
        await hosted.lifecycle.leave()
        if replica is not None and (has_other_voters or not self.is_leaving or self.rules.other_hosts(hosted.name)):
            # The store continues elsewhere, so clients must reopen their watches before this node has left.
            hosted.server.stop()

    async def leave(self) -> None:
        """Stop all replicas. If another node can take a replica over, also release that replica's file lock."""
        self.is_leaving = True
        self._fallback_hosts.withdraw()
        for hosted in list(self.hosted.values()):
            hosted.lifecycle.refuse_work()
        for hosted in list(self.hosted.values()):
            if hosted.name not in self.hosted or hosted.name in self._releasing:
                continue
            if self.rules.other_hosts(hosted.name):
                self._begin_release(hosted)
            else:
                await self._stop_replica(hosted)
        if self._releasing:
            await asyncio.wait(self._releasing.values())

    def stay(self) -> None:
        """Undo ``leave``, so that the released replicas run here again."""
        self.is_leaving = False
        self._changed()

    @property
    def is_taking_over(self) -> bool:
        """Whether this node has locked a voter's replica, and is still opening its file."""
        voters = self._quorum_monitor.voters
        return any(name in voters and hosted.lifecycle.is_starting for name, hosted in self.hosted.items())

    def is_run_elsewhere(self, member: str) -> bool:
        return any(host != self._own for host in self.placement.hosts.get(member, ()))

    async def close(self) -> None:
        """Close and unlock the replicas' files. A file that fails to close stays locked until the process ends."""
        await self.leave()
        await self._tasks.close()
        for hosted in list(self.hosted.values()):
            await hosted.lifecycle.close()
            hosted.storage.unlock()

    # -- messages between members --------------------------------------------------------------------------------------

    def send(self, sender: str, receiver: str, service: Service, payload: bytes, stream: int = 0) -> None:
        """Send a message from the local Raft replica ``sender`` to the replica ``receiver``. The message may be lost.

        A replica normally has the same name as its node, so the payload needs no addresses. If either replica has moved
        to another node, the payload is wrapped in a ``MemberMessage`` that names both replicas. A wrapped message goes
        only to a node that is up, and may run a replica.

        ``stream`` selects one of the channel's queues to the other node. The queues take turns.
        """
        if receiver in self.hosted:
            self._loop.call_soon(self._deliver, self._own, MemberMessage(sender, receiver, service, payload))
            return
        placement = self._placement.current
        for host in placement.hosts_of(receiver):
            if host == self._own:
                continue
            if sender == self._own and host == receiver:
                self._channel.send(host, service, payload, is_urgent=True, stream=stream)
            elif host in placement.nodes:
                data = encode_member_message(MemberMessage(sender, receiver, service, payload))
                self._channel.send(host, Service.MEMBERS, data, is_urgent=True, stream=stream)

    def _receive_raft(self, node_id: str, payload: bytes) -> None:
        self.receive(node_id, MemberMessage(node_id, self._own, Service.RAFT, payload))

    def _receive_addressed(self, node_id: str, payload: bytes) -> None:
        self.receive(node_id, decode_member_message(payload))

    def receive(self, node_id: str, message: MemberMessage) -> None:
        """Deliver a message from another Raft replica. Raises ``ProtocolViolation`` if the message is invalid.

        The message is dropped if the sending replica no longer runs on ``node_id``.
        """
        placement = self._placement.current
        is_from_known_host = message.sender not in self.hosted and node_id in placement.hosts_of(message.sender)
        # A node may send for its own replica before any node has announced that replica.
        is_from_new_replica = message.sender == node_id and node_id not in placement.hosts
        if is_from_known_host or is_from_new_replica:
            self._deliver(node_id, message)

    def _deliver(self, node_id: str, message: MemberMessage) -> None:
        hosted = self.hosted.get(message.receiver)
        if message.service != Service.RAFT:
            self._deliver_notice(node_id, message, hosted)
            return

        may_join = self._access.may_replicate_state(self._own)
        if hosted is None and message.receiver == self._own and may_join:
            storage = self._settings.storage
            if storage is not None and not storage.exists():
                # The leader is adding this node to the Raft group, so the node needs a new replica.
                hosted = self._try_lock(self._own)
        if hosted is None:
            return

        # A node that may not store state keeps an existing replica running, but starts no new one.
        if not may_join and not hosted.lifecycle.has_file:
            return
        if not self._accepts_sender(node_id, message.sender, hosted):
            return
        is_same_store = hosted.lifecycle.receive(message.sender, message.payload)
        if not is_same_store:
            self._report_other_store(node_id)

    def _deliver_notice(self, node_id: str, message: MemberMessage, hosted: HostedReplica | None) -> None:
        """Handle a damaged replica's request to be removed, or the leader's answer that it may start afresh."""
        notice = decode_strong(message.payload)
        if not isinstance(notice, MemberDamaged | Readmit):
            raise ProtocolViolation(
                "malformed_strong", "received a message of an unknown kind from another Raft member"
            )
        if hosted is None or not self._accepts_sender(node_id, message.sender, hosted):
            return
        replica = hosted.lifecycle.replica
        if isinstance(notice, Readmit):
            if self._access.may_replicate_state(node_id):
                hosted.lifecycle.readmit(notice.group_id, notice.term, message.sender)
        elif replica is not None and replica.is_leader:
            self.members_to_remove[message.sender] = None
            self._changed()

    def _accepts_sender(self, node_id: str, member: str, hosted: HostedReplica) -> bool:
        """Whether to accept messages that the node ``node_id`` sends on behalf of the replica ``member``.

        Messages are always accepted if the policy allows ``node_id`` to store state.

        A sender that has lost this permission must still pass its own machine's Raft log on to other machines. So the
        local replica ``hosted`` accepts the messages while ``member`` is in the Raft group, or while ``hosted`` does
        not know the group's members yet.
        """
        replica = hosted.lifecycle.replica
        if self._access.may_replicate_state(node_id):
            return True
        if machine_of(node_id) != machine_of(member):
            return False
        if replica is None:
            return True
        status = replica.status()
        return member in (status.leader, *status.configuration.members) or not status.configuration.members

    def _report_other_store(self, node_id: str) -> None:
        reason = (
            f"split brain: {node_id} and this node belong to two different Raft stores, so keys differ, and a lock "
            "can have two holders. Choose the store to keep. Stop the nodes of the other one, remove strong.sqlite "
            "from their directories, and restart them"
        )
        self._incidents.begin(IncidentKind.STRONG_STORE_DIFFERS, source=node_id, reason=reason)

    # -- other members' processes --------------------------------------------------------------------------------------

    def resend_histories(self, node_id: str) -> None:
        """Let the next Raft messages to a node that may have restarted carry the data for its rollback check."""
        if not self.hosted:
            return
        for member in self.placement.members_on(node_id):
            for hosted in self.hosted.values():
                hosted.lifecycle.resend_histories(member)

    def forget_progress(self, node_id: str, *, only_if_acknowledged: bool = False) -> None:
        """Forget how much of the Raft log the replicas on ``node_id`` have, because that node may have restarted.

        If ``only_if_acknowledged`` is true, the replicas that have acknowledged no log entry are skipped.
        """
        if not self.hosted:
            return
        for member in self.placement.members_on(node_id):
            self._forget_member_progress(member, only_if_acknowledged=only_if_acknowledged)

    def _forget_member_progress(self, member: str, *, only_if_acknowledged: bool) -> None:
        for hosted in self.hosted.values():
            hosted.lifecycle.resend_histories(member)
            replica = hosted.lifecycle.replica
            if replica is None or hosted.name == member:
                continue
            if not only_if_acknowledged or any(peer.name == member and peer.match for peer in replica.status().peers):
                replica.peer_lost(member)

    def _notify_of_moves(self, placement: ReplicaPlacement) -> None:
        """Treat a replica that has moved to another node as restarted, even if no connection has broken."""
        before = self._previous_hosts
        self._previous_hosts = placement.hosts
        for member, hosts in placement.hosts.items():
            if hosts != before.get(member, (member,)):
                self._forget_member_progress(member, only_if_acknowledged=True)
