"""The mesh's own Raft store on one node: the replica that it runs, if any, and its client."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import Final, Protocol, Unpack

from msgspec.structs import replace

from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.model import is_worker_node
from zmesh.base.process.tasks import Tasks
from zmesh.base.process.threads import in_thread
from zmesh.base.process.timers import Timers, earliest
from zmesh.base.records import NodeRecord, RecordChanges, StrongPart, VoterPreference
from zmesh.errors import KeystoreError, NetworkError
from zmesh.registry.initial_sync import InitialSync
from zmesh.registry.registry import Registry
from zmesh.security.policy.enforcer import AccessControl, PausedWatches
from zmesh.state.api.strong_keys import StrongValue
from zmesh.state.api.timeouts import TIMEOUT_S
from zmesh.state.budget import StoreUsage
from zmesh.state.channel import Channel, Service
from zmesh.state.flow_control import Reply, WatchSender, send_results
from zmesh.state.protocol.kv_codec import (
    MAY_DEFER,
    WRITE_FAILED,
    CancelWatch,
    CommandResults,
    DescribeGroup,
    GroupAction,
    GroupDescription,
    KeyEvents,
    LeasesRenewed,
    ManageGroup,
    MemberDamaged,
    MemberMessage,
    NotLeader,
    Readmit,
    RenewLeases,
    StrongMessage,
    StrongRefused,
    SubmitCommands,
    SubmitReads,
    WatchBroken,
    WatchKeys,
    decode_strong,
    encode_command,
    encode_strong,
)
from zmesh.state.protocol.kv_store import Put, Range, ReadResult, Txn
from zmesh.state.protocol.raft.leader import ChangeResult
from zmesh.state.protocol.raft.messages import Configuration, RaftStatus
from zmesh.state.strong.access_check import PLACING, StrongAccessCheck, needs_of
from zmesh.state.strong.availability import MEETING_S, QuorumMonitor
from zmesh.state.strong.client import StrongClient
from zmesh.state.strong.client.requests import GroupRequests
from zmesh.state.strong.client.watches import WatchClient
from zmesh.state.strong.hosting import HostedReplica, ReplicaHost
from zmesh.state.strong.placement import PlacementCache
from zmesh.state.strong.replica import RaftReplica
from zmesh.state.strong.replica_lifecycle import ReplicaLifecycle, ReplicaSettings
from zmesh.state.strong.voters import (
    PAST_VOTERS_KEY,
    SHORTLIST,
    VOTERS_PREFIX,
    AvailableNode,
    VoterPlan,
    VoterPlanner,
    VoterSettings,
    available_nodes,
    relayed_members,
    shortlist,
)

logger = logging.getLogger("zmesh.strong")

RECONCILE_S: Final = 0.25  # between two calls of ``_reconcile``, and so the longest delay before an expired lease ends
REST_AFTER_S: Final = 3.0  # after a write, until all that follows it is done, such as saving the histories
RESTING_INTERVALS: Final = 5  # idle intervals between two calls of ``_reconcile`` from then on
IDLE_RECONCILE_S: Final = 0.01  # the same for each node of the mesh, on a node without a part in the store
SHORTLIST_S: Final = 2.0  # A large mesh changes all the time, so changes of nodes without a replica wait this long.
BOOTSTRAP_TICKET: Final = 0  # the ticket of a request to create the store
SEEK_S: Final = 0.5  # between two requests to create the store
GIVE_UP_VOTE_S: Final = 3.0  # how long a leaving voter tries to give up its vote, if the others need that
GIVE_UP_STEP_S: Final = 0.02
HESITATION_S: Final = 0.5  # before that: two heartbeats, in which nodes that are stopped with it decline the vote
ERASE_S: Final = 1.0  # between two questions whether the group still needs a node that may not hold the store
ERASE_LATE_S: Final = 30.0  # then it is reported
STRONG_STORE: Final = "Raft store"  # the source of that incident
LEAVING_PREFIX: Final = "~leaving-store/"  # then comes the name of a voter that leaves; the value is its incarnation
LEAVING_S: Final = 10.0  # by then the other nodes have noticed that it is gone
MAX_NODES_WATCHING_LEADER: Final = 16  # in a larger mesh, all members share the work of sending each change to watchers
QUEUED: Final = (SubmitCommands, SubmitReads, CommandResults, RenewLeases, LeasesRenewed)
ANSWERS: Final = (CommandResults, WatchBroken, GroupDescription, NotLeader, KeyEvents, LeasesRenewed, StrongRefused)


class Announce(Protocol):
    """Changes this node's record."""

    def __call__(self, **changes: Unpack[RecordChanges]) -> None: ...


class StrongService:
    """This node's part in the Raft store. Used on the event loop's thread.

    It routes messages between the channel, this node's ``client``, and its replica if it has one. As the leader, it
    also carries out the changes of members that the ``VoterPlanner`` proposes.

    The node where the mesh was founded creates the group when the store is first used. From then on, the leader adds
    members, and each opens its file when the group first writes to it. ``ReplicaHost`` decides which process of a
    machine runs its member. Clients address nodes, while Raft and the planner use the names of members.
    """

    def __init__(
        self,
        channel: Channel,
        registry: Registry,
        clock: Callable[[], float],
        lease_clock: Callable[[], float],
        settings: ReplicaSettings,
        planning: VoterSettings,
        announce: Announce,
        incidents: IncidentLog,
        peers: InitialSync,
        access: AccessControl,
        least_wait_s: float,
        timers: Timers,
    ) -> None:
        self._timers = timers
        self._resting_from = inf
        self._resting_index = 0
        self._channel = channel
        self._registry = registry
        self._clock = clock
        self._settings = settings
        self._own = settings.own
        self._announce = announce
        self._incidents = incidents
        self._has_met = peers.are_met
        self._loop = asyncio.get_running_loop()
        self._began_at = clock()
        self._least_wait_s = least_wait_s
        self._is_used = False  # whether this node's program has asked for a strong key, a lock or the like
        self._absent_founder = ""  # while that is reported
        self._announced: tuple[str, ...] = ()  # the voters in this node's record
        self._announced_relayed: tuple[str, ...] = ()  # ``relayed_members`` in this node's record
        self._is_leaving = False
        self._planner = VoterPlanner(planning)
        self._reconcile_at = 0.0
        self._seek_at = 0.0
        self._sought = 0
        self._voter_plan = VoterPlan()  # as this node has last read it
        self._placement = PlacementCache(registry, access)
        self._available_nodes: list[AvailableNode] = []
        self._available_inputs: object = None  # from which those were computed
        self._available_version = -1
        self._shortlisted_at = -inf
        self._announced_replicas: tuple[tuple[str, ...], StrongPart, bytes] = (), self.part, b""
        self._access = access
        self._access_check = StrongAccessCheck(self._own, access, self._keys_of)
        self._tasks = Tasks(incidents)
        self._founding: asyncio.Task[None] | None = None
        self._erasing: asyncio.Task[None] | None = None
        quorum_monitor = QuorumMonitor(
            self._own,
            registry,
            self._placement,
            peers,
            clock,
            settings.memory,
            Tasks(incidents),
            self._send_check,
            lambda: self._requests.is_leaderless,
        )
        self._quorum_monitor = quorum_monitor
        self._host = ReplicaHost(
            settings,
            channel,
            self._placement,
            clock,
            incidents,
            access,
            quorum_monitor,
            self._has_met,
            self._replica_changed,
            self._responds,
        )
        self._requests: GroupRequests = GroupRequests(
            self._loop,
            clock,
            self._send,
            self.members,
            quorum_monitor.missing,
            lambda: quorum_monitor.absence,
            quorum_monitor.explain_startup,
        )
        self._watches = WatchClient(
            self._loop, self._send, self.members, self._check, PausedWatches(incidents), self._own
        )
        self.client = StrongClient(
            lease_clock,
            self._requests,
            self._watches,
            self._exists,
            quorum_monitor,
            self._candidates,
            self._check,
            least_wait_s,
            incidents,
            self._host_of,
        )
        channel.listen(Service.STRONG, self._receive_from)
        channel.on_lost.append(self._session_lost)
        access.on_policy.append(self._policy_changed)

    # -- members of the group ------------------------------------------------------------------------------------------

    @property
    def replica(self) -> RaftReplica | None:
        """The replica that answers clients on this node, or None if it runs none."""
        primary = self._host.primary
        return primary.lifecycle.replica if primary is not None else None

    @property
    def member(self) -> str:
        """The name of ``replica`` in the group, or else this node's."""
        primary = self._host.primary
        return primary.name if primary is not None else self._own

    @property
    def _group_id(self) -> bytes:
        primary = self._host.primary
        return primary.lifecycle.group_id if primary is not None else b""

    @property
    def lifecycles(self) -> dict[str, ReplicaLifecycle]:
        """The replicas that this node runs, by member."""
        return {name: hosted.lifecycle for name, hosted in self._host.hosted.items()}

    def _replica_changed(self) -> None:
        self._timers.wake()
        self._reconcile_at = 0.0
        self._announce_replicas()

    def _announce_replicas(self) -> None:
        replicas = self._host.names
        part = self.part if self.replica is None else StrongPart.MEMBER
        group_id = self._group_id
        if (replicas, part, group_id) != self._announced_replicas:
            self._announced_replicas = replicas, part, group_id
            self._announce(replicas=replicas, strong=part, strong_group=group_id)

    async def _responds(self, node_id: str) -> bool:
        """Whether a node's event loop answers. Its heartbeats continue while that is blocked."""
        with suppress(NetworkError):
            await self._requests.ask(DescribeGroup, TIMEOUT_S, node_id)
            return True
        return False

    def _host_of(self, member: str) -> str:
        return self._own if member in self._host.names else self._placement.current.host_of(member)

    def members(self) -> list[str]:
        """The nodes that may know the leader. If there are none, ask a node to create the store."""
        hosts = dict.fromkeys(map(self._host_of, self._quorum_monitor.members_up()))
        found = [name for name in hosts if name != self._own]
        if self.replica is not None:
            return [self._own, *found]
        if not found:
            self._seek_founder()
        return found

    def _keys_of(self, lease: int) -> list[str]:
        return self.replica.store.keys_of(lease) if self.replica is not None else []

    def _exists(self) -> bool:
        return self.replica is not None or bool(self._placement.current.member_records())

    def _may_hold(self, member: str) -> bool:
        return self._access.may_replicate_state(self._host_of(member))

    def _candidates(self) -> list[AvailableNode]:
        """The members and nodes that are up, and to which an operator may give a vote."""
        nodes = self._available_of(self._placement.current.possible_members())
        return [node for node in nodes if self._may_hold(node.name)]

    def _available(self) -> list[AvailableNode]:
        """Those from which the leader chooses: one for each machine, and in a large mesh only the best."""
        placement = self._placement.current
        if not self._host.hosted and len(placement.nodes) > SHORTLIST:
            # This node cannot become the leader before it has a replica, so it need not follow the other candidates.
            return self._available_of(placement.member_records())
        replica = self.replica
        members = replica.status().configuration.members if replica is not None else ()
        voters = self._quorum_monitor.voters
        inputs = list(placement.involved.values()), voters, members, self._voter_plan
        is_due = len(placement.nodes) <= SHORTLIST or self._clock() >= self._shortlisted_at + SHORTLIST_S
        if inputs != self._available_inputs or (is_due and self._placement.version != self._available_version):
            self._available_inputs = inputs
            self._available_version = self._placement.version
            self._shortlisted_at = self._clock()
            records = placement.candidates(voters, members, self._voter_plan, self._access.may_replicate_state)
            pinned = {*voters, *members, *placement.hosts}
            self._available_nodes = shortlist(self._available_of(records), pinned, self._voter_plan, self._may_hold)
        return self._available_nodes

    def _available_of(self, records: Sequence[NodeRecord]) -> list[AvailableNode]:
        return available_nodes(records, self._quorum_monitor.voters, self._is_direct)

    def _is_direct(self, member: str) -> bool:
        node_id = self._host_of(member)
        return node_id == self._own or bool(self._registry.table.direct_address_of(node_id))

    def _is_relayed(self, member: str) -> bool:
        return bool(self._registry.table.address_of(self._host_of(member))) and not self._is_direct(member)

    # -- the store's absence -------------------------------------------------------------------------------------------

    @property
    def has_majority(self) -> bool | None:
        """See ``MeshStatus``."""
        return self._quorum_monitor.has_majority

    def why_not_voting(self, *, has_leader: bool) -> str:
        """See ``QuorumMonitor.why_not_voting``."""
        return self._quorum_monitor.why_not_voting(has_leader=has_leader)

    def _send_check(self) -> asyncio.Future[bytes]:
        return self._requests.ask_who_leads(max(TIMEOUT_S, self._least_wait_s))

    def _check(self, txn: Txn) -> None:
        """Raises ``Refused``. Every node reads where shared state is placed, so that does not count as a use."""
        self._access_check.check(txn)
        self._timers.wake()
        self._is_used = self._is_used or any(need != PLACING for need in needs_of(txn))

    def _seek_founder(self) -> None:
        """Ask the node that is likeliest to stay to create the store. If it does not, ask the next one.

        If no node can create it, ask all others in turn: they may know members that this node cannot reach. Workers
        leave both to their supervisor: if they asked each other, a slow start would connect every pair of them.
        """
        now = self._clock()
        if now < self._seek_at or not self._has_met():
            return
        self._seek_at = now + SEEK_S
        others = [each for each in self._registry.records_up() if not (each.client or _is_worker(each))]
        able = [each for each in others if each.strong is StrongPart.FOUNDER]
        asked = able or [each for each in others if each.node_id != self._own and not self._quorum_monitor.known]
        if asked:
            asked.sort(key=lambda record: (AvailableNode.of(record).rank, record.incarnation))
            self._send(asked[self._sought % len(asked)].node_id, ManageGroup(BOOTSTRAP_TICKET, GroupAction.FOUND))
            self._sought += 1

    # -- messages ------------------------------------------------------------------------------------------------------

    def _send(self, node_id: str, message: StrongMessage) -> None:
        self._timers.wake()
        if node_id == self._own and isinstance(message, QUEUED):
            self._receive(node_id, message)  # these are only queued: nobody is called back in this tick of the loop
        elif node_id == self._own:
            self._loop.call_soon(self._receive, node_id, message)
        else:
            # changes must arrive in order, or some would be missed
            stream = message.watch if isinstance(message, KeyEvents | WatchBroken) else 0
            self._channel.send(node_id, Service.STRONG, encode_strong(message), is_urgent=True, stream=stream)

    def _receive_from(self, node_id: str, payload: bytes) -> None:
        message = decode_strong(payload)
        if isinstance(message, ANSWERS) or self._access_check.is_allowed(node_id, message):
            self._receive(node_id, message)
        else:
            self._refuse(node_id, message)

    def _receive(self, node_id: str, message: StrongMessage) -> None:
        if isinstance(message, ANSWERS):
            self._receive_answer(node_id, message)
        elif isinstance(message, MemberDamaged | Readmit):
            self._host.receive(node_id, MemberMessage(node_id, self._own, Service.STRONG, encode_strong(message)))
        elif (primary := self._host.primary) is not None:
            self._serve(node_id, message, primary)
        else:
            self._answer_as_non_member(node_id, message)

    def _serve(self, node_id: str, message: StrongMessage, primary: HostedReplica) -> None:
        reply: Reply = partial(self._answer, node_id)
        if isinstance(message, RenewLeases):
            message = self._access_check.renewable(node_id, message)
        elif isinstance(message, SubmitCommands | SubmitReads) and (node_id != self._own or message.flow != MAY_DEFER):
            reply = partial(send_results, self._channel, node_id, message.flow, reply)
        elif isinstance(message, WatchKeys) and node_id != self._own:
            cancel = partial(primary.server.receive, node_id, CancelWatch(message.watch), reply)
            reply = WatchSender(self._channel, node_id, reply, cancel).send
        for other in self._host.hosted.values():
            if other is primary or other.lifecycle.replica is None:
                continue
            if isinstance(message, WatchKeys | CancelWatch):  # the other may have been the primary before
                other.server.receive(node_id, CancelWatch(message.watch), reply)
            elif isinstance(message, ManageGroup) and message.action is GroupAction.SNAPSHOT:
                other.lifecycle.replica.store_snapshot()
        primary.server.receive(node_id, message, reply)

    def _answer(self, node_id: str, message: StrongMessage) -> None:
        if isinstance(message, NotLeader):
            failure = self.replica.failure if self.replica is not None else ""
            if failure and self._knows_refusals(node_id):
                self._send(node_id, StrongRefused(WRITE_FAILED, failure))
            if message.leader:  # the client needs a node to ask
                message = replace(message, leader=self._host_of(message.leader))
        elif isinstance(message, CommandResults | LeasesRenewed) and (replica := self.replica) is not None:
            usage, record = self.client.budget.assess(replica.store)
            # A leader that has results has applied its whole log, so the size is current.
            if record is not None and isinstance(message, CommandResults):
                replica.pending.propose([encode_command(Txn((), (record,)))], lambda _results: None)
            message = replace(message, usage=(usage.used_bytes, usage.limit_bytes))
        self._send(node_id, message)

    def _knows_refusals(self, node_id: str) -> bool:
        return node_id in self._placement.current.up and self._registry.table.supports_policies(node_id)

    def _answer_as_non_member(self, node_id: str, message: StrongMessage) -> None:
        if isinstance(message, ManageGroup) and message.action is GroupAction.FOUND:
            self._asked_to_bootstrap(node_id)
        elif isinstance(message, WatchKeys):
            self._send(node_id, WatchBroken(message.watch, 0))
        elif isinstance(message, DescribeGroup):
            self._send(node_id, NotLeader(message.ticket, "", list(self._quorum_monitor.known)))
        elif isinstance(message, SubmitCommands | SubmitReads | RenewLeases | ManageGroup):
            self._send(node_id, NotLeader(message.ticket, "", []))

    def _refuse(self, node_id: str, message: StrongMessage) -> None:
        """Answer with the reason, or that it is not known yet, as far as the sender supports such answers."""
        if isinstance(message, WatchKeys):
            self._send(node_id, WatchBroken(message.watch, 0))
        elif isinstance(message, SubmitCommands | SubmitReads | ManageGroup):
            if self._access_check.is_allowed(node_id, message) is None:
                self._send(node_id, NotLeader(message.ticket, "", []))
            elif self._knows_refusals(node_id):
                self._send(node_id, StrongRefused(message.ticket, self._access_check.explain(node_id, message)))

    def _policy_changed(self) -> None:
        """End all watches, because some nodes may no longer read the keys. They ask again, and are refused."""
        for hosted in self._host.hosted.values():
            for node_id in hosted.server.watchers:
                hosted.server.node_lost(node_id, partial(self._send, node_id))
        self.client.rights_changed()
        if self.replica is not None:
            self._access.count_replica_refusal()

    def _reconcile_own_copy(self) -> None:
        names = self._host.names
        if names and not self._is_leaving and not self._access.may_replicate_state(self._own):
            if self._erasing is None or self._erasing.done():
                erasing = self._erase_when_removed(self._host.hosted[names[0]])
                self._erasing = self._tasks.spawn(erasing, "leaving the Raft group")
        else:
            self._incidents.end(IncidentKind.FORBIDDEN_STATE_KEPT, source=STRONG_STORE)

    async def _erase_when_removed(self, hosted: HostedReplica) -> None:
        """Delete this node's copy, which the policy forbids, once another leader has committed a group without it."""
        late_at = self._clock() + ERASE_LATE_S
        removed_at = None
        while hosted.name in self._host.names and not self._access.may_replicate_state(self._own):
            with suppress(NetworkError):
                status = await self.client.status(max(TIMEOUT_S, self._least_wait_s))
                members = [each.node_id for each in (*status.voters, *status.learners)]
                if status.role != "leader" or hosted.name in (status.leader, *members):
                    removed_at = None
                else:
                    if removed_at is None or removed_at[0] != status.term:
                        removed_at = status.term, status.last_index
                    if status.commit_index >= removed_at[1] and not self._access.may_replicate_state(self._own):
                        await hosted.lifecycle.erase()
                        late_at = self._clock() + ERASE_S  # if that has failed
            if self._clock() >= late_at:
                reason = (
                    "the policy does not allow this node to hold a replica of the Raft store, but the store cannot "
                    "run without this replica yet: start a node that the policy allows to read and write all keys"
                )
                self._incidents.begin(IncidentKind.FORBIDDEN_STATE_KEPT, source=STRONG_STORE, reason=reason)
            await asyncio.sleep(ERASE_S)

    def _receive_answer(self, node_id: str, message: StrongMessage) -> None:
        if isinstance(message, NotLeader) and not message.leader:
            for member in self._placement.current.members_on(node_id):
                self._quorum_monitor.hear(member, message.voters)
        elif isinstance(message, CommandResults):
            self._quorum_monitor.answered()
        if isinstance(message, CommandResults | LeasesRenewed) and not self._is_leaving:
            self.client.budget.update(StoreUsage(*message.usage))
        self._requests.receive(node_id, message)
        self._watches.receive(node_id, message)

    def _session_lost(self, node_id: str) -> None:
        """Handle the end of a session with a node, which normally means that the node has restarted."""
        self._incidents.end(IncidentKind.STRONG_STORE_DIFFERS, source=node_id)
        self._host.node_changed(node_id)
        self._requests.node_restarted(node_id)
        self._watches.node_lost(node_id)
        is_up = node_id in self._placement.current.up
        for hosted in self._host.hosted.values():
            hosted.server.node_lost(node_id, partial(self._send, node_id) if is_up else lambda message: None)

    def disconnected(self, node_id: str) -> None:
        """Handle a broken connection to a node, whose process may have ended."""
        self._requests.node_lost(node_id)
        self._watches.node_lost(node_id)
        self._host.node_lost(node_id)

    def session_began(self, node_id: str) -> None:
        """Forget how far a member's log was: its new process may have an older disk.

        ``disconnected`` is not enough, because a goodbye can end a link before its connection breaks.
        """
        self._host.node_lost(node_id, only_if_matched=True)

    # -- becoming a member ---------------------------------------------------------------------------------------------

    @property
    def part(self) -> StrongPart:
        """This node's role in the Raft store when it starts."""
        can_found = self._settings.founder is not None and self._settings.storage is not None
        return StrongPart.FOUNDER if can_found else StrongPart.NONE

    def start(self) -> None:
        """Continue as a member if this node was one before."""
        self._quorum_monitor.start()
        self._host.start()

    def _asked_to_bootstrap(self, node_id: str) -> None:
        """Create the group if this node can. Otherwise answer with the known members, if there are any."""
        if self._settings.founder is not None:
            is_busy = self._founding is not None and not self._founding.done()
            if self._has_met() and not is_busy and not self._is_leaving:  # the others may have the store
                founding = self._bootstrap_group(self._settings.founder, node_id)
                self._founding = self._tasks.spawn(founding, "creating the Raft store")
        elif known := self._quorum_monitor.known:
            self._send(node_id, NotLeader(BOOTSTRAP_TICKET, "", list(known)))

    async def _bootstrap_group(self, founder: Callable[[], tuple[bytes, str]], asked_by: str) -> None:
        """Create the group if this node is its founder. If the founder is gone, answer with its name."""
        try:
            group_id, name = await in_thread(founder)
            hosted = self._host.take_to_found(name)
        except KeystoreError as error:
            reason = f"this node cannot hold the Raft store: {error}"
            self._incidents.begin(IncidentKind.STRONG_FAILED, source=str(self._settings.storage), reason=reason)
            return
        if hosted is not None:
            hosted.lifecycle.begin(self._bootstrap_member(hosted, group_id, asked_by))
        elif not self._may_return(name) and self._clock() - self._began_at > MEETING_S:
            if not self._quorum_monitor.known:  # else the store's absence is reported, with the present voters
                reason = f"no node with a replica of the Raft store is reachable: start {name}, which created the store"
                reason = f"{reason}, or another node that has a replica"
                self._incidents.begin(IncidentKind.STRONG_FOUNDER_ABSENT, source=name, reason=reason)
                self._absent_founder = name
            self._send(asked_by, NotLeader(BOOTSTRAP_TICKET, "", list(self._quorum_monitor.known or [name])))

    def _may_return(self, founder: str) -> bool:
        return self._quorum_monitor.is_up(founder) or self._host.is_stored(founder)

    async def _bootstrap_member(self, hosted: HostedReplica, group_id: bytes, asked_by: str) -> None:
        is_member = await hosted.lifecycle.bootstrap(group_id)
        known = self._quorum_monitor.known
        if not is_member and known:
            self._send(asked_by, NotLeader(BOOTSTRAP_TICKET, "", list(known)))

    # -- choosing the members ------------------------------------------------------------------------------------------

    def handle_timeout(self, now: float) -> float:
        """Returns when to call this again."""
        has_requests = self._requests.handle_timeout(now)
        is_idle = not (has_requests or self._is_used or self._host.hosted or self._host.is_waiting)
        idle_s = IDLE_RECONCILE_S * self._registry.table.count() * self._timers.polling_scale
        later_s = max(0.0, idle_s - RECONCILE_S) if is_idle else 0.0
        if now >= self._reconcile_at + later_s:
            self._reconcile_at = now + RECONCILE_S
            if not self._reconcile(now) and not has_requests:
                return inf
            if now >= self._resting_from and not has_requests:
                expiries = (hosted.server.next_expiry() for hosted in self._host.hosted.values())
                return earliest(self._timers.next_idle_check(now, RESTING_INTERVALS), *expiries)
        return now if has_requests else self._reconcile_at + later_s

    def _reconcile(self, now: float) -> bool:
        """Returns whether the next call is needed even if nothing happens until then."""
        available = self._available()
        self._host.reconcile(now, [node.name for node in available])
        if not self._is_leaving:
            self._announce_replicas()
        self._reconcile_own_copy()
        replica = self.replica
        status = replica.status() if replica is not None else None
        is_opening = any(hosted.lifecycle.is_opening for hosted in self._host.hosted.values())
        if self._quorum_monitor.reconcile(now, status, self.member, is_opening=is_opening):
            self._timers.wake()  # others ask whether there is a majority
        self.client.report_absence(self._incidents, is_quiet=not self._is_used and replica is None)
        if self._absent_founder and (self._exists() or self._quorum_monitor.is_up(self._absent_founder)):
            self._incidents.end(IncidentKind.STRONG_FOUNDER_ABSENT, source=self._absent_founder)
            self._absent_founder = ""
        self._requests.reconcile()
        self._watches.update_leaders(self._leaders_for_watches())
        has_unconfirmed = self._watches.reconcile()
        self._planner.see(now, available, status.configuration.voters if status is not None else ())
        self._report_differing_counts()
        self._announce_voters(status.configuration if status is not None and status.leader == self.member else None)
        self._announce_relayed_members()
        is_pending = has_unconfirmed or self._host.is_waiting or len(self._host.hosted) > 1
        self._plan_rest(now, None if is_pending or len(available) > 1 else status)
        if replica is None:
            return (
                has_unconfirmed
                or self._host.is_waiting
                or bool(self._host.names)
                or bool(self._incidents.sources(IncidentKind.STRONG_DAMAGED))
            )
        for hosted in self._host.hosted.values():
            if hosted.lifecycle.replica is not None:
                hosted.server.handle_timeout(now)
        if replica.is_leader:
            self._reconcile_members(now, replica)
            usage, _ = self.client.budget.assess(replica.store)
            self.client.budget.update(usage)
        else:
            self._host.damaged.clear()  # another leader may readmit them; members that are still damaged ask again
        return True

    def _leaders_for_watches(self) -> list[str]:
        placement = self._placement.current
        if len(placement.up) > MAX_NODES_WATCHING_LEADER:
            return []
        return [placement.host_of(record.node_id) for record in placement.member_records() if record.voters]

    def _plan_rest(self, now: float, status: RaftStatus | None) -> None:
        """A leader that has no other member, and no recent write, needs no timer except for its leases."""
        if status is None or status.leader != self.member or status.peers:
            self._resting_from = inf
        elif self._resting_from == inf or status.last_index != self._resting_index:
            self._resting_from = now + REST_AFTER_S
            self._resting_index = status.last_index

    def _announce_voters(self, led: Configuration | None) -> None:
        """The leader names the voters in its record, so that all nodes know whom to miss."""
        voters = (led.outgoing or led.voters) if led is not None else ()
        if self._placement.current.has_earlier_versions:  # they would miss a voter that has no node of its name
            voters = tuple(map(self._host_of, voters))
        if voters != self._announced and not self._is_leaving:
            self._announced = voters
            self._announce(voters=voters)

    def _announce_relayed_members(self) -> None:
        """Tell the leader which members this one cannot dial, so that it knows which voters are behind a NAT."""
        members = self._placement.current.member_records()
        relayed = relayed_members(members, self._is_relayed) if self.replica is not None else ()
        if relayed != self._announced_relayed and not self._is_leaving:
            self._announced_relayed = relayed
            self._announce(relayed_members=relayed)

    def _report_differing_counts(self) -> None:
        count, name = self._planner.requested_count
        record = self._placement.current.nodes.get(self._own)
        own = record.voter_count if record is not None else 0
        if own in (0, count) or not self._quorum_monitor.is_up(name):
            self._incidents.end(IncidentKind.STRONG_VOTERS_DIFFER, source="")
        else:
            reason = (
                f"this node is configured for {own} Raft voters, but {name} for {count}, and that setting takes "
                "precedence: give all nodes the same voter count"
            )
            self._incidents.begin(IncidentKind.STRONG_VOTERS_DIFFER, source="", reason=reason)

    def _reconcile_members(self, now: float, replica: RaftReplica, successors: Sequence[str] | None = None) -> None:
        """As the leader, make the next change towards the members that the group should have."""
        if replica.is_behind:
            return
        status = replica.status()
        voter_plan = _voter_plan_in(replica)
        self._voter_plan = voter_plan
        if not status.configuration.is_joint:
            self._readmit(status)
        available = self._available()
        is_ready = {peer.name: peer.is_ready_to_vote for peer in status.peers}
        unfit = [*self._host.damaged, *(node.name for node in available if not self._may_hold(node.name))]
        plan = self._planner.plan_next(now, status.configuration, available, is_ready, unfit, voter_plan, successors)
        if (past_voters := self._planner.past_voters(voter_plan.past_voters)) != voter_plan.past_voters:
            command = encode_command(Txn((), (Put(PAST_VOTERS_KEY, " ".join(past_voters).encode()),)))
            replica.pending.propose([command], lambda _results: None)
        if plan is None:
            return
        result, effects = replica.machine.change(now, plan.voters, plan.learners)
        if result is ChangeResult.STARTED:
            logger.info("the Raft voters are changing to %s, and the learners to %s", plan.voters, plan.learners)
        replica.perform(effects)

    def _readmit(self, status: RaftStatus) -> None:
        """Notify nodes with damaged files that they are out of the group, so that they start with empty ones."""
        for name in [name for name in self._host.damaged if name not in status.configuration.members]:
            del self._host.damaged[name]
            self._host.send(status.leader, name, Service.STRONG, encode_strong(Readmit(self._group_id, status.term)))

    # -- leaving -------------------------------------------------------------------------------------------------------

    async def leave(self) -> bool:
        """Stop running replicas. Returns whether other machines have votes.

        If no other node of this machine takes over, and the remaining voters would be no majority, the member first
        gives up its vote.
        """
        replica = self.replica
        member = self.member
        if replica is not None and member in replica.status().configuration.electorate:
            wait_s = max(GIVE_UP_VOTE_S, self._least_wait_s)
            with suppress(NetworkError, TimeoutError):
                async with asyncio.timeout(wait_s):
                    if not await self._has_heir(member):
                        await self._give_up_vote(replica, member, wait_s)
        elif replica is not None or self._host.has_siblings:
            self._announce(voter_preference=VoterPreference.NO_VOTE)  # a vote that it gets now would be lost with it
        is_sole_voter = replica is not None and replica.status().configuration.voters == (member,)
        self._is_leaving = True
        await self._host.leave()
        return not is_sole_voter

    async def _has_heir(self, member: str) -> bool:
        if self._host.has_heir(member) and self.successors():
            await asyncio.sleep(HESITATION_S)  # the whole machine may be shutting down
        return self._host.has_heir(member)

    async def _give_up_vote(self, replica: RaftReplica, member: str, wait_s: float) -> None:
        """Leave the voters if the others need that: if they would be no majority, counting without those that leave."""
        voters = list(replica.status().configuration.electorate)
        if not self.successors():
            return
        if len(voters) > 1:
            incarnation = str(self._settings.incarnation).encode()
            await StrongValue(self.client, f"{LEAVING_PREFIX}{member}", wait_s).put(incarnation, ttl_s=LEAVING_S)
        hesitates_until = self._clock() + HESITATION_S
        while member in voters:
            leaving = [member, *await self._leaving_members(wait_s)]
            staying = [name for name in self._trusted_successors(replica, voters) if name not in leaving]
            if not staying or sum(name in voters for name in staying) > len(voters) // 2:
                return
            if not set(staying).issubset(voters) and self._clock() < hesitates_until:
                await asyncio.sleep(hesitates_until - self._clock())
            elif replica.is_leader:
                self._host.damaged.update(dict.fromkeys(leaving))  # they are removed as soon as the others can vote
                self._reconcile_members(self._clock(), replica, staying)
            elif leader := replica.status().leader:
                notice = MemberDamaged(self._group_id)  # the leader removes such a member at once
                self._host.send(member, leader, Service.STRONG, encode_strong(notice))
            await asyncio.sleep(GIVE_UP_STEP_S)
            voters = [voter.node_id for voter in (await self.client.status(wait_s)).voters]

    async def _leaving_members(self, wait_s: float) -> list[str]:
        """The members that have announced their shutdown, and have not restarted since."""
        items, _ = await self.client.items(LEAVING_PREFIX, wait_s)
        announced = {item.key.removeprefix(LEAVING_PREFIX): item.value for item in items}
        for record in self._placement.current.member_records():
            incarnation = announced.get(record.node_id) or b""  # earlier versions announce none
            if incarnation.isdigit() and int(incarnation) < record.incarnation:
                del announced[record.node_id]
        return list(announced)

    def _trusted_successors(self, replica: RaftReplica, voters: Sequence[str]) -> list[str]:
        available = self._available()
        successors = self.successors()
        own = AvailableNode.of(self._placement.current.up[self._own])
        own = next((node for node in available if node.name == self.member), own._replace(name=self.member))
        others = [node for node in available if node.name in successors]
        return self._planner.trusted_successors(self._clock(), own, others, voters, _voter_plan_in(replica))

    def successors(self) -> list[str]:
        """The nodes that could hold the store without this one."""
        return [node.name for node in self._available() if self._host_of(node.name) != self._own]

    async def close(self, error: NetworkError) -> None:
        """Leave the group, and close the file for the next start."""
        await self._tasks.close()
        await self.client.close(error)
        await self._quorum_monitor.close()
        self._is_leaving = True
        await self._host.close()
        await self.client.budget.close()


def _is_worker(record: NodeRecord) -> bool:
    return record.voter_preference == VoterPreference.NO_VOTE and is_worker_node(record.node_id)


def _voter_plan_in(replica: RaftReplica) -> VoterPlan:
    (found,) = replica.store.read((Range(VOTERS_PREFIX),)).answers
    return VoterPlan.of(found.items if isinstance(found, ReadResult) else ())
