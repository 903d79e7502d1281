"""This node's own membership: how it joins, stays, and returns.

``SelfState`` joins the mesh, and returns after a removal. ``HeartbeatSender`` sends heartbeats, and refutes
accusations. ``IncarnationBumper`` gets a higher incarnation if the mesh remembers a later start than this one.

A *view* is the list of members, which holds a signed ``Alive`` statement of each. A node's *incarnation* identifies one
run of its process, and is normally its start time in milliseconds. Its *life* is a counter within that run. A removal
applies only up to the life that it names, so a node returns by stating a higher one. Of two statements of one node, the
one with the higher ``order`` is newer. In a *small* view all members observe each other; a larger view is *wide*.

A node's *neighbours* are the members with which it exchanges heartbeats. If they miss the heartbeats, they *accuse* the
node. A *leader*, one of the members that decide the next view, then removes the node unless it *refutes* the
accusation. ``state.gone`` has all nodes that left or were removed, and ``state.presumed_dead`` only the latter.

A ``Hello`` carries the size of its sender's view. The special size ``WANTS_TO_JOIN`` asks for admission instead.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import ClassVar, Final

from msgspec import Struct
from msgspec.structs import replace

from zmesh.base.backoff import Backoff
from zmesh.base.records import AccusationReason, Alive, Contact, Departure, Left, Removal
from zmesh.registry.protocol.failure_detector import MIN_LOSS_SAMPLE, FailureDetector, Neighbour
from zmesh.registry.protocol.messages import (
    MAX_PAUSE,
    WANTS_TO_JOIN,
    BumpIncarnation,
    Heartbeat,
    Hello,
    Refutation,
    SendToAll,
    outlives,
    signed,
)
from zmesh.registry.protocol.view import MembershipState, NodeKind
from zmesh.registry.protocol.view_change import Proposals

FOREVER: Final = float("inf")

# This limit keeps a malicious peer from exhausting the incarnations. As ms since the epoch, it is in the year 33,658.
MAX_INCARNATION: Final = 10**15
# A node believes at most this many unproved reports of its own departure, because each one ends its sessions.
MAX_UNPROVED: Final = 4


class IncarnationBumper:
    """Asks for a higher incarnation if the mesh remembers a later start of this node's name that has ended.

    That happens to a node that lost its key directory or restored it from a backup, and whose clock was set back too.
    Its certificate proves that it owns the name. Knowing the number does not help an impostor: with a node's keys it
    could use any number. ``ViewLeader`` prevents two running nodes with the same name.
    """

    def __init__(self, state: MembershipState) -> None:
        self.state = state
        # This node has already requested an incarnation above this number.
        self._requested_above = 0
        self._believed_refusals = 0
        self._has_withdrawn = False

    def expect_refusal(self) -> None:
        """Believe refusals even in company: this node has withdrawn with its siblings, and a copy uses their names."""
        self._has_withdrawn = True
        self._believed_refusals = 0

    def process_departure(self, gone: Departure) -> bool:
        """Process a departure of this node's name. Returns whether only a higher incarnation could overcome it."""
        state = self.state
        # A leave ends its incarnation for good, but a node can return from a removal in the same incarnation.
        lowest = state.own.incarnation if isinstance(gone, Left) else state.own.incarnation + 1
        if gone.incarnation < lowest:
            return False
        if state.is_proved(gone):
            self.request_incarnation(gone.incarnation)
        else:
            self.refused(gone.incarnation)
        return True

    def refused(self, above: int) -> None:
        """Process a peer's refusal of this node: an unproved claim that its name ended in the incarnation ``above``.

        It is believed only while this node is alone, and has next to nothing to lose.
        """
        is_alone = len(self.state.view) == 1 or self._has_withdrawn
        is_believed = is_alone and self._believed_refusals < MAX_UNPROVED
        if not is_believed:
            return
        was_requested = self.request_incarnation(above)
        if was_requested:
            self._believed_refusals += 1

    def has_asked_above(self, incarnation: int) -> bool:
        """Whether this node has requested an incarnation above the given one."""
        return incarnation <= self._requested_above

    def request_incarnation(self, above: int) -> bool:
        """Request an incarnation once, since the driver may need a moment. Returns whether it was requested now."""
        if self.has_asked_above(above) or above < self.state.own.incarnation or above > MAX_INCARNATION:
            return False
        self._requested_above = above
        self.state.effects.append(BumpIncarnation(above))
        return True


# A node asks at most this many others for admission.
MAX_SEEDS: Final = 16
# A newcomer repeats its request after this share of the time that it has waited, within 1 to 16 ``hello_interval_s``.
HELLO_PAUSE_SHARE: Final = 0.5
MAX_HELLO_INTERVALS: Final = 16
# If this fraction of the members is removed, the network was probably partitioned, and the other side may have removed
# this node.
PARTITION_SHARE: Final = 0.2
# If this node has been in contact with most neighbours for this long, its own network did not cause its removal.
MIN_STEADY_S: Final = 5.0
# A removed node has lost contact if nobody has repeated the report of its removal for this long.
CONTACT_GAP_S: Final = 3.0
# A node that was cut off must be in contact for this long before it returns, because its network may fail again.
FIRST_RETURN_WAIT_S: Final = 3.0
# A node that has returned recently, and is removed again, normally waits this long.
REPEATED_RETURN_WAIT_S: Final = 5.0
# If a node is cut off again after this many recent returns, its network counts as unreliable.
MAX_QUICK_RETURNS: Final = 2
# A removal counts as evidence of a partition for this long.
PARTITION_MEMORY_S: Final = 60.0
# A node that is removed repeatedly waits at most this multiple of ``steady_s`` before it returns.
MAX_WAIT_FACTOR: Final = 4


class _Absence(Struct):
    """The state of a node that is out: from the report of its removal, until a view contains it again."""

    removal: Removal
    # This names the node that last reported the removal.
    informer: str
    # The node must stay in contact for this long before it returns.
    wait_s: float
    # The wait ends at this time, which is ``FOREVER`` once the node has stated its new life.
    return_at: float


class SelfState:
    """This node's own standing in the mesh: it joins, and returns after a removal.

    A node that is alone sends ``Hello`` to its *seeds*, the nodes that it has met, until a view contains it. From time
    to time a node also greets a member that was removed, so that the sides of a partition merge again.

    A node that learns of its own removal is *out*. For example, if it was removed in its life 3:

    1. ``removed`` starts a wait, which is longer for a node with an unreliable network.
    2. The node keeps sending ``Hello`` with life 3, and members answer by reporting the removal again. These reports
       show that it is *in contact*. A gap between them restarts the wait.
    3. After the wait, ``_try_to_return`` states life 4, which voids the accusations. The next ``Hello`` is accepted.
    4. ``seen_in_view`` finds life 4 in a view, and the node is no longer out.
    """

    bumper_type: ClassVar[type[IncarnationBumper]] = IncarnationBumper

    def __init__(self, state: MembershipState, proposals: Proposals, detector: FailureDetector) -> None:
        self.state = state
        self._proposals = proposals
        self._detector = detector
        self.seeds: dict[str, Contact] = {}
        self._seed_met_at = 0.0
        self._absence: _Absence | None = None
        self._removal_reported_at = -FOREVER
        self._recent_returns = 0
        self._returned_at = -FOREVER
        self.bumper = self.bumper_type(state)

        # Each timer is ``FOREVER`` while it is off. ``due`` is the earliest of them and ``_Absence.return_at``.
        self._hello_at = FOREVER  # Ask for admission.
        self._reunion_at = FOREVER  # Greet a removed member, which may be on the other side of a partition.
        self._precautionary_life_at = FOREVER  # Increment ``life``, in case the other side has removed this node.
        self.due = FOREVER

    @property
    def is_out(self) -> bool:
        """Whether this node knows that the others have removed it."""
        return self._absence is not None

    def meet(self, contact: Contact, *, is_in_burst: bool = False) -> None:
        """Ask an introduced node for admission or, if this node has a view already, to merge the two views.

        ``is_in_burst`` means that many nodes are joining at once. They are not asked for admission, because each would
        then make a separate view of just itself and this node.
        """
        state = self.state
        is_stranger = contact.node_id not in state.view.members
        if is_stranger:
            # Store the contact, so that the node can be answered before it is a member.
            state.meet(contact)
        if len(state.view) > 1:
            if is_stranger:
                state.send_to(contact, Hello(state.own, state.view.digest, len(state.view)))
            return
        if is_in_burst:
            return
        if len(self.seeds) < MAX_SEEDS or contact.node_id in self.seeds:
            self.seeds[contact.node_id] = contact
        self._seed_met_at = self._hello_at = self.state.now
        self._reschedule()

    # -- statements of others about this node --------------------------------------------------------------------------

    def removed(self, gone: Departure, informer: str) -> None:
        """Process another node's report that this one has left or was removed."""
        state = self.state
        own = self.state.own
        needs_new_incarnation = self.bumper.process_departure(gone)
        if needs_new_incarnation or isinstance(gone, Left) or gone.incarnation != own.incarnation:
            return
        self._record_contact()
        if gone.life < own.life:
            # This node has already returned from that removal, so tell the informer.
            state.send(informer, Hello(own, state.view.digest, size=WANTS_TO_JOIN))
            return
        if self._absence is None or gone.life > self._absence.removal.life:
            wait_s = self.return_delay_s(gone)
            self._absence = _Absence(gone, informer, wait_s, return_at=state.now + wait_s)
        else:
            self._absence.informer = informer
        self._reschedule()

    def seen_in_view(self, alive: Alive) -> None:
        """Process the statement that a new view has about this node.

        An outdated statement is replaced by proposing the latest one, which this node may have made while it was alone.
        A current statement that is newer than this node's removal means that the node is back.
        """
        state = self.state
        if alive.order < state.own.order:
            if len(state.view) > 1 and not self.is_out:
                self._proposals.put(state.own)
        elif self._absence is None or outlives(alive, self._absence.removal):
            self._absence = None
            self._reschedule()

    def renew_life_if_many_removed(self, removed: int, size: int) -> None:
        """After many removals at once, plan to state a new life: the others may have removed this node too."""
        if removed >= max(2, PARTITION_SHARE * size) and self._precautionary_life_at == FOREVER:
            wait_s = self._detector.timings.accuse_after_s
            self._precautionary_life_at = self.state.now + wait_s * self.state.random.uniform(1.5, 2.5)
            self._reschedule()

    def restate(self, **changes: object) -> None:
        """Change this node's own statement, and propose it for the next view."""
        state = self.state
        before = self.state.own.incarnation
        changed: Alive = replace(state.own, **changes)
        state.own = signed(changed, state.signer)
        if state.own.incarnation != before:
            # A removal of the last incarnation is void, and the new one must ask for admission.
            self._absence = None
            self._hello_at = state.now
            self._reschedule()
        if len(state.view) > 1 and not self.is_out:
            self._proposals.put(state.own)
        elif len(state.view) == 1 and self._hello_at < FOREVER:
            # Send the hello now. If the join is still waiting in a batch, this change then needs no second view.
            self._hello_at = state.now
            self._reschedule()

    # -- returning after a removal -------------------------------------------------------------------------------------

    def return_delay_s(self, gone: Removal) -> float:
        """How long to wait before returning. The less reliable this node's network is, the longer it stays out."""
        state = self.state
        if state.view.is_small_mesh:
            return 0.0
        if state.now - self._returned_at > state.settings.forget_after_s:
            self._recent_returns = 0

        was_cut_off = state.now - self._detector.steady_since < MIN_STEADY_S
        if self._has_unreliable_network(gone, was_cut_off=was_cut_off):
            backoff = Backoff(state.settings.steady_s, MAX_WAIT_FACTOR * state.settings.steady_s)
            return backoff.pause_s(self._recent_returns - MAX_QUICK_RETURNS + 1)
        if self._recent_returns:
            return REPEATED_RETURN_WAIT_S
        return FIRST_RETURN_WAIT_S if was_cut_off else 0.0

    def _has_unreliable_network(self, gone: Removal, *, was_cut_off: bool) -> bool:
        """Whether this node loses messages, or keeps being cut off.

        A partition that removes many nodes is not this node's fault, however often it happens. It can recur if a node
        that reaches both sides keeps merging their views.
        """
        if any(accusation.reason is AccusationReason.LOSSY for accusation in gone.accusations):
            return True
        return was_cut_off and self._recent_returns >= MAX_QUICK_RETURNS and not self.has_seen_partition

    @property
    def has_seen_partition(self) -> bool:
        """Whether many members were removed lately, in one view or in several."""
        state = self.state
        removed_at = [state.gone_at[node_id] for node_id, gone in state.gone.items() if isinstance(gone, Removal)]
        recent = sum(1 for at in removed_at if state.now - at < PARTITION_MEMORY_S)
        return recent >= max(2, PARTITION_SHARE * len(state.view))

    def _record_contact(self) -> None:
        """Note that a member has just reported the removal, which shows that this node is in contact with the mesh."""
        now = self.state.now
        absence = self._absence
        had_lost_contact = now - self._removal_reported_at > CONTACT_GAP_S
        if had_lost_contact and absence is not None and absence.return_at < FOREVER:
            # Restart the wait, because contact must last for all of it.
            absence.return_at = now + absence.wait_s
        self._removal_reported_at = now

    def _try_to_return(self, absence: _Absence) -> None:
        """State a new life after the wait, or wait again if contact with the mesh was lost in the meantime."""
        state = self.state
        if state.now - self._removal_reported_at > CONTACT_GAP_S:
            # Without a wait, the timer would be due again at once. The next contact restores the real wait.
            absence.return_at = state.now + (absence.wait_s or CONTACT_GAP_S)
            return
        absence.return_at = FOREVER
        self._recent_returns += 1
        self._returned_at = state.now
        life = max(absence.removal.life, state.own.life) + 1
        state.own = signed(replace(state.own, life=life), state.signer)
        self._hello_at = state.now

    # -- time ----------------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start looking for other nodes."""
        self._hello_at = self.state.now
        self._reunion_at = self.state.now + self.state.settings.reunion_interval_s * self.state.random.random()
        self._reschedule()

    def handle_timeout(self) -> None:
        now = self.state.now
        settings = self.state.settings
        if self._precautionary_life_at <= now:
            self._precautionary_life_at = FOREVER
            self.restate(life=self.state.own.life + 1)
        if self._absence is not None and self._absence.return_at <= now:
            self._try_to_return(self._absence)
        if self._hello_at <= now:
            should_repeat = self._request_admission()
            self._hello_at = now + self._hello_pause_s if should_repeat else FOREVER
        if self._reunion_at <= now:
            # Probe more often in a wide mesh, where the merged view also needs time to spread.
            factor = 1.0 if self.state.view.is_small_mesh else 0.5
            self._reunion_at = now + settings.reunion_interval_s * factor * self.state.random.uniform(0.75, 1.25)
            self._greet_removed_member()
        self._reschedule()

    @property
    def _hello_pause_s(self) -> float:
        """The backoff before the next request to join, which keeps many newcomers from overloading their seed."""
        interval_s = self.state.settings.hello_interval_s
        if self.is_out:
            return interval_s
        waited_s = self.state.now - self._seed_met_at
        return min(max(interval_s, HELLO_PAUSE_SHARE * waited_s), MAX_HELLO_INTERVALS * interval_s)

    def _request_admission(self) -> bool:
        """Send a hello to nodes that may admit this one. Returns whether to repeat it."""
        state = self.state
        hello = Hello(state.own, state.view.digest, size=WANTS_TO_JOIN)
        is_alone = len(state.view) == 1
        if self._absence is not None:
            state.send(self._absence.informer, hello)
            others = [name for name in (*state.view.members, *state.presumed_dead) if name != state.own.node_id]
            # Also ask a random node. If there is none, ``send`` ignores the empty name.
            state.send(state.random.choice(others or [""]), hello)
        if is_alone:
            # Drop seeds whose incarnation has ended.
            self.seeds = {name: contact for name, contact in self.seeds.items() if not state.refuses(contact)}
            for contact in self.seeds.values():
                state.send_to(contact, hello)
        return self._absence is not None or (is_alone and bool(self.seeds))

    def _greet_removed_member(self) -> None:
        """Sometimes greet a random removed member. Each node does so rarely, but the mesh as a whole often enough."""
        state = self.state
        state.forget_gone()
        # If all members do this, each lost node gets about two greetings per interval.
        probability = 2.0 * len(state.presumed_dead) / len(state.view)
        if not state.presumed_dead or self.is_out or state.random.random() >= probability:
            return
        lost = state.random.choice(list(state.presumed_dead.values()))
        # A client that is not alone leaves lost clients to the other nodes.
        skips_clients = state.own_kind is NodeKind.CLIENT and len(state.view) > 1
        if skips_clients and state.kind_of(lost) is NodeKind.CLIENT:
            return
        state.send(lost.node_id, Hello(state.own, state.view.digest, len(state.view)))

    def _reschedule(self) -> None:
        """Set ``due``. While this node is out, also keep its hellos going, since their answers show contact."""
        return_at = FOREVER
        if self._absence is not None:
            return_at = self._absence.return_at
            self._hello_at = min(self._hello_at, self.state.now + self.state.settings.hello_interval_s)
        self.due = min(return_at, self._hello_at, self._reunion_at, self._precautionary_life_at)


# For ``ACCUSED_S`` after an accusation, a node sends heartbeats at ``ACCUSED_RATE`` times the normal rate.
ACCUSED_S: Final = 2.0
ACCUSED_RATE: Final = 4.0
# Each heartbeat interval is shortened at random by up to this fraction.
JITTER: Final = 0.1
# This value of ``Heartbeat.pause`` announces no pause.
NO_PAUSE: Final = 0
# Heartbeats slow down this many times less than their receivers do, because a slowdown falls between two reports.
SLOWDOWN_MARGIN: Final = 2.0


class HeartbeatSender:
    """Decides when heartbeats are sent, and sends them. ``_HeartbeatAudience`` decides who gets each one.

    Neighbours on other machines need *fast* beats, and those on this machine less frequent *slow* ones. There is only
    one timer, ``due``: every few beats, one also serves as the slow beat. An accused node beats more often.
    """

    def __init__(
        self,
        state: MembershipState,
        detector: FailureDetector,
        self_state: SelfState,
        rulings: Callable[[], int],
    ) -> None:
        """Create an idle sender. ``rulings`` returns the digest of the rulings that this node knows."""
        self.state = state
        self._detector = detector
        self._self_state = self_state
        self._rulings = rulings
        self._beats = 0
        self._audience = _HeartbeatAudience(detector)
        self._accused_until = -FOREVER
        # While this node is accused, each of these leaders gets its refutation again with every heartbeat.
        self._refutations: dict[str, Refutation] = {}
        # The next heartbeat for the neighbours on this machine is due at this time.
        self._slow_due = -FOREVER
        # Each pair has the id and the load of one of this node's busiest agents.
        self.loads: tuple[tuple[int, int], ...] = ()
        self.due = FOREVER

    def beat(self) -> None:
        """Send one round of heartbeats, and schedule the next."""
        state = self.state
        detector = self._detector
        self._beats += 1
        is_accused = self._accused_until > state.now
        stretch = 1.0 if is_accused or self.loads else self._tolerated_stretch()
        scale = stretch / state.slowdown  # The intervals are in real time, and ``state.now`` is not.
        interval_s = detector.timings.interval_s * scale
        # Send the slow beat early, together with this one, if the next one would be too late for it.
        is_slow_due = state.now + interval_s > self._slow_due
        if is_slow_due:
            self._slow_due = state.now + detector.local_timings.interval_s * scale

        contacts_by_pause = self._audience.advance(
            self._beats, includes_slow=is_slow_due, has_loads=bool(self.loads), is_accused=is_accused
        )
        for pause, contacts in contacts_by_pause.items():
            if contacts and not self._self_state.is_out:
                heartbeat = Heartbeat(
                    state.own.incarnation,
                    self._beats,
                    state.view.digest,
                    loads=self.loads,
                    rulings=self._rulings(),
                    pause=pause,
                    slowdown=int(state.slowdown),
                )
                state.effects.append(SendToAll(contacts, heartbeat))
        for leader, refutation in self._refutations.items():
            state.send(leader, refutation)
        detector.after_heartbeat()

        if is_accused:
            interval_s /= ACCUSED_RATE
        else:
            self._refutations.clear()
        self.due = state.now + interval_s * (1.0 - JITTER * state.random.random())
        needs_fast_beats = detector.fast_contacts or detector.fast_rotation or is_accused or self.loads
        if not needs_fast_beats:
            self.due = self._slow_due

    def _tolerated_stretch(self) -> float:
        """Return the factor by which the real interval may grow, because this node and all neighbours are overloaded.

        The heartbeats of hundreds of nodes could otherwise take the CPU time that their work needs.
        """
        slowdown = self.state.slowdown
        if slowdown <= SLOWDOWN_MARGIN or self.state.view.is_small_mesh:
            return 1.0
        return max(1.0, min([slowdown, *(neighbour.slowdown for neighbour in self._detector)]) / SLOWDOWN_MARGIN)

    def answer_accusation(self, leader: str, refutation: Refutation) -> None:
        """Answer a leader that asks whether this node lives: refute the accusation, and send extra heartbeats."""
        self._refutations[leader] = refutation
        self._accused_until = self.state.now + ACCUSED_S / self.state.slowdown
        self.due = self.state.now

    def polled_by(self, node_id: str) -> None:
        """End a neighbour's pause, because it has missed a heartbeat. It needs the next few to count losses."""
        neighbour = self._detector.get(node_id)
        if neighbour is not None:
            neighbour.beats_to_skip = 0
            neighbour.unpaused_beats = MIN_LOSS_SAMPLE
            if self.state.slowdown > SLOWDOWN_MARGIN:
                self.hurry()  # The neighbour may have recovered, and need the full rate again.

    def set_slowdown(self, slowdown: float) -> None:
        """Adapt to a clock whose seconds last ``slowdown`` real seconds. Planned heartbeats keep their real times."""
        now = self.state.now
        ratio = self.state.slowdown / slowdown
        self.state.slowdown = slowdown
        self.due = now + (self.due - now) * ratio
        self._slow_due = now + (self._slow_due - now) * ratio

    def hurry(self) -> None:
        """Schedule a heartbeat within the short interval, because there may be new neighbours or loads."""
        # No heartbeat is scheduled until the protocol has started.
        if self.due < FOREVER:
            self.due = min(self.due, self.state.now + self._detector.timings.interval_s / self.state.slowdown)


class _HeartbeatAudience:
    """Chooses the receivers of each heartbeat, from the failure detector's lists.

    In a wide view, neighbours take turns in a *rotation*, two at a time. Each heartbeat tells its receiver its *pause*:
    how many beats it will skip. The node then sends only a quarter as many heartbeats, and yet some neighbour expects
    each beat, and notices a failure at once. In a small view, the receivers of fast beats alternate for the same
    reason. Neighbours outside the rotations get every beat of their rate.

    Rates and rotations are suspended while the node is accused, or reports the loads of its agents, which senders need
    in order to choose an agent.
    """

    def __init__(self, detector: FailureDetector) -> None:
        self._detector = detector
        self._slow_beats = 0
        # These nodes were sent loads. When the loads end, they need one more heartbeat, which clears them.
        self._load_readers: dict[str, None] = {}

    def advance(
        self, beat: int, *, includes_slow: bool, has_loads: bool, is_accused: bool
    ) -> dict[int, tuple[Contact, ...]]:
        """Move on to the beat with this number, and return its receivers, grouped by the pause that follows."""
        detector = self._detector
        if has_loads or self._load_readers or is_accused:
            return {NO_PAUSE: self._advance_without_pauses(has_loads=has_loads)}

        audience = {NO_PAUSE: detector.fast_and_slow_contacts if includes_slow else detector.fast_contacts}
        _add_due_neighbours(audience, detector.fast_rotation, beat)
        if includes_slow:
            self._slow_beats += 1
            _add_due_neighbours(audience, detector.slow_rotation, self._slow_beats)
        return audience

    def _advance_without_pauses(self, *, has_loads: bool) -> tuple[Contact, ...]:
        """Move on to a beat that goes to all connected neighbours, and to those whose loads must be cleared."""
        receivers = []
        for neighbour in self._detector:
            neighbour.beats_to_skip = NO_PAUSE
            has_stale_loads = not has_loads and neighbour.alive.node_id in self._load_readers
            if neighbour.keeps_connection or neighbour.is_monitored or has_stale_loads:
                receivers.append(neighbour.alive)

        if has_loads:
            self._load_readers |= dict.fromkeys(alive.node_id for alive in receivers)
        else:
            self._load_readers = {}
        return tuple(alive.contact for alive in receivers)


def _add_due_neighbours(audience: dict[int, tuple[Contact, ...]], rotation: list[Neighbour], beat: int) -> None:
    """Add the neighbours whose pause is over to ``audience``, under the length of their next pause.

    The neighbour at index ``place`` has its turn whenever ``beat % period == place % period``. With eight neighbours
    the period is four, so each neighbour gets one heartbeat and then skips three.

    A neighbour that is served out of turn gets a shorter pause, which brings it back in step. If the one at place 1 is
    served at beat 6, it skips (1 - 6 - 1) % 4 = 2 beats, and has its regular turn at beat 9.
    """
    period = min((len(rotation) + 1) // 2, MAX_PAUSE + 1)
    if rotation and rotation[0].alternates:
        # A single neighbour has nobody to alternate with.
        period = min(len(rotation), 2)
    for place, neighbour in enumerate(rotation):
        if neighbour.beats_to_skip:
            neighbour.beats_to_skip -= 1
            continue
        if neighbour.unpaused_beats:
            # The neighbour is new or has polled recently, so it gets no pause yet.
            neighbour.unpaused_beats -= 1
        else:
            neighbour.beats_to_skip = (place - beat - 1) % period
        pause = neighbour.beats_to_skip
        audience[pause] = (*audience.get(pause, ()), neighbour.alive.contact)
