"""Runs the membership protocol (``zmesh.registry.protocol.membership``) over the control sockets.

``MembershipDriver`` receives messages on one ROUTER, passes each to the protocol, and carries out its effects.
``Outgoing`` encodes what it sends.

Another node normally passes through these states:

1. A handshake verifies its certificate. It is now *admitted*, and so may connect, but is still a *stranger*.
2. It enters the protocol's *view*, and is a *member*. If it has skipped step 1, because it joined through another node,
   it is admitted now. It is then briefly a *newcomer*, which may not know this node yet.
3. It dies or leaves, and is a stranger again. After ``forget_after_s``, it needs a new handshake.

In any state, a revocation *expels* the node: it is disconnected, and its frames are dropped.

In a *small* mesh, this node finds routes to all members at once. In a larger, *wide* mesh, it finds most routes only
when they are needed.

The attribute ``machine`` of the driver is the protocol's state machine. In a record or a contact, ``machine``
identifies a computer. An ``Alive`` is a node's signed *statement* that it is running.

A ``Contact`` has a node's addresses, and a ``NodeRecord`` its full description. *Loads* say how busy a node's agents
are, and travel with heartbeats. In a *burst*, many nodes join at once, and the ``JoinBatcher`` collects their requests.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from math import inf
from typing import Final, Protocol

import zmq

from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.model import now_ms
from zmesh.base.process.timers import earliest
from zmesh.base.records import (
    Alive,
    Contact,
    MemberEventKind,
    NodeRecord,
    contact_of,
)
from zmesh.base.system import CAN_LIMIT_UNACKNOWLEDGED
from zmesh.errors import MessageTooLarge, ProtocolViolation
from zmesh.node.control.admission import AdmittedNode
from zmesh.node.control.connections import (
    GOODBYE_LINGER_MS,
    PortProbes,
    receive_frames,
)
from zmesh.node.control.context import ControlContext
from zmesh.node.control.member_events import ENDS, MemberNotices
from zmesh.node.control.one_way import OneWayDetector
from zmesh.node.control.routes import PeerRoutes
from zmesh.node.control.rulings import MemberRulings, RulingEnforcer
from zmesh.registry.control_events import ControlNotice, ExpelledNotice, IncarnationNotice
from zmesh.registry.protocol.codec import decode_membership, encode_membership, encode_record
from zmesh.registry.protocol.handshake import NO_ANSWER, OWN_ADDRESS
from zmesh.registry.protocol.join_batching import NEWCOMER_S, DialOrder, JoinBatcher
from zmesh.registry.protocol.membership import Membership
from zmesh.registry.protocol.messages import (
    REPLACEABLE,
    BumpIncarnation,
    CheckName,
    Heartbeat,
    Hello,
    MembershipEffect,
    MembershipMessage,
    NotifyMember,
    NotifyRecord,
    ProbeOutcome,
    ProbePort,
    Proposal,
    ReportIncident,
    RulingsChanged,
    SendToAll,
    SendToNode,
    ViewRequest,
    ViewUpdate,
)
from zmesh.registry.protocol.path_search import Symptom
from zmesh.registry.protocol.view import View
from zmesh.security.crypto.certificates import StatementSigner, VerifiedCertificate
from zmesh.security.protocol.chains import CertificateRefused
from zmesh.security.rulings_file import Rulings
from zmesh.transport.interfaces import ControlAddress, NetworkPath
from zmesh.transport.zeromq import has_input, read_budget

# When an expelled name is admitted again, its frames are dropped for this much longer, to drain its old connections.
DRAIN_S: Final = 0.5
# At this interval, the node notes on disk that it is still connected to the mesh.
SAVE_MEMBERS_INTERVAL_S: Final = 10.0
# After a network change, the node dials up to this many lost members. One answer is enough.
MAX_LOST_TO_REDIAL: Final = 8


class MembershipListener(Protocol):
    """What the ``MembershipDriver`` needs from the rest of the control thread. ``ControlLoop`` implements it."""

    def notify(self, notice: ControlNotice) -> None:
        """Pass a notice on to the rest of the process."""

    def start_handshake(self, contact: Contact) -> None:
        """Connect to a node at all its addresses."""

    def member_found(self, contact: Contact) -> None:
        """Handle a new or changed member."""

    def member_lost(self, contact: Contact, *, has_ended: bool) -> None:
        """Handle a member that has died or left. ``has_ended`` is true if its process is known to have ended."""

    def check_for_copy(self, contact: Contact) -> None:
        """Dial a node that may be a copy of this one, or may know of one."""

    def suspect_path(self, node_id: str, symptom: Symptom) -> None:
        """Handle a sign that this node may have no path to a member."""

    def relayed_record_received(self, record: NodeRecord) -> None:
        """Handle the record of a member that lists relays."""

    def open_handshakes(self) -> int:
        """The number of open connections at the introduction port."""

    def why_not_dialled(self, contact: Contact) -> str:
        """Explain why the node cannot be dialled, and how to fix that. Returns "" if the cause is unknown."""


class MembershipDriver:
    """Connects the membership protocol, which does no I/O, with the sockets and the rest of the process.

    Every input is a frame from a member, a completed handshake, a broken connection or a timer. The driver passes it to
    ``machine``, and carries out the effects that come back: it sends messages through ``PeerRoutes``, probes ports,
    keeps the ``AllowList`` in line with the view, and reports changes through ``MemberNotices``. ``RulingEnforcer``
    applies new rulings, and ``OneWayDetector`` reports peers that cannot be dialled.

    For the control thread, unless a method says otherwise.
    """

    def __init__(
        self,
        context: ControlContext,
        listener: MembershipListener,
        *,
        record: NodeRecord,
        rulings: Rulings,
        router: zmq.Socket[bytes],
    ) -> None:
        """Set up the protocol on ``router``, the bound control socket that receives the other members' frames."""
        settings = context.settings
        self._listener = listener
        self._router = router
        self._reactor = context.reactor
        self._links = context.links
        self._verifier = context.verifier
        self._incidents = context.incidents
        self._clock = context.clock
        # The allow list has the admitted nodes, which may connect to this one.
        self.allowed = context.allowed
        # This state is shared with the data plane's thread: loads, signs of life, and *expelled* (revoked) names.
        self.plane_state = context.plane_state

        self.record = record
        # This holds the wall-clock time of each node's last frame. Other threads read it.
        self.heard_ms: dict[str, int] = {}
        # This counts the frames from admitted nodes.
        self.received = 0
        # A stranger is a node that is admitted, but is not a member. This holds the time at which each became one.
        self.strangers: dict[str, float] = {}
        # While this is set, ``reconcile`` must be called within a second. Every message but a routine heartbeat sets
        # it, as does a changed or unreachable member. Only ``reconcile`` clears it.
        self.needs_reconcile = True
        # While this node has withdrawn from the mesh, it exchanges messages only with these nodes.
        self.only_peers: Container[str] | None = None
        self._sender_by_descriptor: dict[int, str] = {}
        self._forget_after_s = settings.forget_after_s
        # This maps each readmitted name to the time from which its frames are accepted again.
        self._readmit_at: dict[str, float] = {}
        # At this time, a neighbour last reported the same view as this node's.
        self._view_confirmed_ms = 0
        self._save_members_at = self._clock()
        self._saved_view_digest = 0

        own = Alive(contact_of(record), life=0, version=record.version, record_hash=b"", certificate=record.certificate)
        signer = StatementSigner(context.identity, context.verifier, now_ms)
        self.rulings = MemberRulings(rulings, context.verifier, record.node_id, context.incidents)
        self.machine = Membership(
            own, settings, signer, context.random, record=encode_record(record), rulings=self.rulings
        )
        self.enforcer = RulingEnforcer(context, self.rulings, listener.notify)
        self._routes = PeerRoutes(
            context.links,
            context.allowed,
            context.clock,
            context.timings.redial_interval_s,
            listener.start_handshake,
            self._incarnation_of,
        )
        self._outgoing = Outgoing(record.node_id, self._routes, context.incidents, context.clock)
        # A *notice* tells the rest of the process about a member. It waits for the member's record, and in a small mesh
        # also for a route.
        self._notices = MemberNotices(
            context.links.route_of,
            context.allowed.fingerprint_of,
            listener.notify,
            lambda: not self.view.is_small_mesh,
            lambda: len(self.view),
        )
        # Notices can be waiting for routes only if the mesh was small at some time since the last ``reconcile``.
        self._notices_may_await_routes = True
        self._probes = PortProbes(context.reactor, context.clock, settings.probe_wait_s, self._port_probed)
        self._one_way = OneWayDetector(context, self.heard_ms, listener.why_not_dialled)
        # The first argument counts unfinished work: open handshakes, and records that have yet to be fetched.
        self._join_batcher = JoinBatcher(
            lambda: listener.open_handshakes() + len(self.machine.records.wants), settings.timeout_scale
        )
        self._dial_order = DialOrder()
        self.allowed.when_expelled(self._disconnect_expelled)
        self.allowed.when_admitted(self._schedule_readmission)

    # -- queries -------------------------------------------------------------------------------------------------------

    @property
    def view(self) -> View:
        """The members, including this node. Safe in any thread."""
        return self.machine.view

    @property
    def own_contact(self) -> Contact:
        """The addresses and ports at which others can connect to this node."""
        return contact_of(self.record)

    def last_heard_ms(self, node_id: str) -> int | None:
        """The time of a node's last sign of life, in ms since the epoch. Safe in any thread.

        A frame from the node is a direct sign. But in a wide mesh, this node monitors only a few members. For the
        others, there is an indirect sign: a neighbour's heartbeat *confirms* a view that still contains them.
        """
        heard_ms = self.heard_ms.get(node_id)
        # Any thread may read the view, because views are immutable.
        if node_id not in self.machine.view.members:
            return heard_ms
        since = self.machine.silent_since(node_id)
        if since is None:
            # Only other nodes monitor the member. A time of 0 means that there has been no sign of life.
            return max(heard_ms or 0, self._view_confirmed_ms) or None
        if not heard_ms:
            # This node monitors the member and has never heard it, which no confirmation makes up for.
            return heard_ms
        # This node monitors the member, so confirmations count only up to the start of the silence that it measures.
        # Otherwise a crashed member would look alive until the neighbours had removed it from their views.
        silent_since_ms = now_ms() - round(1000 * (self._clock() - since))
        confirmed_ms = min(silent_since_ms, self._view_confirmed_ms)
        return max(heard_ms, confirmed_ms)

    def awaited(self) -> set[str]:
        """Return the nodes that are expected to appear in the registry soon. This method is thread-safe."""
        awaited = self._notices.awaited().union(self.machine.seed_names())
        if len(self.view) == 1:
            awaited.update(self._join_batcher.held())
        return awaited

    def is_dialling_newcomer(self, node_id: str) -> bool:
        """Whether the node is one of many that are joining here, and has accepted a connection from this node."""
        has_accepted = self._links.is_shaking_hands(node_id) or self._links.connected_route(node_id) is not None
        return has_accepted and self._join_batcher.is_in_burst(node_id)

    def uses(self, node_id: str) -> bool:
        """Whether this node has heard the member on any connection, or sends control messages to it."""
        return node_id in self.heard_ms or node_id in self._links.open_links

    def records(self) -> Iterator[NodeRecord]:
        """The records of the other members, as far as they have arrived."""
        return filter(None, map(self._notices.record_of, self.view.members))

    def record_of(self, node_id: str) -> NodeRecord | None:
        """The record of another member, if it has arrived."""
        return self._notices.record_of(node_id)

    # -- messages from members -----------------------------------------------------------------------------------------

    def handle_frames(self) -> None:
        """Receive the waiting frames of members."""
        for _ in read_budget():
            if not has_input(self._router):
                self._reactor.drained(self._router)
                return
            self._receive(receive_frames(self._router))

    def _receive(self, frames: list[zmq.Frame]) -> None:
        """Authenticate and decode one message, and pass it to the protocol.

        ZeroMQ labels each frame with a "User-Id", which is the name under which its connection was admitted.
        """
        sender = str(frames[-1].get("User-Id"))
        admitted = self.allowed.by_name(sender)
        if sender in self.plane_state.expelled or (self.only_peers is not None and sender not in self.only_peers):
            return
        if admitted is None:
            reason = (
                f"{sender} was unresponsive for too long, so its messages are ignored until it repeats the handshake"
            )
            self._incidents.report(IncidentKind.UNKNOWN_SENDER, source=sender, reason=reason)
            return
        if admitted.not_after_ms < now_ms():
            reason = f"the certificate of {sender} has expired: renew it on that machine with a new join string"
            self._incidents.report(IncidentKind.EXPIRED_CERTIFICATE, source=sender, reason=reason)
            return

        self.received += 1
        self.heard_ms[sender] = now_ms()
        self._sender_by_descriptor[int(frames[-1].get(zmq.SRCFD))] = sender
        try:
            if len(frames) != 2:
                raise ProtocolViolation(
                    "malformed_frame", f"invalid control message: expected one ZeroMQ frame, got {len(frames) - 1}"
                )
            message = decode_membership(frames[1].bytes)
        except ProtocolViolation as violation:
            reason = f"dropped a control frame from {sender}: {violation}"
            self._incidents.report(IncidentKind(violation.reason), source=sender, reason=reason)
            return

        self._outgoing.forget_newcomer(sender)
        if type(message) is Heartbeat:
            self._record_heartbeat(sender, message)
        else:
            self.needs_reconcile = True
            is_held = self._hold_for_batch(sender, message)
            if is_held:
                return
        effects = self.machine.receive(self._clock(), sender, message)
        if effects:
            self.needs_reconcile = True
            self._perform(effects)

    def _record_heartbeat(self, sender: str, heartbeat: Heartbeat) -> None:
        if not heartbeat.wants_answer:  # A heartbeat that asks for an answer carries no loads.
            self.plane_state.loads[sender] = heartbeat.loads
        if heartbeat.digest == self.machine.view.digest:
            self._view_confirmed_ms = self.heard_ms[sender]
        if heartbeat.wants_answer:
            # The sender may be missing this node's heartbeats.
            self.needs_reconcile = True
            self._recheck_relay(sender)

    def _hold_for_batch(self, sender: str, message: MembershipMessage) -> bool:
        """Hold back a request to join while many nodes are joining, so that one new view can admit them all.

        Returns True if the ``JoinBatcher`` has kept the message. ``handle_timeout`` passes it to the protocol later.
        """
        if isinstance(message, Proposal):
            # The sender no longer waits to join: it already has a view, or it is leaving.
            self._join_batcher.forget(sender)
            return False
        if not isinstance(message, Hello | ViewRequest):
            return False
        alive = message.alive
        if alive is None:
            return False
        if not self._asks_to_join(alive, message):
            self._join_batcher.forget(sender)
            return False
        is_held = alive.node_id == sender and self._join_batcher.try_hold(self._clock(), sender, message)
        if is_held:
            self._perform(self.machine.expect(self._clock(), alive))
        return is_held

    def _asks_to_join(self, alive: Alive, message: Hello | ViewRequest) -> bool:
        """Whether the message comes from a lone node that wants to become a member."""
        if isinstance(message, Hello):
            # A hello has the size of its sender's view, or 0 as a request to join.
            return message.size == 0 and self.machine.state.is_new(alive)
        return self.machine.is_alone(alive, message.digest)

    def connection_closed(self, descriptor: int) -> None:
        """Handle the end of an incoming control connection. Our own connection to that node may still be up."""
        node_id = self._sender_by_descriptor.pop(descriptor, None)
        if node_id is not None:
            self._perform(self.machine.disconnected(self._clock(), node_id, is_incoming=True))

    # -- effects -------------------------------------------------------------------------------------------------------

    def _perform(self, effects: Sequence[MembershipEffect]) -> None:
        members = self.machine.view.members
        only_peers = self.only_peers
        self._dial_order.follow(members)
        for effect in effects:
            match effect:
                case NotifyMember():
                    self.needs_reconcile = True
                    self._member_changed(effect)
                case NotifyRecord():
                    self._record_received(effect.alive, effect.record)
                case SendToAll(to_all, message):
                    for to in to_all:
                        if only_peers is None or to.node_id in only_peers:
                            self._outgoing.send(to, message, is_member=to.node_id in members)
                case SendToNode(to, message):
                    if only_peers is None or to.node_id in only_peers:
                        self._outgoing.send(to, message, is_member=to.node_id in members)
                case ProbePort(to):
                    self._probe_port(to)
                case _:
                    self._perform_rare(effect)

    def _perform_rare(self, effect: MembershipEffect) -> None:
        match effect:
            case ReportIncident():
                revoked = ""
                if effect.kind is IncidentKind.REVOKED:  # The protocol reports only this node's own revocation.
                    revoked = self._verifier.revoked_machine_of(self.machine.own.certificate)
                self._incidents.report(effect.kind, source=effect.source, reason=effect.reason, revoked=revoked)
            case BumpIncarnation(above):
                self._listener.notify(IncarnationNotice(above))
            case CheckName(at):
                self._listener.check_for_copy(at)
            case RulingsChanged():
                self.enforcer.apply()

    def _probe_port(self, to: Contact) -> None:
        route = self._links.route_of(to.node_id)
        if route is not None:
            self._probes.probe(to.node_id, route)
        self._recheck_relay(to.node_id)

    def _recheck_relay(self, node_id: str) -> None:
        """Redial a relayed member through all its relays, because the current relay may be losing its messages."""
        route = self._links.route_of(node_id)
        member = self.machine.view.members.get(node_id)
        is_relayed = route is not None and route.path.relay
        if is_relayed and member is not None and len(member.contact.via) > 1:
            self._routes.find_again(member.contact)

    def _member_changed(self, change: NotifyMember) -> None:
        if self.machine.view.is_small_mesh:
            self._notices_may_await_routes = True
        is_gone = change.kind in ENDS
        if not is_gone:
            self._admit_and_route(change.kind, change.alive)
            self._listener.member_found(change.alive.contact)
        self._notices.handle_event(change.kind, change.alive, change.reason, has_ended=change.has_ended)
        if is_gone:
            self._member_gone(change)

    def _member_gone(self, change: NotifyMember) -> None:
        """Handle a member that has died or left. With ``has_ended``, its process is gone, and not merely silent."""
        node_id = change.alive.node_id
        has_left = change.kind is MemberEventKind.LEFT
        self.strangers[node_id] = self._clock()
        self._outgoing.forget_newcomer(node_id)
        self._routes.node_ended(node_id)
        self._one_way.member_gone(node_id, has_left=has_left, has_ended=change.has_ended)
        self._listener.member_lost(change.alive.contact, has_ended=change.has_ended or has_left)

    def _admit_and_route(self, kind: MemberEventKind, alive: Alive) -> None:
        """Let a new or changed member connect to this node, and find a route to it."""
        node_id = alive.node_id
        was_stranger = self.strangers.pop(node_id, None) is not None
        was_admitted_before = was_stranger or self.allowed.by_name(node_id)
        if kind is MemberEventKind.JOINED and not was_admitted_before:
            self._outgoing.add_newcomer(node_id, self._dial_order.wait_s(self.machine.own, alive))
        try:
            self.allowed.admit_by_statement(alive, self._verifier, now_ms())
        except CertificateRefused as refusal:
            revoked = self._verifier.revoked_machine_of(alive.certificate)
            self._incidents.report(
                IncidentKind.REFUSED_CERTIFICATE, source=node_id, reason=str(refusal), revoked=revoked
            )
        self._routes.forget_rivals(node_id)
        self._join_batcher.forget(node_id)
        if self.machine.view.is_small_mesh:
            self._routes.find(alive.contact, is_member=True)
        else:
            self._routes.find_if_cheap(alive.contact, is_used=self.uses(node_id))

    def _record_received(self, alive: Alive, record: bytes) -> None:
        try:
            self._notices.handle_record(alive, record)
        except ProtocolViolation as violation:
            reason = f"dropped an invalid membership record of {alive.node_id}: {violation}"
            self._incidents.report(IncidentKind(violation.reason), source=alive.node_id, reason=reason)
        else:
            known = self._notices.record_of(alive.node_id)
            if known is not None and known.via:
                self._listener.relayed_record_received(known)

    # -- time ----------------------------------------------------------------------------------------------------------

    def next_deadline(self) -> float | None:
        """When ``handle_timeout`` is due, by this object's clock; None after ``leave``."""
        due = self.machine.next_deadline()
        if due is None:
            return None
        return min(due, self.own_deadline())

    def own_deadline(self) -> float:
        """Return the next deadline of the driver's own timers, ignoring those of the protocol."""
        if self.machine.has_left:
            return inf
        return earliest(self._probes.next_deadline(), self._join_batcher.due, *self._readmit_at.values())

    def handle_timeout(self) -> None:
        now = self._clock()
        self._probes.handle_timeout()
        for node_id in [node_id for node_id, at in self._readmit_at.items() if at <= now]:
            del self._readmit_at[node_id]
            del self.plane_state.expelled[node_id]
        if self._join_batcher.due <= now:
            requests = self._join_batcher.release(now)
            if requests:
                self._perform(self.machine.admit(self._clock(), requests))
        due = self.machine.next_deadline()
        if due is not None and due <= now:
            self._report_data_traffic()
            self._perform(self.machine.handle_timeout(self._clock()))

    def set_slowdown(self, slowdown: float) -> None:
        """Tell the protocol that one second of the driver's clock now lasts ``slowdown`` real seconds."""
        self._perform(self.machine.set_slowdown(self._clock(), slowdown))

    def loads_appeared(self) -> None:
        """Report the loads soon, although an idle node may send its heartbeats rarely."""
        self._perform(self.machine.hurry(self._clock()))

    def _report_data_traffic(self) -> None:
        """Report to the protocol which nodes the data plane has heard, before it suspects any."""
        plane_state = self.plane_state
        members = self.machine.view.members
        self.machine.report(plane_state.own_loads)
        names = [*plane_state.take_names(), *self.allowed.names_of(plane_state.take_keys())]
        heard = [name for name in names if name in members]
        if heard:
            self.heard_ms.update(dict.fromkeys(heard, now_ms()))
            self._perform(self.machine.heard(self._clock(), heard))

    def reconcile(self, now: float) -> None:
        """Retry missing routes, and close connections that are idle or lead to nodes that are long gone."""
        self.needs_reconcile = False
        self.refresh_rulings()
        view = self.machine.view

        # Store the members on disk now and then. A small mesh stores each new view, which a wide one has too often.
        has_unsaved_view = view.is_small_mesh and view.digest != self._saved_view_digest
        if self._save_members_at <= now or has_unsaved_view:
            self._record_contact(now)

        if view.is_small_mesh:
            # Notices wait for routes, so retry the missing ones.
            self._notices_may_await_routes = True
            for alive in self._notices.without_route():
                self.needs_reconcile = True
                self._routes.find(alive.contact, is_member=True)
                self._notices.notify_if_ready(alive.node_id)
        elif self._notices_may_await_routes:
            # The mesh has just become wide, so the waiting notices can be sent without routes.
            self._notices_may_await_routes = False
            for alive in self._notices.without_route():
                self._notices.notify_if_ready(alive.node_id)
        self._routes.close_idle(self.machine.state.settings.timeout_scale, self.machine.needs_connection)
        self._one_way.reconcile(now, view.members)

        # Forget the nodes that have not been members for a long time.
        for node_id in [node_id for node_id, at in self.strangers.items() if now - at >= self._forget_after_s]:
            self._forget_stranger(node_id)

    def _forget_stranger(self, node_id: str) -> None:
        del self.strangers[node_id]
        self._routes.forget(node_id)
        self.allowed.forget(node_id)
        self._one_way.forget(node_id)
        self.heard_ms.pop(node_id, None)
        self.plane_state.loads.pop(node_id, None)

    def _record_contact(self, now: float) -> None:
        """Store that this machine is connected to the mesh, and who the members are.

        The next node to start here can then tell whether the machine was offline, and may have missed revocations.
        """
        view = self.machine.view
        if len(view) > 1:
            self._save_members_at = now + SAVE_MEMBERS_INTERVAL_S
            self.rulings.note_members(view.members.values() if view.digest != self._saved_view_digest else ())
            self._saved_view_digest = view.digest

    # -- handshakes, and events of this node ---------------------------------------------------------------------------

    def expect_joins(self, node_ids: Sequence[str]) -> None:
        """Record that these nodes are about to join, so that one view can admit them all."""
        for node_id in node_ids:
            self._join_batcher.introduced(self._clock(), node_id)

    def handshake_received(self, contact: Contact) -> None:
        """Handle a node that has introduced itself to us and was accepted."""
        member = self.view.members.get(contact.node_id)
        if member is None or member.incarnation < contact.incarnation:
            self._join_batcher.introduced(self._clock(), contact.node_id)
        self._routes.handshake_received(contact, is_in_burst=self._join_batcher.is_active)
        self._notices.notify_if_ready(contact.node_id)
        self._meet(contact, is_in_burst=self._join_batcher.is_active)

    def _meet(self, contact: Contact, *, is_in_burst: bool = False) -> None:
        if contact.node_id not in self.machine.view.members:
            self.strangers[contact.node_id] = self._clock()
        self._perform(self.machine.meet(self._clock(), contact, is_in_burst=is_in_burst))

    def handshake_succeeded(
        self, verified: VerifiedCertificate, certificate: bytes, contact: Contact, route: ControlAddress
    ) -> None:
        """Handle a node to which we have introduced ourselves, and which answered at ``route``."""
        self.allowed.admit(verified, certificate)
        self._routes.handshake_succeeded(contact, route)
        self._one_way.answered(contact.node_id, route)
        self._notices.notify_if_ready(contact.node_id)
        self._meet(contact, is_in_burst=self._join_batcher.is_in_burst(contact.node_id))

    def try_relays(self, contact: Contact, paths: Sequence[tuple[str, int, NetworkPath]]) -> None:
        """Route a member that has no direct route through one of its relays, without waiting for a handshake.

        A handshake takes many round trips. The chosen relay is this node itself, or one that it is connected to
        directly.
        """
        member = self.view.members.get(contact.node_id)
        own = self.record.node_id
        current = self._links.connected_route(contact.node_id)
        if member is None or member.contact != contact:
            return
        relayed_hosts = [host for host, _, _ in paths]
        if current and current.host in relayed_hosts:
            return
        for host, port, path in paths:
            relay = self._links.connected_route(path.relay)
            if path.relay == own or (relay is not None and not relay.path.relay):
                self._routes.try_relay(contact, host, port, path)
                return

    def handshake_failed(self, node_id: str, reason: str) -> None:
        """Handle a node that has not answered at any of its addresses."""
        tried = self._routes.handshake_failed(node_id)
        self._notices.mark_unreachable(node_id)
        self._listener.suspect_path(node_id, Symptom.NO_ROUTE)
        if tried is None or reason not in (NO_ANSWER, OWN_ADDRESS) or self._is_failure_outdated(node_id, tried):
            return
        if reason == OWN_ADDRESS or tried.via:
            # Allow a grace period, in which the node can find a relay or reconnect to the one that it has.
            self.suspect_unreachable(tried)
        else:
            self.cannot_dial(tried)

    def _is_failure_outdated(self, node_id: str, tried: Contact) -> bool:
        """Whether a failed handshake with the contact ``tried`` no longer shows that the node is unreachable."""
        member = self.machine.view.members.get(node_id)
        if member is not None:
            return member.contact != tried
        # Failures with non-members count too, because a node that was declared dead keeps greeting this one.
        return self._links.connected_route(node_id) is not None

    def suspect_unreachable(self, contact: Contact) -> None:
        """Report a node that cannot be dialled now, unless a path to it appears within a grace period."""
        if self._one_way.suspect(contact):
            self.needs_reconcile = True

    def cannot_dial(self, contact: Contact) -> None:
        """Report a node that cannot be dialled, without a grace period."""
        self._one_way.report(contact)

    # -- connections and routes ----------------------------------------------------------------------------------------

    def reconnect(self, *, is_hidden: bool) -> None:
        """Replace all connections after a change of this node's network, and dial lost members at once.

        ``is_hidden`` means that this node cannot be dialled, and depends on relays.
        """
        state = self.machine.state
        for node_id in self._routes.reconnect(is_hidden=is_hidden):
            self._notices.notify_if_ready(node_id)
            member = state.member(node_id)
            if member is not None and member.contact.machine != self.record.machine:
                self._routes.find_again(member.contact)
        self.redial_lost_members()

    def redial_lost_members(self) -> None:
        for alive in list(self.machine.state.presumed_dead.values())[-MAX_LOST_TO_REDIAL:]:
            self._listener.start_handshake(alive.contact)

    def try_incarnation_above(self, above: int) -> bool:
        """Handle a refused handshake: the mesh remembers the incarnation ``above`` of this node's name.

        Returns whether this node takes a greater one.
        """
        self._perform(self.machine.refused(self._clock(), above))
        return self.machine.has_asked_above(above)

    def disconnected(self, node_id: str) -> None:
        """Handle a connection of either plane that broke or could not be established."""
        # If the peer is merely slow to complete the connection, another handshake would only add to its work.
        is_slow = self._links.is_shaking_hands(node_id)
        if not is_slow:
            self._routes.connection_failed(node_id)
        member = self.machine.view.members.get(node_id)
        if member is not None and node_id != self.record.node_id:
            # In a wide mesh, all nodes would redial a dead member at once. So redial only if another address may work.
            has_alternatives = len(member.contact.hosts) > 1 or not member.contact.has_only_hosts
            may_have_other_route = has_alternatives and not is_slow
            if self.machine.view.is_small_mesh or may_have_other_route:
                self._routes.find_again(member.contact)
        self._listener.suspect_path(node_id, Symptom.SILENT)
        self._perform(self.machine.disconnected(self._clock(), node_id))

    def check(self, node_id: str, is_connected: bool) -> None:
        """Check whether a member that acknowledges no messages is reachable.

        TCP closes a direct connection whose path is broken. So while the connection is up, the peer is only busy. A
        wide mesh then skips the test of the path, because tests by all waiting nodes would keep the peer busy.
        """
        is_busy = is_connected and CAN_LIMIT_UNACKNOWLEDGED and node_id not in self._links.relayed
        if self.view.is_small_mesh or not is_busy:
            self._listener.suspect_path(node_id, Symptom.STALLED)
        self._perform(self.machine.check(self._clock(), node_id))

    def find(self, node_id: str) -> None:
        """Find a route to a member, because a message is waiting for it. A notice reports the route."""
        member = self.machine.view.members.get(node_id)
        if member is not None and node_id != self.record.node_id:
            self._routes.find(member.contact, is_member=True)
            self._notices.notify_if_ready(node_id)

    def find_again(self, node_id: str) -> None:
        """Search for another route to a member, because the present one may be broken."""
        member = self.machine.view.members.get(node_id)
        if member is not None:
            self._routes.find_again(member.contact)
            self.find(node_id)

    # -- this node's record --------------------------------------------------------------------------------------------

    def propose_through(self, node_id: str) -> None:
        """Ask a member to propose this node's latest statement, in case this node cannot reach the view leaders."""
        self._perform(self.machine.propose_through(self._clock(), node_id))

    def update_record(self, record: NodeRecord) -> None:
        """Announce this node's new record to the mesh."""
        try:
            data = encode_record(record)
        except MessageTooLarge as error:
            reason = f"cannot announce this node's agents to other nodes: {error}"
            self._incidents.begin(IncidentKind.RECORD_TOO_LARGE, source=record.node_id, reason=reason)
            return
        self._incidents.end(IncidentKind.RECORD_TOO_LARGE, source=record.node_id)
        self.record = record
        contact = contact_of(record)
        certificate = record.certificate
        self._perform(self.machine.restate(self._clock(), contact=contact, record=data, certificate=certificate))

    # -- the authority's rulings ---------------------------------------------------------------------------------------

    def refresh_rulings(self) -> None:
        """Announce rulings that another process of this machine has stored."""
        new_rulings = self.rulings.refresh()
        if new_rulings:
            self._perform(self.machine.ruled(self._clock(), new_rulings))

    def learn_rulings(self, rulings: Iterable[bytes]) -> None:
        """Merge rulings that a node sent in a handshake."""
        new_rulings = self.rulings.merge(rulings)
        if new_rulings:
            self._perform(self.machine.ruled(self._clock(), new_rulings))

    def _schedule_readmission(self, node: AdmittedNode) -> None:
        """Resume accepting frames from an expelled name that was readmitted or has new keys.

        Old connections are drained first.
        """
        if node.node_id in self.plane_state.expelled:
            self._readmit_at[node.node_id] = self._clock() + DRAIN_S

    def _disconnect_expelled(self, node: AdmittedNode, reason: str) -> None:
        """Disconnect a revoked node. The connection lingers, so that the node can still receive its revocation."""
        node_id = node.node_id
        self.plane_state.expelled[node_id] = None
        self._readmit_at.pop(node_id, None)
        self.machine.expel(node_id, node.certificate)
        self._links.close(node_id, GOODBYE_LINGER_MS)
        self._routes.forget(node_id)
        self.strangers.pop(node_id, None)
        self._one_way.forget(node_id)
        self.heard_ms.pop(node_id, None)
        self.plane_state.loads.pop(node_id, None)
        self._listener.notify(ExpelledNotice(node_id, reason))
        # Removing a machine with ``zmesh forget`` is routine, so it causes no incident.
        if not self.rulings.is_forgotten(node.certificate):
            revoked = self._verifier.revoked_machine_of(node.certificate)
            self._incidents.report(IncidentKind.REVOKED, source=node_id, reason=reason, revoked=revoked)

    # -- leaving -------------------------------------------------------------------------------------------------------

    def leave(self) -> None:
        """Announce that this node leaves."""
        # Unless this is saved, the next node to start here would wait as if the machine had been offline.
        self._record_contact(self._clock())
        self._perform(self.machine.leave(self._clock()))

    def renumber(self, above: int) -> None:
        self._perform(self.machine.renumber(self._clock(), above))

    def withdraw(self, kept: Container[str]) -> None:
        """Leave all members but the ``kept`` ones, and ignore all others until ``only_peers`` is reset."""
        self.only_peers = None
        self._perform(self.machine.withdraw(self._clock(), kept))
        self.only_peers = kept

    def close(self) -> None:
        """Close the probes' connections."""
        self._probes.close()

    # -- callbacks of the parts ----------------------------------------------------------------------------------------

    def _port_probed(self, node_id: str, outcome: ProbeOutcome) -> None:
        self._perform(self.machine.port_probed(self._clock(), node_id, outcome))

    def _incarnation_of(self, node_id: str) -> int | None:
        member = self.machine.view.members.get(node_id)
        return member.incarnation if member is not None else None


# At most this many frames of one kind wait for a connection.
MAX_WAITING_OF_KIND: Final = 64


class Outgoing:
    """Encodes messages and sends them, except those that a new member would refuse."""

    def __init__(self, node_id: str, routes: PeerRoutes, incidents: IncidentLog, clock: Callable[[], float]) -> None:
        self._node_id = node_id
        self._routes = routes
        self._incidents = incidents
        self._clock = clock
        # This maps each new member to the time until which it may not know this node.
        self._newcomers: dict[str, float] = {}
        # These two pairs cache a message with its encoding. See ``_encode``.
        self._last_message: MembershipMessage | None = None
        self._last_frame = b""
        self._last_update: ViewUpdate | None = None
        self._last_update_frame = b""
        self._kind_number = 0

    def send(self, to: Contact, message: MembershipMessage, *, is_member: bool) -> None:
        """Send the message, or let it wait for a route.

        A replaceable message to a new member is dropped. The new member would refuse the connection, and each attempt
        costs both nodes a handshake.
        """
        # While a frame waits for a connection, a later frame of the same ``kind`` replaces it.
        if isinstance(message, REPLACEABLE):
            unknown_until = self._newcomers.get(to.node_id)
            if unknown_until is not None and self._clock() < unknown_until:
                return
            kind = type(message).__name__
        else:
            # "Proposal 7" and "Proposal 8" can both wait. The numbers wrap around, which limits the waiting frames.
            self._kind_number = (self._kind_number + 1) % MAX_WAITING_OF_KIND
            kind = f"{type(message).__name__} {self._kind_number}"
        self._routes.send(to, kind, self._encode(message), is_member=is_member)

    def add_newcomer(self, node_id: str, wait_s: float | None = None) -> None:
        """Record that a new member may not know this node for ``wait_s``, which defaults to ``NEWCOMER_S``."""
        self._newcomers[node_id] = self._clock() + (NEWCOMER_S if wait_s is None else wait_s)

    def forget_newcomer(self, node_id: str) -> None:
        """Stop treating a node as a new member, because it has sent us a message, or is gone."""
        self._newcomers.pop(node_id, None)

    def _encode(self, message: MembershipMessage) -> bytes:
        """Encode a message, only once if the same object goes to many nodes.

        A heartbeat goes to all neighbours in a row, so caching the last message suffices. A ``ViewUpdate`` is large,
        and other messages may come between its receivers, so it has a cache of its own.
        """
        if message is self._last_update:
            return self._last_update_frame
        if message is self._last_message:
            return self._last_frame

        try:
            frame = encode_membership(message)
        except MessageTooLarge as error:
            reason = f"cannot send membership updates to a peer: {error}"
            self._incidents.report(IncidentKind.VIEW_TOO_LARGE, source=self._node_id, reason=reason)
            # Send an empty update instead.
            frame = encode_membership(ViewUpdate(0, 0))
        self._last_message = message
        self._last_frame = frame
        if isinstance(message, ViewUpdate):
            self._last_update = message
            self._last_update_frame = frame
        return frame
