"""The membership protocol of one node, without I/O. Its invariants are in docs/spec/06-membership.md.

The nodes agree on a *view*, the list of members. Each node observes some *neighbours*, and *accuses* those that fail.
Joins, leaves and accusations are signed *statements*, which are proposed to a few *view leaders*. A leader combines
them into the next view. A view is *small* if every member is a neighbour of all others, and otherwise *wide*.

For example, this is how a node X comes and goes:

1. X is alone, and sends a ``Hello`` with its ``Alive`` statement to the nodes that it has met, its *seeds*. They
   propose the statement, and a leader puts it into the next view. Members then fetch X's *record*, with its agents.
2. X sends heartbeats with the *digest* of its view, the sum of the statements' hashes (``token``). A neighbour that
   does not know the digest requests that view. Of two statements of X, the one with the higher ``order`` wins.
3. X falls silent. The neighbours that *monitor* it, and so expect its heartbeats, *poll* it with extra heartbeats that
   ask for an answer. Then they accuse it, and a leader drops it with a ``Removal``, which their signatures *prove*. All
   nodes keep this *departure* in ``state.gone``, as they would X's own ``Left``.
4. X was only cut off, and learns of its removal. It increments the ``life`` in its statement, which now *outlives* the
   departure, and is admitted again.

``Membership`` takes messages and events, each with the time, which must never go back, and returns effects. The driver
must carry them out in order. Most messages are heartbeats that report no change: ``receive`` handles them first, and
changes nothing but the ``Neighbour`` that sent them.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, Final

from msgspec.structs import replace

from zmesh.base.bounded import BoundedCache
from zmesh.base.config import MembershipSettings
from zmesh.base.incidents import IncidentKind
from zmesh.base.records import AccusationReason, Alive, Contact, Departure, Left, Removal, Signer
from zmesh.errors import check
from zmesh.registry.protocol.failure_detector import POLL_NUMBER, WATCHES_WITH_HEARTBEATS, FailureDetector, Neighbour
from zmesh.registry.protocol.messages import (
    WANTS_TO_JOIN,
    CheckName,
    Heartbeat,
    HeartbeatAnswer,
    Hello,
    JoinRefusal,
    MembershipEffect,
    MembershipMessage,
    ProbeOutcome,
    Proposal,
    RecordRequest,
    Records,
    Refutation,
    RulingUpdate,
    SendToAll,
    SendToNode,
    SuspectQuery,
    SuspicionNotice,
    ViewNotice,
    ViewRequest,
    ViewUpdate,
    departure_notice,
    outlives,
    signed,
)
from zmesh.registry.protocol.record_store import RecordStore, record_hash_of
from zmesh.registry.protocol.ruling_gossip import NoRulings, RulingExchange, RulingStore
from zmesh.registry.protocol.self_state import HeartbeatSender, SelfState
from zmesh.registry.protocol.view import MembershipState, NodeKind, View, ViewExchange, ViewStore, kind_in
from zmesh.registry.protocol.view_change import LAST_RANK, Proposals, ViewLeader

if TYPE_CHECKING:
    import random

FOREVER: Final = float("inf")
# Greetings are rate-limited, so that two members whose views differ for a while do not greet each other endlessly.
GREET_INTERVAL_S: Final = 1.0


class Membership:
    """The membership of a mesh, as one node sees it.

    This class only dispatches. Its parts share one ``MembershipState``, and append their effects to it.
    ``FailureDetector`` accuses silent neighbours, ``Proposals`` sends accusations and joins to the view leaders, and
    ``ViewLeader`` decides about those that this node receives. ``ViewMerger`` checks the views of other nodes, and
    ``_install`` makes all parts follow a new one. Every input runs between ``begin`` and ``_end``, which returns the
    effects.
    """

    # The parts. Tests replace them, to show that each rule is needed.
    state_type: ClassVar[type[MembershipState]] = MembershipState
    leader_type: ClassVar[type[ViewLeader]] = ViewLeader
    detector_type: ClassVar[type[FailureDetector]] = FailureDetector
    self_state_type: ClassVar[type[SelfState]] = SelfState
    records_type: ClassVar[type[RecordStore]] = RecordStore
    rulings_type: ClassVar[type[RulingExchange]] = RulingExchange

    def __init__(
        self,
        own: Alive,
        settings: MembershipSettings,
        signer: Signer,
        random: random.Random,
        store: ViewStore | None = None,
        record: bytes = b"",
        rulings: RulingStore | None = None,
    ) -> None:
        """``own`` need not be signed yet, nor contain the hash of ``record``, this node's encoded ``NodeRecord``.

        The nodes of one process may share a ``store``, to save memory. ``rulings`` are those known to this node.
        """
        rulings = rulings if rulings is not None else NoRulings()
        own = signed(replace(own, record_hash=record_hash_of(record) or own.record_hash), signer)
        store = store or ViewStore(settings.near_size)
        self.state = self.state_type(own, settings, signer, store, random, rulings.revocation_of)
        self._leader = self.leader_type(self.state, self._can_refute_else_investigate)
        self._proposals = Proposals(self.state, self._leader)
        self._detector = self.detector_type(self.state, self._proposals)
        self.exchange = ViewExchange(self.state)
        self.records = self.records_type(self.state, record)
        self.state.own_kind = kind_in(record)
        self.state.kind_of = self.records.kind_of
        self.state.busy_limit_of = self.records.busy_limit_of
        self._self_state = self.self_state_type(self.state, self._proposals, self._detector)
        self._merger = ViewMerger(self.state, self._detector, self._self_state)
        self._rulings = self.rulings_type(self.state, self._detector, rulings, self._remove_revoked)
        self._heartbeats = HeartbeatSender(self.state, self._detector, self._self_state, lambda: self._rulings.digest)
        self.greetings = RateLimit(GREET_INTERVAL_S)
        # ``_due`` is the earliest of three deadlines: the heartbeats', the failure detector's, and ``_rare_due``, which
        # covers all other parts. It is ``-FOREVER`` before the first input and after ``leave``.
        self._due = -FOREVER
        self._rare_due = -FOREVER
        # When a stall of this process was last detected, and deducted from the silence of the neighbours.
        self.own_pause_detected_at = -FOREVER
        self.has_left = False

    # -- the main inputs -----------------------------------------------------------------------------------------------

    def receive(self, now: float, sender: str, message: MembershipMessage) -> Sequence[MembershipEffect]:
        """Process a message. ``sender`` is the name that the connection has authenticated."""
        if sender in self.state.revoked:
            return ()
        # Nearly all messages are heartbeats that change nothing, so those get a fast path. It inlines what
        # ``_record_sign_of_life`` does for a healthy neighbour, when ``on_heartbeat`` would have nothing to do.
        if type(message) is Heartbeat:
            neighbour = self._detector.get(sender)
            if (
                neighbour is not None
                # No heartbeat was lost, or losses are not counted.
                and (
                    message.number == neighbour.losses.last_number + 1
                    or (message.number > 0 and not neighbour.losses.expects_every_beat)
                )
                # The sender has the same view, has not restarted, and has no new rulings.
                and message.digest == self.state.view.digest
                and message.incarnation == neighbour.alive.incarnation
                and message.rulings == neighbour.synced_rulings_digest
                # There is no suspicion to clear, and no timer is overdue.
                and not (neighbour.is_suspect or neighbour.is_accused or now > self._due)
            ):
                neighbour.heard_at = now
                neighbour.slowdown = message.slowdown
                # ``pause`` announces how many of the sender's next heartbeats will skip this node.
                neighbour.paused_until = now + message.pause * neighbour.timings.interval_s
                neighbour.losses.last_number = message.number + message.pause
                # Move the detector's deadline, or the node would wake up only to find that nobody is silent.
                if self._due < self._heartbeats.due:
                    self._detector.refresh_due()
                    self._due = min(self._heartbeats.due, self._detector.due, self._rare_due)
                return ()
        self.begin(now)
        if not self.has_left:
            self._record_sign_of_life(sender, message)
            self.HANDLERS[type(message)](self, sender, message)
        return self._end()

    def handle_timeout(self, now: float) -> Sequence[MembershipEffect]:
        """Do everything that is due. The first call starts the protocol."""
        self.begin(now)
        if not self.has_left:
            is_first_call = self._heartbeats.due == FOREVER
            if is_first_call:
                self._heartbeats.due = now
                self._self_state.start()
            self._run_due_timers()
        return self._end()

    # -- before and after every input ----------------------------------------------------------------------------------

    def begin(self, now: float) -> None:
        """Start processing an input. If this process was stalled, do not count that time as the neighbours' silence."""
        state = self.state
        # The test is outside ``check``, because formatting two floats costs more than most inputs.
        if now < state.now:
            check(False, f"the monotonic time went back from {state.now} to {now}")
        state.now = now
        state.effects = []
        # An input long after the deadline reveals a stall. If the deadline was 10 and a message is processed at 14,
        # 4 s are excused. The deadline may still be overdue at the next message, so that one is measured from 14. The
        # first input has no deadline to miss, and its ``late_s`` is infinite.
        late_s = now - max(self._due, self.own_pause_detected_at)
        if late_s > self._detector.timings.interval_s and late_s != FOREVER:
            self.own_pause_detected_at = now
            self._detector.ignore_silence(late_s)
            self._leader.restart()
            self._heartbeats.due = now

    def _end(self) -> Sequence[MembershipEffect]:
        """Finish an input: send what the parts have collected, update the deadline, and return the effects."""
        self._proposals.flush()
        self.records.flush()
        self._rare_due = min(self._proposals.due, self._leader.due, self._self_state.due, self.records.due)
        self._due = -FOREVER if self.has_left else min(self._heartbeats.due, self._detector.due, self._rare_due)
        return self.state.effects

    def _run_due_timers(self) -> None:
        now = self.state.now
        if self._detector.due <= now:
            self._detector.handle_timeout()
        if self._rare_due <= now:
            self._run_rare_timers()
        if self._heartbeats.due <= now:
            self._heartbeats.beat()

    def _run_rare_timers(self) -> None:
        """Run the timers that are rarely due: those of proposals, decisions, joining and missing records."""
        now = self.state.now
        if self._proposals.due <= now:
            self._proposals.handle_timeout()
        self._proposals.flush()
        if self._leader.due <= now:
            put, drop = self._leader.decide()
            if put or drop:
                self._install(put, drop, source="")
        if self._self_state.due <= now:
            self._self_state.handle_timeout()
        if self.records.due <= now:
            self.records.handle_timeout()

    # -- installing a view ---------------------------------------------------------------------------------------------

    def _remove_revoked(self, revoked: list[Departure]) -> None:
        self._install(put=[], drop=revoked, source="")

    def _install(
        self, put: list[Alive], drop: list[Departure], source: str, received_update: ViewUpdate | None = None
    ) -> None:
        """Switch to the next view, which adds or updates the members ``put`` and removes ``drop``, and spread it.

        ``source`` is the node that sent ``received_update``, or "" if this node made the view.
        """
        state = self.state
        before = self.state.view
        update = state.install(put, drop, received_update)
        self.records.follow(put, drop, source)
        self._leader.view_changed()
        for alive in put:
            # The member's certificate has been verified.
            self._rulings.admitted(alive.node_id)
        self._detector.view_changed()
        self._heartbeats.hurry()
        self._proposals.view_changed()
        self.exchange.announce(update, before, source)
        own = state.member(state.own.node_id)
        if own is not None:
            self._self_state.seen_in_view(own)
        # If a large share of the members was removed, there may be a partition, whose other side has removed this node.
        removed = sum(1 for gone in drop if isinstance(gone, Removal))
        self._self_state.renew_life_if_many_removed(removed, len(before))

    # -- messages: docs/spec/06-membership.md, section 3 ---------------------------------------------------------------

    def _record_sign_of_life(self, sender: str, message: MembershipMessage) -> None:
        """Tell the failure detector that a neighbour was heard, unless another process of that name is the sender."""
        neighbour: Neighbour | None = self._detector.get(sender)
        if neighbour is None:
            return
        if isinstance(message, Heartbeat | HeartbeatAnswer):
            if message.incarnation < neighbour.alive.incarnation:
                neighbour.lower_incarnation_heard_at = self.state.now
            if message.incarnation != neighbour.alive.incarnation:
                return
        elif neighbour.may_be_replaced:
            # The message may come from a new process with the same name. Counting it would keep the old process in the
            # view, and the new one would be refused forever.
            return
        neighbour.has_answered = True
        self._detector.heard(neighbour)
        if isinstance(message, Heartbeat):
            neighbour.slowdown = message.slowdown
            if message.number > POLL_NUMBER:
                neighbour.losses.record_heartbeat(message.number)
                neighbour.record_pause(self.state.now, message.number, message.pause)

    def on_heartbeat(self, sender: str, message: Heartbeat) -> None:
        state = self.state
        if sender in state.gone and sender not in state.view.members:
            self._merger.notify_removed(sender)
            return
        if message.wants_answer:
            state.send(sender, HeartbeatAnswer(state.own.incarnation, state.view.digest))
            self._heartbeats.polled_by(sender)
        self.exchange.process_digest(sender, message.digest)
        # A poll carries no digest of rulings.
        if message.number > POLL_NUMBER:
            self._rulings.process_digest(sender, message.rulings)

    def _on_heartbeat_answer(self, sender: str, message: HeartbeatAnswer) -> None:
        self.exchange.process_digest(sender, message.digest)

    def _on_hello(self, sender: str, message: Hello) -> None:
        """Handle a node's introduction, depending on whether it is a member, was removed, or is new."""
        state = self.state
        alive = message.alive
        if alive.node_id != sender or not state.verifies(alive):
            return
        if sender == state.own.node_id:
            self._merger.handle_duplicate_name(alive)
            return

        state.meet(alive.contact)
        member = state.member(sender)
        if member is not None and member.order >= alive.order:
            self._answer_member_hello(member, message)
        elif not outlives(alive, state.gone.get(sender)):
            self._merger.notify_removed(sender)
        elif message.size == WANTS_TO_JOIN:
            self._proposals.put(alive)
            self.records.expect(alive, sender)
        else:
            # The sender belongs to another view, as after a partition. Compare the two views, so that they merge.
            self.exchange.process_digest(sender, message.digest)

    def _answer_member_hello(self, member: Alive, hello: Hello) -> None:
        """Answer the hello of a member, which may not know this node, or may have another view."""
        state = self.state
        if hello.alive.incarnation < member.incarnation:
            state.send_to(hello.alive.contact, JoinRefusal("superseded", member.incarnation))
            return
        # Only a request to join is sure to come from the sender's timer. Any other may be a reply to this node's own
        # hello, so answering it is rate-limited.
        is_join_request = hello.size == WANTS_TO_JOIN
        if hello.digest != state.view.digest and (is_join_request or self.greetings.allows(member.node_id, state.now)):
            state.send(member.node_id, Hello(state.own, state.view.digest, len(state.view)))
        if not is_join_request:
            self.exchange.process_digest(member.node_id, hello.digest)

    def _on_proposal(self, sender: str, message: Proposal) -> None:
        """Handle a proposal, even from a non-member: a joining node may be a leader before it has the view."""
        for statement in message.statements:
            if isinstance(statement, Left) and self.state.verifies(statement):
                self._detector.record_leave(statement)
            elif isinstance(statement, Left):
                # Only members' statements can be verified here. This one may be from a node that is still joining.
                self._proposals.withdraw_newcomer(statement)
            elif isinstance(statement, Alive) and sender in self.state.view.members:
                self.records.expect(statement, sender)
        self._leader.take(sender, message.rank, message.statements)

    def _on_suspect_query(self, sender: str, message: SuspectQuery) -> None:
        """Answer a leader that asks whether an accused node, which may be this one, is alive."""
        state = self.state
        own = self.state.own
        if message.node_id == own.node_id:
            self._heartbeats.answer_accusation(
                sender, Refutation(own.node_id, own.incarnation, own.life, message.reason)
            )
        elif self._can_refute_else_investigate(message.node_id, message.reason, sender):
            state.send(sender, Refutation(message.node_id, message.incarnation, message.life, message.reason))

    def _on_suspicion_notice(self, sender: str, message: SuspicionNotice) -> None:
        if sender in self.state.view.members:
            self._detector.process_suspicion_notice(message.node_id)

    def _can_refute_else_investigate(self, node_id: str, reason: AccusationReason, leader: str) -> bool:
        """Whether this node, as an observer, can refute an accusation with that reason. If not, it investigates."""
        neighbour = self._detector.get(node_id)
        if neighbour is None:
            return False
        if reason is AccusationReason.LOSSY:
            return neighbour.losses.are_few
        # The silence of a new neighbour counts from the view change, which is no evidence that it lives.
        if neighbour.has_answered and self._detector.has_recently_heard(node_id):
            return True
        self._detector.investigate(neighbour, leader)
        return False

    def _on_refutation(self, sender: str, message: Refutation) -> None:
        self._leader.refute(sender, message)

    def _on_view_notice(self, sender: str, message: ViewNotice) -> None:
        self.exchange.process_notice(sender, message.digest)

    def _on_view_request(self, sender: str, message: ViewRequest) -> None:
        """Send the changes that the sender lacks. A sender that may be unknown here has included its statement."""
        alive = message.alive
        if alive is not None and alive.node_id == sender:
            if self.is_alone(alive, message.digest):
                self._on_hello(sender, Hello(alive, message.digest, size=WANTS_TO_JOIN))
                return
            self.state.meet(alive.contact)
        update = self.exchange.answer(message)
        if update is not None:
            self.state.send(sender, update)

    def is_alone(self, alive: Alive, digest: int) -> bool:
        """Whether ``alive`` is new here, and ``digest`` covers only it. Its node's request then counts as one to join.

        If such a node were sent this node's view, it would add itself, and so create a competing view.
        """
        member = self.state.member(alive.node_id)
        return digest == alive.token and (member is None or member.order < alive.order)

    def _on_view_update(self, sender: str, message: ViewUpdate) -> None:
        """Merge another node's view into this one, and tell the sender of any departures that it has missed."""
        state = self.state
        # Only the current view is skipped. An earlier one can return, when the member that joined last leaves.
        if message.digest == state.view.digest:
            return
        # ``put`` has the members to add or update, and ``drop`` the departures to apply.
        put, missed_departures = self._merger.select_alive(message)
        drop = self._merger.process_departures(sender, message, put)
        if missed_departures:
            state.send(sender, departure_notice(*missed_departures))
        if put or drop:
            self._install(put, drop, sender, message)
        else:
            self.exchange.handle_stale_view(sender, message.digest)

    def _on_join_refusal(self, sender: str, message: JoinRefusal) -> None:
        state = self.state
        name = state.own.node_id
        if message.code == "superseded":
            kind = IncidentKind.SUPERSEDED
            reason = (
                f"{sender} remembers a more recent run of the node {name}: the clock may have been set back, or "
                "another node uses the same name"
            )
        else:
            kind = IncidentKind.DUPLICATE_NAME
            reason = f"{sender} refused this node: a running node is already named {name}; choose another name"
        state.report(kind, source=sender, reason=reason)
        contact = state.contact_of(sender)
        if contact is not None and sender != name:
            state.effects.append(CheckName(contact))

    def _on_record_request(self, sender: str, message: RecordRequest) -> None:
        self.records.on_request(sender, message)

    def _on_records(self, _sender: str, message: Records) -> None:
        self.records.on_records(message)
        if self._detector.lacks_records:
            self._detector.assign_watches()
            self._heartbeats.hurry()

    def _on_ruling_update(self, sender: str, message: RulingUpdate) -> None:
        self._rulings.received(sender, message)

    HANDLERS: ClassVar[dict[type, Callable[[Membership, str, Any], None]]] = {
        Heartbeat: on_heartbeat,
        HeartbeatAnswer: _on_heartbeat_answer,
        Hello: _on_hello,
        Proposal: _on_proposal,
        SuspectQuery: _on_suspect_query,
        Refutation: _on_refutation,
        ViewNotice: _on_view_notice,
        ViewRequest: _on_view_request,
        ViewUpdate: _on_view_update,
        JoinRefusal: _on_join_refusal,
        RecordRequest: _on_record_request,
        Records: _on_records,
        RulingUpdate: _on_ruling_update,
        SuspicionNotice: _on_suspicion_notice,
    }

    # -- other inputs --------------------------------------------------------------------------------------------------

    def meet(self, now: float, contact: Contact, *, is_in_burst: bool = False) -> Sequence[MembershipEffect]:
        """Add a node that was introduced: it can be written to, and its certificate is valid."""
        self.begin(now)
        self._rulings.admitted(contact.node_id)
        if not self.has_left:
            self._self_state.meet(contact, is_in_burst=is_in_burst)
        return self._end()

    def expect(self, now: float, alive: Alive) -> Sequence[MembershipEffect]:
        """Prefetch the record of a newcomer whose join is held back, because the members will request it from here."""
        self.begin(now)
        if not self.has_left and self.state.is_new(alive) and self.state.verifies(alive):
            self.state.meet(alive.contact)
            # This node admits the newcomer, so it must not ask the newcomer for admission in turn.
            self._self_state.seeds.pop(alive.node_id, None)
            self.records.expect(alive, alive.node_id)
        return self._end()

    def admit(self, now: float, requests: Mapping[str, MembershipMessage]) -> Sequence[MembershipEffect]:
        """Process the held requests to join, which are keyed by sender, so that they all go into one proposal."""
        self.begin(now)
        for sender, request in requests.items():
            if not self.has_left and sender not in self.state.revoked:
                self.HANDLERS[type(request)](self, sender, request)
        return self._end()

    def port_probed(self, now: float, node_id: str, outcome: ProbeOutcome) -> Sequence[MembershipEffect]:
        """Process the outcome of a ``ProbePort``."""
        self.begin(now)
        self._detector.port_probed(node_id, outcome)
        return self._end()

    def disconnected(self, now: float, node_id: str, *, is_incoming: bool = False) -> Sequence[MembershipEffect]:
        """Process a closed connection with that node. The node may be gone, so it is asked at once."""
        self.begin(now)
        if not self.has_left:
            self._detector.connection_closed(node_id, is_incoming=is_incoming)
        return self._end()

    def check(self, now: float, node_id: str) -> Sequence[MembershipEffect]:
        """Poll a neighbour that is not monitored, until it is heard."""
        self.begin(now)
        neighbour = self._detector.get(node_id)
        if neighbour is not None and not self.has_left:
            self._detector.monitor_until_heard(neighbour)
        return self._end()

    def heard(self, now: float, node_ids: Iterable[str]) -> Sequence[MembershipEffect]:
        """Process data-plane traffic from these nodes, which shows that they live."""
        self.begin(now)
        if not self.has_left:
            for node_id in node_ids:
                self._detector.heard_on_data_plane(node_id)
        return self._end()

    def refused(self, now: float, above: int) -> Sequence[MembershipEffect]:
        """Process a refused handshake: a node of this name has departed in the incarnation ``above``."""
        self.begin(now)
        if not self.has_left:
            self._self_state.bumper.refused(above)
        return self._end()

    def renumber(self, now: float, above: int) -> Sequence[MembershipEffect]:
        """Take a higher incarnation, because the mesh lists a younger copy of this node with the one ``above``."""
        self.begin(now)
        if not self.has_left:
            self._self_state.bumper.request_incarnation(above)
        return self._end()

    def ruled(self, now: float, rulings: tuple[bytes, ...]) -> Sequence[MembershipEffect]:
        """Spread rulings that were made on this machine, or that reached it other than by this protocol."""
        self.begin(now)
        if not self.has_left:
            self._rulings.spread(rulings)
        return self._end()

    def expel(self, node_id: str, certificate: bytes) -> None:
        """Stop sending to an introduced node that is now revoked. Call it after ``RulingsChanged``."""
        self._rulings.exclude(node_id, certificate)

    def restate(
        self,
        now: float,
        *,
        contact: Contact | None = None,
        record: bytes | None = None,
        certificate: bytes | None = None,
    ) -> Sequence[MembershipEffect]:
        """Change this node's addresses, record, certificate or incarnation."""
        self.begin(now)
        own = self.state.own
        if record is not None:
            self.records.put_own(record)
        check(
            contact is None or contact.incarnation >= own.incarnation,
            "a node's incarnation number (restart counter) must not decrease",
        )
        self._self_state.restate(
            version=own.version + 1,
            contact=own.contact if contact is None else contact,
            record_hash=own.record_hash if record is None else record_hash_of(record),
            certificate=own.certificate if certificate is None else certificate,
        )
        return self._end()

    def propose_through(self, now: float, node_id: str) -> Sequence[MembershipEffect]:
        """Ask a member to propose this node's latest statement, because this node may not reach the view leaders."""
        self.begin(now)
        state = self.state
        if not self.has_left and len(state.view) > 1 and state.is_new(state.own):
            state.send(node_id, Hello(state.own, state.view.digest, size=WANTS_TO_JOIN))
        return self._end()

    def report(self, loads: tuple[tuple[int, int], ...]) -> None:
        """Set the load of this node's agents, for the next heartbeats."""
        self._heartbeats.loads = loads

    def hurry(self, now: float) -> Sequence[MembershipEffect]:
        """Send the next heartbeat within the short interval: this node was idle, and now has loads to report."""
        self.begin(now)
        self._heartbeats.hurry()
        return self._end()

    def set_slowdown(self, now: float, slowdown: float) -> Sequence[MembershipEffect]:
        """From now on, a second of the driver's clock lasts ``slowdown`` real seconds.

        All timeouts grow by that factor. Heartbeats slow down only as far as the neighbours' clocks do too.
        """
        self.begin(now)
        self._heartbeats.set_slowdown(slowdown)
        return self._end()

    def leave(self, now: float) -> Sequence[MembershipEffect]:
        """Announce that this node leaves. No effects follow."""
        self.begin(now)
        if not self.has_left:
            self._announce_leave()
        self.has_left = True
        return self._end()

    def withdraw(self, now: float, kept: Container[str]) -> Sequence[MembershipEffect]:
        """Leave all members but the ``kept`` ones, and keep running. The node can later join the others again."""
        self.begin(now)
        state = self.state
        self._self_state.bumper.expect_refusal()
        others = {name: alive for name, alive in state.view.members.items() if name not in kept}
        others.pop(state.own.node_id, None)
        seeds = self._self_state.seeds
        self._self_state.seeds = {name: contact for name, contact in seeds.items() if name in kept}
        # Seeds get no goodbye. They would remember it against the member that has this node's name.
        if self.has_left or not others:
            return self._end()
        self._announce_leave()
        goodbyes = [each for each in state.effects if isinstance(each, SendToNode) and each.to.node_id in others]
        self._install([], [Removal(name, alive.incarnation, alive.life, ()) for name, alive in others.items()], "")
        # No other node may hear of these removals, because each removed member would refute its own.
        for name in others:
            del state.gone[name], state.gone_at[name]
        return [*goodbyes, *(each for each in self._end() if not isinstance(each, SendToNode | SendToAll))]

    def _announce_leave(self) -> None:
        """Send a signed ``Left`` to the view leaders, and to the other nodes that expect to hear from this one."""
        state = self.state
        left = signed(Left(state.own.node_id, state.own.incarnation), state.signer)
        leaders = [name for name in state.leaders() if name != state.own.node_id]
        # A proposal's *rank* says how many other leaders get the chance to act on it first.
        for rank, leader in enumerate(leaders):
            state.send(leader, Proposal(rank, (left,)))
        # The neighbours must not mistake the silence for a failure. They act only if no leader does.
        for neighbour in self._detector:
            if neighbour.alive.node_id not in leaders and (neighbour.keeps_connection or neighbour.is_monitored):
                state.send_to(neighbour.alive.contact, Proposal(LAST_RANK, (left,)))
        # A node that is alone tells its seeds, which may be about to admit it.
        if len(state.view) == 1:
            for contact in self._self_state.seeds.values():
                state.send_to(contact, Proposal(0, (left,)))

    def start_in(self, view: View) -> None:
        """For simulations: begin as a member of this view, which must contain this node's own statement."""
        check(view.members[self.own.node_id] == self.own, "the membership list does not include this node itself")
        self.state.view = view
        self._detector.view_changed()
        self._heartbeats.hurry()
        self._due = min(self._due, self._detector.due)

    # -- queries -------------------------------------------------------------------------------------------------------

    @property
    def view(self) -> View:
        return self.state.view

    @property
    def views_installed(self) -> int:
        return self.state.views_installed

    @property
    def own(self) -> Alive:
        """This node's latest statement about itself."""
        return self.state.own

    @property
    def is_out(self) -> bool:
        """Whether this node knows that the others have removed it."""
        return self._self_state.is_out

    def seed_names(self) -> list[str]:
        """Return the names of the seeds, which may admit this node while it is alone. Safe on any thread."""
        seeds = list(self._self_state.seeds) if len(self.state.view) == 1 else []
        return [name for name in seeds if name not in self.state.gone]

    def suspects(self) -> list[str]:
        """The neighbours that are silent."""
        return [neighbour.alive.node_id for neighbour in self._detector if neighbour.is_suspect]

    def silent_for(self, silence_s: float) -> list[Contact]:
        """Return the monitored neighbours that have been silent for ``silence_s``, so that their paths need a test.

        The silence is measured up to the last input. Testing a network path is expensive: it opens six connections.
        So in a wide view, a neighbour that has answered before is listed later. It is more likely dead or overloaded
        than unreachable, and will probably be removed or answer in the meantime.
        """
        before = self.state.now - silence_s
        extra_s = 0.0 if self.view.is_small_mesh else self._detector.timings.accuse_after_s
        return [
            neighbour.alive.contact
            for neighbour in self._detector
            if neighbour.is_monitored
            and neighbour.silent_since < (before - extra_s if neighbour.has_answered else before)
        ]

    def silent_since(self, node_id: str) -> float | None:
        """From when a node's silence counts; None if this node relies on other observers. Safe on any thread."""
        neighbour = self._detector.get(node_id)
        return neighbour.silent_since if neighbour is not None and neighbour.is_monitored else None

    def may_be_busy(self, node_id: str) -> bool:
        """Whether a member has a busy limit, and only silence suggests that it has failed. Safe on any thread.

        A served function can hold the GIL, and so stop the heartbeats. The *busy limit* is how long that is tolerated.
        """
        neighbour = self._detector.get(node_id)
        if neighbour is not None and (neighbour.seems_gone or neighbour.probe_outcome is ProbeOutcome.SILENT):
            return False
        may_have_limit = self.record_of(node_id) is None or self.records.busy_limit_of(node_id) > 0
        return node_id in self.view.members and may_have_limit

    def needs_connection(self, node_id: str) -> bool:
        """Whether to keep an idle connection to a node open, so that its closing reveals an exit of that node."""
        neighbour = self._detector.get(node_id)
        return neighbour is not None and neighbour.keeps_connection

    @property
    def interval_s(self) -> float:
        """The interval between two heartbeats, at the present size of the mesh."""
        return self._detector.timings.interval_s

    def has_asked_above(self, incarnation: int) -> bool:
        """Whether this node has asked its driver for a higher incarnation than this."""
        return self._self_state.bumper.has_asked_above(incarnation)

    def refuses(self, contact: Contact) -> str:
        """Why a node with this contact must not be introduced: "self", "duplicate_name", "superseded"; else ""."""
        return self.state.refuses(contact)

    def ended_in(self, contact: Contact) -> int:
        """The incarnation in which a node of this name left or was removed; 0 for a member or an unknown name."""
        return self.state.ended_in(contact)

    def record_of(self, node_id: str) -> bytes | None:
        """The member's current record, if this node has it."""
        return self.records.get(node_id)

    def next_deadline(self) -> float | None:
        """When to call ``handle_timeout``; None after ``leave``."""
        return None if self.has_left else self._due


REMOVAL_NOTICE_INTERVAL_S: Final = 1.0


class ViewMerger:
    """Selects what to adopt from another node's view: only statements that are new, signed and proved.

    An outdated ``Alive`` is answered with the departure that contradicts it. An unproved departure is sent to the node
    that it names, which can then refute it.
    """

    def __init__(self, state: MembershipState, detector: FailureDetector, self_state: SelfState) -> None:
        self.state = state
        self._detector = detector
        self._self_state = self_state
        self._removal_notices = RateLimit(REMOVAL_NOTICE_INTERVAL_S)

    def select_alive(self, received_update: ViewUpdate) -> tuple[list[Alive], list[Departure]]:
        """Return the update's new ``Alive`` statements, and the known departures that contradict its outdated ones."""
        state = self.state
        members = state.view.members
        gone = state.gone
        own_id = state.own.node_id
        put: list[Alive] = []
        missed_departures: list[Departure] = []
        for alive in received_update.alive:
            node_id = alive.node_id
            known = members.get(node_id)
            if known is alive or (known is not None and alive.order <= known.order):
                continue
            departure = gone.get(node_id)
            if departure is not None and not outlives(alive, departure):
                missed_departures.append(departure)
            elif node_id == own_id and alive.order > state.own.order:
                self.handle_duplicate_name(alive)
            elif state.verifies(alive):
                put.append(alive)
        return put, missed_departures

    def process_departures(self, sender: str, received_update: ViewUpdate, put: list[Alive]) -> list[Departure]:
        """React to each departure in an update, and return those that remove a member from this node's view."""
        returning = {alive.node_id: alive for alive in put}
        state = self.state
        is_notice = received_update.digest == 0  # A ``departure_notice`` describes no view.
        drop: list[Departure] = []
        for gone in received_update.gone:
            member = state.member(gone.node_id)
            if gone.node_id == state.own.node_id:
                self._self_state.removed(gone, sender)
            elif member is None:
                self._handle_non_member_departure(gone, is_notice=is_notice)
            elif outlives(member, gone):
                # The member has returned since.
                continue
            elif self._is_doubtful(gone):
                # Keep the member, and tell it, so that it can refute the departure with a new ``life``.
                state.send(gone.node_id, departure_notice(gone))
            elif (neighbour := self._neighbour_to_poll(gone)) is not None:
                self._detector.monitor_until_heard(neighbour)
                state.send(gone.node_id, departure_notice(gone))
            elif gone.node_id in returning and outlives(returning[gone.node_id], gone):
                # The member returns in this same update.
                continue
            else:
                drop.append(gone)
        return drop

    def _handle_non_member_departure(self, gone: Departure, *, is_notice: bool) -> None:
        state = self.state
        if gone.node_id in state.gone:
            return
        if len(state.view) == 1:
            # A joining node cannot check the departure, and trusts the member that admits it.
            state.record_unverified(gone)
        elif is_notice:
            # The notice answers this node's proposal to admit the departed node. Pass it on, so that the node learns
            # why it is not admitted.
            state.send(gone.node_id, departure_notice(gone))

    def _may_have_one_accuser(self, gone: Departure) -> bool:
        return isinstance(gone, Removal) and self.state.view.is_small_mesh

    def _is_doubtful(self, gone: Departure) -> bool:
        """Whether a departure lacks proof, or may rest on a single accuser while this node still hears the member."""
        if not self.state.is_proved(gone):
            return True
        return self._may_have_one_accuser(gone) and self._detector.has_recently_heard(gone.node_id)

    def _neighbour_to_poll(self, gone: Departure) -> Neighbour | None:
        """Return the departed neighbour if it must be polled before its removal is believed.

        A node that returns from a partition has removed all other members, and those must not believe its removals. If
        the removed node sends no heartbeats here, only a poll can show that it is alive. A client does not poll, and
        relies on its observer.
        """
        if not self._may_have_one_accuser(gone) or self.state.own_kind is NodeKind.CLIENT:
            return None
        neighbour = self._detector.get(gone.node_id)
        # No poll is needed if its heartbeats should arrive here, or if this node has its own signs of a failure.
        if neighbour is None or neighbour.watch in WATCHES_WITH_HEARTBEATS or neighbour.has_sign_of_failure:
            return None
        return neighbour

    def notify_removed(self, sender: str) -> None:
        """Tell a node that it was removed."""
        state = self.state
        gone = state.gone.get(sender)
        if gone is not None and self._removal_notices.allows(sender, state.now):
            state.send(sender, departure_notice(gone))

    def handle_duplicate_name(self, alive: Alive) -> None:
        """React to another node that uses this node's name."""
        state = self.state
        own = state.own
        state.effects.append(CheckName(alive.contact))
        if alive.incarnation != own.incarnation:
            state.send_to(alive.contact, JoinRefusal("duplicate_name", own.incarnation))
            reason = f"another running node is also named {own.node_id}: rename one of them"
            state.report(IncidentKind.DUPLICATE_NAME, source=own.node_id, reason=reason)


MAX_TRACKED: Final = 1024


class RateLimit:
    """Limits how often a node is sent the same information, so that two nodes do not answer each other endlessly."""

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._sent_at: BoundedCache[str, float] = BoundedCache(MAX_TRACKED)

    def allows(self, node_id: str, now: float) -> bool:
        """Return whether a message may be sent to the node now, and if so, record it as sent."""
        if now - self._sent_at.get(node_id, -FOREVER) < self._interval_s:
            return False
        self._sent_at.put(node_id, now)
        return True
