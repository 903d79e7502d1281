"""The failure detector: which neighbours are silent or lose heartbeats, and when to accuse them.

As in Lifeguard, an observer doubts itself first: it waits longer the more often it was wrong lately, and also when most
of its neighbours fall silent at once. Unlike Lifeguard, it also probes the neighbour's port: a bare TCP connection
distinguishes a stopped process from one that has ended and from a dead machine, which no message to the process can.
The times are in ``zmesh/base/config.py``.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from zmesh.base.config import HeartbeatTimings
from zmesh.base.records import AccusationReason, Alive, Contact, Left, MemberEventKind
from zmesh.registry.protocol.messages import Heartbeat, NotifyMember, ProbeOutcome, ProbePort
from zmesh.registry.protocol.view import MembershipState
from zmesh.registry.protocol.view_change import Proposals

WINDOW: Final = 20  # heartbeats over which losses are counted
MIN_WINDOW: Final = 10  # with fewer heartbeats, losses are not measured
RECENT: Final = 8  # heartbeats; if two of them are lost, the detector waits longer
LOSSY_SHARE: Final = 0.5  # at or above this share of lost heartbeats, the neighbour is accused as lossy
NONE_YET: Final = -3  # no heartbeat follows this number: those that ask for an answer have -1
FOREVER: Final = float("inf")


class Neighbour:
    """This node's own observation of one neighbour."""

    __slots__ = (
        "alive",
        "ask_at",
        "first",
        "has_left",
        "heard_at",
        "is_accused",
        "is_disconnected",
        "is_lossy",
        "is_reported",
        "is_suspect",
        "lost",
        "number",
        "older_heard_at",
        "probe",
        "rulings",
    )

    def __init__(self, alive: Alive, now: float) -> None:
        self.alive = alive
        self.heard_at = now
        self.older_heard_at = -FOREVER  # when a process of its name with a lower incarnation last spoke
        self.is_suspect = False  # silent for ``suspect_after_s``, and asked for an answer
        self.is_reported = False  # the suspicion was reported to the process
        self.is_accused = False
        self.has_left = False  # it has announced that it leaves: messages that arrive now were sent before that
        self.is_disconnected = False  # a connection with it has closed, and no message has arrived since
        self.ask_at = FOREVER  # when to probe its port again
        self.is_lossy = False
        self.rulings = -1  # the digest in its heartbeats if that needs no action; else no valid digest
        self.probe: ProbeOutcome | None = None
        self.reset_loss_count()

    @property
    def may_be_replaced(self) -> bool:
        """Whether what comes under its name may be from a successor whose clock was set back."""
        return self.older_heard_at >= self.heard_at

    def reset_loss_count(self) -> None:
        """Reset the count of lost heartbeats."""
        self.first = self.number = NONE_YET  # numbers of the first heartbeat counted, and of the latest
        self.lost: tuple[int, ...] = ()  # numbers of the latest lost heartbeats

    def count(self, number: int) -> None:
        """Count a numbered heartbeat. If it follows the last one, the caller may set ``number`` instead."""
        missed = number - self.number - 1
        if self.number == NONE_YET or missed > WINDOW:
            self.first = number
            self.lost = ()
        elif missed > 0:
            kept = [lost for lost in self.lost if lost > number - WINDOW]
            self.lost = (*kept, *range(max(self.number, number - WINDOW) + 1, number))
        self.number = max(self.number, number)

    def _lost_of(self, window: int) -> int:
        return sum(1 for lost in self.lost if lost > self.number - window)

    @property
    def seen(self) -> int:
        """How many of its latest heartbeats are counted, including lost ones."""
        return min(self.number - self.first + 1, WINDOW) if self.number != NONE_YET else 0

    @property
    def lost_share(self) -> float:
        """The share of its latest heartbeats that were lost."""
        return self._lost_of(WINDOW) / self.seen if self.lost and self.seen >= MIN_WINDOW else 0.0

    @property
    def has_gaps(self) -> bool:
        """Whether some of its last few heartbeats were lost."""
        return self._lost_of(RECENT) >= 2

    @property
    def is_sound(self) -> bool:
        """Whether enough heartbeats were counted, and most of them arrived."""
        return self.seen >= MIN_WINDOW and self.lost_share < LOSSY_SHARE


SOUND_SHARE: Final = 0.25  # at or below this share of lost heartbeats, the accusation of being lossy is withdrawn
MAX_LOCAL_HEALTH: Final = 4
# with fewer neighbours, a silent majority does not mean that this node's own network is down
MIN_FOR_MAJORITY: Final = 4


class FailureDetector:
    """Watches all neighbours, and accuses those that fail.

    A neighbour that is silent for ``suspect_after_s`` becomes a *suspect*: it is asked for an answer, and its port is
    probed. The probe decides when it is accused: at once if the port refuses, after ``frozen_after_s`` if it accepts,
    and else after ``accuse_after_s``. An accusation is only a proposal: the view leaders decide. It is withdrawn if the
    neighbour is heard again.
    """

    def __init__(self, state: MembershipState, proposals: Proposals) -> None:
        self.state = state
        self._proposals = proposals
        self._neighbours: dict[str, Neighbour] = {}
        self.timings = self._current_timings()
        self.contacts: tuple[Contact, ...] = ()  # of all neighbours
        # Lifeguard's local health multiplier: 0 is healthy, and each point makes the timeouts a quarter longer.
        self.local_health = 0
        self.steady_since = FOREVER  # since when most neighbours have been heard
        self.due = FOREVER

    def get(self, node_id: str) -> Neighbour | None:
        return self._neighbours.get(node_id)

    def __iter__(self) -> Iterator[Neighbour]:
        return iter(self._neighbours.values())

    def __len__(self) -> int:
        return len(self._neighbours)

    def _current_timings(self) -> HeartbeatTimings:
        settings = self.state.settings
        return settings.near if self.state.view.is_small_mesh else settings.wide

    def follow(self) -> None:
        """Watch the neighbours that the new view assigns to this node."""
        state = self.state
        before = self._neighbours
        self._neighbours = {}
        self.timings = self._current_timings()
        for node_id in state.view.neighbours(state.own.node_id):
            alive = state.view.members[node_id]
            neighbour = before.get(node_id)
            if neighbour is None or neighbour.alive.incarnation != alive.incarnation:
                neighbour = Neighbour(alive, state.now)
            elif neighbour.alive.life != alive.life:
                self._refuted(neighbour)
            neighbour.alive = alive
            self._neighbours[node_id] = neighbour
        for node_id, neighbour in before.items():
            member = state.view.members.get(node_id)
            if node_id not in self._neighbours and member is not None:
                self._clear(neighbour, member, "others watch it now")
        self.contacts = tuple(neighbour.alive.contact for neighbour in self)
        self.due = min(self.due, self._next_due(self._count_silent()))

    def ignore_silence(self, late_s: float) -> None:
        """Do not count a time as silence in which this process itself did not run."""
        now = self.state.now
        for neighbour in self._neighbours.values():
            is_long = late_s >= self.timings.suspect_after_s
            neighbour.heard_at = now if is_long else min(now, neighbour.heard_at + late_s)
        self.local_health = min(self.local_health + 1, MAX_LOCAL_HEALTH)

    # -- signs of life -------------------------------------------------------------------------------------------------

    def heard(self, neighbour: Neighbour) -> None:
        """Record a message from the neighbour."""
        if neighbour.has_left:
            return
        neighbour.heard_at = self.state.now
        neighbour.is_disconnected = False
        neighbour.ask_at = FOREVER
        neighbour.probe = None
        neighbour.is_suspect = False
        self._clear(neighbour, neighbour.alive, "heard of again")
        if neighbour.is_accused and not neighbour.is_lossy:
            neighbour.is_accused = False
            self._proposals.withdraw(neighbour.alive.node_id)
            self.local_health = min(self.local_health + 1, MAX_LOCAL_HEALTH)

    def heard_on_data_plane(self, node_id: str) -> None:
        """Record data-plane traffic from the neighbour, which may have been read long after it was sent.

        So after a connection has closed, it counts only if a probe shows that the process still runs. Even then the
        process is asked again, as it may have been about to end.
        """
        neighbour = self._neighbours.get(node_id)
        if (
            neighbour is None
            or neighbour.may_be_replaced
            or neighbour.probe is ProbeOutcome.REFUSED
            or (neighbour.is_disconnected and neighbour.probe is None)
        ):
            return
        closed = neighbour.is_disconnected, neighbour.ask_at, neighbour.probe
        self.heard(neighbour)
        neighbour.is_disconnected, neighbour.ask_at, neighbour.probe = closed

    def _clear(self, neighbour: Neighbour, member: Alive, reason: str) -> None:
        """Report that the member is no longer suspected, if the suspicion was reported."""
        if neighbour.is_reported:
            neighbour.is_reported = False
            self.state.effects.append(NotifyMember(MemberEventKind.RECOVERED, member, reason))

    def connection_closed(self, node_id: str) -> None:
        """React to a closed connection with the neighbour: ask it at once."""
        neighbour = self._neighbours.get(node_id)
        if neighbour is not None and not neighbour.is_disconnected and not neighbour.is_accused:
            neighbour.is_disconnected = True
            neighbour.probe = None
            self.ask(neighbour)

    def record_leave(self, left: Left) -> None:
        """Record that the neighbour leaves, so that it is not accused of being silent."""
        neighbour = self._neighbours.get(left.node_id)
        if neighbour is not None and neighbour.alive.incarnation == left.incarnation:
            neighbour.is_accused = neighbour.has_left = True

    def port_probed(self, node_id: str, outcome: ProbeOutcome) -> None:
        neighbour = self._neighbours.get(node_id)
        if neighbour is not None and (neighbour.is_suspect or neighbour.is_disconnected):
            neighbour.probe = outcome
            self.due = self.state.now

    def has_heard_from(self, node_id: str) -> bool:
        """Whether the neighbour was heard within about one interval, and nothing contradicts that."""
        neighbour = self._neighbours.get(node_id)
        if neighbour is None or neighbour.is_suspect or neighbour.is_disconnected or neighbour.is_accused:
            return False
        return self.state.now - neighbour.heard_at <= 1.3 * self.timings.interval_s

    def ask(self, neighbour: Neighbour) -> None:
        """Ask the process for an answer, and probe its port.

        After a connection has closed, this is repeated until the neighbour is heard: when a process dies, the kernel
        closes its sockets one after the other, and the port may be among the last.
        """
        state = self.state
        neighbour.ask_at = state.now + self.timings.interval_s if neighbour.is_disconnected else FOREVER
        state.send_to(neighbour.alive.contact, Heartbeat(state.own.incarnation, -1, state.view.digest, True))
        state.effects.append(ProbePort(neighbour.alive.contact))

    def shorten_timeout(self, node_id: str) -> None:
        """Give a neighbour less time, because a leader asks about it and this node does not hear it either."""
        neighbour = self._neighbours.get(node_id)
        if neighbour is not None and not neighbour.is_accused:
            if not neighbour.is_suspect:
                self._suspect(neighbour)
            now = self.state.now
            is_overdue = now - neighbour.heard_at > self.timings.suspect_after_s - self.timings.interval_s / 2
            if is_overdue and neighbour.probe is not ProbeOutcome.OPEN:
                neighbour.heard_at = min(
                    neighbour.heard_at, now - self.timings.accuse_after_s + self.state.settings.probe_wait_s
                )
            self.due = now

    # -- time ----------------------------------------------------------------------------------------------------------

    def handle_timeout(self) -> None:
        """Suspect and accuse neighbours that have been silent for too long."""
        silent = self._count_silent()
        factor = self._timeout_factor(silent)
        for neighbour in list(self._neighbours.values()):
            self._check(neighbour, factor)
        self.due = self._next_due(silent)

    def after_heartbeat(self) -> None:
        """Once per own heartbeat: reduce ``local_health`` if all neighbours are heard, and check for losses."""
        quiet_due = self._quiet_due()
        silent = self._count_silent() if quiet_due is None else 0
        if silent == 0 and self.local_health:
            self.local_health -= 1
        if not self._neighbours or 2 * silent > len(self._neighbours):
            self.steady_since = FOREVER
        elif self.steady_since == FOREVER:
            self.steady_since = self.state.now
        # In a small view one accuser may be enough for a removal, and losses do not justify that.
        if not self.state.view.is_small_mesh:
            self.check_losses()
        self.due = self._next_due(silent) if quiet_due is None else quiet_due

    def postpone(self) -> None:
        """Move the deadline, which may be that of a neighbour who was heard since."""
        self.due = self._quiet_due() or self.due

    def _quiet_due(self) -> float | None:
        """The next deadline in the usual case that no neighbour is silent or suspected; else None."""
        heard_at = [
            each.heard_at
            for each in self._neighbours.values()
            if not (each.is_suspect or each.is_accused or each.is_disconnected)
        ]
        if not heard_at or len(heard_at) < len(self._neighbours):
            return None
        due = min(heard_at) + self.timings.suspect_after_s
        return due if due >= self.state.now else None

    def _count_silent(self) -> int:
        before = self.state.now - self.timings.suspect_after_s
        return sum(1 for neighbour in self._neighbours.values() if neighbour.heard_at < before)

    def _timeout_factor(self, silent: int) -> float:
        """The factor for the timeouts, which grows with the signs that this node itself is at fault."""
        factor = 1.0 + 0.25 * self.local_health
        if len(self._neighbours) >= MIN_FOR_MAJORITY and 2 * silent > len(self._neighbours):
            factor *= 2.0
        return factor

    def _accuse_at(self, neighbour: Neighbour, factor: float) -> float:
        if neighbour.probe is ProbeOutcome.REFUSED:
            return self.state.now
        if neighbour.probe is ProbeOutcome.OPEN and not neighbour.may_be_replaced:
            return neighbour.heard_at + max(self.state.settings.frozen_after_s, self.timings.accuse_after_s) * factor
        if neighbour.has_gaps:
            factor *= 2.0  # its heartbeats are more likely lost than not sent; if that continues, it counts as lossy
        return neighbour.heard_at + self.timings.accuse_after_s * factor

    def _check(self, neighbour: Neighbour, factor: float) -> None:
        now = self.state.now
        if not neighbour.is_suspect and neighbour.heard_at + self.timings.suspect_after_s <= now:
            self._suspect(neighbour)
        elif neighbour.ask_at <= now and not neighbour.is_accused:
            self.ask(neighbour)
        is_asked = neighbour.is_suspect or neighbour.is_disconnected
        if is_asked and not neighbour.is_accused and self._accuse_at(neighbour, factor) <= now:
            self._accuse(
                neighbour,
                AccusationReason.ENDED if neighbour.probe is ProbeOutcome.REFUSED else AccusationReason.SILENT,
            )

    def _suspect(self, neighbour: Neighbour) -> None:
        neighbour.is_suspect = True
        if self.state.view.is_small_mesh:
            self._report_suspected(neighbour)
        self.ask(neighbour)

    def _report_suspected(self, neighbour: Neighbour) -> None:
        """Report that the member is suspected.

        In a wide view only accused members are reported: heartbeats are rare there, and a lost one means little.
        """
        if not neighbour.is_reported:
            neighbour.is_reported = True
            if neighbour.probe is ProbeOutcome.REFUSED:
                reason = "its process has ended"
            elif neighbour.heard_at + self.timings.suspect_after_s > self.state.now:
                reason = "other nodes hear nothing from it"
            else:
                reason = f"nothing heard for {self.state.now - neighbour.heard_at:.1f} s"
            self.state.effects.append(NotifyMember(MemberEventKind.SUSPECTED, neighbour.alive, reason))

    def _accuse(self, neighbour: Neighbour, reason: AccusationReason) -> None:
        neighbour.is_accused = True
        if reason is not AccusationReason.LOSSY:
            self._report_suspected(neighbour)
        if not self.state.is_excused(neighbour.alive.node_id):
            self._proposals.accuse(neighbour.alive, reason)

    def _refuted(self, neighbour: Neighbour) -> None:
        """Reset a neighbour that has stated a new life, which voids all accusations."""
        if neighbour.is_accused and not neighbour.is_lossy:
            self.local_health = min(self.local_health + 1, MAX_LOCAL_HEALTH)
        neighbour.is_accused = neighbour.is_lossy = neighbour.is_suspect = neighbour.is_disconnected = False
        self._clear(neighbour, neighbour.alive, "it states that it lives")
        neighbour.heard_at = self.state.now
        neighbour.reset_loss_count()

    def check_losses(self) -> None:
        """Accuse the neighbours that lose too many heartbeats, and withdraw that when they recover."""
        lossy = [neighbour for neighbour in self._neighbours.values() if neighbour.lost_share >= LOSSY_SHARE]
        if len(self._neighbours) >= MIN_FOR_MAJORITY and 2 * len(lossy) > len(self._neighbours):
            return  # most neighbours lose heartbeats, so the cause is this node's own network
        for neighbour in self._neighbours.values():
            if neighbour.is_lossy and neighbour.lost_share <= SOUND_SHARE:
                neighbour.is_lossy = neighbour.is_accused = False
                self._proposals.withdraw(neighbour.alive.node_id)
        for neighbour in lossy:
            if not neighbour.is_lossy:
                neighbour.is_lossy = True
                self._accuse(neighbour, AccusationReason.LOSSY)

    def _next_due(self, silent: int) -> float:
        factor = self._timeout_factor(silent)
        suspect_after_s = self.timings.suspect_after_s
        due = FOREVER
        for neighbour in self._neighbours.values():
            if neighbour.is_accused:
                continue
            at = self._accuse_at(neighbour, factor) if neighbour.is_suspect else neighbour.heard_at + suspect_after_s
            due = min(due, at, neighbour.ask_at)
        return due
