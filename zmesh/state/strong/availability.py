"""Whether the Raft store can be used from this node and, if it cannot, which machines to start.

A *member* is a replica of the Raft store, and a *voter* is a member that counts for the majority. A member is named
after a node, but another process on the same machine may run it. That process is the member's *host*.
When a host stops, its member is *unopened* until a *possible host*, another live node there, has opened its file.
A node's *record* is its entry in the registry.

The store is *in doubt* while voters or the leader seem to be missing. It is *absent* once it is known to be
unavailable, and calls then fail at once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from math import inf
from typing import Final

from zmesh.base.process.tasks import Tasks
from zmesh.base.records import NodeRecord, StrongPart
from zmesh.errors import KeystoreError, MinorityPartition
from zmesh.registry.initial_sync import InitialSync
from zmesh.registry.registry import Registry
from zmesh.security.policy.enforcer import machine_of
from zmesh.state.protocol.raft.messages import RaftStatus
from zmesh.state.storage import VoterMemory
from zmesh.state.strong.placement import FallbackHosts, PlacementCache
from zmesh.state.strong.voters import SHORTLIST_SIZE

# A voter must be gone for this long before requests fail because of it.
GONE_S: Final = 1.0
# Errors no longer name a member that has been gone for this long, provided that others are up.
FORGET_MEMBER_S: Final = 3600.0
# A new node may need this long to meet the others. Until then, it reports none as missing.
MEETING_S: Final = 3.0
# A store that is in doubt is checked at this interval.
CHECK_S: Final = 1.0
# Voters may be up for this long without having opened their files, before the store counts as absent.
OPENING_S: Final = 10.0
# If no member is up, this many nodes are asked whether there is a store.
MAX_NODES_ASKED: Final = 3
# While nobody has named the voters, at most this many members are assumed to vote.
USUAL_VOTERS: Final = 3
NO_REPLICA: Final = (
    "no node with a replica of the Raft store was found. If this node has just joined, or a slow disk is still "
    "creating the store, try again. Otherwise, start a node that had a replica or, in a new mesh, a node on the "
    "machine that created the mesh"
)


def explain_missing(missing: Sequence[str]) -> str:
    """The error text for a store that lacks a majority because these voters are down."""
    return (
        "the Raft store is unavailable: a majority of its voters is unreachable. If they have stopped, restart "
        f"{', '.join(missing)}. If the network is partitioned, wait for it to heal. Only if they are permanently "
        "lost, run 'zmesh raft recover': while they are still running elsewhere, that would create a second store"
    )


def explain_locked(member: str, holder: str) -> str:
    """The error text for a replica that no node can take over from the process ``holder``."""
    return (
        f"the Raft replica {member} is locked by {holder}, which is not responding. If that process is suspended, for "
        "example by Ctrl-Z or a debugger, resume it or kill it"
    )


class _SeenMembers:
    """The members that this process has seen running. They stand in for the voters until someone names those."""

    def __init__(self) -> None:
        # These members were up at the latest call of ``record``. All of them are in ``last_up_at``.
        self.up: list[str] = []
        self.last_up_at: dict[str, float] = {}

    def record(self, now: float, members_up: list[str]) -> None:
        # The last call may be long ago, and the members that were up then have been up until now.
        self.last_up_at |= dict.fromkeys(self.up, now)
        self.up = members_up
        if members_up:
            recently_seen = {name: at for name, at in self.last_up_at.items() if now - at < FORGET_MEMBER_S}
            self.last_up_at = recently_seen | dict.fromkeys(members_up, now)


class QuorumMonitor:
    """Tracks whether a majority of the voters is up, so that calls fail fast if not. Used on the event loop's thread.

    The monitor works in three steps:

    1. It learns who the voters are. The best sources are this node's own replica and the leader's record. Until it has
       either, it uses a list that an earlier process has saved, or that another node reports.
    2. It compares the voters with the nodes that the registry shows as up (``missing``).
    3. If too many voters seem to be down, it sends a *check*, which is an empty read. The store counts as absent only
       if the check fails, because the list may be out of date, and the leader may reach voters that this node cannot.

    For example, the voters are a, b and c, and the registry loses b and c. After ``GONE_S``, ``missing`` returns both,
    and a check is sent. If a still leads and answers, calls continue. Otherwise they fail at once, naming b and c.

    The store is also absent if it has had no leader for long, or if its voters are up but cannot open their files.
    ``reconcile`` drives these steps, and ``absence`` has the result.
    """

    def __init__(
        self,
        own: str,
        registry: Registry,
        placement: PlacementCache,
        fallback_hosts: FallbackHosts,
        peers: InitialSync,
        clock: Callable[[], float],
        memory: VoterMemory,
        tasks: Tasks,
        check: Callable[[], asyncio.Future[bytes]],
        is_leaderless: Callable[[], bool],
    ) -> None:
        """``check`` sends an empty read. ``is_leaderless`` returns whether requests have found no leader for long."""
        self.voters: Sequence[str] = ()
        # Each member that this node cannot take over maps to the process that holds its lock.
        self.lock_holders: Mapping[str, str] = {}
        # Each known member maps to the node that runs it, or ran it last.
        self._last_hosts: dict[str, str] = {}
        self._own_node_id = own
        self._registry = registry
        # ``placement.current`` says what runs where. Its ``up`` has the records of all live nodes, and ``nodes`` those
        # that are not clients. ``hosts`` maps each running member to its hosts: one, or two while the member moves.
        self._placement = placement
        self._fallback_hosts = fallback_hosts
        # A new node gets to know the mesh in three stages. ``are_met``: it has met the nodes that it expected, or has
        # waited long enough. ``is_complete``: the nodes that those have named are in the registry too, or the time is
        # up. ``has_all_records``: no node at all is still awaited.
        self._initial_sync = peers
        self._clock = clock
        self._send_check = check
        self._requests_find_no_leader = is_leaderless
        self._started_at = clock()

        # The flag is false while ``voters`` comes from an earlier process, or from a node that is no member.
        self._are_voters_confirmed = False
        self._saved = _SavedVoters(memory, tasks)

        self.seen = _SeenMembers()
        # The members or the voters last changed at this time.
        self._changed_at = self._started_at
        self._has_seen_leader = False

        # One check runs at a time. Its failure counts until the leader answers, or enough voters are up again.
        self._is_checking = False
        self._has_check_failed = False
        self._next_check_at = 0.0
        # Why this node must not use the store, whatever its voters do, or "".
        self.suspension = ""

        # Since this time, the voters have been up, but too few of them have opened their replicas.
        self._unopened_since = inf

    def start(self) -> None:
        # Without the saved list, errors only name fewer machines until this node meets a member.
        with suppress(KeystoreError):
            self.voters = self._saved.load()

    async def close(self) -> None:
        """Wait until the voters are on the disk."""
        await self._saved.flush()

    @property
    def absence(self) -> str:
        """Why the store cannot be used now, or "". The absence ends as soon as enough voters are up again."""
        if self.suspension:
            return self.suspension
        if self._has_check_failed:
            missing = self.missing()
            if missing:
                return explain_missing(missing)
        if self._requests_find_no_leader():
            return self.explain()
        if self._clock() - self._unopened_since > OPENING_S and self._needs_unopened_replicas():
            return self._explain_unopened_replicas()
        return ""

    # -- updates -------------------------------------------------------------------------------------------------------

    def reconcile(self, now: float, status: RaftStatus | None, member: str, *, is_opening: bool) -> bool:
        """Update what is known after a change. ``status`` and ``member`` describe this node's replica, if it has one.

        Returns whether the store is in doubt. Then time alone may change what is known, so call this every 250 ms.
        """
        # Step 1: learn who the members and the voters are.
        placement = self._placement.current
        records = placement.member_records()
        members = [record.node_id for record in records]
        previous_members = self.seen.up
        previous_voters = self.voters
        self.seen.record(now, members)
        self._update_voters(records, status, member)
        if members != previous_members or self.voters != previous_voters:
            self._changed_at = now
        voters = self.voters_or_members
        if self.seen.last_up_at and not self._saved.matches(voters):
            self._saved.save_unless_busy(voters)
        self._remember_hosts(voters, placement.hosts)

        # Step 2: compare them with what is up.
        has_leader = self._seems_to_have_leader(records, status, member)
        if has_leader:
            self._has_seen_leader = True
        lacks_majority = bool(self.missing())
        self._time_unopened_replicas(now, lacks_majority=lacks_majority, is_opening=is_opening)

        if not members:
            # A check would ask some node to create a new store, so the missing majority alone counts as its failure.
            self._has_check_failed = lacks_majority
            # A store that this node has never heard of is not in doubt.
            return bool(voters)
        if not lacks_majority:
            self._has_check_failed = False

        # Step 3: send a check if the leader or the majority seems to be gone.
        is_check_due = now >= self._next_check_at
        if status is not None:
            # This node's replica hears from the leader itself.
            doubts_leader = not has_leader and is_check_due
        else:
            doubts_leader = self._doubts_leader_by_records(
                previous_members, has_leader=has_leader, is_check_due=is_check_due
            )
        if doubts_leader or (lacks_majority and is_check_due):
            self._start_check()

        # The store stays in doubt until it has a majority and a leader, and nothing has changed for a while.
        is_settled = self._is_settled(now, voters)
        may_be_absent = lacks_majority or self._is_checking or self._requests_find_no_leader()
        return may_be_absent or not has_leader or not is_settled

    def _update_voters(self, records: Sequence[NodeRecord], status: RaftStatus | None, own_member: str) -> None:
        """Take the voters from the best available source."""
        if status is not None and status.leader and status.configuration.voters:
            # While the voters are being changed, the electorate has both the old and the new ones.
            self.voters = status.configuration.electorate
            self._are_voters_confirmed = True
            return

        # Only a leader lists the voters in its record.
        leaders = [record for record in records if record.voters]
        if leaders:
            self.voters = leaders[0].voters
            self._are_voters_confirmed = True
        elif status is not None:
            self.record_reported_voters(own_member, status.configuration.electorate)

    def record_reported_voters(self, node_id: str, voters: Sequence[str]) -> None:
        """Adopt the list of voters that a node reports, unless this node has a more reliable list.

        A member that has lost its vote is less reliable, because it may not have heard of later changes.
        """
        if not voters:
            return
        is_from_member = node_id in self.members_up()
        if not is_from_member:
            # The list of a node without a replica is only better than nothing.
            if not self.voters_or_members:
                self.voters = tuple(voters)
            return
        has_confirmed_list = self.voters and self._are_voters_confirmed
        is_from_voter = node_id in self.voters
        if is_from_voter or not has_confirmed_list:
            self.voters = tuple(voters)
            self._are_voters_confirmed = True

    def _remember_hosts(self, voters: Sequence[str], hosts: Mapping[str, tuple[str, ...]]) -> None:
        self._last_hosts = {
            name: hosts[name][-1] if name in hosts else self._last_hosts.get(name, "") for name in voters
        }

    def _seems_to_have_leader(self, records: Sequence[NodeRecord], status: RaftStatus | None, own_member: str) -> bool:
        if status is not None and status.leader and status.configuration.voters:
            return True
        # A voter would have heard from the leader directly, so it does not rely on the records.
        is_voter = status is not None and own_member in self.voters
        if is_voter:
            return False
        # Only a leader lists the voters in its record.
        return any(record.voters for record in records)

    def _time_unopened_replicas(self, now: float, *, lacks_majority: bool, is_opening: bool) -> None:
        """Start or reset the timer for voters that are up, but have not opened their replicas.

        No time counts while this node ``is_opening`` one: checking or converting a large file exceeds ``OPENING_S``.
        """
        is_up_but_unopened = self._needs_unopened_replicas() and not lacks_majority and bool(self.voters_or_members)
        if is_up_but_unopened and self._initial_sync.is_complete() and not is_opening:
            self._unopened_since = min(self._unopened_since, now)
        else:
            self._unopened_since = inf

    def _doubts_leader_by_records(self, previous_members: list[str], *, has_leader: bool, is_check_due: bool) -> bool:
        """Whether a node without a replica, which sees only the members' records, should check for the leader now."""
        placement = self._placement.current
        # While records are still arriving, the leader's may be among them.
        lacks_leader = not has_leader and self._initial_sync.has_all_records()
        if self._are_voters_confirmed and len(placement.up) > SHORTLIST_SIZE:
            # A large mesh leaves this check to the members. Otherwise, all nodes would connect to the voters during
            # each election, and that load might cause the next election.
            return False
        has_lost_member = not set(previous_members).issubset(self.seen.up)
        if has_lost_member and not placement.has_announced_leader:
            # No leader announces the voters, so only a check can show whether that member was needed.
            return True
        return lacks_leader and is_check_due

    def _is_settled(self, now: float, voters: Sequence[str]) -> bool:
        """Whether nothing has changed for a while, this node knows the mesh, and no list of voters waits for a save."""
        is_quiet = now > self._changed_at + MEETING_S
        return is_quiet and self._initial_sync.is_complete() and self._saved.matches(voters)

    def _start_check(self) -> None:
        if not self._is_checking and not self._requests_find_no_leader():
            self._is_checking = True
            self._send_check().add_done_callback(self._handle_check_result)

    def _handle_check_result(self, answer: asyncio.Future[bytes]) -> None:
        self._is_checking = False
        self._next_check_at = self._clock() + CHECK_S
        self._has_check_failed = isinstance(answer.exception(), MinorityPartition)
        if not self._has_check_failed and not self._placement.current.has_announced_leader:
            # A leader has answered whose record has not arrived yet, and it may have changed the voters.
            self.voters = ()

    def answered(self) -> None:
        """Record that the leader has answered a request."""
        self._has_check_failed = False

    # -- what is known -------------------------------------------------------------------------------------------------

    @property
    def voters_or_members(self) -> Sequence[str]:
        """The voters or, if nobody has named them, the members. Empty if this node has never heard of a store."""
        return self.voters or tuple(self.seen.last_up_at)

    @property
    def is_to_be_created(self) -> bool:
        """Whether this node knows of no store, and a node is up that may create it."""
        if self.voters or self.seen.last_up_at:
            return False
        parts = [record.strong for record in self._registry.records_up()]
        return StrongPart.FOUNDER in parts and StrongPart.MEMBER not in parts

    @property
    def is_starting(self) -> bool:
        """Whether a node is up that runs a known voter, or will as soon as it has opened the file."""
        return any(map(self._has_possible_host, self.voters_or_members))

    def _has_possible_host(self, member: str) -> bool:
        return self._placement.current.has_possible_host(member) or self._fallback_hosts.includes_this_node(member)

    @property
    def is_majority_running(self) -> bool:
        """Whether most voters have a host now. Unlike ``has_majority``, this gives a missing voter no time."""
        voters = self.voters_or_members
        return sum(name in self._placement.current.hosts for name in voters) > len(voters) // 2

    def _needed_unopened_voters(self) -> list[str]:
        """Return the voters that running nodes are about to take over, if the majority depends on them."""
        placement = self._placement.current
        voters = self.voters_or_members
        unopened = [name for name in voters if name not in placement.hosts and self._has_possible_host(name)]
        if not unopened:
            return []
        running = len(set(voters).intersection(self.members_up()))
        majority = len(voters) // 2 + 1
        if running < majority <= running + len(unopened):
            return unopened
        return []

    def _needs_unopened_replicas(self) -> bool:
        """Whether no replica is running, or the majority depends on replicas that have yet to be taken over."""
        return not self.members_up() or bool(self._needed_unopened_voters())

    def members_up(self) -> list[str]:
        """The names of the members whose replicas run."""
        return [record.node_id for record in self._placement.current.member_records()]

    def nodes_to_ask_about_store(self) -> list[str]:
        """The nodes that may remember a store of which this one knows nothing, the oldest first."""
        others = [
            record
            for record in self._registry.records_up()
            if not record.client and record.node_id != self._own_node_id
        ]
        return [record.node_id for record in sorted(others, key=lambda record: record.incarnation)[:MAX_NODES_ASKED]]

    # -- whether a majority is up --------------------------------------------------------------------------------------

    def missing(self, voters: Sequence[str] = ()) -> list[str]:
        """Return the voters whose absence costs the store its majority, or an empty list if it has a majority.

        A caller passes the ``voters`` that a member has just named. By default, this node's own list is used.
        A new node reports none as missing before it has met the other nodes.
        """
        if voters:
            names = voters
            needed = len(voters) // 2 + 1
        elif self.voters:
            names = self.voters
            needed = len(self.voters) // 2 + 1
        else:
            # Nobody has named the voters. Any member might be the only one, so all members must be gone.
            names = list(self.seen.last_up_at)
            needed = 1

        uses_unconfirmed_list = not voters and self.voters and not self._are_voters_confirmed
        if uses_unconfirmed_list:
            # The list may be outdated, so the node first takes more time to find other machines.
            can_judge = self._had_time_to_meet_all()
            counts_as_up = self._is_up_or_starting
        else:
            can_judge = self._initial_sync.are_met()
            counts_as_up = self._is_up_starting_or_just_gone
        if not can_judge:
            return []

        gone = [name for name in names if not counts_as_up(name)]
        up_count = len(names) - len(gone)
        return gone if up_count < needed else []

    @property
    def has_majority(self) -> bool | None:
        """Whether a majority of the voters is up. None if there is no store, or this node does not know."""
        if self.absence:
            return False
        if self.voters and self._are_voters_confirmed:
            if not self._initial_sync.are_met():
                return None
            return not self.missing()

        # The voters are unknown, so estimate from the members that this node has seen.
        member_count = len(self.seen.last_up_at)
        if not member_count:
            return None
        up_count = sum(map(self._is_up_starting_or_just_gone, self.seen.last_up_at))
        if member_count == 2 and up_count == 1:
            return None  # Either of the two may be the only voter.
        # Some members may have replaced others, so not all of them count as voters.
        likely_voter_count = min(member_count, USUAL_VOTERS)
        return up_count > likely_voter_count // 2

    def possible_voters(self) -> set[str]:
        """The voters by all accounts. A leader that has left its vote to another still announces the former ones."""
        announced = (record.voters for record in self._placement.current.member_records())
        return set(self.voters).union(*announced)

    def is_up(self, node_id: str) -> bool:
        """Whether a node is up, or another one runs the replica with its name."""
        placement = self._placement.current
        return node_id in placement.hosts or node_id in placement.up

    def _is_up_or_starting(self, node_id: str) -> bool:
        return self.is_up(node_id) or self._initial_sync.is_connecting(node_id) or self._has_possible_host(node_id)

    def _is_up_starting_or_just_gone(self, node_id: str) -> bool:
        """Whether a member is up, is starting, or has been gone for at most ``GONE_S``."""
        gone_for_s = self._clock() - self.seen.last_up_at.get(node_id, self._started_at)
        return gone_for_s <= GONE_S or node_id in self.seen.up or self._is_up_or_starting(node_id)

    def relay_setup_s(self) -> float:
        """How much longer this new node may need until its peers reach it through relays; 0 if it needs none."""
        return self._initial_sync.relay_setup_s()

    def _had_time_to_meet_all(self) -> bool:
        """Whether this node, or an older one on its machine, has had time to find the other machines."""
        if not self._initial_sync.is_complete():
            return False
        placement = self._placement.current
        own = placement.up[self._own_node_id]
        local_nodes = (own, *placement.on_machine_of(own).values())
        oldest_ms = min(record.incarnation for record in local_nodes if record.machine == own.machine)
        # An incarnation is normally a start time in milliseconds.
        head_start_s = (own.incarnation - oldest_ms) / 1000
        oldest_uptime_s = self._clock() - self._started_at + head_start_s
        return oldest_uptime_s > MEETING_S

    # -- explanations for errors and for ``zmesh doctor`` --------------------------------------------------------------

    def _explain_unopened_replicas(self) -> str:
        hint = ""
        unopened = self._needed_unopened_voters()
        if unopened:
            member = unopened[0]
            if member in self.lock_holders:
                return f"the Raft store is unavailable: {explain_locked(member, self.lock_holders[member])}"
            hint = self._hint_at_last_host(member)
        return (
            f"the Raft store is unavailable: its voters ({', '.join(self.voters_or_members)}) are running, but none "
            f"can open its replica{hint}. A store of gigabytes may still be opening. Run 'zmesh doctor' on their "
            "machines; if the files are lost, run 'zmesh raft recover'"
        )

    def explain(self) -> str:
        """Why the store has no leader, as far as this node knows."""
        if missing := self.missing():
            return explain_missing(missing)
        gone = [name for name in self.voters_or_members if not self.is_up(name)]
        advice = f"Restart {', '.join(gone)}, and run" if gone else "Run"
        return (
            f"the Raft store is unavailable: its voters ({', '.join(self.voters_or_members)}) have no leader. "
            f"{advice} 'zmesh doctor' on their machines: they may be unable to reach each other, or to write their "
            "files"
        )

    def explain_startup(self) -> str:
        """Explain the delay if running nodes are about to create the store or to take it over. Otherwise return ""."""
        if self.is_to_be_created:
            return NO_REPLICA
        unopened = self._needed_unopened_voters()
        if not unopened:
            return ""
        advice = self._hint_at_last_host(unopened[0]) or ". If this lasts, run 'zmesh doctor' on its machine"
        return f"the Raft store is starting: no process has opened the replica {', '.join(unopened)} yet{advice}"

    def _hint_at_last_host(self, member: str) -> str:
        """A further sentence for an error, about the process that may still have a replica's lock; or ""."""
        if member in self.lock_holders:
            return f". It is locked by {self.lock_holders[member]}: if that process is suspended, resume it or kill it"
        host = self._last_hosts.get(member, "")
        if host and host not in self._placement.current.nodes:
            return f". It last ran in {host}: if that process is suspended, resume it or kill it"
        return ""

    def why_not_voting(self, *, has_leader: bool) -> str:
        """Why this machine's voter cannot vote, or "". ``has_leader`` says whether a replica here knows the leader.

        After a restart of all machines, waiting for the other voters is no fault: an orchestrator may start the next
        machine only when this one is ready.
        """
        own = [name for name in self.voters if machine_of(name) == machine_of(self._own_node_id)]
        if has_leader or not own:
            return ""
        if set(own).isdisjoint(self.members_up()):
            return f"no process has opened the Raft replica {own[0]}: if this lasts, run 'zmesh doctor'"
        awaits_other_machines = (
            not self._has_seen_leader and self._had_time_to_meet_all() and not all(map(self.is_up, self.voters))
        )
        return "" if awaits_other_machines else self.explain()


class _SavedVoters:
    """The list of voters on disk, with which this node's next process can name the machines that are down.

    At most one write runs at a time. ``names`` is the list that was loaded, or whose write was started last.
    """

    def __init__(self, memory: VoterMemory, tasks: Tasks) -> None:
        self.names: tuple[str, ...] = ()
        self._memory = memory
        self._tasks = tasks
        self._saving: asyncio.Task[None] | None = None

    def load(self) -> tuple[str, ...]:
        self.names = tuple(self._memory.load())
        return self.names

    def matches(self, voters: Sequence[str]) -> bool:
        return self.names == tuple(sorted(voters))

    def save_unless_busy(self, voters: Sequence[str]) -> None:
        if self._saving is None or self._saving.done():
            self.names = tuple(sorted(voters))
            self._saving = self._tasks.spawn(self._save(self.names), "saving the list of voters")

    async def _save(self, voters: Sequence[str]) -> None:
        # A failure is ignored. If the disk is full, the components that store more important data report that.
        with suppress(KeystoreError):
            await self._memory.save(voters)

    async def flush(self) -> None:
        if self._saving is not None:
            await asyncio.wait([self._saving])
