"""Whether the Raft store can be used from this node and, if it cannot, which machines to start.

A *member* is a replica of the Raft store, and a *voter* is a member that counts for the majority. A member is named
after a node, but another process on the same machine may run it. That process is the member's *host*, and a running
node that can take the member over is its *heir*. A node's *record* is its entry in the registry.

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
from zmesh.base.records import NodeRecord, StrongPart, VoterPreference
from zmesh.errors import KeystoreError, MinorityPartition
from zmesh.registry.initial_sync import InitialSync
from zmesh.registry.registry import Registry
from zmesh.security.policy.enforcer import machine_of
from zmesh.state.protocol.raft.messages import RaftStatus
from zmesh.state.storage import VoterMemory
from zmesh.state.strong.placement import PlacementCache
from zmesh.state.strong.voters import SHORTLIST

# A voter must be gone for this long before requests fail because of it.
GONE_S: Final = 1.0
# Errors no longer name a member that has been gone for this long, provided that others are up.
KNOWN_S: Final = 3600.0
# A new node may need this long to meet the others. Until then, it reports none as missing.
MEETING_S: Final = 3.0
# A store that is in doubt is checked at this interval.
CHECK_S: Final = 1.0
# Voters may be up for this long without having opened their files, before the store counts as absent.
OPENING_S: Final = 10.0
# If no member is up, this many nodes are asked whether there is a store.
INFORMANTS: Final = 3
# A leader of an earlier version chooses at most this many voters.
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


class QuorumMonitor:
    """Tracks whether a majority of the voters is up, so that calls fail fast if not. Used on the event loop's thread.

    The leader names the voters in its record. A node that doubts the store sends it an empty read, and calls it absent
    only if that fails: its list may be out of date, and the leader may reach voters that it does not reach itself.
    """

    def __init__(
        self,
        own: str,
        registry: Registry,
        placement: PlacementCache,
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
        self._own = own
        self._registry = registry
        self._placement = placement
        self._peers = peers
        self._clock = clock
        self._memory = memory
        self._tasks = tasks
        self._check = check
        self._is_leaderless = is_leaderless
        self._began_at = clock()
        # This is true while ``voters`` comes from an earlier process, or from a node that is no member.
        self._are_voters_unconfirmed = True
        self._saved: Sequence[str] = ()
        self._saving: asyncio.Task[None] | None = None
        # Each member that this node knows maps to the time when it was last up.
        self._seen_at: dict[str, float] = {}
        # These members were up at the last ``reconcile``.
        self._members_before: list[str] = []
        # The members or the voters last changed at this time.
        self._changed_at = self._began_at
        self._has_check_failed = False
        self._has_seen_leader = False
        self._check_at = 0.0
        self._is_checking = False
        # Since this time, the voters have been up, but too few of them have opened their replicas.
        self._unopened_since = inf

    def start(self) -> None:
        # Without the saved list, errors only name fewer machines until this node meets a member.
        with suppress(KeystoreError):
            self.voters = tuple(self._memory.load())
            self._saved = self.voters

    # -- what is known -------------------------------------------------------------------------------------------------

    @property
    def known(self) -> Sequence[str]:
        """The voters or, if nobody has named them, the members. Empty if this node has never heard of a store."""
        return self.voters or tuple(self._seen_at)

    @property
    def is_to_be_created(self) -> bool:
        """Whether this node knows of no store, and a node is up that may create it."""
        if self.voters or self._seen_at:
            return False
        parts = [record.strong for record in self._registry.records_up()]
        return StrongPart.FOUNDER in parts and StrongPart.MEMBER not in parts

    @property
    def is_starting(self) -> bool:
        """Whether a node is up that runs a known voter, or will as soon as it has opened the file."""
        return any(map(self._placement.current.has_heir, self.known))

    def explain_startup(self) -> str:
        """What a request is waiting for if running nodes are about to create the store or take it over; else ""."""
        if self.is_to_be_created:
            return NO_REPLICA
        if moving := self._awaited_voters():
            starting = f"the Raft store is starting: no process has opened the replica {', '.join(moving)} yet"
            return starting + (self._name_last_host(moving[0]) or ". If this lasts, run 'zmesh doctor' on its machine")
        return ""

    def _name_last_host(self, member: str) -> str:
        """A further sentence for an error, about the process that may still have a replica's lock; or ""."""
        if member in self.lock_holders:
            return f". It is locked by {self.lock_holders[member]}: if that process is suspended, resume it or kill it"
        host = self._last_hosts.get(member, "")
        if host and host not in self._placement.current.nodes:
            return f". It last ran in {host}: if that process is suspended, resume it or kill it"
        return ""

    def _awaited_voters(self) -> list[str]:
        """The voters that running nodes should take over, if a majority is up with them, but not without them."""
        placement = self._placement.current
        moving = [name for name in self.known if name not in placement.hosts and placement.has_heir(name)]
        running = len(set(self.known).intersection(self.members_up()))
        majority = len(self.known) // 2 + 1
        if running < majority <= running + len(moving):
            return moving
        return []

    def _is_unopened(self) -> bool:
        """Whether no replica is running, or the majority depends on replicas that have yet to be taken over."""
        return not self.members_up() or bool(self._awaited_voters())

    def members_up(self) -> list[str]:
        """The names of the members whose replicas run."""
        return [record.node_id for record in self._placement.current.member_records()]

    def is_up(self, node_id: str) -> bool:
        """Whether a node is up, or another one runs the replica with its name."""
        placement = self._placement.current
        return node_id in placement.hosts or node_id in placement.up

    def informants(self) -> list[str]:
        """The nodes that may remember a store of which this one knows nothing, the oldest first."""
        others = [record for record in self._registry.records_up() if not record.client and record.node_id != self._own]
        return [record.node_id for record in sorted(others, key=lambda record: record.incarnation)[:INFORMANTS]]

    def missing(self, voters: Sequence[str]) -> list[str]:
        """Return the voters that have been gone for a while, but only if the others are no majority.

        If ``voters`` is empty, the voters that this node knows are used. If it knows none either, the result has all
        known members, provided that all are gone. A new node reports none as missing before it has met the others.
        """
        if not voters and self._are_voters_unconfirmed and self.voters:
            if not self._has_met_all():
                return []
            gone = [name for name in self.voters if not self._may_be_up(name)]
            return gone if 2 * len(gone) >= len(self.voters) else []
        voters = voters or self.voters
        names = voters or list(self._seen_at)
        if not self._peers.are_met():
            return []
        gone = [name for name in names if not self._was_up_lately(name)]
        majority = len(voters) // 2 + 1
        if len(names) - len(gone) < majority:
            return gone
        return []

    def _was_up_lately(self, node_id: str) -> bool:
        was_seen = self._clock() - self._seen_at.get(node_id, self._began_at) <= GONE_S
        return was_seen or node_id in self._members_before or self._may_be_up(node_id)

    def _may_be_up(self, node_id: str) -> bool:
        return self.is_up(node_id) or self._peers.is_connecting(node_id) or self._placement.current.has_heir(node_id)

    def relay_setup_s(self) -> float:
        """See ``InitialSync.relay_setup_s``."""
        return self._peers.relay_setup_s()

    def _has_met_all(self) -> bool:
        """Whether this node, or an older one on its machine, has had time to find the other machines."""
        if not self._peers.is_complete():
            return False
        placement = self._placement.current
        own = placement.up[self._own]
        near = (own, *placement.on_machine_of(own).values())
        oldest_ms = min(record.incarnation for record in near if record.machine == own.machine)
        # An incarnation is normally a start time in ms, so this sum is the uptime of the machine's oldest node.
        return self._clock() - self._began_at + (own.incarnation - oldest_ms) / 1000 > MEETING_S

    @property
    def absence(self) -> str:
        """See ``StrongStore.absence``. It is over as soon as enough voters are up again."""
        if self._has_check_failed and (missing := self.missing(())):
            return explain_missing(missing)
        if self._is_leaderless():
            return self.explain()
        if self._clock() - self._unopened_since > OPENING_S and self._is_unopened():
            last_host = ""
            if awaited := self._awaited_voters():
                member = awaited[0]
                if member in self.lock_holders:
                    return f"the Raft store is unavailable: {explain_locked(member, self.lock_holders[member])}"
                last_host = self._name_last_host(member)
            return (
                f"the Raft store is unavailable: its voters ({', '.join(self.known)}) are running, but none can open "
                f"its replica{last_host}. A store of gigabytes may still be opening. Run 'zmesh doctor' on their "
                "machines; if the files are lost, run 'zmesh raft recover'"
            )
        return ""

    def explain(self) -> str:
        """Why the store has no leader, as far as this node knows."""
        if missing := self.missing(()):
            return explain_missing(missing)
        gone = [name for name in self.known if not self.is_up(name)]
        advice = f"Restart {', '.join(gone)}, and run" if gone else "Run"
        return (
            f"the Raft store is unavailable: its voters ({', '.join(self.known)}) have no leader. {advice} 'zmesh "
            "doctor' on their machines: they may be unable to reach each other, or to write their files"
        )

    def why_not_voting(self, *, has_leader: bool) -> str:
        """Why this machine's voter is of no use, or "". ``has_leader`` says whether a replica here knows the leader.

        After a restart of all machines, waiting for the other voters is no fault: an orchestrator may start the next
        machine only when this one is ready.
        """
        own = [name for name in self.voters if machine_of(name) == machine_of(self._own)]
        if has_leader or not own:
            return ""
        if set(own).isdisjoint(self.members_up()):
            return f"no process has opened the Raft replica {own[0]}: if this lasts, run 'zmesh doctor'"
        is_first_up = not self._has_seen_leader and self._has_met_all() and not all(map(self.is_up, self.voters))
        return "" if is_first_up else self.explain()

    @property
    def has_majority(self) -> bool | None:
        """Whether a majority of the voters is up. None if there is no store, or this node does not know."""
        if self.absence:
            return False
        if self.voters and not self._are_voters_unconfirmed:
            return not self.missing(()) if self._peers.are_met() else None
        known = len(self._seen_at)
        if not known:
            return None
        # The voters are unknown, so estimate from the members. With one of two members up, the answer is unknown,
        # because either may have no vote. With more members, some may have replaced others, so assume at most
        # ``USUAL_VOTERS`` voters.
        up = sum(map(self._was_up_lately, self._seen_at))
        needed = min(known, USUAL_VOTERS) // 2 + 1
        if known == 2 and up == 1:
            return None
        return up >= needed

    # -- updates -------------------------------------------------------------------------------------------------------

    def hear(self, node_id: str, voters: Sequence[str]) -> None:
        """Adopt the list of voters that a node reports, unless this node has a more reliable list.

        A member that has lost its vote is less reliable, because it may not have heard of later changes.
        """
        if not voters:
            return
        if node_id not in self.members_up():
            if not self.known:
                self.voters = tuple(voters)
        elif self._are_voters_unconfirmed or not self.voters or node_id in self.voters:
            self.voters = tuple(voters)
            self._are_voters_unconfirmed = False

    def answered(self) -> None:
        """Record that the leader has answered a request."""
        self._has_check_failed = False

    def reconcile(self, now: float, status: RaftStatus | None, member: str, *, is_opening: bool) -> bool:
        """Update what is known after a change. ``status`` and ``member`` describe this node's replica, if it has one.

        Returns whether the store is in doubt. Then time alone may change what is known, so call this every 250 ms.
        """
        records = self._placement.current.member_records()
        members = [record.node_id for record in records]
        before = self._members_before
        self._members_before = members
        # The last call may be long ago, and the members that were up then have been up until now.
        self._seen_at |= dict.fromkeys(before, now)
        if members:
            lately = {name: at for name, at in self._seen_at.items() if now - at < KNOWN_S}
            self._seen_at = lately | dict.fromkeys(members, now)
        voters = self.voters
        is_led = self._update_voters(records, status, member)
        self._has_seen_leader = self._has_seen_leader or is_led
        if members != before or voters != self.voters:
            self._changed_at = now
        self._save_voters_soon()
        hosts = self._placement.current.hosts
        self._last_hosts = {
            name: hosts[name][-1] if name in hosts else self._last_hosts.get(name, "") for name in self.known
        }
        is_missed = bool(self.missing(()))
        is_memberless = self._is_unopened() and not is_missed and bool(self.known) and self._peers.is_complete()
        # Checking or converting a large file takes longer than ``OPENING_S``.
        self._unopened_since = min(self._unopened_since, now) if is_memberless and not is_opening else inf
        # Without members there is no check, because that would ask a node to create the store.
        if not members:
            self._has_check_failed = is_missed
            return bool(self.known)
        self._has_check_failed = self._has_check_failed and is_missed
        # Unless the leader names the voters, only the other members know whether a lost one has voted.
        has_lost_one = status is None and not set(before).issubset(members) and not self._placement.current.has_leader
        # A node without a replica may just not have the leader's record yet.
        lacks_leader = not is_led and (status is not None or self._peers.has_all_records())
        # In a large mesh, a node without a replica does not check the store merely because it lacks a leader.
        # Otherwise, all nodes would connect to the voters during each election, and that load might cause the next
        # election.
        is_bystander = (
            status is None and not self._are_voters_unconfirmed and len(self._placement.current.up) > SHORTLIST
        )
        is_doubted = has_lost_one or (lacks_leader and now >= self._check_at)
        if (is_doubted and not is_bystander) or (is_missed and now >= self._check_at):
            self._start_check()
        is_settled = (
            now > self._changed_at + MEETING_S
            and self._peers.is_complete()
            and self._saved == tuple(sorted(self.known))
        )
        return is_missed or self._is_checking or self._is_leaderless() or not (is_led and is_settled)

    def _update_voters(self, members: Sequence[NodeRecord], status: RaftStatus | None, member: str) -> bool:
        """Take the voters from the best available source. Returns whether the store seems to have a leader."""
        if status is not None and status.leader and status.configuration.voters:
            self.voters = status.configuration.electorate
            self._are_voters_unconfirmed = False
            return True
        leaders = [record for record in members if record.voters]
        if leaders:
            self.voters = leaders[0].voters
            self._are_voters_unconfirmed = False
        elif status is not None:
            self.hear(member, status.configuration.electorate)
        if status is not None and member in self.voters:
            return False
        # A leader of an earlier version does not name the voters.
        return bool(leaders) or any(record.voter_preference == VoterPreference.UNKNOWN for record in members)

    def _start_check(self) -> None:
        if not self._is_checking and not self._is_leaderless():
            self._is_checking = True
            self._check().add_done_callback(self._checked)

    def _checked(self, answer: asyncio.Future[bytes]) -> None:
        self._is_checking = False
        self._check_at = self._clock() + CHECK_S
        self._has_check_failed = isinstance(answer.exception(), MinorityPartition)
        if not self._has_check_failed and not self._placement.current.has_leader:
            # The leader is of an earlier version, and may have changed the voters without announcing that.
            self.voters = ()

    def _save_voters_soon(self) -> None:
        known = tuple(sorted(self.known))
        if self._seen_at and known != self._saved and (self._saving is None or self._saving.done()):
            self._saved = known
            self._saving = self._tasks.spawn(self._save(known), "saving the list of voters")

    async def _save(self, voters: Sequence[str]) -> None:
        # A failure is ignored. If the disk is full, the components that store more important data report that.
        with suppress(KeystoreError):
            await self._memory.save(voters)

    async def close(self) -> None:
        """Wait until the voters are on the disk."""
        if self._saving is not None:
            await asyncio.wait([self._saving])
