"""Decides which nodes hold the Raft store, and which of them vote (docs/design/10-shared-state.md).

A *member* has a replica of the store. It is either a *voter*, which counts towards the majority, or a *learner*, which
only receives the log. Short-lived voters would take the majority with them when they exit, so most nodes must stay up
for a *probation* time before they get a vote.

A *spare* node is one that could replace a voter. A node is *relayed* if the voters can reach it only through a relay,
which makes it a worse voter. An operator can *add* a node, so that it votes whenever it is up, or *remove* it.

A node's name is that of its machine, such as "desk", or has a suffix, as in "desk/2". Its *zone* is a configured
location, such as a data center.

A new node gets its vote in these stages:

1. It has *settled*: it has been up for ``settle_s``, and can become a learner.
2. It has passed its probation, which lasts up to ``stay_s``.
3. It has *caught up*: it has almost the whole log. It now gets a vote if ``choose_voters`` picks it.

Start reading at ``choose_voters``, which picks the ideal voters from a list of nodes, regardless of time.
``VoterPlanner.plan_next`` adds the delays, and moves the group towards that ideal in safe steps.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Container, Iterable, Mapping, Sequence
from math import inf
from types import MappingProxyType
from typing import Final, NamedTuple

from msgspec import Struct

from zmesh.base.records import MAX_VOTERS, NodeRecord, StrongPart, VoterPreference
from zmesh.security.crypto.certificates import is_ephemeral
from zmesh.state.protocol.kv_store import KeyValue
from zmesh.state.protocol.raft.messages import Configuration

# The store keeps its ``VoterRecords`` in keys with this prefix.
VOTERS_PREFIX: Final = "~voters/"
PAST_VOTERS_KEY: Final = f"{VOTERS_PREFIX}seniors"
# An operator's choice is stored under this prefix and the node's name, with one of the two values below.
CHOICE_PREFIX: Final = f"{VOTERS_PREFIX}choice/"
ADDED = b"add"
REMOVED = b"remove"

# By default, this many machines vote, so that any two may fail.
SPREAD_VOTERS: Final = 5
# This many voters are needed to survive a failure. As many nodes have a replica, even if only one of them votes.
MIN_VOTERS: Final = 3
# Above this many members, former voters lose their replicas, because the leader sends each write to all members.
MAX_MEMBERS: Final = 16
MAX_PAST_VOTERS: Final = 64
# A node's *seniority* is its index among the past voters. Any other node has this value, which sorts after them all.
NEVER_VOTED: Final = MAX_PAST_VOTERS
SHORTLIST_SIZE: Final = 32  # The planner runs several times per second, so it considers only about so many machines.
# The probation of a former voter is the time that it was away, divided by this number.
PROBATION_DIVISOR: Final = 5

# Each node announces how it was started, as its ``VoterPreference``. A node with a lower *rank* is more likely to stay.
RANKS: Final[Mapping[int, int]] = {
    VoterPreference.STAYS: 0,  # It is configured as a voter, as ``zmesh-node`` is.
    VoterPreference.NAMED: 0,  # Its program has chosen its name.
    VoterPreference.UNNAMED: 1,  # It has taken any free name of its machine.
    VoterPreference.WORKER: 2,  # It is a child process of a server or a pool.
}
# A node that refuses to vote ranks last.
NEVER_RANK: Final = 3


class VoterSettings(Struct, frozen=True):
    """The times of ``VoterPlanner``."""

    # A node must be up for this long before it is added as a learner.
    settle_s: float = 2.0
    # Its probation before it gets a vote lasts at most this long. It may be a short-lived program.
    stay_s: float = 60.0
    # A spare node replaces a member that has been gone for this long.
    replace_after_s: float = 10.0
    # Without a spare node, a member is removed once it has been gone for this long.
    drop_after_s: float = 60.0
    # A reduction to one voter is postponed at most this long, because scripts may come and go forever.
    await_spare_s: float = 300.0
    # A leaving voter trusts a node that has started at most this much later than itself.
    together_s: float = 5.0
    # A voter that needs relays keeps its vote for this long, because relays outlast a short fault by some seconds.
    relayed_s: float = 20.0


# -- the inputs: running nodes, and what the store remembers -----------------------------------------------------------


class AvailableNode(NamedTuple):
    """A node that is up, and may hold the store: it is neither a client nor on an ephemeral machine."""

    name: str
    zone: str
    # The oldest nodes, which have the lowest incarnations, are the most likely to stay.
    incarnation: int
    # Nodes on the same machine fail together.
    machine: str
    voter_preference: int = VoterPreference.NAMED
    # The node asks for this many voters. 0 means that it has no such setting.
    voter_count: int = 0
    # The voters cannot dial this node. It may be a laptop, and it depends on its relays.
    is_relayed: bool = False

    @classmethod
    def of(cls, record: NodeRecord) -> AvailableNode:
        return cls(
            record.node_id,
            record.zone,
            record.incarnation,
            record.machine,
            record.voter_preference,
            record.voter_count,
            is_relayed=bool(record.via),  # ``via`` lists the node's relays.
        )

    @property
    def rank(self) -> int:
        return RANKS.get(self.voter_preference, NEVER_RANK)


def available_nodes(
    records: Sequence[NodeRecord], voters: Container[str], is_direct: Callable[[str], bool]
) -> list[AvailableNode]:
    """Select the running nodes that may hold the store. ``is_direct`` tells whether a node is reached without a relay.

    A node takes a relay as soon as any member cannot dial it, even a passing laptop. So having a relay is not enough to
    count as relayed: the voters must need it.
    """
    records = [record for record in records if not record.client and not is_ephemeral(record.certificate)]
    voting = [record for record in records if record.node_id in voters]
    nodes = []
    for record in records:
        node = AvailableNode.of(record)
        has_relay = bool(record.via)
        if has_relay and node.name in voters:
            node = node._replace(is_relayed=_is_behind_nat(record, voting, records))
        elif has_relay:
            # Each node's record lists the members that it reaches only through a relay.
            is_reported = any(node.name in voter.relayed_members for voter in voting)
            node = node._replace(is_relayed=is_reported or not is_direct(node.name))
        nodes.append(node)
    return nodes


def _is_behind_nat(voter: NodeRecord, voting: Sequence[NodeRecord], records: Sequence[NodeRecord]) -> bool:
    """Whether a voter is behind a NAT or a firewall: it dials another voter that cannot dial it.

    If two voters cannot dial each other, the network between them is cut, and neither is the worse voter. While one
    machine has all votes, it is behind a NAT if none of the members that could vote instead can dial it.
    """
    others = [other for other in voting if other.machine != voter.machine]
    if others:
        return any(
            voter.node_id in other.relayed_members and other.node_id not in voter.relayed_members for other in others
        )
    learners = [
        other
        for other in records
        if other.machine != voter.machine
        and other.strong is StrongPart.MEMBER
        and other.voter_preference != VoterPreference.NO_VOTE
    ]
    return bool(learners) and all(voter.node_id in other.relayed_members for other in learners)


def relayed_members(records: Sequence[NodeRecord], is_relayed: Callable[[str], bool]) -> tuple[str, ...]:
    """Return the members that this node reaches only through a relay, for ``NodeRecord.relayed_members``."""
    members = [record.node_id for record in records if record.strong is StrongPart.MEMBER]
    return tuple(sorted(filter(is_relayed, members)))[:MAX_VOTERS]


class PlannedMembers(NamedTuple):
    """The next members of the group."""

    voters: tuple[str, ...]
    learners: tuple[str, ...]


class VoterRecords(NamedTuple):
    """An input of the planner: past voters and operators' choices. They are stored, so that all leaders agree."""

    # These nodes have had a vote, in the order in which they first got it.
    past_voters: tuple[str, ...] = ()
    # An operator has added (True) or removed (False) these nodes.
    choices: Mapping[str, bool] = {}

    @classmethod
    def of(cls, items: Iterable[KeyValue]) -> VoterRecords:
        """Read the keys below ``VOTERS_PREFIX``."""
        values = {item.key: item.value for item in items}
        choices = {
            key.removeprefix(CHOICE_PREFIX): value == ADDED
            for key, value in values.items()
            if key.startswith(CHOICE_PREFIX)
        }
        past_voters = bytes(values.get(PAST_VOTERS_KEY, b"")).decode(errors="replace").split()
        return cls(tuple(past_voters), choices)

    def is_added(self, name: str) -> bool:
        return self.choices.get(name, False)

    def is_removed(self, name: str) -> bool:
        """Whether an operator has removed the node. Without a choice for the node, that for its machine applies."""
        if name in self.choices:
            return not self.choices[name]
        machine, _, _ = name.partition("/")
        return not self.choices.get(machine, True)

    def may_vote(self, node: AvailableNode) -> bool:
        return node.voter_preference != VoterPreference.NO_VOTE and not self.is_removed(node.name)

    def sort_key(self, node: AvailableNode) -> tuple[int | str, ...]:
        """A sort key that is lower for a better voter."""
        return (
            not self.is_added(node.name),
            node.is_relayed,
            node.voter_preference != VoterPreference.STAYS,
            self.seniority(node.name),
            node.rank,
            node.incarnation,
            node.name,
        )

    def seniority(self, name: str) -> int:
        """A sort key that is lower for a node that got its first vote earlier."""
        return self.past_voters.index(name) if name in self.past_voters else NEVER_VOTED

    def seniority_of_machine(self, name: str) -> int:
        """Like ``seniority``, but for the node's machine, whose nodes may swap their numbers when they restart."""
        machines = [past_voter.partition("/")[0] for past_voter in self.past_voters]
        machine = name.partition("/")[0]
        return machines.index(machine) if machine in machines else NEVER_VOTED


# -- the ideal voters --------------------------------------------------------------------------------------------------


def choose_voters(nodes: Sequence[AvailableNode], voter_records: VoterRecords, count: int) -> list[str]:
    """Choose an odd number of voters. An even number would need a larger majority, and tolerate no more failures.

    ``count`` is the maximum, or 0 for the default. Each machine has one vote. Votes on two machines would outlast the
    loss of only one particular machine, which is no better than votes on one. So with fewer than three machines, all
    votes go to the best machine. A relayed node votes only if no other node can, or if an operator has added it.
    """
    allowed = sorted(filter(voter_records.may_vote, nodes), key=voter_records.sort_key)
    if not allowed:
        return []
    added = [node for node in allowed if voter_records.is_added(node.name)]
    candidates = _likely_to_stay(allowed, added, voter_records)
    spread = _spread_votes(candidates, voter_records, count)
    if len(added) <= 1:
        # Normally no node is added. A single one goes first, and does not change the number of voters.
        return _take_odd_number([*added, *spread], at_most=len(spread))

    # Every added node should vote, so four of them make five voters. The fifth is preferably on another machine.
    size = _round_down_to_odd(max(len(spread), len(added) + 1))
    one_per_machine = _one_of_each_machine(candidates, voter_records, size)
    return _take_odd_number([*added, *spread, *one_per_machine, *allowed], at_most=size)


def _take_odd_number(best_first: Sequence[AvailableNode], *, at_most: int) -> list[str]:
    """Return the first distinct names. If their number is even, leave out the last: four nodes make three voters."""
    names = list(dict.fromkeys([node.name for node in best_first]))
    return names[: _round_down_to_odd(min(at_most, len(names)))]


def _likely_to_stay(
    allowed: Sequence[AvailableNode], added: Container[AvailableNode], voter_records: VoterRecords
) -> list[AvailableNode]:
    """Drop relayed nodes and workers from ``allowed``, which is sorted best first. The best node always remains."""
    # Worker nodes are the least likely to stay, so they are normally candidates only if the best node is a worker too.
    worst_rank = max(allowed[0].rank, RANKS[VoterPreference.UNNAMED])
    has_direct = not all(node.is_relayed for node in allowed)
    candidates = []
    for node in allowed:
        if node in added:
            candidates.append(node)
        elif node.is_relayed and has_direct:
            continue
        elif node.rank <= worst_rank:
            candidates.append(node)
        elif voter_records.seniority_of_machine(node.name) < NEVER_VOTED:
            # A server that has voted before does not lose its vote to a laptop, even if it runs only workers.
            candidates.append(node)
    return candidates


def _spread_votes(candidates: Sequence[AvailableNode], voter_records: VoterRecords, count: int) -> list[AvailableNode]:
    """Choose one node per machine if that gives ``MIN_VOTERS``, and otherwise only nodes of the best machine."""
    spread = _one_of_each_machine(candidates, voter_records, count or SPREAD_VOTERS)
    if len(spread) >= MIN_VOTERS:
        return spread
    best = spread[0]
    on_best_machine = [node for node in candidates if node.machine == best.machine and node.rank <= best.rank]
    return on_best_machine[: count or MIN_VOTERS]


def _one_of_each_machine(
    nodes: Sequence[AvailableNode], voter_records: VoterRecords, max_count: int
) -> list[AvailableNode]:
    """The first node of each machine. Machines that have had a vote come first, then those in other zones."""
    firsts: dict[str, AvailableNode] = {}
    seniority: dict[str, int] = {}
    for node in nodes:
        firsts.setdefault(node.machine, node)
        seniority[node.machine] = min(
            seniority.get(node.machine, NEVER_VOTED), voter_records.seniority_of_machine(node.name)
        )
    others = list(firsts.values())
    chosen = list[AvailableNode]()
    while others and len(chosen) < max_count:
        zones = [node.zone for node in chosen]
        best = min(
            others,
            key=lambda node: (not voter_records.is_added(node.name), seniority[node.machine], zones.count(node.zone)),
        )
        others.remove(best)
        chosen.append(best)
    return chosen


def _round_down_to_odd(number: int) -> int:
    return number if number % 2 else number - 1


def shortlist(
    nodes: list[AvailableNode], members: Container[str], voter_records: VoterRecords, may_hold: Callable[[str], bool]
) -> list[AvailableNode]:
    """Drop the nodes that have no prospect of a vote. ``members`` stay, and so does the highest ``voter_count``."""
    if len(nodes) <= SHORTLIST_SIZE:
        return nodes
    ranked = sorted(
        nodes,
        key=lambda node: (not may_hold(node.name), not voter_records.may_vote(node), voter_records.sort_key(node)),
    )
    # Votes are spread over machines and zones, so the best nodes overall are not enough.
    kept = set(_interleave_zones(ranked)[:SHORTLIST_SIZE])
    kept.update(node.name for node in ranked[:SHORTLIST_SIZE])
    kept.add(max(ranked, key=lambda node: node.voter_count).name)
    return [node for node in nodes if node.name in kept or node.name in members]


def _interleave_zones(ranked: Sequence[AvailableNode]) -> list[str]:
    """Name the best node of each machine: first for each zone's best machine, then for its second best, and so on."""
    sort_keys: dict[str, tuple[int, int, str]] = {}
    machines_in_zone = Counter[str]()
    for overall_place, node in enumerate(ranked):
        if node.machine not in sort_keys:
            machines_in_zone[node.zone] += 1
            place_in_zone = machines_in_zone[node.zone]
            sort_keys[node.machine] = place_in_zone, overall_place, node.name
    return [name for _, _, name in sorted(sort_keys.values())]


# -- moving the group towards the ideal, over time ---------------------------------------------------------------------


class _Situation(Struct, frozen=True, kw_only=True):
    """The facts that all steps of one ``plan_next`` share."""

    now: float
    present: Configuration
    voter_records: VoterRecords
    must_leave: Container[str]
    # These nodes are up, and are not in ``must_leave``.
    staying: list[AvailableNode]
    # These present voters are in ``must_leave``.
    leaving_voters: list[str]
    # ``choose_voters`` gets this ``count``.
    max_voters: int
    is_leader_leaving: bool


class VoterPlanner:
    """Decides for the leader which nodes should be in the group. It plans one change at a time, as Raft requires.

    Nobody configures the voters of a mesh, and its nodes range from servers to scripts that run for a second. So a node
    first joins as a learner, and gets a vote only when it has the log and has stayed up for a probation time. A voter
    that is down is replaced only after a delay, so that a restart moves no votes. ``choose_voters`` spreads the votes
    over machines.
    """

    def __init__(self, settings: VoterSettings) -> None:
        self._settings = settings
        self._uptimes = _Uptimes(settings)
        self._relayed = _RelayedNodes(settings)
        self._spares = _SpareNodes(settings)
        self.requested_counts = RequestedVoterCounts(settings)
        # The leader first saw each of these members down at the given time.
        self._gone_since: dict[str, float] = {}
        # A single voter last became three at this time, on the way to more.
        self._grew_to_three_at = -inf

    # -- on every node, since it may become the leader -----------------------------------------------------------------

    def update_nodes(self, now: float, available: Sequence[AvailableNode], voters: Sequence[str]) -> None:
        """Record which nodes are up, and which vote."""
        self._relayed.update_nodes(now, available, voters)
        self._spares.update_nodes(now, available, voters)
        self._uptimes.update_nodes(now, available, voters)
        running = self._uptimes.up_since
        self.requested_counts.update_nodes(now, available, running)
        # A member may return while another node leads. Its next outage must not count from the previous one.
        self._gone_since = {name: since for name, since in self._gone_since.items() if name not in running}

    # -- on the leader -------------------------------------------------------------------------------------------------

    def past_voters(self, stored: Sequence[str]) -> tuple[str, ...]:
        """The stored past voters, and then the other voters that this node has seen."""
        return self._uptimes.past_voters(stored)

    def plan_next(
        self,
        now: float,
        present: Configuration,
        available: Sequence[AvailableNode],
        is_ready: Mapping[str, bool],
        must_leave: Container[str] = (),
        voter_records: VoterRecords = VoterRecords(),  # noqa: B008 - it cannot be changed
        successors: Container[str] | None = None,
    ) -> PlannedMembers | None:
        """The next change, or None if none is needed or possible. It gives votes only to nodes that are up.

        For example, A is the only voter, and B and C start on other machines. After ``settle_s``, a call adds both as
        learners. Later calls return None until both have passed their probation and caught up, since two voters would
        be an even number. The next call makes all three voters.

        Args:
            present: The group's members now.
            available: The nodes that are up.
            is_ready: Says for each learner whether it has caught up.
            must_leave: The members to remove at once, such as damaged ones, or a leader that is shutting down.
            successors: None, unless the leader is leaving. Then only these nodes are chosen, without any probation.
        """
        self.update_nodes(now, available, present.voters)
        gone = [name for name in present.members if name not in self._uptimes.up_since]
        self._gone_since = {name: self._gone_since.get(name, now) for name in gone}
        nodes = self._relayed.with_relay_status(now, available, present.voters)
        situation = _Situation(
            now=now,
            present=present,
            voter_records=voter_records._replace(past_voters=self._uptimes.past_voters(voter_records.past_voters)),
            must_leave=must_leave,
            staying=[node for node in nodes if node.name not in must_leave],
            leaving_voters=[name for name in present.voters if name in must_leave],
            max_voters=self.requested_counts.max_voters(present.voters),
            is_leader_leaving=successors is not None,
        )
        if successors is not None:
            trusted = [node for node in situation.staying if node.name in successors]
            return self._plan(situation, settled=trusted, past_probation=trusted, is_ready=is_ready)

        settled = [
            node for node in situation.staying if node.name in present.voters or self._has_settled(situation, node)
        ]
        past_probation = [node for node in settled if self._has_passed_probation(situation, node, available)]
        return self._plan(situation, settled, past_probation, is_ready)

    def _has_settled(self, situation: _Situation, node: AvailableNode) -> bool:
        if situation.voter_records.is_added(node.name):
            return True
        return situation.now - self._uptimes.up_since[node.name] >= self._settings.settle_s

    def _has_passed_probation(
        self, situation: _Situation, node: AvailableNode, available: Sequence[AvailableNode]
    ) -> bool:
        voters = situation.present.voters
        if node.name in voters or situation.voter_records.is_added(node.name):
            return True
        # A node that declares that it stays needs no probation, unless its machine already has a vote.
        if node.voter_preference == VoterPreference.STAYS:
            machine_votes = any(other.machine == node.machine and other.name in voters for other in available)
            if not machine_votes:
                return True
        return self._uptimes.probation_left_s(situation.now, node.name, situation.voter_records) <= 0

    def _plan(
        self,
        situation: _Situation,
        settled: Sequence[AvailableNode],
        past_probation: Sequence[AvailableNode],
        is_ready: Mapping[str, bool],
    ) -> PlannedMembers | None:
        """Add the missing learners. If none is missing, move the votes and drop the members that are not needed."""
        present = situation.present

        # Look ahead to who will vote later, because those nodes need replicas first. For example, A votes, B and C are
        # catching up, and D and E are on probation. The best voters are A now, A to C after the catch-up, and all five
        # after the probation.
        voters_after_catch_up = choose_voters(past_probation, situation.voter_records, situation.max_voters)
        voters_after_probation = choose_voters(settled, situation.voter_records, situation.max_voters)
        members = self._choose_members(situation, [*voters_after_catch_up, *voters_after_probation], settled)
        new_learners = [name for name in members if name not in present.members]
        if new_learners:
            return PlannedMembers(present.voters, (*present.learners, *new_learners))

        best = _best_voters_now(situation, past_probation, is_ready, voters_after_catch_up)
        if best:
            voters = self._step_towards(situation, best, voters_after_catch_up)
        elif situation.leaving_voters:
            # No node qualifies, but a voter must go. Keep one other voter that is up.
            voters = [node.name for node in situation.staying if node.name in present.voters][:1]
            if not voters:
                return None
        else:
            voters = present.voters

        learners = [name for name in members if name not in voters]
        if sorted(voters) == sorted(present.voters) and sorted(learners) == sorted(present.learners):
            return None
        return PlannedMembers(tuple(voters), tuple(learners))

    def _step_towards(
        self, situation: _Situation, best: Sequence[str], voters_after_catch_up: Sequence[str]
    ) -> Sequence[str]:
        """Return the next voters: the ``best`` ones, unless that change would be hasty."""
        present_voters = situation.present.voters
        if self._should_wait(situation, best, voters_after_catch_up):
            return present_voters
        if len(best) < MIN_VOTERS and self._expects_spare(situation):
            waited_s = self._spares.start_or_continue_wait(situation.now)
            if waited_s < self._settings.await_spare_s:
                return present_voters

        # Grow from one voter to three first, and let those settle. A majority of five would depend on more nodes that
        # have never voted, whereas a majority of three needs only one of them.
        if len(present_voters) == 1 and len(best) > MIN_VOTERS and not situation.is_leader_leaving:
            self._grew_to_three_at = situation.now
            return best[:MIN_VOTERS]
        if len(best) > len(present_voters) and situation.now < self._grew_to_three_at + self._settings.settle_s:
            return present_voters
        return best

    def _should_wait(self, situation: _Situation, best: Sequence[str], voters_after_catch_up: Sequence[str]) -> bool:
        """Whether to postpone the change to ``best``, since a voter may return or a successor is getting the log."""
        present = situation.present
        voter_records = situation.voter_records
        gone = [name for name in present.voters if name in self._gone_since]
        # Never wait if a vote is lost for good: its node is leaving, or is both down and removed.
        if situation.leaving_voters or any(map(voter_records.is_removed, gone)):
            return False

        # A voter that is down gets time to return, unless that would delay an operator's change.
        is_operator_request = any(map(voter_records.is_removed, present.voters)) or any(
            voter_records.is_added(name) and name not in present.voters for name in best
        )
        if gone and not is_operator_request:
            gone_s = situation.now - max(self._gone_since[name] for name in gone)
            return gone_s < self._grace_period_s(present=len(present.voters), gone=len(gone), planned=len(best))

        # A reduction is needless if more voters are about to catch up.
        is_reduction = len(best) < len(present.voters)
        return is_reduction and len(voters_after_catch_up) > len(best)

    def _grace_period_s(self, *, present: int, gone: int, planned: int) -> float:
        """How long to wait for the return of the voter that went down last. The arguments are numbers of voters."""
        if planned >= present:
            return self._settings.replace_after_s
        # Fewer voters can be safer: three voters that are all up survive another failure, but five voters of which two
        # are down do not.
        is_next_failure_fatal = 2 * (gone + 1) > present
        if planned >= MIN_VOTERS and is_next_failure_fatal:
            return self._settings.replace_after_s
        return self._settings.drop_after_s

    def _expects_spare(self, situation: _Situation) -> bool:
        """Whether a spare node may avert a reduction to one voter, which would commit each write on a single disk."""
        voters = situation.present.voters
        is_urgent = bool(situation.leaving_voters) or any(map(situation.voter_records.is_removed, voters))
        if is_urgent or len(voters) < MIN_VOTERS:
            return False
        candidates = [node for node in situation.staying if node.name in voters]
        candidates += [node for node in self._spares.nodes if node.name not in situation.must_leave]
        return len(choose_voters(candidates, situation.voter_records, situation.max_voters)) >= MIN_VOTERS

    def _choose_members(
        self, situation: _Situation, future_voters: Sequence[str], settled: Sequence[AvailableNode]
    ) -> list[str]:
        """The nodes that should have a replica: those that will vote, those that have one, and enough others.

        A member that is down keeps its place for ``replace_after_s``. It then only fills a place for which there is no
        running node, until it is dropped after ``drop_after_s``.
        """
        gone_s = {name: situation.now - since for name, since in self._gone_since.items()}
        keeping_place = []
        replaceable = []
        for name in situation.present.members:
            down_s = gone_s.get(name, 0.0)
            if name in situation.must_leave or down_s >= self._settings.drop_after_s:
                continue
            # There is no reason to wait for a member that the operator has removed.
            if name in gone_s and situation.voter_records.is_removed(name):
                continue
            if down_s < self._settings.replace_after_s:
                keeping_place.append(name)
            else:
                replaceable.append(name)
        members = list(dict.fromkeys((*future_voters, *keeping_place)))[:MAX_MEMBERS]

        # Fill up to the minimum number of replicas, preferring machines that have none.
        while len(members) < MIN_VOTERS:
            others = [node for node in settled if node.name not in members]
            if not others:
                break
            used = [node.machine for node in settled if node.name in members]
            best = min(others, key=lambda node: (node.machine in used, node.is_relayed, node.rank, node.incarnation))
            members.append(best.name)

        vacancies = max(0, MIN_VOTERS - len(members))
        return members + [name for name in replaceable if name not in members][:vacancies]

    # -- on a voter that leaves ----------------------------------------------------------------------------------------

    def trusted_successors(
        self,
        now: float,
        own: AvailableNode,
        others: Sequence[AvailableNode],
        voters: Sequence[str],
        voter_records: VoterRecords,
        listed_at: Mapping[str, float] = MappingProxyType({}),
    ) -> list[str]:
        """Return the nodes to which this node, ``own``, may hand its vote when it shuts down.

        Nodes that may be short-lived are left out. If one of them exited with the vote, the vote would be missing for
        longer than if this node kept it until its next start.

        ``listed_at`` says since when each one's process is up. That may be long before it took over a replica.
        """
        self.update_nodes(now, [own, *others], voters)
        voter_records = voter_records._replace(past_voters=self.past_voters(voter_records.past_voters))
        own, *others = self._relayed.with_relay_status(now, [own, *others], voters)

        def is_trusted(node: AvailableNode) -> bool:
            if node.is_relayed and not (own.is_relayed or voter_records.is_added(node.name)):
                return False  # It may be a laptop that is asleep when this node returns.
            was_chosen = node.name in voter_records.past_voters or voter_records.is_added(node.name)
            if was_chosen or node.voter_preference == VoterPreference.STAYS:
                return True
            is_less_likely_to_stay = node.rank > own.rank
            is_worker = node.voter_preference == VoterPreference.WORKER
            if is_less_likely_to_stay and (node.machine == own.machine or is_worker):
                return False
            left_s = self._uptimes.probation_left_s(now, node.name, voter_records, listed_at.get(node.name, inf))
            return left_s <= self._settings.together_s

        return [node.name for node in others if voter_records.may_vote(node) and is_trusted(node)]


def _best_voters_now(
    situation: _Situation,
    past_probation: Sequence[AvailableNode],
    is_ready: Mapping[str, bool],
    voters_after_catch_up: Container[str],
) -> list[str]:
    """Choose among the present voters and the learners that have caught up."""
    # A relayed learner must not get a vote merely by catching up before a better node.
    promotable = [
        node.name
        for node in past_probation
        if is_ready.get(node.name) and (node.name in voters_after_catch_up or not node.is_relayed)
    ]
    eligible = [node for node in past_probation if node.name in situation.present.voters or node.name in promotable]
    return choose_voters(eligible, situation.voter_records, situation.max_voters)


# -- what the planner remembers about nodes ----------------------------------------------------------------------------


class _Uptimes:
    """Tracks how long nodes have been up and how long voters were down, which determines their probations."""

    def __init__(self, settings: VoterSettings) -> None:
        self._settings = settings
        # ``update_nodes`` was first called at this time.
        self._began_at: float | None = None
        # Exactly these nodes were up at its last call.
        self.up_since: dict[str, float] = {}
        # These are the voters that this node has seen, in order. Each maps to the time when it was last up.
        self._voter_last_up_at: dict[str, float] = {}
        # Each of them was away for this long before it came back.
        self._downtime_s: dict[str, float] = {}

    def update_nodes(self, now: float, available: Sequence[AvailableNode], voters: Sequence[str]) -> None:
        if self._began_at is None:
            self._began_at = now
        was_up = self.up_since
        self.up_since = {node.name: was_up.get(node.name, now) for node in available}

        for name in voters:
            self._voter_last_up_at.setdefault(name, self._began_at)
        for name, last_up_at in self._voter_last_up_at.items():
            if name in was_up:
                # The previous call may have been long ago, so a voter that it saw counts as up until now.
                self._voter_last_up_at[name] = now
            elif name in self.up_since:
                # The voter has returned.
                self._downtime_s[name] = now - last_up_at
                self._voter_last_up_at[name] = now
        if len(self._voter_last_up_at) > MAX_PAST_VOTERS:
            self._forget_longest_absent_voter()

    def _forget_longest_absent_voter(self) -> None:
        name = min(self._voter_last_up_at, key=self._voter_last_up_at.__getitem__)
        del self._voter_last_up_at[name]
        self._downtime_s.pop(name, None)

    def probation_left_s(self, now: float, name: str, voter_records: VoterRecords, listed_at: float = inf) -> float:
        """Return the rest of a node's probation.

        Nodes that start together probably belong to one deployment, whereas a latecomer may be a script. So a node that
        appears 3 s after this one has a probation of 3 s, and one that appears an hour later has the maximum,
        ``stay_s``. For a former voter, the probation is a fraction of its downtime.
        """
        since = min(self.up_since[name], listed_at)
        needed_s = since - (self._began_at or 0.0)
        if name in voter_records.past_voters:
            needed_s = self._downtime_s.get(name, needed_s) / PROBATION_DIVISOR
        return min(self._settings.stay_s, needed_s) - (now - since)

    def past_voters(self, stored: Sequence[str]) -> tuple[str, ...]:
        past_voters = list(dict.fromkeys((*stored, *self._voter_last_up_at)))
        excess = len(past_voters) - MAX_PAST_VOTERS
        if excess <= 0:
            return tuple(past_voters)
        forgotten = [name for name in past_voters if name not in self.up_since][:excess]
        return tuple(name for name in past_voters if name not in forgotten)[:MAX_PAST_VOTERS]


class RequestedVoterCounts:
    """The numbers of voters that nodes ask for. A request still applies for ``drop_after_s`` after its node is gone."""

    def __init__(self, settings: VoterSettings) -> None:
        self._settings = settings
        self._counts: dict[str, int] = {}
        # These nodes of ``_counts`` are down.
        self._gone_since: dict[str, float] = {}
        # The largest count is paired with the node that asks for it. Without any request, the pair is (0, "").
        self.largest = (0, "")

    def update_nodes(self, now: float, available: Sequence[AvailableNode], running: Container[str]) -> None:
        counts = {node.name: node.voter_count for node in available if node.voter_count}
        gone_since = {}
        for name, count in self._counts.items():
            since = self._gone_since.get(name, now)
            if name not in running and since > now - self._settings.drop_after_s:
                counts[name] = count
                gone_since[name] = since
        self._counts = counts
        self._gone_since = gone_since
        self.largest = max([(count, name) for name, count in counts.items()], default=(0, ""))

    def max_voters(self, voters: Sequence[str]) -> int:
        """Return the number of voters that nodes are configured for, or 0 if none has that setting.

        Any node can raise the number. It falls below the present number only if one of the voters has the setting.
        """
        count, _ = self.largest
        if not count or any(name in self._counts for name in voters):
            return count
        return max(count, len(voters))


class _RelayedNodes:
    """Tracks which nodes count as relayed, with delays that keep votes from moving back and forth.

    A voter counts as relayed only after ``relayed_s``. A non-voter that becomes directly reachable still counts as
    relayed for as long as it had been relayed, but at most for ``stay_s``. For example, a learner that needs a relay
    from 0 s to 30 s counts as relayed until 60 s.
    """

    def __init__(self, settings: VoterSettings) -> None:
        self._settings = settings
        # Each of these nodes counts as relayed from the given time.
        self._relayed_from: dict[str, float] = {}
        # These nodes still count as relayed, but have been directly reachable since the given time.
        self._direct_since: dict[str, float] = {}

    def update_nodes(self, now: float, available: Sequence[AvailableNode], voters: Container[str]) -> None:
        # Both tables are rebuilt from their previous contents, so that nodes that are down drop out.
        before = self._relayed_from
        direct_since = self._direct_since
        self._relayed_from = {}
        self._direct_since = {}
        for node in available:
            name = node.name
            if node.is_relayed:
                delay_s = self._settings.relayed_s if name in voters else 0.0
                self._relayed_from[name] = before.get(name, now + delay_s)
            elif name in before and name not in voters:
                # This non-voter was relayed, and is directly reachable now. Keep it marked until that has lasted.
                since = direct_since.get(name, now)
                was_relayed_s = since - before[name]
                if now - since < min(self._settings.stay_s, was_relayed_s):
                    self._relayed_from[name] = before[name]
                    self._direct_since[name] = since

    def with_relay_status(
        self, now: float, nodes: Sequence[AvailableNode], voters: Container[str]
    ) -> list[AvailableNode]:
        """Return the nodes with ``is_relayed`` set as it counts now.

        If several voters become relayed, none is marked until all their delays have passed. Otherwise the last of them
        would briefly look like the only good voter.
        """
        have_all_delays_passed = all(at <= now for at in self._relayed_from.values())
        marked = list(nodes)
        for index, node in enumerate(nodes):
            if node.name in self._relayed_from:
                marked[index] = node._replace(is_relayed=have_all_delays_passed or node.name not in voters)
        return marked


class _SpareNodes:
    """The nodes without a vote that may soon be able to get one, and how long the leader has waited for them.

    A spare node counts during its probation and while it catches up. It also counts for ``drop_after_s`` after it was
    last directly reachable, since it may only be restarting.
    """

    def __init__(self, settings: VoterSettings) -> None:
        self._settings = settings
        self._last_seen: dict[str, tuple[AvailableNode, float]] = {}
        self._waiting_since = -inf
        self._last_waited_at = -inf

    def update_nodes(self, now: float, available: Sequence[AvailableNode], voters: Collection[str]) -> None:
        # With fewer voters, there is no reduction to postpone.
        if len(voters) >= MIN_VOTERS:
            self._last_seen |= {node.name: (node, now) for node in available if not node.is_relayed}
        self._last_seen = {
            name: (node, seen_at)
            for name, (node, seen_at) in self._last_seen.items()
            if name not in voters and now - seen_at < self._settings.drop_after_s
        }

    @property
    def nodes(self) -> list[AvailableNode]:
        return [node for node, _ in self._last_seen.values()]

    def start_or_continue_wait(self, now: float) -> float:
        """Record that the leader is waiting for a spare node, and return for how many seconds it has waited."""
        # After such a long gap, the previous wait has ended, and a new one begins.
        if now - self._last_waited_at > self._settings.replace_after_s:
            self._waiting_since = now
        self._last_waited_at = now
        return now - self._waiting_since


# -- checking an operator's choice -------------------------------------------------------------------------------------


def refusal_of(name: str, vote: bool | None, nodes: Sequence[AvailableNode], voter_records: VoterRecords) -> str:
    """Why an operator cannot give a node a vote, or take it away; "" if that is safe. ``nodes`` may hold the store."""
    # ``vote`` is True to add the node, False to remove it, and None to leave the choice to the planner again.
    if vote is None:
        return ""
    after = voter_records._replace(choices={**voter_records.choices, name: vote})
    voters = choose_voters(nodes, after, 0)
    if not vote:
        return "" if voters else f"no other eligible voter is running: start one, or keep {name} as a voter"
    node = next((node for node in nodes if node.name == name), None)
    if node is None:
        return (
            f"{name} is not running, is a client, is ephemeral, or is not allowed to store all keys by the mesh policy"
        )
    if node.voter_preference == VoterPreference.NO_VOTE:
        return f"{name} was started with --no-voter or voter=False: restart it without that setting"
    added = [node.name for node in nodes if after.is_added(node.name) and after.may_vote(node)]
    if not set(added).issubset(voters):
        others = ", ".join(other for other in added if other != name)
        return (
            f"with {others}, there would be {len(added)} voters, and an even number tolerates no more failures than "
            "the odd number below it: start another node, or unpin a voter with 'zmesh raft auto NODE'"
        )
    return ""
