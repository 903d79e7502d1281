"""Which nodes form the Raft group: founding it, choosing its members, announcing them, and leaving it.

``StrongService`` creates the objects that do this work, and calls them on the event loop's thread. A *member* is a
replica, which any node of its machine may run (see ``placement``). The rules for choosing members are in ``voters``.

A member is a *voter*, or a *learner* that only receives the log. The classes share these collaborators:

- ``ReplicaHost`` runs this node's replicas. Its ``host_of`` maps a member's name to the node that runs it.
- ``QuorumMonitor`` tracks which members are up.
- A node's *record* is what it announces about itself to the mesh. The *placement* is derived from all records.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from math import inf
from typing import Final, NamedTuple, Protocol, Unpack

from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.model import is_worker_node
from zmesh.base.process.tasks import Tasks
from zmesh.base.process.threads import in_thread
from zmesh.base.records import NodeRecord, RecordChanges, StrongPart, VoterPreference
from zmesh.errors import KeystoreError, NetworkError
from zmesh.registry.registry import Registry
from zmesh.security.policy.enforcer import AccessControl, machine_of
from zmesh.state.api.strong_keys import StrongValue
from zmesh.state.api.timeouts import TIMEOUT_S
from zmesh.state.channel import Service
from zmesh.state.protocol.kv_codec import (
    GroupAction,
    ManageGroup,
    MemberDamaged,
    NotLeader,
    Readmit,
    StrongMessage,
    encode_command,
    encode_strong,
)
from zmesh.state.protocol.kv_store import KeyValue, Put, Range, ReadResult, Txn
from zmesh.state.protocol.raft.messages import ChangeResult, Configuration, RaftStatus
from zmesh.state.strong.availability import MEETING_S, QuorumMonitor
from zmesh.state.strong.client.store import StrongClient
from zmesh.state.strong.hosting import HostedReplica, ReplicaHost
from zmesh.state.strong.placement import PlacementCache, ReplicaPlacement
from zmesh.state.strong.replica import RaftReplica
from zmesh.state.strong.replica_lifecycle import ReplicaSettings
from zmesh.state.strong.store import StrongStatus
from zmesh.state.strong.voters import (
    PAST_VOTERS_KEY,
    SHORTLIST_SIZE,
    VOTERS_PREFIX,
    AvailableNode,
    VoterPlanner,
    VoterRecords,
    available_nodes,
    relayed_members,
    shortlist,
)

logger = logging.getLogger("zmesh.strong")

# A large mesh changes all the time. So when nodes without a replica change, the list of candidates is recomputed at
# most once in this time.
SHORTLIST_REFRESH_S: Final = 2.0
# Every request to create the store has this request id.
BOOTSTRAP_REQUEST_ID: Final = 0
# Requests to create the store are sent at this interval.
BOOTSTRAP_RETRY_S: Final = 0.5
# If the remaining voters would have no majority, a voter that shuts down tries for ``GIVE_UP_VOTE_S`` to hand its vote
# over. It checks the progress every ``GIVE_UP_STEP_S``.
GIVE_UP_VOTE_S: Final = 3.0
GIVE_UP_STEP_S: Final = 0.02
# A leaving voter first waits for two heartbeats. Nodes that are being stopped at the same time can then announce that
# they do not want the vote.
OTHER_SHUTDOWNS_WAIT_S: Final = 0.5
# A leaving voter waits this long before it releases its replica to a sibling, since the machine may be shutting down.
MACHINE_SHUTDOWN_WAIT_S: Final = 0.2
# It then waits at most this long for the sibling to take the lock, because the sibling may be blocked.
TAKE_OVER_S: Final = 0.8
# A node that may not hold the store asks at this interval whether the group still needs it.
ERASE_S: Final = 1.0
# If that node still has its replica after this time, it reports an incident, whose source is ``STRONG_STORE``.
ERASE_LATE_S: Final = 30.0
STRONG_STORE: Final = "Raft store"
# A voter announces its shutdown in a key with this prefix and its name. The value is its incarnation.
LEAVING_PREFIX: Final = "~leaving-store/"
# That key expires after this time, by which the other nodes have noticed that the voter is gone.
LEAVING_S: Final = 10.0


class Announce(Protocol):
    """Changes this node's record."""

    def __call__(self, **changes: Unpack[RecordChanges]) -> None: ...


class GroupFounder:
    """Creates the Raft group when the store is first used, or asks another node to.

    Only the nodes of the machine that created the mesh may *found*, or bootstrap, the group. They announce the role
    ``FOUNDER``, and have the function ``settings.founder``. It returns the group's id and the name of *the* founder:
    the first node that called it. So two nodes cannot found two groups. A founder that is gone is reported as absent.

    For example, a and a/2 run on that machine, and b needs the store. b calls ``request_bootstrap``, and the request
    reaches ``receive_bootstrap_request`` on a, which becomes the founder and creates the group. If a/2 is asked as
    well, it reads a's name, and leaves the work to a.
    """

    def __init__(
        self,
        settings: ReplicaSettings,
        host: ReplicaHost,
        registry: Registry,
        quorum_monitor: QuorumMonitor,
        has_met_peers: Callable[[], bool],
        send: Callable[[str, StrongMessage], object],
        clock: Callable[[], float],
        incidents: IncidentLog,
        tasks: Tasks,
    ) -> None:
        self._settings = settings
        self._host = host
        self._registry = registry
        self._quorum_monitor = quorum_monitor
        # The callback tells whether this node has met the nodes that it expects, or has waited long enough for them.
        self._has_met_peers = has_met_peers
        self._send = send
        self._clock = clock
        self._incidents = incidents
        self._tasks = tasks
        self._began_at = clock()
        self.next_request_at = 0.0
        self._requests_sent = 0
        self._founding: asyncio.Task[None] | None = None
        # This has the founder's name while its absence is reported.
        self._absent_founder = ""

    # -- on the node that needs the store ------------------------------------------------------------------------------

    def request_bootstrap(self) -> None:
        """Ask the node that is likeliest to stay to create the store. If it does not, ask the next one."""
        now = self._clock()
        if now < self.next_request_at or not self._has_met_peers():
            return
        self.next_request_at = now + BOOTSTRAP_RETRY_S
        candidates = self._nodes_to_ask()
        if not candidates:
            return

        candidates.sort(key=lambda record: (AvailableNode.of(record).rank, record.incarnation))
        target = candidates[self._requests_sent % len(candidates)]
        self._send(target.node_id, ManageGroup(BOOTSTRAP_REQUEST_ID, GroupAction.FOUND))
        self._requests_sent += 1

    def _nodes_to_ask(self) -> list[NodeRecord]:
        # A worker's supervisor answers for it. If workers asked each other, a slow start would connect every pair.
        nodes = [record for record in self._registry.records_up() if not (record.client or _is_worker(record))]
        founders = [record for record in nodes if record.strong is StrongPart.FOUNDER]
        if founders:
            return founders
        if self._quorum_monitor.voters_or_members:
            return []
        # No node can create the store, but any other may know members that this node cannot reach.
        return [record for record in nodes if record.node_id != self._settings.own]

    # -- on the node that is asked -------------------------------------------------------------------------------------

    def receive_bootstrap_request(self, asked_by: str) -> None:
        """Create the group if this node can. Otherwise answer with the known members, if there are any."""
        if self._settings.founder is not None:
            is_busy = self._founding is not None and not self._founding.done()
            # This node must meet the others first, because they may already have the store.
            if self._has_met_peers() and not is_busy and not self._host.is_leaving:
                founding = self._create_if_founder(self._settings.founder, asked_by)
                self._founding = self._tasks.spawn(founding, "creating the Raft store")
        elif known := self._quorum_monitor.voters_or_members:
            self._redirect(asked_by, list(known))

    async def _create_if_founder(self, read_founder: Callable[[], tuple[bytes, str]], asked_by: str) -> None:
        """Create the group if this node is its founder. If the founder is gone, answer with its name.

        A node that has just started needs up to ``MEETING_S`` to meet the others, and reports no absence until then.
        """
        try:
            group_id, name = await in_thread(read_founder)
            # Lock the founder's replica. The result is None if this node must not create the group.
            hosted = self._host.lock_for_bootstrap(name)
        except KeystoreError as error:
            reason = f"this node cannot hold the Raft store: {error}"
            self._incidents.begin(IncidentKind.STRONG_FAILED, source=str(self._settings.storage), reason=reason)
            return
        if hosted is not None:
            hosted.lifecycle.open_in_background(self._create_or_open_replica(hosted, group_id, asked_by))
        elif not self._may_return(name) and self._clock() - self._began_at > MEETING_S:
            self._report_absent_founder(name, asked_by)

    async def _create_or_open_replica(self, hosted: HostedReplica, group_id: bytes, asked_by: str) -> None:
        has_lost_replica = not await hosted.lifecycle.bootstrap(group_id)
        known = self._quorum_monitor.voters_or_members
        if has_lost_replica and known:
            self._redirect(asked_by, list(known))

    def _redirect(self, asked_by: str, members: list[str]) -> None:
        """Tell the asking node to look for the store at ``members``, of which none is known to be the leader."""
        self._send(asked_by, NotLeader(BOOTSTRAP_REQUEST_ID, leader="", voters=members))

    def _report_absent_founder(self, name: str, asked_by: str) -> None:
        # If voters are known, the store's absence is reported with their names instead.
        if not self._quorum_monitor.voters_or_members:
            reason = (
                f"no node with a replica of the Raft store is reachable: start {name}, which created the store, "
                "or another node that has a replica"
            )
            self._incidents.begin(IncidentKind.STRONG_FOUNDER_ABSENT, source=name, reason=reason)
            self._absent_founder = name
        self._redirect(asked_by, list(self._quorum_monitor.voters_or_members or [name]))

    def _may_return(self, founder: str) -> bool:
        return self._quorum_monitor.is_up(founder) or self._host.rules.is_stored(founder)

    def reconcile(self) -> None:
        """End the report of an absent founder once it is back, or the store exists."""
        if self._absent_founder and (self._host.knows_members() or self._quorum_monitor.is_up(self._absent_founder)):
            self._incidents.end(IncidentKind.STRONG_FOUNDER_ABSENT, source=self._absent_founder)
            self._absent_founder = ""


class _ShortlistBasis(NamedTuple):
    """From what, and when, the cached result of ``MemberSelector.available`` was computed."""

    group_state: object = None
    placement_version: int = -1
    computed_at: float = -inf


class MemberSelector:
    """Tracks the nodes that could be members. On the leader, it makes the changes that ``VoterPlanner`` proposes.

    For example, the nodes a, a/2, b and c run on three machines. This node is a, and c is a script that has just begun:

    | method                 | result       | purpose                                          |
    |------------------------|--------------|--------------------------------------------------|
    | ``eligible_nodes``     | a, a/2, b, c | an operator may give any of them a vote          |
    | ``available``          | a, b, c      | the leader chooses among one node per machine    |
    | ``successors``         | b, c         | they could hold the store without this node      |
    | ``trusted_successors`` | b            | it is likely to stay, so a may leave it the vote |
    """

    def __init__(
        self,
        own: str,
        planner: VoterPlanner,
        host: ReplicaHost,
        placement: PlacementCache,
        registry: Registry,
        quorum_monitor: QuorumMonitor,
        access: AccessControl,
        clock: Callable[[], float],
        incidents: IncidentLog,
    ) -> None:
        self._own = own
        self._planner = planner
        self._host = host
        self._placement = placement
        self._registry = registry
        self._quorum_monitor = quorum_monitor
        self._access = access
        self._clock = clock
        self._incidents = incidents
        # The past voters and the operators' choices were last read from the store as follows.
        self._voter_records = VoterRecords()
        self._shortlist: list[AvailableNode] = []
        self._shortlist_basis = _ShortlistBasis()

    def eligible_nodes(self) -> list[AvailableNode]:
        """The members and nodes that are up, and to which an operator may give a vote."""
        nodes = self._available_of(self._placement.current.possible_members())
        return [node for node in nodes if self._may_hold(node.name)]

    def available(self) -> list[AvailableNode]:
        """The nodes from which the leader chooses: one for each machine, and in a large mesh only the best."""
        placement = self._placement.current
        if not self._host.hosted and len(placement.nodes) > SHORTLIST_SIZE:
            # This node cannot become the leader before it has a replica, so it need not follow the other candidates.
            return self._available_of(placement.member_records())
        replica = self._host.replica
        members = replica.status().configuration.members if replica is not None else ()
        voters = self._quorum_monitor.voters
        # The *involved* nodes are those that announce a replica, the voters or a Raft group.
        group_state = list(placement.involved.values()), voters, members, self._voter_records

        # A change of the group refreshes the cache at once. Any other change of the mesh waits until a refresh is due.
        basis = self._shortlist_basis
        is_due = len(placement.nodes) <= SHORTLIST_SIZE or self._clock() >= basis.computed_at + SHORTLIST_REFRESH_S
        has_mesh_changed = self._placement.version != basis.placement_version
        has_group_changed = group_state != basis.group_state
        if has_group_changed or (is_due and has_mesh_changed):
            self._shortlist_basis = _ShortlistBasis(group_state, self._placement.version, self._clock())
            self._shortlist = self._compute_shortlist(voters, members)
        return self._shortlist

    def _compute_shortlist(self, voters: Sequence[str], members: Sequence[str]) -> list[AvailableNode]:
        placement = self._placement.current
        records = placement.candidates(voters, members, self._voter_records, self._access.may_replicate_state)
        pinned = {*voters, *members, *placement.hosts}
        return shortlist(self._available_of(records), pinned, self._voter_records, self._may_hold)

    def _available_of(self, records: Sequence[NodeRecord]) -> list[AvailableNode]:
        return available_nodes(records, self._quorum_monitor.voters, self._is_direct)

    def _may_hold(self, member: str) -> bool:
        return self._access.may_replicate_state(self._host.host_of(member))

    def _is_direct(self, member: str) -> bool:
        node_id = self._host.host_of(member)
        return node_id == self._own or bool(self._registry.table.direct_address_of(node_id))

    def is_relayed(self, member: str) -> bool:
        return bool(self._registry.table.address_of(self._host.host_of(member))) and not self._is_direct(member)

    def successors(self) -> list[str]:
        """The nodes that could hold the store without this one."""
        return [node.name for node in self.available() if self._host.host_of(node.name) != self._own]

    def trusted_successors(self, replica: RaftReplica, voters: Sequence[str], leaving: Sequence[str]) -> list[str]:
        """Return the nodes to which this one may leave its vote at shutdown. The members in ``leaving`` stop too."""
        available = self.available()
        leaving = [*leaving, *self._leaving_by_record(available)]
        successors = self.successors()
        own_member = self._own_member(available)
        others = [node for node in available if node.name in successors]
        # If a sibling takes this node's replica over, the vote is not lost, and so need not wait for another takeover.
        if not self._host.rules.other_hosts(own_member.name):
            others += self._next_hosts(others, leaving)
        listed_at = {node.name: self._placement.listed_at(self._host.host_of(node.name)) for node in others}
        records = _voter_records_in(replica)
        trusted = self._planner.trusted_successors(self._clock(), own_member, others, voters, records, listed_at)
        return [name for name in trusted if name not in leaving]

    def _next_hosts(self, candidates: Sequence[AvailableNode], leaving: Sequence[str]) -> list[AvailableNode]:
        """The siblings of those ``candidates`` that shut down. One of them is about to take the replica over."""
        machines = {
            machine_of(node.name)
            for node in candidates
            if node.name in leaving or node.voter_preference == VoterPreference.NO_VOTE
        }
        names = {node.name for node in candidates}
        siblings = [node for node in self.eligible_nodes() if machine_of(node.name) in machines]
        excluded = {*names, *self._leaving_by_record(siblings)}
        return [node for node in siblings if node.name not in excluded]

    def _leaving_by_record(self, nodes: Sequence[AvailableNode]) -> list[str]:
        """Those whose host's record says that it is leaving. A node that has not met the mesh has no other way."""
        records = {node.name: self._placement.current.up.get(self._host.host_of(node.name)) for node in nodes}
        return [name for name, record in records.items() if record is not None and record.is_leaving]

    def _own_member(self, available: Sequence[AvailableNode]) -> AvailableNode:
        """Describe the member that this node runs. If ``available`` omits it, this node's record stands in for it."""
        member = self._host.primary_name
        for node in available:
            if node.name == member:
                return node
        return AvailableNode.of(self._placement.current.up[self._own])._replace(name=member)

    def observe(self, now: float, available: Sequence[AvailableNode], status: RaftStatus | None) -> None:
        """Tell the planner which nodes are up, and report if this node is configured for another number of voters."""
        self._planner.update_nodes(now, available, status.configuration.voters if status is not None else ())
        count, requested_by = self._planner.requested_counts.largest
        record = self._placement.current.nodes.get(self._own)
        own_count = record.voter_count if record is not None else 0
        # A count of 0 means that this node has no such setting.
        if own_count in (0, count) or not self._quorum_monitor.is_up(requested_by):
            self._incidents.end(IncidentKind.STRONG_VOTERS_DIFFER, source="")
        else:
            reason = (
                f"this node is configured for {own_count} Raft voters, but {requested_by} for {count}, and that "
                "setting takes precedence: give all nodes the same voter count"
            )
            self._incidents.begin(IncidentKind.STRONG_VOTERS_DIFFER, source="", reason=reason)

    def change_members(self, now: float, replica: RaftReplica, successors: Sequence[str] | None = None) -> None:
        """As the leader, make the next change towards the members that the group should have.

        A leader that is shutting down passes ``successors``, the only nodes that may then get a vote.
        """
        if replica.is_behind:
            return
        status = replica.status()
        voter_records = _voter_records_in(replica)
        self._voter_records = voter_records
        if not status.configuration.is_joint:
            self._confirm_removals(status)
        available = self.available()
        is_ready = {peer.name: peer.is_ready_to_vote for peer in status.peers}
        must_leave = [
            *self._host.members_to_remove,
            *(node.name for node in available if not self._may_hold(node.name)),
        ]
        # No vote may pass to a member that is shutting down, because it may already have stopped its replica. Such a
        # member keeps its own vote for its return, unless the voters change anyway.
        leaving = _leaving_members(_items_in(replica, LEAVING_PREFIX), self._placement.current)
        leaving += self._leaving_by_record(available)
        is_removal_due = bool(must_leave)
        must_leave += [name for name in leaving if is_removal_due or name not in status.configuration.electorate]
        plan = self._planner.plan_next(
            now, status.configuration, available, is_ready, must_leave, voter_records, successors
        )

        # The past voters are kept in the store, so that the next leader prefers the same nodes.
        past_voters = self._planner.past_voters(voter_records.past_voters)
        if past_voters != voter_records.past_voters:
            command = encode_command(Txn((), (Put(PAST_VOTERS_KEY, " ".join(past_voters).encode()),)))
            replica.pending.propose([command], lambda _results: None)

        if plan is None:
            return
        result, effects = replica.machine.change(now, plan.voters, plan.learners)
        if result is ChangeResult.STARTED:
            logger.info("the Raft voters are changing to %s, and the learners to %s", plan.voters, plan.learners)
        replica.perform(effects)

    def _confirm_removals(self, status: RaftStatus) -> None:
        """Notify the ``members_to_remove`` that are out of the group. Damaged ones then start with empty files."""
        removed = [name for name in self._host.members_to_remove if name not in status.configuration.members]
        for name in removed:
            del self._host.members_to_remove[name]
            notice = Readmit(self._host.group_id, status.term)
            self._host.send(status.leader, name, Service.STRONG, encode_strong(notice))


class ReplicaAnnouncer:
    """Keeps this node's record up to date with its part in the store. It announces only what has changed."""

    def __init__(self, part: StrongPart, host: ReplicaHost, selector: MemberSelector, announce: Announce) -> None:
        """``part`` is the node's role while it runs no replica."""
        self._part = part
        self._host = host
        self._selector = selector
        self._announce = announce
        # These three values were announced last.
        self._replicas: tuple[tuple[str, ...], StrongPart, bytes] = (), part, b""
        self._voters: tuple[str, ...] = ()
        self._relayed: tuple[str, ...] = ()

    def announce_replicas(self) -> None:
        replicas = self._host.announced_names
        part = self._part if self._host.replica is None else StrongPart.MEMBER
        group_id = self._host.group_id
        if (replicas, part, group_id) != self._replicas:
            self._replicas = replicas, part, group_id
            self._announce(replicas=replicas, strong=part, strong_group=group_id)

    def announce_voters(self, led_group: Configuration | None) -> None:
        """Announce the voters of the group that this node leads, so that all nodes can tell when one is missing."""
        voters: tuple[str, ...] = ()
        if led_group is not None:
            # While the voters are changing, ``outgoing`` has the old ones, which stay announced until the end.
            voters = led_group.outgoing or led_group.voters
        if voters != self._voters and not self._host.is_leaving:
            self._voters = voters
            self._announce(voters=voters)

    def announce_relayed_members(self) -> None:
        """Tell the leader which members this one cannot dial, so that it knows which voters are behind a NAT."""
        members = self._host.placement.member_records()
        relayed = relayed_members(members, self._selector.is_relayed) if self._host.replica is not None else ()
        if relayed != self._relayed and not self._host.is_leaving:
            self._relayed = relayed
            self._announce(relayed_members=relayed)

    def decline_vote(self) -> None:
        self._announce(voter_preference=VoterPreference.NO_VOTE)


class GroupDeparture:
    """Takes this node out of the group at shutdown, in such a way that the store keeps its majority."""

    def __init__(
        self,
        settings: ReplicaSettings,
        host: ReplicaHost,
        selector: MemberSelector,
        announcer: ReplicaAnnouncer,
        client: StrongClient,
        least_wait_s: float,
        clock: Callable[[], float],
    ) -> None:
        self._incarnation = settings.incarnation
        self._host = host
        self._selector = selector
        self._announcer = announcer
        self._client = client
        self._least_wait_s = least_wait_s
        self._clock = clock
        # This node ran that voter when its shutdown began.
        self._former_member = ""

    def begin(self) -> None:
        """Let a learner decline votes at once, because its handlers may delay ``leave`` by the grace period."""
        replica = self._host.replica
        if replica is not None and self._host.primary_name not in replica.status().configuration.electorate:
            self._announcer.decline_vote()

    async def leave(self) -> bool:
        """Stop running replicas. Returns whether the store may continue without this node.

        If no other node of this machine takes over, and the remaining voters would be no majority, the member first
        gives up its vote.

        The *electorate* is all voters, both old and new during a change. *Siblings* are other nodes that use the same
        zmesh home directory.
        """
        wait_s = max(GIVE_UP_VOTE_S, self._least_wait_s)
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                # The sibling that has left a replica to this node relies on it from the moment that it took the lock.
                while self._host.is_taking_over:  # noqa: ASYNC110 - a thread opens the file
                    await asyncio.sleep(GIVE_UP_STEP_S)

        replica = self._host.replica
        member = self._host.primary_name
        may_continue = True
        if replica is not None and member in replica.status().configuration.electorate:
            self._former_member = member
            with suppress(NetworkError, TimeoutError):
                async with asyncio.timeout(wait_s):
                    is_taken_over = await self._pass_to_sibling(member)
                    replica = self._host.replica
                    if replica is not None and not is_taken_over:
                        may_continue = await self._give_up_vote(replica, member, wait_s)
        elif replica is not None or self._host.rules.has_siblings:
            # A vote that this node got now would be lost with it.
            self._announcer.decline_vote()
        is_sole_voter = replica is not None and replica.status().configuration.voters == (member,)
        await self._host.leave()
        return may_continue and not is_sole_voter

    def reconcile(self) -> None:
        """Once a sibling runs the voter that this node has left, keep that sibling from counting on this node in turn.

        Any earlier, the leader would take this node's refusal for the voter's, and remove the vote.
        """
        if self._former_member and self._host.is_leaving and self._host.is_run_elsewhere(self._former_member):
            self._former_member = ""
            self._announcer.decline_vote()

    async def _pass_to_sibling(self, member: str) -> bool:
        """Let another node of this machine take over the member's replica. Returns False if this node still runs it.

        The sibling may begin its own shutdown at any moment, and then takes nothing over. So if another machine could
        get the vote instead, this node stays until the sibling has the lock, and otherwise runs the replica again.
        """
        rules = self._host.rules
        if rules.has_replacement_host(member) and self._selector.successors():
            await asyncio.sleep(MACHINE_SHUTDOWN_WAIT_S)
        if not (rules.has_replacement_host(member) and self._selector.successors()):
            return rules.has_replacement_host(member)

        await self._host.leave()
        deadline = self._clock() + TAKE_OVER_S
        while self._host.replica is None:
            if rules.is_locked_by_sibling(member):
                return True
            if not rules.has_replacement_host(member):
                self._host.stay()
            elif self._host.is_leaving and self._clock() >= deadline:
                return True
            await asyncio.sleep(GIVE_UP_STEP_S)
        return False

    async def _give_up_vote(self, replica: RaftReplica, member: str, wait_s: float) -> bool:
        """Have ``member`` removed from the voters, if the voters that stay would otherwise have no majority.

        Returns False if no node can take the vote, so that the store stops with this node.

        Several voters may shut down at once. So each announces its shutdown in the store, and does not count on the
        others that have done so. For example, of the voters a, b and c, a alone may simply stop. If b is leaving too,
        only c stays, so a keeps asking for its removal until it has no vote, or those that stay are a majority.
        """
        voters = list(replica.status().configuration.electorate)
        if not self._selector.successors():
            return False
        incarnation = str(self._incarnation).encode()
        await StrongValue(self._client, f"{LEAVING_PREFIX}{member}", wait_s).put(incarnation, ttl_s=LEAVING_S)

        promote_at = self._clock() + OTHER_SHUTDOWNS_WAIT_S
        while member in voters:
            announcements, _ = await self._client.items(LEAVING_PREFIX, wait_s)
            leaving = [member, *_leaving_members(announcements, self._host.placement)]
            if self._host.replica is not replica:
                return True  # A sibling has started meanwhile, and takes the vote over with the replica.
            successors = self._selector.trusted_successors(replica, voters, leaving)
            # Stop if no node can take the vote, or if the voters that stay are a majority anyway.
            staying_voters = [name for name in successors if name in voters]
            if not successors or len(staying_voters) > len(voters) // 2:
                return bool(successors)

            may_promote_node = any(name not in voters for name in successors)
            if may_promote_node and self._clock() < promote_at:
                # The node that would get the vote may be shutting down too, and needs time to decline it.
                await asyncio.sleep(promote_at - self._clock())
            else:
                self._request_removal(replica, member, successors)
            await asyncio.sleep(GIVE_UP_STEP_S)
            voters = [voter.node_id for voter in (await self._client.status(wait_s)).voters]
        return True

    def _request_removal(self, replica: RaftReplica, member: str, successors: list[str]) -> None:
        """Report the leaving member as damaged, because the protocol has no request to leave.

        The leader removes a damaged member as soon as the others can vote.
        """
        if replica.is_leader:
            self._host.members_to_remove[member] = None
            self._selector.change_members(self._clock(), replica, successors)
        elif leader := replica.status().leader:
            self._host.send(member, leader, Service.STRONG, encode_strong(MemberDamaged(self._host.group_id)))


class ForbiddenReplicaEraser:
    """Deletes a replica that the policy does not allow this node to hold, once the leader has removed the member."""

    def __init__(
        self,
        own: str,
        host: ReplicaHost,
        client: StrongClient,
        access: AccessControl,
        least_wait_s: float,
        clock: Callable[[], float],
        incidents: IncidentLog,
        tasks: Tasks,
    ) -> None:
        self._own = own
        self._host = host
        self._client = client
        self._access = access
        self._least_wait_s = least_wait_s
        self._clock = clock
        self._incidents = incidents
        self._tasks = tasks
        self._erasing: asyncio.Task[None] | None = None

    def reconcile(self) -> None:
        """Begin to leave the group if the policy does not allow this node to hold a replica."""
        names = self._host.announced_names
        if names and not self._host.is_leaving and not self._access.may_replicate_state(self._own):
            if self._erasing is None or self._erasing.done():
                erasing = self._erase_when_removed(self._host.hosted[names[0]])
                self._erasing = self._tasks.spawn(erasing, "leaving the Raft group")
        else:
            self._incidents.end(IncidentKind.FORBIDDEN_STATE_KEPT, source=STRONG_STORE)

    async def _erase_when_removed(self, hosted: HostedReplica) -> None:
        """Delete a replica that the policy forbids, once another leader has committed the replica's removal."""
        late_at = self._clock() + ERASE_LATE_S
        removal = _RemovalTracker()
        while hosted.name in self._host.announced_names and not self._access.may_replicate_state(self._own):
            with suppress(NetworkError):
                status = await self._client.status(max(TIMEOUT_S, self._least_wait_s))
                removal.observe(hosted, status)
                # The policy may have changed during the request.
                if removal.is_committed and not self._access.may_replicate_state(self._own):
                    await hosted.lifecycle.erase()
                    # If erasing has failed, the next iteration reports that.
                    late_at = self._clock() + ERASE_S
            if self._clock() >= late_at:
                reason = (
                    "the policy does not allow this node to hold a replica of the Raft store, but the store cannot "
                    "run without this replica yet: start a node that the policy allows to read and write all keys"
                )
                self._incidents.begin(IncidentKind.FORBIDDEN_STATE_KEPT, source=STRONG_STORE, reason=reason)
            await asyncio.sleep(ERASE_S)


class _RemovalTracker:
    """Tells from successive statuses of the group when a member's removal is final.

    A leader omits the member as soon as the removal is in its log, where the next leader could still overwrite it. If
    the log ends at index 40 when the member is first omitted, the removal is final once that term has committed 40.
    """

    def __init__(self) -> None:
        self.is_committed = False
        self._seen_in_term: int | None = None
        self._seen_at_index = 0

    def observe(self, hosted: HostedReplica, status: StrongStatus) -> None:
        members = [member.node_id for member in (*status.voters, *status.learners)]
        if status.role != "leader" or hosted.name in (status.leader, *members):
            self._seen_in_term = None
            self.is_committed = False
            return
        if self._seen_in_term != status.term:
            self._seen_in_term = status.term
            self._seen_at_index = status.last_index
        self.is_committed = status.commit_index >= self._seen_at_index


def _is_worker(record: NodeRecord) -> bool:
    return record.voter_preference == VoterPreference.NO_VOTE and is_worker_node(record.node_id)


def _items_in(replica: RaftReplica, prefix: str) -> Sequence[KeyValue]:
    (found,) = replica.store.read((Range(prefix),)).answers
    return found.items if isinstance(found, ReadResult) else ()


def _leaving_members(announcements: Sequence[KeyValue], placement: ReplicaPlacement) -> list[str]:
    """The members that have announced their shutdown, and whose host has not changed or restarted since."""
    announced = {item.key.removeprefix(LEAVING_PREFIX): item.value for item in announcements}
    for record in placement.member_records():
        # A stored announcement holds the incarnation of the host, or is empty.
        incarnation = announced.get(record.node_id) or b""
        if incarnation.isdigit() and int(incarnation) != record.incarnation:
            del announced[record.node_id]
    return list(announced)


def _voter_records_in(replica: RaftReplica) -> VoterRecords:
    return VoterRecords.of(_items_in(replica, VOTERS_PREFIX))
