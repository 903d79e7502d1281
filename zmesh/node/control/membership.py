"""Runs the membership protocol (``zmesh/core/membership``) over the control sockets.

``MembershipDriver`` receives messages on one ROUTER, passes each to the protocol, and carries out its effects. It sends
messages through ``PeerRoutes``, and reports changes to the rest of the process through ``MemberNotices``.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from math import inf
from typing import Final, TypeVar

import zmq

from zmesh.base.config import PORTS_PER_NODE, Timings, membership_settings
from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.model import now_ms
from zmesh.base.process.timers import earliest
from zmesh.base.records import (
    Alive,
    Contact,
    MemberEventKind,
    NodeRecord,
    RelayPart,
    addresses_of,
    contact_of,
    relays_of,
)
from zmesh.errors import KeystoreError, MessageTooLarge, ProtocolViolation
from zmesh.node.control.admission import AdmittedNode, AllowList
from zmesh.node.control.connections import (
    GOODBYE_LINGER_MS,
    ControlLinks,
    PeerRoutes,
    PortProbes,
    Reactor,
    receive_frames,
)
from zmesh.node.control.member_events import ENDS, MemberNotices
from zmesh.registry.control_events import ControlNotice, ExpelledNotice, IncarnationNotice, PolicyNotice, RolesNotice
from zmesh.registry.protocol.codec import decode_membership, encode_membership, encode_record
from zmesh.registry.protocol.handshake import NO_ANSWER, OWN_ADDRESS
from zmesh.registry.protocol.join_batching import NEWCOMER_S, DialOrder, JoinBatcher
from zmesh.registry.protocol.membership import Membership
from zmesh.registry.protocol.messages import (
    BumpIncarnation,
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
    ViewNotice,
    ViewRequest,
    ViewUpdate,
)
from zmesh.registry.protocol.view import View
from zmesh.security import CertificateRefused, Identity, VerifiedCertificate, Verifier
from zmesh.security.crypto.certificates import StatementSigner
from zmesh.security.policy.signed import PolicyOrder
from zmesh.security.protocol.rulings import Standing
from zmesh.security.rulings_file import Rulings
from zmesh.transport.interfaces import ControlAddress, NetworkPath, SharedPlaneState
from zmesh.transport.zeromq import has_input

FRAMES_PER_TURN: Final = 1000  # after so many frames, timers get their turn
READ_OUT_S: Final = 0.5  # after a node is cut off: by then, all that it had sent has been read and dropped
CONTACT_INTERVAL_S: Final = 10.0  # how often contact with other nodes is recorded
T = TypeVar("T")
GONE_MS: Final = 60_000  # a node that gets no answer from this one leaves its view, and comes back, again and again
LOST_AT_ONCE: Final = 8  # one that answers is enough
SETTLE_S: Final = 5.0  # for a node that cannot be dialled to find a relay, before that is reported
MAX_UNREACHED: Final = 256
HEARD_MS: Final = 1500  # a node heard within this time is alive: an introduction takes longer than this to fail


class MemberRulings:
    """Implements ``RulingKeeper``: the authority's rulings for the membership protocol."""

    def __init__(self, rulings: Rulings, verifier: Verifier, own: str, incidents: IncidentLog) -> None:
        self._rulings = rulings
        self._verifier = verifier
        self._own = own
        self._incidents = incidents
        self.revocation_of = verifier.revocation_of
        self.data = rulings.data
        self.role_changes = rulings.role_changes
        self._is_stored = True

    @property
    def digest(self) -> int:
        return self._rulings.digest

    def merge(self, rulings: Iterable[bytes]) -> tuple[bytes, ...]:
        """Merge and store rulings from other nodes. They take effect even if the disk fails."""
        news = self._rulings.merge(rulings, self._refused)
        if news:
            self._store()
        return news

    def _store(self) -> None:
        try:
            self._rulings.store()
        except KeystoreError as error:
            self._is_stored = False
            reason = f"revocations, roles and the policy hold here only until a restart: {error}"
            self._incidents.begin(IncidentKind.RULINGS_NOT_STORED, source=self._own, reason=reason)
        else:
            self._is_stored = True
            self._incidents.end(IncidentKind.RULINGS_NOT_STORED, source=self._own)

    def revoked(self) -> set[str]:
        """The known names of revoked machines."""
        return {each.name for each in self._rulings.in_force() if each.standing is Standing.REVOKED} - {""}

    def policy_in_force(self) -> PolicyOrder | None:
        """The newest policy that this machine knows."""
        return self._rulings.policy.order if self._rulings.policy is not None else None

    def refresh(self) -> tuple[bytes, ...]:
        """The rulings that other processes of this machine have stored since the last call.

        Also stores those that the disk has refused before.
        """
        if self._is_stored:
            return self._guard(self._rulings.refresh) or ()
        before = set(self.data())
        self._store()  # which reads the file first
        return tuple(data for data in self.data() if data not in before)

    def note_members(self, members: Iterable[Alive]) -> None:
        """Record that these nodes are members now."""
        certificates = {alive.node_id: alive.certificate for alive in members}
        self._guard(lambda: self._rulings.note_members(certificates))

    def _refused(self, violation: ProtocolViolation) -> None:
        reason = f"a ruling was dropped: {violation}"
        self._incidents.report(IncidentKind(violation.reason), source=self._own, reason=reason)

    def _guard(self, action: Callable[[], T]) -> T | None:
        try:
            return action()
        except KeystoreError as error:
            reason = f"revocations could not be stored: {error}"
            self._incidents.report(IncidentKind.RULINGS_NOT_STORED, source=self._own, reason=reason)
            return None


class MembershipDriver:
    """The members of the mesh, as this node sees them. For the control thread, unless a method says otherwise."""

    def __init__(
        self,
        *,
        record: NodeRecord,
        timings: Timings,
        random: random.Random,
        router: zmq.Socket[bytes],
        links: ControlLinks,
        identity: Identity,
        verifier: Verifier,
        rulings: Rulings,
        allowed: AllowList,
        incidents: IncidentLog,
        reactor: Reactor,
        clock: Callable[[], float],
        plane_state: SharedPlaneState,
        notify: Callable[[ControlNotice], None],
        introduce: Callable[[Contact], None],
        lost: Callable[[str], None],
        at_the_door: Callable[[], int],
        record_came: Callable[[NodeRecord], None] = lambda record: None,
        why_not_dialled: Callable[[Contact], str] = lambda contact: "",
    ) -> None:
        """``introduce`` connects to a node at all its addresses. ``lost`` is called when a member has died or left.

        ``at_the_door`` counts the open connections of the introduction port.
        """
        settings = membership_settings(timings)
        self._crowd = JoinBatcher(lambda: at_the_door() + len(self.machine.records.wants), settings.timeout_scale)
        own = Alive(contact_of(record), 0, record.version, b"", record.certificate)
        signer = StatementSigner(identity, verifier, now_ms)
        self.record = record
        self.heard_ms: dict[str, int] = {}  # time of the last frame, by the wall clock; read by other threads
        self.received = 0  # frames
        self.rulings = MemberRulings(rulings, verifier, record.node_id, incidents)
        self.machine = Membership(own, settings, signer, random, record=encode_record(record), rulings=self.rulings)
        self.machine.state.is_excused = self._is_excused
        allowed.when_expelled(self._expelled)
        allowed.when_admitted(self._admitted)
        self._router = router
        self._reactor = reactor
        self._links = links
        self._verifier = verifier
        self.allowed = allowed
        self._incidents = incidents
        self._clock = clock
        self.plane_state = plane_state
        self._notify = notify
        self._lost = lost
        self._introduce = introduce
        self._tell_record = record_came
        self._why_not_dialled = why_not_dialled
        self._routes = PeerRoutes(links, allowed, clock, timings.redial_interval_s, introduce, self._incarnation_of)
        self._outgoing = Outgoing(record.node_id, self._routes, incidents, clock)
        self._notices = MemberNotices(
            links.route_of, allowed.fingerprint_of, notify, lambda: not self.view.is_small_mesh, lambda: len(self.view)
        )
        self._probes = PortProbes(reactor, clock, settings.probe_wait_s, self._port_probed)
        self._senders: dict[int, str] = {}  # the senders' names, by the file descriptors of their connections
        self._goodbye_ms: dict[str, int] = {}  # when nodes have last left; forgotten with ``heard_ms``
        self._unreached: dict[str, tuple[float, Contact]] = {}  # see ``doubt_way``; since when
        self.strangers: dict[str, float] = {}  # the times since when nodes have been admitted without being members
        self._forget_after_s = settings.forget_after_s
        self._returning: dict[str, float] = {}  # when frames from expelled names are accepted again
        self._confirmed_ms = 0  # when a neighbour last reported the same view as this node's
        self.has_news = True  # whether ``review`` is needed within a second
        self._contact_at = clock()
        self._first_word = DialOrder()
        self._was_near = True  # at any time since the last review: only then do notices wait for routes
        self._noted_view = 0  # the digest of the view whose members were recorded last
        self._revoked = self.rulings.revoked()
        self._told_policy = self.rulings.policy_in_force()  # the process has read this one itself
        self._told_roles = self.rulings.role_changes()  # and these
        self.applied_digest = self.rulings.digest  # of the rulings that the process was told of; read by other threads

    # -- questions ---------------------------------------------------------------------------------------------------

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

        For a member that only other nodes watch, it is the time at which a neighbour last reported the same view as
        ours, which contains the member.
        """
        # A view is replaced, never changed. It only caches its neighbours, which is harmless to other threads.
        heard_ms = self.heard_ms.get(node_id)
        view = self.machine.view
        if node_id in view.members and node_id not in view.neighbours(self.record.node_id):
            return max(heard_ms or 0, self._confirmed_ms) or None
        return heard_ms

    def awaited(self) -> set[str]:
        """See ``ControlPlaneApi.awaited``. Safe on any thread."""
        return self._notices.awaited().union(self.machine.hosts(), self._crowd.held() if len(self.view) == 1 else ())

    def records(self) -> Iterator[NodeRecord]:
        """The records of the other members, as far as they have arrived."""
        return filter(None, map(self._notices.record_of, self.view.members))

    def _is_excused(self, node_id: str) -> bool:
        """An earlier version cannot call through a relay. Those that it can dial know whether it lives."""
        record = self._notices.record_of(node_id) if self.record.via else None
        return record is not None and record.relay_part == RelayPart.UNKNOWN

    def refuses(self, contact: Contact) -> str:
        """See ``Membership.refuses``."""
        return self.machine.refuses(contact)

    def ended_in(self, contact: Contact) -> int:
        """See ``Membership.ended_in``."""
        return self.machine.ended_in(contact)

    # -- messages from members ---------------------------------------------------------------------------------------

    def handle_frames(self) -> None:
        """Receive the waiting frames of members."""
        for _ in range(FRAMES_PER_TURN):
            if not has_input(self._router):
                self._reactor.drained(self._router)
                return
            self._receive(receive_frames(self._router))

    def _receive(self, frames: list[zmq.Frame]) -> None:
        sender = str(frames[-1].get("User-Id"))
        admitted = self.allowed.by_name(sender)
        if sender in self.plane_state.expelled:
            return
        if admitted is None:
            reason = f"{sender} was silent for too long and must introduce itself again"
            self._incidents.report(IncidentKind.UNKNOWN_SENDER, source=sender, reason=reason)
            return
        if admitted.not_after_ms < now_ms():
            reason = f"the certificate of {sender} has expired: renew it there by a new join string"
            self._incidents.report(IncidentKind.EXPIRED_CERTIFICATE, source=sender, reason=reason)
            return
        self.received += 1
        self.heard_ms[sender] = now_ms()
        self._senders[int(frames[-1].get(zmq.SRCFD))] = sender
        try:
            if len(frames) != 2:
                raise ProtocolViolation("malformed_frame", f"{len(frames) - 1} parts instead of one")
            message = decode_membership(frames[1].bytes)
        except ProtocolViolation as violation:
            reason = f"a control frame from {sender} was dropped: {violation}"
            self._incidents.report(IncidentKind(violation.reason), source=sender, reason=reason)
            return
        self._outgoing.knows_us(sender)
        if type(message) is Heartbeat:
            self._note_heartbeat(sender, message)
        else:
            self.has_news = True
            if self._waits_in_crowd(sender, message):
                return
        if effects := self.machine.receive(self._clock(), sender, message):
            self.has_news = True
            self._do(effects)

    def _note_heartbeat(self, sender: str, heartbeat: Heartbeat) -> None:
        self.plane_state.loads[sender] = heartbeat.loads
        if heartbeat.digest == self.machine.view.digest:
            self._confirmed_ms = self.heard_ms[sender]
        if heartbeat.wants_answer:
            self.has_news = True
            self._doubt_relay(sender)

    def _waits_in_crowd(self, sender: str, message: MembershipMessage) -> bool:
        alive = message.alive if isinstance(message, Hello | ViewRequest) else None
        if isinstance(message, Hello | ViewRequest) and alive and self._asks_to_join(alive, message):
            is_held = alive.node_id == sender and self._crowd.holds(self._clock(), sender, message)
            if is_held:
                self._do(self.machine.expect(self._clock(), alive))
            return is_held
        if alive is not None or isinstance(message, Proposal):  # it has a view, or says goodbye
            self._crowd.forget(sender)
        return False

    def _asks_to_join(self, alive: Alive, message: Hello | ViewRequest) -> bool:
        if isinstance(message, Hello):
            return message.size == 0 and self.machine.state.is_news(alive)
        return self.machine.is_alone(alive, message.digest)

    def connection_closed(self, descriptor: int) -> None:
        """Handle the end of an incoming control connection. Our own connection to that node may still be up."""
        node_id = self._senders.pop(descriptor, None)
        if node_id is not None:
            self._do(self.machine.disconnected(self._clock(), node_id))

    # -- time --------------------------------------------------------------------------------------------------------

    def next_deadline(self) -> float | None:
        """When ``handle_timeout`` is due, by this object's clock; None after ``leave``."""
        due = self.machine.next_deadline()
        if due is None:
            return None
        return min(due, self.own_deadline())

    def own_deadline(self) -> float:
        """The same without the protocol's deadline."""
        if self.machine.left:
            return inf
        return earliest(self._probes.next_deadline(), self._crowd.due, *self._returning.values())

    def handle_timeout(self) -> None:
        now = self._clock()
        self._probes.handle_timeout()
        for node_id in [node_id for node_id, at in self._returning.items() if at <= now]:
            del self._returning[node_id], self.plane_state.expelled[node_id]
        if self._crowd.due <= now and (requests := self._crowd.release(now)):
            self._do(self.machine.admit(self._clock(), requests))
        if (due := self.machine.next_deadline()) is not None and due <= now:
            self._note_data_traffic()
            self._do(self.machine.handle_timeout(self._clock()))

    def _note_data_traffic(self) -> None:
        """Tell the protocol which nodes the data plane has heard, before it suspects any."""
        plane_state = self.plane_state
        members = self.machine.view.members
        self.machine.report(plane_state.own_loads)
        names = [*plane_state.take_names(), *self.allowed.names_of(plane_state.take_keys())]
        heard = [name for name in names if name in members]
        if heard:
            self.heard_ms.update(dict.fromkeys(heard, now_ms()))
            self._do(self.machine.heard(self._clock(), heard))

    def review(self, now: float) -> None:
        """Retry missing routes, and close connections that are idle or lead to nodes that are long gone."""
        self.has_news = False
        self.refresh_rulings()
        view = self.machine.view
        is_news = view.is_small_mesh and view.digest != self._noted_view  # in a wide mesh this would be every second
        if self._contact_at <= now or is_news:
            self._note_contact(now)
        was_near = self._was_near
        self._was_near = view.is_small_mesh
        for alive in self._notices.without_route() if was_near or view.is_small_mesh else ():
            if view.is_small_mesh:
                self.has_news = True
                self._routes.find(alive.contact, is_member=True)
            self._notices.settle(alive.node_id)
        self._routes.review(self.machine.state.settings.timeout_scale)
        self._review_unreached(now)
        for node_id in self._incidents.sources(IncidentKind.ONE_SIDED):
            if node_id not in view.members and self.heard_ms.get(node_id, 0) < now_ms() - GONE_MS:
                self._incidents.end(IncidentKind.ONE_SIDED, source=node_id)
        for node_id in [node_id for node_id, at in self.strangers.items() if now - at >= self._forget_after_s]:
            del self.strangers[node_id]
            self._routes.forget(node_id)
            self.allowed.forget(node_id)
            self._goodbye_ms.pop(node_id, None)
            self.heard_ms.pop(node_id, None)
            self.plane_state.loads.pop(node_id, None)

    def _note_contact(self, now: float) -> None:
        """Record that this machine is in contact with the mesh, if there are other members."""
        view = self.machine.view
        if len(view) > 1:
            self._contact_at = now + CONTACT_INTERVAL_S
            self.rulings.note_members(view.members.values() if view.digest != self._noted_view else ())
            self._noted_view = view.digest

    # -- introductions, and events of this node ----------------------------------------------------------------------

    def greeted_by(self, contact: Contact) -> None:
        """Handle a node that has introduced itself to us and was accepted."""
        member = self.view.members.get(contact.node_id)
        if member is None or member.incarnation < contact.incarnation:
            self._crowd.introduced(self._clock(), contact.node_id)
        self._routes.greeted_by(contact, is_in_crowd=self._crowd.is_there)
        self._notices.settle(contact.node_id)
        self._meet(contact, is_in_crowd=self._crowd.is_there)

    def _meet(self, contact: Contact, *, is_in_crowd: bool = False) -> None:
        if contact.node_id not in self.machine.view.members:
            self.strangers[contact.node_id] = self._clock()
        self._do(self.machine.meet(self._clock(), contact, is_in_crowd=is_in_crowd))

    def introduced(
        self, verified: VerifiedCertificate, certificate: bytes, contact: Contact, route: ControlAddress
    ) -> None:
        """Handle a node to which we have introduced ourselves, and which answered at ``route``."""
        self.allowed.admit(verified, certificate)
        self._routes.met(contact, route)
        if route.path.relay:  # which leads to all its ports; in a wide mesh, no control connection may follow
            self._unreached.pop(contact.node_id, None)
        self._incidents.end(IncidentKind.ONE_SIDED, source=contact.node_id)
        self._notices.settle(contact.node_id)
        self._meet(contact)

    def try_relays(self, contact: Contact, ways: Sequence[tuple[str, int, NetworkPath]]) -> None:
        """Let a member that was relayed before not wait for an introduction, which takes many round trips."""
        member = self.view.members.get(contact.node_id)
        own = self.record.node_id
        current = self._links.connected_route(contact.node_id)
        if member is None or member.contact != contact or (current and current.host in [path[0] for path in ways]):
            return
        for host, port, path in ways:
            relay = self._links.connected_route(path.relay)
            if path.relay == own or (relay is not None and not relay.path.relay):
                self._routes.try_relay(contact, host, port, path)
                return

    def introduction_failed(self, node_id: str, reason: str) -> None:
        """Handle a node that has not answered at any of its addresses."""
        tried = self._routes.failed(node_id)
        self._notices.unreachable(node_id)
        member = self.machine.view.members.get(node_id)
        # A node that is taken for dead goes on greeting this one, which may have stood still at the first failure.
        is_current = member.contact == tried if member else self._links.connected_route(node_id) is None
        if tried is None or not is_current or reason not in (NO_ANSWER, OWN_ADDRESS):
            return
        if reason == OWN_ADDRESS or relays_of(tried):  # it has had no time to find a relay, or to return to its own
            self.doubt_way(tried)
        else:
            self.cannot_dial(tried)

    def doubt_way(self, contact: Contact) -> None:
        """Report a node that cannot be dialled now, unless there is a way to it within ``SETTLE_S``."""
        if len(self._unreached) < MAX_UNREACHED:
            self._unreached.setdefault(contact.node_id, (self._clock(), contact))
            self.has_news = True

    def _review_unreached(self, now: float) -> None:
        for node_id, (since, contact) in list(self._unreached.items()):
            if self._links.connected_route(node_id) is not None:
                del self._unreached[node_id]
            elif now - since > SETTLE_S * self.machine.state.settings.timeout_scale:
                del self._unreached[node_id]
                self.cannot_dial(contact)

    def cannot_dial(self, contact: Contact) -> None:
        """Report a node to which there is no way, if it is heard, and not only by the last frames before a goodbye."""
        node_id = contact.node_id
        first = contact.introduction_port
        if self.heard_ms.get(node_id, 0) < now_ms() - HEARD_MS:
            return
        if self._goodbye_ms.get(node_id, 0) > now_ms() - 2 * HEARD_MS:  # its next start may have no relay yet
            return
        host = next((host for host, _ in addresses_of(contact)), "any address")
        reason = self._why_not_dialled(contact) or (
            f"{node_id} reaches this node, but does not answer at {host}: open its ports {first} to "
            f"{first + PORTS_PER_NODE - 1} in the firewall of its machine. If it is behind a NAT and runs an earlier "
            "version of zmesh, update it"
        )
        self._incidents.begin(IncidentKind.ONE_SIDED, source=node_id, reason=reason)

    def reconnect(self, *, is_hidden: bool) -> None:
        """Replace all connections after a change of this node's network, and look for lost members at once."""
        state = self.machine.state
        for node_id in self._routes.reconnect(is_hidden=is_hidden):
            self._notices.settle(node_id)
            member = state.member(node_id)
            if member is not None and member.contact.machine != self.record.machine:
                self._routes.doubt(member.contact)
        for alive in list(state.lost.values())[-LOST_AT_ONCE:]:
            self._introduce(alive.contact)

    def superseded(self, above: int) -> bool:
        """Handle a refused introduction: the mesh remembers a later start of this node, with the incarnation ``above``.

        Returns whether this node takes a greater one.
        """
        self._do(self.machine.refused(self._clock(), above))
        return self.machine.has_asked_above(above)

    def disconnected(self, node_id: str) -> None:
        """Handle a connection of either plane that broke or could not be established."""
        is_slow = self._links.is_shaking_hands(node_id)  # an introduction would only add to its work
        if not is_slow:
            self._routes.unreached(node_id)
        member = self.machine.view.members.get(node_id)
        near = self.machine.view.is_small_mesh  # in a wide mesh, all nodes would connect at once, mostly in vain
        may_have_other_route = member is not None and len(member.contact.hosts) > 1 and not is_slow
        if member is not None and node_id != self.record.node_id and (near or may_have_other_route):
            self._routes.doubt(member.contact)
        self._do(self.machine.disconnected(self._clock(), node_id))

    def find(self, node_id: str) -> None:
        """Find a route to a member, because a message is waiting for it. A notice tells when there is one."""
        if node_id != self.record.node_id and (member := self.machine.view.members.get(node_id)):
            self._routes.find(member.contact, is_member=True)
            self._notices.settle(node_id)

    def update_record(self, record: NodeRecord) -> None:
        """Announce this node's new record to the mesh."""
        try:
            data = encode_record(record)
        except MessageTooLarge as error:
            reason = f"other nodes cannot learn of this node's agents: {error}"
            self._incidents.begin(IncidentKind.RECORD_TOO_LARGE, source=record.node_id, reason=reason)
            return
        self._incidents.end(IncidentKind.RECORD_TOO_LARGE, source=record.node_id)
        self.record = record
        contact = contact_of(record)
        certificate = record.certificate
        self._do(self.machine.restate(self._clock(), contact=contact, record=data, certificate=certificate))

    # -- the authority's rulings -------------------------------------------------------------------------------------

    def refresh_rulings(self) -> None:
        """Announce rulings that another process of this machine has stored."""
        if news := self.rulings.refresh():
            self._do(self.machine.ruled(self._clock(), news))

    def learn_rulings(self, rulings: Iterable[bytes]) -> None:
        """Merge rulings that a node sent in an introduction."""
        if news := self.rulings.merge(rulings):
            self._do(self.machine.ruled(self._clock(), news))

    def _admitted(self, node: AdmittedNode) -> None:
        """Accept frames from a name again that was readmitted or now has other keys.

        Old connections are drained first.
        """
        if node.node_id in self.plane_state.expelled:
            self._returning[node.node_id] = self._clock() + READ_OUT_S

    def _tell_reinstated(self) -> None:
        """Report reinstated machines. Later changes of the same machine are reported again."""
        before = self._revoked
        self._revoked = self.rulings.revoked()
        for name in sorted(before - self._revoked):
            self._incidents.report(IncidentKind.REINSTATED, source=name, reason=f"{name} may be in the mesh again")
            self._incidents.settle(IncidentKind.REVOKED, name)
        for name in self._revoked - before:
            self._incidents.settle(IncidentKind.REINSTATED, name)

    def _expel_revoked(self) -> None:
        for admitted in self.allowed.all():
            if reason := self._verifier.revocation_of(admitted.certificate):
                self.allowed.expel(admitted.node_id, reason)

    def _tell_policy(self) -> None:
        """Report a new policy, before any node that has sent it is admitted."""
        order = self.rulings.policy_in_force()
        if order != self._told_policy and order is not None:
            self._told_policy = order
            self._notify(PolicyNotice(order))

    def _tell_roles(self) -> None:
        if (changes := self.rulings.role_changes()) != self._told_roles:
            self._told_roles = changes
            self._notify(RolesNotice(changes))

    def _expelled(self, node: AdmittedNode, reason: str) -> None:
        """Cut off a revoked node. The ruling, which may still be on its way there, tells it why."""
        node_id = node.node_id
        self.plane_state.expelled[node_id] = None
        self._returning.pop(node_id, None)
        self.machine.expel(node_id, node.certificate)
        self._links.close(node_id, GOODBYE_LINGER_MS)
        self._routes.forget(node_id)
        self.strangers.pop(node_id, None)
        self._goodbye_ms.pop(node_id, None)
        self.heard_ms.pop(node_id, None)
        self.plane_state.loads.pop(node_id, None)
        self._notify(ExpelledNotice(node_id, reason))
        self._incidents.report(IncidentKind.REVOKED, source=node_id, reason=reason)

    def leave(self) -> None:
        """Say goodbye to the mesh."""
        self._note_contact(self._clock())  # otherwise the next program would wait as if this machine had been offline
        self._do(self.machine.leave(self._clock()))

    def close(self) -> None:
        """Close the probes' connections."""
        self._probes.close()

    def _port_probed(self, node_id: str, outcome: ProbeOutcome) -> None:
        self._do(self.machine.port_probed(self._clock(), node_id, outcome))

    def _incarnation_of(self, node_id: str) -> int | None:
        return member.incarnation if (member := self.machine.view.members.get(node_id)) else None

    # -- effects -----------------------------------------------------------------------------------------------------

    def _do(self, effects: Sequence[MembershipEffect]) -> None:
        members = self.machine.view.members
        self._first_word.follow(members)
        for effect in effects:
            match effect:
                case NotifyMember():
                    self.has_news = True
                    self._member_changed(effect)
                case NotifyRecord():
                    self._record_came(effect.alive, effect.record)
                case SendToAll(to_all, message):
                    for to in to_all:
                        self._outgoing.send(to, message, is_member=to.node_id in members)
                case SendToNode(to, message):
                    self._outgoing.send(to, message, is_member=to.node_id in members)
                case ProbePort(to):
                    self._probe_port(to)
                case _:
                    self._do_seldom(effect)

    def _do_seldom(self, effect: MembershipEffect) -> None:
        match effect:
            case ReportIncident():
                self._incidents.report(effect.kind, source=effect.source, reason=effect.reason)
            case BumpIncarnation(above):
                self._notify(IncarnationNotice(above))
            case RulingsChanged():
                self._tell_reinstated()
                self._expel_revoked()
                self._tell_roles()
                self._tell_policy()
                self.applied_digest = self.rulings.digest

    def _probe_port(self, to: Contact) -> None:
        route = self._links.route_of(to.node_id)
        if route is not None:
            self._probes.probe(to.node_id, route)
        self._doubt_relay(to.node_id)

    def _doubt_relay(self, node_id: str) -> None:
        """One of two nodes does not hear the other. That may be the fault of a relay, so dial through all of them."""
        route = self._links.route_of(node_id)
        member = self.machine.view.members.get(node_id)
        if route is not None and route.path.relay and member is not None and len(relays_of(member.contact)) > 1:
            self._routes.doubt(member.contact)

    def _member_changed(self, change: NotifyMember) -> None:
        kind = change.kind
        alive = change.alive
        self._was_near |= self.machine.view.is_small_mesh
        node_id = alive.node_id
        if kind not in ENDS:
            is_new = self.strangers.pop(node_id, None) is None and not self.allowed.by_name(node_id)
            if is_new and kind is MemberEventKind.JOINED:
                self._outgoing.joined(node_id, self._first_word.wait_s(self.machine.own, alive))
            try:
                self.allowed.admit_by_statement(alive, self._verifier, now_ms())
            except CertificateRefused as refusal:
                self._incidents.report(IncidentKind.REFUSED_CERTIFICATE, source=node_id, reason=str(refusal))
            self._routes.settled(node_id)
            self._crowd.forget(node_id)
            if self.machine.view.is_small_mesh:
                self._routes.find(alive.contact, is_member=True)
            else:
                self._routes.note(alive.contact)
        self._notices.member(kind, alive, change.reason, has_ended=change.has_ended)
        if kind in ENDS:
            self.strangers[node_id] = self._clock()
            self._outgoing.knows_us(node_id)
            self._routes.lost(node_id)
            if kind is MemberEventKind.LEFT:
                self._goodbye_ms[node_id] = now_ms()
            if change.has_ended:
                self._incidents.end(IncidentKind.ONE_SIDED, source=node_id)
            self._lost(node_id)

    def _record_came(self, alive: Alive, record: bytes) -> None:
        try:
            self._notices.record(alive, record)
        except ProtocolViolation as violation:
            reason = f"the record of {alive.node_id} was dropped: {violation}"
            self._incidents.report(IncidentKind(violation.reason), source=alive.node_id, reason=reason)
        else:
            if (known := self._notices.record_of(alive.node_id)) is not None and known.via:
                self._tell_record(known)


DISTINCT: Final = 64  # waiting frames of one kind for a connection; of the kinds below, only the newest waits
REPLACEABLE: Final = (Heartbeat, Hello, ViewNotice, ViewRequest)


class Outgoing:
    """Encodes messages and sends them, except those that a new member would refuse."""

    def __init__(self, node_id: str, routes: PeerRoutes, incidents: IncidentLog, clock: Callable[[], float]) -> None:
        self._node_id = node_id
        self._routes = routes
        self._incidents = incidents
        self._clock = clock
        self._newcomers: dict[str, float] = {}  # until when new members may not know us yet
        self._encoded: tuple[MembershipMessage | None, bytes] = (None, b"")
        self._encoded_update: tuple[MembershipMessage | None, bytes] = (None, b"")
        self._sent = 0

    def send(self, to: Contact, message: MembershipMessage, *, is_member: bool) -> None:
        """Send the message, or let it wait for a route.

        A replaceable message to a new member is dropped. The new member would refuse the connection, and each attempt
        costs both nodes a handshake.
        """
        kind = type(message).__name__
        if isinstance(message, REPLACEABLE):
            until = self._newcomers.get(to.node_id)
            if until is not None and self._clock() < until:
                return
        else:
            self._sent += 1
            kind = f"{kind} {self._sent % DISTINCT}"
        self._routes.send(to, kind, self._encode(message), is_member=is_member)

    def joined(self, node_id: str, wait_s: float | None = None) -> None:
        """Remember a new member that may not know us for so long, by default for ``NEWCOMER_S``."""
        self._newcomers[node_id] = self._clock() + (NEWCOMER_S if wait_s is None else wait_s)

    def knows_us(self, node_id: str) -> None:
        """Note that a node has sent us a message, or is gone."""
        self._newcomers.pop(node_id, None)

    def _encode(self, message: MembershipMessage) -> bytes:
        """Encode a message.

        Messages to many nodes are cached: heartbeats to all neighbours, and views to new members.
        """
        if isinstance(message, ViewUpdate) and self._encoded_update[0] is message:
            return self._encoded_update[1]
        if self._encoded[0] is not message:
            try:
                self._encoded = (message, encode_membership(message))
            except MessageTooLarge as error:
                reason = f"a neighbour cannot get news: {error}"
                self._incidents.report(IncidentKind.VIEW_TOO_LARGE, source=self._node_id, reason=reason)
                self._encoded = (message, encode_membership(ViewUpdate(0, 0)))
            if isinstance(message, ViewUpdate):
                self._encoded_update = self._encoded
        return self._encoded[1]
