"""Making the next view: members propose changes, and the *view leaders* of the present view combine them.

``Proposals`` sends this node's proposed changes to the leaders. ``ViewLeader`` does a leader's work: it collects
statements, asks the other observers and the accused node, waits a moment so that several changes go into one view, and
decides. Any node may be a leader of a view, by its position on a ring. It need not be trusted, because the evidence is
sent with its decision. Asking the other observers and the accused node serves as an indirect probe.

A *view* is the list of members. A change is a signed *statement*: ``Alive`` (a node joins or changes), ``Left``, or an
``Accusation`` by one of the *observers* that watch a member. In a *small* view (by default up to 32 members), all
members observe each other, and one accuser can suffice. In a larger, *wide* view, each member has about eight
observers, and a removal needs a *quorum* of them.

A member is accused of being SILENT (it sends nothing), ENDED (it is silent, and its port refuses connections), or LOSSY
(most of its heartbeats are lost). Lossy members are removed later than the others, and only from wide views.

The leaders differ from view to view. In a wide view, ``Alive`` statements go to the *registrars* first: three leaders
that stay the same until a member joins or goes. An accusation names the *incarnation* (the run of the process) and the
*life* (a counter of its returns) of the accused, and is void once either has changed.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Final

from msgspec import Struct, field

from zmesh.base.backoff import Backoff
from zmesh.base.bounded import BoundedTable
from zmesh.base.incidents import IncidentKind
from zmesh.base.records import Accusation, AccusationReason, Alive, Departure, Left, Removal, Statement
from zmesh.registry.protocol.messages import (
    Hello,
    JoinRefusal,
    Proposal,
    Refutation,
    SuspectQuery,
    departure_notice,
    outlives,
    signed,
)
from zmesh.registry.protocol.view import MembershipState

FOREVER: Final = float("inf")
# A leader's *rank* is its place in the order in which the leaders act, from 0. Nodes that are informed only as a
# precaution have this rank. They act if no leader does.
LAST_RANK: Final = 4
# A leader normally waits ``settings.ask_wait_s`` for answers about a suspect. If all observers have answered, and a
# quorum says that the node has ended, the leader waits only for this fraction of that time.
ENDED_SHARE: Final = 0.15
# If all have answered without such a quorum, the leader waits for this fraction, because the accused may still answer.
SILENT_SHARE: Final = 0.6
# More joins than this are a burst. They wait until no further join arrives, and then go into one view.
BURST_SIZE: Final = 4
# A small view collects joins and leaves only briefly, because a short-lived program has to wait for them.
NEWCOMER_WAIT_S: Final = 0.01
# At most this many ``Alive`` statements wait at a leader.
MAX_WAITING_STATEMENTS: Final = 16_384
# After a refuted accusation, the accuser's further accusations of the same node are ignored with this backoff.
ACCUSER_BACKOFF: Final = Backoff(5.0, 80.0)
# At most this many (accuser, accused) pairs are remembered for that backoff.
MAX_IGNORED_ACCUSERS: Final = 4096


class Suspect(Struct):
    """An accused member, with the evidence for and against it. No observer counts on both sides."""

    alive: Alive
    opened_at: float
    # The accusations are indexed by accuser, so that each accuser counts once.
    accusations: dict[str, Accusation] = field(default_factory=dict)
    # These observers still hear the member.
    heard_by: dict[str, None] = field(default_factory=dict)
    # The member itself has answered.
    is_refuted: bool = False

    def add_accusation(self, accusation: Accusation) -> None:
        self.accusations[accusation.accuser] = accusation
        self.heard_by.pop(accusation.accuser, None)

    def add_refutation(self, observer: str, reason: AccusationReason) -> None:
        """Count an observer for the member, unless that observer upholds an accusation of another kind."""
        accusation = self.accusations.get(observer)
        if accusation is not None:
            # Hearing a node does not disprove its losses, or the reverse.
            accuses_of_losses = accusation.reason is AccusationReason.LOSSY
            refutes_losses = reason is AccusationReason.LOSSY
            if accuses_of_losses != refutes_losses:
                return
            del self.accusations[observer]
        self.heard_by[observer] = None

    def count(self, reason: AccusationReason) -> int:
        """The number of accusations with this reason."""
        return sum(1 for accusation in self.accusations.values() if accusation.reason is reason)

    @property
    def is_lossy(self) -> bool:
        """Whether at least half of the accusers say that the member loses messages."""
        return 2 * self.count(AccusationReason.LOSSY) >= len(self.accusations)

    def settled_at(self, state: MembershipState) -> float:
        """Return the time at which a leader has waited long enough for evidence."""
        settings = state.settings
        if self.is_refuted:
            return self.opened_at
        observers = state.asked_observers(self.alive.node_id)
        if not all(name in self.accusations or name in self.heard_by for name in observers):
            return self.opened_at + settings.ask_wait_s
        has_ended = self.count(AccusationReason.ENDED) >= state.quorum(self.alive.node_id)
        return self.opened_at + settings.ask_wait_s * (ENDED_SHARE if has_ended else SILENT_SHARE)

    def has_enough_accusers(self, state: MembershipState) -> bool:
        if self.is_lossy:
            lossy = self.count(AccusationReason.LOSSY)
            # A small view never removes a lossy member. Such accusations can only date from when the view was wide, and
            # with a small view's quorum of 1, a single one of them would remove the member.
            return not state.view.is_small_mesh and lossy >= self._needed_accusers(state, lossy)
        # Accusations of message loss count too, because those observers do not hear the member either.
        accusers = len(self.accusations)
        return not self.is_refuted and accusers >= self._needed_accusers(state, accusers)

    def _needed_accusers(self, state: MembershipState, accusers: int) -> int:
        """The required number of accusers: a majority of the observers that answered, and at least the quorum."""
        answered = accusers + len(self.heard_by)
        majority = math.ceil(answered * state.settings.agreement)
        return max(state.quorum(self.alive.node_id), majority)

    def removal(self) -> Removal:
        alive = self.alive
        return Removal(alive.node_id, alive.incarnation, alive.life, tuple(self.accusations.values()))


class NameConflict(Struct):
    """A newer incarnation claims a member's name. The member has until ``until`` to show that it is still running."""

    claimant: Alive
    until: float


class _LeaderRank:
    """This node's rank for the changes that wait at it.

    The node takes the lowest rank that a proposer has given it. It falls back to ``LAST_RANK`` while it may be the
    wrong node to decide: if no member has asked it, or if a new view has other leaders.
    """

    def __init__(self) -> None:
        self.effective = 0
        self._lowest_proposed = 0

    def add_proposal(self, rank: int, *, is_first: bool, is_from_member: bool) -> None:
        # A sender that is not a member has another view. Act last, because a view made here would diverge from it.
        effective = rank if is_from_member else max(rank, LAST_RANK)
        if is_first:
            self._lowest_proposed = rank
            self.effective = effective
        else:
            self._lowest_proposed = min(rank, self._lowest_proposed)
            self.effective = min(effective, self.effective)

    def view_changed(self, *, is_responsible: bool) -> None:
        self.effective = self._lowest_proposed if is_responsible else LAST_RANK


class ViewLeader:
    """Collects the changes for the next view, and decides about them when that is due.

    Every node has a ``ViewLeader``, because any node may be a leader. A proposal goes to three leaders, each with a
    different *rank*. A leader delays its decision by ``takeover_s`` times its rank, so normally only the leader of rank
    0 makes a view. The others get that view in time, and find nothing left to do.

    For example, the member X crashes, and its observer A accuses it:

    1. ``take`` makes X a ``Suspect``, and questions X and its other observers.
    2. Their answers are further accusations (``take``) or refutations (``refute``). Each input recomputes ``due``.
    3. At that time, the owner calls ``decide``, which removes X if it has not answered and has enough accusers.
    4. The new view reaches the other leaders, whose ``view_changed`` drops the suspect.

    Three kinds of work each have a deadline: joins and leaves, silent suspects, and lossy suspects. ``due`` is the
    earliest of them, plus the delay for the rank.
    """

    def __init__(self, state: MembershipState, can_refute: Callable[[str, AccusationReason, str], bool]) -> None:
        """Create a leader with no pending changes.

        ``can_refute(node, reason, leader)`` returns whether this node's own observation refutes an accusation.
        """
        self.state = state
        self._can_refute = can_refute
        # These four hold the changes that wait for a decision, by node name. The claimant of each conflict is also in
        # ``alive``, where it stays until the conflict ends.
        self.alive: dict[str, Alive] = {}
        self.left: dict[str, Left] = {}
        self.suspects: dict[str, Suspect] = {}
        self.conflicts: dict[str, NameConflict] = {}
        self._ignored_accusers = IgnoredAccusers()
        self._rank = _LeaderRank()
        # The oldest waiting ``Alive`` or ``Left`` has been waiting since this time.
        self._batch_started_at = FOREVER
        # The latest join arrived at this time, and ``decide`` must be called at the time ``due``.
        self._last_join_at = -FOREVER
        self.due = FOREVER

    # -- statements ----------------------------------------------------------------------------------------------------

    def take(self, sender: str, rank: int, statements: tuple[Statement, ...] | list[Statement]) -> None:
        """Process a proposal. Each statement is checked by itself, whoever forwarded it."""
        was_empty = not (self.alive or self.left or self.suspects)
        for statement in statements:
            if isinstance(statement, Alive):
                self._take_alive(sender, statement)
            elif isinstance(statement, Left):
                self._take_left(statement)
            else:
                self._take_accusation(statement)
        self._rank.add_proposal(rank, is_first=was_empty, is_from_member=sender in self.state.view.members)
        self._schedule_decision()

    def _take_alive(self, sender: str, alive: Alive) -> None:
        """Queue a valid new statement for the next view. If it claims a member's name, query that member first."""
        state = self.state
        known = self.alive.get(alive.node_id)
        departure = state.gone.get(alive.node_id)
        if departure is not None and not outlives(alive, departure):
            if sender != state.own.node_id:
                # The sender does not know that the proposed node has gone, so send it the departure.
                state.send(sender, departure_notice(departure))
            return
        if not state.is_new(alive) or (known is not None and alive.order <= known.order):
            return
        if len(self.alive) >= MAX_WAITING_STATEMENTS or not state.verifies(alive):
            return
        if alive.node_id == state.own.node_id and alive.incarnation != state.own.incarnation:
            # The statement claims this node's own name, which is evidently in use.
            self._refuse(alive, state.own.incarnation)
            return

        member = state.member(alive.node_id)
        if member is not None and member.incarnation != alive.incarnation:
            self._open_conflict(member, claimant=alive)
        self.alive[alive.node_id] = alive
        self._batch_started_at = min(self._batch_started_at, state.now)
        if member is None and known is None:
            self._last_join_at = state.now

    def _open_conflict(self, member: Alive, claimant: Alive) -> None:
        """Ask a member whether it still runs, because a newer process claims its name. Silence means a restart."""
        state = self.state
        name = member.node_id
        if name not in self.left and name not in self.conflicts:
            self.conflicts[name] = NameConflict(claimant, state.now + state.settings.ask_wait_s)
            state.send(name, SuspectQuery(name, member.incarnation, member.life, AccusationReason.SILENT))

    def _resolve_conflict(self, conflict: NameConflict, incarnation: int) -> None:
        """Process an answer under a contested name. If it is from the old process, refuse the new one."""
        node_id = conflict.claimant.node_id
        del self.conflicts[node_id]
        if incarnation < conflict.claimant.incarnation:
            self.alive.pop(node_id, None)
            self._refuse(conflict.claimant, incarnation)

    def _refuse(self, claimant: Alive, incarnation: int) -> None:
        self.state.send_to(claimant.contact, JoinRefusal("duplicate_name", incarnation))
        name = claimant.node_id
        reason = f"a second node named {name} was refused: choose another name, or stop the first one"
        self.state.report(IncidentKind.DUPLICATE_NAME, source=name, reason=reason)

    def _take_left(self, left: Left) -> None:
        """Queue a member's leave for the next view, or cancel the join of a node that leaves before it is admitted."""
        self._cancel_join(left)
        if self._is_from_member(left) and left.node_id not in self.left and self.state.verifies(left):
            self.left[left.node_id] = left
            self._batch_started_at = min(self._batch_started_at, self.state.now)

    def _cancel_join(self, left: Left) -> None:
        newcomer = self.alive.get(left.node_id)
        if newcomer is not None and newcomer.incarnation == left.incarnation and self.state.verifies(left, newcomer):
            del self.alive[left.node_id]
            self.conflicts.pop(left.node_id, None)
            # Remember the departure, because another leader may have admitted the newcomer, or be about to.
            self.state.record_unverified(left)

    def _take_accusation(self, accusation: Accusation) -> None:
        """Add a valid accusation to the evidence. The first one against a member starts the questioning."""
        state = self.state
        node_id = accusation.node_id
        if node_id == state.own.node_id or not self.may_accuse(accusation):
            return
        if not state.verifies(accusation):
            return
        suspect = self.suspects.get(node_id)
        is_new = suspect is None
        if suspect is None:
            suspect = self.suspects[node_id] = Suspect(state.view.members[node_id], state.now)
        suspect.add_accusation(accusation)
        if is_new:
            self._question_observers(suspect, accusation)

    def may_accuse(self, accusation: Accusation) -> bool:
        """Whether the accuser observes the node, means its present life, and was not refuted about it recently."""
        state = self.state
        if not state.is_current_life(accusation.node_id, accusation.incarnation, accusation.life):
            return False
        if self._ignored_accusers.is_ignored(accusation.accuser, accusation.node_id, state.now):
            return False
        return state.is_observer(accusation.accuser, accusation.node_id)

    def _question_observers(self, suspect: Suspect, accusation: Accusation) -> None:
        """Ask the accused and its other observers whether it is alive. This node may be one of those observers."""
        state = self.state
        alive = suspect.alive
        ask = SuspectQuery(alive.node_id, alive.incarnation, alive.life, accusation.reason)
        for observer in state.asked_observers(alive.node_id):
            if observer == state.own.node_id:
                if self._can_refute(alive.node_id, accusation.reason, observer):
                    suspect.heard_by[observer] = None
            elif observer != accusation.accuser:
                state.send(observer, ask)
        state.send(alive.node_id, ask)

    def refute(self, sender: str, refutation: Refutation) -> None:
        """Process a refutation by an observer that hears the accused, or by the accused itself."""
        conflict = self.conflicts.get(refutation.node_id)
        if conflict is not None and sender == refutation.node_id:
            self._resolve_conflict(conflict, refutation.incarnation)
        suspect = self.suspects.get(refutation.node_id)
        if suspect is None:
            return
        if (suspect.alive.incarnation, suspect.alive.life) != (refutation.incarnation, refutation.life):
            return
        if sender == refutation.node_id:
            suspect.is_refuted = True
        elif self.state.is_observer(sender, refutation.node_id):
            suspect.add_refutation(sender, refutation.reason)
        self._schedule_decision()

    # -- when to decide ------------------------------------------------------------------------------------------------

    def _schedule_decision(self) -> None:
        self.due = min(self._changes_due(), self.silent_due(), self._lossy_due())
        if self.due < FOREVER:
            self.due += self._rank.effective * self.state.settings.takeover_s

    def _changes_due(self) -> float:
        """Return when to decide about the waiting joins, changed statements and leaves.

        Changes are collected for a moment. A burst of joins extends that wait until none has arrived for
        ``join_quiet_s``, but to no more than ``batch_max_s`` in total.
        """
        if not self.alive and not self.left:
            return FOREVER
        settings = self.state.settings
        view = self.state.view
        are_many = len(self.alive) > BURST_SIZE
        # Leaves and joins are urgent in a small view. Changes of existing members are not.
        has_newcomers = not self.alive.keys() <= view.members.keys()
        is_urgent = view.is_small_mesh and (self.left or has_newcomers)
        due = self._batch_started_at + (NEWCOMER_WAIT_S if is_urgent else self.state.batch_wait_s(are_many=are_many))
        if are_many:
            due = max(due, self._last_join_at + settings.join_quiet_s)
        due = min(due, self._batch_started_at + settings.batch_max_s)
        # If only name conflicts are waiting, nothing can be decided before the first of them expires.
        are_all_conflicts = len(self.alive) == len(self.conflicts) and not self.left
        if self.conflicts and are_all_conflicts:
            due = max(due, min(conflict.until for conflict in self.conflicts.values()))
        return due

    def silent_due(self) -> float:
        """Return when to decide about the silent suspects: once all are settled, but within ``hold_s`` of the first."""
        suspects = [suspect for suspect in self.suspects.values() if not suspect.is_lossy]
        if not suspects:
            return FOREVER
        settings = self.state.settings
        due = max(suspect.settled_at(self.state) for suspect in suspects)
        if len(suspects) > 1:
            # If two members fall silent, more may follow, and one view should remove them all.
            due = max(due, suspects[-1].opened_at + settings.ask_wait_s)
        return min(due, suspects[0].opened_at + settings.hold_s)

    def _lossy_due(self) -> float:
        """Return when to decide about the suspects that lose messages. Each new one extends the wait, up to a limit."""
        opened = [suspect.opened_at for suspect in self.suspects.values() if suspect.is_lossy]
        hold_s = self.state.settings.lossy_hold_s
        return min(max(opened) + hold_s, min(opened) + 2 * hold_s) if opened else FOREVER

    # -- the decision --------------------------------------------------------------------------------------------------

    def decide(self) -> tuple[list[Alive], list[Departure]]:
        """Remove and return the changes that are due: the statements for the next view, and the departures from it."""
        state = self.state
        decided = self._due_suspects()
        dropped: dict[str, Departure] = {
            node_id: suspect.removal() for node_id, suspect in decided.items() if suspect.has_enough_accusers(state)
        }
        dropped.update({left.node_id: left for left in self.left.values() if self._is_from_member(left)})

        # A claim to a member's name waits until that member has had time to answer.
        now = state.now
        contested = {node_id for node_id, conflict in self.conflicts.items() if conflict.until > now}
        put = [
            alive
            for alive in self.alive.values()
            if state.is_new(alive) and alive.node_id not in dropped and alive.node_id not in contested
        ]
        if put and self._has_changed_alone():
            # The view still has this node's old statement, which refers to a description of the node (its record) that
            # no longer exists. A newcomer would try to fetch that in vain, so add the current statement.
            put.append(state.own)

        self._back_off_refuted_accusers(decided, dropped)
        self._keep_undecided(decided, contested)
        return put, list(dropped.values())

    def _keep_undecided(self, decided: dict[str, Suspect], contested: set[str]) -> None:
        """Drop all changes except the suspects that are not ``decided``, and the claims to ``contested`` names."""
        self.alive = {node_id: alive for node_id, alive in self.alive.items() if node_id in contested}
        self.conflicts = {node_id: conflict for node_id, conflict in self.conflicts.items() if node_id in contested}
        self.left.clear()
        self.suspects = {node_id: suspect for node_id, suspect in self.suspects.items() if node_id not in decided}
        self._batch_started_at = self.state.now if self.alive else FOREVER
        self._schedule_decision()

    def _due_suspects(self) -> dict[str, Suspect]:
        """Return the suspects about which this leader must decide now."""
        state = self.state
        is_lossy_due = self._lossy_due() <= state.now
        # In a wide view, every decision includes the silent suspects, even if their wait is not over. The next view has
        # other leaders, which would start the wait again, so a series of joins could postpone a removal for ever. In a
        # small view, every node keeps its suspects from one view to the next.
        is_silent_due = self.silent_due() <= state.now or not state.view.is_small_mesh
        due = {}
        for node_id, suspect in self.suspects.items():
            is_due = is_lossy_due if suspect.is_lossy else is_silent_due
            if is_due:
                due[node_id] = suspect
        return due

    def _has_changed_alone(self) -> bool:
        """Whether this node has changed its statement while alone. It proposes nothing then, so its view is stale."""
        state = self.state
        own = self.state.own
        is_alone = len(state.view) == 1 and state.is_current_life(own.node_id, own.incarnation, own.life)
        return is_alone and own.node_id not in self.alive and state.is_new(own)

    def _is_from_member(self, left: Left) -> bool:
        member = self.state.member(left.node_id)
        return member is not None and member.incarnation == left.incarnation

    def _back_off_refuted_accusers(self, decided: dict[str, Suspect], dropped: dict[str, Departure]) -> None:
        """Temporarily ignore refuted accusers that had no quorum, so that they cannot overload the leaders."""
        now = self.state.now
        for node_id, suspect in decided.items():
            quorum = self.state.quorum(node_id)
            was_contradicted = suspect.heard_by or suspect.is_refuted
            if node_id in dropped or len(suspect.accusations) >= quorum or not was_contradicted:
                continue
            for accuser in suspect.accusations:
                self._ignored_accusers.back_off(accuser, node_id, now)

    # -- dropping outdated work ----------------------------------------------------------------------------------------

    def view_changed(self) -> None:
        """Continue after a change of the view: keep unfinished work, as far as this node is still a leader.

        A node that is no longer a leader keeps joins and leaves, but is the last to act on them.
        """
        state = self.state
        self.alive = {node_id: alive for node_id, alive in self.alive.items() if state.is_new(alive)}
        self.left = {node_id: left for node_id, left in self.left.items() if self._is_from_member(left)}
        self.conflicts = {node_id: conflict for node_id, conflict in self.conflicts.items() if node_id in self.alive}
        is_leader = state.view.is_small_mesh or state.own.node_id in state.view.leaders()
        self.suspects = {
            node_id: suspect
            for node_id, suspect in self.suspects.items()
            if is_leader and self._is_still_in_view(suspect)
        }
        self._rank.view_changed(is_responsible=self._is_responsible(is_leader=is_leader))
        self._batch_started_at = state.now if self.alive or self.left else FOREVER
        self._schedule_decision()

    def _is_responsible(self, *, is_leader: bool) -> bool:
        """Whether the present view makes this node one of those that should decide about the waiting changes."""
        view = self.state.view
        if view.is_small_mesh:
            return True
        if self.alive and self.state.own.node_id in view.registrars():
            return True
        return is_leader and bool(self.suspects or self.left)

    def restart(self) -> None:
        """Forget accusations after this process did not run for a while: they may be outdated.

        Joins and leaves are kept: otherwise a leader that is always late would never admit a node.
        """
        self.suspects.clear()
        for node_id in self.conflicts:
            # The member may have answered in the meantime. It is asked again when the claim is repeated.
            self.alive.pop(node_id, None)
        self.conflicts.clear()
        if not self.alive and not self.left:
            self._batch_started_at = FOREVER
        self._schedule_decision()

    def _is_still_in_view(self, suspect: Suspect) -> bool:
        """Whether the suspect is still a member, in the accused incarnation and life."""
        alive = suspect.alive
        return self.state.is_current_life(alive.node_id, alive.incarnation, alive.life)


class IgnoredAccusers:
    """Remembers whose accusations of which node are ignored. Each further refutation makes that last longer."""

    def __init__(self) -> None:
        # Both have the same keys: the accuser and the accused.
        self._until: dict[tuple[str, str], float] = {}
        self._backoff_s: BoundedTable[tuple[str, str], float] = BoundedTable(MAX_IGNORED_ACCUSERS)

    def is_ignored(self, accuser: str, accused: str, now: float) -> bool:
        return now < self._until.get((accuser, accused), 0.0)

    def back_off(self, accuser: str, accused: str, now: float) -> None:
        # Reinserting the pair keeps the least recently refuted one first.
        backoff_s = ACCUSER_BACKOFF.longer(self._backoff_s.pop((accuser, accused), 0.0))
        self._until[accuser, accused] = now + backoff_s
        evicted = self._backoff_s.put((accuser, accused), backoff_s)
        if evicted is not None:
            oldest, _ = evicted
            del self._until[oldest]


# -- proposing changes -------------------------------------------------------------------------------------------------

# The number of an attempt selects the leaders to ask. It wraps around at this value, and the retries continue.
MAX_ATTEMPTS: Final = 1000
# While other changes keep arriving, a proposer waits up to this many times as long for the registrars.
MAX_REGISTRAR_WAITS: Final = 8
# While this many proposals are open, further ones are dropped.
MAX_OPEN: Final = 16_384

# A proposal is identified by its kind, "alive" or "accusation", and by the node that it is about.
_Key = tuple[str, str]


class _OpenProposal(Struct):
    statement: Statement
    attempt: int
    retry_at: float
    # The statement was last sent to these leaders, at this time.
    asked: tuple[str, ...] = ()
    sent_at: float = 0.0


class Proposals:
    """This node's proposals for the next view. Each is sent to leaders until a view contains it."""

    def __init__(self, state: MembershipState, leader: ViewLeader) -> None:
        self.state = state
        self._leader = leader
        self._open: dict[_Key, _OpenProposal] = {}
        # The statements are collected by leader and rank until ``flush`` sends them.
        self._outgoing: dict[tuple[str, int], list[Statement]] = {}
        self.due = FOREVER

    def accuse(self, alive: Alive, reason: AccusationReason) -> None:
        state = self.state
        own_id = state.own.node_id
        accusation = Accusation(own_id, alive.node_id, alive.incarnation, alive.life, reason)
        self._add(("accusation", alive.node_id), signed(accusation, state.signer))

    def withdraw_newcomer(self, left: Left) -> None:
        """Notify the leaders to which a joining node was proposed that it has left again."""
        entry = self._open.get(("alive", left.node_id))
        if entry is None or not isinstance(entry.statement, Alive) or not self.state.verifies(left, entry.statement):
            return
        del self._open["alive", left.node_id]
        self.state.record_unverified(left)
        for rank, leader in enumerate(self._leaders(entry)):
            self._outgoing.setdefault((leader, rank), []).append(left)

    def withdraw(self, node_id: str) -> None:
        """Withdraw the accusation of a neighbour that was heard again, and notify the leaders."""
        entry = self._open.pop(("accusation", node_id), None)
        if entry is None or not isinstance(entry.statement, Accusation):
            return
        accusation = entry.statement
        refutation = Refutation(accusation.node_id, accusation.incarnation, accusation.life, accusation.reason)
        self.refute(self._leaders(entry), refutation)

    def refute(self, leaders: Iterable[str], refutation: Refutation) -> None:
        """Tell these leaders that this node hears the accused. This node may itself be one of the leaders."""
        state = self.state
        for leader in leaders:
            if leader == state.own.node_id:
                self._leader.refute(leader, refutation)
            else:
                state.send(leader, refutation)

    def put(self, alive: Alive) -> None:
        """Propose a statement of life, of this node or of a joining one."""
        known = self._open.get(("alive", alive.node_id))
        if known is None or not isinstance(known.statement, Alive) or alive.order > known.statement.order:
            self._add(("alive", alive.node_id), alive)

    def view_changed(self) -> None:
        """Process a change of the view: forget the proposals that it contains, and send the rest to its leaders."""
        for key, entry in list(self._open.items()):
            if self._is_done(entry.statement):
                del self._open[key]
                if isinstance(entry.statement, Alive):
                    self.welcome(entry.statement.node_id)
            else:
                entry.attempt = 0
                if self._do_registrars_have(entry):
                    self._keep_waiting(entry)
                else:
                    self._send(entry)

    def _keep_waiting(self, entry: _OpenProposal) -> None:
        """Postpone a retry while views arrive. Asking other leaders would only add competing views."""
        wait_s = self._retry_after_s(entry.statement)
        entry.retry_at = min(self.state.now + wait_s, entry.sent_at + MAX_REGISTRAR_WAITS * wait_s)

    def _do_registrars_have(self, entry: _OpenProposal) -> bool:
        """Whether the registrars of the present view have the statement already."""
        view = self.state.view
        return isinstance(entry.statement, Alive) and not view.is_small_mesh and entry.asked == view.registrars()

    def welcome(self, node_id: str) -> None:
        """Tell a new member that it has been admitted. Until then, it accepts no connections from other members."""
        state = self.state
        if node_id != state.own.node_id:
            state.send(node_id, Hello(state.own, state.view.digest, len(state.view)))

    def handle_timeout(self) -> None:
        """Send proposals to the next leaders if the last ones have not acted."""
        now = self.state.now
        for key, entry in list(self._open.items()):
            if self._is_done(entry.statement):
                del self._open[key]
            elif entry.retry_at <= now:
                entry.attempt = (entry.attempt + 1) % MAX_ATTEMPTS
                self._send(entry)
        self._update_due()

    def flush(self) -> None:
        """Send the proposals collected during the present input, one message for each leader."""
        if not self._outgoing:
            return
        outgoing = self._outgoing
        self._outgoing = {}
        for (leader, rank), statements in outgoing.items():
            if leader == self.state.own.node_id:
                self._leader.take(leader, rank, statements)
            else:
                self.state.send(leader, Proposal(rank, tuple(statements)))

    def _add(self, key: _Key, statement: Statement) -> None:
        if len(self._open) < MAX_OPEN:
            entry = self._open[key] = _OpenProposal(statement, attempt=0, retry_at=FOREVER)
            self._send(entry)

    def _send(self, entry: _OpenProposal) -> None:
        entry.asked = tuple(self._leaders(entry))
        entry.sent_at = self.state.now
        # In a small view, all receivers of an accusation get rank 0, so that none waits for another's decision.
        everyone_decides = self.state.view.is_small_mesh and isinstance(entry.statement, Accusation)
        for rank, leader in enumerate(entry.asked):
            self._outgoing.setdefault((leader, 0 if everyone_decides else rank), []).append(entry.statement)
        entry.retry_at = self.state.now + self._retry_after_s(entry.statement)
        self.due = min(self.due, entry.retry_at)

    def _leaders(self, entry: _OpenProposal) -> list[str]:
        """Return the leaders to send a proposal to, in order of rank.

        In a small view, an accusation goes to all members except clients and the accused. Other proposals skip the
        leaders that this node has accused.
        """
        view = self.state.view
        statement = entry.statement
        if view.is_small_mesh and isinstance(statement, Accusation):
            return [name for name in view.members if name != statement.node_id and name not in self.state.clients]
        if isinstance(statement, Alive) and not view.is_small_mesh:
            # The first attempt goes to the registrars, and later ones to the ordinary leaders.
            leaders = view.leaders(entry.attempt - 1) if entry.attempt else view.registrars()
        else:
            leaders = self.state.leaders(entry.attempt)
        return [name for name in leaders if ("accusation", name) not in self._open]

    def _retry_after_s(self, statement: Statement) -> float:
        """Return how long to wait before trying other leaders: the time that a leader may take, plus a margin."""
        settings = self.state.settings
        if isinstance(statement, Accusation):
            hold_s = settings.hold_s if statement.reason is not AccusationReason.LOSSY else 2 * settings.lossy_hold_s
        else:
            hold_s = settings.batch_max_s + settings.takeover_s * 2
        return hold_s + settings.proposal_retry_s

    def _is_done(self, statement: Statement) -> bool:
        """Whether a proposal can be dropped, because the view reflects it or has made it void."""
        state = self.state
        if isinstance(statement, Alive):
            return not state.is_new(statement)
        if isinstance(statement, Left):
            member = state.member(statement.node_id)
            return member is None or member.incarnation != statement.incarnation
        if not state.is_observer(statement.accuser, statement.node_id):
            # The accusation is void, because the accuser does not observe that node in the current view.
            return True
        return not state.is_current_life(statement.node_id, statement.incarnation, statement.life)

    def _update_due(self) -> None:
        self.due = min((entry.retry_at for entry in self._open.values()), default=FOREVER)
